//! A rollout in a replicated state that real commands have made. The test sets the clock and the traffic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::rollouts::learning::{DECISIONS, FeedbackDelta, PRIMARY, RewardSum, RewardTotals};
use starling_domain::rollouts::spec::{
    Arm, Bandit, BanditPolicy, CanaryStep, Correction, Experiment, GATE_WINDOW, Gate, GateTest, Micro,
    Millis, Pause, Reward, RewardKind, RolloutSpec, StopRule, Strategy,
};
use starling_domain::{
    ClusterCommand, Command, EntryContext, Event, FeatureLevel, LogIndex, LogTime, NodeId, Ordinal,
    PartsPerMillion, Principal, Rejection, RequestId, Rollout, RolloutCommand, VersionRef, WallTime,
};
use starling_serving::fault::Fault;
use starling_serving::routing::routing_table::VersionId;
use starling_serving::traffic::exposures::RouteEpoch;
use starling_serving::traffic::stage_traffic::{CopyCounts, Traffic};
use starling_serving::traffic::{CellKey, RequestOutcome, TrafficRecorder};
use uuid::Uuid;

use super::fence_wait::pending_conditions;
use super::measures::Measures;
use super::plan::{AbsentVersions, LostVersions, PlanInput, PlanMemory, RolloutPlan, plan};
use super::quality_gate::QualityProgress;
use crate::test_states::TestState;

pub(crate) const STABLE: Ordinal = Ordinal::new(1);
pub(crate) const CANDIDATE: Ordinal = Ordinal::new(2);
pub(crate) const THIRD: Ordinal = Ordinal::new(3);
const NAME: &str = "digits-v2";

/// A cluster with the model `digits`, three ready versions, and all traffic at `v1`.
pub(crate) struct World {
    pub(crate) cluster: TestState,
    pub(crate) now_micros: u64,
    pub(crate) traffic: Traffic,
    pub(crate) memory: PlanMemory,
    pub(crate) gone: LostVersions,
    pub(crate) absent: AbsentVersions,
    pub(crate) unreported: Vec<NodeId>,
    pub(crate) outages: Vec<String>,
    pub(crate) quality: BTreeMap<u32, QualityProgress>,
    pub(crate) replay: Option<super::job_replay::Replay>,
    node: NodeId,
    deltas: u64,
}

impl World {
    /// Returns a world with a rollout that has just begun.
    pub(crate) fn start(spec: RolloutSpec<VersionRef>) -> Self {
        let counts_missing =
            matches!(&spec.strategy, Strategy::AbTest(test) if test.metric.missing.is_some());
        let least =
            if counts_missing { starling_domain::rollouts::CLICKS_SINCE } else { FeatureLevel::new(5) };
        let level = spec.feature_level().max(least);
        Self::start_at(level, spec)
    }

    pub(crate) fn start_at(level: FeatureLevel, spec: RolloutSpec<VersionRef>) -> Self {
        let mut cluster = TestState::default();
        for _ in 0..3 {
            let ordinal = cluster.register("digits");
            cluster.ready("digits", ordinal);
        }
        let node = cluster.join();
        cluster.apply(Command::Cluster(ClusterCommand::RaiseFeatureLevel { level }));
        cluster.route("digits", &[("v1", 1_000_000)]);
        let mut world = Self {
            cluster,
            now_micros: 1_000_000,
            traffic: Traffic::default(),
            memory: PlanMemory::default(),
            gone: LostVersions::new(),
            absent: AbsentVersions::new(),
            unreported: Vec::new(),
            outages: Vec::new(),
            quality: BTreeMap::new(),
            replay: None,
            node,
            deltas: 0,
        };
        let start = RolloutCommand::Start { name: NAME.parse().unwrap(), spec: Box::new(spec), again: false };
        world.apply(start).unwrap();
        // The leader also evaluates a rollout whenever it has changed.
        world.look();
        world
    }

