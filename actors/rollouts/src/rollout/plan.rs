//! Decides what to do with one rollout now. The result depends only on the state of the rollout, the counts of
//! all nodes, log time, and the memory of earlier evaluations. A held rollout is stopped until a user decides how it
//! continues.
//!
//! Versions that no node can serve are checked first, then gates and guardrails, both in every phase. For a
//! running rollout the next question is whether its stage is over, or its arms have a winner. The plan names
//! every condition that is still unmet. A version is never promoted without enough data.

mod absent;
mod arms;
mod holds;
mod stages;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_domain::rollouts::commands::StepHeader;
use starling_domain::rollouts::quality::QualityOutcome;
use starling_domain::rollouts::spec::{Arm, OnFailure, Strategy};
use starling_domain::rollouts::stages::Stage;
use starling_domain::rollouts::{EVIDENCE_MAX, Measure, RolloutOutcome, RolloutPhase};
use starling_domain::{LogIndex, LogTime, Model, NodeId, Ordinal, Rollout, RolloutCommand, State};
use starling_serving::placement::availability::Availability;

use self::holds::PastHolds;
use super::bandit_analysis::BanditAnalysis;
use super::experiment_analysis::{ExperimentAnalysis, RunningPValues};
use super::gates::{GateEffect, GateResult, Streaks, gates_of, judge, streaks_after, tried_versions};
use super::lookback::Lookback;
use super::measures::Measures;
use super::report::NextStep;

#[derive(Debug, Clone, Copy)]
pub struct PlanInput<'a> {
    pub state: &'a State,
    pub rollout: &'a Rollout,
    pub model: &'a Model,
    pub measures: &'a Measures,
    /// The time by the clock of the Raft log (log time).
    pub now: LogTime,
    /// Versions that no live node has had loaded for a while, although some live node has the stable one.
    pub gone: &'a LostVersions,
    pub absent: &'a AbsentVersions,
    /// Live nodes that have not reported their request counts recently. Those counts could change a verdict.
    pub unreported: &'a [NodeId],
    /// Descriptions of the conditions that the route's atomic traffic switch still waits for.
    pub fence_conditions: &'a [String],
    /// Reasons why the counts are unreliable: a feature store that a candidate needs is failing, or counts
    /// were dropped because the table that holds them was full.
    pub outages: &'a [String],
    pub memory: &'a PlanMemory,
}

/// Versions that no node can serve. The value is the reason why a node cannot load the version, if one is
/// known.
pub type LostVersions = BTreeMap<Ordinal, Option<String>>;

/// The versions that no live node holds now. Empty if that is not known.
pub type AbsentVersions = BTreeMap<Ordinal, Availability>;

/// The state that an evaluation leaves for the next one. It is not replicated: a new leader begins without
/// it, and needs one more evaluation before it continues.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PlanMemory {
    /// The run and the stage that the memory belongs to.
    run_and_stage: Option<(LogIndex, u32)>,
    /// Log entry of the last change to the rollout.
    revision: LogIndex,
    /// How many times in a row each gate has had the same verdict.
    streaks: Streaks,
    p_values: RunningPValues,
    /// Earlier snapshots of the counts, for the gates' sliding windows.
    lookback: Lookback,
    past_holds: PastHolds,
}

#[derive(Debug, Clone, PartialEq)]
pub struct RolloutPlan {
    /// The command to propose, if there is one.
    pub command: Option<RolloutCommand>,
    /// Every gate of the stage, for every version that is tried.
    pub gates: Vec<GateResult>,
    /// The arms of an A/B test or a bandit.
    pub arms: ArmsAnalysis,
    /// A description of the next step.
    pub next: NextStep,
    /// Set if the rollout is running but cannot continue without a user.
    pub needs_person: Option<ManualAction>,
    /// The memory for the next evaluation.
    pub memory: PlanMemory,
}

/// A decision that only a user can make. The text describes it and names the command for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManualAction {
    Approval(String),
    /// An A/B test with `decide: manual` has a winner.
    Winner(String),
    /// A quality gate cannot come to its verdict, the rows of jobs cannot be replayed, or all rewards are successes.
    Obstacle(String),
}

