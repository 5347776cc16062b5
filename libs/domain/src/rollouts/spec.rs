//! The plan of a rollout: its strategy, its gates, and the reaction to gates that fail or stay inconclusive.
//!
//! `V` identifies a version: a reference as users write it, an ordinal once the plan is accepted. Log time is the clock
//! that the entries of the Raft log carry.

use std::str::FromStr;

use serde::Serialize;

use super::super::routes::rules::Condition;
use super::super::routes::shadows::{Comparison, IGNORED_OUTPUTS_SINCE};
use super::super::{ArmName, FeatureLevel, MetricName, ModelName, Ordinal, PartsPerMillion};
use super::SECOND_FORMAT_SINCE;
use super::quality::GateMetric;
use crate::codec::{Decode, Encode};

pub const ARMS_MAX: usize = 32;
/// Maximum number of steps of one blue/green rollout or canary.
pub const STEPS_MAX: usize = 64;
/// Maximum number of gates of one rollout, and of one step.
pub const GATES_MAX: usize = 32;
pub const WEBHOOKS_MAX: usize = 8;
/// Maximum number of bytes in the URL of a webhook.
pub const WEBHOOK_BYTES_MAX: usize = 1_024;
pub const GUARDRAILS_MAX: usize = 16;
/// The default for [`Gate::window`].
pub const GATE_WINDOW: Millis = Millis::from_secs(300);
/// Maximum number of characters in the description of a rollout.
pub const DESCRIPTION_CHARACTERS_MAX: usize = 1_000;
/// Feature level from which a rollout can have a description.
pub const DESCRIPTION_SINCE: FeatureLevel = FeatureLevel::new(9);
/// Feature level from which a rollout can have [`GateTest::SimilarOutputs`].
pub const SIMILAR_OUTPUTS_SINCE: FeatureLevel = FeatureLevel::new(21);
/// Longest time that a rollout waits for anything: a year.
pub const WAIT_MAX: Millis = Millis(366 * 24 * 3_600 * 1_000);

/// A length of log time, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode, Serialize)]
#[serde(transparent)]
pub struct Millis(pub u64);

impl Millis {
    /// Converts to the unit of log time.
    pub const fn as_micros(self) -> u64 {
        self.0.saturating_mul(1_000)
    }

    pub const fn from_secs(seconds: u64) -> Self {
        Self(seconds.saturating_mul(1_000))
    }
}

/// A number in millionths. Rewards, ratios and margins are integers in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode, Serialize)]
#[serde(transparent)]
pub struct Micro(pub i64);

