//! Recent requests of this node by version, in windows from a minute to three days. Autoscaling and plots use
//! them. Alerts also use them while the cluster has a node of an older release. The windows are filled from readings,
//! which are periodic snapshots of the node's cumulative counts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use starling_domain::Ordinal;
use starling_proto::peer::node_report::Window as WireWindow;
use starling_proto::peer::node_report::window::Counts as WireCounts;

use super::TrafficCell;
use super::latency_sketch::LatencySketch;
use super::ledgers::Ledgers;
use super::tiers::{Tiers, WindowSum};
use crate::routing::routing_table::VersionId;

const MINUTE: Duration = Duration::from_mins(1);
/// Available windows, from short to long.
pub const WINDOWS: [Duration; 9] = [
    MINUTE,
    Duration::from_mins(5),
    Duration::from_mins(10),
    LATENCY_WINDOW_MAX,
    Duration::from_mins(30),
    Duration::from_hours(1),
    Duration::from_hours(6),
    Duration::from_hours(24),
    Duration::from_hours(72),
];
/// Latencies take more memory than counts, so they are kept only for this long.
pub const LATENCY_WINDOW_MAX: Duration = Duration::from_mins(15);
/// Interval between readings of the counts.
pub const READING_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WindowCounts {
    /// All requests that arrived at this node.
    pub requests: u64,
    /// Requests that succeeded.
    pub answered: u64,
    /// Requests that the version failed.
    pub errors: u64,
    /// Requests that were refused for lack of capacity or time.
    pub turned_away: u64,
    /// Requests that the model's own code declined.
    pub declined: u64,
    /// Latency of the successful requests.
    pub latency: LatencySketch,
    /// Requests that ran on this node.
    pub queued: u64,
    /// Sum of their waits in microseconds.
    pub queue_micros: u64,
}

pub type ByVersion = BTreeMap<VersionId, WindowCounts>;

#[derive(Debug, Default)]
pub(crate) struct Windows {
    /// The last reading.
    ledgers: Ledgers,
    /// The times of the first reading and of the last.
    reading_times: Option<(Instant, Instant)>,
    tiers: Tiers<VersionId>,
}

impl WindowCounts {
    /// Adds counts of another node or period.
    pub fn merge(&mut self, other: &Self) {
        self.merge_counts(other);
        self.latency.merge(&other.latency);
    }

    /// Failures as a share of all successes and failures.
    pub fn error_ratio(&self) -> Option<f64> {
        part(self.errors, self.evaluated_requests())
    }

    pub fn rejected_ratio(&self) -> Option<f64> {
        part(self.turned_away, self.evaluated_requests().saturating_add(self.turned_away))
    }

    fn evaluated_requests(&self) -> u64 {
        self.answered.saturating_add(self.errors)
    }

    pub(super) fn merge_counts(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.answered = self.answered.saturating_add(other.answered);
        self.errors = self.errors.saturating_add(other.errors);
        self.turned_away = self.turned_away.saturating_add(other.turned_away);
        self.declined = self.declined.saturating_add(other.declined);
        self.queued = self.queued.saturating_add(other.queued);
        self.queue_micros = self.queue_micros.saturating_add(other.queue_micros);
    }

    pub(super) fn without(&self, before: &Self) -> Self {
        Self {
            requests: self.requests.saturating_sub(before.requests),
            answered: self.answered.saturating_sub(before.answered),
            errors: self.errors.saturating_sub(before.errors),
            turned_away: self.turned_away.saturating_sub(before.turned_away),
            declined: self.declined.saturating_sub(before.declined),
            latency: self.latency.without(&before.latency),
            queued: self.queued.saturating_sub(before.queued),
            queue_micros: self.queue_micros.saturating_sub(before.queue_micros),
        }
    }
}

fn part(part: u64, total: u64) -> Option<f64> {
    (total > 0).then(|| part as f64 / total as f64)
}

impl From<&TrafficCell> for WindowCounts {
    fn from(cell: &TrafficCell) -> Self {
        Self {
            requests: cell.requests,
            answered: cell.latency.count(),
            errors: cell.errors,
            turned_away: cell.turned_away,
            declined: cell.declined,
            latency: cell.latency.clone(),
            ..Self::default()
        }
    }
}

impl Windows {
    /// Whether it is time to call [`Windows::mark`].
    pub fn is_due(&self, now: Instant) -> bool {
        self.reading_times.is_none_or(|(_, last)| now.saturating_duration_since(last) >= READING_INTERVAL)
    }

    /// Adds the difference since the last reading, and returns it with the time that has passed.
    pub fn mark(&mut self, now: Instant, ledgers: Ledgers) -> Option<(Duration, ByVersion)> {
        let new_counts = ledgers.since(&self.ledgers);
        let first_reading = self.reading_times.map_or(now, |(first, _)| first);
        let previous_times = self.reading_times.replace((first_reading, now));
        self.ledgers = ledgers;
        // The time of requests before the first reading is unknown.
        let (first, last) = previous_times?;
        // `tiers` measures time from the first reading. The new requests are dated to the previous one.
        self.tiers.add(last - first, now - first, &new_counts);
        Some((now - last, new_counts))
    }

    /// Returns the counts in a window, and how much of the window is covered.
    pub fn counts_in(&self, now: Instant, over: Duration) -> (Duration, ByVersion) {
        let now = self.reading_times.map_or(Duration::ZERO, |(first, _)| now - first);
        let WindowSum { first, counts, .. } = self.tiers.counts_in(now, over);
        (first.map_or(Duration::ZERO, |first| now.saturating_sub(first)), counts)
    }

