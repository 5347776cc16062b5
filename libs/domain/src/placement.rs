//! Chooses the nodes that load a model's versions, by rendezvous hashing. A node that joins or leaves moves only the
//! models that must move. A feature level enables newer behavior once every member supports it.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{FeatureLevel, Model, NodeId};

/// Feature level from which a model can have an idle time. Members of this level also hand their models over
/// when they stop, and know non-voting members.
pub const IDLE_SINCE: FeatureLevel = FeatureLevel::new(12);
/// Feature level from which members publish [`GPUS_LABEL`] and [`MEMORY_LABEL`], and place versions by them.
pub const CAPACITIES_SINCE: FeatureLevel = FeatureLevel::new(16);
/// Feature level from which every measured version has its memory recorded, and versions without traffic
/// yield their memory to others.
pub const MEMORY_RANKS_SINCE: FeatureLevel = FeatureLevel::new(17);
/// Label with the number of GPUs that a member uses. A member without GPUs does not have it.
pub const GPUS_LABEL: &str = "starling/gpus";
/// Label with a member's memory for models, in bytes.
pub const MEMORY_LABEL: &str = "starling/memory";
/// Longest idle time: a year.
pub const IDLE_MILLIS_MAX: u64 = 365 * 86_400_000;

/// Expects in `candidates` the nodes that are healthy and not draining. Returns all of them, or the `replicas`
/// with the highest score. The first one is the most preferred.
pub fn placed_on(model: &Model, candidates: &[NodeId]) -> Vec<NodeId> {
    let wanted = if model.replicas == 0 { candidates.len() } else { model.replicas as usize };
    ranked(model, candidates).into_iter().take(wanted).collect()
}

/// All candidates, in the order in which the model prefers them.
pub fn ranked(model: &Model, candidates: &[NodeId]) -> Vec<NodeId> {
    let mut scored: Vec<(u64, NodeId)> = candidates
        .iter()
        .map(|node_id| (xxh3_64_with_seed(model.name.as_str().as_bytes(), node_id.get()), *node_id))
        .collect();
    scored.sort_by(|left, right| right.cmp(left));
    scored.into_iter().map(|(_, node_id)| node_id).collect()
}
