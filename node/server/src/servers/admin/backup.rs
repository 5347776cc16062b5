//! `Backup` sends a tar archive with everything that a new cluster needs to start.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_proto::admin::BackupResponse;
use starling_proto::admin::backup_response::{Header, Part};
use starling_raft::cluster_node::ClusterNode;
use starling_raft::cluster_node::backup::{BackupFile, END_NAME};
use tokio::runtime::Handle;
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::SendTimeoutError;
use tonic::Status;

use super::events::pages::{from_cluster, lost_text};
use super::{ResponseStream, streams};
use crate::node::Node;

const CHUNK_BYTES: usize = 512 * 1024;
const CHUNKS_WAITING_MAX: usize = 4;
/// A running backup keeps old files from being deleted, so a client that stops reading is disconnected after this time.
const CLIENT_IDLE_MAX: Duration = Duration::from_mins(10);
/// Only the owner may read the files, since they contain the whole state of the cluster.
const MODE: u32 = 0o600;

type ChunkResult = Result<BackupResponse, Status>;

pub(super) fn stream(node: &Arc<Node>, timeout: Duration) -> Result<ResponseStream<BackupResponse>, Status> {
    streams::stream(node, CHUNKS_WAITING_MAX, move |node, sender| async move {
        let source = from_cluster(node.running()?, ClusterNode::backups).await?;
        let backup = source.collect(timeout).await.map_err(|error| Status::unavailable(error.to_string()))?;
        let header = Header {
            log_index: backup.log_index.get(),
            size_bytes: backup.files.iter().map(|file| file.size_bytes).sum(),
            missing: backup.missing.clone(),
            lost: backup.lost.iter().map(lost_text).collect(),
        };
        // Sending fails if the client has disconnected.
        if sender.send(Ok(BackupResponse { part: Some(Part::Header(header)) })).await.is_err() {
            return Ok(());
        }
        let written = tokio::task::spawn_blocking(move || {
            // The whole backup moves here, since it keeps its files from being deleted.
            let backup = backup;
            write(&backup.files, &sender)
        });
        let written = written.await;
        let written = written.map_err(|panic| Status::internal(panic.to_string()))?;
        match written {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(Status::data_loss(error.to_string()))
            }
            _ => Ok(()),
        }
    })
}

/// Writes the files to the client as a tar archive. An empty last entry marks it as complete. Blocks.
fn write(files: &[BackupFile], sender: &Sender<ChunkResult>) -> io::Result<()> {
    let mut archive = tar::Builder::new(io::BufWriter::with_capacity(CHUNK_BYTES, Chunks(sender)));
    let header = |size_bytes| {
        let mut header = tar::Header::new_gnu();
        header.set_size(size_bytes);
        header.set_mode(MODE);
        header
    };
    for file in files {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("file {}: {error}", file.name));
        let mut contents = file.open().map_err(named)?.take(file.size_bytes);
        archive.append_data(&mut header(file.size_bytes), &file.name, &mut contents).map_err(named)?;
        if contents.limit() > 0 {
            return Err(named(io::ErrorKind::UnexpectedEof.into()));
        }
    }
    archive.append_data(&mut header(0), END_NAME, io::empty())?;
    archive.into_inner()?.flush()
}

/// Sends each write to the client as one message.
struct Chunks<'a>(&'a Sender<ChunkResult>);

impl Write for Chunks<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = BackupResponse { part: Some(Part::Chunk(Bytes::copy_from_slice(bytes))) };
        match Handle::current().block_on(self.0.send_timeout(Ok(chunk), CLIENT_IDLE_MAX)) {
            Ok(()) => Ok(bytes.len()),
            Err(SendTimeoutError::Timeout(_)) => Err(io::ErrorKind::TimedOut.into()),
            Err(SendTimeoutError::Closed(_)) => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
