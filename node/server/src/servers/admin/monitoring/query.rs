//! gRPC calls on the inference log: `Query` runs SQL, and `Forget` erases the rows that match a condition.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use jiff::Timestamp;
use serde_json::json;
use starling_control::upstream::connected_logs;
use starling_domain::resources::StatusUpdate;
use starling_domain::{Command, ModelName, RequestId, Resource, ResourceCommand};
use starling_monitoring::inference_log::Capture;
use starling_monitoring::inference_log::stores::Store;
use starling_proto::admin::query_response::{Column, Header, Part};
use starling_proto::admin::{ForgetResponse, QueryRequest, QueryResponse, forget_response};
use starling_resources::all_of;
use tokio::sync::mpsc::Sender;
use tokio_util::io::ReaderStream;
use tonic::Status;
use uuid::Uuid;

use crate::caller::Caller;
use crate::node::{Node, RunningNode};
use crate::servers::admin::upstream::visible_names;
use crate::servers::admin::{ResponseStream, streams};
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::auth::scope::Scope;
use crate::servers::inference_log::{self, QueryFile};

const CHUNK_BYTES: usize = 256 * 1024;
const CHUNKS_WAITING_MAX: usize = 4;
/// Longest wait for this node to catch up with the Raft log, in which a run may just have started.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

type ChunkResult = Result<QueryResponse, Status>;

pub(crate) fn stream(
    node: &Arc<Node>,
    request: QueryRequest,
    models: ModelPatterns,
    timeout: Option<Duration>,
) -> Result<ResponseStream<QueryResponse>, Status> {
    streams::stream(node, CHUNKS_WAITING_MAX, move |node, sender| async move {
        let result = inference_log::query(&node, &models, request, timeout).await;
        send(result?, &sender).await
    })
}

async fn send(mut result: QueryFile, sender: &Sender<ChunkResult>) -> Result<(), Status> {
    let notes = std::mem::take(&mut result.notes);
    let columns = std::mem::take(&mut result.columns).into_iter();
    let columns = columns.map(|(name, datatype)| Column { name, datatype }).collect();
    let mut chunks = ReaderStream::with_capacity(&mut result.file, CHUNK_BYTES);
    let mut part = Part::Header(Header { rows: result.rows, notes, columns });
    // Sending fails if the client has disconnected.
    while sender.send(Ok(QueryResponse { part: Some(part) })).await.is_ok() {
        let Some(chunk) = chunks.next().await else { break };
        part = Part::Chunk(chunk.map_err(|error| Status::unavailable(error.to_string()))?);
    }
    Ok(())
}

pub(crate) async fn forget(
    node: Arc<Node>,
    model: ModelName,
    condition: String,
    caller: Caller,
) -> Result<ForgetResponse, Status> {
    let running = node.running()?;
    // An erasure needs no quorum, and without one no run can start.
    let _ = running.consensus.linearize(CATCH_UP_TIMEOUT).await;
    let active_runs = starling_jobs::logging_runs(&running.consensus.applied().state, model.as_str());
    let (mut erased, upstream) = running.inference_log.forget(&model, condition).await?;
    let model = model.as_str();
    let rows = erased.remove(&Store::Predictions).unwrap_or_default();
    let wire =
        |(store, erased): (Store, u64)| forget_response::Store { name: store.name().to_owned(), erased };
    // The condition is not logged, since it may name the person whose data is deleted.
    tracing::warn!(principal = caller.principal.as_str(), model, rows, "logged predictions were erased");
    note_forgotten(running, &caller, model, rows).await;
    if !active_runs.is_empty() {
        return Err(Status::unavailable(format!(
            "{rows} rows are gone, but more may be logged by {}; repeat the command when that has ended",
            active_runs.join(" and ")
        )));
    }
    let state = running.consensus.applied().state;
    let scope = Scope { state: &state, models: &caller.models };
    let upstream = upstream.into_iter().map(|(model, erased)| {
        let model = if scope.shows_name("model", &model) { model } else { "another team's model".to_owned() };
        forget_response::Store { name: format!("inference log of {model}"), erased }
    });
    Ok(ForgetResponse {
        rows,
        stores: upstream.chain(erased.into_iter().rev().map(wire)).collect(),
        connected_logs: visible_names(scope, connected_logs(&state, model)),
    })
}

/// Sets a status on the model's `Capture` resource (its logging settings), so that the erasure appears in the event
/// history.
async fn note_forgotten(running: &RunningNode, caller: &Caller, model: &str, rows: u64) {
    let state = running.consensus.applied().state;
    let mut captures = all_of::<Capture>(&state);
    let Some(capture) = captures.find(|capture| capture.key.name.as_str() == model) else { return };
    let by = caller.principal.as_str();
    let status =
        json!({ "since": Timestamp::now().to_string(), "reason": format!("{by} erased {rows} rows") });
    let Resource { key, uid, revision, .. } = (**capture).clone();
    let update = StatusUpdate { key, uid, revision, status: status.to_string().into() };
    let command = Command::Resource(ResourceCommand::SetStatuses { statuses: vec![update] });
    let proposed =
        running.consensus.propose(&caller.principal, RequestId::new(Uuid::now_v7()), command, caller.timeout);
    if let Err(error) = proposed.await {
        tracing::warn!(%error, "the erasure of predictions was not added to the event history");
    }
}
