use std::time::Duration;

use proptest::prelude::*;
use starling_domain::rollouts::spec::{
    CanaryStep, GateTest, Micro, Millis, OnFailure, OnInconclusive, Pause, Strategy, Validation,
};
use starling_domain::rollouts::{RolloutOutcome, RolloutPhase};
use starling_domain::routes::fence::WhenCutOff;
use starling_domain::routes::shadows::{Agreement, Comparison};
use starling_domain::{NodeId, RolloutCommand};

use super::super::testing::{CANDIDATE, STABLE, World, canary, gate, max_error_rate, p99_ratio, ppm, spec};
use super::RolloutPlan;
use starling_serving::fault::Fault;

const MS: Duration = Duration::from_millis(1);
const MINUTE: Duration = Duration::from_secs(60);

fn kind(plan: &RolloutPlan) -> &'static str {
    match plan.command {
        None => "wait",
        Some(RolloutCommand::Advance { .. }) => "advance",
        Some(RolloutCommand::RollBack { .. }) => "roll back",
        Some(RolloutCommand::Hold { .. }) => "hold",
        Some(RolloutCommand::Publish { .. }) => "publish",
        Some(RolloutCommand::Conclude { .. }) => "conclude",
        Some(_) => "other",
    }
}

fn reason(plan: &RolloutPlan) -> String {
    match &plan.command {
        Some(
            RolloutCommand::Advance { step, .. }
            | RolloutCommand::RollBack { step }
            | RolloutCommand::Hold { step }
            | RolloutCommand::Conclude { step, .. },
        ) => step.reason.clone(),
        _ => String::new(),
    }
}

#[test]
fn a_good_candidate_is_promoted_step_by_step_and_each_step_names_its_numbers() {
    let mut world = World::start(canary(vec![max_error_rate(10_000)]));
    world.requests(CANDIDATE, 2_000, 0, MS);
    let early = world.step();
    assert_eq!((kind(&early), early.next.not_before), ("wait", Some(MINUTE)));
    assert_eq!(early.next.what, "v2 gets 100 %");
    world.pass(MINUTE);
    let advanced = world.step();
    assert_eq!(
        (kind(&advanced), reason(&advanced).as_str()),
        ("advance", "stage 1 is over and its gates pass: errorRate")
    );
    let rollout = world.rollout();
    assert_eq!((rollout.stage, rollout.evidence[0].samples), (1, 2_000));
    assert_eq!(
        (rollout.evidence[0].what.as_str(), rollout.evidence[0].version),
        ("errorRate", Some(CANDIDATE))
    );

    world.pass(MINUTE);
    let waits = world.step().next.waits_for;
    assert_eq!(
        waits,
        [
            "0 of 1 requests answered by the candidate",
            "error rate: no result for v2 yet (limit 1%; 0 requests): inconclusive, needs 100 requests"
        ]
    );
    world.requests(CANDIDATE, 3_000, 1, MS);
    assert_eq!(world.step().next.waits_for.len(), 1, "one pass is not enough");
    assert_eq!(kind(&world.step()), "conclude");
    let RolloutPhase::Finished { ending, .. } = world.rollout().phase.clone() else { panic!("it is over") };
    assert_eq!(ending, RolloutOutcome::Promoted);
    assert_eq!(kind(&world.step()), "wait");
}

#[test]
fn hasty_callers_invalid_requests_and_overload_roll_back_no_healthy_candidate() {
    for fault in [Fault::Shortage, Fault::Request, Fault::Caller] {
        let mut world = World::start(canary(vec![max_error_rate(10_000)]));
        for version in [STABLE, CANDIDATE] {
            world.requests(version, 2_000, 0, MS);
            world.ended(version, 200, starling_serving::traffic::RequestOutcome::Failed(fault));
        }
        assert_eq!(kind(&world.step()), "wait", "{fault:?}");
        world.pass(MINUTE);
        assert_eq!(kind(&world.step()), "advance", "{fault:?}");
    }
}

