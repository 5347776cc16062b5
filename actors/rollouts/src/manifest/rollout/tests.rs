//! Tests every kind of plan, and the path in every error.

use serde_json::Value;
use starling_domain::rollouts::spec::*;
use starling_domain::routes::rules::{Attribute, Condition, Test};
use starling_domain::routes::shadows::{Agreement, Comparison};
use starling_domain::{PartsPerMillion, VersionRef};

use super::*;

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap()
}

fn read(document: &Value) -> Parsed<RolloutManifest> {
    super::read(document, document)
}

fn with_spec(spec: &str) -> Result<RolloutSpec<VersionChoice>, String> {
    let text = format!("apiVersion: starling/v1\nkind: Rollout\nmetadata: {{ name: r }}\nspec:\n{spec}");
    read(&yaml(&text)).map(|manifest| manifest.spec).map_err(|error| error.to_string())
}

fn with_strategy(versions: &str, strategy: &str) -> Result<Strategy<VersionChoice>, String> {
    with_spec(&format!("  model: digits\n  {versions}\n  strategy: {strategy}\n")).map(|spec| spec.strategy)
}

fn refusal(spec: &str) -> String {
    with_spec(spec).unwrap_err()
}

fn ppm(ppm: u32) -> PartsPerMillion {
    PartsPerMillion::new(ppm).unwrap()
}

fn version(text: &str) -> VersionChoice {
    Some(text.parse::<VersionRef>().unwrap())
}

fn arm(name: &str, of: &str, weight: u32) -> Arm<VersionChoice> {
    Arm { name: name.parse().unwrap(), version: version(of), weight: ppm(weight) }
}

fn gate(test: GateTest) -> Gate {
    Gate { test, min_samples: 100, alpha: ppm(50_000), window: Millis(300_000) }
}

fn defaults(strategy: Strategy<VersionChoice>) -> RolloutSpec<VersionChoice> {
    RolloutSpec {
        model: "digits".parse().unwrap(),
        from: None,
        gates: default_gates_of(&strategy),
        strategy,
        on_failure: OnFailure::Rollback,
        on_inconclusive: OnInconclusive::Hold,
        inconclusive_after: Millis(3_600_000),
        retry_on_stable: false,
        interval: Millis(5_000),
        webhooks: vec![],
        description: Description::default(),
        new_inputs: vec![],
    }
}

fn default_gates_of(strategy: &Strategy<VersionChoice>) -> Vec<Gate> {
    let max = ppm(20_000);
    match strategy {
        Strategy::AbTest(_) | Strategy::Bandit(_) => vec![gate(GateTest::ErrorRateDifference { max })],
        Strategy::Shadow { .. } => vec![gate(GateTest::ErrorRate { max })],
        _ => vec![gate(GateTest::ErrorRate { max }), gate(GateTest::SimilarOutputs)],
    }
}

#[test]
fn every_plan_has_an_error_gate_unless_its_gates_are_empty() {
    let canary = "to: v2, strategy: { canary: { steps: [{ weight: 100% }] } }";
    let own = "gates: [{ errorRateDifference: { max: 9% } }]";
    for (fields, expected) in [
        (canary.to_owned(), "ErrorRate SimilarOutputs"),
        (format!("{canary}, gates: [{{ similarOutputs: {{}} }}]"), "SimilarOutputs ErrorRate"),
        (format!("{canary}, gates: []"), ""),
        (format!("{canary}, {own}"), "ErrorRateDifference"),
        (format!("{canary}, gates: [{{ latencyP50: {{ maxRatio: 2 }} }}]"), "LatencyRatio ErrorRate"),
        (canary.replace("100%", &format!("100%, {own}")), "SimilarOutputs ErrorRateDifference"),
        ("to: v2, strategy: { shadow: {} }".to_owned(), "ErrorRate"),
        ("strategy: { abTest: { arms: { v1: 50%, v2: 50% } } }".to_owned(), "ErrorRateDifference"),
    ] {
        let plan = with_spec(&format!("  {{ model: digits, {fields} }}")).unwrap();
        let name = |gate: &Gate| format!("{:?}", gate.test).split(' ').next().unwrap().to_owned();
        assert_eq!(Vec::from_iter(plan.gates().map(name)).join(" "), expected, "{fields}");
    }
}

