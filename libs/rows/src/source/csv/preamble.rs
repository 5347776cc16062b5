//! Classifies the lines above the first row of a CSV table: titles and the header.
//!
//! Lines are tried from the top, and `header::classify` compares each with the rows below it. A line with a name for
//! every column ends the search. One that lacks names or reads like a title is only a provisional header, which a
//! better line below may replace.

use super::header::{self, LineKind};
use super::layout::{Record, has_values, has_width, is_metadata_line, is_phrase};
use crate::number_format::any_number;

pub(super) const NO_ROWS: &str = "there are no rows in it";
/// The number of lines in which the header is looked for.
const LINES_MAX: usize = 200;
/// The number of rows that a line is compared with.
const ROWS_COMPARED: usize = 50;

pub(super) struct Preamble {
    /// One name for each column. A column without a name has an empty string.
    pub names: Record,
    /// The index of the first row among the records.
    pub first_row: usize,
    /// Reports which lines are not rows.
    pub notes: Vec<String>,
}

/// A line that may be the header.
struct Candidate<'a> {
    index: usize,
    line: &'a Record,
    /// The cells of the line, each at the index of its column.
    names: Record,
    /// The number of columns that have a value in some row.
    columns: usize,
    /// The line has one value less than the rows.
    is_short: bool,
    /// The line is short, and its first value is quoted.
    is_quoted_name: bool,
    /// The line has another number of values than the rows, not counting empty ones at the end.
    is_ragged: bool,
    /// A name other than the first is empty.
    has_empty_names: bool,
    /// The line reads like a caption or a comment.
    is_phrase: bool,
}

impl<'a> Candidate<'a> {
    fn new(text: &str, records: &'a [Record], index: usize, width: usize) -> Self {
        let filled_width = |record: &Record| {
            record.iter().rposition(|cell| !cell.trim().is_empty()).map_or(0, |last| last + 1)
        };
        let line = &records[index];
        let columns = records[index + 1..].iter().filter(|row| row.len() == width).map(filled_width).max();
        let columns = columns.filter(|columns| *columns > 0).unwrap_or_else(|| filled_width(line).min(width));
        let mut names = line[..filled_width(line)].to_vec();
        let is_short = line.len() < width && names.len() + 1 == columns;
        // Aligns the names with the columns. R omits the name of the first column, which holds its row names.
        if is_short {
            names.insert(0, String::new());
        } else if names.len() == width + 1 && names[0].is_empty() {
            names.remove(0);
        }
        let is_ragged = is_short || names.len() > width || line.len() < columns;
        names.resize(names.len().max(columns), String::new());
        // R quotes the name of a single column, and titles are rarely quoted.
        let is_quoted_name = is_short && text.contains(&format!("\"{}\"", line[0]));
        let is_caption = filled_width(line) == 1 && line[0].trim().contains(' ') && !is_quoted_name;
        let is_phrase = is_caption || is_phrase(line) || line[0].starts_with("# ");
        // The first name may be empty, as that of a pandas index is.
        let has_empty_names = names.iter().skip(1).any(|name| name.trim().is_empty());
        Self { index, line, names, columns, is_short, is_quoted_name, is_ragged, has_empty_names, is_phrase }
    }

    /// Whether at least half of the names are empty, as when a spreadsheet pads a title to the width of the table.
    fn is_sparse(&self) -> bool {
        self.has_empty_names
            && self.names.iter().filter(|name| !name.trim().is_empty()).count() * 2 <= self.names.len()
    }

    /// Whether the line is a phrase that cannot be the header: it does not name each column, or its cells have too
    /// many words for names.
    fn is_title(&self, has_names: Option<bool>) -> bool {
        let is_wordy =
            has_names != Some(true) && self.line[1..].iter().any(|cell| cell.split_whitespace().count() > 2);
        self.is_phrase && (self.is_ragged || self.has_empty_names || (is_wordy && is_phrase(self.line)))
    }

    /// Whether `next`, a later line of this `kind`, is the better header. Words above numbers (`Labels`) win unless
    /// they are units. Numeric names, and words above words, win only if this line looks like a title.
    fn is_worse_header_than(&self, next: &Candidate<'_>, kind: LineKind, rows: &[&Record]) -> bool {
        let is_one_word = self.is_short && self.columns == 2;
        match kind {
            LineKind::Labels => !header::has_known_units(&next.names, rows),
            LineKind::NumericLabels => self.is_phrase || self.has_empty_names || is_one_word,
            LineKind::Words => is_one_word,
            LineKind::Values | LineKind::Unclear => false,
        }
    }
}

