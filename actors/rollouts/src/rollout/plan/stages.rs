//! Decides the next step of a rollout that goes from stage to stage: whether a stage is over, what it still waits for,
//! and what happens if its gates are inconclusive. An open gate is one that has not passed yet. A held rollout is
//! stopped until a user decides how it continues.
//!
//! A stage also waits for nodes that have not reported their counts, for an unfinished atomic traffic switch
//! (`fence_conditions`), and for the end of `outages` that make the counts unreliable.

use std::time::Duration;

use starling_domain::rollouts::spec::OnInconclusive;
use starling_domain::rollouts::stages::{Stage, StageKind};
use starling_domain::{LogTime, Ordinal, RolloutCommand};
use starling_monitoring::inference_log::replay::REPLAYED_DAYS;

use super::super::gates::GateResult;
use super::super::job_replay::{Replay, following_jobs};
use super::super::report::NextStep;
use super::{ManualAction, PlanInput, StepDecision, evidence_of, open_gates};

pub(super) fn decide(input: &PlanInput<'_>, stage: &Stage, gates: &[GateResult]) -> StepDecision {
    let rollout = input.rollout;
    let over_at = rollout.stage_since.plus_micros(stage.hold.as_micros());
    let not_before = input.until(over_at);
    let gates: Vec<&GateResult> = gates.iter().collect();
    let is_replaying = input.measures.replay_in(stage) == Some(&Replay::Pending);
    let replay_obstacle = replay_obstacle(input, stage);
    let mut open = open_gates(input, &gates);
    open.extend(is_replaying.then(|| "the replay of the rows of jobs".to_owned()));
    open.extend(replay_obstacle.iter().map(|(_, problem)| problem.clone()));
    let too_few = too_few_requests(input, stage);
    let approval = (stage.until_approved && !rollout.approved)
        .then(|| format!("approval: `starling rollout promote {}`", rollout.name));

    let mut waits_for: Vec<String> = Vec::new();
    waits_for.extend(not_before.map(describe_time_left));
    waits_for.extend(approval.clone());
    waits_for.extend(too_few.clone());
    waits_for.extend(open.iter().cloned());
    waits_for.extend(input.unreported());
    waits_for.extend(input.fence_conditions.iter().chain(input.outages).cloned());
    let what = describe_next(input, stage);
    if waits_for.is_empty() {
        return advance_or_finish(input, &gates, describe_stage_end(rollout.stage, &gates), what);
    }
    // The stage cannot end yet. It waits until a timeout, unless more time cannot change any gate's verdict.
    let is_final = too_few.is_none()
        && input.outages.is_empty()
        && replay_obstacle.is_none()
        && gates.iter().all(|gate| gate.is_cleared() || gate.is_final());
    let timeout = if is_final { 0 } else { rollout.spec.inconclusive_after.as_micros() };
    let obstacles = gates.iter().filter_map(|gate| Some((gate.obstacle_since()?, gate.summary(input.model))));
    let blocked = obstacles.chain(replay_obstacle).min_by_key(|(since, _)| *since);
    // A quality gate waits for labels without a timeout. If anything else (an obstacle) blocks it, the timeout starts
    // no earlier than the obstacle appeared, because the wait for labels may already have taken weeks.
    let timeout_starts_at = blocked.as_ref().map_or(over_at, |(since, _)| over_at.max(*since));
    let awaits_labels = blocked.is_none() && gates.iter().any(|gate| gate.awaits_labels());
    let keeps_waiting =
        awaits_labels || is_replaying || input.until(timeout_starts_at.plus_micros(timeout)).is_some();
    // Approval is requested once the gates have passed, and also once they have timed out. That request is the
    // user's only notice of the timeout, because `onInconclusive` does not apply while approval is missing.
    let is_done_waiting_for_gates = open.is_empty() || !keeps_waiting;
    let needs_approval = approval.is_some() && is_done_waiting_for_gates && input.fence_conditions.is_empty();
    let needs_person = if needs_approval {
        Some(approval_needed(input, &what, !open.is_empty()))
    } else {
        blocked.as_ref().map(|(_, problem)| ManualAction::Obstacle(problem.clone()))
    };
    let waiting =
        StepDecision { command: None, next: NextStep { what, waits_for, not_before }, needs_person };
    let all_nodes_current = input.unreported.is_empty() && input.fence_conditions.is_empty();
    let lacks_only_evidence = not_before.is_none() && approval.is_none() && all_nodes_current;
    if !lacks_only_evidence || keeps_waiting {
        return waiting;
    }

    // During an outage, the rollout neither rolls back nor advances.
    if !input.outages.is_empty() {
        let reason = format!("the rollout has waited in vain for {}", input.outages.join("; "));
        let step = input.step(reason.clone(), evidence_of(&gates));
        return StepDecision::with_command(
            RolloutCommand::Hold { step },
            format!("a person is asked: {reason}"),
        );
    }
    // The wait is over without a verdict, so the plan's `onInconclusive` applies.
    let mut missing: Vec<String> = too_few.iter().cloned().collect();
    missing.extend(open.iter().cloned());
    let message = if open.is_empty() { "there was too little traffic" } else { "the gates could not tell" };
    let waited = if is_final { String::new() } else { format!(" for {} s", timeout / 1_000_000) };
    let reason = format!("{message}{waited}: {}", missing.join("; "));
    let action = match rollout.spec.on_inconclusive {
        OnInconclusive::Promote if blocked.is_some() => OnInconclusive::Hold,
        planned => planned,
    };
    inconclusive_step(input, stage, &gates, action, &reason, too_few.is_none()).unwrap_or(waiting)
}

