//! Additions to stored types after their first version: fields of rollout specs and steps, parts of the state, and the
//! feature level that a member needs to read them. Each later schema version appends one part, which is a group of
//! fields that `freeze` has encoded.
//!
//! Stored bytes never change, so a new field cannot be encoded inside its struct. Instead, `stored_without!` keeps the
//! struct's original encoding and gives the new fields defaults. The `Extended` trait then extracts the new fields for
//! writing (`more`, `parts`) and puts them back after reading (`with_additions`, `with_parts`). For snapshots,
//! `parts_of_state` and `add_parts` do the same: version 15, for example, appends each model version's memory size.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::numbers::{Extended, PartReader};
use super::{CodecError, Decode, Encode, freeze, stored_without};
use crate::handover::Handovers;
use crate::models::InputForms;
use crate::models::OutputClasses;
use crate::models::{NamedMatrix, Origin, Provenance, TrafficLossRecord};
use crate::rollouts::commands::StepHeader;
use crate::rollouts::learning::PRIMARY;
use crate::rollouts::quality::{QualityVerdict, VerdictReason};
use crate::rollouts::spec::{Description, Guardrail, Micro, Millis, MissingReward, Strategy};
use crate::rollouts::{Measure, RewardCell, RewardTotals, RolloutSpec};
use crate::{
    Cluster, FeatureLevel, LogIndex, LogTime, Model, ModelName, Ordinal, PartsPerMillion, Phase, Resource,
    Rollout, RolloutName, Rollouts, Route, State, Version,
};

/// Highest feature level that this binary can read and apply. Level 15 adds no command: it keeps out nodes
/// that ignore a cluster's [predecessors](crate::predecessors), and would hash with another key. Level 18
/// also keeps out nodes that fetch history by the list in a snapshot, or forget finished rollouts too early.
pub const FEATURE_LEVEL_SUPPORTED: FeatureLevel = FeatureLevel::new(21);
/// Feature level of the last release, and the lowest at which this binary changes a cluster. Below it, only commands
/// about the cluster and its members are proposed. `decide` ignores it, because it also replays older logs.
pub const FEATURE_LEVEL_MIN: FeatureLevel = FeatureLevel::new(20);
/// The newest schema version of the state.
pub(super) const STATE_NEWEST: u16 = 29;

/// For each measurement that caused a step: the limit with which it was compared, and the probability that
/// such a verdict is wrong.
type Thresholds = Vec<(Option<Micro>, Option<PartsPerMillion>)>;

/// The fields that version 1 of a `RolloutSpec` does not have.
#[derive(Encode, Decode)]
pub(super) struct SpecAdditions {
    /// The time window of each gate (metric threshold): first the gates of the entire rollout, then those of each step.
    windows: Vec<Millis>,
    /// The default reward of a prediction that gets no feedback.
    missing: Option<MissingReward>,
    /// The expected loss in a bandit's stop rule.
    expected_loss: Option<Micro>,
    guardrails: Vec<Guardrail>,
}

/// The parts of a rollout that [`Rollout`] itself does not store.
#[derive(Encode, Decode)]
struct RolloutAdditions {
    name: RolloutName,
    spec: Option<SpecAdditions>,
    quarantined: BTreeSet<Ordinal>,
    /// The thresholds of the measurements in the rollout's `evidence`.
    held_against: Thresholds,
    /// The summed rewards of guardrail metrics, as (index of the metric, key of the sum, totals).
    cells: Vec<(u8, RewardCell, RewardTotals)>,
}

impl SpecAdditions {
    fn new<V>(spec: &RolloutSpec<V>) -> Self {
        let (expected_loss, guardrails) = match &spec.strategy {
            Strategy::AbTest(experiment) => (None, experiment.guardrails.clone()),
            Strategy::Bandit(bandit) => (bandit.stop.and_then(|stop| stop.expected_loss), Vec::new()),
            _ => (None, Vec::new()),
        };
        Self {
            windows: spec.gates().map(|gate| gate.window).collect(),
            missing: spec.reward().and_then(|reward| reward.missing),
            expected_loss,
            guardrails,
        }
    }
}

