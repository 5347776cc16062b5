//! Limits the disk space for copies of other nodes' tables, so that this node's own data has priority.
//!
//! The reserve is the amount of free disk space at which this node stops logging predictions. A copy is made only if
//! twice the reserve stays free, and is deleted when less than 1.5 times the reserve is free. The gap between the two
//! limits keeps a copy from being made and deleted over and over.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use starling_domain::NodeId;
use starling_raft::artifacts::{DiskFull, check_space, reserve_of};

use super::CopyReport;
use super::standing::is_standing;
use crate::inference_log::node_log::InferenceLogInner;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Selects the copies to delete, among those that can be fetched again from their nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Spare {
    /// All but the standing copies.
    FromQueries,
    All,
}

/// Checks the space for the rest of a transfer. The folder need not exist yet. `check_space` always keeps one reserve
/// free. A second one is added unless `is_own`, which means that the node is restoring its own tables.
pub(super) fn check_transfer(folder: &Path, bytes: u64, is_own: bool) -> io::Result<Result<(), DiskFull>> {
    let folder = folder.ancestors().find(|folder| folder.exists()).unwrap_or(folder);
    check_space(folder, bytes.saturating_add(if is_own { 0 } else { reserve_of(folder) }))
}

impl InferenceLogInner {
    pub(super) fn is_spare(&self, node: NodeId, spare: Spare) -> bool {
        let copy = self.copy_of(node);
        match spare {
            Spare::FromQueries => !is_standing(&copy),
            Spare::All => true,
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn watch_free_space(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let state = self.consensus.applied().state;
            // Once the Raft log records a node's handover, that record protects its copy until the node starts again.
            self.custody.lock().retain(|node, _| state.members.handovers.stamp(*node).is_none());
            let is_short = matches!(check_space(&self.folder, reserve_of(&self.folder) / 2), Ok(Err(_)));
            if is_short && let Err(error) = self.drop_copies(Spare::All).await {
                tracing::warn!(%error, "the disk is nearly full, and spare copies of the inference log cannot be deleted");
            }
        }
    }

    /// Returns a warning if copies were deleted during a query. Call it after the tables were read, because a deleted
    /// copy reads as an empty one.
    pub(crate) fn note_on_deleted_copies(&self, copied: &CopyReport) -> Option<String> {
        (self.deleted_copies.load(Ordering::SeqCst) != copied.deleted_before).then(|| {
            "rows of other nodes may be missing, because their copies were deleted meanwhile, for lack of disk space or by `forget`; try again, or ask another node".to_owned()
        })
    }
}
