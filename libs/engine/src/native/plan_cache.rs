//! Keeps compiled models in a folder, so that a second load imports no library. Several processes may share the
//! folder. The cache never causes an error: an entry that cannot be read is a miss.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::SystemTime;

use sha2::{Digest, Sha256};
use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::{FeatureLevel, Signature};

use super::compiled_file;
use super::model::TreeModel;

const BYTES_MAX: u64 = 1 << 30;

/// The entries of one model.
pub(super) struct PlanCache<'a> {
    pub folder: &'a Path,
    /// The Python runner's hash of the model's files and of the installed packages.
    pub fingerprint: &'a [u8],
    /// The signature of a stored version; `None` during a push. It is part of the key, because it affects how the
    /// runner loads the model.
    pub registered: Option<&'a Signature>,
    pub lowest_level: FeatureLevel,
}

impl<'a> PlanCache<'a> {
    /// The entry of a native call, which depends neither on the version nor on the cluster.
    pub(super) fn for_call(folder: &'a Path, fingerprint: &'a [u8]) -> Self {
        Self { folder, fingerprint, registered: None, lowest_level: FEATURE_LEVEL_SUPPORTED }
    }

    /// Reads the cached model. A stored version without an entry of its own uses the entry that was written when it
    /// was pushed, provided that the signatures match. Blocking.
    pub(super) fn read(&self) -> Option<TreeModel> {
        let read = |entry: PathBuf| {
            let model = compiled_file::open(&entry).ok()?;
            let _ = File::open(entry).and_then(|file| file.set_modified(SystemTime::now()));
            Some(model)
        };
        read(self.entry(self.registered)).or_else(|| {
            let Signature { inputs, outputs, .. } = self.registered?;
            read(self.entry(None)).filter(|it| {
                (inputs.is_empty() || it.declared.inputs == *inputs)
                    && (outputs.is_empty() || it.declared.outputs == *outputs)
            })
        })
    }

    /// Blocking.
    pub(super) fn write(&self, file: &[u8]) {
        let write = || -> io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(self.folder)?;
            let mut written = tempfile::NamedTempFile::new_in(self.folder)?;
            written.write_all(file)?;
            written.persist(self.entry(self.registered))?;
            keep_newest(self.folder, BYTES_MAX)
        };
        if let Err(error) = write() {
            tracing::warn!(
                "the cache of compiled models in {} cannot be written: {error}",
                self.folder.display()
            );
        }
    }

    fn entry(&self, registered: Option<&Signature>) -> PathBuf {
        let settings =
            serde_json::json!([env!("CARGO_PKG_VERSION"), *BUILD, registered, self.lowest_level.get()]);
        let key = Sha256::new().chain_update(self.fingerprint).chain_update(settings.to_string()).finalize();
        self.folder.join(hex::encode(key))
    }
}

/// Size and time of this program's file, which distinguish builds with the same version number.
static BUILD: LazyLock<Option<(u64, SystemTime)>> = LazyLock::new(|| {
    let program = std::env::current_exe().and_then(fs::metadata).ok()?;
    Some((program.len(), program.modified().ok()?))
});

/// Deletes the files that were used longest ago.
fn keep_newest(folder: &Path, bytes_max: u64) -> io::Result<()> {
    let describe = |entry: io::Result<fs::DirEntry>| {
        let entry = entry.ok()?;
        let metadata = entry.metadata().ok()?;
        Some((metadata.modified().ok()?, metadata.len(), entry.path()))
    };
    let mut files: Vec<_> = fs::read_dir(folder)?.filter_map(describe).collect();
    files.sort();
    let mut total = 0;
    for (_, bytes, file) in files.into_iter().rev() {
        total += bytes;
        if total > bytes_max {
            let _ = fs::remove_file(file);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::native::compiled_file::tests::valid_file;

    #[test]
    fn a_stored_version_takes_the_entry_of_its_push_and_not_the_other_way_round() {
        let folder = tempfile::tempdir().unwrap();
        let own = compiled_file::read(valid_file()).unwrap().declared;
        let other = Signature { outputs: own.inputs.clone(), ..own.clone() };
        // With the option `outputs`, the engine gets a signature that has only inputs.
        let mapped = Signature { outputs: Vec::new(), ..own.clone() };
        let cache = |fingerprint, registered| PlanCache {
            folder: folder.path(),
            fingerprint,
            registered,
            lowest_level: FEATURE_LEVEL_SUPPORTED,
        };
        cache(b"a", None).write(&valid_file());
        cache(b"b", Some(&own)).write(&valid_file());
        assert!(cache(b"a", Some(&own)).read().is_some() && cache(b"b", Some(&own)).read().is_some());
        assert!(cache(b"a", Some(&mapped)).read().is_some());
        assert!(cache(b"a", Some(&other)).read().is_none() && cache(b"b", None).read().is_none());
    }

    #[test]
    fn the_least_recently_used_entries_are_evicted() {
        let folder = tempfile::tempdir().unwrap();
        for (name, seconds) in [("a", 2), ("b", 1), ("c", 3)] {
            let file = File::create(folder.path().join(name)).unwrap();
            file.set_len(10).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
        }
        keep_newest(folder.path(), 25).unwrap();
        assert_eq!(["a", "b", "c"].map(|name| folder.path().join(name).exists()), [true, false, true]);
    }
}
