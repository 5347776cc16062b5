//! Finds the label of a prediction by its key and time, and tracks whether each label was matched.
//! A prediction's window is the time after it in which a label counts for it.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use starling_statistics::quality::{LabelCounts, Pick};

use super::keys::FastMap;
use super::label_times::{LabelTime, MINUTE_US};

pub(super) const DAY_US: i64 = 86_400_000_000;
/// Marks labels that have the same key and time but different values.
const CONFLICT: u32 = u32::MAX;

#[derive(Debug, Default)]
pub(super) struct Entry {
    key: u64,
    /// Microseconds since 1970; 0 if the labels have no time.
    time: i64,
    /// If the time is only a date, the length of that day; otherwise 0.
    day_minutes: u16,
    /// Index into `LabelIndex::values`, or [`CONFLICT`].
    value: u32,
    /// Index, among the key's labels, at which the run of equal values that includes this label starts.
    same_since: u32,
    /// How far the windows that start at this label extend. A window that covers the key's labels `start..end` raises
    /// this to `end + 1` in the label at `start`. 0 means that no window starts here.
    reach: AtomicU32,
    /// Whether some prediction has this key. Set only in the key's first label.
    is_predicted: AtomicBool,
}

impl Entry {
    pub(super) fn new(key: u64, time: LabelTime, value: u32) -> Self {
        Self { key, time: time.micros, day_minutes: time.day_minutes, value, ..Self::default() }
    }
}

/// The result of looking for a prediction's label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LabelMatch {
    Label {
        /// Index into `LabelIndex::values`.
        value: u32,
        /// The matching labels differ, so the result depends on the `pick` setting.
        is_ambiguous: bool,
    },
    Nothing,
    /// The key has labels, but none in the time after the prediction.
    OtherTime,
    Conflict,
}

#[derive(Debug, Default)]
pub(super) struct LabelEntries {
    /// Sorted by key and time.
    entries: Vec<Entry>,
    by_key: FastMap<u64, Range<u32>>,
    /// Longest time from a prediction to its label, in microseconds; `None` if the labels have no time.
    after: Option<i64>,
    picks_first: bool,
}

