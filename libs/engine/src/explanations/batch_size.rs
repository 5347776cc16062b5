//! Finds the number of rows per call with which a Python model is explained.
//!
//! A call has a fixed cost that is often far larger than that of a row, so batches should be large. But requests
//! wait while a call runs, and a call that exceeds the version's `max_run_time` kills the process. So batches
//! start with one row, and grow for as long as the calls stay short.

use std::time::Duration;

const GROWTH: u32 = 4;
const ROWS_MAX: usize = 1 << 14;
/// A call is short if it takes at most twice the time of a single row, plus this margin.
const EXTRA_TIME_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GrowingBatch {
    /// Maximum number of rows of the next call.
    pub rows: usize,
    /// Rows of the largest call that has succeeded.
    proven_rows: usize,
    may_grow: bool,
}

impl GrowingBatch {
    pub(super) const FIRST: Self = Self { rows: 1, proven_rows: 1, may_grow: true };

    /// Longest time of a call after which batches still grow. Even if the time grows with the rows, the next
    /// call then takes at most half of `call_time_max`.
    pub(super) fn short_call(one_row: Duration, call_time_max: Duration) -> Duration {
        (one_row * 2 + EXTRA_TIME_MAX).min(call_time_max / (2 * GROWTH))
    }

    pub(super) fn proven_rows(self) -> usize {
        self.proven_rows
    }

    pub(super) fn succeeded(&mut self, rows: usize, was_short: bool) {
        self.proven_rows = self.proven_rows.max(rows);
        if was_short && self.may_grow {
            self.rows = self.rows.max(rows * GROWTH as usize).min(ROWS_MAX);
        }
    }

    /// Returns whether the size may have caused the failure, so that smaller calls are worth a try.
    pub(super) fn failed(&mut self, rows: usize) -> bool {
        let was_larger = rows > self.proven_rows;
        if was_larger {
            self.rows = self.proven_rows;
            self.may_grow = false;
        }
        was_larger
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size after many calls of a model with these costs in microseconds.
    fn settled(per_call: u64, per_row: u64, call_time_max: Duration) -> usize {
        let time = |rows: usize| Duration::from_micros(per_call + per_row * rows as u64);
        let mut size = GrowingBatch::FIRST;
        for _ in 0..20 {
            assert!(time(size.rows) < call_time_max);
            size.succeeded(size.rows, time(size.rows) <= GrowingBatch::short_call(time(1), call_time_max));
        }
        size.rows
    }

    #[test]
    fn batches_grow_while_calls_stay_short() {
        let usual = Duration::from_secs(30);
        assert_eq!(settled(15_000, 4, usual), ROWS_MAX);
        assert_eq!(settled(500_000, 4, usual), ROWS_MAX);
        assert_eq!(settled(0, 1_000, usual), 64);
        assert_eq!(settled(0, 1_000, Duration::from_millis(50)), 16);
    }

    #[test]
    fn a_model_that_refuses_a_larger_batch_keeps_the_last_size_that_worked() {
        let mut size = GrowingBatch::FIRST;
        size.succeeded(16, true);
        assert!(size.failed(64));
        size.succeeded(16, true);
        assert_eq!(size.rows, 16);
        assert!(!size.failed(16));
    }
}
