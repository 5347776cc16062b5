//! All numbers that gates and decisions use: the counts of all nodes for a rollout's present stage, and the rewards
//! that it has learnt from.

use std::collections::BTreeMap;

use starling_domain::rollouts::RolloutEpoch;
use starling_domain::rollouts::learning::{DECISIONS, PRIMARY, RewardCell, RewardTotals};
use starling_domain::rollouts::spec::Strategy;
use starling_domain::rollouts::stages::Stage;
use starling_domain::{LogTime, Model, Ordinal, Rollout};
use starling_monitoring::inference_log::replay::ReplayCounts;
use starling_serving::output_samples::OutputSamples;
use starling_serving::routing::routing_table::VersionId;
use starling_serving::traffic::stage_traffic::{CopyCounts, Traffic, stage_epochs};
use starling_serving::traffic::{CellKey, TrafficCell};
use starling_statistics::bandits::{ArmRewards, BatchNumber};
use starling_statistics::sample_ratio::StratumCounts;
use starling_statistics::sums::{ArmSums, Moments, Stratum};

use super::experiment_analysis::control_first;
use super::job_replay::Replay;
use super::missing_rewards::{with_default_rewards, with_default_rewards_by_unit};
use super::non_finite::Baseline;
use super::sample_ratio::units_by_arm;

/// [`Measures::earlier`] is filled from the newest epoch backward, until it has this many requests.
const EARLIER_REQUESTS: u64 = 2_000;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Measures {
    /// Requests of the present stage by version. A version without requests has no entry.
    pub requests: BTreeMap<Ordinal, TrafficCell>,
    /// The samples of outputs, which are taken out of `requests`, because no window needs them.
    pub outputs: BTreeMap<Ordinal, OutputSamples>,
    /// Copies of the present stage by version.
    pub copies: BTreeMap<Ordinal, CopyCounts>,
    /// Each version's rewards since the rollout began, summed by stratum and cluster.
    pub rewards: BTreeMap<Ordinal, ArmSums>,
    /// Rewards of the whole run by version and slice of time.
    pub slices: BTreeMap<Ordinal, ArmRewards>,
    /// Requests to the stable version from the time when it had the whole route. Other versions are compared
    /// with these once the stable one gets no traffic any more. Empty before that.
    pub earlier: TrafficCell,
    pub baseline: Baseline,
    /// Rewards for the metrics of the guardrails, by the number of the metric (see [`PRIMARY`]) and version.
    pub guardrails: BTreeMap<(u8, Ordinal), ArmSums>,
    /// Units of an A/B test that got a response, for each stratum. The arms are in the order
    /// of [`control_first`].
    pub exposures: Vec<StratumCounts>,
    /// The progress of each quality gate that has no verdict yet, by the gate's index.
    pub quality: BTreeMap<u32, super::quality_gate::QualityProgress>,
    /// `None` if no job of the model has `replayForGates`.
    pub replay: Option<Replay>,
}

pub(super) fn are_all_ones(rewards: &Moments) -> bool {
    rewards.sum() == rewards.count() as f64 && rewards.variance().is_none_or(|variance| variance < 1e-12)
}

impl Measures {
    /// Collects the numbers of a rollout. `now` is the time by the clock of the Raft log.
    pub fn new(rollout: &Rollout, model: &Model, traffic: &Traffic, now: LogTime) -> Self {
        let model_id = model.id;
        let mut measures =
            Self { baseline: Baseline::new(model, rollout.stable(), traffic), ..Self::default() };
        let (first, last) = stage_epochs(rollout);
        for ordinal in rollout.versions() {
            let version = VersionId { model_id, ordinal };
            let span = CellKey { version, epoch: first }..=CellKey { version, epoch: last };
            for (_, cell) in traffic.requests.range(span.clone()) {
                let known = measures.requests.entry(ordinal).or_default();
                known.merge(cell);
                measures.outputs.entry(ordinal).or_default().merge(&std::mem::take(&mut known.outputs));
            }
            for (_, copies) in traffic.copies.range(span) {
                measures.copies.entry(ordinal).or_default().merge(copies);
            }
        }

        let stable = VersionId { model_id, ordinal: rollout.stable() };
        if !weights_in_force(rollout).contains_key(&stable.ordinal) {
            measures.earlier = earlier_traffic(rollout, stable, traffic);
        }

        if let Strategy::AbTest(_) = &rollout.spec.strategy {
            let arms = control_first(rollout);
            measures.exposures = units_by_arm(rollout, model_id, &traffic.exposures, &arms);
        }

        // `missing` defines a default reward for the predictions that get none in time.
        match rollout.spec.reward().and_then(|reward| reward.missing) {
            Some(missing) if rollout.is_clustered() => {
                measures.add_rewards(with_default_rewards_by_unit(rollout, missing, now))
            }
            Some(missing) => measures.add_rewards(with_default_rewards(rollout, missing, now)),
            None => measures.add_rewards(rollout.learning.cells().map(|(cell, totals)| (*cell, *totals))),
        }

        measures
    }

