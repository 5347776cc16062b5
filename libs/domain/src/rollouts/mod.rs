//! Rollouts: plans that change a route over time, and their progress. A slice is a period whose rewards are summed
//! together. Rewards may also be summed by cluster: one of 256 hash groups of units, such as users.
//!
//! A rollout owns the weights of one model's route from its start to its end. At both ends a single version
//! has all traffic, so each run can use a new hash salt without moving any client to another version
//! needlessly.

#![allow(clippy::disallowed_names, reason = "serde binds each field by its released name")]

mod bandit_slices;
mod check;
pub mod commands;
pub mod credits;
mod custom_metric;
mod deciding;
mod evolving;
mod field_units;
mod finished;
pub mod learning;
mod new_inputs;
mod number_types;
pub mod quality;
mod quarantine;
pub mod spec;
pub mod stages;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::Serialize;

pub use check::{
    CLICKS_SINCE, EVENT_GUARDRAILS_SINCE, QUALITY_LABELS_MAX, SpecProblem, check_plan, first_difference,
};
pub use commands::{RolloutCommand, RolloutEvent};
pub use credits::Credits;
pub use custom_metric::{CUSTOM_METRICS_SINCE, CustomMetricName, InvalidMetricName};
pub use deciding::MANUAL_PROMOTION_REASON;
pub(super) use deciding::{decide, require_no_owner};
pub(super) use evolving::{epoch_started, evolve, stage_in_force};
pub(super) use finished::forget_unneeded;
pub use learning::{FeedbackDelta, Learning, RewardCell, RewardSum, RewardTotals};
pub use new_inputs::{NEW_INPUTS_SINCE, first_conflict, newly_required};
pub use number_types::{
    NEW_CLASSES_SINCE, NUMBER_TYPES_SINCE, conflict_at, difference_at, with_open_classes,
};
pub use quality::QUALITY_GATES_SINCE;
pub use spec::RolloutSpec;
pub use stages::{Stage, StageKind};

use super::bucket::Bucket;
use super::decision::DecisionNumber;
use super::ownership::OwnershipTable;
use super::routes::shadows::Shadow;
use super::{
    ArmName, Epoch, FeatureLevel, LogIndex, LogTime, ModelName, NodeId, Ordinal, PartsPerMillion, Principal,
    RolloutName, WallTime,
};
use crate::codec::{Decode, Encode};
use learning::{CLUSTERED_SLICES_MAX, SLICES_MAX};
use spec::{Arm, Micro, Millis, Strategy};

pub const ACTIVE_MAX: usize = 10_000;
/// Number of finished rollouts that count as recent, and the most that one model keeps. The event history has
/// all of them.
pub const FINISHED_KEPT_MAX: usize = 1_000;
/// Feature level from which a finished rollout that is no longer recent is kept while one of its candidates exists.
pub const DECISIONS_KEPT_SINCE: FeatureLevel = FeatureLevel::new(18);
/// Maximum number of epochs of one rollout whose decisions can still be credited.
pub const EPOCHS_KEPT_MAX: usize = 256;
/// Maximum number of bucket ranges in all [`OwnershipTable`]s of a rollout, so that a thousand bandits fit into
/// memory and into a snapshot. The newest epoch is always kept.
pub const INTERVALS_KEPT_MAX: usize = 8_192;
/// Maximum number of strata of one experiment. A stratum groups the epochs that have the same set of weights.
pub const STRATA_MAX: usize = 256;
/// Maximum number of measurements that one step may cite.
pub const EVIDENCE_MAX: usize = 64;
/// Feature level from which plans and steps have their second format, a single arm can be quarantined, and
/// a blue-green rollout retires the old version when it ends.
pub const SECOND_FORMAT_SINCE: FeatureLevel = FeatureLevel::new(5);
/// Feature level from which deltas of rewards name their decisions, so that another node can take over from a
/// removed one. That node is called its successor.
pub const SUCCESSORS_SINCE: FeatureLevel = FeatureLevel::new(6);
/// Feature level from which a reward belongs to the time of its decision, whenever it arrives. Decision ids
/// contain that time, a bandit takes rewards of all its epochs, and rewards that were dropped for a time stay
/// dropped.
pub const BY_DECISION_SINCE: FeatureLevel = FeatureLevel::new(7);
/// Feature level from which a user's action can be conditional on the rollout's revision.
pub const USER_ACTIONS_SINCE: FeatureLevel = FeatureLevel::new(9);
pub const REASON_CHARACTERS_MAX: usize = 1_000;

