//! Rebuilds the state at a past log index from the audit events, starting at the nearest *checkpoint* before it.
//!
//! A checkpoint is a snapshot file with such a state. Each node derives its own, so they are never transferred or
//! backed up. A rebuilt state is complete for models and routes, but not for rewards, which are telemetry events. A gap
//! in the history is *lost* if no other node has its events.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;

use super::history::{Gaps, History, HistoryError, with_new_views};
use super::snapshot_file::{SnapshotError, read_snapshot, write_snapshot};
use crate::test_speedup::speedup;
use starling_disk::check_space;
use starling_domain::{EventClass, LogIndex, State};

/// Number of audit events between two checkpoints. Replaying them takes a fraction of a second.
const INTERVAL_EVENTS: usize = 100_000;
/// Maximum number of events that are in memory at once.
const PAGE_EVENTS: usize = 12_500;
/// Subfolder of the snapshot folder, so that deleting that folder also deletes the checkpoints.
const FOLDER: &str = "checkpoints";
const EXTENSION: &str = "checkpoint";

/// The state at an index; or the lost events without which it cannot be known.
pub type PastState = Result<State, Gaps>;

/// The checkpoint files of this node. Cheap to clone. All functions block.
#[derive(Debug, Clone)]
pub struct Checkpoints {
    dir: PathBuf,
    interval_events: usize,
    /// Serializes writes, because two replays may reach the same index at once.
    writing: Arc<Mutex<()>>,
}

impl Checkpoints {
    /// Uses a subfolder of the folder `snapshots`. Tests that speed up time get a shorter interval.
    pub fn below(snapshots: &Path) -> Self {
        let interval_events = (INTERVAL_EVENTS / speedup().get() as usize).max(1);
        Self { dir: snapshots.join(FOLDER), interval_events, writing: Arc::default() }
    }

    /// Keeps an installed or restored snapshot as a checkpoint, so that later states can be rebuilt even if earlier
    /// events are missing.
    pub(crate) fn keep(&self, index: LogIndex, snapshot: &Path) {
        let path = self.path(index.get());
        let kept = fs::create_dir_all(&self.dir).and_then(|()| match fs::hard_link(snapshot, &path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => fs::copy(snapshot, &path).map(drop),
            _ => Ok(()),
        });
        if let Err(error) = kept {
            tracing::warn!(%index, %error, "a snapshot could not be kept as a checkpoint");
        }
    }

    /// Rebuilds the state at `index`, which this node must have applied. Writes missing checkpoints during the replay.
    pub fn state_at(&self, history: &Mutex<History>, index: LogIndex) -> Result<PastState, HistoryError> {
        let (mut from, mut state) = match self.newest_at_or_before(index.get())? {
            Some((checkpoint_index, state)) => (checkpoint_index + 1, state),
            None => (0, State::default()),
        };
        let end = index.get() + 1;
        let gaps = history.lock().gaps().for_class(EventClass::Audit).within(&(from..end));
        if !gaps.lost().is_empty() {
            return Ok(Err(gaps.lost()));
        }
        if let Some(gap) = gaps.iter().next() {
            return Err(HistoryError::Incomplete(gap.clone()));
        }

        let limit = PAGE_EVENTS.min(self.interval_events);
        let mut events = 0;
        loop {
            let page = with_new_views(|| {
                let view = history.lock().view_of(EventClass::Audit);
                view.read(LogIndex::new(from)..LogIndex::new(end), limit)
            })?;
            let Some(last) = page.records.last().map(|record| record.log_index.get()) else {
                return Ok(Ok(state));
            };

            page.records.iter().for_each(|record| state.evolve(&record.context(), &record.event));
            from = last + 1;
            events += page.records.len();

            if events >= self.interval_events {
                events = 0;
                if let Err(error) = self.write(last, &state) {
                    tracing::warn!(%error, "a checkpoint could not be written, so explanations take longer");
                }
            }
        }
    }

    /// Writes the checkpoints that are missing up to `applied`, except those that would need missing events.
    pub fn extend(&self, history: &Mutex<History>, applied: LogIndex) -> Result<(), HistoryError> {
        let mut start = 0;
        // Each long stretch between two checkpoints is replayed, which writes new checkpoints within it.
        for end in self.indexes()?.into_iter().chain([applied.get() + 1]) {
            let gaps = history.lock().gaps().for_class(EventClass::Audit).within(&(start..end));
            let complete_until = gaps.iter().next().map_or(end, |first_gap| first_gap.indexes.start);
            let readable = start..complete_until.min(applied.get() + 1);
            // The event count is approximate, so require twice the interval to be sure that a checkpoint gets written.
            let is_due = history.lock().audit_events_within(&readable) >= 2 * self.interval_events as u64;
            if is_due && check_space(self.dir.parent().unwrap_or(&self.dir), 0)?.is_ok() {
                drop(self.state_at(history, LogIndex::new(readable.end - 1))?);
            }
            start = end + 1;
        }
        Ok(())
    }

    /// The newest readable checkpoint at or before `index`, with its own index. Deletes corrupt ones.
    fn newest_at_or_before(&self, index: u64) -> io::Result<Option<(u64, State)>> {
        for at in self.indexes()?.into_iter().rev().filter(|at| *at <= index) {
            match read_snapshot(&self.path(at)) {
                Ok(contents) => return Ok(Some((at, contents.state))),
                Err(SnapshotError::Io { source, .. }) if source.kind() != io::ErrorKind::NotFound => {
                    return Err(source);
                }
                Err(error) => {
                    tracing::warn!(%error, "a checkpoint cannot be read, and is derived again");
                    let _ = fs::remove_file(self.path(at));
                }
            }
        }
        Ok(None)
    }

