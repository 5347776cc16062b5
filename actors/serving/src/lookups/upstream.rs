//! Calls an upstream model for the inputs that it provides. Each call is an ordinary prediction of that model, with its
//! own routing, counts and log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_engine::batching::request_rows::RequestRows;
use starling_engine::error::RunFault;
use starling_engine::message_tensors::{self, cast_input, retain_inputs};
use starling_engine::{InferError, named_columns};
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};

use super::StoredRow;
use super::fetch::{FetchContext, Fetched, Task};
use super::fill::takes;
use super::links::Link;
use crate::context::{Downstream, RequestContext, SentDetails};
use crate::fault::Fault;
use crate::request::rows::RowsOutcome;
use crate::request::serve::{InferenceInner, Prediction};
use crate::request_schema::RequestSchema;
use crate::request_schema::upstream::{LINE_MAX, Upstream, wider};
use crate::routing::router::Routed;
use crate::versions::request_timer::RequestTimer;

/// The longest wait for a value that the request can do without, unless its binding has a deadline.
const OPTIONAL_WAIT_MAX: Duration = Duration::from_secs(1);
const PRIORITY: &str = "priority";

/// The end of an upstream prediction.
#[derive(Debug, Clone, Default)]
pub(super) struct Outcome {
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

/// The fields of the downstream request that the upstream model gets, each in that model's type.
fn request_for(
    model: &str,
    upstream: &Upstream,
    sent: &ModelInferRequest,
    schema: &RequestSchema,
) -> Result<ModelInferRequest, InferError> {
    let mut request = ModelInferRequest {
        model_name: model.to_owned(),
        model_version: upstream.version.clone(),
        id: sent.id.clone(),
        inputs: sent.inputs.clone(),
        raw_input_contents: sent.raw_input_contents.clone(),
        ..ModelInferRequest::default()
    };
    for matrix in schema.matrices.iter().filter(|matrix| upstream.field_for(&matrix.input.name).is_none()) {
        if request.inputs.iter().any(|input| matrix.is(&input.name, &input.shape)) {
            named_columns::split(&mut request, matrix)?;
        }
    }
    retain_inputs(&mut request, |name| upstream.field_for(name).is_some());
    for index in 0..request.inputs.len() {
        let sent_type = starling_tensors::DataType::from_name(&request.inputs[index].datatype);
        let own_type = upstream.field_for(&request.inputs[index].name).and_then(|field| field.data_type);
        if let Some((from, to)) = sent_type.zip(own_type).filter(|(from, to)| from != to)
            && wider(from, to).is_some()
        {
            cast_input(&mut request, index, to);
        }
    }
    Ok(request)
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

impl InferenceInner {
    /// Returns the upstream values for each row. `contexts` has one entry, or one for each message of a stream. A
    /// failed call is no error yet, because a default may apply.
    ///
    /// Boxed, because the upstream model may have upstream models too.
    pub(super) fn call_upstream<'a>(
        &'a self,
        task: &'a Task<'a>,
        upstream: &'a Upstream,
        sent: &'a ModelInferRequest,
        routed: &'a Routed,
        contexts: &'a [&'a RequestContext<'a>],
        fetching: &'a FetchContext<'_>,
    ) -> BoxFuture<'a, Result<Fetched, InferError>> {
        Box::pin(async move {
            let model = &task.lookup.name;
            let downstream = Arc::new(self.downstream(routed, contexts[0], fetching.is_alone));
            let deadline =
                if fetching.is_from_stream_job { None } else { task.deadline(routed, contexts[0]) };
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
            let request = match &upstream.schema {
                Some(_) if downstream.depth < LINE_MAX => request_for(model, upstream, sent, &routed.model.schema),
                _ => Err(InferError::Unavailable(
                    "the model or its version does not exist, or the bindings form a cycle or too long a line".to_owned(),
                )),
            };
            let fetched = match (request, &contexts[..]) {
                (Ok(request), [context]) => {
                    let priority = sent.parameters.get(PRIORITY).and_then(|priority| priority.as_unsigned());
                    self.call_once(task, request, priority, context).await
                }
                (Ok(request), _) => self.call_for_each_row(task, request, &contexts).await,
                (Err(error), _) => Fetched::failed(task.ids.len(), None, error),
            };
            task.reserve(&fetched.rows, fetching)?;
            Ok(fetched)
        })
    }

