//! Builds the rollout commands that depend on the current state, by resolving versions and the names of experiment
//! arms.

use std::sync::Arc;

use starling_api::rollout_wire::{
    HIDDEN_URL, arms_from_wire, gate_to_wire, spec_from_wire, with_stored_gates,
};
use starling_connectors::contacts::Contact;
use starling_connectors::contacts::outbox::CONTACT;
use starling_control::teams::Team;
use starling_domain::rollouts::spec::Arm;
use starling_domain::rollouts::{RolloutCommand, RolloutSpec};
use starling_domain::{
    Command, ModelName, PartsPerMillion, Rejection, Rollout, RolloutName, State, VersionRef,
};
use starling_proto::admin::{RolloutSpec as SpecWire, SetRolloutArmsRequest, StartRolloutRequest};
use starling_resources::tokens::Role;
use tonic::Status;

use super::super::{invalid, lists, team_permissions};
use crate::caller::{Caller, check_name_is_free, find_rollout};
use crate::node::Node;
use crate::proposals::AdminWrite;
use crate::releases::checks::{new_inputs, plan_checks};
use crate::servers::errors::propose_status;

pub(super) async fn start(
    node: &Arc<Node>,
    caller: &Caller,
    request: StartRolloutRequest,
) -> Result<AdminWrite, Status> {
    let StartRolloutRequest { name, spec, again, request_id } = request;
    if let Some(spec) = &spec {
        caller.models.check(&spec.model)?;
    }
    let applied = lists::state(node.running()?, false, caller.timeout).await?;
    check_name_is_free(&applied.state, &name, &caller.models)?;
    let (name, spec) = resolve_plan(&applied.state, &name, spec.as_ref(), again)?;
    if known_run(&applied.state, &name, again).is_none() {
        check_addresses(node, caller, &applied.state, &name, &spec).await?;
        plan_checks::check_services(node, &applied.state, &name, &spec).await?;
    }
    let command = Command::Rollout(RolloutCommand::Start { name, spec: Box::new(spec), again });
    new_inputs::check_rollout(node.running()?, &applied.state, &command, caller.timeout).await?;
    AdminWrite::new(&request_id, command)
}

/// With `declared_addresses_only`, only an admin can make the nodes call a new address. The members of a team never
/// can, and also need a name that their team owns. No caller may use a team's name for a model outside that team.
pub(super) async fn check_addresses(
    node: &Node,
    caller: &Caller,
    state: &State,
    name: &RolloutName,
    spec: &RolloutSpec<VersionRef>,
) -> Result<(), Status> {
    if let Some(teams) = caller.models.teams() {
        let checked =
            team_permissions::check_rollout(teams, name.as_str(), spec.model.as_str(), &spec.webhooks);
        return checked.map_err(|error| Status::permission_denied(format!("rollout '{name}': {error}")));
    }
    Team::check_model_of(name.as_str(), spec.model.as_str(), state)
        .map_err(|error| Status::invalid_argument(format!("rollout '{name}': {error}")))?;
    if !node.settings.declared_addresses_only || caller.role >= Role::Admin {
        return Ok(());
    }
    let state = state.clone();
    let receivers = spec.webhooks.clone();
    let undeclared =
        move || receivers.iter().position(|to| !to.starts_with(CONTACT) && !Contact::any_has_url(&state, to));
    let first_undeclared = node.control.spawn_blocking(undeclared).await;
    match first_undeclared.map_err(|error| Status::internal(error.to_string()))? {
        None => Ok(()),
        Some(index) => Err(Status::permission_denied(format!(
            "rollout '{name}': spec.notify[{index}]: no contact has this webhook, and the node has `declared_addresses_only`; name one from `starling get contacts`, or ask an admin to declare it"
        ))),
    }
}

/// Returns the plan with every version resolved.
/// With `again`, a finished rollout of the same name starts a new run.
pub(super) fn resolve_plan(
    state: &State,
    name: &str,
    spec: Option<&SpecWire>,
    again: bool,
) -> Result<(RolloutName, RolloutSpec<VersionRef>), Status> {
    let name: RolloutName = name.parse().map_err(invalid)?;
    let mut spec = spec.cloned().ok_or_else(|| Status::invalid_argument("a rollout needs a plan"))?;
    restore_urls(&mut spec.webhooks, state, &name)?;
    if let Some(known) = known_run(state, &name, again) {
        spec = with_stored_gates(spec, &Vec::from_iter(known.spec.gates.iter().map(gate_to_wire)));
    }
    let spec = spec_from_wire(&spec).map_err(Status::invalid_argument)?;
    let (name, spec) = with_versions(state, name, &spec, again)?;
    // The plan of an existing run is not checked again, because its versions may have been deleted. The Raft state
    // machine compares it with the stored plan instead.
    if known_run(state, &name, again).is_none() {
        plan_checks::check(state, &name, &spec)?;
        plan_checks::check_new(state, &name, &spec)?;
    }
    Ok((name, spec))
}

