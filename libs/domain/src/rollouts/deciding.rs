//! Turns commands about rollouts into events or rejections. Every node computes the same result, without side effects.
//! A held rollout waits for a user.

use std::sync::Arc;

use super::super::{
    EntryContext, Event, LogIndex, LogTime, Model, ModelEvent, ModelName, Ordinal, PartsPerMillion, Phase,
    Rejection, RolloutName, Route, State, Version, VersionRef,
};
use super::check::{SpecProblem, checked, checked_arms, ready_version};
use super::commands::{RolloutCommand, RolloutEvent, StepHeader};
use super::credits::{CREDITS_PER_DELTA_MAX, are_within_limits};
use super::learning::{DROPPED_MAX, FeedbackDelta, SUMS_PER_DELTA_MAX};
use super::quarantine::quarantine;
use super::spec::{Arm, Bandit, Millis, RolloutSpec, Strategy};
use super::stages::weights_of;
use super::{
    ACTIVE_MAX, BY_DECISION_SINCE, EVIDENCE_MAX, Measure, REASON_CHARACTERS_MAX, Rollout, RolloutOutcome,
    RolloutPhase, SECOND_FORMAT_SINCE, STRATA_MAX, Weights,
};

/// The reason of a step that a user has forced with `promote`.
pub const MANUAL_PROMOTION_REASON: &str = "promoted by a person";

pub(super) type DecideResult = Result<Vec<Event>, Rejection>;

pub(in super::super) fn decide(
    state: &State,
    context: &EntryContext,
    command: &RolloutCommand,
) -> DecideResult {
    match command {
        RolloutCommand::Start { name, spec, again } => start(state, name, spec, *again),
        RolloutCommand::Pause { name } => pause(state, name),
        RolloutCommand::Resume { name } => resume(state, name),
        RolloutCommand::Promote { name, full, winner } => promote(state, name, *full, winner.as_ref()),
        RolloutCommand::Abort { name, reason } => abort(state, name, reason),
        RolloutCommand::Undo { name } => undo(state, context, name),
        RolloutCommand::SetArms { name, arms } => set_arms(state, name, arms),
        RolloutCommand::DropLearning { name, from, to } => drop_learning(state, name, *from, *to),
        RolloutCommand::Steer { name, expected_revision, act } => {
            require_unchanged(find(state, name)?, *expected_revision)?;
            decide(state, context, &act.clone().command(name.clone()))
        }
        RolloutCommand::Advance { step, stage } => advance(state, step, *stage),
        RolloutCommand::RollBack { step } => roll_back(state, step),
        RolloutCommand::Hold { step } => hold(state, step),
        RolloutCommand::Publish { step, weights } => publish(state, step, weights),
        RolloutCommand::Quarantine { step, arms } => quarantine(state, step, arms),
        RolloutCommand::Conclude { step, winner } => conclude(state, step, *winner),
        RolloutCommand::RecordVerdict { name, run, verdict } => {
            super::quality::record(state, name, *run, *verdict)
        }
        RolloutCommand::RecordFeedback(delta) => record_feedback(state, delta),
    }
}

fn start(state: &State, name: &RolloutName, spec: &RolloutSpec<VersionRef>, again: bool) -> DecideResult {
    let model =
        state.models.get(spec.model.as_str()).ok_or_else(|| Rejection::UnknownModel(spec.model.clone()))?;
    if let Some(known) = state.rollouts.get(name.as_str())
        && !(again && known.is_over())
    {
        if known.was_requested(model, spec) {
            return Ok(vec![]);
        }
        return Err(Rejection::RolloutExists { rollout: name.clone(), is_over: known.is_over() });
    }
    let route =
        state.routes.get(spec.model.as_str()).ok_or_else(|| Rejection::NoRoute(spec.model.clone()))?;
    require_no_owner(state, &spec.model)?;
    if state.rollouts.active_count() >= ACTIVE_MAX {
        let what = "the number of rollouts that are not over".to_owned();
        return Err(Rejection::LimitReached { what, limit: ACTIVE_MAX as u64 });
    }
    let spec = checked(name, model, route, spec, state.cluster.feature_level)?;
    let weights = spec.stages().into_iter().next().map(|stage| stage.weights).unwrap_or_default();
    Ok(event(RolloutEvent::RolloutStarted { name: name.clone(), spec: Box::new(spec), weights }))
}

