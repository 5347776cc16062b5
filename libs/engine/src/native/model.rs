//! A model of the native engine. It converts input tensors to features, scores them, and builds the output tensors.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};
use starling_reason::Reason;
use starling_tensors::bytes_elements;
use starling_tensors::elements::{Elements, number};
use starling_trees::plan::{Column, Fault, FaultStatus, RefusalKind};
use starling_trees::{FeatureBytes, Link, Scorer, best_class};

use super::CategoryCodes;
use super::plan_scoring::PlanScoring;
use crate::Notes;
use crate::error::{DeclinedStatus, bounded};
use crate::onnx::output_kind::OutputKind;
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::tensor::check::CheckedRequest;
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::input_rules::InputRules;

/// Rows between two checks of whether the run was stopped. A run of at most this many rows uses a single thread.
const CHUNK_ROWS: usize = 1_024;

/// A loaded model. Its feature columns are the elements of one row of each input, concatenated in input order.
pub(crate) struct TreeModel {
    pub(super) scoring: Scoring,
    pub(super) declared: Signature,
    pub(super) output_kinds: Vec<OutputKind>,
    pub(super) input_rules: InputRules,
    /// The names that the model's file gives its features; empty if it has none.
    pub(super) feature_names: Vec<String>,
    /// One row that the model accepts.
    pub(super) sample: Arc<CheckedRequest>,
    /// Describes how an earlier release predicted wrongly for this model, if it did.
    pub(super) correction: Option<String>,
}

#[expect(clippy::large_enum_variant, reason = "a model has one")]
pub(super) enum Scoring {
    /// A booster file or an ONNX graph.
    Trees(TreeScoring),
    /// A model that Python has exported.
    Plan(Box<PlanScoring>),
}

/// Trees that split directly on the input columns, without preprocessing.
pub(super) struct TreeScoring {
    pub scorer: Scorer,
    pub link: Link,
    pub scores_per_row: usize,
    pub outputs: Vec<Output>,
    /// For each input; empty if none is categorical.
    pub categories: Vec<Option<CategoryCodes>>,
    /// XGBoost refuses a category that it was not trained on. LightGBM treats it as missing.
    pub refuses_unknown_categories: bool,
    /// A number that represents a missing value.
    pub missing: Option<f32>,
    /// Warnings for the user who pushes the model.
    pub notes: Notes,
}

pub(super) struct Output {
    pub contents: OutputContents,
    pub data_type: DataType,
    /// The shape after the axis of the rows.
    pub row_shape: Vec<i64>,
    pub classes: Option<Arc<str>>,
}

pub(super) enum OutputContents {
    /// The scores after the link function.
    Predictions,
    /// The scores of each row in rising order, for quantiles that must not cross.
    SortedScores,
    /// One probability for each class, also if the trees have a single score for two classes.
    Probabilities,
    /// The label of the best class. Each label is given as raw contents.
    Label(Vec<Vec<u8>>),
}

/// The raw contents of one input for all rows of a run.
pub(super) struct Input {
    pub data_type: DataType,
    pub raw: Bytes,
    /// The sorted positions of missing integers, for which `raw` has zeros.
    pub missing: Vec<usize>,
}

/// The threads that a run may use, and the signal that ends it.
#[derive(Clone, Copy)]
pub(super) struct RunThreads<'a> {
    pub threads: usize,
    pub stop: &'a RunStop,
}

/// Number of elements in a row of an input.
pub(super) fn width(input: &TensorSpec) -> usize {
    input.shape.get(1).map_or(1, |width| *width as usize)
}

impl TreeModel {
    /// Returns the outputs, and then the optional scores named in `further`. The inputs must have `rows` rows each.
    pub(super) fn predict(
        &self,
        inputs: &[Input],
        rows: usize,
        further: &[&str],
        threads: RunThreads<'_>,
    ) -> Result<Vec<OutputColumn>, RunError> {
        let trees = match &self.scoring {
            Scoring::Trees(trees) => trees,
            Scoring::Plan(plan) => return plan.predict(&self.declared, inputs, rows, further, threads),
        };
        let specs = &self.declared.inputs;
        let floats = inputs
            .iter()
            .zip(specs)
            .enumerate()
            .map(|(index, (input, spec))| trees.floats(index, input, spec));
        let floats = floats.collect::<Result<Vec<_>, _>>()?;
        let mut columns = Vec::new();
        if rows > 0 {
            for ((data_type, raw), stride) in floats.iter().zip(specs.iter().map(width)) {
                columns.extend((0..stride).map(|first| float_column(*data_type, raw, first, stride)));
            }
        }
        self.predict_columns(&columns, rows, threads)
    }

