//! Parquet files, whose columns may differ, and Arrow and Avro files, which are converted to Parquet.

pub(super) mod arrow_file;
pub(super) mod avro_file;
pub(super) mod merged_schema;
mod mixed_columns;
pub(super) mod row_count;
pub(super) mod table;
