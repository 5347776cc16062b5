//! Compares one metric of an arm with that of the control.
//!
//! While there are few events, the means of both arms are enclosed by the exact beta-binomial sequence. From
//! [`OBSERVATIONS_MIN`](AsymptoticSequence::OBSERVATIONS_MIN) on, the asymptotic sequence is used, which is
//! much tighter. Each method has its share of the level, so changing the method keeps the result valid.
//!
//! Only events of independent units count. If units send many rewards, counts are divided by their [design
//! effect](Repetition).

use crate::confidence::{AsymptoticSequence, BernoulliSequence, RunningPValue};
use crate::error::{InferenceError, finite};
use crate::quantity::{Alpha, Interval};
use crate::sums::{ArmSums, Moments, Repetition, observations_needed, stratified_effect};

/// Share of the level for the exact method. The asymptotic one has the rest.
const SMALL_COUNT_SHARE: f64 = 0.2;

/// Whether larger or smaller values are better.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// For example conversions and rewards.
    HigherIsBetter,
    /// For example errors, latencies and costs.
    LowerIsBetter,
}

/// Type of a metric's values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ValueKind {
    /// Each value is 0 or 1.
    Conversion {
        /// Whether conversions are wanted or not.
        direction: Direction,
    },
    /// Values lie between two known bounds.
    Bounded {
        /// Smallest possible value.
        lower: f64,
        /// Largest possible value.
        upper: f64,
        direction: Direction,
    },
    /// Values have no bounds. They are judged from 100 observations of 50 units per arm on, and from more if
    /// [values are skewed](observations_needed).
    Unbounded {
        /// Whether larger or smaller values are better.
        direction: Direction,
    },
}

impl ValueKind {
    /// Returns an error if there is no room between the bounds.
    pub fn check(&self) -> Result<(), InferenceError> {
        let Self::Bounded { lower, upper, .. } = *self else { return Ok(()) };
        finite("the lower bound of a metric", lower)?;
        finite("the upper bound of a metric", upper)?;
        if lower < upper {
            return Ok(());
        }
        Err(InferenceError::OutOfRange {
            what: "the lower bound of a metric",
            got: lower,
            lower: f64::NEG_INFINITY,
            upper,
        })
    }

    fn direction(&self) -> Direction {
        match self {
            Self::Conversion { direction }
            | Self::Bounded { direction, .. }
            | Self::Unbounded { direction } => *direction,
        }
    }

    /// Smallest and largest value, if they are known.
    fn bounds(&self) -> Option<(f64, f64)> {
        match self {
            Self::Conversion { .. } => Some((0.0, 1.0)),
            Self::Bounded { lower, upper, .. } => Some((*lower, *upper)),
            Self::Unbounded { .. } => None,
        }
    }

    /// Whether the sums are large enough for the central limit theorem. `needed` is the number of
    /// observations that the skewness of the values requires. For conversions, the rarer outcome counts: ten
    /// thousand trials without a success say little, and so do a hundred successes of one unit.
    fn is_large(&self, sums: &Moments, needed: u64, repetition: &Repetition) -> bool {
        let count = sums.count();
        if !matches!(self, Self::Conversion { .. }) {
            return count >= needed;
        }
        let successes = sums.sum();
        let need = AsymptoticSequence::OBSERVATIONS_MIN as f64 * repetition.design_effect;
        successes >= need && count as f64 - successes >= need
    }
}

/// Method by which an interval was computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// Exact method, from the beta-binomial sequences of both arms.
    SmallCounts,
    /// Asymptotic confidence sequence of the stratified, clustered effect.
    Asymptotic,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ArmComparison {
    /// Amount by which the arm is better, in the metric's unit. It is negative if the arm is worse, for
    /// either direction of the metric.
    pub advantage: f64,
    /// Confidence interval of the advantage.
    pub interval: Interval,
    /// P-value of this look for the hypothesis of no difference.
    pub p_value: f64,
    pub method: Method,
    /// Approximate number of units, in the arm that has fewer.
    pub units: u64,
}

