//! Runs a worker process of this same binary. The process gets one request and reports its progress. If it
//! dies, the node continues.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::StreamExt;
use serde::Serialize;
use starling_engine::process::memory_guard::{MemoryKill, Registration};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{ChildStderr, Command};
use tokio_util::codec::{FramedRead, LinesCodec};

/// A line of stderr that begins with this is logged as a warning.
pub const WARNING: &str = "warning: ";
/// Path of this binary. It also works after the file was replaced.
const PROGRAM: &str = "/proc/self/exe";
const LINE_BYTES_MAX: usize = 8 << 20;
/// Longer lines of a process's error output are split.
const STDERR_LINE_BYTES_MAX: u64 = 8 << 10;

/// Reason why a process gave no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProcessError {
    /// The process could not be started.
    #[error("no process can be started: {0}")]
    Spawn(String),
    /// The process was killed, or has crashed.
    #[error("{0}")]
    Died(String),
    /// The memory guard has killed the process.
    #[error("{0}")]
    Memory(MemoryKill),
    /// The process printed nothing for too long, and was killed.
    #[error("it was silent for {0:?}")]
    Silent(Duration),
}

/// Runs a process until it ends. `command` is the subcommand of the binary, and `on_line` gets each line of output.
/// The process is ended if it prints nothing for longer than `silent_max`, or if the future is dropped. Its error
/// output may quote data, so it goes only to the node's log, as lines about `model`.
pub async fn run(
    command: &str,
    model: Option<&str>,
    request: &impl Serialize,
    secret_file: Option<&Path>,
    silent_max: Duration,
    on_line: impl FnMut(&str),
) -> Result<(), ProcessError> {
    run_capped(command, model, request, secret_file, silent_max, None, on_line).await
}

/// Like [`run`]. The process is also killed if it takes more than `memory_cap` bytes.
pub async fn run_capped(
    command: &str,
    model: Option<&str>,
    request: &impl Serialize,
    secret_file: Option<&Path>,
    silent_max: Duration,
    memory_cap: Option<u64>,
    mut on_line: impl FnMut(&str),
) -> Result<(), ProcessError> {
    let died = |error: &dyn std::fmt::Display| ProcessError::Died(error.to_string());
    let secret_file = secret_file.map(|file| ("STARLING_SECRET_FILE", file));

    // The process may be killed at any time. Its temporary files are deleted with this future.
    let folder = tempfile::tempdir().map_err(|error| ProcessError::Spawn(error.to_string()))?;
    let mut child = Command::new(PROGRAM)
        .arg(command)
        .envs(secret_file)
        .env("TMPDIR", folder.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| ProcessError::Spawn(error.to_string()))?;
    // Declared after `child`, so that it is dropped before the process is reaped.
    let guard = child.id().map(|pid| Registration::with_cap(pid, memory_cap));

    if let Some(stderr) = child.stderr.take() {
        tokio::spawn(log_lines(stderr, command.to_owned(), model.map(str::to_owned)));
    }
    let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
        return Err(died(&"it has no input or output"));
    };

    let mut line = serde_json::to_vec(request).map_err(|error| died(&error))?;
    line.push(b'\n');

    // If the process has died, its own error is returned below.
    let _ = stdin.write_all(&line).await;

    let mut lines = FramedRead::new(stdout, LinesCodec::new_with_max_length(LINE_BYTES_MAX));
    loop {
        match tokio::time::timeout(silent_max, lines.next()).await {
            Ok(Some(Ok(line))) => on_line(&line),
            Ok(Some(Err(error))) => return Err(died(&error)),
            Ok(None) => break,
            Err(_) => return Err(ProcessError::Silent(silent_max)),
        }
    }

    let kill_reason = guard.and_then(|guard| {
        guard.release();
        guard.kill_reason()
    });
    let status = child.wait().await.map_err(|error| died(&error))?;

    // The input stays open until here, because a process ends itself when its input ends.
    drop(stdin);
    match kill_reason {
        _ if status.success() => Ok(()),
        Some(reason) => Err(ProcessError::Memory(reason)),
        None => Err(died(&format!("{status}; `starling logs` has its output"))),
    }
}

async fn log_lines(stderr: ChildStderr, worker: String, model: Option<String>) {
    let mut stderr = BufReader::new(stderr);
    let mut line = Vec::new();
    while let Ok(1..) = (&mut stderr).take(STDERR_LINE_BYTES_MAX).read_until(b'\n', &mut line).await {
        let text = String::from_utf8_lossy(&line);
        match text.trim_end().strip_prefix(WARNING) {
            Some(warning) => tracing::warn!(worker, model, "{warning}"),
            None => tracing::info!(worker, model, "{}", text.trim_end()),
        }
        line.clear();
    }
}
