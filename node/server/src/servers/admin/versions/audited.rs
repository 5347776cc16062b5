//! Refuses to delete versions with audited predictions, and names them when a push lacks space.

use std::time::Duration;

use starling_domain::models::VERSIONS_PER_MODEL_MAX;
use starling_domain::{Command, ModelCommand};
use starling_monitoring::inference_log::audited::AuditRule;
use tonic::{Code, Status};

use crate::caller::Caller;
use crate::node::RunningNode;
use crate::proposals::AdminWrite;
use crate::releases::checks::traffic_rule::current_state;
use crate::servers::errors::propose_status;

/// A refused push waits this long at most for the number of audited versions.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the deletion of a version or a model that is not forced.
pub(in crate::servers::admin) async fn check_deletion(
    running: &RunningNode,
    caller: &Caller,
    write: &AdminWrite,
) -> Result<(), Status> {
    let (name, wanted) = match &write.command {
        Command::Model(ModelCommand::DeleteVersion { model, version }) => (model, Some(version)),
        Command::Model(ModelCommand::DeleteModel { model }) => (model, None),
        _ => return Ok(()),
    };
    caller.models.check(name.as_str())?;
    let state = current_state(running, caller).await;
    let Some((model, rule)) =
        state.models.get(name.as_str()).zip(AuditRule::from_state(&state, name.as_str()))
    else {
        return Ok(());
    };
    // A retry gets the first response.
    if state.requests.response_to(write.request_id).is_some() {
        return Ok(());
    }
    // The other refusals come first, because `--force` does not lift them.
    state.after(&write.command).map_err(|rejection| propose_status(&rejection.into()))?;

    let version = wanted.and_then(|wanted| model.version(wanted));
    let subject =
        version.map_or_else(|| format!("model {name}"), |version| format!("{name} {}", version.label));
    let audited = Box::pin(running.inference_log.audited_versions(model, rule)).await.map_err(|error| {
        Status::failed_precondition(format!(
            "{subject} may have audited predictions, and {error}; try again later, or delete it anyway with `--force`"
        ))
    })?;
    let newest = match version {
        Some(version) => audited.get(&version.ordinal),
        None => audited.values().max(),
    };
    let Some(newest) = newest else { return Ok(()) };
    let period = match rule.expiry(*newest) {
        Some(expiry) => format!("that are kept until {expiry:.0}"),
        None => "with no retention".to_owned(),
    };
    Err(Status::failed_precondition(format!(
        "{subject} has audited predictions {period}, and is needed to explain them; delete it anyway with `--force`"
    )))
}

/// Adds [`advise`]'s advice to a refusal if the model has as many versions as it may have.
pub(in crate::servers::admin) async fn advise_at_limit(
    running: &RunningNode,
    model: &str,
    status: Status,
) -> Status {
    let versions =
        running.consensus.applied().state.models.get(model).map_or(0, |model| model.versions.len());
    if versions < VERSIONS_PER_MODEL_MAX { status } else { advise(running, model, status).await }
}

/// If a push was refused for lack of space, adds how many of the model's versions are audited, and how they can go.
pub(super) async fn advise(running: &RunningNode, name: &str, status: Status) -> Status {
    if status.code() != Code::ResourceExhausted {
        return status;
    }
    let state = running.consensus.applied().state;
    let Some((model, rule)) = state.models.get(name).zip(AuditRule::from_state(&state, name)) else {
        return status;
    };
    let audited =
        tokio::time::timeout(COUNT_TIMEOUT, Box::pin(running.inference_log.audited_versions(model, rule)))
            .await;
    let count = audited.ok().and_then(Result::ok).map(|audited| audited.len());
    if count == Some(0) {
        return status;
    }
    let message = format!("{}; {}", status.message(), rule.advice(count));
    Status::with_metadata(status.code(), message, status.metadata().clone())
}
