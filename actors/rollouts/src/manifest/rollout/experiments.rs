//! Parses the rollout strategies with several arms, `abTest` and `bandit`, from manifests, and fills in their defaults.
//!
//! An arm is one of the versions that are compared. A `…Form` type holds the fields as users write them. In an enum,
//! the variant `Object` is chosen for a YAML mapping, and `Otherwise` for any other value. `at(field, result)` adds the
//! field's name to the path of an error, so an error with an empty path is about that field itself.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::PartsPerMillion;
use starling_domain::rollouts::spec::{
    Arm, Bandit, BanditPolicy, Correction, Experiment, Millis, Reward, StopRule, Strategy,
};
use starling_resources::FieldError;
use starling_resources::duration::ManifestDuration;

use super::super::envelope::allow_keyword;
use super::super::reader::{Parsed, present};
use super::super::values::{
    Count, Decimal, Keyword, Portion, Probability, Text, Words, at, each, millis, parse, portion_or_all,
};
use super::VersionChoice;
use super::gates::alpha_or_default;
use super::rewards::{GuardrailForm, RewardForm, guardrail, reward};

const DEFAULT_MIN_REWARDS: u64 = 100;
const DEFAULT_MAX_DURATION: Millis = Millis::from_secs(14 * 24 * 3_600);

/// The weights are fixed, and the better arm wins.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct AbTest {
    arms: Arms,
    /// The reward that decides.
    metric: Option<RewardForm>,
    /// Significance level. Default: 5%.
    alpha: Option<Probability>,
    /// Correction for comparing several arms. Default: holm.
    correction: Option<Keyword<Correction>>,
    /// Whether the winner is promoted automatically, or a user decides.
    decide: Option<Decide>,
    /// Share of the traffic that takes part. The rest goes to the stable version.
    #[serde(alias = "enrolment")]
    enrollment: Option<Portion>,
    /// How many rewards every arm needs before a decision. Default: 100.
    min_rewards: Option<Count>,
    /// The time after which the test ends without a winner. Default: 14d.
    max_duration: Option<ManifestDuration>,
    /// Metrics that must not get worse.
    guardrails: Option<Vec<GuardrailForm>>,
}

impl Words for Correction {
    const WORDS: &'static [(&'static str, Self)] = &[
        ("holm", Self::Holm),
        ("bonferroni", Self::Bonferroni),
        ("benjaminiHochberg", Self::BenjaminiHochberg),
        ("none", Self::None),
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(inline)]
enum Decide {
    Auto,
    Manual,
}

/// The weights follow the rewards.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct BanditForm {
    arms: Arms,
    /// How weights follow rewards. Default: thompson.
    policy: Option<Policy>,
    /// The reward by which the arms are compared.
    reward: Option<RewardForm>,
    /// The minimum weight of each arm. Default: 1%.
    floor: Option<Portion>,
    /// The time after which a reward counts half.
    half_life: Option<ManifestDuration>,
    /// Shortest time between two changes of the weights. Default: 10s.
    publish_every: Option<ManifestDuration>,
    /// Share of the traffic that takes part. The rest goes to the stable version.
    #[serde(alias = "enrolment")]
    enrollment: Option<Portion>,
    /// When the best arm gets all traffic.
    #[serde(default, deserialize_with = "present")]
    stop: Option<Stop>,
}

/// How weights follow rewards.
#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase", rename_all_fields = "camelCase")]
#[schemars(transform = allow_keyword)]
enum Policy {
    /// By the probability of being the best arm.
    Thompson {},
    /// The best arm so far, and sometimes a random one.
    EpsilonGreedy {
        /// The initial probability of choosing a random arm. Default: 10%.
        epsilon: Option<Probability>,
        /// The number of rewards after which `epsilon` has halved. Default: 1000.
        half_after: Option<Count>,
    },
    /// By upper confidence bounds.
    Ucb1 {},
    /// Thompson with a challenger.
    TopTwoThompson {
        /// How often the leader is taken. Default: 50%.
        leader: Option<Probability>,
    },
}

/// The conditions under which the best arm gets all traffic. All of them must hold.
#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Stop {
    /// The minimum probability that the arm is the best. Default: 95%.
    probability_best: Option<Probability>,
    /// The minimum number of rewards in every arm. Default: 100.
    min_rewards: Option<Count>,
    /// The limit on the expected loss per prediction, in case the arm is not the best.
    expected_loss: Option<Decimal>,
}

