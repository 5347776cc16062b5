//! Reads Excel and OpenDocument workbooks as CSV text. Only one sheet is read.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::io::{self, Cursor, Read, Seek};

use bytes::Bytes;
use calamine::{
    Cell, DataRef, DataType, ExcelDateTime, Ods, OdsError, Reader, Sheet, SheetType, SheetVisible, Sheets,
    Xls, XlsError, Xlsb, Xlsx, XlsxError,
};
use jiff::SignedDuration;

use crate::number_format::any_number;
use crate::source::text::opened::ByteSource;

/// First bytes of every ZIP archive, including `.xlsx`, `.xlsb` and `.ods` workbooks.
const ZIP_MAGIC: &[u8] = b"PK\x03\x04";
/// First bytes of the old `.xls` format, and of `.xlsx` workbooks with a password.
const OLD_MAGIC: &[u8] = b"\xd0\xcf\x11\xe0";
/// Largest workbook that is read, since it has to fit into memory.
const WORKBOOK_BYTES_MAX: u64 = 512 << 20;
/// Maximum number of cells of a sheet, empty ones included: enough for a million rows with a thousand
/// columns.
const SHEET_CELLS_MAX: u64 = 1 << 30;
/// A sheet with more rows is never treated as a cover sheet.
const COVER_ROWS_MAX: usize = 30;
const DAY_MILLISECONDS: f64 = 86_400_000.0;
/// Number of the day after 9999-12-31 in Excel's count of days.
const DAY_AFTER_LAST: f64 = 2_958_466.0;

type InMemory = Cursor<Bytes>;
type Book = Sheets<InMemory>;

/// The sheet that was read from a workbook.
pub(in crate::source) struct Workbook {
    pub csv: ByteSource,
    pub sheet: String,
    /// Names of the other sheets that have rows.
    pub others: Vec<String>,
    /// Whether no sheet was named, and another visible one has the same header.
    pub is_ambiguous: bool,
}

/// Whether a file with this beginning is a workbook. Other ZIP archives look the same and are refused by
/// [`as_csv`].
pub(in crate::source) fn is_workbook(head: &[u8]) -> bool {
    head.starts_with(ZIP_MAGIC) || head.starts_with(OLD_MAGIC)
}

