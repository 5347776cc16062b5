//! Reads from the replicated state which inputs of a model come from which lookup. The documents were checked before
//! they entered the Raft log. A lookup reads model inputs from a feature store, or from the outputs of an upstream model.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use starling_domain::State;
use starling_tensors::stored_values::text_of;
use starling_timing::duration;

use super::declared::spec;
use super::key_template::KeyTemplate;
use super::upstream::Upstream;

pub const LOOKUP_KIND: &str = "Lookup";
/// Kind of the document that holds the `inputs` of the model with the same name.
pub const INPUTS_KIND: &str = "Inputs";

/// The inputs of a model that one lookup provides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BoundLookup {
    /// The name of the `Lookup`, or of the upstream model.
    pub name: String,
    pub upstream: Option<Upstream>,
    /// The request fields that identify an entity. Empty if the lookup does not exist.
    pub key_fields: Vec<String>,
    /// The request fields that Feast's on-demand views take; `None` for other stores.
    pub request_data: Option<Vec<String>>,
    pub inputs: Vec<BoundInput>,
    /// The stored field of each input, or its upstream output.
    pub fields: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BoundInput {
    pub name: String,
    /// The default value, encoded like a value from the store.
    pub default: Option<Vec<u8>>,
    /// Whether the default is a missing value (`default: null` in the manifest).
    pub defaults_to_missing: bool,
    pub max_age: Option<Duration>,
    pub is_overridable: bool,
    /// The longest wait for an upstream model.
    pub deadline: Option<Duration>,
}

/// The lookups of a model, in order of name.
pub fn for_model(state: &State, model: &str) -> Vec<BoundLookup> {
    in_line(state, &[model], spec(state, INPUTS_KIND, model))
}

/// The lookups that `bindings`, the `spec` of an `Inputs` document, give the last model of `line`. Each model of the
/// line takes an output of the next.
pub fn in_line(state: &State, line: &[&str], bindings: Option<Value>) -> Vec<BoundLookup> {
    let Some(Value::Object(bindings)) = bindings else { return Vec::new() };
    let mut lookups: BTreeMap<(&str, Option<&str>), BoundLookup> = BTreeMap::new();
    for (input, binding) in &bindings {
        let model = binding["model"].as_str();
        let name = model.or_else(|| binding["lookup"].as_str()).unwrap_or_default();
        let version = model.map(|_| binding["version"].as_str().unwrap_or_default());
        let lookup = lookups.entry((name, version)).or_insert_with(|| {
            let store = if model.is_none() { spec(state, LOOKUP_KIND, name) } else { None };
            BoundLookup {
                name: name.to_owned(),
                upstream: version.map(|version| Upstream::new(state, line, name, version)),
                key_fields: store.as_ref().and_then(key_fields).unwrap_or_default(),
                request_data: store.as_ref().and_then(request_data),
                inputs: Vec::new(),
                fields: Vec::new(),
            }
        });
        if let Some(upstream) = &mut lookup.upstream {
            upstream.allow(serde_json::from_value(binding["sends"].clone()).ok());
        }
        let field = binding["output"].as_str().or_else(|| binding["field"].as_str());
        lookup.fields.push(field.unwrap_or(input).to_owned());
        lookup.inputs.push(BoundInput {
            name: input.clone(),
            default: text_of(&binding["default"]),
            defaults_to_missing: binding.get("default").is_some_and(Value::is_null),
            max_age: binding["maxAge"].as_str().and_then(duration::parse),
            is_overridable: binding["override"] == true,
            deadline: binding["deadline"].as_str().and_then(duration::parse),
        });
    }
    lookups.into_values().collect()
}

fn key_fields(lookup: &Value) -> Option<Vec<String>> {
    match (&lookup["redis"]["key"], &lookup["feast"]["entity"]) {
        (Value::String(key), _) => Some(KeyTemplate::parse(key)?.fields),
        (_, Value::String(entity)) => Some(vec![entity.clone()]),
        (_, entities) => serde_json::from_value(entities.clone()).ok(),
    }
}

fn request_data(lookup: &Value) -> Option<Vec<String>> {
    let feast = lookup.get("feast").filter(|feast| feast.is_object())?;
    Some(serde_json::from_value(feast["requestData"].clone()).unwrap_or_default())
}