fn pause(state: &State, name: &RolloutName) -> DecideResult {
    let rollout = unfinished(state, name)?;
    match rollout.phase {
        RolloutPhase::Running => Ok(event(RolloutEvent::RolloutPaused { name: name.clone() })),
        _ => Ok(vec![]),
    }
}

fn resume(state: &State, name: &RolloutName) -> DecideResult {
    let rollout = unfinished(state, name)?;
    match rollout.phase {
        RolloutPhase::Running => Ok(vec![]),
        _ => Ok(event(RolloutEvent::RolloutResumed { name: name.clone() })),
    }
}

fn promote(state: &State, name: &RolloutName, full: bool, winner: Option<&VersionRef>) -> DecideResult {
    let rollout = unfinished(state, name)?;
    if !rollout.spec.arms().is_empty() {
        let model = model_of(state, rollout)?;
        let winner = winner.ok_or_else(|| Rejection::WinnerNeeded(name.clone()))?;
        let winner = ready_version(model, winner)?;
        require_arm(rollout, winner)?;
        return Ok(finish_with_winner(rollout, winner, MANUAL_PROMOTION_REASON, &[]));
    }
    if winner.is_some() {
        return Err(Rejection::NotAnExperiment(name.clone()));
    }
    if !full && let Some(events) = approve(rollout) {
        return Ok(events);
    }
    let stages = rollout.spec.stages();
    let last = stages.len().saturating_sub(1) as u32;
    if rollout.stage >= last {
        return Ok(finish_after_last_stage(state, rollout, MANUAL_PROMOTION_REASON, &[]));
    }
    if let Some(candidate) = rollout.spec.candidate() {
        require_ready(model_of(state, rollout)?, *candidate)?;
    }
    let next = if full { last } else { rollout.stage + 1 };
    let weights = stages.into_iter().nth(next as usize).map(|stage| stage.weights).unwrap_or_default();
    Ok(advanced(name, next, weights, MANUAL_PROMOTION_REASON, &[]))
}

/// Approves a stage that waits for a user and is not held. The stage ends once its gates pass, since an
/// approval does not overrule them. `None` if there is nothing to approve.
fn approve(rollout: &Rollout) -> Option<Vec<Event>> {
    if !rollout.current_stage()?.until_approved || matches!(rollout.phase, RolloutPhase::Held { .. }) {
        return None;
    }
    let name = &rollout.name;
    let mut events = Vec::new();
    if matches!(rollout.phase, RolloutPhase::Paused { .. }) {
        events.extend(event(RolloutEvent::RolloutResumed { name: name.clone() }));
    }
    if !rollout.approved {
        events.extend(event(RolloutEvent::RolloutApproved { name: name.clone() }));
    }
    Some(events)
}

fn abort(state: &State, name: &RolloutName, reason: &str) -> DecideResult {
    let rollout = unfinished(state, name)?;
    let reason = if reason.is_empty() { "aborted by a person" } else { reason };
    Ok(finished(name, RolloutOutcome::Aborted, all_traffic_to(rollout.stable()), reason, &[]))
}

fn undo(state: &State, context: &EntryContext, name: &RolloutName) -> DecideResult {
    let rollout = find(state, name)?;
    let ending = match &rollout.phase {
        RolloutPhase::Finished { ending, .. } => *ending,
        _ => return abort(state, name, "undone by a person"),
    };
    if ending != RolloutOutcome::Promoted {
        return Ok(vec![]);
    }
    let model = &rollout.spec.model;
    require_no_owner(state, model)?;
    let route = state.routes.get(model.as_str()).ok_or_else(|| Rejection::NoRoute(model.clone()))?;
    if !has_final_weights(rollout, route) {
        return Err(Rejection::RouteMoved { rollout: name.clone(), model: model.clone() });
    }
    let found = model_of(state, rollout)?;
    for (ordinal, _) in &rollout.before {
        require_ready(found, *ordinal)?;
    }
    let reason = format!("undone by {}", context.principal.as_str());
    Ok(finished(name, RolloutOutcome::Undone, rollout.before.clone(), &reason, &[]))
}

/// Whether the route still has the weights that the rollout left.
fn has_final_weights(rollout: &Rollout, route: &Route) -> bool {
    route.weights == rollout.after
}

