//! Packed columns carry data that a tensor of the input's own type cannot hold: lists of different lengths,
//! and missing values together with integers that FP64 would round. Such a column is a BYTES tensor with one
//! element for each row, which is the row's raw contents or [`MISSING_TEXT`]. Only a Python model that takes
//! a table accepts it.

use bytes::Bytes;

use crate::missing::MISSING_TEXT;
use crate::{Contents, DataType, bytes_elements, elements};

/// Parameter of a packed column, with its [`Packing`]: `INT64` for single values, or `INT64[]` for flat lists.
pub const PACKED_PARAMETER: &str = "starling_packed";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packing {
    pub data_type: DataType,
    pub has_lists: bool,
}

impl Packing {
    pub fn parse(parameter: &str) -> Option<Self> {
        let name = parameter.strip_suffix("[]");
        Some(Self { data_type: DataType::from_name(name.unwrap_or(parameter))?, has_lists: name.is_some() })
    }

    pub fn to_parameter(self) -> String {
        format!("{}{}", self.data_type.name(), if self.has_lists { "[]" } else { "" })
    }

    /// The number of elements of each row, or `None` for a missing value. Returns `None` if the column is
    /// malformed.
    pub fn lengths(self, raw: &[u8]) -> Option<Vec<Option<usize>>> {
        elements::count(DataType::Bytes, raw)?;
        let length = |row: &[u8]| match row {
            MISSING_TEXT => Some(None),
            _ => elements::count(self.data_type, row).filter(|count| self.has_lists || *count == 1).map(Some),
        };
        bytes_elements::slices(raw).map(length).collect()
    }

    /// Converts a column of single values to their own type, with zeros for the missing values. `None` for
    /// any other column.
    pub fn unpack_values(self, raw: &[u8]) -> Option<Contents> {
        if self.has_lists {
            return None;
        }
        let size = self.data_type.element_bytes()?;
        let lengths = self.lengths(raw)?;
        let mut values = Vec::new();
        for (row, length) in bytes_elements::slices(raw).zip(&lengths) {
            values.extend_from_slice(if length.is_some() { row } else { &[0; 8][..size] });
        }
        let missing = (0..lengths.len()).filter(|row| lengths[*row].is_none()).collect();
        Some(Contents { data_type: self.data_type, raw: values, missing, packing: None })
    }
}

/// Packs the raw contents of each row; `None` is a missing value.
pub fn pack<'a>(rows: impl Iterator<Item = Option<&'a [u8]>>) -> Bytes {
    let mut raw = Vec::new();
    rows.for_each(|row| bytes_elements::push(&mut raw, row.unwrap_or(MISSING_TEXT)));
    raw.into()
}
