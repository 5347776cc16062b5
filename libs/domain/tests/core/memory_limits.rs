//! From feature level 10 on, versions can have a memory limit.

use starling_domain::codec::{decode_state, encode_state};
use starling_domain::models::VersionSettings;
use starling_domain::{
    ArtifactDigest, Command, Event, FeatureLevel, ModelEvent, Ordinal, Rejection, State, VersionRef,
};

use crate::log::{Log, join, label, model, raise, register, register_with, signature};

fn limited() -> VersionSettings {
    VersionSettings { threads: 2, max_memory_bytes: Some(2 << 30), ..VersionSettings::default() }
}

pub fn commands() -> Vec<(String, Command)> {
    let command = register_with("digits", Some("v2"), 7, limited(), signature());
    vec![("command-0301-v3".to_owned(), command)]
}

pub fn events() -> Vec<(String, Event)> {
    let event = ModelEvent::VersionRegistered {
        model: model("digits"),
        ordinal: Ordinal::new(2),
        label: label("v2"),
        digest: ArtifactDigest::new([7; 32]),
        size_bytes: 1_007,
        signature: signature(),
        settings: limited(),
    };
    vec![("event-8301-v3".to_owned(), Event::Model(event))]
}

/// A state with a version that has a memory limit, and one without.
pub fn full_state() -> State {
    let mut log = Log::founded();
    log.accept(join(1, 10));
    log.accept(raise(10));
    log.accept(register_with("digits", Some("v1"), 1, limited(), signature()));
    log.accept(register("digits", "v2", 2));
    log.state
}

#[test]
fn members_that_cannot_read_a_memory_limit_never_meet_one() {
    let mut log = Log::founded();
    log.accept(raise(2));
    let register = |settings| register_with("digits", Some("v1"), 1, settings, signature());
    let needed = FeatureLevel::new(10);
    let current = FeatureLevel::new(2);
    assert_eq!(log.refuse(register(limited())), Rejection::FeatureNotEnabled { needed, current });
    log.accept(register(VersionSettings { max_memory_bytes: None, ..limited() }));
}

#[test]
fn a_memory_limit_is_kept_with_its_version() {
    let state = full_state();
    let read = decode_state(&encode_state(&state)).unwrap();
    assert_eq!(read, state);
    let limit = |version: &str| {
        let version: VersionRef = version.parse().unwrap();
        read.models.get("digits").unwrap().version(&version).unwrap().settings.max_memory_bytes
    };
    assert_eq!((limit("v1"), limit("v2")), (Some(2_147_483_648), None));
}
