//! Holds the data that all users of a loaded version share: its queue, its settings with defaults, and its counters.
//! Local instances run on the data-plane threads (cores), and dedicated ones on threads of their own.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use starling_domain::Signature;
use starling_domain::models::{DeviceKind, OutputClasses, VersionSettings};
use starling_engine::bundle::ModelKind;
use starling_engine::devices::{self, Device};
use starling_engine::error::{DeclinedStatus, RunFault};
use starling_engine::gpu::gpu_options::GpuOptions;
use starling_engine::mlserver::is_message;
use starling_engine::parameters::RELAYED;
use starling_engine::remote::RemoteLink;
use starling_engine::sessions::session::ModelSession;
use starling_engine::sessions::session_options::SessionOptions;
use starling_engine::tensor::check::CheckedRequest;
use starling_engine::tensor::input_rules::InputRules;
use starling_engine::tensor::respond::{keep_lists, note_binary_inputs, note_mlflow_form};
use starling_engine::tensor::{absent_keys, feast_times, resolved_cells};
use starling_engine::version_key::VersionKey;
use starling_engine::{EngineContext, ExceptionLog, InferError, LoadError};
use starling_engine::{ModelEnv, Notes};
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_proto::peer::RunNotes;

use super::crashes::CrashSuspect;
use super::example_input::ExampleInput;
use super::extra_instances::ExtraInstances;
use super::in_flight_ages::AgeBucket;
use super::instance_thread::ThreadStarter;
use super::local_instances::LocalInstances;
use super::restore::OverflowRequest;
use super::version_liveness::VersionLiveness;
use crate::context::RunContext;
use crate::queue_policy::QueuePolicy;
use crate::scheduling::for_service::RemoteCallContext;
use crate::scheduling::local::UsualSize;
use crate::scheduling::queue::{
    Arrival, ArrivalKind, BatchLimits, COPY_CLASS, QueueDefaults, QueueRules, QueuedRequest, RequestQueue,
};
use crate::scheduling::run_cost::{MAX_BATCH_MAX, RunCost, TimingScope};
use crate::scheduling::wait_estimator::Parallelism;
use crate::timed_response::TimedResponse;
use crate::traffic::metrics::VersionMetrics;
use crate::traffic::run_statistics::RunStatistics;

const COPY_POLICY: QueuePolicy = QueuePolicy { class: COPY_CLASS, timeout: None };

/// Shortest result of [`VersionPlan::watch_period`].
const WATCH_PERIOD_MIN: Duration = Duration::from_millis(10);
/// Applies if the settings of a version do not limit the time of a run.
const MAX_RUN_TIME_DEFAULT: Duration = Duration::from_secs(30);
/// Maximum number of instances per device. Settings beyond this limit, the next one and `MAX_BATCH_MAX` are mistakes,
/// and would cost the node its memory.
pub const INSTANCES_MAX: u32 = 64;
/// Maximum number of intra-op threads per session.
pub const THREADS_MAX: u32 = 256;
/// Maximum number of bytes of a request that runs unsplit although it has more rows than the batch size.
const UNSPLIT_BYTES_MAX: usize = 4 << 20;
/// One request runs and one is next. If more are in flight, some of them wait.
const REQUESTS_PER_CORE: usize = 2;

