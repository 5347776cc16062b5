//! Inspects a model: reads the signature that its file declares, and completes it with trial runs, which show the
//! output shapes and whether rows can be batched.

use std::path::Path;

use ort::session::{OverridableInitializer, Session};
use ort::value::{Outlet, ValueType};
use starling_domain::Signature;
use starling_domain::models::{DeviceKind, InputForms, OutputClasses, TensorSpec, VersionSettings};

use super::batching::declared_batching;
use super::batching::row_influence::RowInfluence;
use super::bundle::ModelKind;
use super::devices::{self, Device};
use super::gpu::gpu_options::{GpuOptions, WITHOUT_EFFECT};
use super::named_columns::naming::{self, ColumnNaming};
use super::onnx::category_rows;
use super::onnx::onnx_messages::graph_of;
use super::onnx::output_kind::OutputKind;
use super::tensor::data_type::from_runtime;
use super::{golden, native, unused_settings};
use crate::bundle::PythonModelFormat;
use crate::remote::RemoteLink;
use crate::runs::trial::{self, TrialResult};
use crate::sessions::session::ModelSession;
use crate::sessions::session_options::SessionOptions;
use crate::{EngineContext, LoadError, Notes};

/// If a model has more inputs with defaults than this, they are its weights.
const DEFAULT_INPUTS_MAX: usize = 64;
/// ONNX Runtime's error if none of a session's providers implements an operator.
const NO_KERNEL: &str = "Could not find an implementation";

#[derive(Debug, Clone, PartialEq)]
pub struct Inspection {
    pub signature: Signature,
    /// Warnings for the user, such as why batching is off or unconfirmed, and which settings have no effect.
    pub notice: Option<String>,
    /// See [`Notes::speed_note`].
    pub speed_note: Option<String>,
    /// The memory of the model's process; `None` if it runs in the node.
    pub process_bytes: Option<u64>,
    /// The memory of the model in the native engine; `None` if another engine runs it.
    pub native_bytes: Option<u64>,
    /// The packages that were installed for the model, with one `name==version` on each line.
    pub packages: Option<String>,
    pub is_remote: bool,
    /// See [`starling_domain::Version::is_detector`].
    pub is_detector: bool,
    /// See [`crate::remote::contract`].
    pub contract: Option<String>,
    /// See [`starling_domain::Version::json_outputs`].
    pub json_outputs: Vec<String>,
    /// The order that `--columns` states for a model with separate inputs.
    pub stated_order: Vec<String>,
    pub input_forms: InputForms,
    /// The classes of the outputs, and also the width of each matrix that names no classes.
    pub classes: Vec<OutputClasses>,
}

fn check_remote(link: &RemoteLink, path: &Path, settings: &VersionSettings) -> Result<(), String> {
    if naming::option(path)?.is_some() {
        return Err(
            "columns (--columns): the service or the sample names the inputs of a remote version".to_owned()
        );
    }
    match (settings.max_batch, settings.max_queue_delay_micros) {
        (0 | 1, 0) => Ok(()),
        (0 | 1, _) => Err("maxQueueDelay needs a maxBatch for a remote version".to_owned()),
        _ => link.check_repeatable().map_err(|reason| format!("maxBatch: {reason}")),
    }
}

