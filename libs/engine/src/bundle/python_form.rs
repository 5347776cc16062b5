//! Recognises Python models: folders with code, MLflow models, and files saved by ML libraries.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::STEPS_OPTION;
use super::foreign_format::{HEAD_BYTES, is_pickle_with_tensor, is_pytorch};
use super::options::read_option;
use super::steps::{self, ListedStep, Step};
use super::text_files::is_text_model;
use super::unpack::gzip_head;
use super::zip_names::zip_names;
use super::{
    BundleError, CODE, IGNORE_FILE, IgnoreRules, MODEL, compiled_file_at, files_in, files_with_extension,
};
use crate::mlserver;
use crate::remote::REMOTE_FILE;

/// The option that makes `model.py` the model, whatever else the folder has. Packing adds it.
pub const ENTRY_OPTION: &str = "entry";
/// The starts of the lines that define a model's function.
const PREDICT: [&str; 2] = ["def predict(", "predict ="];
/// Next to an ONNX file, these count only with [`ENTRY_OPTION`], or stored versions would change their kind.
const OTHER_FUNCTIONS: [&str; 4] =
    ["async def predict(", "def predict_row(", "async def predict_row(", "predict_row ="];
/// Maximum number of bytes of `model.py` that are searched for `predict`. Also limits how much of `MLmodel` is read.
pub(super) const CODE_BYTES_MAX: u64 = 1 << 20;
const COMPRESSIONS: [&str; 5] = ["gz", "bz2", "xz", "lzma", "lz4"];
/// The first bytes of each of [`COMPRESSIONS`].
const COMPRESSED_STARTS: [&[u8]; 5] = [b"\x1f\x8b", b"BZh", b"\xfd7zXZ", b"\x5d\0\0", b"\x04\x22\x4d\x18"];
/// File extensions of archives, graphs and tables, which are no pickles when they are compressed.
const OTHER_CONTENTS: [&str; 12] =
    ["tar", "tgz", "tbz2", "txz", "onnx", "csv", "tsv", "txt", "json", "jsonl", "ndjson", "parquet"];
