//! Serves the requests of peers: runs a forwarded request, reports the loaded versions, accepts a node's
//! report, returns the reports of all nodes, keeps a copy of the cluster's counts, and gives leases.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use starling_domain::Ordinal;
use starling_engine::InferError;
use starling_engine::error::Overload;
use starling_proto::inference::ModelInferRequest;
use starling_proto::peer::peer_inference_server::{PeerInference, PeerInferenceServer};
use starling_proto::peer::{
    CopyCountsRequest, CountsPart, CountsPosition, FetchCountsRequest, ForwardRequest, ForwardResponse,
    NodeReport, NodeReportResponse, NodeReportsRequest, NodeReportsResponse, PiecesRequest, PiecesResponse,
    Readiness, RenewLeaseRequest, RenewLeaseResponse, WatchReadinessRequest,
};
use starling_raft::peers::PeerIdentity;
use starling_raft::peers::peer_stream::PeerStream;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::direct_forwarding;
use super::forward::FORWARD_BYTES_MAX;
use super::forward_status::to_status;
use super::wire;
use crate::context::{RunContext, RunFacts, Trace};
use crate::explanations::ExplanationRegistry;
use crate::fence::LeaseManager;
use crate::machine;
use crate::node_reports::NodeReports;
use crate::placement::readiness::{ANNOUNCE_INTERVAL, ReadinessBoard};
use crate::placement::readiness_view::NodeReadiness;
use crate::placement::usage::VersionUsage;
use crate::response_budget::ResponseSize;
use crate::routing::routing_feed::RoutingFeed;
use crate::routing::routing_table::VersionId;
use crate::scheduling::admission::Admission;
use crate::spans::{OpenSpan, SpanQueue, SpanWork};
use crate::traceparent::Traceparent;
use crate::versions::host::LoadedVersion;
use crate::versions::local_versions::LocalVersions;

/// Time limit for a request that is mirrored to a shadow version (a copy), if the sender sets no deadline.
const COPY_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum number of readiness messages that a slow peer may leave unread. After that, sending waits for it.
const ANNOUNCEMENTS_QUEUED_MAX: usize = 4;

/// The peer service `PeerInference`. It is passed to `ClusterNode::start` before the `Inference` exists, and
/// answers UNAVAILABLE until then.
#[derive(Clone, Default)]
pub struct PeerInferenceService {
    backend: Arc<OnceLock<Arc<Backend>>>,
}

/// Components that answer the calls.
pub(crate) struct Backend {
    pub(crate) identity: PeerIdentity,
    pub(crate) admission: Arc<Admission>,
    pub(crate) response_bytes_max: u64,
    pub(crate) local: Arc<LocalVersions>,
    pub(crate) board: Arc<ReadinessBoard>,
    pub(crate) usage: Arc<VersionUsage>,
    pub(crate) routing: Arc<RoutingFeed>,
    pub(crate) reports: Arc<NodeReports>,
    pub(crate) leases: Arc<LeaseManager>,
    pub(crate) explaining: Arc<ExplanationRegistry>,
    /// Takes the spans of forwarded requests; `None` if this node exports none.
    pub(crate) spans: Option<SpanQueue>,
}

impl PeerInferenceService {
    pub fn routes(&self) -> Routes {
        let server = PeerInferenceServer::new(self.clone())
            .max_decoding_message_size(FORWARD_BYTES_MAX)
            .max_encoding_message_size(FORWARD_BYTES_MAX);
        Routes::new(server)
    }

    /// Starts to answer calls with this backend. Returns false if there already is one.
    pub(crate) fn attach(&self, backend: Backend) -> bool {
        self.backend.set(Arc::new(backend)).is_ok()
    }

    /// Serves a connection for forwarded requests on the calling data-plane core. Returns when the peer
    /// disconnects or, once `end` is cancelled, when all its requests are answered.
    pub async fn serve_forwarding(self, stream: PeerStream, end: CancellationToken) {
        let Ok(backend) = self.backend() else {
            return tracing::debug!("a connection of forwarded requests is closed before it was served");
        };
        let answer = |request| {
            let backend = Arc::clone(backend);
            async move { backend.run(request).await }
        };
        direct_forwarding::serve(stream, backend.identity, answer, end).await;
    }

    #[allow(clippy::result_large_err, reason = "tonic's handlers answer with a Status by value")]
    fn backend(&self) -> Result<&Arc<Backend>, Status> {
        self.backend.get().ok_or_else(|| Status::unavailable("inference has not started on this node yet"))
    }
}

