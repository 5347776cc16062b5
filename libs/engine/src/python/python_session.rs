//! One Python model: its process, and the input data of the next run.

use std::hash::{Hash, Hasher};
use std::io::{self, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use bytes::Bytes;
use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};
use starling_reason::Reason;
use starling_tensors::{bytes_elements, element_count};
use xxhash_rust::xxh3::Xxh3;

use super::breakage::{Blame, Breakage, Evidence, HASHED_BYTES_MAX};
use super::command::ExportInstructions;
use super::model_log::ExceptionLog;
use super::shared_memory::SharedMemory;
use super::wire::{self, Reply, RunExtras, TensorLocation};
use super::{Description, Export, ModelProcess, OpenError, StartingProcess};
use crate::input_lengths::uneven_columns;
use crate::mlserver::{self, ONLY_MESSAGES};
use crate::native::calls::NativeCalls;
use crate::onnx::output_kind::OutputKind;
use crate::remote::CallerParts;
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::sessions::session::RunOutput;
use crate::sessions::session_options::SessionOptions;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::tensor::columns_in::SyntheticRow;
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::scores;
use crate::{EngineContext, json_outputs, message_tensors};

/// An error with one of these words may have destroyed the CUDA context, after which every call of CUDA fails.
const CUDA_ERROR_KEYWORDS: [&str; 4] = ["CUDA", "cudaError", "CUBLAS", "cuDNN"];
const CONTEXT_LOST: &str = "its process has lost its CUDA context, and fails on its own sample";

/// One model. Call `fill` first, then `run`.
pub(crate) struct PythonSession {
    pub description: Description,
    pub native_calls: NativeCalls,
    /// Whether the process has loaded CUDA. A GPU node offers its GPU to every model (`sees_gpu`), but few use it.
    pub uses_gpu: bool,
    sees_gpu: bool,
    /// Whether the CUDA context is lost. The process stays alive so that the request gets its error, until the
    /// session is dropped.
    pub has_lost_gpu: bool,
    process: Arc<ModelProcess>,
    socket: BufReader<UnixStream>,
    memory: SharedMemory,
    inputs: Vec<Input>,
    output_kinds: Vec<OutputKind>,
    /// Rows of the model's sample, which has at least one.
    sample: Vec<OutputColumn>,
    /// Data of the next run that is not a tensor of the signature, such as its parameters.
    extras: RunExtras,
    /// Reason why the contents for the next run must not reach the process.
    wrong_input: Option<String>,
    exceptions: ExceptionLog,
    /// The id of the request, if the next run has only one. A shared run that fails is repeated for each request.
    only_request: Option<String>,
    /// For a class of MLServer, holds the message of the next run.
    pub caller_parts: Option<Arc<CallerParts>>,
    /// Whether runs count in `breakage`. Those of a load or a job do not.
    is_watched: AtomicBool,
    breakage: Breakage,
    last_call: CallFacts,
}

#[derive(Default, Clone, Copy)]
struct CallFacts {
    input_hash: Option<u64>,
    blame: Option<Blame>,
}

/// A plan for a native call. Until the next offer is requested, the process answers runs with that call.
pub(crate) struct Offer {
    pub export: Export,
    description: Description,
    sample: Vec<OutputColumn>,
}

/// Contents of an input for the next run, in consecutive chunks.
#[derive(Default, Hash)]
struct Input {
    shape: Vec<i64>,
    chunks: Vec<Bytes>,
}

impl PythonSession {
    /// Starts the process and has it load a model from its file or folder. Blocking, for some seconds and
    /// more.
    pub(crate) fn open(
        runtime: &EngineContext,
        path: &Path,
        options: &SessionOptions,
    ) -> Result<Self, Reason> {
        Self::open_with(runtime, path, options, ExportInstructions::default())
    }