/// Describes how a version runs. The supervisor creates it, and the version's actor completes it during the load.
#[derive(Clone)]
pub(crate) struct VersionPlan {
    pub key: VersionKey,
    pub runtime: EngineContext,
    pub file: PathBuf,
    /// Set by the actor of the version, because the supervisor must not wait for the disk.
    pub kind: ModelKind,
    /// Set like `kind`.
    pub gpu_options: GpuOptions,
    /// Set like `kind`. See [`EngineContext::prefers_cpu`].
    pub prefers_cpu: bool,
    pub signature: Arc<Signature>,
    pub settings: VersionSettings,
    /// Set by the actor of the version if the loaded model may be unsafe to batch.
    pub unbatched: Option<Unbatched>,
    /// Set by the actor of the version, for a tree model: the engine that runs it, and why.
    pub engine_note: Option<String>,
    /// Set by the actor of the version if a Python model or its compiled form gives the outputs. Its class
    /// probabilities are then marked, so that Kafka streams still write them as one list.
    pub keeps_lists: bool,
    /// The variables with which Python has loaded the model. `None` if its files need no Python.
    pub env: Option<ModelEnv>,
    /// The notes of the first session.
    pub notes: Notes,
    /// The packages that the first session of a Python model has loaded.
    pub packages: Option<String>,
    pub classes: Vec<OutputClasses>,
    /// Set by the actor of the version, for an MLflow model.
    pub mlflow_form: Option<String>,
    /// Set by the actor of the version: how the inputs of requests are checked and converted.
    pub input_rules: InputRules,
    /// Set by the actor of the version: the size of a Python model's process after its warm-up.
    pub process_bytes: u64,
    /// Set by the actor of the version. See [`ModelSession::in_process_bytes`].
    pub in_process_bytes: u64,
    /// Set by the actor of the version: the size of a model in the native engine, which its sessions share.
    pub native_bytes: Option<u64>,
    /// Set by the actor of the version: the number of copies of the model in the memory of the host.
    pub copies: usize,
    /// Set by the actor of the version: whether it is a stateless Python model, which may get more processes, and its
    /// settings leave the number of instances open.
    pub may_add_instances: bool,
    /// Set by the actor of the version: whether health probes may run the model.
    pub takes_probes: bool,
    /// Set by the actor of the version: whether it has no side effects, and so may repeat another version's requests.
    pub is_repeatable: bool,
    /// Set by the actor of a remote version: its service, and that service's limit on concurrent calls at load time.
    pub remote: Option<(RemoteLink, usize)>,
    /// Bounds of this node for versions that do not set their own.
    pub queue_defaults: QueueDefaults,
    /// Cores of the data plane; 0 if there is none.
    pub cores: usize,
    pub starter: ThreadStarter,
}

/// A Python model whose signature allows batches, but that is not known or declared to treat rows independently.
#[derive(Clone)]
pub(crate) struct Unbatched {
    /// The reason, and how to turn batching on.
    pub notice: String,
    /// Rows per run that it would have with batching. The capacity of its queue depends on them.
    pub measured_rows: usize,
}

impl VersionPlan {
    /// The error may enter the Raft log, so text from the model's own code goes only to the node's log. Blocking.
    pub(crate) fn open(&self, options: &SessionOptions) -> Result<ModelSession, String> {
        ModelSession::open(&self.runtime, &self.file, options).map_err(|error| match error {
            LoadError::Code(reason) if reason.has_quotation() => {
                let model = &self.key.model;
                let version = self.key.ordinal.get();
                tracing::warn!(%model, version, error = reason.with_quotation(), "a model has failed to load");
                reason.pointing_to_log()
            }
            other => other.to_string(),
        })
    }

    /// Refuses settings that no node can honour.
    pub(crate) fn check_settings(&self) -> Result<(), String> {
        let VersionSettings { instances, threads, max_batch, .. } = self.settings;
        for (name, value, max) in [
            ("instances", instances, INSTANCES_MAX),
            ("threads", threads, THREADS_MAX),
            ("max_batch", max_batch, MAX_BATCH_MAX),
        ] {
            if value > max {
                return Err(format!("{name} is {value}; at most {max} is allowed"));
            }
        }
        Ok(())
    }

    pub(crate) fn batching(&self) -> bool {
        self.signature.batchable
            && !self.settings.batching_disabled
            && self.unbatched.is_none()
            && (self.kind != ModelKind::Remote || self.settings.max_batch > 1)
    }

