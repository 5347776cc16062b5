//! The gRPC service and clients with which nodes copy, search and erase each other's inference logs. A decision is a
//! prediction id.
//!
//! In names, `record` means the inference log. The stamp of a copy tells how recent the copy is.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use starling_domain::NodeId;
use starling_proto::peer::peer_record_server::{PeerRecord, PeerRecordServer};
use starling_proto::peer::{
    EraseHereRequest, EraseHereResponse, FetchRecordFileRequest, FetchRecordFileResponse, FindHereRequest,
    FindHereResponse, ForgetHereRequest, ForgetHereResponse, ListCopiesRequest, ListCopiesResponse,
    NoteChangeRequest, NoteChangeResponse, RecordFilesRequest, RecordFilesResponse, StoreSegmentRequest,
    StoreSegmentResponse, TakeOverRequest, TakeOverResponse,
};
use starling_raft::peers::Peers;
use starling_resources::peer_health::while_healthy;
use starling_serving::erasure::Erasure;
use tokio_util::io::ReaderStream;
use tonic::{Request, Response, Status, Streaming};

use super::backgrounds::BACKGROUNDS;
use super::copies::copy_space::Spare;
use super::copies::copy_stamps::{Stamps, stamp_from_wire, stamps_from_wire, stamps_to_wire};
use super::copies::transfer::{CopyError, LIST_BYTES_MAX, client, stays_in_folder};
use super::node_log::{InferenceLogError, InferenceLogInner};
use super::stores::{ErasedCounts, Origin};
use super::table_choice::TableChoice;
use super::worker_protocol::{MatchedDecisions, MatchedRequest};

pub(super) const CHUNK_BYTES: usize = 256 * 1024;
const LIST_COPIES_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a search or an erasure on another node.
const ERASE_TIMEOUT: Duration = Duration::from_mins(5);
/// Maximum number of decisions in one message.
const DECISIONS_AT_ONCE: usize = 10_000;
/// The value of `copy_of` that requests this node's own tables. Any other value is the id of a copied node.
const OWN_TABLES: u64 = 0;

/// The peer service `PeerRecord`. It is passed to `ClusterNode::start` before there is an inference log, and answers
/// UNAVAILABLE until then.
#[derive(Clone, Default)]
pub struct PeerRecordService {
    record: Arc<OnceLock<Weak<InferenceLogInner>>>,
}

impl PeerRecordService {
    pub fn server(&self) -> PeerRecordServer<Self> {
        PeerRecordServer::new(self.clone())
            .max_encoding_message_size(LIST_BYTES_MAX)
            .max_decoding_message_size(LIST_BYTES_MAX)
    }

    pub(super) fn attach(&self, record: &Arc<InferenceLogInner>) {
        let _ = self.record.set(Arc::downgrade(record));
    }

    fn record(&self) -> Result<Arc<InferenceLogInner>, Status> {
        let record = self.record.get().and_then(Weak::upgrade);
        record.ok_or_else(|| Status::unavailable("the inference log has not started on this node yet"))
    }
}