    pub(crate) fn open_with(
        runtime: &EngineContext,
        path: &Path,
        options: &SessionOptions,
        instructions: ExportInstructions,
    ) -> Result<Self, Reason> {
        let loaded =
            StartingProcess::begin(runtime, path, options, instructions).and_then(StartingProcess::load);
        loaded.map(|(session, _)| session).map_err(OpenError::into_reason)
    }

    /// `sample` is the frame with the rows of the sample.
    pub(super) fn new(
        started: StartingProcess,
        description: Description,
        sample: &[u8],
    ) -> Result<Self, String> {
        let StartingProcess { process, socket, memory, exceptions, sees_gpu, .. } = started;
        let Signature { inputs, outputs, .. } = &description.declared;
        let sampled =
            if description.input_rules.takes_messages { Vec::new() } else { Vec::from_iter(inputs) };
        let (sample, _) = columns(&memory, &sampled, sample)?;
        if !inputs.iter().zip(&sample).all(|(spec, column)| spec.optional || column.rows() > Some(0)) {
            return Err("its sample is empty".to_owned());
        }

        let mut session = Self {
            inputs: inputs.iter().map(|_| Input::default()).collect(),
            output_kinds: vec![OutputKind::Tensor; outputs.len()],
            extras: RunExtras::default(),
            wrong_input: None,
            sees_gpu,
            has_lost_gpu: false,
            uses_gpu: sees_gpu && process.has_loaded_cuda(),
            only_request: None,
            caller_parts: None,
            exceptions,
            description,
            native_calls: NativeCalls::default(),
            process,
            socket,
            memory,
            sample,
            is_watched: AtomicBool::new(false),
            breakage: Breakage::default(),
            last_call: CallFacts::default(),
        };
        if !session.sample.is_empty() {
            let sample = Arc::new(session.sample());
            session.fill(&[sample]);
            session.breakage.sample_hash = session.input_hash();
        }
        Ok(session)
    }

    /// Sends the verdict on the last offer, and waits for the next one; `None` if there are no more. Blocking.
    pub(crate) fn next_offer(&mut self, refusal: Option<&str>, stop: &RunStop) -> io::Result<Option<Offer>> {
        let process = Arc::clone(&self.process);
        stop.run_in(&process, || self.read_offer(refusal)).ok_or(io::ErrorKind::TimedOut)?
    }

    fn read_offer(&mut self, refusal: Option<&str>) -> io::Result<Option<Offer>> {
        self.socket.get_mut().write_all(&wire::offer_frame(refusal))?;
        let json = self.read_answer()?;
        if json.is_empty() {
            return Ok(None);
        }

        let description = Description::read(json).map_err(io::Error::other)?;
        let locations = self.read_answer()?;
        let specs = Vec::from_iter(&description.declared.inputs);
        let (sample, _) = columns(&self.memory, &specs, &locations).map_err(io::Error::other)?;
        let export = Export { plan: self.read_answer()?, reference_rows: Bytes::from_static(b"[]") };
        Ok(Some(Offer { export, description, sample }))
    }

    fn read_answer(&mut self) -> io::Result<Bytes> {
        match wire::read_reply(&mut self.socket)? {
            Reply::Answer(contents) => Ok(contents.into()),
            _ => Err(wire::corrupt_frame()),
        }
    }

    /// Makes the session describe the offered call instead of the model. A second swap restores it.
    pub(crate) fn swap_model(&mut self, offer: &mut Offer) {
        std::mem::swap(&mut self.description, &mut offer.description);
        std::mem::swap(&mut self.sample, &mut offer.sample);
        self.inputs.resize_with(self.description.declared.inputs.len(), Input::default);
    }

    pub(crate) fn output_kinds(&self) -> &[OutputKind] {
        &self.output_kinds
    }

    /// A request with the first row of the sample.
    pub(crate) fn sample(&self) -> CheckedRequest {
        self.first_sample_rows(1)
    }

