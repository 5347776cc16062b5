//! Adds the looked-up inputs to one request. It gets the inputs of every version of its model, so that the live
//! version, shadows, a retry and the inference log share one round trip.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::future::join_all;
use starling_domain::Version;
use starling_domain::models::{DataType, NamedMatrix};
use starling_engine::InferError;
use starling_engine::message_tensors::push_input;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_tensors::stored_values::InputBuilder;

use super::bindings::{BoundInput, BoundLookup};
use super::defaults::UsedDefaults;
use super::{EntityId, FeatureStore, FeatureStores, StoreQuery, StoredRow, StoredValue, ValueCounts, ids};
use crate::RequestContext;
use crate::request_schema::RequestSchema;
use crate::routing::router::Routed;
use crate::scheduling::local::core;

/// Most bytes that lookups add to one request.
const ADDED_BYTES_MAX: usize = 64 << 20;

/// A request that has its looked-up inputs.
pub(crate) struct FilledRequest<'a> {
    /// The request's context, with its arrival moved to the end of the lookups. A slow store therefore makes no
    /// version look slow.
    pub(crate) context: RequestContext<'a>,
    /// False if a shadow lacks an input, or has a default because a store failed. Its result would say nothing about
    /// the shadow.
    pub(crate) suits_shadows: bool,
    /// False if the caller has sent every input itself.
    pub(crate) has_values: bool,
    defaults: UsedDefaults,
    own_defaults: UsedDefaults,
}

impl FilledRequest<'_> {
    /// Names the defaults of the chosen version. After a retry on another version, names those of all versions.
    pub(crate) fn name_defaults(&self, response: &mut ModelInferResponse, is_retried: bool) {
        let defaults = if is_retried { &self.defaults } else { &self.own_defaults };
        defaults.write(&mut response.parameters);
    }
}

/// An input that some version takes and the request does not have.
struct Wanted<'a> {
    binding: &'a BoundInput,
    /// Index of its field in the stored rows.
    place: usize,
    data_type: DataType,
    shape: &'a [i64],
}

/// The work for one lookup.
struct Task<'a> {
    lookup: &'a BoundLookup,
    store: Option<Arc<dyn FeatureStore>>,
    wanted: Vec<Wanted<'a>>,
    ids: Vec<EntityId>,
}

/// The reason why a row has no usable value for an input.
enum Gap<'a> {
    NoRow(&'static str),
    NoField,
    Stale,
    WrongType,
    Failed(&'a str),
}

/// The state of one request while its inputs are added.
struct Filling<'a> {
    routed: &'a Routed,
    defaults: UsedDefaults,
    /// Only for the inputs that the chosen version takes.
    own_defaults: UsedDefaults,
    added_bytes: usize,
    suits_shadows: bool,
}

impl FeatureStores {
    /// Fails if the request has an input that it may not send, or if the chosen version lacks an input without a
    /// default.
    pub(crate) async fn fill<'a>(
        &self,
        request: &mut ModelInferRequest,
        routed: &Routed,
        context: &RequestContext<'a>,
    ) -> Result<Box<FilledRequest<'a>>, InferError> {
        let began = Instant::now();
        let (defaults, own_defaults) = Default::default();
        let mut filling = Filling { routed, defaults, own_defaults, added_bytes: 0, suits_shadows: true };
        let tasks = filling.plan(self, request)?;
        let fetched = join_all(tasks.iter().map(|task| task.fetch(context.deadline))).await;
        for (task, rows) in tasks.iter().zip(&fetched) {
            let mut counts = ValueCounts::default();
            let added = task
                .wanted
                .iter()
                .try_for_each(|wanted| filling.add(request, task.lookup, wanted, rows, &mut counts));
            if let Some(store) = &task.store {
                store.count(counts);
            }
            added?;
        }
        let Filling { defaults, own_defaults, suits_shadows, .. } = filling;
        defaults.write(&mut request.parameters);
        let context = RequestContext { arrived: context.arrived + began.elapsed(), ..context.clone() };
        Ok(Box::new(FilledRequest {
            context,
            suits_shadows,
            has_values: !tasks.is_empty(),
            defaults,
            own_defaults,
        }))
    }
}

