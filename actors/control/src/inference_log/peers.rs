//! Access to the tables of other nodes. Each node keeps its own tables on its disk; a node that answers a
//! query copies what is new.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use std::{fs, io};

use bytes::{Bytes, BytesMut};
use futures::Stream;
use starling_domain::NodeId;
use starling_proto::peer::peer_record_client::PeerRecordClient;
use starling_proto::peer::peer_record_server::{PeerRecord, PeerRecordServer};
use starling_proto::peer::record_files_response::File;
use starling_proto::peer::{
    EraseHereRequest, EraseHereResponse, FetchRecordFileRequest, FetchRecordFileResponse, FindHereRequest,
    FindHereResponse, ForgetHereRequest, ForgetHereResponse, RecordFilesRequest, RecordFilesResponse,
    StoreSegmentRequest, StoreSegmentResponse,
};
use starling_raft::peers::{PeerChannel, Peers};
use starling_serving::erasure::Erasure;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::{Request, Response, Status, Streaming};

use super::backgrounds::BACKGROUNDS;
use super::node_log::{InferenceLogError, InferenceLogInner};
use super::stores::{ErasedCounts, Origin};
use super::worker_protocol::{MatchedDecisions, MatchedRequest};
use crate::peer_health::while_healthy;

pub(super) const CHUNK_BYTES: usize = 256 * 1024;
/// Time for another node to list its files. It writes its journal to its tables first.
const LISTED_WITHIN: Duration = Duration::from_secs(30);
/// Time for the next chunk of a file.
const CHUNK_WITHIN: Duration = Duration::from_secs(30);
const FORGOTTEN_WITHIN: Duration = Duration::from_mins(5);
/// Most decisions in one message.
const DECISIONS_AT_ONCE: usize = 10_000;
/// Enough for the names of some hundred thousand files.
const LIST_BYTES_MAX: usize = 32 << 20;
const OLDER_RELEASE: &str = "it runs an older release; upgrade it";
/// File that marks a copy as different from the tables of its node.
const CHANGED: &str = "_changed";
/// The content of this file changes while its name stays the same.
const LAST_CHECKPOINT: &str = "_last_checkpoint";

/// The peer service `PeerRecord`. It is passed to `ClusterNode::start` before there is a record, and answers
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
        record.ok_or_else(|| Status::unavailable("the record has not started on this node yet"))
    }
}

#[tonic::async_trait]
impl PeerRecord for PeerRecordService {
    async fn files(&self, _: Request<RecordFilesRequest>) -> Result<Response<RecordFilesResponse>, Status> {
        let record = self.record()?;
        record.write().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let files = match record.own_tables() {
            Some(tables) => listed(&tables).map_err(|error| Status::unavailable(error.to_string()))?,
            None => BTreeMap::new(),
        };
        let files = files.into_iter().map(|(path, size_bytes)| File { path, size_bytes });
        Ok(Response::new(RecordFilesResponse { files: files.collect(), missing: record.missing() }))
    }

    type FetchFileStream = Pin<Box<dyn Stream<Item = Result<FetchRecordFileResponse, Status>> + Send>>;

    async fn fetch_file(
        &self,
        request: Request<FetchRecordFileRequest>,
    ) -> Result<Response<Self::FetchFileStream>, Status> {
        let record = self.record()?;
        let path = request.into_inner().path;
        // Backgrounds stand beside the tables, and also where a bucket has these.
        let is_background = Path::new(&path).starts_with(BACKGROUNDS);
        let tables = if is_background { Some(record.folder.clone()) } else { record.own_tables() };
        let tables = tables
            .filter(|_| is_below(&path))
            .ok_or_else(|| Status::invalid_argument("there is no such file of a table here"))?;
        let file = tokio::fs::File::open(tables.join(path)).await;
        let file = file.map_err(|error| Status::not_found(error.to_string()))?;
        let chunks = futures::stream::try_unfold(file, |mut file| async move {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            let read =
                file.read_buf(&mut chunk).await.map_err(|error| Status::unavailable(error.to_string()))?;
            Ok((read > 0).then(|| (FetchRecordFileResponse { chunk: chunk.freeze() }, file)))
        });
        Ok(Response::new(Box::pin(chunks)))
    }

    type FindHereStream = Pin<Box<dyn Stream<Item = Result<FindHereResponse, Status>> + Send>>;

