//! Decides when an automation starts a run, and what the run's next step is, from the replicated state alone.
//!
//! A `RunRecord` holds the id of a run, and its stored fields in `run`. Two of those fields recur here: `after` is the
//! Raft log index at which the run began, and `again` is set if a user started the run, which allows it to repeat a
//! rollout that has already ended.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;
use starling_connectors::sources::identity::fingerprint;
use starling_domain::resources::DetailUpdate;
use starling_domain::rollouts::{RolloutOutcome, RolloutPhase};
use starling_domain::{
    LogIndex, ModelName, Ordinal, PartsPerMillion, Phase, Resource, ResourceKey, Rollout, RolloutName, State,
    Version, VersionLabel, VersionRef,
};
use starling_jobs::run::{delete_detail, format_time, run_name};
use starling_jobs::{retry_delay, schedule};
use starling_monitoring::alerts::{self, Alert};
use starling_resources::Kind;
use starling_resources::document::spec_of;
use starling_resources::duration::ManifestDuration;
use starling_rollouts::release::{ReleaseState, ReleaseStep, next_step, rollout_name, short_name};
use starling_rollouts::rollout::plan::outcome_name;
use starling_strings::shorten;

use super::run::{
    AutomationRun, PushedVersion, RunNotification, RunRecord, RunState, begin_run, pause_of, runs_of,
    update_run,
};
use super::{Automation, Push, StepError};

/// Number of tries for all steps of one run together.
const TRIES_MAX: u32 = 5;
/// Number of ended runs that the replicated state keeps for each automation.
const RUNS_KEPT: usize = 10;
const REASON_CHARACTERS_MAX: usize = 600;
/// Upper limit for a server's `Retry-After` delay. An hour is enough for GitHub's rate limits to reset.
pub(super) const RETRY_AFTER_MAX: Duration = Duration::from_hours(1);
/// The parts of a document that decide what a run does. A change of `every` or `notify` starts no run.
const SPEC_PARTS: [&str; 4] = ["/spec/when/mlflow", "/spec/when/source", "/spec/do", "/spec/secrets"];
/// The cause that is recorded for a run that an edit of the automation has started.
pub(super) const CHANGED: &str = "the automation was changed";

/// An automation with its runs.
pub(super) struct AutomationState {
    pub resource: Arc<Resource>,
    pub automation: Automation,
    /// The oldest first.
    pub runs: Vec<RunRecord>,
    /// The fingerprint of the parts of the document that decide what a run does.
    pub spec: String,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct StepTime {
    pub wall: Timestamp,
    pub log_micros: u64,
    /// Log index of the state that is evaluated.
    pub index: LogIndex,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RunStep {
    /// Query the source for its current model.
    Resolve,
    /// Download the model, and push it unless the cluster has the same content.
    Push,
    Start(RolloutName),
    /// Call GitHub or the webhook.
    Call,
    /// Something else has to happen first, which the text describes.
    Wait(String),
    End(RunOutcome),
}

/// Result of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RunOutcome {
    pub stage: RunState,
    pub reason: String,
    /// The rollout that has ended with the run.
    pub rollout: String,
    /// Whether the contacts have been notified of a failure already.
    pub is_reported: bool,
}

impl RunOutcome {
    pub fn done(reason: impl Into<String>) -> Self {
        Self { stage: RunState::Done, reason: reason.into(), ..Self::default() }
    }

    pub fn failed(reason: impl Into<String>) -> Self {
        Self { stage: RunState::Failed, reason: reason.into(), ..Self::default() }
    }
}

impl AutomationState {
    /// Returns `None` if a newer binary has written the document.
    pub fn new(resource: &Arc<Resource>) -> Option<Self> {
        let automation = spec_of(resource)?;
        let runs = runs_of(resource);
        let document: Value = serde_json::from_str(&resource.document).ok()?;
        let spec =
            fingerprint(SPEC_PARTS.map(|part| document.pointer(part).unwrap_or(&Value::Null).to_string()));
        Some(Self { resource: Arc::clone(resource), automation, runs, spec })
    }

    pub fn name(&self) -> &str {
        self.resource.key.name.as_str()
    }

    /// The active run.
    pub fn open(&self) -> Option<&RunRecord> {
        self.runs.iter().find(|run| !run.is_over())
    }

    /// Runs before this one, the newest first.
    pub fn before<'a>(&'a self, run: &'a RunRecord) -> impl Iterator<Item = &'a RunRecord> {
        self.runs.iter().rev().filter(move |known| known.id < run.id)
    }

