//! Counts the time that requests have waited for each version on this node. Unlike other traffic counts, these are not
//! split by epoch (route revision).

use starling_domain::Ordinal;
use starling_proto::peer::node_report::Queue as WireCell;

use super::{CellKey, Counts, Ledger, OLDER_EPOCHS};
use crate::routing::routing_table::VersionId;

/// Counts since the version was loaded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct QueueCell {
    pub queued: u64,
    /// Sum of their waits.
    pub micros: u64,
}

impl QueueCell {
    pub(super) fn new(version: VersionId, queued: u64, micros: u64) -> (CellKey, Self) {
        (CellKey { version, epoch: OLDER_EPOCHS }, Self { queued, micros })
    }

    pub(super) fn from_wire(wire: &WireCell) -> (CellKey, Self) {
        let version = VersionId { model_id: wire.model_id, ordinal: Ordinal::new(wire.ordinal) };
        Self::new(version, wire.queued, wire.queue_us)
    }
}

impl Counts for QueueCell {
    fn merge(&mut self, other: &Self) {
        self.queued = self.queued.saturating_add(other.queued);
        self.micros = self.micros.saturating_add(other.micros);
    }

    fn requests(&self) -> u64 {
        self.queued
    }
}

pub(super) fn to_wire(ledger: &Ledger<QueueCell>) -> Vec<WireCell> {
    let to_wire = |(key, cell): (&CellKey, &QueueCell)| WireCell {
        model_id: key.version.model_id,
        ordinal: key.version.ordinal.get(),
        queued: cell.queued,
        queue_us: cell.micros,
    };
    ledger.cells().map(to_wire).collect()
}