    fn downstream(&self, routed: &Routed, context: &RequestContext<'_>, is_alone: bool) -> Downstream {
        let none = Downstream::default();
        let earlier = context.downstream.as_deref().unwrap_or(&none);
        let rules = self.inference_logger.rules_of(routed.model.model.id);
        let with_own = |earlier: &[String], own: Option<&Vec<String>>| {
            let mut names = [earlier, own.map_or(&[][..], Vec::as_slice)].concat();
            for matrix in &routed.model.schema.matrices {
                if names.iter().any(|name| starling_tensors::names::are_same_name(name, &matrix.input.name)) {
                    names.extend_from_slice(&matrix.columns);
                }
            }
            names
        };
        Downstream {
            depth: earlier.depth + 1,
            is_alone,
            dropped: with_own(&earlier.dropped, rules.as_ref().map(|rules| &rules.drop)),
            hashed: with_own(&earlier.hashed, rules.as_ref().map(|rules| &rules.hash)),
        }
    }

    async fn call_once(
        &self,
        task: &Task<'_>,
        mut request: ModelInferRequest,
        priority: Option<u64>,
        context: &RequestContext<'_>,
    ) -> Fetched {
        let mut link = None;
        let call = async {
            let (_, routed) = self.route(&mut request, context, None).await?;
            link = Some(Link::new(&routed));
            self.input_health.observe(&routed.model, context, || request.clone());
            if let Some(priority) = priority {
                let level = priority.min(routed.version.version.settings.priority_levels.into());
                request.parameters.insert(PRIORITY.to_owned(), ParameterChoice::Uint64Param(level).into());
            }
            let prediction = self.predict_as(Box::new(request), context, Some(&routed), None, None).await?;
            Ok((finish(prediction), routed))
        };
        let answer = match context.deadline {
            Some(deadline) => tokio::time::timeout_at(deadline.into(), call).await.unwrap_or_else(|_| {
                Err(InferError::DeadlineExceeded("it has not answered by the deadline".to_owned()))
            }),
            None => call.await,
        };
        match answer {
            Ok((response, routed)) => {
                let (rows, link) = self.read_outputs(task, &response, &routed, task.ids.len());
                Fetched { rows, outcomes: vec![Outcome { link: Some(link), error: None }] }
            }
            Err(error) => Fetched::failed(task.ids.len(), link, error),
        }
    }

    /// Each message is routed and logged by itself, and the rows of one version share their runs.
    async fn call_for_each_row(
        &self,
        task: &Task<'_>,
        request: ModelInferRequest,
        contexts: &[RequestContext<'_>],
    ) -> Fetched {
        let count = contexts.len();
        let Some(request) = RequestRows::new(request, count) else {
            return Fetched::failed(
                count,
                None,
                InferError::InvalidArgument("the fields differ in their rows".into()),
            );
        };
        let routings = Mutex::new(vec![None; count]);
        let results = Mutex::new(vec![(StoredRow::UNANSWERED, Outcome::default()); count]);
        let on_routed = |row: usize, routed: &Routed| routings.lock()[row] = Some(routed.clone());
        let emit = |outcome| {
            let (rows, answer) = match outcome {
                RowsOutcome::Alone(row, answer) => {
                    let decided = answer.as_ref().ok().and_then(|answer| answer.decision_params.as_ref());
                    decided.iter().for_each(|decided| on_routed(row, &decided.routed));
                    (vec![row], answer.map(finish))
                }
                RowsOutcome::Together(served) => (served.rows, Ok(served.response)),
            };
            let routings = routings.lock();
            let read = answer.as_ref().ok().zip(routings[rows[0]].as_ref());
            let read = read.map(|(response, routed)| self.read_outputs(task, response, routed, rows.len()));
            let mut results = results.lock();
            for (index, row) in rows.into_iter().enumerate() {
                let mut link = routings[row].as_ref().map(Link::new);
                if let Some(((values, answered), link)) = read.as_ref().zip(link.as_mut()) {
                    results[row].0 = values[index].clone();
                    link.version.clone_from(&answered.version);
                }
                results[row].1 = Outcome { link, error: answer.as_ref().err().cloned() };
            }
        };
        self.predict_rows(&request, contexts, &on_routed, &emit).await;
        let (rows, outcomes) = results.into_inner().into_iter().unzip();
        Fetched { rows, outcomes }
    }
}

/// Counts the call, and starts its shadows, as a server does once it has encoded a response.
fn finish(Prediction { response, account, .. }: Prediction) -> ModelInferResponse {
    let _ = RequestTimer::close(account, Ok(()));
    response
}
