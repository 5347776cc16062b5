//! Adds the looked-up inputs to one request. It gets the inputs of every version of its model, so that the live
//! version, shadows, a retry and the inference log share one round trip. A lookup reads model inputs from a feature
//! store.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use parking_lot::Mutex;
use starling_domain::Version;
use starling_domain::models::{DataType, NamedMatrix};
use starling_engine::InferError;
use starling_engine::message_tensors::push_input;
use starling_engine::tensor::feast_times::FEAST_PARAMETER;
use starling_engine::tensor::gaps::parameters as gap_parameters;
use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};
use starling_tensors::stored_values::InputBuilder;

use super::defaults::{LookupRecord, UsedDefaults};
use super::fetch::{ADDED_BYTES_MAX, FetchContext, Fetched, MissingInput, Task, too_large};
use super::gaps::{MissReason, no_value, push};
use super::ids::ValueFormat;
use super::links::Links;
use super::tally::Tally;
use super::upstream::{Cause, UpstreamModels, row_count};
use super::{EntityId, FeatureStores, ValueCounts, ids, overrides};
use crate::context::RequestContext;
use crate::request_schema::RequestSchema;
use crate::request_schema::bindings::{BoundInput, BoundLookup};
use crate::routing::router::Routed;
use crate::routing::routing_table::VersionId;
use crate::scheduling::admission::AdmissionPermit;
use crate::traffic::LookupOutcome;

/// A shadow that gets no copy of a request, because it lacks an input or would get a default for a failed store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SkippedShadow {
    pub(crate) version: VersionId,
    /// True if a store failed, which is not the shadow's fault. If false, the skipped request counts as its error.
    pub(crate) is_outage: bool,
}

/// A request that has its looked-up inputs.
pub(crate) struct FilledRequest {
    pub(crate) took: Duration,
    /// Set if the chosen version is a rollout's candidate, and lacks an input although the stable version has all of
    /// its own. The request then counts as the candidate's error.
    pub(crate) candidate_error: Option<InferError>,
    /// Set if the candidate lacks its input because a store fails. That is not the candidate's fault, so the request
    /// goes to the stable version, and is counted as if the caller had asked for that version.
    pub(crate) stand_in: Option<Routed>,
    pub(crate) lacking_shadows: Vec<SkippedShadow>,
    /// False if the caller has sent every input itself.
    pub(crate) has_values: bool,
    /// Whether each row got the same inputs as it would in a request of its own. A missing value in one row can change
    /// the type of its whole column, or leave the column out.
    pub(super) is_by_row: bool,
    /// The defaults used for the inputs of all versions.
    pub(super) defaults: UsedDefaults,
    /// The defaults used for the inputs of the chosen version.
    pub(super) own_defaults: UsedDefaults,
    pub(crate) links: Links,
}

impl FilledRequest {
    pub(crate) fn record(&self) -> LookupRecord {
        let outcome = match &self.candidate_error {
            Some(_) if self.stand_in.is_some() => LookupOutcome::Complete,
            Some(_) => LookupOutcome::Lacking,
            None if self.own_defaults.is_empty() => LookupOutcome::Complete,
            None => LookupOutcome::Defaulted,
        };
        LookupRecord { outcome, defaults: [self.defaults.names(), self.links.parameters(0)].concat() }
    }

    /// Lists in the response which inputs of the chosen version got defaults. After a retry on another version, it
    /// lists those of all versions. `ranked` has the rows of the request that remain after ranking.
    pub(crate) fn name_defaults(
        &self,
        response: &mut ModelInferResponse,
        is_retried: bool,
        ranked: Option<&[usize]>,
    ) {
        let defaults = if is_retried { &self.defaults } else { &self.own_defaults };
        let names = ranked.map_or_else(|| defaults.names(), |rows| defaults.in_rows(rows).names());
        response.parameters.extend(names);
    }
}

