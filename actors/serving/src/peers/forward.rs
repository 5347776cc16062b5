//! Forwards a routed request to a peer that has the version: the less loaded of two chosen at random. If that
//! peer is unavailable or its readiness stream is lost, another one is tried. Requests from a data-plane core
//! use a direct connection (`direct_forwarding`) if one is open.

use std::sync::Arc;
use std::time::{Duration, Instant};

use prometheus::IntCounterVec;
use starling_domain::{NodeId, Principal};
use starling_engine::InferError;
use starling_engine::remote::REMOTE_RUN_TIME_MAX;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_proto::peer::peer_inference_client::PeerInferenceClient;
use starling_proto::peer::{ForwardRequest, ForwardResponse};
use starling_raft::peers::Peers;
use tonic::Request;

use super::direct_forwarding::DirectPool;
use super::forward_status::from_status;
use super::wire;
use crate::context::{RunContext, Trace};
use crate::placement::readiness::ReadinessBoard;
use crate::placement::readiness_view::{Replica, less_loaded_of_two};
use crate::routing::routing_table::RoutedVersion;
use crate::spans::SpanWork;
use crate::versions::node_response::NodeResponse;

/// Maximum number of peers that are tried for one request, including the first.
const ATTEMPTS_MAX: usize = 2;
/// Largest forwarded message, equal to the limit of the protocol's gRPC clients.
pub const FORWARD_BYTES_MAX: usize = i32::MAX as usize;
/// Extra time for a peer, which may queue a request before it runs it.
const QUEUE_ALLOWANCE: Duration = Duration::from_secs(10);

/// After this time, a request starts to watch for the loss of the stream on which its peer announces loaded versions.
/// Watching takes a lock that all cores share, and most requests avoid it because they are answered sooner.
const WATCH_PEER_AFTER: Duration = Duration::from_millis(500);

/// A routed request with the data that a peer needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Forwarded<'a> {
    /// The request as the client sent it.
    pub request: &'a ModelInferRequest,
    /// The version that answers.
    pub version: &'a RoutedVersion,
    /// Revision of the route that chose the version.
    pub epoch: u64,
    /// The prediction id.
    pub decision: &'a str,
    pub principal: &'a Principal,
    pub run: RunContext<'a>,
}

/// Sends requests to peers. Cheap to clone.
#[derive(Clone)]
pub struct Forwarder {
    /// Requests are never forwarded to this node.
    pub this_node: NodeId,
    /// Channels to the live peers.
    pub peers: Peers,
    /// Direct connections between data-plane cores.
    pub(crate) direct_pool: Arc<DirectPool>,
    /// Nodes that have each version.
    pub board: Arc<ReadinessBoard>,
    /// Default for versions whose settings have no limit.
    pub max_run_time: Duration,
    /// By outcome: `answered`, `refused`, `unavailable`.
    pub outcomes: IntCounterVec,
    /// Counts forwarded requests by transport: `short` (direct connection) or `ordinary` (gRPC).
    pub by_transport: IntCounterVec,
}

impl Forwarder {
    /// Reachable peers that have the version loaded. If some of them are healthy, not stopping and accepted by
    /// `is_preferred`, returns only those.
    pub fn candidates(&self, version: &RoutedVersion, is_preferred: impl Fn(NodeId) -> bool) -> Vec<Replica> {
        let view = self.board.view();
        let others = view.holders(version.id).iter().filter(|holder| holder.node_id != self.this_node);
        let health = self.peers.health();
        let health = health.borrow();
        let is_available =
            |node_id: &NodeId| health.healthy.contains(node_id) && !health.stopping.contains(node_id);
        let preferred =
            others.clone().filter(|holder| is_preferred(holder.node_id) && is_available(&holder.node_id));
        let preferred: Vec<Replica> = preferred.cloned().collect();
        if preferred.is_empty() { others.cloned().collect() } else { preferred }
    }

