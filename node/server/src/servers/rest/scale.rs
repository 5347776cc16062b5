//! `GET /v1/cluster/scale` tells an autoscaler how many nodes the cluster needs.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use http::StatusCode;
use serde_json::json;

use super::error::RestError;
use super::json_response;
use crate::node::Node;

const UNKNOWN: &str = "the number of nodes wanted is not known; keep the present size. Either this node does not \
                       reach a leader, or not all nodes have reported their load yet: see `starling status`";

pub(super) async fn answer(State(node): State<Arc<Node>>) -> Result<Response, RestError> {
    let scale = node.running()?.inference.reports().scale.current();
    let scale = scale.ok_or_else(|| RestError::new(StatusCode::SERVICE_UNAVAILABLE, UNKNOWN))?;
    let body = json!({
        "nodesWanted": scale.nodes_wanted,
        "nodes": scale.nodes,
        "nonVotingWanted": scale.non_voting_wanted,
    });
    Ok(json_response(StatusCode::OK, &body))
}
