//! Measures how good a model's answers are on rows of which the truth is known.

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use starling_statistics::auc::auc;

use crate::RowsError;
use crate::compare::numbers;
use crate::model::{Model, RunFailure, Tensor, TensorSpec};
use crate::scoring::Receiver;

/// Most rows with a label, because the score of each is kept.
const ROWS_MAX: u64 = 10_000_000;
/// Most different labels that are told apart.
const LABELS_MAX: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Measure {
    /// Area under the ROC curve, for two classes.
    Auc,
    /// Share of the rows whose class is right.
    Accuracy,
    /// Root of the mean squared error, for numbers.
    Rmse,
    /// Mean absolute error, for numbers.
    Mae,
}

impl Measure {
    /// All measures with their names.
    pub const NAMES: [(&'static str, Self); 4] =
        [("auc", Self::Auc), ("accuracy", Self::Accuracy), ("rmse", Self::Rmse), ("mae", Self::Mae)];

    /// Whether a good model has large values.
    pub fn is_better_if_larger(self) -> bool {
        matches!(self, Self::Auc | Self::Accuracy)
    }
}

/// A model whose outputs have one column each, also where the classes of probabilities are known.
pub struct Plain<M>(pub M);

impl<M: Model> Model for Plain<M> {
    fn inputs(&self) -> &[TensorSpec] {
        self.0.inputs()
    }

    fn outputs(&self) -> &[TensorSpec] {
        self.0.outputs()
    }

    fn takes_many_rows(&self) -> bool {
        self.0.takes_many_rows()
    }

    fn rows_max(&self) -> usize {
        self.0.rows_max()
    }

    fn run_bytes(&self) -> usize {
        self.0.run_bytes()
    }

    fn run(&self, inputs: Vec<Tensor>) -> Result<Vec<Tensor>, RunFailure> {
        let answers = self.0.run(inputs)?.into_iter();
        Ok(answers.map(|answer| Tensor { classes: None, ..answer }).collect())
    }
}

/// Collects the answers of a [`Plain`] model beside the truth, which is the first column.
#[derive(Debug, Default)]
pub struct Quality {
    /// Number of rows with a label.
    pub rows: u64,
    /// Number of rows without one, which are passed over.
    pub unlabelled: u64,
    /// Different labels, at most [`LABELS_MAX`].
    labels: Vec<String>,
    /// Score and place of the label of each row, as long as there are two labels at most.
    scored: Vec<(f64, usize)>,
    right: u64,
    squares: f64,
    distances: f64,
    /// Number of classes that have only a place among the probabilities; 0 if the model names the class.
    nameless_classes: usize,
}

impl Receiver for Quality {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        let Some((truth, answers)) = rows.columns().split_first() else { return Ok(()) };
        let truth = cast(truth, &DataType::Utf8)?;
        let scores = answers.iter().find(|column| is_of_fractions(column.data_type())).and_then(numbers);
        let scores = scores.filter(|scores| scores.len().is_multiple_of(rows.num_rows().max(1)));
        let names_class =
            |column: &&ArrayRef| !column.data_type().is_nested() && !is_of_fractions(column.data_type());
        let classes = answers.iter().find(names_class);
        let classes = classes.map(|classes| cast(classes, &DataType::Utf8)).transpose()?;
        for (row, label) in truth.as_string::<i32>().iter().enumerate() {
            let Some(label) = label.map(plain).filter(|label| label != "NaN") else {
                self.unlabelled += 1;
                continue;
            };
            let of_row = scores.as_ref().map(|scores| {
                let width = scores.len() / rows.num_rows();
                &scores[row * width..(row + 1) * width]
            });
            let class = classes.as_ref().map(|classes| plain(classes.as_string::<i32>().value(row)));
            self.add(&label, of_row.unwrap_or_default(), class)?;
        }
        Ok(())
    }
}

impl Quality {
    /// `scores` are the probabilities of all classes, or a single number.
    fn add(&mut self, label: &str, scores: &[f64], class: Option<String>) -> Result<(), RowsError> {
        if self.rows == ROWS_MAX {
            return Err(RowsError::Refused(format!("there are more than {ROWS_MAX} rows with labels")));
        }
        self.rows += 1;
        let known = self.labels.iter().position(|known| known == label);
        let place = known.unwrap_or(self.labels.len());
        if known.is_none() && self.labels.len() < LABELS_MAX {
            self.labels.push(label.to_owned());
        }
        let named = class.as_ref().and_then(|class| class.parse().ok());
        let score = scores.last().copied().or(named).unwrap_or(f64::NAN);
        if self.labels.len() <= 2 {
            self.scored.push((score, place));
        }
        if class.is_none() {
            self.nameless_classes = scores.len().max(2);
        }
        let class = class.unwrap_or_else(|| likeliest(scores).to_string());
        self.right += u64::from(class == label);
        let error = label.parse().map_or(f64::NAN, |truth: f64| score - truth);
        self.squares += error * error;
        self.distances += error.abs();
        Ok(())
    }

    /// Returns the value of a measure, or the reason why there is none.
    pub fn measure(&self, measure: Measure) -> Result<f64, String> {
        let rows = self.rows as f64;
        if self.rows == 0 {
            return Err("no row has a label".to_owned());
        }
        match measure {
            Measure::Rmse | Measure::Mae if !self.distances.is_finite() => {
                Err("not all labels and answers are numbers".to_owned())
            }
            Measure::Rmse => Ok((self.squares / rows).sqrt()),
            Measure::Mae => Ok(self.distances / rows),
            Measure::Accuracy => {
                let is_place =
                    |label: &String| label.parse().is_ok_and(|place: usize| place < self.nameless_classes);
                match self.nameless_classes > 0 && !self.labels.iter().all(is_place) {
                    true => {
                        Err("the model gives probabilities, and does not say of which classes".to_owned())
                    }
                    false => Ok(self.right as f64 / rows),
                }
            }
            Measure::Auc => self.auc(),
        }
    }

