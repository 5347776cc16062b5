//! The metrics of rankings. They use only the items that were returned, in their order, with linear gains.
//! An item's gain is its relevance label.

use super::sample::Linearized;
use super::units::bessel;
use super::{Estimate, EstimateResult, Metric, MetricValues, Task, Units};
use crate::InferenceError;
use crate::sums::{ArmSums, Effect, Fixed, Stratum, stratified_difference};

/// The shares of labelled requests differ if they are this many standard errors apart.
const COVERAGE_ERRORS_MIN: f64 = 3.0;
/// The position of NDCG in [`ListScores::values`].
const NDCG_INDEX: usize = 0;
const ALL_GAINS: &str = "every returned item has a gain, so it cannot tell rankers apart; use `ndcg`";

/// The values of one request.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ListScores {
    /// NDCG, reciprocal rank and hit (0 or 1), in the order of the metrics of [`Task::Ranking`].
    pub values: [f64; 3],
    /// The discounted gains, before they are divided by those of the best order.
    dcg: f64,
    has_item_without_gain: bool,
}

/// A request that counts for one version of a comparison.
#[derive(Debug, Clone, Copy)]
pub struct AssignedList {
    /// `None` if its labels are missing or cannot be used.
    pub scores: Option<ListScores>,
    /// The version failed to serve the request, so it has no gain even if another version served it.
    pub has_failed: bool,
    /// The revision of the traffic split. Requests of one epoch were assigned with the same weights.
    pub epoch: u64,
    /// A hash of the request's unit.
    pub unit: u64,
}

/// Two rankers, each on its own requests. All pairs have the baseline first.
#[derive(Debug, Clone)]
pub struct ListComparison {
    pub metrics: [MetricValues; 2],
    pub differences: MetricValues,
    /// The numbers of measured requests, and of their units.
    pub requests: [u64; 2],
    pub units: [u64; 2],
    /// The number by which the discounted gains of both are divided.
    pub scale: f64,
    /// The share of served requests that have labels, if it differs between the versions.
    pub uneven_coverage: Option<[f64; 2]>,
}

impl ListScores {
    /// `items` has the rank and the gain of each returned item, the best rank first. No gain is negative, and a rank
    /// missing from `items` has a gain of 0. A request without any gain scores 0, because leaving it out would favour
    /// a version with fewer clicks.
    #[must_use]
    pub fn new(items: &[(usize, f64)], k: usize) -> Self {
        let top_k = || items.iter().copied().take_while(|(rank, _)| *rank <= k);
        let has_item_without_gain = items.iter().any(|(_, gain)| *gain == 0.0);
        let Some((first_hit_rank, _)) = top_k().find(|(_, gain)| *gain > 0.0) else {
            return Self { has_item_without_gain, ..Self::default() };
        };
        let mut sorted_gains = Vec::from_iter(items.iter().map(|(_, gain)| *gain));
        sorted_gains.sort_unstable_by(|one, other| other.total_cmp(one));
        // Gains are divided by the largest one, so that no sum overflows.
        let discounted = |(rank, gain): (usize, f64)| gain / sorted_gains[0] / (rank as f64 + 1.0).log2();
        let ideal: f64 = (1..=k).zip(sorted_gains.iter().copied()).map(discounted).sum();
        let own: f64 = top_k().map(discounted).sum();
        Self {
            values: [own / ideal, 1.0 / first_hit_rank as f64, 1.0],
            dcg: own * sorted_gains[0],
            has_item_without_gain,
        }
    }
}