/// The step for a stage whose wait is over without a verdict. `None` if it must keep waiting.
fn inconclusive_step(
    input: &PlanInput<'_>,
    stage: &Stage,
    gates: &[&GateResult],
    action: OnInconclusive,
    reason: &str,
    has_enough_requests: bool,
) -> Option<StepDecision> {
    Some(match action {
        OnInconclusive::Hold => {
            let step = input.step(reason.to_owned(), evidence_of(gates));
            StepDecision::with_command(RolloutCommand::Hold { step }, format!("a person is asked: {reason}"))
        }
        OnInconclusive::Rollback => {
            let step = input.step(reason.to_owned(), evidence_of(gates));
            let what = format!("{} gets everything back: {reason}", input.label(input.rollout.stable()));
            StepDecision::with_command(RolloutCommand::RollBack { step }, what)
        }
        OnInconclusive::Promote => {
            let enough = has_enough_requests
                && gates.iter().all(|gate| gate.is_cleared() || gate.is_inconclusive_with_samples());
            // A version is never promoted without enough data, whatever the plan says.
            if !enough {
                return None;
            }
            let what = describe_next(input, stage);
            advance_or_finish(input, gates, format!("{reason}; the plan goes on then"), what)
        }
    })
}

fn describe_time_left(left: Duration) -> String {
    match left.as_secs_f64().ceil() {
        seconds @ ..120.0 => format!("{seconds} s to pass"),
        seconds @ ..7_200.0 => format!("{} min to pass", (seconds / 60.0).ceil()),
        seconds => format!("{:.1} h to pass", seconds / 3_600.0),
    }
}

fn describe_stage_end(stage_index: u32, gates: &[&GateResult]) -> String {
    let passed: Vec<_> = gates.iter().filter(|gate| gate.is_enforced()).map(|gate| gate.name()).collect();
    if gates.is_empty() {
        format!("stage {} is over and has no gates", stage_index + 1)
    } else if passed.is_empty() {
        format!("stage {} is over, and its gates have nothing to look at", stage_index + 1)
    } else {
        format!("stage {} is over and its gates pass: {}", stage_index + 1, passed.join(", "))
    }
}

/// `next` describes the step that follows the approval.
fn approval_needed(input: &PlanInput<'_>, next: &str, has_open_gates: bool) -> ManualAction {
    let gates = if has_open_gates { ", and its gates are still inconclusive" } else { "" };
    let name = &input.rollout.name;
    ManualAction::Approval(format!(
        "waiting for approval{gates} (next: {next}); approve it with `starling rollout promote {name}`"
    ))
}