/// The state of one request while its inputs are added.
#[derive(Clone)]
struct FillState<'a> {
    routed: &'a Routed,
    defaults: UsedDefaults,
    /// Only for the inputs that the chosen version takes.
    own_defaults: UsedDefaults,
    added_bytes: usize,
    /// If a store is down, the request fails instead of getting defaults. Set for stream jobs (Kafka), which retry.
    waits_for_stores: bool,
    candidate_error: Option<InferError>,
    /// The candidate lacks an input because a store is down.
    has_outage: bool,
    lacking_shadows: Vec<SkippedShadow>,
    /// The stable version of the rollout lacks an input too.
    stable_misses_input: bool,
    is_by_row: bool,
}

/// The stored rows for the ids of a request, which are not among its inputs yet.
pub(crate) struct FetchedRows<'a> {
    filling: FillState<'a>,
    tasks: Vec<Task<'a>>,
    /// The fetched rows for each entry of `tasks`.
    rows: Vec<Fetched>,
    took: Duration,
}

/// One row of a request whose stored rows are fetched already.
#[derive(Clone, Copy)]
pub(crate) struct FetchedRow<'a> {
    pub(crate) fetched: &'a FetchedRows<'a>,
    pub(crate) row: usize,
    /// Whether its unusable values and defaults are in the metrics already.
    pub(crate) is_counted: bool,
}

impl FetchedRow<'_> {
    fn stored(&self, lookup: &BoundLookup) -> Option<Fetched> {
        let task = self.fetched.tasks.iter().position(|task| std::ptr::eq(task.lookup, lookup))?;
        let all = &self.fetched.rows[task];
        Some(Fetched {
            rows: vec![all.rows.get(self.row)?.clone()],
            outcomes: Vec::from_iter(all.outcome(self.row).cloned()),
        })
    }
}

#[derive(Clone, Copy)]
pub(crate) struct InputSources<'a> {
    pub(crate) stores: &'a FeatureStores,
    pub(crate) models: &'a dyn UpstreamModels,
}

impl InputSources<'_> {
    /// Fetches and adds the looked-up inputs of a request.
    pub(crate) async fn fill(
        &self,
        request: &mut ModelInferRequest,
        routed: &Routed,
        context: &RequestContext<'_>,
        permit: &mut AdmissionPermit,
        prefetched: Option<FetchedRow<'_>>,
    ) -> Result<Box<FilledRequest>, InferError> {
        let fetched = self.fetch(request, routed, &[context], permit, prefetched).await?;
        let (filled, tally) = fetched.add(request);
        if prefetched.is_none_or(|prefetched| !prefetched.is_counted) {
            tally.count();
        }
        filled
    }

    /// Fetches the stored rows, but reuses `prefetched` if the request is one row of a batch that was fetched before.
    /// Fails if the request has an input that it may not send, or lacks a key. `contexts` has one entry, or one for each
    /// message of a stream.
    pub(crate) async fn fetch<'a>(
        &self,
        request: &ModelInferRequest,
        routed: &'a Routed,
        contexts: &[&RequestContext<'_>],
        permit: &mut AdmissionPermit,
        prefetched: Option<FetchedRow<'_>>,
    ) -> Result<FetchedRows<'a>, InferError> {
        let started = Instant::now();
        let context = contexts[0];
        let is_from_stream_job = context.transaction.is_some();
        let mut filling = FillState {
            routed,
            defaults: UsedDefaults::default(),
            own_defaults: UsedDefaults::default(),
            added_bytes: 0,
            waits_for_stores: is_from_stream_job && !context.defaults_in_outage,
            candidate_error: None,
            has_outage: false,
            lacking_shadows: Vec::new(),
            stable_misses_input: false,
            is_by_row: true,
        };

        let tasks = filling.plan(self.stores, request, contexts.len())?;
        let mut known_bytes = 0_usize;
        for task in &tasks {
            known_bytes = known_bytes.saturating_add(task.known_bytes());
            if known_bytes > ADDED_BYTES_MAX {
                return Err(too_large(task.lookup));
            }
        }

        permit.grow(known_bytes as u64)?;
        let fetching = &FetchContext {
            deadline: context.deadline,
            is_from_stream_job,
            is_alone: permit.is_alone(),
            permit: Mutex::new(permit),
        };
        let rows = try_join_all(tasks.iter().map(|task| async move {
            match (prefetched.and_then(|prefetched| prefetched.stored(task.lookup)), &task.lookup.upstream) {
                (Some(row), _) => Ok(row),
                (None, Some(upstream)) => {
                    self.call_upstream(task, upstream, request, routed, contexts, fetching).await
                }
                (None, None) => Ok(Fetched { rows: task.fetch(fetching).await?, outcomes: Vec::new() }),
            }
        }))
        .await?;
        Ok(FetchedRows { filling, tasks, rows, took: started.elapsed() })
    }
}

