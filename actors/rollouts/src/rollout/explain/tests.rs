//! Past decisions are replayed exactly, and every step is explained.

use std::collections::HashMap;

use starling_domain::VersionRef;
use starling_domain::rollouts::spec::Strategy;
use starling_domain::routes::rules::{Attribute, Condition, Rule, Test};
use starling_serving::routing::decision_ids::{DecisionIds, DecisionSerial};
use starling_serving::routing::router::{RouteRequest, route};

use super::*;
use crate::test_states::{TestState, ab_test, bandit};

fn ppm(number: u32) -> PartsPerMillion {
    PartsPerMillion::new(number).unwrap()
}

fn rule(name: &str, when: Vec<Condition>, portion: u32, version: &str) -> Rule<VersionRef> {
    Rule { name: name.parse().unwrap(), when, portion: ppm(portion), version: version.parse().unwrap() }
}

fn with_versions(count: usize) -> TestState {
    TestState::with_ready_versions("digits", count)
}

fn model(cluster: &TestState) -> Arc<RoutedModel> {
    routed_model(&cluster.state, "digits").unwrap()
}

fn descriptions(explanation: &Explanation) -> Vec<String> {
    explanation.steps.iter().map(RoutingStep::to_string).collect()
}

/// Makes one change of a busy history.
fn change(cluster: &mut TestState, number: u32) {
    match number % 10 {
        0 => {
            let first = 100_000 + number * 7_919 % 800_000;
            cluster.route("digits", &[("v1", first), ("v2", 1_000_000 - first)]);
        }
        1 => cluster.route("digits", &[("v2", 333_333), ("v3", 333_333), ("v4", 333_334)]),
        2 => cluster.configure(
            "digits",
            vec![rule("tenth", vec![], 100_000, "v4"), rule("third", vec![], 333_333, "v3")],
            vec![],
        ),
        3 => cluster.configure("digits", vec![], vec![]),
        4 => cluster.route("digits", &[("v1", 1_000_000)]),
        5 if number % 20 == 15 => {
            cluster.start_rollout("ab", bandit("digits", &[("a", "v1", 500_000), ("b", "v4", 500_000)]));
        }
        // A bandit does the same as rewards come in: it sets other weights, and so another epoch.
        6 if number % 20 == 16 => cluster.set_arms("ab", &[("a", "v1", 150_000), ("b", "v4", 850_000)]),
        5 => {
            let arms = [("a", "v1", 400_000), ("b", "v2", 350_000), ("c", "v3", 250_000)];
            let mut spec = ab_test("digits", &arms);
            let Strategy::AbTest(experiment) = &mut spec.strategy else { panic!("an A/B test") };
            experiment.enrolment = ppm(600_000);
            cluster.start_rollout("ab", spec);
        }
        6 => cluster.configure("digits", vec![rule("some", vec![], 50_000, "v2")], vec![]),
        7 => cluster.configure("digits", vec![], vec![]),
        8 => cluster.abort_rollout("ab"),
        _ => cluster.route("digits", &[("v1", 250_000), ("v4", 750_000)]),
    }
}

/// Writes what is stored of a decision: its id and 17 bytes.
fn record(id: &str, version: Ordinal, propensity: f64, to: &mut Vec<u8>) {
    to.extend_from_slice(id.as_bytes());
    to.push(b' ');
    to.extend_from_slice(&version.get().to_le_bytes());
    to.extend_from_slice(&propensity.to_bits().to_le_bytes());
}

