//! Decides how the outputs of a version are read.
//! A reading is such an interpretation: the task, the class of each score column, and the positive class.

mod classifier;
mod classifier_facts;
pub(super) mod detector;
pub(super) mod query_reader;
mod sample;
pub(super) mod score_interpretation;
pub(super) mod version_reader;

use std::collections::BTreeSet;

use starling_statistics::quality::Task;

use self::query_reader::QueryReader;
use self::score_interpretation::ScoreInterpretation;
use self::version_reader::{Score, VersionReader};
use super::codes::{NONE, VALUES_MAX};
use super::outputs::Predictions;
use super::own_classes::OwnClasses;
use crate::quality::score_range::ScoreRange;
use crate::quality::single_score::contradiction;
use crate::quality::{EQUAL_NUMBERS, have_equal_numbers, targets};

/// Up to this many different integers may be classes, even if a score has fewer columns.
const NUMBERED_CLASSES_MAX: usize = 20;

impl QueryReader<'_> {
    /// Whether the columns of a score that nothing else describes are classes, and not quantities such as quantiles.
    fn are_columns_classes(&self, predictions: &Predictions) -> bool {
        if self.different_numbers <= NUMBERED_CLASSES_MAX.max(predictions.width) {
            return true;
        }
        let mut range = ScoreRange::default();
        predictions.finite().for_each(|(scores, _)| range.add(scores));
        range.add_up_to_one()
    }

    pub(super) fn score_interpretation(
        &self,
        version: &str,
        predictions: &Predictions,
    ) -> ScoreInterpretation {
        if self.is_detector(version, predictions) {
            return self.as_classifier(predictions, |reader| reader.interpret_scores(version, predictions));
        }
        self.interpret_scores(version, predictions)
    }

    /// Fails if the labels do not fit the outputs. The message names the setting that helps. `reference` is the
    /// reading of the version that this one is compared with.
    pub(super) fn reading(
        &self,
        version: &str,
        predictions: &Predictions,
        reference: Option<&ScoreInterpretation>,
    ) -> Result<VersionReader, String> {
        if self.is_detector(version, predictions) {
            return self.detector_reading(predictions, reference).map_err(|error| error.to_string());
        }

        let query = self.query;
        let name = &predictions.score_name;
        let width = predictions.width;
        if targets::is_score_of(name, None) {
            return Err(format!(
                "the version predicts several targets; choose one with `score: {name}`, counted from 1"
            ));
        }
        let column = self.column(predictions);
        if let Some(column) = column.filter(|column| *column >= width) {
            return Err(format!("score: there are {width} values in each row, and no column {}", column + 1));
        }

        let has_classes = predictions.classes.iter().any(|class| *class != NONE);
        let own = OwnClasses::new(
            query,
            version,
            predictions,
            &self.classes,
            self.labels.as_deref().unwrap_or_default(),
        );

        let is_classifier = has_classes
            || (self.names.is_probability)(name)
            || query.positive.is_some()
            || query.score_class.is_some()
            || own.as_ref().is_some_and(|own| own.picked.is_some())
            || query.threshold.is_some()
            || !query.classes.is_empty()
            || (width > 1 && column.is_none() && (own.is_some() || self.are_columns_classes(predictions)))
            || self.different_numbers <= 2;

        if width == 0 && !has_classes {
            return Err("the predictions have no score and no class".to_owned());
        }
        if query.task.map_or(!is_classifier, |task| task == Task::Regression) {
            if width > 1 && column.is_none() {
                return Err(format!(
                    "'{name}' has {width} columns; name one with `score: {name}[N]`, counted from 1"
                ));
            }
            let score = Some(Score::Column(column.unwrap_or(0)));
            return Ok(VersionReader { notes: Vec::new(), score, classifier: None });
        }
        let Some(labels) = &self.labels else {
            return Err(format!(
                "there are more than {VALUES_MAX} different labels, which are too many for classes; if they are quantities, set `task: regression`"
            ));
        };
        let used = BTreeSet::from_iter(predictions.classes.iter().filter(|class| **class != NONE));
        if have_equal_numbers(
            used.into_iter().map(|class| self.written_classes[usize::from(*class)].as_str()),
        ) {
            return Err(EQUAL_NUMBERS.to_owned());
        }
        let names_classes = own.is_some() || !query.classes.is_empty();
        if !names_classes
            && width <= 2
            && detector::is_ambiguous(&self.predicted_classes(predictions), labels)
        {
            return Err("the model predicts -1 and 1, but a label is 0; set `task: anomalyDetection` if -1 means an anomaly, or `classes: [-1, 1]` if it means the label 0".to_owned());
        }

        // If a guessed score contradicts the predicted classes, the version is read as if it had no score. That way
        // the score does not decide the positive class either.
        let is_picked = own.as_ref().is_some_and(|own| own.picked.is_some());
        if query.score.is_none()
            && width == 1
            && !is_picked
            && has_classes
            && predictions.score_contradicts_classes()
        {
            let mut reading = self.reading(version, &predictions.without_scores(), None)?;
            let reason = contradiction(name, "`score`");
            if let Some(classifier) = &mut reading.classifier {
                classifier.predicted = classifier.predicted.clone().map_err(|_| reason.clone());
                classifier.no_scores = Some(reason);
            }
            return Ok(reading);
        }

        self.classifier_reading(predictions, has_classes, own.as_ref(), labels, reference)
    }
}
