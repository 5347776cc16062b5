//! Sums up one numeric output against the labels. Whether it holds probabilities, logits or classes shows only
//! once all rows are known, so it is counted in each of these ways.

use starling_statistics::auc::auc;

use super::Measurement;

/// The probabilities of a row may miss a sum of 1 by this much, which allows for half precision.
const SUM_TOLERANCE: f64 = 1e-2;

#[derive(Debug, Default)]
pub(super) struct Scores {
    /// Name of the output.
    name: String,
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
    /// The smallest and the largest value.
    range: Option<(f64, f64)>,
    has_fractions: bool,
    has_other_sums: bool,
    right: RightRows,
    squares: f64,
    distances: f64,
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
        Self { name, column, ..Self::default() }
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
        for &value in values {
            let (low, high) = self.range.unwrap_or((value, value));
            self.range = Some((low.min(value), high.max(value)));
            self.has_fractions |= value.fract() != 0.0;
        }
        self.has_other_sums |= values.len() > 1 && (values.iter().sum::<f64>() - 1.0).abs() > SUM_TOLERANCE;
        let truth = label.parse().unwrap_or(f64::NAN);
        let is_positive = self.scored_class().map_or(truth == 1.0, |class| class == label);
        // Of equal values the first wins, as in NumPy.
        let largest = values.iter().enumerate().rev().max_by(|(_, one), (_, other)| one.total_cmp(other));
        let largest = largest.map_or(0, |(index, _)| index);
        self.right.above_half += u64::from((last >= 0.5) == is_positive);
        self.right.above_zero += u64::from((last > 0.0) == is_positive);
        self.right.as_class += u64::from(last == truth);
        self.right.largest_by_name +=
            u64::from(self.classes.get(largest).is_some_and(|class| class == label));
        self.right.largest_by_index += u64::from(largest as f64 == truth);
        self.squares += (last - truth).powi(2);
        self.distances += (last - truth).abs();
    }

    /// Keeps the newest row for the AUC.
    pub(super) fn keep_last(&mut self, has_first_label: bool) {
        self.kept.push((self.newest.0, self.newest.1, has_first_label));
    }

    pub(super) fn require_finite(&self) -> Result<(), String> {
        match self.non_finite_rows {
            0 => Ok(()),
            rows => Err(format!("'{}' is NaN or infinite in {rows} of {} rows", self.name, rows + self.rows)),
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
        let positive = named.unwrap_or_else(|| if is_later(first, second) { first } else { second });
        let is_difference = self.width == 2 && !self.are_probabilities();
        let ranked = self.kept.iter().map(|&(first_value, last_value, has_first_label)| {
            let score = if is_difference { last_value - first_value } else { last_value };
            (score, has_first_label == (positive == first))
        });
        let value = auc(ranked.collect()).ok_or("all labels are the same")?;
        let mut notes = Vec::new();
        if self.are_classes() {
            notes.push(format!(
                "'{}' is a class and not a probability, so the AUC is that of a single threshold",
                self.name
            ));
        } else if !self.are_probabilities() {
            let by = if is_difference { "the difference of its two columns" } else { "this score" };
            notes.push(format!("{}, so the rows are ranked by {by}", self.no_probability()));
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
        let has_negatives = self.range.is_some_and(|(low, _)| low < 0.0);
        let unless_probabilities =
            |way: &str| (!self.are_probabilities()).then(|| format!("{}, so {way}", self.no_probability()));
        let (right, note) = match self.width {
            1 if self.are_classes() && self.column.is_none() => (self.right.as_class, None),
            2.. if is_named => {
                (self.right.largest_by_name, unless_probabilities("its largest column is the class"))
            }
            _ if !is_binary && !is_indexed => {
                let gives = if self.are_probabilities() { "probabilities" } else { "scores" };
                return Err(format!("the model gives {gives}, and does not say of which classes"));
            }
            2.. => (self.right.largest_by_index, unless_probabilities("its largest column is the class")),
            _ if self.are_probabilities() => (self.right.above_half, None),
            _ if has_negatives || self.is_named_logit() => {
                (self.right.above_zero, unless_probabilities("it is read as a logit and cut at 0"))
            }
            _ => {
                return Err(format!(
                    "{}, and no threshold for it is known; --score names another output",
                    self.no_probability()
                ));
            }
        };
        Ok(Measurement { value: right as f64 / self.rows as f64, notes: note.into_iter().collect() })
    }

    pub(super) fn rmse(&self) -> Result<Measurement, String> {
        self.error((self.squares / self.rows as f64).sqrt())
    }

    pub(super) fn mae(&self) -> Result<Measurement, String> {
        self.error(self.distances / self.rows as f64)
    }

    fn error(&self, value: f64) -> Result<Measurement, String> {
        self.require_numbers()?;
        let notes = match self.width {
            1 => Vec::new(),
            2 if self.are_probabilities() => {
                vec![format!("the prediction is the second probability of '{}'", self.name)]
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
            (_, Some(column)) => Err(format!("'{}' has no column {}", self.name, column + 1)),
            (_, None) => Err("the model does not give each row a probability or another number".to_owned()),
        }
    }

    /// The class that high values stand for, if the model names it.
    fn scored_class(&self) -> Option<&str> {
        let class = self.column.map_or_else(|| self.classes.last(), |column| self.classes.get(column));
        class.filter(|_| self.classes.len() > 1).map(String::as_str)
    }

    fn is_named_logit(&self) -> bool {
        self.name.to_lowercase().contains("logit")
    }

    fn are_probabilities(&self) -> bool {
        let is_within = self.range.is_some_and(|(low, high)| low >= 0.0 && high <= 1.0 + SUM_TOLERANCE);
        is_within && !self.has_other_sums && !self.is_named_logit()
    }

    fn are_classes(&self) -> bool {
        let is_counted = self.range.is_some_and(|range| range.0 >= 0.0 || range == (-1.0, 1.0));
        self.width == 1 && !self.has_fractions && is_counted && !self.is_named_logit()
    }

    fn no_probability(&self) -> String {
        let (low, high) = self.range.unwrap_or_default();
        let sums = if self.has_other_sums { ", and its rows do not add up to 1" } else { "" };
        format!("'{}' is not a probability (its values are from {low:.3} to {high:.3}{sums})", self.name)
    }

    fn choose_a_column(&self) -> String {
        let (name, width) = (&self.name, self.width);
        format!("'{name}' has {width} columns; name one with --score '{name}[N]', counted from 1")
    }
}

/// Compares numbers by their value, and other labels as texts.
fn is_later(one: &str, other: &str) -> bool {
    match (one.parse::<f64>(), other.parse::<f64>()) {
        (Ok(one), Ok(other)) => one > other,
        _ => one > other,
    }
}
