//! Applies the cluster's health to calls between nodes: which node can be called, how long to wait for it, and which
//! node takes over the data of another one. That node is the custodian. An ordinary member is one that was not started
//! as non-voting.

use std::future::Future;
use std::time::Duration;

use starling_domain::{NodeId, State};
use starling_raft::health::{ClusterHealth, NodeProblem};
use starling_raft::membership::is_non_voting;
use starling_raft::peers::Peers;

/// Time that a call gets even if its node is unhealthy, because health lags behind a node that has returned.
const CALL_TIME_MIN: Duration = Duration::from_secs(1);

/// The reason why a member gets no work. `None` also for a new member that has not been checked yet.
pub fn problem(health: &ClusterHealth, node: NodeId) -> Option<&NodeProblem> {
    if health.healthy.contains(&node) { None } else { health.problems.get(&node) }
}

/// Returns the reason why `from` should not wait for `to`. `None` if nothing is known to be wrong.
pub fn unreachable_reason(health: &ClusterHealth, from: NodeId, to: NodeId) -> Option<String> {
    let is_cut = health.broken_links.contains(&(from, to));
    let broken_link = || is_cut.then(|| format!("the link from node {from} to node {to} is down"));
    problem(health, to).map(ToString::to_string).or_else(broken_link)
}

/// Runs a call to another node. Gives up with the reason if that node is or becomes unhealthy.
pub async fn while_healthy<T>(peers: &Peers, to: NodeId, call: impl Future<Output = T>) -> Result<T, String> {
    let from = peers.identity().node_id;
    let mut health = peers.health();
    let unhealthy = async {
        tokio::time::sleep(CALL_TIME_MIN).await;
        loop {
            let found = unreachable_reason(&health.borrow_and_update(), from, to);
            if let Some(reason) = found {
                return reason;
            }
            if health.changed().await.is_err() {
                return "this node is stopping".to_owned();
            }
        }
    };
    tokio::select! {
        answer = call => Ok(answer),
        reason = unhealthy => Err(reason),
    }
}

/// Chooses the ordinary member that stores data for the non-voting node `from`. The choice stays the same
/// while members and health do, so that a repeated call reaches the node that may have the data already.
pub fn custodian(state: &State, health: &ClusterHealth, from: NodeId) -> Result<NodeId, String> {
    let ordinary = state.members.iter().filter(|member| !is_non_voting(member)).map(|member| member.node_id);
    choose(ordinary, health, from).ok_or_else(|| "no node without `non_voting` can be reached".to_owned())
}

/// Returns the ordinary members that `from` can reach and that stay when `leaving` goes, the best custodian first.
/// The order is that of the ring of ids after `leaving`, so that each node is the first choice of one other.
pub fn staying(state: &State, health: &ClusterHealth, from: NodeId, leaving: NodeId) -> Vec<NodeId> {
    let stays = |node: NodeId| {
        let has_handed_over_data = state.members.handovers.stamp(node).is_some();
        node != leaving && !health.stopping.contains(&node) && !has_handed_over_data
    };
    let members = state.members.iter().filter(|member| !is_non_voting(member) && stays(member.node_id));
    let mut members =
        Vec::from_iter(members.filter(|member| unreachable_reason(health, from, member.node_id).is_none()));
    members.sort_by_key(|member| (member.draining, member.node_id < leaving, member.node_id));
    members.into_iter().map(|member| member.node_id).collect()
}

/// A rendezvous hash, which spreads the data of different nodes over different custodians.
fn rank(custodian: NodeId, source: NodeId) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&custodian.get().to_le_bytes(), source.get())
}

/// Picks the other reachable node with the lowest [`rank`]. A stopping node is picked only if all of them are stopping.
fn choose(ordinary: impl Iterator<Item = NodeId>, health: &ClusterHealth, from: NodeId) -> Option<NodeId> {
    let reachable =
        ordinary.filter(|node| *node != from && unreachable_reason(health, from, *node).is_none());
    reachable.min_by_key(|node| (health.stopping.contains(node), rank(*node, from)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_goes_to_a_reachable_node_and_to_a_stopping_one_only_if_there_is_no_other() {
        let from = NodeId::new(9);
        let nodes = [1, 2].map(NodeId::new);
        let chosen = |health: &ClusterHealth| choose(nodes.into_iter(), health, from);
        let mut health = ClusterHealth::default();
        let first = chosen(&health).unwrap();
        health.stopping.insert(first);
        let second = chosen(&health).unwrap();
        assert_ne!(second, first);
        health.broken_links.insert((from, second));
        assert_eq!(chosen(&health), Some(first));
        health.broken_links.insert((from, first));
        assert_eq!(chosen(&health), None);
    }
}
