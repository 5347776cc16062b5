//! Collects the findings, which are the problems that `starling status` lists. They come from the alerts that users
//! have declared, and from built-in conditions, which are always checked, appear at once and notify nobody.
//!
//! A `Problem` pairs a finding with its subject.

use jiff::Timestamp;
use serde_json::{Value, json};
use starling_connectors::contacts::message::Severity;
use starling_domain::State;
use starling_domain::rollouts::RolloutPhase;
use starling_proto::admin::Finding;
use starling_resources::all_of;
use starling_resources::signals::{ClusterView, Monitored, ObjectRef, Per, Probe, Reading, Unit};
use strum::VariantArray;

use super::condition::{AlertCondition, When};
use super::current::CurrentValues;
use super::episode::{AlertState, Episode};
use super::evaluator::{ConditionReadings, short_list};
use super::readings::EvaluationContext;
use super::status::AlertStatus;
use super::{Alert, Problem, Signal, limits, memory, of_nodes, of_versions, unreachable};
use crate::scaling::advice::Advisor;

/// Maximum number of subjects that the finding of an alert lists.
const SUBJECTS_MAX: usize = 1_000;

/// Returns the conditions in the order in which they are shown.
fn built_in_conditions() -> Vec<AlertCondition> {
    let explicit = [
        json!({ "signal": "nodeDown" }),
        json!({ "signal": "diskFree", "below": "5%" }),
        json!({ "signal": "memory", "above": "97%" }),
        json!({ "signal": "clockSkew", "above": "10s" }),
        json!({ "signal": "unrecorded", "atLeast": "1" }),
        json!({ "signal": "errorRatio", "atLeast": "0.1%" }),
        json!({ "signal": "turnedAwayRatio", "atLeast": "0.1%" }),
        json!({ "signal": "nonFiniteRatio", "atLeast": "0.1%" }),
    ];
    // Every fact is a problem while it is true. `nodeDown` is skipped because it is already first in the list.
    let is_fact = |signal: &Signal| signal.unit() == Unit::Fact && *signal != Signal::NodeDown;
    let facts =
        Signal::VARIANTS.iter().copied().filter(is_fact).map(|signal| json!({ "signal": signal.name() }));
    let read = |when: Value| serde_json::from_value::<When>(when).ok()?.read().ok();
    explicit.into_iter().chain(facts).filter_map(read).collect()
}

/// Returns the declared alerts that are pending or firing, then the built-in conditions that hold. The caller
/// must remove findings about subjects that the requesting user may not see.
pub fn findings(context: &mut EvaluationContext<'_>) -> Vec<Problem> {
    let mut findings = declared_findings(context);
    for condition in built_in_conditions() {
        let readings = ConditionReadings::read_from(&condition, context);
        let condition_start = findings.len();

        for index in readings.indexes(&condition) {
            let (holds, _) = readings.verdict(&condition, index);
            if holds == Some(true) {
                let signal = condition.signal;
                // `first` has the readings of the condition's first time window. Built-in conditions have only one.
                let reading = &readings.first.all[index];

                // A stream's dead letters are already listed as bad data.
                let has_same_reason = |earlier: &Problem| {
                    earlier.finding.name.ends_with(&format!(" job:{}", reading.name()))
                        && earlier.finding.why.contains(&reading.reason)
                };
                if signal == Signal::StreamErrors && findings.iter().any(has_same_reason) {
                    continue;
                }

                let command = command_for(signal, &reading.subject);
                let mut problem = Problem::new(
                    signal.name(),
                    reading.subject.clone(),
                    readings.describe(&condition, index),
                    command,
                );

                problem.finding.since_unix_us = reading.since.and_then(unix_micros);
                set_value_and_limit(&mut problem.finding, &condition, reading.value);
                findings.push(problem.with_severity(severity(context.state, signal, reading.name())));
            }
        }

        if condition.signal == Signal::ErrorRatio {
            name_failing_versions(&mut findings[condition_start..], context);
        }
        if condition.signal == Signal::TurnedAwayRatio {
            add_scaling_advice(&mut findings[condition_start..], context);
        }
        if condition.signal == Signal::ContactFailing {
            findings.extend(unreachable::findings(context.state));
        }
    }

    // Each kind of resource may define checks of its own.
    for (name, probe) in context.kinds.iter().flat_map(|kind| kind.findings) {
        for Reading { subject, about, reason, since, .. } in probe(&context.cluster()) {
            let mut problem = Problem::new(name, subject, reason, format!("starling describe {about}"));
            problem.finding.since_unix_us = since.and_then(unix_micros);
            findings.push(problem);
        }
    }

    // The remaining checks are not based on signals.
    findings.extend(memory::findings(context));
    findings.extend(of_versions::findings(context.state, &Vec::from_iter(context.live_reports())));
    findings.extend(context.live_reports().flat_map(of_nodes::findings));
    findings.extend(limits::findings(context.state, context.live.len()));
    findings
}

