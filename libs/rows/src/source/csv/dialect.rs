//! Recognises from a sample of lines how a CSV file was written: its delimiter, its header, and the types and
//! number formats of its columns.

use std::collections::BTreeSet;

use super::decimal_mark::{self, MarkEvidence};
use super::form::CsvFormatOptions;
use super::layout::{CsvLayout, Record, has_values, has_width, records, trim_delimiter};
use super::preamble::{self, NO_ROWS};
use super::rewritten::{Style, are_escaped};
use super::single_column::SingleColumn;
use super::{ending, header, lone_quotes};
use crate::column::ColumnTraits;
use crate::number_format::{DecimalMark, NumberFormat};
use crate::typing::{ColumnType, is_long_number, is_missing, is_missing_number, is_numeric_identifier};

/// Groups of digits with spaces between them are an identifier if all values have the same length of this
/// many bytes or more, as telephone numbers do.
const IDENTIFIER_BYTES_MIN: usize = 11;
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::source) struct CsvDialect {
    pub delimiter: u8,
    pub style: Style,
    /// Whether the user has stated what quotes mean.
    pub are_quotes_stated: bool,
    /// Set if the lines of a CSV file have one value and no delimiter.
    pub single_column: Option<SingleColumn>,
    /// Number of records before the first row: the column names and the lines above them.
    pub records_before_rows: usize,
    /// Whether the record after the header is a line of units.
    pub has_units: bool,
    /// The column names as the file has them.
    pub header: Vec<String>,
    pub columns: Vec<CsvColumn>,
    /// The decimal marks that the values of some column show beyond doubt.
    pub marks: BTreeSet<DecimalMark>,
    /// Reports which lines are not rows, and which assumptions were made.
    pub notes: Vec<String>,
}

/// A column as the sampled lines show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::source) struct CsvColumn {
    pub name: String,
    pub kind: ColumnType,
    pub format: NumberFormat,
    /// A number that fits both decimal marks, if no other value of the column shows which applies.
    pub ambiguous: Option<String>,
    pub has_values: bool,
    pub traits: ColumnTraits,
}

impl CsvDialect {
    /// Recognises the dialect from complete lines: `lines` from the beginning of the file, `further` from all
    /// over it.
    pub(in crate::source) fn new(
        lines: &str,
        further: &[String],
        form: &CsvFormatOptions,
    ) -> Result<Self, String> {
        let layout = layout(lines, form)?;
        let read = |lines| records(lines, layout.delimiter, layout.style);
        let mut all: Vec<Record> = read(lines.as_bytes()).collect();
        if layout.width == 1 {
            all.iter_mut().flatten().for_each(trim_delimiter);
        }
        let preamble = preamble::find(lines, &all, layout.width, form.names)?;
        let names = header::distinct(&preamble.names);
        let mut notes = preamble.notes;
        let mut rows = rows_in(&all[preamble.first_row..], layout.width, &preamble.names);
        let has_units = has_values(&preamble.names)
            && rows.split_first().is_some_and(|(first, below)| {
                **first == all[preamble.first_row] && header::is_line_of_units(first, below)
            });
        if has_units {
            rows.remove(0);
        }

        let further: Vec<Record> = further
            .iter()
            .flat_map(|lines| read(lines.as_bytes()))
            .filter(|row| row.len() == layout.width)
            .collect();
        let further: Vec<&Record> = further.iter().collect();
        let sample = |index: usize| (values_at(&rows, index), values_at(&further, index));
        let samples: Vec<(Vec<&str>, Vec<&str>)> = (0..names.len()).map(sample).collect();
        let evidence =
            samples.iter().map(|(first, further)| MarkEvidence::new(&[&first[..], &further[..]].concat()));
        let evidence: Vec<MarkEvidence> = evidence.collect();
        let marks = decimal_mark::file_marks(&evidence);

        // A file with a single column shows no delimiter, so only the default comma counts there.
        let delimiter = Some(layout.delimiter).filter(|delimiter| layout.width > 1 || *delimiter == b',');
        let mut columns = Vec::with_capacity(names.len());
        for ((name, (first, further)), evidence) in names.into_iter().zip(&samples).zip(evidence) {
            let format = evidence.format(form.decimal, &marks, delimiter);
            // In a file with commas between values, `4,5` may be a list. SQL gets it as text.
            let may_be_list = delimiter == Some(b',') && form.decimal.is_none();
            let ambiguous =
                if matches!(format, NumberFormat::Assumed(_)) { evidence.ambiguous } else { None };
            let column = column(name, first, further, format, ambiguous, may_be_list);
            notes.extend(decimal_mark_note(&column, delimiter));
            columns.push(column);
        }

        let delimiter = layout.delimiter;
        let style = layout.style;
        let records_before_rows = preamble.first_row;
        let are_quotes_stated = form.quotes.is_some();
        let single_column = (layout.width == 1 && columns.len() == 1)
            .then(|| SingleColumn::new(lines.as_bytes(), style, records_before_rows));
        Ok(Self {
            delimiter,
            style,
            are_quotes_stated,
            single_column,
            records_before_rows,
            has_units,
            header: preamble.names,
            columns,
            marks,
            notes,
        })
    }
}

