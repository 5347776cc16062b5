//! Loads a retired version again before a write names it. Thus the version is ready when the write takes
//! effect, and no request waits for loading.

use starling_domain::models::Phase;
use starling_domain::{
    Command, EntryContext, LogIndex, ModelCommand, ModelName, Principal, Rejection, RequestId, State,
    VersionRef, WallTime,
};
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

/// Decides the command on the state of this node, without applying it. Returns the retired version that it is
/// rejected for.
fn retired_in_the_way(state: &State, command: &Command) -> Option<(ModelName, VersionRef)> {
    let context = EntryContext {
        log_index: LogIndex::new(u64::MAX),
        log_time: state.cluster.log_time,
        wall_time: WallTime::from_unix_micros(0),
        principal: Principal::local(),
        request_id: RequestId::new(Uuid::nil()),
    };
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
