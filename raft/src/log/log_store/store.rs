//! Implements openraft's storage traits for the log.
//! A write updates the *tail* (the log's state and newest entries in memory) and is queued for the committer thread.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

use futures::{Stream, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use uuid::Uuid;

use super::committer::{Completion, LogOperation, QueuedOperation, SharedLog};
use super::disk::DiskReader;
use super::entry_format::{LogEntry, RaftLogId, RaftVote, check_entry_size, entry_size_bytes};
use super::read_back::read_entries;
use crate::consensus::raft_types::TypeConfig;
use starling_domain::{ClusterId, LogIndex};

/// Size limit for the entries of one replication message. A single entry may be larger.
const READ_BYTES_MAX: usize = 1 << 20;
/// Unit in which the size of the queue is counted.
const QUEUE_UNIT_BYTES: usize = 1024;
/// A read is repeated if the log changed during it, which is rare.
const READ_ATTEMPTS_MAX: usize = 16;

/// Counts since the log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogStats {
    /// Calls of `append` that are durable.
    pub appends: u64,
    /// Entries in these calls.
    pub entries: u64,
    pub batches: u64,
    /// Disk flushes, one for each group of operations that are written together.
    pub syncs: u64,
}

/// The Raft log. Clones are cheap and share the same log. The disk is released when the last clone is
/// dropped, or by [`LogStore::close`].
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
}

struct Inner {
    shared_log: Arc<SharedLog>,
    /// `None` once the log is closed.
    reader: Mutex<Option<Arc<dyn DiskReader>>>,
    queue: Sender<QueuedOperation>,
    queue_space: Arc<Semaphore>,
    queue_units: u32,
}

impl LogStore {
    pub(super) fn new(
        shared_log: Arc<SharedLog>,
        reader: Arc<dyn DiskReader>,
        queue: Sender<QueuedOperation>,
        queue_bytes_max: usize,
    ) -> Self {
        let queue_units = u32::try_from(queue_bytes_max / QUEUE_UNIT_BYTES).unwrap_or(u32::MAX).max(1);
        let queue_space = Arc::new(Semaphore::new(queue_units as usize));
        Self {
            inner: Arc::new(Inner {
                shared_log,
                reader: Mutex::new(Some(reader)),
                queue,
                queue_space,
                queue_units,
            }),
        }
    }

    /// The cluster this log belongs to; `None` if it was never set.
    pub fn marker(&self) -> Option<ClusterId> {
        self.inner.shared_log.tail().marker.map(|bytes| ClusterId::new(Uuid::from_bytes(bytes)))
    }

    /// Index of the last entry; 0 if there was none.
    pub fn last_index(&self) -> LogIndex {
        LogIndex::new(self.inner.shared_log.tail().last_log_id.map_or(0, |log_id| log_id.index))
    }

    /// Permanently records which cluster this log belongs to, and waits for the sync. Cancelling the call does not
    /// undo it.
    pub async fn set_marker(&self, cluster_id: ClusterId) -> io::Result<()> {
        let marker = *cluster_id.uuid().as_bytes();
        self.submit(|done| LogOperation::SetMarker { marker, done }).await
    }

    pub fn stats(&self) -> LogStats {
        let counters = &self.inner.shared_log.counters;
        LogStats {
            appends: counters.appends.load(Ordering::Relaxed),
            entries: counters.entries.load(Ordering::Relaxed),
            batches: counters.batches.load(Ordering::Relaxed),
            syncs: counters.syncs.load(Ordering::Relaxed),
        }
    }

    /// Writes all queued operations and releases the directory. Later operations fail, on every clone.
    pub async fn close(&self) -> io::Result<()> {
        self.inner.reader.lock().take();
        let permit = self.space_for(0).await?;
        let answer = {
            let mut tail = self.inner.shared_log.tail();
            tail.check_running()?;
            tail.stopped = Some("it was closed".to_owned());
            let (done, answer) = oneshot::channel();
            self.send(LogOperation::Close { done }, permit)?;
            answer
        };
        answer.await.map_err(|_| closed_error())?
    }

    /// Queues an operation and waits until it is durable.
    async fn submit(&self, operation: impl FnOnce(Completion) -> LogOperation) -> io::Result<()> {
        let permit = self.space_for(0).await?;
        let answer = {
            let tail = self.inner.shared_log.tail();
            tail.check_running()?;
            let (done, answer) = oneshot::channel();
            self.send(operation(done), permit)?;
            answer
        };
        answer.await.map_err(|_| closed_error())?
    }

    /// Must be called while the tail is locked, so that the queue has the order in which memory was changed.
    fn send(&self, operation: LogOperation, permit: OwnedSemaphorePermit) -> io::Result<()> {
        self.inner.queue.send(QueuedOperation { operation, permit }).map_err(|_| closed_error())
    }

