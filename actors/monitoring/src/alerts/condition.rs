//! The condition of an alert: [`When`] as users write it, [`AlertCondition`] as it is evaluated.

use std::ops::RangeInclusive;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::rollouts::CustomMetricName;
use starling_resources::FieldError;
use starling_resources::duration::ManifestDuration;
use starling_resources::signals::{Per, Signal, Unit, describe_window};
use starling_serving::traffic::windows::{LATENCY_WINDOW_MAX, WINDOWS};

use super::readings::window_suffix;

/// A `below` or `atMost` condition on a request metric must be met for at least this long, so that a short pause in
/// the traffic does not fire the alert.
const LOW_BOUND_HELD_FOR_MIN: Duration = Duration::from_mins(1);
/// Default time for which the value must be back to normal ("clear") before the alert resolves. The delay keeps a
/// flapping signal from firing the alert again and again.
const DEFAULT_CLEAR_FOR: Duration = Duration::from_mins(1);
/// Upper limit of the `for` field: the time for which a condition must be met before the alert fires.
const HELD_FOR_MAX: Duration = Duration::from_hours(30 * 24);
/// The allowed lengths of the measurement window (the `over` field) for signals of model quality.
const QUALITY_WINDOWS: RangeInclusive<Duration> = Duration::from_mins(1)..=Duration::from_hours(365 * 24);
const DEFAULT_SLO_WINDOW: Duration = Duration::from_hours(30 * 24);

/// When the alert fires: `signal` or `customMetric` with a threshold, or `slo`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct When {
    /// The metric to watch.
    #[serde(default)]
    signal: Option<Signal>,
    /// The name of one of the model's `quality.customMetrics` to watch.
    #[serde(default)]
    custom_metric: Option<String>,
    /// Fires on the burn rate of an error budget.
    #[serde(default)]
    slo: Option<Slo>,
    /// The kind of subject for which the alert is evaluated and fires separately. The default depends on the signal.
    #[serde(default)]
    per: Option<Per>,
    /// Limits the alert to subjects with this name, such as `digits` or `digits-*`.
    #[serde(default)]
    only: Option<String>,
    /// The window over which requests are counted. The default is `1m`, and `7d` for model quality.
    #[serde(default)]
    over: Option<ManifestDuration>,
    /// Fires if the value is greater than this.
    #[serde(default)]
    above: Option<Amount>,
    /// Fires if the value is greater than or equal to this.
    #[serde(default)]
    at_least: Option<Amount>,
    /// Fires if the value is less than this.
    #[serde(default)]
    below: Option<Amount>,
    /// Fires if the value is less than or equal to this.
    #[serde(default)]
    at_most: Option<Amount>,
    /// Minimum number of requests (for `drift` and model quality, rows). Below it the alert is not evaluated.
    #[serde(default)]
    min_requests: u64,
    /// How long the condition must be met without interruption.
    #[serde(default, rename = "for")]
    held_for: ManifestDuration,
    /// When the alert resolves. By default, a minute after the condition is no longer met.
    #[serde(default)]
    clear: Clear,
    /// What to do when the signal has no data.
    #[serde(default)]
    no_data: NoData,
}

/// Such as `1%`, `200ms` or `5/min`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(from = "serde_json::Value")]
#[schemars(with = "String", extend("type" = ["string", "number"]))]
struct Amount(String);

/// Accepts any JSON value. A bare number is refused later, with an example in the unit of the signal.
impl From<serde_json::Value> for Amount {
    fn from(value: serde_json::Value) -> Self {
        Self(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
    }
}

/// A service level objective.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Slo {
    /// `errorRatio`, `turnedAwayRatio` or `declinedRatio`.
    signal: Signal,
    /// The share of requests that must succeed, such as `99.9%`.
    objective: String,
    /// The period of the objective. The default is `30d`.
    #[serde(default)]
    window: Option<ManifestDuration>,
    /// `fast` is meant for paging, `slow` for a ticket.
    #[serde(default)]
    burn: Burn,
}

/// How fast the error budget is used up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
enum Burn {
    /// 2 % of the budget in an hour, or 5 % in six.
    #[default]
    Fast,
    /// 10 % of the budget in three days.
    Slow,
}

