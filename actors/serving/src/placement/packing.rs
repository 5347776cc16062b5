//! Fits versions into the memory budgets that the nodes have published, by the sizes in the Raft log. Pure.

use std::collections::BTreeMap;
use std::fmt;

use starling_domain::{Model, ModelName, NodeId, Ordinal, Phase, State, Version};

use super::placement_plan::routed_and_newest;
use crate::routing::routing_table::VersionId;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Packing {
    /// The nodes of the versions that skip a full one.
    pub(super) moved: BTreeMap<VersionId, Vec<NodeId>>,
    pub(super) shortages: Vec<Shortage>,
}

/// A version that is placed beyond the memory budget of its nodes, because no node has enough free memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    pub model: ModelName,
    pub ordinal: Ordinal,
    /// Whether a further node would take it off a full one.
    pub needs_a_node: bool,
    label: String,
    loading_bytes: u64,
    /// The first of those nodes, and the memory that is left on it.
    node: NodeId,
    left_bytes: u64,
}

impl fmt::Display for Shortage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { label, node, .. } = self;
        let (needed, left) = (self.loading_bytes.div_ceil(1 << 20), self.left_bytes >> 20);
        let advice = if self.needs_a_node { "add a node or memory" } else { "add memory" };
        write!(
            formatter,
            "loading {label} takes about {needed} MiB, and node {node} has {left} MiB left for models; {advice}, or give models an idle time or fewer replicas"
        )
    }
}

fn loaded_bytes(version: &Version) -> u64 {
    match version.process_bytes {
        0 => version.size_bytes,
        bytes => bytes.max(version.size_bytes).saturating_mul(version.settings.instances.max(1).into()),
    }
}

/// While a model is loaded, its file is in memory too.
fn loading_bytes(version: &Version) -> u64 {
    loaded_bytes(version).saturating_add(version.size_bytes)
}

fn may_be_loaded(model: &Model) -> impl Iterator<Item = &Version> {
    let versions = model.versions.values().map(|version| &**version);
    versions.filter(|version| !matches!(version.phase, Phase::Failed(_) | Phase::Retired))
}

/// The memory that one node would need for everything. This is quick, and may be too high.
fn bytes_for_all(state: &State) -> u64 {
    let (mut fixed, mut extra) = (0_u64, 0);
    for model in state.models.iter() {
        for version in may_be_loaded(model) {
            let stays = if model.idle_millis == 0 { loaded_bytes(version) } else { 0 };
            (fixed, extra) = (fixed.saturating_add(stays), extra.max(loading_bytes(version) - stays));
        }
    }
    fixed.saturating_add(extra)
}

/// Versions in the order in which they choose. Those that every node loads have no choice, and come first. The oldest
/// version of each model comes before the second of any, so that a retrained model does not drive others away.
/// Versions with an idle time come last.
fn in_turn(state: &State) -> Vec<(&Model, &Version)> {
    let mut all = Vec::new();
    for model in state.models.iter() {
        let (model, kept): (&Model, _) = (model, routed_and_newest(state, model));
        let is_idle = model.idle_millis > 0;
        let versions = may_be_loaded(model).filter(|version| is_idle || kept.contains(&version.ordinal));
        let turn = |age: usize| (is_idle, model.replicas > 0, age, model.id);
        all.extend(versions.enumerate().map(|(age, version)| (turn(age), model, version)));
    }
    all.sort_unstable_by_key(|(turn, ..)| *turn);
    all.into_iter().map(|(_, model, version)| (model, version)).collect()
}

