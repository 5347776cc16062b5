//! Finds the files that a run needs: the binary under test, ONNX Runtime and the digit models.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

#[derive(Debug, Clone)]
pub struct TestPaths {
    /// The `starling` binary.
    pub binary: PathBuf,
    /// Shared library of ONNX Runtime; `None` if the binary has to find it itself.
    pub onnxruntime: Option<PathBuf>,
    /// Folder with digits-v1.onnx, digits-v2.onnx and held_back.bin.
    pub models: PathBuf,
    /// Root of the clone.
    pub checkout: PathBuf,
}

impl TestPaths {
    /// Uses `STARLING_BIN` and `ORT_DYLIB_PATH`. Other files are searched in the checkout that this program
    /// was built from, or in the current folder.
    pub fn find() -> Result<Self> {
        Self::below(&checkout()?)
    }

    /// Like [`Self::find`], for a run that needs none of the models of a checkout.
    pub fn find_binary() -> Result<Self> {
        Self::below(&checkout().unwrap_or_default())
    }

    fn below(root: &Path) -> Result<Self> {
        let binary = match std::env::var_os("STARLING_BIN") {
            Some(path) => std::path::absolute(PathBuf::from(path))?,
            None => built_binary(root)?,
        };
        if !binary.is_file() {
            bail!(
                "{} is not there; build it with `make build`, or name it in STARLING_BIN",
                binary.display()
            );
        }
        let onnxruntime = match std::env::var_os("ORT_DYLIB_PATH") {
            Some(path) => Some(std::path::absolute(PathBuf::from(path))?),
            None => cached_onnxruntime(root),
        };
        Ok(Self { binary, onnxruntime, models: root.join("tests/models/digits"), checkout: root.to_owned() })
    }

    /// The less accurate digit model, whose output goes through ONNX's `ZipMap` operator.
    pub fn digits_v1(&self) -> PathBuf {
        self.models.join("digits-v1.onnx")
    }

    /// A model with one defect: `broken`, `slow` or `wrong`.
    pub fn digits(&self, fault: &str) -> PathBuf {
        self.models.join(format!("digits-{fault}.onnx"))
    }

    /// Folder of the example manifests in the documentation.
    pub fn examples(&self) -> PathBuf {
        self.checkout.join("examples")
    }

    /// The more accurate digit model, whose outputs are plain tensors.
    pub fn digits_v2(&self) -> PathBuf {
        self.models.join("digits-v2.onnx")
    }
}

fn checkout() -> Result<PathBuf> {
    let here = std::env::current_dir().context("the current folder is gone")?;
    let built_from = Path::new(env!("CARGO_MANIFEST_DIR")).parent().map(Path::to_path_buf);
    [Some(here), built_from]
        .into_iter()
        .flatten()
        .find(|folder| folder.join("tests/models/digits/held_back.bin").is_file())
        .context("tests/models/digits is not below the current folder; run this in a checkout of Starling")
}

// The binary is in the folder of this program, or in its parent folder if a test runs from `deps`.
fn built_binary(root: &Path) -> Result<PathBuf> {
    let this = std::env::current_exe().context("the path of this program is not known")?;
    let sibling =
        this.ancestors().skip(1).take(2).map(|folder| folder.join("starling")).find(|path| path.is_file());
    Ok(sibling.unwrap_or_else(|| root.join("target/debug/starling")))
}

fn cached_onnxruntime(root: &Path) -> Option<PathBuf> {
    let versions = std::fs::read_dir(root.join(".cache/onnxruntime")).ok()?;
    versions.flatten().map(|entry| entry.path().join("libonnxruntime.so")).find(|library| library.is_file())
}