#[derive(Debug, Clone, PartialEq, Default)]
pub enum ArmsAnalysis {
    /// The rollout has no arms, or they cannot be evaluated.
    #[default]
    None,
    Experiment(ExperimentAnalysis),
    Bandit(BanditAnalysis),
}

impl ArmsAnalysis {
    pub fn experiment(&self) -> Option<&ExperimentAnalysis> {
        match self {
            Self::Experiment(analysis) => Some(analysis),
            _ => None,
        }
    }
}

/// A command, if there is one, and a description of the next step.
struct StepDecision {
    command: Option<RolloutCommand>,
    next: NextStep,
    needs_person: Option<ManualAction>,
}

impl PlanMemory {
    /// Returns the parts that are still valid. A new stage resets the streaks, and a new run resets everything. The
    /// p-values of arms are reset when a command changes the rollout, because it may have dropped their rewards.
    fn still_valid(&self, rollout: &Rollout) -> Self {
        let run = rollout.started_at;
        let stage = rollout.stage;
        let same_run = self.run_and_stage.is_some_and(|(known_run, _)| known_run == run);
        let same_stage = self.run_and_stage == Some((run, stage));
        let p_values = if !same_run {
            RunningPValues::default()
        } else if self.revision == rollout.revision {
            self.p_values.clone()
        } else {
            self.p_values.without_rewards()
        };
        Self {
            run_and_stage: Some((run, stage)),
            revision: rollout.revision,
            streaks: if same_stage { self.streaks.clone() } else { Streaks::new() },
            p_values,
            lookback: if same_run { self.lookback.clone() } else { Lookback::default() },
            past_holds: if same_run { self.past_holds.clone() } else { PastHolds::default() }.after(rollout),
        }
    }
}

/// Evaluates a rollout once.
pub fn plan(input: &PlanInput<'_>) -> RolloutPlan {
    let rollout = input.rollout;
    let mut memory = input.memory.still_valid(rollout);
    let stage = rollout.current_stage().unwrap_or_else(|| empty_stage(rollout));
    let windows = || gates_of(rollout, &stage).map(|gate| gate.window);
    let has_all_nodes = input.unreported.is_empty();
    memory.lookback = memory.lookback.after(rollout, windows(), input.measures, input.now, has_all_nodes);
    let with_counts =
        |window| Some((window, memory.lookback.last_window(rollout, window, input.measures, input.now)?));
    let last_windows = windows().filter_map(with_counts).collect();
    let mut gates = judge(rollout, input.model, &stage, input.measures, &last_windows, &memory.streaks);
    for gate in &mut gates {
        if gate.effect == GateEffect::Holds && memory.past_holds.has_accepted_outputs(rollout) {
            gate.effect = GateEffect::Informs;
        }
        if let Some(at) = gate.quality.as_ref().and_then(|progress| progress.measured_at) {
            let seconds = input.now.as_micros().saturating_sub(at.as_micros()) / 1_000_000;
            gate.notes.push(format!("measured {seconds} s ago"));
        }
    }
    let arms = arms::analyze(input, &memory.p_values);
    // A step is deferred if it would give traffic to a version that no live node has loaded.
    let decided = absent::defer(input, decide(input, &stage, &gates, &arms, &memory.past_holds));
    memory.streaks = streaks_after(&memory.streaks, &gates);
    if let ArmsAnalysis::Experiment(analysis) = &arms {
        memory.p_values = analysis.kept.clone();
    }
    let StepDecision { command, next, needs_person } = decided;
    RolloutPlan { command, gates, arms, next, needs_person, memory }
}

