//! Checks that callers are ready for a version that takes different inputs than the one that serves them now.
//! That current version is the *stable* one. *Drawn* requests are those whose version the traffic split chose.
//! A *service* is an external model server behind a remote version.

use std::time::Duration;

use starling_api::signature_diff::earlier_spelling;
use starling_control::retention::lost_and_required_fields;
use starling_domain::rollouts::spec::Strategy;
use starling_domain::rollouts::{RolloutSpec, newly_required};
use starling_domain::{
    Command, Model, ModelCommand, RolloutCommand, RolloutName, State, Version, VersionRef,
};
use starling_serving::request_schema::{Presence, RequestSchema};
use starling_strings::join_first;

use super::recent_fields::{self, ClusterFieldCounts, WINDOW_TEXT};
use super::signature_compatibility::require_one_column_order;
use crate::caller::Caller;
use crate::error::{OperationError, Result};
use crate::node::RunningNode;

/// Maximum number of fields that a message names.
const NAMED_MAX: usize = 8;

/// How callers of the stable version must change their requests before `version` can serve them.
#[derive(Debug)]
pub(crate) struct CallerChanges<'a> {
    version: &'a Version,
    /// New required inputs that callers must send.
    pub(crate) sent: Vec<String>,
    /// Inputs of the stable version that this one spells differently, and those that a service's contract provides.
    /// Callers need not change for them.
    respelled: Vec<String>,
    /// New required inputs that the server looks up in a feature store.
    looked_up: Vec<String>,
    /// Names of the request fields that lookups use as keys, such as `user_id`. Callers must send these too.
    keys: Vec<String>,
    /// The stable version, if it is remote.
    service: Option<&'a Version>,
}

impl<'a> CallerChanges<'a> {
    pub(crate) fn between(schema: &RequestSchema, stable: &'a Version, version: &'a Version) -> Self {
        let is_looked_up = |name: &String| schema.field(name).is_some_and(|field| field.looked_up.is_some());
        let (looked_up, sent): (Vec<_>, Vec<_>) =
            newly_required(&stable.signature, &version.signature).into_iter().partition(is_looked_up);

        // The version's adapter converts requests that follow its contract. It helps the current callers only if the
        // stable version's contract has the same inputs.
        let contract_inputs =
            |version: &Version| schema.contract(version.ordinal).map(|contract| &contract.signature.inputs);
        let has_same_contract = contract_inputs(version) == contract_inputs(stable);
        let adapter = if has_same_contract { schema.adapter(version.ordinal) } else { None };

        // An adapter's *binding* maps an input of the service to an input of the model.
        let is_stable_bound = match schema.adapter(stable.ordinal) {
            Some(adapter) => adapter.binding.is_some(),
            None => schema.is_remote(stable),
        };
        let is_respelled = |name: &String| {
            let old_name = earlier_spelling(&stable.signature, &version.signature, name);
            if old_name.is_some_and(|old| !is_looked_up(&old)) {
                return true;
            }
            let Some(adapter) = adapter else { return false };
            if adapter.binding.is_some() { is_stable_bound } else { adapter.provides(name) }
        };
        let (respelled, sent): (Vec<_>, Vec<_>) = sent.into_iter().partition(is_respelled);

        // Lookup keys matter only if the version has new looked-up inputs.
        let keys = schema.fields.iter().filter(|field| {
            let is_needed_upstream = field.is_for_upstream && field.presence > Presence::Optional;
            (field.is_lookup_key || is_needed_upstream) && !looked_up.is_empty()
        });
        let keys = keys.map(|field| field.name.clone()).filter(|key| !sent.contains(key)).collect();
        Self {
            version,
            sent,
            respelled,
            looked_up,
            keys,
            service: schema.is_remote(stable).then_some(stable),
        }
    }

    /// If the stable version is a service, returns the advice to adapt the model instead of the callers. `option` is
    /// the name of the setting in which the user lists new inputs.
    pub(crate) fn advice_for_service(&self, option: &str) -> Option<String> {
        let inputs = |version: &Version| {
            listed(&Vec::from_iter(
                version.signature.inputs.iter().map(|input| format!("'{}' {:?}", input.name, input.shape)),
            ))
        };
        Some(format!(
            "the service takes {}, and the model takes {}; give the model the service's inputs, with `columns` or a model.py around it, or name inputs that are really new in `{option}`",
            inputs(self.service?),
            inputs(self.version)
        ))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sent.is_empty() && self.keys.is_empty()
    }

