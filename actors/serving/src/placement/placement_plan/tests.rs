//! Tests the plan of one node, and that replanning only the changed models misses nothing.

use starling_domain::placement::placed_on;

use proptest::prelude::*;

use super::*;
use crate::placement::model_changes::ModelChanges;
use crate::placement::nodes::candidates;
use crate::placement::readiness_view::{LoadFailure, NodeReadiness};
use crate::routing::test_states::{TestState, canary};

const LOADED: LocalPhase = LocalPhase::Loaded { is_recent: false };

/// A cluster, the view that one node has of it, and the versions of `digits` on that node.
#[derive(Default)]
struct Scene {
    cluster: TestState,
    nodes: Vec<NodeId>,
    live: BTreeSet<NodeId>,
    silent: BTreeSet<NodeId>,
    unreachable: BTreeSet<NodeId>,
    local: LocalState,
    view: ReadinessView,
}

impl Scene {
    fn from_nodes(count: usize) -> Self {
        let mut cluster = TestState::default();
        let nodes: Vec<NodeId> = (0..count).map(|_| cluster.join()).collect();
        Self { cluster, live: nodes.iter().copied().collect(), nodes, ..Self::default() }
    }

    fn id(&self, model: &str, ordinal: Ordinal) -> VersionId {
        VersionId { model_id: self.cluster.state.models.get(model).unwrap().id, ordinal }
    }

    /// Adds a version of `digits` that is ready.
    fn push(&mut self) -> VersionId {
        let ordinal = self.cluster.register("digits");
        self.cluster.ready("digits", ordinal);
        self.id("digits", ordinal)
    }

    fn has(&mut self, model: &str, ordinal: Ordinal, phase: LocalPhase) -> VersionId {
        let id = self.id(model, ordinal);
        self.local.versions.insert(id, phase);
        id
    }

    fn report(&mut self, node: NodeId, change: impl FnOnce(&mut NodeReadiness)) {
        let mut readiness = self.view.node(node).cloned().unwrap_or_default();
        change(&mut readiness);
        self.view = self.view.with(node, readiness, 0).unwrap_or_else(|| self.view.clone());
    }

    fn peer_has(&mut self, node: NodeId, id: VersionId) {
        self.report(node, |report| report.loaded.extend([(id, 8_u32)]));
    }

    fn peer_failed(&mut self, node: NodeId, id: VersionId) {
        let failure = LoadFailure::new("refused", true);
        self.report(node, |report| report.failed.extend([(id, failure)]));
    }

    fn gets_requests(&mut self, node: NodeId, id: VersionId) {
        self.report(node, |report| report.in_use.extend([id]));
    }

    fn plan_of(&self, this_node: NodeId) -> PlacementPlan {
        self.plan_for(this_node, &"digits".parse().unwrap())
    }

    fn plan_for(&self, this_node: NodeId, model: &ModelName) -> PlacementPlan {
        let nodes = PlacementNodes {
            assignments: crate::placement::assignment::Assignments::default(),
            candidates: candidates(&self.cluster.state, &self.live),
            is_stopping: false,
            silent: self.silent.clone(),
            unreachable: self.unreachable.clone(),
        };
        let input = PlacementInput { this_node, state: &self.cluster.state, nodes: &nodes, view: &self.view };
        plan(&input, model, &self.local)
    }

    /// Returns the node that `digits` prefers, and another node.
    fn placed_and_other(&self, model: &str) -> (NodeId, NodeId) {
        let model = self.cluster.state.models.get(model).unwrap();
        let ranked = placed_on(model, &candidates(&self.cluster.state, &self.live));
        let other = self.nodes.iter().find(|node| **node != ranked[0]).unwrap();
        (ranked[0], *other)
    }
}

fn loads(plan: &PlacementPlan) -> Vec<u64> {
    plan.load.iter().map(|order| order.id.ordinal.get()).collect()
}

#[test]
fn a_registered_version_is_loaded_on_every_node() {
    let mut input = Scene::from_nodes(3);
    input.cluster.register("digits");
    for node in &input.nodes {
        assert_eq!(loads(&input.plan_of(*node)), [1]);
    }
}

