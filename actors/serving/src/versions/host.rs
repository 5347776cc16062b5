//! Holds the versions that are loaded on this node, each with its bounded queue, its batcher and its supervised
//! instances.

mod explaining;
pub(crate) mod usage;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prometheus::IntCounter;
use ractor::{Actor, ActorRef};
use starling_domain::models::{OutputClasses, VersionSettings};
use starling_domain::{Signature, Version};
use starling_engine::Notes;
use starling_engine::bundle::ModelKind;
use starling_engine::devices::Device;
use starling_engine::json_outputs::OutputForms;
use starling_engine::process::process_groups::ProcessGroups;
use starling_engine::version_key::VersionKey;
use starling_engine::{EngineContext, InferError, ModelEnv};
use starling_proto::admin::model_categories_response::Input;
use starling_proto::admin::{ModelCategoriesResponse, ModelSampleResponse};
use starling_proto::inference::{ModelInferRequest, ModelInferResponse, ModelStatistics};
use starling_raft::cluster_node::CriticalGuard;
use starling_tensors::categories::KnownCategories;

use super::extra_instances::InstanceUse;
use super::restore::OverflowRequest;
use super::served_version::{ServeError, ServedVersion};
use super::supervisor::{
    InferenceSupervisor, LoadRequest, SupervisorArguments, SupervisorMessage, VersionTable,
};
use super::version_actor::VersionMessage;
use super::version_liveness::VersionLiveness;
use crate::context::{RunContext, RunFacts};
use crate::scheduling::queue::QueueDefaults;
use crate::timed_response::TimedResponse;
use crate::traffic::metrics::InferenceMetrics;
use crate::traffic::run_statistics::FailureCounts;
use crate::versions::request_timer::RequestTimer;

/// Longest time of a load, which reads a file, maps it and runs the model a few times. A load that takes
/// longer is assumed to hang.
const LOAD_TIME_MAX: Duration = Duration::from_secs(600);
/// Longest time of an unload, which waits for the longest queue of the slowest runs.
const UNLOAD_TIME_MAX: Duration = Duration::from_secs(600);
/// Longest time that one actor of this process waits for the response of another.
const ACTOR_REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A loaded, warmed version. Requests that it has accepted are answered even
/// while it is being unloaded.
pub struct LoadedVersion {
    pub key: VersionKey,
    pub signature: Arc<Signature>,
    version: Arc<ServedVersion>,
    actor: ActorRef<VersionMessage>,
}

impl LoadedVersion {
    pub(crate) fn new(version: Arc<ServedVersion>, actor: ActorRef<VersionMessage>) -> Self {
        let key = version.plan.key.clone();
        let signature = Arc::clone(&version.plan.signature);
        Self { key, signature, version, actor }
    }

    /// Checks the request against the signature, queues it, runs it (together with others, if they can be
    /// concatenated), and returns the response.
    ///
    /// Errors: `InvalidArgument` and `Unimplemented` name the tensor. `Overloaded` comes at once, or when a
    /// more urgent request displaces this one. `DeadlineExceeded` means that the request was not run; a
    /// request that is running when its deadline passes is answered when its run ends. `Unavailable` means
    /// that the version is being unloaded or cannot be kept running. `Internal` means that the run failed or
    /// was ended at `max_run_time`.
    ///
    /// Dropping the future takes the request out of the queue. A deadline needs a tokio runtime with time
    /// enabled.
    pub async fn infer(
        &self,
        request: ModelInferRequest,
        deadline: Option<Instant>,
    ) -> Result<TimedResponse, InferError> {
        let answer = self.infer_timed(request, &RunContext::new(&RunFacts::default(), deadline)).await;
        let (answer, timer) = answer.map_err(|refused| refused.error.into_quoting())?;
        drop(timer);
        Ok(answer)
    }

    /// Health probes may repeat a saved request of a client. Drops that request, and returns whether there was one.
    pub(crate) fn drop_probe_request(&self) -> bool {
        self.version.liveness.drop_caller_request()
    }

    /// Does the same as [`LoadedVersion::infer`]. The request is counted when the returned timer is dropped, and its
    /// latency is measured until then.
    pub(crate) fn infer_timed(
        &self,
        request: ModelInferRequest,
        run: &RunContext<'_>,
    ) -> impl Future<Output = Result<(TimedResponse, RequestTimer), ServeError>> + Send {
        let answer = self.version.infer(request, run);
        async move {
            let answer = answer.await?;
            let timer =
                RequestTimer::open(Arc::clone(&self.version), run.arrived, &answer, run.facts.is_shared);
            Ok((answer, timer))
        }
    }

