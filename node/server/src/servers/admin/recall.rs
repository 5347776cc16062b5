//! Loads a retired or outdated version again before a write names it. Thus the version is ready when the write takes
//! effect, and no request waits for loading.

use starling_domain::models::Phase;
use starling_domain::{
    Command, EntryContext, LogIndex, ModelCommand, ModelName, Principal, Rejection, RequestId, State,
    VersionRef, WallTime,
};
use starling_serving::placement::placement_plan::{has_traffic, is_outdated};
use tonic::Status;
use uuid::Uuid;

use super::Caller;
use super::writes::{AdminWrite, submit};
use crate::servers::Node;

/// Loads the retired versions that prevent a command, one after the other. Other reasons to reject the
/// command are left to the log.
pub(super) async fn load_retired(node: &Node, caller: &Caller, command: &Command) -> Result<(), Status> {
    let consensus = &node.running()?.consensus;
    let mut applied = consensus.watch_applied();
    loop {
        let state = applied.borrow_and_update().state.clone();
        let Some((model, version)) = retired_in_the_way(&state, command) else { return Ok(()) };
        let recall = ModelCommand::Recall { model: model.clone(), version: version.clone() };
        let request_id = RequestId::new(Uuid::now_v7());
        submit(node, caller, AdminWrite { request_id, command: Command::Model(recall) }).await?;
        let is_settled = |state: &State| {
            !matches!(phase(state, &model, &version), Some(Phase::Retired | Phase::Registered))
        };
        let settled = applied.wait_for(|applied| is_settled(&applied.state)).await;
        let settled = settled.map_err(|_| Status::unavailable("this node is stopping; ask another one"))?;
        if let Some(Phase::Failed(reason)) = phase(&settled.state, &model, &version) {
            return Err(Status::failed_precondition(format!(
                "version '{version}' of model '{model}' was retired and could not be loaded again: {reason}"
            )));
        }
    }
}

/// Loads the outdated versions to which a command would give traffic.
pub(super) async fn load_outdated(node: &Node, caller: &Caller, command: &Command) -> Result<(), Status> {
    let running = node.running()?;
    if !matches!(command, Command::Route(_) | Command::Rollout(_)) {
        return Ok(());
    }
    let before = running.consensus.applied().state;
    let mut after = State::clone(&before);
    if try_out(&mut after, command).is_err() {
        return Ok(());
    }
    for name in after.routes.changed_since(&before.routes).cloned().collect::<Vec<_>>() {
        let Some((old, new)) = before.models.get(name.as_str()).zip(after.models.get(name.as_str())) else {
            continue;
        };
        caller.models.check(name.as_str())?;
        for version in old.versions.values().filter(|_| old.idle_millis == 0) {
            let is_needed =
                is_outdated(&before, old, version.ordinal) && has_traffic(&after, new, version.ordinal);
            if is_needed && !running.inference.load_on_demand(name.as_str(), version.ordinal).await {
                let label = &version.label;
                return Err(Status::failed_precondition(format!(
                    "version '{label}' of model '{name}' was unloaded and could not be loaded again; `starling describe version {name} {label}` says why"
                )));
            }
        }
    }
    Ok(())
}

/// Applies a command to a copy of the state.
pub(super) fn try_out(state: &mut State, command: &Command) -> Result<(), Rejection> {
    state.apply(&trial_context(state), command).1.map(drop)
}

fn trial_context(state: &State) -> EntryContext {
    EntryContext {
        log_index: LogIndex::new(u64::MAX),
        log_time: state.cluster.log_time,
        wall_time: WallTime::from_unix_micros(0),
        principal: Principal::local(),
        request_id: RequestId::new(Uuid::now_v7()),
    }
}

/// Decides the command on the state of this node, without applying it. Returns the retired version that it is
/// rejected for.
fn retired_in_the_way(state: &State, command: &Command) -> Option<(ModelName, VersionRef)> {
    let context = trial_context(state);
    let Err(Rejection::VersionNotReady { model, label }) = state.decide(&context, command) else {
        return None;
    };
    let version = VersionRef::Label(label);
    let is_retired = phase(state, &model, &version) == Some(&Phase::Retired);
    is_retired.then_some((model, version))
}

fn phase<'a>(state: &'a State, model: &ModelName, version: &VersionRef) -> Option<&'a Phase> {
    Some(&state.models.get(model.as_str())?.version(version)?.phase)
}
