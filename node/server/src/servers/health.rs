//! Reports whether this node is alive, and whether it can serve predictions, through grpc.health.v1, /livez
//! and /readyz. A node that stops reports that it is not ready before it closes anything.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use starling_strings::join_first;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::HealthService as TonicHealthService;

use crate::node::Node;

/// Maximum number of missing versions that one response names.
const MISSING_NAMED_MAX: usize = 10;
/// In gRPC's health protocol, the empty service name means the server as a whole.
const ENTIRE_SERVER: &str = "";
const INFERENCE_SERVICE: &str = "inference.GRPCInferenceService";

pub use tonic_health::server::HealthReporter;

pub(crate) type HealthService = HealthServer<TonicHealthService>;

/// Creates the service and the handle that sets its status. The initial status is NOT_SERVING.
pub async fn health_service() -> (HealthReporter, HealthService) {
    let reporter = HealthReporter::new();
    report(&reporter, false).await;
    let service = TonicHealthService::from_health_reporter(reporter.clone());
    (reporter, HealthServer::new(service))
}

/// Copies the node's readiness to the gRPC health service until the node stops.
pub async fn follow_readiness(reporter: HealthReporter, node: Arc<Node>) {
    let mut ready = node.watch_ready();
    loop {
        let is_ready = *ready.borrow_and_update();
        if node.stopping.is_cancelled() {
            return;
        }
        report(&reporter, is_ready).await;
        if ready.changed().await.is_err() {
            return;
        }
    }
}

async fn report(reporter: &HealthReporter, ready: bool) {
    let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    for service in [ENTIRE_SERVER, INFERENCE_SERVICE] {
        reporter.set_service_status(service, status).await;
    }
}

/// Reports permanently that the node is not serving. Watching clients are disconnected, so that their
/// connections can close.
pub async fn set_not_serving(reporter: &HealthReporter) {
    report(reporter, false).await;
    let mut reporter = reporter.clone();
    for service in [ENTIRE_SERVER, INFERENCE_SERVICE] {
        reporter.clear_service_status(service).await;
    }
}

/// Returns 200 unless the process has lost a GPU, which only a restart brings back. Other fatal errors end the process
/// at once.
pub(super) async fn livez() -> (StatusCode, String) {
    match starling_engine::gpu::gpu_context::loss() {
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        None => (StatusCode::OK, "ok\n".to_owned()),
    }
}

/// Returns 200 if this node is ready, and otherwise 503 with the reason. A model version that no node can serve does
/// not make this node unready, but is named in a warning after "ok".
pub(super) async fn readyz(State(node): State<Arc<Node>>) -> Response {
    let warning = not_ready_reason(&node);
    if node.ready() {
        let warning_line = warning.map(|warning| format!("{warning}\n")).unwrap_or_default();
        return format!("ok\n{warning_line}").into_response();
    }
    // The reason is read again, because the node may have started to stop, or become ready, in the meantime.
    let reason = not_ready_reason(&node).unwrap_or_else(|| "this node is about to be ready".to_owned());
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
}

/// Returns in one line why this node is not ready. For a ready node, returns a warning that names the model versions
/// that no node serves, or `None` if there are none.
pub(super) fn not_ready_reason(node: &Node) -> Option<String> {
    if node.is_leaving() {
        return Some("this node is stopping".to_owned());
    }
    let running = match node.running() {
        Ok(running) => running,
        Err(starting) => return Some(starting.to_string()),
    };
    let inference = &running.inference;
    if inference.serves_stored_state() {
        return Some("this node has restarted without a quorum, so its routes may be outdated".to_owned());
    }
    if !inference.has_caught_up() {
        return Some("this node has not caught up with its cluster yet".to_owned());
    }
    if !node.ready()
        && let Some(member) = running.running_outdated_member()
    {
        return Some(format!(
            "node {} runs feature level {}, which is too old for this release; restart all nodes with this release",
            member.node_id, member.max_feature_level
        ));
    }
    // A node that replaces a dead Raft voter is not ready until it has become a voter itself.
    if !node.ready() && !node.settings.non_voting && running.awaits_vote() {
        return Some("this node is about to get the vote of an unresponsive node".to_owned());
    }
    let missing_in_any_model = inference.missing_versions(None);
    // `awaited_load` names a version that this node must still load before it is ready.
    describe_missing(&missing_in_any_model).or_else(|| inference.awaited_load())
}

/// Names the versions that no node serves, in one line. `None` if there are none.
pub(super) fn describe_missing(missing: &[impl std::fmt::Display]) -> Option<String> {
    (!missing.is_empty()).then(|| join_first(missing, MISSING_NAMED_MAX, "; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_is_named_up_to_a_limit() {
        assert_eq!(describe_missing(&[""; 0]), None);
        assert_eq!(describe_missing(&["a", "b"]), Some("a; b".to_owned()));
        assert_eq!(describe_missing(&["a"; 12]), Some("a; a; a; a; a; a; a; a; a; a; and 2 more".to_owned()));
    }
}
