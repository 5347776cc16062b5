//! Turns labelled predictions into estimates, for one version or for the difference of two on the same rows.
//!
//! The sampling error of every metric is approximately a sum with one term for each row (the delta method). The
//! variance follows from these terms, and that of a difference from the differences of two versions' terms.

use super::{ClassSample, Estimate, Measured, Metric, MetricValues, Task, regression};

/// With fewer labels, in all or of a class, the normal approximations do not hold and a metric is unknown.
pub(super) const LABELS_MIN: u64 = 20;

/// The labelled predictions of one version.
#[derive(Debug, Clone)]
pub enum LabelledSample {
    Classes(ClassSample),
    /// Prediction minus label, for each row.
    Errors(Vec<f64>),
}

/// The value of a metric, and each row's term of its sampling error. The terms add up to 0.
pub(super) struct Linearized {
    pub value: f64,
    pub terms: Vec<f64>,
}

impl Linearized {
    pub(super) fn mean(values: impl Iterator<Item = f64>) -> Self {
        let mut terms: Vec<f64> = values.collect();
        let count = terms.len() as f64;
        let value = terms.iter().sum::<f64>() / count;
        terms.iter_mut().for_each(|term| *term = (*term - value) / count);
        Self { value, terms }
    }
}

impl LabelledSample {
    #[must_use]
    pub fn task(&self) -> Task {
        match self {
            Self::Classes(sample) if sample.is_binary() => Task::Binary,
            Self::Classes(_) => Task::Multiclass,
            Self::Errors(_) => Task::Regression,
        }
    }

    /// All metrics of the task.
    #[must_use]
    pub fn metrics(&self) -> MetricValues {
        self.task().metrics().iter().map(|metric| (*metric, self.measure(*metric))).collect()
    }

    /// For each metric, this sample's value minus that of `baseline`, which must have the same labels in the same
    /// order.
    #[must_use]
    pub fn differences(&self, baseline: &Self) -> MetricValues {
        self.task().metrics().iter().map(|metric| (*metric, self.difference(baseline, *metric))).collect()
    }

    pub fn measure(&self, metric: Metric) -> Measured {
        self.require_labels(metric)?;
        if let Self::Classes(sample) = self
            && let Some(share) = sample.share(metric)
        {
            return share;
        }
        let Linearized { value, terms } = self.linearized(metric)?;
        let error = self.standard_error(metric, value, &terms)?;
        Ok(match metric {
            Metric::Rmse => Estimate::root(value, error),
            Metric::Calibration => Estimate::ratio(value, error),
            Metric::Bias => Estimate::normal(value, error, f64::MIN, f64::MAX),
            Metric::LogLoss | Metric::Brier | Metric::Mae => Estimate::normal(value, error, 0.0, f64::MAX),
            _ => Estimate::normal(value, error, 0.0, 1.0),
        })
    }

    fn difference(&self, baseline: &Self, metric: Metric) -> Measured {
        self.require_labels(metric)?;
        baseline.require_labels(metric)?;
        let (mut own, other) = (self.linearized(metric)?, baseline.linearized(metric)?);
        own.terms.iter_mut().zip(other.terms).for_each(|(term, other)| *term -= other);
        let value = own.value - other.value;
        Ok(Estimate::normal(value, self.standard_error(metric, value, &own.terms)?, f64::MIN, f64::MAX))
    }

    fn len(&self) -> usize {
        match self {
            Self::Classes(sample) => sample.labels.len(),
            Self::Errors(errors) => errors.len(),
        }
    }

    fn require_labels(&self, metric: Metric) -> Result<(), String> {
        match (self.len() as u64, self) {
            (0, _) => Err("no prediction has a label".to_owned()),
            (rows @ ..LABELS_MIN, _) => Err(format!("too few labels: {rows} of the {LABELS_MIN} needed")),
            (_, Self::Classes(sample)) => sample.require_each_class(metric),
            (_, Self::Errors(_)) => Ok(()),
        }
    }

    fn linearized(&self, metric: Metric) -> Result<Linearized, String> {
        let found = match self {
            Self::Classes(sample) => sample.linearized(metric),
            Self::Errors(errors) => regression::linearized(errors, metric).map(Ok),
        };
        found.unwrap_or_else(|| Err(format!("a {} model has no {}", self.task().name(), metric.name())))
    }

