//! Tests nodes that gossip over real servers.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_proto::peer::membership_client::MembershipClient;
use starling_proto::peer::{GossipPacket, JoinRequest, JoinResponse};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Code, Status};
use uuid::Uuid;

use super::*;
use crate::membership::identity::IdentityStore;
use crate::membership::membership_service::{JoinPolicy, MembershipService};
use crate::peers::dial::dial;
use crate::peers::tls::PeerTls;

const INTERVAL: Duration = Duration::from_millis(100);

/// Refuses every request to join.
struct NoAdmission;

impl JoinPolicy for NoAdmission {
    fn admit(&self, _request: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, Status>> {
        async { Err(Status::unavailable("not in this test")) }.boxed()
    }
}

struct Node {
    gossip: Gossip,
    address: String,
    server: JoinHandle<()>,
    _dir: tempfile::TempDir,
}

fn cluster(number: u128) -> ClusterId {
    ClusterId::new(Uuid::from_u128(number))
}

async fn start(node_id: u64, generation: u64, seeds: &[&str]) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    start_on(listener, address, Arc::new(System), node_id, generation, seeds).await
}

async fn start_on(
    listener: TcpListener,
    address: String,
    surroundings: Arc<dyn HostNetwork>,
    node_id: u64,
    generation: u64,
    seeds: &[&str],
) -> Node {
    start_as(config(node_id, generation, address, seeds), listener, surroundings).await
}

fn config(node_id: u64, generation: u64, address: String, seeds: &[&str]) -> GossipConfig {
    GossipConfig {
        cluster_id: cluster(1),
        node_id: NodeId::new(node_id),
        node_uuid: NodeUuid::new(Uuid::from_u128(u128::from(node_id))),
        generation,
        addresses: Addresses { peer: address, grpc: format!("g{node_id}"), ..Addresses::default() },
        seeds: seeds.iter().map(|seed| (*seed).to_owned()).collect(),
        members: Arc::new(Vec::new),
        interval: INTERVAL,
        tls: PeerTls::default(),
    }
}

async fn start_as(config: GossipConfig, listener: TcpListener, surroundings: Arc<dyn HostNetwork>) -> Node {
    let dir = tempfile::tempdir().unwrap();
    let address = config.addresses.peer.clone();
    let node_id = config.node_id;
    let gossip = Gossip::start_among(surroundings, config);
    let identity = IdentityStore::open(dir.path()).unwrap();
    let service = MembershipService::new(identity, None, None, address.clone());
    service.enter(cluster(1), node_id, Arc::new(NoAdmission), gossip.inlet());
    let router = Server::builder().add_service(service.server());
    let server = tokio::spawn(async move {
        router.serve_with_incoming(TcpListenerStream::new(listener)).await.unwrap();
    });
    Node { gossip, address, server, _dir: dir }
}

/// Resolves one name, for a machine that has only 127.0.0.1.
struct Dns {
    leads_to: Mutex<SocketAddr>,
    requests: watch::Sender<u32>,
}

impl Dns {
    /// Still returns the address that the node had before its restart.
    fn that_is_late(port: u16) -> Arc<Self> {
        Arc::new(Self { leads_to: Mutex::new(([127, 0, 0, 9], port).into()), requests: watch::channel(0).0 })
    }

    /// Returns the new address from now on. Waits for another lookup first, so that the old address was used.
    async fn learns_the_new_address(&self) {
        let before = *self.requests.borrow();
        self.requests.subscribe().wait_for(|requests| *requests > before + 1).await.unwrap();
        self.leads_to.lock().set_ip([127, 0, 0, 1].into());
    }
}

#[async_trait]
impl HostNetwork for Dns {
    async fn look_up(&self, _name: &str) -> io::Result<Vec<SocketAddr>> {
        self.requests.send_modify(|requests| *requests += 1);
        Ok(vec![*self.leads_to.lock()])
    }

    fn has(&self, address: IpAddr) -> bool {
        address == IpAddr::from([127, 0, 0, 1])
    }
}

impl Node {
    async fn sees(&self, what: impl FnMut(&LivePeers) -> bool) {
        let mut live = self.gossip.live();
        let seen = timeout(Duration::from_secs(30), live.wait_for(what)).await.is_ok();
        if !seen {
            panic!("{} sees {:?}", self.address, live.borrow().clone());
        }
    }

    async fn stop(self) {
        self.gossip.stop().await;
        self.server.abort();
    }
}

fn are(ids: &'static [u64]) -> impl FnMut(&LivePeers) -> bool {
    move |live| live.keys().map(|node| node.get()).eq(ids.iter().copied())
}

#[tokio::test]
async fn nodes_that_know_one_seed_find_all_others_and_receive_their_status() {
    let first = start(1000, 1, &[]).await;
    let second = start(1001, 1, &[&first.address]).await;
    let third = start(1002, 1, &[&first.address]).await;
    for node in [&first, &second, &third] {
        node.sees(are(&[1000, 1001, 1002])).await;
    }
    third.gossip.publish(77, 5, true);
    let peer = third.address.clone();
    first
        .sees(move |live| {
            live[&NodeId::new(1002)]
                == LivePeer {
                    addresses: Addresses {
                        peer: peer.clone(),
                        grpc: "g1002".to_owned(),
                        ..Addresses::default()
                    },
                    applied_index: 77,
                    load: 5,
                    ready: true,
                }
        })
        .await;
    for node in [first, second, third] {
        node.stop().await;
    }
}

