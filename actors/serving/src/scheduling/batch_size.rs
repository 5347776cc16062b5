//! Chooses the number of rows per run from the measured times of runs by size.

use std::time::Duration;

/// Largest size that is measured.
pub(crate) const ROWS_MAX: usize = 64;
/// Largest size that is measured for the native engine, which scores blocks of this many rows in the time of
/// one.
pub(crate) const NATIVE_ROWS_MAX: usize = 128;
/// Up to this time, a run delays other requests only slightly. Such runs are batched even if the measured gain is
/// small. The reason is that the weights are in the CPU caches during the measurement. Under real traffic they are
/// not, and a run of few rows then costs as much as one of many.
pub(crate) const SHORT_RUN: Duration = Duration::from_millis(2);
/// Among longer runs, the shortest one is chosen whose rows cost at most this many times the cheapest row:
/// every request in a run waits for all of it, and so do the requests behind it.
const LONG_RUN_ROW_COST_MAX: f64 = 1.2;
/// Among short runs, a row may cost this many times the cheapest row.
const SHORT_RUN_ROW_COST_MAX: f64 = 1.1;
/// Doubling a batch is worthwhile if it makes a row cheaper by 10%.
const WORTH_DOUBLING: f64 = 0.9;
/// After this many consecutive sizes without improvement, measuring stops. A single one may have been
/// disturbed.
const UNIMPROVED_SIZES_MAX: usize = 2;
/// Rows per run for models that fail on generated rows or are too slow to measure.
const UNMEASURED_ROWS: usize = 8;
/// Up to this many measured sizes (1, 2 and 4 rows) are too few to predict larger ones.
const UNINFORMATIVE_SIZES: usize = 3;

/// Measured times of runs of 1, 2, 4, … rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RunTimes {
    times: Vec<Duration>,
    /// Measuring stopped early, because time ran out or rows cannot be generated.
    cut_short: bool,
}

/// Rows per run, with the measured time of such a run if there is one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BatchSize {
    pub rows: usize,
    pub time: Option<Duration>,
}

impl RunTimes {
    /// Measures larger and larger sizes up to `rows_max`, for as long as they may be worthwhile. `measure`
    /// returns `None` when no time is left.
    pub(crate) fn measure(rows_max: usize, mut measure: impl FnMut(usize) -> Option<Duration>) -> Self {
        let mut times = Vec::new();
        let mut rows = 1;
        while rows <= rows_max {
            let Some(time) = measure(rows) else { return Self { times, cut_short: true } };
            times.push(time);
            rows *= 2;
            let measured = Self { times, cut_short: false };
            if time > SHORT_RUN && measured.unimproved_sizes() >= UNIMPROVED_SIZES_MAX {
                return measured;
            }
            times = measured.times;
        }
        Self { times, cut_short: false }
    }

    /// Combines two passes and keeps the shorter time for each size. A disturbance may last for several
    /// sizes, but is over in the next pass.
    pub(crate) fn merge_fastest(self, other: Self) -> Self {
        let (mut times, others) = if self.times.len() >= other.times.len() {
            (self.times, other.times)
        } else {
            (other.times, self.times)
        };
        for (time, other) in times.iter_mut().zip(others) {
            *time = other.min(*time);
        }
        Self { times, cut_short: self.cut_short && other.cut_short }
    }

    /// If a run of `rows` rows has failed, keeps only the smaller sizes. A failure of a single row changes nothing.
    pub(crate) fn with_failed_size(mut self, rows: Option<usize>) -> Self {
        if let Some(rows) = rows.filter(|rows| *rows > 1) {
            self.times.truncate(rows.ilog2() as usize);
            self.cut_short = false;
        }
        self
    }

    /// The times of a model that could not be measured.
    pub(crate) fn unknown() -> Self {
        Self { times: Vec::new(), cut_short: true }
    }

    /// Time of a run of one row; `None` if it could not be measured.
    pub(crate) fn one_row(&self) -> Option<Duration> {
        self.times.first().copied()
    }

    /// The largest size that was measured, with its time.
    pub(crate) fn largest(&self) -> Option<(usize, Duration)> {
        self.sizes().last()
    }

