//! Gives a model's outputs the float widths that the destination of an append has, since a release may change them.
//! The columns that are kept from the input are never rounded.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef, Float64Type, Schema, SchemaRef};
use datafusion::parquet::arrow::parquet_to_arrow_schema;
use datafusion::parquet::file::metadata::ParquetMetaDataReader;
use deltalake_core::writer::RecordBatchWriter;
use starling_reason::Reason;

use super::{Destination, IfExists, SinkFormat, SinkTarget, delta};
use crate::RowsError;
use crate::storage::{Folder, is_in_bucket};

/// A Parquet file ends with the length of its footer, and four letters.
const TAIL_BYTES: u64 = 8;

pub struct FloatWidths {
    destination: String,
    schema: SchemaRef,
    /// The columns that become FP32.
    rounded: Vec<usize>,
}

impl FloatWidths {
    /// For rows whose first `kept` columns come from the input.
    pub async fn of(target: &SinkTarget, rows: SchemaRef, kept: usize) -> Result<Self, RowsError> {
        let (Destination::Folder(name), None | Some(IfExists::Append)) =
            (&target.destination, target.existing)
        else {
            return Ok(Self::between(String::new(), &rows, &Schema::empty(), kept));
        };
        let existing = existing_schema(target, name).await?.unwrap_or_else(|| Arc::new(Schema::empty()));
        Ok(Self::between(name.clone(), &rows, &existing, kept))
    }

    fn between(destination: String, rows: &Schema, existing: &Schema, kept: usize) -> Self {
        let mut fields = rows.fields().to_vec();
        let mut rounded = Vec::new();
        for (place, field) in fields.iter_mut().enumerate().skip(kept) {
            let Ok(wanted) = existing.field_with_name(field.name()).map(|known| element(known.data_type()))
            else {
                continue;
            };
            match (element(field.data_type()), wanted) {
                (DataType::Float64, DataType::Float32) => rounded.push(place),
                (DataType::Float32, DataType::Float64) => {}
                _ => continue,
            }
            *field = with_element(field, wanted);
        }
        Self {
            destination,
            schema: Arc::new(Schema::new_with_metadata(fields, rows.metadata().clone())),
            rounded,
        }
    }

    pub fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    /// `None` if no value is rounded.
    pub fn notice(&self) -> Option<String> {
        let names =
            Vec::from_iter(self.rounded.iter().map(|place| self.schema.field(*place).name().as_str()));
        (!names.is_empty()).then(|| {
            format!("the destination has FP32 for {}, so the model's FP64 is rounded", names.join(", "))
        })
    }

    /// Fails if a finite value would become infinite.
    pub fn apply(&self, rows: RecordBatch) -> Result<RecordBatch, RowsError> {
        if let Some(place) = self.rounded.iter().find(|place| is_beyond_fp32(rows.column(**place))) {
            let problem = "an output is too large for the FP32 that the destination has; write elsewhere";
            let named = format!("'{}': {problem}", self.schema.field(*place).name());
            return Err(RowsError::file(&self.destination, Reason::quoting(problem, named)));
        }
        let is_changed =
            |(own, wanted): (&FieldRef, &FieldRef)| element(own.data_type()) != element(wanted.data_type());
        if !rows.schema_ref().fields().iter().zip(self.schema.fields()).any(is_changed) {
            return Ok(rows);
        }
        let columns = rows
            .columns()
            .iter()
            .zip(self.schema.fields())
            .map(|(values, field)| cast(values, field.data_type()));
        Ok(RecordBatch::try_new(self.schema(), columns.collect::<Result<_, _>>()?)?)
    }
}

/// `None` if the folder has no Delta table or Parquet file.
async fn existing_schema(target: &SinkTarget, name: &str) -> Result<Option<SchemaRef>, RowsError> {
    // Opening a folder would create it.
    if !is_in_bucket(name) && !std::path::Path::new(name).exists() {
        return Ok(None);
    }
    match target.folder(name).await? {
        (folder, SinkFormat::Delta) => {
            let writer = delta::writable(&folder, target.existing)
                .await?
                .map(|table| RecordBatchWriter::for_table(&table));
            Ok(writer
                .transpose()
                .map_err(|error| RowsError::storage(name, error))?
                .map(|writer| writer.arrow_schema()))
        }
        (folder, SinkFormat::Parquet) => {
            match folder.answers().await?.iter().filter(|file| file.ends_with(".parquet")).min() {
                Some(oldest) => parquet_schema(&folder, oldest).await,
                None => Ok(None),
            }
        }
        _ => Ok(None),
    }
}

/// `None` if the file is no Parquet. An append does not depend on other files.
async fn parquet_schema(folder: &Folder, file: &str) -> Result<Option<SchemaRef>, RowsError> {
    let tail = folder.tail(file, TAIL_BYTES).await?;
    let Some((length, b"PAR1")) = tail.split_first_chunk::<4>() else { return Ok(None) };
    let end = folder.tail(file, u64::from(u32::from_le_bytes(*length)) + TAIL_BYTES).await?;
    let footer =
        ParquetMetaDataReader::decode_metadata(&end[..end.len().saturating_sub(TAIL_BYTES as usize)]).ok();
    Ok(footer
        .and_then(|footer| parquet_to_arrow_schema(footer.file_metadata().schema_descr(), None).ok())
        .map(Arc::new))
}

fn element(data_type: &DataType) -> &DataType {
    if let DataType::List(inner) = data_type { element(inner.data_type()) } else { data_type }
}

fn with_element(field: &FieldRef, wanted: &DataType) -> FieldRef {
    let data_type = match field.data_type() {
        DataType::List(inner) => DataType::List(with_element(inner, wanted)),
        _ => wanted.clone(),
    };
    Arc::new((**field).clone().with_data_type(data_type))
}

fn is_beyond_fp32(values: &ArrayRef) -> bool {
    if let Some(lists) = values.as_list_opt::<i32>() {
        return is_beyond_fp32(lists.values());
    }
    let mut numbers = values.as_primitive_opt::<Float64Type>().into_iter().flatten().flatten();
    numbers.any(|number| number.is_finite() && (number as f32).is_infinite())
}
