//! Chooses the outputs that hold a model's score and predicted class, and keeps their values for labelled rows.

use std::ops::Range;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, Float64Array};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use itertools::Itertools;
use starling_rows::RowsError;
use starling_rows::mapping::plan::{listed, similar_names};
use starling_statistics::quality::{QualityQuery, Task};

use super::OutputNames;
use super::codes::{Codes, NONE, VALUES_MAX};
use crate::quality::single_score::ScoresByClass;
use crate::quality::targets;
use crate::tables::scan::LogField;

/// The names of the outputs that may hold the score and the class, the most likely first. Versions may have
/// different outputs, so the first that has a value in a row counts.
#[derive(Debug, Clone, Default)]
pub(super) struct ChosenOutputs {
    scores: Vec<String>,
    classes: Vec<String>,
    /// The number of guessed `classes` that have one value in each row. They precede those that are lists.
    single_classes: usize,
    /// The element of the class output that the query names, from 0.
    class_element: Option<usize>,
    /// It is unknown which of the first two `scores` is right.
    is_score_guessed: bool,
    /// The column of the score that the query names, from 0.
    pub column: Option<usize>,
}

impl ChosenOutputs {
    /// Takes the outputs that the query names, such as `probabilities[2]`, or else guesses by names and types.
    pub(super) fn among(
        outputs: &[(&str, &DataType)],
        query: &QualityQuery,
        names: OutputNames,
    ) -> Result<Self, RowsError> {
        let mut chosen = Self::default();
        if let Some(score) = &query.score {
            let numeric = names_where(outputs, |_, data_type| element(element(data_type)).is_numeric());
            (chosen.scores, chosen.column) = find_output("score", score, numeric, "numbers")?;
        } else {
            chosen.guess_scores(outputs, query, names);
        }

        if let Some(prediction) = &query.prediction {
            let flat = names_where(outputs, |_, data_type| !element(data_type).is_nested());
            (chosen.classes, chosen.class_element) = find_output("prediction", prediction, flat, "classes")?;
        } else if query.task != Some(Task::Regression) {
            chosen.guess_classes(outputs, query, names);
        }

        let is_list =
            |name: &String| outputs.iter().all(|(it, data_type)| it != name || data_type.is_nested());
        if let Some(first) = chosen.classes.first()
            && chosen.classes.iter().all(is_list)
        {
            let needs_element = chosen.scores.is_empty() || query.prediction.is_some();
            if needs_element && chosen.class_element.or(chosen.column).is_none() {
                return Err(RowsError::Refused(format!(
                    "'{first}' has several classes in each row; choose one with `prediction: {first}[N]`, counted from 1"
                )));
            }
        }
        if chosen.scores.is_empty() && chosen.classes.is_empty() {
            let dropped = listed(query.dropped_outputs.iter().map(String::as_str));
            let cause = if query.dropped_outputs.is_empty() {
                String::new()
            } else {
                format!("; remove {dropped} from `capture.drop`")
            };
            return Err(RowsError::Refused(format!(
                "the logged predictions have no output with a score or a class{cause}"
            )));
        }

        // The scores of several targets may be a list of lists, which needs a list of classes next to it.
        if query.score.is_none() && chosen.classes.len() > chosen.single_classes {
            let is_nested_score = |name: &str, data_type: &DataType| {
                let is_chosen = chosen.scores.iter().any(|score| score == name);
                !is_chosen && element(data_type).is_nested() && element(element(data_type)).is_floating()
            };
            let mut nested = names_where(outputs, is_nested_score);
            nested.sort_by_key(|name| (names.score_rank)(name, true));
            chosen.scores.extend(nested);
        }
        Ok(chosen)
    }