/// Reads the sheet `wanted`, or else the first one with a table, visible sheets before hidden ones. An error of
/// the kind `InvalidData` describes the workbook; any other error comes from this machine or the source.
pub(in crate::source) fn as_csv(source: ByteSource, wanted: Option<&str>) -> io::Result<Workbook> {
    let mut bytes = Vec::new();
    source.take(WORKBOOK_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > WORKBOOK_BYTES_MAX {
        return Err(invalid("the workbook is larger than 512 MiB; save the sheet as `CSV UTF-8`"));
    }

    let mut book = opened(&bytes.into())?;
    let is_sheet = |sheet: &&Sheet| sheet.typ == SheetType::WorkSheet;
    let mut sheets: Vec<Sheet> = book.sheets_metadata().iter().filter(is_sheet).cloned().collect();
    sheets.sort_by_key(|sheet| sheet.visible != SheetVisible::Visible);
    sheets.retain(|sheet| has_rows(&mut book, &sheet.name));

    let chosen = match wanted {
        Some(wanted) => sheets.iter().position(|sheet| sheet.name.to_lowercase() == wanted.to_lowercase()),
        None => {
            let is_visible = |sheet: &Sheet| sheet.visible == SheetVisible::Visible;
            let table =
                sheets.iter().position(|sheet| is_visible(sheet) && !is_cover(&mut book, &sheet.name));
            Some(table.unwrap_or(0))
        }
    };

    let is_ambiguous =
        wanted.is_none() && chosen.is_some_and(|chosen| is_repeated(&mut book, &sheets[chosen..]));
    let mut others: Vec<String> = sheets.into_iter().map(|sheet| sheet.name).collect();
    let no_rows = || invalid("no sheet of the workbook has rows");
    if others.is_empty() {
        return Err(no_rows());
    }
    let Some(chosen) = chosen else {
        let wanted = wanted.unwrap_or_default();
        let all = others.join(", ");
        return Err(invalid(format!("it has no sheet '{wanted}' with rows; its sheets with rows are {all}")));
    };

    let sheet = others.remove(chosen);
    let extent = Extent::new(&mut book, &sheet)?.ok_or_else(no_rows)?;
    let csv = write_temp_csv(&mut book, &sheet, extent)?;
    Ok(Workbook { csv: Box::new(csv), sheet, others, is_ambiguous })
}

/// Whether another visible sheet has the header of the first.
fn is_repeated(book: &mut Book, sheets: &[Sheet]) -> bool {
    let [first, others @ ..] = sheets else { return false };
    let mut visible = others.iter().filter(|sheet| sheet.visible == SheetVisible::Visible).peekable();
    let names = visible.peek().and_then(|_| header(book, &first.name));
    names.is_some() && visible.any(|sheet| header(book, &sheet.name) == names)
}

/// The names in the first of the widest rows at the top, which skips a title.
fn header(book: &mut Book, sheet: &str) -> Option<BTreeSet<String>> {
    let mut rows: BTreeMap<u32, BTreeSet<String>> = BTreeMap::new();
    let visited = visit(book, sheet, |row, _, text| {
        rows.entry(row).or_default().insert(text.trim().to_lowercase());
        Ok(rows.len() <= COVER_ROWS_MAX)
    });
    visited.ok()?;
    rows.into_values().rev().max_by_key(BTreeSet::len)
}

/// Whether the sheet has only a title, notes or details such as `Author: Ada`, and no table.
fn is_cover(book: &mut Book, sheet: &str) -> bool {
    /// The cells of one row, without labels that end with a colon.
    #[derive(Default)]
    struct Cells {
        all: usize,
        numbers: usize,
    }
    let mut rows: BTreeMap<u32, Cells> = BTreeMap::new();
    let visited = visit(book, sheet, |row, _, text| {
        let cells = rows.entry(row).or_default();
        cells.all += usize::from(!text.trim_end().ends_with(':'));
        cells.numbers += usize::from(any_number(text).is_some());
        Ok(rows.len() <= COVER_ROWS_MAX)
    });
    let with_numbers = rows.values().filter(|cells| cells.numbers > 0).count();
    let wide = rows.values().filter(|cells| cells.all > 1).count();
    let is_table = rows.len() > COVER_ROWS_MAX
        || (wide >= 2 && wide * 2 > rows.len())
        || (with_numbers >= 2 && with_numbers * 2 >= rows.len());
    visited.is_ok() && !is_table
}

fn opened(bytes: &Bytes) -> io::Result<Book> {
    let reader = || Cursor::new(bytes.clone());
    let locked = || invalid("the workbook is protected by a password; save it without one");

    // The `.xlsx` reader is tried first, because an encrypted `.xlsx` file begins like an `.xls` file.
    let error = match Xlsx::<InMemory>::new(reader()) {
        Ok(book) => return Ok(Sheets::Xlsx(book)),
        Err(XlsxError::Password) => return Err(locked()),
        Err(error) => error,
    };
    if bytes.starts_with(OLD_MAGIC) {
        return match Xls::<InMemory>::new(reader()) {
            Ok(book) => Ok(Sheets::Xls(book)),
            Err(XlsError::Password) => Err(locked()),
            Err(error) => Err(unreadable(error)),
        };
    }
    if let Ok(book) = Xlsb::<InMemory>::new(reader()) {
        return Ok(Sheets::Xlsb(book));
    }

    let is_excel = !matches!(error, XlsxError::FileNotFound(_) | XlsxError::RelationshipNotFound);
    match Ods::<InMemory>::new(reader()) {
        Ok(book) => Ok(Sheets::Ods(book)),
        Err(OdsError::Password) => Err(locked()),
        Err(_) if is_excel => Err(unreadable(error)),
        Err(OdsError::FileNotFound(_) | OdsError::InvalidMime(_)) => {
            Err(invalid("it is a ZIP archive, not a workbook; unpack it"))
        }
        Err(error) => Err(unreadable(error)),
    }
}

/// The rows and columns from the first to the last cell with a value.
#[derive(Debug, Clone, Copy)]
struct Extent {
    first_row: u32,
    last_row: u32,
    first_column: u32,
    last_column: u32,
}

impl Extent {
    fn new(book: &mut Book, sheet: &str) -> io::Result<Option<Self>> {
        let mut found: Option<Self> = None;
        visit(book, sheet, |row, column, _| {
            let cell = Self { first_row: row, last_row: row, first_column: column, last_column: column };
            let seen = found.get_or_insert(cell);
            seen.first_row = seen.first_row.min(row);
            seen.last_row = seen.last_row.max(row);
            seen.first_column = seen.first_column.min(column);
            seen.last_column = seen.last_column.max(column);
            Ok(true)
        })?;
        Ok(found)
    }

    fn rows(self) -> u64 {
        u64::from(self.last_row - self.first_row) + 1
    }

    fn columns(self) -> u64 {
        u64::from(self.last_column - self.first_column) + 1
    }
}

fn has_rows(book: &mut Book, sheet: &str) -> bool {
    let mut found = false;
    let visited = visit(book, sheet, |_, _, _| {
        found = true;
        Ok(false)
    });
    // A sheet that cannot be read is kept, so that reading it reports the error.
    visited.is_err() || found
}

/// Writes the sheet as CSV to a temporary file.
fn write_temp_csv(book: &mut Book, sheet: &str, extent: Extent) -> io::Result<File> {
    if extent.rows() * extent.columns() > SHEET_CELLS_MAX {
        return Err(invalid(format!(
            "sheet '{sheet}' has cells in {} rows and {} columns, too many to read; delete the cells that \
             are far from the table, or save the sheet as `CSV UTF-8`",
            extent.rows(),
            extent.columns()
        )));
    }
    let mut file = tempfile::tempfile()?;
    let mut table = Table {
        writer: csv::Writer::from_writer(&file),
        extent,
        row: extent.first_row,
        column: extent.first_column,
    };
    visit(book, sheet, |row, column, text| {
        table.put(row, column, text)?;
        Ok(true)
    })?;
    table.fill_to(extent.last_row + 1, extent.first_column)?;
    table.writer.flush()?;
    drop(table);
    file.rewind()?;
    Ok(file)
}

struct Table<'file> {
    writer: csv::Writer<&'file File>,
    extent: Extent,
    /// Row and column of the next cell to write.
    row: u32,
    column: u32,
}

