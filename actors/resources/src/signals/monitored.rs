//! The trait through which each kind of resource reports to alerts, `/metrics` and `starling status`.
//! A fact is a signal that is either true or false. A finding is a problem that `starling status` lists.

use std::collections::BTreeSet;
use std::rc::Rc;

use jiff::Timestamp;
use starling_domain::{Model, NodeId, State};
use starling_proto::peer::NodeReport;

use super::{ObjectRef, Signal, Unit};
use crate::duration::rounded;

/// Every kind of resource must implement this, so that no kind is accidentally left without monitoring.
pub trait Monitored {
    /// The signals that this kind measures. Alerts can watch each of them, and `starling status` shows those
    /// whose unit is [`Unit::Fact`] while they are true.
    const SIGNALS: &'static [(Signal, Probe)];
    /// Further problems for `starling status`, which alerts cannot watch. Each has a name for scripts.
    const FINDINGS: &'static [(&'static str, Probe)] = &[];
}

/// Measures all subjects. A probe for a fact or a finding returns only the subjects for which it is true.
pub type Probe = fn(&ClusterView<'_>) -> Vec<Reading>;

/// The input of a [`Probe`].
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    pub state: &'a State,
    /// The members that are reachable.
    pub live: &'a BTreeSet<NodeId>,
    /// The latest report of each node.
    pub reports: &'a [NodeReport],
    pub now: Timestamp,
    /// If set, readings of other models are not needed, and the reports may lack their data.
    pub only_model: Option<&'a Model>,
}

impl<'a> ClusterView<'a> {
    /// The models whose readings are needed.
    pub fn models(self) -> impl Iterator<Item = &'a Model> {
        let all = self.only_model.is_none().then(|| self.state.models.iter().map(|model| &**model));
        self.only_model.into_iter().chain(all.into_iter().flatten())
    }

    /// The reports of the reachable members.
    pub fn live_reports(self) -> impl Iterator<Item = &'a NodeReport> {
        self.reports.iter().filter(move |report| self.live.contains(&NodeId::new(report.node_id)))
    }
}

/// The value of a signal for one subject.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Reading {
    pub subject: ObjectRef,
    /// The subject as text, such as `model digits`. It is the sort key of readings, and the key of stored alert states.
    pub about: Rc<str>,
    /// `None` if there is no data.
    pub value: Option<f64>,
    /// The confidence interval of a metric of model quality.
    pub interval: Option<(f64, f64)>,
    /// Number of requests behind the value, or of rows for drift and model quality.
    pub requests: u64,
    /// Explains why a fact is true. For other signals it adds details, such as what has drifted or why data is missing.
    pub reason: String,
    /// The time at which a fact became true, if it is known.
    pub since: Option<Timestamp>,
    /// Some rows could not be read, or some requests were not counted. Such a reading may fire an alert, but never
    /// resolves one.
    pub is_incomplete: bool,
    /// A part of the value is estimated, not measured.
    pub is_estimate: bool,
    /// The age of a value that comes from a periodic check.
    pub age_s: Option<i64>,
}

impl Reading {
    pub fn amount(subject: ObjectRef, value: Option<f64>) -> Self {
        Self { about: subject.to_string().into(), subject, value, ..Self::default() }
    }

    /// A fact that is true of the subject.
    pub fn fact(subject: ObjectRef, reason: String) -> Self {
        Self { reason, ..Self::amount(subject, Some(1.0)) }
    }

    /// The seconds until the subject expires, which are negative afterwards.
    pub fn time_left(subject: ObjectRef, seconds: Option<i64>) -> Self {
        let reason =
            seconds.filter(|left| *left <= 0).map(|left| format!("it expired {} ago", rounded(left)));
        Self { reason: reason.unwrap_or_default(), ..Self::amount(subject, seconds.map(|left| left as f64)) }
    }

    /// Name of the subject, without its kind.
    pub fn name(&self) -> &str {
        name_of(&self.about)
    }

    /// Describes the value, such as `errorRatio is 2%, of 340 requests`.
    pub fn describe(&self, signal: Signal) -> String {
        self.describe_as(signal, signal.name())
    }

    /// Like `describe`, but shows `name` instead of the signal's name, as a custom metric needs.
    pub fn describe_as(&self, signal: Signal, name: &str) -> String {
        let caveat = if !self.is_incomplete {
            String::new()
        } else if signal.is_request_metric() {
            format!(" ({})", self.reason)
        } else {
            " (those of a node are missing)".to_owned()
        };

        match (self.value, signal.unit()) {
            (Some(value), unit) if signal == Signal::NonFiniteRatio => {
                let reason = if value > 0.0 { ": scores are NaN or infinite" } else { "" };
                format!(
                    "{name} is {}, of {} predictions{caveat}{reason}",
                    unit.format_amount(value),
                    self.requests
                )
            }
            (_, Unit::Fact) => self.reason.clone(),
            (Some(value), unit) if signal.is_drift() => {
                format!(
                    "{name} is {}, of {} rows{caveat}: {}",
                    unit.format_amount(value),
                    self.requests,
                    self.reason
                )
            }
            (Some(value), unit) if signal.is_quality_metric() => {
                let (low, high) = self.interval.unwrap_or((value, value));
                let [value, low, high] = [value, low, high].map(|number| unit.format_amount(number));
                let rows = if signal == Signal::LabelCoverage { "rows" } else { "labeled rows" };
                let reason =
                    if self.reason.is_empty() { String::new() } else { format!(": {}", self.reason) };
                format!("{name} is {value} ({low} to {high}), of {} {rows}{caveat}{reason}", self.requests)
            }
            (Some(value), unit) if signal.is_usage() => {
                let detail = if signal == Signal::VersionCpu { "cores" } else { &self.reason };
                let method = if self.is_estimate { ", estimated" } else { "" };
                format!("{name} is {} {detail}{method}{caveat}", unit.format_amount(value))
            }
            (Some(value), _) if signal.is_time_left() && value <= 0.0 => {
                format!("{name} is 0s: {}", self.reason)
            }
            (None, _) if self.reason.is_empty() => format!("{name} has no data"),
            (None, _) => format!("{name} has no data: {}", self.reason),
            (Some(value), unit) if signal.is_request_metric() && signal != Signal::RequestRate => {
                let plural = if self.requests == 1 { "" } else { "s" };
                format!(
                    "{name} is {}, of {} request{plural}{caveat}",
                    unit.format_amount(value),
                    self.requests
                )
            }
            (Some(value), unit) if signal.is_request_metric() => {
                format!("{name} is {}{caveat}", unit.format_amount(value))
            }
            (Some(value), unit) => format!("{name} is {}", unit.format_amount(value)),
        }
    }
}

/// Returns `digits` for `model digits`.
pub fn name_of(about: &str) -> &str {
    about.split_once(' ').map_or("", |(_, name)| name)
}
