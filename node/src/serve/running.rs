//! Runs a node, from the moment its ports are bound until it exits.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_api::process::{exit, scratch};
use starling_connectors::contacts::cluster_link::node_url;
use starling_connectors::remotes::Remotes;
use starling_control::catalog::ResourceControllers;
use starling_domain::Addresses;
use starling_engine::EngineContext;
use starling_engine::gpu::gpu_context;
use starling_jobs::JobsConfig;
use starling_monitoring::feedback::{FeedbackHandle, NodeCounts, PeerFeedbackService};
use starling_monitoring::inference_log::{InferenceLog, PeerRecordService};
use starling_raft::cluster_node::{ClusterNode, ClusterNodeConfig, Fatal, FatalKind, StartError};
use starling_rollouts::rollout::RolloutTasks;
use starling_server::config::Settings;
use starling_server::data_plane::{self, DataPlane, Forwarding, HttpVersions, Port};
use starling_server::node::Node;
use starling_server::servers::handover::{Departure, await_removal_response};
use starling_server::servers::{self, Deployer, HealthReporter, PeerAdminService, PeerRolloutService};
use starling_server::telemetry::{self, ExportTasks, Exporter, GpuInventory, Metrics};
use starling_serving::Inference;
use starling_serving::request::serve::PeerInferenceService;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::certificate_health::CertificateHealth;
use super::component_configs::{
    cluster_node_config, feedback_config, inference_config, inference_log_config, jobs_config,
    log_store_options,
};
use super::listen::Listeners;
use super::stop::{SignalListener, StopSignal, hand_over, stop};
use super::tls::NodeTls;
use super::{ExitAction, StartupError, job_places, non_voting, non_voting_dir};
use crate::ready_file::{self, ReadyFile};

/// Number of connections for forwarded predictions that may wait until the data plane has started. Beyond it,
/// peers forward by gRPC calls.
const FORWARDING_CONNECTIONS_WAITING_MAX: usize = 64;
/// Pause between two checks whether the node can serve requests.
const READINESS_INTERVAL: Duration = Duration::from_millis(50);

