//! Reads from the Raft log which decisions (routed prediction requests) of other nodes were credited with a reward, and
//! takes over the decisions of removed nodes. The log has these credits in batches, called deltas.
//!
//! A node follows the nodes that it would take over from next. So it knows which of their decisions have a
//! reward for as long as rewards may come, even if the event history does not go back that far.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::members::NODE_ID_OFFSET;
use starling_domain::rollouts::Credits;
use starling_domain::{LogIndex, LogTime, NodeId};
use tokio::sync::watch;

use super::FeedbackError;
use super::following::FollowedNodes;
use super::replicated::{DecisionOwner, Predecessor, ReplicatedLog};
use super::store::RewardStore;

/// Time between checks for removed nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between readings of the other nodes' credits.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of credits that are passed to the store at once, because its thread has other work as well.
const CREDITS_AT_ONCE: usize = 64;

/// Reason why the credits could not be read.
enum CreditReadError {
    StoreEnded(FeedbackError),
    NotNow(String),
}

impl From<FeedbackError> for CreditReadError {
    fn from(error: FeedbackError) -> Self {
        Self::StoreEnded(error)
    }
}

/// Runs until the store has ended. Begins when `has_position` is true, because a node that has lost its journal must
/// not write before it knows the number of its next delta.
pub(super) async fn run(
    store: RewardStore,
    replicated: Arc<dyn ReplicatedLog>,
    mut has_position: watch::Receiver<bool>,
) {
    if has_position.wait_for(|has_position| *has_position).await.is_err() {
        return;
    }
    let mut following = match store.following().await {
        Ok(following) => following,
        Err(error) => return tracing::debug!(%error, "cannot start tracking the rewards of other nodes"),
    };
    let mut last_read: Option<Instant> = None;
    loop {
        let is_new = |removed: &Predecessor| !following.taken_over_nodes.contains(&removed.node);
        let removed: Vec<_> = replicated.predecessors().into_iter().filter(is_new).collect();
        if !removed.is_empty() || last_read.is_none_or(|at| at.elapsed() >= FOLLOW_INTERVAL) {
            last_read = Some(Instant::now());
            match take_over(&store, &*replicated, &mut following, &removed).await {
                Ok(()) => {}
                Err(CreditReadError::StoreEnded(error)) => {
                    return tracing::debug!(%error, "stopped tracking the rewards of other nodes");
                }
                Err(CreditReadError::NotNow(reason)) => {
                    tracing::warn!(
                        reason,
                        removed = removed.len(),
                        "cannot read the rewards that other nodes have credited"
                    );
                    tokio::time::sleep(FOLLOW_INTERVAL).await;
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads all new credits, then takes over from the removed nodes.
async fn take_over(
    store: &RewardStore,
    replicated: &dyn ReplicatedLog,
    following: &mut FollowedNodes,
    removed: &[Predecessor],
) -> Result<(), CreditReadError> {
    forget_unknown(store, replicated, following).await?;
    let nodes = replicated.followed().into_iter().chain(removed.iter().map(|removed| removed.node));
    let nodes = nodes.filter(|node| !following.taken_over_nodes.contains(node)).collect();
    read_credits(store, replicated, following, nodes).await?;
    for Predecessor { node, newest } in removed {
        store.take_over(*node, *newest).await?;
        following.taken_over_nodes.insert(*node);
        tracing::info!(%node, "this node now handles feedback for the predictions of a removed node");
    }
    Ok(())
}

/// Drops the accounts of the removed nodes that the state has forgotten.
async fn forget_unknown(
    store: &RewardStore,
    replicated: &dyn ReplicatedLog,
    following: &mut FollowedNodes,
) -> Result<(), FeedbackError> {
    let applied = replicated.view().applied.get();
    // After a start, the state may be older than the journal, and not know a node yet.
    let is_forgotten = |node: &&NodeId| {
        node.get().saturating_sub(NODE_ID_OFFSET) < applied
            && replicated.owner_of(**node) == DecisionOwner::UnknownNode
    };
    for node in
        Vec::from_iter(following.nodes.union(&following.taken_over_nodes).filter(is_forgotten).copied())
    {
        store.forget_node(node).await?;
        following.nodes.remove(&node);
        following.taken_over_nodes.remove(&node);
    }
    Ok(())
}

/// Reads the credits of these nodes from the event history: only new ones for nodes that are already
/// followed, all of them for the others.
async fn read_credits(
    store: &RewardStore,
    replicated: &dyn ReplicatedLog,
    following: &mut FollowedNodes,
    nodes: BTreeSet<NodeId>,
) -> Result<(), CreditReadError> {
    let known = following.clone();
    let start = |node: &NodeId| {
        if known.nodes.contains(node) {
            known.until
        } else {
            // The log has no credits for a node before it joined.
            LogIndex::new(node.get().saturating_sub(NODE_ID_OFFSET))
        }
    };
    let Some(mut next) = nodes.iter().map(start).min() else { return Ok(()) };
    let newest_delta = replicated.newest_delta();
    // Each delta names the one before it. Finds the nodes whose credits were in a delta that should have been
    // read but is missing.
    let have_missed = |before: Option<LogIndex>, next: LogIndex| {
        let is_missing = |node: &&NodeId| before.is_some_and(|before| before >= start(node).max(next));
        nodes.iter().filter(is_missing).copied().collect::<Vec<_>>()
    };
    for node in nodes.difference(&known.nodes) {
        store.mark_gap(*node).await?;
    }
    // Searching the history for the next entry takes longer than seeing that there is no new delta.
    let is_behind = |next: LogIndex| newest_delta.is_some_and(|newest| newest >= next);
    while is_behind(next)
        && let Some(page) = replicated.deltas(next).await.map_err(CreditReadError::NotNow)?
    {
        let mut received: BTreeMap<NodeId, Vec<(LogTime, Credits)>> = BTreeMap::new();
        for delta in page.deltas {
            for node in have_missed(delta.previous, next) {
                send(store, &mut received).await?;
                store.mark_gap(node).await?;
            }
            next = LogIndex::new(delta.index.get() + 1);
            for credits in delta.credits {
                if nodes.contains(&credits.home) && delta.index >= start(&credits.home) {
                    received.entry(credits.home).or_default().push((delta.at, credits));
                }
            }
        }
        send(store, &mut received).await?;
        next = next.max(page.next);
    }
    for node in have_missed(newest_delta, next) {
        store.mark_gap(node).await?;
    }
    if next > known.until || !nodes.is_subset(&known.nodes) {
        following.until = known.until.max(next);
        following.nodes.extend(nodes.iter().copied());
        store.mark_read(following.until).await?;
    }
    Ok(())
}

async fn send(
    store: &RewardStore,
    received: &mut BTreeMap<NodeId, Vec<(LogTime, Credits)>>,
) -> Result<(), FeedbackError> {
    for (node, credits) in std::mem::take(received) {
        for chunk in credits.chunks(CREDITS_AT_ONCE) {
            store.apply_credits(node, chunk.to_vec()).await?;
        }
    }
    Ok(())
}
