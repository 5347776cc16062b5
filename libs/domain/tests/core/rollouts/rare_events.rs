//! From feature level 19 on, a guardrail takes `missing`, and a gate takes a custom metric.

use starling_domain::rollouts::RolloutEvent;
use starling_domain::rollouts::quality::GateMetric;
use starling_domain::rollouts::spec::{
    GATE_WINDOW, Gate, GateTest, Guardrail, MaxDrop, Micro, Millis, MissingReward, Reward, Strategy,
};
use starling_domain::{Command, Event, Ordinal, Rejection, RolloutCommand, State};

use super::new_inputs::at_level;
use crate::golden_rollouts::resolved;
use crate::log::ppm;
use crate::plans::{TestPlan, ab_test, canary, conversion, start};

/// The test's own metric counts as missing after 60 seconds.
fn counting_complaints(after_seconds: u64) -> TestPlan {
    let missing = |seconds| Some(MissingReward { after: Millis::from_secs(seconds), value: Micro(0) });
    let mut plan = ab_test();
    let Strategy::AbTest(experiment) = &mut plan.strategy else { unreachable!() };
    experiment.metric.missing = missing(60);
    experiment.guardrails = vec![Guardrail {
        metric: "complaints".parse().unwrap(),
        reward: Reward { higher_is_better: false, missing: missing(after_seconds), ..conversion() },
        max_drop: MaxDrop::By(Micro(10_000)),
        alpha: ppm(50_000),
    }];
    plan
}

fn gated_on_money() -> TestPlan {
    let metric = GateMetric::Custom("moneyCaught".parse().unwrap());
    let test = GateTest::Quality { metric, margin: Micro(50_000) };
    TestPlan {
        gates: vec![Gate { test, min_samples: 500, alpha: ppm(50_000), window: GATE_WINDOW }],
        ..canary()
    }
}

pub fn commands() -> Vec<(String, Command)> {
    let command = |plan| {
        Command::Rollout(RolloutCommand::Start {
            name: "trial".parse().unwrap(),
            spec: Box::new(plan),
            again: false,
        })
    };
    vec![
        ("command-0701-v5".to_owned(), command(counting_complaints(60))),
        ("command-0701-v1-custom-metric".to_owned(), command(gated_on_money())),
    ]
}

pub fn events() -> Vec<(String, Event)> {
    let event = RolloutEvent::RolloutStarted {
        name: "trial".parse().unwrap(),
        spec: resolved(&counting_complaints(60)),
        weights: vec![(Ordinal::new(1), ppm(1_000_000))],
    };
    vec![("event-8701-v5".to_owned(), Event::Rollout(event))]
}

pub fn full_state() -> State {
    let mut log = at_level(19);
    log.accept(start("trial", counting_complaints(60)));
    log.state
}

#[test]
fn both_are_stored_only_when_all_members_can_read_them() {
    for plan in [counting_complaints(60), gated_on_money()] {
        assert!(matches!(
            at_level(18).refuse(start("trial", plan.clone())),
            Rejection::FeatureNotEnabled { .. }
        ));
        at_level(19).accept(start("trial", plan));
    }
}

#[test]
fn a_guardrail_must_wait_as_long_as_the_metric_of_its_test() {
    let refusal = at_level(19).refuse(start("trial", counting_complaints(30))).to_string();
    assert!(refusal.contains("guardrails[0].missing") && refusal.contains("the same `after`"), "{refusal}");
}