    /// Whether the automation was changed after this run had ended.
    pub fn has_changed_since(&self, run: &AutomationRun) -> bool {
        !run.spec.is_empty() && run.spec != self.spec
    }
}

/// Adds the automation's current fingerprint to its last run if an earlier release has left it empty, so that only
/// later changes start a run.
pub(super) fn adopt_last_run(current: &AutomationState) -> Option<DetailUpdate> {
    let last = current.runs.last().filter(|last| last.is_over() && last.run.spec.is_empty())?;
    let run = AutomationRun { spec: current.spec.clone(), notification: None, ..last.run.clone() };
    Some(update_run(&current.resource, last, &run))
}

/// Repeats a failed run after the automation was corrected. An automation that polls a source does so at its next
/// poll.
pub(super) fn begin_for_correction(current: &AutomationState, now: StepTime) -> Option<DetailUpdate> {
    if current.automation.when.source().is_some() {
        return None;
    }
    let last = &current.runs.last()?.run;
    let run = AutomationRun {
        cause: CHANGED.to_owned(),
        after: now.index.get(),
        path: last.path.clone(),
        ..AutomationRun::default()
    };
    let is_corrected = last.state == RunState::Failed && current.has_changed_since(last);
    if !is_corrected {
        return None;
    }
    let (_, update) = begin_run(&current.resource, &current.runs, run, now.wall);
    Some(update)
}

/// Begins a run if the alert of the automation fires again. Alerts about its own rollouts do not count, because
/// a rollout that fails would start the next one.
pub(super) fn begin_for_alert(
    current: &AutomationState,
    state: &State,
    now: StepTime,
) -> Option<DetailUpdate> {
    let name = current.automation.when.alert.as_deref()?;
    if current.open().is_some() {
        return None;
    }
    let key = ResourceKey { kind: Alert::NAME.parse().ok()?, name: name.parse().ok()? };
    let is_own = |about: &str| {
        about.strip_prefix("rollout ").is_some_and(|rollout| is_own_rollout(current.name(), rollout, state))
    };
    let firing = alerts::firing(state.resources.get(&key)?).filter(|(about, _)| !is_own(about));
    let (about, since) = firing.max_by_key(|(_, since)| *since)?;
    // A run that an alert has started stores in `alert` the time since which the alert's condition was met.
    let last_handled = current.runs.iter().filter_map(|run| run.run.alert.parse::<Timestamp>().ok()).max();
    if last_handled.is_some_and(|last_handled| since <= last_handled) {
        return None;
    }
    let cause = format!("alert {name}: {about}");
    let run =
        AutomationRun { cause, alert: since.to_string(), after: now.index.get(), ..AutomationRun::default() };
    let (_, update) = begin_run(&current.resource, &current.runs, run, now.wall);
    Some(update)
}

/// Follows the schedule. The updates must be written together, so that each due time starts one run. Of the times
/// that have passed during an outage or a long run, only the latest starts one.
pub(super) fn begin_for_schedule(current: &AutomationState, now: StepTime) -> Vec<DetailUpdate> {
    let resource = &current.resource;
    let (Some(schedule), None) = (current.automation.when.cron(), pause_of(resource)) else {
        return Vec::from_iter(schedule::forget(resource));
    };
    let Some(last) = schedule.last_handled(resource, now.wall) else {
        return vec![schedule.mark_handled(resource, now.wall)];
    };
    let (latest, _) = schedule.last_and_next(now.wall);
    let Some(due) = latest.filter(|due| *due > last && current.open().is_none()) else { return Vec::new() };

    let (_, first_due) = schedule.last_and_next(last);
    let note = if first_due.is_some_and(|first| first < due) { "; earlier times were missed" } else { "" };
    let cause = format!("schedule {}{note}", format_time(due));
    let run = AutomationRun { cause, after: now.index.get(), ..AutomationRun::default() };
    let (_, new_run) = begin_run(resource, &current.runs, run, now.wall);
    vec![schedule.mark_handled(resource, due), new_run]
}

/// The rollouts of an automation are named `AUTOMATION-LABEL`, with the first part shortened if the name is too long.
fn is_own_rollout(automation: &str, name: &str, state: &State) -> bool {
    let candidate = state.rollouts.get(name).and_then(|rollout| {
        state.models.get(rollout.spec.model.as_str())?.versions.get(rollout.spec.candidate()?)
    });
    match candidate {
        Some(version) => name == rollout_name(automation, version.label.as_str()),
        // The rollout or its version was deleted, so the label is unknown.
        None => [automation.to_owned(), short_name(automation)]
            .iter()
            .any(|owner| name.starts_with(&format!("{owner}-"))),
    }
}

/// Returns the next step of an active run.
pub(super) fn step(current: &AutomationState, run: &RunRecord, state: &State, now: StepTime) -> RunStep {
    if let Some(cause) = reason_to_wait(current, run, now) {
        return RunStep::Wait(cause);
    }
    let Some(push) = &current.automation.action.push else { return RunStep::Call };
    if run.run.version.is_empty() {
        return RunStep::Resolve;
    }

    let label = match run.run.version.parse::<VersionLabel>() {
        Ok(label) => label,
        Err(error) => return RunStep::End(RunOutcome::failed(error.to_string())),
    };
    let model = state.models.get(&push.model);
    let version = model.and_then(|model| model.version(&VersionRef::Label(label.clone())));

    // A version with the right label may have other content, so the run must have pushed or compared this very
    // version. Runs of earlier releases have no fingerprint and did not record that, so their label is trusted.
    let is_verified = |version: &&Arc<Version>| {
        let pushed = PushedVersion { model: push.model.clone(), ordinal: version.ordinal.get() };
        run.run.fingerprint.is_empty() || run.run.pushed == Some(pushed)
    };
    let Some(version) = version.filter(is_verified) else { return RunStep::Push };

    let version_name = format!("{label} of {}", push.model);
    match &version.phase {
        Phase::Registered => RunStep::Wait(format!("{version_name} is being loaded")),
        Phase::Failed(reason) => {
            RunStep::End(RunOutcome::failed(format!("{version_name} cannot be loaded: {reason}")))
        }
        Phase::Ready | Phase::Retired if current.automation.action.rollout.is_none() => {
            RunStep::End(RunOutcome::done(format!("{version_name} is ready")))
        }
        Phase::Ready | Phase::Retired => roll_out(current, run, push, version, state),
    }
}

/// Returns the reason why a run has to wait before its next step.
fn reason_to_wait(current: &AutomationState, run: &RunRecord, now: StepTime) -> Option<String> {
    let elapsed_micros = now.log_micros.saturating_sub(run.changed_at);
    let requested = Duration::from_secs(run.run.retry_after_seconds.into());
    if u128::from(elapsed_micros) < retry_delay(run.run.tries).max(requested).as_micros() {
        return Some(format!("it will be tried again: {}", run.run.reason));
    }
    if current.automation.when.schedule.is_some() {
        return None;
    }
    // Runs must be `every` apart, unless a user has started this one or the automation was edited since the last one.
    let every = current.automation.every();
    let last = last_start(current, run, every)?;
    let is_corrected =
        current.before(run).next().is_some_and(|before| current.has_changed_since(&before.run));
    let is_early = !run.run.again && !is_corrected && now.wall.duration_since(last).unsigned_abs() < every;
    is_early.then(|| format!("the last run began less than {} ago", ManifestDuration(every)))
}

/// Returns the effective start of the previous run: the time at which it was allowed to take its first step. That is
/// later than its stored start if it had to wait for its own predecessor, so all earlier runs are replayed in order.
fn last_start(current: &AutomationState, run: &RunRecord, every: Duration) -> Option<Timestamp> {
    // The effective start and the end of the previous run.
    let mut last: Option<(Timestamp, Timestamp)> = None;
    for AutomationRun { started, ended, again, .. } in
        current.runs.iter().filter(|known| known.id < run.id).map(|known| &known.run)
    {
        let (Ok(started), Ok(ended)) = (started.parse::<Timestamp>(), ended.parse::<Timestamp>()) else {
            continue;
        };
        let start = match last {
            Some((previous_start, previous_end)) if !again => {
                let next_allowed = previous_start.checked_add(every).unwrap_or(started);
                started.max(previous_end).max(next_allowed)
            }
            Some((_, previous_end)) => started.max(previous_end),
            None => started,
        };
        // The computed start may lie after the run's end if `every` has been increased since, so it is capped.
        last = Some((start.min(ended), ended));
    }
    last.map(|(start, _)| start)
}

/// Returns the next step of a run whose version is ready: start its rollout, wait for one, or end.
fn roll_out(
    current: &AutomationState,
    run: &RunRecord,
    push: &Push,
    version: &Version,
    state: &State,
) -> RunStep {
    let name = match rollout_name(current.name(), version.label.as_str()).parse::<RolloutName>() {
        Ok(name) => name,
        Err(error) => return RunStep::End(RunOutcome::failed(error.to_string())),
    };
    let same_name = state.rollouts.get(name.as_str());

    // The name may have been used for another model, or for a version that was deleted since.
    let same_version = same_name.filter(|rollout| {
        rollout.spec.model.as_str() == push.model && rollout.spec.candidate() == Some(&version.ordinal)
    });

    // The run follows a rollout of its version that started after the run began, or that is still active.
    let is_own = |rollout: &&Arc<Rollout>| rollout.started_at.get() > run.run.after || !rollout.is_over();
    if let Some(own) = same_version.filter(is_own) {
        return step_for_rollout(own);
    }

    // Old rollouts are pruned from the state, so earlier runs are also searched for a rollout of this version.
    let has_rolled_it_out = |before: &RunRecord| has_rolled_out(before, run, push, &name);

    // The rollout that currently controls the model's traffic, if any.
    let owner = push.model.parse::<ModelName>().ok().and_then(|model| state.rollouts.owner_of(&model));
    let blocking_rollout = owner.or_else(|| same_name.filter(|other| !other.is_over()));

    // There is an objection if this version, or one with the same file, was rolled back before.
    let has_lost_traffic =
        state.models.get(&push.model).is_some_and(|model| model.objection(version).is_some());
    let situation = ReleaseState {
        has_own_rollout: false,
        is_live: has_all_traffic(state, &push.model, version.ordinal),
        was_refused: same_version.is_some() || has_lost_traffic || current.before(run).any(has_rolled_it_out),
        // The user's request to repeat covers only a rollout that had ended before the run began. It does not cover
        // one that was aborted while the run was waiting.
        again: run.run.again && same_version.is_none_or(|rollout| rollout.revision.get() <= run.run.after),
        blocking_rollout: blocking_rollout.map(|other| other.name.as_str()),
    };

    match next_step(situation) {
        ReleaseStep::Nothing | ReleaseStep::Follow => RunStep::End(RunOutcome::done(format!(
            "{} answers all requests of {}",
            version.label, push.model
        ))),
        ReleaseStep::Refuse if same_version.is_none() && has_lost_traffic => {
            RunStep::End(RunOutcome::failed(format!(
                "{} has lost its traffic before, and is not rolled out by itself; `starling automation run {}` starts it",
                version.label,
                current.name()
            )))
        }
        ReleaseStep::Refuse => RunStep::End(RunOutcome::failed(format!(
            "rollout {name} has ended before, and is not started again by itself; `starling automation run {}` starts it",
            current.name()
        ))),
        ReleaseStep::WaitFor(other) => RunStep::Wait(format!("rollout {other} has to end first")),
        ReleaseStep::Start => RunStep::Start(name),
    }
}

/// Whether the earlier run `before` has started the rollout `name` for the same version as `run`.
fn has_rolled_out(before: &RunRecord, run: &RunRecord, push: &Push, name: &RolloutName) -> bool {
    let is_same_model = before.run.pushed.as_ref().is_none_or(|pushed| pushed.model == push.model);
    let is_same_content = before.run.fingerprint.is_empty() || before.run.fingerprint == run.run.fingerprint;
    before.run.rollout == name.as_str()
        && (before.run.pushed == run.run.pushed || is_same_model && is_same_content)
}

fn step_for_rollout(rollout: &Rollout) -> RunStep {
    let name = &rollout.name;
    match &rollout.phase {
        RolloutPhase::Running => RunStep::Wait(format!("rollout {name} is under way")),
        RolloutPhase::Paused { .. } => RunStep::Wait(format!("rollout {name} is paused")),
        RolloutPhase::Held { reason } => RunStep::Wait(format!("rollout {name} is held: {reason}")),
        RolloutPhase::Finished { ending, reason, .. } => {
            let stage = match ending {
                RolloutOutcome::Promoted | RolloutOutcome::Completed => RunState::Done,
                RolloutOutcome::RolledBack | RolloutOutcome::Aborted | RolloutOutcome::Undone => {
                    RunState::Failed
                }
            };
            let reason = format!("rollout {name} was {}: {reason}", outcome_name(*ending));
            // The rollout has notified the contacts itself.
            RunStep::End(RunOutcome { stage, reason, rollout: name.to_string(), is_reported: true })
        }
    }
}

fn has_all_traffic(state: &State, model: &str, ordinal: Ordinal) -> bool {
    let route = state.routes.get(model);
    route.is_some_and(|route| route.weights == [(ordinal, PartsPerMillion::ALL)])
}

/// Ends a run, and decides whether contacts are notified.
pub(super) fn end_run(
    current: &AutomationState,
    run: &RunRecord,
    outcome: RunOutcome,
    now: StepTime,
) -> DetailUpdate {
    let RunOutcome { stage, reason, rollout, is_reported } = outcome;
    let reason = shorten(&reason, REASON_CHARACTERS_MAX).into_owned();
    let was_notified = current.before(run).next().is_some_and(|before| before.run.is_notified);
    let notification = match stage {
        RunState::Failed if !is_reported && !is_failure_already_reported(current, run, &reason) => {
            Some(RunNotification::Fails)
        }
        RunState::Done if was_notified => Some(RunNotification::Works),
        _ => None,
    };

    // Stays set from the notification of a failure until a run succeeds.
    let is_notified =
        notification == Some(RunNotification::Fails) || (was_notified && stage == RunState::Failed);
    let notify = if notification.is_some() { current.automation.notify.clone() } else { Vec::new() };
    let ended = format_time(now.wall);
    let spec = current.spec.clone();
    let ended_run = AutomationRun {
        state: stage,
        reason,
        ended,
        rollout,
        notification,
        is_notified,
        notify,
        spec,
        ..run.run.clone()
    };
    update_run(&current.resource, run, &ended_run)
}

/// Whether an earlier run had the same failure. For a run with a version, that means the same version and reason, so a
/// registry alias that keeps returning to a broken version is reported once. For a run without a version, it means
/// another failed run without a version, with no successful run in between.
fn is_failure_already_reported(current: &AutomationState, run: &RunRecord, reason: &str) -> bool {
    let version = &run.run.version;
    let is_failure =
        |earlier: &AutomationRun| earlier.state == RunState::Failed && earlier.version == *version;
    let mut earlier_runs = current.before(run).map(|record| &record.run);
    if version.is_empty() {
        earlier_runs.take_while(|earlier| earlier.state != RunState::Done).any(is_failure)
    } else {
        earlier_runs.any(|earlier| is_failure(earlier) && earlier.reason == reason)
    }
}

/// Records that a step has failed. The run ends if another try would not help, or after the last one.
pub(super) fn record_failure(
    current: &AutomationState,
    run: &RunRecord,
    error: &StepError,
    now: StepTime,
) -> DetailUpdate {
    let tries = run.run.tries + 1;
    if !error.is_transient || tries >= TRIES_MAX {
        return end_run(current, run, RunOutcome::failed(error.reason.as_str()), now);
    }
    let reason = shorten(&error.reason, REASON_CHARACTERS_MAX).into_owned();
    let requested = error.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX);
    let retry_after_seconds = requested.as_secs_f64().ceil() as u32;
    update_run(
        &current.resource,
        run,
        &AutomationRun { tries, reason, retry_after_seconds, ..run.run.clone() },
    )
}

