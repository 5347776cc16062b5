//! Reads an anomaly detector, which predicts -1 for an anomaly and 1 for a normal row. Its predictions and labels are
//! translated to the classes 1 and 0, and then it is read like any binary classifier.

use starling_rows::RowsError;
use starling_statistics::quality::class_names::{MAP_DETECTOR_SCORE, NO_POSITIVE, are_same, as_flag};
use starling_statistics::quality::{QualityQuery, Task};

use super::super::classes::sorted;
use super::super::codes::NONE;
use super::super::outputs::Predictions;
use super::classifier_facts::quoted;
use super::query_reader::QueryReader;
use super::score_interpretation::ScoreInterpretation;
use super::version_reader::{PredictedClassSource, Score, VersionReader};
use crate::quality::plain;

const ANOMALY: &str = "1";
const NORMAL: &str = "0";

/// Like [`are_same`], but -1 differs from the other false flags, because it may be the label of an anomaly.
fn is_same_label(one: &str, other: &str) -> bool {
    are_same(one, other) && (one == "-1") == (other == "-1")
}

fn has(labels: &[String], wanted: &str) -> bool {
    labels.iter().any(|label| is_same_label(label, wanted))
}

/// Whether a model that predicts these classes may be a detector whose labels have another convention.
pub(in crate::quality) fn is_ambiguous(predicted: &[String], labels: &[String]) -> bool {
    has(predicted, "-1") && are_signs(predicted) && has(labels, "0") && !has(labels, "-1")
}

fn are_signs(classes: &[String]) -> bool {
    classes.iter().all(|class| class == "-1" || class == "1")
}

