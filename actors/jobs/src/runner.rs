//! Connects the actors of jobs to the node: it follows the Raft log for their assignments, starts their worker
//! processes, and passes on their results and progress.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use ractor::{Actor, ActorCell, ActorRef};
use serde_json::{Value, json};
use starling_connectors::lookups::LookedUpColumns;
use starling_domain::resources::DetailUpdate;
use starling_domain::{Command, Principal, Rejection, RequestId, ResourceCommand, Version};
use starling_monitoring::inference_log::batch_logs;
use starling_proto::peer::NodeReport;
use starling_proto::peer::node_report::Work;
use starling_proto::peer::node_report::work::Progress;
use starling_raft::artifacts::ArtifactStore;
use starling_raft::cluster_node::ClusterNode;
use starling_raft::consensus::{AppliedState, Consensus, ProposeError};
use starling_resources::worker_process::{self, ProcessError};
use starling_serving::Inference;
use starling_serving::placement::readiness_view::ReadinessView;
use starling_serving::request_schema::declared;
use tokio::sync::watch;
use uuid::Uuid;

use super::assignment::{Assignment, AssignmentCache, AssignmentId};
use super::attempt::JobHost;
use super::attempt_log::{AttemptLog, capture_of};
use super::protocol::{
    JobsConfig, StreamReport, TaskOutput, WorkError, WorkerEvent, WorkerRequest, WorkerTask,
};
use super::run::{Assignee, run_number};
use super::supervisor::{JobSupervisor, JobSupervisorMessage};

/// A process that prints nothing for this long is ended. A single run of a large model may take a while.
const OUTPUT_TIMEOUT: Duration = Duration::from_hours(1);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const PROPOSE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Longest time that a stopping node waits for the leader to release its work.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Implements [`JobHost`] for a real node.
pub struct JobRunner {
    consensus: Consensus,
    artifacts: ArtifactStore,
    config: JobsConfig,
    inference: Inference,
    readiness: watch::Receiver<Arc<ReadinessView>>,
    /// Folder for the predictions that go into the inference log.
    batch_log_folder: PathBuf,
    /// The latest progress of each current assignment; `None` until its first report. Reports for other keys are
    /// ignored, so that an actor cannot report on work that was reassigned.
    progress: Mutex<HashMap<AssignmentId, Option<Progress>>>,
}

/// Kills the supervisor and with it all its actors, so that no worker process outlives the runner.
struct KillOnDrop(ActorCell);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill();
    }
}

impl JobRunner {
    pub fn new(cluster: &ClusterNode, inference: &Inference, mut config: JobsConfig) -> Arc<Self> {
        let consensus = cluster.consensus.clone();
        let artifacts = cluster.artifacts.clone();
        // `places` lists the storage locations that jobs may use on this node. Each configured database is one too.
        config.places.extend(config.databases.keys().map(|name| format!("db://{name}")));
        let batch_log_folder = batch_logs::folder(cluster.data_dir());
        let readiness = inference.watch_readiness();
        let runner = Arc::new(Self {
            consensus,
            artifacts,
            config,
            inference: inference.clone(),
            readiness,
            batch_log_folder,
            progress: Mutex::default(),
        });
        // The reports belong to `inference`, so a strong reference would keep both alive.
        let reported = Arc::downgrade(&runner);
        inference.reports().add_section(move |report| {
            let Some(reported) = reported.upgrade() else { return };
            let progress = reported.progress.lock().values().flatten().cloned().collect();
            report.work = Some(Work { places: reported.config.places.clone(), progress });
        });
        runner
    }

    /// Passes a stream's new messages on to the findings about bad data, because many dead letters never reach the node.
    fn count_messages(&self, assignment: &Assignment, before: &StreamReport, now: &StreamReport) {
        let Some(job) = assignment.spec.as_ref() else { return };
        let messages = now.messages.saturating_sub(before.messages);
        let dead = now.dead.saturating_sub(before.dead);
        let name = assignment.job.key.name.as_str();
        self.inference.count_messages(&job.model, name, messages, dead, &now.refused_input);
    }

    /// Starts the supervisor and sends it the assignments after each change. Returns if the supervisor dies.
    pub async fn run(self: Arc<Self>) {
        // A node without storage locations takes no work.
        if self.config.places.is_empty() {
            return std::future::pending().await;
        }
        let Ok((supervisor, mut supervisor_exit)) = Actor::spawn(None, JobSupervisor(self.clone()), ()).await
        else {
            return;
        };
        let _kill = KillOnDrop(supervisor.get_cell());
        let mut applied = self.consensus.watch_applied();
        let mut cache = AssignmentCache::default();
        loop {
            let state = Arc::clone(&applied.borrow_and_update().state);
            let assignments = cache.refresh(&state, this_assignee(&self.consensus));
            self.keep_progress_of(&assignments);
            let _ = supervisor.cast(JobSupervisorMessage::Assign(assignments));
            let has_changed = |applied: &AppliedState| !applied.state.resources.is_same(&state.resources);
            tokio::select! {
                changed = applied.wait_for(has_changed) => if changed.is_err() { return },
                _ = &mut supervisor_exit => return,
            }
        }
    }

