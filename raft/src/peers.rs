//! Channels to the other nodes. Addresses come from gossip first and from the Raft log second. Each call names the
//! cluster, the caller and the addressee.

pub mod dial;
pub mod peer_gate;
pub mod peer_stream;
pub mod secret;
pub mod tls;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use crate::consensus::AppliedState;
use crate::gossip::LivePeers;
use crate::health::ClusterHealth;
use crate::health::clock::ClockReading;
use crate::health::links::Links;
use crate::peers::dial::dial;
use crate::peers::tls::PeerTls;
use starling_domain::{ClusterId, NodeId, WallTime};

/// Metadata key for the cluster of the caller.
pub const CLUSTER_ID_KEY: &str = "x-starling-cluster-id";
/// Metadata key for the id of the caller.
pub const FROM_KEY: &str = "x-starling-from";
/// Metadata key for the id of the node that is called.
pub const TO_KEY: &str = "x-starling-to";

/// Largest message between peers, needed for an append of many entries.
pub const PEER_MESSAGE_BYTES_MAX: usize = 32 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerIdentity {
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
}

/// Adds `x-starling-cluster-id`, `x-starling-from` and `x-starling-to` to calls.
#[derive(Clone)]
pub struct Stamp {
    cluster_id: MetadataValue<Ascii>,
    from: MetadataValue<Ascii>,
    to: MetadataValue<Ascii>,
}

impl tonic::service::Interceptor for Stamp {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        let metadata = request.metadata_mut();
        metadata.insert(CLUSTER_ID_KEY, self.cluster_id.clone());
        metadata.insert(FROM_KEY, self.from.clone());
        metadata.insert(TO_KEY, self.to.clone());
        Ok(request)
    }
}

/// A channel to one node, whose calls carry a [`Stamp`]. The generated clients accept it.
pub type PeerChannel = InterceptedService<Channel, Stamp>;

#[derive(Debug, Clone, thiserror::Error)]
#[error("node {node_id} cannot be called: {reason}")]
pub struct PeerUnavailable {
    pub node_id: NodeId,
    pub reason: String,
}

/// Each kind of traffic has its own connection, so that megabytes on one never delay a heartbeat on the
/// other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum ConnectionKind {
    /// Raft's appends, votes and heartbeats.
    Raft,
    /// Snapshots, artifacts, forwarded predictions.
    Bulk,
}

struct Cached {
    address: String,
    channel: Channel,
}

struct Inner {
    identity: PeerIdentity,
    tls: PeerTls,
    live: watch::Receiver<LivePeers>,
    applied: watch::Receiver<AppliedState>,
    /// Addresses from Raft's own membership. A new node may know no other addresses before it has applied an entry.
    raft_addresses: Mutex<HashMap<NodeId, String>>,
    channels: Mutex<HashMap<(NodeId, ConnectionKind), Cached>>,
    /// When each node last responded to a Raft call.
    contacts: Mutex<HashMap<NodeId, Instant>>,
    links: Mutex<Links>,
    health: watch::Sender<ClusterHealth>,
    agreed_time: Mutex<Option<ClockReading>>,
    /// A lower bound on the time for which each absent member has been unresponsive.
    absences: Mutex<BTreeMap<NodeId, Duration>>,
}

/// The channels to all other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    inner: Arc<Inner>,
}

impl Peers {
    /// `identity` is this node. `live` and `applied` name the other nodes.
    pub fn new(
        identity: PeerIdentity,
        tls: PeerTls,
        live: watch::Receiver<LivePeers>,
        applied: watch::Receiver<AppliedState>,
    ) -> Self {
        let inner = Inner {
            identity,
            tls,
            live,
            applied,
            raft_addresses: Mutex::default(),
            channels: Mutex::default(),
            contacts: Mutex::default(),
            links: Mutex::default(),
            agreed_time: Mutex::default(),
            absences: Mutex::default(),
            health: watch::Sender::new(ClusterHealth {
                healthy: [identity.node_id].into(),
                ..ClusterHealth::default()
            }),
        };
        Self { inner: Arc::new(inner) }
    }

    pub fn identity(&self) -> PeerIdentity {
        self.inner.identity
    }

    pub fn tls(&self) -> &PeerTls {
        &self.inner.tls
    }

    /// Returns a channel to a node. It connects in the background, and again when the address changes.
    pub fn channel(&self, node_id: NodeId) -> Result<PeerChannel, PeerUnavailable> {
        self.channel_on(node_id, ConnectionKind::Bulk)
    }

    /// Returns the channel that carries only Raft's small messages.
    pub(crate) fn raft_channel(&self, node_id: NodeId) -> Result<PeerChannel, PeerUnavailable> {
        self.channel_on(node_id, ConnectionKind::Raft)
    }

    /// The live nodes according to gossip, this node included.
    pub fn live(&self) -> watch::Receiver<LivePeers> {
        self.inner.live.clone()
    }

    /// The health of all members. Use this, and not [`Peers::live`], to decide which nodes get work or are waited
    /// for.
    pub fn health(&self) -> watch::Receiver<ClusterHealth> {
        self.inner.health.subscribe()
    }

    /// This node's time, if a majority of the members has confirmed it in the last seconds. Otherwise nothing may be
    /// deleted by its age.
    pub fn trusted_time(&self) -> Option<WallTime> {
        (*self.inner.agreed_time.lock())?.confirm_own()
    }

    /// For how long a member has been unresponsive. Time in which this node could not have reached it does
    /// not count.
    pub(crate) fn absence(&self, node_id: NodeId) -> Duration {
        self.inner.absences.lock().get(&node_id).copied().unwrap_or_default()
    }

