//! Converts stored values to the contents of an input tensor.

use bytes::{BufMut, Bytes};
use half::{bf16, f16};
use serde_json::Value;

use crate::DataType;

/// Below this magnitude, every integer has an exact FP64.
pub const EXACT_BELOW: f64 = 9_007_199_254_740_992.0;

/// Returns a JSON value in the form of a stored value, or `None` for null.
pub fn text_of(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone().into_bytes()),
        other => Some(other.to_string().into_bytes()),
    }
}

/// Builds one input, row by row.
pub struct InputBuilder<'a> {
    data_type: DataType,
    /// The shape in the signature.
    shape: &'a [i64],
    raw: Vec<u8>,
    rows: usize,
    /// The number of elements in each row, once there is a row.
    width: Option<usize>,
}

impl<'a> InputBuilder<'a> {
    pub fn new(data_type: DataType, shape: &'a [i64]) -> Self {
        Self { data_type, shape, raw: Vec::new(), rows: 0, width: None }
    }

    /// Appends a row. Returns false, and changes nothing, if the value does not fit the type or the shape.
    pub fn push(&mut self, text: &[u8]) -> bool {
        let before = self.raw.len();
        let width = self.write(text).filter(|width| self.fits(*width));
        match width {
            Some(_) => (self.rows, self.width) = (self.rows + 1, width),
            None => self.raw.truncate(before),
        }
        width.is_some()
    }

    /// Describes the values that fit, such as `FP32` or `a list of 4 FP32 values`.
    pub fn expected(&self) -> String {
        let name = self.data_type.name();
        match self.width.or_else(|| self.is_fixed().then(|| self.fixed_width())) {
            Some(1) => name.to_owned(),
            Some(width) => format!("a list of {width} {name} values"),
            None => format!("a list of {name} values"),
        }
    }

    pub fn bytes(&self) -> usize {
        self.raw.len()
    }

    /// Returns the shape and the raw contents.
    pub fn finish(self) -> (Vec<i64>, Bytes) {
        let free = self.width.unwrap_or(0).checked_div(self.fixed_width()).unwrap_or(0) as i64;
        // If the signature has no axis for several rows, the version's own check refuses this one.
        let rows = (self.has_row_axis() || self.rows != 1).then_some(self.rows as i64);
        let axes = self.row_shape().iter().map(|length| if *length < 0 { free } else { *length });
        (rows.into_iter().chain(axes).collect(), self.raw.into())
    }

    fn has_row_axis(&self) -> bool {
        matches!(self.shape.first(), Some(-1 | 1))
    }

    fn row_shape(&self) -> &'a [i64] {
        &self.shape[usize::from(self.has_row_axis())..]
    }

    fn is_fixed(&self) -> bool {
        self.row_shape().iter().all(|length| *length >= 0)
    }

    /// The product of the axes of a row that have a fixed length.
    fn fixed_width(&self) -> usize {
        let lengths = self.row_shape().iter().filter_map(|length| usize::try_from(*length).ok());
        lengths.fold(1, usize::saturating_mul)
    }

    fn fits(&self, width: usize) -> bool {
        match (self.width, self.row_shape().iter().filter(|length| **length < 0).count()) {
            (Some(earlier), _) => width == earlier,
            (None, 0) => width == self.fixed_width(),
            (None, 1) => width.checked_rem(self.fixed_width()) == Some(0),
            (None, _) => false,
        }
    }

    /// Returns the number of elements that it has appended.
    fn write(&mut self, text: &[u8]) -> Option<usize> {
        let text = str::from_utf8(text).ok()?;
        // A single string may look like a list.
        let is_string = self.data_type == DataType::Bytes && self.is_fixed() && self.fixed_width() == 1;
        if is_string || !text.trim_start().starts_with('[') {
            return self.write_element(text).map(|()| 1);
        }
        self.write_nested(&serde_json::from_str(text).ok()?)
    }

    fn write_nested(&mut self, value: &Value) -> Option<usize> {
        let is_float = is_float(self.data_type);
        match value {
            Value::Array(items) => items.iter().map(|item| self.write_nested(item)).sum(),
            Value::String(text) => self.write_element(text).map(|()| 1),
            Value::Number(_) | Value::Bool(_) => self.write_element(&value.to_string()).map(|()| 1),
            Value::Null if is_float => self.write_element("NaN").map(|()| 1),
            Value::Null | Value::Object(_) => None,
        }
    }

    fn write_element(&mut self, text: &str) -> Option<()> {
        let raw = &mut self.raw;
        match self.data_type {
            DataType::Bytes => {
                raw.put_u32_le(text.len().try_into().ok()?);
                raw.put_slice(text.as_bytes());
            }
            DataType::Bool => raw.put_u8(integer::<u8>(text).filter(|flag| *flag <= 1)?),
            DataType::Uint8 => raw.put_u8(integer(text)?),
            DataType::Uint16 => raw.put_u16_le(integer(text)?),
            DataType::Uint32 => raw.put_u32_le(integer(text)?),
            DataType::Uint64 => raw.put_u64_le(integer(text)?),
            DataType::Int8 => raw.put_i8(integer(text)?),
            DataType::Int16 => raw.put_i16_le(integer(text)?),
            DataType::Int32 => raw.put_i32_le(integer(text)?),
            DataType::Int64 => raw.put_i64_le(integer(text)?),
            DataType::Fp16 => raw.put_u16_le(f16::from_f64(float(text, f16::MAX.to_f64())?).to_bits()),
            DataType::Bf16 => raw.put_u16_le(bf16::from_f64(float(text, bf16::MAX.to_f64())?).to_bits()),
            DataType::Fp32 => raw.put_f32_le(float(text, f32::MAX.into())? as f32),
            DataType::Fp64 => raw.put_f64_le(float(text, f64::MAX)?),
        }
        Some(())
    }
}

fn is_float(data_type: DataType) -> bool {
    matches!(data_type, DataType::Fp16 | DataType::Bf16 | DataType::Fp32 | DataType::Fp64)
}

/// Reads a number up to the magnitude `max`, NaN, or a boolean as 0 or 1.
fn float(text: &str, max: f64) -> Option<f64> {
    match text.trim() {
        "true" | "True" => Some(1.0),
        "false" | "False" => Some(0.0),
        number => number.parse().ok().filter(|number: &f64| number.is_nan() || number.abs() <= max),
    }
}

/// Also reads `41.0`, which pandas writes for an integer column that has gaps.
fn integer<T: TryFrom<i128>>(text: &str) -> Option<T> {
    let whole =
        || float(text, EXACT_BELOW - 1.0).filter(|number| number.fract() == 0.0).map(|number| number as i128);
    text.trim().parse::<i128>().ok().or_else(whole)?.try_into().ok()
}
