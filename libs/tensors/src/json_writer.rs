//! Writes the raw contents of a tensor as JSON.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::missing::MISSING_TEXT;
use crate::{DataType, Scalar, bytes_elements, elements};

/// The conventions for values that JSON lacks. NaN and the infinities are null unless a style has names for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// Refuses bytes that are not UTF-8.
    Protocol,
    /// Writes such bytes as `{"b64": …}`.
    Plain,
    /// Like `Plain`, with `"NaN"`, `"Infinity"` and `"-Infinity"`, which can be read back.
    WithNames,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("{0} has no JSON form; ask for it as binary tensor data (binary_data)")]
    NoJsonForm(String),
    #[error("an element is not UTF-8, which JSON needs; ask for it as binary tensor data (binary_data)")]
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
        // Writing to a string cannot fail. `Debug` writes the shortest digits that are read back as the same number.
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
            Scalar::Float(number) if self.data_type == DataType::Fp64 => write!(json, "{number:?}"),
            Scalar::Float(number) => write!(json, "{:?}", number as f32),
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
    match text.bytes().all(|byte| byte >= b' ' && byte != b'"' && byte != b'\\') {
        true => json.extend(["\"", text, "\""]),
        false => json.push_str(&serde_json::Value::from(text).to_string()),
    }
}
