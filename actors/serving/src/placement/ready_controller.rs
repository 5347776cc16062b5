//! On the leader, records in the log whether a version is ready. It is ready when every healthy node on which it
//! is placed has loaded it, and failed when the runtime has refused it on all of them. If some nodes have
//! loaded it and the others refuse it or take too long, it is ready as well; those others forward requests, and
//! go on trying.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use starling_domain::placement::placed_on;
use starling_domain::{Command, ModelCommand, ModelName, NodeId, Phase, Principal, RequestId, State};
use starling_raft::consensus::Consensus;
use starling_raft::peers::Peers;
use tokio::time::Instant;
use uuid::Uuid;

use super::model_changes::ModelChanges;
use super::nodes::candidates;
use super::placement_plan::wanted_versions;
use super::readiness::ReadinessBoard;
use super::readiness_view::{LoadFailure, ReadinessView};
use super::timers::{Timers, sleep_until};
use crate::routing::routing_table::VersionId;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a proposal is repeated if the version's phase has not changed.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// After a node has finished loading, the others get twice as long as it took, and at least this time.
const STRAGGLER_WAIT_MIN: Duration = Duration::from_secs(20);

/// Watches the cluster, and never returns. Makes proposals while this node leads. If a leader dies during a
/// proposal, the next leader repeats it.
pub async fn run(consensus: Consensus, peers: Peers, board: Arc<ReadinessBoard>) {
    let principal = Principal::node(consensus.node_id());
    let mut status = consensus.watch_status();
    let mut applied = consensus.watch_applied();
    let mut health = peers.health();
    let mut view = board.watch_view();
    let mut pending = Pending::default();
    loop {
        if !status.borrow_and_update().is_leader {
            pending = Pending::default();
            if status.wait_for(|status| status.is_leader).await.is_err() {
                return;
            }
        }
        let state = Arc::clone(&applied.borrow_and_update().state);
        let available = health.borrow_and_update().available();
        let known = Arc::clone(&view.borrow_and_update());
        for command in pending.proposals(&state, &available, &known, Instant::now()) {
            let request_id = RequestId::new(Uuid::now_v7());
            tracing::info!(?command, "proposing what the nodes report");
            let proposed =
                consensus.propose(&principal, request_id, Command::Model(command), PROPOSE_TIMEOUT).await;
            if let Err(error) = proposed {
                tracing::warn!(%error, "a version's phase was not recorded; trying again");
                break;
            }
        }
        tokio::select! {
            changed = status.changed() => if changed.is_err() { return },
            changed = applied.changed() => if changed.is_err() { return },
            changed = health.changed() => if changed.is_err() { return },
            changed = view.changed() => if changed.is_err() { return },
            () = sleep_until(pending.timers.next()) => {}
        }
    }
}

/// The versions that are neither ready nor failed yet.
#[derive(Debug, Default)]
struct Pending {
    changes: ModelChanges,
    candidates: Vec<NodeId>,
    by_model: HashMap<ModelName, BTreeMap<VersionId, Progress>>,
    timers: Timers,
}

#[derive(Debug, Clone, Copy)]
struct Progress {
    /// Most nodes that had loaded or refused the version at one time.
    finished: usize,
    /// Time when that number last grew, or when the version was first seen.
    at: Instant,
    /// End of the wait for the other nodes; `None` until one has finished.
    deadline: Option<Instant>,
}

impl Pending {
    /// Returns the proposals for the models that have changed since the last call. Making a proposal twice, or
    /// by two leaders, changes nothing.
    fn proposals(
        &mut self,
        state: &State,
        available: &BTreeSet<NodeId>,
        view: &ReadinessView,
        now: Instant,
    ) -> Vec<ModelCommand> {
        let mut changed = self.changes.take(state, view);
        changed.extend(self.timers.take_due(now));
        let candidates = candidates(state, available);
        if candidates != self.candidates {
            changed.extend(self.by_model.keys().cloned());
            self.candidates = candidates;
        }
        changed.iter().flat_map(|name| self.look_at(name, state, view, now)).collect()
    }

