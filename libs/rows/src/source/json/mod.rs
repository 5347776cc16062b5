//! JSON: objects on lines, or in a list, as rows.

pub(in crate::source) mod absent_keys;
pub(super) mod exact_numbers;
pub(super) mod key_order;
pub(super) mod keys;
pub(super) mod objects_on_lines;
pub(super) mod reader;
