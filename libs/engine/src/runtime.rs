//! Finds and loads ONNX Runtime, once per process, and inspects model files.

use std::any::Any;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use ort::environment::Environment;
use ort::logging::LogLevel;
use parking_lot::Mutex;
use prometheus::IntCounter;
use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::models::VersionSettings;
use starling_domain::models::{INPUT_FORMS_SINCE, InputForms};
use starling_domain::{FeatureLevel, Signature};
use starling_reason::Reason;
use starling_tensors::missing::SENT_INPUT;

use super::bundle::{BundleError, ModelKind};
use super::devices::Device;
use super::onnx::library_search::{self, Candidates};
use super::onnx::runtime_log::RuntimeLog;
use super::python::settings::PythonSettings;
use super::signature::{self, Inspection};
use crate::chain::PicklesInChain;
use crate::gpu::gpu_options::GpuOptions;
use crate::gpu::tensorrt::{EnginePlan, RunRows};
use crate::json_outputs::OutputForms;
use crate::native::onnx::ENSEMBLE;
use crate::onnx::onnx_messages::has_operator;
use crate::process::process_groups::ProcessGroups;
use crate::python::{ExportInstructions, OpenError, StartingProcess};
use crate::remote::RemoteServices;
use crate::sessions::session::{Compilation, ModelSession};
use crate::sessions::session_options;
use crate::sessions::session_options::SessionOptions;
use crate::text::StepOptions;
use crate::{LoadError, ModelEnv, VersionKey};

/// The loaded library, and the options of its sessions. Cheap to clone.
#[derive(Clone)]
pub struct EngineContext {
    loaded: Arc<Loaded>,
    runtime_options: Arc<EngineOptions>,
    pub(super) log: Arc<RuntimeLog>,
    /// Counts the texts that were truncated for the sessions of one version; `None` outside a node.
    pub(super) texts_cut: Option<IntCounter>,
    /// The processes of the sessions of one version.
    pub processes: ProcessGroups,
    /// The outcome of compiling a Python model for its first session, which later sessions reuse.
    pub(super) compilation: Option<Arc<Compilation>>,
    /// For a push, the lowest feature level in the cluster; else that of this release.
    pub(super) lowest_level: FeatureLevel,
    /// If true, a push reports whether the user's own Python code could be compiled for the native engine.
    pub(super) gives_advice: bool,
    /// The GPU options of the model whose session is being opened.
    pub(super) gpu_options: Option<Arc<GpuOptions>>,
    /// The numbers of rows that runs will have. Set only for a version that serves requests.
    pub run_rows: Option<RunRows>,
    /// The memory that the response to one request may take. Only a node limits it.
    pub response_bytes_max: u64,
    /// The TensorRT options of the session that is being opened.
    pub(super) engine_plan: Option<Arc<EnginePlan>>,
    /// The clients of remote services, set by `use_remote_services`. All clones share them.
    pub(super) remote_services: Arc<OnceLock<Arc<dyn RemoteServices>>>,
    /// The name of the model that a node opens. It decides which remote services the model may call.
    pub(super) model: Option<String>,
    /// Set while the pickled Python steps of a chain are opened.
    pub(super) in_chain: Option<Arc<PicklesInChain>>,
    /// The options of a chain's step. Set while a step that is not pickled is opened.
    pub(super) text_options: Option<Arc<StepOptions>>,
}

/// Devices and libraries that the sessions of a node may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineOptions {
    /// Devices in order of preference. There is at least one.
    pub devices: Vec<Device>,
    /// Whether CUDA may compute FP32 products in the faster and less precise format TF32.
    pub cuda_tf32: bool,
    /// Libraries of custom operators, registered with every session.
    pub custom_op_libraries: Vec<PathBuf>,
    /// Whether a model file may refer to data files next to it, because the user chose the folder. In a node
    /// this is false, because one folder holds the files of all models.
    pub has_external_data: bool,
    /// Folder for the engines of TensorRT; `None` if they are not kept.
    pub engine_cache: Option<PathBuf>,
    /// `None` if no Python model may run here.
    pub python: Option<PythonSettings>,
    /// Signature of the registered version that is opened; `None` for a new push or a local file.
    pub registered: Option<Arc<Signature>>,
    /// Compiles custom code as for `engine: native`, but leaves a model that does not compile in Python.
    pub tries_own_code: bool,
}

