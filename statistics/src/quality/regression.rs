//! The metrics of a model that predicts numbers. An error is a prediction minus its label.

use super::Metric;
use super::sample::Linearized;

/// Mean absolute error.
#[must_use]
pub fn mae(errors: &[f64]) -> f64 {
    absolute(errors).value
}

/// Root of the mean squared error.
#[must_use]
pub fn rmse(errors: &[f64]) -> f64 {
    root_of_squares(errors).value
}

/// `None` if the metric is not one for numbers.
pub(super) fn linearized(errors: &[f64], metric: Metric) -> Option<Linearized> {
    match metric {
        Metric::Mae => Some(absolute(errors)),
        Metric::Rmse => Some(root_of_squares(errors)),
        Metric::Bias => Some(Linearized::mean(errors.iter().copied())),
        _ => None,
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
