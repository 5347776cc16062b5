//! Turns the values of a categorical feature into the codes that its trees test.

use std::collections::HashMap;

use starling_domain::models::DataType;
use starling_tensors::elements::{float, integer};
use starling_tensors::missing::MISSING_TEXT;
use starling_trees::formats::CategoryValues;

#[derive(Debug, Default)]
pub(crate) struct CategoryCodes {
    strings: HashMap<Vec<u8>, f64>,
    integers: HashMap<i128, f64>,
}

impl CategoryCodes {
    pub(super) fn heap_bytes(&self) -> usize {
        self.strings.capacity() * size_of::<(Vec<u8>, f64)>()
            + self.strings.keys().map(Vec::capacity).sum::<usize>()
            + self.integers.capacity() * size_of::<(i128, f64)>()
    }

    pub(crate) fn new(values: &CategoryValues) -> Self {
        let mut table = Self::default();
        let codes = (0_u32..).map(f64::from);
        match values {
            CategoryValues::Strings(all) => {
                table.strings.extend(all.iter().map(|text| text.clone().into_bytes()).zip(codes))
            }
            CategoryValues::Integers(all) => {
                table.integers.extend(all.iter().map(|number| i128::from(*number)).zip(codes))
            }
        }
        table
    }

    /// Returns NaN for a missing value, and `None` for a category that the model does not know.
    pub(crate) fn code(&self, data_type: DataType, element: &[u8]) -> Option<f64> {
        match (data_type, float(data_type, element)) {
            (DataType::Bytes, _) if element == MISSING_TEXT => Some(f64::NAN),
            // As in the Python loader, an empty string is missing unless it is a category.
            (DataType::Bytes, _) => {
                self.strings.get(element).copied().or_else(|| element.is_empty().then_some(f64::NAN))
            }
            (_, Some(number)) if number.is_nan() => Some(number),
            (_, Some(number)) if number.fract() == 0.0 => self.integers.get(&(number as i128)).copied(),
            (_, Some(_)) => None,
            (_, None) => self.integers.get(&integer(data_type, element)?).copied(),
        }
    }
}
