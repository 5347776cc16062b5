//! Combines the parts through which a node takes part in a cluster: identity, log, Raft, gossip, peers,
//! artifacts, and the server that peers dial.

pub mod backup;
mod data_dir;
mod events;
mod full_disk;
mod history_gaps;
mod housekeeping;
mod last_copy;
mod model_files;
mod peer_acceptor;
mod peer_server;
mod restore;
mod start;
mod storage;
pub(crate) mod watchdog;

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::task::JoinHandle;
use tonic::service::Routes;
use uuid::Uuid;

use crate::artifacts::ArtifactStore;
use crate::cluster_node::backup::BackupSource;
use crate::cluster_node::peer_server::PeerServer;
use crate::cluster_node::watchdog::Watchdog;
use crate::consensus::proposals::time_until;
use crate::consensus::state_machine::SharedHistory;
use crate::consensus::{Consensus, ProposeError};
use crate::gossip::Gossip;
use crate::health::monitor::HealthMonitor;
use crate::log::checkpoints::Checkpoints;
use crate::log::log_store::{LogStore, LogStoreOptions};
use crate::membership::membership_service::MembershipService;
use crate::membership::{LoggedRows, removal};
use crate::peers::Peers;
use crate::peers::tls::PeerTls;
use starling_domain::{Addresses, ClusterId, FeatureLevel, Principal, Rejection, RequestId};

pub use self::data_dir::{DataDirLock, lock as lock_data_dir, make as make_data_dir};
pub use self::events::EventReader;
pub use self::last_copy::{LastCopies, LastCopy};
pub use self::peer_acceptor::{FORWARDING_MARK, ForwardingAcceptor};
pub use self::restore::{NOTIFIED_FILE, RestoreAs};
pub use self::watchdog::CriticalGuard;
pub use crate::log::log_store::Durability;

/// How long a stopping node waits for open calls from peers. It is short because Raft has stopped and all predictions
/// are answered by then, so only streams that never end are left.
const PEER_CALLS_END_WITHIN: Duration = Duration::from_millis(500);

/// Time within which a follower learns that a change of the voters is committed.
const SETTLES_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct ClusterNodeConfig {
    pub data_dir: PathBuf,
    /// Already bound, so that its port is known. Non-blocking.
    pub peer_listener: TcpListener,
    /// Addresses that other nodes should dial.
    pub addresses: Addresses,
    /// Peer addresses of nodes that may already run. If empty and without `bootstrap_expect`, a new data
    /// directory becomes a cluster of one.
    pub join: Vec<String>,
    /// Found a cluster once this many nodes without a cluster, all with this setting, have met.
    pub bootstrap_expect: Option<u32>,
    /// Labels chosen by the user, such as zone=a.
    pub labels: BTreeMap<String, String>,
    /// Highest feature level that this binary can read.
    pub max_feature_level: FeatureLevel,
    pub starling_version: String,
    pub durability: Durability,
    /// Interval between a leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// Shortest wait before a follower stands for election.
    pub election_timeout_min: Duration,
    /// Longest wait before a follower stands for election, which is also the leader's lease.
    pub election_timeout_max: Duration,
    /// Number of entries between two snapshots.
    pub snapshot_every_entries: u64,
    /// Number of entries kept behind a snapshot, so that a slow follower needs no snapshot.
    pub log_entries_kept: u64,
    /// Whether small segments of the event history are merged.
    pub merge_history: bool,
    /// Maximum number of nodes that may vote: 3, 5 or 7.
    pub voters_max: usize,
    /// A voter that is unhealthy for this long loses its vote.
    pub dead_after: Duration,
    /// A member without a vote that is unresponsive for this long is removed.
    pub forget_after: Duration,
    /// Time between two rounds of gossip.
    pub gossip_interval: Duration,
    pub max_artefact_bytes: u64,
    /// Receives the dedicated connections on which peers forward prediction requests. If `None`, they are closed, and
    /// peers forward by gRPC calls instead.
    pub forwarding: Option<ForwardingAcceptor>,
    /// Keys by which peers recognise each other.
    pub tls: PeerTls,
    /// A backup for an empty data directory, which becomes a new cluster of one.
    pub restore: Option<PathBuf>,
    /// If `None`, a backup that has a job, an automation or a contact is refused.
    pub restore_as: Option<RestoreAs>,
}

/// Reason why a node cannot start. The message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("data directory {path} cannot be used: {reason}")]
    DataDir {
        path: PathBuf,
        /// The reason, and what to do.
        reason: String,
    },
    #[error(
        "data directory {path} is in use by another starling process; stop it or give this one another --data-dir"
    )]
    DataDirLocked {
        /// The data directory.
        path: PathBuf,
    },
    /// The disk has lost acknowledged writes, or the identity does not fit.
    #[error("{0}")]
    Fenced(String),
    /// The other nodes refuse this node.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Other(String),
}