    /// Returns the label that high scores stand for if it is a word: the last of two in order, as in scikit-learn.
    pub fn scored_word(&self) -> Option<&str> {
        let [one, other] = &self.labels[..] else { return None };
        let last = if is_later(one, other) { one } else { other };
        last.parse::<f64>().is_err().then_some(last.as_str())
    }

    fn auc(&self) -> Result<f64, String> {
        let [one, other] = &self.labels[..] else {
            let many = if self.labels.len() == LABELS_MAX { "at least " } else { "" };
            return Err(format!("it takes two different labels, and there are {many}{}", self.labels.len()));
        };
        if self.scored.iter().any(|(score, _)| score.is_nan()) {
            return Err("the model does not give each row a number".to_owned());
        }
        let wanted = usize::from(!is_later(one, other));
        let scored = self.scored.iter().map(|(score, label)| (*score, *label == wanted));
        auc(scored.collect()).ok_or_else(|| "all labels are the same".to_owned())
    }
}

/// Compares numbers by their value, and other labels as texts.
fn is_later(one: &str, other: &str) -> bool {
    match (one.parse::<f64>(), other.parse::<f64>()) {
        (Ok(one), Ok(other)) => one > other,
        _ => one > other,
    }
}

/// Place of the largest probability. A single number is the probability of the second of two classes.
fn likeliest(scores: &[f64]) -> usize {
    let largest = |scores: &[f64]| {
        let all = scores.iter().enumerate();
        all.max_by(|(_, one), (_, other)| one.total_cmp(other)).map_or(0, |(place, _)| place)
    };
    match scores {
        [only] => usize::from(*only >= 0.5),
        all => largest(all),
    }
}

fn is_of_fractions(data_type: &DataType) -> bool {
    match data_type {
        DataType::List(inner) => is_of_fractions(inner.data_type()),
        other => other.is_floating(),
    }
}

/// Writes equal labels alike: `1`, `1.0` and `true` are the same.
fn plain(label: &str) -> String {
    match label.trim() {
        "true" => "1".to_owned(),
        "false" => "0".to_owned(),
        text => text.parse().map_or_else(|_| text.to_owned(), |number: f64| number.to_string()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use datafusion::arrow::array::{
        BooleanArray, Float32Array, Float64Array, Int64Array, ListArray, StringArray,
    };
    use datafusion::arrow::datatypes::Float32Type;

    use super::*;

    /// Each batch has the truth first.
    async fn quality(columns: Vec<ArrayRef>) -> Quality {
        let names = ["truth", "a", "b"].into_iter();
        let mut quality = Quality::default();
        quality.receive(RecordBatch::try_from_iter(names.zip(columns)).unwrap()).await.unwrap();
        quality
    }

    fn probabilities(rows: [[f32; 2]; 4]) -> ArrayRef {
        let rows = rows.map(|row| Some(row.map(Some)));
        Arc::new(ListArray::from_iter_primitive::<Float32Type, _, _>(rows))
    }

    #[tokio::test]
    async fn a_classifier_is_measured_by_its_labels_and_probabilities() {
        let truth = Arc::new(BooleanArray::from(vec![Some(false), Some(false), Some(true), Some(true)]));
        let labels = Arc::new(Int64Array::from(vec![0, 0, 0, 1]));
        let scores = probabilities([[0.9, 0.1], [0.6, 0.4], [0.65, 0.35], [0.2, 0.8]]);
        let measured = quality(vec![truth.clone(), labels, scores.clone()]).await;
        assert_eq!(measured.measure(Measure::Accuracy), Ok(0.75));
        assert_eq!(measured.measure(Measure::Auc), Ok(0.75));
        assert_eq!(quality(vec![truth, scores.clone()]).await.measure(Measure::Accuracy), Ok(0.75));
        let names = Arc::new(StringArray::from(vec!["stays", "stays", "leaves", "leaves"]));
        assert_eq!(measured.scored_word(), None);
        let named = quality(vec![names, scores]).await;
        assert_eq!((named.scored_word(), named.measure(Measure::Auc)), (Some("stays"), Ok(0.25)));
        let refused = named.measure(Measure::Accuracy).unwrap_err();
        assert_eq!(refused, "the model gives probabilities, and does not say of which classes");
    }

    #[tokio::test]
    async fn a_model_of_numbers_is_measured_by_its_errors_and_rows_without_a_label_do_not_count() {
        let truth = Arc::new(Float64Array::from(vec![Some(1.0), Some(2.0), None, Some(4.0)]));
        let answers = Arc::new(Float32Array::from(vec![1.0, 5.0, 9.0, 4.0]));
        let measured = quality(vec![truth, answers]).await;
        assert_eq!((measured.rows, measured.unlabelled), (3, 1));
        assert_eq!(measured.measure(Measure::Mae), Ok(1.0));
        assert_eq!(measured.measure(Measure::Rmse), Ok(3.0_f64.sqrt()));
        let refused = measured.measure(Measure::Auc).unwrap_err();
        assert_eq!(refused, "it takes two different labels, and there are 3");
    }
}
