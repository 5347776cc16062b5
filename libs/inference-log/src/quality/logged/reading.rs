//! Decides how the outputs of a version are read, and turns its labelled rows into samples for the metrics.
//! A reading is such an interpretation: the task, the class of each score column, and the positive class.

pub(super) mod detector;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use itertools::Itertools;
use starling_statistics::quality::class_names::{are_same, implied_positive, is_word, no_positive};
use starling_statistics::quality::{
    ClassSample, LabelledSample, MetricValues, NumberSample, QualityQuery, Task,
};

use super::OutputNames;
use super::classes::{ModelClasses, are_indexes, respelled, sorted};
use super::codes::{Dictionary, NONE, VALUES_MAX};
use super::join::{FIRST_COLUMN, LabelledRow};
use super::labels::Value;
use super::outputs::Predictions;
use super::own_classes::OwnClasses;
use crate::quality::score_range::{ScoreRange, largest, reaches};
use crate::quality::single_score::contradiction;
use crate::quality::{EQUAL_NUMBERS, have_equal_numbers, plain, targets};

/// Maximum number of classes that a message names.
const NAMED_MAX: usize = 5;
/// Up to this many different integers may be classes, even if a score has fewer columns.
const NUMBERED_CLASSES_MAX: usize = 20;

/// Everything about the query and the labels that is the same for all versions.
pub(super) struct QueryReader<'a> {
    query: &'a QualityQuery,
    /// The column of the score that the query names.
    column: Option<usize>,
    names: OutputNames,
    /// The label values that `LabelledRow::label` indexes.
    values: &'a [Value],
    /// The name of each predicted class, by its number (its dictionary code).
    classes: Vec<String>,
    /// The same class names, as the model has written them.
    written_classes: Vec<String>,
    /// The different labels of the joined rows, the most frequent first; `None` if there are too many for classes.
    labels: Option<Vec<String>>,
    /// For each value, its index in `labels`.
    label_of_value: Vec<u16>,
    /// The number of different labels that are numbers; `usize::MAX` if one has a fraction.
    different_numbers: usize,
}

#[derive(Debug, Clone, Copy)]
enum Score {
    Column(usize),
    /// The second of two logits minus the first, or the other way round for column 0.
    Difference(usize),
    /// The only score is that of the negative class, so it is subtracted from this: 1 for a probability, or else 0.
    Complement(f64),
}

impl Score {
    fn compute(self, scores: &[f64]) -> f64 {
        match self {
            Self::Column(column) => scores[column],
            Self::Difference(column) => scores[column] - scores[1 - column],
            Self::Complement(total) => total - scores[0],
        }
    }
}

/// The origin of a row's predicted class.
#[derive(Debug, Clone, Copy)]
enum PredictedClassSource {
    ClassOutput,
    AtLeast(f64),
    AboveZero,
    Largest,
}

/// The meaning of the scores, inferred from one version's predictions. Callers read the scores of every
/// version in the same way, so a version that inverts, reorders or rescales them does not get its own
/// interpretation.
pub(super) struct ScoreInterpretation {
    version: String,
    score_name: String,
    width: usize,
    are_probabilities: bool,
    /// `None` unless the class of each column follows from the predicted classes alone.
    model: Option<ModelClasses>,
}