/// Reason why a running node must end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Fatal {
    /// Explains to the operator what has happened and what to do.
    pub reason: String,
    pub kind: FatalKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FatalKind {
    /// The node recovers when it is started again.
    Transient,
    /// Only an operator can solve the problem. After a restart, the node would end in the same way.
    Permanent,
    /// The node was removed from its cluster, and can only join again as a new member.
    Removed,
}

impl Fatal {
    /// For a Raft core, store or gossip that has died.
    pub fn transient(reason: String) -> Self {
        Self { reason, kind: FatalKind::Transient }
    }

    /// For a node that the cluster refuses as it is.
    pub(crate) fn permanent(reason: String) -> Self {
        Self { reason, kind: FatalKind::Permanent }
    }
}

/// The values that this node publishes to the other nodes, roughly every second.
#[derive(Debug, Default)]
struct Condition {
    load: AtomicU32,
    ready: AtomicBool,
    /// The node has asked for its own removal.
    is_leaving: AtomicBool,
}

/// A running member of a cluster.
pub struct ClusterNode {
    pub consensus: Consensus,
    pub artifacts: ArtifactStore,
    /// Channels to the other nodes.
    pub peers: Peers,
    history: SharedHistory,
    checkpoints: Checkpoints,
    condition: Arc<Condition>,
    health: Arc<HealthMonitor>,
    watchdog: Watchdog,
    gossip: Arc<Gossip>,
    membership_service: MembershipService,
    server: PeerServer,
    log: LogStore,
    /// The task that changes which nodes vote. It is ended first when the node stops.
    autopilot: JoinHandle<()>,
    /// The other background tasks. They are ended last.
    tasks: Vec<JoinHandle<()>>,
    /// Held until all other parts have released the directory.
    data_dir: DataDirLock,
}

impl ClusterNode {
    /// Locks the data directory, opens the log, listens for peers, and founds or joins a cluster if the node
    /// belongs to none. Returns once this node has an identity and its Raft core runs. The call may wait
    /// without limit for other nodes to appear. `on_listening` is called as soon as peers can dial.
    /// `peer_services` are served together with Raft's on the peer port, behind the same checks of cluster id
    /// and addressee.
    ///
    /// Cancelling is safe: any progress in founding or joining a cluster is on disk, and the next start continues
    /// from there.
    pub async fn start(
        config: ClusterNodeConfig,
        peer_services: Routes,
        on_listening: impl FnOnce() + Send,
    ) -> Result<ClusterNode, StartError> {
        let log = LogStoreOptions { durability: config.durability, ..LogStoreOptions::default() };
        Self::start_with_log(config, log, peer_services, Box::new(on_listening)).await
    }

