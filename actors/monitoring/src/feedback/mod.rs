//! Feedback reports the outcome of a prediction. This module credits it as a reward to the arm that served it.
//! A *decision* is one routed prediction request, and its *home* is the node that made it. Each decision is
//! credited once, however often its feedback is sent, to whichever nodes, and whichever node dies in between.
//!
//! `intake` receives feedback and forwards it to its home. If the home cannot be reached, the feedback waits in the
//! `outbox`, from which `delivery` retries. At the home, `store` detects duplicates, writes the reward to a journal on
//! disk and adds it to the sums. `sender` writes those sums to the Raft log ("the log" below).
//!
//! When a node is removed, a successor handles the feedback for its decisions. To prepare for that, `succession` reads
//! from the event history which decisions of other nodes have been rewarded.

mod account;
pub mod ages;
pub mod boots;
mod checked_file;
mod consensus_log;
mod credit_records;
pub mod credited;
mod decision_times;
mod delivery;
pub mod deltas;
pub mod disk;
pub mod following;
mod inheritance;
mod intake;
#[cfg(test)]
mod intake_tests;
pub mod item;
mod journal_state;
pub mod label;
pub mod ledger;
#[cfg(test)]
mod memory_disk;
mod metrics;
pub mod outbox;
mod peer_service;
mod records;
pub mod replicated;
pub mod reward_index;
pub mod reward_journal;
#[cfg(test)]
mod reward_journal_tests;
pub mod segments;
mod sender;
mod state_ledger;
mod store;
mod succession;
#[cfg(test)]
mod succession_tests;
#[cfg(test)]
mod testing;
pub mod verdict;
pub mod wire;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_domain::NodeId;
use starling_raft::cluster_node::ClusterNode;
use starling_resources::peer_health::custodian;
use starling_serving::erasure::Erasure;
use starling_serving::task_supervisor::TaskSupervisor;
use tokio::sync::watch;

use self::consensus_log::ConsensusLog;
use self::intake::Intake;
use self::item::{Feedback, Receipt};
pub use self::journal_state::SealedDelta;
use self::metrics::FeedbackMetrics;
pub use self::peer_service::PeerFeedbackService;
use self::peer_service::PeerForwarder;
use self::replicated::{FeedbackForwarder, ReplicatedLog};
use self::reward_journal::JournalLimits;
use self::sender::CreditSender;
pub use self::sender::FLUSH_INTERVAL_MIN;
pub use self::store::NodeCounts;
use self::store::{RewardStore, StoreConfig};

const SEGMENT_BYTES: u64 = 16 << 20;
/// Longest wait for the log when a node stops.
const FINAL_SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Size limit for quarantined ("parked") feedback, which is stored but credited to no arm.
const QUARANTINE_BYTES_MAX: u64 = 256 << 20;

#[derive(Debug, Clone)]
pub struct FeedbackConfig {
    /// The folder for the feedback files. Nothing else may be stored in it.
    pub folder: PathBuf,
    /// If true, feedback survives a power loss; if false, only a crash of the process.
    pub is_durable: bool,
    /// Decisions older than this are not rewarded any more.
    pub horizon: Duration,
    /// Limit for the journal of credited rewards.
    pub journal_bytes_max: u64,
    /// Limit for the feedback that waits for other nodes.
    pub outbox_bytes_max: u64,
    /// Time between two batches of rewards in the Raft log; at least [`FLUSH_INTERVAL_MIN`].
    pub flush_interval: Duration,
}

/// Reason why feedback was not accepted. After any error it is safe to send all items again, because those that were
/// already stored are recognized as duplicates.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FeedbackError {
    /// The request as a whole is invalid.
    #[error("{0}")]
    InvalidArgument(String),
    /// There is no capacity for more feedback.
    #[error("{text}")]
    Overloaded {
        /// Names the store or queue that is full.
        text: String,
        /// Time after which there may be capacity again.
        retry_after: Duration,
    },
    /// Feedback cannot be kept on this node.
    #[error("{0}")]
    Unavailable(String),
    /// This node has not caught up with the log.
    #[error("this node is catching up with the log; try again")]
    Behind,
}

/// Takes feedback on one node. Cheap to clone.
#[derive(Clone)]
pub struct FeedbackHandle {
    intake: Arc<Intake>,
    sender: CreditSender,
    tasks: Arc<TaskSupervisor>,
}

impl FeedbackHandle {
    /// Starts feedback on a node of this cluster. The tasks run on the runtime of the caller. Blocks while
    /// the files are read.
    pub fn start(
        cluster: &ClusterNode,
        peer_service: &PeerFeedbackService,
        counts: NodeCounts,
        config: FeedbackConfig,
        registry: &prometheus::Registry,
    ) -> Result<Self, FeedbackError> {
        let consensus = cluster.consensus.clone();
        let this_node = consensus.node_id();
        let boot = consensus.boot();
        let replicated = Arc::new(ConsensusLog::new(consensus, cluster.events()));
        let forwarder = Arc::new(PeerForwarder { peers: cluster.peers.clone() });
        Self::start_with(this_node, boot, replicated, forwarder, peer_service, counts, config, registry)
    }

