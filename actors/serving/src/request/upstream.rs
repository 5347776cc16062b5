//! Calls an upstream model. Each call is an ordinary prediction of that model, with its own routing, counts and log.

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_engine::InferError;
use starling_engine::batching::request_rows::RequestRows;
use starling_proto::inference::ModelInferResponse;
use starling_proto::inference::infer_parameter::ParameterChoice;

use super::rows::RowsOutcome;
use super::serve::{InferenceInner, Prediction};
use crate::context::{Downstream, RequestContext};
use crate::lookups::links::Link;
use crate::lookups::upstream::{Outcome, PRIORITY, UpstreamCall, UpstreamModels};
use crate::lookups::{Fetched, InputSources, StoredRow, read_outputs};
use crate::routing::router::Routed;
use crate::versions::request_timer::RequestTimer;

impl UpstreamModels for InferenceInner {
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

    fn call<'a>(&'a self, call: UpstreamCall<'a>) -> BoxFuture<'a, Fetched> {
        if call.contexts.len() == 1 {
            self.call_once(call).boxed()
        } else {
            self.call_for_each_row(call).boxed()
        }
    }
}

impl InferenceInner {
    pub(super) fn input_sources(&self) -> InputSources<'_> {
        InputSources { stores: &self.feature_stores, models: self }
    }

    /// Returns `rows` rows, and the link to the version that has answered, which differs from the routed one after a retry.
    fn read_outputs(
        &self,
        outputs: &[String],
        response: &ModelInferResponse,
        routed: &Routed,
        rows: usize,
    ) -> (Vec<StoredRow>, Link) {
        let answered = routed.model.versions().find(|version| version.ordinal_text == response.model_version);
        let answered = answered.unwrap_or(&routed.version);
        let version = &answered.version;
        let view = self.board.view();
        let classes =
            version.classes.as_ref().or_else(|| view.classes(answered.id)).map_or(&[][..], |all| all);
        let values = read_outputs(outputs, response, version, classes, rows);
        (values, Link { version: version.label.to_string(), ..Link::new(routed) })
    }

    async fn call_once(&self, call: UpstreamCall<'_>) -> Fetched {
        let UpstreamCall { mut request, priority, outputs, rows, contexts } = call;
        let context = &contexts[0];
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
                let (rows, link) = self.read_outputs(outputs, &response, &routed, rows);
                Fetched { rows, outcomes: vec![Outcome { link: Some(link), error: None }] }
            }
            Err(error) => Fetched::failed(rows, link, error),
        }
    }

    /// Each message is routed and logged by itself, and the rows of one version share their runs.
    async fn call_for_each_row(&self, call: UpstreamCall<'_>) -> Fetched {
        let UpstreamCall { request, outputs, contexts, .. } = call;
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
            let read =
                read.map(|(response, routed)| self.read_outputs(outputs, response, routed, rows.len()));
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
