//! Scores one part of a run, and stages its output for the commit.

use std::sync::Arc;
use std::time::Instant;

use starling_connectors::lookups::LookedUpColumns;
use starling_jobs::protocol::{RowRange, ScoreTask, TaskOutput, WorkerEvent, WorkerRequest};
use starling_jobs::run::UnknownCategories;
use starling_rows::RowsError;
use starling_rows::mapping::ColumnGuess;
use starling_rows::quarantine::Quarantine;
use starling_rows::scoring::{BatchHook, RowReceiver, quarantine_all, score};
use starling_rows::sink::{self, OutputLayout, OutputTypes, StagedSink};
use starling_rows::source::{Plan, RecordBatch, Source};

use super::batch_job::{BatchJob, PROGRESS_EVERY, check_guess};
use super::failure::Failure;
use crate::emit;
use crate::job_log::JobLog;
use crate::scoring::pipeline::threads;

/// Scores a range of rows of one part, and stages the output and the bad rows for the commit.
pub(super) async fn score_part(
    request: &WorkerRequest,
    batch: &BatchJob,
    plan: &Plan,
    task: &ScoreTask,
) -> Result<TaskOutput, Failure> {
    let ScoreTask { partition, piece: part_name, range, .. } = task;
    let RowRange { from, to, reports_each_batch, is_poison_row } = *range;
    let part = *partition as usize;
    let threads = if reports_each_batch { 1 } else { threads() };
    let (pipeline, selection) = batch.open(request, threads).await?;
    plan.require_unchanged(part).await?;
    let folder = tempfile::tempdir().map_err(RowsError::from)?;
    let path = folder.path().join("bad-rows");
    let quarantine = Arc::new(Quarantine::new(Some(path), batch.job.errors_max()));

    // Unreadable lines have no number among the rows. They are reported by the process that reads to the end
    // of the part.
    let unreadable_lines =
        if to.is_none() { Arc::clone(&quarantine) } else { Arc::new(Quarantine::new(None, u64::MAX)) };
    let end = to.unwrap_or(u64::MAX);
    let open = async |from: u64| {
        Source::open_part(plan, part, from..end, &selection, Arc::clone(&unreadable_lines)).await
    };
    let mut source = open(from).await?;
    let (mut scorer, guess) =
        pipeline.scorer_with_guess(&source, &LookedUpColumns::default(), &quarantine)?;
    let inputs = pipeline.model.inputs();

    let mapping = &scorer.mapping;
    let (types, warning) = part_types(request, batch, plan, &source, &mapping.kept, guess.as_ref()).await?;

    let log = match (request.log.clone(), &request.signature) {
        (Some(log), Some(signature)) => {
            Some(Arc::new(JobLog::new(log, signature, inputs, &batch.job, &source, mapping, from)?))
        }
        _ => None,
    };

    scorer.watch = reports_each_batch.then(|| report_batches(from));
    scorer.log = log.clone().map(|log| log as _);

    // This row has crashed an earlier process. It becomes a bad row, and an empty range is scored instead.
    if is_poison_row {
        quarantine_all(source.with_types(Arc::clone(&types)), &scorer, "the process that scored it died")
            .await?;
        source = open(end).await?;
    }

    let source = source.with_types(Arc::clone(&types));
    let kept_columns = scorer.mapping.kept.clone();
    let with_column_name = |error| batch.with_column_name(error, &kept_columns);

    let mut writer = PartWriter {
        batch,
        part: part_name,
        kept: kept_columns.len(),
        types: &types,
        sink: None,
        rows: 0,
        quarantine: &quarantine,
        reported_at: Instant::now(),
    };

    score(source, scorer, threads, &mut writer).await.map_err(with_column_name)?;
    plan.require_unchanged(part).await?;
    if let Some(log) = &log {
        log.finish()?;
    }

    if let Some((sink, layout)) = writer.sink.take() {
        sink.finish().await.map_err(with_column_name)?;
        layout.notice().inspect(|notice| crate::log(notice));
    }

    writer.into_output(&warning, log.as_deref()).await
}

/// Returns the types of the `kept` columns, and a warning about them, which may be empty.
async fn part_types(
    request: &WorkerRequest,
    batch: &BatchJob,
    plan: &Plan,
    source: &Source,
    kept: &[String],
    guess: Option<&ColumnGuess>,
) -> Result<(Arc<OutputTypes>, String), Failure> {
    match plan.target.as_ref().and_then(|target| target.types.clone()) {
        Some(types) => Ok((Arc::new(types), String::new())),
        None if plan.reads_database() => {
            // A database's columns are not known when the run is planned, so its runs store no `fed`.
            let guess_warning = check_guess(guess, "", request)?;
            let (types, mut warnings) = batch.choose_types(source, kept).await?.finish();
            warnings.splice(..0, guess_warning);
            Ok((types, batch.stored_warning(&warnings)))
        }
        None => Ok((Arc::new(OutputTypes::float_widths(&batch.target).await?), String::new())),
    }
}

/// Returns a hook that reports the rows of each batch to the node. `from` is the first row that is scored.
fn report_batches(from: u64) -> BatchHook {
    Box::new(move |rows| emit(&WorkerEvent::BatchStarted { from: from + rows.start, to: from + rows.end }))
}

/// Opens the output with the first predictions, because they determine its columns.
struct PartWriter<'a> {
    batch: &'a BatchJob,
    part: &'a str,
    /// Number of columns that come from the input.
    kept: usize,
    types: &'a OutputTypes,
    sink: Option<(StagedSink, OutputLayout)>,
    rows: u64,
    quarantine: &'a Quarantine,
    reported_at: Instant,
}

impl PartWriter<'_> {
    /// Stages the bad rows of a part whose output is finished, and builds its result.
    async fn into_output(self, warning: &str, log: Option<&JobLog>) -> Result<TaskOutput, Failure> {
        let Self { batch, part, rows, quarantine, .. } = self;

        // SQLite allows one writer at a time, so the bad rows are staged only after the output is finished.
        if let Some(bad) = quarantine.finish()? {
            sink::stage_bad_rows(&batch.target, &batch.run, part, bad).await?;
        }

        let warnings =
            [warning].into_iter().chain(log.iter().flat_map(|log| &log.warnings).map(String::as_str));
        let warning = Vec::from_iter(warnings.filter(|it| !it.is_empty())).join(". Also, ");
        let unknown_categories = UnknownCategories(quarantine.passed().unknown_categories());
        Ok(TaskOutput::Scored {
            rows,
            bad_rows: quarantine.count(),
            first_bad_rows: quarantine.first_places(),
            unknown_categories,
            warning,
        })
    }
}

impl RowReceiver for PartWriter<'_> {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        if let (None, Some(model)) = (&self.batch.job.outputs, self.batch.model.get()) {
            model.require_all_fields()?;
        }
        let rows = self.batch.columns.apply(rows, self.types, self.kept)?;
        let (sink, layout) = match &mut self.sink {
            Some(open) => open,
            none => {
                let layout = OutputLayout::new(self.types, &rows, self.kept)?;
                let opened =
                    StagedSink::open(&self.batch.target, &self.batch.run, self.part, layout.schema());
                none.insert((opened.await?, layout))
            }
        };
        self.rows += rows.num_rows() as u64;
        sink.write(layout.apply(rows)?).await?;
        if self.reported_at.elapsed() >= PROGRESS_EVERY {
            self.reported_at = Instant::now();
            emit(&WorkerEvent::Progress { rows: self.rows, bad_rows: self.quarantine.count() });
        }
        Ok(())
    }
}
