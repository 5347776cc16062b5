//! The model repository extension. It lists the models, and explains why models need not be loaded by hand.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::error::RestError;
use super::json_response;
use super::target::ModelPath;
use crate::node::Node;
use crate::servers::auth::auth_context::AuthContext;
use crate::servers::repository;
use crate::servers::transport::limits;
use crate::servers::transport::limits::BodyLimit;

/// Bodies of these requests are only a few words long.
const BODY_MAX: BodyLimit = BodyLimit::Fixed(1024 * 1024);

#[derive(Deserialize, Default)]
struct IndexRequest {
    ready: Option<bool>,
}

#[derive(Deserialize, Default)]
struct LoadRequest {
    parameters: Option<Map<String, Value>>,
}

/// Responds with a bare list, like Triton.
pub(super) async fn index(
    State(node): State<Arc<Node>>,
    Extension(auth): Extension<AuthContext>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, RestError> {
    let IndexRequest { ready } = read(&node, &headers, body).await?;
    let index = node.running()?.inference.repository_index(ready.unwrap_or_default());
    let models: Vec<Value> = index
        .models
        .iter()
        .filter(|model| auth.models.have(&model.name))
        .map(|model| {
            let mut entry = json!({ "name": model.name, "version": model.version, "state": model.state });
            if !model.reason.is_empty() {
                entry["reason"] = Value::from(model.reason.as_str());
            }
            entry
        })
        .collect();
    Ok(json_response(StatusCode::OK, &Value::from(models)))
}

pub(super) async fn load(
    State(node): State<Arc<Node>>,
    ModelPath { model, .. }: ModelPath,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, RestError> {
    let LoadRequest { parameters } = read(&node, &headers, body).await?;
    let given = parameters.iter().flatten().find(|(_, value)| !value.is_null());
    repository::load(&node, &model, given.map(|(key, _)| key.as_str()), None).await?;
    // KServe responds in this way. Triton responds with an empty body, and its clients ignore the body.
    Ok(json_response(StatusCode::OK, &json!({ "name": model, "load": true })))
}

pub(super) async fn unload(State(node): State<Arc<Node>>, target: ModelPath) -> RestError {
    repository::unload(&node, &target.model).into()
}

/// An empty body and null both mean that no options are given.
async fn read<T: for<'a> Deserialize<'a> + Default>(
    node: &Node,
    headers: &HeaderMap,
    body: Body,
) -> Result<T, RestError> {
    limits::check_head(headers, BODY_MAX)?;
    let body = limits::read(body, BODY_MAX, node.settings.header_read_timeout).await?;
    if body.is_empty() {
        return Ok(T::default());
    }
    serde_json::from_slice::<Option<T>>(&body)
        .map(Option::unwrap_or_default)
        .map_err(|error| RestError::bad_request(format!("the body is not JSON: {error}")))
}
