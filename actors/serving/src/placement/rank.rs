//! Orders versions by their priority for memory, from the replicated state alone. A version is unloaded after its
//! idle time without requests.

use starling_domain::{Model, Phase, State, Version};

use super::placement_plan::loads_on_demand;
use crate::routing::idle_time::has_traffic;

/// The highest priority comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// The version has traffic, and either has no idle time or is in a rollout. It is never evicted.
    Fixed,
    /// The version is being pushed.
    Pushed,
    /// The version has traffic and an idle time. The least recently used one is evicted.
    Idle,
    /// The version is ready and has no traffic. It is evicted first, and reloaded on request.
    Spare,
}

/// The order in which versions get memory. The oldest version of each model comes before the second of any, so that a
/// retrained model does not evict other models.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemoryPriority {
    pub(super) rank: Rank,
    /// False for a model that every node must load, which therefore comes first.
    has_choice: bool,
    /// The number of older versions of the model with this rank.
    age: usize,
    model_id: u64,
}

impl Rank {
    /// Whether such a version is never evicted.
    pub(super) fn is_resident(self) -> bool {
        self == Self::Fixed
    }

    /// Whether such a version evicts others only while a request waits for it.
    pub(super) fn evicts_only_on_demand(self) -> bool {
        matches!(self, Self::Idle | Self::Spare)
    }
}

pub(super) fn rank(state: &State, model: &Model, version: &Version) -> Rank {
    if version.phase == Phase::Registered {
        return Rank::Pushed;
    }
    if !has_traffic(state, model, version.ordinal) {
        Rank::Spare
    } else if loads_on_demand(state, model, version.ordinal) {
        Rank::Idle
    } else {
        Rank::Fixed
    }
}

/// The priorities of some versions of one model, which must be given from the oldest to the newest.
pub(super) fn memory_priorities<'a>(
    model: &Model,
    ranked: impl Iterator<Item = (Rank, &'a Version)>,
) -> impl Iterator<Item = (MemoryPriority, &'a Version)> {
    let mut older = [0; Rank::Spare as usize + 1];
    ranked.map(move |(rank, version)| {
        let age = older[rank as usize];
        older[rank as usize] += 1;
        (MemoryPriority { rank, has_choice: model.replicas > 0, age, model_id: model.id }, version)
    })
}
