//! Factors of tree ensembles, exactly. They add up to the score before its last transformation: for a
//! probability, the logarithm of the odds.

mod ensemble;
mod operator;
mod shapley;
mod source;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::Signature;
use starling_domain::models::DataType;

use super::coalitions::{Random, SharedOut};
use super::columns::Columns;
use super::shares::Shares;
use super::table::Table;
use super::{Scale, is_float};
use crate::OnnxRuntime;
use crate::engine::onnx_messages::graph_of;
use crate::engine::run_stop::RunStop;
use crate::engine::session::ModelSession;
use crate::engine::session_options::SessionOptions;
use crate::engine::tensor::elements::{Elements, float};
use crate::engine::time_limit::with_time_limit;
use ensemble::{Split, Transform, Trees};
use shapley::{Rows, Walk};

/// Rows on which the trees must answer what the model answers.
const TRIED_ROWS: usize = 100;
/// Longest time of that trial.
const TRIAL_TIME_MAX: Duration = Duration::from_secs(10);
/// Allowed difference from the model, which adds up in single precision: absolute, and relative.
const TOLERANCE: f64 = 1e-4;

/// The trees of a model, prepared for one background.
#[derive(Debug)]
pub(super) struct TreesOfModel {
    /// Place of the output that they answer.
    pub output: usize,
    trees: Trees,
    /// Whether the trees take their features in single precision.
    is_single: bool,
    shares: Shares,
    /// The background rows that pass each split.
    passing: Vec<Rows>,
    /// Mean of each score over the background.
    bases: Vec<f64>,
    background_rows: usize,
}

impl TreesOfModel {
    /// Reads the model from its file or folder, and holds the trees against its answers. `None` if they explain
    /// no output. Blocking.
    pub(super) fn find(
        runtime: &OnnxRuntime,
        path: &Path,
        signature: &Signature,
        background: &Table,
    ) -> Option<Self> {
        let graph = graph_of(path)?;
        let (ensemble, features) = source::find(&graph, signature, background)?;
        let trees = operator::read(ensemble, &features.columns)?;
        let mut found = Self::new(trees, features.data_type == DataType::Fp32, background);
        found.output = found.try_on(runtime, path, signature, background)?;
        Some(found)
    }

    fn new(trees: Trees, is_single: bool, background: &Table) -> Self {
        let rows: Vec<Vec<f64>> =
            (0..background.rows).map(|row| numbers(background, is_single, |_| row)).collect();
        let passing = |split: &Split| {
            let passes = rows.iter().enumerate().filter(|(_, row)| split.passes(row));
            passes.fold(0, |passing: Rows, (place, _)| passing | (1 << place))
        };
        let mut bases = vec![0.0; trees.scores.len()];
        for row in &rows {
            for (base, score) in bases.iter_mut().zip(trees.scores(row)) {
                *base += score / rows.len() as f64;
            }
        }
        Self {
            output: 0,
            is_single,
            shares: Shares::up_to(trees.depth.min(background.columns())),
            passing: trees.splits.iter().map(passing).collect(),
            bases,
            background_rows: background.rows,
            trees,
        }
    }

    pub(super) fn scale(&self) -> Scale {
        match self.trees.transform {
            Transform::None => Scale::Answer,
            Transform::Logistic => Scale::LogOdds,
            Transform::Softmax => Scale::Score,
        }
    }

    /// The columns of a row as the trees compare them. The row takes each from the row that `pick` returns.
    pub(super) fn numbers(&self, rows: &Table, pick: impl Fn(usize) -> usize) -> Vec<f64> {
        numbers(rows, self.is_single, pick)
    }

    /// The output for such a row.
    pub(super) fn answer(&self, row: &[f64]) -> Vec<f64> {
        self.trees.answer(row)
    }

    /// Shares one score of a row out among the columns.
    pub(super) fn share_out(&self, row: &[f64], element: usize, columns: &Columns) -> SharedOut {
        let score = self.trees.scores[element];
        let (trees, shares, passing) = (&self.trees, &self.shares, &self.passing);
        let walk = Walk { trees, shares, passing, row, sum: score.sum };
        let all = Rows::MAX >> (Rows::BITS as usize - self.background_rows);
        let mut values = vec![0.0; columns.names.len()];
        for (value, factor) in walk.values(all).into_iter().zip(&columns.factors) {
            values[*factor] += score.sign * value / self.background_rows as f64;
        }
        SharedOut { base: self.bases[element], values, error: None }
    }

    /// Returns the first output that the trees answer as the model does, on rows that are mixed from those of the
    /// background.
    fn try_on(
        &self,
        runtime: &OnnxRuntime,
        path: &Path,
        signature: &Signature,
        background: &Table,
    ) -> Option<usize> {
        let like = background.first_row(signature)?;
        let mut session = ModelSession::open(runtime, path, &SessionOptions::INSPECTION).ok()?;
        let outputs = signature.outputs.iter().enumerate();
        let mut candidates: Vec<usize> =
            outputs.filter(|(_, spec)| is_float(spec.data_type)).map(|(output, _)| output).collect();
        let mut random = Random(0);
        let mut try_row = |stop: &RunStop| -> Option<()> {
            let picked: Vec<usize> =
                (0..background.columns()).map(|_| random.below(background.rows)).collect();
            let expected = self.answer(&self.numbers(background, |column| picked[column]));
            let request = background.request(signature, &like, 0..1, |_, column| picked[column]);
            session.fill(&[Arc::new(request)]);
            let ran = session.run(stop).ok()?;
            candidates.retain(|output| {
                ran.columns.get(*output).is_some_and(|column| {
                    let elements = Elements::of(column.data_type, &column.raw);
                    let answer = elements.iter().filter_map(|element| float(column.data_type, element));
                    are_close(&answer.collect::<Vec<_>>(), &expected)
                })
            });
            (!candidates.is_empty()).then_some(())
        };
        with_time_limit(TRIAL_TIME_MAX, |stop| (0..TRIED_ROWS).try_for_each(|_| try_row(stop)))??;
        candidates.first().copied()
    }
}

fn numbers(rows: &Table, is_single: bool, pick: impl Fn(usize) -> usize) -> Vec<f64> {
    let mut numbers = rows.numbers(pick);
    if is_single {
        numbers.iter_mut().for_each(|number| *number = f64::from(*number as f32));
    }
    numbers
}

fn are_close(answer: &[f64], expected: &[f64]) -> bool {
    let close = |(one, other): (&f64, &f64)| (one - other).abs() <= TOLERANCE * (1.0 + other.abs());
    answer.len() == expected.len() && answer.iter().zip(expected).all(close)
}
