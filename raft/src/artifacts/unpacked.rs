//! Folders made from artifacts. `unpacked/DIGEST` is always complete, and is deleted with its artifact.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

/// An empty folder for temporary work. It is deleted when it is dropped, or at the next start.
#[derive(Debug)]
pub struct ScratchFolder {
    path: PathBuf,
}

impl ScratchFolder {
    pub(super) fn make(incoming: &Path) -> io::Result<Self> {
        let path = incoming.join(format!("{}.folder", Uuid::new_v4()));
        fs::create_dir(&path)?;
        Ok(Self { path })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the folder to `path`, completely or not at all. Its files must be synced. An existing folder is
    /// kept. Blocks.
    pub fn settle(self, path: &Path) -> io::Result<()> {
        sync_folders(&self.path)?;
        match fs::rename(&self.path, path) {
            Err(_) if path.is_dir() => Ok(()),
            Err(error) => Err(error),
            Ok(()) => File::open(path.parent().unwrap_or(path))?.sync_all(),
        }
    }
}

impl Drop for ScratchFolder {
    fn drop(&mut self) {
        match fs::remove_dir_all(&self.path) {
            // The folder was moved to its final path.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "a scratch folder stays until the next start");
            }
            Ok(()) => {}
        }
    }
}

fn sync_folders(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_folders(&entry.path())?;
        }
    }
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scratch_with(incoming: &Path, text: &str) -> ScratchFolder {
        let scratch = ScratchFolder::make(incoming).unwrap();
        fs::create_dir(scratch.path().join("inner")).unwrap();
        fs::write(scratch.path().join("inner/file"), text).unwrap();
        scratch
    }

    #[test]
    fn a_folder_settles_once_and_the_second_one_goes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("place");
        scratch_with(dir.path(), "first").settle(&path).unwrap();
        scratch_with(dir.path(), "second").settle(&path).unwrap();
        assert_eq!(fs::read_to_string(path.join("inner/file")).unwrap(), "first");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_folder_that_is_dropped_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        drop(scratch_with(dir.path(), "half"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
