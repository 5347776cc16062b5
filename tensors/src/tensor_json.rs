//! Converts tensor data between JSON, nested or flat, and the raw bytes of the protocol. REST and the command
//! line use it.
//!
//! JSON values are collected in a column of one type, so a long list of numbers takes eight bytes for each
//! element, in any order of the keys. NaN and infinities are written as names such as `NaN`, with or without
//! quotes.

use std::fmt::Write as _;

use bytes::Bytes;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Unexpected, Visitor};

use crate::missing::NULL_REFUSED;
use crate::{bytes_elements, python_json};

/// Below this number, every integer has an exact double.
pub const EXACT_BELOW: f64 = 9_007_199_254_740_992.0;

/// Elements in row-major order, in the type that the JSON used.
#[derive(Debug, Clone, PartialEq)]
enum Elements {
    None,
    Bools(Vec<u8>),
    Integers(Vec<i64>),
    /// Integers of which some do not fit an `i64`.
    Wide(Vec<i128>),
    Floats(Vec<f64>),
    /// Strings, each after its length, as in the raw data of type BYTES.
    Strings(Vec<u8>),
}

/// The `data` field of a tensor.
#[derive(Debug, Clone, PartialEq)]
pub struct TensorJson {
    elements: Elements,
    count: usize,
    /// Length of the lists at each depth. Flat data has one entry.
    nesting: Vec<usize>,
    /// Positions of the nulls, which `count` includes and `elements` do not.
    nulls: Vec<usize>,
}

impl TensorJson {
    /// Lengths of the lists, outermost first.
    pub fn nesting(&self) -> Vec<i64> {
        self.nesting.iter().map(|length| *length as i64).collect()
    }

    /// Number of elements.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Replaces each null, and returns their positions. It becomes an empty string in BYTES and NaN otherwise. Integers
    /// and booleans have no NaN, so then `datatype` becomes FP64.
    pub fn fill_nulls(&mut self, datatype: &mut String) -> Result<Vec<usize>, String> {
        let nulls = std::mem::take(&mut self.nulls);
        if nulls.is_empty() {
            return Ok(nulls);
        }
        let given = Self {
            count: self.count - nulls.len(),
            nesting: Vec::new(),
            nulls: Vec::new(),
            elements: std::mem::replace(&mut self.elements, Elements::None),
        };
        let shape = [given.count as i64];
        let is_null = (0..self.count).map(|position| nulls.binary_search(&position).is_ok());
        if datatype == "BYTES" {
            let raw = Bytes::from(given.into_raw(datatype, &shape)?);
            let (mut texts, mut filled) = (bytes_elements::split(&raw), Vec::new());
            for is_null in is_null {
                let text = if is_null { Bytes::new() } else { texts.next().unwrap_or_default() };
                filled.extend_from_slice(&(text.len() as u32).to_le_bytes());
                filled.extend_from_slice(&text);
            }
            self.elements = Elements::Strings(filled);
            return Ok(nulls);
        }
        let numbers: Vec<f64> = if datatype == "BOOL" {
            given.into_raw(datatype, &shape)?.into_iter().map(f64::from).collect()
        } else {
            given
                .into_raw("FP64", &shape)?
                .as_chunks()
                .0
                .iter()
                .map(|bytes| f64::from_le_bytes(*bytes))
                .collect()
        };
        if datatype == "BOOL" || datatype.contains("INT") {
            if numbers.iter().any(|number| number.abs() >= EXACT_BELOW) {
                return Err("data has a null beside integers that are too large for FP64".to_owned());
            }
            "FP64".clone_into(datatype);
        }
        let mut numbers = numbers.into_iter();
        let filled =
            is_null.map(|is_null| if is_null { f64::NAN } else { numbers.next().unwrap_or(f64::NAN) });
        self.elements = Elements::Floats(filled.collect());
        Ok(nulls)
    }

