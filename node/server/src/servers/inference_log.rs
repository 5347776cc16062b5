//! Runs queries on the inference log, for REST and gRPC.

use std::fs::Permissions;
use std::io::{BufWriter, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use starling_monitoring::inference_log::node_log::{InferenceLogError, InferenceLogQuery, QueryInfo};
use starling_proto::admin::QueryRequest;
use tempfile::TempDir;
use tokio::fs::File;

use super::admin::{EventFilter, displayed_event, lost_text, page};
use super::auth::auth_context::ModelPatterns;
use crate::node::{Node, RunningNode};
use crate::quality::label_access;

/// Time limit of a query if the caller sets none.
const TIMEOUT_DEFAULT: Duration = Duration::from_mins(1);
/// Longest time limit that a caller can set.
const TIMEOUT_MAX: Duration = Duration::from_mins(10);
const EVENTS_AT_ONCE: usize = 1_024;

/// The result of a query in a file, with notes about possibly missing rows.
pub(super) struct QueryFile {
    pub(super) file: File,
    pub(super) rows: u64,
    /// Name and type of each column.
    pub(super) columns: Vec<(String, String)>,
    pub(super) notes: Vec<String>,
    _folder: TempDir,
}

/// Runs a query. The result includes all predictions that this node has answered until now.
pub(super) async fn query(
    node: &Node,
    models: &ModelPatterns,
    request: QueryRequest,
    timeout: Option<Duration>,
) -> Result<QueryFile, InferenceLogError> {
    let running = node.running().map_err(|starting| InferenceLogError::Failed(starting.to_string()))?;
    let format = request.format();
    let QueryRequest { sql, keep_nan: keeps_nan, require_all_rows: requires_all_rows, .. } = request;
    let timeout = timeout.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX);
    let answer = async {
        // Other users of this machine must not read the predictions.
        let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
        let out = folder.path().join("answer");
        let mut events = None;
        let sees_all = models.are_all();
        let mut lost_event_notes = Vec::new();

        // The event history is written to a file only for callers with access to all models, and only if the
        // query mentions it.
        if sees_all && sql.contains("events") {
            let path = folder.path().join("events");
            lost_event_notes = write_events(running, &path, timeout).await?;
            events = Some(path);
        }

        let labels = Box::pin(label_access(node, running, |name| models.have(name), &sql)).await;

        // Errors may quote logged data (`may_quote`), because they go to the sender of the query.
        let log_query = InferenceLogQuery {
            sql,
            format,
            out: out.clone(),
            sees_all,
            may_quote: true,
            keeps_nan,
            requires_all_rows,
            events,
        };
        let may_see = |model: &str| models.have(model);
        let QueryInfo { rows, columns, mut notes } =
            running.inference_log.query(log_query, labels, may_see).await?;
        notes.extend(lost_event_notes);
        Ok(QueryFile { file: File::open(out).await?, rows, columns, notes, _folder: folder })
    };

    let ended = tokio::time::timeout(timeout, answer).await;
    ended.unwrap_or_else(|_| {
        Err(InferenceLogError::Mistake(format!(
            "the query did not finish within {timeout:?}: select less data, such as one day, or raise \
             the timeout"
        )))
    })
}

/// Writes the event history with one JSON object on each line. Returns a note for each range of lost events.
async fn write_events(
    running: &RunningNode,
    path: &Path,
    timeout: Duration,
) -> Result<Vec<String>, InferenceLogError> {
    let mut file = BufWriter::new(std::fs::File::create(path)?);
    let mut from = 0;
    let mut notes = Vec::new();
    loop {
        let page = page(running, EventFilter::Audit, from, EVENTS_AT_ONCE, timeout).await;
        let page = page.map_err(|status| InferenceLogError::Failed(status.message().to_owned()))?;
        notes.extend(page.lost.iter().map(lost_text));
        let Some(last) = page.records.last() else { break };
        from = last.log_index.get() + 1;
        for event in &page.records {
            let line = json!({
                "log_index": event.log_index.get(),
                "time": event.wall_time.as_unix_micros(),
                "principal": event.principal.as_str(),
                "class": "audit",
                "kind": event.event.kind(),
                "event": serde_json::to_string(&displayed_event(&event.event)).unwrap_or_default(),
            });
            writeln!(file, "{line}")?;
        }
    }
    file.flush()?;
    Ok(notes)
}
