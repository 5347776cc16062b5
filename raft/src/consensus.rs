//! The handle through which the rest of the system uses the replicated log: propose, read, watch.

pub(crate) mod log_clock;
pub mod network;
pub(crate) mod proposals;
pub mod raft_config;
pub(crate) mod raft_service;
pub(crate) mod raft_status;
pub mod raft_types;
pub(crate) mod stale_disk;
pub mod state_machine;
pub mod wire;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{Raft, ReadPolicy};
use serde::Serialize;
use starling_proto::peer;
use starling_proto::peer::raft_client::RaftClient;
use starling_proto::peer::read_index_response::Result as WireReadIndex;
use tokio::sync::{Semaphore, watch};
use uuid::Uuid;

use crate::consensus::proposals::{Proposal, time_until};
use crate::consensus::raft_config::RaftTiming;
use crate::consensus::raft_status::membership_is_settled;
use crate::consensus::raft_types::TypeConfig;
use crate::consensus::state_machine::{Applied, StateMachine};
use crate::peers::{PeerIdentity, Peers};
use starling_domain::{
    Accepted, ClusterCommand, ClusterId, Command, LogIndex, LogTime, NodeId, Principal, Rejection, RequestId,
    State,
};

/// The state after the entry at `index` was applied.
#[derive(Debug, Clone)]
pub struct AppliedState {
    pub index: LogIndex,
    pub state: Arc<State>,
}

/// This node's view of Raft.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct RaftStatus {
    pub term: u64,
    pub leader: Option<NodeId>,
    pub is_leader: bool,
    pub last_log_index: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub purged_index: u64,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// Whether this node has had contact with a quorum, or with its leader, within the lease.
    pub has_quorum: bool,
    /// Number of snapshots installed from a leader since this process started.
    pub snapshots_installed: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The command was refused, by the same decision on every node.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// No leader or no quorum could be reached, and nothing is known to have happened. Retry with the same
    /// request id.
    #[error("the write was not accepted: {0}")]
    Unavailable(String),
    /// The command may or may not be carried out later. Retry with the same request id.
    #[error("the write was not confirmed within {0:?}; try again with the same request id")]
    TimedOut(Duration),
    /// Like `TimedOut`, but waiting longer on this node would not help.
    #[error(
        "Raft has stopped on this node ({0}), so the write is not confirmed; try another node with the same request id"
    )]
    Stopped(String),
}

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// There is no leader, or the leader has no quorum.
    #[error(
        "a linearizable read needs a quorum: {0}; `starling get` with `--stale` reads what this node knows"
    )]
    Unavailable(String),
    /// This node did not catch up in time.
    #[error("this node did not catch up within {0:?}; `starling get` with `--stale` reads what it knows")]
    TimedOut(Duration),
}

/// Pause between attempts of a read that found no leader.
const READ_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Handle of the replicated log. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    core: Arc<Core>,
}

/// The state that all clones of a [`Consensus`] share.
pub(crate) struct Core {
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    pub(crate) identity: PeerIdentity,
    pub(crate) boot: u32,
    pub(crate) applied: Applied,
    pub(crate) status: watch::Receiver<RaftStatus>,
    pub(crate) peers: Peers,
    pub(crate) timing: RaftTiming,
    /// Limits the concurrent proposals on the leader.
    pub(crate) in_flight: Semaphore,
}

impl Consensus {
    pub(crate) fn new(core: Core) -> Self {
        Self { core: Arc::new(core) }
    }

    pub(crate) fn core(&self) -> &Core {
        &self.core
    }

    /// openraft itself, for the actor that changes the voters.
    pub(crate) fn raft(&self) -> &Raft<TypeConfig, StateMachine> {
        &self.core.raft
    }

    pub fn node_id(&self) -> NodeId {
        self.core.identity.node_id
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.core.identity.cluster_id
    }

    /// The id that the cluster had at this log entry. It differs from the present one if the entry came from a backup.
    pub fn cluster_id_at(&self, index: LogIndex) -> ClusterId {
        starling_domain::predecessors::writer_of(&self.applied().state, index)
            .unwrap_or_else(|| self.cluster_id())
    }

    /// Number that rises with every start of this node under its identity.
    pub fn boot(&self) -> u32 {
        self.core.boot
    }

