//! Reads values of a manifest as the text in the file. YAML reads `1.10` as the number 1.1 and `no` as false,
//! even if a version or a country is meant.

use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use starling_control::catalog::KINDS;
use starling_control::resources::{Document, FieldError, FieldErrorKind};

/// Most numbers and booleans of one resource that are replaced by their texts.
const TEXTS_MAX: usize = 1_000;

/// Returns `document` with its numbers and booleans as the texts in `yaml`.
pub fn texts(yaml: &str, document: &Value) -> Value {
    let read = serde_saphyr::with_deserializer_from_str(yaml, |deserializer| {
        AsWritten(document).deserialize(deserializer)
    });
    // A number with a tag, such as `!!int 7`, cannot be read as a text.
    read.unwrap_or_else(|_| document.clone())
}

/// Reads a resource. If a field needs a text and the document has a number or a boolean there, the field gets
/// the text from `written`, which is the same document from [`texts`].
pub fn resource(mut document: Value, written: &Value) -> Result<Document, FieldError> {
    for _ in 0..TEXTS_MAX {
        match Document::read(document.clone(), KINDS) {
            Err(error) if error.kind == FieldErrorKind::ExpectedString => {
                if !take_written(&mut document, written, &format!(".{}", error.path)) {
                    return Err(error);
                }
            }
            read => return read,
        }
    }
    Document::read(document, KINDS)
}

/// Replaces the value at the path, such as `.spec.from[0]`, by the text in `written`. Returns false if that
/// changes nothing.
fn take_written(value: &mut Value, written: &Value, path: &str) -> bool {
    if path.is_empty() {
        let is_changed = *value != *written;
        value.clone_from(written);
        return is_changed;
    }
    match value {
        Value::Object(fields) => fields.iter_mut().any(|(name, field)| {
            let below = path.strip_prefix('.').and_then(|path| path.strip_prefix(name.as_str()));
            let below = below.zip(written.get(name.as_str()));
            below.is_some_and(|(path, written)| take_written(field, written, path))
        }),
        Value::Array(items) => items.iter_mut().enumerate().any(|(index, item)| {
            let below = path.strip_prefix(&format!("[{index}]")).zip(written.get(index));
            below.is_some_and(|(path, written)| take_written(item, written, path))
        }),
        _ => false,
    }
}

/// Reads the same YAML again, and asks for a text wherever the value is a number or a boolean.
#[derive(Clone, Copy)]
struct AsWritten<'a>(&'a Value);

impl<'de> DeserializeSeed<'de> for AsWritten<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self.0 {
            Value::Number(_) | Value::Bool(_) => String::deserialize(deserializer).map(Value::String),
            Value::Object(_) => deserializer.deserialize_map(self),
            Value::Array(_) => deserializer.deserialize_seq(self),
            Value::Null | Value::String(_) => IgnoredAny::deserialize(deserializer).map(|_| self.0.clone()),
        }
    }
}

impl<'de> Visitor<'de> for AsWritten<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the same document as before")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(name) = map.next_key::<String>()? {
            let field = map.next_value_seed(AsWritten(self.0.get(&name).unwrap_or(&Value::Null)))?;
            fields.insert(name, field);
        }
        Ok(Value::Object(fields))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) =
            seq.next_element_seed(AsWritten(self.0.get(items.len()).unwrap_or(&Value::Null)))?
        {
            items.push(item);
        }
        Ok(Value::Array(items))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(yaml: &str) -> (Value, Value) {
        let document = serde_saphyr::from_str(yaml).unwrap();
        let written = texts(yaml, &document);
        (document, written)
    }

    #[test]
    fn numbers_and_truth_values_stay_as_they_are_written() {
        let (_, written) = read(
            "to: 1.10\nin: [SE, NO, 007, 1e3, '2.50', ~]\nbase: &base { a: yes }\nsame: *base\nnothing:\n",
        );
        assert_eq!(
            written,
            json!({
                "to": "1.10", "in": ["SE", "NO", "007", "1e3", "2.50", null],
                "base": { "a": "yes" }, "same": { "a": "yes" }, "nothing": null,
            })
        );
    }

    #[test]
    fn a_resource_gets_texts_as_they_are_written_and_numbers_as_numbers() {
        let (document, written) = read(
            "apiVersion: starling/v1\nkind: Contact\nmetadata: { name: no, labels: { cost.of: 1.10, cost: 2.0 } }\n\
             spec: { slack: { url: { env: SLACK_URL } } }\n",
        );
        let read = resource(document, &written).unwrap();
        assert_eq!(
            &*read.text,
            r#"{"apiVersion":"starling/v1","kind":"Contact","metadata":{"labels":{"cost":"2.0","cost.of":"1.10"},"name":"no"},"spec":{"slack":{"url":{"env":"SLACK_URL"}}}}"#
        );
    }

    #[test]
    fn what_is_no_text_either_is_refused() {
        let (document, written) =
            read("apiVersion: starling/v1\nkind: Contact\nmetadata: { name: [a] }\nspec: { slack: {} }\n");
        let refused = resource(document, &written).unwrap_err().to_string();
        assert_eq!(refused, "metadata.name: invalid type: sequence, expected a string");
    }
}