    /// Whether callers must send inputs that the stable version does not need.
    pub(super) fn adds_inputs(&self) -> bool {
        !self.sent.is_empty()
    }

    /// Describes the recent requests that the version could not serve; `None` if there were none.
    pub(super) fn obstacle(&self, recent: &ClusterFieldCounts) -> Option<String> {
        self.obstacle_above(0, recent)
    }

    /// Like [`Self::obstacle`], but tolerates up to `percent` percent of such requests.
    pub(super) fn obstacle_above(&self, percent: u64, recent: &ClusterFieldCounts) -> Option<String> {
        let label = &self.version.label;
        let all = recent.drawn.requests;
        let tolerated = all * percent / 100;
        let lacking = self.sent.iter().chain(&self.keys).map(|name| (name, recent.routed_without(name)));
        let lacking: Vec<String> = lacking
            .filter(|(_, count)| *count > tolerated)
            .map(|(name, count)| format!("{count} of {all} requests lacked '{name}'"))
            .collect();
        (!lacking.is_empty()).then(|| {
            format!(
                "version '{label}' needs fields that callers do not send: in {WINDOW_TEXT}, {}",
                listed(&lacking)
            )
        })
    }
}

/// Refuses to start a rollout, or to add an arm, unless the rollout names the new inputs and the recent requests
/// have them.
pub(crate) async fn check_rollout(
    running: &RunningNode,
    state: &State,
    command: &Command,
    timeout: Duration,
) -> Result<()> {
    let Some(plan) = Plan::from_command(state, command) else {
        return Ok(());
    };

    let name = plan.name;
    if plan.splits_traffic {
        require_one_column_order(&[&[plan.stable], &plan.versions[..]].concat())?;
    }
    let schema = RequestSchema::from_state(state, plan.model, None);
    let changes = plan.versions.iter().map(|version| CallerChanges::between(&schema, plan.stable, version));
    let changes: Vec<CallerChanges<'_>> = changes.collect();
    plan.check_names(&changes).map_err(|problem| {
        OperationError::InvalidArgument(format!("rollout '{name}': spec.newInputs: {problem}"))
    })?;
    if changes.iter().all(CallerChanges::is_empty) {
        return Ok(());
    }

    let recent = recent_fields::gather(running, plan.model.name.as_str(), timeout).await?;
    match changes.iter().find_map(|changes| changes.obstacle(&recent)) {
        None => Ok(()),
        Some(obstacle) => Err(OperationError::FailedPrecondition(format!(
            "rollout '{name}': {obstacle}; update the callers, and try again a minute after the last such request. Version '{}' already accepts the updated requests",
            plan.stable.label
        ))),
    }
}

/// The versions to which a command of a rollout would begin to send requests or mirrored requests.
struct Plan<'a> {
    name: &'a RolloutName,
    model: &'a Model,
    stable: &'a Version,
    versions: Vec<&'a Version>,
    new_inputs: &'a [String],
    is_start: bool,
    splits_traffic: bool,
}

impl<'a> Plan<'a> {
    /// `None` if the command begins nothing, as when a manifest is applied again.
    fn from_command(state: &'a State, command: &'a Command) -> Option<Self> {
        match command {
            Command::Rollout(RolloutCommand::Start { name, spec, again }) => {
                let known = state.rollouts.get(name.as_str());
                let starts = known.is_none_or(|known| *again && known.is_over());
                if starts { Self::from_start(state, name, spec) } else { None }
            }
            Command::Rollout(RolloutCommand::SetArms { name, arms }) => {
                let known = state.rollouts.get(name.as_str())?;
                let model = &**state.models.get(known.spec.model.as_str())?;
                let versions = arms.iter().filter_map(|arm| model.version(&arm.version)).map(|it| &**it);
                let versions = versions.filter(|version| known.arm(version.ordinal).is_none()).collect();
                let stable = &**model.versions.get(&known.stable())?;
                Some(Self {
                    name,
                    model,
                    stable,
                    versions,
                    new_inputs: &known.spec.new_inputs,
                    is_start: false,
                    splits_traffic: true,
                })
            }
            _ => None,
        }
    }