/// Human-readable text; empty if there is none.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode, Serialize)]
#[serde(transparent)]
pub struct Description(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDescription {
    #[error("has {0} characters, and {DESCRIPTION_CHARACTERS_MAX} is the limit")]
    TooLong(usize),
    #[error("has the control character {0:?}, and only line breaks are allowed")]
    ControlCharacter(char),
}

impl Description {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromStr for Description {
    type Err = InvalidDescription;

    fn from_str(text: &str) -> Result<Self, InvalidDescription> {
        let characters = text.chars().count();
        if characters > DESCRIPTION_CHARACTERS_MAX {
            return Err(InvalidDescription::TooLong(characters));
        }
        match text.chars().find(|character| character.is_control() && *character != '\n') {
            Some(character) => Err(InvalidDescription::ControlCharacter(character)),
            None => Ok(Self(text.to_owned())),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RolloutSpec<V = Ordinal> {
    pub model: ModelName,
    /// The stable version. It has all traffic when the rollout begins, and gets it back if the rollout fails.
    pub from: V,
    pub strategy: Strategy<V>,
    /// Gates that are checked all the time, also during a pause.
    pub gates: Vec<Gate>,
    pub on_failure: OnFailure,
    /// Applies if the gates stay inconclusive for `inconclusive_after`.
    pub on_inconclusive: OnInconclusive,
    /// Longest time for which gates may stay inconclusive, counted from the moment when the stage could end.
    pub inconclusive_after: Millis,
    /// If true, the stable version serves requests that the candidate fails.
    pub retry_on_stable: bool,
    /// Time between two checks by the leader.
    pub interval: Millis,
    /// URLs that are called on promotion, rollback and hold.
    pub webhooks: Vec<String>,
    /// The purpose of the rollout.
    #[serde(skip_serializing_if = "Description::is_empty")]
    pub description: Description,
    /// Inputs that a new version requires and the stable one does not.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub new_inputs: Vec<String>,
}

/// Reaction to a failed gate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum OnFailure {
    /// The stable version gets all traffic back.
    #[default]
    Rollback,
    /// Weights stay, and a user decides.
    Hold,
}

/// Reaction to inconclusive gates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum OnInconclusive {
    /// Weights stay, and a user decides.
    #[default]
    Hold,
    /// The stable version gets all traffic back.
    Rollback,
    /// The rollout continues as if the gates had passed.
    Promote,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Strategy<V = Ordinal> {
    /// Green is loaded and validated alongside blue, and gets the traffic in steps or at once. Blue stays
    /// loaded for a while.
    #[serde(rename_all = "camelCase")]
    BlueGreen {
        to: V,
        /// Copies of live traffic that green must handle before it gets any traffic.
        validate: Option<Validation>,
        /// Green's weights, in order; the last one is 100%.
        steps: Vec<PartsPerMillion>,
        /// Duration of each step.
        every: Millis,
        /// Time for which blue stays loaded after the last step.
        keep_warm: Millis,
    },
    /// The candidate gets a growing part of the traffic, with gates at every step.
    Canary {
        to: V,
        /// Steps in order; the last one has 100% of the weight.
        steps: Vec<CanaryStep>,
    },
    /// The candidate gets copies, and its responses reach no client.
    Shadow {
        to: V,
        validation: Validation,
    },
    /// Arms with fixed weights are compared, and the best one wins.
    AbTest(Experiment<V>),
    Bandit(Bandit<V>),
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Validation {
    /// Shortest duration.
    pub hold: Millis,
    /// Smallest number of copies that must be compared.
    pub min_requests: u64,
    /// Share of the requests matched by `when` that is copied.
    pub portion: PartsPerMillion,
    /// Conditions that must all hold; if empty, every request matches.
    pub when: Vec<Condition>,
    /// Rules by which two responses agree.
    pub comparison: Comparison,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CanaryStep {
    /// Weight of the candidate.
    pub weight: PartsPerMillion,
    /// Condition for the next step, in addition to the gates.
    pub pause: Pause,
    /// Gates of this step, in addition to the rollout's own.
    pub gates: Vec<Gate>,
}

/// Condition for the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Pause {
    /// A length of log time.
    For(Millis),
    /// Approval with `starling rollout promote`.
    UntilApproved,
}

/// A condition on the candidate that a rollout checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Gate {
    pub test: GateTest,
    /// With fewer samples the gate stays inconclusive.
    pub min_samples: u64,
    /// Probability of a wrong verdict, over all evaluations of one window together.
    pub alpha: PartsPerMillion,
    /// The gate evaluates the last requests within this time, or the entire stage if these are too few for a
    /// verdict. With [`WAIT_MAX`] it evaluates only the entire stage. Reward gates have no window.
    pub window: Millis,
}

/// The measure of a gate. It covers the candidate in the current stage, on all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum GateTest {
    ErrorRate {
        max: PartsPerMillion,
    },
    /// Share of requests that failed, compared with the stable version.
    ErrorRateDifference {
        /// Largest excess over the stable version's share.
        max: PartsPerMillion,
    },
    /// Quantile of the latency, divided by the stable version's.
    LatencyRatio {
        /// 990,000 is p99.
        quantile: PartsPerMillion,
        max_ratio: Micro,
    },
    /// Share of a shadow's responses that agree with the live ones.
    Agreement {
        min: PartsPerMillion,
    },
    /// Mean reward, compared with the stable version.
    RewardDifference {
        /// Largest shortfall below the stable version's mean.
        max_drop: Micro,
    },
    /// A metric of model quality, compared with the stable version on the same labelled rows of the entire
    /// run.
    Quality {
        metric: GateMetric,
        /// The most by which the candidate may be worse.
        margin: Micro,
    },
    /// Gross differences from the stable version's predictions. They hold the rollout, and never roll it back.
    SimilarOutputs,
}

impl GateTest {
    /// `None` unless the test limits errors.
    pub fn error_limit(&self) -> Option<PartsPerMillion> {
        match *self {
            Self::ErrorRate { max } | Self::ErrorRateDifference { max } => Some(max),
            _ => None,
        }
    }
}

/// A version inside an experiment.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Arm<V = Ordinal> {
    pub name: ArmName,
    /// Each arm has a different version.
    pub version: V,
    /// Weight at the start. The weights of all arms sum to 100%.
    pub weight: PartsPerMillion,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Reward {
    pub kind: RewardKind,
    /// If false, smaller values are better.
    pub higher_is_better: bool,
    /// Values of labels. Numbers count as they are, `true` as 1 and `false` as 0. A label that is not listed
    /// is refused.
    pub labels: Vec<(String, Micro)>,
    /// Value for decisions that get no reward; `None` ignores them.
    pub missing: Option<MissingReward>,
}

/// Value for a decision without a reward. A reward that comes later replaces it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MissingReward {
    /// Time without a reward after which the value counts.
    pub after: Millis,
    pub value: Micro,
}

impl Reward {
    /// A thousandth of the range of rewards: the loss per decision that a bandit accepts unless its plan sets
    /// another. `None` if rewards can be any number.
    pub fn negligible(&self) -> Option<Micro> {
        match self.kind {
            RewardKind::Conversion => Some(Micro(1_000)),
            RewardKind::Bounded { floor, ceiling } => {
                Some(Micro((ceiling.0.saturating_sub(floor.0) / 1_000).max(1)))
            }
            RewardKind::Unbounded => None,
        }
    }
}

/// Distribution of rewards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum RewardKind {
    /// 0 or 1.
    Conversion,
    /// Values within bounds; others are refused.
    Bounded {
        floor: Micro,
        ceiling: Micro,
    },
    Unbounded,
}

/// Correction of the error probability for several comparisons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Correction {
    /// Each comparison has the full error probability.
    None,
    /// The error probability is divided evenly.
    Bonferroni,
    /// Step-down (Holm 1979).
    #[default]
    Holm,
    /// Limits the rate of false discoveries (Benjamini and Hochberg 1995).
    BenjaminiHochberg,
}

