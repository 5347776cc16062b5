//! `Backup` sends a tar archive with everything that a new cluster needs to start.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_proto::admin::BackupResponse;
use starling_proto::admin::backup_response::{Header, Part};
use starling_raft::cluster_node::backup::{Backup, BackupFile, END_NAME};
use tokio::sync::mpsc::Sender;
use tonic::Status;

use super::{ResponseStream, streams};
use crate::servers::Node;

const CHUNK_BYTES: usize = 512 * 1024;
const CHUNKS_WAITING_MAX: usize = 4;
/// Only the owner may read the files, since they contain the whole state of the cluster.
const MODE: u32 = 0o600;

type ChunkResult = Result<BackupResponse, Status>;

pub(super) fn stream(node: &Arc<Node>, timeout: Duration) -> Result<ResponseStream<BackupResponse>, Status> {
    streams::stream(node, CHUNKS_WAITING_MAX, move |node, sender| async move {
        let running = node.running()?;
        let source = running.cluster.read().await.as_ref().map(|cluster| cluster.backups());
        let source = source.ok_or_else(|| Status::unavailable("this node is stopping; ask another one"))?;
        let backup = source.collect(timeout).await.map_err(|error| Status::unavailable(error.to_string()))?;
        let Backup { log_index, files, missing } = backup;
        let size_bytes = files.iter().map(|file| file.size_bytes).sum();
        let header = Header { log_index: log_index.get(), size_bytes, missing };
        // Sending fails if the client has disconnected.
        if sender.send(Ok(BackupResponse { part: Some(Part::Header(header)) })).await.is_err() {
            return Ok(());
        }
        let written = tokio::task::spawn_blocking(move || write(files, &sender)).await;
        let written = written.map_err(|panic| Status::internal(panic.to_string()))?;
        match written {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(Status::data_loss(error.to_string()))
            }
            _ => Ok(()),
        }
    })
}

/// Blocks.
fn write(files: Vec<BackupFile>, sender: &Sender<ChunkResult>) -> io::Result<()> {
    let mut archive = tar::Builder::new(io::BufWriter::with_capacity(CHUNK_BYTES, Chunks(sender)));
    let header = |size_bytes| {
        let mut header = tar::Header::new_gnu();
        header.set_size(size_bytes);
        header.set_mode(MODE);
        header
    };
    for BackupFile { name, file, size_bytes } in files {
        archive.append_data(&mut header(size_bytes), name, file.take(size_bytes))?;
    }
    archive.append_data(&mut header(0), END_NAME, io::empty())?;
    archive.into_inner()?.flush()
}

struct Chunks<'a>(&'a Sender<ChunkResult>);

impl Write for Chunks<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = BackupResponse { part: Some(Part::Chunk(Bytes::copy_from_slice(bytes))) };
        match self.0.blocking_send(Ok(chunk)) {
            Ok(()) => Ok(bytes.len()),
            Err(_) => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
