//! The root of the supervision tree. Only the supervisor changes the table of loaded versions.
//!
//! ```text
//! InferenceSupervisor → VersionActor per version → InstanceActor per instance → thread, while it has work
//! ```
//!
//! Actors have no names, because ractor has one registry per process, and a process may hold several hosts.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef, RpcReplyPort, SupervisionEvent};
use starling_domain::Signature;
use starling_domain::models::VersionSettings;
use starling_engine::Notes;
use starling_engine::bundle::ModelKind;
use starling_engine::gpu::gpu_options::GpuOptions;
use starling_engine::gpu::tensorrt::RunRows;
use starling_engine::json_outputs::OutputForms;
use starling_engine::tensor::input_rules::InputRules;
use starling_engine::version_key::VersionKey;
use starling_engine::{EngineContext, InferError, ModelEnv};
use starling_raft::cluster_node::CriticalGuard;

use super::host::LoadedVersion;
use super::instance_thread::ThreadStarter;
use super::served_version::VersionPlan;
use super::version_actor::{VersionActor, VersionArguments, VersionMessage};
use crate::scheduling::batch_size::ROWS_MAX;
use crate::scheduling::queue::QueueDefaults;
use crate::traffic::metrics::InferenceMetrics;
use crate::versions::freed_memory::{self, RELEASE_AFTER};

/// All loaded versions, replaced as a whole. A new table shares most of its memory with the one before.
pub(crate) type VersionTable = ArcSwap<imbl::HashMap<VersionKey, Arc<LoadedVersion>>>;

type LoadReply = RpcReplyPort<Result<Arc<LoadedVersion>, InferError>>;

pub(crate) struct InferenceSupervisor;

pub(crate) struct SupervisorArguments {
    pub runtime: EngineContext,
    pub metrics: InferenceMetrics,
    pub queue_defaults: QueueDefaults,
    pub table: Arc<VersionTable>,
    /// Cores of the data plane.
    pub cores: usize,
    /// Marks the supervisor as a task that the node cannot run without.
    pub vital: Option<CriticalGuard>,
}

pub(crate) enum SupervisorMessage {
    /// Replies when the version can answer requests.
    Load { request: LoadRequest, reply: LoadReply },
    /// Sent by the actor of a version that has loaded it. If it cannot load the version, the actor ends with
    /// the reason instead.
    Loaded { key: VersionKey, loaded: Arc<LoadedVersion> },
    /// Replies when all requests that the version accepted are answered.
    Unload { key: VersionKey, reply: RpcReplyPort<()> },
    /// Sent a while after versions were loaded or unloaded.
    GiveBackMemory,
}

pub(crate) struct LoadRequest {
    pub key: VersionKey,
    pub file: PathBuf,
    pub signature: Arc<Signature>,
    pub settings: VersionSettings,
    pub packages: Option<Arc<str>>,
    pub output_forms: OutputForms,
    /// Whether the version may get a different Python environment than its files describe.
    pub may_fall_back: bool,
    pub env: ModelEnv,
    /// Requests are waiting for the version, so loading it does not yield to other requests.
    pub is_awaited: bool,
}

pub(crate) struct SupervisorState {
    runtime: EngineContext,
    metrics: InferenceMetrics,
    queue_defaults: QueueDefaults,
    table: Arc<VersionTable>,
    cores: usize,
    starter: ThreadStarter,
    versions: HashMap<ActorId, (VersionKey, ActorRef<VersionMessage>)>,
    /// Number of actors of each version. One may still drain while the next one loads.
    actors: HashMap<VersionKey, usize>,
    /// For each version that is loading: its actor, and the callers that wait for it.
    loading: HashMap<VersionKey, (ActorId, Vec<LoadReply>)>,
    is_memory_release_scheduled: bool,
    vital: Option<CriticalGuard>,
}

impl Actor for InferenceSupervisor {
    type Msg = SupervisorMessage;
    type State = SupervisorState;
    type Arguments = SupervisorArguments;