    pub(crate) fn complete_sample(&self) -> CheckedRequest {
        self.first_sample_rows(
            self.sample.iter().filter_map(OutputColumn::rows).filter(|rows| *rows > 0).min().unwrap_or(1),
        )
    }

    fn first_sample_rows(&self, rows: usize) -> CheckedRequest {
        let input = |column: &OutputColumn| {
            if column.rows() == Some(0) {
                return CheckedInput::absent();
            }
            let shape = with_rows(&column.shape, rows);
            let elements = shape.iter().product::<i64>().max(0) as usize;
            CheckedInput { shape, elements, data: InputData::Raw(column.raw_rows(&(0..rows))) }
        };
        let inputs = self.sample.iter().map(input).collect();
        CheckedRequest { id: String::new(), inputs, rows, concatenable: true, raw: true, wanted: None }
    }

    /// Runs synthetic rows. Whatever the model prints about them is dropped. Blocking.
    pub(crate) fn try_rows(
        &mut self,
        request: &Arc<CheckedRequest>,
        stop: &RunStop,
    ) -> Result<RunOutput, RunError> {
        self.fill(std::slice::from_ref(request));
        self.extras.is_quiet = true;
        self.only_request = None;
        let mut ignored_traceback = None;
        self.call(stop, &mut ignored_traceback)
    }

    /// Reason why the process has ended; `None` while it lives.
    pub(crate) fn loss(&self) -> Option<String> {
        self.process.ending().or_else(|| self.has_lost_gpu.then(|| CONTEXT_LOST.to_owned()))
    }

    pub(crate) fn watch_for_breakage(&self) {
        self.is_watched.store(true, Relaxed);
    }

    pub(crate) fn breakage(&self) -> Option<Evidence> {
        self.breakage.verdict()
    }

    /// Memory that the process and the plans of its native calls take.
    pub(crate) fn process_bytes(&self) -> u64 {
        self.process.memory_bytes() + self.native_calls.heap_bytes() as u64
    }

    /// Calls `callback` with the reason if the process ends before the session is dropped.
    pub(crate) fn when_lost(&self, callback: impl FnOnce(String) + Send + 'static) {
        self.process.when_lost(callback);
    }

    /// Takes the contents of the requests for the next run. Every request passes through here, so this is
    /// where the columns of a data frame are checked for equal length.
    pub(crate) fn fill(&mut self, requests: &[Arc<CheckedRequest>]) {
        let Description { declared, input_rules, .. } = &self.description;
        self.only_request = if let [only] = requests { Some(only.id.clone()) } else { None };
        if input_rules.takes_messages {
            return;
        }

        self.wrong_input = if input_rules.is_table {
            requests.iter().find_map(|request| uneven_columns(&declared.inputs, request))
        } else {
            None
        };
        // Requests share a run only if their extras are equal, so the first request represents all of them.
        self.extras =
            requests.first().map(|first| RunExtras::new(self.inputs.len(), first)).unwrap_or_default();
        self.extras.scores = scores::wanted_by_any(declared, requests);
        for (index, input) in self.inputs.iter_mut().enumerate() {
            input.clear();
            let TensorSpec { data_type, ref shape, .. } = declared.inputs[index];
            if self.extras.absent.contains(&index) {
                input.shape.resize(shape.len(), 0);
                continue;
            }
            for request in requests {
                let CheckedInput { shape, data, .. } = &request.inputs[index];
                input.chunks.push(match data {
                    InputData::Raw(raw) | InputData::Floats(raw) | InputData::Packed(_, raw) => raw.clone(),
                    InputData::Typed(contents) => {
                        message_tensors::encode(data_type, contents).unwrap_or_default()
                    }
                    InputData::Absent => Bytes::new(),
                });
                match input.shape.first_mut() {
                    Some(rows) => *rows += shape.first().copied().unwrap_or_default(),
                    None => input.shape.extend_from_slice(shape),
                }
            }
            // A `Packed` input may have fewer axes than the signature declares. The process expects all, so pad with 1.
            input.shape.resize(input.shape.len().max(shape.len()), 1);
        }
    }

