//! Keeps the latest `nodesWanted`, the cluster size that the leader recommends. Followers get it in the responses to
//! their reports, so every node can report it to an autoscaler, and a new leader continues from it.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_proto::peer::node_report::Scale;

/// A value is current for at least this long, which covers an election.
const CURRENT_FOR_MIN: Duration = Duration::from_secs(10);
/// Number of reports that may be missed before a value is no longer current.
const REPORTS_MISSED_MAX: u32 = 5;

/// The latest value, with the time at which this node computed or received it.
#[derive(Debug)]
pub struct LatestScale {
    latest: Mutex<Option<(Instant, Scale)>>,
    /// The age up to which the value is current, and so is the report of a node.
    pub current_for: Duration,
}

impl LatestScale {
    pub(super) fn new(report_interval: Duration) -> Self {
        Self {
            latest: Mutex::default(),
            current_for: (report_interval * REPORTS_MISSED_MAX).max(CURRENT_FOR_MIN),
        }
    }

    pub fn set(&self, scale: Scale) {
        *self.latest.lock() = Some((Instant::now(), scale));
    }

    /// Returns `None` if the number is unknown.
    pub fn current(&self) -> Option<Scale> {
        self.within(self.current_for)
    }

    /// Returns `None` if the latest value is older than `age_max`.
    pub fn within(&self, age_max: Duration) -> Option<Scale> {
        let (at, scale) = (*self.latest.lock())?;
        (at.elapsed() <= age_max).then_some(scale)
    }
}
