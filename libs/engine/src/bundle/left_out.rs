//! Recognises the subfolders that a push leaves out, by their contents: virtual environments and data directories.

use std::fmt;
use std::path::Path;

/// A node's data directory has one of these files next to its `LOCK` file.
const NODE_MARKER_FILES: [&str; 3] = ["identity.json", "non-voting.json", "secret"];

/// Kinds of excluded folders. Adding one would change the digests of folders that were pushed before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExcludedFolder {
    /// A node's data directory. It may hold the cluster's secret, and the logged requests of all models.
    DataDirectory,
    Environment,
}

impl ExcludedFolder {
    /// Blocking.
    pub fn new(folder: &Path) -> Option<Self> {
        let has_file = |name: &str| folder.join(name).is_file();
        if has_file("LOCK") && NODE_MARKER_FILES.into_iter().any(has_file) {
            return Some(Self::DataDirectory);
        }
        (has_file("pyvenv.cfg") || folder.join("conda-meta").is_dir()).then_some(Self::Environment)
    }
}

impl fmt::Display for ExcludedFolder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::DataDirectory => "a node's data directory",
            Self::Environment => "a virtual environment",
        })
    }
}
