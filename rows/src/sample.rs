//! Reads the sample of a Python model as `starling run` reads a table.

use std::path::Path;
use std::sync::Arc;

use datafusion::arrow::array::{Array, RecordBatch};
use datafusion::arrow::datatypes::DataType;
use serde_json::{Value, json};

use crate::RowsError;
use crate::mapping::UsedColumn;
use crate::quarantine::{Quarantine, values_of};
use crate::source::{Selection, Source};

/// Most rows that are returned. All rows are searched for missing values.
const ROWS_MAX: usize = 256;

/// Returns a list with an object for each column: `name`, `type`, `has_gaps`, the first `values`, and the same values
/// as they are `written` in a text file. A bad row is an error. Blocking, and may be called from any thread.
pub fn columns(path: &Path) -> Result<Value, String> {
    let on_own_runtime = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(read(path))
    };
    let read = std::thread::scope(|scope| scope.spawn(on_own_runtime).join());
    read.map_err(|_| "the reader has failed".to_owned())?.map_err(|error| error.to_string())
}

async fn read(path: &Path) -> Result<Value, RowsError> {
    let selection = Selection { from: vec![path.display().to_string()], ..Selection::default() };
    let source = Source::open(&selection, Arc::new(Quarantine::new(None, 0))).await?;
    let fields = source.columns();
    let names: Vec<String> = fields.iter().map(|field| field.name().clone()).collect();
    let as_texts: Vec<_> =
        names.iter().map(|name| UsedColumn { name: name.clone(), is_text: true }).collect();
    let mut rows = source.read(&as_texts, &names).await?;
    let (mut typed, mut written, mut has_gaps) = (Vec::new(), Vec::new(), vec![false; names.len()]);
    while let Some(batch) = rows.next().await {
        let batch = batch?;
        let (kept, fed): (RecordBatch, RecordBatch) = (batch.kept()?, batch.fed()?);
        for (has_gaps, column) in has_gaps.iter_mut().zip(kept.columns()) {
            *has_gaps |= column.logical_null_count() > 0;
        }
        for row in 0..batch.len().min(ROWS_MAX - typed.len()) {
            typed.push(values_of(&kept, row));
            written.push(values_of(&fed, row));
        }
    }
    let columns = fields.iter().zip(has_gaps).map(|(field, has_gaps)| {
        let name = field.name();
        let [values, written] = [&typed, &written].map(|rows| rows.iter().map(|row| row.get(name)).collect::<Vec<_>>());
        json!({ "name": name, "type": type_name(field.data_type()), "has_gaps": has_gaps, "values": values, "written": written })
    });
    Ok(columns.collect())
}

fn type_name(data_type: &DataType) -> &'static str {
    match data_type {
        DataType::Dictionary(_, values) => type_name(values),
        DataType::Boolean => "boolean",
        DataType::Timestamp(..) | DataType::Date32 | DataType::Date64 => "datetime",
        DataType::Binary | DataType::LargeBinary | DataType::BinaryView => "hexadecimal",
        integer if integer.is_integer() => "integer",
        number if number.is_numeric() => "number",
        _ => "other",
    }
}
