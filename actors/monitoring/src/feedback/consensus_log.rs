//! Implements [`ReplicatedLog`] with the Raft log of this node's cluster.
//! A view is a snapshot of the replicated state against which rewards are evaluated. When a decision's home is removed,
//! a successor takes over, and the removed node is called its predecessor.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_domain::members::{NODE_ID_OFFSET, REMOVED_MAX};
use starling_domain::rollouts::{FeedbackDelta, RewardSum, RewardTotals};
use starling_domain::{
    Command, Event, EventClass, LogIndex, NodeId, Principal, Rejection, RequestId, RolloutCommand,
    RolloutEvent, State,
};
use starling_raft::cluster_node::EventReader;
use starling_raft::consensus::{Consensus, ProposeError};
use uuid::Uuid;

use super::journal_state::SealedDelta;
use super::replicated::{
    DecisionOwner, DeltaError, DeltasPage, FeedbackView, PastDelta, Predecessor, ReplicatedLog,
};
use super::state_ledger::StateLedger;

/// Longest time for which a view is reused. Rewards need a time resolution of one second at most.
const VIEW_AGE_MAX_US: u64 = 100_000;
/// Maximum number of events that are read from the event history at once. The number is high because every read first
/// has to search for its starting point. A page has fewer events if they are large.
const EVENTS_PER_PAGE: usize = 20_000;
/// Longest wait for deltas that this node is still fetching. The caller then tries again later.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);

pub struct ConsensusLog {
    consensus: Consensus,
    events: EventReader,
    /// The last view, kept because many rewards are evaluated against the same state.
    view: Mutex<Option<FeedbackView>>,
}

impl ConsensusLog {
    pub fn new(consensus: Consensus, events: EventReader) -> Self {
        Self { consensus, events, view: Mutex::new(None) }
    }
}

#[tonic::async_trait]
impl ReplicatedLog for ConsensusLog {
    fn view(&self) -> FeedbackView {
        let applied = self.consensus.applied();
        let now = self.consensus.log_time_now();
        let mut newest = self.view.lock();
        let is_fresh = |view: &&FeedbackView| {
            view.applied == applied.index && now < view.log_time.plus_micros(VIEW_AGE_MAX_US)
        };
        match newest.as_ref().filter(is_fresh) {
            Some(view) => view.clone(),
            None => {
                // The state has the time of the last log entry, which may be long ago in an idle cluster. Rewards must
                // be evaluated at the current time.
                let mut state = State::clone(&applied.state);
                state.cluster.log_time = now;
                let ledger = Arc::new(StateLedger::new(Arc::new(state)));
                newest.insert(FeedbackView { ledger, log_time: now, applied: applied.index }).clone()
            }
        }
    }

    /// Returns the sequence number of this node's last delta that has been applied.
    fn confirmed(&self) -> u64 {
        self.consensus.applied().state.rollouts.feedback_mark(self.consensus.node_id())
    }

    fn owner_of(&self, node: NodeId) -> DecisionOwner {
        let this_node = self.consensus.node_id();
        let state = self.consensus.applied().state;
        let successor = || state.successor_of(node);
        if node == this_node || successor() == Some(this_node) {
            DecisionOwner::Here
        } else if state.members.get(node).is_some() {
            DecisionOwner::At(node)
        } else if let Some(successor) = successor() {
            DecisionOwner::At(successor)
        } else if state.members.was_removed(node) {
            DecisionOwner::Gone
        } else {
            DecisionOwner::UnknownNode
        }
    }

    fn may_have_been_member(&self, node: NodeId) -> bool {
        // A node id is the index of the log entry at which the node joined, plus an offset.
        let Some(joined_at) = node.get().checked_sub(NODE_ID_OFFSET) else { return false };
        let members = &self.consensus.applied().state.members;
        // Restoring a backup gives the cluster a new id.
        let joined_before_restore =
            self.consensus.cluster_id_at(LogIndex::new(joined_at)) != self.consensus.cluster_id();
        // The list of removed nodes has a size limit, and drops the oldest nodes when it is full.
        let may_have_been_dropped = members.removed().count() == REMOVED_MAX
            && members.removed().next().is_some_and(|(oldest, _)| node < oldest);
        joined_before_restore || may_have_been_dropped
    }

