//! Converts the leader's health verdicts and the members' health reports to and from their protobuf messages.

use std::collections::BTreeSet;

use starling_proto::peer::check_health_request::{BrokenLink, MemberProblem};
use starling_proto::peer::{CheckHealthRequest, CheckHealthResponse, HealthProblem};

use super::NodeProblem;
use super::judge::{HealthReport, HealthVerdict};
use starling_domain::NodeId;

/// The caller sets `agreed_unix_us`.
pub(super) fn verdict_to_wire(verdict: &HealthVerdict, leader: NodeId, term: u64) -> CheckHealthRequest {
    let problem = |(node, problem): (&NodeId, &NodeProblem)| MemberProblem {
        node_id: node.get(),
        problem: problem_to_wire(*problem).into(),
    };
    let link = |(from, to): &(NodeId, NodeId)| BrokenLink { from: from.get(), to: to.get() };
    CheckHealthRequest {
        term,
        leader_id: leader.get(),
        members: numbers(&verdict.members),
        problems: verdict.problems.iter().map(problem).collect(),
        stopping: numbers(&verdict.stopping),
        broken_links: verdict.broken_links.iter().map(link).collect(),
        may_stop: numbers(&verdict.may_stop),
        agreed_unix_us: 0,
    }
}

pub(super) fn verdict_from_wire(request: &CheckHealthRequest) -> HealthVerdict {
    let leader = NodeId::new(request.leader_id);
    let problem = |member: &MemberProblem| {
        // A problem that only a newer release knows still makes the member unhealthy.
        (
            NodeId::new(member.node_id),
            problem_from_wire(member.problem(), leader).unwrap_or(NodeProblem::Down),
        )
    };
    let link = |link: &BrokenLink| (NodeId::new(link.from), NodeId::new(link.to));
    HealthVerdict {
        members: nodes(&request.members),
        problems: request.problems.iter().map(problem).collect(),
        stopping: nodes(&request.stopping),
        broken_links: request.broken_links.iter().map(link).collect(),
        may_stop: nodes(&request.may_stop),
    }
}

/// The caller sets `unix_us`.
pub(super) fn report_to_wire(report: &HealthReport) -> CheckHealthResponse {
    CheckHealthResponse {
        disk: report.disk.map_or(HealthProblem::Unspecified, problem_to_wire).into(),
        cannot_connect_to: numbers(&report.cannot_connect_to),
        applied_index: report.applied_index,
        is_stopping: report.is_stopping,
        unix_us: 0,
    }
}

pub(super) fn report_from_wire(response: &CheckHealthResponse, leader: NodeId) -> HealthReport {
    HealthReport {
        disk: problem_from_wire(response.disk(), leader),
        cannot_connect_to: nodes(&response.cannot_connect_to),
        applied_index: response.applied_index,
        is_stopping: response.is_stopping,
    }
}

fn problem_to_wire(problem: NodeProblem) -> HealthProblem {
    match problem {
        NodeProblem::Down => HealthProblem::Down,
        NodeProblem::NotReachedBy(_) => HealthProblem::NotReachedByLeader,
        NodeProblem::CannotConnectTo(_) => HealthProblem::CannotConnectToLeader,
        NodeProblem::UnreachableLeader => HealthProblem::UnreachableLeader,
        NodeProblem::Behind => HealthProblem::Behind,
        NodeProblem::DiskHangs => HealthProblem::DiskHangs,
        NodeProblem::DiskSlow => HealthProblem::DiskSlow,
    }
}

fn problem_from_wire(problem: HealthProblem, leader: NodeId) -> Option<NodeProblem> {
    Some(match problem {
        HealthProblem::Unspecified => return None,
        HealthProblem::Down => NodeProblem::Down,
        HealthProblem::NotReachedByLeader => NodeProblem::NotReachedBy(leader),
        HealthProblem::CannotConnectToLeader => NodeProblem::CannotConnectTo(leader),
        HealthProblem::UnreachableLeader => NodeProblem::UnreachableLeader,
        HealthProblem::Behind => NodeProblem::Behind,
        HealthProblem::DiskHangs => NodeProblem::DiskHangs,
        HealthProblem::DiskSlow => NodeProblem::DiskSlow,
    })
}

fn numbers(nodes: &BTreeSet<NodeId>) -> Vec<u64> {
    nodes.iter().map(|node| node.get()).collect()
}

fn nodes(numbers: &[u64]) -> BTreeSet<NodeId> {
    numbers.iter().copied().map(NodeId::new).collect()
}
