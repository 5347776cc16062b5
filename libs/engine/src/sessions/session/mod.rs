//! An open model, whatever engine runs it. Workers, trials, golden samples and warming up use only this
//! interface.
//! A trial is a test run while a model loads. Further scores are outputs that only some requests ask for, such as
//! `decision_function`. A Python model's sample is the example input from which its signature was inferred.

mod opening;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use starling_domain::Signature;
use starling_domain::models::OutputClasses;

use crate::LoadError;
use crate::Notes;
use crate::chain::ChainSession;
use crate::devices::DeviceLimits;
use crate::gpu::gpu_context::GpuContext;
use crate::native::TreeSession;
use crate::onnx::category_rows;
use crate::onnx::onnx_session::OnnxSession;
use crate::onnx::output_kind::OutputKind;
use crate::outputs::output_classes::{self, OwnOutput};
use crate::outputs::output_map::OutputMap;
use crate::python::PythonSession;
use crate::python::breakage::Evidence;
use crate::remote::{CallMetadata, RemoteLink, RemoteResponse, RemoteSession};
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::tensor::check::CheckedRequest;
use crate::tensor::columns_in::SyntheticRow;
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::input_rules::InputRules;
use crate::tensor::scores;
use crate::text::TextSession;

pub struct RunOutput {
    /// The outputs of the signature.
    pub columns: Vec<OutputColumn>,
    /// Outputs of a Python model outside its signature, by name: scores that were requested, as FP64, and fields that
    /// its sample did not produce, as BYTES.
    pub extras: Vec<(String, OutputColumn)>,
    /// Replaces `columns` if the caller gets a service's response as it is.
    pub relayed: Option<Box<RemoteResponse>>,
    pub started: Instant,
    pub ended: Instant,
}

/// One session. Call `fill` before each `run`.
pub struct ModelSession {
    engine: Engine,
    engine_note: Option<String>,
    /// Set if ONNX Runtime runs the model on a GPU.
    gpu: Option<Box<GpuContext>>,
    /// Set if the version has the option `outputs`. A remote session applies that itself.
    mapped: Option<Arc<MappedOutputs>>,
    /// The width and classes of each of the engine's outputs, as seen in the first run.
    first_run: Arc<OnceLock<Vec<SeenOutput>>>,
}

struct SeenOutput {
    /// `None` unless it is a matrix.
    width: Option<i64>,
    classes: Option<Arc<str>>,
}

struct MappedOutputs {
    map: OutputMap,
    /// The index of each source among the engine's outputs. That of a further score is past the last of them.
    indexes: Vec<usize>,
    /// The further scores that are sources, which every run computes.
    scores: Vec<&'static str>,
    declared: Signature,
    kinds: Vec<OutputKind>,
}

/// The outcome of trying to compile a Python model.
pub(crate) struct Compilation {
    pub compiled: Option<TreeSession>,
    /// If false, further sessions make no offers either.
    has_native_calls: bool,
    engine_note: Option<String>,
}

enum Engine {
    Chain(Box<ChainSession>),
    Onnx(OnnxSession),
    Python(Box<PythonSession>),
    Remote(RemoteSession),
    Text(TextSession),
    Trees(TreeSession),
}

impl ModelSession {
    /// The engine that gets the requests.
    fn first_engine(&self) -> &Engine {
        if let Engine::Chain(chain) = &self.engine { &chain.first().session.engine } else { &self.engine }
    }

    /// The session that runs the pickled Python steps of a chain, or else this session.
    pub(crate) fn python_part(&self) -> &Self {
        if let Engine::Chain(chain) = &self.engine { chain.pickles().unwrap_or(self) } else { self }
    }

    fn process(&self) -> Option<&PythonSession> {
        if let Engine::Python(session) = &self.python_part().engine { Some(session) } else { None }
    }

    pub(crate) fn chain_mut(&mut self) -> Option<&mut ChainSession> {
        if let Engine::Chain(chain) = &mut self.engine { Some(chain) } else { None }
    }

    /// The size of all parts of a chain that run in this process; `None` for other models.
    pub fn chain_bytes(&self) -> Option<u64> {
        let Engine::Chain(chain) = &self.engine else { return None };
        Some(chain.file_bytes + chain.pickles().and_then(Self::native_bytes).unwrap_or(0))
    }

