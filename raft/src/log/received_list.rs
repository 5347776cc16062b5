//! Stores the list of history files (*segments*) from the last received snapshot that had such a list. A sender of an
//! older release cannot list its segments on request, so the stored list is used instead.

use std::io;
use std::path::Path;

use super::history::{Gaps, HistoryGap, Listing, SegmentInfo};
use super::snapshot_file::{read_snapshot, write_snapshot};
use super::snapshots::{Snapshot, SnapshotDir};
use starling_domain::{NodeId, State};

/// Name of the file in the snapshot folder. The file has the format of a snapshot, with an empty state.
const FILE: &str = "received.list";

/// Keeps the list of a received snapshot, if it has one. Blocks.
pub(crate) fn keep(snapshots: &SnapshotDir, sender: NodeId, received: &Path) -> io::Result<()> {
    let Snapshot { meta, segments, .. } = Snapshot::read(received)?;
    if segments.is_empty() {
        return Ok(());
    }
    let index = meta.last_log_id.map_or(0, |log_id| log_id.index);
    // The file's metadata is the sender's id, followed by the last log index of its snapshot.
    let origin = [sender.get().to_be_bytes(), index.to_be_bytes()].concat();
    let written = write_snapshot(&snapshots.path().join(FILE), &origin, &State::default(), &segments);
    written.map(drop).map_err(io::Error::other)
}

/// Returns a peer's listing of the wanted events, if the kept list is from that peer. Blocks.
pub(crate) fn listing(snapshots: &SnapshotDir, peer: NodeId, wanted: &HistoryGap) -> Option<Listing> {
    let kept = read_snapshot(&snapshots.path().join(FILE)).ok()?;
    let index_bytes = kept.meta_bytes.strip_prefix(&peer.get().to_be_bytes())?;
    let last_index = u64::from_be_bytes(*index_bytes.first_chunk()?);
    let indexes = wanted.indexes.start..wanted.indexes.end.min(last_index + 1);
    let is_wanted = |segment: &SegmentInfo| {
        let overlaps = segment.first_index.get() < indexes.end && segment.last_index.get() >= indexes.start;
        overlaps && segment.class() == Some(wanted.class)
    };
    let segments = kept.segments.into_iter().filter(is_wanted).collect();
    Some(Listing { indexes, segments, gaps: Gaps::default() })
}