fn set_arms(state: &State, name: &RolloutName, arms: &[Arm<VersionRef>]) -> DecideResult {
    let rollout = unfinished(state, name)?;
    if rollout.spec.arms().is_empty() {
        return Err(Rejection::NotAnExperiment(name.clone()));
    }
    let arms =
        checked_arms(name, model_of(state, rollout)?, &rollout.spec, arms, state.cluster.feature_level)?;
    if arms == rollout.spec.arms() && rollout.quarantined.is_empty() {
        return Ok(vec![]);
    }
    // `strata` holds each distinct set of weights that the experiment has had.
    if rollout.strata.len() >= STRATA_MAX {
        let what = format!("how often the arms of rollout '{name}' may change");
        return Err(Rejection::LimitReached { what, limit: STRATA_MAX as u64 });
    }
    let weights = weights_of(&arms);
    Ok(event(RolloutEvent::RolloutArmsSet { name: name.clone(), arms, weights }))
}

fn drop_learning(state: &State, name: &RolloutName, from: LogTime, to: LogTime) -> DecideResult {
    let by_prediction_time = state.cluster.feature_level >= BY_DECISION_SINCE;
    // A finished rollout has merged its slices, so its rewards can no longer be dropped by time.
    let rollout = if by_prediction_time { unfinished(state, name)? } else { find(state, name)? };
    if to < from || to < rollout.started {
        return Ok(vec![]);
    }
    let slices = if by_prediction_time {
        slices_to_drop(rollout, from, to, state.cluster.log_time)
    } else {
        Some((rollout.slice_of(from), rollout.slice_of(to)))
            .filter(|(first, last)| rollout.learning.has_any_in(*first, *last))
    };
    let Some((first_slice, last_slice)) = slices else { return Ok(vec![]) };
    // A drop may add to two lists: the dropped spans, and the moments at which a slice was cut short.
    if rollout.learning.dropped().len().max(rollout.learning.cuts().len()) >= DROPPED_MAX {
        let what = format!("how many times of rollout '{name}' are taken back");
        return Err(Rejection::LimitReached { what, limit: DROPPED_MAX as u64 });
    }
    let rewards = rollout.learning.count_in(first_slice, last_slice);
    let name = name.clone();
    Ok(event(RolloutEvent::RolloutLearningDropped { name, first_slice, last_slice, rewards }))
}

/// The first and last slice to drop. Empty slices are included, so that rewards that arrive late are dropped too.
fn slices_to_drop(rollout: &Rollout, from: LogTime, to: LogTime, now: LogTime) -> Option<(u32, u32)> {
    let first = rollout.slice_of(from);
    let last = rollout.slice_of(to.min(now));
    if from <= now { rollout.learning.still_to_drop(first, last) } else { None }
}

fn advance(state: &State, step: &StepHeader, stage: u32) -> DecideResult {
    let rollout = rollout_of_step(state, step)?;
    let stages = rollout.spec.stages();
    let next = rollout.stage + 1;
    require_stage_over(state, rollout)?;
    if stage != next || next as usize >= stages.len() {
        return Err(Rejection::StageNotOver { rollout: step.name.clone(), stage: rollout.stage });
    }
    let weights = stages.into_iter().nth(next as usize).map(|stage| stage.weights).unwrap_or_default();
    Ok(advanced(&step.name, next, weights, &step.reason, &step.evidence))
}

pub(super) fn roll_back(state: &State, step: &StepHeader) -> DecideResult {
    let rollout = rollout_of_step(state, step)?;
    Ok(finished(
        &step.name,
        RolloutOutcome::RolledBack,
        all_traffic_to(rollout.stable()),
        &step.reason,
        &step.evidence,
    ))
}

fn hold(state: &State, step: &StepHeader) -> DecideResult {
    let rollout = rollout_of_step(state, step)?;
    require_running(rollout)?;
    Ok(event(RolloutEvent::RolloutHeld {
        name: step.name.clone(),
        reason: shortened(&step.reason),
        evidence: bounded(&step.evidence),
    }))
}

