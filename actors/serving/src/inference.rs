//! Starts and stops inference on this node, and gives other components access to its parts.

mod hand_over;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_domain::{NodeId, Ordinal};
use starling_engine::{EngineContext, InferError};
use starling_proto::admin::Route;
use starling_raft::cluster_node::ClusterNode;
use starling_raft::consensus::Consensus;
use tokio::sync::Semaphore;

use crate::explanations::ExplanationRegistry;
use crate::fence::renewal::LeaseDeps;
use crate::fence::{self, LeaseManager};
use crate::inference_log::InferenceLogger;
use crate::input_health::InputHealth;
use crate::lookups::FeatureStores;
use crate::machine;
use crate::machine::version_usage::UsageReader;
use crate::node_reports::NodeReports;
use crate::node_reports::copies::CountCopies;
use crate::peers::direct_forwarding::DirectPool;
use crate::peers::forward::Forwarder;
use crate::peers::overflow::Overflow;
use crate::peers::peer_service::{Backend, PeerInferenceService};
use crate::placement::memory_pressure::MemoryPressure;
use crate::placement::node_ready::ReadinessInput;
use crate::placement::over_budget::OverBudgetFile;
use crate::placement::placement_follower::PlacementFollower;
use crate::placement::readiness::{ReadinessBoard, follow_peers};
use crate::placement::ready_controller;
use crate::request::error_texts::{ErrorText, ErrorTexts};
use crate::request::recent_decisions::{DecisionRecord, DecisionRing, RecentDecisions, RecordFilter};
use crate::request::route::WAITERS_MAX;
use crate::request::serve::{Inference, InferenceConfig, InferenceInner};
use crate::request::underived::SignatureMismatches;
use crate::response_budget::{ResponseBudget, budget_bytes};
use crate::routing::catching_up::CatchUpState;
use crate::routing::decision_ids::DecisionIds;
use crate::routing::router::{find_model, find_version};
use crate::routing::routing_feed::RoutingFeed;
use crate::routing::routing_table::VersionId;
use crate::scheduling::admission::Admission;
use crate::scheduling::queue::QueueDefaults;
use crate::served_lists::ServedLists;
use crate::shadowing::examples::ShadowExample;
use crate::shadowing::{ShadowDeps, Shadowing};
use crate::task_supervisor::TaskSupervisor;
use crate::traffic::history::store::TrafficStore;
use crate::traffic::request_metrics::RequestMetrics;
use crate::traffic::route_traffic::routes_with_traffic;
use crate::traffic::series_end::SWEEP_EVERY;
use crate::traffic::traffic_section::{QueueTimes, TrafficSection};
use crate::versions::host::{LoadedVersion, VersionHost};
use crate::versions::local_versions::LocalVersions;
use crate::versions::{crashes, health_monitor};

/// File in the data directory that lists the versions that have crashed the process.
const CRASHES_FILE: &str = "crashes";
/// File in the data directory with this node's traffic history, for plots.
const SERIES_FILE: &str = "series";
/// Peers learn within this time that this node is leaving.
const LEAVE_PROPAGATION_TIME: Duration = Duration::from_millis(100);

