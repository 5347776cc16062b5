//! Counts copies for shadows, per shadow and epoch: the number of copies, the outcome of each, and the agreement of
//! each output. All counts are additive, so those of all nodes merge exactly.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use starling_domain::Ordinal;
use starling_proto::peer::node_report::{ShadowCell as WireCell, shadow_cell};
use strum::{IntoStaticStr, VariantArray};

use crate::routing::routing_table::VersionId;
use crate::traffic::copy_details::CopyDetails;
use crate::traffic::in_use::InUse;
use crate::traffic::latency_sketch::LatencySketch;
use crate::traffic::{CELLS_MAX, CellKey, Counts, Ledger, StageStarts};

/// Maximum number of outputs of a shadow that are counted separately. Further ones are counted together under
/// [`FURTHER_OUTPUTS`].
pub const OUTPUTS_MAX: usize = 64;
/// No output has this name.
pub const FURTHER_OUTPUTS: &str = "";
/// Longer output names are truncated.
const NAME_BYTES_MAX: usize = 256;

/// Reason why a copy was not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum DropReason {
    /// The queue for copies is full, or this shadow's part of it.
    QueueFull,
    /// The waiting copies already take the maximum number of bytes.
    QueueBytes,
    /// Requests wait on this node.
    NodeBusy,
    /// Requests wait for the version, or its limit for waiting copies is reached.
    VersionBusy,
    /// The run had not begun in time.
    TooLate,
    /// No live node has the version, or the instance went away.
    NoInstance,
    /// The limit for copies at other nodes is reached.
    PeersBusy,
    Stopped,
    /// The request lacks an input that the shadow needs and the live version does not.
    InputMissing,
}

impl DropReason {
    /// Name in metrics and reports.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Number of comparisons of an output, and of those that agreed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OutputCount {
    /// Number of comparisons in which at least one of the two responses had the output.
    pub compared: u64,
    /// Number of those in which it agreed.
    pub agreed: u64,
}

/// Counts of one shadow at one epoch. `copies` is the sum of `compared`, `errors`, `declined` and all that were dropped,
/// because a copy is counted when its outcome is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShadowCell {
    /// Copies with a known outcome.
    pub copies: u64,
    /// Copies that were answered and compared with the live response.
    pub compared: u64,
    /// Comparisons in which every output agreed.
    pub agreed: u64,
    /// Copies that the shadow refused or failed, or whose run had to be ended.
    pub errors: u64,
    /// Copies that the shadow's own code declined.
    pub declined: u64,
    /// Copies that were not run.
    pub dropped: BTreeMap<DropReason, u64>,
    /// Counts by output.
    pub outputs: BTreeMap<String, OutputCount>,
    pub details: CopyDetails,
    /// Time from the start of a copy to the shadow's response. Copies yield to all other work, so this is
    /// longer than for a live request.
    pub latency: LatencySketch,
    /// Latency of the live responses to the compared requests, counted from their arrival.
    pub live_latency: LatencySketch,
}

impl ShadowCell {
    /// Counts an answered copy. `outputs` lists each output by name and whether it agreed.
    pub fn compared(&mut self, outputs: &[(&str, bool)], latency: Duration, live_latency: Duration) {
        self.copies += 1;
        self.compared += 1;
        self.agreed += u64::from(outputs.iter().all(|(_, agrees)| *agrees));
        for (output, agrees) in outputs {
            self.add_output(output, OutputCount { compared: 1, agreed: u64::from(*agrees) });
        }
        self.latency.record(latency);
        self.live_latency.record(live_latency);
    }

    /// Counts a copy that need not run, because the shadow cannot produce the live response.
    pub fn cannot_agree(&mut self) {
        self.copies += 1;
        self.compared += 1;
    }

    /// Counts a copy that failed.
    pub fn failed(&mut self) {
        self.copies += 1;
        self.errors += 1;
    }

    pub fn declined(&mut self) {
        self.copies += 1;
        self.declined += 1;
    }

