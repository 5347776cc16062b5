//! Compares the outputs of trial runs to decide whether the rows of a batch affect each other, and so whether
//! requests may be batched. Does no I/O.

use bytes::Bytes;
use starling_domain::models::{DataType, VersionSettings};
use starling_tensors::elements::{Elements, float};

use crate::tensor::columns_out::OutputColumn;

/// Largest difference that counts as rounding, as a fraction of the largest number of an output. Kernels may
/// sum in another order if the number of rows changes. The limit refers to the largest number, because sums
/// that nearly cancel out have large errors relative to their own size.
const ROUNDING_MAX: f64 = 1e-5;
/// The same limit for FP16 and BF16, which are rounded after every operator.
const HALF_ROUNDING_MAX: f64 = 2e-2;
/// Largest difference that counts as a loss of precision. Dynamic quantisation causes such a loss, because it
/// takes its scale from the whole batch. Beyond this limit, rows change each other's predictions.
const PRECISION_LOSS_MAX: f64 = 0.1;

/// How much the other rows of a batch change a row's output. Variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
pub(crate) enum RowInfluence {
    /// Each row gives the same output, regardless of the other rows in the batch.
    Absent,
    /// No trial could show whether there is an effect.
    Unknown,
    /// Numbers change by this fraction of the largest one.
    Slight(f64),
    /// Predictions change, or an output does not have one entry per row.
    Gross,
}

impl RowInfluence {
    /// Influence on one row, as shown by three runs: with the row `alone`, in a batch of its own copies
    /// (`with_itself`), and among other rows (`with_others`). The two batches have the same size.
    pub(crate) fn on(
        row: usize,
        alone: &[OutputColumn],
        with_itself: &[OutputColumn],
        with_others: &[OutputColumn],
    ) -> Self {
        let outputs = alone.iter().zip(with_itself.iter().zip(with_others));
        let influence = |(alone, (with_itself, with_others))| on_output(row, alone, with_itself, with_others);
        outputs.map(influence).fold(Self::Absent, Self::worse)
    }

    /// Influence on one row, as shown by a run with copies of the row, and one in which the other rows have
    /// far larger numbers. The difference is compared with the row's own numbers, because the large ones say
    /// nothing about its precision.
    pub(crate) fn on_row_with_large(
        row: usize,
        with_itself: &[OutputColumn],
        with_large: &[OutputColumn],
    ) -> Self {
        let outputs = with_itself.iter().zip(with_large);
        let influence = |(with_itself, with_large): (&OutputColumn, &OutputColumn)| {
            if with_large.shape != with_itself.shape || with_itself.rows() <= Some(row) {
                return Self::Gross;
            }
            let [one, other] = [with_itself, with_large].map(|column| column.raw_rows(&(row..row + 1)));
            let data_type = with_itself.data_type;
            match largest_difference(data_type, &one, &other) {
                Some(0.0) => Self::Absent,
                Some(difference) => Self::from_fraction(
                    data_type,
                    difference / largest_number(data_type, &one).unwrap_or_default(),
                ),
                None => Self::Gross,
            }
        };
        outputs.map(influence).fold(Self::Absent, Self::worse)
    }

    /// Influence that changes numbers by this fraction of the largest one.
    fn from_fraction(data_type: DataType, fraction: f64) -> Self {
        match fraction {
            fraction if fraction <= rounding_max(data_type) => Self::Absent,
            fraction if fraction <= PRECISION_LOSS_MAX => Self::Slight(fraction),
            _ => Self::Gross,
        }
    }

    /// Combines the results of two trials. An `Unknown` result does not count.
    pub(crate) fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Unknown, observed) | (observed, Self::Unknown) => observed,
            _ => self.worse(other),
        }
    }

    pub(crate) fn worse(self, other: Self) -> Self {
        if other > self { other } else { self }
    }

    /// Whether requests may be batched, and a notice for the user who pushes the version. A user who sets a batch size
    /// or a queue delay declares that rows may run together. That is trusted unless a trial shows `Gross` influence.
    pub(crate) fn batching_verdict(self, settings: &VersionSettings) -> (bool, Option<String>) {
        if settings.batching_disabled {
            return (self == Self::Absent, None);
        }
        let requested = settings.max_batch > 1 || settings.max_queue_delay_micros > 0;
        let found = match self {
            Self::Absent => return (true, None),
            Self::Unknown => "no trial could show that rows are independent of each other".to_owned(),
            Self::Slight(fraction) => format!(
                "rows that run together change each other's numbers by up to {:.2} %, as dynamic quantisation does",
                (fraction * 100.0).max(0.01)
            ),
            Self::Gross => {
                let notice = "requests run one by one, whatever max_batch says: rows that run together change each other's predictions";
                return (false, Some(notice.to_owned()));
            }
        };
        let notice = if requested {
            format!("requests share runs because max_batch or max_queue_delay asks for it, but {found}")
        } else {
            format!("set a max_batch above 1; without it, requests run one by one, because {found}")
        };
        (requested, Some(notice))
    }
}