#[tokio::test]
async fn a_node_that_stops_is_missed_and_found_again_at_another_address() {
    let first = start(1000, 1, &[]).await;
    let second = start(1001, 1, &[&first.address]).await;
    first.sees(are(&[1000, 1001])).await;
    second.stop().await;
    first.sees(are(&[1000])).await;

    let returned = start(1001, 2, &[&first.address]).await;
    let peer = returned.address.clone();
    first
        .sees(move |live| live.get(&NodeId::new(1001)).is_some_and(|found| found.addresses.peer == peer))
        .await;
    first.stop().await;
    returned.stop().await;
}

#[tokio::test]
async fn a_member_without_seeds_finds_the_others_at_their_addresses_in_the_log() {
    let first = start(1000, 1, &[]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut moved = config(1001, 2, listener.local_addr().unwrap().to_string(), &[]);
    let by_the_log = vec![first.address.clone()];
    moved.members = Arc::new(move || by_the_log.clone());
    let moved = start_as(moved, listener, Arc::new(System)).await;
    for node in [&first, &moved] {
        node.sees(are(&[1000, 1001])).await;
    }
    first.stop().await;
    moved.stop().await;
}

#[tokio::test]
async fn a_node_whose_name_resolves_to_its_old_address_is_found_once_dns_is_updated() {
    let first = start(1000, 1, &[]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let dns = Dns::that_is_late(port);
    let name = format!("starling-1.starling-peers:{port}");
    let second = start_on(listener, name, dns.clone(), 1001, 1, &[&first.address]).await;
    dns.learns_the_new_address().await;
    for node in [&first, &second] {
        node.sees(are(&[1000, 1001])).await;
    }
    first.stop().await;
    second.stop().await;
}

#[tokio::test]
async fn a_node_that_is_known_only_by_name_is_found_once_dns_is_updated() {
    let returned = start(1000, 1, &[]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let dns = Dns::that_is_late(returned.address.parse::<SocketAddr>().unwrap().port());
    let seeds = ["starling-0.starling-peers:8003"];
    let second = start_on(listener, address, dns.clone(), 1001, 1, &seeds).await;
    dns.learns_the_new_address().await;
    for node in [&returned, &second] {
        node.sees(are(&[1000, 1001])).await;
    }
    returned.stop().await;
    second.stop().await;
}

#[tokio::test]
async fn two_processes_under_one_identity_do_not_both_go_on() {
    let original = start(1000, 5, &[]).await;
    let copy = start(1000, 6, &[&original.address]).await;
    let reason = timeout(Duration::from_secs(30), original.gossip.fatal()).await.unwrap();
    let GossipEnd::Usurped(reason) = reason else { panic!("{reason:?}") };
    assert!(reason.contains("from a copy of this node's data directory"), "{reason}");
    copy.stop().await;
    original.stop().await;
}

#[tokio::test]
async fn a_packet_of_another_cluster_is_refused_and_garbage_changes_nothing() {
    let node = start(1000, 1, &[]).await;
    let mut client = MembershipClient::new(dial(&node.address, &PeerTls::default()).unwrap());
    let packet = |cluster_id: ClusterId| GossipPacket {
        from: "127.0.0.1:9".to_owned(),
        payload: b"garbage".to_vec().into(),
        cluster_id: cluster_id.to_string(),
    };
    let refusal = client.gossip(packet(cluster(2))).await.unwrap_err();
    assert_eq!(refusal.code(), Code::FailedPrecondition);
    assert!(refusal.message().contains("came to node 1000"), "{refusal}");

    for _ in 0..50 {
        client.gossip(packet(cluster(1))).await.unwrap();
    }
    let second = start(1001, 1, &[&node.address]).await;
    node.sees(are(&[1000, 1001])).await;
    node.stop().await;
    second.stop().await;
}

#[tokio::test]
async fn thousands_of_identities_end_no_node_and_cost_it_no_peer() {
    let first = start(1000, 1, &[]).await;
    let second = start(1001, 1, &[&first.address]).await;
    first.sees(are(&[1000, 1001])).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = silent.local_addr().unwrap();
    let cluster_id = cluster(1).to_string();
    let mut client = MembershipClient::new(dial(&first.address, &PeerTls::default()).unwrap());
    // Five thousand are dead. Then the heartbeats of as many others rise.
    for (thousand, heartbeat) in (2..12).flat_map(|it| [(it, 1), (it, if it < 7 { 1 } else { 2 })]) {
        let id = |node: u64| chitchat::ChitchatId::new((thousand * 1_000 + node).to_string(), 1, at);
        let payload = admission::tests::syn(&cluster_id, (0..1_000).map(|node| (id(node), heartbeat)));
        let packet =
            GossipPacket { from: at.to_string(), payload: payload.into(), cluster_id: cluster_id.clone() };
        client.gossip(packet).await.unwrap();
    }
    for (from, to, index) in [(&first, &second, 77), (&second, &first, 78), (&first, &second, 79)] {
        from.gossip.publish(index, 0, true);
        to.sees(|live| live.values().any(|peer| peer.applied_index == index)).await;
    }
    assert!(first.gossip.left_out() > 3_000, "{}", first.gossip.left_out());
    assert!(first.gossip.fatal().now_or_never().is_none() && second.gossip.fatal().now_or_never().is_none());
    first.stop().await;
    second.stop().await;
}
