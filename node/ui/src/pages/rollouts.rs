//! `/ui/rollouts`: all rollouts, with their progress.

use std::collections::HashMap;

use jiff::Timestamp;
use maud::{Html, html};
use starling_monitoring::alerts::Signal;
use starling_proto::admin::rollout_spec::Strategy;
use starling_proto::admin::{self, Finding, ListRolloutsRequest, RolloutEnding, RolloutPhase};
use tonic::Status;

use crate::admin_client::AdminApi;
use crate::formatting::moment;
use crate::frame::{Page, PageRequest};
use crate::parts::{Tone, command, empty_state, message, state, wrap_class};
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct RolloutRow {
    pub(super) name: String,
    pub(super) model: String,
    /// Such as `canary`.
    pub(super) kind: &'static str,
    pub(super) phase: RolloutPhase,
    pub(super) ending: RolloutEnding,
    pub(super) reason: String,
    /// The present stage, counted from 1, and the total number of stages.
    pub(super) stage: u32,
    pub(super) stages: u32,
    pub(super) started: Option<Timestamp>,
    /// True if it is running, but waits for approval or has a winner that a user must promote.
    pub(super) needs_user_action: bool,
}

const TABLE: HtmlTable<'static, RolloutRow> =
    HtmlTable { kind: "rollout", columns: &COLUMNS, name: |rollout| &rollout.name };

const COLUMNS: [ColumnDef<RolloutRow>; 6] = [
    ColumnDef {
        title: "Rollout",
        class: "",
        key: |rollout| SortKey::Text(rollout.name.clone()),
        cell: |rollout, view| Some(link(rollout, view)),
    },
    ColumnDef {
        title: "State",
        class: "",
        key: |rollout| SortKey::Text(rollout.state_label().1.to_owned()),
        cell: |rollout, _| Some(rollout.state()),
    },
    ColumnDef {
        title: "Model",
        class: "wide",
        key: |rollout| SortKey::Text(rollout.model.clone()),
        cell: |rollout, view| {
            let RolloutRow { model, .. } = rollout;
            Some(html! { a class=[wrap_class(model)] href=(view.link(&["models", model])) { (model) } })
        },
    },
    ColumnDef {
        title: "Strategy",
        class: "wide",
        key: |rollout| SortKey::Text(rollout.kind.to_owned()),
        cell: |rollout, _| Some(html! { (rollout.kind) }),
    },
    ColumnDef {
        title: "Stage",
        class: "num wide",
        key: |_| SortKey::Nothing,
        cell: |rollout, _| (!rollout.is_over()).then(|| html! { (rollout.stage) " of " (rollout.stages) }),
    },
    ColumnDef {
        title: "Started",
        class: "num wide",
        key: |rollout| SortKey::Number(rollout.started.map(|at| at.as_second() as f64)),
        cell: |rollout, view| rollout.started.map(|at| view.time(at)),
    },
];

impl RolloutRow {
    pub(super) fn is_over(&self) -> bool {
        self.phase == RolloutPhase::Finished
    }

    fn state_label(&self) -> (Option<Tone>, &'static str) {
        match (self.phase, self.ending) {
            (RolloutPhase::Running, _) if self.needs_user_action => (Some(Tone::Waits), "needs a decision"),
            (RolloutPhase::Running, _) => (Some(Tone::Moves), "running"),
            (RolloutPhase::Paused, _) => (Some(Tone::Waits), "paused"),
            (RolloutPhase::Held, _) => (Some(Tone::Waits), "waits for an operator"),
            (_, RolloutEnding::Promoted) => (Some(Tone::Passes), "promoted"),
            (_, RolloutEnding::RolledBack) => (Some(Tone::Error), "rolled back"),
            (_, RolloutEnding::Aborted) => (None, "aborted"),
            (_, RolloutEnding::Undone) => (None, "undone"),
            (_, RolloutEnding::Completed | RolloutEnding::None) => (None, "completed"),
        }
    }

    pub(super) fn state(&self) -> Html {
        let (tone, state_label) = self.state_label();
        html! {
            @if let Some(tone) = tone { (state(tone, state_label)) } @else { span.soft { (state_label) } }
            @if !self.reason.is_empty() { br; span.small.soft.long { (message(&self.reason)) } }
        }
    }
}