/// Loads the model from its file or folder, reads the declaration, completes it by trials, and runs its
/// golden samples. Returns the session as well.
pub(crate) fn read(
    runtime: &EngineContext,
    path: &Path,
    settings: &VersionSettings,
) -> Result<(Inspection, ModelSession), LoadError> {
    if runtime.registered().is_none() {
        check_gpu_options(runtime, path, settings)?;
    }
    let (options, mut session) = open_to_inspect(runtime, path, settings)?;
    native::check_required(runtime, path, &session)?;

    if let Some(link) = session.remote()
        && runtime.registered().is_none()
    {
        check_remote(link, path, settings)?;
    }

    if session.is_fully_declared() {
        return Ok((inspect_declared(runtime, path, settings, &mut session)?, session));
    }

    let ColumnNaming { matrix, notice: unused_names, order: stated_order } = match runtime.registered() {
        Some(registered) => ColumnNaming { matrix: registered.matrix.clone(), ..ColumnNaming::default() },
        None => naming::option(path)
            .and_then(|option| naming::find(session.declared(), option, &session.feature_names()))?,
    };
    let declared = Signature { matrix, ..session.declared().clone() };
    let finding = match runtime.registered() {
        Some(registered) if session.runs_only_for_requests(&declared, settings) => {
            finding_of_push(registered)
        }
        _ => run_trials(runtime, path, &declared, &mut session),
    };
    let needs_python = ModelKind::new(path).is_ok_and(ModelKind::needs_python);

    if session.loss().is_some() {
        // The trial took too long, and has ended the process.
        session = ModelSession::open(&runtime.for_same_model(&session), path, &options)?;
    }

    let mut signature = with_trial_shapes(declared, session.output_kinds(), &finding);
    let mut notices = vec![unused_settings::notice(settings, signature.batchable), unused_names];
    let mut notes = session.notes().clone();
    notices.extend(notes.faults.iter().cloned().map(Some));
    notices.push(memory_notice(&session, settings, needs_python).map(str::to_owned));

    if signature.batchable {
        signature.batchable = decide_batching(&session, path, settings, &finding, &mut notices, &mut notes);
    }

    golden::try_on(runtime, &mut session, &signature, path)?;
    if runtime.registered().is_none() {
        notices.extend(check_pushed(&session, path, settings, &signature, needs_python)?);
    }

    let notices: Vec<String> = notices.into_iter().flatten().collect();
    let notice = (!notices.is_empty()).then(|| notices.join("; "));

    // A compiled file names the packages of the machine that compiled it, and needs none.
    let packages = if needs_python { session.environment().map(str::to_owned) } else { None };
    let inspection = Inspection {
        signature: signature.listed().into_owned(),
        notice,
        speed_note: notes.speed_note(),
        process_bytes: session.process_bytes(),
        native_bytes: session.native_bytes(),
        packages,
        is_remote: false,
        is_detector: session.is_detector(),
        contract: None,
        json_outputs: session.json_outputs(),
        stated_order,
        input_forms: InputForms { times: session.input_rules().zones, takes_sent: false },
        classes: classes_of(runtime, &session, path)?,
    };
    Ok((inspection, session))
}

/// Says what `maxMemory` does not limit, if it is set for a model without a process.
fn memory_notice(
    session: &ModelSession,
    settings: &VersionSettings,
    needs_python: bool,
) -> Option<&'static str> {
    if settings.max_memory_bytes.is_none() || session.has_process() {
        return None;
    }
    let is_loaded_by_python = needs_python && session.compilation().is_some();
    Some(if is_loaded_by_python {
        "maxMemory limits only the Python process that loads the model for the native engine"
    } else {
        "maxMemory has no effect, because the native engine starts no process"
    })
}

/// Returns whether rows are batched. Rows that are declared independent are trusted, unless the trial clearly refutes
/// that.
fn decide_batching(
    session: &ModelSession,
    path: &Path,
    settings: &VersionSettings,
    finding: &TrialResult,
    notices: &mut Vec<Option<String>>,
    notes: &mut Notes,
) -> bool {
    let is_refuted = finding.influence == RowInfluence::Gross;
    let is_trusted = session.has_independent_rows() && !is_refuted;
    let influence = if is_trusted { RowInfluence::Absent } else { finding.influence };
    let (batchable, notice) = influence.batching_verdict(settings);
    if !is_refuted && declared_batching::notice(session.may_mix_rows(), settings).is_some() {
        let is_code = matches!(PythonModelFormat::new(path), Ok(Some(PythonModelFormat::Code)));
        notes.speed.push(declared_batching::advice(is_code, session.is_stateless_process()).to_owned());
    } else if declared_batching::declared_rows(settings).is_some_and(|rows| rows > 1) {
        notices.push(notice);
    } else if !is_refuted {
        notes.speed.extend(notice);
    }
    batchable
}