impl Inference {
    /// Starts all tasks: they follow the Raft log, load the versions placed on this node, exchange readiness,
    /// report traffic and, on the leader, mark versions ready. The tasks run on the caller's runtime.
    pub async fn start(
        mut runtime: EngineContext,
        cluster: &ClusterNode,
        peer_service: &PeerInferenceService,
        config: InferenceConfig,
        registry: &prometheus::Registry,
    ) -> Result<Self, InferError> {
        let metrics = Arc::new(RequestMetrics::register(registry).map_err(metrics_error)?);
        let queues = QueueDefaults { max_requests: config.max_queue, max_time: config.max_queue_time };
        runtime.response_bytes_max = budget_bytes(config.max_request_bytes_in_flight);

        // A panic of a vital part is fatal for the node.
        let vital = Some(cluster.vital("the supervisor of all loaded versions"));
        let host = VersionHost::start_with(runtime, registry, queues, config.data_plane_cores, vital).await?;
        let inner = InferenceInner::new(host, cluster, config, metrics, registry)?;

        let mismatches = Arc::clone(&inner.signature_mismatches);
        inner.reports.add_section(move |report| report.unlogged_fields.extend(mismatches.recent()));
        let input_health = Arc::clone(&inner.input_health);
        inner.reports.add_section(move |report| report.bad_data = input_health.findings());

        if !peer_service.attach(inner.peer_backend(cluster)) {
            return Err(InferError::Internal("the peer service already belongs to another inference".into()));
        }

        inner.start_tasks(cluster);
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Counts and logs the deferred requests of a stream transaction (`group`), and returns their number once they are
    /// in the inference log. Fails if some of them were dropped.
    pub async fn count_held(&self, group: &str) -> Result<usize, InferError> {
        let counts = &self.inner.reports.traffic.requests;
        // Checked first, because a group that is logged and then fails would be logged twice.
        counts.check_held(group)?;
        self.inner.inference_logger.record_held(group).await?;
        // A node that is leaving may have transferred its inference log without these predictions.
        if self.inner.admission.is_closed() {
            return Err(InferError::Unavailable("this node is leaving the cluster".to_owned()));
        }
        Ok(counts.count_held(group, &self.inner.metrics)?)
    }

    /// True once this node has caught up and can serve every routed version, locally or through a peer. Versions that
    /// no node has loaded do not count. A node that has caught up once and then loses its quorum stays ready. See
    /// also [`Self::serves_stored_state`].
    pub fn ready(&self) -> bool {
        let inner = &*self.inner;
        if inner.admission.is_closed() || !(self.has_caught_up() || self.serves_stored_state()) {
            return false;
        }
        let members: BTreeSet<NodeId> =
            inner.consensus.applied().state.members.iter().map(|member| member.node_id).collect();
        let mut node_ready = inner.node_ready.lock();
        let own = inner.board.planned();
        let input = ReadinessInput {
            own: own.as_deref(),
            table: &inner.routing.table(),
            view: &inner.board.view(),
            members: &members,
            has_quorum: inner.consensus.status().has_quorum,
            now: Instant::now(),
            load_timeout: inner.config.load_timeout,
        };
        node_ready.evaluate_readiness(&input)
    }

    /// Marks every version that ONNX Runtime runs on a GPU as failed, so that its requests go to other nodes.
    pub fn give_up_gpu_versions(&self, reason: &str) {
        let local = self.inner.local.all();
        local
            .iter()
            .filter(|(_, version)| version.uses_gpu_context())
            .for_each(|(_, version)| version.fail(reason));
        self.inner.local.health_changed();
    }

    /// Names a version that this starting node must load before it is ready.
    pub fn awaited_load(&self) -> Option<String> {
        self.inner.node_ready.lock().awaited_load()
    }

    /// Whether this node knows everything that was committed when it started.
    pub fn has_caught_up(&self) -> bool {
        self.inner.catching_up.is_caught_up()
    }

    /// Whether this node has restarted without a quorum, and serves what its disk has until it can catch up.
    pub fn serves_stored_state(&self) -> bool {
        self.inner.catching_up.serves_stored_state()
    }

    /// Called when the node begins to stop. If the cluster works, it may roll a version back while this node is away.
    pub fn note_departure(&self) {
        if self.inner.consensus.status().has_quorum {
            self.inner.catching_up.require_at_next_start();
        }
    }

    /// Routes with the traffic of the whole cluster, as the leader knows it. Fails with `Unavailable` if no
    /// leader answers in time.
    pub async fn routes_with_traffic(
        &self,
        model: &str,
        timeout: Duration,
    ) -> Result<Vec<Route>, InferError> {
        let model_id = match model {
            "" => None,
            name => Some(find_model(&self.inner.routing.table(), name)?.model.id),
        };
        let request =
            starling_proto::peer::NodeReportsRequest { counts_of_model: model_id, ..Default::default() };
        let reports = self.inner.reports.fetch(&[], request, timeout).await?;
        Ok(routes_with_traffic(&self.inner.routing.table(), model, &reports))
    }

    /// Nodes that have each version ready.
    pub fn board(&self) -> &Arc<ReadinessBoard> {
        &self.inner.board
    }

    /// The report of this node and, while it leads, those of all others.
    pub fn reports(&self) -> &Arc<NodeReports> {
        &self.inner.reports
    }

    /// Interval between reports to the leader.
    pub fn traffic_report_interval(&self) -> Duration {
        self.inner.config.traffic_report_interval
    }

    /// The newest routing decisions of this node, newest first.
    pub fn decision_records(&self, filter: &RecordFilter) -> Vec<DecisionRecord> {
        self.inner.records.newest(filter)
    }

    /// Requests of this node for which a shadow disagreed, newest first, `limit` at most. `version` is the
    /// label or ordinal of the shadow; if empty, all shadows count. Only requests decided at epoch `since` of
    /// the route or later are included. Fails with `NotFound`.
    pub fn shadow_examples(
        &self,
        model: &str,
        version: &str,
        since: u64,
        limit: usize,
    ) -> Result<Vec<ShadowExample>, InferError> {
        let table = self.inner.routing.table();
        let model = find_model(&table, model)?;
        let wanted = match version {
            "" => None,
            named => Some(find_version(model, named)?.id),
        };
        let model_id = model.model.id;
        let is_wanted = |example: &ShadowExample| {
            let shadow = example.shadow.id;
            let is_wanted_shadow =
                shadow.model_id == model_id && wanted.is_none_or(|wanted| wanted == shadow);
            is_wanted_shadow && example.decision.epoch.get() >= since
        };
        Ok(self.inner.shadowing.examples().newest(is_wanted, limit))
    }

    /// The newest error messages of this node for each version of a model.
    pub fn error_texts(&self, model_id: u64) -> Vec<(Ordinal, ErrorText)> {
        self.inner.error_texts.for_model(model_id)
    }

    /// Access for the component that records predictions.
    pub fn inference_logger(&self) -> &InferenceLogger {
        &self.inner.inference_logger
    }

    /// Access for the component that supplies background data for SHAP values.
    pub fn explaining(&self) -> &ExplanationRegistry {
        &self.inner.explaining
    }

    /// Access for the component that connects to feature stores.
    pub fn feature_stores(&self) -> &Arc<FeatureStores> {
        &self.inner.feature_stores
    }

    /// Admission control, which every request passes.
    pub fn admission(&self) -> &Arc<Admission> {
        &self.inner.admission
    }

    /// Number of requests that are queued, running or forwarded from here.
    pub fn in_flight(&self) -> usize {
        self.inner.admission.inside()
    }

    /// Refuses new requests, answers the accepted ones, and frees the sessions.
    pub async fn shutdown(&self, timeout: Duration) {
        let inner = &*self.inner;
        let deadline = Instant::now() + timeout;
        inner.tasks.stop();
        inner.over_budget.delete();
        inner.shadowing.stop();
        // Peers send no more requests once they know that this node is leaving.
        inner.board.leave();
        tokio::time::sleep(LEAVE_PROPAGATION_TIME.min(timeout / 2)).await;
        inner.admission.close();
        if !inner.admission.wait_until_empty(deadline.saturating_duration_since(Instant::now())).await {
            tracing::warn!(
                in_flight = self.in_flight(),
                ?timeout,
                "the shutdown aborts requests that are still in progress"
            );
        }
        // The last report gets some time even if draining requests has used up the timeout.
        inner.reports.report_last(timeout / 2).await;
        inner.reports.save_history().await;
        inner.host.shutdown(deadline.saturating_duration_since(Instant::now())).await;
    }
}

impl InferenceInner {
    fn new(
        host: VersionHost,
        cluster: &ClusterNode,
        config: InferenceConfig,
        metrics: Arc<RequestMetrics>,
        registry: &prometheus::Registry,
    ) -> Result<Self, InferError> {
        let consensus = cluster.consensus.clone();
        let this_node = consensus.node_id();
        let routing = Arc::new(RoutingFeed::new(&consensus.applied()));
        let board = Arc::new(ReadinessBoard::new(this_node));
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let records = Arc::new(DecisionRing::new(config.decision_records.records, threads));
        let local: Arc<LocalVersions> = Arc::default();
        let forwarder = new_forwarder(cluster, &config, &board, &metrics);

        let memory_pressure = Arc::new(MemoryPressure::default());
        let reports =
            assemble_reports(cluster, &config, &local, &routing, &board, &memory_pressure, registry)
                .map_err(metrics_error)?;
        let signature_mismatches = Arc::new(SignatureMismatches::register(registry).map_err(metrics_error)?);

        let inference_logger = Arc::new(InferenceLogger::default());
        let shadow_deps = ShadowDeps {
            inference_logger: Arc::clone(&inference_logger),
            recorder: Arc::clone(&reports.traffic.shadows),
            local: Arc::clone(&local),
            routing: Arc::clone(&routing),
            forwarder: forwarder.clone(),
            cores: config.data_plane_cores,
        };
        let shadowing = Shadowing::start(config.shadow, shadow_deps, registry)?;

        let leases = Arc::new(LeaseManager::new(LeaseDeps {
            consensus: consensus.clone(),
            peers: cluster.peers.clone(),
            board: Arc::clone(&board),
            routing: Arc::clone(&routing),
        }));

        let bytes_max = config.max_request_bytes_in_flight;
        let refused = host.refused_for_memory().clone();
        Ok(Self {
            this_node,
            consensus: consensus.clone(),
            admission: Arc::new(Admission::new(metrics.in_flight.clone(), bytes_max, refused.clone())),
            response_budget: ResponseBudget::new(budget_bytes(bytes_max), refused),
            input_health: Arc::new(InputHealth::new(Some(host.clone()))),
            host,
            decisions: DecisionIds::new(this_node, consensus.boot()),
            recent_decisions: RecentDecisions::new(config.decision_records, Arc::clone(&records) as _),
            records,
            signature_mismatches,
            served_lists: ServedLists::register(registry).map_err(metrics_error)?,
            local,
            forwarder,
            overflow: Overflow::default(),
            reports,
            leases,
            shadowing,
            inference_logger,
            explaining: Arc::default(),
            feature_stores: Arc::default(),
            error_texts: ErrorTexts::default(),
            routing,
            board,
            usage: Arc::default(),
            memory_pressure,
            metrics,
            config,
            waiters: Semaphore::new(WAITERS_MAX),
            catching_up: Arc::new(CatchUpState::new(cluster.data_dir())),
            over_budget: OverBudgetFile::new(cluster.data_dir()),
            node_ready: Mutex::default(),
            tasks: TaskSupervisor::default(),
        })
    }

