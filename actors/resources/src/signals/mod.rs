//! Signals: the numeric and boolean metrics that alerts, `starling status` and `/metrics` use, each under one
//! name.

pub mod bad_data;
mod monitored;
mod object_ref;
pub mod usage;
pub mod waiting_rollouts;

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_proto::peer::node_report::Machine;
use strum::{EnumString, IntoStaticStr, VariantArray};

pub use self::monitored::name_of;
pub use self::monitored::{ClusterView, Monitored, Probe, Reading};
pub use self::object_ref::{InvalidObjectRef, ObjectRef};
use crate::duration::rounded;
use crate::units::parse_bytes;

const HOUR_SECONDS: f64 = 3_600.0;
const MIB: f64 = 1_048_576.0;
const GIB: f64 = 1_024.0 * MIB;
/// The default window of the signals of model quality.
pub const QUALITY_WINDOW: Duration = Duration::from_hours(7 * 24);

/// A metric that alerts can watch: a number, or a condition that is true or false.
// Signals are shown in the order of the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[derive(IntoStaticStr, VariantArray)]
#[strum(serialize_all = "camelCase")]
pub enum Signal {
    /// A node is unhealthy: it is unreachable, does not keep up with the log, or its disk is too slow.
    NodeDown,
    /// The share of a node's disk that is free.
    DiskFree,
    /// The share of a node's memory that is in use.
    Memory,
    /// How busy the processors of a node were in the last minute.
    Cpu,
    /// The share of a node's limit of open files and connections that is in use.
    OpenFiles,
    /// How busy the busiest GPU of a node is.
    GpuUtilization,
    /// The share of the fullest GPU's memory that is in use.
    GpuMemory,
    /// How far a node's clock is from those of the others.
    ClockSkew,
    /// Predictions of the last five minutes that are missing from the inference log.
    Unrecorded,
    /// A caller's requests are refused, get NaN or become dead letters, or the values of an input have suddenly changed.
    BadData,
    /// The share of a model's inputs and outputs that have drifted.
    Drift,
    /// The factor by which the share of a predicted class, or a mean score, has changed beyond chance. 1 means no change.
    PredictionDrift,
    /// The area under the ROC curve, on labeled predictions.
    Auc,
    /// The area under the precision-recall curve.
    AveragePrecision,
    /// The share of labeled predictions whose class is correct.
    Accuracy,
    /// The share of positive predictions that are correct.
    Precision,
    /// The share of positive labels that were predicted.
    Recall,
    /// The harmonic mean of precision and recall.
    F1,
    /// The mean cross-entropy of the predicted probabilities.
    LogLoss,
    /// The mean squared error of the predicted probabilities.
    Brier,
    /// Predicted positives divided by actual positives. It is 1 for a calibrated model.
    Calibration,
    /// The mean absolute error of a regression.
    Mae,
    /// The root mean squared error of a regression.
    Rmse,
    /// The mean absolute error of a regression as a share of the label, over the labels that are not 0.
    Mape,
    /// The share of the labels' variance that a regression explains.
    R2,
    /// The mean of prediction minus label, for a regression.
    Bias,
    /// The normalized discounted cumulative gain of a ranker's first items.
    Ndcg,
    /// The mean reciprocal rank of the first item with a gain.
    Mrr,
    /// The share of a ranker's requests whose first items have a gain.
    HitRate,
    /// One of a model's `quality.customMetrics`, which the alert's field `customMetric` names.
    CustomMetric,
    /// The share of predictions that have a label, among those that are old enough to have one.
    #[serde(alias = "coverage")]
    LabelCoverage,
    /// The share of a version's predictions whose score is NaN or infinite.
    NonFiniteRatio,
    /// The quality of a model cannot be measured, for example because its label table is unreachable.
    QualityFailing,
    /// The share of requests that a model failed. Mistakes of callers do not count.
    ErrorRatio,
    /// The share of requests that were rejected (load shedding) or timed out.
    #[serde(alias = "refusedRatio")]
    TurnedAwayRatio,
    /// The share of requests that a Python model's own code declined with 400 or 422.
    DeclinedRatio,
    /// Requests per second.
    RequestRate,
    /// The median latency.
    LatencyP50,
    /// The 99th percentile of the latency.
    LatencyP99,
    /// How long a request waited before it ran, on average.
    QueueTime,
    /// The cores that a version used in the last minute, summed over the nodes.
    VersionCpu,
    /// The memory of a version, on the node where it has the most.
    VersionMemory,
    /// The number of nodes that the cluster needs for its load.
    NodesWanted,
    /// A version is not loaded on nodes that should serve it, and the reason is known.
    VersionNotServed,
    /// A rollout is held or paused, waits for approval, or has a winner that a user must promote.
    RolloutHeld,
    /// A contact cannot be notified.
    ContactFailing,
    /// The last run of a job has failed.
    JobFailed,
    /// A run of a job is overdue.
    JobLate,
    /// The newest run for a date of a job has failed, or Starling has cancelled it.
    JobDatesMissing,
    /// The consumer lag of a stream, in messages.
    StreamLag,
    /// A stream is blocked, or many of its messages become dead letters.
    StreamErrors,
    /// The last run of an automation has failed, its source cannot be polled, or its template or alert is missing.
    AutomationFailing,
    /// A node cannot reach the store of a lookup, or at least 1% of its round trips failed in the last minute.
    LookupFailing,
    /// The share of ids for which the store of a lookup had nothing, in the last minute.
    LookupMissRatio,
    /// The 99th percentile of the round trips to the store of a lookup, in the last minute.
    LookupLatencyP99,
    /// The time until a node's user-provided certificate expires.
    CertificateTimeLeft,
    /// The certificate of a node expires soon, has expired, or cannot be replaced by the new one.
    CertificateFailing,
    /// The time until a token expires.
    TokenTimeLeft,
    /// A token expires soon, or has expired recently.
    TokenExpiring,
}

