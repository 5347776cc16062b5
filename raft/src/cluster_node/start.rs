//! Starts a member from its data directory, step by step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::{BasicNode, Raft};
use starling_domain::members::FOUNDER_NODE_ID;
use starling_domain::{
    ClusterCommand, ClusterId, Command, FeatureLevel, LogIndex, MemberCommand, NodeId, Principal, RequestId,
};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tonic::service::Routes;
use uuid::Uuid;

use super::history_gaps::GapFiller;
use super::peer_acceptor::PeerAcceptor;
use super::peer_server::PeerServer;
use super::watchdog::{self, Watchdog};
use super::{ClusterNode, ClusterNodeConfig, Condition, Fatal, FatalKind, StartError, model_files, restore};
use crate::artifacts::ArtifactPeers;
use crate::cluster_node::housekeeping;
use crate::cluster_node::storage::Storage;
use crate::consensus::network::RaftNetwork;
use crate::consensus::proposals::PROPOSALS_IN_FLIGHT_MAX;
use crate::consensus::raft_config::{RaftTiming, openraft_config};
use crate::consensus::raft_service::{RaftService, ServiceDeps};
use crate::consensus::raft_status::{self, LeaderContact, LostQuorum};
use crate::consensus::raft_types::TypeConfig;
use crate::consensus::stale_disk::{Acknowledgements, StaleDiskState};
use crate::consensus::state_machine::{Applied, StateMachine};
use crate::consensus::{Consensus, Core};
use crate::gossip::{Gossip, GossipConfig, GossipEnd, LivePeers};
use crate::health::monitor::HealthMonitor;
use crate::log::log_store::{LogStore, LogStoreOptions};
use crate::membership::admission::LogAdmission;
use crate::membership::bootstrap::decision::BootstrapConfig;
use crate::membership::bootstrap::{self, BootstrapOutcome};
use crate::membership::identity::{ClusterRole, IdentityStore};
use crate::membership::join::{self, Admitted, Introduction, JoinError};
use crate::membership::membership_service::MembershipService;
use crate::membership::{self, AutopilotConfig};
use crate::peers::peer_gate::OwnIdentity;
use crate::peers::{PeerChannel, PeerIdentity, PeerUnavailable, Peers};

/// The founder is alone, so its first commands wait only for its own disk.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for the feature level at the start. A node that cannot write its log still serves.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two checks of which nodes should vote.
const AUTOPILOT_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two reports of this node's condition to the other nodes.
const CONDITION_INTERVAL: Duration = Duration::from_millis(500);

/// Time without a quorum after which a node asks whether it is still a member.
const PARTITIONED_ANNOUNCE_PAUSE: Duration = Duration::from_secs(15);

type RaftCore = Raft<TypeConfig, StateMachine>;

