//! Takes one request through the stages (route, prepare, run, record, respond), and holds the state that they use.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_domain::NodeId;
use starling_engine::InferError;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_proto::peer::RawReply;
use starling_raft::consensus::Consensus;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::decision_parameters::DecisionParameters;
use super::error_texts::ErrorTexts;
use super::prepare::RequestFacts;
use super::recent_decisions::{DecisionRing, RecentDecisions, RecordLimits};
use super::record;
use super::underived::SignatureMismatches;
use crate::context::RequestContext;
use crate::explanations::ExplanationRegistry;
use crate::fence::LeaseManager;
use crate::inference_log::InferenceLogger;
use crate::input_health::InputHealth;
use crate::lookups::{FeatureStores, FetchedRow};
use crate::mlserver::JsonBody;
use crate::node_reports::NodeReports;
use crate::peers::forward::Forwarder;
use crate::peers::overflow::Overflow;
pub use crate::peers::peer_service::PeerInferenceService;
use crate::placement::memory_pressure::MemoryPressure;
use crate::placement::node_ready::NodeReady;
use crate::placement::over_budget::OverBudgetFile;
use crate::placement::readiness::ReadinessBoard;
use crate::placement::usage::VersionUsage;
use crate::request_schema::ranking::ServedList;
use crate::response_budget::ResponseBudget;
use crate::routing::catching_up::CatchUpState;
use crate::routing::decision_ids::DecisionIds;
use crate::routing::router::Routed;
use crate::routing::routing_feed::RoutingFeed;
use crate::scheduling::admission::Admission;
use crate::scheduling::load_gate::QueueTime;
use crate::served_lists::ServedLists;
use crate::shadowing::{Copies, ShadowLimits, Shadowing};
use crate::spans::SpanQueue;
use crate::task_supervisor::TaskSupervisor;
use crate::traffic::request_metrics::RequestMetrics;
use crate::versions::host::VersionHost;
use crate::versions::local_versions::LocalVersions;
use crate::versions::request_timer::RequestTimer;

#[derive(Debug, Clone)]
pub struct InferenceConfig {
    /// Maximum number of requests that may wait for a version whose settings have no limit.
    pub max_queue: usize,
    /// Limit on the time that a queue may take, for versions whose settings have no limit.
    pub max_queue_time: QueueTime,
    /// Longest time of a run, for versions whose settings have no limit.
    pub max_run_time: Duration,
    /// Longest time that a request with `x-starling-min-epoch` may wait.
    pub min_epoch_wait_max: Duration,
    /// Interval between traffic reports to the leader.
    pub traffic_report_interval: Duration,
    /// Longest time for fetching and loading a version.
    pub load_timeout: Duration,
    /// Number of threads that receive predictions; 0 if there are none. Each identifies itself with
    /// [`crate::scheduling::local::core::enter`], and runs small fast models itself.
    pub data_plane_cores: usize,
    pub decision_records: RecordLimits,
    /// A version that has answered no request for this long is probed.
    pub health_probe_interval: Duration,
    /// Maximum number of bytes for the contents of all requests inside this node.
    pub max_request_bytes_in_flight: u64,
    pub model_memory: crate::placement::memory_budget::MemoryBudget,
    pub shadow: ShadowLimits,
    /// Takes the spans of requests that other nodes forward; `None` if this node exports none.
    pub spans: Option<SpanQueue>,
}

/// A response that is not encoded yet.
#[derive(Default)]
pub struct Prediction {
    /// Does not contain the parameters in `decision_params`.
    pub response: ModelInferResponse,
    /// The response of a remote service, which replaces `response`.
    pub reply: Option<Box<RawReply>>,
    /// Parameters that tell how the request was routed; `None` if the request asked for none.
    pub decision_params: Option<DecisionParameters>,
    /// The order of the request's rows by score, if the model has ranked them.
    pub list: Option<Arc<ServedList>>,
    /// The request's timer. Close it once the response can be sent. `None` if a peer has counted the request.
    pub account: Option<RequestTimer>,
    /// Copies for shadows, to be dropped when the encoder is done.
    pub copies: Option<Copies>,
    /// The share of a large response in the node's budget, to be dropped when the encoder is done.
    pub memory: Option<OwnedSemaphorePermit>,
}

impl Prediction {
    /// The response with its parameters, for callers with their own encoding.
    pub fn into_response(self) -> ModelInferResponse {
        let mut response = self.response;
        if let Some(decision_params) = &self.decision_params {
            decision_params.write(&mut response.parameters);
        }
        response
    }
}

/// Inference on this node. Cheap to clone.
#[derive(Clone)]
pub struct Inference {
    pub(crate) inner: Arc<InferenceInner>,
}