    /// The example input that was pushed with the version.
    pub(crate) fn example_input(&self) -> ModelSampleResponse {
        self.version.example_input.response(&self.version.plan.input_rules)
    }

    /// The texts that the model was trained on in this input.
    pub(crate) fn known_categories(&self, input: &str) -> Option<&KnownCategories> {
        let index = self.version.effective.inputs.iter().position(|it| it.name == input)?;
        self.version.plan.input_rules.categories.get(&index).map(Arc::as_ref)
    }

    /// The values that the model knows for each categorical input, and the names of the inputs that it ignores. An
    /// input whose values would make the response too large is only named, in `left_out`.
    pub(crate) fn categories(&self) -> ModelCategoriesResponse {
        const BYTES_MAX: usize = 1 << 20;
        let rules = &self.version.plan.input_rules;
        let ignored = rules.ignored.iter().filter_map(|index| self.version.effective.inputs.get(*index));
        let unread = ignored.map(|input| input.name.clone()).collect();
        let mut found = ModelCategoriesResponse { takes_gaps: rules.is_table, unread, ..Default::default() };
        let mut remaining = BYTES_MAX;
        for (index, known) in &rules.categories {
            let Some(name) = self.version.effective.inputs.get(*index).map(|input| input.name.clone()) else {
                continue;
            };
            // Each category is encoded with a length and a tag.
            match remaining.checked_sub(known.iter().map(|category| category.len() + 4).sum()) {
                Some(left) => {
                    remaining = left;
                    found.inputs.push(Input {
                        name,
                        categories: known.iter().map(|it| it.to_vec().into()).collect(),
                    });
                }
                None => found.left_out.push(name),
            }
        }
        found
    }

    /// Restores a request for which this node had no capacity, so that another node can run it.
    pub(crate) fn restore(&self, overflow: &OverflowRequest) -> ModelInferRequest {
        overflow.restore(self.key.model.as_str(), &self.version.effective)
    }

    /// Answers a copy of a request for a shadow. Errors are those of [`LoadedVersion::infer`]; `Overloaded`
    /// also comes if a request waits. A version that normally runs on the data-plane cores runs on the calling thread,
    /// if that is the thread for shadow copies.
    pub(crate) async fn infer_copy(
        &self,
        request: ModelInferRequest,
        run: &RunContext<'_>,
    ) -> Result<ModelInferResponse, InferError> {
        Ok(self.version.infer_copy(request, run).await?.response)
    }

    /// Whether more requests are queued than the next batch of each instance can take.
    pub(crate) fn requests_wait(&self) -> bool {
        self.version.requests_wait()
    }

    /// Number of dedicated instances on each device.
    pub fn instances(&self) -> usize {
        self.version.plan.instances()
    }

    /// Number of requests that are queued or running.
    pub fn in_flight(&self) -> usize {
        self.version.in_flight()
    }

    /// Returns the number of answered requests, and the sum of their waiting times in microseconds.
    pub(crate) fn queued(&self) -> (u64, u64) {
        self.version.statistics.queued()
    }

    /// Number of runs that gave answers.
    pub(crate) fn runs(&self) -> u64 {
        self.version.statistics.runs()
    }

    /// Total time of these runs.
    pub(crate) fn run_time(&self) -> Duration {
        self.version.statistics.run_time()
    }

    /// Number of runs that can be in progress at once.
    pub(crate) fn parallel_runs(&self) -> usize {
        match &self.version.local_instances {
            Some(local_instances) if !local_instances.is_closed() => self.version.plan.cores,
            _ => self.version.queue.instances(),
        }
    }

    /// Records how busy the instances are, if the version can add instances by itself. If it cannot, returns whether
    /// it needs another one, which the user must add with the setting `instances`.
    pub(crate) fn note_use(&self, used: &InstanceUse, now: Instant) -> bool {
        let ServedVersion { plan, local_instances, extra_instances, .. } = &*self.version;
        if plan.may_add_instances {
            extra_instances.lock().note(used, plan.instances_in_all(), now);
            return false;
        }
        used.needs_instance()
            && local_instances.as_ref().is_none_or(|local_instances| local_instances.is_closed())
            && plan.devices().is_ok_and(|devices| devices == [Device::Cpu])
    }

