//! The newest counts of every node, kept by the leader. Reports may be lost, repeated or overtaken, but each
//! request is counted once.
//!
//! Counts are cumulative since the node's boot. When a node restarts, the counts of its earlier boots are
//! kept beside the current ones. They are kept only in the leader's memory: a new leader knows only of boots
//! that ended while it was the leader.

use std::collections::BTreeMap;

use starling_domain::{NodeId, State};
use starling_proto::peer::NodeReport;

use super::exposures::Exposures;
use super::ledgers::Ledgers;
use super::{CellKey, Counts, Ledger, TrafficCell};
use crate::traffic::shadow_cells::ShadowCell;

#[derive(Debug, Default)]
struct NodeTraffic {
    boot: u64,
    sequence: u64,
    current: Ledgers,
    earlier_boots: Ledgers,
}

/// The counts of all nodes.
#[derive(Debug, Default)]
pub struct ClusterTraffic {
    by_node: BTreeMap<NodeId, NodeTraffic>,
    /// Units of all nodes together, since a unit may send requests to any node.
    exposures: Exposures,
}

impl ClusterTraffic {
    /// Applies a report. Returns false, and changes nothing, if it is older or repeated, or has only the changes
    /// since a report that is not the newest one here.
    pub fn accept(&mut self, report: &NodeReport) -> bool {
        let Some(current) = self.advance_to(report) else { return false };
        match report.changes_since {
            0 => *current = Ledgers::from_wire(report),
            _ => current.apply_changes(report),
        }
        true
    }

    /// Like [`Self::accept`], for this node's own report, whose counts need not be written into it.
    pub(crate) fn accept_own(&mut self, report: &NodeReport, ledgers: Ledgers) -> bool {
        let Some(current) = self.advance_to(report) else { return false };
        *current = ledgers;
        true
    }

    /// Makes the report the newest of its node, and returns the counts that it must update.
    fn advance_to(&mut self, report: &NodeReport) -> Option<&mut Ledgers> {
        self.exposures.add_from_wire(&report.exposures);
        let known = self.by_node.entry(NodeId::new(report.node_id)).or_default();
        let newest = (known.boot, known.sequence);
        let lacks_base = report.changes_since > 0 && (report.boot, report.changes_since) != newest;
        if lacks_base || (report.boot, report.sequence) <= newest {
            return None;
        }
        if report.boot > known.boot {
            let ended = std::mem::take(&mut known.current);
            known.earlier_boots.absorb(&ended);
        }
        known.boot = report.boot;
        known.sequence = report.sequence;
        Some(&mut known.current)
    }

    /// Removes the counts of models and nodes that no longer exist.
    pub fn retain(&mut self, model_exists: impl Fn(u64) -> bool, node_exists: impl Fn(NodeId) -> bool) {
        self.by_node.retain(|node_id, _| node_exists(*node_id));
        for known in self.by_node.values_mut() {
            known.current.retain_models(&model_exists);
            known.earlier_boots.retain_models(&model_exists);
        }
    }

    /// Removes units that no A/B test needs any more.
    pub fn compact(&mut self, state: &State) {
        self.exposures.compact(state);
    }

    /// Counts of the `wanted` models, for all nodes together.
    pub fn counts_of(&self, wanted: impl Fn(u64) -> bool) -> ClusterCounts {
        let mut counts =
            ClusterCounts { exposures: self.exposures.of_models(&wanted), ..ClusterCounts::default() };
        for (node_id, known) in &self.by_node {
            counts.reported_by.push(*node_id);
            for ledgers in [&known.earlier_boots, &known.current] {
                let of_wanted = |key: &CellKey| wanted(key.version.model_id);
                for (key, cell) in ledgers.drawn.cells().filter(|(key, _)| of_wanted(key)) {
                    counts.requests.entry(*key).or_default().merge(cell);
                }
                for (key, cell) in ledgers.shadows.cells().filter(|(key, _)| of_wanted(key)) {
                    counts.shadows.entry(*key).or_default().merge(cell);
                }
            }
        }
        counts
    }

    /// Requests to versions of one model that were not drawn by weight, for all nodes together.
    pub fn directed_to(&self, model_id: u64) -> BTreeMap<CellKey, TrafficCell> {
        let mut directed: BTreeMap<CellKey, TrafficCell> = BTreeMap::new();
        for ledgers in self.by_node.values().flat_map(|known| [&known.earlier_boots, &known.current]) {
            for (key, cell) in ledgers.directed.cells_of(model_id) {
                directed.entry(*key).or_default().merge(cell);
            }
        }
        directed
    }

