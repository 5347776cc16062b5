//! Defines how feedback processing looks up, in the replicated state, the arm that gets a decision's reward.
//!
//! "Log time" is the clock of the Raft log. A rollout's `missing` option sets the reward of requests that get no
//! feedback. Such a rollout has to know how many requests each arm has served, so every node counts them periodically.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::decision::Decision;
use starling_domain::{Epoch, LogIndex, LogTime, MetricName, Ordinal};
use starling_serving::traffic::draw_counts::AssignmentCell;
use starling_statistics::sums::Fixed;

use super::deltas::DeltaCell;
use super::item::RewardInput;

pub trait ArmLookup: Send + Sync {
    /// Returns the arm that gets a decision's reward, with the rule for rewards. `metric` is `None` for the
    /// primary metric. `counted` estimates when the decision was made: it is the time of the last periodic request
    /// count before the decision, if that is known.
    fn credit_to(
        &self,
        decision: &Decision,
        metric: Option<&MetricName>,
        counted: Option<LogTime>,
    ) -> Result<Credit, NoCredit>;

    /// Returns the arms whose requests have to be counted periodically, because their rollout has the `missing`
    /// option. `since` is the time of the last count.
    fn counted_arms(&self, since: LogTime) -> Vec<CountedArm>;

    /// The longest `missing.after` of a running experiment.
    fn longest_wait(&self) -> Duration {
        Duration::ZERO
    }

    /// Takes a group of requests that were randomly assigned to one arm, and returns the key under which an A/B test
    /// with the `missing` option counts them. Returns `None` if no such test counts them.
    fn cell_of_assignment(&self, _: &AssignmentCell) -> Option<DeltaCell> {
        None
    }
}

/// An arm of an active rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CountedArm {
    pub rollout: Arc<str>,
    /// Log entry at which this run of the rollout started; also its first epoch.
    pub started_at: LogIndex,
    pub model_id: u64,
    pub arm: Ordinal,
    /// Newest epoch of the rollout.
    pub epoch: Epoch,
    /// Slice of log time that the predictions since the last count belong to.
    pub slice: u32,
}

/// The arm that gets a reward, and the rule for it.
#[derive(Debug, Clone, PartialEq)]
pub struct Credit {
    pub rollout: Arc<str>,
    /// Log entry at which this run of the rollout started.
    pub started_at: LogIndex,
    pub arm: Ordinal,
    /// The epoch in which the decision was made. A bandit may use any epoch of the same run.
    pub epoch: Epoch,
    /// Slice of log time that the reward belongs to.
    pub slice: u32,
    /// Number of the metric in the rollout's plan.
    pub metric: u8,
    /// Whether rewards are summed separately for each hash bucket of units, which the variance estimate needs.
    pub clustered: bool,
    /// Set in an A/B test with the `missing` option: after this time the request counts as unrewarded. Such a test
    /// groups a request by the unit that was used to assign its arm, and ignores a unit that the feedback names.
    pub closes_at: Option<LogTime>,
    /// The rollout has the `missing` option, so the reward may count only if its request was counted too.
    pub needs_request: bool,
    pub rule: Arc<RewardRule>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoCredit {
    /// No rollout learns from the decision.
    NotInExperiment(String),
    /// The decision cannot have been made.
    Unknown(String),
    /// The rollout does not know the epoch of the decision any more.
    Late(String),
    /// The rollout does not use this metric.
    NoSuchMetric(String),
}

/// Values that a rollout accepts as a reward.
#[derive(Debug, Clone, PartialEq)]
pub struct RewardRule {
    pub floor: Fixed,
    pub ceiling: Fixed,
    /// Only `floor` and `ceiling` are accepted, and nothing between.
    pub only_bounds: bool,
    /// The reward that each label stands for.
    pub labels: BTreeMap<String, Fixed>,
}

/// Reason why feedback contains no reward.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoReward {
    /// The feedback is invalid for any rollout.
    #[error("{0}")]
    Invalid(String),
    /// This rollout does not accept the reward.
    #[error("{0}")]
    OutOfRange(String),
}

impl NoReward {
    /// For feedback without value, label or flag.
    pub fn empty() -> Self {
        Self::Invalid("there is no value, label or flag".to_owned())
    }
}

