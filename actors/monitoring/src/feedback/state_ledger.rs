//! Finds the arm for a reward in the replicated state.
//!
//! A rollout's `missing` option gives a default reward to requests without feedback.
//!
//! A rollout remembers the weights of its newest epochs, from which a bucket's arm follows. For older epochs, the arm
//! comes from `Decision::drawn`: the assigned version and the time of the assignment, as written in the decision's id.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use starling_domain::bucket::Bucket;
use starling_domain::decision::Decision;
use starling_domain::rollouts::RolloutSpec;
use starling_domain::rollouts::learning::{DECISIONS, PRIMARY};
use starling_domain::rollouts::spec::{Gate, GateTest, Guardrail, Reward, RewardKind, Strategy};
use starling_domain::{Epoch, LogTime, MetricName, Ordinal, Rollout, State};
use starling_resources::reward_scale::fixed;
use starling_serving::traffic::draw_counts::AssignmentCell;
use starling_statistics::sums::Fixed;

use super::deltas::DeltaCell;
use super::ledger::{ArmLookup, CountedArm, Credit, NoCredit, RewardRule};

pub struct StateLedger {
    state: Arc<State>,
    /// The recent rollouts of each model by model id, built when the first reward is evaluated.
    by_model: OnceLock<HashMap<u64, Vec<RolloutRules>>>,
}

/// A rollout of a model, with its rules for rewards.
struct RolloutRules {
    rollout: Arc<Rollout>,
    name: Arc<str>,
    /// `None` if the rollout does not learn from rewards.
    rule: Option<Arc<RewardRule>>,
    /// Rules for the metrics of the guardrails, in the order of the plan.
    guardrail_rules: Vec<(MetricName, Arc<RewardRule>)>,
    /// The current slice of log time.
    slice: u32,
    /// No version of the model has this ordinal or a later one.
    versions_end: Ordinal,
}

impl StateLedger {
    pub fn new(state: Arc<State>) -> Self {
        Self { state, by_model: OnceLock::new() }
    }

    fn rollouts_of_model(&self, model_id: u64) -> Option<&[RolloutRules]> {
        let by_model = self.by_model.get_or_init(|| rollouts_by_model(&self.state));
        by_model.get(&model_id).map(Vec::as_slice)
    }
}

impl ArmLookup for StateLedger {
    fn credit_to(
        &self,
        decision: &Decision,
        metric: Option<&MetricName>,
        counted: Option<LogTime>,
    ) -> Result<Credit, NoCredit> {
        let rollouts_of_model = self.rollouts_of_model(decision.model_id).ok_or_else(|| {
            NoCredit::Unknown(format!("its model (id {}) is not there, or not any more", decision.model_id))
        })?;
        let credited =
            rollouts_of_model.iter().find_map(|rules| Some((rules, rules.credited_epoch(decision)?)));
        let Some((rules, epoch)) = credited else {
            return Err(explain_unknown_epoch(rollouts_of_model, decision));
        };

        let name = &rules.name;
        let not_in_experiment = |reason: &str| Err(NoCredit::NotInExperiment(reason.to_owned()));

        // The reward counts only if the rollout uses rewards, and has itself chosen the version for this request.
        let Some(rule) = &rules.rule else {
            return not_in_experiment(&format!(
                "rollout '{name}', which owned the route then, learns from no rewards"
            ));
        };
        if decision.rule.is_some() {
            return not_in_experiment("a rule of the route decided, and no experiment");
        }

        // Only units whose enrolment bucket is below this threshold take part in the rollout.
        let enrolment = rules.rollout.enrolment();
        if decision.enrolment.is_some_and(|bucket| bucket.get() >= enrolment.get()) {
            return not_in_experiment(&format!("its unit does not take part in rollout '{name}'"));
        }
        let Some(bucket) = decision.arm else {
            return not_in_experiment("the request named its version, and no experiment decided");
        };
        let Some(arm) = rules.find_assigned_version(decision, bucket) else {
            return Err(NoCredit::Unknown(format!(
                "no arm of rollout '{name}' had its bucket at revision {}",
                decision.epoch
            )));
        };

        let (metric, rule) = match metric {
            None => (PRIMARY, rule),
            Some(metric) => rules.guardrail_rule(metric)?,
        };
        let missing = rules.rollout.missing_of(metric);

        // After this deadline the request gets the default reward, and real feedback is too late.
        let closes_at = missing
            .zip(decision.drawn)
            .map(|(missing, drawn)| drawn.at().plus_micros(missing.after.as_micros()));
        Ok(Credit {
            closes_at,
            needs_request: missing.is_some() || (metric == PRIMARY && counts_requests_by_arm(&rules.rollout)),
            rollout: Arc::clone(name),
            started_at: rules.rollout.started_at,
            arm,
            epoch,
            slice: rules.slice_of(decision, counted),
            metric,
            clustered: rules.rollout.is_clustered(),
            rule: Arc::clone(rule),
        })
    }

