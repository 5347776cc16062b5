//! Keeps every event with its index in immutable, checksummed segment files, for audits, time travel and
//! watches. Raft may purge its log; the history keeps the events for as long as [`HistoryOptions`] specifies.
//!
//! Audit and telemetry events have separate segments, so that a flood of telemetry never pushes out the
//! record of who changed what. Each class has any number of sealed segments and at most one open segment, to
//! which events are appended. A crash may tear the tail of the open segment. The events lost there are
//! applied, and so appended, again from the Raft log. Therefore [`History::seal`] or [`History::sync`] must
//! have returned before a snapshot lets Raft purge the log.
//!
//! A node that installs a snapshot lacks the events before it, and records that as a [`HistoryGap`]. No segment
//! spans missing events, and no read passes a gap silently.
//!
//! All functions are synchronous. After a failed write or sync the history accepts no more events: the
//! process must end and recover from what is on disk.

mod class_segments;
mod gaps;
mod merge;
mod segment;
mod staged;
mod view;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use tokio::sync::watch;

use self::class_segments::ClassSegments;
pub use self::gaps::{Gaps, HistoryGap};
pub use self::merge::Merge;
use self::segment::{EventId, SealedSegment, SegmentName};
pub use self::staged::StagedSegment;
pub(crate) use self::view::with_new_views;
pub use self::view::{ClassView, HistoryError, HistoryPage, HistoryView, OlderEvents};
use crate::atomic_file;
use starling_domain::codec::envelope::EventEnvelope;
use starling_domain::{EntryContext, Event, EventClass, LogIndex, LogTime, Principal, RequestId, WallTime};

/// Name of the file with the gaps, in the history's folder and in a backup.
pub const GAPS_FILE: &str = "gaps.json";
const CLASSES: [EventClass; 2] = [EventClass::Audit, EventClass::Telemetry];

/// One event, with the context of its log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HistoryRecord {
    pub log_index: LogIndex,
    pub log_time: LogTime,
    pub wall_time: WallTime,
    pub principal: Principal,
    pub request_id: RequestId,
    pub class: EventClass,
    pub event: Event,
}

impl HistoryRecord {
    pub fn new(context: &EntryContext, event: Event) -> Self {
        Self {
            log_index: context.log_index,
            log_time: context.log_time,
            wall_time: context.wall_time,
            principal: context.principal.clone(),
            request_id: context.request_id,
            class: event.class(),
            event,
        }
    }

    pub fn context(&self) -> EntryContext {
        EntryContext {
            log_index: self.log_index,
            log_time: self.log_time,
            wall_time: self.wall_time,
            principal: self.principal.clone(),
            request_id: self.request_id,
        }
    }

    fn envelope(&self, position: u32) -> EventEnvelope {
        EventEnvelope { context: self.context(), position, class: self.class, event: self.event.clone() }
    }
}

impl From<EventEnvelope> for HistoryRecord {
    fn from(envelope: EventEnvelope) -> Self {
        let EventEnvelope { context, position: _, class, event } = envelope;
        let EntryContext { log_index, log_time, wall_time, principal, request_id } = context;
        Self { log_index, log_time, wall_time, principal, request_id, class, event }
    }
}

/// Decides when segments are sealed and how long they are kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryOptions {
    /// A segment is sealed when it reaches this size.
    pub segment_bytes: u64,
    /// By default all audit events are kept.
    pub audit: SegmentLimits,
    pub telemetry: SegmentLimits,
}

/// Limits for the sealed segments of a class. The oldest segments are removed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SegmentLimits {
    /// Limit for all sealed segments together; `None` for no limit.
    pub max_bytes: Option<u64>,
    /// Limit for the age of a segment, by the wall time of its last event; `None` for no limit.
    pub max_age: Option<std::time::Duration>,
}

