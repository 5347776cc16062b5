//! Decides when this node gives up a version whose instances keep ending. Pure: events and times are passed
//! in.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Time within which instances that ended are counted together.
const WINDOW: Duration = Duration::from_secs(60);
/// If this many instances end in a row, without an answered request in between, the version is given up.
const IN_A_ROW_MAX: usize = 5;
/// If this many instances end within the window, the version is given up even if it answers requests in
/// between. The limit is high, because some requests may be the cause, and others must not be refused for a
/// few of them.
const IN_WINDOW_MAX: usize = 20;

/// Recent times at which instances of a version died or had to be ended.
#[derive(Debug, Default)]
pub(crate) struct InstanceFailures {
    at: VecDeque<Instant>,
    in_a_row: usize,
}

impl InstanceFailures {
    /// Notes that an instance has ended. `last_answer` is the time of the version's latest answer. Returns
    /// true if the version must be given up.
    pub(crate) fn record(&mut self, now: Instant, last_answer: Option<Instant>) -> bool {
        if let (Some(previous), Some(answer)) = (self.at.back(), last_answer)
            && answer > *previous
        {
            self.in_a_row = 0;
        }
        self.at.push_back(now);
        while self.at.front().is_some_and(|first| now.saturating_duration_since(*first) > WINDOW) {
            self.at.pop_front();
        }
        self.in_a_row = (self.in_a_row + 1).min(self.at.len());
        self.in_a_row >= IN_A_ROW_MAX || self.at.len() >= IN_WINDOW_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the number of endings, one every `pause`, after which the version is given up.
    fn given_up_after(pause: Duration, answers_between: bool) -> Option<usize> {
        let began = Instant::now();
        let mut failures = InstanceFailures::default();
        (1..=100).find(|n| {
            let now = began + pause * *n as u32;
            let answered = answers_between.then(|| now - pause / 2);
            failures.record(now, answered)
        })
    }

    #[test]
    fn five_in_a_row_are_too_many() {
        assert_eq!(given_up_after(SECOND, false), Some(5));
        assert_eq!(given_up_after(10 * SECOND, false), Some(5));
    }

    #[test]
    fn with_answers_in_between_it_takes_twenty_within_a_minute() {
        assert_eq!(given_up_after(SECOND, true), Some(20));
        assert_eq!(given_up_after(4 * SECOND, true), None);
    }

    #[test]
    fn those_of_long_ago_do_not_count() {
        assert_eq!(given_up_after(20 * SECOND, false), None);
    }
}
