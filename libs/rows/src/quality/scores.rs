//! Sums up one numeric output against the labels. Whether it holds probabilities, logits or classes shows only
//! once all rows are known, so it is counted in each of these ways.

use starling_statistics::auc::auc;
use starling_statistics::quality::regression;

use super::score_range::{ScoreRange, largest};
use super::{Measurement, by_value};

#[derive(Debug, Default)]
pub(super) struct Scores {
    range: ScoreRange,
    /// The only column that counts, from 0.
    column: Option<usize>,
    /// Names of the output's columns; empty if the model gives none.
    pub classes: Vec<String>,
    /// Rows with finite values, with others, and without any.
    rows: u64,
    non_finite_rows: u64,
    empty_rows: u64,
    /// Number of values in a row that count.
    width: usize,
    right: RightRows,
    /// Prediction minus label, for each row.
    errors: Vec<f64>,
    /// The first and the last value of the newest row.
    newest: (f64, f64),
    /// For each row: its first and last value, and whether it has the same label as the first row.
    kept: Vec<(f64, f64, bool)>,
}

/// Number of rows whose class is right, for each way of reading the values.
#[derive(Debug, Default)]
struct RightRows {
    above_half: u64,
    above_zero: u64,
    as_class: u64,
    largest_by_name: u64,
    largest_by_index: u64,
}

impl Scores {
    pub(super) fn new(name: String, column: Option<usize>) -> Self {
        Self { range: ScoreRange::new(name), column, ..Self::default() }
    }

    pub(super) fn add(&mut self, label: &str, values: &[f64]) {
        let values = self.column.map_or(values, |column| values.get(column..=column).unwrap_or_default());
        let (Some(&first), Some(&last)) = (values.first(), values.last()) else {
            self.empty_rows += 1;
            return;
        };
        if !values.iter().all(|value| value.is_finite()) {
            self.non_finite_rows += 1;
            return;
        }
        self.rows += 1;
        (self.width, self.newest) = (values.len(), (first, last));
        self.range.add(values);
        let truth = label.parse().unwrap_or(f64::NAN);
        let is_positive = self.scored_class().map_or(truth == 1.0, |class| class == label);
        let largest = largest(values);
        self.right.above_half += u64::from((last >= 0.5) == is_positive);
        self.right.above_zero += u64::from((last > 0.0) == is_positive);
        self.right.as_class += u64::from(last == truth);
        self.right.largest_by_name +=
            u64::from(self.classes.get(largest).is_some_and(|class| class == label));
        self.right.largest_by_index += u64::from(largest as f64 == truth);
    }

    /// Keeps the newest row for the AUC.
    pub(super) fn keep_last(&mut self, has_first_label: bool) {
        self.kept.push((self.newest.0, self.newest.1, has_first_label));
    }

    /// Keeps the newest row for RMSE and MAE.
    pub(super) fn keep_error(&mut self, label: &str) {
        self.errors.push(self.newest.1 - label.parse().unwrap_or(f64::NAN));
    }

    pub(super) fn require_finite(&self) -> Result<(), String> {
        match self.non_finite_rows {
            0 => Ok(()),
            rows => Err(format!(
                "'{}' is NaN or infinite in {rows} of {} rows",
                self.range.name,
                rows + self.rows
            )),
        }
    }

