//! Helpers for tests: ONNX Runtime and the small models. The tests of `starling-serving` include this file too.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use starling_domain::models::VersionSettings;
use starling_domain::{Ordinal, Signature};
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::model_infer_request::InferInputTensor;

use starling_engine::{EngineContext, EngineOptions, LoadError, PythonSettings, VersionKey};

fn workspace() -> PathBuf {
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    folders.find(|folder| folder.join("Cargo.lock").exists()).unwrap().to_owned()
}

/// Loads ONNX Runtime from `ORT_DYLIB_PATH` or from the workspace's `.cache/onnxruntime`, where `make` puts
/// it. Tests that need it fail if it is missing.
pub(crate) fn runtime() -> EngineContext {
    use std::sync::OnceLock;
    static RUNTIME: OnceLock<EngineContext> = OnceLock::new();
    RUNTIME
        .get_or_init(|| {
            if std::env::var_os("ORT_DYLIB_PATH").is_some() {
                return EngineContext::find_and_load().unwrap_or_else(|error| panic!("{error}"));
            }
            let folder = workspace().join(".cache/onnxruntime");
            EngineContext::load_from_folder(&folder)
                .or_else(|_| EngineContext::find_and_load())
                .unwrap_or_else(|error| {
                    panic!("these tests need ONNX Runtime in {} or ORT_DYLIB_PATH: {error}", folder.display())
                })
        })
        .clone()
}

/// Returns a runtime that also runs Python models, with the `python3` of this machine and its standard
/// library.
pub(crate) fn runtime_with_python() -> EngineContext {
    let python = PythonSettings::new("python3".into());
    runtime().with_options(EngineOptions { python: Some(python), ..EngineOptions::default() }).unwrap()
}

/// A folder with this `model.py`.
pub(crate) fn python_model(code: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("model.py"), code).unwrap();
    folder
}

/// A file of `tests/models/testdata`.
pub(crate) fn model_file(name: &str) -> PathBuf {
    workspace().join("tests/models/testdata").join(format!("{name}.onnx"))
}

/// The signature of a file or folder that is pushed without settings.
pub(crate) fn inspect(path: &Path) -> Result<Signature, LoadError> {
    runtime().inspect(path, &VersionSettings::default()).map(|inspection| inspection.signature)
}

pub(crate) fn key(name: &str) -> VersionKey {
    VersionKey { model: name.parse().unwrap(), ordinal: Ordinal::new(1) }
}

pub(crate) fn raw_request(name: &str, datatype: &str, shape: &[i64], raw: Vec<u8>) -> ModelInferRequest {
    ModelInferRequest {
        inputs: vec![InferInputTensor {
            name: name.to_owned(),
            datatype: datatype.to_owned(),
            shape: shape.to_vec(),
            ..InferInputTensor::default()
        }],
        raw_input_contents: vec![raw.into()],
        ..ModelInferRequest::default()
    }
}

/// Little-endian, like all raw contents.
pub(crate) fn fp32_bytes(values: &[f32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

pub(crate) fn int64_bytes(values: &[i64]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

pub(crate) fn fp32_values(raw: &[u8]) -> Vec<f32> {
    raw.as_chunks::<4>().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect()
}

pub(crate) fn int64_values(raw: &[u8]) -> Vec<i64> {
    raw.as_chunks::<8>().0.iter().map(|bytes| i64::from_le_bytes(*bytes)).collect()
}

/// Longest time that a test waits for a condition.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_mins(2);

/// Polls until the condition holds; fails after [`WAIT_TIMEOUT`].
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let give_up_at = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < give_up_at, "not within {WAIT_TIMEOUT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
