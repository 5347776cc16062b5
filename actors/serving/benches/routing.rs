//! Measures how long it takes to choose a version: with a plain route to one version, and with 8 arms, 20
//! rules and 2 shadows, where a late rule or no rule matches. The budget for the difference is 2 µs.
//! Also measures the time to count a request: of a canary, and of an A/B test, which also counts distinct
//! units, such as users.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use http::{HeaderMap, HeaderName, HeaderValue};
use starling_domain::bucket::Bucket;
use starling_domain::models::{DataType, TensorSpec, VersionSettings};
use starling_domain::rollouts::RolloutSpec;
use starling_domain::rollouts::spec::{
    Arm, CanaryStep, Correction, Experiment, Millis, Pause, Reward, RewardKind, Strategy,
};
use starling_domain::routes::rules::{Attribute, Condition, Rule, Test};
use starling_domain::routes::shadows::{Agreement, Comparison, Shadow};
use starling_domain::{
    ArtifactDigest, ClusterCommand, ClusterId, Command, EntryContext, FeatureLevel, LogIndex, LogTime,
    ModelCommand, NodeId, Ordinal, PartsPerMillion, Principal, RequestId, RolloutCommand, RouteCommand,
    Signature, State, VersionRef, WallTime,
};
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_response::InferOutputTensor;
use starling_proto::inference::{InferParameter, ModelInferResponse};
use starling_serving::ParameterMap;
use starling_serving::routing::decision_ids::DecisionIds;
use starling_serving::routing::router::{RouteRequest, route};
use starling_serving::routing::routing_table::RoutingTable;
use starling_serving::routing::rule_matching::Attributes;
use starling_serving::traffic::request_counts::RequestCounts;
use starling_serving::traffic::{RequestOutcome, non_finite};
use uuid::Uuid;

const MODEL: &str = "digits";
const ARMS: u64 = 8;
const RULES: usize = 20;

/// Applies commands to a state as the Raft log would, without a cluster.
#[derive(Default)]
struct Log {
    state: State,
    index: u64,
}

impl Log {
    fn apply(&mut self, command: Command) {
        self.index += 1;
        let context = EntryContext {
            log_index: LogIndex::new(self.index),
            log_time: LogTime::from_micros(self.index),
            wall_time: WallTime::from_unix_micros(self.index),
            principal: Principal::local(),
            request_id: RequestId::new(Uuid::from_u128(u128::from(self.index))),
        };
        let (_, outcome) = self.state.apply(&context, &command);
        outcome.unwrap();
    }

    fn with_versions(count: u64) -> Self {
        let mut log = Self::default();
        let cluster_id = ClusterId::new(Uuid::from_u128(1));
        log.apply(Command::Cluster(ClusterCommand::Found { cluster_id }));
        log.apply(Command::Cluster(ClusterCommand::RaiseFeatureLevel { level: FeatureLevel::new(4) }));
        for ordinal in 1..=count {
            log.apply(Command::Model(ModelCommand::RegisterVersion {
                packages: None,
                contract: None,
                json_outputs: Box::default(),
                column_order: Box::default(),
                input_forms: Box::default(),
                provenance: None,
                is_detector: false,
                model: MODEL.parse().unwrap(),
                label: None,
                digest: ArtifactDigest::new([7; 32]),
                size_bytes: 3,
                signature: signature(),
                settings: VersionSettings { instances: ordinal as u32, ..VersionSettings::default() },
            }));
            let ordinal = Ordinal::new(ordinal);
            log.apply(Command::Model(ModelCommand::MarkReady { model: MODEL.parse().unwrap(), ordinal }));
        }
        log
    }

    fn table(&self) -> RoutingTable {
        RoutingTable::default().updated(&self.state).unwrap()
    }
}

fn signature() -> Signature {
    let tensor = |name: &str| TensorSpec {
        name: name.to_owned(),
        data_type: DataType::Fp32,
        shape: vec![-1, 4],
        optional: false,
    };
    Signature { inputs: vec![tensor("x")], outputs: vec![tensor("y")], batchable: true, matrix: None }
}