stored_without!(
    RolloutSpec<V> {
        model, from, strategy, gates, on_failure, on_inconclusive, inconclusive_after, retry_on_stable, interval,
        webhooks
    }
    description: Description::default(),
    new_inputs: Vec::new()
);

impl<V> Extended for RolloutSpec<V> {
    type More = SpecAdditions;

    const NEWEST: u16 = 5;

    fn more(&self) -> Option<SpecAdditions> {
        (!self.fits_feature_level_4()).then(|| SpecAdditions::new(self))
    }

    fn with_additions(mut self, more: Option<SpecAdditions>) -> Self {
        let Some(SpecAdditions { windows, missing, expected_loss, guardrails }) = more else {
            // Version 1 stores no expected loss, so it is derived from the bandit's reward.
            if let Strategy::Bandit(bandit) = &mut self.strategy
                && let Some(stop) = &mut bandit.stop
            {
                stop.expected_loss = bandit.reward.negligible();
            }
            return self;
        };
        for (gate, window) in self.gates_mut().zip(windows) {
            gate.window = window;
        }
        match &mut self.strategy {
            Strategy::AbTest(experiment) => {
                experiment.metric.missing = missing;
                experiment.guardrails = guardrails;
            }
            Strategy::Bandit(bandit) => {
                bandit.reward.missing = missing;
                if let Some(stop) = &mut bandit.stop {
                    stop.expected_loss = expected_loss;
                }
            }
            Strategy::BlueGreen { .. } | Strategy::Canary { .. } | Strategy::Shadow { .. } => {}
        }
        self
    }

    fn parts(&self) -> Vec<Vec<u8>> {
        // Parts are read by position, so a part that is needed must be preceded by all earlier ones, even empty ones.
        if let Some(missing) = missing_of_guardrails(self) {
            return vec![
                freeze(&SpecAdditions::new(self)),
                freeze(&self.description),
                freeze(&self.new_inputs),
                freeze(&missing),
            ];
        }
        if self.description.is_empty() && self.new_inputs.is_empty() {
            return self.more().iter().map(freeze).collect();
        }
        let mut parts = vec![freeze(&SpecAdditions::new(self)), freeze(&self.description)];
        parts.extend((!self.new_inputs.is_empty()).then(|| freeze(&self.new_inputs)));
        parts
    }

    fn with_parts(self, reader: &mut PartReader<'_>) -> Result<Self, CodecError> {
        let mut spec = self.with_additions(reader.part_since(2)?);
        spec.description = reader.part_since(3)?.unwrap_or_default();
        spec.new_inputs = reader.part_since(4)?.unwrap_or_default();
        set_missing_of_guardrails(&mut spec, reader.part_since(5)?.unwrap_or_default());
        Ok(spec)
    }
}

/// The default reward (the `missing` option) of each guardrail, or `None` if no guardrail has one.
fn missing_of_guardrails<V>(spec: &RolloutSpec<V>) -> Option<Vec<Option<MissingReward>>> {
    let default_rewards = Vec::from_iter(spec.guardrails().iter().map(|guardrail| guardrail.reward.missing));
    default_rewards.iter().any(Option::is_some).then_some(default_rewards)
}

fn set_missing_of_guardrails<V>(spec: &mut RolloutSpec<V>, default_rewards: Vec<Option<MissingReward>>) {
    let Strategy::AbTest(experiment) = &mut spec.strategy else { return };
    for (guardrail, missing) in experiment.guardrails.iter_mut().zip(default_rewards) {
        guardrail.reward.missing = missing;
    }
}

impl<T: Extended> Extended for Box<T> {
    type More = T::More;

    const NEWEST: u16 = T::NEWEST;

    fn more(&self) -> Option<T::More> {
        T::more(self)
    }

    fn with_additions(self, more: Option<T::More>) -> Self {
        Self::new(T::with_additions(*self, more))
    }

    fn parts(&self) -> Vec<Vec<u8>> {
        T::parts(self)
    }

    fn with_parts(self, reader: &mut PartReader<'_>) -> Result<Self, CodecError> {
        T::with_parts(*self, reader).map(Self::new)
    }
}

impl Extended for Vec<Measure> {
    type More = Thresholds;

