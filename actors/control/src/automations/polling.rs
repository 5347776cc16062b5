//! Handles the result of polling an automation's model source: starts a run for a new model, or notifies the contacts
//! (notification channels) if the source keeps failing. A fingerprint identifies the content of the source's model.

use serde::{Deserialize, Serialize};
use starling_connectors::sources::ResolvedSource;
use starling_domain::Resource;
use starling_domain::resources::DetailUpdate;
use starling_jobs::run::{format_time, set_detail};
use starling_strings::shorten;

use super::next::{AutomationState, CHANGED, RunOutcome, StepTime, end_run};
use super::run::{AutomationRun, PushedVersion, RunNotification, RunRecord, RunState, begin_run, update_run};

/// Name of the detail that records why a source cannot be polled.
const FAILURE_DETAIL: &str = "source";
/// Number of failures in a row after which contacts are notified.
const FAILURES_BEFORE_NOTIFYING: u32 = 3;
const REASON_CHARACTERS_MAX: usize = 600;
/// The reason of a lasting failure is rewritten at most this often, because it may differ with each poll.
const REASON_AGE_MAX_MICROS: u64 = 600_000_000;

/// A source that cannot be polled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PollFailure {
    /// Always `failing`, for lists.
    state: String,
    /// Time of the first failure, in RFC 3339.
    pub since: String,
    #[serde(rename = "why")]
    pub reason: String,
    failures: u32,
    /// The message that this log entry sends to the contacts.
    #[serde(rename = "tell", default, skip_serializing_if = "Option::is_none")]
    notice: Option<RunNotification>,
    /// Contacts that were notified, or will be.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    notify: Vec<String>,
}

impl PollFailure {
    pub fn new(automation: &Resource) -> Option<Self> {
        serde_json::from_str(&automation.details.get(FAILURE_DETAIL)?.text).ok()
    }
}

/// Handles a successful poll, which has found the model `resolved`. If no run is open, one begins if the model is new
/// or the automation was edited. An open run continues with this model, unless the previous run has already handled it.
pub(super) fn on_resolved(
    current: &AutomationState,
    resolved: &ResolvedSource,
    now: StepTime,
) -> Option<DetailUpdate> {
    let version = resolved.default_label.clone();
    let fingerprint = resolved.fingerprint.clone();
    let Some(open) = current.open() else {
        let mut cause = format!("{} is {version}", current.automation.format_source());
        match current.runs.last() {
            Some(last) if current.has_changed_since(&last.run) => cause = CHANGED.to_owned(),
            Some(last) if last.run.fingerprint == fingerprint => return None,
            // An earlier release of Starling, which stored no fingerprints, has handled this model. Add the fingerprint
            // to that run, so that upgrading Starling does not start a new one.
            Some(last) if last.run.fingerprint.is_empty() && last.run.version == version => {
                let run = AutomationRun {
                    fingerprint,
                    spec: current.spec.clone(),
                    notification: None,
                    ..last.run.clone()
                };
                return Some(update_run(&current.resource, last, &run));
            }
            _ => {}
        }

        let run =
            AutomationRun { cause, version, fingerprint, after: now.index.get(), ..AutomationRun::default() };
        let (_, update) = begin_run(&current.resource, &current.runs, run, now.wall);
        return Some(update);
    };

    // If the open run has no version yet and finds the same model as the previous run, it has nothing to do.
    let last = previous_run_with_reusable_outcome(current, open)
        .filter(|last| open.run.version.is_empty() && last.fingerprint == fingerprint);
    if let Some(last) = last {
        let run = AutomationRun {
            version: last.version.clone(),
            fingerprint,
            pushed: last.pushed.clone(),
            ..open.run.clone()
        };
        return Some(end_with_same_outcome(current, &RunRecord { run, ..open.clone() }, last, now));
    }

    // Otherwise the open run takes this model. Anything that it has pushed for another model no longer counts.
    let is_new = open.run.fingerprint != fingerprint;
    is_new.then(|| {
        update_run(
            &current.resource,
            open,
            &AutomationRun { version, fingerprint, pushed: None, ..open.run.clone() },
        )
    })
}

