//! Takes work away from nodes that have stopped or vanished. A node that vanishes costs its work a try, because the
//! work may have killed it, and would then kill one node after another.

use std::collections::BTreeMap;

use starling_domain::resources::DetailUpdate;
use starling_domain::{NodeId, Resource, State};
use starling_proto::peer::NodeReport;
use starling_raft::health::ClusterHealth;
use starling_resources::peer_health::problem;

use super::run::{Assignee, Partition, Run, RunStage, StoredRun, partition_name, run_name, set_detail};

/// The leader's knowledge of the members.
#[derive(Debug, Default)]
pub(super) struct Members {
    pub health: ClusterHealth,
    /// The boot of each node that has reported its work, by its id.
    pub boots: BTreeMap<u64, u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AssigneeStatus {
    /// The node keeps its work for now. Otherwise a new leader would move a dead node's work without counting a try.
    Unknown,
    /// The work is released without a try.
    Stopping,
    /// The work is released, and loses a try.
    Vanished,
    /// The node works, was removed, or has a problem such as a slow disk. Its work can move without a try.
    Other,
}

impl Members {
    pub(super) fn new(state: &State, reports: &[NodeReport], mut health: ClusterHealth) -> Self {
        // A removed node may still gossip, but never reports again.
        health.healthy.retain(|node| state.members.get(*node).is_some());
        let started = reports.iter().filter(|report| report.work.is_some());
        Self { health, boots: started.map(|report| (report.node_id, report.boot)).collect() }
    }

    pub(super) fn status(&self, assignee: Assignee) -> AssigneeStatus {
        let node = NodeId::new(assignee.node);
        if self.health.stopping.contains(&node) {
            return AssigneeStatus::Stopping;
        }
        let boot = self.boots.get(&assignee.node);
        if boot.is_some_and(|boot| *boot != assignee.boot) {
            return AssigneeStatus::Vanished;
        }
        if problem(&self.health, node).is_some_and(|problem| problem.is_network_problem()) {
            return if self.health.is_confirmed { AssigneeStatus::Vanished } else { AssigneeStatus::Unknown };
        }
        let is_unreported = boot.is_none() && self.health.healthy.contains(&node);
        if is_unreported { AssigneeStatus::Unknown } else { AssigneeStatus::Other }
    }
}

/// Releases the work of a batch run whose nodes are stopping or have vanished.
pub(super) fn releases(job: &Resource, stored: &StoredRun, members: &Members) -> Vec<DetailUpdate> {
    let mut updates = Vec::new();
    let run = &stored.run;
    let released = run.on.and_then(|assignee| match members.status(assignee) {
        AssigneeStatus::Stopping => Some(Run { on: None, ..run.clone() }),
        AssigneeStatus::Vanished => {
            let has_died = run.has_died || run.state == RunStage::Planning;
            Some(Run { on: None, tries: run.tries + 1, has_died, reason: reason(assignee), ..run.clone() })
        }
        AssigneeStatus::Unknown | AssigneeStatus::Other => None,
    });
    updates.extend(released.map(|run| set_detail(job, run_name(&stored.id), stored.index, &run)));

    for (number, stored_part) in &stored.parts {
        let part = &stored_part.part;
        let Some(assignee) = part.on else { continue };
        let released = match members.status(assignee) {
            AssigneeStatus::Stopping => Partition { on: None, ..part.clone() },
            AssigneeStatus::Vanished => {
                Partition { on: None, tries: part.tries + 1, reason: reason(assignee), ..part.clone() }
            }
            AssigneeStatus::Unknown | AssigneeStatus::Other => continue,
        };
        updates.push(set_detail(job, partition_name(&stored.id, *number), stored_part.index, &released));
    }
    updates
}

pub(super) fn reason(assignee: Assignee) -> String {
    format!("node {} ended while it did this work", assignee.node)
}
