//! Tracks whether this node knows everything that was committed when it started. Until then, a model that it
//! does not know may still exist.

use std::sync::Arc;
use std::time::Duration;

use starling_raft::consensus::Consensus;
use tokio::sync::watch;

use super::routing_feed::RoutingFeed;

/// Limits the delay if a leader dies while it is queried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// If a leader dies, the entry that it named may never arrive. After this time the next leader is asked.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Once a node has caught up, it always counts as caught up. If it later loses its quorum, it uses the state it has.
#[derive(Debug, Default)]
pub struct CatchUpState {
    caught_up: watch::Sender<bool>,
}

impl CatchUpState {
    /// Whether the routing table has all that was committed when this node started.
    pub fn is_caught_up(&self) -> bool {
        *self.caught_up.borrow()
    }

    /// Returns true once the node has caught up, or false after `timeout`.
    pub async fn wait(&self, timeout: Duration) -> bool {
        let mut caught_up = self.caught_up.subscribe();
        let ended = caught_up.wait_for(|caught_up| *caught_up);
        matches!(tokio::time::timeout(timeout, ended).await, Ok(Ok(_)))
    }

    /// Asks the leader for the end of the log, and waits until the table has reached it. Then idles forever.
    /// This node's own commit index cannot be used, because it dates from the last heartbeat before it stopped.
    pub async fn run(self: Arc<Self>, consensus: Consensus, routing: Arc<RoutingFeed>) {
        while let Err(reason) = catch_up(&consensus, &routing).await {
            tracing::debug!(%reason, "this node has not caught up with the cluster yet");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        self.caught_up.send_replace(true);
        std::future::pending().await
    }
}

async fn catch_up(consensus: &Consensus, routing: &RoutingFeed) -> Result<(), String> {
    let committed = consensus.read_index(REQUEST_TIMEOUT).await.map_err(|error| error.to_string())?;
    let reached = routing.wait_for(committed.get(), APPLY_TIMEOUT).await;
    reached.map_err(|behind| format!("{} of {committed} entries are applied", behind.applied_index))
}