/// Finds the header and the first row among `records`, which were parsed from `text`. `width` is the usual number of
/// values in a row. `has_names` is set if the user has stated whether the file has a header.
pub(super) fn find(
    text: &str,
    records: &[Record],
    width: usize,
    has_names: Option<bool>,
) -> Result<Preamble, String> {
    let mut header = None::<Candidate<'_>>;
    let mut first_row = None::<Candidate<'_>>;
    for index in (0..records.len().min(LINES_MAX)).filter(|index| has_values(&records[*index])) {
        let candidate = Candidate::new(text, records, index, width);
        if is_metadata_line(candidate.line) && header.as_ref().is_none_or(|header| header.is_phrase) {
            // The line is metadata such as `Exported:;2026`, so a phrase above it was a title and not the header.
            header = None;
            continue;
        }
        if candidate.is_title(has_names) {
            continue;
        }

        let rows: Vec<&Record> = rows_below(records, index, width).take(ROWS_COMPARED).collect();
        let kind = header::classify(&candidate.names, &rows);
        let is_incomplete = candidate.is_sparse() || (candidate.is_ragged && candidate.has_empty_names);
        if !is_incomplete
            && header.as_ref().is_some_and(|header| !header.is_worse_header_than(&candidate, kind, &rows))
        {
            break;
        }

        let is_header = has_names.or_else(|| kind.is_header());

        // A single cell above two columns is a title, unless it is quoted.
        let is_word_above_table = candidate.is_short && candidate.columns == 2 && !candidate.is_quoted_name;
        if is_incomplete || is_word_above_table || (candidate.is_ragged && is_header != Some(true)) {
            // In a file without a header, this may be a row with some values missing.
            let has_number = candidate.line.iter().any(|cell| any_number(cell).is_some());
            if has_number && kind.is_header() != Some(true) {
                first_row.get_or_insert(candidate);
            }
            continue;
        }

        match is_header {
            Some(true) => {
                let is_certain = !candidate.is_ragged && !candidate.has_empty_names && !candidate.is_phrase;
                header = Some(candidate);
                if is_certain {
                    break;
                }
            }
            Some(false) => {
                first_row.get_or_insert(candidate);
                break;
            }
            None => {
                let formatted: Vec<String> =
                    candidate.names.iter().map(|cell| format!("'{}'", cell.trim())).collect();
                return Err(format!(
                    "cannot determine whether the first line is a header or a row: {}; use --csv names=yes or --csv names=no",
                    formatted.join(", ")
                ));
            }
        }
    }

    match (header, first_row) {
        (Some(header), _) => {
            let mut names = header.names.iter().filter(|name| !name.trim().is_empty());
            let is_assumed = has_names.is_none() && names.all(|name| any_number(name).is_some());
            let mut preamble = with_header(header)?;
            let note = "its first line of numbers is read as column names; --csv names=no reads it as a row";
            preamble.notes.extend(is_assumed.then(|| note.to_owned()));
            Ok(preamble)
        }
        (None, Some(row)) => {
            let mut notes = Vec::from_iter(title_note(row.index));
            notes.push("its columns have no names; they are called column_1 and so on".to_owned());
            let names = vec![String::new(); row.names.len().min(width)];
            Ok(Preamble { names, first_row: row.index, notes })
        }
        (None, None) => Err(NO_ROWS.to_owned()),
    }
}

fn with_header(header: Candidate<'_>) -> Result<Preamble, String> {
    if header.is_short {
        let names = header.columns - 1;
        let values = header.columns;
        return Err(format!(
            "its header has {names} names and its rows have {values} values, so it is not clear which column has no name; add the missing name to the header"
        ));
    }
    Ok(Preamble {
        names: header.names,
        first_row: header.index + 1,
        notes: Vec::from_iter(title_note(header.index)),
    })
}

fn rows_below(records: &[Record], index: usize, width: usize) -> impl Iterator<Item = &Record> {
    records[index + 1..].iter().filter(move |row| has_width(row, width) && has_values(row))
}

fn title_note(lines: usize) -> Option<String> {
    (lines > 0)
        .then(|| format!("skipped {lines} {} above the table", if lines == 1 { "line" } else { "lines" }))
}