    /// Predicts from numeric columns. Categories are not converted to their codes here.
    pub(super) fn predict_columns(
        &self,
        columns: &[FeatureBytes<'_>],
        rows: usize,
        threads: RunThreads<'_>,
    ) -> Result<Vec<OutputColumn>, RunError> {
        match &self.scoring {
            Scoring::Trees(trees) => {
                let scores = trees.scores(columns, rows, threads)?;
                Ok(trees.outputs.iter().map(|output| trees.column(output, &scores, rows)).collect())
            }
            Scoring::Plan(plan) => {
                let columns: Vec<Column<'_>> = columns.iter().copied().map(Column::Numbers).collect();
                plan.predict_columns(&self.declared, &columns, rows, &[], threads)
            }
        }
    }

    pub(super) fn has_category_codes(&self) -> bool {
        matches!(&self.scoring, Scoring::Trees(trees) if trees.categories.iter().any(Option::is_some))
    }
}

impl RunThreads<'_> {
    /// Calls `score` to append the scores of all rows, chunk by chunk.
    pub(super) fn scores(
        self,
        rows: usize,
        score: impl Fn(Range<usize>, &mut Vec<f64>) -> Result<(), RunError> + Sync,
    ) -> Result<Vec<f64>, RunError> {
        let stopped = || RunError::Failed("the run was stopped".into());
        let score = |part: Range<usize>| {
            let mut scores = Vec::new();
            for first in part.clone().step_by(CHUNK_ROWS) {
                if first > part.start && self.stop.has_ended() {
                    return Err(stopped());
                }
                score(first..part.end.min(first + CHUNK_ROWS), &mut scores)?;
            }
            Ok(scores)
        };
        let part_rows = rows.div_ceil(self.threads.max(1)).max(CHUNK_ROWS);
        if rows <= part_rows {
            return score(0..rows);
        }
        std::thread::scope(|scope| {
            let parts = (0..rows).step_by(part_rows).map(|first| first..rows.min(first + part_rows));
            let running: Vec<_> = parts.map(|part| scope.spawn(|| score(part))).collect();
            let parts = running.into_iter().map(|part| part.join().unwrap_or_else(|_| Err(stopped())));
            Ok(parts.collect::<Result<Vec<_>, _>>()?.concat())
        })
    }
}

impl TreeScoring {
    fn scores(
        &self,
        columns: &[FeatureBytes<'_>],
        rows: usize,
        threads: RunThreads<'_>,
    ) -> Result<Vec<f64>, RunError> {
        let score = |columns: &[FeatureBytes<'_>]| {
            threads.scores(rows, |part, scores| {
                self.scorer.score(columns, part, scores);
                Ok(())
            })
        };
        let Some(missing) = self.missing else { return score(columns) };
        let copies: Vec<_> = columns.iter().map(|column| column.with_missing_as_nan(missing, rows)).collect();
        score(&copies.iter().map(|values| FeatureBytes::Single { values, stride: 1 }).collect::<Vec<_>>())
    }

    /// Like [`Input::floats`], and replaces categories by their codes.
    fn floats<'a>(
        &self,
        index: usize,
        input: &'a Input,
        spec: &TensorSpec,
    ) -> Result<(DataType, Cow<'a, [u8]>), RunError> {
        let Some(codes) = self.categories.get(index).and_then(Option::as_ref) else {
            return Ok(input.floats());
        };
        let elements = Elements::new(input.data_type, &input.raw);
        let mut raw = Vec::with_capacity(8 * elements.len());
        for element in input.present(&elements) {
            let code = element.map_or(Some(f64::NAN), |element| codes.code(input.data_type, element));
            if code.is_none() && self.refuses_unknown_categories {
                return Err(refusal(&spec.name, RefusalKind::UnknownCategory));
            }
            raw.extend(code.unwrap_or(f64::NAN).to_le_bytes());
        }
        Ok((DataType::Fp64, Cow::Owned(raw)))
    }

