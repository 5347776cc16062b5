//! Plans of rollouts, commands about them, and a log in which rollouts can begin.

use starling_domain::rollouts::commands::StepHeader;
use starling_domain::rollouts::learning::PRIMARY;
use starling_domain::rollouts::spec::{
    Arm, Bandit, BanditPolicy, CanaryStep, Correction, Experiment, Gate, GateTest, Micro, Millis, Pause,
    Reward, RewardKind, RolloutSpec, Strategy, Validation,
};
use starling_domain::rollouts::{Credits, FeedbackDelta, Measure, RewardSum, RewardTotals};
use starling_domain::routes::shadows::{Agreement, Comparison};
use starling_domain::{
    Command, Epoch, LogIndex, LogTime, ModelCommand, NodeId, Ordinal, Rejection, Rollout, RolloutCommand,
    Route, VersionRef,
};

use crate::log::{Log, SECOND_MICROS, join, model, ppm, raise};

pub type TestPlan = RolloutSpec<VersionRef>;

pub const PERCENT: u32 = 10_000;
/// All traffic.
pub const TOTAL_PPM: u32 = 1_000_000;
/// Id of the only member.
pub const NODE: u64 = 1_000;

impl Log {
    /// A log at feature level 5 with the model `digits`: `v1` has all traffic, `v2` and `v3` are ready.
    pub fn for_rollouts() -> Self {
        let mut log = Self::founded();
        log.accept(join(1, 5));
        log.accept(raise(5));
        for (label, digest) in [("v1", 1), ("v2", 2), ("v3", 3)] {
            log.push_ready("digits", label, digest);
        }
        log
    }

    /// [`Log::for_rollouts`] with this plan running under the name `trial`.
    pub fn running(plan: TestPlan) -> Self {
        let mut log = Self::for_rollouts();
        log.accept(start("trial", plan));
        log
    }

    /// Advances the log time.
    pub fn wait(&mut self, seconds: u64) {
        self.log_time_micros += seconds * SECOND_MICROS;
    }

    pub fn trial(&self) -> Rollout {
        Rollout::clone(self.state.rollouts.get("trial").expect("started"))
    }

    pub fn route(&self) -> Route {
        Route::clone(self.state.routes.get("digits").expect("there"))
    }

    /// Ordinals and weights of the route of `digits`.
    pub fn weights(&self) -> Vec<(u64, u32)> {
        self.route().weights.iter().map(|(version, weight)| (version.get(), weight.get())).collect()
    }

    /// The step of a controller that has just read `trial`.
    pub fn step(&self) -> StepHeader {
        step("trial", self.trial().revision.get())
    }

    /// Rewards of `trial` for decisions of its newest epoch.
    pub fn reward(&self, version: u64, slice: u32, count: i64) -> RewardSum {
        let trial = self.trial();
        RewardSum {
            rollout: trial.name.clone(),
            started_at: trial.started_at,
            arm: Ordinal::new(version),
            epoch: trial.epochs.last().expect("begun").epoch,
            cluster: 0,
            slice,
            metric: PRIMARY,
            totals: totals(count),
        }
    }

    /// The rewards that `trial` has learnt from: slice, arm, stratum, cluster and count.
    pub fn learnt(&self) -> Vec<(u32, u64, u32, u8, i64)> {
        let trial = self.trial();
        let cells = trial.learning.cells();
        cells
            .map(|(cell, totals)| (cell.slice, cell.arm.get(), cell.stratum, cell.cluster, totals.count))
            .collect()
    }
}

/// The totals of `count` rewards with the value 1.
pub fn totals(count: i64) -> RewardTotals {
    let count_wide = i128::from(count);
    RewardTotals { count, sum: count_wide << 24, sum_of_squares: count_wide << 48 }
}

pub fn version(text: &str) -> VersionRef {
    text.parse().unwrap()
}

fn plan(strategy: Strategy<VersionRef>) -> TestPlan {
    RolloutSpec {
        inconclusive_after: Millis::from_secs(600),
        interval: Millis::from_secs(1),
        ..RolloutSpec::new(model("digits"), version("v1"), strategy)
    }
}