    /// [`ClusterNode::start`] with other options for the log, for tests of disk failures.
    ///
    /// A generic or `async` function is compiled in the crate that calls it. This one is neither, so that
    /// Raft's core is compiled once, here, where development builds optimise it.
    #[doc(hidden)]
    pub fn start_with_log(
        config: ClusterNodeConfig,
        log: LogStoreOptions,
        peer_services: Routes,
        on_listening: Box<dyn FnOnce() + Send + '_>,
    ) -> BoxFuture<'_, Result<ClusterNode, StartError>> {
        Box::pin(start::start(config, log, peer_services, on_listening))
    }

    /// Number of running nodes that gossip does not track. See [`Gossip::left_out`].
    pub fn left_out_of_gossip(&self) -> usize {
        self.gossip.left_out()
    }

    /// Resolves with the reason when the node must end at once.
    pub async fn fatal(&self) -> Fatal {
        self.watchdog.fatal().await
    }

    /// Marks a part that the node cannot do without: [`ClusterNode::fatal`] resolves if it panics.
    pub fn vital(&self, part: &'static str) -> CriticalGuard {
        self.watchdog.vital(part)
    }

    /// Reports how busy this node is and whether it answers requests. Cheap; other nodes learn it within
    /// about a second.
    pub fn report_condition(&self, load: u32, ready: bool) {
        self.condition.load.store(load, Ordering::Relaxed);
        self.condition.ready.store(ready, Ordering::Relaxed);
    }

    /// Returns a reader of the history for code that cannot hold the [`ClusterNode`].
    pub fn events(&self) -> EventReader {
        EventReader {
            consensus: self.consensus.clone(),
            history: self.history.clone(),
            checkpoints: self.checkpoints.clone(),
        }
    }

    /// Returns a source of backups for code that cannot hold the [`ClusterNode`].
    pub fn backups(&self) -> BackupSource {
        BackupSource {
            consensus: self.consensus.clone(),
            history: self.history.clone(),
            artifacts: self.artifacts.clone(),
        }
    }

    /// Returns a handle that finds the events and model files of which one member has the only copy.
    pub fn last_copies(&self) -> LastCopies {
        LastCopies {
            consensus: self.consensus.clone(),
            history: self.history.clone(),
            artifacts: self.artifacts.clone(),
        }
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir.path
    }

    /// Prepares the cluster for this node to stop, waiting for up to `limit`. If another node can take over, this one
    /// gives up its leadership. If stopping would put the majority at risk, it also gives up its vote and copies its
    /// model files to the voters. Finally, it waits until a voter has fetched the events that only this node has.
    pub async fn hand_over(&self, limit: Duration) {
        let is_voter = || {
            let metrics = self.consensus.raft().metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.membership().voter_ids().any(|voter| voter == metrics.id)
        };
        let was_voter = is_voter();
        let deadline = Instant::now() + limit;

        let hand_over = async {
            self.health.hand_over().await;
            // The leader's permission to stop may arrive before the Raft entry that makes this node a non-voter.
            self.consensus.wait_for_settled_membership(SETTLES_WITHIN).await;
            if was_voter
                && !is_voter()
                && let Err(error) = model_files::copy_to_voters(&self.consensus, &self.artifacts).await
            {
                tracing::warn!(%error, "not all model files were copied to the voters that stay");
            }
        };

        if tokio::time::timeout(limit, Box::pin(hand_over)).await.is_err() {
            tracing::warn!(
                ?limit,
                "the cluster has not taken over this node's leadership, vote and model files in time"
            );
        }

        let remaining = time_until(deadline).unwrap_or_default();
        let LastCopy { events, .. } =
            self.last_copies().wait_for_copies(self.consensus.node_id(), remaining).await;
        if !events.is_empty() {
            tracing::warn!(
                "no voter has copied {events} from this node yet; start it again before you remove it"
            );
        }
    }

    /// Another cluster that has mistaken this node for one of its members in the last minute.
    pub fn other_cluster(&self) -> Option<ClusterId> {
        self.membership_service.other_cluster()
    }

    /// Removes this node from the cluster for good, unless it has the last copy of some events. Its inference log must
    /// have been handed over.
    pub async fn leave(&self, limit: Duration) -> Result<(), ProposeError> {
        let node_id = self.consensus.node_id();
        let LastCopy { events, .. } = self.last_copies().wait_for_copies(node_id, Duration::ZERO).await;
        if !events.is_empty() {
            return Err(ProposeError::Unavailable(format!(
                "no voter has copied {events} from this node yet"
            )));
        }
        self.condition.is_leaving.store(true, Ordering::Relaxed);
        let principal = Principal::node(node_id);
        let request_id = RequestId::new(Uuid::now_v7());
        let remove = removal(&self.consensus.applied().state, node_id, LoggedRows::Kept);
        match self.consensus.propose(&principal, request_id, remove, limit).await {
            Ok(_) | Err(ProposeError::Rejected(Rejection::UnknownNode(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Hands leadership over, then stops Raft, gossip and the peer server, and syncs the log. The node
    /// remains a member. Takes little longer than `timeout`. If `timeout` is zero, leadership is not handed
    /// over.
    pub async fn shutdown(self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let remaining = || time_until(deadline).unwrap_or_default();
        if self.consensus.status().is_leader {
            self.consensus.wait_for_settled_membership(remaining() / 2).await;
        }
        self.autopilot.abort();
        self.consensus.transfer_leadership(remaining() / 2).await;
        if let Err(error) = self.consensus.raft().shutdown().await {
            tracing::warn!(%error, "the Raft core did not shut down cleanly");
        }
        for task in &self.tasks {
            task.abort();
        }
        self.server.stop(PEER_CALLS_END_WITHIN.min(remaining() / 2)).await;
        if let Ok(gossip) = Arc::try_unwrap(self.gossip) {
            gossip.stop().await;
        }
        let history = self.history.clone();
        let synced = tokio::task::spawn_blocking(move || history.lock().sync()).await;
        if let Ok(Err(error)) = synced {
            tracing::warn!(%error, "the history was not flushed; what is missing is made again from the log");
        }
        if let Err(error) = self.log.close().await {
            tracing::warn!(%error, "the Raft log was not closed cleanly");
        }
        drop(self.data_dir);
        tracing::info!(node = %self.consensus.node_id(), "left the cluster for now");
    }
}
