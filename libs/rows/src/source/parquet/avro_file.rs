//! Converts Avro files to Parquet, which the rest of the program reads.

use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;

use arrow_avro::reader::{HeaderInfo, ReaderBuilder, read_header_info};
use arrow_avro::schema::AvroSchema;
use serde_json::Value;

use super::arrow_file;
use crate::source::BATCH_ROWS;
use crate::source::text::opened::{ByteSource, peek};

const MAGIC: &[u8] = b"Obj\x01";
/// Longest beginning of a file that is searched for its schema.
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// The header and each block end with the file's own marker of this length.
const MARKER_BYTES: usize = 16;

/// Whether a file with this beginning is an Avro file.
pub(in crate::source) fn is_avro(head: &[u8]) -> bool {
    head.starts_with(MAGIC)
}

/// Writes the rows to a Parquet file at `to`. The error describes the problem with the source, without its
/// name.
pub(in crate::source) fn as_parquet(source: ByteSource, to: &Path) -> Result<(), String> {
    let (head, mut source) = peek(source, HEADER_BYTES_MAX).map_err(|error| error.to_string())?;
    let mut builder = ReaderBuilder::new().with_batch_size(BATCH_ROWS);
    if let Ok(header) = read_header_info(&head[..]) {
        if let Some(schema) = schema_without_uuids(&header) {
            builder = builder.with_reader_schema(schema);
        }
        source = Box::new(CompleteBlocks { source, marker: header.sync(), last: Vec::new() });
    }
    let rows = builder.build(BufReader::new(source));
    let rows =
        rows.map_err(|error| format!("its Avro data cannot be read ({error}); write the file again"))?;
    arrow_file::write(rows, to)
}

/// `None` if the file has no UUIDs, as is usual. It is then decoded with its own schema, which is faster.
fn schema_without_uuids(header: &HeaderInfo) -> Option<AvroSchema> {
    let own = header.writer_schema().ok()?;
    let own: Value = serde_json::from_str(&own.json_string).ok()?;
    let mut changed = own.clone();
    turn_uuids_into_texts(&mut changed);
    (changed != own).then(|| AvroSchema::new(changed.to_string()))
}

/// In Avro, a UUID is a text. The decoder would turn it into bytes.
pub fn turn_uuids_into_texts(schema: &mut Value) {
    match schema {
        Value::Object(object) => {
            let is = |key: &str, word: &str| object.get(key).is_some_and(|value| value == word);
            if is("type", "string") && is("logicalType", "uuid") {
                object.remove("logicalType");
            }
            object.values_mut().for_each(turn_uuids_into_texts);
        }
        Value::Array(all) => all.iter_mut().for_each(turn_uuids_into_texts),
        _ => {}
    }
}

/// Fails at the end of a file whose last block is truncated. The decoder would leave out its rows.
struct CompleteBlocks {
    source: ByteSource,
    marker: [u8; MARKER_BYTES],
    /// The newest bytes read, at most as many as the marker has.
    last: Vec<u8>,
}

impl Read for CompleteBlocks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        if count == 0 && !buffer.is_empty() && self.last != self.marker {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "it ends in the middle of a block of rows"));
        }
        self.last.extend_from_slice(&buffer[count.saturating_sub(MARKER_BYTES)..count]);
        self.last.drain(..self.last.len().saturating_sub(MARKER_BYTES));
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;
    use std::sync::Arc;

    use arrow_avro::writer::AvroWriter;
    use datafusion::arrow::array::{ArrayRef, AsArray, FixedSizeBinaryArray, Float64Array, RecordBatch};
    use datafusion::arrow::datatypes::{DataType, Field, Schema};
    use datafusion::parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;

    use super::*;

    /// A file with one row, whose `id` is a UUID.
    fn file() -> Vec<u8> {
        let uuid = [("logicalType", "uuid")];
        let fields = vec![
            Field::new("id", DataType::FixedSizeBinary(16), false).with_metadata(uuid),
            Field::new("amount", DataType::Float64, true),
        ];
        let columns: Vec<ArrayRef> = vec![
            Arc::new(FixedSizeBinaryArray::try_from_iter([[0x1f_u8; 16]].into_iter()).unwrap()),
            Arc::new(Float64Array::from(vec![None::<f64>])),
        ];
        let schema = Schema::new(fields);
        let rows = RecordBatch::try_new(Arc::new(schema.clone()), columns).unwrap();
        let mut writer = AvroWriter::new(Vec::new(), schema).unwrap();
        writer.write(&rows).unwrap();
        writer.finish().unwrap();
        writer.into_inner()
    }

    #[test]
    fn rows_are_read_and_uuids_stay_texts() {
        let to = tempfile::NamedTempFile::new().unwrap();
        as_parquet(Box::new(Cursor::new(file())), to.path()).unwrap();
        let parquet = ParquetRecordBatchReaderBuilder::try_new(to.reopen().unwrap()).unwrap();
        let rows = parquet.build().unwrap().next().unwrap().unwrap();
        assert_eq!(rows.column(0).as_string::<i32>().value(0), "1f1f1f1f-1f1f-1f1f-1f1f-1f1f1f1f1f1f");
        assert!(rows.column(1).is_null(0));
    }

    #[test]
    fn a_file_that_is_cut_off_is_refused() {
        let to = tempfile::NamedTempFile::new().unwrap();
        let complete = file();
        for (length, expected) in [
            (40, "its Avro data cannot be read"),
            (complete.len() - 1, "it ends in the middle of a block of rows"),
        ] {
            let cut = Cursor::new(complete[..length].to_vec());
            let refused = as_parquet(Box::new(cut), to.path()).unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
    }
}
