//! Tests the reward journal with crashes. Whatever is being written when the power fails, a reward is neither
//! lost nor counted twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::prelude::*;
use starling_domain::rollouts::learning::{DECISIONS, PRIMARY};
use starling_domain::{LogIndex, LogTime};

use super::deltas::{DeltaCell, Sums};
use super::disk::FolderStore;
use super::item::{Disposition, Feedback, RewardInput};
use super::journal_state::SealedDelta;
use super::ledger::{ArmLookup, CountedArm, NoCredit};
use super::memory_disk::MemoryStore;
use super::reward_journal::{JournalContext, JournalLimits, RewardJournal};
use super::testing::{HOME, OneRollout, feedback};

const LIMITS: JournalLimits = JournalLimits {
    horizon: Duration::from_secs(3_600),
    segment_bytes: 600,
    journal_bytes: 1 << 30,
    parked_bytes: 1 << 20,
};
const ROLLOUT: OneRollout = OneRollout { instead: None, by_decision: false };
const DECIDED: u64 = 1_000_000;

fn moment(ledger: &OneRollout) -> JournalContext<'_> {
    let log_time = LogTime::from_micros(1_000_000);
    JournalContext {
        ledger,
        log_time,
        applied: LogIndex::new(100),
        unix_micros: 1,
        decided: DECIDED,
        has_served: &|_, _| None,
    }
}

/// The sums that the log has after applying the deltas.
#[derive(Debug, Clone, Default, PartialEq)]
struct Log {
    mark: u64,
    sums: BTreeMap<DeltaCell, Sums>,
}

impl Log {
    fn apply(&mut self, sealed: &SealedDelta) {
        if sealed.number <= self.mark {
            return;
        }
        assert_eq!(sealed.number, self.mark + 1, "deltas come in order");
        self.mark = sealed.number;
        for (cell, more) in sealed.delta.cells() {
            let sums = self.sums.entry(cell.clone()).or_default();
            sums.count += more.count;
            sums.sum += more.sum;
            sums.sum_of_squares += more.sum_of_squares;
        }
        self.sums.retain(|_, sums| *sums != Sums::default());
    }
}

fn retraction(sequence: u64) -> Feedback {
    Feedback { retract: true, reward_input: RewardInput::Nothing, ..feedback(sequence) }
}

fn take<D: super::disk::FileStore>(home: &mut RewardJournal<D>, items: &[Feedback]) -> Vec<Disposition> {
    let taken = home.take(items, moment(&ROLLOUT)).unwrap();
    home.sync().unwrap();
    taken.iter().map(|taken| taken.receipt.verdict).collect()
}

fn drain<D: super::disk::FileStore>(home: &mut RewardJournal<D>, log: &mut Log) {
    while let Some(sealed) = home.seal().unwrap().cloned() {
        log.apply(&sealed);
        home.committed(sealed.number).unwrap();
    }
}

#[derive(Debug, Clone)]
enum Step {
    Take(Vec<(u64, bool, i8)>),
    Propose { is_answered: bool },
    KeepHouse,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let item = (1_u64..40, prop::bool::weighted(0.2), -4_i8..=4);
    let step = prop_oneof![
        4 => prop::collection::vec(item, 1..6).prop_map(Step::Take),
        2 => any::<bool>().prop_map(|is_answered| Step::Propose { is_answered }),
        1 => Just(Step::KeepHouse),
    ];
    prop::collection::vec(step, 1..40)
}

fn item(sequence: u64, retract: bool, quarters: i8) -> Feedback {
    if retract {
        retraction(sequence)
    } else {
        Feedback { reward_input: RewardInput::Number(f64::from(quarters) / 4.0), ..feedback(sequence) }
    }
}

