//! Runs a rollout's start checks on a copy of the state, for a version that `starling release` has inspected
//! but not pushed.

use starling_api::signature_diff::differences;
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::models::VersionSettings;
use starling_domain::rollouts::conflict_at;
use starling_domain::{
    Command, Model, ModelCommand, ModelName, Phase, RolloutCommand, Signature, State, Version, VersionLabel,
    VersionRef,
};
use starling_engine::outputs::output_classes;
use starling_proto::admin::DryRunRolloutRequest;
use starling_serving::request_schema::{RequestSchema, inherited_contract};
use tonic::Status;

use super::{check_new_versions, commands, invalid, lists};
use crate::caller::{Caller, check_name_is_free};
use crate::node::Node;
use crate::releases::checks::new_inputs::{self, CallerChanges};
use crate::releases::checks::signature_compatibility::advice_on_outputs;
use crate::servers::admin::versions::audited;
use crate::servers::errors::propose_status;

/// Returns the warnings that starting the rollout would give, or the error with which it would be refused.
pub(super) async fn check(
    node: &Node,
    caller: &Caller,
    request: &DryRunRolloutRequest,
) -> Result<String, Status> {
    let running = node.running()?;
    let wire_spec = request.spec.clone().unwrap_or_default();
    caller.models.check(&wire_spec.model)?;

    let mut state = State::clone(&lists::state(running, false, caller.timeout).await?.state);
    let label: VersionLabel =
        starling_api::rollout_text::candidate_of(&wire_spec).unwrap_or_default().parse().map_err(invalid)?;
    let signature = serde_json::from_str(&request.signature).map_err(invalid)?;
    let model = wire_spec.model.parse().map_err(invalid)?;
    if let Err(status) = make_ready(&mut state, &model, &label, signature, request) {
        return Err(audited::advise_at_limit(running, &wire_spec.model, status).await);
    }

    if let Some(model) = state.models.get(&wire_spec.model)
        && let Some(live) = model.version(&wire_spec.from.parse().map_err(invalid)?)
        && let Some(new) = model.version(&VersionRef::Label(label))
    {
        check_callers(&state, model, live, new, &wire_spec.new_inputs)?;
    }

    check_name_is_free(&state, &request.name, &caller.models)?;
    let (name, spec) = commands::resolve_plan(&state, &request.name, Some(&wire_spec), request.again)?;
    if commands::known_run(&state, &name, request.again).is_none() {
        commands::check_addresses(node, caller, &state, &name, &spec).await?;
    }
    let start = Command::Rollout(RolloutCommand::Start { name, spec: Box::new(spec), again: request.again });
    let checked = new_inputs::check_rollout(running, &state, &start, caller.timeout).await;
    checked.map_err(Status::from).map_err(|status| {
        Status::new(status.code(), status.message().replace("spec.newInputs", "--new-inputs"))
    })?;
    let notice = check_new_versions(String::new(), running, &state, &start)?;
    state.after(&start).map_err(|rejection| propose_status(&rejection.into()))?;
    Ok(notice)
}

/// Makes the version ready in the copy of the state. It is registered first, unless it was pushed before.
fn make_ready(
    state: &mut State,
    model: &ModelName,
    label: &VersionLabel,
    signature: Signature,
    request: &DryRunRolloutRequest,
) -> Result<(), Status> {
    let version = VersionRef::Label(label.clone());
    let find = |state: &State| state.models.get(model.as_str())?.version(&version).cloned();

    let apply = |state: &mut State, command| {
        state
            .after(&Command::Model(command))
            .map(|after| *state = after)
            .map_err(|rejection| propose_status(&rejection.into()))
    };

    match find(state).map(|known| known.phase.clone()) {
        Some(Phase::Failed(_)) => {
            apply(state, ModelCommand::DeleteVersion { model: model.clone(), version: version.clone() })?
        }
        Some(Phase::Retired) => {
            apply(state, ModelCommand::Recall { model: model.clone(), version: version.clone() })?
        }
        _ => {}
    }

    if find(state).is_none_or(|known| known.signature != signature) {
        let model = model.clone();
        let label = Some(label.clone());
        let settings = VersionSettings::default();
        let contract = inherited_contract(state, model.as_str(), &signature);

        // Placeholders do, because this copy of the state is discarded. The last release sends no digest.
        let digest = format!("{:0>64}", request.sha256).parse().map_err(invalid)?;
        apply(
            state,
            ModelCommand::RegisterVersion {
                model,
                label,
                digest,
                size_bytes: 1,
                signature,
                settings,
                packages: None,
                contract,
                json_outputs: request.json_outputs.clone().into(),
                column_order: request.column_order.clone().into(),
                input_forms: Box::default(),
                provenance: None,
                is_detector: false,
            },
        )?;
    }

    let Some(ordinal) = find(state).map(|known| known.ordinal) else { return Ok(()) };

    let classes = output_classes::from_wire(&request.classes);
    apply(state, ModelCommand::SetClasses { model: model.clone(), ordinal, classes })?;
    apply(state, ModelCommand::MarkReady { model: model.clone(), ordinal })
}

/// Checks that the new version can serve the callers of the live one.
/// Starting a rollout makes the same checks, but its messages refer to manifest fields instead of flags.
fn check_callers(
    state: &State,
    model: &Model,
    live: &Version,
    new: &Version,
    declared_new_inputs: &[String],
) -> Result<(), Status> {
    if conflict_at(FEATURE_LEVEL_MIN, live, new).is_some() {
        return Err(Status::invalid_argument(format!(
            "the model cannot serve the requests of '{}': {}; save it with the same inputs and outputs, \
             or release it under another name{}",
            live.label,
            differences(&live.signature, &new.signature),
            advice_on_outputs(live, new)
        )));
    }
    let changes = CallerChanges::between(&RequestSchema::from_state(state, model, None), live, new);
    if changes.sent.iter().any(|name| !declared_new_inputs.contains(name)) {
        let advice = changes.advice_for_service("--new-inputs").unwrap_or_else(|| {
            format!("have the callers send them, and add `--new-inputs {}`", changes.sent.join(","))
        });
        return Err(Status::invalid_argument(format!(
            "the model needs inputs that '{}' does not; {advice}",
            live.label
        )));
    }
    Ok(())
}
