//! Encodes rows as the bytes of one file.

use std::io::{self, Write};
use std::path::Path;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::parquet::errors::ParquetError;

use super::SinkFormat;
use super::avro_file::AvroFile;
use super::parquet_file::ParquetFile;
use super::text_file::{LineFormat, TextFile};
use crate::RowsError;

pub(crate) type FileWriter = Box<dyn Write + Send>;

pub enum FileEncoder {
    Parquet(Box<ParquetFile>),
    Text(Box<TextFile>),
    Avro(Box<AvroFile>),
}

impl FileEncoder {
    /// The extension of `name` selects the compression of text formats.
    pub fn new(
        format: SinkFormat,
        schema: &SchemaRef,
        name: &Path,
        out: FileWriter,
    ) -> Result<Self, RowsError> {
        let lines = match format {
            SinkFormat::Parquet | SinkFormat::Delta => {
                let file = ParquetFile::new(out, schema);
                let file = file.map_err(RowsError::unusable)?;
                return Ok(Self::Parquet(Box::new(file)));
            }
            SinkFormat::Csv => {
                let is_tabbed = name.file_name().is_some_and(|name| name.to_string_lossy().contains(".tsv"));
                LineFormat::Csv { delimiter: if is_tabbed { b'\t' } else { b',' } }
            }
            SinkFormat::Ndjson => LineFormat::Json,
            SinkFormat::Avro => return Ok(Self::Avro(Box::new(AvroFile::new(out, schema)?))),
        };
        Ok(Self::Text(Box::new(TextFile::new(lines, schema, name, out)?)))
    }

    pub fn write(&mut self, rows: &RecordBatch) -> Result<(), RowsError> {
        match self {
            Self::Parquet(file) => file.write(rows).map_err(parquet_error),
            Self::Text(file) => file.write(rows),
            Self::Avro(file) => file.write(rows),
        }
    }

    /// Passes all rows written so far on to the reader, if the format can be read row by row.
    pub(super) fn flush(&mut self) -> Result<(), RowsError> {
        match self {
            Self::Parquet(_) | Self::Avro(_) => Ok(()),
            Self::Text(file) => Ok(file.flush()?),
        }
    }

    pub fn finish(self) -> Result<(), RowsError> {
        match self {
            Self::Parquet(file) => {
                let mut out = file.finish().map_err(parquet_error)?;
                Ok(out.flush()?)
            }
            Self::Text(file) => Ok(file.finish()?),
            Self::Avro(file) => file.finish(),
        }
    }
}

fn parquet_error(error: ParquetError) -> RowsError {
    match error {
        ParquetError::External(inner) => match inner.downcast::<io::Error>() {
            Ok(error) => (*error).into(),
            Err(other) => RowsError::unusable(other),
        },
        other => RowsError::unusable(other),
    }
}
