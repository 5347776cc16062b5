//! Keeps every event with its index in immutable, checksummed segment files, for audits, time travel and
//! watches. Raft may purge its log; the history keeps the events for as long as [`HistoryOptions`] says.
//!
//! Audit and telemetry events have separate segments, so that a busy source of samples never pushes out the
//! record of who changed what. Each class has any number of sealed segments and at most one open segment, to
//! which events are appended. A crash may tear the tail of the open segment. The events cut off there are
//! applied, and so appended, again from the Raft log. Therefore [`History::seal`] or [`History::sync`] must
//! have returned before a snapshot lets Raft purge the log.
//!
//! All functions are synchronous. After a failed write or sync the history accepts no more events: the
//! process must end and recover from what is on disk.

mod lane;
mod segment;
mod view;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use serde::Serialize;

use self::lane::SegmentLane;
use self::segment::{EventId, SealedSegment, SegmentName};
pub use self::view::{HistoryView, LaneView, OlderEvents};
use starling_domain::codec::envelope::EventEnvelope;
use starling_domain::{EntryContext, Event, EventClass, LogIndex, LogTime, Principal, RequestId, WallTime};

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

    fn envelope(&self, position: u32) -> EventEnvelope {
        EventEnvelope {
            context: EntryContext {
                log_index: self.log_index,
                log_time: self.log_time,
                wall_time: self.wall_time,
                principal: self.principal.clone(),
                request_id: self.request_id,
            },
            position,
            class: self.class,
            event: self.event.clone(),
        }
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
            // The history must show which decisions were rewarded for as long as rewards may arrive.
            telemetry: SegmentLimits { max_bytes: Some(1 << 30), max_age: Some(30 * DAY) },
        }
    }
}

/// Describes a sealed segment. Snapshots list these descriptions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentInfo {
    /// File name, made of the class, the format version and the first index.
    pub name: String,
    pub first_index: LogIndex,
    pub last_index: LogIndex,
    /// Size of the whole file.
    pub size_bytes: u64,
    /// SHA-256 of everything before the footer, which holds the digest too. The footer follows from the rest,
    /// so the digest identifies the whole file.
    pub sha256: [u8; 32],
}

/// The segment files of one node.
#[derive(Debug)]
pub struct History {
    dir: PathBuf,
    options: HistoryOptions,
    lanes: BTreeMap<EventClass, SegmentLane>,
    failed: bool,
}

