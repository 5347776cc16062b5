//! Handles models that consist of several files. Such a model is a folder on disk, and a tar (a bundle) when it is
//! sent and stored.
//!
//! ```text
//! model.onnx        the model; may have another name if it is the only .onnx file
//! weights/part-1    external data, under the names that the model uses
//! golden/seven.json golden samples: requests with the expected answers
//! ```
//!
//! A text model has more files: see `text_files.rs`. A Python model keeps all its files, under their own
//! names.
//!
//! The same files make the same tar, and so the same digest. A model can only refer to files inside its
//! folder; all other references are refused. If the model itself is a link, the folder of its target is
//! allowed as well. A tar must not contain links.

pub(crate) mod chain_parts;
pub mod external_data;
mod foreign_format;
mod git_ignore;
mod ignore_file;
mod kind;
mod left_out;
mod nested;
pub(crate) mod options;
mod pack;
pub mod private_files;
pub(crate) mod python_files;
mod python_form;
mod safetensors;
mod steps;
mod text_files;
mod training_rows;
pub mod unpack;
mod unread_tables;
mod unused_parts;
mod zip_names;

#[cfg(fuzzing)]
pub mod fuzzing {
    /// Returns whether the file can be read as safetensors.
    pub fn read_weights(file: &std::path::Path) -> bool {
        super::safetensors::SafeTensors::open(file).is_ok()
    }
}

use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

pub(crate) use chain_parts::{ChainPart, chain_parts};
pub(crate) use external_data::has_dynamic_quantisation;
pub use external_data::{DataFile, external_data};
use foreign_format::{HEAD_BYTES, LFS_POINTER, SAVED_MODEL, recognise_network};
pub use git_ignore::GitIgnore;
pub use ignore_file::{IGNORE_FILE, IgnoreRules};
pub use kind::ModelKind;
pub(crate) use kind::compiled_file_at;
pub use left_out::ExcludedFolder;
pub use nested::{NestedFile, nested_files};
pub use pack::Contents;
pub(crate) use python_files::{FolderKind, python_files};
pub use python_form::{ENTRY_OPTION, has_entry, has_saved_model, needs_entry};
pub(crate) use python_form::{Library, PythonModelFormat};
pub(crate) use safetensors::SafeTensors;
pub use steps::{STEPS_OPTION, THRESHOLD_STEP, is_keyword_step, split_step, step_kind};
pub(crate) use text_files::{
    ADAPTER_CONFIG, ADDED_TOKENS, CONFIG, MODULES, OPTIONS, PIPELINE_CONFIG, SETFIT_FILES, SPECIAL_TOKENS,
    TOKENIZER, TOKENIZER_CONFIG, TRANSFORMER_CONFIG, TextFiles, VOCABULARY, WEIGHTS,
};
pub use unpack::{is_bundle, is_compressed_bundle, is_unpacked_in, unpack};

/// Name of the model in every bundle that is packed here.
const MODEL: &str = "model.onnx";
/// The code of a Python model.
const CODE: &str = "model.py";
/// The file in a model's folder that holds its options, such as `pooling` or `engine`.
pub const OPTIONS_FILE: &str = "starling.json";
pub const GOLDEN_FOLDER: &str = "golden";
const NO_MODEL: &str = "the folder has no model.onnx and no model.py";
/// Maximum number of files in a bundle.
const MEMBERS_MAX: usize = 10_000;
/// Maximum number of golden samples of a version. Each of them runs at every load.
const GOLDEN_SAMPLES_MAX: usize = 100;
/// Longest name of a file in a bundle, in bytes.
const NAME_BYTES_MAX: usize = 1_024;

