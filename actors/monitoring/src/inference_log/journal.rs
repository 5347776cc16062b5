//! Buffers predictions before they are written to the tables: a bounded queue, a thread that writes the queue
//! to a series of files, and the finished files.
//!
//! A file of the journal is called a segment. To seal or finish it means to sync it and to remove its `.open` suffix,
//! after which it can be written to the tables. A record is one encoded entry in a file.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use prometheus::{IntCounter, IntCounterVec, Registry};
use prost::Message;
use starling_disk::check_space;
use starling_proto::record::Entry;
use starling_proto::record::entry::Entry as OneOf;
use starling_raft::atomic_file;
use starling_raft::frames::{self, RECORD_BYTES_MAX};
use tokio::sync::oneshot;

use super::hashing::Hasher;
use super::joined_rows;
use super::omissions::Omissions;
use super::resolved_rules::RulesCache;
use starling_serving::inference_log::{CaptureEntry, CaptureSink};
use starling_serving::register_metrics::RegisterMetrics;

/// Maximum number of bytes of requests and responses that may wait in the queue.
const WAITING_BYTES_MAX: u64 = 64 << 20;
/// After the first entry, the thread waits this long for more.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Written data survives a crash of the process at once, and a power loss after this time.
const SYNC_EVERY: Duration = Duration::from_secs(1);
/// A file of this size is finished, and the next one begins.
const SEGMENT_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of bytes that may wait on disk while the tables cannot be written.
const JOURNAL_BYTES_MAX: u64 = 8 << 30;
/// The window of [`Journal::recent_drops`].
const RECENT_DROPS_WINDOW: Duration = Duration::from_mins(5);
/// Suffix of the file that is being written.
const OPEN_SUFFIX: &str = ".open";
/// Extension of a file that cannot be written to any table.
const QUARANTINE: &str = "aside";
/// Extension that earlier releases gave to a file while they rewrote it.
const FORMER_TEMP_EXTENSION: &str = "anew";

/// The values of the metric's `reason` label for dropped predictions. `put_aside` means quarantined.
const DROP_REASONS: [&str; 5] = ["closed", "queue_full", "too_large", "disk", "put_aside"];

/// Stores predictions on disk before they are written to the tables.
pub(super) struct Journal {
    waiting: Mutex<Waiting>,
    entry_queued: Condvar,
    folder: PathBuf,
    hasher: Mutex<Hasher>,
    dropped: IntCounterVec,
    recorded: IntCounter,
    /// Counts the fields of ranked requests that could not be logged.
    pub(super) omissions: Omissions,
    /// Samples of the total number of dropped predictions, each with its time.
    drop_samples: Mutex<VecDeque<(Instant, u64)>>,
    started: Instant,
}

#[derive(Default)]
struct Waiting {
    entries: Vec<(Queued, Option<Ack>)>,
    bytes: u64,
    /// Whether a caller waits until its entry is on disk.
    is_urgent: bool,
    /// Callers that wait until the present file is finished.
    seal: Vec<Seal>,
    is_closed: bool,
    /// Whether the writer thread has left its loop, and so handles no further requests.
    has_ended: bool,
}

/// Reports to a waiting caller whether its entry was written.
type Ack = oneshot::Sender<Result<(), String>>;

enum Queued {
    /// The thread builds the entry, so that the request does not pay for it.
    Captured(CaptureEntry),
    /// The predictions for a batch of messages from a broker such as Kafka.
    /// Their caller waits for the write, but not for a sync.
    Group(Vec<CaptureEntry>),
    /// Entries that the caller has already built.
    Built(Vec<Entry>),
}

/// A request to finish the present file.
struct Seal {
    /// Finished files that are moved into the journal afterwards.
    adopted: Vec<PathBuf>,
    done: oneshot::Sender<io::Result<()>>,
}

