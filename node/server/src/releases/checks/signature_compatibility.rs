//! Checks whether versions of a model accept the same requests. This is required wherever weights or shadows
//! choose the version, since the caller cannot. The *live* version has the largest weight. Which differences count as
//! conflicts depends on the *feature level*, the version of the cluster's protocol.

use std::time::Duration;

use starling_api::embedding_mix;
use starling_api::signature_diff::differences;
use starling_api::standing;
use starling_domain::VersionRef;
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::models::TrafficLoss;
use starling_domain::rollouts::RolloutSpec;
use starling_domain::rollouts::{conflict_at, first_conflict, first_difference, with_open_classes};
use starling_domain::routes::shadows::{Agreement, Comparison, Shadow};
use starling_domain::{
    Command, FeatureLevel, Model, ModelName, RolloutCommand, Route, RouteCommand, State, Version,
};
use starling_serving::request_schema::RequestSchema;

use super::consumers;
use super::cutover::{self, Preview};
use super::new_inputs::{CallerChanges, listed};
use super::recent_fields::{self, WINDOW_TEXT};
use crate::error::{OperationError, Result};
use crate::node::RunningNode;

const INCOMPATIBILITY_ADVICE: &str =
    "give all requests to one of them, or set the weights with --force if callers are prepared for both";

/// Refuses a change of a route if a version would get requests that it does not accept, by weight or as a
/// shadow. Rules may name any version, and `force` permits any weights. Returns a notice about changes that
/// callers will see; empty if there are none.
pub(crate) async fn check(
    running: &RunningNode,
    command: &Command,
    force: bool,
    timeout: Duration,
    preview: Preview,
) -> Result<String> {
    let Command::Route(command) = command else { return Ok(String::new()) };

    let state = running.consensus.applied().state;
    // A cluster below the minimum refuses the change later, and gives the right reason.
    let level = state.cluster.feature_level.max(FEATURE_LEVEL_MIN);
    match command {
        RouteCommand::Set { model, weights, .. } => {
            let Some(known) = state.models.get(model.as_str()) else { return Ok(String::new()) };

            let weights = weights.iter().map(|(version, weight)| (version, weight.get()));
            let weighted_versions = weighted(known, weights);
            let route = state.routes.get(model.as_str());
            let live = route.and_then(|route| live(known, route));
            if !force && weighted_versions.len() > 1 {
                require_compatible(&weighted_versions, level)?;
                require_one_column_order(&weighted_versions)?;
                let has_traffic = |it: &Version| route.is_some_and(|route| route.weight_of(it.ordinal) > 0);
                require_one_embedding(known, &weighted_versions, has_traffic).map_err(|error| {
                    OperationError::FailedPrecondition(format!("{error}; --force splits the traffic anyway"))
                })?;
                // The check above compares only the inputs that the versions share. Callers must send the others too.
                if let Some((route, live)) = route.zip(live) {
                    require_ready_callers(running, &state, known, route, live, &weighted_versions, timeout)
                        .await?;
                }
            }

            let mut change = String::new();
            if let Some(live) = live {
                change = notice(live, &weighted_versions);
                for version in &weighted_versions {
                    change = joined(change, cutover::warning(running, &state, known, live, version, preview));
                }
            }

            let mut consumer_notice = None;
            if let Some(live) = live {
                let has_weight = |version: &Version| {
                    route
                        .iter()
                        .flat_map(|it| &it.weights)
                        .any(|(it, weight)| *it == version.ordinal && weight.get() > 0)
                };
                // No rollback is blocked, and neither is a change of the weights of versions that already serve.
                let is_new = |it: &&Version| it.ordinal > live.ordinal && !has_weight(it);
                let new = Vec::from_iter(weighted_versions.iter().copied().filter(is_new));
                let errors = consumers::find(running, &state, known, live, &new).errors;
                if !force && !errors.is_empty() {
                    return Err(OperationError::FailedPrecondition(format!(
                        "{}; --force sets the route anyway",
                        errors.join("; ")
                    )));
                }
                consumer_notice =
                    consumers::find(running, &state, known, live, &weighted_versions).into_notice();
            }
            Ok(joined(joined(change, consumer_notice), embedding_mix::warning(weighted_versions)))
        }
        RouteCommand::Configure { model, shadows: Some(shadows), .. } => {
            check_shadows(running, &state, model, shadows, level, timeout, preview).await
        }
        _ => Ok(String::new()),
    }
}

