//! Counts the requests that this node received from clients, per version and epoch. Each is counted once, while it
//! is served, without contention. A cell holds the counts of one version at one epoch, and a ledger is a map of cells.
//!
//! Each thread counts separately, and reading merges the counts into one ledger. The ledger is bounded: it
//! keeps the newest [`EPOCHS_KEPT_MAX`] epochs of each model separate. Older epochs of a rollout's current
//! stage are merged into the first epoch of that stage, so that its gates lose nothing. All others are merged
//! into one cell per version. [`in_use`] decides which cells are freed.

pub(crate) mod cluster_store;
pub mod cluster_traffic;
mod cluster_windows;
pub mod copy_details;
pub mod draw_counts;
pub mod drops;
pub mod exposure_recorder;
pub mod exposures;
pub mod history;
pub(crate) mod holder;
pub mod in_use;
pub mod latency_sketch;
pub(super) mod ledgers;
pub(super) mod metrics;
pub mod non_finite;
mod queue_cells;
pub mod request_counts;
pub mod request_metrics;
pub mod route_traffic;
pub(super) mod run_statistics;
pub(crate) mod series_end;
pub mod shadow_cells;
pub mod stage_traffic;
mod tiers;
pub mod traffic_section;
pub mod windows;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use parking_lot::Mutex;
use starling_domain::Ordinal;
use starling_proto::peer::node_report::Cell as WireCell;

use super::routing::routing_table::VersionId;
use super::traffic::in_use::InUse;
use super::traffic::latency_sketch::LatencySketch;
use super::traffic::non_finite::NonFinite;
use crate::fault::Fault;
use crate::output_samples::OutputSamples;
use crate::sharded::Sharded;

/// Number of epochs of one model that are kept separate.
pub const EPOCHS_KEPT_MAX: usize = 8;
/// Maximum number of cells of one ledger, enough for ten thousand models with two dozen cells each. Requests
/// beyond it are counted as dropped.
pub const CELLS_MAX: usize = 262_144;
/// The epoch under which merged older epochs are counted, and requests to a model without a route.
pub const OLDER_EPOCHS: u64 = 0;

/// For each model id, the first epoch of the current stage of its rollout.
pub type StageStarts = HashMap<u64, u64>;

/// Requests with the same key are counted together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CellKey {
    /// The version that answered.
    pub version: VersionId,
    /// Epoch of the route that chose the version.
    pub epoch: u64,
}

/// Counts of one version at one epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrafficCell {
    /// All requests that were routed.
    pub requests: u64,
    /// Requests that the version failed.
    pub errors: u64,
    /// Requests that were refused for lack of capacity or time.
    pub turned_away: u64,
    /// Invalid requests.
    pub refused: u64,
    /// Requests that the model's own code declined.
    pub declined: u64,
    /// Requests in which an input that is looked up in a feature store got its default value.
    pub defaulted: u64,
    /// Errors of a rollout's candidate, because a looked-up input had no value.
    pub lacking: u64,
    /// Latency of the successful requests.
    pub latency: LatencySketch,
    /// The part of `latency` from stream rows that were served together. It depends on the number of rows, and so on
    /// the version's weight.
    pub crowded: LatencySketch,
    /// The successful requests whose response has NaN or infinity.
    pub non_finite: NonFinite,
    pub outputs: OutputSamples,
}

/// The counts that the contents of one response add.
#[derive(Debug, Clone)]
struct ResponseCounts {
    non_finite: NonFinite,
    outputs: OutputSamples,
}

/// Counts in a ledger, which must merge exactly in any order.
pub trait Counts: Clone + Default + Eq {
    fn merge(&mut self, other: &Self);
    /// Number of requests in this cell.
    fn requests(&self) -> u64;
    /// Drops the counts that only the gates of the cell's own stage need.
    fn drop_samples(&mut self) {}
}

/// Counts of one node, bounded in size. Clones share their cells, so cloning a ledger and comparing it with a
/// clone cost no time for cells that have not changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ledger<C = TrafficCell> {
    cells: OrdMap<CellKey, Arc<C>>,
    dropped: u64,
}

