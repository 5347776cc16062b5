//! Fetches rows of a model's inference log, for `compare` and `ci` to replay on this machine.

use std::sync::Arc;
use std::time::Duration;

use indicatif::HumanCount;
use starling_inference_log::tables::replay::{FetchedLog, ReplayedModel, SkippedRows};
use starling_rows::RowsError;
use starling_rows::model::{RowModel, Tensor};
use starling_rows::scoring::RowReceiver;
use starling_worker::scoring::local_scorer::LocalScorer;
use tempfile::NamedTempFile;

use crate::CliError;
use crate::commands::releases::compare::recorded;

pub(super) struct LoggedRows {
    log: FetchedLog,
    /// Describes how logged columns become the inputs of both versions. Its `model` is a placeholder, which each
    /// replay replaces with the model that it runs.
    versions: ReplayedModel,
    /// The Parquet file that `log` reads. It is deleted on drop.
    _file: NamedTempFile,
}

impl LoggedRows {
    /// Fetches the newest `limit` rows of the `last` period that match the SQL `condition`. `scorers` are the two
    /// versions to compare, and `dropped` names the fields that the log is configured not to store.
    pub(super) async fn fetch(
        server: &str,
        model: &str,
        scorers: &[Arc<LocalScorer>; 2],
        last: Duration,
        condition: Option<&str>,
        limit: usize,
        dropped: Vec<String>,
    ) -> Result<Self, CliError> {
        // A client may have sent named inputs, such as `age` and `income`, as the columns of a single tensor (matrix).
        let matrices = scorers.iter().filter_map(|version| version.signature().matrix.as_ref());
        let mut versions = ReplayedModel {
            model: Arc::clone(&scorers[0]) as _,
            versions: scorers.iter().map(|version| Arc::clone(version) as _).collect(),
            named_matrices: matrices
                .map(|matrix| (matrix.input.name.clone(), matrix.columns.clone()))
                .collect(),
            sent_inputs: Vec::new(),
            dropped,
        };

        let condition = match condition {
            None => None,
            Some(condition) => {
                // `recorded` runs SQL on the inference log. This query finds the columns that the condition may name.
                let columns = recorded(server, FetchedLog::columns_query(model)).await?;
                Some(FetchedLog::condition(condition, columns.path()).await?)
            }
        };
        let file =
            recorded(server, FetchedLog::query(&versions, model, last, condition.as_deref(), limit)).await?;

        let log = FetchedLog::open(file.path()).await?;
        versions.sent_inputs = log.sent_inputs(&versions.versions).await?;
        Ok(Self { log, versions, _file: file })
    }

    /// Gives the `receiver` each row's prediction id and predictions.
    pub(super) async fn replay(
        &self,
        model: Arc<dyn RowModel>,
        receiver: &mut impl RowReceiver,
    ) -> Result<SkippedRows, CliError> {
        let replayed = self.log.replay(&ReplayedModel { model, ..self.versions.clone() }, receiver).await;
        replayed.map_err(replay_error)
    }

    /// Turns each of the first `rows_max` rows into the input tensors of a single-row request.
    pub(super) async fn each_alone(
        &self,
        model: Arc<dyn RowModel>,
        rows_max: usize,
    ) -> Result<Vec<Vec<Tensor>>, CliError> {
        self.log
            .each_alone(&ReplayedModel { model, ..self.versions.clone() }, rows_max)
            .await
            .map_err(replay_error)
    }
}

fn replay_error(error: RowsError) -> CliError {
    match error {
        RowsError::Refused(reason) => {
            RowsError::Refused(format!("a version cannot be replayed: {reason}")).into()
        }
        other => other.into(),
    }
}

/// Returns a note about the rows that a version failed to score, if there are any.
pub(super) fn refused(skipped: &SkippedRows) -> Option<String> {
    let first = skipped.refusal.as_ref()?;
    Some(format!(
        "{} rows could not be scored by both versions. The first: {first}",
        HumanCount(skipped.refused)
    ))
}

/// Returns a note about the rows that could not be replayed. Each cause completes the sentence "a version …".
pub(super) fn left_out(skipped: &SkippedRows) -> Option<String> {
    let count = HumanCount(skipped.left_out.len() as u64);
    let causes = skipped.causes.join("; a version ");
    (!causes.is_empty()).then(|| format!("{count} rows were left out: a version {causes}"))
}
