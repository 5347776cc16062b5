//! The ports for gRPC, REST and metrics, with the checks that every request passes first.

mod admin;
pub mod auth;
mod entry;
mod errors;
mod feedback;
mod grpc;
mod grpc_calls;
pub mod handover;
mod health;
mod inference_log;
mod metrics;
mod parameters;
mod removals;
mod repository;
pub mod rest;
mod transport;
mod wrong_input;

use std::sync::Arc;

pub(crate) use admin::ChangeCache;
pub use admin::{AdminService, Deployer, PeerAdminService, PeerRolloutService};
pub(crate) use entry::PortEntry;
use entry::PortProtocol;
pub use grpc::try_out;
pub use health::{HealthReporter, follow_readiness, health_service, set_not_serving};
pub(crate) use metrics::observe;
pub(crate) use removals::Removals;

pub use self::auth::auth_context::{AuthContext, ModelPatterns};
pub use self::auth::endpoints::{least_role, rest_paths};
pub use self::auth::security::{AuthError, Peer, Security};
pub use self::auth::sign_outs::sign_out;
pub(crate) use self::transport::answer_backpressure::{ResponseBudget, SentBody, UnsentResponses};
pub(crate) use self::transport::answer_body::ResponseBody;
pub use self::transport::large_messages::{LargeMessageThreads, runtime as large_message_runtime};
pub use self::transport::request_body::RequestBody;
pub(crate) use self::transport::request_body::UnreadBody;
use crate::node::Node;

/// Entry of the gRPC port, for predictions, administration, health and reflection.
pub fn grpc(node: &Arc<Node>, health: health::HealthService) -> PortEntry {
    PortEntry::new(PortProtocol::Grpc, grpc::router(node, health), node)
}

/// The web UI, which the REST port serves. It is passed in because it is a client of these servers.
pub struct WebUi {
    pub router: axum::Router,
    pub refusal_page: entry::RefusalPage,
}

pub fn rest(node: &Arc<Node>, web_ui: WebUi) -> PortEntry {
    let mut entry = PortEntry::new(PortProtocol::Rest, rest::router(node).merge(web_ui.router), node);
    entry.refusal_page = Some(web_ui.refusal_page);
    entry
}

/// Signs in to the web UI with a token, and returns the sealed session. The response to a wrong token is delayed,
/// as it is for other requests.
pub async fn sign_in(node: &Node, peer: &Peer, token: &str) -> Result<String, AuthError> {
    let mut signed_in = node.security.sign_in(peer, token);
    if signed_in == Err(AuthError::UnknownKey) {
        signed_in = node.security.wait_for_keys().await.and_then(|()| node.security.sign_in(peer, token));
    }
    if let Err(refusal) = signed_in {
        node.refusals.record(peer, "/ui/sign-in", refusal).await;
    }
    signed_in
}

/// Like [`metrics()`], but serves a test's own `router`.
#[cfg(test)]
pub(crate) fn to_handlers(router: axum::Router, node: &Arc<Node>) -> PortEntry {
    PortEntry::new(PortProtocol::Metrics, router, node)
}

pub fn metrics(node: &Arc<Node>) -> PortEntry {
    PortEntry::new(PortProtocol::Metrics, metrics::router(node), node)
}