/// Returns the updates that delete all ended runs but the latest `RUNS_KEPT`.
pub(super) fn delete_old_runs(current: &AutomationState) -> impl Iterator<Item = DetailUpdate> {
    let ended_runs: Vec<&RunRecord> = current.runs.iter().filter(|run| run.is_over()).collect();
    let excess = ended_runs.len().saturating_sub(RUNS_KEPT);
    ended_runs.into_iter().take(excess).filter_map(move |run| {
        let (about, detail) = current.resource.details.get_key_value(run_name(&run.id).as_str())?;
        Some(delete_detail(&current.resource, about, detail))
    })
}

/// Describes what a run would do now. `run` has what is known about the source's model.
pub(super) fn forecast(
    current: &AutomationState,
    run: AutomationRun,
    state: &State,
    now: StepTime,
) -> String {
    let run = AutomationRun { again: true, after: now.index.get(), ..run };
    // This hypothetical run must count as the newest one, and `~` sorts after every real id.
    let record = RunRecord { id: "~".to_owned(), run, index: LogIndex::default(), changed_at: 0 };

    let rollout_suffix = |label: &str| match &current.automation.action.rollout {
        Some(rollout) => {
            format!(
                ", and start rollout {} by template {}",
                rollout_name(current.name(), label),
                rollout.template
            )
        }
        None => String::new(),
    };

    let model = current.automation.action.push.as_ref().map(|push| push.model.as_str()).unwrap_or_default();
    match step(current, &record, state, now) {
        RunStep::Push => {
            format!("would push {} of {model}{}", record.run.version, rollout_suffix(&record.run.version))
        }
        RunStep::Start(name) => format!("would start rollout {name}"),
        RunStep::Wait(reason) => format!("would wait: {reason}"),
        RunStep::End(outcome) => format!("would change nothing: {}", outcome.reason),
        RunStep::Resolve | RunStep::Call => format!("would {}", current.automation.action.describe()),
    }
}