    /// Counts copies that were not run.
    pub fn dropped(&mut self, reason: DropReason, copies: u64) {
        self.copies = self.copies.saturating_add(copies);
        let dropped = self.dropped.entry(reason).or_default();
        *dropped = dropped.saturating_add(copies);
    }

    /// Number of copies that were not run, for any reason.
    pub fn dropped_copies(&self) -> u64 {
        self.dropped.values().fold(0, |sum, copies| sum.saturating_add(*copies))
    }

    fn add_output(&mut self, name: &str, count: OutputCount) {
        let name = truncate_name(name);
        let is_counted_separately = self.outputs.contains_key(name) || self.outputs.len() < OUTPUTS_MAX;
        let name = if is_counted_separately { name } else { FURTHER_OUTPUTS };
        let known = match self.outputs.get_mut(name) {
            Some(known) => known,
            None => self.outputs.entry(name.to_owned()).or_default(),
        };
        known.compared = known.compared.saturating_add(count.compared);
        known.agreed = known.agreed.saturating_add(count.agreed);
    }

    fn to_wire(&self, key: &CellKey) -> WireCell {
        let dropped = |(reason, copies): (&DropReason, &u64)| shadow_cell::Dropped {
            reason: reason.as_str().to_owned(),
            copies: *copies,
        };
        let output = |(name, count): (&String, &OutputCount)| shadow_cell::Output {
            name: name.clone(),
            compared: count.compared,
            agreed: count.agreed,
        };
        WireCell {
            model_id: key.version.model_id,
            ordinal: key.version.ordinal.get(),
            epoch: key.epoch,
            copies: self.copies,
            compared: self.compared,
            agreed: self.agreed,
            errors: self.errors,
            declined: self.declined,
            dropped: self.dropped.iter().map(dropped).collect(),
            outputs: self.outputs.iter().map(output).collect(),
            details: Some(self.details.to_wire()),
            latency: Some(self.latency.to_wire()),
            live_latency: Some(self.live_latency.to_wire()),
        }
    }

    /// Reads a cell of a report. Copies dropped for a reason unknown to this binary count only in `copies`.
    pub(super) fn from_wire(wire: &WireCell) -> (CellKey, Self) {
        let mut cell = Self {
            copies: wire.copies,
            compared: wire.compared,
            agreed: wire.agreed,
            errors: wire.errors,
            declined: wire.declined,
            details: wire.details.clone().map(CopyDetails::from_wire).unwrap_or_default(),
            latency: wire.latency.as_ref().map(LatencySketch::from_wire).unwrap_or_default(),
            live_latency: wire.live_latency.as_ref().map(LatencySketch::from_wire).unwrap_or_default(),
            ..Self::default()
        };
        for dropped in &wire.dropped {
            let known = DropReason::VARIANTS.iter().copied().find(|reason| reason.as_str() == dropped.reason);
            if let Some(reason) = known {
                cell.dropped.insert(reason, dropped.copies);
            }
        }
        for output in &wire.outputs {
            let count = OutputCount { compared: output.compared, agreed: output.agreed };
            cell.add_output(&output.name, count);
        }
        let version = VersionId { model_id: wire.model_id, ordinal: Ordinal::new(wire.ordinal) };
        (CellKey { version, epoch: wire.epoch }, cell)
    }
}

impl Counts for ShadowCell {
    fn merge(&mut self, other: &Self) {
        self.copies = self.copies.saturating_add(other.copies);
        self.compared = self.compared.saturating_add(other.compared);
        self.agreed = self.agreed.saturating_add(other.agreed);
        self.errors = self.errors.saturating_add(other.errors);
        self.declined = self.declined.saturating_add(other.declined);
        for (reason, copies) in &other.dropped {
            let dropped = self.dropped.entry(*reason).or_default();
            *dropped = dropped.saturating_add(*copies);
        }
        for (name, count) in &other.outputs {
            self.add_output(name, *count);
        }
        self.details.merge(&other.details);
        self.latency.merge(&other.latency);
        self.live_latency.merge(&other.live_latency);
    }

    fn requests(&self) -> u64 {
        self.copies
    }
}

