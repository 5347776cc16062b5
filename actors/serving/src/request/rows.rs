//! Serves many messages, such as from Kafka, that arrived as the rows of one request. Each row is routed, counted and
//! logged as a request of its own, but the rows of one version share their feature store lookups and their model runs.
//!
//! If a row cannot share a run, or its shared run fails, it is served alone like a single request, and only then
//! counted. It keeps its assigned version and the values that were fetched for it from feature stores.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{StreamExt, stream};
use starling_engine::InferError;
use starling_engine::batching::request_rows::{RequestRows, ResponseRows};
use starling_engine::parameters::{self, ParameterMap};
use starling_proto::inference::{InferParameter, ModelInferResponse};
use tokio::sync::Semaphore;

use super::prepare::{Prepared, RequestFacts};
use super::serve::{Inference, InferenceInner, Prediction};
use crate::context::{RequestContext, RoutingKey};
use crate::lookups::{FetchedRow, RowGroup};
use crate::routing::router::Routed;
use crate::traffic::non_finite;
use crate::versions::node_response::NodeResponse;
use crate::versions::request_timer::RequestTimer;

/// Maximum number of runs of one version and one call that wait or run at the same time.
const RUNS_AT_ONCE: usize = 4;
/// Maximum number of rows of one call that are served alone at the same time.
const CONCURRENT_SINGLE_ROWS_MAX: usize = 64;
/// Limits on how many rows are timed individually for a latency gate, and for how long, per version and call.
const TIMED_ROWS_MAX: usize = 16;
const TIMED_FOR_MAX: Duration = Duration::from_millis(25);

#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each row")]
pub enum RowsOutcome {
    /// The index of one row in the request, and its result.
    Alone(usize, Result<Prediction, InferError>),
    Together(ServedRows),
}

/// Rows that one version has answered in one run.
pub struct ServedRows {
    pub rows: Vec<usize>,
    /// The combined response, with the parameters that all rows share.
    pub response: ModelInferResponse,
    /// The prediction id of each row. Empty if the response is quiet (has no `starling_` parameters).
    pub decisions: Vec<String>,
    /// For each row, the names of the features that got a default. Empty if no row got one.
    pub defaults: Vec<String>,
}

/// Gives a request the routing key of one row. An empty key removes the parameter.
pub fn set_routing_key(parameters: &mut ParameterMap, key: &str) {
    match parameters.get_mut("routing_key") {
        _ if key.is_empty() => drop(parameters.remove("routing_key")),
        Some(known) => *known = InferParameter::text(key),
        None => drop(parameters.insert("routing_key".to_owned(), InferParameter::text(key))),
    }
}

struct Row<'a> {
    /// The row's index in the request.
    index: usize,
    context: &'a RequestContext<'a>,
    routed: Routed,
}

/// How far a row has come after the shared runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RowState {
    NotRun,
    /// Its batch gave no outcome, but its lookup has already been counted.
    BatchFailed,
    Finished,
}

/// The state of one call of [`Inference::predict_rows`].
struct Call<'a> {
    inner: &'a InferenceInner,
    request: &'a RequestRows,
    single_row_permits: Semaphore,
    emit: &'a (dyn Fn(RowsOutcome) + Sync),
}

/// The rows of one run.
struct Batch<'a> {
    rows: Vec<&'a Row<'a>>,
    group: &'a RowGroup,
    /// The positions of these rows in `group`.
    range: Range<usize>,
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
        self.inner.predict_rows(request, contexts, &|_, _| {}, emit).await;
    }
}

impl InferenceInner {
    /// `on_routed` gets the index and the routing of each row that need not wait for it.
    pub(crate) async fn predict_rows(
        &self,
        request: &RequestRows,
        contexts: &[RequestContext<'_>],
        on_routed: &(dyn Fn(usize, &Routed) + Sync),
        emit: &(dyn Fn(RowsOutcome) + Sync),
    ) {
        let call = Call {
            inner: self,
            request,
            single_row_permits: Semaphore::new(CONCURRENT_SINGLE_ROWS_MAX),
            emit,
        };

        let mut groups = BTreeMap::<_, Vec<Row<'_>>>::new();
        let mut unrouted = Vec::new();

        // The frame is the request without its tensor contents, which routing does not need.
        let mut frame = request.frame().clone();
        parameters::remove_internal(&mut frame);

        for (index, context) in contexts.iter().enumerate() {
            set_routing_key(&mut frame.parameters, key_of(context));
            match self.route_by_table(&frame, context, context.arrived) {
                Ok((routed, is_reliable)) if is_reliable && context.min_epoch.is_none() => {
                    on_routed(index, &routed);
                    self.input_health.observe(&routed.model, context, || request.take(&[index]));
                    let key = (routed.version.id, routed.decision.epoch, routed.rollout().is_some());
                    groups.entry(key).or_default().push(Row { index, context, routed });
                }
                // The row has to wait, or its routing fails.
                _ => unrouted.push(call.serve_single_row(index, context, None, None)),
            }
        }

        join_all(groups.values_mut().map(|rows| call.serve_timed_rows(rows))).await;
        let groups =
            join_all(groups.values().filter(|rows| !rows.is_empty()).map(|rows| call.serve_group(rows)));
        futures::future::join(groups, join_all(unrouted)).await;
    }
}

impl<'a> Call<'a> {
    async fn serve_single_row(
        &self,
        index: usize,
        context: &RequestContext<'_>,
        routed: Option<&Routed>,
        fetched: Option<FetchedRow<'_>>,
    ) {
        let _permit = self.single_row_permits.acquire().await;
        let mut request = Box::new(self.request.take(&[index]));
        set_routing_key(&mut request.parameters, key_of(context));
        // Time spent waiting for earlier rows must not count as the version's latency.
        let context = RequestContext { arrived: Instant::now(), ..context.clone() };
        let response =
            Box::pin(self.inner.predict_as(request, &context, routed, fetched.as_ref(), None)).await;
        (self.emit)(RowsOutcome::Alone(index, response));
    }

