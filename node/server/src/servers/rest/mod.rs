//! The Open Inference Protocol over REST, with Triton's binary tensor data. The handlers only connect the
//! pure codec ([`decode`], [`encode`], [`starling_tensors::tensor_json`]) to the node.

mod automations;
mod compression;
mod error;
mod feedback;
pub(super) mod infer;
mod job_runs;
mod models;
mod openapi;
mod orca;
mod query;
mod repository;
mod response_format;
pub(super) mod rows;
mod scale;
mod target;
mod texts;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::map_request;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{any, get, post};
pub(super) use error::RestError;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::json;
use starling_api::unsupported::Unsupported;
use tower_http::decompression::RequestDecompressionLayer;

use super::auth::endpoints::{INVOCATIONS, INVOCATIONS_VERSION, REST_INFER, REST_INFER_VERSION, SIGNED};
use super::{grpc, health};
use crate::node::Node;

/// All routes of the REST port, except those of the web UI.
pub(super) fn router(node: &Arc<Node>) -> Router {
    let decompression = RequestDecompressionLayer::new().pass_through_unaccepted(true);
    Router::new()
        .route("/", get(root))
        .route("/livez", get(health::livez))
        .route("/openapi.json", get(openapi::for_server))
        .route("/readyz", get(health::readyz))
        .route(SIGNED, post(automations::start))
        .route("/v1/cluster/scale", get(scale::answer))
        .route("/v1/embeddings", post(texts::embeddings::answer))
        .route("/v1/feedback", post(feedback::record))
        .route("/v1/jobs/{job}/runs", get(job_runs::list).post(job_runs::start))
        .route("/v1/jobs/{job}/runs/{run}", get(job_runs::show))
        .route("/v1/jobs/{job}/runs/{run}/cancel", post(job_runs::cancel))
        .route("/v1/models", get(models::list_v1))
        // These two also match the paths with a verb, such as `:predict`.
        .route("/v1/models/{model}", any(rows::answer_routed))
        .route("/v1/models/{model}/versions/{version}", any(rows::answer_routed))
        .route(INVOCATIONS, post(rows::answer_routed))
        .route(INVOCATIONS_VERSION, post(rows::answer_routed))
        .route("/v1/models/{model}/health", get(models::ready))
        .route("/v1/models/{model}/ping", get(models::ready))
        .route("/v1/models/{model}/readyz", get(models::ready))
        .route("/v1/models/{model}/schema.json", get(models::bentoml_schema))
        .route("/v1/models/{model}/openapi.json", get(openapi::for_model))
        .route("/v1/models/{model}/versions/{version}/openapi.json", get(openapi::for_model))
        .route("/v1/query", post(query::answer))
        .route("/v1/rerank", post(texts::rerank::answer))
        .route("/v2", get(server_metadata))
        .route("/v2/", get(server_metadata))
        .route("/v2/health/live", get(live))
        .route("/v2/health/ready", get(ready))
        .route("/v2/models", get(models::list))
        .route("/v2/models/stats", get(models::all_statistics))
        .route("/v2/models/{model}", get(models::metadata))
        .route("/v2/models/{model}/ready", get(models::ready))
        .route("/v2/models/{model}/config", get(models::config))
        .route("/v2/models/{model}/stats", get(models::statistics))
        .route(REST_INFER, post(infer::answer_routed))
        .route("/v2/models/{model}/versions/{version}", get(models::metadata))
        .route("/v2/models/{model}/versions/{version}/ready", get(models::ready))
        .route("/v2/models/{model}/versions/{version}/config", get(models::config))
        .route("/v2/models/{model}/versions/{version}/stats", get(models::statistics))
        .route(REST_INFER_VERSION, post(infer::answer_routed))
        .route("/v2/rerank", post(texts::rerank::answer))
        .route("/v2/repository/index", post(repository::index))
        .route("/v2/repository/models/{model}/load", post(repository::load))
        .route("/v2/repository/models/{model}/unload", post(repository::unload))
        .route("/v2/repository/{repository}/index", post(repository::index))
        .route("/v2/repository/{repository}/models/{model}/load", post(repository::load))
        .route("/v2/repository/{repository}/models/{model}/unload", post(repository::unload))
        .route("/v2/models/{model}/generate", any(no_generate))
        .route("/v2/models/{model}/generate_stream", any(no_generate))
        .route("/v2/models/{model}/versions/{version}/generate", any(no_generate))
        .route("/v2/models/{model}/versions/{version}/generate_stream", any(no_generate))
        .route("/v2/models/{model}/trace/setting", any(no_trace))
        .route("/v2/models/{model}/versions/{version}/trace/setting", any(no_trace))
        .route("/v2/trace/setting", any(no_trace))
        .route("/v2/logging", any(no_logging))
        .route("/v2/systemsharedmemory/{*rest}", any(no_shared_memory))
        .route("/v2/cudasharedmemory/{*rest}", any(no_shared_memory))
        .method_not_allowed_fallback(wrong_method)
        .layer(decompression)
        .layer(map_request(normalize_encoding_name))
        .with_state(node.clone())
}

/// Redirects browsers to the web UI. For everybody else, this is the liveness check of KServe's V1 protocol.
async fn root(headers: HeaderMap) -> Response {
    let accepted = headers.get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
    if accepted.is_some_and(|accepted| accepted.contains("text/html")) {
        return Redirect::to("ui/").into_response();
    }
    json_response(StatusCode::OK, &json!({ "status": "alive" }))
}

/// Writes the name of the encoding in the form that the decompression layer expects. HTTP allows any case,
/// and `x-gzip` for gzip.
async fn normalize_encoding_name(mut request: Request) -> Request {
    if let Some(encoding) = request.headers_mut().get_mut(header::CONTENT_ENCODING) {
        let name = encoding.as_bytes();
        if name.eq_ignore_ascii_case(b"gzip") || name.eq_ignore_ascii_case(b"x-gzip") {
            *encoding = HeaderValue::from_static("gzip");
        } else if name.eq_ignore_ascii_case(b"deflate") {
            *encoding = HeaderValue::from_static("deflate");
        }
    }
    request
}

async fn server_metadata() -> Response {
    let metadata = grpc::server_metadata();
    let body = json!({
        "name": metadata.name,
        "version": metadata.version,
        "extensions": metadata.extensions,
    });
    json_response(StatusCode::OK, &body)
}

async fn live() -> Response {
    json_response(StatusCode::OK, &json!({ "live": true }))
}

async fn ready(State(node): State<Arc<Node>>) -> Response {
    let ready = node.ready();
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json_response(status, &json!({ "ready": ready }))
}

async fn no_generate() -> RestError {
    Unsupported::Generate.into()
}

async fn no_trace() -> RestError {
    Unsupported::Trace.into()
}

async fn no_logging() -> RestError {
    Unsupported::Logging.into()
}

async fn no_shared_memory() -> RestError {
    Unsupported::SharedMemory.into()
}

async fn wrong_method(method: http::Method, uri: http::Uri) -> RestError {
    let text = format!("method {method} is not allowed for {}", uri.path());
    RestError::new(StatusCode::METHOD_NOT_ALLOWED, text)
}

fn json_response(status: StatusCode, body: &serde_json::Value) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_browsers_are_led_to_the_pages() {
        for (accepted, status) in
            [("text/html,application/xhtml+xml,*/*;q=0.8", StatusCode::SEE_OTHER), ("*/*", StatusCode::OK)]
        {
            let accepted = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(accepted))]);
            assert_eq!(root(accepted).await.status(), status);
        }
    }
}