    fn counted_arms(&self, since: LogTime) -> Vec<CountedArm> {
        let mut arms = Vec::new();
        for rollout in self.state.rollouts.active().filter(|rollout| counts_requests_by_arm(rollout)) {
            let model = self.state.models.get(rollout.spec.model.as_str());
            let (Some(model), Some(newest)) = (model, rollout.epochs.last()) else { continue };
            arms.extend(rollout.arms_taking_part().map(|arm| CountedArm {
                rollout: rollout.name.as_str().into(),
                started_at: rollout.started_at,
                model_id: model.id,
                arm: arm.version,
                epoch: newest.epoch,
                slice: rollout.slice_of(since),
            }));
        }
        arms
    }

    fn longest_wait(&self) -> Duration {
        let rewards = self.state.rollouts.active().flat_map(|rollout| {
            rollout.spec.reward().into_iter().chain(rollout.spec.guardrails().iter().map(|it| &it.reward))
        });
        Duration::from_millis(rewards.filter_map(|reward| Some(reward.missing?.after.0)).max().unwrap_or(0))
    }

    /// Returns the key under which an A/B test with a default reward counts this group of assigned requests.
    fn cell_of_assignment(&self, draw: &AssignmentCell) -> Option<DeltaCell> {
        let counts_this_assignment = |rules: &&RolloutRules| {
            rules.rollout.missing_by_unit().is_some() && rules.rollout.stratum_at(draw.epoch).is_some()
        };
        let RolloutRules { rollout, name, .. } =
            self.rollouts_of_model(draw.model_id)?.iter().find(counts_this_assignment)?;
        let AssignmentCell { epoch, arm, at, cluster, .. } = *draw;
        let started_at = rollout.started_at;
        let slice = rollout.slice_of(at);
        Some(DeltaCell {
            rollout: Arc::clone(name),
            started_at,
            arm,
            epoch,
            slice,
            cluster,
            metric: DECISIONS,
        })
    }
}

impl RolloutRules {
    fn new(rollout: &Arc<Rollout>, versions_end: Ordinal, now: LogTime) -> Self {
        Self {
            name: rollout.name.as_str().into(),
            rule: effective_reward(&rollout.spec).map(|reward| Arc::new(rule_of(&reward))),
            guardrail_rules: guardrails_of(&rollout.spec)
                .iter()
                .map(|guardrail| (guardrail.metric.clone(), Arc::new(rule_of(&guardrail.reward))))
                .collect(),
            slice: rollout.slice_of(now),
            versions_end,
            rollout: Arc::clone(rollout),
        }
    }

    /// Returns the number of the guardrail that uses this metric, from 1, and its rule.
    fn guardrail_rule(&self, metric: &MetricName) -> Result<(u8, &Arc<RewardRule>), NoCredit> {
        for (number, (name, rule)) in (PRIMARY + 1..).zip(&self.guardrail_rules) {
            if name == metric {
                return Ok((number, rule));
            }
        }
        let known: Vec<&str> = self.guardrail_rules.iter().map(|(name, _)| name.as_str()).collect();
        let reason = if known.is_empty() {
            format!("rollout '{}' has no guardrails: leave the metric out", self.name)
        } else {
            let known = known.join(", ");
            format!("metric '{metric}' is none of those that rollout '{}' names: {}", self.name, known)
        };
        Err(NoCredit::NoSuchMetric(reason))
    }

    /// Returns the slice of a reward, which is that of its decision, however late the reward arrives. Ids from earlier
    /// releases contain no time, and fall back to the current slice.
    ///
    /// If the rollout has a default reward, a reward must be in the same slice as the count of its request. `counted`
    /// is the time under which the request was counted, normally just before the decision. It is an estimate, and is
    /// ignored if it is later than the decision.
    fn slice_of(&self, decision: &Decision, counted: Option<LogTime>) -> u32 {
        if let Some(draw) = self.rollout.missing_by_unit().and_then(|_| AssignmentCell::new(decision)) {
            return self.rollout.slice_of(draw.at);
        }
        let drawn = decision.drawn.map(|drawn| drawn.at());
        let counted = if has_default_reward(&self.rollout) { counted } else { None };
        let decided = drawn.into_iter().chain(counted).min();
        decided.map_or(self.slice, |decided| self.rollout.slice_of(decided))
    }