/// Weights of versions, sorted by ordinal and without zeroes. They sum to 100%.
pub type Weights = Vec<(Ordinal, PartsPerMillion)>;

/// A plan and its progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollout {
    pub name: RolloutName,
    pub spec: RolloutSpec,
    pub started_by: Principal,
    /// Index of the log entry that started the rollout. It distinguishes runs with the same name, and salts
    /// their traffic assignment.
    pub started_at: LogIndex,
    /// Start in log time.
    pub started: LogTime,
    /// Start by the leader's wall clock.
    pub started_wall: WallTime,
    /// Index of the log entry that last changed the rollout. A controller sends the revision that it has
    /// seen.
    pub revision: LogIndex,
    pub phase: RolloutPhase,
    /// Index of the current stage.
    pub stage: u32,
    /// Start of the current stage in log time, moved forward by each pause. An approval resets it, because
    /// the stage could not end before.
    pub stage_since: LogTime,
    /// True if a user has approved the end of the current stage.
    pub approved: bool,
    /// Weights of the route before the rollout.
    pub before: Weights,
    /// Weights of the route after the rollout; empty until it is over.
    pub after: Weights,
    /// Arms that a gate has quarantined. They get no traffic, and keep their rewards.
    pub quarantined: BTreeSet<Ordinal>,
    pub evidence: Vec<Measure>,
    /// The verdicts of quality gates, each with the stage in which it was made.
    pub verdicts: Vec<(u32, quality::QualityVerdict)>,
    /// The rollout's epochs, oldest first, at most [`EPOCHS_KEPT_MAX`].
    pub epochs: Arc<Vec<RolloutEpoch>>,
    /// Weights that the rollout has had, by stratum. A bandit keeps only the first.
    pub strata: Arc<Vec<Weights>>,
    /// The sums of the rewards.
    pub learning: Learning,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum RolloutPhase {
    Running,
    /// A user has paused the rollout; its gates are still checked.
    Paused {
        by: Principal,
        /// Start of the pause in log time.
        since: LogTime,
    },
    /// The rollout waits for a user, because its gates are inconclusive or its plan requires it.
    Held {
        #[serde(rename = "why")]
        reason: String,
    },
    /// The rollout is over, and no longer owns the route.
    Finished {
        ending: RolloutOutcome,
        /// Reason, as given by the user or controller that ended the rollout.
        #[serde(rename = "why")]
        reason: String,
        /// End by the leader's wall clock.
        at: WallTime,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum RolloutOutcome {
    /// A candidate has all traffic.
    Promoted,
    /// Gates gave all traffic back to the stable version.
    RolledBack,
    /// A user gave all traffic back to the stable version.
    Aborted,
    /// The rollout was promoted, and a user then restored the weights from before it.
    Undone,
    /// The rollout ended without a change: a shadow was compared, or a test had no winner.
    Completed,
}

/// A measurement that caused a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Measure {
    /// Name of the metric: `errorRate`, `latencyP99`, `agreement`, `rewardDifference`, `probabilityBest`, …
    pub what: String,
    /// The version that was measured; `None` for the entire rollout.
    pub version: Option<Ordinal>,
    pub value: Micro,
    /// Lower confidence bound.
    pub lower: Option<Micro>,
    /// Upper confidence bound.
    pub upper: Option<Micro>,
    /// Number of samples behind the estimate.
    pub samples: u64,
    /// The limit with which the value was compared.
    pub threshold: Option<Micro>,
    /// Probability that such a verdict is wrong.
    pub alpha: Option<PartsPerMillion>,
}

impl Measure {
    /// Whether members of feature level 4 can read this measurement.
    pub fn fits_feature_level_4(&self) -> bool {
        self.threshold.is_none() && self.alpha.is_none()
    }
}

/// An epoch of a rollout, with the owner of each bucket.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RolloutEpoch {
    pub epoch: Epoch,
    /// Start in log time.
    pub since: LogTime,
    /// Index of the weights in [`Rollout::strata`]. Epochs with equal weights share it.
    pub stratum: u32,
    pub table: Arc<OwnershipTable>,
}