    /// Whether the requests go to a tokenizer.
    pub(crate) fn reads_texts(&self) -> bool {
        matches!(self.first_engine(), Engine::Text(_))
    }

    /// Whether a table of predictions keeps an output with several values as a list column, even if the table also
    /// has a column for each class.
    pub fn keeps_lists(&self) -> bool {
        match &self.engine {
            Engine::Chain(chain) => chain.last().session.keeps_lists(),
            _ => self.input_rules().accepts_null,
        }
    }

    /// Whether ONNX Runtime runs the model, or a part of it, on a GPU.
    pub(crate) fn has_graph_on_gpu(&self) -> bool {
        self.gpu.is_some()
            || matches!(&self.engine, Engine::Chain(chain) if chain.sessions().any(Self::has_graph_on_gpu))
    }

    pub fn limits(&self) -> DeviceLimits {
        let uses_gpu = self.has_graph_on_gpu() || self.process().is_some_and(|session| session.uses_gpu);
        if uses_gpu { DeviceLimits::GPU } else { DeviceLimits::CPU }
    }

    /// The most rows that one run can have, if the engine has a limit.
    pub fn rows_max(&self) -> Option<usize> {
        if let Engine::Onnx(session) = &self.engine { session.rows_max() } else { None }
    }

    /// Whether the native engine runs a model that Python has loaded.
    pub fn is_compiled(&self) -> bool {
        self.trees().is_some_and(|trees| trees.plan_file().is_some())
    }

    /// Returns what further sessions of a Python model need in order to get the same engine.
    pub(crate) fn compilation(&self) -> Option<Compilation> {
        let part = self.python_part();
        let compiled = if part.is_compiled() { part.trees().cloned() } else { None };
        let is_python_model = compiled.is_some() || part.has_process();
        let has_native_calls = part.process().is_some_and(|session| !session.native_calls.is_empty());
        is_python_model.then(|| Compilation {
            compiled,
            has_native_calls,
            engine_note: part.engine_note.clone(),
        })
    }

    /// For a tree model or a saved Python model: the engine that runs it and, if that is not the native one, the reason.
    pub fn engine_note(&self) -> Option<&str> {
        self.engine_note.as_deref()
    }

    pub(crate) fn trees(&self) -> Option<&TreeSession> {
        if let Engine::Trees(session) = &self.engine { Some(session) } else { None }
    }

    /// Returns the same session with its own buffers, which may run at the same time. Returns `None` if the
    /// session cannot be shared.
    pub fn another(&self) -> Option<Self> {
        let another = match &self.engine {
            Engine::Chain(chain) => chain.another().map(|chain| Engine::Chain(Box::new(chain))),
            Engine::Onnx(session) => session.another().map(Engine::Onnx),
            Engine::Text(session) => session.another().map(Engine::Text),
            Engine::Trees(session) => session.runs_on_one_thread().then(|| Engine::Trees(session.clone())),
            Engine::Remote(session) => Some(Engine::Remote(session.clone())),
            Engine::Python(_) => None,
        };
        let engine_note = self.engine_note.clone();
        let gpu = self.gpu.clone();
        let mapped = self.mapped.clone();
        another.map(|engine| Self {
            engine,
            engine_note,
            gpu,
            mapped,
            first_run: Arc::clone(&self.first_run),
        })
    }

    /// The classes and the width of each output that is a matrix, or one column picked from a matrix. A dynamic width
    /// is known only after a run. Fails if the option `classes` does not fit the model at `path`. Blocking.
    pub fn classes(&self, path: &Path) -> Result<Vec<OutputClasses>, LoadError> {
        let mut own = self.own_classes(path);
        if self.remote().is_none() {
            output_classes::add_declared(&mut own, path)?;
        }
        Ok(match &self.mapped {
            Some(mapped) => mapped.map.classes(&own),
            None => own,
        })
    }

    fn own_classes(&self, path: &Path) -> Vec<OutputClasses> {
        let described = match &self.engine {
            Engine::Chain(chain) => return chain.last().session.own_classes(&chain.last().part.path),
            Engine::Remote(session) => return session.classes().to_vec(),
            Engine::Onnx(_) => Vec::new(),
            Engine::Python(session) => session.description.classes.clone(),
            Engine::Text(session) => session.classes(),
            Engine::Trees(session) => session.classes(),
        };
        let outputs = self.own_signature().outputs.iter().zip(self.own_kinds()).enumerate();
        let outputs = outputs.map(|(index, (spec, kind))| {
            let seen = self.first_run.get().and_then(|all| all.get(index));
            let classes = described.get(index).cloned().flatten().or_else(|| seen?.classes.clone());
            OwnOutput { spec, kind: *kind, width: seen.and_then(|seen| seen.width), classes }
        });
        output_classes::for_model(outputs, path)
    }