impl<C> Default for Ledger<C> {
    fn default() -> Self {
        Self { cells: OrdMap::new(), dropped: 0 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The latency of the response.
    Answered(Duration),
    Failed(Fault),
}

/// The outcome of the lookups for a request's version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LookupOutcome {
    /// Every input had a value, or none is looked up.
    #[default]
    Complete,
    Defaulted,
    /// See [`TrafficCell::lacking`].
    Lacking,
}

/// Counts requests while they are served.
#[derive(Debug, Default)]
pub struct TrafficRecorder {
    /// Counts of each thread that have not been merged into `ledger` yet.
    fresh: Sharded<HashMap<CellKey, TrafficCell>>,
    ledger: Mutex<Ledger>,
    dropped: AtomicU64,
}

impl TrafficCell {
    fn from_wire(wire: &WireCell) -> (CellKey, Self) {
        let version = VersionId { model_id: wire.model_id, ordinal: Ordinal::new(wire.ordinal) };
        let [latency, crowded] = [&wire.latency, &wire.crowded]
            .map(|sketch| sketch.as_ref().map(LatencySketch::from_wire).unwrap_or_default());
        let non_finite = wire.non_finite.as_ref().map(NonFinite::from_wire).unwrap_or_default();
        let WireCell { epoch, requests, errors, turned_away, refused, declined, defaulted, lacking, .. } =
            *wire;
        (
            CellKey { version, epoch },
            Self {
                requests,
                errors,
                turned_away,
                refused,
                declined,
                defaulted,
                lacking,
                latency,
                crowded,
                non_finite,
                outputs: OutputSamples::from_wire(&wire.outputs),
            },
        )
    }

    fn count(&mut self, outcome: RequestOutcome) {
        self.requests += 1;
        match outcome {
            RequestOutcome::Answered(latency) => self.latency.record(latency),
            RequestOutcome::Failed(Fault::Version) => self.errors += 1,
            RequestOutcome::Failed(Fault::Shortage) => self.turned_away += 1,
            RequestOutcome::Failed(Fault::Request) => self.refused += 1,
            RequestOutcome::Failed(Fault::Declined) => self.declined += 1,
            RequestOutcome::Failed(Fault::Caller) => {}
        }
    }

    /// Number of requests that show how well the version works: successes and errors.
    pub fn evaluated_requests(&self) -> u64 {
        self.latency.count().saturating_add(self.errors)
    }

    pub fn merge(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.turned_away = self.turned_away.saturating_add(other.turned_away);
        self.refused = self.refused.saturating_add(other.refused);
        self.declined = self.declined.saturating_add(other.declined);
        self.defaulted = self.defaulted.saturating_add(other.defaulted);
        self.lacking = self.lacking.saturating_add(other.lacking);
        self.latency.merge(&other.latency);
        self.crowded.merge(&other.crowded);
        self.non_finite.merge(&other.non_finite);
        self.outputs.merge(&other.outputs);
    }

    /// The requests counted since `before`, an earlier state of this cell. They have no samples of outputs.
    #[must_use]
    pub fn without(&self, before: &Self) -> Self {
        Self {
            requests: self.requests.saturating_sub(before.requests),
            errors: self.errors.saturating_sub(before.errors),
            turned_away: self.turned_away.saturating_sub(before.turned_away),
            refused: self.refused.saturating_sub(before.refused),
            declined: self.declined.saturating_sub(before.declined),
            defaulted: self.defaulted.saturating_sub(before.defaulted),
            lacking: self.lacking.saturating_sub(before.lacking),
            latency: self.latency.without(&before.latency),
            crowded: self.crowded.without(&before.crowded),
            non_finite: self.non_finite.without(&before.non_finite),
            outputs: OutputSamples::default(),
        }
    }
}

impl Counts for TrafficCell {
    fn merge(&mut self, other: &Self) {
        Self::merge(self, other);
    }

    fn requests(&self) -> u64 {
        self.requests
    }

    fn drop_samples(&mut self) {
        self.outputs = OutputSamples::default();
    }
}

impl<C: Counts> Ledger<C> {
    /// Adds cells. Returns true if there are new keys.
    pub fn absorb(&mut self, cells: impl IntoIterator<Item = (CellKey, C)>) -> bool {
        let keys_before = self.cells.len();
        for (key, cell) in cells {
            if self.cells.len() >= CELLS_MAX && !self.cells.contains_key(&key) {
                self.dropped = self.dropped.saturating_add(cell.requests());
                continue;
            }
            Arc::make_mut(self.cells.entry(key).or_default()).merge(&cell);
        }
        self.cells.len() > keys_before
    }

