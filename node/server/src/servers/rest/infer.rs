//! `POST …/infer` handles a prediction, and shares its steps with the endpoints for rows and texts.
//!
//! A request is *plain* if its body needs no decompression and its path no decoding. It bypasses axum's router, which
//! would take longer than a small model. Other requests reach the same function through the router.

use std::fmt::Display;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, header};
use hyper::body::Body as HttpBody;
use starling_api::rest::decode::{DecodedBody, decode, decode_leniently, decode_raw};
use starling_api::rest::uploads::Upload;
use starling_engine::InferError;
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_serving::context::SentDetails;
use starling_serving::explanations::{FACTORS, MISSING};
use starling_serving::mlserver::{JsonBody, unambiguous};
use starling_serving::spans::OpenSpan;
use starling_serving::{Inference, Prediction, RequestContext, RequestTimer};

use super::compression::negotiate;
use super::error::{RestError, relayed};
use super::orca::LoadFormat;
use super::rows::{self, RowsPath};
use super::target::ModelPath;
use crate::node::Node;
use crate::servers::Peer;
use crate::servers::auth::auth_context::AuthContext;
use crate::servers::entry::{Caller, RequestId};
use crate::servers::rest::response_format::ResponseFormat;
use crate::servers::transport::answer_body::ResponseBody;
use crate::servers::transport::large_messages::JSON_BYTES_MAX;
use crate::servers::transport::limits::{self, BodyLimit};
use crate::servers::transport::read_timeouts::ReadLimits;
use crate::servers::transport::starling_headers;

/// In Triton's binary format, the length of the JSON that precedes the tensor data. 0 means a single raw tensor.
const JSON_LENGTH_HEADER: HeaderName = HeaderName::from_static("inference-header-content-length");
const BINARY: HeaderValue = HeaderValue::from_static("application/octet-stream");
const IMAGE: &[u8] = b"image/";
/// Usual number of response headers: the content type, the routing details and the request id.
const RESPONSE_HEADER_COUNT: usize = 12;

/// Handles a plain prediction. Returns the request if the router has to handle it.
pub(in crate::servers) async fn answer<B>(
    node: &Node,
    request: Box<Request<B>>,
    caller: &Caller<'_>,
) -> Result<Response<ResponseBody>, Box<Request<Body>>>
where
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Display + Into<axum::BoxError>,
{
    if is_large_json(&request, node.settings.max_request_bytes) {
        // This extension moves the request to the threads for large messages.
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(node.large_messages.clone());
        return Err(Box::new(request));
    }
    if let Some(target) = plain_prediction(&request) {
        let (head, body) = request.into_parts();
        let answer = predict(node, target, caller, &head, body).await;
        return Ok(finish(node, answer, caller, &head).await);
    }
    let path = match RowsPath::parse(request.uri().path()) {
        Some(path) if needs_no_router(&request) => path,
        _ => return Err(Box::new(request.map(Body::new))),
    };
    let (head, body) = request.into_parts();
    let answer = rows::predict(node, path, caller, &head, body).await;
    Ok(finish(node, answer, caller, &head).await)
}

/// Handles a prediction that came through the router.
pub(super) async fn answer_routed(
    State(node): State<Arc<Node>>,
    target: ModelPath,
    Extension(auth): Extension<AuthContext>,
    Extension(peer): Extension<Peer>,
    Extension(request_id): Extension<RequestId>,
    request: Request<Body>,
) -> Response {
    let (head, body) = request.into_parts();
    let traced = head.extensions.get::<Arc<OpenSpan>>();
    let caller = Caller { auth, peer: &peer, request_id: &request_id, traced };
    let answer = predict(&node, target, &caller, &head, body).await;
    finish(&node, answer, &caller, &head).await.map(Body::new)
}

/// Counts and logs a request whose body was refused. `target` is called only then.
pub(super) async fn record_unread_body(
    node: &Node,
    error: &RestError,
    caller: &Caller<'_>,
    headers: &HeaderMap,
    target: impl FnOnce() -> Option<ModelPath>,
) {
    if let Some(summary) = error.summary_of_unread_body()
        && let (Some(ModelPath { model, version }), Ok(running)) = (target(), node.running())
    {
        caller.sender(&running.inference, headers).record(&model, &version, summary, error.text()).await;
    }
}

