//! Runs a model outside a node: opens it from its file, and serves Open Inference Protocol requests.
//!
//! A session is an instance of the model that executes one run (batch) at a time. The tree engine, also called the
//! native engine, runs compiled models without Python. A table is the data that a batch job scores. A Python model's
//! sample is its example input.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use starling_domain::Signature;
use starling_domain::models::{DataType, OutputClasses, TensorSpec, VersionSettings};
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};

use super::call_watch::CallWatch;
use super::session::{ModelSession, RunOutput};
use super::session_options::SessionOptions;
use super::session_pool::{Processes, SessionPool, processes_max};
use crate::batching::oversize::SplitRequest;
use crate::batching::row_influence::RowInfluence;
use crate::batching::single_row_models::{RowBatching, row_ranges};
use crate::bundle::{ModelKind, has_saved_model};
use crate::devices::Device;
use crate::explanations::{Attribution, Explainer, ModelRunner};
use crate::gpu::gpu_options::{GpuOptions, WITHOUT_EFFECT};
use crate::named_columns::checked;
use crate::native::TreeSession;
use crate::remote::REMOTE_ROWS;
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::runs::{probe_request, trial};
pub use crate::tensor::check::TableInput;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData, check_rows};
pub use crate::tensor::columns_out::OutputColumn;
use crate::tensor::input_rules::InputRules;
use crate::tensor::respond::{keep_lists, respond, shape_of};
use crate::tensor::scores;
use crate::{EngineContext, InferError, Inspection, LoadError, signature};

/// A model and its sessions, which several threads may use.
pub struct LocalModel {
    name: String,
    /// Opens further sessions of this model.
    runtime: EngineContext,
    signature: Signature,
    /// `signature` may list named columns where the model itself takes one matrix. This has the model's own inputs, as
    /// all checked requests do.
    native: Signature,
    classes: Vec<OutputClasses>,
    input_rules: InputRules,
    /// The first row of a Python model's sample, in the form of `signature`.
    sample: Option<CheckedRequest>,
    run_bytes: usize,
    /// Maximum number of rows in one run, as far as the user or the version has limited them.
    rows_max: usize,
    /// Reason why rows run one by one until the user declares that they are independent.
    undeclared: Option<String>,
    /// Set if the model declares a single output row, but returned one per input row in a trial.
    row_batching: Option<RowBatching>,
    /// Number of sessions among which one batch is split. Above 1 only for text models, which are slow enough that even
    /// a single batch is worth running in parallel.
    sessions_per_batch: usize,
    /// Set if the tree engine runs the model.
    trees: Option<TreeSession>,
    /// Whether the version renames or converts outputs by the option `outputs`, which `trees` does not apply.
    pub maps_outputs: bool,
    /// See [`starling_domain::Version::is_detector`].
    pub is_detector: bool,
    keeps_lists: bool,
    has_compiled_code: bool,
    engine_note: Option<String>,
    warnings: Vec<String>,
    /// See [`Self::left_out_notice`].
    left_out: Mutex<BTreeSet<String>>,
    stop: RunStop,
    /// `None` if calls have no time limit.
    call_watch: Option<Arc<CallWatch>>,
    sessions: SessionPool,
}

/// The error of a call that was ended for being late begins with this text.
pub const LATE_CALL: &str = "the call took longer than the version's maxRunTime";
const FIRST_RUN_TIME_MAX: Duration = Duration::from_mins(1);
const LEFT_OUT_FIELDS_MAX: usize = 16;
/// Maximum number of requests in one run. More requests gain nothing, and large inputs take memory.
const REQUESTS_TOGETHER_MAX: usize = 64;
/// Size of the inputs of a run on the CPU. Intermediate results of this size stay in the cache of a core.
const CPU_RUN_BYTES: usize = 128 << 10;
/// Size of the inputs of a run of a saved model, which is a file written by a Python library. It is large, because
/// each call costs milliseconds, whatever the number of rows.
const SAVED_MODEL_RUN_BYTES: usize = 8 << 20;
/// Maximum number of threads in the process of a saved model. They are idle while the process converts rows, so further
/// parallelism comes from more processes.
const SAVED_MODEL_THREADS_MAX: usize = 4;
/// Other devices are faster with large runs.
const DEVICE_RUN_BYTES: usize = 16 << 20;
/// Maximum number of sessions that share a batch. Each part of a batch has a thread, and a large table has
/// many batches.
const SESSIONS_PER_BATCH_MAX: usize = 16;
/// Maximum number of rows of a batch that a session processes before it gets the next part. Small parts balance the
/// work when long texts are next to each other.
const PART_ROWS_MAX: usize = 512;

