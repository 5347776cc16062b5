//! Dictionary-encodes fields with few distinct values, such as versions, classes and segments.

use datafusion::arrow::array::{Array, ArrayRef, AsArray, Int32Array, StringArray};
use datafusion::arrow::compute::{cast, max, min};
use datafusion::arrow::datatypes::{DataType, Int32Type, Int64Type};
use indexmap::IndexSet;
use starling_rows::RowsError;

/// Maximum number of distinct values of one field.
pub(super) const VALUES_MAX: usize = 1_000;
/// The number of a missing value.
pub(super) const NONE: u16 = u16::MAX;

/// The values of one batch as strings: each row has an index into `texts`.
pub(super) struct Codes {
    pub rows: Int32Array,
    pub texts: StringArray,
}

impl Codes {
    pub(super) fn new(values: &ArrayRef) -> Result<Self, RowsError> {
        if values.data_type().is_signed_integer() {
            let numbers = cast(values, &DataType::Int64)?;
            let numbers = numbers.as_primitive::<Int64Type>();
            let least = min(numbers).unwrap_or(0);
            let most = max(numbers).unwrap_or(0);
            if most.abs_diff(least) < VALUES_MAX as u64 {
                let texts = StringArray::from_iter_values((least..=most).map(|number| number.to_string()));
                return Ok(Self { rows: numbers.unary(|number| number.wrapping_sub(least) as i32), texts });
            }
        }
        let dictionary = DataType::Dictionary(Box::new(DataType::Int32), Box::new(DataType::Utf8));
        let coded = if *values.data_type() == dictionary {
            ArrayRef::clone(values)
        } else {
            cast(&cast(values, &DataType::Utf8)?, &dictionary)?
        };
        let coded = coded.as_dictionary::<Int32Type>();
        Ok(Self { rows: coded.keys().clone(), texts: coded.values().as_string::<i32>().clone() })
    }

    /// `types` has one array for each type of a field.
    pub(super) fn from_all(types: &[ArrayRef]) -> Result<Vec<Self>, RowsError> {
        types.iter().map(Self::new).collect()
    }

    pub(super) fn code(&self, row: usize) -> Option<usize> {
        self.rows.is_valid(row).then(|| self.rows.value(row) as usize)
    }

    /// For each row, whether it has one of the strings.
    pub(super) fn is_any_of(&self, wanted: &[impl AsRef<str>]) -> Vec<bool> {
        let is_wanted = |text: Option<&str>| wanted.iter().any(|wanted| text == Some(wanted.as_ref()));
        let by_code: Vec<bool> = self.texts.iter().map(is_wanted).collect();
        self.rows.iter().map(|code| code.is_some_and(|code| by_code[code as usize])).collect()
    }
}

/// Numbers the values of a field across all batches.
#[derive(Debug, Default)]
pub(super) struct Dictionary {
    texts: IndexSet<String>,
    /// More than [`VALUES_MAX`] values were seen. From then on all rows get [`NONE`].
    pub is_full: bool,
}

impl Dictionary {
    /// The number of each of the `rows`, by the first of `codes` that has a value there.
    pub(super) fn numbers(&mut self, codes: &[Codes], rows: &[u32]) -> Vec<u16> {
        let mut numbers = vec![NONE; rows.len()];
        for codes in codes {
            let mut by_code = vec![NONE; codes.texts.len()];
            for (number, row) in numbers.iter_mut().zip(rows).filter(|(number, _)| **number == NONE) {
                let Some(code) = codes.code(*row as usize) else { continue };
                if by_code[code] == NONE {
                    by_code[code] = self.number(codes.texts.value(code));
                }
                *number = by_code[code];
            }
        }
        numbers
    }

    pub(super) fn number(&mut self, text: &str) -> u16 {
        if self.is_full {
            return NONE;
        }
        let index =
            self.texts.get_index_of(text).unwrap_or_else(|| self.texts.insert_full(text.to_owned()).0);
        self.is_full = index == VALUES_MAX;
        index as u16
    }

    /// `None` for [`NONE`].
    pub(super) fn text(&self, number: u16) -> Option<&str> {
        self.texts.get_index(number.into()).map(String::as_str)
    }

    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        self.texts.iter().map(String::as_str)
    }
}