/// Writes an error as a response, and compresses the response if the client accepts that.
pub(super) async fn finish(
    node: &Node,
    answer: Result<Response<Bytes>, RestError>,
    caller: &Caller<'_>,
    Parts { headers, uri, .. }: &Parts,
) -> Response<ResponseBody> {
    if let Err(error) = &answer {
        let path = uri.path();
        let target = || ModelPath::from_prediction(path).or_else(|| Some(RowsPath::parse(path)?.target));
        Box::pin(record_unread_body(node, error, caller, headers, target)).await;
    }
    let answer = answer.unwrap_or_else(|error| {
        let request_id = caller.request_id.as_str();
        tracing::error_span!("request", request_id).in_scope(|| error.into_http_response())
    });
    negotiate(headers, answer).await
}

/// Handles a prediction. The body must already be decompressed.
async fn predict<B>(
    node: &Node,
    target: ModelPath,
    caller: &Caller<'_>,
    Parts { headers, uri, .. }: &Parts,
    body: B,
) -> Result<Response<Bytes>, RestError>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Display,
{
    let body = read_body(node, headers, body).await?;
    let inference = &node.running()?.inference;

    let json_bytes = json_bytes(headers)?;
    let upload = if json_bytes.is_none() {
        // For compatibility, an `image/*` body counts as a file here, whatever its first bytes are.
        Upload::new(headers, &body).or_else(|| is_image(headers).then_some(Upload::File))
    } else {
        None
    };

    let mut json = None;
    let DecodedBody { mut request, form } = match (json_bytes, upload) {
        (Some(0), _) => {
            let version = unambiguous(&inference.version_meant(&target.model, &target.version));
            let metadata = inference.model_metadata(&target.model, &version)?;
            decode_raw(body, &metadata.inputs)?
        }
        (_, Some(upload)) => {
            // Errors about fields reveal the model's schema, so the permission is checked first.
            caller.auth.models.check(&target.model).map_err(InferError::from)?;
            let min_epoch = starling_headers::min_epoch(headers)?;
            let schema = inference.schema_for_prediction(&target.model, &target.version, min_epoch).await?;
            let mut request = Box::pin(upload.read(body, &schema)).await?.request;
            rows::add_query(uri, &mut request)?;
            DecodedBody { request, form: Default::default() }
        }
        _ => {
            let may_be_lenient =
                || caller.auth.models.have(&target.model) && inference.has_mlserver_setting(&target.model);
            let (decoded, unread) = match decode(&body, json_bytes) {
                Err(_) if may_be_lenient() => decode_for_mlserver(&body, json_bytes),
                decoded => (decoded?, String::new()),
            };
            json = Some(JsonBody { bytes: body, unread });
            decoded
        }
    };

    request.model_name = target.model;
    request.model_version = target.version;
    run_inference(node, Box::new(request), caller, headers, form, json).await
}

/// If the body cannot be read, returns a request without tensors and the reason. A class of MLServer may still take it.
fn decode_for_mlserver(body: &Bytes, json_bytes: Option<usize>) -> (DecodedBody, String) {
    match decode_leniently(body, json_bytes) {
        Ok(decoded) => (decoded, String::new()),
        Err(error) => {
            (DecodedBody { request: Default::default(), form: Default::default() }, error.to_string())
        }
    }
}

/// Maximum number of bytes of a request for a prediction.
pub(super) fn request_limit(node: &Node) -> BodyLimit {
    BodyLimit::MaxRequestBytes(usize::try_from(node.settings.max_request_bytes).unwrap_or(usize::MAX))
}

/// Reads the body of a prediction request, within the limits on size and time.
pub(super) async fn read_body<B>(node: &Node, headers: &HeaderMap, body: B) -> Result<Bytes, RestError>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Display,
{
    let limit = request_limit(node);
    limits::check_head(headers, limit)?;
    let inference = &node.running()?.inference;
    Ok(limits::read(body, limit, ReadLimits::new(node, inference)).await?)
}

