//! Reads a CSV body as in RFC 4180. Its cells become JSON values, which [`JsonTable`] reads like any other rows.
//!
//! The `csv` crate is not used, because it skips empty lines and lets an unclosed quote swallow all further lines. Both
//! would give the caller fewer results than rows, without an error.

use std::borrow::Cow;
use std::collections::HashSet;

use bumpalo::Bump;
use starling_domain::models::DataType;
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_serving::request_schema::RequestSchema;
use starling_tensors::categories::CELLS_PARAMETER;
use starling_tensors::json_records::Cell;
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::json_writer::push_quoted;
use starling_tensors::missing::is_missing_marker;
use starling_tensors::table_cells::is_missing_number;

use super::sent_field::located;
use super::table::{JsonTable, MISSING_VALUES_MAX, require_width, type_in};
use super::{AnswerForm, Dialect, RowsRequest, finish};
use crate::RequestError;

/// Maximum number of cells in a line. An image of 512 by 512 pixels fits.
const WIDTH_MAX: usize = 1 << 20;
const NO_HEADER: &str = "send it as `text/csv; header=absent`";

/// A body in CSV.
#[derive(Debug, Clone, Copy)]
pub struct CsvBody<'b> {
    pub bytes: &'b [u8],
    /// Whether the first line is a header, if the content type specifies it. Otherwise the dialect decides.
    pub has_header: Option<bool>,
}

/// The index of the field for each cell of a line. A cell without one is left out, and a matrix has several cells.
type Columns = Vec<Option<usize>>;

impl<'b> CsvBody<'b> {
    /// `None` unless the content type is `text/csv`. A JSON object or list is JSON whatever its label.
    pub fn new(content_type: &[u8], bytes: &'b [u8]) -> Option<Self> {
        content_type.get(.."text/csv".len()).filter(|start| start.eq_ignore_ascii_case(b"text/csv"))?;
        if Json::parse(bytes).is_ok_and(|it| matches!(it.kind(), JsonKind::List | JsonKind::Object)) {
            return None;
        }
        let parameters = String::from_utf8_lossy(content_type).to_ascii_lowercase().replace([' ', '"'], "");
        let is_present = parameters.contains(";header=present");
        let has_header = (is_present || parameters.contains(";header=absent")).then_some(is_present);
        Some(Self { bytes, has_header })
    }

    /// Returns the rows, and whether they had a header. An error names the row and the field, and never repeats a value.
    pub fn read(self, schema: &RequestSchema, dialect: Dialect) -> Result<(RowsRequest, bool), RequestError> {
        let text = str::from_utf8(self.bytes)
            .map_err(|error| format!("the CSV body is not UTF-8 at byte {}", error.valid_up_to() + 1))?;
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let mut cells = Vec::new();
        let after_first = split_line(text, &mut cells)
            .map_err(|problem| blame_delimiter(text, format!("line 1: {problem}").into()))?;

        let rewritten = Bump::new();
        let mut table = JsonTable::new(schema, dialect);
        // A row such as `0,1` is no header, also if the model's columns are numbered.
        let names = cells.iter().filter(|cell| cell.parse::<f64>().is_err() && table.find(cell).is_some());
        let is_header = dialect == Dialect::Mlflow || names.count() * 2 >= cells.len();
        let has_header = self.has_header.unwrap_or(is_header);
        let lines = if has_header { after_first } else { text };
        let columns = match cells.len() {
            _ if text.is_empty() => Err("the CSV body is empty".to_owned().into()),
            _ if has_header => columns_of_header(&cells, &table, schema),
            width => columns_by_position(width, &table, schema),
        }
        .map_err(|error| blame_delimiter(text, error))?;
        // With a single column, an empty line is a missing value.
        let lines = if columns.len() > 1 { lines.trim_end_matches(['\r', '\n']) } else { lines };
        if lines.is_empty() {
            return Err(format!("the CSV body has only a header; if it is a row, {NO_HEADER}").into());
        }

        // A cell has no JSON type that a model could validate.
        columns.iter().flatten().for_each(|index| table.field_at(*index).originals = None);
        add_lines(lines, &columns, schema, &rewritten, &mut table)?;

        let mut read = finish(table, ModelInferRequest::default(), AnswerForm::Predictions)?;
        for input in &mut read.request.inputs {
            if matches!(schema.input_type(&input.name), Some((DataType::Bytes, _))) {
                input.parameters.insert(CELLS_PARAMETER.to_owned(), InferParameter::TRUE);
            }
        }
        Ok((read, has_header))
    }
}

/// Replaces an error about the first line if that line seems to have another delimiter.
fn blame_delimiter(text: &str, error: RequestError) -> RequestError {
    let line = text.lines().next().unwrap_or_default();
    if line.matches([';', '\t']).count() > line.matches(',').count() {
        return "line 1 has semicolons or tabs between its values; a CSV body needs commas".to_owned().into();
    }
    error
}

