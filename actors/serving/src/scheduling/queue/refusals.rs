//! Errors for requests that an overloaded version refuses.

use std::time::Duration;

use starling_engine::InferError;
use starling_engine::error::Overload;

use super::time_limits::DeadlineTooShort;
use crate::scheduling::load_gate::WaitTooLong;

/// Limits for the delay that a refusal recommends before the next attempt.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(1);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);

pub(super) fn full(model: &str, max_requests: usize, retry_after: Duration) -> InferError {
    let text =
        format!("the queue of model '{model}' is full ({max_requests} requests wait); try again later");
    overloaded(Overload::QueueFull, text, retry_after)
}

pub(super) fn waits_too_long(model: &str, too_long: WaitTooLong, retry_after: Duration) -> InferError {
    let WaitTooLong { wait, bound } = too_long;
    let text = format!(
        "the queue of model '{model}' is too long: a request would wait {wait:.1?}, at most {bound:.1?} is allowed; try again later"
    );
    overloaded(Overload::QueueTime, text, retry_after)
}

pub(super) fn not_in_time(model: &str, too_short: DeadlineTooShort) -> InferError {
    let DeadlineTooShort { needed, left } = too_short;
    let text = format!(
        "model '{model}' has no time for the request: it may need {needed:.1?}, {left:.1?} are left; it was not queued"
    );
    overloaded(Overload::Deadline, text, needed.saturating_sub(left))
}

pub(super) fn displaced(model: &str, retry_after: Duration) -> InferError {
    let text = format!(
        "the queue of model '{model}' is full and a more urgent request has displaced this one; try again later"
    );
    overloaded(Overload::Displaced, text, retry_after)
}

fn overloaded(reason: Overload, text: String, retry_after: Duration) -> InferError {
    let retry_after = retry_after.clamp(RETRY_AFTER_MIN, RETRY_AFTER_MAX);
    InferError::Overloaded { reason, text, retry_after }
}