/// A canary with 5 % for ten seconds, 25 % until approved, and 100 % for ten seconds.
pub fn canary() -> TestPlan {
    let step = |percent: u32, pause| CanaryStep { weight: ppm(percent * PERCENT), pause, gates: vec![] };
    let ten_seconds = Pause::For(Millis::from_secs(10));
    let steps = vec![step(5, ten_seconds), step(25, Pause::UntilApproved), step(100, ten_seconds)];
    plan(Strategy::Canary { to: version("v2"), steps })
}

/// Ten seconds of copies, then 10 %, 50 % and 100 %. Each step but the last takes ten seconds. Afterwards
/// blue is kept warm for an hour.
pub fn blue_green() -> TestPlan {
    plan(Strategy::BlueGreen {
        to: version("v2"),
        validate: Some(validation()),
        steps: vec![ppm(10 * PERCENT), ppm(50 * PERCENT), ppm(TOTAL_PPM)],
        every: Millis::from_secs(10),
        keep_warm: Millis::from_secs(3_600),
    })
}

/// Copies every request for ten seconds.
pub fn validation() -> Validation {
    Validation {
        hold: Millis::from_secs(10),
        min_requests: 100,
        portion: ppm(TOTAL_PPM),
        when: vec![],
        comparison: Comparison { outputs: vec![], others: Agreement::TopOne },
    }
}

pub fn shadowing() -> TestPlan {
    plan(Strategy::Shadow { to: version("v2"), validation: validation() })
}

pub fn arm(name: &str, of: &str, percent: u32) -> Arm<VersionRef> {
    Arm { name: name.parse().unwrap(), version: version(of), weight: ppm(percent * PERCENT) }
}

pub fn conversion() -> Reward {
    reward(RewardKind::Conversion)
}

pub fn reward(kind: RewardKind) -> Reward {
    Reward { kind, higher_is_better: true, labels: vec![], missing: None }
}

/// Two equal arms for 64 minutes at most. Slices are minutes.
pub fn ab_test() -> TestPlan {
    plan(Strategy::AbTest(Experiment {
        arms: vec![arm("control", "v1", 50), arm("treatment", "v2", 50)],
        metric: conversion(),
        alpha: ppm(5 * PERCENT),
        correction: Correction::Holm,
        decide_automatically: true,
        enrolment: ppm(TOTAL_PPM),
        min_rewards: 100,
        max_duration: Millis::from_secs(64 * 60),
        guardrails: vec![],
    }))
}

/// Two equal arms at the beginning, and new weights every ten seconds. Slices are seconds.
pub fn bandit() -> TestPlan {
    plan(Strategy::Bandit(Bandit {
        arms: vec![arm("old", "v1", 50), arm("new", "v2", 50)],
        policy: BanditPolicy::Thompson,
        reward: conversion(),
        floor: ppm(PERCENT),
        half_life: Some(Millis::from_secs(8)),
        publish_every: Millis::from_secs(10),
        enrolment: ppm(TOTAL_PPM),
        stop: None,
    }))
}

pub fn gate(test: GateTest) -> Gate {
    Gate { test, min_samples: 100, alpha: ppm(5 * PERCENT), window: Millis(300_000) }
}

pub fn start(name: &str, plan: TestPlan) -> Command {
    started(name, plan, false)
}

pub fn start_again(name: &str, plan: TestPlan) -> Command {
    started(name, plan, true)
}

fn started(name: &str, plan: TestPlan, again: bool) -> Command {
    rollout(RolloutCommand::Start { name: name.parse().unwrap(), spec: Box::new(plan), again })
}

pub fn pause(name: &str) -> Command {
    rollout(RolloutCommand::Pause { name: name.parse().unwrap() })
}

pub fn resume(name: &str) -> Command {
    rollout(RolloutCommand::Resume { name: name.parse().unwrap() })
}

