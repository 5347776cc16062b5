//! Fan-out queries for node-local data. The node that receives a query sends it to the others over the peer
//! port, and reports those that do not respond.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use starling_domain::NodeId;
use starling_proto::admin::SilentNode;
use starling_proto::peer::peer_admin_client::PeerAdminClient;
use starling_raft::peers::PeerChannel;
use tonic::{Response, Status};

use crate::node::RunningNode;

/// Longest wait for another node.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for a response from the leader.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 64 << 20;

pub(crate) type OtherNode = PeerAdminClient<PeerChannel>;

/// Returns the responses of the nodes that a request is for: all of them, one, or this one if the id is 0.
/// `own` computes this node's response, and `query` calls another node. Also returns the nodes that have not
/// responded.
pub(crate) async fn query_selected<T, F>(
    running: &RunningNode,
    timeout: Duration,
    node_id: u64,
    all_nodes: bool,
    own: impl FnOnce() -> Result<T, Status>,
    query: impl Fn(OtherNode) -> F,
) -> Result<(Vec<T>, Vec<SilentNode>), Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    if all_nodes {
        return Ok(query_all(running, timeout, own()?, query).await);
    }
    let answer = match requested_peer(running, node_id) {
        None => own()?,
        Some(node_id) => {
            let answer = query_one(running, node_id, timeout, &query).await;
            answer.map_err(|status| {
                Status::new(
                    status.code(),
                    format!("node {node_id}: {}", unresponsive_node(node_id, &status).why),
                )
            })?
        }
    };
    Ok((vec![answer], Vec::new()))
}

/// Returns the node that a request names, unless it is this one.
pub(crate) fn requested_peer(running: &RunningNode, node_id: u64) -> Option<NodeId> {
    let named = NodeId::new(node_id);
    (node_id != 0 && named != running.consensus.node_id()).then_some(named)
}

/// Returns the responses of all nodes. `own` is the response of this node. `query` calls another node, and gets
/// at most half of `timeout`. Also returns the nodes that have not responded.
pub(crate) async fn query_all<T, F>(
    running: &RunningNode,
    timeout: Duration,
    own: T,
    query: impl Fn(OtherNode) -> F,
) -> (Vec<T>, Vec<SilentNode>)
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let others = others(running);
    let calls = others.iter().copied().map(|node_id| query_one(running, node_id, timeout, &query));
    let calls = join_all(calls).await;
    let mut answers = vec![own];
    let mut silent = Vec::new();
    for (node_id, answer) in others.iter().zip(calls) {
        match answer {
            Ok(answer) => answers.push(answer),
            Err(status) => silent.push(unresponsive_node(*node_id, &status)),
        }
    }
    (answers, silent)
}

async fn query_one<T, F>(
    running: &RunningNode,
    node_id: NodeId,
    timeout: Duration,
    query: &impl Fn(OtherNode) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let timeout = NODE_TIMEOUT.min(timeout / 2);
    match tokio::time::timeout(timeout, query(client(running, node_id)?)).await {
        Ok(answer) => answer.map(Response::into_inner),
        Err(_) => Err(Status::unavailable(format!("no answer within {timeout:?}"))),
    }
}

/// All members but this node.
pub(crate) fn others(running: &RunningNode) -> Vec<NodeId> {
    let this = running.consensus.node_id();
    let state = running.consensus.applied().state;
    state.members.iter().map(|member| member.node_id).filter(|node_id| *node_id != this).collect()
}

/// Members that are in contact with the leader; without one, those that this node sees through gossip.
pub(crate) fn live(running: &RunningNode) -> BTreeSet<NodeId> {
    running.peers.health().borrow().in_contact()
}

pub(crate) fn client(running: &RunningNode, node_id: NodeId) -> Result<OtherNode, Status> {
    // Just after a node has joined, the leader may know of it before gossip does.
    let is_healthy = running.peers.health().borrow().healthy.contains(&node_id);
    if !is_healthy && !running.peers.live().borrow().contains_key(&node_id) {
        return Err(Status::unavailable("it is unreachable"));
    }
    let channel = running.peers.channel(node_id).map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(PeerAdminClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
}

pub(crate) fn unresponsive_node(node_id: NodeId, status: &Status) -> SilentNode {
    SilentNode { node_id: node_id.get(), why: status.message().to_owned() }
}
