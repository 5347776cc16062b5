//! Turns the evaluation of a rollout into a report, with the counts and the estimates of each version.
//! `Measures` holds the counts and rewards, and `RolloutPlan` the verdicts and the next step.

use std::sync::Arc;
use std::time::Duration;

use starling_domain::rollouts::spec::{RewardKind, Strategy};
use starling_domain::rollouts::{MANUAL_PROMOTION_REASON, RolloutOutcome, RolloutPhase};
use starling_domain::{Model, NodeId, Ordinal, PartsPerMillion, Rollout};
use starling_statistics::verdict::{Reason, StreakDecision, TestResult, Verdict};

use super::experiment_analysis::{control_first, mean_interval};
use super::gates::{GateEffect, GateResult};
use super::guardrails::GuardrailResult;
use super::measures::{Measures, weights_in_force};
use super::plan::{ArmsAnalysis, RolloutPlan, label};
use super::report::{
    ArmDifference, CopiesReport, GateNumbers, GateReport, GateRequirement, GateVerdict, RolloutReport,
    VersionReport,
};
use starling_serving::traffic::latency_sketch::LatencySketch;
use starling_serving::traffic::stage_traffic::CopyCounts;

pub fn describe(
    rollout: &Arc<Rollout>,
    model: &Model,
    measures: &Measures,
    plan: &RolloutPlan,
    reported_by: Vec<NodeId>,
) -> RolloutReport {
    let version = |version| version_report(rollout, model, measures, plan, version);
    RolloutReport {
        rollout: Arc::clone(rollout),
        versions: rollout.versions().into_iter().map(version).collect(),
        gates: gate_reports(model, plan),
        next: plan.next.clone(),
        reported_by,
    }
}

/// Reports the gates in order, then the guardrails.
pub fn gate_reports(model: &Model, plan: &RolloutPlan) -> Vec<GateReport> {
    let gates = plan.gates.iter().map(|gate| GateReport {
        requirement: GateRequirement::Gate(gate.gate.clone()),
        version: gate.version(),
        verdict: verdict_of(gate),
        description: gate.summary(model),
        numbers: numbers(&gate.judgement, gate.gate.min_samples),
    });
    let guardrails = plan.arms.experiment().into_iter().flat_map(|analysis| &analysis.guardrails);
    let guardrails = guardrails.map(|result| GateReport {
        requirement: GateRequirement::Guardrail(result.guardrail.clone()),
        version: result.version,
        verdict: guardrail_verdict(result),
        description: result.summary(&label(model, result.version)),
        numbers: numbers(&result.judgement, result.min_rewards),
    });
    gates.chain(guardrails).collect()
}

/// A gate may need the same verdict in consecutive evaluations. Until it has that, it is inconclusive.
pub fn verdict_of(gate: &GateResult) -> GateVerdict {
    match gate.settled {
        _ if !gate.is_enforced() && gate.effect != GateEffect::Holds => GateVerdict::NotRequested,
        StreakDecision::Pass => GateVerdict::Pass,
        StreakDecision::Fail => GateVerdict::Fail,
        StreakDecision::NotYet => GateVerdict::Inconclusive,
    }
}

/// For a guardrail, one evaluation is enough.
pub fn guardrail_verdict(result: &GuardrailResult) -> GateVerdict {
    match result.judgement.verdict {
        Verdict::Pass => GateVerdict::Pass,
        Verdict::Fail => GateVerdict::Fail,
        Verdict::Inconclusive(_) => GateVerdict::Inconclusive,
    }
}

fn numbers(judgement: &TestResult, samples_min: u64) -> GateNumbers {
    let finite = |bound: f64| bound.is_finite().then_some(bound);
    let samples_needed = match judgement.verdict {
        Verdict::Inconclusive(Reason::TooFew { need, .. }) => need,
        _ => samples_min,
    };
    GateNumbers {
        value: judgement.estimate,
        lower: finite(judgement.interval.lower()),
        upper: finite(judgement.interval.upper()),
        samples: judgement.samples,
        samples_needed,
    }
}

