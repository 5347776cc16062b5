//! Keeps the loads of the follower within the node's memory budget.

use starling_domain::{ModelName, Phase as VersionPhase};

use super::{Done, Entry, Phase, PlacementFollower, Work};
use crate::placement::memory_budget::{BUDGET_SINCE, Hold, Room, make_room};
use crate::placement::placement_plan::{LoadOrder, PlacementInput, loads_on_demand};
use crate::placement::readiness_view::LoadFailure;
use crate::routing::routing_table::VersionId;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Start,
    /// Other versions are making room, or will be able to.
    Wait,
    /// Nothing waits for the version, so it takes no other version's place.
    LeaveOut,
    Refuse(LoadFailure),
}

/// While a model is loaded, its file and its session are both in memory.
pub(super) fn loading_bytes(entry: &Entry) -> u64 {
    entry.file_bytes + entry.file_bytes.max(entry.measured_bytes.unwrap_or(0))
}

fn is_on_demand(input: &PlacementInput<'_>, name: &ModelName, id: VersionId) -> bool {
    input.state.models.get(name.as_str()).is_some_and(|model| loads_on_demand(input.state, model, id.ordinal))
}

fn is_leaving(input: &PlacementInput<'_>, (id, entry): (&VersionId, &Entry)) -> bool {
    let model = input.state.models.get(entry.key.model.as_str());
    matches!(entry.phase, Phase::Loaded { .. })
        && model.is_some_and(|model| !input.nodes.of(model, id.ordinal).contains(&input.this_node))
}

/// Whether a version may take the place of idle ones. Otherwise versions in use would displace each other for ever.
pub(super) fn is_needed_now(input: &PlacementInput<'_>, name: &ModelName, id: VersionId) -> bool {
    !is_on_demand(input, name, id) || input.view.is_awaited(id) && input.view.holders(id).is_empty()
}

impl PlacementFollower {
    /// Decides about a load that takes `needed` bytes, and begins the unloads that make room for it.
    pub(super) fn admit(
        &self,
        work: &mut Work,
        input: &PlacementInput<'_>,
        order: &LoadOrder,
        needed: u64,
    ) -> Admission {
        let mut budget = self.config.model_memory;
        if self.fits(work, input, needed) {
            return Admission::Start;
        }
        if !is_needed_now(input, &order.key.model, order.id) {
            return Admission::LeaveOut;
        }
        // A version that has run here is not refused now that its true size is known.
        budget.is_strict &=
            work.entry(&order.key.model, order.id).is_none_or(|entry| entry.measured_bytes.is_none());
        let held = self.held(work, input);
        let Room::After(unloads) = make_room(budget, needed, &held) else {
            let fixed: u64 =
                held.iter().filter(|(_, _, hold)| *hold == Hold::Fixed).map(|(_, bytes, _)| bytes).sum();
            let [needed, fixed, all] = [needed, fixed, budget.bytes].map(|bytes| bytes.div_ceil(1 << 20));
            let reason = format!(
                "loading it takes about {needed} MiB, and versions that cannot be unloaded take {fixed} of the {all} MiB for models on node {} (config key `model_memory`); give models an idle time or fewer replicas, or add memory",
                self.this_node
            );
            if budget.is_strict {
                // A version that moves to another node frees its memory when that node has loaded it.
                let refused =
                    !work.models.values().flat_map(|model| &model.entries).any(|it| is_leaving(input, it));
                return Admission::Refuse(LoadFailure { reason, refused });
            }
            tracing::warn!(model = %order.key.model, version = %order.version.label, reason, "a version is loaded although memory is short");
            return Admission::Start;
        };
        for id in unloads {
            self.displace(work, id);
        }
        Admission::Wait
    }

    /// Unloads idle versions if one has turned out larger than its files, as the process of a Python model does.
    pub(super) fn return_to_budget(&self, work: &mut Work, input: &PlacementInput<'_>) {
        if !self.fits(work, input, 0)
            && let Room::After(unloads) = make_room(self.config.model_memory, 0, &self.held(work, input))
        {
            unloads.into_iter().for_each(|id| self.displace(work, id));
        }
    }

    fn fits(&self, work: &Work, input: &PlacementInput<'_>, needed: u64) -> bool {
        work.memory.total() + needed <= self.config.model_memory.bytes
            || input.state.members.iter().any(|member| member.max_feature_level < BUDGET_SINCE)
    }

    fn held(&self, work: &Work, input: &PlacementInput<'_>) -> Vec<(VersionId, u64, Hold)> {
        let entries = work.models.values().flat_map(|model| &model.entries);
        entries
            .filter_map(|(id, entry)| Some((*id, work.memory.of(*id), self.hold(input, *id, entry)?)))
            .collect()
    }

    /// `None` if the version has no memory.
    fn hold(&self, input: &PlacementInput<'_>, id: VersionId, entry: &Entry) -> Option<Hold> {
        let is_awaited = || input.view.is_awaited(id) || self.usage.is_awaited(id);
        let is_being_pushed = || {
            let model =
                input.state.models.get(entry.key.model.as_str()).filter(|model| model.idle_millis > 0);
            model
                .and_then(|model| model.versions.get(&id.ordinal))
                .is_some_and(|it| it.phase == VersionPhase::Registered)
        };
        Some(match &entry.phase {
            Phase::Queued(_) | Phase::Failed { .. } | Phase::Displaced => return None,
            Phase::Unloading => Hold::Unloading,
            Phase::Loading | Phase::Loaded { release_at: Some(_), .. } => Hold::Busy,
            Phase::Loaded { .. } if is_being_pushed() => Hold::Busy,
            Phase::Loaded { .. } if !is_on_demand(input, &entry.key.model, id) => Hold::Fixed,
            Phase::Loaded { .. } if is_awaited() => Hold::Busy,
            Phase::Loaded { loaded_at, .. } => {
                Hold::Idle(self.usage.last_used(id).map_or(*loaded_at, |used| used.max(*loaded_at)))
            }
        })
    }

    fn displace(&self, work: &mut Work, id: VersionId) {
        let name = work
            .models
            .iter()
            .find(|(_, model)| model.entries.contains_key(&id))
            .map(|(name, _)| name.clone());
        let Some((name, mut model)) = name.and_then(|name| work.models.remove_entry(&name)) else { return };
        if let Some(entry) = model.entries.get_mut(&id) {
            self.begin_unload(work, id, entry, Done::Displacement);
        }
        work.models.insert(name.clone(), model);
        work.changed.insert(name);
    }
}
