//! Divides a numeric segment field with many values into bins of about equal counts.
//! Quality metrics are reported separately for each value or bin of a segment field, such as `age`.

use datafusion::arrow::array::{Array, ArrayRef, AsArray, StringArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use parking_lot::Mutex;
use starling_rows::RowsError;

use super::codes::Codes;
use crate::tables::scan::{LogField, LogFiles, RowGroup, for_each_batch};

/// A field with at most this many different numbers has a segment for each.
const VALUES_MAX: usize = 20;
const BINS: usize = 10;
/// The edges follow from about this many rows.
const SAMPLE_ROWS: usize = 100_000;
/// An edge may be this share of the rows away from its decile, so that it can be a round number. The names of
/// bins are subjects of alerts, and should not change with every measurement.
const SLACK: f64 = 0.04;

#[derive(Debug, PartialEq)]
pub(super) struct Bins {
    /// In ascending order. Each belongs to the bin above it.
    edges: Vec<f64>,
}

impl Bins {
    /// `None` unless the field has only numbers, and many different ones.
    pub(super) fn from_field(
        field: &LogField,
        log: &LogFiles,
        groups: &[RowGroup],
    ) -> Result<Option<Self>, RowsError> {
        if !log.types_of(field).iter().all(|data_type| data_type.is_numeric()) {
            return Ok(None);
        }
        // An odd step samples both kinds of rows if two kinds alternate.
        let step = (groups.iter().map(RowGroup::rows).sum::<usize>() / SAMPLE_ROWS) | 1;
        let sample = Mutex::new(Vec::new());
        for_each_batch(groups, std::slice::from_ref(field), |_, batch| {
            for values in batch.fields.iter().flatten() {
                let numbers = cast(values, &DataType::Float64)?;
                let numbers = numbers.as_primitive::<Float64Type>();
                let first_sampled = batch.position.next_multiple_of(step) - batch.position;
                let rows = (first_sampled..numbers.len()).step_by(step);
                let present = rows.filter(|row| numbers.is_valid(*row)).map(|row| numbers.value(row));
                sample.lock().extend(present.filter(|number| number.is_finite()));
            }
            Ok(())
        })?;
        Ok(Self::new(sample.into_inner()))
    }

    fn new(mut sample: Vec<f64>) -> Option<Self> {
        sample.sort_unstable_by(f64::total_cmp);
        // Returns `None` unless there are more than `VALUES_MAX` distinct values.
        sample.chunk_by(|one, next| one == next).nth(VALUES_MAX)?;
        let quantile = |share: f64| sample[(share * sample.len() as f64) as usize];
        let edge = |bin: usize| {
            let share = bin as f64 / BINS as f64;
            roundest(quantile(share - SLACK), quantile(share + SLACK))
        };
        let mut edges: Vec<f64> = (1..BINS).map(edge).collect();
        // If most rows have the smallest value, such as 0, it gets a bin of its own.
        let above_least = sample[sample.partition_point(|number| *number == sample[0])];
        for edge in &mut edges {
            if *edge <= sample[0] {
                *edge = roundest(f64::midpoint(sample[0], above_least), above_least);
            }
        }
        edges.sort_unstable_by(f64::total_cmp);
        edges.dedup();
        Some(Self { edges })
    }

    /// The bin of each row, with a name such as `[20, 30)`. NaN has none.
    pub(super) fn codes(&self, values: &ArrayRef) -> Result<Codes, RowsError> {
        // The `float32` that was written as 0.7 is a little less than the edge 0.7.
        let is_single = *values.data_type() == DataType::Float32;
        let edges: Vec<f64> =
            self.edges.iter().map(|edge| if is_single { f64::from(*edge as f32) } else { *edge }).collect();
        let bin =
            |number: f64| (!number.is_nan()).then(|| edges.partition_point(|edge| *edge <= number) as i32);
        let rows = cast(values, &DataType::Float64)?.as_primitive::<Float64Type>().unary_opt(bin);
        let ends = [&[f64::NEG_INFINITY][..], &self.edges, &[f64::INFINITY]].concat();
        Ok(Codes {
            rows,
            texts: StringArray::from_iter_values(
                ends.windows(2).map(|ends| format!("[{}, {})", ends[0], ends[1])),
            ),
        })
    }
}

/// The number from `low` to `high` with the fewest digits; a last digit of 5 counts as half a digit.
/// The midpoint is rounded to ever finer steps until it is in the range. For 23 to 28, the steps 50, 10 and 5 give
/// 50, 30 and 25, so the result is 25.
fn roundest(low: f64, high: f64) -> f64 {
    if low <= 0.0 && high >= 0.0 {
        return 0.0;
    }
    let magnitude = low.abs().max(high.abs()).log10().floor() as i32;
    let steps = (magnitude - 15..=magnitude).rev().flat_map(|power| [(5.0, power), (1.0, power)]);
    // Parsing the digits gives the number that is printed with them.
    let mut multiples = steps.filter_map(|(digit, power)| {
        let times = (f64::midpoint(low, high) / (digit * 10_f64.powi(power))).round();
        format!("{}e{power}", times * digit).parse::<f64>().ok()
    });
    // The bounds may be the `float32` values of round numbers.
    let reaches =
        |number: &f64| (low..=high).contains(number) || [low, high].contains(&f64::from(*number as f32));
    multiples.find(reaches).unwrap_or(high)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edges(sample: impl Iterator<Item = f64>) -> Option<Vec<f64>> {
        Bins::new(sample.collect()).map(|bins| bins.edges)
    }

    #[test]
    fn edges_are_round_and_survive_a_small_shift() {
        let tens: Vec<f64> = (1..10).map(|bin| f64::from(bin) * 10.0).collect();
        for shift in [-2.0, 0.0, 0.3, 2.0] {
            assert_eq!(
                edges((0..1_000).map(|row| f64::from(row) / 10.0 + shift)).as_ref(),
                Some(&tens),
                "{shift}"
            );
        }
        assert_eq!(
            edges((0..1_000).map(|row| 52.0 + f64::from(row) / 1_000.0)).unwrap()[..3],
            [52.1, 52.2, 52.3]
        );
        assert_eq!(edges((0..1_000).map(|row| f64::from(row - 950).max(0.0))), Some(vec![1.0]));
        assert_eq!(edges((0..1_000).map(|row| f64::from(row % 20))), None);
    }
}