/// Reason why files are not accepted as a model.
#[derive(Debug, thiserror::Error)]
pub enum BundleError {
    #[error("{path} cannot be read or written: {source}")]
    Io {
        /// File or folder that the operation failed on.
        path: PathBuf,
        source: io::Error,
    },
    /// The protobuf fields of the model are malformed.
    #[error("the file is not an ONNX model: {reason} at byte {offset}")]
    NotOnnx {
        reason: &'static str,
        /// Position of the error in the file, in bytes.
        offset: u64,
    },
    /// The file has another format, which this text describes.
    #[error("the file is not an ONNX model: it is {0}")]
    Foreign(String),
    /// The end of the file is missing.
    #[error(
        "the file is truncated: it ends after {size_bytes} bytes, within a part of the model that goes on to byte {part_end}; copy or download it again"
    )]
    CutOff {
        size_bytes: u64,
        /// End of the part that is not complete.
        part_end: u64,
    },
    /// External data of a tensor is missing, or is in a location that is not allowed.
    #[error("tensor '{tensor}' keeps its data in the file '{location}', {reason}")]
    ExternalData {
        /// Name of the first tensor that refers to the file.
        tensor: String,
        /// Location as the model names it.
        location: String,
        reason: String,
    },
    #[error(".starlingignore has an error: {0}")]
    IgnoreFile(String),
    /// A file that a bundle must not contain.
    #[error("'{name}' may not be in a bundle: {reason}")]
    Member {
        /// Name in the tar.
        name: String,
        reason: String,
    },
    /// No file can be identified as the model, or the bundle is corrupt.
    #[error("{0}")]
    NoModel(String),
    /// Nothing at the top of a folder looks like a model. The text is empty, or advises on a PyTorch or Keras file.
    #[error("{NO_MODEL}{0}")]
    NothingAtTop(String),
    /// Files hold secrets or training data. The text names them, and has the advice.
    #[error("nothing was uploaded: {0}")]
    Private(String),
    #[error("there are more than {limit} {what}; at most {limit} are allowed")]
    TooMany {
        /// Name of the counted objects, in the plural.
        what: &'static str,
        limit: usize,
    },
}

impl BundleError {
    pub fn io(path: &Path, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }
}

/// The files of one model, after all checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelFiles {
    /// The ONNX file.
    pub model: PathBuf,
    /// External data files, as the model names them, relative to its folder.
    pub external: Vec<PathBuf>,
    /// Golden samples, sorted by name.
    pub golden: Vec<PathBuf>,
}

impl ModelFiles {
    /// Finds the files of a model in a folder, or accepts a single file, which must not have external data.
    /// Blocking.
    ///
    /// # Errors
    /// There is no model or more than one, or external data is missing or is outside.
    pub fn at(path: &Path) -> Result<Self, BundleError> {
        if path.is_dir() {
            let model = model_in(path)?;
            let external = check_external_data(&model, Some(path))?;
            return Ok(Self { model, external, golden: golden_in(path)? });
        }
        check_external_data(path, None)?;
        Ok(Self { model: path.to_owned(), external: Vec::new(), golden: Vec::new() })
    }

    /// Folder of the model, to which the names of external data are relative.
    fn folder(&self) -> &Path {
        folder_of(&self.model)
    }

    /// The external data, and then the ONNX file.
    pub fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.external.iter().map(|file| self.folder().join(file)).chain([self.model.clone()])
    }

    /// Size of the model with its external data. Blocking.
    pub fn size_bytes(&self) -> Result<u64, BundleError> {
        let size_of = |file: PathBuf| match file.metadata() {
            Ok(metadata) => Ok(metadata.len()),
            Err(error) => Err(BundleError::io(&file, error)),
        };
        self.paths().map(size_of).sum()
    }

    /// Finds an ONNX file with the external data next to it. If the file is a link, the data may be next to
    /// the link or next to its target. Blocking.
    pub fn next_to(model: &Path) -> Result<Self, BundleError> {
        let found = |model: &Path| {
            let external = check_external_data(model, Some(folder_of(model)))?;
            Ok(Self { model: model.to_owned(), external, golden: Vec::new() })
        };
        match found(model) {
            Err(refused @ BundleError::ExternalData { .. }) if model.is_symlink() => {
                model.canonicalize().ok().and_then(|model| found(&model).ok()).ok_or(refused)
            }
            other => other,
        }
    }
}