/// Runs until a signal arrives, then stops in order. If a part of the node fails permanently, the process
/// ends at once.
pub(super) async fn run(
    settings: Settings,
    listeners: Listeners,
    tls: NodeTls,
    onnx: EngineContext,
    gpus: GpuInventory,
    large_messages: Handle,
    exporter: Exporter,
) -> Result<ExitAction, StartupError> {
    let mut stop_signal = SignalListener::listen()?;
    let metrics = create_metrics(&gpus)?;
    let Listeners { rest, grpc, metrics: metrics_listener, peer, addresses, host } = listeners;
    let (acceptor, connections) = mpsc::channel(FORWARDING_CONNECTIONS_WAITING_MAX);
    let cluster_node_config = cluster_node_config(
        &settings,
        peer,
        addresses.clone(),
        acceptor,
        tls.peers.clone(),
        onnx.gpu_numbers().len(),
    )?;
    let security = tls.security(&settings);
    if let Some(file) = &tls.secret_file {
        tracing::info!(secret = %file.display(), "this node requires authentication from peers and clients; `starling secret show` prints the \
         secret for other nodes");
    }
    let control = Handle::current();
    let tracer = exporter.tracer();
    let node = Node::new(settings, metrics, onnx, security, control, large_messages, tracer);
    let exports = exporter.tasks.clone();
    exporter.start(&node, &addresses.metrics);

    let (health, health_service) = servers::health_service().await;
    let settings = &node.settings;
    let port = |name, versions, entry| {
        Port::new(name, versions, entry, settings, &node.metrics, tls.certificates.clone())
    };
    let grpc_port = port("grpc", HttpVersions::Http2, servers::grpc(&node, health_service));
    let rest_port =
        port("rest", HttpVersions::Http1OrHttp2, servers::rest(&node, starling_ui::web_ui(&node)));
    let metrics_port = port("metrics", HttpVersions::Http1OrHttp2, servers::metrics(&node));
    let metrics_plane = DataPlane::start_on_control(metrics_listener, metrics_port, &node.control)
        .map_err(|error| StartupError::Transient(format!("the metrics server cannot be started: {error}")))?;

    let jobs = jobs_config(&node, host, &addresses, tls.secret_file.clone());
    let _ = node.own_address.set((jobs.server.clone(), jobs.secret_file.clone()));
    let ready_writer = ReadyFileWriter { file: settings.ready_file.clone(), addresses };
    ready_writer.check_writable()?;
    let service = PeerInferenceService::default();
    let joined = tokio::select! {
        joined = join(&node, cluster_node_config, &service, &ready_writer, jobs, gpus, tls.health.clone()) => joined,
        _ = stop_signal.recv() => {
            tracing::info!("stop requested before this node has joined a cluster");
            return Ok(ExitAction::Exit(exit::SUCCESS));
        }
    };
    if let Err(failure) = joined {
        return failure.map(ExitAction::Exit);
    }
    let threads = data_plane::thread_count(settings);
    let client_ports = vec![(grpc.open()?, grpc_port), (rest.open()?, rest_port)];
    let forwarding = Forwarding { connections, service };
    let mut plane = DataPlane::start(threads, client_ports, Some(forwarding), &node.control)
        .map_err(|error| StartupError::Transient(format!("the data plane cannot be started: {error}")))?;
    if let Ok(running) = node.running() {
        running.resources.lookups.use_cores(&plane.runtimes);
    }
    let mut background_tasks = spawn_background_tasks(&node, tls, ready_writer, &health);

    let reason = wait_for_stop(&node, &mut stop_signal, &mut plane, &mut background_tasks, &exports).await;
    // The graceful stop has two phases: hand over work while still serving, and then close the ports.
    let deadline =
        prepare_stop(&node, &mut stop_signal, &mut plane, &mut background_tasks, &exports, &reason).await;
    let left = deadline.saturating_duration_since(Instant::now());
    tracing::info!(grace = ?left, "the ports close; running requests may finish");
    let departure = match reason {
        StopReason::Removed | StopReason::NotRemoved => None,
        _ if node.settings.non_voting => Some(Departure::Leave),
        _ => Some(Departure::Stop),
    };
    tokio::select! {
        () = Box::pin(stop(&node, plane, metrics_plane, health, deadline, departure)) => {}
        _ = stop_signal.recv() => {
            tracing::warn!("stop requested again; ending at once");
            return Ok(ExitAction::Exit(exit::FAILED));
        }
    }
    match reason {
        StopReason::Signalled(_) => Ok(ExitAction::Exit(exit::SUCCESS)),
        StopReason::GpuLost(loss) => {
            telemetry::write_stderr(&format!("starling: {loss}; start the node again"));
            Ok(ExitAction::Exit(exit::FAILED))
        }
        StopReason::Removed | StopReason::NotRemoved => Ok(ExitAction::Rejoin),
    }
}

fn create_metrics(gpus: &GpuInventory) -> Result<Metrics, StartupError> {
    let metrics = Metrics::new().map_err(|error| StartupError::Transient(format!("metrics: {error}")))?;
    if let Some(gpus) = &gpus.nvml {
        let registered = metrics.registry.register(Box::new(gpus.clone()));
        registered.map_err(|error| StartupError::Transient(format!("metrics of the GPUs: {error}")))?;
    }
    Ok(metrics)
}

fn spawn_background_tasks(
    node: &Arc<Node>,
    tls: NodeTls,
    ready_writer: ReadyFileWriter,
    health: &HealthReporter,
) -> JoinSet<()> {
    let mut background_tasks = JoinSet::new();
    background_tasks.spawn(tls.follow(node.security.clone()));
    background_tasks.spawn(follow_tokens(node.clone()));
    let security = node.security.clone();
    background_tasks.spawn(async move { security.follow_provider().await });
    background_tasks.spawn(follow_readiness(node.clone(), ready_writer));
    background_tasks.spawn(servers::follow_readiness(health.clone(), node.clone()));
    background_tasks
}