    /// Number of instances on each device. If instances share one session, the default is two: one runs while
    /// the responses of the other are sent.
    pub(crate) fn instances(&self) -> usize {
        if let Some((_, concurrency)) = self.remote {
            return concurrency;
        }
        match self.settings.instances {
            0 if self.cores > 1 && self.instances_share_a_session() => 2,
            given => given.max(1) as usize,
        }
    }

    /// Number of instances on all devices together.
    pub(crate) fn instances_in_all(&self) -> usize {
        self.instances() * self.devices().map_or(1, |devices| devices.len())
    }

    fn instances_share_a_session(&self) -> bool {
        let on_cpu = self.devices().is_ok_and(|devices| devices == [Device::Cpu]);
        on_cpu && self.may_share_sessions(Device::Cpu)
    }

    /// Whether several threads may run one session. A Python process serves only one thread.
    pub(crate) fn may_share_sessions(&self, device: Device) -> bool {
        !self.kind.needs_python() && self.session_options(device).may_be_shared(&self.runtime)
    }

    pub(crate) fn session_options(&self, device: Device) -> SessionOptions {
        SessionOptions {
            threads: self.settings.threads.max(1) as usize,
            spinning: self.settings.spinning,
            device,
            max_memory_bytes: self.settings.max_memory_bytes,
        }
    }

    /// Devices on which the version runs. Each device has its own sessions.
    pub(crate) fn devices(&self) -> Result<Vec<Device>, String> {
        let devices = self.runtime.devices_for(self.kind);
        // Python runs XGBoost and LightGBM files on the CPU too, whatever their version asks for.
        let is_for_cpu =
            self.kind == ModelKind::Trees || self.prefers_cpu && self.settings.device == DeviceKind::Any;
        let wanted = if is_for_cpu { DeviceKind::Cpu } else { self.settings.device };
        let chosen = devices::choose(devices, wanted).map_err(|error| error.to_string())?;
        self.gpu_options.allowed_devices(chosen).map_err(|error| error.to_string())
    }

    pub(crate) fn queue_rules(&self, instances: usize, max_rows: usize) -> QueueRules {
        let (max_requests, max_time) = self.queue_defaults.bounds(self.settings.max_queue);
        let model = self.key.model.to_string();
        QueueRules { model, max_requests, max_time, parallelism: Parallelism { instances, max_rows } }
    }

    pub(crate) fn max_run_time(&self) -> Duration {
        match self.settings.max_run_time_millis {
            0 => MAX_RUN_TIME_DEFAULT,
            millis => Duration::from_millis(millis),
        }
    }

    /// Time between two checks of whether a run takes too long. It is a twentieth of the time that a run may
    /// take, up to `longest`.
    pub(crate) fn watch_period(&self, longest: Duration) -> Duration {
        (self.max_run_time() / 20).clamp(WATCH_PERIOD_MIN, longest)
    }
}

#[derive(Debug)]
pub(crate) struct ServeError {
    pub error: InferError,
    /// Set if another node may run the request, because there was no capacity for it here, or the version was
    /// unloaded before it ran.
    pub overflow: Option<OverflowRequest>,
}

impl From<InferError> for ServeError {
    fn from(error: InferError) -> Self {
        Self { error, overflow: None }
    }
}

impl From<ServeError> for InferError {
    fn from(not_answered: ServeError) -> Self {
        not_answered.error
    }
}