/// Runs the checks that only a push needs, and returns their notices.
fn check_pushed(
    session: &ModelSession,
    path: &Path,
    settings: &VersionSettings,
    signature: &Signature,
    needs_python: bool,
) -> Result<[Option<String>; 2], LoadError> {
    if session.is_compiled() || session.has_process() {
        native::check_native_load(path, signature)?;
    }

    let gpu_options = GpuOptions::read(path)?;
    let shapes_notice = gpu_options.check_shapes(signature, settings)?;
    let is_on_cpu = session.is_compiled() && needs_python;
    Ok([shapes_notice, (is_on_cpu && !gpu_options.is_empty()).then(|| WITHOUT_EFFECT.to_owned())])
}

/// Inspects a model whose declaration is complete without trials.
fn inspect_declared(
    runtime: &EngineContext,
    path: &Path,
    settings: &VersionSettings,
    session: &mut ModelSession,
) -> Result<Inspection, LoadError> {
    let signature = session.declared().clone();
    golden::try_on(runtime, session, &signature, path)?;
    let mut notices = Vec::from_iter(unused_settings::notice(settings, signature.batchable));
    notices.extend(session.notes().faults.iter().cloned());
    // Only a push sends the sample to a service, so no later load finds these details.
    notices.extend(session.remote().into_iter().flat_map(|_| session.notes().details.clone()));
    let notice = (!notices.is_empty()).then(|| notices.join("; "));
    Ok(Inspection {
        notice,
        speed_note: session.notes().speed_note(),
        signature,
        process_bytes: session.process_bytes(),
        native_bytes: session.native_bytes(),
        packages: session.environment().map(str::to_owned),
        is_remote: session.remote().is_some(),
        is_detector: false,
        contract: session.contract().map(str::to_owned),
        json_outputs: Vec::new(),
        stated_order: Vec::new(),
        input_forms: InputForms::default(),
        classes: classes_of(runtime, session, path)?,
    })
}

/// The result of the trials that a registered version had at its push.
fn finding_of_push(registered: &Signature) -> TrialResult {
    TrialResult {
        output_shapes: registered.outputs.iter().map(|spec| spec.shape.clone()).collect(),
        influence: if registered.batchable { RowInfluence::Absent } else { RowInfluence::Gross },
    }
}

fn run_trials(
    runtime: &EngineContext,
    path: &Path,
    declared: &Signature,
    session: &mut ModelSession,
) -> TrialResult {
    let samples = golden::rows(path, declared);
    // The trials use no large synthetic numbers if custom operators could crash the process on them, or if
    // the model brings its own example rows (`sample`), which replace the synthetic ones.
    let large_numbers_allowed = runtime.custom_op_libraries().is_empty() && session.sample().is_none();
    let mut finding = trial::run(session, &samples, large_numbers_allowed);
    if finding.influence == RowInfluence::Unknown
        && session.declared().batchable
        && session.sample().is_none()
    {
        // The trial was inconclusive. Repeat it with rows of the categories that the graph knows.
        let rows = graph_of(path).map(|graph| category_rows::rows(&graph, session.declared()));
        if let Some(rows) = rows.filter(|rows| !rows.is_empty()) {
            finding = trial::run(session, &rows, false);
        }
    }

    // `Gross` means that the rows of a batch clearly change each other's predictions. A chain is a
    // pipeline whose steps run on several engines.
    if let Some(chain) = session.chain_mut()
        && finding.influence != RowInfluence::Gross
    {
        let large_numbers_allowed = runtime.custom_op_libraries().is_empty();
        finding.influence = chain.row_influence(large_numbers_allowed);
    }

    finding
}

/// Ignores errors for a registered version, whose files may have had a key `classes` before that became an option.
fn classes_of(
    runtime: &EngineContext,
    session: &ModelSession,
    path: &Path,
) -> Result<Vec<OutputClasses>, LoadError> {
    session
        .classes(path)
        .or_else(|error| if runtime.registered().is_some() { Ok(Vec::new()) } else { Err(error) })
}

