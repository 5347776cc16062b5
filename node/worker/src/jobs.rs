//! `starling work`: a process that a node starts for jobs. It reads one request from standard input, reports
//! its progress on standard output, and ends with the node.
//! A run is first planned, which divides its input into parts. Nodes then score the parts, and the output is
//! committed. Kept columns are copied from the input to the output. A quarantine collects rows that cannot be scored.

mod batch_job;
mod consumer;
mod failure;
mod model;
mod part;
mod planning;
mod request;

use starling_engine::process::preload;
use starling_engine::process::thread_priority::Priority;
use starling_jobs::protocol::WorkError::Permanent;
use starling_jobs::protocol::{TaskOutput, WorkerEvent, WorkerRequest, WorkerTask};
use starling_rows::source::Plan;
use starling_rows::{database, sink};

use self::batch_job::BatchJob;
use self::consumer::consume;
use self::failure::Failure;
use self::part::score_part;
use self::planning::{has_input_changed, plan_run};
use crate::{ScoringError, emit, read_request};

/// Reads a request, executes it and reports the result.
pub fn run() -> Result<(), ScoringError> {
    crate::prepare_locale().map_err(ScoringError::setup)?;
    let request = read_request(|request: &WorkerRequest| match request.task {
        WorkerTask::Consume { .. } => Priority::Normal,
        _ => Priority::Idle,
    })?;
    crate::allow_locations(&request.config.places);
    database::configure(request.config.databases.clone());
    crate::limit_memory();
    for library in &request.config.preload_libraries {
        preload::load_globally(library.as_ref()).map_err(ScoringError::setup)?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(ScoringError::setup)?;
    emit(&WorkerEvent::Finished(runtime.block_on(execute(request)).map_err(|failure| failure.0)));
    runtime.shutdown_background();
    Ok(())
}

async fn execute(request: WorkerRequest) -> Result<TaskOutput, Failure> {
    match &request.task {
        WorkerTask::Plan(task) => plan_run(&request, BatchJob::new(&request, None).await?, *task).await,
        WorkerTask::Compare(plan) => {
            let plan = Plan::from_text(&plan.0)?;
            let has_changed = has_input_changed(&BatchJob::new(&request, Some(&plan)).await?, &plan).await?;
            Ok(TaskOutput::Compared { has_changed })
        }
        WorkerTask::Score(task) => {
            let plan = Plan::from_text(&task.plan.0)?;
            score_part(&request, &BatchJob::new(&request, Some(&plan)).await?, &plan, task).await
        }
        WorkerTask::Commit { pieces: parts, plan, is_empty } => {
            let plan =
                plan.as_ref().ok_or_else(|| Failure(Permanent("the run's plan is gone".to_owned())))?;
            let batch = BatchJob::new(&request, Some(&Plan::from_text(&plan.0)?)).await?;
            if *is_empty && batch.job.allow_empty != Some(true) {
                sink::require_no_removal(&batch.target).await?;
            }
            sink::commit(&batch.target, &batch.run, parts).await?;
            Ok(TaskOutput::Committed)
        }
        WorkerTask::Consume { node } => consume(&request, *node).await,
    }
}
