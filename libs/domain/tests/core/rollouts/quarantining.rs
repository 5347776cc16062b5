//! Tests quarantine: a bad arm gets no more requests, and the other arms continue.

use starling_domain::rollouts::{RolloutEvent, RolloutOutcome, RolloutPhase, SpecProblem};
use starling_domain::{Event, FeatureLevel, Ordinal, Rejection};

use crate::log::{Log, join, ppm, raise};
use crate::plans::{
    PERCENT, TOTAL_PPM, TestPlan, ab_test, arm, bandit, canary, feedback, pause, promote_winner, publish,
    quarantine, set_arms, start,
};

/// Gives the plan arms with 20 %, 30 % and 50 %. The first one is the stable version.
fn three_arms(mut plan: TestPlan) -> Log {
    use starling_domain::rollouts::spec::Strategy;
    let arms = vec![arm("old", "v1", 20), arm("new", "v2", 30), arm("third", "v3", 50)];
    match &mut plan.strategy {
        Strategy::AbTest(experiment) => experiment.arms = arms,
        Strategy::Bandit(bandit) => bandit.arms = arms,
        _ => unreachable!(),
    }
    Log::running(plan)
}

#[test]
fn an_arm_in_quarantine_gets_nothing_and_the_others_share_its_part() {
    for plan in [ab_test(), bandit()] {
        let mut log = three_arms(plan);
        let step = log.step();
        let events = log.accept(quarantine(step, &[3]));
        assert!(
            matches!(&events[..], [Event::Rollout(RolloutEvent::RolloutArmsQuarantined { arms, reason, evidence, .. })]
            if *arms == [Ordinal::new(3)] && reason == "the numbers say so" && evidence.len() == 1)
        );
        assert_eq!(log.weights(), [(1, 40 * PERCENT), (2, 60 * PERCENT)]);
        let trial = log.trial();
        assert_eq!(trial.phase, RolloutPhase::Running);
        assert_eq!(trial.arms_taking_part().map(|arm| arm.name.as_str()).collect::<Vec<_>>(), ["old", "new"]);
        assert_eq!(trial.spec.arms().len(), 3, "the plan stays what it was");
    }
}

#[test]
fn what_cannot_be_shared_evenly_goes_to_the_stable_version() {
    let mut log = three_arms(bandit());
    log.wait(10);
    let step = log.step();
    log.accept(publish(step, &[(1, 1), (2, 2), (3, 97)]));
    let step = log.step();
    log.accept(quarantine(step, &[3]));
    assert_eq!(log.weights(), [(1, 333_334), (2, 666_666)]);
}

#[test]
fn when_only_the_stable_version_is_left_the_rollout_is_rolled_back() {
    let mut log = three_arms(ab_test());
    let step = log.step();
    log.accept(quarantine(step, &[2]));
    let step = log.step();
    log.accept(quarantine(step, &[3]));
    assert!(matches!(log.trial().phase, RolloutPhase::Finished { ending: RolloutOutcome::RolledBack, .. }));
    assert_eq!(log.weights(), [(1, TOTAL_PPM)]);

    let mut log = three_arms(ab_test());
    let step = log.step();
    log.accept(quarantine(step, &[2, 3]));
    assert!(log.trial().is_over());
}

#[test]
fn an_arm_is_taken_out_while_the_rollout_is_paused_and_only_once() {
    let mut log = three_arms(ab_test());
    log.accept(pause("trial"));
    let step = log.step();
    log.accept(quarantine(step.clone(), &[3]));
    assert!(matches!(log.trial().phase, RolloutPhase::Paused { .. }));
    assert!(matches!(log.refuse(quarantine(step, &[2])), Rejection::RevisionMismatch { .. }));
    let step = log.step();
    log.find_unchanged(quarantine(step.clone(), &[3]));
    log.find_unchanged(quarantine(step.clone(), &[1]));
    assert!(matches!(log.refuse(quarantine(step, &[4])), Rejection::NoSuchArm { .. }));
}

#[test]
fn weights_are_published_without_the_arm_and_its_rewards_stay() {
    let mut log = three_arms(bandit());
    let rewards = vec![log.reward(3, 1, 7)];
    log.accept(feedback(1_000, 1, rewards));
    let step = log.step();
    log.accept(quarantine(step, &[3]));
    log.wait(10);
    let step = log.step();
    let refused = log.refuse(publish(step.clone(), &[(1, 40), (2, 50), (3, 10)]));
    let problem = SpecProblem::OutOfRange { found: 100_000, min: 0, max: 0 };
    let rollout = "trial".parse().unwrap();
    let field = "weights.third".to_owned();
    assert_eq!(refused, Rejection::InvalidRollout { rollout, field, problem });
    log.accept(publish(step, &[(1, 30), (2, 70)]));
    assert_eq!(log.learnt(), [(1, 3, 0, 0, 7)]);
}

#[test]
fn a_person_who_sets_the_arms_lets_it_take_part_again_or_win() {
    let mut log = three_arms(ab_test());
    let step = log.step();
    log.accept(quarantine(step, &[3]));
    log.accept(set_arms("trial", vec![arm("old", "v1", 20), arm("new", "v2", 30), arm("third", "v3", 50)]));
    assert_eq!(log.weights(), [(1, 20 * PERCENT), (2, 30 * PERCENT), (3, 50 * PERCENT)]);
    assert_eq!(log.trial().arms_taking_part().count(), 3);

    let step = log.step();
    log.accept(quarantine(step, &[3]));
    log.accept(promote_winner("trial", "v3"));
    assert_eq!(log.weights(), [(3, TOTAL_PPM)]);
}

#[test]
fn a_canary_has_no_arm_to_take_out() {
    let mut log = Log::running(canary());
    let step = log.step();
    let refused = log.refuse(quarantine(step, &[2]));
    assert_eq!(refused, Rejection::NotAnExperiment("trial".parse().unwrap()));
}

#[test]
fn below_feature_level_five_no_arm_is_taken_out() {
    let mut log = Log::founded();
    log.accept(join(1, 4));
    log.accept(raise(4));
    for (label, digest) in [("v1", 1), ("v2", 2)] {
        log.push_ready("digits", label, digest);
    }
    log.accept(start("trial", ab_test()));
    assert_eq!(log.weights(), [(1, ppm(TOTAL_PPM / 2).get()), (2, TOTAL_PPM / 2)]);
    let step = log.step();
    let needed = FeatureLevel::new(5);
    let current = FeatureLevel::new(4);
    assert_eq!(log.refuse(quarantine(step, &[2])), Rejection::FeatureNotEnabled { needed, current });
}
