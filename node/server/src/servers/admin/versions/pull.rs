//! `PullVersion` sends the files of a version. If this node does not have them, it fetches them from a peer
//! first.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use starling_domain::models::INPUT_FORMS_SINCE;
use starling_domain::{Rejection, State, Version, VersionRef};
use starling_engine::batching::declared_batching::declared_rows;
use starling_proto::admin::pull_version_response::{Header, Part};
use starling_proto::admin::{PullVersionRequest, PullVersionResponse};
use tokio::fs::File;
use tokio_util::io::ReaderStream;
use tonic::Status;

use crate::node::Node;
use crate::servers::admin::{ResponseStream, invalid, lists, streams};
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::errors::{artifact_status, propose_status};

const CHUNK_BYTES: usize = 512 * 1024;
const CHUNKS_WAITING_MAX: usize = 4;

pub(crate) fn stream(
    node: &Arc<Node>,
    request: PullVersionRequest,
    timeout: Duration,
) -> Result<ResponseStream<PullVersionResponse>, Status> {
    streams::stream(node, CHUNKS_WAITING_MAX, move |node, sender| async move {
        let running = node.running()?;
        let applied = lists::state(running, false, timeout).await?;
        let version = version(&applied.state, &request.model, &request.version)?;
        let path = running
            .artifacts
            .ensure_local(version.digest, version.size_bytes, node.settings.load_timeout)
            .await
            .map_err(|error| artifact_status(&error))?;

        let header = Header {
            ordinal: version.ordinal.get(),
            label: version.label.to_string(),
            sha256: version.digest.to_string(),
            size_bytes: version.size_bytes,
            max_memory_bytes: version.settings.max_memory_bytes.unwrap_or_default(),
            max_run_time_ms: version.settings.max_run_time_millis,
            declared_rows: declared_rows(&version.settings).unwrap_or_default(),
            signature_json: serde_json::to_string(&version.signature).unwrap_or_default(),
            packages: version.packages.as_deref().map(str::to_owned),
            json_outputs: version.json_outputs.clone(),
            input_forms_json: if applied.state.cluster.feature_level >= INPUT_FORMS_SINCE {
                serde_json::to_string(&version.input_forms).unwrap_or_default()
            } else {
                String::new()
            },
        };

        let read_error = |error: std::io::Error| {
            Status::unavailable(format!("the file cannot be read: {error}; try again"))
        };
        let mut chunks =
            ReaderStream::with_capacity(File::open(path).await.map_err(read_error)?, CHUNK_BYTES);
        let mut part = Part::Header(header);

        // Sending fails if the client has disconnected.
        while sender.send(Ok(PullVersionResponse { part: Some(part) })).await.is_ok() {
            let Some(chunk) = chunks.next().await else { break };
            part = Part::Chunk(chunk.map_err(read_error)?);
        }
        Ok(())
    })
}

fn version(state: &State, model: &str, version: &str) -> Result<Arc<Version>, Status> {
    let found = lists::selected(state, model, &ModelPatterns::default())?;
    let model = if model.is_empty() { None } else { found.into_iter().next() };
    let model = model.ok_or_else(|| Status::invalid_argument("a model must be named"))?;
    if version.is_empty() {
        return state
            .stable_version(model)
            .ok_or_else(|| Status::not_found(format!("model '{}' has no version", model.name)));
    }
    let wanted: VersionRef = version.parse().map_err(invalid)?;
    let found = model.version(&wanted).cloned();
    found.ok_or_else(|| {
        propose_status(
            &Rejection::UnknownVersion { model: model.name.clone(), version: wanted.to_string() }.into(),
        )
    })
}
