//! Reduces a vector to a few measurements, so that an embedding gets one verdict however its dimensions are correlated.

use super::Drift;
use super::summary::scrambled;

const PROJECTIONS: usize = 16;
pub const MEASUREMENTS: usize = PROJECTIONS + 1;
/// Bins in the summary of each measurement.
pub const BINS: usize = 16;
/// The share of the significance level that the measurements have if the mean vector is tested too.
const LEVEL_SHARE_WITH_MEAN: f64 = 0.2;
/// Rounding moves the norm of a unit vector by less, also in half precision.
const UNIT_TOLERANCE: f64 = 0.01;

/// Returns the norm, and the projections on fixed directions. Stored drift baselines depend on these directions.
pub fn measure(vector: &[f64]) -> [f64; MEASUREMENTS] {
    let mut measured = [0.0; MEASUREMENTS];
    for (dimension, value) in vector.iter().enumerate() {
        let signs = scrambled(dimension as u64);
        for (direction, sum) in measured[1..].iter_mut().enumerate() {
            *sum += if signs >> direction & 1 == 0 { *value } else { -*value };
        }
    }
    measured[0] = norm(vector);
    measured
}

/// Exactly 1 for a unit vector, so that its rounding errors cannot drift.
pub fn norm(vector: &[f64]) -> f64 {
    let norm = vector.iter().map(|value| value * value).sum::<f64>().sqrt();
    if (norm - 1.0).abs() < UNIT_TOLERANCE { 1.0 } else { norm }
}

impl Drift {
    /// The verdict of an embedding whose worst measurement has this result (Bonferroni).
    pub fn for_embedding(self, is_with_mean: bool) -> Self {
        let share = if is_with_mean { LEVEL_SHARE_WITH_MEAN } else { 1.0 };
        let p_value = (self.p_value * MEASUREMENTS as f64 / share).min(1.0);
        self.measure.drift_result(if self.measure.is_test() { p_value } else { self.score }, p_value)
    }
}