    /// If the rollout compares latencies, serves the first rows one by one and removes them from `rows`. Only their
    /// latencies are compared, because a version with more traffic has larger shared runs and would look slower.
    async fn serve_timed_rows(&self, rows: &mut Vec<Row<'_>>) {
        if !rows[0].routed.rollout().is_some_and(|rollout| rollout.compares_latency) {
            return;
        }
        let started = Instant::now();
        let mut timed = 0;
        while timed < rows.len().min(TIMED_ROWS_MAX) && (timed == 0 || started.elapsed() < TIMED_FOR_MAX) {
            let Row { index, context, routed } = &rows[timed];
            self.serve_single_row(*index, context, Some(routed), None).await;
            timed += 1;
        }
        rows.drain(..timed);
        rows.iter_mut().for_each(|row| row.routed.is_in_stream_batch = true);
    }

    /// Serves the rows of one version: first in shared runs, then one by one those that have no outcome yet.
    async fn serve_group(&self, rows: &[Row<'a>]) {
        let inner = self.inner;
        let Row { routed, context, .. } = &rows[0];
        let has_lookups = routed.model.schema.has_lookups();
        let run_rows = inner.board.view().max_batch(routed.version.id).unwrap_or(1).max(1) as usize;
        let mut request = self.request.take(&Vec::from_iter(rows.iter().map(|row| row.index)));
        parameters::remove_internal(&mut request);
        let prepared = match inner.prepare_shared(&mut request, context, routed) {
            Some(prepared) if run_rows > 1 => Some(prepared),
            _ => None,
        };
        let mut permit = match inner.admission.enter_as(&request, context) {
            Ok(permit) if rows.len() > 1 => Some(permit),
            _ => None,
        };

        // Rows that run alone still share the round trip to the stores.
        let fetched = match &mut permit {
            Some(permit) if has_lookups => {
                let contexts = Vec::from_iter(rows.iter().map(|row| row.context));
                inner.input_sources().fetch(&request, routed, &contexts, permit, None).await.ok()
            }
            _ => None,
        };

        let mut states = vec![RowState::NotRun; rows.len()];
        if let (Some(prepared), Some(mut permit)) = (prepared, permit) {
            let groups = match &fetched {
                Some(fetched) => {
                    inner
                        .input_sources()
                        .fill_rows(request, rows.len(), fetched, routed, context, &mut permit)
                        .await
                }
                None if has_lookups => Vec::new(),
                None => Vec::from_iter(RowGroup::all(request, rows.len())),
            };

            let mut runs = Vec::new();
            for group in &groups {
                for (number, indexes) in group.indexes.chunks(run_rows).enumerate() {
                    let range = number * run_rows..number * run_rows + indexes.len();
                    let batch =
                        Batch { rows: indexes.iter().map(|index| &rows[*index]).collect(), group, range };
                    let outcomes = batch.serve_batch(inner, prepared.for_shared_run());
                    runs.push(async move { (indexes, outcomes.await) });
                }
            }

            let mut runs = stream::iter(runs).buffer_unordered(RUNS_AT_ONCE);
            while let Some((indexes, outcomes)) = runs.next().await {
                let state = if outcomes.is_some() { RowState::Finished } else { RowState::BatchFailed };
                indexes.iter().for_each(|index| states[*index] = state);
                outcomes.into_iter().flatten().for_each(self.emit);
            }
        }

        let single_rows = rows.iter().zip(states).enumerate().filter_map(|(index, (row, state))| {
            if state == RowState::Finished {
                return None;
            }
            let is_counted = state == RowState::BatchFailed;
            let fetched = fetched.as_ref().map(|fetched| FetchedRow { fetched, row: index, is_counted });
            Some(self.serve_single_row(row.index, row.context, Some(&row.routed), fetched))
        });
        join_all(Vec::from_iter(single_rows)).await;
    }
}

impl Batch<'_> {
    /// `None` if each row must be answered alone. None of them has been counted then.
    async fn serve_batch(self, inner: &InferenceInner, mut prepared: Prepared) -> Option<Vec<RowsOutcome>> {
        if self.rows.len() < 2 {
            return None;
        }

        // All rows have the same version, so one of them stands for the batch.
        let Row { routed, context, .. } = self.rows[1];
        let request = Box::new(self.group.request.take(&Vec::from_iter(self.range.clone())));
        prepared.paired_run = inner.begin_paired_run(&request, routed, &prepared);
        let run = context.for_run(Instant::now(), &prepared.facts);
        let facts = RequestFacts { context, routed, prepared: &prepared, run: &run };
        let mut response = inner.run_shared(request, facts).await.ok()?;
        let latency = run.arrived.elapsed();
        let Some(by_row) = ResponseRows::new(response.response.clone(), self.rows.len()) else {
            // The response cannot be split, so the rows run again alone. This run's timer (`account`) must not count.
            response.account.into_iter().for_each(RequestTimer::discard);
            return None;
        };

        let mut outcomes = Vec::new();
        let mut answered = Vec::with_capacity(self.rows.len());
        for (index, recorded) in self.record(inner, facts, latency, &response, &by_row).await {
            match recorded {
                Ok(()) => answered.push(index),
                Err(error) => outcomes.push(RowsOutcome::Alone(self.rows[index].index, Err(error))),
            }
        }

        answered.sort_unstable();
        if !outcomes.is_empty() {
            response.response = by_row.take(&answered);
            // The rows of the response are no longer those of the request.
            prepared.paired_run = None;
        }

        match inner.respond(Ok(response), latency, context, routed.clone(), prepared).await {
            Ok(_) if answered.is_empty() => {}
            Ok(prediction) => outcomes.push(RowsOutcome::Together(self.served_rows(prediction, &answered))),
            Err(error) => {
                let failed = |index: &usize| RowsOutcome::Alone(self.rows[*index].index, Err(error.clone()));
                outcomes.extend(answered.iter().map(failed));
            }
        }

        Some(outcomes)
    }

