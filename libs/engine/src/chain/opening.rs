//! Opens the parts of a chain in their order, and refuses those that do not fit together.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::Signature;
use starling_domain::models::TensorSpec;
use starling_strings::list_first;

use super::link::{Link, LinkError};
use super::{ChainSession, OpenPart, PicklesInChain, in_step, pickles};
use crate::bundle::{BundleError, ChainPart, ModelKind, chain_parts};
use crate::devices::Device;
use crate::gpu::gpu_options::GpuOptions;
use crate::native::onnx::ENSEMBLE;
use crate::onnx::onnx_messages::has_operator;
use crate::onnx::onnx_session::without_path;
use crate::runs::run_error::RunError;
use crate::runs::time_limit::with_time_limit;
use crate::sessions::session::{ModelSession, RunOutput};
use crate::sessions::session_options::SessionOptions;
use crate::tensor::check::CheckedRequest;
use crate::text::StepOptions;
use crate::{EngineContext, LoadError};

const SYNTHETIC_ROWS: usize = 2;
const TRIAL_TIME_MAX: Duration = Duration::from_mins(2);

impl ChainSession {
    /// Blocking.
    pub(crate) fn open(
        runtime: &EngineContext,
        path: &Path,
        options: &SessionOptions,
        gpu_options: &GpuOptions,
    ) -> Result<Self, LoadError> {
        let invalid = |error: BundleError| LoadError::Invalid(without_path(&error.to_string(), path));
        let parts = chain_parts(path).map_err(invalid)?;
        let text_options = Arc::new(StepOptions::read(path));
        let is_being_pushed = runtime.registered().is_none();
        if is_being_pushed {
            check_on_push(path, &parts, &text_options)?;
        }

        let mut files = BTreeSet::new();
        for part in &parts {
            files.extend(part.files().map_err(|error| name_step(part, invalid(error)))?);
        }

        let mut chain = Self {
            parts: Vec::new(),
            declared: Signature { inputs: Vec::new(), outputs: Vec::new(), batchable: true, matrix: None },
            file_bytes: files
                .iter()
                .filter_map(|file| file.metadata().ok())
                .map(|metadata| metadata.len())
                .sum(),
            scores: Vec::new(),
            request_id: String::new(),
            latest: 0,
        };

        let count = parts.len();
        for (index, part) in parts.into_iter().enumerate() {
            let is_last = index + 1 == count;
            let runtime = with_registered_io(runtime, index == 0, is_last);
            let runtime = if part.is_pickles() {
                // Pickles that follow other parts get their example input by running those parts.
                let sample = (index > 0).then(|| pickles::sample(&mut chain, &part, is_last)).transpose()?;
                runtime.for_pickles(PicklesInChain { sample, is_last })
            } else {
                runtime.for_step(Arc::clone(&text_options))
            };
            let options = SessionOptions { device: device_of(&part, options.device), ..*options };
            let session = ModelSession::open_kind(&runtime, &part.path, part.kind, &options, gpu_options);
            let session = session.map_err(|error| name_step(&part, error))?;
            chain.append(part, session, is_being_pushed)?;
        }

        if chain.parts.is_empty() { Err("it has no steps any more".to_owned().into()) } else { Ok(chain) }
    }

    fn append(
        &mut self,
        part: ChainPart,
        session: ModelSession,
        is_being_pushed: bool,
    ) -> Result<(), LoadError> {
        let signature = session.declared();
        if !session.takes_any_number_of_rows() {
            let reason = format!(
                "it takes {}, and a step must take any number of rows; export it with a dynamic first axis",
                describe(&signature.inputs)
            );
            return Err(name_step(&part, reason.into()));
        }
        let mut link = Link::default();
        if self.parts.is_empty() {
            self.declared.inputs.clone_from(&signature.inputs);
        } else {
            let bound = self.link_to(&part, signature, is_being_pushed);
            link = bound.map_err(|error| self.mismatch(&part, &describe(&signature.inputs), &error))?;
        }
        self.declared.outputs.clone_from(&signature.outputs);
        self.declared.batchable &= signature.batchable;
        self.parts.push(OpenPart { part, session, link });
        Ok(())
    }

