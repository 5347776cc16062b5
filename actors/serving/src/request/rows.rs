//! Serves many messages of a stream that came as the rows of one request. Each row is routed, counted and logged as a
//! request of its own, but the rows of one version share their lookups and their runs.
//!
//! Only what succeeds is done together. If anything else happens, nothing has been counted yet, and each row takes the
//! path of a single request with the version that it has drawn.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{StreamExt, stream};
use starling_engine::InferError;
use starling_engine::row_batches::{RequestRows, ResponseRows};
use starling_engine::tensor::feast_times::FEAST_PARAMETER;
use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};
use tokio::sync::Semaphore;

use super::accounting::Arrived;
use super::decision_parameters::ParameterMap;
use super::dispatch::NodeResponse;
use super::pass_through::KeptFields;
use super::recent_fields::SentFields;
use super::serve::{Inference, Prediction};
use crate::lookups::{DEFAULTS_PARAMETER, FilledRequest, ROWS_PARAMETER};
use crate::routing::router::Routed;
use crate::traffic::LookupOutcome;
use crate::versions::request_timer::SHARED_RUN_PARAMETER;
use crate::{RequestContext, RequestTimer, RoutingKey, explaining};

/// Most runs of one version and one call that wait or run at the same time.
const RUNS_AT_ONCE: usize = 4;
/// Most rows of one call that are served alone at the same time.
const ALONE_AT_ONCE: usize = 64;
/// Limits on the rows of one version and one call that are timed for a gate on latency.
const TIMED_ROWS_MAX: usize = 16;
const TIMED_FOR_MAX: Duration = Duration::from_millis(25);

#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each row")]
pub enum RowsOutcome {
    Alone(usize, Result<Prediction, InferError>),
    Together(AnsweredRows),
}

/// Rows that one version has answered in one run.
pub struct AnsweredRows {
    pub rows: Vec<usize>,
    /// Has the parameters that the rows share.
    pub response: ModelInferResponse,
    /// For each row, or empty if the response is quiet.
    pub decisions: Vec<String>,
    /// For each row, or empty if none got a default.
    pub defaults: Vec<String>,
}

/// Gives a request the routing key of one row.
pub fn set_routing_key(parameters: &mut ParameterMap, key: &str) {
    set_text(parameters, "routing_key", key);
}

/// An empty text removes the parameter.
fn set_text(parameters: &mut ParameterMap, name: &str, text: &str) {
    match parameters.get_mut(name) {
        _ if text.is_empty() => drop(parameters.remove(name)),
        Some(known) => *known = InferParameter::text(text),
        None => drop(parameters.insert(name.to_owned(), InferParameter::text(text))),
    }
}

struct Row<'a> {
    /// In the request of the call.
    index: usize,
    context: &'a RequestContext<'a>,
    routed: Routed,
}

struct Call<'a> {
    inference: &'a Inference,
    request: &'a RequestRows,
    alone: Semaphore,
    emit: &'a (dyn Fn(RowsOutcome) + Sync),
}

/// The rows of one version, with their looked-up inputs.
struct Group<'a> {
    request: RequestRows,
    sent: SentFields,
    filled: Option<Box<FilledRequest<'a>>>,
}

fn key_of<'a>(context: &'a RequestContext<'_>) -> &'a str {
    if let Some(RoutingKey::Parameter(key)) = &context.routing_key { key } else { "" }
}

