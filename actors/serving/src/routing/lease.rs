//! The time until which a routing table counts as the newest one, stored in one atomic as a time of this
//! process's monotonic clock.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Times are stored relative to this one.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A table with a valid lease contains every entry that was committed before the lease was requested. Each
/// lease belongs to one table, so that a replaced table never counts as newer than it is.
#[derive(Debug, Default)]
pub struct Lease {
    /// Microseconds; 0 if there never was a lease.
    until: AtomicU64,
}

impl Lease {
    /// The lease for a newer table, which contains everything that this one has.
    pub fn inherited(&self) -> Self {
        Self { until: AtomicU64::new(self.until.load(Ordering::Acquire)) }
    }

    /// Extends the lease. It is never shortened.
    pub fn extend(&self, until: Instant) {
        self.until.fetch_max(micros(until), Ordering::AcqRel);
    }

    /// Whether the lease was valid when the request arrived.
    pub fn covers(&self, arrived: Instant) -> bool {
        micros(arrived) < self.until.load(Ordering::Acquire)
    }
}

fn micros(at: Instant) -> u64 {
    u64::try_from(at.saturating_duration_since(*ORIGIN).as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_lease_covers_what_arrives_before_it_runs_out() {
        let lease = Lease::default();
        let now = Instant::now();
        assert!(!lease.covers(now), "there is none to begin with");
        lease.extend(now + Duration::from_secs(5));
        assert!(lease.covers(now + Duration::from_millis(4_999)));
        assert!(!lease.covers(now + Duration::from_secs(5)));
        lease.extend(now + Duration::from_secs(1));
        assert!(lease.covers(now + Duration::from_secs(4)), "an answer that was overtaken shortens nothing");
    }

    #[test]
    fn a_table_that_was_replaced_gets_no_more_time() {
        let old = Lease::default();
        let now = Instant::now();
        old.extend(now + Duration::from_secs(1));
        let new = old.inherited();
        new.extend(now + Duration::from_secs(9));
        let later = now + Duration::from_secs(2);
        assert!(new.covers(later) && !old.covers(later));
    }
}
