//! Converts protobuf messages to the parts of a rollout plan. Errors name the field as manifests spell it.

use starling_domain::rollouts::spec::{
    Arm, Bandit, BanditPolicy, CanaryStep, Correction, Experiment, GATE_WINDOW, Gate, GateTest, Guardrail,
    MaxDrop, Micro, Millis, MissingReward, Pause, Reward, RewardKind, StopRule, Strategy, Validation,
};
use starling_domain::{PartsPerMillion, VersionRef};
use starling_proto::admin as wire;

use crate::rollout_text::gate_metric;
use crate::{RequestError, route_in};

/// `None` if the message leaves the version empty.
pub(super) type WireVersion = Option<VersionRef>;
pub(super) type WireResult<T> = Result<T, String>;

pub(super) fn strategy(spec: &wire::RolloutSpec) -> WireResult<Strategy<WireVersion>> {
    use wire::rollout_spec::Strategy as Wire;
    Ok(match spec.strategy.as_ref().ok_or("spec.strategy is missing")? {
        Wire::BlueGreen(plan) => Strategy::BlueGreen {
            to: version("spec.to", &plan.to)?,
            validate: plan
                .validate
                .as_ref()
                .map(|settings| validation("spec.strategy.blueGreen.validate", settings))
                .transpose()?,
            steps: plan
                .steps_ppm
                .iter()
                .map(|step| ppm("spec.strategy.blueGreen.steps", *step))
                .collect::<WireResult<_>>()?,
            every: Millis(plan.every_ms),
            keep_warm: Millis(plan.keep_warm_ms),
        },
        Wire::Canary(plan) => Strategy::Canary {
            to: version("spec.to", &plan.to)?,
            steps: plan.steps.iter().enumerate().map(canary_step).collect::<WireResult<_>>()?,
        },
        Wire::Shadow(plan) => Strategy::Shadow {
            to: version("spec.to", &plan.to)?,
            validation: validation("spec.strategy.shadow", &plan.validation.clone().unwrap_or_default())?,
        },
        Wire::AbTest(plan) => Strategy::AbTest(ab_test(plan)?),
        Wire::Bandit(plan) => Strategy::Bandit(bandit(plan)?),
    })
}

/// Reads the arms of `SetRolloutArms` and of plans.
pub fn arms_from_wire(path: &str, arms: &[wire::RolloutArm]) -> Result<Vec<Arm<WireVersion>>, RequestError> {
    let arm = |(index, arm): (usize, &wire::RolloutArm)| {
        let path = format!("{path}[{index}]");
        let name = if arm.name.is_empty() { &arm.version } else { &arm.name };
        Ok(Arm {
            name: name.parse().map_err(|error| format!("{path}.name: {error}"))?,
            version: version(&format!("{path}.version"), &arm.version)?,
            weight: ppm(&format!("{path}.weight"), arm.weight_ppm)?,
        })
    };
    Ok(arms.iter().enumerate().map(arm).collect::<WireResult<_>>()?)
}

pub(super) fn version(path: &str, text: &str) -> WireResult<WireVersion> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|error| format!("{path}: {error}"))
}

fn ppm(path: &str, ppm: u32) -> WireResult<PartsPerMillion> {
    PartsPerMillion::new(ppm).map_err(|error| format!("{path}: {error}"))
}

pub(super) fn gates(path: &str, gates: &[wire::RolloutGate]) -> WireResult<Vec<Gate>> {
    gates.iter().enumerate().map(|(index, one)| gate(&format!("{path}[{index}]"), one)).collect()
}

fn gate(path: &str, gate: &wire::RolloutGate) -> WireResult<Gate> {
    use wire::rollout_gate::Test as Wire;
    let test = match gate.test.as_ref().ok_or_else(|| format!("{path} tests nothing"))? {
        Wire::ErrorRate(test) => {
            GateTest::ErrorRate { max: ppm(&format!("{path}.errorRate.max"), test.max_ppm)? }
        }
        Wire::ErrorRateDifference(test) => {
            let max = ppm(&format!("{path}.errorRateDifference.max"), test.max_ppm)?;
            GateTest::ErrorRateDifference { max }
        }
        Wire::LatencyRatio(test) => GateTest::LatencyRatio {
            quantile: ppm(&format!("{path}.latency"), test.quantile_ppm)?,
            max_ratio: Micro(test.max_ratio_micro),
        },
        Wire::Agreement(test) => {
            GateTest::Agreement { min: ppm(&format!("{path}.agreement.min"), test.min_ppm)? }
        }
        Wire::RewardDifference(test) => GateTest::RewardDifference { max_drop: Micro(test.max_drop_micro) },
        Wire::SimilarOutputs(_) => GateTest::SimilarOutputs,
        Wire::Quality(_) if ![0, GATE_WINDOW.0].contains(&gate.window_ms) => {
            return Err(format!(
                "{path}.quality has no window: it uses the predictions of the whole rollout"
            ));
        }
        Wire::Quality(test) => GateTest::Quality {
            metric: gate_metric(test).ok_or_else(|| format!("{path}.quality.metric is unknown"))?,
            margin: Micro(test.margin_micro),
        },
    };

    let alpha = ppm(&format!("{path}.alpha"), gate.alpha_ppm)?;
    let window = if gate.window_ms == 0 { GATE_WINDOW } else { Millis(gate.window_ms) };
    Ok(Gate { test, min_samples: gate.min_samples, alpha, window })
}

fn canary_step((index, step): (usize, &wire::CanaryStep)) -> WireResult<CanaryStep> {
    let path = format!("spec.strategy.canary.steps[{index}]");
    Ok(CanaryStep {
        weight: ppm(&format!("{path}.weight"), step.weight_ppm)?,
        pause: if step.until_approved { Pause::UntilApproved } else { Pause::For(Millis(step.pause_ms)) },
        gates: gates(&format!("{path}.gates"), &step.gates)?,
    })
}

