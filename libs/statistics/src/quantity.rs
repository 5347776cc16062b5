//! Number types for statistical inference that refuse invalid values.

use std::fmt;

use crate::error::{InferenceError, finite};

/// Error level in (0, 1): the chance that an interval ever misses the truth, or that a test ever raises a
/// false alarm.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
pub struct Alpha(f64);

impl Alpha {
    /// 5 %, the usual level.
    pub const FIVE_PERCENT: Self = Self(0.05);
    /// 0.1 %, the usual level for sample-ratio checks, which stop an experiment.
    pub const ONE_IN_A_THOUSAND: Self = Self(0.001);

    /// Returns an error unless the level is strictly between 0 and 1.
    pub fn new(level: f64) -> Result<Self, InferenceError> {
        if level > 0.0 && level < 1.0 {
            Ok(Self(level))
        } else {
            Err(InferenceError::NotBetweenZeroAndOne { what: "alpha", got: level })
        }
    }

    #[must_use]
    pub fn get(self) -> f64 {
        self.0
    }

    /// Returns a part of this level, for a union bound. The shares of one level must sum to 1 at most. For a
    /// share of 0 or less, returns the smallest possible level.
    #[must_use]
    pub fn share(self, share: f64) -> Self {
        Self((self.0 * share).clamp(f64::MIN_POSITIVE, self.0))
    }

    /// ln(1 / alpha), the evidence that a supermartingale must reach.
    #[must_use]
    pub fn log_threshold(self) -> f64 {
        -self.0.ln()
    }
}

/// A probability or a rate, in [0, 1].
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
pub struct Probability(f64);

impl Probability {
    /// Returns an error unless the number is between 0 and 1, both included.
    pub fn new(probability: f64) -> Result<Self, InferenceError> {
        if (0.0..=1.0).contains(&probability) {
            Ok(Self(probability))
        } else {
            Err(InferenceError::NotBetweenZeroAndOne { what: "probability", got: probability })
        }
    }

    /// Converts from parts per million. More than a million parts count as 1.
    #[must_use]
    pub fn from_parts_per_million(parts: u32) -> Self {
        Self(f64::from(parts.min(1_000_000)) / 1e6)
    }

    #[must_use]
    pub fn get(self) -> f64 {
        self.0
    }
}

/// The values that the data does not rule out. Either end may be infinite.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Interval {
    lower: f64,
    upper: f64,
}

impl Interval {
    /// All numbers, which is the interval before the first sample.
    pub const UNKNOWN: Self = Self { lower: f64::NEG_INFINITY, upper: f64::INFINITY };

    /// Returns an error unless the ends are in order and neither is NaN.
    pub fn new(lower: f64, upper: f64) -> Result<Self, InferenceError> {
        if lower <= upper {
            return Ok(Self { lower, upper });
        }
        Err(InferenceError::OutOfRange {
            what: "the lower end of an interval",
            got: lower,
            lower: f64::NEG_INFINITY,
            upper,
        })
    }

    /// The interval from `centre - half_width` to `centre + half_width`. `half_width` must not be negative.
    pub fn around(centre: f64, half_width: f64) -> Result<Self, InferenceError> {
        finite("the centre of an interval", centre)?;
        Self::new(centre - half_width, centre + half_width)
    }

    #[must_use]
    pub fn lower(&self) -> f64 {
        self.lower
    }

    #[must_use]
    pub fn upper(&self) -> f64 {
        self.upper
    }

    #[must_use]
    pub fn contains(&self, value: f64) -> bool {
        self.lower <= value && value <= self.upper
    }

    #[must_use]
    pub fn negated(&self) -> Self {
        Self { lower: -self.upper, upper: -self.lower }
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:.6} to {:.6}", self.lower, self.upper)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_outside_of_zero_to_one_are_refused() {
        for level in [0.0, 1.0, -0.1, 1.5, f64::NAN, f64::INFINITY] {
            assert!(Alpha::new(level).is_err(), "{level}");
        }
        assert!(Probability::new(0.0).is_ok() && Probability::new(1.0).is_ok());
        assert!(Probability::new(1.000_001).is_err() && Probability::new(f64::NAN).is_err());
        assert_eq!(Alpha::new(2.0).unwrap_err().to_string(), "alpha is 2, but must be between 0 and 1");
    }

    #[test]
    fn intervals_keep_their_ends_in_order() {
        assert!(Interval::new(1.0, 0.0).is_err());
        assert!(Interval::new(f64::NAN, 0.0).is_err());
        assert_eq!(Interval::new(0.0, 4.0).unwrap().negated(), Interval::new(-4.0, 0.0).unwrap());
    }
}