    fn more(&self) -> Option<Thresholds> {
        let is_plain = self.iter().all(Measure::fits_feature_level_4);
        (!is_plain).then(|| self.iter().map(|measure| (measure.threshold, measure.alpha)).collect())
    }

    fn with_additions(mut self, more: Option<Thresholds>) -> Self {
        for (measure, (threshold, alpha)) in self.iter_mut().zip(more.unwrap_or_default()) {
            measure.threshold = threshold;
            measure.alpha = alpha;
        }
        self
    }
}

impl Extended for StepHeader {
    type More = Thresholds;

    fn more(&self) -> Option<Thresholds> {
        self.evidence.more()
    }

    fn with_additions(self, more: Option<Thresholds>) -> Self {
        Self { evidence: self.evidence.with_additions(more), ..self }
    }
}

stored_without!(Cluster { id, feature_level, log_time, wall_time } hash_key: None);
stored_without!(QualityVerdict { gate, outcome, labels, advantage, lower, upper } reason: None);

impl Extended for QualityVerdict {
    type More = VerdictReason;

    fn more(&self) -> Option<VerdictReason> {
        self.reason
    }

    fn with_additions(self, reason: Option<VerdictReason>) -> Self {
        Self { reason, ..self }
    }
}

/// Returns the parts that later versions add to the state: the version that introduced each, whether the
/// state needs it, and its bytes.
pub(super) fn parts_of_state(state: &State) -> Vec<(u16, bool, Vec<u8>)> {
    let route_extras = state.routes.iter().filter(|(_, route)| has_route_extras(route));
    let route_extras: Vec<_> =
        route_extras.map(|(model, route)| (model, &route.rules, &route.shadows)).collect();
    let rollouts: Vec<_> = state.rollouts.iter().collect();
    let feedback_marks: Vec<_> = state.rollouts.feedback_marks().collect();
    let retired: Vec<_> = state.models.iter().flat_map(|model| retired(model)).collect();
    let more: Vec<_> = state.rollouts.iter().filter_map(|rollout| RolloutAdditions::new(rollout)).collect();
    let credited: Vec<_> = state.rollouts.credited().collect();
    let newest_delta = state.rollouts.newest_delta();
    let fences: Vec<_> =
        state.routes.iter().filter_map(|(model, route)| Some((model, route.fence.as_ref()?))).collect();
    let cuts = rollouts.iter().map(|rollout| (&rollout.name, rollout.learning.cuts()));
    let cuts: Vec<_> = cuts.filter(|(_, cuts)| !cuts.is_empty()).collect();
    let resources: Vec<_> = state.resources.iter().collect();
    let descriptions = rollouts.iter().map(|rollout| (&rollout.name, &rollout.spec.description));
    let descriptions: Vec<_> = descriptions.filter(|(_, text)| !text.is_empty()).collect();
    let memory_limits: Vec<_> = state.models.iter().flat_map(|model| memory_limits(model)).collect();
    let origins: Vec<_> = state.models.iter().flat_map(|model| origins(model)).collect();
    let idle_times = state.models.iter().filter(|model| model.idle_millis > 0);
    let idle_times: Vec<_> = idle_times.map(|model| (&model.name, model.idle_millis)).collect();
    let matrices: Vec<_> = state.models.iter().flat_map(|model| matrices(model)).collect();
    let new_inputs = rollouts.iter().map(|rollout| (&rollout.name, &rollout.spec.new_inputs));
    let new_inputs: Vec<_> = new_inputs.filter(|(_, names)| !names.is_empty()).collect();
    let sizes: Vec<_> = state.models.iter().flat_map(|model| sizes(model)).collect();
    let verdicts = rollouts.iter().map(|rollout| (&rollout.name, &rollout.verdicts));
    let verdicts: Vec<_> = verdicts.filter(|(_, verdicts)| !verdicts.is_empty()).collect();
    let shared_sizes: Vec<_> = state.models.iter().flat_map(|model| shared_sizes(model)).collect();
    let reasons: Vec<_> = rollouts.iter().flat_map(|rollout| verdict_reasons(rollout)).collect();
    let traffic_losses: Vec<_> = state.models.iter().flat_map(|model| traffic_losses(model)).collect();
    let declared: Vec<_> =
        state.routes.iter().filter_map(|(model, route)| Some((model, route.declared.as_ref()?))).collect();
    let packages: Vec<_> = state.models.iter().flat_map(|model| packages(model)).collect();
    let classes: Vec<_> = state.models.iter().flat_map(|model| classes(model)).collect();
    let guardrails: Vec<_> = rollouts
        .iter()
        .filter_map(|rollout| Some((&rollout.name, missing_of_guardrails(&rollout.spec)?)))
        .collect();
    let contracts: Vec<_> = state.models.iter().flat_map(|model| contracts(model)).collect();
    let json_outputs = names_of_versions(state, |version| &version.json_outputs);
    let column_orders = names_of_versions(state, |version| &version.column_order);
    let input_forms: Vec<_> = state.models.iter().flat_map(|model| input_forms(model)).collect();
    let provenances: Vec<_> = state.models.iter().flat_map(|model| provenances(model)).collect();
    let handovers = &state.members.handovers;
    let stamps = Vec::from_iter(handovers.stamps());
    let losses = Vec::from_iter(handovers.losses());
    let logging = Vec::from_iter(handovers.logging_since());

    vec![
        (3, !route_extras.is_empty(), freeze(&route_extras)),
        (4, state.rollouts != Rollouts::default(), freeze(&(&rollouts, feedback_marks))),
        (5, !retired.is_empty() || !more.is_empty(), freeze(&(&retired, &more))),
        (
            6,
            !credited.is_empty() || newest_delta.is_some() || !fences.is_empty(),
            freeze(&(&credited, newest_delta, &fences)),
        ),
        (7, !cuts.is_empty(), freeze(&cuts)),
        (8, !resources.is_empty(), freeze(&resources)),
        (9, !descriptions.is_empty(), freeze(&descriptions)),
        (10, !memory_limits.is_empty(), freeze(&memory_limits)),
        (11, !origins.is_empty(), freeze(&origins)),
        (12, !idle_times.is_empty(), freeze(&idle_times)),
        (13, !matrices.is_empty(), freeze(&matrices)),
        (14, !new_inputs.is_empty(), freeze(&new_inputs)),
        (15, !sizes.is_empty(), freeze(&sizes)),
        (16, !verdicts.is_empty(), freeze(&verdicts)),
        (17, !shared_sizes.is_empty(), freeze(&shared_sizes)),
        (18, !reasons.is_empty(), freeze(&reasons)),
        (19, !traffic_losses.is_empty(), freeze(&traffic_losses)),
        (20, !declared.is_empty(), freeze(&declared)),
        (21, !packages.is_empty(), freeze(&packages)),
        (
            22,
            *handovers != Handovers::default(),
            freeze(&((&stamps, &losses, &logging), handovers.last_inherited)),
        ),
        (23, !classes.is_empty(), freeze(&classes)),
        (24, !guardrails.is_empty() || !contracts.is_empty(), freeze(&(&guardrails, &contracts))),
        (25, !json_outputs.is_empty(), freeze(&json_outputs)),
        (26, !column_orders.is_empty(), freeze(&column_orders)),
        (27, !input_forms.is_empty(), freeze(&input_forms)),
        (28, state.cluster.hash_key.is_some(), freeze(&state.cluster.hash_key)),
        (29, !provenances.is_empty(), freeze(&provenances)),
    ]
}

