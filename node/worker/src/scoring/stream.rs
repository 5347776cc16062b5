//! Scores the messages of a topic until the process is ended.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use starling_jobs::Values;
use starling_jobs::protocol::StreamReport;
use starling_rows::RowsError;
use starling_streams::{RowParts, Start, Stream, StreamStatus, parse_properties};

use super::stream_scorer::StreamScorer;
use crate::ScoringError;

/// Runs on a thread of its own, because Kafka's client blocks. Returns only if the stream can never work. The
/// callback gets each report together with the status that it was made from.
pub async fn run(
    stream: Stream,
    mut scorer: StreamScorer,
    mut report: impl FnMut(StreamReport, &StreamStatus) + Send + 'static,
    on_hang: fn() -> !,
) -> Result<(), RowsError> {
    let run = move || {
        let unseen_fields = Arc::clone(&scorer.unseen_fields);
        let last_refused = Arc::clone(&scorer.refused_input);
        let mut previous_messages = 0;
        let mut reported_at = Instant::now();
        let mut report = |status: &StreamStatus| {
            let seconds = reported_at.elapsed().as_secs_f64().max(0.001);
            let per_second = ((status.messages - previous_messages) as f64 / seconds) as u64;
            previous_messages = status.messages;
            reported_at = Instant::now();
            let StreamStatus { messages, dead, lag, latency_ms, ref partitions, ref reason, .. } = *status;
            let partitions = partitions.clone();
            let reason = reason.clone();
            let note = unseen_fields.note().unwrap_or_default();
            let refused_input = last_refused.lock().clone();
            report(
                StreamReport {
                    messages,
                    dead,
                    per_second,
                    lag,
                    latency_ms,
                    partitions,
                    reason,
                    note,
                    refused_input,
                },
                status,
            );
        };

        let parts = RowParts { part: scorer.row_path.clone(), keep: scorer.options.keep.clone() };
        let parts = (scorer.values == Values::Json).then_some(&parts);
        starling_streams::run(&stream, parts, &mut scorer, &mut report, on_hang)
    };
    let ended = tokio::task::spawn_blocking(run).await;

    ended.unwrap_or_else(|panic| Err(RowsError::Refused(panic.to_string())))
}

/// Parses the position at which a stream starts to read. The text has already been validated.
pub fn start(text: Option<&str>) -> Start {
    match text {
        Some("latest") => Start::Latest,
        Some(time) => {
            time.parse::<jiff::Timestamp>().map_or(Start::Earliest, |at| Start::At(at.as_millisecond()))
        }
        None => Start::Earliest,
    }
}

/// Reads and checks a file with Kafka and registry properties. Returns no properties without a file.
pub fn properties(file: Option<&Path>) -> Result<BTreeMap<String, String>, ScoringError> {
    let Some(file) = file else { return Ok(BTreeMap::new()) };
    let invalid =
        |reason: &dyn std::fmt::Display| ScoringError::Setup(format!("{}: {reason}", file.display()));
    let text = std::fs::read_to_string(file).map_err(|error| invalid(&error))?;
    parse_properties(&text).map_err(|error| invalid(&error))
}
