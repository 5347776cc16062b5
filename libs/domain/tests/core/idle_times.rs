//! From feature level 12 on, a model can have an idle time.

use starling_domain::codec::{decode_state, encode_state};
use starling_domain::placement::{IDLE_MILLIS_MAX, IDLE_SINCE};
use starling_domain::{Command, Event, FeatureLevel, ModelCommand, ModelEvent, Rejection, State};

use crate::log::{Log, join, model, raise, register, set_placement};

const HOUR_MILLIS: u64 = 3_600_000;

fn set(replicas: u32, idle_millis: u64) -> Command {
    let idle_millis = Some(idle_millis);
    Command::Model(ModelCommand::SetPlacement { model: model("digits"), replicas, idle_millis })
}

fn was_set(idle_millis: u64) -> Event {
    Event::Model(ModelEvent::IdleTimeSet { model: model("digits"), idle_millis })
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-0306-v2".to_owned(), set(2, HOUR_MILLIS))]
}

pub fn events() -> Vec<(String, Event)> {
    vec![("event-830a-v1".to_owned(), was_set(HOUR_MILLIS))]
}

fn log() -> Log {
    let mut log = Log::founded();
    log.accept(join(1, 12));
    log.accept(raise(12));
    log.accept(register("digits", "v1", 1));
    log.accept(set(0, HOUR_MILLIS));
    log
}

pub fn full_state() -> State {
    log().state
}

#[test]
fn an_idle_time_is_stored_and_stays_until_a_command_names_another() {
    let mut log = log();
    assert_eq!(decode_state(&encode_state(&log.state)).unwrap(), log.state);
    assert_eq!(log.find_unchanged(set(0, HOUR_MILLIS)), None);
    log.accept(set_placement("digits", 2));
    assert_eq!(log.state.models.get("digits").unwrap().idle_millis, HOUR_MILLIS);
    assert!(matches!(log.refuse(set(2, IDLE_MILLIS_MAX + 1)), Rejection::LimitReached { .. }));
    assert_eq!(log.accept(set(2, 0)), [was_set(0)]);
}

#[test]
fn an_idle_time_is_refused_until_every_member_can_read_it() {
    let mut log = Log::founded();
    log.accept(join(1, 11));
    log.accept(raise(11));
    log.accept(register("digits", "v1", 1));
    let refusal = Rejection::FeatureNotEnabled { needed: IDLE_SINCE, current: FeatureLevel::new(11) };
    assert_eq!(log.refuse(set(1, HOUR_MILLIS)), refusal);
    log.accept(set_placement("digits", 1));
}
