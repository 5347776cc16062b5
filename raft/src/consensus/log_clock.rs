//! Estimates the current *log time*: the cluster's monotonic time, which the leader stamps on each Raft log entry.
//! Every request for which a rollout assigns a version reads this clock, so it takes no lock.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use starling_domain::LogTime;

/// Takes the log time of the last applied entry, and adds the time that has passed on this node since then.
#[derive(Debug)]
pub(crate) struct LogClock {
    started: Instant,
    /// Log time at which this clock began, in microseconds. Negative if the clock is older than the log.
    log_time_at_begin: AtomicI64,
}

impl LogClock {
    /// `now` is the current log time.
    pub(crate) fn new(now: LogTime) -> Self {
        Self { started: Instant::now(), log_time_at_begin: AtomicI64::new(signed(now.as_micros())) }
    }

    /// Called when an entry of this log time was applied.
    pub(crate) fn set(&self, now: LogTime) {
        self.set_at(now, Instant::now());
    }

    fn set_at(&self, log_time: LogTime, now: Instant) {
        let at_begin = signed(log_time.as_micros()).saturating_sub(self.passed_until(now));
        self.log_time_at_begin.store(at_begin, Ordering::Relaxed);
    }

    pub(crate) fn at(&self, then: Instant) -> LogTime {
        let at_begin = self.log_time_at_begin.load(Ordering::Relaxed);
        LogTime::from_micros(at_begin.saturating_add(self.passed_until(then)).max(0).unsigned_abs())
    }

    fn passed_until(&self, then: Instant) -> i64 {
        i64::try_from(then.saturating_duration_since(self.started).as_micros()).unwrap_or(i64::MAX)
    }
}

fn signed(micros: u64) -> i64 {
    i64::try_from(micros).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn log_time_goes_on_from_the_last_entry_also_where_the_process_is_older_than_the_log() {
        let clock = LogClock::new(LogTime::from_micros(0));
        let after = |seconds| clock.started + Duration::from_secs(seconds);
        let seconds_at = |seconds| clock.at(after(seconds)).as_micros() / 1_000_000;
        assert_eq!(seconds_at(9), 9);
        clock.set_at(LogTime::from_micros(7_000_000), after(3_600));
        assert_eq!([seconds_at(3_600), seconds_at(3_660), seconds_at(3_595)], [7, 67, 2]);
        assert_eq!(seconds_at(60), 0, "before there was a log");
    }
}
