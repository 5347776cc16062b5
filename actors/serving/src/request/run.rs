//! The third stage: runs the model, on this node if the version is loaded here and has capacity. The stable
//! version may serve as a fallback.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::Principal;
use starling_domain::decision::Decision;
use starling_engine::InferError;
use starling_proto::inference::ModelInferRequest;

use super::prepare::RequestFacts;
use super::serve::InferenceInner;
use crate::context::RunContext;
use crate::fault::Fault;
use crate::routing::router::Routed;
use crate::routing::routing_table::RoutedVersion;
use crate::timed_response::TimedResponse;
use crate::traffic::request_counts::CountGuard;
use crate::versions::node_response::NodeResponse;
use crate::versions::request_timer::RequestTimer;
use crate::versions::served_version::ServeError;

/// Longest wait for a ready version that no live node can serve, because its node has just died or this one
/// has just started. A version that is loaded on demand is waited for as long as loading may take.
const HOLDER_WAIT_MAX: Duration = Duration::from_secs(5);

/// One try to get a response from a version.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub version: &'a RoutedVersion,
    pub decision: &'a Decision,
    pub principal: &'a Principal,
    pub run: &'a RunContext<'a>,
    /// Longest wait for a node that has the version.
    pub timeout: Duration,
}

impl<'a> Attempt<'a> {
    fn new(facts: RequestFacts<'a>, timeout: Duration) -> Self {
        let Routed { version, decision, .. } = facts.counted_version();
        Self { version, decision, principal: &facts.context.principal, run: facts.run, timeout }
    }
}

impl InferenceInner {
    /// If a version other than the stable one fails through no fault of the caller, the stable one answers instead,
    /// provided that the rollout allows it and there is time. The failure is counted all the same.
    ///
    /// A request that a candidate refuses as wrong is its error too, if the stable version serves it.
    pub(super) async fn run(
        &self,
        request: Box<ModelInferRequest>,
        facts: RequestFacts<'_>,
        count: &mut CountGuard<'_>,
    ) -> Result<NodeResponse, InferError> {
        let routed = facts.counted_version();
        // The tensors are shared, not copied.
        let for_failures = routed.retry_version();
        let for_refusals = routed.version_for_refusals();
        let fallback = for_failures.or(for_refusals).map(|stable| (stable, request.clone()));

        // If another version can answer, there is no wait for a node that has this one.
        let attempt =
            Attempt::new(facts, if for_failures.is_some() { Duration::ZERO } else { HOLDER_WAIT_MAX });
        let error = match facts.prepared.missing_input_error() {
            Some(error) => error.clone(),
            None => match self.run_or_forward(request, &attempt).await {
                Ok(response) => return self.finish_response(response, facts),
                Err(error) => error,
            },
        };

        let latency = facts.run.arrived.elapsed();
        self.error_texts.record(routed, facts.run.request_id, &error);
        let fault = Fault::new(&error);
        let is_too_large = matches!(error, InferError::ResponseTooLarge(_));
        let is_refusal = fault == Fault::Request && for_refusals.is_some() && !is_too_large;
        let has_time = facts.run.deadline.is_none_or(|deadline| deadline > Instant::now());
        let retries = has_time && (is_refusal || (fault.allows_fallback() && for_failures.is_some()));
        if !(retries && is_refusal) {
            count.end(latency, Some(&error));
        }
        let (Some((stable, request)), true) = (fallback, retries) else { return Err(error) };

        self.metrics.retried_on_stable(&routed.version);
        tracing::debug!(%error, decision = %routed.decision, "retried on the stable version");
        let attempt = Attempt { version: stable, timeout: HOLDER_WAIT_MAX, ..attempt };
        let response = Box::pin(self.run_or_forward(request, &attempt)).await;
        // Only the first call counts, so this one decides only about a refusal.
        let counted = if response.is_ok() { InferError::RefusedByModel(String::new()) } else { error };
        count.end(latency, Some(&counted));
        self.finish_response(NodeResponse { retried_on: Some(Arc::clone(stable)), ..response? }, facts)
    }

    /// Runs several rows of a stream together. If that fails, the caller passes each row to [`Self::run`], which may
    /// wait for a node and retry.
    pub(super) async fn run_shared(
        &self,
        request: Box<ModelInferRequest>,
        facts: RequestFacts<'_>,
    ) -> Result<NodeResponse, InferError> {
        let response = self.run_or_forward(request, &Attempt::new(facts, Duration::ZERO)).await?;
        self.finish_response(response, facts)
    }

    /// Notes in the response if the stable version answered during a feature store outage, and ranks the items. This
    /// happens before the outcome is recorded, so a failure to rank counts as an error.
    fn finish_response(
        &self,
        mut response: NodeResponse,
        facts: RequestFacts<'_>,
    ) -> Result<NodeResponse, InferError> {
        let RequestFacts { routed, prepared, .. } = facts;
        if let Some(stand_in) = prepared.stand_in() {
            self.metrics.retried_on_stable(&routed.version);
            response.retried_on = Some(Arc::clone(&stand_in.version));
        }

        // Only now is the size of strings and of outputs with an unknown width known.
        let version = response.retried_on.as_ref().unwrap_or(&routed.version);
        if let Err(error) = self.response_budget.check_response(&response.response, prepared.encoding)
            && version.version.signature.batchable
            && !routed.model.schema.is_remote(&version.version)
        {
            return Err(error);
        }

        if let Some(candidates) = &prepared.candidates {
            response.list = candidates.choose(version, &response.response)?.map(Arc::new);
        }
        Ok(response)
    }

    /// Runs the request on this node or on a peer. A draining node tries its peers first.
    pub(super) async fn run_or_forward(
        &self,
        mut request: Box<ModelInferRequest>,
        attempt: &Attempt<'_>,
    ) -> Result<NodeResponse, InferError> {
        let version = attempt.version;
        // Reduce the request to the version's inputs first, so that a peer need not know the model's other fields.
        version.schema.fit(&mut request, &version.version)?;
        self.usage.record(version);
        if !self.routing.is_draining(self.this_node)
            && let Some(loaded) = self.local.get(version.id)
            && loaded.is_healthy()
        {
            return match loaded.infer_timed(*request, attempt.run).await {
                Ok((response, account)) => Ok(self.local_response(response, account, attempt.run)),
                // The version was given up or unloaded while the request waited.
                Err(ServeError { error: error @ InferError::Unavailable(_), overflow: Some(overflow) }) => {
                    let request = Box::new(loaded.restore(&overflow));
                    Box::pin(self.serve_on_peers(request, attempt, Some(error))).await
                }
                Err(refused) => Box::pin(self.serve_on_free_replica(refused, &loaded, attempt)).await,
            };
        }
        // Boxed, because every request holds space for the largest of its futures.
        Box::pin(self.serve_on_peers(request, attempt, None)).await
    }

    pub(super) fn local_response(
        &self,
        response: TimedResponse,
        account: RequestTimer,
        run: &RunContext<'_>,
    ) -> NodeResponse {
        if let Some(span) = run.span() {
            span.add_run(&response);
        }
        NodeResponse {
            account: Some(account),
            reply: response.reply,
            ..NodeResponse::new(response.response, response.notes, self.this_node)
        }
    }
}
