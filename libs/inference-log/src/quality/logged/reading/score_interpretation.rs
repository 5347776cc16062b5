//! Infers the meaning of one version's scores, which then applies to the versions that are compared with it.

use super::super::classes::{ModelClasses, respelled};
use super::super::outputs::Predictions;
use super::super::own_classes::OwnClasses;
use super::query_reader::QueryReader;
use crate::quality::score_range::ScoreRange;

/// The meaning of the scores, inferred from one version's predictions. Callers read the scores of every
/// version in the same way, so a version that inverts, reorders or rescales them does not get its own
/// interpretation.
pub(in crate::quality::logged) struct ScoreInterpretation {
    pub(super) version: String,
    pub(super) score_name: String,
    pub(super) width: usize,
    pub(super) are_probabilities: bool,
    /// `None` unless the class of each column follows from the predicted classes alone.
    pub(super) model: Option<ModelClasses>,
}

impl ScoreInterpretation {
    /// Whether this has the same classes as `model`, but in other columns.
    pub(super) fn has_other_order(&self, model: &ModelClasses) -> bool {
        let Some(other) = &self.model else { return false };
        let has_same_classes =
            other.known == model.known || self.width > 2 && model.known.iter().all(|it| other.has(it));
        // A column whose class is unknown in `model` does not count as a difference.
        let has_known_column = model.columns.iter().any(Option::is_some);
        let differs = !has_known_column
            || model.columns.iter().zip(&other.columns).any(|(own, other)| own.is_some() && own != other);
        has_same_classes && other.columns != model.columns && differs
    }
}

impl QueryReader<'_> {
    pub(super) fn interpret_scores(&self, version: &str, predictions: &Predictions) -> ScoreInterpretation {
        let labels = self.labels.as_deref().unwrap_or_default();
        let width = predictions.width;
        let is_inferred = self.query.classes.is_empty()
            && OwnClasses::new(self.query, version, predictions, &self.classes, labels).is_none()
            && (width > 1 || width == 1 && !predictions.score_contradicts_classes());
        let mut model =
            is_inferred.then(|| ModelClasses::new(predictions, &self.classes, Vec::new()).ok()).flatten();
        if let Some(model) = model.as_mut()
            && width > 2
        {
            model.complete(&respelled(labels, &model.known));
        }
        let mut range = ScoreRange::new(predictions.score_name.clone());
        predictions.finite().for_each(|(scores, _)| range.add(scores));
        ScoreInterpretation {
            version: version.to_owned(),
            score_name: predictions.score_name.clone(),
            width,
            are_probabilities: range.are_probabilities(),
            model: model.filter(|model| model.columns.iter().all(Option::is_some)),
        }
    }
}