impl FetchedRows<'_> {
    /// Adds the inputs to the request for which they were fetched. Fails if the chosen version lacks an input without
    /// a default, unless that is a candidate's error.
    pub(super) fn add(
        &self,
        request: &mut ModelInferRequest,
    ) -> (Result<Box<FilledRequest>, InferError>, Tally<'_>) {
        let started = Instant::now();
        let mut filling = self.filling.clone();
        let mut tally = Tally::default();
        let added = self.tasks.iter().zip(&self.rows).try_for_each(|(task, rows)| {
            let mut counts = ValueCounts::default();
            let mut wanted = task.wanted.iter();
            let added =
                wanted.try_for_each(|it| filling.add(request, task, it, rows, &mut counts, &mut tally));
            tally.add_values(task, counts);
            added
        });

        let filled = added.and_then(|()| {
            let candidate_error = match filling.candidate_error {
                Some(error) if filling.stable_misses_input => return Err(error),
                // The caller's status code stays the same, but the rollout counts this as the version's error.
                Some(error) => Some(match error.into_description_only() {
                    InferError::InvalidArgument(reason) => InferError::RefusedByModel(reason),
                    other => other,
                }),
                None => None,
            };
            let calls = self.tasks.iter().zip(&self.rows).filter(|(task, _)| task.lookup.upstream.is_some());
            let links = calls.map(|(task, fetched)| {
                (
                    task.lookup.inputs[0].name.clone(),
                    fetched.outcomes.iter().map(|it| it.link.clone()).collect(),
                )
            });

            let rollout_in_outage = if filling.has_outage { filling.routed.rollout() } else { None };
            Ok(Box::new(FilledRequest {
                took: self.took + started.elapsed(),
                candidate_error,
                stand_in: rollout_in_outage
                    .map(|rollout| filling.routed.clone().redirected_to(Arc::clone(&rollout.stable))),
                lacking_shadows: filling.lacking_shadows,
                has_values: !self.tasks.is_empty(),
                is_by_row: filling.is_by_row,
                defaults: filling.defaults,
                own_defaults: filling.own_defaults,
                links: Links(links.collect()),
            }))
        });
        (filled, tally)
    }
}

/// The request fields that a lookup sends to its store. With Feast, a key that the model takes as a float is sent as a
/// number, because it may be an input of an on-demand view (request data) rather than an id.
fn sent_fields<'a>(lookup: &'a BoundLookup, schema: &RequestSchema) -> Vec<(&'a String, ValueFormat)> {
    let is_float = |field: &str| schema.input_type(field).is_some_and(|(data_type, _)| data_type.is_float());
    let form = |key: &str| {
        if lookup.request_data.is_some() && is_float(key) { ValueFormat::Number } else { ValueFormat::Id }
    };
    let keys = lookup.key_fields.iter().map(|key| (key, form(key)));
    keys.chain(lookup.request_data.iter().flatten().map(|field| (field, ValueFormat::Json))).collect()
}

