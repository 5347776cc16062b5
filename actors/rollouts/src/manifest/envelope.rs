//! The fields around the `spec`, which manifests of models and rollouts have in common.

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use starling_resources::document::API_VERSION;

use super::reader::{self, Parsed};
use super::values::Text;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Manifest<Spec> {
    #[expect(dead_code, reason = "looked at before the kind is known")]
    api_version: String,
    #[expect(dead_code, reason = "looked at before the kind is known")]
    kind: String,
    metadata: Metadata,
    spec: Spec,
    /// The current state, as `starling get` prints it. Ignored by `starling apply`.
    #[expect(dead_code, reason = "accepted so that the output of `starling get` can be applied")]
    #[schemars(with = "Option<serde_json::Map<String, Value>>")]
    status: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
struct Metadata {
    /// Letters, digits, `.`, `_`, `-`; at most 128.
    #[schemars(extend("pattern" = "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$"))]
    name: Text,
}

/// Returns the name and the `spec` of a document. `written` is the same document, with numbers and booleans as
/// the strings in the file.
pub fn read<Spec: DeserializeOwned>(document: &Value, written: &Value) -> Parsed<(String, Spec)> {
    let manifest: Manifest<Spec> = reader::read(document, written)?;
    Ok((manifest.metadata.name.0, manifest.spec))
}

/// Returns the schema of whole manifests of a kind.
pub fn schema<Spec: JsonSchema>(kind: &str, generator: &mut SchemaGenerator) -> Value {
    let mut schema = Manifest::<Spec>::json_schema(generator).to_value();
    schema["properties"]["apiVersion"] = json!({ "const": API_VERSION });
    schema["properties"]["kind"] = json!({ "const": kind });
    schema
}

/// Extends the schema of an enum so that a variant such as `exact: {}` may also be written as `exact` or `exact:`.
/// Use it only for enums whose variants have no required fields.
pub fn allow_keyword(schema: &mut Schema) {
    let Some(Value::Array(alternatives)) = schema.get_mut("oneOf") else { return };
    let mut words = Vec::new();
    for (word, content) in
        alternatives.iter_mut().filter_map(|one| one["properties"].as_object_mut()).flatten()
    {
        content["type"] = json!(["object", "null"]);
        words.push(word.clone());
    }
    alternatives.push(json!({ "enum": words }));
}