    /// Commits a command at the present time.
    pub(crate) fn apply(&mut self, command: RolloutCommand) -> Result<Vec<Event>, Rejection> {
        self.cluster.index += 1;
        let context = EntryContext {
            log_index: LogIndex::new(self.cluster.index),
            log_time: LogTime::from_micros(self.now_micros),
            wall_time: WallTime::from_unix_micros(self.now_micros),
            principal: Principal::local(),
            request_id: RequestId::new(Uuid::from_u128(u128::from(self.cluster.index) + (1 << 70))),
        };
        let (events, outcome) = self.cluster.state.apply(&context, &Command::Rollout(command));
        self.cluster.events.extend(events.iter().map(|event| (context.clone(), event.clone())));
        outcome.map(|_| events)
    }

    pub(crate) fn pass(&mut self, time: Duration) {
        self.now_micros += u64::try_from(time.as_micros()).unwrap();
    }

    pub(crate) fn rollout(&self) -> Arc<Rollout> {
        Arc::clone(self.cluster.state.rollouts.get(NAME).unwrap())
    }

    /// Adds requests to a version at the newest epoch. `errors` of them fail, and each of the others takes
    /// `latency`.
    pub(crate) fn requests(&mut self, version: Ordinal, requests: u64, errors: u64, latency: Duration) {
        self.ended(version, errors, RequestOutcome::Failed(Fault::Version));
        self.ended(version, requests - errors, RequestOutcome::Answered(latency));
    }

    /// Adds requests to a version at the newest epoch that all ended in the same way.
    pub(crate) fn ended(&mut self, version: Ordinal, requests: u64, ending: RequestOutcome) {
        let epoch = self.rollout().epochs.last().unwrap().epoch.get();
        let recorder = TrafficRecorder::default();
        let key = CellKey { version: VersionId { model_id: self.model_id(), ordinal: version }, epoch };
        (0..requests).for_each(|_| recorder.record(key, ending));
        for (key, cell) in recorder.read().cells() {
            self.traffic.requests.entry(*key).or_default().merge(cell);
        }
    }

    /// Adds units that got a response at the newest epoch, by bucket.
    pub(crate) fn units(&mut self, buckets: impl IntoIterator<Item = u32>) {
        let epoch = self.rollout().epochs.last().unwrap().epoch.get();
        let route = RouteEpoch { model_id: self.model_id(), epoch };
        self.traffic.exposures.add(route, &buckets.into_iter().collect());
    }

    /// Adds requests to the stable version from before the rollout, none of which failed.
    pub(crate) fn earlier_requests(&mut self, requests: u64, latency: Duration) {
        let version = VersionId { model_id: self.model_id(), ordinal: STABLE };
        let key = CellKey { version, epoch: self.rollout().started_at.get() - 1 };
        let cell = self.traffic.requests.entry(key).or_default();
        cell.requests += requests;
        (0..requests).for_each(|_| cell.latency.record(latency));
    }

    /// Adds copies that a shadow answered at the newest epoch. Each took a hundred times as long as the live
    /// request, because shadow requests have a lower priority.
    pub(crate) fn copies(&mut self, version: Ordinal, compared: u64, agreed: u64) {
        let epoch = self.rollout().epochs.last().unwrap().epoch.get();
        let key = CellKey { version: VersionId { model_id: self.model_id(), ordinal: version }, epoch };
        let mut copies = CopyCounts { compared, agreed, ..CopyCounts::default() };
        for _ in 0..compared {
            copies.live_latency.record(Duration::from_millis(1));
            copies.latency.record(Duration::from_millis(100));
        }
        self.traffic.copies.entry(key).or_default().merge(&copies);
    }

    /// Adds rewards of 0 and 1 for decisions of the newest epoch, spread over clusters. Also adds one
    /// answered request.
    pub(crate) fn conversions(&mut self, version: Ordinal, count: u64, successes: u64) {
        self.requests(version, 1, 0, Duration::from_millis(1));
        self.conversions_of(PRIMARY, version, count, successes);
    }