/// Carries out the steps. Returns true if the disk failed on the way. Adds all feedback that was sent to
/// `reported`.
fn live(
    home: &mut RewardJournal<MemoryStore>,
    steps: &mut std::vec::IntoIter<Step>,
    log: &mut Log,
    reported: &mut Vec<Vec<Feedback>>,
) -> bool {
    for step in steps.by_ref() {
        let outcome = match step {
            Step::Take(items) => {
                let items: Vec<_> = items
                    .into_iter()
                    .map(|(sequence, retract, value)| item(sequence, retract, value))
                    .collect();
                // The sender sends its feedback again, whether it was acknowledged or not.
                reported.push(items.clone());
                home.take(&items, moment(&ROLLOUT)).and_then(|_| home.sync())
            }
            Step::Propose { is_answered } => home.seal().map(|sealed| sealed.cloned()).and_then(|sealed| {
                let Some(sealed) = sealed else { return Ok(()) };
                log.apply(&sealed);
                if is_answered { home.committed(sealed.number) } else { Ok(()) }
            }),
            Step::KeepHouse => home.maintain(LogTime::from_micros(1_000_000), DECIDED),
        };
        if outcome.is_err() {
            return true;
        }
    }
    false
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// The power may fail any number of times, at any operation, and any part of the unsynced bytes may
    /// survive. Once all feedback is sent again, the log has one reward for each decision, or none if it was
    /// retracted.
    #[test]
    fn a_reward_is_neither_lost_nor_doubled_by_any_crash(
        steps in steps(),
        crashes in prop::collection::vec((1_u32..40, any::<u8>()), 0..6),
    ) {
        let mut disk = MemoryStore::default();
        let mut log = Log::default();
        let mut reported = Vec::new();
        let mut steps = steps.into_iter();
        for (operations, kept) in crashes {
            disk.fail_after(operations);
            if let Ok(mut home) = RewardJournal::open(disk.clone(), HOME, 1, LIMITS) {
                live(&mut home, &mut steps, &mut log, &mut reported);
            }
            disk = disk.after_crash(kept);
        }
        let mut home = RewardJournal::open(disk, HOME, 1, LIMITS).unwrap();
        live(&mut home, &mut steps, &mut log, &mut reported);
        for items in &reported {
            home.take(items, moment(&ROLLOUT)).unwrap();
        }
        home.sync().unwrap();
        drain(&mut home, &mut log);

        let retracted: BTreeSet<u64> =
            reported.iter().flatten().filter(|item| item.retract).map(|item| item.decision.sequence).collect();
        let rewarded: BTreeSet<u64> =
            reported.iter().flatten().filter(|item| !item.retract).map(|item| item.decision.sequence).collect();
        let counted: i64 = log.sums.values().map(|sums| sums.count).sum();
        prop_assert_eq!(counted, rewarded.difference(&retracted).count() as i64);
        // Every cell holds at least one reward.
        for sums in log.sums.values() {
            prop_assert!(sums.count > 0 && sums.sum_of_squares >= 0);
        }
        // Sending all feedback again changes nothing.
        let before = log.clone();
        for items in reported.iter().rev() {
            home.take(items, moment(&ROLLOUT)).unwrap();
        }
        drain(&mut home, &mut log);
        prop_assert_eq!(log, before);
    }

    /// Each boot serves and counts requests, of a bandit or of an A/B test, until the power fails. Then every request
    /// is clicked.
    #[test]
    fn a_request_and_its_click_count_together_or_not_at_all(
        boots in prop::collection::vec((prop::collection::vec(1_u64..9, 0..6), 1_u32..30, any::<u8>()), 1..4),
        by_unit in any::<bool>(),
    ) {
        let ledger = OneRollout { by_decision: true, ..ROLLOUT };
        let at = LogTime::from_micros(1_000_000);
        let mut disk = MemoryStore::default();
        let mut clicks = Vec::new();
        for (boot, (rounds, operations, kept)) in (1..).zip(&boots) {
            let mut home = RewardJournal::open(disk.clone(), HOME, boot, LIMITS).unwrap();
            home.resume_after(0).unwrap();
            disk.fail_after(*operations);
            let mut decided = 0;
            for requests in rounds {
                for _ in 0..*requests {
                    decided += 1;
                    clicks.push(feedback(decided));
                    clicks.last_mut().unwrap().decision.boot = boot;
                }
                let arm = ledger.counted_arms(at).remove(0);
                let CountedArm { rollout, started_at, epoch, slice, .. } = arm.clone();
                let cell = |cluster| DeltaCell {
                    rollout: rollout.clone(), started_at, arm: arm.arm, epoch, slice, cluster, metric: DECISIONS,
                };
                let counted = if by_unit {
                    home.count_requests(Vec::new(), (0..*requests).map(|unit| (cell(unit as u8), 1)), at, decided)
                } else {
                    home.count_requests(vec![(arm.clone(), decided)], [], at, decided)
                };
                if counted.and_then(|()| home.maintain(at, decided)).is_err() {
                    break;
                }
            }
            disk = disk.after_crash(*kept);
        }
        let mut home = RewardJournal::open(disk, HOME, 9, LIMITS).unwrap();
        home.resume_after(0).unwrap();
        let taken = home.take(&clicks, moment(&ledger)).unwrap();
        let recorded = taken.iter().filter(|taken| taken.receipt.verdict == Disposition::Recorded).count() as i64;
        let mut log = Log::default();
        drain(&mut home, &mut log);
        let of = |metric| -> i64 { log.sums.iter().filter(|(cell, _)| cell.metric == metric).map(|(_, sums)| sums.count).sum() };
        prop_assert_eq!((of(DECISIONS), of(PRIMARY)), (recorded, recorded));
    }

    /// Rewards and retractions of different decisions commute.
    #[test]
    fn any_order_of_arrival_gives_the_same_sums(
        rewards in prop::collection::btree_map(1_u64..200, -4_i8..=4, 1..60),
        retracted in prop::collection::btree_set(1_u64..200, 0..20),
        turn in any::<u64>(),
    ) {
        let mut items: Vec<Feedback> =
            rewards.iter().map(|(sequence, value)| item(*sequence, false, *value)).collect();
        items.extend(retracted.iter().map(|sequence| retraction(*sequence)));
        let learn = |items: &[Feedback]| {
            let mut home = RewardJournal::open(MemoryStore::default(), HOME, 1, LIMITS).unwrap();
            let mut log = Log::default();
            for some in items.chunks(7) {
                take(&mut home, some);
                drain(&mut home, &mut log);
            }
            log.sums
        };
        let in_order = learn(&items);
        items.sort_by_key(|item| {
            (item.decision.sequence ^ turn ^ u64::from(item.retract)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        });
        prop_assert_eq!(learn(&items), in_order);
    }
}

#[test]
fn a_second_reward_is_a_duplicate_also_after_a_crash_and_through_checkpoints() {
    let disk = MemoryStore::default();
    let mut home = RewardJournal::open(disk.clone(), HOME, 1, LIMITS).unwrap();
    for sequence in 1..=100 {
        assert_eq!(take(&mut home, &[feedback(sequence)]), [Disposition::Recorded]);
        home.maintain(LogTime::from_micros(1_000_000), DECIDED).unwrap();
    }
    let mut home = RewardJournal::open(disk.after_crash(0), HOME, 1, LIMITS).unwrap();
    let other_value = Feedback { reward_input: RewardInput::Flag(false), ..feedback(3) };
    assert_eq!(
        take(&mut home, &[feedback(3), other_value]),
        [Disposition::Duplicate, Disposition::Duplicate]
    );
    let mut log = Log::default();
    drain(&mut home, &mut log);
    assert_eq!(log.sums.values().map(|sums| sums.count).sum::<i64>(), 100);
}

#[test]
fn a_retraction_takes_back_what_was_credited_however_long_ago_and_only_once() {
    let mut home = RewardJournal::open(MemoryStore::default(), HOME, 1, LIMITS).unwrap();
    let mut log = Log::default();
    let half = Feedback { reward_input: RewardInput::Number(0.5), ..feedback(1) };
    take(&mut home, &[half]);
    for sequence in 2..=60 {
        take(&mut home, &[feedback(sequence)]);
        home.maintain(LogTime::from_micros(1_000_000), DECIDED).unwrap();
    }
    drain(&mut home, &mut log);
    let verdicts = take(&mut home, &[retraction(1), retraction(1), retraction(60), feedback(1)]);
    assert_eq!(
        verdicts,
        [Disposition::Retracted, Disposition::Duplicate, Disposition::Retracted, Disposition::Duplicate]
    );
    drain(&mut home, &mut log);
    assert_eq!(log.sums.values().map(|sums| sums.count).sum::<i64>(), 58);
    assert_eq!(log.sums.values().map(|sums| sums.sum).sum::<i128>(), 58 << 24);
}

#[test]
fn a_reward_and_its_retraction_in_one_request_come_to_nothing() {
    let mut home = RewardJournal::open(MemoryStore::default(), HOME, 1, LIMITS).unwrap();
    let verdicts = take(&mut home, &[feedback(1), retraction(1), retraction(2), feedback(2)]);
    assert_eq!(
        verdicts,
        [Disposition::Recorded, Disposition::Retracted, Disposition::Retracted, Disposition::Retracted]
    );
    let mut log = Log::default();
    drain(&mut home, &mut log);
    assert_eq!(log.sums, BTreeMap::new());
}

#[test]
fn nonsense_leaves_the_sums_untouched_and_can_be_corrected() {
    let mut home = RewardJournal::open(MemoryStore::default(), HOME, 1, LIMITS).unwrap();
    let reported = |reported| Feedback { reward_input: reported, ..feedback(1) };
    let items = [
        reported(RewardInput::Number(f64::NAN)),
        reported(RewardInput::Number(1.5)),
        reported(RewardInput::Nothing),
        feedback(1),
    ];
    assert_eq!(
        take(&mut home, &items),
        [Disposition::Invalid, Disposition::OutOfRange, Disposition::Invalid, Disposition::Recorded]
    );
    let mut never_made = feedback(DECIDED + 1);
    assert_eq!(take(&mut home, &[never_made.clone()]), [Disposition::Unknown]);
    never_made.decision.boot = 9;
    assert_eq!(take(&mut home, &[never_made]), [Disposition::Unknown]);
}

#[test]
fn late_rewards_are_kept_and_not_credited_and_their_bits_are_forgotten() {
    let mut home = RewardJournal::open(MemoryStore::default(), HOME, 1, LIMITS).unwrap();
    take(&mut home, &[feedback(1)]);
    home.maintain(LogTime::from_micros(1_000_000), 1_048_575).unwrap();
    let late = LogTime::from_micros(2 * 3_600_000_000);
    let kept = home.bytes();
    let moment = JournalContext { log_time: late, decided: 1_048_580, ..moment(&ROLLOUT) };
    let taken = home.take(&[feedback(2), feedback(1_048_576)], moment).unwrap();
    assert_eq!(taken[0].receipt.verdict, Disposition::Late);
    assert!(taken[0].receipt.reason.contains("feedback_horizon"), "{}", taken[0].receipt.reason);
    assert_eq!(taken[1].receipt.verdict, Disposition::Recorded);
    home.maintain(late, 1_048_580).unwrap();
    assert!(home.bytes() > kept);
}

#[test]
fn feedback_without_a_rollout_is_kept_once() {
    let none = OneRollout { instead: Some(NoCredit::NotInExperiment("no rollout".into())), ..ROLLOUT };
    let mut home = RewardJournal::open(MemoryStore::default(), HOME, 1, LIMITS).unwrap();
    let taken = home.take(&[feedback(1), feedback(1)], moment(&none)).unwrap();
    assert_eq!(taken[0].receipt.verdict, Disposition::NotInExperiment);
    assert_eq!(taken[1].receipt.verdict, Disposition::Duplicate);
    assert!(home.seal().unwrap().is_none());
    assert_eq!(take(&mut home, &[retraction(1)]), [Disposition::Retracted]);
}

#[test]
fn a_reward_stands_at_the_time_at_which_its_decision_is_counted_whichever_comes_first() {
    let second = |second: u64| LogTime::from_micros(second * 1_000_000);
    let ledger = OneRollout { by_decision: true, ..ROLLOUT };
    let mut home = RewardJournal::open(MemoryStore::default(), HOME, 1, LIMITS).unwrap();
    let count = |home: &mut RewardJournal<MemoryStore>, at: u64, answered: u64| {
        let arms = ledger.counted_arms(home.counted_at().unwrap_or_else(|| second(at)));
        let arms = arms.into_iter().map(|arm| (arm, answered)).collect();
        home.count_requests(arms, [], second(at), answered).unwrap();
    };

    let reward = |home: &mut RewardJournal<MemoryStore>, at: u64, sequence: u64| {
        let moment = JournalContext { log_time: second(at), ..moment(&ledger) };
        assert_eq!(
            home.take(&[feedback(sequence)], moment).unwrap()[0].receipt.verdict,
            Disposition::Recorded
        );
    };

    count(&mut home, 10, 0);
    reward(&mut home, 11, 2);
    count(&mut home, 12, 4);
    reward(&mut home, 13, 4);
    count(&mut home, 20, 4);
    reward(&mut home, 21, 6);
    count(&mut home, 22, 7);
    let mut log = Log::default();
    drain(&mut home, &mut log);

    let mut counts = BTreeMap::new();
    for (cell, sums) in &log.sums {
        *counts.entry((cell.slice, cell.metric)).or_insert(0) += sums.count;
    }

    assert_eq!(
        counts,
        BTreeMap::from([((10, PRIMARY), 2), ((10, DECISIONS), 4), ((20, PRIMARY), 1), ((20, DECISIONS), 3)])
    );
}

#[test]
fn a_home_that_has_lost_its_files_goes_on_where_the_log_is() {
    let disk = MemoryStore::default();
    let mut home = RewardJournal::open(disk.clone(), HOME, 2, LIMITS).unwrap();
    assert!(home.has_lost_position());
    home.resume_after(57).unwrap();
    assert!(!home.has_lost_position());
    let of_before = feedback(1);
    let mut of_now = feedback(1);
    of_now.decision.boot = 2;
    assert_eq!(take(&mut home, &[of_before, of_now]), [Disposition::Late, Disposition::Recorded]);
    // The delta number is also kept if the node dies before its first delta.
    let mut home = RewardJournal::open(disk.after_crash(0), HOME, 3, LIMITS).unwrap();
    assert!(!home.has_lost_position());
    assert_eq!(home.seal().unwrap().unwrap().number, 58);
}

#[test]
fn a_home_on_an_older_disk_counts_new_rewards_and_no_old_one_twice() {
    let older = MemoryStore::default();
    let disk = MemoryStore::default();
    let mut log = Log::default();
    let mut homes = [older.clone(), disk].map(|disk| RewardJournal::open(disk, HOME, 1, LIMITS).unwrap());
    for home in &mut homes {
        assert!(!home.resume_after(0).unwrap());
        take(home, &[feedback(1)]);
        home.sync().unwrap();
    }
    take(&mut homes[1], &[feedback(2)]);
    drain(&mut homes[1], &mut log);

    let mut home = RewardJournal::open(older.after_crash(0), HOME, 2, LIMITS).unwrap();
    let mut new = feedback(1);
    new.decision.boot = 2;
    assert_eq!(take(&mut home, &[new]), [Disposition::Recorded]);
    assert!(home.resume_after(1).unwrap());
    assert_eq!(take(&mut home, &[feedback(2)]), [Disposition::Late]);
    drain(&mut home, &mut log);
    assert_eq!(log.sums.values().map(|sums| sums.count).sum::<i64>(), 3);
}

#[test]
fn a_folder_is_a_disk_like_the_one_in_memory() {
    let folder = tempfile::tempdir().unwrap();
    let disk = || FolderStore::open(&folder.path().join("feedback"), true).unwrap();
    let mut log = Log::default();
    let mut home = RewardJournal::open(disk(), HOME, 1, LIMITS).unwrap();
    for sequence in 1..=50 {
        assert_eq!(take(&mut home, &[feedback(sequence)]), [Disposition::Recorded]);
        home.maintain(LogTime::from_micros(1_000_000), DECIDED).unwrap();
    }
    drop(home);
    let mut home = RewardJournal::open(disk(), HOME, 2, LIMITS).unwrap();
    assert!(!home.has_lost_position());
    let items = [feedback(1), feedback(50), retraction(50), feedback(51)];
    assert_eq!(
        take(&mut home, &items),
        [Disposition::Duplicate, Disposition::Duplicate, Disposition::Retracted, Disposition::Recorded]
    );
    drain(&mut home, &mut log);
    assert_eq!(log.sums.values().map(|sums| sums.count).sum::<i64>(), 50);
}

/// One round of a node: five more predictions, their count, and a reward for the last one. The node's counter of
/// assignments is emptied by the count, as `draws` is here.
fn serve_round(
    home: &mut RewardJournal<MemoryStore>,
    log: &mut Log,
    round: u64,
    draws: &mut u64,
) -> Result<(), super::segments::SegmentError> {
    let ledger = OneRollout { instead: None, by_decision: true };
    let now = LogTime::from_micros(round * 1_000_000);
    let arm = ledger.counted_arms(now).remove(0);
    let assigned = DeltaCell {
        rollout: "assigned".into(),
        started_at: arm.started_at,
        arm: arm.arm,
        epoch: arm.epoch,
        slice: 0,
        cluster: 0,
        metric: DECISIONS,
    };
    home.count_requests(vec![(arm, round * 5)], [(assigned, std::mem::take(draws))], now, round * 5)?;
    home.take(&[feedback(round * 5)], moment(&ledger))?;
    home.sync()?;
    if round.is_multiple_of(3)
        && let Some(sealed) = home.seal()?.cloned()
    {
        log.apply(&sealed);
        home.committed(sealed.number)?;
    }
    home.maintain(now, round * 5)
}

#[test]
fn rewards_and_predictions_count_once_whichever_write_fails() {
    const ROUNDS: u64 = 20;
    for kept in [0, 60, 128, 200, 255] {
        for operations in 0.. {
            let mut disk = MemoryStore::default();
            let mut home = RewardJournal::open(disk.clone(), HOME, 1, LIMITS).unwrap();
            disk.fail_after(operations);
            let mut log = Log::default();
            let mut failures = 0;
            for round in 1..=ROUNDS {
                let mut draws = 3;
                while serve_round(&mut home, &mut log, round, &mut draws).is_err() {
                    assert!(home.reopen(disk.clone(), HOME).is_err());
                    failures += 1;
                    disk = disk.after_crash(kept);
                    home = home.reopen(disk.clone(), HOME).unwrap();
                    // The first recovery is followed by another error.
                    if failures == 1 {
                        disk.fail_after(operations % 3);
                    }
                }
            }
            if failures == 0 {
                break;
            }

            let mut restarted = RewardJournal::open(disk.after_crash(0), HOME, 2, LIMITS).unwrap();
            drain(&mut restarted, &mut log);
            let count = |rollout: &str, metric: u8| {
                let cells =
                    log.sums.iter().filter(|(cell, _)| &*cell.rollout == rollout && cell.metric == metric);
                cells.map(|(_, sums)| sums.count).sum::<i64>()
            };
            let counts = [count("digits", PRIMARY), count("digits", DECISIONS), count("assigned", DECISIONS)];
            assert_eq!(counts, [1, 5, 3].map(|each| each * ROUNDS as i64), "{kept} {operations}");
        }
    }
}

#[test]
fn a_journal_whose_files_are_gone_is_not_reopened() {
    let home = RewardJournal::open(MemoryStore::default(), HOME, 1, LIMITS).unwrap();
    let error = home.reopen(MemoryStore::default(), HOME).err().unwrap();
    assert!(error.to_string().ends_with("restart the node"), "{error}");
}
