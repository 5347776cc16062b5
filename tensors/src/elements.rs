//! Reads single elements of raw contents, as numbers or as text for people.

use bytes::Bytes;
use half::{bf16, f16};

use super::bytes_elements::{self, LENGTH_BYTES};
use super::data_type::element_bytes;
use crate::DataType;

/// Most bytes of a text that a message shows.
const SHOWN_BYTES_MAX: usize = 64;

pub struct Elements<'a> {
    raw: &'a [u8],
    cut: Cut,
}

enum Cut {
    /// Size of every element in bytes.
    Every(usize),
    /// Offset of each BYTES element, and the end of the last one.
    At(Vec<usize>),
}

impl<'a> Elements<'a> {
    /// If the contents do not fit the type, only the elements that are complete count.
    pub fn of(data_type: DataType, raw: &'a Bytes) -> Self {
        let cut = match element_bytes(data_type) {
            Some(size) => Cut::Every(size),
            None => Cut::At(bytes_elements::starts(raw)),
        };
        Self { raw, cut }
    }

    pub fn len(&self) -> usize {
        match &self.cut {
            Cut::Every(size) => self.raw.len() / size,
            Cut::At(starts) => starts.len() - 1,
        }
    }

    /// Returns `None` if there are fewer elements.
    pub fn get(&self, index: usize) -> Option<&'a [u8]> {
        match &self.cut {
            Cut::Every(size) => self.raw.get(index * size..(index + 1) * size),
            Cut::At(starts) => self.raw.get(starts.get(index)? + LENGTH_BYTES..*starts.get(index + 1)?),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + Clone {
        (0..self.len()).filter_map(|index| self.get(index))
    }
}

/// Value of a floating-point element; `None` if it has another type.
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

/// Formats an element for messages. Long texts are cut.
pub fn show(data_type: DataType, element: &[u8]) -> String {
    if data_type == DataType::Fp32
        && let Ok(bytes) = element.try_into()
    {
        return f32::from_le_bytes(bytes).to_string();
    }
    if let Some(number) = float(data_type, element) {
        return number.to_string();
    }
    if let Some(number) = integer(data_type, element) {
        return number.to_string();
    }
    if data_type == DataType::Bool {
        return (element != [0]).to_string();
    }
    let shown = &element[..element.len().min(SHOWN_BYTES_MAX)];
    format!("{:?}", String::from_utf8_lossy(shown))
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
