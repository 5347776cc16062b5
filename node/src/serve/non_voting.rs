//! The membership of a non-voting node: it leaves when it stops, and joins again if it was removed while it was away.

use std::time::Duration;

use starling_raft::cluster_node::{Fatal, FatalKind};
use starling_server::node::Node;
use starling_server::servers::handover::{self, Departure};

use super::non_voting_dir;

/// Whether the node should start again as a new member after this error. That is the case if it is non-voting
/// and was removed while it was down or partitioned. After `starling node remove`, a connected node just
/// ends. In both cases, this function marks the data directory as that of a removed node.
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

/// Hands over the node's data, and then removes it from the cluster. The node must have stopped serving. If the
/// data cannot be handed over, the node stays a member, so that a restart can still deliver it.
pub(super) async fn leave(node: &Node, limit: Duration) {
    match handover::finish(node, Departure::Leave, limit).await {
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
