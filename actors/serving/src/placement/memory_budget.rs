//! Decides whether a load fits into this node's memory for models, and which versions are evicted for it.

use std::collections::HashMap;

use starling_domain::Ordinal;
use tokio::time::Instant;

use super::footprint::{Footprint, Residents};
use super::rank::MemoryPriority;
use crate::routing::routing_table::VersionId;

/// The default budget leaves this much of the node's memory to everything else, or a fifth if that is more.
const RESERVE_MIN: u64 = 256 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget {
    pub(super) bytes: u64,
    /// Whether a version fails if not enough memory can be freed for it. The default budget only warns,
    /// because sizes are estimates.
    pub(super) is_strict: bool,
}

impl MemoryBudget {
    /// `configured` is 0 for the default. `limit` is the memory that the node may use, if that is known.
    pub fn new(configured: u64, limit: Option<u64>) -> Self {
        let budget_for = |limit: u64| limit.saturating_sub(RESERVE_MIN.max(limit / 5)).max(limit / 2);
        let bytes = if configured > 0 { configured } else { limit.map_or(u64::MAX, budget_for) };
        Self { bytes, is_strict: configured > 0 }
    }

    pub fn bytes(self) -> u64 {
        self.bytes
    }
}

/// The memory that is counted for each version from the beginning of its load to the end of its unload.
#[derive(Debug, Default)]
pub(super) struct MemoryUse {
    by_version: HashMap<VersionId, u64>,
    total: u64,
}

impl MemoryUse {
    pub(super) fn set(&mut self, id: VersionId, bytes: u64) {
        let before = if bytes == 0 { self.by_version.remove(&id) } else { self.by_version.insert(id, bytes) };
        self.total = self.total - before.unwrap_or(0) + bytes;
    }

    pub(super) fn get(&self, id: VersionId) -> u64 {
        self.by_version.get(&id).copied().unwrap_or(0)
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }
}

/// Decides whether a version may have memory at all. `residents` are loaded or being loaded, and are never unloaded.
/// `waiting` are queued to join them. Memory is first set aside for those that outrank this version, so the result does
/// not depend on the order of the loads. The error has the bytes that the other versions take.
pub(super) fn claim(
    budget: u64,
    mut residents: Residents,
    mut waiting: Vec<(MemoryPriority, Footprint)>,
    priority: MemoryPriority,
    footprint: Footprint,
) -> Result<(), u64> {
    // A smaller `MemoryPriority` is a higher priority.
    waiting.retain(|(other, _)| *other < priority);
    waiting.sort_unstable_by_key(|(priority, _)| *priority);
    for (_, earlier) in waiting {
        if residents.fit_with(earlier, budget) {
            residents.add(earlier);
        }
    }
    if residents.fit_with(footprint, budget) { Ok(()) } else { Err(residents.bytes()) }
}

/// Eviction order. Among the versions that may be unloaded, the lowest value goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EvictionOrder {
    /// The version has no traffic. A newer version is more likely to be needed for a rollback.
    Spare(Ordinal),
    /// The version may be unloaded when it is idle, and was last used at this time.
    Idle(Instant),
    Unloading,
    /// The version is being loaded, or a push or a request waits for it.
    Busy,
    /// The version is never evicted.
    Fixed,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Capacity {
    /// Unload these versions, which may be none, and ask again after the next change.
    After(Vec<VersionId>),
    /// Nothing more can be evicted, and no other load is running.
    Exhausted,
}

/// Chooses which `held` versions to evict so that `needed` bytes fit. Each comes with its size in bytes.
pub(super) fn free_capacity(budget: u64, needed: u64, held: &[(VersionId, u64, EvictionOrder)]) -> Capacity {
    if held.iter().all(|(_, _, order)| *order == EvictionOrder::Fixed) {
        return Capacity::Exhausted;
    }
    let mut evictable: Vec<_> =
        held.iter().filter(|(_, _, order)| *order < EvictionOrder::Unloading).collect();
    evictable.sort_unstable_by_key(|(id, _, order)| (*order, *id));
    let staying =
        held.iter().filter(|(_, _, order)| *order != EvictionOrder::Unloading).map(|(_, bytes, _)| *bytes);
    let mut excess = staying.fold(needed, u64::saturating_add).saturating_sub(budget);
    let mut unloads = Vec::new();
    for (id, bytes, _) in evictable {
        if excess > 0 {
            unloads.push(*id);
            excess = excess.saturating_sub(*bytes);
        }
    }
    Capacity::After(unloads)
}

#[cfg(test)]
mod tests;
