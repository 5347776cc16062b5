//! The membership of a non-voting node: it refuses a cluster that is too old, leaves when it stops, and joins
//! again if it was removed while it was away.

use std::fmt::Display;
use std::time::{Duration, Instant};

use starling_domain::members::NON_VOTING_SINCE;
use starling_domain::{NodeId, State};
use starling_raft::cluster_node::{ClusterNode, Fatal, FatalKind};
use starling_raft::consensus::Consensus;
use starling_server::servers::Node;

use super::non_voting_dir;

const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Shortest time without a quorum after which a stopping node gives up. An election takes less.
const QUORUM_AWAITED_MIN: Duration = Duration::from_secs(2);

/// Resolves with a message if this node is non-voting and a member is too old to know what that means. As
/// the leader, that member would give this node a vote.
pub(super) async fn unsupported(node: &Node) -> String {
    if let Some(running) = node.running().ok().filter(|_| node.settings.non_voting) {
        let mut applied = running.consensus.watch_applied();
        loop {
            let found = too_old(&applied.borrow_and_update().state, running.consensus.node_id());
            if let Some(refusal) = found {
                return refusal;
            }
            if applied.changed().await.is_err() {
                break;
            }
        }
    }
    std::future::pending().await
}

fn too_old(state: &State, own: NodeId) -> Option<String> {
    // A state from before this node joined has members that may be gone or upgraded by now.
    state.members.get(own)?;
    let old = state.members.iter().find(|member| member.max_feature_level < NON_VOTING_SINCE)?;
    Some(format!(
        "key 'non_voting' requires feature level {NON_VOTING_SINCE} on all members, and node {} supports only {}; upgrade or remove that node first",
        old.node_id, old.max_feature_level
    ))
}

/// Whether the node should start again as a new member after this error. That is the case if it is non-voting
/// and was removed while it was down or cut off. After `starling node remove`, a connected node just ends.
pub(super) fn rejoins_after(node: &Node, fatal: &Fatal) -> bool {
    let Ok(running) = node.running() else { return false };
    let own = running.consensus.node_id();
    let is_removed = fatal.kind == FatalKind::Removed;
    if !node.settings.non_voting || !is_removed || !non_voting_dir::mark_removed(&node.settings.data_dir) {
        return false;
    }
    let saw_removal = running.consensus.applied().state.members.was_removed(own);
    let rejoins = !(saw_removal && running.inference.has_caught_up());
    if rejoins {
        tracing::warn!("this non-voting node was removed while it was away; it restarts as a new member");
    }
    rejoins
}

/// Hands over feedback and logged predictions, and then removes this node from the cluster. The node must
/// have stopped serving. If the data cannot be handed over, the node stays a member, so that a restart can
/// still deliver it.
pub(super) async fn leave(node: &Node, limit: Duration) {
    let Ok(running) = node.running() else { return };
    let cluster = running.cluster.read().await;
    let Some(cluster) = cluster.as_ref() else { return };
    let patience = QUORUM_AWAITED_MIN.max(node.settings.election_timeout_max * 2);
    let time = TimeLimit { consensus: &running.consensus, deadline: Instant::now() + limit, patience };
    let feedback = time.repeat(|| time.with_quorum(running.feedback.hand_over(cluster)));
    // A shared `record_place` can be written without a quorum.
    let predictions = time.repeat(|| running.record.flush());
    let outcome = match tokio::join!(Box::pin(feedback), Box::pin(predictions)) {
        (Ok(()), Ok(())) => Box::pin(remove(cluster, &time)).await,
        (Err(reason), _) => Err(format!("its feedback was not handed over: {reason}")),
        (_, Err(reason)) => Err(format!("its logged predictions were not handed over: {reason}")),
    };
    match outcome {
        Ok(()) => {
            non_voting_dir::mark_removed(&node.settings.data_dir);
            tracing::info!("this non-voting node has handed over its data and left the cluster");
        }
        Err(reason) => tracing::warn!(
            reason,
            "this non-voting node could not leave the cluster; it is removed after some minutes unless it is started again"
        ),
    }
}

async fn remove(cluster: &ClusterNode, time: &TimeLimit<'_>) -> Result<(), String> {
    time.with_quorum(cluster.leave(time.deadline.saturating_duration_since(Instant::now()))).await
}

/// Ends the steps of leaving at a deadline, or early if there is no quorum, as when a whole cluster stops.
struct TimeLimit<'a> {
    consensus: &'a Consensus,
    deadline: Instant,
    /// How long the quorum may be missing.
    patience: Duration,
}

impl TimeLimit<'_> {
    /// Repeats a step until it succeeds, the time is over, or it has failed without a quorum.
    async fn repeat<E: Display, F: Future<Output = Result<(), E>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<(), String> {
        let (began, mut reason) = (Instant::now(), "`shutdown_grace` is over".to_owned());
        loop {
            match tokio::time::timeout_at(self.deadline.into(), step()).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => reason = error.to_string(),
                Err(_) => return Err(reason),
            }
            let is_hopeless = began.elapsed() >= self.patience && !self.consensus.status().has_quorum;
            if is_hopeless || Instant::now() + RETRY_PAUSE >= self.deadline {
                return Err(reason);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Runs a step that waits for the Raft log, until the quorum has been missing for too long.
    async fn with_quorum<E: Display>(&self, step: impl Future<Output = Result<(), E>>) -> Result<(), String> {
        let lost = async {
            let mut seen = Instant::now();
            while seen.elapsed() < self.patience {
                tokio::time::sleep(RETRY_PAUSE).await;
                if self.consensus.status().has_quorum {
                    seen = Instant::now();
                }
            }
        };
        tokio::select! {
            done = step => done.map_err(|error| error.to_string()),
            () = lost => Err("the cluster has no quorum".to_owned()),
        }
    }
}
