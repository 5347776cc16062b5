//! Files with one text on each line. They have no header, and their commas and quotes belong to the texts.

use std::collections::BTreeSet;

use super::dialect::{CsvColumn, CsvDialect};
use super::form::{CsvFormatOptions, NO_DELIMITER};
use super::rewritten::Style;
use crate::column::ColumnTraits;
use crate::number_format::NumberFormat;
use crate::typing::ColumnType;

const SAMPLED_LINES: usize = 200;

impl CsvDialect {
    /// Returns the dialect of such a file, if `--csv delimiter=none` requests it or a `.txt` file has
    /// sentences.
    pub(in crate::source) fn from_text_lines(
        lines: &str,
        name: &str,
        form: &CsvFormatOptions,
    ) -> Option<Self> {
        let is_txt = name.trim_end_matches(".gz").trim_end_matches(".zst").ends_with(".txt");
        let is_recognised =
            is_txt && form.delimiter.is_none() && form.names.is_none() && are_sentences(lines);
        if !is_recognised && (form.delimiter != Some(NO_DELIMITER) || form.names == Some(true)) {
            return None;
        }
        let column = CsvColumn {
            name: "text".to_owned(),
            kind: ColumnType::Text,
            format: NumberFormat::Assumed(None),
            ambiguous: None,
            has_values: true,
            traits: ColumnTraits::default(),
        };
        let note = "each line is one text; if the first line is a header, use --csv names=yes";
        Some(Self {
            delimiter: NO_DELIMITER,
            style: Style { has_quotes: false, ..Style::PLAIN },
            are_quotes_stated: false,
            single_column: None,
            records_before_rows: 0,
            has_units: false,
            header: Vec::new(),
            columns: vec![column],
            marks: BTreeSet::new(),
            notes: is_recognised.then(|| note.to_owned()).into_iter().collect(),
        })
    }
}

/// Whether the first line has several words, and most lines do not look like the rows of a table.
fn are_sentences(lines: &str) -> bool {
    let lines: Vec<&str> =
        lines.lines().map(str::trim).filter(|line| !line.is_empty()).take(SAMPLED_LINES).collect();
    let Some(first) = lines.first() else { return false };
    let commas = |line: &str| line.matches(',').count();
    let is_row = |line: &str| {
        line.contains(['\t', ';', '|'])
            || commas(line) > line.matches(", ").count()
            || line.split(',').any(|cell| cell.trim().parse::<f64>().is_ok())
    };
    let have_same_comma_count = commas(first) > 0 && lines.iter().all(|line| commas(line) == commas(first));
    first.contains(' ')
        && !have_same_comma_count
        && lines.iter().filter(|line| is_row(line)).count() * 2 < lines.len()
}