    /// The state that this node has applied, however old it is. Does not wait.
    pub fn applied(&self) -> AppliedState {
        self.core.applied.state()
    }

    /// The log time that a leader would stamp now: the time of the last applied entry, plus the time since
    /// then by the monotonic clock.
    pub fn log_time_now(&self) -> LogTime {
        self.log_time_at(Instant::now())
    }

    /// Like [`Consensus::log_time_now`], for a moment in the recent past. Never blocks.
    pub fn log_time_at(&self, then: Instant) -> LogTime {
        self.core.applied.log_time_at(then)
    }

    /// Reports changes of [`Consensus::applied`]. Intermediate states may be skipped.
    pub fn watch_applied(&self) -> watch::Receiver<AppliedState> {
        self.core.applied.watch()
    }

    pub fn status(&self) -> RaftStatus {
        self.core.status.borrow().clone()
    }

    /// Reports changes of [`Consensus::status`].
    pub fn watch_status(&self) -> watch::Receiver<RaftStatus> {
        self.core.status.clone()
    }

    /// Proposes a command from any node: forwards it to the leader, and retries across elections under the
    /// same request id. Gives up after `timeout`, or as soon as it is clear that there is no quorum.
    /// Cancelling does not take the command back.
    pub async fn propose(
        &self,
        principal: &Principal,
        request_id: RequestId,
        command: Command,
        timeout: Duration,
    ) -> Result<Accepted, ProposeError> {
        let proposal = Proposal { principal: principal.clone(), request_id, command };
        proposals::propose(&self.core, &proposal, timeout).await
    }

    /// Refuses a command that a member cannot read, as [`Consensus::propose`] does. If all members can read it, waits
    /// until the cluster's feature level has risen enough to allow it.
    pub async fn require_feature_level(
        &self,
        command: &Command,
        timeout: Duration,
    ) -> Result<(), ProposeError> {
        let deadline = Instant::now() + timeout;
        let readable = proposals::wait_for_feature_level(&self.core, command, deadline).await;
        readable.map_err(ProposeError::Rejected)
    }

    /// Waits until [`Consensus::applied`] includes every write that was acknowledged before the call
    /// (ReadIndex).
    pub async fn linearize(&self, timeout: Duration) -> Result<AppliedState, ReadError> {
        let deadline = Instant::now() + timeout;
        let index = self.read_index(timeout).await?;
        self.wait_applied(index, time_until(deadline).unwrap_or_default()).await
    }

    /// Gets the commit index from the leader. A quorum confirms the leader after the call. A node that has
    /// applied this index has every write that was acknowledged before the call.
    pub async fn read_index(&self, timeout: Duration) -> Result<LogIndex, ReadError> {
        let deadline = Instant::now() + timeout;
        loop {
            let remaining = time_until(deadline).unwrap_or_default();
            let reason = match tokio::time::timeout(remaining, self.core.read_index()).await {
                Ok(Ok(index)) => return Ok(index),
                Ok(Err(reason)) => reason,
                Err(_) => self.core.no_leader_reason(),
            };
            if self.core.usable_leader().is_none() {
                self.core.wait_for_leader(deadline).await.map_err(ReadError::Unavailable)?;
            }
            let Some(remaining) = time_until(deadline) else {
                return Err(ReadError::Unavailable(reason));
            };
            tokio::time::sleep(READ_RETRY_DELAY.min(remaining)).await;
        }
    }

    /// Lets a quorum confirm that this node still leads. Returns the index that was committed by then.
    pub async fn confirm_leadership(&self, timeout: Duration) -> Result<LogIndex, ReadError> {
        match tokio::time::timeout(timeout, self.core.read_index_here()).await {
            Ok(confirmed) => confirmed.map_err(ReadError::Unavailable),
            Err(_) => Err(ReadError::Unavailable(self.core.no_leader_reason())),
        }
    }

