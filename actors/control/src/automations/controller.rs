//! Runs all automations on the leader. Pushes take long, so each automation runs its current step in its own
//! task. The result of a step is written to the Raft log, and determines the next step.
//!
//! An automation reacts to an event, such as a new model in a registry (its source), by pushing and rolling out the
//! model or by calling another service. Its runs are stored as details of its resource.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use starling_connectors::contacts::outbox::CONTACT;
use starling_connectors::contacts::post::Webhooks;
use starling_domain::resources::DetailUpdate;
use starling_domain::{LogIndex, ModelName, Resource, ResourceCommand, RolloutName, State, VersionLabel};
use starling_raft::cluster_node::ClusterNode;
use starling_raft::consensus::Consensus;
use starling_resources::all_of;
use starling_resources::controller::{Controller, propose, set_details, set_statuses};
use starling_resources::document::spec_of;
use starling_rollouts::manifest::rollout::fit_to_level;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::next::{
    AutomationState, RunOutcome, RunStep, StepTime, adopt_last_run, begin_for_alert, begin_for_correction,
    begin_for_schedule, delete_old_runs, end_run, forecast, record_failure, step,
};
use super::run::{AutomationRun, PushedVersion, RunRecord, pause_of};
use super::source_steps::SourceSteps;
use super::status::{blocking_reason, status};
use super::template::Template;
use super::{Automation, Deploy, PushOutcome, StepError, call, polling};

/// Number of automations that take a step at once.
const CONCURRENT_STEPS_MAX: usize = 16;
/// Number of attempts to record the result of a step, and the pause between them.
const WRITE_ATTEMPTS_MAX: u32 = 60;
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs on every node, and decides only while the node leads.
pub struct AutomationController {
    worker: Arc<Worker>,
    /// The steps that this node is taking as the leader, by the log index that created their automation.
    steps: Mutex<BTreeMap<LogIndex, AbortOnDropHandle<()>>>,
}

/// Takes single steps.
struct Worker {
    consensus: Consensus,
    sources: SourceSteps,
    deploy: Arc<dyn Deploy>,
    webhooks: Webhooks,
    /// Wakes the controller when a step has finished.
    changed: Notify,
    stop: CancellationToken,
}

impl AutomationController {
    pub fn new(cluster: &ClusterNode, deploy: Arc<dyn Deploy>) -> Self {
        let consensus = cluster.consensus.clone();
        let sources = SourceSteps::new(cluster.artifacts.clone(), Arc::clone(&deploy));
        let webhooks = Webhooks::default();
        let changed = Notify::new();
        let stop = CancellationToken::new();
        Self {
            worker: Arc::new(Worker { consensus, sources, deploy, webhooks, changed, stop }),
            steps: Mutex::default(),
        }
    }

    /// Ends all steps, and lets no other begin.
    pub(crate) fn stop(&self) {
        self.worker.stop.cancel();
    }

    /// Describes what a run of this automation would do now, and changes nothing. The model's files are checked if
    /// they can be downloaded within `download_limit`.
    pub async fn forecast(
        &self,
        automation: &Arc<Resource>,
        download_limit: Duration,
    ) -> Result<String, String> {
        let unreadable = || "a newer binary has written this automation; update this node".to_owned();
        let current = AutomationState::new(automation).ok_or_else(unreadable)?;
        let sources = &self.worker.sources;
        let (state, now) = self.worker.state_and_time();
        let mut caveats = blocking_reason(&current, &state)
            .map(|blocking_reason| format!("; but {blocking_reason}"))
            .unwrap_or_default();
        if current.automation.source().is_none() {
            return Ok(format!("{}{caveats}", forecast(&current, AutomationRun::default(), &state, now)));
        }

        let resolved = sources.resolve(&current).await.map_err(|error| error.reason)?;
        let version = resolved.default_label.clone();
        let fingerprint = resolved.fingerprint.clone();
        let description = format!("{} is {version}", current.automation.format_source());
        let mut run = AutomationRun { version, fingerprint, ..AutomationRun::default() };
        if let Some(push) = &current.automation.action.push {
            match tokio::time::timeout(
                download_limit,
                Box::pin(sources.push(&current, &resolved, &state, true)),
            )
            .await
            {
                Ok(Ok(PushOutcome { label, ordinal })) => {
                    run.version = label;
                    run.pushed = ordinal
                        .map(|ordinal| PushedVersion { model: push.model.clone(), ordinal: ordinal.get() });
                }
                Ok(Err(error)) => return Ok(format!("{description}: would fail: {}{caveats}", error.reason)),
                Err(_) => {
                    caveats +=
                        "; its files were not checked, because the download takes too long for a dry run"
                }
            }
        }

        Ok(format!("{description}: {}{caveats}", forecast(&current, run, &state, now)))
    }

