use std::time::Duration;

use starling_domain::rollouts::learning::PRIMARY;
use starling_domain::rollouts::spec::{
    Correction, Experiment, Guardrail, MaxDrop, Micro, Millis, RolloutSpec, Strategy,
};
use starling_domain::rollouts::{RolloutOutcome, RolloutPhase};
use starling_domain::{LogTime, RolloutCommand, VersionRef};

use super::super::testing::{
    CANDIDATE, STABLE, THIRD, World, bandit, conversions, experiment, max_error_rate, ppm, spec,
};
use super::{ArmsAnalysis, RolloutPlan};

const MINUTE: Duration = Duration::from_secs(60);

fn ab_test(experiment: Experiment<VersionRef>) -> RolloutSpec<VersionRef> {
    spec(Strategy::AbTest(experiment), vec![])
}

fn ending(world: &World) -> Option<RolloutOutcome> {
    match world.rollout().phase {
        RolloutPhase::Finished { ending, .. } => Some(ending),
        _ => None,
    }
}

fn weight(world: &World, version: starling_domain::Ordinal) -> u32 {
    let route = world.cluster.state.routes.get("digits").unwrap();
    route.weights.iter().find(|(ordinal, _)| *ordinal == version).map_or(0, |(_, weight)| weight.get())
}

fn waits(plan: &RolloutPlan) -> String {
    assert_eq!(plan.command, None);
    plan.next.waits_for.join("; ")
}

#[test]
fn the_better_arm_of_a_test_wins_and_the_event_reports_the_margin() {
    let mut world = World::start(ab_test(experiment(&[500_000, 500_000])));
    assert_eq!(waits(&world.step()), "0 of 200 rewards of arm 'a'; 0 of 200 rewards of arm 'b'");
    world.conversions(STABLE, 2_000, 1_000);
    world.conversions(CANDIDATE, 2_000, 1_020);
    let needed = "a difference that is beyond chance (about 7600 more users to detect the observed one)";
    assert_eq!(waits(&world.step()), needed);
    world.conversions(STABLE, 3_000, 1_500);
    world.conversions(CANDIDATE, 3_000, 2_100);
    let plan = world.step();
    assert!(plan.next.what.starts_with("v2 is promoted: v2 is better than v1 by 0.1"), "{}", plan.next.what);
    assert_eq!((ending(&world), weight(&world, CANDIDATE)), (Some(RolloutOutcome::Promoted), 1_000_000));
    let evidence = &world.rollout().evidence;
    assert_eq!((evidence[0].what.as_str(), evidence[0].version), ("rewardDifference", Some(CANDIDATE)));
    assert!(evidence[0].lower.unwrap().0 > 0, "{evidence:?}");
}

#[test]
fn a_test_with_constant_rewards_reports_that_it_waits_for_variation() {
    let mut experiment = experiment(&[500_000, 500_000]);
    experiment.metric.kind = starling_domain::rollouts::spec::RewardKind::Unbounded;
    let mut world = World::start(ab_test(experiment));
    world.conversions(STABLE, 2_000, 0);
    world.conversions(CANDIDATE, 2_000, 2_000);
    assert!(waits(&world.step()).starts_with("rewards that differ within an arm"));
}

#[test]
fn a_unit_that_always_converts_makes_no_winner_however_often_it_comes() {
    let mut world = World::start(ab_test(experiment(&[500_000, 500_000])));
    world.returning_units(STABLE, 10, 0);
    world.returning_units(CANDIDATE, 10, 1);
    assert_eq!(
        waits(&world.step()),
        "a difference that is beyond chance among about 10 units (routing keys)"
    );
}

