//! Finds the delimiter of a CSV text and the width of its rows, which is their number of values.
//!
//! The first lines are split at each possible delimiter, and the result that looks most like a table wins. Titles
//! above the table and footnotes below it are tolerated.

use std::cmp::Reverse;
use std::io::Read;

use csv::ReaderBuilder;
use itertools::Itertools;

use super::rewritten::{RewritingReader, Style};
use crate::number_format::any_number;
use crate::typing::{is_missing, is_missing_number};

const DELIMITERS: [u8; 4] = *b",;\t|";
/// Number of records that are read to compare delimiters.
const SAMPLED_RECORDS: usize = 200;
/// Length of the longest label in a metadata line, such as `Exported` in `Exported:;2026`.
const LABEL_BYTES_MAX: usize = 40;

pub(super) type Record = Vec<String>;

#[derive(Debug)]
pub(super) struct CsvLayout {
    pub delimiter: u8,
    pub style: Style,
    /// The usual number of values in a row.
    pub width: usize,
    fit: Fit,
    /// All rows have this width, and it is more than one value.
    is_even: bool,
}

/// How well a delimiter fits a text. Any `Table` beats any `Poor`, and fields are compared in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    /// A single column, or rows of all widths. It is better if the usual width appears early, and then if the
    /// delimiter splits few values of a single column.
    Poor { first_row: Reverse<usize>, split_values: Reverse<usize> },
    Table {
        /// Nearly all rows have the same width.
        is_regular: bool,
        /// The number of lines that belong to the table, less a penalty for those that interrupt it.
        lines: usize,
        /// The number of values that seem to contain another delimiter.
        unsplit_values: Reverse<usize>,
    },
}

impl CsvLayout {
    /// `None` if the text has no values.
    pub(super) fn new(lines: &str, stated: Option<u8>, style: Style) -> Option<Self> {
        let candidates: &[u8] = stated.as_ref().map_or(&DELIMITERS, std::slice::from_ref);
        let layouts =
            candidates.iter().filter_map(|delimiter| layout(lines, *delimiter, style, stated.is_some()));
        // In a tie `max_by_key` returns the last element, so the order is reversed to prefer the first delimiter.
        layouts.rev().max_by_key(|layout| layout.fit)
    }

    pub(super) fn is_even(&self) -> bool {
        self.is_even
    }
}

pub(super) fn records<'a>(
    lines: impl Read + 'a,
    delimiter: u8,
    style: Style,
) -> impl Iterator<Item = Record> + 'a {
    let lines: Box<dyn Read + 'a> = if style.is_plain() {
        Box::new(lines)
    } else {
        Box::new(RewritingReader::new(lines, delimiter, style))
    };
    let reader = ReaderBuilder::new()
        .delimiter(delimiter)
        .quoting(style.has_quotes)
        .has_headers(false)
        .flexible(true)
        .from_reader(lines);
    reader.into_records().map_while(Result::ok).map(|record| record.iter().map(str::to_owned).collect())
}

pub(super) fn has_values(record: &[String]) -> bool {
    record.iter().any(|cell| !cell.trim().is_empty())
}

/// Whether the record has `width` values, not counting further empty ones at its end.
pub(super) fn has_width(record: &[String], width: usize) -> bool {
    record.get(width..).is_some_and(|rest| !has_values(rest))
}

/// Whether the record is a phrase that was split at its commas, such as `Customers, March 2026`.
pub(super) fn is_phrase(record: &[String]) -> bool {
    let mut later = record.iter().skip(1).filter(|cell| !cell.trim().is_empty()).peekable();
    later.peek().is_some() && later.all(|cell| cell.starts_with(' '))
}

/// Whether the record is metadata about the file, such as `Exported:;2026`. It may or may not be split at the `;`.
pub(super) fn is_metadata_line(record: &[String]) -> bool {
    let Some((first, rest)) = record.split_first() else { return false };
    let Some((label, value)) = first.trim_end().split_once(':') else { return false };
    let has_value = match value.as_bytes() {
        [] => rest.first().is_some_and(|next| !next.trim_end().ends_with(':')),
        [next, ..] => DELIMITERS.contains(next) && !value.ends_with(':'),
    };
    has_value && label.len() <= LABEL_BYTES_MAX && !label.bytes().any(|byte| DELIMITERS.contains(&byte))
}

/// Removes a delimiter from the end of a name. In a file with one column, the delimiter may go undetected.
pub(super) fn trim_delimiter(name: &mut String) {
    if name.bytes().next_back().is_some_and(|last| DELIMITERS.contains(&last)) {
        name.pop();
    }
}

/// Whether the cell is a missing value, in a column of numbers.
pub(super) fn is_gap(cell: &str) -> bool {
    is_missing(cell) || is_missing_number(cell)
}