fn on_output(
    row: usize,
    alone: &OutputColumn,
    with_itself: &OutputColumn,
    with_others: &OutputColumn,
) -> RowInfluence {
    let has_matching_shapes = alone.rows() == Some(1)
        && with_others.rows() > Some(row)
        && with_others.shape == with_itself.shape
        && with_others.shape[1..] == alone.shape[1..];
    if !has_matching_shapes {
        return RowInfluence::Gross;
    }
    let rounding_max = rounding_max(alone.data_type);
    let largest = largest_number(with_others.data_type, &with_others.raw);
    if rounding_max > 0.0 && largest.is_none() && !with_others.raw.is_empty() {
        // This floating-point output has no finite number, so there is nothing to compare.
        return RowInfluence::Unknown;
    }

    let row_bytes = |column: &OutputColumn| column.raw_rows(&(row..row + 1));
    let difference_to = |other: &Bytes| {
        let difference = largest_difference(alone.data_type, &row_bytes(with_others), other)?;
        Some(if difference == 0.0 { 0.0 } else { difference / largest.unwrap_or_default() })
    };

    // Runs with the same number of rows use the same kernels in the same way, so their results must be equal.
    // Only the run of the row alone may differ by rounding.
    match (difference_to(&row_bytes(with_itself)), difference_to(&alone.raw)) {
        (Some(0.0), Some(fraction)) if fraction <= rounding_max => RowInfluence::Absent,
        (Some(to_copies), Some(to_alone)) if to_copies.max(to_alone) <= PRECISION_LOSS_MAX => {
            RowInfluence::Slight(to_copies.max(to_alone))
        }
        _ => RowInfluence::Gross,
    }
}

/// Largest rounding error as a fraction of the largest number; 0 for types that are not rounded.
fn rounding_max(data_type: DataType) -> f64 {
    match data_type {
        DataType::Fp32 | DataType::Fp64 => ROUNDING_MAX,
        DataType::Fp16 | DataType::Bf16 => HALF_ROUNDING_MAX,
        _ => 0.0,
    }
}

/// Largest magnitude among the finite numbers; `None` if there are none.
fn largest_number(data_type: DataType, raw: &Bytes) -> Option<f64> {
    let elements = Elements::new(data_type, raw);
    let numbers = elements.iter().filter_map(|element| float(data_type, element));
    numbers.filter(|number| number.is_finite()).map(f64::abs).reduce(f64::max)
}

