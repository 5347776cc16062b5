//! Clock of a measurement, which defines when it begins and ends.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::load::EndCondition;

const NEVER: u64 = u64::MAX;

/// All threads of a measurement share it. Times are offsets from `start`.
#[derive(Debug)]
pub(crate) struct RunClock {
    start: Instant,
    /// End of the warm-up.
    pub(crate) begin: Duration,
    /// Nanoseconds after `start`; `NEVER` until the end is known.
    end: AtomicU64,
    /// Responses until the measurement ends, or `NEVER` if it ends by time. Likewise for `failures_left`.
    answers_left: AtomicU64,
    failures_left: AtomicU64,
}

impl RunClock {
    pub(crate) fn new(start: Instant, warm_up: Duration, ending: EndCondition) -> Self {
        let (end, left) = match ending {
            EndCondition::After(duration) => (as_nanos(warm_up + duration), NEVER),
            EndCondition::Answers(answers) => (NEVER, answers),
        };
        Self { start, begin: warm_up, end: end.into(), answers_left: left.into(), failures_left: left.into() }
    }

    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn instant(&self, at: Duration) -> Instant {
        self.start + at
    }

    /// End of the measurement, as far as it is known.
    pub(crate) fn end(&self) -> Duration {
        Duration::from_nanos(self.end.load(Ordering::Relaxed))
    }

    pub(crate) fn is_over(&self, at: Duration) -> bool {
        at >= self.end()
    }

    pub(crate) fn is_measured(&self, at: Duration) -> bool {
        at >= self.begin && !self.is_over(at)
    }

    /// Ends the measurement now, unless it has already ended.
    pub(crate) fn stop(&self) {
        self.end.fetch_min(as_nanos(self.now()), Ordering::Relaxed);
    }

    /// Counts a response to a request of the measurement. The measurement ends when the requested number is
    /// reached.
    pub(crate) fn count_answer(&self) {
        self.count_down(&self.answers_left);
    }

    /// Counts a failure. The measurement also ends after as many failures as responses were requested, since
    /// there may be no responses at all.
    pub(crate) fn count_failure(&self) {
        self.count_down(&self.failures_left);
    }

    fn count_down(&self, left: &AtomicU64) {
        if left.load(Ordering::Relaxed) == NEVER {
            return;
        }
        let take_one = |left: u64| left.checked_sub(1);
        let before = left.try_update(Ordering::Relaxed, Ordering::Relaxed, take_one);
        if before == Ok(1) {
            self.stop();
        }
    }
}

fn as_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(NEVER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_is_what_follows_the_warm_up() {
        let second = Duration::from_secs(1);
        let clock = RunClock::new(Instant::now(), second, EndCondition::After(second));
        let measured =
            [0.5, 1.0, 1.5, 2.0].map(|seconds| clock.is_measured(Duration::from_secs_f64(seconds)));
        assert_eq!(measured, [false, true, true, false]);
    }

    #[test]
    fn a_run_ends_with_the_requested_number_of_responses() {
        let clock = RunClock::new(Instant::now(), Duration::ZERO, EndCondition::Answers(2));
        clock.count_answer();
        assert!(!clock.is_over(clock.now()));
        clock.count_answer();
        assert!(clock.is_over(clock.now()));
    }

    #[test]
    fn as_many_failures_end_it_too() {
        let clock = RunClock::new(Instant::now(), Duration::ZERO, EndCondition::Answers(2));
        clock.count_failure();
        clock.count_answer();
        assert!(!clock.is_over(clock.now()));
        clock.count_failure();
        assert!(clock.is_over(clock.now()));
    }

    #[test]
    fn stopping_never_moves_the_end_later() {
        let clock = RunClock::new(Instant::now(), Duration::ZERO, EndCondition::After(Duration::ZERO));
        clock.stop();
        assert_eq!(clock.end(), Duration::ZERO);
    }
}
