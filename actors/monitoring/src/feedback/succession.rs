//! Reads from the Raft log which decisions (routed prediction requests) of other nodes were credited with a reward, and
//! takes over the decisions of removed nodes. The log has these credits in batches, called deltas.
//!
//! The deltas are read from the event history, which may drop them while their decisions can still be rewarded. So a
//! node does not wait for a removal: it *follows* the nodes that it would take over from, by regularly copying their
//! credits to its own store. If it may have missed some, it records a *gap*.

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
    Store(FeedbackError),
    NotNow(String),
}

impl From<FeedbackError> for CreditReadError {
    fn from(error: FeedbackError) -> Self {
        Self::Store(error)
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

    let mut following = loop {
        match store.following().await {
            Ok(following) => break following,
            Err(_) if store.has_ended() => return,
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    let mut last_read: Option<Instant> = None;
    while !store.has_ended() {
        let is_new = |removed: &Predecessor| !following.taken_over_nodes.contains(&removed.node);
        let removed: Vec<_> = replicated.predecessors().into_iter().filter(is_new).collect();
        let is_due = !removed.is_empty() || last_read.is_none_or(|at| at.elapsed() >= FOLLOW_INTERVAL);
        // A failing store has to keep each gap in memory, so it gets no new ones.
        if is_due && !store.is_failing() {
            last_read = Some(Instant::now());
            match follow_and_take_over(&store, &*replicated, &mut following, &removed).await {
                Ok(()) => {}
                Err(CreditReadError::Store(error)) => {
                    tracing::debug!(%error, "the rewards of other nodes wait for the store");
                    last_read = None;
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
async fn follow_and_take_over(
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

/// Drops the stored credits of nodes that were removed so long ago that the replicated state no longer lists them.
async fn forget_unknown(
    store: &RewardStore,
    replicated: &dyn ReplicatedLog,
    following: &mut FollowedNodes,
) -> Result<(), FeedbackError> {
    let applied = replicated.view().applied.get();
    // After a restart, the replicated state may lag and not know a node yet. So a node counts as forgotten only if the
    // log entry at which it joined has been applied. The index of that entry is its id minus `NODE_ID_OFFSET`.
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
    let already_followed = following.clone();
    let Some(mut next) = nodes.iter().map(|node| first_unread_index(&already_followed, *node)).min() else {
        return Ok(());
    };

    let newest_delta = replicated.newest_delta();

    // Nodes that were not followed before start with a gap, because their early deltas may have expired.
    for node in nodes.difference(&already_followed.nodes) {
        store.mark_gap(*node).await?;
    }

    // This cheap check avoids a search of the history when there is no new delta.
    let has_unread_deltas = |next: LogIndex| newest_delta.is_some_and(|newest| newest >= next);
    while has_unread_deltas(next)
        && let Some(page) = replicated.deltas(next).await.map_err(CreditReadError::NotNow)?
    {
        let mut received: BTreeMap<NodeId, Vec<(LogTime, Credits)>> = BTreeMap::new();
        for delta in page.deltas {
            // Each delta has the index of the previous one, which reveals a lost delta. Credits that were read before
            // the gap must reach the store first.
            for node in nodes_with_gap(&nodes, &already_followed, delta.previous, next) {
                flush_to_store(store, &mut received).await?;
                store.mark_gap(node).await?;
            }
            next = LogIndex::new(delta.index.get() + 1);
            for credits in delta.credits {
                if nodes.contains(&credits.home)
                    && delta.index >= first_unread_index(&already_followed, credits.home)
                {
                    received.entry(credits.home).or_default().push((delta.at, credits));
                }
            }
        }

        flush_to_store(store, &mut received).await?;
        next = next.max(page.next);
    }

    // The newest delta may be lost too, and no later one would reveal that.
    for node in nodes_with_gap(&nodes, &already_followed, newest_delta, next) {
        store.mark_gap(node).await?;
    }

    if next > already_followed.until || !nodes.is_subset(&already_followed.nodes) {
        following.until = already_followed.until.max(next);
        following.nodes.extend(nodes.iter().copied());
        store.mark_read(following.until).await?;
    }
    Ok(())
}

fn first_unread_index(followed: &FollowedNodes, node: NodeId) -> LogIndex {
    if followed.nodes.contains(&node) {
        followed.until
    } else {
        // The log has no credits for a node before it joined.
        LogIndex::new(node.get().saturating_sub(NODE_ID_OFFSET))
    }
}

/// Takes the index of a delta that should have been read by now. If the read position `next` has not passed it, the
/// history has lost that delta, and the nodes whose credits it may have contained are returned.
fn nodes_with_gap(
    nodes: &BTreeSet<NodeId>,
    followed: &FollowedNodes,
    delta_index: Option<LogIndex>,
    next: LogIndex,
) -> Vec<NodeId> {
    let Some(delta_index) = delta_index else { return Vec::new() };
    nodes
        .iter()
        .copied()
        .filter(|node| delta_index >= first_unread_index(followed, *node).max(next))
        .collect()
}

async fn flush_to_store(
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