/// Every node finds a pickle by this name. Joblib reads the compression from the first bytes, so it need not be gzip.
pub(super) const COMPRESSED_PICKLE: &str = "model.joblib.gz";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PythonModelFormat {
    /// A folder with `model.py`, or with a class of MLServer.
    Code,
    /// A folder with `MLmodel`, perhaps with the code that was logged.
    MlFlow,
    /// A file that one of these libraries has written.
    File(Library, PathBuf),
    /// A folder whose options list the pickles of a pipeline. Steps that are not saved by Python are left out.
    Steps(Vec<Step>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Library {
    /// Also stands for plain pickles, and for skops (a safer format for scikit-learn models).
    Joblib,
    XgBoost,
    LightGbm,
    CatBoost,
}

impl Library {
    /// The name that the Python runner uses.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }
}

impl PythonModelFormat {
    /// Returns `None` if the file or folder is not a Python model. Blocking.
    pub(crate) fn new(path: &Path) -> Result<Option<Self>, BundleError> {
        if !path.is_dir() {
            let library = library_of_named(path)?;
            return Ok(library.map(|library| Self::File(library, path.to_owned())));
        }
        if mlserver::settings_file(path).is_some() {
            return Ok(Some(Self::Code));
        }
        let ignored = IgnoreRules::new(path)?;
        if let Some(steps) = steps::from_folder(path, &ignored)? {
            let saved = Vec::from_iter(steps.into_iter().filter_map(ListedStep::into_saved));
            return Ok((!saved.is_empty()).then_some(Self::Steps(saved)));
        }
        let code = path.join(CODE);
        if has_entry(path) && ignored.keeps(path, &code) {
            return Ok(Some(Self::Code));
        }
        if ignored.keeps(path, &path.join(MODEL)) {
            return Ok(None);
        }
        let mlmodel_path = path.join("MLmodel");
        if ignored.keeps(path, &mlmodel_path) && !has_onnx_flavor(&mlmodel_path)? {
            return Ok(Some(Self::MlFlow));
        }
        let has_onnx = !files_with_extension(path, "onnx")?.is_empty();
        // Next to an ONNX model, `model.py` may be the script that exported it.
        if ignored.keeps(path, &code) && (!has_onnx || has_line(&code, &PREDICT)?) {
            return Ok(Some(Self::Code));
        }
        if has_onnx { Ok(None) } else { only_file(path) }
    }
}

/// Whether the model of a folder is one saved file, or several as steps. Blocking.
pub fn has_saved_model(folder: &Path) -> bool {
    matches!(
        PythonModelFormat::new(folder),
        Ok(Some(PythonModelFormat::File(..) | PythonModelFormat::Steps(_)))
    )
}

pub fn has_entry(folder: &Path) -> bool {
    read_option(folder, ENTRY_OPTION).is_some()
}

/// Whether the folder's `model.py` has a model's function, and would be skipped for an ONNX file without
/// [`ENTRY_OPTION`]. Blocking.
pub fn needs_entry(folder: &Path) -> bool {
    let code = folder.join(CODE);
    IgnoreRules::new(folder).is_ok_and(|ignored| ignored.keeps(folder, &code))
        && read_option(folder, STEPS_OPTION).is_none()
        && matches!(PythonModelFormat::new(folder), Ok(None))
        && has_line(&code, &[&PREDICT[..], &OTHER_FUNCTIONS].concat()).unwrap_or(false)
}

/// Refuses a `model.py` that may be either the model or the script that exported the ONNX file next to it.
pub(super) fn require_sample(folder: &Path) -> Result<(), BundleError> {
    let starts =
        ["sample", "samples"].map(|name| [" =", "=", ":"].map(|next| format!("{name}{next}"))).concat();
    if has_line(&folder.join(CODE), &Vec::from_iter(starts.iter().map(String::as_str)))? {
        return Ok(());
    }
    Err(BundleError::NoModel(format!(
        "{CODE} has a function that predicts, but no `sample`, and an ONNX file is next to it. Add a `sample` to serve \
         the code, or add the line `{CODE}` to {IGNORE_FILE} to serve the ONNX file alone"
    )))
}

/// Finds the model in a folder that has one file of a library, perhaps with a sample and requirements.
fn only_file(folder: &Path) -> Result<Option<PythonModelFormat>, BundleError> {
    let mut found = saved_files(folder)?;
    if found.len() > 1 { Err(steps::missing_steps_error(&found)) } else { Ok(found.pop()) }
}

/// The files of a folder that may be its model. The first kind that exists wins: files recognised by their first
/// bytes, compressed pickles, skops files, other compressed files, and pickles with PyTorch tensors.
pub(super) fn saved_files(folder: &Path) -> Result<Vec<PythonModelFormat>, BundleError> {
    let mut found = Vec::new();
    let (with_tensors, others): (Vec<_>, Vec<_>) =
        files_in(folder)?.into_iter().partition(|file| holds_tensors(file));
    for path in others {
        found.extend(library_of(&path)?.map(|library| PythonModelFormat::File(library, path)));
    }
    if found.is_empty() {
        found = compressed_pickles(folder)?;
    }
    if found.is_empty() {
        let files = files_in(folder)?.into_iter().filter(|file| is_skops(file));
        found = files.map(|file| PythonModelFormat::File(Library::Joblib, file)).collect();
    }
    if found.is_empty() && with_tensors.is_empty() && !has_model_without_python(folder)? {
        // In a project whose model is in a subfolder, such a file is more likely to be data.
        let is_flat = std::fs::read_dir(folder).is_ok_and(|all| all.flatten().all(|it| !it.path().is_dir()));
        let files =
            files_in(folder)?.into_iter().filter(|file| is_flat && is_compressed_without_ending(file));
        found = files.map(|file| PythonModelFormat::File(Library::Joblib, file)).collect();
    }
    if found.is_empty() && !with_tensors.is_empty() && !has_model_without_python(folder)? {
        found = with_tensors.into_iter().map(|file| PythonModelFormat::File(Library::Joblib, file)).collect();
    }
    Ok(found)
}

/// Whether the file is a pickle with tensors of PyTorch. It counts as the model only if there is no other, because
/// stored versions may have one next to their model.
pub(super) fn holds_tensors(file: &Path) -> bool {
    head(file, HEAD_BYTES as u64).is_ok_and(|head| is_pickle_with_tensor(&head))
}

fn has_model_without_python(folder: &Path) -> Result<bool, BundleError> {
    Ok(is_text_model(folder) || folder.join(REMOTE_FILE).is_file() || compiled_file_at(folder)?.is_some())
}

fn compressed_pickles(folder: &Path) -> Result<Vec<PythonModelFormat>, BundleError> {
    let mut files = Vec::new();
    for compression in COMPRESSIONS {
        files.extend(files_with_extension(folder, compression)?);
    }
    files.retain(|file| is_compressed_pickle(file));
    Ok(files.into_iter().map(|file| PythonModelFormat::File(Library::Joblib, file)).collect())
}

/// Whether the file has a name such as `model.joblib.gz`, by which joblib chooses a compression. Its first bytes
/// show only the compression, so such a file is always sent with its name.
pub(super) fn is_compressed_pickle(file: &Path) -> bool {
    ends_in(file, &COMPRESSIONS) && ends_in(&file.with_extension(""), &["joblib", "pkl", "pickle"])
}

fn ends_in(path: &Path, endings: &[&str]) -> bool {
    path.extension().and_then(|ending| ending.to_str()).is_some_and(|ending| endings.contains(&ending))
}

pub(super) fn is_skops(file: &Path) -> bool {
    zip_names(file).iter().any(|name| name == "schema.json")
}

/// Like [`library_of`], and also recognises pickles that cannot be identified by their first bytes.
pub(super) fn library_of_any(file: &Path) -> Result<Option<Library>, BundleError> {
    Ok(library_of(file)?
        .or_else(|| (is_compressed_pickle(file) || is_skops(file)).then_some(Library::Joblib)))
}

/// Like [`library_of_any`], for a file that the user has named. Joblib's compression does not depend on the name.
fn library_of_named(file: &Path) -> Result<Option<Library>, BundleError> {
    let is_pickle = || is_compressed_without_ending(file) || has_compressed_pickle(file);
    Ok(library_of_any(file)?.or_else(|| is_pickle().then_some(Library::Joblib)))
}

/// Whether the file is compressed, and its content is a pickle. Only gzip can be decoded here, so any other
/// compression counts unless the name indicates other content.
pub(super) fn has_compressed_pickle(file: &Path) -> bool {
    match head(file, HEAD_BYTES as u64).as_deref() {
        Ok([0x1f, 0x8b, ..]) => matches!(gzip_head(file).as_deref(), Some([0x80, 2..=5, ..])),
        Ok(head) if is_compressed(head) => {
            !ends_in(file, &OTHER_CONTENTS) && !ends_in(&file.with_extension(""), &OTHER_CONTENTS)
        }
        _ => false,
    }
}

fn is_compressed(head: &[u8]) -> bool {
    COMPRESSED_STARTS.iter().any(|start| head.starts_with(start))
}

/// Like [`library_of_named`], and also takes any file with a name such as `churn.gz`, as stored versions may need.
pub(super) fn library_of_step(file: &Path) -> Result<Option<Library>, BundleError> {
    let is_pickle = ends_in(file, &COMPRESSIONS) && !ends_in(&file.with_extension(""), &["tar", "onnx"]);
    Ok(library_of_named(file)?.or_else(|| is_pickle.then_some(Library::Joblib)))
}

/// Whether the file is compressed, although its name is not that of an archive or of a compressed file.
pub(super) fn is_compressed_without_ending(file: &Path) -> bool {
    let ending = file.extension().and_then(|ending| ending.to_str());
    ending
        .is_some_and(|it| !COMPRESSIONS.contains(&it) && !["tar", "tgz", "tbz2", "txz", "onnx"].contains(&it))
        && head(file, HEAD_BYTES as u64).is_ok_and(|head| is_compressed(&head))
}

fn library_of(file: &Path) -> Result<Option<Library>, BundleError> {
    Ok(library(&head(file, HEAD_BYTES as u64)?))
}

/// Recognises the library that wrote a file by its first bytes.
fn library(head: &[u8]) -> Option<Library> {
    let is_xgboost_json = || {
        let object = head.trim_ascii_start().strip_prefix(b"{");
        let after_key = object.and_then(|object| object.trim_ascii_start().strip_prefix(b"\"learner\""));
        after_key.is_some_and(|rest| rest.trim_ascii_start().starts_with(b":"))
    };
    match head {
        // A pickle starts with the opcode 0x80 and its protocol version.
        [0x80, 2..=5, ..] if !is_pytorch(head) => Some(Library::Joblib),
        // Joblib compresses by zlib.
        [0x78, 0x01 | 0x5e | 0x9c | 0xda, ..] => Some(Library::Joblib),
        _ if is_xgboost_json() || head.starts_with(b"{L\0\0\0\0\0\0\0\x07learner") => Some(Library::XgBoost),
        _ if head.starts_with(b"tree\nversion=") => Some(Library::LightGbm),
        _ if head.starts_with(b"CBM1") => Some(Library::CatBoost),
        _ => None,
    }
}

fn has_line(code: &Path, starts: &[&str]) -> Result<bool, BundleError> {
    let text = head(code, CODE_BYTES_MAX)?;
    let mut lines = text.split(|byte| *byte == b'\n');
    Ok(lines.any(|line| starts.iter().any(|start| line.starts_with(start.as_bytes()))))
}

/// MLflow lists the libraries that can load a model as flavors. The ONNX flavor has its file in the same
/// folder.
fn has_onnx_flavor(description: &Path) -> Result<bool, BundleError> {
    let text = head(description, CODE_BYTES_MAX)?;
    Ok(text.split(|byte| *byte == b'\n').any(|line| line.trim_ascii_end() == b"  onnx:"))
}

pub(super) fn head(file: &Path, bytes_max: u64) -> Result<Vec<u8>, BundleError> {
    let mut head = Vec::new();
    let read = File::open(file).and_then(|file| file.take(bytes_max).read_to_end(&mut head));
    read.map_err(|error| BundleError::io(file, error))?;
    Ok(head)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::ModelKind;
    use super::*;

    #[test]
    fn files_of_libraries_are_recognised_by_their_first_bytes() {
        for (head, expected) in [
            (&b"\x80\x04\x95\x7f\x01\0\0\0\0\0\0\x8c\x10sklearn.pipeline"[..], Some(Library::Joblib)),
            (b"\x78\x5e\x95\x54", Some(Library::Joblib)),
            (b"{L\0\0\0\0\0\0\0\x07learner{L", Some(Library::XgBoost)),
            (b"{\"learner\":{\"attributes\"", Some(Library::XgBoost)),
            (b"\n{\r\n  \"learner\" : {", Some(Library::XgBoost)),
            (b"tree\nversion=v4\nnum_class=1\n", Some(Library::LightGbm)),
            (b"CBM1\x90/\0\0", Some(Library::CatBoost)),
            (b"\x80\x02\x8a\x0al\xfc\x9cF\xf9 j\xa8P\x19.\x80\x02M", None),
            (b"PK\x03\x04\x14\0\0\0\0\0archive/data.pkl", None),
            (b"\x08\x08\x12\x07pytorch\x1a\x05", None),
            (b"{\"error\": \"Unauthorized\"}", None),
            (b"", None),
        ] {
            assert_eq!(library(head), expected, "{head:?}");
        }
    }

    const OF_MLFLOW: &str = "flavors:\n  python_function:\n    env: conda.yaml\n";

    fn folder_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (name, contents) in files {
            fs::write(folder.path().join(name), contents).unwrap();
        }
        folder
    }

    /// The kind of a folder with these files.
    fn kind(files: &[(&str, &str)]) -> Result<ModelKind, String> {
        ModelKind::new(folder_with(files).path()).map_err(|error| error.to_string())
    }

    #[test]
    fn code_that_mlflow_has_logged_is_loaded_by_mlflow() {
        let folder = folder_with(&[("MLmodel", OF_MLFLOW), ("model.py", "set_model(Churn())\n")]);
        assert_eq!(PythonModelFormat::new(folder.path()).unwrap(), Some(PythonModelFormat::MlFlow));
    }

    #[test]
    fn code_next_to_a_graph_needs_an_entry() {
        let code = "def predict(rows):\n    return rows\n";
        for (files, expected) in [
            (&[("model.onnx", ""), ("model.py", code)][..], true),
            (&[("model.onnx", ""), ("model.py", "import torch\n")], false),
            (&[("net.onnx", ""), ("model.py", code)], false),
            (&[("net.onnx", ""), ("model.py", "async def predict(rows): ...")], true),
            (&[("net.onnx", ""), ("model.py", "def predict_row(row): ...")], true),
            (&[("model.py", "def predict_row(row): ...")], false),
            (&[("model.onnx", ""), ("model.py", code), ("starling.json", r#"{"entry": "model.py"}"#)], false),
        ] {
            assert_eq!(needs_entry(folder_with(files).path()), expected, "{files:?}");
        }
    }

    #[test]
    fn folders_are_recognised_by_the_names_of_their_files() {
        let booster = "tree\nversion=v4\n";
        for (files, expected) in [
            (&[("model.py", "")][..], ModelKind::Python),
            (&[("model.onnx", "")], ModelKind::Onnx),
            (&[("model.onnx", ""), ("model.py", "import torch\ntorch.onnx.export()")], ModelKind::Onnx),
            (&[("net.onnx", ""), ("model.py", "\ndef predict(rows):\n")], ModelKind::Python),
            (&[("model.onnx", ""), ("model.py", "\ndef predict(rows):\n")], ModelKind::Onnx),
            (&[("MLmodel", OF_MLFLOW)], ModelKind::Python),
            (
                &[("MLmodel", "flavors:\n  onnx:\n    data: model.onnx\n"), ("model.onnx", "")],
                ModelKind::Onnx,
            ),
            (&[("model.txt", booster), ("sample.csv", "a\n1\n")], ModelKind::Python),
            (&[("model.joblib.gz", ""), ("rows.csv.gz", "")], ModelKind::Python),
            (&[("model.txt", booster), ("old.pkl.xz", "")], ModelKind::Python),
            (&[("README.md", "")], ModelKind::Onnx),
        ] {
            assert_eq!(kind(files), Ok(expected), "{files:?}");
        }
        let running = |files: &[(&str, &str)]| ModelKind::running(folder_with(files).path(), None).unwrap();
        assert_eq!(running(&[("cut.txt", booster)]), ModelKind::Trees);
        assert_eq!(running(&[("cut.txt", booster), ("lightgbm.py", "")]), ModelKind::Python);
        assert_eq!(
            kind(&[("one.txt", booster), ("two.txt", booster)]).unwrap_err(),
            "the folder has 2 files that may be the model; a model.py next to them defines how they work together"
        );
    }

    #[test]
    fn a_packed_model_has_no_kind_before_it_is_unpacked() {
        let mut header = tar::Header::new_gnu();
        header.set_cksum();
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), header.as_bytes()).unwrap();
        assert_eq!(
            ModelKind::new(file.path()).unwrap_err().to_string(),
            "the model is packed; unpack it first"
        );
    }

    #[test]
    fn libraries_keep_their_names() {
        let libraries = [Library::Joblib, Library::XgBoost, Library::LightGbm, Library::CatBoost];
        assert_eq!(libraries.map(Library::name), ["joblib", "xgboost", "lightgbm", "catboost"]);
    }
}