/// The unit in which amounts of a signal are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Unit {
    /// `1%`
    Ratio,
    /// `5/min`
    #[strum(serialize = "perSecond")]
    Rate,
    /// `200ms`
    #[strum(serialize = "seconds")]
    Time,
    /// `1000`
    Count,
    /// `0.8` or `80%`. It may be negative.
    Number,
    /// `512MiB`
    Bytes,
    /// The signal has no amount: it is true or false.
    #[strum(serialize = "")]
    Fact,
}

/// The kinds of subject for which a signal is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[derive(IntoStaticStr)]
#[strum(serialize_all = "camelCase")]
pub enum Per {
    /// The whole cluster.
    Cluster,
    /// Each member.
    Node,
    /// Each model.
    Model,
    /// Each version of each model.
    Version,
    /// Each version, and each of its segments that the model's `quality` names.
    Segment,
    /// Each caller of each model: a token, a stream or a program.
    Caller,
    /// Each rollout.
    Rollout,
    /// Each contact.
    Contact,
    /// Each job.
    Job,
    /// Each token.
    Token,
    /// Each automation.
    Automation,
    /// Each lookup.
    Lookup,
}

impl Per {
    /// The kind of a subject, such as `model` in `model digits`.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Signal {
    /// Name in manifests and in `/metrics`.
    pub fn name(self) -> &'static str {
        self.into()
    }

    pub fn unit(self) -> Unit {
        match self {
            Self::Cpu | Self::Memory | Self::DiskFree | Self::GpuUtilization | Self::GpuMemory => Unit::Ratio,
            Self::ErrorRatio
            | Self::TurnedAwayRatio
            | Self::DeclinedRatio
            | Self::Drift
            | Self::OpenFiles => Unit::Ratio,
            Self::Auc | Self::Accuracy | Self::Precision | Self::Recall | Self::F1 => Unit::Number,
            Self::AveragePrecision | Self::LogLoss | Self::Brier | Self::Calibration => Unit::Number,
            Self::Mae | Self::Rmse | Self::Mape | Self::R2 | Self::Bias => Unit::Number,
            Self::Ndcg | Self::Mrr | Self::HitRate | Self::CustomMetric | Self::PredictionDrift => {
                Unit::Number
            }
            Self::LabelCoverage | Self::NonFiniteRatio => Unit::Ratio,
            Self::QualityFailing | Self::BadData => Unit::Fact,
            Self::LookupFailing => Unit::Fact,
            Self::LookupMissRatio => Unit::Ratio,
            Self::LookupLatencyP99 => Unit::Time,
            Self::RequestRate => Unit::Rate,
            Self::VersionCpu => Unit::Number,
            Self::VersionMemory => Unit::Bytes,
            Self::ClockSkew | Self::LatencyP50 | Self::LatencyP99 | Self::QueueTime => Unit::Time,
            Self::NodeDown | Self::VersionNotServed | Self::RolloutHeld | Self::ContactFailing => Unit::Fact,
            Self::JobFailed | Self::JobLate | Self::StreamErrors | Self::AutomationFailing => Unit::Fact,
            Self::CertificateTimeLeft | Self::TokenTimeLeft => Unit::Time,
            Self::CertificateFailing | Self::TokenExpiring | Self::JobDatesMissing => Unit::Fact,
            Self::StreamLag | Self::Unrecorded | Self::NodesWanted => Unit::Count,
        }
    }

    /// Subjects for which the signal can be counted. The first is the default.
    pub fn per(self) -> &'static [Per] {
        match self {
            Self::NodesWanted => &[Per::Cluster],
            Self::Drift | Self::PredictionDrift => &[Per::Model],
            Self::QualityFailing => &[Per::Model],
            Self::BadData => &[Per::Caller],
            _ if self.is_quality_metric() => &[Per::Segment, Per::Version],
            Self::VersionNotServed | Self::NonFiniteRatio => &[Per::Version],
            Self::VersionCpu | Self::VersionMemory => &[Per::Version, Per::Model],
            Self::RolloutHeld => &[Per::Rollout],
            Self::ContactFailing => &[Per::Contact],
            Self::AutomationFailing => &[Per::Automation],
            Self::LookupFailing | Self::LookupMissRatio | Self::LookupLatencyP99 => &[Per::Lookup],
            Self::JobFailed
            | Self::JobLate
            | Self::JobDatesMissing
            | Self::StreamLag
            | Self::StreamErrors => &[Per::Job],
            Self::TokenTimeLeft | Self::TokenExpiring => &[Per::Token],
            _ if self.is_request_metric() => &[Per::Model, Per::Version, Per::Node, Per::Cluster],
            _ => &[Per::Node],
        }
    }

    /// Value in a node's report about its machine. `None` if it is not known there.
    pub fn for_machine(self, machine: &Machine) -> Option<f64> {
        match self {
            Self::Cpu => machine.cpu,
            Self::Memory => machine.memory,
            Self::DiskFree => machine.disk_free,
            Self::OpenFiles => machine.open_files,
            Self::GpuUtilization => machine.gpu_utilization,
            Self::GpuMemory => machine.gpu_memory,
            Self::Unrecorded => machine.unrecorded.map(|count| count as f64),
            _ => None,
        }
    }

    /// Whether the signal comes from the drift checks on the inference log.
    pub fn is_drift(self) -> bool {
        matches!(self, Self::Drift | Self::PredictionDrift)
    }

    /// Whether the values reveal a model's data, so that only callers with access to the model may see them.
    pub fn is_model_data(self) -> bool {
        self.is_drift() || self.is_quality_metric() || self.is_usage() || self == Self::BadData
    }

    /// Whether the signal is the CPU or memory of versions.
    pub fn is_usage(self) -> bool {
        matches!(self, Self::VersionCpu | Self::VersionMemory)
    }

    /// Whether the signal is the time left until something expires.
    pub(crate) fn is_time_left(self) -> bool {
        matches!(self, Self::CertificateTimeLeft | Self::TokenTimeLeft)
    }

    /// Whether the signal is a metric of model quality, which is measured from predictions and their labels.
    pub fn is_quality_metric(self) -> bool {
        self.is_fraction()
            || matches!(
                self,
                Self::LogLoss
                    | Self::Calibration
                    | Self::Mae
                    | Self::Rmse
                    | Self::Mape
                    | Self::R2
                    | Self::Bias
                    | Self::CustomMetric
            )
    }

    /// Whether the signal is a metric of model quality that is between 0 and 1.
    pub fn is_fraction(self) -> bool {
        matches!(
            self,
            Self::Auc
                | Self::AveragePrecision
                | Self::Accuracy
                | Self::Precision
                | Self::Recall
                | Self::F1
                | Self::Brier
                | Self::Ndcg
                | Self::Mrr
                | Self::HitRate
                | Self::LabelCoverage
        )
    }

    /// The window of an alert without `over`, and of the values in `/metrics`.
    pub fn default_window(self) -> Duration {
        if self.is_quality_metric() { QUALITY_WINDOW } else { Duration::from_mins(1) }
    }

    /// Whether the signal is counted from requests, over a window of time.
    pub fn is_request_metric(self) -> bool {
        matches!(
            self,
            Self::RequestRate
                | Self::ErrorRatio
                | Self::TurnedAwayRatio
                | Self::DeclinedRatio
                | Self::LatencyP50
                | Self::LatencyP99
                | Self::QueueTime
        )
    }
}

