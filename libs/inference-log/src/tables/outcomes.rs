//! Removes feedback and labels whose prediction has expired. They have no timestamp that shows this: the
//! sender chooses `observed_at`, and they may arrive at any node, long after their prediction.
//! An outcome is one row of feedback or one label.

use std::collections::{BTreeMap, HashMap};

use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, RecordBatch, new_null_array};
use datafusion::arrow::compute::{cast, filter_record_batch};
use datafusion::arrow::datatypes::{DataType, Int64Type};
use deltalake_core::kernel::LogicalFileView;
use futures::{StreamExt, TryStreamExt};
use starling_rows::RowsError;

use super::query::{context, files_table};
use super::table::InferenceLogTable;

/// About this many ids are held in memory and looked up in one scan of the predictions.
const IDS_AT_ONCE: usize = 1 << 20;
const TRIES_MAX: usize = 3;
/// A label may be sent by request id before the request arrives. It is kept this long without a prediction.
const EARLY_LABEL_MICROS: i64 = 24 * 3_600 * 1_000_000;

/// The inference log of a model that has a retention. Times are in microseconds since 1970.
pub struct RetainedLog {
    /// The tables of all nodes.
    pub tables: Vec<InferenceLogTable>,
    /// Earlier predictions have expired.
    pub before: i64,
}

/// An id by which feedback or a label names its prediction.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Id {
    Decision(String),
    Request(String),
}

/// The logged predictions with one id. Clients may give several requests the same id.
#[derive(Debug, Default, Clone, Copy)]
struct MatchedPredictions {
    /// Whether at least one of them has expired.
    has_expired: bool,
    oldest_kept_time: Option<i64>,
}

/// Keyed by model name.
type PredictionsByModel = HashMap<String, HashMap<Id, MatchedPredictions>>;

/// One row of a table of feedback or labels.
struct Outcome {
    model: String,
    id: Id,
    time: i64,
}

impl MatchedPredictions {
    /// Whether an outcome with this id is removed. `is_overdue` means that its prediction would be in the log
    /// by now.
    fn removes_outcome(self, outcome: &Outcome, is_overdue: bool) -> bool {
        match (self.oldest_kept_time, &outcome.id) {
            (Some(_), Id::Decision(_)) => false,
            // A label belongs to the last request with its id before it, or else to the first one after it.
            (Some(kept), Id::Request(_)) => self.has_expired && kept > outcome.time,
            (None, _) => self.has_expired || is_overdue,
        }
    }
}

impl InferenceLogTable {
    /// Removes the rows of these models whose prediction has expired or is gone. Call this before the predictions are
    /// removed. The logs have all predictions from before `complete_until`, which is `None` if the log of some node
    /// may be missing.
    pub async fn remove_expired_outcomes(
        &self,
        logs: &BTreeMap<String, RetainedLog>,
        complete_until: Option<i64>,
    ) -> Result<(), RowsError> {
        let mut files = self.named_files().await?.into_iter().peekable();
        // Each round collects the ids of some files, looks them up among the predictions, and rewrites those files.
        while files.peek().is_some() {
            let mut index = PredictionsByModel::new();
            let mut indexed = Vec::new();
            while let Some(file) =
                files.next_if(|_| index.values().map(HashMap::len).sum::<usize>() < IDS_AT_ONCE)
            {
                let files = std::slice::from_ref(&file);
                self.with_files(files, self.add_ids(files, logs, &mut index)).await?;
                indexed.push(file);
            }
            for (model, ids) in &mut index {
                logs[model].look_up(ids, self.on_progress).await?;
            }
            if !index.is_empty() {
                for file in indexed {
                    let files = [file];
                    self.with_files(&files, self.remove_from(&files, &index, logs, complete_until)).await?;
                }
            }
        }
        Ok(())
    }

    async fn add_ids(
        &self,
        files: &[LogicalFileView],
        logs: &BTreeMap<String, RetainedLog>,
        index: &mut PredictionsByModel,
    ) -> Result<(), RowsError> {
        let mut batches = self.read(files).await?.execute_stream().await?;
        while let Some(batch) = batches.next().await {
            for Outcome { model, id, .. } in outcomes(&batch?)?.into_iter().flatten() {
                if logs.contains_key(&model) {
                    index.entry(model).or_default().insert(id, MatchedPredictions::default());
                }
            }
        }
        Ok(())
    }

