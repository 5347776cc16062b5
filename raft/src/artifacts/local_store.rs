//! The files on disk: `sha256/ab/cdef…` for complete and verified artifacts, `incoming/` for unfinished
//! files, `unpacked/` for folders made from artifacts, `damaged/` for artifacts that have changed. A name is
//! derived only from the 32 bytes of a digest, so no request can name a file outside the store.
//! All file operations block the thread.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use starling_disk::DiskFull;
use uuid::Uuid;

use super::REGISTRATION_GRACE;
use super::registered::ArtifactRefs;
use super::unpacked::ScratchFolder;
use crate::atomic_file::sync_folder;
use starling_domain::{ArtifactDigest, Models};

const READ_BYTES: usize = 256 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadSpeed {
    /// Full speed, because a caller waits.
    Fast,
    /// Half speed: reading pauses for half of the time.
    Leisurely,
}

#[derive(Debug)]
pub(super) struct LocalStore {
    verified: PathBuf,
    incoming: PathBuf,
    unpacked: PathBuf,
    quarantine_dir: PathBuf,
    /// Tracks which artifacts belong to registered model versions.
    /// Locked while a file is added or touched, and while unneeded files are chosen and deleted. Otherwise a
    /// file that was just pushed again could be deleted as old.
    registered: Mutex<ArtifactRefs>,
    /// Locked from the check of the free space until the space is taken.
    reserving_space: Mutex<()>,
}

/// An unfinished file. Dropping it deletes it.
#[derive(Debug)]
pub(super) struct PartialFile {
    pub(super) path: PathBuf,
}

impl LocalStore {
    /// Creates the folders and deletes unfinished files.
    pub(super) fn open(root: &Path) -> io::Result<Self> {
        let [verified, incoming, unpacked, quarantine_dir] =
            ["sha256", "incoming", "unpacked", "damaged"].map(|name| root.join(name));
        match fs::remove_dir_all(&incoming) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        fs::create_dir_all(&verified)?;
        fs::create_dir_all(&incoming)?;
        fs::create_dir_all(&unpacked)?;
        sync_folder(root)?;
        let registered = Mutex::default();
        let reserving_space = Mutex::default();
        let local_store = Self { verified, incoming, unpacked, quarantine_dir, registered, reserving_space };
        local_store.delete_stray_folders()?;
        Ok(local_store)
    }

    /// Deletes folders whose artifact is gone. A crash may leave one if the artifact was deleted just before.
    fn delete_stray_folders(&self) -> io::Result<()> {
        for folder in fs::read_dir(&self.unpacked)? {
            let folder = folder?;
            let digest = folder.file_name().to_string_lossy().parse::<ArtifactDigest>();
            if digest.is_ok_and(|digest| self.find(digest).is_none()) {
                fs::remove_dir_all(folder.path())?;
            }
        }
        Ok(())
    }

    /// Path for the folder made from an artifact, whether or not it exists.
    pub(super) fn unpacked_path(&self, digest: ArtifactDigest) -> PathBuf {
        self.unpacked.join(digest.to_string())
    }

    /// Creates an empty folder for temporary work.
    pub(super) fn scratch(&self) -> io::Result<ScratchFolder> {
        ScratchFolder::make(&self.incoming)
    }

    /// Path for an artifact, whether or not it exists.
    fn path_of(&self, digest: ArtifactDigest) -> PathBuf {
        let name = digest.to_string();
        let (folder, file) = name.split_at(2);
        self.verified.join(folder).join(file)
    }

    /// Path of an artifact, if it exists.
    pub(super) fn find(&self, digest: ArtifactDigest) -> Option<PathBuf> {
        Some(self.path_of(digest)).filter(|path| path.is_file())
    }

    /// The folder of all artifacts, to be named in error messages.
    pub(super) fn folder(&self) -> &Path {
        &self.verified
    }

    /// Refuses `bytes` more if they would leave too little space for the Raft log.
    pub(super) fn check_space(&self, bytes: u64) -> io::Result<Result<(), DiskFull>> {
        starling_disk::check_space(self.verified.parent().unwrap_or(&self.verified), bytes)
    }

    /// Checks the space like [`LocalStore::check_space`] and reserves it for a partial file.
    pub(super) fn reserve(&self, file: &File, bytes: u64) -> io::Result<Result<(), DiskFull>> {
        let _guard = self.reserving_space.lock();
        let space_check = self.check_space(bytes)?;
        if space_check.is_ok() {
            starling_disk::allocate(file, bytes)?;
        }
        Ok(space_check)
    }

    /// Returns a new name for a partial file.
    pub(super) fn partial(&self) -> PartialFile {
        PartialFile { path: self.incoming.join(format!("{}.part", Uuid::new_v4())) }
    }

    /// Moves a synced and verified partial file to its final path. After a crash it is there completely or
    /// not at all. It replaces an existing file, since that one may have become corrupt.
    pub(super) fn put(&self, partial: PartialFile, digest: ArtifactDigest) -> io::Result<PathBuf> {
        let _guard = self.registered.lock();
        self.put_while_locked(partial, digest)
    }

