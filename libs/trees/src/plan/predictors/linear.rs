//! Weighted sums of the features: a linear model, or a projection.

use serde::Deserialize;

use crate::TreeError;
use crate::heap::bytes_of;
use crate::plan::chunk::Chunk;
use crate::plan::data::{Data, Number, Section, floats, require};
use crate::plan::features::Refusal;
use crate::plan::sparse::Features;

/// `weights` has a row for each score.
#[derive(Deserialize)]
pub(in crate::plan) struct StoredLinear {
    weights: Section,
    bases: Vec<Number>,
}

#[derive(Debug)]
pub(in crate::plan) struct Linear {
    /// A row for each feature.
    weights: Vec<f64>,
    /// The weighted sums of the baseline row, which has each feature's default value. A row adds only its
    /// differences.
    baseline_sums: Vec<f64>,
    /// The intercepts, which are added last.
    bases: Vec<f64>,
}

impl Linear {
    pub(in crate::plan) fn read(
        stored: &StoredLinear,
        features: &Features,
        data: &Data<'_>,
    ) -> Result<Self, TreeError> {
        let by_score = data.floats(stored.weights)?;
        let bases = floats(&stored.bases);
        let count = features.len();
        require(
            !bases.is_empty() && by_score.len() == bases.len() * count,
            "its weights do not fit its features",
        )?;
        let mut weights = Vec::with_capacity(by_score.len());
        (0..count).for_each(|feature| weights.extend(by_score[feature..].iter().step_by(count)));
        let mut baseline_sums = vec![0.0; bases.len()];
        for (weights, usual) in
            weights.chunks(bases.len()).zip(&features.baseline).filter(|(_, it)| **it != 0.0)
        {
            baseline_sums.iter_mut().zip(weights).for_each(|(sum, weight): (_, &f64)| *sum += weight * usual);
        }
        Ok(Self { weights, baseline_sums, bases })
    }

    pub(in crate::plan) fn width(&self) -> usize {
        self.bases.len()
    }

    pub(in crate::plan) fn heap_bytes(&self) -> usize {
        bytes_of(&self.weights) + bytes_of(&self.baseline_sums) + bytes_of(&self.bases)
    }

    pub(in crate::plan) fn score(
        &self,
        features: &Features,
        chunk: &Chunk<'_>,
        scores: &mut Vec<f64>,
    ) -> Result<(), Refusal> {
        let width = self.width();
        features.for_each_row(chunk, |entries| {
            let start = scores.len();
            scores.extend(&self.baseline_sums);
            let sums = &mut scores[start..];
            for (feature, value) in entries {
                let change = value - features.baseline[*feature as usize];
                let weights = &self.weights[*feature as usize * width..][..width];
                sums.iter_mut().zip(weights).for_each(|(sum, weight)| *sum += weight * change);
            }
            sums.iter_mut().zip(&self.bases).for_each(|(sum, base)| *sum += base);
        })
    }
}
