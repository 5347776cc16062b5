//! Short human-readable descriptions of rollouts.
//! A guardrail limits how far a metric may drop in an A/B test.

use starling_domain::rollouts::quality::GateMetric;
use starling_domain::rollouts::spec::{GATE_WINDOW, WAIT_MAX};
use starling_proto::admin::rollout_gate::Test;
use starling_proto::admin::rollout_guardrail::MaxDrop;
use starling_proto::admin::rollout_spec::Strategy;
use starling_proto::admin::{
    Rollout, RolloutEnding, RolloutGate, RolloutGateReport, RolloutGuardrail, RolloutHappening,
    RolloutMeasure, RolloutPhase, RolloutVerdict, StageKind,
};
use starling_resources::duration;
use starling_resources::percent::percent;

/// Returns the name that manifests use.
pub fn strategy(rollout: &Rollout) -> &'static str {
    match rollout.spec.as_ref().and_then(|spec| spec.strategy.as_ref()) {
        Some(Strategy::BlueGreen(_)) => "blueGreen",
        Some(Strategy::Canary(_)) => "canary",
        Some(Strategy::Shadow(_)) => "shadow",
        Some(Strategy::AbTest(_)) => "abTest",
        Some(Strategy::Bandit(_)) => "bandit",
        None => "unknown",
    }
}

/// Returns `v1 -> v2`, or the versions of the arms.
pub fn versions(rollout: &Rollout) -> String {
    let Some(spec) = &rollout.spec else { return String::new() };
    let arms = |arms: &[starling_proto::admin::RolloutArm]| {
        arms.iter().map(|arm| arm.version.clone()).collect::<Vec<_>>().join(" | ")
    };
    match &spec.strategy {
        Some(Strategy::BlueGreen(plan)) => format!("{} -> {}", spec.from, plan.to),
        Some(Strategy::Canary(plan)) => format!("{} -> {}", spec.from, plan.to),
        Some(Strategy::Shadow(plan)) => format!("{} -> {}", spec.from, plan.to),
        Some(Strategy::AbTest(plan)) => arms(&plan.arms),
        Some(Strategy::Bandit(plan)) => arms(&plan.arms),
        None => spec.from.clone(),
    }
}

/// Returns `running`, `paused`, `held`, or how the rollout ended.
pub fn state(rollout: &Rollout) -> String {
    match rollout.phase() {
        RolloutPhase::Running => "running".to_owned(),
        RolloutPhase::Paused => "paused".to_owned(),
        RolloutPhase::Held => "held".to_owned(),
        RolloutPhase::Finished => outcome_name(rollout.ending()).to_owned(),
    }
}

pub fn outcome_name(ending: RolloutEnding) -> &'static str {
    match ending {
        RolloutEnding::None => "not over",
        RolloutEnding::Promoted => "promoted",
        RolloutEnding::RolledBack => "rolled back",
        RolloutEnding::Aborted => "aborted",
        RolloutEnding::Undone => "undone",
        RolloutEnding::Completed => "completed",
    }
}

/// Returns a text such as `2 of 3 (shift)`.
pub fn stage(rollout: &Rollout) -> String {
    let kind = rollout.stages.get(rollout.stage as usize).map(|stage| stage.kind());
    let kind = kind.map(|kind| format!(" ({})", stage_kind(kind))).unwrap_or_default();
    format!("{} of {}{kind}", rollout.stage + 1, rollout.stages.len())
}

pub fn stage_kind(kind: StageKind) -> &'static str {
    match kind {
        StageKind::Validate => "validate",
        StageKind::Shift => "shift",
        StageKind::KeepWarm => "keep warm",
        StageKind::Experiment => "experiment",
    }
}

pub fn verdict(verdict: RolloutVerdict) -> &'static str {
    match verdict {
        RolloutVerdict::Pass => "pass",
        RolloutVerdict::Fail => "fail",
        RolloutVerdict::Inconclusive => "inconclusive",
        RolloutVerdict::NotAsked => "not checked",
    }
}

/// Describes the condition of a gate or a guardrail.
pub fn requirement(report: &RolloutGateReport) -> String {
    match &report.guardrail {
        Some(guardrail) => self::guardrail(guardrail),
        None => gate(&report.gate.clone().unwrap_or_default()),
    }
}

fn guardrail(guardrail: &RolloutGuardrail) -> String {
    let max_drop = match guardrail.max_drop {
        Some(MaxDrop::MaxDropPpm(share)) => percent(share),
        Some(MaxDrop::MaxDropMicro(drop)) => micro(drop),
        None => "unknown".to_owned(),
    };
    format!("{} drop <= {max_drop}", guardrail.metric)
}

/// Returns a text such as `errorRate <= 1%`, with the window if it is not the default.
pub fn gate(gate: &RolloutGate) -> String {
    let window = match gate.window_ms {
        usual if usual == 0 || usual == GATE_WINDOW.0 => String::new(),
        longest if longest >= WAIT_MAX.0 => " in the whole stage".to_owned(),
        window_ms => format!(" in {}", duration::from_millis(window_ms)),
    };
    gate_condition(gate) + &window
}