    /// Converts to raw bytes of the type. An error names the value that does not fit.
    pub fn into_raw(self, datatype: &str, shape: &[i64]) -> Result<Vec<u8>, String> {
        if !self.nulls.is_empty() {
            return Err(NULL_REFUSED.to_owned());
        }
        self.check_shape(shape)?;
        match datatype {
            "BOOL" => self.bools(),
            "INT8" => self.integers::<1>(datatype, i128::from(i8::MIN), i128::from(i8::MAX)),
            "INT16" => self.integers::<2>(datatype, i128::from(i16::MIN), i128::from(i16::MAX)),
            "INT32" => self.integers::<4>(datatype, i128::from(i32::MIN), i128::from(i32::MAX)),
            "INT64" => self.integers::<8>(datatype, i128::from(i64::MIN), i128::from(i64::MAX)),
            "UINT8" => self.integers::<1>(datatype, 0, i128::from(u8::MAX)),
            "UINT16" => self.integers::<2>(datatype, 0, i128::from(u16::MAX)),
            "UINT32" => self.integers::<4>(datatype, 0, i128::from(u32::MAX)),
            "UINT64" => self.integers::<8>(datatype, 0, i128::from(u64::MAX)),
            // A finite value that becomes infinite was too large.
            "FP32" => self.floats(datatype, |value| {
                let narrow = value as f32;
                (narrow.is_finite() || !value.is_finite()).then_some(narrow.to_le_bytes())
            }),
            "FP64" => self.floats(datatype, |value| Some(value.to_le_bytes())),
            "BYTES" => self.strings(),
            "FP16" | "BF16" => {
                Err(format!("{datatype} has no JSON form; send it as binary tensor data (binary_data_size)"))
            }
            _ => Err(format!("datatype '{datatype}' is not known")),
        }
    }

    /// Checks the number of elements of a flat list, or the whole shape of nested lists.
    fn check_shape(&self, shape: &[i64]) -> Result<(), String> {
        let wanted = shape.iter().try_fold(1_usize, |product, length| {
            usize::try_from(*length).ok().and_then(|length| product.checked_mul(length))
        });
        let Some(wanted) = wanted else {
            return Err(format!("shape {shape:?} must have lengths of 0 or more"));
        };
        if self.count != wanted {
            return Err(format!("shape {shape:?} has {wanted} elements, data has {}", self.count));
        }
        let nested_as = self.nesting();
        if nested_as.len() > 1 && nested_as != shape && wanted > 0 {
            return Err(format!("data is nested as {nested_as:?}, shape says {shape:?}"));
        }
        Ok(())
    }

    fn bools(self) -> Result<Vec<u8>, String> {
        match self.elements {
            Elements::None => Ok(Vec::new()),
            Elements::Bools(bools) => Ok(bools),
            other => Err(mismatch("BOOL", &other)),
        }
    }

    fn integers<const BYTES: usize>(self, datatype: &str, min: i128, max: i128) -> Result<Vec<u8>, String> {
        let mut raw = Vec::with_capacity(self.count * BYTES);
        let mut push = |value: i128| {
            if value < min || value > max {
                return Err(format!("a number is out of the range of {datatype}"));
            }
            raw.extend_from_slice(&value.to_le_bytes()[..BYTES]);
            Ok(())
        };
        match self.elements {
            Elements::None => {}
            Elements::Integers(values) => values.into_iter().try_for_each(|value| push(i128::from(value)))?,
            Elements::Wide(values) => values.into_iter().try_for_each(push)?,
            // Some clients write integers as 1.0.
            Elements::Floats(values) => {
                for value in values {
                    if value.fract() != 0.0 {
                        return Err(format!("a value is no whole number, {datatype} needs one"));
                    }
                    if value.abs() >= EXACT_BELOW {
                        return Err(format!(
                            "a number is out of the range of {datatype}, or has lost digits beside numbers with a point; write all of them without"
                        ));
                    }
                    push(value as i128)?;
                }
            }
            other => return Err(mismatch(datatype, &other)),
        }
        Ok(raw)
    }

