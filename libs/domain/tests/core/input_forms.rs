//! From feature level 21 on, a version stores its time inputs, and whether it takes values as they were sent.

use starling_domain::models::InputForms;
use starling_domain::{Command, Event, ModelCommand, ModelEvent, Ordinal, Rejection, State};

use crate::contracts::log_at;
use crate::log::{model, register};

fn forms() -> InputForms {
    let times = [("at".to_owned(), Some("Europe/Berlin".to_owned())), ("born".to_owned(), None)];
    InputForms { times: times.into(), takes_sent: true }
}

fn register_with_forms() -> Command {
    let mut command = register("digits", "v1", 1);
    if let Command::Model(ModelCommand::RegisterVersion { input_forms, .. }) = &mut command {
        **input_forms = forms();
    }
    command
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-0301-v9".to_owned(), register_with_forms())]
}

pub fn events() -> Vec<(String, Event)> {
    let event =
        ModelEvent::InputFormsSet { model: model("digits"), ordinal: Ordinal::new(1), forms: forms() };
    vec![("event-8312-v1".to_owned(), Event::Model(event))]
}

pub fn full_state() -> State {
    let mut log = log_at(21);
    log.accept(register_with_forms());
    log.state
}

#[test]
fn only_a_new_version_gets_input_forms() {
    assert_eq!(full_state().models.get("digits").unwrap().versions[&Ordinal::new(1)].input_forms, forms());

    let mut log = log_at(21);
    log.accept(register("digits", "v1", 1));
    assert_eq!(log.apply(register_with_forms()).0, vec![]);
}

#[test]
fn input_forms_need_feature_level_21() {
    assert!(matches!(log_at(20).refuse(register_with_forms()), Rejection::FeatureNotEnabled { .. }));
}
