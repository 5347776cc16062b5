//! Reads JSON values that have the type and size of their input, faster than the reader of requests does. Whatever needs
//! a conversion is left to that reader.

use starling_rows::model::Element;
use starling_tensors::bytes_elements;
use starling_tensors::decimals::short_decimal;
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::missing::MISSING_TEXT;

/// The type of a pass-through field or a lookup key with this value, if it is one of the usual two.
pub(super) fn own_type(value: Json<'_>) -> Option<Element> {
    match value.kind() {
        JsonKind::String => Some(Element::Bytes),
        _ => integer(value.text().as_bytes()).map(|_| Element::Int64),
    }
}

/// Appends a value, or the values of a flat list, and returns their number. After `None`, `raw` may end with some of
/// the values.
pub(super) fn append(raw: &mut Vec<u8>, element: Element, value: Json<'_>) -> Option<usize> {
    let json = value.text();
    let float_or_gap =
        |value: &[u8]| float(value).or_else(|| matches!(value, b"null" | b"NaN").then_some(f64::NAN));
    match element {
        Element::Fp64 => each(raw, json, |value| Some(float_or_gap(value)?.to_le_bytes())),
        Element::Fp32 => each(raw, json, |value| {
            Some(float_or_gap(value)? as f32).filter(|it| !it.is_infinite()).map(f32::to_le_bytes)
        }),
        Element::Int64 => each(raw, json, |value| Some(integer(value)?.to_le_bytes())),
        Element::Int32 => each(raw, json, |value| Some(i32::try_from(integer(value)?).ok()?.to_le_bytes())),
        Element::Bool => each(raw, json, |value| match value {
            b"true" => Some([1]),
            b"false" => Some([0]),
            _ => None,
        }),
        Element::Bytes if value.kind() == JsonKind::List => value
            .elements()
            .map(|text| text.as_str().map(|text| bytes_elements::push(raw, text.as_bytes())).map(|()| 1))
            .sum(),
        Element::Bytes => {
            match json {
                "null" => bytes_elements::push(raw, MISSING_TEXT),
                _ if integer(json.as_bytes()).is_some() => bytes_elements::push(raw, json.as_bytes()),
                _ => bytes_elements::push(raw, value.as_str()?.as_bytes()),
            }
            Some(1)
        }
        _ => None,
    }
}

/// Splits a list at every comma. If it holds strings, lists or objects, `read` refuses their first piece.
fn each<const BYTES: usize>(
    raw: &mut Vec<u8>,
    json: &str,
    read: impl Fn(&[u8]) -> Option<[u8; BYTES]>,
) -> Option<usize> {
    let values = match json.as_bytes() {
        [b'[', values @ .., b']'] => values,
        value => value,
    };
    let before = raw.len();
    for value in values.split(|byte| *byte == b',') {
        raw.extend_from_slice(&read(value.trim_ascii())?);
    }
    Some((raw.len() - before) / BYTES)
}

fn integer(json: &[u8]) -> Option<i64> {
    str::from_utf8(json).ok().filter(|text| *text != "-0")?.parse().ok()
}

/// The nearest FP64. `None` also for an integer that it may not hold exactly.
#[inline(always)]
fn float(json: &[u8]) -> Option<f64> {
    let long = || {
        let is_integer = json.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-');
        str::from_utf8(json).ok()?.parse().ok().filter(|it: &f64| it.is_finite() && !is_integer)
    };
    short_decimal(json).or_else(long).filter(|_| json != b"-0")
}