/// Refuses a shadow that does not accept the requests of the live version, or cannot be compared with it.
async fn check_shadows(
    running: &RunningNode,
    state: &State,
    model: &ModelName,
    shadows: &[Shadow<VersionRef>],
    level: FeatureLevel,
    timeout: Duration,
    preview: Preview,
) -> Result<String> {
    let known = state.models.get(model.as_str()).zip(state.routes.get(model.as_str()));
    let Some((model, route)) = known else { return Ok(String::new()) };
    let Some(live) = live(model, route) else { return Ok(String::new()) };

    let schema = RequestSchema::from_state(state, model, None);
    let mut changes = Vec::new();
    let mut notice = String::new();
    for (index, shadow) in shadows.iter().enumerate() {
        let Some(version) = model.version(&shadow.version) else { continue };
        let path = format!("shadows[{index}]");
        require_substitutable(live, version, level).map_err(|error| error.at(&format!("{path}.version")))?;
        require_outputs(live, Some(&**version), &shadow.comparison)
            .map_err(|error| error.at(&format!("{path}.comparison.outputs")))?;
        changes.push(CallerChanges::between(&schema, live, version));
        notice = joined(notice, cutover::warning(running, state, model, live, version, preview));
    }

    if changes.iter().all(CallerChanges::is_empty) {
        return Ok(notice);
    }

    // A shadow harms no caller, so the counts serve only a warning.
    let recent = recent_fields::gather(running, model.name.as_str(), timeout).await.unwrap_or_default();
    let obstacle = changes.iter().find_map(|changes| changes.obstacle(&recent));
    Ok(joined(
        notice,
        obstacle.map(|it| format!("{it}; as a shadow it can be compared only on the other requests")),
    ))
}

/// Refuses a split between versions with different inputs unless the recent requests suit all of them. Unlike a
/// rollout, a route does not declare new inputs, so they are also refused if there are no recent requests.
async fn require_ready_callers(
    running: &RunningNode,
    state: &State,
    model: &Model,
    route: &Route,
    live: &Version,
    versions: &[&Version],
    timeout: Duration,
) -> Result<()> {
    // The rules of the first feature level are the strictest. Versions that pass them can share traffic without any
    // change to callers.
    if require_compatible(versions, FeatureLevel::default()).is_ok() {
        return Ok(());
    }

    let schema = RequestSchema::from_state(state, model, None);
    let changes = versions.iter().map(|version| (*version, CallerChanges::between(&schema, live, version)));
    let changes: Vec<_> = changes.filter(|(_, changes)| !changes.is_empty()).collect();
    if changes.is_empty() {
        return Ok(());
    }

    let recent = recent_fields::gather(running, model.name.as_str(), timeout).await?;
    for (version, changes) in changes {
        let has_traffic =
            route.weights.iter().any(|(named, weight)| *named == version.ordinal && weight.get() > 0);
        let is_unproven = recent.drawn.requests == 0 && changes.adds_inputs() && !has_traffic;
        let unproven = || format!("no request in {WINDOW_TEXT} shows that callers send the new inputs");
        if let Some(reason) = changes.obstacle(&recent).or_else(|| is_unproven.then(unproven)) {
            return Err(OperationError::FailedPrecondition(format!(
                "version '{}' cannot serve the requests of '{}': {}; {reason}; {INCOMPATIBILITY_ADVICE}",
                version.label,
                live.label,
                differences(&live.signature, &version.signature)
            )));
        }
    }
    Ok(())
}

