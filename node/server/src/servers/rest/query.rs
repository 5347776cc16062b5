//! `POST /v1/query` runs SQL over the inference log.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, StatusCode, header};
use serde::Deserialize;
use starling_monitoring::inference_log::node_log::InferenceLogError;
use starling_proto::admin::{AnswerFormat, QueryRequest};
use tokio_util::io::ReaderStream;

use super::error::RestError;
use crate::node::Node;
use crate::servers::auth::auth_context::AuthContext;
use crate::servers::inference_log;
use crate::servers::transport::limits;
use crate::servers::transport::limits::BodyLimit;

const BODY_MAX: BodyLimit = BodyLimit::Fixed(1024 * 1024);

/// Body of a query.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct QueryBody {
    sql: String,
    #[serde(default = "json")]
    format: AnswerFormat,
    timeout_seconds: Option<u64>,
    #[serde(default)]
    allow_missing: bool,
}

fn json() -> AnswerFormat {
    AnswerFormat::Json
}

pub(super) async fn answer(
    State(node): State<Arc<Node>>,
    Extension(auth): Extension<AuthContext>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, RestError> {
    limits::check_head(&headers, BODY_MAX)?;
    let body = limits::read(body, BODY_MAX, node.settings.header_read_timeout).await?;
    let query: QueryBody = serde_json::from_slice(&body).map_err(|error| {
        RestError::bad_request(format!("the body must be such as {{\"sql\": \"SELECT …\"}}: {error}"))
    })?;
    let content_type = match query.format {
        AnswerFormat::Table => "text/plain; charset=utf-8",
        AnswerFormat::Json | AnswerFormat::Display => "application/json",
        AnswerFormat::Csv => "text/csv; charset=utf-8",
        AnswerFormat::Parquet => "application/vnd.apache.parquet",
    };

    let timeout = query.timeout_seconds.map(Duration::from_secs);
    let control = node.control.clone();
    let node = Arc::clone(&node);

    // The query ends when its caller disconnects.
    let answered = tokio_util::task::AbortOnDropHandle::new(control.spawn(async move {
        inference_log::query(
            &node,
            &auth.models,
            QueryRequest {
                sql: query.sql,
                format: query.format.into(),
                keep_nan: false,
                require_all_rows: !query.allow_missing,
            },
            timeout,
        )
        .await
        .map_err(to_rest_error)
    }));
    let answered = answered
        .await
        .map_err(|error| RestError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))??;

    // A note may quote an I/O error, with characters that headers do not allow.
    let notes: String =
        answered.notes.join("; ").chars().filter(|letter| (' '..='~').contains(letter)).collect();
    let head = [
        (header::CONTENT_TYPE, content_type.to_owned()),
        (header::HeaderName::from_static("x-starling-notes"), notes),
    ];
    let head = head.into_iter().filter(|(_, value)| !value.is_empty());
    let mut response = Body::from_stream(ReaderStream::new(answered.file)).into_response();
    for (name, value) in head {
        if let Ok(value) = value.parse() {
            response.headers_mut().insert(name, value);
        }
    }

    Ok(response)
}

fn to_rest_error(error: InferenceLogError) -> RestError {
    let status = match error {
        InferenceLogError::Mistake(_) | InferenceLogError::NothingRecorded(_) => StatusCode::BAD_REQUEST,
        InferenceLogError::Failed(_) | InferenceLogError::Unsearched(_) | InferenceLogError::Died(_) => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    RestError::new(status, error.to_string())
}