impl Table<'_> {
    fn put(&mut self, row: u32, column: u32, text: &str) -> io::Result<()> {
        if (row, column) < (self.row, self.column) {
            return Err(invalid("the cells of the sheet are out of order; save it as `CSV UTF-8`"));
        }
        self.fill_to(row, column)?;
        self.writer.write_field(text)?;
        self.column += 1;
        Ok(())
    }

    /// Writes empty cells up to this position.
    fn fill_to(&mut self, row: u32, column: u32) -> io::Result<()> {
        while self.row < row {
            self.fill_row_to(self.extent.last_column + 1)?;
            self.writer.write_record(None::<&[u8]>)?;
            self.row += 1;
            self.column = self.extent.first_column;
        }
        self.fill_row_to(column)
    }

    fn fill_row_to(&mut self, column: u32) -> io::Result<()> {
        while self.column < column {
            self.writer.write_field("")?;
            self.column += 1;
        }
        Ok(())
    }
}

/// Calls `on_cell` with the row, column and text of each cell that is not empty, until it returns false.
fn visit(
    book: &mut Book,
    sheet: &str,
    mut on_cell: impl FnMut(u32, u32, &str) -> io::Result<bool>,
) -> io::Result<()> {
    match book {
        Sheets::Xlsx(book) => {
            let mut cells = book.worksheet_cells_reader(sheet).map_err(unreadable)?;
            visit_each(|| cells.next_cell(), on_cell)
        }
        Sheets::Xlsb(book) => {
            let mut cells = book.worksheet_cells_reader(sheet).map_err(unreadable)?;
            visit_each(|| cells.next_cell(), on_cell)
        }
        // The library reads these formats into memory as a whole.
        book => {
            let cells = book.worksheet_range(sheet).map_err(unreadable)?;
            let (first_row, first_column) = cells.start().unwrap_or_default();
            for (row, column, cell) in cells.used_cells() {
                let text = text(cell);
                let row = first_row + row as u32;
                let column = first_column + column as u32;
                if !text.is_empty() && !on_cell(row, column, &text)? {
                    break;
                }
            }
            Ok(())
        }
    }
}

fn visit_each<'book, E: fmt::Display>(
    mut next: impl FnMut() -> Result<Option<Cell<DataRef<'book>>>, E>,
    mut on_cell: impl FnMut(u32, u32, &str) -> io::Result<bool>,
) -> io::Result<()> {
    while let Some(cell) = next().map_err(unreadable)? {
        let (row, column) = cell.get_position();
        let text = text(cell.get_value());
        if !text.is_empty() && !on_cell(row, column, &text)? {
            break;
        }
    }
    Ok(())
}

