//! Reads some columns of a table as one JSON object for each row, for callers that send rows one by one.

use serde_json::{Map, Value};

use super::{LocatedBatch, RecordBatch, RowStream, Source};
use crate::RowsError;
use crate::quarantine::{RowOrigin, values_of};

pub struct JsonRows {
    rows: RowStream,
    /// The batch that is being read, its chosen columns, and its next row.
    current: Option<(LocatedBatch, RecordBatch, usize)>,
}

impl JsonRows {
    pub async fn new(source: Source, columns: &[String]) -> Result<Self, RowsError> {
        Ok(Self { rows: source.read(&[], columns).await?, current: None })
    }

    /// Returns `None` at the end. The object leaves out missing values.
    pub async fn next(&mut self) -> Result<Option<(RowOrigin, Map<String, Value>)>, RowsError> {
        loop {
            if let Some((batch, columns, row)) =
                self.current.as_mut().filter(|(batch, _, row)| *row < batch.len())
            {
                let found = (batch.origin(*row), values_of(columns, *row));
                *row += 1;
                return Ok(Some(found));
            }
            let Some(batch) = self.rows.next().await.transpose()? else { return Ok(None) };
            let columns = batch.kept()?;
            self.current = Some((batch, columns, 0));
        }
    }
}
