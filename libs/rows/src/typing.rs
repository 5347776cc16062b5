//! Recognises the type of a column of strings, and parses its values.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, BooleanBuilder, Float64Builder, Int64Builder, StringArray};
use datafusion::arrow::datatypes::DataType;
use starling_strings::shorten;
use starling_tensors::decimals::short_decimal;
pub(crate) use starling_tensors::table_cells::is_missing_number;

/// Number of digits of the largest integer.
const INTEGER_DIGITS_MAX: usize = 19;

/// Types from narrow to wide. A value that fits one type also fits the wider ones, except that a boolean is not
/// a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ColumnType {
    Boolean,
    Integer,
    Number,
    Text,
}

impl ColumnType {
    /// The narrowest type that fits all values; text if all are missing.
    pub(crate) fn new<'a>(values: impl Iterator<Item = &'a str>) -> Self {
        let (long, others): (Vec<&str>, Vec<&str>) =
            values.filter(|text| !is_missing(text)).partition(|text| is_too_long(text));
        let types = others.into_iter().map(Self::from_one);
        match types.reduce(Self::wide_enough_for) {
            // An integer too long for `i64` is a number if other values have fractions. Otherwise it is taken for an
            // identifier, such as an account number, and the column is text.
            Some(Self::Number) => Self::Number,
            Some(kind) if long.is_empty() => kind,
            _ => Self::Text,
        }
    }

    pub(crate) fn wide_enough_for(self, other: Self) -> Self {
        match (self, other) {
            (Self::Boolean, Self::Integer | Self::Number) | (Self::Integer | Self::Number, Self::Boolean) => {
                Self::Text
            }
            (one, other) => one.max(other),
        }
    }

    fn from_one(text: &str) -> Self {
        if boolean(text).is_some() {
            Self::Boolean
        } else if is_numeric_identifier(text) {
            Self::Text
        } else if integer(text).is_some() {
            Self::Integer
        } else if number(text).is_some() {
            Self::Number
        } else {
            Self::Text
        }
    }

    const NAMES: [(Self, &str); 4] = [
        (Self::Boolean, "boolean"),
        (Self::Integer, "integer"),
        (Self::Number, "number"),
        (Self::Text, "text"),
    ];

    pub(crate) fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(kind, _)| *kind == self).map_or("", |(_, name)| name)
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::NAMES.iter().find(|(_, known)| *known == name).map(|(kind, _)| *kind)
    }

    pub(crate) fn arrow(self) -> DataType {
        match self {
            Self::Boolean => DataType::Boolean,
            Self::Integer => DataType::Int64,
            Self::Number => DataType::Float64,
            Self::Text => DataType::Utf8,
        }
    }

    fn words(self) -> &'static str {
        match self {
            Self::Boolean => "true or false",
            Self::Integer => "an integer",
            Self::Number => "a number",
            Self::Text => "text",
        }
    }
}

/// Parses a column. Also returns the rows whose text does not fit the type, each with the reason.
pub(crate) fn typed(column: &StringArray, kind: ColumnType) -> (ArrayRef, Vec<(usize, String)>) {
    let mut invalid = Vec::new();
    macro_rules! parse {
        ($builder:ty, $parse:expr) => {{
            let mut builder = <$builder>::with_capacity(column.len());
            for (row, text) in column.iter().enumerate() {
                let text = text.filter(|text| !is_missing(text));
                let value = text.filter(|text| !has_leading_zeros(text)).and_then($parse);
                if let (Some(text), None) = (text, value) {
                    let reason = format!(
                        "'{}' is not {}; --text keeps such a column as it is",
                        shortened(text),
                        kind.words()
                    );
                    invalid.push((row, reason));
                }
                builder.append_option(value);
            }
            Arc::new(builder.finish()) as ArrayRef
        }};
    }
    let array = match kind {
        ColumnType::Boolean => parse!(BooleanBuilder, boolean),
        ColumnType::Integer => parse!(Int64Builder, integer),
        ColumnType::Number => parse!(Float64Builder, number),
        ColumnType::Text => Arc::new(column.clone()),
    };
    (array, invalid)
}

/// Whether the text is a missing value in pandas, R, spreadsheets or databases. Columns of text are not
/// checked: `NA` may also be a country.
pub fn is_missing(text: &str) -> bool {
    // Most values are numbers, which this check detects quickly.
    let is_number = text.as_bytes().first().is_some_and(|byte| byte.is_ascii_digit() || *byte == b'-');
    !is_number && starling_tensors::missing::is_missing_marker(text)
}

pub(crate) fn boolean(text: &str) -> Option<bool> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("true") {
        return Some(true);
    }
    text.eq_ignore_ascii_case("false").then_some(false)
}