/// Returns the data rows. Leaves out rows with too many values, repeated headers, a total and footnotes. `width` is the
/// usual number of values in a record.
fn rows_in<'a>(records: &'a [Record], width: usize, header: &[String]) -> Vec<&'a Record> {
    let columns = header.len();
    let is_row = |record: &Record| {
        record.len() >= width.min(columns) && has_values(record) && !ending::is_footnote(record, columns)
    };
    let is_total = |record: &Record| {
        ending::begins_like_total(record) && ending::is_sum(record, records.iter().cloned())
    };
    let end = match records.iter().rposition(is_row) {
        Some(last) if is_total(&records[last]) => last,
        Some(last) => last + 1,
        None => records.len(),
    };
    let rows = records[..end].iter().filter(|row| row.len() <= columns || has_width(row, columns));
    rows.filter(|row| !header::is_repeated(header, row.iter().map(String::as_str))).collect()
}

/// Returns the values of a column that are not missing.
fn values_at<'a>(rows: &[&'a Record], index: usize) -> Vec<&'a str> {
    rows.iter()
        .filter_map(|row| row.get(index))
        .map(String::as_str)
        .filter(|cell| !is_missing(cell))
        .collect()
}

/// A note on an ambiguous number such as `1,234`, whose decimal mark was guessed from other columns or from the
/// delimiter. A decimal point in a comma-separated file needs no note.
fn decimal_mark_note(column: &CsvColumn, delimiter: Option<u8>) -> Option<String> {
    let value = column.ambiguous.as_ref()?;
    let mark = column.format.mark()?;
    let plain =
        mark.plain(value).filter(|plain| plain != value || !matches!(delimiter, None | Some(b',')))?;
    let name = &column.name;
    let other = mark.other().symbol();
    Some(format!("column '{name}': {value} is read as {plain}; if that is wrong, use --csv decimal={other}"))
}

fn layout(lines: &str, form: &CsvFormatOptions) -> Result<CsvLayout, String> {
    let has_quotes = form.quotes.unwrap_or(true);
    let style = Style { has_quotes, has_backslashes: has_quotes && are_escaped(lines)?, ..Style::PLAIN };
    let delimiter = form.delimiter.or_else(|| has_quoted_names_between_spaces(lines).then_some(b' '));
    let layout = CsvLayout::new(lines, delimiter, style).ok_or(NO_ROWS)?;
    let may_have_literal_quotes = form.quotes.is_none() && !style.has_backslashes;
    if may_have_literal_quotes && lone_quotes::has_lone_quotes(lines, layout.delimiter) {
        // If quotes are part of the strings, all rows have the same width once quotes are read as plain
        // characters.
        let plain = CsvLayout::new(lines, delimiter, Style { has_quotes: false, ..style });
        return Ok(plain.filter(CsvLayout::is_even).unwrap_or(layout));
    }
    Ok(layout)
}

