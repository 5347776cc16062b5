//! Writes the rows that a batch job scores to the inference log. *Kept* columns are copied from input to output.
//! The model's `capture` settings name sensitive fields, which the log must drop or hash.

use std::io;

use starling_domain::Signature;
use starling_engine::message_tensors::MessageTensor;
use starling_jobs::{CallOptions, Job};
use starling_monitoring::inference_log::batch_entries::{BatchLog, BatchLogSettings, BatchRows};
use starling_monitoring::inference_log::{Capture, names};
use starling_rows::RowsError;
use starling_rows::mapping::{InputColumns, Mapping};
use starling_rows::model::{ColumnSpec, Tensor};
use starling_rows::scored_runs::{RunLog, ScoredRun, require_loggable};
use starling_rows::source::Source;

use crate::scoring::table_request;

pub(super) struct JobLog {
    log: BatchLog,
    /// The kept columns and the pass-through fields that are logged.
    columns: Vec<String>,
    /// For the run. They quote no data.
    pub warnings: Vec<String>,
    /// Inputs that are left out, because they contain a column that is dropped or hashed.
    hidden_inputs: Vec<String>,
    /// Offset of the first row that this process reads, within its partition of the job's input.
    first_row: u64,
}

impl JobLog {
    pub(super) fn new(
        settings: BatchLogSettings,
        signature: &Signature,
        inputs: &[ColumnSpec],
        job: &Job,
        source: &Source,
        mapping: &Mapping,
        first_row: u64,
    ) -> Result<Self, RowsError> {
        let capture: Capture = serde_json::from_value(settings.capture.clone()).map_err(io::Error::from)?;
        let columns = logged_columns(&settings.pass_through, &capture, job, source, mapping)?;
        let unlogged = unlogged_warning(&settings.pass_through, &capture, &columns);
        let warnings = Vec::from_iter(unlogged.into_iter().chain(retention_warning(&settings, &capture)));

        // An input may be built from several table columns, or be a matrix with a named column for each feature.
        // Logging such an input would expose a sensitive column under the input's name.
        let to_drop = names::NameSet::new(&capture.drop);
        let to_hash = names::NameSet::new(&capture.hash);
        let reveals_redacted_column = |(input, input_columns): &(&ColumnSpec, &InputColumns)| {
            let matrix = signature.matrix.as_ref().filter(|matrix| matrix.input.name == input.name);
            let parts =
                input_columns.columns().iter().chain(matrix.iter().flat_map(|matrix| &matrix.columns));
            names::reveals(&input.name, parts, &to_drop, &to_hash)
        };
        let hidden_inputs: Vec<String> = inputs
            .iter()
            .zip(&mapping.feeds)
            .filter(reveals_redacted_column)
            .map(|(input, _)| input.name.clone())
            .collect();
        let options = CallOptions { scores: Vec::new(), ..job.call_options() };
        let log = BatchLog::new(settings, signature, options.request_parameters(), &hidden_inputs)
            .map_err(failure)?;
        Ok(Self { log, columns, warnings, hidden_inputs, first_row })
    }

    pub(super) fn finish(&self) -> Result<(), RowsError> {
        self.log.finish().map_err(failure)
    }
}

/// The columns in the job's `keep` and the model's `pass_through` fields, except those that `capture` drops.
fn logged_columns(
    pass_through: &[String],
    capture: &Capture,
    job: &Job,
    source: &Source,
    mapping: &Mapping,
) -> Result<Vec<String>, RowsError> {
    let fields = source.columns();
    let all = fields.iter().map(|field| field.name().as_str());
    let kept = mapping.kept.iter().map(String::as_str);
    // Only the nearest spelling of a name matches. One among the kept columns counts even if another is nearer.
    let mut dropped = names::matching(&capture.drop, all.clone());
    dropped.extend(names::matching(&capture.drop, kept.clone()));
    let mut passed = names::with_same_name(pass_through, all);
    passed.extend(names::with_same_name(pass_through, kept));

    let mut columns = Vec::new();
    for field in fields.iter().filter(|field| !dropped.contains(field.name().as_str())) {
        let is_kept = mapping.kept.contains(field.name());
        let is_wanted = passed.contains(field.name().as_str()) || is_kept && job.keep.is_some();
        if is_wanted && (is_kept || !field.data_type().is_nested()) {
            require_loggable(field)?;
            columns.push(field.name().clone());
        }
    }
    Ok(columns)
}

fn unlogged_warning(pass_through: &[String], capture: &Capture, logged: &[String]) -> Option<String> {
    let is_unlogged =
        |name: &&String| !names::is_match(logged, name) && !names::is_match(&capture.drop, name);
    let unlogged = Vec::from_iter(pass_through.iter().filter(is_unlogged).map(|name| format!("'{name}'")));
    (!unlogged.is_empty()).then(|| {
        format!(
            "the input has no column of single values for {} of the model's `passThrough`, so `starling forget` cannot find the logged rows by it",
            unlogged.join(", ")
        )
    })
}

fn retention_warning(settings: &BatchLogSettings, capture: &Capture) -> Option<String> {
    let retention = capture.retention?;
    let expires_at = settings.event_time?.checked_add(retention.0)?;
    (expires_at <= std::time::SystemTime::now()).then(|| {
        format!(
            "the rows' `eventTime` is older than the model's `capture.retention` of {retention}, so they and their labels are deleted at once"
        )
    })
}

impl RunLog for JobLog {
    fn columns(&self) -> &[String] {
        &self.columns
    }

    fn add(&self, mut run: ScoredRun<'_>) -> Result<(), RowsError> {
        run.inputs.retain(|input| !self.hidden_inputs.contains(&input.name));
        let request = table_request::request(run.inputs);
        let rows = BatchRows {
            positions: run.positions.iter().map(|position| self.first_row + position).collect(),
            inputs: &request,
            outputs: run.outputs.iter().map(named).collect(),
            kept: run.kept.iter().map(|(tensor, _)| named(tensor)).collect(),
            is_present: run.kept.iter().map(|(tensor, rows)| (tensor.name.as_str(), &rows[..])).collect(),
        };
        self.log.add(rows).map_err(failure)
    }
}

fn named(tensor: &Tensor) -> (&str, MessageTensor<'_>) {
    let raw = Some(tensor.raw.clone());
    (&tensor.name, MessageTensor { datatype: tensor.element.name(), shape: &tensor.shape, raw })
}

fn failure(error: impl ToString) -> RowsError {
    RowsError::Storage { path: "the inference log".to_owned(), reason: error.to_string().into() }
}
