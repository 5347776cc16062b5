//! Hands the data that only this node has to the members that stay: at every orderly stop, because a node
//! cannot distinguish a restart from a replacement, and before `starling node remove`.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::NodeId;
use starling_domain::handover::HANDOVER_SINCE;
use starling_monitoring::inference_log::HandoverError;
use starling_raft::consensus::Consensus;
use starling_raft::test_speedup::shortened;
use starling_resources::peer_health::staying;

use crate::node::{Node, RunningNode};

const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Shortest time without a quorum after which a stopping node gives up. An election takes less.
const QUORUM_WAIT_MIN: Duration = Duration::from_secs(2);
/// A node that has stopped serving for its removal starts again if it is still a member after this time.
const REMOVED_WITHIN: Duration = Duration::from_secs(30);

/// The reason why a node hands over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// The node remains a member.
    Stop,
    /// The node is non-voting, and removes itself.
    Leave,
    /// `starling node remove`.
    Removal,
}

impl Departure {
    /// Whether the inference log is handed over. A stop skips that if it could not succeed, as when a whole cluster stops.
    /// The *inference log* holds the logged predictions and their labels.
    pub fn includes_log(self, running: &RunningNode) -> bool {
        // A handover is announced in the Raft log, which clusters of an older feature level do not support.
        let can_announce = running.consensus.applied().state.cluster.feature_level >= HANDOVER_SINCE;
        let has_target = !handover_targets(running).is_empty();
        match self {
            Self::Stop => can_announce && has_target && running.inference_log.has_data(),
            Self::Leave => true,
            // Even an empty inference log is handed over, because the other nodes cannot know that it is empty.
            Self::Removal => has_target || running.inference_log.has_data(),
        }
    }
}

/// The other members that can take over this node's data.
fn handover_targets(running: &RunningNode) -> Vec<NodeId> {
    let this_node = running.consensus.node_id();
    let health = running.peers.health().borrow().clone();
    staying(&running.consensus.applied().state, &health, this_node, this_node)
}

/// Copies model files and the inference log while the node still serves.
pub async fn prepare(running: &RunningNode, departure: Departure) -> Result<(), String> {
    let handover_targets = handover_targets(running);
    if departure != Departure::Removal
        && (handover_targets.is_empty() || !running.consensus.status().has_quorum)
    {
        return Ok(());
    }
    // `last_copies` finds the model files that no other member has.
    let copies = running.cluster.read().await.as_ref().map(|cluster| cluster.last_copies());
    let copies = copies.ok_or("the node has stopped")?;
    let log = async {
        if departure.includes_log(running) && running.inference_log.has_data() {
            running.inference_log.copy_ahead().await.map_err(|error| error.to_string())?;
        }
        Ok(())
    };
    let (files, log) = tokio::join!(Box::pin(copies.copy_files(&handover_targets)), Box::pin(log));
    files.and(log)
}

/// While the node still serves, transfers its Raft leadership, its work for jobs and the models that only it has loaded.
/// It also gives up its Raft vote if the other voters need that.
pub async fn give_up_work(running: &RunningNode, limit: Duration) {
    let vote = async {
        if let Some(cluster) = running.cluster.read().await.as_ref() {
            cluster.hand_over(limit).await;
        }
    };
    let jobs = starling_jobs::wait_for_release(&running.consensus, limit);
    tokio::join!(Box::pin(vote), Box::pin(running.inference.hand_over_models(limit)), Box::pin(jobs));
}

/// Ends batch jobs, stream jobs and controllers, answers the open requests and refuses new ones.
pub async fn stop_serving(running: &RunningNode, timeout: Duration) {
    running.rollouts.stop();
    running.resources.stop();
    running.inference.shutdown(timeout).await;
}

