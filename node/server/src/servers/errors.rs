//! Maps errors to the statuses of gRPC and HTTP.

use std::time::Duration;

use http::StatusCode;
use starling_api::protocol::PUSHBACK;
use starling_domain::Rejection;
use starling_engine::InferError;
use starling_engine::error::{RunFault, bounded};
use starling_engine::remote::RawReply;
use starling_monitoring::feedback::FeedbackError;
use starling_raft::artifacts::ArtifactError;
use starling_raft::consensus::{ProposeError, ReadError};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use crate::error::OperationError;

/// Status for a client that has disconnected. It is a convention of nginx; no registered code fits.
const CLIENT_CLOSED_REQUEST: u16 = 499;

impl From<OperationError> for Status {
    fn from(error: OperationError) -> Self {
        match error {
            OperationError::InvalidArgument(message) => Self::invalid_argument(message),
            OperationError::NotFound(message) => Self::not_found(message),
            OperationError::AlreadyExists(message) => Self::already_exists(message),
            OperationError::PermissionDenied(message) => Self::permission_denied(message),
            OperationError::FailedPrecondition(message) => Self::failed_precondition(message),
            OperationError::ResourceExhausted(message) => Self::resource_exhausted(message),
            OperationError::Unavailable(message) => Self::unavailable(message),
            OperationError::Internal(message) => Self::internal(message),
            OperationError::Starting(error) => error.into(),
            OperationError::Propose(error) => propose_status(&error),
            OperationError::Read(error) => read_status(&error),
            OperationError::Artifact(error) => artifact_status(&error),
            OperationError::InferenceLog(error) => error.into(),
            // Its metadata are the response headers of the peer port, which are not for clients.
            OperationError::Peer(status) => Self::new(status.code(), status.message()),
        }
    }
}

pub(super) fn infer_status(error: &InferError) -> Status {
    let text = bounded(error.to_string());
    match error {
        InferError::InvalidArgument(_) | InferError::RefusedByModel(_) => Status::invalid_argument(text),
        InferError::Quoted(RunFault::Declined(_), _) => Status::invalid_argument(text),
        InferError::Quoted(RunFault::Outage, _) => Status::internal(text),
        InferError::Quoted(..) | InferError::Relayed(..) => {
            infer_status(&error.clone().into_description_only())
        }
        InferError::NotFound(_) => Status::not_found(text),
        InferError::ResponseTooLarge(_) => Status::out_of_range(text),
        InferError::Overloaded { retry_after, .. } => exhausted(text, *retry_after),
        InferError::DeadlineExceeded(_) => Status::deadline_exceeded(text),
        InferError::Unavailable(_) => Status::unavailable(text),
        InferError::CutOff { retry_after, .. } => try_again(Code::Unavailable, text, *retry_after),
        InferError::Cancelled => Status::cancelled(text),
        InferError::Internal(_) => Status::internal(text),
        InferError::Unimplemented(_) => Status::unimplemented(text),
    }
}

fn exhausted(text: String, retry_after: Duration) -> Status {
    try_again(Code::ResourceExhausted, text, retry_after)
}

/// Builds a status whose gRPC pushback metadata tells the client when to retry.
pub(super) fn try_again(code: Code, text: String, retry_after: Duration) -> Status {
    let mut metadata = MetadataMap::new();
    metadata.insert(PUSHBACK, MetadataValue::from(retry_after.as_millis().max(1) as u64));
    Status::with_metadata(code, text, metadata)
}

/// Tells gRPC clients and the command line not to try again.
fn with_no_retry(code: Code, text: String) -> Status {
    let mut metadata = MetadataMap::new();
    metadata.insert(PUSHBACK, MetadataValue::from(-1));
    Status::with_metadata(code, text, metadata)
}

/// HTTP status of a failed prediction, and the time after which to try again.
pub(super) fn infer_http(error: &InferError) -> (StatusCode, Option<Duration>) {
    match error {
        InferError::InvalidArgument(_) | InferError::RefusedByModel(_) => (StatusCode::BAD_REQUEST, None),
        InferError::NotFound(_) => (StatusCode::NOT_FOUND, None),
        InferError::ResponseTooLarge(_) => (StatusCode::PAYLOAD_TOO_LARGE, None),
        InferError::Overloaded { retry_after, .. } => (StatusCode::TOO_MANY_REQUESTS, Some(*retry_after)),
        InferError::DeadlineExceeded(_) => (StatusCode::GATEWAY_TIMEOUT, None),
        InferError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, None),
        InferError::CutOff { retry_after, .. } => (StatusCode::SERVICE_UNAVAILABLE, Some(*retry_after)),
        InferError::Cancelled => {
            let closed = StatusCode::from_u16(CLIENT_CLOSED_REQUEST).unwrap_or(StatusCode::BAD_REQUEST);
            (closed, None)
        }
        InferError::Relayed(.., reply) => (reply_status(reply), None),
        InferError::Internal(_) | InferError::Quoted(RunFault::Failed | RunFault::Outage, _) => {
            (StatusCode::INTERNAL_SERVER_ERROR, None)
        }
        InferError::Quoted(RunFault::WrongInput | RunFault::Refused, _) => (StatusCode::BAD_REQUEST, None),
        InferError::Quoted(RunFault::Declined(status), _) => {
            (StatusCode::from_u16(*status as u16).unwrap_or(StatusCode::BAD_REQUEST), None)
        }
        InferError::Unimplemented(_) => (StatusCode::NOT_IMPLEMENTED, None),
    }
}

