//! Makes the features of a model from its input columns, as its imputers, scalers and encoders do.

use std::collections::HashMap;
use std::ops::Range;
use std::ops::RangeInclusive;

use serde::Deserialize;

use super::file::Number;
use crate::FeatureBytes;
use crate::heap::bytes_of;

/// The values of one input column for all rows.
#[derive(Debug, Clone)]
pub enum Column<'a> {
    /// A gap is NaN.
    Numbers(FeatureBytes<'a>),
    Texts(Vec<Option<&'a str>>),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Value<'a> {
    /// A gap is NaN.
    Number(f64),
    Text(Option<&'a str>),
}

/// A value for which the model's library raises an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refusal {
    pub column: usize,
    pub kind: RefusalKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    Gap,
    /// Also a number that becomes infinite in the precision of the model.
    Infinite,
    UnknownCategory,
    /// A number that the integer type of its column cannot hold.
    NotInteger,
}

/// Gives each value of a column a slot: the index of its category, or the slot for gaps or for other values.
#[derive(Debug)]
pub(super) struct Lookup {
    pub column: usize,
    pub keys: Keys,
    /// `None` refuses such values.
    pub gap: Option<u32>,
    pub unknown: Option<u32>,
    pub refuses_infinite: bool,
    /// If set, only the whole numbers in this range are accepted.
    pub integers: Option<RangeInclusive<f64>>,
    /// Whether a number is rounded to float32 first.
    pub is_single: bool,
}

#[derive(Debug)]
pub(super) enum Keys {
    Strings(HashMap<String, u32>),
    /// By [`number_key`].
    Numbers(HashMap<u64, u32>),
}

#[derive(Debug)]
pub(super) struct Feature {
    pub column: usize,
    /// `None` for the number in the column.
    pub table: Option<Table>,
    pub ops: Vec<Op>,
}

/// The value of a feature for each slot of a lookup.
#[derive(Debug)]
pub(super) struct Table {
    pub lookup: usize,
    pub usual: f64,
    /// Sorted by slot.
    pub others: Vec<(u32, f64)>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Op {
    /// Replaces NaN.
    Fill(Number),
    IsGap,
    /// Turns this value into NaN.
    GapIf(Number),
    Add(Number),
    Multiply(Number),
    Divide(Number),
    Clip(Number, Number),
    ToSingle,
    RefuseGap,
    RefuseInfinite,
}

impl<'a> Column<'a> {
    pub(super) fn value(&self, row: usize) -> Value<'a> {
        match self {
            Self::Numbers(numbers) => Value::Number(numbers.get(row)),
            Self::Texts(texts) => Value::Text(texts[row]),
        }
    }
}

impl Value<'_> {
    fn number(self) -> f64 {
        if let Self::Number(number) = self { number } else { f64::NAN }
    }
}

/// Both zeros have the same key.
pub(super) fn number_key(number: f64) -> u64 {
    (number + 0.0).to_bits()
}

impl Lookup {
    pub(super) fn heap_bytes(&self) -> usize {
        match &self.keys {
            Keys::Strings(keys) => {
                keys.capacity() * size_of::<(String, u32)>()
                    + keys.keys().map(String::capacity).sum::<usize>()
            }
            Keys::Numbers(keys) => keys.capacity() * size_of::<(u64, u32)>(),
        }
    }

    pub(super) fn has_text_keys(&self) -> bool {
        matches!(self.keys, Keys::Strings(_))
    }

    pub(super) fn has_key(&self, value: Value<'_>) -> bool {
        match (value, &self.keys) {
            (Value::Text(Some(text)), Keys::Strings(keys)) => keys.contains_key(text),
            (Value::Number(number), Keys::Numbers(keys)) => keys.contains_key(&number_key(number)),
            _ => false,
        }
    }

    pub(super) fn slot(&self, value: Value<'_>) -> Result<u32, Refusal> {
        let refuse = |kind| Refusal { column: self.column, kind };
        let value = match value {
            Value::Number(number) if self.is_single => Value::Number((number as f32).into()),
            other => other,
        };
        let known = match (value, &self.keys) {
            (Value::Text(Some(text)), Keys::Strings(keys)) => keys.get(text),
            (Value::Number(number), _) if number.is_infinite() && self.refuses_infinite => {
                return Err(refuse(RefusalKind::Infinite));
            }
            (Value::Number(number), Keys::Numbers(keys)) if !number.is_nan() => {
                let is_held =
                    |integers: &RangeInclusive<f64>| number.fract() == 0.0 && integers.contains(&number);
                if !self.integers.as_ref().is_none_or(is_held) {
                    return Err(refuse(RefusalKind::NotInteger));
                }
                keys.get(&number_key(number))
            }
            _ => return self.gap.ok_or_else(|| refuse(RefusalKind::Gap)),
        };
        known.copied().or(self.unknown).ok_or_else(|| refuse(RefusalKind::UnknownCategory))
    }
}

impl Table {
    fn value(&self, slot: u32) -> f64 {
        // The table of an ordinal encoder has every slot in its own place.
        match self.others.get(slot as usize) {
            Some((own, value)) if *own == slot => *value,
            _ => self
                .others
                .binary_search_by_key(&slot, |(slot, _)| *slot)
                .map_or(self.usual, |at| self.others[at].1),
        }
    }
}

impl Feature {
    pub(super) fn heap_bytes(&self) -> usize {
        bytes_of(&self.ops) + self.table.as_ref().map_or(0, |table| bytes_of(&table.others))
    }

    pub(super) fn number_column(&self) -> Option<usize> {
        self.table.is_none().then_some(self.column)
    }

    pub(super) fn may_refuse(&self) -> bool {
        self.ops.iter().any(|op| matches!(op, Op::RefuseGap | Op::RefuseInfinite))
    }

    /// The input column, if the feature has exactly its values.
    pub(super) fn as_it_is<'a>(&self, columns: &[Column<'a>]) -> Option<FeatureBytes<'a>> {
        let only_refuses = self.ops.iter().all(|op| matches!(op, Op::RefuseGap | Op::RefuseInfinite));
        match &columns[self.number_column().filter(|_| only_refuses)?] {
            Column::Numbers(bytes) => Some(*bytes),
            Column::Texts(_) => None,
        }
    }

    /// Replaces `values` by the feature of these rows. `slots` has those of all rows for one lookup after the other.
    pub(super) fn compute(
        &self,
        columns: &[Column<'_>],
        slots: &[u32],
        rows: &Range<usize>,
        values: &mut Vec<f64>,
    ) -> Result<(), Refusal> {
        values.clear();
        match &self.table {
            Some(table) => {
                let slots = &slots[table.lookup * rows.len()..][..rows.len()];
                values.extend(slots.iter().map(|slot| table.value(*slot)));
            }
            None => values.extend(rows.clone().map(|row| columns[self.column].value(row).number())),
        }
        self.ops
            .iter()
            .try_for_each(|op| op.apply(values))
            .map_err(|kind| Refusal { column: self.column, kind })
    }

    /// The feature of a single value; `None` if it is refused.
    pub(super) fn of_value(&self, value: Value<'_>, slot: impl Fn(usize) -> Option<u32>) -> Option<f64> {
        let mut number = match &self.table {
            Some(table) => [table.value(slot(table.lookup)?)],
            None => [value.number()],
        };
        self.ops.iter().try_for_each(|op| op.apply(&mut number)).ok()?;
        Some(number[0])
    }
}

