//! Keeps the versions that the placement follower loads within the node's memory budget. To displace a version is to
//! evict it. A version is unloaded after its idle time without requests.
//!
//! A strict budget, one that the user has configured, refuses a version that cannot fit. The default budget only warns.
//! Residents are the versions that are never evicted.

use starling_domain::{ModelName, Version};

use super::{Demand, Done, Entry, Phase, PlacementFollower, Work};
use crate::placement::footprint::{Footprint, Residents, binding_footprint, footprint};
use crate::placement::memory_budget::{Capacity, EvictionOrder, claim, free_capacity};
use crate::placement::placement_plan::{LoadOrder, PlacementInput};
use crate::placement::rank::{MemoryPriority, Rank, rank};
use crate::placement::readiness_view::LoadFailure;
use crate::routing::routing_table::VersionId;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Start,
    /// The default budget is exceeded, so the load may get the node killed.
    StartOverBudget,
    /// Other versions are being evicted, or can be later.
    Wait,
    /// The version stays unloaded. It does not fit, and may not evict others because nothing waits for it.
    LeaveOut,
    Refuse(LoadFailure),
}

/// Returns a version with its rank, which is its priority class for memory; `None` if the version was deleted.
fn ranked<'a>(input: &PlacementInput<'a>, name: &ModelName, id: VersionId) -> Option<(Rank, &'a Version)> {
    let model = input.state.models.get(name.as_str()).filter(|model| model.id == id.model_id)?;
    let version = model.versions.get(&id.ordinal)?;
    Some((rank(input.state, model, version), version))
}

/// Whether a version is loaded here, but no longer placed on this node.
fn is_leaving(input: &PlacementInput<'_>, id: VersionId, entry: &Entry) -> bool {
    let model = input.state.models.get(entry.key.model.as_str());
    matches!(entry.phase, Phase::Loaded { .. })
        && model.is_some_and(|model| !input.nodes.get(model, id.ordinal).contains(&input.this_node))
}

/// Whether a version may evict others. If every version could, versions in use would evict each other
/// forever.
fn is_needed_now(input: &PlacementInput<'_>, name: &ModelName, id: VersionId) -> bool {
    ranked(input, name, id).is_none_or(|(rank, _)| !rank.evicts_only_on_demand())
        || input.view.is_awaited(id) && input.view.holders(id).is_empty()
}

/// Collects the facts that decide whether a failed or evicted version is loaded again now.
pub(super) fn demand(input: &PlacementInput<'_>, name: &ModelName, id: VersionId) -> Demand {
    let state = input.state;
    let route = input.state.routes.get(name.as_str());
    let has_weight = route.is_some_and(|route| route.weight_of(id.ordinal) > 0);
    let target = || state.rollback_target(state.models.get(name.as_str())?, |_| false);
    Demand {
        is_needed_now: is_needed_now(input, name, id),
        is_awaited: input.view.is_awaited(id),
        has_weight,
        is_rollback_target: !has_weight && target().is_some_and(|target| target.ordinal == id.ordinal),
        epoch: route.map(|route| route.epoch),
    }
}

impl Work {
    fn entries(&self) -> impl Iterator<Item = (&VersionId, &Entry)> {
        self.models.values().flat_map(|model| &model.entries)
    }

    fn measured_bytes(&self, name: &ModelName, id: VersionId) -> Option<u64> {
        self.models.get(name)?.entries.get(&id)?.measured_bytes
    }

    /// Whether a load that takes `needed` bytes leaves enough memory for all queued loads, in any order.
    fn has_capacity_for_queue(&self, budget: u64, needed: u64) -> bool {
        let queued = self.queue.values().map(|order| footprint(&order.version, None).while_loading());
        queued.fold(self.memory.total().saturating_add(needed), u64::saturating_add) <= budget
    }

    /// The memory that this node expects a version to take.
    pub(super) fn footprint_of(&self, order: &LoadOrder) -> Footprint {
        footprint(&order.version, self.measured_bytes(&order.key.model, order.id))
    }
}

