//! Periodic maintenance: deletes old telemetry events and unused artifacts, merges small history segments, and writes
//! checkpoints (saved states from which past states are rebuilt).

use std::io;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
use starling_disk::check_space;
use tokio::task::spawn_blocking;

use crate::artifacts::ArtifactStore;
use crate::consensus::state_machine::{Applied, SharedHistory};
use crate::log::checkpoints::Checkpoints;
use crate::log::history_transfer::blocking;
use crate::peers::Peers;
use crate::test_speedup::shortened;
use starling_domain::{LogIndex, WallTime};

const INTERVAL: Duration = Duration::from_secs(10 * 60);
const COMPACT_INTERVAL: Duration = Duration::from_mins(1);
const UNTRUSTED_CLOCK_PAUSE: Duration = Duration::from_secs(1);

/// Runs until it is aborted. Begins once all entries up to `own_log_end` (the end of the log at startup) are applied,
/// since an earlier state may lack model versions whose artifacts must be kept.
/// Logs a failure and tries again at the next interval.
pub(super) async fn run(
    applied: Applied,
    own_log_end: LogIndex,
    history: SharedHistory,
    artifacts: ArtifactStore,
    peers: Peers,
) {
    let mut newest = applied.watch();
    if newest.wait_for(|applied| applied.index >= own_log_end).await.is_err() {
        return;
    }

    let mut clock = tokio::time::interval(shortened(INTERVAL));
    loop {
        let state = newest.borrow_and_update().state.clone();
        artifacts.follow(&state.models);
        tokio::select! {
            changed = newest.changed() => if changed.is_err() { return },
            _ = clock.tick() => {
                // Nothing is deleted by its age unless most members agree with the clock of this node.
                let Some(now) = peers.trusted_time() else {
                    clock.reset_after(UNTRUSTED_CLOCK_PAUSE);
                    continue;
                };
                // A panic is logged, and does not prevent the next round.
                let cleaning = clean(now.min(state.cluster.wall_time), &history, &artifacts);
                let _ = AssertUnwindSafe(cleaning).catch_unwind().await;
            }
        }
    }
}

async fn clean(now: WallTime, history: &SharedHistory, artifacts: &ArtifactStore) {
    // A backup reads its files one after the other, and needs them all.
    if history.lock().is_pinned() {
        return;
    }
    let history = history.clone();
    match spawn_blocking(move || history.lock().expire(now)).await {
        Ok(Ok(removed)) if removed.is_empty() => {}
        Ok(Ok(removed)) => {
            tracing::info!(count = removed.len(), "removed history segments past their retention")
        }
        Ok(Err(error)) => tracing::warn!(%error, "old history segments could not be removed"),
        Err(error) => tracing::error!(%error, "removing old history segments panicked"),
    }
    match artifacts.collect_garbage().await {
        Ok(0) => {}
        Ok(removed) => tracing::info!(removed, "removed artifacts that no version refers to"),
        Err(error) => tracing::warn!(%error, "unused artifacts could not be removed"),
    }
}

/// Runs until it is aborted. It is a task of its own, because the first round on an old history takes long.
pub(super) async fn compact_history(
    applied: Applied,
    history: SharedHistory,
    checkpoints: Checkpoints,
    may_merge: bool,
) {
    loop {
        tokio::time::sleep(shortened(COMPACT_INTERVAL)).await;
        let mut keep_merging = may_merge;
        while keep_merging {
            let history = history.clone();
            keep_merging = blocking(move || merge_once(&history)).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "small history segments could not be merged");
                false
            });
        }
        let history = history.clone();
        let checkpoints = checkpoints.clone();
        let index = applied.state().index;
        if let Err(error) = blocking(move || Ok(checkpoints.extend(&history, index)?)).await {
            tracing::warn!(%error, "the checkpoints could not be extended");
        }
    }
}

/// Returns whether a merge was due. Blocks.
fn merge_once(history: &SharedHistory) -> io::Result<bool> {
    let Some(merge) = history.lock().next_merge() else { return Ok(false) };
    check_space(merge.folder(), merge.size_bytes())?.map_err(io::Error::other)?;
    let merged = merge.write()?;
    history.lock().adopt(merged).map(|()| true)
}
