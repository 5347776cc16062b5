//! Measures how good a model's predictions are on rows with a ground truth label. This file does it for a
//! table that is scored now, and [`logged`] for the inference log.

pub mod logged;
mod measuring;
mod score_range;
mod scores;
mod single_score;
mod targets;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use indexmap::IndexSet;
use starling_rows::RowsError;
use starling_rows::compare::numbers;
use starling_rows::model::{MapOutputs, RowModel, Tensor};
use starling_rows::scoring::RowReceiver;
use starling_rows::typing::is_missing;

use self::scores::Scores;
use self::single_score::ScoresByClass;

/// Maximum number of rows with a label, because the score of each is kept.
const ROWS_MAX: u64 = 10_000_000;
/// Maximum number of distinct labels that are tracked.
const LABELS_MAX: usize = 1_000;

/// The value of a measure.
#[derive(Debug, Clone, PartialEq)]
pub struct Measurement {
    pub value: f64,
    /// Notes on how the outputs were read, such as that a score is not a probability.
    pub notes: Vec<String>,
}

/// The index of an output and, if only one of its columns is measured, the index of that column.
pub type OutputSelection = (usize, Option<usize>);

/// The outputs that the measures read.
#[derive(Debug, Clone, Copy, Default)]
pub struct MeasuredOutputs {
    /// The predicted class, for accuracy.
    pub class: Option<usize>,
    /// A classifier's score, for AUC, and for accuracy if there is no class.
    pub score: Option<OutputSelection>,
    /// The predicted number, for RMSE and MAE.
    pub number: Option<OutputSelection>,
    /// For a classifier with several targets, the element of each of these outputs that is measured, from 0.
    pub target: Option<usize>,
}

/// The classes of each output, as the model's first result names them.
type ClassNames = Arc<OnceLock<Vec<Vec<String>>>>;

/// Moves the class names of the outputs into `classes`, so that an output is not split into a column per class.
fn one_column_per_output(model: Arc<dyn RowModel>, classes: ClassNames) -> Arc<dyn RowModel> {
    Arc::new(MapOutputs(model, move |outputs: Vec<Tensor>| {
        let names = |output: &Tensor| {
            output.classes.iter().flat_map(|all| all.iter()).map(|one| plain(one)).collect()
        };
        classes.get_or_init(|| outputs.iter().map(names).collect());
        outputs.into_iter().map(|output| Tensor { classes: None, ..output }).collect()
    }))
}

/// Collects predictions together with their labels. The label is the first column of a batch, and the outputs
/// are the last.
#[derive(Debug, Default)]
pub struct ScoreCollector {
    /// Number of rows with a label.
    pub rows: u64,
    /// Number of rows without one, which are skipped.
    pub unlabelled: u64,
    /// The words that were treated as a missing label, such as `None`.
    pub skipped_words: BTreeSet<String>,
    /// Whether the model predicts -1 for an anomaly and 1 for a normal row.
    pub is_detector: bool,
    outputs: MeasuredOutputs,
    output_names: Vec<String>,
    class_names: ClassNames,
    /// The classes of the score, if they are known beforehand. If only one column of the score is measured,
    /// its class comes last.
    score_classes: Vec<String>,
    positive: Option<String>,
    /// Different labels, at most [`LABELS_MAX`].
    labels: IndexSet<String>,
    table: Vec<LabelledRow>,
    /// Different predicted classes, normalized by [`plain`], with the same limit.
    predicted: IndexSet<String>,
    /// The number of rows whose predicted class equals their label.
    right: u64,
    /// The predicted classes as the model has written them, with the same limit.
    written: BTreeSet<String>,
    /// If the model has no floating-point output, `scores` and `numbers` hold the predicted classes instead.
    scores: Scores,
    numbers: Scores,
    /// The scores by predicted class. Filled only if the model returns a class and a single score for each row.
    by_predicted: ScoresByClass<String>,
}

/// The indexes of a row's label and predicted class; `None` beyond [`LABELS_MAX`].
#[derive(Debug)]
struct LabelledRow {
    label: Option<u16>,
    class: Option<u16>,
    /// The label as a number, or NaN.
    number: f64,
}

impl RowReceiver for ScoreCollector {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        let Some(truth) = rows.columns().first().filter(|truth| !truth.is_empty()) else { return Ok(()) };

        let outputs = &rows.columns()[rows.num_columns().saturating_sub(self.output_names.len())..];
        let measured_part = |output: &ArrayRef| match output.as_list_opt::<i32>().zip(self.outputs.target) {
            Some((lists, target)) => targets::elements(lists, target, |_| true),
            None => Ok(ArrayRef::clone(output)),
        };
        let outputs = outputs.iter().map(measured_part).collect::<Result<Vec<_>, _>>()?;
        let truth = cast(truth, &DataType::Utf8)?;
        let classes = self.outputs.class.and_then(|class| outputs.get(class));
        let classes = classes.filter(|classes| !classes.data_type().is_nested());
        let classes: Option<ArrayRef> = classes.map(|classes| cast(classes, &DataType::Utf8)).transpose()?;
        let values = |choice: Option<OutputSelection>| {
            let values = numbers(outputs.get(choice?.0)?)?;
            values.len().is_multiple_of(rows.num_rows()).then_some(values)
        };
        let scores = values(self.outputs.score);
        let numbers = values(self.outputs.number);
        let names = self.outputs.score.and_then(|(score, _)| self.class_names.get()?.get(score).cloned());
        self.scores.classes = if self.score_classes.is_empty() {
            names.unwrap_or_default()
        } else {
            self.score_classes.clone()
        };
        let class_names = Arc::clone(&self.class_names);

