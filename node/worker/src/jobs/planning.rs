//! Plans a run of a batch job, which divides its input into parts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_connectors::lookups::LookedUpColumns;
use starling_jobs::protocol::WorkError::Permanent;
use starling_jobs::protocol::{PlanTask, TaskOutput, WorkerEvent, WorkerRequest};
use starling_jobs::run::PARTITIONS_MAX;
use starling_rows::quarantine::Quarantine;
use starling_rows::scoring::{RowReceiver, score};
use starling_rows::sink::{self, OutputLayout, OutputTypes};
use starling_rows::source::{Plan, Planner, RecordBatch, Selection};
use starling_rows::{RowsError, database, storage};

use super::batch_job::{BatchJob, PROGRESS_EVERY, check_guess};
use super::failure::Failure;
use crate::emit;
use crate::scoring::pipeline::{Pipeline, threads};

/// Intended time for a part on one node. If a part fails, only this much work is lost.
const PART_SECONDS: f64 = 30.0;
/// In shorter parts, starting the process would take too large a share of the time.
const PART_SECONDS_MIN: f64 = 3.0;
/// Each node gets several parts, so that all nodes finish at about the same time.
const PARTS_PER_NODE: u64 = 3;
/// Time for which rows are scored to measure the speed.
const CALIBRATION: Duration = Duration::from_millis(500);
const CALIBRATION_ROWS: usize = 256;

/// Whether the input has changed since the plan was made. A database always counts as changed. So does input that
/// cannot be used any more, which a new plan will report.
pub(super) async fn has_input_changed(batch: &BatchJob, plan: &Plan) -> Result<bool, Failure> {
    let selection = Selection { from: batch.job.from.all(), csv: batch.csv.clone(), ..Selection::default() };
    if storage::is_in_database(&selection.from[0]) {
        return Ok(true);
    }
    match Planner::inspect(&selection, &mut batch.files_read().await?.names).await {
        Ok(Some(planner)) => Ok(!planner.plan(u64::MAX).await?.has_input_of(plan)),
        Err(error @ RowsError::Storage { .. }) => Err(error.into()),
        Ok(None) | Err(_) => Ok(true),
    }
}

