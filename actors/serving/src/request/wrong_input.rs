//! Records the requests that are refused before a version gets them, so that they count as wrong input like any other.

use std::time::Duration;

use starling_engine::InferError;
use starling_proto::inference::ModelInferRequest;

use super::prepare::{Prepared, RequestFacts};
use super::serve::{Inference, InferenceInner};
use crate::context::RequestContext;
use crate::fault::Fault;
use crate::input_health::Failure;
use crate::lookups::LookupRecord;
use crate::request_schema::RequestSchema;
use crate::routing::router::Routed;

/// In the text of a refusal, an input's name stands between one of these pairs. Those for a missing input come first.
const AROUND_NAMES: [(&str, &str); 6] = [
    ("missing required input(s) ['", "'"),
    ("lacks input '", "'"),
    ("--map COLUMN=", " maps a field"),
    ("field '", "'"),
    ("input '", "'"),
    ("did you mean '", "'"),
];

/// The input that a refusal is about. Only a name from the schema is returned, so it cannot be a caller's data.
pub fn input_in_refusal<'a>(schema: &RequestSchema, refusal: &'a str) -> Option<&'a str> {
    let names_between = |(before, after): (&'static str, &'static str)| {
        refusal.split(before).skip(1).filter_map(move |rest| Some(rest.split_once(after)?.0))
    };
    AROUND_NAMES.into_iter().flat_map(names_between).find(|name| schema.knows(name))
}

impl Inference {
    /// Counts the messages that a stream has just committed. `input` is the one that its last dead letter names.
    pub fn count_messages(&self, model: &str, job: &str, messages: u64, dead: u64, input: &str) {
        let Some(model) = self.inner.routing.table().model(model).cloned() else { return };
        let input = Some(input).filter(|input| model.schema.knows(input));
        self.inner.input_health.count_messages(&model, job, Failure::DeadLetters { messages, dead, input });
    }

    /// Counts and logs a request that the server could not read. `request` has only the names of the model and the
    /// version. The caller's error, `refusal`, may quote the body, so the record has `summary` and the input's name.
    pub async fn record_unread(
        &self,
        mut request: ModelInferRequest,
        context: &RequestContext<'_>,
        summary: &str,
        refusal: &str,
    ) {
        let Ok((_permit, routed)) = self.inner.route(&mut request, context, None).await else { return };
        let error = InferError::InvalidArgument(match input_in_refusal(&routed.model.schema, refusal) {
            Some(name) => format!("{summary}, because of input '{name}'"),
            None => summary.to_owned(),
        });
        self.inner.input_health.observe(&routed.model, context, ModelInferRequest::default);
        self.inner.record_unprepared(request, context, &routed, &error).await;
    }
}

impl InferenceInner {
    /// Records the error of a request that was routed, but not run. Only a caller's mistake counts for the model.
    pub(super) async fn record_unprepared(
        &self,
        mut request: ModelInferRequest,
        context: &RequestContext<'_>,
        routed: &Routed,
        error: &InferError,
    ) {
        if Fault::new(error) != Fault::Request {
            return self.metrics.refused(error);
        }
        // The inputs may be renamed or filled in halfway, so the log could not tell which of them to redact.
        request.inputs.clear();
        request.raw_input_contents.clear();
        let prepared = Prepared::default();
        let run = context.for_run(context.arrived, &prepared.facts);
        let facts = RequestFacts { context, routed, prepared: &prepared, run: &run };
        self.error_texts.record(routed, context.request_id, error);
        let open = self.open_record(&request, facts, LookupRecord::default());
        // The caller gets its own error, even if the log has failed.
        let _ = open.record(Duration::ZERO, Err(error)).await;
    }
}
