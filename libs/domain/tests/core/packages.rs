//! From feature level 17 on, a version stores the packages that its push has installed.

use starling_domain::codec::{decode_state, encode_state};
use starling_domain::models::PACKAGES_BYTES_MAX;
use starling_domain::{Command, Event, ModelCommand, ModelEvent, Ordinal, Rejection, State};

use crate::log::{Log, join, model, raise, register};

const LIST: &str = "numpy==2.1.0\nscikit-learn==1.5.2";

fn register_with(list: &str) -> Command {
    let mut command = register("digits", "v1", 1);
    if let Command::Model(ModelCommand::RegisterVersion { packages, .. }) = &mut command {
        *packages = Some(list.to_owned());
    }
    command
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-0301-v5".to_owned(), register_with(LIST))]
}

pub fn events() -> Vec<(String, Event)> {
    let event = ModelEvent::PackagesSet {
        model: model("digits"),
        ordinal: Ordinal::new(1),
        packages: LIST.to_owned(),
    };
    vec![("event-830d-v1".to_owned(), Event::Model(event))]
}

fn log_at(level: u32) -> Log {
    let mut log = Log::founded();
    log.accept(join(1, level));
    log.accept(raise(level));
    log
}

pub fn full_state() -> State {
    let mut log = log_at(17);
    log.accept(register_with(LIST));
    log.state
}

#[test]
fn the_first_list_stays_with_its_version_even_if_it_is_empty() {
    for list in [LIST, ""] {
        let mut log = log_at(17);
        log.accept(register_with(list));
        assert_eq!(log.apply(register_with("numpy==2.2.0")).0, vec![]);
        let read = decode_state(&encode_state(&log.state)).unwrap();
        let version = &read.models.get("digits").unwrap().versions[&Ordinal::new(1)];
        assert_eq!(version.packages.as_deref(), Some(list));
    }
}

#[test]
fn a_list_needs_feature_level_17_and_is_bounded() {
    assert!(matches!(log_at(16).refuse(register_with(LIST)), Rejection::FeatureNotEnabled { .. }));
    let long = "x".repeat(PACKAGES_BYTES_MAX + 1);
    assert!(matches!(log_at(17).refuse(register_with(&long)), Rejection::LimitReached { .. }));
}