fn check_gpu_options(
    runtime: &EngineContext,
    path: &Path,
    settings: &VersionSettings,
) -> Result<(), LoadError> {
    let options = GpuOptions::read(path)?;
    if options.is_empty() {
        return Ok(());
    }
    // If the files cannot be read, opening them reports the reason.
    runtime.kind_of(path).map_or(Ok(()), |kind| options.check(kind, settings.device))
}

/// An ONNX model is inspected on the CPU, which takes no memory from the GPUs, unless it has operators for GPUs only.
fn open_to_inspect(
    runtime: &EngineContext,
    path: &Path,
    settings: &VersionSettings,
) -> Result<(SessionOptions, ModelSession), LoadError> {
    let open = |options: SessionOptions| Ok((options, ModelSession::open(runtime, path, &options)?));
    let options = inspection_options(runtime, path, settings);
    let mut error = match open(options) {
        Err(LoadError::Invalid(reason))
            if settings.device == DeviceKind::Gpu && reason.contains(NO_KERNEL) =>
        {
            LoadError::Invalid(format!(
                "{reason}; if the operator needs a GPU, push the model to a node that has one"
            ))
        }
        opened => return opened,
    };
    for device in runtime.devices().iter().copied().filter(|device| device.is_gpu()) {
        match open(SessionOptions { device, ..options }) {
            Err(on_gpu) => error = on_gpu,
            opened => return opened,
        }
    }
    Err(error)
}

/// A Python model gets the device and the memory that it will have, because its code may need them.
pub(crate) fn inspection_options(
    runtime: &EngineContext,
    path: &Path,
    settings: &VersionSettings,
) -> SessionOptions {
    match ModelKind::new(path) {
        Ok(ModelKind::Python) => {}
        Ok(ModelKind::Chain { .. }) => {
            return SessionOptions {
                max_memory_bytes: settings.max_memory_bytes,
                ..SessionOptions::INSPECTION
            };
        }
        _ => return SessionOptions::INSPECTION,
    }
    let devices =
        devices::choose(runtime.devices_for(ModelKind::Python), settings.device).unwrap_or_default();
    let allowed =
        GpuOptions::read(path).and_then(|options| options.allowed_devices(devices)).unwrap_or_default();
    let device = allowed.first().copied().unwrap_or(Device::Cpu);
    let threads = settings.threads.max(1) as usize;
    let max_memory_bytes = settings.max_memory_bytes;
    SessionOptions { device, threads, max_memory_bytes, ..SessionOptions::INSPECTION }
}

/// Returns the declaration without a trial. `batchable` says whether the declaration allows batches at all.
pub(crate) fn declared(session: &Session, kinds: &[OutputKind]) -> Result<Signature, String> {
    let inputs = session.inputs();
    let mut inputs_specs = Vec::with_capacity(inputs.len());
    for input in inputs {
        inputs_specs.push(tensor_spec(input.name(), input.dtype())?);
    }
    let mut outputs_specs = Vec::with_capacity(kinds.len());
    for (output, kind) in session.outputs().iter().zip(kinds) {
        let converted = kind.converted_spec(output.name(), output.dtype());
        outputs_specs.push(match converted {
            Some(spec) => spec,
            None => tensor_spec(output.name(), output.dtype())?,
        });
    }
    let dynamic_inputs = take_any_number_of_rows(inputs);
    // An output without axes may have an unknown rank. The trial decides.
    let dynamic_outputs = !outputs_specs.is_empty()
        && outputs_specs.iter().all(|spec| matches!(spec.shape.first(), None | Some(-1)));
    // The length of a sequence is not the number of rows.
    let sequences = kinds.iter().any(|kind| matches!(kind, OutputKind::Sequence(_)));
    inputs_specs.extend(inputs_with_defaults(session));
    Ok(Signature {
        inputs: inputs_specs,
        outputs: outputs_specs,
        batchable: dynamic_inputs && dynamic_outputs && !sequences,
        matrix: None,
    })
}

