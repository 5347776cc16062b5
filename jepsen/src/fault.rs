//! A fault in a history: its time span, and what it did to which nodes.

use serde::{Deserialize, Serialize};

/// A disk that needs longer than this for each `fsync` makes its node unhealthy.
const SYNC_MS_MAX: u64 = 1_000;

/// A fault is written to the history again each time it progresses. The faults of a run do not overlap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FaultEvent {
    /// Position in the schedule.
    pub number: usize,
    /// Name as in `starling-chaos run --faults`.
    pub kind: String,
    pub description: String,
    #[serde(rename = "began_ns")]
    pub started_ns: u64,
    /// From this time on, the fault is fully in effect.
    pub applied_ns: Option<u64>,
    /// Time at which the repair began.
    pub ended_ns: Option<u64>,
    /// Nodes that ran before the fault.
    pub members: Vec<usize>,
    /// Members that were started with `--non-voting`.
    pub non_voting: Vec<usize>,
    /// Nodes at which the fault is aimed.
    pub touched: Vec<usize>,
    /// Members that are stopped or paused during the fault.
    pub down: Vec<usize>,
    pub added: Vec<usize>,
    /// Nodes that are no longer members after the fault.
    pub removed: Vec<usize>,
    /// Links that do not work, as (from, to).
    pub cut: Vec<(usize, usize)>,
    /// The links are cut and restored again and again.
    pub is_intermittent: bool,
    /// The nodes are stopped with SIGTERM, so they can hand over their work.
    pub is_graceful: bool,
    /// Time that each `fsync` of the touched nodes takes.
    pub sync_ms: u64,
    /// Time that is added to a round trip between any two nodes.
    pub round_trip_ms: u64,
}

impl FaultEvent {
    /// The time from which the fault was fully in effect, and its end. `None` if the run ended before that.
    pub fn span_ns(&self) -> Option<(u64, u64)> {
        self.applied_ns.zip(self.ended_ns)
    }

    /// Nodes that should run once the fault is repaired.
    pub fn members_afterwards(&self) -> Vec<usize> {
        let nodes = self.members.iter().chain(&self.added).copied();
        nodes.filter(|node| !self.removed.contains(node)).collect()
    }

    /// Whether the node is a member that keeps running.
    pub fn is_running(&self, node: usize) -> bool {
        self.members.contains(&node) && !self.down.contains(&node) && !self.removed.contains(&node)
    }

    /// Whether the node keeps running with a disk that works.
    pub fn is_working(&self, node: usize) -> bool {
        self.is_running(node) && !(self.breaks_disk() && self.touched.contains(&node))
    }

    pub fn are_connected(&self, one: usize, other: usize) -> bool {
        !self.cut.contains(&(one, other)) && !self.cut.contains(&(other, one))
    }

    /// Whether something is wrong throughout the fault, so that `starling status` must report it.
    pub fn must_be_reported(&self) -> bool {
        !self.is_intermittent && (!self.down.is_empty() || !self.cut.is_empty() || self.breaks_disk())
    }

    fn breaks_disk(&self) -> bool {
        self.sync_ms > SYNC_MS_MAX
    }
}

/// Name of a node in reports. It matches the name of the node's log file.
pub fn node_name(node: usize) -> String {
    format!("node {}", node.saturating_add(1))
}

/// Lists nodes, as in "nodes 1, 4".
pub fn node_names(nodes: &[usize]) -> String {
    let numbers: Vec<String> = nodes.iter().map(|node| node.saturating_add(1).to_string()).collect();
    match numbers.as_slice() {
        [] => "no node".to_owned(),
        [one] => format!("node {one}"),
        several => format!("nodes {}", several.join(", ")),
    }
}
