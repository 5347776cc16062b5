//! Frees space on a full disk, on which a node could not open its Raft log. Deletes artifacts to which no version
//! refers, according to the newest snapshot and the events after it.

use std::io;
use std::path::Path;

use crate::artifacts::ArtifactStore;
use crate::log::history::{History, HistoryOptions};
use crate::log::snapshots::SnapshotDir;
use starling_domain::{Event, EventClass, LogIndex, State};

/// Number of events that are read at once.
const PAGE_EVENTS: usize = 1_000;

/// Does nothing if there is enough space. Logs a failure; the part that needs the space then reports its own
/// error.
pub(super) fn free_space_for_log(dir: &Path, artifacts: &ArtifactStore, snapshots: &SnapshotDir) {
    let try_to_free_space = || {
        if artifacts.is_too_full_to_start()? {
            tracing::warn!(dir = %dir.display(), "the disk is full; removing artifacts that no version refers to");
            follow_history(dir, artifacts, snapshots)?;
            artifacts.free_space_to_start()?;
        }
        artifacts.is_too_full_to_start()
    };
    match try_to_free_space() {
        Ok(false) => {}
        Ok(true) => tracing::error!(
            dir = %dir.display(),
            "the disk is full, and every model on it is needed; free some space, or give the node a larger disk"
        ),
        Err(error) => tracing::error!(dir = %dir.display(), %error, "cannot free any space on the full disk"),
    }
}

/// Informs the store which versions were added and removed. Entries that are only in the Raft log are not known
/// here, so an artifact that never had a version may be about to get one.
fn follow_history(dir: &Path, artifacts: &ArtifactStore, snapshots: &SnapshotDir) -> io::Result<()> {
    let (mut state, mut next) = match snapshots.load_newest()? {
        Some(snapshot) => (snapshot.state, snapshot.meta.last_log_id.map_or(0, |log_id| log_id.index) + 1),
        None => (State::default(), 0),
    };
    artifacts.follow(&state.models);
    let events = History::open(dir.join("history"), HistoryOptions::default())?.view_of(EventClass::Audit);
    loop {
        let page = events.read(LogIndex::new(next)..LogIndex::new(u64::MAX), PAGE_EVENTS)?.records;
        let Some(last) = page.last() else { return Ok(()) };
        next = last.log_index.get() + 1;
        for record in page {
            if matches!(record.event, Event::Model(_)) {
                state.evolve(&record.context(), &record.event);
                artifacts.follow(&state.models);
            }
        }
    }
}
