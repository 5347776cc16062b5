//! Decides the next step of an A/B test or a bandit: a winner, new weights, or the conditions that are still missing. A
//! held rollout is stopped until a user decides how it continues.

use starling_domain::rollouts::learning::PRIMARY;
use starling_domain::rollouts::spec::{Bandit, Experiment, Micro, RewardKind, StopRule, Strategy};
use starling_domain::rollouts::{Measure, Weights};
use starling_domain::{Ordinal, RolloutCommand};
use starling_statistics::Alpha;
use starling_statistics::bandits::UnmetCondition;
use starling_statistics::experiment::{ArmComparison, Recommendation};
use starling_statistics::verdict::Verdict;

use super::super::gates::{GateResult, micro, number};
use super::super::guardrails::{GuardrailResult, is_blocked_by_all_ones};
use super::super::measures::{Measures, are_all_ones, weights_in_force};
use super::super::report::NextStep;
use super::super::{bandit_analysis, experiment_analysis};
use super::{ArmsAnalysis, ManualAction, PlanInput, StepDecision, evidence_of, open_gates};

/// Evaluates the arms. Returns [`ArmsAnalysis::None`] if their rewards cannot be evaluated.
pub(super) fn analyze(input: &PlanInput<'_>, previous: &experiment_analysis::RunningPValues) -> ArmsAnalysis {
    let analysis = match &input.rollout.spec.strategy {
        Strategy::AbTest(experiment) => {
            experiment_analysis::analyze(input.rollout, experiment, input.measures, previous)
                .map(ArmsAnalysis::Experiment)
                .map_err(|error| error.to_string())
        }
        Strategy::Bandit(bandit) => {
            bandit_analysis::analyze(input.rollout, bandit, input.measures, input.now)
                .map(ArmsAnalysis::Bandit)
                .map_err(|error| error.to_string())
        }
        _ => Ok(ArmsAnalysis::None),
    };
    analysis.unwrap_or_else(|error| {
        tracing::warn!(rollout = %input.rollout.name, %error, "the rewards cannot be judged");
        ArmsAnalysis::None
    })
}

pub(super) fn decide_experiment(
    input: &PlanInput<'_>,
    experiment: &Experiment,
    gates: &[GateResult],
    arms: &ArmsAnalysis,
) -> StepDecision {
    let rollout = input.rollout;
    // An A/B test has only one stage. The time of pauses does not count.
    let ends = rollout.stage_since.plus_micros(experiment.max_duration.as_micros());
    let not_before = input.until(ends);
    let ArmsAnalysis::Experiment(analysis) = arms else {
        let what = "nothing: the rewards cannot be judged".to_owned();
        return StepDecision::waiting(what, vec!["rewards that can be judged".to_owned()]);
    };
    let evidence = || experiment_evidence(experiment, analysis, input.measures);
    let mismatch = matches!(analysis.outcome.recommendation, Recommendation::SampleRatioMismatch { .. });
    if mismatch {
        let reason = format!("{}: no comparison of arms can be believed", analysis.outcome.recommendation);
        let what = format!("a person is asked: {reason}");
        let step = input.step(reason, sample_ratio_evidence(analysis, input.measures));
        return StepDecision::with_command(RolloutCommand::Hold { step }, what);
    }

    // If an arm or the control has won, conclude the test, or recommend the winner to a user.
    let mut waits_for = Vec::new();
    let mut recommended = None;
    let mut needs_person = None;
    if let Some(winner) = analysis.winner() {
        let label = input.label(winner);
        let winner_gates: Vec<&GateResult> = gates.iter().filter(|gate| gate.version() == winner).collect();
        let mut open = open_gates(input, &winner_gates);
        open.extend(require_first_response(input, winner));
        open.extend(input.unreported());
        let reason = format!(
            "{label} is better than {} {}",
            input.label(rollout.stable()),
            advantage(analysis, winner)
        );
        if open.is_empty() && experiment.decide_automatically {
            let mut evidence = evidence();
            evidence.extend(evidence_of(&winner_gates));
            let step = input.step(reason.clone(), evidence);
            let command = RolloutCommand::Conclude { step, winner: Some(winner) };
            return StepDecision::with_command(command, format!("{label} is promoted: {reason}"));
        }
        if open.is_empty() {
            let name = &rollout.name;
            needs_person = Some(winner_found(input, &label, &reason));
            recommended = Some(reason);
            waits_for.push(format!("a person: `starling rollout promote {name} --winner {label}`"));
        }
        waits_for.extend(open);
    }
    if analysis.control_wins() {
        let label = input.label(rollout.stable());
        let reason = format!("every other arm is worse than {label}");
        if experiment.decide_automatically {
            let step = input.step(reason.clone(), evidence());
            let command = RolloutCommand::Conclude { step, winner: None };
            return StepDecision::with_command(command, format!("{label} keeps everything: {reason}"));
        }
        waits_for.push(format!("a person: `starling rollout promote {} --winner {label}`", rollout.name));
        needs_person = Some(winner_found(input, &label, &reason));
        recommended = Some(reason);
    }
    if not_before.is_none() {
        return time_is_up(input, experiment, recommended, evidence());
    }

    // The test continues. List what it still waits for.
    waits_for
        .extend(analysis.open_guardrails().map(|guarded| guarded.summary(&input.label(guarded.version))));
    if let Some(advice) = only_successes(input) {
        waits_for.push(format!("a failure: {advice}"));
        needs_person = needs_person.or(Some(ManualAction::Obstacle(advice)));
    }
    waits_for.extend(unevaluable_guardrails(input, experiment));
    waits_for.extend(too_few_rewards(input, experiment));
    if analysis.has_constant_rewards() {
        waits_for.push(
            "rewards that differ within an arm (so far each arm has one value, so its variance is unknown)"
                .to_owned(),
        );
    }
    if waits_for.is_empty() {
        let among = analysis.few_units().map(|units| format!(" among about {units} units (routing keys)"));
        let estimate = among.or_else(|| users_needed(analysis, input.measures));
        waits_for.push(format!("a difference that is beyond chance{}", estimate.unwrap_or_default()));
    }
    let what = match recommended {
        Some(reason) => format!("recommended: {reason}"),
        None if experiment.decide_automatically => "a winner is promoted once there is one".to_owned(),
        None => "a winner is recommended once there is one".to_owned(),
    };
    StepDecision { command: None, next: NextStep { what, waits_for, not_before }, needs_person }
}