    pub(crate) fn set_absences(&self, absences: BTreeMap<NodeId, Duration>) {
        *self.inner.absences.lock() = absences;
    }

    pub(crate) fn set_agreed_time(&self, time: Option<ClockReading>) {
        *self.inner.agreed_time.lock() = time;
    }

    pub(crate) fn set_health(&self, health: &ClusterHealth) {
        self.inner.health.send_if_modified(|known| std::mem::replace(known, health.clone()) != *health);
    }

    /// Records whether a call to a node has worked. A link that stays down is reported to the leader.
    pub fn record_link(&self, to: NodeId, is_up: bool) {
        self.links().record(to, is_up);
    }

    pub(crate) fn links(&self) -> MutexGuard<'_, Links> {
        self.inner.links.lock()
    }

    /// Drops the connections to nodes that were removed from the cluster.
    pub(crate) fn forget_removed(&self) {
        let state = Arc::clone(&self.inner.applied.borrow().state);
        // A removed node that still answers may be needed to commit the change of the voters.
        let is_gone =
            |node: NodeId| state.members.was_removed(node) && !self.inner.live.borrow().contains_key(&node);
        self.inner.channels.lock().retain(|(node, _), _| !is_gone(*node));
        self.inner.contacts.lock().retain(|node, _| !is_gone(*node));
    }

    /// The newest known peer address of a node.
    pub fn address(&self, node_id: NodeId) -> Option<String> {
        if let Some(peer) = self.inner.live.borrow().get(&node_id) {
            return Some(peer.addresses.peer.clone());
        }
        if let Some(member) = self.inner.applied.borrow().state.members.get(node_id) {
            return Some(member.addresses.peer.clone());
        }
        self.inner.raft_addresses.lock().get(&node_id).cloned()
    }

    /// Records a node's address from Raft's membership or from the response to a join. It is used only if no
    /// other source knows the node.
    pub(crate) fn learn_address(&self, node_id: NodeId, address: &str) {
        self.inner.raft_addresses.lock().insert(node_id, address.to_owned());
    }

    /// Drops the connections to a node because another node answers at its address. The next call looks the
    /// name up again.
    pub fn disconnect(&self, node_id: NodeId) {
        self.inner.channels.lock().retain(|(known, _), _| *known != node_id);
    }

    pub(crate) fn record_contact(&self, node_id: NodeId) {
        self.inner.contacts.lock().insert(node_id, Instant::now());
    }

    /// Whether a node has answered within `window`.
    pub(crate) fn was_reached_within(&self, node_id: NodeId, window: Duration) -> bool {
        self.inner.contacts.lock().get(&node_id).is_some_and(|at| at.elapsed() <= window)
    }

    fn channel_on(&self, node_id: NodeId, kind: ConnectionKind) -> Result<PeerChannel, PeerUnavailable> {
        let unavailable = |reason: String| PeerUnavailable { node_id, reason };
        let address = self
            .address(node_id)
            .ok_or_else(|| unavailable("neither gossip nor the log knows its address".to_owned()))?;
        let mut channels = self.inner.channels.lock();
        let known = channels.get(&(node_id, kind)).filter(|cached| cached.address == address);
        let channel = match known {
            Some(cached) => cached.channel.clone(),
            None => {
                let channel =
                    dial(&address, &self.inner.tls).map_err(|error| unavailable(error.to_string()))?;
                let cached = Cached { address, channel: channel.clone() };
                channels.insert((node_id, kind), cached);
                channel
            }
        };
        Ok(InterceptedService::new(channel, self.stamp(node_id)))
    }

    fn stamp(&self, to: NodeId) -> Stamp {
        let PeerIdentity { cluster_id, node_id } = self.inner.identity;
        Stamp {
            cluster_id: ascii(&cluster_id.to_string()),
            from: MetadataValue::from(node_id.get()),
            to: MetadataValue::from(to.get()),
        }
    }
}

fn ascii(text: &str) -> MetadataValue<Ascii> {
    // The text of a UUID is always a valid header value. The other side would refuse an empty one.
    MetadataValue::try_from(text).unwrap_or_else(|_| MetadataValue::from_static(""))
}

#[cfg(test)]
mod tests {
    use starling_proto::peer::ProbeRequest;
    use starling_proto::peer::membership_client::MembershipClient;
    use tokio::net::{TcpListener, TcpStream};
    use uuid::Uuid;

    use super::*;
    use starling_domain::LogIndex;

    /// Accepts the connection for a call to a node, and holds it open, like a node that keeps refusing calls.
    async fn dialled(peers: &Peers, node_id: NodeId, listener: &TcpListener) -> TcpStream {
        let mut client = MembershipClient::new(peers.channel(node_id).unwrap());
        tokio::spawn(async move { client.probe(ProbeRequest::default()).await });
        let accepted = tokio::time::timeout(Duration::from_secs(20), listener.accept()).await;
        accepted.expect("it must be dialled").unwrap().0
    }

    #[tokio::test]
    async fn a_node_at_whose_address_another_one_responds_is_dialled_again() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let identity = PeerIdentity { cluster_id: ClusterId::new(Uuid::nil()), node_id: NodeId::new(1000) };
        let nothing = AppliedState { index: LogIndex::new(0), state: Arc::default() };
        let live = watch::channel(LivePeers::new()).1;
        let applied = watch::channel(nothing).1;
        let peers = Peers::new(identity, PeerTls::default(), live, applied);
        let other = NodeId::new(1001);
        peers.learn_address(other, &listener.local_addr().unwrap().to_string());
        let first = dialled(&peers, other, &listener).await;
        peers.disconnect(other);
        let second = dialled(&peers, other, &listener).await;
        assert_ne!(first.peer_addr().unwrap(), second.peer_addr().unwrap());
    }
}
