//! Deletes old telemetry, and artifacts to which no version refers, at intervals.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
use tokio::task::spawn_blocking;

use crate::artifacts::ArtifactStore;
use crate::consensus::state_machine::{Applied, SharedHistory};
use crate::peers::Peers;
use crate::test_speedup::shortened;
use starling_domain::{LogIndex, WallTime};

const INTERVAL: Duration = Duration::from_secs(10 * 60);
const UNTRUSTED_CLOCK_PAUSE: Duration = Duration::from_secs(1);

/// Runs until it is aborted. Begins once all entries up to `own_log_end` are applied, since an earlier state
/// may lack versions that are needed. Logs a failure and tries again at the next interval.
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
                let Some(now) = peers.trusted_time() else {
                    clock.reset_after(UNTRUSTED_CLOCK_PAUSE);
                    continue;
                };
                // The panic is logged, and the next round begins afresh.
                let cleaning = clean(now.min(state.cluster.wall_time), &history, &artifacts);
                let _ = AssertUnwindSafe(cleaning).catch_unwind().await;
            }
        }
    }
}

async fn clean(now: WallTime, history: &SharedHistory, artifacts: &ArtifactStore) {
    let history = history.clone();
    match spawn_blocking(move || history.lock().expire(now)).await {
        Ok(Ok(removed)) if removed.is_empty() => {}
        Ok(Ok(removed)) => tracing::info!(?removed, "removed history segments past their retention"),
        Ok(Err(error)) => tracing::warn!(%error, "old history segments could not be removed"),
        Err(error) => tracing::error!(%error, "removing old history segments panicked"),
    }
    match artifacts.collect_garbage().await {
        Ok(0) => {}
        Ok(removed) => tracing::info!(removed, "removed artefacts that no version refers to"),
        Err(error) => tracing::warn!(%error, "unused artefacts could not be removed"),
    }
}