    /// Each cell that differs from an older clone, as it was and as it is. `None` if it is missing there.
    pub(crate) fn differences<'a>(
        &'a self,
        older: &'a Self,
    ) -> impl Iterator<Item = (CellKey, Option<&'a C>, Option<&'a C>)> {
        older.cells.diff(&self.cells).map(|item| match item {
            DiffItem::Add(key, cell) => (*key, None, Some(&**cell)),
            DiffItem::Update { old: (key, old), new: (_, new) } => (*key, Some(&**old), Some(&**new)),
            DiffItem::Remove(key, cell) => (*key, Some(&**cell), None),
        })
    }

    /// The cells that differ from an older clone. Those that were removed are empty.
    pub(crate) fn changes_since(&self, older: &Self) -> Self {
        let changes =
            self.differences(older).map(|(key, _, cell)| (key, Arc::new(cell.cloned().unwrap_or_default())));
        Self { cells: changes.collect(), dropped: 0 }
    }

    /// Applies the result of [`Self::changes_since`].
    pub(crate) fn apply_changes(&mut self, changes: impl Iterator<Item = (CellKey, C)>) {
        let mut kept = Vec::new();
        for (key, cell) in changes {
            self.cells.remove(&key);
            if cell.requests() > 0 {
                kept.push((key, cell));
            }
        }
        self.absorb(kept);
    }

    /// The cell for a key; `None` if there is no capacity for a new one.
    pub fn cell(&mut self, key: CellKey) -> Option<&mut C> {
        if self.cells.len() >= CELLS_MAX && !self.cells.contains_key(&key) {
            self.dropped = self.dropped.saturating_add(1);
            return None;
        }
        Some(Arc::make_mut(self.cells.entry(key).or_default()))
    }

    /// Merges all but the newest epochs of each model. Those of a rollout's current stage go into that stage's first
    /// epoch, and the others into [`OLDER_EPOCHS`].
    pub fn fold_old_epochs(&mut self, stages: &StageStarts) {
        let mut epochs: HashMap<u64, BTreeSet<u64>> = HashMap::new();
        for key in self.cells.keys().filter(|key| key.epoch != OLDER_EPOCHS) {
            epochs.entry(key.version.model_id).or_default().insert(key.epoch);
        }
        epochs.retain(|_, epochs| epochs.len() > EPOCHS_KEPT_MAX);
        if epochs.is_empty() {
            return;
        }
        let mut merges: Vec<(CellKey, u64)> = Vec::new();
        for key in self.cells.keys().filter(|key| key.epoch != OLDER_EPOCHS) {
            let Some(epochs) = epochs.get(&key.version.model_id) else { continue };
            let oldest_kept = epochs.iter().rev().nth(EPOCHS_KEPT_MAX - 1).copied().unwrap_or(OLDER_EPOCHS);
            let stage = stages.get(&key.version.model_id).copied().filter(|stage| key.epoch >= *stage);
            let target = stage.unwrap_or(OLDER_EPOCHS);
            if key.epoch < oldest_kept && key.epoch != target {
                merges.push((*key, target));
            }
        }
        for (key, epoch) in merges {
            if let Some(cell) = self.cells.remove(&key) {
                let merged = Arc::make_mut(self.cells.entry(CellKey { epoch, ..key }).or_default());
                merged.merge(&cell);
                if epoch == OLDER_EPOCHS {
                    merged.drop_samples();
                }
            }
        }
    }

    /// Removes the cells that nothing needs any more. `confirmed` is the ledger as the leader has received it. A cell
    /// that has changed since then is kept, or the leader would never learn of its last requests.
    pub fn free(&mut self, confirmed: &Self, in_use: &InUse<'_>) {
        let mut cells = confirmed.cells.iter().peekable();
        while let Some((key, cell)) = cells.next() {
            let is_newest = cells.peek().is_none_or(|(next, _)| next.version != key.version);
            let has_only_old_counts = key.epoch == OLDER_EPOCHS && is_newest;
            let is_unused =
                !in_use.exists(key.version) || (has_only_old_counts && !in_use.is_named(key.version));
            if is_unused && self.cells.get(key) == Some(cell) {
                self.cells.remove(key);
            }
        }
    }

    /// Sorted by version and epoch.
    pub fn cells(&self) -> impl Iterator<Item = (&CellKey, &C)> {
        self.cells.iter().map(|(key, cell)| (key, &**cell))
    }

    /// The cells of one model, sorted by version and epoch.
    pub fn cells_of(&self, model_id: u64) -> impl Iterator<Item = (&CellKey, &C)> {
        let first = CellKey { version: VersionId { model_id, ordinal: Ordinal::new(0) }, epoch: 0 };
        let from_first = self.cells.range(first..).map(|(key, cell)| (key, &**cell));
        from_first.take_while(move |(key, _)| key.version.model_id == model_id)
    }