impl Rollout {
    pub fn is_over(&self) -> bool {
        matches!(self.phase, RolloutPhase::Finished { .. })
    }

    /// The version that gets all traffic back if the rollout fails.
    pub fn stable(&self) -> Ordinal {
        self.spec.from
    }

    /// Salt for the traffic assignment of this run. Two hashes are derived from it: one decides whether a request
    /// takes part, and the other decides its arm.
    pub fn salt(&self) -> String {
        format!("{}@{}", self.name, self.started_at)
    }

    /// Share of the requests that take part, among those that match no rule and pin no version. The rest gets the
    /// stable version.
    pub fn enrolment(&self) -> PartsPerMillion {
        self.spec.enrolment()
    }

    /// Whether the stable version serves requests that the candidate fails.
    pub fn retries_on_stable(&self) -> bool {
        self.spec.retry_on_stable
    }

    /// Name of a version inside the rollout: the arm's name, or `stable` and `candidate` if the strategy has
    /// no arms.
    pub fn arm_name(&self, version: Ordinal) -> Option<&str> {
        let arms = self.spec.arms();
        if !arms.is_empty() {
            return arms.iter().find(|arm| arm.version == version).map(|arm| arm.name.as_str());
        }
        if version == self.spec.from {
            return Some("stable");
        }
        (self.spec.candidate() == Some(&version)).then_some("candidate")
    }

    /// Every version that may get traffic or copies from the rollout, sorted by ordinal.
    pub fn versions(&self) -> Vec<Ordinal> {
        let arms = self.spec.arms().iter().map(|arm| arm.version);
        let mut versions: Vec<Ordinal> =
            arms.chain(self.spec.candidate().copied()).chain([self.spec.from]).collect();
        versions.sort_unstable();
        versions.dedup();
        versions
    }

    /// Arms that may get traffic; empty for strategies with one candidate.
    pub fn arms_taking_part(&self) -> impl Iterator<Item = &Arm> {
        self.spec.arms().iter().filter(|arm| !self.quarantined.contains(&arm.version))
    }

    pub fn current_stage(&self) -> Option<Stage> {
        self.spec.stages().into_iter().nth(self.stage as usize)
    }

    /// Shadow that the rollout adds to the route's own in the current stage.
    pub fn shadow(&self) -> Option<Shadow> {
        if self.is_over() {
            return None;
        }
        self.current_stage()?.shadow
    }

    /// Arm and stratum of a bucket at an epoch; `None` if the epoch is not kept.
    pub fn arm_at(&self, epoch: Epoch, bucket: Bucket) -> Option<(Ordinal, u32)> {
        let known = self.epoch(epoch)?;
        Some((known.table.owner(bucket)?, known.stratum))
    }

    /// `None` if the epoch is not kept.
    pub fn epoch(&self, epoch: Epoch) -> Option<&RolloutEpoch> {
        let index = self.epochs.binary_search_by_key(&epoch, |known| known.epoch).ok()?;
        self.epochs.get(index)
    }

