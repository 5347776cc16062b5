//! The folder of snapshot files. It keeps the newest two complete snapshots.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use prost::Message;
use starling_proto::peer;

use super::checkpoints::Checkpoints;
use super::history::SegmentInfo;
use super::snapshot_file::{SnapshotError, read_snapshot, write_snapshot, write_to};
use crate::consensus::raft_types::SnapshotFile;
use crate::consensus::wire;
use crate::consensus::wire::SnapshotMeta;
use starling_domain::{LogIndex, State};

const KEPT: usize = 2;
const EXTENSION: &str = "snapshot";
/// Extensions of files that are not yet snapshots, or never became one.
const PARTIAL_EXTENSIONS: [&str; 2] = ["partial", "tmp"];

pub struct Snapshot {
    /// Id of the last log entry in the snapshot, and the membership of Raft at that entry.
    pub meta: SnapshotMeta,
    /// The state after that entry.
    pub state: State,
    /// In a backup, the history segments with the events up to that entry. Other snapshots list none.
    pub segments: Vec<SegmentInfo>,
}

impl Snapshot {
    /// Reads and verifies a file. Blocks.
    pub fn read(path: &Path) -> io::Result<Self> {
        let contents = read_snapshot(path).map_err(to_io)?;
        let invalid = |error: String| {
            io::Error::new(io::ErrorKind::InvalidData, format!("snapshot {}: {error}", path.display()))
        };
        let meta = peer::SnapshotMeta::decode(contents.meta_bytes.as_slice())
            .map_err(|error| invalid(error.to_string()))?;
        let meta = wire::snapshot_meta_from_wire(meta).map_err(|error| invalid(error.to_string()))?;
        Ok(Self { meta, state: contents.state, segments: contents.segments })
    }

    /// The contents of its file.
    pub fn to_bytes(&self) -> io::Result<Vec<u8>> {
        let meta_bytes = wire::snapshot_meta_to_wire(&self.meta).encode_to_vec();
        let mut bytes = Vec::new();
        write_to(&mut bytes, &meta_bytes, &self.state, &self.segments)?;
        Ok(bytes)
    }
}

/// The folder of snapshots. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotDir {
    dir: Arc<PathBuf>,
    current: Arc<Mutex<Option<(SnapshotMeta, SnapshotFile)>>>,
    next_partial_number: Arc<AtomicU64>,
    pub checkpoints: Checkpoints,
}

