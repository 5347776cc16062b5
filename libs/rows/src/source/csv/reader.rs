//! Reads the rows of a CSV text, as text.

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, StringBuilder};
use memchr::memchr_iter;
use serde_json::{Map, Value};

use super::super::text::table::{RawRows, Reject, RowReader};
use super::blocks::Block;
use super::dialect::CsvDialect;
use super::header;
use super::lone_quotes::{self, ADVICE};
use super::record::{RecordBuffer, RecordValues};
use super::single_column::{empty_lines_at, line_ends};
use crate::RowsError;
use crate::quarantine::{Cause, RowWarnings};

/// The columns to read, and how to treat each row.
pub(in crate::source) struct ColumnSelection {
    /// Indexes of the columns in the requested order; `None` if the file does not have the column.
    pub indexes: Vec<Option<usize>>,
    /// A row with fewer values is rejected.
    pub width_min: usize,
    /// Words for a missing value. The empty word stands for an empty line in a single column.
    pub missing: Vec<String>,
    /// Counts empty and short rows.
    pub passed: Arc<RowWarnings>,
}

/// Reads one block of the text.
pub(in crate::source) struct CsvReader<'a> {
    block: Block,
    next: RecordStart,
    record: RecordBuffer,
    /// Empty lines before `next` that are yet to be returned as missing values.
    missing_lines: Range<u64>,
    /// Whether the next record is a line of units.
    is_at_units: bool,
    dialect: &'a CsvDialect,
    wanted: &'a ColumnSelection,
}

/// Position of a record in its block, and in the file.
struct RecordStart {
    byte: usize,
    line: u64,
}

impl<'a> CsvReader<'a> {
    pub(in crate::source) fn new(block: Block, dialect: &'a CsvDialect, wanted: &'a ColumnSelection) -> Self {
        let next = RecordStart { byte: 0, line: block.line };
        let passed_over = if block.is_first { dialect.records_before_rows } else { 0 };
        let is_at_units = block.is_first && dialect.has_units;
        let mut reader = Self {
            block,
            next,
            record: RecordBuffer::default(),
            missing_lines: 0..0,
            is_at_units,
            dialect,
            wanted,
        };
        for _ in 0..passed_over {
            reader.read_record();
        }
        reader
    }

    /// Reads the next record, and returns its line; `None` at the end of the block. Empty lines are not
    /// records.
    fn read_record(&mut self) -> Option<u64> {
        self.skip_line_ends();
        let rest = self.block.text.get(self.next.byte..).filter(|rest| !rest.is_empty())?;
        let line = self.next.line;
        let count = self.record.read(rest, self.dialect.delimiter, self.dialect.style.has_quotes);
        self.next.line += memchr_iter(b'\n', &rest[..count]).count() as u64;
        self.next.byte += count;
        Some(line)
    }

    fn skip_line_ends(&mut self) {
        let ends = line_ends(&self.block.text[self.next.byte..]);
        self.next.line += memchr_iter(b'\n', ends).count() as u64;
        self.next.byte += ends.len();
    }

    /// Reads the empty lines before the next record of a single column. They are missing values if the user says so.
    /// Otherwise those between the header and the last row are ambiguous, and so are bad rows.
    fn read_empty_lines(&mut self, reject: Reject<'_>) -> Result<(), RowsError> {
        let Some(column) = self.dialect.single_column else { return Ok(()) };
        let is_at_start = self.next.byte == 0;
        let count = empty_lines_at(&self.block.text, self.next.byte);
        self.skip_line_ends();
        let is_at_end = self.block.is_last && self.next.byte == self.block.text.len();

        let first = self.next.line.saturating_sub(count).max(1);
        if self.wanted.missing.iter().any(String::is_empty) {
            self.missing_lines = first..first + count;
        } else if !is_at_start && !is_at_end {
            for line in first + u64::from(column.is_double_spaced)..first + count {
                reject(line, Cause::EmptyLine, Cause::EmptyLine.to_string(), Map::new())?;
            }
        }
        Ok(())
    }