impl QueryReader<'_> {
    /// The different classes that the version has predicted.
    pub(super) fn predicted_classes(&self, predictions: &Predictions) -> Vec<String> {
        let mut is_predicted = vec![false; self.classes.len()];
        for class in predictions.classes.iter().filter(|class| **class != NONE) {
            is_predicted[usize::from(*class)] = true;
        }
        sorted(self.classes.iter().zip(is_predicted).filter(|(_, it)| *it).map(|(class, _)| class))
    }

    pub(super) fn is_detector(&self, version: &str, predictions: &Predictions) -> bool {
        self.query.is_anomaly_detection
            || self.query.detectors.contains(version) && are_signs(&self.predicted_classes(predictions))
    }

    /// Calls `read` with a reader for which the version is a binary classifier with the positive class 1.
    pub(super) fn as_classifier<T>(
        &self,
        predictions: &Predictions,
        read: impl FnOnce(&QueryReader<'_>) -> T,
    ) -> T {
        // Until both classes were predicted, a low score means an anomaly.
        let is_inferred = self.predicted_classes(predictions).len() == 2;
        let query = QualityQuery {
            task: Some(Task::Binary),
            score: self.query.score.clone(),
            threshold: self.query.threshold,
            positive: Some(ANOMALY.to_owned()),
            classes: if is_inferred { Vec::new() } else { [ANOMALY, NORMAL].map(str::to_owned).into() },
            ..QualityQuery::default()
        };
        let translate = |class: &String| if class == "-1" { ANOMALY } else { NORMAL }.to_owned();
        let classes = Vec::from_iter(self.classes.iter().map(translate));
        read(&QueryReader {
            query: &query,
            column: self.column,
            names: self.names,
            values: &[],
            written_classes: classes.clone(),
            classes,
            labels: Some([NORMAL, ANOMALY].map(str::to_owned).into()),
            label_of_value: Vec::new(),
            different_numbers: 2,
        })
    }

    pub(super) fn detector_reading(
        &self,
        predictions: &Predictions,
        reference: Option<&ScoreInterpretation>,
    ) -> Result<VersionReader, RowsError> {
        let predicted = self.predicted_classes(predictions);
        if !are_signs(&predicted) {
            return Err(RowsError::Refused(format!(
                "`task: anomalyDetection` is for a model that predicts -1 and 1, and this one predicts {}; remove `task`",
                quoted(&predicted)
            )));
        }
        let Some(labels) = &self.labels else {
            return Err(RowsError::Refused(
                "there are too many different labels for an anomaly detector".to_owned(),
            ));
        };
        let anomaly = self.anomaly_label(labels)?;

        let reading = self.as_classifier(predictions, |reader| reader.reading("", predictions, reference));
        let mut reading = reading.map_err(RowsError::Refused)?;
        self.adjust_scores(&mut reading, predictions);
        let Some(classifier) = &mut reading.classifier else { return Ok(reading) };

        let Some(anomaly) = anomaly else {
            let reason = format!("{NO_POSITIVE}: set `positive` to the label of an anomaly");
            reading.notes = vec![format!("The metrics are left out, because {reason}.")];
            classifier.class_by_label = vec![0; labels.len()];
            classifier.predicted = Err(reason.clone());
            classifier.no_scores = Some(reason.clone());
            classifier.no_positive = Some(reason);
            return Ok(reading);
        };

        // The most frequent other label is that of a normal row.
        let normal = labels.iter().find(|label| !is_same_label(label, &anomaly));
        let class_of = |label: &String| match normal {
            _ if is_same_label(label, &anomaly) => 1,
            Some(normal) if is_same_label(label, normal) => 0,
            _ => NONE,
        };
        classifier.class_by_label = labels.iter().map(class_of).collect();

        reading.notes.push(format!(
            "The class 1 is an anomaly, which has the prediction -1 and the label '{anomaly}'."
        ));
        let others = sorted(labels.iter().filter(|label| class_of(label) == NONE));
        if let Some(normal) = normal
            && !others.is_empty()
        {
            let others = quoted(&others);
            reading.notes.push(format!(
                "The labels {others} are neither '{normal}' nor '{anomaly}' and are left out."
            ));
        }
        Ok(reading)
    }

    /// `None` if neither the query nor the labels show it.
    fn anomaly_label(&self, labels: &[String]) -> Result<Option<String>, RowsError> {
        let all = sorted(labels.iter().chain(&self.query.missing.as_deref().map(plain)));
        if has(&all, "-1") && has(&all, "0") {
            return Err(RowsError::Refused(
                "the labels have both -1 and 0, so 1 may mean an anomaly or a normal row; label anomalies with 1 and normal rows with 0, or with -1 and 1"
                    .to_owned(),
            ));
        }

        let Some(positive) = self.query.positive.as_deref().map(plain) else {
            let true_flag =
                all.iter().find(|label| as_flag(label) == Some(true)).map_or(ANOMALY, String::as_str);
            let default = if has(&all, "-1") { Some("-1") } else { has(&all, "0").then_some(true_flag) };
            return Ok(default.map(str::to_owned));
        };
        if !has(&all, &positive) && all.iter().any(|label| !is_same_label(label, &all[0])) {
            return Err(RowsError::Refused(format!(
                "positive: no label is '{positive}'; the labels are {}",
                quoted(&all)
            )));
        }
        Ok(Some(positive))
    }

    /// A detector's score is a distance, even if all its values so far are between 0 and 1. It therefore has no default
    /// threshold, and is reversed by its sign.
    fn adjust_scores(&self, reading: &mut VersionReader, predictions: &Predictions) {
        let Some(classifier) = &mut reading.classifier else { return };
        let name = &predictions.score_name;
        if predictions.width == 0 {
            classifier.no_scores = Some(format!("the detector has no score; {MAP_DETECTOR_SCORE}"));
        }
        if predictions.width != 1 || (self.names.is_probability)(name) {
            return;
        }

        classifier.not_probabilities = Some(format!("'{name}' is not a probability"));
        // The notes on the score's direction name `classes`, which does not apply.
        reading.notes.retain(|note| !note.contains("`classes`"));
        if matches!(reading.score, Some(Score::Complement(_))) {
            reading.score = Some(Score::Complement(0.0));
            reading.notes.push(format!("Low values of '{name}' mean an anomaly, so the score is negated."));
        }
        if self.query.threshold.is_none()
            && !matches!(classifier.predicted, Ok(PredictedClassSource::ClassOutput))
        {
            classifier.predicted =
                Err("the detector has no output with the predicted class; set `threshold`".to_owned());
        }
    }
}
