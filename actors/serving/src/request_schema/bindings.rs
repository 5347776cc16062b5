//! Reads from the replicated state which inputs of a model come from which lookup. The documents were checked before
//! they entered the Raft log. A lookup reads model inputs from a feature store.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use starling_domain::State;
use starling_tensors::stored_values::text_of;
use starling_timing::duration;

use super::declared::spec;
use super::key_template::KeyTemplate;

pub const LOOKUP_KIND: &str = "Lookup";
/// Kind of the document that holds the `inputs` of the model with the same name.
pub const INPUTS_KIND: &str = "Inputs";

/// The inputs of a model that one lookup provides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BoundLookup {
    pub name: String,
    /// The request fields that identify an entity. Empty if the lookup does not exist.
    pub key_fields: Vec<String>,
    /// The request fields that Feast's on-demand views take; `None` for other stores.
    pub request_data: Option<Vec<String>>,
    pub inputs: Vec<BoundInput>,
    /// The stored field of each input.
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
}

/// The lookups of a model, in order of name.
pub fn for_model(state: &State, model: &str) -> Vec<BoundLookup> {
    let Some(Value::Object(bindings)) = spec(state, INPUTS_KIND, model) else { return Vec::new() };
    let mut lookups: BTreeMap<&str, BoundLookup> = BTreeMap::new();
    for (input, binding) in &bindings {
        let name = binding["lookup"].as_str().unwrap_or_default();
        let lookup = lookups.entry(name).or_insert_with(|| BoundLookup {
            name: name.to_owned(),
            key_fields: spec(state, LOOKUP_KIND, name).as_ref().and_then(key_fields).unwrap_or_default(),
            request_data: spec(state, LOOKUP_KIND, name).as_ref().and_then(request_data),
            inputs: Vec::new(),
            fields: Vec::new(),
        });
        lookup.fields.push(binding["field"].as_str().unwrap_or(input).to_owned());
        lookup.inputs.push(BoundInput {
            name: input.clone(),
            default: text_of(&binding["default"]),
            defaults_to_missing: binding.get("default").is_some_and(Value::is_null),
            max_age: binding["maxAge"].as_str().and_then(duration::parse),
            is_overridable: binding["override"] == true,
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