impl LocalModel {
    /// Loads the model from its file or folder, and tries whether rows may run together. Allows `runs` runs
    /// at the same time, if the device lets sessions be shared, or there is memory for as many processes.
    /// Python models run on the devices of their own settings, and not on this one. Blocking.
    pub fn open(
        runtime: &EngineContext,
        path: &Path,
        device: Device,
        runs: usize,
    ) -> Result<Self, LoadError> {
        Self::open_with_max_batch(runtime, path, device, runs, None)
    }

    /// Like [`Self::open`]. A `max_batch` limits the rows of a run, and declares that they are independent.
    /// Without it, a Python model that may mix rows is limited to what its version declares, or to one row.
    pub fn open_with_max_batch(
        runtime: &EngineContext,
        path: &Path,
        device: Device,
        runs: usize,
        max_batch: Option<u32>,
    ) -> Result<Self, LoadError> {
        let started = Instant::now();
        let kind = ModelKind::new(path).ok();
        let is_chain = kind.is_some_and(ModelKind::is_chain);
        let python = if kind.is_some_and(ModelKind::needs_python) { runtime.python() } else { None };
        let declared = max_batch.or_else(|| python?.declared_rows);
        let is_saved_model = python.is_some() && !is_chain && has_saved_model(path);
        let threads = if is_saved_model { runs.clamp(1, SAVED_MODEL_THREADS_MAX) } else { 1 };
        let settings = VersionSettings {
            max_batch: declared.unwrap_or(0),
            threads: threads as u32,
            ..VersionSettings::default()
        };
        let (Inspection { mut signature, classes, .. }, inspected) =
            runtime.inspect_and_keep(path, &settings)?;
        if inspected.takes_messages() {
            return Err(crate::mlserver::ONLY_MESSAGES.to_owned().into());
        }

        let runtime = &runtime.for_same_model(&inspected);

        // Limit the rows of a run. `may_mix_rows` is the reason why rows might affect each other's predictions.
        let may_mix_rows = if signature.batchable { inspected.may_mix_rows() } else { None };
        let max_batch = max_batch.or_else(|| inspected.remote().map(|_| REMOTE_ROWS));
        let rows_max = if may_mix_rows.is_some() { declared.or(Some(1)) } else { max_batch };
        let undeclared = if declared.is_none() { may_mix_rows.map(str::to_owned) } else { None };
        signature.batchable &= rows_max != Some(1);

        let (options, mut first, processes) =
            first_session(runtime, path, inspected, &settings, device, runs, started)?;
        let may_run_together = first.remote().is_none()
            && signature::declares_one_output_row(&first)
            && trial::run(&mut first, &[], false).influence == RowInfluence::Absent;
        let idle: Vec<ModelSession> = (1..runs).filter_map(|_| first.another()).collect();
        let sessions_per_batch =
            if first.reads_texts() { SESSIONS_PER_BATCH_MAX.min(idle.len() + 1) } else { 1 };
        let run_bytes = match options.device {
            Device::Cpu if is_saved_model && processes.is_some() => SAVED_MODEL_RUN_BYTES,
            Device::Cpu if sessions_per_batch == 1 => CPU_RUN_BYTES,
            _ => DEVICE_RUN_BYTES,
        };
        let input_rules = first.input_rules_with_categories(path);
        let sample = first.sample().map(|sample| checked::to_listed(&signature, sample));

        Ok(Self {
            name: path.display().to_string(),
            runtime: runtime.clone(),
            native: signature.native().into_owned(),
            signature,
            classes,
            input_rules,
            sample,
            run_bytes,
            rows_max: rows_max.map_or(usize::MAX, |rows| rows.max(1) as usize),
            undeclared,
            row_batching: may_run_together.then(RowBatching::untried),
            sessions_per_batch,
            trees: first.trees().cloned(),
            maps_outputs: first.maps_outputs(),
            is_detector: first.is_detector(),
            keeps_lists: first.keeps_lists(),
            has_compiled_code: first.has_compiled_code(),
            engine_note: first.engine_note().map(str::to_owned),
            warnings: warnings_for(&first, path, options.device),
            left_out: Mutex::default(),
            stop: RunStop::new().map_err(|error| LoadError::Invalid(error.to_string()))?,
            call_watch: None,
            sessions: SessionPool::new(idle.into_iter().chain([first]).collect(), processes),
        })
    }