impl Default for HistoryOptions {
    fn default() -> Self {
        const DAY: std::time::Duration = std::time::Duration::from_secs(24 * 60 * 60);
        Self {
            segment_bytes: 16 << 20,
            audit: SegmentLimits::default(),
            // The history must show which predictions were rewarded for as long as rewards may arrive.
            telemetry: SegmentLimits { max_bytes: Some(1 << 30), max_age: Some(30 * DAY) },
        }
    }
}

/// Describes a sealed segment, for a peer or a backup.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentInfo {
    /// File name, made of the class, the format version and the first index.
    pub name: String,
    pub first_index: LogIndex,
    pub last_index: LogIndex,
    /// Size of the whole file.
    pub size_bytes: u64,
    /// SHA-256 of everything before the footer, which holds the digest too. The footer is computed from the rest,
    /// so the digest identifies the whole file.
    pub sha256: [u8; 32],
}

/// The files and gaps of one class within a range of indexes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// The part of the wanted range that this listing is complete for.
    pub indexes: Range<u64>,
    /// The segments with all events at these indexes, apart from gaps and expired events. The oldest comes first.
    pub segments: Vec<SegmentInfo>,
    /// All gaps of the history.
    pub gaps: Gaps,
}

/// While this exists, no segment is deleted or replaced.
#[derive(Debug)]
pub struct HistoryPin {
    _shared: Arc<()>,
}

/// The segment files of one node.
#[derive(Debug)]
pub struct History {
    dir: PathBuf,
    options: HistoryOptions,
    classes: BTreeMap<EventClass, ClassSegments>,
    gaps: watch::Sender<Gaps>,
    /// Shared with each [`HistoryPin`].
    pins: Arc<()>,
    failed: bool,
}

impl History {
    /// Opens the folder, or creates it. Truncates the torn tail of open segments.
    ///
    /// # Errors
    /// The error names the path of a corrupt sealed segment, or of a file in a newer format.
    pub fn open(dir: impl Into<PathBuf>, options: HistoryOptions) -> io::Result<Self> {
        let dir = dir.into();
        fs::create_dir_all(&dir).map_err(|error| segment::with_path(error, &dir))?;
        merge::remove_leftovers(&dir)?;
        let mut classes = BTreeMap::new();
        for class in CLASSES {
            classes.insert(class, ClassSegments::open(&dir, class)?);
        }
        let gaps = watch::Sender::new(read_gaps(&dir)?);
        Ok(Self { dir, options, classes, gaps, pins: Arc::default(), failed: false })
    }

