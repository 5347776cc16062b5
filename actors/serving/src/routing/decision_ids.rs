//! Numbers the decisions of this node. The combination of node, boot and number is never reused, so a decision id is
//! unique without coordination. A decision is the routing of one request; its id is the prediction id. A boot is one
//! start of the node.

use std::sync::atomic::{AtomicU64, Ordering};

use starling_domain::NodeId;

/// Counts the decisions of one node since its start.
#[derive(Debug)]
pub struct DecisionIds {
    node: NodeId,
    boot: u32,
    next_sequence: AtomicU64,
}

/// Parts of a decision id that make it unique.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DecisionSerial {
    /// The node that decides.
    pub node: NodeId,
    /// Number of times that the node had started.
    pub boot: u32,
    /// Number of the decision since then, from 1.
    pub sequence: u64,
}

impl DecisionIds {
    pub fn new(node: NodeId, boot: u32) -> Self {
        Self { node, boot, next_sequence: AtomicU64::new(1) }
    }

    /// The next number. Wait-free.
    pub fn next(&self) -> DecisionSerial {
        let sequence = self.next_sequence.fetch_add(1, Ordering::Relaxed);
        DecisionSerial { node: self.node, boot: self.boot, sequence }
    }

    pub fn issued(&self) -> u64 {
        self.next_sequence.load(Ordering::Relaxed) - 1
    }
}

impl DecisionSerial {
    /// Replaces the routing key of a request that has none. Every such request is assigned independently, and
    /// the assignment can be repeated from the decision id alone.
    pub fn as_key(&self) -> [u8; 20] {
        let mut key = [0; 20];
        key[..8].copy_from_slice(&self.node.get().to_le_bytes());
        key[8..12].copy_from_slice(&self.boot.to_le_bytes());
        key[12..].copy_from_slice(&self.sequence.to_le_bytes());
        key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickets_count_from_one_and_name_node_and_boot() {
        let ids = DecisionIds::new(NodeId::new(1_007), 3);
        assert_eq!(ids.next(), DecisionSerial { node: NodeId::new(1_007), boot: 3, sequence: 1 });
        assert_eq!(ids.next().sequence, 2);
        assert_eq!(ids.issued(), 2);
    }

    #[test]
    fn a_ticket_reads_as_twenty_little_endian_bytes() {
        let ticket = DecisionSerial { node: NodeId::new(1), boot: 2, sequence: 3 };
        assert_eq!(ticket.as_key(), [1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
    }
}