fn compared_by(others: Agreement) -> Comparison {
    Comparison { outputs: vec![], others }
}

fn conversion() -> Reward {
    Reward { kind: RewardKind::Conversion, higher_is_better: true, labels: vec![], missing: None }
}

#[test]
fn a_fence_is_for_strategies_that_go_from_step_to_step() {
    let fence = |strategy: &str, fence: &str| {
        let to = if strategy.contains("arms") { "" } else { ", to: v2" };
        let text = format!(
            "apiVersion: starling/v1\nkind: Rollout\nmetadata: {{ name: r }}\nspec: {{ model: digits{to}, strategy: {{ {strategy} }}, fence: {fence} }}"
        );
        read(&yaml(&text)).map(|manifest| manifest.fence).map_err(|error| error.to_string())
    };

    let arms = "arms: { v1: 50%, v2: 50% }";
    let canary = "canary: { steps: [{ weight: 100% }] }";
    assert_eq!(fence(canary, "true"), Ok(Some(WhenCutOff::Freeze)));
    assert_eq!(fence("blueGreen: {}", "{ whenCutOff: refuse }"), Ok(Some(WhenCutOff::Refuse)));

    for (strategy, value, refusal) in [
        (
            format!("abTest: {{ {arms} }}"),
            "true",
            "is not for abTest, whose arms serve requests at the same time anyway",
        ),
        (
            format!("bandit: {{ {arms} }}"),
            "true",
            "is not for bandit, whose arms serve requests at the same time anyway",
        ),
        ("shadow: {}".to_owned(), "true", "is not for shadow, which changes no weights"),
        (
            canary.to_owned(),
            "false",
            "is false: a rollout takes no fence away; `fence: false` in the model's manifest does",
        ),
    ] {
        assert_eq!(fence(&strategy, value), Err(format!("spec.fence: {refusal}")));
    }
}

