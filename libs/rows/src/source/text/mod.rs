//! The common part of CSV and JSON: opening and decoding a text file, and showing its rows as a table.

pub(super) mod columns;
pub(super) mod encoding;
pub(super) mod hidden_columns;
pub(super) mod opened;
#[cfg(test)]
mod round_trip;
pub(super) mod table;
pub(super) mod workbook;
