//! Finds the columns whose values would change in the type that they share with other files. They are read as strings.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::array::AsArray as _;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type, Schema};
use datafusion::parquet::arrow::arrow_reader::ArrowReaderMetadata;
use datafusion::parquet::arrow::arrow_reader::statistics::StatisticsConverter;

use super::table::with_int96_as_utc;
use crate::source::files::InputFile;
use crate::typing::may_be_rounded;

pub(super) struct MixedColumns {
    /// Names of the columns that have floats in some file.
    floats: HashSet<String>,
    /// Names of the columns that have times with a zone in some file.
    zoned: HashSet<String>,
}

impl MixedColumns {
    pub(super) fn new(footers: &[ArrowReaderMetadata]) -> Self {
        let names = |has_type: fn(&DataType) -> bool| -> HashSet<String> {
            let fields = footers.iter().flat_map(|footer| footer.schema().fields().iter());
            fields.filter(|field| has_type(field.data_type())).map(|field| field.name().clone()).collect()
        };
        Self {
            floats: names(DataType::is_floating),
            zoned: names(|kind| matches!(kind, DataType::Timestamp(_, Some(_)))),
        }
    }

    /// Gives such columns of one file the type of strings, which the merged schema then has too.
    pub(super) fn with_strings(
        &self,
        schema: &Schema,
        file: &InputFile,
        footer: &ArrowReaderMetadata,
    ) -> Schema {
        let retyped = |field: &FieldRef| {
            let would_change = match field.data_type() {
                DataType::Int64
                | DataType::UInt64
                | DataType::Decimal64(..)
                | DataType::Decimal128(..)
                | DataType::Decimal256(..) => {
                    self.floats.contains(field.name())
                        && has_long_numbers(field.name(), footer).unwrap_or(true)
                }
                // A Delta table declares one meaning for the times of all its files.
                DataType::Timestamp(_, None) | DataType::Date32 | DataType::Date64 => {
                    self.zoned.contains(field.name())
                        && file.table.is_none()
                        && is_local(field.name(), footer)
                }
                _ => false,
            };
            if would_change {
                Arc::new(Field::new(field.name(), DataType::Utf8, field.is_nullable()))
            } else {
                Arc::clone(field)
            }
        };
        Schema::new(Vec::from_iter(schema.fields().iter().map(retyped)))
    }
}

/// Spark's timestamps are read without a zone too, but they are in UTC.
fn is_local(name: &str, footer: &ArrowReaderMetadata) -> bool {
    let Some(schema) = with_int96_as_utc(footer.metadata().file_metadata(), footer.schema()) else {
        return true;
    };
    !schema
        .field_with_name(name)
        .is_ok_and(|field| matches!(field.data_type(), DataType::Timestamp(_, Some(_))))
}

/// Whether a float may round an integer of the column. `None` if the file has no statistics for it.
fn has_long_numbers(name: &str, footer: &ArrowReaderMetadata) -> Option<bool> {
    let statistics = StatisticsConverter::try_new(name, footer.schema(), footer.parquet_schema()).ok()?;
    let index = statistics.parquet_column_index()?;
    let groups = footer.metadata().row_groups();
    if groups.iter().any(|group| group.num_rows() > 0 && group.column(index).statistics().is_none()) {
        return None;
    }

    for bounds in [statistics.row_group_mins(groups), statistics.row_group_maxes(groups)] {
        let bounds = cast(&bounds.ok()?, &DataType::Float64).ok()?;
        if bounds.as_primitive::<Float64Type>().iter().flatten().any(may_be_rounded) {
            return Some(true);
        }
    }
    Some(false)
}
