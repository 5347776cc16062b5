//! Files that the command line keeps for this user, and that nobody else can read.

use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::ClientError;
use super::credentials::variable;

/// Returns the path for a file of this name; `None` if the user has no home directory.
pub fn path(name: &str) -> Option<PathBuf> {
    let config = variable("XDG_CONFIG_HOME").map(PathBuf::from);
    let config = config.or_else(|| variable("HOME").map(|home| Path::new(&home).join(".config")))?;
    Some(config.join("starling").join(name))
}

/// Returns `None` if the file does not exist.
pub fn read(path: &Path) -> Result<Option<String>, ClientError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        // Some service accounts have /dev/null as their home.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(failed(path, &error)),
    }
}

/// Replaces an existing file atomically.
pub fn write(path: &Path, content: &impl Serialize) -> Result<(), ClientError> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder).map_err(|error| failed(path, &error))?;
    }
    let text = serde_json::to_vec_pretty(content).map_err(|error| ClientError::Local(error.to_string()))?;
    let temp_path = path.with_extension("new");
    // A leftover temporary file is not reused, because another user might have it open.
    let _ = fs::remove_file(&temp_path);
    let written = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path);
    written.and_then(|mut file| file.write_all(&text)).map_err(|error| failed(path, &error))?;
    fs::rename(&temp_path, path).map_err(|error| failed(path, &error))
}

fn failed(path: &Path, error: &std::io::Error) -> ClientError {
    ClientError::Local(format!("{}: {error}", path.display()))
}
