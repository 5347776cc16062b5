//! Reads scores and classes from a replay of labelled rows.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::datatypes::{DataType, Int64Type};
use starling_rows::RowsError;
use starling_rows::scoring::RowReceiver;

use super::QualityMeasurement;
use super::codes::Dictionary;
use super::outputs::ChosenOutputs;
use crate::quality::one_column_per_output;
use crate::tables::replay::{self, ChosenRow, INDEX, ReplayedModel, SkippedRows};
use crate::tables::scan::RowGroup;

/// Calls `keep` with the index into `chosen`, the name and values of the score, and the class of each row.
pub(super) async fn replay(
    measurement: &QualityMeasurement<'_>,
    replayed: ReplayedModel,
    groups: &[RowGroup],
    chosen: &[ChosenRow],
    classes: &mut Dictionary,
    keep: impl FnMut(usize, &str, &[f64], u16),
) -> Result<SkippedRows, RowsError> {
    let outputs = replayed.model.outputs().iter().map(|output| output.name.clone()).collect();
    let scored = ReplayedModel { model: one_column_per_output(replayed.model, Arc::default()), ..replayed };
    let mut receiver = Receiver { measurement, outputs, classes, keep };
    replay::replay(&scored, &measurement.log, groups, chosen, &mut receiver).await
}

struct Receiver<'a, Keep> {
    measurement: &'a QualityMeasurement<'a>,
    /// Names of the model's outputs, which are the last columns of a batch.
    outputs: Vec<String>,
    classes: &'a mut Dictionary,
    keep: Keep,
}

impl<Keep: FnMut(usize, &str, &[f64], u16)> RowReceiver for Receiver<'_, Keep> {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        let Some(indexes) = rows.column_by_name(INDEX).filter(|indexes| !indexes.is_empty()) else {
            return Ok(());
        };
        let columns = &rows.columns()[rows.num_columns().saturating_sub(self.outputs.len())..];
        let named = || self.outputs.iter().map(String::as_str).zip(columns);
        let types: Vec<(&str, &DataType)> =
            named().map(|(name, column)| (name, column.data_type())).collect();
        let chosen = ChosenOutputs::among(&types, self.measurement.query, self.measurement.names)?;
        let arrays = |wanted: &str| {
            named().filter(|(name, _)| *name == wanted).map(|(_, column)| Arc::clone(column)).collect()
        };
        let outputs = chosen.batch(&chosen.names().map(arrays).collect::<Vec<Vec<ArrayRef>>>())?;
        let classes = self.classes.numbers(&outputs.classes, &Vec::from_iter(0..rows.num_rows() as u32));
        for (row, (index, class)) in
            indexes.as_primitive::<Int64Type>().values().iter().zip(classes).enumerate()
        {
            let (name, scores) = outputs.score(row);
            (self.keep)(*index as usize, name, scores, class);
        }
        Ok(())
    }
}
