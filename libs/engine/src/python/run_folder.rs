//! The folder in which the process of a model works. The model may write there: the files that were pushed
//! stay as they are, and temporary files are deleted when the process ends.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::{Value, json};
use starling_domain::Signature;
use starling_domain::models::INHERITANCE_SINCE;
use tempfile::TempDir;

use super::settings::PythonSettings;
use crate::SAMPLE_TABLES;
use crate::bundle::{FolderKind, IgnoreRules, chain_parts, python_files};
use crate::outputs::output_map::OutputMap;
use crate::{EngineContext, json_outputs, mlserver};

/// Larger files are linked instead of copied, where linking is allowed.
const COPIED_BYTES_MAX: u64 = 16 << 20;
/// Package that runs the model, as `python3 -m` finds it in the folder.
pub(super) const RUNNER: &str = "starling_runner";
const MODEL: &str = "model";
const TEMPORARY: &str = "tmp";
/// The file that describes the version. A signature may be too long for a command-line argument.
const VERSION: &str = "version.json";

/// The name and the contents of each file of the runner, as `build.rs` lists them.
const RUNNER_FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/runner_files.rs"));

/// Deleted when it is dropped.
pub(super) struct RunFolder {
    folder: TempDir,
}

impl RunFolder {
    /// Fills the folder with the files of `model`. If `model` is a single file, it is not copied.
    /// If `may_link` is set, large files are linked and not copied, so the model can change them.
    pub(super) fn make(model: &Path, may_link: bool, is_registered: bool) -> Result<Self, String> {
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
            let is_users_folder = may_link && !is_registered;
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

            for (name, file) in files {
                link_or_copy(&file, &folder.path().join(MODEL).join(name), may_link).map_err(cannot_fill)?;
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
            self.write(&format!("{MODEL}/sample.json"), sample)?;
        }

        self.write(VERSION, &version)
    }

    /// Writes a file for the runner.
    pub(super) fn write(&self, name: &str, contents: &Value) -> Result<(), String> {
        let file = self.path().join(name);
        fs::write(&file, contents.to_string())
            .map_err(|error| format!("{} cannot be written: {error}", file.display()))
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

fn link_or_copy(file: &Path, destination: &Path, may_link: bool) -> io::Result<()> {
    if let Some(folder) = destination.parent() {
        fs::create_dir_all(folder)?;
    }
    if may_link && file.metadata()?.len() > COPIED_BYTES_MAX {
        return symlink(file.canonicalize()?, destination);
    }
    // Where the file system can, the copy takes no space of its own until it is changed.
    fs::copy(file, destination).map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn what_a_model_writes_does_not_change_what_was_pushed() {
        let pushed = tempfile::tempdir().unwrap();
        fs::create_dir(pushed.path().join("data")).unwrap();
        fs::create_dir(pushed.path().join("__pycache__")).unwrap();
        fs::write(pushed.path().join("data/counts.db"), "0").unwrap();
        fs::write(pushed.path().join("__pycache__/model.pyc"), "").unwrap();
        File::create(pushed.path().join("weights")).unwrap().set_len(COPIED_BYTES_MAX + 1).unwrap();
        let folder = RunFolder::make(pushed.path(), false, false).unwrap();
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
        let linked = RunFolder::make(pushed.path(), true, false).unwrap();
        assert!(linked.path().join("model/weights").is_symlink());
        assert!(!linked.path().join("model/data/counts.db").is_symlink());
        drop(linked);
        assert!(pushed.path().join("weights").exists());
    }
}
