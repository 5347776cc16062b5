//! Checks the values of a request field that is not a model input, and so has no declared type: a pass-through
//! field, which is copied to the response, or the key of a feature store lookup.

use starling_tensors::json_column::{ColumnError, integer_with_point, string};
use starling_tensors::json_text::{Json, JsonKind};

/// Checks the value of one row.
pub(super) fn check(value: Json<'_>, is_lookup_key: bool) -> Result<(), ColumnError> {
    let (expected, got) = match value.kind() {
        JsonKind::String => return string(value).map(drop),
        JsonKind::Number if is_lookup_key && !value.is_integer() && integer_with_point(value).is_none() => {
            ("a string or an integer", "a number with a fraction, or too many digits")
        }
        JsonKind::Number | JsonKind::Null => return Ok(()),
        other if is_lookup_key => ("a string or an integer", other.describe()),
        JsonKind::Boolean => return Ok(()),
        other => ("a string, a number, a boolean or null", other.describe()),
    };
    Err(ColumnError::Unexpected(expected.to_owned(), got.to_owned()))
}
