//! The alert metrics (signals) of feature store lookups. Each node reports its last minute, and the leader sums the
//! reports.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::Resource;
use starling_proto::peer::{LookupReport, NodeReport};
use starling_raft::test_speedup::shortened;

use super::Lookup;
use super::metrics::BUCKETS;
use crate::resources::all_of;
use crate::signals::{ClusterView, Monitored, ObjectRef, Probe, Reading, Signal};

const WINDOW: Duration = Duration::from_mins(1);
/// Shortest time between two snapshots of the totals, which bounds their number.
const MARK_EVERY: Duration = Duration::from_secs(1);
/// A lookup is failing if at least one in this many round trips fails.
const FAILING_ONE_IN: u64 = 100;

/// Earlier totals of one store on this node, oldest first.
pub(super) struct RecentTotals(VecDeque<(Instant, LookupReport)>);

impl RecentTotals {
    pub(super) fn new(totals: LookupReport, now: Instant) -> Self {
        Self([(now, totals)].into())
    }

    /// Returns the increase of the totals within the window.
    pub(super) fn increase(&mut self, totals: LookupReport, now: Instant) -> LookupReport {
        let age = |(at, _): &(Instant, LookupReport)| now.saturating_duration_since(*at);
        while self.0.get(1).is_some_and(|mark| age(mark) >= shortened(WINDOW)) {
            self.0.pop_front();
        }
        let before = self.0.front().map(|(_, before)| before.clone()).unwrap_or_default();
        let latency = totals.latency.iter().zip(&before.latency);
        let increase = LookupReport {
            latency: latency.map(|(count, before)| count.saturating_sub(*before)).collect(),
            round_trips: totals.round_trips.saturating_sub(before.round_trips),
            failures: totals.failures.saturating_sub(before.failures),
            ids: totals.ids.saturating_sub(before.ids),
            misses: totals.misses.saturating_sub(before.misses),
            ..LookupReport::default()
        };
        if self.0.back().is_none_or(|mark| age(mark) >= MARK_EVERY) {
            self.0.push_back((now, totals));
        }
        increase
    }
}

impl Monitored for Lookup {
    const SIGNALS: &'static [(Signal, Probe)] = &[
        (Signal::LookupFailing, failing),
        (Signal::LookupMissRatio, miss_ratio),
        (Signal::LookupLatencyP99, latency_p99),
    ];
}

/// The reports about one lookup, each with the id of its node.
type Reports<'a> = [(u64, &'a LookupReport)];

fn for_each_lookup<'a>(
    cluster: &ClusterView<'a>,
    read: impl Fn(ObjectRef, &Reports<'a>) -> Option<Reading>,
) -> Vec<Reading> {
    let reading = |lookup: &Arc<Resource>| {
        let name = lookup.key.name.as_str();
        let find_report = |node: &'a NodeReport| {
            Some((node.node_id, node.lookups.iter().find(|report| report.name == name)?))
        };
        read(
            ObjectRef::from(&lookup.key),
            &cluster.live_reports().filter_map(find_report).collect::<Vec<_>>(),
        )
    };
    all_of::<Lookup>(cluster.state).filter_map(reading).collect()
}

fn sum(reports: &Reports<'_>, count: impl Fn(&LookupReport) -> u64) -> u64 {
    reports.iter().fold(0, |sum: u64, (_, report)| sum.saturating_add(count(report)))
}

fn failing(cluster: &ClusterView<'_>) -> Vec<Reading> {
    for_each_lookup(cluster, |about, reports| {
        if let Some((node, report)) = reports.iter().find(|(_, report)| !report.unreachable.is_empty()) {
            return Some(Reading::fact(
                about,
                format!("node {node} cannot reach the store: {}", report.unreachable),
            ));
        }
        let failures = sum(reports, |one| one.failures);
        let all = sum(reports, |one| one.round_trips);
        let (node, report) = reports.iter().find(|(_, report)| report.failures > 0)?;
        let reason = format!(
            "{failures} of {all} round trips failed in the last minute; on node {node}: {}",
            report.last_failure
        );
        (failures.saturating_mul(FAILING_ONE_IN) >= all).then(|| Reading::fact(about, reason))
    })
}

/// The lookups whose stores fail, by name, each with the reason.
pub(crate) fn outages(cluster: &ClusterView<'_>) -> BTreeMap<String, String> {
    failing(cluster).into_iter().map(|reading| (reading.name().to_owned(), reading.reason)).collect()
}

fn miss_ratio(cluster: &ClusterView<'_>) -> Vec<Reading> {
    for_each_lookup(cluster, |about, reports| {
        let misses = sum(reports, |report| report.misses);
        let ids = sum(reports, |report| report.ids);
        Some(Reading {
            requests: ids,
            ..Reading::amount(about, (ids > 0).then(|| misses as f64 / ids as f64))
        })
    })
}

fn latency_p99(cluster: &ClusterView<'_>) -> Vec<Reading> {
    for_each_lookup(cluster, |about, reports| {
        let at_most = |bucket: usize| sum(reports, |report| report.latency.get(bucket).copied().unwrap_or(0));
        let requests = sum(reports, |report| report.round_trips);
        Some(Reading { requests, ..Reading::amount(about, quantile(0.99, requests, at_most)) })
    })
}

/// Interpolates within a bucket, as Prometheus does. `at_most` returns the cumulative count of a bucket.
pub(super) fn quantile(share: f64, count: u64, at_most: impl Fn(usize) -> u64) -> Option<f64> {
    let rank = share * count as f64;
    let mut lower = 0.0;
    let mut below = 0.0;
    for (bucket, upper) in BUCKETS.into_iter().enumerate() {
        let within = at_most(bucket) as f64;
        if within >= rank && within > below {
            return Some(lower + (upper - lower) * (rank - below) / (within - below));
        }
        lower = upper;
        below = within;
    }
    (count > 0).then_some(lower)
}