pub(crate) struct ServedVersion {
    pub plan: VersionPlan,
    pub ordinal_text: String,
    /// Signature that applies to requests, in the form that the model takes. It is not batchable if batching is off.
    pub effective: Signature,
    pub usual_size: UsualSize,
    /// Queue of the dedicated instances. Local instances have queues of their own.
    pub queue: RequestQueue,
    /// Set if the version runs on the cores of the data plane.
    pub local_instances: Option<LocalInstances>,
    /// The batch size of the settings, or else the one that was measured at load.
    pub max_batch: usize,
    /// Set if runs may have more rows than `max_batch`.
    run_cost: Option<Mutex<RunCost>>,
    /// Maximum number of bytes of requests that run together; `None` if only their rows count.
    max_batch_bytes: Option<usize>,
    pub extra_instances: Mutex<ExtraInstances>,
    pub statistics: RunStatistics,
    pub metrics: VersionMetrics,
    /// Identifies this version in the crash record if its run kills the process.
    pub suspect: CrashSuspect,
    pub liveness: VersionLiveness,
    pub example_input: ExampleInput,
    /// Set once an output had another number of rows than its batch. Requests run one by one from then on.
    pub concatenation_off: AtomicBool,
    /// Number of instances, including those that were given up during a run and whose thread is still in it.
    pub live_workers: AtomicUsize,
    /// Number of dedicated instances that can run requests.
    pub open_sessions: AtomicUsize,
    /// Number of requests and copies that failed because their run crashed an instance or had to be ended.
    pub fatal_runs: AtomicUsize,
    in_flight: AtomicUsize,
    exceptions: Mutex<ExceptionLog>,
    failure: ArcSwapOption<String>,
}

impl ServedVersion {
    pub(crate) fn new(
        plan: VersionPlan,
        max_batch: usize,
        run_cost: Option<RunCost>,
        max_batch_bytes: Option<usize>,
        metrics: VersionMetrics,
        local_instances: Option<LocalInstances>,
    ) -> Self {
        let effective = Signature { batchable: plan.batching(), ..plan.signature.native().into_owned() };
        let liveness = VersionLiveness::new(&effective, plan.max_run_time()).with_probes(plan.takes_probes);
        let queue = RequestQueue::new(plan.queue_rules(plan.instances_in_all(), max_batch));
        let queue = queue.waking_at_once(plan.remote.is_some());
        let measured_rows = plan.unbatched.as_ref().map_or(1, |unbatched| unbatched.measured_rows);
        Self {
            ordinal_text: plan.key.ordinal.to_string(),
            usual_size: UsualSize::new(&effective),
            effective,
            queue: queue.with_capacity_of_batches(measured_rows),
            local_instances,
            max_batch,
            run_cost: run_cost.map(Mutex::new),
            max_batch_bytes,
            extra_instances: Mutex::default(),
            statistics: RunStatistics::new(max_batch),
            metrics,
            suspect: CrashSuspect::new(&plan.key),
            liveness,
            example_input: ExampleInput::default(),
            concatenation_off: AtomicBool::new(false),
            live_workers: AtomicUsize::new(0),
            open_sessions: AtomicUsize::new(0),
            fatal_runs: AtomicUsize::new(0),
            in_flight: AtomicUsize::new(0),
            exceptions: Mutex::new(ExceptionLog::new(Some(plan.key.clone()))),
            failure: ArcSwapOption::empty(),
            plan,
        }
    }

    pub(crate) fn model(&self) -> &str {
        self.plan.key.model.as_str()
    }

    pub(crate) fn batch_limits(&self) -> BatchLimits {
        if self.concatenation_off.load(Relaxed) {
            return BatchLimits { max_rows: 1, max_bytes: None, max_delay: Duration::ZERO };
        }
        let max_delay = if self.plan.batching() {
            Duration::from_micros(self.plan.settings.max_queue_delay_micros)
        } else {
            Duration::ZERO
        };
        let max_rows = match &self.run_cost {
            // With a delay, a batch that could always grow would always wait.
            Some(cost) if max_delay.is_zero() => cost.lock().limits().joined,
            _ => self.max_batch,
        };
        BatchLimits { max_rows, max_bytes: self.max_batch_bytes, max_delay }
    }

    /// Maximum number of rows of this request that run at once. Copies keep their runs short, because requests
    /// wait for them.
    fn rows_at_once(&self, arrival: &Arrival) -> usize {
        let request = &arrival.request;
        match &self.run_cost {
            Some(cost) if request.rows > self.max_batch && arrival.kind != ArrivalKind::Copy => {
                let by_bytes = UNSPLIT_BYTES_MAX / request.bytes().div_ceil(request.rows).max(1);
                cost.lock().limits().unsplit.min(by_bytes).max(self.max_batch)
            }
            _ => self.max_batch,
        }
    }

