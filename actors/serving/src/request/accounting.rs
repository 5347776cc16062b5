//! Keeps the books for a request or a stream's message: its counts, the recent decisions, the recent fields and the
//! inference log.

use std::time::Duration;

use starling_engine::InferError;
use starling_proto::inference::ModelInferRequest;
use tonic::Code;

use super::recent_decisions::PendingRecord;
use super::serve::InferenceInner;
use crate::context::RequestContext;
use crate::fault::grpc_code;
use crate::inference_log::PendingLogEntry;
use crate::parameters::COUNT_WITH;
use crate::parameters::text_parameter;
use crate::request_schema::recent_fields::SentFields;
use crate::routing::router::Routed;
use crate::traffic::LookupOutcome;
use crate::traffic::request_counts::CountGuard;
use crate::versions::node_response::NodeResponse;

/// Whether a stream sends a message again after an error with this code. Otherwise it becomes a dead letter.
pub fn is_retried(code: Code) -> bool {
    use Code::{FailedPrecondition, Internal, InvalidArgument, OutOfRange, Unimplemented, Unknown};
    !matches!(code, InvalidArgument | FailedPrecondition | OutOfRange | Internal | Unknown | Unimplemented)
}

/// A request that has been received and has not run yet.
pub(super) struct Arrived<'a> {
    pub context: &'a RequestContext<'a>,
    pub routed: &'a Routed,
    /// Differs from `routed` if the request counts for another version than it has drawn.
    pub counted: &'a Routed,
    pub lookups: LookupOutcome,
    pub sent: &'a SentFields,
}

/// A routed request that has not ended yet. If it is dropped, the request counts as cancelled.
pub(super) struct Account<'a> {
    pub count: CountGuard<'a>,
    record: Option<PendingRecord<'a>>,
    capture: Option<Box<PendingLogEntry<'a>>>,
    arrived: Arrived<'a>,
    is_directed: bool,
    is_of_stream: bool,
}

impl InferenceInner {
    /// `request` needs its contents only if it is in the sample of the inference log.
    pub(super) fn begin_account<'a>(
        &'a self,
        request: &ModelInferRequest,
        arrived: Arrived<'a>,
    ) -> Account<'a> {
        let Arrived { context, routed, counted, lookups, .. } = arrived;
        let (counts, group) =
            (&self.reports.traffic.requests, text_parameter(&request.parameters, COUNT_WITH));
        let count = CountGuard::new(&self.metrics, counts, counted, context.arrived, context.deadline);
        Account {
            count: count.after_lookups(lookups).hold_with(group),
            record: self.recent_decisions.begin(request, context, routed),
            capture: self.capturing.begin(request, context, routed),
            arrived,
            is_directed: !request.model_version.is_empty() || routed.decision.rule.is_some(),
            is_of_stream: group.is_some(),
        }
    }
}

impl Account<'_> {
    /// An error means that the caller must not get the answer, because it could not be logged.
    pub(super) async fn finish(
        self,
        latency: Duration,
        answer: Result<&NodeResponse, &InferError>,
    ) -> Result<(), InferError> {
        let Self { mut count, record, capture, arrived, is_directed, is_of_stream } = self;
        // The next attempt takes the place of this one.
        let comes_again = |error: &InferError| is_of_stream && is_retried(grpc_code(error));
        if answer.is_err_and(comes_again) {
            count.discard();
            record.into_iter().for_each(PendingRecord::discard);
            capture.into_iter().for_each(|capture| capture.discard());
            return Ok(());
        }
        count.end(latency, answer.err());
        let logged = PendingLogEntry::end(capture, latency, answer).await;
        if logged.as_ref().is_err_and(comes_again) {
            count.discard();
        }
        let answer = logged.as_ref().and(answer);
        PendingRecord::finish(record, latency, answer.map(|it| (it.by, it.retried_on.as_ref())));
        if answer.is_ok() {
            let model = &arrived.routed.model;
            model.recent_fields.count(&model.schema, arrived.sent, is_directed, arrived.context.arrived);
        }
        logged
    }
}