    /// Replaces the list of optional outputs, such as `decision_function`, that [`Self::fill`] has found in the
    /// requests.
    pub(crate) fn want_scores(&mut self, scores: Vec<&'static str>) {
        self.extras.scores = scores;
    }

    /// Takes rows of the sample for the next run, one for each item of `kinds`.
    pub(crate) fn fill_with_samples<R: Into<SyntheticRow>>(
        &mut self,
        kinds: impl ExactSizeIterator<Item = R> + Clone,
    ) {
        self.wrong_input = None;
        self.only_request = Some(String::new());
        self.extras = RunExtras::default();
        for (index, (input, column)) in self.inputs.iter_mut().zip(&self.sample).enumerate() {
            input.clear();
            let rows = column.rows().unwrap_or_default();
            if rows == 0 {
                input.shape.clone_from(&column.shape);
                self.extras.absent.push(index);
                continue;
            }
            input.shape = with_rows(&column.shape, kinds.len());
            input.chunks.extend(kinds.clone().map(|kind| {
                let (SyntheticRow::Usual(row) | SyntheticRow::Large(row)) = kind.into();
                column.raw_rows(&(row % rows..row % rows + 1))
            }));
        }
    }

    /// Runs the model on the contents. Blocking.
    pub(crate) fn run(&mut self, stop: &RunStop) -> Result<RunOutput, RunError> {
        if self.has_lost_gpu {
            return Err(RunError::Failed(CONTEXT_LOST.into()));
        }
        let mut traceback = None;
        let outcome = self.call(stop, &mut traceback);
        let facts = self.last_call;
        let outcome = outcome.map_err(|error| {
            let names_cuda = |text: &str| CUDA_ERROR_KEYWORDS.iter().any(|word| text.contains(word));
            let may_have_lost_gpu = self.sees_gpu
                && !self.sample.is_empty()
                && (names_cuda(&error.to_string()) || traceback.as_deref().is_some_and(names_cuda));
            let error = self.with_traceback(error, traceback);
            // The mention of CUDA may come from request data, so a run on the sample confirms the loss.
            if may_have_lost_gpu {
                self.has_lost_gpu = self.try_rows(&Arc::new(self.sample()), stop).is_err();
            }
            error
        });
        if self.is_watched.load(Relaxed) {
            match &outcome {
                Ok(_) => self.breakage.note_success(facts.input_hash),
                Err(RunError::Invalid(_) | RunError::Failed(_)) => self.examine_failure(facts, stop),
                Err(_) => {}
            }
        }
        outcome
    }

    /// Looks for evidence that the process is at fault. That may take a run of the sample.
    fn examine_failure(&mut self, facts: CallFacts, stop: &RunStop) {
        if stop.has_ended() || self.loss().is_some() {
            return;
        }
        let now = Instant::now();
        if let Some(evidence) = self.breakage.evidence(facts.input_hash, facts.blame) {
            self.breakage.note_failure(evidence, now);
        } else if !self.description.refuses_probes && self.breakage.claim_sample_run(now) {
            match self.try_rows(&Arc::new(self.sample()), stop) {
                Ok(_) => self.breakage.note_success(None),
                Err(RunError::Invalid(_) | RunError::Failed(_)) => {
                    let evidence = self.breakage.evidence(None, self.last_call.blame);
                    self.breakage.note_failure(evidence.unwrap_or(Evidence::SampleFails), now);
                }
                Err(_) => {}
            }
        }
    }

    /// Covers the inputs and the parameters of the next run; `None` if the inputs are too large.
    fn input_hash(&self) -> Option<u64> {
        let bytes: usize = self.inputs.iter().flat_map(|input| &input.chunks).map(Bytes::len).sum();
        (bytes <= HASHED_BYTES_MAX).then(|| {
            let mut hasher = Xxh3::new();
            self.inputs.hash(&mut hasher);
            self.extras.hash(&mut hasher);
            hasher.finish()
        })
    }