/// Estimates how many more users are needed, for the undecided arm that is closest to a decision.
fn users_needed(analysis: &experiment_analysis::ExperimentAnalysis, measures: &Measures) -> Option<String> {
    let open =
        analysis.outcome.arms.iter().filter(|it| matches!(it.better.verdict, Verdict::Inconclusive(_)));
    let growth = |comparison: &&ArmComparison| comparison.growth_needed.unwrap_or(f64::INFINITY);
    let comparisons = open.filter_map(|result| result.comparison.as_ref().ok());
    let closest = comparisons.min_by(|one, other| growth(one).total_cmp(&growth(other)))?;
    let Some(growth) = closest.growth_needed else {
        return Some(" (the observed one is too small to detect)".to_owned());
    };
    let rewards: u64 = analysis.arms.iter().map(|arm| measures.rewards_of(*arm).count()).sum();
    // `growth` is the factor by which the sample must grow: 1.5 means half as many rewards again.
    let users = ((growth - 1.0) * rewards as f64 / closest.rewards_per_unit) as u64;
    // Rounds up to two significant digits.
    let rounded = users.next_multiple_of(10_u64.pow(users.checked_ilog10()?.saturating_sub(1)));
    Some(format!(" (about {rounded} more users to detect the observed one)"))
}

fn winner_found(input: &PlanInput<'_>, winner: &str, reason: &str) -> ManualAction {
    let name = &input.rollout.name;
    ManualAction::Winner(format!(
        "{winner} has won ({reason}); promote it with `starling rollout promote {name} --winner {winner}`"
    ))
}

/// Without a winner, the control keeps all traffic. If there is a winner that only a user may promote, or the
/// rewards could not show one, the test is held.
fn time_is_up(
    input: &PlanInput<'_>,
    experiment: &Experiment,
    recommended: Option<String>,
    evidence: Vec<Measure>,
) -> StepDecision {
    let after = format!("time is up after {} s", experiment.max_duration.0 / 1_000);
    if let Some(question) = recommended.or_else(|| only_successes(input)) {
        let reason = format!("{after}, and a person has to decide: {question}");
        let what = format!("a person is asked: {reason}");
        return StepDecision::with_command(RolloutCommand::Hold { step: input.step(reason, evidence) }, what);
    }
    let reason = format!("{after} without a winner");
    let what = format!("{} keeps everything: {reason}", input.label(input.rollout.stable()));
    let step = input.step(reason, evidence);
    StepDecision::with_command(RolloutCommand::Conclude { step, winner: None }, what)
}

