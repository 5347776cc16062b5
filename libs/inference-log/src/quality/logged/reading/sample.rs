//! Turns the labelled rows of a version into samples for the metrics.

use std::sync::Arc;

use starling_statistics::quality::{ClassSample, LabelledSample, NumberSample};

use super::super::codes::NONE;
use super::super::join::LabelledRow;
use super::super::labels::Value;
use super::super::outputs::Predictions;
use super::query_reader::QueryReader;
use super::version_reader::{Classifier, PredictedClassSource, VersionReader};
use crate::quality::score_range::{largest, reaches};

impl QueryReader<'_> {
    /// Whether the row has finite scores and a label that fits.
    pub(in crate::quality::logged) fn is_usable(
        &self,
        reading: &VersionReader,
        predictions: &Predictions,
        row: &LabelledRow,
    ) -> bool {
        self.fits(reading, row) && reading.has_prediction(predictions, row)
    }

    /// Whether the label of the row fits the version.
    pub(in crate::quality::logged) fn fits(&self, reading: &VersionReader, row: &LabelledRow) -> bool {
        match &reading.classifier {
            None => matches!(self.values[row.label as usize], Value::Number(_)),
            Some(classifier) => self.label(classifier, row) != NONE,
        }
    }

    /// The label of a row as a number; NaN if it is a text.
    pub(in crate::quality::logged) fn number(&self, row: &LabelledRow) -> f64 {
        match self.values[row.label as usize] {
            Value::Number(label) => label,
            Value::Text(_) => f64::NAN,
        }
    }

    fn label(&self, classifier: &Classifier, row: &LabelledRow) -> u16 {
        classifier.class_by_label[usize::from(self.label_of_value[row.label as usize])]
    }

    /// The labels of all `rows` must fit. A row without a prediction gets a placeholder.
    pub(in crate::quality::logged) fn sample<'row>(
        &self,
        reading: &VersionReader,
        predictions: &Predictions,
        rows: impl Iterator<Item = &'row LabelledRow> + Clone,
    ) -> LabelledSample {
        let score = |row: &LabelledRow| {
            reading.score.map_or(0.0, |score| score.compute(predictions.scores(row.index)))
        };
        let Some(classifier) = &reading.classifier else {
            let labels: Vec<f64> = rows.clone().map(|row| self.number(row)).collect();
            return LabelledSample::Numbers(NumberSample { labels, predictions: rows.map(score).collect() });
        };

        let by_class = |row: &LabelledRow, all: &mut Vec<f64>| {
            let start = all.len();
            all.resize(start + classifier.classes.len(), 0.0);
            for (class, score) in classifier.class_by_column.iter().zip(predictions.scores(row.index)) {
                all[start + usize::from(*class)] = *score;
            }
        };

        let scores: Result<Vec<f64>, String> = match (&classifier.no_scores, reading.score) {
            (Some(reason), _) => Err(reason.clone()),
            (None, Some(_)) => Ok(rows.clone().map(score).collect()),
            (None, None) => {
                let mut all = Vec::new();
                rows.clone().for_each(|row| by_class(row, &mut all));
                Ok(all)
            }
        };

        let predict = |by: PredictedClassSource, row: &LabelledRow| match by {
            PredictedClassSource::ClassOutput => classifier
                .class_by_output
                .get(usize::from(predictions.classes[row.index as usize]))
                .copied()
                .unwrap_or(0),
            PredictedClassSource::AtLeast(threshold) => u16::from(reaches(score(row), threshold)),
            PredictedClassSource::AboveZero => u16::from(score(row) > 0.0),
            PredictedClassSource::Largest => {
                classifier.class_by_column[largest(predictions.scores(row.index))]
            }
        };

        LabelledSample::Classes(ClassSample {
            classes: Arc::clone(&classifier.classes),
            predicted: classifier
                .predicted
                .clone()
                .map(|by| rows.clone().map(|row| predict(by, row)).collect()),
            labels: rows.map(|row| self.label(classifier, row)).collect(),
            scores,
            not_probabilities: classifier.not_probabilities.clone(),
        })
    }
}
