//! Computes a bandit's traffic split for the next batch (period of time) from each arm's rewards, with an
//! estimate of each arm's value. The controller of a bandit calls it.

use std::collections::BTreeMap;

use super::ArmId;
use super::belief::Belief;
use super::discount::{ArmRewards, BatchNumber, Discount, Discounted};
use super::epsilon::{Epsilon, epsilon_greedy};
use super::error::{BanditError, finite};
use super::floor::Bounds;
use super::prior::RewardModel;
use super::thompson::{rank_arms, top_two_led};
use super::ucb::{ArmTotals, highest_takes_all, ucb1};
use crate::apportion::{PARTS_PER_MILLION, apportion};

/// Change of a probability that justifies publishing a new traffic split: 1 %.
pub const MOVED_PPM_MIN: u32 = 10_000;

/// Method by which traffic is divided among the arms.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Explore {
    /// Most traffic goes to the arm with the highest mean, and a share is spread evenly.
    EpsilonGreedy(Epsilon),
    /// All traffic goes to the arm with the highest upper confidence bound (UCB). With a discount this is the
    /// discounted UCB of Garivier and Moulines, where `alpha · √2` is the factor that they write as `2 B √ξ`.
    Ucb1 {
        /// Width of the confidence bound, 0 or more. Use 1 for rewards in 0 to 1.
        alpha: f64,
    },
    /// Each arm gets traffic in proportion to its probability of being the best.
    Thompson,
    /// A share goes to the best arm, and the rest to the second best.
    TopTwoThompson {
        /// Share of the best arm in 0 to 1, usually a half.
        leader: f64,
    },
}

/// Tolerance for converting a share to parts per million. Without it, floating-point error could make the result
/// round to one part too many or too few.
const ROUNDING_PPM: f64 = 1e-6;

#[derive(Debug, Clone, PartialEq)]
pub struct Policy {
    explore: Explore,
    model: RewardModel,
    discount: Discount,
    /// The floor and the ceiling of each arm's share of the traffic.
    bounds: Bounds,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ArmEstimate {
    pub arm: ArmId,
    /// Share of the traffic in parts per million.
    pub probability_ppm: u32,
    pub posterior_mean: f64,
    /// Standard deviation of the belief about the mean; infinite while nothing is known.
    pub posterior_deviation: f64,
    /// Probability that the arm is the best of those taking part; `None` if it does not take part.
    pub probability_best: Option<f64>,
    /// Expected loss per request if this arm were always chosen; `None` if it does not take part.
    pub expected_loss: Option<f64>,
    /// Number of rewards so far, without the discount.
    pub samples: u64,
}

/// All arms in order. Their parts per million sum to a million.
#[derive(Debug, Clone, PartialEq)]
pub struct Allocation {
    pub arms: Vec<ArmEstimate>,
}

impl Allocation {
    pub fn probabilities_ppm(&self) -> impl Iterator<Item = (ArmId, u32)> {
        self.arms.iter().map(|estimate| (estimate.arm, estimate.probability_ppm))
    }
}

/// Intermediate values of an arm.
struct Candidate {
    rewards: Discounted,
    belief: Belief,
    samples: u64,
    takes_part: bool,
}

impl Policy {
    /// Returns an error if the width of UCB is negative or NaN.
    pub fn new(
        explore: Explore,
        model: RewardModel,
        discount: Discount,
        bounds: Bounds,
    ) -> Result<Self, BanditError> {
        if let Explore::Ucb1 { alpha } = explore
            && finite("the width of a confidence bound", alpha)? < 0.0
        {
            return Err(BanditError::OutOfRange {
                what: "the width of a confidence bound",
                got: alpha,
                expected: "0 or more",
            });
        }
        Ok(Self { explore, model, discount, bounds })
    }

