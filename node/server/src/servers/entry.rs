//! The entry point of a port. Every request gets its id here. Its caller is identified and must have the role
//! that the endpoint requires, and its response is counted. Then the request goes to its handler. All of
//! this happens at every log level.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version, header};
use prometheus::IntCounter;
use starling_control::automations::webhook;
use starling_resources::tokens::Role;
use starling_serving::Inference;
use starling_serving::spans::{OpenSpan, SpanWork};
use tokio::sync::futures::Notified;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use tower::Service;
use tracing::{Instrument, Level, Span};

use super::auth::auth_context::AuthContext;
use super::auth::cors::ListedOrigin;
use super::auth::endpoints::{Endpoint, Endpoints, PREDICTIONS};
use super::auth::security::{AuthError, check};
use super::rest::RestError;
use super::transport::answer_body::ResponseBody;
use super::transport::large_messages::LargeMessageThreads;
use super::transport::request_body::RequestBody;
use super::transport::request_ids::{REQUEST_ID, RequestIds};
use super::wrong_input::Sender;
use super::{Peer, grpc, rest};
use crate::node::Node;
use crate::telemetry::Tracer;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortProtocol {
    Grpc,
    Rest,
    Metrics,
}

impl PortProtocol {
    fn as_str(self) -> &'static str {
        match self {
            Self::Grpc => "grpc",
            Self::Rest => "rest",
            Self::Metrics => "metrics",
        }
    }

    /// Status code of a response without an error.
    fn success_code(self) -> &'static str {
        if self == Self::Grpc { "Ok" } else { "200" }
    }

    fn code(self, response: &Response<ResponseBody>) -> Cow<'static, str> {
        if self != Self::Grpc {
            return match response.status() {
                StatusCode::OK => self.success_code().into(),
                other => other.as_str().to_owned().into(),
            };
        }
        match grpc_code(response) {
            Code::Ok => self.success_code().into(),
            code => format!("{code:?}").into(),
        }
    }

    /// The code as HTTP or gRPC numbers it.
    fn code_number(self, response: &Response<ResponseBody>) -> i32 {
        match self {
            Self::Grpc => grpc_code(response).into(),
            Self::Rest | Self::Metrics => response.status().as_u16().into(),
        }
    }
}

/// Caller of a request, with the id of the request.
pub(super) struct Caller<'a> {
    pub(super) auth: AuthContext,
    pub(super) peer: &'a Peer,
    pub(super) request_id: &'a RequestId,
    /// The span of the request; `None` if it is not traced.
    pub(super) traced: Option<&'a Arc<OpenSpan>>,
}

impl Caller<'_> {
    pub(super) fn sender<'a>(&'a self, inference: &'a Inference, headers: &'a HeaderMap) -> Sender<'a> {
        Sender { inference, headers, auth: &self.auth, request_id: self.request_id.as_str() }
    }
}

/// Id of a request, stored in its extensions. Log lines about the request contain it.
#[derive(Debug, Clone)]
pub(super) struct RequestId(HeaderValue);

impl RequestId {
    pub(super) fn as_str(&self) -> &str {
        self.0.to_str().unwrap_or_default()
    }
}

/// Renders the response for a browser whose request was refused.
pub(super) type RefusalPage = fn(&Request<RequestBody>, AuthError) -> Response<Body>;

pub struct PortEntry {
    protocol: PortProtocol,
    endpoints: Endpoints,
    /// Handles all requests except plain predictions.
    router: Router,
    /// `None` on ports without the web UI.
    pub(super) refusal_page: Option<RefusalPage>,
    node: Arc<Node>,
    ids: RequestIds,
    tracer: Option<Tracer>,
}

impl PortEntry {
    pub(super) fn new(protocol: PortProtocol, router: Router, node: &Arc<Node>) -> Self {
        let endpoints = match protocol {
            PortProtocol::Grpc => Endpoints::grpc(),
            PortProtocol::Rest => Endpoints::rest(),
            PortProtocol::Metrics => Endpoints::metrics(),
        };
        // Probes and Prometheus come every few seconds, and belong to no trace.
        let tracer = if protocol == PortProtocol::Metrics { None } else { node.tracer.clone() };
        let node = Arc::clone(node);
        let ids = RequestIds::new();
        let entry = Self { protocol, endpoints, router, refusal_page: None, node, ids, tracer };
        // The counters exist before the first request, so that Prometheus can compute a rate.
        for endpoint in PREDICTIONS.iter().filter_map(|path| entry.endpoints.at(path)) {
            entry.counter(endpoint.name, protocol.success_code());
        }
        entry
    }