    /// Stratum of an epoch. All epochs of a bandit are in one stratum, since its estimates are per arm, so it
    /// is known also for epochs that are not kept.
    pub fn stratum_at(&self, epoch: Epoch) -> Option<u32> {
        let is_bandit = matches!(self.spec.strategy, Strategy::Bandit(_));
        let kept = self.epoch(epoch).map(|known| known.stratum);
        kept.or_else(|| (is_bandit && self.has_forgotten(epoch)).then_some(0))
    }

    /// Whether the epoch is older than the kept ones. The rollout may have had it, and no longer knows its
    /// weights.
    pub fn has_forgotten(&self, epoch: Epoch) -> bool {
        let oldest = self.epochs.first();
        // An epoch is numbered by the log index at which it began.
        epoch.get() >= self.started_at.get() && oldest.is_some_and(|oldest| epoch < oldest.epoch)
    }

    /// Length of a slice. Rewards age, and are dropped, by whole slices.
    pub fn slice(&self) -> Millis {
        const MINUTE: u64 = 60_000;
        const HOUR: u64 = 60 * MINUTE;
        match &self.spec.strategy {
            Strategy::Bandit(bandit) => {
                let half_life = bandit.half_life.map_or(HOUR * 8, |half_life| half_life.0);
                // A slice is at most a quarter of `missing.after`. This separates decisions that still wait
                // for a reward from those that have waited long enough.
                let waiting = bandit.reward.missing.map_or(HOUR, |missing| missing.after.0 / 4);
                Millis((half_life / 8).min(waiting).clamp(1_000, HOUR))
            }
            Strategy::AbTest(experiment) => Millis(match experiment.metric.missing {
                // The length has no upper limit, because a slice that still waits for rewards must never be
                // merged.
                Some(missing) => missing.after.0 / 4,
                None => (experiment.max_duration.0 / 64).max(MINUTE),
            }),
            _ => Millis(HOUR),
        }
    }

    /// Number of the slice that contains a moment, from 1. Slice 0 holds everything that is too old to be
    /// kept separate.
    pub fn slice_of(&self, now: LogTime) -> u32 {
        let slices = u32::try_from(self.complete_slices_until(now)).unwrap_or(u32::MAX - 1) + 1;
        // A cut ends a slice early, so each one adds a slice.
        slices.saturating_add(self.learning.cuts_until(now))
    }

    /// Start and end of the slice that contains a moment.
    pub fn slice_around(&self, now: LogTime) -> Range<LogTime> {
        let length = self.slice().as_micros();
        let begins = self.started.plus_micros(self.complete_slices_until(now).saturating_mul(length));
        let (before, after) = self.learning.cuts_around(now);
        let ends = begins.plus_micros(length);
        before.map_or(begins, |cut| cut.max(begins))..after.map_or(ends, |cut| cut.min(ends))
    }

    fn complete_slices_until(&self, now: LogTime) -> u64 {
        let since = now.as_micros().saturating_sub(self.started.as_micros());
        since / self.slice().as_micros().max(1)
    }

    /// Number of slices that are kept separate, whatever they hold. It is smaller if rewards are summed by
    /// cluster and there are several metrics, because each slice then has many sums.
    fn slices_kept(&self) -> u32 {
        let extra_metrics = match &self.spec.strategy {
            Strategy::AbTest(experiment) => {
                experiment.guardrails.len() as u32 + u32::from(experiment.metric.missing.is_some())
            }
            _ => 0,
        };
        if self.is_clustered() { CLUSTERED_SLICES_MAX / (1 + extra_metrics) } else { SLICES_MAX }
    }

    /// An A/B test's default reward for decisions that get none. If set, decisions are counted by unit and time.
    pub fn missing_by_unit(&self) -> Option<spec::MissingReward> {
        if let Strategy::AbTest(experiment) = &self.spec.strategy { experiment.metric.missing } else { None }
    }

