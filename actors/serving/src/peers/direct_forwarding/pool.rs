//! The direct connections of each core, one to each peer that the core has sent requests to. A connection is opened in
//! the background at the first request and kept until the peer leaves or cannot be reached. A direct connection
//! forwards requests without gRPC.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_domain::NodeId;
use starling_raft::peers::Peers;

use super::CloseReason;
use super::client::{DirectClient, PendingCall};
use crate::peers::forward::Forwarded;
use crate::placement::readiness_view::Replica;
use crate::scheduling::local::core;

/// Pause before a new attempt after a peer has refused or broken the connection.
const REDIAL_PAUSE: Duration = Duration::from_secs(1);

/// All connections of this node, by core. Each core uses only its own.
pub(crate) struct DirectPool {
    peers: Peers,
    cores: Box<[Mutex<HashMap<NodeId, PoolSlot>>]>,
}

enum PoolSlot {
    Opening,
    Open(Arc<DirectClient>),
    Closed { until: Instant },
}

impl DirectPool {
    /// Starts without connections. With 0 cores there never are any.
    pub(crate) fn new(peers: Peers, cores: usize) -> Self {
        Self { peers, cores: (0..cores).map(|_| Mutex::default()).collect() }
    }

    /// Sends a request to a peer. `None` if it has to use the ordinary channel.
    pub(crate) fn request(
        self: &Arc<Self>,
        peer: &Replica,
        forwarded: Forwarded<'_>,
        remaining: Option<Duration>,
    ) -> Option<PendingCall> {
        self.open_client(core::current()?, peer)?.request(forwarded, remaining)
    }

    fn open_client(self: &Arc<Self>, core: usize, peer: &Replica) -> Option<Arc<DirectClient>> {
        let node_id = peer.node_id;
        let mut slots = self.cores.get(core)?.lock();
        match slots.get(&node_id) {
            Some(PoolSlot::Open(client)) if !client.is_closed() => return Some(Arc::clone(client)),
            // The connection is still opening, or has just closed. In both cases its task will update the slot.
            Some(PoolSlot::Opening | PoolSlot::Open(_)) => return None,
            Some(PoolSlot::Closed { until }) if Instant::now() < *until => return None,
            Some(PoolSlot::Closed { .. }) | None => {}
        }
        slots.insert(node_id, PoolSlot::Opening);
        // The task runs on this core's own runtime and is aborted with it.
        tokio::spawn(Arc::clone(self).keep(core, peer.clone()));
        None
    }

    /// Opens a connection and runs it until it ends.
    async fn keep(self: Arc<Self>, core: usize, peer: Replica) {
        let node_id = peer.node_id;
        let close_reason = self.open_and_run(core, &peer).await;
        tracing::debug!(peer = %node_id, over = %close_reason, "requests are forwarded to this peer over gRPC for now");
        let Some(slots) = self.cores.get(core) else { return };
        if peer.load.lost.is_cancelled() {
            slots.lock().remove(&node_id)
        } else {
            slots.lock().insert(node_id, PoolSlot::Closed { until: Instant::now() + REDIAL_PAUSE })
        };
    }

    async fn open_and_run(&self, core: usize, peer: &Replica) -> CloseReason {
        let node_id = peer.node_id;
        let Some(address) = self.peers.address(node_id) else { return CloseReason::Gone };
        let (client, mut connection) =
            match DirectClient::open(&address, self.peers.tls(), self.peers.identity(), node_id).await {
                Ok(opened) => opened,
                Err(reason) => return reason,
            };
        if let Some(slots) = self.cores.get(core) {
            slots.lock().insert(node_id, PoolSlot::Open(Arc::clone(&client)));
        }
        let reason = tokio::select! {
            biased;
            reason = client.run(&mut connection) => reason,
            // A node that is dead, paused or behind a broken link does not close the connection.
            () = peer.load.lost.cancelled() => CloseReason::Gone,
        };
        client.end(&reason);
        reason
    }
}