    /// Like [`Self::counts_in`], as a protobuf message.
    pub fn to_wire(&self, now: Instant, over: Duration) -> WireWindow {
        let (seen, counts) = self.counts_in(now, over);
        window_to_wire(over, seen, &counts)
    }
}

pub(super) fn window_to_wire(over: Duration, seen: Duration, counts: &ByVersion) -> WireWindow {
    let counts = counts.iter().map(|(version, counts)| to_wire(Some(*version), counts, over)).collect();
    let [over_ms, seen_ms] = [over, seen].map(starling_timing::as_millis);
    WireWindow { over_ms, seen_ms, counts, only_changes: false }
}

/// Counts of a window of this length, for one version or for all.
pub(super) fn to_wire(version: Option<VersionId>, recent: &WindowCounts, over: Duration) -> WireCounts {
    WireCounts {
        model_id: version.map_or(0, |version| version.model_id),
        ordinal: version.map_or(0, |version| version.ordinal.get()),
        requests: recent.requests,
        answered: recent.answered,
        errors: recent.errors,
        turned_away: recent.turned_away,
        declined: recent.declined,
        latency: (over <= LATENCY_WINDOW_MAX && recent.latency.count() > 0).then(|| recent.latency.to_wire()),
        queued: recent.queued,
        queue_us: recent.queue_micros,
    }
}

/// Reads the counts that another node has sent.
pub fn from_wire(counts: &WireCounts) -> (VersionId, WindowCounts) {
    let version = VersionId { model_id: counts.model_id, ordinal: Ordinal::new(counts.ordinal) };
    let recent = WindowCounts {
        requests: counts.requests,
        answered: counts.answered,
        errors: counts.errors,
        turned_away: counts.turned_away,
        declined: counts.declined,
        latency: counts.latency.as_ref().map(LatencySketch::from_wire).unwrap_or_default(),
        queued: counts.queued,
        queue_micros: counts.queue_us,
    };
    (version, recent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::traffic::CellKey;

    const SECOND: Duration = Duration::from_secs(1);

    fn version(model_id: u64) -> VersionId {
        VersionId { model_id, ordinal: Ordinal::new(1) }
    }

    fn so_far(requests: u64, errors: u64) -> Ledgers {
        let mut latency = LatencySketch::default();
        (errors..requests).for_each(|_| latency.record(Duration::from_millis(3)));
        // The counts move from epoch to epoch, as they do when old epochs are merged.
        let key = |model_id| CellKey { version: version(model_id), epoch: requests / 100 };
        let mut totals = Ledgers::default();
        let cell = TrafficCell { requests, errors, latency, ..TrafficCell::default() };
        totals.drawn.absorb([(key(7), cell), (key(8), TrafficCell::default())]);
        totals
    }

    /// Simulates one request a second and an error each minute.
    fn after(seconds: u64) -> (Windows, Instant) {
        let mut windows = Windows::default();
        let started = Instant::now();
        for second in (0..=seconds).step_by(2) {
            windows.mark(
                started + SECOND * u32::try_from(second).unwrap(),
                so_far(1_000 + second, 100 + second / 60),
            );
        }
        (windows, started + SECOND * u32::try_from(seconds).unwrap())
    }

    #[test]
    fn only_requests_in_the_window_count_and_a_young_node_reports_its_coverage() {
        let (windows, now) = after(0);
        assert_eq!(windows.counts_in(now, MINUTE), (Duration::ZERO, ByVersion::new()));
        let (windows, now) = after(10);
        let (seen, counts) = windows.counts_in(now, Duration::from_hours(6));
        assert_eq!((seen, counts.keys().copied().collect::<Vec<_>>()), (10 * SECOND, vec![version(7)]));
        assert_eq!(counts[&version(7)].requests, 10);

        let (windows, now) = after(4_000);
        for over in WINDOWS {
            let (seen, counts) = windows.counts_in(now, over);
            let came = &counts[&version(7)];
            assert_eq!(came.requests, seen.as_secs(), "{over:?}");
            assert!(came.errors.abs_diff(seen.as_secs() / 60) <= 1, "{over:?}: {came:?}");
            let expected = over.min(4_000 * SECOND);
            assert!(seen >= expected && seen <= expected + over / 6 + MINUTE, "{over:?}: {seen:?}");
        }
    }

    #[test]
    fn latencies_are_kept_for_a_quarter_of_an_hour_and_use_no_memory_later() {
        let (windows, now) = after(4_000);
        let (_, counts) = windows.counts_in(now, LATENCY_WINDOW_MAX);
        assert_eq!(counts[&version(7)].latency.count(), counts[&version(7)].answered);
        let mut kept = [(0, 0); 3];
        for (tier, bucket) in windows.tiers.buckets() {
            kept[tier as usize].0 += 1;
            kept[tier as usize].1 +=
                usize::from(bucket.counts.values().any(|counts| counts.latency.count() > 0));
        }
        assert_eq!(kept, [(30, 30), (61, 16), (7, 0)]);
    }

    #[test]
    fn the_wire_changes_nothing() {
        let (windows, now) = after(100);
        let wire = windows.to_wire(now, MINUTE);
        let (seen, counts) = windows.counts_in(now, MINUTE);
        assert_eq!(u128::from(wire.seen_ms), seen.as_millis());
        assert_eq!(wire.counts.iter().map(from_wire).collect::<ByVersion>(), counts);
    }
}