fn publish(state: &State, step: &StepHeader, weights: &Weights) -> DecideResult {
    let rollout = rollout_of_step(state, step)?;
    require_running(rollout)?;
    let Strategy::Bandit(bandit) = &rollout.spec.strategy else {
        return Err(Rejection::NotAnExperiment(step.name.clone()));
    };
    require_publishing_time(state, rollout, bandit.publish_every)?;
    let mut weights = weights.clone();
    weights.retain(|(_, weight)| weight.get() > 0);
    weights.sort();
    for (ordinal, _) in &weights {
        require_arm(rollout, *ordinal)?;
    }
    let sum_ppm: u64 = weights.iter().map(|(_, weight)| u64::from(weight.get())).sum();
    let has_duplicate =
        weights.windows(2).any(|pair| matches!(pair, [(version, _), (next, _)] if version == next));
    if has_duplicate || sum_ppm != u64::from(PartsPerMillion::ALL.get()) {
        return Err(Rejection::WeightsDoNotSum { model: rollout.spec.model.clone(), sum_ppm });
    }
    require_floor(rollout, bandit, &weights)?;
    let name = step.name.clone();
    let reason = shortened(&step.reason);
    let evidence = bounded(&step.evidence);
    Ok(event(RolloutEvent::RolloutPublished { name, weights, reason, evidence }))
}

fn conclude(state: &State, step: &StepHeader, winner: Option<Ordinal>) -> DecideResult {
    let rollout = rollout_of_step(state, step)?;
    if rollout.spec.arms().is_empty() {
        require_stage_over(state, rollout)?;
        if (rollout.stage as usize) + 1 < rollout.spec.stages().len() {
            return Err(Rejection::StageNotOver { rollout: step.name.clone(), stage: rollout.stage });
        }
        return Ok(finish_after_last_stage(state, rollout, &step.reason, &step.evidence));
    }
    require_running(rollout)?;
    let winner = winner.unwrap_or_else(|| rollout.stable());
    require_arm(rollout, winner)?;
    Ok(finish_with_winner(rollout, winner, &step.reason, &step.evidence))
}

fn record_feedback(state: &State, delta: &FeedbackDelta) -> DecideResult {
    if state.members.get(delta.node).is_none() {
        return Err(Rejection::UnknownNode(delta.node));
    }

    // A delta that was already recorded must not count twice.
    if delta.sequence <= state.rollouts.feedback_mark(delta.node) {
        return Ok(vec![]);
    }
    if delta.sums.len() > SUMS_PER_DELTA_MAX {
        let what = "the number of sums of one delta of rewards".to_owned();
        return Err(Rejection::LimitReached { what, limit: SUMS_PER_DELTA_MAX as u64 });
    }
    if !are_within_limits(&delta.credits) {
        let what = "the number of decisions of one delta of rewards".to_owned();
        return Err(Rejection::LimitReached { what, limit: CREDITS_PER_DELTA_MAX as u64 });
    }

    // `home` is the node that made the predictions. The sender must be that node or, once it has been removed, its
    // successor: see `succession`.
    if let Some(credits) =
        delta.credits.iter().find(|credits| !state.is_responsible_for(delta.node, credits.home))
    {
        return Err(Rejection::UnknownNode(credits.home));
    }

    Ok(event(RolloutEvent::FeedbackRecorded {
        node: delta.node,
        sequence: delta.sequence,
        sums: delta.sums.clone(),
        credits: delta.credits.clone(),
        previous: if delta.credits.is_empty() { None } else { state.rollouts.newest_delta() },
    }))
}

impl Rollout {
    /// Whether `spec` equals the rollout's current plan, so that starting it again changes nothing. If a version
    /// in the plan no longer exists, it is assumed to be the one that the rollout has in that role: a
    /// manifest of a finished rollout stays in git for longer than the versions that it names.
    fn was_requested(&self, model: &Model, spec: &RolloutSpec<VersionRef>) -> bool {
        // `resolved` visits the versions of a plan in a fixed order, so the two passes pair them by role.
        let mut known_ordinals = Vec::new();
        let collected = self.spec.resolved(|ordinal| {
            known_ordinals.push(*ordinal);
            Ok::<_, ()>(*ordinal)
        });
        let mut known_ordinals = known_ordinals.into_iter();
        let resolved = spec.resolved(|wanted| {
            let in_same_role = known_ordinals.next();
            let deleted = in_same_role.filter(|ordinal| !model.versions.contains_key(ordinal));
            model.version(wanted).map(|version| version.ordinal).or(deleted).ok_or(())
        });
        collected.is_ok() && resolved.is_ok_and(|resolved| resolved == self.spec)
    }
}

