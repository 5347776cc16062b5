//! An artifact that is being uploaded. It is written to a partial file and hashed as it arrives.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest, Sha256};
use tokio::fs::File;
use tokio::io::AsyncWriteExt;

use super::local_store::{LocalStore, PartialFile};
use super::{ArtifactError, blocking, io_error};
use starling_domain::ArtifactDigest;

/// An upload. Dropping it deletes the partial file.
pub struct Upload {
    local_store: Arc<LocalStore>,
    partial: PartialFile,
    file: File,
    hash: Sha256,
    size_bytes: u64,
    limit_bytes: u64,
    /// Number of bytes for which space was reserved.
    expected_bytes: u64,
}

impl Upload {
    pub(super) async fn begin(local_store: Arc<LocalStore>, limit_bytes: u64) -> Result<Self, ArtifactError> {
        let partial = local_store.partial();
        let file = File::create_new(&partial.path).await.map_err(|error| io_error(&partial.path, error))?;
        Ok(Self {
            local_store,
            partial,
            file,
            hash: Sha256::new(),
            size_bytes: 0,
            limit_bytes,
            expected_bytes: 0,
        })
    }

    /// Reserves space for `size_bytes` before they arrive.
    ///
    /// # Errors
    /// `DiskFull`; `Io`.
    pub async fn expect(&mut self, size_bytes: u64) -> Result<(), ArtifactError> {
        let local_store = self.local_store.clone();
        let path = self.partial.path.clone();
        let reservation = blocking(move || {
            local_store.reserve(&std::fs::File::options().write(true).open(path)?, size_bytes)
        });
        reservation.await.map_err(|error| io_error(&self.partial.path, error))??;
        self.expected_bytes = size_bytes;
        Ok(())
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// `TooLarge` before the byte over the limit is written; `DiskFull`; `Io`.
    pub async fn write(&mut self, chunk: Bytes) -> Result<(), ArtifactError> {
        let size_bytes = self.size_bytes + chunk.len() as u64;
        if size_bytes > self.limit_bytes {
            return Err(ArtifactError::TooLarge { limit_bytes: self.limit_bytes });
        }
        if size_bytes > self.expected_bytes {
            let free_space = self.local_store.check_space(chunk.len() as u64);
            free_space.map_err(|error| io_error(&self.partial.path, error))??;
        }
        self.hash.update(&chunk);
        self.file.write_all(&chunk).await.map_err(|error| io_error(&self.partial.path, error))?;
        self.size_bytes = size_bytes;
        Ok(())
    }

    /// Returns the path of the partial file, flushed, so that it can be inspected before it is kept. The file
    /// is deleted with the upload.
    pub async fn flushed_path(&mut self) -> Result<PathBuf, ArtifactError> {
        self.file.flush().await.map_err(|error| io_error(&self.partial.path, error))?;
        Ok(self.partial.path.clone())
    }

    /// Checks the digest if one was announced, syncs the file and renames it. Returns its digest and size.
    /// The artifact then survives a crash.
    pub async fn keep(
        mut self,
        expected: Option<ArtifactDigest>,
    ) -> Result<(ArtifactDigest, u64), ArtifactError> {
        let found = ArtifactDigest::new(self.hash.finalize().into());
        if let Some(expected) = expected.filter(|expected| *expected != found) {
            return Err(ArtifactError::DigestMismatch { expected, found });
        }
        let path = self.partial.path.clone();
        self.file.flush().await.map_err(|error| io_error(&path, error))?;
        self.file.sync_all().await.map_err(|error| io_error(&path, error))?;
        let local_store = self.local_store;
        let partial = self.partial;
        blocking(move || local_store.put_pushed(partial, found))
            .await
            .map_err(|error| io_error(&path, error))?;
        Ok((found, self.size_bytes))
    }
}
