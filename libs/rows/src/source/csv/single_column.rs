//! Resolves what is ambiguous only in a file with a single column, where no delimiter marks a line as a row.
//!
//! DuckDB, Polars, PostgreSQL and Spark write a null as an empty line there, and people leave empty lines as spacing.
//! Rows between two stray quotes look like one value with line breaks.

use memchr::memchr_iter;

use super::form::NO_DELIMITER;
use super::record::RecordBuffer;
use super::rewritten::Style;

/// A sample with more records may be the start of a longer file, so its end shows nothing.
const SHORT_FILE_RECORDS_MAX: usize = 100;

/// What the sampled lines show about the program that wrote them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::source) struct SingleColumn {
    /// An empty line follows every line, so it is not a value.
    pub is_double_spaced: bool,
    /// A value that is not enclosed in quotes contains one. No program that quotes its values writes that.
    has_bare_quotes: bool,
    /// At most one value begins with a quote.
    is_rarely_quoted: bool,
}

impl SingleColumn {
    pub(super) fn new(text: &[u8], style: Style, records_before_rows: usize) -> Self {
        let mut buffer = RecordBuffer::default();
        // The number of empty lines after each record.
        let mut gaps = Vec::new();
        let mut has_bare_quotes = false;
        let mut quoted = 0;
        let mut next = line_ends(text).len();
        while next < text.len() {
            let start = next;
            next += buffer.read(&text[start..], NO_DELIMITER, style.has_quotes);
            if text[start] == b'"' {
                quoted += 1;
            } else if style.is_plain() && gaps.len() >= records_before_rows {
                has_bare_quotes |= text[start..next].contains(&b'"');
            }
            gaps.push(empty_lines_at(text, next));
            next += line_ends(&text[next..]).len();
        }

        let from_header = gaps.get(records_before_rows.saturating_sub(1)..).unwrap_or_default();
        let is_double_spaced = from_header.split_last().is_some_and(|(last, others)| {
            let is_cut = gaps.len() > SHORT_FILE_RECORDS_MAX || !matches!(text.last(), Some(b'\n' | b'\r'));
            others.iter().all(|gap| *gap == 1) && (*last > 0 || is_cut)
        });
        Self { is_double_spaced, has_bare_quotes, is_rarely_quoted: quoted <= 1 }
    }

    /// Whether a record of several lines is really several rows, between two stray quotes. Other rows must show that
    /// the file has no quoting, or the last quote must look like an inch sign in a file that quotes nothing else.
    pub(super) fn joins_rows(self, record: &[u8]) -> bool {
        let record = String::from_utf8_lossy(record);
        let lines: Vec<&str> = record.trim().lines().map(str::trim_end).collect();
        let Some((last, others)) = lines.split_last() else { return false };
        let final_digits = |line: &str| line.bytes().rev().take_while(u8::is_ascii_digit).count();

        // An address may end with a number too, but it has two lines or a postcode. In a list, other lines do as well.
        let ends_with_inches = last.strip_suffix('"').is_some_and(|line| matches!(final_digits(line), 1 | 2))
            && others.len() > 1
            && others.iter().all(|line| !line.is_empty() && final_digits(line) == 0);
        self.has_bare_quotes
            || (self.is_rarely_quoted && record.matches('"').count() == 2 && ends_with_inches)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_rows_are_distinguished_from_a_value_with_line_breaks() {
        for (record, other, expected) in [
            ("\"big sale\nok\ntv 40\"\n", "fine", true),
            ("\"big sale\nso called\"\n", "5\" pipe", true),
            ("\"big sale\nok\ntv 40\"\n", "\"fine, thanks\"", false),
            ("\"Dear Ann\nthanks\nBob\"\n", "fine", false),
            ("\"line 1\nline 2\nline 3\"\n", "fine", false),
            ("\"Ann Lee\nMain Street 12\"\n", "fine", false),
            ("\"Ann Lee\nMain Street\nAustin 78701\"\n", "fine", false),
        ] {
            let column = SingleColumn::new(format!("text\n{record}{other}\n").as_bytes(), Style::PLAIN, 1);
            assert_eq!(column.joins_rows(record.as_bytes()), expected, "{record}{other}");
        }
    }
}
