//! Tracks the quotes in CSV data, and detects stray ones, which do not enclose a value. A value that begins with a
//! quote and never closes it would swallow all values up to the next quote, so reading stops with an error
//! that names the line.

use memchr::{memchr, memchr_iter, memchr2, memmem};

use super::dialect::{CsvColumn, CsvDialect};
use crate::typing::{ColumnType, is_missing, is_missing_number};

pub(super) const ADVICE: &str = "--csv quotes=no treats quotes as ordinary characters";

/// State at the end of a text.
pub(super) struct End {
    /// Line of the quote that has begun a value and is not closed yet.
    pub open_quote: Option<u64>,
    /// Line in which the text ends.
    pub line: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Outside,
    /// `line` is where the quotes started. `encloses_separator`: a delimiter or a line end has followed since.
    InQuotes {
        line: u64,
        encloses_separator: bool,
    },
    /// After a quote. The next byte shows whether it has closed the value, or is the first of a doubled pair.
    AtQuote {
        line: u64,
        encloses_separator: bool,
    },
}

/// Tracks the quotes in `text`, which starts with a record at line number `line`. The error is the line of a stray
/// quote, as in `"a,b"c`: the quotes enclose a delimiter or a line end, and the value goes on after they close.
pub(super) fn follow(text: &[u8], delimiter: u8, mut line: u64) -> Result<End, u64> {
    let mut state = State::Outside;
    let mut begin = 0;

    // The offset up to which line ends have been added to `line`.
    let mut counted = 0;
    while let Some(byte) = text.get(begin) {
        match state {
            State::Outside => {
                let Some(quote) = memchr(b'"', &text[begin..]).map(|offset| begin + offset) else { break };
                let before = if quote == 0 { b'\n' } else { text[quote - 1] };
                if before == delimiter || matches!(before, b'\n' | b'\r') {
                    line += memchr_iter(b'\n', &text[counted..quote]).count() as u64;
                    counted = quote;
                    state = State::InQuotes { line, encloses_separator: false };
                }
                begin = quote + 1;
            }
            State::InQuotes { line, encloses_separator } => {
                let end = memchr(b'"', &text[begin..]).map_or(text.len(), |offset| begin + offset);
                let encloses_separator =
                    encloses_separator || memchr2(delimiter, b'\n', &text[begin..end]).is_some();
                state = if end < text.len() {
                    State::AtQuote { line, encloses_separator }
                } else {
                    State::InQuotes { line, encloses_separator }
                };
                begin = end + 1;
            }
            State::AtQuote { line, encloses_separator } => {
                state = match byte {
                    b'"' => State::InQuotes { line, encloses_separator },
                    b'\n' | b'\r' => State::Outside,
                    byte if *byte == delimiter => State::Outside,
                    _ if encloses_separator => return Err(line),
                    _ => State::Outside,
                };
                // Only one byte is consumed: a quote after a delimiter begins the next value.
                begin += 1;
            }
        }
    }

    line += memchr_iter(b'\n', &text[counted..]).count() as u64;
    let open_quote = match state {
        State::InQuotes { line, .. } => Some(line),
        State::Outside | State::AtQuote { .. } => None,
    };
    Ok(End { open_quote, line })
}

/// Whether the lines have a stray quote.
pub(super) fn has_lone_quotes(lines: &str, delimiter: u8) -> bool {
    follow(lines.as_bytes(), delimiter, 1).is_err()
}

