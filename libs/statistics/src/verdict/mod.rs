//! Verdicts of gates, the tests that a candidate version must pass during a rollout: pass, fail, or
//! inconclusive with a reason. Missing evidence alone never leads to a pass or a failure.
//!
//! - [`error_rate`], [`agreement`], [`rate_difference`]: rates, exact for few events.
//! - [`non_inferior`], [`superior`]: compare an interval of a difference with a margin.
//! - [`latency_ratio`]: compares a quantile of two arms.
//! - [`quality`]: compares a metric of model quality, once. [`evidence`] checks the rows and labels first.
//! - [`outputs`]: finds gross differences between predictions, without labels.
//! - [`Hysteresis`]: requires several verdicts in a row before a step.

mod gates;
mod hysteresis;
mod latency;
pub mod outputs;
pub mod quality;

use std::fmt;

pub use gates::{agreement, error_rate, non_inferior, rate_difference, superior};
pub use hysteresis::{Hysteresis, Streak, StreakDecision};
pub use latency::{LatencyGate, OrderStatistics, latency_ratio};
pub use quality::{
    COMPARED_SHARE_MIN, Difference, Evidence, LabelCounts, OWN_LABELS_MIN, Obstacle, PairedAdvantage,
    evidence, labels_needed, quality, standard_error_of,
};

use crate::error::InferenceError;
use crate::quantity::{Alpha, Interval};

#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    /// The condition holds.
    Pass,
    /// The condition does not hold. This is significant at the gate's level.
    Fail,
    /// The data is not conclusive yet.
    Inconclusive(Reason),
}

/// Reason for an inconclusive verdict.
#[derive(Debug, Clone, PartialEq)]
pub enum Reason {
    TooFew {
        /// Number of samples, in the arm that has fewer.
        have: u64,
        /// Required number of samples.
        need: u64,
    },
    /// There are enough samples, but from too few independent units, such as users.
    TooFewUnits {
        /// Approximate number of units, in the arm that has fewer.
        have: u64,
        /// Required number of units.
        need: u64,
    },
    /// There are enough samples, but the interval contains the threshold.
    StillOpen,
    /// All samples are equal, so their variance is unknown.
    NoVariation,
    /// The numbers could not be evaluated.
    Refused(InferenceError),
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooFew { have, need } => write!(formatter, "{have} samples of {need}"),
            Self::TooFewUnits { have, need } => write!(formatter, "samples of {have} units of {need}"),
            Self::StillOpen => formatter.write_str("the threshold is inside the interval"),
            Self::NoVariation => formatter.write_str("all samples are equal so far"),
            Self::Refused(error) => error.fmt(formatter),
        }
    }
}

impl From<InferenceError> for Reason {
    fn from(error: InferenceError) -> Self {
        match error {
            InferenceError::TooFew { have, need, .. } => Self::TooFew { have, need },
            InferenceError::TooFewUnits { have, need } => Self::TooFewUnits { have, need },
            InferenceError::NoVariation { .. } => Self::NoVariation,
            other => Self::Refused(other),
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pass => formatter.write_str("pass"),
            Self::Fail => formatter.write_str("fail"),
            Self::Inconclusive(reason) => write!(formatter, "inconclusive: {reason}"),
        }
    }
}

impl Verdict {
    /// Combines the verdicts of several gates. Fails if any gate fails, and passes if all pass or if there
    /// are none. Otherwise returns the first inconclusive verdict.
    pub fn from_all<'verdict>(verdicts: impl IntoIterator<Item = &'verdict Self>) -> Self {
        let mut together = Self::Pass;
        for verdict in verdicts {
            match (verdict, &together) {
                (Self::Fail, _) => return Self::Fail,
                (Self::Inconclusive(_), Self::Pass) => together = verdict.clone(),
                _ => {}
            }
        }
        together
    }
}

