//! Folders made from artifacts. `unpacked/DIGEST` is deleted with its artifact. A power loss can damage it, so each
//! load compares it with the artifact.

use std::path::{Path, PathBuf};
use std::{fs, io};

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

    /// Moves the folder to `path`, completely or not at all. An existing folder is kept. Blocks.
    pub fn settle(self, path: &Path) -> io::Result<()> {
        match fs::rename(&self.path, path) {
            Err(_) if path.is_dir() => Ok(()),
            renamed => renamed,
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
