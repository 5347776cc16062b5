//! The representations of missing values in requests.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{DataType, Scalar, TensorBuilder, bytes_elements, coercion};

/// The element that represents a missing string on its way to the model. It is not UTF-8, so no string equals
/// it.
pub const MISSING_TEXT: &[u8] = b"\xffstarling:missing";
/// Parameter of a BYTES input with the positions of its missing elements, such as `0,7`. A model that does not
/// accept missing values ignores it, and gets the elements as they are. A pass-through field (one that is sent along,
/// but is not an input of the model) may have it too, whatever its type.
pub const MISSING_PARAMETER: &str = "starling_missing";
/// Parameter of an input that lists the positions at which a row left the field out, as opposed to sending a null.
/// Only a model that takes records (dictionaries) distinguishes the two.
pub const ABSENT_PARAMETER: &str = "starling_absent";
/// Parameter of an input whose JSON had a null. A model that does not accept missing values refuses the input.
/// The value is true or, for rows of plain JSON, the number of the first row with a null.
pub const NULL_PARAMETER: &str = "starling_null";
/// Parameter of an integer input that is sent as FP64 because a row of plain JSON had a fraction. Its value is the
/// number of that row. Only a model that takes a table (a data frame) accepts the input.
pub const FRACTION_PARAMETER: &str = "starling_fraction";
/// Parameter of an input whose values do not convert to its type. It holds the error. The serving version raises it,
/// unless it ignores the input, or gets these values in [`SENT_INPUT`]. Without that, such an input is optional, and
/// has no contents and the type [`UNREAD_TYPE`].
pub const UNREAD_PARAMETER: &str = "starling_unread";
/// Not a type of the protocol, so that a node of an earlier release refuses the input too.
pub const UNREAD_TYPE: &str = "UNREAD";
/// Parameter of a BYTES input whose elements were received as strings from a client of MLflow. If the model
/// declares the input as binary, they are base64.
pub const STRINGS_PARAMETER: &str = "starling_mlflow_strings";
/// An optional input with a JSON object for each row. The object has the values that the caller has sent in another form
/// than their inputs hold, for a model that validates its rows itself.
pub const SENT_INPUT: &str = "starling_sent";
/// Parameter of a logged row that lacks an input because of `drop`. It has the names in that list, separated by commas.
/// The list can change later, and a downstream model adds its own names to it. It also has [`SENT_INPUT`] if the log
/// omits an original of another field.
pub const DROPPED_PARAMETER: &str = "starling_dropped";
pub const NULL_REFUSED: &str =
    "data has a null; a missing value is NaN in floats, and other types cannot represent one";

/// For a model that takes records (dictionaries): the value that has the same effect as leaving a key out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Substitute {
    Zero,
    MissingNumber,
    MissingText,
    /// The model has learned a meaning for a missing text, and none for this one.
    Text(String),
    /// The default of a field for which a null means something else. It is written as a cell of a text file.
    Default {
        data_type: DataType,
        text: String,
    },
    /// No value is equivalent, so each row needs the key.
    Nothing,
}

impl Substitute {
    /// As a cell of a text file; `None` for a missing value.
    pub fn cell(&self) -> Option<&str> {
        match self {
            Self::Zero => Some("0"),
            Self::MissingNumber | Self::MissingText => None,
            Self::Text(text) | Self::Default { text, .. } => Some(text),
            // This is not a number, so its row is refused.
            Self::Nothing => Some("(left out)"),
        }
    }

    /// As the raw contents of one element. `None` for a missing value, or if the type cannot hold it.
    pub fn element(&self, data_type: DataType) -> Option<Vec<u8>> {
        let mut builder = TensorBuilder::new(data_type, coercion::VALUES, 1);
        builder.push(Scalar::Text(self.cell()?)).ok()?;
        Some(builder.raw)
    }
}

/// Whether pandas, R, spreadsheets or databases write this text for a missing value.
pub fn is_missing_marker(text: &str) -> bool {
    matches!(
        text.trim(),
        "" | "NA" | "N/A" | "n/a" | "#N/A" | "<NA>" | "NaN" | "nan" | "NULL" | "null" | "None"
    )
}

/// Replaces [`MISSING_TEXT`] by empty strings in well-formed BYTES contents, and returns their positions.
pub fn without_missing_texts(raw: &[u8]) -> (Bytes, Vec<usize>) {
    let mut replaced = Vec::with_capacity(raw.len());
    let mut positions = Vec::new();
    for (position, element) in bytes_elements::slices(raw).enumerate() {
        let is_missing = element == MISSING_TEXT;
        positions.extend(is_missing.then_some(position));
        bytes_elements::push(&mut replaced, if is_missing { &[] } else { element });
    }
    (replaced.into(), positions)
}

/// Puts [`MISSING_TEXT`] at these positions. Returns `None` if one of them is beyond the end.
pub fn with_missing_texts(raw: &[u8], mut positions: BTreeSet<usize>) -> Option<Bytes> {
    let mut replaced = Vec::with_capacity(raw.len());
    for (position, element) in bytes_elements::slices(raw).enumerate() {
        bytes_elements::push(&mut replaced, if positions.remove(&position) { MISSING_TEXT } else { element });
    }
    positions.is_empty().then(|| replaced.into())
}

/// Decodes each element of well-formed BYTES contents from base64, which may have line breaks. Missing values
/// stay.
pub fn from_base64(raw: &[u8]) -> Option<Bytes> {
    let mut decoded = Vec::with_capacity(raw.len());
    for element in bytes_elements::slices(raw) {
        if element == MISSING_TEXT {
            bytes_elements::push(&mut decoded, element);
            continue;
        }
        let letters: Vec<u8> = element.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
        bytes_elements::push(&mut decoded, &STANDARD.decode(letters).ok()?);
    }
    Some(decoded.into())
}