    /// One report per node, with the counts of all its boots. `without_counts` returns its other sections.
    pub fn to_wire(&self, without_counts: impl Fn(NodeId) -> Option<NodeReport>) -> Vec<NodeReport> {
        let to_wire = |(node_id, known): (&NodeId, &NodeTraffic)| {
            let mut ledgers = known.earlier_boots.clone();
            ledgers.absorb(&known.current);
            let mut report = NodeReport {
                node_id: node_id.get(),
                boot: known.boot,
                sequence: known.sequence,
                ..without_counts(*node_id).unwrap_or_default()
            };
            ledgers.write(&mut report);
            report
        };
        self.by_node.iter().map(to_wire).collect()
    }
}

/// Counts of some models, for all nodes together.
#[derive(Debug, Clone, Default)]
pub struct ClusterCounts {
    /// Requests whose version was drawn by weight, by that version.
    pub requests: BTreeMap<CellKey, TrafficCell>,
    /// Copies, by the shadow's version.
    pub shadows: BTreeMap<CellKey, ShadowCell>,
    /// Units of A/B tests.
    pub exposures: Exposures,
    /// Nodes whose counts are included, sorted.
    pub reported_by: Vec<NodeId>,
}

/// All requests that the nodes counted, together.
pub fn merged(reports: &[NodeReport]) -> BTreeMap<CellKey, TrafficCell> {
    let all = reports.iter().flat_map(|report| [&report.cells, &report.directed]);
    together(all.map(|cells| Ledger::<TrafficCell>::from_wire(cells)))
}

/// Counts of all shadows, for all nodes together: by the shadow's version and the epoch of the copies.
pub fn shadow_cells(reports: &[NodeReport]) -> BTreeMap<CellKey, ShadowCell> {
    together(reports.iter().map(|report| Ledger::<ShadowCell>::from_wire(&report.shadows)))
}

fn together<C: Counts>(ledgers: impl Iterator<Item = Ledger<C>>) -> BTreeMap<CellKey, C> {
    let mut cells: BTreeMap<CellKey, C> = BTreeMap::new();
    for ledger in ledgers {
        for (key, cell) in ledger.cells() {
            cells.entry(*key).or_default().merge(cell);
        }
    }
    cells
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use starling_domain::Ordinal;

    use super::*;
    use crate::routing::routing_table::VersionId;
    use crate::traffic::{RequestOutcome, TrafficRecorder};

    fn report(node_id: u64, boot: u64, sequence: u64, requests: u64) -> NodeReport {
        let recorder = TrafficRecorder::default();
        let key = CellKey { version: VersionId { model_id: 1, ordinal: Ordinal::new(1) }, epoch: 9 };
        for _ in 0..requests {
            recorder.record(key, RequestOutcome::Answered(Duration::from_micros(50)));
        }
        NodeReport { node_id, boot, sequence, cells: recorder.read().to_wire(), ..Default::default() }
    }

    fn requests(traffic: &ClusterTraffic) -> u64 {
        merged(&traffic.to_wire(|_| None)).values().map(|cell| cell.requests).sum()
    }

    #[test]
    fn the_counts_of_all_nodes_are_added() {
        let mut traffic = ClusterTraffic::default();
        traffic.accept(&report(1, 1, 1, 3));
        traffic.accept(&report(2, 1, 1, 4));
        assert_eq!(requests(&traffic), 7);
        let cells = merged(&traffic.to_wire(|_| None));
        assert_eq!(cells.values().next().unwrap().latency.count(), 7);
    }

    #[test]
    fn a_restart_keeps_what_was_counted_before_it() {
        let mut traffic = ClusterTraffic::default();
        traffic.accept(&report(1, 1, 8, 3));
        traffic.accept(&report(1, 2, 1, 2));
        traffic.accept(&report(1, 1, 9, 100));
        assert_eq!(requests(&traffic), 5);
        traffic.accept(&report(1, 2, 2, 4));
        assert_eq!(requests(&traffic), 7);
    }

    #[test]
    fn removed_nodes_and_deleted_models_are_forgotten() {
        let mut traffic = ClusterTraffic::default();
        traffic.accept(&report(1, 1, 1, 3));
        traffic.accept(&report(2, 1, 1, 4));
        traffic.retain(|_| true, |node_id| node_id.get() == 2);
        assert_eq!(requests(&traffic), 4);
        traffic.retain(|_| false, |_| true);
        assert_eq!(requests(&traffic), 0);
    }

    proptest! {
        /// Sends reports of one boot, with growing counts, in any order and with repeats. The newest report
        /// that arrived counts.
        #[test]
        fn lost_repeated_and_overtaken_reports_count_once(
            order in prop::collection::vec(1..10_u64, 1..30),
        ) {
            let mut traffic = ClusterTraffic::default();
            for sequence in &order {
                traffic.accept(&report(1, 1, *sequence, sequence * 2));
            }
            let newest = order.iter().max().unwrap();
            prop_assert_eq!(requests(&traffic), newest * 2);
        }
    }
}
