//! Runs a model on rows of the inference log. The command `quality` reads them from the log's files, and the
//! commands `compare` and `ci` from the result of a query ([`FetchedLog`]).
//!
//! ```text
//! chosen rows ──► requests ──► windows of logged fields ──► model inputs ──► predictions
//! ```
//!
//! The chosen rows are those whose predictions are wanted. A window is a batch of requests read from the log. `Feeds`
//! maps logged fields to model inputs, and splits a window into `FeedGroup`s: requests with the same inputs and types.

mod condition;
mod feeds;
mod fetched;
mod requests;
mod windows;

use std::collections::HashSet;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, Int64Array, RecordBatch, UInt32Array};
use datafusion::arrow::compute::take_record_batch;
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use futures::StreamExt;
use starling_rows::mapping::Mapping;
use starling_rows::model::{ColumnSpec, PARAMETERS_INPUT, RowModel};
use starling_rows::quarantine::Quarantine;
use starling_rows::scoring::{RequestFailure, RowReceiver, RowScorer};
use starling_rows::source::LocatedBatch;
use starling_rows::{RowsError, cores};

pub use self::fetched::FetchedLog;

use self::feeds::{FeedGroup, Feeds};
use self::requests::Request;
use self::windows::Windows;
use super::scan::{LogFiles, RowGroup};

/// The first column of a replay's results, with each row's index among the chosen rows.
pub(crate) const INDEX: &str = "starling_replayed_row";
/// Maximum number of independent rows that one thread scores at a time.
const PART_ROWS_MAX: usize = 1_024;

#[derive(Clone)]
pub struct ReplayedModel {
    pub model: Arc<dyn RowModel>,
    /// The versions that `model` runs: one, or two if it compares versions.
    pub versions: Vec<Arc<dyn RowModel>>,
    /// The names of matrices and of their columns. The log may have a matrix where the model takes separate
    /// columns, or the reverse.
    pub named_matrices: Vec<(String, Vec<String>)>,
    /// Inputs, each with the time since which callers have sent it. From then on, a logged NULL is a missing value.
    /// Before then, it means that the input was not sent.
    pub sent_inputs: Vec<(String, i64)>,
    /// The field names that the inference log drops. The caller may have sent such an input, so a replay must not
    /// replace it with a default or a missing value.
    pub dropped: Vec<String>,
}

impl ReplayedModel {
    /// Whether a version takes several rows in a request, and may predict differently for a row depending on
    /// the others.
    fn needs_complete_requests(&self) -> bool {
        // A ranker may take a fixed number of rows.
        let has_rows = |input: &ColumnSpec| {
            input.name != PARAMETERS_INPUT && input.shape.first().is_some_and(|rows| *rows != 1)
        };
        self.versions.iter().any(|version| {
            let scores_rows_independently = version.takes_many_rows();
            !scores_rows_independently && version.inputs().iter().any(has_rows)
        })
    }
}

/// A row whose prediction is wanted, identified by its Parquet row group and its position there.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChosenRow {
    pub group: u32,
    pub position: u32,
    /// The time of the request, if [`ReplayedModel::sent_inputs`] apply to it.
    pub sent_at: Option<i64>,
}

/// The chosen rows that a replay has not scored.
#[derive(Debug, Default)]
pub struct SkippedRows {
    /// The indexes of the rows that could not be sent to the model, in ascending order.
    pub left_out: Vec<usize>,
    /// The first reason of each kind, worded to follow the version's name, as in "needs the input 'age'".
    pub causes: Vec<String>,
    /// The kinds of reasons that `causes` has.
    kinds: HashSet<Discriminant<SkipReason>>,
    /// The number of rows that the model has refused, and the first reason.
    pub refused: u64,
    pub refusal: Option<String>,
}

impl SkippedRows {
    fn leave_out(&mut self, request: &Request, cause: &SkipReason) {
        self.left_out.extend(request.chosen.iter().map(|(_, index)| *index));
        if self.kinds.insert(discriminant(cause)) {
            self.causes.push(cause.to_string());
        }
    }
}

/// Reasons why a request cannot be replayed.
#[derive(Debug, thiserror::Error)]
enum SkipReason {
    #[error("needs the input '{0}', for which logged requests have no value")]
    Input(String),
    #[error("needs values as they were sent, and `capture` has kept some out of the inference log")]
    Originals,
    #[error("needs all rows of a request, and some have been erased from the inference log")]
    ErasedRows,
    #[error("needs all rows of a request, and a replay reads at most {} rows", requests::ROWS_MAX)]
    TooManyRows,
    #[error(
        "needs all rows of a request, and a replay cannot send lists of different lengths together; if its rows are independent, push it with --max-batch"
    )]
    Ragged,
}