    fn start_tasks(&self, cluster: &ClusterNode) {
        let consensus = self.consensus.clone();
        let routing = Arc::clone(&self.routing);
        let metrics = Arc::clone(&self.metrics);
        self.tasks.supervise("routing", move || {
            follow_log(consensus.clone(), Arc::clone(&routing), Arc::clone(&metrics))
        });
        let catching_up = Arc::clone(&self.catching_up);
        let consensus = self.consensus.clone();
        let routing = Arc::clone(&self.routing);
        self.tasks.supervise("catching up", move || {
            Arc::clone(&catching_up).run(consensus.clone(), Arc::clone(&routing))
        });
        let board = Arc::clone(&self.board);
        let peers = cluster.peers.clone();
        self.tasks.supervise("readiness", move || follow_peers(Arc::clone(&board), peers.clone()));
        let board = Arc::clone(&self.board);
        let peers = cluster.peers.clone();
        let consensus = self.consensus.clone();
        self.tasks.supervise("ready controller", move || {
            ready_controller::run(consensus.clone(), peers.clone(), Arc::clone(&board))
        });
        let leases = Arc::clone(&self.leases);
        self.tasks.supervise("leases", move || Arc::clone(&leases).run());
        let lease_reports = Arc::clone(&self.leases.lease_reports);
        let consensus = self.consensus.clone();
        self.tasks.supervise("fences", move || {
            fence::controller::run(consensus.clone(), Arc::clone(&lease_reports))
        });
        let local = Arc::clone(&self.local);
        let interval = self.config.health_probe_interval;
        self.tasks.supervise("health", move || health_monitor::run(Arc::clone(&local), interval));
        let input_health = Arc::clone(&self.input_health);
        let routing = Arc::clone(&self.routing);
        self.tasks.supervise("bad data", move || Arc::clone(&input_health).run(Arc::clone(&routing)));
        let notified = Arc::clone(&self.reports.notified);
        self.tasks.supervise("webhook mark", move || Arc::clone(&notified).persist());
        let reports = Arc::clone(&self.reports);
        self.tasks.supervise("reports to the leader", move || Arc::clone(&reports).run());
        let reports = Arc::clone(&self.reports);
        self.tasks.supervise("copies of the counts", move || Arc::clone(&reports).keep_copies());
        let reports = Arc::clone(&self.reports);
        self.tasks.supervise("series on disk", move || Arc::clone(&reports).persist_history());

        let follower = PlacementFollower {
            this_node: self.this_node,
            consensus: self.consensus.clone(),
            peers: cluster.peers.clone(),
            catching_up: Arc::clone(&self.catching_up),
            usage: Arc::clone(&self.usage),
            explaining: Arc::clone(&self.explaining),
            artifacts: cluster.artifacts.clone(),
            host: self.host.clone(),
            local: Arc::clone(&self.local),
            board: Arc::clone(&self.board),
            crashes: Arc::new(crashes::watch(&cluster.data_dir().join(CRASHES_FILE))),
            pressure: Arc::clone(&self.memory_pressure),
            model_memory: self.over_budget.budget_at_start(self.config.model_memory),
            over_budget: self.over_budget.clone(),
            load_timeout: self.config.load_timeout,
            max_run_time: self.config.max_run_time,
        };
        self.tasks.supervise("placement", move || follower.clone().run());
    }

