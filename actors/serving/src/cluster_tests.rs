//! Tests three nodes in one process, with real logs, gossip, channels and models. Each has a separate
//! runtime, so that it can be killed like a process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::models::{InstanceMode, VersionSettings};
use starling_domain::{
    Addresses, Command, MemberCommand, ModelCommand, NodeId, Ordinal, PartsPerMillion, Principal, RequestId,
    RouteCommand,
};
use starling_engine::InferError;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_raft::cluster_node::{ClusterNode, ClusterNodeConfig, Durability};
use starling_raft::peers::peer_stream::PeerStream;
use starling_raft::peers::secret::ClusterSecret;
use starling_raft::peers::tls::PeerTls;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::request::recent_decisions::RecordLimits;
use super::request::serve::{Inference, InferenceConfig, PeerInferenceService, Prediction};
use super::scheduling::load_gate::QueueTime;
use super::shadowing::ShadowLimits;
use super::versions::host::LoadedVersion;
use crate::context::{RequestContext, RoutingKey};
use crate::versions::testing::{
    fp32_bytes, fp32_values, inspect, model_file, raw_request, runtime as onnx_runtime,
};

const WAIT_TIMEOUT: Duration = Duration::from_mins(2);

fn with_secret(is_required: bool) -> PeerTls {
    static SECRETS: LazyLock<[ClusterSecret; 1]> = LazyLock::new(|| [ClusterSecret::generate()]);
    PeerTls::new(&*SECRETS, is_required).unwrap()
}

struct Node {
    runtime: Runtime,
    cluster: ClusterNode,
    inference: Inference,
    registry: prometheus::Registry,
    core: Option<DataPlaneCore>,
    peer_address: String,
    _data: TempDir,
}

/// A thread like those of the data plane. It also serves forwarded connections.
struct DataPlaneCore {
    tasks: mpsc::UnboundedSender<BoxFuture<'static, ()>>,
    thread: std::thread::JoinHandle<()>,
}

impl DataPlaneCore {
    fn start(mut connections: mpsc::Receiver<PeerStream>, service: PeerInferenceService) -> Self {
        let (tasks, mut given) = mpsc::unbounded_channel::<BoxFuture<'static, ()>>();
        let thread = std::thread::spawn(move || {
            super::scheduling::local::core::enter(0);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                loop {
                    tokio::select! {
                        task = given.recv() => match task {
                            Some(task) => drop(tokio::spawn(task)),
                            None => return,
                        },
                        Some(stream) = connections.recv() => {
                            tokio::spawn(service.clone().serve_forwarding(stream, CancellationToken::new()));
                        }
                    }
                }
            });
        });
        Self { tasks, thread }
    }

    fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let task = async move { drop(sender.send(future.await)) };
        self.tasks.send(Box::pin(task)).unwrap();
        receiver.blocking_recv().unwrap()
    }
}

impl Node {
    fn start(join: &[&str]) -> Self {
        Self::start_with(join, 0)
    }

    /// Starts a node with this number of data-plane cores, 0 or 1.
    fn start_with(join: &[&str], data_plane_cores: usize) -> Self {
        Self::start_as(join, data_plane_cores, with_secret(true))
    }