    /// Waits until this node has applied `index`.
    pub async fn wait_applied(&self, index: LogIndex, timeout: Duration) -> Result<AppliedState, ReadError> {
        let mut applied = self.core.applied.watch();
        let reached = applied.wait_for(|applied| applied.index >= index);
        match tokio::time::timeout(timeout, reached).await {
            Ok(Ok(applied)) => Ok(applied.clone()),
            Ok(Err(_)) => Err(ReadError::Unavailable("Raft has stopped on this node".to_owned())),
            Err(_) => Err(ReadError::TimedOut(timeout)),
        }
    }

    /// Hands leadership to another voter if this node leads. Returns once this node no longer leads, or after
    /// `timeout`.
    pub async fn transfer_leadership(&self, timeout: Duration) {
        let core = &self.core;
        if !core.status.borrow().is_leader {
            return;
        }
        let Some(successor) = core.best_successor() else {
            tracing::info!("no other voter can take over leadership");
            return;
        };
        tracing::info!(%successor, "handing leadership over");
        if let Err(error) = core.raft.trigger().transfer_leader(successor.get()).await {
            tracing::warn!(%error, "leadership was not handed over");
            return;
        }
        let mut status = core.status.clone();
        let handed_over = status.wait_for(|status| !status.is_leader);
        if tokio::time::timeout(timeout, handed_over).await.is_err() {
            tracing::warn!(%successor, "leadership was not taken over in time");
        }
    }

