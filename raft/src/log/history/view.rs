//! Reads the history without locking it. Sealed segments never change, and an open segment is read only up to
//! the end that it had when the view was taken.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use super::HistoryRecord;
use super::segment::{EventId, SegmentReader, damaged, with_path};
use starling_domain::codec::envelope::{EventEnvelope, Frame};
use starling_domain::{LogIndex, WallTime};

/// A page ends early once it holds about this many encoded bytes.
const PAGE_BYTES: usize = 8 << 20;

/// The events that were readable when the view was taken.
#[derive(Debug, Clone)]
pub struct HistoryView {
    lanes: Vec<LaneView>,
}

/// The segments of one class, in order of first index.
#[derive(Debug, Clone, Default)]
pub struct LaneView {
    pub(super) segments: Vec<SegmentView>,
}

#[derive(Debug, Clone)]
pub(super) struct SegmentView {
    pub(super) path: PathBuf,
    pub(super) first: LogIndex,
    /// Path that the file of an open segment has once it is sealed.
    pub(super) path_once_sealed: Option<PathBuf>,
    pub(super) last: EventId,
    pub(super) last_wall_time: WallTime,
    /// Offset at which the events end.
    pub(super) end: u64,
}

/// Events that a search backwards has found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OlderEvents {
    /// The newest first.
    pub records: Vec<HistoryRecord>,
    /// The search goes on before this index; `None` if this was the beginning of the history.
    pub before: Option<LogIndex>,
}

impl SegmentView {
    fn open(&self) -> io::Result<SegmentReader> {
        let (file, path) = match (File::open(&self.path), &self.path_once_sealed) {
            (Err(error), Some(sealed)) if error.kind() == io::ErrorKind::NotFound => {
                (File::open(sealed).map_err(|error| with_path(error, sealed))?, sealed)
            }
            (file, _) => (file.map_err(|error| with_path(error, &self.path))?, &self.path),
        };
        SegmentReader::start(file, path.clone(), self.end)
    }
}

impl HistoryView {
    pub(super) fn new(lanes: Vec<LaneView>) -> Self {
        Self { lanes }
    }

    /// Returns the events of all classes from `from` on, in order. The page ends with the entry that reaches
    /// `limit` events or about 8 MiB, so the next page begins one index later.
    ///
    /// # Errors
    /// `InvalidData` if a file is damaged; `NotFound` if a file was removed by age or size after the view was
    /// taken.
    pub fn read(&self, from: LogIndex, limit: usize) -> io::Result<Vec<HistoryRecord>> {
        let mut cursors = Vec::with_capacity(self.lanes.len());
        for lane in &self.lanes {
            cursors.push(LaneCursor::start(lane, from)?);
        }
        let mut page: Vec<HistoryRecord> = Vec::new();
        let mut page_bytes = 0;
        loop {
            let soonest = cursors
                .iter_mut()
                .filter_map(|cursor| cursor.id.map(|id| (id, cursor)))
                .min_by_key(|(id, _)| *id);
            let Some((id, cursor)) = soonest else { break };
            let full = page.len() >= limit || page_bytes >= PAGE_BYTES;
            if full && page.last().is_none_or(|last| last.log_index < id.index) {
                break;
            }
            let (record, bytes) = cursor.take()?;
            page.push(record);
            page_bytes += bytes;
        }
        Ok(page)
    }
}

impl LaneView {
    /// Returns an index before which all events up to this time stand. Reads no file.
    pub fn index_after(&self, time: WallTime) -> LogIndex {
        let later = self.segments.iter().find(|segment| segment.last_wall_time >= time);
        LogIndex::new(later.map_or(u64::MAX, |segment| segment.last.index.get() + 1))
    }

