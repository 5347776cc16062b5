//! Parses strings as the values of a column. An unparsable string becomes null and is reported. A valid value that the
//! type cannot hold, such as `1.5` for integers, fails the conversion of the entire column.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Decimal128Array, Float64Array, Int64Array, StringArray,
    Time64NanosecondArray, new_null_array,
};
use datafusion::arrow::compute::cast;
use datafusion::arrow::compute::kernels::cast_utils::{string_to_datetime, string_to_time_nanoseconds};
use datafusion::arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, TimeUnit};

use super::{Converted, LossyConversion, cast_exactly};
use crate::typing::{boolean, has_leading_zeros, is_missing, is_missing_number, number, shortened};

/// `None` if the text cannot be parsed as the wanted kind.
type Parsed<T> = Result<Option<T>, LossyConversion>;

struct Parser<'a> {
    cells: &'a StringArray,
    invalid: Vec<(usize, String)>,
}

impl Parser<'_> {
    fn read<T, A: FromIterator<Option<T>>>(
        &mut self,
        kind: &str,
        parse: impl Fn(&str) -> Parsed<T>,
    ) -> Result<A, LossyConversion> {
        let mut values = Vec::with_capacity(self.cells.len());
        for (row, cell) in self.cells.iter().enumerate() {
            let text = cell.map(str::trim).filter(|text| !is_missing(text));
            let value = text.map(&parse).transpose()?.flatten();
            if let Some(text) = text.filter(|text| value.is_none() && !is_missing_number(text)) {
                self.invalid.push((row, format!("'{}' is not {kind}", shortened(text))));
            }
            values.push(value);
        }
        Ok(values.into_iter().collect())
    }

    fn decimals(&mut self, scale: i8) -> Result<ArrayRef, LossyConversion> {
        let values: Decimal128Array = self.read("a number", |text| decimal(text, scale))?;
        values.validate_decimal_precision(DECIMAL128_MAX_PRECISION)?;
        Ok(Arc::new(values.with_precision_and_scale(DECIMAL128_MAX_PRECISION, scale)?))
    }

    fn timestamps(&mut self, unit: TimeUnit) -> Result<ArrayRef, LossyConversion> {
        let counts: Int64Array =
            self.read("a date or time such as 2026-12-26T03:00:00Z", |text| timestamp(text, unit))?;
        Ok(cast(&counts, &DataType::Timestamp(unit, None))?)
    }
}

pub(super) fn parse(cells: &StringArray, to: &DataType) -> Result<Converted, LossyConversion> {
    use DataType::{Decimal32, Decimal64, Decimal128, Decimal256};
    let mut parser = Parser { cells, invalid: Vec::new() };
    let widest: ArrayRef = match to {
        DataType::Boolean => Arc::new(parser.read::<_, BooleanArray>("true or false", flag)?),
        DataType::Float32 => Arc::new(parser.read::<_, Float64Array>("a number", single_float)?),
        _ if to.is_floating() => Arc::new(parser.read::<_, Float64Array>("a number", float)?),
        _ if to.is_integer() => parser.decimals(0)?,
        Decimal32(_, scale) | Decimal64(_, scale) | Decimal128(_, scale) | Decimal256(_, scale) => {
            parser.decimals(*scale)?
        }
        DataType::Timestamp(unit, _) => parser.timestamps(*unit)?,
        DataType::Date32 | DataType::Date64 => parser.timestamps(TimeUnit::Second)?,
        DataType::Time32(_) | DataType::Time64(_) => {
            Arc::new(parser.read::<_, Time64NanosecondArray>("a time of day", |text| {
                Ok(string_to_time_nanoseconds(text).ok())
            })?)
        }
        _ if cells.iter().flatten().all(is_missing) => new_null_array(to, cells.len()),
        _ => return Err(LossyConversion),
    };
    Ok(Converted { values: cast_exactly(&widest, to)?, invalid: parser.invalid })
}