/// Hands over feedback and the rest of the inference log, after [`stop_serving`]. Only a restart undoes this.
pub async fn finish(node: &Node, departure: Departure, limit: Duration) -> Result<(), String> {
    let running = node.running().map_err(|starting| starting.to_string())?;
    let cluster = running.cluster.read().await;
    let cluster = cluster.as_ref().ok_or("the node has stopped")?;
    let timeout = QUORUM_WAIT_MIN.max(node.settings.election_timeout_max * 2);
    let time = TimeLimit { consensus: &running.consensus, deadline: Instant::now() + limit, timeout };

    // A stopping node skips its feedback if no member could take it, as when the whole cluster stops.
    let is_hopeless = || {
        departure == Departure::Stop
            && (handover_targets(running).is_empty() || !running.consensus.status().has_quorum)
    };
    let feedback = async {
        if is_hopeless() {
            return Ok(());
        }
        let attempt = || async {
            let handed_over = time.with_quorum(running.feedback.hand_over(cluster)).await;
            handed_over.map_err(if is_hopeless() { HandoverError::Blocked } else { HandoverError::Failed })
        };
        time.repeat(attempt).await
    };

    let log = async {
        if !departure.includes_log(running) {
            return Ok(());
        }
        // If the inference log is in shared storage (the setting `record_place`), this step needs no quorum.
        let stamp = time.repeat(|| running.inference_log.hand_over()).await?;
        if departure != Departure::Leave {
            let announce = || time.with_quorum(running.inference_log.announce_handover(stamp));
            time.repeat(|| async { announce().await.map_err(HandoverError::Failed) }).await?;
        }
        Ok::<_, String>(())
    };
    let (feedback_result, log_result) = tokio::join!(Box::pin(feedback), Box::pin(log));

    feedback_result.map_err(|reason| format!("its feedback was not handed over: {reason}"))?;
    log_result.map_err(|reason| format!("its logged predictions were not handed over: {reason}"))?;

    if departure == Departure::Leave {
        let time_left = time.deadline.saturating_duration_since(Instant::now());
        Box::pin(time.with_quorum(cluster.leave(time_left))).await?;
    }
    Ok(())
}

/// The part of a removal that runs on the node itself. Once the final phase (`is_final`) has started, it
/// continues even if the caller disconnects.
pub(super) async fn before_removal(node: Arc<Node>, is_final: bool) -> Result<(), String> {
    let running = node.running().map_err(|starting| starting.to_string())?;
    if !is_final {
        return prepare(running, Departure::Removal).await;
    }
    let control = node.control.clone();
    let grace = node.settings.shutdown_grace;
    let task = control.spawn(async move {
        tracing::info!("this node is being removed: it stops serving, and hands over its data");
        node.leave();
        if let Ok(running) = node.running() {
            // Load balancers need this time to notice that the node is not ready.
            tokio::join!(give_up_work(running, grace / 2), tokio::time::sleep(node.settings.shutdown_delay));
            node.drain_connections().await;
            stop_serving(running, grace / 2).await;
        }
        let finished = finish(&node, Departure::Removal, grace).await;
        tokio::spawn(async move {
            tokio::time::sleep(shortened(REMOVED_WITHIN)).await;
            // The process still runs, so the removal has not happened. This signal makes the node start again.
            node.was_not_removed.cancel();
        });
        finished
    });
    task.await.map_err(|panic| panic.to_string())?
}

/// Gives a node that has carried out its own removal the time to answer the call, before its process ends.
pub async fn await_removal_response(node: &Node) {
    let Ok(running) = node.running() else { return };
    let deadline = Instant::now() + QUORUM_WAIT_MIN;
    let mut is_removing = node.removals.includes(running.consensus.node_id());
    // The check precedes the sleep, so one more pause follows the end of the removal. The response is sent in it.
    while is_removing && Instant::now() < deadline {
        is_removing = node.removals.includes(running.consensus.node_id());
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Ends the steps of a handover at a deadline, or early if there is no quorum, as when a whole cluster stops.
struct TimeLimit<'a> {
    consensus: &'a Consensus,
    deadline: Instant,
    /// How long the quorum may be missing.
    timeout: Duration,
}

impl TimeLimit<'_> {
    /// Repeats a step until it succeeds or is blocked, the time is over, or it has failed without a quorum.
    async fn repeat<T, F: Future<Output = Result<T, HandoverError>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, String> {
        let started = Instant::now();
        let mut reason = "`shutdown_grace` is over".to_owned();
        loop {
            match tokio::time::timeout_at(self.deadline.into(), step()).await {
                Ok(Ok(done)) => return Ok(done),
                Ok(Err(HandoverError::Blocked(cause))) => return Err(cause),
                Ok(Err(HandoverError::Failed(cause))) => reason = cause,
                Err(_) => return Err(reason),
            }
            let is_hopeless = started.elapsed() >= self.timeout && !self.consensus.status().has_quorum;
            if is_hopeless || Instant::now() + RETRY_PAUSE >= self.deadline {
                return Err(reason);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Runs a step that waits for the Raft log, until the quorum has been missing for too long.
    async fn with_quorum<E: Display>(&self, step: impl Future<Output = Result<(), E>>) -> Result<(), String> {
        let quorum_lost = async {
            let mut last_quorum_at = Instant::now();
            while last_quorum_at.elapsed() < self.timeout {
                tokio::time::sleep(RETRY_PAUSE).await;
                if self.consensus.status().has_quorum {
                    last_quorum_at = Instant::now();
                }
            }
        };
        tokio::select! {
            done = step => done.map_err(|error| error.to_string()),
            () = quorum_lost => Err("the cluster has no quorum".to_owned()),
        }
    }
}