    /// Ends later calls that exceed this limit, which is extended for their rows.
    pub fn limit_calls(&mut self, max_run_time: Duration) -> std::io::Result<()> {
        self.call_watch = Some(CallWatch::start(max_run_time)?);
        Ok(())
    }

    pub fn classes(&self) -> &[OutputClasses] {
        &self.classes
    }

    pub fn signature(&self) -> &Signature {
        &self.signature
    }

    /// See [`ModelSession::engine_note`].
    pub fn engine_note(&self) -> Option<&str> {
        self.engine_note.as_deref()
    }

    pub fn runs_in_python(&self) -> bool {
        self.trees.is_none() && self.input_rules.accepts_null
    }

    /// Whether the native engine runs a compiled form of the user's own Python code.
    pub fn has_compiled_code(&self) -> bool {
        self.has_compiled_code
    }

    /// See [`crate::Notes::faults`].
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The contents of a file that runs this Python model without Python; `None` if it was not compiled.
    pub fn compiled_file(&self) -> Option<&[u8]> {
        self.trees.as_ref()?.compiled_file()
    }

    /// The runtime with which explanations open this model.
    pub fn runtime(&self) -> &EngineContext {
        &self.runtime
    }

    pub fn input_rules(&self) -> &InputRules {
        &self.input_rules
    }

    /// Whether every input may have missing values, and integers may have fractions.
    pub fn takes_gaps(&self) -> bool {
        self.input_rules.is_table
    }

    /// See [`ModelSession::keeps_lists`].
    pub fn keeps_lists(&self) -> bool {
        self.keeps_lists
    }

    /// Whether the rows of a table may run together. Separate requests are batched only if the signature allows it.
    pub fn takes_many_rows(&self) -> bool {
        self.signature.batchable || self.row_batching.as_ref().is_some_and(RowBatching::allows_batching)
    }

    /// Maximum number of rows in one run, if they may run together.
    pub fn rows_max(&self) -> usize {
        self.rows_max
    }

    /// Reason why the rows of a Python model run one by one, if a declaration would let them run together.
    pub fn undeclared(&self) -> Option<&str> {
        self.undeclared.as_deref()
    }

    /// Size of the inputs with which a run is fastest, if the rows may run together.
    pub fn run_bytes(&self) -> usize {
        self.run_bytes
    }

    /// Whether each run has a fixed cost of milliseconds.
    pub fn has_costly_runs(&self) -> bool {
        self.run_bytes == SAVED_MODEL_RUN_BYTES
    }