#[test]
fn different_outputs_hold_once_and_delay_no_stage() {
    use starling_serving::output_samples::OutputSamples;
    use starling_statistics::verdict::outputs::Histogram;
    let start = |classes: &[(i32, u64)]| {
        let gates =
            vec![crate::rollout::testing::gate(starling_domain::rollouts::spec::GateTest::SimilarOutputs)];
        let mut world = World::start(canary(gates));
        for (version, classes) in [(STABLE, &[(0, 800), (1, 200)][..]), (CANDIDATE, classes)] {
            world.requests(version, 1, 0, Duration::from_millis(1));
            let cell =
                world.traffic.requests.iter_mut().find(|(key, _)| key.version.ordinal == version).unwrap().1;
            cell.outputs = OutputSamples(vec![Histogram(classes.iter().copied().collect())]);
        }
        world.pass(Duration::from_secs(61));
        world
    };
    for classes in [&[][..], &[(0, 75), (1, 25)]] {
        assert!(matches!(start(classes).step().command, Some(RolloutCommand::Advance { .. })));
    }

    let mut world = start(&[(0, 100)]);
    let plan = world.step();
    assert!(matches!(plan.command, Some(RolloutCommand::Hold { .. })));
    assert_eq!(
        reason(&plan),
        "outputs differ: class 1 is 0% of v2's predictions, and 20% of v1's; v2 keeps 10% of the traffic until you run \
         `starling rollout abort digits-v2`, or `starling rollout resume digits-v2` if that is intended"
    );
    assert!(world.look().gates[0].line("v2", "v1").ends_with("failed"));
    world.apply(RolloutCommand::Resume { name: world.rollout().name.clone() }).unwrap();
    world.pass(Duration::from_secs(61));
    let plan = world.step();
    assert!(plan.gates[0].line("v2", "v1").ends_with("accepted by a user"));
    assert!(matches!(plan.command, Some(RolloutCommand::Advance { .. })));
}

#[test]
fn a_candidate_that_declines_clearly_more_is_held_once() {
    let declined = starling_serving::traffic::RequestOutcome::Failed(Fault::Declined);
    let mut world = World::start(canary(vec![max_error_rate(10_000)]));
    for version in [STABLE, CANDIDATE] {
        world.requests(version, 2_000, 0, MS);
        world.ended(version, 200, declined);
    }
    assert_eq!(kind(&world.step()), "wait");
    world.ended(CANDIDATE, 600, declined);
    let plan = world.step();
    assert_eq!(kind(&plan), "hold");
    assert_eq!(reason(&plan), "declined requests: v2 declined 800 of 2800, and v1 200 of 2200");
    assert_eq!(kind(&world.step()), "wait");
    world.apply(RolloutCommand::Resume { name: world.rollout().name.clone() }).unwrap();
    world.pass(MINUTE);
    assert_eq!(kind(&world.step()), "advance");
}

#[test]
fn a_candidate_so_slow_that_only_its_requests_run_out_of_time_is_taken_back() {
    let mut world = World::start(canary(vec![max_error_rate(10_000)]));
    world.requests(STABLE, 500, 0, MS);
    world.requests(CANDIDATE, 50, 0, MS * 100);
    world.ended(CANDIDATE, 50, starling_serving::traffic::RequestOutcome::Failed(Fault::Shortage));
    let plan = world.step();
    assert_eq!(kind(&plan), "roll back");
    let reason = reason(&plan);
    assert!(reason.starts_with("rejected requests: v2 is 50% higher than v1 ("), "{reason}");
    assert!(reason.ends_with("; limit 1%; 100 requests): failed"), "{reason}");
}

#[test]
fn behind_a_fence_a_stage_ends_once_every_node_goes_by_its_weights() {
    let mut world = World::start(canary(vec![]));
    world.cluster.fence("digits", WhenCutOff::Freeze);
    world.requests(CANDIDATE, 10, 0, MS);
    world.pass(MINUTE);
    let waits_for = world.step().next.waits_for;
    assert_eq!(waits_for, ["every node to go by the weights of this stage"]);
    world.cluster.settle("digits");
    assert_eq!(kind(&world.step()), "advance");
    let waits_for = world.step().next.waits_for;
    assert!(waits_for.contains(&"every node to go by the weights of this stage".to_owned()), "{waits_for:?}");
}

#[test]
fn a_candidate_that_errs_is_taken_back_in_every_phase() {
    type Prepare = fn(&mut World);
    let rows: [(&str, Prepare); 3] = [
        ("running", |_| {}),
        ("paused", |world| {
            let name = world.rollout().name.clone();
            world.apply(RolloutCommand::Pause { name }).unwrap();
        }),
        ("held", |world| {
            world.pass(MINUTE * 10);
            assert_eq!(kind(&world.step()), "hold");
        }),
    ];
    for (phase, prepare) in rows {
        let mut world = World::start(canary(vec![max_error_rate(10_000)]));
        prepare(&mut world);
        assert_eq!(kind(&world.step()), "wait", "{phase}: silence takes nothing back");
        world.requests(CANDIDATE, 12, 12, MS);
        let plan = world.step();
        assert_eq!(kind(&plan), "roll back", "{phase}");
        assert!(reason(&plan).starts_with("error rate: v2 is at 100% ("), "{}", reason(&plan));
        let RolloutPhase::Finished { ending, .. } = world.rollout().phase.clone() else { panic!("{phase}") };
        assert_eq!(ending, RolloutOutcome::RolledBack, "{phase}");
    }
}