    /// Sets `traceback` if the model raises an exception.
    fn call(&mut self, stop: &RunStop, traceback: &mut Option<String>) -> Result<RunOutput, RunError> {
        if let Some(reason) = &self.wrong_input {
            return Err(RunError::WrongInput(reason.clone().into()));
        }
        let parts = self.caller_parts.take();
        let message = parts.as_ref().and_then(|parts| parts.body.as_ref());
        if self.description.input_rules.takes_messages {
            let message = message.ok_or_else(|| RunError::WrongInput(ONLY_MESSAGES.into()))?;
            self.inputs =
                vec![Input { shape: vec![message.bytes.len() as i64], chunks: vec![message.bytes.clone()] }];
            self.extras = RunExtras::for_message(message);
        }

        let input_hash = if self.is_watched.load(Relaxed) { self.input_hash() } else { None };
        self.last_call = CallFacts { input_hash, blame: None };

        let inputs = self.inputs.iter().map(|input| (&input.chunks[..], &input.shape[..]));
        let input_locations = self.memory.write(inputs).map_err(transfer_error)?;
        let started = Instant::now();
        let process = Arc::clone(&self.process);
        let mut extra_names = Vec::new();
        let reply = stop.run_in(&process, || -> io::Result<Result<Vec<u8>, RunError>> {
            self.socket.get_mut().write_all(&wire::run_frame(&input_locations, &self.extras))?;
            loop {
                match wire::read_reply(&mut self.socket)? {
                    Reply::Answer(contents) => return Ok(Ok(contents)),
                    Reply::Error(error) => return Ok(Err(error)),
                    Reply::Traceback(text) => *traceback = Some(text),
                    Reply::Blame(blame) => self.last_call.blame = Some(blame),
                    Reply::ExtraNames(names) => extra_names = names,
                    Reply::Call(frame) => {
                        let output = self.native_calls.answer(frame, stop).ok_or_else(wire::corrupt_frame)?;
                        self.socket.get_mut().write_all(&wire::call_output_frame(&output))?;
                    }
                }
            }
        });
        let ended = Instant::now();
        let contents = match reply {
            Some(Ok(reply)) => reply?,
            Some(Err(_)) => return Err(RunError::Failed(self.process.after_exit().end().into())),
            None => return Err(RunError::Failed("runs were ended".into())),
        };
        let extra = |name, data_type| TensorSpec { name, data_type, shape: Vec::new(), optional: false };
        if let Some(message) = message {
            let (mut reply, locations) =
                columns(&self.memory, &[&extra("reply".to_owned(), DataType::Uint8)], &contents)
                    .map_err(|cause| RunError::Failed(cause.into()))?;
            self.memory.shrink(&input_locations, &locations).map_err(transfer_error)?;
            self.inputs.clear();
            let relayed = reply.pop().map(|reply| Box::new(mlserver::response_to(message, reply.raw)));
            return Ok(RunOutput { columns: Vec::new(), extras: Vec::new(), relayed, started, ended });
        }

        // The response holds the declared outputs, then the requested scores, then the undeclared fields.
        let declared = &self.description.declared.outputs;
        let scores = self.extras.scores.iter().map(|name| extra((*name).to_owned(), DataType::Fp64));
        let extras: Vec<_> =
            scores.chain(extra_names.into_iter().map(|name| extra(name, DataType::Bytes))).collect();
        let specs: Vec<&TensorSpec> = declared.iter().chain(&extras).collect();
        let (mut columns, output_locations) =
            columns(&self.memory, &specs, &contents).map_err(|cause| RunError::Failed(cause.into()))?;
        for (column, classes) in columns.iter_mut().zip(&self.description.classes) {
            column.classes.clone_from(classes);
        }
        for (index, (column, spec)) in columns.iter_mut().zip(&specs).enumerate() {
            let is_extra = index >= declared.len() && spec.data_type == DataType::Bytes;
            column.is_json = is_extra && self.description.has_json_extras
                || self.description.json_outputs.contains(&spec.name);
            if column.is_json && !json_outputs::is_valid(&column.raw) {
                // The name of an extra output may come from the request.
                let name = if is_extra { "an extra output".to_owned() } else { format!("'{}'", spec.name) };
                return Err(RunError::Failed(
                    format!("{name} in the response of its process is not valid JSON").into(),
                ));
            }
        }
        let extras =
            extras.into_iter().map(|spec| spec.name).zip(columns.split_off(declared.len())).collect();
        self.memory.shrink(&input_locations, &output_locations).map_err(transfer_error)?;
        Ok(RunOutput { columns, extras, relayed: None, started, ended })
    }

