//! Tests histories that skip events, fill them in from others, and merge their files.

use std::fs;
use std::time::Duration;

use proptest::prelude::*;
use starling_domain::{EventClass, LogIndex, WallTime};
use starling_raft::log::history::{
    Gaps, History, HistoryError, HistoryGap, HistoryOptions, HistoryPage, SegmentLimits,
};
use tempfile::TempDir;

use crate::history::{all, file_names, open, record_of, records, with_segments};

const END: LogIndex = LogIndex::new(u64::MAX);

fn audit(indexes: std::ops::Range<u64>, is_lost: bool) -> Gaps {
    Gaps::from_iter([HistoryGap { class: EventClass::Audit, indexes, is_lost }])
}

fn merge_all(history: &mut History) {
    while let Some(merge) = history.next_merge() {
        history.adopt(merge.write().unwrap()).unwrap();
    }
}

/// A reader's result for each index up to `last`: the events, the lost indexes, and those that it must wait for.
type Learned = [Vec<u64>; 3];

fn read_forwards(history: &History, last: u64, limit: usize) -> Learned {
    let view = history.view_of(EventClass::Audit);
    let mut from = 1;
    let mut learned = Learned::default();
    loop {
        match view.read(LogIndex::new(from)..LogIndex::new(last + 1), limit) {
            Ok(HistoryPage { records, lost }) => {
                learned[0].extend(records.iter().map(|record| record.log_index.get()));
                learned[1].extend(lost.iter().flat_map(|gap| gap.indexes.clone()));
                let Some(last) = records.last() else { return learned };
                from = last.log_index.get() + 1;
            }
            Err(HistoryError::Incomplete(gap)) => {
                learned[1].extend(
                    history
                        .gaps()
                        .for_class(EventClass::Audit)
                        .within(&(from..gap.indexes.start))
                        .iter()
                        .flat_map(|lost| lost.indexes.clone()),
                );
                learned[2].extend(gap.indexes.clone());
                from = gap.indexes.end;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

fn read_backwards(history: &History, last: u64, limit: usize) -> Learned {
    let view = history.class_view(EventClass::Audit);
    let mut learned = Learned::default();
    let mut next = Some(LogIndex::new(last + 1));
    while let Some(before) = next {
        match view.read_back(LogIndex::new(1)..before, limit, |_| true) {
            Ok(older) => {
                learned[0].extend(older.records.iter().map(|record| record.log_index.get()));
                learned[1].extend(older.lost.iter().flat_map(|gap| gap.indexes.clone()));
                next = older.before;
            }
            Err(HistoryError::Incomplete(gap)) => {
                learned[2].extend(gap.indexes.clone());
                next = Some(LogIndex::new(gap.indexes.start));
            }
            Err(error) => panic!("{error}"),
        }
    }
    learned.iter_mut().for_each(|indexes| indexes.sort_unstable());
    learned
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Every entry has one event. The peer has all of them, and seals at other indexes.
    #[test]
    fn every_event_is_read_once_or_named_whatever_is_skipped_fetched_lost_or_merged(
        steps in proptest::collection::vec((0..10_u8, 1..9_u64), 1..24)
    ) {
        let folder = TempDir::new().unwrap();
        let peer_folder = TempDir::new().unwrap();
        let mut history = open(&folder);
        let mut peer = open(&peer_folder);
        let mut last = 0;
        for (what, count) in steps {
            let new = records(last + 1..=last + count);
            let newest_gap = history.gaps().for_class(EventClass::Audit).open().iter().next_back().cloned();
            match (what, newest_gap) {
                (0..=4, _) => {
                    for (number, record) in new.chunks(1).enumerate() {
                        peer.append(record).unwrap();
                        if number % 3 == 1 {
                            peer.seal().unwrap();
                        }
                        if what < 3 {
                            history.append(record).unwrap();
                        }
                        if what < 2 {
                            history.seal().unwrap();
                        }
                    }
                    if what >= 3 {
                        history.skip(&(last + 1..last + count + 1)).unwrap();
                    }
                    last += count;
                }
                (5 | 6, Some(gap)) => {
                    let listing = peer.list(gap.class, gap.indexes, LogIndex::new(last), 2).unwrap();
                    for info in history.missing(&listing.segments) {
                        history.import_segment(&info, &peer.segment_path(&info.name).unwrap()).unwrap();
                    }
                    history.close_gaps(&audit(listing.indexes, false)).unwrap();
                }
                (7, Some(gap)) => history.add_gaps(&audit(gap.indexes, true)).unwrap(),
                (8, _) => {
                    drop(history);
                    history = open(&folder);
                }
                _ => merge_all(&mut history),
            }
            let [events, lost, awaited] = read_forwards(&history, last, count as usize);
            prop_assert!(events.is_sorted_by(|one, next| one < next), "{events:?}");
            for index in 1..=last {
                prop_assert!([&events, &lost, &awaited].iter().any(|all| all.contains(&index)), "{index} is dropped");
            }
            prop_assert_eq!(read_backwards(&history, last, count as usize), [events, lost, awaited]);
        }
    }
}

#[test]
fn small_segments_are_merged_but_never_across_a_gap() {
    let folder = TempDir::new().unwrap();
    let mut history = with_segments(&folder, &Vec::from_iter(1..=20), 20);
    history.skip(&(21..31)).unwrap();
    for index in 31..=50 {
        history.append(&records([index])).unwrap();
        history.seal().unwrap();
    }
    let view = history.view();
    merge_all(&mut history);
    let ranges = history.segments().into_iter().map(|info| (info.first_index.get(), info.last_index.get()));
    assert_eq!(Vec::from_iter(ranges), [(1, 20), (31, 50)]);
    assert_eq!(history.read(LogIndex::new(31), 99).unwrap(), records(31..=50));
    // An older view fails, and skips nothing.
    let stale = view.read(LogIndex::new(31)..END, 99).unwrap_err();
    assert!(matches!(stale, HistoryError::Io(error) if error.kind() == std::io::ErrorKind::NotFound));
}

#[test]
fn a_crash_at_any_stage_of_a_merge_loses_nothing_and_leaves_nothing_behind() {
    let folder = TempDir::new().unwrap();
    let history = with_segments(&folder, &Vec::from_iter(1..=20), 22);
    let before = file_names(&folder);
    let old = Vec::from_iter(
        before.iter().map(|name| (folder.path().join(name), fs::read(folder.path().join(name)).unwrap())),
    );
    history.next_merge().unwrap().write().unwrap();
    drop(history);
    let mut history = open(&folder);
    assert_eq!((file_names(&folder), all(&history)), (before, records(1..=22)));

    merge_all(&mut history);
    drop(history);
    // The merged file has replaced the first one, and some of the others are not deleted yet.
    for deleted in 1..20 {
        old[deleted..20].iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
        assert_eq!(all(&open(&folder)), records(1..=22));
        assert_eq!(
            file_names(&folder),
            ["audit-v1-00000000000000000001.seg", "audit-v1-00000000000000000021.open"]
        );
    }
}

#[test]
fn a_pinned_history_keeps_its_files_and_an_expired_gap_is_forgotten() {
    let folder = TempDir::new().unwrap();
    let telemetry = SegmentLimits { max_bytes: None, max_age: Some(Duration::from_secs(60)) };
    let mut history =
        History::open(folder.path(), HistoryOptions { telemetry, ..HistoryOptions::default() }).unwrap();
    history.skip(&(1..5)).unwrap();
    for index in 5..25 {
        history
            .append(&[record_of(index, 1, EventClass::Telemetry), record_of(index, 2, EventClass::Audit)])
            .unwrap();
        history.seal().unwrap();
    }
    let later = WallTime::from_unix_micros(1_000_000_000);
    let segments = history.segments();
    let merged = history.next_merge().unwrap().write().unwrap();
    let pin = history.pin();
    assert!(history.adopt(merged).is_err() && history.next_merge().is_none());
    assert_eq!((history.expire(later).unwrap().len(), history.segments()), (0, segments));
    drop(pin);
    assert_eq!(history.expire(later).unwrap().len(), 19);
    assert_eq!(history.gaps(), audit(1..5, false));
}

#[test]
fn a_restore_drops_the_events_after_its_state() {
    for last in 0..=10 {
        let folder = TempDir::new().unwrap();
        let mut history = with_segments(&folder, &[4, 7], 9);
        history.truncate_after(LogIndex::new(last)).unwrap();
        assert_eq!(all(&history), records(1..=last.min(9)));
        drop(history);
        assert_eq!(all(&open(&folder)), records(1..=last.min(9)));
    }
}