/// Ends the process instead of returning if the node cannot stop gracefully.
async fn wait_for_stop(
    node: &Arc<Node>,
    stop_signal: &mut SignalListener,
    plane: &mut DataPlane,
    background_tasks: &mut JoinSet<()>,
    exports: &ExportTasks,
) -> StopReason {
    tokio::select! {
        signal = stop_signal.recv() => StopReason::Signalled(signal),
        loss = gpu_loss(node) => StopReason::GpuLost(loss),
        () = node.was_not_removed.cancelled() => {
            tracing::warn!("the removal of this node has not happened; it restarts");
            StopReason::NotRemoved
        }
        fatal = failure(node, plane, background_tasks) => if non_voting::rejoins_after(node, &fatal) {
            StopReason::Removed
        } else {
            match end(node, &fatal, exports).await {}
        },
    }
}

/// Hands over the work while the node still serves, if the reason allows that. Returns the deadline of the stop.
async fn prepare_stop(
    node: &Arc<Node>,
    stop_signal: &mut SignalListener,
    plane: &mut DataPlane,
    background_tasks: &mut JoinSet<()>,
    exports: &ExportTasks,
    reason: &StopReason,
) -> Instant {
    node.leave();
    let grace = node.settings.shutdown_grace;
    let mut deadline = Instant::now() + grace;
    let signal = match reason {
        StopReason::Signalled(signal) => Some(*signal),
        StopReason::GpuLost(_) => Some(StopSignal::Terminate),
        StopReason::Removed | StopReason::NotRemoved => None,
    };
    if let Some(signal) = signal {
        let delay = signal.delay(node.settings.shutdown_delay);
        deadline += delay;
        tracing::info!(
            ?delay,
            "stop requested: reports that it is not ready, and serves while it hands over its work"
        );
        tokio::select! {
            () = hand_over(node, delay) => {}
            _ = stop_signal.recv() => tracing::info!("stop requested again; the ports close now"),
            fatal = failure(node, plane, background_tasks) => match end(node, &fatal, exports).await {},
        }
        // A second signal may have cut the delay short. The unused part does not extend the grace period.
        deadline = deadline.min(Instant::now() + grace);
    }

    deadline
}