    /// Dropping the future also cancels the request at the peer.
    pub(crate) async fn forward(
        &self,
        forwarded: Forwarded<'_>,
        mut candidates: Vec<Replica>,
    ) -> Result<NodeResponse, InferError> {
        let mut last_error = no_replica(forwarded.version);
        for _ in 0..ATTEMPTS_MAX {
            let Some(chosen) = less_loaded_of_two(&candidates, rand::random()).cloned() else { break };
            candidates.retain(|holder| holder.node_id != chosen.node_id);
            match self.request(forwarded, &chosen).await {
                Ok(answer) => return Ok(answer),
                Err(InferError::Unavailable(reason)) => {
                    last_error = InferError::Unavailable(format!("node {}: {reason}", chosen.node_id));
                }
                Err(error) => return Err(error),
            }
        }
        Err(last_error)
    }

    /// Forwards a request to one peer, and traces and counts the outcome.
    pub(crate) async fn request(
        &self,
        forwarded: Forwarded<'_>,
        peer: &Replica,
    ) -> Result<NodeResponse, InferError> {
        let _outstanding = peer.load.begin();
        let forward_span =
            forwarded.run.span().map(|span| span.begin(SpanWork::Forward { to: peer.node_id }));
        let run =
            RunContext { trace: forward_span.as_deref().map_or(Trace::None, Trace::Span), ..forwarded.run };
        let answer = self.attempt(Forwarded { run, ..forwarded }, peer).await.and_then(wire::read_relayed);
        if let Some(span) = &forward_span {
            span.set_outcome(&answer);
        }
        let outcome = match &answer {
            Ok(_) => "answered",
            Err(InferError::Unavailable(reason)) => {
                tracing::debug!(peer = %peer.node_id, %reason, "forwarding failed");
                "unavailable"
            }
            Err(_) => "refused",
        };
        self.outcomes.with_label_values(&[outcome]).inc();
        answer.map(|answer| wire::read_response(answer, peer.node_id))
    }

    pub(crate) fn timeout(&self, version: &RoutedVersion) -> Duration {
        // A remote service gets its full time limit. Otherwise a retry on another peer would call it a second time.
        let uses_remote_limit =
            version.schema.has_service && version.version.settings.max_run_time_millis == 0;
        time_limit(
            version.version.settings.max_run_time_millis,
            if uses_remote_limit { REMOTE_RUN_TIME_MAX } else { self.max_run_time },
        )
    }

    /// Sends a copy for a shadow, whose response no caller waits for, to one peer and only once. It is not
    /// counted as a request. `candidates` must not be empty.
    pub(crate) async fn send_copy(
        &self,
        forwarded: Forwarded<'_>,
        candidates: &[Replica],
    ) -> Result<ModelInferResponse, InferError> {
        let Some(chosen) = less_loaded_of_two(candidates, rand::random()) else {
            return Err(no_replica(forwarded.version));
        };
        let remaining =
            forwarded.run.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let request = ForwardRequest {
            request: Some(forwarded.request.clone()),
            shadow: true,
            ..envelope(forwarded, remaining)
        };
        tokio::select! {
            biased;
            answer = self.call(chosen.node_id, request) => Ok(wire::read_response(wire::read_relayed(answer?)?, chosen.node_id).response),
            () = chosen.load.lost.cancelled() => Err(lost()),
        }
    }