/// Recognises the default of R's `write.table` by its header: `"age" "income"`.
fn has_quoted_names_between_spaces(lines: &str) -> bool {
    let names = lines.lines().next().and_then(|line| line.strip_prefix('"')?.strip_suffix('"'));
    names.is_some_and(|names| names.contains("\" \"") && names.split("\" \"").all(|name| !name.contains('"')))
}

/// Infers the type of a column from `values`, which come from the first rows. `further` holds values from other parts
/// of the file. They can widen an integer column: to numbers if they have fractions, or to text if they are
/// identifiers such as `007`. With `may_be_list`, values such as `4,5` are text.
fn column(
    name: String,
    values: &[&str],
    further: &[&str],
    format: NumberFormat,
    ambiguous: Option<String>,
    may_be_list: bool,
) -> CsvColumn {
    // An ambiguous number is numeric with either decimal mark, so the point is assumed to find the type.
    let parsing_format =
        if format.mark().is_none() { NumberFormat::Assumed(Some(DecimalMark::Point)) } else { format };
    let plain: Vec<_> = values.iter().map(|value| parsing_format.for_parsing(value)).collect();
    let mut kind = ColumnType::new(plain.iter().map(|value| &**value));
    for cell in further {
        kind = match (kind, ColumnType::new(std::iter::once(&*parsing_format.for_parsing(cell)))) {
            (ColumnType::Integer, ColumnType::Number) => ColumnType::Number,
            (ColumnType::Integer, ColumnType::Text) if is_numeric_identifier(cell) => ColumnType::Text,
            _ => kind,
        };
    }

    let present = || values.iter().chain(further).copied();
    let is_undecided = ambiguous.is_some() && format.mark().is_none();
    if kind == ColumnType::Integer && (is_undecided || present().any(|value| value.contains('.'))) {
        kind = ColumnType::Number;
    }
    let is_identifier = |value: &str| {
        let value = value.trim();
        value.contains(' ') && value.len() >= IDENTIFIER_BYTES_MIN && value.len() == values[0].trim().len()
    };
    let is_list = may_be_list && format == NumberFormat::Known(DecimalMark::Comma);
    if is_list || (kind == ColumnType::Integer && present().all(is_identifier)) {
        kind = ColumnType::Text;
    }
    let odd_value = (kind == ColumnType::Text).then(|| odd_value(present(), parsing_format)).flatten();
    let may_be_numeric = kind != ColumnType::Text || odd_value.is_some();
    let ambiguous = if may_be_numeric { ambiguous } else { None };
    let unclear_value = if is_undecided { ambiguous.clone() } else { None };
    let has_long_numbers = kind != ColumnType::Text && present().any(is_long_number);
    let traits = ColumnTraits { odd_value, unclear_value, has_long_numbers, ..ColumnTraits::default() };
    CsvColumn { name, kind, format, ambiguous, has_values: present().next().is_some(), traits }
}