impl<'a> FillState<'a> {
    /// Returns a task for each lookup that must supply inputs to this request, whose rows may be several `messages`.
    fn plan(
        &mut self,
        stores: &FeatureStores,
        request: &ModelInferRequest,
        messages: usize,
    ) -> Result<Vec<Task<'a>>, InferError> {
        let routed = self.routed;
        let sent = sent_inputs(request, &routed.model.schema.matrices);
        let mut tasks = Vec::new();
        for lookup in &routed.model.declared.lookups {
            let mut wanted = missing_inputs(routed, lookup, request, &sent)?;
            if wanted.is_empty() {
                continue;
            }

            let fields = sent_fields(lookup, &routed.model.schema);
            let ids = if lookup.upstream.is_some() {
                let rows = if messages > 1 { messages } else { row_count(request, &routed.model.schema) };
                if rows > ADDED_BYTES_MAX / size_of::<EntityId>() {
                    return Err(too_large(lookup));
                }
                Ok(vec![EntityId::new(); rows])
            } else if lookup.key_fields.is_empty() {
                Err(InferError::Unavailable(format!(
                    "lookup '{}' does not exist; `starling apply` creates it",
                    lookup.name
                )))
            } else {
                ids::from_request(request, &fields).map_err(|reason| {
                    InferError::InvalidArgument(format!("lookup '{}': {reason}", lookup.name))
                })
            };

            match ids {
                Ok(mut ids) => {
                    // The gaps in an input that the caller sent can be filled only if it has one row for each id.
                    wanted.retain(|it| it.sent.as_ref().is_none_or(|sent| sent.rows.len() == ids.len()));
                    // A row whose values the caller has all sent needs no lookup. Clearing its id skips it.
                    for (row, id) in ids.iter_mut().enumerate() {
                        if wanted
                            .iter()
                            .all(|it| it.sent.as_ref().is_some_and(|sent| sent.rows[row].is_some()))
                        {
                            id.iter_mut().for_each(String::clear);
                        }
                    }
                    let are_json = fields.iter().map(|(_, form)| *form != ValueFormat::Id).collect();
                    let store = if lookup.upstream.is_none() { stores.get(&lookup.name) } else { None };
                    tasks.push(Task { lookup, store, wanted, ids, are_json });
                }
                Err(error) => {
                    // Without a key, the missing values of an overridable input stay.
                    wanted.retain(|wanted| wanted.sent.is_none());
                    wanted.iter().try_for_each(|wanted| self.leave_out(wanted, false, || error.clone()))?
                }
            }
        }

