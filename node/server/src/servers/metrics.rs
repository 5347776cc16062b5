//! The metrics port: /metrics for Prometheus, and /livez and /readyz for service managers and load balancers.

mod triton_names;

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use http::{StatusCode, header};

use super::auth::auth_context::AuthContext;
use super::auth::scope::Scope;
use super::health::{livez, readyz};
use crate::node::Node;

pub(super) fn router(node: &Arc<Node>) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .with_state(node.clone())
}

/// Updates the metrics that are only looked up when somebody reads them.
pub(crate) fn observe(node: &Node) {
    if let Ok(running) = node.running() {
        let members = running.consensus.applied().state.members.iter().count();
        let live = running.peers.live().borrow().len();
        node.metrics.observe_cluster(&running.consensus.status(), live, members);
        // `try_read` fails only during shutdown, which is the only time that the write lock is taken.
        if let Ok(Some(cluster)) = running.cluster.try_read().as_deref() {
            node.metrics.observe_left_out_of_gossip(cluster.left_out_of_gossip());
        }
    }
    node.metrics.ready.set(i64::from(node.ready()));
}

async fn metrics(State(node): State<Arc<Node>>, Extension(auth): Extension<AuthContext>) -> Response {
    observe(&node);
    let state = node.running().map(|running| running.consensus.applied().state).unwrap_or_default();
    let scope = Scope { state: &state, models: &auth.models };
    match node.metrics.render(|labels| scope.shows_series(labels)) {
        Ok(mut text) => {
            if let Ok(running) = node.running() {
                let mut counts = running.inference.loaded_counts();
                counts.retain(|(statistics, _)| scope.shows_name("model", &statistics.name));
                triton_names::write(&counts, &mut text);
            }
            ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response()
        }
        Err(error) => {
            tracing::error!(%error, "metrics cannot be rendered");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}
