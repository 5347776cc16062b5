//! Writes the raw contents of a tensor as JSON.

use std::fmt::{self, Debug, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::missing::MISSING_TEXT;
use crate::{DataType, Scalar, bytes_elements, elements};

/// A tie is a number exactly between its two shortest decimal forms. It has at most this many bits after its point.
const FP32_TIE_BITS: u32 = 15;
const FP64_TIE_BITS: u32 = 26;

/// The conventions for values that JSON does not support. NaN and the infinities are null unless a style has
/// names for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// Refuses bytes that are not UTF-8.
    Protocol,
    /// Writes bytes that are not UTF-8 as `{"b64": …}`.
    Plain,
    /// Like `Plain`, with `"NaN"`, `"Infinity"` and `"-Infinity"`, which can be read back.
    WithNames,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("{0} cannot be represented in JSON; request it as binary tensor data (binary_data)")]
    NoJsonForm(String),
    #[error("an element is not UTF-8, which JSON needs; request it as binary tensor data (binary_data)")]
    NotUtf8,
    #[error("an output has fewer elements than its shape")]
    CutOff,
    #[error("the node sent {count} elements for shape {shape:?}")]
    Count { count: usize, shape: Vec<i64> },
}

/// Writes the elements of a tensor from first to last.
pub struct JsonWriter<'a> {
    pub data_type: DataType,
    pub style: Style,
    /// The contents that are not written yet.
    pub rest: &'a [u8],
}

impl JsonWriter<'_> {
    /// Appends the next elements as nested lists of this shape, or the next element if the shape is empty.
    pub fn write(&mut self, shape: &[i64], json: &mut String) -> Result<(), WriteError> {
        let Some((length, inner)) = shape.split_first() else { return self.write_element(json) };
        write_list(*length as usize, json, |_, json| self.write(inner, json))
    }

    #[inline]
    fn write_element(&mut self, json: &mut String) -> Result<(), WriteError> {
        let next = match self.data_type.element_bytes() {
            Some(size) => self.rest.split_at_checked(size),
            None => bytes_elements::split_first(self.rest),
        };
        let (element, rest) = next.ok_or(WriteError::CutOff)?;
        self.rest = rest;
        // Writing to a string cannot fail.
        let _ = match elements::read(self.data_type, element) {
            Scalar::Bool(flag) => write!(json, "{flag}"),
            Scalar::Integer(number) if number < 0 => write!(json, "{}", number as i64),
            Scalar::Integer(number) => write!(json, "{}", number as u64),
            Scalar::Float(number) if !number.is_finite() => json.write_str(match number {
                _ if self.style != Style::WithNames => "null",
                f64::INFINITY => "\"Infinity\"",
                f64::NEG_INFINITY => "\"-Infinity\"",
                _ => "\"NaN\"",
            }),
            Scalar::Float(number) if self.data_type == DataType::Fp64 => {
                write_float(number, FP64_TIE_BITS, json)
            }
            Scalar::Float(number) => write_float(number as f32, FP32_TIE_BITS, json),
            _ => return self.write_bytes(element, json),
        };
        Ok(())
    }

    fn write_bytes(&self, bytes: &[u8], json: &mut String) -> Result<(), WriteError> {
        match (str::from_utf8(bytes), self.style) {
            (Ok(text), _) => push_quoted(text, json),
            (Err(_), _) if bytes == MISSING_TEXT => json.push_str("null"),
            (Err(_), Style::Protocol) => return Err(WriteError::NotUtf8),
            (Err(_), Style::Plain | Style::WithNames) => {
                json.extend(["{\"b64\":\"", &STANDARD.encode(bytes), "\"}"])
            }
        }
        Ok(())
    }
}

/// Writes the shortest digits that are read back as the same number, exactly as `Debug` does. `zmij` is faster, but
/// differs in exponents and in the rounding of ties, so it gets only numbers without either.
#[inline]
fn write_float<F: zmij::Float + Debug + Into<f64> + Copy>(
    number: F,
    tie_bits: u32,
    json: &mut String,
) -> fmt::Result {
    let magnitude = f64::abs(number.into());
    // If a fraction remains after scaling, the number has more than `tie_bits` binary places, and is not a tie.
    let scaled = magnitude * f64::from(1_u32 << tie_bits);
    if (0.001..1e9).contains(&magnitude) && scaled > scaled as i64 as f64 {
        json.write_str(zmij::Buffer::new().format_finite(number))
    } else {
        write!(json, "{number:?}")
    }
}

/// Appends raw contents as the flat list of the protocol's JSON.
pub fn write_json(datatype: &str, raw: &[u8], json: &mut String) -> Result<(), WriteError> {
    let data_type = DataType::from_name(datatype).filter(|data_type| !data_type.is_half());
    let data_type = data_type.ok_or_else(|| WriteError::NoJsonForm(datatype.to_owned()))?;
    let count = elements::count(data_type, raw).ok_or(WriteError::CutOff)?;
    json.reserve(count * 4 + 2);
    JsonWriter { data_type, style: Style::Protocol, rest: raw }.write(&[count as i64], json)
}

/// Appends a list whose entries `write` appends.
pub fn write_list<E>(
    length: usize,
    json: &mut String,
    mut write: impl FnMut(usize, &mut String) -> Result<(), E>,
) -> Result<(), E> {
    json.push('[');
    for index in 0..length {
        if index > 0 {
            json.push(',');
        }
        write(index, json)?;
    }
    json.push(']');
    Ok(())
}

pub fn push_quoted(text: &str, json: &mut String) {
    if text.bytes().all(|byte| byte >= b' ' && byte != b'"' && byte != b'\\') {
        json.extend(["\"", text, "\""])
    } else {
        json.push_str(&serde_json::Value::from(text).to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #![proptest_config(proptest::prelude::ProptestConfig::with_cases(20_000))]

        #[test]
        fn floats_are_written_as_the_standard_library_writes_them(bits: i64, shift in 0..64, power in -80..10) {
            let double = (bits >> shift) as f64 * 2_f64.powi(power);
            let single = double as f32;
            let mut json = String::new();
            write_json("FP64", &double.to_le_bytes(), &mut json).unwrap();
            write_json("FP32", &single.to_le_bytes(), &mut json).unwrap();
            assert_eq!(json, format!("[{double:?}][{single:?}]"));
        }
    }
}