#[test]
fn arms_that_are_all_worse_leave_everything_to_the_control() {
    let mut world = World::start(ab_test(experiment(&[400_000, 300_000, 300_000])));
    world.conversions(STABLE, 4_000, 3_600);
    world.conversions(CANDIDATE, 3_000, 1_500);
    world.conversions(THIRD, 3_000, 2_700);
    assert_eq!(
        waits(&world.step()),
        "a difference that is beyond chance (the observed one is too small to detect)"
    );
    world.conversions(THIRD, 3_000, 1_200);
    world.step();
    assert_eq!((ending(&world), weight(&world, STABLE)), (Some(RolloutOutcome::Completed), 1_000_000));
}

#[test]
fn the_correction_over_arms_is_the_one_that_the_plan_names() {
    // Compared with the control alone, a difference of 175 has a p-value of about 3 %.
    let rows = [
        (Correction::None, true, true),
        (Correction::BenjaminiHochberg, true, true),
        (Correction::Holm, false, true),
        (Correction::Bonferroni, false, false),
    ];
    for (correction, two_that_are_barely_worse, one_that_is_far_worse) in rows {
        for (candidate, expected) in [(2_325, two_that_are_barely_worse), (1_500, one_that_is_far_worse)] {
            let plan = Experiment { correction, ..experiment(&[400_000, 300_000, 300_000]) };
            let mut world = World::start(ab_test(plan));
            world.conversions(STABLE, 5_000, 2_500);
            world.conversions(CANDIDATE, 5_000, candidate);
            world.conversions(THIRD, 5_000, 2_325);
            world.step();
            let ends = ending(&world) == Some(RolloutOutcome::Completed);
            assert_eq!(ends, expected, "{correction:?}, {candidate} successes of v2");
        }
    }
}

#[test]
fn a_manual_test_reports_the_winner_and_holds_when_time_is_up() {
    let mut world =
        World::start(ab_test(Experiment { decide_automatically: false, ..experiment(&[500_000, 500_000]) }));
    world.conversions(STABLE, 5_000, 2_500);
    world.conversions(CANDIDATE, 5_000, 3_500);
    let plan = world.step();
    assert_eq!(waits(&plan), "a person: `starling rollout promote digits-v2 --winner v2`");
    assert!(plan.next.what.starts_with("recommended: v2 is better than v1"), "{}", plan.next.what);
    world.pass(MINUTE * 60);
    assert!(matches!(world.step().command, Some(RolloutCommand::Hold { .. })));
}

/// A test of three arms whose basket conversions may not drop by more than 5 %.
fn with_baskets() -> RolloutSpec<VersionRef> {
    let guardrail = Guardrail {
        metric: "basket".parse().unwrap(),
        reward: conversions(),
        max_drop: MaxDrop::Share(ppm(50_000)),
        alpha: ppm(50_000),
    };
    ab_test(Experiment { guardrails: vec![guardrail], ..experiment(&[400_000, 300_000, 300_000]) })
}

#[test]
fn an_arm_that_is_better_wins_only_with_its_guardrails() {
    let mut world = World::start(with_baskets());
    world.conversions(STABLE, 5_000, 2_500);
    world.conversions(CANDIDATE, 5_000, 3_500);
    let open = "guardrail basket: no result for v2 yet (limit 0%; 0 rewards): inconclusive";
    let message = waits(&world.step());
    assert!(message.starts_with(open), "{message}");
    world.conversions_of(1, STABLE, 20_000, 16_000);
    world.conversions_of(1, CANDIDATE, 20_000, 16_000);
    world.step();
    assert_eq!((ending(&world), weight(&world, CANDIDATE)), (Some(RolloutOutcome::Promoted), 1_000_000));
    assert!(world.rollout().evidence.iter().any(|measure| measure.what == "basket"));
}