    fn predecessors(&self) -> Vec<Predecessor> {
        let state = self.consensus.applied().state;
        let predecessors = state.predecessors_of(self.consensus.node_id()).into_iter();
        let newest = |node| Some(Predecessor { node, newest: state.rollouts.newest_credited(node)? });
        predecessors.filter_map(newest).collect()
    }

    /// Returns the nodes whose rewards this node tracks, because it may become their successor.
    fn followed(&self) -> Vec<NodeId> {
        self.consensus.applied().state.followed_by(self.consensus.node_id())
    }

    fn newest_delta(&self) -> Option<LogIndex> {
        self.consensus.applied().state.rollouts.newest_delta()
    }

    async fn deltas(&self, from: LogIndex) -> Result<Option<DeltasPage>, String> {
        let page =
            self.events.read(Some(EventClass::Telemetry), from, EVENTS_PER_PAGE, HISTORY_TIMEOUT).await;
        // Gaps in the history need no handling here. Each delta has the index of the previous one, so the caller
        // notices a missing delta, whether it was lost or has expired.
        let page = page.map_err(|error| error.to_string())?.records;
        let Some(last) = page.last() else { return Ok(None) };
        let next = LogIndex::new(last.log_index.get() + 1);
        let deltas = page.into_iter().filter_map(|record| match record.event {
            Event::Rollout(RolloutEvent::FeedbackRecorded { credits, previous, .. }) => {
                Some(PastDelta { index: record.log_index, at: record.log_time, previous, credits })
            }
            _ => None,
        });
        Ok(Some(DeltasPage { deltas: deltas.collect(), next }))
    }

    async fn catch_up(&self, timeout: Duration) -> Result<(), String> {
        self.consensus.linearize(timeout).await.map(drop).map_err(|error| error.to_string())
    }

    async fn propose(&self, sealed: &SealedDelta, timeout: Duration) -> Result<(), DeltaError> {
        let node = self.consensus.node_id();
        let delta = delta_of(node, sealed).map_err(DeltaError::Never)?;
        let command = Command::Rollout(RolloutCommand::RecordFeedback(delta));
        let request_id = request_id(node, sealed.number);
        match self.consensus.propose(&Principal::node(node), request_id, command, timeout).await {
            Ok(_) => Ok(()),
            Err(ProposeError::Rejected(
                rejection @ (Rejection::FeatureNotEnabled { .. } | Rejection::UnknownNode(_)),
            )) => Err(DeltaError::NotNow(rejection.to_string())),
            Err(ProposeError::Rejected(rejection)) => Err(DeltaError::Never(rejection.to_string())),
            Err(error) => Err(DeltaError::NotNow(error.to_string())),
        }
    }
}

/// The same delta always gets the same id, so that a repeated proposal is recognised.
fn request_id(node: NodeId, number: u64) -> RequestId {
    RequestId::new(Uuid::from_u64_pair(node.get(), number))
}

fn delta_of(node: NodeId, sealed: &SealedDelta) -> Result<FeedbackDelta, String> {
    let mut sums = Vec::new();
    for (cell, totals) in sealed.delta.cells() {
        sums.push(RewardSum {
            rollout: cell.rollout.parse().map_err(|error| format!("{error}"))?,
            started_at: cell.started_at,
            arm: cell.arm,
            epoch: cell.epoch,
            cluster: cell.cluster,
            slice: cell.slice,
            metric: cell.metric,
            totals: RewardTotals {
                count: totals.count,
                sum: totals.sum,
                sum_of_squares: totals.sum_of_squares,
            },
        });
    }
    let credits = sealed.delta.credited().map(|(home, credited)| credited.credits(home)).collect();
    Ok(FeedbackDelta { node, sequence: sealed.number, sums, credits })
}
