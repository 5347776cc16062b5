//! Stores, on the leader, the progress that each node reports when it requests a lease. A lease lets a node serve
//! fenced routes, whose traffic switches are atomic across nodes, for a limited time.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;
use starling_domain::{LogIndex, NodeId};
use starling_proto::peer::RenewLeaseRequest;
use starling_proto::peer::renew_lease_request::Obstacle;
use tokio::sync::watch;

/// Maximum number of nodes that are remembered, more than a cluster has.
const NODES_MAX: usize = 4_096;
/// Maximum number of obstacles that one node may report.
const OBSTACLES_MAX: usize = 1_024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseReport {
    /// Time at which the report arrived. The node's lease counts from an earlier moment.
    pub at: Instant,
    /// The node's routing table reflects the Raft log up to this entry.
    pub routed_index: LogIndex,
    /// Ids of the fenced models for which the node cannot reach every version, each with the reason.
    pub obstacles: BTreeMap<u64, String>,
}

#[derive(Debug, Default)]
pub struct LeaseReports {
    /// The latest report of each node.
    latest_by_node: Mutex<BTreeMap<NodeId, LeaseReport>>,
    changed: watch::Sender<u64>,
}

impl LeaseReports {
    /// Records a node's report. This must happen before the lease is given, so that the recorded time is
    /// never earlier than the start of the lease. If it returns false, the table is full and no lease may be
    /// given.
    #[must_use]
    pub fn record(&self, request: &RenewLeaseRequest, at: Instant) -> bool {
        let obstacles = request.obstacles.iter().take(OBSTACLES_MAX);
        let report = LeaseReport {
            at,
            routed_index: LogIndex::new(request.routed_index),
            obstacles: obstacles
                .map(|Obstacle { model_id, why: reason }| (*model_id, reason.clone()))
                .collect(),
        };
        let node_id = NodeId::new(request.node_id);
        let mut reports = self.latest_by_node.lock();
        if reports.len() >= NODES_MAX && !reports.contains_key(&node_id) {
            return false;
        }
        let before = reports.insert(node_id, report.clone());
        drop(reports);
        let is_changed = before.is_none_or(|before| {
            before.routed_index != report.routed_index || before.obstacles != report.obstacles
        });
        if is_changed {
            self.changed.send_modify(|count| *count += 1);
        }
        true
    }

    pub fn reports(&self) -> BTreeMap<NodeId, LeaseReport> {
        self.latest_by_node.lock().clone()
    }

    /// Signals changed reports, but not repeated ones.
    pub fn watch_changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Removes the nodes for which `is_needed` returns false.
    pub fn retain(&self, is_needed: impl Fn(NodeId, &LeaseReport) -> bool) {
        self.latest_by_node.lock().retain(|node_id, report| is_needed(*node_id, report));
    }
}
