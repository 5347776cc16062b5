//! The task for the process that explains recorded answers, and its reply. The process loads the model
//! itself, so it can also explain answers of versions that no node serves any more.

use std::path::PathBuf;
use std::time::Duration;

use prost::Message;
use serde::{Deserialize, Serialize};
use starling_domain::Signature;
use starling_engine::PythonSettings;
use starling_engine::factors::FactorOptions;
use starling_proto::admin::AnswerFactors;
use starling_proto::inference::ModelInferRequest;

use crate::worker_process;

/// Argument that starts this program as that process.
pub const COMMAND: &str = "explain-work";
const SILENT_MAX: Duration = Duration::from_mins(5);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExplainTask {
    /// File or folder of the version.
    pub model: PathBuf,
    /// Encoded requests with the rows to explain, and with those of the background.
    pub request: PathBuf,
    pub background: PathBuf,
    pub options: FactorOptions,
    /// Most factors of each row.
    pub top: usize,
    /// Seed of the decision.
    pub seed: u64,
    pub preload_libraries: Vec<PathBuf>,
    pub custom_op_libraries: Vec<PathBuf>,
    /// For models of Python; `None` if this node runs none.
    pub python: Option<PythonSettings>,
    /// The signature that the version was registered with.
    pub signature: Signature,
    /// File to which [`AnswerFactors`] are written.
    pub out: PathBuf,
}

/// Reply of the process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ExplainReply {
    Explained,
    Failed(String),
}

/// The model and the request whose prediction is explained.
pub struct ExplainInput {
    pub model: PathBuf,
    pub request: ModelInferRequest,
    pub background: ModelInferRequest,
    pub options: FactorOptions,
    pub top: usize,
    pub seed: u64,
    pub preload_libraries: Vec<PathBuf>,
    pub custom_op_libraries: Vec<PathBuf>,
    pub python: Option<PythonSettings>,
    /// The signature that the version was registered with.
    pub signature: Signature,
}

/// Explains the prediction in a worker process. The digest of the background is left empty.
pub async fn explain(question: ExplainInput) -> Result<AnswerFactors, String> {
    let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
    let place = |name: &str| folder.path().join(name);
    let write = |name: &str, request: &ModelInferRequest| {
        let path = place(name);
        std::fs::write(&path, request.encode_to_vec()).map(|()| path).map_err(|error| error.to_string())
    };
    let order = ExplainTask {
        request: write("request", &question.request)?,
        background: write("background", &question.background)?,
        out: place("factors"),
        model: question.model,
        options: question.options,
        top: question.top,
        seed: question.seed,
        preload_libraries: question.preload_libraries,
        custom_op_libraries: question.custom_op_libraries,
        python: question.python,
        signature: question.signature,
    };
    let mut said = None;
    let hear = |line: &str| said = serde_json::from_str(line).ok();
    let ended = worker_process::run(COMMAND, None, &order, None, SILENT_MAX, hear).await;
    ended.map_err(|lost| format!("the process that explains answers has failed: {lost}"))?;
    match said {
        Some(ExplainReply::Explained) => {}
        Some(ExplainReply::Failed(why)) => return Err(why),
        None => return Err("the process that explains answers ended without a reply".to_owned()),
    }
    let factors = tokio::fs::read(&order.out).await.map_err(|error| error.to_string())?;
    AnswerFactors::decode(&*factors).map_err(|error| error.to_string())
}
