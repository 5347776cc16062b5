//! Chooses the nodes that load a version. This depends only on the replicated state and the cluster's health, so that
//! every node computes the same result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use starling_domain::models::DeviceKind;
use starling_domain::placement::{GPUS_LABEL, MEMORY_LABEL, placed_on, ranked};
use starling_domain::{Member, Model, NodeId, Ordinal, State};

pub use super::packing::Shortage;
use super::packing::{Packing, nodes_enough, pack};
use crate::routing::routing_table::VersionId;

/// Adjustments to [`placed_on`] that follow from the members' capacities.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assignments {
    gpu_nodes: BTreeSet<NodeId>,
    packing: Packing,
}

impl Assignments {
    /// Iterates over all versions, so reuse the result for many queries.
    pub fn new(state: &State, candidates: &[NodeId]) -> Self {
        let with_gpus = state.members.iter().filter(|member| member.labels.contains_key(GPUS_LABEL));
        let gpu_nodes = with_gpus.map(|member| member.node_id).collect();
        let order =
            |model: &Model, ordinal| ranked(model, &capable_nodes(model, ordinal, candidates, &gpu_nodes));
        let packing = pack(state, &budgets(state, candidates), order);
        Self { gpu_nodes, packing }
    }

    /// The nodes of a version, the most preferred first.
    pub fn nodes(&self, model: &Model, ordinal: Ordinal, candidates: &[NodeId]) -> Vec<NodeId> {
        let moved = self.packing.moved.get(&VersionId { model_id: model.id, ordinal });
        moved
            .cloned()
            .unwrap_or_else(|| placed_on(model, &capable_nodes(model, ordinal, candidates, &self.gpu_nodes)))
    }

    pub fn shortages(&self) -> &[Shortage] {
        &self.packing.shortages
    }
}

/// A number of nodes on which all replicas are sure to fit; 0 if memory sets no minimum.
pub fn nodes_for_memory(state: &State, candidates: &[NodeId]) -> u32 {
    nodes_enough(state, &budgets(state, candidates))
}

/// Computes [`Assignments`] again only when something that they depend on has changed.
#[derive(Debug, Default)]
pub(super) struct AssignmentCache {
    state: State,
    candidates: Vec<NodeId>,
    assignments: Assignments,
}

impl AssignmentCache {
    pub(super) fn get(&mut self, state: &State, candidates: &[NodeId]) -> &Assignments {
        let is_current = self.candidates == candidates
            && self.state.members == state.members
            && state.models_changed_since(&self.state).is_empty();
        if !is_current {
            let assignments = Assignments::new(state, candidates);
            *self = Self { state: state.clone(), candidates: candidates.to_vec(), assignments };
        }
        &self.assignments
    }
}

/// The memory budget of each candidate node, in bytes. Empty unless every candidate has published one.
pub(super) fn budgets(state: &State, candidates: &[NodeId]) -> BTreeMap<NodeId, u64> {
    let budget =
        |member: &Arc<Member>| Some((member.node_id, member.labels.get(MEMORY_LABEL)?.parse().ok()?));
    let members = state.members.iter().filter(|member| candidates.contains(&member.node_id));
    members.map(budget).collect::<Option<_>>().unwrap_or_default()
}

/// A version that needs a GPU gets only nodes that have one. If no candidate has a GPU, all are returned, so that
/// their failed attempts to load the version tell the user what is missing.
fn capable_nodes(
    model: &Model,
    ordinal: Ordinal,
    candidates: &[NodeId],
    gpu_nodes: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let needs_gpu =
        model.versions.get(&ordinal).is_some_and(|version| version.settings.device == DeviceKind::Gpu);
    let with_gpus: Vec<NodeId> =
        candidates.iter().copied().filter(|node| needs_gpu && gpu_nodes.contains(node)).collect();
    if with_gpus.is_empty() { candidates.to_vec() } else { with_gpus }
}