/// Returns advice if all rewards are successes. That happens if an application reports clicks but not their absence.
fn only_successes(input: &PlanInput<'_>) -> Option<String> {
    let count = input.measures.only_successes(input.rollout.arms_taking_part().map(|arm| arm.version))?;
    needs_reported_failures(input).then(|| {
        format!("all {count} rewards are successes; if only clicks are reported, give the metric `missing`")
    })
}

fn needs_reported_failures(input: &PlanInput<'_>) -> bool {
    input
        .rollout
        .spec
        .reward()
        .is_some_and(|reward| reward.kind == RewardKind::Conversion && reward.missing.is_none())
}

/// Such rewards cannot compare the arms, so the weights stay.
fn wait_for_failure(input: &PlanInput<'_>) -> Option<StepDecision> {
    let rewards =
        Vec::from_iter(input.rollout.arms_taking_part().map(|arm| input.measures.rewards_of(arm.version)));
    let has_rewards = rewards.iter().any(|rewards| rewards.count() > 0);
    (needs_reported_failures(input) && has_rewards && rewards.iter().all(are_all_ones)).then(|| {
        let waiting =
            StepDecision::waiting("new weights".to_owned(), vec!["a reward that is a failure".to_owned()]);
        StepDecision { needs_person: only_successes(input).map(ManualAction::Obstacle), ..waiting }
    })
}

/// Describes the guardrails that cannot be evaluated because clients report only the value 1.
fn unevaluable_guardrails(input: &PlanInput<'_>, experiment: &Experiment) -> Vec<String> {
    let unevaluable = (PRIMARY + 1..).zip(&experiment.guardrails).filter(|(metric, guardrail)| {
        input.rollout.arms_taking_part().any(|arm| {
            is_blocked_by_all_ones(guardrail, *metric, input.measures, input.rollout.stable(), arm.version)
        })
    });
    let advice = "all its values are 1; if only events are reported, give it and the test's metric `missing`";
    unevaluable
        .map(|(_, guardrail)| format!("another value of guardrail {}: {advice}", guardrail.metric))
        .collect()
}

fn too_few_rewards(input: &PlanInput<'_>, experiment: &Experiment) -> Vec<String> {
    let need = experiment.min_rewards;
    let lacking = input.rollout.arms_taking_part().filter_map(|arm| {
        let have = input.measures.rewards_of(arm.version).count();
        (have < need).then(|| format!("{have} of {need} rewards of arm '{}'", arm.name))
    });
    lacking.collect()
}

fn advantage(analysis: &experiment_analysis::ExperimentAnalysis, version: Ordinal) -> String {
    let index = analysis.arms.iter().position(|arm| *arm == version);
    let result = analysis.outcome.arms.iter().find(|result| Some(result.arm) == index);
    let Some(Ok(comparison)) = result.map(|result| &result.comparison) else { return String::new() };
    // Three significant digits of the advantage are enough, also for its bounds.
    let scale = 10_f64.powf((2.0 - comparison.advantage.abs().log10().floor()).clamp(0.0, 12.0));
    let rounded = |value: f64| number((value * scale).round() / scale);
    format!(
        "by {} ({} to {})",
        rounded(comparison.advantage),
        rounded(comparison.interval.lower()),
        rounded(comparison.interval.upper())
    )
}

fn experiment_evidence(
    experiment: &Experiment,
    analysis: &experiment_analysis::ExperimentAnalysis,
    measures: &Measures,
) -> Vec<Measure> {
    let mut evidence = Vec::new();
    let level = Some(Micro(experiment.alpha.get().into()));
    for result in &analysis.outcome.arms {
        let Some(version) = analysis.arms.get(result.arm).copied() else { continue };

        let samples = result.better.samples;
        if let Ok(comparison) = &result.comparison {
            evidence.push(Measure {
                what: "rewardDifference".to_owned(),
                version: Some(version),
                value: micro(comparison.advantage),
                lower: bound(comparison.interval.lower()),
                upper: bound(comparison.interval.upper()),
                samples,
                threshold: Some(Micro(0)),
                alpha: Some(experiment.alpha),
            });
        }

        evidence.push(Measure {
            threshold: level,
            ..plain_measure("pValue", Some(version), result.p_adjusted, samples)
        });
    }

    evidence.extend(analysis.guardrails.iter().map(GuardrailResult::measure));
    let sample_ratio_p_value = sample_ratio_evidence(analysis, measures).into_iter().next();
    evidence.extend(sample_ratio_p_value);
    evidence
}