fn decide(
    input: &PlanInput<'_>,
    stage: &Stage,
    gates: &[GateResult],
    arms: &ArmsAnalysis,
    past_holds: &PastHolds,
) -> StepDecision {
    let rollout = input.rollout;
    if let RolloutPhase::Finished { ending, reason, .. } = &rollout.phase {
        return StepDecision::waiting(format!("nothing: {} ({reason})", outcome_name(*ending)), Vec::new());
    }
    let unservable = unservable(input);
    if !unservable.is_empty() {
        let (versions, reason): (BTreeSet<Ordinal>, Vec<String>) = unservable.into_iter().unzip();
        return roll_back_versions(input, &versions, reason.join("; "), Vec::new());
    }
    if let Some(failed) = roll_back_failed(input, gates, arms) {
        return failed;
    }
    if matches!(rollout.phase, RolloutPhase::Running)
        && let Some(held) = holds::hold(input, gates, past_holds)
    {
        return held;
    }

    match &rollout.phase {
        RolloutPhase::Paused { by, .. } => {
            let resume = format!("`starling rollout resume {}`", rollout.name);
            StepDecision::waiting(format!("nothing: paused by {}", by.as_str()), vec![resume])
        }
        RolloutPhase::Held { reason } => {
            let name = &rollout.name;
            // An inconclusive quality verdict is final and would hold the rollout again, so `resume` is not offered.
            let is_final = rollout.verdicts.iter().any(|(stage, verdict)| {
                *stage == rollout.stage && verdict.outcome == QualityOutcome::Inconclusive
            });
            let resume = if is_final { String::new() } else { format!("`starling rollout resume {name}`, ") };
            let person = format!(
                "a person: {resume}`starling rollout promote {name}` or `starling rollout abort {name}`"
            );
            StepDecision::waiting(format!("nothing: held ({reason})"), vec![person])
        }
        _ => match &rollout.spec.strategy {
            Strategy::AbTest(_) | Strategy::Bandit(_) if !input.outages.is_empty() => StepDecision::waiting(
                "nothing while the counts say little".to_owned(),
                input.outages.to_vec(),
            ),
            Strategy::AbTest(experiment) => arms::decide_experiment(input, experiment, gates, arms),
            Strategy::Bandit(bandit) => arms::decide_bandit(input, bandit, gates, arms),
            _ => stages::decide(input, stage, gates),
        },
    }
}

/// Returns the candidate versions that no node can serve, with the reasons. Each version was ready when it was
/// chosen and cannot be deleted during the rollout, so the nodes must have lost it.
fn unservable(input: &PlanInput<'_>) -> Vec<(Ordinal, String)> {
    let describe_loss = |version: Ordinal| {
        let reason = input.gone.get(&version)?;
        let reason = reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        Some(format!("no live node has {} loaded any more{reason}", input.label(version)))
    };
    let tried = tried_versions(input.rollout).into_iter();
    tried.filter_map(|version| Some((version, describe_loss(version)?))).collect()
}

/// The stable version gets all traffic back. If an experiment has other arms left, only the traffic of these
/// versions is taken away.
fn roll_back_versions(
    input: &PlanInput<'_>,
    versions: &BTreeSet<Ordinal>,
    reason: String,
    evidence: Vec<Measure>,
) -> StepDecision {
    let rollout = input.rollout;
    let is_remaining_candidate =
        |arm: &Arm| arm.version != rollout.stable() && !versions.contains(&arm.version);
    let step = input.step(reason.clone(), evidence);
    if !rollout.arms_taking_part().any(is_remaining_candidate) {
        let what = format!("{} gets everything back: {reason}", input.label(rollout.stable()));
        return StepDecision::with_command(RolloutCommand::RollBack { step }, what);
    }
    let labels: Vec<String> = versions.iter().map(|version| input.label(*version)).collect();
    let what = format!("{} gets nothing any more, and the others go on: {reason}", labels.join(" and "));
    StepDecision::with_command(
        RolloutCommand::Quarantine { step, arms: versions.iter().copied().collect() },
        what,
    )
}

/// A version that failed a gate or a guardrail, with the numbers.
struct Failure {
    version: Ordinal,
    description: String,
    measure: Measure,
}

fn failures(input: &PlanInput<'_>, gates: &[GateResult], arms: &ArmsAnalysis) -> Vec<Failure> {
    let gates = gates.iter().filter(|gate| gate.fails()).map(|gate| {
        let version = gate.version();
        Failure { version, description: gate.summary(input.model), measure: gate.measure() }
    });
    let guardrails = arms.experiment().into_iter().flat_map(ExperimentAnalysis::failed_guardrails);
    let guardrails = guardrails.map(|guarded| {
        let version = guarded.version;
        Failure { version, description: guarded.summary(&input.label(version)), measure: guarded.measure() }
    });
    gates.chain(guardrails).collect()
}

