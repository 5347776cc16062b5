//! Lets a stopping node wait until other nodes have loaded the versions that only it holds. They start
//! loading automatically, because a stopping node is no candidate for placement.

use std::time::Duration;

use starling_domain::{ModelName, NodeId, State};
use starling_raft::health::ClusterHealth;

use crate::placement::assignment::Assignments;
use crate::placement::nodes::candidates;
use crate::placement::placement_plan::wanted_versions;
use crate::placement::readiness_view::ReadinessView;
use crate::request::serve::Inference;
use crate::routing::routing_table::VersionId;

impl Inference {
    /// Returns when other nodes have loaded the versions that only this node holds, when no node can take them,
    /// or after `limit`. The node keeps serving meanwhile. It must be marked as stopping before or during this
    /// call.
    pub async fn hand_over_models(&self, limit: Duration) {
        if tokio::time::timeout(limit, self.wait_for_successors()).await.is_err() {
            tracing::warn!(?limit, "other nodes have not yet loaded all versions that only this node holds");
        }
    }

    async fn wait_for_successors(&self) {
        let inner = &*self.inner;
        let mut applied = inner.consensus.watch_applied();
        let mut health = inner.forwarder.peers.health();
        let mut view = inner.board.watch_view();
        let mut awaited: Vec<(ModelName, VersionId)> = Vec::new();
        loop {
            let state = applied.borrow_and_update().state.clone();
            let known_health = health.borrow_and_update().clone();
            let current_view = view.borrow_and_update().clone();
            let mut staying = known_health.available();
            staying.remove(&inner.this_node);

            let assignments = Assignments::new(&state, &candidates(&state, &staying));
            let is_awaited = |(model, id): &(ModelName, VersionId)| {
                awaits_successor(
                    inner.this_node,
                    &state,
                    &known_health,
                    &assignments,
                    &current_view,
                    model,
                    *id,
                )
            };

            // One awaited version is enough to keep waiting, so only the end of the list is checked at each change.
            // Once the list is empty, all loaded versions are checked again.
            while awaited.last().is_some_and(|last| !is_awaited(last)) {
                awaited.pop();
            }

            if awaited.is_empty() {
                let loaded =
                    inner.local.all().into_iter().map(|(id, version)| (version.key.model.clone(), id));
                awaited = loaded.filter(is_awaited).collect();
                if awaited.is_empty() {
                    return;
                }
                tracing::info!(
                    versions = awaited.len(),
                    "waiting for other nodes to load this node's versions"
                );
            }

            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                changed = health.changed() => if changed.is_err() { return },
                changed = view.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Whether a version of this node is still needed, no node that stays has it, and one of them will load it.
fn awaits_successor(
    this_node: NodeId,
    state: &State,
    health: &ClusterHealth,
    assignments: &Assignments,
    view: &ReadinessView,
    model: &ModelName,
    id: VersionId,
) -> bool {
    // Without a leader that confirms it, the other nodes do not learn that this one is stopping.
    if !health.is_confirmed || !view.has(this_node, id) {
        return false;
    }
    let Some(model) = state.models.get(model.as_str()).filter(|model| model.id == id.model_id) else {
        return false;
    };

    let mut staying = health.available();
    staying.remove(&this_node);

    let will_load = |node_id: &NodeId| {
        !view.is_displaced(*node_id, id)
            && view.node(*node_id).is_some_and(|report| !report.failed.contains_key(&id))
    };
    !view.holders(id).iter().any(|holder| staying.contains(&holder.node_id))
        && wanted_versions(state, model, view).contains(&id.ordinal)
        && assignments.nodes(model, id.ordinal, &candidates(state, &staying)).iter().any(will_load)
}

#[cfg(test)]
mod tests {
    use imbl::OrdMap;

    use super::*;
    use crate::placement::readiness_view::{LoadFailure, NodeReadiness};
    use crate::routing::test_states::TestState;

    #[test]
    fn a_stopping_node_waits_only_while_another_node_can_take_its_version() {
        let mut cluster = TestState::default();
        let this = cluster.join();
        let other = cluster.join();
        let ordinal = cluster.register("digits");
        let model = cluster.state.models.get("digits").unwrap();
        let id = VersionId { model_id: model.id, ordinal };
        let waits = |health: &ClusterHealth, view: &ReadinessView| {
            awaits_successor(this, &cluster.state, health, &Assignments::default(), view, &model.name, id)
        };
        let has = NodeReadiness { loaded: OrdMap::unit(id, 8), ..NodeReadiness::default() };
        let alone = ReadinessView::default().with(this, has.clone(), 0).unwrap();
        let received = alone.with(other, NodeReadiness::default(), 0).unwrap();
        let health =
            ClusterHealth { healthy: [this, other].into(), is_confirmed: true, ..ClusterHealth::default() };
        assert!(waits(&health, &received));
        assert!(!waits(&health, &received.with(other, has, 0).unwrap()), "the other node has it");
        assert!(!waits(&health, &alone), "the other node cannot be reached");
        let failure = LoadFailure::new("it has no GPU", true);
        let failed = NodeReadiness { failed: OrdMap::unit(id, failure), ..NodeReadiness::default() };
        assert!(!waits(&health, &received.with(other, failed, 0).unwrap()), "the other node cannot load it");
        assert!(!waits(&ClusterHealth { stopping: [this, other].into(), ..health.clone() }, &received));
        assert!(!waits(&ClusterHealth { is_confirmed: false, ..health }, &received));
    }
}
