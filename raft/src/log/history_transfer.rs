//! The calls by which a node lists and fetches the history segments of another.
//! A *gap* is a range of events that a node is missing.

use std::io::{self, SeekFrom};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use starling_disk::{DiskFull, check_space};
use starling_proto::peer::list_history_response::Segment;
use starling_proto::peer::raft_client::RaftClient;
use starling_proto::peer::{
    FetchHistorySegmentRequest, FetchHistorySegmentResponse, HistoryRange, ListHistoryRequest,
    ListHistoryResponse,
};
use tokio::fs::File;
use tokio::io::AsyncSeekExt;
use tokio_util::io::ReaderStream;
use tonic::{Code, Status};

use super::history::{HistoryGap, Listing, SegmentInfo, StagedSegment};
use crate::consensus::network;
use crate::consensus::state_machine::SharedHistory;
use crate::file_transfer::{self, TransferError};
use crate::peers::{PeerUnavailable, Peers};
use starling_domain::{EventClass, LogIndex, NodeId};

const CHUNK_BYTES: usize = 1 << 20;
/// A sender that sends nothing for this long counts as gone.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of segments in one listing. The caller alternates between audit and telemetry listings, so it
/// fetches the newest events of both classes first.
const LISTED_MAX: usize = 64;

#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error(transparent)]
    Peer(#[from] PeerUnavailable),
    #[error("the call has failed: {0}")]
    Call(String),
    /// The segment was merged or has expired since it was listed.
    #[error("the node no longer has the segment {0}")]
    Gone(String),
    #[error("the node's copy of the segment {0} is corrupt")]
    Damaged(String),
    #[error(transparent)]
    DiskFull(#[from] DiskFull),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Asks a peer for its gaps, and for its segments with the wanted events.
pub(crate) async fn list(
    peers: &Peers,
    peer: NodeId,
    wanted: Option<&HistoryGap>,
) -> Result<Listing, FetchError> {
    let mut client = network::sized(RaftClient::new(peers.channel(peer)?));
    let request = ListHistoryRequest { range: wanted.map(gap_to_wire) };
    let answer = in_time(client.list_history(request)).await?.map_err(|status| failed(&status))?;
    let ListHistoryResponse { start, end, segments, gaps } = answer.into_inner();
    let segment = |Segment { name, first_index, last_index, size_bytes, sha256 }| {
        let sha256 = sha256[..].try_into().map_err(|_| FetchError::Call(format!("{name} has no digest")))?;
        let first_index = LogIndex::new(first_index);
        let last_index = LogIndex::new(last_index);
        Ok(SegmentInfo { name, first_index, last_index, size_bytes, sha256 })
    };
    let segments = segments.into_iter().map(segment).collect::<Result<_, FetchError>>()?;
    Ok(Listing { indexes: start..end, segments, gaps: gaps.into_iter().map(gap_from_wire).collect() })
}

/// Answers [`list`].
pub(crate) async fn serve_list(
    history: SharedHistory,
    applied: LogIndex,
    request: ListHistoryRequest,
) -> io::Result<ListHistoryResponse> {
    let wanted = gap_from_wire(request.range.unwrap_or_default());
    let listing =
        blocking(move || history.lock().list(wanted.class, wanted.indexes, applied, LISTED_MAX)).await?;
    let segment = |info: SegmentInfo| Segment {
        name: info.name,
        first_index: info.first_index.get(),
        last_index: info.last_index.get(),
        size_bytes: info.size_bytes,
        sha256: Bytes::copy_from_slice(&info.sha256),
    };
    Ok(ListHistoryResponse {
        start: listing.indexes.start,
        end: listing.indexes.end,
        segments: listing.segments.into_iter().map(segment).collect(),
        gaps: listing.gaps.iter().map(gap_to_wire).collect(),
    })
}

fn gap_to_wire(gap: &HistoryGap) -> HistoryRange {
    let is_telemetry = gap.class == EventClass::Telemetry;
    HistoryRange { is_telemetry, start: gap.indexes.start, end: gap.indexes.end, is_lost: gap.is_lost }
}

fn gap_from_wire(HistoryRange { is_telemetry, start, end, is_lost }: HistoryRange) -> HistoryGap {
    let class = if is_telemetry { EventClass::Telemetry } else { EventClass::Audit };
    HistoryGap { class, indexes: start..end, is_lost }
}

/// Copies a segment from a peer into the history, unless the disk is too full. Locks the history only to rename the
/// file.
pub(crate) async fn fetch(
    peers: &Peers,
    peer: NodeId,
    history: &SharedHistory,
    segment: &SegmentInfo,
) -> Result<(), FetchError> {
    let path = history.lock().staging_path(segment)?;
    check_space(path.parent().unwrap_or(&path), segment.size_bytes)??;
    if let Err(error) = download(peers, peer, segment, &path).await {
        let _ = tokio::fs::remove_file(&path).await;
        return Err(error);
    }
    let history = history.clone();
    let info = segment.clone();
    let adopted = blocking(move || {
        let staged = StagedSegment::verify(&path, &info)?;
        history.lock().adopt(staged)
    });
    adopted.await.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => FetchError::Damaged(segment.name.clone()),
        _ => error.into(),
    })
}

async fn download(peers: &Peers, peer: NodeId, segment: &SegmentInfo, into: &Path) -> Result<(), FetchError> {
    let mut client = network::sized(RaftClient::new(peers.channel(peer)?));
    let request = FetchHistorySegmentRequest { name: segment.name.clone(), offset: 0 };
    let answer =
        in_time(client.fetch_history_segment(request)).await?.map_err(|status| match status.code() {
            Code::NotFound => FetchError::Gone(segment.name.clone()),
            _ => failed(&status),
        })?;
    let chunks = answer.into_inner().map_ok(|response| response.chunk);
    let received = file_transfer::receive(chunks, into, Some(segment.size_bytes), CHUNK_TIMEOUT).await;
    let file = received.map_err(|error| match error {
        TransferError::Io(error) => FetchError::Io(error),
        TransferError::Sender(_) | TransferError::Stalled(_) => FetchError::Call(error.to_string()),
        // The listed segment has since been merged with later ones, and the longer result has kept its name.
        TransferError::TooLong { .. } => FetchError::Gone(segment.name.clone()),
        TransferError::TooShort { .. } => FetchError::Damaged(segment.name.clone()),
    })?;
    Ok(file.sync_all().await?)
}

async fn in_time<T>(answer: impl Future<Output = T>) -> Result<T, FetchError> {
    let stalled = |_| FetchError::Call(format!("no data arrived for {CHUNK_TIMEOUT:?}"));
    tokio::time::timeout(CHUNK_TIMEOUT, answer).await.map_err(stalled)
}

fn failed(status: &Status) -> FetchError {
    FetchError::Call(status.message().to_owned())
}

/// Streams the bytes of a sealed segment from `offset` on.
pub(crate) async fn serve(
    history: &SharedHistory,
    name: &str,
    offset: u64,
) -> Result<impl Stream<Item = Result<FetchHistorySegmentResponse, Status>> + Send + 'static, Status> {
    let path = history.lock().segment_path(name);
    let path = path.ok_or_else(|| Status::not_found(format!("there is no history segment {name} here")))?;
    let mut file = File::open(&path).await.map_err(|error| Status::internal(error.to_string()))?;
    file.seek(SeekFrom::Start(offset)).await.map_err(|error| Status::internal(error.to_string()))?;
    Ok(ReaderStream::with_capacity(file, CHUNK_BYTES)
        .map_ok(|chunk| FetchHistorySegmentResponse { chunk })
        .map_err(|error| Status::internal(error.to_string())))
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