/// Reads the parts that later versions add to the state.
pub(super) fn add_parts(state: &mut State, reader: &mut PartReader<'_>) -> Result<(), CodecError> {
    add_parts_until_14(state, reader)?;
    add_parts_since_15(state, reader)
}

fn add_parts_until_14(state: &mut State, reader: &mut PartReader<'_>) -> Result<(), CodecError> {
    if reader.version >= 3 {
        for (model, rules, shadows) in reader.next_of_state::<Vec<_>>()? {
            change_route(state, model, |route| {
                route.rules = rules;
                route.shadows = shadows;
            })?;
        }
    }

    if reader.version >= 4 {
        for mut rollout in reader.next_of_state::<Vec<Rollout>>()? {
            rollout.spec = rollout.spec.with_additions(None);
            state.rollouts.insert(rollout);
        }
        for (node, mark) in reader.next_of_state::<Vec<_>>()? {
            state.rollouts.set_feedback_mark(node, mark);
        }
    }

    if reader.version >= 5 {
        for (model, ordinal) in reader.next_of_state::<Vec<(ModelName, Ordinal)>>()? {
            state.models.retire_version(&model, ordinal);
        }
        for more in reader.next_of_state::<Vec<RolloutAdditions>>()? {
            let name = more.name.clone();
            change_rollout(state, &name, |rollout| more.add_to(rollout))?;
        }
    }

    if reader.version >= 6 {
        for (node, newest) in reader.next_of_state::<Vec<_>>()? {
            state.rollouts.set_credited(node, newest);
        }
        let newest_delta: Option<LogIndex> = reader.next_of_state()?;
        newest_delta.into_iter().for_each(|index| state.rollouts.set_newest_delta(index));
        for (model, fence) in reader.next_of_state::<Vec<_>>()? {
            change_route(state, model, |route| route.fence = Some(fence))?;
        }
    }

    if reader.version >= 7 {
        for (name, cuts) in reader.next_of_state::<Vec<(RolloutName, Vec<LogTime>)>>()? {
            change_rollout(state, &name, |rollout| {
                cuts.into_iter().for_each(|cut| rollout.learning.cut(cut));
            })?;
        }
    }

    if reader.version >= 8 {
        for resource in reader.next_of_state::<Vec<Resource>>()? {
            state.resources.insert(resource);
        }
    }

    if reader.version >= 9 {
        for (name, description) in reader.next_of_state::<Vec<_>>()? {
            change_rollout(state, &name, |rollout| rollout.spec.description = description)?;
        }
    }

    if reader.version >= 10 {
        for (model, ordinal, bytes) in reader.next_of_state::<Vec<_>>()? {
            state.models.restore_setting(&model, ordinal, |settings| settings.max_memory_bytes = Some(bytes));
        }
    }

    if reader.version >= 11 {
        for (model, ordinal, origin) in reader.next_of_state::<Vec<(ModelName, Ordinal, Origin)>>()? {
            state.models.set_origin(&model, ordinal, origin);
        }
    }

    if reader.version >= 12 {
        for (model, idle_millis) in reader.next_of_state::<Vec<(ModelName, u64)>>()? {
            state.models.set_idle_time(&model, idle_millis);
        }
    }

    if reader.version >= 13 {
        for (model, ordinal, matrix) in reader.next_of_state::<Vec<(ModelName, Ordinal, NamedMatrix)>>()? {
            state.models.restore_matrix(&model, ordinal, matrix);
        }
    }

    if reader.version >= 14 {
        for (name, new_inputs) in reader.next_of_state::<Vec<_>>()? {
            change_rollout(state, &name, |rollout| rollout.spec.new_inputs = new_inputs)?;
        }
    }
    Ok(())
}

