//! The reasons why a model is not loaded, and why a prediction fails over gRPC, REST or forwarding.
//! A quotation from a model or a library may contain request data, so it is kept separately.

use std::time::Duration;

use starling_proto::peer::RawReply;
use starling_reason::Reason;
use strum::{IntoStaticStr, VariantArray};

use crate::golden::GoldenError;

/// Limit for the text of an error. Errors repeat input from the client, and a name of a megabyte does not fit
/// into a gRPC trailer.
const TEXT_BYTES_MAX: usize = 2_048;

/// Truncates a text that is too long for an error.
pub fn bounded(mut text: String) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text;
    }
    let length = text.len();
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text.push_str(&format!("… (cut; {length} bytes)"));
    text
}

/// A refusal or failure. The text says what was expected, and never repeats a value of the request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum InferError {
    /// The request is invalid, so repeating it is useless.
    #[error("{0}")]
    InvalidArgument(String),
    /// The request fits the signature, but the model itself refuses it. The caller sees an invalid argument.
    /// In a rollout it counts against the version, because the version it replaces may accept the request.
    #[error("{0}")]
    RefusedByModel(String),
    /// The model or version does not exist.
    #[error("{0}")]
    NotFound(String),
    /// This node has more work than it can do in time. The request was not run.
    #[error("{text}")]
    Overloaded {
        /// The limit that the request would have exceeded.
        reason: Overload,
        /// Names the model and the limit.
        text: String,
        /// Time after which a retry makes sense.
        retry_after: Duration,
    },
    /// The response can never fit into the node's memory for responses. The text advises a number of rows.
    #[error("{0}")]
    ResponseTooLarge(String),
    /// The request timed out before its run started.
    #[error("{0}")]
    DeadlineExceeded(String),
    /// No node has the version at the moment, or the node that had it went away.
    #[error("{0}")]
    Unavailable(String),
    /// This node is partitioned from the cluster, so its traffic split may be outdated, and the model's fence
    /// (atomic traffic switch) forbids it to respond. Another node may respond.
    #[error("{text}")]
    CutOff {
        /// Names the model and the time since when the node is partitioned.
        text: String,
        /// Time after which a retry on this node makes sense.
        retry_after: Duration,
    },
    /// The caller went away.
    #[error("the request was cancelled")]
    Cancelled,
    /// The run itself failed.
    #[error("{0}")]
    Internal(String),
    /// This part of the protocol is not supported. The text gives the reason.
    #[error("{0}")]
    Unimplemented(String),
    /// A run has failed with a quotation. Only [`InferError::into_quoting`] and
    /// [`InferError::reason`] show the quotation. [`RunFault::Declined`] always uses this variant.
    #[error("{}", .1)]
    Quoted(RunFault, Box<Reason>),
    /// A remote service has refused a forwarded request. The caller gets the service's reply instead of the reason.
    #[error("{}", .1)]
    Relayed(RunFault, Box<Reason>, Box<RawReply>),
}

/// The reason why a model cannot be served. `Display` includes quotations, for the user who pushes or runs it.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The files or the settings are wrong.
    #[error("{0}")]
    Invalid(String),
    /// The model's own code has failed.
    #[error("{}", .0.with_quotation())]
    Code(Reason),
    #[error(transparent)]
    Golden(#[from] GoldenError),
}

impl From<String> for LoadError {
    fn from(description: String) -> Self {
        Self::Invalid(description)
    }
}

/// The ways in which a run can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunFault {
    /// Like [`InferError::InvalidArgument`].
    WrongInput,
    /// Like [`InferError::RefusedByModel`].
    Refused,
    /// Like [`InferError::Internal`].
    Failed,
    /// The version's remote service is down. This counts as an error of the version. The request is not at fault, so a
    /// Kafka job retries it. This fault always uses the variant [`InferError::Quoted`].
    Outage,
    /// The model's own code has refused the request on purpose. That is no error of the model.
    Declined(DeclinedStatus),
}

/// The HTTP statuses with which a model may decline a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeclinedStatus {
    BadRequest = 400,
    Unprocessable = 422,
}

impl DeclinedStatus {
    pub fn new(status: u64) -> Option<Self> {
        [Self::BadRequest, Self::Unprocessable].into_iter().find(|known| *known as u64 == status)
    }
}

impl RunFault {
    pub fn because(self, reason: Reason) -> InferError {
        if reason.has_quotation() || reason.traceback().is_some() {
            InferError::Quoted(self, Box::new(reason))
        } else {
            self.with_text(reason.to_string())
        }
    }

    fn with_text(self, text: String) -> InferError {
        match self {
            Self::WrongInput => InferError::InvalidArgument(text),
            Self::Refused => InferError::RefusedByModel(text),
            Self::Failed => InferError::Internal(text),
            Self::Declined(_) | Self::Outage => InferError::Quoted(self, Box::new(text.into())),
        }
    }
}

impl InferError {
    /// The text of the error, with its quotation if it has one.
    pub fn reason(&self) -> Reason {
        match self {
            Self::Quoted(_, reason) | Self::Relayed(_, reason, _) => (**reason).clone(),
            other => other.to_string().into(),
        }
    }

    /// Makes the quotation part of the text. Use it only if the run held a single caller's rows, because the
    /// quotation could otherwise leak another caller's data.
    pub fn into_quoting(self) -> Self {
        match self {
            Self::Quoted(fault, reason) => fault.with_text(reason.with_quotation().to_owned()),
            other => other,
        }
    }

    /// The way in which a run has failed, if the error has kept that.
    pub fn run_fault(&self) -> Option<RunFault> {
        if let Self::Quoted(fault, _) | Self::Relayed(fault, ..) = self { Some(*fault) } else { None }
    }

    /// Adds the reply of a remote service to the error of a run.
    pub fn with_reply(self, reply: Box<RawReply>) -> Self {
        Self::Relayed(self.run_fault().unwrap_or(RunFault::Failed), Box::new(self.reason()), reply)
    }

    /// Drops the quotation and the reply.
    pub fn into_description_only(self) -> Self {
        match self {
            Self::Quoted(fault, reason) | Self::Relayed(fault, reason, _) => {
                fault.with_text(reason.to_string())
            }
            other => other,
        }
    }
}

/// The limit that made an overloaded node refuse a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Overload {
    /// The maximum number of requests already waits.
    QueueFull,
    /// The request would have to wait too long.
    QueueTime,
    /// The request could not be answered by its deadline, or begin within its timeout.
    Deadline,
    /// A more urgent request has displaced this one from the queue.
    Displaced,
    /// The requests inside this node already take the maximum number of bytes.
    Memory,
}

impl Overload {
    /// Name in metrics and in messages between peers.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overloads_keep_their_names_and_order() {
        let names = "queue_full queue_time deadline displaced memory";
        assert_eq!(Vec::from_iter(Overload::VARIANTS.iter().map(|it| it.as_str())).join(" "), names);
    }
}