/// The mean of each metric over the requests. The requests of one unit must be adjacent.
#[must_use]
pub fn metrics(lists: &[ListScores], units: &Units) -> MetricValues {
    each_metric(|metric| {
        units.require(lists.len(), "labeled requests", |_| true)?;
        let values = || lists.iter().map(|scores| scores.values[metric]);
        let Linearized { value, terms, .. } = Linearized::mean(values());
        let rows = lists.len();
        let count = units.len(lists.len());
        let error = (units.squares(rows, |row| terms[row]) * bessel(count)).sqrt();
        if !error.is_finite() {
            return Err("the numbers are too large".to_owned());
        }
        // `compare` divides the gains of all requests by one shared number, so its NDCG values can exceed 1.
        Ok(if values().any(|value| value > 1.0 + 1e-9) {
            Estimate::normal(value, error, 0.0, f64::MAX)
        } else {
            Estimate::logit(value.clamp(0.0, 1.0), error, 0.0, count)
        })
    })
}

/// Compares within the epochs in which both versions were assigned traffic. NDCG's usual denominator depends on the
/// items returned, so a version could lower it by returning worse items. Both versions therefore share one
/// denominator, chosen so that the baseline's mean NDCG is unchanged.
#[must_use]
pub fn compare(sides: [&[AssignedList]; 2]) -> ListComparison {
    let mut measured = sides.map(scored_requests);
    let scale = shared_denominator(&measured[0]);
    for (_, scores) in measured.iter_mut().flatten() {
        scores.values[NDCG_INDEX] = scores.dcg / scale;
    }

    let all = || measured.iter().flatten().map(|(_, scores)| scores);
    let has_only_gains = all().any(|it| it.dcg > 0.0) && !all().any(|it| it.has_item_without_gain);
    let differences = each_metric(|metric| {
        if has_only_gains && Task::Ranking.metrics()[metric] != Metric::Ndcg {
            return Err(ALL_GAINS.to_owned());
        }
        let values =
            measured.each_ref().map(|side| side.iter().map(|(list, scores)| (list, scores.values[metric])));
        let Effect { estimate, variance, .. } = difference(values).map_err(|error| error.to_string())?;
        let most = if Task::Ranking.metrics()[metric] == Metric::Ndcg { f64::MAX } else { 1.0 };
        Ok(Estimate::normal(estimate, variance.sqrt(), -most, most))
    });

    let units = measured.each_ref().map(|side| Units::new(side.iter().map(|(list, _)| list.unit)));
    let side_metrics =
        |side: usize| metrics(&Vec::from_iter(measured[side].iter().map(|(_, it)| *it)), &units[side]);
    ListComparison {
        metrics: [0, 1].map(side_metrics),
        differences,
        requests: measured.each_ref().map(|side| side.len() as u64),
        units: [0, 1].map(|side| units[side].len(measured[side].len()) as u64),
        scale,
        uneven_coverage: uneven_coverage(sides),
    }
}

/// Pairs the requests with their scores, sorted by unit. Failed requests score 0, and unlabelled ones are skipped.
fn scored_requests(lists: &[AssignedList]) -> Vec<(AssignedList, ListScores)> {
    let mut scored = Vec::new();
    for list in lists {
        if list.has_failed {
            scored.push((*list, ListScores::default()));
        } else if let Some(scores) = list.scores {
            scored.push((*list, scores));
        }
    }
    scored.sort_by_key(|(list, _)| list.unit);
    scored
}

fn shared_denominator(baseline: &[(AssignedList, ListScores)]) -> f64 {
    let dcg: f64 = baseline.iter().map(|(_, scores)| scores.dcg).sum();
    let ndcg: f64 = baseline.iter().map(|(_, scores)| scores.values[NDCG_INDEX]).sum();
    if ndcg > 0.0 { dcg / ndcg } else { 1.0 }
}

/// Returns each version's share of labelled requests, if they differ significantly. That suggests a bias: users may
/// leave a bad list unrated, which then vanishes from its version's metrics.
fn uneven_coverage(sides: [&[AssignedList]; 2]) -> Option<[f64; 2]> {
    let labelled = sides.map(|lists| {
        lists.iter().filter(|list| !list.has_failed).map(|list| (list, f64::from(list.scores.is_some())))
    });
    let effect = difference(labelled.clone()).ok()?;
    (effect.estimate.abs() > COVERAGE_ERRORS_MIN * effect.variance.sqrt())
        .then(|| labelled.map(|side| Linearized::mean(side.map(|(_, value)| value)).value))
}