impl Ledger<ShadowCell> {
    pub fn to_wire(&self) -> Vec<WireCell> {
        self.cells().map(|(key, cell)| cell.to_wire(key)).collect()
    }

    /// Reads the cells of a report. Cells beyond the limit are dropped.
    pub fn from_wire(cells: &[WireCell]) -> Self {
        let mut ledger = Self::default();
        ledger.absorb(cells.iter().map(ShadowCell::from_wire));
        ledger
    }
}

/// Counts copies on this node.
#[derive(Debug, Default)]
pub struct ShadowRecorder {
    ledger: Mutex<Ledger<ShadowCell>>,
    /// Copies refused because a limit was reached. They have a separate lock, held only briefly: a request
    /// must not wait for the copier, which yields to all other work.
    refused: Mutex<BTreeMap<(CellKey, DropReason), u64>>,
}

impl ShadowRecorder {
    /// Applies `count` to the cell of `key`. Meant for the copier, the thread that runs the copies.
    pub fn count(&self, key: CellKey, count: impl FnOnce(&mut ShadowCell)) {
        if let Some(cell) = self.ledger.lock().cell(key) {
            count(cell);
        }
    }

    /// Counts a refused copy while its request is served.
    pub fn refuse(&self, key: CellKey, reason: DropReason) {
        let mut refused = self.refused.lock();
        if refused.len() < CELLS_MAX || refused.contains_key(&(key, reason)) {
            *refused.entry((key, reason)).or_default() += 1;
        }
    }

    /// Merges old epochs, except those of the current stages of rollouts. Must be called regularly.
    pub fn fold_old_epochs(&self, stages: &StageStarts) {
        self.ledger.lock().fold_old_epochs(stages);
    }

    /// See [`Ledger::free`].
    pub fn free(&self, confirmed: &Ledger<ShadowCell>, in_use: &InUse<'_>) {
        self.ledger.lock().free(confirmed, in_use);
    }

    /// All counts since the start.
    pub fn read(&self) -> Ledger<ShadowCell> {
        let refused = std::mem::take(&mut *self.refused.lock());
        let mut ledger = self.ledger.lock();
        for ((key, reason), copies) in refused {
            if let Some(cell) = ledger.cell(key) {
                cell.dropped(reason, copies);
            }
        }
        ledger.clone()
    }
}

