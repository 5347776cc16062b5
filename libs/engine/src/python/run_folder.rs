//! The folder in which the process of a model works. The model may write there: the files that were pushed
//! stay as they are, and temporary files are deleted when the process ends.

use std::fs::{File, Permissions};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use rustix::fs::ioctl_ficlone;
use serde_json::{Value, json};
use starling_domain::Signature;
use starling_domain::models::INHERITANCE_SINCE;
use tempfile::TempDir;

use super::settings::PythonSettings;
use crate::SAMPLE_TABLES;
use crate::bundle::{FolderKind, IgnoreRules, chain_parts, python_files};
use crate::outputs::output_map::OutputMap;
use crate::{EngineContext, json_outputs, mlserver};

/// Larger files are linked instead of copied, where linking is allowed. On a node, their copies must leave twice the
/// disk's reserve free.
const COPIED_BYTES_MAX: u64 = 16 << 20;
/// Smaller copies get no space in advance, because a file whose blocks are allocated is much slower to delete.
const ALLOCATED_BYTES_MIN: u64 = 64 << 10;
/// Package that runs the model, as `python3 -m` finds it in the folder.
pub(super) const RUNNER: &str = "starling_runner";
pub(super) const MODEL: &str = "model";
const TEMPORARY: &str = "tmp";
/// The file that describes the version. A signature may be too long for a command-line argument.
const VERSION: &str = "version.json";

/// The name and the contents of each file of the runner, as `build.rs` lists them.
const RUNNER_FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/runner_files.rs"));

/// Is held from the check of the free space to its allocation, because several processes may start together.
static ALLOCATION: Mutex<()> = Mutex::new(());

/// How the files of a model get into the folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyRule {
    All,
    /// Large files are linked, so the model can change them.
    LinkLarge,
    /// Files are linked if their copies would use the disk's reserve. Only for the node's own files, because those
    /// become read-only.
    KeepReserve,
}

/// Deleted when it is dropped.
pub(super) struct RunFolder {
    folder: TempDir,
}

impl RunFolder {
    /// Fills the folder with the files of `model`. If `model` is a single file, it is not copied.
    pub(super) fn make(model: &Path, rule: CopyRule, is_registered: bool) -> Result<Self, String> {
        let folder = tempfile::Builder::new().prefix("python-").tempdir();
        let folder = folder.map_err(|error| format!("no folder can be made for its process: {error}"))?;
        let cannot_fill = |error: io::Error| {
            format!("the folder {} for its process cannot be filled: {error}", folder.path().display())
        };

        let fill = || -> io::Result<()> {
            for inner in [MODEL, TEMPORARY] {
                fs::create_dir(folder.path().join(inner))?;
            }
            for (name, text) in RUNNER_FILES {
                let file = folder.path().join(RUNNER).join(name);
                if let Some(parent) = file.parent() {
                    fs::create_dir_all(parent)?;
                }
                fs::write(file, text)?;
            }
            Ok(())
        };
        fill().map_err(cannot_fill)?;

        if model.is_dir() {
            // In the user's own folder, skip the files that a push would ignore. A stored version is already filtered.
            let is_users_folder = rule == CopyRule::LinkLarge && !is_registered;
            let listing = if is_users_folder {
                IgnoreRules::new(model).and_then(|ignored| python_files(model, FolderKind::Project(&ignored)))
            } else {
                python_files(model, FolderKind::Stored)
            };
            let mut files = listing.map_err(|error| error.to_string())?.files;
            for part in chain_parts(model).map_err(|error| error.to_string())? {
                // Skip the files of the pipeline's other models: other engines read them, and they may be large.
                let part_files = part.files().map_err(|error| error.to_string())?;
                files.retain(|_, file| !part_files.contains(file));
            }

            let mut linked_files = 0_usize;
            for (name, file) in files {
                let destination = folder.path().join(MODEL).join(name);
                linked_files += usize::from(link_or_copy(&file, &destination, rule).map_err(cannot_fill)?);
            }
            if rule == CopyRule::KeepReserve && linked_files > 0 {
                tracing::warn!(
                    folder = %model.display(),
                    linked_files,
                    "the disk is too full for a copy of a Python model, so its process gets read-only links"
                );
            }
        }

        Ok(Self { folder })
    }

    pub(super) fn path(&self) -> &Path {
        self.folder.path()
    }

    /// Folder with the model's files.
    pub(super) fn model(&self) -> PathBuf {
        self.path().join(MODEL)
    }

    /// Writes [`VERSION`] for the runner: the signature and packages that the model must have, and the oldest nodes
    /// that must load it. If the model follows another one in a pipeline (chain), that one's output replaces the
    /// model's example input (sample).
    pub(super) fn describe_version(
        &self,
        path: &Path,
        runtime: &EngineContext,
        settings: &PythonSettings,
    ) -> Result<(), String> {
        let registered = runtime.registered().map(Signature::native);
        let registered = registered.as_deref();
        let in_chain = runtime.in_chain.as_deref();
        let stored_at = registered.and_then(|_| std::path::absolute(path).ok());
        let is_last = in_chain.is_none_or(|chain| chain.is_last);
        let mut version = json!({
            "registered": registered,
            "lowest_level": runtime.lowest_level.get(),
            "packages": settings.packages.as_ref().map(|list| Vec::from_iter(list.lines())),
            "may_fall_back": !settings.forbids_fallback,
            "stored_at": stored_at.as_deref().map(Path::to_string_lossy),
            // Only the last part of a chain has the outputs of the version.
            "json_outputs": if is_last { json_outputs::listed(path).unwrap_or_default() } else { Vec::new() },
            "is_node": settings.is_node,
            "follows_a_model": in_chain.is_some_and(|chain| chain.sample.is_some()),
            "precedes_a_model": !is_last,
        });

        // An older node would load the version without these forms.
        if is_last && runtime.lowest_level >= INHERITANCE_SINCE {
            version["output_forms"] =
                json!(settings.output_forms.before(OutputMap::new(path, None).ok().flatten()));
        }

        if let Some(file) = mlserver::settings_file(path) {
            version["mlserver_settings"] = file.into();
            version["model"] = json!(runtime.model);
        }

        if let Some(sample) = in_chain.and_then(|chain| chain.sample.as_ref()) {
            // The file may be a link to the user's own file, so remove it instead of writing through the link.
            for name in SAMPLE_TABLES.into_iter().chain(["sample.json"]) {
                let _ = fs::remove_file(self.model().join(name));
            }
            write_json(&self.model().join("sample.json"), sample)?;
        }

        write_json(&self.path().join(VERSION), &version)
    }

