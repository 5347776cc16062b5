//! JSON: objects on lines, or in a list, as rows.

pub(super) mod key_order;
pub(super) mod keys;
pub(super) mod objects_on_lines;
pub(super) mod reader;
