//! An append-only log of records in segment files. Each record has its length and a checksum: synced records
//! are read back intact, and an incomplete end is truncated.

use std::collections::BTreeMap;
use std::io;

use starling_raft::frames::{self, HEAD_BYTES};

use super::disk::FileStore;

/// The segment of a record and the byte at which it begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Position {
    /// Segments are numbered from 1.
    pub segment: u64,
    /// Offset in the segment.
    pub byte: u64,
}

/// Reason why a segment log cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SegmentError {
    #[error("feedback store: {0}")]
    Io(#[from] io::Error),
    /// A record that was written completely is corrupt.
    #[error(
        "feedback store: segment {name} is corrupt at byte {byte}; restore it from a backup, or remove the \
         folder `feedback`: rewards of decisions made until now are then too late"
    )]
    Damaged {
        /// File with the damage.
        name: String,
        /// Offset of the first corrupt record.
        byte: usize,
    },
}

/// A segment log. Its files are `NAME/0000000000000001` and so on.
#[derive(Debug)]
pub struct Segments {
    name: String,
    segment_bytes_max: u64,
    /// Length of each segment, by number. Records are appended to the last one.
    segments: BTreeMap<u64, u64>,
    /// Records that were not written to the disk yet.
    buffer: Vec<u8>,
    /// Whether any record is in the buffer or not synced.
    has_unsynced: bool,
}

impl Segments {
    /// Finds the segments, and truncates an incomplete end.
    pub fn open(disk: &mut impl FileStore, name: &str, segment_bytes_max: u64) -> Result<Self, SegmentError> {
        let mut segments = Self {
            name: name.to_owned(),
            segment_bytes_max,
            segments: BTreeMap::new(),
            buffer: Vec::new(),
            has_unsynced: false,
        };

        let prefix = format!("{name}/");
        for file in disk.list()? {
            if let Some(number) = file.strip_prefix(&prefix).and_then(|number| number.parse().ok()) {
                segments.segments.insert(number, disk.bytes(&file)?);
            }
        }

        // A crash may have left a partly written record at the end of the last segment.
        if let Some((&last, &bytes)) = segments.segments.last_key_value() {
            let file = segments.file(last);
            let intact = intact_prefix_len(&disk.read(&file)?) as u64;
            if intact < bytes {
                tracing::warn!(
                    file,
                    bytes,
                    whole = intact,
                    "truncating an incomplete record at the end of a feedback segment"
                );
                disk.truncate(&file, intact)?;
                segments.segments.insert(last, intact);
            }
        } else {
            // A new log starts with an empty segment 1.
            segments.segments.insert(1, 0);
        }

        Ok(segments)
    }

    /// Writes the last segment again. After a failed sync, its records may be readable although they are not on the disk,
    /// and no later sync would write them.
    pub fn rewrite_last(&self, disk: &mut impl FileStore) -> io::Result<()> {
        let Some((&last, 1..)) = self.segments.last_key_value() else { return Ok(()) };
        let file = self.file(last);
        let content = disk.read(&file)?;
        disk.replace(&file, &content)
    }

    pub fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    pub fn bytes(&self) -> u64 {
        self.segments.values().sum::<u64>() + self.buffer.len() as u64
    }

    /// The segment that is appended to.
    pub fn last_segment(&self) -> u64 {
        self.segments.last_key_value().map_or(1, |(number, _)| *number)
    }

    pub fn first_segment(&self) -> u64 {
        self.segments.first_key_value().map_or(1, |(number, _)| *number)
    }

    /// Position of the next record.
    pub fn end(&self) -> Position {
        let segment = self.last_segment();
        let written = self.segments.get(&segment).copied().unwrap_or_default();
        Position { segment, byte: written + self.buffer.len() as u64 }
    }

    /// Appends a record in memory only.
    pub fn append(&mut self, record: &[u8]) {
        frames::push(&mut self.buffer, record);
        self.has_unsynced = true;
    }

    /// Whether anything was appended since the last sync.
    pub fn has_unsynced(&self) -> bool {
        self.has_unsynced
    }

    /// Writes the appended records to the disk, so that they can be read back.
    pub fn flush(&mut self, disk: &mut impl FileStore) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let segment = self.last_segment();
        disk.append(&self.file(segment), &self.buffer)?;
        *self.segments.entry(segment).or_default() += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Makes the appended records durable. Returns true if the segment is full.
    pub fn sync(&mut self, disk: &mut impl FileStore) -> io::Result<bool> {
        self.flush(disk)?;
        let segment = self.last_segment();
        let bytes = self.end().byte;
        disk.sync(&self.file(segment))?;
        self.has_unsynced = false;
        Ok(bytes >= self.segment_bytes_max)
    }

    /// Begins a new segment. May be called only after a sync.
    pub fn begin_segment(&mut self) {
        self.segments.insert(self.last_segment() + 1, 0);
    }

    /// Removes the segments before this one, but never the last.
    pub fn remove_before(&mut self, disk: &mut impl FileStore, segment: u64) -> io::Result<()> {
        let first_kept = segment.min(self.last_segment());
        while let Some((&first, _)) = self.segments.first_key_value()
            && first < first_kept
        {
            disk.remove(&self.file(first))?;
            self.segments.remove(&first);
        }
        Ok(())
    }

    /// Removes the oldest segments until at most `bytes_max` bytes are left. Segments numbered `before` or higher stay.
    pub fn trim_to(&mut self, disk: &mut impl FileStore, bytes_max: u64, before: u64) -> io::Result<()> {
        let mut remaining_bytes = self.bytes();
        let mut first_kept = self.first_segment();
        for (&number, &bytes) in self.segments.range(..before) {
            if remaining_bytes <= bytes_max {
                break;
            }
            remaining_bytes -= bytes;
            first_kept = number + 1;
        }
        self.remove_before(disk, first_kept)
    }

