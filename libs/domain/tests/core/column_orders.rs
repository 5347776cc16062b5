//! From feature level 21 on, a version stores the order in which callers send its matrix.

use starling_domain::{Command, Event, ModelCommand, ModelEvent, Ordinal, Rejection, State};

use crate::contracts::log_at;
use crate::log::{model, register};

fn order() -> Vec<String> {
    vec!["income".to_owned(), "age".to_owned()]
}

fn register_with_order() -> Command {
    let mut command = register("digits", "v1", 1);
    if let Command::Model(ModelCommand::RegisterVersion { column_order, .. }) = &mut command {
        *column_order = order().into();
    }
    command
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-0301-v8".to_owned(), register_with_order())]
}

pub fn events() -> Vec<(String, Event)> {
    let event =
        ModelEvent::ColumnOrderSet { model: model("digits"), ordinal: Ordinal::new(1), columns: order() };
    vec![("event-8311-v1".to_owned(), Event::Model(event))]
}

pub fn full_state() -> State {
    let mut log = log_at(21);
    log.accept(register_with_order());
    log.state
}

#[test]
fn only_a_new_version_gets_a_column_order() {
    assert_eq!(full_state().models.get("digits").unwrap().versions[&Ordinal::new(1)].column_order, order());

    let mut log = log_at(21);
    log.accept(register("digits", "v1", 1));
    assert_eq!(log.apply(register_with_order()).0, vec![]);
}

#[test]
fn a_column_order_needs_feature_level_21() {
    assert!(matches!(log_at(20).refuse(register_with_order()), Rejection::FeatureNotEnabled { .. }));
}
