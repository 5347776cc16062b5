//! Reduces join keys to 64-bit fingerprints that do not depend on a key's type: `17`, `17.0` and `'17'` are equal.
//!
//! Different integers never share a fingerprint. For strings, the chance that any of 10 million predictions
//! gets one of 1 million labels by a collision is about one in two million.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use datafusion::arrow::array::{Array, ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type};
use starling_rows::RowsError;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

pub(super) type FastMap<JoinKey, Value> = HashMap<JoinKey, Value, BuildHasherDefault<FastHasher>>;

/// A hasher for keys that are a single `u64`.
#[derive(Default)]
pub(super) struct FastHasher(u64);

impl Hasher for FastHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.write_u64(xxh3_64(bytes));
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = mix(self.0 ^ number);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Scrambles the bits; no two numbers give the same result.
fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    number ^ (number >> 29)
}

/// The fingerprint of one row of a request, from that of the request.
pub(super) fn with_row(request: u64, row: i64) -> u64 {
    mix(mix(request) ^ 0x5555_5555_5555_5555).wrapping_add(row.cast_unsigned())
}

/// Adds a further field to the fingerprints of a key. If any of the fields is missing, the row has no key.
pub(super) fn combined(keys: Option<Vec<Option<u64>>>, field: Vec<Option<u64>>) -> Vec<Option<u64>> {
    let Some(keys) = keys else { return field };
    keys.into_iter().zip(field).map(|(key, field)| Some(with_row(key?, field?.cast_signed()))).collect()
}

/// The fingerprint of each row's value, from the first of a field's `types` that has one.
pub(super) fn fingerprints(
    types: &[ArrayRef],
    rows: usize,
    is_numeric: bool,
    fingerprint: impl Fn(JoinKey<'_>) -> u64,
) -> Result<Vec<Option<u64>>, RowsError> {
    let mut keys = vec![None; rows];
    for values in types.iter().rev().filter(|values| values.null_count() < values.len()) {
        for_each_key(values, is_numeric, |row, key, _| keys[row] = Some(fingerprint(key)))?;
    }
    Ok(keys)
}

/// Whether the text has the form of a logged hash: 16 bytes in URL-safe Base64, perhaps after the mark of its key.
pub(super) fn is_hash(text: &[u8]) -> bool {
    let text = if let [b'k', _, _, _, _, _, _, b'.', hash @ ..] = text { hash } else { text };
    let is_base64 = |letter: &u8| letter.is_ascii_alphanumeric() || matches!(letter, b'-' | b'_');
    // The last character holds only two bits, so it is one of four letters.
    text.len() == 22 && b"AQgw".contains(&text[21]) && text.iter().all(is_base64)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JoinKey<'a> {
    Integer(i64),
    Text(&'a [u8]),
}

impl<'a> JoinKey<'a> {
    /// `is_numeric` means that the other side of the join stores numbers, which have no leading zeros. Only then is
    /// `007` read as 7.
    pub(super) fn from_text(text: &'a [u8], is_numeric: bool) -> Self {
        let integer = || {
            let text = if is_numeric { text.trim_ascii() } else { text };
            let unsigned = text.strip_prefix(b"-").unwrap_or(text);
            let digits = unsigned.iter().take_while(|letter| letter.is_ascii_digit()).count();
            let is_integer = match &unsigned[digits..] {
                [] => true,
                [b'.', zeros @ ..] => zeros.iter().all(|digit| *digit == b'0'),
                _ => false,
            };
            if !is_integer || (digits > 1 && unsigned[0] == b'0' && !is_numeric) {
                return None;
            }
            str::from_utf8(&text[..text.len() - unsigned.len() + digits]).ok()?.parse().ok()
        };
        integer().map_or(Self::Text(text), Self::Integer)
    }

    pub(super) fn fingerprint(self) -> u64 {
        match self {
            Self::Integer(number) => number.cast_unsigned(),
            Self::Text(text) => xxh3_64(text),
        }
    }
}

/// Calls `take` for each row that has a key, with its index, its key and, if it was read from text, that text.
pub(super) fn for_each_key(
    keys: &ArrayRef,
    is_numeric: bool,
    mut take: impl FnMut(usize, JoinKey<'_>, Option<&[u8]>),
) -> Result<(), RowsError> {
    let mut take_text = |row: usize, text: &[u8]| {
        if !text.is_empty() {
            take(row, JoinKey::from_text(text, is_numeric), Some(text));
        }
    };
    match keys.data_type() {
        DataType::FixedSizeBinary(16) => {
            for (row, id) in keys.as_fixed_size_binary().iter().enumerate() {
                if let Some(Ok(id)) = id.map(Uuid::from_slice) {
                    take_text(row, id.to_string().as_bytes());
                }
            }
        }
        DataType::Float16 | DataType::Float32 | DataType::Float64 => {
            let digits = if *keys.data_type() == DataType::Float64 { 53 } else { 24 };
            let numbers = cast(keys, &DataType::Float64)?;
            for (row, number) in numbers.as_primitive::<Float64Type>().iter().enumerate() {
                let Some(number) = number.filter(|number| !number.is_nan()) else { continue };
                if number.abs() > (1_u64 << digits) as f64 {
                    return Err(RowsError::Refused(format!(
                        "a key has the type {}, which cannot hold such large integers exactly; use integers or strings",
                        keys.data_type()
                    )));
                }
                if number.fract() == 0.0 {
                    take(row, JoinKey::Integer(number as i64), None)
                } else {
                    take(row, JoinKey::Text(number.to_string().as_bytes()), None)
                }
            }
        }
        integer if integer.is_integer() && *integer != DataType::UInt64 => {
            let numbers = cast(keys, &DataType::Int64)?;
            for (row, number) in numbers.as_primitive::<Int64Type>().iter().enumerate() {
                if let Some(number) = number {
                    take(row, JoinKey::Integer(number), None);
                }
            }
        }
        other => {
            let is_bytes = matches!(other, DataType::Binary | DataType::LargeBinary | DataType::BinaryView);
            let texts = if is_bytes { ArrayRef::clone(keys) } else { cast(keys, &DataType::Utf8)? };
            for (row, text) in cast(&texts, &DataType::Binary)?.as_binary::<i32>().iter().enumerate() {
                if let Some(text) = text {
                    take_text(row, text);
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_the_number_that_it_spells() {
        for (text, is_numeric, expected) in [
            ("17", false, Some(17)),
            ("-17.00", false, Some(-17)),
            ("0", false, Some(0)),
            ("007", false, None),
            (" 007", true, Some(7)),
            ("17.5", true, None),
            ("c-17", true, None),
            (".", true, None),
            ("99999999999999999999", true, None),
        ] {
            let expected = expected.map_or(JoinKey::Text(text.as_bytes()), JoinKey::Integer);
            assert_eq!(JoinKey::from_text(text.as_bytes(), is_numeric), expected, "{text}");
        }
    }
}