impl Inference {
    /// Passes the outcome of each row that has a context to `emit`, once and in any order.
    pub async fn predict_rows(
        &self,
        request: &RequestRows,
        contexts: &[RequestContext<'_>],
        emit: &(dyn Fn(RowsOutcome) + Sync),
    ) {
        let call = Call { inference: self, request, alone: Semaphore::new(ALONE_AT_ONCE), emit };
        let (mut groups, mut unrouted) = (BTreeMap::<_, Vec<Row<'_>>>::new(), Vec::new());
        let mut frame = request.frame().clone();
        for (index, context) in contexts.iter().enumerate() {
            set_routing_key(&mut frame.parameters, key_of(context));
            match self.inner.route(&frame, context, context.arrived) {
                Ok((routed, true)) if context.min_epoch.is_none() => {
                    let key = (routed.version.id, routed.decision.epoch, routed.rollout().is_some());
                    groups.entry(key).or_default().push(Row { index, context, routed });
                }
                // It has to wait, or it fails.
                _ => unrouted.push(call.answer_alone(index, context, None)),
            }
        }
        join_all(groups.values_mut().map(|rows| call.answer_timed_rows(rows))).await;
        let groups =
            join_all(groups.values().filter(|rows| !rows.is_empty()).map(|rows| call.answer_group(rows)));
        futures::future::join(groups, join_all(unrouted)).await;
    }
}

impl<'a> Call<'a> {
    async fn answer_alone(&self, index: usize, context: &RequestContext<'_>, routed: Option<&Routed>) {
        let _turn = self.alone.acquire().await;
        let mut request = Box::new(self.request.take(&[index]));
        set_routing_key(&mut request.parameters, key_of(context));
        // The wait for its turn says nothing about its version.
        let context = RequestContext { arrived: Instant::now(), ..context.clone() };
        let answer = Box::pin(self.inference.predict_as(request, &context, routed)).await;
        (self.emit)(RowsOutcome::Alone(index, answer));
    }

    /// A version with more traffic has longer runs, which would make it look slower. So for a gate on latency the first
    /// rows are answered one after the other, like requests, and only they count. They are taken out of `rows`.
    async fn answer_timed_rows(&self, rows: &mut Vec<Row<'_>>) {
        if !rows[0].routed.rollout().is_some_and(|rollout| rollout.compares_latency) {
            return;
        }
        let (began, mut timed) = (Instant::now(), 0);
        while timed < rows.len().min(TIMED_ROWS_MAX) && (timed == 0 || began.elapsed() < TIMED_FOR_MAX) {
            let Row { index, context, routed } = &rows[timed];
            self.answer_alone(*index, context, Some(routed)).await;
            timed += 1;
        }
        rows.drain(..timed);
        rows.iter_mut().for_each(|row| row.routed.is_crowded = true);
    }

    async fn answer_each(&self, rows: &[Row<'_>]) {
        join_all(rows.iter().map(|row| self.answer_alone(row.index, row.context, Some(&row.routed)))).await;
    }

    async fn answer_group(&self, rows: &[Row<'a>]) {
        let (inner, routed, frame) = (&*self.inference.inner, &rows[0].routed, self.request.frame());
        let run_rows = inner.board.view().max_batch(routed.version.id).unwrap_or(1) as usize;
        let is_plain =
            frame.outputs.is_empty() && !explaining::is_wanted(frame) && routed.model.shadows.is_empty();
        if run_rows < 2 || rows.len() < 2 || !is_plain {
            return self.answer_each(rows).await;
        }
        let mut request = self.request.take(&Vec::from_iter(rows.iter().map(|row| row.index)));
        let Ok(mut admitted) = inner.admission.enter(&request) else { return self.answer_each(rows).await };
        let schema = &routed.model.schema;
        schema.correct_names(&mut request);
        let (sent, mut filled, mut is_whole) = (SentFields::of(schema, &request), None, true);
        if schema.has_lookups() {
            let before = request.inputs.clone();
            filled =
                inner.feature_stores.fill(&mut request, routed, rows[0].context, &mut admitted).await.ok();
            // A gap in one row can change the type of its whole column.
            let mut added = request.inputs.iter().filter(|input| !before.contains(input));
            is_whole = filled.as_ref().is_some_and(|filled| filled.candidate_error.is_none())
                && added.all(|input| input.parameters.keys().all(|name| name == FEAST_PARAMETER));
            [DEFAULTS_PARAMETER, ROWS_PARAMETER]
                .into_iter()
                .for_each(|name| drop(request.parameters.remove(name)));
        }
        is_whole &= KeptFields::of(schema, &routed.version.version.signature.outputs, &mut request).is_ok();
        let Some(request) = RequestRows::new(request, rows.len()).filter(|_| is_whole) else {
            drop(admitted);
            return self.answer_each(rows).await;
        };
        let group = &Group { request, sent, filled };
        let run = |(number, rows)| async move {
            match self.run(group, number * run_rows, rows).await {
                Some(outcomes) => outcomes.into_iter().for_each(self.emit),
                None => self.answer_each(rows).await,
            }
        };
        let runs: Vec<_> = rows.chunks(run_rows).enumerate().map(run).collect();
        stream::iter(runs).buffer_unordered(RUNS_AT_ONCE).collect::<()>().await;
    }

    /// Runs the rows from the place `first` of the group on. `None` if each of them must be answered alone.
    async fn run(&self, group: &Group<'_>, first: usize, rows: &[Row<'_>]) -> Option<Vec<RowsOutcome>> {
        let (inner, Row { routed, context, .. }) = (&*self.inference.inner, rows.get(1)?);
        let (arrived, version) = (Instant::now(), &routed.version);
        let mut request = Box::new(group.request.take(&Vec::from_iter(first..first + rows.len())));
        request.parameters.insert(SHARED_RUN_PARAMETER.to_owned(), InferParameter::TRUE);
        let of_run = RequestContext { arrived, ..(*context).clone() };
        let answer = inner.answer(request, version, &routed.decision, &of_run, Duration::ZERO).await.ok()?;
        let (latency, by) = (arrived.elapsed(), answer.by);
        let Some(by_row) = ResponseRows::new(answer.response.clone(), rows.len()) else {
            answer.account.into_iter().for_each(RequestTimer::discard);
            return None;
        };
        let mut frame = group.request.frame().clone();
        let contexts =
            Vec::from_iter(rows.iter().map(|row| RequestContext { arrived, ..row.context.clone() }));
        let (mut defaults, mut accounts) = (Vec::with_capacity(rows.len()), Vec::with_capacity(rows.len()));
        for (place, (Row { routed, .. }, context)) in rows.iter().zip(&contexts).enumerate() {
            let (own, of_all) =
                group.filled.as_ref().map(|it| it.defaults_of_row(first + place)).unwrap_or_default();
            let lookups = if own.is_empty() { LookupOutcome::Complete } else { LookupOutcome::Defaulted };
            defaults.push(own);
            set_text(&mut frame.parameters, DEFAULTS_PARAMETER, &of_all);
            // Only the inference log needs the values of a row.
            let logged = inner.capturing.rules_for(&routed.decision).map(|_| {
                let parameters = frame.parameters.clone();
                let request = ModelInferRequest { parameters, ..group.request.take(&[first + place]) };
                (
                    request,
                    Box::new(NodeResponse {
                        response: by_row.row(place),
                        by,
                        account: None,
                        retried_on: None,
                    }),
                )
            });
            let arrived = Arrived { context, routed, counted: routed, lookups, sent: &group.sent };
            let account =
                inner.begin_account(logged.as_ref().map_or(&frame, |(request, _)| request), arrived);
            let (own, shared) = (logged.map(|(_, answer)| answer), &answer);
            accounts.push(async move { account.finish(latency, Ok(own.as_deref().unwrap_or(shared))).await });
        }
        let (mut outcomes, mut answered) = (Vec::new(), Vec::with_capacity(rows.len()));
        for (place, logged) in join_all(accounts).await.into_iter().enumerate() {
            match logged {
                Ok(()) => answered.push(place),
                Err(error) => outcomes.push(RowsOutcome::Alone(rows[place].index, Err(error))),
            }
        }
        let mut response = answer.response;
        if !outcomes.is_empty() {
            response = by_row.take(&answered);
            defaults = answered.iter().map(|place| std::mem::take(&mut defaults[*place])).collect();
        }
        let rows = answered.iter().map(|place| &rows[*place]);
        response.model_version.clone_from(&version.ordinal_text);
        let mut decisions = Vec::new();
        if !context.quiet && !version.version.settings.quiet {
            let (label, epoch) = (version.version.label.to_string(), routed.decision.epoch.get().to_string());
            let shared = [("starling_version", label), ("starling_epoch", epoch)];
            response
                .parameters
                .extend(shared.map(|(name, text)| (name.to_owned(), InferParameter::text(text))));
            decisions = rows.clone().map(|row| row.routed.decision.to_string()).collect();
        }
        if defaults.iter().all(String::is_empty) {
            defaults.clear();
        }
        let together =
            AnsweredRows { rows: rows.map(|row| row.index).collect(), response, decisions, defaults };
        outcomes.extend((!answered.is_empty()).then_some(RowsOutcome::Together(together)));
        Some(outcomes)
    }
}
