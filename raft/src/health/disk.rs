//! Finds a slow or hanging disk by syncing a small file in the data directory every second, also while the log
//! is idle.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::Mutex;

use super::NodeProblem;

/// Name of the file. It is unlinked as soon as it is open.
const FILE: &str = "disk-check";
const PAUSE: Duration = Duration::from_secs(1);
const HANGS_AFTER: Duration = Duration::from_secs(5);
const SLOW_AFTER: Duration = Duration::from_secs(1);
/// One slow sync is common, for example while a large model is written.
const SLOW_IN_A_ROW: u32 = 3;

/// The checks end when this is dropped. The default never finds a problem.
#[derive(Debug, Default)]
pub(super) struct DiskCheck(Arc<Mutex<Syncs>>);

#[derive(Debug, Default)]
struct Syncs {
    running_since: Option<Instant>,
    slow_in_a_row: u32,
}

impl Syncs {
    fn finish(&mut self, took: Duration) {
        self.running_since = None;
        self.slow_in_a_row = if took > SLOW_AFTER { self.slow_in_a_row.saturating_add(1) } else { 0 };
    }

    fn problem(&self, now: Instant) -> Option<NodeProblem> {
        if self.running_since.is_some_and(|since| now.saturating_duration_since(since) >= HANGS_AFTER) {
            return Some(NodeProblem::DiskHangs);
        }
        (self.slow_in_a_row >= SLOW_IN_A_ROW).then_some(NodeProblem::DiskSlow)
    }
}

impl DiskCheck {
    /// The checks have a thread of their own, because a sync may never return.
    pub(super) fn start(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(FILE);
        let file = File::create(&path)?;
        fs::remove_file(&path)?;
        let check = Self::default();
        let syncs = Arc::downgrade(&check.0);
        thread::Builder::new().name("disk-check".to_owned()).spawn(move || {
            while let Some(syncs) = syncs.upgrade() {
                let started = Instant::now();
                syncs.lock().running_since = Some(started);
                // Only the time matters here. A disk that fails ends the node when the log is written.
                let _ = file.write_all_at(&[0], 0).and_then(|()| file.sync_data());
                syncs.lock().finish(started.elapsed());
                drop(syncs);
                thread::sleep(PAUSE);
            }
        })?;
        Ok(check)
    }

    pub(super) fn problem(&self) -> Option<NodeProblem> {
        self.0.lock().problem(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_after_three_slow_syncs_and_healthy_after_one_quick_one() {
        let mut syncs = Syncs::default();
        let now = Instant::now();
        for expected in [None, None, Some(NodeProblem::DiskSlow)] {
            syncs.finish(Duration::from_millis(1_100));
            assert_eq!(syncs.problem(now), expected);
        }
        syncs.finish(Duration::from_millis(5));
        assert_eq!(syncs.problem(now), None);
    }

    #[test]
    fn a_sync_that_does_not_return_is_noticed_while_it_runs() {
        let now = Instant::now();
        let syncs = Syncs { running_since: Some(now), slow_in_a_row: 0 };
        assert_eq!(syncs.problem(now + Duration::from_secs(4)), None);
        assert_eq!(syncs.problem(now + HANGS_AFTER), Some(NodeProblem::DiskHangs));
    }
}