    /// Calls `visit` with each record and the position of the next one, from a position to the end of segment
    /// `through`, until `visit` returns false. Appended records must have been flushed.
    pub fn scan(
        &self,
        disk: &impl FileStore,
        from: Position,
        through: u64,
        mut visit: impl FnMut(&[u8], Position) -> bool,
    ) -> Result<(), SegmentError> {
        let last = self.last_segment();
        if from.segment > through {
            return Ok(());
        }

        for (&number, &bytes) in self.segments.range(from.segment..=through) {
            if bytes == 0 {
                continue;
            }

            let file = self.file(number);
            let content = disk.read(&file)?;
            let mut at = if number == from.segment { from.byte as usize } else { 0 };

            // `frames::at` returns the record at this offset, unless it is incomplete or fails its checksum.
            while let Some(record) = frames::at(&content, at) {
                at += HEAD_BYTES + record.len();
                let next = Position { segment: number, byte: at as u64 };
                if !visit(record, next) {
                    return Ok(());
                }
            }

            // Only the last segment may end in an incomplete record. In any other, unreadable bytes are corruption.
            if at < content.len() && number != last {
                return Err(SegmentError::Damaged { name: file, byte: at });
            }
        }
        Ok(())
    }

    /// Replaces each record of a segment for which `change` returns another one. Returns how many were replaced.
    /// Appended records must have been synced.
    pub fn rewrite(
        &mut self,
        disk: &mut impl FileStore,
        segment: u64,
        mut change: impl FnMut(&[u8]) -> Option<Vec<u8>>,
    ) -> Result<u64, SegmentError> {
        let mut content = Vec::new();
        let mut changed = 0;
        self.scan(disk, Position { segment, byte: 0 }, segment, |record, _| {
            let replacement = change(record);
            changed += u64::from(replacement.is_some());
            frames::push(&mut content, replacement.as_deref().unwrap_or(record));
            true
        })?;
        if changed > 0 {
            disk.replace(&self.file(segment), &content)?;
            self.segments.insert(segment, content.len() as u64);
        }
        Ok(changed)
    }

    fn file(&self, number: u64) -> String {
        format!("{}/{number:016}", self.name)
    }
}

/// Size of a record in a segment.
pub fn record_bytes(record: &[u8]) -> u64 {
    (HEAD_BYTES + record.len()) as u64
}

fn intact_prefix_len(content: &[u8]) -> usize {
    frames::all(content).map(|record| HEAD_BYTES + record.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::super::memory_disk::MemoryStore;
    use super::*;

    fn read(segments: &Segments, disk: &MemoryStore) -> Vec<String> {
        let mut records = Vec::new();
        let visit = |record: &[u8], _| {
            records.push(String::from_utf8(record.to_vec()).unwrap());
            true
        };
        segments.scan(disk, Position::default(), u64::MAX, visit).unwrap();
        records
    }

    #[test]
    fn what_was_synced_is_read_back_and_what_was_torn_is_not() {
        let mut disk = MemoryStore::default();
        let mut segments = Segments::open(&mut disk, "lane", 1 << 20).unwrap();
        segments.append(b"one");
        segments.append(b"two");
        assert!(!segments.sync(&mut disk).unwrap());
        segments.append(b"three");
        segments.flush(&mut disk).unwrap();
        assert_eq!(read(&segments, &disk), ["one", "two", "three"]);

        for (kept, expected) in [(0, 2), (128, 2), (254, 2), (255, 3)] {
            let mut after = disk.after_crash(kept);
            let mut segments = Segments::open(&mut after, "lane", 1 << 20).unwrap();
            assert_eq!(read(&segments, &after).len(), expected, "{kept}");
            segments.append(b"four");
            segments.sync(&mut after).unwrap();
            assert_eq!(read(&segments, &after).last().unwrap(), "four");
        }
    }

    #[test]
    fn full_segments_are_left_behind_and_removed_from_the_front() {
        let mut disk = MemoryStore::default();
        let mut segments = Segments::open(&mut disk, "lane", 20).unwrap();
        for record in [b"first", b"other"] {
            segments.append(record);
            if segments.sync(&mut disk).unwrap() {
                segments.begin_segment();
            }
        }
        segments.append(b"third");
        segments.sync(&mut disk).unwrap();
        assert_eq!(segments.last_segment(), 2);
        assert_eq!(read(&segments, &disk), ["first", "other", "third"]);
        segments.remove_before(&mut disk, 9).unwrap();
        assert_eq!(read(&segments, &disk), ["third"]);
        let reopened = Segments::open(&mut disk, "lane", 20).unwrap();
        assert_eq!((reopened.first_segment(), reopened.last_segment()), (2, 2));
    }

    #[test]
    fn damage_in_a_sealed_segment_is_named() {
        let mut disk = MemoryStore::default();
        let mut segments = Segments::open(&mut disk, "lane", 1).unwrap();
        segments.append(b"first");
        segments.sync(&mut disk).unwrap();
        segments.begin_segment();
        segments.append(b"second");
        segments.sync(&mut disk).unwrap();
        let mut bytes = disk.read("lane/0000000000000001").unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        disk.replace("lane/0000000000000001", &bytes).unwrap();
        let damaged = segments.scan(&disk, Position::default(), u64::MAX, |_, _| true).unwrap_err();
        assert!(damaged.to_string().contains("lane/0000000000000001 is corrupt at byte 0"), "{damaged}");
    }
}