        for class in classes.iter().flat_map(|classes| classes.as_string::<i32>().iter().flatten()) {
            if self.written.len() < LABELS_MAX && !self.written.contains(class) {
                self.written.insert(class.to_owned());
            }
        }

        let is_class_name =
            |label: &String| class_names.get().is_some_and(|all| all.iter().flatten().any(|it| it == label));
        for (row, label) in truth.as_string::<i32>().iter().enumerate() {
            let label = label.map(plain).unwrap_or_default();
            // A word such as `None` means a missing label, unless the model has a class of that name.
            if label.is_empty()
                || is_missing(&label) && !is_class_name(&label) && !self.written.contains(&label)
            {
                self.skipped_words.extend(Some(label).filter(|word| !word.is_empty()));
                self.unlabelled += 1;
                continue;
            }

            let class = classes.as_ref().map(|classes| plain(classes.as_string::<i32>().value(row)));
            let class_number: Vec<f64> = class.iter().filter_map(|class| class.parse().ok()).collect();

            if let Some(class) = &class
                && let Some(scores) = &scores
                && scores.len() == rows.num_rows()
            {
                self.by_predicted.add(class, &scores[row..=row]);
            }

            self.add_label(&label, class.as_deref())?;
            for (all, values) in [(&mut self.scores, &scores), (&mut self.numbers, &numbers)] {
                let row_values = values.as_ref().map_or(&class_number[..], |values| {
                    let width = values.len() / rows.num_rows();
                    &values[row * width..(row + 1) * width]
                });
                all.add(&label, row_values);
            }
        }
        Ok(())
    }
}

impl ScoreCollector {
    /// Returns the model to score the rows with, and the receiver for its results.
    pub fn from_model(model: Arc<dyn RowModel>, outputs: MeasuredOutputs) -> (Arc<dyn RowModel>, Self) {
        let quality = Self::new(model.outputs().iter().map(|output| output.name.clone()).collect(), outputs);
        // With several targets, the model's class names number the targets, so they are ignored.
        let class_names =
            if outputs.target.is_some() { Arc::default() } else { Arc::clone(&quality.class_names) };
        (one_column_per_output(model, class_names), quality)
    }

    /// Names the columns of the score. A single score is that of the last class.
    pub fn set_score_classes(&mut self, classes: &[String]) {
        self.score_classes = classes.iter().map(|class| plain(class)).collect();
    }

    pub fn set_positive(&mut self, class: Option<&str>) {
        self.positive = class.map(plain);
    }

    fn new(output_names: Vec<String>, outputs: MeasuredOutputs) -> Self {
        let scores = |choice: Option<OutputSelection>| {
            let name = choice
                .map(|(output, _)| output)
                .or(outputs.class)
                .and_then(|output| output_names.get(output));
            Scores::new(name.cloned().unwrap_or_default(), choice.and_then(|(_, column)| column))
        };
        Self {
            scores: scores(outputs.score),
            numbers: scores(outputs.number),
            outputs,
            output_names,
            ..Self::default()
        }
    }

    fn add_label(&mut self, label: &str, class: Option<&str>) -> Result<(), RowsError> {
        if self.rows == ROWS_MAX {
            return Err(RowsError::Refused(format!("there are more than {ROWS_MAX} rows with labels")));
        }
        self.rows += 1;
        self.right += u64::from(class == Some(label));
        let index_in = |names: &mut IndexSet<String>, name: &str| {
            // The class whose score is measured gets an index even beyond the limit.
            let is_kept = names.len() < LABELS_MAX || self.scores.scored_class() == Some(name);
            let index =
                names.get_index_of(name).or_else(|| is_kept.then(|| names.insert_full(name.to_owned()).0));
            index.map(|index| index as u16)
        };
        self.table.push(LabelledRow {
            label: index_in(&mut self.labels, label),
            class: class.and_then(|class| index_in(&mut self.predicted, class)),
            number: label.parse().unwrap_or(f64::NAN),
        });
        Ok(())
    }
}

/// Normalizes a label: `1`, `1.0` and `true` are the same.
fn plain(label: &str) -> String {
    match label.trim() {
        "true" | "True" => "1".to_owned(),
        "false" | "False" => "0".to_owned(),
        text => text.parse().map_or_else(|_| text.to_owned(), |number: f64| number.to_string()),
    }
}

const EQUAL_NUMBERS: &str = "the model has classes that are equal as numbers, such as 1.1 and 1.10, and labels cannot be matched with them; put a letter before the names of the classes";

/// Whether two classes spell the same number. Labels are matched by numeric value, so these would count as one.
fn have_equal_numbers<'a>(classes: impl Iterator<Item = &'a str>) -> bool {
    let numbers = BTreeSet::from_iter(classes.map(str::trim).filter(|class| class.parse::<f64>().is_ok()));
    BTreeSet::from_iter(numbers.iter().copied().map(plain)).len() < numbers.len()
}

/// Compares numbers by their value, and other labels as strings.
fn by_value(one: &str, other: &str) -> Ordering {
    match (one.parse::<f64>(), other.parse::<f64>()) {
        (Ok(one), Ok(other)) => one.total_cmp(&other),
        (Ok(_), Err(_)) => Ordering::Less,
        (Err(_), Ok(_)) => Ordering::Greater,
        (Err(_), Err(_)) => one.cmp(other),
    }
}

#[cfg(test)]
mod tests;
