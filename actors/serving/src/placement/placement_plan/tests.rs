//! Tests the plan of one node, and that replanning only the changed models misses nothing.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use proptest::prelude::*;

use super::*;
use crate::placement::model_changes::ModelChanges;
use crate::placement::nodes::candidates;
use crate::placement::readiness_view::{LoadFailure, NodeReadiness};
use crate::test_states::{TestState, canary};

const LOADED: LocalPhase = LocalPhase::Loaded { is_recent: false };

/// A cluster, the view that one node has of it, and the versions of `digits` on that node.
#[derive(Default)]
struct Scene {
    cluster: TestState,
    nodes: Vec<NodeId>,
    live: BTreeSet<NodeId>,
    silent: BTreeSet<NodeId>,
    unreachable: BTreeSet<NodeId>,
    local: LocalModel,
    view: ReadinessView,
}

impl Scene {
    fn of_nodes(count: usize) -> Self {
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
        let failure = LoadFailure { reason: "refused".into(), refused: true };
        self.report(node, |report| report.failed.extend([(id, failure)]));
    }

    fn gets_requests(&mut self, node: NodeId, id: VersionId) {
        self.report(node, |report| report.in_use.extend([id]));
    }

    fn plan_of(&self, this_node: NodeId) -> PlacementPlan {
        self.plan_for(this_node, &"digits".parse().unwrap())
    }

