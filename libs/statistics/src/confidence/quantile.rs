//! Computes the ranks that enclose a quantile at every evaluation. It is used for latencies, which have no
//! bound and no useful variance.
//!
//! The number of values at or below the p-quantile is binomial with rate p. The beta-binomial boundary
//! limits at all times how far that number deviates from n p (Howard & Ramdas, Bernoulli 2022,
//! arXiv:1906.09712). The values at the resulting ranks enclose the quantile.

use super::beta_binomial::BetaBinomialMixture;
use crate::error::{InferenceError, positive};
use crate::quantity::{Alpha, Probability};

/// Ranks that enclose a quantile, counted from 1 for the smallest value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RankInterval {
    /// The quantile is at or above the value with this rank; `None` if there is no lower bound yet.
    pub lower: Option<u64>,
    /// The quantile is at or below the value with this rank; `None` if there is no upper bound yet.
    pub upper: Option<u64>,
}

/// Ranks that enclose the `quantile` of `count` values. They are tightest at about `tuned_for` values.
/// `quantile` must be strictly between 0 and 1.
pub fn quantile_ranks(
    count: u64,
    quantile: Probability,
    alpha: Alpha,
    tuned_for: f64,
) -> Result<RankInterval, InferenceError> {
    let p = quantile.get();
    let spread = positive("the spread of a quantile's coin", p * (1.0 - p))?;
    let tuned_for = positive("the number of values to tune for", tuned_for)?;
    if count == 0 {
        return Ok(RankInterval { lower: None, upper: None });
    }
    let n = count as f64;
    let mixture = BetaBinomialMixture::new(tuned_for * spread, Alpha::FIVE_PERCENT, p, 1.0 - p)?;
    let fewest = n * p + mixture.bound_below(n * spread, alpha)?;
    let most = n * p + mixture.bound(n * spread, alpha)?;
    let lower = fewest.ceil().max(0.0) as u64;
    let upper = most.floor() as u64 + 1;
    Ok(RankInterval { lower: (lower >= 1).then_some(lower), upper: (upper <= count).then_some(upper) })
}

/// Number of values needed before the largest one is an upper bound of the `quantile` at every later evaluation.
/// All n values are below the quantile with a chance of pⁿ, and the largest value never decreases. `None` for
/// the quantile 1, which has no bound.
#[must_use]
pub fn largest_value_bounds_from(quantile: Probability, alpha: Alpha) -> Option<u64> {
    let p = quantile.get();
    if p >= 1.0 {
        return None;
    }
    if p <= 0.0 {
        return Some(1);
    }
    Some((alpha.log_threshold() / -p.ln()).ceil().max(1.0) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_values_bound_a_high_quantile_from_below_only() {
        let p99 = Probability::new(0.99).unwrap();
        let ranks = quantile_ranks(200, p99, Alpha::FIVE_PERCENT, 1000.0).unwrap();
        assert!(ranks.lower.unwrap() > 150 && ranks.upper.is_none(), "{ranks:?}");
        let ranks = quantile_ranks(100_000, p99, Alpha::FIVE_PERCENT, 1000.0).unwrap();
        let lower = ranks.lower.unwrap();
        let upper = ranks.upper.unwrap();
        assert!(98_700 < lower && lower < 99_000 && 99_000 < upper && upper < 99_300, "{ranks:?}");
    }

    #[test]
    fn the_largest_value_bounds_the_p99_from_about_three_hundred_values_on() {
        let p99 = Probability::new(0.99).unwrap();
        assert_eq!(largest_value_bounds_from(p99, Alpha::FIVE_PERCENT), Some(299));
        assert_eq!(largest_value_bounds_from(Probability::new(1.0).unwrap(), Alpha::FIVE_PERCENT), None);
    }
}
