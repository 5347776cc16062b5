//! The elements of tensors: their types, their raw bytes, missing values, and their JSON.
//!
//! ```text
//! tensor_json, json_column, stored_values, … ─ Scalar ─► TensorBuilder ─► raw bytes ─► elements, json_writer
//! ```

mod builder;
pub mod bytes_elements;
pub mod categories;
pub mod coercion;
mod data_type;
pub mod decimals;
pub mod elements;
pub mod encoding;
pub mod json_column;
pub mod json_records;
mod json_syntax;
pub mod json_text;
pub mod json_writer;
pub mod matrix;
pub mod media;
pub mod missing;
pub mod names;
pub mod nested_json;
pub mod non_finite;
pub mod packed;
pub mod python_json;
pub mod ranks;
pub mod spreadsheet;
pub mod stored_values;
pub mod table_cells;
pub mod tensor_json;

pub use builder::{Contents, EXACT_BELOW, Scalar, TensorBuilder, ValueError, cast};
pub use data_type::DataType;

/// Number of elements of a tensor with this shape; `None` if a length is negative or the number is too large.
pub fn element_count(shape: &[i64]) -> Option<usize> {
    shape.iter().try_fold(1_usize, |count, length| count.checked_mul(usize::try_from(*length).ok()?))
}
