//! Finds the model of a project that keeps it in a subfolder, such as `models/churn.joblib`. Only the command line does
//! this, and writes the result into `steps`, so that a stored version never depends on a search.
//! `steps` is the version option that lists the model files to run.

use std::path::Path;

use super::python_form::{PythonModelFormat, holds_tensors, library_of_any, saved_files};
use super::{BundleError, FolderKind, IgnoreRules, ModelFiles, ModelKind, python_files};

/// A file in a subfolder that may be the model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NestedFile {
    /// Relative to the project's folder.
    pub name: String,
    pub size_bytes: u64,
    /// Whether MLflow's `MLmodel` file is next to it. Such a model may be invoked differently from a plain pickle.
    pub is_mlflow_model: bool,
}

/// Returns the candidate files, or none if `path` is not a folder or has a model at its top level. Hidden folders
/// hold the copies that tools make, and are not searched. Blocking.
pub fn nested_files(path: &Path) -> Result<Vec<NestedFile>, BundleError> {
    let has_tensors_at_top = path.is_dir() && has_only_tensors(path);
    let has_no_model_at_top = path.is_dir()
        && (has_tensors_at_top || matches!(ModelKind::new(path), Ok(ModelKind::Onnx)))
        && matches!(ModelFiles::at(path), Err(BundleError::NothingAtTop(_)));
    if !has_no_model_at_top {
        return Ok(Vec::new());
    }
    let mut candidates = Vec::new();
    for (name, file) in python_files(path, FolderKind::Project(&IgnoreRules::new(path)?))?.files {
        if !name.split('/').any(|part| part.starts_with('.')) && library_of_any(&file)?.is_some() {
            let size_bytes = file.metadata().map_err(|error| BundleError::io(&file, error))?.len();
            candidates.push(NestedFile {
                name,
                size_bytes,
                is_mlflow_model: file.with_file_name("MLmodel").is_file(),
            });
        }
    }
    let is_without_tensors = |file: &NestedFile| !holds_tensors(&path.join(&file.name));
    if has_tensors_at_top || candidates.iter().any(is_without_tensors) {
        candidates.retain(is_without_tensors);
    }
    Ok(candidates)
}

/// Whether the only candidates at the top are pickles with tensors, over which a model in a subfolder has priority.
fn has_only_tensors(folder: &Path) -> bool {
    let saved = saved_files(folder).unwrap_or_default();
    matches!(saved.first(), Some(PythonModelFormat::File(_, file)) if holds_tensors(file))
        && matches!(PythonModelFormat::new(folder), Ok(Some(PythonModelFormat::File(..))) | Err(_))
}