impl Journal {
    /// Finishes the files that an earlier process has left open, and starts the writer thread. `boot` counts the starts
    /// of this node, and is part of the file names.
    pub(super) fn start(
        folder: PathBuf,
        boot: u32,
        hasher: Hasher,
        registry: &Registry,
    ) -> io::Result<Arc<Self>> {
        fs::create_dir_all(&folder)?;
        for leftover in fs::read_dir(&folder)? {
            let leftover = leftover?.path();
            if let Some(final_path) = leftover.to_str().and_then(|path| path.strip_suffix(OPEN_SUFFIX)) {
                fs::rename(&leftover, final_path)?;
            }
        }

        let help = "Predictions, shadow predictions and rewards that this node has written to the inference log's \
             journal";
        let recorded =
            registry.counter("starling_recorded_predictions_total", help).map_err(io::Error::other)?;
        let help = "Predictions that should be in the inference log and are not, by reason";
        let dropped = registry.counters("starling_unrecorded_predictions_total", &["reason"], help);
        let dropped = dropped.map_err(io::Error::other)?;

        // Each series starts at zero, so that an alert can detect its first increase.
        for reason in DROP_REASONS {
            dropped.with_label_values(&[reason]);
        }

        let journal = Arc::new(Self {
            waiting: Mutex::default(),
            entry_queued: Condvar::new(),
            folder,
            hasher: Mutex::new(hasher),
            dropped,
            recorded,
            omissions: Omissions::register(registry).map_err(io::Error::other)?,
            drop_samples: Mutex::default(),
            started: Instant::now(),
        });

        let writer = Writer { journal: Arc::clone(&journal), boot, number: 0, segment: None };
        thread::Builder::new().name("record".to_owned()).spawn(move || writer.run())?;
        Ok(journal)
    }

    pub(super) fn set_hasher(&self, hasher: Hasher) {
        *self.hasher.lock() = hasher;
    }

    /// Returns once the entries are on disk. An error is the reason why some may not be.
    pub(super) async fn store(&self, entries: Vec<Entry>) -> Result<(), String> {
        let (ack, stored) = oneshot::channel();
        self.put(Queued::Built(entries), Some(ack));
        stored.await.unwrap_or_else(|_| Err("the journal is closed".to_owned()))
    }

    /// Queues an item for the writer thread, or counts it as dropped if the queue is closed or full.
    fn put(&self, item: Queued, ack: Option<Ack>) {
        let (bytes, count) = match &item {
            // The caller limits the memory of a group.
            Queued::Group(group) => (0, group.len()),
            Queued::Captured(captured) => (captured.bytes(), 1),
            Queued::Built(entries) => {
                (entries.iter().map(|it| (size_of::<Entry>() + it.encoded_len()) as u64).sum(), 1)
            }
        };

        let mut waiting = self.waiting.lock();

        // An empty queue takes an entry of any size, and a group, which counts as 0 bytes, always fits.
        let fits =
            waiting.bytes == 0 || bytes == 0 || waiting.bytes.saturating_add(bytes) <= WAITING_BYTES_MAX;
        if fits && !waiting.is_closed {
            waiting.bytes += bytes;
            waiting.is_urgent |= ack.is_some();
            waiting.entries.push((item, ack));
            // After the first entry the writer is gathering a batch, which only a waiting caller may cut short.
            let wakes_writer = waiting.entries.len() == 1 || waiting.is_urgent;
            drop(waiting);
            if wakes_writer {
                self.entry_queued.notify_one();
            }
            return;
        }

        let reason = if waiting.is_closed { "closed" } else { "queue_full" };
        drop(waiting);
        self.dropped.with_label_values(&[reason]).inc_by(count as u64);
        if let Some(ack) = ack {
            let _ = ack.send(Err("too many entries wait for the disk; try again later".to_owned()));
        }
    }

    /// Finishes the present file. Everything that was taken before the call is in finished files afterwards.
    pub(super) async fn seal(&self) {
        let _ = self.adopt(Vec::new()).await;
    }