/// A secondary metric that must not get worse.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Guardrail {
    /// Name of the metric in feedback.
    pub metric: MetricName,
    pub reward: Reward,
    /// Limit for how much worse than the control the metric may get.
    pub max_drop: MaxDrop,
    /// Probability of a wrong verdict, over all evaluations together.
    pub alpha: PartsPerMillion,
}

/// Limit for how much worse a metric may get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum MaxDrop {
    /// An amount in the metric's own unit.
    By(Micro),
    /// A share of the control's mean.
    Share(PartsPerMillion),
}

/// An A/B test. The control is `from`, and is one of the arms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Experiment<V = Ordinal> {
    /// All arms, including the control.
    pub arms: Vec<Arm<V>>,
    /// The primary metric.
    pub metric: Reward,
    /// Probability of a wrong verdict, over all evaluations together.
    pub alpha: PartsPerMillion,
    /// Correction for comparisons of several arms.
    pub correction: Correction,
    /// If true, the winner is promoted automatically; otherwise a user promotes it.
    pub decide_automatically: bool,
    /// Share of the traffic that takes part. The rest gets the stable version.
    pub enrolment: PartsPerMillion,
    /// Smallest number of rewards that every arm needs before a decision.
    pub min_rewards: u64,
    /// Time after which the test ends without a winner.
    pub max_duration: Millis,
    /// Metrics that must not get worse during the test.
    pub guardrails: Vec<Guardrail>,
}

/// A bandit: the weights of its arms follow their rewards. The stable version is one of the arms.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Bandit<V = Ordinal> {
    /// All arms, including the stable version.
    pub arms: Vec<Arm<V>>,
    pub policy: BanditPolicy,
    pub reward: Reward,
    /// Smallest weight of an arm.
    pub floor: PartsPerMillion,
    /// Time after which a reward counts half; `None` if rewards never age.
    pub half_life: Option<Millis>,
    /// Shortest time between two changes of the weights.
    pub publish_every: Millis,
    /// Share of the traffic that takes part. The rest gets the stable version.
    pub enrolment: PartsPerMillion,
    /// Condition under which the best arm gets all traffic; `None` if the bandit never stops.
    pub stop: Option<StopRule>,
}

/// Rule by which weights follow rewards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum BanditPolicy {
    /// Plays the best arm so far, and sometimes a random one.
    EpsilonGreedy {
        /// Share of random plays at the start.
        epsilon: PartsPerMillion,
        /// Number of rewards after which the share is halved; 0 if it stays constant.
        half_after: u64,
    },
    /// Upper confidence bounds (Auer, Cesa-Bianchi and Fischer 2002). The floor provides the exploration.
    Ucb1,
    /// Weights by the probability of being the best arm (Thompson 1933).
    Thompson,
    /// Thompson sampling with a challenger (Russo 2016).
    TopTwoThompson {
        /// Share of plays that go to the leader.
        leader: PartsPerMillion,
    },
}