/// Records which version has the content of the source. The run ends if the one before has dealt with that
/// version.
pub(super) fn on_pushed(
    current: &AutomationState,
    open: &RunRecord,
    label: &str,
    pushed: PushedVersion,
    now: StepTime,
) -> DetailUpdate {
    let is_same = |last: &&AutomationRun| {
        last.version == label && last.pushed.as_ref().is_none_or(|stored| *stored == pushed)
    };
    let last = previous_run_with_reusable_outcome(current, open).filter(is_same);
    // The push has succeeded, so a `Retry-After` delay from an earlier attempt no longer applies.
    let run = AutomationRun {
        version: label.to_owned(),
        pushed: Some(pushed),
        retry_after_seconds: 0,
        ..open.run.clone()
    };
    match last {
        Some(last) => end_with_same_outcome(current, &RunRecord { run, ..open.clone() }, last, now),
        None => update_run(&current.resource, open, &run),
    }
}

/// Returns the previous run if its outcome can be reused when the open run finds the same model. It cannot if that run
/// failed before its rollout, if a user has started the open run (`again`), or if the automation was edited since.
fn previous_run_with_reusable_outcome<'a>(
    current: &'a AutomationState,
    open: &'a RunRecord,
) -> Option<&'a AutomationRun> {
    let last = &current.before(open).next()?.run;
    let is_settled = last.state == RunState::Done || !last.rollout.is_empty();
    (is_settled && !open.run.again && !current.has_changed_since(last)).then_some(last)
}

/// Ends the open run with the same outcome as the previous run, `last`.
fn end_with_same_outcome(
    current: &AutomationState,
    open: &RunRecord,
    last: &AutomationRun,
    now: StepTime,
) -> DetailUpdate {
    let reason = match last.state {
        RunState::Failed => last.reason.clone(),
        _ => format!("nothing new: {} is still {}", current.automation.format_source(), last.version),
    };
    end_run(
        current,
        open,
        RunOutcome { stage: last.state, reason, rollout: last.rollout.clone(), is_reported: true },
        now,
    )
}

/// Records a failed poll. After the contacts were notified, only a new reason is written to the Raft log.
pub(super) fn on_failure(current: &AutomationState, reason: &str, now: StepTime) -> Option<DetailUpdate> {
    let stored = PollFailure::new(&current.resource).unwrap_or_default();
    let reason = shorten(reason, REASON_CHARACTERS_MAX).into_owned();
    if stored.failures >= FAILURES_BEFORE_NOTIFYING {
        if reason == stored.reason {
            return None;
        }
        let detail = current.resource.details.get(FAILURE_DETAIL)?;
        let is_old = now.log_micros.saturating_sub(detail.at.as_micros()) > REASON_AGE_MAX_MICROS;
        let was_automation_edited = detail.index < current.resource.revision;
        let is_outdated = is_old || was_automation_edited;
        return is_outdated.then(|| update_failure(current, &PollFailure { reason, notice: None, ..stored }));
    }
    let failures = stored.failures + 1;
    let notifies = failures == FAILURES_BEFORE_NOTIFYING;
    let failure = PollFailure {
        state: "failing".to_owned(),
        since: if stored.since.is_empty() { format_time(now.wall) } else { stored.since },
        reason,
        failures,
        notice: notifies.then_some(RunNotification::Fails),
        notify: if notifies { current.automation.notify.clone() } else { Vec::new() },
    };
    Some(update_failure(current, &failure))
}

/// Records that a source can be polled again.
pub(super) fn on_recovery(current: &AutomationState) -> Option<DetailUpdate> {
    let stored = PollFailure::new(&current.resource)?;
    let notice = (stored.failures >= FAILURES_BEFORE_NOTIFYING).then_some(RunNotification::Works);
    let failure = PollFailure { state: "ok".to_owned(), reason: String::new(), notice, ..stored };
    // `is_last` deletes the detail. Its final text stays in the history, and triggers the notification.
    Some(DetailUpdate { is_last: true, ..update_failure(current, &failure) })
}

fn update_failure(current: &AutomationState, failure: &PollFailure) -> DetailUpdate {
    let after = current.resource.details.get(FAILURE_DETAIL).map(|detail| detail.index).unwrap_or_default();
    set_detail(&current.resource, FAILURE_DETAIL.to_owned(), after, failure)
}
