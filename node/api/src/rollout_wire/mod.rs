//! Converts the plans of rollouts between domain types and protobuf messages, for the command line and the
//! servers.

mod from_wire;
mod to_wire;

pub use from_wire::arms_from_wire;
use starling_connectors::contacts::outbox::CONTACT;
use starling_domain::rollouts::RolloutSpec;
use starling_domain::rollouts::spec::{Millis, OnFailure, OnInconclusive};
use starling_proto::admin as wire;
use starling_rollouts::manifest::rollout::default_gates;
pub use to_wire::{gate_to_wire, guardrail_to_wire, stage_to_wire};

use crate::RequestError;

/// Gives `plan` the gates of a stored run, if it only has default gates in addition. A manifest that was applied
/// before those gates were the default then still describes that run.
pub fn with_stored_gates(plan: wire::RolloutSpec, stored: &[wire::RolloutGate]) -> wire::RolloutSpec {
    let defaults = default_gates().map(|gate| gate_to_wire(&gate));
    match plan.gates.strip_prefix(stored) {
        Some(added) if added.iter().all(|gate| defaults.contains(gate)) => {
            wire::RolloutSpec { gates: stored.to_vec(), ..plan }
        }
        _ => plan,
    }
}

pub const HIDDEN_URL: &str = "(hidden)";

/// The receivers of a rollout as others may see them. Anybody who knows a webhook's URL can post there.
pub fn without_urls(receivers: &[String]) -> Vec<String> {
    receivers.iter().map(|to| if to.starts_with(CONTACT) { to } else { HIDDEN_URL }.to_owned()).collect()
}

/// Whether `plan` describes the run that a node shows as `stored`.
pub fn is_plan_of(plan: wire::RolloutSpec, stored: &wire::RolloutSpec) -> bool {
    // A node hides the URLs, unless it runs the previous release.
    let comparable =
        |spec: wire::RolloutSpec| wire::RolloutSpec { webhooks: without_urls(&spec.webhooks), ..spec };
    comparable(with_stored_gates(plan, &stored.gates)) == comparable(stored.clone())
}

/// Converts a plan to a message. `name` returns the name of a version in messages.
pub fn spec_to_wire<V>(spec: &RolloutSpec<V>, name: impl Fn(&V) -> String) -> wire::RolloutSpec {
    wire::RolloutSpec {
        model: spec.model.to_string(),
        from: name(&spec.from),
        strategy: Some(to_wire::strategy(&spec.strategy, &name)),
        gates: spec.gates.iter().map(gate_to_wire).collect(),
        on_failure: match spec.on_failure {
            OnFailure::Rollback => wire::OnFailure::Rollback,
            OnFailure::Hold => wire::OnFailure::Hold,
        }
        .into(),
        on_inconclusive: match spec.on_inconclusive {
            OnInconclusive::Hold => wire::OnInconclusive::Hold,
            OnInconclusive::Rollback => wire::OnInconclusive::Rollback,
            OnInconclusive::Promote => wire::OnInconclusive::Promote,
        }
        .into(),
        inconclusive_after_ms: spec.inconclusive_after.0,
        retry_on_stable: spec.retry_on_stable,
        interval_ms: spec.interval.0,
        webhooks: spec.webhooks.clone(),
        description: spec.description.as_str().to_owned(),
        new_inputs: spec.new_inputs.clone(),
    }
}

/// Converts a message to a plan. A version is `None` if the message does not name it.
pub fn spec_from_wire(spec: &wire::RolloutSpec) -> Result<RolloutSpec<from_wire::WireVersion>, RequestError> {
    let strategy = from_wire::strategy(spec)?;
    Ok(RolloutSpec {
        model: spec.model.parse().map_err(|error| format!("spec.model: {error}"))?,
        from: from_wire::version("spec.from", &spec.from)?,
        strategy,
        gates: from_wire::gates("spec.gates", &spec.gates)?,
        on_failure: match spec.on_failure() {
            wire::OnFailure::Rollback => OnFailure::Rollback,
            wire::OnFailure::Hold => OnFailure::Hold,
        },
        on_inconclusive: match spec.on_inconclusive() {
            wire::OnInconclusive::Hold => OnInconclusive::Hold,
            wire::OnInconclusive::Rollback => OnInconclusive::Rollback,
            wire::OnInconclusive::Promote => OnInconclusive::Promote,
        },
        inconclusive_after: Millis(spec.inconclusive_after_ms),
        retry_on_stable: spec.retry_on_stable,
        interval: Millis(spec.interval_ms),
        webhooks: spec.webhooks.clone(),
        description: spec.description.parse().map_err(|error| format!("spec.description: {error}"))?,
        new_inputs: spec.new_inputs.clone(),
    })
}