impl Default for EngineOptions {
    fn default() -> Self {
        let custom_op_libraries = Vec::new();
        Self {
            devices: vec![Device::Cpu],
            cuda_tf32: false,
            custom_op_libraries,
            has_external_data: false,
            engine_cache: None,
            python: None,
            registered: None,
            tries_own_code: false,
        }
    }
}

/// A device or library from the configuration cannot be used. The text names it, with the reason of the
/// loader.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeSetupError {
    #[error("{0}")]
    CustomOperators(String),
    #[error("{0}")]
    Device(String),
}

struct Loaded {
    environment: Environment,
    path: PathBuf,
    version: String,
}

/// ONNX Runtime was not found, or cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[error("ONNX Runtime was not found; looked at: {}. Set ORT_DYLIB_PATH to libonnxruntime.so, or `pip install onnxruntime`{}", .looked_at.join(", "), .reason)]
pub struct RuntimeNotFound {
    /// All locations that were searched, in order.
    pub looked_at: Vec<String>,
    /// Reason why a library that was found could not be loaded; else empty.
    pub reason: String,
}

/// ONNX Runtime allows one environment per process, so all callers get the first one.
static LOADED: Mutex<Option<EngineContext>> = Mutex::new(None);

impl EngineContext {
    /// Searches `ORT_DYLIB_PATH`, the folder of the binary, installed `onnxruntime` Python packages and the
    /// system's library path, and loads the first library that works. If `ORT_DYLIB_PATH` is set, no other
    /// location is searched. Blocking: may ask `python3`, for 5 seconds at most.
    pub fn find_and_load() -> Result<Self, RuntimeNotFound> {
        load_once(library_search::candidates)
    }

    pub fn load_from_folder(folder: &Path) -> Result<Self, RuntimeNotFound> {
        load_once(|| library_search::in_folder(folder))
    }

    /// Returns a context with these options, after trying every device and library. Blocking.
    pub fn with_options(&self, runtime_options: EngineOptions) -> Result<Self, RuntimeSetupError> {
        let configured = Self { runtime_options: Arc::new(runtime_options), ..self.clone() };
        session_options::check_custom_operators(&configured).map_err(RuntimeSetupError::CustomOperators)?;
        for device in configured.devices() {
            configured.try_device(*device)?;
        }
        Ok(configured)
    }

    /// Tries whether sessions can run on the device. The error is the reason. Blocking.
    pub fn try_device(&self, device: Device) -> Result<(), RuntimeSetupError> {
        session_options::check_device(self, device).map_err(RuntimeSetupError::Device)
    }

    /// Returns a context for the sessions of one version. Messages that the runtime logs about them carry the
    /// name of the version.
    pub fn for_version(&self, version: VersionKey, texts_cut: IntCounter) -> Self {
        let model = Some(version.model.to_string());
        let log = Arc::new(RuntimeLog::about(version));
        Self { model, log, texts_cut: Some(texts_cut), processes: ProcessGroups::default(), ..self.clone() }
    }

    /// Returns a context for inspecting a push to this model.
    pub fn for_model(self, model: Option<&str>) -> Self {
        Self { model: model.map(str::to_owned), ..self }
    }

    /// Lets the remote versions of this process call these services. Only the first call counts.
    pub fn use_remote_services(&self, services: Arc<dyn RemoteServices>) {
        let _ = self.remote_services.set(services);
    }

    /// Returns a context for opening a version that was registered with this signature, perhaps by an earlier
    /// release.
    pub fn with_registered(self, signature: Arc<Signature>) -> Self {
        let runtime_options =
            Arc::new(EngineOptions { registered: Some(signature), ..(*self.runtime_options).clone() });
        Self { runtime_options, ..self }
    }

