//! Decides when a bandit has a winner. The leading arm needs a high probability of being the best and a low
//! expected loss, and every arm that takes part needs enough rewards.
//!
//! The winner is then promoted by an ordinary rollout, not given all the traffic at once.

use super::ArmId;
use super::error::{BanditError, finite, share};
use super::policy::{Allocation, ArmEstimate};

/// Conditions for a winner, all of which must hold.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct StopCriteria {
    probability_best: f64,
    expected_loss: f64,
    samples_min: u64,
}

/// Result of the rule for an allocation.
#[derive(Debug, Clone, PartialEq)]
pub enum StopVerdict {
    Winner(ArmEstimate),
    /// There is no winner yet, for these reasons.
    Wait(Vec<UnmetCondition>),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum UnmetCondition {
    NoArms,
    /// This arm has too few rewards.
    Samples {
        arm: ArmId,
        have: u64,
        need: u64,
    },
    /// The leading arm is not probable enough to be the best.
    ProbabilityBest {
        arm: ArmId,
        /// Probability that the arm is the best.
        have: f64,
        /// Required probability.
        need: f64,
    },
    /// The arm leads only if all rewards are pooled. See [`super::periods`].
    LeadWithinPeriods {
        arm: ArmId,
        rival: ArmId,
    },
    /// The leading arm could still cost too much if it is not the best.
    ExpectedLoss {
        arm: ArmId,
        have: f64,
        /// Upper limit of the loss.
        below: f64,
    },
}

impl StopCriteria {
    /// `probability_best` is the required probability in 0 to 1, usually 0.95. `expected_loss` is the upper
    /// limit of the lost reward per request. `samples_min` is the number of rewards that every arm taking
    /// part needs.
    pub fn new(probability_best: f64, expected_loss: f64, samples_min: u64) -> Result<Self, BanditError> {
        Ok(Self {
            probability_best: share("the probability of being best at which to stop", probability_best)?,
            expected_loss: finite("the expected loss at which to stop", expected_loss)?,
            samples_min,
        })
    }

    /// Evaluates the arm that is most probably the best, or the first of them if several are equal.
    #[must_use]
    pub fn evaluate_stop(&self, allocation: &Allocation) -> StopVerdict {
        let mut unmet = Vec::new();
        let mut leading: Option<(&ArmEstimate, f64, f64)> = None;
        for estimate in &allocation.arms {
            let (Some(best), Some(loss)) = (estimate.probability_best, estimate.expected_loss) else {
                continue;
            };
            if estimate.samples < self.samples_min {
                let arm = estimate.arm;
                let have = estimate.samples;
                unmet.push(UnmetCondition::Samples { arm, have, need: self.samples_min });
            }
            if leading.is_none_or(|(_, highest, _)| best > highest) {
                leading = Some((estimate, best, loss));
            }
        }
        let Some((leader, best, loss)) = leading else {
            return StopVerdict::Wait(vec![UnmetCondition::NoArms]);
        };
        let arm = leader.arm;
        if best < self.probability_best {
            unmet.push(UnmetCondition::ProbabilityBest { arm, have: best, need: self.probability_best });
        }
        if loss >= self.expected_loss {
            unmet.push(UnmetCondition::ExpectedLoss { arm, have: loss, below: self.expected_loss });
        }
        if unmet.is_empty() { StopVerdict::Winner(*leader) } else { StopVerdict::Wait(unmet) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn estimate(arm: u32, best: Option<f64>, loss: f64, samples: u64) -> ArmEstimate {
        ArmEstimate {
            arm: ArmId(arm),
            probability_ppm: 0,
            posterior_mean: 0.0,
            posterior_deviation: 1.0,
            probability_best: best,
            expected_loss: best.map(|_| loss),
            samples,
        }
    }

    #[test]
    fn a_winner_is_sure_cheap_and_seen_often_enough() {
        let rule = StopCriteria::new(0.95, 0.01, 100).unwrap();
        let arms = vec![estimate(0, Some(0.03), 0.2, 100), estimate(1, Some(0.97), 0.001, 400)];
        let StopVerdict::Winner(winner) = rule.evaluate_stop(&Allocation { arms }) else {
            panic!("arm 1 has won")
        };
        assert_eq!(winner.arm, ArmId(1));
    }

    #[test]
    fn whatever_is_missing_is_named() {
        let rule = StopCriteria::new(0.95, 0.01, 100).unwrap();
        let arms = vec![
            estimate(0, Some(0.6), 0.02, 400),
            estimate(1, Some(0.4), 0.03, 99),
            estimate(2, None, 0.0, 5),
        ];
        assert_eq!(
            rule.evaluate_stop(&Allocation { arms }),
            StopVerdict::Wait(vec![
                UnmetCondition::Samples { arm: ArmId(1), have: 99, need: 100 },
                UnmetCondition::ProbabilityBest { arm: ArmId(0), have: 0.6, need: 0.95 },
                UnmetCondition::ExpectedLoss { arm: ArmId(0), have: 0.02, below: 0.01 },
            ])
        );
        let nobody = Allocation { arms: vec![estimate(2, None, 0.0, 5)] };
        assert_eq!(rule.evaluate_stop(&nobody), StopVerdict::Wait(vec![UnmetCondition::NoArms]));
    }
}
