//! Packs files into a tar. The same contents make the same tar, because names are sorted, and times and
//! owners are left out.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};
use tempfile::NamedTempFile;

use super::options::read_option;
use super::python_form::{
    COMPRESSED_PICKLE, has_compressed_pickle, is_compressed_pickle, is_compressed_without_ending,
    require_sample,
};
use super::text_files::has_text_config;
use super::{
    BundleError, CODE, ENTRY_OPTION, ExcludedFolder, FolderKind, GOLDEN_FOLDER, GOLDEN_SAMPLES_MAX,
    IGNORE_FILE, IgnoreRules, MODEL, ModelFiles, ModelKind, OPTIONS_FILE, PythonModelFormat, STEPS_OPTION,
    TextFiles, golden_in, golden_samples, needs_entry, python_files, unread_tables, unused_parts,
};
use crate::mlserver::SETTINGS_OPTION;
use crate::named_columns::naming;
use crate::outputs::output_map::OutputMap;
use crate::{SAMPLE_TABLES, native, prediction_tables, text};

/// Files that are sent as one artifact.
#[derive(Debug, Clone)]
pub struct Contents {
    model: PathBuf,
    /// Files by their names in the bundle.
    members: BTreeMap<String, PathBuf>,
    left_out: BTreeMap<String, ExcludedFolder>,
    is_saved_by_python: bool,
    /// The folder that was packed. `None` for a file.
    folder: Option<PathBuf>,
    /// Whether [`ENTRY_OPTION`] is added to the options while they are written.
    adds_entry: bool,
}

impl Contents {
    /// Collects an ONNX file with the external data next to it, or the files of a folder. `golden` adds golden
    /// samples, which are requests with their expected responses.
    /// Other files in the folder are left out, unless it is a Python model. `.starlingignore` leaves out
    /// more. Blocking.
    ///
    /// # Errors
    /// Fails like [`ModelFiles::at`], and if two golden samples have the same name.
    pub fn new(path: &Path, golden: &[PathBuf]) -> Result<Self, BundleError> {
        if !needs_entry(path) {
            return Self::from_kind(ModelKind::new(path)?, path, golden);
        }
        require_sample(path)?;
        let contents = Self::from_kind(ModelKind::Python, path, golden)?;
        Ok(Self { is_saved_by_python: false, adds_entry: true, ..contents })
    }

    /// Like [`Self::new`], for a folder that the user declares to be a text model, whatever its architecture is.
    pub fn from_text_model(path: &Path, golden: &[PathBuf]) -> Result<Self, BundleError> {
        let kind = ModelKind::new(path)?;
        let is_text = kind == ModelKind::Onnx && has_text_config(path);
        Self::from_kind(if is_text { ModelKind::Text } else { kind }, path, golden)
    }

    /// Like [`Self::new`], for pickles that are the steps of a pipeline. The option that orders them is added later.
    pub fn from_steps(path: &Path, golden: &[PathBuf]) -> Result<Self, BundleError> {
        Ok(Self { is_saved_by_python: true, ..Self::from_kind(ModelKind::Python, path, golden)? })
    }

    /// The files of a text model that is a pipeline step, by name. Code and golden samples are left out.
    pub fn text_step_files(path: &Path) -> Result<BTreeMap<String, PathBuf>, BundleError> {
        let mut files = Self::from_kind(ModelKind::Text, path, &[])?.members;
        files.retain(|name, _| !Path::new(name).starts_with(GOLDEN_FOLDER));
        Ok(files)
    }