    /// The outputs of [`Self::declared`] that have one JSON value for each row.
    pub(crate) fn json_outputs(&self) -> Vec<String> {
        let own = self.own_json_outputs();
        let Some(mapped) = &self.mapped else { return own.to_vec() };
        mapped
            .map
            .0
            .iter()
            .filter(|entry| own.contains(&entry.from))
            .map(|entry| entry.name.clone())
            .collect()
    }

    fn own_json_outputs(&self) -> &[String] {
        match &self.engine {
            Engine::Chain(chain) => chain.last().session.own_json_outputs(),
            Engine::Python(session) => &session.description.json_outputs,
            _ => &[],
        }
    }

    /// Whether a run uses only the thread that calls it.
    pub fn runs_on_one_thread(&self) -> bool {
        match &self.engine {
            Engine::Chain(chain) => chain.sessions().all(Self::runs_on_one_thread),
            Engine::Onnx(session) => session.runs_on_one_thread(),
            Engine::Text(session) => session.runs_on_one_thread(),
            Engine::Trees(session) => session.runs_on_one_thread(),
            Engine::Python(_) | Engine::Remote(_) => false,
        }
    }

    /// Whether the version renames or converts outputs by the option `outputs`. Always false for a remote version.
    pub(crate) fn maps_outputs(&self) -> bool {
        self.mapped.is_some()
    }

    /// See [`starling_domain::Version::is_detector`].
    pub(crate) fn is_detector(&self) -> bool {
        scores::is_detector(self.own_signature(), &self.input_rules())
    }

    /// Set for a remote version.
    pub fn remote(&self) -> Option<&RemoteLink> {
        if let Engine::Remote(session) = &self.engine { Some(session.link()) } else { None }
    }

    /// The shape of a remote service's requests and responses, as recorded during the push.
    pub(crate) fn contract(&self) -> Option<&str> {
        if let Engine::Remote(session) = &self.engine { session.contract() } else { None }
    }

    /// Specifies what the next run passes on to a remote service or to a class of MLServer.
    pub fn set_call_metadata(&mut self, terms: impl FnOnce() -> CallMetadata) {
        match &mut self.engine {
            Engine::Remote(session) => session.terms = terms(),
            Engine::Python(session) if session.description.input_rules.takes_messages => {
                session.caller_parts = Some(terms().parts);
            }
            _ => {}
        }
    }

    /// See [`crate::mlserver`].
    pub fn takes_messages(&self) -> bool {
        match &self.engine {
            Engine::Python(session) => session.description.input_rules.takes_messages,
            Engine::Remote(session) => session.takes_messages(),
            _ => false,
        }
    }

    /// Whether a node may run the model on rows of its own choice, to check that it still works.
    pub fn takes_probes(&self) -> bool {
        self.remote().is_none() && self.process().is_none_or(|session| !session.description.refuses_probes)
    }

    pub fn declared(&self) -> &Signature {
        self.mapped.as_ref().map_or_else(|| self.own_signature(), |mapped| &mapped.declared)
    }

    fn own_signature(&self) -> &Signature {
        match &self.engine {
            Engine::Chain(chain) => &chain.declared,
            Engine::Remote(session) => session.declared(),
            Engine::Onnx(session) => session.declared(),
            Engine::Python(session) => &session.description.declared,
            Engine::Trees(session) => session.declared(),
            Engine::Text(session) => session.declared(),
        }
    }

    /// The names that the model's file gives its features, in the order of its training data; empty if it has none.
    pub(crate) fn feature_names(&self) -> Vec<String> {
        match &self.engine {
            Engine::Chain(chain) => chain.first().session.feature_names(),
            Engine::Onnx(session) => session.feature_names(),
            Engine::Python(session) => session.description.feature_names.clone(),
            Engine::Trees(session) => session.feature_names().to_vec(),
            Engine::Text(_) | Engine::Remote(_) => Vec::new(),
        }
    }