#[tonic::async_trait]
impl PeerRecord for PeerRecordService {
    async fn files(
        &self,
        request: Request<RecordFilesRequest>,
    ) -> Result<Response<RecordFilesResponse>, Status> {
        let record = self.record()?;
        let RecordFilesRequest { copy_of, only, skips_flush } = request.into_inner();
        if copy_of == OWN_TABLES && !skips_flush {
            record.write().await.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        let choice = TableChoice::from_wire(only);
        let listing = match copy_of {
            OWN_TABLES => record.list_own_tables(&choice).await,
            node => record.list_copy(NodeId::new(node), &choice).await,
        };
        listing.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn list_copies(
        &self,
        _: Request<ListCopiesRequest>,
    ) -> Result<Response<ListCopiesResponse>, Status> {
        let stamps = self.record()?.all_stamps().map_err(InferenceLogError::from)?;
        Ok(Response::new(ListCopiesResponse { copies: stamps_to_wire(&stamps) }))
    }

    /// Updates a standing copy, or copies the tables of a node that is leaving the cluster. If the disk is too full for
    /// the latter, frees space and tries again.
    async fn take_over(
        &self,
        request: Request<TakeOverRequest>,
    ) -> Result<Response<TakeOverResponse>, Status> {
        let record = self.record()?;
        let TakeOverRequest { node_id, only_log_of } = request.into_inner();
        if only_log_of != 0 {
            let update = record.update_standing_copy(NodeId::new(node_id), NodeId::new(only_log_of));
            return Ok(Response::new(Box::pin(update).await?));
        }

        let leaving = NodeId::new(node_id);
        let mut outcome = record.take_over(leaving).await;
        for spare in [Spare::FromQueries, Spare::All] {
            if matches!(outcome, Err(CopyError::DiskFull(_))) {
                if let Err(error) = record.drop_copies(spare).await {
                    tracing::warn!(%error, "cannot delete all spare copies to free space for a handover");
                }
                outcome = record.take_over(leaving).await;
            }
        }
        if matches!(outcome, Err(CopyError::DiskFull(_))) {
            // This node refuses the handover, so it need not protect its copy from deletion.
            record.custody.lock().remove(&leaving);
        }
        outcome?;
        Ok(Response::new(TakeOverResponse { is_unfinished: false }))
    }

    async fn note_change(
        &self,
        request: Request<NoteChangeRequest>,
    ) -> Result<Response<NoteChangeResponse>, Status> {
        let NoteChangeRequest { node_id, change } = request.into_inner();
        let response =
            self.record()?.note_change(NodeId::new(node_id), stamp_from_wire(change.unwrap_or_default()));
        Ok(Response::new(response.map_err(InferenceLogError::from)?))
    }

    type FetchFileStream = Pin<Box<dyn Stream<Item = Result<FetchRecordFileResponse, Status>> + Send>>;

    async fn fetch_file(
        &self,
        request: Request<FetchRecordFileRequest>,
    ) -> Result<Response<Self::FetchFileStream>, Status> {
        let record = self.record()?;
        let FetchRecordFileRequest { path, copy_of } = request.into_inner();
        // The background data for SHAP values is always on the local disk, even if the tables are in a bucket.
        let is_background = Path::new(&path).starts_with(BACKGROUNDS);
        let tables = match copy_of {
            OWN_TABLES if is_background => Some(record.folder.clone()),
            OWN_TABLES => record.own_tables(),
            node => Some(record.copy_of(NodeId::new(node))),
        };
        let tables = match tables {
            // The path must not lead out of the folder.
            Some(tables) if stays_in_folder(&path) => tables,
            _ => return Err(Status::invalid_argument("there is no such file of a table here")),
        };
        let file = tokio::fs::File::open(tables.join(path)).await;
        let file = file.map_err(|error| Status::not_found(error.to_string()))?;
        let chunks = ReaderStream::with_capacity(file, CHUNK_BYTES)
            .map_ok(|chunk| FetchRecordFileResponse { chunk })
            .map_err(|error| Status::unavailable(error.to_string()));
        Ok(Response::new(Box::pin(chunks)))
    }

    type FindHereStream = Pin<Box<dyn Stream<Item = Result<FindHereResponse, Status>> + Send>>;

    async fn find_here(
        &self,
        request: Request<FindHereRequest>,
    ) -> Result<Response<Self::FindHereStream>, Status> {
        let record = self.record()?;
        let FindHereRequest { model, condition } = request.into_inner();
        let MatchedDecisions { is_recorded, missing, requests, ids: _, with_lost_key, unsearched_jobs } =
            record.find(&model, condition).await?;
        // The first message describes the search as a whole. The matching requests follow in chunks.
        let first = FindHereResponse {
            is_recorded,
            missing: missing.into_iter().collect(),
            with_lost_key: json(&with_lost_key),
            unsearched_jobs: unsearched_jobs.into_iter().collect(),
            ..response_with(&[])
        };
        let requests = Vec::from_iter(requests);
        let parts =
            Vec::from_iter([first].into_iter().chain(requests.chunks(DECISIONS_AT_ONCE).map(response_with)));
        Ok(Response::new(Box::pin(futures::stream::iter(parts.into_iter().map(Ok::<_, Status>)))))
    }

    async fn erase_here(
        &self,
        request: Request<EraseHereRequest>,
    ) -> Result<Response<EraseHereResponse>, Status> {
        let erasure = serde_json::from_slice(&request.get_ref().erasure);
        let erasure = erasure.map_err(|_| Status::invalid_argument("the erasure cannot be read"))?;
        let mut counts = ErasedCounts::new();
        self.record()?.erase(erasure, Origin::Peer, &mut counts).await?;
        Ok(Response::new(EraseHereResponse { counts: json(&counts) }))
    }

    async fn forget_here(
        &self,
        request: Request<ForgetHereRequest>,
    ) -> Result<Response<ForgetHereResponse>, Status> {
        let record = self.record()?;
        let ForgetHereRequest { model, condition, only_copies } = request.into_inner();
        let forgotten = if only_copies {
            record.drop_copies(Spare::FromQueries).await.map(|()| 0)
        } else {
            record.forget(&model, condition).await
        };
        let rows = forgotten?;
        Ok(Response::new(ForgetHereResponse { rows }))
    }

    async fn store_segment(
        &self,
        request: Request<Streaming<StoreSegmentRequest>>,
    ) -> Result<Response<StoreSegmentResponse>, Status> {
        let record = self.record()?;
        record.store_forwarded(request.into_inner()).await?;
        Ok(Response::new(StoreSegmentResponse {}))
    }
}

/// Builds one message of a search result from matching requests, each paired with its decision.
fn response_with(requests: &[(String, MatchedRequest)]) -> FindHereResponse {
    FindHereResponse {
        decisions: requests.iter().map(|(decision, _)| decision.clone()).collect(),
        request_ids: requests.iter().filter_map(|(_, request)| request.request_id.clone()).collect(),
        requests: json(&requests),
        ..FindHereResponse::default()
    }
}

fn json(value: &impl serde::Serialize) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}

impl From<CopyError> for Status {
    fn from(error: CopyError) -> Self {
        match error {
            CopyError::DiskFull(full) => Self::resource_exhausted(full.to_string()),
            CopyError::Failed(reason) => Self::unavailable(reason),
        }
    }
}

impl From<InferenceLogError> for Status {
    fn from(error: InferenceLogError) -> Self {
        match error {
            InferenceLogError::Mistake(_) | InferenceLogError::NothingRecorded(_) => {
                Self::invalid_argument(error.to_string())
            }
            InferenceLogError::Failed(_) | InferenceLogError::Unsearched(_) | InferenceLogError::Died(_) => {
                Self::unavailable(error.to_string())
            }
        }
    }
}

/// Asks another node for the stamps of its copies.
pub(super) async fn list_copies(peers: &Peers, node: NodeId) -> Result<Stamps, String> {
    let mut client = client(peers, node)?;
    let response =
        Box::pin(tokio::time::timeout(LIST_COPIES_TIMEOUT, client.list_copies(ListCopiesRequest {})));
    match while_healthy(peers, node, response)
        .await?
        .map_err(|_| format!("no answer within {LIST_COPIES_TIMEOUT:?}"))?
    {
        Ok(response) => Ok(stamps_from_wire(&response.into_inner().copies)),
        Err(status) => Err(status.message().to_owned()),
    }
}

/// Asks another node for the decisions whose rows are to be erased.
pub(super) async fn find(
    peers: &Peers,
    node: NodeId,
    model: &str,
    condition: &str,
) -> Result<MatchedDecisions, InferenceLogError> {
    let request = FindHereRequest { model: model.to_owned(), condition: condition.to_owned() };
    let mut client = client(peers, node).map_err(InferenceLogError::Failed)?;
    let call = async {
        let mut parts = client.find_here(request).await?.into_inner();
        let mut found = MatchedDecisions::default();
        while let Some(part) = parts.message().await? {
            found.is_recorded |= part.is_recorded;
            found.missing.extend(part.missing);
            found.unsearched_jobs.extend(part.unsearched_jobs);
            if !part.with_lost_key.is_empty() {
                let rows = serde_json::from_slice::<Vec<(u64, i64, i64)>>(&part.with_lost_key);
                found.with_lost_key.extend(rows.map_err(|error| Status::internal(error.to_string()))?);
            }
            let requests = serde_json::from_slice::<Vec<(String, MatchedRequest)>>(&part.requests);
            found.requests.extend(requests.map_err(|error| Status::internal(error.to_string()))?);
        }
        Ok::<_, Status>(found)
    };
    let response = Box::pin(tokio::time::timeout(ERASE_TIMEOUT, call));

    let response = while_healthy(peers, node, response).await.map_err(InferenceLogError::Failed)?;
    let response =
        response.map_err(|_| InferenceLogError::Failed(format!("no answer within {ERASE_TIMEOUT:?}")))?;
    response.map_err(|status: Status| match status.code() {
        tonic::Code::InvalidArgument => InferenceLogError::Mistake(status.message().to_owned()),
        _ => InferenceLogError::Failed(status.message().to_owned()),
    })
}

/// Asks another node to erase the matching data from all its stores, such as tables and caches.
pub(super) async fn erase(peers: &Peers, node: NodeId, erasure: &Erasure) -> Result<ErasedCounts, String> {
    let mut client = client(peers, node)?;
    let request = EraseHereRequest { erasure: json(erasure) };
    let response = await_erasure(peers, node, client.erase_here(request)).await?;
    // A newer release may report stores that this one does not know. Their counts are ignored.
    let counts: BTreeMap<String, u64> =
        serde_json::from_slice(&response.counts).map_err(|error| error.to_string())?;
    let known = |(store, count): (String, u64)| Some((serde_json::from_value(store.into()).ok()?, count));
    Ok(counts.into_iter().filter_map(known).collect())
}

/// Asks another node to delete the copies that its queries have made.
pub(super) async fn drop_copies(peers: &Peers, node: NodeId) -> Result<(), String> {
    let request = ForgetHereRequest { only_copies: true, ..ForgetHereRequest::default() };
    await_erasure(peers, node, client(peers, node)?.forget_here(request)).await.map(drop)
}

async fn await_erasure<T>(
    peers: &Peers,
    node: NodeId,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    let response = while_healthy(peers, node, Box::pin(tokio::time::timeout(ERASE_TIMEOUT, call))).await?;
    match response.map_err(|_| format!("no answer within {ERASE_TIMEOUT:?}"))? {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err(status.message().to_owned()),
    }
}
