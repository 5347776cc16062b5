//! Replicated states for tests, made by applying real commands.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::models::{DataType, TensorSpec, VersionSettings};
use starling_domain::rollouts::RolloutCommand;
use starling_domain::rollouts::spec::{
    Arm, Bandit, BanditPolicy, CanaryStep, Correction, Experiment, Millis, Pause, Reward, RewardKind,
    RolloutSpec, Strategy, Validation,
};
use starling_domain::routes::fence::{FenceAcks, FenceCommand, WhenCutOff};
use starling_domain::routes::rules::Rule;
use starling_domain::routes::shadows::{Agreement, Comparison, Shadow};
use starling_domain::{
    Addresses, ArtifactDigest, ClusterCommand, ClusterId, Command, EntryContext, Event, FeatureLevel,
    LogIndex, LogTime, MemberCommand, ModelCommand, NodeId, NodeUuid, Ordinal, PartsPerMillion, Principal,
    RequestId, RouteCommand, Signature, State, VersionRef, WallTime,
};
use uuid::Uuid;

use crate::routing::routing_table::{RoutedVersion, RoutingTable};

/// A state and the index of its last entry. The default is a cluster that was just founded (entry 1).
#[derive(Debug, Clone)]
pub(crate) struct TestState {
    pub(crate) state: State,
    pub(crate) index: u64,
    /// All events so far.
    pub(crate) events: Vec<(EntryContext, Event)>,
    /// Log time that passes between entries, in addition to a microsecond for each.
    pub(crate) passed_micros: u64,
}

impl Default for TestState {
    fn default() -> Self {
        let mut cluster = Self { state: State::default(), index: 0, events: Vec::new(), passed_micros: 0 };
        let cluster_id = ClusterId::new(Uuid::from_u128(1));
        cluster.apply(Command::Cluster(ClusterCommand::Found { cluster_id }));
        cluster
    }
}

impl TestState {
    /// Applies a command, which must be accepted. Returns the id that it created.
    pub(crate) fn apply(&mut self, command: Command) -> Option<u64> {
        self.index += 1;
        let context = EntryContext {
            log_index: LogIndex::new(self.index),
            log_time: LogTime::from_micros(self.index + self.passed_micros),
            wall_time: WallTime::from_unix_micros(self.index),
            principal: Principal::local(),
            request_id: RequestId::new(Uuid::from_u128(u128::from(self.index))),
        };
        let (events, outcome) = self.state.apply(&context, &command);
        self.events.extend(events.into_iter().map(|event| (context.clone(), event)));
        outcome.expect("the command is accepted").created
    }

    /// Registers a version with the next default label.
    pub(crate) fn register(&mut self, model: &str) -> Ordinal {
        self.register_with(model, VersionSettings::default())
    }

    pub(crate) fn register_with(&mut self, model: &str, settings: VersionSettings) -> Ordinal {
        self.register_as(model, settings, 3, 7)
    }

    pub(crate) fn register_sized(&mut self, model: &str, size_bytes: u64) -> Ordinal {
        self.register_as(model, VersionSettings::default(), size_bytes, 7)
    }

    /// Other versions all have the same file.
    pub(crate) fn register_file(&mut self, model: &str, digest: u8) -> Ordinal {
        self.register_as(model, VersionSettings::default(), 3, digest)
    }

    fn register_as(
        &mut self,
        model: &str,
        settings: VersionSettings,
        size_bytes: u64,
        digest: u8,
    ) -> Ordinal {
        let created = self.apply(Command::Model(ModelCommand::RegisterVersion {
            packages: None,
            contract: None,
            json_outputs: Box::default(),
            column_order: Box::default(),
            input_forms: Box::default(),
            provenance: None,
            is_detector: false,
            model: model.parse().unwrap(),
            label: None,
            digest: ArtifactDigest::new([digest; 32]),
            size_bytes,
            signature: signature(),
            settings,
        }));
        Ordinal::new(created.unwrap())
    }

    pub(crate) fn ready(&mut self, model: &str, ordinal: Ordinal) {
        self.apply(Command::Model(ModelCommand::MarkReady { model: model.parse().unwrap(), ordinal }));
    }

    /// A model with this number of ready versions, and all traffic at `v1`.
    pub(crate) fn with_ready_versions(model: &str, count: usize) -> Self {
        let mut cluster = Self::default();
        for _ in 0..count {
            let ordinal = cluster.register(model);
            cluster.ready(model, ordinal);
        }
        cluster.route(model, &[("v1", 1_000_000)]);
        cluster
    }

    pub(crate) fn failed(&mut self, model: &str, ordinal: Ordinal, reason: &str) {
        let reason = reason.to_owned();
        let model = model.parse().unwrap();
        self.apply(Command::Model(ModelCommand::MarkFailed { model, ordinal, reason }));
    }

