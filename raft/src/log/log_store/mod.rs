//! The Raft log on disk: votes and entries, durable before they are acknowledged.
//!
//! openraft holds a [`LogStore`]. Appended entries can be read from memory at once. One thread
//! ([`committer`]) owns the disk, writes all queued operations as one group, and calls back once they are
//! durable. When the log is opened, [`recovery`] compares it with the [`high_water`] record. If the log has
//! lost acknowledged writes, opening fails with an [`OpenError`], and the node must not vote under its identity again.

mod committer;
pub mod disk;
mod entry_format;
mod high_water;
pub mod memory;
mod options;
mod read_back;
mod recovery;
mod sled_disk;
mod store;
mod tail;

use std::path::Path;
use std::sync::{Arc, mpsc};

use tokio::sync::watch;

use self::committer::{Committer, SharedLog};
pub use self::options::{Durability, LogStoreOptions, OpenError};
use self::sled_disk::{SledDisk, panic_message};
pub use self::store::{LogStats, LogStore};

pub struct OpenLog {
    /// The storage for openraft.
    pub store: LogStore,
    /// Becomes `Some(reason)` after a failed write. The process must then end: nothing is retried, and no
    /// further operation is accepted.
    pub fatal: watch::Receiver<Option<String>>,
}

/// Opens the log in `dir`, creating it if necessary, and verifies the whole log against the acknowledged writes.
/// Blocks, for up to seconds if the log is long.
pub fn open(dir: &Path, options: LogStoreOptions) -> Result<OpenLog, OpenError> {
    let disk = SledDisk::open(dir, &options)?;
    open_on(disk, dir, options)
}

/// Opens the log on any disk. Errors name the log by `dir`.
pub fn open_on(
    mut disk: impl disk::Disk,
    dir: &Path,
    options: LogStoreOptions,
) -> Result<OpenLog, OpenError> {
    let unreadable = |source| OpenError::Unreadable { dir: dir.to_owned(), source };
    // sled reads lazily, and panics on pages that it cannot read.
    let recovered = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        recovery::recover(&mut disk, dir, &options)
    }));
    let recovered = match recovered {
        Ok(recovered) => recovered?,
        Err(panic) => {
            let what = format!("reading it back panicked: {}", panic_message(panic.as_ref()));
            return Err(OpenError::Damaged { dir: dir.to_owned(), what });
        }
    };

    let shared_log = Arc::new(SharedLog::new(recovered.tail));
    let (fatal_sender, fatal) = watch::channel(None);
    let (sender, queue) = mpsc::channel();
    let store = LogStore::new(Arc::clone(&shared_log), disk.reader(), sender, options.queue_bytes_max);
    let committer = Committer::new(
        disk,
        shared_log,
        recovered.high_water,
        queue,
        fatal_sender,
        options.fail_after_appends,
    );
    std::thread::Builder::new()
        .name("log-commit".to_owned())
        .spawn(move || committer.run())
        .map_err(unreadable)?;
    Ok(OpenLog { store, fatal })
}
