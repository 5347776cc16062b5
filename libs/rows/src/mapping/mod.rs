//! Converts columns to tensors, and tensors to columns.

mod categories;
pub mod from_tensors;
mod from_text;
mod needed_keys;
pub mod plan;
mod table_order;
pub mod to_tensors;

pub(crate) use needed_keys::NeededKeys;
pub use plan::{InputColumns, MapOptions, Mapping, UsedColumn};
pub use table_order::TableOrder;
