//! Serves OpenAPI 3.1 documents: `/openapi.json` for all REST routes, and one for each model with its own fields.
//! `api.yaml` describes the routes, and their roles come from the table of endpoints.

mod model;
mod server;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::response::Response;
use http::StatusCode;
use starling_proto::admin::admin_server::Admin;
use starling_proto::admin::{ModelSampleRequest, ModelSampleResponse};

use super::error::RestError;
use super::json_response;
use super::target::ModelPath;
use crate::node::Node;
use crate::servers::{AdminService, AuthContext};

/// Timeout for fetching the sample from another node.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn for_server() -> Result<Response, RestError> {
    Ok(json_response(StatusCode::OK, server::document()?))
}

pub(super) async fn for_model(
    State(node): State<Arc<Node>>,
    Extension(auth): Extension<AuthContext>,
    target: ModelPath,
) -> Result<Response, RestError> {
    let schema = node.running()?.inference.request_schema(&target.model, &target.version)?;
    let request = ModelSampleRequest { model: target.model.clone(), ordinal: schema.ordinal.get() };
    let sample = sample(node, auth, request).await.unwrap_or_default();
    let server = server::document()?;
    // Serializing the example input of an image model takes too long for a thread that serves predictions.
    let document = tokio::task::spawn_blocking(move || {
        json_response(StatusCode::OK, &model::document(server, &target, &schema, sample))
    });
    document.await.map_err(|error| RestError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

/// Fetches the model's example input. It has no values for a role below `deployer`.
async fn sample(
    node: Arc<Node>,
    auth: AuthContext,
    request: ModelSampleRequest,
) -> Option<ModelSampleResponse> {
    let mut request = tonic::Request::new(request);
    request.extensions_mut().insert(auth);
    let service = AdminService::new(node);
    let sample = tokio::time::timeout(SAMPLE_TIMEOUT, service.model_sample(request)).await;
    Some(sample.ok()?.ok()?.into_inner())
}
