//! From feature level 14 on, a rollout can lead to a version with other inputs.

use starling_domain::codec::{decode_state, encode_state};
use starling_domain::models::{DataType, TensorSpec, VersionSettings};
use starling_domain::rollouts::spec::Strategy;
use starling_domain::rollouts::{RolloutEvent, newly_required};
use starling_domain::{Command, Event, FeatureLevel, Ordinal, Rejection, RolloutCommand, Signature, State};

use crate::golden_rollouts::resolved;
use crate::log::{Log, join, mark_ready, ppm, raise, register_with, signature};
use crate::plans::{TestPlan, canary, start, version};

fn naming_tenure() -> TestPlan {
    TestPlan { new_inputs: vec!["tenure".to_owned()], ..canary() }
}

pub fn commands() -> Vec<(String, Command)> {
    let name = "trial".parse().unwrap();
    let spec = Box::new(naming_tenure());
    vec![("command-0701-v4".to_owned(), Command::Rollout(RolloutCommand::Start { name, spec, again: false }))]
}

pub fn events() -> Vec<(String, Event)> {
    let name = "trial".parse().unwrap();
    let weights = vec![(Ordinal::new(1), ppm(1_000_000))];
    let event = RolloutEvent::RolloutStarted { name, spec: resolved(&naming_tenure()), weights };
    vec![("event-8701-v4".to_owned(), Event::Rollout(event))]
}

pub fn full_state() -> State {
    let mut log = at_level(14);
    log.accept(start("trial", naming_tenure()));
    log.state
}

pub fn at_level(level: u32) -> Log {
    let mut log = Log::for_rollouts();
    log.accept(join(1, level));
    log.accept(raise(level));
    log
}

fn tenure() -> TensorSpec {
    TensorSpec { name: "tenure".to_owned(), data_type: DataType::Fp32, shape: vec![-1], optional: false }
}

/// Whether a canary starts towards a version whose signature has this change.
fn starts(level: u32, change: fn(&mut Signature)) -> bool {
    let mut log = at_level(level);
    let mut other = signature();
    let mut plan = canary();
    change(&mut other);
    log.accept(register_with("digits", Some("other"), 9, VersionSettings::default(), other));
    log.accept(mark_ready("digits", 4));
    let Strategy::Canary { to, .. } = &mut plan.strategy else { unreachable!() };
    *to = version("other");
    log.apply(start("trial", plan)).1.is_ok()
}

#[test]
fn added_and_removed_inputs_are_accepted_only_from_level_14_and_conflicts_never() {
    let at_13_and_14 = |change: fn(&mut Signature)| (starts(13, change), starts(14, change));
    assert_eq!(at_13_and_14(|other| other.inputs.push(tenure())), (false, true));
    assert_eq!(at_13_and_14(|other| other.inputs = vec![tenure()]), (false, true));
    assert_eq!(at_13_and_14(|other| other.inputs[0].shape = vec![-1, 65]), (false, false));
    assert_eq!(at_13_and_14(|other| other.inputs[0].data_type = DataType::Fp64), (false, false));
    assert_eq!(at_13_and_14(|other| other.outputs.truncate(1)), (false, false));
}

#[test]
fn an_input_is_newly_required_if_callers_could_leave_it_out_before() {
    let with = |optional| {
        let mut wider = signature();
        wider.inputs.push(TensorSpec { optional, ..tenure() });
        wider
    };
    assert_eq!(newly_required(&signature(), &with(false)), ["tenure"]);
    assert_eq!(newly_required(&with(true), &with(false)), ["tenure"]);
    assert!(newly_required(&signature(), &with(true)).is_empty());
    assert!(newly_required(&with(false), &signature()).is_empty());
}

#[test]
fn the_names_are_stored_only_when_all_members_can_read_them() {
    let needed = FeatureLevel::new(14);
    let current = FeatureLevel::new(13);
    let refused = at_level(13).refuse(start("trial", naming_tenure()));
    assert_eq!(refused, Rejection::FeatureNotEnabled { needed, current });
    assert_eq!(decode_state(&encode_state(&full_state())), Ok(full_state()));
}