pub(in super::super) fn require_no_owner(state: &State, model: &ModelName) -> Result<(), Rejection> {
    match state.rollouts.owner_of(model) {
        Some(owner) => Err(Rejection::RouteOwned { model: model.clone(), rollout: owner.name.clone() }),
        None => Ok(()),
    }
}

fn find<'a>(state: &'a State, name: &RolloutName) -> Result<&'a Rollout, Rejection> {
    let rollout = state.rollouts.get(name.as_str());
    rollout.map(|rollout| &**rollout).ok_or_else(|| Rejection::UnknownRollout(name.clone()))
}

pub(super) fn unfinished<'a>(state: &'a State, name: &RolloutName) -> Result<&'a Rollout, Rejection> {
    let rollout = find(state, name)?;
    if rollout.is_over() {
        return Err(Rejection::RolloutOver(name.clone()));
    }
    Ok(rollout)
}

pub(super) fn rollout_of_step<'a>(state: &'a State, step: &StepHeader) -> Result<&'a Rollout, Rejection> {
    let rollout = unfinished(state, &step.name)?;
    let expected = step.expected_revision;
    let found = rollout.revision;
    if expected != found {
        return Err(Rejection::RevisionMismatch { rollout: step.name.clone(), expected, found });
    }
    Ok(rollout)
}

/// Refuses the action of a user who has not seen the newest changes. A bandit's weight updates are frequent,
/// and do not count as changes.
fn require_unchanged(rollout: &Rollout, expected: LogIndex) -> Result<(), Rejection> {
    let is_adapting =
        matches!((&rollout.spec.strategy, &rollout.phase), (Strategy::Bandit(_), RolloutPhase::Running));
    let found = rollout.revision;
    if expected == found || is_adapting && (rollout.started_at..found).contains(&expected) {
        return Ok(());
    }
    Err(Rejection::RevisionMismatch { rollout: rollout.name.clone(), expected, found })
}

fn require_running(rollout: &Rollout) -> Result<(), Rejection> {
    match rollout.phase {
        RolloutPhase::Running => Ok(()),
        _ => Err(Rejection::RolloutNotRunning(rollout.name.clone())),
    }
}

/// Repeats the controller's check with the Raft log's time, so a leader with a fast clock cannot end a stage early.
fn require_stage_over(state: &State, rollout: &Rollout) -> Result<(), Rejection> {
    require_running(rollout)?;
    let Some(stage) = rollout.current_stage() else { return Ok(()) };
    let ends_at = rollout.stage_since.plus_micros(stage.hold.as_micros());
    let waits_for_approval = stage.until_approved && !rollout.approved;
    if state.cluster.log_time < ends_at || waits_for_approval || !is_settled(state, rollout) {
        return Err(Rejection::StageNotOver { rollout: rollout.name.clone(), stage: rollout.stage });
    }
    Ok(())
}

/// False while a route with a fence (an atomic traffic switch) waits for nodes to apply the previous step.
fn is_settled(state: &State, rollout: &Rollout) -> bool {
    state.routes.get(rollout.spec.model.as_str()).is_none_or(|route| route.is_settled())
}

/// Refuses weights that come too early. A new leader does not know when the last ones were published, and
/// would otherwise publish at once.
fn require_publishing_time(state: &State, rollout: &Rollout, every: Millis) -> Result<(), Rejection> {
    let Some(newest) = rollout.epochs.last() else { return Ok(()) };
    let is_early = state.cluster.log_time < newest.since.plus_micros(every.as_micros());
    if is_early || !is_settled(state, rollout) {
        return Err(Rejection::StageNotOver { rollout: rollout.name.clone(), stage: rollout.stage });
    }
    Ok(())
}

/// Refuses weights below the bandit's floor. An arm without a weight counts as 0, and an arm in quarantine
/// must have 0.
fn require_floor(rollout: &Rollout, bandit: &Bandit, weights: &Weights) -> Result<(), Rejection> {
    for arm in &bandit.arms {
        let weight = weights.iter().find(|(version, _)| *version == arm.version);
        let found = weight.map_or(0, |(_, weight)| weight.get());
        let (min, max) = if rollout.quarantined.contains(&arm.version) {
            (0, 0)
        } else {
            (bandit.floor.get(), PartsPerMillion::ALL.get())
        };
        if !(min..=max).contains(&found) {
            let found = found.into();
            let min = min.into();
            let max = max.into();
            return Err(Rejection::InvalidRollout {
                rollout: rollout.name.clone(),
                field: format!("weights.{}", arm.name),
                problem: SpecProblem::OutOfRange { found, min, max },
            });
        }
    }
    Ok(())
}

