//! Converts a document between the form that users write and the form that the Raft log stores.

use serde_json::Value;
use starling_domain::handover::LOGGING_KIND;

/// Stores a capture's `retention` as `keep`, as all stored captures have it. Otherwise applying an unchanged manifest
/// would count as a change, which a deployer may not make.
pub(super) fn to_stored(document: &mut Value) {
    rename_capture_field(document, "retention", "keep");
}

/// Returns a stored document as users write it.
pub fn to_manifest(mut document: Value) -> Value {
    rename_capture_field(&mut document, "keep", "retention");
    document
}

fn rename_capture_field(document: &mut Value, from: &str, to: &str) {
    if document["kind"] == LOGGING_KIND
        && let Some(spec) = document["spec"].as_object_mut()
        && let Some(value) = spec.remove(from)
    {
        spec.insert(to.to_owned(), value);
    }
}