    /// Returns once no change of the voters is under way, or after `timeout`. A leader that stops during a
    /// change could leave the others without a quorum.
    pub(crate) async fn wait_for_settled_membership(&self, timeout: Duration) {
        let mut metrics = self.core.raft.metrics();
        let settled = async {
            while !membership_is_settled(&metrics.borrow_watched()) {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        if tokio::time::timeout(timeout, settled).await.is_err() {
            tracing::warn!("a change of the voters is still under way");
        }
    }

    /// Proposes a checkpoint. Returns its index and, for each member, the digest of its state there or the
    /// reason why it gave none.
    pub async fn verify(
        &self,
        principal: &Principal,
        timeout: Duration,
    ) -> Result<(LogIndex, Vec<(NodeId, Result<String, String>)>), ProposeError> {
        let deadline = Instant::now() + timeout;
        let request_id = RequestId::new(Uuid::now_v7());
        let command = Command::Cluster(ClusterCommand::Checkpoint);
        let index = self.propose(principal, request_id, command, timeout).await?.log_index;
        let remaining = || time_until(deadline).unwrap_or_default();
        let applied = match self.wait_applied(index, remaining()).await {
            Ok(applied) => applied,
            // The members known so far are asked anyway.
            Err(_) => self.applied(),
        };
        let members: Vec<NodeId> = applied.state.members.iter().map(|member| member.node_id).collect();
        let answers = members.into_iter().map(|member| async move {
            (member, self.core.digest_of(member, index, time_until(deadline).unwrap_or_default()).await)
        });
        Ok((index, join_all(answers).await))
    }
}

impl Core {
    /// Returns the leader if it was in contact within its lease. An unresponsive leader may be dead or
    /// partitioned, and calling it would only cost time.
    pub(crate) fn usable_leader(&self) -> Option<NodeId> {
        let status = self.status.borrow();
        if status.has_quorum { status.leader } else { None }
    }

    /// Resolves once `leader` no longer leads, as far as this node knows.
    pub(crate) async fn leader_is_no_longer(&self, leader: NodeId) {
        let mut status = self.status.clone();
        if status.wait_for(|status| status.leader != Some(leader) || !status.has_quorum).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits for an election. Gives up with the reason at the deadline, or earlier if too few voters are
    /// there for an election to succeed.
    pub(crate) async fn wait_for_leader(&self, deadline: Instant) -> Result<(), String> {
        let timeout = self.timing.max_election_time();
        loop {
            let Some(remaining) = time_until(deadline) else {
                return Err(self.no_leader_reason());
            };
            let mut status = self.status.clone();
            let elected = status.wait_for(|status| status.leader.is_some() && status.has_quorum);
            match tokio::time::timeout(timeout.min(remaining), elected).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(_)) => return Err("Raft has stopped on this node".to_owned()),
                Err(_) => {
                    let (reached, voters) = self.voters_reached();
                    if reached <= voters / 2 {
                        return Err(self.no_leader_reason());
                    }
                }
            }
        }
    }

    /// Describes for users why there is no leader.
    pub(crate) fn no_leader_reason(&self) -> String {
        let (reached, voters) = self.voters_reached();
        match self.status.borrow().leader {
            Some(leader) if leader == self.identity.node_id => format!(
                "this node leads but has lost its quorum: {reached} of {voters} voters can be reached"
            ),
            Some(leader) => {
                format!(
                    "node {leader}, the last leader, is unresponsive: {reached} of {voters} voters can be \
                     reached"
                )
            }
            None => format!("no leader is known: {reached} of {voters} voters can be reached"),
        }
    }

    /// Returns the number of voters that can be reached, this node included if it votes, and the number of
    /// all voters. A voter knows from its own calls during the last two election timeouts. A learner calls
    /// nobody and relies on gossip.
    fn voters_reached(&self) -> (usize, usize) {
        let window = self.timing.election_timeout_max * 2;
        let own = self.identity.node_id;
        let voters = self.status.borrow().voters.clone();
        let live = self.peers.live();
        let live = live.borrow();
        let reached = voters.iter().filter(|voter| {
            if voters.contains(&own) {
                **voter == own || self.peers.was_reached_within(**voter, window)
            } else {
                live.contains_key(voter)
            }
        });
        (reached.count(), voters.len())
    }

    /// Returns the index that a linearizable read must have applied, according to the leader.
    pub(crate) async fn read_index(&self) -> Result<LogIndex, String> {
        match self.usable_leader() {
            None => Err(self.no_leader_reason()),
            Some(leader) if leader == self.identity.node_id => self.read_index_here().await,
            Some(leader) => self.read_index_from(leader).await,
        }
    }

    /// The leader's side of `read_index`. Returns once a quorum has confirmed that this node still leads.
    pub(crate) async fn read_index_here(&self) -> Result<LogIndex, String> {
        match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read_log_id, _applied)) => Ok(LogIndex::new(read_log_id.index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                Err(self.no_leader_reason())
            }
            Err(error) => Err(error.to_string()),
        }
    }

    async fn read_index_from(&self, leader: NodeId) -> Result<LogIndex, String> {
        let channel = self.peers.channel(leader).map_err(|error| error.to_string())?;
        let answer = RaftClient::new(channel).read_index(peer::ReadIndexRequest {}).await;
        let answer = answer.map_err(|status| format!("node {leader}, which leads: {}", status.message()))?;
        match answer.into_inner().result {
            Some(WireReadIndex::Index(index)) => Ok(LogIndex::new(index)),
            Some(WireReadIndex::NotLeader(_)) => Err(format!("node {leader} does not lead any more")),
            None => Err(format!("node {leader} gave an empty response")),
        }
    }

    async fn digest_of(&self, member: NodeId, index: LogIndex, timeout: Duration) -> Result<String, String> {
        if member == self.identity.node_id {
            let digest = self.applied.digest_at(index);
            return digest
                .map(hex::encode)
                .ok_or_else(|| "this node has not applied the checkpoint".to_owned());
        }
        let channel = self.peers.channel(member).map_err(|error| error.to_string())?;
        let mut request = tonic::Request::new(peer::CheckpointDigestRequest { index: index.get() });
        request.set_timeout(timeout);
        let mut client = RaftClient::new(channel);
        match tokio::time::timeout(timeout, client.checkpoint_digest(request)).await {
            Ok(Ok(answer)) => Ok(hex::encode(answer.into_inner().digest)),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err(format!("no answer within {timeout:?}")),
        }
    }

    /// The voter with the longest log, among those that are not drained or stopping and have answered recently.
    fn best_successor(&self) -> Option<NodeId> {
        let state = self.applied.state().state;
        let window = self.timing.election_timeout_max;
        let stopping = self.peers.health().borrow().stopping.clone();
        let is_fit = |candidate: &NodeId| {
            *candidate != self.identity.node_id
                && !stopping.contains(candidate)
                && self.peers.was_reached_within(*candidate, window)
                && state.members.get(*candidate).is_some_and(|member| !member.draining)
        };
        let voters = self.status.borrow().voters.clone();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let matched = |voter: &NodeId| replication.get(&voter.get()).cloned().flatten();
        voters.into_iter().filter(is_fit).max_by_key(matched)
    }
}
