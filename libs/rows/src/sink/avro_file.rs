//! Writes rows as an Avro file.

use std::collections::HashMap;
use std::io::{BufWriter, Write};
use std::sync::Arc;

use arrow_avro::schema::AVRO_NAME_METADATA_KEY;
use arrow_avro::writer::AvroWriter;
use datafusion::arrow::array::{AsArray, RecordBatch};
use datafusion::arrow::compute::max;
use datafusion::arrow::datatypes::{FieldRef, Schema, SchemaRef, UInt64Type};
use datafusion::arrow::error::ArrowError;

use super::encoder::FileWriter;
use crate::RowsError;
use crate::identifiers::identifiers;
use crate::source::{converted, parquet_schema};

pub struct AvroFile {
    writer: AvroWriter<BufWriter<FileWriter>>,
    schema: SchemaRef,
}

impl AvroFile {
    pub(super) fn new(out: FileWriter, schema: &SchemaRef) -> Result<Self, RowsError> {
        let schema = avro_schema(schema)?;
        let out = BufWriter::with_capacity(1 << 16, out);
        let writer = AvroWriter::new(out, schema.as_ref().clone()).map_err(ArrowError::from)?;
        Ok(Self { writer, schema })
    }

    pub(super) fn write(&mut self, rows: &RecordBatch) -> Result<(), RowsError> {
        require_longs(rows)?;
        Ok(self.writer.write(&converted(rows, &self.schema)?).map_err(ArrowError::from)?)
    }

    pub(super) fn finish(mut self) -> Result<(), RowsError> {
        self.writer.finish().map_err(ArrowError::from)?;
        Ok(self.writer.into_inner().flush()?)
    }
}

/// Refuses integers that are larger than Avro's `long`.
fn require_longs(rows: &RecordBatch) -> Result<(), RowsError> {
    for (column, field) in rows.columns().iter().zip(rows.schema_ref().fields()) {
        let largest = column.as_primitive_opt::<UInt64Type>().and_then(max);
        if largest.is_some_and(|largest| largest > i64::MAX.unsigned_abs()) {
            return Err(RowsError::Refused(format!(
                "column '{}': a number is too large for Avro; write Parquet, or cast it to a string with --query",
                field.name()
            )));
        }
    }
    Ok(())
}

/// The schema with types and names that Avro has.
fn avro_schema(schema: &SchemaRef) -> Result<SchemaRef, RowsError> {
    let schema = parquet_schema(schema).map_err(RowsError::unusable)?;
    let names = identifiers(schema.fields().iter().map(|field| field.name()), &[]);
    let fields = schema.fields().iter().zip(names);
    let plain = |(field, name): (&FieldRef, String)| {
        Arc::new(field.as_ref().clone().with_name(name).with_metadata(HashMap::new()))
    };
    let name = HashMap::from([(AVRO_NAME_METADATA_KEY.to_owned(), "scored_row".to_owned())]);
    Ok(Arc::new(Schema::new_with_metadata(fields.map(plain).collect::<Vec<FieldRef>>(), name)))
}