/// `order` gives the nodes that can run a version, the most preferred first. A version with an idle time only has to
/// fit beside those without one.
pub(super) fn pack(
    state: &State,
    budgets: &BTreeMap<NodeId, u64>,
    order: impl Fn(&Model, Ordinal) -> Vec<NodeId>,
) -> Packing {
    let mut packing = Packing::default();
    if budgets.values().min().is_none_or(|least| bytes_for_all(state) <= *least) {
        return packing;
    }
    let (mut left, mut room_of_new_node) = (budgets.clone(), budgets.values().copied().max().unwrap_or(0));
    for (model, version) in in_turn(state) {
        let (ordinal, preferred, needed) =
            (version.ordinal, order(model, version.ordinal), loading_bytes(version));
        let count =
            if model.replicas == 0 { preferred.len() } else { preferred.len().min(model.replicas as usize) };
        let left_on = |node: &NodeId| left.get(node).copied().unwrap_or(0);
        let mut nodes = preferred.clone();
        if count < nodes.len() {
            nodes.sort_by_key(|node| left_on(node) < needed);
            nodes.truncate(count);
        }
        if let Some(node) = nodes.iter().copied().find(|node| left_on(node) < needed) {
            packing.shortages.push(Shortage {
                model: model.name.clone(),
                ordinal,
                needs_a_node: model.replicas > 0 && needed <= room_of_new_node,
                label: version.label.to_string(),
                loading_bytes: needed,
                node,
                left_bytes: left_on(&node),
            });
        }
        let stays = if model.idle_millis == 0 { loaded_bytes(version) } else { 0 };
        for node in &nodes {
            // A version that does not fit must not keep the smaller ones after it away.
            left.entry(*node).and_modify(|left| *left -= if *left < needed { 0 } else { stays });
        }
        if model.replicas == 0 {
            room_of_new_node = room_of_new_node.saturating_sub(stays);
        }
        if nodes != preferred[..count] {
            packing.moved.insert(VersionId { model_id: model.id, ordinal }, nodes);
        }
    }
    packing
}

/// A number of nodes with which [`pack`] finds room for all replicas, whatever their order; 0 if one node is enough.
/// New nodes are taken to be like the largest, and much smaller ones are not counted on.
pub(super) fn nodes_enough(state: &State, budgets: &BTreeMap<NodeId, u64>) -> u32 {
    let Some(largest) = budgets.values().copied().max().filter(|largest| bytes_for_all(state) > *largest)
    else {
        return 0;
    };
    let (mut room, mut before, mut copies_before, mut enough) = (largest, 0_u64, 0_u64, 0);
    for (model, version) in in_turn(state) {
        let (replicas, is_fixed) = (u64::from(model.replicas), u64::from(model.idle_millis == 0));
        if replicas == 0 {
            room = room.saturating_sub(loaded_bytes(version) * is_fixed);
        } else if let Some(spare) = room.checked_sub(loading_bytes(version)) {
            // A node is too full for this version only if it holds more than `spare`.
            let full = (before / spare.saturating_add(1)).min(copies_before);
            enough = enough.max(if full > 0 { full + replicas } else { 0 });
            before = before.saturating_add(loaded_bytes(version).saturating_mul(replicas * is_fixed));
            copies_before += replicas * is_fixed;
        }
    }
    let smaller = budgets.values().filter(|budget| enough > 0 && **budget < largest / 10 * 9).count();
    u32::try_from(enough + smaller as u64).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use starling_domain::placement::ranked;

    use super::*;
    use crate::test_states::TestState;

    fn packed(state: &State, budgets: &BTreeMap<NodeId, u64>) -> Packing {
        let nodes: Vec<NodeId> = budgets.keys().copied().collect();
        pack(state, budgets, |model, _| ranked(model, &nodes))
    }

    fn equal_nodes(count: u32) -> BTreeMap<NodeId, u64> {
        (1..=count).map(|number| (NodeId::new(number.into()), 1_000)).collect()
    }

    #[test]
    fn no_node_is_overfilled_on_as_many_nodes_as_are_said_to_be_enough() {
        let (mut random, mut moved) = (StdRng::seed_from_u64(7), 0);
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
            let (packing, nodes) = (packed(state, &budgets), Vec::from_iter(budgets.keys().copied()));
            assert_eq!(packing.shortages, []);
            let mut used = BTreeMap::new();
            for (model, version) in in_turn(state) {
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
    fn a_retrained_model_takes_no_place_of_another_and_a_node_is_asked_for_only_if_it_helps() {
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
}
