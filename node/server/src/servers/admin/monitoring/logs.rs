//! Streams the newest log lines of this node, of another one, or of all nodes merged by time.

use std::pin::Pin;
use std::sync::Arc;

use futures::future::join_all;
use futures::stream::select_all;
use futures::{Stream, StreamExt};
use starling_domain::NodeId;
use starling_proto::admin::{LogsRequest, LogsResponse, SilentNode};
use tokio::sync::mpsc::Sender;
use tonic::Status;
use tracing::Level;

use crate::caller::Caller;
use crate::node::Node;
use crate::other_nodes::{NODE_TIMEOUT, client, others, requested_peer, unresponsive_node};
use crate::servers::admin::{ResponseStream, streams};
use crate::servers::auth::auth_context::ModelPatterns;
use crate::telemetry::{BufferedLine, displayed_text, level_of, newest_lines};

const LINES_WAITING_MAX: usize = 256;

type Lines = Pin<Box<dyn Stream<Item = LogsResponse> + Send>>;

/// A model-scoped token gets only the lines about its models.
pub(crate) fn stream(
    node: &Arc<Node>,
    request: LogsRequest,
    caller: Caller,
) -> Result<ResponseStream<LogsResponse>, Status> {
    let models = caller.models.clone();
    streams::followed(node, caller, LINES_WAITING_MAX, move |node, sender| async move {
        wanted_level(&request.level)?;
        let running = node.running()?;
        let this = running.consensus.node_id();
        let peer = requested_peer(running, request.node_id);
        let is_local = !request.all_nodes && peer.is_none();
        if is_local && models.are_all() {
            // There is nothing to merge, and nothing to hide from the caller.
            return send(this, &request, false, &sender).await;
        }
        let nodes = if request.all_nodes {
            [vec![this], others(running)].concat()
        } else {
            vec![peer.unwrap_or(this)]
        };
        send_merged(&node, &nodes, &request, &models, &sender).await
    })
}

/// Streams the lines of this node. With `marks_end`, an empty message follows the last buffered line.
pub(crate) fn own(
    node: &Arc<Node>,
    request: LogsRequest,
    marks_end: bool,
) -> Result<ResponseStream<LogsResponse>, Status> {
    let this = node.running()?.consensus.node_id();
    streams::stream(node, LINES_WAITING_MAX, move |_, sender| async move {
        send(this, &request, marks_end, &sender).await
    })
}

/// Sends the lines. A slow reader misses lines that have left the buffer.
async fn send(
    this: NodeId,
    request: &LogsRequest,
    marks_end: bool,
    sender: &Sender<Result<LogsResponse, Status>>,
) -> Result<(), Status> {
    let lines = newest_lines();
    let level = wanted_level(&request.level)?;
    let mut added = lines.watch();
    let mut next_line_number = 0;
    let mut is_first = true;
    loop {
        added.mark_unchanged();
        let mut new_lines;
        (new_lines, next_line_number) = lines.from(next_line_number, &request.model);
        new_lines.retain(|line| is_wanted(line, request, level));

        let skipped = match request.lines {
            wanted if is_first && wanted > 0 => new_lines.len().saturating_sub(wanted as usize),
            _ => 0,
        };
        for BufferedLine { unix_us, line, model, .. } in new_lines.into_iter().skip(skipped) {
            let line = LogsResponse {
                unix_us,
                line: line.to_string(),
                node_id: this.get(),
                problem: String::new(),
                model,
            };
            if sender.send(Ok(line)).await.is_err() {
                return Ok(());
            }
        }

        if is_first && marks_end && sender.send(Ok(LogsResponse::default())).await.is_err() {
            return Ok(());
        }

        is_first = false;
        if !request.follow || added.changed().await.is_err() {
            return Ok(());
        }
    }
}

fn wanted_level(level: &str) -> Result<Option<Level>, Status> {
    if level.is_empty() {
        return Ok(None);
    }
    level.parse().map(Some).map_err(|_| {
        Status::invalid_argument(format!("level: is '{level}' and must be error, warn, info, debug or trace"))
    })
}

fn is_wanted(line: &BufferedLine, request: &LogsRequest, level: Option<Level>) -> bool {
    let LogsRequest { since_unix_us, until_unix_us, about, model, .. } = request;
    // More severe levels compare as smaller.
    line.unix_us >= *since_unix_us
        && (*until_unix_us == 0 || line.unix_us < *until_unix_us)
        && level.is_none_or(|level| level_of(&line.line).is_some_and(|(line_level, _)| line_level <= level))
        && (model.is_empty() || line.model == *model)
        && (about.is_empty() || searchable(&displayed_text(&line.line)).contains(&searchable(about)))
}

/// A search ignores case, and the quotes that only some fields have around their values.
fn searchable(text: &str) -> String {
    text.to_lowercase().replace('"', "")
}

