//! `kind: Inputs`: the inputs of a model that come from lookups. The resource has the name of its model.
//! A binding maps one input to a field of a feature store, or to an output of an upstream model.
//!
//! Problems with bindings appear in `starling status` as findings, with one `Reading` for each affected model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::models::DataType;
use starling_domain::{FeatureLevel, Resource, State};
use starling_resources::document::spec_of;
use starling_resources::duration::ManifestDuration;
use starling_resources::reader::present;
use starling_resources::signals::{ClusterView, Monitored, ObjectRef, Probe, Reading, Signal};
use starling_resources::suggestions::did_you_mean;
use starling_resources::{FieldError, Kind, Subject, all_of, describe_value};
use starling_serving::default_streaks::streaks_name;
use starling_serving::request_schema::RequestSchema;
use starling_serving::request_schema::bindings::INPUTS_KIND;
use starling_tensors::stored_values::{InputBuilder, text_of};

use super::Lookup;

const UPSTREAM_MODELS_SINCE: FeatureLevel = FeatureLevel::new(21);
const ONLY_FOR_LOOKUPS: &str = "is only for a lookup; remove it";
const ONLY_FOR_MODELS: &str = "is only for a model; remove it";
const BINDINGS_MAX: usize = 1_000;
/// Maximum number of lookups for one model. Each of them adds a call to a store to every request.
const LOOKUPS_MAX: usize = 8;
/// An input that got its default in this many consecutive rows is probably not in the store.
const DEFAULT_ROWS_MIN: u64 = 100;

/// The inputs of a model that come from feature stores or other models, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Inputs(pub BTreeMap<String, Binding>);

/// The source of one input.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Binding {
    /// The name of a Lookup. A binding has either `lookup` or `model`.
    #[serde(default)]
    pub lookup: String,
    /// The name of the upstream model, whose output is this input.
    pub model: Option<String>,
    /// The upstream output, or one element of it, such as `probabilities[class=1]`.
    pub output: Option<String>,
    /// The upstream version. Default: the one that its route chooses.
    pub version: Option<String>,
    /// The only request fields that the upstream model gets. Default: all that it knows.
    pub sends: Option<Vec<String>>,
    /// The longest wait for the upstream model. Default: the caller's deadline, or with `default` one second.
    deadline: Option<ManifestDuration>,
    /// The field in the store. Default: the name of the input.
    field: Option<String>,
    /// The value to use if the store has no usable one, or fails. Without it, such a request fails. A stream
    /// waits for a store that fails. With `null`, the model gets a missing value.
    #[serde(default, deserialize_with = "present")]
    default: Option<Value>,
    /// A value that was updated longer ago than this counts as missing.
    max_age: Option<ManifestDuration>,
    /// Let callers send the input themselves. Their value is then used.
    #[serde(default, rename = "override")]
    pub is_overridable: bool,
}

impl Inputs {
    /// Describes the first binding that this lookup cannot serve.
    pub fn conflict_with(&self, name: &str, lookup: &Lookup) -> Option<String> {
        let mut bound = self.0.iter().filter(|(_, binding)| binding.lookup == name).peekable();
        // A lookup that no binding uses cannot conflict.
        bound.peek()?;
        if let Some(key) = lookup.key_fields().into_iter().find(|key| self.0.contains_key(key)) {
            return Some(format!("'{key}' is the key of lookup '{name}', so it cannot be looked up itself"));
        }
        if let Some(field) = lookup.request_data().iter().find(|field| self.0.contains_key(*field)) {
            return Some(format!(
                "'{field}' is request data of lookup '{name}', so it cannot be looked up itself"
            ));
        }
        let (input, _) = bound.find(|(_, binding)| binding.max_age.is_some() && !lookup.has_timestamps())?;
        Some(format!("input '{input}' has `maxAge`, which needs `redis.timestampField` in lookup '{name}'"))
    }