    fn guess_classes(&mut self, outputs: &[(&str, &DataType)], query: &QualityQuery, names: OutputNames) {
        let is_class = |name: &str, data_type: &DataType| {
            let has_class_values = (names.is_label)(name) || !data_type.is_floating();
            has_class_values && !data_type.is_nested() && !self.scores.iter().any(|score| score == name)
        };
        let singles = names_where(outputs, is_class);
        // A ranker's score is never that of a target.
        let mut classes = names_where(outputs, |name, data_type| {
            is_class(name, if query.ranking.is_some() { data_type } else { element(data_type) })
        });
        classes.sort_by_key(|name| (!singles.contains(name), !(names.is_label)(name)));
        self.classes = classes;
        self.single_classes = singles.len();
    }

    fn guess_scores(&mut self, outputs: &[(&str, &DataType)], query: &QualityQuery, names: OutputNames) {
        let is_regression = query.task == Some(Task::Regression);
        let is_number = |name: &str, data_type: &DataType| {
            if is_regression {
                element(data_type).is_numeric()
            } else {
                element(data_type).is_floating() && !(names.is_label)(name)
            }
        };
        self.scores = names_where(outputs, is_number);
        let rank = |name: &String| {
            let has_columns =
                outputs.iter().any(|(output, data_type)| output == name && data_type.is_nested());
            let is_chosen = query.version_scores.iter().any(|chosen| chosen.eq_ignore_ascii_case(name));
            // `false` sorts first, so the outputs in `version_scores` precede those that only their names suggest.
            (!is_chosen, (names.score_rank)(name, has_columns))
        };
        self.scores.sort_by_key(rank);
        self.is_score_guessed =
            matches!(&self.scores[..], [first, second, ..] if rank(first) == rank(second));
    }

    /// Names the outputs that were chosen although neither the query nor their names identify them.
    pub(super) fn guesses(&self, query: &QualityQuery, names: OutputNames) -> Vec<String> {
        let mut notes = Vec::new();
        if self.is_score_guessed {
            notes.push(format!(
                "The score is taken from the first of these outputs that a version has: {}; `score` sets this.",
                listed(self.scores.iter().map(String::as_str))
            ));
        }
        let is_guessed = |first: &&String| {
            query.prediction.is_none()
                && !(names.is_label)(first)
                && self.scores.len() + self.single_classes > 1
        };
        if let Some(first) = self.classes[..self.single_classes].first().filter(is_guessed) {
            notes.push(format!(
                "The output '{first}' is taken to be the predicted class; `prediction` sets this."
            ));
        }
        notes
    }

    /// The outputs in the order in which [`Self::batch`] takes them.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.scores.iter().chain(&self.classes).map(String::as_str)
    }

    pub(super) fn fields(&self) -> impl Iterator<Item = LogField> {
        self.names().map(|name| LogField::named("outputs", name).with_dictionary())
    }

    /// `outputs` has the arrays of each output, one for each of its types.
    pub(super) fn batch(&self, outputs: &[Vec<ArrayRef>]) -> Result<OutputBatch<'_>, RowsError> {
        let (score_arrays, class_arrays) = outputs.split_at(self.scores.len());
        // Two different positions choose no target.
        let target = match (self.column, self.class_element) {
            (Some(column), Some(element)) if column != element => None,
            (column, element) => column.or(element),
        };

        let mut scores = Vec::new();
        for (name, types) in self.scores.iter().zip(score_arrays) {
            for rows in types.iter().filter(|rows| rows.null_count() < rows.len()) {
                let (offsets, elements) = split_lists(rows);
                let (inner_offsets, values) = split_lists(elements);
                if values.data_type().is_numeric() {
                    scores.push(ScoreColumn {
                        name,
                        target_names: [target, None].map(|target| targets::score_name(name, target)),
                        rows: ArrayRef::clone(rows),
                        offsets,
                        inner_offsets,
                        values: cast(values, &DataType::Float64)?.as_primitive::<Float64Type>().clone(),
                    });
                }
            }
        }

        let class_arrays = Vec::from_iter(class_arrays.iter().flatten().cloned());
        let mut batch = OutputBatch { scores, target, class_arrays, classes: Vec::new() };
        let mut classes = Vec::new();
        for array in &batch.class_arrays {
            let values = match (array.as_list_opt::<i32>(), self.class_element, target) {
                (None, ..) => ArrayRef::clone(array),
                (Some(lists), Some(element), _) => targets::elements(lists, element, |_| true)?,
                (Some(lists), None, Some(target)) => {
                    targets::elements(lists, target, |row| batch.has_targets(row))?
                }
                (Some(_), None, None) => continue,
            };
            if !values.data_type().is_nested() {
                classes.push(Codes::new(&values)?);
            }
        }
        batch.classes = classes;
        Ok(batch)
    }
}

