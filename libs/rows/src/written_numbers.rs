//! Writes numbers and booleans that were kept as the text of an input file as JSON values, with all their digits.
//! The JSON outputs of a model are copied in the same way.

use datafusion::arrow::array::{Array, AsArray, StringArray};
use datafusion::arrow::datatypes::FieldRef;
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::json::writer::{Encoder, EncoderFactory, EncoderOptions, NullableEncoder};

use crate::column::{has_json_texts, written_as};
use crate::json_infinity::Infinities;
use crate::typing::{ColumnType, boolean, is_missing, is_numeric_identifier};

#[derive(Debug)]
pub(crate) struct WrittenNumbers;

struct Column<'a> {
    texts: &'a StringArray,
    kind: ColumnType,
}

struct JsonTexts<'a>(&'a StringArray);

impl EncoderFactory for WrittenNumbers {
    fn make_default_encoder<'a>(
        &self,
        field: &'a FieldRef,
        array: &'a dyn Array,
        options: &'a EncoderOptions,
    ) -> Result<Option<NullableEncoder<'a>>, ArrowError> {
        let Some(texts) = array.as_string_opt::<i32>() else {
            return Infinities.make_default_encoder(field, array, options);
        };
        let encoder: Box<dyn Encoder> = match written_as(field) {
            _ if has_json_texts(field) => Box::new(JsonTexts(texts)),
            None | Some(ColumnType::Text) => return Ok(None),
            Some(kind) => Box::new(Column { texts, kind }),
        };
        Ok(Some(NullableEncoder::new(encoder, array.nulls().cloned())))
    }
}

impl Encoder for JsonTexts<'_> {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(self.0.value(row).as_bytes());
    }
}

impl Encoder for Column<'_> {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        let text = self.texts.value(row);
        match in_json(text, self.kind) {
            Some(value) => out.extend_from_slice(value.as_bytes()),
            // Writing into memory does not fail.
            None => drop(serde_json::to_writer(out, text)),
        }
    }
}

/// `None` if the value is written as a text, whatever type the column has.
fn in_json(text: &str, kind: ColumnType) -> Option<String> {
    let text = text.trim();
    if is_missing(text) {
        return Some("null".to_owned());
    }
    if kind == ColumnType::Boolean {
        return boolean(text).map(|value| value.to_string());
    }
    if serde_json::from_str::<serde_json::Number>(text).is_ok() {
        return Some(text.to_owned());
    }
    // `.5` can only be a number, but `+49301234567` may be a telephone number.
    let is_identifier = text.starts_with('+') || is_numeric_identifier(text);
    if is_identifier {
        return None;
    }
    let number = text.parse::<f64>().ok()?;
    if number.is_nan() {
        return Some("null".to_owned());
    }
    serde_json::Number::from_f64(number).map(|number| number.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_digit_is_lost_and_what_is_no_number_is_a_text() {
        let numbers = |text| in_json(text, ColumnType::Number);
        for (text, expected) in [
            ("1.10", Some("1.10")),
            ("17446744073709551615", Some("17446744073709551615")),
            (" 7 ", Some("7")),
            (".5", Some("0.5")),
            ("NA", Some("null")),
            ("+49301234567", None),
            ("007", None),
            ("-inf", None),
            ("C536379", None),
        ] {
            assert_eq!(numbers(text).as_deref(), expected, "{text}");
        }
        assert_eq!(in_json("True", ColumnType::Boolean).as_deref(), Some("true"));
        assert_eq!(in_json("maybe", ColumnType::Boolean), None);
    }
}
