//! Measures how long the leader takes to evaluate a thousand rollouts once. They are canaries, A/B tests and bandits in
//! equal parts. All have request counts from three nodes, and the A/B tests and bandits also have a realistic amount
//! of reward data.
//!
//! `cargo run --release -p starling-control --example thousand_rollouts`

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use starling_domain::models::{DataType, TensorSpec, VersionSettings};
use starling_domain::rollouts::learning::PRIMARY;
use starling_domain::rollouts::spec::{
    Arm, Bandit, BanditPolicy, CanaryStep, Correction, Experiment, GATE_WINDOW, Gate, GateTest, Micro,
    Millis, Pause, Reward, RewardKind, RolloutSpec, Strategy,
};
use starling_domain::rollouts::{FeedbackDelta, RewardSum, RewardTotals};
use starling_domain::{
    Addresses, ArtifactDigest, ClusterCommand, ClusterId, Command, EntryContext, FeatureLevel, LogIndex,
    LogTime, MemberCommand, ModelCommand, NodeId, NodeUuid, Ordinal, PartsPerMillion, Principal, RequestId,
    Rollout, RolloutCommand, Signature, State, VersionRef, WallTime,
};
use starling_proto::peer::NodeReport;
use starling_rollouts::rollout::rounds::{RoundInput, Rounds};
use starling_serving::routing::routing_table::VersionId;
use starling_serving::traffic::cluster_traffic::ClusterTraffic;
use starling_serving::traffic::stage_traffic::Traffic;
use starling_serving::traffic::{CellKey, RequestOutcome, TrafficRecorder};
use uuid::Uuid;

const ROLLOUTS: usize = 1_000;
const NODES: u64 = 3;
const REQUESTS_PER_VERSION: u64 = 2_000;
const MICROS_PER_SECOND: u64 = 1_000_000;

/// Applies commands directly to the replicated state, as if Raft had committed them.
struct FakeRaftLog {
    state: State,
    index: u64,
}

fn main() -> Result<()> {
    let mut log = FakeRaftLog { state: State::default(), index: 0 };
    let node = found_cluster(&mut log)?;
    for number in 0..ROLLOUTS {
        start_rollout(&mut log, number)?;
    }
    let rollouts: Vec<Arc<Rollout>> = log.state.rollouts.active().cloned().collect();
    record_rewards(&mut log, node, &rollouts)?;
    let cluster = simulated_traffic(&log.state, &rollouts);

    let mut rounds = Rounds::default();
    for pass in 1..=3 {
        let started = Instant::now();
        let every_model = |_: u64| true;
        let counts = cluster.counts_of(every_model);
        let traffic = Traffic { requests: counts.requests, ..Traffic::default() };
        let merge_time = started.elapsed();
        let due: Vec<Arc<Rollout>> = log.state.rollouts.active().cloned().collect();
        let input = RoundInput {
            quality: &std::collections::BTreeMap::new(),
            replays: &std::collections::BTreeMap::new(),
            failing_lookups: &std::collections::BTreeMap::new(),
            state: &log.state,
            traffic: &traffic,
            now: LogTime::from_micros(400 * MICROS_PER_SECOND),
            // The cluster is healthy: every node has reported, and every version is loaded.
            unreported: &[],
            gone: &|_, _| Default::default(),
            absent: &|_| Default::default(),
        };
        let evaluated = rounds.evaluate(&input, &due, Instant::now());
        let commands = evaluated.iter().filter(|rollout| rollout.plan.command.is_some()).count();
        ensure!(evaluated.len() == ROLLOUTS, "{} were looked at", evaluated.len());
        println!(
            "pass {pass}: {} rollouts in {:?} ({merge_time:?} to add up what the nodes counted), {commands} commands",
            evaluated.len(),
            started.elapsed()
        );
    }
    Ok(())
}