    /// Sets a route, such as `[("v1", 900_000), ("v2", 100_000)]`.
    pub(crate) fn route(&mut self, model: &str, weights: &[(&str, u32)]) {
        let weights = weights
            .iter()
            .map(|(version, ppm)| (version.parse().unwrap(), PartsPerMillion::new(*ppm).unwrap()))
            .collect();
        let model = model.parse().unwrap();
        self.apply(Command::Route(RouteCommand::Set { model, weights, expected_epoch: None }));
    }

    pub(crate) fn configure(
        &mut self,
        model: &str,
        rules: Vec<Rule<VersionRef>>,
        shadows: Vec<Shadow<VersionRef>>,
    ) {
        self.raise(3);
        let rules = Some(rules);
        let shadows = Some(shadows);
        let model = model.parse().unwrap();
        self.apply(Command::Route(RouteCommand::Configure { model, rules, shadows, expected_epoch: None }));
    }

    pub(crate) fn fence(&mut self, model: &str, when_cut_off: WhenCutOff) {
        self.raise(6);
        let model = model.parse().unwrap();
        let when_cut_off = Some(when_cut_off);
        self.apply(Command::Route(RouteCommand::Fence(FenceCommand::Set { model, when_cut_off })));
    }

    /// Records that every node uses the route as it is.
    pub(crate) fn settle(&mut self, model: &str) {
        let at = self.state.routes.get(model).unwrap().newest_change();
        let model = model.parse().unwrap();
        let witnesses = FenceAcks::default();
        self.apply(Command::Route(RouteCommand::Fence(FenceCommand::Settle { model, at, witnesses })));
    }

    pub(crate) fn start_rollout(&mut self, name: &str, spec: RolloutSpec<VersionRef>) {
        self.raise(5);
        let name = name.parse().unwrap();
        let spec = Box::new(spec);
        self.apply(Command::Rollout(RolloutCommand::Start { name, spec, again: true }));
    }

    /// Creates two versions, replaces the first by the second with a blue-green rollout, and returns the
    /// first.
    pub(crate) fn retire_blue(&mut self, model: &str) -> Ordinal {
        let blue = self.register(model);
        self.ready(model, blue);
        let green = self.register(model);
        self.ready(model, green);
        let strategy = Strategy::BlueGreen {
            to: VersionRef::Ordinal(green),
            validate: None,
            steps: vec![PartsPerMillion::ALL],
            every: Millis(0),
            keep_warm: Millis(0),
        };
        self.start_rollout("swap", spec(model, &blue.to_string(), strategy));
        let name = "swap".parse().unwrap();
        self.apply(Command::Rollout(RolloutCommand::Promote { name, full: true, winner: None }));
        blue
    }

    /// Loads a retired version again.
    pub(crate) fn recall(&mut self, model: &str, ordinal: Ordinal) {
        let version = VersionRef::Ordinal(ordinal);
        self.apply(Command::Model(ModelCommand::Recall { model: model.parse().unwrap(), version }));
    }

    /// Changes the weights of a rollout's arms.
    pub(crate) fn set_arms(&mut self, name: &str, arms: &[(&str, &str, u32)]) {
        let name = name.parse().unwrap();
        let arms = named(arms);
        self.apply(Command::Rollout(RolloutCommand::SetArms { name, arms }));
    }

    pub(crate) fn abort_rollout(&mut self, name: &str) {
        let name = name.parse().unwrap();
        let reason = String::new();
        self.apply(Command::Rollout(RolloutCommand::Abort { name, reason }));
    }

    /// Raises the feature level, which allows the commands introduced up to it.
    pub(crate) fn raise(&mut self, level: u32) {
        let level = FeatureLevel::new(level);
        self.apply(Command::Cluster(ClusterCommand::RaiseFeatureLevel { level }));
    }

    pub(crate) fn join(&mut self) -> NodeId {
        let created = self.apply(Command::Member(MemberCommand::Join {
            node_uuid: NodeUuid::new(Uuid::from_u128(u128::from(self.index) + 1_000_000)),
            addresses: Addresses::default(),
            labels: BTreeMap::new(),
            max_feature_level: FEATURE_LEVEL_SUPPORTED,
            starling_version: "0.1.0".to_owned(),
        }));
        NodeId::new(created.unwrap())
    }

    pub(crate) fn remove(&mut self, node_id: NodeId) {
        self.apply(Command::Member(MemberCommand::Remove { node_id }));
    }

    /// Marks a member as draining, so that it gets no work.
    pub(crate) fn drain(&mut self, node_id: NodeId) {
        self.apply(Command::Member(MemberCommand::Drain { node_id }));
    }

    /// Sets the number of nodes that load a model.
    pub(crate) fn replicas(&mut self, model: &str, replicas: u32) {
        self.set_placement(model, replicas, None);
    }

