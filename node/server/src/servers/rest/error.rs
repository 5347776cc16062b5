//! Errors of the REST port: a status with the body `{"error": "…"}`, or `{"error": {"message": "…"}}` for
//! clients that read nothing else.

use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::json;
use starling_api::RequestError;
use starling_api::unsupported::Unsupported;
use starling_engine::InferError;
use starling_engine::error::bounded;
use starling_engine::remote::RawReply;
use starling_monitoring::feedback::FeedbackError;
use tonic::{Code, Status};

use crate::node::Starting;
use crate::servers::errors::{feedback_http, infer_http, reply_status};
use crate::servers::transport::limits::BodyError;
use crate::servers::transport::read_timeouts::ReadAbort;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestError {
    status: StatusCode,
    text: String,
    retry_after: Option<Duration>,
    /// Whether the body has the nested form `{"error": {"message": "…"}}`.
    in_object: bool,
    is_logged: bool,
    /// The response of a remote service, which replaces the text.
    reply: Option<Box<RawReply>>,
}

impl RestError {
    pub(in crate::servers) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), retry_after: None, in_object: false, is_logged: false, reply: None }
    }

    /// For a failed prediction. It is not counted or logged again, because `Inference` has logged it with the model's name.
    pub(super) fn from_prediction(error: InferError) -> Self {
        Self { is_logged: true, ..error.into() }
    }

    /// Converts the gRPC status of a failed admin call.
    pub(super) fn from_admin(status: Status) -> Self {
        let http = match status.code() {
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::FailedPrecondition | Code::Aborted => StatusCode::CONFLICT,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        let retry_after = (http == StatusCode::TOO_MANY_REQUESTS).then_some(Duration::from_secs(10));
        Self { retry_after, ..Self::new(http, status.message()) }
    }

    /// Writes the text as the clients of OpenAI and Cohere read it.
    pub(in crate::servers) fn in_object(self) -> Self {
        Self { in_object: true, ..self }
    }

    /// Tells the client to try again after this time.
    pub(in crate::servers) fn after(self, retry_after: Duration) -> Self {
        Self { retry_after: Some(retry_after), ..self }
    }

    pub(super) fn bad_request(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// Describes a refused body without quoting it. `None` for other errors, and for those of a prediction.
    pub(super) fn summary_of_unread_body(&self) -> Option<&'static str> {
        match self.status {
            _ if self.is_logged => None,
            StatusCode::BAD_REQUEST => Some("the request's body is invalid"),
            StatusCode::PAYLOAD_TOO_LARGE => Some("the request's body is too large"),
            StatusCode::UNSUPPORTED_MEDIA_TYPE | StatusCode::NOT_IMPLEMENTED => {
                Some("the request's format is not supported")
            }
            _ => None,
        }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }
}

impl From<InferError> for RestError {
    fn from(error: InferError) -> Self {
        let (status, retry_after) = infer_http(&error);
        let text = error.to_string();
        let reply = if let InferError::Relayed(.., reply) = error { Some(reply) } else { None };
        Self { retry_after, reply, ..Self::new(status, text) }
    }
}

impl From<RequestError> for RestError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Invalid(text) => Self::bad_request(text),
            RequestError::Unsupported(text) => Self::new(StatusCode::NOT_IMPLEMENTED, text),
        }
    }
}

impl From<FeedbackError> for RestError {
    fn from(error: FeedbackError) -> Self {
        let (status, retry_after) = feedback_http(&error);
        Self { retry_after, ..Self::new(status, error.to_string()) }
    }
}

impl From<Unsupported> for RestError {
    fn from(part: Unsupported) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, part.text())
    }
}

impl From<Starting> for RestError {
    fn from(starting: Starting) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, starting.to_string())
    }
}

impl From<BodyError> for RestError {
    fn from(error: BodyError) -> Self {
        let status = match error {
            BodyError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            BodyError::Encoding(_) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            BodyError::GivenUp(ReadAbort::NoCapacity(error)) => return error.into(),
            BodyError::GivenUp(ReadAbort::Stalled { .. }) => StatusCode::REQUEST_TIMEOUT,
            BodyError::Broken(_) => StatusCode::BAD_REQUEST,
        };
        Self::new(status, error.to_string())
    }
}

impl RestError {
    /// Converts to the response. Internal errors are logged.
    pub(in crate::servers) fn into_http_response(self) -> Response<Bytes> {
        if let Some(reply) = self.reply {
            return relayed(*reply, HeaderMap::new());
        }
        if self.status == StatusCode::INTERNAL_SERVER_ERROR && !self.is_logged {
            tracing::error!(reason = self.text, "prediction failed");
        }
        let text = bounded(self.text);
        let error = if self.in_object { json!({ "message": text }) } else { json!(text) };
        let body = json!({ "error": error }).to_string();
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() = self.status;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(retry_after) = self.retry_after {
            // The header holds whole seconds. Less than one second would be rounded to zero.
            let seconds = retry_after.as_secs_f64().ceil().max(1.0) as u64;
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

/// Forwards a remote service's response. Anything but JSON is sandboxed, so it cannot run scripts in our origin.
pub(super) fn relayed(reply: RawReply, mut headers: HeaderMap) -> Response<Bytes> {
    if let Some(content_type) = HeaderValue::try_from(&reply.content_type).ok().filter(|it| !it.is_empty()) {
        headers.insert(header::CONTENT_TYPE, content_type);
    }
    if !reply.content_type.starts_with("application/json") {
        headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    }
    let status = reply_status(&reply);
    let mut response = Response::new(reply.bytes);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}

impl IntoResponse for RestError {
    fn into_response(self) -> Response {
        self.into_http_response().map(Body::from)
    }
}
