//! From feature level 16 on, a rollout can have a gate on model quality, which decides once.

use starling_domain::codec::{decode_state, encode_state};
use starling_domain::rollouts::RolloutEvent;
use starling_domain::rollouts::quality::{GateMetric, QualityOutcome, QualityVerdict, VerdictReason};
use starling_domain::rollouts::spec::{GATE_WINDOW, Gate, GateTest, Micro};
use starling_domain::{Command, Event, LogIndex, Rejection, RolloutCommand, State};

use crate::log::{Log, join, ppm, raise};
use crate::plans::{TestPlan, canary, start};

fn gated() -> TestPlan {
    let test = GateTest::Quality { metric: GateMetric::Rmse, margin: Micro(10_000) };
    TestPlan {
        gates: vec![Gate { test, min_samples: 500, alpha: ppm(50_000), window: GATE_WINDOW }],
        ..canary()
    }
}

fn verdict(outcome: QualityOutcome) -> QualityVerdict {
    QualityVerdict {
        gate: 0,
        outcome,
        labels: 512,
        advantage: Micro(-3),
        lower: Micro(-9),
        upper: Micro(4),
        reason: None,
    }
}

fn with_reason() -> QualityVerdict {
    QualityVerdict { reason: Some(VerdictReason::UnscoredRows(7)), ..verdict(QualityOutcome::Failed) }
}

fn record(run: LogIndex, verdict: QualityVerdict) -> Command {
    Command::Rollout(RolloutCommand::RecordVerdict { name: "trial".parse().unwrap(), run, verdict })
}

pub fn commands() -> Vec<(String, Command)> {
    vec![
        ("command-0711-v1".to_owned(), record(LogIndex::new(9), verdict(QualityOutcome::Failed))),
        ("command-0711-v2".to_owned(), record(LogIndex::new(9), with_reason())),
    ]
}

pub fn events() -> Vec<(String, Event)> {
    let event =
        |verdict| Event::Rollout(RolloutEvent::RolloutMeasured { name: "trial".parse().unwrap(), verdict });
    vec![
        ("event-870d-v1".to_owned(), event(verdict(QualityOutcome::Passed))),
        ("event-870d-v2".to_owned(), event(with_reason())),
    ]
}

fn at_level(level: u32) -> Log {
    let mut log = Log::for_rollouts();
    log.accept(join(1, level));
    log.accept(raise(level));
    log
}

fn measured() -> (Log, LogIndex) {
    let mut log = at_level(16);
    log.accept(start("trial", gated()));
    let run = log.state.rollouts.get("trial").unwrap().started_at;
    log.accept(record(run, verdict(QualityOutcome::Inconclusive)));
    (log, run)
}

pub fn full_state() -> State {
    measured().0.state
}

pub fn state_with_reason() -> State {
    let mut log = at_level(17);
    log.accept(start("trial", gated()));
    log.accept(record(log.state.rollouts.get("trial").unwrap().started_at, with_reason()));
    log.state
}

#[test]
fn members_that_cannot_read_a_reason_never_meet_one() {
    let (mut log, run) = measured();
    assert!(matches!(log.refuse(record(run, with_reason())), Rejection::FeatureNotEnabled { .. }));
}

#[test]
fn only_the_first_verdict_of_a_run_counts() {
    let (mut log, run) = measured();
    assert_eq!(log.apply(record(run, verdict(QualityOutcome::Passed))).0, vec![]);
    let of_other_run = record(LogIndex::new(1), verdict(QualityOutcome::Passed));
    assert!(matches!(log.refuse(of_other_run), Rejection::RevisionMismatch { .. }));
    let read = decode_state(&encode_state(&log.state)).unwrap();
    let found = read.rollouts.get("trial").unwrap().verdict_of(&gated().gates[0]);
    assert_eq!(found, Some((0, verdict(QualityOutcome::Inconclusive))));
}

#[test]
fn members_that_do_not_know_the_gate_never_meet_it() {
    let plan = TestPlan { new_inputs: vec!["tenure".to_owned()], ..gated() };
    assert!(matches!(at_level(15).refuse(start("trial", plan)), Rejection::FeatureNotEnabled { .. }));
}

#[test]
fn each_metric_has_its_own_name() {
    assert!(GateMetric::ALL.iter().all(|(name, metric)| metric.name() == *name));
}