/// Keeps numbers as strings, with all their digits.
pub(super) fn numerals(cells: &StringArray) -> Result<Converted, LossyConversion> {
    let mut parser = Parser { cells, invalid: Vec::new() };
    let values: StringArray = parser.read("a number", |text| match number(text) {
        Some(_) if has_leading_zeros(text) => Err(LossyConversion),
        value => Ok(value.map(|_| text.to_owned())),
    })?;
    Ok(Converted { values: Arc::new(values), invalid: parser.invalid })
}

/// Removes the leading zeros of integers, as in the partition `month=03`.
pub(crate) fn without_padding(values: &ArrayRef) -> Result<ArrayRef, LossyConversion> {
    let strings = cast(values, &DataType::Utf8)?;
    let unpadded = |text: &str| text.parse::<i64>().map_or_else(|_| text.to_owned(), |it| it.to_string());
    Ok(Arc::new(strings.as_string::<i32>().iter().map(|text| text.map(unpadded)).collect::<StringArray>()))
}

fn flag(text: &str) -> Parsed<bool> {
    match decimal(text, 0)? {
        None => Ok(boolean(text)),
        Some(0) => Ok(Some(false)),
        Some(1) => Ok(Some(true)),
        Some(_) => Err(LossyConversion),
    }
}

/// A fraction becomes the nearest float. An integer may be an identifier, and must keep all its digits.
fn float(text: &str) -> Parsed<f64> {
    let Some(value) = number(text) else { return Ok(None) };
    let digits = text.trim_start_matches(['-', '+']);
    let is_long = digits.len() > f64::DIGITS as usize && digits.bytes().all(|it| it.is_ascii_digit());
    if has_leading_zeros(text) || is_long && format!("{:.0}", value.abs()) != digits {
        return Err(LossyConversion);
    }
    Ok(Some(value))
}

/// Parses a value for an FP32 column. A fraction is rounded to the nearest FP32 if that prints as the same number, as
/// with `0.1`. Other values stay as they are, so that the later cast detects any loss.
fn single_float(text: &str) -> Parsed<f64> {
    Ok(float(text)?.map(|value| {
        let nearest = value as f32;
        if value.fract() != 0.0 && number(&nearest.to_string()) == Some(value) {
            f64::from(nearest)
        } else {
            value
        }
    }))
}

fn decimal(text: &str, scale: i8) -> Parsed<i128> {
    if number(text).is_none() {
        return Ok(None);
    }
    if has_leading_zeros(text) {
        return Err(LossyConversion);
    }
    scaled(text, scale).map(Some).ok_or(LossyConversion)
}

/// The number times 10 to the power of `scale`; `None` unless that is an integer.
fn scaled(text: &str, scale: i8) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let fraction = fraction.trim_end_matches('0');
    let mut digits = integer.trim_start_matches(['-', '+']).chars().chain(fraction.chars());
    let value =
        digits.try_fold(0_i128, |sum, digit| sum.checked_mul(10)?.checked_add(digit.to_digit(10)?.into()))?;
    let value = if text.starts_with('-') { -value } else { value };
    let shift = i64::from(exponent.parse::<i32>().ok()?) + i64::from(scale) - fraction.len() as i64;
    let factor = 10_i128.checked_pow(shift.unsigned_abs().try_into().ok()?)?;
    if shift >= 0 { value.checked_mul(factor) } else { (value % factor == 0).then_some(value / factor) }
}

fn timestamp(text: &str, unit: TimeUnit) -> Parsed<i64> {
    let Ok(time) = string_to_datetime(&chrono::Utc, text) else { return Ok(None) };
    let nanos = i128::from(time.timestamp()) * 1_000_000_000 + i128::from(time.timestamp_subsec_nanos());
    let step = match unit {
        TimeUnit::Second => 1_000_000_000,
        TimeUnit::Millisecond => 1_000_000,
        TimeUnit::Microsecond => 1_000,
        TimeUnit::Nanosecond => 1,
    };
    if nanos % step != 0 {
        return Err(LossyConversion);
    }
    i64::try_from(nanos / step).ok().map(Some).ok_or(LossyConversion)
}