/// The versions that are compared, with their weights.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(untagged)]
enum Arms {
    /// Weights by version, such as { v1: 50%, v2: 50% }.
    Object(BTreeMap<String, Portion>),
    /// Arms that may have names of their own, and get equal weights if none has a weight.
    Otherwise(Vec<ListedArm>),
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ListedArm {
    /// Default: the label of the version.
    name: Option<Text>,
    /// A label or an ordinal.
    version: Text,
    weight: Option<Portion>,
}

impl AbTest {
    pub fn strategy(self) -> Parsed<Strategy<VersionChoice>> {
        Ok(Strategy::AbTest(Experiment {
            arms: at("arms", self.arms.arms())?,
            metric: at("metric", reward(self.metric))?,
            alpha: alpha_or_default(self.alpha),
            correction: self.correction.map_or(Correction::Holm, |word| word.0),
            decide_automatically: self.decide != Some(Decide::Manual),
            enrolment: portion_or_all(self.enrollment),
            min_rewards: self.min_rewards.map_or(DEFAULT_MIN_REWARDS, |count| count.0),
            max_duration: self.max_duration.map_or(DEFAULT_MAX_DURATION, millis),
            guardrails: at("guardrails", each(self.guardrails, guardrail))?,
        }))
    }
}

impl BanditForm {
    pub fn strategy(self) -> Parsed<Strategy<VersionChoice>> {
        let reward = at("reward", reward(self.reward))?;
        Ok(Strategy::Bandit(Bandit {
            arms: at("arms", self.arms.arms())?,
            policy: self.policy.map_or(BanditPolicy::Thompson, BanditPolicy::from),
            floor: self.floor.map_or_else(|| percent(1), |floor| floor.0),
            half_life: self.half_life.map(millis),
            publish_every: self.publish_every.map_or(Millis(10_000), millis),
            enrolment: portion_or_all(self.enrollment),
            stop: self.stop.map(|stop| stop.rule(&reward)),
            reward,
        }))
    }
}

impl From<Policy> for BanditPolicy {
    fn from(form: Policy) -> Self {
        let or_percent =
            |value: Option<Probability>, default| value.map_or_else(|| percent(default), |value| value.0);
        match form {
            Policy::Thompson {} => Self::Thompson,
            Policy::EpsilonGreedy { epsilon, half_after } => Self::EpsilonGreedy {
                epsilon: or_percent(epsilon, 10),
                half_after: half_after.map_or(1_000, |count| count.0),
            },
            Policy::Ucb1 {} => Self::Ucb1,
            Policy::TopTwoThompson { leader } => Self::TopTwoThompson { leader: or_percent(leader, 50) },
        }
    }
}

impl Stop {
    fn rule(self, reward: &Reward) -> StopRule {
        StopRule {
            probability_best: self.probability_best.map_or_else(|| percent(95), |probability| probability.0),
            min_rewards: self.min_rewards.map_or(DEFAULT_MIN_REWARDS, |count| count.0),
            // The default is a thousandth of the reward's range. An unbounded reward has no default.
            expected_loss: self.expected_loss.map(|loss| loss.0).or_else(|| reward.negligible()),
        }
    }
}

impl Arms {
    fn arms(self) -> Parsed<Vec<Arm<VersionChoice>>> {
        match self {
            Self::Object(weights) => weights.into_iter().map(weighted_arm).collect(),
            Self::Otherwise(arms) => listed_arms(arms),
        }
    }
}

fn weighted_arm((version, weight): (String, Portion)) -> Parsed<Arm<VersionChoice>> {
    // The key is parsed twice: as the arm's name, and as a reference to the version.
    let name = at(&version, parse(&version))?;
    let version_ref = at(&version, parse(&version))?;
    Ok(Arm { name, version: Some(version_ref), weight: weight.0 })
}

fn listed_arms(forms: Vec<ListedArm>) -> Parsed<Vec<Arm<VersionChoice>>> {
    let count = forms.len();
    let unweighted = forms.iter().filter(|arm| arm.weight.is_none()).count();
    let mut arms = each(Some(forms), listed_arm)?;
    if unweighted > 0 && unweighted < count {
        let problem = format!(
            "{unweighted} of {count} arms have no weight; give one to each, or to none for equal parts"
        );
        return Err(FieldError::new("", problem));
    }
    if unweighted > 0 {
        share_evenly(&mut arms);
    }
    Ok(arms)
}

fn listed_arm(form: ListedArm) -> Parsed<Arm<VersionChoice>> {
    let Text(version) = form.version;
    let name = match form.name {
        Some(Text(name)) => at("name", parse(&name))?,
        None => at("version", parse(&version))?,
    };
    let weight = form.weight.map(|weight| weight.0).unwrap_or_default();
    Ok(Arm { name, version: Some(at("version", parse(&version))?), weight })
}

/// Gives the arms equal weights that add up to 100%. The first arms each get one millionth of the traffic more if the
/// division leaves a remainder.
fn share_evenly(arms: &mut [Arm<VersionChoice>]) {
    let count = u32::try_from(arms.len()).unwrap_or(u32::MAX).max(1);
    let total = PartsPerMillion::ALL.get();
    for (index, arm) in arms.iter_mut().enumerate() {
        let extra = u32::from((index as u32) < total % count);
        arm.weight = PartsPerMillion::new(total / count + extra).unwrap_or_default();
    }
}

fn percent(percent: u32) -> PartsPerMillion {
    PartsPerMillion::new(percent * 10_000).unwrap_or_default()
}
