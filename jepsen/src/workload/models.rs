//! Creates and deletes the workload's own models.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::push_version_request::{Header, Part};
use starling_proto::admin::{
    DeleteModelRequest, ListRequest, PushVersionRequest, Route, SetPlacementRequest, SetRouteRequest,
    Version, WeightedVersion,
};
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::model_infer_request::InferInputTensor;
use tonic::Code;

use super::nodes::{CALL_LIMIT, request_id};
use super::{Shared, rollouts};
use crate::event::{HistoryEvent, ModelRole, RoutedVersions};

pub(super) const TOTAL_PPM: u32 = 1_000_000;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(400);
const CHUNK_BYTES: usize = 256 * 1024;
/// Assumed upload speed, from which the timeout of a push is computed.
const PUSH_BYTES_PER_SECOND: usize = 2 << 20;
/// The protobuf key of `ModelProto.doc_string`.
const DOC_STRING_KEY: u8 = 0x32;

/// The file from which all versions are made.
#[derive(Debug, Clone)]
pub struct TestModel {
    bytes: Bytes,
    is_onnx: bool,
}

impl TestModel {
    /// One small matrix, so that a run spends its time in the server.
    pub fn built_in() -> Self {
        Self {
            bytes: Bytes::from_static(include_bytes!("../../../tests/models/tiny/tiny.onnx")),
            is_onnx: true,
        }
    }

    /// A model that fails for every input category except 0 and 1.
    pub(super) fn lookup() -> Self {
        Self {
            bytes: Bytes::from_static(include_bytes!("../../../tests/models/tiny/lookup.onnx")),
            is_onnx: true,
        }
    }

    pub fn built_in_request() -> ModelInferRequest {
        let name = "x".to_owned();
        let datatype = "FP32".to_owned();
        ModelInferRequest {
            inputs: vec![InferInputTensor {
                name,
                datatype,
                shape: vec![1, 64],
                ..InferInputTensor::default()
            }],
            raw_input_contents: vec![Bytes::from_static(&[0; 64 * 4])],
            ..ModelInferRequest::default()
        }
    }

    /// Reads an ONNX file, or the tar file of a model folder.
    pub fn read(path: &Path) -> Result<Self> {
        if path.is_dir() {
            bail!("{} is a folder; give an ONNX file, or a tar file of the folder", path.display());
        }
        let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Self { bytes: bytes.into(), is_onnx: path.extension().is_some_and(|ending| ending == "onnx") })
    }

    /// Splits the file for an upload. An ONNX file gets a unique `doc_string` appended, and so a new digest. Otherwise
    /// the nodes would have the file already, and no deploy would copy it between them.
    fn chunks(&self) -> Vec<Bytes> {
        let mut chunks: Vec<Bytes> =
            self.bytes.chunks(CHUNK_BYTES).map(|chunk| self.bytes.slice_ref(chunk)).collect();
        if self.is_onnx {
            let text = request_id();
            chunks.push([&[DOC_STRING_KEY, text.len() as u8], text.as_bytes()].concat().into());
        }
        chunks
    }
}

/// Creates all models. Returns the digest of the version that has one replica.
pub(super) async fn create(shared: &Shared) -> Result<String> {
    let everywhere = async {
        let model = shared.model_name(ModelRole::Everywhere);
        // The version `spare` is loaded and never routed, so no prediction may come from it.
        push_all(shared, &model, &["a", "b", "spare"]).await?;
        let from_epoch = 0;
        record_route(shared, &model, from_epoch, &["a", "b"]);
        anyhow::Ok(())
    };

    let deployed = async { push_all(shared, &shared.model_name(ModelRole::Deployed), &["d0"]).await };
    let bandit = async {
        let model = shared.model_name(ModelRole::Bandit);
        push_all(shared, &model, &["a", "b"]).await?;
        rollouts::start_bandit(shared, &model, ["a", "b"]).await
    };

    let one_replica = async {
        let model = shared.model_name(ModelRole::OneReplica);
        // Placement can only be set for a model that exists, and by then all nodes load its first version.
        // The traffic therefore goes to a second version, which is pushed after the placement is set.
        push(shared, &model, "first").await?;

        let request = SetPlacementRequest {
            model: model.clone(),
            replicas: 1,
            request_id: request_id(),
            ..SetPlacementRequest::default()
        };

        let set = |service, request| async move { AdminClient::new(service).set_placement(request).await };
        shared.nodes.call_any(CALL_LIMIT, request, set).await?;
        let digest = push(shared, &model, "placed").await?;
        wait_until_ready(shared, &model, "placed").await?;
        let weights = vec![WeightedVersion { version: "placed".to_owned(), weight_ppm: TOTAL_PPM }];
        record_route(shared, &model, set_route(shared, &model, weights).await?, &["placed"]);
        anyhow::Ok(digest)
    };
    let ((), (), (), digest) = tokio::try_join!(everywhere, deployed, bandit, one_replica)?;

    Ok(digest)
}

