//! Finds labels whose keys would match a prediction if they were spelled a little differently. It only names the cause:
//! `007` and `7` may be different customers, so no key is ever repaired.

use std::collections::BTreeMap;

use datafusion::arrow::array::{Array, ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use parking_lot::Mutex;
use starling_rows::RowsError;
use starling_rows::times::WrittenTime;

use super::key_fields::KeyField;
use super::keys::{FastMap, JoinKey, combined, with_row};
use super::labels::LabelIndex;
use crate::tables::scan::{LogField, RowGroup, for_each_batch};

/// Maximum number of unknown keys that are checked for a near miss.
const KEYS_MAX: usize = 100_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Padding,
    Case,
    Offset,
    Zeros,
}

impl Cause {
    /// The two strings must have the same [`loose_fingerprint`]. `None` if they are the same key.
    fn new(one: &str, other: &str, field: &KeyField) -> Option<Self> {
        if let Some((one, other)) = WrittenTime::parse(one).zip(WrittenTime::parse(other)) {
            return (field.zone.is_none() && one.instant.is_some() != other.instant.is_some())
                .then_some(Self::Offset);
        }
        let is_numeric = field.is_numeric();
        if JoinKey::from_text(one.as_bytes(), is_numeric) == JoinKey::from_text(other.as_bytes(), is_numeric)
        {
            return None;
        }
        let one = one.trim();
        let other = other.trim();
        Some(if one == other {
            Self::Padding
        } else if one.to_lowercase() == other.to_lowercase() {
            Self::Case
        } else {
            Self::Zeros
        })
    }

    fn describe(self) -> &'static str {
        match self {
            Self::Padding => "spaces before or after the key",
            Self::Case => "upper and lower case",
            Self::Offset => "an offset from UTC, which only one side has after its times",
            Self::Zeros => "leading zeros, which spreadsheets remove",
        }
    }
}

/// A fingerprint that ignores every kind of difference in [`Cause`].
fn loose_fingerprint(texts: &[&str]) -> u64 {
    texts.iter().fold(0, |all, text| {
        let text =
            WrittenTime::parse(text).map_or_else(|| text.trim().to_lowercase(), |it| it.local.to_string());
        with_row(all, JoinKey::from_text(text.as_bytes(), true).fingerprint().cast_signed())
    })
}

/// The fields of a batch of keys as strings. Each field has one array for each of its types.
struct KeyTexts(Vec<Vec<ArrayRef>>);

impl KeyTexts {
    fn new<'a>(fields: impl Iterator<Item = &'a [ArrayRef]>) -> Self {
        let texts = |types: &[ArrayRef]| {
            types.iter().filter_map(|values| cast(values, &DataType::Utf8).ok()).collect()
        };
        Self(fields.map(texts).collect())
    }

    fn row(&self, row: usize) -> Option<Vec<&str>> {
        let mut texts = Vec::with_capacity(self.0.len());
        for types in &self.0 {
            texts.push(types.iter().find(|texts| texts.is_valid(row))?.as_string::<i32>().value(row));
        }
        Some(texts)
    }
}

/// Returns the number of keys that nearly match, and a note for each cause. The join must have run. `key` has
/// the fields of the key in the inference log.
pub(super) fn find(
    labels: &LabelIndex,
    key: &[LogField],
    groups: &[RowGroup],
) -> Result<(u64, Vec<String>), RowsError> {
    // Numbers are already compared by their values.
    if labels.rules.is_per_request || labels.key_fields.iter().all(KeyField::is_numeric) {
        return Ok((0, Vec::new()));
    }
    let unknown = unknown_keys(labels)?;
    if unknown.is_empty() {
        return Ok((0, Vec::new()));
    }

    let causes = Mutex::new(FastMap::<u64, Cause>::default());
    for_each_batch(groups, key, |_, batch| {
        let mut exact = None;
        let texts = KeyTexts::new(batch.fields.iter().map(Vec::as_slice));

        for (field, types) in labels.key_fields.iter().zip(&batch.fields) {
            exact = Some(combined(exact, field.plain(types, batch.rows)?));
        }

        for (row, exact) in exact.into_iter().flatten().enumerate() {
            let is_unmatched = exact.is_some_and(|key| !labels.entries.has(key));
            let Some(logged) = is_unmatched.then(|| texts.row(row)).flatten() else { continue };
            let fingerprint = loose_fingerprint(&logged);
            let Some(label_key) = unknown.get(&fingerprint) else { continue };
            let mut fields = logged.iter().zip(label_key).zip(&labels.key_fields);
            let cause = fields.find_map(|((logged, label_key), field)| Cause::new(logged, label_key, field));
            causes.lock().extend(cause.map(|cause| (fingerprint, cause)));
        }
        Ok(())
    })?;

    let mut counts: BTreeMap<Cause, u64> = BTreeMap::new();
    causes.into_inner().into_values().for_each(|cause| *counts.entry(cause).or_default() += 1);

    let at_least = if unknown.len() < KEYS_MAX { "" } else { "At least " };
    let note = |(cause, keys): (Cause, u64)| {
        let advice = match cause {
            Cause::Offset => "Set `labels.timeZone` to the zone of the times without one",
            _ => "Correct the table, or convert the key with `labels.query`",
        };
        format!(
            "{at_least}{keys} keys of the labels match no prediction, and differ from a logged key only in {}. {advice}.",
            cause.describe()
        )
    };
    Ok((counts.values().sum(), counts.into_iter().map(note).collect()))
}

/// The keys of labels that no prediction has, by their loose fingerprints.
fn unknown_keys(labels: &LabelIndex) -> Result<FastMap<u64, Vec<String>>, RowsError> {
    let mut unknown = FastMap::default();
    for batch in 0..labels.key_fields.first().map_or(0, |field| field.batches.len()) {
        let keys: Vec<ArrayRef> =
            labels.key_fields.iter().map(|field| ArrayRef::clone(&field.batches[batch])).collect();
        let texts = KeyTexts::new(keys.chunks(1));
        for (row, key) in labels.fingerprints(&keys)?.into_iter().enumerate() {
            if unknown.len() < KEYS_MAX
                && key.is_some_and(|key| labels.entries.is_unknown(key))
                && let Some(texts) = texts.row(row)
            {
                unknown.insert(loose_fingerprint(&texts), texts.into_iter().map(str::to_owned).collect());
            }
        }
    }
    Ok(unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_nearly_match_have_their_cause() {
        for (one, other, cause) in [
            ("004217", "4217", Cause::Zeros),
            ("c-17  ", "c-17", Cause::Padding),
            ("AB17", "ab17", Cause::Case),
            ("2025-03-01 00:00:00+00:00", "2025-03-01", Cause::Offset),
        ] {
            assert_eq!(
                (loose_fingerprint(&[one]), Cause::new(one, other, &KeyField::default())),
                (loose_fingerprint(&[other]), Some(cause)),
                "{one}"
            );
        }
        for (one, other) in [("2025-03-01T00:00:01", "2025-03-01"), ("4217", "42170"), ("A007", "A7")] {
            assert_ne!(loose_fingerprint(&[one]), loose_fingerprint(&[other]), "{one}");
        }
    }
}
