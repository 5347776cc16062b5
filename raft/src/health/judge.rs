//! Decides which members are healthy, from their reports and the leader's observations. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterHealth, NodeProblem};
use starling_domain::NodeId;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct HealthReport {
    pub(super) disk: Option<NodeProblem>,
    /// Nodes to which the member has failed to connect for several seconds.
    pub(super) cannot_connect_to: BTreeSet<NodeId>,
    pub(super) applied_index: u64,
    pub(super) is_stopping: bool,
}

/// How well Raft replicates to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Replication {
    Current,
    Behind,
    /// No heartbeat has been acknowledged for several seconds.
    Silent,
}

/// The leader's observations of one member, which may be the leader itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MemberObservation {
    pub(super) is_gossiping: bool,
    /// Whether the member has just responded to a health check.
    pub(super) is_responding: bool,
    pub(super) replication: Replication,
    /// The member's last report.
    pub(super) report: HealthReport,
}

/// The leader's conclusion, which it sends to all members.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct HealthVerdict {
    pub(super) members: BTreeSet<NodeId>,
    pub(super) problems: BTreeMap<NodeId, NodeProblem>,
    pub(super) stopping: BTreeSet<NodeId>,
    /// The first member of a pair cannot connect to the second.
    pub(super) broken_links: BTreeSet<(NodeId, NodeId)>,
    /// Stopping members that need not wait for a change of the voters or of the leader.
    pub(super) may_stop: BTreeSet<NodeId>,
}

/// Evaluates all members on the leader. Leaves `may_stop` empty.
pub(super) fn judge(
    leader: NodeId,
    voters: &[NodeId],
    members: &BTreeMap<NodeId, MemberObservation>,
) -> HealthVerdict {
    let mut problems: BTreeMap<NodeId, NodeProblem> = members
        .iter()
        .filter_map(|(node, observation)| Some((*node, diagnose(observation, leader)?)))
        .collect();
    if is_leader_unreachable(leader, voters, &problems) {
        problems.retain(|_, problem| *problem != NodeProblem::CannotConnectTo(leader));
        problems.entry(leader).or_insert(NodeProblem::UnreachableLeader);
    }
    let is_healthy = |node: &NodeId| members.contains_key(node) && !problems.contains_key(node);
    let healthy = || members.iter().filter(|(node, _)| is_healthy(node));
    let stopping: BTreeSet<NodeId> = members
        .iter()
        .filter(|(node, observation)| {
            observation.report.is_stopping && (observation.is_responding || is_healthy(node))
        })
        .map(|(node, _)| *node)
        .collect();
    let broken_links = healthy()
        .flat_map(|(from, observation)| observation.report.cannot_connect_to.iter().map(|to| (*from, *to)))
        .filter(|(_, to)| is_healthy(to) && !stopping.contains(to))
        .collect();
    let members = members.keys().copied().collect();
    HealthVerdict { members, problems, stopping, broken_links, may_stop: BTreeSet::new() }
}

fn diagnose(observation: &MemberObservation, leader: NodeId) -> Option<NodeProblem> {
    if !observation.is_responding && !observation.is_gossiping {
        return Some(NodeProblem::Down);
    }
    if !observation.is_responding && observation.replication == Replication::Silent {
        return Some(NodeProblem::NotReachedBy(leader));
    }
    let behind = (observation.replication != Replication::Current).then_some(NodeProblem::Behind);
    let cut_off = observation
        .report
        .cannot_connect_to
        .contains(&leader)
        .then_some(NodeProblem::CannotConnectTo(leader));
    observation.report.disk.or(behind).or(cut_off)
}

/// Whether failed connections to the leader are blamed on the leader instead of on the cut-off voters. Two conditions
/// must hold: the leader plus the healthy voters are not a majority, and the healthy plus the cut-off voters are one,
/// so they could elect a new leader.
fn is_leader_unreachable(
    leader: NodeId,
    voters: &[NodeId],
    problems: &BTreeMap<NodeId, NodeProblem>,
) -> bool {
    let majority = voters.len() / 2 + 1;
    let others_with = |problem: Option<&NodeProblem>| {
        voters.iter().filter(|voter| **voter != leader && problems.get(voter) == problem).count()
    };
    let connected = others_with(None);
    let cut_off = others_with(Some(&NodeProblem::CannotConnectTo(leader)));
    // The 1 is the leader itself.
    connected + 1 < majority && connected + cut_off >= majority
}

/// A node's local view, without the leader's verdict.
#[derive(Debug)]
pub(super) struct LocalKnowledge<'a> {
    pub(super) this_node: NodeId,
    pub(super) report: &'a HealthReport,
    pub(super) members: BTreeSet<NodeId>,
    pub(super) gossiping: BTreeSet<NodeId>,
}

