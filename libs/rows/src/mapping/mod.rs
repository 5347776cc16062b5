//! Converts columns to tensors, and tensors to columns.

mod categories;
mod column_guess;
pub mod from_tensors;
mod from_text;
mod needed_keys;
pub mod plan;
pub mod to_tensors;

pub use column_guess::ColumnGuess;
pub(crate) use needed_keys::NeededKeys;
pub use plan::{InputColumns, MapOptions, Mapping, UsedColumn};
