//! From feature level 7 on, rewards belong to the time of their decision. The order in which they arrive does
//! not matter.

use proptest::prelude::*;
use starling_domain::codec::encode_state;
use starling_domain::rollouts::{EPOCHS_KEPT_MAX, RewardSum};
use starling_domain::{Command, LogTime, RolloutCommand, State};

use crate::log::{Log, SECOND_MICROS, join, raise};
use crate::plans::{NODE, TestPlan, ab_test, abort, arm, bandit, feedback, publish, set_arms, start, totals};

/// A log at feature level 7 with a plan that has just started.
fn running(plan: TestPlan) -> Log {
    let mut log = Log::for_rollouts();
    log.accept(join(1, 7));
    log.accept(raise(7));
    log.accept(start("trial", plan));
    log
}

/// Retracts the rewards of decisions made in these seconds since the rollout started.
fn take_back(log: &Log, from: u64, to: u64) -> Command {
    let at = |second: u64| LogTime::from_micros(log.trial().started.as_micros() + second * SECOND_MICROS);
    let name = "trial".parse().unwrap();
    let from = at(from);
    let to = at(to);
    Command::Rollout(RolloutCommand::DropLearning { name, from, to })
}

fn present(log: &Log) -> u32 {
    log.trial().slice_of(LogTime::from_micros(log.log_time_micros))
}

/// The state for the golden file: a bandit from which rewards were just retracted.
pub fn state_with_a_cut() -> State {
    let mut log = running(bandit());
    log.wait(10);
    log.accept(feedback(NODE, 1, vec![log.reward(2, 3, 7), log.reward(1, 11, 5)]));
    log.accept(take_back(&log, 8, 10));
    log.state
}

#[test]
fn a_bandit_takes_rewards_of_all_its_epochs_however_many_came_since() {
    let mut log = running(bandit());
    let early = log.reward(2, 0, 3);
    for round in 0..=EPOCHS_KEPT_MAX as u32 {
        log.wait(10);
        let step = log.step();
        log.accept(publish(step, &[(1, 30 + round % 2), (2, 70 - round % 2)]));
    }
    assert_eq!(log.trial().epoch(early.epoch), None);
    let slice = present(&log);
    let of_then = |count| vec![RewardSum { slice, totals: totals(count), ..early.clone() }];
    log.accept(feedback(NODE, 1, of_then(3)));
    assert_eq!(log.learnt(), [(slice, 2, 0, 0, 3)]);
    log.accept(feedback(NODE, 2, of_then(-3)));
    assert_eq!(log.learnt(), []);
}

#[test]
fn an_a_b_test_needs_the_weights_of_the_epoch() {
    let mut log = running(ab_test());
    let early = log.reward(2, 1, 3);
    for round in 0..=EPOCHS_KEPT_MAX as u32 {
        let arms = vec![arm("control", "v1", 30 + round % 2), arm("treatment", "v2", 70 - round % 2)];
        log.accept(set_arms("trial", arms));
    }
    log.accept(feedback(NODE, 1, vec![early, log.reward(2, 1, 4)]));
    assert_eq!(log.learnt(), [(1, 2, 1, 0, 4)]);
}

#[test]
fn what_is_taken_back_until_now_stays_so_and_what_is_decided_from_now_on_counts() {
    let mut log = running(bandit());
    log.wait(10);
    let slice = present(&log);
    log.accept(feedback(NODE, 1, vec![log.reward(2, slice, 5)]));
    log.accept(take_back(&log, 9, 11));
    assert_eq!(log.learnt(), []);
    // One reward belongs to an earlier decision, the other is retracted.
    log.accept(feedback(NODE, 2, vec![log.reward(2, slice, 2), log.reward(1, slice, -5)]));
    assert_eq!(log.learnt(), []);
    assert_eq!(present(&log), slice + 1, "the same second, and another slice");
    log.accept(feedback(NODE, 3, vec![log.reward(2, slice + 1, 3)]));
    assert_eq!(log.learnt(), [(slice + 1, 2, 0, 0, 3)]);
}