/// Runs a prediction, and writes the response in the requested format.
pub(super) async fn run_inference(
    node: &Node,
    request: Box<ModelInferRequest>,
    caller: &Caller<'_>,
    headers: &HeaderMap,
    mut form: impl ResponseFormat,
    json: Option<JsonBody>,
) -> Result<Response<Bytes>, RestError> {
    let inference = &node.running()?.inference;
    let context =
        caller.sender(inference, headers).context(&request).await.map_err(RestError::from_prediction)?;
    let traced = caller.traced.map(Arc::as_ref);
    let as_sent = if json.is_some() { SentDetails::protocol_call() } else { form.as_sent() };
    let as_sent = SentDetails { wants_json: form.writes_json(&request), ..as_sent };
    let context = RequestContext { traced, as_sent, ..context };

    // `reply` is the raw response of a remote service, `list` the order of ranked rows, and `account` the request's
    // timer. Dropping `copies` starts the mirrored requests to shadow versions.
    let Prediction { response: answer, reply, decision_params, list, mut account, copies, memory } =
        inference.predict_with_json(request, &context, json).await.map_err(RestError::from_prediction)?;
    RequestTimer::stop_clock(&mut account);
    if let Some(list) = list {
        form.keep_rows(&list);
    }
    let decision_params = decision_params.map(|decision_params| decision_params.list()).unwrap_or_default();

    // Response parameters are repeated as headers, except those that explain the prediction, which are too long.
    let header_parameters =
        starling_headers::choices(&answer.parameters).filter(|(name, _)| ![FACTORS, MISSING].contains(name));
    let mut answer_headers = HeaderMap::with_capacity(RESPONSE_HEADER_COUNT);
    starling_headers::response_headers(header_parameters, &mut answer_headers);
    starling_headers::add_classes(headers, &answer, &mut answer_headers);
    if let Some(reply) = reply {
        drop(copies);
        RequestTimer::close(account, caller.peer.unsent.check_budget(reply.bytes.len()))?;
        finish_headers(inference, headers, &decision_params, &mut answer_headers);
        return Ok(relayed(*reply, answer_headers));
    }

    let text_type = match form.content_type(&answer) {
        Ok(text_type) => text_type,
        Err(error) => {
            let refused = RequestTimer::close(account, Err(error));
            return refused.map_err(|it| RestError::new(http::StatusCode::NOT_ACCEPTABLE, it.to_string()));
        }
    };
    let encoded = if form.raw_bytes_for_json(&answer) > JSON_BYTES_MAX {
        let decision_params = decision_params.to_vec();
        // The work goes on if the caller disconnects, so it holds the response's share of the budget.
        let work = move || {
            let encoded = form.encode(&answer, &decision_params);
            drop(memory);
            encoded
        };
        let encoded = node.large_messages.work(work).await;
        encoded.unwrap_or_else(|error| Err(error.to_string()))
    } else {
        form.encode(&answer, &decision_params)
    };
    let encoded = encoded.map_err(InferError::InvalidArgument);

    drop(copies);
    let encoded = encoded.and_then(|encoded| {
        caller.peer.unsent.check_budget(encoded.body.len())?;
        Ok(encoded)
    });
    let encoded = RequestTimer::close(account, encoded).map_err(RestError::from_prediction)?;
    let mut response = Response::new(Bytes::from(encoded.body));
    *response.headers_mut() = answer_headers;

    let answer_headers = response.headers_mut();
    let content_type = match encoded.json_bytes {
        Some(json_bytes) => {
            answer_headers.insert(JSON_LENGTH_HEADER, HeaderValue::from(json_bytes));
            BINARY
        }
        None => text_type,
    };
    answer_headers.insert(header::CONTENT_TYPE, content_type);

    finish_headers(inference, headers, &decision_params, answer_headers);
    Ok(response)
}

/// Adds the decision's parameters, and the node's load if the request's `headers` ask for it.
fn finish_headers(
    inference: &Inference,
    headers: &HeaderMap,
    decision_params: &[(&str, ParameterChoice)],
    answer_headers: &mut HeaderMap,
) {
    starling_headers::response_headers(
        decision_params.iter().map(|(name, choice)| (*name, choice)),
        answer_headers,
    );
    if let Some(format) = LoadFormat::new(headers) {
        format.write(inference.in_flight(), answer_headers);
    }
}

