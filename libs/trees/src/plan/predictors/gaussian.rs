//! Gaussian naive Bayes. Its scores are the joint log likelihood of each class.

use serde::Deserialize;

use crate::TreeError;
use crate::heap::bytes_of;
use crate::plan::chunk::Chunk;
use crate::plan::data::{Data, Number, Section, floats, require};
use crate::plan::features::Refusal;
use crate::plan::sparse::Features;

/// The test rows of `typical` are these numbers of standard deviations from the mean of a class.
const DEVIATIONS: [f64; 5] = [0.0, -1.0, 1.0, -2.0, 2.0];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::plan) struct StoredGaussian {
    means: Section,
    variances: Section,
    log_peaks: Vec<Number>,
    log_priors: Vec<Number>,
}

#[derive(Debug)]
pub(in crate::plan) struct Gaussian {
    /// A row for each class.
    means: Vec<f64>,
    variances: Vec<f64>,
    /// The logarithm of the density of each class at its mean.
    log_peaks: Vec<f64>,
    log_priors: Vec<f64>,
}

impl Gaussian {
    pub(super) fn read(
        stored: &StoredGaussian,
        features: &Features,
        data: &Data<'_>,
    ) -> Result<Self, TreeError> {
        let means = data.floats(stored.means)?;
        let variances = data.floats(stored.variances)?;
        let log_peaks = floats(&stored.log_peaks);
        let log_priors = floats(&stored.log_priors);
        let fits = log_peaks.len() == log_priors.len()
            && [means.len(), variances.len()] == [log_priors.len() * features.len(); 2];
        require(fits && !means.is_empty(), "its distributions do not fit its features")?;
        Ok(Self { means, variances, log_peaks, log_priors })
    }

    pub(super) fn width(&self) -> usize {
        self.log_priors.len()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        2 * (bytes_of(&self.means) + bytes_of(&self.log_priors))
    }

    pub(super) fn score(
        &self,
        features: &Features,
        chunk: &Chunk<'_>,
        scores: &mut Vec<f64>,
    ) -> Result<(), Refusal> {
        features.for_each_dense_row(chunk, |row| {
            let classes = self.means.chunks(row.len()).zip(self.variances.chunks(row.len()));
            for (class, (means, variances)) in classes.enumerate() {
                let squares = row.iter().zip(means).map(|(value, mean)| (value - mean) * (value - mean));
                let distance: f64 = squares.zip(variances).map(|(square, variance)| square / variance).sum();
                scores.push(self.log_priors[class] + (self.log_peaks[class] - 0.5 * distance));
            }
        })
    }

    pub(super) fn typical_rows(&self) -> usize {
        self.width() * DEVIATIONS.len()
    }

    /// Returns a feature of a synthetic test row. The rows cycle through the classes for each of `DEVIATIONS`.
    pub(super) fn typical(&self, row: usize, feature: usize) -> f64 {
        let at = row % self.width() * (self.means.len() / self.width()) + feature;
        self.means[at] + DEVIATIONS[row / self.width()] * self.variances[at].sqrt()
    }
}