impl Task<'_> {
    async fn fetch(&self, deadline: Option<Instant>) -> Vec<StoredRow> {
        let query =
            StoreQuery { ids: &self.ids, fields: &self.lookup.fields, deadline, core: core::current() };
        match &self.store {
            Some(store) => store.fetch(query).await,
            None => vec![StoredRow::Failed("this node has no client for it yet".into()); self.ids.len()],
        }
    }
}

impl<'a> Filling<'a> {
    fn plan(
        &mut self,
        stores: &FeatureStores,
        request: &ModelInferRequest,
    ) -> Result<Vec<Task<'a>>, InferError> {
        let routed = self.routed;
        let sent = sent_inputs(request, &routed.model.schema.matrices);
        let mut tasks = Vec::new();
        for lookup in &routed.model.declared.lookups {
            let wanted = wanted(routed, lookup, &sent)?;
            if wanted.is_empty() {
                continue;
            }
            let ids = match lookup.key_fields.is_empty() {
                true => Err(InferError::Unavailable(format!(
                    "lookup '{}' does not exist; `starling apply` creates it",
                    lookup.name
                ))),
                false => ids::of(request, &lookup.key_fields)
                    .map_err(|why| InferError::InvalidArgument(format!("lookup '{}': {why}", lookup.name))),
            };
            match ids {
                Ok(ids) => tasks.push(Task { lookup, store: stores.get(&lookup.name), wanted, ids }),
                Err(error) => {
                    wanted.iter().try_for_each(|wanted| self.leave_out(wanted, || error.clone()))?
                }
            }
        }
        Ok(tasks)
    }

    fn add(
        &mut self,
        request: &mut ModelInferRequest,
        lookup: &BoundLookup,
        wanted: &Wanted<'_>,
        rows: &[StoredRow],
        counts: &mut ValueCounts,
    ) -> Result<(), InferError> {
        let BoundInput { name, default, max_age, .. } = wanted.binding;
        let mut column = InputBuilder::new(wanted.data_type, wanted.shape);
        let (mut defaulted, mut has_failed) = (Vec::new(), false);
        for (number, row) in rows.iter().enumerate() {
            if let Err(gap) = push(&mut column, row, wanted.place, *max_age) {
                match gap {
                    Gap::NoRow(_) => {}
                    Gap::NoField => counts.missing += 1,
                    Gap::Stale => counts.stale += 1,
                    Gap::WrongType => counts.wrong_type += 1,
                    Gap::Failed(_) => has_failed = true,
                }
                if !default.as_ref().is_some_and(|default| column.push(default)) {
                    let row = (rows.len() > 1).then_some(number + 1);
                    return self
                        .leave_out(wanted, || no_value(lookup, wanted, row, &gap, &column.expected()));
                }
                defaulted.push(number);
            }
            if self.added_bytes + column.bytes() > ADDED_BYTES_MAX {
                return Err(InferError::InvalidArgument(format!(
                    "lookup '{}': the values for this request exceed {ADDED_BYTES_MAX} bytes; send fewer rows",
                    lookup.name
                )));
            }
        }
        if has_failed {
            self.withhold_from_shadows(name);
        }
        counts.defaults += defaulted.len() as u64;
        self.defaults.add(name, &defaulted, rows.len());
        if !defaulted.is_empty() && takes(&self.routed.model.schema, &self.routed.version.version, name) {
            self.own_defaults.add(name, &defaulted, rows.len());
        }
        self.added_bytes += column.bytes();
        let (shape, raw) = column.finish();
        push_input(request, name, wanted.data_type, shape, raw);
        Ok(())
    }

    /// Fails the request if the chosen version takes the input. Other versions do not matter to the caller.
    fn leave_out(
        &mut self,
        wanted: &Wanted<'_>,
        error: impl FnOnce() -> InferError,
    ) -> Result<(), InferError> {
        let name = &wanted.binding.name;
        if takes(&self.routed.model.schema, &self.routed.version.version, name) {
            return Err(error());
        }
        self.withhold_from_shadows(name);
        Ok(())
    }

    fn withhold_from_shadows(&mut self, input: &str) {
        let model = &self.routed.model;
        self.suits_shadows = self.suits_shadows
            && !model.shadows.iter().any(|shadow| takes(&model.schema, &shadow.version.version, input));
    }
}