    /// Logs a traceback, or adds it to the error for the node. The traceback of a shared run is dropped, because its
    /// requests run again one by one.
    fn with_traceback(&mut self, error: RunError, traceback: Option<String>) -> RunError {
        let Some((traceback, id)) = traceback.zip(self.only_request.as_deref()) else { return error };
        if self.exceptions.runs_on_node() {
            return error.with_traceback(&traceback);
        }
        let refuses_row = matches!(error, RunError::Invalid(_));
        self.exceptions.add(&traceback, id, "", refuses_row);
        error
    }
}

fn transfer_error(error: io::Error) -> RunError {
    RunError::Failed(format!("the request cannot be given to its process: {error}").into())
}

/// Reads the tensors of a response, and checks that they match `specs`.
fn columns(
    memory: &SharedMemory,
    specs: &[&TensorSpec],
    contents: &[u8],
) -> Result<(Vec<OutputColumn>, Vec<TensorLocation>), String> {
    let tensors = wire::read_tensor_locations(contents).filter(|tensors| tensors.len() == specs.len());
    let tensors = tensors.ok_or_else(|| "the response of its process is corrupt".to_owned())?;
    let read = |(spec, tensor): (&TensorSpec, &TensorLocation)| {
        let damaged =
            |reason: String| format!("'{}' in the response of its process is corrupt: {reason}", spec.name);
        let raw = memory.read(tensor).map_err(|error| match error.kind() {
            io::ErrorKind::OutOfMemory => {
                format!("'{}' in the response of its process is too large: {error}", spec.name)
            }
            _ => damaged(error.to_string()),
        })?;
        column(spec.data_type, tensor.shape.clone(), raw).map_err(damaged)
    };
    let columns = specs.iter().copied().zip(&tensors).map(read).collect::<Result<_, _>>()?;
    Ok((columns, tensors))
}

impl Input {
    fn clear(&mut self) {
        self.shape.clear();
        self.chunks.clear();
    }
}

fn column(data_type: DataType, shape: Vec<i64>, raw: Bytes) -> Result<OutputColumn, String> {
    let count = element_count(&shape);
    let count = count.ok_or_else(|| format!("its shape is {shape:?}"))?;
    let starts = match data_type.element_bytes() {
        Some(size) if count.checked_mul(size) == Some(raw.len()) => None,
        Some(_) => {
            return Err(format!(
                "{} bytes do not match the shape {shape:?} of {}",
                raw.len(),
                data_type.name()
            ));
        }
        None => {
            bytes_elements::check(&raw, count).map_err(|error| error.to_string())?;
            Some(bytes_elements::starts(&raw))
        }
    };
    Ok(OutputColumn { data_type, shape, raw, starts, classes: None, is_json: false })
}

fn with_rows(shape: &[i64], rows: usize) -> Vec<i64> {
    let mut shape = shape.to_vec();
    if let Some(first) = shape.first_mut() {
        *first = rows as i64;
    }
    shape
}
