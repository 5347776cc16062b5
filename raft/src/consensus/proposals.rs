//! Sends a command to the leader and returns its result, directly or through another node. Retries across
//! elections under one request id.

use std::error::Error;
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::errors::{ClientWriteError, RaftError};
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::codec::envelope::CommandEnvelope;
use starling_domain::{
    Accepted, Command, FeatureLevel, NodeId, Outcome, Principal, Rejection, RequestId, State, WallTime, codec,
};
use starling_proto::peer;
use starling_proto::peer::propose_response::Result as WireResult;
use starling_proto::peer::raft_client::RaftClient;
use starling_timing::Backoff;
use tonic::{Code, Status};

use super::network;
use super::raft_types::EnvelopeBytes;
use crate::consensus::{Core, ProposeError};

/// Maximum number of proposals of this node that are under way at once. Further proposals wait.
pub const PROPOSALS_IN_FLIGHT_MAX: usize = 4_096;

const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(300);

#[derive(Debug, Clone)]
pub struct Proposal {
    pub principal: Principal,
    /// Retries use the same id.
    pub request_id: RequestId,
    pub command: Command,
}

/// The result of one attempt to propose a command.
#[derive(Debug)]
pub enum TryResult {
    /// The command was decided, in the same way on every node.
    Answered(Outcome),
    /// Nothing has happened, because the node that was asked does not lead. Holds the leader if that node
    /// knows it.
    NotLeader(Option<NodeId>),
    /// Nothing has happened, for this reason.
    NotSent(String),
    /// The command may still take effect, because the connection or the leadership was lost on the way.
    Unknown(String),
}

/// Retries until there is a result, no attempt can succeed, or the time is up.
pub(crate) async fn propose(
    core: &Core,
    proposal: &Proposal,
    timeout: Duration,
) -> Result<Accepted, ProposeError> {
    let deadline = Instant::now() + timeout;
    wait_for_feature_level(core, &proposal.command, deadline).await?;

    let mut may_have_happened = false;
    let mut reason = "there was no time to try".to_owned();
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    while let Some(remaining) = time_until(deadline) {
        let attempt = match core.usable_leader() {
            Some(leader) if leader == core.identity.node_id => propose_here(core, proposal, remaining).await,
            Some(leader) => forward(core, leader, proposal, remaining).await,
            None => match core.wait_for_leader(deadline).await {
                Ok(()) => continue,
                Err(no_leader) => {
                    reason = no_leader;
                    break;
                }
            },
        };

        match attempt {
            TryResult::Answered(outcome) => return outcome.map_err(ProposeError::Rejected),
            TryResult::NotLeader(_) => reason = core.no_leader_reason(),
            TryResult::NotSent(cause) => reason = cause,
            TryResult::Unknown(cause) => {
                // This call fails only if the Raft of this node has ended.
                let check_timeout = time_until(deadline).unwrap_or_default().min(RETRY_DELAY_MAX);
                if let Ok(Err(fatal)) =
                    tokio::time::timeout(check_timeout, Box::pin(core.raft.is_initialized())).await
                {
                    return Err(ProposeError::Stopped(fatal.to_string()));
                }
                may_have_happened = true;
                reason = cause;
            }
        }

        tracing::debug!(request_id = %proposal.request_id, reason, "a proposal is tried again");
        tokio::time::sleep(backoff.next_wait().min(time_until(deadline).unwrap_or_default())).await;
    }

    if may_have_happened {
        tracing::warn!(request_id = %proposal.request_id, reason, "a proposal was not confirmed in time");
        return Err(ProposeError::TimedOut(timeout));
    }

    Err(ProposeError::Unavailable(reason))
}

/// The feature level that the cluster needs before a command is proposed. Commands about the cluster and its members
/// are exempt from the minimum, because they are how a cluster reaches it.
fn needed_level(command: &Command) -> FeatureLevel {
    match command {
        Command::Cluster(_) | Command::Member(_) => command.feature_level(),
        _ => command.feature_level().max(FEATURE_LEVEL_MIN),
    }
}