    /// Number of instances that were added under load.
    pub(crate) fn extra_instances(&self) -> usize {
        self.version.extra_instances.lock().count()
    }

    /// Starts or ends extra instances as the load asks for, and returns their number, which is at most `most`.
    pub(crate) fn adjust_extra_instances(&self, most: usize) -> usize {
        let mut extra = self.version.extra_instances.lock();
        let before = extra.count();
        extra.adjust(most, Instant::now());
        if extra.count() != before {
            // Sending fails only if the version is unloaded.
            let _ = self.actor.cast(VersionMessage::AdjustExtraInstances);
        }
        extra.count()
    }

    /// Cumulative counts, and times in nanoseconds, in Triton's format. Name and version are set.
    pub fn statistics(&self) -> ModelStatistics {
        self.version.statistics.read(self.key.model.as_str(), self.key.ordinal.get())
    }

    /// Number of requests that were not answered, by reason.
    pub fn failures(&self) -> FailureCounts {
        self.version.statistics.failures()
    }

    /// Maximum number of rows in one run; 1 if requests run one by one.
    pub fn max_batch(&self) -> usize {
        self.version.max_batch
    }

    /// Explains why a Python model is not batched and how to change that; `None` if there is no such advice.
    pub(crate) fn batching_notice(&self) -> Option<&str> {
        self.version.plan.unbatched.as_ref().map(|unbatched| unbatched.notice.as_str())
    }

    pub(crate) fn classes(&self) -> &[OutputClasses] {
        &self.version.plan.classes
    }

    /// For a tree model: the engine that runs it, and why.
    pub(crate) fn engine_note(&self) -> Option<&str> {
        self.version.plan.engine_note.as_deref()
    }

    pub(crate) fn packages(&self) -> Option<&str> {
        self.version.plan.packages.as_deref()
    }

    /// `None` if no variable can reach the model.
    pub(crate) fn env(&self) -> Option<&ModelEnv> {
        self.version.plan.env.as_ref()
    }

    /// Frees a copy that another has replaced, once `delay` has passed and its requests are answered.
    pub(crate) fn retire_after(&self, delay: Duration) {
        self.actor.send_after(delay, || VersionMessage::Drain(None));
    }

    pub(crate) fn notes(&self) -> &Notes {
        &self.version.plan.notes
    }

    /// Reason why requests wait longer than usual; `None` if they do not.
    pub(crate) fn pause(&self) -> Option<String> {
        self.version.pause()
    }

    /// Reason why the version does not answer any more, because its instances could not be kept running.
    /// Loading it again starts afresh.
    pub fn failure(&self) -> Option<String> {
        self.version.failure().map(|reason| reason.to_string())
    }

    /// Sends an inference through the queue, like a request. The error is the reason why it did not work.
    /// Takes no longer than a request may.
    pub(crate) async fn probe(&self) -> Result<(), String> {
        self.version.liveness.probe(&self.version.queue).await?;
        // A service gets no synthetic rows. Its client checks its health.
        let Some((link, _)) = &self.version.plan.remote else { return Ok(()) };
        link.service()?
            .problem()
            .map_or(Ok(()), |problem| Err(format!("its service '{}' fails: {problem}", link.name)))
    }

    /// The name of the remote service, if one serves this version.
    pub(crate) fn remote_service(&self) -> Option<&str> {
        self.version.plan.remote.as_ref().map(|(link, _)| link.name.as_str())
    }

    pub(crate) fn is_repeatable(&self) -> bool {
        self.version.plan.is_repeatable
    }

    /// Scores a request that another version has answered.
    pub(crate) async fn repeat(
        &self,
        request: ModelInferRequest,
        run: &RunContext<'_>,
    ) -> Result<ModelInferResponse, InferError> {
        Ok(self.version.repeat(request, run).await?.response)
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.version.plan.remote.is_some()
    }

    pub(super) fn liveness(&self) -> &VersionLiveness {
        &self.version.liveness
    }

    /// Longest time that a request can be in flight here.
    pub(crate) fn max_in_flight(&self) -> Duration {
        self.version.liveness.max_in_flight(&self.version.queue)
    }