fn version_report(
    rollout: &Rollout,
    model: &Model,
    measures: &Measures,
    plan: &RolloutPlan,
    version: Ordinal,
) -> VersionReport {
    let weight = weights_in_force(rollout).get(&version).copied().unwrap_or(0);
    let requests = measures.requests.get(&version);

    let rewards = measures.rewards_of(version);
    let latency = |at| quantile(&requests?.latency, at);
    let RewardEstimates { reward_mean, reward_interval, probability_best } =
        reward_estimates(rollout, measures, plan, version);
    let is_shadow = rollout.shadow().is_some_and(|shadow| shadow.version == version);
    let copies = measures.copies.get(&version).map(copies_report);
    VersionReport {
        version,
        label: label(model, version),
        arm: rollout.arm_name(version).map(str::to_owned),
        weight: PartsPerMillion::new(weight).unwrap_or_default(),
        requests: requests.map_or(0, |cell| cell.requests),
        errors: requests.map_or(0, |cell| cell.errors),
        defaulted: requests.map_or(0, |cell| cell.defaulted),
        latency_p50: latency(0.5),
        latency_p99: latency(0.99),
        units: units_of(rollout, measures, version),
        rewards: rewards.count(),
        reward_mean: reward_mean.or_else(|| rewards.mean()),
        reward_interval,
        probability_best,
        copies: copies.or_else(|| is_shadow.then(CopiesReport::default)),
        quarantined: rollout.quarantined.contains(&version),
        difference: difference(rollout, measures, plan, version),
        is_winner: winner(rollout, plan) == Some(version),
    }
}

/// The difference in mean reward between an arm of an A/B test and the control.
fn difference(
    rollout: &Rollout,
    measures: &Measures,
    plan: &RolloutPlan,
    version: Ordinal,
) -> Option<ArmDifference> {
    let analysis = plan.arms.experiment()?;
    let result =
        analysis.outcome.arms.iter().find(|result| analysis.arms.get(result.arm) == Some(&version))?;
    let comparison = result.comparison.as_ref().ok()?;
    let advantage = comparison.advantage;
    let lower = comparison.interval.lower();
    let upper = comparison.interval.upper();
    // The advantage is positive if the arm is better. The report shows the arm's mean minus that of the control.
    let (value, lower, upper) = if rollout.spec.reward()?.higher_is_better {
        (advantage, lower, upper)
    } else {
        (-advantage, -upper, -lower)
    };
    let finite = |number: f64| number.is_finite().then_some(number);
    let lift = measures.rewards_of(rollout.stable()).mean().and_then(|control| finite(value / control.abs()));
    Some(ArmDifference { value, lower: finite(lower), upper: finite(upper), lift })
}

/// If an experiment has concluded by itself, its outcome counts, whatever rewards arrive later. A user's choice is no
/// verdict, so an experiment that a user has ended keeps the result of the analysis.
fn winner(rollout: &Rollout, plan: &RolloutPlan) -> Option<Ordinal> {
    if rollout.spec.arms().is_empty() {
        return None;
    }
    let winning_control = match &plan.arms {
        ArmsAnalysis::Experiment(analysis) if analysis.control_wins() => Some(rollout.stable()),
        _ => None,
    };
    if let RolloutPhase::Finished { ending, reason, .. } = &rollout.phase
        && reason != MANUAL_PROMOTION_REASON
    {
        match ending {
            // `after` holds the final weights, which give all traffic to the promoted version.
            RolloutOutcome::Promoted => return rollout.after.first().map(|(version, _)| *version),
            RolloutOutcome::Completed => return winning_control,
            RolloutOutcome::RolledBack => return None,
            RolloutOutcome::Aborted | RolloutOutcome::Undone => {}
        }
    }
    match &plan.arms {
        ArmsAnalysis::None => None,
        ArmsAnalysis::Experiment(analysis) => analysis.winner().or(winning_control),
        ArmsAnalysis::Bandit(analysis) => analysis.winner,
    }
}

fn units_of(rollout: &Rollout, measures: &Measures, version: Ordinal) -> Option<u64> {
    let Strategy::AbTest(_) = &rollout.spec.strategy else { return None };
    // Units are not counted any more once the rollout is over.
    let index = control_first(rollout).iter().position(|arm| *arm == version)?;
    (!rollout.is_over()).then(|| measures.units_of(index))
}

fn quantile(latency: &LatencySketch, quantile: f64) -> Option<Duration> {
    Some(Duration::from_secs_f64(latency.quantile_micros(quantile)? / 1e6))
}

fn copies_report(copies: &CopyCounts) -> CopiesReport {
    CopiesReport {
        compared: copies.compared,
        agreed: copies.agreed,
        errors: copies.errors,
        dropped: copies.dropped,
        latency_p99: quantile(&copies.latency, 0.99),
        live_latency_p99: quantile(&copies.live_latency, 0.99),
    }
}

/// Estimates from a version's rewards.
#[derive(Default)]
struct RewardEstimates {
    /// A weighted mean in which older rewards count less. It is set only for a bandit with a half-life. Otherwise the
    /// report shows the plain mean.
    reward_mean: Option<f64>,
    reward_interval: Option<(f64, f64)>,
    probability_best: Option<f64>,
}