impl LabelEntries {
    /// Merges the labels that have the same key and time. `are_same` compares two values by their indexes.
    pub(super) fn new(
        mut entries: Vec<Entry>,
        after: Option<i64>,
        pick: Option<Pick>,
        are_same: impl Fn(u32, u32) -> bool,
    ) -> Self {
        entries.sort_unstable_by_key(|entry| (entry.key, entry.time));
        entries.dedup_by(|next, kept| {
            let is_duplicate = (next.key, next.time) == (kept.key, kept.time);
            if is_duplicate && !are_same(next.value, kept.value) {
                kept.value = CONFLICT;
            }
            is_duplicate
        });
        let mut by_key = FastMap::default();
        let mut start = 0;
        by_key.reserve(entries.len());
        for key_entries in entries.chunk_by_mut(|one, other| one.key == other.key) {
            for at in 1..key_entries.len() {
                let is_same = are_same(key_entries[at - 1].value, key_entries[at].value);
                key_entries[at].same_since = if is_same { key_entries[at - 1].same_since } else { at as u32 };
            }
            let end = start + key_entries.len() as u32;
            by_key.insert(key_entries[0].key, start..end);
            start = end;
        }
        Self { entries, by_key, after, picks_first: pick == Some(Pick::First) }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    fn for_key(&self, key: u64) -> &[Entry] {
        self.by_key.get(&key).map_or(&[], |range| &self.entries[range.start as usize..range.end as usize])
    }

    pub(super) fn has(&self, key: u64) -> bool {
        self.by_key.contains_key(&key)
    }

    /// Whether labels have the key, and [`Self::find_all`] was never called with it.
    pub(super) fn is_unknown(&self, key: u64) -> bool {
        self.for_key(key).first().is_some_and(|first| !first.is_predicted.load(Relaxed))
    }

    /// Finds the label of each prediction, given its key and time. Each step runs for all of them before the next, so
    /// that their cache misses overlap.
    pub(super) fn find_all(&self, predictions: &[(Option<u64>, i64)]) -> Vec<Option<LabelMatch>> {
        let by_key = Vec::from_iter(predictions.iter().map(|(key, _)| Some(self.for_key((*key)?))));
        for oldest in by_key.iter().flatten().filter_map(|entries| entries.first()) {
            // Reading before writing avoids cache line contention on a frequent key.
            if !oldest.is_predicted.load(Relaxed) {
                oldest.is_predicted.store(true, Relaxed);
            }
        }
        by_key
            .into_iter()
            .zip(predictions)
            .map(|(entries, (_, time))| Some(self.pick(entries?, *time)))
            .collect()
    }

    /// Picks among the labels of one key that follow the prediction within `after`.
    fn pick(&self, entries: &[Entry], predicted_at: i64) -> LabelMatch {
        if entries.is_empty() {
            return LabelMatch::Nothing;
        }
        let Range { start, end } = self.following(entries, predicted_at);
        if let Some(first) = entries.get(start).filter(|first| first.reach.load(Relaxed) <= end as u32) {
            first.reach.fetch_max(end as u32 + 1, Relaxed);
        }
        let (Some(first), Some(newest)) = (entries[start..end].first(), entries[start..end].last()) else {
            return LabelMatch::OtherTime;
        };
        let picked = if self.picks_first { first } else { newest };
        match picked.value {
            CONFLICT => LabelMatch::Conflict,
            value => LabelMatch::Label { value, is_ambiguous: newest.same_since as usize > start },
        }
    }

    /// The indexes of the labels in a prediction's window. A label that has only a date counts for all of that day.
    fn following(&self, entries: &[Entry], predicted_at: i64) -> Range<usize> {
        let Some(after) = self.after else { return 0..entries.len() };
        let later = entries.partition_point(|entry| entry.time <= predicted_at);
        let is_same_day = |entry: &&Entry| {
            entry.time.saturating_add(i64::from(entry.day_minutes) * MINUTE_US) > predicted_at
        };
        let start = later - entries[..later].iter().rev().take_while(is_same_day).count();
        start..entries.partition_point(|entry| entry.time <= predicted_at.saturating_add(after))
    }

    /// Adds the outcome for each label to the counts. All predictions must have been looked up.
    pub(super) fn count(&self, counts: &mut LabelCounts) {
        for key_entries in self.entries.chunk_by(|one, other| one.key == other.key) {
            if !key_entries[0].is_predicted.load(Relaxed) {
                counts.unknown_key += key_entries.len() as u64;
                continue;
            }
            // `reach` is the furthest that any window so far extends. A label before all windows is too early, and
            // one that the earlier windows do not cover is too late.
            let mut reach = 0;
            for (entry, index) in key_entries.iter().zip(0_u32..) {
                reach = entry.reach.load(Relaxed).max(reach);
                match reach.checked_sub(1) {
                    None => counts.too_early += 1,
                    Some(window_end) if index < window_end => counts.matched += 1,
                    Some(_) => counts.too_late += 1,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_statistics::drift::summary::scrambled;

    use super::*;

    #[test]
    fn labels_are_picked_and_counted_as_by_a_search_of_all_pairs() {
        const AFTER: i64 = 6;
        for (seed, pick) in (0..200).zip([Pick::Newest, Pick::First].into_iter().cycle()) {
            let drawn = |number: u64, below: u64| scrambled(seed << 16 | number) % below;
            // The key, the time and the value.
            let labels: Vec<(u64, i64, u32)> = (0..30)
                .map(|time| (drawn(time, 4), time.cast_signed(), drawn(100 + time, 2) as u32))
                .collect();
            let predictions: Vec<(u64, i64)> =
                (0..6).map(|at| (drawn(200 + at, 5), drawn(300 + at, 30).cast_signed())).collect();
            let entries = labels
                .iter()
                .map(|&(key, micros, value)| Entry::new(key, LabelTime { micros, day_minutes: 0 }, value));
            let entries =
                LabelEntries::new(entries.collect(), Some(AFTER), Some(pick), |one, other| one == other);
            for &(key, time) in &predictions {
                let following = labels
                    .iter()
                    .filter(|label| label.0 == key && (time + 1..=time + AFTER).contains(&label.1));
                let values: Vec<u32> = following.map(|label| label.2).collect();
                let picked = if pick == Pick::First { values.first() } else { values.last() };
                let found = match entries.find_all(&[(Some(key), time)])[0] {
                    Some(LabelMatch::Label { value, is_ambiguous }) => Some((value, is_ambiguous)),
                    _ => None,
                };
                assert_eq!(found, picked.map(|value| (*value, values.iter().any(|other| other != value))));
            }

            let mut found = LabelCounts::default();
            let mut expected = LabelCounts::default();
            entries.count(&mut found);

            for &(key, time, _) in &labels {
                let delays =
                    predictions.iter().filter(|prediction| prediction.0 == key).map(|(_, at)| time - at);
                match (delays.clone().next(), delays.filter(|delay| *delay > 0).min()) {
                    (None, _) => expected.unknown_key += 1,
                    (_, None) => expected.too_early += 1,
                    (_, Some(..=AFTER)) => expected.matched += 1,
                    _ => expected.too_late += 1,
                }
            }

            assert_eq!(found, expected, "{seed}");
        }
    }
}
