//! Recognises how a CSV file was written, and reads its rows.
//!
//! ```text
//! the user's options (form) ─┐
//! the first lines ───────────┴► delimiter (layout), header (preamble), number formats (decimal_mark) ► dialect
//!
//! text ──► blocks ──► rows of each block (reader), on all cores
//! ```

mod blocks;
mod decimal_mark;
mod dialect;
mod ending;
mod form;
mod header;
mod layout;
mod lone_quotes;
mod preamble;
mod reader;
mod record;
mod rewritten;
mod single_column;
mod text_lines;

pub(super) use self::blocks::{Block, CsvBlocks};
pub(super) use self::decimal_mark::only as agreed_mark;
pub(super) use self::dialect::CsvDialect;
pub(super) use self::ending::cut_ending;
pub use self::form::CsvFormatOptions;
pub(crate) use self::header::distinct as distinct_names;
pub(super) use self::reader::{ColumnSelection, CsvReader};
