//! A compiled ensemble with the tensors around it: it turns inputs into features, and raw scores into outputs.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use starling_domain::Signature;
use starling_domain::models::DataType;
use starling_tensors::bytes_elements;
use starling_tensors::elements::{Elements, float, integer};
use starling_trees::{FeatureBytes, Link, Scorer, best_class};

use super::CategoryCodes;
use crate::output_kind::OutputKind;
use crate::run_error::RunError;
use crate::run_stop::RunStop;
use crate::tensor::check::CheckedRequest;
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::input_rules::InputRules;

/// Rows between two checks of whether the run was stopped. A further thread gets at least as many.
const CHUNK_ROWS: usize = 1_024;

/// The trees' columns are the elements of a row of each input, side by side.
pub(crate) struct TreeModel {
    pub(super) scorer: Scorer,
    pub(super) link: Link,
    pub(super) scores_per_row: usize,
    pub(super) declared: Signature,
    pub(super) output_kinds: Vec<OutputKind>,
    pub(super) outputs: Vec<Output>,
    /// For each input; empty if none is categorical.
    pub(super) categories: Vec<Option<CategoryCodes>>,
    /// XGBoost refuses a category that it was not trained on. LightGBM treats it as missing.
    pub(super) refuses_unknown_categories: bool,
    pub(super) input_rules: InputRules,
    /// The names that the model's file gives its features; empty if it has none.
    pub(super) feature_names: Vec<String>,
    /// One row that the model accepts.
    pub(super) sample: Arc<CheckedRequest>,
    pub(super) correction: Option<&'static str>,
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
    /// One probability for each class, also if the trees have a single score for two classes.
    Probabilities,
    /// The label of the best class. Each label is given as raw contents.
    Label(Vec<Vec<u8>>),
}

/// The raw contents of one input for all rows of a run.
pub(super) struct Input {
    pub data_type: DataType,
    pub raw: Bytes,
}

impl TreeModel {
    /// Number of elements in a row of an input.
    pub(super) fn width(&self, input: usize) -> usize {
        self.declared.inputs[input].shape.get(1).map_or(1, |width| *width as usize)
    }

    /// The inputs must have `rows` rows each.
    pub(super) fn predict(
        &self,
        inputs: &[Input],
        rows: usize,
        threads: usize,
        stop: &RunStop,
    ) -> Result<Vec<OutputColumn>, RunError> {
        let floats = inputs.iter().enumerate().map(|(index, input)| self.floats(index, input));
        let floats = floats.collect::<Result<Vec<_>, _>>()?;
        let mut columns = Vec::new();
        for (index, (data_type, raw)) in floats.iter().enumerate().filter(|_| rows > 0) {
            let stride = self.width(index);
            columns.extend((0..stride).map(|first| float_column(*data_type, raw, first, stride)));
        }
        self.predict_columns(&columns, rows, threads, stop)
    }

    pub(super) fn predict_columns(
        &self,
        columns: &[FeatureBytes<'_>],
        rows: usize,
        threads: usize,
        stop: &RunStop,
    ) -> Result<Vec<OutputColumn>, RunError> {
        let scores = self.scores(columns, rows, threads, stop);
        let scores = scores.ok_or_else(|| RunError::Failed("the run was stopped".into()))?;
        Ok(self.outputs.iter().map(|output| self.column(output, &scores, rows)).collect())
    }

    /// Floats are read where they are. Other types are converted to FP64.
    fn floats<'a>(&self, index: usize, input: &'a Input) -> Result<(DataType, Cow<'a, [u8]>), RunError> {
        let (data_type, codes) = (input.data_type, self.categories.get(index).and_then(Option::as_ref));
        if codes.is_none() && matches!(data_type, DataType::Fp32 | DataType::Fp64) {
            return Ok((data_type, Cow::Borrowed(&input.raw)));
        }
        let elements = Elements::of(data_type, &input.raw);
        let mut raw = Vec::with_capacity(8 * elements.len());
        for element in elements.iter() {
            let number = match codes {
                Some(codes) => codes.code(data_type, element),
                None => float(data_type, element).or_else(|| Some(integer(data_type, element)? as f64)),
            };
            if number.is_none() && self.refuses_unknown_categories {
                let name = &self.declared.inputs[index].name;
                return Err(RunError::Invalid(
                    format!("input '{name}' has a category that was not in the training data").into(),
                ));
            }
            raw.extend(number.unwrap_or(f64::NAN).to_le_bytes());
        }
        Ok((DataType::Fp64, Cow::Owned(raw)))
    }

    /// Returns `None` if the run was stopped.
    fn scores(
        &self,
        columns: &[FeatureBytes<'_>],
        rows: usize,
        threads: usize,
        stop: &RunStop,
    ) -> Option<Vec<f64>> {
        let score = |part: Range<usize>| {
            let mut scores = Vec::with_capacity(part.len() * self.scores_per_row);
            for first in part.clone().step_by(CHUNK_ROWS) {
                if first > part.start && stop.has_ended() {
                    return None;
                }
                self.scorer.score(columns, first..part.end.min(first + CHUNK_ROWS), &mut scores);
            }
            Some(scores)
        };
        let part_rows = rows.div_ceil(threads.max(1)).max(CHUNK_ROWS);
        if rows <= part_rows {
            return score(0..rows);
        }
        std::thread::scope(|scope| {
            let parts = (0..rows).step_by(part_rows).map(|first| first..rows.min(first + part_rows));
            let running: Vec<_> = parts.map(|part| scope.spawn(|| score(part))).collect();
            let parts = running.into_iter().map(|part| part.join().ok().flatten());
            Some(parts.collect::<Option<Vec<_>>>()?.concat())
        })
    }

    fn column(&self, output: &Output, scores: &[f64], rows: usize) -> OutputColumn {
        let (data_type, is_binary) = (output.data_type, self.scores_per_row == 1);
        let linked = |link: Link| {
            let mut values = scores.to_vec();
            values.chunks_mut(self.scores_per_row).for_each(|row| link.apply(row));
            values
        };
        let raw = match &output.contents {
            OutputContents::Predictions => encode(data_type, linked(self.link)),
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
        OutputColumn { data_type, shape, raw, starts, classes: output.classes.clone() }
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