    async fn find_here(
        &self,
        request: Request<FindHereRequest>,
    ) -> Result<Response<Self::FindHereStream>, Status> {
        let record = self.record()?;
        let FindHereRequest { model, condition } = request.into_inner();
        let MatchedDecisions { is_recorded, missing, requests, .. } = record.find(&model, condition).await?;
        let first = FindHereResponse { is_recorded, missing: missing.into_iter().collect(), ..part(&[]) };
        let requests = Vec::from_iter(requests);
        let parts = Vec::from_iter([first].into_iter().chain(requests.chunks(DECISIONS_AT_ONCE).map(part)));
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
        let forgotten = match only_copies {
            true => record.drop_copies().await.map(|()| 0),
            false => record.forget(&model, condition).await,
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

fn part(requests: &[(String, MatchedRequest)]) -> FindHereResponse {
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

impl From<InferenceLogError> for Status {
    fn from(error: InferenceLogError) -> Self {
        match error {
            InferenceLogError::Mistake(_) | InferenceLogError::NothingRecorded(_) => {
                Self::invalid_argument(error.to_string())
            }
            InferenceLogError::Failed(_) | InferenceLogError::Died(_) => Self::unavailable(error.to_string()),
        }
    }
}

/// Whether the path stays below the folder that it is joined to.
fn is_below(path: &str) -> bool {
    !path.is_empty() && Path::new(path).components().all(|part| matches!(part, Component::Normal(_)))
}

/// Returns every file below a folder, with its size.
fn listed(folder: &Path) -> io::Result<BTreeMap<String, u64>> {
    let (mut files, mut folders) = (BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(below) = folders.pop() {
        let entries = match fs::read_dir(folder.join(&below)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let path = below.join(entry.file_name());
            match entry.metadata() {
                Ok(found) if found.is_dir() => folders.push(path),
                Ok(found) => drop(files.insert(path.to_string_lossy().into_owned(), found.len())),
                // The file was deleted in the meantime.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(files)
}

pub(super) fn client(peers: &Peers, node: NodeId) -> Result<PeerRecordClient<PeerChannel>, String> {
    let channel = peers.channel(node).map_err(|error| error.to_string())?;
    Ok(PeerRecordClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX))
}

/// Makes a folder the copy of a node's tables, with everything that the node has answered until now. Returns
/// the number of predictions that are missing there.
pub(super) async fn copy(peers: &Peers, node: NodeId, folder: &Path) -> Result<u64, String> {
    while_healthy(peers, node, Box::pin(copy_files(peers, node, folder))).await?
}

async fn copy_files(peers: &Peers, node: NodeId, folder: &Path) -> Result<u64, String> {
    let mut client = client(peers, node)?;
    let listing = tokio::time::timeout(LISTED_WITHIN, client.files(RecordFilesRequest {}));
    let listing = listing.await.map_err(|_| format!("no answer within {LISTED_WITHIN:?}"))?;
    let RecordFilesResponse { files, missing } =
        listing.map_err(|status| status.message().to_owned())?.into_inner();
    let wrong = |error: io::Error| error.to_string();
    if folder.join(CHANGED).exists() {
        fs::remove_dir_all(folder).map_err(wrong)?;
    }
    let mut known = listed(folder).map_err(wrong)?;
    for File { path, size_bytes } in files.into_iter().filter(|file| is_below(&file.path)) {
        let is_known = known.remove(&path).is_some_and(|bytes| bytes == size_bytes);
        if !is_known || path.ends_with(LAST_CHECKPOINT) {
            fetch(&mut client, &path, folder).await?;
        }
    }
    for gone in known.into_keys() {
        fs::remove_file(folder.join(gone)).map_err(wrong)?;
    }
    Ok(missing)
}

/// Marks a copy as changed, so that it is made again if its node comes back.
pub(super) fn mark_changed(copy: &Path) -> io::Result<()> {
    fs::write(copy.join(CHANGED), [])
}

/// Brings a background from another node, if that has it.
pub(super) async fn fetch_background(
    peers: &Peers,
    node: NodeId,
    sha256: &str,
    folder: &Path,
) -> Result<(), String> {
    let (mut client, path) = (client(peers, node)?, format!("{BACKGROUNDS}/{sha256}"));
    while_healthy(peers, node, Box::pin(fetch(&mut client, &path, folder))).await?
}

async fn fetch(client: &mut PeerRecordClient<PeerChannel>, path: &str, folder: &Path) -> Result<(), String> {
    let wrong = |error: io::Error| error.to_string();
    let late = |_| format!("no answer within {CHUNK_WITHIN:?}");
    let answer = client.fetch_file(FetchRecordFileRequest { path: path.to_owned() });
    let answer = tokio::time::timeout(CHUNK_WITHIN, answer).await.map_err(late)?;
    let mut chunks = match answer {
        // The file was removed from the table after it was listed.
        Err(status) if status.code() == tonic::Code::NotFound => return Ok(()),
        answer => answer.map_err(|status| status.message().to_owned())?.into_inner(),
    };
    let place = folder.join(path);
    let aside = place.with_extension("part");
    fs::create_dir_all(place.parent().unwrap_or(folder)).map_err(wrong)?;
    let mut file = tokio::fs::File::create(&aside).await.map_err(wrong)?;
    loop {
        let part = tokio::time::timeout(CHUNK_WITHIN, chunks.message()).await.map_err(late)?;
        let Some(part) = part.map_err(|status| status.message().to_owned())? else { break };
        file.write_all(&part.chunk).await.map_err(wrong)?;
    }
    file.flush().await.map_err(wrong)?;
    fs::rename(aside, place).map_err(wrong)
}

/// Asks another node for the decisions whose rows are to be forgotten.
pub(super) async fn find(
    peers: &Peers,
    node: NodeId,
    model: &str,
    condition: &str,
) -> Result<MatchedDecisions, InferenceLogError> {
    let request = FindHereRequest { model: model.to_owned(), condition: condition.to_owned() };
    let mut client = client(peers, node).map_err(InferenceLogError::Failed)?;
    let asked = async {
        let mut parts = client.find_here(request).await?.into_inner();
        let mut found = MatchedDecisions::default();
        while let Some(part) = parts.message().await? {
            found.is_recorded |= part.is_recorded;
            found.missing.extend(part.missing);
            let requests = serde_json::from_slice::<Vec<(String, MatchedRequest)>>(&part.requests);
            found
                .requests
                .extend(requests.map_err(|_| Status::unimplemented("it does not tell rows apart"))?);
        }
        Ok::<_, Status>(found)
    };
    let answer = Box::pin(tokio::time::timeout(FORGOTTEN_WITHIN, asked));
    let answer = while_healthy(peers, node, answer).await.map_err(InferenceLogError::Failed)?;
    let answer =
        answer.map_err(|_| InferenceLogError::Failed(format!("no answer within {FORGOTTEN_WITHIN:?}")))?;
    answer.map_err(|status: Status| match status.code() {
        tonic::Code::InvalidArgument => InferenceLogError::Mistake(status.message().to_owned()),
        tonic::Code::Unimplemented => InferenceLogError::Failed(OLDER_RELEASE.to_owned()),
        _ => InferenceLogError::Failed(status.message().to_owned()),
    })
}

/// Has another node erase from all its stores.
pub(super) async fn erase(peers: &Peers, node: NodeId, erasure: &Erasure) -> Result<ErasedCounts, String> {
    let (mut client, request) = (client(peers, node)?, EraseHereRequest { erasure: json(erasure) });
    let answer = erased(peers, node, client.erase_here(request)).await?;
    // A newer release may have further stores.
    let counts: BTreeMap<String, u64> =
        serde_json::from_slice(&answer.counts).map_err(|error| error.to_string())?;
    let known = |(store, count): (String, u64)| Some((serde_json::from_value(store.into()).ok()?, count));
    Ok(counts.into_iter().filter_map(known).collect())
}

/// Has another node delete its copies of other nodes' tables.
pub(super) async fn drop_copies(peers: &Peers, node: NodeId) -> Result<(), String> {
    let request = ForgetHereRequest { only_copies: true, ..ForgetHereRequest::default() };
    erased(peers, node, client(peers, node)?.forget_here(request)).await.map(drop)
}

async fn erased<T>(
    peers: &Peers,
    node: NodeId,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    let answer = while_healthy(peers, node, Box::pin(tokio::time::timeout(FORGOTTEN_WITHIN, call))).await?;
    match answer.map_err(|_| format!("no answer within {FORGOTTEN_WITHIN:?}"))? {
        Ok(answer) => Ok(answer.into_inner()),
        Err(status) if status.code() == tonic::Code::Unimplemented => Err(OLDER_RELEASE.to_owned()),
        Err(status) => Err(status.message().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::is_below;

    #[test]
    fn only_files_of_tables_are_given_away() {
        for (path, is_one) in [
            ("churn/part-0.parquet", true),
            ("churn/_delta_log/00000000000000000000.json", true),
            ("../journal/1", false),
            ("/etc/passwd", false),
            ("churn/../../secret", false),
            ("", false),
        ] {
            assert_eq!(is_below(path), is_one, "{path}");
        }
    }
}