/// Goes on to the next stage, or ends the rollout.
fn advance_or_finish(
    input: &PlanInput<'_>,
    gates: &[&GateResult],
    reason: String,
    what: String,
) -> StepDecision {
    let rollout = input.rollout;
    let step = input.step(reason, evidence_of(gates));
    let next = rollout.stage + 1;
    let command = if (next as usize) < rollout.spec.stages().len() {
        RolloutCommand::Advance { step, stage: next }
    } else {
        RolloutCommand::Conclude { step, winner: None }
    };
    StepDecision::with_command(command, what)
}

/// Describes how many requests the stage still needs. Even without any gate, it needs at least one, unless a user
/// has approved the end of the stage and the candidate has declined no request.
fn too_few_requests(input: &PlanInput<'_>, stage: &Stage) -> Option<String> {
    let candidate = *input.rollout.spec.candidate()?;
    let replayed = input.measures.replayed_in(stage).cloned().unwrap_or_default();
    let (have, rows, what) = match stage.kind {
        StageKind::Validate => {
            (input.measures.compared_count(candidate), replayed.compared, "copies compared")
        }
        _ => (input.measures.served_count(candidate), replayed.scored, "requests answered by the candidate"),
    };
    let (have, what) = if rows > have { (rows, "replayed rows") } else { (have, what) };
    let has_declined = input.measures.requests.get(&candidate).is_some_and(|cell| cell.declined > 0);
    let needs_any_request = !input.rollout.approved || has_declined;
    let need = if needs_any_request { stage.min_requests.max(1) } else { stage.min_requests };
    (have < need).then(|| format!("{have} of {need} {what}{}", job_advice(input, stage).unwrap_or_default()))
}

/// Explains how the rows of a job can count, if the stage has neither requests nor such rows.
fn job_advice(input: &PlanInput<'_>, stage: &Stage) -> Option<String> {
    let has_requests = input.measures.requests.values().any(|cell| cell.requests > 0);
    let lacks_rows = match input.measures.replay_in(stage) {
        Some(Replay::Done(counts)) => counts.rows() == 0,
        Some(Replay::Pending | Replay::Blocked { .. }) => false,
        None => input.measures.replay.is_none(),
    };
    if has_requests || !lacks_rows {
        return None;
    }

    let (resource, job) =
        following_jobs(input.state, input.rollout).max_by_key(|(_, job)| job.replay_for_gates)?;
    let name = &resource.key.name;
    let remedy = if job.replay_for_gates == Some(true) {
        format!("job {name} has logged no rows of another version in {REPLAYED_DAYS} days: run it")
    } else {
        format!("the rows of job {name} do not count: set its `capture` and `replayForGates`, and run it")
    };
    Some(format!(" ({remedy}, or use `starling rollout promote {}`)", input.rollout.name))
}

/// The time since which the rows of jobs cannot be replayed, and the reason.
fn replay_obstacle(input: &PlanInput<'_>, stage: &Stage) -> Option<(LogTime, String)> {
    let Replay::Blocked { problem, since } = input.measures.replay_in(stage)? else { return None };
    Some((*since, format!("the rows of jobs with `replayForGates` cannot be replayed, because {problem}")))
}

fn describe_next(input: &PlanInput<'_>, stage: &Stage) -> String {
    let rollout = input.rollout;
    let stages = rollout.spec.stages();
    let candidate = rollout.spec.candidate().map(|candidate| input.label(*candidate)).unwrap_or_default();
    let weight_of = |stage: &Stage, version: Ordinal| {
        stage.weights.iter().find(|(ordinal, _)| *ordinal == version).map_or(0, |(_, weight)| weight.get())
    };
    match (stages.get(rollout.stage as usize + 1), rollout.spec.candidate()) {
        (Some(next), Some(version)) => {
            format!("{candidate} gets {} %", f64::from(weight_of(next, *version)) / 10_000.0)
        }
        (None, _) if stage.kind == StageKind::Validate => {
            format!("the comparison of {candidate} is complete")
        }
        _ => format!("{candidate} is promoted"),
    }
}
