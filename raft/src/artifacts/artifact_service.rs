//! Serves the `Artefacts` gRPC service to peers: reports which artifacts (model files) this node has, copies and checks
//! them on request, and streams byte ranges with backpressure.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use starling_proto::peer::artefacts_server::Artefacts;
use starling_proto::peer::check_request;
use starling_proto::peer::{
    CheckRequest, CheckResponse, FetchRequest, FetchResponse, HoldsRequest, HoldsResponse, ReplicateRequest,
    ReplicateResponse,
};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt, Take};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::io::ReaderStream;
use tonic::{Request, Response, Status};

use crate::artifacts::{ArtifactError, ArtifactStore, FileToCheck};
use starling_domain::{ArtifactDigest, NodeId};

const CHUNK_BYTES: usize = 256 * 1024;
const FETCHES_AT_ONCE: usize = 32;
/// Maximum number of digests in one `Holds` request.
pub(super) const DIGESTS_PER_QUERY: usize = 1024;
const HOLDERS_MAX: usize = 64;
/// More files would not fit into a message.
const FILES_PER_CHECK: usize = 50_000;
/// Longest time for a copy that a peer has requested. The peer may give up earlier.
const REPLICATE_DEADLINE: Duration = Duration::from_secs(600);

pub struct ArtifactService {
    store: ArtifactStore,
    fetches: Arc<Semaphore>,
}

impl ArtifactService {
    pub fn new(store: ArtifactStore) -> Self {
        Self { store, fetches: Arc::new(Semaphore::new(FETCHES_AT_ONCE)) }
    }
}

#[tonic::async_trait]
impl Artefacts for ArtifactService {
    type FetchStream = Pin<Box<dyn Stream<Item = Result<FetchResponse, Status>> + Send>>;
    type CheckStream = Pin<Box<dyn Stream<Item = Result<CheckResponse, Status>> + Send>>;

    async fn check(&self, request: Request<CheckRequest>) -> Result<Response<Self::CheckStream>, Status> {
        let requested = request.into_inner().files;
        let file = |file: check_request::File| {
            Ok(FileToCheck { digest: digest(&file.sha256)?, size_bytes: file.size_bytes })
        };
        let files: Vec<_> =
            requested.into_iter().take(FILES_PER_CHECK).map(file).collect::<Result<_, Status>>()?;
        let answers = self.store.clone().check_each(files).map(|(digest, fault)| {
            let sha256 = digest.bytes().to_vec().into();
            Ok(CheckResponse { sha256, fault: fault.unwrap_or_default() })
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn holds(&self, request: Request<HoldsRequest>) -> Result<Response<HoldsResponse>, Status> {
        let requested = request.into_inner().sha256;
        if requested.len() > DIGESTS_PER_QUERY {
            return Err(Status::invalid_argument(format!("ask for {DIGESTS_PER_QUERY} digests at most")));
        }
        let mut held = Vec::new();
        for sha256 in requested {
            if self.store.path(digest(&sha256)?).is_some() {
                held.push(sha256);
            }
        }
        Ok(Response::new(HoldsResponse { sha256: held }))
    }

    async fn replicate(
        &self,
        request: Request<ReplicateRequest>,
    ) -> Result<Response<ReplicateResponse>, Status> {
        let ReplicateRequest { sha256, size_bytes, holders } = request.into_inner();
        let digest = digest(&sha256)?;
        let holders: Vec<_> = holders.into_iter().take(HOLDERS_MAX).map(NodeId::new).collect();
        if self.store.path(digest).is_some() {
            // Only an intact file counts as held. A corrupt one is fetched again.
            let store = self.store.clone();
            let _ = tokio::task::spawn_blocking(move || store.check(digest)).await;
        }
        loop {
            self.store
                .ensure_local_from(digest, size_bytes, holders.clone(), REPLICATE_DEADLINE)
                .await
                .map_err(|error| status(&error))?;
            // A version of this artifact is about to be registered, so reset the file's age to protect it from
            // cleanup. If the file has just been deleted, the loop fetches it again.
            if self.store.renew(digest).await.map_err(|error| status(&error))? {
                return Ok(Response::new(ReplicateResponse {}));
            }
        }
    }

    async fn fetch(&self, request: Request<FetchRequest>) -> Result<Response<Self::FetchStream>, Status> {
        let FetchRequest { sha256, offset, length } = request.into_inner();
        let digest = digest(&sha256)?;
        let slot = self.fetches.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!("{FETCHES_AT_ONCE} fetches are under way; try again"))
        })?;
        let path = self
            .store
            .path(digest)
            .ok_or_else(|| Status::not_found(format!("this node does not hold artifact {digest}")))?;
        let range = FileRange::open(path, offset, length, slot).await?;
        let chunks = futures::stream::try_unfold(range, |mut range| async move {
            let chunk = range.next_chunk().await?;
            Ok(chunk.map(|chunk| (FetchResponse { chunk }, range)))
        });
        Ok(Response::new(Box::pin(chunks)))
    }
}

/// The rest of a range that is being sent.
struct FileRange {
    chunks: ReaderStream<Take<File>>,
    remaining_bytes: u64,
    _slot: OwnedSemaphorePermit,
}

impl FileRange {
    /// A `length` of 0 means up to the end of the file.
    async fn open(
        path: PathBuf,
        offset: u64,
        length: u64,
        slot: OwnedSemaphorePermit,
    ) -> Result<Self, Status> {
        let mut file = File::open(path).await.map_err(unreadable)?;
        let size_bytes = file.metadata().await.map_err(unreadable)?.len();
        let available = size_bytes.checked_sub(offset).ok_or_else(|| {
            Status::out_of_range(format!("offset {offset} is beyond the end of {size_bytes} bytes"))
        })?;
        let remaining_bytes = if length == 0 { available } else { length.min(available) };
        file.seek(io::SeekFrom::Start(offset)).await.map_err(unreadable)?;
        let chunks = ReaderStream::with_capacity(file.take(remaining_bytes), CHUNK_BYTES);
        Ok(Self { chunks, remaining_bytes, _slot: slot })
    }

    async fn next_chunk(&mut self) -> Result<Option<bytes::Bytes>, Status> {
        if self.remaining_bytes == 0 {
            return Ok(None);
        }
        let truncated = || Status::data_loss("the file became shorter while it was read");
        let chunk = self.chunks.next().await.ok_or_else(truncated)?.map_err(unreadable)?;
        self.remaining_bytes -= chunk.len() as u64;
        Ok(Some(chunk))
    }
}

fn unreadable(error: io::Error) -> Status {
    Status::internal(format!("the artifact cannot be read: {error}"))
}

#[allow(clippy::result_large_err)]
fn digest(bytes: &[u8]) -> Result<ArtifactDigest, Status> {
    ArtifactDigest::try_from(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn status(error: &ArtifactError) -> Status {
    match error {
        ArtifactError::TooLarge { .. } | ArtifactError::DiskFull(_) => {
            Status::resource_exhausted(error.to_string())
        }
        ArtifactError::DigestMismatch { .. } | ArtifactError::Damaged { .. } => {
            Status::data_loss(error.to_string())
        }
        ArtifactError::NotFetched { .. } | ArtifactError::NoMajority { .. } => {
            Status::unavailable(error.to_string())
        }
        ArtifactError::Io { .. } => Status::internal(error.to_string()),
    }
}
