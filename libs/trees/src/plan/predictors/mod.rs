//! The last step of a pipeline, which turns the features of a row into raw scores.

mod gaussian;
mod kernel_machine;
mod linear;
mod nearest;
mod neighbours;
mod stored_rows;
mod tree_arrays;
mod trees;

use serde::Deserialize;

use super::chunk::Chunk;
use super::data::{Data, Section, require};
use super::features::Refusal;
use super::sparse::Features;
use crate::formats::{read_lightgbm, read_xgboost};
use crate::{Ensemble, TreeError};
use gaussian::{Gaussian, StoredGaussian};
use kernel_machine::{KernelMachine, StoredMachine};
pub(super) use linear::{Linear, StoredLinear};
use neighbours::{Neighbours, StoredNeighbours};
use tree_arrays::TreeArrays;
use trees::Trees;

/// Maximum number of values that a row has after a predictor or a step.
pub(super) const SCORES_MAX: usize = 1 << 16;

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StoredPredictor {
    Xgboost(Section),
    Lightgbm(Section),
    Trees(Box<TreeArrays>),
    Linear(StoredLinear),
    Gaussian(StoredGaussian),
    KernelMachine(Box<StoredMachine>),
    Neighbours(Box<StoredNeighbours>),
    Features,
}

#[derive(Debug)]
pub(super) enum Predictor {
    Trees(Box<Trees>),
    Linear(Linear),
    Gaussian(Gaussian),
    KernelMachine(Box<KernelMachine>),
    Neighbours(Box<Neighbours>),
    /// The scores are the features themselves, for a preprocessor without an estimator.
    Features {
        width: usize,
    },
}

impl Predictor {
    /// Returns the predictor, and its uncompiled trees if it has any.
    pub(super) fn read(
        stored: StoredPredictor,
        features: &Features,
        data: &Data<'_>,
    ) -> Result<(Self, Option<Ensemble>), TreeError> {
        let from_trees = |mut trees: Ensemble| {
            Ok::<_, TreeError>((Self::Trees(Box::new(Trees::new(&mut trees, features, data)?)), Some(trees)))
        };
        let (predictor, trees) = match stored {
            StoredPredictor::Xgboost(file) => from_trees(read_xgboost(data.bytes(file)?)?.ensemble)?,
            StoredPredictor::Lightgbm(file) => from_trees(read_lightgbm(data.bytes(file)?)?.ensemble)?,
            StoredPredictor::Trees(arrays) => from_trees(arrays.read(data)?)?,
            StoredPredictor::Linear(it) => (Self::Linear(Linear::read(&it, features, data)?), None),
            StoredPredictor::Gaussian(it) => (Self::Gaussian(Gaussian::read(&it, features, data)?), None),
            StoredPredictor::KernelMachine(it) => {
                (Self::KernelMachine(Box::new(KernelMachine::read(*it, features, data)?)), None)
            }
            StoredPredictor::Neighbours(it) => {
                (Self::Neighbours(Box::new(Neighbours::read(*it, features, data)?)), None)
            }
            StoredPredictor::Features => (Self::Features { width: features.len() }, None),
        };
        require((1..=SCORES_MAX).contains(&predictor.width()), "a predictor has no scores, or too many")?;
        Ok((predictor, trees))
    }

    /// Number of raw scores of a row.
    pub(super) fn width(&self) -> usize {
        match self {
            Self::Trees(it) => it.width,
            Self::Linear(it) => it.width(),
            Self::Gaussian(it) => it.width(),
            Self::KernelMachine(it) => it.width(),
            Self::Neighbours(it) => it.width(),
            Self::Features { width } => *width,
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Trees(it) => it.heap_bytes(),
            Self::Linear(it) => it.heap_bytes(),
            Self::Gaussian(it) => it.heap_bytes(),
            Self::KernelMachine(it) => it.heap_bytes(),
            Self::Neighbours(it) => it.heap_bytes(),
            Self::Features { .. } => 0,
        }
    }

    /// The smallest batch size at which the predictor reaches its full speed per row.
    pub(super) fn block_rows(&self) -> usize {
        if let Self::Trees(trees) = self { trees.block_rows() } else { 1 }
    }

    /// Returns the raw scores, row by row.
    pub(super) fn score(&self, features: &Features, chunk: &Chunk<'_>) -> Result<Vec<f64>, Refusal> {
        let mut scores = Vec::with_capacity(chunk.len() * self.width());
        match self {
            Self::Trees(it) => it.score(features, chunk, &mut scores),
            Self::Linear(it) => it.score(features, chunk, &mut scores),
            Self::Gaussian(it) => it.score(features, chunk, &mut scores),
            Self::KernelMachine(it) => it.score(features, chunk, &mut scores),
            Self::Neighbours(it) => it.score(features, chunk, &mut scores),
            Self::Features { .. } => features.for_each_dense_row(chunk, |row| scores.extend(row)),
        }?;
        Ok(scores)
    }

    /// The values of a feature in up to `count` rows like the training data; empty if the predictor stores none.
    pub(super) fn typical_values(&self, feature: usize, count: usize) -> Vec<f64> {
        let spread = |rows: usize| (0..rows).step_by(rows.div_ceil(count).max(1));
        match self {
            Self::Trees(_) | Self::Linear(_) | Self::Features { .. } => Vec::new(),
            Self::Gaussian(it) => spread(it.typical_rows()).map(|row| it.typical(row, feature)).collect(),
            Self::KernelMachine(it) => {
                spread(it.vectors.len()).map(|row| it.vectors.value(row, feature)).collect()
            }
            Self::Neighbours(it) => spread(it.len()).map(|row| it.value(row, feature)).collect(),
        }
    }

    /// Whether one huge feature value drowns out the others, so that the Python library's prediction depends on
    /// rounding errors.
    pub(super) fn is_swamped_by_huge_numbers(&self) -> bool {
        matches!(self, Self::Neighbours(neighbours) if neighbours.is_brute_force())
    }
}
