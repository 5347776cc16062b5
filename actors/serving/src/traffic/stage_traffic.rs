//! The counts of all nodes together, and the epochs that belong to the current stage of each rollout.
//!
//! A stage consists of the newest epochs with equal weights. The weights grow from step to step, so no two
//! stages have the same ones. Changes to rules or shadows begin a new epoch but not a new stage. A bandit is
//! in one stage from start to end.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use starling_domain::{Rollout, State};

use super::copy_details::CopyDetails;
use super::drops::Drops;
use super::exposures::Exposures;
use super::latency_sketch::LatencySketch;
use super::shadow_cells::ShadowCell;
use super::{CellKey, Ledger, StageStarts, TrafficCell};
use crate::routing::routing_table::VersionId;

/// Outcomes of a shadow's copies at one or several epochs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopyCounts {
    /// Copies that were answered and compared with the live response.
    pub compared: u64,
    /// Comparisons that agreed.
    pub agreed: u64,
    /// Copies that the shadow failed.
    pub errors: u64,
    /// Copies that its own code declined.
    pub declined: u64,
    /// Copies that were not run.
    pub dropped: u64,
    pub details: CopyDetails,
    /// Latency of the shadow's responses.
    pub latency: LatencySketch,
    /// Latency of the live responses to the same requests.
    pub live_latency: LatencySketch,
}

impl CopyCounts {
    pub fn merge(&mut self, other: &Self) {
        self.compared = self.compared.saturating_add(other.compared);
        self.agreed = self.agreed.saturating_add(other.agreed);
        self.errors = self.errors.saturating_add(other.errors);
        self.declined = self.declined.saturating_add(other.declined);
        self.dropped = self.dropped.saturating_add(other.dropped);
        self.details.merge(&other.details);
        self.latency.merge(&other.latency);
        self.live_latency.merge(&other.live_latency);
    }

    /// The copies counted since `before`, an earlier state of these counts.
    #[must_use]
    pub fn without(&self, before: &Self) -> Self {
        Self {
            compared: self.compared.saturating_sub(before.compared),
            agreed: self.agreed.saturating_sub(before.agreed),
            errors: self.errors.saturating_sub(before.errors),
            declined: self.declined.saturating_sub(before.declined),
            dropped: self.dropped.saturating_sub(before.dropped),
            // Gates read the other details for the whole stage.
            details: CopyDetails {
                non_finite: self.details.non_finite.without(&before.details.non_finite),
                ..CopyDetails::default()
            },
            latency: self.latency.without(&before.latency),
            live_latency: self.live_latency.without(&before.live_latency),
        }
    }
}

impl From<&ShadowCell> for CopyCounts {
    fn from(cell: &ShadowCell) -> Self {
        Self {
            compared: cell.compared,
            agreed: cell.agreed,
            errors: cell.errors,
            declined: cell.declined,
            dropped: cell.dropped_copies(),
            details: cell.details.clone(),
            latency: cell.latency.clone(),
            live_latency: cell.live_latency.clone(),
        }
    }
}

/// Counts of all nodes together, by version and epoch.
#[derive(Debug, Clone, Default)]
pub struct Traffic {
    /// Requests whose version was assigned by weight. Requests with a pinned version or a matching rule are
    /// not representative.
    pub requests: BTreeMap<CellKey, TrafficCell>,
    /// Copies, by the shadow's version.
    pub copies: BTreeMap<CellKey, CopyCounts>,
    pub exposures: Exposures,
    pub drops: Drops,
}

impl From<&Ledger> for Traffic {
    /// The counts of one node, without copies.
    fn from(ledger: &Ledger) -> Self {
        let requests = ledger.cells().map(|(key, cell)| (*key, cell.clone())).collect();
        Self { requests, ..Self::default() }
    }
}

impl Traffic {
    /// Requests of one version at these epochs, together.
    pub fn requests_at(&self, version: VersionId, epochs: Range<u64>) -> TrafficCell {
        let first = CellKey { version, epoch: epochs.start };
        let end = CellKey { version, epoch: epochs.end };
        let mut together = TrafficCell::default();
        self.requests.range(first..end).for_each(|(_, cell)| together.merge(cell));
        together
    }

    /// Treats all traffic of this model's versions so far as if it belonged to the rollout's current stage,
    /// to try out a plan. This includes `directed` requests, the only ones that an untested version has had.
    pub fn as_if_in_stage(
        self,
        directed: BTreeMap<CellKey, TrafficCell>,
        model_id: u64,
        rollout: &Rollout,
    ) -> Self {
        let (epoch, _) = stage_epochs(rollout);
        let moved =
            |key: CellKey| if key.version.model_id == model_id { CellKey { epoch, ..key } } else { key };
        let mut in_stage = Self::default();
        for (key, cell) in self.requests.into_iter().chain(directed) {
            in_stage.requests.entry(moved(key)).or_default().merge(&cell);
        }
        for (key, copies) in self.copies {
            in_stage.copies.entry(moved(key)).or_default().merge(&copies);
        }
        in_stage
    }
}

/// The first and the last epoch at which the current stage may have traffic.
/// The last is `u64::MAX` while the rollout runs, and both are if it has no epoch yet.
pub fn stage_epochs(rollout: &Rollout) -> (u64, u64) {
    let Some(newest) = rollout.epochs.last() else { return (u64::MAX, u64::MAX) };
    // The epochs of one stage have the same `stratum`, which is 0 for the first stage.
    let stage = rollout.epochs.iter().rev().take_while(|known| known.stratum == newest.stratum);
    let mut first = newest.epoch.get();
    let mut count = 0;
    for known in stage {
        first = known.epoch.get();
        count += 1;
    }
    // Only the newest epochs are kept. If the rollout has its first weights in all of them, it has had them
    // since it began; a bandit, for example, has only one stage.
    if newest.stratum == 0 && count == rollout.epochs.len() {
        first = first.min(rollout.started_at.get());
    }
    let last = if rollout.is_over() { newest.epoch.get() } else { u64::MAX };
    (first, last)
}

/// The first epoch of each rollout's current stage. Counts from then on must stay separate from earlier ones.
pub fn stage_starts(state: &State) -> StageStarts {
    let start = |rollout: &Arc<Rollout>| {
        let model = state.models.get(rollout.spec.model.as_str())?;
        let (first_epoch, _) = stage_epochs(rollout);
        Some((model.id, first_epoch))
    };
    state.rollouts.active().filter_map(start).collect()
}
