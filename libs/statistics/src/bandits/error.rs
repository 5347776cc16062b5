//! Errors of bandits. Each one names the invalid number and a valid value.

use thiserror::Error;

use super::ArmId;
use crate::apportion::ApportionError;
use crate::error::InferenceError;

/// Reason why the arms' probabilities cannot be computed from a policy and the sums of their rewards.
#[derive(Debug, Clone, PartialEq, Error)]
pub enum BanditError {
    #[error("{what} is {got}, but must be {expected}")]
    OutOfRange {
        what: &'static str,
        got: f64,
        /// Description of the valid range.
        expected: &'static str,
    },
    /// The floors of all arms sum to more than 1.
    #[error("a floor of {floor} for each of {arms} arms adds up to more than 1: lower it to {fits} or less")]
    FloorTooHigh {
        floor: f64,
        /// Number of arms that take part.
        arms: usize,
        /// Highest possible floor.
        fits: f64,
    },
    /// The ceilings of all arms sum to less than 1.
    #[error(
        "a ceiling of {ceiling} for each of {arms} arms adds up to less than 1: raise it to {fits} or more"
    )]
    CeilingTooLow {
        ceiling: f64,
        /// Number of arms that take part.
        arms: usize,
        /// Lowest possible ceiling.
        fits: f64,
    },
    /// Every arm is quarantined, or there is none.
    #[error("no arm may get traffic: let at least one take part")]
    NoArms,
    /// There are more arms than one bandit can compare.
    #[error("{got} arms are too many for one bandit: {limit} at most")]
    TooManyArms {
        got: usize,
        /// Largest possible number of arms.
        limit: usize,
    },
    /// The rewards are modelled as successes and failures, but their mean is not between 0 and 1.
    #[error("the rewards of {arm} sum to {sum} over {count}: each reward must be between 0 and 1")]
    NotSuccesses {
        arm: ArmId,
        /// Sum of the rewards, which may be discounted.
        sum: f64,
        /// Number of the rewards, which may be discounted.
        count: f64,
    },
    /// Some beliefs are about rates, and others about unbounded means.
    #[error("beliefs about rates and about means cannot be compared: use one model for all arms")]
    MixedBeliefs,
    #[error(transparent)]
    Sums(#[from] InferenceError),
    /// The probabilities could not be converted to parts per million.
    #[error(transparent)]
    Apportion(#[from] ApportionError),
}

/// Returns the number if it is finite and above 0.
pub(crate) fn positive(what: &'static str, got: f64) -> Result<f64, BanditError> {
    if got.is_finite() && got > 0.0 {
        return Ok(got);
    }
    Err(BanditError::OutOfRange { what, got, expected: "a finite number above 0" })
}

pub(crate) fn finite(what: &'static str, got: f64) -> Result<f64, BanditError> {
    if got.is_finite() {
        return Ok(got);
    }
    Err(BanditError::OutOfRange { what, got, expected: "a finite number" })
}

/// Returns the number if it is between 0 and 1, both included.
pub(crate) fn share(what: &'static str, got: f64) -> Result<f64, BanditError> {
    if (0.0..=1.0).contains(&got) {
        return Ok(got);
    }
    Err(BanditError::OutOfRange { what, got, expected: "between 0 and 1" })
}