    /// Like [`Self::missing_by_unit`], for metric number `metric`: 0 is the primary one, and guardrails count from 1.
    pub fn missing_of(&self, metric: u8) -> Option<spec::MissingReward> {
        match metric.checked_sub(learning::PRIMARY + 1) {
            Some(index) => self.spec.guardrails().get(usize::from(index))?.reward.missing,
            None => self.missing_by_unit(),
        }
    }

    /// Whether rewards are summed by cluster of units, which the estimate of the variance needs.
    pub fn is_clustered(&self) -> bool {
        !matches!(self.spec.strategy, Strategy::Bandit(_))
    }

    pub fn arm(&self, version: Ordinal) -> Option<&ArmName> {
        self.spec.arms().iter().find(|arm| arm.version == version).map(|arm| &arm.name)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rollouts {
    by_name: OrdMap<RolloutName, Arc<Rollout>>,
    /// Names of the rollouts that are not over, by model.
    owners: OrdMap<ModelName, RolloutName>,
    /// The finished rollouts, in the order of their last change.
    finished: OrdSet<(LogIndex, RolloutName)>,
    by_model: OrdMap<ModelName, OrdSet<RolloutName>>,
    /// Sequence number of the last delta from each node.
    feedback_marks: OrdMap<NodeId, u64>,
    /// Newest decision of each node, removed ones included, that may have been rewarded.
    credited: OrdMap<NodeId, DecisionNumber>,
    /// Log index of the last delta that listed which decisions it rewards.
    newest_delta: Option<LogIndex>,
}

impl Rollouts {
    /// All rollouts sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Rollout>> {
        self.by_name.values()
    }

    pub fn get(&self, name: &str) -> Option<&Arc<Rollout>> {
        self.by_name.get(name)
    }

    /// Sorted by name.
    pub fn for_model(&self, model: &str) -> impl Iterator<Item = &Arc<Rollout>> + use<'_> {
        self.by_model.get(model).into_iter().flatten().filter_map(|name| self.by_name.get(name))
    }

    /// The active rollouts and the last [`FINISHED_KEPT_MAX`] finished ones, sorted by name.
    pub fn recent(&self) -> impl Iterator<Item = &Arc<Rollout>> {
        let finished = self.finished.iter().rev().take(FINISHED_KEPT_MAX).map(|(_, name)| name);
        BTreeSet::from_iter(finished.chain(self.owners.values()))
            .into_iter()
            .filter_map(|name| self.by_name.get(name))
    }

    /// The rollout that owns the weights of a model's route.
    pub fn owner_of(&self, model: &ModelName) -> Option<&Arc<Rollout>> {
        self.by_name.get(self.owners.get(model)?)
    }

    /// Rollouts that are not over, sorted by model.
    pub fn active(&self) -> impl Iterator<Item = &Arc<Rollout>> {
        self.owners.values().filter_map(|name| self.by_name.get(name))
    }