pub(super) async fn start(
    config: ClusterNodeConfig,
    log_options: LogStoreOptions,
    peer_services: Routes,
    on_listening: Box<dyn FnOnce() + Send + '_>,
) -> Result<ClusterNode, StartError> {
    let timing = raft_timing(&config);
    let raft_config = openraft_config(&timing).map_err(|error| StartError::Refused(error.to_string()))?;
    let storage = open_storage(&config, log_options).await?;
    let role = storage.identity.role(storage.log.store.marker())?;

    let watchdog = Watchdog::new();
    let own_identity = OwnIdentity::default();
    let raft_service = RaftService::default();
    let (membership_service, server) =
        listen(&config, &storage, peer_services, &raft_service, &own_identity, &watchdog)?;
    on_listening();

    let membership = enter_cluster(&config, &storage, role).await?;
    let (gossip, peers) = connect_to_peers(&config, &storage, &membership, &own_identity);

    let Storage {
        data_dir,
        identity: identity_store,
        log,
        history,
        snapshots,
        state_machine,
        applied,
        artifacts,
    } = storage;
    let own_log_end = log.store.last_index();
    let acknowledged = Acknowledgements::default();
    let lost_quorum = LostQuorum::default();
    let raft =
        start_raft(raft_config, timing, &peers, &acknowledged, &lost_quorum, &log.store, state_machine)
            .await?;
    let boot = identity_store.current().boot;
    let (consensus, contact) = new_consensus(&raft, &peers, applied, timing, boot, lost_quorum, &watchdog);
    let stale_disk = StaleDiskState::default();
    let health =
        HealthMonitor::new(consensus.clone(), &config.data_dir, config.durability).map_err(other_error)?;
    raft_service.begin(ServiceDeps {
        consensus: consensus.clone(),
        contact,
        stale_disk: stale_disk.clone(),
        health: health.clone(),
        snapshots: snapshots.clone(),
        history: history.clone(),
    });
    let admission = Arc::new(LogAdmission::new(consensus.clone()));
    membership_service.enter(membership.cluster_id, membership.node_id, admission, gossip.inlet());
    artifacts.connect(Arc::new(ClusterArtifactPeers { consensus: consensus.clone(), peers: peers.clone() }));
    if membership.entry == JoinKind::Founder {
        found_cluster(&raft, &consensus, &identity_store, &config).await?;
    }

    let autopilot = start_autopilot(&config, &consensus, &health, acknowledged);
    let mut node = ClusterNode {
        consensus,
        artifacts,
        peers,
        history,
        checkpoints: snapshots.checkpoints.clone(),
        condition: Arc::default(),
        health,
        watchdog,
        gossip,
        membership_service,
        server,
        log: log.store,
        autopilot,
        tasks: Vec::new(),
        data_dir,
    };
    node.watch_for_failures(log.fatal);
    node.start_tasks(&config, &identity_store, membership.entry, stale_disk, own_log_end);
    wait_for_own_feature_level(&node.consensus, config.max_feature_level).await;
    Ok(node)
}

/// Restores a backup first, if the configuration names one.
async fn open_storage(
    config: &ClusterNodeConfig,
    log_options: LogStoreOptions,
) -> Result<Storage, StartError> {
    if let Some(backup) = &config.restore {
        restore::restore(backup, config, log_options.clone()).await?;
    }
    restore::check_finished(&config.data_dir)?;
    Storage::open(config, log_options).await
}

/// Starts the server on the peer port.
fn listen(
    config: &ClusterNodeConfig,
    storage: &Storage,
    peer_services: Routes,
    raft_service: &RaftService,
    own_identity: &OwnIdentity,
    watchdog: &Watchdog,
) -> Result<(MembershipService, PeerServer), StartError> {
    let membership_service = MembershipService::new(
        storage.identity.clone(),
        storage.log.store.marker(),
        config.bootstrap_expect,
        config.addresses.peer.clone(),
    );
    let services = peer_services
        .add_service(raft_service.server())
        .add_service(membership_service.server())
        .add_service(storage.artifacts.server());
    let listener = config.peer_listener.try_clone().map_err(other_error)?;
    let acceptor = PeerAcceptor { forwarding: config.forwarding.clone(), tls: config.tls.clone() };
    let server = PeerServer::start(listener, services, acceptor, own_identity.clone(), watchdog)
        .map_err(other_error)?;
    Ok((membership_service, server))
}

/// Starts gossip, and lets the peer port accept the members of this cluster.
fn connect_to_peers(
    config: &ClusterNodeConfig,
    storage: &Storage,
    membership: &Membership,
    own_identity: &OwnIdentity,
) -> (Arc<Gossip>, Peers) {
    let identity = PeerIdentity { cluster_id: membership.cluster_id, node_id: membership.node_id };
    tracing::info!(cluster = %membership.cluster_id, node = %membership.node_id, entry = ?membership.entry, "starting as a member of the cluster");
    let gossip = Arc::new(start_gossip(config, storage, membership));
    let peers = Peers::new(identity, config.tls.clone(), gossip.live(), storage.applied.watch());
    for (member, address) in &membership.members {
        peers.learn_address(*member, address);
    }
    let _ = own_identity.set(identity);
    (gossip, peers)
}