#[test]
fn a_node_falls_back_to_other_packages_only_while_no_peer_may_serve_the_declared_ones() {
    let fallback = "This version does not load in the environment that its files describe, so it runs on";
    let mut input = Scene::from_nodes(2);
    let notes = starling_engine::Notes { faults: vec![fallback.to_owned()], ..Default::default() };
    let id = input.push();
    let this = input.nodes[0];
    let peer = input.nodes[1];
    let may_fall_back = |input: &Scene| input.plan_of(this).load[0].may_fall_back;
    input.silent.insert(peer);
    assert!(!may_fall_back(&input));
    input.silent.clear();
    input.peer_failed(peer, id);
    assert!(may_fall_back(&input));
    input.peer_has(peer, id);
    assert!(!may_fall_back(&input));
    input.report(peer, |report| report.installs_nothing = true);
    assert!(may_fall_back(&input));
    input.report(peer, |report| report.installs_nothing = false);
    input.report(peer, |report| report.notes.extend([(id, notes.clone())]));
    assert!(may_fall_back(&input));

    input.has("digits", id.ordinal, LocalPhase::Loaded { is_recent: false });
    input.peer_has(this, id);
    input.report(this, |report| report.notes.extend([(id, notes.clone())]));
    assert!(input.plan_of(this).withdraw.is_empty());
    input.report(peer, |report| report.notes.clear());
    assert_eq!(input.plan_of(this).withdraw, [id].into());
}

#[test]
fn one_replica_is_loaded_on_one_node_only() {
    let mut input = Scene::from_nodes(3);
    input.cluster.register("digits");
    input.cluster.replicas("digits", 1);
    let loading = input.nodes.iter().filter(|node| !input.plan_of(**node).load.is_empty());
    assert_eq!(loading.count(), 1);
}

#[test]
fn what_is_loaded_or_loading_is_not_loaded_again() {
    let mut input = Scene::from_nodes(1);
    let first = input.cluster.register("digits");
    for phase in [LocalPhase::Loading, LOADED, LocalPhase::Unloading] {
        input.has("digits", first, phase);
        let plan = input.plan_of(input.nodes[0]);
        assert!(plan.load.is_empty() && plan.release.is_empty() && plan.withdraw.is_empty());
    }
}

#[test]
fn a_failure_is_tried_again_once_its_back_off_is_over() {
    let mut input = Scene::from_nodes(1);
    let first = input.cluster.register("digits");
    input.has("digits", first, LocalPhase::Failed { retry_due: false });
    assert!(input.plan_of(input.nodes[0]).load.is_empty());
    input.has("digits", first, LocalPhase::Failed { retry_due: true });
    assert_eq!(loads(&input.plan_of(input.nodes[0])), [1]);
}

#[test]
fn a_version_that_the_log_calls_failed_is_forgotten() {
    let mut input = Scene::from_nodes(1);
    let first = input.cluster.register("digits");
    input.cluster.failed("digits", first, "truncated");
    let id = input.has("digits", first, LocalPhase::Failed { retry_due: true });
    let plan = input.plan_of(input.nodes[0]);
    assert!(plan.load.is_empty());
    assert_eq!(plan.forget, BTreeSet::from([id]));
}

#[test]
fn a_deleted_model_is_withdrawn_at_once() {
    let mut input = Scene::from_nodes(1);
    let first = input.cluster.register("digits");
    let id = input.has("digits", first, LOADED);
    input.cluster.delete("digits");
    assert_eq!(input.plan_of(input.nodes[0]).withdraw, BTreeSet::from([id]));
}

#[test]
fn a_deleted_version_is_kept_for_a_grace_since_peers_may_not_know_yet() {
    let mut input = Scene::from_nodes(1);
    let first = input.cluster.register("digits");
    input.cluster.ready("digits", first);
    let second = input.cluster.register("digits");
    input.has("digits", first, LOADED);
    let id = input.has("digits", second, LOADED);
    input.cluster.delete_version("digits", second);
    let plan = input.plan_of(input.nodes[0]);
    assert_eq!((plan.release, plan.withdraw), (BTreeSet::from([id]), BTreeSet::new()));
}

