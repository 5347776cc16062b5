//! On the leader, records in the Raft log whether a version is ready. It is ready when every healthy node on which it
//! is placed has loaded it, and failed when the runtime has refused it on all of them. If some nodes have loaded
//! it and the others refuse it or take too long, it is ready as well; those others forward requests, and keep
//! trying. Before it marks a classifier as ready, the leader stores the class labels that the nodes report.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::models::OutputClasses;
use starling_domain::{Command, Model, ModelCommand, ModelName, NodeId, Phase, Principal, RequestId, State};
use starling_raft::consensus::Consensus;
use starling_raft::peers::Peers;
use tokio::time::Instant;
use uuid::Uuid;

use super::assignment::{AssignmentCache, Assignments};
use super::model_changes::ModelChanges;
use super::nodes::candidates;
use super::placement_plan::wanted_versions;
use super::readiness::ReadinessBoard;
use super::readiness_view::{LoadFailure, ReadinessView};
use super::timers::{Timers, sleep_until};
use crate::routing::routing_table::VersionId;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a proposal is repeated if the version's phase has not changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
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
    // Below the minimum level, every proposal would be refused.
    if applied.wait_for(|applied| applied.state.cluster.feature_level >= FEATURE_LEVEL_MIN).await.is_err() {
        return;
    }

    loop {
        if !status.borrow_and_update().is_leader {
            pending = Pending::default();
            if status.wait_for(|status| status.is_leader).await.is_err() {
                return;
            }
        }

        let state = Arc::clone(&applied.borrow_and_update().state);
        let available = health.borrow_and_update().available();
        let current_view = Arc::clone(&view.borrow_and_update());
        for command in pending.proposals(&state, &available, &current_view, Instant::now()) {
            let request_id = RequestId::new(Uuid::now_v7());
            match &command {
                ModelCommand::SetClasses { model, ordinal, .. } => {
                    tracing::info!(%model, %ordinal, "storing the classes")
                }
                _ => tracing::info!(?command, "proposing what the nodes report"),
            }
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
    /// The nodes on which versions may be placed.
    candidates: Vec<NodeId>,
    by_model: HashMap<ModelName, BTreeMap<VersionId, Progress>>,
    assignments: Assignments,
    cache: AssignmentCache,
    timers: Timers,
}

#[derive(Debug, Clone, Copy)]
struct Progress {
    /// Highest number of nodes that had loaded or refused the version at one time.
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
        let assignments = self.cache.get(state, &candidates);
        if candidates != self.candidates || *assignments != self.assignments {
            changed.extend(self.by_model.keys().cloned());
            self.candidates = candidates;
            self.assignments = assignments.clone();
        }
        changed.iter().flat_map(|name| self.evaluate_model(name, state, view, now)).collect()
    }

    /// Returns the proposals for one model. Also updates its progress, and schedules its next evaluation.
    fn evaluate_model(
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

        let mut proposals = unstored_classes(model, view);
        let mut due = Vec::new();
        for ordinal in wanted {
            let id = VersionId { model_id: model.id, ordinal };
            let placed = self.assignments.nodes(model, ordinal, &self.candidates);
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
            if !is_overdue {
                due.extend(progress.deadline);
            }
            self.by_model.entry(name.clone()).or_default().insert(id, progress);
        }

        due.extend((!proposals.is_empty()).then_some(now + POLL_INTERVAL));
        self.timers.set(name, due.into_iter().min());
        proposals
    }
}

fn unstored_classes(model: &Model, view: &ReadinessView) -> Vec<ModelCommand> {
    let unknown = model.versions.values().filter(|version| version.classes.is_none());
    let commands = unknown.filter_map(|version| {
        let ordinal = version.ordinal;
        let classes =
            view.classes(VersionId { model_id: model.id, ordinal }).filter(|it| OutputClasses::fit(it))?;
        Some(ModelCommand::SetClasses { model: model.name.clone(), ordinal, classes: classes.to_vec() })
    });
    commands.collect()
}

/// The node's failure, if it has refused the version and is not trying again right now.
fn refusal(view: &ReadinessView, node: NodeId, id: VersionId) -> Option<&LoadFailure> {
    view.node(node)?.failed.get(&id).filter(|failure| failure.refused && !view.is_loading(node, id))
}

/// The command that marks a version as ready or failed; `None` while that is undecided. `placed` are its nodes, and
/// `is_overdue` means that the wait for slow ones has ended.
fn verdict(
    model: &ModelName,
    id: VersionId,
    placed: &[NodeId],
    view: &ReadinessView,
    is_overdue: bool,
) -> Option<ModelCommand> {
    let model = model.clone();
    let ordinal = id.ordinal;
    let has = |node: &NodeId| view.has(*node, id);
    let all_finished = placed.iter().all(|node| has(node) || refusal(view, *node, id).is_some());
    if (all_finished && placed.iter().any(has)) || (is_overdue && !view.holders(id).is_empty()) {
        return Some(ModelCommand::MarkReady { model, ordinal });
    }
    // A node that is still loading may succeed where another has refused, for example because it has a GPU.
    let has_given_up = |node: &NodeId| {
        view.node(*node).is_none_or(|report| report.failed.contains_key(&id) && !report.loading.contains(&id))
    };
    let has_failed = all_finished || (is_overdue && placed.iter().all(has_given_up));
    if !has_failed {
        return None;
    }
    let first = placed.iter().find_map(|node| refusal(view, *node, id))?;
    Some(ModelCommand::MarkFailed { model, ordinal, reason: first.reason.clone() })
}

