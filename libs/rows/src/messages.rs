//! Finds the row in a Kafka message that is a JSON object, and writes the model's prediction as such an object.

mod output;

use std::borrow::Cow;

use starling_tensors::json_text::{Json, JsonKind, SyntaxError};

pub use self::output::write;
use crate::source::as_json;

/// Checks that a message is a JSON object.
pub fn object(message: &[u8]) -> Result<Json<'_>, String> {
    let reason = match (Json::parse(message), message) {
        (Ok(json), _) if json.kind() == JsonKind::Object => return Ok(json),
        (Ok(json), _) => format!(", but {}", json.kind().describe()),
        // Confluent's serializers write a magic byte and the id of the schema first.
        (Err(_), [0 | 1, _, _, _, _, ..]) => ", and seems to begin with the id of a schema; for Avro, Protobuf or JSON Schema, set schema.registry.url in the Kafka properties".to_owned(),
        (Err(SyntaxError::NotUtf8(error)), _) => format!(": {error}"),
        (Err(SyntaxError::NotJson(error)), _) => format!(": {error}"),
    };
    Err(format!("the message is not a JSON object{reason}"))
}

/// The part of a message that holds the row, such as `after` or `payload.after` in messages of Debezium.
/// `None` if it is null, because the row was deleted.
pub fn row<'a>(message: &'a [u8], path: &str) -> Result<Option<&'a [u8]>, String> {
    let mut part = message;
    for name in path.split('.') {
        let found = object(part)?.entries().filter(|(own, _)| own == name).last();
        part = found.ok_or_else(|| format!("there is no '{path}' in it"))?.1.text().as_bytes();
        if part == b"null" {
            return Ok(None);
        }
    }
    Ok(Some(part))
}

/// The JSON with which a value is copied to the output. Python writes NaN and Infinity, which JSON does not
/// support.
#[inline]
pub fn kept_text(value: Json<'_>) -> Cow<'_, str> {
    let text = value.text();
    if value.kind() != JsonKind::String && (text.contains('N') || text.contains('I')) {
        String::from_utf8_lossy(&as_json(text.as_bytes())).into_owned().into()
    } else {
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_passes_through_stays_as_it_was_written() {
        let kept = |text: &str| kept_text(Json::parse(text.as_bytes()).unwrap()).into_owned();
        for text in ["123456789012345678901", "[0.1234567890123456789]", "2.50", "1E400", r#"["NaN"]"#] {
            assert_eq!(kept(text), text);
        }
        assert_eq!(kept("[NaN, -Infinity]"), "[null, -1e999]");
    }

    #[test]
    fn a_value_with_a_schema_id_points_to_the_registry() {
        let message = b"\0\0\0\0\x07\x06p-1";
        for reason in [object(message).unwrap_err(), row(message, "after").unwrap_err()] {
            assert!(
                reason.starts_with("the message is not a JSON object")
                    && reason.contains("set schema.registry.url"),
                "{reason}"
            );
        }
    }

    #[test]
    fn the_row_may_stand_within_a_message() {
        let message = br#"{"payload": {"before": null, "after": {"id": NaN}, "op": "u"}}"#;
        assert_eq!(row(message, "payload.after"), Ok(Some(&br#"{"id": NaN}"#[..])));
        assert_eq!(row(message, "payload.before"), Ok(None));
        assert_eq!(row(message, "after"), Err("there is no 'after' in it".to_owned()));
    }
}
