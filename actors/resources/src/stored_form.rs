//! Converts a document between the form that users write and the form that the Raft log stores.

use serde_json::{Value, json};
use starling_domain::handover::LOGGING_KIND;
use starling_domain::model_settings::{KEEP_VERSIONS, ModelSetting};

/// Stores a capture's `retention` as `keep`, as all stored captures have it. Otherwise applying an unchanged manifest
/// would count as a change, which a deployer may not make.
pub(super) fn to_stored(document: &mut Value) {
    rename_capture_field(document, "retention", "keep");
}

/// Returns a stored document as users write it. A model's setting becomes a manifest of that model with one field, if
/// applying that manifest would store the same document.
pub fn to_manifest(mut document: Value) -> Value {
    rename_capture_field(&mut document, "keep", "retention");
    if let Some(spec) = model_spec(&document) {
        document["kind"] = "Model".into();
        document["spec"] = spec;
    }
    document
}

/// Returns the `spec` of the resource that stores the `value` of a model's setting. `listed` are the labels of the
/// versions in the model's manifest.
pub fn setting_spec(setting: ModelSetting, value: &Value, listed: &[&str]) -> Value {
    let mut spec = setting.wrapper.map_or_else(|| value.clone(), |wrapper| json!({ wrapper: value }));
    if setting == KEEP_VERSIONS {
        spec["listed"] = json!(listed);
    }
    spec
}

fn model_spec(document: &Value) -> Option<Value> {
    let setting = ModelSetting::from_kind(document["kind"].as_str()?)?;
    let spec = &document["spec"];
    let value = setting.wrapper.map_or(spec, |wrapper| &spec[wrapper]);

    // A model's manifest has no labels, and one without versions would expose the listed versions to deletion.
    let is_complete =
        document["metadata"].get("labels").is_none() && setting_spec(setting, value, &[]) == *spec;
    is_complete.then(|| json!({ setting.field: value }))
}

fn rename_capture_field(document: &mut Value, from: &str, to: &str) {
    if document["kind"] == LOGGING_KIND
        && let Some(spec) = document["spec"].as_object_mut()
        && let Some(value) = spec.remove(from)
    {
        spec.insert(to.to_owned(), value);
    }
}
