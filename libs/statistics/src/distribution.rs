//! Probability distributions for tests. All calls to the libraries that compute them are here.

use std::f64::consts::{FRAC_1_SQRT_2, SQRT_2};

use statrs::distribution::{ChiSquared, ContinuousCDF};
use statrs::function::erf::erfc_inv;

use crate::error::{InferenceError, positive};

/// P(Z > z) of the standard normal distribution. It is also exact for large z.
#[must_use]
pub fn normal_upper_tail(z: f64) -> f64 {
    0.5 * libm::erfc(z * FRAC_1_SQRT_2)
}

/// The z at which [`normal_upper_tail`] is `tail`, for a tail between 0 and 1.
#[must_use]
pub fn normal_upper_quantile(tail: f64) -> f64 {
    SQRT_2 * erfc_inv(2.0 * tail)
}

/// P(X > statistic) of the chi-squared distribution, which is the p-value of a fit. 1 for a statistic of 0 or
/// less.
pub fn chi_squared_upper_tail(statistic: f64, degrees_of_freedom: f64) -> Result<f64, InferenceError> {
    let degrees = positive("degrees of freedom", degrees_of_freedom)?;
    let distribution = ChiSquared::new(degrees)
        .map_err(|_| InferenceError::NotPositive { what: "degrees of freedom", got: degrees })?;
    if statistic <= 0.0 {
        return Ok(1.0);
    }
    if statistic.is_infinite() {
        return Ok(0.0);
    }
    Ok(distribution.sf(statistic))
}

/// ln Γ(x) for x above 0.
pub(crate) fn ln_gamma(x: f64) -> f64 {
    libm::lgamma(x)
}

pub(crate) fn ln_beta(a: f64, b: f64) -> f64 {
    ln_gamma(a) + ln_gamma(b) - ln_gamma(a + b)
}