async fn start_raft(
    raft_config: Arc<openraft::Config>,
    timing: RaftTiming,
    peers: &Peers,
    acknowledged: &Acknowledgements,
    lost_quorum: &LostQuorum,
    log: &LogStore,
    state_machine: StateMachine,
) -> Result<RaftCore, StartError> {
    let node_id = peers.identity().node_id;
    let network = RaftNetwork {
        peers: peers.clone(),
        acknowledged: acknowledged.clone(),
        lost_quorum: lost_quorum.clone(),
        heartbeat_timeout: timing.heartbeat_timeout(),
    };
    Raft::new(node_id.get(), raft_config, network, log.clone(), state_machine)
        .await
        .map_err(|fatal| {
            StartError::Other(format!(
                "the Raft core cannot start from what is on disk: {fatal}; if its snapshots are corrupt or missing, run \
                 `starling node remove {node_id}` on another node, and start this one with a new data directory and --join; \
                 without a quorum of other nodes, restore a backup"
            ))
        })
}

/// Also starts to follow the status of Raft. Contacts with the leader must be reported to the returned value.
fn new_consensus(
    raft: &RaftCore,
    peers: &Peers,
    applied: Applied,
    timing: RaftTiming,
    boot: u32,
    lost_quorum: LostQuorum,
    watchdog: &Watchdog,
) -> (Consensus, LeaderContact) {
    let contact = LeaderContact::default();
    let status =
        raft_status::follow(raft, contact.clone(), lost_quorum, applied.clone(), timing.lease(), watchdog);
    let consensus = Consensus::new(Core {
        raft: raft.clone(),
        identity: peers.identity(),
        boot,
        applied,
        status,
        peers: peers.clone(),
        timing,
        in_flight: Semaphore::new(PROPOSALS_IN_FLIGHT_MAX),
    });
    (consensus, contact)
}

fn start_autopilot(
    config: &ClusterNodeConfig,
    consensus: &Consensus,
    health: &Arc<HealthMonitor>,
    acknowledged: Acknowledgements,
) -> JoinHandle<()> {
    let autopilot_config = AutopilotConfig {
        voters_max: config.voters_max,
        dead_after: config.dead_after,
        forget_after: config.forget_after,
        interval: AUTOPILOT_INTERVAL,
    };
    membership::start(
        &config.data_dir,
        consensus.raft().clone(),
        consensus.clone(),
        health.clone(),
        acknowledged,
        autopilot_config,
    )
}

impl ClusterNode {
    fn watch_for_failures(&mut self, log_failure: watch::Receiver<Option<String>>) {
        let Self { consensus, condition, watchdog, gossip, tasks, .. } = self;
        tasks.extend([
            watchdog.watch(watchdog::raft_has_died(consensus.raft().metrics())),
            watchdog.watch(watchdog::log_has_failed(log_failure)),
            watchdog.watch(gossip_has_ended(gossip.clone())),
            watchdog.watch(was_removed(consensus.clone(), condition.clone())),
        ]);
    }

    fn start_tasks(
        &mut self,
        config: &ClusterNodeConfig,
        identity: &IdentityStore,
        entry: JoinKind,
        stale_disk: StaleDiskState,
        own_log_end: LogIndex,
    ) {
        let Self { consensus, artifacts, peers, history, checkpoints, condition, watchdog, .. } = &*self;
        let applied = &consensus.core().applied;
        let filler = GapFiller { consensus: consensus.clone(), history: history.clone() };
        self.tasks.extend([
            tokio::spawn(model_files::fetch_while_voting(consensus.clone(), artifacts.clone())),
            watchdog.spawn("the health checks", self.health.clone().run()),
            announce(config, identity, consensus, entry, watchdog),
            watchdog.watch(async move { stale_disk.unrecoverable().await.map(Fatal::transient) }),
            watchdog.spawn(
                "the task that reports this node's condition",
                report_condition(self.gossip.clone(), applied.clone(), condition.clone()),
            ),
            watchdog.spawn("the transfer of the history", filler.run(condition.clone())),
            tokio::spawn(housekeeping::compact_history(
                applied.clone(),
                history.clone(),
                checkpoints.clone(),
                config.merge_history,
            )),
            tokio::spawn(housekeeping::run(
                applied.clone(),
                own_log_end,
                history.clone(),
                artifacts.clone(),
                peers.clone(),
            )),
        ]);
    }
}

