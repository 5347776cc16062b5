//! Transfers errors between peers, so that a caller gets the answering node's error unchanged.

use std::time::Duration;

use starling_engine::InferError;
use starling_engine::error::{DeclinedStatus, Overload, RunFault, bounded};
use starling_proto::peer::ForwardRefusal;
use starling_reason::Reason;
use starling_timing::as_millis as millis;
use strum::VariantArray;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use crate::fault::peer_code;

/// Metadata key that marks a response of the peer's inference, as opposed to an error of the transport.
const ANSWERED_KEY: &str = "x-starling-answered";
/// Holds the HTTP status with which the model's own code rejected the request.
const DECLINED_KEY: &str = "x-starling-declined";
/// Set if the external service that runs the version is down.
const OUTAGE_KEY: &str = "x-starling-outage";
const TRACEBACK_KEY: &str = "x-starling-traceback-bin";
const OVERLOAD_KEY: &str = "x-starling-overload";
const RETRY_AFTER_MILLIS_KEY: &str = "x-starling-retry-after-ms";

/// Converts an error for a gRPC call.
pub fn to_status(error: &InferError) -> Status {
    let ForwardRefusal { text, description, declined_status, traceback, is_outage, .. } = to_refusal(error);
    let mut metadata = MetadataMap::new();
    if declined_status > 0 {
        metadata.insert(DECLINED_KEY, MetadataValue::from(declined_status));
    }
    if is_outage {
        metadata.insert(OUTAGE_KEY, MetadataValue::from(1));
    }
    if !traceback.is_empty() {
        metadata.insert_bin(TRACEBACK_KEY, MetadataValue::from_bytes(traceback.as_bytes()));
    }
    metadata.insert(ANSWERED_KEY, MetadataValue::from_static("1"));
    if let InferError::Overloaded { reason, retry_after, .. } = error {
        metadata.insert(OVERLOAD_KEY, MetadataValue::from_static(reason.as_str()));
        metadata.insert(RETRY_AFTER_MILLIS_KEY, MetadataValue::from(millis(*retry_after)));
    }
    Status::with_details_and_metadata(peer_code(error), text, description.into(), metadata)
}

/// Converts an error for a direct connection, which forwards requests without gRPC. Only the peer sends errors, so
/// no `ANSWERED_KEY` is needed. If `text` quotes the model's own message, `description` is the error without the quote.
pub fn to_refusal(error: &InferError) -> ForwardRefusal {
    let (overload, retry_after_ms) = match error {
        InferError::Overloaded { reason, retry_after, .. } => (reason.as_str(), millis(*retry_after)),
        _ => ("", 0),
    };
    let reason = error.reason().map(bounded).with_short_traceback();
    ForwardRefusal {
        code: peer_code(error).into(),
        text: reason.with_quotation().to_owned(),
        description: if reason.has_quotation() { reason.to_string() } else { String::new() },
        traceback: reason.traceback().unwrap_or_default().to_owned(),
        overload: overload.to_owned(),
        retry_after_ms,
        declined_status: if let Some(RunFault::Declined(status)) = error.run_fault() {
            status as u32
        } else {
            0
        },
        is_outage: error.run_fault() == Some(RunFault::Outage),
        reply: if let InferError::Relayed(.., reply) = error { Some(reply.clone()) } else { None },
    }
}

/// Reads the error of a gRPC call. Every error of the transport becomes [`InferError::Unavailable`]: a
/// prediction has no side effects, so it can be repeated on another node.
pub fn from_status(status: &Status) -> InferError {
    if status.metadata().get(ANSWERED_KEY).is_none() {
        return InferError::Unavailable(status.message().to_owned());
    }
    let overload_name = status.metadata().get(OVERLOAD_KEY).and_then(|value| value.to_str().ok());
    let traceback = status.metadata().get_bin(TRACEBACK_KEY).and_then(|value| value.to_bytes().ok());
    from_refusal(ForwardRefusal {
        traceback: String::from_utf8_lossy(&traceback.unwrap_or_default()).into_owned(),
        code: status.code().into(),
        text: status.message().to_owned(),
        description: String::from_utf8_lossy(status.details()).into_owned(),
        overload: overload_name.unwrap_or_default().to_owned(),
        retry_after_ms: number(status, RETRY_AFTER_MILLIS_KEY),
        declined_status: number(status, DECLINED_KEY).try_into().unwrap_or_default(),
        is_outage: number(status, OUTAGE_KEY) > 0,
        reply: None,
    })
}

