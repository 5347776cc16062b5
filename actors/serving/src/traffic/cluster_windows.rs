//! Recent requests of the whole cluster, by version and by node. They expire only by age. Times are on the clock of
//! [`super::holder`]. Does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_domain::{NodeId, Ordinal};
use starling_proto::peer::counts_part::Interval;
use starling_proto::peer::node_report::ClusterWindow;
use starling_proto::peer::node_report::cluster_window::Node;
use starling_timing::as_millis;

use super::tiers::{Tiers, TimeBucket};
use super::windows::{ByVersion, WindowCounts, from_wire, to_wire, window_to_wire};
use crate::routing::routing_table::VersionId;

/// Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ClusterWindows {
    /// The time of the first update.
    pub started: Option<Duration>,
    /// Requests up to this time may be missing: a table was full, or a leader began without the earlier counts.
    pub missing_until: Option<Duration>,
    by_version: Tiers<VersionId>,
    by_node: Tiers<NodeId>,
}

impl ClusterWindows {
    /// Adds the requests that a node received `at` a time in the past.
    pub(super) fn add(&mut self, node: NodeId, at: Duration, now: Duration, new_counts: &ByVersion) {
        if new_counts.is_empty() {
            return;
        }
        let mut node_total = WindowCounts::default();
        new_counts.values().for_each(|counts| node_total.merge(counts));
        self.by_version.add(at, now, new_counts);
        self.by_node.add(at, now, &BTreeMap::from([(node, node_total)]));
    }

    /// Returns the window of length `over` that ends at `now`. `members` has the nodes to list, each with the time
    /// since which it is known. With `only_model`, the versions of other models are left out.
    pub(super) fn read(
        &self,
        now: Duration,
        over: Duration,
        members: &[(NodeId, Duration)],
        only_model: Option<u64>,
    ) -> ClusterWindow {
        let first = VersionId { model_id: only_model.unwrap_or(0), ordinal: Ordinal::new(0) };
        let last = VersionId { model_id: only_model.unwrap_or(u64::MAX), ordinal: Ordinal::new(u64::MAX) };
        let by_version = self.by_version.counts_of(first..=last, now, over);
        let by_node = self.by_node.counts_in(now, over);
        let start = by_version.start.max(self.started.unwrap_or(now));
        let node_to_wire = |(node, since): &(NodeId, Duration)| Node {
            node_id: node.get(),
            seen_ms: as_millis(now.saturating_sub(start.max(*since))),
            counts: by_node.counts.get(node).map(|counts| to_wire(None, counts, over)),
        };
        let missing = self.missing_until.filter(|until| *until >= by_version.start).map(|until| {
            format!("requests from more than {} s ago may be missing", now.saturating_sub(until).as_secs())
        });
        ClusterWindow {
            by_version: Some(window_to_wire(over, now.saturating_sub(start), &by_version.counts)),
            nodes: members.iter().map(node_to_wire).collect(),
            missing: missing.unwrap_or_default(),
        }
    }

    /// The number of intervals, and each as a message that is made when it is needed.
    pub(super) fn intervals(&self) -> (usize, impl Iterator<Item = Interval> + Send + use<>) {
        let versions = self.by_version.buckets();
        let nodes = self.by_node.buckets();
        let count = versions.len() + nodes.len();
        let versions = versions.into_iter().map(|(tier, bucket)| {
            let versions =
                bucket.counts.iter().map(|(version, counts)| to_wire(Some(*version), counts, Duration::ZERO));
            Interval {
                tier,
                first_ms: as_millis(bucket.first),
                versions: versions.collect(),
                nodes: Vec::new(),
            }
        });
        let nodes = nodes.into_iter().map(|(tier, bucket)| {
            let nodes = bucket.counts.iter().map(|(node, counts)| Node {
                node_id: node.get(),
                seen_ms: 0,
                counts: Some(to_wire(None, counts, Duration::ZERO)),
            });
            Interval { tier, first_ms: as_millis(bucket.first), versions: Vec::new(), nodes: nodes.collect() }
        });
        (count, versions.chain(nodes))
    }

    /// Restores one of [`Self::intervals`].
    pub(super) fn restore(&mut self, interval: &Interval) {
        let first = Duration::from_millis(interval.first_ms);
        if interval.nodes.is_empty() {
            let counts = interval.versions.iter().map(from_wire).collect();
            self.by_version.restore(interval.tier, TimeBucket { first, counts });
        } else {
            let node_from_wire =
                |node: &Node| Some((NodeId::new(node.node_id), from_wire(node.counts.as_ref()?).1));
            let counts = interval.nodes.iter().filter_map(node_from_wire).collect();
            self.by_node.restore(interval.tier, TimeBucket { first, counts });
        }
    }
}
