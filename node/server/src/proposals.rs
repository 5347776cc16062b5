//! Proposes a caller's command to the Raft log.

use starling_domain::{Accepted, Command, RequestId};
use starling_proto::admin::WriteResponse;
use uuid::Uuid;

use crate::caller::{Caller, check_access};
use crate::error::Result;
use crate::node::Node;

/// A command with its request id. A retry with the same id gets the first response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AdminWrite {
    pub(crate) request_id: RequestId,
    pub(crate) command: Command,
    /// Whether traffic may move to a version that cannot serve requests.
    pub(crate) allows_unavailable: bool,
    /// Whether traffic may return to a version that needs inputs which recent requests did not send.
    pub(crate) ignores_callers: bool,
}

impl From<Command> for AdminWrite {
    /// A write with a new request id, which no client can repeat.
    fn from(command: Command) -> Self {
        let request_id = RequestId::new(Uuid::now_v7());
        Self { request_id, command, allows_unavailable: false, ignores_callers: false }
    }
}

/// Proposes a command, and waits for the decision.
pub(crate) async fn submit(node: &Node, caller: &Caller, write: AdminWrite) -> Result<Accepted> {
    let AdminWrite { request_id, command, .. } = write;
    let consensus = &node.running()?.consensus;
    check_access(&caller.models, &consensus.applied().state, &command)?;
    Ok(consensus.propose(&caller.principal, request_id, command, caller.timeout).await?)
}

pub(crate) fn answer(accepted: &Accepted) -> WriteResponse {
    let log_index = accepted.log_index.get();
    let changed = accepted.changed;
    WriteResponse { log_index, changed, notice: String::new() }
}
