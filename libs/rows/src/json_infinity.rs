//! Writes values that JSON cannot hold. An infinite float becomes the string `Infinity`, where Arrow's JSON writer has
//! `null`. For a date or time without a text form, Arrow would write its error message, without escaping it. Those that
//! represent PostgreSQL's `infinity` get that word, and others are refused.

use std::sync::LazyLock;

use datafusion::arrow::array::{Array, AsArray, Float64Array};
use datafusion::arrow::compute::{SortOptions, cast, sort_to_indices};
use datafusion::arrow::datatypes::{DataType, FieldRef, Float64Type};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::json::writer::{
    Encoder, EncoderFactory, EncoderOptions, NullableEncoder, make_encoder,
};
use datafusion::arrow::util::display::{ArrayFormatter, FormatOptions};

use crate::database::infinity;

/// Checks each column and nested field. Arrow writes those whose values are all in range.
#[derive(Debug)]
pub struct Infinities;

impl EncoderFactory for Infinities {
    fn make_default_encoder<'a>(
        &self,
        field: &'a FieldRef,
        array: &'a dyn Array,
        _options: &'a EncoderOptions,
    ) -> Result<Option<NullableEncoder<'a>>, ArrowError> {
        use DataType::{Date32, Date64, Time32, Time64, Timestamp};
        if array.data_type().is_floating() {
            return floats(field, array);
        }
        if !matches!(array.data_type(), Date32 | Date64 | Time32(_) | Time64(_) | Timestamp(..)) {
            return Ok(None);
        }

        // If the earliest and the latest value can be written, so can all others.
        let formatter = ArrayFormatter::try_new(array, &FormatOptions::default())?;
        let has_no_text = |row: usize| formatter.value(row).try_to_string().is_err();
        let mut extremes = Vec::new();
        for descending in [false, true] {
            let order = SortOptions { descending, nulls_first: false };
            extremes.extend_from_slice(sort_to_indices(array, Some(order), Some(1))?.values());
        }
        if !extremes.into_iter().any(|row| has_no_text(row as usize)) {
            return Ok(None);
        }

        if (0..array.len()).any(|row| infinity(array, row).is_none() && has_no_text(row)) {
            let problem =
                format!("'{}' has a date or time that is out of range; use null for it", field.name());
            return Err(ArrowError::JsonError(problem));
        }
        Ok(Some(NullableEncoder::new(Box::new(WithInfinity { array, formatter }), array.nulls().cloned())))
    }
}

/// Returns `None` if no value is infinite.
fn floats<'a>(field: &'a FieldRef, array: &'a dyn Array) -> Result<Option<NullableEncoder<'a>>, ArrowError> {
    static ARROW: LazyLock<EncoderOptions> = LazyLock::new(EncoderOptions::default);
    let values = cast(array, &DataType::Float64)?.as_primitive::<Float64Type>().clone();
    if !values.values().iter().any(|value| value.is_infinite()) {
        return Ok(None);
    }
    let finite = make_encoder(field, array, &ARROW)?;
    Ok(Some(NullableEncoder::new(Box::new(Floats { values, finite }), array.nulls().cloned())))
}

struct Floats<'a> {
    values: Float64Array,
    finite: NullableEncoder<'a>,
}

impl Encoder for Floats<'_> {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        match self.values.value(row) {
            f64::INFINITY => out.extend_from_slice(b"\"Infinity\""),
            f64::NEG_INFINITY => out.extend_from_slice(b"\"-Infinity\""),
            _ => self.finite.encode(row, out),
        }
    }
}

struct WithInfinity<'a> {
    array: &'a dyn Array,
    formatter: ArrayFormatter<'a>,
}

impl Encoder for WithInfinity<'_> {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        let text =
            infinity(self.array, row).map_or_else(|| self.formatter.value(row).to_string(), str::to_owned);
        out.extend_from_slice(format!("\"{text}\"").as_bytes());
    }
}
