//! Computes beliefs from sums, with conjugate priors for rates and means.
//!
//! - successes and failures: Beta;
//! - means: Normal-inverse-gamma, whose mean has Student's t distribution (Murphy 2007,
//!   "Conjugate Bayesian analysis of the Gaussian distribution").
//!
//! Discounted sums are fractions of observations, which all formulas accept.

use super::ArmId;
use super::belief::Belief;
use super::discount::Discounted;
use super::error::BanditError;

/// Rounding errors may put the mean of Bernoulli rewards this far below 0 or above 1.
const ROUNDING: f64 = 1e-9;

/// Belief about a mean and about the noise. `mean` has the weight of `strength` observations. The noise is
/// estimated as if `2 · shape` observations had a sum of squares of `2 · scale`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct NormalInverseGamma {
    /// Most likely mean.
    pub mean: f64,
    /// Number of observations that the mean is worth (κ), above 0.
    pub strength: f64,
    /// Half the degrees of freedom of the noise (α), 1 or more.
    pub shape: f64,
    /// Scale of the noise (β), above 0.
    pub scale: f64,
}

impl NormalInverseGamma {
    /// Weak prior with mean 0 and noise 1, worth one observation.
    pub const VAGUE: Self = Self { mean: 0.0, strength: 1.0, shape: 1.0, scale: 1.0 };

    /// Belief after `count` rewards with this mean and this sum of squares around it.
    #[must_use]
    pub fn after(&self, count: f64, mean: f64, squares_around_mean: f64) -> Self {
        let strength = self.strength + count;
        let deviation = mean - self.mean;
        Self {
            mean: self.mean + count / strength * deviation,
            strength,
            shape: self.shape + count / 2.0,
            scale: self.scale
                + squares_around_mean / 2.0
                + self.strength * count * deviation * deviation / (2.0 * strength),
        }
    }

    /// Belief about the mean alone.
    pub fn belief(&self) -> Result<Belief, BanditError> {
        let scale = (self.scale / (self.shape * self.strength)).sqrt();
        Belief::student(self.mean, scale, 2.0 * self.shape)
    }
}

/// Type of the rewards, with the belief before the first one.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum RewardModel {
    /// Successes and failures, or shares in 0 to 1. At first, all rates are equally likely.
    Bernoulli,
    /// Any numbers, with unknown noise.
    GaussianUnknownNoise(NormalInverseGamma),
}

impl RewardModel {
    /// Belief about an arm after its rewards.
    pub fn belief(&self, arm: ArmId, rewards: &Discounted) -> Result<Belief, BanditError> {
        let count = rewards.count();
        let sum = rewards.sum();
        match self {
            Self::Bernoulli => {
                let slack = ROUNDING * count.max(1.0);
                if sum < -slack || sum > count + slack {
                    return Err(BanditError::NotSuccesses { arm, sum, count });
                }
                let successes = sum.clamp(0.0, count);
                Belief::beta(1.0 + successes, 1.0 + count - successes)
            }
            Self::GaussianUnknownNoise(prior) => {
                let mean = rewards.mean().unwrap_or(prior.mean);
                prior.after(count, mean, rewards.squares_around_mean()).belief()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::discount::{ArmRewards, BatchNumber, Discount};
    use super::*;
    use crate::sums::{Fixed, Moments};

    fn rewards(values: &[f64]) -> Discounted {
        let mut arm = ArmRewards::default();
        for value in values {
            let mut sums = Moments::default();
            sums.observe(Fixed::from_f64(*value).unwrap()).unwrap();
            arm.add(BatchNumber(0), &sums).unwrap();
        }
        arm.discounted(&Discount::NONE, BatchNumber(0)).unwrap()
    }

    #[test]
    fn without_rewards_the_prior_is_believed() {
        let nothing = rewards(&[]);
        let beta = RewardModel::Bernoulli.belief(ArmId(0), &nothing).unwrap();
        assert_eq!(beta, Belief::beta(1.0, 1.0).unwrap());
        let student = RewardModel::GaussianUnknownNoise(NormalInverseGamma::VAGUE);
        assert_eq!(student.belief(ArmId(0), &nothing).unwrap(), Belief::student(0.0, 1.0, 2.0).unwrap());
    }

    #[test]
    fn shares_count_as_parts_of_successes_and_others_are_refused() {
        let model = RewardModel::Bernoulli;
        let belief = model.belief(ArmId(0), &rewards(&[1.0, 0.0, 0.25])).unwrap();
        assert_eq!(belief, Belief::beta(2.25, 2.75).unwrap());
        let refused = model.belief(ArmId(7), &rewards(&[1.0, 3.0])).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "the rewards of arm 7 sum to 4 over 2: each reward must be between 0 and 1"
        );
    }
}