    /// Returns a context for opening a version with this environment. See [`PythonSettings`].
    pub fn with_packages(self, packages: Option<&str>, forbids_fallback: bool) -> Self {
        let mut options = (*self.runtime_options).clone();
        if let Some(python) = &mut options.python {
            python.packages = packages.map(str::to_owned);
            python.forbids_fallback = forbids_fallback;
        }
        Self { runtime_options: Arc::new(options), ..self }
    }

    pub fn with_output_forms(self, forms: OutputForms) -> Self {
        let mut options = (*self.runtime_options).clone();
        if let Some(python) = &mut options.python {
            python.output_forms = forms;
        }
        Self { runtime_options: Arc::new(options), ..self }
    }

    /// Returns a context whose Python processes get these variables.
    pub fn with_env(self, env: ModelEnv) -> Self {
        let mut options = (*self.runtime_options).clone();
        if let Some(python) = &mut options.python {
            python.env = env;
        }
        Self { runtime_options: Arc::new(options), ..self }
    }

    /// Returns a context for further sessions of the model that `first` has opened, and of no other. A Python model
    /// is then not exported and checked again: they share its compiled form, or stay in Python.
    pub fn for_same_model(&self, first: &ModelSession) -> Self {
        Self { compilation: first.compilation().map(Arc::new), ..self.clone() }
    }

    pub(super) fn for_pickles(self, pickles: PicklesInChain) -> Self {
        Self { in_chain: Some(Arc::new(pickles)), ..self }
    }

    /// Returns a context for a step of a chain that is not pickled. An ONNX file may have external data here, because
    /// that data is in the version's own folder.
    pub(super) fn for_step(self, text_options: Arc<StepOptions>) -> Self {
        let runtime_options =
            Arc::new(EngineOptions { has_external_data: true, ..(*self.runtime_options).clone() });
        Self { runtime_options, compilation: None, text_options: Some(text_options), ..self }
    }

    pub(super) fn with_engine_plan(&self, plan: &Arc<EnginePlan>) -> Self {
        Self { engine_plan: Some(Arc::clone(plan)), ..self.clone() }
    }

    pub(super) fn engine_cache(&self) -> Option<&Path> {
        self.runtime_options.engine_cache.as_deref()
    }

    pub(super) fn with_gpu_options(&self, options: GpuOptions) -> Self {
        Self { gpu_options: Some(Arc::new(options)), ..self.clone() }
    }

    /// The compiled form (plan) of this context's Python model, if it has one. See [`Self::for_same_model`].
    pub(crate) fn plan_file(&self) -> Option<&[u8]> {
        self.compilation.as_ref()?.compiled.as_ref()?.plan_file()
    }

    /// The signature of the registered version that is being opened. An engine must then declare exactly these
    /// inputs and outputs, and must not refuse anything that an earlier release accepted.
    pub(crate) fn registered(&self) -> Option<&Signature> {
        self.runtime_options.registered.as_deref()
    }

    /// Returns a context for inspecting a push to a cluster whose lowest feature level is `lowest`.
    pub fn for_cluster_at(self, lowest: FeatureLevel) -> Self {
        Self { lowest_level: lowest, gives_advice: true, ..self }
    }

    /// Returns the engine that runs the model here. Blocking.
    pub fn kind_of(&self, path: &Path) -> Result<ModelKind, BundleError> {
        ModelKind::running(path, self.registered())
    }

    /// Installs or checks the packages of a Python model, without running its code. Other models need nothing. Blocking.
    pub fn prepare_packages(&self, path: &Path) -> Result<(), Reason> {
        if !self.kind_of(path).is_ok_and(ModelKind::needs_python) {
            return Ok(());
        }
        // A process that is asked for an export sets up its packages, and then waits before it loads the model.
        // Dropping it at that point ends it without running the model's code.
        StartingProcess::begin(
            self,
            path,
            &SessionOptions::INSPECTION,
            ExportInstructions { exports_plan: true, ..ExportInstructions::default() },
        )
        .map(drop)
        .map_err(OpenError::into_reason)
    }

    /// Devices for sessions, in order of preference.
    pub fn devices(&self) -> &[Device] {
        &self.runtime_options.devices
    }

