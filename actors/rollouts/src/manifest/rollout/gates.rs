//! Parses the `gates` field of rollout manifests: the conditions that a candidate version must meet.
//!
//! The candidate is the new version, which is compared with the stable one. A form holds a gate's fields as users write
//! them, such as `errorRate: { max: 1% }`. `alpha` is the significance level of the gate's statistical test.

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::rollouts::CustomMetricName;
use starling_domain::rollouts::quality::GateMetric;
use starling_domain::rollouts::spec::{
    GATE_WINDOW, Gate, GateTest, RolloutSpec, SIMILAR_OUTPUTS_SINCE, Strategy,
};
use starling_domain::{FeatureLevel, PartsPerMillion};

use super::super::values::{Count, Decimal, Keyword, Portion, Probability, Text, Window, Words};

/// 5%, in parts per million.
const DEFAULT_ALPHA_PPM: u32 = 50_000;
const PPM_PER_PERCENT: u32 = 10_000;
const DEFAULT_MIN_SAMPLES: u64 = 100;
const DEFAULT_MIN_LABELS: Count = Count(1_000);

/// A condition on the candidate.
#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub enum GateForm {
    /// The share of requests that fail.
    ErrorRate(AtMost),
    /// The candidate's error rate minus that of the stable version.
    ErrorRateDifference(AtMost),
    LatencyP50(Ratio),
    LatencyP90(Ratio),
    LatencyP95(Ratio),
    LatencyP99(Ratio),
    /// The share of shadow requests that get the same prediction.
    Agreement(AtLeast),
    /// The mean reward, compared with the stable version.
    RewardDifference(Worse),
    /// A metric of model quality, compared with the stable version on the same labeled predictions.
    Quality(#[schemars(with = "NotWorse")] QualityGate),
    /// Holds the rollout if the predictions are grossly different from the stable version's.
    SimilarOutputs {},
}

/// Declares a struct with one field for the gate's limit, and the settings that all windowed gates share. For example,
/// `gate_form! { AtMost, max: Portion }` declares the struct `AtMost`, whose limit is the percentage `max`.
macro_rules! gate_form {
    ($name:ident, $(#[$doc:meta])* $limit:ident: $value:ty) => {
        #[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields, rename_all = "camelCase")]
        pub struct $name {
            $(#[$doc])*
            $limit: $value,
            /// With fewer samples the gate does not decide. Default: 100.
            min_samples: Option<Count>,
            /// How often the gate may be wrong. Default: 5%.
            alpha: Option<Probability>,
            /// The time window of the gate, such as 5m; or stage.
            window: Option<Window>,
        }

        impl $name {
            fn gate(self, test: GateTest) -> Gate {
                let window = self.window.map_or(GATE_WINDOW, |window| window.0);
                Gate { window, ..gate_with_defaults(test, self.min_samples, self.alpha) }
            }
        }
    };
}

gate_form! { AtMost, max: Portion }
gate_form! { AtLeast, min: Portion }
gate_form! {
    Ratio,
    /// Such as 1.2: a fifth slower than the stable version.
    max_ratio: Decimal
}

/// Rewards are few and may arrive late, so this gate has no window and counts all of them.
#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Worse {
    /// In the unit of the reward.
    max_drop: Decimal,
    /// With fewer rewards the gate does not decide. Default: 100.
    min_samples: Option<Count>,
    /// How often the gate may be wrong. Default: 5%.
    alpha: Option<Probability>,
}

/// The gate decides once, when it has enough labels of predictions that were made since the rollout began.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct NotWorse {
    /// A built-in metric.
    metric: Option<Keyword<GateMetric>>,
    /// One of the model's `quality.customMetrics`, instead of `metric`.
    custom_metric: Option<Text<CustomMetricName>>,
    /// The most by which the candidate may be worse, in the unit of the metric.
    not_worse_than: Decimal,
    /// The number of labels at which the gate decides. Default: 1000.
    min_labels: Option<Count>,
    /// How often the gate may be wrong. Default: 5%.
    alpha: Option<Probability>,
}

/// A [`NotWorse`] that names exactly one metric.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "NotWorse")]
pub struct QualityGate {
    test: GateTest,
    min_labels: Option<Count>,
    alpha: Option<Probability>,
}

impl TryFrom<NotWorse> for QualityGate {
    type Error = &'static str;

