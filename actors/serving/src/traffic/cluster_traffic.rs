//! The newest counts of every node, kept by the leader. Reports may be lost, repeated or overtaken, but each
//! request is counted once.
//!
//! Counts are cumulative since the node's boot. When a node restarts or is removed, its counts are added to those
//! of all boots that have ended.

use std::collections::BTreeMap;

use starling_domain::{NodeId, State};
use starling_proto::peer::NodeReport;

use super::drops::{DropCounts, Drops};
use super::exposures::Exposures;
use super::in_use::{FreedFor, InUse};
use super::ledgers::Ledgers;
use super::stage_traffic::stage_starts;
use super::{CellKey, Counts, Ledger, TrafficCell};
use crate::traffic::shadow_cells::ShadowCell;

/// The newest counts of a member's boot.
#[derive(Debug, Default)]
struct RunningBoot {
    boot: u64,
    sequence: u64,
    ledgers: Ledgers,
}

/// The counts of all nodes.
#[derive(Debug, Default)]
pub struct ClusterTraffic {
    by_node: BTreeMap<NodeId, RunningBoot>,
    /// The counts of all boots that have ended, together.
    ended: Ledgers,
    ended_freed_for: FreedFor,
    /// Units of all nodes together, since a unit may send requests to any node.
    exposures: Exposures,
}

impl ClusterTraffic {
    /// Applies a report. Returns false, and changes nothing, if it is older or repeated, or has only the changes
    /// since a report that is not the newest one here.
    pub fn accept(&mut self, report: &NodeReport) -> bool {
        self.exposures.add_from_wire(&report.exposures);
        let node_id = NodeId::new(report.node_id);
        let newest = self.by_node.get(&node_id).map_or((0, 0), |known| (known.boot, known.sequence));
        let lacks_base = report.changes_since > 0 && (report.boot, report.changes_since) != newest;
        if lacks_base || (report.boot, report.sequence) <= newest {
            return false;
        }
        if report.boot > newest.0 {
            self.end(node_id);
        }
        let known = self.by_node.entry(node_id).or_default();
        (known.boot, known.sequence) = (report.boot, report.sequence);
        match report.changes_since {
            0 => known.ledgers = Ledgers::from_wire(report),
            _ => known.ledgers.apply_changes(report),
        }
        true
    }

    fn end(&mut self, node_id: NodeId) {
        if let Some(known) = self.by_node.remove(&node_id) {
            self.ended.absorb(&known.ledgers);
            self.ended_freed_for = FreedFor::default();
        }
    }

    /// Ends the boots of removed nodes, and frees what nothing needs any more. `index` is that of the state. Reports
    /// of those nodes must be refused from now on, or their counts would be added again.
    pub fn tidy(&mut self, state: &State, index: u64) {
        let nodes = self.by_node.keys().copied();
        for node_id in Vec::from_iter(nodes.filter(|node_id| state.members.get(*node_id).is_none())) {
            self.end(node_id);
        }
        if self.ended_freed_for.is_due(state) {
            self.ended.tidy(&stage_starts(state), &InUse::new(state, index));
        }
        self.exposures.compact(state);
    }

    /// What has found no room here, though its node has counted it.
    pub(super) fn dropped(&self) -> DropCounts {
        DropCounts { of_ledgers: self.ended.dropped(), of_tests: self.exposures.dropped() }
    }

    fn all_ledgers(&self) -> impl Iterator<Item = &Ledgers> {
        self.by_node.values().map(|known| &known.ledgers).chain([&self.ended])
    }

    /// Counts of the `wanted` models, for all nodes together.
    pub fn counts_of(&self, wanted: impl Fn(u64) -> bool) -> ClusterCounts {
        let mut counts =
            ClusterCounts { exposures: self.exposures.of_models(&wanted), ..ClusterCounts::default() };
        counts.reported_by.extend(self.by_node.keys());
        for ledgers in self.all_ledgers() {
            let of_wanted = |key: &CellKey| wanted(key.version.model_id);
            for (key, cell) in ledgers.drawn.cells().filter(|(key, _)| of_wanted(key)) {
                counts.requests.entry(*key).or_default().merge(cell);
            }
            for (key, cell) in ledgers.shadows.cells().filter(|(key, _)| of_wanted(key)) {
                counts.shadows.entry(*key).or_default().merge(cell);
            }
        }
        counts
    }

    /// Requests to versions of one model that were not drawn by weight, for all nodes together.
    pub fn directed_to(&self, model_id: u64) -> BTreeMap<CellKey, TrafficCell> {
        let mut directed: BTreeMap<CellKey, TrafficCell> = BTreeMap::new();
        for ledgers in self.all_ledgers() {
            for (key, cell) in ledgers.directed.cells_of(model_id) {
                directed.entry(*key).or_default().merge(cell);
            }
        }
        directed
    }

    /// One report per node. The first also has the counts of ended boots, since readers of every release add up all
    /// reports. `without_counts` returns the other sections.
    pub fn to_wire(&self, without_counts: impl Fn(NodeId) -> Option<NodeReport>) -> Vec<NodeReport> {
        let mut ended = Some(&self.ended);
        let to_wire = |(node_id, known): (&NodeId, &RunningBoot)| {
            let mut ledgers = known.ledgers.clone();
            if let Some(ended) = ended.take() {
                ledgers.absorb(ended);
            }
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
    /// Members whose counts are included, sorted.
    pub reported_by: Vec<NodeId>,
    pub drops: Drops,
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
    use crate::test_states::TestState;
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
    fn counts_of_removed_nodes_stay_until_their_model_is_deleted() {
        let mut cluster = TestState::with_ready_versions("digits", 1);
        let (model_id, member) = (cluster.state.models.get("digits").unwrap().id, cluster.join());
        let mut traffic = ClusterTraffic::default();
        traffic.accept(&report(member.get(), 1, 1, 0));
        for removed in 1..=300 {
            let mut last = report(member.get() + removed, 1, 1, 3);
            last.cells[0].model_id = model_id;
            traffic.accept(&last);
            traffic.tidy(&cluster.state, cluster.index);
        }
        let counts = traffic.counts_of(|_| true);
        assert_eq!(counts.requests.values().map(|cell| cell.requests).sum::<u64>(), 900);
        assert_eq!((requests(&traffic), counts.reported_by), (900, vec![member]));
        cluster.delete("digits");
        traffic.tidy(&cluster.state, cluster.index);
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