fn text(cell: &impl DataType) -> Cow<'_, str> {
    if let Some(text) = cell.get_string().or_else(|| cell.get_datetime_iso()) {
        return Cow::Borrowed(text);
    }
    let text = cell
        .get_float()
        .map(number)
        .or_else(|| cell.get_int().map(|value| value.to_string()))
        .or_else(|| cell.get_bool().map(|value| value.to_string()))
        .or_else(|| cell.get_datetime().map(moment))
        .or_else(|| cell.get_duration_iso().map(duration))
        .or_else(|| cell.get_error().map(|error| error.to_string()));
    Cow::Owned(text.unwrap_or_default())
}

/// The shortest text that reads back as the same number. Very long numbers get an exponent, so that they are
/// not mistaken for account numbers.
fn number(value: f64) -> String {
    let size = value.abs();
    if size == 0.0 || (1e-5..1e17).contains(&size) { value.to_string() } else { format!("{value:e}") }
}

/// Formats a date, a date with a time, a time of day or a duration.
fn moment(value: ExcelDateTime) -> String {
    let days = value.as_f64();
    if !(0.0..DAY_AFTER_LAST).contains(&days) {
        return number(days);
    }
    if value.is_duration() || days < 1.0 {
        return clock((days * DAY_MILLISECONDS).round() as u64);
    }
    let (year, month, day, hour, minute, second, millisecond) = value.to_ymd_hms_milli();
    let date = format!("{year:04}-{month:02}-{day:02}");
    let seconds = (u64::from(hour) * 60 + u64::from(minute)) * 60 + u64::from(second);
    match seconds * 1000 + u64::from(millisecond) {
        0 => date,
        time => format!("{date}T{}", clock(time)),
    }
}

/// OpenDocument stores times of day as durations, such as `PT10H30M00S`.
fn duration(iso: &str) -> String {
    let duration = iso.parse::<SignedDuration>().ok();
    let milliseconds = duration.and_then(|duration| u64::try_from(duration.as_millis()).ok());
    milliseconds.map_or_else(|| iso.to_owned(), clock)
}

fn clock(milliseconds: u64) -> String {
    let seconds = milliseconds / 1000;
    let fraction = milliseconds % 1000;
    let clock = format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
    if fraction == 0 { clock } else { format!("{clock}.{fraction:03}") }
}

fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