/// Sends the buffered lines of these nodes in time order, then new lines as they arrive.
async fn send_merged(
    node: &Arc<Node>,
    nodes: &[NodeId],
    request: &LogsRequest,
    models: &ModelPatterns,
    sender: &Sender<Result<LogsResponse, Status>>,
) -> Result<(), Status> {
    let is_visible = |line: &LogsResponse| {
        models.are_all() || !line.problem.is_empty() || !line.model.is_empty() && models.have(&line.model)
    };

    // If lines will be filtered here, the nodes must send all of them. `lines: 0` means no limit.
    let node_request =
        LogsRequest { lines: if models.are_all() { request.lines } else { 0 }, ..request.clone() };
    let opened =
        join_all(nodes.iter().copied().map(|node_id| open(node, node_id, node_request.clone()))).await;
    let mut buffered = Vec::new();
    let mut live_streams = Vec::new();
    for (node_id, opened) in nodes.iter().zip(opened) {
        match opened {
            Ok((lines, live_stream)) => {
                buffered.push(lines);
                live_streams.push(live_stream);
            }
            Err(status) if !request.all_nodes => return Err(status),
            Err(status) => buffered.push(vec![problem(*node_id, &status)]),
        }
    }

    for line in newest(buffered.into_iter().flatten().filter(is_visible).collect(), request.lines) {
        if sender.send(Ok(line)).await.is_err() {
            return Ok(());
        }
    }

    let mut live_streams = select_all(live_streams);
    while let Some(line) = live_streams.next().await {
        if is_visible(&line) && sender.send(Ok(line)).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// Returns the buffered lines of a node, and the stream of its new ones.
async fn open(
    node: &Arc<Node>,
    node_id: NodeId,
    request: LogsRequest,
) -> Result<(Vec<LogsResponse>, Lines), Status> {
    let read = async {
        let running = node.running()?;
        let line_or_problem =
            move |line: Result<LogsResponse, Status>| line.unwrap_or_else(|status| problem(node_id, &status));
        let mut lines: Lines = match requested_peer(running, node_id.get()) {
            None => Box::pin(own(node, request, true)?.map(line_or_problem)),
            Some(_) => {
                Box::pin(client(running, node_id)?.logs(request).await?.into_inner().map(line_or_problem))
            }
        };
        let mut buffered = Vec::new();
        while let Some(line) = lines.next().await {
            // An empty message marks the end of the buffered lines.
            if line == LogsResponse::default() {
                break;
            }
            buffered.push(line);
        }
        Ok::<_, Status>((buffered, lines))
    };
    let timeout_error = |_| Err(Status::unavailable(format!("no answer within {NODE_TIMEOUT:?}")));
    tokio::time::timeout(NODE_TIMEOUT, read).await.unwrap_or_else(timeout_error)
}

fn problem(node_id: NodeId, status: &Status) -> LogsResponse {
    let SilentNode { node_id, why: reason } = unresponsive_node(node_id, status);
    LogsResponse { node_id, problem: reason, ..LogsResponse::default() }
}

/// Sorts lines by time and keeps the newest `wanted`, or all if that is 0. Error reports have the time 0, so they
/// come first, and are always kept.
fn newest(mut lines: Vec<LogsResponse>, wanted: u32) -> Vec<LogsResponse> {
    lines.sort_by_key(|line| line.unix_us);
    let problem_count = lines.partition_point(|line| !line.problem.is_empty());
    if wanted > 0 {
        let surplus = (lines.len() - problem_count).saturating_sub(wanted as usize);
        lines.drain(problem_count..problem_count + surplus);
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_wanted_by_its_level_time_and_text() {
        let line = r#"{"timestamp":"2026-12-22T14:32:07Z","level":"WARN","message":"<b>&"}"#;
        let line = BufferedLine { number: 0, unix_us: 20, line: line.into(), model: String::new() };
        for (level, since_unix_us, until_unix_us, about, expected) in [
            ("", 0, 0, "", true),
            ("warn", 20, 21, "<b>&", true),
            ("INFO", 0, 0, "", true),
            ("error", 0, 0, "", false),
            ("", 21, 0, "", false),
            ("", 0, 20, "", false),
            ("", 0, 0, "eta", false),
        ] {
            let about = about.to_owned();
            let request = LogsRequest { since_unix_us, until_unix_us, about, ..LogsRequest::default() };
            let level = wanted_level(level).unwrap();
            assert_eq!(is_wanted(&line, &request, level), expected, "{level:?} {request:?}");
        }
        assert!(wanted_level("loud").unwrap_err().message().contains("is 'loud'"));
    }

    #[test]
    fn a_search_matches_the_displayed_text_in_any_case() {
        for line in [
            r#"{"level":"WARN","message":"notification failed","model":"churn"}"#,
            "\u{1b}[33m WARN\u{1b}[0m notification failed \u{1b}[3mmodel\u{1b}[0m\u{1b}[2m=\u{1b}[0m\"churn\"",
        ] {
            let line = BufferedLine { number: 0, unix_us: 20, line: line.into(), model: String::new() };
            for (about, expected) in
                [("model=churn", true), ("NOTIFICATION", true), ("message", false), ("0m", false)]
            {
                let request = LogsRequest { about: about.to_owned(), ..LogsRequest::default() };
                assert_eq!(is_wanted(&line, &request, None), expected, "{about} in {line:?}");
            }
        }
    }

    #[test]
    fn the_newest_lines_of_all_nodes_come_by_their_time_after_the_problems() {
        let line = |node_id, unix_us, line: &str| LogsResponse {
            node_id,
            unix_us,
            line: line.to_owned(),
            ..LogsResponse::default()
        };
        let silent = problem(NodeId::new(3), &Status::unavailable("nothing is heard of it"));
        let lines = [line(1, 10, "a"), line(1, 30, "c"), line(2, 20, "b"), line(2, 40, "d"), silent];
        let formatted = |wanted| {
            let lines = newest(lines.to_vec(), wanted).into_iter();
            lines.map(|line| format!("{} {}{}", line.node_id, line.line, line.problem)).collect::<Vec<_>>()
        };
        assert_eq!(formatted(0), ["3 nothing is heard of it", "1 a", "2 b", "1 c", "2 d"]);
        assert_eq!(formatted(2), ["3 nothing is heard of it", "1 c", "2 d"]);
    }
}
