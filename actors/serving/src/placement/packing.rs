//! Fits versions into the memory budgets that the nodes have published, by the sizes in the Raft log.
//! A version's rank is its priority class for memory. Its footprint is the memory that it takes while loading, and
//! afterwards (`stays`). If a model has an idle time, its versions are unloaded after that long without requests.

use std::collections::BTreeMap;
use std::fmt;

use parking_lot::Mutex;
use starling_domain::{Model, ModelName, Models, NodeId, Ordinal, Phase, State, Version};

use super::footprint::{Footprint, Residents, footprint};
use super::placement_plan::routed_and_newest;
use super::rank::{MemoryPriority, Rank, memory_priorities, rank};
use crate::routing::idle_time::is_outdated;
use crate::routing::routing_table::VersionId;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Packing {
    /// The nodes of each version that skips a preferred node because that is full.
    pub(super) moved: BTreeMap<VersionId, Vec<NodeId>>,
    pub(super) shortages: Vec<Shortage>,
}

/// A version that is placed beyond the memory budget of its nodes, because no node has enough free memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    pub model: ModelName,
    pub ordinal: Ordinal,
    /// Whether adding a node would move the version off a full node.
    pub needs_a_node: bool,
    label: String,
    loading_bytes: u64,
    /// The first of the version's nodes that is full, and the memory that is left on it.
    node: NodeId,
    left_bytes: u64,
}

impl fmt::Display for Shortage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { label, node, .. } = self;
        let needed = self.loading_bytes.div_ceil(1 << 20);
        let left = self.left_bytes >> 20;
        let advice = if self.needs_a_node { "add a node or memory" } else { "add memory" };
        write!(
            formatter,
            "loading {label} takes about {needed} MiB, and node {node} has {left} MiB left for models; {advice}, or give models an idle time or fewer replicas"
        )
    }
}

fn may_be_loaded(model: &Model) -> impl Iterator<Item = &Version> {
    let versions = model.versions.values().map(|version| &**version);
    versions.filter(|version| !matches!(version.phase, Phase::Failed(_) | Phase::Retired))
}

/// Whether everything fits on one node. This check is fast, but may return a false negative.
fn surely_fits(state: &State, budget: u64) -> bool {
    // Every query about one model needs this sum over all of them, so the last result is kept with its inputs.
    static LAST: Mutex<Option<(Models, Vec<ModelName>, u64)>> = Mutex::new(None);
    let in_rollouts = Vec::from_iter(state.rollouts.active().map(|rollout| rollout.spec.model.clone()));
    let known = LAST.lock().clone().filter(|(models, earlier, _)| {
        *earlier == in_rollouts && state.models.changed_since(models).next().is_none()
    });
    let needed = known.map_or_else(|| bytes_for_everything(state), |(.., needed)| needed);
    *LAST.lock() = Some((state.models.clone(), in_rollouts, needed));
    needed <= budget
}

/// An upper bound: all versions that may stay loaded, plus the most that one load adds.
fn bytes_for_everything(state: &State) -> u64 {
    let mut staying_bytes = 0_u64;
    let mut loading_extra_max = 0;
    for model in state.models.iter() {
        let may_stay = model.idle_millis == 0 || state.rollouts.owner_of(&model.name).is_some();
        for footprint in may_be_loaded(model).map(|version| footprint(version, None)) {
            let stays = if may_stay { footprint.stays } else { 0 };
            staying_bytes = staying_bytes.saturating_add(stays);
            loading_extra_max = loading_extra_max.max(footprint.while_loading() - stays);
        }
    }
    staying_bytes.saturating_add(loading_extra_max)
}

/// A version that is to be placed.
struct Claim<'a> {
    /// The order in which versions get memory.
    memory_priority: MemoryPriority,
    model: &'a Model,
    version: &'a Version,
    footprint: Footprint,
}

impl Claim<'_> {
    /// Whether the version reserves its memory against later versions. Other versions only have to fit next
    /// to those that do.
    fn stays(&self) -> bool {
        self.memory_priority.rank.is_resident()
            || self.memory_priority.rank == Rank::Pushed && self.model.idle_millis == 0
    }
}

