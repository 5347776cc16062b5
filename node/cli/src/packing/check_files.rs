//! `starling check-files`: the check of a push, for the Python client, which copies a project's files to a new folder.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Deserialize;
use starling_engine::bundle::{BundleError, ExcludedFolder, IGNORE_FILE, private_files};

use crate::{CliError, output};

#[derive(Debug, Args)]
pub struct CheckFilesArgs {
    /// JSON file with a list of objects that have `path`, `root` and `is_chosen`
    list: PathBuf,
}

#[derive(Deserialize)]
struct ProjectFile {
    /// The original location, as an absolute path.
    path: PathBuf,
    /// The folder above the file that corresponds to the top of the version.
    root: PathBuf,
    /// A file that the user has chosen is never refused.
    is_chosen: bool,
}

impl ProjectFile {
    /// The folder of the nearest `.starlingignore`, or else the folder in which the user should create one.
    fn project<'a>(&'a self, working_dir: &'a Path) -> &'a Path {
        let nearest = self.path.ancestors().find(|folder| folder.join(IGNORE_FILE).is_file());
        let fallback = if self.root.starts_with(working_dir) { working_dir } else { self.root.as_path() };
        nearest.unwrap_or(fallback)
    }

    fn is_in_excluded_folder(&self) -> bool {
        let mut folders = self.path.ancestors().skip(1).take_while(|folder| *folder != self.root.as_path());
        folders.any(|folder| ExcludedFolder::new(folder).is_some())
    }
}

/// Prints the paths to leave out as JSON, or fails with the refusal of a push.
pub fn run(args: &CheckFilesArgs) -> Result<(), CliError> {
    let unreadable = |error: std::io::Error| CliError::Local(format!("{}: {error}", args.list.display()));
    let list = std::fs::read(&args.list).map_err(unreadable)?;
    let files: Vec<ProjectFile> = serde_json::from_slice(&list).map_err(|error| unreadable(error.into()))?;
    let working_dir = std::env::current_dir().map_err(unreadable)?;

    let mut projects: BTreeMap<&Path, Vec<&ProjectFile>> = BTreeMap::new();
    for file in &files {
        projects.entry(file.project(&working_dir)).or_default().push(file);
    }

    let refused = |error: BundleError| CliError::Local(error.to_string());
    let mut left_out = Vec::new();
    for (folder, members) in projects {
        let rules = private_files::read_rules(folder).map_err(refused)?;
        let mut names: BTreeSet<&str> = BTreeSet::new();
        let mut chosen: BTreeSet<&Path> = BTreeSet::new();
        for file in members {
            let name = file.path.strip_prefix(folder).unwrap_or(file.path.as_path());
            if rules.leaves_out(name, false) || file.is_in_excluded_folder() {
                left_out.push(file.path.to_string_lossy());
            } else {
                names.extend(name.to_str());
                chosen.extend(file.is_chosen.then_some(name));
            }
        }
        let has_chosen = |name: &str| chosen.contains(Path::new(name));
        private_files::check(folder, &rules, &names, &BTreeSet::new(), has_chosen, None).map_err(refused)?;
    }
    output::print_line(&serde_json::json!(left_out).to_string())
}