impl SnapshotDir {
    /// Opens or creates the folder, and deletes unfinished files of an earlier process.
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        for path in files_in(dir)? {
            if path
                .extension()
                .is_some_and(|extension| PARTIAL_EXTENSIONS.iter().any(|partial| extension == *partial))
            {
                fs::remove_file(path)?;
            }
        }
        Ok(Self {
            dir: Arc::new(dir.to_owned()),
            current: Arc::default(),
            next_partial_number: Arc::default(),
            checkpoints: Checkpoints::below(dir),
        })
    }

    /// Reads the newest readable snapshot, if there is one. Skips a corrupt snapshot: the log may still reach
    /// back to the one before it, and Raft refuses to start if it does not. Blocks.
    pub fn load_newest(&self) -> io::Result<Option<Snapshot>> {
        for path in self.complete_files()?.into_iter().rev() {
            match Snapshot::read(&path) {
                Ok(snapshot) => {
                    let size_bytes = fs::metadata(&path)?.len();
                    self.set_current(snapshot.meta.clone(), SnapshotFile { path, size_bytes });
                    return Ok(Some(snapshot));
                }
                Err(error) => {
                    tracing::error!(path = %path.display(), %error, "snapshot cannot be read; trying the one before");
                }
            }
        }
        Ok(None)
    }

    pub fn path(&self) -> &Path {
        &self.dir
    }

    pub fn current(&self) -> Option<(SnapshotMeta, SnapshotFile)> {
        self.current.lock().clone()
    }

    /// Returns a new path at which a snapshot can be written until it is complete.
    pub fn partial_path(&self) -> PathBuf {
        let number = self.next_partial_number.fetch_add(1, Ordering::Relaxed);
        self.dir.join(format!("{number}.partial"))
    }

    /// Writes a snapshot, which is durable when this returns. Blocks.
    pub fn write(&self, snapshot: &Snapshot) -> io::Result<SnapshotFile> {
        let path = self.complete_path(&snapshot.meta);
        let meta_bytes = wire::snapshot_meta_to_wire(&snapshot.meta).encode_to_vec();
        let size_bytes =
            write_snapshot(&path, &meta_bytes, &snapshot.state, &snapshot.segments).map_err(to_io)?;
        let file = SnapshotFile { path, size_bytes };
        self.set_current(snapshot.meta.clone(), file.clone());
        self.prune()?;
        Ok(file)
    }

    /// Moves a complete and durable file that was received from another node into the folder, and reads it.
    /// It is also kept as a checkpoint, from which past states can be rebuilt. Blocks.
    pub fn adopt(&self, file: &SnapshotFile) -> io::Result<Snapshot> {
        let snapshot = Snapshot::read(&file.path)?;
        let path = self.complete_path(&snapshot.meta);
        if file.path != path {
            fs::rename(&file.path, &path)?;
            File::open(self.dir.as_path())?.sync_all()?;
        }
        self.checkpoints
            .keep(LogIndex::new(snapshot.meta.last_log_id.map_or(0, |log_id| log_id.index)), &path);
        self.set_current(snapshot.meta.clone(), SnapshotFile { path, size_bytes: file.size_bytes });
        self.prune()?;
        Ok(snapshot)
    }

    fn complete_path(&self, meta: &SnapshotMeta) -> PathBuf {
        let index = meta.last_log_id.map_or(0, |log_id| log_id.index);
        self.dir.join(format!("{index:020}.{EXTENSION}"))
    }

    fn set_current(&self, meta: SnapshotMeta, file: SnapshotFile) {
        let mut current = self.current.lock();
        let is_newer = current.as_ref().is_none_or(|(known, _)| known.last_log_id <= meta.last_log_id);
        if is_newer {
            *current = Some((meta, file));
        }
    }

    fn prune(&self) -> io::Result<()> {
        let files = self.complete_files()?;
        let surplus = files.len().saturating_sub(KEPT);
        for path in files.into_iter().take(surplus) {
            match fs::remove_file(path) {
                // `NotFound` is ignored, because the writer of another snapshot may be pruning at the same time.
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Sorted from the oldest to the newest.
    fn complete_files(&self) -> io::Result<Vec<PathBuf>> {
        let mut files = files_in(&self.dir)?;
        files.retain(|path| path.extension().is_some_and(|extension| extension == EXTENSION));
        files.sort();
        Ok(files)
    }
}

fn to_io(error: SnapshotError) -> io::Error {
    match error {
        SnapshotError::Io { ref source, .. } => io::Error::new(source.kind(), error),
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    }
}

fn files_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::wire::log_id_from_wire;
    use starling_domain::FeatureLevel;

    fn snapshot(index: u64) -> Snapshot {
        let last_log_id = Some(log_id_from_wire(&peer::LogId { term: 1, node_id: 1000, index }));
        let mut state = State::default();
        state.cluster.feature_level = FeatureLevel::new(u32::try_from(index).unwrap());
        Snapshot { meta: SnapshotMeta { last_log_id, ..SnapshotMeta::default() }, state, segments: vec![] }
    }

    #[test]
    fn the_newest_two_are_kept_and_the_newest_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDir::open(dir.path()).unwrap();
        for index in [10, 20, 30] {
            snapshots.write(&snapshot(index)).unwrap();
        }
        assert_eq!(files_in(dir.path()).unwrap().len(), 2);
        let reopened = SnapshotDir::open(dir.path()).unwrap();
        let newest = reopened.load_newest().unwrap().unwrap();
        assert_eq!(newest.meta, snapshot(30).meta);
        assert_eq!(newest.state, snapshot(30).state);
        assert_eq!(reopened.current().unwrap().0, snapshot(30).meta);
    }

    #[test]
    fn a_damaged_snapshot_is_passed_over_for_the_one_before() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDir::open(dir.path()).unwrap();
        snapshots.write(&snapshot(10)).unwrap();
        let newest = snapshots.write(&snapshot(20)).unwrap();
        let mut bytes = fs::read(&newest.path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&newest.path, bytes).unwrap();
        let reopened = SnapshotDir::open(dir.path()).unwrap();
        assert_eq!(reopened.load_newest().unwrap().unwrap().meta, snapshot(10).meta);
    }

    #[test]
    fn what_an_earlier_process_left_unfinished_is_cleared_away() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["0.partial", "00000000000000000010.snapshot.tmp"] {
            fs::write(dir.path().join(name), b"half").unwrap();
        }
        let snapshots = SnapshotDir::open(dir.path()).unwrap();
        assert!(snapshots.load_newest().unwrap().is_none());
        assert_eq!(files_in(dir.path()).unwrap(), Vec::<PathBuf>::new());
    }
}
