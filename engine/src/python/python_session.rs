//! One Python model: its process, and the contents of the next run.

use std::io::{self, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};
use starling_reason::Reason;
use starling_tensors::{bytes_elements, element_count};

use super::command::command;
use super::run_folder::RunFolder;
use super::shared_memory::SharedMemory;
use super::wire::{self, Reply, RunExtras, TensorLocation};
use super::{ModelProcess, sample_file};
use crate::bundle::PythonForm;
use crate::input_lengths::uneven_columns;
use crate::output_kind::OutputKind;
use crate::run_error::RunError;
use crate::run_stop::RunStop;
use crate::session::RunOutput;
use crate::session_options::SessionOptions;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::tensor::columns_in::SyntheticRow;
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::input_rules::InputRules;
use crate::{OnnxRuntime, message_tensors};

/// Longest time for loading a model, with the installation of its packages.
const LOAD_TIME_MAX: Duration = Duration::from_secs(540);

/// In the folder of the process.
const PLAN_FILE: &str = "model.plan";
const PLAN_BYTES_MAX: u64 = 1 << 30;

/// One model. Call `fill` first, then `run`.
pub(crate) struct PythonSession {
    process: Arc<ModelProcess>,
    socket: BufReader<UnixStream>,
    memory: SharedMemory,
    inputs: Vec<Input>,
    declared: Signature,
    output_kinds: Vec<OutputKind>,
    /// Rows of the model's sample, which has at least one.
    sample: Vec<OutputColumn>,
    input_rules: InputRules,
    may_mix_rows: Option<String>,
    correction: Option<String>,
    feature_names: Vec<String>,
    mlflow_form: Option<String>,
    /// For each output, the JSON list of the classes that its columns stand for.
    classes: Vec<Option<Arc<str>>>,
    /// Data of the next run that is not a tensor of the signature, such as its parameters.
    extras: RunExtras,
    /// Reason why the contents for the next run must not reach the process.
    wrong_input: Option<String>,
    /// The exported plan, or the reason why there is none; `None` if no export was tried.
    plan: Option<Result<Bytes, String>>,
}

pub(crate) enum OpenError {
    Refused(Reason),
    /// The process has ended without a word.
    Died(Reason),
}

impl OpenError {
    pub(crate) fn into_reason(self) -> Reason {
        let (Self::Refused(reason) | Self::Died(reason)) = self;
        reason
    }
}

impl<T: Into<Reason>> From<T> for OpenError {
    fn from(reason: T) -> Self {
        Self::Refused(reason.into())
    }
}

/// Contents of an input for the next run, in pieces that follow each other.
#[derive(Default)]
struct Input {
    shape: Vec<i64>,
    pieces: Vec<Bytes>,
}

/// Description that a model's process sends after loading the model.
#[derive(Deserialize)]
struct Description {
    inputs: Vec<DescribedTensor>,
    outputs: Vec<DescribedTensor>,
    input_rules: InputRules,
    may_mix_rows: Option<String>,
    correction: Option<String>,
    feature_names: Vec<String>,
    mlflow_form: Option<String>,
    plan: Option<DescribedPlan>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum DescribedPlan {
    /// The name is always [`PLAN_FILE`].
    File(IgnoredAny),
    Prevented(String),
}

#[derive(Deserialize)]
struct DescribedTensor {
    name: String,
    datatype: String,
    shape: Vec<i64>,
    #[serde(default)]
    optional: bool,
    classes: Option<Value>,
}

impl PythonSession {
    /// Starts the process and has it load a model from its file or folder. Blocking, for some seconds and
    /// more.
    pub(crate) fn open(
        runtime: &OnnxRuntime,
        path: &Path,
        options: &SessionOptions,
        exports_plan: bool,
    ) -> Result<Self, OpenError> {
        let Some(settings) = runtime.python() else {
            return Err("it is a Python model, and this node runs none until it is told by which program (config key `python`)".into());
        };
        let form = PythonForm::of(path).map_err(|error| error.to_string())?;
        let form = form.ok_or_else(|| "it is no Python model any more".to_owned())?;
        let folder = RunFolder::make(path, runtime.has_data_beside())?;
        let registered = runtime.registered().map(Signature::native);
        folder.describe_version(registered.as_deref(), runtime.has_older_nodes())?;
        if form != PythonForm::Code {
            sample_file::convert(&folder)?;
        }
        let command = command(settings, &form, &folder, options, exports_plan);
        let plan_file = folder.path().join(PLAN_FILE);
        let memory = SharedMemory::new().map_err(|error| format!("no memory can be shared: {error}"))?;
        let started = ModelProcess::start(command, memory.as_fd(), folder, runtime.log.version().cloned());
        let (process, socket) = started.map_err(|error| {
            format!("{} cannot be started (config key `python`): {error}", settings.interpreter.display())
        })?;
        let mut session = Self {
            process,
            socket: BufReader::new(socket),
            memory,
            inputs: Vec::new(),
            declared: Signature { inputs: Vec::new(), outputs: Vec::new(), batchable: true, matrix: None },
            output_kinds: Vec::new(),
            sample: Vec::new(),
            input_rules: InputRules::default(),
            may_mix_rows: None,
            correction: None,
            feature_names: Vec::new(),
            mlflow_form: None,
            classes: Vec::new(),
            extras: RunExtras::default(),
            wrong_input: None,
            plan: None,
        };
        session.read_description(&plan_file)?;
        Ok(session)
    }