        Ok(tasks)
    }

    /// Builds one input and adds it to the request. Each row takes the first that exists of the sent value, the stored
    /// value and the default.
    fn add<'t>(
        &mut self,
        request: &mut ModelInferRequest,
        task: &'t Task<'a>,
        wanted: &MissingInput<'a>,
        fetched: &Fetched,
        counts: &mut ValueCounts,
        tally: &mut Tally<'t>,
    ) -> Result<(), InferError> {
        let lookup = task.lookup;
        let rows = &fetched.rows;
        let BoundInput { name, default, defaults_to_missing, max_age, .. } = wanted.binding;
        let mut column = InputBuilder::new(wanted.data_type, wanted.shape);
        let mut defaulted = Vec::new();
        let mut has_failed = false;
        for (row_index, row) in rows.iter().enumerate() {
            if let Some(sent) = &wanted.sent
                && let Some(raw) = &sent.rows[row_index]
            {
                if !column.push_raw(raw, sent.width) {
                    // The version reports the invalid shape later.
                    return Ok(());
                }
            } else if let Err(miss) = push(&mut column, row, wanted.index, *max_age) {
                match miss {
                    MissReason::NoRow(_) | MissReason::Failed(_) => {}
                    MissReason::NoField => counts.missing += 1,
                    MissReason::Stale => counts.stale += 1,
                    MissReason::WrongType => counts.wrong_type += 1,
                }

                let row = (rows.len() > 1).then_some(row_index + 1);
                let outcome = fetched.outcome(row_index);
                let cause = outcome.map(|outcome| outcome.cause());
                let is_down = matches!(miss, MissReason::Failed(_)) || cause == Some(Cause::Outage);
                let waits = is_down && self.waits_for_stores;
                // The failure of an upstream model counts against no version or shadow of this one.
                let is_outage = is_down || cause == Some(Cause::Model);
                has_failed |= is_outage;

                // Without a default, a value that the caller left missing stays missing if the store has none either.
                let stays_missing = default.is_none()
                    && wanted.sent.is_some()
                    && !is_outage
                    && !matches!(miss, MissReason::WrongType);
                let is_filled = !waits
                    && cause != Some(Cause::Caller)
                    && match default {
                        Some(default) => column.push(default),
                        None => (*defaults_to_missing || stays_missing) && column.push_missing_row(),
                    };
                if !is_filled {
                    let error = || match outcome {
                        Some(outcome) => {
                            let output = &lookup.fields[wanted.index];
                            let misfit = format!(
                                "'{output}' is missing, is not finite, or is not {}",
                                column.expected()
                            );
                            outcome.error_for(name, &lookup.name, &misfit)
                        }
                        None => no_value(lookup, wanted, row, &miss, &column.expected(), waits),
                    };
                    return self.leave_out(wanted, is_outage, error);
                }

                defaulted.push(row_index);
            }

            if self.added_bytes + column.bytes() > ADDED_BYTES_MAX {
                return Err(too_large(lookup));
            }
        }

        counts.defaults += defaulted.len() as u64;
        self.record_defaults(task, wanted, &defaulted, rows.len(), has_failed, tally);
        self.append(request, lookup, wanted, column);
        Ok(())
    }

    /// Records which of an input's `rows` got their default. `has_failed` is set if an outage is the reason for any.
    fn record_defaults<'t>(
        &mut self,
        task: &'t Task<'a>,
        wanted: &MissingInput<'a>,
        defaulted: &[usize],
        rows: usize,
        has_failed: bool,
        tally: &mut Tally<'t>,
    ) {
        let BoundInput { name, default, defaults_to_missing, .. } = wanted.binding;
        if task.lookup.upstream.is_some() && wanted.sent.is_none() {
            let streaks = &self.routed.model.default_streaks;
            tally.add_upstream(streaks, name, defaulted.len() as u64, defaulted.len() < rows);
        }
        if has_failed {
            self.withhold_from_shadows(name, true);
        } else if (default.is_some() || *defaults_to_missing) && wanted.sent.is_none() {
            tally.add_defaults(task, wanted.index, defaulted.len() as u64, defaulted.len() < rows);
        }

        self.defaults.add(name, defaulted, rows);
        if !defaulted.is_empty() && takes(&self.routed.model.schema, &self.routed.version.version, name) {
            self.own_defaults.add(name, defaulted, rows);
        }
    }

    /// Adds a finished input to the request, in place of the one that the caller has sent with gaps.
    fn append(
        &mut self,
        request: &mut ModelInferRequest,
        lookup: &BoundLookup,
        wanted: &MissingInput<'_>,
        column: InputBuilder<'_>,
    ) {
        let name = &wanted.binding.name;
        self.added_bytes += column.bytes();
        let (shape, contents) = column.finish();
        let mut parameters = gap_parameters(&contents, wanted.data_type);
        self.is_by_row &= parameters.is_empty();
        if lookup.request_data.is_some() && wanted.data_type == DataType::Bytes {
            parameters.push((FEAST_PARAMETER.to_owned(), InferParameter::TRUE));
        }
        push_input(request, name, contents.data_type, shape, contents.raw.into());
        if let Some(added) = request.inputs.last_mut() {
            added.parameters.extend(parameters);
        }

        if wanted.sent.is_some() {
            // The new tensor is the last one, so `swap_remove` puts it where the sent one was.
            let sent = request.inputs.iter().position(|input| input.name == *name).unwrap_or_default();
            request.inputs.swap_remove(sent);
            if sent < request.raw_input_contents.len() {
                request.raw_input_contents.swap_remove(sent);
            }
        }
    }

    /// Handles an input that cannot be supplied. Shadows that take it are skipped. If the chosen version takes it, the
    /// request fails. If the stable version could serve instead, the error is saved for `FetchedRows::add` to decide.
    fn leave_out(
        &mut self,
        wanted: &MissingInput<'_>,
        is_outage: bool,
        error: impl FnOnce() -> InferError,
    ) -> Result<(), InferError> {
        let name = &wanted.binding.name;
        let Routed { model, version, .. } = self.routed;
        let stable = self.routed.rollout().map(|rollout| &rollout.stable);
        let stable_takes_input = stable.is_none_or(|stable| takes(&model.schema, &stable.version, name));
        self.stable_misses_input |= stable_takes_input;
        self.is_by_row = false;
        if takes(&model.schema, &version.version, name) {
            let has_stand_in = self.routed.rollout().is_some_and(|rollout| rollout.stands_in);
            if stable_takes_input || is_outage && !has_stand_in {
                return Err(error());
            }
            self.has_outage |= is_outage;
            self.candidate_error.get_or_insert_with(error);
        }
        self.withhold_from_shadows(name, is_outage);
        Ok(())
    }

    fn withhold_from_shadows(&mut self, input: &str, is_outage: bool) {
        let model = &self.routed.model;
        let lacking =
            model.shadows.iter().filter(|shadow| takes(&model.schema, &shadow.version.version, input));
        self.lacking_shadows
            .extend(lacking.map(|shadow| SkippedShadow { version: shadow.version.id, is_outage }));
    }
}