    fn from_kind(kind: ModelKind, path: &Path, golden: &[PathBuf]) -> Result<Self, BundleError> {
        let ignored = IgnoreRules::new(path)?;
        let mut left_out = BTreeMap::new();
        let (model, mut members, own_golden) = match kind {
            ModelKind::Onnx => {
                let files = if path.is_dir() { ModelFiles::at(path)? } else { ModelFiles::next_to(path)? };
                let mut members = members_of_graph(&files)?;
                // The options file is packed only if it sets an option of ONNX models, even to an invalid value.
                let has_options = native::requested_engine(path).is_some()
                    || naming::option(path) != Ok(None)
                    || OutputMap::new(path, None) != Ok(None)
                    || !crate::json_outputs::listed(path).is_ok_and(|names| names.is_empty())
                    || !crate::outputs::output_classes::declared(path)
                        .is_ok_and(|classes| classes.is_empty());
                if has_options {
                    members.insert(OPTIONS_FILE.to_owned(), path.join(OPTIONS_FILE));
                }
                (files.model, members, files.golden)
            }
            ModelKind::Text => {
                let files = TextFiles::at(path)?;
                text::check(&files).map_err(BundleError::NoModel)?;
                let mut members = files.others;
                if let Some(graph) = &files.graph {
                    members.extend(members_of_graph(graph)?);
                }
                let golden = golden_in(&files.folder)?;
                (files.folder, members, golden)
            }
            ModelKind::Python | ModelKind::Trees | ModelKind::Remote | ModelKind::Chain { .. }
                if path.is_dir() =>
            {
                let own_golden = golden_samples(path)?;
                let listing = python_files(path, FolderKind::Project(&ignored))?;
                let mut members = listing.files;
                left_out = listing.left_out;
                members.retain(|_, file| !own_golden.contains(file));
                (path.join(CODE), members, own_golden)
            }
            ModelKind::Python | ModelKind::Trees | ModelKind::Remote | ModelKind::Chain { .. } => {
                // A node finds a compressed pickle with another extension only in a folder without subfolders.
                let is_found =
                    is_compressed_pickle(path) || golden.is_empty() && is_compressed_without_ending(path);
                let name = if !is_found && has_compressed_pickle(path) {
                    COMPRESSED_PICKLE.to_owned()
                } else {
                    utf8_name(path.file_name().map(Path::new).unwrap_or(path))?
                };
                (path.to_owned(), BTreeMap::from([(name, path.to_owned())]), Vec::new())
            }
        };

        let is_ignored =
            |file: &PathBuf| file.strip_prefix(path).is_ok_and(|name| ignored.leaves_out(name, false));
        if let Some(needed) = members.values().find(|file| file.is_file() && is_ignored(file)) {
            let reason = format!("the model needs this file, and {IGNORE_FILE} leaves it out");
            return Err(BundleError::Member { name: needed.display().to_string(), reason });
        }

        for sample in own_golden.iter().chain(golden) {
            let file_name = sample.file_name().map(Path::new).unwrap_or(sample);
            let name = format!("{GOLDEN_FOLDER}/{}", utf8_name(&file_name.with_extension("json"))?);
            if members.insert(name.clone(), sample.clone()).is_some() {
                return Err(BundleError::Member {
                    name,
                    reason: "there are two files of this name".to_owned(),
                });
            }
        }

        if own_golden.len() + golden.len() > GOLDEN_SAMPLES_MAX {
            return Err(BundleError::TooMany { what: "golden samples", limit: GOLDEN_SAMPLES_MAX });
        }

        let is_saved_by_python =
            kind.needs_python() && !matches!(PythonModelFormat::new(path), Ok(Some(PythonModelFormat::Code)));
        let folder = path.is_dir().then(|| path.to_owned());
        Ok(Self { model, members, left_out, is_saved_by_python, folder, adds_entry: false })
    }

    /// Refuses a folder with a file that looks like a part of the model, and that would not run. `has_own_steps` is
    /// false if the option `steps` does not come from the user. Blocking.
    pub fn check_parts(&self, has_own_steps: bool) -> Result<(), BundleError> {
        let is_compared = prediction_tables().any(|name| self.members.contains_key(&name));
        match &self.folder {
            Some(folder) if !is_compared && !self.adds_entry => {
                unused_parts::check(folder, &self.options()?, has_own_steps)
            }
            _ => Ok(()),
        }
    }

    /// The tables of a folder whose saved model runs no code that could read them. `is_table` judges a name. Blocking.
    pub fn unread_tables(&self, is_table: impl Fn(&str) -> bool) -> BTreeSet<&Path> {
        let Some(folder) = &self.folder else { return BTreeSet::new() };
        let Ok(options) = self.options() else { return BTreeSet::new() };

        // The Python client lists the step in a folder whose files it has chosen.
        let has_chosen_files = read_option(folder, STEPS_OPTION).is_some();
        if !self.is_saved_by_python || has_chosen_files || options.contains_key(SETTINGS_OPTION) {
            return BTreeSet::new();
        }
        let mut served = options.get(STEPS_OPTION).map(Value::to_string).unwrap_or_default();
        // The step `#KEY` is an entry of the folder's only pickle.
        if (served.is_empty() || served.contains("\"#"))
            && let Ok(Some(PythonModelFormat::File(_, file))) = PythonModelFormat::new(folder)
        {
            served.push_str(&file.file_name().unwrap_or_default().to_string_lossy());
        }
        unread_tables::find(&self.members, &served, is_table)
    }