impl PlacementFollower {
    /// Decides whether a load may start, and starts the evictions that it needs.
    pub(super) fn admit(&self, work: &mut Work, input: &PlacementInput<'_>, order: &LoadOrder) -> Admission {
        let budget = self.model_memory;
        let needed = work.footprint_of(order).while_loading();
        let fits_now = work.memory.total().saturating_add(needed) <= budget.bytes;
        if !fits_now && !is_needed_now(input, &order.key.model, order.id) {
            // Running loads will soon free the memory that their model files take.
            return if work.loads_running > 0 { Admission::Wait } else { Admission::LeaveOut };
        }

        // A version that fits now may still take memory that a queued version with a higher priority needs.
        let may_block_queue = budget.is_strict && !work.has_capacity_for_queue(budget.bytes, needed);
        let shortage = if may_block_queue || !fits_now {
            self.memory_shortage(work, input, &order.key.model, order.id, order.memory_priority)
        } else {
            None
        };
        if let Some(failure) = shortage.clone()
            && budget.is_strict
        {
            return Admission::Refuse(failure);
        }
        if !fits_now
            && let Capacity::After(unloads) =
                free_capacity(budget.bytes, needed, &self.memory_holders(work, input))
        {
            unloads.into_iter().for_each(|id| self.displace(work, input, id));
            return Admission::Wait;
        }
        if let Some(LoadFailure { reason, .. }) = shortage {
            // The load runs alone, so that a kill can be attributed to it.
            if work.loads_running > 0 {
                return Admission::Wait;
            }
            tracing::warn!(model = %order.key.model, version = %order.version.label, reason, "a version is loaded although memory is short");
            return Admission::StartOverBudget;
        }

        Admission::Start
    }

    /// Explains why a version does not fit next to those that cannot be unloaded. Sizes come from the Raft log. Only
    /// for a new version do this node's measurements count too.
    fn memory_shortage(
        &self,
        work: &Work,
        input: &PlacementInput<'_>,
        name: &ModelName,
        id: VersionId,
        priority: MemoryPriority,
    ) -> Option<LoadFailure> {
        let (own_rank, own) = ranked(input, name, id)?;
        let size = |version: &Version, measured: Option<u64>| match own_rank {
            Rank::Pushed => footprint(version, measured),
            _ => binding_footprint(version),
        };
        let mut residents = Residents::default();
        let mut waiting = Vec::new();
        for (other, entry) in work.entries().filter(|(other, _)| **other != id) {
            let Some((other_rank, version)) = ranked(input, &entry.key.model, *other) else { continue };
            if !other_rank.is_resident() {
                continue;
            }
            let footprint = size(version, entry.measured_bytes);
            match &entry.phase {
                Phase::Loading | Phase::Loaded { release_at: None, .. } => residents.add(footprint),
                Phase::Queued(ticket) => {
                    waiting.extend(work.queue.get(ticket).map(|it| (it.memory_priority, footprint)))
                }
                _ => {}
            }
        }

        let budget = self.model_memory.bytes;
        let own = size(own, work.measured_bytes(name, id));

        // If the version does not fit, `claim` fails with the bytes that the other versions take.
        let fixed = claim(budget, residents, waiting, priority, own).err()?;
        let [needed, fixed, all] = [own.while_loading(), fixed, budget].map(|bytes| bytes.div_ceil(1 << 20));
        let reason = format!(
            "loading it takes about {needed} MiB, and versions that cannot be unloaded take {fixed} of the {all} MiB for models on node {} (config key `model_memory`); give models an idle time or fewer replicas, or add memory",
            self.this_node
        );

        // The failure is only temporary if some version is moving to another node, because that will free memory here.
        let refused = !work.entries().any(|(id, entry)| is_leaving(input, *id, entry));
        Some(LoadFailure { lacks_memory: true, ..LoadFailure::new(reason, refused) })
    }