#[cfg(test)]
mod tests {
    use starling_domain::placement::placed_on;

    use super::*;
    use crate::placement::readiness_view::NodeReadiness;
    use crate::routing::test_states::TestState;

    struct Scene {
        cluster: TestState,
        nodes: Vec<NodeId>,
        live: BTreeSet<NodeId>,
        view: ReadinessView,
        id: VersionId,
    }

    /// Creates three nodes and one registered version.
    fn input() -> Scene {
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
            let failure = LoadFailure::new(reason, refused);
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
        let mut input = input();
        let nodes = input.nodes.clone();
        input.loads(nodes[0]);
        input.loads(nodes[1]);
        assert_eq!(input.proposals(), []);
        input.loads(nodes[2]);
        assert_eq!(input.proposals(), input.ready());
    }

    #[test]
    fn a_dead_node_is_not_waited_for() {
        let mut input = input();
        let nodes = input.nodes.clone();
        input.loads(nodes[0]);
        input.loads(nodes[1]);
        input.live.remove(&nodes[2]);
        assert_eq!(input.proposals(), input.ready());
    }

    #[test]
    fn a_load_that_never_ends_is_waited_for_twice_as_long_as_the_last_one_took() {
        let mut input = input();
        let mut pending = Pending::default();
        let pushed = Instant::now();
        let mut after = |input: &Scene, seconds| {
            pending.proposals(
                &input.cluster.state,
                &input.live,
                &input.view,
                pushed + Duration::from_secs(seconds),
            )
        };
        assert_eq!(after(&input, 0), []);
        input.loads(input.nodes[0]);
        assert_eq!(after(&input, 60), []);
        assert_eq!(after(&input, 179), []);
        assert_eq!(after(&input, 180), input.ready());
        assert_eq!(after(&input, 181), input.ready(), "a proposal that was lost is repeated");
    }

    #[test]
    fn a_drained_node_is_not_waited_for() {
        let mut input = input();
        let nodes = input.nodes.clone();
        input.loads(nodes[0]);
        input.loads(nodes[1]);
        input.cluster.drain(nodes[2]);
        assert_eq!(input.proposals(), input.ready());
    }

    #[test]
    fn with_one_replica_only_the_placed_node_counts() {
        let mut input = input();
        input.cluster.replicas("digits", 1);
        let placed = placed_on(input.cluster.state.models.get("digits").unwrap(), &input.nodes)[0];
        let other = *input.nodes.iter().find(|node| **node != placed).unwrap();
        input.loads(other);
        assert_eq!(input.proposals(), []);
        input.loads(placed);
        assert_eq!(input.proposals(), input.ready());
    }

    #[test]
    fn what_is_ready_is_not_proposed_again() {
        let mut input = input();
        for node in input.nodes.clone() {
            input.loads(node);
        }
        input.cluster.ready("digits", input.id.ordinal);
        assert_eq!(input.proposals(), []);
    }

    #[test]
    fn a_version_failed_once_the_runtime_refused_it_on_every_placed_node() {
        let mut input = input();
        let nodes = input.nodes.clone();
        input.fails(nodes[0], "truncated", true);
        input.fails(nodes[1], "truncated", true);
        assert_eq!(input.proposals(), []);
        input.fails(nodes[2], "truncated", true);
        let failed = ModelCommand::MarkFailed {
            model: "digits".parse().unwrap(),
            ordinal: input.id.ordinal,
            reason: "truncated".into(),
        };
        assert_eq!(input.proposals(), [failed]);
    }

    #[test]
    fn a_version_that_some_have_and_the_runtime_of_the_others_refuses_is_ready() {
        let mut input = input();
        let nodes = input.nodes.clone();
        input.fails(nodes[0], "no GPU", true);
        input.fails(nodes[1], "no GPU", false);
        input.loads(nodes[2]);
        assert_eq!(input.proposals(), []);
        input.fails(nodes[1], "no GPU", true);
        assert_eq!(input.proposals(), input.ready());
    }

    #[test]
    fn bytes_that_could_not_be_fetched_are_no_verdict() {
        let mut input = input();
        for node in input.nodes.clone() {
            input.fails(node, "no peer answered", false);
        }
        assert_eq!(input.proposals(), []);
    }

    #[test]
    fn the_controller_proposes_nothing_without_live_nodes() {
        let mut input = input();
        input.live.clear();
        assert_eq!(input.proposals(), []);
    }
}
