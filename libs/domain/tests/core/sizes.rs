//! From feature level 16 on, the size of a version's process is recorded, and from 17 on its size in the node.

use starling_domain::codec::{decode_state, encode_state};
use starling_domain::{Command, Event, ModelCommand, ModelEvent, Ordinal, Rejection, State};

use crate::log::{Log, join, model, raise, register};

fn set(ordinal: u64, process_bytes: u64) -> Command {
    Command::Model(ModelCommand::SetSize {
        model: model("digits"),
        ordinal: Ordinal::new(ordinal),
        process_bytes,
    })
}

fn set_both(process_bytes: u64, shared_bytes: u64) -> Command {
    let model = model("digits");
    let ordinal = Ordinal::new(1);
    Command::Model(ModelCommand::SetMemory { model, ordinal, process_bytes, shared_bytes })
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-0309-v1".to_owned(), set(1, 300)), ("command-030a-v1".to_owned(), set_both(300, 7))]
}

pub fn events() -> Vec<(String, Event)> {
    let event = ModelEvent::SizeSet { model: model("digits"), ordinal: Ordinal::new(1), process_bytes: 300 };
    let shared = ModelEvent::MemorySet { model: model("digits"), ordinal: Ordinal::new(1), shared_bytes: 7 };
    vec![
        ("event-830b-v1".to_owned(), Event::Model(event)),
        ("event-830c-v1".to_owned(), Event::Model(shared)),
    ]
}

fn log_at(level: u32) -> Log {
    let mut log = Log::founded();
    log.accept(join(1, level));
    log.accept(raise(level));
    log.accept(register("digits", "v1", 1));
    log
}

pub fn full_state() -> State {
    let mut log = log_at(16);
    log.accept(set(1, 300));
    log.state
}

#[test]
fn the_first_size_stays_with_its_version() {
    let mut log = log_at(16);
    log.accept(set(1, 300));
    assert_eq!(log.apply(set(1, 301)).0, vec![]);
    assert!(matches!(log.refuse(set(2, 300)), Rejection::UnknownVersion { .. }));
    let read = decode_state(&encode_state(&log.state)).unwrap();
    assert_eq!(read.models.get("digits").unwrap().versions[&Ordinal::new(1)].process_bytes, 300);
    assert!(matches!(log_at(15).refuse(set(1, 300)), Rejection::FeatureNotEnabled { .. }));
}

pub fn state_with_shared_size() -> State {
    let mut log = log_at(17);
    log.accept(set_both(300, 7));
    log.state
}

#[test]
fn a_shared_size_of_zero_is_a_record_too_and_the_first_one_stays() {
    let mut log = log_at(17);
    log.accept(set_both(300, 0));
    assert_eq!(log.apply(set_both(301, 9)).0, vec![]);
    let read = decode_state(&encode_state(&log.state)).unwrap();
    let version = &read.models.get("digits").unwrap().versions[&Ordinal::new(1)];
    assert_eq!((version.process_bytes, version.shared_bytes), (300, Some(0)));
    assert!(matches!(log_at(16).refuse(set_both(300, 0)), Rejection::FeatureNotEnabled { .. }));
}
