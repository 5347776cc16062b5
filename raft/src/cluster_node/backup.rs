//! Collects a backup: the state at one log index, the events up to it, and the model files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;

use crate::artifacts::ArtifactStore;
use crate::consensus::Consensus;
use crate::consensus::state_machine::SharedHistory;
use crate::log::snapshots::{Snapshot, SnapshotDir};
use starling_domain::LogIndex;

/// Name of the state's file. History segments keep their names, and model files are named by their digest.
pub const SNAPSHOT_NAME: &str = "state.snapshot";
/// Name of the last file, which is empty. A backup that does not end with it was cut off.
pub const END_NAME: &str = "complete";

const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Makes backups of one node. Cheap to clone.
#[derive(Clone)]
pub struct BackupSource {
    pub(super) consensus: Consensus,
    pub(super) snapshots: SnapshotDir,
    pub(super) history: SharedHistory,
    pub(super) artifacts: ArtifactStore,
}

/// The files are open, so they stay readable even if the node deletes them in the meantime.
#[derive(Debug)]
pub struct Backup {
    /// Index of the last entry in the backup.
    pub log_index: LogIndex,
    /// All files, in the order in which they must be written.
    pub files: Vec<BackupFile>,
    /// Versions whose files no reachable node has any more.
    pub missing: Vec<String>,
}

#[derive(Debug)]
pub struct BackupFile {
    pub name: String,
    /// Positioned at the beginning.
    pub file: File,
    pub size_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The backup takes longer than was allowed.
    #[error("the state at log index {0} was not written in time; try again with a longer --timeout")]
    TimedOut(LogIndex),
    /// The disk or Raft has failed.
    #[error("this node cannot write its state: {0}")]
    Failed(String),
}

impl BackupSource {
    /// Backs up the present state as this node knows it, without a quorum. Fetches missing model files from
    /// other nodes.
    pub async fn collect(&self, timeout: Duration) -> Result<Backup, BackupError> {
        let failed = |error: &dyn std::fmt::Display| BackupError::Failed(error.to_string());
        let (wanted, deadline) = (self.consensus.applied().index, Instant::now() + timeout);
        let snapshot = loop {
            let current = self.snapshots.current();
            let is_new = |index: Option<u64>| index.is_some_and(|index| index >= wanted.get());
            if let Some((meta, file)) = current
                && is_new(meta.last_log_id.map(|log_id| log_id.index))
            {
                break file;
            }
            if Instant::now() >= deadline {
                return Err(BackupError::TimedOut(wanted));
            }
            self.consensus.raft().trigger().snapshot().await.map_err(|error| failed(&error))?;
            tokio::time::sleep(LOOK_AGAIN).await;
        };
        let history = self.history.clone();
        let opened = spawn_blocking(move || open(&snapshot.path, &history)).await;
        let (state, mut files) = opened.map_err(|panic| failed(&panic))?.map_err(|error| failed(&error))?;
        let mut versions = BTreeMap::new();
        for model in state.state.models.iter() {
            for version in model.versions.values() {
                versions.insert(
                    version.digest,
                    (version.size_bytes, format!("{} {}", model.name, version.label)),
                );
            }
        }
        let mut missing = Vec::new();
        // Fetching such a file would wait for a node to come back.
        let unavailable = self.artifacts.unavailable(versions.keys().copied()).await;
        for (digest, (size_bytes, name)) in versions {
            if unavailable.contains(&digest) {
                missing.push(format!("{name}: push it again after a restore"));
                continue;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let found = self.artifacts.ensure_local(digest, size_bytes, left).await;
            let file = found.map_err(|error| error.to_string()).and_then(|path| {
                let file = File::open(path).map_err(|error| error.to_string())?;
                Ok(BackupFile { name: digest.to_string(), file, size_bytes })
            });
            match file {
                Ok(file) => files.push(file),
                Err(error) => missing.push(format!("{name}: {error}")),
            }
        }
        let log_index = LogIndex::new(state.meta.last_log_id.map_or(0, |log_id| log_id.index));
        Ok(Backup { log_index, files, missing })
    }
}

fn open(snapshot: &Path, history: &SharedHistory) -> io::Result<(Snapshot, Vec<BackupFile>)> {
    let opened = |name: &str, path: &Path| {
        let file = File::open(path)?;
        let size_bytes = file.metadata()?.len();
        io::Result::Ok(BackupFile { name: name.to_owned(), file, size_bytes })
    };
    let mut files = vec![opened(SNAPSHOT_NAME, snapshot)?];
    let snapshot = Snapshot::read(snapshot)?;
    for segment in &snapshot.segments {
        let path = history.lock().segment_path(&segment.name);
        let path = path.ok_or_else(|| io::Error::other("its history was just tidied up; try again"))?;
        files.push(opened(&segment.name, &path)?);
    }
    Ok((snapshot, files))
}