fn name_failing_versions(errors: &mut [Problem], context: &mut EvaluationContext<'_>) {
    for Problem { finding, .. } in errors {
        let readings =
            context.readings(Signal::ErrorRatio, Per::Version, Signal::ErrorRatio.default_window());
        let failing = readings.all.iter().filter(|reading| reading.value.is_some_and(|ratio| ratio > 0.0));
        let labels = Vec::from_iter(failing.filter_map(|reading| reading.subject.label_in(&finding.name)));
        if !labels.is_empty() {
            finding.why = format!("{}; the errors come from {}", finding.why, short_list(&labels));
        }
    }
}

/// Appends advice to each finding about rejected requests: how many more nodes or replicas the model needs.
fn add_scaling_advice(rejections: &mut [Problem], context: &EvaluationContext<'_>) {
    if rejections.is_empty() {
        return;
    }
    let Some(advisor) = Advisor::new(context.state, &Vec::from_iter(context.live_reports())) else { return };
    for Problem { finding, .. } in rejections {
        if let Some(advice) = context.state.models.get(&finding.name).and_then(|model| advisor.advice(model))
        {
            finding.why = format!("{}; {advice}", finding.why);
        }
    }
}

/// A running rollout that waits for approval or has a winner is not a fault, so its severity is only `Info`.
fn severity(state: &State, signal: Signal, name: &str) -> Severity {
    let is_running =
        || state.rollouts.get(name).is_some_and(|rollout| rollout.phase == RolloutPhase::Running);
    if signal == Signal::RolloutHeld && is_running() { Severity::Info } else { Severity::default() }
}

impl Monitored for Alert {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
    const FINDINGS: &'static [(&'static str, Probe)] = &[("alertCannotFire", misconfigured_alerts)];
}

fn misconfigured_alerts(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let reading = |alert: &std::sync::Arc<starling_domain::Resource>| {
        let AlertStatus { problem, .. } = AlertStatus::new(alert);
        (!problem.is_empty()).then(|| Reading::fact(ObjectRef::from(&alert.key), problem))
    };
    all_of::<Alert>(cluster.state).filter_map(reading).collect()
}

fn unix_micros(time: Timestamp) -> Option<u64> {
    u64::try_from(time.as_microsecond()).ok()
}

fn set_value_and_limit(finding: &mut Finding, condition: &AlertCondition, value: Option<f64>) {
    let unit = condition.signal.unit();
    finding.value = if unit == Unit::Fact { None } else { value };
    finding.limit = condition.limit();
    unit.name().clone_into(&mut finding.unit);
}

/// Returns the command that shows more about a finding.
fn command_for(signal: Signal, subject: &ObjectRef) -> String {
    let name = subject.name();
    match subject {
        _ if matches!(signal, Signal::QualityFailing | Signal::NonFiniteRatio) => {
            format!("starling quality {name}")
        }
        ObjectRef::Caller { model, .. } => format!("starling describe model {model}"),
        ObjectRef::Rollout(_) => format!("starling rollout status {name}"),
        ObjectRef::Node(_) if signal != Signal::NodeDown => format!("starling logs --node {name}"),
        _ => format!("starling describe {subject}"),
    }
}