    /// Number of rows that should run together.
    pub(crate) fn best(&self) -> BatchSize {
        if self.cut_short && self.unimproved_sizes() == 0 && self.times.len() <= UNINFORMATIVE_SIZES {
            return BatchSize { rows: UNMEASURED_ROWS, time: None };
        }
        // If rows never get cheaper, sharing runs only makes requests wait.
        let rows =
            if self.rows_get_cheaper() { self.shortest_good_run().max(self.largest_short_run()) } else { 1 };
        BatchSize { rows, time: self.get(rows) }
    }

    /// Like [`Self::best`], for runs that must not take longer than [`SHORT_RUN`]; `None` if no smaller size
    /// than the best one is that short.
    pub(crate) fn best_short(&self) -> Option<BatchSize> {
        let best = self.best();
        if best.time.is_some_and(|time| time <= SHORT_RUN) {
            return Some(best);
        }
        let (rows, time) = self.sizes().filter(|(_, time)| *time <= SHORT_RUN).last()?;
        (rows < best.rows).then_some(BatchSize { rows, time: Some(time) })
    }

    /// Time of a run of `rows` rows, rounded up to the next measured size; `None` if it was not measured.
    pub(crate) fn get(&self, rows: usize) -> Option<Duration> {
        self.times.get(rows.max(1).next_power_of_two().trailing_zeros() as usize).copied()
    }

    fn sizes(&self) -> impl Iterator<Item = (usize, Duration)> {
        self.times.iter().enumerate().map(|(index, time)| (1 << index, *time))
    }

    fn cheapest_row(&self) -> f64 {
        self.sizes().map(|(rows, time)| per_row(rows, time)).fold(f64::INFINITY, f64::min)
    }

    fn rows_get_cheaper(&self) -> bool {
        self.one_row().is_some_and(|one| self.cheapest_row() <= one.as_secs_f64() * WORTH_DOUBLING)
    }

    /// Number of sizes that were measured after the last one that made rows clearly cheaper.
    fn unimproved_sizes(&self) -> usize {
        let mut best = f64::INFINITY;
        let mut unimproved = 0;
        for (rows, time) in self.sizes() {
            let row = per_row(rows, time);
            unimproved = if row <= best * WORTH_DOUBLING { 0 } else { unimproved + 1 };
            best = best.min(row);
        }
        unimproved
    }

    fn shortest_good_run(&self) -> usize {
        let good_enough = self.cheapest_row() * LONG_RUN_ROW_COST_MAX;
        self.sizes().find(|(rows, time)| per_row(*rows, *time) <= good_enough).map_or(1, |(rows, _)| rows)
    }

    /// The largest short run whose rows cost about as little as in the best short run.
    fn largest_short_run(&self) -> usize {
        let short = || self.sizes().filter(|(_, time)| *time <= SHORT_RUN);
        let best = short().map(|(rows, time)| per_row(rows, time)).fold(f64::INFINITY, f64::min);
        let good = short().filter(|(rows, time)| per_row(*rows, *time) <= best * SHORT_RUN_ROW_COST_MAX);
        good.last().map_or(1, |(rows, _)| rows)
    }
}

