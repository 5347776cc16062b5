//! Measures a model's quality: the worker process joins the logged predictions with their labels.
//!
//! To replay a version means to run it on logged inputs, to get its predictions for requests that it did not serve.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use starling_connectors::remotes::through_node::RemoteAccess;
use starling_domain::Signature;
use starling_engine::PythonSettings;
use starling_statistics::quality::{QualityQuery, QualityReport};
use tokio::sync::Semaphore;

use super::hashing::{HashKeys, hash_keys};
use super::losses::micros;
use super::names;
use super::node_log::{InferenceLog, InferenceLogError, captures, work};
use super::table_choice::TableChoice;
use super::worker_protocol::{LogWork, SHADOWS};

/// Limits the measurements and replays that run at once, because each starts a worker process. Further ones wait.
pub(crate) static MEASURING: Semaphore = Semaphore::const_new(2);

/// The input of [`InferenceLog::quality`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct QualityRequest {
    pub model: String,
    pub query: QualityQuery,
    /// The node's `job_places`. The caller has checked that they cover the label table; the worker process also
    /// refuses links that lead out of them.
    pub places: Vec<String>,
    /// The node's `databases`.
    pub databases: BTreeMap<String, PathBuf>,
    /// Compare two versions on the same rows, instead of reporting each version on its own.
    pub comparison: Option<ComparisonRequest>,
    /// Whether a user or a gate waits for the report. Otherwise it is for alerts.
    pub is_waited_for: bool,
}

/// A version's prediction for a labelled row is taken from the inference log if the version served the request
/// or ran as its shadow. Otherwise the request is replayed.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ComparisonRequest {
    pub baseline: VersionToCompare,
    pub candidate: VersionToCompare,
    /// The most rows that each version replays, newest first.
    pub replay_rows_max: usize,
    /// Inputs that a running rollout between the two versions newly requires, each with the time of its start. The
    /// start has checked that callers send them.
    pub new_inputs: Vec<(String, i64)>,
    pub preload_libraries: Vec<PathBuf>,
    pub custom_op_libraries: Vec<PathBuf>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VersionToCompare {
    /// The label of the version.
    pub version: String,
    pub ordinal: u64,
    /// Whether this is a remote version whose service must get only live requests.
    pub has_side_effects: bool,
    /// The version's file or folder on this node, with its registered signature, or the reason why it cannot be
    /// replayed.
    pub model: Result<(PathBuf, Signature), String>,
    /// The settings for this version; `None` if this node runs no Python models.
    pub python: Option<PythonSettings>,
    pub remote: Option<RemoteAccess>,
}

/// A request together with everything that only the inference log knows.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct QualityWork {
    pub request: QualityRequest,
    /// Paths of the tables with the model's predictions, and with the predictions of shadows.
    pub predictions: Vec<String>,
    pub shadows: Vec<String>,
    pub hash_keys: HashKeys,
    /// The fields that the inference log stores as hashes.
    pub hashed: Vec<String>,
    /// The fields that the inference log omits.
    pub dropped: Vec<String>,
    /// The file to which the [`QualityReport`] is written as JSON.
    pub out: PathBuf,
}

/// The input of the SQL table `ground_truth`. By default the labels of all models come from feedback.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LabelAccess {
    /// The settings of the models that the caller may see and the query may be about.
    pub queries: BTreeMap<String, QualityQuery>,
    /// The error for each of these models whose label table this node may not read.
    pub refusals: BTreeMap<String, String>,
    /// The node's `job_places`, as in [`QualityRequest`].
    pub locations: Vec<String>,
    /// The node's `databases`.
    pub databases: BTreeMap<String, PathBuf>,
}

/// Explains why a version cannot be replayed: one of its inputs is among the fields that are logged only as a hash
/// (`hashed`), or a required input is among those that are not logged (`dropped`). Returns `None` if neither applies.
pub fn not_replayed_reason(signature: &Signature, hashed: &[String], dropped: &[String]) -> Option<String> {
    let inputs = signature.inputs.iter().map(|input| input.name.as_str());
    // Of several affected inputs, the message names the first in alphabetical order.
    let hashed_input = names::matching(hashed, inputs).into_iter().min();
    let required = signature.essential_inputs().map(|input| input.name.as_str());
    let (input, how) = match hashed_input {
        Some(input) => (input, "is logged only as a hash"),
        None => (names::matching(dropped, required).into_iter().min()?, "is not logged"),
    };
    Some(format!("its input '{input}' {how}; run the version as a shadow instead"))
}

impl InferenceLog {
    /// The report includes everything that any node has logged until now. Errors in the label table or the query
    /// are a [`InferenceLogError::Mistake`].
    pub async fn quality(&self, request: QualityRequest) -> Result<QualityReport, InferenceLogError> {
        let log = &self.record;
        let mut notes = Vec::new();

        // Flush this node's buffered predictions, and copy the tables of the other nodes.
        let copied = log.bring_up_to_date(&TableChoice::for_quality_of(&request.model), &mut notes).await;
        let predictions = copied.tables(&request.model);
        let shadows = copied.tables(SHADOWS);
        let state = log.consensus.applied().state;
        let capture = captures(&state).find(|(model, _)| *model == request.model);
        let (hashed, dropped) = capture.map(|(_, capture)| (capture.hash, capture.drop)).unwrap_or_default();

        // Without an external label table, the labels come from the inference log, up to `after` later than their
        // predictions. Rows that were lost in that extra time therefore affect the report too.
        let labelled_within =
            if request.query.labels.is_none() { request.query.after.map_or(0, micros) } else { 0 };
        let period = request.query.from_us..request.query.until_us.saturating_add(labelled_within);
        let loss_note = log.note_on_losses(&[&request.model], &period);

        let hash_keys = hash_keys(&log.consensus);
        let file = tempfile::NamedTempFile::new()?;
        let task = QualityWork {
            request,
            predictions,
            shadows,
            hash_keys,
            hashed,
            dropped,
            out: file.path().to_owned(),
        };

        let mut report: QualityReport = match work(&LogWork::Quality(Box::new(task))).await {
            Err(InferenceLogError::NothingRecorded(_)) => QualityReport::default(),
            Err(error) => return Err(error),
            Ok(_) => serde_json::from_slice(&tokio::fs::read(file.path()).await?)
                .map_err(|error| InferenceLogError::Failed(error.to_string()))?,
        };

        notes.extend(log.note_on_deleted_copies(&copied));

        // Lost rows never come back, so their note does not mark the report as incomplete.
        report.is_incomplete = !notes.is_empty();
        report.notes.extend(notes.into_iter().chain(loss_note));
        Ok(report)
    }
}