    /// Number of requests that were not counted because the ledger was full.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }
}

impl Ledger<TrafficCell> {
    pub fn to_wire(&self) -> Vec<WireCell> {
        let to_wire = |(key, cell): (&CellKey, &TrafficCell)| WireCell {
            model_id: key.version.model_id,
            ordinal: key.version.ordinal.get(),
            epoch: key.epoch,
            requests: cell.requests,
            errors: cell.errors,
            turned_away: cell.turned_away,
            refused: cell.refused,
            declined: cell.declined,
            defaulted: cell.defaulted,
            lacking: cell.lacking,
            latency: Some(cell.latency.to_wire()),
            crowded: (cell.crowded.count() > 0).then(|| cell.crowded.to_wire()),
            non_finite: cell.non_finite.to_wire(),
            outputs: cell.outputs.to_wire(),
        };
        self.cells().map(to_wire).collect()
    }

    /// Reads the cells of a report. Cells beyond the limit are dropped.
    pub fn from_wire(cells: &[WireCell]) -> Self {
        let mut ledger = Self::default();
        ledger.absorb(cells.iter().map(TrafficCell::from_wire));
        ledger
    }
}

impl TrafficRecorder {
    /// Counts one request. Called once per request, on the node that received it from the client.
    pub fn record(&self, key: CellKey, outcome: RequestOutcome) {
        self.record_with(key, outcome, LookupOutcome::Complete, false, None);
    }

    fn record_with(
        &self,
        key: CellKey,
        outcome: RequestOutcome,
        lookups: LookupOutcome,
        is_in_stream_batch: bool,
        contents: Option<&ResponseCounts>,
    ) {
        let mut fresh = self.fresh.local();
        if fresh.len() >= CELLS_MAX && !fresh.contains_key(&key) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let cell = fresh.entry(key).or_default();
        cell.count(outcome);
        if is_in_stream_batch && let RequestOutcome::Answered(latency) = outcome {
            cell.crowded.record(latency);
        }
        if let Some(contents) = contents {
            cell.non_finite.merge(&contents.non_finite);
            cell.outputs.merge(&contents.outputs);
        }
        cell.defaulted += u64::from(lookups == LookupOutcome::Defaulted);
        cell.lacking += u64::from(lookups == LookupOutcome::Lacking);
    }

    /// Adds samples for a request that is counted by itself.
    pub(crate) fn record_samples(&self, key: CellKey, samples: &OutputSamples) {
        let mut fresh = self.fresh.local();
        if fresh.len() < CELLS_MAX || fresh.contains_key(&key) {
            fresh.entry(key).or_default().outputs.merge(samples);
        }
    }

    /// All counts since the start.
    pub fn read(&self) -> Ledger {
        self.read_by_stage(&StageStarts::new())
    }

    /// Like [`Self::read`], but keeps the current stages of rollouts separate from what came before them.
    pub fn read_by_stage(&self, stages: &StageStarts) -> Ledger {
        let fresh = self.fresh.take_all();
        let mut ledger = self.ledger.lock();
        if ledger.absorb(fresh.into_iter().flatten()) {
            ledger.fold_old_epochs(stages);
        }
        ledger.dropped = ledger.dropped.saturating_add(self.dropped.swap(0, Ordering::Relaxed));
        ledger.clone()
    }