    /// Folder for the model's temporary files.
    pub(super) fn temporary(&self) -> PathBuf {
        self.path().join(TEMPORARY)
    }

    /// Path before the names of the model's files, as Python shows them.
    pub(super) fn model_path_prefix(&self) -> String {
        let folder = self.model();
        format!("{}/", folder.canonicalize().unwrap_or(folder).display())
    }
}

pub(super) fn write_json(file: &Path, contents: &Value) -> Result<(), String> {
    fs::write(file, contents.to_string())
        .map_err(|error| format!("{} cannot be written: {error}", file.display()))
}

/// Returns true if the file was linked.
fn link_or_copy(file: &Path, destination: &Path, rule: CopyRule) -> io::Result<bool> {
    if let Some(folder) = destination.parent() {
        fs::create_dir_all(folder)?;
    }
    let metadata = file.metadata()?;
    if rule == CopyRule::LinkLarge && metadata.len() > COPIED_BYTES_MAX {
        return symlink(file.canonicalize()?, destination).map(|()| true);
    }
    if rule != CopyRule::KeepReserve {
        // Where the file system can, the copy takes no space of its own until it is changed.
        return fs::copy(file, destination).map(|_| false);
    }

    // The file is read-only if it was linked before.
    let mode = metadata.permissions().mode() & 0o777;
    let mut copy = File::options().write(true).create_new(true).mode(mode | 0o200).open(destination)?;
    let mut original = File::open(file)?;
    if ioctl_ficlone(&copy, &original).is_ok() {
        return Ok(false);
    }
    if allocate_beyond_reserve(&copy, destination, metadata.len())? {
        return io::copy(&mut original, &mut copy).map(|_| false);
    }

    fs::remove_file(destination)?;
    original.set_permissions(Permissions::from_mode(mode & !0o222))?;
    let file = file.canonicalize()?;
    fs::hard_link(&file, destination).or_else(|_| symlink(&file, destination)).map(|()| true)
}

/// Returns false if the disk has too little space for the `copy` at `path`.
fn allocate_beyond_reserve(copy: &File, path: &Path, bytes: u64) -> io::Result<bool> {
    let margin = if bytes > COPIED_BYTES_MAX { starling_disk::reserve_of(path) } else { 0 };
    let _allocation = ALLOCATION.lock();
    let fits = bytes.saturating_add(margin) <= starling_disk::spare_bytes(path)?;
    Ok(fits && (bytes < ALLOCATED_BYTES_MIN || starling_disk::allocate(copy, bytes).is_ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_model_writes_does_not_change_what_was_pushed() {
        let pushed = tempfile::tempdir().unwrap();
        fs::create_dir(pushed.path().join("data")).unwrap();
        fs::create_dir(pushed.path().join("__pycache__")).unwrap();
        fs::write(pushed.path().join("data/counts.db"), "0").unwrap();
        fs::write(pushed.path().join("__pycache__/model.pyc"), "").unwrap();
        File::create(pushed.path().join("weights")).unwrap().set_len(COPIED_BYTES_MAX + 1).unwrap();
        let folder = RunFolder::make(pushed.path(), CopyRule::All, false).unwrap();
        let model = folder.path().join("model");
        for name in ["data/counts.db", "weights"] {
            let before = fs::read(pushed.path().join(name)).unwrap();
            fs::write(model.join(name), "1").unwrap();
            assert!(fs::read(pushed.path().join(name)).unwrap() == before, "{name}");
        }
        assert!(!model.join("__pycache__").exists());
        assert!(folder.path().join("starling_runner/__main__.py").is_file());
        let destination = folder.path().to_owned();
        drop(folder);
        assert!(!destination.exists());
        let linked = RunFolder::make(pushed.path(), CopyRule::LinkLarge, false).unwrap();
        assert!(linked.path().join("model/weights").is_symlink());
        assert!(!linked.path().join("model/data/counts.db").is_symlink());
        drop(linked);
        assert!(pushed.path().join("weights").exists());
    }

    #[test]
    fn the_copy_of_a_file_that_was_linked_before_is_writable() {
        let stored = tempfile::tempdir().unwrap();
        let file = stored.path().join("tool");
        fs::write(&file, "0").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o500)).unwrap();
        let folder = RunFolder::make(stored.path(), CopyRule::KeepReserve, true).unwrap();
        let copy = folder.model().join("tool");
        assert_eq!(copy.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(fs::read(&copy).unwrap(), b"0");
        fs::write(&copy, "1").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"0");
    }
}