/// Combines the leader's verdict, if there is a recent one, with gossip about the nodes that it does not cover.
pub(super) fn combine(local: &LocalKnowledge<'_>, verdict: Option<&HealthVerdict>) -> ClusterHealth {
    let HealthVerdict { members: evaluated, mut problems, mut stopping, broken_links, .. } =
        verdict.cloned().unwrap_or_default();
    let silent = local.members.difference(&local.gossiping).filter(|node| !evaluated.contains(node));
    problems.extend(silent.map(|node| (*node, NodeProblem::Down)));
    if let Some(problem) = local.report.disk {
        problems.insert(local.this_node, problem);
    }
    if local.report.is_stopping {
        stopping.insert(local.this_node);
    }
    let known: BTreeSet<NodeId> = evaluated.union(&local.gossiping).copied().collect();
    // Nodes with a slow disk count as healthy if they outnumber those without a problem, so work can still be placed.
    let slow_disks = problems.values().filter(|problem| **problem == NodeProblem::DiskSlow).count();
    let without_problem = known.iter().filter(|node| !problems.contains_key(node)).count();
    let is_healthy = |node: &NodeId| match problems.get(node) {
        None => true,
        Some(problem) => *problem == NodeProblem::DiskSlow && slow_disks > without_problem,
    };
    let healthy = known.iter().copied().filter(is_healthy).collect();
    ClusterHealth { healthy, problems, stopping, broken_links, is_confirmed: verdict.is_some() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: NodeId = NodeId::new(1);

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    /// Evaluates `size` voters after `fault` has changed what the leader sees of each.
    fn verdict(size: u64, fault: impl Fn(u64, &mut MemberObservation)) -> HealthVerdict {
        let observed = |id| {
            let replication = Replication::Current;
            let report = HealthReport::default();
            let mut observation =
                MemberObservation { is_gossiping: true, is_responding: true, replication, report };
            fault(id, &mut observation);
            (NodeId::new(id), observation)
        };
        let members: BTreeMap<NodeId, MemberObservation> = (1..=size).map(observed).collect();
        judge(LEADER, &members.keys().copied().collect::<Vec<_>>(), &members)
    }

    fn problems(verdict: &HealthVerdict) -> Vec<(u64, NodeProblem)> {
        verdict.problems.iter().map(|(node, problem)| (node.get(), *problem)).collect()
    }

    #[test]
    fn each_fault_of_a_follower_is_named_by_its_cause() {
        use Replication::{Behind, Current, Silent};
        for (is_gossiping, is_responding, replication, disk, expected) in [
            (true, true, Current, None, None),
            (true, false, Current, None, None),
            (false, true, Current, None, None),
            (false, false, Current, None, Some(NodeProblem::Down)),
            (true, false, Silent, None, Some(NodeProblem::NotReachedBy(LEADER))),
            (true, true, Behind, None, Some(NodeProblem::Behind)),
            (true, true, Silent, Some(NodeProblem::DiskHangs), Some(NodeProblem::DiskHangs)),
        ] {
            let verdict = verdict(3, |id, observation| {
                if id == 3 {
                    let report = HealthReport { disk, ..HealthReport::default() };
                    *observation = MemberObservation { is_gossiping, is_responding, replication, report };
                }
            });
            assert_eq!(problems(&verdict), Vec::from_iter(expected.map(|problem| (3, problem))));
        }
    }

    #[test]
    fn the_leader_is_blamed_only_if_most_voters_cannot_connect_and_can_replace_it() {
        let cut_off = |size, cut: &[u64], dead: &[u64]| {
            problems(&verdict(size, |id, observation| {
                observation.report.cannot_connect_to.extend(cut.contains(&id).then_some(LEADER));
                observation.is_responding = !dead.contains(&id);
                observation.is_gossiping = !dead.contains(&id);
            }))
        };
        let follower = NodeProblem::CannotConnectTo(LEADER);
        assert_eq!(cut_off(3, &[2], &[]), [(2, follower)]);
        assert_eq!(cut_off(3, &[2, 3], &[]), [(1, NodeProblem::UnreachableLeader)]);
        assert_eq!(cut_off(5, &[2, 3], &[]), [(2, follower), (3, follower)]);
        assert_eq!(cut_off(5, &[2, 3, 4], &[]), [(1, NodeProblem::UnreachableLeader)]);
        assert_eq!(cut_off(3, &[2], &[3]), [(2, follower), (3, NodeProblem::Down)]);
    }

    #[test]
    fn a_link_is_broken_only_between_healthy_nodes() {
        let verdict = verdict(4, |id, observation| match id {
            2 => observation.report.cannot_connect_to = nodes(&[3, 4]),
            4 => {
                observation.is_responding = false;
                observation.is_gossiping = false;
            }
            _ => {}
        });
        assert_eq!(verdict.broken_links, BTreeSet::from([(NodeId::new(2), NodeId::new(3))]));
    }

    #[test]
    fn the_verdict_overrules_gossip_and_gossip_covers_the_rest() {
        let report = HealthReport::default();
        let members = nodes(&[1, 2, 3, 4, 5]);
        let gossiping = nodes(&[1, 3, 4]);
        let local = LocalKnowledge { this_node: LEADER, report: &report, members, gossiping };
        let verdict = verdict(3, |id, observation| {
            observation.report.disk = (id == 3).then_some(NodeProblem::DiskSlow)
        });
        assert_eq!(combine(&local, Some(&verdict)).healthy, nodes(&[1, 2, 4]));
        let alone = combine(&local, None);
        assert_eq!((alone.healthy, alone.is_confirmed), (nodes(&[1, 3, 4]), false));
    }

    #[test]
    fn when_all_disks_are_slow_the_nodes_are_named_but_still_get_work() {
        let report = HealthReport::default();
        let all = nodes(&[1, 2, 3]);
        let local = LocalKnowledge {
            this_node: LEADER,
            report: &report,
            members: all.clone(),
            gossiping: all.clone(),
        };
        let health = combine(
            &local,
            Some(&verdict(3, |_, observation| observation.report.disk = Some(NodeProblem::DiskSlow))),
        );
        assert_eq!((health.healthy, health.problems.len()), (all, 3));
    }
}
