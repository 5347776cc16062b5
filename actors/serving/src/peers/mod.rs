//! Forwards requests to other nodes, and serves the requests that they forward.

pub(super) mod direct_forwarding;
pub mod forward;
pub mod forward_status;
pub(super) mod overflow;
pub mod peer_service;
mod wire;
