//! Reads single elements of raw contents, as numbers or as human-readable text.

use std::borrow::Cow;

use half::{bf16, f16};

use super::bytes_elements::{self, LENGTH_BYTES};
use crate::{DataType, Scalar};

/// Maximum number of bytes of a text that a message shows.
const DISPLAYED_BYTES_MAX: usize = 64;

pub struct Elements<'a> {
    raw: &'a [u8],
    layout: Layout,
}

enum Layout {
    /// Size of every element in bytes.
    Fixed(usize),
    /// Offset of each BYTES element, and the end of the last one.
    Offsets(Vec<usize>),
}

impl<'a> Elements<'a> {
    /// If the contents do not fit the type, only the elements that are complete count.
    pub fn new(data_type: DataType, raw: &'a [u8]) -> Self {
        let layout = match data_type.element_bytes() {
            Some(size) => Layout::Fixed(size),
            None => Layout::Offsets(bytes_elements::starts(raw)),
        };
        Self { raw, layout }
    }

    #[expect(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(&self) -> usize {
        match &self.layout {
            Layout::Fixed(size) => self.raw.len() / size,
            Layout::Offsets(starts) => starts.len() - 1,
        }
    }

    /// Returns `None` if `index` is out of bounds.
    #[inline]
    pub fn get(&self, index: usize) -> Option<&'a [u8]> {
        match &self.layout {
            Layout::Fixed(size) => self.raw.get(index * size..(index + 1) * size),
            Layout::Offsets(starts) => {
                self.raw.get(starts.get(index)? + LENGTH_BYTES..*starts.get(index + 1)?)
            }
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + Clone {
        (0..self.len()).filter_map(|index| self.get(index))
    }
}

/// Number of elements in raw contents; `None` if the last one is truncated.
pub fn count(data_type: DataType, raw: &[u8]) -> Option<usize> {
    match data_type.element_bytes() {
        Some(size) => raw.len().is_multiple_of(size).then_some(raw.len() / size),
        None => Some(bytes_elements::slices(raw).count())
            .filter(|count| bytes_elements::check(raw, *count).is_ok()),
    }
}

#[inline]
pub fn read(data_type: DataType, element: &[u8]) -> Scalar<'_> {
    let flag = || (data_type == DataType::Bool).then(|| Scalar::Bool(element != [0]));
    let number = float(data_type, element).map(Scalar::Float);
    number
        .or_else(|| integer(data_type, element).map(Scalar::Integer))
        .or_else(flag)
        .unwrap_or(Scalar::Bytes(element))
}

/// Value of a number or a boolean, which may be rounded; `None` for BYTES.
#[inline]
pub fn number(data_type: DataType, element: &[u8]) -> Option<f64> {
    match read(data_type, element) {
        Scalar::Float(number) => Some(number),
        Scalar::Integer(number) => Some(number as f64),
        Scalar::Bool(flag) => Some(flag.into()),
        _ => None,
    }
}

/// Value of a floating-point element; `None` if it has another type.
#[inline]
pub fn float(data_type: DataType, element: &[u8]) -> Option<f64> {
    Some(match data_type {
        DataType::Fp16 => f16::from_le_bytes(element.try_into().ok()?).to_f64(),
        DataType::Bf16 => bf16::from_le_bytes(element.try_into().ok()?).to_f64(),
        DataType::Fp32 => f32::from_le_bytes(element.try_into().ok()?).into(),
        DataType::Fp64 => f64::from_le_bytes(element.try_into().ok()?),
        _ => return None,
    })
}

/// Value of an integer element; `None` if it has another type.
#[inline]
pub fn integer(data_type: DataType, element: &[u8]) -> Option<i128> {
    let signed = match data_type {
        DataType::Int8 | DataType::Int16 | DataType::Int32 | DataType::Int64 => true,
        DataType::Uint8 | DataType::Uint16 | DataType::Uint32 | DataType::Uint64 => false,
        _ => return None,
    };
    let negative = signed && element.last().is_some_and(|byte| *byte >= 0x80);
    let mut wide = [if negative { 0xff } else { 0 }; 16];
    wide.get_mut(..element.len())?.copy_from_slice(element);
    Some(i128::from_le_bytes(wide))
}

/// A number or a boolean as users write it, and a BYTES element as it is. The inference log hashes these
/// strings.
pub fn text(data_type: DataType, element: &[u8]) -> Cow<'_, [u8]> {
    Cow::Owned(String::into_bytes(match read(data_type, element) {
        Scalar::Float(number) if data_type == DataType::Fp64 => number.to_string(),
        Scalar::Float(number) => (number as f32).to_string(),
        Scalar::Integer(number) => number.to_string(),
        Scalar::Bool(flag) => flag.to_string(),
        _ => return element.into(),
    }))
}

/// Formats an element for messages. Long strings are truncated.
pub fn show(data_type: DataType, element: &[u8]) -> String {
    match read(data_type, element) {
        Scalar::Bytes(bytes) => {
            format!("{:?}", String::from_utf8_lossy(&bytes[..bytes.len().min(DISPLAYED_BYTES_MAX)]))
        }
        Scalar::Float(number) if data_type.is_half() => number.to_string(),
        _ => String::from_utf8_lossy(&text(data_type, element)).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_of_every_width_keep_their_sign_and_value() {
        assert_eq!(integer(DataType::Int8, &[0xff]), Some(-1));
        assert_eq!(integer(DataType::Uint8, &[0xff]), Some(255));
        assert_eq!(integer(DataType::Int16, &(-300_i16).to_le_bytes()), Some(-300));
        assert_eq!(integer(DataType::Uint32, &u32::MAX.to_le_bytes()), Some(4_294_967_295));
        assert_eq!(integer(DataType::Int64, &i64::MIN.to_le_bytes()), Some(-9_223_372_036_854_775_808));
        assert_eq!(integer(DataType::Uint64, &u64::MAX.to_le_bytes()), Some(18_446_744_073_709_551_615));
        assert_eq!(integer(DataType::Fp32, &[0; 4]), None);
    }

    #[test]
    fn elements_read_as_people_write_them() {
        assert_eq!(show(DataType::Fp32, &0.1_f32.to_le_bytes()), "0.1");
        assert_eq!(show(DataType::Fp16, &f16::from_f32(1.5).to_le_bytes()), "1.5");
        assert_eq!(show(DataType::Bf16, &bf16::from_f32(-2.0).to_le_bytes()), "-2");
        assert_eq!(show(DataType::Fp64, &f64::NAN.to_le_bytes()), "NaN");
        assert_eq!(show(DataType::Int16, &(-7_i16).to_le_bytes()), "-7");
        assert_eq!(show(DataType::Bool, &[1]), "true");
        assert_eq!(show(DataType::Bytes, "a\"b".as_bytes()), "\"a\\\"b\"");
        assert_eq!(show(DataType::Bytes, &[b'x'; 100]).len(), 66);
    }
}