#[test]
fn an_arm_that_makes_a_guardrail_worse_is_taken_out_however_good_it_is() {
    let mut world = World::start(with_baskets());
    world.conversions(STABLE, 5_000, 2_500);
    world.conversions(CANDIDATE, 5_000, 3_500);
    world.conversions_of(1, STABLE, 5_000, 4_000);
    world.conversions_of(1, CANDIDATE, 5_000, 3_000);
    let plan = world.step();
    let expected = "v2 gets nothing any more, and the others go on: guardrail basket: v2 is 19.8% worse than the control";
    assert!(plan.next.what.starts_with(expected), "{}", plan.next.what);
    assert_eq!((ending(&world), weight(&world, CANDIDATE)), (None, 0));
    let evidence = &world.rollout().evidence[0];
    assert_eq!((evidence.what.as_str(), evidence.version), ("basket", Some(CANDIDATE)));
    let a_twentieth = evidence.threshold.unwrap().0;
    assert!((-40_100..=-39_900).contains(&a_twentieth), "{a_twentieth}");
}

#[test]
fn without_a_difference_time_ends_the_test() {
    let mut world = World::start(ab_test(experiment(&[500_000, 500_000])));
    world.conversions(STABLE, 1_000, 500);
    world.conversions(CANDIDATE, 1_000, 510);
    world.pass(MINUTE * 59);
    assert_eq!(world.step().next.not_before, Some(MINUTE));
    world.pass(MINUTE);
    world.step();
    let RolloutPhase::Finished { ending, reason, .. } = world.rollout().phase.clone() else { panic!("over") };
    assert_eq!(
        (ending, reason.as_str()),
        (RolloutOutcome::Completed, "time is up after 3600 s without a winner")
    );
}

#[test]
fn a_pause_does_not_count_towards_the_longest_time() {
    let mut world = World::start(ab_test(experiment(&[500_000, 500_000])));
    let name = world.rollout().name.clone();
    world.pass(MINUTE * 30);
    world.apply(RolloutCommand::Pause { name: name.clone() }).unwrap();
    world.pass(MINUTE * 600);
    world.apply(RolloutCommand::Resume { name }).unwrap();
    assert_eq!(world.step().next.not_before, Some(MINUTE * 30));
    world.pass(MINUTE * 30);
    world.step();
    assert_eq!(ending(&world), Some(RolloutOutcome::Completed));
}

#[test]
fn p_values_of_rewards_that_were_dropped_are_forgotten() {
    let mut world = World::start(ab_test(Experiment {
        decide_automatically: false,
        ..experiment(&[400_000, 300_000, 300_000])
    }));
    // For an hour, every answer of v2 was counted as a success.
    world.conversions(STABLE, 2_000, 1_000);
    world.conversions(CANDIDATE, 2_000, 2_000);
    world.conversions(THIRD, 2_000, 1_000);
    assert!(world.step().next.what.starts_with("recommended: v2 is better than v1"));
    let name = world.rollout().name.clone();
    let from = LogTime::from_micros(0);
    let to = LogTime::from_micros(world.now_micros);
    world.apply(RolloutCommand::DropLearning { name, from, to }).unwrap();
    // The difference would be just beyond chance for a single arm, but not for one of two.
    world.conversions(STABLE, 5_000, 2_500);
    world.conversions(CANDIDATE, 5_000, 2_675);
    world.conversions(THIRD, 5_000, 2_500);
    let plan = world.step();
    assert_eq!(plan.next.what, "a winner is recommended once there is one");
}

#[test]
fn a_winner_waits_for_its_gates() {
    let mut plan = ab_test(experiment(&[500_000, 500_000]));
    plan.gates = vec![max_error_rate(10_000)];
    let mut world = World::start(plan);
    world.conversions_of(PRIMARY, STABLE, 5_000, 2_500);
    world.conversions_of(PRIMARY, CANDIDATE, 5_000, 3_500);
    assert!(waits(&world.step()).starts_with("error rate: no result for v2 yet"));
    world.requests(CANDIDATE, 3_000, 0, Duration::from_millis(1));
    assert!(waits(&world.step()).contains("passed once, must pass again"));
    world.step();
    assert_eq!(ending(&world), Some(RolloutOutcome::Promoted));
}

