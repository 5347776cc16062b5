//! `/ui/rollouts/{rollout}`: a rollout's status, gate values, version metrics, history and actions.

mod evidence;
mod experiment;
mod history;
mod stages;
pub(crate) mod steering;
mod versions;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Path;
pub(crate) use history::RolloutHistoryCache;
use maud::{Html, html};
use starling_proto::admin::rollout_spec::Strategy;
use starling_proto::admin::{
    Finding, GateHistoryRequest, GateHistoryResponse, GetRolloutRequest, ListRequest, Model, Rollout,
    RolloutArm, RolloutHappening, RolloutPhase, RolloutSpec,
};
use tonic::{Code, Status};

use super::rollouts;
use crate::admin_client::AdminApi;
use crate::formatting::moment;
use crate::frame::{Page, PageRequest};
use crate::parts::message;
use crate::view::PageContext;

/// Timeout for the leader's response. `page.js` gives up after ten seconds.
const WAIT_TIMEOUT: Duration = Duration::from_secs(4);
const NO_QUORUM: &str = "this node cannot reach a quorum";

/// A rollout with the responses of all calls. A call that failed leaves its error.
struct RolloutData {
    rollout: Rollout,
    gates: Result<GateHistoryResponse, Status>,
    /// The newest events first.
    history: Result<Arc<Vec<RolloutHappening>>, Status>,
    findings: Vec<Finding>,
    /// Fetched only for a finished rollout, whose versions and route may have changed since.
    model: Option<Model>,
}

async fn gather(api: &AdminApi, name: &str) -> Result<RolloutData, Status> {
    let gates = GateHistoryRequest { name: name.to_owned(), stale: api.is_cut_off };
    let result = async {
        let rollout = fetch_status(api, name).await?;
        let history = if api.is_cut_off {
            Err(Status::unavailable(NO_QUORUM))
        } else {
            in_time(history::gather(api, &rollout)).await
        };
        Ok::<_, Status>((rollout, history))
    };
    let (result, gates, overview) =
        tokio::join!(result, in_time(api.gate_history(gates)), in_time(api.overview()));
    let (rollout, history) = result?;
    let model = match &rollout.spec {
        Some(spec) if rollout.phase() == RolloutPhase::Finished => {
            let request = ListRequest { model: spec.model.clone(), stale: true, ..ListRequest::default() };
            api.list_models(request).await.ok().and_then(|mut found| found.models.pop())
        }
        _ => None,
    };
    Ok(RolloutData {
        model,
        rollout,
        gates,
        history,
        findings: overview.map(|it| it.findings.clone()).unwrap_or_default(),
    })
}

/// Fetches the rollout's status from the leader, or else from the local state.
async fn fetch_status(api: &AdminApi, name: &str) -> Result<Rollout, Status> {
    let call = |stale| api.get_rollout(GetRolloutRequest { name: name.to_owned(), stale });
    let problem = if api.is_cut_off {
        NO_QUORUM.to_owned()
    } else {
        match in_time(call(false)).await {
            Err(status) if [Code::Unavailable, Code::DeadlineExceeded].contains(&status.code()) => {
                status.message().to_owned()
            }
            answer => return answer,
        }
    };
    Ok(Rollout { problem, ..call(true).await? })
}

async fn in_time<T>(answer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Err(Status::deadline_exceeded(format!("no answer within {WAIT_TIMEOUT:?}")));
    tokio::time::timeout(WAIT_TIMEOUT, answer).await.unwrap_or_else(late)
}

/// The version that is compared with the stable one; empty for experiments with several arms.
fn candidate(rollout: &Rollout) -> &str {
    match rollout.spec.as_ref().and_then(|spec| spec.strategy.as_ref()) {
        Some(Strategy::BlueGreen(plan)) => &plan.to,
        Some(Strategy::Canary(plan)) => &plan.to,
        Some(Strategy::Shadow(plan)) => &plan.to,
        Some(Strategy::AbTest(_) | Strategy::Bandit(_)) | None => "",
    }
}

fn stable(rollout: &Rollout) -> &str {
    rollout.spec.as_ref().map_or("", |spec| spec.from.as_str())
}

