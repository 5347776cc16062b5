//! Estimates how many observations are needed until the difference of two means is nearly normal.
//!
//! The largest error of the central limit theorem comes from the skewness of the estimate (Hall, The
//! Bootstrap and Edgeworth Expansion, 1992, section 2.6). For a difference of means, the skewness is
//!
//! g = γ |1/n_a² - 1/n_b²| / (1/n_a + 1/n_b)^(3/2),
//!
//! where γ is the skewness of a single value. Between arms of equal size it cancels out. For a small arm next
//! to a large one it is that of the small arm. So if two percent of the units buy, or if amounts have a long
//! tail, a canary with five percent of the traffic needs thousands of observations, and an even test needs a
//! hundred.
//!
//! The third moment is estimated from the covariance between the clusters' sums and their sums of squares.
//! Both arms are used together, since a small one may not contain any value of the tail yet.
//! n_a and n_b are the numbers of observations in the two arms.

use super::arm::{ArmSums, CLUSTERS};
use super::moments::Moments;
use crate::error::InferenceError;

/// Largest accepted skewness of a difference. With it, the rate of false alarms stays below its level in
/// `tests/methods/simulations_means.rs`.
const SKEWNESS_MAX: f64 = 0.2;

/// Deviation of an arm's cluster from its expected share, over all strata.
#[derive(Clone, Copy, Default)]
struct Residual {
    sum: f64,
    squares: f64,
}

/// Number of observations that the smaller of two arms needs, given the skewness of the values so far. Only
/// strata with data of both arms count.
pub fn observations_needed(control: &ArmSums, arm: &ArmSums) -> Result<u64, InferenceError> {
    let strata = [control.strata()?, arm.strata()?];
    let mut counts = [0.0; 2];
    let mut squares = 0.0;
    let mut cluster_squares = 0.0;
    let mut third_moment_sum = 0.0;
    for (index, sums) in [control, arm].into_iter().enumerate() {
        let mut residuals = [Residual::default(); CLUSTERS];
        let other_arm_strata = &strata[1 - index];
        for (stratum, total) in &strata[index] {
            if !other_arm_strata.contains_key(stratum) {
                continue;
            }
            let count = total.count() as f64;
            let mean = total.sum() / count;
            let variance = squares_around(mean, total) / count;
            counts[index] += count;
            squares += variance * count;
            for (cluster, sums) in sums.clusters_of(*stratum) {
                let count = sums.count() as f64;
                let residual = &mut residuals[usize::from(cluster)];
                residual.sum += sums.sum() - mean * count;
                residual.squares += squares_around(mean, sums) - variance * count;
            }
        }

        cluster_squares += residuals.iter().map(|residual| residual.sum.powi(2)).sum::<f64>();
        third_moment_sum += residuals.iter().map(|residual| residual.sum * residual.squares).sum::<f64>();
    }

    let [n_a, n_b] = counts;
    if n_a == 0.0 || n_b == 0.0 || squares <= 0.0 {
        return Ok(0);
    }

    // Number of observations with the evidence of one independent observation.
    let design_effect = (cluster_squares / squares).max(1.0);
    let all = n_a + n_b;
    let value_skewness = third_moment_sum.abs() / (all * design_effect) / (squares / all).powf(1.5);
    let imbalance = (n_a.powi(-2) - n_b.powi(-2)).abs() / (n_a.recip() + n_b.recip()).powf(1.5);
    let difference_skewness = value_skewness * imbalance * design_effect.sqrt();

    // The skewness falls with the square root of the sample size, so halving it takes four times the observations.
    Ok((n_a.min(n_b) * (difference_skewness / SKEWNESS_MAX).powi(2)).ceil() as u64)
}

/// The sum of `(observation - point)²`.
fn squares_around(point: f64, sums: &Moments) -> f64 {
    let count = sums.count() as f64;
    let spread = sums.variance().map_or(0.0, |variance| variance * (count - 1.0));
    spread + sums.mean().map_or(0.0, |mean| count * (mean - point).powi(2))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::sums::{Fixed, Stratum};

    /// One in fifty units buys, and each unit sends `comes` requests.
    fn buyers(units: u64, comes: u64) -> ArmSums {
        let mut sums = ArmSums::default();
        let mut random = StdRng::seed_from_u64(units);
        for unit in 0..units {
            let cluster = random.random();
            for _ in 0..comes {
                sums.observe(Stratum(1), cluster, Fixed::from_bool(unit % 50 == 0)).unwrap();
            }
        }
        sums
    }

    #[test]
    fn the_skewness_of_one_value_determines_the_observations_that_a_small_arm_needs() {
        // The skewness of a coin with a rate of 2 % is 6.86, and (6.86 / 0.2)² = 1,176. The large arm reduces
        // that number a little.
        let needed = observations_needed(&buyers(38_000, 1), &buyers(2_000, 1)).unwrap();
        assert!((850..1_250).contains(&needed), "{needed}");
    }

    #[test]
    fn arms_of_equal_size_take_the_skewness_off_each_other() {
        assert_eq!(observations_needed(&buyers(5_000, 1), &buyers(5_000, 1)).unwrap(), 0);
    }

    #[test]
    fn a_unit_that_occurs_ten_times_counts_as_one_observation() {
        let once = observations_needed(&buyers(38_000, 1), &buyers(2_000, 1)).unwrap() as f64;
        let often = observations_needed(&buyers(38_000, 10), &buyers(2_000, 10)).unwrap() as f64;
        assert!((8.0..12.5).contains(&(often / once)), "{once} and {often}");
    }

    #[test]
    fn where_nothing_varies_nothing_is_skewed() {
        let mut same = ArmSums::default();
        (0..10).for_each(|cluster| same.observe(Stratum(1), cluster, Fixed::ONE).unwrap());
        assert_eq!(observations_needed(&same, &buyers(0, 1)).unwrap(), 0);
        assert_eq!(observations_needed(&same, &same).unwrap(), 0);
    }
}