    /// See [`Ledger::free`].
    pub fn free(&self, confirmed: &Ledger, in_use: &InUse<'_>) {
        self.ledger.lock().free(confirmed, in_use);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(model_id: u64, ordinal: u64, epoch: u64) -> CellKey {
        CellKey { version: VersionId { model_id, ordinal: Ordinal::new(ordinal) }, epoch }
    }

    #[test]
    fn requests_errors_and_latencies_are_counted_per_version_and_epoch() {
        let recorder = TrafficRecorder::default();
        recorder.record(key(1, 1, 5), RequestOutcome::Answered(Duration::from_micros(100)));
        recorder.record(key(1, 1, 5), RequestOutcome::Failed(Fault::Version));
        for fault in [Fault::Shortage, Fault::Shortage, Fault::Request, Fault::Caller] {
            recorder.record(key(1, 1, 5), RequestOutcome::Failed(fault));
        }
        recorder.record(key(1, 2, 5), RequestOutcome::Failed(Fault::Version));
        let ledger = recorder.read();
        let counts: Vec<_> = ledger
            .cells()
            .map(|(key, cell)| {
                let TrafficCell { requests, errors, turned_away, refused, .. } = *cell;
                (
                    key.version.ordinal.get(),
                    [requests, errors, turned_away, refused, cell.evaluated_requests()],
                )
            })
            .collect();
        assert_eq!(counts, [(1, [6, 1, 2, 1, 2]), (2, [1, 1, 0, 0, 1])]);
    }

    #[test]
    fn reading_twice_counts_once() {
        let recorder = TrafficRecorder::default();
        recorder.record(key(1, 1, 5), RequestOutcome::Failed(Fault::Version));
        let first = recorder.read();
        assert_eq!(recorder.read(), first);
        recorder.record(key(1, 1, 5), RequestOutcome::Failed(Fault::Version));
        assert_eq!(recorder.read().cells().next().unwrap().1.requests, 2);
    }

    #[test]
    fn many_threads_lose_nothing() {
        let recorder = Arc::new(TrafficRecorder::default());
        let threads: Vec<_> = (0..8)
            .map(|_| {
                let recorder = Arc::clone(&recorder);
                std::thread::spawn(move || {
                    for _ in 0..1_000 {
                        recorder.record(key(1, 1, 5), RequestOutcome::Answered(Duration::from_micros(7)));
                    }
                })
            })
            .collect();
        for thread in threads {
            thread.join().unwrap();
        }
        assert_eq!(recorder.read().cells().next().unwrap().1.latency.count(), 8_000);
    }

    #[test]
    fn epochs_beyond_the_newest_are_folded_and_nothing_is_lost() {
        let recorder = TrafficRecorder::default();
        for epoch in 1..=20 {
            recorder.record(key(1, 1, epoch), RequestOutcome::Answered(Duration::from_micros(epoch)));
            recorder.read();
        }
        let ledger = recorder.read();
        let epochs: Vec<u64> = ledger.cells().map(|(key, _)| key.epoch).collect();
        assert_eq!(epochs, [0, 13, 14, 15, 16, 17, 18, 19, 20]);
        assert_eq!(ledger.cells().map(|(_, cell)| cell.requests).sum::<u64>(), 20);
    }

    #[test]
    fn what_belongs_to_the_present_stage_of_a_rollout_is_folded_into_its_first_epoch() {
        let recorder = TrafficRecorder::default();
        let stages = StageStarts::from([(1, 5)]);
        for epoch in 1..=20 {
            recorder.record(key(1, 1, epoch), RequestOutcome::Answered(Duration::from_micros(epoch)));
            recorder.read_by_stage(&stages);
        }
        let ledger = Ledger::<TrafficCell>::from_wire(&recorder.read_by_stage(&stages).to_wire());
        let counts: Vec<_> = ledger.cells().map(|(key, cell)| (key.epoch, cell.requests)).collect();
        assert_eq!(counts[..3], [(0, 4), (5, 8), (13, 1)]);
        assert_eq!(counts.len(), 10);
    }

    #[test]
    fn folding_one_model_leaves_the_others_alone() {
        let mut ledger = Ledger::default();
        ledger.absorb((1..=20).map(|epoch| (key(1, 1, epoch), TrafficCell::default())));
        ledger.absorb([(key(2, 1, 1), TrafficCell::default())]);
        ledger.fold_old_epochs(&StageStarts::new());
        assert!(ledger.cells().any(|(cell, _)| *cell == key(2, 1, 1)));
    }

    #[test]
    fn a_full_ledger_counts_what_it_drops() {
        let mut ledger = Ledger::default();
        let cell = TrafficCell { requests: 3, ..TrafficCell::default() };
        ledger.absorb((0..CELLS_MAX as u64).map(|model_id| (key(model_id, 1, 1), cell.clone())));
        ledger.absorb([(key(CELLS_MAX as u64, 1, 1), cell.clone()), (key(0, 1, 1), cell)]);
        assert_eq!(ledger.cells().count(), CELLS_MAX);
        assert_eq!(ledger.dropped(), 3);
    }

    #[test]
    fn the_wire_changes_nothing() {
        let recorder = TrafficRecorder::default();
        recorder.record(key(1, 2, 5), RequestOutcome::Answered(Duration::from_millis(3)));
        for fault in [Fault::Version, Fault::Shortage, Fault::Request] {
            recorder.record(key(1, 1, 5), RequestOutcome::Failed(fault));
        }
        let ledger = recorder.read();
        assert_eq!(Ledger::<TrafficCell>::from_wire(&ledger.to_wire()), ledger);
    }
}