/// Finds the value that keeps a column from being numeric, such as `x` in `1`, `2`, `x`. Returns an empty string if
/// there is no such value, as in an empty column, and `None` if the column really holds strings, such as postcodes.
fn odd_value<'a>(values: impl Iterator<Item = &'a str>, format: NumberFormat) -> Option<String> {
    let mut has_numbers = false;
    let mut odd = None;
    for value in values {
        if is_numeric_identifier(value) {
            return None;
        }
        if format.for_parsing(value).trim().parse::<f64>().is_ok() {
            has_numbers = true
        } else {
            odd = odd.or(Some(value))
        }
    }
    match odd {
        Some(odd) => (has_numbers || is_missing_number(odd)).then(|| odd.to_owned()),
        None => Some(String::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dialect_of(lines: &str) -> CsvDialect {
        CsvDialect::new(lines, &[], &CsvFormatOptions::default()).unwrap()
    }

    fn detected(lines: &str) -> (char, Vec<String>, Vec<ColumnType>) {
        let dialect = dialect_of(lines);
        let (names, kinds) = dialect.columns.into_iter().map(|column| (column.name, column.kind)).unzip();
        (dialect.delimiter.into(), names, kinds)
    }

    #[test]
    fn a_table_of_r_has_spaces_between_values() {
        use ColumnType::{Number, Text};
        let (delimiter, names, kinds) = detected("\"fee\" \"my plan\"\n2.5 \"a b\"\nNA \"c\"\n3 \"d\"\n");
        assert_eq!((delimiter, names.join(","), kinds), (' ', "fee,my plan".to_owned(), vec![Number, Text]));
    }

    #[test]
    fn the_same_table_is_read_however_it_was_saved() {
        use ColumnType::{Integer, Number, Text};
        for (saved_as, lines, delimiter) in [
            ("plain", "id,fee,plan\n1,2.5,a\n2,3,b\n", ','),
            ("Windows", "id,fee,plan\r\n1,2.5,a\r\n2,3,b\r\n", ','),
            ("quoted", "\"id\",\"fee\",\"plan\"\n\"1\",\"2.5\",\"a\"\n\"2\",\"3\",\"b\"\n", ','),
            ("European", "id;fee;plan\n1;2,5;a\n2;3;b\n", ';'),
            ("tabs", "id\tfee\tplan\n1\t2.5\ta\n2\t3\tb\n", '\t'),
            ("with a title", "Customers, 2026\n\nid,fee,plan\n1,2.5,a\n2,3,b\n", ','),
            ("with a title of a spreadsheet", "Customers;;\n;;\nid;fee;plan\n1;2,5;a\n2;3;b\n", ';'),
            ("with empty rows", "id,fee,plan\n,,\n1,2.5,a\n\n2,3,b\n,,\n", ','),
            ("with spaces", "id, fee, plan\n1, 2.5, \"a, c\"\n2, 3, b\n", ','),
            ("with a total", "id,fee,plan\n1,2.5,a\n2,3,b\nTotal:,5.5,\n", ','),
            ("joined", "id,fee,plan\n1,2.5,a\n\u{feff}id,fee,plan\n2,3,b\n", ','),
            ("with groups", "Key,,Value\nid,fee,plan\n1,2.5,a\n2,3,b\n", ','),
            ("with details", "sep=;\nYear:;2026;\nid;fee;plan\n1;2,5;a\n2;3;b\n", ';'),
            ("with a note below", "id;fee;plan\n1;2,5;a\n2;3;b\n\nSource: office\n", ';'),
        ] {
            let expected =
                (delimiter, vec!["id".into(), "fee".into(), "plan".into()], vec![Integer, Number, Text]);
            assert_eq!(detected(lines), expected, "{saved_as}");
        }
    }

    #[test]
    fn a_header_of_another_width_stays_the_header() {
        for (lines, names) in [
            ("a,b\n1,2,\n3,4,\n", &["a", "b"][..]),
            ("a,b,\n1,2\n3,4\n", &["a", "b"]),
            ("a,b,note\n1,2\n3,4\n", &["a", "b", "note"]),
            (",a\n0,5\n1,7\n", &["column_1", "a"]),
        ] {
            assert_eq!(
                (detected(lines).1, dialect_of(lines).records_before_rows),
                (names.iter().map(ToString::to_string).collect(), 1),
                "{lines}"
            );
        }
        for (lines, counts) in [
            ("a,b\n0.5,5,6\n0.5,7,8\n", "2 names and its rows have 3"),
            ("\"a\",\"b\"\n\"1\",5,6\n\"2\",7,8\n", "2 names and its rows have 3"),
            ("\"a\"\n\"1\",5.5\n\"2\",7.5\n", "1 names and its rows have 2"),
        ] {
            let refused = CsvDialect::new(lines, &[], &CsvFormatOptions::default()).unwrap_err();
            assert!(refused.starts_with(&format!("its header has {counts} values")), "{refused}");
        }
    }

    #[test]
    fn telephone_numbers_are_not_taken_for_thousands() {
        let kinds = detected("phone;fee\n555 123 456;12 500\n555 987 654;13 200\n").2;
        assert_eq!(kinds, [ColumnType::Text, ColumnType::Integer]);
    }

    #[test]
    fn commas_between_fractions_are_not_taken_for_delimiters() {
        let (delimiter, names, _) = detected("a;b\n1,5;2,5\n3,5;4,5\n");
        assert_eq!((delimiter, names), (';', vec!["a".to_owned(), "b".to_owned()]));
    }

    #[test]
    fn a_single_column_has_no_delimiter() {
        assert_eq!(detected("text\nhello\nyou\n").1, ["text"]);
        assert_eq!(detected("text\n\"hello, world\"\n").1, ["text"]);
        assert_eq!(detected("text\nI came, saw\nok, fine\nyes, no\ngreat\n").1, ["text"]);
    }

    #[test]
    fn fractions_further_on_are_noticed_and_nothing_else() {
        let kinds = |further: &str| {
            let detected =
                CsvDialect::new("id,fee\n1,2\n", &[further.to_owned()], &CsvFormatOptions::default())
                    .unwrap();
            detected.columns.into_iter().map(|column| column.kind).collect::<Vec<_>>()
        };
        assert_eq!(kinds("2,2.5\nx,3\n"), [ColumnType::Integer, ColumnType::Number]);
        assert_eq!(kinds("02139,3\n"), [ColumnType::Text, ColumnType::Integer]);
    }

    #[test]
    fn a_column_may_hold_numbers_though_not_all_its_values_are() {
        let traits = |values: &str| dialect_of(&format!("id,x\n{values}")).columns[1].traits.clone();
        for (values, odd) in [
            ("1,5\n2,?\n3,6\n", Some("?")),
            ("1,5\n2,#DIV/0!\n", Some("#DIV/0!")),
            ("1,A-7\n2,12\n", Some("A-7")),
            ("1,\n2,NA\n", Some("")),
            ("1,a\n2,b\n", None),
            ("1,02139\n2,12345\n", None),
            ("1,5\n2,6\n", None),
        ] {
            assert_eq!(traits(values).odd_value.as_deref(), odd, "{values}");
        }
    }

    #[test]
    fn numbers_that_can_be_read_in_two_ways_are_named() {
        let unclear = |lines: &str| dialect_of(lines).columns[1].traits.unclear_value.clone();
        assert_eq!(unclear("town;people\nA;12.500\nB;950\n").as_deref(), Some("12.500"));
        assert_eq!(unclear("town;people;rate\nA;12.500;0,5\n"), None);
        assert_eq!(unclear("town,people\nA,12.500\nB,950\n"), None);
    }

    #[test]
    fn rows_without_names_get_some() {
        assert_eq!(detected("1,2.5\n3,4\n").1, ["column_1", "column_2"]);
        assert_eq!(dialect_of("1,2.5\n3,4\n").records_before_rows, 0);
        assert_eq!(detected("0,1,2\n5,6,7\n").1, ["0", "1", "2"]);
        assert_eq!(detected(",a,a\n0,1,2\n").1, ["column_1", "a", "a_2"]);
        let unclear = CsvDialect::new("A,5,7\nB,6,8\n", &[], &CsvFormatOptions::default()).unwrap_err();
        assert!(unclear.contains("'A', '5', '7'; use --csv names=yes or --csv names=no"), "{unclear}");
        let specified = CsvFormatOptions { names: Some(false), ..CsvFormatOptions::default() };
        assert_eq!(CsvDialect::new("A,5,7\nB,6,8\n", &[], &specified).unwrap().records_before_rows, 0);
    }

    #[test]
    fn quotes_are_part_of_texts_where_they_hold_nothing_together() {
        let lines = "id\ttext\tx\n1\t\"Great film\t5\n2\tbad\t1\n4\t\"Nice\" one\t4\n";
        assert!(!dialect_of(lines).style.has_quotes);
        assert!(dialect_of("id,text\n1,\"a, b\"\n").style.has_quotes);
        assert!(dialect_of("id,text\n1,\"say \\\"hi\\\" now\"\n").style.has_backslashes);
    }
}