    /// `first` is the label of the first row.
    pub(super) fn auc(&self, first: &str, second: &str) -> Result<Measurement, String> {
        self.require_numbers()?;
        if self.width > 2 {
            return Err(self.choose_a_column());
        }
        let named = self.scored_class().filter(|class| [first, second].contains(class));
        // Otherwise, high scores stand for the label that sorts last, as in scikit-learn.
        let positive = named.unwrap_or_else(|| if by_value(first, second).is_gt() { first } else { second });
        let is_difference = self.width == 2 && !self.range.are_probabilities();
        let ranked = self.kept.iter().map(|&(first_value, last_value, has_first_label)| {
            let score = if is_difference { last_value - first_value } else { last_value };
            (score, has_first_label == (positive == first))
        });
        let value = auc(ranked.collect()).ok_or("all labels are the same")?;
        let mut notes = Vec::new();
        if self.are_classes() {
            notes.push(format!(
                "'{}' is a class and not a probability, so the AUC is that of a single threshold",
                self.range.name
            ));
        } else if !self.range.are_probabilities() {
            let by = if is_difference { "the difference of its two columns" } else { "this score" };
            notes.push(format!("{}, so the rows are ranked by {by}", self.range.no_probability()));
        }
        // Scores of the other class look like those of a very bad model.
        if named.is_none() && positive.parse::<f64>().is_err() {
            notes.push(format!("high scores have to mean '{positive}'"));
        }
        Ok(Measurement { value, notes })
    }

    pub(super) fn accuracy(&self, labels: &[String]) -> Result<Measurement, String> {
        self.require_numbers()?;
        let is_named = labels.iter().any(|label| self.classes.contains(label));
        let is_index = |label: &String| label.parse().is_ok_and(|index: usize| index < self.width.max(2));
        let is_binary = self.width == 1 && self.scored_class().is_some() && is_named;
        let is_indexed = labels.iter().all(is_index) && (self.width > 1 || self.scored_class().is_none());
        let unless_probabilities = |way: &str| {
            (!self.range.are_probabilities()).then(|| format!("{}, so {way}", self.range.no_probability()))
        };
        let (right, note) = match self.width {
            1 if self.are_classes() && self.column.is_none() => (self.right.as_class, None),
            2.. if is_named => {
                (self.right.largest_by_name, unless_probabilities("its largest column is the class"))
            }
            _ if !is_binary && !is_indexed => {
                let gives = if self.range.are_probabilities() { "probabilities" } else { "scores" };
                return Err(format!("the model gives {gives}, and does not say of which classes"));
            }
            2.. => (self.right.largest_by_index, unless_probabilities("its largest column is the class")),
            _ if self.range.are_probabilities() => (self.right.above_half, None),
            _ if self.range.are_logits() => {
                (self.right.above_zero, unless_probabilities("it is read as a logit and cut at 0"))
            }
            _ => {
                return Err(format!(
                    "{}, and no threshold for it is known; --score names another output",
                    self.range.no_probability()
                ));
            }
        };
        Ok(Measurement { value: right as f64 / self.rows as f64, notes: note.into_iter().collect() })
    }

    pub(super) fn rmse(&self) -> Result<Measurement, String> {
        self.error(regression::rmse(&self.errors))
    }

    pub(super) fn mae(&self) -> Result<Measurement, String> {
        self.error(regression::mae(&self.errors))
    }

    fn error(&self, value: f64) -> Result<Measurement, String> {
        self.require_numbers()?;
        let notes = match self.width {
            1 => Vec::new(),
            2 if self.range.are_probabilities() => {
                vec![format!("the prediction is the second probability of '{}'", self.range.name)]
            }
            _ => return Err(self.choose_a_column()),
        };
        if value.is_finite() {
            Ok(Measurement { value, notes })
        } else {
            Err("not all labels are numbers".to_owned())
        }
    }

    fn require_numbers(&self) -> Result<(), String> {
        match (self.empty_rows, self.column) {
            (0, _) => Ok(()),
            (_, Some(column)) => Err(format!("'{}' has no column {}", self.range.name, column + 1)),
            (_, None) => Err("the model does not give each row a probability or another number".to_owned()),
        }
    }

    /// The class that high values stand for, if the model names it.
    fn scored_class(&self) -> Option<&str> {
        let class = self.column.map_or_else(|| self.classes.last(), |column| self.classes.get(column));
        class.filter(|_| self.classes.len() > 1).map(String::as_str)
    }

    fn are_classes(&self) -> bool {
        self.width == 1 && self.range.are_classes()
    }

    fn choose_a_column(&self) -> String {
        let (name, width) = (&self.range.name, self.width);
        format!("'{name}' has {width} columns; name one with --score '{name}[N]', counted from 1")
    }
}
