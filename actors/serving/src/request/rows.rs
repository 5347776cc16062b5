//! Serves many messages of a stream that came as the rows of one request. Each row is routed, counted and logged as a
//! request of its own, but the rows of one version share their lookups and their runs.
//!
//! Only what succeeds is done together. Any other row has not been counted yet, and takes the path of a single request,
//! with the version that it has drawn and the stored rows that were fetched for it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{StreamExt, stream};
use starling_engine::InferError;
use starling_engine::batching::request_rows::{RequestRows, ResponseRows, alike_rows, join};
use starling_engine::tensor::resolved_cells::RESOLVED_PARAMETER;
use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};
use tokio::sync::Semaphore;

use super::accounting::Arrived;
use super::pass_through::PassThroughTensors;
use super::serve::{Inference, Prediction};
use crate::context::{RequestContext, RoutingKey};
use crate::explanations;
use crate::lookups::{DEFAULTS_PARAMETER, Fetched, FetchedRow, FilledRequest, ROWS_PARAMETER};
use crate::parameters::ParameterMap;
use crate::request_schema::recent_fields::SentFields;
use crate::routing::router::Routed;
use crate::scheduling::admission::AdmissionPermit;
use crate::traffic::LookupOutcome;
use crate::versions::node_response::NodeResponse;
use crate::versions::request_timer::RequestTimer;
use crate::versions::request_timer::SHARED_RUN_PARAMETER;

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

/// Rows of one version that have all their inputs, in the same form.
struct Ready {
    /// Among the rows of that version.
    places: Vec<usize>,
    request: RequestRows,
    /// For each row, the inputs that got their default: those of the version, and those of all versions. Empty
    /// without lookups.
    defaults: Vec<(String, String)>,
}

impl Ready {
    /// `None` if the request cannot be divided into these rows, or its pass-through fields are refused.
    fn new(
        mut request: ModelInferRequest,
        routed: &Routed,
        places: Vec<usize>,
        defaults: Vec<(String, String)>,
    ) -> Option<Self> {
        request.parameters.retain(|name, _| name != DEFAULTS_PARAMETER && name != ROWS_PARAMETER);
        PassThroughTensors::of(&routed.model.schema, &routed.version.version.signature.outputs, &mut request)
            .ok()?;
        Some(Self { request: RequestRows::new(request, places.len())?, places, defaults })
    }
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
                _ => unrouted.push(call.answer_alone(index, context, None, None)),
            }
        }
        join_all(groups.values_mut().map(|rows| call.answer_timed_rows(rows))).await;
        let groups =
            join_all(groups.values().filter(|rows| !rows.is_empty()).map(|rows| call.answer_group(rows)));
        futures::future::join(groups, join_all(unrouted)).await;
    }
}

