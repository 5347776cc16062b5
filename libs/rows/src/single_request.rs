//! Reads a few rows as the inputs of a single request.

use std::path::Path;
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::concat_batches;

use starling_tensors::categories::Cells;

use crate::RowsError;
use crate::column::cells_of;
use crate::mapping::{InputColumns, MapOptions, plan, to_tensors};
use crate::model::{ColumnSpec, Tensor};
use crate::quarantine::Quarantine;
use crate::source::{Selection, Source};

pub struct TableRequest {
    pub tensors: Vec<Tensor>,
    /// Set if the strings are cells of a CSV file or a workbook.
    pub cells: Option<Cells>,
}

/// Whether a file is Parquet, Arrow, Avro or CSV, which only this crate reads.
pub fn is_table(path: &Path) -> bool {
    crate::source::is_table(path)
}

/// Converts the first rows of a file to the inputs of a request each. Rows that do not fit the model are left out.
pub async fn each_alone(
    path: &Path,
    inputs: &[ColumnSpec],
    options: &MapOptions,
    rows_max: usize,
) -> Result<Vec<Vec<Tensor>>, RowsError> {
    let from = vec![path.display().to_string()];
    let texts = plan::texts(inputs, options);
    let selection = Selection { from, limit: Some(rows_max), texts, ..Selection::default() };
    let source = Source::open(&selection, Arc::new(Quarantine::new(None, u64::MAX))).await?;
    let mapping = plan::plan(&source.columns(), inputs, options)?;
    let mut rows = source.read(&mapping.fed(inputs), &[]).await?;
    let mut requests = Vec::new();
    while let Some(batch) = rows.next().await {
        requests.extend(rows_alone(&batch?.fed()?, inputs, &mapping.feeds)?);
    }
    Ok(requests)
}

pub fn rows_alone(
    rows: &RecordBatch,
    inputs: &[ColumnSpec],
    feeds: &[InputColumns],
) -> Result<Vec<Vec<Tensor>>, RowsError> {
    let mut requests = Vec::new();
    for row in 0..rows.num_rows() {
        if let Ok(values) = to_tensors::convert(&rows.slice(row, 1), inputs, feeds, &mut 0)? {
            requests.push(values.iter().map(|values| values.tensor(0..1)).collect());
        }
    }
    Ok(requests)
}

/// Converts all rows of a file to the inputs of one request. Fails if there are more than `rows_max`, or if a
/// row is bad.
pub async fn read(path: &Path, inputs: &[ColumnSpec], rows_max: usize) -> Result<TableRequest, RowsError> {
    let name = path.display().to_string();
    let texts = plan::texts(inputs, &MapOptions::default());
    let selection =
        Selection { from: vec![name.clone()], limit: Some(rows_max + 1), texts, ..Selection::default() };
    let source = Source::open(&selection, Arc::new(Quarantine::new(None, 0))).await?;

    let options = MapOptions::default();
    let mapping = plan::plan(&source.columns(), inputs, &options).map_err(|error| {
        RowsError::Refused(format!("{error}. `starling run` has these options, and scores the table"))
    })?;
    let mut rows = source.read(&mapping.fed(inputs), &[]).await?;
    let mut batches: Vec<RecordBatch> = Vec::new();
    let mut origins = Vec::new();
    while let Some(batch) = rows.next().await {
        let batch = batch?;
        let fed = batch.fed()?;
        origins.extend((0..fed.num_rows()).map(|row| batch.origin(row)));
        batches.push(fed);
    }

    let Some(first) = batches.first() else { return Err(RowsError::file(name, "there are no rows in it")) };
    let batch = concat_batches(&first.schema(), &batches)?;
    if batch.num_rows() > rows_max {
        let reason = format!("it has more than {rows_max} rows; `starling run` scores them");
        return Err(RowsError::file(name, reason));
    }

    let rows = i64::try_from(batch.num_rows()).unwrap_or(i64::MAX);
    let needs_other_row_count = |input: &ColumnSpec| {
        !input.optional && input.shape.first().is_some_and(|axis| ![-1, rows].contains(axis))
    };
    if rows > 1 && inputs.iter().any(needs_other_row_count) {
        let reason =
            format!("the model does not take {rows} rows at once; `starling run` scores them one by one");
        return Err(RowsError::file(name, reason));
    }

    let values = to_tensors::convert(&batch, inputs, &mapping.feeds, &mut 0)?.map_err(|invalid| {
        let (row, (column, reason)) = invalid.into_iter().next().unwrap_or_default();
        RowsError::Refused(format!("{}, column '{column}': {reason}", origins[row]))
    })?;
    if values.iter().any(|values| values.same_shape_from(0, batch.num_rows()) < batch.num_rows()) {
        let reason = "its rows have lists of different lengths, or missing values together with integers beyond 2^53; `starling run` scores them";
        return Err(RowsError::file(name, reason));
    }

    let tensors = values.iter().map(|values| values.tensor(0..batch.num_rows())).collect();
    Ok(TableRequest { tensors, cells: batch.schema_ref().fields().iter().find_map(|field| cells_of(field)) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_bad_row_after_the_first_batch_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("rows.csv");
        let good_rows = crate::source::BATCH_ROWS + 5;
        std::fs::write(&path, format!("x,y\n{}300,2\n", "1,2\n".repeat(good_rows))).unwrap();
        let inputs = [ColumnSpec::new("x", crate::model::Element::Int8, &[-1])];
        let error = read(&path, &inputs, good_rows + 1).await.err().unwrap().to_string();
        assert!(error.replace(',', "").contains(&format!("line {}", good_rows + 2)), "{error}");
    }
}