/// The reason for a graceful shutdown.
enum StopReason {
    Signalled(StopSignal),
    /// Only a new process can use the GPU again.
    GpuLost(&'static str),
    /// The node is non-voting, and was removed while it was down or partitioned.
    Removed,
    /// The node stopped serving in order to be removed from the cluster, but the removal failed.
    NotRemoved,
}

/// Joins the cluster, starts inference, and makes both available to the handlers.
/// On failure, the inner `Ok` is the exit code for an error that is already logged, and the inner `Err` has yet to be
/// printed.
async fn join(
    node: &Arc<Node>,
    config: ClusterNodeConfig,
    peer_service: &PeerInferenceService,
    ready_writer: &ReadyFileWriter,
    jobs: JobsConfig,
    gpus: GpuInventory,
    certificate: CertificateHealth,
) -> Result<(), Result<u8, StartupError>> {
    let on_listening = || ready_writer.announce(false, None);
    let log = log_store_options(&node.settings, &config);

    let feedback_service = PeerFeedbackService::default();
    let record_service = PeerRecordService::default();
    let peer_routes = peer_service
        .routes()
        .add_service(PeerRolloutService::server(node.clone()))
        .add_service(PeerAdminService::server(node.clone()))
        .add_service(feedback_service.server())
        .add_service(record_service.server());
    let cluster = ClusterNode::start_with_log(config, log, peer_routes, Box::new(on_listening))
        .await
        .map_err(|error| Err(startup_error(&error)))?;

    // From here on this process is the only one that uses the data directory.
    if node.settings.non_voting {
        non_voting_dir::mark_joined(&node.settings.data_dir);
    }

    let data_dir = node.settings.data_dir.clone();
    let locations = node.settings.job_locations.clone();
    tokio::task::spawn_blocking(move || {
        if let Err(error) = scratch::remove_leftovers(&data_dir) {
            tracing::warn!(%error, "temporary files of an earlier run cannot be removed");
        }
        job_places::check(&locations);
    });

    log_joined(node, &cluster, &ready_writer.addresses);
    let remotes = Remotes::new(&cluster.consensus, node.settings.max_request_bytes as usize);
    node.onnx.use_remote_services(remotes.clone());

    let config = inference_config(node);
    let started =
        Inference::start(node.onnx.clone(), &cluster, peer_service, config, &node.metrics.registry).await;
    let inference = match started {
        Ok(inference) => inference,
        Err(error) => {
            tracing::error!(%error, "inference cannot be started");
            cluster.shutdown(node.settings.shutdown_grace).await;
            return Err(Ok(exit::FAILED));
        }
    };

    remotes.report_to(inference.reports());
    inference.reports().add_section(move |report| gpus.fill(report));
    inference.reports().add_section(move |report| report.certificate = Some(certificate.report()));

    // Gaps are the parts of the event history that this node lacks.
    let gaps = cluster.events().watch_gaps();
    inference.reports().add_section(move |report| report.missing_history = gaps.borrow().open().to_string());
    let counts = node_counts(&inference);
    let registry = &node.metrics.registry;
    let deployer = Arc::new(Deployer::new(node, starling_cli::packing::source_config::buckets()));
    let url = node_url(&ready_writer.addresses.rest, node.settings.insecure);

    let rollouts = RolloutTasks::start(&cluster, &inference, registry).map_err(|error| error.to_string());
    let config = feedback_config(&node.settings);
    let feedback = FeedbackHandle::start(&cluster, &feedback_service, counts, config, registry)
        .map_err(|error| error.to_string());
    let inference_log = feedback.clone().and_then(|feedback| {
        let config = inference_log_config(&node.settings);
        InferenceLog::start(&cluster, &inference, &feedback, &record_service, config, registry)
            .map_err(|error| error.to_string())
    });
    let resources = inference_log.clone().and_then(|log| {
        ResourceControllers::start(&cluster, &inference, log, registry, jobs, deployer, url)
            .map_err(|error| error.to_string())
    });
    match (resources, rollouts, feedback, inference_log) {
        (Ok(resources), Ok(rollouts), Ok(feedback), Ok(inference_log)) => {
            let running = node.set_running(cluster, inference, resources, rollouts, feedback, inference_log);
            starling_server::quality::monitor::start_quality_monitor(node, running);
            Ok(())
        }
        (Err(error), ..) | (_, Err(error), ..) | (.., Err(error), _) | (.., Err(error)) => {
            tracing::error!(
                error,
                "cannot start the tasks for resources, rollouts, feedback or the inference log"
            );
            inference.shutdown(node.settings.shutdown_grace).await;
            cluster.shutdown(node.settings.shutdown_grace).await;
            Err(Ok(exit::FAILED))
        }
    }
}

fn log_joined(node: &Node, cluster: &ClusterNode, addresses: &Addresses) {
    let node_id = cluster.consensus.node_id();
    let (_, onnx_runtime) = node.onnx.describe();
    tracing::info!(
        %node_id,
        cluster_id = %cluster.consensus.cluster_id(),
        boot = cluster.consensus.boot(),
        grpc = addresses.grpc,
        rest = addresses.rest,
        metrics = addresses.metrics,
        peer = addresses.peer,
        onnx_runtime = %onnx_runtime.display(),
        "this node is part of a cluster"
    );
}

fn node_counts(inference: &Inference) -> NodeCounts {
    // Each callback of `NodeCounts` owns a handle to `inference`.
    let deciding = inference.clone();
    let answering = inference.clone();
    let drawing = inference.clone();
    let listing = inference.clone();
    NodeCounts {
        decided: Arc::new(move || deciding.decisions_made()),
        answered: Arc::new(move || answering.answered()),
        take_assignment_counts: Arc::new(move || drawing.take_assignment_counts()),
        has_served: Arc::new(move |decision, item| listing.has_served(decision, item)),
    }
}

fn startup_error(error: &StartError) -> StartupError {
    match error {
        StartError::Fenced(_) | StartError::Refused(_) => StartupError::Permanent(error.to_string()),
        StartError::DataDir { .. } | StartError::DataDirLocked { .. } | StartError::Other(_) => {
            StartupError::Transient(error.to_string())
        }
    }
}

/// Waits for the first failure that prevents the node from continuing.
async fn failure(node: &Node, plane: &mut DataPlane, background_tasks: &mut JoinSet<()>) -> Fatal {
    let reason = tokio::select! {
        fatal = fatal(node) => return fatal,
        () = plane.has_failed() => "the node no longer accepts connections",
        Some(_) = background_tasks.join_next() => "a task that reports this node's readiness has ended",
    };
    Fatal::transient(reason.to_owned())
}

/// Waits until the CUDA context is lost, and then leaves the requests for GPU models to other nodes.
async fn gpu_loss(node: &Node) -> &'static str {
    loop {
        if let Some(loss) = gpu_context::loss() {
            tracing::error!(reason = loss, "this node stops, so that it can be started again");
            node.running().iter().for_each(|running| running.inference.give_up_gpu_versions(loss));
            return loss;
        }
        tokio::time::sleep(READINESS_INTERVAL).await;
    }
}

