use starling_domain::Ordinal;
use starling_proto::peer::node_report::Work;
use starling_proto::peer::node_report::work::Progress;

use super::merging::{VERSIONS_MAX, counted};
use super::*;
use crate::routing::routing_table::VersionId;
use crate::traffic::windows::WindowCounts;

/// A multiple of ten minutes.
const BEGAN_S: u64 = 1_800_000_000;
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
    for now_s in (BEGAN_S..BEGAN_S + seconds).step_by(2) {
        history.add(now_s, MARK, &came);
    }
    history
}

fn ask(history: &TrafficHistory, now_s: u64, span_s: u64, step_s: u64) -> Vec<(u64, u64, u64)> {
    let request = PiecesRequest {
        now_s,
        from_s: now_s.saturating_sub(span_s),
        until_s: now_s,
        step_s,
        model_id: 7,
        ..PiecesRequest::default()
    };
    let pieces = history.answer(now_s, &request);
    let in_short = |piece: &Piece| {
        let requests = piece.versions.iter().map(|version| version.requests).sum::<u64>();
        (piece.start_s - BEGAN_S, piece.seen_ms, requests)
    };
    pieces.iter().map(in_short).collect()
}

#[test]
fn steps_begin_at_multiples_of_their_length_and_the_newest_is_over() {
    for (now_s, span_s, points, start_s, step_s, count) in [
        (BEGAN_S + 65, HOUR_S, 120, BEGAN_S + 60 - HOUR_S, 60, 60),
        (BEGAN_S + 64, HOUR_S, 120, BEGAN_S - HOUR_S, 60, 60),
        (BEGAN_S + 119, HOUR_S, 30, BEGAN_S - HOUR_S, 120, 30),
        (BEGAN_S + 5, 3 * HOUR_S, 100, BEGAN_S - 90 * 120, 120, 90),
        (BEGAN_S + 5, 6 * HOUR_S, 120, BEGAN_S - 6 * HOUR_S, 600, 36),
        (BEGAN_S + 5, 1_000 * HOUR_S, 432, BEGAN_S - 72 * HOUR_S, 600, 432),
        (BEGAN_S + 5, 0, 0, BEGAN_S - 60, 60, 1),
        (0, HOUR_S, 120, 0, 60, 60),
    ] {
        let steps = PlotSteps::until(now_s, span_s, points);
        assert_eq!(steps, PlotSteps { start_s, step_s, count }, "{span_s} s in {points} points");
        assert_eq!(steps.place(start_s + step_s - 1), Some(0));
        assert_eq!(steps.place(steps.end_s()), None);
    }
}

#[test]
fn minutes_become_steps_and_pieces_of_ten_minutes() {
    let history = after(4 * HOUR_S + 10);
    let now_s = BEGAN_S + 4 * HOUR_S;
    assert_eq!(ask(&history, now_s, 120, 60), [(14_280, 60_000, 90), (14_340, 60_000, 90)]);
    assert_eq!(ask(&history, now_s, 240, 120), [(14_160, 120_000, 180), (14_280, 120_000, 180)]);
    assert_eq!(ask(&history, now_s, HOUR_S, 1_800), [(10_800, 1_800_000, 2_700), (12_600, 1_800_000, 2_700)]);
    assert_eq!(ask(&history, now_s, 72 * HOUR_S, 600).len(), 24);
    assert_eq!(history.minutes.len(), 182);
    assert_eq!(after(74 * HOUR_S).tens.len(), 433);
}

#[test]
fn a_clock_that_is_an_hour_off_moves_nothing() {
    for (ours, theirs, piece, ahead_s) in [
        (BEGAN_S, BEGAN_S, 60, 0),
        (BEGAN_S + 29, BEGAN_S, 60, 0),
        (BEGAN_S, BEGAN_S + 29, 60, 0),
        (BEGAN_S + HOUR_S + 2, BEGAN_S, 60, 3_600),
        (BEGAN_S, BEGAN_S + HOUR_S + 2, 600, -3_600),
        (BEGAN_S, u64::MAX, 60, 0),
    ] {
        assert_eq!(ahead(ours, theirs, piece), ahead_s, "{ours} and {theirs}");
    }
    let history = after(HOUR_S + 10);
    let theirs_s = BEGAN_S + 10 * HOUR_S;
    let request = PiecesRequest {
        now_s: theirs_s,
        from_s: theirs_s - 60,
        until_s: theirs_s,
        step_s: 60,
        ..PiecesRequest::default()
    };
    let pieces = history.answer(BEGAN_S + HOUR_S, &request);
    assert_eq!(pieces.iter().map(|piece| piece.start_s).collect::<Vec<_>>(), [theirs_s - 60]);
}

