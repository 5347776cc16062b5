//! Measures by which factor the share of a predicted class, or a mean score, has changed beyond chance.
//!
//! Days are keyed by their age, so 0 means the last 24 hours.

use std::collections::{BTreeMap, BTreeSet};

use crate::distribution::normal_upper_quantile;

/// The ages of the baseline's days: the same weekday in the last four weeks or, failing that, the previous six days.
pub const BASELINES: [&[u32]; 2] = [&[7, 14, 21, 28], &[1, 2, 3, 4, 5, 6]];
const ROWS_MIN: f64 = 50.0;
const FALSE_ALARM_RATE: f64 = 0.001;
/// If a class has fewer rows than this today or in the baseline, its interval is exact.
const APPROXIMATED_FROM: f64 = 10.0;

/// The values of some predictions. For a class, a value is 1 if it was predicted, and otherwise 0.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sums {
    pub rows: f64,
    pub sum: f64,
    pub squares: f64,
}

impl Sums {
    pub fn mean(self) -> f64 {
        self.sum / self.rows
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Change {
    /// The size of the rise or fall, as a factor of at least 1. It is 1 if chance explains the difference.
    pub factor: f64,
    pub current: Sums,
    pub baseline: Sums,
    /// The difference in standard errors.
    z_score: f64,
}

/// Returns the class whose share has changed most. `days` has each day's row count per class. `None` for too few rows.
pub fn change_of_classes(days: &BTreeMap<u32, BTreeMap<String, f64>>) -> Option<(&str, Change)> {
    let classes: BTreeSet<&String> = days.values().flat_map(BTreeMap::keys).collect();
    let changes = classes.iter().filter_map(|&class| {
        let sums = days.iter().map(|(age, counts)| {
            let sum = counts.get(class).copied().unwrap_or_default();
            (*age, Sums { rows: counts.values().sum(), sum, squares: sum })
        });
        let estimate = |sums: Sums| {
            // Half a row keeps the factor finite for a class that is new or gone.
            let count = sums.sum + 0.5;
            let relative_variance = 1.0 / count;
            (count / sums.rows, relative_variance)
        };
        let mut change = change(&sums.collect(), classes.len(), estimate)?;
        if change.current.sum.min(change.baseline.sum) < APPROXIMATED_FROM {
            change.factor = exact_factor(change.current, change.baseline, tail(classes.len()));
        }
        Some((class.as_str(), change))
    });
    changes.max_by(|(_, one), (_, other)| {
        one.factor.total_cmp(&other.factor).then(one.z_score.total_cmp(&other.z_score))
    })
}

/// The probability beyond each end of an interval, if the false alarm rate is divided among `tests` tests.
fn tail(tests: usize) -> f64 {
    FALSE_ALARM_RATE / 2.0 / tests as f64
}

/// The factor beyond chance, from the Clopper-Pearson interval for the smaller count's part of both counts. Its odds,
/// scaled by the rows, are the ratio of the two shares.
fn exact_factor(one: Sums, other: Sums, tail: f64) -> f64 {
    let (small, large) = if one.sum <= other.sum { (one, other) } else { (other, one) };
    let trials = small.sum + large.sum;
    let count = small.sum as u32;
    let unchanged = (small.rows / large.rows).ln();

    let upper = log_odds_at(count + 1, trials, tail);
    let lower = log_odds_at(count, trials, 1.0 - tail);
    (unchanged - upper).max(lower - unchanged).max(0.0).exp()
}

/// Bisects for the log odds of success at which fewer than `count` of the `trials` succeed with this `probability`.
fn log_odds_at(count: u32, trials: f64, probability: f64) -> f64 {
    let mut low = -50.0_f64;
    let mut high = 50.0_f64;
    for _ in 0..60 {
        let log_odds = f64::midpoint(low, high);
        let mut log_term = -trials * log_odds.exp().ln_1p();
        let mut sum = 0.0;
        for successes in (0..count).map(f64::from) {
            sum += log_term.exp();
            log_term += ((trials - successes) / (successes + 1.0)).ln() + log_odds;
        }
        *(if sum > probability { &mut low } else { &mut high }) = log_odds;
    }
    low
}

/// For a score that is never negative. `None` if rows are too few, or if all scores are 0.
pub fn change_of_mean(days: &BTreeMap<u32, Sums>) -> Option<Change> {
    // The mean of the scores, each weighted by itself, so that zeros do not lower it.
    let typical =
        days.values().map(|day| day.squares).sum::<f64>() / days.values().map(|day| day.sum).sum::<f64>();
    change(days, 1, |sums| {
        if sums.sum > 0.0 {
            let relative_variance = sums.squares / sums.sum.powi(2) - 1.0 / sums.rows;
            (sums.mean(), relative_variance.max(0.0))
        } else {
            // All scores are 0. Count half a typical score, as `change_of_classes` counts half a row.
            (0.5 * typical / sums.rows, 2.0)
        }
    })
}

/// Compares day 0 with the baseline on a log scale, and removes the part that chance could explain. If the mean has
/// tripled and chance explains a factor of 1.5, the result is 2. The false alarm rate is divided among `tests` tests.
/// `estimate` returns a mean and its squared relative standard error.
fn change(days: &BTreeMap<u32, Sums>, tests: usize, estimate: impl Fn(Sums) -> (f64, f64)) -> Option<Change> {
    let day = |age: &u32| days.get(age).copied().filter(|sums| sums.rows >= ROWS_MIN);
    let current = day(&0)?;
    let mut earlier = BASELINES
        .iter()
        .map(|ages| Vec::from_iter(ages.iter().filter_map(day)))
        .find(|days| !days.is_empty())?;
    earlier.sort_by(|one, other| one.mean().total_cmp(&other.mean()));
    // The highest or the lowest day may have been a holiday.
    let usual = if earlier.len() >= 3 { &earlier[1..earlier.len() - 1] } else { &earlier[..] };
    let baseline = usual.iter().fold(Sums::default(), |all, day| Sums {
        rows: all.rows + day.rows,
        sum: all.sum + day.sum,
        squares: all.squares + day.squares,
    });
    let (now, variance_now) = estimate(current);
    let (before, variance_before) = estimate(baseline);
    let distance = (now / before).ln().abs();
    let error = (variance_now + variance_before).sqrt();
    let by_chance = normal_upper_quantile(tail(tests)) * error;
    let factor = (distance - by_chance).max(0.0).exp();
    distance.is_finite().then_some(Change { factor, current, baseline, z_score: distance / error })
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// The share of checks above 1.3, with 0.5% of 50,000 rows flagged, 10% noise from day to day, weekends at 1.6 times
    /// the share, and one earlier holiday at 3 times.
    fn alarms(change: f64) -> f64 {
        let mut random = StdRng::seed_from_u64(7);
        let mut normal = || (0..12).map(|_| random.random::<f64>()).sum::<f64>() - 6.0;
        let fires = |check: &u32| {
            let days = (0..=28).map(|age| {
                let weekend = if (check + age) % 7 < 2 { 1.6 } else { 1.0 };
                let holiday = if age == 1 + check / 7 % 28 { 3.0 } else { 1.0 };
                let today = if age == 0 { change } else { 1.0 };
                let expected: f64 = 250.0 * weekend * holiday * today * (0.1 * normal()).exp();
                let flagged = (expected + expected.sqrt() * normal()).round();
                (age, BTreeMap::from([("fraud".to_owned(), flagged), ("ok".to_owned(), 50_000.0 - flagged)]))
            });
            change_of_classes(&days.collect()).unwrap().1.factor > 1.3
        };
        (0..4_000).filter(fires).count() as f64 / 4_000.0
    }

    #[test]
    fn a_doubled_share_is_found_and_weekends_and_a_holiday_raise_no_alarm() {
        let [unchanged, doubled] = [1.0, 2.0].map(alarms);
        println!("false alarms: {unchanged}; power: {doubled}");
        assert!(unchanged <= 0.01 && doubled >= 0.9);
    }

    /// The expected factors are from the quantiles of SciPy's beta distribution.
    #[test]
    fn a_rare_class_has_the_exact_interval() {
        for (now, before, rows_now, rows_before, expected) in [
            (0.0, 100.0, 2_000.0, 2_000.0, 11.56375),
            (60.0, 0.0, 2_000.0, 6_000.0, 20.23685),
            (9.0, 300.0, 5_000.0, 5_000.0, 11.77538),
            (3.0, 4.0, 1_000.0, 1_000.0, 1.00000),
            (8.0, 9.0, 100.0, 100_000.0, 127.33618),
            (1.0, 100_000_000.0, 1_000_000_000.0, 1_000_000_000.0, 9_294_856.611_43),
            (100_000_000.0, 0.0, 1_000_000_000.0, 2_000_000_000.0, 24_113_671.895_44),
        ] {
            let day = |count: f64, rows: f64| {
                BTreeMap::from([("a".to_owned(), count), ("b".to_owned(), rows - count)])
            };
            let days = BTreeMap::from([(0, day(now, rows_now)), (7, day(before, rows_before))]);
            let factor = change_of_classes(&days).unwrap().1.factor;
            assert!((factor / expected - 1.0).abs() < 1e-5, "{now} and {before}: {factor}");
        }
    }

    #[test]
    fn a_mean_that_rises_falls_or_vanishes_has_a_finite_factor() {
        let day = |score: f64| Sums { rows: 1_000.0, sum: 1_000.0 * score, squares: 1_000.0 * score * score };
        let factor = |now| change_of_mean(&BTreeMap::from([(0, day(now)), (1, day(0.25))])).unwrap().factor;
        assert_eq!([0.25, 0.5, 0.125].map(|now| (factor(now) * 100.0).round()), [100.0, 200.0, 200.0]);
        assert!((10.0..100.0).contains(&factor(0.0)));
        assert!(change_of_mean(&BTreeMap::from([(0, day(0.5))])).is_none());
    }
}