    /// Finishes the present file, and moves finished files from elsewhere on the same disk into the journal.
    pub(super) async fn adopt(&self, adopted: Vec<PathBuf>) -> io::Result<()> {
        let closed = || io::Error::other("the journal is closed");
        let (done, is_done) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            // The last file was finished when the writer ended.
            if waiting.has_ended {
                return Err(closed());
            }
            waiting.seal.push(Seal { adopted, done });
        }
        self.entry_queued.notify_one();
        is_done.await.map_err(|_| closed())?
    }

    /// Finished files, the oldest first.
    pub(super) fn segments(&self) -> io::Result<Vec<PathBuf>> {
        segments_in(&self.folder)
    }

    /// Finished files whose predictions may be in no table, those that were quarantined included.
    pub(super) fn pending_files(&self) -> io::Result<Vec<PathBuf>> {
        pending_files_in(&self.folder)
    }

    /// Quarantines a file that cannot be written to the tables, so that later files are not blocked. The file
    /// stays on disk so that the cause can be found.
    pub(super) fn quarantine(&self, segment: &Path, reason: &impl std::fmt::Display) -> io::Result<()> {
        let count = read(&fs::read(segment)?.into()).flat_map(joined_rows::split).count() as u64;
        let quarantined = segment.with_extension(QUARANTINE);
        fs::rename(segment, &quarantined)?;
        tracing::error!(path = %quarantined.display(), count, why = %reason, "quarantining a journal file whose predictions cannot be written to any table");
        self.dropped.with_label_values(&["put_aside"]).inc_by(count);
        Ok(())
    }

    /// Takes nothing more, and returns once everything in the queue is written.
    pub(super) async fn close(&self) {
        self.waiting.lock().is_closed = true;
        // `seal` returns at once if the writer has already ended. That is safe, because the writer ends only when its
        // queue is empty.
        self.seal().await;
    }

    /// Number of predictions that are missing in the inference log since this node started.
    pub(super) fn dropped(&self) -> u64 {
        DROP_REASONS.iter().map(|reason| self.dropped.with_label_values(&[reason]).get()).sum()
    }

    /// Number of predictions that were dropped within [`RECENT_DROPS_WINDOW`]. Each call samples the total and compares
    /// it with the oldest sample in the window, so the result is accurate only if this is called regularly.
    pub(super) fn recent_drops(&self) -> u64 {
        let now = Instant::now();
        let dropped = self.dropped();
        let mut drop_samples = self.drop_samples.lock();
        while drop_samples
            .front()
            .is_some_and(|(at, _)| now.saturating_duration_since(*at) > RECENT_DROPS_WINDOW)
        {
            drop_samples.pop_front();
        }
        drop_samples.push_back((now, dropped));
        // While the journal is younger than the window, all of its drops are recent.
        let before = if now.saturating_duration_since(self.started) > RECENT_DROPS_WINDOW {
            drop_samples.front()
        } else {
            None
        };
        dropped - before.map_or(0, |(_, dropped)| *dropped)
    }

    /// Waits for entries. Returns `None` if the journal is closed and the queue is empty.
    fn next(&self) -> Option<Waiting> {
        // The first wait times out, so that the writer syncs its file even if nothing more arrives.
        let is_idle = |waiting: &mut Waiting| {
            waiting.entries.is_empty() && waiting.seal.is_empty() && !waiting.is_closed
        };
        let mut waiting = self.waiting.lock();
        self.entry_queued.wait_while_for(&mut waiting, is_idle, SYNC_EVERY);
        let may_gather = |waiting: &mut Waiting| {
            !waiting.entries.is_empty() && !waiting.is_urgent && waiting.seal.is_empty() && !waiting.is_closed
        };
        self.entry_queued.wait_while_for(&mut waiting, may_gather, BATCH_DELAY);
        waiting.has_ended = waiting.is_closed && waiting.entries.is_empty() && waiting.seal.is_empty();
        let empty = Waiting { is_closed: waiting.is_closed, ..Waiting::default() };
        (!waiting.has_ended).then(|| std::mem::replace(&mut *waiting, empty))
    }
}

impl CaptureSink for Journal {
    fn take(&self, item: CaptureEntry) {
        self.put(Queued::Captured(item), None);
    }

    fn take_durably(&self, item: CaptureEntry) -> oneshot::Receiver<Result<(), String>> {
        let (ack, receiver) = oneshot::channel();
        self.put(Queued::Captured(item), Some(ack));
        receiver
    }