impl RewardRule {
    pub fn reward(&self, reward_input: &RewardInput) -> Result<Fixed, NoReward> {
        let reward = match reward_input {
            RewardInput::Nothing => return Err(NoReward::empty()),
            RewardInput::Flag(flag) => Fixed::from_bool(*flag),
            RewardInput::Label(label) => {
                let reward = self.reward_for_label(label)?;
                let with_label_value = |error| format!("the label counts for {reward}: {error}");
                return self
                    .within_bounds(reward)
                    .map_err(|error| NoReward::OutOfRange(with_label_value(error)));
            }
            RewardInput::Number(number) if !number.is_finite() => {
                return Err(NoReward::Invalid(format!("{number} is not a finite number")));
            }
            RewardInput::Number(number) => Fixed::from_f64(*number)
                .map_err(|_| NoReward::OutOfRange("the value is too large for a reward".to_owned()))?,
        };
        self.within_bounds(reward)
    }

    fn within_bounds(&self, reward: Fixed) -> Result<Fixed, NoReward> {
        if reward < self.floor || reward > self.ceiling {
            return Err(NoReward::OutOfRange(format!(
                "the value is not within {} to {}, which this rollout takes",
                self.floor, self.ceiling
            )));
        }
        if self.only_bounds && reward != self.floor && reward != self.ceiling {
            return Err(NoReward::OutOfRange(format!(
                "the value is neither {} nor {}, and this rollout takes nothing between",
                self.floor, self.ceiling
            )));
        }
        Ok(reward)
    }

    fn reward_for_label(&self, label: &str) -> Result<Fixed, NoReward> {
        if let Some(reward) = self.labels.get(label) {
            return Ok(*reward);
        }
        let known: Vec<&str> = self.labels.keys().take(10).map(String::as_str).collect();
        Err(NoReward::OutOfRange(if known.is_empty() {
            "the label has no reward value: this rollout names no labels; send a value".to_owned()
        } else {
            format!("the label is none of those that this rollout names: {}", known.join(", "))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(floor: f64, ceiling: f64, only_bounds: bool) -> RewardRule {
        let labels = [("cat", 1.0), ("dog", 0.25)];
        RewardRule {
            floor: Fixed::from_f64(floor).unwrap(),
            ceiling: Fixed::from_f64(ceiling).unwrap(),
            only_bounds,
            labels: labels.map(|(label, value)| (label.to_owned(), Fixed::from_f64(value).unwrap())).into(),
        }
    }

    #[test]
    fn numbers_flags_and_labels_become_rewards() {
        let rule = rule(0.0, 10.0, false);
        let reward = |reward_input| rule.reward(&reward_input).unwrap().to_f64();
        assert_eq!(reward(RewardInput::Number(2.5)), 2.5);
        assert_eq!(reward(RewardInput::Number(-0.0)), 0.0);
        assert_eq!((reward(RewardInput::Flag(true)), reward(RewardInput::Flag(false))), (1.0, 0.0));
        assert_eq!(
            (reward(RewardInput::Label("cat".into())), reward(RewardInput::Label("dog".into()))),
            (1.0, 0.25)
        );
    }

    #[test]
    fn what_is_no_reward_is_refused_with_the_reason() {
        let bounded = rule(0.0, 10.0, false);
        let refused = |reward_input| bounded.reward(&reward_input).unwrap_err().to_string();
        assert_eq!(refused(RewardInput::Number(f64::NAN)), "NaN is not a finite number");
        assert_eq!(refused(RewardInput::Number(f64::NEG_INFINITY)), "-inf is not a finite number");
        assert_eq!(
            refused(RewardInput::Number(10.5)),
            "the value is not within 0 to 10, which this rollout takes"
        );
        assert!(refused(RewardInput::Number(1e300)).contains("too large"));
        assert_eq!(refused(RewardInput::Nothing), "there is no value, label or flag");
        assert_eq!(
            refused(RewardInput::Label("cow".into())),
            "the label is none of those that this rollout names: cat, dog"
        );
        let conversion = rule(0.0, 1.0, true);
        assert_eq!(
            conversion.reward(&RewardInput::Number(0.5)).unwrap_err().to_string(),
            "the value is neither 0 nor 1, and this rollout takes nothing between"
        );
        assert!(matches!(conversion.reward(&RewardInput::Number(f64::NAN)), Err(NoReward::Invalid(_))));
        assert_eq!(
            conversion.reward(&RewardInput::Label("dog".into())).unwrap_err().to_string(),
            "the label counts for 0.25: the value is neither 0 nor 1, and this rollout takes nothing between"
        );
    }
}
