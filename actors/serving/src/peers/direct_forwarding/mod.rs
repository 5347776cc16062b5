//! Direct connections for forwarded requests, from a core of this node's data plane to a core of the peer's,
//! without a thread in between.
//!
//! Such a connection uses the peer port, like every call between nodes. It has the same TLS, with an ALPN
//! protocol of its own. It starts with a mark that HTTP/2 never starts with, followed by the usual identity
//! check. Then frames go both ways: requests and cancellations to the peer, responses and refusals back. Some
//! requests use the ordinary gRPC channel instead: large ones, those beyond the limit of a connection, those
//! that are not on a core, and those to peers without this protocol.

mod client;
mod frame;
mod incoming;
mod outgoing;
mod pool;
mod server;
#[cfg(test)]
mod tests;

pub(crate) use pool::DirectPool;
pub(crate) use server::serve;

use std::time::Duration;

/// Maximum number of requests in progress on one connection.
const REQUESTS_MAX: usize = 256;
/// Larger requests use the ordinary channel, so that they do not delay small ones.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Time limit for the whole handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error("the connection of forwarded requests failed: {0}")]
    Io(#[from] std::io::Error),
    #[error("the peer closed the connection of forwarded requests")]
    Closed,
    #[error("the peer sent an invalid frame on the connection for forwarded requests: {0}")]
    Frame(String),
    #[error("the peer refused the connection of forwarded requests: {0}")]
    Refused(String),
    #[error("the peer did not complete the handshake within {HANDSHAKE_TIMEOUT:?}")]
    Silent,
    #[error("it cannot be reached from this node any more")]
    Gone,
}