    fn take_group(&self, group: Vec<CaptureEntry>) -> oneshot::Receiver<Result<(), String>> {
        let (ack, receiver) = oneshot::channel();
        self.put(Queued::Group(group), Some(ack));
        receiver
    }
}

/// State of the thread that writes the queue to files.
struct Writer {
    journal: Arc<Journal>,
    boot: u32,
    number: u64,
    segment: Option<OpenJournalFile>,
}

/// The file that is being written.
struct OpenJournalFile {
    file: File,
    path: PathBuf,
    bytes: u64,
    synced: Instant,
    is_synced: bool,
}

/// The records of one write.
#[derive(Default)]
struct Encoded {
    content: Vec<u8>,
    acks: Vec<Ack>,
    needs_sync: bool,
    /// Number of predictions, shadow predictions, rewards and labels in it.
    count: u64,
}

impl Encoded {
    /// Appends an entry that holds `count` predictions. Returns the number of dropped predictions: `count` if the entry
    /// is too large, and otherwise 0.
    fn push(&mut self, entry: &Entry, count: u64) -> u64 {
        let record = entry.encode_to_vec();
        if record.len() > RECORD_BYTES_MAX {
            return count;
        }
        frames::push(&mut self.content, &record);
        self.count += count;
        0
    }
}

impl Writer {
    fn run(mut self) {
        let mut rules = RulesCache::default();
        while let Some(waiting) = self.journal.next() {
            let Encoded { content, acks, count, needs_sync } = self.encode(waiting.entries, &mut rules);
            let written = self.write(&content, needs_sync).map_err(|error| error.to_string());
            match &written {
                Ok(()) => self.journal.recorded.inc_by(count),
                Err(error) => {
                    tracing::warn!(error, count, "predictions are missing in the inference log");
                    self.journal.dropped.with_label_values(&["disk"]).inc_by(count);
                }
            }
            for waiter in acks {
                let _ = waiter.send(written.clone());
            }
            if !waiting.seal.is_empty()
                || self.segment.as_ref().is_some_and(|segment| segment.bytes >= SEGMENT_BYTES_MAX)
            {
                self.seal();
            }
            for Seal { adopted, done } in waiting.seal {
                let _ = done.send(self.adopt(&adopted));
            }
        }
        self.seal();
    }

    /// Encodes the queued items for one write. Entries that are too large are dropped, and their callers get an error.
    fn encode(&self, queued: Vec<(Queued, Option<Ack>)>, rules: &mut RulesCache) -> Encoded {
        let hasher = self.journal.hasher.lock().clone();
        let mut encoded = Encoded::default();
        let mut to_join = Vec::new();
        let mut queued = queued.into_iter().peekable();
        while let Some((item, waiter)) = queued.next() {
            encoded.needs_sync |= waiter.is_some() && !matches!(item, Queued::Group(_));
            let mut entries_of = |all: Vec<CaptureEntry>| joined_rows::entries(all, &hasher, rules).collect();

            let entries: Vec<(Entry, u64)> = match item {
                Queued::Built(entries) => entries.into_iter().map(|entry| (entry, 1)).collect(),
                Queued::Group(group) => entries_of(group),
                Queued::Captured(item) => {
                    to_join.push(item);
                    // Consecutive predictions for which no caller waits are collected, so that they can be joined.
                    if waiter.is_none() && matches!(queued.peek(), Some((Queued::Captured(_), None))) {
                        continue;
                    }
                    entries_of(std::mem::take(&mut to_join))
                }
            };

            for (entry, _) in &entries {
                if let Some(OneOf::Prediction(logged)) = &entry.entry {
                    self.journal.omissions.count(logged);
                }
            }

            let too_large: u64 = entries.into_iter().map(|(entry, count)| encoded.push(&entry, count)).sum();
            if too_large == 0 {
                encoded.acks.extend(waiter);
                continue;
            }

            self.journal.dropped.with_label_values(&["too_large"]).inc_by(too_large);
            if let Some(waiter) = waiter {
                let _ = waiter.send(Err(format!("it is larger than {} MiB", RECORD_BYTES_MAX >> 20)));
            }
        }

        encoded
    }