/// Whether the first axis of all inputs is one batch axis of dynamic length.
pub(crate) fn take_any_number_of_rows(inputs: &[Outlet]) -> bool {
    let is_open = |input: &Outlet| match input.dtype() {
        ValueType::Tensor { shape, .. } => shape.first().is_some_and(|length| *length < 0),
        _ => false,
    };
    !inputs.is_empty() && inputs.iter().all(is_open) && share_batch_axis(inputs)
}

/// Whether outputs are declared with one row, while the rest of the declaration allows many. Some exporters
/// of tree ensembles write this, although the model gives a prediction for each row.
pub(crate) fn declares_one_output_row(session: &ModelSession) -> bool {
    let declared = session.declared();
    let mut outputs = declared.outputs.iter().map(|spec| spec.shape.first());
    let is_sequence = |kind: &OutputKind| matches!(kind, OutputKind::Sequence(_));
    session.takes_any_number_of_rows()
        && !declared.inputs.iter().any(|spec| spec.optional)
        && !session.output_kinds().iter().any(is_sequence)
        && outputs.clone().all(|rows| matches!(rows, None | Some(-1 | 1)))
        && outputs.any(|rows| rows == Some(&1))
}

/// Returns initializers that are inputs as well, so that a request may leave them out. Older exporters list
/// every weight as an input; then none is offered.
fn inputs_with_defaults(session: &Session) -> Vec<TensorSpec> {
    let initializers = session.overridable_initializers();
    if initializers.len() > DEFAULT_INPUTS_MAX {
        return Vec::new();
    }
    let spec =
        |initializer: &OverridableInitializer| tensor_spec(initializer.name(), initializer.dtype()).ok();
    let specs = initializers.iter().filter_map(spec);
    specs.map(|spec| TensorSpec { optional: true, ..spec }).collect()
}

fn tensor_spec(name: &str, value_type: &ValueType) -> Result<TensorSpec, String> {
    let ValueType::Tensor { ty, shape, .. } = value_type else {
        return Err(format!("'{name}' is {value_type}, which cannot be served: inputs must be tensors"));
    };
    let Some(data_type) = from_runtime(*ty) else {
        return Err(format!(
            "'{name}' is a tensor of {ty}, which the Open Inference Protocol has no type for"
        ));
    };
    let shape = shape.iter().map(|length| (*length).max(-1)).collect();
    Ok(TensorSpec { name: name.to_owned(), data_type, shape, optional: false })
}

/// Whether the first axes of all inputs may be one batch. Axes with different names are not.
fn share_batch_axis(inputs: &[Outlet]) -> bool {
    let mut symbols = inputs.iter().filter_map(|input| match input.dtype() {
        ValueType::Tensor { dimension_symbols, .. } => dimension_symbols.first(),
        _ => None,
    });
    let named = symbols.by_ref().find(|symbol| !symbol.is_empty());
    named.is_none_or(|first| symbols.all(|symbol| symbol.is_empty() || symbol == first))
}

/// Adds ranks and numbers of classes, which only a run shows. Afterwards, `batchable` says whether the axes
/// allow batches.
fn with_trial_shapes(mut signature: Signature, kinds: &[OutputKind], finding: &TrialResult) -> Signature {
    let seen_shapes = finding.output_shapes.iter().zip(kinds);
    for (spec, (seen, kind)) in signature.outputs.iter_mut().zip(seen_shapes) {
        match (kind, seen.as_slice()) {
            (OutputKind::Tensor | OutputKind::Sequence(_), [_, ..]) if spec.shape.is_empty() => {
                spec.shape = vec![-1; seen.len()]
            }
            (OutputKind::NumberedClasses | OutputKind::NamedClasses, [_, classes]) => {
                spec.shape[1] = *classes
            }
            _ => {}
        }
    }
    let every_output_has_rows = signature.outputs.iter().all(|spec| spec.shape.first() == Some(&-1));
    signature.batchable = signature.batchable && every_output_has_rows;
    signature
}

#[cfg(test)]
mod tests;