fn unreadable(error: impl fmt::Display) -> io::Error {
    invalid(format!("the workbook cannot be read ({error}); save the sheet as `CSV UTF-8`"))
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use calamine::{CellErrorType, Data, ExcelDateTimeType};

    use super::*;

    /// An .xlsx with the sheets Leer (no cells), Städte (a table that begins at B2) and Andere (one cell).
    const TOWNS: &str = "\
    UEsDBBQAAAAIAAAAIQDwFMF0ogAAABQBAAALAAAAX3JlbHMvLnJlbHONz8EOwiAMBuBXIb07Ng/GmLFdjIlXMx8AWcfIBiWAOt\
    9ejs548Nj0/7+mdbvYmT0wRENOQFWUwNAp6o3TAq7dabOHtqkvOMuUE3E0PrJccVHAmJI/cB7ViFbGgjy6vBkoWJnyGDT3Uk1S\
    I9+W5Y6HTwPWJjv3AkIFrHt5/EemYTAKj6TuFl36ceArkWUZNCYBy8yfFKYb0VRkFHhT89V7zRtQSwMEFAAAAAgAAAAhAN6sN8\
    HOAAAAXwEAAA8AAAB4bC93b3JrYm9vay54bWyNkE1qw0AMha8yaN+M40ApxnYolEAguzYHmHrkeIhHMtKk7YF6k16sk6QJaVdd\
    6e/j6Un18iOO5g1FA1MD81kBBqljH2jXwPZldfcAy7Z+Z9m/Mu9NpkkbGFKaKmu1GzA6nfGElCc9S3Qpl7KzOgk6rwNiiqMti+\
    LeRhcIzgqV/EeD+z50+MTdISKls4jg6FL2qkOYFNr6tEF/oiEXsYENooA5ddY+HwVGqpATmYP9TT6nr0+f8AYur3D5F34kj3LL\
    Lq7s4sjaixd7eVf7DVBLAwQUAAAACAAAACEAkYILBbwAAAB4AgAAGgAAAHhsL19yZWxzL3dvcmtib29rLnhtbC5yZWxztdLJCs\
    IwEIDhVwlzt+kiImLtRQSvUh8gpNMF2yRk4tK3NyKihQoe7HFI5v8IZJ3dupZd0FKjVQpREAJDJXXRqCqFY76bLSHbrA/YCudv\
    UN0YYn5FUQq1c2bFOckaO0GBNqj8SaltJ5wfbcWNkCdRIY/DcMHtZwOGTbYvUrARsLw3+EtZl2UjcavluUPlRgB+1fZENaLzUW\
    ErdI/X+QrwMTqemI6/08nEdPKdnv+TJte3SG/3Ob9wPvhCmztQSwMEFAAAAAgAAAAhAO+LS6uXAAAA8gAAAA0AAAB4bC9zdHls\
    ZXMueG1sZY7NCsIwEIRfJezdbiyliCTpreBZBa+h3f5AkpZslPr2thcFe5xvZphR1eKdeFHkcQoajpkEQaGZ2jH0Gu63+nCCyi\
    hOb0fXgSiJNR9Yw5DSfEbkZiBvOZtmCqvTTdHbtMrYI8+RbMtbyTvMpSzR2zGAUQ059+jYqKUT4elrny6tBgn4R47FDuX5Hu2L\
    Rbkh/O7g77/5AFBLAwQUAAAACAAAACEAMDqqL3oAAACWAAAACAAAAHhsLzEueG1sTY1LDsIwEEOvEs2eTmCBEErSDeIEcIBROz\
    QRzUeZCDg+UReIne1ny2b8xFW9uErIycJ+0KA4TXkOabFwv113Jxideef6FM/cVK8nseBbK2dEmTxHkiEXTp08co3Uuq0LSqlM\
    8zaKKx60PmKkkMCZLbtQI2fwX/9O3BdQSwMEFAAAAAgAAAAhAJdLWhOSAQAAeQQAAAgAAAB4bC8yLnhtbHVUy1KDMBT9FYxLlQ\
    RIwTohndG+tOPKxx4xtUwhdJJM2y9z5a4/ZiAtLQzJiuSee865JwAZ7Yvc2TIhs5LHwHMRcBhPy++M/8Tg4316dw9GlOxKsZYr\
    xpSj4VzGYKXU5gFCma5YkUi33DCuK8tSFInSW/ED5Uaw5LtuKnLoIxTCIsk4oKQ+GycqoUSUO0fEwNenafXw6ANHxSDjecbZmx\
    L6PJOUKMqTghGoKIHVHqZH/JMNvxFZ2tcwtjXIjPc2TGwNiepBT23oct2DnlmnLVWfl7mVXcffxkOdbBNv0MQbWAheD395zsSt\
    szj85rwv6IpjSz0/wO6AwO1lpJpUvxFeDcBhEA3b9Ymp++e6i73wtHAbPDUOv4xauzYzNVbXrsfPnxBdtRFzI2W8IhcH0dlrKx\
    HcJIJt1wu++mLAR+qOtQluzYj8wEXVGkT3EQo6gU3xxYyoM4EhMjKe61v8h43/0OJ/3+c+NLSTmwB1dMfh8RJhR2l4UnoZ1kqy\
    1lhSAAhcVmxtnsWwywMvPnfY/EfoP1BLAwQUAAAACAAAACEADYIcoKAAAADUAAAACAAAAHhsLzMueG1sTY7BCsIwDIZfpfTuMj\
    2ISNchiC+gPkDp6lZc05EGt8c320E8JOT/kj+JaZc0qk+gEjM2el/VWgX0uYvYN/r5uO1OurVmzvQuQwisZBxLowfm6QxQ/BCS\
    K1WeAkrnlSk5Fkk9lImC6zZTGuFQ10dILqK2ZmNXx84ayrMiOSvUr8VlrxU3OuIYMdyZhMdiDdvFAFsDqwAvIUbJf5vg96L9Al\
    BLAQIUAxQAAAAIAAAAIQDwFMF0ogAAABQBAAALAAAAAAAAAAAAAACAAQAAAABfcmVscy8ucmVsc1BLAQIUAxQAAAAIAAAAIQDe\
    rDfBzgAAAF8BAAAPAAAAAAAAAAAAAACAAcsAAAB4bC93b3JrYm9vay54bWxQSwECFAMUAAAACAAAACEAkYILBbwAAAB4AgAAGg\
    AAAAAAAAAAAAAAgAHGAQAAeGwvX3JlbHMvd29ya2Jvb2sueG1sLnJlbHNQSwECFAMUAAAACAAAACEA74tLq5cAAADyAAAADQAA\
    AAAAAAAAAAAAgAG6AgAAeGwvc3R5bGVzLnhtbFBLAQIUAxQAAAAIAAAAIQAwOqovegAAAJYAAAAIAAAAAAAAAAAAAACAAXwDAA\
    B4bC8xLnhtbFBLAQIUAxQAAAAIAAAAIQCXS1oTkgEAAHkEAAAIAAAAAAAAAAAAAACAARwEAAB4bC8yLnhtbFBLAQIUAxQAAAAI\
    AAAAIQANghygoAAAANQAAAAIAAAAAAAAAAAAAACAAdQFAAB4bC8zLnhtbFBLBQYAAAAABwAHAJsBAACaBgAAAAA=";
    /// A ZIP archive of one CSV file.
    const ARCHIVE: &str = "\
    UEsDBBQAAAAAAAAAIQDFEJckBAAAAAQAAAAFAAAAYS5jc3ZhLGIKUEsBAhQDFAAAAAAAAAAhAMUQlyQEAAAABAAAAAUAAAAAAA\
    AAAAAAAIABAAAAAGEuY3N2UEsFBgAAAAABAAEAMwAAACcAAAAAAA==";

    fn read(base64: &str) -> io::Result<Workbook> {
        as_csv(Box::new(Cursor::new(STANDARD.decode(base64).unwrap())), None)
    }

    #[test]
    fn the_first_sheet_with_rows_is_read_as_csv() {
        let mut towns = read(TOWNS).unwrap();
        let mut csv = String::new();
        towns.csv.read_to_string(&mut csv).unwrap();
        let expected = r#"name,price,since,at,ok,note,open
"Müller, Köln",1234.5,2026-12-23,2026-12-23T10:00:00,true,#DIV/0!,10:30:00
"a""b",0.1,,2026-01-01T00:00:00.500,false,,30:00:00
,,,,,,
x,1e300,,,,,
"#;
        assert_eq!(csv, expected);
        assert_eq!((towns.sheet.as_str(), towns.others), ("Städte", vec!["Andere".to_owned()]));
    }

    #[test]
    fn files_without_a_table_are_refused_with_a_reason() {
        let broken = STANDARD.encode(&STANDARD.decode(TOWNS).unwrap()[..1000]);
        let old = STANDARD.encode(b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1");
        for (file, expected) in [
            (ARCHIVE, "it is a ZIP archive, not a workbook; unpack it"),
            (broken.as_str(), "the workbook cannot be read"),
            (old.as_str(), "the workbook cannot be read"),
        ] {
            let error = read(file).err().unwrap();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn cells_are_written_exactly() {
        let moment = |days, kind, is_1904| Data::DateTime(ExcelDateTime::new(days, kind, is_1904));
        for (cell, expected) in [
            (Data::Float(5.0), "5"),
            (Data::Float(0.1 + 0.2), "0.30000000000000004"),
            (Data::Float(-1234567.5), "-1234567.5"),
            (Data::Float(1.5e18), "1.5e18"),
            (Data::Int(7), "7"),
            (Data::Bool(false), "false"),
            (Data::String(" 007".to_owned()), " 007"),
            (Data::Error(CellErrorType::NA), "#N/A"),
            (Data::Empty, ""),
            (Data::DateTimeIso("2026-12-23".to_owned()), "2026-12-23"),
            (Data::DurationIso("PT10H30M00S".to_owned()), "10:30:00"),
            (moment(46379.0, ExcelDateTimeType::DateTime, false), "2026-12-23"),
            (moment(44917.0, ExcelDateTimeType::DateTime, true), "2026-12-23"),
            (moment(46379.75, ExcelDateTimeType::DateTime, false), "2026-12-23T18:00:00"),
            (moment(0.75, ExcelDateTimeType::DateTime, false), "18:00:00"),
            (moment(1.25, ExcelDateTimeType::TimeDelta, false), "30:00:00"),
            (moment(-1.0, ExcelDateTimeType::DateTime, false), "-1"),
        ] {
            assert_eq!(text(&cell), expected, "{cell:?}");
        }
    }
}
