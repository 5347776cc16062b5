//! The metrics of a model that predicts numbers. An error is a prediction minus its label.

use super::sample::Linearized;
use super::{Metric, Units};

/// The labelled predictions of a model that predicts numbers.
#[derive(Debug, Clone)]
pub struct NumberSample {
    pub labels: Vec<f64>,
    pub predictions: Vec<f64>,
}

impl NumberSample {
    pub(super) fn errors(&self) -> Vec<f64> {
        self.predictions.iter().zip(&self.labels).map(|(prediction, label)| prediction - label).collect()
    }

    pub(super) fn require_denominator(&self, metric: Metric, units: &Units) -> Result<(), String> {
        match metric {
            Metric::Mape => {
                units.require(self.labels.len(), "labels other than 0", |row| self.labels[row] != 0.0)
            }
            Metric::R2 if self.labels.iter().all(|label| *label == self.labels[0]) => {
                Err(format!("all {} labels are equal", self.labels.len()))
            }
            _ => Ok(()),
        }
    }

    /// Returns the metric's value, and each row's term of its sampling error.
    /// `None` if the metric is not one for numbers.
    pub(super) fn linearized(&self, metric: Metric) -> Option<Linearized> {
        match metric {
            Metric::Mae => Some(absolute(&self.errors())),
            Metric::Rmse => Some(root_of_squares(&self.errors())),
            Metric::Bias => Some(Linearized::mean(self.errors().into_iter())),
            Metric::Mape => {
                Some(self.ratio(
                    |error, label| if label == 0.0 { (0.0, 0.0) } else { ((error / label).abs(), 1.0) },
                ))
            }
            Metric::R2 => {
                let mean = self.labels.iter().sum::<f64>() / self.labels.len() as f64;
                let mut unexplained = self.ratio(|error, label| (error * error, (label - mean).powi(2)));
                unexplained.terms.iter_mut().for_each(|term| *term = -*term);
                Some(Linearized { value: 1.0 - unexplained.value, ..unexplained })
            }
            _ => None,
        }
    }

    /// The ratio of two sums. `parts` gives a row's part of each, from its error and its label.
    fn ratio(&self, parts: impl Fn(f64, f64) -> (f64, f64)) -> Linearized {
        let rows = || {
            self.predictions
                .iter()
                .zip(&self.labels)
                .map(|(prediction, label)| parts(prediction - label, *label))
        };
        let (numerator, denominator) = rows().fold((0.0, 0.0), |sums, row| (sums.0 + row.0, sums.1 + row.1));
        let value = numerator / denominator;
        Linearized {
            value,
            terms: rows()
                .map(|(row_numerator, row_denominator)| {
                    (row_numerator - value * row_denominator) / denominator
                })
                .collect(),
            rare_variance: 0.0,
        }
    }
}

fn absolute(errors: &[f64]) -> Linearized {
    Linearized::mean(errors.iter().map(|error| error.abs()))
}

fn root_of_squares(errors: &[f64]) -> Linearized {
    let Linearized { value, mut terms, .. } = Linearized::mean(errors.iter().map(|error| error * error));
    let value = value.sqrt();
    if value > 0.0 {
        terms.iter_mut().for_each(|term| *term /= 2.0 * value);
    }
    Linearized { value, terms, rare_variance: 0.0 }
}
