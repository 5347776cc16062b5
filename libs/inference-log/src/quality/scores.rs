//! Collects one numeric output of a model while it scores a labelled table. Only the complete set of rows shows
//! whether the output holds probabilities, logits or classes.

use super::score_range::{ScoreRange, largest};

/// Maximum number of values that are kept. That allows two per row at the row limit.
const VALUES_MAX: usize = 1 << 25;

#[derive(Debug, Default)]
pub(super) struct Scores {
    pub range: ScoreRange,
    /// The only column that counts, from 0.
    pub column: Option<usize>,
    /// Names of the output's columns; empty if the model gives none.
    pub classes: Vec<String>,
    /// Numbers of rows with finite values, with non-finite values, and without values.
    rows: u64,
    non_finite_rows: u64,
    empty_rows: u64,
    /// Number of values in a row that count.
    pub width: usize,
    pub right: CorrectRowCounts,
    values: Vec<f64>,
}

/// The number of correctly predicted rows, for each way of reading the output as a class.
#[derive(Debug, Default)]
pub(super) struct CorrectRowCounts {
    /// The row's only value equals the label.
    pub as_class: u64,
    /// The name of the column with the largest value equals the label.
    pub largest_by_name: u64,
    /// The index of that column equals the label.
    pub largest_by_index: u64,
}

impl Scores {
    pub(super) fn new(name: String, column: Option<usize>) -> Self {
        Self { range: ScoreRange::new(name), column, ..Self::default() }
    }

    pub(super) fn add(&mut self, label: &str, values: &[f64]) {
        let values = self.column.map_or(values, |column| values.get(column..=column).unwrap_or_default());
        if values.is_empty() {
            self.empty_rows += 1;
            return;
        }
        if !values.iter().all(|value| value.is_finite()) {
            self.non_finite_rows += 1;
            return;
        }
        self.rows += 1;
        self.width = values.len();
        self.range.add(values);
        if self.values.len() + values.len() <= VALUES_MAX {
            self.values.extend_from_slice(values);
        }
        let truth = label.parse().unwrap_or(f64::NAN);
        let largest = largest(values);
        self.right.as_class += u64::from(values == [truth]);
        self.right.largest_by_name +=
            u64::from(self.classes.get(largest).is_some_and(|class| class == label));
        self.right.largest_by_index += u64::from(largest as f64 == truth);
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

    pub(super) fn require_numbers(&self) -> Result<(), String> {
        match (self.empty_rows, self.column) {
            (0, _) => Ok(()),
            (_, Some(column)) => Err(format!("'{}' has no column {}", self.range.name, column + 1)),
            (_, None) => Err("the model does not give each row a probability or another number".to_owned()),
        }
    }

    /// The values of each row; `None` if they were too many to keep.
    pub(super) fn rows(&self) -> Option<impl Iterator<Item = &[f64]>> {
        (self.values.len() == self.rows as usize * self.width).then(|| self.values.chunks(self.width.max(1)))
    }

    /// The class that high values represent, if the model names it.
    pub(super) fn scored_class(&self) -> Option<&str> {
        let class = self.column.map_or_else(|| self.classes.last(), |column| self.classes.get(column));
        if self.classes.len() > 1 { class.map(String::as_str) } else { None }
    }

    /// Whether a user or the version has picked the score of one class.
    pub(super) fn is_of_one_class(&self) -> bool {
        self.column.is_some()
            || matches!(&self.classes[..], [other, class] if other.strip_prefix("not ") == Some(class))
    }

    pub(super) fn are_classes(&self) -> bool {
        self.width == 1 && self.range.are_classes()
    }

    pub(super) fn choose_a_column(&self) -> String {
        let name = &self.range.name;
        format!("'{name}' has {} columns; name one with --score '{name}[N]', counted from 1", self.width)
    }
}