/// An A/B test and a bandit of three arms, with a gate.
fn three_arms() -> [RolloutSpec<VersionRef>; 2] {
    let weights = [400_000, 300_000, 300_000];
    let gates = || vec![max_error_rate(10_000)];
    [spec(Strategy::AbTest(experiment(&weights)), gates()), spec(Strategy::Bandit(bandit(&weights)), gates())]
}

#[test]
fn an_arm_whose_gate_fails_is_taken_out_and_the_others_go_on() {
    for plan in three_arms() {
        let mut world = World::start(plan);
        world.requests(THIRD, 100, 50, Duration::from_millis(1));
        let plan = world.step();
        assert!(plan.next.what.starts_with("v3 gets nothing any more, and the others go on: error rate: v3"));
        assert_eq!((ending(&world), weight(&world, THIRD)), (None, 0));
        let evidence = &world.rollout().evidence[0];
        assert_eq!((evidence.version, evidence.threshold), (Some(THIRD), Some(Micro(10_000))));

        world.pass(MINUTE);
        world.conversions(STABLE, 400, 200);
        world.conversions(CANDIDATE, 400, 220);
        let plan = world.step();
        assert!(plan.gates.iter().all(|gate| gate.version() == CANDIDATE), "nobody asks of v3 any more");
        assert_eq!((ending(&world), weight(&world, THIRD)), (None, 0), "{:?}", plan.next);
        assert!(weight(&world, CANDIDATE) > 300_000);

        world.requests(CANDIDATE, 100, 50, Duration::from_millis(1));
        world.step();
        assert_eq!(ending(&world), Some(RolloutOutcome::RolledBack), "only the stable version would be left");
    }
}

#[test]
fn an_arm_that_nobody_can_serve_is_taken_out_as_well() {
    for plan in three_arms() {
        let mut world = World::start(plan);
        world.gone.insert(THIRD, None);
        let plan = world.step();
        assert!(plan.next.what.ends_with("no live node has v3 loaded any more"), "{}", plan.next.what);
        assert_eq!((ending(&world), weight(&world, THIRD)), (None, 0));
        assert_eq!(world.step().command, None, "once");
    }
}

#[test]
fn a_bandit_publishes_no_sooner_than_it_may_and_never_on_silence() {
    let mut world = World::start(spec(Strategy::Bandit(bandit(&[500_000, 500_000])), vec![]));
    world.pass(MINUTE * 2);
    assert!(waits(&world.step()).ends_with("the first reward"));
    world.conversions(STABLE, 100, 40);
    world.conversions(CANDIDATE, 100, 60);
    assert!(matches!(world.step().command, Some(RolloutCommand::Publish { .. })));
    let after = weight(&world, CANDIDATE);
    assert!((900_000..=950_000).contains(&after), "{after}");
    world.conversions(STABLE, 100, 80);
    assert_eq!(world.step().next.not_before, Some(MINUTE));
    world.pass(MINUTE);
    assert!(matches!(world.step().command, Some(RolloutCommand::Publish { .. })));
    assert!(weight(&world, CANDIDATE) < after);
}

#[test]
fn a_bandit_whose_rewards_were_all_retracted_returns_to_its_initial_weights() {
    let mut world = World::start(spec(Strategy::Bandit(bandit(&[800_000, 200_000])), vec![]));
    world.pass(MINUTE);
    world.conversions(STABLE, 100, 20);
    world.conversions(CANDIDATE, 100, 80);
    world.step();
    assert_eq!(weight(&world, CANDIDATE), 950_000);
    let name = world.rollout().name.clone();
    let now = LogTime::from_micros(world.now_micros);
    world.apply(RolloutCommand::DropLearning { name, from: LogTime::default(), to: now }).unwrap();
    world.pass(MINUTE);
    let plan = world.step();
    assert_eq!(plan.next.what, "the weights of the beginning: all rewards were taken back");
    assert_eq!(weight(&world, CANDIDATE), 200_000);
    assert_eq!(world.step().command, None);
}

