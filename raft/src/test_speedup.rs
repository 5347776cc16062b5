//! The hidden setting `STARLING_TEST_SPEEDUP`, with which the project's tests wait less for background work.
//!
//! The setting shortens the pauses between background rounds and retries, and the retention of unused files. It never
//! shortens a timeout, Raft's timers or a duration that a user has set, so a busy machine does not look like a failure.

use std::num::NonZeroU32;
use std::sync::LazyLock;
use std::time::Duration;

/// With shorter pauses, rounds would keep a core busy.
const PAUSE_MIN: Duration = Duration::from_millis(100);

static SPEEDUP: LazyLock<NonZeroU32> = LazyLock::new(|| {
    let Ok(text) = std::env::var("STARLING_TEST_SPEEDUP") else { return NonZeroU32::MIN };
    text.parse().unwrap_or_else(|_| {
        tracing::warn!(text, "STARLING_TEST_SPEEDUP is not a whole number above 0, and is ignored");
        NonZeroU32::MIN
    })
});

/// The factor by which pauses are shorter; 1 outside tests.
pub fn speedup() -> NonZeroU32 {
    *SPEEDUP
}

/// Divides a pause by the speedup, but does not shorten it below `PAUSE_MIN`.
pub fn shortened(pause: Duration) -> Duration {
    (pause / speedup().get()).max(pause.min(PAUSE_MIN))
}
