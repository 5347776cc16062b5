//! Errors that prevent a measurement.

/// Returned before or instead of a measurement. Requests that fail during a measurement are only counted.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The text is not an address.
    #[error("'{0}' is not HOST:PORT")]
    Address(String),
    /// No server answers at the address.
    #[error("{server} cannot be reached: {reason}")]
    Unreachable {
        /// HOST:PORT.
        server: String,
        reason: String,
    },
    /// The server has refused the request.
    #[error("{message}")]
    Refused {
        /// gRPC code, or the one that is closest to the HTTP status.
        code: tonic::Code,
        message: String,
    },
    /// The model exists, but is not ready.
    #[error("model '{model}' at {server} is not ready; load it there or wait, then try again")]
    NotReady {
        model: String,
        /// HOST:PORT.
        server: String,
    },
    /// The requested load contradicts itself or the model's signature.
    #[error("{0}")]
    Usage(String),
    /// The server answers, but not with the requested protocol.
    #[error("{server} does not speak {protocol}: {reason}; is that its {protocol} port?")]
    Protocol {
        server: String,
        /// Name of the requested protocol.
        protocol: &'static str,
        /// Description of the unexpected response.
        reason: String,
    },
    /// The limit of open files is reached.
    #[error(
        "no more connections can be opened: {0}; raise the limit of open files (`ulimit -n`) or ask for fewer"
    )]
    NoMoreFiles(std::io::Error),
    /// The system does not support what the generator needs.
    #[error("the load generator cannot run: {0}")]
    Local(#[from] std::io::Error),
}
