//! The error of operations such as a push or a measurement. `servers/errors.rs` converts it to a status.

use std::fmt::Display;

use starling_monitoring::inference_log::node_log::InferenceLogError;
use starling_raft::artifacts::ArtifactError;
use starling_raft::consensus::{ProposeError, ReadError};

use crate::node::Starting;

pub(crate) type Result<T, E = OperationError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum OperationError {
    #[error("{0}")]
    InvalidArgument(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    AlreadyExists(String),
    #[error("{0}")]
    PermissionDenied(String),
    #[error("{0}")]
    FailedPrecondition(String),
    #[error("{0}")]
    ResourceExhausted(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Internal(String),
    #[error(transparent)]
    Starting(#[from] Starting),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Artifact(#[from] ArtifactError),
    #[error(transparent)]
    InferenceLog(#[from] InferenceLogError),
    /// The response of another node.
    #[error("{}", .0.message())]
    Peer(tonic::Status),
}

impl OperationError {
    pub(crate) fn invalid(reason: impl Display) -> Self {
        Self::InvalidArgument(reason.to_string())
    }

    pub(crate) fn internal(reason: impl Display) -> Self {
        Self::Internal(reason.to_string())
    }

    /// Adds the path of the field to a refusal. Other errors are about no field, and stay as they are.
    pub(crate) fn at(mut self, path: &str) -> Self {
        if let Self::InvalidArgument(message) | Self::NotFound(message) | Self::FailedPrecondition(message) =
            &mut self
        {
            *message = format!("{path}: {message}");
        }
        self
    }
}