/// Adds a warning to the notice of a rollout that changes number types, or would split the
/// traffic between embedding models.
pub(crate) fn with_rollout_warning(
    notice: String,
    running: &RunningNode,
    state: &State,
    command: &Command,
    preview: Preview,
) -> String {
    let Command::Rollout(RolloutCommand::Start { spec, .. }) = command else { return notice };

    let signature = |version| Some(&state.models.get(spec.model.as_str())?.version(version)?.signature);
    let pair = signature(&spec.from).zip(spec.candidate().and_then(signature));
    let classes = [Some(&spec.from), spec.candidate()].map(|version| {
        version
            .and_then(|version| state.models.get(spec.model.as_str())?.version(version)?.classes.as_deref())
            .unwrap_or_default()
    });

    // The rollout's own check tolerates changed number types and class counts. Once class counts are ignored, a
    // conflict under the stricter `first_conflict` therefore means that a number type has changed.
    let with_other_types =
        pair.filter(|(old, new)| first_conflict(&with_open_classes(old, classes), new).is_some());
    let other_types = with_other_types.map(|(old, new)| {
        format!(
            "number types change: {}; inputs are converted, each version responds in its own types, and \
             the inference log has a field for each type",
            differences(old, new)
        )
    });

    let notice = joined(joined(notice, other_types), earlier_rollback_warning(state, spec));
    let notice = joined(notice, cutover_warnings(running, state, spec, preview));
    let Some(model) = state.models.get(spec.model.as_str()) else { return notice };
    joined(notice, embedding_mix::warning(split_versions(model, spec)))
}

/// The versions that share the traffic in some stage of the plan.
pub(crate) fn split_versions<'a>(model: &'a Model, spec: &RolloutSpec<VersionRef>) -> Vec<&'a Version> {
    let resolved = spec.resolved(|version| model.version(version).map(|known| known.ordinal).ok_or(()));
    let split = resolved.iter().flat_map(RolloutSpec::stages).find(|stage| stage.weights.len() > 1);
    let weights = split.into_iter().flat_map(|stage| stage.weights);
    weights.filter_map(|(ordinal, _)| Some(&**model.versions.get(&ordinal)?)).collect()
}

/// Refuses a split between different embedding models, unless both already have traffic.
pub(crate) fn require_one_embedding(
    model: &Model,
    versions: &[&Version],
    has_traffic: impl Fn(&Version) -> bool,
) -> Result<()> {
    let (serving, new): (Vec<&Version>, Vec<&Version>) = versions.iter().partition(|it| has_traffic(it));
    let is_new = |label: &str| new.iter().any(|it| it.label.as_str() == label);
    let mixes = embedding_mix::find(serving.iter().chain(&new).copied());
    let refused = mixes.iter().find(|mix| mix.is_certain && is_new(mix.labels[1]));
    refused.map_or(Ok(()), |mix| Err(OperationError::FailedPrecondition(mix.refusal(model.name.as_str()))))
}

fn cutover_warnings(
    running: &RunningNode,
    state: &State,
    spec: &RolloutSpec<VersionRef>,
    preview: Preview,
) -> Option<String> {
    let model = state.models.get(spec.model.as_str())?;
    let stable = model.version(&spec.from)?;
    let named = spec.candidate().into_iter().chain(spec.arms().iter().map(|arm| &arm.version));
    let warnings =
        Vec::from_iter(named.filter_map(|named| {
            cutover::warning(running, state, model, stable, model.version(named)?, preview)
        }));
    (!warnings.is_empty()).then(|| warnings.join("; "))
}

/// Warns of a candidate that was rolled back before. A version that was only replaced by a newer one does not
/// count.
fn earlier_rollback_warning(state: &State, spec: &RolloutSpec<VersionRef>) -> Option<String> {
    let model = state.models.get(spec.model.as_str())?;
    let candidate = model.version(spec.candidate()?)?;
    let stable = model.version(&spec.from)?;
    // `objection` is the version with the candidate's file that last lost its traffic. If a user took that traffic away
    // and the version is older than the stable one, that was an ordinary upgrade. `Refused` is an automatic rollback.
    let objection = model.objection(candidate)?;
    let loss = objection
        .traffic_loss()
        .filter(|loss| *loss == TrafficLoss::Refused || objection.ordinal > stable.ordinal)?;
    Some(standing::objection(candidate.label.as_str(), objection.label.as_str(), standing::loss_name(loss)))
}

pub(crate) fn joined(notice: String, warning: Option<String>) -> String {
    match warning {
        Some(warning) if notice.is_empty() => warning,
        Some(warning) => format!("{notice}; {warning}"),
        None => notice,
    }
}

/// Returns the version with the largest weight.
pub(crate) fn live<'a>(model: &'a Model, route: &Route) -> Option<&'a Version> {
    let (heaviest, _) = route.weights.iter().max_by_key(|(_, weight)| *weight)?;
    model.versions.get(heaviest).map(|version| &**version)
}

