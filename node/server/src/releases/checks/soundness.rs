//! Refuses rollout specs (*plans*) that cannot succeed. These rules are checked only before a plan is proposed: the
//! Raft log may hold older plans that break them, and every node must apply those plans in the same way.

use starling_domain::rollouts::RolloutSpec;
use starling_domain::rollouts::spec::{Guardrail, Micro, Reward, RewardKind, Strategy};

/// A mistake in a plan, with the path of its field in the manifest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidPlan {
    /// The reward is outside the allowed range, so it would never be accepted.
    #[error("{field}: counts for {value}, which is not a valid reward here: {allowed}")]
    LabelBeyondReward {
        /// Path of the label.
        field: String,
        /// Reward that the label should count for.
        value: String,
        allowed: String,
    },
    /// When an experiment's arm fails, the stable version would respond instead, but the arm would get the reward.
    #[error(
        "spec.retryOnStable: if an arm fails, the stable version serves the request, and the arm gets \
         that reward; add a gate for its own failures, such as `gates: [{{ errorRate: {{ max: 1% }} }}]`"
    )]
    RewardsOfOthers,
}

/// Refuses a plan with such a mistake.
pub(super) fn validate_plan<V>(spec: &RolloutSpec<V>) -> Result<(), InvalidPlan> {
    match &spec.strategy {
        Strategy::AbTest(experiment) => {
            let path = "spec.strategy.abTest";
            check_labels(&format!("{path}.metric"), &experiment.metric)?;
            for (index, Guardrail { reward, .. }) in experiment.guardrails.iter().enumerate() {
                check_labels(&format!("{path}.guardrails[{index}]"), reward)?;
            }
        }
        Strategy::Bandit(bandit) => check_labels("spec.strategy.bandit.reward", &bandit.reward)?,
        _ => return Ok(()),
    }
    if spec.retry_on_stable && !spec.gates.iter().any(|gate| gate.test.error_limit().is_some()) {
        return Err(InvalidPlan::RewardsOfOthers);
    }
    Ok(())
}

/// Checks that each label, such as `click`, maps to a value that the reward allows. `Micro` counts millionths.
fn check_labels(path: &str, reward: &Reward) -> Result<(), InvalidPlan> {
    let in_units = |micro: Micro| micro.0 as f64 / 1e6;
    let (is_reward, allowed): (&dyn Fn(Micro) -> bool, String) = match reward.kind {
        RewardKind::Conversion => {
            (&|value| value.0 == 0 || value.0 == 1_000_000, "a conversion is 0 or 1".to_owned())
        }
        RewardKind::Bounded { floor, ceiling } => (
            &move |value| (floor..=ceiling).contains(&value),
            format!("rewards range from {} to {}", in_units(floor), in_units(ceiling)),
        ),
        RewardKind::Unbounded => return Ok(()),
    };
    match reward.labels.iter().find(|(_, value)| !is_reward(*value)) {
        None => Ok(()),
        Some((label, value)) => {
            let field = format!("{path}.labels.{label}");
            let value = in_units(*value).to_string();
            Err(InvalidPlan::LabelBeyondReward { field, value, allowed })
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_domain::rollouts::spec::{Arm, Bandit, BanditPolicy, GATE_WINDOW, Gate, GateTest, Millis};
    use starling_domain::{Ordinal, PartsPerMillion};

    use super::*;

    fn bandit(kind: RewardKind, labels: &[(&str, i64)]) -> RolloutSpec {
        let half = PartsPerMillion::new(500_000).unwrap();
        let arm = |name: &str, ordinal| Arm {
            name: name.parse().unwrap(),
            version: Ordinal::new(ordinal),
            weight: half,
        };
        let labels = labels.iter().map(|(label, value)| ((*label).to_owned(), Micro(*value))).collect();
        let strategy = Strategy::Bandit(Bandit {
            arms: vec![arm("old", 1), arm("new", 2)],
            policy: BanditPolicy::Thompson,
            reward: Reward { kind, higher_is_better: true, labels, missing: None },
            floor: PartsPerMillion::default(),
            half_life: None,
            publish_every: Millis::from_secs(1),
            enrolment: PartsPerMillion::ALL,
            stop: None,
        });
        RolloutSpec::new("digits".parse().unwrap(), Ordinal::new(1), strategy)
    }

    #[test]
    fn a_label_counts_for_what_is_a_reward() {
        let bounded = RewardKind::Bounded { floor: Micro(0), ceiling: Micro(10_000_000) };
        let rows = [
            (RewardKind::Conversion, 1_000_000, None),
            (
                RewardKind::Conversion,
                3_000_000,
                Some("counts for 3, which is not a valid reward here: a conversion is 0 or 1"),
            ),
            (
                RewardKind::Conversion,
                500_000,
                Some("counts for 0.5, which is not a valid reward here: a conversion is 0 or 1"),
            ),
            (bounded, 10_000_000, None),
            (
                bounded,
                20_000_000,
                Some("counts for 20, which is not a valid reward here: rewards range from 0 to 10"),
            ),
            (RewardKind::Unbounded, 20_000_000, None),
        ];

        for (kind, value, refused) in rows {
            let message =
                validate_plan(&bandit(kind, &[("no", 0), ("click", value)])).map_err(|e| e.to_string());
            let expected =
                refused.map(|reason| format!("spec.strategy.bandit.reward.labels.click: {reason}"));
            assert_eq!(message.err(), expected, "{kind:?} {value}");
        }
    }

    #[test]
    fn retrying_on_the_stable_version_requires_an_error_rate_gate() {
        let mut spec = RolloutSpec { retry_on_stable: true, ..bandit(RewardKind::Conversion, &[]) };
        assert_eq!(validate_plan(&spec), Err(InvalidPlan::RewardsOfOthers));
        let test = GateTest::ErrorRate { max: PartsPerMillion::new(10_000).unwrap() };
        let alpha = PartsPerMillion::new(50_000).unwrap();
        spec.gates = vec![Gate { test, min_samples: 100, alpha, window: GATE_WINDOW }];
        assert_eq!(validate_plan(&spec), Ok(()));
    }
}