    /// Devices for models of this kind, in order of preference.
    pub fn devices_for(&self, kind: ModelKind) -> &[Device] {
        match (kind, self.python()) {
            (ModelKind::Python, Some(python)) => &python.devices,
            (ModelKind::Trees | ModelKind::Remote, _) => &[Device::Cpu],
            _ => self.devices(),
        }
    }

    /// Whether the model should run on the CPU although a GPU is available. That is so for an ONNX tree ensemble
    /// without GPU options, because CUDA has no kernels for trees. Blocking.
    pub fn prefers_cpu(&self, path: &Path) -> bool {
        self.devices().contains(&Device::Cpu)
            && self.devices().iter().any(|device| device.is_gpu())
            && matches!(ModelKind::new(path), Ok(ModelKind::Onnx))
            && GpuOptions::read(path).is_ok_and(|options| options.is_empty())
            && has_operator(path, ENSEMBLE)
    }

    /// The GPUs that ONNX Runtime or Python models use.
    pub fn gpu_numbers(&self) -> BTreeSet<u32> {
        let all = self.devices().iter().chain(self.devices_for(ModelKind::Python));
        all.filter_map(|device| device.gpu_number()).collect()
    }

    pub(super) fn cuda_tf32(&self) -> bool {
        self.runtime_options.cuda_tf32
    }

    pub(crate) fn custom_op_libraries(&self) -> &[PathBuf] {
        &self.runtime_options.custom_op_libraries
    }

    pub(crate) fn tries_own_code(&self) -> bool {
        self.runtime_options.tries_own_code
    }

    pub(crate) fn has_external_data(&self) -> bool {
        self.runtime_options.has_external_data
    }

    /// Returns the version of the library, and its path.
    pub fn describe(&self) -> (String, PathBuf) {
        (self.loaded.version.clone(), self.loaded.path.clone())
    }

    /// Loads a model from its file or folder, and reads its signature. Runs rows alone and together, so that
    /// `batchable` reflects what the trial has shown or the `settings` ask for, and not only what the model declares.
    /// For a Python model that is not enough: see [`super::batching::declared_batching`]. Then runs the golden samples
    /// of the folder. Blocking; a trial ends after 10 seconds, a sample after 30.
    pub fn inspect(&self, path: &Path, settings: &VersionSettings) -> Result<Inspection, LoadError> {
        let (mut inspection, _) = self.inspect_and_keep(path, settings)?;
        let sent = inspection.signature.inputs.pop_if(|input| input.name == SENT_INPUT && input.optional);
        inspection.input_forms.takes_sent = sent.is_some();
        if self.lowest_level < INPUT_FORMS_SINCE {
            inspection.input_forms = InputForms::default();
        }
        Ok(inspection)
    }

    /// Inspects a model like [`Self::inspect`], and also returns the session.
    pub(super) fn inspect_and_keep(
        &self,
        path: &Path,
        settings: &VersionSettings,
    ) -> Result<(Inspection, ModelSession), LoadError> {
        match catch_unwind(AssertUnwindSafe(|| signature::read(self, path, settings))) {
            Ok(result) => result,
            Err(panic) => {
                Err(LoadError::Invalid(format!("the model cannot be read: {}", panic_text(panic.as_ref()))))
            }
        }
    }

    /// How Python models run here; `None` if none may.
    pub fn python(&self) -> Option<&PythonSettings> {
        self.runtime_options.python.as_ref()
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.loaded.environment
    }
}

fn load_once(candidates: impl FnOnce() -> Candidates) -> Result<EngineContext, RuntimeNotFound> {
    let mut loaded = LOADED.lock();
    if let Some(runtime) = loaded.as_ref() {
        return Ok(runtime.clone());
    }
    let runtime = load_first(candidates())?;
    *loaded = Some(runtime.clone());
    Ok(runtime)
}

fn load_first(candidates: Candidates) -> Result<EngineContext, RuntimeNotFound> {
    let mut reason = String::new();
    for path in candidates.found {
        match load(&path) {
            Ok(runtime) => return Ok(runtime),
            Err(cause) if reason.is_empty() => {
                reason = format!(". {} was found, but: {cause}", path.display())
            }
            Err(_) => {}
        }
    }
    Err(RuntimeNotFound { looked_at: candidates.looked_at, reason })
}