    /// Whether the declared signature is complete, so that no trial run is needed.
    pub(crate) fn is_fully_declared(&self) -> bool {
        matches!(self.engine, Engine::Text(_) | Engine::Remote(_)) || self.takes_messages()
    }

    /// Whether the first axis of all inputs is a batch axis of dynamic length.
    pub(crate) fn takes_any_number_of_rows(&self) -> bool {
        if let Engine::Onnx(session) = &self.engine { session.takes_any_number_of_rows() } else { true }
    }

    /// Reason why rows may change each other's predictions whatever a trial shows, as in arbitrary code.
    pub fn may_mix_rows(&self) -> Option<&str> {
        self.process()?.description.may_mix_rows.as_deref()
    }

    /// Whether one call of a Python model keeps all the threads of its process busy.
    pub(crate) fn has_own_threads(&self) -> bool {
        matches!(&self.engine, Engine::Python(session) if session.description.has_own_threads)
    }

    /// Whether the model is known or declared to treat rows independently, so that a trial can only refute it.
    pub(crate) fn has_independent_rows(&self) -> bool {
        matches!(self.engine, Engine::Python(_) | Engine::Trees(_)) && self.may_mix_rows().is_none()
    }

    /// See [`crate::tensor::respond::MLFLOW_FORM_PARAMETER`].
    pub fn mlflow_form(&self) -> Option<&str> {
        match &self.engine {
            // The form is that of the model's own outputs.
            _ if self.maps_outputs() => None,
            Engine::Python(session) => session.description.mlflow_form.as_deref(),
            Engine::Trees(session) => session.mlflow_form(),
            _ => None,
        }
    }

    /// Explains why the model may now predict differently than in a release that had a fault; `None` if it does
    /// not. Golden samples that such a release recorded must not keep a registered version from loading.
    pub fn correction(&self) -> Option<&str> {
        match &self.engine {
            Engine::Chain(chain) => chain.pickles()?.correction(),
            Engine::Python(session) => session.description.correction.as_deref(),
            Engine::Trees(session) => session.correction(),
            Engine::Text(session) => session.correction(),
            _ => None,
        }
    }

    pub fn notes(&self) -> &Notes {
        match &self.engine {
            Engine::Chain(chain) => chain.pickles().map_or(Notes::NONE, Self::notes),
            Engine::Python(session) => &session.description.notes,
            Engine::Trees(session) => session.notes(),
            Engine::Remote(session) => session.notes(),
            Engine::Onnx(_) | Engine::Text(_) => Notes::NONE,
        }
    }

    /// Python and the packages that a Python model has imported, with their versions.
    pub fn packages(&self) -> Option<&str> {
        Some(&self.process()?.description.packages)
    }

    /// All packages with which Python has loaded the model, one on each line; `None` unless Starling installed them.
    pub(crate) fn environment(&self) -> Option<&str> {
        match &self.engine {
            Engine::Chain(chain) => chain.pickles()?.environment(),
            Engine::Python(session) => session.description.environment.as_deref(),
            Engine::Trees(session) => session.environment(),
            Engine::Onnx(_) | Engine::Remote(_) | Engine::Text(_) => None,
        }
    }

    /// The forms of input that the model accepts besides those of its signature.
    pub fn input_rules(&self) -> InputRules {
        match &self.engine {
            Engine::Chain(chain) => chain.input_rules(chain.first().session.input_rules()),
            Engine::Python(session) => session.description.input_rules.clone(),
            Engine::Trees(session) => session.input_rules().clone(),
            Engine::Remote(session) => session.input_rules(),
            Engine::Onnx(session) => {
                let is_column = |input: &starling_domain::models::TensorSpec| {
                    !input.optional && matches!(input.shape[..], [-1] | [-1, 1])
                };
                InputRules {
                    has_columns: session.declared().inputs.iter().all(is_column),
                    ..InputRules::default()
                }
            }
            Engine::Text(_) => InputRules::default(),
        }
    }

    /// Like [`Self::input_rules`], and also reads the categories in the graph of an ONNX model at `path`. Blocking.
    pub fn input_rules_with_categories(&self, path: &Path) -> InputRules {
        if let Engine::Chain(chain) = &self.engine {
            return chain
                .input_rules(chain.first().session.input_rules_with_categories(&chain.first().part.path));
        }
        let Engine::Onnx(session) = &self.engine else { return self.input_rules() };
        InputRules { categories: category_rows::known_texts(path, session.declared()), ..self.input_rules() }
    }

