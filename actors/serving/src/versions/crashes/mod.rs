//! Handles versions that crash the whole process, because native code reads invalid memory or aborts. The
//! [`marker`] writes down the version that is running in that moment. The next process reads it in its
//! [`history`], and does not load that version again at once.

mod history;
mod marker;

use std::path::Path;

pub use history::CrashHistory;
pub(crate) use marker::CrashSuspect;

/// Returns the crashes of earlier processes of this node, and lets this process write to the same file. If
/// that is not possible, nothing is remembered. Blocks for a small file.
pub(crate) fn watch(file: &Path) -> CrashHistory {
    let history = CrashHistory::open(file);
    if let Err(error) = marker::install(file) {
        tracing::warn!(%error, file = %file.display(), "cannot record crashes, so a version that crashes this process will be loaded again at once");
    }
    history
}