    /// Sums the cells by time slice and by stratum. A count can be negative if a reward's withdrawal arrives before
    /// the reward itself. Such a sum is left out.
    fn add_rewards(&mut self, cells: impl Iterator<Item = (RewardCell, RewardTotals)>) {
        // Keyed by (arm, time slice).
        let mut slices: BTreeMap<(Ordinal, u32), RewardTotals> = BTreeMap::new();
        // Keyed by (metric, arm, stratum, cluster).
        let mut strata: BTreeMap<(u8, Ordinal, u32, u8), RewardTotals> = BTreeMap::new();
        // The pseudo-metric `DECISIONS` counts requests, not rewards. `PRIMARY` is the main reward.
        for (cell, totals) in cells.filter(|(cell, _)| cell.metric != DECISIONS) {
            let stratum = strata.entry((cell.metric, cell.arm, cell.stratum, cell.cluster)).or_default();
            *stratum = stratum.plus(totals);
            if cell.metric == PRIMARY {
                let slice = slices.entry((cell.arm, cell.slice)).or_default();
                *slice = slice.plus(totals);
            }
        }
        for ((arm, slice), totals) in slices {
            let Some(moments) = moments(&totals) else { continue };
            // `add` fails on overflow, which cannot happen, because rewards are bounded.
            let _ = self.slices.entry(arm).or_default().add(BatchNumber(slice.into()), &moments);
        }
        for ((metric, arm, stratum, cluster), totals) in strata {
            let Some(moments) = moments(&totals) else { continue };
            let sums = match metric {
                PRIMARY => self.rewards.entry(arm).or_default(),
                _ => self.guardrails.entry((metric, arm)).or_default(),
            };
            let _ = sums.add(Stratum(stratum.into()), cluster, &moments);
        }
    }

    /// The replay, if the stage can use one. Logged rows do not show whether they match the `when` of a shadow.
    pub(super) fn replay_in(&self, stage: &Stage) -> Option<&Replay> {
        let has_conditions = stage.shadow.as_ref().is_some_and(|shadow| !shadow.when.is_empty());
        if has_conditions { None } else { self.replay.as_ref() }
    }

    /// The counts of the stage's replay, if it had any rows.
    pub(super) fn replayed_in(&self, stage: &Stage) -> Option<&ReplayCounts> {
        match self.replay_in(stage)? {
            Replay::Done(counts) if counts.rows() > 0 => Some(counts),
            _ => None,
        }
    }

    /// Number of requests that a version has served in the present stage.
    pub fn served_count(&self, version: Ordinal) -> u64 {
        self.requests.get(&version).map_or(0, |cell| cell.latency.count())
    }

    /// Number of distinct units that an arm of an A/B test has served. `index` is the index of the arm.
    pub fn units_of(&self, index: usize) -> u64 {
        self.exposures.iter().filter_map(|stratum| stratum.counts().get(index)).sum()
    }

    /// Number of a version's copies that were compared in the present stage.
    pub fn compared_count(&self, version: Ordinal) -> u64 {
        self.copies.get(&version).map_or(0, |copies| copies.compared)
    }

    /// The number of these versions' rewards, if all are 1 and that is unlikely to be chance.
    pub(super) fn only_successes(&self, versions: impl IntoIterator<Item = Ordinal>) -> Option<u64> {
        const REWARDS_MIN: u64 = 20;
        let rewards = Vec::from_iter(versions.into_iter().map(|version| self.rewards_of(version)));
        let count = rewards.iter().map(Moments::count).sum();
        (count >= REWARDS_MIN && rewards.iter().all(are_all_ones)).then_some(count)
    }

    /// All rewards of a version together.
    pub fn rewards_of(&self, version: Ordinal) -> Moments {
        self.rewards.get(&version).and_then(|sums| sums.total().ok()).unwrap_or_default()
    }
}

/// Requests of the newest epochs at which the stable version had all traffic. Only as many epochs are used as
/// needed, so that the load was similar and the traffic is recent.
fn earlier_traffic(rollout: &Rollout, stable: VersionId, traffic: &Traffic) -> TrafficCell {
    let is_stable_only = |known: &&RolloutEpoch| {
        known.table.intervals().iter().all(|interval| interval.owner == stable.ordinal)
    };
    let first_shared = rollout.epochs.iter().find(|known| !is_stable_only(known));
    let end = first_shared.map_or_else(|| rollout.started_at.get(), |known| known.epoch.get());
    let epochs = CellKey { version: stable, epoch: 0 }..CellKey { version: stable, epoch: end };
    let mut earlier = TrafficCell::default();
    for (_, cell) in traffic.requests.range(epochs).rev() {
        if earlier.requests >= EARLIER_REQUESTS {
            break;
        }
        earlier.merge(cell);
    }
    earlier
}

/// Returns the weights in force, in order of ordinal and without zeroes. For a bandit, these are the latest
/// published weights. For a finished rollout, they are the weights with which it ended.
pub fn weights_in_force(rollout: &Rollout) -> BTreeMap<Ordinal, u32> {
    if rollout.is_over() {
        return rollout.after.iter().map(|(version, weight)| (*version, weight.get())).collect();
    }
    let mut weights = BTreeMap::new();
    let Some(newest) = rollout.epochs.last() else { return weights };
    // A version's weight, in millionths, is the number of hash buckets that it owns.
    for interval in newest.table.intervals() {
        *weights.entry(interval.owner).or_insert(0) += interval.end - interval.start;
    }
    weights
}

fn moments(totals: &RewardTotals) -> Option<Moments> {
    let count = u64::try_from(totals.count).ok().filter(|count| *count > 0)?;
    Moments::from_parts(count, totals.sum, totals.sum_of_squares).ok()
}