/// Waits until the cluster's feature level, which determines the commands that it accepts, has reached `level`.
/// Returns at once unless this node is the only member.
/// A cluster of one node reaches that node's feature level a moment after it is founded, restored or upgraded.
/// Commands that arrived earlier would be refused, or stored without their newer parts.
async fn wait_for_own_feature_level(consensus: &Consensus, level: FeatureLevel) {
    let mut applied = consensus.core().applied.watch();
    let raised = applied.wait_for(|applied| {
        let is_alone = applied.state.members.iter().map(|member| member.node_id).eq([consensus.node_id()]);
        !is_alone || applied.state.cluster.feature_level >= level
    });
    if tokio::time::timeout(FEATURE_LEVEL_TIMEOUT, raised).await.is_err() {
        tracing::warn!(%level, "the cluster has not reached this node's feature level yet; starting anyway");
    }
}

/// This node's membership in its cluster, and how it became a member.
struct Membership {
    cluster_id: ClusterId,
    node_id: NodeId,
    entry: JoinKind,
    /// Members with their addresses, as known to the node that admitted this one.
    members: BTreeMap<NodeId, String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JoinKind {
    Founder,
    Newcomer,
    Returning,
}

/// Founds or joins a cluster if this node belongs to none. The cluster id is stored durably in the log (as its
/// *marker*) before it is written to the identity file.
async fn enter_cluster(
    config: &ClusterNodeConfig,
    storage: &Storage,
    role: ClusterRole,
) -> Result<Membership, StartError> {
    let founder = |cluster_id| Membership {
        cluster_id,
        node_id: FOUNDER_NODE_ID,
        entry: JoinKind::Founder,
        members: BTreeMap::new(),
    };

    let membership = match role {
        ClusterRole::Member { cluster_id, node_id } => {
            return Ok(Membership {
                cluster_id,
                node_id,
                entry: JoinKind::Returning,
                members: BTreeMap::new(),
            });
        }
        ClusterRole::Founder { cluster_id } => founder(cluster_id),
        ClusterRole::Stranger { joining_cluster } => {
            let settings = BootstrapConfig {
                seeds: config.join.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect(),
                expect: config.bootstrap_expect,
                own_address: config.addresses.peer.clone(),
            };
            let introduction = introduction_of(config);
            match bootstrap::begin(&storage.identity, joining_cluster, &settings, &introduction, &config.tls)
                .await?
            {
                BootstrapOutcome::Found { cluster_id } => founder(cluster_id),
                BootstrapOutcome::Join(admitted) => Membership {
                    cluster_id: admitted.cluster_id,
                    node_id: admitted.node_id,
                    entry: JoinKind::Newcomer,
                    members: admitted.members,
                },
            }
        }
    };

    storage.log.store.set_marker(membership.cluster_id).await.map_err(other_error)?;
    let identity = storage.identity.clone();
    let cluster_id = membership.cluster_id;
    let node_id = membership.node_id;
    spawn_blocking(move || identity.enter(cluster_id, node_id)).await.map_err(other_error)??;
    Ok(membership)
}

fn start_gossip(config: &ClusterNodeConfig, storage: &Storage, membership: &Membership) -> Gossip {
    let identity = storage.identity.current();
    let applied = storage.applied.state();
    let members = applied.state.members.iter().map(|member| member.addresses.peer.clone());
    let known: BTreeSet<String> =
        config.join.iter().cloned().chain(membership.members.values().cloned()).chain(members).collect();
    let applied = storage.applied.clone();
    let own_address = config.addresses.peer.clone();
    let member_addresses = move || {
        let members = applied.state();
        let members = members.state.members.iter().map(|member| member.addresses.peer.clone());
        members.filter(|address| *address != own_address).collect()
    };
    let gossip = GossipConfig {
        cluster_id: membership.cluster_id,
        node_id: membership.node_id,
        node_uuid: identity.node_uuid,
        generation: identity.gossip_generation,
        addresses: config.addresses.clone(),
        seeds: known.into_iter().filter(|address| *address != config.addresses.peer).collect(),
        members: Arc::new(member_addresses),
        interval: config.gossip_interval,
        tls: config.tls.clone(),
    };
    Gossip::start(gossip)
}

/// Founds a cluster of one. Every step may be repeated, because a start that was interrupted here runs it
/// again.
async fn found_cluster(
    raft: &RaftCore,
    consensus: &Consensus,
    identity: &IdentityStore,
    config: &ClusterNodeConfig,
) -> Result<(), StartError> {
    let is_initialised = raft.is_initialized().await.map_err(other_error)?;
    if !is_initialised {
        let addr = config.addresses.peer.clone();
        let alone = BTreeMap::from([(FOUNDER_NODE_ID.get(), BasicNode { addr })]);
        raft.initialize(alone).await.map_err(other_error)?;
    }

    let Introduction { addresses, labels, max_feature_level, starling_version } = introduction_of(config);
    let node_uuid = identity.current().node_uuid;
    let commands = [
        Command::Cluster(ClusterCommand::Found { cluster_id: consensus.cluster_id() }),
        Command::Member(MemberCommand::Join {
            node_uuid,
            addresses,
            labels,
            max_feature_level,
            starling_version,
        }),
    ];

    for command in commands {
        let request_id = RequestId::new(Uuid::now_v7());
        let principal = Principal::node(FOUNDER_NODE_ID);
        consensus.propose(&principal, request_id, command, FOUNDING_TIMEOUT).await.map_err(other_error)?;
    }

    let identity = identity.clone();
    spawn_blocking(move || identity.founded()).await.map_err(other_error)??;
    tracing::info!(cluster = %consensus.cluster_id(), "founded the cluster");
    Ok(())
}

/// Announces the current addresses of a returning member, until a member has accepted them. Does so again
/// whenever the node is partitioned, because a node that was removed meanwhile cannot learn that from the Raft log.
fn announce(
    config: &ClusterNodeConfig,
    identity: &IdentityStore,
    consensus: &Consensus,
    entry: JoinKind,
    watchdog: &Watchdog,
) -> JoinHandle<()> {
    let peers = &consensus.core().peers;
    let mut status = consensus.watch_status();
    let request = introduction_of(config).returning(
        identity.current().node_uuid,
        consensus.cluster_id(),
        consensus.node_id(),
    );
    let own_address = config.addresses.peer.clone();
    let seeds = config.join.clone();
    let consensus = consensus.clone();
    let live = peers.live();
    let tls = config.tls.clone();

    // Addresses may be given to other machines, so a node at an address from the log may belong to another
    // cluster. That is fatal only if this node was configured to join at that address and reaches no other node.
    let configured = seeds.clone();
    let reachable = peers.live();
    let is_wrong_cluster_fatal = move |address: &str| {
        let is_seed = configured.iter().any(|seed| seed.as_str() == address);
        is_seed && reachable.borrow().len() <= 1
    };
    let addresses = move || known_addresses(&consensus, &live, &own_address, &seeds);
    watchdog.watch(async move {
        if entry == JoinKind::Returning
            && let Some(fatal) =
                refusal(join::announce(request.clone(), &tls, &addresses, is_wrong_cluster_fatal).await)
        {
            return Some(fatal);
        }

        while status.wait_for(|status| !status.has_quorum).await.is_ok() {
            let call = async {
                tokio::time::sleep(PARTITIONED_ANNOUNCE_PAUSE).await;
                let is_wrong_cluster_fatal = |_: &str| false;
                refusal(join::announce(request.clone(), &tls, &addresses, is_wrong_cluster_fatal).await)
            };
            let has_quorum = async { status.wait_for(|status| status.has_quorum).await.is_ok() };
            tokio::select! {
                fatal = call => if fatal.is_some() { return fatal },
                _ = has_quorum => {}
            }
        }
        None
    })
}

fn known_addresses(
    consensus: &Consensus,
    live: &watch::Receiver<LivePeers>,
    own_address: &str,
    seeds: &[String],
) -> Vec<String> {
    let live: Vec<String> = live.borrow().values().map(|peer| peer.addresses.peer.clone()).collect();
    let applied = consensus.applied();
    let members = applied.state.members.iter().map(|member| member.addresses.peer.clone());
    // A node that has the log asks itself first, since it is the nearest member.
    let mut addresses = vec![own_address.to_owned()];
    addresses.extend(live.into_iter().chain(seeds.iter().cloned()).chain(members));
    let mut seen = BTreeSet::new();
    addresses.retain(|address| seen.insert(address.clone()));
    addresses
}

fn refusal(response: Result<Admitted, JoinError>) -> Option<Fatal> {
    match response {
        Err(JoinError::Refused { reason, is_removed }) => {
            let kind = if is_removed { FatalKind::Removed } else { FatalKind::Permanent };
            Some(Fatal { reason: format!("the cluster refuses this node: {reason}"), kind })
        }
        Ok(_) | Err(JoinError::Unavailable(_)) => None,
    }
}

async fn gossip_has_ended(gossip: Arc<Gossip>) -> Option<Fatal> {
    Some(match gossip.fatal().await {
        GossipEnd::Failed(reason) => Fatal::transient(reason),
        GossipEnd::Usurped(reason) => Fatal::permanent(reason),
    })
}

async fn was_removed(consensus: Consensus, condition: Arc<Condition>) -> Option<Fatal> {
    membership::removed(&consensus).await;
    if condition.is_leaving.load(Ordering::Relaxed) {
        return None;
    }
    let reason = format!(
        "node {} was removed from cluster {}; to let this machine in again, start it with an empty data directory and --join",
        consensus.node_id(),
        consensus.cluster_id(),
    );
    Some(Fatal { reason, kind: FatalKind::Removed })
}

async fn report_condition(gossip: Arc<Gossip>, applied: Applied, condition: Arc<Condition>) {
    let mut clock = tokio::time::interval(CONDITION_INTERVAL);
    loop {
        clock.tick().await;
        let load = condition.load.load(Ordering::Relaxed);
        let ready = condition.ready.load(Ordering::Relaxed);
        gossip.publish(applied.state().index.get(), load, ready);
    }
}

struct ClusterArtifactPeers {
    consensus: Consensus,
    peers: Peers,
}

impl ArtifactPeers for ClusterArtifactPeers {
    fn this_node(&self) -> NodeId {
        self.consensus.node_id()
    }