/// The binding panics if a file has the right name and the wrong content, so a panic becomes an error.
fn load(path: &Path) -> Result<EngineContext, String> {
    let environment = catch_unwind(|| -> Result<Environment, String> {
        let builder = ort::init_from(path).map_err(|error| error.to_string())?;
        builder
            .with_name("starling")
            .with_telemetry(false)
            .build()
            .map_err(|error| format!("its environment cannot be made: {error}"))
    })
    .map_err(|panic| panic_text(panic.as_ref()))??;

    environment.set_log_level(LogLevel::Warning);
    let version = version_of(path);
    tracing::info!(path = %path.display(), version, "loaded ONNX Runtime");

    let loaded = Arc::new(Loaded { environment, path: path.to_owned(), version });
    Ok(EngineContext {
        loaded,
        runtime_options: Arc::default(),
        log: Arc::default(),
        texts_cut: None,
        processes: ProcessGroups::default(),
        compilation: None,
        lowest_level: FEATURE_LEVEL_SUPPORTED,
        gives_advice: false,
        gpu_options: None,
        run_rows: None,
        response_bytes_max: u64::MAX,
        engine_plan: None,
        remote_services: Arc::default(),
        model: None,
        in_chain: None,
        text_options: None,
    })
}

/// Reads the version from the names of the library's symbols, such as `VERS_1.32.0`, which are near the
/// beginning of the file. The C interface of the library has the version as well, but the binding does not
/// offer it.
fn version_of(path: &Path) -> String {
    const MARK: &[u8] = b"VERS_";
    const SEARCHED_BYTES: u64 = 1 << 20;
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(SEARCHED_BYTES).read_to_end(&mut head));
    let marked = head.windows(MARK.len()).position(|window| window == MARK);
    let (Ok(_), Some(position)) = (read, marked) else { return "unknown".to_owned() };
    let digits =
        head[position + MARK.len()..].iter().take_while(|byte| byte.is_ascii_digit() || **byte == b'.');
    digits.map(|byte| char::from(*byte)).collect()
}

pub fn panic_text(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        return (*text).to_owned();
    }
    panic.downcast_ref::<String>().cloned().unwrap_or_else(|| "an unknown panic".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::runtime;

    #[test]
    fn the_runtime_reports_its_version_and_path() {
        let (version, path) = runtime().describe();
        assert!(version.starts_with("1."), "{version}");
        assert!(path.is_file(), "{}", path.display());
    }

    #[test]
    fn the_version_is_read_whatever_the_file_is_called() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("libonnxruntime.so");
        assert_eq!(version_of(&path), "unknown");
        std::fs::write(&path, b"\x7fELF\0libc.so\0VERS_1.32.0\0OrtGetApiBase\0").unwrap();
        assert_eq!(version_of(&path), "1.32.0");
        std::fs::write(&path, b"\x7fELF\0libc.so\0").unwrap();
        assert_eq!(version_of(&path), "unknown");
    }

    #[test]
    fn a_library_that_is_something_else_gives_its_reason() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("libonnxruntime.so");
        std::fs::write(&path, b"no library").unwrap();
        let candidates =
            Candidates { looked_at: vec!["here".to_owned(), "there".to_owned()], found: vec![path.clone()] };
        let error = load_first(candidates).err().expect("must not load").to_string();
        assert!(error.contains("looked at: here, there. Set ORT_DYLIB_PATH"), "{error}");
        assert!(error.contains(&format!(". {} was found, but:", path.display())), "{error}");
    }

    #[test]
    fn a_search_that_finds_nothing_lists_only_the_locations() {
        let candidates = Candidates { looked_at: vec!["here".to_owned()], found: vec![] };
        let error = load_first(candidates).err().expect("must not load").to_string();
        assert_eq!(
            error,
            "ONNX Runtime was not found; looked at: here. Set ORT_DYLIB_PATH to libonnxruntime.so, or `pip install onnxruntime`"
        );
    }
}