    fn try_from(form: NotWorse) -> Result<Self, Self::Error> {
        let metric = match (form.metric, form.custom_metric) {
            (Some(metric), None) => metric.0,
            (None, Some(name)) => GateMetric::Custom(name.0),
            _ => return Err("needs either metric or customMetric"),
        };
        Ok(Self {
            test: GateTest::Quality { metric, margin: form.not_worse_than.0 },
            min_labels: form.min_labels,
            alpha: form.alpha,
        })
    }
}

impl Words for GateMetric {
    const WORDS: &'static [(&'static str, Self)] = Self::ALL;
}

/// Adds the default gates to a plan whose manifest has no `gates: []`.
pub(super) fn add_defaults<V>(plan: &mut RolloutSpec<V>) {
    let [rate, difference, outputs] = default_gates();
    let splits = matches!(plan.strategy, Strategy::Canary { .. } | Strategy::BlueGreen { .. });
    let compares_outputs = splits && plan.gates.is_empty() && !plan.gates().any(|gate| *gate == outputs);
    if !plan.gates().any(|gate| gate.test.error_limit().is_some()) {
        // The control of an experiment always has traffic to compare with.
        plan.gates.push(if plan.arms().is_empty() { rate } else { difference });
    }
    plan.gates.extend(compares_outputs.then_some(outputs));
}

/// Removes the gate that a cluster at this feature level cannot evaluate. Returns a note if the plan had it.
pub fn fit_to_level<V>(plan: &mut RolloutSpec<V>, level: FeatureLevel) -> Option<&'static str> {
    let is_too_new = |gate: &mut Gate| gate.test == GateTest::SimilarOutputs && level < SIMILAR_OUTPUTS_SINCE;
    let removed = plan.gates.extract_if(.., is_too_new).count();
    (removed > 0).then_some("the gate similarOutputs is left out until all nodes are upgraded")
}

/// Every gate that a plan can get without naming it.
pub fn default_gates() -> [Gate; 3] {
    let max = PartsPerMillion::new(2 * PPM_PER_PERCENT).unwrap_or_default();
    [GateTest::ErrorRate { max }, GateTest::ErrorRateDifference { max }, GateTest::SimilarOutputs]
        .map(|test| gate_with_defaults(test, None, None))
}

pub fn gates(forms: Option<Vec<GateForm>>) -> Vec<Gate> {
    forms.into_iter().flatten().map(Gate::from).collect()
}

pub fn alpha_or_default(alpha: Option<Probability>) -> PartsPerMillion {
    alpha.map_or_else(|| PartsPerMillion::new(DEFAULT_ALPHA_PPM).unwrap_or_default(), |alpha| alpha.0)
}

fn gate_with_defaults(test: GateTest, min_samples: Option<Count>, alpha: Option<Probability>) -> Gate {
    let min_samples = min_samples.map_or(DEFAULT_MIN_SAMPLES, |count| count.0);
    Gate { test, min_samples, alpha: alpha_or_default(alpha), window: GATE_WINDOW }
}

impl From<GateForm> for Gate {
    fn from(form: GateForm) -> Self {
        let latency = |percent: u32, ratio: Ratio| {
            let quantile = PartsPerMillion::new(percent * PPM_PER_PERCENT).unwrap_or_default();
            ratio.gate(GateTest::LatencyRatio { quantile, max_ratio: ratio.max_ratio.0 })
        };
        match form {
            GateForm::ErrorRate(form) => form.gate(GateTest::ErrorRate { max: form.max.0 }),
            GateForm::ErrorRateDifference(form) => {
                form.gate(GateTest::ErrorRateDifference { max: form.max.0 })
            }
            GateForm::LatencyP50(ratio) => latency(50, ratio),
            GateForm::LatencyP90(ratio) => latency(90, ratio),
            GateForm::LatencyP95(ratio) => latency(95, ratio),
            GateForm::LatencyP99(ratio) => latency(99, ratio),
            GateForm::Agreement(form) => form.gate(GateTest::Agreement { min: form.min.0 }),
            GateForm::RewardDifference(form) => gate_with_defaults(
                GateTest::RewardDifference { max_drop: form.max_drop.0 },
                form.min_samples,
                form.alpha,
            ),
            GateForm::SimilarOutputs {} => gate_with_defaults(GateTest::SimilarOutputs, None, None),
            GateForm::Quality(form) => {
                gate_with_defaults(form.test, form.min_labels.or(Some(DEFAULT_MIN_LABELS)), form.alpha)
            }
        }
    }
}
