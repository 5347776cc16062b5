//! Gives a model's outputs the float widths that the destination of an append has, since a release may change them.
//! The columns that are kept from the input are never rounded.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef, Float64Type, Schema, SchemaRef};
use datafusion::parquet::arrow::parquet_to_arrow_schema;
use starling_reason::Reason;

use super::existing_rows::parquet_footer;
use super::{Destination, IfExists, SinkFormat, SinkTarget, delta};
use crate::RowsError;
use crate::storage::Folder;

pub struct FloatWidths {
    destination: String,
    schema: SchemaRef,
    /// The columns that become FP32.
    rounded: Vec<usize>,
}

impl FloatWidths {
    /// For rows whose first `kept` columns come from the input.
    pub async fn of(target: &SinkTarget, rows: SchemaRef, kept: usize) -> Result<Self, RowsError> {
        let target = &target.clone().resolve(&[]).await?;
        let is_bound = match target.format {
            Some(SinkFormat::Delta) => !target.replaces_all(),
            _ => matches!(target.existing, None | Some(IfExists::Append)),
        };
        let (Destination::Folder(name), true) = (&target.destination, is_bound) else {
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
    let Some(folder) = Folder::existing(name)? else { return Ok(None) };
    match target.format {
        Some(SinkFormat::Delta) => {
            Ok(delta::writable(&folder, target).await?.as_ref().and_then(delta::schema_of))
        }
        Some(SinkFormat::Parquet) => {
            let files = folder.answers().await?;
            let Some(oldest) = files.iter().filter(|file| file.ends_with(".parquet")).min() else {
                return Ok(None);
            };
            // An append does not depend on files that are no Parquet.
            let footer = parquet_footer(&folder, oldest).await?;
            Ok(footer
                .and_then(|it| parquet_to_arrow_schema(it.file_metadata().schema_descr(), None).ok())
                .map(Arc::new))
        }
        _ => Ok(None),
    }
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
