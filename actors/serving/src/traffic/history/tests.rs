use starling_domain::Ordinal;
use starling_proto::peer::node_report::Work;
use starling_proto::peer::node_report::work::Progress;

use super::merging::{VERSIONS_MAX, counted};
use super::*;
use crate::routing::routing_table::VersionId;
use crate::traffic::windows::WindowCounts;

/// A multiple of ten minutes.
const STARTED_S: u64 = 1_800_000_000;
const HOUR_S: u64 = 3_600;
const MARK: Duration = Duration::from_secs(2);

fn requests(model_id: u64, requests: u64) -> (VersionId, WindowCounts) {
    let mut recent = WindowCounts { requests, answered: requests, ..WindowCounts::default() };
    (0..requests).for_each(|_| recent.latency.record(Duration::from_millis(8)));
    (VersionId { model_id, ordinal: Ordinal::new(1) }, recent)
}

/// Three requests every two seconds.
fn after(seconds: u64) -> TrafficHistory {
    let mut history = TrafficHistory::default();
    let came = ByVersion::from([requests(7, 3)]);
    for now_s in (STARTED_S..STARTED_S + seconds).step_by(2) {
        history.add(now_s, MARK, &came);
    }
    history
}

fn query(history: &TrafficHistory, now_s: u64, span_s: u64, step_s: u64) -> Vec<(u64, u64, u64)> {
    let request = BucketsRequest {
        now_s,
        from_s: now_s.saturating_sub(span_s),
        until_s: now_s,
        step_s,
        model_id: 7,
        ..BucketsRequest::default()
    };
    let buckets = history.answer(now_s, &request);
    let in_short = |bucket: &HistoryBucket| {
        let requests = bucket.versions.iter().map(|version| version.requests).sum::<u64>();
        (bucket.start_s - STARTED_S, bucket.seen_ms, requests)
    };
    buckets.iter().map(in_short).collect()
}

#[test]
fn steps_begin_at_multiples_of_their_length_and_the_newest_is_unfinished() {
    for (now_s, span_s, points, start_s, step_s, count) in [
        (STARTED_S + 60, HOUR_S, 120, STARTED_S + 120 - HOUR_S, 60, 60),
        (STARTED_S + 59, HOUR_S, 120, STARTED_S + 60 - HOUR_S, 60, 60),
        (STARTED_S + 119, HOUR_S, 30, STARTED_S + 120 - HOUR_S, 120, 30),
        (STARTED_S + 5, 3 * HOUR_S, 100, STARTED_S - 89 * 120, 120, 90),
        (STARTED_S + 5, 6 * HOUR_S, 120, STARTED_S + 600 - 6 * HOUR_S, 600, 36),
        (STARTED_S + 5, 1_000 * HOUR_S, 432, STARTED_S + 600 - 72 * HOUR_S, 600, 432),
        (STARTED_S + 5, 0, 0, STARTED_S, 60, 1),
        (0, HOUR_S, 120, 0, 60, 60),
    ] {
        let steps = PlotSteps::until(now_s, span_s, points);
        assert_eq!(steps, PlotSteps { start_s, step_s, count }, "{span_s} s in {points} points");
        assert_eq!(steps.index_of(start_s + step_s - 1), Some(0));
        assert_eq!(steps.index_of(steps.end_s()), None);
    }
}

#[test]
fn minutes_are_merged_into_steps_and_ten_minute_buckets() {
    let history = after(4 * HOUR_S + 10);
    let now_s = STARTED_S + 4 * HOUR_S;
    assert_eq!(query(&history, now_s, 120, 60), [(14_280, 60_000, 90), (14_340, 60_000, 90)]);
    assert_eq!(query(&history, now_s, 240, 120), [(14_160, 120_000, 180), (14_280, 120_000, 180)]);
    assert_eq!(
        query(&history, now_s, HOUR_S, 1_800),
        [(10_800, 1_800_000, 2_700), (12_600, 1_800_000, 2_700)]
    );
    assert_eq!(query(&history, now_s, 72 * HOUR_S, 600).len(), 24);
    assert_eq!(history.minutes.len(), 182);
    assert_eq!(after(74 * HOUR_S).tens.len(), 433);
}

#[test]
fn the_unfinished_step_has_the_time_that_was_seen() {
    let history = after(HOUR_S + 100);
    assert_eq!(
        query(&history, STARTED_S + HOUR_S + 120, 120, 60),
        [(3_600, 60_000, 90), (3_660, 40_000, 60)]
    );
    assert_eq!(
        query(&history, STARTED_S + HOUR_S + 600, 1_200, 600),
        [(3_000, 600_000, 900), (3_600, 100_000, 150)]
    );
}