/// The names of the request's inputs. Features can be sent as one 2-D tensor (a matrix) or as named columns. A sent
/// matrix also counts as all its columns, and a sent column also counts as its matrix.
fn sent_inputs<'a>(request: &'a ModelInferRequest, matrices: &'a [NamedMatrix]) -> HashSet<&'a str> {
    let mut sent: HashSet<&str> = request.inputs.iter().map(|input| input.name.as_str()).collect();
    let mut implied = Vec::new();
    for matrix in matrices {
        let name = matrix.input.name.as_str();
        let width = matrix.columns.len() as i64;
        if request.inputs.iter().any(|input| input.name == name && input.shape.last() == Some(&width)) {
            implied.extend(matrix.columns.iter().map(String::as_str));
        } else if matrix.columns.iter().any(|column| sent.contains(column.as_str())) {
            implied.push(name);
        }
    }
    sent.extend(implied);
    sent
}

/// The inputs that a lookup must supply. Fails if the request has one of them that is not overridable.
fn missing_inputs<'a>(
    routed: &'a Routed,
    lookup: &'a BoundLookup,
    request: &ModelInferRequest,
    sent: &HashSet<&str>,
) -> Result<Vec<MissingInput<'a>>, InferError> {
    let schema = &routed.model.schema;
    let version = &routed.version.version;
    let mut wanted = Vec::with_capacity(lookup.inputs.len());
    for (index, binding) in lookup.inputs.iter().enumerate() {
        let name = binding.name.as_str();
        // Prefer the chosen version's type. If the schema was built from that version, it finds the type faster.
        let own_input = if version.ordinal == schema.ordinal {
            None
        } else {
            version.signature.inputs.iter().find(|input| input.name == name)
        };
        let own_type = own_input.map(|input| (input.data_type, &input.shape[..]));
        let Some((data_type, shape)) = own_type.or_else(|| schema.input_type(name)) else { continue };

        if !sent.contains(name) {
            wanted.push(MissingInput { binding, index, data_type, shape, sent: None });
        } else if binding.is_overridable {
            let sent = overrides::with_missing_values(request, name, data_type);
            if sent.is_some() {
                wanted.push(MissingInput { binding, index, data_type, shape, sent });
            }
        } else if lookup.upstream.is_some() {
            return Err(InferError::InvalidArgument(format!(
                "input '{name}' of model '{}' comes from model '{}', so a request must not have it; send only the other fields, by name, or set `override: true` to use the sent value instead",
                routed.model.model.name, lookup.name
            )));
        } else {
            return Err(InferError::InvalidArgument(format!(
                "input '{name}' of model '{}' comes from lookup '{}', so a request must not have it; send '{}' instead, or set `override: true` for the input",
                routed.model.model.name,
                lookup.name,
                lookup.key_fields.join("', '")
            )));
        }
    }

    Ok(wanted)
}

pub(super) fn takes(schema: &RequestSchema, version: &Version, input: &str) -> bool {
    version.signature.knows_input(input)
        || schema.inputs_by_column(version).iter().any(|own| own.name == input)
}