/// Checks the input and the destination, measures the scoring speed, and divides the input into parts.
pub(super) async fn plan_run(
    request: &WorkerRequest,
    mut batch: BatchJob,
    task: PlanTask,
) -> Result<TaskOutput, Failure> {
    let PlanTask { nodes, skips_calibration } = task;
    sink::require_free(&batch.target).await?;
    batch.target.require_separate(&batch.job.from.all()).await?;
    let (pipeline, mut selection) = batch.open(request, threads()).await?;

    // Rows of a database may be exported to a file first.
    let mut losses = database::ExportLosses::default();
    if storage::is_in_database(&selection.from[0]) {
        match sink::stage_input(&batch.target, &batch.run, &selection).await? {
            Some((address, lost)) => {
                losses = lost;
                selection.from = vec![address];
                selection.query = None;
            }
            None => return batch.planned(Plan::from_database(), String::new(), None, &[]),
        }
    }

    let mut earlier_files = batch.files_read().await?;
    let Some(mut planner) = Planner::inspect(&selection, &mut earlier_files.names).await? else {
        return Ok(TaskOutput::NothingNew);
    };

    if earlier_files.is_incomplete && request.shares_input {
        let reason = format!(
            "the output folders of other dates cannot be listed, so `onlyNew` would score their files again; \
             allow listing all of {}, or give `from` the same placeholders as `to`",
            request.to_template
        );
        return Err(Failure(Permanent(reason)));
    }

    // Takes the columns of a Delta table from its schema, and not only from its files.
    planner.follow_table();

    // Mistakes in the mapping show here already, because all parts have the columns of the plan.
    let discarded = Arc::new(Quarantine::new(None, u64::MAX));
    let source = planner.open(&selection).await?.with_losses(losses);
    let (scorer, guess) = pipeline.scorer_with_guess(&source, &request.looked_up, &discarded)?;
    let fed = scorer.mapping.describe_without_values(pipeline.model.inputs(), &pipeline.options);
    let guess_warning = check_guess(guess.as_ref(), &fed, request)?;
    batch.target.fit_to(planner.open(&selection).await?, &scorer.mapping.kept).await?;

    let mut choice = batch.choose_types(&source, &scorer.mapping.kept).await?;
    if choice.needs_verification() {
        choice.verify(source, heartbeat()).await?;
    }
    let (types, mut warnings) = choice.finish();
    warnings.splice(..0, guess_warning);

    if earlier_files.is_incomplete {
        warnings.insert(0, "the folders of other dates cannot be listed, so `onlyNew` may score their files again; allow listing them".into());
    }

    let mut rows_per_second = 0.0;
    if !skips_calibration {
        let calibration = calibrate(&planner, &selection, &pipeline, &types).await?;
        rows_per_second = calibration.rows_per_second;
        if let Some(rows) = calibration.sample {
            let kept = scorer.mapping.kept.len();
            let rows = batch.columns.apply(rows, &types, kept)?;
            warnings.extend(OutputLayout::new(&types, &rows, kept)?.warnings);
        }
    }

    // Aim for parts of `PART_SECONDS`. Shrink them so that each node gets several, but not below `PART_SECONDS_MIN`.
    let total_rows = planner.rows();
    let balanced_part_rows = total_rows.div_ceil(u64::from(nodes.max(1)) * PARTS_PER_NODE);
    let rows = if skips_calibration { balanced_part_rows } else { (rows_per_second * PART_SECONDS) as u64 };
    let rows = rows.min(balanced_part_rows).max((rows_per_second * PART_SECONDS_MIN) as u64);
    let plan = planner.plan(rows.max(total_rows.div_ceil(PARTITIONS_MAX)).max(1)).await?;
    if plan.parts() as u64 > PARTITIONS_MAX {
        let reason = format!(
            "there are more than {PARTITIONS_MAX} parts; choose fewer files with a pattern, or use Parquet"
        );
        return Err(Failure(Permanent(reason)));
    }

    if batch.job.only_new {
        let names = earlier_files.names.iter().map(String::as_str).chain(plan.files());
        sink::save_files_read(&batch.target, &batch.run, names).await?;
    }

    if plan.parts() == 0 {
        return Ok(TaskOutput::NothingNew);
    }

    batch.planned(plan, fed, Some(Arc::unwrap_or_clone(types)), &warnings)
}

/// Returns a function that keeps the node from ending this process as unresponsive.
fn heartbeat() -> impl FnMut() {
    let mut reported_at = Instant::now();
    move || {
        if reported_at.elapsed() >= PROGRESS_EVERY {
            reported_at = Instant::now();
            emit(&WorkerEvent::Progress { rows: 0, bad_rows: 0 });
        }
    }
}

/// Measures the speed with the first rows. This also shows early if they do not fit the model.
async fn calibrate(
    planner: &Planner,
    selection: &Selection,
    pipeline: &Pipeline,
    types: &Arc<OutputTypes>,
) -> Result<Calibration, Failure> {
    let mut rows = CALIBRATION_ROWS;
    loop {
        let selection = Selection { limit: Some(rows), ..selection.clone() };
        let source = planner.open(&selection).await?;
        let discarded = Arc::new(Quarantine::new(None, u64::MAX));
        let (scorer, _) = pipeline.scorer_with_guess(&source, &LookedUpColumns::default(), &discarded)?;
        let started = Instant::now();
        let mut calibration = Calibration::default();
        score(source.with_types(Arc::clone(types)), scorer, threads(), &mut calibration).await?;
        let took = started.elapsed();
        if took >= CALIBRATION || calibration.rows < rows {
            return Ok(Calibration {
                rows_per_second: rows as f64 / took.as_secs_f64().max(1e-3),
                ..calibration
            });
        }
        rows *= 8;
    }
}

#[derive(Default)]
struct Calibration {
    rows: usize,
    rows_per_second: f64,
    /// Shows the types of the outputs.
    sample: Option<RecordBatch>,
}

impl RowReceiver for Calibration {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        self.rows += rows.num_rows();
        self.sample.get_or_insert(rows);
        Ok(())
    }
}