/// Versions with a weight above zero, the heaviest first.
fn weighted<'a>(model: &'a Model, weights: impl Iterator<Item = (&'a VersionRef, u32)>) -> Vec<&'a Version> {
    let weights = weights.filter(|(_, weight)| *weight > 0);
    let mut known: Vec<_> =
        weights.filter_map(|(named, weight)| Some((weight, &**model.version(named)?))).collect();
    known.sort_by_key(|(weight, version)| (std::cmp::Reverse(*weight), version.ordinal));
    known.into_iter().map(|(_, version)| version).collect()
}

/// Refuses weights between versions that do not accept the same requests. A single version with the whole
/// weight may differ from the previous one.
fn require_compatible(versions: &[&Version], level: FeatureLevel) -> Result<()> {
    let Some((heaviest, others)) = versions.split_first() else { return Ok(()) };
    let first_refusal = |one: &Version, others: &[&Version]| {
        others.iter().find_map(|other| require_substitutable(one, other, level).err())
    };
    // Two versions can each be compatible with the heaviest and still conflict with each other. That is harmless if
    // all versions accept the requests of one of them.
    let is_accepted_by_all =
        |one: &&Version| versions.iter().all(|other| conflict_at(level, one, other).is_none());
    let mut refusal = first_refusal(heaviest, others);
    if refusal.is_none() && !versions.iter().any(is_accepted_by_all) {
        // Checks each pair of the other versions.
        refusal = others.iter().enumerate().find_map(|(index, one)| first_refusal(one, &others[index + 1..]));
    }
    let Some(refusal) = refusal else { return Ok(()) };
    Err(OperationError::FailedPrecondition(format!("{refusal}; {INCOMPATIBILITY_ADVICE}")))
}

/// Refuses to split traffic between versions that would read a sent matrix in different orders.
pub(super) fn require_one_column_order(versions: &[&Version]) -> Result<()> {
    let mut pairs = versions.iter().flat_map(|one| versions.iter().map(move |other| (one, other)));
    let Some((one, other)) = pairs.find(|(one, other)| one.reads_matrix_unlike(other)) else { return Ok(()) };
    Err(OperationError::FailedPrecondition(format!(
        "version '{}' reads a matrix as {}, and '{}' as {}, so they cannot share traffic; release the new one \
         without --default-settings, so that it inherits the callers' order, or change the callers and switch at once: \
         by a template with `strategy: {{ blueGreen: {{}} }}`, or by `starling route set` if it is pushed",
        one.label,
        listed(one.sent_columns()),
        other.label,
        listed(other.sent_columns())
    )))
}

/// Describes how the first incompatible version differs from the live one.
fn notice(live: &Version, versions: &[&Version]) -> String {
    let breaks = |other: &&&Version| first_difference(&live.signature, &other.signature).is_some();
    let Some(other) = versions.iter().find(breaks) else { return String::new() };
    let differences = differences(&live.signature, &other.signature);
    format!("'{}' has different inputs or outputs from '{}': {differences}", other.label, live.label)
}

/// Checks the rules for comparing a shadow's responses with those of `version`. At least one output must be compared,
/// and each rule must name an output of `version`. An `Ignore` rule may name an output of `candidate` instead.
pub(crate) fn require_outputs(
    version: &Version,
    candidate: Option<&Version>,
    comparison: &Comparison,
) -> Result<()> {
    let outputs: Vec<&str> = version.signature.outputs.iter().map(|output| output.name.as_str()).collect();
    let is_ignored = |name: &str| comparison.rule_for(name) == Agreement::Ignore;
    let is_candidate_output = |name: &str| {
        candidate.is_some_and(|it| it.signature.outputs.iter().any(|output| output.name == name))
    };
    let is_known = |name: &str| outputs.contains(&name) || is_ignored(name) && is_candidate_output(name);
    match comparison.outputs.iter().find(|(name, _)| !is_known(name)) {
        None if !outputs.is_empty() && outputs.iter().all(|name| is_ignored(name)) => {
            Err(OperationError::InvalidArgument(format!(
                "every output is ignored, so any version would agree; compare at least one of {}",
                outputs.join(", ")
            )))
        }
        None => Ok(()),
        Some((name, _)) => Err(OperationError::InvalidArgument(format!(
            "version '{}' has no output '{name}'; it has {}",
            version.label,
            outputs.join(", ")
        ))),
    }
}

/// Refuses a rollout between versions with different signatures. The state machine refuses it too, but cannot
/// describe the difference.
pub(crate) fn require_successor(stable: &Version, candidate: &Version, level: FeatureLevel) -> Result<()> {
    let old = &stable.signature;
    let new = &candidate.signature;
    if conflict_at(level.max(FEATURE_LEVEL_MIN), stable, candidate).is_none() {
        return Ok(());
    }
    let differences = differences(old, new);
    Err(OperationError::InvalidArgument(format!(
        "version '{}' cannot serve the requests of '{}': {differences}; push a version with the same \
         signature, or go from step to step with `starling route set --force`{}",
        candidate.label,
        stable.label,
        advice_on_outputs(stable, candidate)
    )))
}

/// Returns advice to append to a refusal. Empty unless the refusal is about the number of an output's
/// columns, or about the signature of a service.
pub(crate) fn advice_on_outputs(old: &Version, new: &Version) -> &'static str {
    let conflict = conflict_at(FEATURE_LEVEL_MIN, old, new);
    let shapes = [old, new].map(|version| {
        let output = version.signature.outputs.iter().find(|output| Some(&output.name) == conflict.as_ref());
        output.map_or(&[][..], |output| &output.shape[..])
    });
    // The old and the new shape of the conflicting output.
    match shapes {
        [[_, old], [_, new]] if old != new => {
            "; if the columns are classes, name them with --classes for each of these outputs, and their number may change"
        }
        [[_, 1], [_]] => "; in an entry of the version's `outputs`, `shape: [1]` puts each value in a list",
        _ if old.contract.is_some() => {
            "; the service's signature comes from its sample, so return nested fields under dotted names such as `result.score`, or push the service again with an `envelope` for rows under a key, or with `format: row` and several sample rows for lists of varying length"
        }
        _ => "",
    }
}