impl Backend {
    async fn run(&self, forwarded: ForwardRequest) -> Result<ForwardResponse, InferError> {
        let span = self.begin_span(&forwarded);
        let answer = self.answer(forwarded, span.as_deref()).await;
        if let Some(span) = &span {
            span.set_outcome(&answer);
        }
        answer.or_else(wire::write_relayed)
    }

    fn begin_span(&self, forwarded: &ForwardRequest) -> Option<Box<OpenSpan>> {
        let spans = self.spans.as_ref()?;
        let caller = Traceparent::read(&forwarded.traceparent)?;
        let state = (!forwarded.tracestate.is_empty()).then(|| forwarded.tracestate.as_str().into());
        Some(spans.begin(caller, state, Instant::now(), SpanWork::Forwarded))
    }

    async fn answer(
        &self,
        forwarded: ForwardRequest,
        span: Option<&OpenSpan>,
    ) -> Result<ForwardResponse, InferError> {
        let deadline =
            (forwarded.timeout_us > 0).then(|| Instant::now() + Duration::from_micros(forwarded.timeout_us));
        let id = VersionId { model_id: forwarded.model_id, ordinal: Ordinal::new(forwarded.ordinal) };
        let Some(mut request) = forwarded.request else {
            return Err(InferError::InvalidArgument("a forwarded request without the request".to_owned()));
        };

        let facts = wire::read_facts(forwarded.facts, &mut request);
        let mut permit = self.admission.enter(&request)?;
        permit.reserve_body_memory(&facts)?;

        // A peer never forwards a request again. If the version is not loaded here, the sender has to find
        // another node.
        let Some(version) = self.local.get(id) else {
            return Err(InferError::Unavailable(format!(
                "version {} of model '{}' is not loaded here",
                id.ordinal, request.model_name
            )));
        };

        // The sender holds a share of its own budget. If this node waited too, two nodes could wait for each other.
        if let Some(size) = ResponseSize::estimate(&request, &version.signature)
            && !version.is_remote()
        {
            size.check_any_encoding(size.rows(), self.response_bytes_max)?;
        }

        self.note_usage(&version, id);
        if forwarded.shadow {
            return self.run_copy(&version, request, &facts, deadline).await;
        }

        tracing::debug!(decision = %forwarded.decision, principal = %forwarded.principal, "running for a peer");
        let to_explain = self.explaining.begin(&request, id)?;
        let trace = Trace::OfPeer(&forwarded.traceparent);
        let run =
            RunContext { request_id: &forwarded.request_id, trace, ..RunContext::new(&facts, deadline) };

        // An error may quote request data. It is not redacted here, because the sender decides who may read that.
        let (mut answer, timer) = version.infer_timed(request, &run).await?;
        drop(timer);
        if let Some(span) = span {
            span.add_run(&answer);
        }

        if let (Some(to_explain), Ok(decision)) = (to_explain, forwarded.decision.parse()) {
            let explained = self.explaining.explain(
                *to_explain,
                id,
                Some(version),
                &decision,
                deadline,
                &mut answer.response,
            );
            Box::pin(explained).await;
        }

        let notes = answer.notes.map(Arc::unwrap_or_clone);
        Ok(ForwardResponse { reply: answer.reply, ..wire::write_response(answer.response, notes) })
    }

    /// Runs a request's copy for a shadow version. Refuses it while live requests are waiting on this node.
    async fn run_copy(
        &self,
        version: &LoadedVersion,
        request: ModelInferRequest,
        facts: &RunFacts,
        deadline: Option<Instant>,
    ) -> Result<ForwardResponse, InferError> {
        if self.local.requests_wait() {
            return Err(InferError::Overloaded {
                reason: Overload::QueueFull,
                text: "requests wait on this node; it runs no copies for shadows now".to_owned(),
                retry_after: Duration::ZERO,
            });
        }
        let run = RunContext::new(facts, deadline.or_else(|| Some(Instant::now() + COPY_TIME_MAX)));
        Ok(wire::write_response(version.infer_copy(request, &run).await?, None))
    }

    /// Records that the version is in use. The sender does so too, but the version must stay loaded if the sender dies.
    fn note_usage(&self, version: &LoadedVersion, id: VersionId) {
        let table = self.routing.table();
        let routed = table.model(version.key.model.as_str()).and_then(|model| model.version(id.ordinal));
        if let Some(routed) = routed {
            self.usage.record(routed);
        }
    }