#[test]
fn a_time_can_be_taken_back_before_its_rewards_come() {
    let mut log = running(bandit());
    log.wait(10);
    log.accept(take_back(&log, 2, 3));
    log.find_unchanged(take_back(&log, 2, 3));
    log.find_unchanged(take_back(&log, 20, 30));
    log.accept(feedback(NODE, 1, vec![log.reward(2, 3, 7), log.reward(2, 5, 1)]));
    assert_eq!(log.learnt(), [(5, 2, 0, 0, 1)]);
}

#[test]
fn what_will_be_taken_back_is_known_before() {
    let mut log = running(ab_test());
    log.wait(200);
    let started = log.trial().started;
    let at = |second: u64| started.plus_micros(second * SECOND_MICROS);
    assert_eq!(log.trial().slice_around(at(70)), at(60)..at(120));
    log.accept(take_back(&log, 190, 300));
    let cut = LogTime::from_micros(log.log_time_micros);
    assert_eq!(log.trial().slice_around(at(190)), at(180)..cut);
    assert_eq!(log.trial().slice_around(at(210)), cut..at(240));
    assert_eq!(log.trial().slice_around(at(250)), at(240)..at(300));
}

#[test]
fn a_test_that_is_over_keeps_one_sum_for_each_arm_and_cluster() {
    let mut log = running(ab_test());
    log.wait(300);
    let sums = |slices: [u32; 2]| {
        slices.into_iter().flat_map(|slice| [7, 8].map(|cluster| (slice, cluster))).collect::<Vec<_>>()
    };
    let of = |log: &Log, slices| {
        let sums = sums(slices).into_iter();
        sums.map(|(slice, cluster)| RewardSum { cluster, ..log.reward(2, slice, 1) }).collect::<Vec<_>>()
    };
    log.accept(feedback(NODE, 1, of(&log, [1, 4])));
    assert_eq!(log.learnt().len(), 4);
    let late = of(&log, [2, 3]);
    log.accept(abort("trial"));
    log.accept(feedback(NODE, 2, late));
    assert_eq!(log.learnt(), [(0, 2, 0, 7, 4), (0, 2, 0, 8, 4)]);
}

#[test]
fn a_test_that_never_ends_has_a_bounded_number_of_sums() {
    let mut log = running(ab_test());
    log.wait(60 * 1_000);
    for (sequence, slices) in (1..).zip((1..=1_000_u32).collect::<Vec<_>>().chunks(100)) {
        let sums = slices.iter().map(|slice| log.reward(2, *slice, 1)).collect();
        log.accept(feedback(NODE, sequence, sums));
    }
    let learnt = log.learnt();
    assert_eq!((learnt.len(), learnt[0]), (257, (0, 2, 0, 0, 744)));
}

/// Generates the slices of decisions, some of them long ago, and their number of rewards.
fn any_sums() -> impl Strategy<Value = Vec<(u32, i64)>> {
    let slice = prop_oneof![1..4_u32, 40..80_u32, 3_000..3_020_u32, 4_990..5_010_u32];
    proptest::collection::vec((slice, 1..9_i64), 12)
}

/// The bytes of the state after rewards arrived in this order. The last seconds were retracted after half of
/// the rewards, and the rollout ended after three quarters.
fn folded(plan: TestPlan, sums: &[(u32, i64)]) -> Vec<u8> {
    let mut log = running(plan);
    log.wait(5_000);
    let newest = present(&log);
    for (sequence, (slice, count)) in (1..).zip(sums) {
        if sequence == 7 {
            log.accept(take_back(&log, 4_995, 5_000));
        }
        if sequence == 10 {
            log.accept(abort("trial"));
        }
        log.accept(feedback(NODE, sequence, vec![log.reward(2, newest.min(*slice), *count)]));
    }
    encode_state(&log.state)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn whenever_rewards_come_the_state_is_the_same_to_the_byte(
        (one, other) in any_sums().prop_flat_map(|sums| (Just(sums.clone()), Just(sums).prop_shuffle()))
    ) {
        for plan in [bandit, ab_test] {
            prop_assert_eq!(hex::encode(folded(plan(), &one)), hex::encode(folded(plan(), &other)));
        }
    }
}
