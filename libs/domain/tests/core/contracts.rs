//! From feature level 19 on, a version stores the contract of a service.

use starling_domain::models::CONTRACT_BYTES_MAX;
use starling_domain::{Command, Event, ModelCommand, ModelEvent, Ordinal, Rejection, State};

use crate::log::{Log, join, model, raise, register};

const CONTRACT: &str = r#"{"request":{"x":0.0}}"#;

fn register_with(text: &str) -> Command {
    let mut command = register("digits", "v1", 1);
    if let Command::Model(ModelCommand::RegisterVersion { packages, contract, .. }) = &mut command {
        *packages = Some("numpy==2.1.0".to_owned());
        *contract = Some(text.to_owned());
    }
    command
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-0301-v6".to_owned(), register_with(CONTRACT))]
}

pub fn events() -> Vec<(String, Event)> {
    let event = ModelEvent::ContractSet {
        model: model("digits"),
        ordinal: Ordinal::new(1),
        contract: CONTRACT.to_owned(),
    };
    vec![("event-830f-v1".to_owned(), Event::Model(event))]
}

fn log_at(level: u32) -> Log {
    let mut log = Log::founded();
    log.accept(join(1, level));
    log.accept(raise(level));
    log
}

pub fn full_state() -> State {
    let mut log = log_at(19);
    log.accept(register_with(CONTRACT));
    log.state
}

#[test]
fn only_a_new_version_gets_a_contract() {
    let state = full_state();
    assert_eq!(
        state.models.get("digits").unwrap().versions[&Ordinal::new(1)].contract.as_deref(),
        Some(CONTRACT)
    );
    let mut log = log_at(19);
    log.accept(register("digits", "v1", 1));
    assert_eq!(log.apply(register_with(CONTRACT)).0, vec![]);
}

#[test]
fn a_contract_needs_feature_level_19_and_is_bounded() {
    assert!(matches!(log_at(18).refuse(register_with(CONTRACT)), Rejection::FeatureNotEnabled { .. }));
    let long = "x".repeat(CONTRACT_BYTES_MAX + 1);
    assert!(matches!(log_at(19).refuse(register_with(&long)), Rejection::LimitReached { .. }));
}