    /// Moves files into the journal under new numbers. A table skips a file unless its number is higher than the
    /// numbers of all files that were already written to that table.
    fn adopt(&mut self, files: &[PathBuf]) -> io::Result<()> {
        for file in files {
            fs::rename(file, self.next_path())?;
        }
        // The renames are durable once the folders on both sides are synced.
        let sources = files.iter().filter_map(|file| file.parent());
        let target = (!files.is_empty()).then_some(self.journal.folder.as_path());
        for folder in target.into_iter().chain(sources) {
            File::open(folder)?.sync_all()?;
        }
        Ok(())
    }

    fn next_path(&mut self) -> PathBuf {
        self.number += 1;
        self.journal.folder.join(format!("{:010}-{:010}", self.boot, self.number))
    }

    fn write(&mut self, content: &[u8], is_urgent: bool) -> io::Result<()> {
        let written = self.try_to_write(content, is_urgent);
        if written.is_err() {
            // Readers stop at an incomplete record, so cut off the failed write and continue in a new file.
            if let Some(segment) = &self.segment {
                let _ = segment.file.set_len(segment.bytes);
            }
            self.seal();
        }
        written
    }

    fn try_to_write(&mut self, content: &[u8], is_urgent: bool) -> io::Result<()> {
        if !content.is_empty() {
            let folder = &self.journal.folder;
            check_space(folder, content.len() as u64)?
                .map_err(|full| io::Error::new(io::ErrorKind::StorageFull, full))?;

            if self.segment.is_none() {
                if journal_bytes(folder)? > JOURNAL_BYTES_MAX {
                    let reason = format!(
                        "{} GiB wait for the tables, which cannot be written",
                        JOURNAL_BYTES_MAX >> 30
                    );
                    return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
                }
                let path = self.next_path().with_extension(OPEN_SUFFIX.trim_start_matches('.'));
                let file = OpenOptions::new().create_new(true).append(true).open(&path)?;
                // Makes the name of the file durable.
                File::open(&self.journal.folder)?.sync_all()?;
                self.segment =
                    Some(OpenJournalFile { file, path, bytes: 0, synced: Instant::now(), is_synced: true });
            }
        }

        let Some(segment) = &mut self.segment else { return Ok(()) };

        if !content.is_empty() {
            segment.file.write_all(content)?;
            segment.is_synced = false;
        }

        if !segment.is_synced && (is_urgent || segment.synced.elapsed() >= SYNC_EVERY) {
            segment.file.sync_data()?;
            segment.is_synced = true;
            segment.synced = Instant::now();
        }

        segment.bytes += content.len() as u64;
        Ok(())
    }

    /// Finishes the present file.
    fn seal(&mut self) {
        let Some(segment) = self.segment.take() else { return };
        let final_path = segment.path.with_extension("");
        let sealed = segment.file.sync_data().and_then(|()| fs::rename(&segment.path, &final_path));
        if let Err(error) = sealed {
            // The next start finishes the file.
            tracing::warn!(path = %segment.path.display(), %error, "cannot finish a journal file of the inference log; the next start will finish it");
        }
    }
}

/// The finished files in a folder, the oldest first.
pub(super) fn segments_in(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut segments = Vec::new();
    for file in fs::read_dir(folder)? {
        let path = file?.path();
        if path.extension().is_none() {
            segments.push(path);
        }
    }
    segments.sort();
    Ok(segments)
}

/// The finished files in a folder, and those that were quarantined. Also deletes leftover temporary files.
pub(super) fn pending_files_in(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = segments_in(folder)?;
    for file in fs::read_dir(folder)? {
        let path = file?.path();
        match path.extension().and_then(|extension| extension.to_str()) {
            Some(QUARANTINE) => files.push(path),
            // The process was killed while it wrote this file.
            Some(atomic_file::TEMP_EXTENSION | FORMER_TEMP_EXTENSION) => fs::remove_file(path)?,
            _ => {}
        }
    }
    Ok(files)
}