    /// Adds such rewards for any metric, without a request.
    pub(crate) fn conversions_of(&mut self, metric: u8, version: Ordinal, count: u64, successes: u64) {
        let mut sums = Vec::new();
        for cluster in 0..64_u64 {
            let of = |all: u64| (all * (cluster + 1) / 64 - all * cluster / 64) as i64;
            let count = of(count);
            let successes = of(successes);
            // Units differ by about one standard deviation, as many up as down.
            let rate = successes as f64 / count.max(1) as f64;
            let spread = (count as f64 * rate * (1.0 - rate)).sqrt().round() as i64;
            let up = (cluster >> version.get()) & 1 == 0;
            let successes = if up { successes + spread } else { successes - spread };
            let totals = zeroes_and_ones(count, successes.clamp(0, count));
            sums.push(RewardSum { cluster: cluster as u8, ..self.sum(metric, version, totals) });
        }
        self.learn(sums);
    }

    /// Adds rewards of units that come a hundred times each. `always` of them convert every time, the others
    /// never.
    pub(crate) fn returning_units(&mut self, version: Ordinal, units: u8, always: u8) {
        let of = |unit: u8| RewardSum {
            cluster: unit * 8 + version.get() as u8,
            ..self.sum(PRIMARY, version, zeroes_and_ones(100, if unit < always { 100 } else { 0 }))
        };
        let sums = (0..units).map(of).collect();
        self.learn(sums);
    }

    /// Adds rewards of 0 and 1 as a bandit counts them, without distinguishing units.
    pub(crate) fn rewards(&mut self, version: Ordinal, count: i64, successes: i64) {
        self.learn(vec![self.sum(PRIMARY, version, zeroes_and_ones(count, successes))]);
    }

    /// Adds predictions that may get a reward.
    pub(crate) fn decisions(&mut self, version: Ordinal, count: i64) {
        self.learn(vec![self.sum(DECISIONS, version, RewardTotals { count, ..RewardTotals::default() })]);
    }

    pub(crate) fn sum(&self, metric: u8, arm: Ordinal, totals: RewardTotals) -> RewardSum {
        let rollout = self.rollout();
        RewardSum {
            rollout: rollout.name.clone(),
            started_at: rollout.started_at,
            arm,
            epoch: rollout.epochs.last().unwrap().epoch,
            cluster: 0,
            slice: rollout.slice_of(LogTime::from_micros(self.now_micros)),
            metric,
            totals,
        }
    }

    pub(crate) fn learn(&mut self, sums: Vec<RewardSum>) {
        self.deltas += 1;
        let delta = FeedbackDelta { node: self.node, sequence: self.deltas, sums, credits: Vec::new() };
        self.apply(RolloutCommand::RecordFeedback(delta)).unwrap();
    }

    pub(crate) fn model_id(&self) -> u64 {
        self.cluster.state.models.get("digits").unwrap().id
    }

    pub(crate) fn measures(&self) -> Measures {
        let now = LogTime::from_micros(self.now_micros);
        Measures {
            quality: self.quality.clone(),
            replay: self.replay.clone(),
            ..Measures::new(
                &self.rollout(),
                self.cluster.state.models.get("digits").unwrap(),
                &self.traffic,
                now,
            )
        }
    }

    /// Evaluates the rollout once, and keeps the memory.
    pub(crate) fn look(&mut self) -> RolloutPlan {
        let plan = self.with_input(&self.measures(), plan);
        self.memory = plan.memory.clone();
        plan
    }

