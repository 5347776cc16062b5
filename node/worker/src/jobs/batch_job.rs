//! The input, model and output of a batch job, as planning and scoring both use them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use starling_jobs::protocol::WorkError::Permanent;
use starling_jobs::protocol::{EncodedPlan, TaskOutput, WorkerRequest};
use starling_jobs::run::GUESSED_COLUMNS_WARNING;
use starling_jobs::{Job, Write};
use starling_reason::Reason;
use starling_rows::RowsError;
use starling_rows::mapping::ColumnGuess;
use starling_rows::sink::{
    self, FilesRead, KeptColumns, OutputSelection, OutputTypes, RunKey, SinkTarget, TypeChoice,
};
use starling_rows::source::{CsvFormatOptions, Plan, Selection, Source};

use super::failure::Failure;
use super::model::open_model;
use super::request::{job_of, mapping_options, output_selection};
use crate::logged;
use crate::scoring::local_scorer::LocalScorer;
use crate::scoring::pipeline::{Pipeline, target_of};

pub(super) const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// The warnings are stored with the run, whose size is limited. The log has all of them.
const WARNING_BYTES_MAX: usize = 1_000;

/// The request, in the types that reading and writing rows needs.
pub(super) struct BatchJob {
    pub(super) job: Job,
    pub(super) run: RunKey,
    pub(super) target: SinkTarget,
    to_template: String,
    pub(super) csv: CsvFormatOptions,
    pub(super) columns: OutputSelection,
    pub(super) model: OnceLock<Arc<LocalScorer>>,
}

impl BatchJob {
    /// A plan without a `target` may belong to a run that an earlier release has begun, so the output is written its way.
    pub(super) async fn new(request: &WorkerRequest, plan: Option<&Plan>) -> Result<Self, Failure> {
        let job = job_of(request)?;
        let target = match plan.and_then(|plan| plan.target.clone()) {
            Some(planned) => SinkTarget::from_plan(planned)?,
            None => {
                let target = target_of(
                    &job.to,
                    job.format,
                    job.write.or_else(|| job.only_new.then_some(Write::Append)),
                )?;
                let target = target.partitioned_by(job.partition_by.clone().unwrap_or_default())?;
                let target = if plan.is_some() { target.with_older_nodes() } else { target };
                target.resolve(job.keep.as_deref().unwrap_or_default()).await?
            }
        };

        let pairs = job.csv.pairs();
        let csv = CsvFormatOptions::new(pairs.iter().map(|(key, value)| (*key, value.as_str())));
        let csv = csv.map_err(|reason| Failure(Permanent(format!("csv: {reason}"))))?;
        Ok(Self {
            csv,
            columns: output_selection(&job, request)?,
            run: RunKey { job: request.job.clone(), number: request.run },
            target,
            to_template: request.to_template.clone(),
            job,
            model: OnceLock::new(),
        })
    }

    /// The files that earlier runs have read, which a job with `only_new` skips. Empty for other jobs.
    pub(super) async fn files_read(&self) -> Result<FilesRead, RowsError> {
        if self.job.only_new {
            sink::files_read(&self.target, &self.to_template, &self.run).await
        } else {
            Ok(FilesRead::default())
        }
    }

    pub(super) async fn choose_types(
        &self,
        source: &Source,
        names: &[String],
    ) -> Result<TypeChoice, RowsError> {
        let kept = KeptColumns { names, are_named: self.job.keep.is_some(), text: &self.job.text };
        TypeChoice::new(&self.target, &self.to_template, source, kept).await
    }

    /// Errors do not name a column that was copied by default: in a file without a header, its name is row data.
    pub(super) fn with_column_name(&self, error: RowsError, kept_columns: &[String]) -> RowsError {
        error.naming_column(|column| self.job.keep.is_none() && kept_columns.contains(column))
    }

    pub(super) fn stored_warning(&self, warnings: &[Reason]) -> String {
        let warnings =
            self.target.warning().map(str::to_owned).into_iter().chain(warnings.iter().map(logged));
        let mut warning = Vec::from_iter(warnings).join(". Also, ");
        if warning.len() > WARNING_BYTES_MAX {
            crate::log(&warning);
            warning.truncate(warning.floor_char_boundary(WARNING_BYTES_MAX));
            warning.push_str("…; `starling logs` has the rest");
        }
        warning
    }

    /// Builds the result of planning. `fed` describes which columns feed which inputs.
    pub(super) fn planned(
        &self,
        mut plan: Plan,
        fed: String,
        types: Option<OutputTypes>,
        warnings: &[Reason],
    ) -> Result<TaskOutput, Failure> {
        plan.target = self.target.to_plan(types);
        let parts = plan.parts() as u32;
        let rows = plan.rows();
        let has_target = plan.target.is_some();
        let bad_rows_at = self.target.bad_rows_place();
        let warning = self.stored_warning(warnings);
        Ok(TaskOutput::Planned {
            plan: EncodedPlan(plan.to_text()?),
            parts,
            rows,
            fed,
            has_target,
            bad_rows_at,
            warning,
        })
    }

    /// Loads the model, and selects the rows.
    pub(super) async fn open(
        &self,
        request: &WorkerRequest,
        threads: usize,
    ) -> Result<(Pipeline, Selection), Failure> {
        let Self { job, target, csv, .. } = self;
        let model = open_model(request, threads).await?.with_call_options(&job.call_options());
        let model = Arc::new(model.map_err(|reason| Failure(Permanent(reason)))?);
        let _ = self.model.set(Arc::clone(&model));
        let pipeline = Pipeline { model, options: mapping_options(job) };
        let filter = job.filter.clone();
        let query = job.query.clone();
        let csv = csv.clone();
        let all = pipeline.selection(job.from.all(), &job.text);
        Ok((pipeline, Selection { filter, query, csv, keeps_texts: target.is_text_format(), ..all }))
    }
}

/// Refuses columns that no name has chosen, unless the job's newest successful run has read the same
/// columns. Such a job is older than this check, and gets a warning.
pub(super) fn check_guess(
    guess: Option<&ColumnGuess>,
    fed: &str,
    request: &WorkerRequest,
) -> Result<Option<Reason>, Failure> {
    let Some(guess) = guess else { return Ok(None) };
    let advice = guess.advice_for_job();
    if request.fed_before.as_deref() == Some(fed) {
        return Ok(Some(format!("{GUESSED_COLUMNS_WARNING}; {advice}").into()));
    }
    Err(Failure(Permanent(format!("{}; {advice}", guess.description()))))
}
