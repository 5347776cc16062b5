//! One attempt at an assignment: the state that all actors of jobs have in common.
//!
//! Runs and their partitions are stored in the Raft log as details of the job. Their field `on` names the assigned
//! node, and `None` releases the work.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;
use ractor::{ActorProcessingErr, ActorRef};
use starling_domain::Rejection;
use starling_domain::resources::DetailUpdate;
use tokio_util::task::AbortOnDropHandle;

use super::assignment::{Assignment, AssignmentKind};
use super::logged_attempts::{LoggedAttempt, store_tokens};
use super::protocol::{StreamReport, TaskOutput, WorkError, WorkerEvent, WorkerTask};
use super::run::{Partition, Run, RunStage, StoredRun, set_detail};
use super::scheduler::end_run;

const REASON_BYTES_MAX: usize = 1_500;
/// If the Kafka consumer of a job fails after running for this long, its earlier failures no longer count.
const CONSUMER_STABLE_AFTER: Duration = Duration::from_mins(1);

/// The services of the node that the actors use.
pub(super) trait JobHost: Send + Sync {
    /// Runs a worker process, and sends its progress to `actor`. Dropping the future kills the process.
    fn run_worker<'a>(
        &'a self,
        assignment: &'a Assignment,
        task: WorkerTask,
        actor: &'a ActorRef<WorkerEvent>,
    ) -> BoxFuture<'a, Result<TaskOutput, WorkError>>;

    /// Retries until the Raft log has accepted or rejected the updates.
    fn propose(&self, updates: Vec<DetailUpdate>) -> BoxFuture<'_, Result<(), Rejection>>;

    /// Puts the progress into the node's next report to the leader.
    fn report(&self, assignment: &Assignment, rows: u64, bad_rows: u64, stream: Option<&StreamReport>);
}

pub(super) struct Attempt {
    pub host: Arc<dyn JobHost>,
    pub assignment: Arc<Assignment>,
    started: Instant,
    /// Dropping this kills the worker process.
    worker: Option<AbortOnDropHandle<()>>,
}

impl Attempt {
    pub(super) fn new(host: Arc<dyn JobHost>, assignment: Arc<Assignment>) -> Self {
        Self { host, assignment, started: Instant::now(), worker: None }
    }

    /// Starts a worker process. The actor gets its events, of which [`WorkerEvent::Finished`] is the last.
    pub(super) fn start_worker(&mut self, task: WorkerTask, actor: ActorRef<WorkerEvent>) {
        let host = Arc::clone(&self.host);
        let assignment = Arc::clone(&self.assignment);
        self.worker = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let worker = async { host.run_worker(&assignment, task, &actor).await };
            match AssertUnwindSafe(worker).catch_unwind().await {
                Ok(result) => drop(actor.cast(WorkerEvent::Finished(result))),
                Err(_) => actor.stop(Some("the task that runs its worker process panicked".to_owned())),
            }
        })));
    }

    /// Records the result in the Raft log, and stops the actor.
    pub(super) async fn finish(
        &self,
        result: Result<Vec<DetailUpdate>, WorkError>,
        actor: &ActorRef<WorkerEvent>,
    ) -> Result<(), ActorProcessingErr> {
        let updates = result.unwrap_or_else(|error| vec![self.failure_update(&error)]);
        if let Err(rejection) = self.host.propose(updates).await {
            let error = WorkError::Permanent(format!("the log does not take it: {rejection}"));
            self.host.propose(vec![self.failure_update(&error)]).await?;
        }
        actor.stop(None);
        Ok(())
    }

    /// Returns the run as released by this node, with this attempt's duration added to `node_seconds`.
    pub(super) fn run(&self) -> Run {
        let run = self.assignment.run.run.clone();
        Run { on: None, node_seconds: run.node_seconds + self.started.elapsed().as_secs(), ..run }
    }

    /// Returns the partition as released by this node, with this attempt's duration added to `node_seconds`.
    pub(super) fn partition(&self) -> Partition {
        let part = self.assignment.partition().map(|stored| stored.part.clone()).unwrap_or_default();
        Partition { on: None, node_seconds: part.node_seconds + self.started.elapsed().as_secs(), ..part }
    }

    /// Replaces the assigned run or partition. The update has no effect if the work was reassigned meanwhile.
    pub(super) fn update(&self, value: &impl serde::Serialize) -> DetailUpdate {
        let id = self.assignment.id();
        set_detail(&self.assignment.job, id.detail, id.fencing_token, value)
    }

    /// Ends the run successfully.
    pub(super) fn run_done(&self, note: &str) -> Vec<DetailUpdate> {
        let Assignment { job, run, .. } = &*self.assignment;
        // If the predictions go into the inference log, record the fencing token of each partition's successful
        // attempt. The nodes use these tokens to log only the predictions of those attempts.
        let logged = self.assignment.is_captured().then_some(run.index.get());
        let mut updates = if logged.is_some() { store_tokens(job, run) } else { Vec::new() };
        let stored = StoredRun { run: Run { logged, ..self.run() }, ..run.clone() };
        updates.push(end_run(job, &stored, RunStage::Done, note, Timestamp::now()));
        updates
    }

    /// Identifies this attempt at a partition, if its predictions go into the inference log.
    pub(super) fn logged(&self) -> Option<LoggedAttempt> {
        let stored = self.assignment.partition()?;
        if !self.assignment.is_captured() {
            return None;
        }
        Some(LoggedAttempt { node: stored.part.on?.node, token: stored.index.get() })
    }

    /// Returns the update that records a failed attempt on the assigned partition or run.
    fn failure_update(&self, error: &WorkError) -> DetailUpdate {
        // Errors of databases and buckets can span several lines. They are joined, to fit into one cell of a listing.
        let mut reason = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        let is_permanent = matches!(error, WorkError::Permanent(_));
        let Assignment { job, run, kind, .. } = &*self.assignment;
        tracing::warn!(job = %job.key.name, run = run.id, reason, "a job's work has failed");

        match kind {
            AssignmentKind::Consume(_) if self.started.elapsed() >= CONSUMER_STABLE_AFTER => {
                self.update(&Partition { tries: 1, is_permanent, reason, ..self.partition() })
            }
            AssignmentKind::Score(_) | AssignmentKind::Consume(_) => {
                let part = self.partition();
                self.update(&Partition { tries: part.tries + 1, is_permanent, reason, ..part })
            }
            // The remaining kinds work on the run as a whole, so a permanent error ends the run.
            _ if is_permanent => end_run(job, run, RunStage::Failed, &reason, Timestamp::now()),
            _ => {
                let has_died = run.run.has_died || matches!(error, WorkError::Crashed(_));
                self.update(&Run { tries: run.run.tries + 1, has_died, reason, ..self.run() })
            }
        }
    }
}