#[test]
fn where_a_model_answers_its_next_version_is_loaded_in_waves() {
    let mut input = Scene::from_nodes(4);
    let first = input.cluster.register("digits");
    input.cluster.ready("digits", first);
    let second = input.cluster.register("digits");
    input.has("digits", first, LOADED);
    let model = input.cluster.state.models.get("digits").unwrap();
    let ranked = placed_on(model, &candidates(&input.cluster.state, &input.live));
    let loading = |input: &Scene| {
        ranked.iter().map(|node| !loads(&input.plan_of(*node)).is_empty()).collect::<Vec<_>>()
    };
    assert_eq!(loading(&input), [true, false, false, false]);
    let id = input.id("digits", second);
    input.peer_has(ranked[0], id);
    assert_eq!(loading(&input), [true, true, true, false]);
    input.peer_has(ranked[1], id);
    assert_eq!(loading(&input), [true, true, true, false]);
    // A node that has failed to load the version does not hold up the others.
    input.peer_failed(ranked[2], id);
    assert_eq!(loading(&input), [true, true, true, true]);
}

#[test]
fn where_nothing_of_a_model_answers_it_is_loaded_everywhere_at_once() {
    let mut input = Scene::from_nodes(3);
    let first = input.cluster.register("digits");
    input.cluster.ready("digits", first);
    input.cluster.register("digits");
    for node in &input.nodes {
        assert_eq!(loads(&input.plan_of(*node)), [1, 2]);
    }
}

#[test]
fn waves_double() {
    assert_eq!([0, 1, 2, 3, 6, 7, 14, 15].map(first_rank_of_wave), [0, 1, 1, 3, 3, 7, 7, 15]);
}

#[test]
fn a_version_waits_until_an_older_namesake_is_gone_from_the_host() {
    let mut input = Scene::from_nodes(1);
    let first = input.cluster.register("digits");
    let of_a_deleted_model = VersionId { model_id: 1, ordinal: first };
    input.local.versions.insert(of_a_deleted_model, LOADED);
    let plan = input.plan_of(input.nodes[0]);
    assert_eq!(plan.withdraw, BTreeSet::from([of_a_deleted_model]));
    assert!(plan.load.is_empty());
    input.local.versions.clear();
    assert_eq!(loads(&input.plan_of(input.nodes[0])), [1]);
}

#[test]
fn a_drained_node_keeps_a_version_until_a_placed_node_has_it() {
    let mut input = Scene::from_nodes(2);
    let first = input.cluster.register("digits");
    let drained = input.nodes[0];
    let other = input.nodes[1];
    let id = input.has("digits", first, LOADED);
    input.cluster.drain(drained);
    assert!(input.plan_of(drained).release.is_empty());
    input.peer_has(other, id);
    assert_eq!(input.plan_of(drained).release, BTreeSet::from([id]));
}

#[test]
fn a_drained_node_loads_nothing_new() {
    let mut input = Scene::from_nodes(2);
    input.cluster.drain(input.nodes[0]);
    input.cluster.register("digits");
    assert!(input.plan_of(input.nodes[0]).load.is_empty());
}

#[test]
fn an_unplaced_node_does_not_count_on_another_unplaced_node() {
    let mut input = Scene::from_nodes(3);
    let first = input.cluster.register("digits");
    input.cluster.replicas("digits", 1);
    let (placed, overflow) = input.placed_and_other("digits");
    let also_unplaced = *input.nodes.iter().find(|node| **node != placed && **node != overflow).unwrap();
    let id = input.has("digits", first, LOADED);
    input.peer_has(also_unplaced, id);
    assert!(input.plan_of(overflow).release.is_empty());
    input.peer_has(placed, id);
    assert_eq!(input.plan_of(overflow).release, BTreeSet::from([id]));
}

#[test]
fn the_next_node_takes_over_when_the_placed_one_dies() {
    let mut input = Scene::from_nodes(3);
    input.cluster.register("digits");
    input.cluster.replicas("digits", 1);
    let (placed, _) = input.placed_and_other("digits");
    input.live.remove(&placed);
    let (successor, _) = input.placed_and_other("digits");
    assert_eq!(loads(&input.plan_of(successor)), [1]);
}