/// Each version is ready before the next is pushed, so the first one gets the route.
async fn push_all(shared: &Shared, model: &str, labels: &[&str]) -> Result<()> {
    for label in labels {
        push(shared, model, label).await?;
        wait_until_ready(shared, model, label).await?;
    }
    Ok(())
}

pub(super) async fn delete(shared: &Shared, role: ModelRole) -> Result<()> {
    let request =
        DeleteModelRequest { model: shared.model_name(role), request_id: request_id(), force: false };
    let delete = |service, request| async move { AdminClient::new(service).delete_model(request).await };
    match shared.nodes.call_any(CALL_LIMIT, request, delete).await {
        Err(status) if status.code() != Code::NotFound => Err(status.into()),
        _ => Ok(()),
    }
}

/// Pushes a new version, and returns its digest.
pub(super) async fn push(shared: &Shared, model: &str, label: &str) -> Result<String> {
    push_file(shared, &shared.settings.model, model, label).await
}

pub(super) async fn push_file(shared: &Shared, file: &TestModel, model: &str, label: &str) -> Result<String> {
    let chunks = file.chunks();
    let size_bytes: usize = chunks.iter().map(Bytes::len).sum();
    let header = Header {
        model: model.to_owned(),
        label: label.to_owned(),
        size_bytes: size_bytes as u64,
        request_id: request_id(),
        ..Header::default()
    };
    let parts = std::iter::once(Part::Header(header)).chain(chunks.into_iter().map(Part::Chunk));
    let messages: Vec<PushVersionRequest> =
        parts.map(|part| PushVersionRequest { part: Some(part) }).collect();
    let limit = CALL_LIMIT + Duration::from_secs((size_bytes / PUSH_BYTES_PER_SECOND) as u64);
    let push = |service, messages: Vec<PushVersionRequest>| async move {
        AdminClient::new(service).push_version(futures::stream::iter(messages)).await
    };
    let pushed = shared.nodes.call_any(limit, messages, push).await;
    Ok(pushed.with_context(|| format!("cannot push model '{model}'"))?.sha256)
}

pub(super) async fn wait_until_ready(shared: &Shared, model: &str, label: &str) -> Result<()> {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match versions(shared, model).await?.iter().find(|version| version.label == label) {
            Some(version) if version.phase == "ready" => return Ok(()),
            Some(version) if version.phase == "registered" => {}
            Some(version) => bail!("version {label} of '{model}' is {}: {}", version.phase, version.reason),
            None => bail!("version {label} of '{model}' was pushed and is not listed"),
        }
    }
}

pub(super) fn list_request(model: &str) -> ListRequest {
    ListRequest { model: model.to_owned(), ..ListRequest::default() }
}

pub(super) async fn versions(shared: &Shared, model: &str) -> Result<Vec<Version>> {
    let list = |service, request| async move { AdminClient::new(service).list_versions(request).await };
    let listed = shared.nodes.call_any(CALL_LIMIT, list_request(model), list).await;
    Ok(listed.with_context(|| format!("cannot list the versions of model '{model}'"))?.versions)
}

pub(super) async fn route(shared: &Shared, model: &str) -> Result<Route> {
    let list = |service, request| async move { AdminClient::new(service).list_routes(request).await };
    let mut listed = shared.nodes.call_any(CALL_LIMIT, list_request(model), list).await?;
    listed.routes.pop().with_context(|| format!("model '{model}' has no route"))
}

/// Returns the epoch of the route.
pub(super) async fn set_route(shared: &Shared, model: &str, weights: Vec<WeightedVersion>) -> Result<u64> {
    let request = SetRouteRequest {
        model: model.to_owned(),
        weights,
        request_id: request_id(),
        ..SetRouteRequest::default()
    };
    let set = |service, request| async move { AdminClient::new(service).set_route(request).await };
    let written = shared.nodes.call_any(CALL_LIMIT, request, set).await;
    Ok(written.with_context(|| format!("cannot set the route of model '{model}'"))?.log_index)
}

pub(super) fn record_route(shared: &Shared, model: &str, from_epoch: u64, versions: &[&str]) {
    let versions = versions.iter().map(|version| (*version).to_owned()).collect();
    shared.recorder.record(HistoryEvent::Route(RoutedVersions {
        model: model.to_owned(),
        from_epoch,
        versions,
    }));
}
