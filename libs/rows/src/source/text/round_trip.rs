//! A property test: a random table is saved in a random style, and must be read back with the same rows.
//!
//! The reader may refuse a file only if [`Case::ambiguities`] finds it ambiguous. Styles are left out only
//! where [`Case::imitates_another_table`] gives a reason. `STARLING_CSV_SEEDS=100000` runs more cases.

use std::io::Cursor;
use std::sync::Arc;

use datafusion::arrow::array::{AsArray, RecordBatch};
use datafusion::catalog::TableProvider;
use datafusion::execution::context::{SessionContext, SessionState};
use datafusion::physical_plan::collect;

use super::hidden_columns;
use super::opened::OpenedText;
use super::table::{TextFormat, TextOptions, TextTable, infer_schema};
use crate::RowsError;
use crate::quarantine::Quarantine;
use crate::source::format::{self, InputFormat};

const SEEDS: u64 = 2_000;
const WORDS: [&str; 12] = [
    "Ada",
    "Müller",
    "São Paulo",
    "rent, due",
    "a;b",
    "x|y",
    "tab\there",
    "say \"hi\" now",
    "two\nlines",
    "it's",
    "north",
    "south",
];
const NAMES: [&str; 6] = ["fee", "Größe", "monthly total", "x1", "age", "price (net)"];
/// SplitMix64, so that a seed gives the same case with every version of every library.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % end as u64) as usize
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Quoting {
    Minimal,
    Texts,
    All,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Header {
    Words,
    /// pandas' default: 0, 1, 2.
    Counted,
    Years,
    Absent,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum RowNames {
    Absent,
    /// The header has an empty name above them.
    Pandas,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Title {
    Absent,
    Line,
    WithComma,
    /// A spreadsheet fills the title and an empty line up with delimiters.
    Padded,
    Details,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Encoding {
    Utf8,
    Utf8WithMark,
    Utf16LeWithMark,
    Utf16BeWithMark,
    Utf16Le,
    Windows1252,
}

#[derive(Debug)]
struct Style {
    delimiter: char,
    quoting: Quoting,
    /// The decimal mark. With `None`, each column picks its own.
    decimal: Option<char>,
    /// The thousands separator. A point stands for whichever of point and comma is not the decimal mark.
    thousands: Option<char>,
    header: Header,
    row_names: RowNames,
    header_ends_with_delimiter: bool,
    rows_end_with_delimiter: bool,
    title: Title,
    encoding: Encoding,
    line_end: &'static str,
    has_last_line_end: bool,
}

struct Column {
    /// The decimal mark; `None` for strings.
    mark: Option<char>,
    /// The values as a model must get them, and as the file has them.
    plain: Vec<String>,
    written: Vec<String>,
}

struct Case {
    style: Style,
    names: Vec<String>,
    columns: Vec<Column>,
}

impl Style {
    fn random(random: &mut Random) -> Self {
        let header =
            random.pick(&[Header::Words, Header::Words, Header::Counted, Header::Years, Header::Absent]);
        let row_names = [RowNames::Absent, RowNames::Absent, RowNames::Pandas];
        use Encoding::{Utf8, Utf8WithMark, Utf16BeWithMark, Utf16Le, Utf16LeWithMark, Windows1252};

        let encoding =
            random.pick(&[Utf8, Utf8WithMark, Utf16LeWithMark, Utf16BeWithMark, Utf16Le, Windows1252]);
        let narrow_space = if encoding == Windows1252 { '\u{a0}' } else { '\u{202f}' };
        let thousands = random.pick(&['.', '.', ' ', '\u{a0}', narrow_space, '\'', '’']);
        Self {
            delimiter: random.pick(&[',', ';', '\t', '|']),
            quoting: random.pick(&[Quoting::Minimal, Quoting::Texts, Quoting::All]),
            decimal: random.pick(&[Some('.'), Some('.'), Some(','), Some(','), None]),
            thousands: random.pick(&[None, Some(thousands), Some(thousands)]),
            header,
            row_names: if header == Header::Absent { RowNames::Absent } else { random.pick(&row_names) },
            header_ends_with_delimiter: random.below(4) == 0,
            rows_end_with_delimiter: random.below(4) == 0,
            title: random.pick(&[
                Title::Absent,
                Title::Absent,
                Title::Line,
                Title::WithComma,
                Title::Padded,
                Title::Details,
            ]),
            encoding,
            line_end: random.pick(&["\n", "\r\n", "\r"]),
            has_last_line_end: random.below(4) > 0,
        }
    }

    /// Joins the cells to a line. The flag beside each cell is true for a text and false for a number.
    fn line(&self, cells: &[(String, bool)], ends_with_delimiter: bool) -> String {
        let quoted = |(cell, is_text): &(String, bool)| {
            let is_needed = cell.contains([self.delimiter, '"', '\n']);
            if is_needed || self.quoting == Quoting::All || (self.quoting == Quoting::Texts && *is_text) {
                format!("\"{}\"", cell.replace('"', "\"\""))
            } else {
                cell.clone()
            }
        };
        let cells: Vec<String> =
            cells.iter().map(quoted).chain(ends_with_delimiter.then(String::new)).collect();
        cells.join(&self.delimiter.to_string())
    }

    fn encoded(&self, text: &str) -> Vec<u8> {
        let marked = format!("\u{feff}{text}");
        match self.encoding {
            Encoding::Utf8 => text.into(),
            Encoding::Utf8WithMark => marked.into(),
            Encoding::Utf16LeWithMark => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            Encoding::Utf16BeWithMark => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            Encoding::Utf16Le => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            Encoding::Windows1252 => encoding_rs::WINDOWS_1252.encode(text).0.into_owned(),
        }
    }
}

impl Column {
    fn texts(random: &mut Random, rows: usize) -> Self {
        let kind = random.below(4);
        let value = |_| match kind {
            0 => format!("2026-{:02}-{:02}", 1 + random.below(12), 1 + random.below(28)),
            1 => format!("C{}", random.below(1_000)),
            _ => random.pick(&WORDS).to_owned(),
        };
        let plain: Vec<String> = (0..rows).map(value).collect();
        Self { mark: None, written: plain.clone(), plain }
    }

    fn numbers(random: &mut Random, rows: usize, style: &Style, may_have_gaps: bool) -> Self {
        let mark = style.decimal.unwrap_or_else(|| random.pick(&['.', ',']));
        let other = if mark == '.' { ',' } else { '.' };
        let separator = style.thousands.map(|separator| if separator == '.' { other } else { separator });
        let digits = random.pick(&[0, 0, 1, 2, 3, 5]);

        let end = random.pick(&[10, 1_000, 50_000, 5_000_000]);
        let has_negatives = random.below(4) == 0;
        let has_gaps = may_have_gaps && random.below(4) == 0;
        let mut plain = Vec::new();
        let mut written = Vec::new();
        for row in 0..rows {
            let sign = if has_negatives && random.below(2) == 0 { "-" } else { "" };
            let integer = random.below(end).to_string();
            let fraction: String = (0..digits).map(|_| random.below(10).to_string()).collect();

            let mut grouped = String::new();
            for (index, digit) in integer.chars().enumerate() {
                if index > 0 && (integer.len() - index).is_multiple_of(3) {
                    grouped.extend(separator);
                }
                grouped.push(digit);
            }

            let number = |integer: &str, mark: char| match digits {
                0 => format!("{sign}{integer}"),
                _ => format!("{sign}{integer}{mark}{fraction}"),
            };

            // A first row with missing values could not be distinguished from a title, in a file without a
            // header.
            let is_gap = has_gaps && row > 1 && random.below(5) == 0;
            plain.push(if is_gap { String::new() } else { number(&integer, '.') });
            written.push(if is_gap { String::new() } else { number(&grouped, mark) });
        }

        Self { mark: Some(mark), plain, written }
    }

    /// The values that have a point or a comma.
    fn marked(&self) -> impl Iterator<Item = &String> {
        self.written.iter().filter(|value| self.mark.is_some() && value.contains(['.', ',']))
    }

    /// Whether the values are other numbers with the other decimal mark, as `12.500` is.
    fn is_ambiguous(&self) -> bool {
        let fits_both = |value: &String| {
            let (integer, rest) = value.trim_start_matches('-').split_once(['.', ',']).unwrap();
            integer.len() <= 3 && integer != "0" && rest.len() == 3
        };
        self.marked().next().is_some() && self.marked().all(fits_both)
    }

    fn proven_mark(&self) -> Option<char> {
        let mark = self.mark?;
        (self.marked().next().is_some() && !self.is_ambiguous()).then_some(mark)
    }

    fn is_integer(&self) -> bool {
        self.mark.is_some() && self.plain.iter().all(|value| !value.contains('.'))
    }
}

impl Case {
    fn random(seed: u64) -> Self {
        let random = &mut Random(seed);
        let style = Style::random(random);
        let width = 1 + random.below(6);
        let rows = random.pick(&[2, 3, 5, 12, 40]);
        // One column always has a number in each row.
        let complete = random.below(width);
        let column = |index| {
            if index != complete && random.below(3) == 0 {
                Column::texts(random, rows)
            } else {
                Column::numbers(random, rows, &style, index != complete)
            }
        };
        let columns: Vec<Column> = (0..width).map(column).collect();
        let first_name = random.below(NAMES.len());
        let name = |index: usize| match style.header {
            Header::Words => NAMES[(first_name + index) % NAMES.len()].to_owned(),
            Header::Counted => index.to_string(),
            Header::Years => (2019 + index).to_string(),
            Header::Absent => format!("column_{}", index + 1),
        };
        Self { names: (0..width).map(name).collect(), style, columns }
    }

    fn rows(&self) -> usize {
        self.columns[0].plain.len()
    }

    fn width(&self) -> usize {
        self.columns.len() + usize::from(self.style.row_names != RowNames::Absent)
    }

    fn text(&self) -> String {
        let style = &self.style;
        let padding = style.delimiter.to_string().repeat(self.width() - 1);
        let mut lines = match style.title {
            Title::Absent => vec![],
            Title::Line => vec!["Monthly report".to_owned(), String::new()],
            Title::WithComma => vec!["Customers, as of March".to_owned()],
            Title::Padded => vec![format!("Monthly report{padding}"), padding],
            Title::Details => vec!["# Source: billing".to_owned(), format!("Year:{}2026", style.delimiter)],
        };

        let heading = |cells: Vec<String>| {
            let index = (style.row_names == RowNames::Pandas).then(String::new);
            let cells: Vec<(String, bool)> =
                index.into_iter().chain(cells).map(|cell| (cell, true)).collect();
            style.line(&cells, style.header_ends_with_delimiter)
        };

        if style.header != Header::Absent {
            lines.push(heading(self.names.clone()));
        }

        for row in 0..self.rows() {
            let name = match style.row_names {
                RowNames::Absent => None,
                RowNames::Pandas => Some((row.to_string(), false)),
            };
            let values =
                self.columns.iter().map(|column| (column.written[row].clone(), column.mark.is_none()));
            lines.push(
                style
                    .line(&name.into_iter().chain(values).collect::<Vec<_>>(), style.rows_end_with_delimiter),
            );
        }

        lines.extend(style.has_last_line_end.then(String::new));
        lines.join(style.line_end)
    }

    /// Whether an ordinary file of another table has the very same bytes. No reader could refuse this file and
    /// accept that one.
    fn imitates_another_table(&self) -> bool {
        let Self { style, columns, .. } = self;

        // The line `1,5` is read as one number if a line with a single cell is above it, and otherwise as two.
        let is_bare = style.quoting != Quoting::All && !style.rows_end_with_delimiter;
        let has_one_cell_above = style.header == Header::Absent && style.title == Title::Line;
        let columns_look_like_one_number = style.delimiter == ',' && self.width() == 2 && has_one_cell_above;
        let has_comma = columns[0].marked().any(|value| value.contains(','));
        let number_looks_like_two_columns =
            style.delimiter != ',' && self.width() == 1 && style.header == Header::Absent && has_comma;

        // Above a single column, a title may be taken for the column's name, and a numeric name for its first value.
        let is_single_column = self.width() == 1;
        let has_title = matches!(style.title, Title::Line | Title::WithComma | Title::Padded);
        let has_title_as_name = is_single_column && has_title && style.header != Header::Words;
        let has_value_as_name = is_single_column
            && matches!(style.header, Header::Counted | Header::Years)
            && (columns[0].is_integer() || columns[0].is_ambiguous());

        // A column that shows no decimal mark uses the mark of the other columns, or the point of a plain CSV
        // file.
        let proven = self.proven_marks();
        let breaks_convention =
            columns.iter().filter(|column| column.is_ambiguous()).any(|column| match proven[..] {
                [mark] => column.mark != Some(mark),
                [] if style.delimiter == ',' || is_single_column => column.mark != Some('.'),
                _ => false,
            });

        (is_bare && (columns_look_like_one_number || number_looks_like_two_columns))
            || has_title_as_name
            || has_value_as_name
            || breaks_convention
    }

    fn proven_marks(&self) -> Vec<char> {
        ['.', ',']
            .into_iter()
            .filter(|mark| self.columns.iter().any(|column| column.proven_mark() == Some(*mark)))
            .collect()
    }

    /// The options that the reader may ask the user for, because their values cannot be inferred from the file.
    fn ambiguities(&self) -> Vec<&'static str> {
        let Self { style, columns, .. } = self;
        let is_plain_csv = style.delimiter == ',' && self.width() > 1;
        let has_ambiguous_mark = columns.iter().any(Column::is_ambiguous)
            && match self.proven_marks().len() {
                0 => !is_plain_csv,
                proven => proven > 1,
            };

        let has_ambiguous_header = match style.header {
            Header::Words => false,
            // `Ada,5,7` may name three columns, unless it has a fraction and enough rows to compare it with.
            Header::Absent => {
                let has_text = columns.iter().any(|column| column.mark.is_none());
                has_text
                    && (self.rows() < 4
                        || columns.iter().all(|column| column.mark.is_none() || column.is_integer()))
            }
            // A single number may be a value, and so may `0,1` above other numbers of one digit.
            Header::Counted | Header::Years => {
                let is_small = |column: &Column| {
                    column.plain.iter().all(|value| value.trim_start_matches('-').len() <= 1)
                };
                let are_small =
                    style.header == Header::Counted && columns.len() <= 3 && columns.iter().all(is_small);
                style.row_names == RowNames::Absent && (columns.len() == 1 || are_small)
            }
        };
        [(has_ambiguous_mark, "--csv decimal="), (has_ambiguous_header, "--csv names=")]
            .into_iter()
            .filter_map(|(is_ambiguous, option)| is_ambiguous.then_some(option))
            .collect()
    }

    /// Returns the values of each column as a model gets them. A bad row is an error.
    async fn read(&self, bytes: Vec<u8>, state: &SessionState) -> Result<Vec<Vec<String>>, RowsError> {
        let mut options = TextOptions::default();
        options.form.encoding = match self.style.encoding {
            Encoding::Utf16Le => Some(encoding_rs::UTF_16LE),
            Encoding::Windows1252 => Some(encoding_rs::WINDOWS_1252),
            _ => None,
        };
        let recognised = format::recognise_source(Box::new(Cursor::new(bytes)), &options.form)
            .map_err(RowsError::Refused)?;
        assert_eq!(recognised.format, InputFormat::Csv);

        options.form.encoding = None;
        let text = OpenedText::new(recognised.source, &options.form)?;
        let schema = infer_schema(&text, TextFormat::Csv, "file", &options, &mut Vec::new())?;
        let found: Vec<&str> = schema.fields().iter().map(|field| field.name().as_str()).collect();
        if found.len() != self.width() || found[self.width() - self.names.len()..] != self.names {
            return Err(RowsError::Refused(format!("misread as the columns {found:?}")));
        }

        let strict = Arc::new(Quarantine::new(None, 0));
        let (table, _) = TextTable::new(
            Vec::new(),
            Some(text),
            TextFormat::Csv,
            &options.form,
            &schema,
            &[],
            strict,
            Arc::default(),
        );

        let index = |(name, column): (&String, &Column)| {
            table.schema().index_of(&hidden_columns::fed(name, column.mark.is_none())).unwrap()
        };
        let indexes: Vec<usize> = self.names.iter().zip(&self.columns).map(index).collect();
        let batches = collect(table.scan(state, Some(&indexes), &[], None).await?, state.task_ctx()).await?;
        let values = |index: usize| {
            let of_batch = |batch: &RecordBatch| -> Vec<String> {
                batch
                    .column(index)
                    .as_string::<i32>()
                    .iter()
                    .map(|value| value.unwrap_or_default().to_owned())
                    .collect()
            };
            batches.iter().flat_map(of_batch).collect()
        };
        Ok((0..indexes.len()).map(values).collect())
    }
}

#[tokio::test]
async fn a_table_is_read_back_however_it_was_saved() {
    let seeds = std::env::var("STARLING_CSV_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let state = SessionContext::new().state();
    let mut read = 0;
    let mut refused = 0;
    let mut failures = Vec::new();
    for (seed, case) in (0..seeds).map(|seed| (seed, Case::random(seed))) {
        if case.imitates_another_table() {
            continue;
        }

        let text = case.text();
        let problem = match case.read(case.style.encoded(&text), &state).await {
            Ok(values) if values.iter().eq(case.columns.iter().map(|column| &column.plain)) => {
                read += 1;
                continue;
            }
            Err(error) if case.ambiguities().iter().any(|option| error.to_string().contains(option)) => {
                refused += 1;
                continue;
            }
            Ok(values) => format!("misread as {:.300}", format!("{values:?}")),
            Err(error) => error.to_string(),
        };
        failures.push(format!("seed {seed}: {problem}\n  {:?}\n  {:.400}", case.style, format!("{text:?}")));
    }

    println!("{read} files were read and {refused} were refused as ambiguous, of {seeds} seeds");
    assert!(
        failures.is_empty(),
        "{} files failed:\n{}",
        failures.len(),
        failures[..failures.len().min(200)].join("\n")
    );

    assert!(read * 4 > seeds * 3, "only {read} of {seeds} seeds gave a file that could be read");
}