/// Waits for a fatal error of the cluster's tasks.
async fn fatal(node: &Node) -> Fatal {
    if let Ok(running) = node.running()
        && let Some(cluster) = running.cluster.read().await.as_ref()
    {
        return cluster.fatal().await;
    }
    std::future::pending().await
}

/// Ends the process, so that a node does not look alive after an essential task has failed. It recovers from disk at
/// the next start. If the cluster has refused the node, the exit code prevents a restart.
async fn end(node: &Node, Fatal { reason, kind }: &Fatal, exports: &ExportTasks) -> Infallible {
    node.leave();
    let is_final = *kind != FatalKind::Transient;
    let code = if is_final { exit::CANNOT_START } else { exit::FAILED };
    if is_final {
        tracing::error!(reason, "this node exits; restarting it unchanged would fail again")
    } else {
        tracing::error!(
            reason,
            "this node cannot continue and exits now; it recovers from disk when started again"
        );
    }
    telemetry::write_stderr(&format!("starling: {reason}"));
    if let Ok(running) = node.running() {
        running.inference_log.stop().await;
    }
    await_removal_response(node).await;
    exports.clone().finish().await;
    exit::end(code)
}

async fn follow_tokens(node: Arc<Node>) {
    if let Ok(running) = node.running() {
        node.security.follow(&running.consensus).await;
    }
}

async fn follow_readiness(node: Arc<Node>, ready_writer: ReadyFileWriter) {
    let node_id = node.running().ok().map(|running| running.consensus.node_id().get());
    let mut ready = node.watch_ready();
    ready_writer.announce(false, node_id);
    while !node.stopping.is_cancelled() {
        node.update_readiness();
        notify_others(&node).await;
        if ready.has_changed().unwrap_or(false) {
            let ready = *ready.borrow_and_update();
            tracing::info!(ready, "readiness changed");
            ready_writer.announce(ready, node_id);
        }
        tokio::time::sleep(READINESS_INTERVAL).await;
    }
    ready_writer.announce(false, node_id);
}

/// Reports load and readiness to the other nodes. They prefer less busy nodes and skip those that cannot
/// serve requests.
async fn notify_others(node: &Node) {
    let Ok(running) = node.running() else { return };
    let load = u32::try_from(running.inference.in_flight()).unwrap_or(u32::MAX);
    if let Some(cluster) = running.cluster.read().await.as_ref() {
        cluster.report_condition(load, node.ready());
    }
}

/// Writes the ready file, in which other programs find this node's addresses and readiness, if the settings name one.
struct ReadyFileWriter {
    file: Option<PathBuf>,
    addresses: Addresses,
}

impl ReadyFileWriter {
    fn content(&self, ready: bool, node_id: Option<u64>) -> ReadyFile {
        let Addresses { peer, grpc, rest, metrics } = self.addresses.clone();
        ReadyFile { ready, node_id, rest, grpc, metrics, peer }
    }

    fn announce(&self, ready: bool, node_id: Option<u64>) {
        let Some(file) = &self.file else { return };
        if let Err(error) = ready_file::write(file, &self.content(ready, node_id)) {
            tracing::error!(file = %file.display(), %error, "the ready file cannot be written");
        }
    }

    /// Refuses the start if the file cannot be written, since the program that reads it would wait forever.
    fn check_writable(&self) -> Result<(), StartupError> {
        let Some(file) = &self.file else { return Ok(()) };
        let folder = match file.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => folder,
            _ => std::path::Path::new("."),
        };
        if folder.is_dir() {
            return Ok(());
        }
        Err(StartupError::Permanent(format!(
            "ready file {} cannot be written: {} is not a directory; make it first",
            file.display(),
            folder.display()
        )))
    }
}