fn journal_bytes(folder: &Path) -> io::Result<u64> {
    fs::read_dir(folder)?.map(|file| Ok(file?.metadata()?.len())).sum()
}

/// Returns the entries in a file, up to the first incomplete record.
pub fn read(content: &Bytes) -> impl Iterator<Item = Entry> + '_ {
    frames::all(content).filter_map(|record| Message::decode(content.slice_ref(record)).ok())
}

/// Deletes entries from a file of the journal, and everything in it that cannot be read. Returns the number
/// of deleted entries. `is_match` sees joined predictions one by one.
pub fn erase(segment: &Path, mut is_match: impl FnMut(&Entry) -> bool) -> io::Result<u64> {
    let content = fs::read(segment)?;
    let mut kept = Vec::new();
    let mut erased = 0;
    for record in frames::all(&content) {
        let mut entries = Entry::decode(record).map(joined_rows::split).unwrap_or_default();
        let before = entries.len();
        entries.retain(|entry| !is_match(entry));
        erased += (before - entries.len()) as u64;
        let is_readable = before > 0;
        if is_readable && entries.len() == before {
            frames::push(&mut kept, record);
        } else {
            for entry in &entries {
                frames::push(&mut kept, &entry.encode_to_vec());
            }
        }
    }
    if kept.is_empty() {
        fs::remove_file(segment)?;
    } else if kept != content {
        atomic_file::replace(segment, |mut file| file.write_all(&kept))?;
    }
    Ok(erased)
}

/// Whether the file was quarantined, so that its rows will never be in a table.
pub fn is_quarantined(segment: &Path) -> bool {
    segment.extension().is_some_and(|extension| extension == QUARANTINE)
}

/// Returns the node's boot that a file belongs to, and its number within the boot.
pub fn number_of(path: &Path) -> Option<(u32, i64)> {
    let (boot, number) = path.file_name()?.to_str()?.split_once('-')?;
    Some((boot.parse().ok()?, number.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use starling_proto::record::Reward;
    use starling_proto::record::entry::Entry as OneOf;

    use super::*;

    #[tokio::test]
    async fn nobody_waits_for_the_files_of_a_journal_that_has_ended() {
        let folder = tempfile::tempdir().unwrap();
        let hasher = Hasher::new(&Default::default());
        let journal = Journal::start(folder.path().to_owned(), 1, hasher, &Registry::new()).unwrap();
        journal.close().await;
        while !journal.waiting.lock().has_ended {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::timeout(Duration::from_secs(10), journal.seal()).await.unwrap();
    }

    #[tokio::test]
    async fn queued_entries_are_written_when_close_returns() {
        let folder = tempfile::tempdir().unwrap();
        let hasher = Hasher::new(&Default::default());
        let journal = Journal::start(folder.path().to_owned(), 1, hasher, &Registry::new()).unwrap();
        let entry = Entry { entry: Some(OneOf::Reward(Reward::default())) };
        journal.put(Queued::Built(vec![entry; 10_000]), None);
        journal.close().await;
        assert_eq!(journal.recorded.get(), 10_000);
    }

    #[test]
    fn erasing_from_a_segment_also_removes_its_torn_end() {
        let folder = tempfile::tempdir().unwrap();
        let segment = folder.path().join("0000000001-0000000001.aside");
        let of = |decision: &str| {
            let reward = Reward { decision: decision.to_owned(), ..Reward::default() };
            Entry { entry: Some(OneOf::Reward(reward)) }
        };
        let mut content = Vec::new();
        for decision in ["A", "B", "A"] {
            frames::push(&mut content, &of(decision).encode_to_vec());
        }
        content.extend_from_slice(b"torn");
        fs::write(&segment, content).unwrap();
        assert_eq!(erase(&segment, |entry| *entry == of("A")).unwrap(), 2);
        let pending_files = Bytes::from(fs::read(&segment).unwrap());
        assert_eq!(read(&pending_files).collect::<Vec<_>>(), [of("B")]);
        assert_eq!(pending_files.len(), frames::HEAD_BYTES + of("B").encoded_len());
        assert_eq!(erase(&segment, |_| true).unwrap(), 1);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