/// The version that a plan rolls out; `None` for an experiment.
pub fn candidate_of(spec: &starling_proto::admin::RolloutSpec) -> Option<&str> {
    match spec.strategy.as_ref()? {
        Strategy::BlueGreen(plan) => Some(&plan.to),
        Strategy::Canary(plan) => Some(&plan.to),
        Strategy::Shadow(plan) => Some(&plan.to),
        Strategy::AbTest(_) | Strategy::Bandit(_) => None,
    }
}

/// The metric of a quality gate. `None` if this release does not know it, or if `metric` and `custom_metric` disagree.
pub fn gate_metric(gate: &starling_proto::admin::QualityGate) -> Option<GateMetric> {
    let number = usize::try_from(gate.metric).ok()?;
    if gate.custom_metric.is_empty() {
        return GateMetric::ALL.get(number).map(|(_, metric)| *metric);
    }
    gate.custom_metric.parse().ok().map(GateMetric::Custom).filter(|metric| metric.number() == number)
}

fn gate_condition(gate: &RolloutGate) -> String {
    match &gate.test {
        Some(Test::ErrorRate(test)) => format!("errorRate <= {}", percent(test.max_ppm)),
        Some(Test::ErrorRateDifference(test)) => {
            format!("errorRateDifference <= {}", percent(test.max_ppm))
        }
        Some(Test::LatencyRatio(test)) => {
            let quantile = percent(test.quantile_ppm);
            format!("latencyP{} <= {}x", quantile.trim_end_matches('%'), micro(test.max_ratio_micro))
        }
        Some(Test::Agreement(test)) => format!("agreement >= {}", percent(test.min_ppm)),
        Some(Test::RewardDifference(test)) => {
            format!("rewardDifference >= {}", micro(-test.max_drop_micro))
        }
        Some(Test::SimilarOutputs(_)) => "similarOutputs".to_owned(),
        Some(Test::Quality(test)) => {
            let metric = gate_metric(test);
            let metric = metric.as_ref().map_or("unknown", GateMetric::name);
            format!("quality {metric} not worse than {}", micro(test.margin_micro))
        }
        None => "unknown".to_owned(),
    }
}

/// Whether the numbers of the gate are shares.
pub fn is_rate(gate: &RolloutGate) -> bool {
    matches!(gate.test, Some(Test::ErrorRate(_) | Test::ErrorRateDifference(_) | Test::Agreement(_)))
}

/// Formats a number that is given in millionths.
pub fn micro(micro: i64) -> String {
    number(micro as f64 / 1e6)
}

/// Formats a number with at most four decimals, and without zeros at its end.
pub fn number(number: f64) -> String {
    let text = format!("{number:.4}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    if text.is_empty() || text == "-0" { "0".to_owned() } else { text.to_owned() }
}

/// Formats a share as a percentage.
pub fn rate(rate: f64) -> String {
    let text = format!("{:.2}", rate * 100.0);
    format!("{}%", text.trim_end_matches('0').trim_end_matches('.'))
}

/// Names an event of a rollout, such as `stage 2` or `rolled back`.
pub fn event(happening: &RolloutHappening) -> String {
    let kind = happening.kind.strip_prefix("Rollout").unwrap_or(&happening.kind);
    match (kind, happening.ending(), happening.stage, happening.rewards_dropped) {
        (_, ending, _, _) if ending != RolloutEnding::None => outcome_name(ending).to_owned(),
        ("Started", ..) => "started".to_owned(),
        (_, _, Some(stage), _) => format!("stage {}", stage + 1),
        (_, _, _, Some(rewards)) => format!("{rewards} rewards forgotten"),
        ("HistoryLost", ..) => "history lost".to_owned(),
        ("ArmsSet", ..) => "arms set".to_owned(),
        ("ArmsQuarantined", ..) => "arms taken out".to_owned(),
        _ => kind.to_lowercase(),
    }
}

/// Returns a text such as `errorRate of v2 is 3.1% (2.1% to 4.6%; threshold 1%; alpha 5%; 400 samples)`.
pub fn measure(measure: &RolloutMeasure) -> String {
    const SHARES: [&str; 5] =
        ["errorRate", "errorRateDifference", "agreement", "probabilityBest", "shareOfUnits"];
    let formatted = |millionths: i64| {
        if SHARES.contains(&measure.what.as_str()) {
            format!("{}%", number(millionths as f64 / 1e4))
        } else {
            micro(millionths)
        }
    };
    let bounds = match (measure.lower_micro.map(formatted), measure.upper_micro.map(formatted)) {
        (Some(lower), Some(upper)) => Some(format!("{lower} to {upper}")),
        (Some(lower), None) => Some(format!("at least {lower}")),
        (None, Some(upper)) => Some(format!("at most {upper}")),
        (None, None) => None,
    };
    let details = [
        bounds,
        measure.threshold_micro.map(|threshold| format!("threshold {}", formatted(threshold))),
        measure.alpha_ppm.map(|alpha| format!("alpha {}", percent(alpha))),
        Some(format!("{} samples", measure.samples)),
    ];
    let details: Vec<String> = details.into_iter().flatten().collect();
    let of = if measure.version.is_empty() { String::new() } else { format!(" of {}", measure.version) };
    format!("{}{of} is {} ({})", measure.what, formatted(measure.value_micro), details.join("; "))
}
