//! `SteerAutomation` starts a run of an automation, pauses it, or resumes it. Webhooks start runs too.
//! Runs and the pause are stored as *details*: named status entries of the automation's resource.

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::json;
use starling_control::automations::Automation;
use starling_control::automations::run::{
    AutomationPause, AutomationRun, PAUSED, begin_run, pause_of, runs_of,
};
use starling_control::automations::webhook::WebhookCall;
use starling_domain::resources::DetailUpdate;
use starling_domain::{Command, LogIndex, Resource, ResourceCommand};
use starling_jobs::run::{format_time, set_detail};
use starling_proto::admin::steer_automation_request::Action;
use starling_proto::admin::{SteerAutomationRequest, SteerAutomationResponse};
use starling_resources::Kind;
use starling_resources::document::spec_of;
use tonic::{Request, Status};

use super::{AdminService, lists, resource_permissions, resources};
use crate::caller::Caller;
use crate::node::Node;
use crate::proposals::{self, AdminWrite};
use crate::servers::auth::auth_context::AuthContext;

/// One run may be in progress, and one more may be queued.
const RUNS_OPEN_MAX: usize = 2;
/// Maximum length of a chain in which each automation starts the next by calling its webhook.
const WEBHOOK_CHAIN_MAX: usize = 8;

pub(super) async fn steer(
    node: &Node,
    caller: Caller,
    request: SteerAutomationRequest,
) -> Result<SteerAutomationResponse, Status> {
    let running = node.running()?;
    let applied = lists::state(running, false, caller.timeout / 2).await?;
    let key = resources::key(Automation::NAME, &request.name)?;
    let automation = resources::find_visible(&applied.state, &key, &caller.models)?;
    resource_permissions::check_automation(&caller.models, automation)?;
    let (run, detail) = match request.action() {
        Action::Run if request.dry_run => {
            let description = running.resources.automations.forecast(automation, caller.timeout / 2).await;
            let description = description.map_err(Status::failed_precondition)?;
            return Ok(SteerAutomationResponse { says: description, ..SteerAutomationResponse::default() });
        }
        Action::Run => {
            let cause = caller.principal.as_str().to_owned();
            let after = applied.index.get();
            start(automation, AutomationRun { cause, after, again: true, ..AutomationRun::default() })?
        }
        Action::Pause => (String::new(), pause(automation, &caller)),
        Action::Resume => (String::new(), resume(automation)),
    };
    let log_index = write(node, &caller, &request.request_id, &request.name, Vec::from_iter(detail)).await?;
    Ok(SteerAutomationResponse { run, log_index, says: String::new() })
}

impl AdminService {
    /// Starts a run for a webhook. Returns the run's id, or the reason why the call is ignored. `path` names the
    /// automations that have led to the call.
    pub(in crate::servers) async fn start_by_webhook(
        &self,
        auth: &AuthContext,
        name: String,
        call: WebhookCall,
        cause: String,
        path: Vec<String>,
    ) -> Result<Result<String, &'static str>, Status> {
        let mut request = Request::new(());
        request.extensions_mut().insert(auth.clone());

        let node = self.node.clone();
        let caller = self.caller(&request)?;
        let started = self.on_control(caller.timeout, async move {
            let applied = lists::state(node.running()?, false, caller.timeout / 2).await?;
            let automation = resources::find(&applied.state, &resources::key(Automation::NAME, &name)?)?;
            resource_permissions::check_automation(&caller.models, automation)?;
            if path.contains(&name) || path.len() > WEBHOOK_CHAIN_MAX {
                let path = path.join(" → ");
                let explanation = format!("automations would start each other without end: {path} → {name}");
                return Err(Status::failed_precondition(explanation));
            }
            let trigger = spec_of::<Automation>(automation).and_then(|spec| spec.when.webhook);
            if let Some(reason) = call.reason_to_ignore(automation, trigger.as_ref()) {
                return Ok(Err(reason));
            }

            let after = applied.index.get();
            let (id, detail) =
                start(automation, AutomationRun { cause, after, path, ..AutomationRun::default() })?;

            // If a run is already queued, only the webhook call's id is written, to recognize a repeated delivery.
            // That write may conflict with a concurrent call, which is harmless, so its error is ignored.
            let joins_queued_run = detail.is_none();
            let details = detail.into_iter().chain(call.remember(automation)).collect();
            let no_request_id = "";
            match write(&node, &caller, no_request_id, &name, details).await {
                Err(status) if !joins_queued_run => Err(status),
                _ => Ok(Ok(id)),
            }
        });
        started.await
    }
}

/// Returns the id of a new run and the update that starts it. If a run is already queued, returns its id and no update.
fn start(automation: &Arc<Resource>, run: AutomationRun) -> Result<(String, Option<DetailUpdate>), Status> {
    let name = &automation.key.name;
    if let Some(pause) = pause_of(automation) {
        let by = pause.by;
        return Err(Status::failed_precondition(format!(
            "automation '{name}' is paused by {by}; `starling automation resume {name}` resumes it"
        )));
    }
    let runs = runs_of(automation);
    // The first unfinished run is in progress, so a second one is queued.
    let waiting = runs.iter().filter(|run| !run.is_over()).nth(RUNS_OPEN_MAX - 1);
    if let Some(waiting) = waiting {
        return Ok((waiting.id.clone(), None));
    }
    let (id, update) = begin_run(automation, &runs, run, Timestamp::now());
    Ok((id, Some(update)))
}

/// Returns `None` if the automation is already paused.
fn pause(automation: &Arc<Resource>, caller: &Caller) -> Option<DetailUpdate> {
    let by = caller.principal.as_str().to_owned();
    let since = format_time(Timestamp::now());
    let pause = AutomationPause { state: "paused".to_owned(), by, since };
    let is_paused = automation.details.contains_key(PAUSED);
    (!is_paused).then(|| set_detail(automation, PAUSED.to_owned(), LogIndex::default(), &pause))
}

/// Returns `None` if the automation is not paused.
fn resume(automation: &Arc<Resource>) -> Option<DetailUpdate> {
    let paused = automation.details.get(PAUSED)?;
    let resumed = set_detail(automation, PAUSED.to_owned(), paused.index, &json!({ "state": "resumed" }));
    // `is_last` deletes the pause. The text "resumed" remains only in the event history.
    Some(DetailUpdate { is_last: true, ..resumed })
}

/// Returns the index of the Raft log entry; 0 if there was nothing to write.
async fn write(
    node: &Node,
    caller: &Caller,
    request_id: &str,
    name: &str,
    details: Vec<DetailUpdate>,
) -> Result<u64, Status> {
    if details.is_empty() {
        return Ok(0);
    }
    let command = Command::Resource(ResourceCommand::SetDetails { details });
    let accepted = proposals::submit(node, caller, AdminWrite::new(request_id, command)?).await?;
    if !accepted.changed {
        return Err(Status::aborted(format!("automation '{name}' has changed meanwhile; try again")));
    }
    Ok(accepted.log_index.get())
}