    /// Appends events in the order of their entries. A call must bring all events of an entry, and may bring
    /// several entries. Events that the history already has are skipped one by one, so an entry may be
    /// applied again after a restart.
    ///
    /// The events are readable when this returns, and durable after [`History::sync`].
    ///
    /// # Errors
    /// After a failed write every later call fails too.
    pub fn append(&mut self, records: &[HistoryRecord]) -> io::Result<()> {
        self.refuse_if_failed()?;
        // The position of the event among the events of its log entry.
        let mut position = 0;
        let mut previous: Option<LogIndex> = None;
        let mut batches: BTreeMap<EventClass, class_segments::EventBatch> = BTreeMap::new();
        for record in records {
            position = match previous {
                Some(index) if index == record.log_index => position + 1,
                Some(index) if index > record.log_index => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidInput,
                        format!("event of index {} after one of index {index}", record.log_index),
                    ));
                }
                _ => 0,
            };
            previous = Some(record.log_index);
            let id = EventId { index: record.log_index, position };
            if self.classes.get(&record.class).is_some_and(|segments| segments.is_past(id)) {
                continue;
            }
            let envelope = record.envelope(position);
            batches.entry(record.class).or_default().push(id, record.wall_time, &envelope.encode());
        }
        self.attempt(|history| history.write(&batches))
    }

    fn write(&mut self, batches: &BTreeMap<EventClass, class_segments::EventBatch>) -> io::Result<()> {
        for (class, batch) in batches {
            if let Some(segments) = self.classes.get_mut(class) {
                segments.append(&self.dir, batch)?;
                if segments.open_bytes() >= self.options.segment_bytes {
                    segments.seal(&self.dir)?;
                }
            }
        }
        Ok(())
    }

    /// Makes all appended events durable, by fdatasync of the open segments.
    ///
    /// # Errors
    /// After a failed sync every later call fails too. A sync is never retried, since the kernel may have
    /// dropped the data that it could not write.
    pub fn sync(&mut self) -> io::Result<()> {
        self.refuse_if_failed()?;
        self.attempt(|history| history.classes.values_mut().try_for_each(ClassSegments::sync))
    }

    /// Closes the open segments for good; the next event opens new ones. Afterwards all appended events are
    /// durable, and [`History::segments`] lists their segments.
    ///
    /// # Errors
    /// Fails like [`History::sync`].
    pub fn seal(&mut self) -> io::Result<()> {
        self.refuse_if_failed()?;
        self.attempt(|history| {
            history.classes.values_mut().try_for_each(|segments| segments.seal(&history.dir))
        })
    }

    /// Index of the last event. Entries without events do not count.
    pub fn last_index(&self) -> Option<LogIndex> {
        self.classes.values().filter_map(ClassSegments::last).map(|id| id.index).max()
    }

    /// Sealed segments by class and first index.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        self.classes
            .values()
            .flat_map(|segments| segments.sealed().iter().map(|sealed| sealed.info()))
            .collect()
    }

    /// Lists the newest `limit` segments with events of a class at these indexes, and seals the open one if it is
    /// among them. Entries after `applied` are left out, because their events may not be complete.
    pub fn list(
        &mut self,
        class: EventClass,
        mut indexes: Range<u64>,
        applied: LogIndex,
        limit: usize,
    ) -> io::Result<Listing> {
        self.refuse_if_failed()?;
        indexes.end = indexes.end.min(applied.get() + 1);
        let open = self.classes.get(&class).and_then(ClassSegments::open_extent);
        match open.filter(|open| !indexes.is_empty() && open.first.index.get() < indexes.end) {
            // The open segment reaches past `applied`, so the listing ends before that segment.
            Some(open) if open.last.index > applied => indexes.end = open.first.index.get(),
            Some(_) => self.change_class(class, ClassSegments::seal)?,
            None => {}
        }
        let all = self.classes.get(&class).map(|segments| segments.overlapping(&indexes)).unwrap_or_default();
        let (older, listed) = all.split_at(all.len().saturating_sub(limit));
        if let Some(oldest) = listed.first()
            && !older.is_empty()
        {
            // Exclude the first entry of the oldest listed segment, because its events may begin in an unlisted one.
            indexes.start = indexes.start.max(oldest.name.first_index.get() + 1);
        }
        Ok(Listing { indexes, segments: listed.iter().map(SealedSegment::info).collect(), gaps: self.gaps() })
    }

    /// Returns the listed segments that may have events which this history lacks.
    pub fn missing(&self, listed: &[SegmentInfo]) -> Vec<SegmentInfo> {
        let is_covered = |info: &SegmentInfo| {
            let local = self.last_starting_at_or_before(&info.name);
            local.is_some_and(|local| local.last.index > info.last_index || local.info() == *info)
        };
        listed.iter().filter(|info| !is_covered(info)).cloned().collect()
    }

    /// Path of a sealed segment, used to send it to a peer. `None` if the segment does not exist, or no
    /// longer.
    pub fn segment_path(&self, name: &str) -> Option<PathBuf> {
        let path = self.last_starting_at_or_before(name).map(SealedSegment::path);
        path.filter(|path| path.file_name().is_some_and(|file| file == name))
    }

    /// The last local segment of the same class that starts at or before the first index of the segment `name`.
    fn last_starting_at_or_before(&self, name: &str) -> Option<&SealedSegment> {
        let name: SegmentName = name.parse().ok()?;
        self.classes.get(&name.class)?.last_starting_at_or_before(name.first_index)
    }

    /// Number of audit events in the sealed segments that are entirely within these indexes. Reads no file.
    pub fn audit_events_within(&self, indexes: &Range<u64>) -> u64 {
        let segments = self.classes.get(&EventClass::Audit);
        let is_within = |sealed: &&SealedSegment| {
            indexes.contains(&sealed.name.first_index.get()) && indexes.contains(&sealed.last.index.get())
        };
        let overlapping = segments.map(|segments| segments.overlapping(indexes)).unwrap_or_default();
        overlapping.iter().filter(is_within).map(|sealed| sealed.events).sum()
    }

    /// Path at which a segment from elsewhere is written until it is verified. A restart deletes the file.
    pub fn staging_path(&self, info: &SegmentInfo) -> io::Result<PathBuf> {
        Ok(self.dir.join(format!("{}.seg.tmp", info.parsed_name()?)))
    }

    /// Copies `file`, which is left unchanged, checks the copy against `info`, and adopts it.
    ///
    /// # Errors
    /// `InvalidData` if the file does not match `info`.
    pub fn import_segment(&mut self, info: &SegmentInfo, file: &Path) -> io::Result<()> {
        let temp_path = self.staging_path(info)?;
        let copied = fs::copy(file, &temp_path).and_then(|_| File::open(&temp_path)?.sync_all());
        copied.map_err(|error| segment::with_path(error, file))?;
        self.adopt(StagedSegment::verify(&temp_path, info)?)
    }

    /// Makes a segment part of the history. Local segments that it contains are removed. If a local segment
    /// contains it, nothing changes.
    ///
    /// # Errors
    /// `ResourceBusy` while the history is pinned.
    pub fn adopt(&mut self, StagedSegment(staged): StagedSegment) -> io::Result<()> {
        self.refuse_if_failed()?;
        if self.is_pinned() {
            class_segments::remove(&staged)?;
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "a backup is reading the history"));
        }
        self.change_class(staged.name.class, |segments, dir| segments.adopt(dir, staged))
    }

    /// The next merge of small audit segments, if one is due.
    pub fn next_merge(&self) -> Option<Merge> {
        let segments = self.classes.get(&EventClass::Audit)?;
        if self.is_pinned() {
            return None;
        }
        Merge::plan(&self.dir, segments.sealed(), &self.gaps().for_class(EventClass::Audit))
    }

    /// Drops the events after an index, for a restore. A crash meanwhile may drop earlier ones too.
    pub fn truncate_after(&mut self, last: LogIndex) -> io::Result<()> {
        self.seal()?;
        for class in CLASSES {
            self.change_class(class, |segments, dir| {
                let later = segments.split_off_after(last);
                let kept = merge::rewrite(dir, &later, last)?;
                later.iter().try_for_each(class_segments::remove)?;
                kept.map_or(Ok(()), |kept| segments.adopt(dir, kept))
            })?;
        }
        Ok(())
    }

    /// Removes the sealed segments that have passed their limits, and returns their names. `now` is the wall
    /// time of the state. Does nothing while the history is pinned.
    pub fn expire(&mut self, now: WallTime) -> io::Result<Vec<String>> {
        if self.is_pinned() {
            return Ok(Vec::new());
        }
        let mut removed = Vec::new();
        for (class, segments) in &mut self.classes {
            let retention = match class {
                EventClass::Audit => self.options.audit,
                EventClass::Telemetry => self.options.telemetry,
            };
            removed.extend(segments.expire(&self.dir, retention, now)?);
        }
        // Close the gaps up to the end of each removed segment, since their events would have expired too.
        let expired =
            |sealed: &SealedSegment| HistoryGap::open(sealed.name.class, 0..sealed.last.index.get() + 1);
        self.close_gaps(&removed.iter().map(expired).collect())?;
        Ok(removed.iter().map(|sealed| sealed.info().name).collect())
    }

    pub fn pin(&self) -> HistoryPin {
        HistoryPin { _shared: Arc::clone(&self.pins) }
    }

    pub fn is_pinned(&self) -> bool {
        Arc::strong_count(&self.pins) > 1
    }

    pub fn gaps(&self) -> Gaps {
        self.gaps.borrow().clone()
    }

    pub fn watch_gaps(&self) -> watch::Receiver<Gaps> {
        self.gaps.subscribe()
    }

    /// Records durably that the entries at these indexes will not be applied here, because a snapshot replaces
    /// them.
    pub fn skip(&mut self, indexes: &Range<u64>) -> io::Result<()> {
        self.seal()?;
        self.add_gaps(&CLASSES.into_iter().map(|class| HistoryGap::open(class, indexes.clone())).collect())
    }

    /// Adds gaps, or changes whether they are lost.
    pub fn add_gaps(&mut self, added: &Gaps) -> io::Result<()> {
        self.set_gaps(self.gaps().iter().chain(added.iter()).cloned().collect())
    }

    /// Records that all events in these ranges are here, or have expired.
    pub fn close_gaps(&mut self, filled: &Gaps) -> io::Result<()> {
        self.set_gaps(self.gaps().without(filled))
    }

    fn set_gaps(&mut self, gaps: Gaps) -> io::Result<()> {
        if gaps != *self.gaps.borrow() {
            let path = self.dir.join(GAPS_FILE);
            let written = atomic_file::replace(&path, |mut file| file.write_all(gaps.to_json().as_bytes()));
            written.map_err(|error| segment::with_path(error, &path))?;
            self.gaps.send_replace(gaps);
        }
        Ok(())
    }

    /// Returns a view of the events written so far. It can be read without locking the history.
    pub fn view(&self) -> HistoryView {
        HistoryView { classes: self.classes.values().map(ClassSegments::view).collect(), gaps: self.gaps() }
    }

    pub fn view_of(&self, class: EventClass) -> HistoryView {
        let ClassView { segments, gaps } = self.class_view(class);
        HistoryView { classes: vec![segments], gaps }
    }

    pub fn class_view(&self, class: EventClass) -> ClassView {
        let segments = self.classes.get(&class).map(ClassSegments::view).unwrap_or_default();
        ClassView { segments, gaps: self.gaps().for_class(class) }
    }

    /// Returns the events of the page that [`HistoryView::read`] finds from `from` on.
    pub fn read(&self, from: LogIndex, limit: usize) -> io::Result<Vec<HistoryRecord>> {
        Ok(self.view().read(from..LogIndex::new(u64::MAX), limit)?.records)
    }

    fn change_class(
        &mut self,
        class: EventClass,
        change: impl FnOnce(&mut ClassSegments, &Path) -> io::Result<()>,
    ) -> io::Result<()> {
        self.attempt(|history| {
            history.classes.get_mut(&class).map_or(Ok(()), |segments| change(segments, &history.dir))
        })
    }

    fn refuse_if_failed(&self) -> io::Result<()> {
        if !self.failed {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "history in {} is not written to after a failed write; restart the node",
            self.dir.display()
        )))
    }

    /// Runs a write, and marks the history as failed if it returns an error.
    fn attempt<T>(&mut self, change: impl FnOnce(&mut Self) -> io::Result<T>) -> io::Result<T> {
        let result = change(self);
        self.failed |= result.is_err();
        result
    }
}

/// Reads the file of gaps in a folder. Without one, there are none.
pub(crate) fn read_gaps(dir: &Path) -> io::Result<Gaps> {
    let path = dir.join(GAPS_FILE);
    match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Gaps::default()),
        read => read
            .and_then(|json| Ok(Gaps::from_json(&json)?))
            .map_err(|error| segment::with_path(error, &path)),
    }
}