    /// Describes the first default that does not fit its input.
    pub fn invalid_default(&self, schema: &RequestSchema) -> Option<String> {
        self.0.iter().find_map(|(input, binding)| {
            let default = binding.default.as_ref()?;
            let (data_type, shape) = schema.input_type(input)?;
            // YAML reads `no` as false and `01234` as a number, so an unquoted default may have lost its original text.
            if data_type == DataType::Bytes && (default.is_number() || default.is_boolean()) {
                return Some(format!("input '{input}' is a string, so its default must be in quotes"));
            }
            // Test the default by building one row of the input from it. A `null` has no text, and is a missing value.
            let mut column = InputBuilder::new(data_type, shape);
            let fits = match text_of(default) {
                Some(text) => column.push(&text),
                None => column.push_missing_row(),
            };
            (!fits).then(|| {
                format!(
                    "the default of input '{input}' is {}, and must be {}",
                    describe_value(default),
                    column.expected()
                )
            })
        })
    }

    /// Describes the bindings for inputs that no version has. They may be misspelt, or meant for a later version.
    pub fn unused(&self, schema: &RequestSchema) -> Vec<String> {
        let inputs =
            || schema.fields.iter().filter(|field| field.is_input()).map(|field| field.name.as_str());
        let unused = self.0.keys().filter(|input| schema.input_type(input).is_none());
        unused
            .map(|input| format!("no version takes the input '{input}' yet{}", did_you_mean(input, inputs())))
            .collect()
    }

    pub fn lookups(&self) -> BTreeSet<&str> {
        self.0
            .values()
            .filter(|binding| binding.model.is_none())
            .map(|binding| binding.lookup.as_str())
            .collect()
    }

    /// The upstream models with their pinned versions. Each pair is one call.
    pub fn calls(&self) -> BTreeSet<(&str, Option<&str>)> {
        self.0
            .values()
            .filter_map(|binding| Some((binding.model.as_deref()?, binding.version.as_deref())))
            .collect()
    }
}

/// The existing models that get an input from this lookup, with their bindings.
pub fn models_using(state: &State, lookup: &str) -> Vec<(String, Inputs)> {
    let using = |resource: &Arc<Resource>| {
        let model = state.models.get(resource.key.name.as_str())?;
        let inputs = spec_of::<Inputs>(resource)?;
        let is_used = inputs.lookups().contains(lookup);
        is_used.then(|| (model.name.to_string(), inputs))
    };
    all_of::<Inputs>(state).filter_map(using).collect()
}

impl Monitored for Inputs {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
    const FINDINGS: &'static [(&'static str, Probe)] =
        &[("bindingUnusable", unusable_bindings), ("featureAlwaysDefault", always_default)];
}

/// Reports inputs that got their default in many consecutive rows. This reveals a misspelt field name, which causes no
/// error if its input has a default.
fn always_default(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let reports = cluster.live_reports().flat_map(|report| &report.lookups);
    let reports = Vec::from_iter(reports.filter(|report| !report.default_streaks.is_empty()));
    let reading = |resource: &Arc<Resource>| {
        let model = cluster.state.models.get(resource.key.name.as_str())?;
        let inputs = spec_of::<Inputs>(resource)?;
        let streak = |(input, binding): (&String, &Binding)| {
            if let Some(upstream) = &binding.model {
                let own_reports =
                    reports.iter().filter(|report| report.name == streaks_name(model.name.as_str()));
                let rows: u64 = own_reports.filter_map(|report| report.default_streaks.get(input)).sum();
                return (rows >= DEFAULT_ROWS_MIN).then(|| {
                    format!(
                        "input '{input}' got its default in all of the last {rows} rows; `starling describe model {upstream}` shows whether that model fails or is too slow"
                    )
                });
            }
            let field = binding.field.as_ref().unwrap_or(input);
            let lookup = &binding.lookup;
            let lookup_reports = reports.iter().filter(|report| report.name == *lookup);
            let rows: u64 = lookup_reports.filter_map(|report| report.default_streaks.get(field)).sum();
            (rows >= DEFAULT_ROWS_MIN && binding.default.is_some()).then(|| {
                format!(
                    "input '{input}' got its default in all of the last {rows} rows; `starling lookup {lookup} ID` shows whether the store has the field '{field}'"
                )
            })
        };
        let mut found = inputs.0.iter().filter_map(streak);
        let first = found.next()?;
        let others = found.count();
        let suffix =
            if others > 0 { format!(" ({others} more inputs are like this)") } else { String::new() };
        Some(Reading::fact(ObjectRef::resource(Inputs::NAME, model.name.as_str()), first + &suffix))
    };
    if reports.is_empty() {
        return Vec::new();
    }
    all_of::<Inputs>(cluster.state).filter_map(reading).collect()
}