#[cfg(test)]
mod tests {
    use starling_domain::rollouts::spec::*;
    use starling_domain::routes::rules::{Attribute, Condition, Test};
    use starling_domain::routes::shadows::{Agreement, Comparison};
    use starling_domain::{PartsPerMillion, VersionRef};

    use super::*;

    fn ppm(ppm: u32) -> PartsPerMillion {
        PartsPerMillion::new(ppm).unwrap()
    }

    fn version(text: &str) -> Option<VersionRef> {
        Some(text.parse().unwrap())
    }

    fn spec(strategy: Strategy<Option<VersionRef>>) -> RolloutSpec<Option<VersionRef>> {
        let gate = |test| Gate { test, min_samples: 7, alpha: ppm(10_000), window: Millis(1_500) };
        RolloutSpec {
            model: "digits".parse().unwrap(),
            from: None,
            strategy,
            gates: vec![
                gate(GateTest::ErrorRate { max: ppm(1) }),
                gate(GateTest::ErrorRateDifference { max: ppm(2) }),
                gate(GateTest::LatencyRatio { quantile: ppm(990_000), max_ratio: Micro(1_200_000) }),
                gate(GateTest::Agreement { min: ppm(3) }),
                gate(GateTest::RewardDifference { max_drop: Micro(-4) }),
            ],
            on_failure: OnFailure::Hold,
            on_inconclusive: OnInconclusive::Promote,
            inconclusive_after: Millis(5),
            retry_on_stable: true,
            interval: Millis(6),
            webhooks: vec!["http://x".into()],
            description: "Trained on June.\nAsk Ann.".parse().unwrap(),
            new_inputs: vec!["tenure".into()],
        }
    }

    fn arms() -> Vec<Arm<Option<VersionRef>>> {
        let arm = |name: &str, of: &str| Arm {
            name: name.parse().unwrap(),
            version: version(of),
            weight: ppm(500_000),
        };
        vec![arm("old", "v1"), arm("new", "2")]
    }

    fn validation() -> Validation {
        let tolerance = Agreement::Tolerance { absolute_nano: 1, relative_nano: 2 };
        Validation {
            hold: Millis(1),
            min_requests: 2,
            portion: ppm(3),
            when: vec![
                Condition { attribute: Attribute::Parameter("a".into()), test: Test::Equals("b".into()) },
                Condition {
                    attribute: Attribute::Metadata("c".into()),
                    test: Test::In(vec!["d".into(), "e".into()]),
                },
                Condition { attribute: Attribute::Metadata("f".into()), test: Test::Matches("g".into()) },
            ],
            comparison: Comparison {
                outputs: vec![
                    ("a".into(), Agreement::Exact),
                    ("b".into(), tolerance),
                    ("c".into(), Agreement::Distance { max: ppm(9) }),
                ],
                others: Agreement::TopOne,
            },
        }
    }

    fn reward(kind: RewardKind) -> Reward {
        let missing = Some(MissingReward { after: Millis(8), value: Micro(-9) });
        Reward { kind, higher_is_better: false, labels: vec![("click".into(), Micro(1))], missing }
    }

    fn bandit(
        policy: BanditPolicy,
        kind: RewardKind,
        half_life: Option<Millis>,
        stop: Option<StopRule>,
    ) -> Strategy<Option<VersionRef>> {
        Strategy::Bandit(Bandit {
            arms: arms(),
            policy,
            reward: reward(kind),
            floor: ppm(1),
            half_life,
            publish_every: Millis(2),
            enrolment: ppm(3),
            stop,
        })
    }