/// Versions in placement order. All nodes must compute the same order.
fn in_priority_order(state: &State) -> Vec<Claim<'_>> {
    let mut all = Vec::new();
    for model in state.models.iter() {
        let kept = routed_and_newest(state, model);
        let model: &Model = model;
        let has_idle_time = model.idle_millis > 0;
        let versions = may_be_loaded(model).filter(|it| {
            has_idle_time || kept.contains(&it.ordinal) || is_outdated(state, model, it.ordinal)
        });
        let ranked = versions.map(|version| (rank(state, model, version), version));
        let claim = |(memory_priority, version)| Claim {
            memory_priority,
            model,
            version,
            footprint: footprint(version, None),
        };
        all.extend(memory_priorities(model, ranked).map(claim));
    }
    all.sort_unstable_by_key(|claim| claim.memory_priority);
    all
}

/// The memory of one node.
#[derive(Clone, Default)]
struct Capacity {
    budget: u64,
    residents: Residents,
}

impl Capacity {
    fn new(budget: u64) -> Self {
        Self { budget, residents: Residents::default() }
    }

    fn left(&self) -> u64 {
        self.budget.saturating_sub(self.residents.bytes())
    }

    /// Whether a version with this footprint fits, if versions load in the order that needs the least memory.
    fn has_memory_for(&self, footprint: Footprint) -> bool {
        self.residents.fit_with(footprint, self.budget)
    }
}

/// Places the versions in priority order, each on its most preferred nodes that still have memory for it. A model with
/// 0 replicas goes on every node.
/// `order` gives the nodes that can run a version, the most preferred first.
pub(super) fn pack(
    state: &State,
    budgets: &BTreeMap<NodeId, u64>,
    order: impl Fn(&Model, Ordinal) -> Vec<NodeId>,
) -> Packing {
    let mut packing = Packing::default();
    if budgets.values().min().is_none_or(|least| surely_fits(state, *least)) {
        return packing;
    }

    let mut capacities: BTreeMap<NodeId, Capacity> =
        budgets.iter().map(|(node, budget)| (*node, Capacity::new(*budget))).collect();

    // A hypothetical added node, which shows whether scaling out would end a shortage.
    let mut new_node = Capacity::new(budgets.values().copied().max().unwrap_or(0));
    for claim in in_priority_order(state) {
        let Claim { memory_priority, model, version, footprint } = claim;
        let ordinal = version.ordinal;
        let preferred = order(model, version.ordinal);
        let count =
            if model.replicas == 0 { preferred.len() } else { preferred.len().min(model.replicas as usize) };
        let is_full =
            |node: &NodeId| capacities.get(node).is_none_or(|capacity| !capacity.has_memory_for(footprint));
        let mut nodes = preferred.clone();
        if count < nodes.len() {
            // The sort is stable: it moves full nodes to the end, and otherwise keeps the order of preference.
            nodes.sort_by_cached_key(is_full);
            nodes.truncate(count);
        }

        let (full, free): (Vec<NodeId>, Vec<NodeId>) = nodes.iter().partition(|node| is_full(node));
        if let Some(&node) = full.first()
            && memory_priority.rank != Rank::Spare
        {
            packing.shortages.push(Shortage {
                model: model.name.clone(),
                ordinal,
                needs_a_node: model.replicas > 0 && new_node.has_memory_for(footprint),
                label: version.label.to_string(),
                loading_bytes: footprint.while_loading(),
                node,
                left_bytes: capacities.get(&node).map_or(0, Capacity::left),
            });
        }

        if claim.stays() {
            // A version that does not fit must not block smaller versions after it.
            for node in free {
                capacities.entry(node).and_modify(|capacity| capacity.residents.add(footprint));
            }
            if model.replicas == 0 {
                new_node.residents.add(footprint);
            }
        }

        if nodes != preferred[..count] {
            packing.moved.insert(VersionId { model_id: model.id, ordinal }, nodes);
        }
    }

    packing
}

