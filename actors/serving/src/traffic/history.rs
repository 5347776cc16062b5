//! This node's counts and metrics of the last three days, for plots. Time buckets are one minute long, and are merged
//! into ten minutes once they are old. They are aligned across nodes, and survive restarts.
//!
//! Alerts use [`super::windows`] instead, which use a monotonic clock.

pub mod merging;
pub(crate) mod store;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use starling_proto::peer::node_report::Machine;
use starling_proto::peer::piece::{Stream, Version};
use starling_proto::peer::{NodeReport, Piece as HistoryBucket, PiecesFile, PiecesRequest as BucketsRequest};

use self::merging::{busiest, downsample, merged};
use super::windows::ByVersion;

const MINUTE_S: u64 = 60;
const TEN_MINUTES_S: u64 = 600;
/// Plots that go back further are made of time buckets of ten minutes.
const MINUTES_KEPT_S: u64 = 3 * 3_600;
const TENS_KEPT_S: u64 = 72 * 3_600;
const POINTS_MIN: u64 = 2;
const POINTS_MAX: u64 = 720;

#[derive(Debug, Default)]
pub(crate) struct TrafficHistory {
    /// Keyed by start time.
    minutes: BTreeMap<u64, HistoryBucket>,
    /// Ten-minute buckets, keyed by start time.
    tens: BTreeMap<u64, HistoryBucket>,
    open: OpenMinute,
}

/// The present minute.
#[derive(Debug, Clone, Default)]
struct OpenMinute {
    start_s: u64,
    /// How much of the minute has been observed.
    observed_time: Duration,
    /// The requests received in that time.
    received_requests: ByVersion,
    machine: Option<Machine>,
    streams: Vec<Stream>,
}

/// The steps of a plot. Each begins at a multiple of its length, so a later plot has the same values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlotSteps {
    pub start_s: u64,
    pub step_s: u64,
    pub count: usize,
}

/// The parts of a streaming job's progress report that are plotted.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StreamProgress {
    per_second: u64,
    lag: u64,
}

impl OpenMinute {
    /// `None` if none of the minute has been observed.
    fn into_bucket(self) -> Option<HistoryBucket> {
        let Self { start_s, observed_time, received_requests, machine, streams } = self;
        let requests = received_requests.values().map(|recent| recent.requests).sum();
        let (versions, is_cut) = busiest(received_requests);
        let seen_ms = starling_timing::as_millis(observed_time);
        let bucket = HistoryBucket { start_s, seen_ms, requests, versions, is_cut, machine, streams };
        (!observed_time.is_zero()).then_some(bucket)
    }
}

impl PlotSteps {
    /// The steps up to the unfinished one, for a plot that goes back `span_s` and has about `points` values.
    pub fn until(now_s: u64, span_s: u64, points: u64) -> Self {
        let span_s = span_s.clamp(MINUTE_S, TENS_KEPT_S);
        let bucket_s = if span_s <= MINUTES_KEPT_S { MINUTE_S } else { TEN_MINUTES_S };
        let step_s = bucket_s * span_s.div_ceil(bucket_s * points.clamp(POINTS_MIN, POINTS_MAX));
        let count = span_s.div_ceil(step_s);
        let end_s = round_down(now_s, step_s) + step_s;
        Self { start_s: end_s.saturating_sub(count * step_s), step_s, count: count as usize }
    }

    /// Index of the step in which a time bucket began.
    pub fn index_of(&self, start_s: u64) -> Option<usize> {
        let index = start_s.checked_sub(self.start_s)? / self.step_s;
        usize::try_from(index).ok().filter(|index| *index < self.count)
    }

    /// The end of the last step.
    pub fn end_s(&self) -> u64 {
        self.start_s + self.step_s * self.count as u64
    }
}

impl TrafficHistory {
    /// Adds the requests of the time that has just passed.
    fn add(&mut self, now_s: u64, passed: Duration, new_counts: &ByVersion) {
        let start_s = round_down(now_s, MINUTE_S);
        if start_s != self.open.start_s {
            self.close();
            self.tidy(now_s);
            self.open.start_s = start_s;
        }
        self.open.observed_time += passed;
        for (version, counts) in new_counts {
            self.open.received_requests.entry(*version).or_default().merge(counts);
        }
    }

    /// Records the state of the machine and of streams. Only the last state within each minute is kept.
    fn record(&mut self, report: &NodeReport) {
        self.open.machine = report.machine;
        let progress = report.work.iter().flat_map(|work| &work.progress);
        let streams = progress.filter_map(|progress| {
            let StreamProgress { per_second, lag } = serde_json::from_str(&progress.stream).ok()?;
            Some(Stream { uid: progress.uid, per_second: per_second as f64, lag: lag as f64 })
        });
        self.open.streams = streams.collect();
    }

    /// Moves the current minute's data so far to the closed buckets. The rest of that minute is added later.
    fn close(&mut self) {
        let Some(latest) = std::mem::take(&mut self.open).into_bucket() else { return };
        let start_s = latest.start_s;
        let known = self.minutes.remove(&start_s);
        let buckets: Vec<&HistoryBucket> = known.iter().chain([&latest]).collect();
        self.minutes.insert(start_s, merged(start_s, &buckets));
    }

