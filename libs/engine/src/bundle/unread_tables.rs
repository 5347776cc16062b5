//! Finds the tables that a saved model cannot read, because it runs no code of its folder. They are usually the
//! training data. It searches bytes, and loads nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use regex::bytes::Regex;

use super::Library;
use super::foreign_format::HEAD_BYTES;
use super::python_form::{head, library_of_step};
use super::unused_parts::{PICKLE_BYTES_MAX, pickle_head};
use crate::mlserver::SETTINGS_FILE;

/// The loaders of MLflow, Hugging Face, Triton and MLServer choose their own files.
const LOADER_FILES: [&str; 4] = ["MLmodel", "config.json", "config.pbtxt", SETTINGS_FILE];
const CODE_EXTENSIONS: [&str; 4] = ["py", "pyc", "so", "whl"];
/// A pickle that names one of these modules holds code, or needs that of a script.
const CODE_MODULES: [&str; 3] = ["cloudpickle", "dill", "__main__"];
/// The start of a pickle whose outermost object is a table or an array.
const PICKLED_TABLE: &str = concat!(
    r"(?s-u)\A\x80.(\x95.{8})?(c|\x8c.)",
    r"(pandas[a-z.]*(\n|\x94\x8c.)(DataFrame|Series)|numpy\._?core\.(multiarray|numeric)|joblib\.numpy_pickle)"
);

/// `files` are by their names in the bundle, and `steps` is the text of that option. Empty if any file may be read.
/// Blocking.
pub(super) fn find<'a>(
    files: &'a BTreeMap<String, PathBuf>,
    steps: &str,
    is_table: impl Fn(&str) -> bool,
) -> BTreeSet<&'a Path> {
    let mut tables = BTreeSet::new();
    let Ok(pickled_table) = Regex::new(PICKLED_TABLE) else { return tables };
    let Ok(own_code) = Regex::new(&code_pattern(files)) else { return tables };

    let mut pickles = Vec::new();
    for (name, file) in files {
        if LOADER_FILES.into_iter().any(|loader| Path::new(name).ends_with(loader)) {
            return BTreeSet::new();
        }
        let is_step = steps.contains(name.as_str());
        if !is_step && (is_table(name) || search(file, HEAD_BYTES as u64, &pickled_table) == Some(true)) {
            tables.insert(file.as_path());
        } else if matches!(library_of_step(file), Ok(Some(Library::Joblib))) {
            pickles.push(file);
        }
    }

    let may_run_code = |file: &PathBuf| search(file, PICKLE_BYTES_MAX, &own_code) != Some(false);
    if tables.is_empty() || pickles.into_iter().any(may_run_code) { BTreeSet::new() } else { tables }
}

/// Matches a pickle's reference to a module of the folder, or to one of [`CODE_MODULES`].
fn code_pattern(files: &BTreeMap<String, PathBuf>) -> String {
    let mut modules = BTreeSet::from(CODE_MODULES);
    for name in files.keys() {
        if name.rsplit_once('.').is_some_and(|(_, extension)| CODE_EXTENSIONS.contains(&extension)) {
            modules.extend(name.split('/').filter_map(|part| part.split(['.', '-']).next()));
        }
    }
    modules.remove("");
    let names = Vec::from_iter(modules.into_iter().map(regex::escape)).join("|");
    format!(r"(?s-u:c|\x8c.)({names})(?-u:[.\n\x94])")
}

/// `None` if the file is no pickle that can be searched.
fn search(file: &Path, bytes_max: u64, pattern: &Regex) -> Option<bool> {
    let start = head(file, 2).ok()?;
    Some(pattern.is_match(&pickle_head(file, &start, bytes_max)?))
}