/// Refuses a command above the cluster's feature level, the newest command format that all members can read. A member
/// that cannot read a command would stop at it.
fn require_readable(state: &State, command: &Command) -> Result<(), Rejection> {
    let needed = needed_level(command);
    let current = state.cluster.feature_level;
    // If the cluster is not founded, the state machine rejects the command when it applies it.
    if needed <= current || state.cluster.id.is_none() {
        return Ok(());
    }
    Err(Rejection::FeatureNotEnabled { needed, current })
}

/// Refuses a command that a member cannot read. If all members can read it, the feature level is about to
/// rise (a cluster begins at level 1), and this function waits for that.
pub(crate) async fn wait_for_feature_level(
    core: &Core,
    command: &Command,
    deadline: Instant,
) -> Result<(), Rejection> {
    let needed = needed_level(command);
    let mut applied = core.applied.watch();
    let decided = applied.wait_for(|applied| {
        let state = &applied.state;
        let all_members_can_read = state.members.iter().all(|member| member.max_feature_level >= needed);
        require_readable(state, command).is_ok() || !all_members_can_read
    });
    // A timeout needs no handling, because the check below uses the current state either way.
    let _ = tokio::time::timeout(time_until(deadline).unwrap_or_default(), decided).await;
    require_readable(&core.applied.state().state, command)
}

/// Makes one attempt as the leader: stamps the command and waits until it is applied here.
pub(crate) async fn propose_here(core: &Core, proposal: &Proposal, limit: Duration) -> TryResult {
    let attempt = async {
        let Ok(_permit) = core.in_flight.acquire().await else {
            return TryResult::NotSent("this node is shutting down".to_owned());
        };
        if let Err(refused) = require_readable(&core.applied.state().state, &proposal.command) {
            return TryResult::Answered(Err(refused));
        }
        let envelope = stamp(core, proposal);
        let written = core.raft.client_write(EnvelopeBytes(envelope.encode())).await;
        match written {
            Ok(response) => match response.data.0 {
                Some(outcome) => TryResult::Answered(outcome),
                None => TryResult::Unknown("the entry was applied without an answer".to_owned()),
            },
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                TryResult::NotLeader(forward.leader_id.map(NodeId::new))
            }
            Err(RaftError::APIError(error)) => TryResult::Unknown(error.to_string()),
            Err(RaftError::Fatal(fatal)) => TryResult::Unknown(format!("Raft has stopped here: {fatal}")),
        }
    };
    match tokio::time::timeout(limit, attempt).await {
        Ok(attempt) => attempt,
        Err(_) => TryResult::Unknown(format!("no quorum has confirmed it within {limit:?}")),
    }
}

/// Makes one attempt through the leader. Gives up as soon as another node leads.
async fn forward(core: &Core, leader: NodeId, proposal: &Proposal, limit: Duration) -> TryResult {
    let channel = match core.peers.channel(leader) {
        Ok(channel) => channel,
        Err(unavailable) => return TryResult::NotSent(unavailable.to_string()),
    };
    let mut client = network::sized(RaftClient::new(channel));
    let mut request = tonic::Request::new(peer::ProposeRequest {
        principal: proposal.principal.as_str().to_owned(),
        request_id: Bytes::copy_from_slice(proposal.request_id.uuid().as_bytes()),
        command: codec::encode_command(&proposal.command),
    });
    request.set_timeout(limit);
    tokio::select! {
        answer = client.propose(request) => match answer {
            Ok(response) => attempt_from_wire(response.into_inner()),
            Err(status) if was_not_sent(&status) => {
                TryResult::NotSent(format!("node {leader}, which leads, cannot be reached: {}", status.message()))
            }
            Err(status) => TryResult::Unknown(format!("node {leader}, which leads: {}", status.message())),
        },
        () = core.leader_is_no_longer(leader) => {
            TryResult::Unknown(format!("node {leader} stopped leading before it answered"))
        }
        () = tokio::time::sleep(limit) => {
            TryResult::Unknown(format!("node {leader}, which leads, did not answer within {limit:?}"))
        }
    }
}

