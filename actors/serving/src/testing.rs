//! Helpers for the tests of this folder: ONNX Runtime and the small models.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::models::VersionSettings;
use starling_domain::{Ordinal, Signature};
use starling_proto::inference::{ModelInferRequest, model_infer_request::InferInputTensor};

use super::engine::runtime::NotAModel;
use super::scheduling::queue::QueueDefaults;
use super::{LoadedVersion, OnnxRuntime, OrtOptions, PythonSettings, VersionHost, VersionKey};

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Loads ONNX Runtime from `ORT_DYLIB_PATH` or from the workspace's `.cache/onnxruntime`, where `make` puts
/// it. Tests that need it fail if it is missing.
pub(crate) fn runtime() -> OnnxRuntime {
    use std::sync::OnceLock;
    static RUNTIME: OnceLock<OnnxRuntime> = OnceLock::new();
    RUNTIME
        .get_or_init(|| {
            if std::env::var_os("ORT_DYLIB_PATH").is_some() {
                return OnnxRuntime::find_and_load().unwrap_or_else(|error| panic!("{error}"));
            }
            let folder = workspace().join(".cache/onnxruntime");
            OnnxRuntime::load_from_folder(&folder).or_else(|_| OnnxRuntime::find_and_load()).unwrap_or_else(
                |error| {
                    panic!("these tests need ONNX Runtime in {} or ORT_DYLIB_PATH: {error}", folder.display())
                },
            )
        })
        .clone()
}

/// Returns a runtime that also runs Python models, with the `python3` of this machine and its standard
/// library.
pub(crate) fn runtime_with_python() -> OnnxRuntime {
    let python = PythonSettings::new("python3".into());
    runtime().with_options(OrtOptions { python: Some(python), ..OrtOptions::default() }).unwrap()
}

/// A folder with this `model.py`.
pub(crate) fn python_model(code: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("model.py"), code).unwrap();
    folder
}

/// A file of `models/testdata`.
pub(crate) fn model_file(name: &str) -> PathBuf {
    workspace().join("models/testdata").join(format!("{name}.onnx"))
}

/// A host with a separate registry.
pub(crate) async fn host() -> VersionHost {
    VersionHost::start(runtime(), &prometheus::Registry::new()).await.unwrap()
}

/// A host for a data plane of one core, for use with [`on_a_core`].
pub(crate) async fn host_for_a_core() -> VersionHost {
    host_for_cores(1).await
}

/// A host for a data plane of several cores, for use with [`on_core`].
pub(crate) async fn host_for_cores(cores: usize) -> VersionHost {
    VersionHost::start_with(runtime(), &prometheus::Registry::new(), QueueDefaults::default(), cores, None)
        .await
        .unwrap()
}

/// Runs the future on a thread that is core 0 of the data plane, beside the caller's runtime, as on a real
/// node. That runtime needs several threads.
pub(crate) async fn on_a_core<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> T {
    on_core(0, future).await
}

/// Like [`on_a_core`], on core `index`.
pub(crate) async fn on_core<T: Send + 'static>(
    index: usize,
    future: impl Future<Output = T> + Send + 'static,
) -> T {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        super::scheduling::local::core::enter(index);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _ = sender.send(runtime.block_on(future));
    });
    receiver.await.expect("the future panicked on its core")
}

/// Loads `models/testdata/NAME.onnx` as version 1 of model NAME.
pub(crate) async fn load(host: &VersionHost, name: &str, settings: VersionSettings) -> Arc<LoadedVersion> {
    let file = model_file(name);
    let signature = Arc::new(runtime().inspect(&file, &settings).unwrap().signature);
    host.load(key(name), file, signature, settings).await.unwrap()
}

/// The signature of a file or folder that is pushed without settings.
pub(crate) fn inspect(path: &Path) -> Result<Signature, NotAModel> {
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
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Polls until the condition holds; fails after [`PATIENCE`].
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let give_up_at = Instant::now() + PATIENCE;
    while !condition() {
        assert!(Instant::now() < give_up_at, "not within {PATIENCE:?}: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