    /// Opens the files and starts the tasks: they take feedback from other nodes, deliver the feedback in the
    /// outbox, and send credited rewards through the log. `boot` is the number of this node's starts.
    #[allow(clippy::too_many_arguments, reason = "each is a part of the node that tests replace")]
    fn start_with(
        this_node: NodeId,
        boot: u32,
        replicated: Arc<dyn ReplicatedLog>,
        forwarder: Arc<dyn FeedbackForwarder>,
        peer_service: &PeerFeedbackService,
        counts: NodeCounts,
        config: FeedbackConfig,
        registry: &prometheus::Registry,
    ) -> Result<Self, FeedbackError> {
        let unavailable = |error: &dyn std::fmt::Display| FeedbackError::Unavailable(error.to_string());
        let metrics = FeedbackMetrics::register(registry).map_err(|error| unavailable(&error))?;

        let store_config = StoreConfig {
            folder: config.folder,
            is_durable: config.is_durable,
            node: this_node,
            boot,
            home: JournalLimits {
                horizon: config.horizon,
                segment_bytes: SEGMENT_BYTES,
                journal_bytes: config.journal_bytes_max,
                parked_bytes: QUARANTINE_BYTES_MAX,
            },
            outbox_bytes_max: config.outbox_bytes_max,
        };

        let store = RewardStore::start(store_config, Arc::clone(&replicated), counts)
            .map_err(|error| unavailable(&error))?;

        let (committed, committed_receiver) = watch::channel(0);
        let intake = Arc::new(Intake {
            store: store.clone(),
            replicated: Arc::clone(&replicated),
            forwarder,
            committed: committed_receiver,
            metrics: metrics.clone(),
            unresponsive_at: Mutex::new(HashMap::new()),
        });

        peer_service.attach(Arc::clone(&intake));

        // Becomes true once the sender knows which of this node's batches of rewards the log already has.
        let (has_position, has_position_receiver) = watch::channel(false);
        let sender = CreditSender {
            store: store.clone(),
            replicated: Arc::clone(&replicated),
            has_position: Arc::new(has_position),
            committed: Arc::new(committed),
            metrics,
            flush_interval: config.flush_interval,
        };

        let tasks = TaskSupervisor::default();
        let sending = sender.clone();
        tasks.supervise("feedback sender", move || sending.clone().run());
        let delivering = Arc::clone(&intake);
        tasks.supervise("feedback delivery", move || delivery::run(Arc::clone(&delivering)));
        tasks.supervise("feedback succession", move || {
            succession::run(store.clone(), Arc::clone(&replicated), has_position_receiver.clone())
        });
        Ok(Self { intake, sender, tasks: Arc::new(tasks) })
    }

    /// Takes feedback about the decisions of any node. Returns one result per item, in order; items that
    /// could not be parsed already have their result. With `wait_counted`, waits until the credited rewards
    /// are committed, or until the deadline. If the call is cancelled, feedback that was taken stays taken.
    pub async fn record(
        &self,
        items: Vec<Result<Feedback, Receipt>>,
        wait_counted: bool,
        deadline: Instant,
    ) -> Result<Vec<Receipt>, FeedbackError> {
        self.intake.record(items, wait_counted, deadline).await
    }

    /// Returns the cell that holds the message of an error for as long as the store refuses feedback because of it.
    pub(crate) fn failure(&self) -> Arc<Mutex<Option<String>>> {
        Arc::clone(&self.intake.store.failure)
    }

    /// Erases feedback that waits for other nodes, and the values that earlier releases have left in the journal.
    /// Credited rewards stay in the sums of their experiments. Returns the number of records.
    pub async fn erase(&self, erasure: Erasure, model_id: Option<u64>) -> Result<u64, FeedbackError> {
        self.intake.store.erase(erasure, model_id).await
    }

    /// Prepares the removal of this node, which must have closed its ports to clients. From now on other nodes
    /// hold back feedback about its decisions, for its successor. On success, all its rewards are in the log, and its
    /// outbox has moved to a custodian: a reachable member that was not started as non-voting. The call may be repeated
    /// or cancelled. It waits for a quorum without a time limit.
    pub async fn hand_over(&self, cluster: &ClusterNode) -> Result<(), FeedbackError> {
        let store = &self.intake.store;
        self.tasks.stop();
        store.close().await?;
        self.sender.send_all().await?;
        for home in store.waiting().await? {
            while let Some(batch) = store.first(home, delivery::ITEMS_PER_BATCH).await? {
                let state = cluster.consensus.applied().state;
                let health = cluster.peers.health().borrow().clone();
                let to = custodian(&state, &health, cluster.consensus.node_id());
                let to = to.map_err(FeedbackError::Unavailable)?;
                let enqueued = peer_service::enqueue_at(&cluster.peers, to, home, batch.items).await;
                enqueued.map_err(|reason| {
                    FeedbackError::Unavailable(format!("node {to} has not taken it: {reason}"))
                })?;
                store.delivered(home, batch.until).await?;
            }
        }
        Ok(())
    }

    /// Called when this node makes no more decisions. Sends the remaining counts and rewards to the log, marks the end
    /// on disk and stops all tasks. It waits for the log for at most `FINAL_SEND_TIMEOUT`.
    pub async fn shutdown(&self) {
        self.tasks.stop();
        let closed = self.intake.store.close().await;
        self.sender.finish(FINAL_SEND_TIMEOUT).await;
        if let Err(error) = closed.and(self.intake.store.end().await) {
            tracing::warn!(%error, "the feedback store did not shut down cleanly; no acknowledged feedback is lost");
        }
    }
}