/// Splits the first records at `delimiter`, takes their commonest width, and rates how well they form a table.
/// `is_stated` means that the user has chosen the delimiter.
fn layout(lines: &str, delimiter: u8, style: Style, is_stated: bool) -> Option<CsvLayout> {
    let mut records = sample_records(lines, delimiter, style);
    let style = Style { is_spaced: are_spaced(&records), ..style };
    if style.is_spaced {
        records = sample_records(lines, delimiter, style);
    }
    if !is_stated
        && delimiter == b','
        && !lines.contains("\",")
        && !style.is_spaced
        && are_split_numbers(&records)
    {
        return None;
    }

    // In a small table of numbers, titles and headers may outnumber the rows.
    let has_number = |record: &Record| record.iter().any(|cell| any_number(cell).is_some());
    let with_numbers = records.iter().filter(|record| has_number(record)).count();
    let is_numeric = with_numbers * 4 >= records.len();
    let votes_on_width = |record: &Record| !is_numeric || has_number(record);
    let widths = records.iter().filter(|record| votes_on_width(record)).counts_by(|record| record.len());

    let (width, _) = widths.into_iter().max_by_key(|(width, count)| (*count, *width))?;
    let fits = |record: &&Record| has_width(record, width);
    let begin = records.iter().position(|record| fits(&record) && votes_on_width(record))?;
    let (above, rows) = records.split_at(begin);
    let fitting: Vec<&Record> = rows.iter().filter(fits).collect();
    let others = rows.len() - fitting.len();

    // Counts the lines above the table that may be headers. A header may lack up to two names.
    let headers = above
        .iter()
        .filter(|line| line.len() > 1 && line.len() + 2 >= width && is_cleanly_split(line, delimiter))
        .count();

    // Lines such as `Good, but slow` below a header with a single name are one column of text.
    let are_sentences = style.is_spaced
        && width == 2
        && !above.is_empty()
        && headers == 0
        && fitting.iter().all(|row| any_number(&row[0]).is_none());

    // At most one line in ten may have another width.
    let is_regular = others * 9 <= fitting.len() + headers;
    let has_numbers = || fitting.len() + headers > others && has_number_column(&fitting, width);
    let fit = if width > 1 && !are_sentences && (is_regular || has_numbers()) {
        // Lines of another width after the last row may be footnotes, so they do not count as interruptions.
        let footnotes = rows.iter().rev().take_while(|record| !fits(record)).count();
        let interruptions = others - footnotes;
        let lines = headers + fitting.iter().filter(|row| is_cleanly_split(row, delimiter)).count();
        let cells = above.iter().filter(|line| line.len() > 1).chain(fitting.iter().copied()).flatten();
        let unsplit = cells.filter(|cell| has_other_delimiter(cell, delimiter));
        Fit::Table {
            is_regular: interruptions * 9 <= fitting.len() + headers,
            lines: lines.saturating_sub(2 * interruptions),
            unsplit_values: Reverse(unsplit.count()),
        }
    } else {
        let first_row = records.iter().position(|record| record.len() == width).unwrap_or(begin);
        Fit::Poor {
            first_row: Reverse(first_row),
            split_values: Reverse(if width == 1 { others } else { 0 }),
        }
    };
    Some(CsvLayout { delimiter, style, width, fit, is_even: width > 1 && others == 0 })
}

fn sample_records(lines: &str, delimiter: u8, style: Style) -> Vec<Record> {
    let records = records(lines.as_bytes(), delimiter, style).take(SAMPLED_RECORDS);
    let records = records.filter(|record| has_values(record));
    let (details, others): (Vec<Record>, Vec<Record>) = records.partition(|record| is_metadata_line(record));
    if others.is_empty() { details } else { others }
}

/// Whether the records are a single column of numbers such as `1,5`, which were split at their commas.
fn are_split_numbers(records: &[Record]) -> bool {
    let is_value = |row: &Record| any_number(&row.join(",")).is_some() || (row.len() == 1 && is_gap(&row[0]));
    let first_row = records.iter().rposition(|row| !is_value(row)).map_or(0, |last| last + 1);
    let (above, rows) = records.split_at(first_row);
    let unsplit = rows.iter().filter(|row| row.len() == 1).count();
    // The line above the numbers decides if it is a header. Without one, rows that have no comma are the evidence.
    let is_one_column = match above.last() {
        Some(name) if name.len() == 1 => above.iter().all(|line| line.len() == 1 || is_phrase(line)),
        Some(line) if !is_phrase(line) => false,
        _ => unsplit > 1 || rows.first().is_some_and(|row| row.len() == 1),
    };
    is_one_column && unsplit < rows.len()
}

fn has_number_column(rows: &[&Record], width: usize) -> bool {
    // The first row may be the header.
    let below = rows.get(1..).filter(|below| !below.is_empty()).unwrap_or(rows);
    (0..width).any(|index| below.iter().all(|row| any_number(&row[index]).is_some()))
}

/// Whether `delimiter` seems right for the line. It does not if the line is a phrase, or if a cell such as `a;"b"` has
/// a quote next to another delimiter.
fn is_cleanly_split(line: &[String], delimiter: u8) -> bool {
    let is_other = |byte: u8| byte != delimiter && DELIMITERS.contains(&byte);
    let is_quote_next_to_other_delimiter =
        |pair: &[u8]| (pair[0] == b'"' && is_other(pair[1])) || (is_other(pair[0]) && pair[1] == b'"');
    !is_phrase(line)
        && !line.iter().any(|cell| {
            cell.contains('"') && cell.as_bytes().windows(2).any(is_quote_next_to_other_delimiter)
        })
}

/// Whether the cell contains a delimiter other than `delimiter`. Commas in numbers and sentences do not count.
fn has_other_delimiter(cell: &str, delimiter: u8) -> bool {
    let has_comma = || cell.matches(',').count() > cell.matches(", ").count() && any_number(cell).is_none();
    cell.bytes().any(|byte| byte != delimiter && DELIMITERS[1..].contains(&byte))
        || (delimiter != b',' && has_comma())
}

/// Whether nearly all values after the first of a row begin with a space.
fn are_spaced(records: &[Record]) -> bool {
    let cells = records.iter().flat_map(|record| record.iter().skip(1)).filter(|cell| !cell.is_empty());
    let (spaced, others): (Vec<_>, Vec<_>) = cells.partition(|cell| cell.starts_with(' '));
    spaced.len() > (2 * others.len()).max(1)
}