    /// Keeps the progress of these assignments, adds empty entries for new ones, and forgets all others.
    fn keep_progress_of(&self, assignments: &[Arc<Assignment>]) {
        let mut progress = self.progress.lock();
        let ids = assignments.iter().map(|assignment| assignment.id());
        *progress = ids.map(|id| progress.remove_entry(&id).unwrap_or((id, None))).collect();
    }

    /// Builds the request for a worker process, and fetches the model that it needs.
    async fn request(&self, assignment: &Assignment, task: WorkerTask) -> Result<WorkerRequest, WorkError> {
        let Assignment { job: resource, run, .. } = assignment;
        let unreadable = || WorkError::Permanent("this node cannot read the job".to_owned());
        let job = assignment.spec.as_ref().ok_or_else(unreadable)?;
        let config = &self.config;
        let version = self.version(assignment, &job.model);

        // The path of the model's file is empty for tasks that do not load the model.
        let model = match (&task, &version) {
            // A stream sends its messages to the node's server, which chooses the version and runs it.
            (WorkerTask::Consume { .. }, _) => PathBuf::new(),
            (WorkerTask::Commit { .. } | WorkerTask::Compare(_), Some(_)) => PathBuf::new(),
            // The job was edited during the run and may now name another model. The version is then not found although
            // it may still exist, so the commit goes ahead.
            (WorkerTask::Commit { .. }, None) if run.run.revision != resource.revision.get() => {
                PathBuf::new()
            }
            (_, Some(version)) => {
                let fetched =
                    self.artifacts.ensure_local(version.digest, version.size_bytes, config.load_timeout);
                fetched.await.map_err(|error| WorkError::Transient(error.to_string()))?
            }
            (_, None) => {
                let reason = format!("version {} of model '{}' was deleted", run.run.version, job.model);
                return Err(WorkError::Permanent(reason));
            }
        };

        let settings = version.as_ref().map(|version| version.settings).unwrap_or_default();
        let python = config.python.clone().zip(version.as_ref()).map(|(python, version)| {
            let state = self.consensus.applied().state;
            // If some node serves the version in its declared Python environment, the worker must use that one too.
            let serves_as_declared = self.readiness.borrow().serves_as_declared(&state, version.digest);
            python.for_version(version, declared::env(&state, &job.model), serves_as_declared)
        });

        // The worker gets the job's spec with the run's time filled into placeholders such as `{date}`.
        let mut spec = serde_json::from_str::<Value>(&resource.document).unwrap_or_default()["spec"].take();
        let from = Vec::from_iter(job.from.as_slice().iter().map(|address| job.fill(address, &run.run)));
        spec["from"] = json!(from);
        spec["to"] = json!(job.fill(&job.to, &run.run));

        // Each node fills the SQL for its own parts, so all must agree on the default.
        if job.placeholders.is_some()
            || self.consensus.applied().state.cluster.feature_level >= super::SAFE_RUNS_SINCE
        {
            for (field, sql) in job.sql_with_placeholders() {
                spec[field] = json!(job.fill(sql, &run.run));
            }
        }

        // The job's id identifies its Kafka consumer group and its record of committed runs. It includes the id of the
        // cluster that created the job, so it stays the same after a restore, and no new job can get the same id.
        let cluster = self.consensus.cluster_id_at(resource.uid).uuid().simple().to_string();
        Ok(WorkerRequest {
            spec,
            to_template: job.to.clone(),
            shares_input: job.only_new
                && super::periods::shares_input(job, &run.run, &super::run::runs_of(resource)),
            job: format!("{}-{}", &cluster[..8], resource.uid),
            job_name: resource.key.name.to_string(),
            run: run_number(&run.id),
            version: run.run.version.clone(),
            started: run.run.started.clone(),
            model,
            looked_up: LookedUpColumns::from_model(&self.consensus.applied().state, &job.model),
            signature: version.map(|version| version.signature.clone()),
            device: settings.device,
            max_run_time_millis: settings.max_run_time_millis,
            config: JobsConfig { python, ..config.clone() },
            log: None,
            begun: super::run::started_stream(resource),
            fed_before: super::run::last_scored_run(resource).map(|run| run.fed),
            task,
        })
    }

    /// Makes the process log its predictions, if the job asks for that.
    fn begin_log(
        &self,
        assignment: &Assignment,
        request: &mut WorkerRequest,
    ) -> Result<Option<AttemptLog>, WorkError> {
        let Some(job) = assignment.spec.as_ref().filter(|job| job.is_captured()) else { return Ok(None) };
        match &request.task {
            // Planning logs nothing, but fails early if the model has no inference log.
            WorkerTask::Plan(_) => capture_of(&self.consensus.applied().state, &job.model).map(|_| None),
            WorkerTask::Score(task) => {
                let (log, settings) =
                    AttemptLog::begin(&self.batch_log_folder, &self.consensus, assignment, &job.model, task)?;
                request.log = Some(settings);
                Ok(Some(log))
            }
            WorkerTask::Compare(_) | WorkerTask::Commit { .. } | WorkerTask::Consume { .. } => Ok(None),
        }
    }