    /// Starts tasks for the steps that are due.
    fn start_due_steps(&self, all: &[AutomationState], state: &State, now: StepTime) {
        let mut steps = self.steps.lock();
        steps.retain(|_, task| !task.is_finished());
        self.worker.sources.retain(all);

        for current in all {
            let uid = current.resource.uid;
            if steps.len() >= CONCURRENT_STEPS_MAX {
                return;
            }
            if steps.contains_key(&uid) || pause_of(&current.resource).is_some() {
                continue;
            }

            let step = match current.open() {
                Some(run) => match step(current, run, state, now) {
                    // Neither needs a task. `reconcile` ends runs itself.
                    RunStep::Wait(_) | RunStep::End(_) => continue,
                    step => step,
                },
                None if current.automation.when.source().is_some()
                    && self.worker.sources.claim_poll(current) =>
                {
                    RunStep::Resolve
                }
                None => continue,
            };

            let worker = Arc::clone(&self.worker);
            let resource = Arc::clone(&current.resource);
            let task = tokio::spawn(async move {
                let mut status = worker.consensus.watch_status();
                tokio::select! {
                    () = worker.run_step(&resource, step) => worker.changed.notify_one(),
                    // The next leader takes the step.
                    _ = status.wait_for(|status| !status.is_leader) => {}
                    () = worker.stop.cancelled() => {}
                }
            });
            steps.insert(uid, AbortOnDropHandle::new(task));
        }
    }
}

impl Worker {
    fn state_and_time(&self) -> (Arc<State>, StepTime) {
        let applied = self.consensus.applied();
        let log_micros = self.consensus.log_time_now().as_micros();
        (applied.state, StepTime { wall: Timestamp::now(), log_micros, index: applied.index })
    }

    fn step_time(&self) -> StepTime {
        let (_, time) = self.state_and_time();
        time
    }

    /// Runs one step and records its result.
    async fn run_step(&self, automation: &Arc<Resource>, step: RunStep) {
        let Some(current) = AutomationState::new(automation) else { return };
        let changed: Vec<DetailUpdate> = match (current.open(), step) {
            // No run is open, so this step is a poll of the source, which may begin one.
            (None, _) => match self.sources.resolve_stable(&current).await {
                Ok(resolved) => {
                    let changed = [
                        polling::on_recovery(&current),
                        polling::on_resolved(&current, &resolved, self.step_time()),
                    ];
                    changed.into_iter().flatten().collect()
                }
                Err(error) => {
                    self.sources.back_off(&current, error.retry_after.unwrap_or_default());
                    polling::on_failure(&current, &error.reason, self.step_time()).into_iter().collect()
                }
            },
            (Some(run), step) => match Box::pin(self.advance_run(&current, run, step)).await {
                Ok(changed) => changed.into_iter().collect(),
                Err(error) => vec![record_failure(&current, run, &error, self.step_time())],
            },
        };
        self.write(changed).await;
    }

    /// Takes the next step of a run, and returns the update of the stored run if one is needed. Starting a rollout
    /// needs none, because the rollout itself appears in the replicated state.
    async fn advance_run(
        &self,
        current: &AutomationState,
        run: &RunRecord,
        step: RunStep,
    ) -> Result<Option<DetailUpdate>, StepError> {
        match step {
            RunStep::Resolve => {
                let resolved = self.sources.resolve_stable(current).await?;
                Ok(polling::on_resolved(current, &resolved, self.step_time()))
            }
            RunStep::Push => self.push(current, run).await,
            RunStep::Start(name) => self.start(current, run, &name).await.map(|()| None),
            RunStep::Call => {
                let reply = call::call(&self.webhooks, current, run).await?;
                Ok(Some(end_run(current, run, RunOutcome::done(reply), self.step_time())))
            }
            RunStep::Wait(_) | RunStep::End(_) => Ok(None),
        }
    }