/// The offsets and the elements of lists, or else the array itself.
fn split_lists(array: &ArrayRef) -> (Option<OffsetBuffer<i32>>, &ArrayRef) {
    array.as_list_opt::<i32>().map_or((None, array), |lists| (Some(lists.offsets().clone()), lists.values()))
}

/// The range of the elements of the list at `index`. Without offsets, each index has one element.
fn list_range(offsets: Option<&OffsetBuffer<i32>>, index: usize) -> Range<usize> {
    offsets.map_or(index..index + 1, |offsets| offsets[index] as usize..offsets[index + 1] as usize)
}

fn names_where(outputs: &[(&str, &DataType)], predicate: impl Fn(&str, &DataType) -> bool) -> Vec<String> {
    let matching = outputs.iter().filter(|(name, data_type)| predicate(name, data_type));
    matching.map(|(name, _)| *name).unique().map(str::to_owned).collect()
}

/// Returns the output that `wanted` names, and the position of its element from 0.
fn find_output(
    setting: &str,
    wanted: &str,
    fitting: Vec<String>,
    kind: &str,
) -> Result<(Vec<String>, Option<usize>), RowsError> {
    // Brackets select an element, unless they are part of an output's own name.
    let is_output = fitting.iter().any(|name| name == wanted);
    let (name, number) = if is_output { (None, None) } else { split_subscript(wanted).unzip() };
    if number == Some(0) {
        return Err(RowsError::Refused(format!(
            "{setting}: '{wanted}' does not exist; columns are counted from 1"
        )));
    }

    let wanted = name.unwrap_or(wanted);
    let known = || fitting.iter().map(String::as_str);
    let found = similar_names(wanted.strip_prefix("outputs.").unwrap_or(wanted), known());
    found.map(|index| (vec![fitting[index].clone()], number.map(|number| number - 1))).ok_or_else(|| {
        let known = if fitting.is_empty() { "none".to_owned() } else { listed(known()) };
        RowsError::Refused(format!(
            "{setting}: '{wanted}' is not an output with {kind}; the model has {known}"
        ))
    })
}

/// Splits `probabilities[2]` into the name and the number.
fn split_subscript(text: &str) -> Option<(&str, usize)> {
    let (name, number) = text.strip_suffix(']')?.rsplit_once('[')?;
    Some((name, number.parse().ok()?))
}

fn element(data_type: &DataType) -> &DataType {
    match data_type {
        DataType::List(element) => element.data_type(),
        plain => plain,
    }
}

struct ScoreColumn<'a> {
    name: &'a str,
    /// The name in a row with several targets, if the chosen target exists and if it does not.
    target_names: [String; 2],
    rows: ArrayRef,
    /// `None` if each row has one value.
    offsets: Option<OffsetBuffer<i32>>,
    /// Set if each element of a row is a list.
    inner_offsets: Option<OffsetBuffer<i32>>,
    values: Float64Array,
}

pub(super) struct OutputBatch<'a> {
    scores: Vec<ScoreColumn<'a>>,
    /// The element that is measured in a row with several targets.
    target: Option<usize>,
    /// The class outputs as they are logged.
    class_arrays: Vec<ArrayRef>,
    pub classes: Vec<Codes>,
}