    /// Returns the first row of the model's own sample or else synthetic values, to try the model without real
    /// rows. `None` if an input is too large for that.
    pub fn synthetic_row(&self) -> Option<Vec<TableInput>> {
        let synthetic = probe_request::synthetic(&self.signature);
        let is_raw = |sample: &&CheckedRequest| {
            !sample.inputs.iter().any(|input| matches!(input.data, InputData::Floats(_)))
        };
        let inputs = &self.sample.as_ref().filter(is_raw).or(synthetic.as_ref())?.inputs;
        let given = |(spec, input): (&TensorSpec, &CheckedInput)| match &input.data {
            InputData::Raw(raw) => {
                Some(TableInput { name: spec.name.clone(), shape: input.shape.clone(), raw: raw.clone() })
            }
            InputData::Typed(_) | InputData::Floats(_) | InputData::Packed(..) | InputData::Absent => None,
        };
        Some(self.signature.inputs.iter().zip(inputs).filter_map(given).collect())
    }

    /// Predicts rows of a table with all outputs, in the order of the signature. An `InvalidArgument` may
    /// mean that the caller must send fewer rows; one row is never too many. Blocking, also while all sessions are
    /// busy.
    pub fn infer_rows(&self, inputs: Vec<TableInput>) -> Result<Vec<OutputColumn>, InferError> {
        self.infer_checked_rows(self.check_table(inputs)?)
    }

    /// Like [`Self::infer_rows`], for the raw columns of the model's only input. Returns `None` if the model needs
    /// them as a matrix.
    pub fn infer_columns(
        &self,
        data_type: DataType,
        columns: &[Bytes],
    ) -> Option<Result<Vec<OutputColumn>, InferError>> {
        let outputs = self
            .trees
            .as_ref()
            .filter(|trees| !self.maps_outputs && !trees.has_own_code())?
            .run_columns(data_type, columns, &self.stop)?;
        Some(outputs.map(|outputs| self.with_declared_shapes(outputs)).map_err(convert_run_error))
    }

    /// Like [`Self::infer_rows`], for rows whose types differ from those of the signature.
    pub fn infer_converted_rows(&self, rows: ModelInferRequest) -> Result<Vec<OutputColumn>, InferError> {
        self.infer_checked_rows(self.input_rules.check(&self.name, &self.native, rows)?)
    }

    fn check_table(&self, inputs: Vec<TableInput>) -> Result<CheckedRequest, InferError> {
        checked::to_native(&self.signature, check_rows(&self.name, &self.signature, inputs)?)
    }

    fn infer_checked_rows(&self, request: CheckedRequest) -> Result<Vec<OutputColumn>, InferError> {
        let request = Arc::new(request);
        let run = |request: &Arc<CheckedRequest>| self.run_alone(request);
        let columns = match &self.row_batching {
            Some(row_batching) => row_batching.answer(&self.native.inputs, &request, run)?,
            None if self.sessions_per_batch > 1 && request.concatenable => self.run_in_parts(&request)?,
            None => run(&request)?,
        };
        Ok(self.with_declared_shapes(columns))
    }

    fn with_declared_shapes(&self, mut columns: Vec<OutputColumn>) -> Vec<OutputColumn> {
        for (column, declared) in columns.iter_mut().zip(&self.signature.outputs) {
            column.shape = shape_of(column, declared);
        }
        columns
    }

    #[cfg(test)]
    pub(crate) fn explain(
        &self,
        explainer: &Explainer,
        inputs: Vec<TableInput>,
        seed: u64,
    ) -> Result<Vec<Attribution>, InferError> {
        self.explain_checked(explainer, self.check_table(inputs)?, seed)
    }

    /// Explains the prediction for each row of a request. Further rows increment the `seed`. Blocking.
    pub fn explain_request(
        &self,
        explainer: &Explainer,
        rows: ModelInferRequest,
        seed: u64,
    ) -> Result<Vec<Attribution>, InferError> {
        self.explain_checked(explainer, self.input_rules.check(&self.name, &self.native, rows)?, seed)
    }

    fn explain_checked(
        &self,
        explainer: &Explainer,
        request: CheckedRequest,
        seed: u64,
    ) -> Result<Vec<Attribution>, InferError> {
        let row_bytes = request.bytes() / request.rows.max(1);
        let rows_max = self.rows_max.min(self.run_bytes() / row_bytes.max(1));
        let mut run = |rows: CheckedRequest| {
            let rows = Arc::new(rows);
            let started = Instant::now();
            Ok((respond(&self.signature, &rows, &self.run_unsplit(&rows)?, None), started.elapsed()))
        };
        let mut runner = ModelRunner { rows_max, call_time_max: Duration::MAX, run: &mut run };
        explainer.explain(request, seed, &mut runner)
    }

