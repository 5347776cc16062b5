//! `POST /v1/feedback` takes one object, an array of objects, or one object on each line (NDJSON).
//! Each object is a ground-truth label or a reward for an earlier prediction.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, StatusCode, header};
use serde::Deserialize;
use serde_json::{Value, json};
use starling_api::RequestError;
use starling_api::feedback_json::item_of_text;
use starling_monitoring::feedback::item::{Disposition, ITEMS_MAX, Receipt};
use starling_monitoring::feedback::label::ParsedFeedback;
use starling_proto::feedback::FeedbackItem;
use starling_tensors::json_text::{Json, JsonKind};

use super::error::RestError;
use super::json_response;
use crate::node::Node;
use crate::servers::auth::auth_context::AuthContext;
use crate::servers::feedback;
use crate::servers::transport::limits::{self, BodyLimit};
use crate::servers::transport::read_timeouts::ReadLimits;

/// Maximum number of items in one request. Each takes far more memory than its text.
const REST_ITEMS_MAX: usize = 100_000;
const BODY_MAX: BodyLimit = BodyLimit::Fixed(16 << 20);
const NDJSON_CONTENT_TYPES: [&str; 4] =
    ["application/x-ndjson", "application/ndjson", "application/jsonl", "application/x-jsonlines"];

/// Query parameters, such as `?wait=counted`.
#[derive(Debug, Deserialize)]
pub(super) struct FeedbackParams {
    wait: Option<String>,
}

/// Content of a body.
/// An invalid item is an `Err` with the receipt that the caller gets for it.
enum FeedbackPayload {
    One(Box<Result<ParsedFeedback, Receipt>>),
    Many(Vec<Result<ParsedFeedback, Receipt>>),
}