    fn start_as(join: &[&str], data_plane_cores: usize, tls: PeerTls) -> Self {
        let (acceptor, connections) = mpsc::channel(4);
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let data = TempDir::new().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();

        let peer_address = listener.local_addr().unwrap().to_string();
        let config = ClusterNodeConfig {
            data_dir: data.path().to_owned(),
            peer_listener: listener,
            addresses: Addresses { peer: peer_address.clone(), ..Addresses::default() },
            join: join.iter().map(|address| (*address).to_owned()).collect(),
            bootstrap_expect: None,
            labels: BTreeMap::new(),
            max_feature_level: FEATURE_LEVEL_SUPPORTED,
            starling_version: "test".to_owned(),
            durability: Durability::ProcessCrash,
            heartbeat_interval: Duration::from_millis(150),
            election_timeout_min: Duration::from_millis(600),
            election_timeout_max: Duration::from_millis(1_200),
            snapshot_every_entries: 10_000,
            log_entries_kept: 100_000,
            merge_history: true,
            voters_max: 3,
            dead_after: Duration::from_secs(600),
            forget_after: Duration::from_secs(259_200),
            gossip_interval: Duration::from_millis(200),
            max_artefact_bytes: 1 << 20,
            forwarding: Some(acceptor),
            tls,
            restore: None,
            restore_as: None,
        };

        let inference_config = InferenceConfig {
            max_queue: 64,
            max_queue_time: QueueTime::Adaptive,
            max_run_time: Duration::from_secs(10),
            min_epoch_wait_max: Duration::from_secs(2),
            traffic_report_interval: Duration::from_millis(200),
            load_timeout: Duration::from_secs(30),
            data_plane_cores,
            decision_records: RecordLimits::default(),
            health_probe_interval: Duration::from_secs(5),
            max_request_bytes_in_flight: 1 << 30,
            model_memory: crate::placement::memory_budget::MemoryBudget::new(0, None),
            shadow: ShadowLimits::default(),
            spans: None,
        };

        let service = PeerInferenceService::default();
        let registry = prometheus::Registry::new();
        let started = runtime.block_on(async {
            let cluster = ClusterNode::start(config, service.routes(), || {}).await.unwrap();
            let inference = Inference::start(onnx_runtime(), &cluster, &service, inference_config, &registry)
                .await
                .unwrap();
            (cluster, inference)
        });
        let (cluster, inference) = started;

        let core = (data_plane_cores > 0).then(|| DataPlaneCore::start(connections, service));
        Self { runtime, cluster, inference, registry, core, peer_address, _data: data }
    }

    fn id(&self) -> NodeId {
        self.cluster.consensus.node_id()
    }

    fn propose(&self, command: Command) -> Option<u64> {
        let request_id = RequestId::new(Uuid::now_v7());
        let consensus = &self.cluster.consensus;
        let accepted = self
            .runtime
            .block_on(consensus.propose(&Principal::local(), request_id, command, WAIT_TIMEOUT))
            .unwrap();
        accepted.created
    }

    /// Stores a file of `tests/models/testdata` and registers it as the next version.
    fn push(&self, model: &str, file: &str) -> Ordinal {
        self.push_with(model, file, VersionSettings::default())
    }

    fn push_with(&self, model: &str, file: &str, settings: VersionSettings) -> Ordinal {
        let bytes = std::fs::read(model_file(file)).unwrap();
        let artifacts = &self.cluster.artifacts;
        let (digest, size_bytes) = self.runtime.block_on(async {
            let mut upload = artifacts.upload(0).await.unwrap();
            upload.write(bytes.into()).await.unwrap();
            let (digest, size_bytes) = upload.keep(None).await.unwrap();
            artifacts.replicate_to_majority(digest, size_bytes, WAIT_TIMEOUT, WAIT_TIMEOUT).await.unwrap();
            (digest, size_bytes)
        });
        let created = self.propose(Command::Model(ModelCommand::RegisterVersion {
            packages: None,
            contract: None,
            json_outputs: Box::default(),
            column_order: Box::default(),
            input_forms: Box::default(),
            provenance: None,
            is_detector: false,
            model: model.parse().unwrap(),
            label: None,
            digest,
            size_bytes,
            signature: inspect(&model_file(file)).unwrap(),
            settings,
        }));
        Ordinal::new(created.unwrap())
    }

    fn replicas(&self, model: &str, replicas: u32) {
        let model = model.parse().unwrap();
        self.propose(Command::Model(ModelCommand::SetPlacement { model, replicas, idle_millis: None }));
    }

    fn infer(
        &self,
        request: ModelInferRequest,
        context: RequestContext<'_>,
    ) -> Result<ModelInferResponse, InferError> {
        self.runtime.block_on(infer(&self.inference, request, context))
    }

    fn predict(&self, model: &str) -> ModelInferResponse {
        self.infer(request(model), context()).unwrap()
    }

    /// Like [`Self::infer`], but on the data-plane core.
    fn infer_on_core(&self, request: ModelInferRequest) -> Result<ModelInferResponse, InferError> {
        let inference = self.inference.clone();
        self.core.as_ref().unwrap().run(async move { infer(&inference, request, context()).await })
    }