    fn run_in_parts(&self, request: &CheckedRequest) -> Result<Vec<OutputColumn>, InferError> {
        // Split the rows evenly, so that each session gets about `rounds` parts of at most `PART_ROWS_MAX` rows.
        let rounds = request.rows.div_ceil(self.sessions_per_batch * PART_ROWS_MAX).max(1);
        let max_rows = request.rows.div_ceil(self.sessions_per_batch * rounds).max(1);
        let parts: Vec<_> = SplitRequest::new(request, &self.native).parts(max_rows).map(Arc::new).collect();
        let answers = thread::scope(|scope| {
            let running: Vec<_> =
                parts.iter().map(|part| scope.spawn(move || self.run_alone(part))).collect();
            let ended = running.into_iter().map(|part| part.join().unwrap_or(Err(InferError::Cancelled)));
            ended.collect::<Result<Vec<_>, _>>()
        })?;
        let joined = (0..self.signature.outputs.len()).map(|output| {
            let part_columns: Vec<&OutputColumn> =
                answers.iter().filter_map(|part| part.get(output)).collect();
            OutputColumn::join_rows(&part_columns)
        });
        let differ = || {
            InferError::Internal(
                "the outputs for different parts of the table have different shapes".to_owned(),
            )
        };
        joined.collect::<Option<_>>().ok_or_else(differ)
    }

    /// Answers each request as if it were alone. Adjacent requests that fit together share a run. Blocking.
    pub fn infer_all(&self, requests: Vec<ModelInferRequest>) -> Vec<Result<ModelInferResponse, InferError>> {
        let check = |request| self.input_rules.check(&self.name, &self.native, request).map(Arc::new);
        let checked: Vec<Result<Arc<CheckedRequest>, InferError>> = requests.into_iter().map(check).collect();
        let valid: Vec<Arc<CheckedRequest>> = checked.iter().flatten().cloned().collect();
        let together = valid.chunk_by(|one, next| one.fits_with(next));
        let runs = together.flat_map(|requests| {
            let largest = requests.iter().map(|request| request.rows).fold(1, usize::max);
            requests.chunks((self.rows_max / largest).clamp(1, REQUESTS_TOGETHER_MAX))
        });
        let mut answers = runs.flat_map(|requests| self.run_together(requests));
        // Restore the request order: an invalid request keeps its error, and a valid one takes the next answer.
        let answer = |request: Result<_, _>| {
            let mut response = request.and_then(|_| answers.next().unwrap_or(Err(InferError::Cancelled)))?;
            if self.keeps_lists() {
                keep_lists(&mut response);
            }
            Ok(response)
        };
        checked.into_iter().map(answer).collect()
    }

    fn run_together(&self, requests: &[Arc<CheckedRequest>]) -> Vec<Result<ModelInferResponse, InferError>> {
        let Some(ran) = self.run(requests) else {
            return requests.iter().map(|_| Err(InferError::Cancelled)).collect();
        };
        let ranges = row_ranges(requests.iter().map(|request| request.rows));
        let rows = ranges.last().map(|last| last.end);
        match (ran, requests) {
            (Ok(ran), [alone]) => vec![Ok(respond(&self.signature, alone, &ran, None))],
            (Ok(ran), _) if ran.columns.iter().all(|column| column.rows() == rows) => {
                let one =
                    |(request, rows): (&Arc<_>, _)| Ok(respond(&self.signature, request, &ran, Some(rows)));
                requests.iter().zip(&ranges).map(one).collect()
            }
            (Err(error), [_]) => vec![Err(convert_run_error(error))],
            // Each request runs alone, so that the one that caused the failure does not fail the others.
            _ => requests.iter().flat_map(|alone| self.run_together(std::slice::from_ref(alone))).collect(),
        }
    }