/// State that all clones of an [`Inference`] and its tasks share.
pub(crate) struct InferenceInner {
    pub(crate) this_node: NodeId,
    pub(crate) config: InferenceConfig,
    pub(crate) consensus: Consensus,
    pub(crate) host: VersionHost,
    pub(crate) admission: Arc<Admission>,
    pub(crate) response_budget: ResponseBudget,
    pub(crate) decisions: DecisionIds,
    pub(crate) recent_decisions: RecentDecisions,
    pub(crate) records: Arc<DecisionRing>,
    pub(crate) served_lists: ServedLists,
    /// Recent calls of remote services that did not fit their signatures.
    pub(crate) signature_mismatches: Arc<SignatureMismatches>,
    pub(crate) input_health: Arc<InputHealth>,
    pub(crate) routing: Arc<RoutingFeed>,
    pub(crate) local: Arc<LocalVersions>,
    /// The versions that each node has loaded.
    pub(crate) board: Arc<ReadinessBoard>,
    pub(crate) usage: Arc<VersionUsage>,
    pub(crate) forwarder: Forwarder,
    /// Chooses a peer for a request that this node is too busy for.
    pub(crate) overflow: Overflow,
    pub(crate) reports: Arc<NodeReports>,
    pub(crate) leases: Arc<LeaseManager>,
    pub(crate) metrics: Arc<RequestMetrics>,
    pub(crate) shadowing: Shadowing,
    pub(crate) inference_logger: Arc<InferenceLogger>,
    pub(crate) explaining: Arc<ExplanationRegistry>,
    pub(crate) feature_stores: Arc<FeatureStores>,
    pub(crate) error_texts: ErrorTexts,
    pub(crate) memory_pressure: Arc<MemoryPressure>,
    /// Limits the requests that wait for this node to catch up, or for a version to load.
    pub(crate) waiters: Semaphore,
    pub(crate) catching_up: Arc<CatchUpState>,
    pub(crate) over_budget: OverBudgetFile,
    pub(crate) node_ready: Mutex<NodeReady>,
    pub(crate) tasks: TaskSupervisor,
}

impl Inference {
    /// Returns a prediction from this node or a peer, with its timer still running. Dropping the future
    /// removes the request from the queue, here or at the peer. The request is boxed, because otherwise each
    /// future on its way would reserve space for it.
    pub fn predict<'a>(
        &'a self,
        request: Box<ModelInferRequest>,
        context: &'a RequestContext<'_>,
    ) -> impl Future<Output = Result<Prediction, InferError>> + Send + 'a {
        self.inner.predict_as(request, context, None, None, None)
    }

    /// Like [`Self::predict`], for a request to `/infer`. Only a model with the setting `mlserver` keeps the `json`.
    pub fn predict_with_json<'a>(
        &'a self,
        request: Box<ModelInferRequest>,
        context: &'a RequestContext<'_>,
        json: Option<JsonBody>,
    ) -> impl Future<Output = Result<Prediction, InferError>> + Send + 'a {
        self.inner.predict_as(request, context, None, None, json)
    }
}

impl InferenceInner {
    /// Like [`Inference::predict`], but reuses the routing and the values fetched from feature stores, if they are given.
    pub(crate) async fn predict_as(
        &self,
        mut request: Box<ModelInferRequest>,
        context: &RequestContext<'_>,
        already_routed: Option<&Routed>,
        fetched: Option<&FetchedRow<'_>>,
        json: Option<JsonBody>,
    ) -> Result<Prediction, InferError> {
        let refused = |error: &InferError| self.metrics.refused(error);
        let (mut permit, routed) =
            self.route(&mut request, context, already_routed).await.inspect_err(refused)?;
        // A row that is already routed has been observed together with the others.
        if already_routed.is_none() {
            self.input_health.observe(&routed.model, context, || ModelInferRequest::clone(&request));
        }
        let prepared = match self.prepare(&mut request, context, &routed, &mut permit, fetched, json).await {
            Ok(prepared) => prepared,
            Err(error) => {
                // The error of an upstream model may quote fields that this model must not keep.
                let description = error.clone().into_description_only();
                Box::pin(self.record_unprepared(*request, context, &routed, &description)).await;
                return Err(if context.downstream.is_some() { error } else { error.into_quoting() });
            }
        };
        let run = context.for_run(context.arrived + prepared.lookup_time(), &prepared.facts);
        let facts = RequestFacts { context, routed: &routed, prepared: &prepared, run: &run };
        let mut open = self.open_record(&request, facts, prepared.lookup_record());
        let answer = self.run(request, facts, &mut open.count).await;
        let answer = answer.map_err(|error| record::for_caller(error, context));
        let latency = run.arrived.elapsed();
        if let Ok(answer) = &answer {
            open.count.scan(&answer.response);
        }
        let answer = open.record(latency, answer.as_ref()).await.and(answer);
        self.respond(answer, latency, context, routed, prepared).await
    }
}
