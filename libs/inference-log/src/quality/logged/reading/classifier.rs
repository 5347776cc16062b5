//! Decides how the outputs of a binary or multiclass classifier are read.

use itertools::Itertools;
use starling_statistics::quality::class_names::{are_same, implied_positive, no_positive};

use super::super::classes::{ModelClasses, are_indexes, respelled, sorted};
use super::super::codes::NONE;
use super::super::outputs::Predictions;
use super::super::own_classes::OwnClasses;
use super::classifier_facts::{Version, quoted};
use super::query_reader::QueryReader;
use super::score_interpretation::ScoreInterpretation;
use super::version_reader::{Classifier, PredictedClassSource, Score, VersionReader};
use crate::quality::plain;
use crate::quality::score_range::ScoreRange;

fn index_in(classes: &[String], class: &str) -> u16 {
    classes.iter().position(|known| known == class).map_or(NONE, |index| index as u16)
}

impl QueryReader<'_> {
    pub(super) fn classifier_reading(
        &self,
        predictions: &Predictions,
        has_classes: bool,
        own: Option<&OwnClasses>,
        labels: &[String],
        reference: Option<&ScoreInterpretation>,
    ) -> Result<VersionReader, String> {
        let query = self.query;
        let name = &predictions.score_name;
        let width = predictions.width;
        let is_picked = own.is_some_and(|own| own.picked.is_some());

        let mut model = match own {
            Some(own) => own.model(),
            None => ModelClasses::new(
                predictions,
                &self.classes,
                query.classes.iter().map(|class| plain(class)).collect(),
            )?,
        };

        let is_inferred = own.is_none() && query.classes.is_empty();
        let reference =
            reference.filter(|reference| reference.score_name == *name && reference.width == width);

        // If the same classes were inferred in another order than for `reference`, the order of `reference` applies.
        let overruling = reference.filter(|reference| is_inferred && reference.has_other_order(&model));
        if let Some(other) = overruling.and_then(|reference| reference.model.as_ref()) {
            model.known.clone_from(&other.known);
            model.columns.clone_from(&other.columns);
        }

        let labels = respelled(labels, &model.known);
        let is_one_of_many = own.is_some_and(OwnClasses::is_one_of_many);
        let is_multiclass = is_one_of_many
            || model.columns.len() > 2
            || model.known.len() > 2
            || (width == 0 && sorted(&labels).len() > 2 && !are_indexes(&model.known, 2));
        if is_multiclass && !is_picked {
            model.complete(&labels);
        }

        let spelled = |class: &String| respelled(&[plain(class)], &model.known).remove(0);
        let mut column = if width > 1 { self.column(predictions) } else { None };
        if let Some(class) = &query.score_class {
            let missing = || format!("score: no column of '{name}' is known to be that of '{class}'");
            if width <= 1 {
                return Err(missing());
            }
            column = Some(model.column_of(&spelled(class)).ok_or_else(missing)?);
        }

        let mut range = ScoreRange::new(name.clone());
        for (scores, _) in predictions.finite() {
            range.add(column.map_or(scores, |column| &scores[column..=column]));
        }

        if is_one_of_many {
            let is_other = |class: &String| model.has(class) && model.column_of(class).is_none();
            if let Some(positive) = query.positive.as_ref().map(spelled).filter(is_other) {
                return Err(format!("positive: '{name}' is the score of another class than '{positive}'"));
            }
            // In `model`, a single score counts as the second of two columns.
            column = Some(1);
        }

        let predicted = own.map_or(&self.classes, |own| &own.predicted);
        let version = Version {
            predictions,
            predicted,
            has_classes,
            is_multiclass,
            is_picked,
            model,
            labels,
            has_half_threshold: range.are_probabilities()
                || reference.is_some_and(|reference| reference.are_probabilities),
            range,
            column,
        };

        let mut reading = if is_multiclass && column.is_none() && query.positive.is_none() {
            self.multiclass(&version)?
        } else {
            self.binary(&version)?
        };
        version.add_score_notes(&mut reading, overruling, is_inferred);
        Ok(reading)
    }

    fn multiclass(&self, version: &Version<'_>) -> Result<VersionReader, String> {
        let Version { predictions, model, labels, range, .. } = version;
        if self.query.threshold.is_some() {
            return Err("threshold: the model has more than two classes; name one with `positive`".to_owned());
        }

        let unknown = sorted(labels.iter().filter(|label| !model.has(label)));
        let columns: Option<Vec<String>> = model.columns.iter().cloned().collect();
        let columns = columns.filter(|columns| columns.len() == predictions.width);
        let no_scores = columns.is_none().then(|| version.unnamed_scores());
        if let Some(reason) = no_scores.as_ref()
            && !version.has_classes
        {
            return Err(reason.clone());
        }
        if labels.iter().all(|label| !model.has(label)) {
            return Err(format!("{}; `labels.query` can rename the labels", version.mismatch(&unknown)));
        }

        let mut notes = Vec::new();
        if !unknown.is_empty() {
            notes.push(format!(
                "The model never predicts the labels {}; they count as errors.",
                quoted(&unknown)
            ));
        }

        let classes = sorted(labels.iter().chain(&model.known));
        let class_indexes = |names: &[String]| names.iter().map(|name| index_in(&classes, name)).collect();
        let classifier = Classifier {
            class_by_label: class_indexes(labels),
            class_by_output: class_indexes(version.predicted),
            class_by_column: class_indexes(&columns.unwrap_or_default()),
            predicted: Ok(if version.has_classes {
                PredictedClassSource::ClassOutput
            } else {
                PredictedClassSource::Largest
            }),
            no_scores,
            no_positive: None,
            not_probabilities: (!range.are_probabilities()).then(|| range.no_probability()),
            classes: classes.into(),
        };
        Ok(VersionReader { notes, score: None, classifier: Some(classifier) })
    }

    /// With more than two classes, the positive class is measured against all others.
    fn binary(&self, version: &Version<'_>) -> Result<VersionReader, String> {
        let Version { model, labels, is_multiclass, .. } = version;
        let mut notes = Vec::new();

        // `labels` has the most frequent first, and may repeat a label.
        let frequent = labels.iter().unique().take(2).cloned().collect_vec();
        let spellings = sorted(frequent.iter().chain(&model.known));
        let requested_positive =
            self.query.positive.as_ref().and_then(|class| respelled(&[plain(class)], &spellings).pop());
        let column = version.column.or_else(|| model.column_of(requested_positive.as_ref()?));
        let class_by_column = |column: usize| model.columns.get(column).cloned().flatten();

        // `missing` is the default label of predictions that get none, so it is probably the negative class.
        let missing = if requested_positive.is_none() { self.query.missing.as_deref() } else { None };
        let columns = [0, 1].map(class_by_column);
        let implied = implied_positive(columns.each_ref().map(Option::as_deref), missing);
        let default = if version.is_picked { 1 } else { implied.unwrap_or(1) };
        let column = column.or_else(|| (!is_multiclass).then_some(default));

        // The model's name for the positive class. The labels may have another.
        let model_positive = version
            .column
            .and_then(class_by_column)
            .or_else(|| requested_positive.clone().filter(|class| model.has(class)));
        let model_positive = model_positive.or_else(|| class_by_column(column?));
        let model_negative = model.known.iter().find(|class| Some(*class) != model_positive.as_ref());
        let other_label = |than: &String| frequent.iter().find(|label| *label != than).cloned();
        let (positive, has_score_classes) =
            match requested_positive.clone().or_else(|| model_positive.clone()) {
                Some(positive) => (positive, true),
                None => version
                    .infer_positive(&frequent, model_negative, column, missing, &mut notes)
                    .ok_or_else(|| version.unnamed_scores())?,
            };

        if missing.is_some_and(|missing| are_same(&plain(missing), &positive)) {
            notes.push(format!("The positive class is the `missing` label '{positive}'; set `positive` to the class whose recall and precision matter."));
        }
        let model_negative = model_negative.filter(|negative| {
            requested_positive.is_none() || (labels.contains(negative) && **negative != positive)
        });
        let negative =
            if *is_multiclass { None } else { model_negative.cloned().or_else(|| other_label(&positive)) };
        let is_chosen = requested_positive.is_some()
            || version.is_picked
            || version.column.is_some() && has_score_classes;
        // Until a second class is seen, the positive one is only known as the opposite of the first.
        let seen_positive = (labels.contains(&positive) || model.has(&positive)).then_some(positive.as_str());
        let has_positive =
            is_chosen || implied_positive([negative.as_deref(), seen_positive], missing) == Some(1);
        let negative = negative.unwrap_or_else(|| format!("not {positive}"));

        // Checks that the labels fit the two chosen classes.
        let classes = [negative, positive.clone()];
        if let Some(reason) =
            version.label_error(&classes, &frequent, requested_positive.is_some(), model_positive.is_some())
        {
            return Err(reason);
        }

        notes.extend(version.label_notes(&classes, model_positive.as_ref()));

        let model_positive = model_positive.unwrap_or(positive);
        let reason = (!has_positive).then(|| no_positive(classes.each_ref().map(String::as_str)));
        let (score, mut classifier) = self.binary_classifier(version, classes, column, &model_positive);
        if let Some(reason) = reason {
            notes.push(format!("Some metrics are left out, because {reason}."));
            if !has_score_classes {
                classifier.no_scores = Some(reason.clone());
            }
            if !has_score_classes || self.query.threshold.is_some() {
                classifier.predicted = Err(reason.clone());
            }
            classifier.no_positive = Some(reason);
        }
        Ok(VersionReader { notes, score, classifier: Some(classifier) })
    }

    /// Decides how a row's score and predicted class are derived from the outputs. The positive class is the second of
    /// `classes`. Its score is in `column`, and the model calls it `model_positive`.
    fn binary_classifier(
        &self,
        version: &Version<'_>,
        classes: [String; 2],
        column: Option<usize>,
        model_positive: &str,
    ) -> (Option<Score>, Classifier) {
        let Version { predictions, labels, range, is_multiclass, .. } = version;
        let width = predictions.width;
        let has_scores = width > 0 && (width > 2 || !is_multiclass || version.is_picked);
        let score_column = if has_scores { column } else { None };
        let score = score_column.map(|column| match width {
            2 if version.column.is_none() && !range.are_probabilities() => Score::Difference(column),
            1 if column == 0 => Score::Complement(f64::from(range.are_probabilities())),
            _ => Score::Column(column.min(width - 1)),
        });
        let predicted = match (self.query.threshold, score) {
            (Some(threshold), Some(_)) => Ok(PredictedClassSource::AtLeast(threshold)),
            (Some(_), None) => Err(version.unnamed_scores()),
            (None, _) if version.has_classes => Ok(PredictedClassSource::ClassOutput),
            (None, None) => Err(version.unnamed_scores()),
            (None, _) if *is_multiclass && version.column.is_none() => Ok(PredictedClassSource::Largest),
            (None, Some(Score::Difference(_))) => Ok(PredictedClassSource::AboveZero),
            (None, _) if version.has_half_threshold => Ok(PredictedClassSource::AtLeast(0.5)),
            (None, _) if range.are_logits() => Ok(PredictedClassSource::AboveZero),
            (None, _) => Err(format!(
                "{}; set `threshold`, or `task: regression` if it is a quantity",
                range.no_probability()
            )),
        };

        let label_index = |label: &String| {
            if *is_multiclass { u16::from(*label == classes[1]) } else { index_in(&classes, label) }
        };
        let classifier = Classifier {
            class_by_label: labels.iter().map(label_index).collect(),
            class_by_output: version
                .predicted
                .iter()
                .map(|class| u16::from(class == model_positive))
                .collect(),
            class_by_column: (0..width.max(2)).map(|index| u16::from(Some(index) == column)).collect(),
            predicted,
            no_positive: None,
            no_scores: score.is_none().then(|| version.unnamed_scores()),
            not_probabilities: (!range.are_probabilities()).then(|| range.no_probability()),
            classes: classes.into(),
        };
        (score, classifier)
    }
}