/// Whether a record of several lines is really several rows, between two stray quotes. Each line must be a complete row.
/// Prose can have the right number of commas by chance, so there must be more evidence: numbers in their columns, tabs,
/// or no space after any delimiter.
pub(super) fn joins_rows(record: &[u8], dialect: &CsvDialect) -> bool {
    if let Some(column) = dialect.single_column {
        return column.joins_rows(record);
    }

    let is_numeric = |column: &CsvColumn| matches!(column.kind, ColumnType::Integer | ColumnType::Number);
    let fits = |cell: &str, column: &CsvColumn| {
        !is_numeric(column)
            || is_missing(cell)
            || is_missing_number(cell)
            || column.format.for_parsing(cell).trim().parse::<f64>().is_ok()
    };

    let width = dialect.columns.len();
    let mut first_cells: Vec<&[u8]> = Vec::new();
    for line in record.split(|byte| matches!(byte, b'\n' | b'\r')).filter(|line| !line.is_empty()) {
        if memchr_iter(dialect.delimiter, line).count() + 1 != width {
            return false;
        }
        let text = String::from_utf8_lossy(line);
        if !text
            .split(char::from(dialect.delimiter))
            .zip(&dialect.columns)
            .all(|(cell, column)| fits(cell, column))
        {
            return false;
        }
        first_cells.extend(line.split(|byte| *byte == dialect.delimiter).next());
    }

    // With more quotes, the delimiters may be inside other values, such as `"4,5"`.
    let is_unlike_prose =
        memchr_iter(b'"', record).count() == 2 && memmem::find(record, &[dialect.delimiter, b' ']).is_none();
    let enclosed_delimiters = first_cells.len().saturating_sub(1) * width.saturating_sub(1);
    match enclosed_delimiters {
        0 => false,
        // A single delimiter is weak evidence, as in an address whose second line is `12, Main Street`.
        1 => is_unlike_prose && are_similar_ids(&first_cells),
        _ => is_unlike_prose || dialect.delimiter == b'\t' || dialect.columns.iter().any(is_numeric),
    }
}

/// Whether all cells have the same length and a digit, as `a17` and `a18` do.
fn are_similar_ids(cells: &[&[u8]]) -> bool {
    cells.iter().all(|cell| cell.len() == cells[0].len() && cell.iter().any(u8::is_ascii_digit))
}

#[cfg(test)]
mod tests {
    use super::super::CsvFormatOptions;
    use super::*;

    #[test]
    fn only_lines_that_are_complete_rows_are_joined_rows() {
        let dialect = CsvDialect::new("id,text\n1,a\n2,b\n", &[], &CsvFormatOptions::default()).unwrap();
        for (record, expected) in [
            ("1,\"big sale\r\n2,ok\r\n3,tv 40\"\r", true),
            ("1,\"Ann Lee\n12, Main Street\"\n", false),
            ("1,\"Ann Lee\nMain Street, 12\nAustin, TX\"\n", false),
            ("1,\"id,text\n2,a\n3,b\"\n", false),
        ] {
            assert_eq!(joins_rows(record.as_bytes(), &dialect), expected, "{record}");
        }
    }

    #[test]
    fn rows_of_strings_are_distinguished_from_prose() {
        let dialect =
            CsvDialect::new("id,text\na1,good\na2,bad\n", &[], &CsvFormatOptions::default()).unwrap();
        for (record, expected) in [
            ("ann,\"big sale\nbob,ok\neve,tv 40\"\n", true),
            ("a1,\"big sale\na2,tv 40\"\n", true),
            ("a1,\"Dear Ann\nwell, yes\nthanks, Bob\"\n", false),
            ("a1,\"Price\nabout 1,500\"\n", false),
        ] {
            assert_eq!(joins_rows(record.as_bytes(), &dialect), expected, "{record}");
        }
    }

    #[test]
    fn only_quotes_that_take_in_other_values_are_refused() {
        for (text, expected) in [
            ("id,text\n1,\"Great film,5\n2,bad\n3,\"Nice\" one\n", Some(2)),
            ("1,\"a \"\"b\"\", c\"\n\"d\ne\",2\n", None),
            ("1,\"Nice\" one\n2,5\" pipe\n3,\"\",\"x\"\n", None),
            ("1,\"a,b\" c\n", Some(1)),
            ("\"a\",\"b\",\"c,d\"\r\n\"e\",\"f\",\"g\"", None),
        ] {
            assert_eq!(follow(text.as_bytes(), b',', 1).err(), expected, "{text}");
        }
    }

    #[test]
    fn a_quote_is_open_until_its_pair() {
        for (text, open_quote, line) in [
            ("1,2\n3,\"a\nb", Some(8), 9),
            ("1,2\n3,\"a\"\"\n", Some(8), 9),
            ("1,\"2\"", None, 7),
            ("5\" pipe\n", None, 8),
        ] {
            let end = follow(text.as_bytes(), b',', 7).ok();
            assert_eq!(end.map(|end| (end.open_quote, end.line)), Some((open_quote, line)), "{text}");
        }
    }
}