    /// Records each row as a request of its own. Returns its index in the batch with the outcome.
    async fn record(
        &self,
        inner: &InferenceInner,
        facts: RequestFacts<'_>,
        latency: Duration,
        response: &NodeResponse,
        by_row: &ResponseRows,
    ) -> Vec<(usize, Result<(), InferError>)> {
        let mut recorded = Vec::with_capacity(self.rows.len());
        let mut awaiting_disk = Vec::new();
        let has_non_finite = non_finite::is_in(&response.response);
        for (index, (Row { routed, context, .. }, index_in_group)) in
            self.rows.iter().zip(self.range.clone()).enumerate()
        {
            // Only the inference log needs the values of a row.
            let rules = inner.inference_logger.rules_for(&routed.decision);
            let own_request = rules.as_ref().map(|_| self.group.request.take(&[index_in_group]));
            let own_answer = rules.as_ref().map(|_| {
                Box::new(NodeResponse::new(by_row.row(index), response.notes.clone(), response.serving_node))
            });
            let request = own_request.as_ref().unwrap_or_else(|| self.group.request.frame());
            let mut open = inner.open_record(
                request,
                RequestFacts { context, routed, ..facts },
                self.group.record(index_in_group),
            );
            if has_non_finite || open.count.wants_sample() {
                open.count.scan(&by_row.row(index));
            }
            let outcome = async move {
                (index, open.record(latency, Ok(own_answer.as_deref().unwrap_or(response))).await)
            };

            // Only rows whose logging is required wait for the disk. They wait together, to share its syncs.
            if rules.is_some_and(|rules| rules.is_required) {
                awaiting_disk.push(outcome);
            } else {
                recorded.push(outcome.await);
            }
        }

        recorded.extend(join_all(awaiting_disk).await);
        recorded
    }

    fn served_rows(
        &self,
        Prediction { mut response, decision_params, .. }: Prediction,
        indexes: &[usize],
    ) -> ServedRows {
        let rows = indexes.iter().map(|index| self.rows[*index]);
        let mut decisions = Vec::new();
        if let Some(decision_params) = decision_params {
            decision_params.write_shared(&mut response.parameters);
            decisions.extend(rows.clone().map(|row| row.routed.decision.to_text()));
        }
        let mut defaults =
            Vec::from_iter(indexes.iter().map(|index| self.group.default_names(self.range.start + index)));
        if defaults.iter().all(String::is_empty) {
            defaults.clear();
        }
        ServedRows { rows: rows.map(|row| row.index).collect(), response, decisions, defaults }
    }
}
