//! Detects columns that would feed an input although no name says so: a matrix in the order of the table, or a column
//! in the place of one that the table lacks.

use starling_strings::shell_word;
use starling_tensors::table_cells::row_axes;

use super::plan::{InputColumns, listed, similar_names};
use crate::RowsError;
use crate::model::{ColumnSpec, Element};

/// Above this number of columns, the `map` of a job is too long for a stored message.
const MAPPED_IN_MESSAGE_MAX: usize = 40;

/// Names of inputs that say nothing about their column. So does any name with `input` in it, such as `float_input`.
const GENERIC_NAMES: [&str; 12] = [
    "",
    "x",
    "args",
    "data",
    "features",
    "rows",
    "instances",
    "tensor",
    "text",
    "texts",
    "sentences",
    "documents",
];

/// The stems of numbered columns, such as `column_1` in a file without a header, `f0` in XGBoost and `V1` in R.
const POSITION_STEMS: [&str; 5] = ["column", "col", "feature", "f", "v"];

/// Columns that would feed an input only because they remain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnGuess {
    input: ColumnSpec,
    columns: Vec<String>,
}

impl ColumnGuess {
    /// `None` for columns whose names are only their positions, and for a single column that feeds an input without a
    /// meaningful name. If no further columns remain (`has_others`), it is enough that either name says nothing.
    pub(super) fn new(input: &ColumnSpec, feed: &InputColumns, has_others: bool) -> Option<Self> {
        let InputColumns::Columns(columns) = feed else {
            let is_scalar = row_axes(&input.shape).iter().all(|length| *length == 1);
            let name = feature_name(input);
            let has_nameless_side = is_nameless(name) || feed.columns().iter().all(|it| is_nameless(it));
            let is_guess = is_scalar && !is_generic(name) && (has_others || !has_nameless_side);
            return is_guess.then(|| Self { input: input.clone(), columns: feed.columns().to_vec() });
        };
        let is_feature =
            |name: &String| similar_names(name, input.column_names.iter().map(String::as_str)).is_some();
        let is_positional = are_positions(columns) && !columns.iter().any(is_feature);
        (!is_positional).then(|| Self { input: input.clone(), columns: columns.clone() })
    }

    /// The problem, without any name from the table.
    pub fn description(&self) -> String {
        match self.columns[..] {
            [_] => format!("no column is called '{}', which the model reads", feature_name(&self.input)),
            _ => format!("cannot determine in which order the columns feed the input '{}'", self.input.name),
        }
    }

    /// The error of a command.
    pub fn refusal(&self) -> RowsError {
        let description = self.description();
        let map = format!("{}={}", self.columns.join(","), self.input.name);
        let map = shell_word(&map);
        if let [column] = &self.columns[..] {
            let advice = format!("{description}. If '{column}' has those values, add --map {map}");
            return RowsError::quoting(&description, advice);
        }

        let cause = if self.input.column_names.is_empty() {
            "the model does not name its features, as `--columns` at the push would".to_owned()
        } else {
            format!(
                "the model calls its features {}",
                listed(self.input.column_names.iter().map(String::as_str))
            )
        };
        RowsError::quoting(
            &description,
            format!(
                "{description}, because {cause}. If the table has them in the order of the training, add --map {map}"
            ),
        )
    }

    /// What to add to a job. The names of text columns may be the data of a file without a header, so it has none.
    pub fn advice_for_job(&self) -> String {
        if self.columns.len() > MAPPED_IN_MESSAGE_MAX || self.input.element == Element::Bytes {
            return "name the columns in the job's `map`; `starling run --dry-run` prints the table's columns"
                .to_owned();
        }
        let map = serde_json::json!({ &self.input.name: self.columns });
        match &self.columns[..] {
            [column] => format!("if '{column}' has those values, add `map: {map}` to the job"),
            _ => format!("if the table has them in the order of the training, add `map: {map}` to the job"),
        }
    }
}

/// The feature name of an input with one value.
fn feature_name(input: &ColumnSpec) -> &str {
    input.column_names.first().unwrap_or(&input.name)
}

fn is_generic(name: &str) -> bool {
    let name = name.to_lowercase();
    name.contains("input") || GENERIC_NAMES.contains(&name.trim_matches(|sign: char| !sign.is_alphabetic()))
}

/// Whether the name is generic, or only a position.
fn is_nameless(name: &str) -> bool {
    let stem = name.trim_end_matches(|sign: char| sign.is_ascii_digit());
    let is_numbered = stem.len() < name.len();
    let stem = stem.trim_end_matches(['_', ' ']).to_lowercase();
    is_generic(name) || is_numbered && POSITION_STEMS.contains(&stem.as_str())
}

/// Whether the names are one stem with consecutive numbers, such as `0,1,2` or `f1,f2`.
fn are_positions(names: &[String]) -> bool {
    fn split(name: &str) -> Option<(&str, u64)> {
        let stem = name.trim_end_matches(|sign: char| sign.is_ascii_digit());
        Some((stem, name[stem.len()..].parse().ok()?))
    }

    names.windows(2).all(|pair| match (split(&pair[0]), split(&pair[1])) {
        (Some((stem, number)), Some((next_stem, next))) => {
            stem == next_stem && next.checked_sub(number) == Some(1)
        }
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_stem_with_consecutive_numbers_is_a_list_of_positions() {
        let are = |names: &str| are_positions(&Vec::from_iter(names.split(',').map(str::to_owned)));
        for names in ["0,1,2", "f0,f1", "column_2,column_3", "x09,x10"] {
            assert!(are(names), "{names}");
        }
        for names in ["f1,f0", "a,b", "a1,b2", "day1,day7", "x,x1", "f1,f10,f2"] {
            assert!(!are(names), "{names}");
        }
    }
}