#[test]
fn a_plan_that_holds_on_failure_holds_once_and_waits_for_an_operator() {
    let mut plan = canary(vec![max_error_rate(10_000)]);
    plan.on_failure = OnFailure::Hold;
    let mut world = World::start(plan);
    world.requests(CANDIDATE, 12, 12, MS);
    assert_eq!(kind(&world.step()), "hold");
    let waits = world.step();
    assert_eq!(kind(&waits), "wait");
    assert!(waits.next.waits_for[0].starts_with("a person: `starling rollout resume digits-v2`"));
}

#[test]
fn a_version_that_nobody_can_serve_is_taken_back_whatever_the_phase() {
    let mut world = World::start(canary(vec![]));
    let name = world.rollout().name.clone();
    world.apply(RolloutCommand::Pause { name }).unwrap();
    world.gone.insert(CANDIDATE, Some("node 7: no such operator".to_owned()));
    let plan = world.step();
    let expected = "no live node has v2 loaded any more: node 7: no such operator";
    assert_eq!((kind(&plan), reason(&plan).as_str()), ("roll back", expected));
}

#[test]
fn too_few_samples_never_promote_and_end_as_the_plan_specifies() {
    let rows = [
        (OnInconclusive::Hold, "hold"),
        (OnInconclusive::Rollback, "roll back"),
        (OnInconclusive::Promote, "wait"),
    ];
    for (on_inconclusive, expected) in rows {
        let mut plan = canary(vec![max_error_rate(10_000)]);
        plan.on_inconclusive = on_inconclusive;
        let mut world = World::start(plan);
        world.requests(CANDIDATE, 99, 0, MS);
        world.pass(MINUTE * 5);
        assert_eq!(kind(&world.step()), "wait", "{on_inconclusive:?}: the gates may still tell");
        world.pass(MINUTE);
        let plan = world.step();
        assert_eq!(kind(&plan), expected, "{on_inconclusive:?}");
    }
}

#[test]
fn enough_inconclusive_samples_advance_only_if_the_plan_allows_it() {
    let mut plan = canary(vec![max_error_rate(10_000)]);
    plan.on_inconclusive = OnInconclusive::Promote;
    let mut world = World::start(plan);
    world.requests(CANDIDATE, 1_000, 10, MS);
    world.pass(MINUTE * 6);
    let plan = world.step();
    assert_eq!(kind(&plan), "advance");
    assert!(
        reason(&plan).starts_with("the gates could not tell for 300 s: error rate: v2 is at 1% ("),
        "{}",
        reason(&plan)
    );
}

#[test]
fn a_node_that_has_not_reported_is_waited_for() {
    let mut world = World::start(canary(vec![]));
    world.requests(CANDIDATE, 1, 0, MS);
    world.pass(MINUTE);
    world.unreported.push(NodeId::new(3));
    let plan = world.step();
    assert_eq!((kind(&plan), plan.next.waits_for), ("wait", vec!["what node 3 has counted".to_owned()]));
    world.unreported.clear();
    assert_eq!(kind(&world.step()), "advance");
}

#[test]
fn an_outage_of_a_feature_store_is_waited_out_and_at_worst_holds_the_rollout() {
    for on_inconclusive in [OnInconclusive::Hold, OnInconclusive::Rollback, OnInconclusive::Promote] {
        for (minutes, expected) in [(0, "advance"), (5, "hold")] {
            let mut plan = canary(vec![]);
            plan.on_inconclusive = on_inconclusive;
            let mut world = World::start(plan);
            world.requests(CANDIDATE, 1, 0, MS);
            world.pass(MINUTE);
            world.outages.push("the store".to_owned());
            assert_eq!(world.step().next.waits_for, ["the store"]);
            match minutes {
                0 => world.outages.clear(),
                _ => world.pass(MINUTE * minutes),
            }
            assert_eq!(kind(&world.step()), expected, "{on_inconclusive:?}");
        }
    }
}