    /// Number of requests that this node has forwarded over this kind of connection.
    fn forwarded_by(&self, way: &str) -> u64 {
        let families = self.registry.gather();
        let family =
            families.iter().find(|family| family.name() == "starling_forwarded_requests_by_way_total");
        let metrics = family.map_or(&[][..], |family| family.get_metric());
        let of_way = metrics.iter().filter(|metric| metric.get_label()[0].value() == way);
        of_way.map(|metric| metric.get_counter().get_value() as u64).sum()
    }

    /// Stops everything at once, like SIGKILL.
    fn kill(self) {
        if let Some(DataPlaneCore { tasks, thread }) = self.core {
            drop(tasks);
            thread.join().unwrap();
        }
        self.runtime.shutdown_background();
    }
}

async fn infer(
    inference: &Inference,
    request: ModelInferRequest,
    context: RequestContext<'_>,
) -> Result<ModelInferResponse, InferError> {
    inference.predict(Box::new(request), &context).await.map(Prediction::into_response)
}

fn three_nodes() -> Vec<Node> {
    let first = Node::start(&[]);
    let second = Node::start(&[&first.peer_address]);
    let third = Node::start(&[&first.peer_address]);
    let nodes = vec![first, second, third];
    eventually("every node sees three alive and three voters", || {
        let sees_all = |node: &Node| {
            let alive = node.cluster.peers.live().borrow().len();
            alive == 3 && node.cluster.consensus.status().voters.len() == 3
        };
        nodes.iter().all(sees_all)
    });
    nodes
}

fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let give_up_at = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < give_up_at, "not within {WAIT_TIMEOUT:?}: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// `matmul` answers 64 ones with 1 to 8.
fn request(model: &str) -> ModelInferRequest {
    let request = raw_request("x", "FP32", &[1, 64], fp32_bytes(&[1.0; 64]));
    ModelInferRequest { model_name: model.to_owned(), id: "42".to_owned(), ..request }
}

fn context() -> RequestContext<'static> {
    RequestContext {
        deadline: Some(Instant::now() + WAIT_TIMEOUT),
        ..RequestContext::new(Principal::local())
    }
}

fn parameter(response: &ModelInferResponse, name: &str) -> ParameterChoice {
    response.parameters.get(name).unwrap().parameter_choice.clone().unwrap()
}

fn answered_by(response: &ModelInferResponse) -> NodeId {
    match parameter(response, "starling_node") {
        ParameterChoice::Int64Param(node_id) => NodeId::new(node_id as u64),
        other => panic!("starling_node is {other:?}"),
    }
}

fn assert_right(response: &ModelInferResponse) {
    let values = fp32_values(&response.raw_output_contents[0]);
    assert_eq!(values, [1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0]);
}

#[test]
fn a_pushed_version_becomes_ready_by_itself_and_every_node_answers() {
    let nodes = three_nodes();
    assert_eq!(nodes[1].push("digits", "matmul"), Ordinal::new(1));
    eventually("all nodes are ready and hold the version", || {
        nodes.iter().all(|node| node.inference.loaded_on("digits", 1).len() == 3 && node.inference.ready())
    });
    eventually("the first ready version has the route on every node", || {
        nodes.iter().all(|node| node.inference.model_ready("digits", "").unwrap())
    });

    for node in &nodes {
        // Every request has such a future, which is moved and allocated as a whole.
        let bytes = size_of_val(&node.inference.predict(Box::default(), &context()));
        assert!(bytes <= 4_360, "{bytes}");
        let response = node.predict("digits");
        assert_right(&response);
        assert_eq!((response.model_version.as_str(), response.id.as_str()), ("1", "42"));
        assert_eq!(answered_by(&response), node.id(), "what is loaded here is run here");
        assert_eq!(parameter(&response, "starling_version"), ParameterChoice::StringParam("v1".into()));
        assert_eq!(parameter(&response, "starling_propensity"), ParameterChoice::DoubleParam(1.0));
        assert_eq!(parameter(&response, "starling_sticky"), ParameterChoice::BoolParam(false));
        let quiet = node.infer(request("digits"), RequestContext { quiet: true, ..context() }).unwrap();
        assert!(quiet.parameters.is_empty());
    }

    for node in &nodes {
        eventually("every node tells the whole cluster's traffic", || {
            let routes = node.inference.routes_with_traffic("digits", Duration::from_secs(5));
            let routes = node.runtime.block_on(routes).unwrap();
            let requests: u64 = routes[0].traffic.iter().map(|cell| cell.requests).sum();
            requests == 6 && routes[0].reported_by.len() == 3
        });
    }

    same_key_same_version_everywhere(&nodes);
}

