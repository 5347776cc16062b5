//! Applies committed entries: decides on a command, changes the state, appends the events to the history,
//! publishes the state and responds to the proposer. Writing snapshots never blocks it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use futures::{Stream, StreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::log_clock::LogClock;
use super::raft_types::{ApplyResult, EnvelopeBytes, SnapshotFile, TypeConfig};
use super::wire::{Entry, LogId, SnapshotMeta, StoredMembership};
use crate::consensus::AppliedState;
use crate::log::history::{History, HistoryRecord};
use crate::log::snapshots::{Snapshot, SnapshotDir};
use starling_domain::codec::envelope::CommandEnvelope;
use starling_domain::{ClusterCommand, Command, LogIndex, LogTime, State, codec};

/// Maximum number of entries that are applied before the new state is published and the proposers are
/// answered.
const ENTRIES_PER_BATCH_MAX: usize = 256;
/// Number of state digests that are kept. Each `Checkpoint` command records one, so that nodes can be compared.
const DIGESTS_KEPT: usize = 64;

/// SHA-256 of a state's canonical bytes.
pub type StateDigest = [u8; 32];

/// The history of this node. The state machine appends to it, and other tasks read it. The lock is never held
/// for longer than one write or fsync.
pub type SharedHistory = Arc<Mutex<History>>;

/// The part of the state machine that the rest of the node sees. Cheap to clone.
#[derive(Clone)]
pub struct Applied {
    published: watch::Receiver<AppliedState>,
    shared: Arc<AppliedInner>,
}

struct AppliedInner {
    clock: LogClock,
    digests: Mutex<BTreeMap<LogIndex, StateDigest>>,
    snapshots_installed: AtomicU64,
}

impl Applied {
    pub fn state(&self) -> AppliedState {
        self.published.borrow().clone()
    }

    /// Reports changes of the state. Intermediate states may be skipped.
    pub fn watch(&self) -> watch::Receiver<AppliedState> {
        self.published.clone()
    }

    /// The log time that a leader would stamp at `then` (which is now or in the recent past): the time of the last
    /// applied entry, plus the time since then by the monotonic clock. Wait-free.
    pub fn log_time_at(&self, then: Instant) -> LogTime {
        self.shared.clock.at(then)
    }

    /// Digest of the state at the checkpoint at `index`, if this node took it and still has it.
    pub fn digest_at(&self, index: LogIndex) -> Option<StateDigest> {
        self.shared.digests.lock().get(&index).copied()
    }

    /// Number of snapshots that a leader sent and this process installed.
    pub fn snapshots_installed(&self) -> u64 {
        self.shared.snapshots_installed.load(Ordering::Relaxed)
    }
}

/// The state machine that openraft drives.
pub struct StateMachine {
    history: SharedHistory,
    snapshots: SnapshotDir,
    publish: watch::Sender<AppliedState>,
    shared: Arc<AppliedInner>,
    state: State,
    last_applied: Option<LogId>,
    membership: StoredMembership,
}

impl StateMachine {
    /// Starts from the newest readable snapshot, or from an empty state. Raft applies the later entries
    /// again. Blocks.
    pub fn open(snapshots: SnapshotDir, history: SharedHistory) -> io::Result<(Self, Applied)> {
        let (state, last_applied, membership) = match snapshots.load_newest()? {
            Some(snapshot) => (snapshot.state, snapshot.meta.last_log_id, snapshot.meta.last_membership),
            None => (State::default(), None, StoredMembership::default()),
        };
        let applied_state = AppliedState { index: index_of(last_applied), state: Arc::new(state.clone()) };
        let (publish, published) = watch::channel(applied_state);
        let shared = Arc::new(AppliedInner {
            clock: LogClock::new(state.cluster.log_time),
            digests: Mutex::default(),
            snapshots_installed: AtomicU64::new(0),
        });
        let applied = Applied { published, shared: shared.clone() };
        Ok((Self { history, snapshots, publish, shared, state, last_applied, membership }, applied))
    }

    async fn apply_batch(&mut self, batch: Vec<io::Result<EntryResponder<TypeConfig>>>) -> io::Result<()> {
        let mut records = Vec::new();
        let mut answers: Vec<(ApplyResponder<TypeConfig>, ApplyResult)> = Vec::new();
        for item in batch {
            let (entry, responder) = item?;
            let answer = self.apply_entry(entry, &mut records).await?;
            answers.extend(responder.map(|responder| (responder, answer)));
        }
        self.history.lock().append(&records)?;
        self.publish();
        for (responder, answer) in answers {
            responder.send(answer);
        }
        Ok(())
    }