fn add_parts_since_15(state: &mut State, reader: &mut PartReader<'_>) -> Result<(), CodecError> {
    if reader.version >= 15 {
        for (model, ordinal, process_bytes) in reader.next_of_state::<Vec<(ModelName, Ordinal, u64)>>()? {
            state.models.set_size(&model, ordinal, process_bytes);
        }
    }

    if reader.version >= 16 {
        for (name, verdicts) in reader.next_of_state::<Vec<_>>()? {
            change_rollout(state, &name, |rollout| rollout.verdicts = verdicts)?;
        }
    }

    if reader.version >= 17 {
        for (model, ordinal, shared_bytes) in reader.next_of_state::<Vec<(ModelName, Ordinal, u64)>>()? {
            state.models.set_shared_size(&model, ordinal, shared_bytes);
        }
    }

    if reader.version >= 18 {
        for (name, gate, reason) in reader.next_of_state::<Vec<(RolloutName, u32, VerdictReason)>>()? {
            change_rollout(state, &name, |rollout| {
                let verdicts = rollout.verdicts.iter_mut().filter(|(_, verdict)| verdict.gate == gate);
                verdicts.for_each(|(_, verdict)| verdict.reason = Some(reason));
            })?;
        }
    }

    if reader.version >= 19 {
        for (model, ordinal, standing) in
            reader.next_of_state::<Vec<(ModelName, Ordinal, TrafficLossRecord)>>()?
        {
            state.models.restore_traffic_loss(&model, ordinal, Some(standing));
        }
    }

    if reader.version >= 20 {
        for (model, declared) in reader.next_of_state::<Vec<_>>()? {
            change_route(state, model, |route| route.declared = Some(declared))?;
        }
    }

    if reader.version >= 21 {
        for (model, ordinal, packages) in reader.next_of_state::<Vec<(ModelName, Ordinal, String)>>()? {
            state.models.set_packages(&model, ordinal, &packages);
        }
    }

    if reader.version >= 22 {
        for (node_id, stamp) in reader.next_of_state::<Vec<_>>()? {
            state.members.handovers.set_stamp(node_id, Some(stamp));
        }
        for loss in reader.next_of_state::<Vec<_>>()? {
            state.members.handovers.add_loss(loss);
        }
        for (model, since) in reader.next_of_state::<Vec<_>>()? {
            state.members.handovers.note_logging(model, since);
        }
        state.members.handovers.last_inherited = reader.next_of_state()?;
    }

    if reader.version >= 23 {
        for (model, ordinal, classes) in
            reader.next_of_state::<Vec<(ModelName, Ordinal, Vec<OutputClasses>)>>()?
        {
            state.models.set_classes(&model, ordinal, &classes);
        }
    }

    if reader.version >= 24 {
        for (name, missing) in reader.next_of_state::<Vec<_>>()? {
            change_rollout(state, &name, |rollout| set_missing_of_guardrails(&mut rollout.spec, missing))?;
        }
        for (model, ordinal, contract) in reader.next_of_state::<Vec<(ModelName, Ordinal, String)>>()? {
            state.models.set_contract(&model, ordinal, &contract);
        }
    }

    if reader.version >= 25 {
        for (model, ordinal, outputs) in reader.next_of_state::<Vec<(ModelName, Ordinal, Vec<String>)>>()? {
            state.models.set_json_outputs(&model, ordinal, &outputs);
        }
    }
    if reader.version >= 26 {
        for (model, ordinal, columns) in reader.next_of_state::<Vec<(ModelName, Ordinal, Vec<String>)>>()? {
            state.models.set_column_order(&model, ordinal, &columns);
        }
    }
    if reader.version >= 27 {
        for (model, ordinal, forms) in reader.next_of_state::<Vec<(ModelName, Ordinal, InputForms)>>()? {
            state.models.set_input_forms(&model, ordinal, &forms);
        }
    }
    if reader.version >= 28 {
        state.cluster.hash_key = reader.next_of_state()?;
    }
    if reader.version >= 29 {
        for (model, ordinal, provenance, is_detector) in
            reader.next_of_state::<Vec<(ModelName, Ordinal, Provenance, bool)>>()?
        {
            state.models.set_provenance(&model, ordinal, provenance, is_detector);
        }
    }
    Ok(())
}