    /// Fetches and pushes the source's model. If it has changed, the run continues with the newer model.
    async fn push(
        &self,
        current: &AutomationState,
        run: &RunRecord,
    ) -> Result<Option<DetailUpdate>, StepError> {
        let resolved = self.sources.resolve_stable(current).await?;
        if resolved.fingerprint != run.run.fingerprint {
            return Ok(polling::on_resolved(current, &resolved, self.step_time()));
        }
        let state = self.consensus.applied().state;
        let PushOutcome { label, ordinal } = self.sources.push(current, &resolved, &state, false).await?;
        let pushed = current.automation.action.push.as_ref().zip(ordinal);
        let pushed =
            pushed.map(|(push, ordinal)| PushedVersion { model: push.model.clone(), ordinal: ordinal.get() });
        Ok(pushed.map(|pushed| polling::on_pushed(current, run, &label, pushed, self.step_time())))
    }

    /// Starts the rollout of the run's version. The automation's notification channels are added to the rollout's.
    async fn start(
        &self,
        current: &AutomationState,
        run: &RunRecord,
        name: &RolloutName,
    ) -> Result<(), StepError> {
        let Automation { action, notify, .. } = &current.automation;
        let Some((push, rollout)) = action.push.as_ref().zip(action.rollout.as_ref()) else {
            return Ok(());
        };

        let state = self.consensus.applied().state;
        let template = all_of::<Template>(&state).find(|known| known.key.name.as_str() == rollout.template);

        // The template may be declared a moment later.
        let missing = || StepError::transient(format!("there is no template '{}'", rollout.template));
        let template: Template = template.and_then(|known| spec_of(known)).ok_or_else(missing)?;
        let model = push.model.parse::<ModelName>().map_err(StepError::permanent)?;
        let label = run.run.version.parse::<VersionLabel>().map_err(StepError::permanent)?;
        let mut plan = template.plan(&model, &label).map_err(|error| {
            StepError::permanent(format!("template '{}' cannot be used: {error}", rollout.template))
        })?;
        if let Some(note) = fit_to_level(&mut plan, state.cluster.feature_level) {
            tracing::warn!(rollout = %name, "{note}");
        }
        for contact in notify {
            let contact = format!("{CONTACT}{contact}");
            if !plan.webhooks.contains(&contact) {
                plan.webhooks.push(contact);
            }
        }

        // `run.run.after` is the log index at which the run began. A rollout with this name that has not changed since
        // then may be replaced. Had it been for the same version, the run would have ended before this step, unless a
        // user had requested a repeat (`again`).
        let replaces_old_rollout =
            state.rollouts.get(name.as_str()).is_some_and(|old| old.revision.get() <= run.run.after);
        self.deploy.start(current.name(), name, &plan, run.run.again || replaces_old_rollout).await
    }

    /// Writes the result of a step to the Raft log, with retries. If the result were lost, the step would run again
    /// and might call a webhook twice.
    async fn write(&self, details: Vec<DetailUpdate>) {
        if details.is_empty() {
            return;
        }
        let command = ResourceCommand::SetDetails { details };
        for _ in 0..WRITE_ATTEMPTS_MAX {
            if propose(&self.consensus, command.clone()).await.is_some() {
                return;
            }
            tokio::time::sleep(WRITE_RETRY_DELAY).await;
        }
    }
}

impl Controller for AutomationController {
    const INTERVAL: Duration = Duration::from_secs(1);

    async fn reconcile(&self, _state: &Arc<State>) -> Vec<ResourceCommand> {
        // The state is read again, so that it matches the log index in `now`.
        let (state, now) = self.worker.state_and_time();
        let all: Vec<AutomationState> =
            all_of::<Automation>(&state).filter_map(AutomationState::new).collect();
        self.start_due_steps(&all, &state, now);

        let mut details = Vec::new();
        let mut statuses = Vec::new();
        let mut commands = Vec::new();
        for current in &all {
            statuses.extend(status(current, &state, now));
            // Housekeeping: prune the run history, and upgrade the last run if an earlier release has written it.
            details.extend(delete_old_runs(current).chain(adopt_last_run(current)));
            let scheduled = begin_for_schedule(current, now);
            if !scheduled.is_empty() {
                commands.push(ResourceCommand::SetDetailsTogether { details: scheduled });
                continue;
            }
            if pause_of(&current.resource).is_some() {
                continue;
            }

            // Begin a run if the triggering alert has fired, or if the automation was edited after a failed run.
            details
                .extend(begin_for_alert(current, &state, now).or_else(|| begin_for_correction(current, now)));

            if let Some(run) = current.open()
                && let RunStep::End(outcome) = step(current, run, &state, now)
            {
                details.push(end_run(current, run, outcome, now));
            }
        }

        commands.extend(set_details(&details).chain(set_statuses(&statuses)));
        commands
    }

    async fn wakeup(&self) {
        self.worker.changed.notified().await;
    }
}
