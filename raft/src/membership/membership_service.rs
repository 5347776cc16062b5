//! Serves the Membership service, through which nodes without a cluster meet, new nodes are admitted, and
//! gossip arrives.
//!
//! The service runs from the moment the node listens. Before the node belongs to a cluster, it answers Probe
//! and Grant. After [`MembershipService::enter`] it answers Join and Gossip too.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_proto::peer::membership_server::{Membership, MembershipServer};
use starling_proto::peer::{
    GossipPacket, GrantRequest, GrantResponse, JoinRequest, JoinResponse, ProbeRequest, ProbeResponse,
};
use tonic::codec::CompressionEncoding;
use tonic::{Request, Response, Status};

use super::bootstrap::{decision, update_identity};
use super::identity::{Candidacy, IdentityStore};
use crate::gossip::GossipInlet;
use crate::test_speedup::shortened;
use starling_domain::{ClusterId, NodeId, NodeUuid};

/// Largest message of this service. A gossip packet has at most 64 KiB.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
const FOREIGN_GOSSIP_REMEMBERED: Duration = Duration::from_mins(1);

/// Decides on the admission of new nodes. See [`super::admission`].
pub trait JoinPolicy: Send + Sync + 'static {
    /// Answers a request to join. `FAILED_PRECONDITION` is a final refusal. After any other error the node
    /// may ask again.
    fn admit(&self, request: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, Status>>;
}

/// The service. Clones are cheap and share one state.
#[derive(Clone)]
pub struct MembershipService {
    inner: Arc<Inner>,
}

struct Inner {
    identity: IdentityStore,
    joining_cluster: Option<ClusterId>,
    expect: Option<u32>,
    own_address: String,
    member: OnceLock<MemberParts>,
    /// The last cluster whose gossip was refused, and when.
    foreign_gossip: Mutex<Option<(ClusterId, Instant)>>,
}

/// The parts that exist only once the node belongs to a cluster.
struct MemberParts {
    cluster_id: ClusterId,
    node_id: NodeId,
    admission: Arc<dyn JoinPolicy>,
    gossip: GossipInlet,
}

impl MembershipService {
    /// Creates the service for a node that may not belong to a cluster yet. `joining_cluster` is the cluster id stored
    /// in the Raft log, `expect` is `--bootstrap-expect`, and `own_address` is the address that peers should dial.
    pub fn new(
        identity: IdentityStore,
        joining_cluster: Option<ClusterId>,
        expect: Option<u32>,
        own_address: String,
    ) -> Self {
        let inner = Inner {
            identity,
            joining_cluster,
            expect,
            own_address,
            member: OnceLock::new(),
            foreign_gossip: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Another cluster that has recently sent gossip to this node, mistaking it for a member.
    pub(crate) fn other_cluster(&self) -> Option<ClusterId> {
        let (cluster, at) = (*self.inner.foreign_gossip.lock())?;
        (at.elapsed() < shortened(FOREIGN_GOSSIP_REMEMBERED)).then_some(cluster)
    }

    /// Begins to answer Join and Gossip for this cluster. Must be called only once.
    pub fn enter(
        &self,
        cluster_id: ClusterId,
        node_id: NodeId,
        admission: Arc<dyn JoinPolicy>,
        gossip: GossipInlet,
    ) {
        let member = MemberParts { cluster_id, node_id, admission, gossip };
        if self.inner.member.set(member).is_err() {
            tracing::error!(%cluster_id, "a node entered a cluster twice; the first is kept");
        }
    }

    /// Returns the server for the peer port.
    pub fn server(&self) -> MembershipServer<Self> {
        MembershipServer::new(self.clone())
            .accept_compressed(CompressionEncoding::Gzip)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// The cluster this node belongs to, or is about to found or enter.
    fn cluster(&self) -> Option<ClusterId> {
        let identity = self.inner.identity.current();
        identity.cluster_id.or(identity.founding).or(self.inner.joining_cluster)
    }

    #[allow(clippy::result_large_err)]
    fn member(&self) -> Result<&MemberParts, Status> {
        self.inner.member.get().ok_or_else(|| {
            Status::unavailable("this node is starting and does not take part in a cluster yet; try again")
        })
    }
}

fn id_or_empty(cluster_id: Option<ClusterId>) -> String {
    cluster_id.map(|id| id.to_string()).unwrap_or_default()
}

#[tonic::async_trait]
impl Membership for MembershipService {
    async fn probe(&self, _request: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        let identity = self.inner.identity.current();
        Ok(Response::new(ProbeResponse {
            node_uuid: identity.node_uuid.to_string(),
            peer_address: self.inner.own_address.clone(),
            cluster_id: id_or_empty(self.cluster()),
            bootstrap_expect: self.inner.expect.unwrap_or(0),
            node_id: identity.node_id.map_or(0, NodeId::get),
            candidacy: identity.candidacy,
        }))
    }

    async fn grant(&self, request: Request<GrantRequest>) -> Result<Response<GrantResponse>, Status> {
        let GrantRequest { candidate_uuid, bootstrap_expect, candidacy } = request.into_inner();
        let node_uuid: NodeUuid = candidate_uuid
            .parse()
            .map_err(|error| Status::invalid_argument(format!("candidate_uuid: {error}")))?;
        let candidacy = Candidacy { node_uuid, number: candidacy };
        let own_expect = self.inner.expect;
        let joining_cluster = self.inner.joining_cluster;
        let granted = update_identity(&self.inner.identity, move |identity| {
            if let Some(cluster_id) = joining_cluster {
                return Err(format!("this node is on its way into cluster {cluster_id}"));
            }
            if node_uuid == identity.node_uuid {
                return Err("the candidate has this node's own UUID".to_owned());
            }
            decision::grant(identity, own_expect, candidacy, bootstrap_expect)
        })
        .await
        .map_err(|error| Status::internal(error.to_string()))?;
        let identity = self.inner.identity.current();
        Ok(Response::new(GrantResponse {
            granted: granted.is_ok(),
            granted_to: identity.granted.map(|held| held.node_uuid.to_string()).unwrap_or_default(),
            cluster_id: id_or_empty(self.cluster()),
            node_uuid: identity.node_uuid.to_string(),
            reason: granted.err().unwrap_or_default(),
        }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let member = self.member()?;
        let request = request.into_inner();
        if !request.cluster_id.is_empty() && request.cluster_id != member.cluster_id.to_string() {
            return Err(Status::failed_precondition(format!(
                "the node belongs to cluster {}, this is cluster {}; correct its --join, or start it with an empty data directory",
                request.cluster_id, member.cluster_id
            )));
        }
        member.admission.admit(request).await.map(Response::new)
    }

    async fn gossip(&self, request: Request<GossipPacket>) -> Result<Response<GossipPacket>, Status> {
        let member = self.member()?;
        let packet = request.into_inner();
        if packet.cluster_id != member.cluster_id.to_string() {
            if let Ok(uuid) = packet.cluster_id.parse() {
                *self.inner.foreign_gossip.lock() = Some((ClusterId::new(uuid), Instant::now()));
            }
            return Err(Status::failed_precondition(format!(
                "gossip of cluster '{}' came to node {} of cluster {}",
                packet.cluster_id, member.node_id, member.cluster_id
            )));
        }
        member.gossip.receive(packet)?;
        // The response of chitchat is sent as a separate packet.
        Ok(Response::new(GossipPacket::default()))
    }
}
