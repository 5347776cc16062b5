//! Writes rows as CSV or JSON lines, formatted on all cores.

use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch, StringBuilder};
use datafusion::arrow::csv;
use datafusion::arrow::datatypes::{Field, FieldRef, Schema, SchemaRef};
use datafusion::arrow::json::writer::{EncoderOptions, LineDelimited, WriterBuilder, make_encoder};
use starling_tensors::spreadsheet::marked;

use super::csv_text::as_text;
use super::encoder::FileWriter;
use super::unmarked_text;
use crate::json_infinity::Infinities;
use crate::written_numbers::WrittenNumbers;
use crate::{RowsError, cores};

/// A core formats at least this many rows. Smaller chunks cost more to distribute than they save.
const CHUNK_ROWS_MIN: usize = 1_024;

pub struct TextFile {
    lines: LineFormat,
    out: CompressingWriter,
}

#[derive(Clone, Copy)]
pub(super) enum LineFormat {
    Csv { delimiter: u8 },
    Json,
}

impl TextFile {
    /// The extension of `name` selects the compression.
    pub(super) fn new(
        lines: LineFormat,
        schema: &SchemaRef,
        name: &Path,
        out: FileWriter,
    ) -> Result<Self, RowsError> {
        let mut file = Self { lines, out: CompressingWriter::new(name, out)? };
        // The column names are written even if no rows follow.
        file.out.write_all(&lines.formatted(&RecordBatch::new_empty(Arc::clone(schema)), true)?)?;
        Ok(file)
    }

    pub(super) fn write(&mut self, rows: &RecordBatch) -> Result<(), RowsError> {
        let rows = unmarked_text::render(rows)?;
        let lines = self.lines;
        let count = rows.num_rows();
        let chunk_rows = rows.num_rows().div_ceil(cores::count()).max(CHUNK_ROWS_MIN);
        let parts =
            (0..count).step_by(chunk_rows).map(|begin| rows.slice(begin, chunk_rows.min(count - begin)));
        for text in cores::parallel_map(parts.collect(), |part: RecordBatch| lines.formatted(&part, false)) {
            self.out.write_all(&text?)?;
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    pub(super) fn finish(self) -> io::Result<()> {
        self.out.finish()
    }
}

impl LineFormat {
    fn formatted(self, rows: &RecordBatch, has_header: bool) -> Result<Vec<u8>, RowsError> {
        match self {
            Self::Csv { delimiter } => {
                let builder = csv::WriterBuilder::new().with_delimiter(delimiter).with_header(has_header);
                let mut writer = builder.build(Vec::new());
                writer.write(&flat(rows)?)?;
                Ok(writer.into_inner())
            }
            Self::Json => {
                let builder = WriterBuilder::new()
                    .with_explicit_nulls(true)
                    .with_encoder_factory(Arc::new(WrittenNumbers));
                let mut writer = builder.build::<_, LineDelimited>(Vec::new());
                writer.write(rows)?;
                Ok(writer.into_inner())
            }
        }
    }
}

/// Prepares rows for CSV: lists and objects become JSON, and strings are protected from being run as
/// formulas.
fn flat(rows: &RecordBatch) -> Result<RecordBatch, RowsError> {
    let mut fields: Vec<FieldRef> = Vec::with_capacity(rows.num_columns());
    let mut columns: Vec<ArrayRef> = Vec::with_capacity(rows.num_columns());
    for (field, column) in rows.schema_ref().fields().iter().zip(rows.columns()) {
        let column = if field.data_type().is_nested() { as_json(field, column)? } else { as_text(column) };
        fields.push(Arc::new(Field::new(marked(field.name()), column.data_type().clone(), true)));
        columns.push(column);
    }
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)
}

/// Converts lists and objects to JSON strings, for formats that hold a single value in each cell.
pub(crate) fn as_json(field: &FieldRef, column: &ArrayRef) -> Result<ArrayRef, RowsError> {
    let options = EncoderOptions::default().with_encoder_factory(Arc::new(Infinities));
    let mut encoder = make_encoder(field, column, &options)?;
    let mut cells = StringBuilder::new();
    let mut text = Vec::new();
    for row in 0..column.len() {
        if encoder.is_null(row) {
            cells.append_null();
            continue;
        }
        text.clear();
        encoder.encode(row, &mut text);
        cells.append_value(String::from_utf8_lossy(&text));
    }
    Ok(Arc::new(cells.finish()))
}

/// A stream that compresses its bytes, if the file name requests it.
enum CompressingWriter {
    Plain(BufWriter<FileWriter>),
    Gzip(flate2::write::GzEncoder<BufWriter<FileWriter>>),
    Zstd(zstd::Encoder<'static, BufWriter<FileWriter>>),
}

impl CompressingWriter {
    fn new(name: &Path, out: FileWriter) -> io::Result<Self> {
        let extension = name.extension().unwrap_or_default().to_string_lossy().to_lowercase();
        let out = BufWriter::with_capacity(1 << 16, out);
        Ok(match extension.as_str() {
            "gz" => Self::Gzip(flate2::write::GzEncoder::new(out, flate2::Compression::default())),
            "zst" => Self::Zstd(zstd::Encoder::new(out, 0)?),
            _ => Self::Plain(out),
        })
    }