    /// Returns the epoch at which the reward is credited, or `None` if the decision was not made in this rollout
    /// or it is not known any more which version was assigned. A bandit may have thousands of equivalent
    /// epochs, so one represents them all.
    fn credited_epoch(&self, decision: &Decision) -> Option<Epoch> {
        let rollout = &self.rollout;
        let id_has_valid_version = || decision.drawn.is_some_and(|drawn| drawn.version < self.versions_end);
        // `epoch` finds only epochs whose weights are remembered. `stratum_at` also finds a bandit's older epochs.
        let is_known = rollout.epoch(decision.epoch).is_some()
            || (rollout.stratum_at(decision.epoch).is_some() && id_has_valid_version());
        if !is_known {
            return None;
        }
        match rollout.spec.strategy {
            Strategy::Bandit(_) => rollout.epochs.last().map(|newest| newest.epoch),
            _ => Some(decision.epoch),
        }
    }

    /// Derives the assigned version from the epoch's weights. If they are forgotten, reads it from the decision's id.
    fn find_assigned_version(&self, decision: &Decision, bucket: Bucket) -> Option<Ordinal> {
        let by_weights = self.rollout.arm_at(decision.epoch, bucket).map(|(arm, _)| arm);
        by_weights.or_else(|| decision.drawn.map(|drawn| drawn.version))
    }
}

fn has_default_reward(rollout: &Rollout) -> bool {
    rollout.spec.reward().is_some_and(|reward| reward.missing.is_some())
}

/// Whether this is a bandit with a default reward, which needs one request count for each arm. An A/B test instead
/// counts requests by cluster, which is a group of units.
fn counts_requests_by_arm(rollout: &Rollout) -> bool {
    !rollout.is_clustered() && has_default_reward(rollout)
}

fn rollouts_by_model(state: &State) -> HashMap<u64, Vec<RolloutRules>> {
    let now = state.cluster.log_time;
    let mut by_model: HashMap<u64, Vec<RolloutRules>> =
        state.models.iter().map(|model| (model.id, Vec::new())).collect();
    for rollout in state.rollouts.recent() {
        let model = state.models.get(rollout.spec.model.as_str());
        let Some(model) = model else { continue };
        if let Some(rollouts_of_model) = by_model.get_mut(&model.id) {
            rollouts_of_model.push(RolloutRules::new(rollout, model.next_ordinal, now));
        }
    }
    by_model
}

/// Explains why no rollout has the epoch: it was too long ago, or no rollout ever had it.
fn explain_unknown_epoch(rollouts_of_model: &[RolloutRules], decision: &Decision) -> NoCredit {
    let epoch = decision.epoch;
    let forgotten = rollouts_of_model.iter().find(|rules| {
        let started = rules.rollout.started_at.get() <= epoch.get();
        started && rules.rollout.epochs.first().is_some_and(|first| epoch < first.epoch)
    });
    match forgotten {
        Some(rules) => NoCredit::Late(format!(
            "rollout '{}' has had so many route revisions since {epoch} that it does not know that one any \
             more",
            rules.name
        )),
        None => {
            NoCredit::NotInExperiment(format!("no rollout owned the route of its model at revision {epoch}"))
        }
    }
}

fn guardrails_of(spec: &RolloutSpec) -> &[Guardrail] {
    match &spec.strategy {
        Strategy::AbTest(experiment) => &experiment.guardrails,
        _ => &[],
    }
}

/// The reward that the plan defines. If the plan defines none but a gate uses rewards, any number is a
/// reward. Returns `None` if nothing would use the rewards.
fn effective_reward(spec: &RolloutSpec) -> Option<Cow<'_, Reward>> {
    if let Some(reward) = spec.reward() {
        return Some(Cow::Borrowed(reward));
    }
    let any_number =
        Reward { kind: RewardKind::Unbounded, higher_is_better: true, labels: Vec::new(), missing: None };
    let looks_at_rewards = |gate: &Gate| matches!(gate.test, GateTest::RewardDifference { .. });
    spec.gates().any(looks_at_rewards).then_some(Cow::Owned(any_number))
}

fn rule_of(reward: &Reward) -> RewardRule {
    let highest = Fixed::from_f64(Fixed::MAGNITUDE_MAX).unwrap_or(Fixed::ONE);
    let lowest = Fixed::from_f64(-Fixed::MAGNITUDE_MAX).unwrap_or(Fixed::ZERO);
    let (floor, ceiling, only_bounds) = match reward.kind {
        RewardKind::Conversion => (Fixed::ZERO, Fixed::ONE, true),
        RewardKind::Bounded { floor, ceiling } => (fixed(floor), fixed(ceiling), false),
        RewardKind::Unbounded => (lowest, highest, false),
    };
    let labels = if reward.labels.is_empty() {
        [("true".to_owned(), Fixed::ONE), ("false".to_owned(), Fixed::ZERO)].into()
    } else {
        reward.labels.iter().map(|(label, value)| (label.clone(), fixed(*value))).collect()
    };
    RewardRule { floor, ceiling, only_bounds, labels }
}

#[cfg(test)]
mod tests;