    async fn attempt(&self, forwarded: Forwarded<'_>, peer: &Replica) -> Result<ForwardResponse, InferError> {
        let model = forwarded.version.key.model.as_str();
        let remaining =
            forwarded.run.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if remaining.is_some_and(|remaining| remaining.is_zero()) {
            return Err(too_late(model));
        }

        let timeout = self.timeout(forwarded.version);
        let limit = remaining.map_or(timeout, |remaining| remaining.min(timeout));

        let answer = async {
            if let Some(pending) = self.direct_pool.request(peer, forwarded, remaining) {
                self.by_transport.with_label_values(&["short"]).inc();
                return pending.answer().await;
            }
            self.by_transport.with_label_values(&["ordinary"]).inc();
            self.forward_over_grpc(peer.node_id, forwarded, remaining).await
        };

        // Ends with true if the peer is lost, and with false after `limit`.
        let is_lost = async {
            tokio::time::sleep(limit.min(WATCH_PEER_AFTER)).await;
            tokio::time::timeout(limit.saturating_sub(WATCH_PEER_AFTER), peer.load.lost.cancelled())
                .await
                .is_ok()
        };

        tokio::select! {
            biased;
            answer = answer => answer,
            is_lost = is_lost => Err(match remaining {
                _ if is_lost => lost(),
                Some(remaining) if remaining <= limit => too_late(model),
                _ => InferError::Unavailable(format!("no answer within {limit:?}")),
            }),
        }
    }

    /// Sends the request over the gRPC channel to the peer, where the control runtime serves it.
    async fn forward_over_grpc(
        &self,
        node_id: NodeId,
        forwarded: Forwarded<'_>,
        remaining: Option<Duration>,
    ) -> Result<ForwardResponse, InferError> {
        // The tensor bytes are shared, not copied.
        let request =
            ForwardRequest { request: Some(forwarded.request.clone()), ..envelope(forwarded, remaining) };
        self.call(node_id, request).await
    }

    async fn call(&self, node_id: NodeId, request: ForwardRequest) -> Result<ForwardResponse, InferError> {
        let channel =
            self.peers.channel(node_id).map_err(|error| InferError::Unavailable(error.to_string()))?;
        let mut client = PeerInferenceClient::new(channel)
            .max_decoding_message_size(FORWARD_BYTES_MAX)
            .max_encoding_message_size(FORWARD_BYTES_MAX);
        let answer = client.forward(Request::new(request)).await;
        answer.map(tonic::Response::into_inner).map_err(|status| from_status(&status))
    }
}

/// Longest wait for a peer: the larger of the version's run time limit and `default`, plus time for queueing.
fn time_limit(max_run_time_millis: u64, default: Duration) -> Duration {
    default.max(Duration::from_millis(max_run_time_millis)) + QUEUE_ALLOWANCE
}

fn lost() -> InferError {
    InferError::Unavailable("it cannot be reached from this node any more".to_owned())
}

fn too_late(model: &str) -> InferError {
    InferError::DeadlineExceeded(format!(
        "the deadline passed before a peer could answer for model '{model}'"
    ))
}

/// The data for the peer, without the request itself.
pub(crate) fn envelope(forwarded: Forwarded<'_>, remaining: Option<Duration>) -> ForwardRequest {
    // A timeout of 0 means that there is no deadline.
    let micros = |remaining: Duration| starling_timing::as_micros(remaining).max(1);
    ForwardRequest {
        request: None,
        shadow: false,
        model_id: forwarded.version.id.model_id,
        ordinal: forwarded.version.id.ordinal.get(),
        epoch: forwarded.epoch,
        decision: forwarded.decision.to_owned(),
        timeout_us: remaining.map_or(0, micros),
        principal: forwarded.principal.as_str().to_owned(),
        traceparent: forwarded.run.span().map(|span| span.traceparent().to_string()).unwrap_or_default(),
        request_id: forwarded.run.request_id.to_owned(),
        facts: Some(forwarded.run.facts.clone()),
        tracestate: forwarded.run.span().map(|span| span.trace_state().to_owned()).unwrap_or_default(),
    }
}

/// The error if neither this node nor a live peer has a version.
pub fn no_replica(version: &RoutedVersion) -> InferError {
    let name = &version.key.model;
    InferError::Unavailable(format!(
        "no live node has version '{}' of model '{name}' loaded; see `starling get versions {name}`",
        version.version.label
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_has_as_long_as_the_version_may_run_and_something_for_its_queue() {
        let seconds = |millis| time_limit(millis, Duration::from_secs(30)).as_secs();
        assert_eq!([0, 5_000, 120_000].map(seconds), [40, 40, 130]);
    }
}
