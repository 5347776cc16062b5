//! Offers the actions on a rollout. Each form includes the revision that the user saw, so that it cannot
//! overwrite a concurrent change.

use axum::extract::{Form, Path};
use axum::response::Response;
use maud::{Html, html};
use serde::Deserialize;
use starling_api::rollback::LOST;
use starling_proto::admin::rollout_spec::Strategy;
use starling_proto::admin::{
    AbortRolloutRequest, Finding, Model, PromoteRolloutRequest, Rollback, Rollout, RolloutPhase,
    RolloutRequest, RolloutVersion, StageKind, WriteResponse,
};
use tonic::Status;

use super::history::weights;
use super::stages::weight_of;
use super::{candidate, stable};
use crate::action::PageAction;
use crate::formatting::weight;
use crate::frame::{PageError, PageRequest};
use crate::subject;
use crate::view::PageContext;

/// An action that the rollout's state allows.
#[derive(Debug, PartialEq, Eq)]
struct Offer {
    /// In the address and in the command, such as `pause`.
    verb: &'static str,
    call: &'static str,
    button: String,
    class: &'static str,
    question: String,
    /// Describes the effect in the confirmation dialog.
    effect: String,
}

impl Offer {
    fn show(&self, rollout: &Rollout, view: &PageContext) -> Html {
        let name = &rollout.name;
        let verb = self.verb;
        let action = PageAction {
            id: verb.to_owned(),
            call: self.call,
            to: view.link(&["rollouts", name, verb]),
            button: &self.button,
            class: self.class,
            question: self.question.clone(),
            effect: &self.effect,
            command: format!("starling rollout {verb} {name}"),
            seen: Some(("revision", rollout.revision)),
        };
        action.offer(view)
    }
}

pub(super) fn actions(
    rollout: &Rollout,
    model: Option<&Model>,
    findings: &[Finding],
    view: &PageContext,
) -> Html {
    let offers = offers(rollout, model.and_then(|model| model.rollback.as_ref()));
    let model = rollout.spec.as_ref().map_or("", |spec| spec.model.as_str());
    let with_warning = |offer: Offer| {
        let gaining_traffic = match offer.verb {
            "undo" => Vec::from_iter(rollout.before.iter().map(|it| it.version.as_str())),
            "abort" => vec![stable(rollout)],
            "promote" => vec![candidate(rollout)],
            _ => Vec::new(),
        };
        match subject::warning(findings, model, &gaining_traffic) {
            Some(warning) => Offer { effect: format!("{warning} {}", offer.effect), ..offer },
            None => offer,
        }
    };
    html! { div.actions { @for offer in offers.into_iter().map(with_warning) { (offer.show(rollout, view)) } } }
}

fn offers(rollout: &Rollout, rollback: Option<&Rollback>) -> Vec<Offer> {
    let stable = stable(rollout);
    if rollout.phase() == RolloutPhase::Finished {
        let can_be_undone = rollback.is_some_and(|it| it.rollout == rollout.name && it.availability != LOST);
        let undo = can_be_undone.then(|| Offer {
            verb: "undo",
            call: "UndoRollout",
            button: "Roll back".to_owned(),
            class: "",
            question: "Roll back to the traffic split before this rollout?".to_owned(),
            effect: format!("The traffic split becomes {} again.", weights(&rollout.before)),
        });
        return undo.into_iter().collect();
    }

    let pause_or_resume = match rollout.phase() {
        // A held rollout has stopped by itself, and waits for a user's decision.
        RolloutPhase::Held => Offer {
            verb: "resume",
            call: "ResumeRollout",
            button: "Keep waiting".to_owned(),
            class: "main",
            question: "Give the checks more time?".to_owned(),
            effect: "The timer of this stage restarts, and the traffic split does not change.".to_owned(),
        },
        RolloutPhase::Paused => Offer {
            verb: "resume",
            call: "ResumeRollout",
            button: "Resume".to_owned(),
            class: "main",
            question: "Resume the rollout?".to_owned(),
            effect: "It continues where it was paused.".to_owned(),
        },
        RolloutPhase::Running | RolloutPhase::Finished => Offer {
            verb: "pause",
            call: "PauseRollout",
            button: "Pause".to_owned(),
            class: "",
            question: "Pause the rollout?".to_owned(),
            effect: "The traffic split does not change. A failed check can still roll it back.".to_owned(),
        },
    };

    let abort = Offer {
        verb: "abort",
        call: "AbortRollout",
        button: "Abort".to_owned(),
        class: "risky",
        question: format!("Abort and send all traffic to {stable}?"),
        effect: "This takes effect at once and ends the rollout.".to_owned(),
    };
    [Some(pause_or_resume), promotion(rollout), Some(abort)].into_iter().flatten().collect()
}