fn columns_of_header(
    header: &[Cow<'_, str>],
    table: &JsonTable<'_, '_>,
    schema: &RequestSchema,
) -> Result<Columns, RequestError> {
    // pandas writes its index as a first column without a name, and numbers the columns of a table without names.
    let skipped = usize::from(header.len() > 1 && header[0].is_empty());
    let names = &header[skipped..];
    let mut columns = vec![None; skipped];
    if names.iter().enumerate().all(|(index, name)| *name == index.to_string()) {
        return Ok([columns, columns_by_position(names.len(), table, schema)?].concat());
    }
    // The line may be a row, so the error repeats none of its cells.
    if names.iter().all(|name| table.find(name).is_none()) {
        let has_matrix = matches!(&schema.fields[..], [only] if only.shape.len() == 2);
        let hint = if has_matrix { "; a push with --columns names the columns of a matrix" } else { "" };
        let problem = format!("the header names none of the model's fields ({})", table.names());
        return Err(
            format!("{problem}; if the first line is a row, use :predict or {NO_HEADER}{hint}").into()
        );
    }

    let mut seen = HashSet::new();
    for name in names {
        let index = Some(table.index_of(name, None)?);
        if !seen.insert(index) {
            return Err(located(None, name, "is in the header twice").into());
        }
        columns.push(index);
    }
    Ok(columns)
}

fn columns_by_position(
    width: usize,
    table: &JsonTable<'_, '_>,
    schema: &RequestSchema,
) -> Result<Columns, RequestError> {
    if let Some(columns) = table.ordered_fields(|| width) {
        return require_width(1, columns.len(), width).map(|()| columns);
    }
    let index = table.only_field(JsonKind::List).map_err(|_| {
        format!("the CSV body needs a header with the fields {}{}", table.names(), table.order_advice())
    })?;
    let expected = match type_in(schema, index) {
        None | Some((_, [-1 | 1])) => 1,
        Some((_, [_, expected])) => usize::try_from(*expected).unwrap_or(width),
        Some(_) => width,
    };
    require_width(1, expected, width).map(|()| vec![Some(index); width])
}

/// Adds a row for each line. The table borrows a plain number from the body, and any other value from `rewritten`.
fn add_lines<'j>(
    mut lines: &'j str,
    columns: &[Option<usize>],
    schema: &RequestSchema,
    rewritten: &'j Bump,
    table: &mut JsonTable<'_, 'j>,
) -> Result<(), RequestError> {
    let matrix = match columns {
        [.., one, other] if one == other => *one,
        _ => None,
    };
    let is_text = |index| matches!(type_in(schema, index), None | Some((DataType::Bytes, _)));
    let fields = Vec::from_iter(columns.iter().map(|index| index.map(|index| (index, is_text(index)))));
    let mut json = String::new();
    let take_value = |json: &mut String| {
        let text = rewritten.alloc_slice_copy(json.as_bytes());
        json.clear();
        Json::parse(text).map_err(|error| error.to_string())
    };

    let mut cells = Vec::new();
    let mut empty_count = 0;
    let mut row = 0;
    while !lines.is_empty() {
        row += 1;
        lines = split_line(lines, &mut cells).map_err(|problem| format!("row {row}: {problem}"))?;
        require_width(row, columns.len(), cells.len())?;
        // An empty cell takes one byte in the body, and several times as many from here on.
        empty_count += cells.iter().filter(|cell| cell.is_empty()).count();
        if empty_count > MISSING_VALUES_MAX {
            return Err(format!("more than {MISSING_VALUES_MAX} cells are empty; send fewer rows").into());
        }

        for (cell, field) in cells.iter().zip(&fields) {
            let Some((index, is_text)) = *field else { continue };
            match cell {
                _ if matrix.is_some() => {
                    json.push(if json.is_empty() { '[' } else { ',' });
                    push_cell(cell, is_text, &mut json);
                }
                Cow::Borrowed(text) if !is_text && let Some(number) = Cell::from_decimal(text) => {
                    table.add_value(index, number)?;
                }
                _ => {
                    push_cell(cell, is_text, &mut json);
                    table.add_value(index, take_value(&mut json)?)?;
                }
            }
        }
        if let Some(index) = matrix {
            json.push(']');
            table.add_value(index, take_value(&mut json)?)?;
        }
        table.end_row()?;
    }
    Ok(())
}

/// Writes a cell as JSON. An unusual number, such as `+1`, is left to the input as a string.
fn push_cell(cell: &str, is_text: bool, json: &mut String) {
    if is_text && !cell.is_empty() {
        return push_quoted(cell, json);
    }
    let cell = cell.trim();
    if is_missing_marker(cell) || is_missing_number(cell) {
        return json.push_str("null");
    }
    match Json::parse(cell.as_bytes()) {
        Ok(value) if value.kind() != JsonKind::Object => json.push_str(value.text()),
        _ if matches!(cell, "True" | "False") => json.push_str(&cell.to_ascii_lowercase()),
        _ => push_quoted(cell, json),
    }
}

/// Replaces `cells` by those of the first line, and returns the text after it. An empty line has one empty cell.
fn split_line<'t>(mut text: &'t str, cells: &mut Vec<Cow<'t, str>>) -> Result<&'t str, &'static str> {
    const OPEN_QUOTE: &str = "a quote is not closed";
    cells.clear();
    while cells.len() < WIDTH_MAX {
        let rest = if let Some(quoted) = text.strip_prefix('"') {
            let mut end = quoted.find('"').ok_or(OPEN_QUOTE)?;
            while quoted[end + 1..].starts_with('"') {
                end += 2 + quoted[end + 2..].find('"').ok_or(OPEN_QUOTE)?;
            }
            let cell = &quoted[..end];
            cells.push(if cell.contains('"') { cell.replace("\"\"", "\"").into() } else { cell.into() });
            &quoted[end + 1..]
        } else {
            let end = text.bytes().position(|byte| matches!(byte, b',' | b'\n' | b'\r'));
            let (cell, rest) = text.split_at(end.unwrap_or(text.len()));
            cells.push(cell.into());
            rest
        };
        match rest.as_bytes() {
            [b',', ..] => text = &rest[1..],
            [] => return Ok(rest),
            [b'\n', ..] => return Ok(&rest[1..]),
            [b'\r', b'\n', ..] => return Ok(&rest[2..]),
            [b'\r', ..] => return Err("a line must end with LF or CRLF"),
            _ => return Err("a quote inside a quoted cell must be written twice"),
        }
    }
    Err("the line has too many cells")
}
