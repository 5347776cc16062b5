//! The status of an automation, for `starling get automations`, `starling status` and alerts.

use serde_json::{Value, json};
use starling_domain::State;
use starling_domain::resources::StatusUpdate;
use starling_jobs::run::format_time;
use starling_monitoring::alerts::Alert;
use starling_resources::controller::status_update;
use starling_resources::document::spec_of;
use starling_resources::signals::{ClusterView, Monitored, ObjectRef, Probe, Reading, Signal};
use starling_resources::{Kind, all_of};

use super::next::{AutomationState, RunStep, StepTime, step};
use super::polling::PollFailure;
use super::run::pause_of;
use super::{Automation, Template};

impl Monitored for Automation {
    const SIGNALS: &'static [(Signal, Probe)] = &[(Signal::AutomationFailing, failing_automations)];
    const FINDINGS: &'static [(&'static str, Probe)] = &[("invalidSchedule", invalid_schedules)];
}

fn invalid_schedules(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let automations = all_of::<Automation>(cluster.state);
    automations.filter_map(|it| spec_of::<Automation>(it)?.when.cron()?.finding(it, cluster.now)).collect()
}

fn failing_automations(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let readings = all_of::<Automation>(cluster.state).filter_map(|automation| {
        let status: Value = serde_json::from_str(automation.status.as_deref()?).ok()?;
        let problem = match status["state"].as_str()? {
            "failing" => "its source cannot be polled",
            "failed" => "its last run has failed",
            "waiting" => "it cannot run",
            _ => return None,
        };
        let reason = format!("{problem}: {}", status["reason"].as_str().unwrap_or_default());
        let since = status["since"].as_str().and_then(|since| since.parse().ok());
        Some(Reading { since, ..Reading::fact(ObjectRef::from(&automation.key), reason) })
    });
    readings.collect()
}

/// Returns the status if it has changed.
pub(super) fn status(current: &AutomationState, state: &State, now: StepTime) -> Option<StatusUpdate> {
    let resource = &current.resource;
    let (state_name, since, reason) = if let Some(pause) = pause_of(resource) {
        ("paused", pause.since, format!("by {}", pause.by))
    } else if let Some(run) = current.open() {
        let reason = match step(current, run, state, now) {
            RunStep::Wait(cause) => cause,
            RunStep::Push => format!("pushes {}", run.run.version),
            RunStep::Start(name) => format!("starts rollout {name}"),
            RunStep::Resolve | RunStep::Call => run.run.cause.clone(),
            // The controller is about to record the end of the run, so a `running` status would be outdated at once.
            RunStep::End(_) => return None,
        };
        ("running", run.run.started.clone(), reason)
    } else if let Some(failure) = PollFailure::new(resource)
        && current.automation.when.source().is_some()
    {
        ("failing", failure.since, failure.reason)
    } else if let Some(missing) = missing(current, state) {
        ("waiting", String::new(), missing)
    } else if let Some(last) = current.runs.last() {
        (last.run.state.name(), last.run.ended.clone(), last.run.reason.clone())
    } else {
        ("ready", String::new(), String::new())
    };

    let mut status = json!({ "state": state_name });
    let schedule = if state_name == "paused" { None } else { current.automation.when.cron() };
    let next = schedule.and_then(|schedule| schedule.last_and_next(now.wall).1).map(format_time);
    for (name, text) in [("since", since), ("reason", reason), ("next", next.unwrap_or_default())] {
        if !text.is_empty() {
            status[name] = text.into();
        }
    }

    status_update(resource, status.to_string())
}

/// Returns the reason why a run cannot do now what it should, if there is one.
pub(super) fn blocking_reason(current: &AutomationState, state: &State) -> Option<String> {
    let paused = pause_of(&current.resource).map(|pause| format!("it is paused by {}", pause.by));
    paused.or_else(|| missing(current, state))
}

/// Returns what is wrong if the automation names an alert or a template that is not declared.
fn missing(current: &AutomationState, state: &State) -> Option<String> {
    let named = if let Some(name) = &current.automation.when.alert
        && !is_declared::<Alert>(state, name)
    {
        format!("alert '{name}'")
    } else {
        let name = &current.automation.action.rollout.as_ref()?.template;
        if is_declared::<Template>(state, name) {
            return None;
        }
        format!("template '{name}'")
    };
    Some(format!("there is no {named}"))
}

fn is_declared<K: Kind>(state: &State, name: &str) -> bool {
    all_of::<K>(state).any(|known| known.key.name.as_str() == name)
}
