//! Sends the leader's heartbeats. openraft's own timer would also limit the round trip between nodes to one
//! heartbeat interval.

use tokio::time::{MissedTickBehavior, interval};

use super::Consensus;

/// Triggers a heartbeat at every interval while this node leads. Returns when Raft has stopped.
pub(crate) async fn send(consensus: Consensus) {
    let mut status = consensus.watch_status();
    let mut clock = interval(consensus.core().timing.heartbeat_interval);
    clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while status.wait_for(|status| status.is_leader).await.is_ok() {
        clock.tick().await;
        if consensus.raft().trigger().heartbeat().await.is_err() {
            return;
        }
    }
}