    fn plan_for(&self, this_node: NodeId, model: &ModelName) -> PlacementPlan {
        let nodes = Nodes {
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
    let mut scene = Scene::of_nodes(3);
    scene.cluster.register("digits");
    for node in &scene.nodes {
        assert_eq!(loads(&scene.plan_of(*node)), [1]);
    }
}

#[test]
fn one_replica_is_loaded_on_one_node_only() {
    let mut scene = Scene::of_nodes(3);
    scene.cluster.register("digits");
    scene.cluster.replicas("digits", 1);
    let loading = scene.nodes.iter().filter(|node| !scene.plan_of(**node).load.is_empty());
    assert_eq!(loading.count(), 1);
}

#[test]
fn what_is_loaded_or_loading_is_not_loaded_again() {
    let mut scene = Scene::of_nodes(1);
    let first = scene.cluster.register("digits");
    for phase in [LocalPhase::Loading, LOADED, LocalPhase::Unloading] {
        scene.has("digits", first, phase);
        let plan = scene.plan_of(scene.nodes[0]);
        assert!(plan.load.is_empty() && plan.release.is_empty() && plan.withdraw.is_empty());
    }
}

#[test]
fn a_failure_is_tried_again_once_its_back_off_is_over() {
    let mut scene = Scene::of_nodes(1);
    let first = scene.cluster.register("digits");
    scene.has("digits", first, LocalPhase::Failed { retry_due: false });
    assert!(scene.plan_of(scene.nodes[0]).load.is_empty());
    scene.has("digits", first, LocalPhase::Failed { retry_due: true });
    assert_eq!(loads(&scene.plan_of(scene.nodes[0])), [1]);
}

#[test]
fn a_version_that_the_log_calls_failed_is_forgotten() {
    let mut scene = Scene::of_nodes(1);
    let first = scene.cluster.register("digits");
    scene.cluster.failed("digits", first, "truncated");
    let id = scene.has("digits", first, LocalPhase::Failed { retry_due: true });
    let plan = scene.plan_of(scene.nodes[0]);
    assert!(plan.load.is_empty());
    assert_eq!(plan.forget, BTreeSet::from([id]));
}

#[test]
fn a_deleted_model_is_withdrawn_at_once() {
    let mut scene = Scene::of_nodes(1);
    let first = scene.cluster.register("digits");
    let id = scene.has("digits", first, LOADED);
    scene.cluster.delete("digits");
    assert_eq!(scene.plan_of(scene.nodes[0]).withdraw, BTreeSet::from([id]));
}

#[test]
fn a_deleted_version_is_kept_for_a_grace_since_peers_may_not_know_yet() {
    let mut scene = Scene::of_nodes(1);
    let first = scene.cluster.register("digits");
    scene.cluster.ready("digits", first);
    let second = scene.cluster.register("digits");
    scene.has("digits", first, LOADED);
    let id = scene.has("digits", second, LOADED);
    scene.cluster.delete_version("digits", second);
    let plan = scene.plan_of(scene.nodes[0]);
    assert_eq!((plan.release, plan.withdraw), (BTreeSet::from([id]), BTreeSet::new()));
}

#[test]
fn where_a_model_answers_its_next_version_is_loaded_in_waves() {
    let mut scene = Scene::of_nodes(4);
    let first = scene.cluster.register("digits");
    scene.cluster.ready("digits", first);
    let second = scene.cluster.register("digits");
    scene.has("digits", first, LOADED);
    let model = scene.cluster.state.models.get("digits").unwrap();
    let ranked = placed_on(model, &candidates(&scene.cluster.state, &scene.live));
    let loading = |scene: &Scene| {
        ranked.iter().map(|node| !loads(&scene.plan_of(*node)).is_empty()).collect::<Vec<_>>()
    };
    assert_eq!(loading(&scene), [true, false, false, false]);
    let id = scene.id("digits", second);
    scene.peer_has(ranked[0], id);
    assert_eq!(loading(&scene), [true, true, true, false]);
    scene.peer_has(ranked[1], id);
    assert_eq!(loading(&scene), [true, true, true, false]);
    // A node that has failed to load the version does not hold up the others.
    scene.peer_failed(ranked[2], id);
    assert_eq!(loading(&scene), [true, true, true, true]);
}

#[test]
fn where_nothing_of_a_model_answers_it_is_loaded_everywhere_at_once() {
    let mut scene = Scene::of_nodes(3);
    let first = scene.cluster.register("digits");
    scene.cluster.ready("digits", first);
    scene.cluster.register("digits");
    for node in &scene.nodes {
        assert_eq!(loads(&scene.plan_of(*node)), [1, 2]);
    }
}

#[test]
fn waves_double() {
    assert_eq!([0, 1, 2, 3, 6, 7, 14, 15].map(first_rank_of_wave), [0, 1, 1, 3, 3, 7, 7, 15]);
}

#[test]
fn a_version_waits_until_an_older_namesake_is_gone_from_the_host() {
    let mut scene = Scene::of_nodes(1);
    let first = scene.cluster.register("digits");
    let of_a_deleted_model = VersionId { model_id: 1, ordinal: first };
    scene.local.versions.insert(of_a_deleted_model, LOADED);
    let plan = scene.plan_of(scene.nodes[0]);
    assert_eq!(plan.withdraw, BTreeSet::from([of_a_deleted_model]));
    assert!(plan.load.is_empty());
    scene.local.versions.clear();
    assert_eq!(loads(&scene.plan_of(scene.nodes[0])), [1]);
}

#[test]
fn a_drained_node_keeps_a_version_until_a_placed_node_has_it() {
    let mut scene = Scene::of_nodes(2);
    let first = scene.cluster.register("digits");
    let (drained, other) = (scene.nodes[0], scene.nodes[1]);
    let id = scene.has("digits", first, LOADED);
    scene.cluster.drain(drained);
    assert!(scene.plan_of(drained).release.is_empty());
    scene.peer_has(other, id);
    assert_eq!(scene.plan_of(drained).release, BTreeSet::from([id]));
}

#[test]
fn a_drained_node_loads_nothing_new() {
    let mut scene = Scene::of_nodes(2);
    scene.cluster.drain(scene.nodes[0]);
    scene.cluster.register("digits");
    assert!(scene.plan_of(scene.nodes[0]).load.is_empty());
}

#[test]
fn an_unplaced_node_does_not_count_on_another_unplaced_node() {
    let mut scene = Scene::of_nodes(3);
    let first = scene.cluster.register("digits");
    scene.cluster.replicas("digits", 1);
    let (placed, unplaced) = scene.placed_and_other("digits");
    let also_unplaced = *scene.nodes.iter().find(|node| **node != placed && **node != unplaced).unwrap();
    let id = scene.has("digits", first, LOADED);
    scene.peer_has(also_unplaced, id);
    assert!(scene.plan_of(unplaced).release.is_empty());
    scene.peer_has(placed, id);
    assert_eq!(scene.plan_of(unplaced).release, BTreeSet::from([id]));
}

#[test]
fn the_next_node_takes_over_when_the_placed_one_dies() {
    let mut scene = Scene::of_nodes(3);
    scene.cluster.register("digits");
    scene.cluster.replicas("digits", 1);
    let (placed, _) = scene.placed_and_other("digits");
    scene.live.remove(&placed);
    let (successor, _) = scene.placed_and_other("digits");
    assert_eq!(loads(&scene.plan_of(successor)), [1]);
}

#[test]
fn a_retired_version_is_released_and_loaded_again_when_it_is_recalled() {
    let mut scene = Scene::of_nodes(1);
    let blue = scene.cluster.retire_blue("digits");
    let id = scene.has("digits", blue, LOADED);
    let plan = scene.plan_of(scene.nodes[0]);
    assert_eq!((plan.release, plan.withdraw), (BTreeSet::from([id]), BTreeSet::new()));
    scene.local.versions.clear();
    assert_eq!(loads(&scene.plan_of(scene.nodes[0])), [2]);

    for _ in 0..VERSIONS_KEPT_WARM_MAX + 1 {
        let newer = scene.cluster.register("digits");
        scene.cluster.ready("digits", newer);
    }
    scene.cluster.recall("digits", blue);
    assert!(loads(&scene.plan_of(scene.nodes[0])).contains(&blue.get()));
}

#[test]
fn old_versions_outside_the_route_are_released_and_routed_ones_kept() {
    let mut scene = Scene::of_nodes(1);
    let first = scene.cluster.register("digits");
    scene.cluster.ready("digits", first);
    for _ in 0..VERSIONS_KEPT_WARM_MAX + 1 {
        scene.cluster.register("digits");
    }
    let routed = scene.has("digits", first, LOADED);
    let old = scene.has("digits", Ordinal::new(2), LOADED);
    let plan = scene.plan_of(scene.nodes[0]);
    assert_eq!(plan.release, BTreeSet::from([old]));
    assert!(!plan.withdraw.contains(&routed));
    assert_eq!(loads(&plan), [10, 9, 8, 7, 6, 5, 4, 3]);
}

#[test]
fn a_queued_load_is_dropped_when_the_model_is_placed_elsewhere() {
    let mut scene = Scene::of_nodes(2);
    let id = scene.push();
    scene.has("digits", id.ordinal, LocalPhase::Queued);
    let (_, other) = scene.placed_and_other("digits");
    assert_eq!(loads(&scene.plan_of(other)), [1]);
    scene.cluster.replicas("digits", 1);
    assert_eq!(scene.plan_of(other), PlacementPlan { forget: [id].into(), ..PlacementPlan::default() });
}

#[test]
fn a_wave_waits_neither_behind_a_broken_link_nor_for_ever() {
    let mut scene = Scene::of_nodes(2);
    let first = scene.push();
    scene.has("digits", first.ordinal, LOADED);
    scene.cluster.register("digits");
    let (leading, following) = scene.placed_and_other("digits");
    assert!(scene.plan_of(following).waits_for_turn);
    scene.silent.insert(leading);
    assert_eq!(loads(&scene.plan_of(following)), [2]);
    scene.silent.clear();
    scene.local.is_out_of_patience = true;
    assert_eq!(loads(&scene.plan_of(following)), [2]);
}

#[test]
fn a_node_that_reaches_no_holder_loads_the_model_and_releases_it_afterwards() {
    let mut scene = Scene::of_nodes(2);
    let id = scene.push();
    scene.cluster.replicas("digits", 1);
    let (placed, other) = scene.placed_and_other("digits");
    scene.silent.insert(placed);
    assert!(scene.plan_of(other).load.is_empty(), "the next node may be about to take over");
    scene.unreachable.insert(placed);
    assert_eq!(loads(&scene.plan_of(other)), [1]);
    scene.unreachable.clear();
    scene.gets_requests(other, id);
    assert_eq!(scene.plan_of(other).load[0].urgency, Urgency::Requested);

    scene.has("digits", id.ordinal, LOADED);
    scene.peer_has(other, id);
    assert_eq!(scene.plan_of(other), PlacementPlan::default());
    scene.silent.clear();
    scene.peer_has(placed, id);
    assert_eq!(scene.plan_of(other).release, [id].into());
}

#[test]
fn an_idle_version_is_released_and_a_request_at_any_node_loads_it_where_it_is_placed() {
    let mut scene = Scene::of_nodes(2);
    let ordinal = scene.cluster.register("digits");
    scene.cluster.place("digits", 1, Some(60_000));
    let (placed, other) = scene.placed_and_other("digits");
    assert_eq!(loads(&scene.plan_of(placed)), [1], "a new version is loaded to become ready");
    scene.cluster.ready("digits", ordinal);
    let id = scene.has("digits", ordinal, LocalPhase::Loaded { is_recent: true });
    assert_eq!(scene.plan_of(placed), PlacementPlan::default());
    scene.has("digits", ordinal, LOADED);
    assert_eq!(scene.plan_of(placed).release, [id].into());

    scene.local.versions.clear();
    assert_eq!(scene.plan_of(placed), PlacementPlan::default());
    scene.gets_requests(other, id);
    assert_eq!(loads(&scene.plan_of(placed)), [1]);
    assert_eq!(scene.plan_of(other), PlacementPlan::default());
}

#[test]
fn with_an_idle_time_a_rollout_keeps_its_versions_loaded_and_an_old_version_can_be_pinned() {
    let mut scene = Scene::of_nodes(1);
    let versions: Vec<VersionId> = (0..VERSIONS_KEPT_WARM_MAX + 4).map(|_| scene.push()).collect();
    scene.cluster.start_rollout("next", canary("digits", "v1", "v2", 100_000));
    scene.cluster.place("digits", 0, Some(60_000));
    let node = scene.nodes[0];
    assert_eq!(loads(&scene.plan_of(node)), [1, 2]);
    scene.gets_requests(node, versions[2]);
    assert_eq!(loads(&scene.plan_of(node)), [1, 2, 3]);
}

/// Makes one of the changes that a plan depends on, if it is possible.
fn change(scene: &mut Scene, name: &ModelName, kind: u32, number: usize) {
    let (model, node) = (name.as_str(), scene.nodes[number % scene.nodes.len()]);
    let Some(known) = scene.cluster.state.models.get(model).cloned() else {
        scene.cluster.register(model);
        return;
    };
    let version = known.versions.values().nth(number % known.versions.len()).unwrap();
    let id = VersionId { model_id: known.id, ordinal: version.ordinal };
    let rollout = scene.cluster.state.rollouts.owner_of(name).cloned();
    let stable = scene.cluster.state.routes.get(model).map(|route| route.weights[0].0);
    let may_get_traffic = version.phase == Phase::Ready && rollout.is_none() && stable != Some(id.ordinal);
    let label = version.label.as_str();
    match (kind, &rollout, stable) {
        (0, ..) => {
            scene.cluster.register(model);
        }
        (1 | 2, ..) => scene.cluster.ready(model, id.ordinal),
        (3, ..) => scene.cluster.place(model, number as u32 % 3, Some(number as u64 % 2 * 1_000)),
        (4, ..) if may_get_traffic => scene.cluster.route(model, &[(label, 1_000_000)]),
        (5, _, Some(stable)) if may_get_traffic => {
            scene.cluster.start_rollout(model, canary(model, &stable.to_string(), label, 100_000));
        }
        (6, Some(_), _) => scene.cluster.abort_rollout(model),
        (7, None, _) if number == 0 => scene.cluster.delete(model),
        (8, ..) => scene.peer_has(node, id),
        (9, ..) => scene.gets_requests(node, id),
        (10, ..) => scene.report(node, |report| report.remove(id)),
        (11, ..) => scene.view = scene.view.without(node).unwrap_or_else(|| scene.view.clone()),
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
        let (mut scene, mut changes) = (Scene::of_nodes(3), ModelChanges::default());
        let (this_node, mut plans) = (scene.nodes[0], BTreeMap::new());
        for round in rounds {
            for (model, kind, number) in round {
                change(&mut scene, &names[model], kind, number);
            }
            for name in changes.take(&scene.cluster.state, &scene.view) {
                plans.insert(name.clone(), scene.plan_for(this_node, &name));
            }
            for name in &names {
                let kept = plans.entry(name.clone()).or_default();
                prop_assert_eq!(&*kept, &scene.plan_for(this_node, name));
            }
            prop_assert!(changes.take(&scene.cluster.state, &scene.view).is_empty());
        }
    }
}
