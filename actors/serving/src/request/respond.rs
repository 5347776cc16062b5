//! The last stage: postprocessing, after the model has run.

use std::time::Duration;

use starling_engine::InferError;
use starling_proto::inference::ModelInferResponse;
use starling_proto::peer::RawReply;

use super::decision_parameters::DecisionParameters;
use super::model_config::is_batched;
use super::prepare::Prepared;
use super::ranking;
use super::serve::{InferenceInner, Prediction};
use crate::context::{RequestContext, RunFacts};
use crate::explanations::{self, PendingExplanation};
use crate::lookups::FilledRequest;
use crate::mlserver;
use crate::routing::router::Routed;
use crate::routing::routing_table::RoutedVersion;
use crate::shadowing::PendingCopies;
use crate::versions::node_response::NodeResponse;

impl InferenceInner {
    pub(super) async fn respond(
        &self,
        answer: Result<NodeResponse, InferError>,
        latency: Duration,
        context: &RequestContext<'_>,
        routed: Routed,
        prepared: Prepared,
    ) -> Result<Prediction, InferError> {
        let Prepared {
            logged_id,
            sent: _,
            facts,
            has_listed_outputs: _,
            classification,
            lookups,
            // The response already has the ranked order.
            candidates: _,
            pass_through,
            explanation,
            mut copies,
            paired_run,
            is_for_mlserver,
            shows_imported_number,
            input_sources: _,
            encoding: _,
            memory,
        } = prepared;

        // `list` is the order of the rows if the model ranks them, and `account` is the request's timer.
        let NodeResponse { mut response, notes: _, mut reply, list, serving_node, account, retried_on } =
            answer
                .map_err(|error| self.log_error(error, context, &routed, &logged_id, lookups.as_deref()))?;
        let version = retried_on.as_ref().unwrap_or(&routed.version);
        self.count_mismatches(&routed, &facts, reply.as_deref(), &mut copies);

        // Like the inference log, the shadows get all rows as the model gave them.
        let copies =
            copies.map(|copies| copies.record_response(&response, version, routed.decision, latency));
        if let (Some(run), None) = (paired_run, &retried_on) {
            self.spawn_paired_run(run, response.clone());
        }
        classification.apply(is_batched(&version.version), &mut response)?;
        pass_through.add_to(&version.version.signature.outputs, &mut response);

        match explanation {
            Some(pending) if serving_node == self.this_node => {
                // Boxed, because every request holds space for the largest of its futures.
                Box::pin(self.add_explanation(*pending, context, &routed, version, &mut response)).await?;
            }
            Some(_) => explanations::note_if_missing(&mut response),
            None => {}
        }

        if let Some(list) = &list {
            ranking::keep_returned_rows(list, &version.version.signature, &mut response);
        }

        if let Some(lookups) = &lookups {
            let returned = list.as_ref().map(|list| list.returned());
            lookups.name_defaults(&mut response, retried_on.is_some(), returned);
        }

        match facts.body {
            Some(message) if is_for_mlserver => {
                response.model_version = mlserver::version_shown(&routed.model, version);
                mlserver::finish(&message, &version.version.signature, &mut response, &mut reply)?;
            }
            _ if shows_imported_number => {
                response.model_version = mlserver::version_shown(&routed.model, version)
            }
            _ => response.model_version.clone_from(&version.ordinal_text),
        }

        let is_quiet =
            context.downstream.is_none() && (context.quiet || routed.version.version.settings.quiet);
        if let Some(lookups) = lookups.filter(|lookups| !is_quiet && !lookups.links.is_empty()) {
            lookups.links.name_in(&mut response);
        }
        let decision_params =
            (!is_quiet).then_some(DecisionParameters { routed, served_by: serving_node, retried_on });
        Ok(Prediction { response, reply, decision_params, list, account, copies, memory })
    }

    /// Returns the error for the caller.
    fn log_error(
        &self,
        error: InferError,
        context: &RequestContext<'_>,
        routed: &Routed,
        logged_id: &str,
        lookups: Option<&FilledRequest>,
    ) -> InferError {
        // The model's message may quote values from a feature store, which the caller must not see.
        let may_quote = !lookups.is_some_and(|lookups| lookups.has_values);
        let error = if may_quote { error } else { error.into_description_only() };
        let for_caller = error.clone().into_quoting();
        self.error_texts.log(routed, context.request_id, logged_id, &for_caller);
        // A downstream model needs the description without the quotation for its own records.
        if context.downstream.is_some() { error } else { for_caller }
    }

    /// A remote service takes the caller's JSON `body` and gives a raw `reply`. Counts those that cannot be fully
    /// converted to tensors. `unread` holds the error that a local version would give for the body.
    fn count_mismatches(
        &self,
        routed: &Routed,
        facts: &RunFacts,
        reply: Option<&RawReply>,
        copies: &mut Option<Box<PendingCopies>>,
    ) {
        let model = routed.model.model.name.as_str();
        if facts
            .body
            .as_ref()
            .is_some_and(|body| body.is_partial && (reply.is_some() || !body.unread.is_empty()))
        {
            self.signature_mismatches.count_request(model);
        }

        let conversion_problem =
            reply.map(|reply| reply.underived.as_str()).filter(|reason| !reason.is_empty());
        if let Some(problem) = conversion_problem {
            self.signature_mismatches.count_reply(model, problem);
            copies.take().into_iter().for_each(|copies| copies.count_as_incomparable(&routed.decision));
        }
    }

    async fn add_explanation(
        &self,
        mut pending: PendingExplanation,
        context: &RequestContext<'_>,
        routed: &Routed,
        version: &RoutedVersion,
        response: &mut ModelInferResponse,
    ) -> Result<(), InferError> {
        routed.model.schema.fit(&mut pending.request, &version.version)?;
        let loaded = self.local.get(version.id);
        self.explaining
            .explain(pending, version.id, loaded, &routed.decision, context.deadline, response)
            .await;
        Ok(())
    }
}
