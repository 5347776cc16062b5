//! Errors of statistical inference. Each one names the invalid number, its value, and the valid range.

use thiserror::Error;

#[derive(Debug, Clone, PartialEq, Error)]
pub enum InferenceError {
    /// A level or probability is outside of its unit interval.
    #[error("{what} is {got}, but must be between 0 and 1")]
    NotBetweenZeroAndOne {
        /// Name of the number.
        what: &'static str,
        got: f64,
    },
    /// A scale, variance or tuning number is zero, negative, infinite or NaN.
    #[error("{what} is {got}, but must be a finite number above 0")]
    NotPositive {
        /// Name of the number.
        what: &'static str,
        got: f64,
    },
    /// A number is infinite or NaN.
    #[error("{what} is {got}, but must be a finite number")]
    NotFinite {
        /// Name of the number.
        what: &'static str,
        got: f64,
    },
    /// A number is outside of its declared range.
    #[error("{what} is {got}, but must be in the range {lower} to {upper}")]
    OutOfRange {
        what: &'static str,
        got: f64,
        /// Smallest accepted value.
        lower: f64,
        /// Largest accepted value.
        upper: f64,
    },
    /// There is too little data for this method.
    #[error("{what}: {have} are too few, {need} are needed")]
    TooFew {
        /// Kind of data that is counted.
        what: &'static str,
        have: u64,
        need: u64,
    },
    /// There are enough observations, but from too few independent units, such as users.
    #[error("what was seen is of about {have} units in an arm, {need} are needed")]
    TooFewUnits {
        /// Approximate number of units.
        have: u64,
        /// Required number of units.
        need: u64,
    },
    /// All observations are equal, so their variance cannot be estimated.
    #[error("{what} shows no variation yet, so its spread cannot be estimated: wait for more samples")]
    NoVariation {
        /// Name of the data.
        what: &'static str,
    },
    /// Two lists that belong together have different lengths.
    #[error("{what} has {got} entries, but {expected} are expected")]
    WrongLength {
        /// Name of the list.
        what: &'static str,
        got: usize,
        expected: usize,
    },
    /// A sum is too large for its integer.
    #[error("the sum of {what} does not fit its integer: count fewer or smaller values")]
    Overflow {
        /// Name of the sum.
        what: &'static str,
    },
    /// No observations can have these sums.
    #[error("no {count} observations have such sums: squares are not negative, and sums of nothing are 0")]
    NotSums { count: u64 },
}

pub(crate) fn finite(what: &'static str, got: f64) -> Result<f64, InferenceError> {
    if got.is_finite() { Ok(got) } else { Err(InferenceError::NotFinite { what, got }) }
}

/// Returns the number if it is finite and above 0.
pub(crate) fn positive(what: &'static str, got: f64) -> Result<f64, InferenceError> {
    if got.is_finite() && got > 0.0 { Ok(got) } else { Err(InferenceError::NotPositive { what, got }) }
}