/// Rolls back the versions that have failed, in every phase. With `onFailure: hold`, the rollout is held for
/// a user instead, unless it is already stopped.
fn roll_back_failed(
    input: &PlanInput<'_>,
    gates: &[GateResult],
    arms: &ArmsAnalysis,
) -> Option<StepDecision> {
    let failures = failures(input, gates, arms);
    if failures.is_empty() {
        return None;
    }
    let versions = failures.iter().map(|failure| failure.version).collect();
    let (description, evidence): (Vec<String>, Vec<Measure>) =
        failures.into_iter().map(|failure| (failure.description, failure.measure)).unzip();
    let rollout = input.rollout;
    let reason = description.join("; ");
    match (rollout.spec.on_failure, &rollout.phase) {
        (OnFailure::Rollback, _) => Some(roll_back_versions(input, &versions, reason, evidence)),
        (OnFailure::Hold, RolloutPhase::Running) => {
            let what = format!("a person is asked: {reason}");
            Some(StepDecision::with_command(
                RolloutCommand::Hold { step: input.step(reason, evidence) },
                what,
            ))
        }
        // The rollout is already stopped, and a user decides how it continues.
        (OnFailure::Hold, _) => None,
    }
}

impl PlanInput<'_> {
    fn label(&self, version: Ordinal) -> String {
        label(self.model, version)
    }

    fn step(&self, reason: String, mut evidence: Vec<Measure>) -> StepHeader {
        evidence.truncate(EVIDENCE_MAX);
        StepHeader {
            name: self.rollout.name.clone(),
            expected_revision: self.rollout.revision,
            reason,
            evidence,
        }
    }

    /// Names the nodes whose counts are missing, for messages.
    fn unreported(&self) -> impl Iterator<Item = String> + use<'_> {
        self.unreported.iter().map(|node| format!("what node {node} has counted"))
    }

    /// Log time of the last change of the weights.
    fn last_published(&self) -> LogTime {
        self.rollout.epochs.last().map_or(self.rollout.started, |newest| newest.since)
    }

    /// Log time that is left until a moment; `None` if it has passed.
    fn until(&self, moment: LogTime) -> Option<Duration> {
        let left = moment.as_micros().saturating_sub(self.now.as_micros());
        (left > 0).then(|| Duration::from_micros(left))
    }
}

impl StepDecision {
    fn with_command(command: RolloutCommand, what: String) -> Self {
        let next = NextStep { what, waits_for: Vec::new(), not_before: None };
        Self { command: Some(command), next, needs_person: None }
    }

    fn waiting(what: String, waits_for: Vec<String>) -> Self {
        Self { command: None, next: NextStep { what, waits_for, not_before: None }, needs_person: None }
    }
}

/// Returns the label of a version, or its ordinal if the model does not have it.
pub fn label(model: &Model, version: Ordinal) -> String {
    model.versions.get(&version).map_or_else(|| version.to_string(), |version| version.label.to_string())
}

/// Describes the gates that do not let the rollout pass.
fn open_gates(input: &PlanInput<'_>, gates: &[&GateResult]) -> Vec<String> {
    let open = gates.iter().filter(|gate| !gate.is_cleared());
    open.map(|gate| gate.summary(input.model)).collect()
}

fn evidence_of(gates: &[&GateResult]) -> Vec<Measure> {
    gates.iter().filter(|gate| gate.is_enforced()).map(|gate| gate.measure()).collect()
}

pub fn outcome_name(ending: RolloutOutcome) -> &'static str {
    match ending {
        RolloutOutcome::Promoted => "promoted",
        RolloutOutcome::RolledBack => "rolled back",
        RolloutOutcome::Aborted => "aborted",
        RolloutOutcome::Undone => "undone",
        RolloutOutcome::Completed => "completed",
    }
}

/// A stage without requirements. It is only a fallback, because every valid plan has at least one stage.
fn empty_stage(rollout: &Rollout) -> Stage {
    use starling_domain::rollouts::StageKind;
    use starling_domain::rollouts::spec::Millis;
    Stage {
        kind: StageKind::Experiment,
        weights: rollout.before.clone(),
        shadow: None,
        hold: Millis(0),
        min_requests: 0,
        until_approved: false,
        gates: Vec::new(),
    }
}

#[cfg(test)]
mod arms_tests;
#[cfg(test)]
mod quality_tests;
#[cfg(test)]
mod replay_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod window_tests;
