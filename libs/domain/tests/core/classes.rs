//! From feature level 18 on, a version stores the classes of its outputs.

use starling_domain::codec::{decode_state, encode_state};
use starling_domain::models::{OutputClasses, Pick, VersionSettings};
use starling_domain::rollouts::spec::Strategy;
use starling_domain::{Command, Event, ModelCommand, ModelEvent, Ordinal, Rejection, State};

use crate::log::{Log, join, mark_ready, model, raise, register, register_with, signature};
use crate::plans::{canary, start, version};
use crate::rollouts::new_inputs::at_level;

fn picked(width: u32) -> Vec<OutputClasses> {
    vec![OutputClasses {
        output: "fraud".into(),
        source: "probabilities".into(),
        width,
        classes: vec!["fraud".into(), "ok".into()],
        is_declared: false,
        is_in_responses: true,
        pick: Some(Pick { column: 0, class: Some("fraud".into()), is_by_name: true }),
    }]
}

fn set(classes: Vec<OutputClasses>) -> Command {
    Command::Model(ModelCommand::SetClasses { model: model("digits"), ordinal: Ordinal::new(1), classes })
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-030b-v1".to_owned(), set(picked(2)))]
}

pub fn events() -> Vec<(String, Event)> {
    let event =
        ModelEvent::ClassesSet { model: model("digits"), ordinal: Ordinal::new(1), classes: picked(2) };
    vec![("event-830e-v1".to_owned(), Event::Model(event))]
}

fn log_at(level: u32) -> Log {
    let mut log = Log::founded();
    log.accept(join(1, level));
    log.accept(raise(level));
    log.accept(register("digits", "v1", 1));
    log
}

pub fn full_state() -> State {
    let mut log = log_at(18);
    log.accept(set(picked(2)));
    log.state
}

#[test]
fn the_first_classes_stay_unless_later_ones_know_their_width() {
    let mut log = log_at(18);
    log.accept(set(picked(0)));
    log.accept(set(picked(2)));
    assert_eq!([log.apply(set(picked(0))).0, log.apply(set(picked(3))).0], [vec![], vec![]]);
    let read = decode_state(&encode_state(&log.state)).unwrap();
    assert_eq!(read.models.get("digits").unwrap().versions[&Ordinal::new(1)].classes, Some(picked(2).into()));
    let long = OutputClasses { classes: vec!["x".repeat(1 << 20)], ..OutputClasses::default() };
    assert!(matches!(log.refuse(set(vec![long])), Rejection::LimitReached { .. }));
    assert!(matches!(log_at(17).refuse(set(picked(2))), Rejection::FeatureNotEnabled { .. }));
}

#[test]
fn an_output_can_gain_a_column_from_level_19_if_its_classes_have_names() {
    let starts = |level, is_named| {
        let mut log = at_level(level);
        let mut wider = signature();
        wider.outputs[1].shape = vec![-1, 11];
        log.accept(register_with("digits", Some("wider"), 9, VersionSettings::default(), wider));
        log.accept(mark_ready("digits", 4));
        if is_named {
            let classes = (0..10).map(|digit| digit.to_string()).collect();
            log.accept(set(vec![OutputClasses {
                output: "p".into(),
                width: 10,
                classes,
                ..OutputClasses::default()
            }]));
        }
        let mut plan = canary();
        let Strategy::Canary { to, .. } = &mut plan.strategy else { unreachable!() };
        *to = version("wider");
        log.apply(start("trial", plan)).1.is_ok()
    };
    assert_eq!([starts(18, true), starts(19, false), starts(19, true)], [false, false, true]);
}
