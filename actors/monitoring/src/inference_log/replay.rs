//! Runs a rollout's candidate on the rows that batch jobs have logged, so that gates have counts without requests.

use serde::{Deserialize, Serialize};
use starling_serving::traffic::copy_details::CopyDetails;

use super::node_log::{InferenceLog, call_worker, captures};
use super::quality::{ComparisonRequest, MEASURING};
use super::table_choice::TableChoice;
use super::worker_protocol::{LogWork, LogWorkReply};

/// Older rows are not replayed. This covers the last run of a monthly job.
pub const REPLAYED_DAYS: u64 = 35;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplayRequest {
    pub model: String,
    /// The jobs whose rows are replayed.
    pub jobs: Vec<String>,
    /// Its `replay_rows_max` is the size of the sample.
    pub versions: ComparisonRequest,
    /// The encoded `Comparison` of the rollout's shadow stage. Without one, only the candidate runs.
    pub agreement: Option<Vec<u8>>,
    /// Whether a NaN of both versions agrees, as it does for shadows of a remote service.
    pub nan_is_missing: bool,
    /// The encoded classes of the stable version.
    pub classes: Vec<u8>,
}

/// A request together with everything that only the inference log knows.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplayWork {
    pub request: ReplayRequest,
    /// Paths of the tables with the model's predictions.
    pub predictions: Vec<String>,
    /// The fields that the inference log stores as hashes.
    pub hashed: Vec<String>,
    /// The fields that the inference log omits.
    pub dropped: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplayCounts {
    /// Rows that the candidate has scored.
    pub scored: u64,
    /// Rows that the candidate has refused.
    pub refused: u64,
    /// Rows that both versions have scored, and those of them on which they agree.
    pub compared: u64,
    pub agreed: u64,
    /// Its `non_finite` has the rows beyond those of the stable version.
    pub details: CopyDetails,
    /// Whether the log has enough rows for the whole sample, so that later runs would add nothing.
    pub is_full: bool,
}

impl ReplayCounts {
    pub fn rows(&self) -> u64 {
        self.scored + self.refused
    }
}

/// Reasons why a replay has no counts. A rollout stores these texts, so they have only names and numbers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub enum ReplayProblem {
    #[error("{version} is a remote service without `sideEffects: false`")]
    SideEffects { version: String },
    /// An input is missing from the log, or is logged as a hash.
    #[error("{version} cannot run on them: {reason}")]
    Input { version: String, reason: String },
    #[error("the predictions of a node cannot be read")]
    UnreadableRows,
    #[error("only {usable} of {rows} rows are usable: {version} {cause}")]
    TooFewUsable { version: String, usable: u64, rows: u64, cause: String },
    #[error("the replay failed; `starling logs` has the reason")]
    Failed,
}

impl InferenceLog {
    pub async fn replay(&self, request: ReplayRequest) -> Result<ReplayCounts, ReplayProblem> {
        let _permit = MEASURING.acquire().await;
        let log = &self.record;
        let model = request.model.clone();
        let mut notes = Vec::new();
        let copied = log.bring_up_to_date(&TableChoice::only([&model]), &mut notes).await;

        let state = log.consensus.applied().state;
        let capture = captures(&state).find(|(name, _)| *name == model);
        let (hashed, dropped) = capture.map(|(_, capture)| (capture.hash, capture.drop)).unwrap_or_default();
        let task = ReplayWork { request, predictions: copied.tables(&model), hashed, dropped };
        let reply = call_worker(&LogWork::Replay(Box::new(task))).await;

        // The missing rows may be those that the candidate refuses.
        notes.extend(log.note_on_deleted_copies(&copied));
        if !notes.is_empty() {
            tracing::warn!(model, "the rows of jobs cannot be replayed: {}", notes.join("; "));
            return Err(ReplayProblem::UnreadableRows);
        }
        match reply {
            Ok(LogWorkReply::Replayed(result)) => result,
            other => {
                let reason = other.err().map(|error| error.to_string()).unwrap_or_default();
                tracing::warn!(model, "the rows of jobs cannot be replayed: {reason}");
                Err(ReplayProblem::Failed)
            }
        }
    }
}