fn require_substitutable(one: &Version, other: &Version, level: FeatureLevel) -> Result<()> {
    // One version may accept more than the other. Then requests for the other are accepted by both.
    let conflicts = |old: &Version, new: &Version| conflict_at(level, old, new).is_some();
    if !conflicts(one, other) || !conflicts(other, one) {
        return Ok(());
    }
    Err(OperationError::FailedPrecondition(format!(
        "version '{}' cannot serve the requests of '{}': {}{}",
        other.label,
        one.label,
        differences(&one.signature, &other.signature),
        advice_on_outputs(one, other)
    )))
}

#[cfg(test)]
mod tests {
    use starling_domain::models::{DataType, TensorSpec, VersionSettings};
    use starling_domain::{ArtifactDigest, Ordinal, Phase};

    use starling_domain::Signature;

    use super::*;

    fn version(label: &str, shape: [i64; 2]) -> Version {
        let input =
            TensorSpec { name: "x".into(), data_type: DataType::Fp32, shape: shape.into(), optional: false };
        Version {
            ordinal: Ordinal::new(1),
            label: label.parse().unwrap(),
            digest: ArtifactDigest::new([7; 32]),
            size_bytes: 3,
            signature: Signature { inputs: vec![input], outputs: Vec::new(), batchable: false, matrix: None },
            settings: VersionSettings::default(),
            phase: Phase::Ready,
            origin: None,
            process_bytes: 0,
            shared_bytes: None,
            classes: None,
            standing: None,
            packages: None,
            contract: None,
            json_outputs: Vec::new(),
            column_order: Vec::new(),
            input_forms: Default::default(),
            provenance: None,
            is_detector: false,
        }
    }

    #[test]
    fn versions_share_weights_if_all_accept_the_requests_of_one() {
        for (shapes, expected) in [
            ([[-1, 4], [-1, -1], [-1, 4]], ""),
            ([[2, 4], [-1, 4], [2, -1]], ""),
            ([[-1, 4], [-1, 8], [-1, 4]], "version 'b' cannot serve the requests of 'a'"),
            ([[-1, -1], [-1, 4], [-1, 8]], "version 'c' cannot serve the requests of 'b'"),
        ] {
            let [a, b, c] = shapes;
            let versions = [version("a", a), version("b", b), version("c", c)];
            let checked = require_compatible(&versions.iter().collect::<Vec<_>>(), FeatureLevel::default());
            let message = checked.err().map(|error| error.to_string()).unwrap_or_default();
            assert!(
                message.starts_with(expected) && message.is_empty() == expected.is_empty(),
                "{shapes:?}: {message}"
            );
        }
    }
}