    fn floats<const BYTES: usize>(
        self,
        datatype: &str,
        narrow: impl Fn(f64) -> Option<[u8; BYTES]>,
    ) -> Result<Vec<u8>, String> {
        let mut raw = Vec::with_capacity(self.count * BYTES);
        let mut push = |value: f64| {
            let bytes = narrow(value).ok_or_else(|| format!("a number is out of the range of {datatype}"))?;
            raw.extend_from_slice(&bytes);
            Ok::<_, String>(())
        };
        match self.elements {
            Elements::None => {}
            Elements::Integers(values) => values.into_iter().try_for_each(|value| push(value as f64))?,
            Elements::Wide(values) => values.into_iter().try_for_each(|value| push(value as f64))?,
            Elements::Floats(values) => values.into_iter().try_for_each(push)?,
            Elements::Strings(texts) => match numbers_by_name(&texts) {
                Some(values) => values.into_iter().try_for_each(push)?,
                None => return Err(mismatch(datatype, &Elements::Strings(texts))),
            },
            other => return Err(mismatch(datatype, &other)),
        }
        Ok(raw)
    }

    fn strings(self) -> Result<Vec<u8>, String> {
        match self.elements {
            Elements::None => Ok(Vec::new()),
            Elements::Strings(raw) => Ok(raw),
            other => Err(mismatch("BYTES", &other)),
        }
    }
}

fn mismatch(datatype: &str, found: &Elements) -> String {
    let found = match found {
        Elements::None => "nothing",
        Elements::Bools(_) => "booleans",
        Elements::Integers(_) | Elements::Wide(_) | Elements::Floats(_) => "numbers",
        Elements::Strings(_) => "strings",
    };
    format!("datatype is {datatype}, data has {found}")
}

/// Converts names such as `NaN` to numbers. `None` if one of the texts is not such a name.
fn numbers_by_name(mut texts: &[u8]) -> Option<Vec<f64>> {
    let mut numbers = Vec::new();
    while let Some((length, rest)) = texts.split_first_chunk::<4>() {
        let (name, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        numbers.push(python_json::named(std::str::from_utf8(name).ok()?)?);
        texts = rest;
    }
    Some(numbers)
}

/// Values that the visitor has collected.
struct Gathered {
    elements: Elements,
    count: usize,
    nesting: Vec<usize>,
    nulls: Vec<usize>,
    /// Depth of the elements; `None` before the first one.
    leaf_depth: Option<usize>,
}

impl Gathered {
    fn bool(&mut self, value: bool) -> Result<(), String> {
        match &mut self.elements {
            Elements::None => self.elements = Elements::Bools(vec![u8::from(value)]),
            Elements::Bools(bools) => bools.push(u8::from(value)),
            _ => return Err("data mixes booleans with other values".into()),
        }
        Ok(())
    }

    fn integer(&mut self, value: i128) -> Result<(), String> {
        let small = i64::try_from(value).ok();
        match (&mut self.elements, small) {
            (Elements::None, Some(small)) => self.elements = Elements::Integers(vec![small]),
            (Elements::None, None) => self.elements = Elements::Wide(vec![value]),
            (Elements::Integers(values), Some(small)) => values.push(small),
            (Elements::Integers(values), None) => {
                let mut wide: Vec<i128> = values.iter().map(|value| i128::from(*value)).collect();
                wide.push(value);
                self.elements = Elements::Wide(wide);
            }
            (Elements::Wide(values), _) => values.push(value),
            (Elements::Floats(values), _) => values.push(value as f64),
            (elements, _) => floats_after(elements)?.push(value as f64),
        }
        Ok(())
    }

    fn float(&mut self, value: f64) -> Result<(), String> {
        match &mut self.elements {
            Elements::None => self.elements = Elements::Floats(vec![value]),
            Elements::Integers(values) => {
                let mut floats: Vec<f64> = values.iter().map(|value| *value as f64).collect();
                floats.push(value);
                self.elements = Elements::Floats(floats);
            }
            Elements::Wide(values) => {
                let mut floats: Vec<f64> = values.iter().map(|value| *value as f64).collect();
                floats.push(value);
                self.elements = Elements::Floats(floats);
            }
            Elements::Floats(values) => values.push(value),
            elements => floats_after(elements)?.push(value),
        }
        Ok(())
    }

    fn string(&mut self, value: &str) -> Result<(), String> {
        let length = u32::try_from(value.len()).map_err(|_| "a string is longer than 4 GiB".to_owned())?;
        if self.elements == Elements::None {
            self.elements = Elements::Strings(Vec::new());
        }
        let Elements::Strings(raw) = &mut self.elements else {
            return match (&self.elements, python_json::named(value)) {
                (Elements::Bools(_), _) | (_, None) => Err("data mixes strings with other values".into()),
                (_, Some(number)) => self.float(number),
            };
        };
        raw.extend_from_slice(&length.to_le_bytes());
        raw.extend_from_slice(value.as_bytes());
        Ok(())
    }
}

/// Prepares to add a number. Texts that came before it must be names such as `NaN`, and are converted.
fn floats_after(elements: &mut Elements) -> Result<&mut Vec<f64>, String> {
    if let Elements::Strings(texts) = elements
        && let Some(numbers) = numbers_by_name(texts)
    {
        *elements = Elements::Floats(numbers);
    }
    match elements {
        Elements::Floats(numbers) => Ok(numbers),
        _ => Err("data mixes numbers with other values".into()),
    }
}

/// Visits one value at a depth, which is a list or an element.
struct AtDepth<'a> {
    gathered: &'a mut Gathered,
    depth: usize,
}

