//! Tests that released file formats stay readable, and are still written with the same bytes.

use std::fs;
use std::path::{Path, PathBuf};

use starling_domain::codec::{decode_event, decode_state};
use starling_domain::{EntryContext, Event, LogIndex, LogTime, Principal, State, WallTime};
use starling_raft::log::history::{History, HistoryOptions, HistoryRecord, SegmentInfo};
use starling_raft::log::snapshot_file::{read_snapshot, write_snapshot};
use tempfile::TempDir;

use crate::log::request_id;

/// Events of the golden segment, in their order. The files are those of `domain`.
const EVENTS: [&str; 17] = [
    "8101", "8102", "8103", "8201", "8202", "8203", "8204", "8205", "8206", "8301", "8302", "8303", "8304",
    "8305", "8306", "8307", "8401",
];

fn golden(folder: &str, name: &str) -> Vec<u8> {
    let path: PathBuf = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder).join(format!("{name}.hex"));
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{name}: {error}"));
    hex::decode(text.split_whitespace().collect::<String>()).unwrap()
}

fn event(number: &str) -> Event {
    decode_event(&golden("../libs/domain/tests/golden", &format!("event-{number}-v1"))).unwrap()
}

#[test]
fn history_segments_are_read_and_written_as_ever() {
    let context = EntryContext {
        log_index: LogIndex::new(77),
        log_time: LogTime::from_micros(123_456),
        wall_time: WallTime::from_unix_micros(1_700_000_000_000_000),
        principal: Principal::named("alice"),
        request_id: request_id(0x9abc),
    };
    let records: Vec<_> = EVENTS.iter().map(|number| HistoryRecord::new(&context, event(number))).collect();
    let folder = TempDir::new().unwrap();
    let mut history = History::open(folder.path().join("new"), HistoryOptions::default()).unwrap();
    history.append(&records).unwrap();
    history.seal().unwrap();
    let info = history.segments().remove(0);
    let newest = fs::read(history.segment_path(&info.name).unwrap()).unwrap();
    let bytes = golden("tests/golden", "history-segment-v1");
    assert_eq!(hex::encode(newest), hex::encode(&bytes));

    fs::create_dir(folder.path().join("old")).unwrap();
    fs::write(folder.path().join("old").join(&info.name), bytes).unwrap();
    let old = History::open(folder.path().join("old"), HistoryOptions::default()).unwrap();
    assert_eq!(old.segments(), [info]);
    assert_eq!(old.read(LogIndex::new(0), 99).unwrap(), records);
}

#[test]
fn snapshot_files_are_read_and_written_as_ever() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("snapshot");
    let state: State = decode_state(&golden("../libs/domain/tests/golden", "state-0601-v1")).unwrap();
    let segments = [SegmentInfo {
        name: "audit-v1-00000000000000000001.seg".to_owned(),
        first_index: LogIndex::new(1),
        last_index: LogIndex::new(20),
        size_bytes: 4_096,
        sha256: [7; 32],
    }];
    write_snapshot(&path, b"meta", &state, &segments).unwrap();
    let newest = fs::read(&path).unwrap();
    let bytes = golden("tests/golden", "snapshot-v1");
    assert_eq!(hex::encode(newest), hex::encode(&bytes));
    fs::write(&path, bytes).unwrap();
    let contents = read_snapshot(&path).unwrap();
    assert_eq!((contents.meta_bytes, contents.state), (b"meta".to_vec(), state));
    assert_eq!(contents.segments, segments);
}