fn folder_of(file: &Path) -> &Path {
    file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// Returns `model.onnx` or, if it is missing, the only file of the folder that ends in `.onnx`.
fn model_in(folder: &Path) -> Result<PathBuf, BundleError> {
    let usual = folder.join(MODEL);
    if IgnoreRules::new(folder)?.keeps(folder, &usual) {
        return Ok(usual);
    }
    let models = files_with_extension(folder, "onnx")?;
    match models.as_slice() {
        [model] => Ok(model.clone()),
        [] => {
            let ignored = [MODEL, CODE].into_iter().find(|name| folder.join(name).is_file());
            let ignored =
                ignored.map(|name| format!("; the model needs {name}, and {IGNORE_FILE} leaves it out"));
            match ignored.unwrap_or_else(|| folder_contents_hint(folder)) {
                hint if hint.is_empty() => {
                    Err(BundleError::NothingAtTop(network_advice(folder).unwrap_or_default()))
                }
                hint => Err(BundleError::NoModel(format!("{NO_MODEL}{hint}"))),
            }
        }
        _ => Err(BundleError::NoModel(format!(
            "the folder has {} files that end in .onnx; call the model model.onnx",
            models.len()
        ))),
    }
}

/// A hint about the contents of a folder that has no model. Empty if nothing is recognised.
fn folder_contents_hint(folder: &Path) -> String {
    if folder.join("saved_model.pb").is_file() {
        return format!("; it is {SAVED_MODEL}");
    }
    if let Some(class) = text_files::unsupported_first_module(folder) {
        return format!(
            "; its modules.json begins with a '{class}', which needs a model.py that loads the folder"
        );
    }
    let inner = folder.join("onnx");
    match files_with_extension(&inner, "onnx") {
        Ok(models) if !models.is_empty() => return format!("; there are models in {}", inner.display()),
        _ => {}
    }
    let weights = files_with_extension(folder, "safetensors").unwrap_or_default();
    // Reading the weights as ONNX fails with an error that describes their format.
    match weights.first().map(|file| (file, external_data(file))) {
        Some((file, Err(BundleError::Foreign(what)))) => format!("; {} is {what}", file.display()),
        _ => String::new(),
    }
}

/// Explains how to push the first file of PyTorch or Keras in a folder or its subfolders.
fn network_advice(folder: &Path) -> Option<String> {
    let ignored = IgnoreRules::new(folder).ok()?;
    let files = python_files(folder, FolderKind::Project(&ignored)).ok()?.files;
    files.into_iter().find_map(|(name, file)| {
        let head = python_form::head(&file, HEAD_BYTES as u64).ok()?;
        recognise_network(&file, &head).map(|what| format!("; {name} is {what}"))
    })
}

/// Returns the golden samples of the model in this file or folder. A single file has none.
pub(crate) fn golden_samples(path: &Path) -> Result<Vec<PathBuf>, BundleError> {
    if path.is_dir() { golden_in(path) } else { Ok(Vec::new()) }
}

fn golden_in(folder: &Path) -> Result<Vec<PathBuf>, BundleError> {
    let golden = folder.join(GOLDEN_FOLDER);
    if !golden.is_dir() {
        return Ok(Vec::new());
    }
    let mut samples = files_with_extension(&golden, "json")?;
    let ignored = IgnoreRules::new(folder)?;
    samples.retain(|sample| ignored.keeps(folder, sample));
    if samples.len() > GOLDEN_SAMPLES_MAX {
        return Err(BundleError::TooMany { what: "golden samples", limit: GOLDEN_SAMPLES_MAX });
    }
    Ok(samples)
}

fn files_with_extension(folder: &Path, extension: &str) -> Result<Vec<PathBuf>, BundleError> {
    let mut files = files_in(folder)?;
    files.retain(|file| file.extension().is_some_and(|found| found == extension));
    Ok(files)
}

/// The files at the top of a folder that its `.starlingignore` does not leave out, sorted by name.
fn files_in(folder: &Path) -> Result<Vec<PathBuf>, BundleError> {
    let read = |error| BundleError::io(folder, error);
    let ignored = IgnoreRules::new(folder)?;
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(read)? {
        let path = entry.map_err(read)?.path();
        if ignored.keeps(folder, &path) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// Returns the files to which a model refers, after checking that each is in `folder`. With `None`, the model is a
/// lone file, and any external data is an error.
fn check_external_data(model: &Path, folder: Option<&Path>) -> Result<Vec<PathBuf>, BundleError> {
    let mut files = Vec::new();
    for (location, DataFile { tensor, bytes_min }) in external_data(model)? {
        let refuse = |reason: String| BundleError::ExternalData {
            tensor: tensor.clone(),
            location: location.clone(),
            reason,
        };
        let path = inner_path(&location).map_err(|reason| refuse(format!("which {reason}")))?;
        let Some(folder) = folder else {
            return Err(refuse(
                "which did not come with it; push the folder that holds both, or the file from the folder that has its data"
                    .to_owned(),
            ));
        };
        let found = find_inside_folder(model, folder, &path).map_err(refuse)?;
        check_complete(&found, bytes_min).map_err(refuse)?;
        files.push(path);
    }
    files.sort();
    files.dedup();
    Ok(files)
}

/// Finds a file inside the folder. A link may also lead to the folder where the model file really is, because in
/// the Hugging Face cache both the model and its data are links into one `blobs` folder.
fn find_inside_folder(model: &Path, folder: &Path, path: &Path) -> Result<PathBuf, String> {
    let missing = |_| format!("which is not in the folder of the model: '{}' is missing", path.display());
    let found = folder.join(path).canonicalize().map_err(missing)?;
    let folder = folder.canonicalize().map_err(missing)?;
    let model = model.canonicalize().map_err(missing)?;
    if !found.starts_with(folder) && !found.starts_with(folder_of(&model)) {
        let advice = "`cp -rL FOLDER COPY` copies it with what its links lead to";
        return Err(format!("which is a link to somewhere outside the folder of the model; {advice}"));
    }
    if !found.is_file() {
        return Err("which is not a file".to_owned());
    }
    Ok(found)
}

/// Refuses files that a download has left too short, and pointers of Git LFS.
fn check_complete(data: &Path, bytes_min: u64) -> Result<(), String> {
    let mut head = Vec::new();
    let read = std::fs::File::open(data).and_then(|file| {
        let size_bytes = file.metadata()?.len();
        file.take(LFS_POINTER.len() as u64).read_to_end(&mut head).map(|_| size_bytes)
    });
    match read {
        Err(error) => Err(format!("which cannot be read: {error}")),
        Ok(_) if head == LFS_POINTER => {
            Err("of which only the pointer of Git LFS is there; fetch it with `git lfs pull`".to_owned())
        }
        Ok(size_bytes) if size_bytes < bytes_min => {
            Err(format!("which has {size_bytes} of {bytes_min} bytes; copy or download it again"))
        }
        Ok(_) => Ok(()),
    }
}

/// Converts a name to a path inside a folder, without its `./`. The error is a text that follows "which" or
/// "it".
fn inner_path(name: &str) -> Result<PathBuf, &'static str> {
    if name.len() > NAME_BYTES_MAX {
        return Err("has a name that is too long");
    }
    if name.contains('\0') {
        return Err("has a name with a NUL in it");
    }
    let mut inner = PathBuf::new();
    for component in Path::new(name).components() {
        match component {
            Component::Normal(part) => inner.push(part),
            Component::CurDir => {}
            Component::ParentDir => return Err("leaves its folder by '..'"),
            Component::RootDir | Component::Prefix(_) => return Err("is an absolute path"),
        }
    }
    if inner.as_os_str().is_empty() {
        return Err("has no name");
    }
    Ok(inner)
}

#[cfg(test)]
mod tests;