pub(super) fn reply_status(reply: &RawReply) -> StatusCode {
    u16::try_from(reply.status)
        .ok()
        .and_then(|it| StatusCode::from_u16(it).ok())
        .unwrap_or(StatusCode::BAD_GATEWAY)
}

pub(super) fn feedback_status(error: &FeedbackError) -> Status {
    let text = error.to_string();
    match error {
        FeedbackError::InvalidArgument(_) => Status::invalid_argument(text),
        FeedbackError::Overloaded { retry_after, .. } => exhausted(text, *retry_after),
        FeedbackError::Unavailable(_) | FeedbackError::Behind => Status::unavailable(text),
    }
}

/// HTTP status of refused feedback, and the time after which to send it again.
pub(super) fn feedback_http(error: &FeedbackError) -> (StatusCode, Option<Duration>) {
    match error {
        FeedbackError::InvalidArgument(_) => (StatusCode::BAD_REQUEST, None),
        FeedbackError::Overloaded { retry_after, .. } => (StatusCode::TOO_MANY_REQUESTS, Some(*retry_after)),
        FeedbackError::Unavailable(_) | FeedbackError::Behind => {
            (StatusCode::SERVICE_UNAVAILABLE, Some(Duration::from_secs(1)))
        }
    }
}

fn rejection_status(rejection: &Rejection) -> Status {
    let text = rejection.to_string();
    match rejection {
        Rejection::UnknownModel(_)
        | Rejection::UnknownVersion { .. }
        | Rejection::UnknownNode(_)
        | Rejection::UnknownResource(_)
        | Rejection::UnknownRollout(_) => Status::not_found(text),
        Rejection::LabelTaken { .. } | Rejection::AlreadyFounded(_) | Rejection::RolloutExists { .. } => {
            Status::already_exists(text)
        }
        Rejection::WeightsDoNotSum { .. }
        | Rejection::VersionNamedTwice { .. }
        | Rejection::InvalidRollout { .. }
        | Rejection::WinnerNeeded(_)
        | Rejection::NoSuchArm { .. } => Status::invalid_argument(text),
        Rejection::EpochMismatch { .. }
        | Rejection::RevisionMismatch { .. }
        | Rejection::ResourceChanged { .. } => Status::aborted(text),
        Rejection::LimitReached { .. } => with_no_retry(Code::ResourceExhausted, text),
        _ => Status::failed_precondition(text),
    }
}

pub(super) fn propose_status(error: &ProposeError) -> Status {
    match error {
        ProposeError::Rejected(rejection) => rejection_status(rejection),
        ProposeError::Unavailable(_) => Status::unavailable(error.to_string()),
        ProposeError::TimedOut(_) | ProposeError::Stopped(_) => Status::deadline_exceeded(error.to_string()),
    }
}

pub(super) fn read_status(error: &ReadError) -> Status {
    match error {
        ReadError::Unavailable(_) => Status::unavailable(error.to_string()),
        ReadError::TimedOut(_) => Status::deadline_exceeded(error.to_string()),
    }
}

pub(super) fn artifact_status(error: &ArtifactError) -> Status {
    let text = error.to_string();
    match error {
        ArtifactError::Io { .. } => Status::internal(text),
        ArtifactError::DigestMismatch { .. } | ArtifactError::Damaged { .. } => Status::data_loss(text),
        ArtifactError::DiskFull(_) => Status::resource_exhausted(text),
        ArtifactError::TooLarge { .. } => Status::invalid_argument(text),
        ArtifactError::NotFetched { .. } | ArtifactError::NoMajority { .. } => Status::unavailable(text),
    }
}

#[cfg(test)]
mod tests {
    use starling_engine::error::Overload;
    use strum::VariantArray;

    use super::*;