    fn from_start(
        state: &'a State,
        name: &'a RolloutName,
        spec: &'a RolloutSpec<VersionRef>,
    ) -> Option<Self> {
        let model = &**state.models.get(spec.model.as_str())?;
        let named = spec.candidate().into_iter().chain(spec.arms().iter().map(|arm| &arm.version));
        let versions = named.filter_map(|named| model.version(named)).map(|version| &**version).collect();
        let stable = &**model.version(&spec.from)?;
        let splits_traffic = !matches!(spec.strategy, Strategy::BlueGreen { .. } | Strategy::Shadow { .. });
        Some(Self {
            name,
            model,
            stable,
            versions,
            new_inputs: &spec.new_inputs,
            is_start: true,
            splits_traffic,
        })
    }

    /// Checks that `newInputs` lists every input that callers must add and, when a rollout starts, only new inputs.
    fn check_names(&self, changes: &[CallerChanges<'_>]) -> Result<(), String> {
        let stable = &self.stable.label;
        for change in changes {
            let CallerChanges { version, sent, .. } = change;
            let unnamed = sent.iter().filter(|name| !self.new_inputs.contains(name));
            let unnamed: Vec<String> = unnamed.map(|name| format!("'{name}'")).collect();
            if !unnamed.is_empty() {
                let advice = if self.is_start {
                    change.advice_for_service("newInputs").unwrap_or_else(|| {
                        format!("have the callers send them, and add `newInputs: [{}]`", listed(sent))
                    })
                } else {
                    "such a version needs a new rollout that names them".to_owned()
                };
                return Err(format!(
                    "version '{}' needs inputs that '{stable}' does not, and the rollout does not name {}; {advice}",
                    version.label,
                    listed(&unnamed)
                ));
            }
        }

        if !self.is_start {
            return Ok(());
        }

        let is_new = |name: &String| {
            changes.iter().any(|one| {
                [&one.sent, &one.respelled, &one.looked_up].iter().any(|names| names.contains(name))
            })
        };
        match self.new_inputs.iter().find(|name| !is_new(name)) {
            None => Ok(()),
            Some(name) => Err(format!(
                "'{name}' is not an input that a version of the rollout requires and '{stable}' does not; remove it"
            )),
        }
    }
}

/// A request field is accepted while some version takes it, even if the live version ignores it. Refuses to delete the
/// last such version while callers still send the field, because their requests would start to fail.
pub(crate) async fn check_deletion(running: &RunningNode, caller: &Caller, command: &Command) -> Result<()> {
    let Command::Model(ModelCommand::DeleteVersion { model, version }) = command else { return Ok(()) };

    caller.models.check(model.as_str())?;
    let state = running.consensus.applied().state;
    let model = state.models.get(model.as_str());
    let Some((model, version)) = model.and_then(|model| Some((model, model.version(version)?))) else {
        return Ok(());
    };
    let (lost, required) = lost_and_required_fields(&state, model, version.ordinal);
    if lost.is_empty() {
        return Ok(());
    }

    let recent = recent_fields::gather(running, model.name.as_str(), caller.timeout).await?;

    // If recent requests lack an input that the route requires, they predate a switch of versions and are ignored.
    if required.iter().any(|name| recent.routed_without(name) > 0) {
        return Ok(());
    }

    match lost.iter().find(|name| recent.routed_with(name) > 0) {
        None => Ok(()),
        Some(name) => Err(OperationError::FailedPrecondition(format!(
            "version '{}' is the last one that takes '{name}', which {} requests in {WINDOW_TEXT} sent; without it they would be refused. Remove the field from the callers first, or add it to `passThrough` of the model",
            version.label,
            recent.routed_with(name)
        ))),
    }
}

pub(super) fn listed(items: &[String]) -> String {
    join_first(items, NAMED_MAX, ", ")
}