/// Offers to end the current stage. `None` for experiments, which use [`winner`], and for a stage already approved.
fn promotion(rollout: &Rollout) -> Option<Offer> {
    let candidate = candidate(rollout);
    let stable = stable(rollout);
    if candidate.is_empty() {
        return None;
    }

    let stage = rollout.stages.get(rollout.stage as usize)?;
    let next = rollout.stages.get(rollout.stage as usize + 1);
    let awaits_approval = stage.until_approved && rollout.phase() != RolloutPhase::Held;
    let (button, question, effect) = match next {
        _ if awaits_approval && rollout.approved => return None,
        _ if awaits_approval => (
            "Approve".to_owned(),
            format!("Approve this stage of {candidate}?"),
            "This stage ends as soon as its checks pass.".to_owned(),
        ),
        Some(next) => {
            let share = weight(weight_of(next, candidate));
            (
                format!("Promote to {share}"),
                format!("Give {candidate} {share} of the requests?"),
                "This stage ends now, regardless of its checks.".to_owned(),
            )
        }
        None if stage.kind() == StageKind::Validate => (
            "Complete".to_owned(),
            format!("Has {candidate} been compared for long enough?"),
            format!("It stops getting mirrored requests. {stable} serves all requests, as before."),
        ),
        None => (
            "Complete".to_owned(),
            format!("Keep all traffic on {candidate}?"),
            format!("This ends the rollout, and {stable} is no longer kept warm."),
        ),
    };
    Some(Offer { verb: "promote", call: "PromoteRollout", button, class: "", question, effect })
}

/// Offers to end an experiment with this arm as its winner.
pub(super) fn winner(rollout: &Rollout, arm: &RolloutVersion, view: &PageContext) -> Option<Html> {
    let strategy = rollout.spec.as_ref()?.strategy.as_ref()?;
    let is_open = matches!(strategy, Strategy::AbTest(_) | Strategy::Bandit(_))
        && rollout.phase() != RolloutPhase::Finished;
    if !is_open || !view.may("PromoteRollout") {
        return None;
    }
    let name = &rollout.name;
    let version = &arm.version;
    let effect = match rollout.versions.iter().find(|other| other.winner) {
        Some(winner) if !arm.winner => {
            format!("The test favors {}, not {version}. This ends the experiment.", winner.version)
        }
        Some(_) => "This ends the experiment.".to_owned(),
        None => "There is no winner yet. This ends the experiment.".to_owned(),
    };
    let action = PageAction {
        id: format!("promote-{version}"),
        call: "PromoteRollout",
        to: view.link(&["rollouts", name, "promote", version]),
        button: "Promote",
        class: if arm.winner { "main" } else { "" },
        question: format!("Send all traffic to {version}?"),
        effect: &effect,
        command: format!("starling rollout promote {name} --winner {version}"),
        seen: Some(("revision", rollout.revision)),
    };
    Some(action.offer(view))
}

#[derive(Debug, Deserialize)]
pub(crate) struct RolloutActionForm {
    request: String,
    /// Revision of the rollout that the user saw.
    revision: u64,
}

impl RolloutActionForm {
    fn into_request(self, name: &str) -> RolloutRequest {
        let Self { request: request_id, revision: expected_revision } = self;
        RolloutRequest { name: name.to_owned(), request_id, expected_revision, allow_unavailable: false }
    }
}

async fn done(page_request: &PageRequest, name: &str, answer: WriteResponse) -> Result<Response, PageError> {
    if !answer.changed {
        let message = format!("Rollout {name} was already in that state. Someone else changed it first.");
        return Err(Status::aborted(message).into());
    }
    page_request.done(&page_request.view.link(&["rollouts", name]), &answer.notice).await
}

pub(crate) async fn pause(
    page_request: PageRequest,
    Path(name): Path<String>,
    Form(confirmed): Form<RolloutActionForm>,
) -> Result<Response, PageError> {
    let answer = page_request.api.pause_rollout(confirmed.into_request(&name)).await?;
    done(&page_request, &name, answer).await
}

pub(crate) async fn resume(
    page_request: PageRequest,
    Path(name): Path<String>,
    Form(confirmed): Form<RolloutActionForm>,
) -> Result<Response, PageError> {
    let answer = page_request.api.resume_rollout(confirmed.into_request(&name)).await?;
    done(&page_request, &name, answer).await
}

pub(crate) async fn undo(
    page_request: PageRequest,
    Path(name): Path<String>,
    Form(confirmed): Form<RolloutActionForm>,
) -> Result<Response, PageError> {
    let answer = page_request.api.undo_rollout(confirmed.into_request(&name)).await?;
    done(&page_request, &name, answer).await
}

pub(crate) async fn abort(
    page_request: PageRequest,
    Path(name): Path<String>,
    Form(confirmed): Form<RolloutActionForm>,
) -> Result<Response, PageError> {
    let RolloutRequest { request_id, expected_revision, .. } = confirmed.into_request(&name);
    let request =
        AbortRolloutRequest { name: name.clone(), request_id, expected_revision, ..Default::default() };
    let answer = page_request.api.abort_rollout(request).await?;
    done(&page_request, &name, answer).await
}

pub(crate) async fn promote(
    page_request: PageRequest,
    Path(name): Path<String>,
    confirmed: Form<RolloutActionForm>,
) -> Result<Response, PageError> {
    let no_winner = String::new();
    promote_winner(page_request, Path((name, no_winner)), confirmed).await
}

pub(crate) async fn promote_winner(
    page_request: PageRequest,
    Path((name, winner)): Path<(String, String)>,
    Form(confirmed): Form<RolloutActionForm>,
) -> Result<Response, PageError> {
    let RolloutRequest { request_id, expected_revision, .. } = confirmed.into_request(&name);
    let request = PromoteRolloutRequest {
        name: name.clone(),
        winner,
        request_id,
        expected_revision,
        ..Default::default()
    };
    let answer = page_request.api.promote_rollout(request).await?;
    done(&page_request, &name, answer).await
}
