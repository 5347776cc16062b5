//! Finds out from the values of an output whether it holds probabilities, logits or classes.

/// The probabilities of a row may miss a sum of 1 by this much, which allows for half precision.
const SUM_TOLERANCE: f64 = 1e-2;
/// A probability that was computed as 1 minus another may be below 0 by this much.
const ROUNDING: f64 = 2e-3;
/// A regression trained on the labels 0 and 1 may predict this far outside that range. Such values are not logits.
const OVERSHOOT: f64 = 0.25;

#[derive(Debug, Default)]
pub(super) struct ScoreRange {
    /// Name of the output.
    pub name: String,
    /// The smallest and the largest value.
    range: Option<(f64, f64)>,
    has_fractions: bool,
    has_other_sums: bool,
}

impl ScoreRange {
    pub(super) fn new(name: String) -> Self {
        Self { name, ..Self::default() }
    }

    /// Adds the finite values of one row.
    pub(super) fn add(&mut self, values: &[f64]) {
        for &value in values {
            let (low, high) = self.range.unwrap_or((value, value));
            self.range = Some((low.min(value), high.max(value)));
            self.has_fractions = self.has_fractions || value.fract() != 0.0;
        }
        self.has_other_sums |= values.len() > 1 && (values.iter().sum::<f64>() - 1.0).abs() > SUM_TOLERANCE;
    }

    pub(super) fn add_up_to_one(&self) -> bool {
        !self.has_other_sums
    }

    pub(super) fn are_probabilities(&self) -> bool {
        let is_within = self.range.is_some_and(|(low, high)| low >= -ROUNDING && high <= 1.0 + SUM_TOLERANCE);
        is_within && !self.has_other_sums && !self.is_named_logit()
    }

    /// Whether single values can be thresholded at 0.
    pub(super) fn are_logits(&self) -> bool {
        let is_near_probabilities =
            |low: f64, high: f64| low > -OVERSHOOT && (0.5..1.0 + OVERSHOOT).contains(&high);
        self.range.is_some_and(|(low, high)| low < -ROUNDING && !is_near_probabilities(low, high))
            || self.is_named_logit()
    }

    /// Whether single values are the numbers of classes.
    pub(super) fn are_classes(&self) -> bool {
        let is_counted = self.range.is_some_and(|range| range.0 >= 0.0 || range == (-1.0, 1.0));
        !self.has_fractions && is_counted && !self.is_named_logit()
    }

    pub(super) fn no_probability(&self) -> String {
        let (low, high) = self.range.unwrap_or_default();
        let sums = if self.has_other_sums { ", and its rows do not add up to 1" } else { "" };
        format!("'{}' is not a probability (its values are from {low:.3} to {high:.3}{sums})", self.name)
    }

    fn is_named_logit(&self) -> bool {
        self.name.to_lowercase().contains("logit")
    }
}

/// A score in single precision that is printed as the threshold has reached it, although it may be slightly smaller.
pub(super) fn reaches(score: f64, threshold: f64) -> bool {
    score >= threshold || score == f64::from(threshold as f32)
}

/// The index of the largest value. Of equal values the first wins, as in NumPy.
pub(super) fn largest(values: &[f64]) -> usize {
    let largest = values.iter().enumerate().rev().max_by(|(_, one), (_, other)| one.total_cmp(other));
    largest.map_or(0, |(index, _)| index)
}
