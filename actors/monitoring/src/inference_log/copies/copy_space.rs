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

use starling_disk::{DiskFull, check_space, reserve_of};
use starling_domain::NodeId;
use starling_raft::test_speedup::shortened;

use super::{CopyReport, STAMP, STANDING};
use crate::inference_log::node_log::InferenceLogInner;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The copy of a running node is deleted if it has not been updated for this long, plus two intervals.
const UNUSED_AFTER: Duration = Duration::from_hours(24);

/// Selects the copies to delete, among those that can be fetched again from their nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Spare {
    /// Copies that have not been updated for [`UNUSED_AFTER`].
    Unused,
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
            // A copy has no stamp until its first transfer is complete.
            Spare::Unused if copy.join(STAMP).exists() => !self.is_recent(&copy.join(STAMP)),
            Spare::Unused => !self.is_recent(&copy),
            Spare::FromQueries => !self.is_standing(&copy),
            Spare::All => true,
        }
    }

    /// Whether this node keeps the copy up to date, as the custodian of its node.
    pub(super) fn is_standing(&self, copy: &Path) -> bool {
        self.is_recent(&copy.join(STANDING))
    }

    /// Whether the file exists, and was written within [`UNUSED_AFTER`].
    fn is_recent(&self, file: &Path) -> bool {
        let age_max = shortened(UNUSED_AFTER) + self.config.interval * 2;
        let written = file.metadata().and_then(|metadata| metadata.modified());
        written.is_ok_and(|written| written.elapsed().unwrap_or_default() < age_max)
    }

    /// Takes the locks only if there is a copy to delete, because a query may hold them for long.
    pub(super) async fn drop_unused_copies(&self) -> io::Result<()> {
        let kept = self.kept_copies()?;
        if self
            .all_stamps()?
            .into_keys()
            .any(|node| !kept.contains_key(&node) && self.is_spare(node, Spare::Unused))
        {
            let _transferring = self.transferring.lock().await;
            let _copying = self.copying.lock().await;
            self.drop_replaceable_copies(Spare::Unused).await?;
        }
        Ok(())
    }

    /// Runs until the node stops.
    pub(crate) async fn watch_free_space(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let state = self.consensus.applied().state;
            // Once the Raft log records a node's handover, that record protects its copy until the node starts again.
            self.custody.lock().retain(|node, _| state.members.handovers.stamp(*node).is_none());
            // The standing copy goes last, because it may be the only other copy of its rows.
            for spare in [Spare::FromQueries, Spare::All] {
                let is_short = matches!(check_space(&self.folder, reserve_of(&self.folder) / 2), Ok(Err(_)));
                if is_short && let Err(error) = self.drop_copies(spare).await {
                    tracing::warn!(%error, "the disk is nearly full, and spare copies of the inference log cannot be deleted");
                }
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