impl Unit {
    /// Name in API responses; empty if the signal has no amount.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The unit with this name. Numbers without a known unit are counts.
    pub fn named(name: &str) -> Self {
        name.parse().unwrap_or(Self::Count)
    }

    /// Parses an amount: a ratio from 0 to 1, requests per second, seconds, bytes or a count.
    pub fn read(self, text: &str) -> Result<f64, String> {
        let number = |text: &str| {
            text.trim().parse::<f64>().ok().filter(|number| number.is_finite() && *number >= 0.0)
        };
        if let Some(suggestions) = suggest_percentages(text)
            && self == Self::Ratio
        {
            return Err(format!("is '{text}': say {suggestions}"));
        }

        let (read, example) = match self {
            Self::Ratio => (text.strip_suffix('%').and_then(number).map(|percent| percent / 100.0), "1%"),
            Self::Time => {
                (starling_timing::duration::parse(text).map(|time| time.as_micros() as f64 / 1e6), "200ms")
            }
            Self::Rate => {
                let rate = text.split_once('/').and_then(|(count, period)| {
                    let seconds = match period.trim() {
                        "s" => 1.0,
                        "min" | "m" => 60.0,
                        "h" => 3_600.0,
                        _ => return None,
                    };
                    Some(number(count)? / seconds)
                });
                (rate, "5/min or 10/s")
            }
            Self::Count => (number(text), "1000"),
            Self::Bytes => (parse_bytes(text).map(|bytes| bytes as f64), "512MiB or 2GiB"),
            Self::Number => {
                let percent = || text.strip_suffix('%').and_then(number).map(|percent| percent / 100.0);
                (text.trim().parse::<f64>().ok().filter(|plain| plain.is_finite()).or_else(percent), "0.8")
            }
            Self::Fact => return Err("does not apply: this signal is either true or false".to_owned()),
        };
        read.ok_or_else(|| format!("is '{text}' and must be written as {example}"))
    }

