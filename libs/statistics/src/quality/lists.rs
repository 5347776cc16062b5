//! The metrics of rankings. They use only the items that were returned, in their order, with linear gains.

use super::sample::Linearized;
use super::units::bessel;
use super::{Estimate, Measured, MetricValues, Task, Units};
use crate::sums::{ArmSums, Fixed, Stratum, stratified_effect};

/// The values of one request, in the order of the metrics of [`Task::Ranking`].
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ListScores(pub [f64; 3]);

/// A request whose version a rollout has drawn.
#[derive(Debug, Clone, Copy)]
pub struct DrawnList {
    pub scores: ListScores,
    /// Requests of one epoch were drawn with the same weights.
    pub epoch: u64,
    /// All requests of a routing key have the same one.
    pub cluster: u8,
}

impl ListScores {
    /// `items` has the rank and the gain of each returned item, the best rank first. No gain is negative, and a rank
    /// without an item has none. A request without any gain scores 0, because leaving it out would favour a version with
    /// fewer clicks.
    #[must_use]
    pub fn of(items: &[(usize, f64)], k: usize) -> Self {
        let counted = || items.iter().copied().take_while(|(rank, _)| *rank <= k);
        let Some((first, _)) = counted().find(|(_, gain)| *gain > 0.0) else { return Self::default() };
        let mut best = Vec::from_iter(items.iter().map(|(_, gain)| *gain));
        best.sort_unstable_by(|one, other| other.total_cmp(one));
        // Scaled, so that no sum overflows.
        let discounted = |(rank, gain): (usize, f64)| gain / best[0] / (rank as f64 + 1.0).log2();
        let ideal: f64 = (1..=k).zip(best.iter().copied()).map(discounted).sum();
        Self([counted().map(discounted).sum::<f64>() / ideal, 1.0 / first as f64, 1.0])
    }
}

/// The mean of each metric over the requests. Those of one unit must be adjacent.
#[must_use]
pub fn metrics(lists: &[ListScores], units: &Units) -> MetricValues {
    each_metric(|metric| {
        units.require(lists.len(), "labeled requests", |_| true)?;
        let Linearized { value, terms, .. } = Linearized::mean(lists.iter().map(|scores| scores.0[metric]));
        let (rows, count) = (lists.len(), units.len(lists.len()));
        let error = (units.squares(rows, |row| terms[row]) * bessel(count)).sqrt();
        Ok(Estimate::logit(value.clamp(0.0, 1.0), error, count))
    })
}

/// The candidate's metrics minus the baseline's, each on its own requests, within the epochs in which both were drawn.
#[must_use]
pub fn differences(baseline: &[DrawnList], candidate: &[DrawnList]) -> MetricValues {
    each_metric(|metric| {
        let sums = |lists: &[DrawnList]| {
            let mut sums = ArmSums::default();
            for DrawnList { scores, epoch, cluster } in lists {
                sums.observe(Stratum(*epoch), *cluster, Fixed::from_f64(scores.0[metric])?)?;
            }
            Ok(sums)
        };
        let effect = sums(baseline).and_then(|baseline| stratified_effect(&baseline, &sums(candidate)?));
        let effect = effect.map_err(|error| error.to_string())?;
        Ok(Estimate::normal(effect.estimate, effect.variance.sqrt(), -1.0, 1.0))
    })
}

fn each_metric(measure: impl Fn(usize) -> Measured) -> MetricValues {
    Task::Ranking.metrics().iter().enumerate().map(|(place, metric)| (*metric, measure(place))).collect()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::Alpha;
    use crate::quality::Metric;

    /// Users look at an item less often the lower it stands, and differ in how readily they click. With the chance `skill`,
    /// a ranker puts the one item that they want first.
    fn requests(random: &mut StdRng, skill: f64) -> Vec<DrawnList> {
        let mut lists = Vec::new();
        for _ in 0..300 {
            let (cluster, readiness) = (random.random(), random.random::<f64>());
            for _ in 0..random.random_range(1..8) {
                let place = if random.random_bool(skill) { 0 } else { random.random_range(0..10) };
                let gain = f64::from(random.random_bool(readiness / (place + 1) as f64));
                lists.push(DrawnList {
                    scores: ListScores::of(&[(place + 1, gain)], 10),
                    epoch: random.random_range(0..2),
                    cluster,
                });
            }
        }
        lists
    }

    #[test]
    fn an_erased_item_moves_no_other() {
        let whole = [(1, 0.0), (2, 0.0), (3, 1.0), (4, 3.0)];
        for k in 1..=4 {
            assert_eq!(ListScores::of(&whole[2..], k), ListScores::of(&whole, k));
        }
        assert_eq!(ListScores::of(&whole[2..3], 4), ListScores([0.5, 1.0 / 3.0, 1.0]));
    }

    #[test]
    fn live_traffic_shows_the_better_ranker_and_rarely_a_difference_between_equal_ones() {
        let is_better = |seed, skill| {
            let mut random = StdRng::seed_from_u64(seed);
            let found = differences(&requests(&mut random, 0.3), &requests(&mut random, skill));
            found[&Metric::Ndcg].as_ref().unwrap().interval(Alpha::FIVE_PERCENT).lower() > 0.0
        };
        assert!((0..200).filter(|seed| is_better(*seed, 0.3)).count() <= 10);
        assert!((0..20).filter(|seed| is_better(*seed, 0.6)).count() >= 19);
    }
}
