//! Reads the rows of a file with one JSON object on each line. Plain values become text; lists and objects
//! keep their types.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read};
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::concat_batches;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::json::ReaderBuilder;
use datafusion::arrow::json::reader::infer_json_schema_from_iterator;
use indexmap::IndexMap;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::RowsError;
use crate::column::ColumnTraits;
use crate::quarantine::Cause;
use crate::source::json::absent_keys::{self, AbsentCells};
use crate::source::json::{exact_numbers, key_order};
use crate::source::text::columns::TextColumn;
use crate::source::text::opened::ByteSource;
use crate::source::text::table::{RawRows, Reject, RowReader};
use crate::typing::{ColumnType, is_long_number, shortened};

const LINE_BYTES_MAX: u64 = 64 << 20;
/// Bytes after which a batch is full.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// The columns of the objects on these lines.
pub(in crate::source) fn columns(lines: &[u8]) -> Result<Vec<TextColumn>, String> {
    let objects: Vec<IndexMap<String, Box<RawValue>>> =
        lines.split(|byte| *byte == b'\n').filter_map(object).collect();
    if objects.is_empty() {
        let first = lines.split(|byte| *byte == b'\n').find(|line| !line.trim_ascii().is_empty());
        let invalid = first.and_then(|line| serde_json::from_slice::<Map<String, Value>>(line).err());
        let reason = invalid.map_or_else(String::new, |error| format!(": {error}"));
        return Err(format!("it begins like JSON, but nothing in it is an object{reason}"));
    }

    let order = key_order::from_rows(objects.iter().map(|object| object.keys().map(String::as_str)));
    let mut values: HashMap<String, Vec<Box<RawValue>>> = HashMap::new();
    for (name, value) in objects.into_iter().flatten() {
        values.entry(name).or_default().push(value);
    }

    let column = |name: String| {
        let written = values.remove(&name)?;
        let texts = || written.iter().map(|value| value.get());
        let values: Vec<Value> = texts().filter_map(value).collect();
        let mut seen = SeenKinds::default();
        values.iter().for_each(|value| seen.add(value));

        let (kind, nested) = match &type_of(&name, values) {
            DataType::Boolean => (ColumnType::Boolean, None),
            DataType::Int64 => (ColumnType::Integer, None),
            // Arrow takes integers beyond 64 bits for floats.
            DataType::Float64 if !texts().any(|text| text.contains(['.', 'e', 'E'])) => {
                (ColumnType::new(texts()), None)
            }
            DataType::Float64 => (ColumnType::Number, None),
            DataType::Utf8 | DataType::Null => (ColumnType::Text, None),
            nested => (ColumnType::Text, Some(nested.clone())),
        };

        let SeenKinds { has_numbers, other } = seen;
        let has_values = has_numbers || other.is_some();
        let may_be_number = kind == ColumnType::Text && nested.is_none() && (has_numbers || other.is_none());

        // A text column that may be numeric records its first value that is not a number, or "" if it has no values.
        let has_long_numbers = nested.is_none() && other.is_none() && texts().any(is_long_number);
        let odd_value = may_be_number.then(|| other.unwrap_or_default());
        let traits = ColumnTraits { odd_value, has_long_numbers, ..ColumnTraits::default() };
        Some(TextColumn { name, kind, nested, has_values, traits })
    };
    Ok(order.into_iter().filter_map(column).collect())
}

/// The type that fits all values of a column. If none does, lists and objects are read as JSON text.
fn type_of(name: &str, values: Vec<Value>) -> DataType {
    let object = |value| Value::Object(Map::from_iter([(name.to_owned(), value)]));
    let objects: Vec<Value> = values.into_iter().map(object).collect();
    let inferred = infer_json_schema_from_iterator(objects.iter().map(Ok)).ok();
    let inferred = inferred.and_then(|schema| Some(schema.fields().first()?.data_type().clone()));
    let widened = |inferred| widened(inferred, &Vec::from_iter(objects.iter().map(|object| &object[name])));
    let Some(nested) = inferred.as_ref().filter(|inferred| inferred.is_nested()).map(widened) else {
        return inferred.unwrap_or(DataType::Utf8);
    };
    // Arrow infers a list type for a mix of lists and single values, but cannot decode that mix. A trial detects this.
    let decode = || {
        let schema = Arc::new(Schema::new(vec![Field::new(name, nested.clone(), true)]));
        let mut decoder = ReaderBuilder::new(schema).with_coerce_primitive(true).build_decoder()?;
        decoder.serialize(&objects)?;
        decoder.flush()
    };
    if decode().is_ok() { nested } else { DataType::Utf8 }
}

