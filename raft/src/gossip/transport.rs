//! Sends chitchat's packets as calls of `Membership.Gossip`: each call carries one packet and the
//! cluster id. There is no separate socket.
//!
//! Gossip may lose packets, so nothing here waits or queues for long. A packet that cannot be sent at once is
//! dropped, and a call that takes too long is cancelled.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use starling_proto::peer::GossipPacket;
use starling_proto::peer::membership_client::MembershipClient;
use tokio::sync::{OwnedMutexGuard, Semaphore, mpsc};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

use super::admission::Admission;
use crate::peers::dial::dial;
use crate::peers::tls::PeerTls;
use starling_domain::ClusterId;

/// chitchat's packets have at most 65,507 bytes.
const PACKET_BYTES_MAX: usize = 66_000;
const SEND_DEADLINE: Duration = Duration::from_secs(2);
const IN_FLIGHT_MAX: usize = 64;
const IN_FLIGHT_PER_PEER_MAX: usize = 2;
const INBOX_PACKETS: usize = 256;
const CHANNELS_MAX: usize = 256;
/// Shorter packets gain too little from gzip.
const COMPRESSED_FROM_BYTES: usize = 256;

/// The handle through which the Membership service delivers packets from other nodes. Cheap to clone.
#[derive(Clone)]
pub struct GossipInlet {
    inbox: mpsc::Sender<(SocketAddr, Bytes)>,
}

impl GossipInlet {
    /// Accepts a packet without waiting. Refuses it if too many are queued.
    #[allow(clippy::result_large_err)]
    pub fn receive(&self, packet: GossipPacket) -> Result<(), Status> {
        let from: SocketAddr = packet.from.parse().map_err(|_| {
            Status::invalid_argument(format!("'{}' is not the address of a gossiping node", packet.from))
        })?;
        if packet.payload.len() > PACKET_BYTES_MAX {
            return Err(Status::invalid_argument(format!(
                "a gossip packet of {} bytes is longer than {PACKET_BYTES_MAX}",
                packet.payload.len()
            )));
        }
        self.inbox.try_send((from, packet.payload)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => {
                Status::resource_exhausted("more gossip comes in than this node can read")
            }
            mpsc::error::TrySendError::Closed(_) => Status::unavailable("this node has stopped gossiping"),
        })
    }
}

type Inbox = mpsc::Receiver<(SocketAddr, Bytes)>;

/// The transport for chitchat, which may open it again after it was closed.
pub(super) struct PeerTransport {
    cluster_id: ClusterId,
    tls: PeerTls,
    inbox: Arc<tokio::sync::Mutex<Inbox>>,
    /// See [`Admission::left_out`].
    pub(super) left_out: Arc<AtomicUsize>,
}

impl PeerTransport {
    pub(super) fn new(cluster_id: ClusterId, tls: PeerTls) -> (Self, GossipInlet) {
        let (sender, receiver) = mpsc::channel(INBOX_PACKETS);
        let inbox = Arc::new(tokio::sync::Mutex::new(receiver));
        let transport = Self { cluster_id, tls, inbox, left_out: Arc::default() };
        (transport, GossipInlet { inbox: sender })
    }
}

#[async_trait]
impl Transport for PeerTransport {
    async fn open(&self, own_address: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let inbox = Arc::clone(&self.inbox).lock_owned().await;
        Ok(Box::new(PeerSocket {
            cluster_id: self.cluster_id.to_string(),
            own_address: own_address.to_string(),
            tls: self.tls.clone(),
            inbox,
            admission: Admission::default(),
            left_out: Arc::clone(&self.left_out),
            peers: HashMap::new(),
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            calls: JoinSet::new(),
        }))
    }
}

struct PeerSocket {
    cluster_id: String,
    own_address: String,
    tls: PeerTls,
    inbox: OwnedMutexGuard<Inbox>,
    admission: Admission,
    left_out: Arc<AtomicUsize>,
    peers: HashMap<SocketAddr, Peer>,
    in_flight: Arc<Semaphore>,
    /// The calls end when the socket is dropped.
    calls: JoinSet<()>,
}

struct Peer {
    client: MembershipClient<Channel>,
    in_flight: Arc<Semaphore>,
    last_used: Instant,
}