    /// Merges old minutes into ten-minute buckets, and drops expired ones. Buckets in the future come from a
    /// wrong clock.
    fn tidy(&mut self, now_s: u64) {
        let current_ten_s = round_down(now_s, TEN_MINUTES_S);
        self.minutes.retain(|start_s, _| *start_s <= now_s);
        self.tens.retain(|start_s, _| *start_s < current_ten_s);
        let from_s = self.tens.last_key_value().map_or(0, |(start_s, _)| start_s + TEN_MINUTES_S);
        let new_tens =
            downsample(self.minutes.range(from_s..current_ten_s).map(|(_, bucket)| bucket), TEN_MINUTES_S);
        self.tens.extend(new_tens.into_iter().map(|bucket| (bucket.start_s, bucket)));
        self.minutes.retain(|start_s, _| start_s + MINUTES_KEPT_S + 2 * MINUTE_S >= now_s);
        self.tens.retain(|start_s, _| start_s + TENS_KEPT_S + 2 * TEN_MINUTES_S >= now_s);
    }

    /// The time buckets that a node has requested, with times converted to its clock.
    fn answer(&self, now_s: u64, request: &BucketsRequest) -> Vec<HistoryBucket> {
        let is_coarse = request.step_s.is_multiple_of(TEN_MINUTES_S);
        let bucket_s = if is_coarse { TEN_MINUTES_S } else { MINUTE_S };
        let tens = is_coarse.then_some(&self.tens).into_iter().flat_map(BTreeMap::values);
        let minutes_from_s = tens.clone().next_back().map_or(0, |last| last.start_s + TEN_MINUTES_S);
        let open = self.open.clone().into_bucket();
        let buckets = tens.chain(self.minutes.range(minutes_from_s..).map(|(_, bucket)| bucket)).chain(&open);
        let ahead_s = clock_offset_s(now_s, request.now_s, bucket_s);
        let from_s = request.from_s.saturating_add_signed(ahead_s);
        let until_s = request.until_s.saturating_add_signed(ahead_s).max(from_s);
        let by_their_clock = |bucket: HistoryBucket| {
            let start_s = bucket.start_s.saturating_add_signed(ahead_s.saturating_neg());
            HistoryBucket { start_s, ..bucket }
        };
        let wanted = buckets.filter(|bucket| (from_s..until_s).contains(&bucket.start_s));
        let wanted = wanted.filter_map(|bucket| requested_part(bucket, request));
        let wanted: Vec<HistoryBucket> = wanted.map(by_their_clock).collect();
        downsample(wanted.iter(), request.step_s.max(bucket_s))
    }

    fn to_file(&self) -> PiecesFile {
        let all = |buckets: &BTreeMap<u64, HistoryBucket>| buckets.values().cloned().collect();
        PiecesFile { minutes: all(&self.minutes), tens: all(&self.tens) }
    }

    fn from_file(file: PiecesFile) -> Self {
        let all = |buckets: Vec<HistoryBucket>, bucket_s: u64| {
            let buckets = buckets.into_iter().map(|bucket| (round_down(bucket.start_s, bucket_s), bucket));
            buckets.collect::<BTreeMap<u64, HistoryBucket>>()
        };
        let PiecesFile { minutes, tens } = file;
        Self { minutes: all(minutes, MINUTE_S), tens: all(tens, TEN_MINUTES_S), open: OpenMinute::default() }
    }
}

fn round_down(at_s: u64, length_s: u64) -> u64 {
    at_s - at_s % length_s
}

/// Seconds by which this node's clock is ahead of another node's, rounded to the nearest multiple of `bucket_s`.
fn clock_offset_s(ours_s: u64, theirs_s: u64, bucket_s: u64) -> i64 {
    let ours = i64::try_from(ours_s);
    let theirs = i64::try_from(theirs_s);
    let (Ok(ours), Ok(theirs), Ok(bucket)) = (ours, theirs, i64::try_from(bucket_s)) else { return 0 };
    (ours - theirs + bucket / 2).div_euclid(bucket) * bucket
}

/// The requested part of a time bucket: the rates of several models and all streaming jobs, all counts of one model,
/// one streaming job, or else the machine's metrics. An id of 0 is unset.
/// `None` if the one model was not among the busiest, and so was not recorded.
fn requested_part(bucket: &HistoryBucket, request: &BucketsRequest) -> Option<HistoryBucket> {
    let HistoryBucket { start_s, seen_ms, requests, is_cut, .. } = *bucket;
    let known = HistoryBucket { start_s, seen_ms, requests, is_cut, ..HistoryBucket::default() };
    if request.rates {
        let wanted = bucket.versions.iter().filter(|version| request.model_ids.contains(&version.model_id));
        let only_requests = |&Version { model_id, ordinal, requests, .. }: &Version| Version {
            model_id,
            ordinal,
            requests,
            ..Version::default()
        };
        let versions = wanted.map(only_requests).collect();
        let streams = bucket.streams.clone();
        return Some(HistoryBucket { versions, streams, ..known });
    }
    if request.model_id > 0 {
        let model_versions = bucket.versions.iter().filter(|version| version.model_id == request.model_id);
        let versions: Vec<_> = model_versions.cloned().collect();
        return (!is_cut || !versions.is_empty()).then_some(HistoryBucket { versions, ..known });
    }
    if request.job_uid > 0 {
        let streams = bucket.streams.iter().filter(|stream| stream.uid == request.job_uid).copied().collect();
        return Some(HistoryBucket { streams, ..known });
    }
    Some(HistoryBucket { machine: bucket.machine, ..known })
}

#[cfg(test)]
mod tests;