/// Kinds of values seen in a column.
#[derive(Default)]
struct SeenKinds {
    has_numbers: bool,
    /// The first value that is neither null nor a number.
    other: Option<String>,
}

impl SeenKinds {
    fn add(&mut self, value: &Value) {
        match value {
            Value::Null => {}
            Value::Number(_) => self.has_numbers = true,
            _ if self.other.is_some() => {}
            Value::String(text) => self.other = Some(shortened(text)),
            other => self.other = Some(shortened(&other.to_string())),
        }
    }
}

fn object(line: &[u8]) -> Option<IndexMap<String, Box<RawValue>>> {
    serde_json::from_slice(line).or_else(|_| serde_json::from_slice(&as_json(line))).ok()
}

/// Only the kind of a number matters here, and a `Value` cannot hold infinity.
fn value(text: &str) -> Option<Value> {
    let finite = || replaced(text.as_bytes(), &[(b"1e999", b"0.5")]);
    serde_json::from_str(text).or_else(|_| serde_json::from_slice(&finite())).ok()
}

/// Integers become floats: if the first lists hold only integers, the decoder would truncate later ones. Those that a
/// float would change stay integers, or become text.
fn widened(data_type: &DataType, values: &[&Value]) -> DataType {
    let field = |field: &FieldRef, values: Vec<&Value>| {
        Arc::new(Field::new(field.name(), widened(field.data_type(), &values), true))
    };
    let is_long = |value: &&Value| value.as_f64().is_some_and(|number| number.abs() >= 2_f64.powi(53));
    let is_float =
        |value: &&Value| value.as_f64().is_some_and(|number| value.is_f64() && number.abs() < 2_f64.powi(63));
    let is_rounded = |value: &&Value| is_long(value) && exact_numbers::is_rounded(&value.to_string());
    match data_type {
        DataType::Int64 if values.iter().any(is_long) => DataType::Int64,
        DataType::Float64 if values.iter().any(is_long) && !values.iter().any(is_float) => DataType::Utf8,
        DataType::Float64 if values.iter().any(is_rounded) => DataType::Utf8,
        DataType::Int64 => DataType::Float64,
        DataType::List(element) => DataType::List(field(
            element,
            values.iter().filter_map(|value| value.as_array()).flatten().collect(),
        )),
        DataType::Struct(fields) => {
            let member = |it: &FieldRef| field(it, values.iter().map(|value| &value[it.name()]).collect());
            DataType::Struct(fields.iter().map(member).collect())
        }
        other => other.clone(),
    }
}

/// Is called with each line before it is decoded.
pub(in crate::source) type LineObserver<'a> = Box<dyn FnMut(&[u8]) -> Result<(), RowsError> + Send + 'a>;

pub(in crate::source) struct NdjsonReader<'a> {
    lines: BufReader<ByteSource>,
    wanted: &'a [&'a TextColumn],
    observer: Option<LineObserver<'a>>,
    /// For each wanted column, its name and the text to use if a line lacks that key. Empty if none are configured.
    absent_cells: Vec<Option<(&'a str, &'a str)>>,
    schema: SchemaRef,
    line: u64,
}