    fn version(&self, assignment: &Assignment, model: &str) -> Option<Arc<Version>> {
        let state = self.consensus.applied().state;
        let run = &assignment.run.run;
        let versions = state.models.get(model)?.versions.values();
        // Versions with the same file may have different settings, so the one with the run's label comes first.
        let same_file = versions.filter(|version| version.digest.to_string() == run.digest);
        same_file.min_by_key(|version| version.label.to_string() != run.version).cloned()
    }
}

impl JobHost for JobRunner {
    fn run_worker<'a>(
        &'a self,
        assignment: &'a Assignment,
        task: WorkerTask,
        actor: &'a ActorRef<WorkerEvent>,
    ) -> BoxFuture<'a, Result<TaskOutput, WorkError>> {
        Box::pin(async move {
            let mut request = self.request(assignment, task).await?;
            let mut result = None;
            let log = self.begin_log(assignment, &mut request)?;

            // The counts of a stream's last report. Each process begins at zero.
            let mut counted = StreamReport::default();
            let on_line = |line: &str| match serde_json::from_str(line) {
                Ok(WorkerEvent::StreamProgress(report)) => {
                    self.count_messages(
                        assignment,
                        &std::mem::replace(&mut counted, report.clone()),
                        &report,
                    );
                    drop(actor.cast(WorkerEvent::StreamProgress(report)));
                }
                // The actor gets the result only once the process has exited.
                Ok(WorkerEvent::Finished(finished)) => result = Some(finished),
                Ok(event) => drop(actor.cast(event)),
                Err(error) => tracing::warn!(%error, line, "a worker process printed an invalid event"),
            };

            let secret_file = self.config.secret_file.as_deref();
            let model = assignment.spec.as_ref().map(|job| job.model.as_str());
            let exit =
                worker_process::run("work", model, &request, secret_file, OUTPUT_TIMEOUT, on_line).await;
            let reason = match (result, exit) {
                (Some(result), _) => {
                    if let (Ok(_), Some(log)) = (&result, log) {
                        // The logged predictions would be deleted when `log` is dropped, unless it is kept.
                        let kept = tokio::task::spawn_blocking(|| log.keep()).await;
                        kept.map_err(|panic| WorkError::Transient(panic.to_string()))??;
                    }
                    return result;
                }
                (None, Err(error @ ProcessError::Spawn(_))) => {
                    return Err(WorkError::Transient(error.to_string()));
                }
                (None, Err(error)) => error.to_string(),
                (None, Ok(())) => "it ended without a result".to_owned(),
            };

            let job = &assignment.job.key.name;
            let work = assignment.id().detail;
            tracing::warn!(%job, model, work, why = reason, "a job's worker process has died");
            Err(WorkError::Crashed(reason))
        })
    }

    fn propose(&self, details: Vec<DetailUpdate>) -> BoxFuture<'_, Result<(), Rejection>> {
        let principal = Principal::node(self.consensus.node_id());
        let request_id = RequestId::new(Uuid::now_v7());
        let command = Command::Resource(ResourceCommand::SetDetails { details });
        Box::pin(async move {
            loop {
                match self.consensus.propose(&principal, request_id, command.clone(), PROPOSE_TIMEOUT).await {
                    Ok(_) => return Ok(()),
                    Err(ProposeError::Rejected(rejection)) => return Err(rejection),
                    Err(error) => {
                        tracing::warn!(%error, "the result of a job's work is not recorded yet; retrying")
                    }
                }
                tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
            }
        })
    }

    fn report(&self, assignment: &Assignment, rows: u64, bad_rows: u64, stream: Option<&StreamReport>) {
        let id = assignment.id();
        let stream = stream.and_then(|report| serde_json::to_string(report).ok()).unwrap_or_default();
        if let Some(progress) = self.progress.lock().get_mut(&id) {
            *progress = Some(Progress { uid: id.job_uid.get(), about: id.detail, rows, bad_rows, stream });
        }
    }
}

fn this_assignee(consensus: &Consensus) -> Assignee {
    Assignee { node: consensus.node_id().get(), boot: consensus.boot().into() }
}

/// Waits until this stopping node has no work of jobs, for at most `limit`. Work that it still has at its end loses a try.
pub async fn wait_for_release(consensus: &Consensus, limit: Duration) {
    let me = this_assignee(consensus);
    let mut cache = AssignmentCache::default();
    let mut applied = consensus.watch_applied();
    let released = applied.wait_for(|applied| cache.refresh(&applied.state, me).is_empty());
    let _ = tokio::time::timeout(limit.min(RELEASE_TIMEOUT), released).await;
}

/// Progress of all work that the nodes have reported.
pub fn progress<'a>(reports: impl IntoIterator<Item = &'a NodeReport>) -> impl Iterator<Item = &'a Progress> {
    reports.into_iter().filter_map(|report| report.work.as_ref()).flat_map(|work| &work.progress)
}