    fn write(&self, index: u64, state: &State) -> io::Result<()> {
        let _writing = self.writing.lock();
        fs::create_dir_all(&self.dir)?;
        check_space(&self.dir, 0)?.map_err(io::Error::other)?;
        write_snapshot(&self.path(index), &[], state, &[]).map(drop).map_err(io::Error::other)
    }

    /// Returns the log indexes of all checkpoints, in ascending order.
    fn indexes(&self) -> io::Result<Vec<u64>> {
        let files = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            files => files?.collect::<io::Result<Vec<_>>>()?,
        };
        let index = |file: fs::DirEntry| {
            file.file_name().to_str()?.strip_suffix(EXTENSION)?.strip_suffix('.')?.parse().ok()
        };
        let mut indexes: Vec<u64> = files.into_iter().filter_map(index).collect();
        indexes.sort_unstable();
        Ok(indexes)
    }

    fn path(&self, index: u64) -> PathBuf {
        self.dir.join(format!("{index:020}.{EXTENSION}"))
    }
}

#[cfg(test)]
mod tests {
    use starling_domain::models::VersionSettings;
    use starling_domain::{
        ArtifactDigest, ClusterCommand, ClusterId, Command, EntryContext, LogTime, ModelCommand, Ordinal,
        PartsPerMillion, Principal, RequestId, RouteCommand, Signature, VersionRef, WallTime,
    };
    use uuid::Uuid;

    use super::*;
    use crate::log::history::{HistoryGap, HistoryOptions, HistoryRecord};

    /// Founds a cluster with a model whose route keeps changing. Also returns the state after each entry.
    fn past(dir: &Path) -> (Mutex<History>, Checkpoints, Vec<State>) {
        let model = || "digits".parse().unwrap();
        let mut commands =
            vec![Command::Cluster(ClusterCommand::Found { cluster_id: ClusterId::new(Uuid::nil()) })];
        for ordinal in [1, 2].map(Ordinal::new) {
            commands.push(Command::Model(ModelCommand::RegisterVersion {
                packages: None,
                contract: None,
                json_outputs: Box::default(),
                column_order: Box::default(),
                input_forms: Box::default(),
                provenance: None,
                is_detector: false,
                model: model(),
                label: None,
                digest: ArtifactDigest::new([1; 32]),
                size_bytes: 1,
                signature: Signature { inputs: vec![], outputs: vec![], batchable: false, matrix: None },
                settings: VersionSettings::default(),
            }));
            commands.push(Command::Model(ModelCommand::MarkReady { model: model(), ordinal }));
        }

        commands.extend((1..=95_u32).map(|step| {
            let share = step * 370_001 % 1_000_000;
            let weight = |(ordinal, ppm)| {
                (VersionRef::Ordinal(Ordinal::new(ordinal)), PartsPerMillion::new(ppm).unwrap())
            };
            let weights = [(1, share), (2, 1_000_000 - share)].map(weight).into();
            Command::Route(RouteCommand::Set { model: model(), weights, expected_epoch: None })
        }));

        let mut history = History::open(dir.join("history"), HistoryOptions::default()).unwrap();
        let mut states = vec![State::default()];
        for (index, command) in (1..).zip(&commands) {
            let context = EntryContext {
                log_index: LogIndex::new(index),
                log_time: LogTime::from_micros(index),
                wall_time: WallTime::from_unix_micros(index),
                principal: Principal::local(),
                request_id: RequestId::new(Uuid::from_u128(index.into())),
            };

            let mut state = states[states.len() - 1].clone();
            let (events, outcome) = state.apply(&context, command);
            outcome.unwrap();
            history
                .append(&Vec::from_iter(events.into_iter().map(|event| HistoryRecord::new(&context, event))))
                .unwrap();
            if index % 5 == 0 {
                history.seal().unwrap();
            }
            states.push(state);
        }

        (Mutex::new(history), Checkpoints { interval_events: 7, ..Checkpoints::below(dir) }, states)
    }

    #[test]
    fn every_past_route_is_that_of_its_time_with_checkpoints_that_are_missing_there_or_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let (history, checkpoints, states) = past(dir.path());
        let compare = || {
            for (index, then) in (0..).zip(&states) {
                let state = checkpoints.state_at(&history, LogIndex::new(index)).unwrap().unwrap();
                assert_eq!((&state.models, &state.routes), (&then.models, &then.routes), "at {index}");
            }
        };
        compare();
        let indexes = checkpoints.indexes().unwrap();
        assert!(indexes.len() >= 13, "{indexes:?}");
        compare();
        fs::write(checkpoints.path(indexes[4]), b"damaged").unwrap();
        compare();
        assert_eq!(checkpoints.indexes().unwrap(), indexes);
    }

    #[test]
    fn a_recent_state_needs_no_old_events_once_housekeeping_has_run() {
        let dir = tempfile::tempdir().unwrap();
        let (history, checkpoints, states) = past(dir.path());
        checkpoints.extend(&history, LogIndex::new(100)).unwrap();
        let lost = Gaps::from_iter([HistoryGap { class: EventClass::Audit, indexes: 1..51, is_lost: true }]);
        history.lock().add_gaps(&lost).unwrap();
        history.lock().add_gaps(&Gaps::from_iter([HistoryGap::open(EventClass::Audit, 51..81)])).unwrap();
        let at = |index| checkpoints.state_at(&history, LogIndex::new(index));
        assert_eq!(at(99).unwrap().unwrap().routes, states[99].routes);
        assert_eq!(at(3).unwrap().unwrap_err(), lost.within(&(0..4)));
        let waits = |index| matches!(at(index), Err(HistoryError::Incomplete(_)));
        assert!(waits(70) || waits(71));
    }
}