    fn peer_backend(&self, cluster: &ClusterNode) -> Backend {
        Backend {
            identity: cluster.peers.identity(),
            admission: Arc::clone(&self.admission),
            response_bytes_max: self.response_budget.bytes,
            local: Arc::clone(&self.local),
            board: Arc::clone(&self.board),
            usage: Arc::clone(&self.usage),
            routing: Arc::clone(&self.routing),
            reports: Arc::clone(&self.reports),
            leases: Arc::clone(&self.leases),
            explaining: Arc::clone(&self.explaining),
            spans: self.config.spans.clone(),
        }
    }
}

/// Assembles the periodic report to the leader. Each section fills in a part of it.
fn assemble_reports(
    cluster: &ClusterNode,
    config: &InferenceConfig,
    local: &Arc<LocalVersions>,
    routing: &Arc<RoutingFeed>,
    board: &Arc<ReadinessBoard>,
    memory_pressure: &Arc<MemoryPressure>,
    registry: &prometheus::Registry,
) -> Result<Arc<NodeReports>, prometheus::Error> {
    let this_node = cluster.consensus.node_id();
    let history = TrafficStore::open(cluster.data_dir().join(SERIES_FILE));
    let (copies, holder) = CountCopies::open(cluster.data_dir(), &cluster.consensus);
    let traffic = TrafficSection::new(cluster.consensus.clone(), queue_times(local), history, holder);
    let reports = Arc::new(NodeReports::new(cluster, traffic, copies, config.traffic_report_interval));

    reports.add_section(machine::section(cluster.data_dir().to_path_buf(), Arc::clone(memory_pressure)));
    reports.add_section(machine::load::section(this_node, Arc::clone(local), Arc::clone(board)));
    let usage = UsageReader { local: Arc::clone(local), routing: Arc::clone(routing) };
    reports.add_section(usage.clone().section());
    usage.register(registry)?;
    let routing = Arc::clone(routing);
    reports.add_section(move |report| {
        let table = routing.table();
        let streaks =
            table.downstream().iter().filter_map(|it| it.default_streaks.report(it.model.name.as_str()));
        report.lookups.extend(streaks);
    });
    let report_board = Arc::clone(board);
    reports.add_section(move |report| {
        if let Some(own) = report_board.view().node(this_node) {
            report.fallbacks = own.fallbacks_to_wire();
            report.faults = own.faults_to_wire(this_node);
        }
    });
    Ok(reports)
}

fn new_forwarder(
    cluster: &ClusterNode,
    config: &InferenceConfig,
    board: &Arc<ReadinessBoard>,
    metrics: &RequestMetrics,
) -> Forwarder {
    Forwarder {
        this_node: cluster.consensus.node_id(),
        peers: cluster.peers.clone(),
        direct_pool: Arc::new(DirectPool::new(cluster.peers.clone(), config.data_plane_cores)),
        board: Arc::clone(board),
        max_run_time: config.max_run_time,
        outcomes: metrics.forwarded.clone(),
        by_transport: metrics.forwards_by_transport.clone(),
    }
}

fn metrics_error(error: prometheus::Error) -> InferError {
    InferError::Internal(format!("metrics: {error}"))
}

fn queue_times(local: &Arc<LocalVersions>) -> QueueTimes {
    let local = Arc::clone(local);
    let queue_time = |(id, version): (VersionId, Arc<LoadedVersion>)| {
        let (queued, micros) = version.queued();
        (id, queued, micros)
    };
    Box::new(move || local.all().into_iter().map(queue_time).collect())
}

/// Keeps the routing table up to date with the Raft log, and removes the Prometheus series of unused versions.
async fn follow_log(consensus: Consensus, routing: Arc<RoutingFeed>, metrics: Arc<RequestMetrics>) {
    let mut applied = consensus.watch_applied();
    let sweep = || metrics.retain(&routing.table(), std::time::Instant::now());
    let mut sweeps = tokio::time::interval(starling_raft::test_speedup::shortened(SWEEP_EVERY));
    sweeps.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let newest = applied.borrow_and_update().clone();
        if routing.apply(&newest) {
            sweep();
        }
        metrics.routed_index.set(i64::try_from(newest.index.get()).unwrap_or(i64::MAX));
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            _ = sweeps.tick() => sweep(),
        }
    }
}
