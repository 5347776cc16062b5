//! Writes a file as it arrives, as long as its disk has free space.

use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use starling_disk::check_space;
use tokio::fs::{self, File};
use tokio::io::{AsyncWriteExt, BufWriter};

use super::SourceError;

const BUFFER_BYTES: usize = 1 << 20;
/// Number of bytes after which the free space is checked again. Other programs write too, and not every
/// server reports the file's size.
const CHECK_INTERVAL_BYTES: usize = 64 << 20;

pub(super) struct DownloadFile {
    path: PathBuf,
    file: BufWriter<File>,
    hasher: Sha256,
    unchecked_bytes: usize,
}

impl DownloadFile {
    /// `expected_bytes` is 0 if the size is not known.
    pub(super) async fn create(path: &Path, expected_bytes: u64) -> Result<Self, SourceError> {
        let invalid = |error: std::io::Error| not_written(path, &error);
        let folder = path.parent().unwrap_or(path);
        fs::create_dir_all(folder).await.map_err(invalid)?;
        require_space(folder, expected_bytes)?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, File::create(path).await.map_err(invalid)?);
        Ok(Self { path: path.to_owned(), file, hasher: Sha256::new(), unchecked_bytes: 0 })
    }

    pub(super) async fn write(&mut self, chunk: &[u8]) -> Result<(), SourceError> {
        self.unchecked_bytes += chunk.len();
        if self.unchecked_bytes > CHECK_INTERVAL_BYTES {
            require_space(self.path.parent().unwrap_or(&self.path), 0)?;
            self.unchecked_bytes = 0;
        }
        self.hasher.update(chunk);
        self.file.write_all(chunk).await.map_err(|error| not_written(&self.path, &error))
    }

    /// Returns the SHA-256 of the file in hexadecimal digits.
    pub(super) async fn finish(mut self) -> Result<String, SourceError> {
        self.file.flush().await.map_err(|error| not_written(&self.path, &error))?;
        Ok(hex::encode(self.hasher.finalize()))
    }
}

fn require_space(folder: &Path, bytes: u64) -> Result<(), SourceError> {
    let free_space = check_space(folder, bytes).map_err(|error| not_written(folder, &error))?;
    free_space.map_err(|full| {
        let free = full.free_bytes >> 20;
        let needed = full.needed_bytes >> 20;
        SourceError::NotWritten(format!(
            "the disk of {} has no room for the model: {free} MiB are free and {needed} MiB are needed; TMPDIR names another folder for it",
            folder.display()
        ))
    })
}

fn not_written(path: &Path, error: &std::io::Error) -> SourceError {
    SourceError::NotWritten(format!("{} cannot be written: {error}", path.display()))
}