/// The candidate's mean value minus the baseline's, computed within each epoch and then averaged.
fn difference<'a>(
    sides: [impl Iterator<Item = (&'a AssignedList, f64)>; 2],
) -> Result<Effect, InferenceError> {
    let [baseline, candidate] = sides.map(|values| {
        let mut sums = ArmSums::default();
        for (list, value) in values {
            // Fibonacci hashing spreads the units over 256 clusters.
            let cluster = (list.unit.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8;
            sums.observe(Stratum(list.epoch), cluster, Fixed::from_f64(value)?)?;
        }
        Ok::<_, InferenceError>(sums)
    });
    stratified_difference(&baseline?, &candidate?)
}

fn each_metric(measure: impl Fn(usize) -> EstimateResult) -> MetricValues {
    Task::Ranking.metrics().iter().enumerate().map(|(index, metric)| (*metric, measure(index))).collect()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::Alpha;

    /// Users look at an item less often the lower it is ranked, and differ in how readily they click. With
    /// the chance `skill`, a ranker puts the one item that they want first.
    fn requests(random: &mut StdRng, skill: f64) -> Vec<AssignedList> {
        let mut lists = Vec::new();
        for _ in 0..300 {
            let unit = random.random();
            let readiness = random.random::<f64>();
            for _ in 0..random.random_range(1..8) {
                let index = if random.random_bool(skill) { 0 } else { random.random_range(0..10) };
                let gain = f64::from(random.random_bool(readiness / (index + 1) as f64));
                lists.push(AssignedList {
                    scores: Some(ListScores::new(&[(index + 1, gain)], 10)),
                    has_failed: false,
                    epoch: random.random_range(0..2),
                    unit,
                });
            }
        }
        lists
    }

    #[test]
    fn an_erased_item_moves_no_other() {
        let complete = [(1, 0.0), (2, 0.0), (3, 1.0), (4, 3.0)];
        for k in 1..=4 {
            assert_eq!(ListScores::new(&complete[2..], k).values, ListScores::new(&complete, k).values);
        }
        assert_eq!(ListScores::new(&complete[2..3], 4).values, [0.5, 1.0 / 3.0, 1.0]);
    }

    #[test]
    fn both_rankers_have_the_scale_of_the_baseline() {
        let rated = |stars: f64| {
            let scores = Some(ListScores::new(&[(1, stars), (2, stars)], 2));
            Vec::from_iter((0..30).map(|unit| AssignedList { scores, has_failed: false, epoch: 0, unit }))
        };
        for (stars, expected) in [(1.0, 0.25), (4.0, 1.0), (5.0, 1.25)] {
            let ListComparison { metrics, differences, .. } = compare([&rated(4.0), &rated(stars)]);
            let ndcg = |values: &MetricValues| values[&Metric::Ndcg].clone().unwrap().value;
            let found = [ndcg(&metrics[0]), ndcg(&metrics[1]), ndcg(&differences)];
            assert!(
                found.iter().zip([1.0, expected, expected - 1.0]).all(|(a, b)| (a - b).abs() < 1e-5),
                "{found:?}"
            );
            assert_eq!(differences[&Metric::HitRate], Err(ALL_GAINS.to_owned()));
        }
    }

    #[test]
    fn live_traffic_shows_the_better_ranker_and_rarely_a_difference_between_equal_ones() {
        let is_better = |seed, skill| {
            let mut random = StdRng::seed_from_u64(seed);
            let found = compare([&requests(&mut random, 0.3), &requests(&mut random, skill)]).differences;
            found[&Metric::Ndcg].as_ref().unwrap().interval(Alpha::FIVE_PERCENT).lower() > 0.0
        };
        assert!((0..200).filter(|seed| is_better(*seed, 0.3)).count() <= 10);
        assert!((0..20).filter(|seed| is_better(*seed, 0.6)).count() >= 19);
    }
}