    /// Uses sample variances. For the AUC these are taken within each class, which gives DeLong's variance.
    fn standard_error(&self, metric: Metric, value: f64, terms: &[f64]) -> Result<f64, String> {
        let bessel = |rows: f64| rows / (rows - 1.0).max(1.0);
        let variance: f64 = match self {
            Self::Classes(sample) if metric == Metric::Auc => {
                let factors: Vec<f64> =
                    sample.label_counts().into_iter().map(|rows| bessel(rows as f64)).collect();
                let rows = terms.iter().zip(&sample.labels);
                rows.map(|(term, label)| term * term * factors[usize::from(*label)]).sum()
            }
            _ => terms.iter().map(|term| term * term).sum::<f64>() * bessel(terms.len() as f64),
        };
        match (value * value).is_finite() && variance.is_finite() {
            true => Ok(variance.sqrt()),
            false => Err("the numbers are too large".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Alpha;

    fn binary(scores: &[f64], labels: &[u16]) -> LabelledSample {
        LabelledSample::Classes(ClassSample {
            classes: ["no".to_owned(), "yes".to_owned()].into(),
            labels: labels.to_vec(),
            predicted: Ok(scores.iter().map(|score| u16::from(*score >= 0.5)).collect()),
            scores: Ok(scores.to_vec()),
            not_probabilities: None,
        })
    }

    const SCORES: [f64; 8] = [0.1, 0.2, 0.2, 0.4, 0.6, 0.7, 0.7, 0.9];
    const LABELS: [u16; 8] = [0, 0, 1, 0, 1, 0, 1, 1];

    /// The values are those of scikit-learn.
    #[test]
    fn a_worked_example_has_the_known_values_and_delongs_standard_error() {
        let sample = binary(&SCORES, &LABELS);
        for (metric, expected) in [(Metric::Auc, 0.75), (Metric::LogLoss, 0.578_200), (Metric::Brier, 0.2)] {
            assert!((sample.linearized(metric).unwrap().value - expected).abs() < 1e-6, "{metric:?}");
        }
        let Linearized { value, terms } = sample.linearized(Metric::Auc).unwrap();
        assert!((sample.standard_error(Metric::Auc, value, &terms).unwrap() - 0.190_941).abs() < 1e-6);
    }

    #[test]
    fn a_metric_without_enough_labels_is_unknown_with_a_reason() {
        for (sample, metric, reason) in [
            (binary(&[], &[]), Metric::Auc, "no prediction has a label"),
            (binary(&SCORES, &LABELS), Metric::Accuracy, "too few labels: 8 of the 20 needed"),
            (binary(&[0.3; 50], &[0; 50]), Metric::Auc, "only one class: all 50 labels are 'no'"),
            (
                binary(&SCORES.repeat(4), &LABELS.repeat(4)),
                Metric::Brier,
                "too few labels of class 'no': 16 of the 20 needed",
            ),
            (binary(&[0.3; 40], &LABELS.repeat(5)), Metric::Precision, "class 'yes' is never predicted"),
            (LabelledSample::Errors(vec![1e200; 20]), Metric::Rmse, "the numbers are too large"),
        ] {
            assert_eq!(sample.measure(metric), Err(reason.to_owned()));
        }
    }

    #[test]
    fn a_p_value_is_the_level_at_which_the_interval_touches_the_limit() {
        let errors = LabelledSample::Errors(SCORES.repeat(10));
        let metrics = binary(&SCORES.repeat(10), &LABELS.repeat(10)).metrics().into_iter();
        for (metric, estimate) in metrics.chain(errors.metrics()) {
            let estimate = estimate.unwrap();
            let interval = estimate.interval(Alpha::ONE_IN_A_THOUSAND);
            assert!((estimate.p_value_below(interval.upper()) - 0.001).abs() < 1e-9, "{metric:?}");
            assert!((estimate.p_value_above(interval.lower()) - 0.001).abs() < 1e-9, "{metric:?}");
            assert_eq!(estimate.p_value_below(estimate.value), 1.0);
        }
    }
}