/// Continues the test above, because starting three nodes takes long.
fn same_key_same_version_everywhere(nodes: &[Node]) {
    nodes[2].push("digits", "matmul");
    eventually("the second version is ready everywhere", || {
        nodes.iter().all(|node| matches!(node.inference.model_ready("digits", "v2"), Ok(true)))
    });
    let half = PartsPerMillion::new(500_000).unwrap();
    nodes[0].propose(Command::Route(RouteCommand::Set {
        model: "digits".parse().unwrap(),
        weights: vec![("v1".parse().unwrap(), half), ("v2".parse().unwrap(), half)],
        expected_epoch: None,
    }));

    let epoch = nodes[0].cluster.consensus.applied().state.routes.get("digits").unwrap().epoch.get();
    let mut versions = BTreeSet::new();
    for number in 0..20 {
        let context = || RequestContext {
            routing_key: Some(RoutingKey::Header(format!("user-{number}"))),
            min_epoch: Some(epoch),
            ..context()
        };
        let answers: Vec<ModelInferResponse> =
            nodes.iter().map(|node| node.infer(request("digits"), context()).unwrap()).collect();
        for answer in &answers {
            assert_eq!(answer.model_version, answers[0].model_version);
            assert_eq!(parameter(answer, "starling_epoch"), ParameterChoice::Int64Param(epoch as i64));
            assert_eq!(parameter(answer, "starling_propensity"), ParameterChoice::DoubleParam(0.5));
            assert_eq!(parameter(answer, "starling_sticky"), ParameterChoice::BoolParam(true));
        }
        versions.insert(answers[0].model_version.clone());
    }

    assert_eq!(versions.len(), 2, "twenty keys at 50 % each reach both versions");
    let future = RequestContext { min_epoch: Some(epoch + 1_000), ..context() };
    let refused = nodes[0].infer(request("digits"), future).unwrap_err();
    assert!(matches!(&refused, InferError::Unavailable(text) if text.contains(&(epoch + 1_000).to_string())));
}

#[test]
fn one_replica_on_three_nodes_is_answered_by_every_node_and_survives_a_drain_and_a_death() {
    let mut nodes = three_nodes();
    nodes[0].push("digits", "matmul");
    nodes[0].replicas("digits", 1);
    // A node that loaded the version before the number was known may have it a moment longer.
    let mut holder = nodes[0].id();
    eventually("exactly one node holds the version, and answers for all", || {
        let holders = nodes[0].inference.loaded_on("digits", 1);
        holder = holders.first().copied().unwrap_or(holder);
        holders.len() == 1
            && nodes.iter().all(|node| node.inference.loaded_on("digits", 1) == holders)
            && nodes.iter().all(|node| matches!(node.inference.model_ready("digits", ""), Ok(true)))
            && nodes.iter().all(|node| {
                let response = node.predict("digits");
                assert_right(&response);
                assert_eq!(response.model_version, "1");
                answered_by(&response) == holder
            })
    });
    let invalid = raw_request("x", "FP32", &[1, 3], fp32_bytes(&[1.0; 3]));
    let invalid = ModelInferRequest { model_name: "digits".into(), ..invalid };
    let elsewhere = nodes.iter().find(|node| node.id() != holder).unwrap();
    let refused = elsewhere.infer(invalid, context()).unwrap_err();
    assert!(matches!(refused, InferError::InvalidArgument(_)), "{refused:?}");

    nodes[0].propose(Command::Member(MemberCommand::Drain { node_id: holder }));
    eventually("another node has taken the version over", || {
        for node in &nodes {
            assert_right(&node.predict("digits"));
        }
        let holders = nodes[0].inference.loaded_on("digits", 1);
        holders.len() == 1 && holders[0] != holder
    });

    let holder = nodes[0].inference.loaded_on("digits", 1)[0];
    let victim = nodes.iter().position(|node| node.id() == holder).unwrap();
    nodes.remove(victim).kill();
    eventually("the node that is left takes the version over, and both answer", || {
        nodes.iter().all(|node| match node.infer(request("digits"), context()) {
            Ok(response) => answered_by(&response) != holder,
            Err(InferError::Unavailable(_)) => false,
            Err(other) => panic!("{other:?}"),
        })
    });
}

