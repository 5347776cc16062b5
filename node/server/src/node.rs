//! The state that handlers and operations share. Before the node has joined a cluster, most of it is missing.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use starling_control::catalog::ResourceControllers;
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::{Member, State};
use starling_engine::EngineContext;
use starling_monitoring::feedback::FeedbackHandle;
use starling_monitoring::inference_log::InferenceLog;
use starling_raft::artifacts::ArtifactStore;
use starling_raft::cluster_node::ClusterNode;
use starling_raft::consensus::Consensus;
use starling_raft::health::ClusterHealth;
use starling_raft::membership::join::is_awaited_as_voter;
use starling_raft::peers::Peers;
use starling_rollouts::rollout::RolloutTasks;
use starling_serving::Inference;
use tokio::runtime::Handle;
use tokio::sync::{Notify, RwLock, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::config::Settings;
use crate::servers::auth::refusals::Refusals;
use crate::servers::auth::sign_in_codes::SignInCodes;
use crate::servers::{ChangeCache, LargeMessageThreads, Removals, Security};
use crate::telemetry::{Metrics, Tracer};

/// Time for which connections continue after their responses have begun to ask for a close.
pub(crate) const LAME_DUCK: Duration = Duration::from_millis(500);
/// Time after which a new node is ready even if it has not become a voter.
const VOTE_WAIT_MAX: Duration = Duration::from_secs(30);
/// Longest wait for the leader to report a starting node as healthy.
const HEALTH_WAIT_MAX: Duration = Duration::from_secs(3);

/// State that all servers of this process share.
pub struct Node {
    pub settings: Settings,
    pub metrics: Metrics,
    pub onnx: EngineContext,
    pub security: Security,
    /// Logs refused callers, and slows down those that may be guessing tokens.
    pub(crate) refusals: Refusals,
    /// Changes that came shortly before problems, cached for the next overview.
    pub(crate) change_cache: ChangeCache,
    /// Codes with which `starling ui` signs in browsers.
    pub sign_in_codes: SignInCodes,
    /// The runtime for everything except predictions.
    pub control: Handle,
    /// The threads on which large messages are read and written.
    pub(crate) large_messages: LargeMessageThreads,
    /// Begins the spans of requests; `None` if no traces are exported.
    pub tracer: Option<Tracer>,
    /// Cancelled once this node accepts no new work. Endless streams end then.
    pub stopping: CancellationToken,
    /// Cancelled if this node has stopped serving for a removal that has not happened. It must start again.
    pub was_not_removed: CancellationToken,
    pub(crate) removals: Removals,
    /// The address at which this node's worker processes call it, and the file with the secret that they present.
    pub own_address: OnceLock<(String, Option<PathBuf>)>,
    /// Asks the client connections that are open at that moment to close after their requests.
    pub(crate) close_connections: Notify,
    leaving: AtomicBool,
    draining: AtomicBool,
    running: OnceLock<RunningNode>,
    ready: watch::Sender<bool>,
}

/// The parts of a node that has joined a cluster.
pub struct RunningNode {
    pub consensus: Consensus,
    pub(crate) artifacts: ArtifactStore,
    pub(crate) peers: Peers,
    pub inference: Inference,
    /// Decides the next steps of rollouts while this node leads.
    pub rollouts: RolloutTasks,
    /// Runs the controllers of declared resources, such as jobs and alerts, and sends notifications.
    pub resources: ResourceControllers,
    pub feedback: FeedbackHandle,
    /// Records requests and responses.
    pub inference_log: InferenceLog,
    pub(crate) joined_at: Instant,
    /// `None` once the node is shutting down.
    pub cluster: RwLock<Option<ClusterNode>>,
}

impl RunningNode {
    /// Whether a starting node still waits for the leader to report it as healthy. Until then the other nodes skip it,
    /// for example in queries. The node also waits until the Raft log no longer shows its inference log as handed over.
    fn awaits_health(&self) -> bool {
        let is_healthy = |health: &ClusterHealth| {
            health.is_confirmed && health.healthy.contains(&self.consensus.node_id())
        };
        self.joined_at.elapsed() < HEALTH_WAIT_MAX
            && (!is_healthy(&self.peers.health().borrow()) || self.inference_log.has_outdated_handover())
    }

    /// Whether a new node is still within the time in which it should become a voter. Tools that replace
    /// machines one by one continue once the new node is ready. By then it must have the vote of the old one,
    /// or the next replacement loses the quorum.
    pub(crate) fn awaits_vote(&self) -> bool {
        self.joined_at.elapsed() < VOTE_WAIT_MAX
            && is_awaited_as_voter(
                self.consensus.node_id(),
                &self.consensus.status(),
                &self.peers.live().borrow(),
            )
    }

    /// Returns another member that is running a release too old for this one. A starting node waits for that member,
    /// so that a rolling upgrade which skips a release stops at its first node.
    pub(crate) fn running_outdated_member(&self) -> Option<Arc<Member>> {
        // Without a quorum, members cannot record that they were upgraded.
        if !self.inference.has_caught_up() {
            return None;
        }
        let state = self.consensus.applied().state;
        let is_running = |member: &&Arc<Member>| {
            member.node_id != self.consensus.node_id()
                && (self.peers.live().borrow().contains_key(&member.node_id)
                    || self.peers.health().borrow().in_contact().contains(&member.node_id))
        };
        outdated_members(&state).find(is_running).cloned()
    }
}

/// The members that last ran below the minimum feature level. The cluster refuses changes while there are any.
pub(crate) fn outdated_members(state: &State) -> impl Iterator<Item = &Arc<Member>> {
    state.members.iter().filter(|member| member.max_feature_level < FEATURE_LEVEL_MIN)
}

impl Node {
    /// Creates a node that has not joined a cluster yet.
    pub fn new(
        settings: Settings,
        metrics: Metrics,
        onnx: EngineContext,
        security: Security,
        control: Handle,
        large_messages: Handle,
        tracer: Option<Tracer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings,
            metrics,
            onnx,
            security,
            refusals: Refusals::default(),
            change_cache: ChangeCache::default(),
            sign_in_codes: SignInCodes::default(),
            control,
            large_messages: LargeMessageThreads(large_messages),
            tracer,
            stopping: CancellationToken::new(),
            was_not_removed: CancellationToken::new(),
            removals: Removals::default(),
            own_address: OnceLock::new(),
            close_connections: Notify::new(),
            leaving: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            running: OnceLock::new(),
            ready: watch::channel(false).0,
        })
    }

    /// Makes the running node available to the handlers, and returns it.
    pub fn set_running(
        &self,
        cluster: ClusterNode,
        inference: Inference,
        resources: ResourceControllers,
        rollouts: RolloutTasks,
        feedback: FeedbackHandle,
        inference_log: InferenceLog,
    ) -> &RunningNode {
        self.running.get_or_init(|| RunningNode {
            consensus: cluster.consensus.clone(),
            artifacts: cluster.artifacts.clone(),
            peers: cluster.peers.clone(),
            inference,
            resources,
            rollouts,
            feedback,
            inference_log,
            joined_at: Instant::now(),
            cluster: RwLock::new(Some(cluster)),
        })
    }

    /// Returns the running node without blocking, or an error if the node has not joined yet.
    pub fn running(&self) -> Result<&RunningNode, Starting> {
        self.running.get().ok_or(Starting)
    }

    /// Whether this node can serve predictions and is not stopping.
    pub fn ready(&self) -> bool {
        *self.ready.borrow()
    }

    /// Reports from now on that the node is not ready. It still answers requests.
    pub fn leave(&self) {
        self.leaving.store(true, Ordering::Relaxed);
        self.update_readiness();
        if let Ok(running) = self.running() {
            running.inference.note_departure();
        }
    }

    /// Closes the client connections as a stop does, but leaves the ports open.
    pub(crate) async fn drain_connections(&self) {
        self.draining.store(true, Ordering::Relaxed);
        tokio::time::sleep(LAME_DUCK).await;
        self.close_connections.notify_waiters();
        tokio::time::sleep(LAME_DUCK).await;
    }

    /// Whether responses ask HTTP/1 clients to close their connection.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed) || self.stopping.is_cancelled()
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Updates whether this node can serve requests.
    pub fn update_readiness(&self) {
        let can_answer = |running: &RunningNode| {
            // These waits only delay readiness. A ready node stays ready, even if another voter stops responding.
            let is_still_joining = || {
                running.awaits_health()
                    || (!self.settings.non_voting && running.awaits_vote())
                    || running.running_outdated_member().is_some()
            };
            running.inference.ready() && (self.ready() || !is_still_joining())
        };
        let ready = !self.is_leaving() && self.running.get().is_some_and(can_answer);
        self.ready.send_if_modified(|known| std::mem::replace(known, ready) != ready);
    }

    /// Watches changes of [`Node::ready`].
    pub fn watch_ready(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }
}

#[cfg(test)]
impl Node {
    /// Creates a node that has not joined, for tests. Needs `ORT_DYLIB_PATH`, which `make test` sets.
    #[allow(clippy::expect_used)]
    pub(crate) fn alone(settings: Settings) -> Arc<Self> {
        let metrics = Metrics::new().expect("metrics");
        let onnx = EngineContext::find_and_load().expect("ONNX Runtime");
        let security = Security::new(false, false);
        let here = Handle::current();
        Self::new(settings, metrics, onnx, security, here.clone(), here, None)
    }
}

#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("this node is starting and has not joined a cluster yet; try again shortly")]
pub struct Starting;

impl From<Starting> for Status {
    fn from(starting: Starting) -> Self {
        Status::unavailable(starting.to_string())
    }
}
