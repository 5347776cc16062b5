//! Runs a worker process of this same binary. The process gets one request and reports its
//! progress. If it dies, the node goes on.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::StreamExt;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio_util::codec::{FramedRead, LinesCodec};

/// Path of this binary. It also works after the file was replaced.
const PROGRAM: &str = "/proc/self/exe";
const LINE_BYTES_MAX: usize = 8 << 20;
/// Bytes that are kept from the end of a dead process's error output.
const STDERR_BYTES_MAX: usize = 600;

/// Reason why a process gave no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProcessError {
    /// The process could not be started.
    #[error("no process can be started: {0}")]
    Spawn(String),
    /// The process was killed, or has crashed.
    #[error("{0}")]
    Died(String),
    /// The process was silent for too long, and was ended.
    #[error("it was silent for {0:?}")]
    Silent(Duration),
}

/// Runs a process until it ends. `command` is the subcommand of the binary, and `on_line` gets each line of
/// output. The process is ended if it is silent for longer than `silent_max`, or if the future is dropped.
pub async fn run(
    command: &str,
    request: &impl Serialize,
    secret_file: Option<&Path>,
    silent_max: Duration,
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
    let stderr = stderr_tail(&mut child);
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
    let status = child.wait().await.map_err(|error| died(&error))?;
    // The input stays open until here, because a process ends itself when its input ends.
    drop(stdin);
    match status.success() {
        true => Ok(()),
        false => {
            let stderr = stderr.await.unwrap_or_default();
            let stderr = stderr.trim();
            Err(died(&if stderr.is_empty() { status.to_string() } else { format!("{status}: {stderr}") }))
        }
    }
}

fn stderr_tail(child: &mut Child) -> tokio::task::JoinHandle<String> {
    let stderr = child.stderr.take();
    tokio::spawn(async move {
        let (mut last, mut read) = (Vec::new(), [0; 4096]);
        if let Some(mut stderr) = stderr {
            while let Ok(count @ 1..) = stderr.read(&mut read).await {
                last.extend_from_slice(&read[..count]);
                last.drain(..last.len().saturating_sub(STDERR_BYTES_MAX));
            }
        }
        String::from_utf8_lossy(&last).into_owned()
    })
}
