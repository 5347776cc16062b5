//! Decides when the Prometheus series of a version end, so that `/metrics` does not grow with past releases. Pure.

use std::time::{Duration, Instant};

use starling_domain::Ordinal;
use starling_raft::test_speedup::shortened;

use crate::routing::routing_table::RoutedModel;

/// Lets Prometheus scrape the last increments.
pub(super) const KEPT_FOR: Duration = Duration::from_mins(10);
pub(crate) const SWEEP_EVERY: Duration = Duration::from_mins(1);

/// The last change of a version's count, as far as sweeps have seen it. Requests pay nothing for it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LastChange {
    count: u64,
    at: Instant,
}

impl LastChange {
    pub(crate) fn new(at: Instant) -> Self {
        Self { count: 0, at }
    }

    /// Records the present count. Returns true if it has not changed for a while, and the route does not name the
    /// version.
    pub(crate) fn has_ended(
        &mut self,
        count: u64,
        model: &RoutedModel,
        ordinal: Ordinal,
        now: Instant,
    ) -> bool {
        if count != self.count {
            *self = Self { count, at: now };
        }
        let shadows = model.shadows.iter().map(|shadow| &shadow.version);
        let mut named = model.versions_in_route().chain(model.versions_in_next_route()).chain(shadows);
        now.duration_since(self.at) >= shortened(KEPT_FOR)
            && !named.any(|version| version.id.ordinal == ordinal)
    }
}