/// First the p-value of the test for a sample ratio mismatch, then the share of the units that each arm got.
/// Empty if no units were counted.
fn sample_ratio_evidence(
    analysis: &experiment_analysis::ExperimentAnalysis,
    measures: &Measures,
) -> Vec<Measure> {
    let units: Vec<u64> = (0..analysis.arms.len()).map(|index| measures.units_of(index)).collect();
    let all: u64 = units.iter().sum();
    if all == 0 {
        return Vec::new();
    }
    let mut evidence = vec![Measure {
        threshold: Some(micro(Alpha::ONE_IN_A_THOUSAND.get())),
        ..plain_measure("sampleRatioPValue", None, analysis.outcome.sample_ratio.get(), all)
    }];
    for (version, units) in analysis.arms.iter().zip(units) {
        evidence.push(plain_measure("shareOfUnits", Some(*version), units as f64 / all as f64, units));
    }
    evidence
}

pub(super) fn decide_bandit(
    input: &PlanInput<'_>,
    bandit: &Bandit,
    gates: &[GateResult],
    arms: &ArmsAnalysis,
) -> StepDecision {
    let ArmsAnalysis::Bandit(analysis) = arms else {
        let what = "nothing: the rewards cannot be judged".to_owned();
        return StepDecision::waiting(what, vec!["rewards that can be judged".to_owned()]);
    };
    if let Some(waiting) = wait_for_failure(input) {
        return waiting;
    }
    let mut waits_for: Vec<String> =
        analysis.waiting.iter().filter_map(|waiting| describe_waiting(input, bandit, waiting)).collect();
    if let Some(winner) = analysis.winner {
        let label = input.label(winner);
        let winner_gates: Vec<&GateResult> = gates.iter().filter(|gate| gate.version() == winner).collect();
        let mut open = open_gates(input, &winner_gates);
        open.extend(require_first_response(input, winner));
        open.extend(input.unreported());
        if open.is_empty() {
            let reason =
                format!("{label} is the best arm with probability {}", best_probability(analysis, winner));
            let mut evidence = bandit_evidence(analysis, bandit.stop.as_ref());
            evidence.extend(evidence_of(&winner_gates));
            let step = input.step(reason.clone(), evidence);
            let command = RolloutCommand::Conclude { step, winner: Some(winner) };
            return StepDecision::with_command(command, format!("{label} gets everything: {reason}"));
        }
        waits_for.extend(open);
    }

    let published = input.last_published();
    let not_before = input.until(published.plus_micros(bandit.publish_every.as_micros()));
    // Weights follow the rewards. As long as there are none, the weights stay as planned.
    let may_publish = not_before.is_none() && input.fence_conditions.is_empty();
    if may_publish && analysis.is_material && analysis.rewards > 0 {
        let shares: Vec<String> = analysis
            .weights
            .iter()
            .map(|(version, weight)| format!("{} {} %", input.label(*version), f64::from(weight.get()) / 1e4))
            .collect();
        let reason = format!("after {} rewards: {}", analysis.rewards, shares.join(", "));
        let step = input.step(reason.clone(), bandit_evidence(analysis, None));
        let command = RolloutCommand::Publish { step, weights: analysis.weights.clone() };
        return StepDecision::with_command(command, format!("new weights {reason}"));
    }
    if let Some(weights) = initial_weights_to_restore(input, analysis)
        && may_publish
    {
        let reason = "all rewards were taken back".to_owned();
        let what = format!("the weights of the beginning: {reason}");
        return StepDecision::with_command(
            RolloutCommand::Publish { step: input.step(reason, Vec::new()), weights },
            what,
        );
    }
    if analysis.rewards == 0 {
        waits_for.push("the first reward".to_owned());
    } else if !analysis.is_material {
        waits_for.push("weights that differ by 1 % or more".to_owned());
    }
    waits_for.extend(input.fence_conditions.iter().cloned());
    let what = match bandit.stop {
        Some(_) => "new weights, or the best arm gets everything",
        None => "new weights; without a stop rule it ends when a person promotes an arm",
    };
    StepDecision {
        command: None,
        next: NextStep { what: what.to_owned(), waits_for, not_before },
        needs_person: None,
    }
}

