//! All counts of one node, and their form in a report: complete, or as changes since an earlier report.

use starling_proto::peer::NodeReport;

use super::in_use::InUse;
use super::shadow_cells::ShadowCell;
use super::{Counts, Ledger, StageStarts, TrafficCell};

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

    /// Merges old epochs and frees unused cells, in counts that no node reports any more.
    pub(crate) fn tidy(&mut self, stages: &StageStarts, in_use: &InUse<'_>) {
        fn tidy<C: Counts>(ledger: &mut Ledger<C>, stages: &StageStarts, in_use: &InUse<'_>) {
            // An epoch that is newer than the state may belong to a stage that it does not know.
            if ledger.cells().all(|(key, _)| key.epoch <= in_use.index) {
                ledger.fold_old_epochs(stages);
            }
            ledger.free(&ledger.clone(), in_use);
        }
        tidy(&mut self.drawn, stages, in_use);
        tidy(&mut self.directed, stages, in_use);
        tidy(&mut self.shadows, stages, in_use);
    }

    /// Number of requests and copies that were not counted because a ledger was full.
    pub(crate) fn dropped(&self) -> u64 {
        self.drawn.dropped().saturating_add(self.directed.dropped()).saturating_add(self.shadows.dropped())
    }
}
