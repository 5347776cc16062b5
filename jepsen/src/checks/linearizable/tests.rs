//! Tests the check on examples, and against a search through all orders of small random histories.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::checks::CheckOutcome;
use crate::checks::examples::operation;

const INITIAL: (u64, u32) = (10, 0);

fn write(times: (u64, u64), value: u32, answer: CallResult) -> Operation {
    operation(0, times, Call::Write { value }, answer)
}

fn write_at(times: (u64, u64), epoch: u64, value: u32, answer: CallResult) -> Operation {
    operation(0, times, Call::WriteAt { epoch, value }, answer)
}

fn read(times: (u64, u64), epoch: u64, value: u32) -> Operation {
    operation(0, times, Call::Read, CallResult::Value { epoch, value })
}

fn written(epoch: u64) -> CallResult {
    CallResult::Written { epoch }
}

fn passes(operations: &[Operation]) -> bool {
    let operations = [&[read((0, 1), INITIAL.0, INITIAL.1)], operations].concat();
    check(&RunHistory { operations, ..RunHistory::default() }).outcome == CheckOutcome::Passed
}

#[test]
fn a_good_history_passes() {
    assert!(passes(&[
        write((2, 9), 5, written(11)),
        read((3, 4), 10, 0),
        read((5, 6), 11, 5),
        write_at((10, 12), 11, 7, written(12)),
        write_at((11, 13), 11, 8, CallResult::OtherEpoch),
        write((14, 15), 7, CallResult::Unchanged),
    ]));
}

#[test]
fn each_kind_of_violation_is_caught() {
    let first = write((2, 3), 5, written(11));
    let named = |found_epoch| Operation { found_epoch, ..write_at((4, 5), 11, 6, CallResult::OtherEpoch) };
    for (what, second) in [
        ("a stale read", read((4, 5), 10, 0)),
        ("a value that nobody wrote", read((4, 5), 12, 6)),
        ("a value under another epoch", read((4, 5), 12, 5)),
        ("an epoch with two values", read((4, 5), 11, 6)),
        ("an epoch that goes back", write((4, 5), 6, written(9))),
        ("two winners of one race", write_at((2, 5), 10, 6, written(12))),
        ("a refusal without a reason", named(None)),
        ("a refusal by a stale state", named(Some(10))),
        ("a refusal by the expected epoch", named(Some(11))),
        ("an old value that counts as unchanged", write((4, 5), 0, CallResult::Unchanged)),
    ] {
        assert!(!passes(&[first.clone(), second]), "{what}");
    }
}

#[test]
fn a_write_without_an_answer_may_be_seen_once_and_a_refused_one_never() {
    let lost = write((2, 3), 5, CallResult::Unknown);
    assert!(passes(&[lost.clone(), read((4, 5), 10, 0), read((6, 7), 17, 5)]));
    assert!(!passes(&[lost, read((4, 5), 17, 5), write((6, 7), 6, written(18)), read((8, 9), 19, 5)]));
    assert!(!passes(&[read((2, 3), 17, 5), write((4, 5), 5, CallResult::Unknown)]));
    assert!(!passes(&[write((2, 3), 5, CallResult::Refused), read((4, 5), 11, 5)]));
}

#[test]
fn a_stale_read_is_found_behind_hundreds_of_unanswered_writes() {
    let mut operations = Vec::new();
    for step in 1..=500 {
        operations.push(write((step * 10, 0), 500_000 + step as u32, CallResult::Unknown));
        operations.push(write((step * 10 + 1, step * 10 + 2), step as u32, written(10 + step * 2)));
    }
    assert!(passes(&operations));
    operations.push(read((9_000, 9_001), 1_008, 499));
    assert!(!passes(&operations));
}

#[test]
fn a_history_that_does_not_begin_with_a_read_does_not_pass() {
    let operations = vec![write((2, 3), 5, written(11)), read((4, 5), 11, 5)];
    assert_eq!(check(&RunHistory { operations, ..RunHistory::default() }).outcome, CheckOutcome::Failed);
}