    fn column(&self, output: &Output, scores: &[f64], rows: usize) -> OutputColumn {
        let data_type = output.data_type;
        let is_binary = self.scores_per_row == 1;
        let linked = |link: Link| {
            let mut values = scores.to_vec();
            values.chunks_mut(self.scores_per_row).for_each(|row| link.apply(row));
            values
        };
        let raw = match &output.contents {
            OutputContents::Predictions => encode(data_type, linked(self.link)),
            OutputContents::SortedScores => {
                let mut values = scores.to_vec();
                values.chunks_mut(self.scores_per_row).for_each(|row| row.sort_by(f64::total_cmp));
                encode(data_type, values)
            }
            OutputContents::Probabilities if is_binary => {
                let both = linked(self.link).into_iter().flat_map(|positive| [1.0 - positive, positive]);
                encode(data_type, both.collect())
            }
            OutputContents::Probabilities => encode(data_type, linked(Link::Softmax)),
            OutputContents::Label(labels) => {
                let classes: Vec<usize> = if is_binary {
                    linked(self.link).into_iter().map(|positive| usize::from(positive as f32 > 0.5)).collect()
                } else {
                    scores.chunks(self.scores_per_row).map(best_class).collect()
                };
                let mut raw = Vec::with_capacity(8 * rows);
                classes.into_iter().for_each(|class| raw.extend_from_slice(&labels[class]));
                raw.into()
            }
        };

        let shape = [rows as i64].into_iter().chain(output.row_shape.iter().copied()).collect();
        let starts = (data_type == DataType::Bytes).then(|| bytes_elements::starts(&raw));
        OutputColumn { data_type, shape, raw, starts, classes: output.classes.clone(), is_json: false }
    }
}

impl Input {
    /// Floats are borrowed without a copy. Other numbers are converted to FP64.
    pub(super) fn floats(&self) -> (DataType, Cow<'_, [u8]>) {
        if matches!(self.data_type, DataType::Fp32 | DataType::Fp64) {
            return (self.data_type, Cow::Borrowed(&self.raw));
        }
        let elements = Elements::new(self.data_type, &self.raw);
        let numbers = self.present(&elements).map(|element| number(self.data_type, element?));
        let raw = Vec::from_iter(numbers.map(|number| number.unwrap_or(f64::NAN).to_le_bytes()));
        (DataType::Fp64, Cow::Owned(raw.into_flattened()))
    }

    /// Each of the input's `elements`, or `None` if it is missing.
    fn present<'a>(&self, elements: &Elements<'a>) -> impl Iterator<Item = Option<&'a [u8]>> {
        elements
            .iter()
            .enumerate()
            .map(|(at, element)| self.missing.binary_search(&at).is_err().then_some(element))
    }
}

pub(super) fn refusal(input: &str, kind: RefusalKind) -> RunError {
    let problem = match kind {
        RefusalKind::Gap => "a missing value (NaN), which the model does not accept",
        RefusalKind::Infinite => "a number that is infinite or too large for the model",
        RefusalKind::UnknownCategory => "a category that was not in the training data",
        RefusalKind::Raised(_) => "a value that the model's code refuses",
        RefusalKind::NotInteger => "a number that is not an integer of the type in the model's signature",
        RefusalKind::NotPositive => "a number that is zero or negative, and the model takes its logarithm",
    };
    RunError::Invalid(format!("input '{input}' has {problem}").into())
}

/// The error that Python reports for an exception of the model's own code.
pub(super) fn python_exception(fault: &Fault) -> RunError {
    let reason = Reason::quoting(bounded(fault.description.clone()), bounded(fault.message.clone()));
    match fault.status {
        FaultStatus::Invalid | FaultStatus::Limit => RunError::Invalid(reason),
        FaultStatus::Failed => RunError::Failed(reason),
        FaultStatus::Declined => RunError::Declined(DeclinedStatus::BadRequest, reason),
        FaultStatus::Unprocessable => RunError::Declined(DeclinedStatus::Unprocessable, reason),
    }
}

/// Reads every `stride`-th element of raw FP32 or FP64 contents, from the element `first` on.
pub(super) fn float_column(data_type: DataType, raw: &[u8], first: usize, stride: usize) -> FeatureBytes<'_> {
    match data_type {
        DataType::Fp32 => FeatureBytes::Single { values: &raw.as_chunks().0[first..], stride },
        _ => FeatureBytes::Double { values: &raw.as_chunks().0[first..], stride },
    }
}

/// Writes numbers as the raw contents of FP32, FP64, INT32 or INT64.
pub(super) fn encode(data_type: DataType, numbers: Vec<f64>) -> Bytes {
    fn with<const N: usize>(numbers: Vec<f64>, bytes: impl Fn(f64) -> [u8; N]) -> Bytes {
        numbers.into_iter().map(bytes).collect::<Vec<_>>().into_flattened().into()
    }
    match data_type {
        DataType::Fp32 => with(numbers, |number| (number as f32).to_le_bytes()),
        DataType::Int32 => with(numbers, |number| (number as i32).to_le_bytes()),
        DataType::Int64 => with(numbers, |number| (number as i64).to_le_bytes()),
        _ => with(numbers, f64::to_le_bytes),
    }
}
