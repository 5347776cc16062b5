//! Checks the worked examples for gates and the sample ratio in design/internals/statistics.md.

use starling_statistics::confidence::{
    BernoulliSequence, RunningPValue, largest_value_bounds_from, quantile_ranks,
};
use starling_statistics::sample_ratio::{SequentialSampleRatio, StratumCounts};
use starling_statistics::{Alpha, Probability};

/// Interval in hundredths of a percent.
fn rate(events: u64, trials: u64) -> (u32, u32) {
    let interval = BernoulliSequence::DEFAULT.rate(events, trials, Alpha::FIVE_PERCENT).unwrap();
    let hundredths = |rate: f64| (rate * 10_000.0).round() as u32;
    (hundredths(interval.lower()), hundredths(interval.upper()))
}

#[test]
fn error_rates_of_a_canary() {
    assert_eq!(rate(3, 3).0, 305);
    assert_eq!(rate(2, 1_000), (0, 102));
    assert_eq!(rate(4, 2_000), (1, 74));
    let passes_from = (1..).find(|requests| {
        BernoulliSequence::DEFAULT.rate(0, *requests, Alpha::FIVE_PERCENT).unwrap().upper() < 0.01
    });
    assert_eq!(passes_from, Some(338));
}

#[test]
fn agreement_of_a_shadow() {
    assert_eq!(rate(992, 1_000), (9_794, 9_986));
    assert_eq!(rate(4_950, 5_000), (9_842, 9_944));
}

#[test]
fn latencies_of_blue_and_green() {
    let p99 = Probability::new(0.99).unwrap();
    let quarter = Alpha::FIVE_PERCENT.share(0.25);
    let blue = quantile_ranks(2_000, p99, quarter, 2_000.0).unwrap();
    assert_eq!((blue.lower, blue.upper), (Some(1_963), Some(1_994)));
    let green = quantile_ranks(500, p99, quarter, 2_000.0).unwrap();
    assert_eq!((green.lower, green.upper), (Some(485), None));
    assert_eq!(largest_value_bounds_from(p99, quarter), Some(437));
}

#[test]
fn sample_ratios_of_an_ab_test() {
    let p_value = |counts: [u64; 2]| {
        let units = [StratumCounts::new(counts.to_vec(), &[0.5, 0.5]).unwrap()];
        SequentialSampleRatio::DEFAULT.evaluate(&units, RunningPValue::default()).get()
    };
    assert!((p_value([10_000, 9_600]) - 0.12).abs() < 0.005);
    assert!((p_value([10_000, 9_000]) - 6e-8).abs() < 0.5e-8);
}
