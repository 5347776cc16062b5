//! Converts columns to tensors, and tensors to columns.

mod categories;
pub mod from_tensors;
mod from_text;
pub mod plan;
pub mod to_tensors;

pub use plan::{InputColumns, MapOptions, Mapping, UsedColumn};
