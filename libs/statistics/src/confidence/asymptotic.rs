//! The asymptotic confidence sequence, for any mean or difference of means, from its estimate and variance.
//!
//! Waudby-Smith, Arbour, Sinha, Kennedy, Ramdas, Annals of Statistics 2024, arXiv:2103.06476. Algebraically
//! it is Howard's normal mixture with the estimated variance. For N observations with the variance s² = N V
//! and ρ² = (-2 ln α + ln(1 - 2 ln α)) / N*, the half-width is √(s² · 2 (N ρ² + 1) / (N² ρ²) · ln(√(N ρ² + 1)
//! / α)).

use super::SequentialResult;
use crate::error::{InferenceError, positive};
use crate::quantity::{Alpha, Interval};
use crate::sums::Effect;

/// The sequence. It is tightest at about N* observations.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AsymptoticSequence {
    tuned_for: f64,
}

impl AsymptoticSequence {
    /// Smallest number of observations per arm, since the sequence relies on the central limit theorem. For
    /// rare events, count the events instead.
    pub const OBSERVATIONS_MIN: u64 = 100;
    /// Smallest number of units per arm. The variance is that between units, and cannot be estimated well
    /// from fewer (Cameron & Miller, Journal of Human Resources 2015: "few" begins somewhere between 20 and
    /// 50).
    pub const UNITS_MIN: u64 = 50;
    /// The usual tuning.
    pub const DEFAULT: Self = Self { tuned_for: 5000.0 };

    /// `tuned_for` is N*, the number of observations in both arms together at which the interval is tightest.
    /// The interval is valid for any value.
    pub fn new(tuned_for: f64) -> Result<Self, InferenceError> {
        Ok(Self { tuned_for: positive("the number of observations to tune for", tuned_for)? })
    }

    pub fn evaluate(&self, effect: &Effect, alpha: Alpha) -> Result<SequentialResult, InferenceError> {
        let n = positive("the number of observations", effect.count as f64)?;
        let log_threshold = alpha.log_threshold();
        let rho_squared = (2.0 * log_threshold + (1.0 + 2.0 * log_threshold).ln()) / self.tuned_for;
        let spread = n * rho_squared + 1.0;

        let log_evidence = rho_squared * n * effect.estimate * effect.estimate
            / (2.0 * effect.variance * spread)
            - 0.5 * spread.ln();
        let half_width =
            (effect.variance * 2.0 * spread / (n * rho_squared) * (0.5 * spread.ln() + log_threshold)).sqrt();
        Ok(SequentialResult {
            p_value: (-log_evidence).exp().min(1.0),
            interval: Interval::around(effect.estimate, half_width)?,
        })
    }
}
