//! Resolves what is ambiguous only in a file with a single column, where no delimiter marks a line as a row.
//!
//! DuckDB, Polars, PostgreSQL and Spark write a null as an empty line there, and people leave empty lines as spacing.

use memchr::memchr_iter;

use super::form::NO_DELIMITER;
use super::record::RecordBuffer;

/// A sample with more records may be the start of a longer file, so its end shows nothing.
const SHORT_FILE_RECORDS_MAX: usize = 100;

/// What the sampled lines show about the program that wrote them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::source) struct SingleColumn {
    /// An empty line follows every line, so it is not a value.
    pub is_double_spaced: bool,
}

impl SingleColumn {
    pub(super) fn new(text: &[u8], has_quotes: bool, records_before_rows: usize) -> Self {
        let mut buffer = RecordBuffer::default();
        // The number of empty lines after each record.
        let mut gaps = Vec::new();
        let mut next = line_ends(text).len();
        while next < text.len() {
            next += buffer.read(&text[next..], NO_DELIMITER, has_quotes);
            gaps.push(empty_lines_at(text, next));
            next += line_ends(&text[next..]).len();
        }

        let from_header = gaps.get(records_before_rows.saturating_sub(1)..).unwrap_or_default();
        let is_double_spaced = from_header.split_last().is_some_and(|(last, others)| {
            let is_cut = gaps.len() > SHORT_FILE_RECORDS_MAX || !matches!(text.last(), Some(b'\n' | b'\r'));
            others.iter().all(|gap| *gap == 1) && (*last > 0 || is_cut)
        });
        Self { is_double_spaced }
    }
}

/// The line ends with which the text begins.
pub(super) fn line_ends(text: &[u8]) -> &[u8] {
    &text[..text.iter().take_while(|byte| matches!(byte, b'\n' | b'\r')).count()]
}

/// Counts the empty lines at `offset`, which is 0 or follows a byte of a line end. `\r\r\n` is one line end, as Python
/// writes it on Windows.
pub(super) fn empty_lines_at(text: &[u8], offset: usize) -> u64 {
    let ends = line_ends(&text[offset.saturating_sub(1)..]);
    let count = match memchr_iter(b'\n', ends).count() {
        0 => ends.len(),
        count => count,
    };
    count.saturating_sub(usize::from(offset > 0)) as u64
}