#[test]
fn a_million_past_decisions_are_replayed_from_their_ids_and_the_events_to_the_byte() {
    const CHANGES: u32 = 50;
    const DECISIONS_PER_EPOCH: u32 = 20_000;
    let mut cluster = with_versions(4);
    let ids = DecisionIds::new(NodeId::new(1_003), 12);
    let mut seen: Vec<u8> = Vec::new();
    let mut past: Vec<String> = Vec::new();
    for number in 0..CHANGES {
        change(&mut cluster, number);
        let table = RoutingTable::default().updated(&cluster.state).unwrap();
        for request in 0..DECISIONS_PER_EPOCH {
            // Two of three requests have a key.
            let key = (request % 3 > 0).then(|| format!("user-{request}"));
            let attributes = Attributes::default();
            let requested = RouteRequest { model: "digits", version: "", key: key.as_deref(), attributes };
            let mut routed = route(&table, requested, || ids.next()).unwrap();
            // The ids of old releases do not contain the version that a rollout assigned.
            if number >= CHANGES / 2 {
                routed.record_assignment(|| cluster.state.cluster.log_time);
            }
            let id = routed.decision.to_string();
            record(&id, routed.version.id.ordinal, routed.propensity, &mut seen);
            past.push(id);
        }
    }
    assert_eq!(past.len(), 1_000_000);
    let of_drawn = past.iter().filter(|id| id.parse::<Decision>().unwrap().drawn.is_some()).count();
    assert!((50_000..500_000).contains(&of_drawn), "{of_drawn} say whom a rollout drew");

    // The replay uses only the events and the ids.
    let mut state = State::default();
    let mut models: HashMap<Epoch, Arc<RoutedModel>> = HashMap::new();
    for (context, event) in &cluster.events {
        state.evolve(context, event);
        if let Some(model) = routed_model(&state, "digits").filter(|model| model.route.is_some()) {
            models.insert(Epoch::new(model.epoch()), model);
        }
    }
    let mut replayed: Vec<u8> = Vec::with_capacity(seen.len());
    for id in &past {
        let decision: Decision = id.parse().unwrap();
        let (version, propensity) = replay(&models[&decision.epoch], &decision).unwrap().unwrap();
        record(id, version.id.ordinal, propensity, &mut replayed);
    }
    assert!(seen == replayed, "a decision was replayed to something else");
}

#[test]
fn every_step_of_a_decision_in_an_experiment_is_explained() {
    let mut cluster = with_versions(2);
    let mut spec = ab_test("digits", &[("control", "v1", 500_000), ("treatment", "v2", 500_000)]);
    let Strategy::AbTest(experiment) = &mut spec.strategy else { panic!("an A/B test") };
    experiment.enrolment = ppm(400_000);
    cluster.start_rollout("ab", spec);
    let model = model(&cluster);
    let decision = Decision {
        node: NodeId::new(1_001),
        boot: 3,
        sequence: 42,
        model_id: model.model.id,
        epoch: Epoch::new(cluster.index),
        rule: None,
        enrolment: Bucket::new(123_456),
        arm: Bucket::new(734_211),
        drawn: None,
    };
    let explanation = explain(&model, &decision).unwrap();
    assert_eq!(
        descriptions(&explanation),
        [
            "node 1001 decided it, as number 42 since its start number 3",
            &format!("the route of revision {} was in force: v1=50% v2=50%", cluster.index),
            "rollout 'ab' enrols 40%: bucket 123456 of 1000000 is below 400000, so it takes part",
            "bucket 734211 of 1000000 lies in 500000..1000000, which v2 owns (arm 'treatment'); all of it is 50%",
        ]
    );
    let chosen = explanation.chosen.unwrap();
    assert_eq!((chosen.label.as_str(), chosen.propensity), ("v2", 0.2));
    assert_eq!(chosen.rollout.unwrap().as_str(), "ab");
    assert_eq!(chosen.arm.as_deref(), Some("treatment"));

    let left_out = Decision { enrolment: Bucket::new(400_000), arm: None, ..decision };
    let explanation = explain(&model, &left_out).unwrap();
    assert_eq!(
        descriptions(&explanation)[2],
        "rollout 'ab' enrols 40%: bucket 400000 of 1000000 is not below 400000, so it gets the stable version, v1"
    );
    let chosen = explanation.chosen.unwrap();
    assert_eq!((chosen.label.as_str(), chosen.propensity, chosen.arm), ("v1", 0.6, None));
}

#[test]
fn a_pinned_version_is_explained_as_the_choice_of_the_request() {
    let cluster = with_versions(2);
    let table = RoutingTable::default().updated(&cluster.state).unwrap();
    let request =
        RouteRequest { model: "digits", version: "v2", key: None, attributes: Attributes::default() };
    let ticket = DecisionSerial { node: NodeId::new(1_000), boot: 1, sequence: 1 };
    let pinned = route(&table, request, || ticket).unwrap();
    let explanation = explain(table.model("digits").unwrap(), &pinned.decision).unwrap();
    assert_eq!(explanation.chosen, None);
    assert_eq!(explanation.steps[2], RoutingStep::Pinned);
}

