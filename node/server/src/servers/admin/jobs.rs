//! Starts, cancels and resumes the runs of a job.

use jiff::Timestamp;
use starling_domain::{Command, Resource, ResourceCommand, State};
use starling_jobs::run::{CANCELLED_SUFFIX, RunStage, StoredRun, active_run, next_id, runs_of};
use starling_jobs::start::{self, RunRequest, StartError};
use starling_jobs::{Job, cancel_run, new_run};
use starling_proto::admin::steer_job_request::Action;
use starling_proto::admin::{
    CancelJobRunRequest, StartJobRunRequest, StartJobRunResponse, SteerJobRequest, SteerJobResponse,
};
use starling_resources::Kind;
use starling_resources::document::spec_of;
use tokio::sync::Mutex;
use tonic::Status;

use super::{lists, resource_permissions, resources};
use crate::caller::Caller;
use crate::node::Node;
use crate::proposals::{self, AdminWrite};

/// Maximum number of attempts. Each retry follows a conflict with another change of the job.
const ATTEMPTS_MAX: usize = 100;

/// Serializes this node's changes to jobs. Concurrent changes would only conflict and be retried.
static CHANGE_LOCK: Mutex<()> = Mutex::const_new(());

pub(super) async fn steer(
    node: &Node,
    caller: Caller,
    request: SteerJobRequest,
) -> Result<SteerJobResponse, Status> {
    let decide = |job: &Resource, _: &State| {
        let runs = runs_of(job);
        let refused = |reason: &str| Status::failed_precondition(format!("{} {reason}", job.key));
        let (run, details) = match request.action() {
            Action::Run
                if spec_of::<Job>(job).is_some_and(|job| job.is_stream()) && active_run(&runs).is_some() =>
            {
                return Err(refused("is a stream, and is already running"));
            }
            Action::Run => {
                let now = Timestamp::now();
                let id = next_id(&runs, now);
                (id.clone(), vec![new_run(job, &id, now)])
            }
            Action::Cancel => {
                let active = active_run(&runs).ok_or_else(|| refused("has no run in progress"))?;
                return Ok((active.id.clone(), Some(cancellation(&caller, job, active))));
            }
            Action::Resume => {
                let last = start::resumable(job, &runs).map_err(refused)?;
                (last.id.clone(), start::resume(job, last))
            }
        };
        Ok((run, Some(start::command(details, job))))
    };
    let (run, log_index) = change(node, &caller, &request.name, &request.request_id, decide).await?;

    Ok(SteerJobResponse { run, log_index })
}

/// Starts a run for a given time or run id. `joined` in the response means that such a run already exists.
pub(super) async fn start(
    node: &Node,
    caller: Caller,
    StartJobRunRequest { name, time, run_id }: StartJobRunRequest,
) -> Result<StartJobRunResponse, Status> {
    let request = RunRequest { time: time.as_deref(), run_id: run_id.as_deref() };
    let decide = |resource: &Resource, state: &State| {
        let job =
            spec_of::<Job>(resource).ok_or_else(|| Status::unavailable("this node cannot read the job"))?;
        let start = start::decide(resource, &job, request, state.resources.details(), Timestamp::now());
        let start = start.map_err(|error| match error {
            StartError::Invalid(reason) => Status::invalid_argument(reason),
            StartError::Conflict(reason) => Status::failed_precondition(reason),
            StartError::Full(reason) => Status::resource_exhausted(reason),
        })?;
        let joined = start.updates.is_empty();
        let warning = start.warning.unwrap_or_default();
        let command = (!joined).then(|| start::command(start.updates, resource));
        Ok((StartJobRunResponse { run: start.id, joined, warning }, command))
    };

    let no_request_id = "";
    let (response, _log_index) = change(node, &caller, &name, no_request_id, decide).await?;
    Ok(response)
}

pub(super) async fn cancel(
    node: &Node,
    caller: Caller,
    request: CancelJobRunRequest,
) -> Result<SteerJobResponse, Status> {
    let decide = |job: &Resource, _: &State| {
        let known = runs_of(job).into_iter().rfind(|known| known.run.is_named(&known.id, &request.run));
        let known = known.ok_or_else(|| Status::not_found(format!("{} has no such run", job.key)))?;
        match known.run.state {
            RunStage::Cancelled if known.run.is_cancelled_by_user() || !known.run.replaced_by.is_empty() => {
                Ok((known.id, None))
            }
            // A run that has failed or was cancelled automatically can still be cancelled by a user. The job then
            // no longer reports that run's date as missing.
            RunStage::Waiting
            | RunStage::Planning
            | RunStage::Scoring
            | RunStage::Failed
            | RunStage::Cancelled => Ok((known.id.clone(), Some(cancellation(&caller, job, &known)))),
            state @ (RunStage::Committing | RunStage::Done) => Err(Status::failed_precondition(format!(
                "run {} of {} can no longer be cancelled: its state is {}",
                known.id,
                job.key,
                state.name()
            ))),
        }
    };

    let no_request_id = "";
    let (run, log_index) = change(node, &caller, &request.name, no_request_id, decide).await?;
    Ok(SteerJobResponse { run, log_index })
}

fn cancellation(caller: &Caller, job: &Resource, run: &StoredRun) -> ResourceCommand {
    let reason = format!("{}{CANCELLED_SUFFIX}", caller.principal.as_str());
    ResourceCommand::SetDetails { details: vec![cancel_run(job, run, &reason)] }
}

/// Computes a change from the job's newest state, and retries if that state changes before the command is
/// written. Also returns the log index from which the result is valid.
/// `decide` returns the result for the caller and the command to write, if any. An empty `request_id` gets a new id.
async fn change<T>(
    node: &Node,
    caller: &Caller,
    name: &str,
    mut request_id: &str,
    decide: impl Fn(&Resource, &State) -> Result<(T, Option<ResourceCommand>), Status>,
) -> Result<(T, u64), Status> {
    let key = resources::key(Job::NAME, name)?;
    let _guard = CHANGE_LOCK.lock().await;
    for _ in 0..ATTEMPTS_MAX {
        let applied = lists::state(node.running()?, false, caller.timeout / 2).await?;
        let job = resources::find_visible(&applied.state, &key, &caller.models)?;
        resource_permissions::check_job(caller, job)?;
        if job.is_terminating {
            return Err(Status::failed_precondition(format!("{key} is being deleted")));
        }
        let (answer, command) = decide(job, &applied.state)?;
        let Some(command) = command else { return Ok((answer, applied.index.get())) };
        // A repeated request id would get the first response again. `take` empties it, so each retry gets a new id.
        let write = AdminWrite::new(std::mem::take(&mut request_id), Command::Resource(command))?;
        let accepted = proposals::submit(node, caller, write).await?;
        if accepted.changed {
            return Ok((answer, accepted.log_index.get()));
        }
    }
    Err(Status::aborted(format!("{key} has changed meanwhile; try again")))
}
