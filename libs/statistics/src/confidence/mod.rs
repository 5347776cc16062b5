//! Anytime-valid intervals and p-values: they hold at every evaluation, however often the data is checked and
//! whenever the test stops.
//!
//! | known data | method |
//! |---|---|
//! | an effect and its variance, from 100 observations per arm on | [`AsymptoticSequence`] |
//! | successes in any number of trials, or the mean of bounded values | [`BernoulliSequence`] |
//! | a quantile, by ranks | [`quantile_ranks`] |
//!
//! The level holds for one sequence of evaluations with one method. If you change the method on the way, or
//! take the better of two, give each method its [share](crate::Alpha::share) of the level.

mod asymptotic;
mod bernoulli;
mod beta_binomial;
mod quantile;

pub use asymptotic::AsymptoticSequence;
pub(crate) use asymptotic::InterimEstimate;
pub use bernoulli::BernoulliSequence;
pub use beta_binomial::BetaBinomialMixture;
pub use quantile::{RankInterval, largest_value_bounds_from, quantile_ranks};

use crate::quantity::Interval;

/// Result of an always-valid test at one evaluation.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SequentialResult {
    /// P-value of this evaluation alone. The smallest p-value of all evaluations is valid too, see
    /// [`RunningPValue`].
    pub p_value: f64,
    /// Confidence interval of the effect.
    pub interval: Interval,
}

/// Smallest p-value of all evaluations so far. It never rises, and is as valid as each of them. The caller
/// keeps it between evaluations.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RunningPValue(f64);

impl Default for RunningPValue {
    fn default() -> Self {
        Self(1.0)
    }
}

impl RunningPValue {
    /// Includes one more evaluation. NaN changes nothing.
    #[must_use]
    pub fn after(self, p_value: f64) -> Self {
        Self(self.0.min(p_value))
    }

    #[must_use]
    pub fn get(self) -> f64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_p_value_never_rises_and_ignores_what_is_none() {
        let p = RunningPValue::default().after(0.4).after(0.7).after(f64::NAN);
        assert_eq!(p.get(), 0.4);
    }
}
