//! Sends a snapshot file to another node: a header, then chunks. The receiver keeps the file only if it has
//! the announced size and SHA-256.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use digest_io::IoWrapper;
use futures::{Stream, StreamExt};
use sha2::{Digest, Sha256};
use starling_proto::peer;
use starling_proto::peer::install_snapshot_request::{Header, Part};
use tokio::fs::File;
use tokio_util::io::ReaderStream;
use tonic::Status;

use crate::consensus::raft_types::SnapshotFile;
use crate::consensus::wire;
use crate::consensus::wire::{SnapshotMeta, Vote, WireError};
use crate::file_transfer::{self, TransferError};

const CHUNK_BYTES: usize = 1 << 20;
/// A sender that sends nothing for this long counts as gone.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The stream ended, stalled or failed.
    #[error("the snapshot's sender has gone: {0}")]
    Sender(String),
    /// The stream breaks the protocol.
    #[error(transparent)]
    Malformed(#[from] WireError),
    /// The bytes are not those that were announced.
    #[error("the snapshot arrived corrupt: {0}; it is sent again")]
    Damaged(String),
    /// The disk of this node failed.
    #[error("snapshot file {path}: {source}")]
    Io {
        /// The file being written.
        path: PathBuf,
        source: io::Error,
    },
}

/// Returns the messages that carry `file` to another node. Reads the file twice: now for its digest, and
/// again while the messages are sent.
pub async fn send(
    vote: Vote,
    meta: &SnapshotMeta,
    file: &SnapshotFile,
) -> io::Result<impl Stream<Item = peer::InstallSnapshotRequest> + Send + 'static> {
    let path = file.path.clone();
    let (sha256, size_bytes) = tokio::task::spawn_blocking(move || digest(&path)).await??;
    let meta = peer::SnapshotMeta {
        size_bytes,
        sha256: Bytes::copy_from_slice(&sha256),
        ..wire::snapshot_meta_to_wire(meta)
    };
    let header = Part::Header(Header { vote: Some(wire::vote_to_wire(&vote)), meta: Some(meta) });
    // The file is opened now, so that it stays readable here if it is pruned during the transfer.
    let opened = File::open(&file.path).await?;
    // A read error ends the stream, and the receiver notices that bytes are missing.
    let chunks = ReaderStream::with_capacity(opened, CHUNK_BYTES)
        .filter_map(|chunk| async { chunk.ok().map(Part::Chunk) });
    let parts = futures::stream::once(async { header }).chain(chunks);
    Ok(parts.map(|part| peer::InstallSnapshotRequest { part: Some(part) }))
}

/// Receives a snapshot into the file `into`. The file is complete, verified and durable when this returns,
/// and is removed if it fails.
pub async fn receive(
    mut messages: impl Stream<Item = Result<peer::InstallSnapshotRequest, Status>> + Unpin,
    into: &Path,
) -> Result<(Vote, SnapshotMeta, SnapshotFile), ReceiveError> {
    let header = match next_part(&mut messages).await? {
        Some(Part::Header(header)) => header,
        _ => return Err(WireError::Missing("snapshot header").into()),
    };
    let vote = wire::vote_from_wire(header.vote.as_ref())?;
    let announced = header.meta.ok_or(WireError::Missing("snapshot meta"))?;
    let size_bytes = announced.size_bytes;
    let sha256 = announced.sha256.clone();
    let meta = wire::snapshot_meta_from_wire(announced)?;
    if let Err(error) = receive_file(&mut messages, into, size_bytes, &sha256).await {
        let _ = tokio::fs::remove_file(into).await;
        return Err(error);
    }
    Ok((vote, meta, SnapshotFile { path: into.to_owned(), size_bytes }))
}