impl ScoreInterpretation {
    /// Whether this has the same classes as `model`, but in other columns.
    fn has_other_order(&self, model: &ModelClasses) -> bool {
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

/// How the rows of one version are read.
pub(super) struct VersionReader {
    pub notes: Vec<String>,
    /// The score of the positive class, or the predicted number. `None` if there are more than two classes.
    score: Option<Score>,
    classifier: Option<Classifier>,
}

/// A class is an index into `classes`; [`NONE`] leaves a row out.
struct Classifier {
    classes: Arc<[String]>,
    /// These map an index in `QueryReader::labels`, the number of a predicted class, and a score column to a class.
    class_by_label: Vec<u16>,
    class_by_output: Vec<u16>,
    class_by_column: Vec<u16>,
    predicted: Result<PredictedClassSource, String>,
    /// The reason why the scores cannot be used.
    no_scores: Option<String>,
    not_probabilities: Option<String>,
    /// The reason why neither of two classes is the positive one.
    no_positive: Option<String>,
}

fn quoted(classes: &[String]) -> String {
    let formatted: Vec<String> = classes.iter().take(NAMED_MAX).map(|class| format!("'{class}'")).collect();
    format!("{}{}", formatted.join(", "), if classes.len() > NAMED_MAX { ", …" } else { "" })
}

fn index_in(classes: &[String], class: &str) -> u16 {
    classes.iter().position(|known| known == class).map_or(NONE, |index| index as u16)
}

impl<'a> QueryReader<'a> {
    /// `joined` has the label of each joined row, as an index into `values`.
    pub(super) fn new(
        query: &'a QualityQuery,
        column: Option<usize>,
        names: OutputNames,
        values: &'a [Value],
        classes: &Dictionary,
        joined: impl Iterator<Item = u32>,
    ) -> Self {
        let mut rows = vec![0_u64; values.len()];
        joined.for_each(|value| rows[value as usize] += 1);

        let used = || values.iter().zip(&rows).enumerate().filter(|(_, (_, rows))| **rows > 0);
        let mut counts: HashMap<String, u64> = HashMap::new();
        for (_, (value, rows)) in used() {
            *counts.entry(value.name()).or_default() += rows;
            if counts.len() > VALUES_MAX {
                break;
            }
        }

        let numbers = || counts.keys().filter_map(|label| label.parse::<f64>().ok());
        let has_fractions = numbers().any(|number| number.fract() != 0.0);
        let different_numbers = if has_fractions { usize::MAX } else { numbers().count() };
        let mut labels: Vec<String> = sorted(counts.keys());
        labels.sort_by_key(|label| std::cmp::Reverse(counts[label]));

        let labels = Some(labels).filter(|labels| labels.len() <= VALUES_MAX);
        let mut label_of_value = Vec::new();
        if let Some(labels) = &labels {
            let indexes: HashMap<&str, u16> = labels.iter().map(String::as_str).zip(0..).collect();
            label_of_value = vec![NONE; values.len()];
            used().for_each(|(index, (value, _))| label_of_value[index] = indexes[value.name().as_str()]);
        }

        let written_classes = classes.texts().map(str::to_owned).collect();
        let classes = classes.texts().map(plain).collect();
        Self {
            query,
            column,
            names,
            values,
            classes,
            written_classes,
            labels,
            label_of_value,
            different_numbers,
        }
    }

    /// The column of the score that the query names, unless that position has already chosen a target.
    fn column(&self, predictions: &Predictions) -> Option<usize> {
        self.column.filter(|column| !targets::is_score_of(&predictions.score_name, Some(*column)))
    }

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

    fn interpret_scores(&self, version: &str, predictions: &Predictions) -> ScoreInterpretation {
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

    fn classifier_reading(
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

    /// Whether the row has finite scores and a label that fits.
    pub(super) fn is_usable(
        &self,
        reading: &VersionReader,
        predictions: &Predictions,
        row: &LabelledRow,
    ) -> bool {
        self.fits(reading, row) && reading.has_prediction(predictions, row)
    }

    /// Whether the label of the row fits the version.
    pub(super) fn fits(&self, reading: &VersionReader, row: &LabelledRow) -> bool {
        match &reading.classifier {
            None => matches!(self.values[row.label as usize], Value::Number(_)),
            Some(classifier) => self.label(classifier, row) != NONE,
        }
    }

    /// The label of a row as a number; NaN if it is a text.
    pub(super) fn number(&self, row: &LabelledRow) -> f64 {
        match self.values[row.label as usize] {
            Value::Number(label) => label,
            Value::Text(_) => f64::NAN,
        }
    }

    fn label(&self, classifier: &Classifier, row: &LabelledRow) -> u16 {
        classifier.class_by_label[usize::from(self.label_of_value[row.label as usize])]
    }

    /// The labels of all `rows` must fit. A row without a prediction gets a placeholder.
    pub(super) fn sample<'row>(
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

/// The facts about one classifier from which the interpretation of its outputs follows.
struct Version<'a> {
    predictions: &'a Predictions,
    /// The name of each predicted class, by its number.
    predicted: &'a [String],
    /// The version computes a score for each class, but returns only that of one known class.
    is_picked: bool,
    /// The version has an output with the predicted class.
    has_classes: bool,
    /// The version has more than two classes.
    is_multiclass: bool,
    /// The version's scores are probabilities, or its callers treat them as such.
    has_half_threshold: bool,
    model: ModelClasses,
    /// The reader's labels in the model's spelling.
    labels: Vec<String>,
    range: ScoreRange,
    column: Option<usize>,
}

impl Version<'_> {
    /// The positive class, if neither the query nor the model names it, and whether the score is known to belong to it.
    /// `frequent` has the two most frequent labels.
    fn infer_positive(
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
    fn label_error(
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
    fn label_notes(&self, classes: &[String; 2], model_positive: Option<&String>) -> Vec<String> {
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

    fn add_score_notes(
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

    fn unnamed_scores(&self) -> String {
        let name = &self.predictions.score_name;
        match self.predictions.width {
            0 => "the model has no score; `score` names the output with it".to_owned(),
            1 => format!("'{name}' does not have a score for each class"),
            _ => format!(
                "it is not known which class each column of '{name}' stands for; list them in `classes`"
            ),
        }
    }

    fn mismatch(&self, labels: &[String]) -> String {
        format!(
            "the labels are {}, but the model's classes are {}",
            quoted(labels),
            quoted(&self.model.known)
        )
    }
}

impl VersionReader {
    /// Whether the row has finite scores, and a class if one is needed.
    pub(super) fn has_prediction(&self, predictions: &Predictions, row: &LabelledRow) -> bool {
        let needs_class = self
            .classifier
            .as_ref()
            .is_some_and(|it| matches!(it.predicted, Ok(PredictedClassSource::ClassOutput)));
        (!needs_class || predictions.classes[row.index as usize] != NONE)
            && predictions.scores(row.index).iter().all(|score| score.is_finite())
    }

    /// `None` for regression.
    pub(super) fn classes(&self) -> Option<&[String]> {
        self.classifier.as_ref().map(|classifier| &classifier.classes[..])
    }

    pub(super) fn task(&self) -> Task {
        match self.classes() {
            None => Task::Regression,
            Some([_, _]) => Task::Binary,
            Some(_) => Task::Multiclass,
        }
    }

    pub(super) fn positive(&self) -> Option<String> {
        match self.classifier.as_ref()? {
            Classifier { classes, no_positive: None, .. } if classes.len() == 2 => Some(classes[1].clone()),
            _ => None,
        }
    }

    /// The reason why the metrics that need a positive class are unknown.
    pub(super) fn no_positive(&self) -> Option<&String> {
        self.classifier.as_ref()?.no_positive.as_ref()
    }

    /// Replaces each value that needs an unknown positive class by the reason.
    pub(super) fn remove_guesses(&self, metrics: &mut MetricValues) {
        let Some(reason) = self.no_positive() else { return };
        for (_, value) in metrics.iter_mut().filter(|(metric, _)| metric.needs_positive()) {
            *value = Err(reason.clone());
        }
    }

    /// Whether both versions have the same task and the same positive labels, however they spell their classes.
    pub(super) fn is_comparable_to(&self, other: &Self) -> bool {
        let Some((own, others)) = self.classifier.as_ref().zip(other.classifier.as_ref()) else {
            return self.task() == other.task();
        };
        let agree = |(one, other): (&u16, &u16)| one == other || [one, other].contains(&&NONE);
        self.task() == other.task()
            && (self.task() == Task::Multiclass
                || own.class_by_label.iter().zip(&others.class_by_label).all(agree))
    }

    /// The predicted class of the rows that the join has counted under this number, if that is known.
    pub(super) fn counted_class(&self, number: u16) -> Option<&str> {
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
