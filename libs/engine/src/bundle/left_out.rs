//! Recognises the subfolders that a push leaves out, by their contents: virtual environments and data directories.

use std::path::Path;

/// A node's data directory has one of these files next to its `LOCK` file.
const NODE_MARKER_FILES: [&str; 3] = ["identity.json", "non-voting.json", "secret"];

/// Kinds of excluded folders. Adding one would change the digests of folders that were pushed before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
pub enum ExcludedFolder {
    /// A node's data directory. It may hold the cluster's secret, and the logged requests of all models.
    #[strum(to_string = "a node's data directory")]
    DataDirectory,
    #[strum(to_string = "a virtual environment")]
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excluded_folders_keep_their_descriptions() {
        assert_eq!(ExcludedFolder::DataDirectory.to_string(), "a node's data directory");
        assert_eq!(ExcludedFolder::Environment.to_string(), "a virtual environment");
    }
}
