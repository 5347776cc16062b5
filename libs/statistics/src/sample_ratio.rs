//! Checks whether each arm of an experiment got its intended share of the units, such as users. If not, units
//! are lost or duplicated, and no comparison of the arms is valid.
//!
//! All checks are made per stratum, a period with one traffic split: its counts are compared with its own
//! weights. Counts are distinct units (or their hash buckets), never requests.
//!
//! - [`SequentialSampleRatio`]: valid at every evaluation. Lindon & Malek, NeurIPS 2022, arXiv:2011.03567. If
//!   it counts errors instead of units, it tests whether an arm has more errors than its share of the
//!   traffic. It needs only two integers per arm, and works for any number of errors.
//! - [`leaks`]: an arm with a weight of 0 that got units proves a defect.

use crate::confidence::RunningPValue;
use crate::distribution::ln_gamma;
use crate::error::{InferenceError, positive};

/// Number of units in one stratum by arm, with the weights of that stratum. Weights are relative: 95 and 5
/// are equivalent to 0.95 and 0.05.
#[derive(Debug, Clone, PartialEq)]
pub struct StratumCounts {
    counts: Vec<u64>,
    /// Weights, scaled to a sum of 1.
    shares: Vec<f64>,
}

impl StratumCounts {
    /// Combines counts and weights, in the order of the arms. Weights must be finite and not negative, and at
    /// least one must be above 0.
    pub fn new(counts: Vec<u64>, weights: &[f64]) -> Result<Self, InferenceError> {
        if counts.len() != weights.len() {
            return Err(InferenceError::WrongLength {
                what: "the list of counts",
                got: counts.len(),
                expected: weights.len(),
            });
        }
        for weight in weights {
            if !(weight.is_finite() && *weight >= 0.0) {
                return Err(InferenceError::NotPositive { what: "an arm's weight", got: *weight });
            }
        }
        let total = positive("the sum of the weights", weights.iter().sum())?;
        Ok(Self { counts, shares: weights.iter().map(|weight| weight / total).collect() })
    }

    /// Number of units in all arms.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.counts.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Number of units by arm.
    #[must_use]
    pub fn counts(&self) -> &[u64] {
        &self.counts
    }
}

/// Counts and shares of the arms with a weight above 0.
fn active_arms(stratum: &StratumCounts) -> impl Iterator<Item = (u64, f64)> {
    stratum
        .counts
        .iter()
        .zip(&stratum.shares)
        .filter(|(_, share)| **share > 0.0)
        .map(|(count, share)| (*count, *share))
}

/// An arm that got units while its weight was 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leak {
    pub stratum: usize,
    pub arm: usize,
    pub units: u64,
}

#[must_use]
pub fn leaks(strata: &[StratumCounts]) -> Vec<Leak> {
    let mut leaks = Vec::new();
    for (stratum, counts) in strata.iter().enumerate() {
        for (arm, (units, share)) in counts.counts.iter().zip(&counts.shares).enumerate() {
            if *share == 0.0 && *units > 0 {
                leaks.push(Leak { stratum, arm, units: *units });
            }
        }
    }
    leaks
}

/// The test that is valid at every evaluation. Its null hypothesis is that the arms' true shares equal their weights.
/// The alternative draws the shares from a Dirichlet prior around the weights, which is as strong as
/// `concentration` observed units. The evidence depends only on cumulative
/// counts. The evidence of several strata is multiplied.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SequentialSampleRatio {
    concentration: f64,
}

impl SequentialSampleRatio {
    /// Sensitive to small deviations of many units. Used for sample ratios.
    pub const DEFAULT: Self = Self { concentration: 10_000.0 };

    /// A higher concentration is more sensitive to small deviations. The test is valid for any value.
    pub fn new(concentration: f64) -> Result<Self, InferenceError> {
        Ok(Self { concentration: positive("the concentration of the prior", concentration)? })
    }

    /// Logarithm of the Bayes factor against "the ratio is right". Infinite if a unit is in an arm with a
    /// weight of 0.
    #[must_use]
    pub fn log_evidence(&self, strata: &[StratumCounts]) -> f64 {
        if !leaks(strata).is_empty() {
            return f64::INFINITY;
        }
        strata.iter().map(|stratum| self.log_evidence_of(stratum)).sum()
    }

    fn log_evidence_of(&self, stratum: &StratumCounts) -> f64 {
        let total = stratum.total() as f64;
        let mut log = ln_gamma(self.concentration) - ln_gamma(self.concentration + total);
        for (count, share) in active_arms(stratum) {
            let prior = self.concentration * share;
            log += ln_gamma(prior + count as f64) - ln_gamma(prior) - count as f64 * share.ln();
        }
        log
    }

    /// Smallest p-value of all evaluations, including this one. `before` is the result of the previous
    /// evaluation.
    #[must_use]
    pub fn evaluate(&self, strata: &[StratumCounts], before: RunningPValue) -> RunningPValue {
        before.after((-self.log_evidence(strata)).exp())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stratum(counts: &[u64], weights: &[f64]) -> StratumCounts {
        StratumCounts::new(counts.to_vec(), weights).unwrap()
    }

    #[test]
    fn a_unit_in_an_arm_of_weight_zero_is_a_leak_and_beyond_doubt() {
        let strata = [stratum(&[90, 10], &[0.9, 0.1]), stratum(&[100, 1], &[1.0, 0.0])];
        assert_eq!(leaks(&strata), [Leak { stratum: 1, arm: 1, units: 1 }]);
        let p = SequentialSampleRatio::DEFAULT.evaluate(&strata, RunningPValue::default());
        assert_eq!(p.get(), 0.0);
    }

    #[test]
    fn nothing_counted_raises_no_alarm() {
        let p = SequentialSampleRatio::DEFAULT.evaluate(&[], RunningPValue::default());
        assert_eq!(p.get(), 1.0);
    }

    #[test]
    fn weights_and_counts_that_do_not_fit_are_refused() {
        assert!(StratumCounts::new(vec![1], &[0.5, 0.5]).is_err());
        assert!(StratumCounts::new(vec![1, 2], &[0.0, 0.0]).is_err());
        assert!(StratumCounts::new(vec![1, 2], &[-1.0, 2.0]).is_err());
        assert!(StratumCounts::new(vec![1, 2], &[f64::NAN, 2.0]).is_err());
    }
}
