//! Finds the model of a project that keeps it in a subfolder, such as `models/churn.joblib`. Only the command line does
//! this, and writes the result into `steps`, so that a stored version never depends on a search.

use std::path::Path;

use super::python_form::library_of_any;
use super::{BundleError, FolderKind, IgnoreRules, ModelFiles, ModelKind, python_files};

/// A file in a subfolder that may be the model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NestedFile {
    /// Relative to the project's folder.
    pub name: String,
    pub size_bytes: u64,
    /// Whether `MLmodel` lies beside it, which may say that it is called in another way than a plain pickle.
    pub is_of_mlflow: bool,
}

/// Empty unless `path` is a folder without a model of any kind at its top. Hidden folders hold the copies that tools
/// make, and are not searched. Blocking.
pub fn nested_files(path: &Path) -> Result<Vec<NestedFile>, BundleError> {
    let has_none = path.is_dir()
        && matches!(ModelKind::of(path), Ok(ModelKind::Onnx))
        && matches!(ModelFiles::at(path), Err(BundleError::NothingAtTop));
    if !has_none {
        return Ok(Vec::new());
    }
    let mut found = Vec::new();
    for (name, file) in python_files(path, FolderKind::Project(&IgnoreRules::of(path)?))?.files {
        if !name.split('/').any(|part| part.starts_with('.')) && library_of_any(&file)?.is_some() {
            let size_bytes = file.metadata().map_err(|error| BundleError::io(&file, error))?.len();
            found.push(NestedFile {
                name,
                size_bytes,
                is_of_mlflow: file.with_file_name("MLmodel").is_file(),
            });
        }
    }
    Ok(found)
}