#[test]
fn blue_green_with_gates_and_a_webhook() {
    let text = "
apiVersion: starling/v1
kind: Rollout
metadata: { name: digits-v2 }
spec:
  model: digits
  from: v1
  to: v2
  strategy:
    blueGreen: { validate: { shadow: 10m, minRequests: 1000 }, steps: [10, 50, 100], every: 5m, keepBlueWarm: 1h }
  gates:
    - errorRate: { max: 1% }
    - latencyP99: { maxRatio: 1.2 }
    - agreement: { min: 98% }
  onFailure: rollback
  onInconclusive: hold
  notify: [{ webhook: http://example.org/told }]
";
    let manifest = read(&yaml(text)).unwrap();

    assert_eq!(manifest.name.as_str(), "digits-v2");
    let strategy = Strategy::BlueGreen {
        to: version("v2"),
        validate: Some(Validation {
            hold: Millis(600_000),
            min_requests: 1_000,
            portion: PartsPerMillion::ALL,
            when: vec![],
            comparison: compared_by(Agreement::TopOne),
        }),
        steps: vec![ppm(100_000), ppm(500_000), ppm(1_000_000)],
        every: Millis(300_000),
        keep_warm: Millis(3_600_000),
    };

    assert_eq!(
        manifest.spec,
        RolloutSpec {
            from: version("v1"),
            gates: vec![
                gate(GateTest::ErrorRate { max: ppm(10_000) }),
                gate(GateTest::LatencyRatio { quantile: ppm(990_000), max_ratio: Micro(1_200_000) }),
                gate(GateTest::Agreement { min: ppm(980_000) }),
            ],
            webhooks: vec!["http://example.org/told".into()],
            ..defaults(strategy)
        }
    );
}

#[test]
fn blue_green_at_once_without_validation() {
    let strategy = Strategy::BlueGreen {
        to: version("v2"),
        validate: None,
        steps: vec![PartsPerMillion::ALL],
        every: Millis(300_000),
        keep_warm: Millis(3_600_000),
    };
    assert_eq!(
        with_spec("  model: digits\n  to: v2\n  strategy: { blueGreen: {} }\n"),
        Ok(defaults(strategy.clone()))
    );
    assert_eq!(with_strategy("to: v2", "blueGreen"), Ok(strategy));
}

#[test]
fn a_description_may_have_several_lines() {
    let spec = "
  model: digits
  to: v2
  strategy: shadow
  description: |
    Trained on June.
    Ask Ann.
";
    assert_eq!(with_spec(spec).unwrap().description.as_str(), "Trained on June.\nAsk Ann.\n");
}

#[test]
fn a_canary_of_steps_pauses_and_gates_of_its_own() {
    let spec = "
  model: digits
  to: 2
  strategy:
    canary:
      steps:
        - { weight: 2.5%, pause: 90s }
        - { weight: 50%, pause: untilApproved, gates: [{ errorRateDifference: { max: 0.5%, minSamples: 10, alpha: 0.01, window: 1m } }] }
        - weight: 100%
  gates:
    - latencyP50: { maxRatio: 2 }
    - latencyP90: { maxRatio: 2, window: stage }
    - latencyP95: { maxRatio: 2 }
    - rewardDifference: { maxDrop: 0.01 }
  onFailure: hold
  onInconclusive: promote
  inconclusiveAfter: 10m
  retryOnStable: true
  interval: 500ms
";

    let of_step = Gate {
        test: GateTest::ErrorRateDifference { max: ppm(5_000) },
        min_samples: 10,
        alpha: ppm(10_000),
        window: Millis(60_000),
    };

    let latency =
        |quantile| gate(GateTest::LatencyRatio { quantile: ppm(quantile), max_ratio: Micro(2_000_000) });

    let strategy = Strategy::Canary {
        to: version("2"),
        steps: vec![
            CanaryStep { weight: ppm(25_000), pause: Pause::For(Millis(90_000)), gates: vec![] },
            CanaryStep { weight: ppm(500_000), pause: Pause::UntilApproved, gates: vec![of_step] },
            CanaryStep { weight: ppm(1_000_000), pause: Pause::For(Millis(0)), gates: vec![] },
        ],
    };

    assert_eq!(
        with_spec(spec),
        Ok(RolloutSpec {
            gates: vec![
                latency(500_000),
                Gate { window: WAIT_MAX, ..latency(900_000) },
                latency(950_000),
                gate(GateTest::RewardDifference { max_drop: Micro(10_000) }),
            ],
            on_failure: OnFailure::Hold,
            on_inconclusive: OnInconclusive::Promote,
            inconclusive_after: Millis(600_000),
            retry_on_stable: true,
            interval: Millis(500),
            ..defaults(strategy)
        })
    );
}

#[test]
fn a_shadow_of_a_part_that_some_requests_belong_to() {
    let strategy = "
    shadow:
      for: 1h
      minRequests: 5000
      portion: 20%
      when: [{ parameter: country, in: [DE, AT] }]
      comparison: { outputs: { probabilities: { tolerance: { absolute: 1e-3, relative: 0 } } }, others: exact }";

    let tolerance = Agreement::Tolerance { absolute_nano: 1_000_000, relative_nano: 0 };
    let when = Condition {
        attribute: Attribute::Parameter("country".into()),
        test: Test::In(vec!["DE".into(), "AT".into()]),
    };
    assert_eq!(
        with_strategy("to: v2", strategy),
        Ok(Strategy::Shadow {
            to: version("v2"),
            validation: Validation {
                hold: Millis(3_600_000),
                min_requests: 5_000,
                portion: ppm(200_000),
                when: vec![when],
                comparison: Comparison {
                    outputs: vec![("probabilities".into(), tolerance)],
                    others: Agreement::Exact
                },
            },
        })
    );

    let all = Validation {
        hold: Millis(600_000),
        min_requests: 1_000,
        portion: PartsPerMillion::ALL,
        when: vec![],
        comparison: compared_by(Agreement::TopOne),
    };
    assert_eq!(
        with_strategy("to: v2", "{ shadow: {} }"),
        Ok(Strategy::Shadow { to: version("v2"), validation: all })
    );
}

#[test]
fn an_a_b_test_with_everything_and_with_its_defaults() {
    let everything = "
    abTest:
      arms:
        - { name: control, version: v1, weight: 60% }
        - { name: new, version: v2, weight: 40% }
      metric: { mean: { min: 0, max: 250.5 }, lowerIsBetter: true, labels: { refund: 12.5, none: 0 } }
      alpha: 1%
      correction: benjaminiHochberg
      decide: manual
      enrollment: 30%
      minRewards: 500
      maxDuration: 7d
      guardrails:
        - { metric: basket, maxDrop: 2% }
        - { metric: wait, mean: { min: 0, max: 60 }, lowerIsBetter: true, maxDrop: 0.5, alpha: 1% }";

    assert_eq!(
        with_strategy("from: v1", everything),
        Ok(Strategy::AbTest(Experiment {
            arms: vec![arm("control", "v1", 600_000), arm("new", "v2", 400_000)],
            metric: Reward {
                kind: RewardKind::Bounded { floor: Micro(0), ceiling: Micro(250_500_000) },
                higher_is_better: false,
                labels: vec![("none".into(), Micro(0)), ("refund".into(), Micro(12_500_000))],
                missing: None,
            },
            alpha: ppm(10_000),
            correction: Correction::BenjaminiHochberg,
            decide_automatically: false,
            enrolment: ppm(300_000),
            min_rewards: 500,
            max_duration: Millis(604_800_000),
            guardrails: vec![
                Guardrail {
                    metric: "basket".parse().unwrap(),
                    reward: Reward { kind: RewardKind::Unbounded, ..conversion() },
                    max_drop: MaxDrop::Share(ppm(20_000)),
                    alpha: ppm(50_000),
                },
                Guardrail {
                    metric: "wait".parse().unwrap(),
                    reward: Reward {
                        kind: RewardKind::Bounded { floor: Micro(0), ceiling: Micro(60_000_000) },
                        higher_is_better: false,
                        ..conversion()
                    },
                    max_drop: MaxDrop::By(Micro(500_000)),
                    alpha: ppm(10_000),
                },
            ],
        }))
    );

    assert_eq!(
        with_strategy("from: v1", "{ abTest: { arms: { v1: 50%, v2: 50% } } }"),
        Ok(Strategy::AbTest(Experiment {
            arms: vec![arm("v1", "v1", 500_000), arm("v2", "v2", 500_000)],
            metric: conversion(),
            alpha: ppm(50_000),
            correction: Correction::Holm,
            decide_automatically: true,
            enrolment: PartsPerMillion::ALL,
            min_rewards: 100,
            max_duration: Millis(1_209_600_000),
            guardrails: vec![],
        }))
    );
}

#[test]
fn a_bandit_of_each_policy() {
    let bandit = |policy: &str| {
        let strategy = format!(
            "{{ bandit: {{ arms: [{{ version: v1 }}, {{ version: v2 }}, {{ version: v3 }}], policy: {policy} }} }}"
        );
        match with_strategy("from: v1", &strategy) {
            Ok(Strategy::Bandit(bandit)) => bandit,
            other => panic!("{other:?}"),
        }
    };

    let thompson = Bandit {
        arms: vec![arm("v1", "v1", 333_334), arm("v2", "v2", 333_333), arm("v3", "v3", 333_333)],
        policy: BanditPolicy::Thompson,
        reward: conversion(),
        floor: ppm(10_000),
        half_life: None,
        publish_every: Millis(10_000),
        enrolment: PartsPerMillion::ALL,
        stop: None,
    };

    assert_eq!(bandit("{ thompson: {} }"), thompson);
    let greedy = BanditPolicy::EpsilonGreedy { epsilon: ppm(200_000), half_after: 50 };
    assert_eq!(bandit("{ epsilonGreedy: { epsilon: 0.2, halfAfter: 50 } }").policy, greedy);
    let by_default = BanditPolicy::EpsilonGreedy { epsilon: ppm(100_000), half_after: 1_000 };
    assert_eq!(bandit("epsilonGreedy").policy, by_default);
    assert_eq!(bandit("ucb1").policy, BanditPolicy::Ucb1);
    assert_eq!(
        bandit("{ topTwoThompson: {} }").policy,
        BanditPolicy::TopTwoThompson { leader: ppm(500_000) }
    );

    let everything = "
    bandit:
      arms: { v1: 90%, v2: 10% }
      reward: mean
      floor: 5%
      halfLife: 6h
      publishEvery: 1m
      enrolment: 80%
      stop: { probabilityBest: 0.99, minRewards: 1000 }";

    assert_eq!(
        with_strategy("from: v1", everything),
        Ok(Strategy::Bandit(Bandit {
            arms: vec![arm("v1", "v1", 900_000), arm("v2", "v2", 100_000)],
            reward: Reward { kind: RewardKind::Unbounded, ..conversion() },
            floor: ppm(50_000),
            half_life: Some(Millis(21_600_000)),
            publish_every: Millis(60_000),
            enrolment: ppm(800_000),
            stop: Some(StopRule { probability_best: ppm(990_000), min_rewards: 1_000, expected_loss: None }),
            ..thompson
        }))
    );

    let loss = |reward: &str, stop: &str| {
        let arms = "arms: { v1: 50%, v2: 50% }";
        let text = format!("{{ bandit: {{ {arms}, reward: {reward}, stop: {stop} }} }}");
        match with_strategy("from: v1", &text) {
            Ok(Strategy::Bandit(bandit)) => bandit.stop.unwrap().expected_loss,
            other => panic!("{other:?}"),
        }
    };

    assert_eq!(loss("conversion", "{}"), Some(Micro(1_000)), "a thousandth of what rewards range over");
    assert_eq!(loss("{ mean: { min: 10, max: 60 } }", "{}"), Some(Micro(50_000)));
    assert_eq!(loss("mean", "{ expectedLoss: 2.5 }"), Some(Micro(2_500_000)));
}

#[test]
fn a_bandit_may_count_decisions_that_got_no_reward() {
    let missing = |missing: &str| {
        let strategy =
            format!("{{ bandit: {{ arms: {{ v1: 50%, v2: 50% }}, reward: {{ missing: {missing} }} }} }}");
        match with_strategy("from: v1", &strategy) {
            Ok(Strategy::Bandit(bandit)) => bandit.reward.missing,
            other => panic!("{other:?}"),
        }
    };
    let after = Millis(600_000);
    assert_eq!(missing("{ after: 10m }"), Some(MissingReward { after, value: Micro(0) }));
    assert_eq!(missing("{ after: 10m, value: 1 }"), Some(MissingReward { after, value: Micro(1_000_000) }));
}

#[test]
fn the_examples_of_the_documentation_can_be_read() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut read_ones = 0;
    for entry in std::fs::read_dir(root.join("examples/rollouts")).unwrap() {
        let path = entry.unwrap().path();
        read(&yaml(&std::fs::read_to_string(&path).unwrap()))
            .unwrap_or_else(|error| panic!("{path:?}: {error}"));
        read_ones += 1;
    }
    assert_eq!(read_ones, 5);

    let guides = std::fs::read_dir(root.join("docs/guides/release")).unwrap();
    let mut pages: Vec<_> = guides.map(|entry| entry.unwrap().path()).collect();
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.push(root.join("docs/reference/rollouts.md"));
    let mut manifests = 0;
    for path in pages {
        let page = std::fs::read_to_string(&path).unwrap();
        let blocks = page.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
        for document in blocks.flat_map(|block| block.split("\n---\n")) {
            if document.lines().any(|line| line == "kind: Rollout") {
                read(&yaml(document)).unwrap_or_else(|error| panic!("{path:?}: {error}\n{document}"));
                manifests += 1;
            }
        }
    }
    assert!(manifests >= 5, "the manual has only {manifests} complete rollout manifests");
}

#[test]
fn mistakes_in_the_head_are_named() {
    let message = |rest: &str| {
        read(&yaml(&format!("apiVersion: starling/v1\nkind: Rollout\n{rest}"))).unwrap_err().to_string()
    };
    let spec = "spec: { model: digits, to: v2, strategy: shadow }";
    assert_eq!(message(spec), "metadata: is missing; write `metadata: { name: digits }`");
    assert_eq!(
        message("metadata: { name: r }\nspc: {}"),
        "spc: is not known here; expected one of apiVersion, kind, metadata, spec, status; did you mean 'spec'?"
    );
    assert_eq!(
        message(&format!("metadata: {{}}\n{spec}")),
        "metadata.name: is missing; write `name: digits`"
    );
    assert!(
        message(&format!("metadata: {{ name: a b }}\n{spec}")).starts_with("metadata.name: rollout name ")
    );
}

#[test]
fn mistakes_are_named_with_the_path_and_what_would_be_right() {
    let strategy = |text: &str| format!("  model: digits\n  to: v2\n  strategy: {text}\n");
    let cases = [
        ("  to: v2\n".to_owned(), "spec.model: is missing; write `model: digits`"),
        (
            "  modl: digits\n  to: v2\n".to_owned(),
            "spec.modl: is not known here; expected one of model, from, to, strategy, gates, onFailure, onInconclusive, inconclusiveAfter, retryOnStable, interval, notify, fence, description, newInputs; did you mean 'model'?",
        ),
        (
            "  model: digits\n  strategy: shadow\n".to_owned(),
            "spec.to: is missing; shadow needs the version that is tried, such as `to: v2`",
        ),
        (
            strategy("{ canry: {} }"),
            "spec.strategy: 'canry' is not known; expected one of blueGreen, canary, shadow, abTest, bandit; did you mean 'canary'?",
        ),
        (
            strategy("{ canary: {}, shadow: {} }"),
            "spec.strategy: has 2 entries and must have one of blueGreen, canary, shadow, abTest, bandit",
        ),
        (
            strategy("canary"),
            "spec.strategy.canary.steps: is missing; write `steps: [{ weight: 10%, pause: 5m }, { weight: 100% }]`",
        ),
        (
            strategy("{ canary: { steps: [{ weight: 10%, pause: soon }] } }"),
            "spec.strategy.canary.steps[0].pause: 'soon' is not a duration such as 500ms, 30s, 5m, 1h or 14d, or untilApproved",
        ),
        (
            strategy("{ canary: { steps: [{ weight: 110% }] } }"),
            "spec.strategy.canary.steps[0].weight: '110%' is not a percentage from 0 to 100 with at most 4 decimals, as in 90% or 2.5%",
        ),
        (
            strategy("{ blueGreen: { every: 5 } }"),
            "spec.strategy.blueGreen.every: '5' is not a duration such as 500ms, 30s, 5m, 1h or 14d",
        ),
        (
            strategy("{ shadow: { shadow: 10m } }"),
            "spec.strategy.shadow.shadow: is not known here; expected one of for, minRequests, portion, when, comparison",
        ),
        (
            strategy("{ abTest: { arms: { v1: 50%, v2: 50% } } }"),
            "spec.to: is not for abTest, whose versions are its arms",
        ),
    ];

    let invalid: Vec<String> = cases
        .into_iter()
        .chain(mistakes_in_fields())
        .chain(mistakes_in_experiments())
        .map(|(spec, expected)| (refusal(&spec), expected))
        .filter(|(message, expected)| message != expected)
        .map(|(message, expected)| format!("said     {message}\nexpected {expected}"))
        .collect();
    assert!(invalid.is_empty(), "{}", invalid.join("\n"));
}

fn mistakes_in_fields() -> Vec<(String, &'static str)> {
    let canary = "{ canary: { steps: [{ weight: 100% }] } }";
    let with = |rest: &str| format!("  model: digits\n  to: v2\n  strategy: {canary}\n  {rest}\n");
    vec![
        (
            with("gates: [{ f1: { min: 90% } }]"),
            "spec.gates[0]: 'f1' is not known; expected one of errorRate, errorRateDifference, latencyP50, latencyP90, latencyP95, latencyP99, agreement, rewardDifference, quality, similarOutputs",
        ),
        (
            with("gates: [{ errorRate: { max: 0.01 } }]"),
            "spec.gates[0].errorRate.max: is 0.01: say 1% or 0.01%",
        ),
        (with("gates: [errorRate]"), "spec.gates[0].errorRate.max: is missing; write `max: 1%`"),
        (
            with("gates: [{ errorRate: { min: 1% } }]"),
            "spec.gates[0].errorRate.min: is not known here; expected one of max, minSamples, alpha, window; did you mean 'minSamples'?",
        ),
        (
            with("gates: [{ latencyP99: { maxRatio: fast } }]"),
            "spec.gates[0].latencyP99.maxRatio: is 'fast' and must be a number with at most 6 decimals, such as 1.2",
        ),
        (
            with("gates: [{ latencyP99: { maxRatio: 1.2, minSamples: -1 } }]"),
            "spec.gates[0].latencyP99.minSamples: is -1 and must be a whole number such as 1000",
        ),
        (
            with("gates: [{ errorRate: { max: 1%, window: 5 } }]"),
            "spec.gates[0].errorRate.window: '5' is not a duration such as 500ms, 30s, 5m, 1h or 14d, or stage",
        ),
        (
            with("gates: [{ rewardDifference: { maxDrop: 1, window: 5m } }]"),
            "spec.gates[0].rewardDifference.window: is not known here; expected one of maxDrop, minSamples, alpha",
        ),
        (with("gates: { errorRate: { max: 1% } }"), "spec.gates: is an object and must be a list"),
        (
            with("onFailure: rolback"),
            "spec.onFailure: is 'rolback' and must be one of rollback, hold; did you mean 'rollback'?",
        ),
        (
            with("description: \"a\\tb\""),
            "spec.description: has the control character '\\t', and only line breaks are allowed",
        ),
        (with("retryOnStable: maybe"), "spec.retryOnStable: is 'maybe' and must be true or false"),
        (
            with("notify: [{ webhook: example.org }]"),
            "spec.notify[0].webhook: is 'example.org' and must begin with http:// or https://",
        ),
        (
            with("notify: [http://example.org]"),
            "spec.notify[0]: must be the name of a contact, or { webhook: URL }",
        ),
    ]
}

fn mistakes_in_experiments() -> Vec<(String, &'static str)> {
    let experiment = |text: &str| format!("  model: digits\n  strategy: {text}\n");
    vec![
        (
            experiment("{ abTest: {} }"),
            "spec.strategy.abTest.arms: is missing; write `arms: { v1: 50%, v2: 50% }`",
        ),
        (
            experiment("{ abTest: { arms: [{ version: v1, weight: 50% }, { version: v2 }] } }"),
            "spec.strategy.abTest.arms: 1 of 2 arms have no weight; give one to each, or to none for equal parts",
        ),
        (
            experiment("{ abTest: { arms: { v1: 50%, v2: 50% }, alpha: 5 } }"),
            "spec.strategy.abTest.alpha: is 5 and must be a probability from 0 to 1 such as 0.05, or a percentage such as 5%",
        ),
        (
            experiment("{ abTest: { arms: { v1: 50%, v2: 50% }, metric: { mean: { min: 0 } } } }"),
            "spec.strategy.abTest.metric.mean: has one bound; write both, such as { min: 0, max: 100 }, or none",
        ),
        (
            experiment("{ abTest: { arms: { v1: 50%, v2: 50% }, metric: { mean: { min: 2, max: 1 } } } }"),
            "spec.strategy.abTest.metric.mean.max: must be greater than min, which is 2",
        ),
        (
            experiment("{ abTest: { arms: { v1: 50%, v2: 50% }, metric: conversions } }"),
            "spec.strategy.abTest.metric: is 'conversions' and must be one of conversion, mean; did you mean 'conversion'?",
        ),
        (
            experiment("{ abTest: { arms: { v1: 50%, v2: 50% }, guardrails: [{ metric: basket }] } }"),
            "spec.strategy.abTest.guardrails[0].maxDrop: is missing; write `maxDrop: 0.01`",
        ),
        (
            experiment("{ bandit: { arms: { v1: 50%, v2: 50% }, reward: { missing: { value: 0 } } } }"),
            "spec.strategy.bandit.reward.missing.after: is missing; write `after: 10m`",
        ),
        (
            experiment("{ bandit: { arms: { v1: 50%, v2: 50% }, policy: { thomson: {} } } }"),
            "spec.strategy.bandit.policy: 'thomson' is not known; expected one of thompson, epsilonGreedy, ucb1, topTwoThompson; did you mean 'thompson'?",
        ),
        (
            experiment("{ bandit: { arms: { v1: 50%, v2: 50% }, policy: { ucb1: { floor: 1% } } } }"),
            "spec.strategy.bandit.policy.ucb1.floor: is not known here: this object has no fields",
        ),
    ]
}