#[test]
fn a_key_is_explained_rule_by_rule_and_gets_the_same_version_as_its_request() {
    let mut cluster = with_versions(3);
    let gold =
        Condition { attribute: Attribute::Parameter("tier".into()), test: Test::Equals("gold".into()) };
    let rules = vec![
        rule("gold", vec![gold], 1_000_000, "v3"),
        rule("tenth", vec![], 100_000, "v2"),
        rule("nobody", vec![], 0, "v2"),
    ];
    cluster.configure("digits", rules, vec![]);
    let table = RoutingTable::default().updated(&cluster.state).unwrap();
    let model = table.model("digits").unwrap();
    let mut by_rule = 0;
    for number in 0..2_000 {
        let key = format!("user-{number}");
        let attributes = Attributes::default();
        let request = RouteRequest { model: "digits", version: "", key: Some(&key), attributes };
        let ticket = DecisionSerial { node: NodeId::new(1_000), boot: 1, sequence: 1 };
        let routed = route(&table, request, || ticket).unwrap();
        let explanation = explain_key(model, &key, attributes).unwrap();
        let chosen = explanation.chosen.unwrap();
        assert_eq!((chosen.ordinal, chosen.propensity), (routed.version.id.ordinal, routed.propensity));
        assert_eq!(explanation.steps[1].kind(), "ruleNotMet");
        let last = explanation.steps.last().unwrap().kind();
        assert_eq!(last, if routed.decision.rule == Some(1) { "ruleTaken" } else { "arm" });
        by_rule += u32::from(last == "ruleTaken");
    }
    assert!((150..=250).contains(&by_rule), "{by_rule} of 2000");
}

#[test]
fn an_id_that_does_not_fit_is_refused_with_what_is_missing() {
    let mut cluster = with_versions(2);
    let model = model(&cluster);
    let decision = Decision {
        node: NodeId::new(1_000),
        boot: 1,
        sequence: 1,
        model_id: model.model.id,
        epoch: Epoch::new(model.epoch()),
        rule: Some(2),
        enrolment: None,
        arm: None,
        drawn: None,
    };
    let error = explain(&model, &decision).unwrap_err().to_string();
    assert!(error.contains("rule 3 was not there"), "{error}");
    let enrolled = Decision { rule: None, enrolment: Bucket::new(1), ..decision };
    assert!(explain(&model, &enrolled).unwrap_err().to_string().contains("a rollout was not there"));
    let later = Decision { epoch: Epoch::new(999), ..decision };
    assert!(matches!(explain(&model, &later), Err(ExplainError::UnknownEpoch { .. })));
    cluster.delete("digits");
    assert!(matches!(model_of(&cluster.state, &decision), Err(ExplainError::UnknownModel { .. })));
}

#[test]
fn steps_keep_their_names() {
    let name = || "rule".parse::<RuleName>().unwrap();
    let bucket = Bucket::new(0).unwrap();
    let steps = [
        RoutingStep::Made { node: NodeId::new(1), boot: 1, sequence: 1 },
        RoutingStep::Route { epoch: Epoch::new(1), weights: Vec::new() },
        RoutingStep::Pinned,
        RoutingStep::RuleNotMet { index: 0, name: name() },
        RoutingStep::RuleLeftOut { index: 0, name: name(), bucket, portion: ppm(1) },
        RoutingStep::RuleTaken {
            index: 0,
            name: name(),
            bucket: None,
            portion: ppm(1),
            version: String::new(),
        },
        RoutingStep::NoRule { rules: 1 },
        RoutingStep::Enrolment {
            rollout: "next".parse().unwrap(),
            bucket: None,
            enrolment: ppm(1),
            stable: String::new(),
        },
        RoutingStep::Arm { bucket, start: 0, end: 1, version: String::new(), arm: None, weight: ppm(1) },
    ];
    let names = "made route pinned ruleNotMet ruleLeftOut ruleTaken noRule enrolment arm";
    assert_eq!(steps.each_ref().map(RoutingStep::kind).join(" "), names);
}