/// Whether the content type is `image/*`.
fn is_image(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.as_bytes().get(..IMAGE.len()));
    kind.is_some_and(|kind| kind.eq_ignore_ascii_case(IMAGE))
}

fn json_bytes(headers: &HeaderMap) -> Result<Option<usize>, RestError> {
    let Some(value) = headers.get(JSON_LENGTH_HEADER) else { return Ok(None) };
    match value.to_str().ok().and_then(|value| value.trim().parse().ok()) {
        Some(length) => Ok(Some(length)),
        None => Err(RestError::bad_request(format!(
            "header Inference-Header-Content-Length is {value:?}, must be an integer"
        ))),
    }
}

/// Whether the JSON is large, or may be large once it is decompressed. Binary data after the JSON does not
/// count, since it is not parsed. False for a body over `limit_bytes`, which is refused without being read.
fn is_large_json<B: HttpBody>(request: &Request<B>, limit_bytes: u64) -> bool {
    let headers = request.headers();
    let json_bytes = headers.get(JSON_LENGTH_HEADER).and_then(|bytes| bytes.to_str().ok()?.parse().ok());
    let json_bytes = json_bytes.or_else(|| is_image(headers).then_some(0));
    // Below /v1, the whole body may be JSON whatever the headers say.
    let json_bytes = if request.uri().path().starts_with("/v1/") { None } else { json_bytes };
    let body_bytes = request.body().size_hint().exact();
    let is_within_limit = body_bytes.is_none_or(|bytes| bytes <= limit_bytes);
    let is_large = json_bytes.or(body_bytes).is_none_or(|bytes| bytes > JSON_BYTES_MAX as u64);
    let is_encoded = headers.get(header::CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity");
    request.method() == Method::POST && is_within_limit && (is_large || is_encoded)
}

/// Returns the model and version if this is a prediction that needs no router.
fn plain_prediction<B>(request: &Request<B>) -> Option<ModelPath> {
    if needs_no_router(request) { ModelPath::from_prediction(request.uri().path()) } else { None }
}

fn needs_no_router<B>(request: &Request<B>) -> bool {
    request.method() == Method::POST && !request.headers().contains_key(header::CONTENT_ENCODING)
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    fn json(bytes: usize) -> Full<Bytes> {
        Full::from(vec![b' '; bytes])
    }

    #[test]
    fn large_json_is_read_on_separate_threads_and_binary_tensors_are_not() {
        let post = |headers: &[(&str, &str)], bytes: usize| {
            let request = headers
                .iter()
                .fold(Request::post("/"), |request, (name, value)| request.header(*name, *value));
            is_large_json(&request.body(json(bytes)).unwrap(), 1_000_000)
        };
        assert!(!post(&[], 65_536) && post(&[], 65_537) && !post(&[], 1_000_001));
        assert!(post(&[("content-encoding", "gzip")], 10), "it may become more");
        assert!(!post(&[("inference-header-content-length", "100")], 1_000_000));
        assert!(post(&[("inference-header-content-length", "70000")], 1_000_000));
        assert!(!post(&[("content-type", "Image/JPEG")], 1_000_000));
        let get = Request::get("/").body(json(100_000)).unwrap();
        assert!(!is_large_json(&get, 1_000_000));
    }

    #[test]
    fn plain_predictions_are_taken() {
        let request = Request::post("/v2/models/m/versions/1/infer").body(()).unwrap();
        let expected = ModelPath { model: "m".into(), version: "1".into() };
        assert_eq!(plain_prediction(&request), Some(expected));
        let accepting =
            Request::post("/v2/models/m/infer").header("accept-encoding", "gzip").body(()).unwrap();
        assert!(plain_prediction(&accepting).is_some());
    }

    #[test]
    fn everything_else_goes_through_the_router() {
        let get = Request::get("/v2/models/m/infer").body(()).unwrap();
        assert_eq!(plain_prediction(&get), None);
        let metadata = Request::post("/v2/models/m").body(()).unwrap();
        assert_eq!(plain_prediction(&metadata), None);
        for encoding in ["gzip", "identity", "br"] {
            let encoded =
                Request::post("/v2/models/m/infer").header("content-encoding", encoding).body(()).unwrap();
            assert_eq!(plain_prediction(&encoded), None, "{encoding}");
        }
    }
}
