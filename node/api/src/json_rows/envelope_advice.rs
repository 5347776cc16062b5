//! Recognises rows inside a wrapper that the model does not declare, and prints the `envelope` for it. Such a request
//! is not accepted, because the wrapper that its caller expects around the response is unknown.

use starling_serving::request_schema::RequestSchema;
use starling_tensors::json_text::Json;

use super::table::JsonTable;
use super::{Dialect, Entry, envelope_key, read_rows, shortened};
use crate::RequestError;

/// Maximum number of keys that are tried, on both levels together.
const KEYS_MAX: usize = 8;

/// Replaces the error of [`super::read`] if exactly one path of one or two keys leads to valid rows.
pub fn advise_envelope(
    error: RequestError,
    body: &[u8],
    schema: &RequestSchema,
    dialect: Dialect,
) -> RequestError {
    // A misspelled field is more likely than a wrapper with a similar name.
    if schema.envelope.is_some() || error.to_string().contains("did you mean") {
        return error;
    }
    let is_rows = |value: Json<'_>| read_rows(value, schema, dialect).is_ok();
    let outer = wrapper_entries(Json::parse(body).unwrap_or(Json::NULL), schema, dialect);
    let mut key_count = outer.len();
    let mut paths = Vec::new();
    for (key, value) in &outer {
        if is_rows(*value) {
            paths.push(shortened(key).to_owned());
            continue;
        }
        let inner = wrapper_entries(*value, schema, dialect);
        key_count += inner.len();
        if key_count > KEYS_MAX {
            return error;
        }
        let found = inner.iter().filter(|(_, value)| is_rows(*value));
        paths.extend(found.map(|(inner, _)| format!("{}.{}", shortened(key), shortened(inner))));
    }

    let [path] = &paths[..] else { return error };
    let is_plain_yaml = path.chars().all(|letter| letter.is_alphabetic() || "_.".contains(letter));
    let yaml = if is_plain_yaml { path.clone() } else { serde_json::json!(path).to_string() };
    let has_other_keys = key_count > path.split('.').count();
    let caveat = if has_other_keys { "; callers must leave out the other keys" } else { "" };
    RequestError::Invalid(format!(
        "the rows are under the key '{path}', which the model does not expect; add `envelope: {{ request: {yaml} }}` to \
         its manifest, and `response: KEY` if callers expect a key around the results{caveat}"
    ))
}

/// The entries of an object that may be a wrapper. Empty for a row, for a format that Starling knows, and for an object
/// with too many keys or with one that a path cannot name.
fn wrapper_entries<'j>(object: Json<'j>, schema: &RequestSchema, dialect: Dialect) -> Vec<Entry<'j>> {
    let entries: Vec<Entry<'j>> = object.entries().take(KEYS_MAX + 1).collect();
    let table = JsonTable::new(schema, dialect);
    let is_wrapper = entries.len() <= KEYS_MAX
        && entries.iter().all(|(key, _)| !key.is_empty() && !key.contains('.') && table.find(key).is_none())
        && envelope_key(&entries, schema, dialect).is_none();
    if is_wrapper { entries } else { Vec::new() }
}
