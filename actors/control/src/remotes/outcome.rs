//! Decides whose fault a failed call of a service is. Pure.

use std::time::Duration;

use starling_engine::error::{DeclinedStatus, bounded};
use starling_engine::run_error::RunError;
use starling_reason::Reason;
use tonic::Code;

use crate::http::{ErrorKind, StatusCode};

pub(super) const DEFAULT_RETRY_AFTER: Duration = Duration::from_secs(1);
/// MLflow says this with 400 for any exception of its model.
const MODEL_HAS_RAISED: &str = "Encountered an unexpected error while evaluating the model";
/// Triton says this with a status that also has other meanings.
const QUEUE_IS_FULL: &str = "Exceeds maximum queue size";

/// Only a declined request gets the service's own words. A 401 or a 404 is not the caller's mistake: as one, it would hide
/// an expired secret from the error rate.
pub(super) fn of_failure(failure: &ErrorKind) -> RunError {
    let ErrorKind::Rejected(rejection) = failure else { return RunError::Failed(described(failure).into()) };
    match DeclinedStatus::of(rejection.status.as_u16().into()) {
        _ if rejection.status == StatusCode::TOO_MANY_REQUESTS
            || rejection.message.ends_with(QUEUE_IS_FULL) =>
        {
            RunError::Overloaded(rejection.retry_after.unwrap_or(DEFAULT_RETRY_AFTER))
        }
        // MLflow's traceback has the paths of its server.
        Some(status)
            if rejection.body.contains("\"stack_trace\"")
                && !rejection.message.starts_with(MODEL_HAS_RAISED) =>
        {
            declined(status, rejection.message.clone())
        }
        Some(status) if !rejection.message.starts_with(MODEL_HAS_RAISED) => {
            declined(status, rejection.body.clone())
        }
        _ => RunError::Failed(described(failure).into()),
    }
}

/// The same for a status of gRPC.
pub(super) fn of_status(code: Code, message: String) -> RunError {
    match code {
        _ if message.ends_with(QUEUE_IS_FULL) => RunError::Overloaded(DEFAULT_RETRY_AFTER),
        Code::ResourceExhausted => RunError::Overloaded(DEFAULT_RETRY_AFTER),
        Code::InvalidArgument => declined(DeclinedStatus::BadRequest, message),
        _ => RunError::Failed(format!("the service has answered with the status {code:?}").into()),
    }
}

fn declined(status: DeclinedStatus, words: String) -> RunError {
    RunError::Declined(status, Reason::quoting("the service has declined the request", bounded(words)))
}

pub(super) fn wrong_answer(problem: String) -> RunError {
    RunError::Failed(format!("the service's answer is wrong: {problem}").into())
}

/// Has neither the service's address nor its words.
pub(super) fn described(failure: &ErrorKind) -> String {
    match failure {
        ErrorKind::Rejected(rejection) if rejection.status.is_redirection() => {
            format!("the service has answered with {}, and redirects are not followed", rejection.status)
        }
        ErrorKind::Rejected(rejection) => format!("the service has answered with {}", rejection.status),
        other => format!("the call of the service has failed: {other}"),
    }
}
