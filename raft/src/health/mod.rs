//! The one definition of a healthy node: the leader replicates to it, it can connect to the leader, it keeps
//! up with the Raft log, and its disk syncs in time.
//!
//! ```text
//! every node: disk, links ──report──▶ leader: observations ─▶ judge (pure) ──verdict──▶ every node
//! ```
//!
//! The leader sends its verdict and gets each report in one call, so both still work if no node can connect
//! to the leader. Health decides where work goes and which nodes vote, and is never relied on for safety.

pub(crate) mod clock;
mod disk;
mod judge;
pub(crate) mod links;
pub(crate) mod monitor;
mod observations;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use starling_domain::NodeId;

/// The health of all members, as this node knows it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterHealth {
    /// The members that can be given work. Those with a problem are left out, except when most disks are slow:
    /// then no other node could do the work.
    pub healthy: BTreeSet<NodeId>,
    pub problems: BTreeMap<NodeId, NodeProblem>,
    /// Members that are shutting down gracefully and still serve requests.
    pub stopping: BTreeSet<NodeId>,
    /// Pairs of healthy members of which the first cannot connect to the second.
    pub broken_links: BTreeSet<(NodeId, NodeId)>,
    /// Whether a leader with a quorum has confirmed this in the last seconds. Otherwise this node knows only
    /// its own disk and the gossip state.
    pub is_confirmed: bool,
}

impl ClusterHealth {
    /// The members that are healthy and not stopping.
    pub fn available(&self) -> BTreeSet<NodeId> {
        self.healthy.difference(&self.stopping).copied().collect()
    }

    /// The members whose reports arrive: the healthy ones, and those whose problem is not the network.
    pub fn in_contact(&self) -> BTreeSet<NodeId> {
        let connected = self.problems.iter().filter(|(_, problem)| !problem.is_network_problem());
        connected.map(|(node, _)| *node).chain(self.healthy.iter().copied()).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeProblem {
    /// Neither gossip nor the leader has contact with the node.
    Down,
    /// Other nodes have contact with the node, but the leader's calls do not reach it.
    NotReachedBy(NodeId),
    /// The leader's calls arrive, but the node's own calls to the leader do not.
    CannotConnectTo(NodeId),
    /// The node leads, but most voters cannot connect to it.
    UnreachableLeader,
    /// The node has not stored or applied entries that were committed seconds ago.
    Behind,
    DiskHangs,
    DiskSlow,
}

impl NodeProblem {
    /// Whether the node and the leader cannot talk to each other.
    pub fn is_network_problem(self) -> bool {
        matches!(self, Self::Down | Self::NotReachedBy(_) | Self::CannotConnectTo(_))
    }
}

impl fmt::Display for NodeProblem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down => write!(formatter, "the node is unreachable"),
            Self::NotReachedBy(leader) => write!(
                formatter,
                "the node is unreachable from the leader, node {leader}; if only that link is down, it gets no log and may serve old routes"
            ),
            Self::CannotConnectTo(leader) => write!(
                formatter,
                "the link from this node to the leader, node {leader}, is down, so it cannot take writes"
            ),
            Self::UnreachableLeader => {
                write!(formatter, "the node is the leader, but most voters cannot connect to its peer port")
            }
            Self::Behind => {
                write!(formatter, "the node does not keep up with the log and may serve old routes")
            }
            Self::DiskHangs => write!(formatter, "the node's disk hangs: fsync does not return"),
            Self::DiskSlow => write!(formatter, "the node's disk is slow: fsync takes more than a second"),
        }
    }
}
