//! Protects strings from being run as formulas when a spreadsheet opens the file.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, StringArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use starling_tensors::spreadsheet::{is_formula, marked};

/// Puts an apostrophe before each text that would be a formula. Columns of other types are returned
/// unchanged.
pub(super) fn as_text(column: &ArrayRef) -> ArrayRef {
    let is_text = match column.data_type() {
        DataType::Dictionary(_, values) => values.is_string(),
        other => other.is_string(),
    };
    let Some(texts) = is_text.then(|| cast(column, &DataType::Utf8).ok()).flatten() else {
        return Arc::clone(column);
    };
    let cells = texts.as_string::<i32>();
    if cells.iter().flatten().any(is_formula) {
        Arc::new(cells.iter().map(|text| text.map(marked)).collect::<StringArray>())
    } else {
        texts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_spreadsheet_would_run_is_marked() {
        for (text, expected) in [
            ("=1+1", "'=1+1"),
            ("@SUM(A1)", "'@SUM(A1)"),
            ("-cmd|' /C calc'!A0", "'-cmd|' /C calc'!A0"),
            ("+49 170 123", "+49 170 123"),
            ("-1.5e3", "-1.5e3"),
            ("-", "-"),
            ("a=b", "a=b"),
            ("", ""),
        ] {
            assert_eq!(marked(text), expected);
        }
    }
}