#[test]
fn a_stage_that_waits_for_approval_ends_after_it_and_not_before_its_gates_pass() {
    let step = |weight, pause| CanaryStep { weight: ppm(weight), pause, gates: vec![max_error_rate(10_000)] };
    let steps = vec![step(500_000, Pause::UntilApproved), step(1_000_000, Pause::For(Millis(0)))];
    let mut world = World::start(spec(Strategy::Canary { to: "v2".parse().unwrap(), steps }, vec![]));
    world.pass(MINUTE * 60);
    let waits = world.step();
    assert_eq!(
        (kind(&waits), waits.next.waits_for[0].as_str()),
        ("wait", "approval: `starling rollout promote digits-v2`")
    );
    let name = world.rollout().name.clone();
    world.apply(RolloutCommand::Promote { name, full: false, winner: None }).unwrap();
    assert_eq!(kind(&world.step()), "wait");
    world.requests(CANDIDATE, 2_000, 0, MS);
    assert_eq!([kind(&world.step()), kind(&world.step())], ["wait", "advance"]);
}

#[test]
fn ten_times_slower_is_taken_back_after_two_looks() {
    let mut world = World::start(canary(vec![p99_ratio(1.2)]));
    world.requests(STABLE, 2_000, 0, MS);
    world.requests(CANDIDATE, 200, 0, MS * 10);
    let once = world.step();
    assert_eq!(kind(&once), "wait");
    assert!(
        once.next.waits_for.iter().any(|line| line.ends_with("failed once, will be checked again")),
        "{:?}",
        once.next
    );
    assert_eq!(kind(&world.step()), "roll back");
}

#[test]
fn what_cannot_be_compared_is_not_waited_for() {
    let mut world = World::start(canary(vec![p99_ratio(1.2)]));
    world.requests(STABLE, 2_000, 0, MS);
    world.requests(CANDIDATE, 500, 0, MS);
    world.pass(MINUTE);
    assert_eq!([kind(&world.step()), kind(&world.step())], ["wait", "advance"]);
    world.pass(MINUTE);
    world.requests(CANDIDATE, 1, 0, MS);
    // The stable version gets no traffic any more.
    let plan = world.step();
    assert_eq!(kind(&plan), "conclude", "{:?}", plan.next);
}

#[test]
fn a_green_that_gets_everything_at_once_is_compared_with_what_blue_did_before() {
    let everything_at_once = Strategy::BlueGreen {
        to: "v2".parse().unwrap(),
        validate: None,
        steps: vec![ppm(1_000_000)],
        every: Millis::from_secs(60),
        keep_warm: Millis::from_secs(3_600),
    };
    let mut world = World::start(spec(everything_at_once, vec![p99_ratio(1.2)]));
    world.requests(CANDIDATE, 300, 0, MS * 10);
    let unknown = world.look_twice();
    assert_eq!(kind(&unknown), "wait", "nothing is known of blue");
    assert!(unknown.gates[0].line("v2", "v1").ends_with("because this stage has no data for it"));
    world.earlier_requests(2_000, MS);
    let plan = world.look_twice();
    assert_eq!(kind(&plan), "roll back");
    assert!(
        reason(&plan).contains("higher than v1 was earlier (")
            && reason(&plan).ends_with("; limit 20%; 300 requests): failed"),
        "{}",
        reason(&plan)
    );
}

#[test]
fn copies_are_validated_before_any_traffic_shifts() {
    let validate = Validation {
        hold: Millis::from_secs(60),
        min_requests: 1_000,
        portion: ppm(1_000_000),
        when: vec![],
        comparison: Comparison { outputs: vec![], others: Agreement::Exact },
    };
    let strategy = Strategy::BlueGreen {
        to: "v2".parse().unwrap(),
        validate: Some(validate),
        steps: vec![ppm(500_000), ppm(1_000_000)],
        every: Millis::from_secs(60),
        keep_warm: Millis::from_secs(60),
    };
    // Shadow requests run at a lower priority, so their latency causes no rollback.
    let gates = vec![gate(GateTest::Agreement { min: ppm(950_000) }), p99_ratio(1.2)];
    let mut world = World::start(spec(strategy, gates));
    world.pass(MINUTE);
    world.copies(CANDIDATE, 900, 899);
    assert!(world.step().next.waits_for.contains(&"900 of 1000 copies compared".to_owned()));
    world.copies(CANDIDATE, 600, 599);
    let validated = world.step();
    assert_eq!(kind(&validated), "advance");
    assert_eq!(reason(&validated), "stage 1 is over and its gates pass: agreement");
    let latency = &validated.gates[1];
    assert!((latency.judgement.estimate.unwrap() - 100.0).abs() < 2.0, "it is shown all the same");
    assert!(
        latency.line("v2", "v1").ends_with("not checked, because shadow requests run at a lower priority")
    );
    world.requests(STABLE, 500, 0, MS);
    for expected in ["advance", "conclude"] {
        world.pass(MINUTE);
        world.requests(CANDIDATE, 500, 0, MS);
        // The stage makes no copies any more, so the agreement gate has no effect.
        assert_eq!(kind(&world.look_twice()), expected);
    }

    let mut world =
        World::start(spec(world.rollout_strategy(), vec![gate(GateTest::Agreement { min: ppm(950_000) })]));
    world.copies(CANDIDATE, 200, 20);
    assert_eq!(kind(&world.step()), "roll back");
}

