//! Derives from the cluster's health which nodes get versions, and which of them this node cannot reach.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_domain::{Model, NodeId, Ordinal, State};
use starling_raft::health::ClusterHealth;
use tokio::time::Instant;

use super::assignment::{AssignmentCache, Assignments};
use super::readiness_view::ReadinessView;

/// Longer than the leader needs to call a dead node unhealthy, so that the death of a node does not make all
/// others load its models.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlacementNodes {
    /// Nodes on which models are placed, in order of id. This node is among them even while it is unhealthy,
    /// so that it keeps its models.
    pub candidates: Vec<NodeId>,
    pub assignments: Assignments,
    pub is_stopping: bool,
    /// Candidates whose link with this node is down in either direction.
    pub silent: BTreeSet<NodeId>,
    /// Candidates that have been unresponsive for [`UNREACHABLE_AFTER`].
    pub unreachable: BTreeSet<NodeId>,
}

impl PlacementNodes {
    /// The nodes on which a version is placed.
    pub(super) fn get(&self, model: &Model, ordinal: Ordinal) -> Vec<NodeId> {
        self.assignments.nodes(model, ordinal, &self.candidates)
    }
}

/// Returns the members among `available` that are not draining, in order of id.
pub fn candidates(state: &State, available: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let serving =
        state.members.iter().filter(|member| !member.draining && available.contains(&member.node_id));
    serving.map(|member| member.node_id).collect()
}

/// State that is kept between placement rounds.
#[derive(Debug, Default)]
pub(super) struct NodeWatch {
    /// The time at which each unresponsive candidate will count as unreachable.
    unreachable_at: BTreeMap<NodeId, Instant>,
    assignments: AssignmentCache,
}

impl NodeWatch {
    pub(super) fn nodes(
        &mut self,
        this_node: NodeId,
        state: &State,
        health: &ClusterHealth,
        view: &ReadinessView,
        now: Instant,
    ) -> PlacementNodes {
        let is_stopping = health.stopping.contains(&this_node);
        let mut available = health.available();
        available.extend((!is_stopping).then_some(this_node));
        let candidates = candidates(state, &available);
        let is_silent = |node_id: &NodeId| {
            *node_id != this_node
                && (view.node(*node_id).is_none() || health.broken_links.contains(&(*node_id, this_node)))
        };
        let silent: BTreeSet<NodeId> = candidates.iter().copied().filter(is_silent).collect();
        self.unreachable_at.retain(|node_id, _| silent.contains(node_id));
        for node_id in &silent {
            self.unreachable_at.entry(*node_id).or_insert(now + UNREACHABLE_AFTER);
        }
        let unreachable =
            self.unreachable_at.iter().filter(|(_, at)| **at <= now).map(|(node_id, _)| *node_id).collect();
        let assignments = self.assignments.get(state, &candidates).clone();
        PlacementNodes { candidates, assignments, is_stopping, silent, unreachable }
    }

    /// Next time at which an unresponsive node becomes unreachable.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        self.unreachable_at.values().copied().filter(|at| *at > now).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::readiness_view::NodeReadiness;
    use crate::routing::test_states::TestState;

    #[test]
    fn unhealthy_and_stopping_peers_get_no_models_and_a_silent_one_becomes_unreachable() {
        let mut cluster = TestState::default();
        let [this, reachable, silent, _unhealthy, stopping] = [(); 5].map(|()| cluster.join());
        let health = ClusterHealth {
            healthy: [reachable, silent, stopping].into(),
            stopping: [stopping].into(),
            ..ClusterHealth::default()
        };
        let view = ReadinessView::default().with(reachable, NodeReadiness::default(), 0).unwrap();
        let mut silences = NodeWatch::default();
        let now = Instant::now();
        let nodes = silences.nodes(this, &cluster.state, &health, &view, now);
        assert_eq!(nodes.candidates, [this, reachable, silent]);
        assert_eq!((nodes.silent, nodes.unreachable), ([silent].into(), BTreeSet::new()));
        let later = silences.next_due(now).unwrap();
        assert_eq!(silences.nodes(this, &cluster.state, &health, &view, later).unreachable, [silent].into());
    }
}