impl OutputBatch<'_> {
    fn score_column(&self, row: usize) -> Option<&ScoreColumn<'_>> {
        self.scores.iter().find(|column| column.rows.is_valid(row))
    }

    /// Whether the row has several targets. A row without a score has them if its class is a list.
    fn has_targets(&self, row: usize) -> bool {
        let classes = self.class_arrays.iter().find(|classes| classes.is_valid(row));
        let Some(lists) = classes.and_then(|classes| classes.as_list_opt::<i32>()) else { return false };
        let count = lists.value_length(row) as usize;
        let has_as_many = |column: &ScoreColumn<'_>| {
            list_range(column.offsets.as_ref(), row).len() == count && !targets::is_of_one_target(column.name)
        };
        count > 1 && self.score_column(row).is_none_or(has_as_many)
    }

    /// The name of the output and its values; both are empty if the row has no score.
    pub(super) fn score(&self, row: usize) -> (&str, &[f64]) {
        let Some(column) = self.score_column(row) else { return ("", &[]) };
        let elements = list_range(column.offsets.as_ref(), row);
        let is_nested = column.inner_offsets.is_some();
        match (self.has_targets(row), is_nested) {
            (false, false) => return (column.name, &column.values.values()[elements]),
            (false, true) if self.target.is_none() || elements.is_empty() => return ("", &[]),
            _ => {}
        }

        // Without a chosen target, the first one carries the name by which the reading refuses the version.
        let target = self.target.filter(|target| *target < elements.len());
        let range = list_range(column.inner_offsets.as_ref(), elements.start + target.unwrap_or(0));
        (&column.target_names[usize::from(target.is_none())], &column.values.values()[range])
    }
}

/// The predictions of one version for labelled rows.
#[derive(Debug, Default)]
pub(super) struct Predictions {
    /// Name of the output with the scores.
    pub score_name: String,
    /// Number of scores in each row; 0 if the version has none.
    pub width: usize,
    /// A row without scores, or with another number of them, is filled with NaN.
    scores: Vec<f64>,
    /// The dictionary code of each row's predicted class.
    pub classes: Vec<u16>,
}

impl Predictions {
    /// Returns the index of the new row.
    pub(super) fn push(&mut self, name: &str, scores: &[f64], class: u16) -> u32 {
        if self.width == 0 && (1..=VALUES_MAX).contains(&scores.len()) {
            self.score_name = name.to_owned();
            self.width = scores.len();
            self.scores.resize(self.classes.len() * self.width, f64::NAN);
        }
        self.classes.push(class);
        if scores.len() == self.width {
            self.scores.extend_from_slice(scores)
        } else {
            self.scores.resize(self.classes.len() * self.width, f64::NAN)
        }
        self.classes.len() as u32 - 1
    }

    pub(super) fn copy(&mut self, other: &Self, index: u32) -> u32 {
        self.push(&other.score_name, other.scores(index), other.classes[index as usize])
    }

    pub(super) fn scores(&self, index: u32) -> &[f64] {
        &self.scores[index as usize * self.width..][..self.width]
    }

    /// The rows whose scores are all finite, with their classes.
    pub(super) fn finite(&self) -> impl Iterator<Item = (&[f64], u16)> {
        let rows = self.classes.iter().enumerate().map(|(index, class)| (self.scores(index as u32), *class));
        rows.filter(|(scores, _)| scores.iter().all(|score| score.is_finite()))
    }

    /// Whether the version predicts two classes, and its single score cannot be the score of either class.
    pub(super) fn score_contradicts_classes(&self) -> bool {
        let mut by_class = ScoresByClass::default();
        self.finite()
            .filter(|(_, class)| *class != NONE)
            .for_each(|(scores, class)| by_class.add(&class, scores));
        by_class.are_contradictory()
    }

    pub(super) fn without_scores(&self) -> Self {
        Self { classes: self.classes.clone(), ..Self::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.scores[..]) + size_of_val(&self.classes[..])
    }
}