impl AtDepth<'_> {
    fn element<E: Error>(self, push: impl FnOnce(&mut Gathered) -> Result<(), String>) -> Result<(), E> {
        if self.depth == 0 {
            return Err(E::custom("data must be a list"));
        }
        if *self.gathered.leaf_depth.get_or_insert(self.depth) != self.depth {
            return Err(E::custom("data is nested unevenly"));
        }
        self.gathered.count += 1;
        push(self.gathered).map_err(E::custom)
    }
}

impl<'de> serde::de::DeserializeSeed<'de> for AtDepth<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for AtDepth<'_> {
    type Value = ();

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a number, a boolean, a string, or a list of such")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.element(|gathered| gathered.bool(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.element(|gathered| gathered.integer(i128::from(value)))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.element(|gathered| gathered.integer(i128::from(value)))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.element(|gathered| gathered.float(value))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        self.element(|gathered| gathered.string(value))
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.element(|gathered| {
            gathered.nulls.push(gathered.count - 1);
            Ok(())
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<(), A::Error> {
        match python_json::marked(object)? {
            Some(number) => self.element(|gathered| gathered.float(number)),
            None => Err(A::Error::invalid_type(Unexpected::Map, &self)),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if self.gathered.leaf_depth.is_some_and(|leaf_depth| self.depth >= leaf_depth) {
            return Err(A::Error::custom("data is nested unevenly"));
        }
        let mut length = 0;
        while list.next_element_seed(AtDepth { gathered: self.gathered, depth: self.depth + 1 })?.is_some() {
            length += 1;
        }
        // Inner lists end before outer ones, so the outer ones get an entry without a length.
        let nesting = &mut self.gathered.nesting;
        if nesting.len() <= self.depth {
            nesting.resize(self.depth + 1, UNKNOWN_LENGTH);
        }
        let known = &mut nesting[self.depth];
        if *known != UNKNOWN_LENGTH && *known != length {
            return Err(A::Error::custom(format!(
                "data is nested unevenly: a list of {length} stands beside one of {known}"
            )));
        }
        *known = length;
        Ok(())
    }
}

/// Marks a list that has not ended yet.
const UNKNOWN_LENGTH: usize = usize::MAX;

impl<'de> Deserialize<'de> for TensorJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut gathered = Gathered {
            elements: Elements::None,
            count: 0,
            nesting: Vec::new(),
            nulls: Vec::new(),
            leaf_depth: None,
        };
        deserializer.deserialize_any(AtDepth { gathered: &mut gathered, depth: 0 })?;
        let Gathered { elements, count, nesting, nulls, .. } = gathered;
        Ok(Self { elements, count, nesting, nulls })
    }
}

