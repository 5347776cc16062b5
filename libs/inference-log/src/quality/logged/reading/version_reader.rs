//! The reading of one version: where the score and the predicted class of each row come from.

use std::sync::Arc;

use starling_statistics::quality::{MetricValues, Task};

use super::super::codes::NONE;
use super::super::join::{FIRST_COLUMN, LabelledRow};
use super::super::outputs::Predictions;

#[derive(Debug, Clone, Copy)]
pub(super) enum Score {
    Column(usize),
    /// The second of two logits minus the first, or the other way round for column 0.
    Difference(usize),
    /// The only score is that of the negative class, so it is subtracted from this: 1 for a probability, or else 0.
    Complement(f64),
}

impl Score {
    pub(super) fn compute(self, scores: &[f64]) -> f64 {
        match self {
            Self::Column(column) => scores[column],
            Self::Difference(column) => scores[column] - scores[1 - column],
            Self::Complement(total) => total - scores[0],
        }
    }
}

/// The origin of a row's predicted class.
#[derive(Debug, Clone, Copy)]
pub(super) enum PredictedClassSource {
    ClassOutput,
    AtLeast(f64),
    AboveZero,
    Largest,
}

/// How the rows of one version are read.
pub(in crate::quality::logged) struct VersionReader {
    pub notes: Vec<String>,
    /// The score of the positive class, or the predicted number. `None` if there are more than two classes.
    pub(super) score: Option<Score>,
    pub(super) classifier: Option<Classifier>,
}

/// A class is an index into `classes`; [`NONE`] leaves a row out.
pub(super) struct Classifier {
    pub(super) classes: Arc<[String]>,
    /// These map an index in `QueryReader::labels`, the number of a predicted class, and a score column to a class.
    pub(super) class_by_label: Vec<u16>,
    pub(super) class_by_output: Vec<u16>,
    pub(super) class_by_column: Vec<u16>,
    pub(super) predicted: Result<PredictedClassSource, String>,
    /// The reason why the scores cannot be used.
    pub(super) no_scores: Option<String>,
    pub(super) not_probabilities: Option<String>,
    /// The reason why neither of two classes is the positive one.
    pub(super) no_positive: Option<String>,
}

impl VersionReader {
    /// Whether the row has finite scores, and a class if one is needed.
    pub(in crate::quality::logged) fn has_prediction(
        &self,
        predictions: &Predictions,
        row: &LabelledRow,
    ) -> bool {
        let needs_class = self
            .classifier
            .as_ref()
            .is_some_and(|it| matches!(it.predicted, Ok(PredictedClassSource::ClassOutput)));
        (!needs_class || predictions.classes[row.index as usize] != NONE)
            && predictions.scores(row.index).iter().all(|score| score.is_finite())
    }

    /// `None` for regression.
    pub(in crate::quality::logged) fn classes(&self) -> Option<&[String]> {
        self.classifier.as_ref().map(|classifier| &classifier.classes[..])
    }

    pub(in crate::quality::logged) fn task(&self) -> Task {
        match self.classes() {
            None => Task::Regression,
            Some([_, _]) => Task::Binary,
            Some(_) => Task::Multiclass,
        }
    }

    pub(in crate::quality::logged) fn positive(&self) -> Option<String> {
        match self.classifier.as_ref()? {
            Classifier { classes, no_positive: None, .. } if classes.len() == 2 => Some(classes[1].clone()),
            _ => None,
        }
    }

    /// The reason why the metrics that need a positive class are unknown.
    pub(in crate::quality::logged) fn no_positive(&self) -> Option<&String> {
        self.classifier.as_ref()?.no_positive.as_ref()
    }

    /// Replaces each value that needs an unknown positive class by the reason.
    pub(in crate::quality::logged) fn remove_guesses(&self, metrics: &mut MetricValues) {
        let Some(reason) = self.no_positive() else { return };
        for (_, value) in metrics.iter_mut().filter(|(metric, _)| metric.needs_positive()) {
            *value = Err(reason.clone());
        }
    }

    /// Whether both versions have the same task and the same positive labels, however they spell their classes.
    pub(in crate::quality::logged) fn is_comparable_to(&self, other: &Self) -> bool {
        let Some((own, others)) = self.classifier.as_ref().zip(other.classifier.as_ref()) else {
            return self.task() == other.task();
        };
        let agree = |(one, other): (&u16, &u16)| one == other || [one, other].contains(&&NONE);
        self.task() == other.task()
            && (self.task() == Task::Multiclass
                || own.class_by_label.iter().zip(&others.class_by_label).all(agree))
    }

    /// The predicted class of the rows that the join has counted under this number, if that is known.
    pub(in crate::quality::logged) fn counted_class(&self, number: u16) -> Option<&str> {
        let classifier = self.classifier.as_ref()?;
        let class = match (number.checked_sub(FIRST_COLUMN), &classifier.predicted) {
            (None, _) => classifier.class_by_output.get(usize::from(number)),
            (Some(column), Ok(PredictedClassSource::AtLeast(_) | PredictedClassSource::Largest)) => {
                classifier.class_by_column.get(usize::from(column))
            }
            (Some(_), _) => None,
        };
        classifier.classes.get(usize::from(*class?)).map(String::as_str)
    }
}
