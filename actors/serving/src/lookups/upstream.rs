//! Builds the request to an upstream model, and decides what its failure means for the downstream request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use starling_engine::error::RunFault;
use starling_engine::message_tensors::{self, cast_input, push_input, retain_inputs};
use starling_engine::parameters::is_for_server;
use starling_engine::tensor::input_rules::require_read;
use starling_engine::tensor::written_parameters;
use starling_engine::{InferError, named_columns};
use starling_proto::inference::ModelInferRequest;
use starling_tensors::json_text::Json;
use starling_tensors::missing::SENT_INPUT;
use starling_tensors::{DataType, bytes_elements};

use super::fetch::{FetchContext, Fetched, Task};
use super::fill::{InputSources, takes};
use super::links::Link;
use crate::context::{Downstream, RequestContext, SentDetails};
use crate::explanations::FACTORS_REQUEST_PARAMETER;
use crate::fault::Fault;
use crate::request_schema::RequestSchema;
use crate::request_schema::upstream::{LINE_MAX, Upstream, wider};
use crate::routing::router::Routed;

/// The longest wait for a value that the request can do without, unless its binding has a deadline.
const OPTIONAL_WAIT_MAX: Duration = Duration::from_secs(1);
pub(crate) const PRIORITY: &str = "priority";

pub(crate) struct UpstreamCall<'a> {
    pub request: ModelInferRequest,
    /// The priority of the downstream request.
    pub priority: Option<u64>,
    /// The bound outputs, as the bindings write them.
    pub outputs: &'a [String],
    /// The number of rows of the downstream request.
    pub rows: usize,
    /// One entry, or one for each message of a stream.
    pub contexts: &'a [RequestContext<'a>],
}

/// Makes the upstream predictions. An upstream model fills its own inputs, so the request path implements this.
pub(crate) trait UpstreamModels: Sync {
    /// Describes a downstream request to the models that it calls.
    fn downstream(&self, routed: &Routed, context: &RequestContext<'_>, is_alone: bool) -> Downstream;

    fn call<'a>(&'a self, call: UpstreamCall<'a>) -> BoxFuture<'a, Fetched>;
}

/// The end of an upstream prediction.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outcome {
    /// `None` if the call was not routed.
    pub link: Option<Link>,
    pub error: Option<InferError>,
}

/// Why an upstream model has provided no value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// No default applies.
    Caller,
    /// A stream waits, as it does for a store.
    Outage,
    Model,
}

impl Outcome {
    pub(super) fn cause(&self) -> Cause {
        match &self.error {
            Some(InferError::NotFound(_) | InferError::Unavailable(_)) => Cause::Outage,
            Some(error) if error.run_fault() == Some(RunFault::Outage) => Cause::Outage,
            Some(error) => match Fault::new(error) {
                Fault::Request | Fault::Declined => Cause::Caller,
                Fault::Shortage | Fault::Caller => Cause::Outage,
                Fault::Version => Cause::Model,
            },
            None => Cause::Model,
        }
    }

    /// The error of the downstream request. `misfit` describes the value, in case the call itself has succeeded.
    pub(super) fn error_for(&self, input: &str, model: &str, misfit: &str) -> InferError {
        let version = self.link.as_ref().map(|link| format!(" {}", link.version)).unwrap_or_default();
        let prefixed = |text: &str| format!("input '{input}' from model '{model}'{version}: {text}");
        let Some(error) = &self.error else { return InferError::Internal(prefixed(misfit)) };
        let reason = error.reason().map(|text| prefixed(&text));
        match (self.cause(), error) {
            (Cause::Caller, _) => RunFault::WrongInput.because(reason),
            (Cause::Model, _) => RunFault::Failed.because(reason),
            (Cause::Outage, &InferError::Overloaded { reason: limit, retry_after, .. }) => {
                InferError::Overloaded { reason: limit, text: reason.to_string(), retry_after }
            }
            (Cause::Outage, InferError::DeadlineExceeded(_)) => {
                InferError::DeadlineExceeded(reason.to_string())
            }
            (Cause::Outage, _) => InferError::Unavailable(reason.to_string()),
        }
    }
}

/// The number of rows of a request. A malformed tensor may claim any number, and does not count.
pub(super) fn row_count(request: &ModelInferRequest, schema: &RequestSchema) -> usize {
    let rows = request.inputs.iter().enumerate().filter_map(|(index, input)| {
        let has_rows = schema.field(&input.name).is_none_or(|field| field.shape.first() == Some(&-1));
        let bytes = message_tensors::input(request, index).raw?.len();
        usize::try_from(*input.shape.first()?).ok().filter(|rows| has_rows && *rows <= bytes)
    });
    rows.max().unwrap_or(1)
}