    /// Computes the allocation for the batch `now`.
    ///
    /// The arms are those of `rewards`. A new arm has no rewards and starts from the prior, and a removed one
    /// is missing. `takes_part` specifies which arms may get traffic. The others are quarantined: they get 0,
    /// need no floor, and keep their rewards. Returns an error if the bounds do not fit the number of arms
    /// taking part.
    pub fn publish(
        &self,
        rewards: &BTreeMap<ArmId, ArmRewards>,
        takes_part: impl Fn(ArmId) -> bool,
        now: BatchNumber,
    ) -> Result<Allocation, BanditError> {
        let mut candidates = Vec::with_capacity(rewards.len());
        for (arm, rewards) in rewards {
            let discounted = rewards.discounted(&self.discount, now)?;
            candidates.push(Candidate {
                belief: self.model.belief(*arm, &discounted)?,
                rewards: discounted,
                samples: rewards.samples(),
                takes_part: takes_part(*arm),
            });
        }
        let taking_part: Vec<&Candidate> =
            candidates.iter().filter(|candidate| candidate.takes_part).collect();
        self.bounds.fit(taking_part.len())?;
        let beliefs: Vec<Belief> = taking_part.iter().map(|candidate| candidate.belief).collect();
        let rankings = rank_arms(&beliefs)?;
        let best: Vec<f64> = rankings.iter().map(|ranking| ranking.probability_best).collect();
        let wanted = self.spread(&taking_part, &best);
        let parts = self.parts_per_million(&wanted)?;

        let mut active_results = rankings.into_iter().zip(parts);
        let arms = rewards.keys().zip(&candidates).map(|(arm, candidate)| {
            let own = if candidate.takes_part { active_results.next() } else { None };
            ArmEstimate {
                arm: *arm,
                probability_ppm: own.map_or(0, |(_, parts)| parts),
                posterior_mean: candidate.belief.mean(),
                posterior_deviation: candidate.belief.deviation(),
                probability_best: own.map(|(ranking, _)| ranking.probability_best),
                expected_loss: own.map(|(ranking, _)| ranking.expected_loss),
                samples: candidate.samples,
            }
        });
        Ok(Allocation { arms: arms.collect() })
    }

    /// Returns each arm's traffic share before the floor and the ceiling are applied.
    fn spread(&self, arms: &[&Candidate], probabilities_best: &[f64]) -> Vec<f64> {
        match self.explore {
            Explore::Thompson => probabilities_best.to_vec(),
            Explore::TopTwoThompson { leader } => top_two_led(probabilities_best, leader),
            Explore::EpsilonGreedy(epsilon) => {
                let pulls: f64 = arms.iter().map(|arm| arm.rewards.count()).sum();
                if pulls == 0.0 {
                    return vec![1.0 / arms.len() as f64; arms.len()];
                }
                let means: Vec<f64> = arms.iter().map(|arm| arm.belief.mean()).collect();
                epsilon_greedy(&means, epsilon.after(pulls))
            }
            Explore::Ucb1 { alpha } => {
                let earned: Vec<ArmTotals> = arms
                    .iter()
                    .map(|arm| ArmTotals { count: arm.rewards.count(), sum: arm.rewards.sum() })
                    .collect();
                highest_takes_all(&ucb1(&earned, alpha))
            }
        }
    }

    /// Gives every arm its floor first and then divides the rest, so that rounding never takes an arm below the
    /// floor. Parts that exceed the ceiling through rounding go to the first arms that are below it.
    fn parts_per_million(&self, wanted: &[f64]) -> Result<Vec<u32>, BanditError> {
        let wrapped: Vec<Option<f64>> = wanted.iter().copied().map(Some).collect();
        let bounded = self.bounds.apply(&wrapped)?;
        let total = f64::from(PARTS_PER_MILLION);
        let arms = bounded.len() as u32;
        let floor =
            ((self.bounds.floor() * total - ROUNDING_PPM).ceil() as u32).min(PARTS_PER_MILLION / arms);
        let ceiling = ((self.bounds.ceiling() * total + ROUNDING_PPM).floor() as u32)
            .max(PARTS_PER_MILLION.div_ceil(arms));

        let above: Vec<f64> =
            bounded.iter().map(|share| (share - f64::from(floor) / total).max(0.0)).collect();
        let rest = PARTS_PER_MILLION - floor * arms;
        let mut parts = if above.iter().any(|share| *share > 0.0) {
            apportion(&above, rest)?
        } else {
            apportion(&vec![1.0; bounded.len()], rest)?
        };
        let mut excess = 0;
        for part in &mut parts {
            *part += floor;
            excess += part.saturating_sub(ceiling);
            *part = (*part).min(ceiling);
        }
        for part in &mut parts {
            let capacity = (ceiling - *part).min(excess);
            *part += capacity;
            excess -= capacity;
        }
        Ok(parts)
    }
}

/// Whether new probabilities justify a new traffic split. One of them must have changed by at least
/// [`MOVED_PPM_MIN`], or the set of arms with traffic must be different. A quarantined arm must lose its
/// traffic at once, even if that was only its floor.
#[must_use]
pub fn should_publish(old: &[(ArmId, u32)], new: &[(ArmId, u32)]) -> bool {
    let served = |arms: &[(ArmId, u32)]| -> BTreeMap<ArmId, u32> {
        arms.iter().copied().filter(|(_, parts)| *parts > 0).collect()
    };
    let old = served(old);
    let new = served(new);
    if !old.keys().eq(new.keys()) {
        return true;
    }
    old.values().zip(new.values()).any(|(old, new)| old.abs_diff(*new) >= MOVED_PPM_MIN)
}