    async fn apply_entry(
        &mut self,
        entry: Entry,
        records: &mut Vec<HistoryRecord>,
    ) -> io::Result<ApplyResult> {
        let log_id = entry.log_id;
        let answer = match entry.payload {
            EntryPayload::Blank => ApplyResult(None),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(log_id), membership);
                ApplyResult(None)
            }
            EntryPayload::Normal(command) => self.apply_command(log_id, &command, records).await?,
        };
        self.last_applied = Some(log_id);
        Ok(answer)
    }

    async fn apply_command(
        &mut self,
        log_id: LogId,
        command: &EnvelopeBytes,
        records: &mut Vec<HistoryRecord>,
    ) -> io::Result<ApplyResult> {
        // A command that this binary cannot read must stop the node. If it were skipped, this node would have
        // a different state than the others.
        let envelope = CommandEnvelope::decode(&command.0).map_err(|error| {
            let reason = format!("entry {} of the log cannot be applied: {error}", log_id.index);
            io::Error::new(io::ErrorKind::InvalidData, reason)
        })?;
        let context = envelope.context(LogIndex::new(log_id.index));
        let (events, outcome) = self.state.apply(&context, &envelope.command);
        records.extend(events.into_iter().map(|event| HistoryRecord::new(&context, event)));
        let is_checkpoint = matches!(envelope.command, Command::Cluster(ClusterCommand::Checkpoint));
        // A retried request gets the outcome of its first attempt, which has an earlier log index.
        let is_first_answer = outcome.as_ref().is_ok_and(|accepted| accepted.log_index == context.log_index);
        if is_checkpoint && is_first_answer {
            self.record_digest(context.log_index).await?;
        }
        Ok(ApplyResult(Some(outcome)))
    }

    async fn record_digest(&self, index: LogIndex) -> io::Result<()> {
        let state = self.state.clone();
        let digest = tokio::task::spawn_blocking(move || codec::state_digest(&state)).await?;
        let mut digests = self.shared.digests.lock();
        digests.insert(index, digest);
        while digests.len() > DIGESTS_KEPT {
            digests.pop_first();
        }
        Ok(())
    }

    fn publish(&self) {
        let index = index_of(self.last_applied);
        self.shared.clock.set(self.state.cluster.log_time);
        self.publish.send_replace(AppliedState { index, state: Arc::new(self.state.clone()) });
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(ENTRIES_PER_BATCH_MAX);
        while let Some(batch) = batches.next().await {
            self.apply_batch(batch).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            history: self.history.clone(),
            snapshots: self.snapshots.clone(),
            state: self.state.clone(),
            last_log_id: self.last_applied,
            membership: self.membership.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotFile,
    ) -> io::Result<()> {
        let snapshots = self.snapshots.clone();
        let history = self.history.clone();
        let skipped = index_of(self.last_applied).get() + 1..index_of(meta.last_log_id).get() + 1;
        let install = move || {
            // Record on disk that the history lacks the skipped entries before adopting the snapshot, because Raft
            // never sends them afterwards.
            history.lock().skip(&skipped)?;
            snapshots.adopt(&snapshot)
        };
        let installed = tokio::task::spawn_blocking(install).await??;
        if installed.meta != *meta {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the snapshot file contains {}, but was announced as {meta}", installed.meta),
            ));
        }
        self.state = installed.state;
        self.last_applied = installed.meta.last_log_id;
        self.membership = installed.meta.last_membership;
        self.shared.snapshots_installed.fetch_add(1, Ordering::Relaxed);
        tracing::info!(%meta, "installed a snapshot");
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotFile>>> {
        Ok(self.snapshots.current().map(|(meta, snapshot)| SnapshotOf::<TypeConfig, _> { meta, snapshot }))
    }
}

/// Writes one snapshot from a copy of the state, while the state machine continues.
pub struct SnapshotBuilder {
    history: SharedHistory,
    snapshots: SnapshotDir,
    state: State,
    last_log_id: Option<LogId>,
    membership: StoredMembership,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotFile>> {
        let history = self.history.clone();
        let snapshots = self.snapshots.clone();
        let meta = SnapshotMeta { last_log_id: self.last_log_id, last_membership: self.membership.clone() };
        let state = self.state.clone();
        let write = move || -> io::Result<(SnapshotMeta, SnapshotFile)> {
            // Raft purges the entries once the snapshot is reported, so their events must be durable by then.
            history.lock().seal()?;
            let snapshot = Snapshot { meta, state, segments: Vec::new() };
            let file = snapshots.write(&snapshot)?;
            Ok((snapshot.meta, file))
        };
        let (meta, snapshot) = tokio::task::spawn_blocking(write).await??;
        tracing::info!(%meta, size_bytes = snapshot.size_bytes, "built a snapshot");
        Ok(SnapshotOf::<TypeConfig, _> { meta, snapshot })
    }
}