    async fn announce_until_closed(
        self: Arc<Self>,
        listener: mpsc::Sender<Result<Readiness, Status>>,
        request: WatchReadinessRequest,
    ) {
        let mut own = self.board.watch_own();
        let mut sent: Option<Arc<NodeReadiness>> = None;
        loop {
            let report = Arc::clone(&own.borrow_and_update());
            let message = Readiness {
                node_id: self.identity.node_id.get(),
                in_flight: u32::try_from(self.admission.inside()).unwrap_or(u32::MAX),
                applied_index: self.routing.applied_index(),
                ..report.to_wire(sent.as_deref())
            };
            // The next message has only the changes since `sent`. Older peers need the full report every time.
            sent = request.accepts_changes.then_some(report);
            if listener.send(Ok(message)).await.is_err() {
                return;
            }
            tokio::select! {
                changed = own.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(ANNOUNCE_INTERVAL) => {}
                () = listener.closed() => return,
            }
        }
    }
}

#[tonic::async_trait]
impl PeerInference for PeerInferenceService {
    async fn forward(&self, request: Request<ForwardRequest>) -> Result<Response<ForwardResponse>, Status> {
        let answer = self.backend()?.run(request.into_inner()).await;
        answer.map(Response::new).map_err(|error| to_status(&error))
    }

    type WatchReadinessStream = Pin<Box<dyn Stream<Item = Result<Readiness, Status>> + Send>>;

    async fn watch_readiness(
        &self,
        request: Request<WatchReadinessRequest>,
    ) -> Result<Response<Self::WatchReadinessStream>, Status> {
        let backend = self.backend()?.clone();
        let (sender, receiver) = mpsc::channel(ANNOUNCEMENTS_QUEUED_MAX);
        tokio::spawn(backend.announce_until_closed(sender, request.into_inner()));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn report_traffic(
        &self,
        request: Request<NodeReport>,
    ) -> Result<Response<NodeReportResponse>, Status> {
        let reports = &self.backend()?.reports;
        let mut report = request.into_inner();
        machine::compare_clocks(&mut report);
        // `accepts_changes` confirms the report, so the next one may hold only changes. The last report of a stopping
        // node is confirmed only once a majority has its counts.
        let is_last = report.is_last;
        let accepts_changes = reports.accept(report) && (!is_last || reports.wait_for_majority().await);
        let boot = reports.listener().boot;
        let scale = reports.scale_as_leader();
        let webhook_progress = reports.notified.answer();
        Ok(Response::new(NodeReportResponse { boot, scale, accepts_changes, ..webhook_progress }))
    }

    async fn copy_counts(
        &self,
        request: Request<CopyCountsRequest>,
    ) -> Result<Response<CountsPosition>, Status> {
        Ok(Response::new(self.backend()?.reports.receive_copy(request.into_inner()).await?.into()))
    }

    type FetchCountsStream = Pin<Box<dyn Stream<Item = Result<CountsPart, Status>> + Send>>;

    async fn fetch_counts(
        &self,
        _: Request<FetchCountsRequest>,
    ) -> Result<Response<Self::FetchCountsStream>, Status> {
        let snapshot = self.backend()?.reports.traffic.holder.lock().snapshot(Instant::now());
        Ok(Response::new(Box::pin(tokio_stream::iter(snapshot.map(Ok)))))
    }

    async fn cluster_traffic(
        &self,
        request: Request<NodeReportsRequest>,
    ) -> Result<Response<NodeReportsResponse>, Status> {
        let reports = &self.backend()?.reports;
        let nodes = reports.answer(request.get_ref()).map_err(|error| to_status(&error))?;
        Ok(Response::new(NodeReportsResponse { nodes }))
    }

    async fn renew_lease(
        &self,
        request: Request<RenewLeaseRequest>,
    ) -> Result<Response<RenewLeaseResponse>, Status> {
        let given = self.backend()?.leases.grant(request.get_ref()).await;
        let read_index = given.map_err(Status::unavailable)?.get();
        Ok(Response::new(RenewLeaseResponse { read_index }))
    }

    /// Returns time buckets of this node's traffic history, for plots.
    async fn pieces(&self, request: Request<PiecesRequest>) -> Result<Response<PiecesResponse>, Status> {
        let buckets = self.backend()?.reports.traffic.history.answer(request.get_ref());
        Ok(Response::new(PiecesResponse { pieces: buckets }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn before_inference_has_started_every_call_is_unavailable() {
        let service = PeerInferenceService::default();
        let refused = service.forward(Request::new(ForwardRequest::default())).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable);
        let refused = service.watch_readiness(Request::new(WatchReadinessRequest::default())).await;
        assert_eq!(refused.err().unwrap().code(), tonic::Code::Unavailable);
    }
}