pub fn promote(name: &str) -> Command {
    rollout(RolloutCommand::Promote { name: name.parse().unwrap(), full: false, winner: None })
}

pub fn promote_fully(name: &str) -> Command {
    rollout(RolloutCommand::Promote { name: name.parse().unwrap(), full: true, winner: None })
}

pub fn promote_winner(name: &str, winner: &str) -> Command {
    let winner = Some(version(winner));
    rollout(RolloutCommand::Promote { name: name.parse().unwrap(), full: false, winner })
}

pub fn abort(name: &str) -> Command {
    rollout(RolloutCommand::Abort { name: name.parse().unwrap(), reason: String::new() })
}

pub fn undo(name: &str) -> Command {
    rollout(RolloutCommand::Undo { name: name.parse().unwrap() })
}

pub fn set_arms(name: &str, arms: Vec<Arm<VersionRef>>) -> Command {
    rollout(RolloutCommand::SetArms { name: name.parse().unwrap(), arms })
}

/// Retracts the rewards between two log times, in seconds.
pub fn drop_learning(name: &str, from: u64, to: u64) -> Command {
    let at = |seconds: u64| LogTime::from_micros(seconds * SECOND_MICROS);
    rollout(RolloutCommand::DropLearning { name: name.parse().unwrap(), from: at(from), to: at(to) })
}

/// The step of a controller that has read `name` at this revision.
pub fn step(name: &str, revision: u64) -> StepHeader {
    StepHeader {
        name: name.parse().unwrap(),
        expected_revision: LogIndex::new(revision),
        reason: "the numbers say so".to_owned(),
        evidence: vec![evidence()],
    }
}

pub fn evidence() -> Measure {
    Measure {
        what: "errorRate".to_owned(),
        version: Some(Ordinal::new(2)),
        value: Micro(2_500),
        lower: Some(Micro(1_000)),
        upper: None,
        samples: 4_000,
        threshold: None,
        alpha: None,
    }
}

pub fn advance(step: StepHeader, stage: u32) -> Command {
    rollout(RolloutCommand::Advance { step, stage })
}

pub fn roll_back(step: StepHeader) -> Command {
    rollout(RolloutCommand::RollBack { step })
}

pub fn hold(step: StepHeader) -> Command {
    rollout(RolloutCommand::Hold { step })
}

/// `weights` are pairs of ordinal and percentage.
pub fn publish(step: StepHeader, weights: &[(u64, u32)]) -> Command {
    let weights = weights.iter().map(|(version, percent)| (Ordinal::new(*version), ppm(percent * PERCENT)));
    rollout(RolloutCommand::Publish { step, weights: weights.collect() })
}

pub fn recall(name: &str, version_name: &str) -> Command {
    Command::Model(ModelCommand::Recall { model: model(name), version: version(version_name) })
}

pub fn quarantine(step: StepHeader, arms: &[u64]) -> Command {
    let arms = arms.iter().map(|arm| Ordinal::new(*arm)).collect();
    rollout(RolloutCommand::Quarantine { step, arms })
}

pub fn conclude(step: StepHeader, winner: Option<u64>) -> Command {
    rollout(RolloutCommand::Conclude { step, winner: winner.map(Ordinal::new) })
}

pub fn feedback(node: u64, sequence: u64, sums: Vec<RewardSum>) -> Command {
    credited(node, sequence, sums, vec![])
}

/// Records rewards together with the decisions to which they belong.
pub fn credited(node: u64, sequence: u64, sums: Vec<RewardSum>, credits: Vec<Credits>) -> Command {
    let node = NodeId::new(node);
    rollout(RolloutCommand::RecordFeedback(FeedbackDelta { node, sequence, sums, credits }))
}

fn rollout(command: RolloutCommand) -> Command {
    Command::Rollout(command)
}

pub fn not_over(stage: u32) -> Rejection {
    Rejection::StageNotOver { rollout: "trial".parse().unwrap(), stage }
}

pub fn epoch(index: u64) -> Epoch {
    Epoch::new(index)
}
