//! Classifies the errors of a job as transient or permanent.

use starling_jobs::allowance_advice;
use starling_jobs::protocol::WorkError::{self, Permanent, Transient};
use starling_rows::RowsError;

use crate::{ScoringError, logged};

/// Lets `?` classify the errors of other crates.
pub(super) struct Failure(pub(super) WorkError);

impl From<RowsError> for Failure {
    fn from(error: RowsError) -> Self {
        // An error of storage or of the model may be transient. An error in rows or columns is not.
        let is_transient = matches!(error, RowsError::Storage { .. } | RowsError::Model(_));
        // `logged` moves any quoted row data from the message to the node's log.
        let mut reason = logged(&error.reason());
        if let RowsError::TooManyBadRows { count, .. } = error {
            reason = format!("{reason}. Nothing was written. {}", allowance_advice(count, "maxErrors:"));
        }
        Self(if is_transient { Transient(reason) } else { Permanent(reason) })
    }
}

impl From<ScoringError> for Failure {
    fn from(error: ScoringError) -> Self {
        Self(Transient(error.to_string()))
    }
}
