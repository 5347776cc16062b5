//! Outputs of a Python model that have one JSON value for each row: those with nested results, and those in the option
//! `json_outputs`. Their tensors hold the JSON as text, which writers of JSON copy instead of quoting it.

use std::path::Path;

use serde::{Deserialize, Serialize};
use starling_domain::Version;
use starling_domain::models::TensorSpec;
use starling_tensors::bytes_elements;
use starling_tensors::json_text::Json;
use starling_tensors::missing::MISSING_TEXT;

use crate::bundle::ModelKind;
use crate::bundle::options::read_option;
use crate::outputs::output_map::{MappedOutput, OutputMap};
use crate::{EngineContext, LoadError};

/// The option's key in `starling.json`.
pub const JSON_OUTPUTS_OPTION: &str = "json_outputs";
/// The option as messages name it.
const JSON_OUTPUTS_NAME: &str = "jsonOutputs (--json-outputs)";
const HOW_TO_DROP: &str = "If a release has inherited the option, --default-settings leaves it out";

/// The forms that a version's outputs must have, by the names that callers see. A stored version has its own, and a
/// new one those of the live version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputForms {
    pub json: Vec<String>,
    pub tensors: Vec<String>,
}

impl OutputForms {
    pub fn from_version(version: &Version) -> Self {
        let json = version.json_outputs.clone();
        let names = version.signature.outputs.iter().map(|spec| spec.name.clone());
        Self { tensors: names.filter(|name| !json.contains(name)).collect(), json }
    }

    /// The same forms by the names of the model's own outputs. One that the map converts stays a tensor.
    pub(crate) fn before(&self, map: Option<OutputMap>) -> Self {
        let Some(OutputMap(entries)) = map else { return self.clone() };
        let own = |keeps: &dyn Fn(&MappedOutput) -> bool| {
            entries.iter().filter(|entry| keeps(entry)).map(|entry| entry.from.clone()).collect()
        };
        Self {
            json: own(&|entry| self.json.contains(&entry.name)),
            tensors: own(&|entry| {
                self.tensors.contains(&entry.name) || entry.data_type.is_some() || entry.adds_axis
            }),
        }
    }
}

/// The names of the model's own outputs that the option lists. Blocking.
pub(crate) fn listed(path: &Path) -> Result<Vec<String>, LoadError> {
    let Some(names) = read_option(path, JSON_OUTPUTS_OPTION) else { return Ok(Vec::new()) };
    serde_json::from_value(names).map_err(|_| format!("{JSON_OUTPUTS_NAME} must be a list of names").into())
}

/// The names that [`check`] must find after the load. Empty for a stored version, whose push has checked them.
/// Blocking.
pub(crate) fn to_check(runtime: &EngineContext, path: &Path) -> Result<Vec<String>, LoadError> {
    let names = if runtime.registered().is_none() { listed(path)? } else { Vec::new() };
    if names.is_empty() {
        return Ok(names);
    }

    if ModelKind::new(path).is_ok_and(|kind| !kind.needs_python()) {
        return Err(format!("{JSON_OUTPUTS_NAME} is only for a Python model. {HOW_TO_DROP}").into());
    }
    Ok(names)
}

/// Refuses a listed name that the model has not `marked` as JSON, and an entry of `map` that would convert JSON.
pub(crate) fn check(
    listed: &[String],
    marked: &[String],
    outputs: &[TensorSpec],
    map: Option<&OutputMap>,
) -> Result<(), LoadError> {
    if let Some(name) = listed.iter().find(|name| !marked.contains(name)) {
        let known = Vec::from_iter(outputs.iter().map(|spec| spec.name.as_str()));
        let problem = if known.contains(&name.as_str()) {
            format!("the output '{name}' does not come from Python")
        } else {
            format!("the model has no output '{name}'; it has {}", known.join(", "))
        };
        return Err(format!("{JSON_OUTPUTS_NAME}: {problem}. {HOW_TO_DROP}").into());
    }

    let mut entries = map.into_iter().flat_map(|map| &map.0);
    match entries.find(|entry| listed.contains(&entry.from) && (entry.data_type.is_some() || entry.adds_axis))
    {
        Some(MappedOutput { name, from, .. }) => {
            Err(format!("outputs.{name}: '{from}' is in {JSON_OUTPUTS_NAME}, so it takes no type or shape")
                .into())
        }
        None => Ok(()),
    }
}

/// The JSON value of each row in the raw contents of an output. A missing row is `null`.
pub fn values(raw: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes_elements::slices(raw).map(|text| if text == MISSING_TEXT { &b"null"[..] } else { text })
}

/// Whether every row can be copied into a line of JSON.
pub(crate) fn is_valid(raw: &[u8]) -> bool {
    values(raw).all(|text| !text.contains(&b'\n') && Json::parse(text).is_ok())
}