/// Reports bindings whose lookup does not exist, or whose default does not fit the input. `starling apply` checks both,
/// but cannot do so for a version or a model that is created later.
fn unusable_bindings(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let state = cluster.state;
    let reading = |resource: &Arc<Resource>| {
        let model = state.models.get(resource.key.name.as_str())?;
        let inputs = spec_of::<Inputs>(resource)?;
        let exists = |name: &&str| all_of::<Lookup>(state).any(|lookup| lookup.key.name.as_str() == *name);
        let absent = inputs.lookups().into_iter().find(|name| !exists(name));
        let reason = absent.map(|name| format!("lookup '{name}' does not exist"));
        let reason =
            reason.or_else(|| inputs.invalid_default(&RequestSchema::from_state(state, model, None)))?;
        Some(Reading::fact(ObjectRef::resource(Inputs::NAME, model.name.as_str()), reason))
    };
    all_of::<Inputs>(state).filter_map(reading).collect()
}

impl Kind for Inputs {
    const NAME: &'static str = INPUTS_KIND;
    const PLURAL: &'static str = "inputs";

    fn check(&self) -> Result<(), FieldError> {
        if self.0.len() > BINDINGS_MAX || self.lookups().len() + self.calls().len() > LOOKUPS_MAX {
            let problem =
                format!("may name at most {BINDINGS_MAX} inputs and {LOOKUPS_MAX} lookups or models");
            return Err(FieldError::new("spec", problem));
        }
        for (input, binding) in &self.0 {
            let (field, problem) = match binding {
                Binding { default: Some(Value::Object(_)), .. } => {
                    ("default", "must be a number, a string, a boolean, a list, or null for a missing value")
                }
                Binding { model, lookup, .. } if model.is_some() != lookup.is_empty() => {
                    ("lookup", "or `model` must be set, but not both")
                }
                Binding { model: Some(_), output: None, .. } => {
                    ("output", "is missing; name an output of the model")
                }
                Binding { model: Some(_), field: Some(_), .. } => {
                    ("field", "is only for a lookup; write `output`")
                }
                Binding { model: Some(_), max_age: Some(_), .. } => ("maxAge", ONLY_FOR_LOOKUPS),
                Binding { model: None, output: Some(_), .. } => {
                    ("output", "is only for a model; write `field`")
                }
                Binding { model: None, version: Some(_), .. } => ("version", ONLY_FOR_MODELS),
                Binding { model: None, sends: Some(_), .. } => ("sends", ONLY_FOR_MODELS),
                Binding { model: None, deadline: Some(_), .. } => ("deadline", ONLY_FOR_MODELS),
                Binding { deadline: Some(time), .. } if time.0.is_zero() => {
                    ("deadline", "must be longer than 0s")
                }
                Binding { field: Some(field), .. } if field.is_empty() => ("field", "is empty"),
                Binding { max_age: Some(age), .. } if age.0.is_zero() => ("maxAge", "must be longer than 0s"),
                _ => continue,
            };
            return Err(FieldError::new(format!("spec.{input}.{field}"), problem));
        }
        Ok(())
    }

    fn needs(&self) -> FeatureLevel {
        if self.calls().is_empty() { FEATURE_LEVEL_MIN } else { UPSTREAM_MODELS_SINCE }
    }

    fn subject(name: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::model(name)
    }

    fn summary(&self) -> String {
        let describe_lookup = |lookup: &str| {
            let count = self.0.values().filter(|binding| binding.lookup == lookup).count();
            format!("{count} from lookup {lookup}")
        };
        let upstream = self
            .0
            .iter()
            .filter_map(|(input, binding)| Some(format!("{input} from model {}", binding.model.as_ref()?)));
        self.lookups().into_iter().map(describe_lookup).chain(upstream).collect::<Vec<_>>().join(", ")
    }
}