    /// Sets the number of nodes that load a model, and its idle time.
    pub(crate) fn set_placement(&mut self, model: &str, replicas: u32, idle_millis: Option<u64>) {
        if idle_millis.is_some() {
            self.raise(12);
        }
        let model = model.parse().unwrap();
        self.apply(Command::Model(ModelCommand::SetPlacement { model, replicas, idle_millis }));
    }

    pub(crate) fn delete_version(&mut self, model: &str, ordinal: Ordinal) {
        let version = VersionRef::Ordinal(ordinal);
        self.apply(Command::Model(ModelCommand::DeleteVersion { model: model.parse().unwrap(), version }));
    }

    pub(crate) fn delete(&mut self, model: &str) {
        self.apply(Command::Model(ModelCommand::DeleteModel { model: model.parse().unwrap() }));
    }
}

/// A canary whose first step gives the candidate `first_ppm` of the traffic.
pub(crate) fn canary(model: &str, from: &str, to: &str, first_ppm: u32) -> RolloutSpec<VersionRef> {
    let step = |weight| CanaryStep { weight, pause: Pause::UntilApproved, gates: Vec::new() };
    let steps = vec![step(PartsPerMillion::new(first_ppm).unwrap()), step(PartsPerMillion::ALL)];
    spec(model, from, Strategy::Canary { to: to.parse().unwrap(), steps })
}

/// A rollout that copies all requests to a candidate for an hour.
pub(crate) fn shadowed(model: &str, from: &str, to: &str) -> RolloutSpec<VersionRef> {
    let validation = Validation {
        hold: Millis::from_secs(3_600),
        min_requests: 0,
        portion: PartsPerMillion::ALL,
        when: Vec::new(),
        comparison: Comparison { outputs: Vec::new(), others: Agreement::Exact },
    };
    spec(model, from, Strategy::Shadow { to: to.parse().unwrap(), validation })
}

/// An A/B test of conversions. The first arm is the control.
pub(crate) fn ab_test(model: &str, arms: &[(&str, &str, u32)]) -> RolloutSpec<VersionRef> {
    let experiment = Experiment {
        arms: named(arms),
        metric: conversions(),
        alpha: PartsPerMillion::new(50_000).unwrap(),
        correction: Correction::Holm,
        decide_automatically: true,
        enrolment: PartsPerMillion::ALL,
        min_rewards: 100,
        max_duration: Millis::from_secs(3_600),
        guardrails: Vec::new(),
    };
    spec(model, arms[0].1, Strategy::AbTest(experiment))
}

/// A bandit that learns from conversions. The first arm is the stable one.
pub(crate) fn bandit(model: &str, arms: &[(&str, &str, u32)]) -> RolloutSpec<VersionRef> {
    let bandit = Bandit {
        arms: named(arms),
        policy: BanditPolicy::Thompson,
        reward: conversions(),
        floor: PartsPerMillion::new(10_000).unwrap(),
        half_life: None,
        publish_every: Millis::from_secs(60),
        enrolment: PartsPerMillion::ALL,
        stop: None,
    };
    spec(model, arms[0].1, Strategy::Bandit(bandit))
}

fn named(arms: &[(&str, &str, u32)]) -> Vec<Arm<VersionRef>> {
    let arm = |(name, version, ppm): &(&str, &str, u32)| Arm {
        name: name.parse().unwrap(),
        version: version.parse().unwrap(),
        weight: PartsPerMillion::new(*ppm).unwrap(),
    };
    arms.iter().map(arm).collect()
}

fn conversions() -> Reward {
    Reward { kind: RewardKind::Conversion, higher_is_better: true, labels: Vec::new(), missing: None }
}

fn spec(model: &str, from: &str, strategy: Strategy<VersionRef>) -> RolloutSpec<VersionRef> {
    RolloutSpec {
        interval: Millis::from_secs(1),
        ..RolloutSpec::new(model.parse().unwrap(), from.parse().unwrap(), strategy)
    }
}

/// Version 1 of a new model, as in the routing table.
pub(crate) fn routed_version(model: &str) -> Arc<RoutedVersion> {
    let mut cluster = TestState::default();
    let ordinal = cluster.register(model);
    let table = RoutingTable::default().updated(&cluster.state).unwrap();
    Arc::clone(table.model(model).unwrap().version(ordinal).unwrap())
}

/// `x: FP32 [-1, 4]` to `y: FP32 [-1, 2]`.
fn signature() -> Signature {
    let tensor = |name: &str, columns| TensorSpec {
        name: name.to_owned(),
        data_type: DataType::Fp32,
        shape: vec![-1, columns],
        optional: false,
    };
    Signature { inputs: vec![tensor("x", 4)], outputs: vec![tensor("y", 2)], batchable: true, matrix: None }
}