pub(super) fn require_arm(rollout: &Rollout, version: Ordinal) -> Result<(), Rejection> {
    if rollout.spec.arms().iter().any(|arm| arm.version == version) {
        return Ok(());
    }
    Err(Rejection::NoSuchArm { rollout: rollout.name.clone(), version: version.to_string() })
}

fn require_ready(model: &Model, ordinal: Ordinal) -> Result<(), Rejection> {
    ready_version(model, &VersionRef::Ordinal(ordinal)).map(|_| ())
}

fn model_of<'a>(state: &'a State, rollout: &Rollout) -> Result<&'a Model, Rejection> {
    let model = state.models.get(rollout.spec.model.as_str());
    model.map(|model| &**model).ok_or_else(|| Rejection::UnknownModel(rollout.spec.model.clone()))
}

/// Ends the rollout after its last stage. The candidate gets all traffic, unless it was only compared.
fn finish_after_last_stage(
    state: &State,
    rollout: &Rollout,
    reason: &str,
    evidence: &[Measure],
) -> Vec<Event> {
    let promoted =
        |to| finished(&rollout.name, RolloutOutcome::Promoted, all_traffic_to(to), reason, evidence);
    match &rollout.spec.strategy {
        Strategy::BlueGreen { to, .. } => {
            let mut events = promoted(*to);
            events.extend(retire_blue(state, rollout));
            events
        }
        Strategy::Canary { to, .. } => promoted(*to),
        _ => finished(
            &rollout.name,
            RolloutOutcome::Completed,
            all_traffic_to(rollout.stable()),
            reason,
            evidence,
        ),
    }
}

/// Retires the old (blue) version of a blue-green rollout, unless the route still needs it for a rule, a shadow or
/// weights that are about to take effect.
fn retire_blue(state: &State, rollout: &Rollout) -> Option<Event> {
    let model = &rollout.spec.model;
    let blue = rollout.stable();
    let is_ready = |version: &Arc<Version>| version.phase == Phase::Ready;
    let version = state.models.get(model.as_str())?.versions.get(&blue).filter(|blue| is_ready(blue))?;
    let is_needed = state.routes.get(model.as_str())?.extras_name(blue);
    (state.cluster.feature_level >= SECOND_FORMAT_SINCE && !is_needed)
        .then(|| Event::Model(ModelEvent::VersionRetired { model: model.clone(), ordinal: version.ordinal }))
}

/// Ends an experiment. The winning arm gets all traffic.
fn finish_with_winner(rollout: &Rollout, winner: Ordinal, reason: &str, evidence: &[Measure]) -> Vec<Event> {
    let ending =
        if winner == rollout.stable() { RolloutOutcome::Completed } else { RolloutOutcome::Promoted };
    finished(&rollout.name, ending, all_traffic_to(winner), reason, evidence)
}

fn all_traffic_to(ordinal: Ordinal) -> Weights {
    vec![(ordinal, PartsPerMillion::ALL)]
}

fn advanced(
    name: &RolloutName,
    stage: u32,
    weights: Weights,
    reason: &str,
    evidence: &[Measure],
) -> Vec<Event> {
    let name = name.clone();
    let reason = shortened(reason);
    let evidence = bounded(evidence);
    event(RolloutEvent::RolloutAdvanced { name, stage, weights, reason, evidence })
}

fn finished(
    name: &RolloutName,
    ending: RolloutOutcome,
    weights: Weights,
    reason: &str,
    evidence: &[Measure],
) -> Vec<Event> {
    let name = name.clone();
    let reason = shortened(reason);
    let evidence = bounded(evidence);
    event(RolloutEvent::RolloutFinished { name, ending, weights, reason, evidence })
}

pub(super) fn event(event: RolloutEvent) -> Vec<Event> {
    vec![Event::Rollout(event)]
}

pub(super) fn shortened(reason: &str) -> String {
    reason.chars().take(REASON_CHARACTERS_MAX).collect()
}

pub(super) fn bounded(evidence: &[Measure]) -> Vec<Measure> {
    let short =
        |measure: &Measure| Measure { what: measure.what.chars().take(64).collect(), ..measure.clone() };
    evidence.iter().take(EVIDENCE_MAX).map(short).collect()
}
