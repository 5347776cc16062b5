//! Collects the values of one input as the raw contents of a tensor. The signature gives the type. Errors say what
//! was expected and never repeat a value.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use half::{bf16, f16};

use super::json_text::{Json, JsonKind};
use crate::data_type::element_bytes;
use crate::nested_json::fold_shape;
use crate::tensor_json::EXACT_BELOW;
use crate::{DataType, python_json};

/// Most axes of a value for an input whose signature has no shape.
const AXES_MAX: usize = 16;
/// Stands for the length of a list that has not ended yet.
const UNKNOWN_LENGTH: i64 = -1;

pub struct JsonColumn<'s> {
    data_type: DataType,
    /// The shape in the signature, usually with the axis of the rows.
    expected: &'s [i64],
    /// Whether an input with one element per row also takes it in a list, as the shape `[n, 1]` has it.
    takes_lists_of_one: bool,
    raw: Vec<u8>,
    elements: usize,
    rows: usize,
    /// The shape of one row's value, as the first row has it.
    row_shape: Vec<i64>,
    /// Number of lists around each element of a row's value; `None` before the first element.
    element_depth: Option<usize>,
    /// Positions of the nulls in a type that has no NaN, and the number of the first row that has one.
    nulls: Vec<usize>,
    first_null_row: usize,
    /// The same for fractions among integers, each with its value.
    fractions: Vec<(usize, f64)>,
    first_fraction_row: usize,
}

pub struct ColumnContents {
    /// The type of the input, or FP64 if that cannot hold the nulls and fractions.
    pub data_type: DataType,
    pub raw: Vec<u8>,
    /// Positions of the missing strings.
    pub missing: Vec<usize>,
    /// The first rows with a null and with a fraction that the input's type cannot hold, counted from 1; else 0.
    pub first_null_row: usize,
    pub first_fraction_row: usize,
}

impl<'s> JsonColumn<'s> {
    pub fn new(data_type: DataType, expected: &'s [i64], takes_lists_of_one: bool) -> Self {
        Self {
            data_type,
            expected,
            takes_lists_of_one,
            raw: Vec::new(),
            elements: 0,
            rows: 0,
            row_shape: Vec::new(),
            element_depth: None,
            nulls: Vec::new(),
            first_null_row: 0,
            fractions: Vec::new(),
            first_fraction_row: 0,
        }
    }

    /// Adds the value of the next row.
    pub fn push_row(&mut self, value: Json<'_>) -> Result<(), String> {
        self.rows += 1;
        self.push_value(value, 0)?;
        // Later rows must have the shape of the first one.
        if self.rows == 1 && self.shape_of_rows().is_none() {
            let given = match &self.row_shape[..] {
                [] => value.kind().in_words().to_owned(),
                lengths => in_words(lengths, "values"),
            };
            return Err(format!("expected {}, got {given}", self.expected_in_words()));
        }
        Ok(())
    }

    /// Adds the next element of a list that is the whole tensor. Its shape is checked at the end.
    pub fn push_slice(&mut self, value: Json<'_>) -> Result<(), String> {
        self.takes_lists_of_one = true;
        self.rows += 1;
        self.push_value(value, 0)
    }

    /// Whether an element of the outermost list is a row, and not a number of a flat list that will be folded.
    pub fn is_row(&self, element: Json<'_>) -> bool {
        element.kind() == JsonKind::List || self.expected_row().iter().all(|length| *length == 1)
    }

    /// Shape of the tensor after [`Self::push_row`]; `None` if the rows do not fit the signature.
    pub fn shape_of_rows(&self) -> Option<Vec<i64>> {
        let (given, wanted) = (&self.row_shape[..], self.expected_row());
        let stacked = |row: &[i64]| [&[self.rows as i64], row].concat();
        match self.expected {
            // The signature has a scalar, or does not know the number of axes.
            [] if self.rows == 1 && given.is_empty() => Some(Vec::new()),
            [] => Some(stacked(given)),
            [_] if self.takes_lists_of_one && given == [1] => Some(stacked(&[])),
            _ if fits(given, wanted) => Some(stacked(given)),
            _ if given.is_empty() && wanted.iter().all(|length| matches!(length, -1 | 1)) => {
                let mut shape = vec![1; self.expected.len()];
                shape[0] = self.rows as i64;
                Some(shape)
            }
            whole if !self.has_row_axis() && self.rows == 1 && fits(given, whole) => Some(given.to_vec()),
            _ => None,
        }
    }

    /// Shape of the tensor after [`Self::push_slice`]. `is_list` is false if the tensor was a single value.
    pub fn shape_of_tensor(&self, is_list: bool) -> Result<Vec<i64>, String> {
        let written = match (self.expected, &self.row_shape[..]) {
            _ if !is_list => Vec::new(),
            ([_], [1]) => vec![self.rows as i64],
            (_, row) => [&[self.rows as i64], row].concat(),
        };
        let shape = fold_shape(written, self.elements as i64, self.expected);
        match self.expected.is_empty() || fits(&shape, self.expected) {
            true => Ok(shape),
            false => Err(format!("expected the shape {:?}, got {shape:?}", self.expected)),
        }
    }

