//! The fourth stage: adds a request or a row to the counts, the recent decisions, the recent fields, the served lists
//! and the inference log. A served list is the items that a ranking model returned.

use std::time::Duration;

use starling_engine::InferError;
use starling_engine::error::RunFault;
use starling_proto::inference::ModelInferRequest;
use tonic::Code;

use super::prepare::RequestFacts;
use super::recent_decisions::PendingRecord;
use super::serve::InferenceInner;
use super::wrong_input::input_in_refusal;
use crate::context::RequestContext;
use crate::fault::{Fault, grpc_code};
use crate::inference_log::PendingLogEntry;
use crate::input_health::{Failure, InputHealth};
use crate::lookups::LookupRecord;
use crate::routing::router::Routed;
use crate::served_lists::ServedLists;
use crate::traffic::request_counts::CountGuard;
use crate::versions::node_response::NodeResponse;

/// Whether a stream sends a message again after an error with this code. Otherwise it becomes a dead letter.
pub fn is_retried(code: Code) -> bool {
    use Code::{FailedPrecondition, Internal, InvalidArgument, OutOfRange, Unimplemented, Unknown};
    !matches!(code, InvalidArgument | FailedPrecondition | OutOfRange | Internal | Unknown | Unimplemented)
}

/// For a stream's request (in a `transaction`), turns the outage of a remote service into `Unavailable`, which the
/// stream retries. Converting it earlier would make a peer repeat the call.
pub(super) fn for_caller(error: InferError, context: &RequestContext<'_>) -> InferError {
    let waits = context.transaction.is_some() && error.run_fault() == Some(RunFault::Outage);
    if waits { InferError::Unavailable(error.to_string()) } else { error }
}

/// A routed request that has not ended yet. If it is dropped, the request counts as cancelled.
pub(super) struct OpenRecord<'a> {
    pub count: CountGuard<'a>,
    decision: Option<PendingRecord<'a>>,
    log_entry: Option<Box<PendingLogEntry<'a>>>,
    lists: &'a ServedLists,
    input_health: &'a InputHealth,
    facts: RequestFacts<'a>,
    /// Whether the request named its version or a rule chose it.
    is_directed: bool,
}

impl InferenceInner {
    /// Must be called before the run consumes the request. The request needs its contents only if it is sampled
    /// for the inference log.
    pub(super) fn open_record<'a>(
        &'a self,
        request: &ModelInferRequest,
        facts: RequestFacts<'a>,
        lookups: LookupRecord,
    ) -> OpenRecord<'a> {
        let RequestFacts { context, routed, run, .. } = facts;
        let counts = &self.reports.traffic.requests;
        let mut count =
            CountGuard::new(&self.metrics, counts, facts.counted_version(), run.arrived, run.deadline);
        if context.is_trial {
            count.discard();
        }
        OpenRecord {
            count: count.after_lookups(lookups.outcome).hold_with(context.transaction.as_deref()),
            decision: self.recent_decisions.begin(request, context, routed, run.arrived, &lookups.defaults),
            log_entry: self
                .inference_logger
                .begin(request, context, routed, run.arrived, lookups.defaults)
                .map(|mut entry| {
                    entry.renamed_inputs.clone_from(&facts.prepared.input_sources);
                    entry
                }),
            lists: &self.served_lists,
            input_health: &self.input_health,
            facts,
            is_directed: !request.model_version.is_empty() || routed.decision.rule.is_some(),
        }
    }
}

impl OpenRecord<'_> {
    /// An error means that the caller must not get the response, because it could not be logged.
    pub(super) async fn record(
        self,
        latency: Duration,
        answer: Result<&NodeResponse, &InferError>,
    ) -> Result<(), InferError> {
        let Self { mut count, decision, log_entry, lists, input_health, facts, is_directed } = self;
        // A request that its stream will send again is not recorded, because the next attempt will be.
        let will_be_retried =
            |error: &InferError| facts.context.transaction.is_some() && is_retried(grpc_code(error));
        if answer.is_err_and(will_be_retried) {
            count.discard();
            decision.into_iter().for_each(PendingRecord::discard);
            log_entry.into_iter().for_each(|entry| entry.discard());
            return Ok(());
        }

        count.end(latency, answer.err());
        let RequestFacts { context, routed: Routed { model, .. }, .. } = facts;
        match answer {
            // A stream counts its refusals itself, as dead letters.
            Err(error) if Fault::new(error) == Fault::Request && context.transaction.is_none() => {
                let refusal = error.to_string();
                input_health.count(
                    model,
                    context,
                    Failure::Refused(input_in_refusal(&model.schema, &refusal)),
                );
            }
            // A model's own validation names the input. Other declined requests are its decision, and no bad data.
            Err(error) if Fault::new(error) == Fault::Declined && context.transaction.is_none() => {
                let reason = error.reason();
                if let Some(input) = input_in_refusal(&model.schema, reason.with_quotation()) {
                    input_health.count(model, context, Failure::Refused(Some(input)));
                }
            }
            Ok(_) if count.has_non_finite_score() => {
                let label = facts.counted_version().version.version.label.as_str();
                input_health.count(model, context, Failure::NonFinite(label));
            }
            _ => {}
        }

        let logged = PendingLogEntry::end(log_entry, latency, answer).await;
        if logged.as_ref().is_err_and(will_be_retried) {
            count.discard();
        }
        let answer = logged.as_ref().and(answer);
        PendingRecord::finish(decision, latency, answer.map(|it| (it.serving_node, it.retried_on.as_ref())));

        if let Ok(answer) = answer {
            if let Some(list) = &answer.list {
                lists.remember(facts.routed.decision, list, starling_timing::unix_micros());
            }
            if !context.is_trial {
                model.recent_fields.count(
                    &model.schema,
                    &facts.prepared.sent,
                    is_directed,
                    facts.run.arrived,
                );
            }
        }

        logged
    }
}