    pub(crate) fn with_input<T>(&self, measures: &Measures, look: impl FnOnce(&PlanInput<'_>) -> T) -> T {
        let rollout = self.rollout();
        let model = self.cluster.state.models.get("digits").unwrap();
        let route = self.cluster.state.routes.get("digits");
        let fence_conditions = pending_conditions(route.map(|route| &**route));
        look(&PlanInput {
            state: &self.cluster.state,
            rollout: &rollout,
            model,
            measures,
            now: LogTime::from_micros(self.now_micros),
            gone: &self.gone,
            absent: &self.absent,
            unreported: &self.unreported,
            fence_conditions: &fence_conditions,
            outages: &self.outages,
            memory: &self.memory,
        })
    }

    /// Evaluates the rollout once, and commits the command if there is one. The command must be accepted.
    pub(crate) fn step(&mut self) -> RolloutPlan {
        let plan = self.look();
        if let Some(command) = plan.command.clone() {
            self.apply(command).unwrap();
        }
        plan
    }
}

pub(crate) fn zeroes_and_ones(count: i64, successes: i64) -> RewardTotals {
    let successes = i128::from(successes);
    let one = 1 << 24;
    RewardTotals { count, sum: successes * one, sum_of_squares: successes * one * one }
}

pub(crate) fn ppm(parts: u32) -> PartsPerMillion {
    PartsPerMillion::new(parts).unwrap()
}

pub(crate) fn gate(test: GateTest) -> Gate {
    Gate { test, min_samples: 100, alpha: ppm(50_000), window: GATE_WINDOW }
}

pub(crate) fn max_error_rate(parts: u32) -> Gate {
    gate(GateTest::ErrorRate { max: ppm(parts) })
}

pub(crate) fn p99_ratio(times: f64) -> Gate {
    gate(GateTest::LatencyRatio { quantile: ppm(990_000), max_ratio: Micro((times * 1e6) as i64) })
}

pub(crate) fn conversions() -> Reward {
    Reward { kind: RewardKind::Conversion, higher_is_better: true, labels: vec![], missing: None }
}

/// A test of conversions that takes an hour. A winner needs 200 rewards in each arm.
pub(crate) fn experiment(weights: &[u32]) -> Experiment<VersionRef> {
    Experiment {
        arms: arms(weights),
        metric: conversions(),
        alpha: ppm(50_000),
        correction: Correction::Holm,
        decide_automatically: true,
        enrolment: ppm(1_000_000),
        min_rewards: 200,
        max_duration: Millis::from_secs(3_600),
        guardrails: vec![],
    }
}

/// A bandit that publishes once a minute, and has a winner after 300 rewards of each arm.
pub(crate) fn bandit(weights: &[u32]) -> Bandit<VersionRef> {
    Bandit {
        arms: arms(weights),
        policy: BanditPolicy::Thompson,
        reward: conversions(),
        floor: ppm(50_000),
        half_life: None,
        publish_every: Millis::from_secs(60),
        enrolment: ppm(1_000_000),
        stop: Some(StopRule {
            probability_best: ppm(990_000),
            min_rewards: 300,
            expected_loss: Some(Micro(1_000)),
        }),
    }
}

/// A canary that gets 10 % and then everything, for a minute each.
pub(crate) fn canary(gates: Vec<Gate>) -> RolloutSpec<VersionRef> {
    let step = |weight| CanaryStep {
        weight: ppm(weight),
        pause: Pause::For(Millis::from_secs(60)),
        gates: Vec::new(),
    };
    let to = "v2".parse().unwrap();
    spec(Strategy::Canary { to, steps: vec![step(100_000), step(1_000_000)] }, gates)
}

pub(crate) fn spec(strategy: Strategy<VersionRef>, gates: Vec<Gate>) -> RolloutSpec<VersionRef> {
    RolloutSpec {
        gates,
        inconclusive_after: Millis::from_secs(300),
        interval: Millis::from_secs(10),
        ..RolloutSpec::new("digits".parse().unwrap(), "v1".parse().unwrap(), strategy)
    }
}

/// Arms for the versions in order, named a, b and c.
pub(crate) fn arms(weights: &[u32]) -> Vec<Arm<VersionRef>> {
    let arm = |(index, weight): (usize, &u32)| Arm {
        name: ["a", "b", "c"][index].parse().unwrap(),
        version: format!("v{}", index + 1).parse().unwrap(),
        weight: ppm(*weight),
    };
    weights.iter().enumerate().map(arm).collect()
}
