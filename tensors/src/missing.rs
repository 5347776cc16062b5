//! The forms in which a missing value travels.

/// The element that stands for a missing string on its way to the model. It is not UTF-8, so no string equals it.
pub const MISSING_TEXT: &[u8] = b"\xffstarling:missing";
/// Parameter of a BYTES input with the positions of its missing elements, such as `0,7`. A model without missing
/// values ignores it, and gets the elements as they are. A pass-through field of any type may have it too.
pub const MISSING_PARAMETER: &str = "starling_missing";
/// Parameter of an input whose JSON had a null. A model without missing values refuses it. Its value is true or, for
/// rows of plain JSON, the number of the first row with a null.
pub const NULL_PARAMETER: &str = "starling_null";
/// Parameter of an integer input that is sent as FP64 because a row of plain JSON had a fraction, with the number of
/// that row. Only a model that takes a table accepts the input.
pub const FRACTION_PARAMETER: &str = "starling_fraction";
pub const NULL_REFUSED: &str =
    "data has a null; a value that is missing is NaN in floats, and other types have no word for it";
