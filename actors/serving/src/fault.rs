//! Classifies failed requests by fault. Gates, metrics, displays and retries on the stable version all use this table.

use std::time::{Duration, Instant};

use starling_engine::InferError;
use starling_engine::error::RunFault;
use tonic::Code;

/// The cause of a failed request, from the viewpoint of the version that should have served it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// An error of the version: it failed the request, refused input that its signature allows, or was not
    /// available.
    Version,
    /// The request found no capacity, or it timed out. A single request does not show whose fault that is:
    /// there may be too many requests, the caller may have allowed only ten microseconds, or the version may
    /// be slow. The first two affect all versions equally, so this does not count as an error. Gates hold it
    /// against a version only if the version refuses more requests this way than the stable one.
    Shortage,
    /// The request was invalid for any version.
    Request,
    /// The model's own code has refused the request on purpose, so no other version may answer it.
    Declined,
    /// The caller disconnected before the deadline.
    Caller,
}

impl Fault {
    /// The fault for a request that ended with this error.
    pub fn new(error: &InferError) -> Self {
        match error {
            // A request that the model refuses has passed the check of its signature. So a version that
            // refuses everything is detected, even before it gets traffic.
            InferError::RefusedByModel(_) | InferError::Internal(_) | InferError::Unavailable(_) => {
                Self::Version
            }
            InferError::Overloaded { .. } | InferError::DeadlineExceeded(_) | InferError::CutOff { .. } => {
                Self::Shortage
            }
            InferError::InvalidArgument(_)
            | InferError::NotFound(_)
            | InferError::Unimplemented(_)
            | InferError::ResponseTooLarge(_) => Self::Request,
            InferError::Quoted(fault, _) | InferError::Relayed(fault, ..) => match fault {
                RunFault::WrongInput => Self::Request,
                RunFault::Refused | RunFault::Failed | RunFault::Outage => Self::Version,
                RunFault::Declined(_) => Self::Declined,
            },
            InferError::Cancelled => Self::Caller,
        }
    }

    /// The fault for a request whose caller went away. A client also leaves when its deadline is over, and
    /// its clock may be slightly ahead of this node's.
    pub fn from_disconnect(arrived: Instant, deadline: Option<Instant>, now: Instant) -> Self {
        let since_arrival = |until: Instant| until.saturating_duration_since(arrived);
        let nine_tenths = |all: Duration| all / 10 * 9;
        match deadline {
            Some(deadline) if since_arrival(now) >= nine_tenths(since_arrival(deadline)) => Self::Shortage,
            _ => Self::Caller,
        }
    }

    /// Whether another version might have answered the request.
    pub fn allows_fallback(self) -> bool {
        matches!(self, Self::Version | Self::Shortage)
    }
}

pub(crate) fn grpc_code(error: &InferError) -> Code {
    match error {
        InferError::InvalidArgument(_) | InferError::RefusedByModel(_) => Code::InvalidArgument,
        InferError::Quoted(fault, _) | InferError::Relayed(fault, ..) => match fault {
            RunFault::WrongInput | RunFault::Refused | RunFault::Declined(_) => Code::InvalidArgument,
            RunFault::Failed | RunFault::Outage => Code::Internal,
        },
        InferError::NotFound(_) => Code::NotFound,
        InferError::ResponseTooLarge(_) => Code::OutOfRange,
        InferError::Overloaded { .. } => Code::ResourceExhausted,
        InferError::DeadlineExceeded(_) => Code::DeadlineExceeded,
        InferError::Unavailable(_) | InferError::CutOff { .. } => Code::Unavailable,
        InferError::Cancelled => Code::Cancelled,
        InferError::Internal(_) => Code::Internal,
        InferError::Unimplemented(_) => Code::Unimplemented,
    }
}

/// The status code that is sent to the forwarding peer.
pub(crate) fn peer_code(error: &InferError) -> Code {
    match error {
        // This code is used only between peers. Callers get an invalid argument.
        InferError::RefusedByModel(_) | InferError::Quoted(RunFault::Refused, _) => Code::FailedPrecondition,
        other => grpc_code(other),
    }
}

#[cfg(test)]
mod tests {
    use starling_engine::error::Overload;

    use super::*;

    #[test]
    fn callers_mistakes_and_refusals_under_overload_are_no_errors_of_a_version() {
        let text = String::new;
        let reason = Overload::QueueFull;
        let retry_after = Duration::ZERO;
        let table = [
            (InferError::Internal(text()), Fault::Version),
            (InferError::RefusedByModel(text()), Fault::Version),
            (InferError::Unavailable(text()), Fault::Version),
            (InferError::Overloaded { reason, text: text(), retry_after }, Fault::Shortage),
            (InferError::DeadlineExceeded(text()), Fault::Shortage),
            (InferError::CutOff { text: text(), retry_after }, Fault::Shortage),
            (InferError::InvalidArgument(text()), Fault::Request),
            (InferError::NotFound(text()), Fault::Request),
            (InferError::Unimplemented(text()), Fault::Request),
            (InferError::ResponseTooLarge(text()), Fault::Request),
            (InferError::Cancelled, Fault::Caller),
        ];
        for (error, fault) in table {
            assert_eq!(Fault::new(&error), fault, "{error:?}");
        }
    }

    #[test]
    fn a_disconnect_at_the_deadline_counts_as_a_shortage() {
        let arrived = Instant::now();
        let after = |millis| arrived + Duration::from_millis(millis);
        assert_eq!(Fault::from_disconnect(arrived, Some(after(100)), after(98)), Fault::Shortage);
        assert_eq!(Fault::from_disconnect(arrived, Some(after(100)), after(20)), Fault::Caller);
        assert_eq!(Fault::from_disconnect(arrived, None, after(60_000)), Fault::Caller);
    }
}