    /// Formats an amount for display.
    pub fn format_amount(self, amount: f64) -> String {
        match self {
            Self::Ratio if amount >= 0.1 => format!("{:.0}%", amount * 100.0),
            Self::Ratio => format_number(amount * 100.0, 2, "%"),
            Self::Rate if amount >= 1.0 || amount == 0.0 => format_number(amount, 1, "/s"),
            Self::Rate => format_number(amount * 60.0, 1, "/min"),
            Self::Time if amount >= HOUR_SECONDS => rounded(amount as i64),
            Self::Time if amount >= 1.0 => format_number(amount, 1, "s"),
            Self::Time => format_number(amount * 1e3, 1, "ms"),
            Self::Count => format!("{amount:.0}"),
            Self::Number => format_number(amount, decimals(amount), ""),
            Self::Bytes if amount >= GIB => format_number(amount / GIB, 2, "GiB"),
            Self::Bytes if amount >= MIB => format_number(amount / MIB, 1, "MiB"),
            Self::Bytes => format_number(amount / 1_024.0, 1, "KiB"),
            Self::Fact => String::new(),
        }
    }
}

/// Suggests both interpretations of a number below 1 without a unit: `0.5` may mean 50% or 0.5%.
fn suggest_percentages(text: &str) -> Option<String> {
    let part = text.trim().parse::<f64>().ok().filter(|part| *part > 0.0 && *part < 1.0)?;
    Some(format!("{} or {}%", format_number(part * 100.0, 6, "%"), text.trim()))
}

/// The number of decimals, from 1 to 12, that shows three significant digits.
pub fn decimals(number: f64) -> usize {
    if number == 0.0 { 3 } else { (2.0 - number.abs().log10().floor()).clamp(1.0, 12.0) as usize }
}

/// Formats a number without trailing zeros.
fn format_number(number: f64, digits: usize, unit: &str) -> String {
    let text = format!("{number:.digits$}");
    format!("{}{unit}", text.trim_end_matches('0').trim_end_matches('.'))
}

