//! Exact count, sum and sum of squares of a group of observations.

use super::fixed::Fixed;
use crate::error::InferenceError;

/// Sums of n observations from which their mean and variance are estimated.
///
/// Additions of integers can be done in any order. So the same observations give equal `Moments`, whichever
/// nodes counted and merged them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Moments {
    count: u64,
    /// In units of 2⁻²⁴.
    sum: i128,
    /// In units of 2⁻⁴⁸; never negative.
    squares: i128,
}

impl Moments {
    /// Builds the moments from stored sums: `sum` in units of 2⁻²⁴, `squares` in units of 2⁻⁴⁸. Returns an
    /// error if no observations can have these sums.
    pub fn from_parts(count: u64, sum: i128, squares: i128) -> Result<Self, InferenceError> {
        let empty_but_for_sums = count == 0 && (sum != 0 || squares != 0);
        if squares < 0 || empty_but_for_sums {
            return Err(InferenceError::NotSums { count });
        }
        Ok(Self { count, sum, squares })
    }

    /// Adds one observation.
    pub fn observe(&mut self, value: Fixed) -> Result<(), InferenceError> {
        let units = i128::from(value.units());
        self.merge(&Self { count: 1, sum: units, squares: units * units })
    }

    /// Adds the sums of other observations. Unchanged on error.
    pub fn merge(&mut self, other: &Self) -> Result<(), InferenceError> {
        let overflow = || InferenceError::Overflow { what: "a metric" };
        let count = self.count.checked_add(other.count).ok_or_else(overflow)?;
        let sum = self.sum.checked_add(other.sum).ok_or_else(overflow)?;
        let squares = self.squares.checked_add(other.squares).ok_or_else(overflow)?;
        *self = Self { count, sum, squares };
        Ok(())
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Sum in units of 2⁻²⁴.
    #[must_use]
    pub fn sum_units(&self) -> i128 {
        self.sum
    }

    /// Sum of squares in units of 2⁻⁴⁸.
    #[must_use]
    pub fn squares_units(&self) -> i128 {
        self.squares
    }

    #[must_use]
    pub fn sum(&self) -> f64 {
        self.sum as f64 / Fixed::UNITS_PER_ONE as f64
    }

    /// `None` without observations.
    #[must_use]
    pub fn mean(&self) -> Option<f64> {
        (self.count > 0).then(|| self.sum() / self.count as f64)
    }

    /// Unbiased variance (n - 1 in the denominator); `None` for fewer than two observations.
    ///
    /// The sum of squares around the mean is computed in integers first, so a small spread around a large
    /// mean is not lost to rounding.
    #[must_use]
    pub fn variance(&self) -> Option<f64> {
        if self.count < 2 {
            return None;
        }
        let count = i128::from(self.count);
        let centre = self.sum.div_euclid(count);
        let remainder = self.sum.rem_euclid(count) as f64;
        // The result fits into the integer, so overflows of the intermediate steps cancel out.
        let around_centre = self
            .squares
            .wrapping_sub(centre.wrapping_mul(self.sum).wrapping_mul(2))
            .wrapping_add(count.wrapping_mul(centre).wrapping_mul(centre));
        let unit = 1.0 / Fixed::UNITS_PER_ONE as f64;
        let n = self.count as f64;
        let around_mean = around_centre as f64 - remainder * (remainder / n);
        Some((around_mean * unit * unit / (n - 1.0)).max(0.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moments_of(values: &[f64]) -> Moments {
        let mut moments = Moments::default();
        for value in values {
            moments.observe(Fixed::from_f64(*value).unwrap()).unwrap();
        }
        moments
    }

    #[test]
    fn mean_and_variance_of_a_handful_of_numbers() {
        let moments = moments_of(&[2.0, 4.0, 4.0, 4.0, 5.0, 5.0, 7.0, 9.0]);
        assert_eq!((moments.count(), moments.sum()), (8, 40.0));
        assert_eq!(moments.mean(), Some(5.0));
        assert!((moments.variance().unwrap() - 32.0 / 7.0).abs() < 1e-14);
        assert_eq!(moments_of(&[]).mean(), None);
        assert_eq!(moments_of(&[3.0]).variance(), None);
    }

    #[test]
    fn a_small_spread_around_a_large_mean_survives() {
        let moments = moments_of(&[1e7, 1e7 + 0.5, 1e7 + 1.0]);
        assert_eq!(moments.variance(), Some(0.25));
    }

    #[test]
    fn a_sum_that_would_not_fit_is_refused_and_changes_nothing() {
        let mut moments = Moments::from_parts(1, 0, i128::MAX).unwrap();
        let before = moments;
        assert!(matches!(moments.observe(Fixed::ONE), Err(InferenceError::Overflow { .. })));
        assert_eq!(moments, before);
    }
}