    /// Checks the record that was just read, from the byte `start` and the line `line` on.
    fn refuse_joined_rows(&self, start: usize, line: u64) -> Result<(), RowsError> {
        let record = &self.block.text[start..self.next.byte];
        let last_line = self.next.line - u64::from(record.ends_with(b"\n"));
        if last_line > line
            && !self.dialect.are_quotes_stated
            && lone_quotes::joins_rows(record, self.dialect)
        {
            return Err(RowsError::Refused(format!(
                "lines {line} to {last_line} look like rows, but quotes join them into one; {ADVICE}, and --csv quotes=yes reads one row"
            )));
        }
        Ok(())
    }

    fn record_problem(&self, values: RecordValues<'_>) -> Option<String> {
        let width = values.len();
        let expected = self.dialect.columns.len();
        let has_more =
            width > expected && values.iter().skip(expected).any(|cell| !cell.trim_ascii().is_empty());
        let advice = if has_more { "" } else { "; an empty value needs its delimiter too" };
        (width < self.wanted.width_min || has_more)
            .then(|| format!("the row has {width} values, and there are {expected} columns{advice}"))
    }

    /// A record with only empty values is not a row, unless the file has a single column: that may hold an
    /// empty text.
    fn is_row(&self, values: RecordValues<'_>) -> bool {
        self.dialect.columns.len() == 1 || values.iter().any(|cell| !cell.trim_ascii().is_empty())
    }

    fn value<'v>(&self, values: RecordValues<'v>, index: Option<usize>) -> Option<&'v str> {
        let cell = values.get(index?).filter(|cell| !cell.is_empty())?;
        (!self.wanted.missing.iter().any(|word| word == cell.trim_ascii())).then_some(cell)
    }

    fn by_name(&self, values: RecordValues<'_>) -> Map<String, Value> {
        let names = self.dialect.columns.iter().map(|column| column.name.clone());
        names.zip(values.iter().map(Value::from)).collect()
    }
}

impl RowReader for CsvReader<'_> {
    fn next_rows(&mut self, rows_max: usize, reject: Reject<'_>) -> Result<Option<RawRows>, RowsError> {
        let mut columns: Vec<StringBuilder> =
            self.wanted.indexes.iter().map(|_| StringBuilder::new()).collect();

        // The line number of each row.
        let mut numbers = Vec::new();
        while numbers.len() < rows_max {
            if self.missing_lines.is_empty() {
                self.read_empty_lines(reject)?;
            }
            if let Some(line) = self.missing_lines.next() {
                columns.iter_mut().for_each(StringBuilder::append_null);
                numbers.push(line.cast_signed());
                continue;
            }

            let start = self.next.byte;
            let Some(line) = self.read_record() else { break };
            self.refuse_joined_rows(start, line)?;
            let is_line_of_units = std::mem::take(&mut self.is_at_units);
            let Some(values) = self.record.values() else {
                reject(line, Cause::Encoding, Cause::Encoding.to_string(), Map::new())?;
                continue;
            };
            if is_line_of_units {
                reject(line, Cause::Units, Cause::Units.to_string(), self.by_name(values))?;
                continue;
            }
            if !self.is_row(values) {
                self.wanted.passed.empty_row();
                continue;
            }
            if header::is_repeated(&self.dialect.header, values.iter()) {
                self.wanted.passed.other_lines(1);
                continue;
            }
            if let Some(reason) = self.record_problem(values) {
                reject(line, Cause::Unreadable, reason, self.by_name(values))?;
                continue;
            }

            for (column, index) in columns.iter_mut().zip(&self.wanted.indexes) {
                column.append_option(self.value(values, *index));
            }

            if values.len() < self.dialect.columns.len() {
                self.wanted.passed.short_row();
            }
            numbers.push(line.cast_signed());
        }

        let columns = columns.iter_mut().map(|column| Arc::new(column.finish()) as ArrayRef).collect();
        Ok((!numbers.is_empty()).then_some(RawRows { columns, fed: Vec::new(), numbers }))
    }
}

#[cfg(test)]
mod tests {
    use super::super::CsvFormatOptions;
    use super::*;

    fn wanted(index: usize) -> ColumnSelection {
        ColumnSelection {
            indexes: vec![Some(index)],
            width_min: 2,
            missing: Vec::new(),
            passed: Arc::default(),
        }
    }