    #[test]
    fn the_wire_changes_no_plan() {
        let to = || version("v2");
        let steps = vec![
            CanaryStep { weight: ppm(1), pause: Pause::For(Millis(2)), gates: vec![] },
            CanaryStep {
                weight: ppm(1_000_000),
                pause: Pause::UntilApproved,
                gates: vec![Gate {
                    test: GateTest::ErrorRate { max: ppm(1) },
                    min_samples: 1,
                    alpha: ppm(1),
                    window: WAIT_MAX,
                }],
            },
        ];

        let guardrail = |metric: &str, max_drop| Guardrail {
            metric: metric.parse().unwrap(),
            reward: reward(RewardKind::Unbounded),
            max_drop,
            alpha: ppm(6),
        };

        let experiment = |correction| {
            Strategy::AbTest(Experiment {
                arms: arms(),
                metric: reward(RewardKind::Conversion),
                alpha: ppm(1),
                correction,
                decide_automatically: true,
                enrolment: ppm(2),
                min_rewards: 3,
                max_duration: Millis(4),
                guardrails: vec![
                    guardrail("seconds", MaxDrop::Share(ppm(20_000))),
                    guardrail("basket", MaxDrop::By(Micro(5))),
                ],
            })
        };

        let stop = |expected_loss| Some(StopRule { probability_best: ppm(1), min_rewards: 2, expected_loss });
        let bounded = RewardKind::Bounded { floor: Micro(-1), ceiling: Micro(2) };
        let strategies = [
            Strategy::BlueGreen {
                to: to(),
                validate: Some(validation()),
                steps: vec![ppm(1)],
                every: Millis(2),
                keep_warm: Millis(3),
            },
            Strategy::BlueGreen {
                to: to(),
                validate: None,
                steps: vec![],
                every: Millis(0),
                keep_warm: Millis(0),
            },
            Strategy::Canary { to: to(), steps },
            Strategy::Shadow { to: to(), validation: validation() },
            experiment(Correction::None),
            experiment(Correction::Bonferroni),
            experiment(Correction::Holm),
            experiment(Correction::BenjaminiHochberg),
            bandit(
                BanditPolicy::EpsilonGreedy { epsilon: ppm(1), half_after: 2 },
                bounded,
                Some(Millis(5)),
                stop(Some(Micro(7))),
            ),
            bandit(BanditPolicy::Ucb1, RewardKind::Unbounded, None, stop(None)),
            bandit(BanditPolicy::Thompson, RewardKind::Conversion, None, None),
            bandit(BanditPolicy::TopTwoThompson { leader: ppm(7) }, RewardKind::Conversion, None, None),
        ];

        for strategy in strategies {
            let spec = spec(strategy);
            let sent =
                spec_to_wire(&spec, |version| version.as_ref().map(ToString::to_string).unwrap_or_default());
            assert_eq!(spec_from_wire(&sent), Ok(spec));
        }
    }

    #[test]
    fn what_is_no_plan_is_refused_with_the_field() {
        let plan = || {
            spec_to_wire(&spec(Strategy::Canary { to: version("v2"), steps: vec![] }), |_| "v1".to_owned())
        };
        let refused = |change: &dyn Fn(&mut wire::RolloutSpec)| {
            let mut plan = plan();
            change(&mut plan);
            spec_from_wire(&plan).unwrap_err().to_string()
        };
        assert_eq!(refused(&|plan| plan.strategy = None), "spec.strategy is missing");
        assert_eq!(refused(&|plan| plan.gates[1].test = None), "spec.gates[1] tests nothing");
        assert_eq!(
            refused(&|plan| plan.gates[0].alpha_ppm = 1_000_001),
            "spec.gates[0].alpha: 1000001 parts per million are more than the whole (1000000)"
        );
        assert!(refused(&|plan| plan.from = "a b".into()).starts_with("spec.from: "));
        assert_eq!(
            refused(&|plan| plan.description = "x".repeat(1_001)),
            "spec.description: has 1001 characters, and 1000 is the limit"
        );
    }
}
