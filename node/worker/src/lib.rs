//! Processes that a node starts to work for it: for jobs, for the inference log, and to explain predictions.
//! Each reads one request from standard input, reports on standard output, and ends with the node.

mod cases;
mod drift;
pub mod explain;
mod forget;
pub mod idle_priority;
mod job_log;
pub mod jobs;
mod quality;
pub mod record;
pub mod schema_check;

use std::io::{BufRead, Read, Write};

use BIN::cli::CliError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_api::process::exit;
use starling_reason::Reason;

/// Prepares a process that works for a node: reads its request, and makes it end with the node. The process
/// leaves the cores to requests, unless somebody waits for its result.
pub fn read_request<Request: DeserializeOwned>(
    is_waited_for: impl Fn(&Request) -> bool,
) -> Result<Request, CliError> {
    // If memory runs out, the kernel should end this process first.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let wrong = |error: &dyn std::fmt::Display| CliError::Local(format!("no request: {error}"));
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line).map_err(|error| wrong(&error))?;
    let request: Request = serde_json::from_str(&line).map_err(|error| {
        wrong(&format!("{error}; this command is for nodes, `starling run` is for people"))
    })?;
    if !is_waited_for(&request) {
        idle_priority::enter();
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
    let _ = writeln!(std::io::stderr(), "{}{line}", starling_control::worker_process::WARNING);
}

/// Returns a description that may be stored. The quotation goes to the node's log.
fn logged(reason: &Reason) -> String {
    if reason.has_quotation() {
        log(reason.with_quotation());
    }
    reason.pointing_to_log()
}

/// Prints an event for the node, as one line.
pub fn emit(event: &impl Serialize) {
    if let Ok(line) = serde_json::to_string(event) {
        let mut out = std::io::stdout().lock();
        let _ = writeln!(out, "{line}").and_then(|()| out.flush());
    }
}
