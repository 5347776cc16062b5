//! Unpacks a local `model.tar.gz`, so that its files are checked and packed like those of a folder.

use std::path::{Path, PathBuf};

use starling_api::model_sources::unpack_compressed;
use starling_engine::bundle::is_compressed_bundle;
use tempfile::TempDir;

use crate::CliError;

/// Dropping it deletes the unpacked files.
pub(crate) struct LocalArchive {
    pub(crate) folder: PathBuf,
    /// The archive's path, as the user has typed it.
    name: String,
    _scratch: TempDir,
}

impl LocalArchive {
    /// Returns `None` if `path` is not a compressed tar. Blocks on file I/O.
    pub(crate) fn unpack(path: &Path) -> Result<Option<Self>, CliError> {
        if !is_compressed_bundle(path) {
            return Ok(None);
        }
        let name = path.display().to_string();
        let scratch =
            TempDir::new().map_err(|error| CliError::Local(format!("{name} cannot be unpacked: {error}")))?;
        let folder =
            unpack_compressed(path, scratch.path()).map_err(|error| CliError::Local(error.to_string()))?;
        Ok(Some(Self { folder, name, _scratch: scratch }))
    }

    /// Replaces the temporary folder in an error by the archive, because the folder is gone when the user reads it.
    pub(super) fn name_in(&self, error: CliError) -> CliError {
        let CliError::Local(reason) = error else { return error };
        let folder = self.folder.display().to_string();
        let reason = reason.replace(&format!("{folder}: "), "").replace(&format!("{folder}/"), "");
        let reason = reason.replace(&folder, "it");
        CliError::Local(format!(
            "{} (to change its files, unpack it and name the folder): {reason}",
            self.name
        ))
    }
}