    /// Names of the models whose rollouts started, changed or ended since an older state.
    pub(crate) fn changed_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = &'a ModelName> {
        crate::changes::differences(&older.by_name, &self.by_name).map(|(_, rollout)| &rollout.spec.model)
    }

    /// Number of rollouts that are not over.
    pub fn active_count(&self) -> usize {
        self.owners.len()
    }

    /// Sequence number of the last delta of a node's rewards; 0 if none was received.
    pub fn feedback_mark(&self, node: NodeId) -> u64 {
        self.feedback_marks.get(&node).copied().unwrap_or(0)
    }

    /// All sequence numbers, for snapshots.
    pub fn feedback_marks(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.feedback_marks.iter().map(|(node, mark)| (*node, *mark))
    }

    /// Sets a sequence number without a check, for snapshots and folding.
    pub(crate) fn set_feedback_mark(&mut self, node: NodeId, mark: u64) {
        self.feedback_marks.insert(node, mark);
    }

    /// The newest decision made by node `home` that may have been rewarded. `None` means unknown: the node has sent no
    /// rewards since the cluster reached [`SUCCESSORS_SINCE`], or it left before then.
    pub fn newest_credited(&self, home: NodeId) -> Option<DecisionNumber> {
        self.credited.get(&home).copied()
    }

    /// Newest credited decision of each node, for successors and snapshots.
    pub fn credited(&self) -> impl Iterator<Item = (NodeId, DecisionNumber)> {
        self.credited.iter().map(|(home, newest)| (*home, *newest))
    }

    /// Log index of the last delta that named its decisions. A successor reads the deltas from here, and can
    /// determine whether the event history still has all of them.
    pub fn newest_delta(&self) -> Option<LogIndex> {
        self.newest_delta
    }

    /// Sets the index without a check, for snapshots and folding.
    pub(crate) fn set_newest_delta(&mut self, index: LogIndex) {
        self.newest_delta = Some(index);
    }

    /// Sets a node's decision without a check, for snapshots and folding.
    pub(crate) fn set_credited(&mut self, home: NodeId, newest: DecisionNumber) {
        self.credited.insert(home, newest);
    }

    /// Inserts a rollout without a check, for snapshots and folding.
    pub(crate) fn insert(&mut self, rollout: Rollout) {
        self.remove(&rollout.name);
        if rollout.is_over() {
            self.finished.insert((rollout.revision, rollout.name.clone()));
        } else {
            self.owners.insert(rollout.spec.model.clone(), rollout.name.clone());
        }
        self.by_model.entry(rollout.spec.model.clone()).or_default().insert(rollout.name.clone());
        self.by_name.insert(rollout.name.clone(), Arc::new(rollout));
    }

    fn remove(&mut self, name: &RolloutName) {
        let Some(rollout) = self.by_name.remove(name) else { return };
        let model = &rollout.spec.model;
        self.finished.remove(&(rollout.revision, name.clone()));
        if self.owners.get(model) == Some(name) {
            self.owners.remove(model);
        }
        let names = self.by_model.entry(model.clone()).or_default();
        names.remove(name);
        if names.is_empty() {
            self.by_model.remove(model);
        }
    }

    /// Applies `change` to the rollout, and updates `owners` and `finished` if the rollout is over.
    fn update(&mut self, name: &RolloutName, change: impl FnOnce(&mut Rollout)) {
        let Some(shared) = self.by_name.get_mut(name) else { return };
        let was_over = shared.is_over();
        let revision = shared.revision;
        let rollout = Arc::make_mut(shared);
        change(rollout);
        if !rollout.is_over() {
            return;
        }
        if was_over {
            self.finished.remove(&(revision, name.clone()));
        } else {
            self.owners.remove(&rollout.spec.model);
        }
        self.finished.insert((rollout.revision, name.clone()));
    }

    /// Drops the node's sequence number: its id is never used again, so none of its deltas can come twice. If
    /// the node `has_successor`, the successor must know up to which decision rewards may have been credited.
    pub(super) fn forget_node(&mut self, node: NodeId, has_successor: bool) {
        let has_sent_rewards = self.feedback_marks.remove(&node).is_some();
        if has_successor && !self.credited.contains_key(&node) {
            // None of its deltas listed their decisions, so if it sent any, every decision may have been rewarded.
            let newest = if has_sent_rewards { DecisionNumber::ALL } else { DecisionNumber::NONE };
            self.credited.insert(node, newest);
        }
    }

    /// Called when the removed node `home` no longer has a successor.
    pub(super) fn forget_credited(&mut self, home: NodeId) {
        self.credited.remove(&home);
    }

    /// Called when a model is deleted. Drops its rollouts.
    pub(super) fn forget_model(&mut self, model: &ModelName) {
        for name in self.by_model.get(model).cloned().unwrap_or_default() {
            self.remove(&name);
        }
    }
}
