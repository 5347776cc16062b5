//! The part of `starling record-work` that extracts logged rows for a replay.
//! A replay runs those rows (the cases) through a version again. `decisions` are their prediction ids.

use std::path::Path;

use prost::Message;
use starling_domain::models::TensorSpec;
use starling_inference_log::tables::cases;
use starling_monitoring::inference_log::worker_protocol::RowFilter;
use starling_proto::record::Cases;
use starling_rows::RowsError;
use starling_rows::model::ColumnSpec;

use super::forget;
use crate::scoring::table_request::{column, request};

/// Writes the rows and their inputs to a file. Returns the number of rows.
pub(super) async fn take(
    rows: &Path,
    left_out: Option<RowFilter>,
    inputs: &[TensorSpec],
    out: &Path,
) -> Result<u64, RowsError> {
    let left_out = left_out.map(forget::condition).transpose()?;
    let specs: Vec<_> = inputs.iter().map(|input| ColumnSpec { takes_gaps: true, ..column(input) }).collect();
    let taken = cases::take(rows, left_out.as_ref(), &specs).await?;
    let count = taken.decisions.len() as u64;
    let cases = Cases {
        rows: taken.rows.into(),
        decisions: taken.decisions,
        versions: taken.versions,
        inputs: Some(request(taken.inputs)),
        unfit: taken.incompatible.unwrap_or_default(),
    };
    std::fs::write(out, cases.encode_to_vec())?;
    Ok(count)
}