impl<'a> NdjsonReader<'a> {
    pub(in crate::source) fn new(
        source: ByteSource,
        wanted: &'a [&'a TextColumn],
        observer: Option<LineObserver<'a>>,
    ) -> Self {
        let field = |column: &&TextColumn| {
            Field::new(&column.name, column.nested.clone().unwrap_or(DataType::Utf8), true)
        };
        let schema = Arc::new(Schema::new(wanted.iter().map(field).collect::<Vec<_>>()));
        Self { lines: BufReader::new(source), wanted, observer, absent_cells: Vec::new(), schema, line: 0 }
    }

    pub(in crate::source) fn with_absent_cells(self, cells: &'a AbsentCells) -> Self {
        let cell =
            |column: &&'a TextColumn| Some((column.name.as_str(), cells.0.get(&column.name)?.as_str()));
        let absent_cells =
            if cells.0.is_empty() { Vec::new() } else { self.wanted.iter().map(cell).collect() };
        Self { absent_cells, ..self }
    }

    /// `numbers` are the line numbers of the rows. `absent_cells` fill only the columns that feed the model (`fed`).
    fn raw_rows<'l>(
        &self,
        batch: &RecordBatch,
        numbers: Vec<i64>,
        lines: impl Iterator<Item = &'l [u8]>,
    ) -> RawRows {
        let fed = if self.absent_cells.is_empty() {
            Vec::new()
        } else {
            absent_keys::filled(&self.absent_cells, batch.columns(), &Vec::from_iter(lines))
        };
        RawRows { columns: batch.columns().to_vec(), fed, numbers }
    }

    /// Rewrites a line that the decoder refuses. A list or an object in a column of text becomes JSON text. In a
    /// column of lists or objects, an empty one of the other kind becomes null: PHP writes `{}` as `[]`.
    fn repaired(&self, line: &[u8]) -> Vec<u8> {
        let line = as_json(line);
        let Ok(mut fields) = serde_json::from_slice::<IndexMap<String, Box<RawValue>>>(&line) else {
            return line;
        };
        for column in self.wanted {
            let Some(value) = fields.get_mut(&column.name) else { continue };
            let replacement = match (&column.nested, value.get()) {
                (None, text) if column.kind == ColumnType::Text && text.starts_with(['[', '{']) => {
                    Value::from(text)
                }
                (Some(DataType::Struct(_)), "[]") | (Some(DataType::List(_)), "{}") => Value::Null,
                _ => continue,
            };
            if let Ok(replacement) = serde_json::value::to_raw_value(&replacement) {
                *value = replacement;
            }
        }
        serde_json::to_vec(&fields).unwrap_or(line)
    }

    /// Appends a line. Returns `false` at the end of the file.
    fn read_line(&mut self, lines: &mut Vec<u8>) -> Result<bool, RowsError> {
        let count = self.lines.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', lines)?;
        self.line += 1;
        if count as u64 == LINE_BYTES_MAX {
            let reason = format!("line {} has more than {} MiB", self.line, LINE_BYTES_MAX >> 20);
            return Err(RowsError::Refused(reason));
        }
        Ok(count > 0)
    }

    /// Fails if a number in a list or an object would be rounded or truncated, which Arrow does silently.
    fn decode(&self, lines: &[u8], count: usize) -> Result<RecordBatch, ArrowError> {
        let batch = decode_as(&self.schema, lines, count)?;
        for (field, column) in self.schema.fields().iter().zip(batch.columns()) {
            if !exact_numbers::may_be_changed(column) {
                continue;
            }
            let as_text = Field::new(field.name(), exact_numbers::as_text(field.data_type()), true);
            let written = decode_as(&Arc::new(Schema::new(vec![as_text])), lines, count)?;
            if let Some(number) = exact_numbers::first_changed(column, written.column(0)) {
                return Err(ArrowError::JsonError(format!(
                    "{} in '{}' would be rounded; --text keeps such a column as it is",
                    shortened(number),
                    field.name()
                )));
            }
        }
        Ok(batch)
    }
}

fn decode_as(schema: &SchemaRef, lines: &[u8], count: usize) -> Result<RecordBatch, ArrowError> {
    let mut decoder = ReaderBuilder::new(Arc::clone(schema))
        .with_batch_size(count + 1)
        .with_coerce_primitive(true)
        .build_decoder()?;
    decoder.decode(lines)?;
    let batch = decoder.flush()?.unwrap_or_else(|| RecordBatch::new_empty(Arc::clone(schema)));
    if batch.num_rows() == count {
        Ok(batch)
    } else {
        Err(ArrowError::JsonError("the line does not have exactly one JSON object".to_owned()))
    }
}