/// Formats a window in whole seconds, such as `5m`.
pub fn describe_window(over: Duration) -> String {
    crate::duration::from_millis(over.as_secs() * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_has_one_name_wherever_it_stands() {
        for &signal in Signal::VARIANTS {
            assert_eq!(serde_json::to_value(signal).unwrap(), signal.name());
            assert_eq!(serde_json::from_value::<Signal>(signal.name().into()).unwrap(), signal);
        }
    }

    #[test]
    fn open_files_are_a_part_of_the_limit_that_a_node_reports() {
        let machine = Machine { open_files: Some(0.9), ..Machine::default() };
        let signal: Signal = serde_json::from_value("openFiles".into()).unwrap();
        assert_eq!(signal.for_machine(&machine), Some(0.9));
        assert_eq!(signal.for_machine(&Machine::default()), None);
        assert_eq!((signal.unit().format_amount(0.9), signal.per()), ("90%".to_owned(), &[Per::Node][..]));
    }

    #[test]
    fn amounts_are_parsed_and_formatted_in_the_unit_of_the_signal() {
        for (unit, text, amount, formatted) in [
            (Unit::Ratio, "1%", 0.01, "1%"),
            (Unit::Ratio, "0.25 %", 0.002_5, "0.25%"),
            (Unit::Ratio, "97.5%", 0.975, "98%"),
            (Unit::Number, "0.8", 0.8, "0.8"),
            (Unit::Number, "85%", 0.85, "0.85"),
            (Unit::Number, "-0.001231", -0.001_231, "-0.00123"),
            (Unit::Number, "1200", 1_200.0, "1200"),
            (Unit::Time, "200ms", 0.2, "200ms"),
            (Unit::Time, "3s", 3.0, "3s"),
            (Unit::Time, "14d", 1_209_600.0, "14d"),
            (Unit::Rate, "6/min", 0.1, "6/min"),
            (Unit::Rate, "10/s", 10.0, "10/s"),
            (Unit::Bytes, "200MB", 2e8, "190.7MiB"),
        ] {
            let read = unit.read(text).unwrap();
            assert!((read - amount).abs() < 1e-12, "{text}: {read}");
            assert_eq!(unit.format_amount(read), formatted);
        }

        for (unit, text, refusal) in [
            (Unit::Ratio, "1", "is '1' and must be written as 1%"),
            (Unit::Ratio, "0.01", "is '0.01': say 1% or 0.01%"),
            (Unit::Ratio, "0.999", "is '0.999': say 99.9% or 0.999%"),
            (Unit::Ratio, "-1%", "is '-1%' and must be written as 1%"),
            (Unit::Rate, "5/day", "is '5/day' and must be written as 5/min or 10/s"),
            (Unit::Time, "NaN", "is 'NaN' and must be written as 200ms"),
            (Unit::Fact, "1", "does not apply: this signal is either true or false"),
        ] {
            assert_eq!(unit.read(text).unwrap_err(), refusal);
        }
    }

    #[test]
    fn signals_keep_their_names_and_order() {
        let names = "nodeDown diskFree memory cpu openFiles gpuUtilization gpuMemory clockSkew unrecorded \
                     badData drift predictionDrift auc averagePrecision accuracy precision recall f1 \
                     logLoss brier calibration mae rmse mape r2 bias ndcg mrr hitRate customMetric \
                     labelCoverage nonFiniteRatio qualityFailing errorRatio turnedAwayRatio declinedRatio \
                     requestRate latencyP50 latencyP99 queueTime versionCpu versionMemory nodesWanted \
                     versionNotServed rolloutHeld contactFailing jobFailed jobLate jobDatesMissing \
                     streamLag streamErrors automationFailing lookupFailing lookupMissRatio \
                     lookupLatencyP99 certificateTimeLeft certificateFailing tokenTimeLeft tokenExpiring";
        assert_eq!(Vec::from_iter(Signal::VARIANTS.iter().map(|it| it.name())).join(" "), names);
    }

    #[test]
    fn kinds_of_subject_keep_their_names() {
        use Per::*;
        let kinds = [
            Cluster, Node, Model, Version, Segment, Caller, Rollout, Contact, Job, Token, Automation, Lookup,
        ];
        let names = "cluster node model version segment caller rollout contact job token automation lookup";
        assert_eq!(kinds.map(Per::name).join(" "), names);
    }

    #[test]
    fn units_keep_their_names() {
        let units = [Unit::Ratio, Unit::Rate, Unit::Time, Unit::Count, Unit::Number, Unit::Bytes, Unit::Fact];
        let names = ["ratio", "perSecond", "seconds", "count", "number", "bytes", ""];
        assert_eq!(units.map(Unit::name), names);
        assert_eq!(names.map(Unit::named), units);
        assert_eq!(Unit::named("other"), Unit::Count);
    }
}
