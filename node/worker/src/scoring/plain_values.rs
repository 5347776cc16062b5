//! Reads JSON values that have the type and size of their input, faster than the reader of requests does. Whatever needs
//! a conversion is left to that reader.

use starling_rows::model::Element;
use starling_tensors::bytes_elements;
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::missing::MISSING_TEXT;

/// Every integer with this many digits has an exact FP64.
const EXACT_DIGITS: usize = 15;
const POWERS_OF_TEN: [f64; EXACT_DIGITS] =
    [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14];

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
#[inline]
fn float(json: &[u8]) -> Option<f64> {
    let unsigned = json.strip_prefix(b"-").unwrap_or(json);
    let (mut digits, mut point) = (0_u64, None);
    for (at, byte) in unsigned.iter().enumerate() {
        match byte {
            b'0'..=b'9' if at < EXACT_DIGITS => digits = digits * 10 + u64::from(byte - b'0'),
            b'.' if at < EXACT_DIGITS => point = Some(at),
            _ if point.is_none() && unsigned.iter().all(u8::is_ascii_digit) => return None,
            _ => return str::from_utf8(json).ok()?.parse().ok().filter(|it: &f64| it.is_finite()),
        }
    }
    // Both numbers are exact, so the division rounds correctly.
    let value = digits as f64 / POWERS_OF_TEN[point.map_or(0, |point| unsigned.len() - point - 1)];
    match json {
        b"" | b"-0" => None,
        [b'-', ..] => Some(-value),
        _ => Some(value),
    }
}