fn index_of(log_id: Option<LogId>) -> LogIndex {
    LogIndex::new(log_id.map_or(0, |log_id| log_id.index))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use openraft::entry::RaftEntry;
    use starling_proto::peer;
    use uuid::Uuid;

    use super::*;
    use crate::consensus::wire::log_id_from_wire;
    use crate::log::history::HistoryOptions;
    use starling_domain::{ClusterId, FeatureLevel, Principal, RequestId, WallTime};

    fn open(dir: &std::path::Path) -> (StateMachine, Applied) {
        let history = History::open(dir.join("history"), HistoryOptions::default()).unwrap();
        let snapshots = SnapshotDir::open(&dir.join("snapshots")).unwrap();
        StateMachine::open(snapshots, Arc::new(Mutex::new(history))).unwrap()
    }

    fn entry(index: u64, bytes: Bytes) -> io::Result<EntryResponder<TypeConfig>> {
        let log_id = log_id_from_wire(&peer::LogId { term: 1, node_id: 1000, index });
        Ok((Entry::new(log_id, EntryPayload::Normal(EnvelopeBytes(bytes))), None))
    }

    fn command(number: u128, command: ClusterCommand) -> Bytes {
        let envelope = CommandEnvelope {
            log_time: LogTime::from_micros(u64::try_from(number).unwrap()),
            wall_time: WallTime::from_unix_micros(1),
            principal: Principal::local(),
            request_id: RequestId::new(Uuid::from_u128(number)),
            feature_level: FeatureLevel::new(1),
            class: starling_domain::EventClass::Audit,
            command: Command::Cluster(command),
        };
        envelope.encode()
    }

    fn founding_and_checkpoint() -> Vec<io::Result<EntryResponder<TypeConfig>>> {
        let cluster_id = ClusterId::new(Uuid::from_u128(7));
        vec![
            entry(1, command(1, ClusterCommand::Found { cluster_id })),
            entry(2, command(2, ClusterCommand::Checkpoint)),
        ]
    }

    #[tokio::test]
    async fn entries_applied_again_after_a_restart_leave_one_history_and_the_same_digest() {
        let dir = tempfile::tempdir().unwrap();
        let mut digests = Vec::new();
        for _ in 0..2 {
            let (mut machine, applied) = open(dir.path());
            machine.apply(futures::stream::iter(founding_and_checkpoint())).await.unwrap();
            assert_eq!(applied.state().index, LogIndex::new(2));
            digests.push(applied.digest_at(LogIndex::new(2)).unwrap());
            let events = machine.history.lock().read(LogIndex::new(0), 100).unwrap();
            let kinds: Vec<&str> = events.iter().map(|record| record.event.kind()).collect();
            assert_eq!(kinds, ["ClusterFounded", "FeatureLevelRaised", "CheckpointTaken"]);
        }
        assert_eq!(digests[0], digests[1]);
    }

    #[tokio::test]
    async fn a_restart_goes_on_from_the_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let (mut machine, applied) = open(dir.path());
        machine.apply(futures::stream::iter(founding_and_checkpoint())).await.unwrap();
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        let (mut reopened, again) = open(dir.path());
        assert_eq!(again.state().state, applied.state().state);
        assert_eq!(reopened.applied_state().await.unwrap().0, machine.last_applied);
        assert_eq!(again.snapshots_installed(), 0);
    }

    #[tokio::test]
    async fn an_entry_that_cannot_be_read_stops_the_node_and_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let (mut machine, applied) = open(dir.path());
        let unreadable = vec![entry(1, Bytes::from_static(b"written by a newer binary"))];
        let error = machine.apply(futures::stream::iter(unreadable)).await.unwrap_err();
        assert!(error.to_string().starts_with("entry 1 of the log cannot be applied"), "{error}");
        assert_eq!(applied.state().index, LogIndex::new(0));
    }

    #[tokio::test]
    async fn log_time_goes_on_by_the_monotonic_clock_from_the_last_entry() {
        let dir = tempfile::tempdir().unwrap();
        let (mut machine, applied) = open(dir.path());
        machine.apply(futures::stream::iter(founding_and_checkpoint())).await.unwrap();
        let first = applied.log_time_at(Instant::now());
        let later = applied.log_time_at(Instant::now());
        assert!(first >= LogTime::from_micros(2) && later >= first);
        assert!(first < LogTime::from_micros(60_000_000), "the wall clock has no part in it: {first:?}");
    }
}