/// Condition under which a bandit ends. All parts must hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StopRule {
    /// Smallest probability of being the best arm.
    pub probability_best: PartsPerMillion,
    /// Smallest number of rewards in every arm.
    pub min_rewards: u64,
    /// Largest expected loss per decision if the choice is wrong; `None` for no limit.
    pub expected_loss: Option<Micro>,
}

impl<V> RolloutSpec<V> {
    /// A plan in which all other fields have the defaults of manifests.
    pub fn new(model: ModelName, from: V, strategy: Strategy<V>) -> Self {
        Self {
            model,
            from,
            strategy,
            gates: Vec::new(),
            on_failure: OnFailure::default(),
            on_inconclusive: OnInconclusive::default(),
            inconclusive_after: Millis::from_secs(3_600),
            retry_on_stable: false,
            interval: Millis::from_secs(5),
            webhooks: Vec::new(),
            description: Description::default(),
            new_inputs: Vec::new(),
        }
    }

    /// Arms of an experiment; empty for strategies with one candidate.
    pub fn arms(&self) -> &[Arm<V>] {
        match &self.strategy {
            Strategy::AbTest(experiment) => &experiment.arms,
            Strategy::Bandit(bandit) => &bandit.arms,
            Strategy::BlueGreen { .. } | Strategy::Canary { .. } | Strategy::Shadow { .. } => &[],
        }
    }

    /// `None` for strategies with arms.
    pub fn candidate(&self) -> Option<&V> {
        match &self.strategy {
            Strategy::BlueGreen { to, .. } | Strategy::Canary { to, .. } | Strategy::Shadow { to, .. } => {
                Some(to)
            }
            Strategy::AbTest(_) | Strategy::Bandit(_) => None,
        }
    }

    /// The rollout's own gates, then those of each step.
    pub fn gates(&self) -> impl Iterator<Item = &Gate> {
        let steps = match &self.strategy {
            Strategy::Canary { steps, .. } => steps.as_slice(),
            _ => &[],
        };
        self.gates.iter().chain(steps.iter().flat_map(|step| &step.gates))
    }

    pub fn gates_mut(&mut self) -> impl Iterator<Item = &mut Gate> {
        let steps = match &mut self.strategy {
            Strategy::Canary { steps, .. } => steps.as_mut_slice(),
            _ => &mut [],
        };
        self.gates.iter_mut().chain(steps.iter_mut().flat_map(|step| &mut step.gates))
    }

    /// The primary metric; `None` for strategies that do not depend on rewards.
    pub fn reward(&self) -> Option<&Reward> {
        match &self.strategy {
            Strategy::AbTest(experiment) => Some(&experiment.metric),
            Strategy::Bandit(bandit) => Some(&bandit.reward),
            Strategy::BlueGreen { .. } | Strategy::Canary { .. } | Strategy::Shadow { .. } => None,
        }
    }

    /// Share of the traffic that takes part. The rest gets the stable version.
    pub fn enrolment(&self) -> PartsPerMillion {
        match &self.strategy {
            Strategy::AbTest(experiment) => experiment.enrolment,
            Strategy::Bandit(bandit) => bandit.enrolment,
            Strategy::BlueGreen { .. } | Strategy::Canary { .. } | Strategy::Shadow { .. } => {
                PartsPerMillion::ALL
            }
        }
    }

    /// Empty unless the strategy is an A/B test.
    pub fn guardrails(&self) -> &[Guardrail] {
        if let Strategy::AbTest(experiment) = &self.strategy { &experiment.guardrails } else { &[] }
    }