    /// Cancelled when the node begins to stop.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        &self.node.stopping
    }

    /// Resolves when the connections that are open now should close, because the node is being removed.
    pub(crate) fn close_requested(&self) -> Notified<'_> {
        self.node.close_connections.notified()
    }

    /// Handles a request, or refuses it.
    pub(crate) async fn answer(
        &self,
        mut request: Box<Request<RequestBody>>,
        peer: &Peer,
    ) -> Response<ResponseBody> {
        let started = Instant::now();
        let version = request.version();
        let request_id = RequestId(self.ids.for_request(request.headers()));
        let endpoint = self.endpoints.at(request.uri().path());
        let traced = self.begin_span(&request, peer, endpoint, started);
        // A logging span costs more than a small prediction, so predictions normally get none. Their errors contain
        // the request id anyway.
        let needs_log_span = traced.is_some()
            || tracing::enabled!(Level::DEBUG)
            || !endpoint.is_some_and(Endpoint::is_prediction);
        let span = if needs_log_span {
            // The span has the level of errors, so that the id is logged at every log level.

            let trace_id = traced.as_ref().map(|span| format!("{:032x}", span.traceparent().trace_id));
            tracing::error_span!(
                "request",
                request_id = request_id.as_str(),
                operation = name(endpoint),
                trace_id
            )
        } else {
            Span::none()
        };
        // An unknown path needs only the lowest role of an identified caller.
        let required_role = endpoint.map_or(Role::Viewer, |endpoint| endpoint.min_role);
        let is_page = endpoint.is_some_and(|endpoint| endpoint.is_page);
        let is_signed = endpoint.is_some_and(|endpoint| endpoint.accepts_signature)
            && webhook::has_signature(request.headers());
        let cors_origins = &self.node.settings.cors_origins;
        let is_cors_enabled = !cors_origins.is_empty() && endpoint.is_some_and(Endpoint::allows_cors);
        let origin = if is_cors_enabled { ListedOrigin::new(request.headers(), cors_origins) } else { None };
        if let Some(origin) = &origin {
            if let Some(mut preflight) = ListedOrigin::preflight_response(&request) {
                origin.clone().allow(preflight.headers_mut());
                return preflight;
            }
            request.extensions_mut().insert(origin.clone());
        }
        let admit = |request: &mut Request<RequestBody>| {
            if is_page {
                self.admit_to_page(peer, request, required_role)
            } else if is_signed {
                self.node.security.admit_signed(peer)
            } else {
                self.node.security.admit(peer, &*request, required_role)
            }
        };
        let mut admitted = admit(&mut request);
        if matches!(admitted, Err(AuthError::UnknownKey)) {
            // Boxed, because every request holds space for the largest of its futures.
            let fetched = Box::pin(self.node.security.wait_for_keys()).await;
            admitted = fetched.and_then(|()| admit(&mut request));
        }
        let mut response = match (admitted, endpoint) {
            (Ok(auth), Some(endpoint)) => {
                let caller = Caller { auth, peer, request_id: &request_id, traced: traced.as_ref() };
                self.dispatch(request, endpoint, caller).instrument(span.clone()).await
            }
            (Ok(_), None) => self.not_found_response(request.uri().path()),
            (Err(refusal), _) => {
                self.node.refusals.record(peer, name(endpoint), refusal).await;
                match self.refusal_page {
                    Some(page) if is_page => page(&request, refusal).map(ResponseBody::Routed),
                    _ => self.refuse(refusal, endpoint),
                }
            }
        };
        let code = self.protocol.code(&response);
        self.count(endpoint, &code);
        tracing::debug!(parent: &span, %code, elapsed_us = started.elapsed().as_micros() as u64, "answered");
        let headers = response.headers_mut();
        headers.insert(REQUEST_ID, request_id.0);
        if let Some(origin) = origin {
            origin.allow(headers);
        }
        if version <= Version::HTTP_11 && self.node.is_draining() {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        match traced {
            Some(span) => {
                span.set_code(self.protocol.code_number(&response));
                response.map(|body| ResponseBody::Traced { body: Box::new(body), _span: span })
            }
            None => response,
        }
    }

    fn begin_span(
        &self,
        request: &Request<RequestBody>,
        peer: &Peer,
        endpoint: Option<&Endpoint>,
        started: Instant,
    ) -> Option<Arc<OpenSpan>> {
        let work = || match (self.protocol, endpoint) {
            (PortProtocol::Grpc, Some(_)) => {
                SpanWork::Call { method: request.uri().path().trim_start_matches('/').to_owned() }
            }
            (PortProtocol::Grpc, None) => SpanWork::Call { method: name(endpoint).to_owned() },
            _ => SpanWork::Http {
                method: request.method().clone(),
                route: name(endpoint),
                path: request.uri().path().to_owned(),
                is_tls: peer.is_private(),
            },
        };
        self.tracer.as_ref()?.begin(request.headers(), started, work).map(Arc::from)
    }

    /// Authorizes a web UI request. Stores the user and role in it, so that the page can show only permitted actions.
    fn admit_to_page(
        &self,
        peer: &Peer,
        request: &mut Request<RequestBody>,
        min_role: Role,
    ) -> Result<AuthContext, AuthError> {
        let state = self.node.running().ok().map(|running| running.consensus.applied().state);
        let (auth, role) = self.node.security.visitor(peer, request, min_role, state.as_deref())?;
        let auth = AuthContext { role, ..auth };
        request.extensions_mut().insert(auth.clone());
        request.extensions_mut().insert(role);
        check(role, min_role)?;
        Ok(auth)
    }

    fn refuse(&self, refusal: AuthError, endpoint: Option<&Endpoint>) -> Response<ResponseBody> {
        let text = refusal.to_string();
        let error = |status| {
            if endpoint.is_some_and(Endpoint::has_errors_in_objects) {
                RestError::new(status, text.as_str()).in_object()
            } else {
                RestError::new(status, text.as_str())
            }
        };
        match (self.protocol, refusal) {
            (PortProtocol::Grpc, _) => Status::from(refusal).into_http(),
            (_, AuthError::TooFast { retry_after }) => {
                in_json(error(StatusCode::TOO_MANY_REQUESTS).after(retry_after))
            }
            (_, AuthError::KeysUnavailable { retry_after }) => {
                in_json(error(StatusCode::SERVICE_UNAVAILABLE).after(retry_after))
            }
            _ if refusal.is_unknown() => {
                let mut answer = in_json(error(StatusCode::UNAUTHORIZED));
                answer.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
                answer
            }
            _ => in_json(error(StatusCode::FORBIDDEN)),
        }
    }

    fn not_found_response(&self, path: &str) -> Response<ResponseBody> {
        let hint = match self.protocol {
            PortProtocol::Grpc => {
                let text = "there is no such service or method here; reflection lists the available ones";
                return Status::unimplemented(text).into_http();
            }
            PortProtocol::Rest if path.starts_with("/v1/") && !path.starts_with("/v1/models/") => {
                let text = format!(
                    "no such path: {path}; the OpenAI-compatible paths are /v1/embeddings and /v1/models"
                );
                return in_json(RestError::new(StatusCode::NOT_FOUND, text).in_object());
            }
            PortProtocol::Rest if path.starts_with("/v1/") => {
                "predictions are at POST /v1/models/MODEL:predict and /v1/models/MODEL/invocations"
            }
            PortProtocol::Rest => "the protocol of this port is v2, see GET /v2",
            PortProtocol::Metrics => "this port has /metrics, /livez and /readyz",
        };
        in_json(RestError::new(StatusCode::NOT_FOUND, format!("no such path: {path}; {hint}")))
    }

    /// Tries the fast path for predictions, then the router. The fast path returns `Err` if it does not apply.
    async fn dispatch(
        &self,
        mut request: Box<Request<RequestBody>>,
        endpoint: &Endpoint,
        caller: Caller<'_>,
    ) -> Response<ResponseBody> {
        let routed = match self.protocol {
            PortProtocol::Grpc => {
                let read = if endpoint.is_prediction() {
                    match grpc::infer::answer(&self.node, &mut request, &caller).await {
                        Ok(answer) => return answer,
                        Err(fallback) => fallback,
                    }
                } else {
                    grpc::infer::Fallback::default()
                };
                grpc::routed(*request, read, endpoint, &self.node)
            }
            PortProtocol::Rest => match Box::pin(rest::infer::answer(&self.node, request, &caller)).await {
                Ok(answer) => return answer,
                Err(request) => *request,
            },
            PortProtocol::Metrics => request.map(Body::new),
        };
        Box::pin(self.route(routed, caller)).await
    }

    async fn route(&self, mut request: Request<Body>, caller: Caller<'_>) -> Response<ResponseBody> {
        let extensions = request.extensions_mut();
        let large_messages = extensions.remove::<LargeMessageThreads>();
        extensions.insert(caller.auth);
        extensions.insert(caller.peer.clone());
        extensions.insert(caller.request_id.clone());
        if let Some(span) = caller.traced {
            extensions.insert(Arc::clone(span));
        }
        // An axum router is always ready.
        let answer = self.router.clone().call(request);
        let answer = match large_messages {
            Some(large_messages) => large_messages.answer(answer.in_current_span()).await,
            None => {
                let Ok(answer) = answer.await;
                answer
            }
        };
        answer.map(ResponseBody::Routed)
    }

    fn count(&self, endpoint: Option<&Endpoint>, code: &str) {
        match endpoint {
            Some(endpoint) if code == self.protocol.success_code() => {
                endpoint.success_counter.get_or_init(|| self.counter(endpoint.name, code)).inc();
            }
            _ => self.counter(name(endpoint), code).inc(),
        }
    }

    fn counter(&self, operation: &str, code: &str) -> IntCounter {
        self.node.metrics.requests.with_label_values(&[self.protocol.as_str(), operation, code])
    }
}

/// An error has no body, so its code is in the headers. The code of a success is in the trailers.
fn grpc_code(response: &Response<ResponseBody>) -> Code {
    response.headers().get(Status::GRPC_STATUS).map_or(Code::Ok, |status| Code::from_bytes(status.as_bytes()))
}

/// Name of an endpoint in metrics and logs. It never contains text that a client can choose.
fn name(endpoint: Option<&Endpoint>) -> &'static str {
    endpoint.map_or("unknown", |endpoint| endpoint.name)
}

fn in_json(error: RestError) -> Response<ResponseBody> {
    error.into_http_response().map(ResponseBody::Complete)
}