    fn look_at(
        &mut self,
        name: &ModelName,
        state: &State,
        view: &ReadinessView,
        now: Instant,
    ) -> Vec<ModelCommand> {
        let before = self.by_model.remove(name).unwrap_or_default();
        let Some(model) = state.models.get(name.as_str()) else { return Vec::new() };
        let mut wanted = wanted_versions(state, model, view);
        wanted
            .retain(|ordinal| model.versions.get(ordinal).is_some_and(|one| one.phase == Phase::Registered));
        wanted.sort_unstable();
        let (mut proposals, mut due) = (Vec::new(), Vec::new());
        for ordinal in wanted {
            let id = VersionId { model_id: model.id, ordinal };
            let placed = placed_on(model, &self.candidates);
            let mut progress =
                before.get(&id).copied().unwrap_or(Progress { finished: 0, at: now, deadline: None });
            let refusals = placed.iter().filter_map(|node| refusal(view, *node, id));
            let finished = view.holders(id).len() + refusals.count();
            if finished > progress.finished {
                let deadline = Some(now + STRAGGLER_WAIT_MIN.max(2 * (now - progress.at)));
                progress = Progress { finished, at: now, deadline: deadline.max(progress.deadline) };
            }
            let is_overdue = progress.deadline.is_some_and(|deadline| deadline <= now);
            proposals.extend(verdict(name, id, &placed, view, is_overdue));
            due.extend(progress.deadline.filter(|_| !is_overdue));
            self.by_model.entry(name.clone()).or_default().insert(id, progress);
        }
        due.extend((!proposals.is_empty()).then_some(now + LOOK_AGAIN));
        self.timers.set(name, due.into_iter().min());
        proposals
    }
}

fn refusal(view: &ReadinessView, node: NodeId, id: VersionId) -> Option<&LoadFailure> {
    view.node(node)?.failed.get(&id).filter(|failure| failure.refused)
}