    /// Returns the outputs of the signature, and then the scores that the request wants.
    fn run_alone(&self, request: &Arc<CheckedRequest>) -> Result<Vec<OutputColumn>, InferError> {
        let RunOutput { mut columns, mut extras, .. } = self.run_unsplit(request)?;
        for name in scores::wanted(&self.signature, request) {
            let found = extras.iter().position(|(known, _)| known == name);
            columns.extend(found.map(|at| extras.remove(at).1));
        }
        // A score that only the option `outputs` has read is not a field that was left out.
        extras.retain(|(_, column)| column.data_type == DataType::Bytes);
        if !extras.is_empty() {
            let mut left_out = self.left_out.lock();
            let remaining = LEFT_OUT_FIELDS_MAX.saturating_sub(left_out.len());
            left_out.extend(extras.into_iter().map(|(name, _)| name).take(remaining));
        }
        Ok(columns)
    }

    fn run_unsplit(&self, request: &Arc<CheckedRequest>) -> Result<RunOutput, InferError> {
        self.run(std::slice::from_ref(request)).ok_or(InferError::Cancelled)?.map_err(convert_run_error)
    }

    /// Names the fields that the model has returned for rows of a table although its sample did not produce them.
    pub fn left_out_notice(&self) -> Option<String> {
        let names: Vec<String> = self.left_out.lock().iter().map(|name| format!("{name:?}")).collect();
        (!names.is_empty()).then(|| {
            format!(
                "the table has no column for these fields, because the model's sample did not produce them: {}; add a row to the sample that does",
                names.join(", ")
            )
        })
    }

    /// Runs the requests as one batch. Returns `None` once [`Self::stop`] has been called.
    fn run(&self, requests: &[Arc<CheckedRequest>]) -> Option<Result<RunOutput, RunError>> {
        let mut session = match self.sessions.take()? {
            Ok(session) => session,
            Err(reason) => return Some(Err(RunError::Failed(reason.into()))),
        };
        session.fill(requests);
        let rows = requests.iter().map(|request| request.rows).sum::<usize>();
        let (ran, is_late) = match &self.call_watch {
            Some(watch) => watch.run(rows, |stop| session.run(stop)),
            None => (session.run(&self.stop), false),
        };
        if is_late && let Some(watch) = &self.call_watch {
            let reason = format!("{LATE_CALL} of {:?} and was ended", watch.limit);
            let to_error = if self.sessions.give_back_late(session, rows) {
                RunError::Invalid
            } else {
                RunError::Failed
            };
            // The call may have finished just before it was ended.
            return Some(ran.map_err(|_| to_error(reason.into())));
        }

        let part = session.latest_part();
        let runs_code = part.has_process() || (part.has_compiled_code() && !self.stop.has_ended());
        // If the model's code failed but its session is still usable (no `loss`), the code raised an exception.
        let has_raised = ran.is_err() && runs_code && session.loss().is_none();
        let is_replaced = self.sessions.give_back(session);
        Some(match ran {
            // Batch scoring retries an `Invalid` run in halves. If even one row runs out of memory, the job fails.
            Err(error) if error.is_out_of_memory() => {
                Err(if rows > 1 { RunError::Invalid(error.into_reason()) } else { error })
            }
            // An exception or a crash also becomes `Invalid`, so that halving finds the rows that cause it.
            Err(RunError::Failed(reason)) if has_raised || is_replaced => Err(RunError::Invalid(reason)),
            ran => ran,
        })
    }

    /// Ends the current runs, and lets no others begin. If a process ends during a run, ONNX Runtime aborts
    /// it. Blocking, for a few seconds at most.
    pub fn stop(&self) {
        self.sessions.stop(|| {
            drop(self.stop.end());
            if let Some(watch) = &self.call_watch {
                watch.stop();
            }
        });
    }
}

