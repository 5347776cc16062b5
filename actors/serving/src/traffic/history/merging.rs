//! Merges the time buckets (`HistoryBucket`) of one node's traffic history. Does no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use starling_domain::Ordinal;
use starling_proto::peer::Piece as HistoryBucket;
use starling_proto::peer::node_report::Machine;
use starling_proto::peer::piece::{Stream, Version};

use crate::routing::routing_table::VersionId;
use crate::traffic::latency_sketch::LatencySketch;
use crate::traffic::windows::{ByVersion, WindowCounts};

/// Maximum number of versions of one time bucket.
pub(super) const VERSIONS_MAX: usize = 256;

/// Merges time buckets into one for each step, which begins at a multiple of its length.
pub(super) fn downsample<'a>(
    buckets: impl Iterator<Item = &'a HistoryBucket>,
    step_s: u64,
) -> Vec<HistoryBucket> {
    let mut by_step: BTreeMap<u64, Vec<&HistoryBucket>> = BTreeMap::new();
    for bucket in buckets {
        by_step.entry(bucket.start_s - bucket.start_s % step_s).or_default().push(bucket);
    }
    by_step.into_iter().map(|(start_s, buckets)| merged(start_s, &buckets)).collect()
}

/// Sums the request counts, and averages the metrics of machines and streams.
pub(super) fn merged(start_s: u64, buckets: &[&HistoryBucket]) -> HistoryBucket {
    if let [bucket] = buckets {
        return HistoryBucket { start_s, ..(*bucket).clone() };
    }
    let mut counts = ByVersion::new();
    for (version, recent) in buckets.iter().flat_map(|bucket| &bucket.versions).map(counted) {
        counts.entry(version).or_default().merge(&recent);
    }
    let (versions, is_cut) = busiest(counts);
    let sum =
        |of: fn(&HistoryBucket) -> u64| buckets.iter().map(|bucket| of(bucket)).fold(0, u64::saturating_add);
    HistoryBucket {
        start_s,
        seen_ms: sum(|bucket| bucket.seen_ms),
        requests: sum(|bucket| bucket.requests),
        versions,
        is_cut: is_cut || buckets.iter().any(|bucket| bucket.is_cut),
        machine: mean_machine(buckets),
        streams: mean_streams(buckets),
    }
}

/// The versions with the most requests, and whether there were others.
pub(super) fn busiest(counts: ByVersion) -> (Vec<Version>, bool) {
    let mut counts: Vec<_> = counts.into_iter().filter(|(_, recent)| recent.requests > 0).collect();
    let is_cut = counts.len() > VERSIONS_MAX;
    if is_cut {
        counts.sort_by_key(|(_, recent)| Reverse(recent.requests));
        counts.truncate(VERSIONS_MAX);
    }
    let version = |(id, recent): (VersionId, WindowCounts)| Version {
        model_id: id.model_id,
        ordinal: id.ordinal.get(),
        requests: recent.requests,
        answered: recent.answered,
        errors: recent.errors,
        turned_away: recent.turned_away,
        latency: recent.latency.pack().into(),
    };
    (counts.into_iter().map(version).collect(), is_cut)
}

/// Reads the counts of a version. Its latencies are those of [`LatencySketch::unpack`].
pub fn counted(version: &Version) -> (VersionId, WindowCounts) {
    let id = VersionId { model_id: version.model_id, ordinal: Ordinal::new(version.ordinal) };
    let recent = WindowCounts {
        requests: version.requests,
        answered: version.answered,
        errors: version.errors,
        turned_away: version.turned_away,
        latency: LatencySketch::unpack(&version.latency),
        ..WindowCounts::default()
    };
    (id, recent)
}

fn mean_machine(buckets: &[&HistoryBucket]) -> Option<Machine> {
    let machines: Vec<Machine> = buckets.iter().filter_map(|bucket| bucket.machine).collect();
    let mean = |of: fn(&Machine) -> Option<f64>| {
        let known: Vec<f64> = machines.iter().filter_map(of).collect();
        (!known.is_empty()).then(|| known.iter().sum::<f64>() / known.len() as f64)
    };
    let last = machines.last()?;
    Some(Machine {
        cpu: mean(|machine| machine.cpu),
        memory: mean(|machine| machine.memory),
        disk_free: mean(|machine| machine.disk_free),
        gpu_utilization: mean(|machine| machine.gpu_utilization),
        gpu_memory: mean(|machine| machine.gpu_memory),
        ..*last
    })
}

/// Averages over all buckets. A stream counts as zero in those in which it did not run on this node.
fn mean_streams(buckets: &[&HistoryBucket]) -> Vec<Stream> {
    let mut streams: BTreeMap<u64, Stream> = BTreeMap::new();
    let share = 1.0 / buckets.len().max(1) as f64;
    for Stream { uid, per_second, lag } in buckets.iter().flat_map(|bucket| &bucket.streams) {
        let mean = streams.entry(*uid).or_insert_with(|| Stream { uid: *uid, ..Stream::default() });
        mean.per_second += per_second * share;
        mean.lag += lag * share;
    }
    streams.into_values().collect()
}
