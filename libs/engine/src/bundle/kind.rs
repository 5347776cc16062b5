//! Decides which engine runs a file or folder. The native engine is Starling's own, and needs no Python. A bundle is
//! a model packed as a tar archive.

use std::path::{Path, PathBuf};

use starling_domain::Signature;
use starling_trees::TreeError;

use super::python_form::PythonModelFormat;
use super::{
    BundleError, ChainPart, chain_parts, files_in, files_with_extension, is_bundle, is_compressed_bundle,
    text_files,
};
use crate::native::{self, compiled_file::is_compiled_file};
use crate::remote::REMOTE_FILE;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelKind {
    /// ONNX Runtime. It also gets everything that no other engine knows, and reports what is wrong with it.
    Onnx,
    /// A Python process. Loading such a model runs its code.
    Python,
    /// ONNX Runtime behind a tokenizer: a text model in a Hugging Face folder.
    Text,
    /// The native engine, for a compiled model. [`Self::running`] also returns it for an XGBoost or LightGBM file.
    Trees,
    /// A remote service, which a file in the model's folder describes.
    Remote,
    /// Steps that run on several engines. `needs_python` is set if any of them runs in Python.
    Chain { needs_python: bool },
}

impl ModelKind {
    /// Whether loading the model runs code of its own.
    pub fn needs_python(self) -> bool {
        matches!(self, Self::Python | Self::Chain { needs_python: true })
    }

    pub fn is_chain(self) -> bool {
        matches!(self, Self::Chain { .. })
    }

    /// Looks at the names of a folder's files, or at the beginning of a single file. Blocking.
    ///
    /// # Errors
    /// The path cannot be read, or is a bundle, which must be unpacked first.
    pub fn new(path: &Path) -> Result<Self, BundleError> {
        if path.is_file() && (is_bundle(path)? || is_compressed_bundle(path)) {
            return Err(BundleError::NoModel("the model is packed; unpack it first".to_owned()));
        }
        let parts = chain_parts(path)?;
        if !parts.is_empty() {
            return Ok(Self::Chain { needs_python: parts.iter().any(ChainPart::is_pickles) });
        }
        // Text model folders may also contain pickles with the training settings.
        Ok(match PythonModelFormat::new(path)? {
            Some(PythonModelFormat::Code | PythonModelFormat::MlFlow | PythonModelFormat::Steps(_)) => {
                Self::Python
            }
            _ if text_files::is_text_model(path) => Self::Text,
            Some(_) => Self::Python,
            None if compiled_file_at(path)?.is_some() => Self::Trees,
            None if path.join(REMOTE_FILE).is_file() && files_with_extension(path, "onnx")?.is_empty() => {
                Self::Remote
            }
            None => Self::Onnx,
        })
    }

    /// Like [`Self::new`], but reads an XGBoost or LightGBM file to find out whether it runs without Python. A corrupt
    /// file on its own counts as [`Self::Trees`], and that engine refuses it. If other files come with it, they may be
    /// code, so the kind stays [`Self::Python`].
    /// `registered` is the signature of a stored version. Blocking.
    pub fn running(path: &Path, registered: Option<&Signature>) -> Result<Self, BundleError> {
        let kind = Self::new(path)?;
        if kind != Self::Python {
            return Ok(kind);
        }
        Ok(match native::open_booster(path, registered) {
            Some(Ok(_)) => Self::Trees,
            Some(Err(TreeError::Invalid(_))) if native::is_booster_alone(path) => Self::Trees,
            _ => kind,
        })
    }
}

/// Finds a file written by `starling model compile`: `path` itself, or the only model in that folder. Blocking.
pub(crate) fn compiled_file_at(path: &Path) -> Result<Option<PathBuf>, BundleError> {
    let mut files = if path.is_dir() {
        if !files_with_extension(path, "onnx")?.is_empty() {
            return Ok(None);
        }
        files_in(path)?
    } else {
        vec![path.to_owned()]
    };
    files.retain(|file| is_compiled_file(file));
    match files.len() {
        0 | 1 => Ok(files.pop()),
        count => {
            Err(BundleError::NoModel(format!("the folder has {count} compiled models; name one of them")))
        }
    }
}