impl Op {
    fn apply(self, values: &mut [f64]) -> Result<(), RefusalKind> {
        fn each(values: &mut [f64], change: impl Fn(f64) -> f64) {
            values.iter_mut().for_each(|value| *value = change(*value));
        }
        match self {
            Self::Fill(Number(filling)) => each(values, |x| if x.is_nan() { filling } else { x }),
            Self::IsGap => each(values, |x| x.is_nan().into()),
            Self::GapIf(Number(gap)) => each(values, |x| if x == gap { f64::NAN } else { x }),
            Self::Add(Number(term)) => each(values, |x| x + term),
            Self::Multiply(Number(factor)) => each(values, |x| x * factor),
            Self::Divide(Number(divisor)) => each(values, |x| x / divisor),
            Self::Clip(Number(low), Number(high)) => {
                each(values, |x| if x.is_nan() { x } else { x.max(low).min(high) })
            }
            Self::ToSingle => each(values, |x| (x as f32).into()),
            Self::RefuseGap if values.iter().any(|x| x.is_nan()) => return Err(RefusalKind::Gap),
            Self::RefuseInfinite if values.iter().any(|x| x.is_infinite()) => {
                return Err(RefusalKind::Infinite);
            }
            Self::RefuseGap | Self::RefuseInfinite => {}
        }
        Ok(())
    }

    /// A value of which the operation makes this one, or nearly.
    pub(super) fn undo(self, value: f64) -> f64 {
        match self {
            Self::Add(Number(term)) => value - term,
            Self::Multiply(Number(factor)) => value / factor,
            Self::Divide(Number(divisor)) => value * divisor,
            _ => value,
        }
    }
}