impl From<admin::Rollout> for RolloutRow {
    fn from(rollout: admin::Rollout) -> Self {
        let phase = rollout.phase();
        let ending = rollout.ending();
        let spec = rollout.spec.unwrap_or_default();
        Self {
            name: rollout.name,
            model: spec.model,
            kind: match spec.strategy {
                Some(Strategy::BlueGreen(_)) => "blue-green",
                Some(Strategy::Canary(_)) => "canary",
                Some(Strategy::Shadow(_)) => "shadow",
                Some(Strategy::AbTest(_)) => "A/B test",
                Some(Strategy::Bandit(_)) => "bandit",
                None => "",
            },
            phase,
            ending,
            reason: rollout.why,
            stage: rollout.stage + 1,
            stages: rollout.stages.len() as u32,
            started: moment(rollout.started_unix_us),
            needs_user_action: false,
        }
    }
}

pub(super) fn link(rollout: &RolloutRow, view: &PageContext) -> Html {
    let RolloutRow { name, .. } = rollout;
    html! { a class=[wrap_class(name)] href=(view.link(&["rollouts", name])) { (name) } }
}

/// All rollouts: unfinished ones before finished ones, and the newest first within each group.
pub(super) async fn gather(api: &AdminApi) -> Result<Vec<RolloutRow>, Status> {
    let known = ListRolloutsRequest { stale: true, ..ListRolloutsRequest::default() };
    let rollouts = api.list_rollouts(known).await?.rollouts;
    let mut rollouts: Vec<RolloutRow> = rollouts.into_iter().map(RolloutRow::from).collect();
    rollouts.sort_by_key(|rollout| (rollout.is_over(), std::cmp::Reverse(rollout.started)));
    Ok(rollouts)
}

/// Marks the running rollouts that wait for a user, which only the leader knows.
pub(super) fn mark_waiting(rollouts: &mut [RolloutRow], findings: &[Finding]) {
    let waiting = findings.iter().filter(|finding| finding.signal == Signal::RolloutHeld.name());
    let waiting: HashMap<&str, &String> =
        waiting.map(|finding| (finding.name.as_str(), &finding.why)).collect();
    for rollout in rollouts.iter_mut().filter(|rollout| rollout.phase == RolloutPhase::Running) {
        if let Some(reason) = waiting.get(rollout.name.as_str()) {
            rollout.needs_user_action = true;
            rollout.reason = (*reason).clone();
        }
    }
}

fn show(rollouts: &[RolloutRow], view: &PageContext) -> Html {
    html! {
        div.lead {
            div { h1 { "Rollouts" } }
            (command("starling get rollouts"))
        }
        @if rollouts.is_empty() {
            (empty_state("There are no rollouts yet.", "starling rollout start -f rollout.yaml"))
        } @else {
            (TABLE.list(rollouts, view))
        }
    }
}

pub(crate) async fn page(page_request: PageRequest) -> Page {
    let (rollouts, overview) = tokio::join!(gather(&page_request.api), page_request.api.overview());
    let mut rollouts = rollouts?;
    if let Ok(overview) = overview {
        mark_waiting(&mut rollouts, &overview.findings);
    }
    page_request.page("Rollouts", &show(&rollouts, &page_request.view))
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn a_waiting_rollout_is_highlighted_with_its_reason() {
        let held = RolloutRow {
            name: "fraud-v9".to_owned(),
            model: "fraud".to_owned(),
            phase: RolloutPhase::Held,
            reason: "rewardDifference could not tell for <b>1 h".to_owned(),
            stage: 2,
            stages: 4,
            ..RolloutRow::default()
        };

        let over = RolloutRow {
            name: "eta-v5".to_owned(),
            phase: RolloutPhase::Finished,
            ending: RolloutEnding::Promoted,
            ..RolloutRow::default()
        };

        let long = RolloutRow { name: "r".repeat(200), model: "m".repeat(200), ..RolloutRow::default() };
        let html =
            show(&[held, over, long], &PageContext::for_test("/ui/rollouts", Role::Viewer)).into_string();
        for part in [
            "<a href=\"./rollouts/fraud-v9\">fraud-v9</a>",
            "waits for an operator</span><br><span class=\"small soft long\">rewardDifference could not",
            "tell for &lt;b&gt;1 h",
            ">2 of 4<",
            "</svg>promoted</span>",
            "<th scope=\"row\" class=\"long\"><a class=\"long\" href=\"./rollouts/rrr",
            "<td class=\"wide\"><a class=\"long\" href=\"./models/mmm",
        ] {
            assert!(html.contains(part), "{part}: {html}");
        }
    }
}
