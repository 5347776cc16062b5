//! Reads one target of a classifier that predicts several, such as a multilabel model.
//!
//! A row has several targets if its class output is a list of two or more elements, as many as its score has. Each
//! element of the score is one probability, or a list with one for each class.

use datafusion::arrow::array::{Array, ArrayRef, ListArray, UInt32Array};
use datafusion::arrow::compute::take;
use starling_rows::RowsError;

/// The element at `position`, from 0, of each list. It is null if the list is too short, or if `is_wanted` refuses the row.
pub(super) fn elements(
    lists: &ListArray,
    position: usize,
    is_wanted: impl Fn(usize) -> bool,
) -> Result<ArrayRef, RowsError> {
    let index = |row: usize| {
        let has_element = lists.is_valid(row) && position < lists.value_length(row) as usize;
        (has_element && is_wanted(row)).then(|| lists.value_offsets()[row] as u32 + position as u32)
    };
    Ok(take(lists.values(), &UInt32Array::from_iter((0..lists.len()).map(index)), None)?)
}

/// Whether the output belongs to a single target. Targets with different numbers of classes have such outputs.
pub(super) fn is_of_one_target(output: &str) -> bool {
    output.strip_prefix("probabilities_").is_some_and(|number| number.parse::<i64>().is_ok())
}

/// The name of a target's score, as the setting `score` spells it: `probabilities[2]`, or `probabilities[N]` if no target
/// is chosen. The classes that a version has for the complete output therefore do not apply to it.
pub(super) fn score_name(output: &str, target: Option<usize>) -> String {
    target.map_or_else(|| format!("{output}[N]"), |target| format!("{output}[{}]", target + 1))
}

/// Whether [`score_name`] has given this name to the `target`.
pub(super) fn is_score_of(name: &str, target: Option<usize>) -> bool {
    name.ends_with(&score_name("", target))
}