    async fn remove_from(
        &self,
        files @ [file]: &[LogicalFileView; 1],
        index: &PredictionsByModel,
        logs: &BTreeMap<String, RetainedLog>,
        complete_until: Option<i64>,
    ) -> Result<(), RowsError> {
        let file_written_at = file.modification_time().saturating_mul(1_000);
        let is_removed = |outcome: &Outcome| {
            let matched = index.get(&outcome.model)?.get(&outcome.id)?;
            let is_overdue = complete_until.is_some_and(|until| match outcome.id {
                Id::Decision(_) => file_written_at < until,
                Id::Request(_) => {
                    // An early label waits for its request until it is a day old, or past the retention.
                    let cutoff = logs[&outcome.model].before.max(until - EARLY_LABEL_MICROS);
                    outcome.time < cutoff.min(until)
                }
            });
            Some(matched.removes_outcome(outcome, is_overdue))
        };

        let staying = |batch: &RecordBatch| -> Result<BooleanArray, RowsError> {
            // A row stays if it has no id, or if its id was not looked up.
            let stays =
                |outcome: &Option<Outcome>| Some(!outcome.as_ref().and_then(is_removed).unwrap_or(false));
            Ok(outcomes(batch)?.iter().map(stays).collect())
        };

        let rows = self.read(files).await?;
        let mut has_expired = false;
        let mut batches = rows.clone().execute_stream().await?;
        while !has_expired && let Some(batch) = batches.next().await {
            has_expired = staying(&batch?)?.false_count() > 0;
        }

        if !has_expired {
            return Ok(());
        }

        let remaining = rows.execute_stream().await?.err_into::<RowsError>().map(|batch| {
            let batch = batch?;
            Ok(filter_record_batch(&batch, &staying(&batch)?)?)
        });
        self.replace(files, remaining, true).await.map(drop)
    }
}

impl RetainedLog {
    async fn look_up(
        &self,
        ids: &mut HashMap<Id, MatchedPredictions>,
        on_progress: fn(),
    ) -> Result<(), RowsError> {
        for table in &self.tables {
            let mut failures = 0;
            // An erasure (`forget`), or the update of a table's copy, may delete a file during the scan, so retry.
            while let Err(error) = self.look_up_in(table, ids, on_progress).await {
                failures += 1;
                if failures >= TRIES_MAX {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    async fn look_up_in(
        &self,
        table: &InferenceLogTable,
        ids: &mut HashMap<Id, MatchedPredictions>,
        on_progress: fn(),
    ) -> Result<(), RowsError> {
        let Some((files, schema)) = table.files().await? else { return Ok(()) };

        let rows = context(table.folder())?.read_table(files_table(files, schema)?)?;
        let mut batches =
            rows.select_columns(&["decision", "request_id", "outcome", "time"])?.execute_stream().await?;
        while let Some(batch) = batches.next().await {
            let batch = batch?;
            on_progress();

            // In a table of predictions, the column `outcome` is the status of the request.
            let [decisions, requests, statuses] = texts(&batch, ["decision", "request_id", "outcome"])?;
            let times = column(&batch, "time", &DataType::Int64)?;
            for (row, time) in times.as_primitive::<Int64Type>().values().iter().enumerate() {
                let request =
                    if text(&statuses, row).as_deref() == Some("OK") { text(&requests, row) } else { None };
                for id in text(&decisions, row).map(Id::Decision).into_iter().chain(request.map(Id::Request))
                {
                    match ids.get_mut(&id) {
                        Some(matched) if *time < self.before => matched.has_expired = true,
                        Some(matched) => {
                            matched.oldest_kept_time =
                                Some(matched.oldest_kept_time.map_or(*time, |it| it.min(*time)))
                        }
                        None => {}
                    }
                }
            }
        }
        Ok(())
    }
}

/// `None` for a row without an id.
fn outcomes(batch: &RecordBatch) -> Result<Vec<Option<Outcome>>, RowsError> {
    let [models, decisions, requests] = texts(batch, ["model", "decision", "request_id"])?;
    let times = column(batch, "time", &DataType::Int64)?;
    let outcome = |(row, time): (usize, &i64)| {
        let id = text(&decisions, row).map(Id::Decision).or_else(|| text(&requests, row).map(Id::Request))?;
        Some(Outcome { model: text(&models, row)?, id, time: *time })
    };
    Ok(times.as_primitive::<Int64Type>().values().iter().enumerate().map(outcome).collect())
}

/// A column that the table does not have is null.
fn column(batch: &RecordBatch, name: &str, kind: &DataType) -> Result<ArrayRef, RowsError> {
    Ok(batch
        .column_by_name(name)
        .map_or_else(|| Ok(new_null_array(kind, batch.num_rows())), |it| cast(it, kind))?)
}

fn texts(batch: &RecordBatch, names: [&str; 3]) -> Result<[ArrayRef; 3], RowsError> {
    let [first, second, third] = names.map(|name| column(batch, name, &DataType::Utf8));
    Ok([first?, second?, third?])
}

fn text(texts: &ArrayRef, row: usize) -> Option<String> {
    texts.is_valid(row).then(|| texts.as_string::<i32>().value(row).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outcome_lives_as_long_as_the_prediction_that_it_belongs_to() {
        let goes = |id: fn(String) -> Id, has_expired, oldest_kept_time, is_overdue| {
            let outcome = Outcome { model: String::new(), id: id(String::new()), time: 50 };
            MatchedPredictions { has_expired, oldest_kept_time }.removes_outcome(&outcome, is_overdue)
        };
        for id in [Id::Decision, Id::Request] {
            assert!(goes(id, true, None, false) && goes(id, false, None, true));
            assert!(!goes(id, false, None, false), "its prediction may be on its way");
            assert!(!goes(id, false, Some(40), true) && !goes(id, false, Some(60), true));
        }
        assert!(goes(Id::Request, true, Some(60), false), "a later request has the same id");
        assert!(!goes(Id::Request, true, Some(40), false));
    }
}