    pub fn finish(mut self) -> Result<ColumnContents, String> {
        if let Some(size) = element_bytes(self.data_type)
            && self.first_null_row + self.first_fraction_row > 0
        {
            self.widen_to_floats(size)?;
            self.nulls.clear();
        }
        let Self { data_type, raw, nulls, first_null_row, first_fraction_row, .. } = self;
        Ok(ColumnContents { data_type, raw, missing: nulls, first_null_row, first_fraction_row })
    }

    fn has_row_axis(&self) -> bool {
        matches!(self.expected.first(), Some(-1 | 1))
    }

    fn expected_row(&self) -> &'s [i64] {
        self.expected.get(1..).unwrap_or_default()
    }

    fn push_value(&mut self, value: Json<'_>, depth: usize) -> Result<(), String> {
        const UNEVEN: &str = "is nested unevenly; all rows must have the same shape";
        if value.kind() != JsonKind::List {
            if *self.element_depth.get_or_insert(depth) != depth || self.row_shape.len() > depth {
                return Err(UNEVEN.to_owned());
            }
            self.push_element(value)?;
            self.elements += 1;
            return Ok(());
        }
        let depth_max = match self.expected.len() {
            0 => AXES_MAX,
            1 if self.takes_lists_of_one => 1,
            axes => axes - usize::from(self.has_row_axis()),
        };
        if depth >= depth_max {
            let given = if depth == 0 { "a list" } else { "lists that are nested more deeply" };
            return Err(format!("expected {}, got {given}", self.expected_in_words()));
        }
        if self.element_depth.is_some_and(|element_depth| depth >= element_depth) {
            return Err(UNEVEN.to_owned());
        }
        if self.row_shape.len() == depth {
            self.row_shape.push(UNKNOWN_LENGTH);
        }
        let mut length = 0;
        for element in value.elements() {
            self.push_value(element, depth + 1)?;
            length += 1;
        }
        let known = std::mem::replace(&mut self.row_shape[depth], length);
        if known != UNKNOWN_LENGTH && known != length {
            return Err(format!(
                "has a list of {length} after one of {known}; all must have the same length"
            ));
        }
        Ok(())
    }

    fn push_element(&mut self, value: Json<'_>) -> Result<(), String> {
        use DataType::{Bf16, Bool, Bytes, Fp16, Fp32, Fp64};
        match (self.data_type, value.kind()) {
            (Fp16 | Bf16 | Fp32 | Fp64, JsonKind::Null) => self.push_float(f64::NAN),
            (Fp16 | Bf16 | Fp32 | Fp64, JsonKind::Number) => {
                // A literal such as 1e999 is parsed as infinity.
                let is_literal = value.text().ends_with(|last: char| last.is_ascii_digit());
                match value.text().parse::<f64>() {
                    Ok(number) if number.is_finite() || !is_literal => self.push_float(number),
                    _ => Err(self.out_of_range()),
                }
            }
            (Fp16 | Bf16 | Fp32 | Fp64, JsonKind::String) => {
                let number = value.as_str().and_then(|name| python_json::named(&name));
                self.push_float(number.ok_or_else(|| self.mismatch(value))?)
            }
            (data_type, JsonKind::Null) => {
                self.note_null();
                // A zero, or the length of an empty string.
                self.raw.resize(self.raw.len() + element_bytes(data_type).unwrap_or(size_of::<u32>()), 0);
                Ok(())
            }
            (Bool, JsonKind::Boolean) => {
                self.raw.push(u8::from(value.text() == "true"));
                Ok(())
            }
            (Bytes, JsonKind::String) => push_bytes(&mut self.raw, string(value)?.as_bytes()),
            (Bytes, JsonKind::Object) => {
                let mut entries = value.entries();
                let encoded = match (entries.next(), entries.next()) {
                    (Some((key, encoded)), None) if key == "b64" => encoded.as_str(),
                    _ => return Err(self.mismatch(value)),
                };
                let bytes = encoded.and_then(|encoded| STANDARD.decode(encoded.as_bytes()).ok());
                push_bytes(&mut self.raw, &bytes.ok_or("b64 must be a string in base64")?)
            }
            (Bool | Bytes, _) => Err(self.mismatch(value)),
            (_, JsonKind::Number) => self.push_integer(value.text()),
            _ => Err(self.mismatch(value)),
        }
    }

    fn push_float(&mut self, number: f64) -> Result<(), String> {
        let mut push = |bytes: &[u8], is_finite: bool| {
            self.raw.extend_from_slice(bytes);
            is_finite
        };
        let single = number as f32;
        let is_finite = match self.data_type {
            DataType::Fp16 => push(&f16::from_f32(single).to_le_bytes(), f16::from_f32(single).is_finite()),
            DataType::Bf16 => push(&bf16::from_f32(single).to_le_bytes(), bf16::from_f32(single).is_finite()),
            DataType::Fp32 => push(&single.to_le_bytes(), single.is_finite()),
            _ => push(&number.to_le_bytes(), number.is_finite()),
        };
        if is_finite == number.is_finite() { Ok(()) } else { Err(self.out_of_range()) }
    }

    fn push_integer(&mut self, text: &str) -> Result<(), String> {
        // pandas writes the integers of a column with gaps as 1.0.
        let number = match (text.parse::<i128>(), text) {
            (Ok(number), _) => number,
            (Err(_), text) => match text.parse::<f64>() {
                Ok(number) if number.abs() >= EXACT_BELOW => return Err(self.out_of_range()),
                Ok(number) if number.fract() == 0.0 => number as i128,
                Ok(number) if number.is_nan() => {
                    self.note_null();
                    0
                }
                Ok(number) => {
                    if self.fractions.is_empty() {
                        self.first_fraction_row = self.rows;
                    }
                    self.fractions.push((self.elements, number));
                    0
                }
                Err(_) => return Err(self.out_of_range()),
            },
        };
        let size = element_bytes(self.data_type).unwrap_or_default();
        let count = 1_i128 << (8 * size);
        let least = if self.is_signed() { -count / 2 } else { 0 };
        if !(least..least + count).contains(&number) {
            return Err(self.out_of_range());
        }
        self.raw.extend_from_slice(&number.to_le_bytes()[..size]);
        Ok(())
    }

    fn note_null(&mut self) {
        if self.nulls.is_empty() {
            self.first_null_row = self.rows;
        }
        self.nulls.push(self.elements);
    }

    fn is_signed(&self) -> bool {
        matches!(self.data_type, DataType::Int8 | DataType::Int16 | DataType::Int32 | DataType::Int64)
    }

    /// Integers and booleans with gaps or fractions travel as FP64, with NaN for a gap.
    fn widen_to_floats(&mut self, size: usize) -> Result<(), String> {
        let mut floats = Vec::with_capacity(self.elements * size_of::<f64>());
        for (position, element) in self.raw.chunks_exact(size).enumerate() {
            let is_negative = self.is_signed() && element.last().is_some_and(|byte| *byte >= 0x80);
            let mut wide = [if is_negative { 0xff } else { 0 }; size_of::<i128>()];
            wide[..size].copy_from_slice(element);
            let number = i128::from_le_bytes(wide) as f64;
            if number.abs() >= EXACT_BELOW {
                return Err("has a null or a fraction beside integers that are too large for FP64".to_owned());
            }
            let is_null = self.nulls.binary_search(&position).is_ok();
            floats.extend_from_slice(&f64::to_le_bytes(if is_null { f64::NAN } else { number }));
        }
        for (position, fraction) in &self.fractions {
            floats.as_chunks_mut().0[*position] = fraction.to_le_bytes();
        }
        (self.data_type, self.raw) = (DataType::Fp64, floats);
        Ok(())
    }

    /// Names one element and several.
    fn element_in_words(&self) -> (&'static str, &'static str) {
        match self.data_type {
            DataType::Bool => ("true or false", "booleans"),
            DataType::Bytes => ("a string or {\"b64\": …}", "strings"),
            DataType::Fp16 | DataType::Bf16 | DataType::Fp32 | DataType::Fp64 => ("a number", "numbers"),
            _ => ("a whole number", "whole numbers"),
        }
    }

    fn expected_in_words(&self) -> String {
        let (one, several) = self.element_in_words();
        match if self.has_row_axis() { self.expected_row() } else { self.expected } {
            [] | [1] => one.to_owned(),
            lengths => in_words(lengths, several),
        }
    }

    fn mismatch(&self, value: Json<'_>) -> String {
        format!("expected {}, got {}", self.element_in_words().0, value.kind().in_words())
    }

    fn out_of_range(&self) -> String {
        format!("the number is out of the range of {}", self.data_type.name())
    }
}

fn fits(shape: &[i64], expected: &[i64]) -> bool {
    shape.len() == expected.len()
        && shape.iter().zip(expected).all(|(has, wanted)| *wanted == -1 || has == wanted)
}

fn in_words(lengths: &[i64], elements: &str) -> String {
    match lengths {
        [-1] => format!("a list of {elements}"),
        [length] => format!("a list of {length} {elements}"),
        _ => format!("nested lists of {elements} with the shape {lengths:?}"),
    }
}

/// The characters of a JSON string.
pub fn string(value: Json<'_>) -> Result<std::borrow::Cow<'_, str>, &'static str> {
    value.as_str().ok_or("the string has half of a surrogate pair, which is not valid Unicode")
}

/// Appends one element to the raw contents of a BYTES tensor.
pub fn push_bytes(raw: &mut Vec<u8>, element: &[u8]) -> Result<(), String> {
    let length = u32::try_from(element.len()).map_err(|_| "the string is longer than 4 GiB")?;
    raw.reserve(size_of::<u32>() + element.len());
    raw.extend_from_slice(&length.to_le_bytes());
    raw.extend_from_slice(element);
    Ok(())
}