/// Before an arm gets all traffic, it must have served at least one request, even if it has rewards. Those may
/// belong to requests that the arm failed, and that the stable version answered instead.
fn require_first_response(input: &PlanInput<'_>, winner: Ordinal) -> Option<String> {
    let has_answered = input.measures.served_count(winner) > 0;
    (!has_answered).then(|| format!("the first answer of {}", input.label(winner)))
}

/// Returns the weights of the plan if all rewards behind the present weights were retracted. Returns `None`
/// if an arm is in quarantine, because the weights of the plan would give it traffic again.
fn initial_weights_to_restore(
    input: &PlanInput<'_>,
    analysis: &bandit_analysis::BanditAnalysis,
) -> Option<Weights> {
    let rollout = input.rollout;
    if analysis.rewards > 0 || !rollout.quarantined.is_empty() {
        return None;
    }
    let weights = rollout.current_stage()?.weights;
    let in_force = weights_in_force(rollout);
    let is_in_force = weights.iter().all(|(arm, weight)| in_force.get(arm) == Some(&weight.get()));
    (!is_in_force).then_some(weights)
}

fn describe_waiting(input: &PlanInput<'_>, bandit: &Bandit, waiting: &UnmetCondition) -> Option<String> {
    let label = |arm| bandit_analysis::version_of(bandit, arm).map(|version| input.label(version));
    match *waiting {
        UnmetCondition::NoArms => Some("an arm".to_owned()),
        UnmetCondition::Samples { arm, have, need } => {
            Some(format!("{have} of {need} rewards of {}", label(arm)?))
        }
        UnmetCondition::ProbabilityBest { arm, have, need } => Some(format!(
            "{} to be the best arm with probability {}, now {}",
            label(arm)?,
            number(need),
            number(have)
        )),
        UnmetCondition::LeadWithinPeriods { arm, rival } => {
            Some(format!("{} to lead {} within the same periods of time too", label(arm)?, label(rival)?))
        }
        UnmetCondition::ExpectedLoss { arm, have, below } => Some(format!(
            "an expected loss per decision below {} if {} gets everything, now {}",
            number(below),
            label(arm)?,
            number(have)
        )),
    }
}

fn best_probability(analysis: &bandit_analysis::BanditAnalysis, version: Ordinal) -> String {
    let estimate = analysis.arms.iter().find(|(arm, _)| *arm == version);
    let probability = estimate.and_then(|(_, estimate)| estimate.probability_best).unwrap_or_default();
    number(probability)
}

/// `stop` is the rule by which an arm has won; `None` if only the weights change.
fn bandit_evidence(analysis: &bandit_analysis::BanditAnalysis, stop: Option<&StopRule>) -> Vec<Measure> {
    let mut evidence = Vec::new();
    for (version, estimate) in &analysis.arms {
        let best = estimate.probability_best.unwrap_or_default();
        evidence.push(Measure {
            threshold: stop.map(|stop| Micro(stop.probability_best.get().into())),
            ..plain_measure("probabilityBest", Some(*version), best, estimate.samples)
        });
        if let (Some(stop), Some(loss)) = (stop, estimate.expected_loss) {
            evidence.push(Measure {
                threshold: stop.expected_loss,
                ..plain_measure("expectedLoss", Some(*version), loss, estimate.samples)
            });
        }
        let mean = estimate.posterior_mean;
        let deviation = estimate.posterior_deviation;
        evidence.push(Measure {
            lower: bound(mean - 2.0 * deviation),
            upper: bound(mean + 2.0 * deviation),
            ..plain_measure("rewardMean", Some(*version), mean, estimate.samples)
        });
    }
    evidence
}

fn plain_measure(what: &str, version: Option<Ordinal>, value: f64, samples: u64) -> Measure {
    Measure {
        what: what.to_owned(),
        version,
        value: micro(value),
        lower: None,
        upper: None,
        samples,
        threshold: None,
        alpha: None,
    }
}

fn bound(value: f64) -> Option<Micro> {
    value.is_finite().then(|| micro(value))
}