/// Largest difference between two numbers; `None` if the elements differ in another way.
fn largest_difference(data_type: DataType, one: &Bytes, other: &Bytes) -> Option<f64> {
    if one == other {
        return Some(0.0);
    }
    let one = Elements::new(data_type, one);
    let other = Elements::new(data_type, other);
    let mut largest = 0.0;
    for (one, other) in one.iter().zip(other.iter()).filter(|(one, other)| one != other) {
        let one = float(data_type, one)?;
        let other = float(data_type, other)?;
        if one == other || (one.is_nan() && other.is_nan()) {
            continue;
        }
        let difference = (one - other).abs();
        if !difference.is_finite() {
            return None;
        }
        largest = f64::max(largest, difference);
    }
    Some(largest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INFINITE: f32 = f32::INFINITY;

    fn column(data_type: DataType, shape: &[i64], raw: Vec<u8>) -> OutputColumn {
        OutputColumn::from_raw(data_type, shape.to_vec(), raw.into())
    }

    /// An output with two numbers in each row.
    fn floats(values: &[f32]) -> Vec<OutputColumn> {
        let raw = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        vec![column(DataType::Fp32, &[values.len() as i64 / 2, 2], raw)]
    }

    fn labels(values: &[u8]) -> Vec<OutputColumn> {
        vec![column(DataType::Uint8, &[values.len() as i64], values.to_vec())]
    }

    /// Influence on the first of two rows.
    fn on_numbers(alone: [f32; 2], with_itself: [f32; 2], with_another: [f32; 2]) -> RowInfluence {
        let twice = [with_itself, with_itself].concat();
        let both = [with_another, [100.0, 50.0]].concat();
        RowInfluence::on(0, &floats(&alone), &floats(&twice), &floats(&both))
    }

    #[test]
    fn another_number_of_rows_may_round_otherwise_and_other_rows_may_change_nothing() {
        let row = [1.0, 2.0];
        let rounded = [1.0005, 2.0];
        let small = [1.5, 2.0];
        let large = [1.0, 22.0];
        assert_eq!(on_numbers(row, row, row), RowInfluence::Absent);
        assert_eq!(on_numbers(rounded, row, row), RowInfluence::Absent);
        assert_eq!(on_numbers(small, row, row), RowInfluence::Slight(0.005));
        assert_eq!(on_numbers(row, small, row), RowInfluence::Slight(0.005));
        assert!(matches!(on_numbers(row, rounded, row), RowInfluence::Slight(fraction) if fraction < 1e-5));
        assert_eq!(on_numbers(large, row, row), RowInfluence::Gross);
        assert_eq!(on_numbers(row, large, row), RowInfluence::Gross);
    }

    #[test]
    fn what_is_no_number_must_stay_as_it_is() {
        let row = [f32::NAN, INFINITE];
        assert_eq!(on_numbers(row, row, row), RowInfluence::Absent);
        assert_eq!(on_numbers([0.0, INFINITE], row, row), RowInfluence::Gross);
        assert_eq!(on_numbers([f32::NAN, 0.0], row, row), RowInfluence::Gross);
        let one = floats(&[f32::NAN; 2]);
        let two = floats(&[f32::NAN; 4]);
        assert_eq!(RowInfluence::on(0, &one, &two, &two), RowInfluence::Unknown, "no number came out");
        assert_eq!(
            RowInfluence::on(1, &labels(&[4]), &labels(&[4, 4]), &labels(&[3, 4])),
            RowInfluence::Absent
        );
        assert_eq!(
            RowInfluence::on(1, &labels(&[4]), &labels(&[4, 4]), &labels(&[3, 5])),
            RowInfluence::Gross
        );
    }

    #[test]
    fn outputs_that_do_not_stack_belong_to_nobody() {
        let found = |alone: &[u8], with_itself: &[u8], with_others: &[u8]| {
            RowInfluence::on(0, &labels(alone), &labels(with_itself), &labels(with_others))
        };
        assert_eq!(found(&[7], &[7, 7], &[7, 8, 9]), RowInfluence::Gross);
        assert_eq!(found(&[], &[], &[8, 9]), RowInfluence::Gross, "as many as rows, by accident");
        assert_eq!(found(&[7], &[7], &[7]), RowInfluence::Absent, "one row of one");
    }

    #[test]
    fn the_worst_output_counts_and_a_trial_that_shows_nothing_does_not() {
        let absent = RowInfluence::Absent;
        let unknown = RowInfluence::Unknown;
        let slight = RowInfluence::Slight(0.01);
        assert_eq!(absent.worse(slight).worse(absent), slight);
        assert_eq!(absent.worse(unknown), unknown);
        for (made_up, sampled, both) in [
            (absent, unknown, absent),
            (unknown, absent, absent),
            (unknown, unknown, unknown),
            (absent, slight, slight),
            (RowInfluence::Gross, absent, RowInfluence::Gross),
        ] {
            assert_eq!(made_up.and(sampled), both, "{made_up:?} and {sampled:?}");
        }
    }

    #[test]
    fn requests_share_runs_if_batching_is_proven_safe_or_requested_and_not_refuted() {
        let silent = VersionSettings::default();
        let declared = VersionSettings { max_batch: 8, ..silent };
        let waits = VersionSettings { max_queue_delay_micros: 500, ..silent };
        let one = VersionSettings { max_batch: 1, ..silent };
        let off = VersionSettings { batching_disabled: true, ..declared };
        let slight = RowInfluence::Slight(0.0123);
        for (influence, settings, shared, message) in [
            (RowInfluence::Absent, silent, true, None),
            (RowInfluence::Absent, off, true, None),
            (RowInfluence::Unknown, silent, false, Some("no trial could show")),
            (RowInfluence::Unknown, one, false, Some("no trial could show")),
            (RowInfluence::Unknown, declared, true, Some("because max_batch or max_queue_delay asks for it")),
            (RowInfluence::Unknown, waits, true, Some("because max_batch or max_queue_delay asks for it")),
            (RowInfluence::Unknown, off, false, None),
            (
                slight,
                silent,
                false,
                Some(
                    "one by one, because rows that run together change each other's numbers by up to 1.23 %",
                ),
            ),
            (slight, declared, true, Some("asks for it, but rows that run together change")),
            (RowInfluence::Gross, declared, false, Some("whatever max_batch says")),
        ] {
            let (decided, notice) = influence.batching_verdict(&settings);
            assert_eq!(decided, shared, "{influence:?} {settings:?}");
            assert_eq!(notice.is_some(), message.is_some(), "{influence:?} {settings:?}: {notice:?}");
            assert!(notice.unwrap_or_default().contains(message.unwrap_or_default()), "{influence:?}");
        }
    }
}
