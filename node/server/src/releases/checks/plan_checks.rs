//! Checks a rollout's spec (its *plan*) before it is proposed, and names the path of the invalid field. Finds versions
//! that do not exist, and plans that cannot succeed. The state machine makes the final decision.

use starling_connectors::remotes::Remote;
use starling_domain::rollouts::RolloutSpec;
use starling_domain::rollouts::spec::{GateTest, Strategy};
use starling_domain::{Rejection, RolloutName, State, Version, VersionRef};
use starling_monitoring::quality::Quality;
use starling_monitoring::quality::gate_checks::check_side_effects;

use super::signature_compatibility::{
    require_one_embedding, require_outputs, require_successor, split_versions,
};
use super::soundness::validate_plan;
use crate::error::{OperationError, Result};
use crate::node::Node;
use crate::stored_versions;

pub(crate) fn check(state: &State, name: &RolloutName, spec: &RolloutSpec<VersionRef>) -> Result<()> {
    let at = |path: &str, error: OperationError| error.at(&format!("rollout '{name}': {path}"));
    let unknown =
        |path: &str, rejection: Rejection| at(path, OperationError::NotFound(rejection.to_string()));
    let Some(model) = state.models.get(spec.model.as_str()) else {
        return Err(unknown("spec.model", Rejection::UnknownModel(spec.model.clone())));
    };

    let stable = model.version(&spec.from);
    for (path, version) in versions(spec) {
        let Some(known) = model.version(version) else {
            let model = spec.model.clone();
            let version = version.to_string();
            return Err(unknown(&path, Rejection::UnknownVersion { model, version }));
        };
        if let Some(stable) = stable {
            require_successor(stable, known, state.cluster.feature_level)
                .map_err(|error| at(&path, error))?;
        }
    }

    let is_stable = |version: &Version| stable.is_some_and(|stable| stable.ordinal == version.ordinal);
    require_one_embedding(model, &split_versions(model, spec), is_stable)
        .map_err(|error| at("spec.strategy", error))?;

    let validation = match &spec.strategy {
        Strategy::BlueGreen { validate, .. } => validate.as_ref().map(|found| ("blueGreen.validate", found)),
        Strategy::Shadow { validation, .. } => Some(("shadow", validation)),
        _ => None,
    };
    if let (Some((path, validation)), Some(stable)) = (validation, stable) {
        let path = format!("spec.strategy.{path}.comparison.outputs");
        let candidate = spec.candidate().and_then(|named| model.version(named)).map(|version| &**version);
        require_outputs(stable, candidate, &validation.comparison).map_err(|error| at(&path, error))?;
    }

    if spec.gates().any(|gate| matches!(gate.test, GateTest::Quality { .. })) {
        let measurable = Quality::measurable_settings(state, spec.model.as_str());
        measurable.map_err(|error| {
            at("the gate `quality`", OperationError::FailedPrecondition(error.to_string()))
        })?;
    }

    let unsound = |problem| OperationError::InvalidArgument(format!("rollout '{name}': {problem}"));
    validate_plan(spec).map_err(unsound)?;

    match unused_gate(spec) {
        None => Ok(()),
        Some(index) => {
            let reason = "mirrored requests have a lower priority, so their latencies are not representative, and \
             strategy shadow has no others; leave it out, or use blueGreen with `validate`";
            Err(at(&format!("spec.gates[{index}]"), OperationError::invalid(reason)))
        }
    }
}

/// Checks that the quality gates of a new rollout can reach a verdict. Skipped when a manifest is applied again.
pub(crate) fn check_new(state: &State, name: &RolloutName, spec: &RolloutSpec<VersionRef>) -> Result<()> {
    let model = spec.model.as_str();
    let (Some(model), Some(quality)) = (state.models.get(model), Quality::from_model(state, model)) else {
        return Ok(());
    };
    let Ok(spec) = spec.resolved(|version| model.version(version).map(|known| known.ordinal).ok_or(()))
    else {
        return Ok(());
    };
    quality.check_gates(state, model, &spec).map_err(|reason| never_decides(name, reason))
}

/// Refuses a new plan whose quality gate cannot decide because a version calls a remote service with side effects.
/// Fetches the files of the versions, because only those name the service.
pub(crate) async fn check_services(
    node: &Node,
    state: &State,
    name: &RolloutName,
    spec: &RolloutSpec<VersionRef>,
) -> Result<()> {
    let model = state
        .models
        .get(spec.model.as_str())
        .filter(|it| Remote::any_has_side_effects(state, it.name.as_str()));
    let Some(model) = model else { return Ok(()) };
    let Ok(spec) = spec.resolved(|version| model.version(version).map(|known| known.ordinal).ok_or(()))
    else {
        return Ok(());
    };
    let mut with_effects = Vec::new();
    for version in [Some(&spec.from), spec.candidate()].into_iter().filter_map(|it| model.versions.get(it?)) {
        let files = stored_versions::local_model(node, version).await?;
        if stored_versions::has_side_effects(node, model.name.as_str(), &files) {
            with_effects.push(&**version);
        }
    }
    check_side_effects(&spec, &with_effects).map_err(|reason| never_decides(name, reason))
}

fn never_decides(name: &RolloutName, reason: impl std::fmt::Display) -> OperationError {
    OperationError::FailedPrecondition(format!(
        "rollout '{name}': the gate `quality` could never decide: {reason}"
    ))
}

/// All versions that a plan names, each with the path of its field.
fn versions(spec: &RolloutSpec<VersionRef>) -> Vec<(String, &VersionRef)> {
    let strategy = spec.strategy_name();
    let mut versions = vec![("spec.from".to_owned(), &spec.from)];
    versions.extend(spec.candidate().map(|candidate| ("spec.to".to_owned(), candidate)));
    let arms = spec.arms().iter().enumerate();
    versions.extend(
        arms.map(|(index, arm)| (format!("spec.strategy.{strategy}.arms[{index}].version"), &arm.version)),
    );
    versions
}

/// The index of a latency gate in a shadow rollout, which cannot evaluate it.
fn unused_gate(spec: &RolloutSpec<VersionRef>) -> Option<usize> {
    let is_shadow = matches!(spec.strategy, Strategy::Shadow { .. });
    let is_latency_gate = |test: &GateTest| matches!(test, GateTest::LatencyRatio { .. });
    spec.gates.iter().position(|gate| is_shadow && is_latency_gate(&gate.test))
}