    #[test]
    fn each_failure_has_its_code_in_both_protocols() {
        let full = overloaded(Overload::QueueFull);
        let cases = [
            (InferError::InvalidArgument("x".into()), Code::InvalidArgument, 400),
            (InferError::RefusedByModel("x".into()), Code::InvalidArgument, 400),
            (InferError::NotFound("x".into()), Code::NotFound, 404),
            (full, Code::ResourceExhausted, 429),
            (InferError::DeadlineExceeded("x".into()), Code::DeadlineExceeded, 504),
            (InferError::Unavailable("x".into()), Code::Unavailable, 503),
            (cut_off(), Code::Unavailable, 503),
            (InferError::ResponseTooLarge("x".into()), Code::OutOfRange, 413),
            (InferError::Cancelled, Code::Cancelled, 499),
            (InferError::Internal("x".into()), Code::Internal, 500),
            (InferError::Unimplemented("x".into()), Code::Unimplemented, 501),
        ];
        for (error, code, http) in cases {
            assert_eq!(infer_status(&error).code(), code, "{error}");
            assert_eq!(infer_http(&error).0.as_u16(), http, "{error}");
        }
    }

    fn cut_off() -> InferError {
        InferError::CutOff { text: "cut off".into(), retry_after: Duration::from_secs(1) }
    }

    #[test]
    fn a_refusal_by_a_partitioned_node_has_a_retry_delay() {
        let status = infer_status(&cut_off());
        assert_eq!(status.metadata().get(PUSHBACK).unwrap().to_str().unwrap(), "1000");
        assert_eq!(infer_http(&cut_off()).1, Some(Duration::from_secs(1)));
    }

    fn overloaded(reason: Overload) -> InferError {
        InferError::Overloaded { reason, text: "full".into(), retry_after: Duration::from_millis(20) }
    }

    #[test]
    fn a_text_that_repeats_a_megabyte_is_cut() {
        let status = infer_status(&InferError::InvalidArgument("é".repeat(1 << 20)));
        assert!(status.message().len() < 2_200, "{}", status.message().len());
        assert!(status.message().ends_with("… (cut; 2097152 bytes)"));
        assert_eq!(bounded("short".into()), "short");
    }

    #[test]
    fn every_refusal_by_an_overloaded_node_has_a_retry_delay() {
        for &reason in Overload::VARIANTS {
            let error = overloaded(reason);
            let status = infer_status(&error);
            assert_eq!(status.code(), Code::ResourceExhausted, "{reason:?}");
            assert_eq!(status.metadata().get(PUSHBACK).unwrap().to_str().unwrap(), "20", "{reason:?}");
            let expected = (StatusCode::TOO_MANY_REQUESTS, Some(Duration::from_millis(20)));
            assert_eq!(infer_http(&error), expected, "{reason:?}");
        }
    }

    #[test]
    fn advice_of_less_than_a_millisecond_is_not_read_as_never() {
        let error = InferError::Overloaded {
            reason: Overload::QueueFull,
            text: "full".into(),
            retry_after: Duration::from_micros(3),
        };
        assert_eq!(infer_status(&error).metadata().get(PUSHBACK).unwrap().to_str().unwrap(), "1");
    }

    #[test]
    fn the_error_of_an_operation_keeps_its_code_message_and_metadata() {
        let full = Rejection::LimitReached { what: "the number of models".into(), limit: 10_000 };
        let message = full.to_string();
        let status = Status::from(OperationError::Propose(full.into()));
        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, message.as_str()));
        assert_eq!(status.metadata().get(PUSHBACK).unwrap().to_str().unwrap(), "-1");

        let from_peer = OperationError::Peer(Status::aborted("changed"));
        assert_eq!(from_peer.to_string(), "changed");
        assert_eq!(Status::from(from_peer).code(), Code::Aborted);
    }

    #[test]
    fn a_rejection_is_no_unavailability() {
        let unknown = ProposeError::Rejected(Rejection::UnknownModel("m".parse().unwrap()));
        assert_eq!(propose_status(&unknown).code(), Code::NotFound);
        let not_ready = ProposeError::Rejected(Rejection::VersionNotReady {
            model: "m".parse().unwrap(),
            label: "v1".parse().unwrap(),
        });
        assert_eq!(propose_status(&not_ready).code(), Code::FailedPrecondition);
        let full = Rejection::LimitReached { what: "the number of models".into(), limit: 10_000 };
        let full = propose_status(&ProposeError::Rejected(full));
        assert_eq!(full.metadata().get(PUSHBACK).unwrap().to_str().unwrap(), "-1");
        assert_eq!(propose_status(&ProposeError::Unavailable("no leader".into())).code(), Code::Unavailable);
    }
}