    /// Records a run of a dedicated instance.
    pub(crate) fn record_run(&self, took: Duration, measured: TimingScope) {
        if let (Some(cost), TimingScope::Rows(rows)) = (&self.run_cost, measured) {
            cost.lock().record(rows, took);
        }
        self.queue.record_run(took, measured);
    }

    /// Answers a request. Failures enter the statistics here, and successes through the caller's `RequestTimer`. The
    /// request is checked before the future is created, so that the future holds only its checked form.
    pub(crate) fn infer(
        &self,
        request: ModelInferRequest,
        run: &RunContext<'_>,
    ) -> impl Future<Output = Result<TimedResponse, ServeError>> + Send {
        let mut in_flight = InFlight::enter(self, run.arrived);
        let notes = self.notes_on(&request);
        let checked = self.check(request, run);
        async move {
            let mut outcome = match &checked {
                Ok(arrival) => self.run_or_give_back(arrival).await,
                Err(refused) => Err(refused.clone().into()),
            };
            in_flight.mark_ended();

            // The rows of a failed shared run are retried one by one, and are counted then.
            if run.facts.is_shared && outcome.is_err() {
                return outcome;
            }

            if let Ok(arrival) = &checked {
                self.count_unknown_categories(&arrival.request);
            }
            if let (Err(failed), Ok(arrival)) = (&outcome, &checked) {
                self.log_exception(&failed.error, &arrival.request, run.request_id);
            }
            if let Ok(answer) = &mut outcome {
                answer.notes = notes;
            }

            match (&outcome, &checked) {
                (Ok(_), Ok(arrival)) if !self.is_oversize(&arrival.request, self.max_batch) => {
                    self.liveness.record_success(&arrival.request, Instant::now());
                }
                (Ok(_), _) => self.liveness.ages.succeed(Instant::now()),
                (Err(ServeError { error, .. }), _) => {
                    self.statistics.failure(run.arrived.elapsed(), error);
                    self.metrics.refused(error);
                    self.liveness.mark_suspect();
                }
            }

            outcome
        }
    }

    /// Notes how the request's values are interpreted. Most requests have no notes, and need no allocation.
    fn notes_on(&self, request: &ModelInferRequest) -> Option<Arc<RunNotes>> {
        let rules = &self.plan.input_rules;
        let notes = RunNotes {
            has_repeated_rows: rules.rows_to_repeat(&self.effective, request).is_some(),
            resolved_cells: resolved_cells::from_request(rules, &self.effective, request),
            feast_times: feast_times::marked(&rules.times, request),
            absent_as: absent_keys::note(&rules.absent_as, request),
        };
        (notes != RunNotes::default()).then(|| Arc::new(notes))
    }

    fn check(&self, request: ModelInferRequest, run: &RunContext<'_>) -> Result<Arrival, InferError> {
        let model_parameters = &self.plan.input_rules.parameters;
        let terms =
            QueuePolicy::read(self.model(), &self.plan.settings, &request.parameters, model_parameters)?;
        self.arrival(request, run, terms, ArrivalKind::Requested)
    }

