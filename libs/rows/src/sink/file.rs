//! Writes one file under a temporary name and renames it when it is complete.

use std::io::ErrorKind;
use std::path::Path;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use tempfile::NamedTempFile;

use super::encoder::FileEncoder;
use super::{IfExists, SinkFormat};
use crate::RowsError;
use crate::quarantine::temp_file_next_to;
use crate::storage::{Folder, is_in_bucket};

pub(super) struct FileSink {
    address: String,
    /// Folder of the file, if it is in a bucket.
    folder: Option<Folder>,
    /// The run fails if the file exists.
    fails_if_exists: bool,
    /// Temporary file, deleted on drop unless it was renamed.
    temp_file: NamedTempFile,
    encoder: FileEncoder,
}

impl FileSink {
    pub(super) async fn new(
        address: &str,
        format: SinkFormat,
        existing: Option<IfExists>,
        schema: &SchemaRef,
    ) -> Result<Self, RowsError> {
        let invalid = |reason: &dyn ToString| RowsError::file(address, reason.to_string());
        if existing == Some(IfExists::Append) {
            return Err(invalid(&"rows can be appended only to folders and Delta tables, not to a file"));
        }
        let path = Path::new(address);
        let name = name_of(address);
        let folder = is_in_bucket(address).then(|| Folder::open(&address[..address.len() - name.len()]));
        let folder = folder.transpose()?;
        let fails_if_exists = existing == Some(IfExists::Refuse);
        if fails_if_exists {
            require_free(address, folder.as_ref()).await?;
        }
        let temp_file = match &folder {
            Some(folder) => folder.temp_file(name)?,
            None => temp_file_next_to(path).map_err(|error| match error.kind() {
                ErrorKind::NotFound => invalid(&"its folder does not exist"),
                _ => invalid(&error),
            })?,
        };
        let out = temp_file.reopen().map_err(|error| invalid(&error))?;
        let encoder = FileEncoder::new(format, schema, path, Box::new(out))?;
        Ok(Self { address: address.to_owned(), folder, fails_if_exists, temp_file, encoder })
    }

    pub(super) fn write(&mut self, rows: &RecordBatch) -> Result<(), RowsError> {
        self.encoder.write(rows)
    }

    pub(super) async fn finish(self) -> Result<(), RowsError> {
        let Self { address, folder, fails_if_exists, temp_file, encoder } = self;
        tokio::task::block_in_place(|| encoder.finish())?;
        if fails_if_exists {
            // Another run may have written the file in the meantime.
            require_free(&address, folder.as_ref()).await?;
        }
        if let Some(folder) = folder {
            return folder.put_file(name_of(&address), temp_file).await;
        }
        let persist = |temp_file: NamedTempFile| {
            if fails_if_exists { temp_file.persist_noclobber(&address) } else { temp_file.persist(&address) }
        };
        let persisted =
            temp_file.as_file().sync_all().and_then(|()| persist(temp_file).map_err(|error| error.error));
        persisted.map(drop).map_err(|error| RowsError::file(address, error))
    }
}

async fn require_free(address: &str, folder: Option<&Folder>) -> Result<(), RowsError> {
    let is_there = match folder {
        Some(folder) => folder.has(name_of(address)).await?,
        None => Path::new(address).exists(),
    };
    if is_there { Err(RowsError::file(address, "the file already exists")) } else { Ok(()) }
}

fn name_of(address: &str) -> &str {
    address.rsplit('/').next().unwrap_or(address)
}
