//! All counts of one node, and their form in a report: complete, or as changes since an earlier report.

use starling_proto::peer::NodeReport;

use super::shadow_cells::ShadowCell;
use super::{Ledger, TrafficCell};

/// Cheap to clone.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Ledgers {
    pub drawn: Ledger<TrafficCell>,
    pub directed: Ledger<TrafficCell>,
    pub shadows: Ledger<ShadowCell>,
}

impl Ledgers {
    pub(crate) fn from_wire(report: &NodeReport) -> Self {
        Self {
            drawn: Ledger::<TrafficCell>::from_wire(&report.cells),
            directed: Ledger::<TrafficCell>::from_wire(&report.directed),
            shadows: Ledger::<ShadowCell>::from_wire(&report.shadows),
        }
    }

    pub(crate) fn write(&self, report: &mut NodeReport) {
        (report.cells, report.directed) = (self.drawn.to_wire(), self.directed.to_wire());
        report.shadows = self.shadows.to_wire();
    }

    /// See [`Ledger::changes_since`].
    pub(crate) fn changes_since(&self, older: &Self) -> Self {
        Self {
            drawn: self.drawn.changes_since(&older.drawn),
            directed: self.directed.changes_since(&older.directed),
            shadows: self.shadows.changes_since(&older.shadows),
        }
    }

    pub(crate) fn apply_changes(&mut self, report: &NodeReport) {
        self.drawn.apply_changes(report.cells.iter().map(TrafficCell::from_wire));
        self.directed.apply_changes(report.directed.iter().map(TrafficCell::from_wire));
        self.shadows.apply_changes(report.shadows.iter().map(ShadowCell::from_wire));
    }

    pub(crate) fn absorb(&mut self, other: &Self) {
        self.drawn.absorb(other.drawn.cells().map(|(key, cell)| (*key, cell.clone())));
        self.directed.absorb(other.directed.cells().map(|(key, cell)| (*key, cell.clone())));
        self.shadows.absorb(other.shadows.cells().map(|(key, cell)| (*key, cell.clone())));
    }

    pub(crate) fn retain_models(&mut self, exists: impl Fn(u64) -> bool) {
        self.drawn.retain_models(&exists);
        self.directed.retain_models(&exists);
        self.shadows.retain_models(&exists);
    }
}
