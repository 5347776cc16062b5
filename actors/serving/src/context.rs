//! Request metadata other than tensors. It accompanies a request from the API server to the model version.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderMap;
use starling_domain::Principal;
use starling_proto::peer::RawBody;
pub(crate) use starling_proto::peer::RunFacts;

use crate::spans::OpenSpan;
use crate::traceparent::Traceparent;

/// The routing key with its origin. Requests with equal keys get the same version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoutingKey {
    /// The header `x-starling-key`.
    Header(String),
    /// The request parameter `routing_key`.
    Parameter(String),
}

impl RoutingKey {
    pub fn as_str(&self) -> &str {
        match self {
            Self::Header(key) | Self::Parameter(key) => key,
        }
    }
}

/// Metadata that the server has parsed from a request. Later code never reads it from the parameters again.
#[derive(Debug, Clone)]
pub struct RequestContext<'a> {
    pub principal: Principal,
    /// Time after which the response is useless.
    pub deadline: Option<Instant>,
    /// Never empty.
    pub routing_key: Option<RoutingKey>,
    /// The oldest route revision that may serve the request, from the header `x-starling-min-epoch`.
    pub min_epoch: Option<u64>,
    /// Omits the routing parameters from the response. From the header `x-starling-quiet` or the request parameter
    /// `starling_quiet`.
    pub quiet: bool,
    /// Start of the request's handler. Its latency counts from here.
    pub arrived: Instant,
    /// gRPC metadata or HTTP headers, which routing rules can test.
    pub metadata: Option<&'a HeaderMap>,
    /// The span of this request; `None` if it is not traced.
    pub traced: Option<&'a OpenSpan>,
    /// The id that the caller gets in the header `x-request-id`; empty if the request has no such caller.
    pub request_id: &'a str,
    /// The name of the stream's transaction that contains this request. A failed transaction is sent again, so the
    /// request is counted and logged only once the stream confirms it. `None` counts the request at once.
    pub transaction: Option<Arc<str>>,
    /// If true, a stream's request gets default values while a feature store is down, instead of waiting.
    pub defaults_in_outage: bool,
    /// A model can be configured to rank: to sort a request's rows by score and return the best. The parameter
    /// `starling_rank` can turn that off. `None` means that its value is invalid, which only such a model rejects.
    pub wants_ranking: Option<bool>,
    /// The names of the message fields from which a stream computed each input, as a JSON list of
    /// `[[field, ...], input]`. If the inference log redacts a field, it also redacts that input.
    pub input_sources: Option<Arc<str>>,
    /// The node itself sends this request to test a version. It has every input and is not ranked.
    pub is_self_test: bool,
    /// A user tries the model from its page. The request is logged, but not counted.
    pub is_trial: bool,
    pub as_sent: SentDetails,
    /// Set if a downstream model makes this request for one of its inputs.
    pub downstream: Option<Arc<Downstream>>,
}

/// The facts about a downstream model's request that its upstream calls need.
#[derive(Debug, Default)]
pub struct Downstream {
    /// The number of models that wait for the call.
    pub(crate) depth: usize,
    /// No other request held memory, so the calls may exceed the node's limit, as the request itself may.
    pub(crate) is_alone: bool,
    /// The names that the logs of the waiting models drop, and those that they hash.
    pub(crate) dropped: Vec<String>,
    pub(crate) hashed: Vec<String>,
}

/// Details of how the request was sent that its tensors do not show.
#[derive(Debug, Clone, Default)]
pub struct SentDetails {
    /// The model takes its features as one 2-D tensor, which the node built from the caller's named JSON fields.
    pub has_joined_columns: bool,
    /// For a model that ranks rows, the id of each row's item (such as a product) as the caller wrote it. Encoded like
    /// a BYTES tensor, with [`starling_tensors::missing::MISSING_TEXT`] for a null.
    pub item_ids: Option<Bytes>,
    /// The original request body. Set only if a version of the model is served by an external service.
    pub body: Option<Box<RawBody>>,
    /// The request came by `/infer` or `ModelInfer`, so the model's setting `mlserver` applies.
    pub is_protocol_call: bool,
    /// Outputs will be written as JSON, which takes more memory than a binary format.
    pub wants_json: bool,
}

impl SentDetails {
    pub fn protocol_call() -> Self {
        Self { is_protocol_call: true, ..Self::default() }
    }
}

impl RequestContext<'_> {
    /// The context of a request without headers and parameters that arrives now.
    pub fn new(principal: Principal) -> Self {
        Self {
            principal,
            deadline: None,
            routing_key: None,
            min_epoch: None,
            quiet: false,
            arrived: Instant::now(),
            metadata: None,
            traced: None,
            request_id: "",
            transaction: None,
            defaults_in_outage: false,
            wants_ranking: Some(true),
            input_sources: None,
            is_self_test: false,
            is_trial: false,
            as_sent: SentDetails::default(),
            downstream: None,
        }
    }

    pub(crate) fn for_run<'a>(&'a self, arrived: Instant, facts: &'a RunFacts) -> RunContext<'a> {
        let caller_trace = self.metadata.map_or(Trace::None, Trace::InHeaders);
        let trace = self.traced.map_or(caller_trace, Trace::Span);
        RunContext { request_id: self.request_id, arrived, deadline: self.deadline, trace, facts }
    }
}

/// Accompanies a request to its version, on any node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunContext<'a> {
    /// As in [`RequestContext`].
    pub request_id: &'a str,
    /// The version's latency counts from here. It excludes feature store lookups, which are not the version's work.
    pub arrived: Instant,
    pub deadline: Option<Instant>,
    pub trace: Trace<'a>,
    /// Holds the original request body, and whether each row is a separate message of a stream.
    pub facts: &'a RunFacts,
}

/// The source of a request's trace context. It is parsed only for remote versions.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Trace<'a> {
    None,
    Span(&'a OpenSpan),
    InHeaders(&'a HeaderMap),
    /// The `traceparent` that a peer has forwarded with the request.
    OfPeer(&'a str),
}

impl<'a> RunContext<'a> {
    /// The context of a run that begins now, without a caller.
    pub(crate) fn new(facts: &'a RunFacts, deadline: Option<Instant>) -> Self {
        Self { request_id: "", arrived: Instant::now(), deadline, trace: Trace::None, facts }
    }

    pub(crate) fn span(&self) -> Option<&'a OpenSpan> {
        if let Trace::Span(span) = self.trace { Some(span) } else { None }
    }

    pub(crate) fn traceparent(&self) -> Option<Traceparent> {
        match self.trace {
            Trace::None => None,
            Trace::Span(span) => Some(span.traceparent()),
            Trace::InHeaders(headers) => Traceparent::read(headers.get("traceparent")?.to_str().ok()?),
            Trace::OfPeer(text) => Traceparent::read(text),
        }
    }
}

/// The time until the deadline, but no more than `longest`.
pub(crate) fn bounded_by(deadline: Option<Instant>, longest: Duration) -> Duration {
    match deadline {
        Some(deadline) => longest.min(deadline.saturating_duration_since(Instant::now())),
        None => longest,
    }
}