fn classes(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, &[OutputClasses])> {
    model
        .versions
        .values()
        .filter_map(|version| Some((&model.name, version.ordinal, version.classes.as_deref()?)))
}

fn packages(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, &str)> {
    model
        .versions
        .values()
        .filter_map(|version| Some((&model.name, version.ordinal, version.packages.as_deref()?)))
}

/// A list of names for each version in which it is not empty.
fn names_of_versions(
    state: &State,
    names: fn(&Version) -> &[String],
) -> Vec<(&ModelName, Ordinal, &[String])> {
    let all = state.models.iter().flat_map(|model| {
        model.versions.values().map(move |version| (&model.name, version.ordinal, names(version)))
    });
    all.filter(|(_, _, names)| !names.is_empty()).collect()
}

fn input_forms(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, &InputForms)> {
    let versions = model.versions.values().filter(|version| !version.input_forms.is_empty());
    versions.map(|version| (&model.name, version.ordinal, &version.input_forms))
}

fn provenances(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, &Provenance, bool)> {
    let versions = model.versions.values();
    versions.filter_map(|version| {
        Some((&model.name, version.ordinal, version.provenance.as_ref()?, version.is_detector))
    })
}

fn contracts(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, &str)> {
    model
        .versions
        .values()
        .filter_map(|version| Some((&model.name, version.ordinal, version.contract.as_deref()?)))
}

