//! Adds the fields of upstream models to a request schema. An upstream model gives one of its outputs to an input of
//! the downstream model, whose callers send the fields of both.

use std::sync::Arc;

use starling_domain::models::DataType;
use starling_domain::{Model, State};
use starling_tensors::names::{NameIndex, are_same_name};

use super::bindings::{self, BoundLookup, INPUTS_KIND};
use super::declared::{DeclaredFields, spec};
use super::{Presence, RequestField, RequestSchema};

/// Maximum number of models in a line, of which each takes an output of the next.
pub const LINE_MAX: usize = 4;

/// One call of an upstream model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upstream {
    /// Empty if the upstream model's route decides.
    pub version: String,
    /// The only fields and parameters that the model gets; `None` for all that it knows.
    pub sends: Option<Vec<String>>,
    /// `None` if the model or the version does not exist, or the line is a cycle or too long.
    pub schema: Option<Arc<RequestSchema>>,
    /// This model, and all that are upstream of it.
    pub(crate) models: Vec<String>,
}

impl Upstream {
    pub(super) fn new(state: &State, line: &[&str], name: &str, version: &str) -> Self {
        let mut models = vec![name.to_owned()];
        let mut schema_of = |model: &Model| {
            let pinned =
                if version.is_empty() { None } else { Some(model.version(&version.parse().ok()?)?.ordinal) };
            let lookups = bindings::in_line(state, &[line, &[name]].concat(), spec(state, INPUTS_KIND, name));
            models.extend(lookups.iter().flat_map(|it| &it.upstream).flat_map(|it| it.models.clone()));
            let declared = DeclaredFields::with_lookups(state, name, lookups);
            Some(Arc::new(RequestSchema::with_declared(state, model, pinned, &declared)))
        };
        let may_go_on = line.len() < LINE_MAX && !line.contains(&name);
        let schema = if may_go_on { state.models.get(name).and_then(|model| schema_of(model)) } else { None };
        Self { version: version.to_owned(), sends: Some(Vec::new()), schema, models }
    }

    /// Adds the `sends` of one of the bindings that share the call.
    pub(super) fn allow(&mut self, sends: Option<Vec<String>>) {
        self.sends = self.sends.take().zip(sends).map(|(known, added)| [known, added].concat());
    }

    fn gets(&self, field: &RequestField) -> bool {
        field.looked_up.as_ref().is_none_or(|source| source.is_overridable) && self.may_get(&field.name)
    }

    /// Whether `sends` allows this field or parameter.
    pub(crate) fn may_get(&self, name: &str) -> bool {
        self.sends.as_ref().is_none_or(|sends| sends.iter().any(|it| are_same_name(it, name)))
    }

    pub(crate) fn takes_sent(&self) -> bool {
        self.schema.as_ref().is_some_and(|schema| schema.takes_sent)
    }

    /// The fields that the model may get.
    pub fn fields(&self) -> impl Iterator<Item = &RequestField> {
        self.schema.iter().flat_map(|schema| &schema.fields).filter(|field| self.gets(field))
    }

    /// The field that a tensor of the downstream model's request is sent to, if any.
    pub(crate) fn field_for(&self, name: &str) -> Option<&RequestField> {
        let schema = self.schema.as_ref()?;
        Some(&schema.fields[schema.resolve_name(name)?]).filter(|field| self.gets(field))
    }
}

/// A type that holds the numbers of both types. `None` unless both are numbers.
pub fn wider(one: DataType, other: DataType) -> Option<DataType> {
    let is_number = |data_type| !matches!(data_type, DataType::Bytes | DataType::Bool);
    let wider = if one.is_float() || other.is_float() { DataType::Fp64 } else { DataType::Int64 };
    (is_number(one) && is_number(other)).then_some(if one == other { one } else { wider })
}

impl RequestSchema {
    /// The schema that a model would have with these lookups.
    pub fn with_lookups(state: &State, model: &Model, lookups: Vec<BoundLookup>) -> Self {
        Self::with_declared(
            state,
            model,
            None,
            &DeclaredFields::with_lookups(state, model.name.as_str(), lookups),
        )
    }

    /// Whether no version of this model takes the field, so that only upstream models get it.
    pub fn is_only_for_upstream(&self, name: &str) -> bool {
        self.only_for_upstream.contains(name)
    }

    /// `presence` is the strictest one of the inputs that the upstream model provides.
    pub(super) fn declare_upstream(&mut self, upstream: &Upstream, presence: Presence) {
        self.takes_sent |= upstream.takes_sent();
        let similar: NameIndex = self.fields.iter().map(|field| field.name.as_str()).collect();
        for theirs in upstream.fields() {
            let known = self.position(&theirs.name).or_else(|| similar.find(&theirs.name));
            let name = known.map_or(&theirs.name, |index| &self.fields[index].name).clone();
            let field = self.field_or_new(&name);
            if field.looked_up.is_some() {
                continue;
            }
            field.is_for_upstream = true;
            field.is_used |= theirs.is_in_examples();
            field.presence = field.presence.max(theirs.presence.min(presence));
            match (field.data_type, theirs.data_type) {
                (None, _) => {
                    field.data_type = theirs.data_type;
                    field.shape.clone_from(&theirs.shape);
                    self.only_for_upstream.insert(name);
                }
                // A version without traffic upstream must not change how requests are read.
                (Some(own), Some(other)) if theirs.is_used && own != other => {
                    let Some(wider) = wider(own, other) else { continue };
                    field.data_type = Some(wider);
                    self.number_types.entry(name).or_default().extend([own, wider]);
                }
                _ => {}
            }
        }
    }
}
