//! The confidence sequence of a success rate, or of the mean of bounded values, from their sum. It is exact
//! for any number of events, including none.
//!
//! A rate p stays in the interval as long as the beta-binomial martingale (arXiv:1810.08240, proposition 7)
//! for "the rate is p" is below 1 / α. The moment generating function of a value in [0, 1] with mean p is at
//! most that of a coin with rate p (Hoeffding, JASA 1963). So the sequence is also valid for means of such
//! values, but wider than necessary if they vary little.

use super::beta_binomial::BetaBinomialMixture;
use crate::error::{InferenceError, finite, positive};
use crate::quantity::{Alpha, Interval};
use crate::root::crossing;

/// The sequence. It is tightest at about the number of trials that it is tuned for.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BernoulliSequence {
    tuned_for: f64,
}

impl BernoulliSequence {
    /// Tuned for a hundred trials. With a hundred thousand trials, this is only a little wider than the best
    /// tuning. Tuning for more trials would make the interval useless for the first hundreds.
    pub const DEFAULT: Self = Self { tuned_for: 100.0 };

    /// `tuned_for` is the number of trials at which the interval is tightest. The interval is valid for any
    /// value.
    pub fn new(tuned_for: f64) -> Result<Self, InferenceError> {
        Ok(Self { tuned_for: positive("the number of trials to tune for", tuned_for)? })
    }

    /// Confidence interval of the rate after `successes` in `trials`.
    pub fn rate(&self, successes: u64, trials: u64, alpha: Alpha) -> Result<Interval, InferenceError> {
        self.effective_mean(successes as f64, trials as f64, alpha)
    }

    /// Confidence interval of the mean after values with the evidence of `n` independent ones, whose sum is
    /// `sum`. See [`Repetition`](crate::sums::Repetition).
    pub fn effective_mean(&self, sum: f64, n: f64, alpha: Alpha) -> Result<Interval, InferenceError> {
        if n == 0.0 {
            return Interval::new(0.0, 1.0);
        }
        finite("the sum of values between 0 and 1", sum)?;
        if !(0.0..=n).contains(&sum) {
            return Err(InferenceError::OutOfRange {
                what: "the sum of values between 0 and 1",
                got: sum,
                lower: 0.0,
                upper: n,
            });
        }
        let mean = sum / n;
        // Computing the evidence fails only for the rates 0 and 1, which then count as refuted.
        let excess =
            |p: f64| self.log_evidence(sum, n, p).map_or(f64::INFINITY, |log| log - alpha.log_threshold());
        let lower = if mean > 0.0 { crossing(mean, 0.0, excess) } else { 0.0 };
        let upper = if mean < 1.0 { crossing(mean, 1.0, excess) } else { 1.0 };
        Interval::new(lower.min(mean), upper.max(mean))
    }

    fn log_evidence(&self, sum: f64, n: f64, p: f64) -> Result<f64, InferenceError> {
        let spread = p * (1.0 - p);
        let mixture = BetaBinomialMixture::new(self.tuned_for * spread, Alpha::FIVE_PERCENT, p, 1.0 - p)?;
        Ok(mixture.log_evidence(sum - n * p, n * spread))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_seen_is_nothing_known() {
        let interval = BernoulliSequence::DEFAULT.rate(0, 0, Alpha::FIVE_PERCENT).unwrap();
        assert_eq!((interval.lower(), interval.upper()), (0.0, 1.0));
    }

    #[test]
    fn all_and_none_mirror_each_other() {
        let none = BernoulliSequence::DEFAULT.rate(0, 50, Alpha::FIVE_PERCENT).unwrap();
        let all = BernoulliSequence::DEFAULT.rate(50, 50, Alpha::FIVE_PERCENT).unwrap();
        assert_eq!(none.lower(), 0.0);
        assert_eq!(all.upper(), 1.0);
        assert!((none.upper() - (1.0 - all.lower())).abs() < 1e-9);
    }

    #[test]
    fn more_successes_than_trials_are_refused() {
        assert!(BernoulliSequence::DEFAULT.rate(3, 2, Alpha::FIVE_PERCENT).is_err());
        assert!(BernoulliSequence::DEFAULT.effective_mean(f64::NAN, 2.0, Alpha::FIVE_PERCENT).is_err());
    }
}