pub(super) fn truncate_name(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use starling_proto::peer::NodeReport;

    use super::*;
    use crate::traffic::cluster_traffic::{ClusterTraffic, shadow_cells};

    const MS: Duration = Duration::from_millis(1);

    fn key(model_id: u64, epoch: u64) -> CellKey {
        CellKey { version: VersionId { model_id, ordinal: Ordinal::new(2) }, epoch }
    }

    fn busy_cell() -> ShadowCell {
        let mut cell = ShadowCell::default();
        cell.compared(&[("label", true), ("scores", true)], 2 * MS, MS);
        cell.compared(&[("label", true), ("scores", false)], 4 * MS, MS);
        cell.failed();
        cell.dropped(DropReason::QueueFull, 3);
        cell
    }

    #[test]
    fn every_copy_counts_once_whatever_became_of_it() {
        let cell = busy_cell();
        assert_eq!((cell.copies, cell.compared, cell.agreed, cell.errors), (6, 2, 1, 1));
        assert_eq!(cell.dropped_copies(), 3);
        assert_eq!(cell.outputs["label"], OutputCount { compared: 2, agreed: 2 });
        assert_eq!(cell.outputs["scores"], OutputCount { compared: 2, agreed: 1 });
        assert_eq!((cell.latency.count(), cell.live_latency.sum_micros()), (2, 2_000));
    }

    #[test]
    fn refused_and_counted_copies_are_read_together_and_once() {
        let recorder = ShadowRecorder::default();
        recorder.count(key(1, 5), ShadowCell::failed);
        recorder.refuse(key(1, 5), DropReason::NodeBusy);
        recorder.refuse(key(1, 5), DropReason::NodeBusy);
        recorder.refuse(key(2, 5), DropReason::QueueFull);
        let ledger = recorder.read();
        let (found, cell) = ledger.cells().next().unwrap();
        assert_eq!((*found, cell.copies, cell.errors), (key(1, 5), 3, 1));
        assert_eq!(cell.dropped, BTreeMap::from([(DropReason::NodeBusy, 2)]));
        assert_eq!(recorder.read(), ledger);
    }

    #[test]
    fn outputs_beyond_the_bound_are_counted_together() {
        let mut cell = ShadowCell::default();
        let names: Vec<String> = (0..OUTPUTS_MAX + 3).map(|index| format!("output {index:03}")).collect();
        let outputs: Vec<_> = names.iter().map(|name| (name.as_str(), true)).collect();
        cell.compared(&outputs, MS, MS);
        assert_eq!(cell.outputs.len(), OUTPUTS_MAX + 1);
        assert_eq!(cell.outputs[FURTHER_OUTPUTS], OutputCount { compared: 3, agreed: 3 });
    }

    #[test]
    fn the_wire_changes_nothing() {
        let recorder = ShadowRecorder::default();
        recorder.count(key(1, 5), |cell| cell.merge(&busy_cell()));
        recorder.count(key(1, 6), ShadowCell::failed);
        let ledger = recorder.read();
        assert_eq!(Ledger::<ShadowCell>::from_wire(&ledger.to_wire()), ledger);
    }

    fn report(node_id: u64, boot: u64, sequence: u64, copies: u64) -> NodeReport {
        let recorder = ShadowRecorder::default();
        for _ in 0..copies {
            recorder.count(key(1, 5), |cell| cell.compared(&[("label", true)], MS, MS));
        }
        let shadows = recorder.read().to_wire();
        NodeReport { node_id, boot, sequence, shadows, ..NodeReport::default() }
    }

    #[test]
    fn the_leader_has_the_copies_of_all_nodes_and_of_their_earlier_lives_once() {
        let mut traffic = ClusterTraffic::default();
        traffic.accept(&report(1, 1, 1, 3));
        traffic.accept(&report(1, 1, 1, 3));
        traffic.accept(&report(2, 1, 1, 4));
        traffic.accept(&report(1, 2, 1, 2));
        traffic.accept(&report(1, 1, 9, 100));
        let cells = shadow_cells(&traffic.to_wire(|_| None));
        assert_eq!(cells.len(), 1);
        assert_eq!((cells[&key(1, 5)].compared, cells[&key(1, 5)].agreed), (9, 9));
        assert_eq!(cells[&key(1, 5)].latency.count(), 9);
    }

    proptest! {
        #[test]
        fn cells_merge_in_any_order(
            fates in prop::collection::vec((0..4_u8, 0..90_usize, any::<bool>()), 0..60),
            truncate_name in any::<prop::sample::Index>(),
        ) {
            let cell_of = |fates: &[(u8, usize, bool)]| {
                let mut cell = ShadowCell::default();
                for (fate, output, agrees) in fates {
                    match fate {
                        0 => cell.failed(),
                        1 => cell.dropped(DropReason::VARIANTS[output % DropReason::VARIANTS.len()], 2),
                        _ => cell.compared(&[(format!("{}", output % 9).as_str(), *agrees)], MS, 2 * MS),
                    }
                }
                cell
            };
            let (left, right) = fates.split_at(truncate_name.index(fates.len() + 1));
            let mut left_first = cell_of(left);
            left_first.merge(&cell_of(right));
            let mut right_first = cell_of(right);
            right_first.merge(&cell_of(left));
            prop_assert_eq!(&left_first, &cell_of(&fates));
            prop_assert_eq!(&right_first, &left_first);
            prop_assert_eq!(left_first.copies, left_first.compared + left_first.errors + left_first.dropped_copies());
        }
    }

    #[test]
    fn reasons_keep_their_names_and_order() {
        let names = "queue_full queue_bytes node_busy version_busy too_late no_instance peers_busy stopped \
                     input_missing";
        assert_eq!(Vec::from_iter(DropReason::VARIANTS.iter().map(|it| it.as_str())).join(" "), names);
    }
}