impl PeerSocket {
    fn peer(&mut self, to: SocketAddr) -> anyhow::Result<&mut Peer> {
        if self.peers.len() >= CHANNELS_MAX && !self.peers.contains_key(&to) {
            let oldest = self.peers.iter().min_by_key(|(_, peer)| peer.last_used).map(|(to, _)| *to);
            oldest.map(|oldest| self.peers.remove(&oldest));
        }
        match self.peers.entry(to) {
            std::collections::hash_map::Entry::Occupied(entry) => Ok(entry.into_mut()),
            std::collections::hash_map::Entry::Vacant(entry) => {
                let client = MembershipClient::new(dial(&to.to_string(), &self.tls)?);
                let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_PER_PEER_MAX));
                Ok(entry.insert(Peer { client, in_flight, last_used: Instant::now() }))
            }
        }
    }
}

#[async_trait]
impl Socket for PeerSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        // Discard the calls that have finished.
        while self.calls.try_join_next().is_some() {}
        let packet = GossipPacket {
            from: self.own_address.clone(),
            payload: message.serialize_to_vec().into(),
            cluster_id: self.cluster_id.clone(),
        };
        self.admission.sent(&packet.payload, Instant::now());
        self.left_out.store(self.admission.left_out(), Ordering::Relaxed);
        let is_compressed = packet.payload.len() >= COMPRESSED_FROM_BYTES;
        let all = self.in_flight.clone();
        let peer = self.peer(to)?;
        peer.last_used = Instant::now();
        let permits = (all.try_acquire_owned(), peer.in_flight.clone().try_acquire_owned());
        let (Ok(global_permit), Ok(peer_permit)) = permits else {
            tracing::debug!(%to, "gossip packet dropped: earlier ones are still on their way");
            return Ok(());
        };

        let mut client = peer.client.clone();
        if is_compressed {
            client = client.send_compressed(CompressionEncoding::Gzip);
        }

        self.calls.spawn(async move {
            match tokio::time::timeout(SEND_DEADLINE, client.gossip(packet)).await {
                Ok(Ok(_)) => {}
                Ok(Err(status)) => tracing::debug!(%to, %status, "gossip packet not delivered"),
                Err(_) => tracing::debug!(%to, "gossip packet not delivered in time"),
            }
            drop((global_permit, peer_permit));
        });
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let Some((from, payload)) = self.inbox.recv().await else {
                anyhow::bail!("the channel for incoming gossip is closed");
            };
            match decode(&mut self.admission, from, &payload) {
                Some(message) => return Ok((from, message)),
                None => tracing::warn!(%from, bytes = payload.len(), "unreadable gossip packet dropped"),
            }
        }
    }
}

/// Returns `None` if the payload is no valid packet. Bytes that anybody can send must not end this node, even
/// if chitchat's decoder panics.
fn decode(admission: &mut Admission, from: SocketAddr, payload: &[u8]) -> Option<ChitchatMessage> {
    let read =
        || ChitchatMessage::deserialize(&mut &admission.filter(from, payload, Instant::now())?[..]).ok();
    catch_unwind(AssertUnwindSafe(read)).ok().flatten()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use uuid::Uuid;

    use super::*;

    fn decode(payload: &[u8]) -> Option<ChitchatMessage> {
        super::decode(&mut Admission::default(), ([127, 0, 0, 1], 2).into(), payload)
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_packet_or_nothing(payload in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = decode(&payload);
        }
    }

    #[test]
    fn a_packet_survives_the_way_over_the_wire() {
        let bytes = ChitchatMessage::BadCluster.serialize_to_vec();
        assert_eq!(decode(&bytes), Some(ChitchatMessage::BadCluster));
        assert_eq!(decode(&bytes[..bytes.len() - 1]), None);
    }

    #[tokio::test]
    async fn packets_that_are_too_long_too_many_or_from_nowhere_are_refused() {
        let (_transport, inlet) = PeerTransport::new(ClusterId::new(Uuid::from_u128(1)), PeerTls::default());
        let packet = |from: &str, bytes: usize| GossipPacket {
            from: from.to_owned(),
            payload: vec![0; bytes].into(),
            cluster_id: String::new(),
        };
        let code = |result: Result<(), Status>| result.unwrap_err().code();
        assert_eq!(code(inlet.receive(packet("nowhere", 1))), tonic::Code::InvalidArgument);
        assert_eq!(
            code(inlet.receive(packet("127.0.0.1:2", PACKET_BYTES_MAX + 1))),
            tonic::Code::InvalidArgument
        );
        for _ in 0..INBOX_PACKETS {
            inlet.receive(packet("127.0.0.1:2", 1)).unwrap();
        }
        assert_eq!(code(inlet.receive(packet("127.0.0.1:2", 1))), tonic::Code::ResourceExhausted);
    }
}