    fn voters(&self) -> Vec<NodeId> {
        self.consensus.status().voters
    }

    fn live(&self) -> Vec<NodeId> {
        // Both sources are needed: the leader's health report includes nodes whose gossip does not arrive here, and
        // gossip learns of a new node sooner.
        let mut live = self.peers.health().borrow().healthy.clone();
        live.extend(self.peers.live().borrow().keys());
        live.into_iter().collect()
    }

    fn channel(&self, node_id: NodeId) -> Result<PeerChannel, PeerUnavailable> {
        self.peers.channel(node_id)
    }
}

fn introduction_of(config: &ClusterNodeConfig) -> Introduction {
    Introduction {
        addresses: config.addresses.clone(),
        labels: config.labels.clone(),
        max_feature_level: config.max_feature_level,
        starling_version: config.starling_version.clone(),
    }
}

fn raft_timing(config: &ClusterNodeConfig) -> RaftTiming {
    RaftTiming {
        heartbeat_interval: config.heartbeat_interval,
        election_timeout_min: config.election_timeout_min,
        election_timeout_max: config.election_timeout_max,
        snapshot_every_entries: config.snapshot_every_entries,
        log_entries_kept: config.log_entries_kept,
    }
}

fn other_error(error: impl std::fmt::Display) -> StartError {
    StartError::Other(error.to_string())
}