/// Appends raw bytes to `json` as a flat list. NaN and infinities become null, since JSON lacks them.
pub fn write_json(datatype: &str, raw: &[u8], json: &mut String) -> Result<(), String> {
    match datatype {
        "BOOL" => write_list(raw, json, |[byte]: [u8; 1], json| {
            json.push_str(if byte == 0 { "false" } else { "true" })
        }),
        "INT8" => write_list(raw, json, |bytes, json| display(i8::from_le_bytes(bytes), json)),
        "INT16" => write_list(raw, json, |bytes, json| display(i16::from_le_bytes(bytes), json)),
        "INT32" => write_list(raw, json, |bytes, json| display(i32::from_le_bytes(bytes), json)),
        "INT64" => write_list(raw, json, |bytes, json| display(i64::from_le_bytes(bytes), json)),
        "UINT8" => write_list(raw, json, |bytes, json| display(u8::from_le_bytes(bytes), json)),
        "UINT16" => write_list(raw, json, |bytes, json| display(u16::from_le_bytes(bytes), json)),
        "UINT32" => write_list(raw, json, |bytes, json| display(u32::from_le_bytes(bytes), json)),
        "UINT64" => write_list(raw, json, |bytes, json| display(u64::from_le_bytes(bytes), json)),
        "FP32" => write_list(raw, json, |bytes, json| {
            let value = f32::from_le_bytes(bytes);
            float(value, value.is_finite(), json);
        }),
        "FP64" => write_list(raw, json, |bytes, json| {
            let value = f64::from_le_bytes(bytes);
            float(value, value.is_finite(), json);
        }),
        "BYTES" => write_strings(raw, json),
        _ => Err(format!("{datatype} has no JSON form; ask for it as binary tensor data (binary_data)")),
    }
}

fn write_list<const BYTES: usize>(
    raw: &[u8],
    json: &mut String,
    write: impl Fn([u8; BYTES], &mut String),
) -> Result<(), String> {
    let (elements, rest) = raw.as_chunks::<BYTES>();
    if !rest.is_empty() {
        return Err(format!("{} bytes are no whole number of elements of {BYTES}", raw.len()));
    }
    json.reserve(elements.len() * 4 + 2);
    json.push('[');
    for (index, element) in elements.iter().enumerate() {
        if index > 0 {
            json.push(',');
        }
        write(*element, json);
    }
    json.push(']');
    Ok(())
}

fn display(value: impl std::fmt::Display, json: &mut String) {
    // Writing to a string cannot fail.
    let _ = write!(json, "{value}");
}

/// The format `Debug` writes the shortest digits that are read back as the same number, and writes one as
/// `1.0`.
fn float(value: impl std::fmt::Debug, finite: bool, json: &mut String) {
    if !finite {
        return json.push_str("null");
    }
    let _ = write!(json, "{value:?}");
}

fn write_strings(mut raw: &[u8], json: &mut String) -> Result<(), String> {
    json.push('[');
    let mut first = true;
    while !raw.is_empty() {
        let (length, rest) = raw.split_first_chunk::<4>().ok_or("BYTES break off inside a length")?;
        let length = u32::from_le_bytes(*length) as usize;
        let (element, rest) = rest.split_at_checked(length).ok_or("BYTES break off inside an element")?;
        raw = rest;
        let text = std::str::from_utf8(element).map_err(
            |_| "an element is not UTF-8, which JSON needs; ask for it as binary tensor data (binary_data)",
        )?;
        if !first {
            json.push(',');
        }
        first = false;
        let quoted = serde_json::to_string(text).map_err(|error| error.to_string())?;
        json.push_str(&quoted);
    }
    json.push(']');
    Ok(())
}

#[cfg(test)]
mod tests;