impl<'a> Call<'a> {
    async fn answer_alone(
        &self,
        index: usize,
        context: &RequestContext<'_>,
        routed: Option<&Routed>,
        fetched: Option<FetchedRow<'_>>,
    ) {
        let _turn = self.alone.acquire().await;
        let mut request = Box::new(self.request.take(&[index]));
        set_routing_key(&mut request.parameters, key_of(context));
        // The wait for its turn says nothing about its version.
        let context = RequestContext { arrived: Instant::now(), ..context.clone() };
        let answer = Box::pin(self.inference.predict_as(request, &context, routed, fetched.as_ref())).await;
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
            self.answer_alone(*index, context, Some(routed), None).await;
            timed += 1;
        }
        rows.drain(..timed);
        rows.iter_mut().for_each(|row| row.routed.is_crowded = true);
    }

    async fn answer_group(&self, rows: &[Row<'a>]) {
        let (inner, Row { routed, context, .. }, frame) =
            (&*self.inference.inner, &rows[0], self.request.frame());
        let (schema, run_rows) =
            (&routed.model.schema, inner.board.view().max_batch(routed.version.id).unwrap_or(1) as usize);
        let is_plain =
            frame.outputs.is_empty() && !explanations::is_wanted(frame) && routed.model.shadows.is_empty();
        let mut request = self.request.take(&Vec::from_iter(rows.iter().map(|row| row.index)));
        schema.correct_names(&mut request);
        let sent = SentFields::of(schema, &request);
        let (mut admitted, mut fetched) =
            (inner.admission.enter(&request).ok().filter(|_| rows.len() > 1), None);
        if let Some(permit) = admitted.as_mut().filter(|_| schema.has_lookups()) {
            fetched = inner.feature_stores.fetch(&request, (routed, context), permit, None).await.ok();
        }
        let all_ready = match (admitted.as_mut().filter(|_| run_rows > 1 && is_plain), &fetched) {
            (Some(permit), Some(fetched)) => self.fill_rows(request, rows, fetched, permit).await,
            (Some(_), None) if !schema.has_lookups() => {
                Vec::from_iter(Ready::new(request, routed, (0..rows.len()).collect(), Vec::new()))
            }
            _ => Vec::new(),
        };
        // For each row that has no outcome yet, whether its lookup is counted.
        let mut left = vec![Some(false); rows.len()];
        let runs = all_ready.iter().flat_map(|ready| {
            let ends = (0..ready.places.len()).step_by(run_rows.max(1));
            ends.map(move |first| (ready, first..ready.places.len().min(first + run_rows)))
        });
        let runs = runs.map(|(ready, range)| {
            let (places, sent) = (&ready.places[range.clone()], &sent);
            async move { (places, self.run(ready, range, rows, sent).await) }
        });
        let mut runs = stream::iter(Vec::from_iter(runs)).buffer_unordered(RUNS_AT_ONCE);
        while let Some((places, outcomes)) = runs.next().await {
            places.iter().for_each(|place| left[*place] = outcomes.is_none().then_some(true));
            outcomes.into_iter().flatten().for_each(self.emit);
        }
        drop(admitted);
        let alone = rows.iter().zip(left).enumerate().filter_map(|(place, (row, is_counted))| {
            let is_counted = is_counted?;
            let fetched = fetched.as_ref().map(|fetched| FetchedRow { fetched, row: place, is_counted });
            Some(self.answer_alone(row.index, row.context, Some(&row.routed), fetched))
        });
        join_all(Vec::from_iter(alone)).await;
    }

    /// Adds the looked-up inputs. Leaves out the rows that cannot get them.
    async fn fill_rows(
        &self,
        mut request: ModelInferRequest,
        rows: &[Row<'_>],
        fetched: &Fetched<'_>,
        permit: &mut AdmissionPermit,
    ) -> Vec<Ready> {
        let Row { routed, context, .. } = &rows[0];
        let (filled, tally) = fetched.add(&mut request, context);
        if let Some(filled) = filled.ok().filter(|filled| filled.is_by_row) {
            let defaults = (0..rows.len()).map(|row| filled.defaults_of_row(row)).collect();
            let ready = Ready::new(request, routed, (0..rows.len()).collect(), defaults);
            return Vec::from_iter(ready.inspect(|_| tally.count()));
        }
        // Each row is filled by itself, and those that end up alike are joined again.
        let (mut requests, mut by_row) = (Vec::new(), Vec::new());
        for (row, Row { index, .. }) in rows.iter().enumerate() {
            let mut request = self.request.take(&[*index]);
            routed.model.schema.correct_names(&mut request);
            let known = Some(FetchedRow { fetched, row, is_counted: false });
            let own =
                self.inference.inner.feature_stores.fetch(&request, (routed, context), permit, known).await;
            by_row.push(own.ok());
            requests.push(request);
        }
        let fill = |(own, request)| {
            let (filled, tally) = Fetched::add(Option::as_ref(own)?, request, context);
            Some((filled.ok().filter(|filled| filled.candidate_error.is_none())?, tally))
        };
        let mut filled: Vec<Option<(Box<FilledRequest<'_>>, _)>> =
            by_row.iter().zip(&mut requests).map(fill).collect();
        let alike = alike_rows(&requests, (0..rows.len()).filter(|row| filled[*row].is_some()));
        let ready = alike.into_iter().filter_map(|places| {
            let request = join(&Vec::from_iter(places.iter().map(|place| &requests[*place])));
            let own = places.iter().filter_map(|place| filled[*place].take());
            let (defaults, tallies): (_, Vec<_>) =
                own.map(|(it, tally)| (it.defaults_of_row(0), tally)).unzip();
            Ready::new(request, routed, places, defaults)
                .inspect(|_| tallies.into_iter().for_each(|it| it.count()))
        });
        ready.collect()
    }

    /// Runs this range of the ready rows. `None` if each of them must be answered alone.
    async fn run(
        &self,
        ready: &Ready,
        range: Range<usize>,
        rows: &[Row<'_>],
        sent: &SentFields,
    ) -> Option<Vec<RowsOutcome>> {
        let (first, rows) =
            (range.start, Vec::from_iter(ready.places[range.clone()].iter().map(|at| &rows[*at])));
        let (inner, Row { routed, context, .. }) = (&*self.inference.inner, *rows.get(1)?);
        let (arrived, version) = (Instant::now(), &routed.version);
        let mut request = Box::new(ready.request.take(&Vec::from_iter(range)));
        request.parameters.insert(SHARED_RUN_PARAMETER.to_owned(), InferParameter::TRUE);
        let of_run = RequestContext { arrived, ..(*context).clone() };
        let answer = inner.answer(request, version, &routed.decision, &of_run, Duration::ZERO).await.ok()?;
        let (latency, by) = (arrived.elapsed(), answer.by);
        let Some(by_row) = ResponseRows::new(answer.response.clone(), rows.len()) else {
            answer.account.into_iter().for_each(RequestTimer::discard);
            return None;
        };
        let mut frame = ready.request.frame().clone();
        let contexts =
            Vec::from_iter(rows.iter().map(|row| RequestContext { arrived, ..row.context.clone() }));
        let (mut defaults, mut logged_rows) =
            (Vec::with_capacity(rows.len()), Vec::with_capacity(rows.len()));
        let mut audited = Vec::new();
        for (place, (Row { routed, .. }, context)) in rows.iter().zip(&contexts).enumerate() {
            let (own, of_all) = ready.defaults.get(first + place).cloned().unwrap_or_default();
            let lookups = if own.is_empty() { LookupOutcome::Complete } else { LookupOutcome::Defaulted };
            defaults.push(own);
            if !ready.defaults.is_empty() {
                set_text(&mut frame.parameters, DEFAULTS_PARAMETER, &of_all);
            }
            // Only the inference log needs the values of a row.
            let rules = inner.capturing.rules_for(&routed.decision);
            let logged = rules.as_ref().map(|_| {
                let parameters = frame.parameters.clone();
                let request = ModelInferRequest { parameters, ..ready.request.take(&[first + place]) };
                let answer =
                    NodeResponse { response: by_row.row(place), by, account: None, retried_on: None };
                (request, Box::new(answer))
            });
            let arrived = Arrived { context, routed, counted: routed, lookups, sent };
            let account =
                inner.begin_account(logged.as_ref().map_or(&frame, |(request, _)| request), arrived);
            let (own, shared) = (logged.map(|(_, answer)| answer), &answer);
            let finished =
                async move { (place, account.finish(latency, Ok(own.as_deref().unwrap_or(shared))).await) };
            // Only these wait for the disk, and they share its syncs.
            match rules.is_some_and(|rules| rules.is_required) {
                true => audited.push(finished),
                false => logged_rows.push(finished.await),
            }
        }
        logged_rows.extend(join_all(audited).await);
        let (mut outcomes, mut answered) = (Vec::new(), Vec::with_capacity(rows.len()));
        for (place, logged) in logged_rows {
            match logged {
                Ok(()) => answered.push(place),
                Err(error) => outcomes.push(RowsOutcome::Alone(rows[place].index, Err(error))),
            }
        }
        answered.sort_unstable();
        let mut response = answer.response;
        if !outcomes.is_empty() {
            response = by_row.take(&answered);
            defaults = answered.iter().map(|place| std::mem::take(&mut defaults[*place])).collect();
        }
        let rows = answered.iter().map(|place| &rows[*place]);
        response.parameters.remove(RESOLVED_PARAMETER);
        response.model_version.clone_from(&version.ordinal_text);
        let mut decisions = Vec::new();
        if !context.quiet && !version.version.settings.quiet {
            let (label, epoch) = (version.version.label.to_string(), routed.decision.epoch.get().to_string());
            let shared = [("starling_version", label), ("starling_epoch", epoch)];
            response
                .parameters
                .extend(shared.map(|(name, text)| (name.to_owned(), InferParameter::text(text))));
            decisions = rows.clone().map(|row| row.routed.decision.to_text()).collect();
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