#[test]
fn a_clock_that_is_an_hour_off_moves_nothing() {
    for (ours, theirs, bucket, ahead_s) in [
        (STARTED_S, STARTED_S, 60, 0),
        (STARTED_S + 29, STARTED_S, 60, 0),
        (STARTED_S, STARTED_S + 29, 60, 0),
        (STARTED_S + HOUR_S + 2, STARTED_S, 60, 3_600),
        (STARTED_S, STARTED_S + HOUR_S + 2, 600, -3_600),
        (STARTED_S, u64::MAX, 60, 0),
    ] {
        assert_eq!(clock_offset_s(ours, theirs, bucket), ahead_s, "{ours} and {theirs}");
    }
    let history = after(HOUR_S + 10);
    let theirs_s = STARTED_S + 10 * HOUR_S;
    let request = BucketsRequest {
        now_s: theirs_s,
        from_s: theirs_s - 60,
        until_s: theirs_s,
        step_s: 60,
        ..BucketsRequest::default()
    };
    let buckets = history.answer(STARTED_S + HOUR_S, &request);
    assert_eq!(buckets.iter().map(|bucket| bucket.start_s).collect::<Vec<_>>(), [theirs_s - 60]);
}

#[test]
fn what_a_clock_that_was_ahead_has_counted_is_forgotten() {
    let mut history = after(2 * HOUR_S);
    history.add(STARTED_S + HOUR_S, MARK, &ByVersion::new());
    assert!(history.minutes.keys().all(|start_s| *start_s <= STARTED_S + HOUR_S));
    assert!(history.tens.keys().all(|start_s| *start_s < STARTED_S + HOUR_S));
}

#[test]
fn the_busiest_versions_are_kept_and_the_others_have_no_data() {
    let mut history = TrafficHistory::default();
    let busy = VERSIONS_MAX as u64;
    let came: ByVersion = (1..=busy + 1).map(|model_id| requests(model_id, model_id)).collect();
    history.add(STARTED_S, MARK, &came);
    history.close();
    let query = |model_id| {
        let request = BucketsRequest {
            now_s: STARTED_S,
            until_s: STARTED_S + 60,
            step_s: 60,
            model_id,
            ..Default::default()
        };
        let buckets = history.answer(STARTED_S, &request);
        buckets.first().map(|bucket| bucket.versions.iter().map(|version| version.requests).sum::<u64>())
    };
    assert_eq!([1, 2, busy + 1].map(query), [None, Some(2), Some(busy + 1)]);
}

#[test]
fn rates_are_those_of_the_wanted_models_and_come_without_latencies() {
    let mut history = TrafficHistory::default();
    history.add(STARTED_S, MARK, &ByVersion::from([requests(7, 3), requests(8, 5), requests(9, 1)]));
    history.close();
    let request = BucketsRequest {
        now_s: STARTED_S,
        until_s: STARTED_S + 60,
        step_s: 60,
        rates: true,
        model_ids: vec![9, 7],
        ..BucketsRequest::default()
    };
    let buckets = history.answer(STARTED_S, &request);
    let versions = buckets[0].versions.iter();
    let versions: Vec<_> =
        versions.map(|version| (version.model_id, version.requests, version.latency.len())).collect();
    assert_eq!((versions, buckets[0].requests), (vec![(7, 3, 0), (9, 1, 0)], 9));
}

#[test]
fn machines_are_averaged_and_a_stream_counts_for_the_time_that_it_was_here() {
    let mut history = TrafficHistory::default();
    let progress = |stream: &str| Progress { uid: 9, stream: stream.to_owned(), ..Progress::default() };
    for (minute, cpu, stream) in
        [(0, Some(0.2), r#"{"perSecond": 100, "lag": 40, "messages": 1}"#), (1, Some(0.4), ""), (2, None, "")]
    {
        let machine = Some(Machine { cpu, ..Machine::default() });
        let work = Some(Work { progress: vec![progress(stream)], ..Work::default() });
        history.add(STARTED_S + minute * 60, MARK, &ByVersion::new());
        history.record(&NodeReport { machine, work, ..NodeReport::default() });
    }
    history.close();
    let buckets = downsample(history.minutes.values(), 120);
    let cpus: Vec<_> = buckets.iter().map(|bucket| bucket.machine.and_then(|machine| machine.cpu)).collect();
    assert!((cpus[0].unwrap() - 0.3).abs() < 1e-9 && cpus[1].is_none(), "{cpus:?}");
    assert_eq!(buckets[0].streams, [Stream { uid: 9, per_second: 50.0, lag: 20.0 }]);
    assert!(buckets[1].streams.is_empty());
}

#[test]
fn quantiles_of_merged_buckets_are_those_of_all_responses() {
    let bucket = |millis: &[u64]| {
        let mut recent = WindowCounts { requests: millis.len() as u64, ..WindowCounts::default() };
        millis.iter().for_each(|millis| recent.latency.record(Duration::from_millis(*millis)));
        let version = VersionId { model_id: 7, ordinal: Ordinal::new(1) };
        HistoryBucket {
            versions: busiest(ByVersion::from([(version, recent)])).0,
            ..HistoryBucket::default()
        }
    };
    for (left, right, p50, p99) in
        [(vec![10; 99], vec![500; 2], 10.0, 500.0), (vec![10; 10], vec![20; 90], 20.0, 20.0)]
    {
        let merged = merged(0, &[&bucket(&left), &bucket(&right)]);
        let latency = counted(&merged.versions[0]).1.latency;
        for (quantile, millis) in [(0.5, p50), (0.99, p99)] {
            let found = latency.quantile_micros(quantile).unwrap() / 1e3;
            assert!((found / millis - 1.0_f64).abs() < 0.06, "{found} instead of {millis}");
        }
    }
}