    /// Returns the time of the latest response, and the age of the oldest request in flight.
    pub(crate) fn activity(&self, now: Instant) -> (Option<Instant>, Option<Duration>) {
        let ages = &self.version.liveness.ages;
        (ages.last_success(), ages.oldest(now))
    }

    /// Whether the version works, as far as the latest requests and probes have shown. Wait-free.
    pub fn is_healthy(&self) -> bool {
        self.version.liveness.is_healthy() && self.version.failure().is_none()
    }

    /// Reason why the version does not work; `None` if it works.
    pub fn problem(&self) -> Option<String> {
        self.failure().or_else(|| self.version.liveness.problem().map(|reason| reason.to_string()))
    }

    /// Sets the reason why the version does not work, or `None`. Returns true if its health has changed.
    pub(crate) fn set_problem(&self, problem: Option<String>) -> bool {
        let is_healthy = problem.is_none();
        let changed = self.version.liveness.set_problem(problem.clone());
        self.version.metrics.healthy.set(i64::from(is_healthy));
        let model = &self.key.model;
        let version = &self.key.ordinal;
        match problem {
            _ if !changed => {}
            Some(reason) => {
                tracing::warn!(%model, %version, reason, "a version does not work here; it is left out")
            }
            None => tracing::info!(%model, %version, "a version works again"),
        }
        changed
    }

    /// Kills one of the instances as a fault would, for tests and drills. Another instance replaces it.
    /// Returns false if none is running.
    pub async fn kill_instance(&self) -> bool {
        let killed = self.actor.call(VersionMessage::KillInstance, Some(ACTOR_REPLY_TIMEOUT)).await;
        matches!(killed, Ok(ractor::rpc::CallResult::Success(true)))
    }

    /// Number of requests that wait for a dedicated instance.
    #[cfg(test)]
    pub(crate) fn waiting_requests(&self) -> usize {
        self.version.queue.len()
    }

    /// Number of dedicated instances that wait for work.
    #[cfg(test)]
    pub(crate) fn idle_instances(&self) -> usize {
        self.version.queue.idle_instances()
    }

    pub(crate) fn actor(&self) -> &ActorRef<VersionMessage> {
        &self.actor
    }

    /// Estimates the memory of all its sessions, if its files have this size.
    pub(crate) fn memory_bytes(&self, file_bytes: u64) -> u64 {
        let plan = &self.version.plan;
        plan.native_bytes.unwrap_or_else(|| file_bytes.max(plan.process_bytes) * plan.copies as u64)
    }

    /// Empty unless Python runs it.
    pub(crate) fn processes(&self) -> &ProcessGroups {
        &self.version.plan.runtime.processes
    }

    /// Whether ONNX Runtime runs it on a GPU. A Python model has a process of its own.
    pub(crate) fn uses_gpu_context(&self) -> bool {
        let plan = &self.version.plan;
        plan.kind != ModelKind::Python
            && plan.devices().is_ok_and(|all| all.iter().any(|device| device.is_gpu()))
    }

    pub(crate) fn fail(&self, reason: &str) {
        self.version.fail(reason);
    }
}

/// All loaded versions of this node. Cheap to clone.
#[derive(Clone)]
pub struct VersionHost {
    table: Arc<VersionTable>,
    supervisor: ActorRef<SupervisorMessage>,
    refused_for_memory: IntCounter,
    /// Whether Python models get environments of their own.
    pub(crate) installs_packages: bool,
    runtime: EngineContext,
    metrics: InferenceMetrics,
}

impl VersionHost {
    /// Starts the supervision tree on the tokio runtime of the caller, with the usual bounds for queues.
    /// Every version gets dedicated instances.
    pub async fn start(runtime: EngineContext, registry: &prometheus::Registry) -> Result<Self, InferError> {
        Self::start_with(runtime, registry, QueueDefaults::default(), 0, None).await
    }

