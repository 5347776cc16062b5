//! The task for the process that explains logged predictions, and its reply. The process loads the model itself, so it
//! can also explain predictions of versions that no node serves any more.

use std::path::PathBuf;
use std::time::Duration;

use prost::Message;
use serde::{Deserialize, Serialize};
use starling_connectors::remotes::through_node::RemoteAccess;
use starling_domain::Signature;
use starling_engine::PythonSettings;
use starling_engine::explanations::FactorOptions;
use starling_proto::admin::AnswerFactors;
use starling_proto::inference::ModelInferRequest;
use starling_resources::worker_process;

/// Argument that starts this program as that process.
pub const COMMAND: &str = "explain-work";
/// Longest time for which the process may write no output.
const OUTPUT_TIMEOUT: Duration = Duration::from_mins(5);

/// Names of the protobuf files that hold the rows to explain, the background rows, and the resulting [`AnswerFactors`].
pub const REQUEST: &str = "request";
pub const BACKGROUND: &str = "background";
pub const FACTORS: &str = "factors";

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExplainTask {
    /// File or folder of the version.
    pub model: PathBuf,
    /// The folder with the files [`REQUEST`], [`BACKGROUND`] and [`FACTORS`]. [`explain`] sets it.
    pub folder: PathBuf,
    pub options: FactorOptions,
    /// Maximum number of factors of each row.
    pub top: usize,
    /// Random seed of the prediction that is explained.
    pub seed: u64,
    /// A Parquet file of logged rows, the first of which has the request's parameters; `None` for the defaults.
    pub parameters_from: Option<PathBuf>,
    /// The names that the inference log drops or hashes.
    pub redacted: Vec<String>,
    pub preload_libraries: Vec<PathBuf>,
    pub custom_op_libraries: Vec<PathBuf>,
    /// For models of Python; `None` if this node runs none.
    pub python: Option<PythonSettings>,
    /// The signature that the version was registered with.
    pub signature: Signature,
    pub remote: Option<RemoteAccess>,
}

/// Reply of the process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ExplainReply {
    Explained,
    Failed(String),
}

/// Explains the prediction in a worker process. The digest of the background is left empty.
pub async fn explain(
    mut task: ExplainTask,
    request: &ModelInferRequest,
    background: &ModelInferRequest,
) -> Result<AnswerFactors, String> {
    let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
    folder.path().clone_into(&mut task.folder);
    for (name, rows) in [(REQUEST, request), (BACKGROUND, background)] {
        std::fs::write(task.folder.join(name), rows.encode_to_vec()).map_err(|error| error.to_string())?;
    }
    let mut reply = None;
    let on_line = |line: &str| reply = serde_json::from_str(line).ok();
    let secret_file = task.remote.as_ref().and_then(|remote| remote.secret_file.as_deref());
    let ended = worker_process::run(COMMAND, None, &task, secret_file, OUTPUT_TIMEOUT, on_line).await;
    ended.map_err(|lost| format!("the process that explains predictions has failed: {lost}"))?;
    match reply {
        Some(ExplainReply::Explained) => {}
        Some(ExplainReply::Failed(reason)) => return Err(reason),
        None => return Err("the process that explains predictions ended without a reply".to_owned()),
    }
    let factors = tokio::fs::read(task.folder.join(FACTORS)).await.map_err(|error| error.to_string())?;
    AnswerFactors::decode(&*factors).map_err(|error| error.to_string())
}