    fn read_description(&mut self, plan_file: &Path) -> Result<(), OpenError> {
        let set_limit = |socket: &UnixStream, limit| {
            socket.set_read_timeout(limit).map_err(|error| format!("its process cannot be asked: {error}"))
        };
        set_limit(self.socket.get_ref(), Some(LOAD_TIME_MAX))?;
        let description = self.read_while_loading()?;
        let Description {
            inputs,
            outputs,
            input_rules,
            may_mix_rows,
            correction,
            feature_names,
            mlflow_form,
            plan,
        } = serde_json::from_slice(&description)
            .map_err(|error| format!("its description is damaged: {error}"))?;
        (self.input_rules, self.may_mix_rows, self.correction) = (input_rules, may_mix_rows, correction);
        (self.feature_names, self.mlflow_form) = (feature_names, mlflow_form);
        self.plan = plan.map(|plan| match plan {
            DescribedPlan::File(_) => read_plan(plan_file),
            DescribedPlan::Prevented(reason) => Err(crate::error::bounded(reason)),
        });
        self.classes =
            outputs.iter().map(|output| Some(output.classes.as_ref()?.to_string().into())).collect();
        let specs =
            |tensors: Vec<DescribedTensor>| tensors.into_iter().map(spec).collect::<Result<Vec<_>, _>>();
        self.declared.inputs = specs(inputs)?;
        self.declared.outputs = specs(outputs)?;
        let sample = self.read_while_loading()?;
        (self.sample, _) = self.columns(&self.declared.inputs, &sample)?;
        let mut sample = self.declared.inputs.iter().zip(&self.sample);
        if !sample.all(|(spec, column)| spec.optional || column.rows() > Some(0)) {
            return Err("its sample is empty".into());
        }
        self.inputs.resize_with(self.sample.len(), Input::default);
        self.output_kinds = vec![OutputKind::Tensor; self.declared.outputs.len()];
        Ok(set_limit(self.socket.get_ref(), None)?)
    }

    fn read_while_loading(&mut self) -> Result<Vec<u8>, OpenError> {
        match wire::read_reply(&mut self.socket) {
            Ok(Reply::Answer(contents)) => Ok(contents),
            Ok(Reply::Refused(reason) | Reply::WrongInput(reason) | Reply::Failed(reason)) => {
                Err(reason.into())
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                Err(self
                    .process
                    .end_loading()
                    .map(|ending| format!("it was not loaded within {LOAD_TIME_MAX:?}: {ending}"))
                    .into())
            }
            Err(_) => Err(OpenError::Died(self.process.end_loading())),
        }
    }

    /// Signature as the sample and its answer show it.
    pub(crate) fn declared(&self) -> &Signature {
        &self.declared
    }

    pub(crate) fn output_kinds(&self) -> &[OutputKind] {
        &self.output_kinds
    }

