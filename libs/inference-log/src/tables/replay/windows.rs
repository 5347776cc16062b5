//! Reads logged rows for a replay, each row group once, and returns them in windows: batches of complete requests.

use std::collections::VecDeque;
use std::ops::Range;

use datafusion::arrow::array::{ArrayRef, UInt32Array, new_null_array};
use datafusion::arrow::compute::{concat, take};
use datafusion::arrow::datatypes::DataType;
use indexmap::IndexSet;
use starling_rows::RowsError;

use super::requests::Request;
use crate::tables::scan::{Batches, LogBatch, LogField, RowGroup};

/// The rows of small files are scored together, up to this number or size, because each run has a fixed cost.
const WAITING_ROWS_MAX: usize = 4_096;
const WAITING_BYTES_MAX: usize = 16 << 20;

/// Complete requests, one after the other.
pub(super) struct Window<'a> {
    pub batch: LogBatch,
    /// Each request, with its rows in the batch.
    pub requests: Vec<(&'a Request, Range<usize>)>,
}

/// A row's position in a row group of the log, the index of its request, and its index in that request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WantedRow {
    group: u32,
    position: u32,
    request: u32,
    row: u32,
}

pub(super) struct Windows<'a> {
    groups: &'a [RowGroup],
    fields: &'a [LogField],
    requests: &'a [Request],
    /// In the order of the log.
    unread: VecDeque<WantedRow>,
    /// The number of unread rows of each request.
    unread_counts: Vec<usize>,
    reader: Option<Batches>,
    /// Rows that have been read, and have not been in a window.
    waiting_batches: Vec<LogBatch>,
    /// One entry for each row of `waiting_batches`.
    waiting_rows: Vec<WantedRow>,
}

impl<'a> Windows<'a> {
    pub(super) fn new(groups: &'a [RowGroup], fields: &'a [LogField], requests: &'a [Request]) -> Self {
        let rows_of = |(request, logged): (u32, &'a Request)| {
            (0..).zip(&logged.rows).map(move |(row, &(group, position))| WantedRow {
                group,
                position,
                request,
                row,
            })
        };
        let mut unread = Vec::from_iter((0..).zip(requests).flat_map(rows_of));
        unread.sort_unstable();
        let unread_counts = requests.iter().map(|request| request.rows.len()).collect();
        Self {
            groups,
            fields,
            requests,
            unread: unread.into(),
            unread_counts,
            reader: None,
            waiting_batches: Vec::new(),
            waiting_rows: Vec::new(),
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Window<'a>>, RowsError> {
        let mut rows = 0;
        let mut bytes = 0;
        while rows < WAITING_ROWS_MAX && bytes < WAITING_BYTES_MAX {
            let Some(batch) = self.read().await? else { break };
            for wanted in self.unread.drain(..batch.rows.min(self.unread.len())) {
                self.unread_counts[wanted.request as usize] -= 1;
                self.waiting_rows.push(wanted);
            }
            rows += batch.rows;
            bytes +=
                batch.fields.iter().flatten().map(|values| values.get_array_memory_size()).sum::<usize>();
            self.waiting_batches.push(batch);
        }

        if rows == 0 {
            return Ok(None);
        }

        let batches = std::mem::take(&mut self.waiting_batches);
        let wanted = std::mem::take(&mut self.waiting_rows);
        let all = joined(&batches, self.fields.len())?;

        // The rows of a request that is only partly read wait for a later window.
        // Both lists hold row indexes into `all` and `wanted`.
        let mut ready: Vec<u32> = Vec::new();
        let mut incomplete: Vec<u32> = Vec::new();
        for (at, row) in (0_u32..).zip(&wanted) {
            if self.unread_counts[row.request as usize] == 0 {
                ready.push(at);
            } else {
                incomplete.push(at);
                self.waiting_rows.push(*row);
            }
        }

        self.waiting_batches.push(rows_at(&all, incomplete)?);

        // After sorting, each request's rows are adjacent, and its range starts at its row 0.
        ready.sort_unstable_by_key(|at| (wanted[*at as usize].request, wanted[*at as usize].row));
        let first_rows =
            ready.iter().map(|at| wanted[*at as usize]).enumerate().filter(|(_, it)| it.row == 0);
        let requests = first_rows.map(|(first, wanted)| {
            let request = &self.requests[wanted.request as usize];
            (request, first..first + request.rows.len())
        });
        Ok(Some(Window { requests: requests.collect(), batch: rows_at(&all, ready)? }))
    }

    async fn read(&mut self) -> Result<Option<LogBatch>, RowsError> {
        if let Some(batch) = self.reader.as_mut().and_then(Iterator::next) {
            return batch.map(Some);
        }
        let Some(group) = self.unread.front().map(|first| first.group) else { return Ok(None) };
        let unread_in_group = self.unread.iter().take_while(|wanted| wanted.group == group);
        let positions = Vec::from_iter(unread_in_group.map(|wanted| wanted.position));
        let reader = self.groups[group as usize].read(self.fields, Some(&positions)).await?;
        self.reader.insert(reader).next().transpose()
    }
}

/// Joins batches of files that may store a field in different types. The field gets an array for each type,
/// which is NULL in the rows of the files that do not use that type.
fn joined(batches: &[LogBatch], fields: usize) -> Result<LogBatch, RowsError> {
    let field = |field: usize| {
        let types =
            batches.iter().flat_map(|batch| batch.fields[field].iter().map(|it| it.data_type()).enumerate());
        let mut types: IndexSet<(usize, &DataType)> = types.collect();
        types.sort_by(|(index, _), (other_index, _)| index.cmp(other_index));
        let concat_type = |(index, data_type): (usize, &DataType)| {
            let part = |batch: &LogBatch| {
                let stored = batch.fields[field].get(index).filter(|values| values.data_type() == data_type);
                stored.cloned().unwrap_or_else(|| new_null_array(data_type, batch.rows))
            };
            let parts: Vec<ArrayRef> = batches.iter().map(part).collect();
            concat(&Vec::from_iter(parts.iter().map(AsRef::as_ref)))
        };
        types.into_iter().map(concat_type).collect()
    };
    let fields = (0..fields).map(field).collect::<Result<_, _>>()?;
    Ok(LogBatch { position: 0, rows: batches.iter().map(|batch| batch.rows).sum(), fields })
}

fn rows_at(batch: &LogBatch, rows: Vec<u32>) -> Result<LogBatch, RowsError> {
    let rows = UInt32Array::from(rows);
    let field = |types: &Vec<ArrayRef>| types.iter().map(|values| take(values, &rows, None)).collect();
    Ok(LogBatch {
        position: 0,
        rows: rows.len(),
        fields: batch.fields.iter().map(field).collect::<Result<_, _>>()?,
    })
}