/// Gives the `receiver` the column [`INDEX`] and the predictions of the chosen rows, in no fixed order.
pub(crate) async fn replay(
    replayed: &ReplayedModel,
    log: &LogFiles,
    row_groups: &[RowGroup],
    chosen: &[ChosenRow],
    receiver: &mut impl RowReceiver,
) -> Result<SkippedRows, RowsError> {
    let feeds = Feeds::new(log, replayed)?;
    let needs_complete_requests = replayed.needs_complete_requests();
    let mut skipped = SkippedRows::default();
    let requests = if needs_complete_requests {
        requests::complete(row_groups, chosen, &mut skipped).await?
    } else {
        requests::each_alone(chosen)
    };

    // Refused rows are only counted, and any number of them is allowed.
    let quarantine = Arc::new(Quarantine::new(None, u64::MAX));
    let mut windows = Windows::new(row_groups, &feeds.fields, &requests);
    while let Some(window) = windows.next().await? {
        let mut parts = Vec::new();
        for feed_group in feeds.inputs(&window, &mut skipped)? {
            let mapping =
                Mapping { feeds: feed_group.feeds.clone(), kept: vec![INDEX.to_owned()], keeps_all: false };
            let model = Arc::clone(&replayed.model);
            let quarantine = Arc::clone(&quarantine);
            let scorer = Arc::new(RowScorer { model, mapping, quarantine, watch: None, log: None });
            parts.extend(
                parts_of(&feed_group, needs_complete_requests).map(|part| (Arc::clone(&scorer), part)),
            );
        }

        let scored = futures::stream::iter(parts).map(|(scorer, (requests, rows))| async move {
            let row_indexes =
                Vec::from_iter(requests.iter().flat_map(|request| request.chosen.iter().copied()));
            let scored = tokio::task::spawn_blocking(move || {
                score(&scorer, &rows, &row_indexes, needs_complete_requests)
            })
            .await;
            (requests, scored.unwrap_or_else(|error| Err(RowsError::Model(error.to_string()))))
        });

        let mut scored = std::pin::pin!(scored.buffered(cores::count()));
        while let Some((requests, scored)) = scored.next().await {
            match scored? {
                Ok(None) => {}
                Ok(Some(rows)) => receiver.receive(rows).await?,
                Err(RequestFailure::Ragged) => skipped.leave_out(requests[0], &SkipReason::Ragged),
                Err(RequestFailure::Refused(reason)) => {
                    skipped.refused += requests[0].chosen.len() as u64;
                    skipped.refusal.get_or_insert(reason);
                }
            }
        }
    }

    skipped.refused += quarantine.count();
    skipped.refusal = skipped.refusal.or_else(|| quarantine.first_reason());
    skipped.left_out.sort_unstable();
    Ok(skipped)
}

/// Splits rows into complete requests, or into runs of independent rows.
fn parts_of<'a>(
    group: &FeedGroup<'a>,
    needs_complete_requests: bool,
) -> impl Iterator<Item = (Vec<&'a Request>, RecordBatch)> {
    let mut first = 0;
    group.requests.chunks(if needs_complete_requests { 1 } else { PART_ROWS_MAX }).map(move |requests| {
        let count = requests.iter().map(|request| request.rows.len()).sum();
        first += count;
        (requests.to_vec(), group.rows.slice(first - count, count))
    })
}

/// Scores one complete request or a batch of independent rows. Blocks the thread.
/// `row_indexes` has, for each chosen row, its index in its request and its index among all chosen rows.
/// The outer error ends the replay, while the inner one affects only this request.
fn score(
    scorer: &RowScorer,
    rows: &RecordBatch,
    row_indexes: &[(u32, usize)],
    needs_complete_requests: bool,
) -> Result<Result<Option<RecordBatch>, RequestFailure>, RowsError> {
    let indexes: ArrayRef =
        Arc::new(Int64Array::from_iter_values(row_indexes.iter().map(|(_, index)| *index as i64)));
    let index = Arc::new(Field::new(INDEX, DataType::Int64, true));
    if !needs_complete_requests {
        let kept = RecordBatch::try_new(Arc::new(Schema::new([index])), vec![indexes])?;
        return scorer.score_batch(&LocatedBatch::new(rows, &kept)?).map(Ok);
    }
    let answers = match scorer.score_request(rows)? {
        Ok(answers) => answers,
        Err(failure) => return Ok(Err(failure)),
    };
    let answers =
        take_record_batch(&answers, &UInt32Array::from_iter_values(row_indexes.iter().map(|(row, _)| *row)))?;
    let fields = Vec::from_iter([index].into_iter().chain(answers.schema_ref().fields().iter().cloned()));
    let columns = [indexes].into_iter().chain(answers.columns().iter().cloned()).collect();
    Ok(Ok(Some(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)))
}

#[cfg(test)]
mod tests;