fn version(ordinal: u64) -> VersionRef {
    VersionRef::Ordinal(Ordinal::new(ordinal))
}

/// Returns a rule for a parameter, for metadata from a list, or for a pattern, in turn.
fn rule(number: usize) -> Rule<VersionRef> {
    let (attribute, test) = match number % 3 {
        0 => (Attribute::Parameter("tier".into()), Test::Equals(format!("tier-{number}"))),
        1 => {
            let countries = (0..10).map(|country| format!("c{country}-{number}")).collect();
            (Attribute::Metadata("x-country".into()), Test::In(countries))
        }
        _ => (Attribute::Metadata("user-agent".into()), Test::Matches(format!("^app/{number}\\."))),
    };
    let when = vec![Condition { attribute, test }];
    let name = format!("rule-{number}").parse().unwrap();
    let version = version(number as u64 % ARMS + 1);
    Rule { name, when, portion: PartsPerMillion::new(500_000).unwrap(), version }
}

fn full() -> RoutingTable {
    let mut log = Log::with_versions(ARMS + 2);
    let weight = PartsPerMillion::new(125_000).unwrap();
    let weights = (1..=ARMS).map(|ordinal| (version(ordinal), weight)).collect();
    let model = || MODEL.parse().unwrap();
    log.apply(Command::Route(RouteCommand::Set { model: model(), weights, expected_epoch: None }));
    let shadow = |ordinal| Shadow {
        version: version(ordinal),
        portion: PartsPerMillion::new(500_000).unwrap(),
        when: vec![rule(0).when.remove(0)],
        comparison: Comparison { outputs: Vec::new(), others: Agreement::TopOne },
    };
    let rules = Some((0..RULES).map(rule).collect());
    let shadows = Some(vec![shadow(ARMS + 1), shadow(ARMS + 2)]);
    log.apply(Command::Route(RouteCommand::Configure {
        model: model(),
        rules,
        shadows,
        expected_epoch: None,
    }));
    log.table()
}

