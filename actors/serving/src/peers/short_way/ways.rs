//! The direct connections of each core, one to each peer that the core has sent requests to. A connection is
//! opened in the background at the first request and kept until the peer leaves or cannot be reached.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use starling_domain::NodeId;
use starling_raft::peers::Peers;

use super::Over;
use super::asking::{Asking, Pending};
use crate::peers::forward::Forwarded;
use crate::placement::readiness_view::Holder;
use crate::scheduling::local::core;

/// Pause before a new attempt after a peer has refused or broken the connection.
const REDIAL_PAUSE: Duration = Duration::from_secs(1);

/// All connections of this node, by core. Each core uses only its own.
pub(crate) struct ShortWays {
    peers: Peers,
    cores: Box<[Mutex<HashMap<NodeId, Way>>]>,
}

enum Way {
    Opening,
    Open(Arc<Asking>),
    Closed { until: Instant },
}

impl ShortWays {
    /// Starts without connections. With 0 cores there never are any.
    pub(crate) fn new(peers: Peers, cores: usize) -> Self {
        Self { peers, cores: (0..cores).map(|_| Mutex::default()).collect() }
    }

    /// Sends a request to a peer. `None` if it has to use the ordinary channel.
    pub(crate) fn ask(
        self: &Arc<Self>,
        peer: &Holder,
        forwarded: Forwarded<'_>,
        remaining: Option<Duration>,
    ) -> Option<Pending> {
        // These connections are not encrypted.
        let core = core::here().filter(|_| self.peers.are_open())?;
        self.open_way(core, peer)?.ask(forwarded, remaining)
    }

    fn open_way(self: &Arc<Self>, core: usize, peer: &Holder) -> Option<Arc<Asking>> {
        let node_id = peer.node_id;
        let mut ways = lock(self.cores.get(core)?);
        match ways.get(&node_id) {
            Some(Way::Open(asking)) if !asking.is_over() => return Some(Arc::clone(asking)),
            // The task that keeps the connection will close it in a moment.
            Some(Way::Opening | Way::Open(_)) => return None,
            Some(Way::Closed { until }) if Instant::now() < *until => return None,
            Some(Way::Closed { .. }) | None => {}
        }
        ways.insert(node_id, Way::Opening);
        // The task runs on this core's own runtime and is aborted with it.
        tokio::spawn(Arc::clone(self).keep(core, peer.clone()));
        None
    }

    /// Opens a connection and runs it until it ends.
    async fn keep(self: Arc<Self>, core: usize, peer: Holder) {
        let (node_id, over) = (peer.node_id, self.open_and_run(core, &peer).await);
        tracing::debug!(peer = %node_id, %over, "requests are forwarded to it the ordinary way for now");
        let Some(ways) = self.cores.get(core) else { return };
        match peer.load.lost.is_cancelled() {
            false => lock(ways).insert(node_id, Way::Closed { until: Instant::now() + REDIAL_PAUSE }),
            true => lock(ways).remove(&node_id),
        };
    }

    async fn open_and_run(&self, core: usize, peer: &Holder) -> Over {
        let node_id = peer.node_id;
        let Some(address) = self.peers.address(node_id) else { return Over::Gone };
        let (asking, mut incoming) = match Asking::open(&address, self.peers.identity(), node_id).await {
            Ok(opened) => opened,
            Err(over) => return over,
        };
        if let Some(ways) = self.cores.get(core) {
            lock(ways).insert(node_id, Way::Open(Arc::clone(&asking)));
        }
        let over = tokio::select! {
            biased;
            over = asking.run(&mut incoming) => over,
            // A node that is dead, paused or behind a broken link does not close the connection.
            () = peer.load.lost.cancelled() => Over::Gone,
        };
        asking.end(&over);
        over
    }
}

/// Ignores poisoning: every update is a single insert, so a panic leaves the map consistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