    /// Maximum number of bytes of requests that run together; `None` if only their rows count.
    pub fn shared_bytes_max(&self) -> Option<usize> {
        self.reads_texts().then_some(self.limits().shared_text_bytes)
    }

    /// Kinds of the outputs, in the model's order.
    pub(crate) fn output_kinds(&self) -> &[OutputKind] {
        self.mapped.as_ref().map_or_else(|| self.own_kinds(), |mapped| &mapped.kinds)
    }

    fn own_kinds(&self) -> &[OutputKind] {
        match &self.engine {
            Engine::Chain(chain) => chain.last().session.own_kinds(),
            Engine::Remote(session) => session.output_kinds(),
            Engine::Onnx(session) => session.output_kinds(),
            Engine::Text(session) => session.output_kinds(),
            Engine::Python(session) => session.output_kinds(),
            Engine::Trees(session) => session.output_kinds(),
        }
    }

    /// Explains after a failed run which shapes of the request contradict the names of the model's axes;
    /// `None` if the names show no contradiction.
    pub fn disagreement(&self, request: &CheckedRequest) -> Option<String> {
        match &self.engine {
            Engine::Chain(chain) => chain.first().session.disagreement(request),
            Engine::Onnx(session) => session.disagreement(request),
            Engine::Text(_) | Engine::Python(_) | Engine::Remote(_) | Engine::Trees(_) => None,
        }
    }

    /// Fills the buffers for the next run with the contents of the requests.
    pub fn fill(&mut self, requests: &[Arc<CheckedRequest>]) {
        match &mut self.engine {
            Engine::Chain(chain) => chain.fill(requests),
            Engine::Onnx(session) => session.fill(requests),
            Engine::Text(session) => session.fill(requests),
            Engine::Python(session) => session.fill(requests),
            Engine::Remote(session) => session.fill(requests),
            Engine::Trees(session) => session.fill(requests),
        }
        // A request selects a further score by an index past the last mapped output. The engine counts from its own
        // outputs instead, so it is given the names.
        if let Some(mapped) = &self.mapped {
            self.want_scores(scores::wanted_by_any(&mapped.declared, requests));
        }
    }

    /// Replaces the further scores that [`Self::fill`] has found in the requests. The mapped ones are always computed.
    pub(crate) fn want_scores(&mut self, mut scores: Vec<&'static str>) {
        if let Some(mapped) = &self.mapped {
            scores.retain(|name| !mapped.scores.contains(name));
            scores.extend(&mapped.scores);
        }
        match &mut self.engine {
            Engine::Chain(chain) => chain.scores = scores,
            Engine::Python(session) => session.want_scores(scores),
            Engine::Trees(session) => session.scores = scores,
            _ => {}
        }
    }

    /// A request that the model itself gives as an example; `None` if it has none.
    pub fn sample(&self) -> Option<CheckedRequest> {
        match &self.engine {
            Engine::Chain(chain) => chain.first().session.sample(),
            Engine::Onnx(_) | Engine::Text(_) => None,
            Engine::Python(session) => (!self.takes_messages()).then(|| session.sample()),
            Engine::Remote(session) => session.sample(),
            Engine::Trees(session) => session.sample(),
        }
    }

    /// Reason why the session can run no more, because its process has ended; `None` while it can.
    pub fn loss(&self) -> Option<String> {
        self.process()?.loss()
    }

    /// Whether the last run has destroyed the CUDA context of a Python model. That is a [`Self::loss`] too.
    pub fn has_lost_gpu(&self) -> bool {
        self.process().is_some_and(|session| session.has_lost_gpu)
    }

    /// Makes further runs count toward [`Self::breakage`]. A failed run may then be followed by one of the sample, if
    /// the model takes probes.
    pub fn watch_for_breakage(&self) {
        if let Some(session) = self.process() {
            session.watch_for_breakage();
        }
    }

    /// Set while the process of a Python model keeps failing for a reason other than its rows.
    pub fn breakage(&self) -> Option<Evidence> {
        self.process()?.breakage()
    }

    pub fn has_process(&self) -> bool {
        self.process().is_some()
    }