/// A plan that was read from a rollout, in order to start it again, has its URLs hidden.
fn restore_urls(receivers: &mut [String], state: &State, name: &RolloutName) -> Result<(), Status> {
    let stored = state.rollouts.get(name.as_str()).map_or(&[][..], |rollout| &rollout.spec.webhooks);
    for (index, to) in receivers.iter_mut().enumerate().filter(|(_, to)| *to == HIDDEN_URL) {
        let unknown = || {
            Status::invalid_argument(format!(
                "rollout '{name}': spec.notify[{index}] needs the webhook's URL"
            ))
        };
        to.clone_from(stored.get(index).ok_or_else(unknown)?);
    }
    Ok(())
}

/// Returns the existing rollout that the request refers to, or `None` if the request starts a new run.
pub(super) fn known_run<'a>(state: &'a State, name: &RolloutName, again: bool) -> Option<&'a Arc<Rollout>> {
    state.rollouts.get(name.as_str()).filter(|known| !(again && known.is_over()))
}

/// Fills in missing versions. For a new rollout this is the version with all traffic. A known rollout keeps
/// the version it started with, so that its plan is still the same after the route has moved.
fn with_versions(
    state: &State,
    name: RolloutName,
    spec: &RolloutSpec<Option<VersionRef>>,
    again: bool,
) -> Result<(RolloutName, RolloutSpec<VersionRef>), Status> {
    let stable = match known_run(state, &name, again) {
        Some(known) => Some(known.stable()),
        None => state.routes.get(spec.model.as_str()).and_then(|route| match route.weights.as_slice() {
            [(only, PartsPerMillion::ALL)] => Some(*only),
            _ => None,
        }),
    };
    let resolved = spec.resolved(|version| match (version, stable) {
        (Some(version), _) => Ok(version.clone()),
        (None, Some(stable)) => Ok(VersionRef::Ordinal(stable)),
        (None, None) => Err(no_stable_version(state, &name, &spec.model)),
    })?;
    Ok((name, resolved))
}

/// Error for a plan without a stable version: another rollout controls the weights, or no version has all
/// traffic.
fn no_stable_version(state: &State, name: &RolloutName, model: &ModelName) -> Status {
    if let Some(owner) = state.rollouts.owner_of(model) {
        let model = model.clone();
        let rollout = owner.name.clone();
        return propose_status(&Rejection::RouteOwned { model, rollout }.into());
    }
    Status::invalid_argument(format!(
        "rollout '{name}': spec.from: no version has all traffic of model '{model}', so it must be \
         named; `starling get routes` lists the weights"
    ))
}

pub(super) async fn set_arms(
    node: &Arc<Node>,
    caller: &Caller,
    request: SetRolloutArmsRequest,
) -> Result<AdminWrite, Status> {
    let applied = lists::state(node.running()?, false, caller.timeout).await?;
    let rollout = find_rollout(&applied.state, &request.name, &caller.models)?;
    let model = applied.state.models.get(rollout.spec.model.as_str());
    let read = arms_from_wire("arms", &request.arms).map_err(Status::invalid_argument)?;
    let mut arms = Vec::with_capacity(read.len());
    for (arm, sent) in read.into_iter().zip(&request.arms) {
        let version =
            arm.version.ok_or_else(|| Status::invalid_argument("arms: each arm needs a version"))?;
        let ordinal = model.and_then(|model| model.version(&version)).map(|version| version.ordinal);
        // An arm that is sent without a name keeps the name that its version already has in the rollout.
        let known =
            if sent.name.is_empty() { ordinal.and_then(|ordinal| rollout.arm(ordinal)) } else { None };
        arms.push(Arm { name: known.cloned().unwrap_or(arm.name), version, weight: arm.weight });
    }
    let command = Command::Rollout(RolloutCommand::SetArms { name: rollout.name.clone(), arms });
    new_inputs::check_rollout(node.running()?, &applied.state, &command, caller.timeout).await?;
    AdminWrite::new(&request.request_id, command)
}