fn traffic_losses(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, TrafficLossRecord)> {
    model.versions.values().filter_map(|version| Some((&model.name, version.ordinal, version.standing?)))
}

fn verdict_reasons(rollout: &Rollout) -> impl Iterator<Item = (&RolloutName, u32, VerdictReason)> {
    rollout.verdicts.iter().filter_map(|(_, verdict)| Some((&rollout.name, verdict.gate, verdict.reason?)))
}

fn has_route_extras(route: &Route) -> bool {
    !route.rules.is_empty() || !route.shadows.is_empty()
}

fn retired(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal)> {
    let retired = model.versions.values().filter(|version| version.phase == Phase::Retired);
    retired.map(|version| (&model.name, version.ordinal))
}

fn memory_limits(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, u64)> {
    let limit = |version: &Arc<Version>| Some((version.ordinal, version.settings.max_memory_bytes?));
    model.versions.values().filter_map(limit).map(|(ordinal, bytes)| (&model.name, ordinal, bytes))
}

fn origins(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, &Origin)> {
    let known =
        model.versions.values().filter_map(|version| Some((version.ordinal, version.origin.as_deref()?)));
    known.map(|(ordinal, origin)| (&model.name, ordinal, origin))
}

fn sizes(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, u64)> {
    let measured = model.versions.values().filter(|version| version.process_bytes > 0);
    measured.map(|version| (&model.name, version.ordinal, version.process_bytes))
}

fn shared_sizes(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, u64)> {
    model.versions.values().filter_map(|version| Some((&model.name, version.ordinal, version.shared_bytes?)))
}

fn matrices(model: &Model) -> impl Iterator<Item = (&ModelName, Ordinal, &NamedMatrix)> {
    let versions = model.versions.values();
    versions.filter_map(|version| Some((&model.name, version.ordinal, version.signature.matrix.as_ref()?)))
}

impl RolloutAdditions {
    /// `None` if there is nothing to add.
    fn new(rollout: &Rollout) -> Option<Self> {
        let cells = rollout.learning.cells().filter(|(cell, _)| cell.metric != PRIMARY);
        let cells: Vec<_> = cells.map(|(cell, totals)| (cell.metric, *cell, *totals)).collect();
        let spec = rollout.spec.more();
        let thresholds = rollout.evidence.more();
        if spec.is_none() && rollout.quarantined.is_empty() && thresholds.is_none() && cells.is_empty() {
            return None;
        }
        let name = rollout.name.clone();
        let quarantined = rollout.quarantined.clone();
        Some(Self { name, spec, quarantined, held_against: thresholds.unwrap_or_default(), cells })
    }

    fn add_to(self, rollout: &mut Rollout) {
        rollout.spec = rollout.spec.clone().with_additions(self.spec);
        rollout.quarantined = self.quarantined;
        rollout.evidence = std::mem::take(&mut rollout.evidence).with_additions(Some(self.held_against));
        for (metric, cell, totals) in self.cells {
            rollout.learning.restore(RewardCell { metric, ..cell }, totals);
        }
    }
}

/// Adds to a route that was read from an older part.
fn change_route(
    state: &mut State,
    model: ModelName,
    change: impl FnOnce(&mut Route),
) -> Result<(), CodecError> {
    let Some(route) = state.routes.get(model.as_str()) else {
        return Err(CodecError::Damaged { what: "route", reason: format!("'{model}' has no weights") });
    };
    let mut route = Route::clone(route);
    change(&mut route);
    state.routes.insert(model, route);
    Ok(())
}

/// Adds to a rollout that was read from an older part.
fn change_rollout(
    state: &mut State,
    name: &RolloutName,
    change: impl FnOnce(&mut Rollout),
) -> Result<(), CodecError> {
    let Some(rollout) = state.rollouts.get(name.as_str()) else {
        let reason = format!("'{name}' is not among those that it adds to");
        return Err(CodecError::Damaged { what: "rollout", reason });
    };
    let mut rollout = Rollout::clone(rollout);
    change(&mut rollout);
    state.rollouts.insert(rollout);
    Ok(())
}