    fn link_to(
        &mut self,
        part: &ChainPart,
        signature: &Signature,
        is_being_pushed: bool,
    ) -> Result<Link, LinkError> {
        let link = Link::new(&self.declared.outputs, self.last().part.output.as_deref(), &signature.inputs)?;
        // Test the link on synthetic rows. If that run fails, skip the test: a valid model may refuse such rows.
        if is_being_pushed && let Ok(output) = self.try_rows(None) {
            link.request(&output.columns, &part.name, signature)?;
        }
        Ok(link)
    }

    /// Runs these rows, or synthetic ones, through the parts that are open so far.
    pub(super) fn try_rows(&mut self, rows: Option<CheckedRequest>) -> Result<RunOutput, RunError> {
        match rows {
            Some(rows) => self.fill(&[Arc::new(rows)]),
            None => self.fill_with_samples(0..SYNTHETIC_ROWS),
        }
        with_time_limit(TRIAL_TIME_MAX, |stop| self.run(stop))
            .unwrap_or_else(|| Err(RunError::Failed("no run can be started".into())))
    }

    /// The error for a part `next` that cannot take the chain's outputs so far. `inputs` describes what it takes.
    pub(super) fn mismatch(&self, next: &ChainPart, inputs: &str, error: &LinkError) -> LoadError {
        let reason = format!(
            "it takes {inputs}, and step '{}' gives {}: {error}",
            self.last().part.name,
            describe(&self.declared.outputs)
        );
        name_step(next, reason.into())
    }
}

/// Checks that apply only to a version that is being pushed, so that stored versions keep loading.
fn check_on_push(path: &Path, parts: &[ChainPart], text_options: &StepOptions) -> Result<(), LoadError> {
    let problem = if pickles::has_training_predictions(path)
        && !parts.last().is_some_and(ChainPart::is_pickles)
    {
        "training predictions are compared only if the last step is a pickle; give these steps golden samples, by --golden".to_owned()
    } else if let Some(name) = text_options.first_name()
        && parts.iter().all(|part| part.kind != ModelKind::Text)
    {
        format!("the option {name} is for a text model, and no step is one")
    } else {
        return Ok(());
    };
    Err(problem.into())
}

/// Returns the context for one part. Of a stored version's registered signature, only the first part gets the inputs,
/// and only the last gets the outputs.
fn with_registered_io(runtime: &EngineContext, is_first: bool, is_last: bool) -> EngineContext {
    let Some(mut signature) = runtime.registered().cloned() else { return runtime.clone() };
    if !is_first {
        signature.inputs.clear();
        signature.matrix = None;
    }
    if !is_last {
        signature.outputs.clear();
    }
    runtime.clone().with_registered(Arc::new(signature))
}

/// Chooses a part's device. On a GPU, networks use CUDA, because TensorRT's profile would need registered shapes.
/// Trees use the CPU, because CUDA has no kernels for them. Blocking.
fn device_of(part: &ChainPart, version_device: Device) -> Device {
    let is_network = match part.kind {
        ModelKind::Onnx => !has_operator(&part.path, ENSEMBLE),
        kind => kind == ModelKind::Text,
    };
    match version_device.gpu_number() {
        Some(number) if is_network => Device::Cuda(number),
        _ => Device::Cpu,
    }
}

fn name_step(part: &ChainPart, error: LoadError) -> LoadError {
    match error {
        LoadError::Code(reason) => LoadError::Code(in_step(part, reason)),
        other => LoadError::Invalid(in_step(part, other.to_string().into()).to_string()),
    }
}

pub(super) fn describe(tensors: &[TensorSpec]) -> String {
    const LISTED_MAX: usize = 8;
    let describe =
        |spec: &TensorSpec| format!("'{}' ({} {:?})", spec.name, spec.data_type.name(), spec.shape);
    list_first(tensors.iter().map(describe), LISTED_MAX)
}