#[test]
fn what_a_clock_that_was_ahead_has_counted_is_forgotten() {
    let mut history = after(2 * HOUR_S);
    history.add(BEGAN_S + HOUR_S, MARK, &ByVersion::new());
    assert!(history.minutes.keys().all(|start_s| *start_s <= BEGAN_S + HOUR_S));
    assert!(history.tens.keys().all(|start_s| *start_s < BEGAN_S + HOUR_S));
}

#[test]
fn the_busiest_versions_are_kept_and_of_the_others_nothing_is_said() {
    let mut history = TrafficHistory::default();
    let busy = VERSIONS_MAX as u64;
    let came: ByVersion = (1..=busy + 1).map(|model_id| requests(model_id, model_id)).collect();
    history.add(BEGAN_S, MARK, &came);
    history.close();
    let ask = |model_id| {
        let request = PiecesRequest {
            now_s: BEGAN_S,
            until_s: BEGAN_S + 60,
            step_s: 60,
            model_id,
            ..Default::default()
        };
        let pieces = history.answer(BEGAN_S, &request);
        pieces.first().map(|piece| piece.versions.iter().map(|version| version.requests).sum::<u64>())
    };
    assert_eq!([1, 2, busy + 1].map(ask), [None, Some(2), Some(busy + 1)]);
}

#[test]
fn rates_are_those_of_the_wanted_models_and_come_without_latencies() {
    let mut history = TrafficHistory::default();
    history.add(BEGAN_S, MARK, &ByVersion::from([requests(7, 3), requests(8, 5), requests(9, 1)]));
    history.close();
    let request = PiecesRequest {
        now_s: BEGAN_S,
        until_s: BEGAN_S + 60,
        step_s: 60,
        rates: true,
        model_ids: vec![9, 7],
        ..PiecesRequest::default()
    };
    let pieces = history.answer(BEGAN_S, &request);
    let versions = pieces[0].versions.iter();
    let versions: Vec<_> =
        versions.map(|version| (version.model_id, version.requests, version.latency.len())).collect();
    assert_eq!((versions, pieces[0].requests), (vec![(7, 3, 0), (9, 1, 0)], 9));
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
        history.add(BEGAN_S + minute * 60, MARK, &ByVersion::new());
        history.record(&NodeReport { machine, work, ..NodeReport::default() });
    }
    history.close();
    let pieces = thinned(history.minutes.values(), 120);
    let cpus: Vec<_> = pieces.iter().map(|piece| piece.machine.and_then(|machine| machine.cpu)).collect();
    assert!((cpus[0].unwrap() - 0.3).abs() < 1e-9 && cpus[1].is_none(), "{cpus:?}");
    assert_eq!(pieces[0].streams, [Stream { uid: 9, per_second: 50.0, lag: 20.0 }]);
    assert!(pieces[1].streams.is_empty());
}

#[test]
fn quantiles_of_merged_pieces_are_those_of_all_answers() {
    let piece = |millis: &[u64]| {
        let mut recent = WindowCounts { requests: millis.len() as u64, ..WindowCounts::default() };
        millis.iter().for_each(|millis| recent.latency.record(Duration::from_millis(*millis)));
        let version = VersionId { model_id: 7, ordinal: Ordinal::new(1) };
        Piece { versions: busiest(ByVersion::from([(version, recent)])).0, ..Piece::default() }
    };
    for (left, right, p50, p99) in
        [(vec![10; 99], vec![500; 2], 10.0, 500.0), (vec![10; 10], vec![20; 90], 20.0, 20.0)]
    {
        let merged = merged(0, &[&piece(&left), &piece(&right)]);
        let latency = counted(&merged.versions[0]).1.latency;
        for (quantile, millis) in [(0.5, p50), (0.99, p99)] {
            let found = latency.quantile_micros(quantile).unwrap() / 1e3;
            assert!((found / millis - 1.0_f64).abs() < 0.06, "{found} instead of {millis}");
        }
    }
}