fn per_row(rows: usize, time: Duration) -> f64 {
    time.as_secs_f64() / rows as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Times of 1, 2, 4, … rows, after which no time is left.
    fn measured(micros: &[u64]) -> RunTimes {
        RunTimes::measure(ROWS_MAX, |rows| {
            micros.get(rows.trailing_zeros() as usize).map(|micros| Duration::from_micros(*micros))
        })
    }

    fn size(rows: usize, micros: u64) -> BatchSize {
        BatchSize { rows, time: Some(Duration::from_micros(micros)) }
    }

    #[test]
    fn the_largest_short_run_is_taken_whose_rows_cost_about_the_least() {
        for (micros, expected) in [
            // The cost per row is flat from 4 rows on, and a run of 64 rows is not short.
            (&[84, 87, 123, 241, 500, 1_010, 2_050][..], size(32, 1_010)),
            // Rows become more expensive once they no longer fit the caches.
            (&[84, 87, 123, 241, 560, 1_300, 2_800], size(8, 241)),
            // A single disturbed size does not stop the measurement.
            (&[84, 200, 123, 241, 500, 1_010, 2_050], size(32, 1_010)),
            // Rows become cheaper with each size.
            (&[30, 31, 32, 33, 35, 40, 50], size(64, 50)),
        ] {
            assert_eq!(measured(micros).best(), expected, "{micros:?}");
        }
    }

    #[test]
    fn of_long_runs_the_shortest_is_taken_whose_rows_cost_about_the_least() {
        for (micros, expected) in [
            (&[2_500, 5_000, 10_000][..], size(1, 2_500)),
            (&[2_500, 3_000, 4_000, 7_900, 15_800], size(4, 4_000)),
            // The savings beyond 16 rows are not worth runs of 33 ms.
            (&[2_800, 2_800, 3_000, 5_900, 9_300, 17_800, 32_900], size(16, 9_300)),
        ] {
            assert_eq!(measured(micros).best(), expected, "{micros:?}");
        }
    }

    #[test]
    fn a_model_that_gains_nothing_runs_one_row() {
        assert_eq!(measured(&[100, 200, 400, 800, 1_600, 3_200, 6_400]).best(), size(1, 100));
    }

    #[test]
    fn what_must_be_short_takes_the_largest_size_that_is() {
        let gains_further = measured(&[200, 210, 400, 700, 1_200, 2_100, 3_700]);
        assert_eq!(gains_further.best(), size(32, 2_100));
        assert_eq!(gains_further.best_short(), Some(size(16, 1_200)));
        assert_eq!(measured(&[30, 31, 32, 33, 35, 40, 50]).best_short(), Some(size(64, 50)));
        assert_eq!(measured(&[2_500, 5_000, 10_000]).best_short(), None);
    }

    #[test]
    fn without_time_to_measure_a_moderate_size_is_taken() {
        let moderate = BatchSize { rows: 8, time: None };
        assert_eq!(measured(&[]).best(), moderate);
        assert_eq!(RunTimes::unknown().best(), moderate);
        assert_eq!(measured(&[300_000]).best(), moderate);
        assert_eq!(measured(&[300_000]).one_row(), Some(Duration::from_millis(300)));
        assert_eq!(measured(&[100, 101, 102, 104, 108]).best(), size(16, 108));
    }

    #[test]
    fn measuring_ends_once_runs_are_long_and_bring_nothing() {
        let mut requested = Vec::new();
        let times = RunTimes::measure(ROWS_MAX, |rows| {
            requested.push(rows);
            Some(Duration::from_millis(rows as u64))
        });
        assert_eq!(requested, [1, 2, 4]);
        assert_eq!(times.best(), size(1, 1_000));
    }

    #[test]
    fn a_disturbed_pass_changes_nothing_if_another_was_not() {
        let undisturbed = measured(&[84, 87, 123, 241, 500, 1_010, 2_050]);
        let disturbed = measured(&[84, 87, 400, 900, 2_500, 5_000]);
        assert_eq!(disturbed.best(), size(2, 87));
        assert_eq!(disturbed.clone().merge_fastest(undisturbed.clone()), undisturbed);
        assert_eq!(undisturbed.clone().merge_fastest(disturbed), undisturbed);
        assert_eq!(undisturbed.clone().merge_fastest(RunTimes::unknown()), undisturbed);
    }

    #[test]
    fn a_size_in_between_takes_as_long_as_the_next_larger_one() {
        let times = measured(&[10, 20, 40]);
        let micros = [0, 1, 2, 3, 4, 5].map(|rows| times.get(rows).map(|time| time.as_micros()));
        assert_eq!(micros, [Some(10), Some(10), Some(20), Some(40), Some(40), None]);
    }

    #[test]
    fn a_size_that_has_failed_is_never_chosen() {
        let times = RunTimes::measure(ROWS_MAX, |rows| (rows < 4).then_some(Duration::from_millis(5)));
        assert_eq!(times.best().rows, UNMEASURED_ROWS);
        assert_eq!(times.with_failed_size(Some(4)).best().rows, 2);
    }
}
