//! Worker processes that a node starts for jobs, for the inference log, and to explain predictions. Each
//! reads one request from standard input, reports on standard output, and ends with the node. `starling run`
//! shares their [`scoring`].

mod cases;
mod drift;
pub mod drift_comparison;
pub mod drift_report;
pub mod explain;
mod forget;
pub mod inference_log;
mod job_log;
pub mod jobs;
mod quality;
mod replay;
pub mod schema_check;
pub mod scoring;

use std::io::{BufRead, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_api::client::ClientError;
use starling_api::process::{exit, scratch};
use starling_engine::explanations::ExplainerError;
use starling_engine::onnx::text_locale;
use starling_engine::process::thread_priority::Priority;
use starling_reason::Reason;
use starling_rows::RowsError;

#[derive(Debug, thiserror::Error)]
pub enum ScoringError {
    /// A file, a setting or the model cannot be used.
    #[error("{0}")]
    Setup(String),
    /// The node does not let a remote version do this work.
    #[error("{0}")]
    Refused(String),
    #[error("the predictions cannot be explained: {0}")]
    Unexplainable(#[from] ExplainerError),
    /// The inference log has too few rows for a comparison.
    #[error("{0}")]
    TooFewRows(String),
    #[error(transparent)]
    Rows(#[from] RowsError),
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl ScoringError {
    fn setup(error: impl ToString) -> Self {
        Self::Setup(error.to_string())
    }
}

/// Creates the temporary folder of this process, with the locale that some text models need. Must be called while
/// the process has a single thread.
pub fn prepare_locale() -> std::io::Result<()> {
    scratch::for_command().map(|scratch| drop(text_locale::ensure(&scratch.join(scratch::LOCALE))))
}

/// Limits the memory for tables to a share of that of this machine or container.
pub fn limit_memory() {
    starling_rows::memory::set_limit(starling_engine::process::memory::query_pool_bytes());
}

/// Restricts the files that this process may read as tables to the locations that the node allows for jobs, and to
/// its own temporary folder, where a model is unpacked with its example rows.
fn allow_locations(locations: &[String]) {
    let folders = locations.iter().filter(|location| location.starts_with('/')).map(std::path::PathBuf::from);
    starling_rows::storage::allow_only(&Vec::from_iter(folders.chain([std::env::temp_dir()])));
}

/// Prepares a process that works for a node: reads its request, sets its priority, and makes it end with the node.
/// Must be called while the process has a single thread.
fn read_request<Request: DeserializeOwned>(
    priority: impl Fn(&Request) -> Priority,
) -> Result<Request, ScoringError> {
    // If memory runs out, the kernel should end this process first.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let invalid = |error: &dyn std::fmt::Display| ScoringError::Setup(format!("no request: {error}"));
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line).map_err(|error| invalid(&error))?;
    let request: Request = serde_json::from_str(&line).map_err(|error| {
        invalid(&format!("{error}; this command is for nodes; use `starling run` instead"))
    })?;
    if let Err(error) = priority(&request).apply() {
        log(&format!("this work competes with requests, because it cannot lower its priority: {error}"));
    }
    std::thread::spawn(|| {
        let _ = std::io::stdin().lock().read_to_end(&mut Vec::new());
        // The node has gone, and nobody else reads the result.
        exit::end(exit::FAILED);
    });
    Ok(request)
}

/// Writes a warning to the node's log.
fn log(line: &str) {
    let _ = writeln!(std::io::stderr(), "{}{line}", starling_resources::worker_process::WARNING);
}

/// Describes an error without the user data that it quotes, so that the text may be stored. If it quotes any, the full
/// text is written to the node's log.
fn logged(reason: &Reason) -> String {
    if reason.has_quotation() {
        log(reason.with_quotation());
    }
    reason.pointing_to_log()
}

/// Prints an event for the node, as one line.
fn emit(event: &impl Serialize) {
    if let Ok(line) = serde_json::to_string(event) {
        let mut out = std::io::stdout().lock();
        let _ = writeln!(out, "{line}").and_then(|()| out.flush());
    }
}