impl RowReader for NdjsonReader<'_> {
    fn next_rows(&mut self, rows_max: usize, reject: Reject<'_>) -> Result<Option<RawRows>, RowsError> {
        loop {
            let mut lines = Vec::new();
            let mut line_bounds = vec![0];
            let mut numbers = Vec::new();
            let mut is_at_end = false;
            while numbers.len() < rows_max && lines.len() < BATCH_BYTES_MAX && !is_at_end {
                let begin = lines.len();
                is_at_end = !self.read_line(&mut lines)?;
                if lines[begin..].trim_ascii().is_empty() {
                    lines.truncate(begin)
                } else {
                    if let Some(observer) = &mut self.observer {
                        observer(&lines[begin..])?;
                    }
                    line_bounds.push(lines.len());
                    numbers.push(self.line.cast_signed());
                }
            }

            if numbers.is_empty() {
                return Ok(None);
            }

            // The lines are tried as they are, then with Python's `NaN` and `Infinity` replaced, then fully repaired.
            let batch = self.decode(&lines, numbers.len());
            let batch = batch.or_else(|_| self.decode(&as_json(&lines), numbers.len())).or_else(|_| {
                let repaired =
                    line_bounds.windows(2).flat_map(|offset| self.repaired(&lines[offset[0]..offset[1]]));
                self.decode(&repaired.collect::<Vec<u8>>(), numbers.len())
            });
            if let Ok(batch) = batch {
                let each = line_bounds.windows(2).map(|offset| &lines[offset[0]..offset[1]]);
                return Ok(Some(self.raw_rows(&batch, numbers, each)));
            }

            // Some line is invalid even after repairs, so each is decoded alone.
            let mut good = Vec::new();
            let mut good_numbers = Vec::new();
            let mut good_lines = Vec::new();
            for (offset, number) in line_bounds.windows(2).zip(numbers) {
                let line = &lines[offset[0]..offset[1]];
                match self.decode(&self.repaired(line), 1) {
                    Ok(batch) => {
                        good.push(batch);
                        good_numbers.push(number);
                        good_lines.push(line);
                    }
                    Err(error) => {
                        let text = shortened(String::from_utf8_lossy(line).trim());
                        let values = serde_json::from_slice(line).unwrap_or_default();
                        let reason = format!("{text} cannot be read: {}", describe(&error));
                        let cause =
                            if str::from_utf8(line).is_ok() { Cause::Unreadable } else { Cause::Encoding };
                        reject(number.cast_unsigned(), cause, reason, values)?;
                    }
                }
            }

            if !good.is_empty() {
                let batch = concat_batches(&self.schema, &good)?;
                return Ok(Some(self.raw_rows(&batch, good_numbers, good_lines.into_iter())));
            }
        }
    }
}

/// Numbers that Python writes and JSON does not have, with their replacement.
const NUMBERS_OF_PYTHON: [(&[u8], &[u8]); 2] = [(b"NaN", b"null"), (b"Infinity", b"1e999")];

pub fn as_json(line: &[u8]) -> Vec<u8> {
    replaced(line, &NUMBERS_OF_PYTHON)
}

/// Replaces the words outside strings.
fn replaced(line: &[u8], words: &[(&[u8], &[u8])]) -> Vec<u8> {
    let mut written = Vec::with_capacity(line.len() + 8);
    let mut offset = 0;
    let mut is_in_string = false;
    while let Some(byte) = line.get(offset) {
        let matching = words.iter().find(|(word, _)| !is_in_string && line[offset..].starts_with(word));
        if let Some((word, replacement)) = matching {
            written.extend_from_slice(replacement);
            offset += word.len();
            continue;
        }
        written.push(*byte);
        offset += 1;
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' if is_in_string => {
                written.extend(line.get(offset));
                offset += 1;
            }
            _ => {}
        }
    }
    written
}

