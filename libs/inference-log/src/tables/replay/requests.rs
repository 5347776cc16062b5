//! Finds the rows that a replay sends to the model together.
//! A model such as a ranker also needs the other rows of their requests, which share a prediction id (the column
//! `decision`).

use std::cmp::Reverse;
use std::collections::HashMap;

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Int64Type};
use starling_rows::RowsError;

use super::{ChosenRow, SkipReason, SkippedRows};
use crate::tables::scan::{LogBatch, LogField, RowGroup};

/// Maximum number of rows of complete requests that one replay reads. The newest requests come first.
pub(super) const ROWS_MAX: usize = 2_000_000;

#[derive(Debug, Default)]
pub(super) struct Request {
    /// The row group and the position of each row, in the order of the request.
    pub rows: Vec<(u32, u32)>,
    /// For each row whose prediction is wanted, its index in the request and its index among the chosen rows.
    pub chosen: Vec<(u32, usize)>,
    pub sent_at: Option<i64>,
}

/// Makes a separate request of each chosen row.
pub(super) fn each_alone(chosen: &[ChosenRow]) -> Vec<Request> {
    let alone = |(index, row): (usize, &ChosenRow)| Request {
        rows: vec![(row.group, row.position)],
        chosen: vec![(0, index)],
        sent_at: row.sent_at,
    };
    chosen.iter().enumerate().map(alone).collect()
}

/// Rows of one request that follow each other in a row group.
#[derive(Debug, Clone, Copy)]
struct Run {
    /// The index of the run's first row in its request.
    first_row: u32,
    group: u32,
    position: u32,
    length: u32,
}

/// The requests of the chosen rows, with all their rows.
pub(super) async fn complete(
    groups: &[RowGroup],
    chosen: &[ChosenRow],
    skipped: &mut SkippedRows,
) -> Result<Vec<Request>, RowsError> {
    let fields = ["decision", "row", "time"].map(LogField::column);
    let mut order = Vec::from_iter(0..chosen.len());
    order.sort_unstable_by_key(|index| (chosen[*index].group, chosen[*index].position));
    let mut request_indexes = HashMap::<String, usize>::new();

    // The first pass finds the request of each chosen row, and its time. The second collects all rows of these
    // requests.
    let mut requests = Vec::<(i64, Request, Vec<Run>)>::new();
    for group_indexes in order.chunk_by(|one, other| chosen[*one].group == chosen[*other].group) {
        let positions = Vec::from_iter(group_indexes.iter().map(|index| chosen[*index].position));
        for batch in groups[chosen[group_indexes[0]].group as usize].read(&fields, Some(&positions)).await? {
            let batch = batch?;
            for_each_row(&batch, |at, decision, row, time| {
                let index = group_indexes[batch.position + at];
                let request_index = *request_indexes.entry(decision.to_owned()).or_insert(requests.len());
                if request_index == requests.len() {
                    let request = Request { sent_at: chosen[index].sent_at, ..Request::default() };
                    requests.push((time, request, Vec::new()));
                }
                let (_, request, _) = &mut requests[request_index];
                request.chosen.push((row, index));
            })?;
        }
    }

    for (group, rows) in (0..).zip(groups) {
        for batch in rows.read(&fields, None).await? {
            let batch = batch?;
            for_each_row(&batch, |at, decision, row, _| {
                let Some(request_index) = request_indexes.get(decision) else { return };
                let (_, _, runs) = &mut requests[*request_index];
                let position = (batch.position + at) as u32;
                let is_continued = |run: &&mut Run| {
                    (run.group, run.position + run.length, run.first_row + run.length)
                        == (group, position, row)
                };
                match runs.last_mut().filter(is_continued) {
                    Some(run) => run.length += 1,
                    None => runs.push(Run { first_row: row, group, position, length: 1 }),
                }
            })?;
        }
    }

    requests.sort_by_key(|(time, ..)| Reverse(*time));
    let mut complete = Vec::new();
    let mut remaining = ROWS_MAX;
    for (_, request, runs) in requests {
        match rows_of(runs, remaining) {
            Ok(rows) => {
                remaining -= rows.len();
                complete.push(Request { rows, ..request });
            }
            Err(cause) => skipped.leave_out(&request, &cause),
        }
    }

    Ok(complete)
}

/// Puts the rows of a request in order. A row that was logged twice is used once, and a gap means erased rows.
fn rows_of(mut runs: Vec<Run>, remaining: usize) -> Result<Vec<(u32, u32)>, SkipReason> {
    runs.sort_by_key(|run| run.first_row);
    let mut rows = Vec::new();
    for Run { first_row, group, position, length } in runs {
        let duplicates = (rows.len() as u32).checked_sub(first_row).ok_or(SkipReason::ErasedRows)?;
        if (first_row + length) as usize > remaining {
            return Err(SkipReason::TooManyRows);
        }
        rows.extend((duplicates..length).map(|at| (group, position + at)));
    }
    Ok(rows)
}

/// Calls `visit` with the index in the batch, the prediction id, the number in its request and the time of
/// each row.
fn for_each_row(batch: &LogBatch, mut visit: impl FnMut(usize, &str, u32, i64)) -> Result<(), RowsError> {
    let column = |index: usize, data_type: &DataType| -> Result<ArrayRef, RowsError> {
        let missing = || {
            RowsError::storage("a file of the inference log", "it has no column `decision`, `row` or `time`")
        };
        Ok(cast(batch.fields[index].first().ok_or_else(missing)?, data_type)?)
    };
    let decisions = column(0, &DataType::Utf8)?;
    let rows = column(1, &DataType::Int64)?;
    let times = column(2, &DataType::Int64)?;
    let rows = rows.as_primitive::<Int64Type>();
    let times = times.as_primitive::<Int64Type>();
    for (at, decision) in decisions.as_string::<i32>().iter().enumerate() {
        visit(at, decision.unwrap_or_default(), rows.value(at) as u32, times.value(at));
    }
    Ok(())
}