fn validation(path: &str, validation: &wire::RolloutValidation) -> WireResult<Validation> {
    let message_of = |status: tonic::Status| status.message().to_owned();
    let comparison = validation.comparison.as_ref();
    Ok(Validation {
        hold: Millis(validation.hold_ms),
        min_requests: validation.min_requests,
        portion: ppm(&format!("{path}.portion"), validation.portion_ppm)?,
        when: route_in::conditions(&format!("{path}.when"), &validation.when).map_err(message_of)?,
        comparison: route_in::comparison(&format!("{path}.comparison"), comparison).map_err(message_of)?,
    })
}

fn ab_test(plan: &wire::AbTestStrategy) -> WireResult<Experiment<WireVersion>> {
    const PATH: &str = "spec.strategy.abTest";
    Ok(Experiment {
        arms: arms_from_wire(&format!("{PATH}.arms"), &plan.arms)?,
        metric: reward(plan.metric.clone().unwrap_or_default()),
        alpha: ppm(&format!("{PATH}.alpha"), plan.alpha_ppm)?,
        correction: match plan.correction() {
            wire::Correction::Holm => Correction::Holm,
            wire::Correction::None => Correction::None,
            wire::Correction::Bonferroni => Correction::Bonferroni,
            wire::Correction::BenjaminiHochberg => Correction::BenjaminiHochberg,
        },
        decide_automatically: plan.decide_automatically,
        enrolment: ppm(&format!("{PATH}.enrollment"), plan.enrolment_ppm)?,
        min_rewards: plan.min_rewards,
        max_duration: Millis(plan.max_duration_ms),
        guardrails: plan.guardrails.iter().enumerate().map(guardrail).collect::<WireResult<_>>()?,
    })
}

fn guardrail((index, guardrail): (usize, &wire::RolloutGuardrail)) -> WireResult<Guardrail> {
    use wire::rollout_guardrail::MaxDrop as Wire;
    let path = format!("spec.strategy.abTest.guardrails[{index}]");
    Ok(Guardrail {
        metric: guardrail.metric.parse().map_err(|error| format!("{path}.metric: {error}"))?,
        reward: reward(guardrail.reward.clone().unwrap_or_default()),
        max_drop: match guardrail.max_drop.ok_or_else(|| format!("{path}.maxDrop is missing"))? {
            Wire::MaxDropMicro(drop) => MaxDrop::By(Micro(drop)),
            Wire::MaxDropPpm(share) => MaxDrop::Share(ppm(&format!("{path}.maxDrop"), share)?),
        },
        alpha: ppm(&format!("{path}.alpha"), guardrail.alpha_ppm)?,
    })
}

fn bandit(plan: &wire::BanditStrategy) -> WireResult<Bandit<WireVersion>> {
    const PATH: &str = "spec.strategy.bandit";
    use wire::bandit_strategy::Policy;

    let policy = match &plan.policy {
        Some(Policy::EpsilonGreedy(policy)) => BanditPolicy::EpsilonGreedy {
            epsilon: ppm(&format!("{PATH}.policy.epsilonGreedy.epsilon"), policy.epsilon_ppm)?,
            half_after: policy.half_after,
        },
        Some(Policy::Ucb1(_)) => BanditPolicy::Ucb1,
        Some(Policy::TopTwoThompson(policy)) => BanditPolicy::TopTwoThompson {
            leader: ppm(&format!("{PATH}.policy.topTwoThompson.leader"), policy.leader_ppm)?,
        },
        Some(Policy::Thompson(_)) | None => BanditPolicy::Thompson,
    };

    let reward = reward(plan.reward.clone().unwrap_or_default());
    let stop = match &plan.stop {
        Some(stop) => Some(StopRule {
            probability_best: ppm(&format!("{PATH}.stop.probabilityBest"), stop.probability_best_ppm)?,
            min_rewards: stop.min_rewards,
            // An absent limit means the default, and 0 means no limit.
            expected_loss: match stop.expected_loss_micro {
                None => reward.negligible(),
                Some(0) => None,
                Some(loss) => Some(Micro(loss)),
            },
        }),
        None => None,
    };

    Ok(Bandit {
        arms: arms_from_wire(&format!("{PATH}.arms"), &plan.arms)?,
        policy,
        reward,
        floor: ppm(&format!("{PATH}.floor"), plan.floor_ppm)?,
        half_life: (plan.half_life_ms > 0).then_some(Millis(plan.half_life_ms)),
        publish_every: Millis(plan.publish_every_ms),
        enrolment: ppm(&format!("{PATH}.enrollment"), plan.enrolment_ppm)?,
        stop,
    })
}

fn reward(reward: wire::RolloutReward) -> Reward {
    use wire::rollout_reward::Kind;
    let kind = match reward.kind {
        Some(Kind::Bounded(bounds)) => {
            RewardKind::Bounded { floor: Micro(bounds.floor_micro), ceiling: Micro(bounds.ceiling_micro) }
        }
        Some(Kind::Unbounded(_)) => RewardKind::Unbounded,
        Some(Kind::Conversion(_)) | None => RewardKind::Conversion,
    };
    let labels = reward.labels.into_iter().map(|label| (label.label, Micro(label.reward_micro))).collect();
    let missing = reward
        .missing
        .map(|missing| MissingReward { after: Millis(missing.after_ms), value: Micro(missing.value_micro) });
    Reward { kind, higher_is_better: !reward.lower_is_better, labels, missing }
}