#[test]
fn a_retired_version_is_released_and_loaded_again_when_it_is_recalled() {
    let mut input = Scene::from_nodes(1);
    let blue = input.cluster.retire_blue("digits");
    let id = input.has("digits", blue, LOADED);
    let plan = input.plan_of(input.nodes[0]);
    assert_eq!((plan.release, plan.withdraw), (BTreeSet::from([id]), BTreeSet::new()));
    input.local.versions.clear();
    assert_eq!(loads(&input.plan_of(input.nodes[0])), [2]);

    for _ in 0..VERSIONS_KEPT_WARM_MAX + 1 {
        let newer = input.cluster.register("digits");
        input.cluster.ready("digits", newer);
    }
    input.cluster.recall("digits", blue);
    assert!(loads(&input.plan_of(input.nodes[0])).contains(&blue.get()));
}

#[test]
fn old_versions_outside_the_route_are_released_and_routed_ones_kept() {
    let mut input = Scene::from_nodes(1);
    let first = input.cluster.register("digits");
    input.cluster.ready("digits", first);
    for _ in 0..VERSIONS_KEPT_WARM_MAX + 1 {
        input.cluster.register("digits");
    }
    let routed = input.has("digits", first, LOADED);
    let old = input.has("digits", Ordinal::new(2), LOADED);
    let plan = input.plan_of(input.nodes[0]);
    assert_eq!(plan.release, BTreeSet::from([old]));
    assert!(!plan.withdraw.contains(&routed));
    assert_eq!(loads(&plan), [10, 9, 8, 7, 6, 5, 4, 3]);
}

#[test]
fn a_queued_load_is_dropped_when_the_model_is_placed_elsewhere() {
    let mut input = Scene::from_nodes(2);
    let id = input.push();
    input.has("digits", id.ordinal, LocalPhase::Queued);
    let (_, other) = input.placed_and_other("digits");
    assert_eq!(loads(&input.plan_of(other)), [1]);
    input.cluster.replicas("digits", 1);
    assert_eq!(input.plan_of(other), PlacementPlan { forget: [id].into(), ..PlacementPlan::default() });
}

#[test]
fn a_wave_waits_neither_behind_a_broken_link_nor_for_ever() {
    let mut input = Scene::from_nodes(2);
    let first = input.push();
    input.has("digits", first.ordinal, LOADED);
    input.cluster.register("digits");
    let (leading, following) = input.placed_and_other("digits");
    assert!(input.plan_of(following).waits_for_turn);
    input.silent.insert(leading);
    assert_eq!(loads(&input.plan_of(following)), [2]);
    input.silent.clear();
    input.local.is_overdue = true;
    assert_eq!(loads(&input.plan_of(following)), [2]);
}

#[test]
fn a_node_that_reaches_no_holder_loads_the_model_and_releases_it_afterwards() {
    let mut input = Scene::from_nodes(2);
    let id = input.push();
    input.cluster.replicas("digits", 1);
    let (placed, other) = input.placed_and_other("digits");
    input.silent.insert(placed);
    assert!(input.plan_of(other).load.is_empty(), "the next node may be about to take over");
    input.unreachable.insert(placed);
    assert_eq!(loads(&input.plan_of(other)), [1]);
    input.unreachable.clear();
    input.gets_requests(other, id);
    assert_eq!(input.plan_of(other).load[0].urgency, Urgency::Requested);

    input.has("digits", id.ordinal, LOADED);
    input.peer_has(other, id);
    assert_eq!(input.plan_of(other), PlacementPlan::default());
    input.silent.clear();
    input.peer_has(placed, id);
    assert_eq!(input.plan_of(other).release, [id].into());
}