    fn finish(self) -> io::Result<()> {
        let mut out = match self {
            Self::Plain(out) => out,
            Self::Gzip(out) => out.finish()?,
            Self::Zstd(out) => out.finish()?,
        };
        out.flush()
    }
}

impl Write for CompressingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(out) => out.write(bytes),
            Self::Gzip(out) => out.write(bytes),
            Self::Zstd(out) => out.write(bytes),
        }
    }

    /// A compressed stream is not flushed: each flush makes it larger, and nothing reads it before it is
    /// complete.
    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(out) => out.flush(),
            Self::Gzip(_) | Self::Zstd(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::{Float32Array, Int64Array, StructArray, TimestampMicrosecondArray};

    use super::*;

    #[test]
    fn rows_that_several_cores_format_keep_their_order() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let ids: ArrayRef = Arc::new(Int64Array::from_iter_values(0..5_000));
        let rows = RecordBatch::try_from_iter([("id", ids)]).unwrap();
        let out = Box::new(file.reopen().unwrap());
        let mut text =
            TextFile::new(LineFormat::Csv { delimiter: b',' }, &rows.schema(), Path::new(""), out).unwrap();
        text.write(&rows).unwrap();
        text.write(&rows.slice(7, 1)).unwrap();
        text.finish().unwrap();
        let expected: String = (0..5_000).chain([7]).map(|id| format!("{id}\n")).collect();
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), format!("id\n{expected}"));
    }

    #[test]
    fn a_time_that_is_out_of_range_is_infinity_or_refused_in_json() {
        let times = vec![None, Some(0), Some(i64::MAX), Some(i64::MAX - 1)];
        let times: ArrayRef = Arc::new(TimestampMicrosecondArray::from(times));
        let field = Arc::new(Field::new("until", times.data_type().clone(), true));
        let nested: ArrayRef = Arc::new(StructArray::from(vec![(field, Arc::clone(&times))]));

        let csv = LineFormat::Csv { delimiter: b',' };
        for (format, column) in [(LineFormat::Json, &times), (LineFormat::Json, &nested), (csv, &nested)] {
            let rows = RecordBatch::try_from_iter([("until", Arc::clone(column))]).unwrap();
            let error = format.formatted(&rows, true).unwrap_err().to_string();
            assert!(error.contains("'until' has a date or time that is out of range"), "{error}");
            let text = String::from_utf8(format.formatted(&rows.slice(0, 3), true).unwrap()).unwrap();
            assert!(text.contains("\"1970-01-01T00:00:00\"") && text.contains("\"infinity\""), "{text}");
        }
    }

    #[test]
    fn an_infinite_float_is_a_string_in_json() {
        let values = [0.1, f32::INFINITY, f32::NEG_INFINITY, f32::NAN];
        let values: ArrayRef = Arc::new(Float32Array::from_iter_values(values));
        let text =
            LineFormat::Json.formatted(&RecordBatch::try_from_iter([("x", values)]).unwrap(), true).unwrap();
        let expected = r#"{"x":0.1} {"x":"Infinity"} {"x":"-Infinity"} {"x":null} "#;
        assert_eq!(String::from_utf8(text).unwrap(), expected.replace(' ', "\n"));
    }

    #[test]
    fn the_name_of_a_column_is_not_run_as_a_formula() {
        let ids: ArrayRef = Arc::new(Int64Array::from(vec![1]));
        let names = ["=A1", "@SUM(A1)", "@timestamp", "plan=free"];
        let rows = RecordBatch::try_from_iter(names.map(|name| (name, Arc::clone(&ids)))).unwrap();
        let text = LineFormat::Csv { delimiter: b',' }.formatted(&rows, true).unwrap();
        assert_eq!(text, b"'=A1,'@SUM(A1),@timestamp,plan=free\n1,1,1,1\n");
    }
}
