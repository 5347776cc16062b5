//! Counts in intervals of time: fine ones for the last minute, and coarse ones for the last three days. Times are
//! counted from any fixed moment. Pure.

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use super::latency_sketch::LatencySketch;
use super::windows::{LATENCY_WINDOW_MAX, MARK_EVERY, WINDOWS, WindowCounts};

/// From fine to coarse. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tiers<K>([Tier<K>; 3]);

/// Counts in intervals of equal length, by their start.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Tier<K> {
    every: Duration,
    kept: Duration,
    latency_kept: Duration,
    pieces: BTreeMap<Duration, Arc<TimeBucket<K>>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TimeBucket<K> {
    /// The earliest time for which something was added.
    pub first: Duration,
    pub counts: BTreeMap<K, WindowCounts>,
}

/// The counts in one window.
pub(super) struct Summed<K> {
    /// A window begins with a whole interval, so it is up to one interval longer than was asked for.
    pub start: Duration,
    /// The earliest time in it for which something was added.
    pub first: Option<Duration>,
    pub counts: BTreeMap<K, WindowCounts>,
}

impl<K> Default for Tiers<K> {
    fn default() -> Self {
        let tier = |every, kept, latency_kept| Tier { every, kept, latency_kept, pieces: BTreeMap::new() };
        let [minute, .., days] = WINDOWS;
        Self([
            tier(MARK_EVERY, minute, minute),
            tier(minute, Duration::from_hours(1), LATENCY_WINDOW_MAX),
            tier(Duration::from_mins(10), days, Duration::ZERO),
        ])
    }
}

impl<K: Ord + Copy> Tiers<K> {
    /// Adds requests that arrived `at` a time in the past, and frees what has become too old.
    pub(super) fn add(&mut self, at: Duration, now: Duration, came: &BTreeMap<K, WindowCounts>) {
        for tier in &mut self.0 {
            tier.add(at, now, came);
        }
    }

    pub(super) fn counts_in(&self, now: Duration, over: Duration) -> Summed<K> {
        self.counts_of(.., now, over)
    }

    pub(super) fn counts_of(
        &self,
        keys: impl RangeBounds<K> + Clone,
        now: Duration,
        over: Duration,
    ) -> Summed<K> {
        let [.., coarsest] = &self.0;
        let tier = self.0.iter().find(|tier| tier.kept >= over).unwrap_or(coarsest);
        let start = tier.start_of(now.saturating_sub(over));
        let mut summed = Summed { start, first: None, counts: BTreeMap::new() };
        for (_, piece) in tier.pieces.range(start..) {
            summed.first.get_or_insert(piece.first);
            for (key, came) in piece.counts.range(keys.clone()) {
                summed.counts.entry(*key).or_default().merge(came);
            }
        }
        summed
    }

    /// All time buckets, each with the number of its tier.
    pub(super) fn pieces(&self) -> Vec<(u32, Arc<TimeBucket<K>>)> {
        let of_tiers = (0..).zip(&self.0);
        of_tiers
            .flat_map(|(number, tier)| tier.pieces.values().map(move |piece| (number, Arc::clone(piece))))
            .collect()
    }

    /// Restores one of [`Self::pieces`].
    pub(super) fn restore(&mut self, tier: u32, piece: TimeBucket<K>) {
        if let Some(tier) = self.0.get_mut(tier as usize) {
            tier.pieces.insert(tier.start_of(piece.first), Arc::new(piece));
        }
    }
}

impl<K: Ord + Copy> Tier<K> {
    fn start_of(&self, at: Duration) -> Duration {
        Duration::from_secs(at.as_secs() - at.as_secs() % self.every.as_secs())
    }

    fn add(&mut self, at: Duration, now: Duration, came: &BTreeMap<K, WindowCounts>) {
        let start = self.start_of(at);
        let oldest = self.start_of(now.saturating_sub(self.kept));
        if start < oldest {
            return;
        }
        let with_latency = self.start_of(now.saturating_sub(self.latency_kept));
        if !self.pieces.contains_key(&start) {
            self.forget(oldest, with_latency);
        }
        let piece = self
            .pieces
            .entry(start)
            .or_insert_with(|| Arc::new(TimeBucket { first: at, counts: BTreeMap::new() }));
        let piece = Arc::make_mut(piece);
        piece.first = piece.first.min(at);
        for (key, counts) in came {
            let sum = piece.counts.entry(*key).or_default();
            sum.merge_counts(counts);
            if !self.latency_kept.is_zero() && start >= with_latency {
                sum.latency.merge(&counts.latency);
            }
        }
    }

    fn forget(&mut self, oldest: Duration, with_latency: Duration) {
        self.pieces = self.pieces.split_off(&oldest);
        if self.latency_kept.is_zero() {
            return;
        }
        for (_, piece) in self.pieces.range_mut(..with_latency) {
            if piece.counts.values().any(|counts| counts.latency.count() > 0) {
                Arc::make_mut(piece)
                    .counts
                    .values_mut()
                    .for_each(|counts| counts.latency = LatencySketch::default());
            }
        }
    }
}