#[test]
fn an_idle_version_is_released_and_a_request_at_any_node_loads_it_where_it_is_placed() {
    let mut input = Scene::from_nodes(2);
    let ordinal = input.cluster.register("digits");
    input.cluster.set_placement("digits", 1, Some(60_000));
    let (placed, other) = input.placed_and_other("digits");
    assert_eq!(loads(&input.plan_of(placed)), [1], "a new version is loaded to become ready");
    input.cluster.ready("digits", ordinal);
    let id = input.has("digits", ordinal, LocalPhase::Loaded { is_recent: true });
    assert_eq!(input.plan_of(placed), PlacementPlan::default());
    input.has("digits", ordinal, LOADED);
    assert_eq!(input.plan_of(placed).release, [id].into());

    input.local.versions.clear();
    assert_eq!(input.plan_of(placed), PlacementPlan::default());
    input.gets_requests(other, id);
    assert_eq!(loads(&input.plan_of(placed)), [1]);
    assert_eq!(input.plan_of(other), PlacementPlan::default());
}

#[test]
fn with_an_idle_time_a_rollout_keeps_its_versions_loaded_and_an_old_version_can_be_pinned() {
    let mut input = Scene::from_nodes(1);
    let versions: Vec<VersionId> = (0..VERSIONS_KEPT_WARM_MAX + 4).map(|_| input.push()).collect();
    input.cluster.start_rollout("next", canary("digits", "v1", "v2", 100_000));
    input.cluster.set_placement("digits", 0, Some(60_000));
    let node = input.nodes[0];
    assert_eq!(loads(&input.plan_of(node)), [1, 2]);
    input.gets_requests(node, versions[2]);
    assert_eq!(loads(&input.plan_of(node)), [1, 2, 3]);
}

/// Makes one of the changes that a plan depends on, if it is possible.
fn change(input: &mut Scene, name: &ModelName, kind: u32, number: usize) {
    let model = name.as_str();
    let node = input.nodes[number % input.nodes.len()];
    let Some(known) = input.cluster.state.models.get(model).cloned() else {
        input.cluster.register(model);
        return;
    };

    let version = known.versions.values().nth(number % known.versions.len()).unwrap();
    let id = VersionId { model_id: known.id, ordinal: version.ordinal };
    let rollout = input.cluster.state.rollouts.owner_of(name).cloned();
    let stable = input.cluster.state.routes.get(model).map(|route| route.weights[0].0);
    let may_get_traffic = version.phase == Phase::Ready && rollout.is_none() && stable != Some(id.ordinal);
    let label = version.label.as_str();
    match (kind, &rollout, stable) {
        (0, ..) => {
            input.cluster.register(model);
        }
        (1 | 2, ..) => input.cluster.ready(model, id.ordinal),
        (3, ..) => input.cluster.set_placement(model, number as u32 % 3, Some(number as u64 % 2 * 1_000)),
        (4, ..) if may_get_traffic => input.cluster.route(model, &[(label, 1_000_000)]),
        (5, _, Some(stable)) if may_get_traffic => {
            input.cluster.start_rollout(model, canary(model, &stable.to_string(), label, 100_000));
        }
        (6, Some(_), _) => input.cluster.abort_rollout(model),
        (7, None, _) if number == 0 => input.cluster.delete(model),
        (8, ..) => input.peer_has(node, id),
        (9, ..) => input.gets_requests(node, id),
        (10, ..) => input.report(node, |report| report.remove(id)),
        (11, ..) => input.view = input.view.without(node).unwrap_or_else(|| input.view.clone()),
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn replanning_the_changed_models_gives_the_same_plans_as_replanning_all(
        rounds in prop::collection::vec(prop::collection::vec((0..3_usize, 0..12_u32, 0..6_usize), 1..4), 1..50),
    ) {
        let names: [ModelName; 3] = ["a", "b", "c"].map(|name| name.parse().unwrap());
        let mut input = Scene::from_nodes(3);
        let mut changes = ModelChanges::default();
        let this_node = input.nodes[0];
        let mut plans = BTreeMap::new();
        for round in rounds {
            for (model, kind, number) in round {
                change(&mut input, &names[model], kind, number);
            }
            for name in changes.take(&input.cluster.state, &input.view) {
                plans.insert(name.clone(), input.plan_for(this_node, &name));
            }
            for name in &names {
                let kept = plans.entry(name.clone()).or_default();
                prop_assert_eq!(&*kept, &input.plan_for(this_node, name));
            }
            prop_assert!(changes.take(&input.cluster.state, &input.view).is_empty());
        }
    }
}
