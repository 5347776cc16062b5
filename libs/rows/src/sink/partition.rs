//! Checks output rows against the partition in the destination's address, such as `dt=2026-12-26`. If the rows
//! have the partition column, every value must equal the one in the address. Otherwise the address supplies the
//! column.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::compute::kernels::cmp::distinct;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};

use super::delta::storable;
use crate::RowsError;
use crate::address::{Partition, typed};

pub(super) struct PartitionBinding {
    partition: Partition,
    /// The schema of the rows with all partition columns, in the types of the destination.
    full_schema: SchemaRef,
}

impl PartitionBinding {
    pub(super) fn new(partition: &Partition, rows: SchemaRef) -> Self {
        Self { partition: partition.clone(), full_schema: rows }
    }

    /// Adds the columns that the rows do not have. `table` has their types, if it exists.
    pub(super) fn for_table(partition: &Partition, rows: &Schema, table: &Schema) -> Self {
        let mut fields = rows.fields().to_vec();
        for name in partition.columns() {
            let own = table.field_with_name(name).or_else(|_| rows.field_with_name(name));
            let field =
                Arc::new(Field::new(name, own.map_or(DataType::Utf8, |it| it.data_type().clone()), true));
            match rows.index_of(name) {
                Ok(index) => fields[index] = field,
                Err(_) => fields.push(field),
            }
        }
        Self::new(partition, Arc::new(Schema::new_with_metadata(fields, rows.metadata().clone())))
    }

    pub(super) fn schema_with_columns(&self) -> SchemaRef {
        Arc::clone(&self.full_schema)
    }

    pub(super) fn schema_without_columns(&self) -> Result<SchemaRef, RowsError> {
        Ok(Arc::new(self.full_schema.project(&self.other_indexes())?))
    }

    fn other_indexes(&self) -> Vec<usize> {
        let is_other = |index: &usize| {
            self.partition.columns().all(|name| name != self.full_schema.field(*index).name())
        };
        (0..self.full_schema.fields().len()).filter(is_other).collect()
    }

    /// The first column in which a row has a different value than the address.
    pub(super) fn differing_column(&self, rows: &RecordBatch) -> Result<Option<&str>, RowsError> {
        if rows.num_rows() == 0 {
            return Ok(None);
        }
        for (name, wanted) in &self.partition.0 {
            let Some((values, field)) =
                rows.column_by_name(name).zip(self.full_schema.field_with_name(name).ok())
            else {
                continue;
            };
            if differs(values, field.data_type(), wanted.as_deref().filter(|text| !text.is_empty()))? {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    pub(super) fn require_same(&self, destination: &str, rows: &RecordBatch) -> Result<(), RowsError> {
        let Some(column) = self.differing_column(rows)? else { return Ok(()) };
        let reason = format!(
            "some rows have another value in '{column}' than the address; select the partition's rows with `where`, or leave the column out with `keep`"
        );
        Err(RowsError::file(destination, reason))
    }

    /// The partition columns get the address's values.
    pub(super) fn with_columns(&self, rows: &RecordBatch) -> Result<RecordBatch, RowsError> {
        if self.partition.is_entire_table() {
            return Ok(rows.clone());
        }
        let mut columns = Vec::new();
        for field in self.full_schema.fields() {
            let name = field.name();
            let data_type = field.data_type();
            let bound = self.partition.0.iter().find(|(column, _)| column == name);
            let values = match bound {
                Some((_, value)) => typed(value.as_deref(), data_type)
                    .and_then(|it| it.to_array_of_size(rows.num_rows()).ok()),
                None => rows.column_by_name(name).map(|values| cast(values, data_type)).transpose()?,
            };
            columns.push(values.ok_or_else(|| RowsError::Refused(invalid_value(name, data_type)))?);
        }
        Ok(RecordBatch::try_new(self.schema_with_columns(), columns)?)
    }

    pub(super) fn without_columns(&self, rows: &RecordBatch) -> Result<RecordBatch, RowsError> {
        Ok(if self.partition.is_entire_table() { rows.clone() } else { rows.project(&self.other_indexes())? })
    }
}

/// Whether any value differs from `wanted`, where `None` stands for null or empty. Strings are compared in the
/// destination's type. Other values keep their own type, so that no cast hides a difference.
fn differs(values: &ArrayRef, destination_type: &DataType, wanted: Option<&str>) -> Result<bool, RowsError> {
    let own = storable(values.data_type());
    let Some(wanted) = wanted else {
        return Ok(cast(values, &DataType::Utf8)?
            .as_string::<i32>()
            .iter()
            .flatten()
            .any(|text| !text.is_empty()));
    };
    let data_type = if own == DataType::Utf8 { storable(destination_type) } else { own };
    let Some(wanted) = typed(Some(wanted), &data_type) else { return Ok(true) };
    Ok(distinct(&cast(values, &data_type)?, &wanted.to_scalar().map_err(RowsError::unusable)?)?.true_count()
        > 0)
}

pub(super) fn invalid_value(column: &str, data_type: &DataType) -> String {
    format!("the address gives the partition column '{column}' a value that is not a valid {data_type}")
}

pub(super) fn other_values_warning(column: &str) -> String {
    format!(
        "some rows have another value in '{column}' than the address, so the files keep the column, and pandas cannot read all partitions together"
    )
}