/// Reads the error of a direct connection.
pub fn from_refusal(refusal: ForwardRefusal) -> InferError {
    let ForwardRefusal {
        code,
        text,
        description,
        overload: overload_name,
        retry_after_ms,
        declined_status,
        traceback,
        is_outage,
        reply,
    } = refusal;

    let run_error = |fault: RunFault, text: String| {
        let reason = if description.is_empty() { text.into() } else { Reason::quoting(&description, text) };
        fault.because(reason.with_traceback(&traceback))
    };
    let error = match Code::from_i32(code) {
        Code::InvalidArgument => run_error(
            DeclinedStatus::new(declined_status.into()).map_or(RunFault::WrongInput, RunFault::Declined),
            text,
        ),
        Code::FailedPrecondition => run_error(RunFault::Refused, text),
        Code::NotFound => InferError::NotFound(text),
        Code::ResourceExhausted => InferError::Overloaded {
            reason: overload(&overload_name),
            text,
            retry_after: Duration::from_millis(retry_after_ms),
        },
        Code::DeadlineExceeded => InferError::DeadlineExceeded(text),
        Code::Unavailable => InferError::Unavailable(text),
        Code::OutOfRange => InferError::ResponseTooLarge(text),
        Code::Cancelled => InferError::Cancelled,
        Code::Unimplemented => InferError::Unimplemented(text),
        _ => run_error(if is_outage { RunFault::Outage } else { RunFault::Failed }, text),
    };

    match reply {
        Some(reply) => error.with_reply(reply),
        None => error,
    }
}

/// A newer peer may send reasons that this node does not know. They count as a full queue.
fn overload(overload_name: &str) -> Overload {
    let known = Overload::VARIANTS.iter().find(|reason| reason.as_str() == overload_name);
    known.copied().unwrap_or(Overload::QueueFull)
}

fn number(status: &Status, key: &str) -> u64 {
    let text = status.metadata().get(key).and_then(|value| value.to_str().ok());
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_arrives_as_it_was_sent() {
        let refusals = [
            InferError::InvalidArgument("input 'x' has rank 3".into()),
            InferError::RefusedByModel("an index is out of bounds".into()),
            InferError::NotFound("no such model".into()),
            InferError::Overloaded {
                reason: Overload::QueueTime,
                text: "the queue of model 'digits' is too long".into(),
                retry_after: Duration::from_millis(250),
            },
            InferError::DeadlineExceeded("model 'digits' was too slow".into()),
            InferError::Unavailable("not here".into()),
            InferError::Cancelled,
            InferError::ResponseTooLarge("send at most 10 rows".into()),
            InferError::Internal("the run failed".into()),
            InferError::Unimplemented("shared memory".into()),
            RunFault::WrongInput.because(Reason::quoting("it has no rows", "it has no rows: 'größe'")),
            RunFault::Refused.because(Reason::quoting("KeyError", "KeyError: 'flu'")),
            RunFault::Declined(DeclinedStatus::Unprocessable)
                .because(Reason::quoting("Underage", "too young")),
            RunFault::Outage.because("no connection".into()),
            RunFault::Failed.because(Reason::quoting("OSError", "OSError: no such file")),
        ];
        for refusal in refusals {
            let arrived = from_status(&to_status(&refusal));
            assert_eq!(format!("{arrived:?}"), format!("{refusal:?}"));
            let arrived = from_refusal(to_refusal(&refusal));
            assert_eq!(format!("{arrived:?}"), format!("{refusal:?}"));
        }
    }

    #[test]
    fn a_transport_error_may_be_retried_elsewhere() {
        for status in [Status::unknown("transport error"), Status::cancelled("h2 reset")] {
            assert!(matches!(from_status(&status), InferError::Unavailable(_)));
        }
    }
}