/// The fields of the downstream request that the upstream model gets, each in that model's type, and the caller's
/// own parameters. Only the node that runs a version knows which of these it declares.
fn request_for(
    model: &str,
    upstream: &Upstream,
    sent: &ModelInferRequest,
    schema: &RequestSchema,
    rows: usize,
) -> Result<ModelInferRequest, InferError> {
    let mut request = ModelInferRequest {
        model_name: model.to_owned(),
        model_version: upstream.version.clone(),
        id: sent.id.clone(),
        inputs: sent.inputs.clone(),
        raw_input_contents: sent.raw_input_contents.clone(),
        ..ModelInferRequest::default()
    };
    for (name, value) in &sent.parameters {
        let subject = written_parameters::subject(name);
        if !is_for_server(subject) && subject != FACTORS_REQUEST_PARAMETER && upstream.may_get(subject) {
            request.parameters.insert(name.clone(), value.clone());
        }
    }

    for matrix in schema.matrices.iter().filter(|matrix| upstream.field_for(&matrix.input.name).is_none()) {
        if request.inputs.iter().any(|input| matrix.is(&input.name, &input.shape)) {
            named_columns::split(&mut request, matrix)?;
        }
    }
    retain_inputs(&mut request, |name| upstream.field_for(name).is_some());
    for index in 0..request.inputs.len() {
        let sent_type = DataType::from_name(&request.inputs[index].datatype);
        let own_type = upstream.field_for(&request.inputs[index].name).and_then(|field| field.data_type);
        if let Some((from, to)) = sent_type.zip(own_type).filter(|(from, to)| from != to)
            && wider(from, to).is_some()
        {
            cast_input(&mut request, index, to);
        }
    }

    // A lookup would take a value that does not convert for a gap, and fill it.
    let is_looked_up = |name: &str| upstream.field_for(name).is_some_and(|field| field.looked_up.is_some());
    require_read(
        request.inputs.iter().filter(|input| !input.parameters.is_empty() && is_looked_up(&input.name)),
    )?;
    if upstream.takes_sent() {
        add_originals(&mut request, upstream, sent, rows);
    }
    Ok(request)
}

/// Adds [`SENT_INPUT`] with the originals of the fields that the upstream model gets, under its names for them. It is
/// left out if there are none, unless nothing else would show the number of rows.
fn add_originals(
    request: &mut ModelInferRequest,
    upstream: &Upstream,
    sent: &ModelInferRequest,
    rows: usize,
) {
    let index = sent
        .inputs
        .iter()
        .position(|input| input.name == SENT_INPUT && input.datatype == DataType::Bytes.name());
    let all = index.and_then(|index| message_tensors::input(sent, index).raw).unwrap_or_default();
    if all.is_empty() && !request.inputs.is_empty() {
        return;
    }

    let mut objects = bytes_elements::slices(&all);
    let mut is_needed = request.inputs.is_empty();
    let mut raw = Vec::new();
    for _ in 0..rows {
        let object = objects.next().and_then(|text| Json::parse(text).ok()).unwrap_or(Json::NULL);
        let entries = Vec::from_iter(object.entries().filter_map(|(name, value)| {
            let key = serde_json::Value::from(upstream.field_for(&name)?.name.as_str());
            Some(format!("{key}:{}", value.text()))
        }));
        is_needed |= !entries.is_empty();
        bytes_elements::push(&mut raw, format!("{{{}}}", entries.join(",")).as_bytes());
    }
    if is_needed {
        push_input(request, SENT_INPUT, DataType::Bytes, vec![rows as i64], raw.into());
    }
}

impl Task<'_> {
    /// The shortest deadline of the wanted inputs.
    fn deadline(&self, routed: &Routed, context: &RequestContext<'_>) -> Option<Instant> {
        let now = Instant::now();
        let half_of_callers = context.deadline.map(|deadline| deadline.saturating_duration_since(now) / 2);
        let waits = self.wanted.iter().filter_map(|wanted| {
            let binding = wanted.binding;
            let is_optional = binding.default.is_some()
                || binding.defaults_to_missing
                || !takes(&routed.model.schema, &routed.version.version, &binding.name);
            let usual = is_optional
                .then(|| half_of_callers.map_or(OPTIONAL_WAIT_MAX, |it| it.min(OPTIONAL_WAIT_MAX)));
            now.checked_add(binding.deadline.or(usual)?)
        });
        waits.chain(context.deadline).min()
    }
}

impl InputSources<'_> {
    /// Returns the upstream values for each row. `contexts` has one entry, or one for each message of a stream. A
    /// failed call is no error yet, because a default may apply.
    pub(super) async fn call_upstream<'a>(
        &self,
        task: &Task<'_>,
        upstream: &Upstream,
        sent: &ModelInferRequest,
        routed: &Routed,
        contexts: &[&RequestContext<'a>],
        fetching: &FetchContext<'_>,
    ) -> Result<Fetched, InferError> {
        let model = &task.lookup.name;
        let downstream = Arc::new(self.models.downstream(routed, contexts[0], fetching.is_alone));
        let deadline = if fetching.is_from_stream_job { None } else { task.deadline(routed, contexts[0]) };
        let for_upstream = |context: &&RequestContext<'a>| RequestContext {
            deadline,
            arrived: Instant::now(),
            // The span describes the downstream model, so it must not get the upstream routing.
            traced: None,
            wants_ranking: Some(false),
            as_sent: SentDetails::default(),
            downstream: Some(Arc::clone(&downstream)),
            ..(*context).clone()
        };
        let contexts = Vec::from_iter(contexts.iter().map(for_upstream));
        let rows = task.ids.len();
        let request = if upstream.schema.is_some() && downstream.depth < LINE_MAX {
            request_for(model, upstream, sent, &routed.model.schema, rows)
        } else {
            Err(InferError::Unavailable(
                "the model or its version does not exist, or the bindings form a cycle or too long a line"
                    .to_owned(),
            ))
        };
        let priority = sent.parameters.get(PRIORITY).and_then(|priority| priority.as_unsigned());
        let fetched = match request {
            Ok(request) => {
                let outputs = &task.lookup.fields;
                self.models.call(UpstreamCall { request, priority, outputs, rows, contexts: &contexts }).await
            }
            Err(error) => Fetched::failed(rows, None, error),
        };
        task.reserve(&fetched.rows, fetching)?;
        Ok(fetched)
    }
}