    /// Feature level from which every member can read the plan. The newest features are checked first.
    pub fn feature_level(&self) -> FeatureLevel {
        if self.gates().any(|gate| gate.test == GateTest::SimilarOutputs) {
            return SIMILAR_OUTPUTS_SINCE;
        }
        if let Strategy::BlueGreen { validate: Some(validation), .. } | Strategy::Shadow { validation, .. } =
            &self.strategy
            && validation.comparison.ignores_outputs()
        {
            return IGNORED_OUTPUTS_SINCE;
        }
        if self.guardrails().iter().any(|guardrail| guardrail.reward.missing.is_some()) {
            return super::EVENT_GUARDRAILS_SINCE;
        }
        if self
            .gates()
            .any(|gate| matches!(gate.test, GateTest::Quality { metric, .. } if metric.is_custom()))
        {
            return super::CUSTOM_METRICS_SINCE;
        }
        if self
            .gates()
            .any(|gate| matches!(gate.test, GateTest::Quality { metric, .. } if metric.is_of_rankings()))
        {
            return super::CLICKS_SINCE;
        }
        if self.gates().any(|gate| matches!(gate.test, GateTest::Quality { .. })) {
            return super::QUALITY_GATES_SINCE;
        }
        if !self.new_inputs.is_empty() {
            return super::NEW_INPUTS_SINCE;
        }
        if !self.description.is_empty() {
            return DESCRIPTION_SINCE;
        }

        if self.fits_feature_level_4() { FeatureLevel::new(4) } else { SECOND_FORMAT_SINCE }
    }

    /// Whether all fields that feature level 5 added have their defaults.
    pub(crate) fn fits_feature_level_4(&self) -> bool {
        let has_added_fields = match &self.strategy {
            Strategy::AbTest(experiment) => !experiment.guardrails.is_empty(),
            Strategy::Bandit(bandit) => {
                bandit.stop.is_some_and(|stop| stop.expected_loss != bandit.reward.negligible())
            }
            Strategy::BlueGreen { .. } | Strategy::Canary { .. } | Strategy::Shadow { .. } => false,
        };
        let has_default_reward = self.reward().is_some_and(|reward| reward.missing.is_some());
        !has_added_fields && !has_default_reward && self.gates().all(|gate| gate.window == GATE_WINDOW)
    }

    pub fn strategy_name(&self) -> &'static str {
        match &self.strategy {
            Strategy::BlueGreen { .. } => "blueGreen",
            Strategy::Canary { .. } => "canary",
            Strategy::Shadow { .. } => "shadow",
            Strategy::AbTest(_) => "abTest",
            Strategy::Bandit(_) => "bandit",
        }
    }

    /// Converts every version with `look_up`. Returns the first error.
    pub fn resolved<W, E>(&self, mut look_up: impl FnMut(&V) -> Result<W, E>) -> Result<RolloutSpec<W>, E> {
        let mut resolve_arms = |arms: &[Arm<V>]| -> Result<Vec<Arm<W>>, E> {
            arms.iter()
                .map(|arm| {
                    let version = look_up(&arm.version)?;
                    Ok(Arm { name: arm.name.clone(), version, weight: arm.weight })
                })
                .collect()
        };

        let strategy = match &self.strategy {
            Strategy::AbTest(experiment) => Strategy::AbTest(Experiment {
                arms: resolve_arms(&experiment.arms)?,
                metric: experiment.metric.clone(),
                alpha: experiment.alpha,
                correction: experiment.correction,
                decide_automatically: experiment.decide_automatically,
                enrolment: experiment.enrolment,
                min_rewards: experiment.min_rewards,
                max_duration: experiment.max_duration,
                guardrails: experiment.guardrails.clone(),
            }),
            Strategy::Bandit(bandit) => Strategy::Bandit(Bandit {
                arms: resolve_arms(&bandit.arms)?,
                policy: bandit.policy,
                reward: bandit.reward.clone(),
                floor: bandit.floor,
                half_life: bandit.half_life,
                publish_every: bandit.publish_every,
                enrolment: bandit.enrolment,
                stop: bandit.stop,
            }),
            Strategy::BlueGreen { to, validate, steps, every, keep_warm } => Strategy::BlueGreen {
                to: look_up(to)?,
                validate: validate.clone(),
                steps: steps.clone(),
                every: *every,
                keep_warm: *keep_warm,
            },
            Strategy::Canary { to, steps } => Strategy::Canary { to: look_up(to)?, steps: steps.clone() },
            Strategy::Shadow { to, validation } => {
                Strategy::Shadow { to: look_up(to)?, validation: validation.clone() }
            }
        };

        Ok(RolloutSpec {
            model: self.model.clone(),
            from: look_up(&self.from)?,
            strategy,
            gates: self.gates.clone(),
            on_failure: self.on_failure,
            on_inconclusive: self.on_inconclusive,
            inconclusive_after: self.inconclusive_after,
            retry_on_stable: self.retry_on_stable,
            interval: self.interval,
            webhooks: self.webhooks.clone(),
            description: self.description.clone(),
            new_inputs: self.new_inputs.clone(),
        })
    }
}