/// The API names a deleted version by its ordinal, which would read like a label.
fn version_name(model: Option<&Model>, label: &str) -> String {
    let is_deleted = model.is_some_and(|model| model.versions.iter().all(|version| version.label != label));
    if is_deleted { format!("deleted version {label}") } else { label.to_owned() }
}

/// Describes the strategy. Returns the text before the model's name and the text after it.
fn plan(spec: &RolloutSpec, model: Option<&Model>) -> (&'static str, String) {
    let name = |label: &str| version_name(model, label);
    let from = name(&spec.from);
    let arms = |arms: &[RolloutArm]| {
        let versions: Vec<String> = arms.iter().map(|arm| name(&arm.version)).collect();
        format!(" with {}", versions.join(", "))
    };
    match &spec.strategy {
        Some(Strategy::BlueGreen(plan)) => {
            ("A blue-green switch of ", format!(", from {from} to {}", name(&plan.to)))
        }
        Some(Strategy::Canary(plan)) => ("A canary of ", format!(", from {from} to {}", name(&plan.to))),
        Some(Strategy::Shadow(plan)) => (
            "A shadow of ",
            format!(": {from} serves, and {} gets mirrored requests to compare", name(&plan.to)),
        ),
        Some(Strategy::AbTest(plan)) => ("An A/B test of ", arms(&plan.arms)),
        Some(Strategy::Bandit(plan)) => ("A bandit of ", arms(&plan.arms)),
        None => ("A rollout of ", String::new()),
    }
}

fn show(known: &RolloutData, view: &PageContext) -> Html {
    let RolloutData { rollout, gates, history, model, .. } = known;
    let happened = history.as_deref().map_or(&[][..], Vec::as_slice);
    let differences = gates.as_ref().map_or(&[][..], |gates| gates.differences.as_slice());
    html! {
        (lead(known, view))
        (stages::show(rollout, happened, view))
        (next(rollout))
        @if !rollout.problem.is_empty() {
            p.after.soft.long { "The leader's counts are missing: " (rollout.problem) }
        }
        (experiment::show(rollout, differences, happened, view))
        (evidence::show(rollout, gates, happened, view))
        (versions::show(rollout, model.as_ref(), view))
        (history::show(&rollout.name, history, view))
    }
}

fn lead(RolloutData { rollout, findings, model, .. }: &RolloutData, view: &PageContext) -> Html {
    let spec = rollout.spec.clone().unwrap_or_default();
    let (kind, versions) = plan(&spec, model.as_ref());
    let mut row = rollouts::RolloutRow::from(rollout.clone());
    rollouts::mark_waiting(std::slice::from_mut(&mut row), findings);
    html! {
        div.lead {
            div {
                p.way { a href=(view.link(&["rollouts"])) { "Rollouts" } " /" }
                h1.long { (rollout.name) }
                p { (row.state()) }
                p.long {
                    (kind) a href=(view.link(&["models", &spec.model])) { (spec.model) } (versions) "."
                    @if let Some(started) = moment(rollout.started_unix_us) {
                        " Started " (view.time(started)) " by " (rollout.started_by)
                        @if let Some(finished) = moment(rollout.finished_unix_us) {
                            ", finished " (view.time(finished))
                        }
                        "."
                    }
                }
                @for line in spec.description.lines() { p.long { (line) } }
            }
            (steering::actions(rollout, model.as_ref(), findings, view))
        }
    }
}

/// Shows the next step and the condition that it waits for. A rollout that is not running has none.
fn next(rollout: &Rollout) -> Html {
    let next = if rollout.phase() == RolloutPhase::Running { rollout.next.as_ref() } else { None };
    html! {
        @if let Some(next) = next {
            div.after #next {
                p.long { "Next: " (message(&next.what)) }
                @if !next.waits_for.is_empty() {
                    p.soft { "Waiting for" }
                    ul.plain { @for what in &next.waits_for { li.soft.long { (message(what)) } } }
                }
            }
        }
    }
}

pub(crate) async fn page(page_request: PageRequest, Path(name): Path<String>) -> Page {
    let known = gather(&page_request.api, &name).await?;
    page_request.page(&name, &show(&known, &page_request.view))
}

#[cfg(test)]
mod tests;