    /// Reason why the rows of a call may change each other's answers; `None` if the model is known or declared
    /// to treat them independently.
    pub(crate) fn may_mix_rows(&self) -> Option<&str> {
        self.may_mix_rows.as_deref()
    }

    pub(crate) fn correction(&self) -> Option<&str> {
        self.correction.as_deref()
    }

    pub(crate) fn feature_names(&self) -> &[String] {
        &self.feature_names
    }

    pub(crate) fn mlflow_form(&self) -> Option<&str> {
        self.mlflow_form.as_deref()
    }

    pub(crate) fn input_rules(&self) -> &InputRules {
        &self.input_rules
    }

    pub(crate) fn classes(&self) -> &[Option<Arc<str>>] {
        &self.classes
    }

    pub(crate) fn take_plan(&mut self) -> Option<Result<Bytes, String>> {
        self.plan.take()
    }

    /// A request with the first row of the sample.
    pub(crate) fn sample(&self) -> CheckedRequest {
        self.first_sample_rows(1)
    }

    pub(crate) fn whole_sample(&self) -> CheckedRequest {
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

    /// Runs made-up rows. Whatever the model prints about them is dropped. Blocking.
    pub(crate) fn try_rows(
        &mut self,
        request: &Arc<CheckedRequest>,
        stop: &RunStop,
    ) -> Result<Vec<OutputColumn>, RunError> {
        self.fill(std::slice::from_ref(request));
        self.extras.is_quiet = true;
        self.run(stop).map(|ran| ran.columns)
    }

    /// Reason why the process has ended; `None` while it lives.
    pub(crate) fn loss(&self) -> Option<String> {
        self.process.ending()
    }

    /// Memory that the process takes.
    pub(crate) fn process_bytes(&self) -> u64 {
        self.process.memory_bytes()
    }

    /// Has `act` called with the reason if the process ends before the session is dropped.
    pub(crate) fn when_lost(&self, act: impl FnOnce(String) + Send + 'static) {
        self.process.when_lost(act);
    }

    /// Takes the contents of the requests for the next run. Every path to the model leads through here, so this is
    /// where the columns of a table are checked.
    pub(crate) fn fill(&mut self, requests: &[Arc<CheckedRequest>]) {
        let mut tables = requests.iter().filter(|_| self.input_rules.is_table);
        self.wrong_input = tables.find_map(|request| uneven_columns(&self.declared.inputs, request));
        // Requests share a run only if they agree in all of this.
        self.extras =
            requests.first().map(|first| RunExtras::of(self.inputs.len(), first)).unwrap_or_default();
        for (index, input) in self.inputs.iter_mut().enumerate() {
            input.clear();
            let TensorSpec { data_type, ref shape, .. } = self.declared.inputs[index];
            if self.extras.absent.contains(&index) {
                input.shape.resize(shape.len(), 0);
                continue;
            }
            for request in requests {
                let CheckedInput { shape, data, .. } = &request.inputs[index];
                input.pieces.push(match data {
                    InputData::Raw(raw) | InputData::Floats(raw) => raw.clone(),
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
        }
    }

    /// Takes rows of the sample for the next run, one for each item of `kinds`.
    pub(crate) fn fill_with_samples<R: Into<SyntheticRow>>(
        &mut self,
        kinds: impl ExactSizeIterator<Item = R> + Clone,
    ) {
        self.wrong_input = None;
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
            input.pieces.extend(kinds.clone().map(|kind| {
                let (SyntheticRow::Usual(row) | SyntheticRow::Large(row)) = kind.into();
                column.raw_rows(&(row % rows..row % rows + 1))
            }));
        }
    }

    /// Runs the model on the contents. Blocking.
    pub(crate) fn run(&mut self, stop: &RunStop) -> Result<RunOutput, RunError> {
        if let Some(reason) = &self.wrong_input {
            return Err(RunError::WrongInput(reason.clone().into()));
        }
        let failed = |error: io::Error| {
            RunError::Failed(format!("the request cannot be given to its process: {error}").into())
        };
        let inputs = self.inputs.iter().map(|input| (&input.pieces[..], &input.shape[..]));
        let requests = self.memory.write(inputs).map_err(failed)?;
        let began = Instant::now();
        let process = Arc::clone(&self.process);
        let reply = stop.run_in(&process, || -> io::Result<Reply> {
            self.socket.get_mut().write_all(&wire::run_frame(&requests, &self.extras))?;
            wire::read_reply(&mut self.socket)
        });
        let ended = Instant::now();
        let contents = match reply {
            Some(Ok(Reply::Answer(contents))) => contents,
            Some(Ok(Reply::Refused(reason))) => return Err(RunError::Invalid(reason)),
            Some(Ok(Reply::WrongInput(reason))) => return Err(RunError::WrongInput(reason)),
            Some(Ok(Reply::Failed(reason))) => return Err(RunError::Failed(reason)),
            Some(Err(_)) => return Err(RunError::Failed(self.process.end().into())),
            None => return Err(RunError::Failed("runs were ended".into())),
        };
        let (mut columns, answers) =
            self.columns(&self.declared.outputs, &contents).map_err(|why| RunError::Failed(why.into()))?;
        for (column, classes) in columns.iter_mut().zip(&self.classes) {
            column.classes.clone_from(classes);
        }
        self.memory.shrink(&requests, &answers).map_err(failed)?;
        Ok(RunOutput { columns, began, ended })
    }

    /// Reads the tensors of an answer, and checks that they are what `specs` say.
    fn columns(
        &self,
        specs: &[TensorSpec],
        contents: &[u8],
    ) -> Result<(Vec<OutputColumn>, Vec<TensorLocation>), String> {
        let tensors = wire::placed(contents).filter(|tensors| tensors.len() == specs.len());
        let tensors = tensors.ok_or_else(|| "the answer of its process is damaged".to_owned())?;
        let read = |(spec, tensor): (&TensorSpec, &TensorLocation)| {
            let damaged =
                |reason: String| format!("'{}' in the answer of its process is damaged: {reason}", spec.name);
            let raw = self.memory.read(tensor).map_err(|error| damaged(error.to_string()))?;
            column(spec.data_type, tensor.shape.clone(), raw).map_err(damaged)
        };
        let columns = specs.iter().zip(&tensors).map(read).collect::<Result<_, _>>()?;
        Ok((columns, tensors))
    }
}

impl Input {
    fn clear(&mut self) {
        self.shape.clear();
        self.pieces.clear();
    }
}

fn read_plan(file: &Path) -> Result<Bytes, String> {
    if file.metadata().is_ok_and(|metadata| metadata.len() > PLAN_BYTES_MAX) {
        return Err(format!("its compiled form is larger than {} MiB", PLAN_BYTES_MAX >> 20));
    }
    let plan = std::fs::read(file).map_err(|error| format!("its compiled form cannot be read: {error}"))?;
    let _ = std::fs::remove_file(file);
    Ok(plan.into())
}

fn spec(tensor: DescribedTensor) -> Result<TensorSpec, String> {
    let DescribedTensor { name, datatype, shape, optional, .. } = tensor;
    let data_type =
        DataType::from_name(&datatype).ok_or_else(|| format!("'{name}' has an unknown type: {datatype}"))?;
    Ok(TensorSpec { name, data_type, shape, optional })
}

fn column(data_type: DataType, shape: Vec<i64>, raw: Bytes) -> Result<OutputColumn, String> {
    let count = element_count(&shape);
    let count = count.ok_or_else(|| format!("its shape is {shape:?}"))?;
    let starts = match data_type.element_bytes() {
        Some(size) if count.checked_mul(size) == Some(raw.len()) => None,
        Some(_) => return Err(format!("{} bytes are no {shape:?} of {}", raw.len(), data_type.name())),
        None => {
            bytes_elements::check(&raw, count).map_err(|error| error.to_string())?;
            Some(bytes_elements::starts(&raw))
        }
    };
    Ok(OutputColumn { data_type, shape, raw, starts, classes: None })
}

fn with_rows(shape: &[i64], rows: usize) -> Vec<i64> {
    let mut shape = shape.to_vec();
    if let Some(first) = shape.first_mut() {
        *first = rows as i64;
    }
    shape
}