    /// Returns about `limit` of the wanted events at these indexes, the newest first and only whole entries.
    /// Reads one file, which can only be read forwards, and keeps no more than the events that it returns.
    ///
    /// # Errors
    /// Fails like [`HistoryView::read`].
    pub fn read_back(
        &self,
        within: Range<LogIndex>,
        limit: usize,
        is_wanted: impl Fn(&HistoryRecord) -> bool,
    ) -> io::Result<OlderEvents> {
        let place = self.segments.iter().rposition(|segment| segment.first < within.end);
        let Some(place) = place.filter(|place| self.segments[*place].last.index >= within.start) else {
            return Ok(OlderEvents::default());
        };
        let mut reader = self.segments[place].open()?;
        // The newest entries so far, each with its wanted events and their encoded size.
        let mut entries: VecDeque<(Vec<HistoryRecord>, usize)> = VecDeque::new();
        let (mut events, mut bytes, mut is_cut) = (0, 0, false);
        while let Some(id) = reader.next()?.filter(|id| id.index < within.end) {
            if id.index < within.start {
                continue;
            }
            let record = record(&reader)?;
            if !is_wanted(&record) {
                continue;
            }
            let size = reader.frame_bytes.len();
            match entries.back_mut().filter(|(entry, _)| entry[0].log_index == id.index) {
                Some((entry, entry_bytes)) => {
                    entry.push(record);
                    *entry_bytes += size;
                }
                None => entries.push_back((vec![record], size)),
            }
            (events, bytes) = (events + 1, bytes + size);
            while entries.len() > 1 && (events - entries[0].0.len() >= limit || bytes > PAGE_BYTES) {
                let (oldest, oldest_bytes) = entries.pop_front().unwrap_or_default();
                (events, bytes, is_cut) = (events - oldest.len(), bytes - oldest_bytes, true);
            }
        }
        let next = match entries.front() {
            Some((oldest, _)) if is_cut => Some(oldest[0].log_index),
            _ => Some(self.segments[place].first).filter(|first| place > 0 && *first > within.start),
        };
        let records = entries.into_iter().rev().flat_map(|(entry, _)| entry.into_iter().rev());
        Ok(OlderEvents { records: records.collect(), before: next })
    }
}

/// Decodes the event that was read last.
fn record(reader: &SegmentReader) -> io::Result<HistoryRecord> {
    let envelope = Frame::read_exact(&reader.frame_bytes)
        .and_then(|frame| EventEnvelope::from_frame(&frame))
        .map_err(|error| damaged(reader.path(), &error.to_string()))?;
    Ok(envelope.into())
}

/// Walks through the segments of a class, and skips events that overlapping segments repeat.
struct LaneCursor {
    segments: VecDeque<SegmentView>,
    reader: Option<SegmentReader>,
    /// Id of the event that [`LaneCursor::take`] returns next.
    id: Option<EventId>,
}

impl LaneCursor {
    fn start(lane: &LaneView, from: LogIndex) -> io::Result<Self> {
        let segments = lane.segments.iter().filter(|segment| segment.last.index >= from).cloned().collect();
        let mut cursor = Self { segments, reader: None, id: None };
        cursor.advance(EventId { index: from, position: 0 })?;
        Ok(cursor)
    }

    /// Moves to the first event at or after `wanted`.
    fn advance(&mut self, wanted: EventId) -> io::Result<()> {
        loop {
            if let Some(reader) = &mut self.reader {
                while let Some(id) = reader.next()? {
                    if id >= wanted {
                        self.id = Some(id);
                        return Ok(());
                    }
                }
            }
            self.id = None;
            self.reader = None;
            let Some(segment) = self.segments.pop_front() else { return Ok(()) };
            if segment.last >= wanted {
                self.reader = Some(segment.open()?);
            }
        }
    }

    fn take(&mut self) -> io::Result<(HistoryRecord, usize)> {
        let (Some(reader), Some(id)) = (&self.reader, self.id) else {
            return Err(io::Error::other("history reader was asked beyond its end"));
        };
        let (record, bytes) = (record(reader)?, reader.frame_bytes.len());
        self.advance(EventId { index: id.index, position: id.position + 1 })?;
        Ok((record, bytes))
    }
}