/// When an alert resolves.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Clear {
    /// Resolves only when the value is greater than this.
    #[serde(default)]
    above: Option<Amount>,
    /// Resolves only when the value is less than this.
    #[serde(default)]
    below: Option<Amount>,
    /// How long that must last without interruption. The default is `1m`.
    #[serde(default, rename = "for")]
    held_for: Option<ManifestDuration>,
}

/// What to do when the signal has no data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum NoData {
    /// The alert keeps its state.
    #[default]
    Keep,
    /// The signal counts as 0.
    Zero,
    /// The alert fires.
    Fire,
    /// The alert resolves.
    Clear,
}

/// The checked form of [`When`], with all defaults filled in.
#[derive(Debug, Clone, PartialEq)]
pub struct AlertCondition {
    pub signal: Signal,
    /// Set for [`Signal::CustomMetric`].
    pub custom_metric: Option<CustomMetricName>,
    /// The kind of subject. The condition is evaluated separately for each subject of this kind.
    pub per: Per,
    /// Pattern for the names of the subjects, such as `digits-*`; `None` for all.
    pub only: Option<String>,
    pub(super) test: ConditionTest,
    pub(super) min_requests: u64,
    pub(super) held_for: Duration,
    /// A separate bound that the value must meet to count as back to normal. Without one, the value only has to stop
    /// meeting `test`.
    pub(super) clear: Option<Bound>,
    pub(super) clear_for: Duration,
    pub(super) no_data: NoData,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum ConditionTest {
    Bound {
        over: Duration,
        bound: Bound,
    },
    /// Holds if one of the rates is exceeded in both its long and its short window.
    Burn {
        rates: Vec<BurnRate>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct BurnRate {
    pub long: Duration,
    pub short: Duration,
    /// Highest allowed ratio of failed requests.
    pub ratio: f64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Bound {
    Above(f64),
    AtLeast(f64),
    Below(f64),
    AtMost(f64),
}

impl Bound {
    pub(super) fn holds(self, value: f64) -> bool {
        match self {
            Self::Above(limit) => value > limit,
            Self::AtLeast(limit) => value >= limit,
            Self::Below(limit) => value < limit,
            Self::AtMost(limit) => value <= limit,
        }
    }

    /// Whether every value of a confidence interval meets the bound.
    pub(super) fn holds_throughout(self, low: f64, high: f64) -> bool {
        self.holds(low) && self.holds(high)
    }

    fn limit(self) -> f64 {
        match self {
            Self::Above(limit) | Self::AtLeast(limit) | Self::Below(limit) | Self::AtMost(limit) => limit,
        }
    }

    /// Whether low values meet the bound. Such a bound may be met only because a node has not reported its requests.
    pub(super) fn is_low(self) -> bool {
        matches!(self, Self::Below(_) | Self::AtMost(_))
    }

    pub(super) fn describe(self, unit: Unit) -> String {
        match self {
            Self::Above(limit) => format!("above {}", unit.format_amount(limit)),
            Self::AtLeast(limit) => format!("at least {}", unit.format_amount(limit)),
            Self::Below(limit) => format!("below {}", unit.format_amount(limit)),
            Self::AtMost(limit) => format!("at most {}", unit.format_amount(limit)),
        }
    }
}

impl When {
    /// Checks the fields and fills in the defaults.
    pub fn read(&self) -> Result<AlertCondition, FieldError> {
        // `path` is relative to `spec.when`. It is empty if the error is not about a single field.
        let invalid = |path: &str, problem: String| FieldError::new(format!("spec.when{path}"), problem);
        let limits =
            [&self.above, &self.at_least, &self.below, &self.at_most, &self.clear.above, &self.clear.below];
        if self.slo.is_some() && (self.over.is_some() || limits.iter().any(|limit| limit.is_some())) {
            return Err(invalid(".slo", "has its own thresholds and windows; remove the others".to_owned()));
        }

        let custom_metric = self.custom_metric.as_deref().map(str::parse::<CustomMetricName>).transpose();
        let custom_metric = custom_metric.map_err(|error| invalid(".customMetric", error.to_string()))?;
        let signal = self.signal.or_else(|| custom_metric.map(|_| Signal::CustomMetric));

        // Rejects `signal: customMetric` without a metric name, and a metric name together with another signal.
        if (signal == Some(Signal::CustomMetric)) != custom_metric.is_some() {
            return Err(invalid(
                "",
                "names a custom metric as `customMetric: NAME`, without `signal`".to_owned(),
            ));
        }

        let (signal, test) = match (signal, &self.slo) {
            (Some(signal), None) => (signal, self.bound(signal)?),
            (None, Some(slo)) => (slo.signal, slo.read()?),
            _ => return Err(invalid("", "needs either signal or slo".to_owned())),
        };

        // The first kind of subject that the signal supports is its default.
        let allowed = signal.per();
        let per = self.per.unwrap_or(allowed[0]);
        if !allowed.contains(&per) {
            let allowed: Vec<&str> = allowed.iter().map(|per| per.name()).collect();
            return Err(invalid(".per", format!("of {} is {}", signal.name(), allowed.join(", "))));
        }

        let has_sample_count = signal.is_request_metric()
            || signal.is_quality_metric()
            || signal.is_drift()
            || signal == Signal::NonFiniteRatio;
        if !has_sample_count && self.min_requests > 0 {
            return Err(invalid(".minRequests", format!("does not apply to {}", signal.name())));
        }

        let clear = match (&self.clear.above, &self.clear.below) {
            (Some(text), None) => Some(Bound::Above(amount(signal, "clear.above", text)?)),
            (None, Some(text)) => Some(Bound::Below(amount(signal, "clear.below", text)?)),
            (None, None) => None,
            (Some(_), Some(_)) => {
                return Err(invalid(".clear", "has two thresholds; set only one".to_owned()));
            }
        };

        let ManifestDuration(mut held_for) = self.held_for;
        if let ConditionTest::Bound { bound, .. } = &test {
            if signal.is_request_metric() && bound.is_low() {
                held_for = held_for.max(LOW_BOUND_HELD_FOR_MIN);
            }
            if clear.is_some_and(|clear| clear.is_low() == bound.is_low()) {
                return Err(invalid(".clear", "must be on the other side of the threshold".to_owned()));
            }
        }

        if held_for > HELD_FOR_MAX {
            return Err(invalid(".for", "must be 30 days or less".to_owned()));
        }

        Ok(AlertCondition {
            signal,
            custom_metric,
            per,
            only: self.only.clone(),
            test,
            min_requests: self.min_requests,
            held_for,
            clear,
            clear_for: self.clear.held_for.map_or(DEFAULT_CLEAR_FOR, |held| held.0),
            no_data: self.no_data,
        })
    }

    fn window(&self, signal: Signal) -> Result<Duration, FieldError> {
        if signal.is_quality_metric() {
            let over = self.over.map_or_else(|| signal.default_window(), |over| over.0);
            let is_allowed = QUALITY_WINDOWS.contains(&over);
            return is_allowed
                .then_some(over)
                .ok_or_else(|| FieldError::new("spec.when.over", "must be between a minute and a year"));
        }

        let over = match self.over {
            None => WINDOWS[0],
            Some(_) if !signal.is_request_metric() => {
                let problem = format!(
                    "does not apply to {}; use `for` to set how long the condition must be met",
                    signal.name()
                );
                return Err(FieldError::new("spec.when.over", problem));
            }
            Some(ManifestDuration(over)) => over,
        };

        let is_latency = matches!(signal, Signal::LatencyP50 | Signal::LatencyP99);
        let allowed = WINDOWS.iter().filter(|window| !is_latency || **window <= LATENCY_WINDOW_MAX);
        if !allowed.clone().any(|window| *window == over) {
            let allowed: Vec<String> = allowed.map(|window| describe_window(*window)).collect();
            let problem = format!(
                "is {}; {} is counted over {}",
                describe_window(over),
                signal.name(),
                allowed.join(", ")
            );
            return Err(FieldError::new("spec.when.over", problem));
        }

        Ok(over)
    }

    fn bound(&self, signal: Signal) -> Result<ConditionTest, FieldError> {
        let over = self.window(signal)?;
        type BoundConstructor = fn(f64) -> Bound;
        let limits: [(&str, &Option<Amount>, BoundConstructor); 4] = [
            ("above", &self.above, Bound::Above),
            ("atLeast", &self.at_least, Bound::AtLeast),
            ("below", &self.below, Bound::Below),
            ("atMost", &self.at_most, Bound::AtMost),
        ];
        let mut specified =
            limits.into_iter().filter_map(|(name, text, make)| Some((name, text.as_ref()?, make)));
        let bound = match (specified.next(), specified.next()) {
            (None, _) if signal.unit() == Unit::Fact => Bound::AtLeast(1.0),
            (Some((name, text, make)), None) => make(amount(signal, name, text)?),
            _ => return Err(FieldError::new("spec.when", "needs one of above, atLeast, below, atMost")),
        };
        Ok(ConditionTest::Bound { over, bound })
    }
}

/// Parses the threshold in the field `name`, and checks that it is in the range of the signal.
fn amount(signal: Signal, name: &str, text: &Amount) -> Result<f64, FieldError> {
    let invalid = |problem: String| FieldError::new(format!("spec.when.{name}"), problem);
    let amount = signal.unit().read(&text.0).map_err(invalid)?;
    let violated_range = match signal {
        _ if signal.is_fraction() && !(0.0..=1.0).contains(&amount) => "from 0 to 1, which is 100%",
        Signal::PredictionDrift if amount < 1.0 => "a factor of 1 or more, such as 1.3",
        Signal::R2 if amount > 1.0 => "at most 1",
        _ if !matches!(signal, Signal::Bias | Signal::R2 | Signal::CustomMetric) && amount < 0.0 => {
            "0 or more"
        }
        _ => return Ok(amount),
    };
    Err(invalid(format!("is '{}', but {} is {violated_range}", text.0, signal.name())))
}

impl Slo {
    /// Follows Google's SRE workbook: the alert fires if the error ratio is too high in a long window and in
    /// a short one of a twelfth of its length, so that the alert ends soon after the cause does.
    fn read(&self) -> Result<ConditionTest, FieldError> {
        let invalid = |path: &str, problem: String| FieldError::new(format!("spec.when.slo.{path}"), problem);
        if !matches!(self.signal, Signal::ErrorRatio | Signal::TurnedAwayRatio | Signal::DeclinedRatio) {
            return Err(invalid(
                "signal",
                format!(
                    "is {}; an objective is one of errorRatio, turnedAwayRatio or declinedRatio",
                    self.signal.name()
                ),
            ));
        }
        let objective = Unit::Ratio.read(&self.objective).map_err(|problem| invalid("objective", problem))?;
        if !(0.5..1.0).contains(&objective) {
            return Err(invalid(
                "objective",
                format!("is {} and must be between 50% and 100%", self.objective),
            ));
        }

        let window = self.window.map_or(DEFAULT_SLO_WINDOW, |window| window.0);
        let day = Duration::from_hours(24);
        let longest = Duration::from_hours(365 * 24);
        if !(day..=longest).contains(&window) {
            return Err(invalid("window", "must be between a day and a year".to_owned()));
        }

        let hours = |hours: u64| Duration::from_hours(hours);
        let minutes_5 = Duration::from_mins(5);
        let minutes_30 = Duration::from_mins(30);

        // Each tuple has the share of the error budget that may be spent, the long window and the short window.
        let rates = match self.burn {
            Burn::Fast => vec![(0.02, hours(1), minutes_5), (0.05, hours(6), minutes_30)],
            Burn::Slow => vec![(0.1, hours(72), hours(6))],
        };

        let rate = |(budget_share, long, short): (f64, Duration, Duration)| {
            let burn_factor = budget_share * window.as_secs_f64() / long.as_secs_f64();
            // With a low objective, the limit could exceed 1. The cap lets the alert fire if all requests
            // fail.
            BurnRate { long, short, ratio: (burn_factor * (1.0 - objective)).min(0.999) }
        };
        Ok(ConditionTest::Burn { rates: rates.into_iter().map(rate).collect() })
    }
}

impl AlertCondition {
    /// The name of the signal or of the custom metric.
    pub fn metric_name(&self) -> &str {
        self.custom_metric.as_ref().map_or_else(|| self.signal.name(), CustomMetricName::as_str)
    }

    /// Whether the metric of a binary classifier depends on which class is the positive one.
    pub fn needs_positive(&self) -> bool {
        use starling_statistics::quality::Metric;
        self.custom_metric.is_some() || Metric::named(self.signal.name()).is_some_and(Metric::needs_positive)
    }

    /// The threshold of the condition, or of the first burn rate of an SLO. Returns `None` for a fact.
    pub fn limit(&self) -> Option<f64> {
        match &self.test {
            ConditionTest::Bound { .. } if self.signal.unit() == Unit::Fact => None,
            ConditionTest::Bound { bound, .. } => Some(bound.limit()),
            ConditionTest::Burn { rates } => rates.first().map(|rate| rate.ratio),
        }
    }

    /// The [limit](Self::limit) as text, such as `above 1%`.
    pub fn describe_limit(&self) -> Option<String> {
        let bound = match &self.test {
            ConditionTest::Bound { bound, .. } => *bound,
            ConditionTest::Burn { .. } => Bound::Above(self.limit()?),
        };
        Some(bound.describe(self.signal.unit()))
    }

    /// Windows over which requests have to be counted; empty if the signal is not counted from requests.
    pub fn windows(&self) -> Vec<Duration> {
        match &self.test {
            ConditionTest::Bound { over, .. } if self.signal.is_request_metric() => vec![*over],
            ConditionTest::Bound { .. } => Vec::new(),
            ConditionTest::Burn { rates } => rates.iter().flat_map(|rate| [rate.long, rate.short]).collect(),
        }
    }

    /// The window over which model quality has to be measured; `None` for other signals.
    pub fn quality_window(&self) -> Option<Duration> {
        match &self.test {
            ConditionTest::Bound { over, .. } if self.signal.is_quality_metric() => Some(*over),
            _ => None,
        }
    }

    /// Describes the condition, such as `errorRatio above 1% over 5m, for 2m`.
    pub fn describe(&self) -> String {
        let name = self.metric_name();
        let unit = self.signal.unit();
        let test = match &self.test {
            ConditionTest::Bound { .. } if unit == Unit::Fact => name.to_owned(),
            ConditionTest::Bound { over, bound } => {
                format!("{name} {}{}", bound.describe(unit), window_suffix(self.signal, *over))
            }
            ConditionTest::Burn { rates } => {
                let rates = rates.iter().map(|rate| {
                    format!("{} over {}", unit.format_amount(rate.ratio), describe_window(rate.long))
                });
                format!("{name} above {}", rates.collect::<Vec<_>>().join(" or "))
            }
        };
        let only = self.only.as_ref().map(|only| format!(" of {only}")).unwrap_or_default();
        let held = if self.held_for.is_zero() {
            String::new()
        } else {
            format!(", for {}", describe_window(self.held_for))
        };
        format!("{test}{only}{held}")
    }
}

#[cfg(test)]
pub(super) fn read(yaml_like: serde_json::Value) -> Result<AlertCondition, FieldError> {
    serde_json::from_value::<When>(yaml_like)
        .map_err(|error| FieldError::new("json", error.to_string()))?
        .read()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn policies_to_copy_are_read() {
        for (when, words) in [
            (
                json!({ "signal": "cpu", "atLeast": "90%", "for": "30m", "clear": { "below": "80%", "for": "5m" } }),
                "cpu at least 90%, for 30m",
            ),
            (
                json!({ "signal": "requestRate", "below": "5/min", "for": "1h" }),
                "requestRate below 5/min over 1m, for 1h",
            ),
            (
                json!({ "signal": "errorRatio", "over": "5m", "above": "1%", "minRequests": 100, "for": "2m" }),
                "errorRatio above 1% over 5m, for 2m",
            ),
            (
                json!({ "signal": "latencyP99", "per": "version", "only": "digits *", "over": "5m", "above": "200ms" }),
                "latencyP99 above 200ms over 5m of digits *",
            ),
            (json!({ "signal": "nodeDown", "for": "1m" }), "nodeDown, for 1m"),
            (json!({ "signal": "auc", "below": 0.8 }), "auc below 0.8 over 7d"),
            (json!({ "signal": "accuracy", "below": "85%", "over": "2w" }), "accuracy below 0.85 over 14d"),
            (json!({ "signal": "bias", "below": -2.5, "per": "version" }), "bias below -2.5 over 7d"),
            // The former name of the signal is still accepted.
            (json!({ "signal": "refusedRatio", "above": "1%" }), "turnedAwayRatio above 1% over 1m"),
            (
                json!({ "slo": { "signal": "errorRatio", "objective": "99.9%" } }),
                "errorRatio above 1.44% over 1h or 0.6% over 6h",
            ),
            (
                json!({ "slo": { "signal": "errorRatio", "objective": "99.9%", "burn": "slow" } }),
                "errorRatio above 0.1% over 3d",
            ),
        ] {
            assert_eq!(read(when).unwrap().describe(), words);
        }
    }

    #[test]
    fn what_makes_no_sense_is_refused_where_it_stands() {
        for (when, refusal) in [
            (json!({}), "spec.when: needs either signal or slo"),
            (json!({ "signal": "cpu" }), "spec.when: needs one of above, atLeast, below, atMost"),
            (
                json!({ "signal": "cpu", "above": "1%", "below": "2%" }),
                "spec.when: needs one of above, atLeast, below, atMost",
            ),
            (
                json!({ "signal": "cpu", "above": "2 cores" }),
                "spec.when.above: is '2 cores' and must be written as 1%",
            ),
            (
                json!({ "signal": "cpu", "above": "90%", "over": "5m" }),
                "spec.when.over: does not apply to cpu; use `for` to set how long the condition must be met",
            ),
            (
                json!({ "signal": "accuracy", "below": 80 }),
                "spec.when.below: is '80', but accuracy is from 0 to 1, which is 100%",
            ),
            (json!({ "signal": "mae", "above": -1 }), "spec.when.above: is '-1', but mae is 0 or more"),
            (
                json!({ "signal": "auc", "below": 0.8, "over": "400d" }),
                "spec.when.over: must be between a minute and a year",
            ),
            (json!({ "signal": "cpu", "above": 0.9 }), "spec.when.above: is '0.9': say 90% or 0.9%"),
            (json!({ "signal": "cpu", "above": "0.9" }), "spec.when.above: is '0.9': say 90% or 0.9%"),
            (json!({ "signal": "cpu", "above": "90%", "per": "model" }), "spec.when.per: of cpu is node"),
            (
                json!({ "signal": "cpu", "above": "90%", "clear": { "above": "80%" } }),
                "spec.when.clear: must be on the other side of the threshold",
            ),
            (
                json!({ "signal": "errorRatio", "above": "1%", "over": "2m" }),
                "spec.when.over: is 2m; errorRatio is counted over 1m, 5m, 10m, 15m, 30m, 1h, 6h, 1d, 3d",
            ),
            (
                json!({ "signal": "latencyP99", "above": "1s", "over": "1h" }),
                "spec.when.over: is 1h; latencyP99 is counted over 1m, 5m, 10m, 15m",
            ),
            (
                json!({ "signal": "nodeDown", "above": "1%" }),
                "spec.when.above: does not apply: this signal is either true or false",
            ),
            (
                json!({ "slo": { "signal": "errorRatio", "objective": "99%" }, "above": "1%" }),
                "spec.when.slo: has its own thresholds and windows; remove the others",
            ),
            (
                json!({ "slo": { "signal": "cpu", "objective": "99%" } }),
                "spec.when.slo.signal: is cpu; an objective is one of errorRatio, turnedAwayRatio or declinedRatio",
            ),
            (
                json!({ "slo": { "signal": "errorRatio", "objective": "100%" } }),
                "spec.when.slo.objective: is 100% and must be between 50% and 100%",
            ),
        ] {
            assert_eq!(read(when).unwrap_err().to_string(), refusal);
        }
    }
}