impl History {
    /// Opens the folder, or creates it. Cuts a torn tail off open segments.
    ///
    /// # Errors
    /// The error names the path of a damaged sealed segment, or of a file in a newer format.
    pub fn open(dir: impl Into<PathBuf>, options: HistoryOptions) -> io::Result<Self> {
        let dir = dir.into();
        fs::create_dir_all(&dir).map_err(|error| segment::with_path(error, &dir))?;
        let mut lanes = BTreeMap::new();
        for class in [EventClass::Audit, EventClass::Telemetry] {
            lanes.insert(class, SegmentLane::open(&dir, class)?);
        }
        Ok(Self { dir, options, lanes, failed: false })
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
        let mut position = 0;
        let mut previous: Option<LogIndex> = None;
        let mut batches: BTreeMap<EventClass, lane::EventBatch> = BTreeMap::new();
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
            if self.lanes.get(&record.class).is_some_and(|lane| lane.has(id)) {
                continue;
            }
            let envelope = record.envelope(position);
            batches.entry(record.class).or_default().push(id, record.wall_time, &envelope.encode());
        }
        self.attempt(|history| history.write(&batches))
    }

    fn write(&mut self, batches: &BTreeMap<EventClass, lane::EventBatch>) -> io::Result<()> {
        for (class, batch) in batches {
            if let Some(lane) = self.lanes.get_mut(class) {
                lane.append(&self.dir, batch)?;
                if lane.open_bytes() >= self.options.segment_bytes {
                    lane.seal(&self.dir)?;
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
        self.attempt(|history| history.lanes.values_mut().try_for_each(SegmentLane::sync))
    }

    /// Closes the open segments for good; the next event opens new ones. Afterwards all appended events are
    /// durable, and [`History::segments`] lists their segments.
    ///
    /// # Errors
    /// Fails like [`History::sync`].
    pub fn seal(&mut self) -> io::Result<()> {
        self.refuse_if_failed()?;
        self.attempt(|history| history.lanes.values_mut().try_for_each(|lane| lane.seal(&history.dir)))
    }

    /// Index of the last event. Entries without events do not count.
    pub fn last_index(&self) -> Option<LogIndex> {
        self.lanes.values().filter_map(SegmentLane::last).map(|id| id.index).max()
    }

    /// Sealed segments by class and first index, as a snapshot lists them.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        self.lanes.values().flat_map(|lane| lane.sealed().iter().map(|sealed| sealed.info())).collect()
    }

    /// Returns the listed segments that may have events which this history lacks.
    pub fn missing(&self, listed: &[SegmentInfo]) -> Vec<SegmentInfo> {
        listed.iter().filter(|info| !self.covers(info)).cloned().collect()
    }

    fn covers(&self, info: &SegmentInfo) -> bool {
        self.segments().iter().any(|local| {
            local == info
                || (local.name.split('-').next() == info.name.split('-').next()
                    && local.first_index <= info.first_index
                    && local.last_index > info.last_index)
        })
    }

    /// Path of a sealed segment, used to send it to a peer. `None` if the segment does not exist, or no
    /// longer.
    pub fn segment_path(&self, name: &str) -> Option<PathBuf> {
        let sealed = self.lanes.values().flat_map(|lane| lane.sealed());
        sealed.map(|sealed| sealed.path()).find(|path| path.file_name().is_some_and(|file| file == name))
    }

    /// Imports a segment that was fetched from a peer into `file`, which is left unchanged. The segment is
    /// checked against `info` before it gets its name. Local segments that it contains are removed. If a
    /// local segment contains it, nothing changes.
    ///
    /// # Errors
    /// `InvalidData` if the file does not match `info`.
    pub fn import_segment(&mut self, info: &SegmentInfo, file: &Path) -> io::Result<()> {
        self.refuse_if_failed()?;
        let name: SegmentName = info.name.parse().map_err(|()| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("'{}' is not the name of a segment", info.name),
            )
        })?;
        let aside = self.dir.join(format!("{}.tmp", info.name));
        copy_synced(file, &aside)?;
        let fetched = match SealedSegment::open_verified(&aside, name, info) {
            Ok(fetched) => fetched,
            Err(error) => {
                fs::remove_file(&aside)?;
                return Err(error);
            }
        };
        self.attempt(|history| match history.lanes.get_mut(&name.class) {
            Some(lane) => lane.adopt(&history.dir, &aside, fetched),
            None => Ok(()),
        })
    }

    /// Removes the sealed segments that have passed their limits, and returns their names. `now` is the wall
    /// time of the state.
    pub fn expire(&mut self, now: WallTime) -> io::Result<Vec<String>> {
        let mut removed = Vec::new();
        for (class, lane) in &mut self.lanes {
            let retention = match class {
                EventClass::Audit => self.options.audit,
                EventClass::Telemetry => self.options.telemetry,
            };
            removed.extend(lane.expire(&self.dir, retention, now)?);
        }
        Ok(removed)
    }

    /// Returns a view of the events written so far. It can be read without locking the history.
    pub fn view(&self) -> HistoryView {
        HistoryView::new(self.lanes.values().map(SegmentLane::view).collect())
    }

    pub fn view_of(&self, class: EventClass) -> HistoryView {
        HistoryView::new(vec![self.lane_view(class)])
    }

    /// Returns a view of the events of one class that can be searched backwards.
    pub fn lane_view(&self, class: EventClass) -> LaneView {
        self.lanes.get(&class).map(SegmentLane::view).unwrap_or_default()
    }

    /// Returns about `limit` events from `from` on, in order. The page has all events of its last entry, so
    /// the next page begins one index later.
    ///
    /// # Errors
    /// Fails like [`HistoryView::read`].
    pub fn read(&self, from: LogIndex, limit: usize) -> io::Result<Vec<HistoryRecord>> {
        self.view().read(from, limit)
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

    fn attempt<T>(&mut self, change: impl FnOnce(&mut Self) -> io::Result<T>) -> io::Result<T> {
        let result = change(self);
        self.failed |= result.is_err();
        result
    }
}

fn copy_synced(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = File::open(from).map_err(|error| segment::with_path(error, from))?;
    let mut copy = File::create(to).map_err(|error| segment::with_path(error, to))?;
    let mut buffer = vec![0; 256 << 10];
    loop {
        let read = source.read(&mut buffer).map_err(|error| segment::with_path(error, from))?;
        if read == 0 {
            break;
        }
        copy.write_all(&buffer[..read]).map_err(|error| segment::with_path(error, to))?;
    }
    copy.sync_all().map_err(|error| segment::with_path(error, to))
}