#[test]
fn when_a_holder_is_killed_requests_are_answered_elsewhere() {
    let mut nodes = three_nodes();
    nodes[0].push("digits", "matmul");
    nodes[0].replicas("digits", 2);
    eventually("two nodes hold the version, and all know it", || {
        nodes.iter().all(|node| node.inference.loaded_on("digits", 1).len() == 2)
            && nodes.iter().all(|node| matches!(node.inference.model_ready("digits", ""), Ok(true)))
    });
    let holders = nodes[0].inference.loaded_on("digits", 1);
    let victim = nodes.iter().position(|node| node.id() == holders[1]).unwrap();
    nodes.remove(victim).kill();
    let survivor = holders[0];
    let entry_node = nodes.iter().find(|node| node.id() != survivor).unwrap();
    for _ in 0..50 {
        assert_right(&entry_node.predict("digits"));
    }
}

#[test]
fn who_waits_for_a_version_that_is_given_up_here_is_answered_by_another_node() {
    let nodes = three_nodes();
    let (_, answers) = answers_of_those_who_wait_while_it_is_given_up(&nodes[0], 3);
    for response in answers {
        assert_ne!(answered_by(&response.unwrap()), nodes[0].id());
    }
}

#[test]
fn one_that_nobody_else_can_answer_is_refused_or_waits_for_the_version_and_counts_once() {
    let node = Node::start_with(&[], 1);
    let (given_up, answers) = answers_of_those_who_wait_while_it_is_given_up(&node, 1);
    for response in answers {
        match response {
            // The node had already dropped the version, and has loaded it again.
            Ok(response) => assert_eq!(answered_by(&response), node.id()),
            Err(error) => assert!(matches!(error, InferError::Unavailable(_)), "{error:?}"),
        }
    }
    assert_eq!(given_up.failures().other, 5);
}

/// Lets five requests wait on `node`, one of `holders` nodes that have the version, while the version fails.
/// Also returns the version, which the node drops soon after.
fn answers_of_those_who_wait_while_it_is_given_up(
    node: &Node,
    holders: usize,
) -> (Arc<LoadedVersion>, Vec<Result<ModelInferResponse, InferError>>) {
    let one_by_one = VersionSettings {
        mode: InstanceMode::Dedicated,
        batching_disabled: true,
        ..VersionSettings::default()
    };
    node.push_with("loop", "slow_loop", one_by_one);
    eventually("all nodes hold the version, and this one knows it", || {
        node.inference.loaded_on("loop", 1).len() == holders
            && matches!(node.inference.model_ready("loop", ""), Ok(true))
    });

    let query = |trips: i64| {
        let request = raw_request("trips", "INT64", &[1, 1], trips.to_le_bytes().to_vec());
        let request = ModelInferRequest { model_name: "loop".to_owned(), ..request };
        let inference = node.inference.clone();
        node.runtime.spawn(async move { infer(&inference, request, context()).await })
    };

    let (_, version) = node.inference.inner.local.all().remove(0);
    eventually("its instance waits for work", || version.idle_instances() == 1);
    let running = query(100_000_000);

    // An instance stops being idle while its thread starts, and the request is still queued then.
    eventually("one runs", || {
        version.idle_instances() == 0 && version.in_flight() == 1 && version.waiting_requests() == 0
    });
    let waiting: Vec<_> = (0..5).map(|_| query(1)).collect();
    eventually("the others wait", || version.waiting_requests() == 5);
    version.fail("it is broken");
    let answers = waiting.into_iter().map(|answer| node.runtime.block_on(answer).unwrap()).collect();
    running.abort();
    (version, answers)
}