    /// Checks a request and prepares it for the queue. A body that is passed on to a remote service need not fit the
    /// signature. Any other body that could not be fully read is refused, unless it is a copy of plain JSON.
    fn arrival(
        &self,
        mut request: ModelInferRequest,
        run: &RunContext<'_>,
        terms: QueuePolicy,
        kind: ArrivalKind,
    ) -> Result<Arrival, InferError> {
        let for_service = if self.plan.input_rules.takes_messages {
            Some(RemoteCallContext::with_message(self, run)?)
        } else {
            RemoteCallContext::new(self, &mut request, run)
        };
        let unread = run.facts.body.as_ref().filter(|body| !body.unread.is_empty());
        let unread = unread.filter(|body| kind != ArrivalKind::Copy || is_message(body));
        let placeholder_request =
            for_service.as_ref().and_then(|it| it.parts.placeholder_request(&request.id));
        let checked = match (placeholder_request, unread) {
            (Some(placeholder_request), _) => placeholder_request,
            // This version may replace a remote service that accepts such a body. Count the request as declined, so
            // that a rollout sees the difference.
            (None, Some(body)) => {
                let fault = RunFault::Declined(DeclinedStatus::BadRequest);
                return Err(InferError::Quoted(fault, Box::new(body.unread.clone().into())));
            }
            (None, None) => self.plan.input_rules.check(self.model(), &self.effective, request)?,
        };
        let request = Arc::new(checked);

        let check = run.arrived.elapsed();
        Ok(Arrival { request, check, terms, deadline: run.deadline, for_service, kind })
    }

    fn count_unknown_categories(&self, request: &CheckedRequest) {
        for (index, count) in self.plan.input_rules.unknown_categories(request) {
            self.metrics.count_unknown_categories(&self.effective.inputs[index].name, count);
        }
    }

    async fn run_or_give_back(&self, arrival: &Arrival) -> Result<TimedResponse, ServeError> {
        self.run(arrival).await.map_err(|error| {
            // Another node would only call an overloaded service again.
            let may_run_elsewhere = matches!(error, InferError::Unavailable(_))
                || matches!(error, InferError::Overloaded { .. }) && self.plan.remote.is_none();
            let overflow = || OverflowRequest {
                request: Arc::clone(&arrival.request),
                terms: arrival.terms,
                model_parameter_names: self.plan.input_rules.parameters.clone(),
                parts: arrival.for_service.as_ref().map(|it| Arc::clone(&it.parts)),
            };
            ServeError { error, overflow: may_run_elsewhere.then(overflow) }
        })
    }

    /// Answers a copy of a request, for which no client waits. The copy runs only if no request waits, and
    /// appears in no statistics. Its own priority and timeout are ignored.
    pub(crate) async fn infer_copy(
        &self,
        request: ModelInferRequest,
        run: &RunContext<'_>,
    ) -> Result<TimedResponse, InferError> {
        let arrival = self.arrival(request, run, COPY_POLICY, ArrivalKind::Copy)?;
        self.run(&arrival).await.inspect_err(|error| self.log_exception(error, &arrival.request, ""))
    }

    /// Like [`Self::infer_copy`], but logs no exception, because the request is not meant for this version.
    pub(crate) async fn repeat(
        &self,
        request: ModelInferRequest,
        run: &RunContext<'_>,
    ) -> Result<TimedResponse, InferError> {
        self.run(&self.arrival(request, run, COPY_POLICY, ArrivalKind::Copy)?).await
    }

    fn log_exception(&self, error: &InferError, request: &CheckedRequest, request_id: &str) {
        if let InferError::Quoted(_, reason) = error
            && let Some(traceback) = reason.traceback()
        {
            self.exceptions.lock().add(traceback, &request.id, request_id, false);
        }
    }

    async fn run(&self, arrival: &Arrival) -> Result<TimedResponse, InferError> {
        let max_rows = self.rows_at_once(arrival);
        let mut answer = if self.is_oversize(&arrival.request, max_rows) {
            Box::pin(self.serve_oversize(arrival, max_rows)).await
        } else {
            self.serve_unsplit(arrival).await
        };
        if self.plan.input_rules.takes_messages
            && let Ok(answer) = &mut answer
        {
            answer.response.parameters.insert(RELAYED.to_owned(), InferParameter::TRUE);
        } else if self.plan.keeps_lists
            && let Ok(answer) = &mut answer
        {
            keep_lists(&mut answer.response);
            note_binary_inputs(&self.plan.input_rules.binary, &mut answer.response);
            if let Some(form) = &self.plan.mlflow_form {
                note_mlflow_form(form, &mut answer.response);
            }
        }
        answer
    }

