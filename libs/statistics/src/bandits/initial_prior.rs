//! Initial settings of a bandit, chosen by what is known about its rewards: the belief before the first
//! reward, and the width of UCB1's bound. Larger rewards are always better.

use super::prior::{NormalInverseGamma, RewardModel};
use crate::sums::Moments;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct InitialPrior {
    /// Type of the rewards, with the belief before the first one.
    pub model: RewardModel,
    /// Width of UCB1's bound, on the scale of the rewards.
    pub width: f64,
}

impl InitialPrior {
    /// Settings for successes and failures. All rates are equally likely.
    pub const CONVERSIONS: Self = Self { model: RewardModel::Bernoulli, width: 1.0 };

    /// Settings for numbers in a range. The belief is centred on its middle and covers the entire range.
    pub fn within(floor: f64, ceiling: f64) -> Self {
        let half = (ceiling - floor) / 2.0;
        Self { model: around(f64::midpoint(floor, ceiling), half * half), width: ceiling - floor }
    }

    /// Settings for any numbers. Nothing is known about them in advance, so the belief is centred on the mean
    /// of all arms so far, and an arm has to show that it differs. The bound is that of normal noise. The
    /// wider bound for a range would nearly double the regret.
    pub fn from_all_arms(rewards: &Moments) -> Self {
        let variance = rewards.variance().filter(|variance| *variance > 0.0).unwrap_or(1.0);
        Self { model: around(rewards.mean().unwrap_or(0.0), variance), width: variance.sqrt() }
    }
}

/// Belief with the weight of one observation.
fn around(mean: f64, variance: f64) -> RewardModel {
    RewardModel::GaussianUnknownNoise(NormalInverseGamma {
        mean,
        scale: variance,
        ..NormalInverseGamma::VAGUE
    })
}