    fn options(&self) -> Result<Map<String, Value>, BundleError> {
        let Some(file) = self.file(OPTIONS_FILE) else { return Ok(Map::new()) };
        let text = std::fs::read_to_string(file).map_err(|error| BundleError::io(file, error))?;
        serde_json::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| BundleError::NoModel(format!("{OPTIONS_FILE}: {error}")))
    }

    /// Adds a file under this name, which replaces one of the same name.
    pub fn add(&mut self, name: &str, file: &Path) {
        self.members.insert(name.to_owned(), file.to_owned());
    }

    /// Keeps the files whose names in the bundle are wanted.
    pub fn retain(&mut self, is_wanted: impl Fn(&str) -> bool) {
        self.members.retain(|name, _| is_wanted(name));
    }

    /// Returns the file with this name in the bundle.
    pub fn file(&self, name: &str) -> Option<&Path> {
        self.members.get(name).map(PathBuf::as_path)
    }

    /// The folder that was packed. `None` for a file.
    pub fn folder(&self) -> Option<&Path> {
        self.folder.as_deref()
    }

    /// The files by their names in the bundle.
    pub fn files(&self) -> &BTreeMap<String, PathBuf> {
        &self.members
    }

    /// The folders of a project that are not packed, although `.starlingignore` does not name them.
    pub fn left_out(&self) -> &BTreeMap<String, ExcludedFolder> {
        &self.left_out
    }

    pub fn golden_samples(&self) -> usize {
        self.members.keys().filter(|name| Path::new(name).starts_with(GOLDEN_FOLDER)).count()
    }

    /// Adds the sample (example input rows) of a Python model, replacing the folder's own. The name is
    /// `sample.json` or one of [`SAMPLE_TABLES`].
    pub fn add_sample(&mut self, name: &str, file: &Path) {
        self.members.retain(|known, _| known != "sample.json" && !SAMPLE_TABLES.contains(&known.as_str()));
        self.members.insert(name.to_owned(), file.to_owned());
    }

    /// Adds the predictions that the training has made for the sample, replacing those that the folder has. The name
    /// is one of [`prediction_tables`].
    pub fn add_sample_predictions(&mut self, name: &str, file: &Path) {
        for table in prediction_tables() {
            self.members.remove(&table);
        }
        self.members.insert(name.to_owned(), file.to_owned());
    }

    /// Whether a Python library saved the model (as one file, pipeline steps or an MLflow model). False for `model.py`.
    pub fn is_saved_by_python(&self) -> bool {
        self.is_saved_by_python
    }

    /// Returns the model if there is no other file. It is sent as it is, without a tar.
    pub fn single_file(&self) -> Option<&Path> {
        // A compressed pickle is recognised by its file name, which only a tar preserves.
        let needs_name = self
            .members
            .iter()
            .any(|(name, file)| is_compressed_pickle(Path::new(name)) || is_compressed_without_ending(file));
        (self.members.len() == 1 && !needs_name).then_some(self.model.as_path())
    }

    /// Writes the tar. Blocking.
    pub fn write(&self, out: impl Write) -> Result<(), BundleError> {
        let mut builder = tar::Builder::new(BufWriter::new(out));
        let mut members = self.members.clone();
        let mut options_file = None;
        if self.adds_entry {
            let mut options = self.options()?;
            options.insert(ENTRY_OPTION.to_owned(), CODE.into());
            let written = NamedTempFile::new()
                .and_then(|mut file| write!(file, "{}", Value::Object(options)).map(|()| file));
            let file = options_file
                .insert(written.map_err(|error| BundleError::io(Path::new(OPTIONS_FILE), error))?);
            members.insert(OPTIONS_FILE.to_owned(), file.path().to_owned());
        }
        for (name, path) in &members {
            append(&mut builder, name, path).map_err(|error| BundleError::io(path, error))?;
        }
        let finish = || builder.into_inner()?.flush();
        finish().map_err(|error| BundleError::io(Path::new("the bundle"), error))
    }
}

/// The ONNX file and its external data, by their names in the bundle. The ONNX file is always named [`MODEL`].
fn members_of_graph(files: &ModelFiles) -> Result<BTreeMap<String, PathBuf>, BundleError> {
    let mut members = BTreeMap::from([(MODEL.to_owned(), files.model.clone())]);
    for external in &files.external {
        let name = utf8_name(external)?;
        if members.insert(name.clone(), files.folder().join(external)).is_some() {
            let reason = format!("the model itself is called {MODEL} there; rename its data");
            return Err(BundleError::Member { name, reason });
        }
    }
    Ok(members)
}

fn append(builder: &mut tar::Builder<impl Write>, name: &str, path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    let size_bytes = file.metadata()?.len();
    let mut header = tar::Header::new_gnu();
    header.set_size(size_bytes);
    header.set_mode(0o644);
    // Copy only the size that the header states, in case the file grows meanwhile.
    builder.append_data(&mut header, name, file.take(size_bytes))
}

fn utf8_name(path: &Path) -> Result<String, BundleError> {
    path.to_str().map(str::to_owned).ok_or_else(|| BundleError::Member {
        name: path.to_string_lossy().into_owned(),
        reason: "its name is not UTF-8".to_owned(),
    })
}
