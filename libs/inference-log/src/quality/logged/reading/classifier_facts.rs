//! The facts about a classifier's outputs, and the default positive class, errors and notes that follow from them.

use starling_statistics::quality::class_names::{implied_positive, is_word};

use super::super::classes::{ModelClasses, are_indexes, sorted};
use super::super::outputs::Predictions;
use super::score_interpretation::ScoreInterpretation;
use super::version_reader::{Score, VersionReader};
use crate::quality::score_range::ScoreRange;

/// Maximum number of classes that a message names.
const NAMED_MAX: usize = 5;

pub(super) fn quoted(classes: &[String]) -> String {
    let formatted: Vec<String> = classes.iter().take(NAMED_MAX).map(|class| format!("'{class}'")).collect();
    format!("{}{}", formatted.join(", "), if classes.len() > NAMED_MAX { ", …" } else { "" })
}

/// The facts about one classifier from which the interpretation of its outputs follows.
pub(super) struct Version<'a> {
    pub(super) predictions: &'a Predictions,
    /// The name of each predicted class, by its number.
    pub(super) predicted: &'a [String],
    /// The version computes a score for each class, but returns only that of one known class.
    pub(super) is_picked: bool,
    /// The version has an output with the predicted class.
    pub(super) has_classes: bool,
    /// The version has more than two classes.
    pub(super) is_multiclass: bool,
    /// The version's scores are probabilities, or its callers treat them as such.
    pub(super) has_half_threshold: bool,
    pub(super) model: ModelClasses,
    /// The reader's labels in the model's spelling.
    pub(super) labels: Vec<String>,
    pub(super) range: ScoreRange,
    pub(super) column: Option<usize>,
}

impl Version<'_> {
    /// The positive class, if neither the query nor the model names it, and whether the score is known to belong to it.
    /// `frequent` has the two most frequent labels.
    pub(super) fn infer_positive(
        &self,
        frequent: &[String],
        model_negative: Option<&String>,
        column: Option<usize>,
        missing: Option<&str>,
        notes: &mut Vec<String>,
    ) -> Option<(String, bool)> {
        if self.is_multiclass {
            return None;
        }
        if let Some(negative) = model_negative {
            let other = frequent.iter().find(|label| *label != negative).cloned();
            return Some((other.unwrap_or_else(|| format!("not {negative}")), true));
        }
        let column = column?;
        if are_indexes(frequent, 2) {
            return Some((column.to_string(), true));
        }

        let in_order = sorted(frequent);
        let implied = implied_positive([0, 1].map(|at| in_order.get(at).map(String::as_str)), missing);
        let index = if in_order.iter().any(|label| is_word(label)) { implied } else { Some(column) };
        let positive =
            in_order.get(index.unwrap_or(column)).or_else(|| in_order.last()).cloned().unwrap_or_default();
        if index.is_some() {
            notes.push(format!("High scores are taken to mean '{positive}'; `positive` sets this."));
        }
        Some((positive, index.is_some()))
    }

    /// The reason why the labels do not fit the negative and the positive class, which the query may have requested.
    pub(super) fn label_error(
        &self,
        classes: &[String; 2],
        frequent: &[String],
        is_requested: bool,
        has_model_positive: bool,
    ) -> Option<String> {
        let Self { model, labels, is_multiclass, .. } = self;
        let [_, positive] = classes;
        let is_foreign = |label: &String| !classes.contains(label);
        let is_known = labels.contains(positive) || model.has(positive);
        if is_requested && !is_known && frequent.len() > 1 {
            return Some(format!(
                "positive: no label is '{positive}'; the labels are {}",
                quoted(&sorted(labels))
            ));
        }

        let is_unrelated =
            labels.iter().all(|label| !model.has(label) && (!has_model_positive || label != positive));
        if *is_multiclass && is_unrelated && !model.known.is_empty() {
            return Some(format!("{}; `labels.query` can rename the labels", self.mismatch(&sorted(labels))));
        }
        if !is_multiclass && frequent.iter().any(is_foreign) {
            let advice = if sorted(labels).len() > 2 && !is_unrelated {
                "a binary version cannot be measured on more classes; `labels.query` can leave out or rename the other labels"
            } else {
                "set `positive` to the label that a high score stands for"
            };
            return Some(format!("{}; {advice}", self.mismatch(&sorted(labels))));
        }
        None
    }

    /// Notes the labels that are renamed or left out. The model calls the second of `classes` `model_positive`.
    pub(super) fn label_notes(&self, classes: &[String; 2], model_positive: Option<&String>) -> Vec<String> {
        let mut notes = Vec::new();
        let [_, positive] = classes;
        if let Some(model_positive) = model_positive.filter(|class| *class != positive) {
            notes
                .push(format!("The label '{positive}' is taken to be the model's class '{model_positive}'."));
        }

        let foreign_labels =
            sorted(self.labels.iter().filter(|label| !self.is_multiclass && !classes.contains(label)));
        if !foreign_labels.is_empty() {
            notes.push(format!(
                "The labels {} are neither {} and are left out.",
                quoted(&foreign_labels),
                quoted(classes).replace("', '", "' nor '")
            ));
        }
        notes
    }

    pub(super) fn add_score_notes(
        &self,
        reading: &mut VersionReader,
        overruling: Option<&ScoreInterpretation>,
        is_inferred: bool,
    ) {
        let name = &self.predictions.score_name;
        let width = self.predictions.width;
        if let Some(ScoreInterpretation { version: other, .. }) = overruling {
            reading.notes.push(format!(
                "High values of '{name}' go with another predicted class than in {other}. The score is read as in {other}."
            ));
        } else if is_inferred && width == 1 && matches!(reading.score, Some(Score::Complement(_))) {
            reading.notes.push(format!(
                "High values of '{name}' go with the negative class, so the score is reversed; `classes` sets this."
            ));
        }
        if width > 0 && !self.range.are_probabilities() {
            let reason = self.range.no_probability();
            reading
                .notes
                .push(format!("The score {reason}, so log loss, Brier score and calibration are unknown."));
        }
    }

    pub(super) fn unnamed_scores(&self) -> String {
        let name = &self.predictions.score_name;
        match self.predictions.width {
            0 => "the model has no score; `score` names the output with it".to_owned(),
            1 => format!("'{name}' does not have a score for each class"),
            _ => format!(
                "it is not known which class each column of '{name}' stands for; list them in `classes`"
            ),
        }
    }

    pub(super) fn mismatch(&self, labels: &[String]) -> String {
        format!(
            "the labels are {}, but the model's classes are {}",
            quoted(labels),
            quoted(&self.model.known)
        )
    }
}
