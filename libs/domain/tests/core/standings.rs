//! From feature level 17 on, the state remembers how a version lost its traffic, and the weights of a manifest.

use starling_domain::models::TrafficLoss::{self, Refused, Replaced, TakenBack};
use starling_domain::{Command, Event, Rejection, RouteCommand, RouteEvent, State};

use crate::log::{Log, delete_version, join, label, model, ppm, raise, set_route};
use crate::plans::{abort, canary, promote, promote_fully, roll_back, start, undo, version};

fn at_level(level: u32) -> Log {
    let mut log = Log::for_rollouts();
    log.accept(join(1, level));
    log.accept(raise(level));
    log
}

fn promoted(level: u32) -> Log {
    let mut log = at_level(level);
    log.accept(start("trial", canary()));
    log.accept(promote_fully("trial"));
    log.accept(promote("trial"));
    log
}

/// For `v1` to `v3`: the loss, and whether the version is outdated.
fn standings(log: &Log) -> Vec<Option<(TrafficLoss, bool)>> {
    let model = log.state.models.get("digits").unwrap();
    model.versions.values().map(|it| Some((it.traffic_loss()?, model.is_outdated(it.ordinal)))).collect()
}

pub fn full_state() -> State {
    promoted(17).state
}

#[test]
fn each_way_of_losing_traffic_is_remembered_until_traffic_returns() {
    let mut log = promoted(17);
    assert_eq!(standings(&log), [Some((Replaced, false)), None, None]);
    log.accept(undo("trial"));
    assert_eq!(standings(&log), [None, Some((TakenBack, false)), None]);
    log.accept(set_route("digits", &[("v3", 1_000_000)]));
    assert_eq!(standings(&log), [Some((TakenBack, false)), Some((TakenBack, true)), None]);

    for is_aborted in [true, false] {
        let mut log = at_level(17);
        log.accept(start("trial", canary()));
        log.accept(if is_aborted { abort("trial") } else { roll_back(log.step()) });
        assert_eq!(
            standings(&log),
            [None, Some(if is_aborted { (TakenBack, false) } else { (Refused, true) }), None]
        );
    }
    assert_eq!(standings(&promoted(16)), [None; 3]);
}

#[test]
fn the_target_of_a_rollback_is_the_last_version_that_served_well() {
    let target = |log: &Log| {
        let target = log.state.rollback_target(log.state.models.get("digits").unwrap(), |_| false)?;
        Some((target.ordinal.get(), target.rollout.is_some()))
    };
    let mut log = at_level(17);
    assert_eq!(target(&log), None);
    for (command, expected) in [
        (start("trial", canary()), Some((1, true))),
        (promote_fully("trial"), Some((1, true))),
        (promote("trial"), Some((1, true))),
        (set_route("digits", &[("v3", 1_000_000)]), Some((2, false))),
        (delete_version("digits", "v2"), Some((1, false))),
        (set_route("digits", &[("v1", 1_000_000)]), None),
    ] {
        log.accept(command.clone());
        assert_eq!(target(&log), expected, "{command:?}");
    }

    let mut log = at_level(17);
    log.accept(start("trial", canary()));
    log.accept(roll_back(log.step()));
    log.accept(set_route("digits", &[("v3", 1_000_000)]));
    assert_eq!(target(&log), Some((1, false)), "v2 was refused");
}

#[test]
fn the_target_of_a_rollback_neither_fails_nor_was_withdrawn() {
    // Each word of a history has the versions of one traffic split.
    for (history, failing, expected) in [
        ("1", "", None),
        ("1 2", "", Some(1)),
        ("1 2", "1", None),
        ("1 2 1", "", None),
        ("1 12 1", "", None),
        ("1 2 3 2", "", Some(1)),
        ("1 2 1 2", "", Some(1)),
        ("1 2 1 3", "", Some(1)),
        ("1 2 1 3", "1", Some(2)),
        ("1 2 3", "", Some(2)),
        ("1 2 3", "2", Some(1)),
        ("1 3 2", "2", Some(3)),
        ("1 12 2", "", Some(1)),
        ("1 2 12", "", Some(1)),
        ("1 2 12", "1", Some(2)),
        ("1 23", "23", Some(1)),
        ("1 12 3", "", Some(1)),
        ("1 12 13 3", "", Some(1)),
    ] {
        let mut log = at_level(17);
        for split in history.split(' ').skip(1) {
            let labels = Vec::from_iter(split.chars().map(|digit| format!("v{digit}")));
            let share = 1_000_000 / labels.len() as u32;
            log.accept(set_route(
                "digits",
                &Vec::from_iter(labels.iter().map(|label| (label.as_str(), share))),
            ));
        }
        let model = log.state.models.get("digits").unwrap();
        let target = log.state.rollback_target(model, |ordinal| failing.contains(&ordinal.to_string()));
        assert_eq!(
            target.map(|target| target.ordinal.get()),
            expected,
            "{history}, of which {failing:?} fail"
        );
    }
}

#[test]
fn a_file_that_was_taken_back_needs_a_person_under_any_label() {
    let objection = |log: &Log, named| {
        let model = log.state.models.get("digits").unwrap();
        model.objection(model.version(&version(named)).unwrap()).map(|earlier| earlier.label.to_string())
    };
    let mut log = promoted(17);
    assert_eq!(objection(&log, "v1"), None, "it was only replaced");
    log.accept(undo("trial"));
    log.push_ready("digits", "copy", 2);
    assert_eq!(
        ["v2", "copy", "v3"].map(|it| objection(&log, it)),
        [Some("v2".into()), Some("v2".into()), None]
    );
}

fn declare(named: &str) -> Command {
    Command::Route(RouteCommand::Declare {
        model: model("digits"),
        weights: vec![(version(named), ppm(1_000_000))],
    })
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-0407-v1".to_owned(), declare("v1"))]
}

pub fn events() -> Vec<(String, Event)> {
    let event =
        RouteEvent::RouteDeclared { model: model("digits"), weights: vec![(label("v1"), ppm(1_000_000))] };
    vec![("event-8408-v1".to_owned(), Event::Route(event))]
}

pub fn state_with_declared_route() -> State {
    let mut log = promoted(17);
    log.accept(declare("v1"));
    log.state
}

#[test]
fn only_a_promotion_supersedes_a_declared_route_and_only_until_its_weights_return() {
    let mut log = at_level(17);
    let route_to = |label| set_route("digits", &[(label, 1_000_000)]);
    for (command, is_superseded) in [
        (declare("1"), false),
        (route_to("v3"), false),
        (route_to("v1"), false),
        (start("trial", canary()), false),
        (promote_fully("trial"), false),
        (promote("trial"), true),
        (route_to("v3"), true),
        (route_to("v1"), false),
    ] {
        log.accept(command.clone());
        assert_eq!(log.route().declared.unwrap().is_superseded, is_superseded, "{command:?}");
    }
    assert_eq!(log.apply(declare("v1")).0, vec![]);
    assert!(matches!(at_level(16).refuse(declare("v1")), Rejection::FeatureNotEnabled { .. }));
}
