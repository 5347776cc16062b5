//! Creates the data directory, and lets only one process use it.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::StartError;

/// Name of the lock file within the data directory.
const LOCK_FILE: &str = "LOCK";

/// Dropping it releases the lock. The system also releases it when the process dies.
#[derive(Debug)]
pub struct DataDirLock {
    pub(super) path: PathBuf,
    _file: File,
}

/// Creates the directory and locks it. Blocks.
pub fn lock(data_dir: &Path) -> Result<DataDirLock, StartError> {
    let unusable = |path: &Path, error: std::io::Error| StartError::DataDir {
        path: path.to_owned(),
        reason: format!("{error}; check its owner and mode, or choose another with --data-dir"),
    };
    make(data_dir).map_err(|error| unusable(data_dir, error))?;
    let path: PathBuf = data_dir.join(LOCK_FILE);
    let file = File::options()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(&path)
        .map_err(|error| unusable(&path, error))?;
    match file.try_lock() {
        Ok(()) => Ok(DataDirLock { path: data_dir.to_owned(), _file: file }),
        Err(TryLockError::WouldBlock) => Err(StartError::DataDirLocked { path: data_dir.to_owned() }),
        Err(TryLockError::Error(error)) => Err(unusable(&path, error)),
    }
}

/// Creates a folder that only its owner can read, since it will hold models, rewards and predictions. An
/// existing folder is left as it is.
pub fn make(data_dir: &Path) -> std::io::Result<()> {
    fs::create_dir_all(data_dir.parent().unwrap_or(data_dir))?;
    match fs::DirBuilder::new().mode(0o700).create(data_dir) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => Err(error),
        _ if data_dir.is_dir() => Ok(()),
        _ => Err(std::io::ErrorKind::NotADirectory.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_holder_is_refused_until_the_first_has_gone() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let held = lock(&data_dir).unwrap();
        assert!(matches!(lock(&data_dir).unwrap_err(), StartError::DataDirLocked { .. }));
        drop(held);
        lock(&data_dir).unwrap();
    }

    #[test]
    fn a_path_that_is_no_directory_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, b"").unwrap();
        let error = lock(&file).unwrap_err();
        assert!(error.to_string().contains(file.to_str().unwrap()), "{error}");
    }
}
