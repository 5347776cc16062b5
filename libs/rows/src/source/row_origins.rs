//! Two columns that are passed along with the rows and record the file and line each row came from.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray, RecordBatch};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Int32Type, Int64Type};

use crate::quarantine::RowOrigin;

/// Names with a control character, which no column of a file has.
const FILE: &str = "\u{1}file";
const NUMBER: &str = "\u{1}number";

/// Turns the values of the two columns into a [`RowOrigin`].
#[derive(Debug, Clone, Default)]
pub(super) struct RowOrigins {
    pub files: Arc<Vec<String>>,
    /// The numbers are lines, counted from 1. Otherwise they are rows, counted from 0.
    pub are_lines: bool,
}

pub(super) fn file_field() -> FieldRef {
    Arc::new(Field::new(FILE, DataType::Int32, false))
}

pub(super) fn number_field() -> Field {
    Field::new(NUMBER, DataType::Int64, false)
}

impl RowOrigins {
    pub(super) fn columns() -> [&'static str; 2] {
        [FILE, NUMBER]
    }

    /// `rows_before` is the number of rows before this batch. It gives the row number if the batch does not have
    /// the two columns.
    pub(super) fn get(&self, batch: &RecordBatch, row: usize, rows_before: u64) -> RowOrigin {
        let file = batch.column_by_name(FILE).and_then(|column| column.as_primitive_opt::<Int32Type>());
        let number = batch.column_by_name(NUMBER).and_then(|column| column.as_primitive_opt::<Int64Type>());
        let (Some(file), Some(number)) = (file, number) else {
            return RowOrigin { file: None, unit: "row", number: rows_before + row as u64 + 1 };
        };
        let name = self.files.get(file.value(row) as usize).cloned();
        let number = number.value(row).cast_unsigned();
        if self.are_lines {
            RowOrigin { file: name, unit: "line", number }
        } else {
            RowOrigin { file: name, unit: "row", number: number + 1 }
        }
    }
}
