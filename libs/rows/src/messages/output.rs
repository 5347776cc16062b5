//! Writes the predictions of a model to many messages at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::json::writer::{EncoderOptions, NullableEncoder, make_encoder};
use serde_json::Value;

use crate::column::has_json_texts;
use crate::mapping::from_tensors;
use crate::model::Tensor;
use crate::written_numbers::WrittenNumbers;

/// The source of a field of the output messages.
enum Values<'a> {
    /// A field of the input message.
    Copied,
    Output(NullableEncoder<'a>),
    JsonOutput(NullableEncoder<'a>),
}

/// Builds the output message for each row of `outputs`. `copied_names` lists, in ascending order, the fields that are
/// copied from the input message. Each item of `rows` yields the JSON values of those fields.
pub fn write<'a>(
    copied_names: &[String],
    rows: impl ExactSizeIterator<Item = impl Iterator<Item = &'a str>>,
    outputs: &[Tensor],
) -> Result<Vec<Vec<u8>>, String> {
    let columns = from_tensors::columns(outputs, rows.len(), copied_names, &[])?;
    let for_json = EncoderOptions::default().with_encoder_factory(Arc::new(WrittenNumbers));
    // An infinite prediction is `null`, as in a response.
    let for_others = EncoderOptions::default();

    // The fields in the order of their names.
    let mut fields: BTreeMap<&str, Values<'_>> =
        copied_names.iter().map(|name| (name.as_str(), Values::Copied)).collect();
    for (field, values) in &columns {
        let options = if has_json_texts(field) { &for_json } else { &for_others };
        let encoder = make_encoder(field, values, options).map_err(|error| error.to_string())?;
        let values =
            if has_json_texts(field) { Values::JsonOutput(encoder) } else { Values::Output(encoder) };
        fields.insert(field.name(), values);
    }

    let mut fields: Vec<(String, Values<'_>)> =
        fields.into_iter().map(|(name, values)| (Value::from(name).to_string(), values)).collect();
    let mut answers: Vec<Vec<u8>> = Vec::with_capacity(rows.len());
    for (row, mut copied_values) in rows.enumerate() {
        // Most predictions are about as long as the one before.
        let mut text = Vec::with_capacity(answers.last().map_or(0, |before| before.len() + 16));
        for (name, values) in &mut fields {
            text.push(if text.is_empty() { b'{' } else { b',' });
            text.extend_from_slice(name.as_bytes());
            text.push(b':');
            match values {
                Values::Output(values) | Values::JsonOutput(values) if values.is_null(row) => {
                    text.extend_from_slice(b"null")
                }
                Values::Output(values) => push_value(values, row, &mut text),
                Values::JsonOutput(values) => values.encode(row, &mut text),
                Values::Copied => text.extend_from_slice(copied_values.next().unwrap_or("null").as_bytes()),
            }
        }

        text.extend_from_slice(if text.is_empty() { b"{}" } else { b"}" });
        answers.push(text);
    }

    Ok(answers)
}

/// Writes numbers as `serde_json` does. Arrow's encoder uses exponents for more of them.
fn push_value(values: &mut NullableEncoder<'_>, row: usize, text: &mut Vec<u8>) {
    let begin = text.len();
    values.encode(row, text);
    if text[begin..].contains(&b'e')
        && let Ok(value) = serde_json::from_slice::<Value>(&text[begin..])
    {
        text.truncate(begin);
        text.extend_from_slice(value.to_string().as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use starling_tensors::bytes_elements;
    use starling_tensors::missing::MISSING_TEXT;

    use super::*;
    use crate::model::Element;

    fn singles(name: &str, shape: &[i64], values: &[f32]) -> Tensor {
        let raw = values.iter().flat_map(|value| value.to_le_bytes()).collect::<Vec<u8>>().into();
        Tensor {
            name: name.into(),
            element: Element::Fp32,
            shape: shape.into(),
            raw,
            classes: None,
            is_json: false,
        }
    }

    fn written(names: &[&str], rows: &[&[&str]], outputs: &[Tensor]) -> Vec<String> {
        let names = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
        let answers = write(&names, rows.iter().map(|row| row.iter().copied()), outputs).unwrap();
        answers.into_iter().map(|one| String::from_utf8(one).unwrap()).collect()
    }

    #[test]
    fn a_missing_string_is_null_and_json_is_copied_as_it_is() {
        let (raw, _) = bytes_elements::join([&b"[1e-07, 2e+21]"[..], MISSING_TEXT].into_iter());
        let text = Tensor { element: Element::Bytes, raw, ..singles("text", &[2], &[]) };
        let json = Tensor { name: "json".into(), is_json: true, ..text.clone() };
        assert_eq!(
            written(&[], &[&[], &[]], &[json, text]),
            [r#"{"json":[1e-07, 2e+21],"text":"[1e-07, 2e+21]"}"#, r#"{"json":null,"text":null}"#]
        );
    }

    #[test]
    fn each_message_gets_its_own_row_together_with_its_own_fields() {
        let label = Tensor {
            name: "id".into(),
            element: Element::Bytes,
            shape: vec![2],
            raw: b"\x04\0\0\0stay\x03\0\0\0\"go".as_slice().into(),
            classes: None,
            is_json: false,
        };
        let scores = singles("score", &[2, 2], &[0.1, f32::NAN, -3.0, 16_777_216.0]);
        assert_eq!(
            written(&["id", "z"], &[&["\"a\"", "1.50"], &["7", "null"]], &[label, scores]),
            [
                r#"{"id":"a","predicted_id":"stay","score":[0.1,null],"z":1.50}"#,
                r#"{"id":7,"predicted_id":"\"go","score":[-3.0,16777216.0],"z":null}"#,
            ]
        );
    }

    #[test]
    fn numbers_look_as_json_libraries_write_them() {
        let value = serde_json::json!(2e10);
        assert_eq!(written(&[], &[&[]], &[singles("y", &[1, 1], &[2e10])]), [format!("{{\"y\":{value}}}")]);
        assert_eq!(written(&[], &[&[]], &[]), ["{}"]);
    }
}
