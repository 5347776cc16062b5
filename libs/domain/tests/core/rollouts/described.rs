//! From feature level 9 on, rollouts can have a description.

use starling_domain::codec::{decode_state, encode_state};
use starling_domain::rollouts::RolloutEvent;
use starling_domain::rollouts::spec::{Description, GateTest, Millis};
use starling_domain::{Command, Event, FeatureLevel, Ordinal, Rejection, RolloutCommand, State};

use crate::golden_rollouts::resolved;
use crate::log::{Log, join, ppm, raise};
use crate::plans::{TestPlan, canary, gate, start};

fn described(text: &str) -> TestPlan {
    TestPlan { description: text.parse().unwrap(), ..canary() }
}

/// Plans with the fields of feature level 5, and without.
fn plans() -> [(&'static str, TestPlan); 2] {
    let text = "Trained on June.\nFragen an Jörg.";
    let mut windows = described(text);
    windows.gates = vec![gate(GateTest::ErrorRate { max: ppm(10_000) })];
    windows.gates[0].window = Millis(60_000);
    [("", described(text)), ("-windows", windows)]
}

pub fn commands() -> Vec<(String, Command)> {
    let command = |(suffix, plan): (_, TestPlan)| {
        let command =
            RolloutCommand::Start { name: "trial".parse().unwrap(), spec: Box::new(plan), again: false };
        (format!("command-0701-v3{suffix}"), Command::Rollout(command))
    };
    plans().map(command).into()
}

pub fn events() -> Vec<(String, Event)> {
    let event = |(suffix, plan): (_, TestPlan)| {
        let weights = vec![(Ordinal::new(1), ppm(1_000_000))];
        let name = "trial".parse().unwrap();
        let event = RolloutEvent::RolloutStarted { name, spec: resolved(&plan), weights };
        (format!("event-8701-v3{suffix}"), Event::Rollout(event))
    };
    plans().map(event).into()
}

/// A state with a rollout that has a description.
pub fn full_state() -> State {
    let mut log = Log::for_rollouts();
    log.accept(join(1, 9));
    log.accept(raise(9));
    let [(_, plan), _] = plans();
    log.accept(start("trial", plan));
    log.state
}

#[test]
fn members_that_cannot_read_a_description_never_meet_one() {
    let mut log = Log::for_rollouts();
    let needed = FeatureLevel::new(9);
    let current = FeatureLevel::new(5);
    let refused = log.refuse(start("trial", described("why")));
    assert_eq!(refused, Rejection::FeatureNotEnabled { needed, current });
    log.accept(start("trial", described("")));
}

#[test]
fn a_description_is_part_of_the_plan_and_kept_with_it() {
    let mut log = Log { state: full_state(), index: 100, ..Log::for_rollouts() };
    let text = "Trained on June.\nFragen an Jörg.";
    assert_eq!(log.trial().spec.description.as_str(), text);
    assert_eq!(decode_state(&encode_state(&log.state)), Ok(log.state.clone()));
    log.find_unchanged(start("trial", described(text)));
    let refused = log.refuse(start("trial", described("something else")));
    assert_eq!(refused, Rejection::RolloutExists { rollout: "trial".parse().unwrap(), is_over: false });
}

#[test]
fn a_description_has_at_most_a_thousand_characters_and_no_control_characters_but_line_breaks() {
    let refused = |text: &str| text.parse::<Description>().err().map(|error| error.to_string());
    assert_eq!(refused(""), None);
    assert_eq!(refused(&"ß\n".repeat(500)), None);
    assert_eq!(refused(&"ß".repeat(1_001)).unwrap(), "has 1001 characters, and 1000 is the limit");
    assert_eq!(
        refused("a\u{1b}[2J").unwrap(),
        "has the control character '\\u{1b}', and only line breaks are allowed"
    );
}