/// The names of the request's inputs. A matrix and its columns stand for each other.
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

fn wanted<'a>(
    routed: &'a Routed,
    lookup: &'a BoundLookup,
    sent: &HashSet<&str>,
) -> Result<Vec<Wanted<'a>>, InferError> {
    let (schema, version) = (&routed.model.schema, &routed.version.version);
    let mut wanted = Vec::with_capacity(lookup.inputs.len());
    for (place, binding) in lookup.inputs.iter().enumerate() {
        let name = binding.name.as_str();
        // The schema has the types of the main version, and finds them faster.
        let own = || version.signature.inputs.iter().find(|input| input.name == name);
        let own = (version.ordinal != schema.ordinal).then(own).flatten();
        let own = own.map(|input| (input.data_type, &input.shape[..]));
        let Some((data_type, shape)) = own.or_else(|| schema.input_type(name)) else { continue };
        if !sent.contains(name) {
            wanted.push(Wanted { binding, place, data_type, shape });
        } else if !binding.is_overridable {
            return Err(InferError::InvalidArgument(format!(
                "input '{name}' of model '{}' comes from lookup '{}', so a request must not have it; send '{}' in its place, or set `override: true` for the input",
                routed.model.model.name,
                lookup.name,
                lookup.key_fields.join("', '")
            )));
        }
    }
    Ok(wanted)
}

fn takes(schema: &RequestSchema, version: &Version, input: &str) -> bool {
    version.signature.knows_input(input)
        || schema.inputs_by_column(version).iter().any(|own| own.name == input)
}

/// Appends the stored value of one row.
fn push<'a>(
    column: &mut InputBuilder<'_>,
    row: &'a StoredRow,
    place: usize,
    max_age: Option<Duration>,
) -> Result<(), Gap<'a>> {
    let StoredValue { text, updated } = match row {
        StoredRow::Found(values) => values.get(place).and_then(Option::as_ref).ok_or(Gap::NoField)?,
        StoredRow::Missing(why) => return Err(Gap::NoRow(why)),
        StoredRow::Failed(why) => return Err(Gap::Failed(why)),
    };
    let age = |updated: SystemTime| updated.elapsed().unwrap_or_default();
    if max_age.is_some_and(|max_age| updated.is_none_or(|updated| age(updated) > max_age)) {
        return Err(Gap::Stale);
    }
    column.push(text).then_some(()).ok_or(Gap::WrongType)
}

/// The error contains neither the id nor a stored value. Only a failure of the store is worth a retry.
fn no_value(
    lookup: &BoundLookup,
    wanted: &Wanted<'_>,
    row: Option<usize>,
    gap: &Gap<'_>,
    expected: &str,
) -> InferError {
    let (input, field) = (&wanted.binding.name, &lookup.fields[wanted.place]);
    let why = match gap {
        Gap::NoRow(why) => (*why).to_owned(),
        Gap::NoField => format!("the field '{field}' has no value"),
        Gap::Stale => format!("the field '{field}' is older than `maxAge`, or has no timestamp"),
        Gap::WrongType => format!("the field '{field}' cannot be read as {expected}"),
        Gap::Failed(why) => format!("the store failed ({why})"),
    };
    let row = row.map(|row| format!(", row {row}")).unwrap_or_default();
    let default = match wanted.binding.default {
        Some(_) => format!("the default of input '{input}' cannot be read as {expected}"),
        None => format!("input '{input}' has no default"),
    };
    let text = format!("lookup '{}'{row}: {why}, and {default}", lookup.name);
    match gap {
        Gap::Failed(_) => InferError::Unavailable(text),
        _ => InferError::InvalidArgument(text),
    }
}