/// Tries every order. An unanswered write may be left out, or get any later epoch.
fn search(pending: &[&Operation], (epoch, value): (u64, u32), named_epochs: &[u64]) -> bool {
    let Some(first_return) = pending.iter().filter_map(|operation| operation.returned_ns).min() else {
        return true;
    };
    pending.iter().enumerate().filter(|(_, next)| next.called_ns <= first_return).any(|(index, next)| {
        let is_met = expected_epoch(next).is_none_or(|expected| expected == epoch);
        let states = match (next.answer, written_value(next)) {
            (CallResult::Value { epoch: read, value: got }, _) if (read, got) == (epoch, value) => {
                vec![(read, got)]
            }
            (CallResult::Written { epoch: new }, Some(value)) if is_met && new > epoch => vec![(new, value)],
            (CallResult::OtherEpoch, _) if !is_met && next.found_epoch.is_none_or(|found| found == epoch) => {
                vec![(epoch, value)]
            }
            (CallResult::Refused, _) => vec![(epoch, value)],
            (CallResult::Unknown, Some(value)) if is_met => {
                let later = named_epochs.iter().copied().filter(|named| *named > epoch);
                later.chain([epoch + 1]).map(|new| (new, value)).collect()
            }
            _ => Vec::new(),
        };
        let rest = [&pending[..index], &pending[index + 1..]].concat();
        states.into_iter().any(|state| search(&rest, state, named_epochs))
    })
}

/// Runs six overlapping operations on a correct register, and then falsifies up to two of them. Also returns
/// the epochs that the register has had.
fn random_history(random: &mut StdRng, names_found_epochs: bool) -> (Vec<Operation>, Vec<u64>) {
    let mut states = vec![INITIAL];
    let mut acknowledged = vec![INITIAL.0];
    let mut operations = Vec::new();
    for step in 1..=6_u32 {
        let now = 40 + u64::from(step) * 10;
        let times = (now - random.random_range(0..25), now + random.random_range(0..25));

        let (epoch, value) = states[states.len() - 1];
        let expected = acknowledged[acknowledged.len().saturating_sub(random.random_range(1..=2))];
        let call = match random.random_range(0..4) {
            0 => Call::Read,
            1 => Call::Write { value: step },
            _ => Call::WriteAt { epoch: expected, value: step },
        };
        let is_unanswered = random.random_bool(0.25);
        let answer = match call {
            Call::Read => CallResult::Value { epoch, value },
            _ if is_unanswered && random.random_bool(0.4) => CallResult::Unknown,
            Call::WriteAt { .. } if expected != epoch => CallResult::OtherEpoch,
            _ => {
                states.push((epoch + 10, step));
                acknowledged.extend((!is_unanswered).then_some(epoch + 10));
                written(epoch + 10)
            }
        };
        let answer = if is_unanswered { CallResult::Unknown } else { answer };

        let found_epoch = (names_found_epochs && answer == CallResult::OtherEpoch).then_some(epoch);
        operations.push(Operation { found_epoch, ..operation(0, times, call, answer) });
    }

    for _ in 0..random.random_range(0..=2) {
        let (epoch, value) = states.choose(random).copied().unwrap_or(INITIAL);
        let target = &mut operations[random.random_range(0..6)];
        match (random.random_bool(0.5), target.answer) {
            (true, CallResult::Value { .. }) => target.answer = CallResult::Value { epoch, value },
            (true, CallResult::OtherEpoch) if names_found_epochs => target.found_epoch = Some(epoch),
            (true, CallResult::Unknown) => {
                target.answer = CallResult::Refused;
                target.returned_ns = Some(200);
            }
            _ => {
                target.called_ns = random.random_range(20..120);
                target.returned_ns = target.returned_ns.map(|_| target.called_ns + 5);
            }
        }
    }

    (operations, states.into_iter().map(|(epoch, _)| epoch).collect())
}

#[test]
fn sorting_by_epoch_agrees_with_a_search_through_all_orders() {
    let mut counts = [0; 2];
    for seed in 0..6_000 {
        let names_found_epochs = seed % 2 == 0;
        let (operations, epochs) = random_history(&mut StdRng::seed_from_u64(seed), names_found_epochs);
        let is_linearizable = search(&operations.iter().collect::<Vec<_>>(), INITIAL, &epochs);
        let has_unanswered = operations.iter().any(|operation| operation.answer == CallResult::Unknown);
        // The check may miss a violation only in an older file with unanswered writes.
        if is_linearizable || names_found_epochs || !has_unanswered {
            assert_eq!(passes(&operations), is_linearizable, "seed {seed}: {operations:#?}");
            counts[usize::from(is_linearizable)] += 1;
        }
    }
    assert!(counts.iter().all(|count| *count > 300), "{counts:?}");
}