async fn receive_file(
    messages: &mut (impl Stream<Item = Result<peer::InstallSnapshotRequest, Status>> + Unpin),
    into: &Path,
    size_bytes: u64,
    sha256: &[u8],
) -> Result<(), ReceiveError> {
    let io = |source| ReceiveError::Io { path: into.to_owned(), source };
    let mut hasher = Sha256::new();
    let chunks = messages.map(|message| {
        let Some(Part::Chunk(chunk)) = message?.part else {
            return Err(Status::invalid_argument("a message after the header has no chunk"));
        };
        hasher.update(&chunk);
        Ok(chunk)
    });
    let received = file_transfer::receive(chunks, into, Some(size_bytes), CHUNK_TIMEOUT).await;
    let file = received.map_err(|error| match error {
        TransferError::Io(source) => io(source),
        TransferError::Sender(_) | TransferError::Stalled(_) => ReceiveError::Sender(error.to_string()),
        TransferError::TooLong { .. } | TransferError::TooShort { .. } => {
            ReceiveError::Damaged(error.to_string())
        }
    })?;
    if hasher.finalize().as_slice() != sha256 {
        return Err(ReceiveError::Damaged("its SHA-256 is not the announced one".to_owned()));
    }
    file.sync_all().await.map_err(io)
}

async fn next_part(
    messages: &mut (impl Stream<Item = Result<peer::InstallSnapshotRequest, Status>> + Unpin),
) -> Result<Option<Part>, ReceiveError> {
    match tokio::time::timeout(CHUNK_TIMEOUT, messages.next()).await {
        Err(_) => Err(ReceiveError::Sender(format!("no data arrived for {CHUNK_TIMEOUT:?}"))),
        Ok(None) => Ok(None),
        Ok(Some(Err(status))) => Err(ReceiveError::Sender(status.to_string())),
        Ok(Some(Ok(message))) => {
            message.part.map(Some).ok_or(ReceiveError::Malformed(WireError::Missing("snapshot part")))
        }
    }
}

fn digest(path: &Path) -> io::Result<([u8; 32], u64)> {
    let mut file = std::fs::File::open(path)?;
    let mut hasher = IoWrapper(Sha256::new());
    let size_bytes = io::copy(&mut file, &mut hasher)?;
    Ok((hasher.0.finalize().into(), size_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn messages_of(size: usize) -> (tempfile::TempDir, Vec<peer::InstallSnapshotRequest>) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sent");
        std::fs::write(&path, vec![7; size]).unwrap();
        let file = SnapshotFile { path, size_bytes: size as u64 };
        let messages = send(Vote::new_committed(1, 1000), &SnapshotMeta::default(), &file).await.unwrap();
        (dir, messages.collect().await)
    }

    fn stream_of(
        messages: Vec<peer::InstallSnapshotRequest>,
    ) -> impl Stream<Item = Result<peer::InstallSnapshotRequest, Status>> + Unpin {
        futures::stream::iter(messages.into_iter().map(Ok))
    }

    #[tokio::test]
    async fn a_file_of_several_chunks_arrives_as_it_was() {
        let (dir, messages) = messages_of(CHUNK_BYTES * 2 + 5).await;
        let into = dir.path().join("received");
        let (vote, meta, file) = receive(stream_of(messages), &into).await.unwrap();
        assert_eq!(vote, Vote::new_committed(1, 1000));
        assert_eq!(meta, SnapshotMeta::default());
        assert_eq!(file.size_bytes, (CHUNK_BYTES * 2 + 5) as u64);
        assert_eq!(std::fs::read(into).unwrap(), vec![7; CHUNK_BYTES * 2 + 5]);
    }

    #[tokio::test]
    async fn a_flipped_bit_is_noticed_and_nothing_is_kept() {
        let (dir, mut messages) = messages_of(100).await;
        messages[1] = peer::InstallSnapshotRequest { part: Some(Part::Chunk(vec![6; 100].into())) };
        let into = dir.path().join("received");
        let error = receive(stream_of(messages), &into).await.unwrap_err();
        assert!(matches!(error, ReceiveError::Damaged(_)), "{error}");
        assert!(!into.exists());
    }

    #[tokio::test]
    async fn a_missing_chunk_is_noticed() {
        let (dir, mut messages) = messages_of(CHUNK_BYTES + 1).await;
        messages.pop();
        let error = receive(stream_of(messages), &dir.path().join("received")).await.unwrap_err();
        assert!(error.to_string().contains("received 1048576 of 1048577 bytes"), "{error}");
    }
}