/// Compares an arm with the control at one look.
///
/// # Errors
/// [`InferenceError::TooFew`] if no stratum has data of both arms, or if an arm has too few observations of
/// an unbounded metric; [`InferenceError::TooFewUnits`] if they come from fewer than 50 units;
/// [`InferenceError::NoVariation`] if all values of an unbounded metric are equal;
/// [`InferenceError::OutOfRange`] if a sum lies outside of the metric's bounds.
pub fn compare(
    metric: &ValueKind,
    control: &ArmSums,
    arm: &ArmSums,
    alpha: Alpha,
    sequence: &AsymptoticSequence,
) -> Result<ArmComparison, InferenceError> {
    metric.check()?;
    let (control_total, arm_total) = shared_totals(control, arm)?;
    let repetition = Repetition::of(&[control, arm], metric.bounds().unwrap_or((0.0, 1.0)))?;
    let units = repetition.units.round() as u64;
    let needed = observations_needed(control, arm)?.max(AsymptoticSequence::OBSERVATIONS_MIN);
    let large = units >= AsymptoticSequence::UNITS_MIN
        && metric.is_large(&control_total, needed, &repetition)
        && metric.is_large(&arm_total, needed, &repetition);
    let by_small_counts = |bounds| by_small_counts(bounds, control, arm, alpha, &repetition);
    let comparison = match (large, metric.bounds()) {
        (true, bounds) => match (by_limit_theorem(control, arm, alpha, sequence, units), bounds) {
            // Bounded values can be judged by their bounds even if all of them are equal.
            (Err(_), Some(bounds)) => by_small_counts(bounds)?,
            (comparison, _) => comparison?,
        },
        (false, Some(bounds)) => by_small_counts(bounds)?,
        (false, None) => {
            return Err(too_few(control_total.count().min(arm_total.count()), needed, units));
        }
    };
    if metric.direction() == Direction::HigherIsBetter {
        return Ok(comparison);
    }
    Ok(ArmComparison {
        advantage: -comparison.advantage,
        interval: comparison.interval.negated(),
        ..comparison
    })
}

/// Error for an unbounded metric with too few observations or units.
fn too_few(have: u64, need: u64, units: u64) -> InferenceError {
    if have < need {
        let what = match need > AsymptoticSequence::OBSERVATIONS_MIN {
            true => "observations of values that are spread so unevenly",
            false => "observations of an unbounded metric",
        };
        return InferenceError::TooFew { what, have, need };
    }
    InferenceError::TooFewUnits { have: units, need: AsymptoticSequence::UNITS_MIN }
}

/// Totals of both arms over the strata that have data of both. A comparison uses only these, however much
/// data one arm has in other strata.
pub(super) fn shared_totals(control: &ArmSums, arm: &ArmSums) -> Result<(Moments, Moments), InferenceError> {
    let control_strata = control.strata()?;
    let (mut control_total, mut arm_total) = (Moments::default(), Moments::default());
    for (stratum, sums) in arm.strata()? {
        if let Some(control) = control_strata.get(&stratum) {
            control_total.merge(control)?;
            arm_total.merge(&sums)?;
        }
    }
    Ok((control_total, arm_total))
}

/// The smaller number of observations of both arms, over the strata that have data of both.
pub(super) fn shared_samples(control: &ArmSums, arm: &ArmSums) -> Result<u64, InferenceError> {
    let (control, arm) = shared_totals(control, arm)?;
    Ok(control.count().min(arm.count()))
}

fn by_limit_theorem(
    control: &ArmSums,
    arm: &ArmSums,
    alpha: Alpha,
    sequence: &AsymptoticSequence,
    units: u64,
) -> Result<ArmComparison, InferenceError> {
    let share = 1.0 - SMALL_COUNT_SHARE;
    let effect = stratified_effect(control, arm)?;
    let look = sequence.evaluate(&effect, alpha.share(share))?;
    // The evidence depends on the share of the level only through the tuning, so the p-value is divided by
    // the share.
    let p_value = (look.p_value / share).min(1.0);
    Ok(ArmComparison {
        advantage: effect.estimate,
        interval: look.interval,
        p_value,
        method: Method::Asymptotic,
        units,
    })
}

/// Sums and counts of both arms in one stratum, scaled to [0, 1] and reduced to independent values.
struct Pair {
    control: (f64, f64),
    arm: (f64, f64),
    weight: f64,
    /// Share of the level: 1/2, 1/6, 1/12, … in the order of the strata, so that any number of strata uses at
    /// most the whole level.
    share: f64,
}

