//! Unwraps requests and wraps responses by a model's `envelope` setting, which describes the JSON around the rows.
//! A local version can thus replace an external service without changes to its callers.

use std::borrow::Cow;

use starling_engine::remote::{Envelope, ONLY_OUTPUT, Unwrapped};
use starling_serving::request_schema::RequestSchema;
use starling_tensors::json_text::{Json, JsonKind};

use super::shaped::Nesting;
use super::{AnswerForm, Dialect, shortened};
use crate::RequestError;

/// `None` unless the body has the model's envelope.
pub(super) fn rows_in<'j>(body: Json<'j>, schema: &RequestSchema, dialect: Dialect) -> Option<Unwrapped<'j>> {
    let is_rest_dialect = matches!(dialect, Dialect::Predict | Dialect::Mlflow);
    if !is_rest_dialect {
        return None;
    }
    schema.envelope.as_ref()?.unwrap_request(body)
}

pub(super) fn require_only_rows(unwrapped: &Unwrapped<'_>) -> Result<(), RequestError> {
    let Some(key) = &unwrapped.other_key else { return Ok(()) };
    Err(format!("the key '{}' is not expected next to the rows of the model's `envelope`", shortened(key))
        .into())
}

/// Puts the response into the envelope. In each row, dotted names become nested objects. A row whose single field is
/// `ONLY_OUTPUT` becomes the value of that field.
pub fn wrap_response_rows(envelope: &Envelope, form: AnswerForm, response: String) -> String {
    let mut json = String::with_capacity(response.len());
    match (form, Json::parse(response.as_bytes())) {
        (AnswerForm::Row, Ok(row)) => write_row(row, &mut json),
        (AnswerForm::Rows, Ok(rows)) if rows.kind() == JsonKind::List => {
            json.push('[');
            for (index, row) in rows.elements().enumerate() {
                json.extend((index > 0).then_some(','));
                write_row(row, &mut json);
            }
            json.push(']');
        }
        _ => json.push_str(&response),
    }
    envelope.wrap_response(json)
}

fn write_row(row: Json<'_>, json: &mut String) {
    let entries: Vec<(Cow<'_, str>, Json<'_>)> = row.entries().collect();
    match &entries[..] {
        [(name, value)] if name == ONLY_OUTPUT => json.push_str(value.text()),
        _ => Nesting::EVERY_DOT.write_row(&entries, json),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dotted_outputs_are_nested_and_no_output_is_lost() {
        let envelope = Envelope { request: None, response: Some("a.b".to_owned()) };
        let wrapped = |form, answer: &str| wrap_response_rows(&envelope, form, answer.to_owned());
        assert_eq!(
            wrapped(AnswerForm::Row, r#"{"p.yes":0.50,"n":1,"p.no.x":[2],"n.of":3}"#),
            r#"{"a":{"b":{"n":1,"p":{"yes":0.50,"no":{"x":[2]}},"n.of":3}}}"#
        );
        assert_eq!(wrapped(AnswerForm::Rows, r#"[{"output":1},{"output":2}]"#), r#"{"a":{"b":[1,2]}}"#);
    }
}
