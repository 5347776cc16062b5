//! Verifies history files (*segments*) against their size and checksum. This reads whole files, so it is done without
//! locking the history.

use std::path::Path;
use std::{fs, io};

use super::SegmentInfo;
use super::segment::{SealedSegment, SegmentName};
use starling_domain::EventClass;

/// A complete, checked and durable file that is not part of the history yet.
#[derive(Debug)]
pub struct StagedSegment(pub(super) SealedSegment);

impl StagedSegment {
    /// Takes a durable file at [`History::staging_path`](super::History::staging_path). Blocks.
    ///
    /// # Errors
    /// `InvalidData` if the file does not match `info`. It is deleted then.
    pub fn verify(path: &Path, info: &SegmentInfo) -> io::Result<Self> {
        SealedSegment::open_verified(path, info.parsed_name()?, info).map(Self).inspect_err(|_| {
            let _ = fs::remove_file(path);
        })
    }
}

impl SegmentInfo {
    /// `None` if the name is not that of a segment.
    pub fn class(&self) -> Option<EventClass> {
        self.parsed_name().ok().map(|name| name.class)
    }

    /// Fails with `InvalidData` if the file is not this segment. Blocks.
    pub fn check_file(&self, path: &Path) -> io::Result<()> {
        SealedSegment::open_verified(path, self.parsed_name()?, self).map(drop)
    }

    pub(super) fn parsed_name(&self) -> io::Result<SegmentName> {
        self.name.parse().map_err(|()| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("'{}' is not the name of a segment", self.name),
            )
        })
    }
}