/// Returns a result for each item in order. For several items the status is 200, and the verdicts say which
/// ones were refused.
pub(super) async fn record(
    State(node): State<Arc<Node>>,
    Extension(auth): Extension<AuthContext>,
    query: Result<Query<FeedbackParams>, QueryRejection>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, RestError> {
    let Query(FeedbackParams { wait }) =
        query.map_err(|refused| RestError::bad_request(refused.body_text()))?;

    // With `?wait=counted`, the response is sent only once the rewards count in their experiments.
    let wait_counted = match wait.as_deref() {
        None => false,
        Some("counted") => true,
        Some(other) => return Err(RestError::bad_request(format!("wait is '{other}', must be 'counted'"))),
    };
    limits::check_head(&headers, BODY_MAX)?;

    let body = limits::read(body, BODY_MAX, ReadLimits::new(&node, &node.running()?.inference)).await?;
    let sent =
        if is_ndjson(&headers) { FeedbackPayload::Many(from_lines(&body)?) } else { from_document(&body)? };
    let timeout = node.settings.admin_timeout;
    match sent {
        FeedbackPayload::One(item) => {
            let answers = feedback::record(&node, &auth.models, vec![*item], wait_counted, timeout).await?;
            let answer = answers.first().ok_or_else(|| RestError::bad_request("there is no feedback"))?;
            Ok(json_response(status_of(answer.verdict), &render(answer)))
        }
        FeedbackPayload::Many(mut items) => {
            let mut results = Vec::with_capacity(items.len());
            // One call of `feedback::record` takes at most `ITEMS_MAX` items, so they are recorded in batches.
            while !items.is_empty() {
                let rest = items.split_off(items.len().min(ITEMS_MAX));
                let answers = feedback::record(&node, &auth.models, items, wait_counted, timeout).await?;
                results.extend(answers.iter().map(|answer| render(answer).to_string()));
                items = rest;
            }
            let body = format!(r#"{{"results":[{}]}}"#, results.join(","));
            Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
        }
    }
}

fn is_ndjson(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    NDJSON_CONTENT_TYPES.iter().any(|lines| kind.eq_ignore_ascii_case(lines))
}

fn from_lines(body: &[u8]) -> Result<Vec<Result<ParsedFeedback, Receipt>>, RestError> {
    let text = std::str::from_utf8(body)
        .map_err(|error| RestError::bad_request(format!("the body is not UTF-8: {error}")))?;
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    check_count(lines.clone().count())?;
    Ok(lines.map(|line| parsed(item_of_text(line))).collect())
}

fn check_count(items: usize) -> Result<(), RestError> {
    let too_many = format!("the request has {items} feedback items; send at most {REST_ITEMS_MAX} at a time");
    if items > REST_ITEMS_MAX { Err(RestError::bad_request(too_many)) } else { Ok(()) }
}

fn from_document(body: &[u8]) -> Result<FeedbackPayload, RestError> {
    // Each item is read from its own text, so that an id keeps all its digits.
    let document = Json::parse(body)
        .map_err(|error| RestError::bad_request(format!("the body is not JSON: {error}")))?;
    let item = |item: Json<'_>| parsed(item_of_text(item.text()));
    match document.kind() {
        JsonKind::List => {
            check_count(document.elements().count())?;
            Ok(FeedbackPayload::Many(document.elements().map(item).collect()))
        }
        JsonKind::Object => Ok(FeedbackPayload::One(Box::new(item(document)))),
        _ => Err(RestError::bad_request(
            "the body must be an object such as {\"decision\": \"…\", \"value\": 1}, or an array of such",
        )),
    }
}

fn parsed(item: Result<FeedbackItem, RequestError>) -> Result<ParsedFeedback, Receipt> {
    item.map_err(|reason| Receipt::with_reason(Disposition::Invalid, reason.to_string()))
        .and_then(ParsedFeedback::from_wire)
}

fn render(answer: &Receipt) -> Value {
    let mut result = json!({ "verdict": answer.verdict.name(), "counted": answer.counted });
    if !answer.reason.is_empty() {
        result["reason"] = Value::from(answer.reason.as_str());
    }
    result
}

fn status_of(verdict: Disposition) -> StatusCode {
    match verdict {
        Disposition::Recorded
        | Disposition::Duplicate
        | Disposition::Retracted
        | Disposition::NotInExperiment => StatusCode::OK,
        Disposition::Stored => StatusCode::ACCEPTED,
        Disposition::Late => StatusCode::GONE,
        Disposition::Unknown => StatusCode::NOT_FOUND,
        Disposition::OutOfRange | Disposition::Invalid => StatusCode::BAD_REQUEST,
    }
}

#[cfg(test)]
mod tests {
    use strum::VariantArray;

    use super::*;

    #[test]
    fn bodies_are_an_object_an_array_or_lines() {
        assert!(matches!(from_document(b"{\"decision\": \"A\", \"value\": 1}"), Ok(FeedbackPayload::One(_))));
        let Ok(FeedbackPayload::Many(items)) = from_document(b"[{\"decision\": \"A\", \"value\": 1}, 7]")
        else {
            panic!("an array is many");
        };
        assert_eq!(items.len(), 2);
        assert!(items.iter().all(Result::is_err));
        assert_eq!(from_lines(b"{}\n\n nonsense \n").unwrap().len(), 2);
        let refused = from_document(b"7").err().unwrap();
        assert!(refused.text().contains("must be an object"), "{}", refused.text());
        let kind =
            |kind: &str| is_ndjson(&HeaderMap::from_iter([(header::CONTENT_TYPE, kind.parse().unwrap())]));
        assert!(kind("application/x-ndjson") && kind("Application/JSONL; charset=utf-8"));
        assert!(!kind("application/json"));
    }

    #[test]
    fn a_verdict_on_a_single_item_maps_to_a_status_code() {
        let statuses: Vec<u16> =
            Disposition::VARIANTS.iter().map(|verdict| status_of(*verdict).as_u16()).collect();
        assert_eq!(statuses, [200, 202, 200, 200, 200, 410, 400, 404, 400]);
    }
}