    /// Like [`LocalStore::put`], for an artifact that was pushed to this node and has no registered version yet.
    pub(super) fn put_pushed(&self, partial: PartialFile, digest: ArtifactDigest) -> io::Result<PathBuf> {
        let mut registered = self.registered.lock();
        registered.pushed(digest);
        self.put_while_locked(partial, digest)
    }

    fn put_while_locked(&self, partial: PartialFile, digest: ArtifactDigest) -> io::Result<PathBuf> {
        let path = self.path_of(digest);
        let folder = path.parent().unwrap_or(&self.verified);
        if !folder.is_dir() {
            fs::create_dir_all(folder)?;
            sync_folder(&self.verified)?;
        }
        // Its age is measured by this process's clock, which the file system's may differ from.
        touch(&partial.path)?;
        fs::rename(&partial.path, &path)?;
        sync_folder(folder)?;
        ignore_not_found(fs::remove_file(self.quarantine_path(digest)))?;
        Ok(path)
    }

    /// Path for the corrupt file of an artifact, whether or not it exists.
    pub(super) fn quarantine_path(&self, digest: ArtifactDigest) -> PathBuf {
        self.quarantine_dir.join(digest.to_string())
    }

    /// Compares a file with its digest. If it is corrupt, quarantines it and returns its new path.
    pub(super) fn quarantine_if_corrupt(
        &self,
        digest: ArtifactDigest,
        pace: ReadSpeed,
    ) -> io::Result<Option<PathBuf>> {
        let path = self.path_of(digest);
        let file = File::open(&path)?;
        match sha256_of(&file, pace) {
            Ok(found) if found == digest => return Ok(None),
            Err(error) if error.raw_os_error() != Some(Errno::IO.raw_os_error()) => return Err(error),
            // Another digest, or a read error of the disk (EIO), means that the file is corrupt.
            _ => {}
        }
        let _guard = self.registered.lock();
        if fs::metadata(&path)?.ino() != file.metadata()?.ino() {
            // A good file has replaced it in the meantime.
            return Ok(None);
        }
        let quarantined = self.quarantine_path(digest);
        fs::create_dir_all(&self.quarantine_dir)?;
        fs::rename(&path, &quarantined)?;
        sync_folder(path.parent().unwrap_or(&self.verified))?;
        Ok(Some(quarantined))
    }

    /// Resets the artifact's age to zero, as if it had just been pushed. Returns false if it is not on this node.
    pub(super) fn renew(&self, digest: ArtifactDigest) -> io::Result<bool> {
        let mut registered = self.registered.lock();
        registered.pushed(digest);
        match self.find(digest) {
            Some(path) => touch(&path).map(|()| true),
            None => Ok(false),
        }
    }

    /// All artifacts on this node, corrupt or not. Files with other names do not belong to the store and are
    /// ignored.
    fn list(&self) -> io::Result<BTreeSet<ArtifactDigest>> {
        let mut names = names_in(&self.quarantine_dir)?;
        for prefix in names_in(&self.verified)? {
            let suffixes = names_in(&self.verified.join(&prefix))?;
            names.extend(suffixes.iter().map(|suffix| format!("{prefix}{suffix}")));
        }
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    pub(super) fn update_refs(&self, models: &Models) {
        self.registered.lock().update_refs(models);
    }

    /// Deletes artifacts to which no version refers: at once if they had a version, else if they arrived or
    /// were last pushed longer than `grace` ago. Deletes nothing before the first [`LocalStore::update_refs`].
    pub(super) fn delete_unneeded(&self, grace: Duration) -> io::Result<Vec<ArtifactDigest>> {
        let mut deleted = Vec::new();
        for digest in self.list()? {
            let mut registered = self.registered.lock();
            if !registered.is_synced() || registered.is_needed(digest) {
                continue;
            }
            if !registered.is_orphaned(digest) && self.age(digest)? < grace {
                continue;
            }
            ignore_not_found(fs::remove_file(self.path_of(digest)))?;
            ignore_not_found(fs::remove_file(self.quarantine_path(digest)))?;
            ignore_not_found(fs::remove_dir_all(self.unpacked_path(digest)))?;
            registered.deleted(digest);
            tracing::info!(%digest, "artifact deleted: no version refers to it");
            deleted.push(digest);
        }
        Ok(deleted)
    }

    /// Deletes artifacts without a version if the disk is too full for `bytes`.
    pub(super) fn free_space(&self, bytes: u64) -> io::Result<()> {
        if self.check_space(bytes)?.is_err() {
            self.delete_unneeded(REGISTRATION_GRACE)?;
        }
        Ok(())
    }

    /// Deletes all folders made from artifacts.
    pub(super) fn delete_unpacked(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.unpacked)?;
        fs::create_dir(&self.unpacked)
    }

    fn age(&self, digest: ArtifactDigest) -> io::Result<Duration> {
        let path = self.find(digest).unwrap_or_else(|| self.quarantine_path(digest));
        let modified = fs::metadata(path)?.modified()?;
        Ok(SystemTime::now().duration_since(modified).unwrap_or_default())
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        match fs::remove_file(&self.path) {
            // The file was moved to its final path, or never created.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "a partial artifact stays until the next start")
            }
            Ok(()) => {}
        }
    }
}

