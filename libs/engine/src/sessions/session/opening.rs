//! Chooses the engine for a model's files, and opens a session in it.

use std::path::Path;
use std::sync::Arc;

use starling_domain::{FeatureLevel, Signature};
use starling_trees::TreeError;

use super::{Compilation, Engine, MappedOutputs, ModelSession};
use crate::bundle::ModelKind;
use crate::chain::ChainSession;
use crate::devices::Device;
use crate::gpu::gpu_context::GpuContext;
use crate::gpu::gpu_options::GpuOptions;
use crate::gpu::tensorrt::EnginePlan;
use crate::native::compiled::{self, OpenedEngine};
use crate::native::{self, TreeSession};
use crate::onnx::onnx_session::{OnnxSession, without_path};
use crate::onnx::output_kind::OutputKind;
use crate::outputs::output_map::{self, OutputMap};
use crate::python::PythonSession;
use crate::remote::{DeclaredInputs, RemoteSession};
use crate::sessions::session_options::SessionOptions;
use crate::tensor::scores;
use crate::text::TextSession;
use crate::{EngineContext, LoadError, json_outputs};

/// Feature level from which the option `outputs` may map a further score. Older nodes could not load such a version.
const MAPPED_SCORES_SINCE: FeatureLevel = FeatureLevel::new(21);

impl ModelSession {
    /// Loads a model from its file or folder. Blocking. Errors are the engine's own reasons, without the
    /// path.
    pub fn open(runtime: &EngineContext, path: &Path, options: &SessionOptions) -> Result<Self, LoadError> {
        crate::mlserver::check_new_class(runtime, path)?;
        let listed = json_outputs::to_check(runtime, path)?;
        let session = Self::open_mapped(runtime, path, options)?;
        let map = session.mapped.as_ref().map(|mapped| &mapped.map);
        json_outputs::check(&listed, session.own_json_outputs(), &session.own_signature().outputs, map)?;
        Ok(session)
    }

    fn open_mapped(
        runtime: &EngineContext,
        path: &Path,
        options: &SessionOptions,
    ) -> Result<Self, LoadError> {
        let map = OutputMap::new(path, runtime.registered())?;
        let is_remote = matches!(ModelKind::new(path), Ok(ModelKind::Remote));
        if !is_remote && runtime.registered().is_none() && !DeclaredInputs::new(path)?.is_empty() {
            return Err("the option inputs is only for a remote version".to_owned().into());
        }

        if is_remote {
            native::check_requested_engine(path, ModelKind::Remote)?;
            let session = RemoteSession::open(runtime, path, map)?;
            let engine_note = Some(session.engine_name());
            return Ok(Self {
                engine: Engine::Remote(session),
                engine_note,
                gpu: None,
                mapped: None,
                first_run: Arc::default(),
            });
        }

        let Some(map) = map else { return Self::open_engine(runtime, path, options) };

        let engine_runtime = match runtime.registered() {
            Some(registered) => runtime
                .clone()
                .with_registered(Arc::new(output_map::for_engine(path, registered).into_owned())),
            None => runtime.clone(),
        };
        let session = Self::open_engine(&engine_runtime, path, options)?;

        let own = if map.may_name_classes() { session.classes(path)? } else { Vec::new() };
        let mut sources = session.declared().outputs.clone();
        let own_count = sources.len();
        sources.extend(scores::specs(&session.input_rules()));
        let map = map.resolve(|name| sources.iter().any(|spec| spec.name == name), &own)?;

        let (indexes, outputs) = map.specs(&sources)?;
        let is_mapped =
            |name: &&str| indexes.iter().any(|index| *index >= own_count && sources[*index].name == *name);
        let scores = Vec::from_iter(scores::SCORES.into_iter().filter(is_mapped));
        if let Some(name) = scores.first()
            && runtime.registered().is_none()
            && runtime.lowest_level < MAPPED_SCORES_SINCE
        {
            return Err(format!("outputs: mapping '{name}' needs all nodes to be upgraded").into());
        }

        let kind_at =
            |index: &usize| session.output_kinds().get(*index).copied().unwrap_or(OutputKind::Tensor);
        let kinds = indexes.iter().map(kind_at).collect();
        let declared = Signature { outputs, ..session.declared().clone() };
        Ok(Self {
            mapped: Some(Arc::new(MappedOutputs { map, indexes, scores, declared, kinds })),
            ..session
        })
    }