    /// A load may begin before the push has recorded the version's size. So a new version is checked again when it
    /// has been measured, before any node learns that it is loaded.
    pub(super) fn refuse_oversized_pushes(&self, work: &mut Work, input: &PlacementInput<'_>) {
        for (name, id) in std::mem::take(&mut work.just_loaded) {
            let priority = work
                .entry(&name, id)
                .map(|entry| entry.memory_priority)
                .filter(|priority| priority.rank == Rank::Pushed);
            if let Some(priority) = priority
                && self.model_memory.is_strict
                && let Some(failure) = self.memory_shortage(work, input, &name, id, priority)
            {
                self.unload_to_free_memory(work, input, &name, id, Done::Load(Err(failure)));
            }
        }
    }

    /// Evicts versions if others have turned out larger than expected, or have grown.
    pub(super) fn return_to_budget(&self, work: &mut Work, input: &PlacementInput<'_>) {
        let budget = self.model_memory.bytes;
        if work.memory.total() > budget
            && let Capacity::After(unloads) = free_capacity(budget, 0, &self.memory_holders(work, input))
        {
            unloads.into_iter().for_each(|id| self.displace(work, input, id));
        }
    }

    /// The versions that use memory, each with its bytes and its eviction order.
    fn memory_holders(
        &self,
        work: &Work,
        input: &PlacementInput<'_>,
    ) -> Vec<(VersionId, u64, EvictionOrder)> {
        work.entries()
            .filter_map(|(id, entry)| {
                Some((*id, work.memory.get(*id), self.eviction_order(input, *id, entry)?))
            })
            .collect()
    }

    /// Classifies a version by whether its memory can be freed. `None` if it uses no memory.
    fn eviction_order(
        &self,
        input: &PlacementInput<'_>,
        id: VersionId,
        entry: &Entry,
    ) -> Option<EvictionOrder> {
        let loaded_at = match &entry.phase {
            Phase::Queued(_) | Phase::Failed { .. } | Phase::Displaced => return None,
            Phase::Unloading => return Some(EvictionOrder::Unloading),
            Phase::Loading | Phase::Loaded { release_at: Some(_), .. } => return Some(EvictionOrder::Busy),
            Phase::Loaded { loaded_at, .. } => *loaded_at,
        };
        Some(match ranked(input, &entry.key.model, id).map(|(rank, _)| rank) {
            Some(Rank::Fixed) => EvictionOrder::Fixed,
            None | Some(Rank::Pushed) => EvictionOrder::Busy,
            Some(_) if input.view.is_awaited(id) || self.usage.is_awaited(id) => EvictionOrder::Busy,
            Some(Rank::Idle) => {
                EvictionOrder::Idle(self.usage.last_used(id).map_or(loaded_at, |used| used.max(loaded_at)))
            }
            Some(Rank::Spare) => EvictionOrder::Spare(id.ordinal),
        })
    }

    fn displace(&self, work: &mut Work, input: &PlacementInput<'_>, id: VersionId) {
        let name = work.entries().find(|(other, _)| **other == id).map(|(_, entry)| entry.key.model.clone());
        if let Some(name) = name {
            self.unload_to_free_memory(work, input, &name, id, Done::Displacement);
        }
    }

    fn unload_to_free_memory(
        &self,
        work: &mut Work,
        input: &PlacementInput<'_>,
        name: &ModelName,
        id: VersionId,
        done: Done,
    ) {
        let Some((name, mut model)) = work.models.remove_entry(name) else { return };
        if let Some(entry) = model.entries.get_mut(&id) {
            // `last_used` is reliable only if the model has an idle time. Only then does every request record its use
            // before it looks up the version.
            let has_idle_time =
                input.state.models.get(name.as_str()).is_some_and(|model| model.idle_millis > 0);
            let last_request = if has_idle_time { self.usage.last_used(id) } else { None };
            entry.has_yielded_memory = matches!(done, Done::Displacement);
            self.begin_unload(work, id, entry, done, last_request);
        }
        work.models.insert(name.clone(), model);
        work.changed.insert(name);
    }
}
