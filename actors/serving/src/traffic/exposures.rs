//! Tracks the units of A/B tests (such as users) that have had a response from their arm, to check that every arm gets
//! its share of them. A unit is identified by its hash bucket. So sets of units merge exactly, and a unit with a
//! hundred requests is counted once.
//!
//! A unit without a response is not counted, whatever the reason. The check is meant to find an arm that
//! loses units, because of errors or because callers give up.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use roaring::RoaringBitmap;
use starling_domain::bucket::BUCKETS;
use starling_domain::rollouts::spec::Strategy;
use starling_domain::{Rollout, State};
use starling_proto::peer::node_report::Exposures as WireExposures;

/// Maximum number of sets of units over all A/B tests, one for each period of equal weights. Each takes 125
/// KB once a million units have arrived. Further sets are dropped, and A/B tests then postpone their decisions.
pub const SETS_MAX: usize = 512;
/// Largest size of a set in a report.
const SET_BYTES_MAX: usize = 160_000;

/// The route of a model at one epoch, which assigns buckets to arms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteEpoch {
    pub model_id: u64,
    pub epoch: u64,
}

/// Sets of buckets by route. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Exposures {
    sets: BTreeMap<RouteEpoch, Arc<RoaringBitmap>>,
    dropped: u64,
}

impl Exposures {
    /// Adds units. If there are already [`SETS_MAX`] routes, those of a new one are left out.
    pub fn add(&mut self, route: RouteEpoch, units: &RoaringBitmap) {
        if self.sets.len() < SETS_MAX || self.sets.contains_key(&route) {
            *Arc::make_mut(self.sets.entry(route).or_default()) |= units;
        } else {
            self.dropped = self.dropped.saturating_add(units.len());
        }
    }

    /// Number of units that were left out.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Units of one route; `None` if there are none.
    pub fn at(&self, route: RouteEpoch) -> Option<&RoaringBitmap> {
        self.sets.get(&route).map(|units| &**units)
    }

    /// Units of the `wanted` models.
    pub fn for_models(&self, wanted: impl Fn(u64) -> bool) -> Self {
        let wanted_sets = self.sets.iter().filter(|(route, _)| wanted(route.model_id));
        Self { sets: wanted_sets.map(|(route, units)| (*route, Arc::clone(units))).collect(), dropped: 0 }
    }

    /// Merges epochs that assigned every bucket to the same arm, because only rules or shadows have changed.
    /// Removes sets that no A/B test needs any more.
    pub fn compact(&mut self, state: &State) {
        if self.sets.is_empty() {
            return;
        }
        let tests: HashMap<u64, &Arc<Rollout>> =
            state.rollouts.active().filter_map(ab_test_with_model_id(state)).collect();
        for (model_id, test) in &tests {
            let route = |epoch: u64| RouteEpoch { model_id: *model_id, epoch };
            for pair in test.epochs.windows(2) {
                let [before, after] = pair else { continue };
                if before.table == after.table
                    && let Some(units) = self.sets.remove(&route(before.epoch.get()))
                {
                    self.add(route(after.epoch.get()), &units);
                }
            }
        }
        // Epochs newer than all known here come from a node that is ahead, and are kept.
        self.sets.retain(|route, _| {
            let first = tests.get(&route.model_id).and_then(|test| test.epochs.first());
            first.is_some_and(|first| route.epoch >= first.epoch.get())
        });
    }

    /// The sets that have units missing in `reported`, as many as fit into a report.
    pub fn unreported_sets(&self, reported: &Self, bytes_max: usize) -> Vec<WireExposures> {
        let mut remaining_bytes = bytes_max;
        let mut unreported_sets = Vec::new();
        for (route, units) in &self.sets {
            let known = reported.at(*route);
            if known.is_some_and(|known| known.len() == units.len()) {
                continue;
            }
            let updates = known.map_or_else(|| RoaringBitmap::clone(units), |known| &**units - known);
            let bytes = updates.serialized_size();
            if bytes > remaining_bytes {
                break;
            }
            remaining_bytes -= bytes;
            unreported_sets.push(to_wire(*route, &updates));
        }
        unreported_sets
    }

    /// The number of sets, and each as a message that is made when it is needed.
    pub(super) fn sets(&self) -> (usize, impl Iterator<Item = WireExposures> + Send + use<>) {
        (self.sets.len(), self.sets.clone().into_iter().map(|(route, units)| to_wire(route, &units)))
    }

    /// Adds the sets of a report.
    pub fn add_from_wire(&mut self, wire: &[WireExposures]) {
        for set in wire {
            match from_wire(set) {
                Some(units) => self.add(RouteEpoch { model_id: set.model_id, epoch: set.epoch }, &units),
                None => tracing::warn!(model_id = set.model_id, "a set of units cannot be read; left out"),
            }
        }
    }
}

/// Maps a rollout to its model's id if it is an A/B test.
fn ab_test_with_model_id(state: &State) -> impl Fn(&Arc<Rollout>) -> Option<(u64, &Arc<Rollout>)> {
    |rollout| {
        let model = state.models.get(rollout.spec.model.as_str())?;
        matches!(rollout.spec.strategy, Strategy::AbTest(_)).then_some((model.id, rollout))
    }
}

fn to_wire(route: RouteEpoch, units: &RoaringBitmap) -> WireExposures {
    let mut buckets = Vec::with_capacity(units.serialized_size());
    // Writing to memory cannot fail.
    let _ = units.serialize_into(&mut buckets);
    WireExposures { model_id: route.model_id, epoch: route.epoch, buckets: buckets.into() }
}

fn from_wire(wire: &WireExposures) -> Option<RoaringBitmap> {
    if wire.buckets.len() > SET_BYTES_MAX {
        return None;
    }
    let mut units = RoaringBitmap::deserialize_from(&wire.buckets[..]).ok()?;
    units.remove_range(BUCKETS..);
    Some(units)
}
