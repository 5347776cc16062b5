//! Ranges of log indexes whose events a node may lack. Installing a snapshot leaves such a gap, and the node then
//! fills it from its peers. This module does no I/O.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use starling_domain::EventClass;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryGap {
    pub class: EventClass,
    pub indexes: Range<u64>,
    /// Whether every member has answered that it lacks these events too. Otherwise the gap is *open*.
    pub is_lost: bool,
}

impl HistoryGap {
    pub fn open(class: EventClass, indexes: Range<u64>) -> Self {
        Self { class, indexes, is_lost: false }
    }

    pub fn last_index(&self) -> u64 {
        self.indexes.end.saturating_sub(1)
    }

    fn clipped(&self, to: &Range<u64>) -> Option<Self> {
        let indexes = self.indexes.start.max(to.start)..self.indexes.end.min(to.end);
        (!indexes.is_empty()).then_some(Self { indexes, ..*self })
    }
}

impl fmt::Display for HistoryGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let class = super::segment::class_word(self.class);
        write!(f, "the {class} events from log index {} to {}", self.indexes.start, self.last_index())
    }
}

/// Gaps in order of class and index. They do not overlap, and adjacent gaps of the same kind are joined.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Gaps(Vec<HistoryGap>);

/// One element of `gaps.json`.
#[derive(Serialize, Deserialize)]
struct GapV1 {
    is_telemetry: bool,
    start: u64,
    end: u64,
    is_lost: bool,
}

impl Gaps {
    pub fn iter(&self) -> std::slice::Iter<'_, HistoryGap> {
        self.0.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The gaps that may still be filled.
    #[must_use]
    pub fn open(&self) -> Self {
        Self(self.iter().filter(|gap| !gap.is_lost).cloned().collect())
    }

    #[must_use]
    pub fn lost(&self) -> Self {
        Self(self.iter().filter(|gap| gap.is_lost).cloned().collect())
    }

    /// The parts of the gaps that cover these indexes.
    #[must_use]
    pub fn within(&self, indexes: &Range<u64>) -> Self {
        Self(self.iter().filter_map(|gap| gap.clipped(indexes)).collect())
    }

    #[must_use]
    pub fn for_class(&self, class: EventClass) -> Self {
        Self(self.iter().filter(|gap| gap.class == class).cloned().collect())
    }

    /// The parts of the gaps that `others` does not have, whether as open or as lost.
    #[must_use]
    pub fn without(&self, others: &Self) -> Self {
        let mut rest = self.clone();
        others.iter().for_each(|other| rest.remove(other));
        rest
    }

    /// The parts of the gaps that `others` has too.
    #[must_use]
    pub fn shared_with(&self, others: &Self) -> Self {
        self.without(&self.without(others))
    }

    /// Adds a gap, which replaces the parts of other gaps at its indexes.
    pub fn insert(&mut self, gap: HistoryGap) {
        if gap.indexes.is_empty() {
            return;
        }
        self.remove(&gap);
        self.0.push(gap);
        self.0.sort_by_key(|gap| (gap.class, gap.indexes.start));
        // Join each gap with the next one if they touch and are of the same kind.
        self.0.dedup_by(|next, gap| {
            let is_same_kind = (gap.class, gap.is_lost) == (next.class, next.is_lost);
            let continues = is_same_kind && gap.indexes.end == next.indexes.start;
            if continues {
                gap.indexes.end = next.indexes.end;
            }
            continues
        });
    }

    pub fn remove(&mut self, filled: &HistoryGap) {
        let rest = |gap: HistoryGap| {
            if gap.class == filled.class && !filled.indexes.is_empty() {
                [gap.clipped(&(0..filled.indexes.start)), gap.clipped(&(filled.indexes.end..u64::MAX))]
            } else {
                [Some(gap), None]
            }
        };
        self.0 = std::mem::take(&mut self.0).into_iter().flat_map(rest).flatten().collect();
    }

    pub fn to_json(&self) -> String {
        let stored = self.iter().map(|gap| GapV1 {
            is_telemetry: gap.class == EventClass::Telemetry,
            start: gap.indexes.start,
            end: gap.indexes.end,
            is_lost: gap.is_lost,
        });
        serde_json::json!(Vec::from_iter(stored)).to_string()
    }

    pub fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        let stored: Vec<GapV1> = serde_json::from_slice(json)?;
        let gap = |GapV1 { is_telemetry, start, end, is_lost }| HistoryGap {
            class: if is_telemetry { EventClass::Telemetry } else { EventClass::Audit },
            indexes: start..end,
            is_lost,
        };
        Ok(stored.into_iter().map(gap).collect())
    }
}

impl FromIterator<HistoryGap> for Gaps {
    fn from_iter<I: IntoIterator<Item = HistoryGap>>(all: I) -> Self {
        let mut gaps = Self::default();
        all.into_iter().for_each(|gap| gaps.insert(gap));
        gaps
    }
}

impl fmt::Display for Gaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.iter().map(HistoryGap::to_string)).join(", and "))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Points = BTreeMap<(EventClass, u64), bool>;

    fn points<'a>(gaps: impl IntoIterator<Item = &'a HistoryGap>) -> Points {
        let gap_entries =
            |gap: &'a HistoryGap| gap.indexes.clone().map(|index| ((gap.class, index), gap.is_lost));
        gaps.into_iter().flat_map(gap_entries).collect()
    }

    fn any_gaps() -> impl Strategy<Value = Vec<HistoryGap>> {
        let class = prop_oneof![Just(EventClass::Audit), Just(EventClass::Telemetry)];
        let gap = (class, 0..30_u64, 0..30_u64, any::<bool>());
        let gap =
            gap.prop_map(|(class, start, end, is_lost)| HistoryGap { class, indexes: start..end, is_lost });
        proptest::collection::vec(gap, 0..8)
    }

    proptest! {
        #[test]
        fn gaps_behave_like_sets_of_indexes(ours in any_gaps(), theirs in any_gaps()) {
            let our_points = points(&ours);
            let their_points = points(&theirs);
            let ours = Gaps::from_iter(ours);
            let theirs = Gaps::from_iter(theirs);
            prop_assert_eq!(&points(ours.iter()), &our_points);
            let (shared, rest): (Points, Points) =
                our_points.iter().map(|(at, is_lost)| (*at, *is_lost)).partition(|(at, _)| their_points.contains_key(at));
            prop_assert_eq!(points(ours.shared_with(&theirs).iter()), shared);
            prop_assert_eq!(points(ours.without(&theirs).iter()), rest);
            // One set of indexes has one form, so that the list stays short.
            let single = |((class, index), is_lost): ((EventClass, u64), bool)| HistoryGap { class, indexes: index..index + 1, is_lost };
            prop_assert_eq!(&our_points.into_iter().map(single).collect::<Gaps>(), &ours);
            prop_assert_eq!(Gaps::from_json(ours.to_json().as_bytes()).unwrap(), ours);
        }
    }

    #[test]
    fn the_stored_form_stays_readable() {
        let stored = br#"[{"is_telemetry":false,"start":1,"end":901,"is_lost":true}]"#;
        let gaps = Gaps::from_json(stored).unwrap();
        assert_eq!(gaps.lost().to_string(), "the audit events from log index 1 to 900");
    }
}