fn stamp(core: &Core, proposal: &Proposal) -> CommandEnvelope {
    let wall_time = WallTime::from_unix_micros(starling_timing::unix_micros());
    CommandEnvelope {
        log_time: core.applied.log_time_at(Instant::now()),
        wall_time,
        principal: proposal.principal.clone(),
        request_id: proposal.request_id,
        feature_level: core.applied.state().state.cluster.feature_level,
        class: proposal.command.class(),
        command: proposal.command.clone(),
    }
}

/// Encodes the leader's answer to the node that forwarded the command. An unknown leader is sent as 0.
pub(crate) fn attempt_to_wire(attempt: TryResult) -> Result<peer::ProposeResponse, Status> {
    let result = match attempt {
        TryResult::Answered(outcome) => WireResult::Outcome(codec::encode_outcome(&outcome)),
        TryResult::NotLeader(leader) => WireResult::NotLeader(leader.map_or(0, NodeId::get)),
        TryResult::NotSent(reason) => return Err(Status::failed_precondition(reason)),
        TryResult::Unknown(reason) => return Err(Status::unavailable(reason)),
    };
    Ok(peer::ProposeResponse { result: Some(result) })
}

fn attempt_from_wire(response: peer::ProposeResponse) -> TryResult {
    match response.result {
        Some(WireResult::Outcome(bytes)) => match codec::decode_outcome(&bytes) {
            Ok(outcome) => TryResult::Answered(outcome),
            Err(error) => TryResult::Unknown(format!("the leader's response cannot be read: {error}")),
        },
        Some(WireResult::NotLeader(0)) => TryResult::NotLeader(None),
        Some(WireResult::NotLeader(leader)) => TryResult::NotLeader(Some(NodeId::new(leader))),
        None => TryResult::Unknown("the leader's response is empty".to_owned()),
    }
}

/// Whether the other node refused the call, or there never was a connection to it.
fn was_not_sent(status: &Status) -> bool {
    if matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument | Code::Unimplemented) {
        return true;
    }
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// `None` if the deadline has passed.
pub(crate) fn time_until(deadline: Instant) -> Option<Duration> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    (remaining > Duration::ZERO).then_some(remaining)
}

#[cfg(test)]
mod tests {
    use starling_domain::Rejection;

    use super::*;
    use crate::peers::tls::PeerTls;

    #[test]
    fn a_rejection_survives_the_way_back_from_the_leader() {
        let rejected = TryResult::Answered(Err(Rejection::UnknownNode(NodeId::new(1007))));
        let back = attempt_from_wire(attempt_to_wire(rejected).unwrap());
        assert!(
            matches!(back, TryResult::Answered(Err(Rejection::UnknownNode(id))) if id == NodeId::new(1007))
        );
    }

    #[test]
    fn a_node_that_does_not_lead_names_the_leader_if_it_is_known() {
        let known = attempt_to_wire(TryResult::NotLeader(Some(NodeId::new(1007)))).unwrap();
        assert!(matches!(attempt_from_wire(known), TryResult::NotLeader(Some(id)) if id.get() == 1007));
        let unknown = attempt_to_wire(TryResult::NotLeader(None)).unwrap();
        assert!(matches!(attempt_from_wire(unknown), TryResult::NotLeader(None)));
    }

    #[tokio::test]
    async fn a_call_that_never_connected_has_not_happened() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let mut client = RaftClient::new(crate::peers::dial::dial(&address, &PeerTls::default()).unwrap());
        let refused = client.propose(peer::ProposeRequest::default()).await.unwrap_err();
        assert!(was_not_sent(&refused), "{refused:?}");
        assert!(!was_not_sent(&Status::unavailable("connection reset")));
    }
}
