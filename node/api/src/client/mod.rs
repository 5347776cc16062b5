//! The client of a cluster, for the command line and for workers.

pub mod any_node;
pub mod connection;
pub mod credentials;
pub mod known_nodes;
pub mod private_file;
pub mod server_address;

use std::error::Error;
use std::sync::OnceLock;

/// Receives the client's warnings. Without it, they are dropped.
pub static ON_WARNING: OnceLock<fn(&str)> = OnceLock::new();

/// The reason why a call failed, worded for the user of a command.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The address, the login or a certificate is wrong.
    #[error("{0}")]
    Local(String),
    #[error(
        "{server} cannot be reached: {reason}; is a node running there? (`--server HOST:GRPC_PORT` or STARLING_SERVER names another)"
    )]
    Unreachable {
        server: String,
        /// The innermost error, usually the operating system's.
        reason: String,
    },
    /// The connection broke while the node was working on the request.
    #[error(
        "the connection to the node was lost before it responded: {0}; the request may have been carried \
         out: check with `starling get`, then try again"
    )]
    Lost(String),
    /// The node responded with an error.
    #[error("{}", .0.message())]
    Refused(Box<tonic::Status>),
    #[error("the node did not respond in time; raise --timeout to wait longer")]
    TimedOut,
}

impl From<tonic::Status> for ClientError {
    fn from(status: tonic::Status) -> Self {
        // tonic reports this if the bytes are not gRPC, such as the JSON of a REST port.
        if status.message().contains("invalid compression flag") {
            return Self::Local(
                "the response is not gRPC; is --server the REST port? It must be HOST:GRPC_PORT, by \
                 default port 8001"
                    .to_owned(),
            );
        }
        // Errors that a node sends have no source. A source means that the connection failed.
        match status.source() {
            None => Self::Refused(Box::new(status)),
            Some(source) if chain(source).any(|error| error.is::<tonic::TimeoutExpired>()) => Self::TimedOut,
            Some(source) => Self::Lost(innermost(source)),
        }
    }
}

/// Returns the innermost error, because libraries wrap the message of the operating system several times.
pub fn innermost(error: &(dyn Error + 'static)) -> String {
    chain(error).last().map(ToString::to_string).unwrap_or_default()
}

fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}
