//! Remembers since when this node has failed to connect to other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use starling_domain::NodeId;

#[derive(Debug, Default)]
pub(crate) struct Links {
    down_since: BTreeMap<NodeId, Instant>,
}

impl Links {
    pub(crate) fn record(&mut self, to: NodeId, is_up: bool) {
        if is_up {
            self.down_since.remove(&to);
        } else {
            self.down_since.entry(to).or_insert_with(Instant::now);
        }
    }

    /// Keeps only the failures that a broken link may explain. The other nodes are timed again from their next failure.
    pub(super) fn retain(&mut self, may_be_the_link: impl Fn(NodeId) -> bool) {
        self.down_since.retain(|to, _| may_be_the_link(*to));
    }

    /// The nodes to which connections have been failing for at least `limit`.
    pub(super) fn down_for(&self, limit: Duration) -> BTreeSet<NodeId> {
        self.down_since.iter().filter(|(_, since)| since.elapsed() >= limit).map(|(to, _)| *to).collect()
    }
}