    /// The part of a chain in which the last run has ended, or else this session.
    pub(crate) fn latest_part(&self) -> &Self {
        if let Engine::Chain(chain) = &self.engine { &chain.latest().session } else { self }
    }

    /// Whether the native engine runs a compiled form of the user's own Python code.
    pub(crate) fn has_compiled_code(&self) -> bool {
        self.python_part().trees().is_some_and(TreeSession::has_own_code)
    }

    /// Whether it is the process of a Python model that is known or declared to keep nothing between calls.
    pub fn is_stateless_process(&self) -> bool {
        self.process().is_some_and(|session| session.description.is_stateless)
    }

    /// Memory that the session's own processes take; `None` if it runs in this process.
    pub fn process_bytes(&self) -> Option<u64> {
        // Each session of such a chain has its own copy of the other parts.
        Some(self.process()?.process_bytes() + self.chain_bytes().unwrap_or(0))
    }

    /// The part of [`Self::process_bytes`] that is in this process: native calls, and the other parts of a chain.
    pub fn in_process_bytes(&self) -> u64 {
        self.process()
            .map_or(0, |session| session.native_calls.heap_bytes() as u64 + self.chain_bytes().unwrap_or(0))
    }

    /// Memory that all sessions of the model share; `None` unless the native engine runs it.
    pub fn native_bytes(&self) -> Option<u64> {
        self.trees().map(|trees| trees.heap_bytes() as u64)
    }

    /// Calls `callback` with the reason if the session is lost before it is dropped.
    pub fn when_lost(&self, callback: impl FnOnce(String) + Send + 'static) {
        if let Some(session) = self.process() {
            session.when_lost(callback);
        }
    }

    /// Fills the buffers for the next run with synthetic rows, one for each item of `kinds`. Other dynamic axes
    /// have length 1. If the model has a sample, the rows are taken from there. A remote version fails such a run without
    /// a call.
    pub fn fill_with_samples<R: Into<SyntheticRow>>(
        &mut self,
        kinds: impl ExactSizeIterator<Item = R> + Clone,
    ) {
        match &mut self.engine {
            Engine::Chain(chain) => chain.fill_with_samples(kinds),
            Engine::Onnx(session) => session.fill_with_samples(kinds),
            Engine::Text(session) => session.fill_with_samples(kinds.len()),
            Engine::Python(session) => session.fill_with_samples(kinds),
            Engine::Remote(session) => session.fill(&[]),
            Engine::Trees(session) => session.fill_with_samples(kinds.len()),
        }
        if self.mapped.is_some() {
            self.want_scores(Vec::new());
        }
    }

    /// Runs the model on the filled buffers. Blocking; `stop` ends the run early with an error.
    pub fn run(&mut self, stop: &RunStop) -> Result<RunOutput, RunError> {
        let limits = self.limits();
        let ran = match &mut self.engine {
            Engine::Chain(chain) => chain.run(stop),
            Engine::Onnx(session) => session.run(stop),
            Engine::Text(session) => session.run(stop, limits),
            Engine::Python(session) => session.run(stop),
            Engine::Remote(session) => session.run(stop),
            Engine::Trees(session) => session.run(stop),
        };
        let ran = ran.inspect_err(|error| self.gpu.iter().for_each(|gpu| gpu.check_after(error)))?;

        let seen = |column: &OutputColumn| SeenOutput {
            width: if let [_, width] = column.shape[..] { Some(width) } else { None },
            classes: column.classes.clone(),
        };
        self.first_run.get_or_init(|| ran.columns.iter().map(seen).collect());
        let Some(mapped) = &self.mapped else { return Ok(ran) };

        let columns = mapped.map.0.iter().zip(&mapped.indexes).map(|(output, index)| {
            let score = || ran.extras.iter().find(|(name, _)| *name == output.from).map(|(_, column)| column);
            let source = ran.columns.get(*index).or_else(score);
            output.apply(source.ok_or_else(|| format!("the model has not computed '{}'", output.from))?)
        });
        let columns =
            columns.collect::<Result<_, _>>().map_err(|problem| RunError::Failed(problem.into()))?;

        // The option `outputs` lists all outputs, so drop undeclared fields and keep only the further scores.
        let extras =
            ran.extras.into_iter().filter(|(name, _)| scores::SCORES.contains(&name.as_str())).collect();
        Ok(RunOutput { columns, extras, ..ran })
    }
}