/// Returns an empty list if the folder does not exist.
fn names_in(folder: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        entries => entries?,
    };
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Reads the whole file.
pub(super) fn sha256_of(mut file: &File, pace: ReadSpeed) -> io::Result<ArtifactDigest> {
    io::Seek::rewind(&mut file)?;
    let mut hash = Sha256::new();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let started = Instant::now();
        let read = file.read(&mut buffer)?;
        if read == 0 {
            return Ok(ArtifactDigest::new(hash.finalize().into()));
        }
        hash.update(&buffer[..read]);
        if pace == ReadSpeed::Leisurely {
            std::thread::sleep(started.elapsed());
        }
    }
}

fn touch(path: &Path) -> io::Result<()> {
    File::open(path)?.set_modified(SystemTime::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "ab5df625bc76dbd4e163bed2dd888df828f90159bb93556525c31821b6541d46";

    fn put(local_store: &LocalStore, digest: ArtifactDigest) -> PathBuf {
        let partial = local_store.partial();
        fs::write(&partial.path, b"bytes").unwrap();
        local_store.put(partial, digest).unwrap()
    }

    #[test]
    fn a_file_lies_under_its_digest_and_is_found_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let digest: ArtifactDigest = DIGEST.parse().unwrap();
        let path = put(&LocalStore::open(dir.path()).unwrap(), digest);
        assert_eq!(path, dir.path().join("sha256/ab").join(&DIGEST[2..]));

        let local_store = LocalStore::open(dir.path()).unwrap();
        assert_eq!(local_store.find(digest), Some(path));
        assert_eq!(local_store.list().unwrap(), BTreeSet::from([digest]));
    }

    #[test]
    fn what_was_never_finished_is_gone_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let local_store = LocalStore::open(dir.path()).unwrap();
        let partial = local_store.partial();
        fs::write(&partial.path, b"half").unwrap();
        let path = partial.path.clone();
        std::mem::forget(partial);
        assert!(path.is_file());
        LocalStore::open(dir.path()).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn a_dropped_partial_file_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let partial = LocalStore::open(dir.path()).unwrap().partial();
        fs::write(&partial.path, b"half").unwrap();
        let path = partial.path.clone();
        drop(partial);
        assert!(!path.exists());
    }

    #[test]
    fn only_what_is_old_and_was_not_pushed_again_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let local_store = LocalStore::open(dir.path()).unwrap();
        let digest: ArtifactDigest = DIGEST.parse().unwrap();
        let path = put(&local_store, digest);
        let hour = Duration::from_secs(3600);
        let age_by_two_hours =
            || File::open(&path).unwrap().set_modified(SystemTime::now() - 2 * hour).unwrap();
        age_by_two_hours();
        assert_eq!(local_store.delete_unneeded(hour).unwrap(), [], "it is not known yet what is needed");
        local_store.update_refs(&Models::default());
        assert!(local_store.renew(digest).unwrap());
        assert_eq!(local_store.delete_unneeded(hour).unwrap(), []);

        age_by_two_hours();
        assert_eq!(local_store.delete_unneeded(hour).unwrap(), [digest]);
        assert_eq!(local_store.find(digest), None);
    }

    #[test]
    fn a_corrupt_file_is_quarantined_until_a_valid_one_arrives() {
        let dir = tempfile::tempdir().unwrap();
        let local_store = LocalStore::open(dir.path()).unwrap();
        let sound = ArtifactDigest::new(Sha256::digest(b"bytes").into());
        put(&local_store, sound);
        assert_eq!(local_store.quarantine_if_corrupt(sound, ReadSpeed::Fast).unwrap(), None);

        fs::write(local_store.find(sound).unwrap(), b"bites").unwrap();
        let quarantined = local_store.quarantine_if_corrupt(sound, ReadSpeed::Fast).unwrap().unwrap();
        assert_eq!(fs::read(&quarantined).unwrap(), b"bites");
        assert_eq!(local_store.find(sound), None);
        assert_eq!(fs::read(put(&local_store, sound)).unwrap(), b"bytes");
        assert!(!quarantined.exists());
    }

    #[test]
    fn a_folder_made_of_an_artifact_goes_with_it_and_a_stray_one_at_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let digest: ArtifactDigest = DIGEST.parse().unwrap();
        let local_store = LocalStore::open(dir.path()).unwrap();
        put(&local_store, digest);
        let folder = local_store.unpacked_path(digest);
        local_store.scratch().unwrap().settle(&folder).unwrap();
        LocalStore::open(dir.path()).unwrap();
        assert!(folder.is_dir());
        local_store.update_refs(&Models::default());
        assert_eq!(local_store.delete_unneeded(Duration::ZERO).unwrap(), [digest]);
        assert!(!folder.exists());

        fs::create_dir(&folder).unwrap();
        LocalStore::open(dir.path()).unwrap();
        assert!(!folder.exists());
    }
}