fn reward_estimates(
    rollout: &Rollout,
    measures: &Measures,
    plan: &RolloutPlan,
    version: Ordinal,
) -> RewardEstimates {
    let clamp_to_range = |(lower, upper): (f64, f64)| match rollout.spec.reward().map(|reward| reward.kind) {
        Some(RewardKind::Conversion) => (lower.max(0.0), upper.min(1.0)),
        Some(RewardKind::Bounded { floor, ceiling }) => {
            (lower.max(floor.0 as f64 / 1e6), upper.min(ceiling.0 as f64 / 1e6))
        }
        _ => (lower, upper),
    };

    let strategy = &rollout.spec.strategy;
    let analysis = &plan.arms;
    if let Strategy::AbTest(experiment) = strategy {
        let interval = measures.rewards.get(&version).and_then(|sums| mean_interval(experiment, sums));
        return RewardEstimates {
            reward_interval: interval.map(clamp_to_range),
            ..RewardEstimates::default()
        };
    }
    let (Strategy::Bandit(bandit), ArmsAnalysis::Bandit(analysis)) = (strategy, analysis) else {
        return RewardEstimates::default();
    };
    let Some((_, estimate)) = analysis.arms.iter().find(|(arm, _)| *arm == version) else {
        return RewardEstimates::default();
    };

    let mean = estimate.posterior_mean;
    let deviation = estimate.posterior_deviation;

    // Two standard deviations on each side give an interval of about 95%.
    let interval = deviation.is_finite().then_some((mean - 2.0 * deviation, mean + 2.0 * deviation));
    RewardEstimates {
        reward_mean: (bandit.half_life.is_some() && mean.is_finite()).then_some(mean),
        reward_interval: interval.map(clamp_to_range),
        probability_best: estimate.probability_best,
    }
}

#[cfg(test)]
mod tests {
    use starling_domain::{RolloutCommand, VersionRef};

    use super::super::testing::{CANDIDATE, STABLE, World, canary, experiment, spec};
    use super::*;

    fn weights(world: &mut World) -> Vec<(Ordinal, u32)> {
        let rollout = world.rollout();
        let plan = world.look();
        let model = world.cluster.state.models.get("digits").unwrap();
        let measures = world.measures();
        let report = describe(&rollout, model, &measures, &plan, Vec::new());
        report.versions.iter().map(|version| (version.version, version.weight.get())).collect()
    }

    #[test]
    fn an_arm_reports_its_difference_its_lift_and_whether_it_wins() {
        for (higher_is_better, winner) in [(true, CANDIDATE), (false, STABLE)] {
            let mut test = experiment(&[500_000, 500_000]);
            test.metric.higher_is_better = higher_is_better;
            let mut world = World::start(spec(Strategy::AbTest(test), vec![]));
            world.conversions(STABLE, 6_400, 1_280);
            world.conversions(CANDIDATE, 6_400, 1_920);
            let plan = world.look();
            let measures = world.measures();
            let model = world.cluster.state.models.get("digits").unwrap();
            let versions = describe(&world.rollout(), model, &measures, &plan, Vec::new()).versions;
            let ArmDifference { value, lower, upper, lift } = versions[1].difference.unwrap();
            assert!((value - 0.1).abs() < 1e-6 && (lift.unwrap() - 0.5).abs() < 1e-6, "{value} {lift:?}");
            assert!(0.0 < lower.unwrap() && lower.unwrap() < value && value < upper.unwrap());
            assert_eq!(versions[0].difference, None);
            let winners: Vec<_> =
                versions.iter().filter(|arm| arm.is_winner).map(|arm| arm.version).collect();
            assert_eq!(winners, [winner]);
        }
    }

    #[test]
    fn a_user_who_ends_a_test_does_not_change_its_winner() {
        for is_aborted in [true, false] {
            let mut world = World::start(spec(Strategy::AbTest(experiment(&[500_000, 500_000])), vec![]));
            world.conversions(STABLE, 6_400, 1_280);
            world.conversions(CANDIDATE, 6_400, 1_920);
            let name = world.rollout().name.clone();
            let command = if is_aborted {
                RolloutCommand::Abort { name, reason: String::new() }
            } else {
                RolloutCommand::Promote { name, full: false, winner: Some(VersionRef::Ordinal(STABLE)) }
            };
            world.apply(command).unwrap();
            let plan = world.look();
            assert_eq!(winner(&world.rollout(), &plan), Some(CANDIDATE), "aborted: {is_aborted}");
        }
    }

    #[test]
    fn a_rollout_that_is_over_shows_the_weights_that_it_has_left() {
        let mut world = World::start(canary(vec![]));
        assert_eq!(weights(&mut world), [(STABLE, 900_000), (CANDIDATE, 100_000)]);
        let name = world.rollout().name.clone();
        world.apply(RolloutCommand::Abort { name, reason: String::new() }).unwrap();
        assert_eq!(weights(&mut world), [(STABLE, 1_000_000), (CANDIDATE, 0)]);
    }
}