fn verdict(
    model: &ModelName,
    id: VersionId,
    placed: &[NodeId],
    view: &ReadinessView,
    is_overdue: bool,
) -> Option<ModelCommand> {
    let (model, ordinal) = (model.clone(), id.ordinal);
    let has = |node: &NodeId| view.has(*node, id);
    let all_finished = placed.iter().all(|node| has(node) || refusal(view, *node, id).is_some());
    if (all_finished && placed.iter().any(has)) || (is_overdue && !view.holders(id).is_empty()) {
        return Some(ModelCommand::MarkReady { model, ordinal });
    }
    // A node that is still loading may succeed where another has refused, for example because it has a GPU.
    let has_given_up = |node: &NodeId| view.node(*node).is_none_or(|report| report.failed.contains_key(&id));
    let has_failed = all_finished || (is_overdue && placed.iter().all(has_given_up));
    let first = placed.iter().find_map(|node| refusal(view, *node, id)).filter(|_| has_failed)?;
    Some(ModelCommand::MarkFailed { model, ordinal, reason: first.reason.clone() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;
    use crate::placement::readiness_view::NodeReadiness;
    use crate::test_states::TestState;

    struct Scene {
        cluster: TestState,
        nodes: Vec<NodeId>,
        live: BTreeSet<NodeId>,
        view: ReadinessView,
        id: VersionId,
    }

    /// Creates three nodes and one registered version.
    fn scene() -> Scene {
        let mut cluster = TestState::default();
        let nodes: Vec<NodeId> = (0..3).map(|_| cluster.join()).collect();
        let ordinal = cluster.register("digits");
        let id = VersionId { model_id: cluster.state.models.get("digits").unwrap().id, ordinal };
        let live = nodes.iter().copied().collect();
        Scene { cluster, nodes, live, view: ReadinessView::default(), id }
    }

    impl Scene {
        fn loads(&mut self, node: NodeId) {
            let loaded = [(self.id, 8_u32)].into_iter().collect();
            let readiness = NodeReadiness { loaded, ..NodeReadiness::default() };
            self.view = self.view.with(node, readiness, 0).unwrap();
        }

        fn fails(&mut self, node: NodeId, reason: &str, refused: bool) {
            let failure = LoadFailure { reason: reason.into(), refused };
            let failed = [(self.id, failure)].into_iter().collect();
            let readiness = NodeReadiness { failed, ..NodeReadiness::default() };
            self.view = self.view.with(node, readiness, 0).unwrap();
        }

        fn proposals(&self) -> Vec<ModelCommand> {
            Pending::default().proposals(&self.cluster.state, &self.live, &self.view, Instant::now())
        }

        fn ready(&self) -> Vec<ModelCommand> {
            vec![ModelCommand::MarkReady { model: "digits".parse().unwrap(), ordinal: self.id.ordinal }]
        }
    }

    #[test]
    fn a_version_is_ready_once_every_placed_live_node_has_it() {
        let mut scene = scene();
        let nodes = scene.nodes.clone();
        scene.loads(nodes[0]);
        scene.loads(nodes[1]);
        assert_eq!(scene.proposals(), []);
        scene.loads(nodes[2]);
        assert_eq!(scene.proposals(), scene.ready());
    }

    #[test]
    fn a_dead_node_is_not_waited_for() {
        let mut scene = scene();
        let nodes = scene.nodes.clone();
        scene.loads(nodes[0]);
        scene.loads(nodes[1]);
        scene.live.remove(&nodes[2]);
        assert_eq!(scene.proposals(), scene.ready());
    }

    #[test]
    fn a_load_that_never_ends_is_waited_for_twice_as_long_as_the_last_one_took() {
        let (mut scene, mut pending, pushed) = (scene(), Pending::default(), Instant::now());
        let mut after = |scene: &Scene, seconds| {
            pending.proposals(
                &scene.cluster.state,
                &scene.live,
                &scene.view,
                pushed + Duration::from_secs(seconds),
            )
        };
        assert_eq!(after(&scene, 0), []);
        scene.loads(scene.nodes[0]);
        assert_eq!(after(&scene, 60), []);
        assert_eq!(after(&scene, 179), []);
        assert_eq!(after(&scene, 180), scene.ready());
        assert_eq!(after(&scene, 181), scene.ready(), "a proposal that was lost is repeated");
    }

    #[test]
    fn a_drained_node_is_not_waited_for() {
        let mut scene = scene();
        let nodes = scene.nodes.clone();
        scene.loads(nodes[0]);
        scene.loads(nodes[1]);
        scene.cluster.drain(nodes[2]);
        assert_eq!(scene.proposals(), scene.ready());
    }

    #[test]
    fn with_one_replica_only_the_placed_node_counts() {
        let mut scene = scene();
        scene.cluster.replicas("digits", 1);
        let placed = placed_on(scene.cluster.state.models.get("digits").unwrap(), &scene.nodes)[0];
        let other = *scene.nodes.iter().find(|node| **node != placed).unwrap();
        scene.loads(other);
        assert_eq!(scene.proposals(), []);
        scene.loads(placed);
        assert_eq!(scene.proposals(), scene.ready());
    }

    #[test]
    fn what_is_ready_is_not_proposed_again() {
        let mut scene = scene();
        for node in scene.nodes.clone() {
            scene.loads(node);
        }
        scene.cluster.ready("digits", scene.id.ordinal);
        assert_eq!(scene.proposals(), []);
    }

    #[test]
    fn a_version_failed_once_the_runtime_refused_it_on_every_placed_node() {
        let mut scene = scene();
        let nodes = scene.nodes.clone();
        scene.fails(nodes[0], "truncated", true);
        scene.fails(nodes[1], "truncated", true);
        assert_eq!(scene.proposals(), []);
        scene.fails(nodes[2], "truncated", true);
        let failed = ModelCommand::MarkFailed {
            model: "digits".parse().unwrap(),
            ordinal: scene.id.ordinal,
            reason: "truncated".into(),
        };
        assert_eq!(scene.proposals(), [failed]);
    }

    #[test]
    fn a_version_that_some_have_and_the_runtime_of_the_others_refuses_is_ready() {
        let mut scene = scene();
        let nodes = scene.nodes.clone();
        scene.fails(nodes[0], "no GPU", true);
        scene.fails(nodes[1], "no GPU", false);
        scene.loads(nodes[2]);
        assert_eq!(scene.proposals(), []);
        scene.fails(nodes[1], "no GPU", true);
        assert_eq!(scene.proposals(), scene.ready());
    }

    #[test]
    fn bytes_that_could_not_be_fetched_are_no_verdict() {
        let mut scene = scene();
        for node in scene.nodes.clone() {
            scene.fails(node, "no peer answered", false);
        }
        assert_eq!(scene.proposals(), []);
    }

    #[test]
    fn with_nobody_alive_nothing_is_said() {
        let mut scene = scene();
        scene.live.clear();
        assert_eq!(scene.proposals(), []);
    }
}
