//! Limits the size of TensorRT's engine cache on disk.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use sha2::{Digest, Sha256};

/// Engines that are being built do not count toward this limit.
const BYTES_MAX: u64 = 10 << 30;
const FOLDERS_MAX: usize = 1_000;

/// Returns the folder for `key`, and deletes the least recently used others that exceed the limits.
pub(super) fn folder(root: &Path, key: &str) -> io::Result<PathBuf> {
    let folder =
        root.join(uuid::Uuid::from_slice(&Sha256::digest(key)[..16]).map_err(io::Error::other)?.to_string());
    fs::create_dir_all(&folder)?;
    fs::File::open(&folder)?.set_modified(SystemTime::now())?;
    prune(root, BYTES_MAX)?;
    Ok(folder)
}

/// Returns whether a file was deleted.
pub(super) fn clear(folder: &Path) -> bool {
    entries(folder).filter(|file| fs::remove_file(file.path()).is_ok()).count() > 0
}

fn entries(folder: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

fn prune(root: &Path, bytes_max: u64) -> io::Result<()> {
    let with_last_use = |entry: fs::DirEntry| Some((entry.metadata().ok()?.modified().ok()?, entry.path()));
    let mut folders: Vec<_> = entries(root).filter_map(with_last_use).collect();
    folders.sort_unstable();
    let mut total = 0;
    for (newer_folders, (_, folder)) in folders.iter().rev().enumerate() {
        total += entries(folder).filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>();
        if newer_folders > 0 && (total > bytes_max || newer_folders >= FOLDERS_MAX) {
            fs::remove_dir_all(folder)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_engines_that_were_used_least_recently_go() {
        let root = tempfile::tempdir().unwrap();
        let folders = [("a", 1), ("b", 2), ("c", 3)].map(|(key, second)| {
            let folder = folder(root.path(), key).unwrap();
            fs::write(folder.join("engine"), [0; 10]).unwrap();
            let at = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            fs::File::open(&folder).unwrap().set_modified(at).unwrap();
            folder
        });
        assert_eq!(folder(root.path(), "a").unwrap(), folders[0]);
        prune(root.path(), 25).unwrap();
        assert_eq!(folders.map(|folder| folder.exists()), [true, false, true]);
    }
}
