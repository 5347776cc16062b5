//! Finds the tables that a saved model cannot read, because it runs no code of its folder, or that an MLflow
//! `PythonModel` does not declare. They are usually the training data.
//! It searches bytes, and loads nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use regex::bytes::Regex;
use zip::ZipArchive;

use super::Library;
use super::foreign_format::HEAD_BYTES;
use super::python_form::{CODE_BYTES_MAX, has_compressed_pickle, head, is_skops, library_of_step};
use super::text_files::is_text_model;
use super::unused_parts::{PICKLE_BYTES_MAX, pickle_head};
use crate::mlserver::SETTINGS_FILE;

/// These loaders of MLflow read only the file that their library has saved.
const LIBRARY_LOADERS: [&str; 5] = ["sklearn", "xgboost", "lightgbm", "catboost", "statsmodels"];
/// MLflow copies the declared files of a `PythonModel` into these folders.
const DECLARED_FOLDERS: [&str; 3] = ["artifacts/", "code/", "extra_files/"];
const CODE_EXTENSIONS: [&str; 4] = ["py", "pyc", "so", "whl"];
/// A pickle that names one of these modules holds code, or needs that of a script.
const CODE_MODULES: [&str; 3] = ["cloudpickle", "dill", "__main__"];
/// The start of a pickle whose outermost object is a table or an array.
const PICKLED_TABLE: &str = concat!(
    r"(?s-u)\A\x80.(\x95.{8})?(c|\x8c.)",
    r"(pandas[a-z.]*(\n|\x94\x8c.)(DataFrame|Series)|numpy\._?core\.(multiarray|numeric)|joblib\.numpy_pickle)"
);

/// `files` are by their names in the bundle, and `served` is a text with the names of the model's files. Empty if any
/// file may be read. Blocking.
pub(super) fn find<'a>(
    files: &'a BTreeMap<String, PathBuf>,
    served: &str,
    is_table: impl Fn(&str) -> bool,
) -> BTreeSet<&'a Path> {
    let mut tables = BTreeSet::new();
    let Ok(pickled_table) = Regex::new(PICKLED_TABLE) else { return tables };
    let Ok(own_code) = Regex::new(&code_pattern(files)) else { return tables };

    let is_python_model = files
        .get("MLmodel")
        .and_then(|file| loader_in(file))
        .is_some_and(|loader| loader == "pyfunc.model" || loader.starts_with("pyfunc.loaders."));

    let mut pickles = Vec::new();
    for (name, file) in files {
        let is_declared =
            name == "MLmodel" || DECLARED_FOLDERS.iter().any(|folder| name.starts_with(*folder));
        if is_python_model && is_declared {
            continue;
        }
        if chooses_own_files(name, file) {
            return BTreeSet::new();
        }
        let is_served = served.contains(name.as_str());
        let has_rows = is_table(name)
            || name.ends_with(".ipynb") && has_outputs(file)
            || search(file, HEAD_BYTES as u64, &pickled_table)
            || is_unsearchable_pickle(file);
        if has_rows && !is_served {
            tables.insert(file.as_path());
        } else if !is_python_model && matches!(library_of_step(file), Ok(Some(Library::Joblib))) {
            pickles.push(file);
        }
    }

    let may_run_code = |file: &PathBuf| match skops_schema(file) {
        Some(schema) => own_code.is_match(&schema),
        None => search(file, PICKLE_BYTES_MAX, &own_code),
    };
    if tables.is_empty() || pickles.into_iter().any(may_run_code) { BTreeSet::new() } else { tables }
}

/// Whether the file configures a loader of MLflow, Hugging Face, Triton or MLServer that may read any other file.
fn chooses_own_files(name: &str, file: &Path) -> bool {
    match name.rsplit('/').next() {
        Some("MLmodel") => loader_in(file).is_none_or(|loader| !LIBRARY_LOADERS.contains(&loader.as_str())),
        Some("config.json") => file.parent().is_some_and(is_text_model),
        Some("config.pbtxt" | SETTINGS_FILE) => true,
        _ => false,
    }
}

/// The module after `mlflow.`. `None` for a loader of the user.
fn loader_in(mlmodel: &Path) -> Option<String> {
    let bytes = head(mlmodel, CODE_BYTES_MAX).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.lines().find_map(|line| line.trim().strip_prefix("loader_module: mlflow.")).map(str::to_owned)
}

/// A pickle in xz, bzip2, LZMA or LZ4 cannot be decoded here, so it may be a table.
fn is_unsearchable_pickle(file: &Path) -> bool {
    has_compressed_pickle(file) && pickle_head(file, &head(file, 2).unwrap_or_default(), 1).is_none()
}

/// The outputs of a notebook's cells usually show rows of the training data.
fn has_outputs(notebook: &Path) -> bool {
    head(notebook, PICKLE_BYTES_MAX)
        .is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains("\"output_type\""))
}

/// The JSON that names the module of each object. `None` if the file is not of skops.
fn skops_schema(file: &Path) -> Option<Vec<u8>> {
    if !is_skops(file) {
        return None;
    }
    let mut archive = ZipArchive::new(BufReader::new(File::open(file).ok()?)).ok()?;
    let mut schema = Vec::new();
    archive.by_name("schema.json").ok()?.take(PICKLE_BYTES_MAX).read_to_end(&mut schema).ok()?;
    Some(schema)
}

/// Matches a reference of a pickle or of skops to a module of the folder, or to one of [`CODE_MODULES`].
fn code_pattern(files: &BTreeMap<String, PathBuf>) -> String {
    let mut modules = BTreeSet::from(CODE_MODULES);
    for name in files.keys() {
        if name.rsplit_once('.').is_some_and(|(_, extension)| CODE_EXTENSIONS.contains(&extension)) {
            modules.extend(name.split('/').filter_map(|part| part.split(['.', '-']).next()));
        }
    }
    modules.remove("");
    let names = Vec::from_iter(modules.into_iter().map(regex::escape)).join("|");
    // Since protocol 4, only the class and the 0x93 after a module's name tell it from a step's name.
    let rest_of_global = r"(?s-u:(\.[\w.]+)?\x94(\x8c.[\w.]+\x94|h.|j.{4})\x93)";
    format!(r#"(c|"__module__": ")({names})[.\n"]|(?s-u:\x8c.)({names}){rest_of_global}"#)
}

/// False for a pickle that cannot be searched, as in xz, so that the user decides about the tables next to it.
fn search(file: &Path, bytes_max: u64, pattern: &Regex) -> bool {
    let start = head(file, 2).unwrap_or_default();
    pickle_head(file, &start, bytes_max).is_some_and(|bytes| pattern.is_match(&bytes))
}
