//! Keeps the files of all versions on the voters when the voters change. A push copies a file to the voters of
//! that time, and other nodes fetch only what they load. Replacing nodes would otherwise lose the files of
//! versions that are idle or placed elsewhere.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};

use crate::artifacts::{ArtifactError, ArtifactStore};
use crate::consensus::{Consensus, RaftStatus};
use starling_domain::ArtifactDigest;

const COPY_TIME_MIN: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
const COPIES_AT_ONCE: usize = 4;
/// A stopping node gives up when most voters have not answered for this long.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(5 * 60);

/// Fetches the missing files whenever this node is one of a new set of voters. Returns when Raft has stopped.
pub(super) async fn fetch_while_voting(consensus: Consensus, artifacts: ArtifactStore) {
    let this_node = consensus.node_id();
    let mut status = consensus.watch_status();
    let mut synced_voters = vec![this_node];
    loop {
        let is_due = |status: &RaftStatus| {
            let is_current = status.has_quorum && status.applied_index >= status.committed_index;
            is_current && status.voters.contains(&this_node) && status.voters != synced_voters
        };
        let Ok(voters) = status.wait_for(is_due).await.map(|status| status.voters.clone()) else { return };
        let mut failed = 0;
        for (digest, size_bytes) in files(&consensus) {
            let fetched = artifacts.ensure_local(digest, size_bytes, copy_time(size_bytes)).await;
            failed += usize::from(fetched.is_err());
        }
        if failed == 0 {
            synced_voters = voters;
            continue;
        }
        tracing::warn!(failed, "this voter could not copy all model files; it will try again");
        let changed = async { status.wait_for(|status| status.voters != voters).await.is_ok() };
        let _ = tokio::time::timeout(RETRY_PAUSE, changed).await;
    }
}

/// Returns when a majority of the voters has every file that this node has.
pub(super) async fn copy_to_voters(
    consensus: &Consensus,
    artifacts: &ArtifactStore,
) -> Result<(), ArtifactError> {
    let local_files: Vec<_> =
        files(consensus).into_iter().filter(|(digest, _)| artifacts.path(*digest).is_some()).collect();
    let copy = |(digest, size_bytes): (ArtifactDigest, u64)| {
        artifacts.replicate_to_majority(digest, size_bytes, copy_time(size_bytes), UNRESPONSIVE_TIMEOUT)
    };
    futures::stream::iter(local_files).map(copy).buffer_unordered(COPIES_AT_ONCE).try_collect().await
}

/// The files of all versions, with their sizes.
pub(super) fn files(consensus: &Consensus) -> BTreeMap<ArtifactDigest, u64> {
    let state = consensus.applied().state;
    let versions = state.models.iter().flat_map(|model| model.versions.values());
    versions.map(|version| (version.digest, version.size_bytes)).collect()
}

pub(super) fn copy_time(size_bytes: u64) -> Duration {
    COPY_TIME_MIN + Duration::from_secs(size_bytes / BYTES_PER_SECOND_MIN)
}
