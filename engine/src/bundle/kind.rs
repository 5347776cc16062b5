//! Decides which engine runs a file or folder.

use std::path::Path;

use starling_domain::Signature;
use starling_trees::TreeError;

use super::python_form::PythonForm;
use super::{BundleError, is_bundle, text_files};
use crate::trees;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelKind {
    /// ONNX Runtime. It also gets everything that no other engine knows, and says what is wrong with it.
    Onnx,
    /// A process of Python. Such a model is code.
    Python,
    /// ONNX Runtime behind a tokenizer: a model that reads texts, in a folder as Hugging Face has it.
    Text,
    /// The tree engine, for an XGBoost or LightGBM file. Only [`Self::running`] returns it.
    Trees,
}

impl ModelKind {
    /// Looks at the names of a folder's files, or at the beginning of a single file. Blocking.
    ///
    /// # Errors
    /// The path cannot be read, or is a bundle, which must be unpacked first.
    pub fn of(path: &Path) -> Result<Self, BundleError> {
        if path.is_file() && is_bundle(path)? {
            return Err(BundleError::NoModel("the model is packed; unpack it first".to_owned()));
        }
        // Folders for texts may also have pickles, with the settings of the training.
        Ok(match PythonForm::of(path)? {
            Some(PythonForm::Code | PythonForm::MlFlow) => Self::Python,
            _ if text_files::is_text_model(path) => Self::Text,
            Some(_) => Self::Python,
            None => Self::Onnx,
        })
    }

    /// Like [`Self::of`], but reads an XGBoost or LightGBM file to find out whether it runs without Python. A damaged
    /// file counts as [`Self::Trees`], which refuses it, unless other files come with it, because those may be code.
    /// `registered` is the signature of a stored version. Blocking.
    pub fn running(
        path: &Path,
        registered: Option<&Signature>,
        has_tree_engine: bool,
    ) -> Result<Self, BundleError> {
        let kind = Self::of(path)?;
        let booster = (kind == Self::Python).then(|| trees::open_booster(path, registered, has_tree_engine));
        Ok(match booster.flatten() {
            Some(Ok(_)) => Self::Trees,
            Some(Err(TreeError::Invalid(_))) if trees::is_booster_alone(path) => Self::Trees,
            _ => kind,
        })
    }
}