/// Returns one finding for each alert, however many subjects it fires for.
fn declared_findings(context: &mut EvaluationContext<'_>) -> Vec<Problem> {
    let state = context.state;
    let is_wanted = context.is_wanted;
    let finding = |alert: &std::sync::Arc<starling_domain::Resource>| {
        // An alert's `details` map the name of each subject (`about`) to its stored episode.
        let parse_episode =
            |(about, detail): (&std::sync::Arc<str>, _)| Some((about.to_string(), Episode::read(detail)?));
        let details =
            alert.details.iter().filter(|(about, _)| about.parse().is_ok_and(|subject| is_wanted(&subject)));
        let episodes: Vec<(String, Episode)> = details.filter_map(parse_episode).collect();
        let is_pending = |episode: &Episode| episode.state == AlertState::Pending;
        let fires = episodes.iter().any(|(_, episode)| !is_pending(episode));

        // The firing subjects if there are any, and otherwise the pending ones.
        let listed: Vec<&(String, Episode)> =
            episodes.iter().filter(|(_, episode)| !fires || !is_pending(episode)).collect();
        let (first_subject, first) = listed.first()?;
        let about: Vec<&str> = listed.iter().map(|(about, _)| about.as_str()).collect();
        let state_name = if fires { "firing" } else { "pending" };

        // Describe the first subject, with current values if possible, and otherwise with the stored text.
        let current = CurrentValues::new(alert, context);
        let description = current
            .as_ref()
            .map_or_else(|| first.why.clone(), |current| current.describe(first_subject, &first.why));

        let description =
            if about.len() > 1 { format!("{first_subject}: {description}") } else { description };
        let resolving = if first.state == AlertState::Clearing { "; resolving" } else { "" };
        let reason = format!(
            "{state_name} since {} for {}: {description}{resolving}",
            first.since,
            short_list(&about)
        );
        let command = format!("starling describe alert {}", alert.key.name);
        let Problem { subject, finding } =
            Problem::new("alert", first_subject.parse().ok()?, reason, command);
        let mut finding = Finding {
            about: format!("alert {}", alert.key.name),
            since_unix_us: listed
                .iter()
                .filter_map(|(_, episode)| unix_micros(episode.since.parse().ok()?))
                .min(),
            severity: first.severity.name().to_owned(),
            runbook: first.runbook.clone().unwrap_or_default(),
            is_pending: !fires,
            subjects: about.iter().take(SUBJECTS_MAX).map(|it| (*it).to_owned()).collect(),
            reason: if about.len() == 1 { format!("{description}{resolving}") } else { String::new() },
            ..finding
        };

        if let Some(current) = current {
            set_value_and_limit(&mut finding, &current.condition, current.value(first_subject));
        }
        Some(Problem { subject, finding })
    };
    all_of::<Alert>(state).filter_map(finding).collect()
}

/// Returns the values for `/metrics`: each signal for its default kind of subject and window.
pub(super) fn signal_values(context: &mut EvaluationContext<'_>) -> Vec<(Signal, String, f64)> {
    let mut signal_values = Vec::new();
    // Usage has series of its own, which name their method and which only the model's tokens see.
    for signal in Signal::VARIANTS.iter().copied().filter(|signal| !signal.is_usage()) {
        let default_subject_kind = signal.per()[0];
        let readings = context.readings(signal, default_subject_kind, signal.default_window());
        let known = readings
            .all
            .iter()
            .filter_map(|reading| Some((signal, reading.about.to_string(), reading.value?)));
        signal_values.extend(known);
    }
    signal_values
}

#[cfg(test)]
mod tests {
    use super::super::readings::tests::{live, no_absences, report};
    use super::*;
    use crate::test_states::TestState;

    #[test]
    fn each_has_its_line_and_the_command_that_shows_more() {
        assert_eq!(built_in_conditions().len(), 21);
        let mut cluster = TestState::default();
        cluster.register("digits");
        let here = cluster.join().get();
        let gone = cluster.join().get();
        let id = cluster.state.models.get("digits").unwrap().id;
        let live = live(&[here]);
        let reports = [report(here, &[(id, 98, 2)])];
        let mut context = EvaluationContext::new(&[], &cluster.state, &live, &reports, &no_absences);
        let found = Vec::from_iter(findings(&mut context).into_iter().map(|problem| problem.finding));
        let lines: Vec<_> = found
            .iter()
            .map(|found| [&found.signal, &found.about, &found.command].map(String::as_str))
            .collect();
        let node = format!("node {gone}");
        assert_eq!(
            lines,
            [
                ["nodeDown", &node, &format!("starling describe {node}")],
                ["errorRatio", "model digits", "starling describe model digits"],
            ]
        );
        assert_eq!(
            found[1].why,
            "errorRatio is 2%, of 100 requests over 1m (threshold: at least 0.1%); the errors come from v1"
        );
        let Finding { kind, name, severity, value, limit, unit, since_unix_us, .. } = &found[1];
        assert_eq!([kind, name, severity, unit], ["model", "digits", "warning", "ratio"]);
        assert_eq!((*value, *limit, *since_unix_us), (Some(0.02), Some(0.001), None));
        assert_eq!((found[0].value, found[0].unit.as_str()), (None, ""));
    }
}