/// Returns the parameters and headers of a request, among them those that the rules test.
fn parameters_and_headers(tier: &str) -> (ParameterMap, HeaderMap) {
    let text =
        |text: &str| InferParameter { parameter_choice: Some(ParameterChoice::StringParam(text.to_owned())) };
    let parameters = [("tier", tier), ("channel", "web"), ("amount", "12.5")];
    let parameters = parameters.into_iter().map(|(name, value)| (name.to_owned(), text(value)));
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("user-agent", "app/101.2 (ios 17.2)"),
        ("x-country", "fr"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ] {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    (parameters.collect(), headers)
}

fn routing(criterion: &mut Criterion) {
    let plain = Log::with_versions(1).table();
    let full = full();
    let ids = DecisionIds::new(NodeId::new(1_000), 1);
    let mut group = criterion.benchmark_group("routing");
    for (name, table, tier) in [
        ("plain", &plain, "tier-none"),
        ("8-arms-20-rules-2-shadows, no rule holds", &full, "tier-none"),
        ("8-arms-20-rules-2-shadows, the 19th rule holds", &full, "tier-18"),
    ] {
        let (parameters, metadata) = parameters_and_headers(tier);
        let attributes = Attributes { parameters: Some(&parameters), metadata: Some(&metadata) };
        group.bench_function(BenchmarkId::from_parameter(name), |bencher| {
            bencher.iter(|| {
                let request = RouteRequest {
                    model: black_box(MODEL),
                    version: "",
                    key: Some(black_box("user-12345")),
                    attributes,
                };
                let routed = route(table, request, || ids.next()).unwrap();
                let shadows = routed.model.shadows.iter();
                let picked = shadows.filter(|shadow| shadow.picks(attributes, &routed.decision)).count();
                black_box((routed.version.id, picked))
            });
        });
    }
    group.finish();
}

/// Returns a routing table with half of the traffic for each of two versions.
fn table_with_rollout(strategy: Strategy<VersionRef>) -> RoutingTable {
    let mut log = Log::with_versions(2);
    let weights = vec![(version(1), PartsPerMillion::ALL)];
    let model = MODEL.parse().unwrap();
    log.apply(Command::Route(RouteCommand::Set { model, weights, expected_epoch: None }));
    let spec = RolloutSpec {
        interval: Millis::from_secs(1),
        ..RolloutSpec::new(MODEL.parse().unwrap(), version(1), strategy)
    };
    let name = "try".parse().unwrap();
    let spec = Box::new(spec);
    log.apply(Command::Rollout(RolloutCommand::Start { name, spec, again: false }));
    log.table()
}

fn canary() -> Strategy<VersionRef> {
    let step = |weight| CanaryStep { weight, pause: Pause::UntilApproved, gates: Vec::new() };
    let half = PartsPerMillion::new(500_000).unwrap();
    Strategy::Canary { to: version(2), steps: vec![step(half), step(PartsPerMillion::ALL)] }
}

fn ab_test() -> Strategy<VersionRef> {
    let arm = |ordinal: u64| Arm {
        name: format!("arm-{ordinal}").parse().unwrap(),
        version: version(ordinal),
        weight: PartsPerMillion::new(500_000).unwrap(),
    };
    Strategy::AbTest(Experiment {
        arms: vec![arm(1), arm(2)],
        metric: Reward {
            kind: RewardKind::Conversion,
            higher_is_better: true,
            labels: Vec::new(),
            missing: None,
        },
        alpha: PartsPerMillion::new(50_000).unwrap(),
        correction: Correction::Holm,
        decide_automatically: false,
        enrolment: PartsPerMillion::ALL,
        min_rewards: 100,
        max_duration: Millis::from_secs(3_600),
        guardrails: Vec::new(),
    })
}

/// Measures the latency that counting adds to a request. Each request has a new unit. The counts are read now and
/// then, as for reports, but that is not timed.
fn counting(criterion: &mut Criterion) {
    const REQUESTS_PER_READ: u64 = 20_000;
    let mut group = criterion.benchmark_group("counting");
    for (name, strategy) in [("canary", canary()), ("abTest", ab_test())] {
        let table = table_with_rollout(strategy);
        let ids = DecisionIds::new(NodeId::new(1_000), 1);
        let counts = RequestCounts::default();
        let request =
            RouteRequest { model: MODEL, version: "", key: None, attributes: Attributes::default() };
        let mut routed: Vec<_> = (0..4_096).map(|_| route(&table, request, || ids.next()).unwrap()).collect();
        let mut counted: u64 = 0;
        let mut count_some = |requests: u64| {
            let started = Instant::now();
            for _ in 0..requests {
                counted += 1;
                let one = &mut routed[(counted % 4_096) as usize];
                one.decision.arm = Some(Bucket::from_hash(counted.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
                counts.count(one, RequestOutcome::Answered(Duration::from_micros(300 + counted % 64)));
            }
            let took = started.elapsed();
            counts.drawn.read();
            counts.exposures.collect();
            took
        };

        group.bench_function(BenchmarkId::from_parameter(name), |bencher| {
            bencher.iter_custom(|requests| {
                let complete = (0..requests / REQUESTS_PER_READ).map(|_| REQUESTS_PER_READ);
                complete.chain([requests % REQUESTS_PER_READ]).map(&mut count_some).sum()
            });
        });
    }

    group.finish();
}

/// Measures the search for NaN in a response. The budgets are 50 ns for 16 floats, and 500 ns for 1,024.
fn scanning(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("scanning");
    for floats in [16, 1_024] {
        let output = InferOutputTensor {
            name: "y".into(),
            datatype: "FP32".into(),
            shape: vec![1, floats],
            ..Default::default()
        };
        let raw = Vec::from_iter((0..floats).flat_map(|value| (value as f32).to_le_bytes()));
        let response = ModelInferResponse {
            outputs: vec![output],
            raw_output_contents: vec![raw.into()],
            ..Default::default()
        };
        group.bench_function(BenchmarkId::from_parameter(floats), |bencher| {
            bencher.iter(|| non_finite::is_in(black_box(&response)))
        });
    }
    group.finish();
}

criterion_group!(benches, routing, counting, scanning);
criterion_main!(benches);