#[test]
fn an_arm_that_has_answered_nobody_wins_nothing() {
    let mut world = World::start(spec(Strategy::Bandit(bandit(&[500_000, 500_000])), vec![]));
    world.requests(CANDIDATE, 400, 400, Duration::from_millis(1));
    world.conversions_of(PRIMARY, STABLE, 400, 200);
    world.conversions_of(PRIMARY, CANDIDATE, 400, 300);
    let plan = world.look();
    assert!(plan.next.waits_for.contains(&"the first answer of v2".to_owned()), "{:?}", plan.next);
    world.requests(CANDIDATE, 1, 0, Duration::from_millis(1));
    assert!(matches!(world.look().command, Some(RolloutCommand::Conclude { .. })));
}

#[test]
fn the_best_arm_of_a_bandit_gets_everything_by_the_stop_rule() {
    let mut world = World::start(spec(Strategy::Bandit(bandit(&[400_000, 300_000, 300_000])), vec![]));
    world.conversions(STABLE, 400, 200);
    world.conversions(CANDIDATE, 400, 300);
    world.conversions(THIRD, 250, 100);
    let plan = world.step();
    let ArmsAnalysis::Bandit(look) = &plan.arms else { panic!("it is a bandit") };
    assert_eq!(look.rewards, 1_050);
    assert!(plan.next.waits_for.contains(&"250 of 300 rewards of v3".to_owned()), "{:?}", plan.next);
    world.conversions(THIRD, 100, 40);
    let plan = world.step();
    assert!(
        plan.next.what.starts_with("v2 gets everything: v2 is the best arm with probability 1"),
        "{}",
        plan.next.what
    );
    assert_eq!((ending(&world), weight(&world, CANDIDATE)), (Some(RolloutOutcome::Promoted), 1_000_000));
}

#[test]
fn a_bandit_that_forgets_follows_a_world_that_changes() {
    let mut forgetful = bandit(&[500_000, 500_000]);
    forgetful.half_life = Some(Millis::from_secs(60));
    forgetful.stop = None;
    let mut world = World::start(spec(Strategy::Bandit(forgetful), vec![]));
    for (stable, candidate) in [(20, 80), (20, 80), (80, 20), (80, 20), (80, 20)] {
        world.pass(MINUTE * 2);
        world.conversions(STABLE, 100, stable);
        world.conversions(CANDIDATE, 100, candidate);
        world.step();
    }
    assert_eq!(weight(&world, STABLE), 950_000);
}

#[test]
fn an_arm_that_loses_its_units_holds_the_test_and_even_shares_do_not() {
    let mut world = World::start(ab_test(experiment(&[500_000, 500_000])));
    world.conversions(STABLE, 5_000, 2_500);
    // The units come from every hundredth bucket of both arms, as they should.
    world.units((0..1_000_000).step_by(100));
    assert_eq!(waits(&world.step()), "0 of 200 rewards of arm 'b'");
    // As many units come again, but every fifth unit of the second arm got no response.
    world.units((50..1_000_000).step_by(100).filter(|bucket| *bucket < 500_000 || bucket % 500 != 50));
    world.conversions(CANDIDATE, 5_000, 3_500);
    let plan = world.step();
    assert!(matches!(plan.command, Some(RolloutCommand::Hold { .. })), "{:?}", plan.next);
    let evidence: Vec<(String, i64, u64)> = world
        .rollout()
        .evidence
        .iter()
        .map(|measure| (measure.what.clone(), measure.value.0, measure.samples))
        .collect();
    assert_eq!(evidence[0].0, "sampleRatioPValue");
    assert!(evidence[0].1 < 1_000, "{evidence:?}");
    assert_eq!(evidence[1], ("shareOfUnits".to_owned(), 526_316, 10_000));
    assert_eq!(evidence[2], ("shareOfUnits".to_owned(), 473_684, 9_000));
}
