//! The code that nodes, workers and the command line share: conversions for the APIs, the wording of their messages,
//! the client, and the start and end of a process.

pub mod certificates;
pub mod client;
pub mod deliveries;
pub mod embedding_mix;
pub mod example_request;
pub mod feedback_json;
pub mod image_request;
pub mod job_runs;
pub mod json_rows;
pub mod model_sources;
pub mod process;
pub mod protocol;
pub mod provenance;
pub mod rest;
pub mod rollback;
pub mod rollout_text;
pub mod rollout_wire;
pub mod route_in;
pub mod route_out;
pub mod route_text;
pub mod schema_check;
pub mod signature_diff;
pub mod standing;
pub mod unsupported;
pub mod version_settings;

/// The reason why a request, or a part of one, is refused. The text names the field, and never repeats a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("{0}")]
    Invalid(String),
    /// The request is well-formed, and uses a part of the protocol that Starling leaves out.
    #[error("{0}")]
    Unsupported(String),
}

impl From<String> for RequestError {
    fn from(text: String) -> Self {
        Self::Invalid(text)
    }
}

impl From<RequestError> for String {
    fn from(error: RequestError) -> Self {
        error.to_string()
    }
}
