//! Detects a matrix that would be filled in the order of a table's columns, which nothing shows to be the model's order.

use starling_strings::shell_word;

use super::plan::{InputColumns, listed, similar_names};
use crate::RowsError;
use crate::model::{ColumnSpec, Element};

/// Above this number of columns, the `map` of a job is too long for a stored message.
const MAPPED_IN_MESSAGE_MAX: usize = 40;

/// Columns that would fill a matrix in the order of their table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableOrder {
    input: ColumnSpec,
    columns: Vec<String>,
}

impl TableOrder {
    /// `None` for a single column, and for columns whose names are only their positions.
    pub(super) fn new(input: &ColumnSpec, feed: &InputColumns) -> Option<Self> {
        let InputColumns::Columns(columns) = feed else { return None };
        let is_feature =
            |name: &String| similar_names(name, input.column_names.iter().map(String::as_str)).is_some();
        let is_positional = are_positions(columns) && !columns.iter().any(is_feature);
        (!is_positional).then(|| Self { input: input.clone(), columns: columns.clone() })
    }

    /// The error of a command.
    pub fn refusal(&self) -> RowsError {
        let name = &self.input.name;
        let description = format!("cannot determine in which order the columns feed the input '{name}'");
        let cause = if self.input.column_names.is_empty() {
            "the model does not name its features, as `--columns` at the push would".to_owned()
        } else {
            format!(
                "the model calls its features {}",
                listed(self.input.column_names.iter().map(String::as_str))
            )
        };
        let map = format!("{}={name}", self.columns.join(","));
        let map = shell_word(&map);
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
            return "list them in the job's `map`; `starling run --dry-run` prints the table's columns"
                .to_owned();
        }
        let map = serde_json::json!({ &self.input.name: self.columns });
        format!("if the table has them in the order of the training, add `map: {map}` to the job")
    }

    pub fn input_name(&self) -> &str {
        &self.input.name
    }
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
