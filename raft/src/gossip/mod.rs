//! Finds out which nodes are alive, by chitchat over the peer connections. The result is only a hint and
//! never decides a vote.

mod admission;
mod live;
#[cfg(test)]
mod nodes_tests;
mod own_address;
mod session;
mod transport;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::own_address::{HostNetwork, System};
use self::session::{GossipSession, SessionIdentity};
pub use self::transport::GossipInlet;
use self::transport::PeerTransport;
use crate::peers::tls::PeerTls;
use starling_domain::{Addresses, ClusterId, NodeId, NodeUuid};

/// Supported cluster size. A gossip packet can list each of this many nodes three times (a restart adds an entry).
pub const RUNNING_NODES_DESIGNED_FOR: usize = 256;

/// The gossip about one live member.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LivePeer {
    /// Its current addresses. After a restart on other ports they are newer than those in the Raft log.
    pub addresses: Addresses,
    /// Index up to which it has applied the log; up to a second old.
    pub applied_index: u64,
    /// Its number of requests in flight; up to a second old.
    pub load: u32,
    /// Whether it answers requests.
    pub ready: bool,
}

/// All members that this node believes alive, itself included.
pub type LivePeers = BTreeMap<NodeId, LivePeer>;

/// Returns the peer addresses of all other members, as `host:port`.
pub type MemberAddresses = Arc<dyn Fn() -> Vec<String> + Send + Sync>;

#[derive(Clone)]
pub struct GossipConfig {
    /// Packets of other clusters are refused.
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
    /// Distinguishes two processes that claim the same id.
    pub node_uuid: NodeUuid,
    /// Higher than at every earlier start of this node.
    pub generation: u64,
    /// Addresses that other nodes should dial.
    pub addresses: Addresses,
    /// `--join` and the members' addresses at the start, as `host:port`.
    pub seeds: Vec<String>,
    /// Current addresses of the other members, according to the log.
    pub members: MemberAddresses,
    /// Time between two rounds of gossip.
    pub interval: Duration,
    /// Keys for the connections to peers.
    pub tls: PeerTls,
}

/// The changing values that this node gossips about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Vitals {
    applied_index: u64,
    load: u32,
    ready: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GossipEnd {
    Failed(String),
    /// Another process runs under this node's identity.
    Usurped(String),
}

/// Running gossip. Dropping it stops it.
pub struct Gossip {
    inlet: GossipInlet,
    live: watch::Receiver<LivePeers>,
    left_out: Arc<AtomicUsize>,
    vitals: watch::Sender<Vitals>,
    fatal: watch::Receiver<Option<GossipEnd>>,
    task: JoinHandle<()>,
}

impl Gossip {
    /// Starts to gossip in the background, as soon as DNS knows the address of this node.
    pub fn start(config: GossipConfig) -> Self {
        Self::start_among(Arc::new(System), config)
    }

    fn start_among(network: Arc<dyn HostNetwork>, config: GossipConfig) -> Self {
        let (transport, inlet) = PeerTransport::new(config.cluster_id, config.tls.clone());
        let left_out = Arc::clone(&transport.left_out);
        let (vitals, vitals_seen) = watch::channel(Vitals::default());
        let own = LivePeer { addresses: config.addresses.clone(), ..LivePeer::default() };
        let (live_tx, live) = watch::channel(LivePeers::from([(config.node_id, own)]));
        let (fatal_tx, fatal) = watch::channel(None);
        let task = tokio::spawn(async move {
            let reason = run(&config, &transport, &network, &vitals_seen, &live_tx).await;
            fatal_tx.send_replace(Some(reason));
        });
        Self { inlet, live, left_out, vitals, fatal, task }
    }

    /// The handle through which packets from other nodes are delivered to gossip.
    pub fn inlet(&self) -> GossipInlet {
        self.inlet.clone()
    }

    /// The live members, with this node from the start.
    pub fn live(&self) -> watch::Receiver<LivePeers> {
        self.live.clone()
    }

    /// Number of running nodes that this node does not track, because the list of nodes in its packets is full.
    pub fn left_out(&self) -> usize {
        self.left_out.load(Ordering::Relaxed)
    }

    /// Publishes this node's values. Cheap; other nodes receive them within about a second.
    pub fn publish(&self, applied_index: u64, load: u32, ready: bool) {
        self.vitals.send_replace(Vitals { applied_index, load, ready });
    }

    /// Resolves with the reason when gossip has ended by itself, or when another process runs under this
    /// node's identity. The process must then end.
    pub async fn fatal(&self) -> GossipEnd {
        let ended = match self.fatal.clone().wait_for(Option::is_some).await {
            Ok(end) => end.clone(),
            Err(_) => None,
        };
        ended.unwrap_or_else(|| GossipEnd::Failed("gossip has panicked".to_owned()))
    }

    /// Stops gossip. Other nodes notice the missing heartbeats.
    pub async fn stop(mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
    }
}

impl Drop for Gossip {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Gossips until it cannot continue, and returns the reason. If the address of this node changes, gossip
/// starts again as after a restart, because other nodes identify it by its address.
async fn run(
    config: &GossipConfig,
    transport: &PeerTransport,
    network: &Arc<dyn HostNetwork>,
    vitals: &watch::Receiver<Vitals>,
    live: &watch::Sender<LivePeers>,
) -> GossipEnd {
    let name = &config.addresses.peer;
    let mut own_address = own_address::next(&**network, name, None).await;
    let mut generation = config.generation;
    loop {
        let identity = SessionIdentity { own_address, generation };
        let session =
            GossipSession::start(config, identity, transport, network, vitals.clone(), live.clone()).await;
        let mut session = match session {
            Ok(session) => session,
            Err(error) => return GossipEnd::Failed(format!("gossip cannot start: {error:#}")),
        };
        tokio::select! {
            reason = session.fatal() => return reason,
            next = own_address::next(&**network, name, Some(own_address)) => {
                tracing::info!(before = %own_address, now = %next, "other nodes find this one at another address");
                own_address = next;
                generation += 1;
            }
        }
    }
}
