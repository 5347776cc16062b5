//! Opens all parts of the data directory. Each part may need the ones before it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::data_dir::{self, DataDirLock};
use super::{ClusterNodeConfig, StartError, full_disk};
use crate::artifacts::ArtifactStore;
use crate::consensus::state_machine::{Applied, SharedHistory, StateMachine};
use crate::log::history::{History, HistoryOptions};
use crate::log::log_store;
use crate::log::log_store::{LogStoreOptions, OpenError, OpenLog};
use crate::log::snapshots::SnapshotDir;
use crate::membership::identity::IdentityStore;

/// The opened parts of the data directory.
pub(super) struct Storage {
    pub(super) data_dir: DataDirLock,
    pub(super) identity: IdentityStore,
    pub(super) log: OpenLog,
    pub(super) history: SharedHistory,
    pub(super) snapshots: SnapshotDir,
    pub(super) state_machine: StateMachine,
    pub(super) applied: Applied,
    pub(super) artifacts: ArtifactStore,
}

impl Storage {
    /// Locks and opens all parts on a blocking thread.
    pub(super) async fn open(config: &ClusterNodeConfig, log: LogStoreOptions) -> Result<Self, StartError> {
        let dir = config.data_dir.clone();
        let max_artefact_bytes = config.max_artefact_bytes;
        let opened = spawn_blocking(move || Self::open_blocking(&dir, log, max_artefact_bytes)).await;
        opened.map_err(|panic| StartError::Other(panic.to_string()))?
    }

    fn open_blocking(dir: &Path, log: LogStoreOptions, max_artefact_bytes: u64) -> Result<Self, StartError> {
        let data_dir = data_dir::lock(dir)?;
        // Snapshots and artifacts are opened first. Both delete unfinished files, and the other parts may
        // need that space.
        let snapshots = SnapshotDir::open(&dir.join("snapshots")).map_err(|error| unusable(dir, error))?;
        let open_artifacts = || {
            ArtifactStore::open(dir, max_artefact_bytes)
                .map_err(|error| StartError::DataDir { path: dir.to_owned(), reason: error.to_string() })
        };
        full_disk::free_space_for_log(dir, &open_artifacts()?, &snapshots);
        let artifacts = open_artifacts()?;
        let identity = IdentityStore::open(dir)?;
        let log = log_store::open(&dir.join("log"), log).map_err(|error| log_unusable(dir, error))?;
        let history = History::open(dir.join("history"), HistoryOptions::default())
            .map_err(|error| unusable(dir, error))?;
        let history = Arc::new(Mutex::new(history));
        let (state_machine, applied) =
            StateMachine::open(snapshots.clone(), history.clone()).map_err(|error| unusable(dir, error))?;
        Ok(Self { data_dir, identity, log, history, snapshots, state_machine, applied, artifacts })
    }
}

fn unusable(dir: &Path, error: io::Error) -> StartError {
    StartError::DataDir { path: dir.to_owned(), reason: error.to_string() }
}

fn log_unusable(dir: &Path, error: OpenError) -> StartError {
    if error.fences_the_node() {
        return StartError::Fenced(error.to_string());
    }
    match error {
        OpenError::InUse { .. } => StartError::DataDirLocked { path: dir.to_owned() },
        other => StartError::DataDir { path: dir.to_owned(), reason: other.to_string() },
    }
}