    /// Returns the lines of the rows in each batch, and those of the rejected rows.
    fn read(text: &str, wanted: &ColumnSelection, rows_max: usize) -> (Vec<Vec<i64>>, Vec<u64>) {
        let dialect = CsvDialect::new(text, &[], &CsvFormatOptions::default()).unwrap();
        let block = Block { text: text.into(), line: 1, is_first: true, is_last: true };
        let mut reader = CsvReader::new(block, &dialect, wanted);
        let mut lines = Vec::new();
        let mut rejected = Vec::new();
        let mut reject = |line, _, _, _| {
            rejected.push(line);
            Ok(())
        };
        while let Some(rows) = reader.next_rows(rows_max, &mut reject).unwrap() {
            assert_eq!(rows.columns[0].len(), rows.numbers.len());
            lines.push(rows.numbers);
        }
        (lines, rejected)
    }

    #[test]
    fn a_row_may_end_early_and_an_empty_text_is_a_row() {
        let text = "id,x,note\n1,4,late\n2,12\n3\n,,\n4,8,paid\n";
        assert_eq!(read(text, &wanted(1), 10), (vec![vec![2, 3, 6]], vec![4]));
        let one = ColumnSelection { width_min: 1, ..wanted(0) };
        assert_eq!(read("text\ngood\n\"\"\n\nbad\n", &one, 10), (vec![vec![2, 3, 5]], vec![4]));
    }

    #[test]
    fn only_ambiguous_empty_lines_of_a_single_column_are_bad_rows() {
        let one = ColumnSelection { width_min: 1, ..wanted(0) };
        for (text, rows, bad) in [
            ("x\n\n1\n2\n\n\n3\n", &[3, 4, 7][..], &[2, 5, 6][..]),
            ("x\n\n1\n\n2\n", &[3, 5], &[2, 4]),
            ("\nx\n1\n2\n\n\n", &[3, 4], &[]),
            ("x\n\n1\n\n2\n\n", &[3, 5], &[]),
            ("x\n\n1\n\n2", &[3, 5], &[]),
            ("x\n\"a\n\nb\"\nc\n", &[2, 5], &[]),
        ] {
            for line_end in ["\n", "\r\n", "\r\r\n"] {
                let text = text.replace('\n', line_end);
                let (lines, rejected) = read(&text, &one, 1);
                assert_eq!((lines.concat(), rejected), (rows.to_vec(), bad.to_vec()), "{text:?}");
            }
        }
    }

    #[test]
    fn empty_lines_are_rows_if_they_are_stated_to_be_missing_values() {
        let one = ColumnSelection { width_min: 1, missing: vec![String::new()], ..wanted(0) };
        assert_eq!(read("x\n\n1\n\n\n2\n\n", &one, 3), (vec![vec![2, 3, 4], vec![5, 6, 7]], vec![]));
    }

    #[test]
    fn a_line_of_units_is_a_bad_row_also_with_gaps() {
        for (line, is_bad) in [
            (",-,kg", true),
            ("-,NA,°C", true),
            (",m,kg", true),
            ("text,,kg", true),
            (",-,-", true),
            ("shirt,-,M", false),
            ("shirt,-,-", false),
            (",NA,NA", false),
            (",-,5", false),
        ] {
            let text = format!("name,x,w\n{line}\nboot,1,2\nclog,3,4\n");
            assert_eq!(read(&text, &wanted(1), 10).1, Vec::from_iter(is_bad.then_some(2)), "{line}");
        }
        assert!(read("x,w\n-,-\n1,2\n-,4\n", &wanted(1), 10).1.is_empty());
    }

    #[test]
    fn a_repeated_header_is_not_a_row_unless_it_could_be_one() {
        assert_eq!(read("a,b\n1,2\na,b\n3,4\n5,6\n", &wanted(1), 2), (vec![vec![2, 4], vec![5]], vec![]));
        assert_eq!(read(",0,1\n0,5,6\n1,7,8\n,0,1\n", &wanted(1), 10).0.concat().last(), Some(&4));
    }

    #[test]
    fn a_row_is_in_the_line_where_an_editor_shows_it() {
        let text = "a,b\n1,2\n\n3,4\n5,\"x\ny\"\n6,7\n";
        for text in [text.to_owned(), text.replace('\n', "\r\n"), text.trim_end().to_owned()] {
            assert_eq!(read(&text, &wanted(1), 10).0, [[2, 4, 5, 7]], "{text}");
        }
    }
}
