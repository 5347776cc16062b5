//! The order of a ranking, and the ids of its items.
//!
//! An id is a string. An integer is converted to its digits, so `17`, `17.0` and `"17"` are one item.

use std::borrow::Cow;

use crate::json_column::base64_bytes;
use crate::json_text::{Json, JsonKind};
use crate::{DataType, elements};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ItemId<'a> {
    Text(Cow<'a, [u8]>),
    /// A null, or NaN.
    Missing,
    /// The id was sent as a float that several integers round to.
    Rounded,
}

impl<'a> ItemId<'a> {
    /// A list is read as its first element, as in a column of the shape `[rows, 1]`.
    pub fn from_json(mut value: Json<'a>) -> Self {
        if value.kind() == JsonKind::List {
            value = value.elements().next().unwrap_or(Json::NULL);
        }
        let text = match value.kind() {
            JsonKind::String => value.as_str(),
            JsonKind::Number => number_text(value.text()),
            JsonKind::Boolean => Some(value.text().into()),
            JsonKind::Object => {
                return base64_bytes(value).ok().flatten().map_or(Self::Missing, |it| Self::Text(it.into()));
            }
            JsonKind::Null | JsonKind::List => None,
        };
        match text {
            Some(Cow::Borrowed(text)) => Self::Text(text.as_bytes().into()),
            Some(Cow::Owned(text)) => Self::Text(text.into_bytes().into()),
            None => Self::Missing,
        }
    }

    pub fn from_element(data_type: DataType, element: &'a [u8]) -> Self {
        let significand_bits = match data_type {
            DataType::Bf16 => 8,
            DataType::Fp16 => 11,
            DataType::Fp32 => 24,
            _ => 53,
        };
        match elements::float(data_type, element) {
            Some(number) if !number.is_finite() => Self::Missing,
            Some(number) if number.abs() >= 2_f64.powi(significand_bits) => Self::Rounded,
            // This pattern matches -0 too, so both zeros get the same id.
            Some(0.0) => Self::Text(b"0"[..].into()),
            _ => Self::Text(elements::text(data_type, element)),
        }
    }

    pub fn text(&self) -> Option<&[u8]> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    pub fn into_owned(self) -> ItemId<'static> {
        match self {
            Self::Text(text) => ItemId::Text(text.into_owned().into()),
            Self::Missing => ItemId::Missing,
            Self::Rounded => ItemId::Rounded,
        }
    }
}

/// The id that a written number represents. Digits are kept at any length. `None` unless the number is
/// finite.
pub fn number_text(written: &str) -> Option<Cow<'_, str>> {
    let (integer, fraction) = written.split_once('.').unwrap_or((written, ""));
    let has_only_digits =
        integer.strip_prefix('-').unwrap_or(integer).bytes().all(|byte| byte.is_ascii_digit());
    if has_only_digits && fraction.bytes().all(|byte| byte == b'0') {
        return Some(if integer == "-0" { "0" } else { integer }.into());
    }
    written.parse::<f64>().ok().filter(|number| number.is_finite()).map(|it| (it + 0.0).to_string().into())
}

/// Returns the positions by descending score. Equal scores keep their order, and NaN comes last.
#[must_use]
pub fn best_first(scores: &[f64]) -> Vec<usize> {
    let mut order = Vec::from_iter(0..scores.len());
    // Adding 0 turns -0 into 0.
    let key =
        |row: &usize| (scores[*row].is_nan(), if scores[*row].is_nan() { 0.0 } else { scores[*row] + 0.0 });
    order.sort_by(|one, other| {
        let (one_is_nan, one_score) = key(one);
        let (other_is_nan, other_score) = key(other);
        one_is_nan.cmp(&other_is_nan).then(other_score.total_cmp(&one_score))
    });
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> ItemId<'_> {
        ItemId::Text(text.as_bytes().into())
    }

    #[test]
    fn an_id_has_one_text_however_it_is_written() {
        let long = "123456789012345678901234567890";
        for (written, expected) in [
            ("17", text("17")),
            ("17.00", text("17")),
            ("1.7e1", text("17")),
            ("[17]", text("17")),
            (r#""17""#, text("17")),
            (r#""17.0""#, text("17.0")),
            (r#"{"b64": "MTc="}"#, text("17")),
            ("-0.0", text("0")),
            ("1.50", text("1.5")),
            (long, text(long)),
            ("null", ItemId::Missing),
            ("NaN", ItemId::Missing),
        ] {
            assert_eq!(ItemId::from_json(Json::parse(written.as_bytes()).unwrap()), expected, "{written}");
        }
        let single = |number: f32| ItemId::from_element(DataType::Fp32, &number.to_le_bytes()).into_owned();
        assert_eq!(
            [16_777_215.0, 16_777_217.0, -0.0].map(single),
            [text("16777215"), ItemId::Rounded, text("0")]
        );
        assert_eq!(
            ItemId::from_element(DataType::Uint64, &u64::MAX.to_le_bytes()),
            text("18446744073709551615")
        );
    }

    #[test]
    fn ties_keep_their_order_and_nan_is_last() {
        let scores = [f64::NAN, -0.0, f64::NEG_INFINITY, 0.0, 2.0, -f64::NAN, 2.0];
        assert_eq!(super::best_first(&scores), [4, 6, 1, 3, 2, 0, 5]);
    }
}