/// Evidence that a pass requires. A failure always requires proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RequiredEvidence {
    /// The entire interval must meet the threshold.
    #[default]
    Proven,
    /// The minimum number of samples must be there, the estimate must meet the threshold, and the opposite
    /// must not be proven. This is for hypotheses that need very many samples to prove, such as the ratio of
    /// two 99th percentiles. Such a pass may be due to chance.
    Plausible,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TestSettings {
    /// Chance of ever failing a good candidate and, if proof is demanded, of ever passing a bad one.
    pub alpha: Alpha,
    /// Smallest number of samples in each arm for a pass. A failure that is proven earlier is reported at
    /// once.
    pub samples_min: u64,
    pub required_evidence: RequiredEvidence,
}

impl TestSettings {
    /// Requires proof at 5 % and at least 100 samples.
    pub const DEFAULT: Self =
        Self { alpha: Alpha::FIVE_PERCENT, samples_min: 100, required_evidence: RequiredEvidence::Proven };
}

/// A verdict with the numbers behind it, which are recorded in the rollout event that the verdict causes.
#[derive(Debug, Clone, PartialEq)]
pub struct TestResult {
    pub verdict: Verdict,
    /// Best estimate, if there is one.
    pub estimate: Option<f64>,
    /// Confidence interval of the estimate.
    pub interval: Interval,
    /// Value that the estimate is compared with.
    pub threshold: f64,
    /// Number of samples, in the arm that has fewer.
    pub samples: u64,
}

impl TestResult {
    /// An inconclusive result without an estimate.
    #[must_use]
    pub fn open(threshold: f64, samples: u64, reason: impl Into<Reason>) -> Self {
        Self {
            verdict: Verdict::Inconclusive(reason.into()),
            estimate: None,
            interval: Interval::UNKNOWN,
            threshold,
            samples,
        }
    }

    /// Evaluates a quantity that should be at most `threshold`.
    fn at_most(
        threshold: f64,
        estimate: f64,
        interval: Interval,
        samples: u64,
        settings: &TestSettings,
    ) -> Self {
        let meets_threshold = match settings.required_evidence {
            RequiredEvidence::Proven => interval.upper() <= threshold,
            RequiredEvidence::Plausible => estimate <= threshold,
        };
        let verdict = if interval.lower() > threshold {
            Verdict::Fail
        } else if samples < settings.samples_min {
            Verdict::Inconclusive(Reason::TooFew { have: samples, need: settings.samples_min })
        } else if meets_threshold {
            Verdict::Pass
        } else {
            Verdict::Inconclusive(Reason::StillOpen)
        };
        Self { verdict, estimate: Some(estimate), interval, threshold, samples }
    }

    /// Evaluates a quantity that should be at least `threshold`.
    fn at_least(
        threshold: f64,
        estimate: f64,
        interval: Interval,
        samples: u64,
        settings: &TestSettings,
    ) -> Self {
        let mirrored = Self::at_most(-threshold, -estimate, interval.negated(), samples, settings);
        Self { estimate: Some(estimate), interval, threshold, ..mirrored }
    }
}

impl fmt::Display for TestResult {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.verdict)?;
        if let Some(estimate) = self.estimate {
            write!(formatter, "; estimate {estimate:.6}, believable {}", self.interval)?;
        }
        write!(formatter, "; threshold {}, {} samples", self.threshold, self.samples)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open() -> Verdict {
        Verdict::Inconclusive(Reason::StillOpen)
    }

    #[test]
    fn several_gates_pass_only_together_and_fail_alone() {
        let table = [
            (vec![], Verdict::Pass),
            (vec![Verdict::Pass, Verdict::Pass], Verdict::Pass),
            (vec![Verdict::Pass, open()], open()),
            (vec![open(), Verdict::Pass, Verdict::Fail], Verdict::Fail),
        ];
        for (verdicts, together) in table {
            assert_eq!(Verdict::from_all(&verdicts), together, "{verdicts:?}");
        }
    }

    #[test]
    fn a_test_result_is_formatted_with_its_numbers() {
        let judgement = TestResult::open(0.01, 3, Reason::TooFew { have: 3, need: 100 });
        assert_eq!(judgement.to_string(), "inconclusive: 3 samples of 100; threshold 0.01, 3 samples");
    }
}