fn integer(text: &str) -> Option<i64> {
    text.trim().parse().ok()
}

pub(crate) fn number(text: &str) -> Option<f64> {
    short_decimal(text.as_bytes()).or_else(|| text.trim().parse().ok())
}

/// Whether the digits are an identifier, such as a postcode or an account. As a number, it would lose leading
/// zeros or digits.
pub(crate) fn is_numeric_identifier(text: &str) -> bool {
    let number = text.trim().strip_prefix('+').unwrap_or_default();
    let is_telephone_number = number.len() >= 10 && number.bytes().all(|byte| byte.is_ascii_digit());
    has_leading_zeros(text) || is_too_long(text) || is_telephone_number
}

/// Whether a float would change the number. With an exponent or at most 17 digits, it was written from a float.
pub(crate) fn is_long_number(text: &str) -> bool {
    const FLOAT_DIGITS_MAX: usize = 17;
    let digits =
        || text.trim_matches(|it: char| !it.is_ascii_digit() || it == '0').bytes().filter(u8::is_ascii_digit);
    let is_long_integer =
        || text.trim().parse::<i64>().is_ok_and(|it| it.unsigned_abs() > 1 << f64::MANTISSA_DIGITS);
    text.len() > f64::DIGITS as usize
        && !text.contains(char::is_alphabetic)
        && (digits().count() > FLOAT_DIGITS_MAX || is_long_integer() || is_too_long(text))
}

/// Whether several integers become this float.
pub(crate) fn may_be_rounded(number: f64) -> bool {
    number.is_finite() && number.abs() >= (1_u64 << f64::MANTISSA_DIGITS) as f64
}

fn is_too_long(text: &str) -> bool {
    let text = text.trim();
    let is_integer = || text.trim_start_matches(['-', '+']).bytes().all(|byte| byte.is_ascii_digit());
    text.len() >= INTEGER_DIGITS_MAX && is_integer() && text.parse::<i64>().is_err()
}

pub(crate) fn has_leading_zeros(text: &str) -> bool {
    let digits = text.trim().trim_start_matches(['-', '+']).as_bytes();
    matches!(digits, [b'0', next, ..] if next.is_ascii_digit())
}

pub(crate) fn shortened(text: &str) -> String {
    const CHARACTERS_MAX: usize = 40;
    shorten(text, CHARACTERS_MAX).into_owned()
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::AsArray;
    use datafusion::arrow::datatypes::{Float64Type, Int64Type};

    use super::*;

    #[test]
    fn a_column_is_as_narrow_as_all_its_values() {
        for (values, expected) in [
            (&["1", "", "-20"][..], ColumnType::Integer),
            (&["1", "2.5"], ColumnType::Number),
            (&["1e3", "NaN"], ColumnType::Number),
            (&["true", "False", "NA"], ColumnType::Boolean),
            (&["true", "1"], ColumnType::Text),
            (&["01234", "12345"], ColumnType::Text),
            (&["12345678901234567890", "1"], ColumnType::Text),
            (&["100000000000000000000", "0.5"], ColumnType::Number),
            (&["9223372036854775807", "-9223372036854775808"], ColumnType::Integer),
            (&["0.5", "0"], ColumnType::Number),
            (&["1,5"], ColumnType::Text),
            (&["", ""], ColumnType::Text),
        ] {
            assert_eq!(ColumnType::new(values.iter().copied()), expected, "{values:?}");
        }
    }

    #[test]
    fn digits_are_never_lost() {
        let column = StringArray::from(vec!["02139", "12345678901234567890"]);
        assert_eq!(typed(&column, ColumnType::Integer).1.len(), 2);
        assert_eq!(typed(&column, ColumnType::Number).1.len(), 1);
    }

    #[test]
    fn what_does_not_fit_is_left_out_with_its_row_and_reason() {
        let column =
            StringArray::from(vec![Some("7"), Some(" 8 "), None, Some("N/A"), Some("9.5"), Some("x")]);
        let (array, invalid) = typed(&column, ColumnType::Integer);
        let numbers: Vec<_> = array.as_primitive::<Int64Type>().iter().collect();
        assert_eq!(numbers, [Some(7), Some(8), None, None, None, None]);
        assert_eq!(
            invalid,
            [
                (4, "'9.5' is not an integer; --text keeps such a column as it is".to_owned()),
                (5, "'x' is not an integer; --text keeps such a column as it is".to_owned())
            ]
        );
        let (array, invalid) = typed(&column, ColumnType::Number);
        assert_eq!(array.as_primitive::<Float64Type>().value(4), 9.5);
        assert_eq!(invalid.len(), 1);
    }
}