    /// Answers a request that has no more rows than a run may have.
    pub(crate) async fn serve_unsplit(&self, arrival: &Arrival) -> Result<TimedResponse, InferError> {
        match &self.local_instances {
            Some(local_instances) => local_instances.answer(self, arrival).await,
            None => self.queue.answer(arrival).await,
        }
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(Relaxed)
    }

    /// Whether there are more requests than those that run or run next. Always false for a remote version, whose
    /// waiting requests use no local compute.
    pub(crate) fn requests_wait(&self) -> bool {
        if self.in_flight() == 0 || self.plan.remote.is_some() {
            return false;
        }
        if self.local_instances.is_some() && self.in_flight() > self.plan.cores * REQUESTS_PER_CORE {
            return true;
        }
        let instances = self.plan.instances_in_all();
        self.in_flight() > instances && self.queue.live_len() > instances * self.max_batch
    }

    /// Handles a run that was ended because it took too long, and returns the requests that must run again. A
    /// single request fails. If there were several, any of them may be the cause, so each runs again alone.
    pub(crate) fn after_ended_run(&self, mut jobs: Vec<QueuedRequest>) -> Vec<QueuedRequest> {
        let max_run_time = self.plan.max_run_time();
        tracing::warn!(
            model = self.model(),
            version = %self.plan.key.ordinal,
            requests = jobs.len(),
            "a run took longer than its max_run_time and was ended"
        );
        if jobs.len() > 1 {
            jobs.iter_mut().for_each(|job| job.alone = true);
            return jobs;
        }
        for job in jobs {
            self.fatal_runs.fetch_add(1, Relaxed);
            let text = format!(
                "the run of model '{}' took longer than its max_run_time of {max_run_time:?} and was ended",
                self.model()
            );
            let _ = job.reply.send(Err(InferError::Internal(text)));
        }
        Vec::new()
    }

    /// Reason why requests wait longer than usual; `None` if they do not. A new process takes seconds to load a
    /// model, and other nodes can answer meanwhile.
    pub(crate) fn pause(&self) -> Option<String> {
        let is_paused = self.plan.kind.needs_python() && self.open_sessions.load(Relaxed) == 0;
        is_paused.then(|| "its process has ended, and another one is loading".to_owned())
    }

    /// Reason why the version does not answer any more; `None` if it does.
    pub(crate) fn failure(&self) -> Option<Arc<String>> {
        self.failure.load_full()
    }

    /// Gives the version up. Waiting and new requests get the reason.
    pub(crate) fn fail(&self, reason: &str) {
        self.failure.store(Some(Arc::new(reason.to_owned())));
        self.liveness.mark_suspect();
        self.queue.fail(reason);
        if let Some(local_instances) = &self.local_instances {
            local_instances.fail(reason);
        }
    }
}

/// Counts a request for as long as a client waits for its answer. If it is dropped before the request has
/// ended, the request counts as cancelled.
struct InFlight<'a> {
    version: &'a ServedVersion,
    arrived: Instant,
    age_bucket: AgeBucket,
    ended: bool,
}

impl<'a> InFlight<'a> {
    fn enter(version: &'a ServedVersion, arrived: Instant) -> Self {
        version.in_flight.fetch_add(1, Relaxed);
        version.metrics.in_flight.inc();
        version.liveness.watch_signal.request();
        Self { version, arrived, age_bucket: version.liveness.ages.enter(arrived), ended: false }
    }

    fn mark_ended(&mut self) {
        self.ended = true;
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.version.in_flight.fetch_sub(1, Relaxed);
        self.version.metrics.in_flight.dec();
        self.version.liveness.ages.leave(self.age_bucket);
        if !self.ended {
            self.version.statistics.failure(self.arrived.elapsed(), &InferError::Cancelled);
        }
    }
}
