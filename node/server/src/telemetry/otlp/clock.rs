//! Converts monotonic times of this process to wall-clock times.

use std::time::Instant;

/// The current time on both clocks. It is read again for each export message, because the wall clock may be adjusted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    pub(super) now: Instant,
    pub(super) unix_nanos: u64,
}

impl Clock {
    pub(super) fn read() -> Self {
        Self {
            now: Instant::now(),
            unix_nanos: u64::try_from(starling_timing::since_epoch().as_nanos()).unwrap_or(u64::MAX),
        }
    }

    pub(super) fn unix_nanos_at(self, at: Instant) -> u64 {
        let ago = self.now.saturating_duration_since(at).as_nanos();
        self.unix_nanos.saturating_sub(u64::try_from(ago).unwrap_or(u64::MAX))
    }
}