    async fn pre_start(
        &self,
        _myself: ActorRef<Self::Msg>,
        arguments: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        let SupervisorArguments { runtime, metrics, queue_defaults, table, cores, vital } = arguments;
        freed_memory::map_large_blocks();
        let versions = HashMap::new();
        let loading = HashMap::new();
        Ok(SupervisorState {
            runtime,
            metrics,
            queue_defaults,
            table,
            cores,
            starter: ThreadStarter::new()?,
            versions,
            actors: HashMap::new(),
            loading,
            is_memory_release_scheduled: false,
            vital,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        message: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let _vital = state.vital.clone();
        match message {
            SupervisorMessage::Load { request, reply } => state.load(&myself, request, reply).await,
            SupervisorMessage::Loaded { key, loaded } => {
                state.load_ended(key, &Ok(loaded));
                state.give_back_memory_soon(&myself);
            }
            SupervisorMessage::Unload { key, reply } => state.unload(&key, reply),
            SupervisorMessage::GiveBackMemory => {
                state.is_memory_release_scheduled = false;
                freed_memory::release();
            }
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Self::Msg>,
        event: SupervisionEvent,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let _vital = state.vital.clone();
        match event {
            SupervisionEvent::ActorTerminated(actor, _, reason) => {
                state.version_ended(actor.get_id(), &reason.unwrap_or_default());
            }
            SupervisionEvent::ActorFailed(actor, error) => {
                state.version_ended(actor.get_id(), &error.to_string());
            }
            _ => return Ok(()),
        }
        state.give_back_memory_soon(&myself);
        Ok(())
    }
}

impl SupervisorState {
    async fn load(&mut self, myself: &ActorRef<SupervisorMessage>, request: LoadRequest, reply: LoadReply) {
        let table = self.table.load();
        let working = table.get(&request.key).filter(|loaded| loaded.failure().is_none());
        if let Some(loaded) = working.filter(|loaded| loaded.env().is_none_or(|env| *env == request.env)) {
            let _ = reply.send(Ok(Arc::clone(loaded)));
            return;
        }

        let is_replacement = working.is_some();
        drop(table);
        if let Some((_, waiting)) = self.loading.get_mut(&request.key) {
            waiting.push(reply);
            return;
        }

        // A failed version is removed before the new attempt. One with another `env` serves until the caller retires it.
        if !is_replacement {
            self.remove_and_drain(&request.key, None);
        }

        let LoadRequest {
            key,
            file,
            signature,
            settings,
            packages,
            output_forms,
            may_fall_back,
            env,
            is_awaited,
        } = request;

        let mut runtime = self.runtime.for_version(key.clone(), self.metrics.texts_cut(&key));
        runtime.run_rows = Some(match settings.max_batch {
            _ if !signature.batchable || settings.batching_disabled => RunRows::OfRequest,
            0 => RunRows::AtMost(ROWS_MAX),
            rows => RunRows::AtMost(rows as usize),
        });

        // Fields that depend on the model file get placeholders, which the version's actor replaces during the load.
        let plan = VersionPlan {
            key: key.clone(),
            runtime: runtime
                .with_registered(Arc::clone(&signature))
                .with_packages(packages.as_deref(), !may_fall_back)
                .with_output_forms(output_forms)
                .with_env(env.clone()),
            env: Some(env),
            file,
            kind: ModelKind::Onnx,
            prefers_cpu: false,
            keeps_lists: false,
            gpu_options: GpuOptions::default(),
            signature,
            settings,
            unbatched: None,
            engine_note: None,
            packages: None,
            notes: Notes::default(),
            classes: Vec::new(),
            mlflow_form: None,
            input_rules: InputRules::default(),
            process_bytes: 0,
            in_process_bytes: 0,
            may_add_instances: false,
            takes_probes: true,
            is_repeatable: false,
            remote: None,
            native_bytes: None,
            copies: 1,
            queue_defaults: self.queue_defaults,
            cores: self.cores,
            starter: self.starter.clone(),
        };

        let arguments =
            VersionArguments { plan, is_awaited, metrics: self.metrics.clone(), supervisor: myself.clone() };

        match Actor::spawn_linked(None, VersionActor, arguments, myself.get_cell()).await {
            Ok((actor, _)) => {
                self.loading.insert(key.clone(), (actor.get_id(), vec![reply]));
                *self.actors.entry(key.clone()).or_default() += 1;
                self.versions.insert(actor.get_id(), (key, actor));
            }
            Err(error) => {
                let _ =
                    reply.send(Err(InferError::Internal(format!("a version's actor cannot start: {error}"))));
            }
        }
    }

    fn load_ended(&mut self, key: VersionKey, result: &Result<Arc<LoadedVersion>, InferError>) {
        let Some((_, replies)) = self.loading.remove(&key) else { return };
        if let Ok(loaded) = result {
            self.table.store(Arc::new(self.table.load().update(key, Arc::clone(loaded))));
        }
        for reply in replies {
            let _ = reply.send(result.clone());
        }
    }

    fn unload(&mut self, key: &VersionKey, reply: RpcReplyPort<()>) {
        let mut reply = Some(reply);
        if let Some((actor_id, waiting)) = self.loading.remove(key) {
            for waiting in waiting {
                let _ = waiting.send(Err(InferError::Unavailable(format!(
                    "version {} of model '{}' was unloaded while it was being loaded",
                    key.ordinal, key.model
                ))));
            }
            if let Some((_, actor)) = self.versions.get(&actor_id) {
                let _ = actor.cast(VersionMessage::Drain(reply.take()));
            }
        }
        self.remove_and_drain(key, reply);
        // A copy that was replaced may not have been retired yet.
        if self.actors.get(key).is_some_and(|count| *count > 1) {
            for (_, actor) in self.versions.values().filter(|(other, _)| other == key) {
                let _ = actor.cast(VersionMessage::Drain(None));
            }
        }
    }

    fn give_back_memory_soon(&mut self, myself: &ActorRef<SupervisorMessage>) {
        if !std::mem::replace(&mut self.is_memory_release_scheduled, true) {
            myself.send_after(RELEASE_AFTER, || SupervisorMessage::GiveBackMemory);
        }
    }

    /// Removes the version from the table, so that new requests do not find it. Its actor drains it and ends.
    fn remove_and_drain(&mut self, key: &VersionKey, reply: Option<RpcReplyPort<()>>) {
        let Some((loaded, table)) = self.table.load().extract(key) else {
            if let Some(reply) = reply {
                let _ = reply.send(());
            }
            return;
        };
        self.table.store(Arc::new(table));
        let _ = loaded.actor().cast(VersionMessage::Drain(reply));
    }

    /// If the actor ended unexpectedly, the version must also disappear from the table.
    fn version_ended(&mut self, actor_id: ActorId, reason: &str) {
        let Some((key, _)) = self.versions.remove(&actor_id) else { return };
        if self.loading.get(&key).is_some_and(|(loading, _)| *loading == actor_id) {
            let text = format!("version {} of model '{}' cannot be loaded: {reason}", key.ordinal, key.model);
            self.load_ended(key.clone(), &Err(InferError::Internal(text)));
        }
        let table = self.table.load_full();
        if let Some(loaded) = table.get(&key).filter(|loaded| loaded.actor().get_id() == actor_id) {
            tracing::error!(model = %key.model, version = %key.ordinal, reason, "the actor of a version died");
            loaded.fail("its supervisor died");
            self.table.store(Arc::new(table.without(&key)));
        }
        match self.actors.get_mut(&key) {
            Some(actors) if *actors > 1 => *actors -= 1,
            _ => {
                self.actors.remove(&key);
                self.metrics.forget_version(&key);
            }
        }
    }
}