impl FakeRaftLog {
    /// Returns the id of the node or the ordinal of the version that the command has created, if any.
    fn apply(&mut self, command: Command) -> Result<Option<u64>> {
        self.index += 1;
        let context = EntryContext {
            log_index: LogIndex::new(self.index),
            log_time: LogTime::from_micros(self.index),
            wall_time: WallTime::from_unix_micros(self.index),
            principal: Principal::local(),
            request_id: RequestId::new(Uuid::from_u128(u128::from(self.index))),
        };
        let (_, outcome) = self.state.apply(&context, &command);
        Ok(outcome?.created)
    }
}

/// Creates a cluster with one member, and returns the member's id.
fn found_cluster(log: &mut FakeRaftLog) -> Result<NodeId> {
    let cluster_id = ClusterId::new(Uuid::from_u128(1));
    log.apply(Command::Cluster(ClusterCommand::Found { cluster_id }))?;
    let level = FeatureLevel::new(5);
    log.apply(Command::Cluster(ClusterCommand::RaiseFeatureLevel { level }))?;
    let joined = log.apply(Command::Member(MemberCommand::Join {
        node_uuid: NodeUuid::new(Uuid::from_u128(2)),
        addresses: Addresses::default(),
        labels: Default::default(),
        max_feature_level: level,
        starling_version: "0.1.0".to_owned(),
    }))?;
    Ok(NodeId::new(joined.context("a member has an id")?))
}

/// Registers a model with four ready versions, and starts a rollout of it.
fn start_rollout(log: &mut FakeRaftLog, number: usize) -> Result<()> {
    let model = format!("model-{number}");
    for _ in 0..4 {
        let created = log.apply(Command::Model(ModelCommand::RegisterVersion {
            packages: None,
            contract: None,
            json_outputs: Box::default(),
            column_order: Box::default(),
            input_forms: Box::default(),
            provenance: None,
            is_detector: false,
            model: model.parse()?,
            label: None,
            digest: ArtifactDigest::new([7; 32]),
            size_bytes: 3,
            signature: signature(),
            settings: VersionSettings::default(),
        }))?;
        let ordinal = Ordinal::new(created.context("a version has an ordinal")?);
        log.apply(Command::Model(ModelCommand::MarkReady { model: model.parse()?, ordinal }))?;
    }
    let spec = Box::new(spec(&model, number)?);
    let name = format!("rollout-{number}").parse()?;
    log.apply(Command::Rollout(RolloutCommand::Start { name, spec, again: false }))?;
    Ok(())
}

fn signature() -> Signature {
    let tensor =
        TensorSpec { name: "x".to_owned(), data_type: DataType::Fp32, shape: vec![-1, 4], optional: false };
    Signature { inputs: vec![tensor.clone()], outputs: vec![tensor], batchable: true, matrix: None }
}

fn spec(model: &str, number: usize) -> Result<RolloutSpec<VersionRef>> {
    let ppm = PartsPerMillion::new;
    let gate = |test| -> Result<Gate> {
        Ok(Gate { test, min_samples: 100, alpha: ppm(50_000)?, window: GATE_WINDOW })
    };
    let reward =
        Reward { kind: RewardKind::Conversion, higher_is_better: true, labels: Vec::new(), missing: None };

    let arms = (1..=4)
        .map(|arm| {
            let name = format!("arm-{arm}").parse()?;
            let version = format!("v{arm}").parse()?;
            Ok(Arm { name, version, weight: ppm(250_000)? })
        })
        .collect::<Result<Vec<Arm<VersionRef>>>>()?;

    let strategy = match number % 3 {
        0 => {
            let step = |weight| -> Result<CanaryStep> {
                let pause = Pause::For(Millis::from_secs(3_600));
                Ok(CanaryStep { weight: ppm(weight)?, pause, gates: Vec::new() })
            };
            Strategy::Canary { to: "v2".parse()?, steps: vec![step(100_000)?, step(1_000_000)?] }
        }
        1 => Strategy::AbTest(Experiment {
            arms,
            metric: reward,
            alpha: ppm(50_000)?,
            correction: Correction::Holm,
            decide_automatically: true,
            enrolment: PartsPerMillion::ALL,
            min_rewards: 1_000_000,
            max_duration: Millis::from_secs(3_600),
            guardrails: Vec::new(),
        }),
        _ => Strategy::Bandit(Bandit {
            arms,
            policy: BanditPolicy::Thompson,
            reward,
            floor: ppm(10_000)?,
            half_life: Some(Millis::from_secs(60)),
            publish_every: Millis::from_secs(1_000),
            enrolment: PartsPerMillion::ALL,
            stop: None,
        }),
    };

    Ok(RolloutSpec {
        gates: vec![
            gate(GateTest::ErrorRate { max: ppm(50_000)? })?,
            gate(GateTest::LatencyRatio { quantile: ppm(990_000)?, max_ratio: Micro(1_500_000) })?,
        ],
        interval: Millis::from_secs(1),
        ..RolloutSpec::new(model.parse()?, "v1".parse()?, strategy)
    })
}