fn describe(error: &ArrowError) -> String {
    match error {
        ArrowError::JsonError(reason) => reason.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use datafusion::arrow::array::AsArray;

    use super::*;

    const LINES: &str = "{\"id\": 1, \"fee\": 2.5, \"paid\": true, \"x\": [1, 2]}\n\n\
                         {\"id\": 2, \"plan\": \"a\", \"x\": [0.5]}\r\nnonsense\n{\"id\": [3]}\n{\"id\": 4}";

    #[test]
    fn columns_have_the_types_of_their_values() {
        let columns = columns(LINES.lines().take(3).collect::<Vec<_>>().join("\n").as_bytes()).unwrap();
        let kinds: Vec<_> = columns.iter().map(|column| (column.name.as_str(), column.kind)).collect();
        use ColumnType::{Boolean, Integer, Number, Text};
        assert_eq!(kinds, [("id", Integer), ("fee", Number), ("paid", Boolean), ("plan", Text), ("x", Text)]);
        assert!(columns[4].nested.is_some());
    }

    #[test]
    fn integers_that_a_float_would_change_are_not_read_as_floats() {
        let line = br#"{"hash": 18446744073709551615, "ids": [9007199254740993], "hashes": [18446744073709551615], "counts": [1]}"#;
        let columns = columns(line).unwrap();
        assert_eq!(columns[0].kind, ColumnType::Text);
        let lists = [DataType::Int64, DataType::Utf8, DataType::Float64]
            .map(|item| Some(DataType::new_list(item, true)));
        assert_eq!(Vec::from_iter(columns[1..].iter().map(|column| column.nested.clone())), lists);
    }

    #[test]
    fn lists_mixed_with_objects_affect_no_other_column() {
        let lines = b"{\"id\": 1, \"tags\": {\"a\": 1}}\n{\"id\": 2, \"tags\": []}";
        let columns = columns(lines).unwrap();
        assert_eq!((columns[0].kind, columns[1].kind), (ColumnType::Integer, ColumnType::Text));
        assert_eq!(columns[1].nested, None);
    }

    #[test]
    fn a_column_of_mixed_kinds_is_read_as_json_text() {
        for values in [["{}", "[]"], ["\"a\"", "{\"a\": 1.10}"], ["\"a\"", "[\"a\", \"b\"]"], ["[1]", "7"]] {
            let lines = values.map(|value| format!("{{\"tags\": {value}}}\n")).concat();
            let tags = columns(lines.as_bytes()).unwrap().remove(0);
            let wanted = [&tags];
            let mut reader = NdjsonReader::new(Box::new(Cursor::new(lines)), &wanted, None);
            let rows = reader
                .next_rows(10, &mut |_, _, reason, _| Err(RowsError::Refused(reason)))
                .unwrap()
                .unwrap();
            let read: Vec<_> = rows.columns[0].as_string::<i32>().iter().flatten().collect();
            assert_eq!(read, values.map(|value| value.trim_matches('"')));
        }
    }

    #[test]
    fn numbers_are_taken_as_python_writes_them() {
        let line = br#"{"a": NaN, "b": [-Infinity], "c": "NaN \" Infinity"}"#;
        assert_eq!(as_json(line), br#"{"a": null, "b": [-1e999], "c": "NaN \" Infinity"}"#);
    }

    #[test]
    fn lines_that_are_no_rows_are_named_and_the_others_stay() {
        let id = columns(b"{\"id\": 1}").unwrap().remove(0);
        let wanted = [&id];
        let mut reader = NdjsonReader::new(Box::new(Cursor::new(LINES.to_owned())), &wanted, None);
        let mut bad = Vec::new();
        let rows = reader
            .next_rows(100, &mut |line, _, reason, _| {
                bad.push((line, reason));
                Ok(())
            })
            .unwrap()
            .unwrap();
        let ids: Vec<_> = rows.columns[0].as_string::<i32>().iter().flatten().collect();
        assert_eq!((ids, rows.numbers), (vec!["1", "2", "4"], vec![1, 3, 6]));
        assert_eq!(bad.iter().map(|(line, _)| *line).collect::<Vec<_>>(), [4, 5]);
        assert!(bad[0].1.starts_with("nonsense cannot be read: "), "{}", bad[0].1);
    }
}
