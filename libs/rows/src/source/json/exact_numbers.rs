//! Finds the numbers in JSON lists and objects that the type inferred from the sample would change.

use std::slice;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type};

use crate::typing::{may_be_rounded, number};

/// The same lists and objects, with text in place of numbers.
pub(in crate::source) fn as_text(data_type: &DataType) -> DataType {
    let field = |field: &FieldRef| Arc::new(Field::new(field.name(), as_text(field.data_type()), true));
    match data_type {
        DataType::Int64 | DataType::Float64 => DataType::Utf8,
        DataType::List(item) => DataType::List(field(item)),
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(field).collect()),
        other => other.clone(),
    }
}

/// Whether the text is an integer that a float would round. JavaScript and Go write large floats like integers, with
/// the shortest digits and then zeros, and those do not count.
pub(super) fn is_rounded(text: &str) -> bool {
    let is_changed =
        |float: f64| may_be_rounded(float) && text != float.to_string() && text != format!("{float:.0}");
    !text.contains(['.', 'e', 'E']) && number(text).is_some_and(is_changed)
}

/// A quick test, so that most columns need not be decoded again for [`first_changed`].
pub(super) fn may_be_changed(column: &ArrayRef) -> bool {
    leaves(column).into_iter().any(|leaf| match leaf.as_primitive_opt::<Float64Type>() {
        Some(floats) => floats.values().iter().copied().any(may_be_rounded),
        None => leaf.data_type().is_integer(),
    })
}

/// Compares a column with the same values decoded [`as_text`].
pub(super) fn first_changed<'a>(column: &ArrayRef, written: &'a ArrayRef) -> Option<&'a str> {
    leaves(column).into_iter().zip(leaves(written)).find_map(|(leaf, written)| {
        let mut texts = written.as_string_opt::<i32>()?.iter().flatten();
        match leaf.data_type() {
            DataType::Float64 => texts.find(|text| is_rounded(text)),
            DataType::Int64 => texts.find(|text| number(text).is_some_and(|float| float.fract() != 0.0)),
            _ => None,
        }
    })
}

/// The arrays of single values within a column.
fn leaves(column: &ArrayRef) -> Vec<&ArrayRef> {
    let children = match column.data_type() {
        DataType::List(_) => slice::from_ref(column.as_list::<i32>().values()),
        DataType::Struct(_) => column.as_struct().columns(),
        _ => return vec![column],
    };
    children.iter().flat_map(leaves).collect()
}
