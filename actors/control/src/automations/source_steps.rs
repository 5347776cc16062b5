//! The steps of an automation that access its source, which is the registry or bucket that holds its model: polling
//! the source, downloading the model, and pushing it to the cluster as a version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_connectors::sources::{ModelSource, Poller, ResolvedSource, SourceConfig, SourceVariables};
use starling_domain::{LogIndex, ModelName, Phase, State};
use starling_raft::artifacts::{ArtifactStore, ScratchFolder};
use starling_resources::SecretError;

use super::next::{AutomationState, RETRY_AFTER_MAX};
use super::{Deploy, NewVersion, PushOutcome, StepError, secrets};

/// Limits of the quiet period: the time for which a model's files must stay unchanged before their upload counts as
/// complete. Within these limits, the period equals the polling interval.
const QUIET_PERIOD_MIN: Duration = Duration::from_secs(10);
const QUIET_PERIOD_MAX: Duration = Duration::from_mins(1);

pub(super) struct SourceSteps {
    artifacts: ArtifactStore,
    deploy: Arc<dyn Deploy>,
    /// The polling state of each automation, by the revision of its document. A new leader starts without it.
    polls: Mutex<BTreeMap<LogIndex, PollState>>,
}

#[derive(Default)]
struct PollState {
    poller: Poller,
    next_poll: Option<Instant>,
    has_warned: bool,
}

impl SourceSteps {
    pub(super) fn new(artifacts: ArtifactStore, deploy: Arc<dyn Deploy>) -> Self {
        Self { artifacts, deploy, polls: Mutex::default() }
    }

    /// Drops the polling state of automations that were edited or deleted.
    pub(super) fn retain(&self, all: &[AutomationState]) {
        let revisions: BTreeSet<LogIndex> =
            all.iter().map(|automation| automation.resource.revision).collect();
        self.polls.lock().retain(|revision, _| revisions.contains(revision));
    }

    /// Returns whether a poll is due, and if so schedules the one after it.
    pub(super) fn claim_poll(&self, current: &AutomationState) -> bool {
        let mut polls = self.polls.lock();
        let now = Instant::now();
        let next_poll = &mut polls.entry(current.resource.revision).or_default().next_poll;
        let is_due = next_poll.is_none_or(|next| next <= now);
        if is_due {
            // The cap keeps a huge interval from overflowing the `Instant`.
            *next_poll = Some(now + current.automation.every().min(Duration::from_hours(24 * 365)));
        }
        is_due
    }

    /// Delays the next poll for as long as the source has requested.
    pub(super) fn back_off(&self, current: &AutomationState, pause: Duration) {
        let mut polls = self.polls.lock();
        let next_poll = &mut polls.entry(current.resource.revision).or_default().next_poll;
        *next_poll = (*next_poll).max(Some(Instant::now() + pause.min(RETRY_AFTER_MAX)));
    }

    /// Returns the source's model at this moment, even if an upload is under way.
    pub(super) async fn resolve(&self, current: &AutomationState) -> Result<ResolvedSource, StepError> {
        let (source, config) = self.source(current).await?;
        Ok(source.resolve(&config).await?)
    }

    /// Returns the source's model, once it has stopped changing.
    pub(super) async fn resolve_stable(
        &self,
        current: &AutomationState,
    ) -> Result<ResolvedSource, StepError> {
        let (source, config) = self.source(current).await?;
        let first = source.resolve(&config).await?;
        if !Poller::is_needed_for(&first) {
            return Ok(first);
        }
        // The model that the latest run has seen was stable already, so the poller does not wait for it again.
        let last_fingerprint = current
            .runs
            .iter()
            .rev()
            .map(|record| record.run.fingerprint.as_str())
            .find(|fingerprint| !fingerprint.is_empty())
            .unwrap_or_default();
        let quiet_period = current.automation.every().clamp(QUIET_PERIOD_MIN, QUIET_PERIOD_MAX);
        let folder = self.scratch_folder().await?;
        let revision = current.resource.revision;
        // The poller is cloned and stored back, so that the lock is not held while waiting.
        let mut poller = self.polls.lock().entry(revision).or_default().poller.clone();
        let stable =
            Box::pin(poller.stable(&source, first, &config, folder.path(), last_fingerprint, quiet_period))
                .await;
        self.polls.lock().entry(revision).or_default().poller = poller;
        Ok(stable?)
    }

    /// Downloads the model and pushes it, unless the stable version was already made from it.
    pub(super) async fn push(
        &self,
        current: &AutomationState,
        resolved: &ResolvedSource,
        state: &State,
        dry_run: bool,
    ) -> Result<PushOutcome, StepError> {
        let push = current
            .automation
            .action
            .push
            .as_ref()
            .ok_or_else(|| StepError::permanent("there is no push"))?;

        let live = state.models.get(&push.model).and_then(|model| state.stable_version(model));
        if let Some(live) = live.filter(|live| !matches!(live.phase, Phase::Failed(_)))
            && live.origin.as_ref().is_some_and(|origin| resolved.is_origin_of(origin.fingerprint()))
        {
            return Ok(PushOutcome { label: live.label.to_string(), ordinal: Some(live.ordinal) });
        }

        let (source, config) = self.source(current).await?;
        let folder = self.scratch_folder().await?;
        let scratch = self.scratch_folder().await?;
        let files = source.fetch(resolved, &config, folder.path()).await?;
        let model = push.model.parse::<ModelName>().map_err(StepError::permanent)?;
        let files = files.as_path();
        let scratch = scratch.path();
        let code = push.code;
        let version = NewVersion { model: &model, files, scratch, source: resolved, code, dry_run };
        self.deploy.push(current.name(), version).await.map_err(|error| {
            // Name the source instead of the temporary path, which is deleted before anybody reads the error.
            StepError { reason: error.reason.replace(&*files.to_string_lossy(), &resolved.source), ..error }
        })
    }

    async fn scratch_folder(&self) -> Result<ScratchFolder, StepError> {
        let artifacts = self.artifacts.clone();
        let folder = tokio::task::spawn_blocking(move || artifacts.scratch_folder(0)).await;
        let folder = folder.map_err(std::io::Error::other).flatten();
        folder.map_err(|error| {
            StepError::transient(format!("there is no folder for the model's files: {error}"))
        })
    }

    /// Returns the source and the configuration, including secrets, with which it is accessed. The first call for each
    /// revision of the automation also logs any warnings about that configuration.
    async fn source(&self, current: &AutomationState) -> Result<(ModelSource, SourceConfig), StepError> {
        let source = ModelSource::parse(&current.automation.source().unwrap_or_default())?;
        let declared = current.automation.secrets.clone();
        let read_task = tokio::task::spawn_blocking(move || {
            let read = declared.into_iter().map(|(name, secret)| secret.read().map(|secret| (name, secret)));
            read.collect::<Result<SourceVariables, SecretError>>()
        });
        // An unreadable secret is a transient error, because the node may be given the secret later.
        let variables = read_task.await.map_err(StepError::permanent)?.map_err(StepError::transient)?;
        let config =
            SourceConfig::new(secrets::merge(variables, SourceConfig::environment()), self.deploy.buckets());
        let has_warned = std::mem::replace(
            &mut self.polls.lock().entry(current.resource.revision).or_default().has_warned,
            true,
        );
        if !has_warned {
            for warning in source.warnings(&config) {
                tracing::warn!(automation = current.name(), "{warning}");
            }
        }
        Ok((source, config))
    }
}