    /// Falls back to CUDA on the GPU with this number, unless the version needs TensorRT.
    fn open_with_tensorrt(
        runtime: &EngineContext,
        path: &Path,
        options: &SessionOptions,
        gpu_options: &GpuOptions,
        number: u32,
        plan: Result<EnginePlan, String>,
    ) -> Result<Self, LoadError> {
        match plan.and_then(|plan| OnnxSession::with_engine(runtime, path, options, plan)) {
            Ok(session) => {
                let gpu = Some(Box::new(GpuContext { runtime: runtime.clone(), device: options.device }));
                Ok(Self {
                    engine: Engine::Onnx(session),
                    engine_note: None,
                    gpu,
                    mapped: None,
                    first_run: Arc::default(),
                })
            }
            Err(reason) if gpu_options.needs_tensorrt() => Err(reason.into()),
            Err(reason) => {
                let on_cuda = SessionOptions { device: Device::Cuda(number), ..*options };
                let engine_note = Some(format!("CUDA and not TensorRT, because {reason}"));
                Ok(Self { engine_note, ..Self::open_engine(runtime, path, &on_cuda)? })
            }
        }
    }

    fn open_engine(
        runtime: &EngineContext,
        path: &Path,
        options: &SessionOptions,
    ) -> Result<Self, LoadError> {
        let gpu_options =
            if options.device.is_gpu() { GpuOptions::read(path)? } else { GpuOptions::default() };
        gpu_options.allows(options.device)?;
        let kind = ModelKind::new(path).map_err(|error| without_path(&error.to_string(), path))?;
        if runtime.registered().is_none() {
            native::check_requested_engine(path, if kind.needs_python() { ModelKind::Python } else { kind })?;
        }
        Self::open_kind(runtime, path, kind, options, &gpu_options)
    }

    /// Opens the files with this engine, whatever else they look like. Blocking.
    pub(crate) fn open_kind(
        runtime: &EngineContext,
        path: &Path,
        kind: ModelKind,
        options: &SessionOptions,
        gpu_options: &GpuOptions,
    ) -> Result<Self, LoadError> {
        if let Some(compilation) = runtime.compilation.as_deref()
            && !kind.is_chain()
        {
            return Self::open_like(runtime, path, options, compilation);
        }

        // `GpuContext` probes the GPU without the version's memory limit. A chain creates such contexts for its steps,
        // so it needs the runtime as it is before the GPU options are applied.
        let unlimited_runtime = runtime;
        let runtime = &runtime.with_gpu_options(gpu_options.clone());
        if let (Device::TensorRt(number), Some(rows), Some(signature), ModelKind::Onnx | ModelKind::Text) =
            (options.device, runtime.run_rows, runtime.registered(), kind)
        {
            let plan = match kind {
                ModelKind::Onnx => EnginePlan::new(runtime, path, signature, gpu_options, rows),
                _ => Err("the length of texts varies".to_owned()),
            };
            return Self::open_with_tensorrt(runtime, path, options, gpu_options, number, plan);
        }

        match kind {
            ModelKind::Chain { .. } => {
                let chain = ChainSession::open(unlimited_runtime, path, options, gpu_options)?;
                let note = chain.engine_note();
                Ok(Self::from_engine(Engine::Chain(Box::new(chain)), Some(note)))
            }
            ModelKind::Remote => Self::open(runtime, path, options),
            ModelKind::Text => {
                let engine = Engine::Text(TextSession::open(runtime, path, options)?);
                Ok(Self::from_engine(engine, None).on_device(unlimited_runtime, options.device))
            }
            ModelKind::Onnx => {
                let mut session = OnnxSession::open(runtime, path, options)?;
                let is_on_cpu = options.device == Device::Cpu;
                let trees =
                    is_on_cpu.then(|| native::onnx::try_native_session(&mut session, path, options.threads));

                Ok(match trees.flatten().transpose() {
                    Ok(Some(trees)) => Self::from_trees(&trees),
                    other => {
                        let note = other.err().map(|reason| explain_fallback("ONNX Runtime", reason));
                        Self::from_engine(Engine::Onnx(session), note)
                            .on_device(unlimited_runtime, options.device)
                    }
                })
            }
            ModelKind::Trees => {
                let session = TreeSession::new(native::open_compiled(path)?, options.threads);
                session.check_level(runtime.lowest_level)?;
                Ok(Self::from_trees(&session))
            }
            ModelKind::Python => Self::open_python(runtime, path, options),
        }
    }

