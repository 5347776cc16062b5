//! Facts about a request besides its tensors.

use std::time::{Duration, Instant};

use http::HeaderMap;
use starling_domain::Principal;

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

/// Facts about a request besides its tensors.
#[derive(Debug, Clone)]
pub struct RequestContext<'a> {
    pub principal: Principal,
    /// Time after which the answer is useless.
    pub deadline: Option<Instant>,
    /// Never empty.
    pub routing_key: Option<RoutingKey>,
    /// From the header `x-starling-min-epoch`.
    pub min_epoch: Option<u64>,
    /// From the header `x-starling-quiet` or the request parameter `starling_quiet`.
    pub quiet: bool,
    /// Start of the request's handler. Its latency counts from here.
    pub arrived: Instant,
    /// gRPC metadata or HTTP headers, for the conditions of rules.
    pub metadata: Option<&'a HeaderMap>,
    /// The span of this request; `None` if it is not traced.
    pub traced: Option<&'a OpenSpan>,
    /// The id that the caller gets in the header `x-request-id`; empty if the request has no such caller.
    pub request_id: &'a str,
    /// Whether the caller sent all fields by name, and the node joined them into the request's matrix.
    pub has_joined_columns: bool,
}

impl RequestContext<'_> {
    /// The request's own span if it is traced here, or else the caller's.
    pub(crate) fn trace(&self) -> Option<Traceparent> {
        let of_caller = || Traceparent::read(self.metadata?.get("traceparent")?.to_str().ok()?);
        self.traced.map(OpenSpan::traceparent).or_else(of_caller)
    }
}

/// The time until the deadline, but no more than `longest`.
pub(crate) fn bounded_by(deadline: Option<Instant>, longest: Duration) -> Duration {
    match deadline {
        Some(deadline) => longest.min(deadline.saturating_duration_since(Instant::now())),
        None => longest,
    }
}