/// Returns a node that lacks the model, and two that hold it.
fn forwarding_cluster([first, second, third]: [PeerTls; 3]) -> (Node, Vec<Node>) {
    let first = Node::start_as(&[], 1, first);
    let second = Node::start_as(&[&first.peer_address], 1, second);
    let third = Node::start_as(&[&first.peer_address], 1, third);
    let mut nodes = vec![first, second, third];
    let local = VersionSettings { mode: InstanceMode::Local, ..VersionSettings::default() };
    nodes[0].push_with("digits", "matmul", local);
    // Otherwise the third node might still be about to load the version while the first two have it.
    eventually("all have the version", || nodes[0].inference.loaded_on("digits", 1).len() == 3);
    nodes[0].replicas("digits", 2);
    eventually("two nodes hold the version, and all know it", || {
        nodes.iter().all(|node| node.inference.loaded_on("digits", 1).len() == 2)
            && nodes.iter().all(|node| matches!(node.inference.model_ready("digits", ""), Ok(true)))
    });
    let held_by = nodes[0].inference.loaded_on("digits", 1);
    let entry_node = nodes.iter().position(|node| !held_by.contains(&node.id())).unwrap();
    (nodes.remove(entry_node), nodes)
}

#[test]
fn requests_are_forwarded_directly_with_a_secret() {
    assert_forwards_directly([true; 3].map(with_secret));
}

#[test]
fn requests_are_forwarded_directly_without_a_secret() {
    assert_forwards_directly(Default::default());
}

#[test]
fn requests_are_forwarded_directly_while_only_some_nodes_have_the_secret() {
    assert_forwards_directly([with_secret(false), PeerTls::default(), with_secret(false)]);
}

/// Requests go from core to core, and none fails when a peer dies.
fn assert_forwards_directly(tls: [PeerTls; 3]) {
    let (entry_node, mut nodes) = forwarding_cluster(tls);
    let answer = entry_node.infer_on_core(request("digits")).unwrap();
    assert_right(&answer);
    assert_eq!(
        (entry_node.forwarded_by("short"), entry_node.forwarded_by("ordinary")),
        (0, 1),
        "none is open yet"
    );
    let mut answered = BTreeSet::new();
    eventually("both holders answer the short way", || {
        let before = entry_node.forwarded_by("short");
        let answer = entry_node.infer_on_core(request("digits")).unwrap();
        assert_right(&answer);
        if entry_node.forwarded_by("short") > before {
            answered.insert(answered_by(&answer));
        }
        answered.len() == 2
    });
    let invalid = raw_request("x", "FP32", &[1, 3], fp32_bytes(&[1.0; 3]));
    let invalid = ModelInferRequest { model_name: "digits".into(), ..invalid };
    let refused = entry_node.infer_on_core(invalid).unwrap_err();
    assert!(matches!(refused, InferError::InvalidArgument(_)), "{refused:?}");

    let before = (entry_node.forwarded_by("short"), entry_node.forwarded_by("ordinary"));
    assert_right(&entry_node.predict("digits"));
    let after = (entry_node.forwarded_by("short"), entry_node.forwarded_by("ordinary"));
    assert_eq!(after, (before.0, before.1 + 1), "what is on no core goes the ordinary way");

    nodes.remove(0).kill();
    for _ in 0..50 {
        assert_right(&entry_node.infer_on_core(request("digits")).unwrap());
    }
}

#[test]
fn a_node_that_shuts_down_refuses_new_requests() {
    let node = Node::start(&[]);
    node.push("digits", "matmul");
    eventually("the version is ready", || matches!(node.inference.model_ready("digits", ""), Ok(true)));
    assert_right(&node.predict("digits"));
    node.runtime.block_on(node.inference.shutdown(Duration::from_secs(5)));
    let refused = node.infer(request("digits"), context()).unwrap_err();
    assert!(matches!(&refused, InferError::Unavailable(text) if text.contains("shutting down")));
    assert!(!node.inference.ready());
    assert_eq!(node.inference.in_flight(), 0);
}
