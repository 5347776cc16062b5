//! Compares the strings of a column with the categories of the input that it feeds.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, BinaryArray};
use datafusion::arrow::datatypes::Field;

use crate::column::cells_of;
use crate::model::ColumnSpec;

/// Replaces the cells of a CSV file or a workbook by the categories that they match. Returns the number of
/// strings that the model still does not know. `texts` have no nulls.
pub(super) fn resolve(texts: &mut ArrayRef, field: &Field, input: &ColumnSpec) -> u64 {
    let (Some(known), Some(given)) = (&input.categories, texts.as_binary_opt::<i32>()) else { return 0 };
    let count =
        |texts: &BinaryArray| texts.iter().flatten().filter(|text| known.is_unknown(text)).count() as u64;
    match (count(given), cells_of(field)) {
        (1.., Some(cells)) => {
            let resolved: Vec<&[u8]> =
                given.iter().flatten().map(|cell| known.resolve(cell, cells, input.takes_gaps)).collect();
            *texts = Arc::new(BinaryArray::from_vec(resolved));
            count(texts.as_binary())
        }
        (unknown, _) => unknown,
    }
}
