//! Options for opening the log, and the errors that opening it may return.

use std::io;
use std::path::PathBuf;

/// The failure that an acknowledged write survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// A power cut. Every group of writes ends with a disk flush.
    #[default]
    PowerLoss,
    /// A crash of the process, but no power cut, which loses the writes that the kernel still holds in
    /// memory. Faster on slow disks, and for tests.
    ProcessCrash,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogStoreOptions {
    pub durability: Durability,
    /// Memory for entries that are returned without reading the disk. Entries that are not yet written are
    /// held in addition; [`LogStoreOptions::queue_bytes_max`] limits those.
    pub tail_cache_bytes: usize,
    /// Size of the entries that may wait for the disk before `append` waits.
    pub queue_bytes_max: usize,
    /// Memory that sled may use for its pages.
    pub page_cache_bytes: u64,
    /// Unit in which sled allocates and frees space. Large segments are reused late, long after their old
    /// contents were superseded and synced. Fixed at the first start; only tests change it.
    #[doc(hidden)]
    pub segment_bytes: usize,
    /// Accepts the log as it is found. Only for the test that proves the need for the loss check.
    #[doc(hidden)]
    pub skip_loss_check: bool,
    /// Makes the disk report an error once this many appends were acknowledged. For tests of disk failures.
    #[doc(hidden)]
    pub fail_after_appends: Option<u64>,
}

impl Default for LogStoreOptions {
    fn default() -> Self {
        Self {
            durability: Durability::PowerLoss,
            tail_cache_bytes: 32 << 20,
            queue_bytes_max: 64 << 20,
            page_cache_bytes: 64 << 20,
            segment_bytes: 8 << 20,
            skip_loss_check: false,
            fail_after_appends: None,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("the log in {dir} is held by another process; stop it, or choose another data directory")]
    InUse {
        /// The log's directory.
        dir: PathBuf,
    },
    #[error(
        "the log in {dir} cannot be opened: {source}; check the directory's owner, its mode and free space"
    )]
    Unreadable {
        /// The log's directory.
        dir: PathBuf,
        source: io::Error,
    },
    /// The log is readable, but lacks writes that this node once acknowledged.
    #[error(
        "the log in {dir} has lost acknowledged writes: {what}; this node must not vote under its identity again"
    )]
    LostWrites {
        /// The log's directory.
        dir: PathBuf,
        what: String,
    },
    #[error("the log in {dir} is corrupt: {what}; this node must not vote under its identity again")]
    Damaged {
        /// The log's directory.
        dir: PathBuf,
        what: String,
    },
}

impl OpenError {
    /// Whether this node may have forgotten acknowledged writes, and so must not vote under its identity
    /// again. It may rejoin under a new identity, with its data moved away.
    pub fn fences_the_node(&self) -> bool {
        matches!(self, Self::LostWrites { .. } | Self::Damaged { .. })
    }
}
