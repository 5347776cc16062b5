//! Duration parsing, retry backoff, and the wall clock.

mod backoff;
pub mod duration;

use std::time::{Duration, UNIX_EPOCH};

pub use backoff::Backoff;

/// Time since 1970 by this machine's clock; zero if the clock shows an earlier time.
pub fn since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Like [`since_epoch`], in microseconds.
pub fn unix_micros() -> u64 {
    as_micros(since_epoch())
}

/// Saturates at `u64::MAX`.
#[inline]
pub fn as_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Saturates at `u64::MAX`.
#[inline]
pub fn as_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Saturates at `u64::MAX`.
#[inline]
pub fn as_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