/// Returns a session that is ready on its device. A Python process is slow to start, so the inspected one is reused if
/// possible. Other models are opened again.
fn first_session(
    runtime: &EngineContext,
    path: &Path,
    inspected: ModelSession,
    settings: &VersionSettings,
    device: Device,
    runs: usize,
    started: Instant,
) -> Result<(SessionOptions, ModelSession, Option<Processes>), LoadError> {
    let is_chain = ModelKind::new(path).is_ok_and(ModelKind::is_chain);
    let (options, mut first, processes) = match inspected.process_bytes() {
        Some(process_bytes) => {
            let gpu = (is_chain && device.is_gpu()).then_some(device);
            let (options, first) = reuse_process(runtime, path, inspected, settings, gpu)?;
            let processes = further_processes(runtime, path, options, &first, runs, process_bytes, started);
            (options, first, Some(processes))
        }
        None => {
            let (options, first) = reopen(runtime, path, inspected, device)?;
            (options, first, None)
        }
    };

    // Skip the one-row trial on TensorRT, which would build an engine just for it. Chains never use TensorRT.
    if is_chain || !matches!(options.device, Device::TensorRt(_)) {
        first.try_on_gpu(runtime, path, FIRST_RUN_TIME_MAX)?;
    }
    Ok((options, first, processes))
}

/// Keeps the inspected session, unless the model has to be opened again on `gpu`.
fn reuse_process(
    runtime: &EngineContext,
    path: &Path,
    inspected: ModelSession,
    settings: &VersionSettings,
    gpu: Option<Device>,
) -> Result<(SessionOptions, ModelSession), LoadError> {
    // Prefer threads to processes, because each new process takes seconds to import the library.
    let threads = if inspected.has_own_threads() { settings.threads as usize } else { 1 };
    let options = SessionOptions { threads, ..signature::inspection_options(runtime, path, settings) };
    let Some(device) = gpu else { return Ok((options, inspected)) };
    drop(inspected);
    let options = SessionOptions { device, ..options };
    Ok((options, ModelSession::open(runtime, path, &options)?))
}

fn reopen(
    runtime: &EngineContext,
    path: &Path,
    inspected: ModelSession,
    device: Device,
) -> Result<(SessionOptions, ModelSession), LoadError> {
    let device = if inspected.is_compiled() || runtime.prefers_cpu(path) { Device::Cpu } else { device };
    drop(inspected);
    let options = SessionOptions { device, ..SessionOptions::INSPECTION };
    Ok((options, ModelSession::open(runtime, path, &options)?))
}

/// `started` is when the first process was started.
fn further_processes(
    runtime: &EngineContext,
    path: &Path,
    options: SessionOptions,
    first: &ModelSession,
    runs: usize,
    process_bytes: u64,
    started: Instant,
) -> Processes {
    let wanted = runs.div_ceil(options.threads).min(first.limits().job_processes_max);
    Processes {
        runtime: runtime.clone(),
        path: path.to_owned(),
        options,
        count_max: processes_max(wanted, process_bytes, crate::process::memory::memory_bytes()),
        single_process_until: Instant::now() + started.elapsed(),
    }
}

fn warnings_for(session: &ModelSession, path: &Path, device: Device) -> Vec<String> {
    let mut warnings = session.notes().faults.clone();
    if !device.is_gpu() && GpuOptions::read(path).is_ok_and(|options| !options.is_empty()) {
        warnings.push(WITHOUT_EFFECT.to_owned());
    }
    warnings
}

/// Converts the error of a run. The model's own message may quote data, and is kept because there is only one user.
fn convert_run_error(error: RunError) -> InferError {
    let text = error.to_string();
    match error {
        RunError::Invalid(_) => InferError::RefusedByModel(text),
        RunError::WrongInput(_) | RunError::Declined(..) => InferError::InvalidArgument(text),
        RunError::Failed(_) | RunError::Outage(_) | RunError::Overloaded(_) => InferError::Internal(text),
        RunError::Relayed(error, _) => convert_run_error(*error),
        RunError::DeadlineExceeded => InferError::DeadlineExceeded(text),
    }
}