    /// Waits for space in the queue. An operation without entries passes 0, and takes one unit.
    async fn space_for(&self, size_bytes: usize) -> io::Result<OwnedSemaphorePermit> {
        let units = u32::try_from(size_bytes / QUEUE_UNIT_BYTES + 1).unwrap_or(u32::MAX);
        let units = units.min(self.inner.queue_units);
        Arc::clone(&self.inner.queue_space).acquire_many_owned(units).await.map_err(|_| closed_error())
    }

    /// Returns the entries of `range` that the log contains, without gaps, until they reach `bytes_max`; at
    /// least one if there is any.
    async fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let plan = self.inner.shared_log.tail().plan_read(range.clone(), bytes_max);
            let from_disk = if plan.on_disk.is_empty() {
                Vec::new()
            } else {
                self.read_disk(plan.on_disk.clone(), bytes_max).await?
            };
            if let Some(entries) = self.inner.shared_log.tail().finish_read(plan, from_disk, bytes_max) {
                return Ok(entries);
            }
        }
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("entries {}..{} could not be read without a gap", range.start, range.end),
        ))
    }

    async fn read_disk(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let reader = self.inner.reader.lock().clone();
        let reader = reader.ok_or_else(closed_error)?;
        let read = tokio::task::spawn_blocking(move || read_entries(reader.as_ref(), range, bytes_max));
        read.await.map_err(|panic| io::Error::other(format!("reading the log panicked: {panic}")))?
    }
}

fn closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the log is closed")
}

/// Converts any kind of range to `start..end`.
fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, io::Error> {
        self.read(half_open(&range), usize::MAX).await
    }

    /// Never returns an empty list for a non-empty range, or a leader would replicate a gap.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<LogEntry>, io::Error> {
        if start >= end {
            return Ok(Vec::new());
        }
        let entries = self.read(start..end, READ_BYTES_MAX).await?;
        match entries.first() {
            Some(entry) if entry.log_id.index == start => Ok(entries),
            _ => Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("entry {start} was asked for, but it was purged or never appended"),
            )),
        }
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<LogEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let requested = half_open(&range);
        let contained = self.inner.shared_log.tail().indices();
        let remaining = requested.start.max(contained.start)..requested.end.min(contained.end);
        let chunks = stream::unfold((self.clone(), remaining), |(mut store, remaining)| async move {
            if remaining.is_empty() {
                return None;
            }
            match store.limited_get_log_entries(remaining.start, remaining.end).await {
                Ok(entries) => {
                    let next = remaining.start + entries.len() as u64..remaining.end;
                    let entries: Vec<_> = entries.into_iter().map(Ok).collect();
                    Some((stream::iter(entries), (store, next)))
                }
                Err(error) => Some((stream::iter(vec![Err(error)]), (store, 0..0))),
            }
        });
        Box::pin(futures::StreamExt::flatten(chunks))
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.inner.shared_log.tail().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let tail = self.inner.shared_log.tail();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        let vote = *vote;
        self.submit(|done| LogOperation::SaveVote { vote, done }).await
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> Result<(), io::Error> {
        let permit = self.space_for(0).await?;
        let mut tail = self.inner.shared_log.tail();
        tail.check_running()?;
        tail.committed = committed;
        self.send(LogOperation::SaveCommitted { committed }, permit)
    }

    async fn read_committed(&mut self) -> Result<Option<RaftLogId>, io::Error> {
        Ok(self.inner.shared_log.tail().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        for entry in &entries {
            check_entry_size(entry)?;
        }
        let permit = self.space_for(entries.iter().map(entry_size_bytes).sum()).await?;
        let mut tail = self.inner.shared_log.tail();
        tail.check_running()?;
        let origin = tail.append(&entries)?;
        let epoch = tail.epoch();
        self.send(LogOperation::Append { entries, origin, epoch, callback }, permit)
    }

    async fn truncate_after(&mut self, last_log_id: Option<RaftLogId>) -> Result<(), io::Error> {
        let permit = self.space_for(0).await?;
        let answer = {
            let mut tail = self.inner.shared_log.tail();
            tail.check_running()?;
            let Some(from) = tail.truncate_after(last_log_id) else { return Ok(()) };
            let (done, answer) = oneshot::channel();
            self.send(LogOperation::Truncate { from, keep: tail.last_log_id, done }, permit)?;
            answer
        };
        answer.await.map_err(|_| closed_error())?
    }

    async fn purge(&mut self, log_id: RaftLogId) -> Result<(), io::Error> {
        let permit = self.space_for(0).await?;
        let mut tail = self.inner.shared_log.tail();
        tail.check_running()?;
        if !tail.purge(log_id) {
            return Ok(());
        }
        self.send(LogOperation::Purge { upto: log_id }, permit)
    }
}
