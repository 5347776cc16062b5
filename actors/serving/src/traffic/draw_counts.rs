//! Counts the requests that an A/B test has assigned, at the same granularity as their rewards. The difference between
//! the two is the number of requests without a reward. A draw is one such assignment.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};

use starling_domain::decision::Decision;
use starling_domain::{Epoch, LogTime, Ordinal};

use crate::sharded::Sharded;

/// Maximum number of cells that a thread keeps until they are taken. Requests in further ones are left out,
/// whichever their arm.
const CELLS_MAX: usize = 1 << 17;

/// The key by which assignments are counted. `epoch` is the revision of the route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AssignmentCell {
    pub model_id: u64,
    pub epoch: Epoch,
    pub arm: Ordinal,
    /// The time of the assignment, rounded down to a second.
    pub at: LogTime,
    /// One of 256 groups of routing keys; unrelated to the cluster of nodes.
    pub cluster: u8,
}

impl AssignmentCell {
    /// Depends only on the id, so a reward finds the cell of its request. `None` if no rollout assigned the
    /// version.
    pub fn new(decision: &Decision) -> Option<Self> {
        let (drawn, bucket) = decision.drawn.zip(decision.arm)?;
        let at = LogTime::from_micros((drawn.at_millis / 1_000).saturating_mul(1_000_000));
        Some(Self {
            model_id: decision.model_id,
            epoch: decision.epoch,
            arm: drawn.version,
            at,
            cluster: bucket.cluster(),
        })
    }
}

#[derive(Debug, Default)]
pub struct AssignmentCounts {
    fresh: Sharded<HashMap<AssignmentCell, u64>>,
    dropped: AtomicU64,
}

impl AssignmentCounts {
    pub(super) fn record(&self, decision: &Decision) {
        let (Some(cell), mut counts) = (AssignmentCell::new(decision), self.fresh.local()) else { return };
        if counts.len() < CELLS_MAX || counts.contains_key(&cell) {
            *counts.entry(cell).or_default() += 1;
        } else {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Number of requests that were left out.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Returns the counts since the last call.
    pub fn take(&self) -> BTreeMap<AssignmentCell, u64> {
        let mut all = BTreeMap::new();
        self.fresh
            .take_all()
            .into_iter()
            .flatten()
            .for_each(|(cell, count)| *all.entry(cell).or_default() += count);
        all
    }
}
