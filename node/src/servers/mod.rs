//! The ports for gRPC, REST and metrics, with the checks that every request passes first.

mod admin;
mod answer_backpressure;
mod answer_body;
mod arriving;
mod asker;
mod claims;
mod code_right;
mod endpoints;
mod entry;
mod errors;
mod feedback;
mod grpc;
mod grpc_calls;
mod health;
pub(crate) mod jwt;
mod large_messages;
mod limits;
mod metrics;
mod node;
mod parameters;
mod pieces;
mod record;
mod refusals;
mod repository;
mod request_ids;
pub mod rest;
mod security;
mod signed;
mod socket_owner;
mod starling_headers;
mod tokens;
mod unsupported;

pub use admin::route_out;
pub(crate) use admin::{
    AdminService, CONTROLLER_NOTES, Deployer, PeerAdminService, PeerRolloutService, route_in,
};
pub(crate) use answer_backpressure::{AnswerRoom, SentBody, UnsentAnswers};
pub(crate) use answer_body::AnswerBody;
pub(crate) use asker::{Asker, ModelPatterns};
pub(crate) use endpoints::least_role;
pub(crate) use entry::Entry;
pub use errors::PUSHBACK;
pub(crate) use grpc::try_out;
pub(crate) use health::{HealthReporter, follow_readiness, health_service, say_not_serving};
pub(crate) use large_messages::{LargeMessageThreads, runtime as large_message_runtime};
pub(crate) use metrics::observe;
pub(crate) use node::Node;
pub(crate) use security::{Peer, Refusal, Security};

use std::sync::Arc;

use entry::Protocol;

/// Parameter with the status code of a request that failed inside a stream.
pub const STREAM_STATUS_CODE: &str = "starling_status_code";
/// Most requests in one call of `InferAll`.
pub const CALL_REQUESTS_MAX: usize = 1_000;
/// Largest call of `InferAll`. It is read on a core, between the predictions of others.
pub const CALL_BYTES_MAX: usize = large_messages::MESSAGE_BYTES_MAX;

/// Entry of the gRPC port, for predictions, administration, health and reflection.
pub(crate) fn grpc(node: &Arc<Node>, health: health::HealthService) -> Entry {
    Entry::new(Protocol::Grpc, grpc::router(node, health), node)
}

/// Entry of the REST port.
pub(crate) fn rest(node: &Arc<Node>) -> Entry {
    Entry::new(Protocol::Rest, rest::router(node), node)
}

/// Signs in to the pages with a token, and returns the sealed session. Wrong tokens are slowed down like those
/// of other requests.
pub(crate) async fn sign_in(node: &Node, peer: &Peer, token: &str) -> Result<String, Refusal> {
    let signed_in = node.security.sign_in(peer, token);
    if let Err(refusal) = signed_in {
        node.refusals.note(peer, "/ui/sign-in", refusal).await;
    }
    signed_in
}

/// Entry to the handlers of a test, which replace those of the metrics port.
#[cfg(test)]
pub(crate) fn to_handlers(router: axum::Router, node: &Arc<Node>) -> Entry {
    Entry::new(Protocol::Metrics, router, node)
}

/// Entry of the metrics port.
pub(crate) fn metrics(node: &Arc<Node>) -> Entry {
    Entry::new(Protocol::Metrics, metrics::router(node), node)
}