    /// Opens a further session with the engine that the model's first session has chosen.
    fn open_like(
        runtime: &EngineContext,
        path: &Path,
        options: &SessionOptions,
        compilation: &Compilation,
    ) -> Result<Self, LoadError> {
        let Compilation { compiled, has_native_calls, engine_note } = compilation;
        let engine = match compiled {
            Some(session) => Engine::Trees(session.with_threads(options.threads)),
            None if *has_native_calls => {
                let (session, reason) =
                    native::calls::open(runtime, path, options, None).map_err(LoadError::Code)?;
                if let Some(reason) = reason {
                    tracing::warn!("a further process of a model has no native calls, because {reason}");
                }
                Engine::Python(Box::new(session))
            }
            None => {
                let session = PythonSession::open(runtime, path, options);
                Engine::Python(Box::new(session.map_err(LoadError::Code)?))
            }
        };
        Ok(Self::from_engine(engine, engine_note.clone()))
    }

    /// Opens a Python model, in the native engine if possible.
    fn open_python(
        runtime: &EngineContext,
        path: &Path,
        options: &SessionOptions,
    ) -> Result<Self, LoadError> {
        let booster = native::open_booster(path, runtime.registered());
        let fallback_note = match booster.transpose() {
            Ok(Some(model)) => return Ok(Self::from_trees(&TreeSession::new(model, options.threads))),
            Err(TreeError::Invalid(reason)) => return Err(reason.into()),
            other => other.err().map(|reason| explain_fallback("Python", reason)),
        };
        let with_note = |text: String| match &fallback_note {
            Some(note) => format!("{text} (it needs {note})"),
            None => text,
        };
        let opened = compiled::open(runtime, path, options);
        Ok(match opened.map_err(|reason| LoadError::Code(reason.map(with_note)))? {
            OpenedEngine::Native(session) => Self::from_trees(&session),
            OpenedEngine::Python(session, reason) => {
                let note = reason.map(|reason| explain_fallback("Python", TreeError::Unsupported(reason)));
                let suffix = session.native_calls.note() + &session.description.trained_note();
                let note = note.or_else(|| (!suffix.is_empty()).then(|| "Python".to_owned()));
                Self::from_engine(Engine::Python(session), note.map(|note| note + &suffix))
            }
        })
    }

    fn from_engine(engine: Engine, engine_note: Option<String>) -> Self {
        Self { engine, engine_note, gpu: None, mapped: None, first_run: Arc::default() }
    }

    fn from_trees(session: &TreeSession) -> Self {
        Self::from_engine(Engine::Trees(session.clone()), Some(session.engine_name()))
    }

    fn on_device(self, runtime: &EngineContext, device: Device) -> Self {
        let gpu = device.is_gpu().then(|| Box::new(GpuContext { runtime: runtime.clone(), device }));
        Self { gpu, ..self }
    }
}

fn explain_fallback(engine: &str, reason: TreeError) -> String {
    format!("{engine} and not the native engine, because {reason}")
}