/// Records rewards for every arm. An A/B test sums them in 256 statistical clusters, which are hash buckets of users.
/// A bandit sums them by slice of time, and gets 32 slices here.
fn record_rewards(log: &mut FakeRaftLog, node: NodeId, rollouts: &[Arc<Rollout>]) -> Result<()> {
    let fixed_point_one = 1_i128 << 24;
    let with_arms = rollouts.iter().filter(|rollout| !rollout.spec.arms().is_empty());
    for (sequence, rollout) in (1..).zip(with_arms) {
        let clusters = if rollout.is_clustered() { 256 } else { 1 };
        let slices = if rollout.is_clustered() { 1 } else { 32 };
        let mut sums = Vec::new();
        for arm in rollout.spec.arms() {
            for index in 0..clusters * slices {
                let successes = i128::from(4 + index % 5);
                sums.push(RewardSum {
                    rollout: rollout.name.clone(),
                    started_at: rollout.started_at,
                    arm: arm.version,
                    epoch: rollout.epochs.last().context("it has an epoch")?.epoch,
                    cluster: (index % clusters) as u8,
                    slice: index / clusters + 1,
                    metric: PRIMARY,
                    totals: RewardTotals {
                        count: 12,
                        sum: successes * fixed_point_one,
                        sum_of_squares: successes * fixed_point_one * fixed_point_one,
                    },
                });
            }
        }

        let delta = FeedbackDelta { node, sequence, sums, credits: Vec::new() };

        // Advance the cluster's clock, so that none of the time slices is in the future.
        log.state.cluster.log_time = LogTime::from_micros(400 * MICROS_PER_SECOND);
        log.apply(Command::Rollout(RolloutCommand::RecordFeedback(delta)))?;
    }
    Ok(())
}

/// Returns the request counts that the leader would have after one report from each node.
fn simulated_traffic(state: &State, rollouts: &[Arc<Rollout>]) -> ClusterTraffic {
    let mut cluster = ClusterTraffic::default();
    for node_id in 1..=NODES {
        let recorder = TrafficRecorder::default();
        for rollout in rollouts {
            let Some(model) = state.models.get(rollout.spec.model.as_str()) else { continue };
            let Some(epoch) = rollout.epochs.last().map(|known| known.epoch.get()) else { continue };
            for ordinal in rollout.versions() {
                let key = CellKey { version: VersionId { model_id: model.id, ordinal }, epoch };
                for request in 0..REQUESTS_PER_VERSION / NODES {
                    // Multiplying by a prime scatters the latencies between 0.2 and about 20 ms.
                    let micros = 200 + (request * 7_919) % 20_000;
                    recorder.record(key, RequestOutcome::Answered(Duration::from_micros(micros)));
                }
            }
        }
        let cells = recorder.read().to_wire();
        let report = NodeReport { node_id, boot: 1, sequence: 1, cells, ..NodeReport::default() };
        cluster.accept(&report);
    }
    cluster
}
