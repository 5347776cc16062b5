//! Makes the features of a model from its input columns, as its imputers, scalers and encoders do.

use std::ops::RangeInclusive;

use foldhash::HashMap;

use super::chunk::Chunk;
use super::operations::Op;
use crate::FeatureBytes;
use crate::heap::bytes_of;

/// The values of one input column for all rows.
#[derive(Debug, Clone)]
pub enum Column<'a> {
    /// A missing value is NaN.
    Numbers(FeatureBytes<'a>),
    Texts(Vec<Option<&'a str>>),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Value<'a> {
    /// A missing value is NaN.
    Number(f64),
    Text(Option<&'a str>),
}

/// A value for which the model's library raises an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refusal {
    pub column: usize,
    pub kind: RefusalKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RefusalKind {
    /// A missing value.
    Gap,
    /// Also a number that becomes infinite in the precision of the model.
    Infinite,
    UnknownCategory,
    /// A number that the integer type of its column cannot hold.
    NotInteger,
    /// The user's code raises an error. The number is its index in the plan's list of such errors.
    Raised(u16),
    /// A number of which the model takes the logarithm.
    NotPositive,
}

/// Gives each value of a column a slot: the index of its category, or the slot for missing values or for
/// other values.
#[derive(Debug)]
pub(super) struct Lookup {
    pub column: usize,
    pub keys: Keys,
    pub slots: usize,
    /// The slot of a missing value. `None` refuses missing values.
    pub gap: Option<u32>,
    /// The slot of an unknown category. `None` refuses unknown categories.
    pub unknown: Option<u32>,
    pub refuses_infinite: bool,
    /// If set, only the integers in this range are accepted.
    pub integers: Option<RangeInclusive<f64>>,
    /// Whether a number is rounded to float32 first.
    pub is_single: bool,
}

#[derive(Debug)]
pub(super) enum Keys {
    Strings(HashMap<String, u32>),
    /// Keyed by [`number_key`].
    Numbers(HashMap<u64, u32>),
}

/// Neighbouring features that are made from one column by the same operations.
#[derive(Debug)]
pub(super) struct Block {
    pub column: usize,
    pub source: Source,
    pub ops: Vec<Op>,
}

#[derive(Debug)]
pub(super) enum Source {
    /// One feature: the number in the column.
    Number,
    /// One feature: the table's value for the category in the column.
    Table(Table),
    /// A feature for each of these terms, which are indexes into the vocabulary of a text vectorizer.
    Terms { vectorizer: usize, terms: Vec<u32> },
}

/// The value of a feature for each slot of a lookup.
#[derive(Debug)]
pub(super) struct Table {
    pub lookup: usize,
    pub usual: f64,
    /// The slots that do not have the value `usual`, in ascending order.
    pub others: Vec<(u32, f64)>,
}

impl<'a> Column<'a> {
    pub(super) fn value(&self, row: usize) -> Value<'a> {
        match self {
            Self::Numbers(numbers) => Value::Number(numbers.get(row)),
            Self::Texts(texts) => Value::Text(texts[row]),
        }
    }
}

impl<'a> Value<'a> {
    pub(super) fn text(self) -> Option<&'a str> {
        if let Self::Text(text) = self { text } else { None }
    }

    pub(super) fn number(self) -> f64 {
        if let Self::Number(number) = self { number } else { f64::NAN }
    }
}

/// Returns the bits of a number as a hash key. Adding zero turns -0 into 0, so that both have the same key.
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
                let is_in_range =
                    |integers: &RangeInclusive<f64>| number.fract() == 0.0 && integers.contains(&number);
                if !self.integers.as_ref().is_none_or(is_in_range) {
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
        // The table of an ordinal encoder has every slot at its own index.
        match self.others.get(slot as usize) {
            Some((stored_slot, value)) if *stored_slot == slot => *value,
            _ => self
                .others
                .binary_search_by_key(&slot, |(slot, _)| *slot)
                .map_or(self.usual, |at| self.others[at].1),
        }
    }
}

impl Block {
    pub(super) fn heap_bytes(&self) -> usize {
        let source_bytes = match &self.source {
            Source::Number => 0,
            Source::Table(table) => bytes_of(&table.others),
            Source::Terms { terms, .. } => bytes_of(terms),
        };
        bytes_of(&self.ops) + source_bytes
    }

    pub(super) fn number_column(&self) -> Option<usize> {
        matches!(self.source, Source::Number).then_some(self.column)
    }

    pub(super) fn may_refuse(&self) -> bool {
        self.ops.iter().any(|op| op.is_refusal())
    }

    /// The column, if the feature has exactly its values.
    pub(super) fn identity_column<'a>(&self, chunk: &'a Chunk<'_>) -> Option<FeatureBytes<'a>> {
        let column = self.number_column()?;
        if self.ops.iter().all(|op| op.is_refusal()) { chunk.numbers(column) } else { None }
    }

    /// Replaces `values` by the feature of each row. The block must not have terms.
    pub(super) fn compute(&self, chunk: &Chunk<'_>, values: &mut Vec<f64>) -> Result<(), Refusal> {
        values.clear();
        match (&self.source, chunk.numbers(self.column)) {
            (Source::Table(table), _) => {
                values.extend(chunk.slots(table.lookup).iter().map(|it| table.value(*it)))
            }
            (_, Some(numbers)) => values.extend((0..chunk.len()).map(|row| numbers.get(row))),
            (_, None) => values.resize(chunk.len(), f64::NAN),
        }
        self.ops
            .iter()
            .try_for_each(|op| op.apply(values))
            .map_err(|kind| Refusal { column: self.column, kind })
    }

    /// Applies the operations to one number.
    pub(super) fn finish(&self, number: f64) -> Result<f64, RefusalKind> {
        let mut number = [number];
        self.ops.iter().try_for_each(|op| op.apply(&mut number)).map(|()| number[0])
    }

    /// The feature of a single value; `None` if it is refused. The block must not have terms.
    pub(super) fn for_value(&self, value: Value<'_>, slot: impl Fn(usize) -> Option<u32>) -> Option<f64> {
        let number = match &self.source {
            Source::Table(table) => table.value(slot(table.lookup)?),
            _ => value.number(),
        };
        self.finish(number).ok()
    }
}