fn by_small_counts(
    bounds: (f64, f64),
    control: &ArmSums,
    arm: &ArmSums,
    alpha: Alpha,
    repetition: &Repetition,
) -> Result<ArmComparison, InferenceError> {
    let (lower, upper) = bounds;
    let room = upper - lower;
    let of = |sums: &Moments| {
        let count = sums.count() as f64;
        let sum = (sums.sum() - lower * count) / room;
        (sum / repetition.design_effect, count / repetition.design_effect)
    };
    let control_strata = control.strata()?;
    let mut pairs = Vec::new();
    for (stratum, sums) in arm.strata()? {
        let Some(control) = control_strata.get(&stratum) else { continue };
        let (n_a, n_b) = (control.count() as f64, sums.count() as f64);
        let place = (pairs.len() + 1) as f64;
        pairs.push(Pair {
            control: of(control),
            arm: of(&sums),
            weight: n_a * n_b / (n_a + n_b),
            share: 1.0 / (place * (place + 1.0)),
        });
    }
    let total: f64 = pairs.iter().map(|pair| pair.weight).sum();
    if pairs.is_empty() || total <= 0.0 {
        return Err(InferenceError::TooFew { what: "strata that both arms share", have: 0, need: 1 });
    }
    let mean = |(sum, count): (f64, f64)| sum / count;
    let advantage: f64 =
        pairs.iter().map(|pair| pair.weight / total * (mean(pair.arm) - mean(pair.control))).sum();
    let exact = alpha.share(SMALL_COUNT_SHARE);
    let interval = enclose(&pairs, total, exact)?;
    let p_value = smallest_level_without_zero(&pairs, total)? / SMALL_COUNT_SHARE;
    Ok(ArmComparison {
        advantage: advantage * room,
        interval: Interval::new(interval.lower() * room, interval.upper() * room)?,
        p_value: RunningPValue::default().after(p_value).get(),
        method: Method::SmallCounts,
        units: repetition.units.round() as u64,
    })
}

/// Interval of the weighted difference. Each mean is enclosed at its share of the level.
fn enclose(pairs: &[Pair], total: f64, alpha: Alpha) -> Result<Interval, InferenceError> {
    let (mut lower, mut upper) = (0.0, 0.0);
    for pair in pairs {
        let alpha = alpha.share(pair.share / 2.0);
        let sequence = BernoulliSequence::DEFAULT;
        let control = sequence.effective_mean(pair.control.0, pair.control.1, alpha)?;
        let arm = sequence.effective_mean(pair.arm.0, pair.arm.1, alpha)?;
        lower += pair.weight / total * (arm.lower() - control.upper());
        upper += pair.weight / total * (arm.upper() - control.lower());
    }
    Interval::new(lower, upper)
}

/// Smallest level at which the interval excludes 0, which is its p-value. It is rounded up to three digits.
fn smallest_level_without_zero(pairs: &[Pair], total: f64) -> Result<f64, InferenceError> {
    /// Smaller levels are not distinguished. It is ln of about 1e-13.
    const LOG_LEVEL_MIN: f64 = -30.0;
    const LOG_LEVEL_MAX: f64 = -1e-3;
    const STEPS: f64 = 1024.0;
    let excludes_zero = |log_level: f64| {
        let alpha = Alpha::new(log_level.exp())?;
        Ok::<bool, InferenceError>(!enclose(pairs, total, alpha)?.contains(0.0))
    };
    if !excludes_zero(LOG_LEVEL_MAX)? {
        return Ok(1.0);
    }
    // The search uses whole numbers of steps, so it is short.
    let step = (LOG_LEVEL_MAX - LOG_LEVEL_MIN) / STEPS;
    let at = |steps: f64| LOG_LEVEL_MAX - step * steps;
    let (mut excluded, mut open) = (0.0, STEPS);
    while open - excluded > 1.0 {
        let middle = f64::midpoint(excluded, open).floor();
        if excludes_zero(at(middle))? {
            excluded = middle;
        } else {
            open = middle;
        }
    }
    Ok(at(excluded).exp())
}