#[test]
fn without_gates_the_candidate_still_has_to_answer_somebody() {
    let mut world = World::start(canary(vec![]));
    world.pass(MINUTE);
    world.requests(CANDIDATE, 3, 3, MS);
    let plan = world.step();
    let waits_for = "0 of 1 requests answered by the candidate".to_owned();
    assert_eq!((kind(&plan), plan.next.waits_for), ("wait", vec![waits_for]));
    world.requests(CANDIDATE, 1, 0, MS);
    assert_eq!(kind(&world.step()), "advance");

    world.pass(MINUTE * 6);
    assert_eq!(
        reason(&world.step()),
        "there was too little traffic for 300 s: 0 of 1 requests answered by the candidate"
    );
}

#[test]
fn a_mean_reward_that_drops_takes_a_canary_back_and_one_that_does_not_lets_it_go_on() {
    let max_drop = Micro(50_000);
    for (successes, expected) in [(3_000, "roll back"), (4_500, "advance")] {
        let mut world = World::start(canary(vec![gate(GateTest::RewardDifference { max_drop })]));
        world.pass(MINUTE);
        world.requests(CANDIDATE, 2_000, 0, MS);
        let waits = world.step();
        assert_eq!(kind(&waits), "wait");
        assert!(waits.next.waits_for[0].starts_with("reward: no result for v2 yet"));
        world.conversions(STABLE, 5_000, 4_500);
        world.conversions(CANDIDATE, 5_000, successes);
        assert_eq!(kind(&world.look_twice()), expected, "{successes}");
    }
}

impl World {
    /// A gate must pass twice in a row; one failure is enough.
    fn look_twice(&mut self) -> RolloutPlan {
        let first = self.step();
        if first.command.is_some() { first } else { self.step() }
    }

    fn rollout_strategy(&self) -> Strategy<starling_domain::VersionRef> {
        let resolved = self
            .rollout()
            .spec
            .resolved(|ordinal| Ok::<_, ()>(starling_domain::VersionRef::Ordinal(*ordinal)));
        resolved.unwrap().strategy
    }
}

proptest! {
    /// The counts and the times of the evaluations may be any. The rollout never goes on with a gate that has
    /// not passed, every command is accepted, and the same scene gives the same plan.
    #[test]
    fn nothing_goes_on_with_a_gate_that_has_not_passed(
        looks in prop::collection::vec((0_u64..400, 0_u64..8, 0_u64..40), 1..40),
    ) {
        let mut world = World::start(canary(vec![max_error_rate(20_000), p99_ratio(2.0)]));
        for (requests, errors, seconds) in looks {
            if world.rollout().is_over() {
                break;
            }
            world.requests(STABLE, requests * 2, 0, MS);
            world.requests(CANDIDATE, requests, errors.min(requests), MS);
            world.pass(Duration::from_secs(seconds));
            let memory = world.memory.clone();
            let plan = world.look();
            let after = std::mem::replace(&mut world.memory, memory);
            prop_assert_eq!(&world.look(), &plan);
            world.memory = after;
            let goes_on = matches!(kind(&plan), "advance" | "conclude");
            prop_assert!(!goes_on || plan.gates.iter().all(super::GateResult::is_cleared));
            prop_assert!(!goes_on || plan.next.waits_for.is_empty());
            if let Some(command) = plan.command {
                let accepted = world.apply(command);
                prop_assert!(accepted.is_ok(), "{:?}", accepted);
            }
        }
    }
}