/// A number of nodes with which [`pack`] finds capacity for all replicas, whatever their order; 0 if one node is
/// enough. New nodes are assumed to have the largest budget. Nodes with less than 90% of it are assumed to hold
/// nothing.
pub(super) fn nodes_enough(state: &State, budgets: &BTreeMap<NodeId, u64>) -> u32 {
    let Some((&node, &largest)) = budgets.iter().max_by_key(|(_, budget)| **budget) else { return 0 };
    if pack(state, &[(node, largest)].into(), |_, _| vec![node]).shortages.is_empty() {
        return 0;
    }

    let mut capacity = largest;
    let mut placed_bytes = 0_u64;
    let mut placed_replicas = 0_u64;
    let mut nodes_needed = 0;
    for claim in
        in_priority_order(state).into_iter().filter(|claim| claim.memory_priority.rank != Rank::Spare)
    {
        let replicas = u64::from(claim.model.replicas);
        if replicas == 0 {
            // The version is on every node, so it reduces the capacity of each.
            if claim.stays() {
                capacity = capacity.saturating_sub(claim.footprint.stays);
            }
        } else if let Some(spare) = capacity.checked_sub(claim.footprint.while_loading()) {
            // A node is too full for this version only if it holds more than `spare`, which bounds the number of
            // full nodes. The version needs `replicas` nodes in addition to those.
            let full = (placed_bytes / spare.saturating_add(1)).min(placed_replicas);
            if full > 0 {
                nodes_needed = nodes_needed.max(full + replicas);
            }
            if claim.stays() {
                placed_bytes = placed_bytes.saturating_add(claim.footprint.stays.saturating_mul(replicas));
                placed_replicas += replicas;
            }
        }
    }

    if nodes_needed == 0 {
        return 0;
    }

    let smaller = budgets.values().filter(|budget| **budget < largest / 10 * 9).count();
    u32::try_from(nodes_needed + smaller as u64).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use starling_domain::placement::ranked;

    use super::*;
    use crate::routing::test_states::TestState;

    fn packed(state: &State, budgets: &BTreeMap<NodeId, u64>) -> Packing {
        let nodes: Vec<NodeId> = budgets.keys().copied().collect();
        pack(state, budgets, |model, _| ranked(model, &nodes))
    }

    fn equal_nodes(count: u32) -> BTreeMap<NodeId, u64> {
        (1..=count).map(|number| (NodeId::new(number.into()), 1_000)).collect()
    }

    #[test]
    fn no_node_is_overfilled_at_the_node_count_that_is_reported_as_enough() {
        let mut random = StdRng::seed_from_u64(7);
        let mut moved = 0;
        for _ in 0..200 {
            let mut cluster = TestState::default();
            for number in 0..random.random_range(4..12) {
                let name = format!("m{number}");
                for _ in 0..random.random_range(1..3) {
                    cluster.register_sized(&name, random.random_range(1..400));
                }
                cluster.replicas(&name, random.random_range(1..3));
            }

            let state = &cluster.state;
            let budgets = equal_nodes(nodes_enough(state, &equal_nodes(1)).max(2));
            let packing = packed(state, &budgets);
            let nodes = Vec::from_iter(budgets.keys().copied());
            assert_eq!(packing.shortages, []);

            let mut used = BTreeMap::new();
            for Claim { model, version, .. } in in_priority_order(state) {
                let id = VersionId { model_id: model.id, ordinal: version.ordinal };
                let placed = packing.moved.get(&id).cloned().unwrap_or_else(|| ranked(model, &nodes));
                for node in &placed[..model.replicas as usize] {
                    *used.entry(*node).or_insert(0) += version.size_bytes;
                }
            }

            assert!(used.values().all(|used| *used <= 1_000), "{used:?}");
            moved += packing.moved.len();
        }

        assert!(moved > 100, "{moved}");
    }

    #[test]
    fn a_retrained_model_displaces_no_other_and_a_node_is_requested_only_if_it_helps() {
        let mut cluster = TestState::default();
        for name in ["a", "b", "huge"] {
            cluster.register_sized(name, if name == "huge" { 600 } else { 400 });
            cluster.replicas(name, 1);
        }
        let before = packed(&cluster.state, &equal_nodes(2));
        cluster.register_sized("a", 400);
        let after = packed(&cluster.state, &equal_nodes(2));
        assert_eq!(after.moved, before.moved);
        let short = after.shortages.iter().map(|it| (it.model.as_str(), it.ordinal.get(), it.needs_a_node));
        assert_eq!(Vec::from_iter(short), [("huge", 1, false), ("a", 2, true)]);
    }

    #[test]
    fn versions_without_traffic_cause_no_shortage_and_the_order_of_pushes_does_not_count() {
        let mut cluster = TestState::default();
        for (name, size) in [("ads", 200), ("ads", 200), ("ads", 200), ("churn", 150), ("search", 450)] {
            let ordinal = cluster.register_sized(name, size);
            cluster.ready(name, ordinal);
            cluster.route(name, &[(&format!("v{ordinal}"), 1_000_000)]);
        }
        assert_eq!(packed(&cluster.state, &equal_nodes(1)).shortages, []);
        assert_eq!(nodes_enough(&cluster.state, &equal_nodes(1)), 0);
        cluster.route("ads", &[("v2", 500_000), ("v3", 500_000)]);
        let short = packed(&cluster.state, &equal_nodes(1)).shortages;
        assert_eq!(
            Vec::from_iter(short.iter().map(|it| (it.model.as_str(), it.ordinal.get()))),
            [("ads", 3)]
        );
    }
}