    /// Starts the supervision tree for a data plane with this number of `cores`. The `queue_defaults` apply
    /// to versions that do not set their own bounds. Small, fast versions get a session on each core, whose
    /// thread identifies itself by [`crate::scheduling::local::core::enter`]. The supervisor holds
    /// `vital`, because a node without it can load nothing any more.
    pub async fn start_with(
        runtime: EngineContext,
        registry: &prometheus::Registry,
        queue_defaults: QueueDefaults,
        cores: usize,
        vital: Option<CriticalGuard>,
    ) -> Result<Self, InferError> {
        let installs_packages = runtime.python().is_some_and(|python| python.environments.is_some());
        let metrics = InferenceMetrics::register(registry).map_err(|error| {
            InferError::Internal(format!("the metrics of inference cannot be registered: {error}"))
        })?;
        let refused_for_memory = metrics.refused_for_memory();
        let table = Arc::new(VersionTable::default());
        let arguments = SupervisorArguments {
            runtime: runtime.clone(),
            metrics: metrics.clone(),
            queue_defaults,
            table: Arc::clone(&table),
            cores,
            vital,
        };
        let (supervisor, _) = Actor::spawn(None, InferenceSupervisor, arguments)
            .await
            .map_err(|error| InferError::Internal(format!("inference cannot start: {error}")))?;
        Ok(Self { table, supervisor, refused_for_memory, installs_packages, runtime, metrics })
    }

    /// The context in which a load would open the version's files.
    pub(crate) fn runtime_for(
        &self,
        key: &VersionKey,
        version: &Version,
        may_fall_back: bool,
    ) -> EngineContext {
        let runtime = self.runtime.for_version(key.clone(), self.metrics.texts_cut(key));
        runtime
            .with_registered(Arc::new(version.input_forms.complete(&version.signature).into_owned()))
            .with_packages(version.packages.as_deref(), !may_fall_back)
    }

    /// Loads and warms a version, and returns when it can answer requests. A version that is already loaded
    /// is returned; one that has failed is tried again. The file must stay where it is for as long as the
    /// version is loaded, because an instance that is replaced reads it again. Dropping the future does not
    /// stop the load.
    pub async fn load(
        &self,
        key: VersionKey,
        file: PathBuf,
        signature: Arc<Signature>,
        settings: VersionSettings,
    ) -> Result<Arc<LoadedVersion>, InferError> {
        self.load_as(LoadRequest {
            key,
            file,
            signature,
            settings,
            packages: None,
            output_forms: OutputForms::default(),
            may_fall_back: true,
            env: ModelEnv::default(),
            is_awaited: false,
        })
        .await
    }

    /// Like [`Self::load`], with all the options of a [`LoadRequest`].
    pub(crate) async fn load_as(&self, request: LoadRequest) -> Result<Arc<LoadedVersion>, InferError> {
        let key = request.key.clone();
        let message = |reply| SupervisorMessage::Load { request, reply };
        match self.supervisor.call(message, Some(LOAD_TIME_MAX)).await {
            Ok(ractor::rpc::CallResult::Success(result)) => result,
            Ok(ractor::rpc::CallResult::Timeout) => Err(InferError::Internal(format!(
                "version {} of model '{}' was not loaded within {LOAD_TIME_MAX:?}",
                key.ordinal, key.model
            ))),
            _ => Err(InferError::Unavailable("inference is shut down on this node".to_owned())),
        }
    }

    /// Takes a version out of service. Its sessions are freed when all accepted requests are answered.
    /// Returns after that, or after ten minutes.
    pub async fn unload(&self, key: &VersionKey) {
        let message = |reply| SupervisorMessage::Unload { key: key.clone(), reply };
        // If there is no answer, the actor has ended and the version with it, or the time is up.
        let _ = self.supervisor.call(message, Some(UNLOAD_TIME_MAX)).await;
    }

    /// Counts requests that did not reach a version because memory was short.
    pub(crate) fn refused_for_memory(&self) -> &IntCounter {
        &self.refused_for_memory
    }

    /// Returns a loaded version. Wait-free.
    pub fn get(&self, key: &VersionKey) -> Option<Arc<LoadedVersion>> {
        self.table.load().get(key).cloned()
    }

    pub fn all(&self) -> Vec<Arc<LoadedVersion>> {
        self.table.load().values().cloned().collect()
    }

    /// Answers all accepted requests, then frees everything. Requests that are not answered within `timeout`
    /// get `Unavailable`. Nothing can be loaded afterwards.
    pub async fn shutdown(&self, timeout: Duration) {
        let versions = self.all();
        let unloads = versions.iter().map(|version| self.unload(&version.key));
        if tokio::time::timeout(timeout, futures::future::join_all(unloads)).await.is_err() {
            for version in &versions {
                version.fail("this node is shutting down");
            }
        }
        self.supervisor.stop(None);
    }
}

#[cfg(test)]
mod tests;
