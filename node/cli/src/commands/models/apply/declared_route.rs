//! Keeps a manifest's unchanged route (traffic split) from undoing a release or a rollback. The cluster stores the
//! route that was last applied as the model's declared route.

use starling_api::client::connection::{Channel, new_request_id, rollouts};
use starling_api::rollout_text::candidate_of;
use starling_api::standing;
use starling_domain::models::TrafficLoss;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{
    DeclareRouteRequest, ListRolloutsRequest, Model, Rollout, RolloutEnding, WeightedVersion,
};
use starling_resources::percent::Percent;
use tonic::Code;

use super::plan::{same_weights, version};
use crate::CliError;
use crate::commands::releases::route::wire_weights;

/// The traffic share of each version, which is named by its label or ordinal.
type Weights = [(String, Percent)];

/// Whether the manifest's `route` is out of date: it predates a rollout that is running or has promoted a version.
pub async fn is_superseded(server: &str, route: &Weights, model: &Model) -> Result<bool, CliError> {
    let Some((declared, current)) = model.declared_route.as_ref().zip(model.route.as_ref()) else {
        return Ok(false);
    };
    if is_same(route, &current.weights, model) {
        return Ok(false);
    }
    if !declared.weights.is_empty() {
        let has_active_rollout = !current.owner.is_empty();
        return Ok(is_same(route, &declared.weights, model) && (declared.superseded || has_active_rollout));
    }
    // No declared route was recorded for this model, so the weights before its first rollout are used
    // instead.
    let request = ListRolloutsRequest { model: model.name.clone(), stale: false };
    let all = rollouts(server).await?.list_rollouts(request).await?.into_inner().rollouts;
    let moves_traffic =
        |rollout: &Rollout| matches!(rollout.ending(), RolloutEnding::None | RolloutEnding::Promoted);
    let first = all.iter().min_by_key(|rollout| rollout.started_at_index);
    Ok(first.is_some_and(|first| is_same(route, &first.before, model)) && all.iter().any(moves_traffic))
}

/// Returns a warning if `route` would send traffic to a rolled-back version that has none now. A version that
/// `starling route set` replaced with a newer one does not count as rolled back.
pub async fn objection(server: &str, route: &Weights, model: &Model) -> Result<Option<String>, CliError> {
    let current = model.route.as_ref().map_or(&[][..], |route| &route.weights);
    let weight_of = |label: &str| current.iter().find(|it| it.version == label).map_or(0, |it| it.weight_ppm);
    for (label_or_ordinal, share) in route {
        let Some(candidate) = version(model, label_or_ordinal) else { continue };
        if share.ppm() == 0 || weight_of(&candidate.label) > 0 {
            continue;
        }
        // A version's `objection` names the rolled-back version with the same file, which may be itself. That
        // version's `standing` is the way in which it lost its traffic.
        let Some(rolled_back) = version(model, &candidate.objection) else { continue };
        let has_successor =
            model.versions.iter().any(|it| it.ordinal > rolled_back.ordinal && weight_of(&it.label) > 0);
        let was_replaced =
            has_successor && rolled_back.standing == standing::loss_name(TrafficLoss::TakenBack);
        if !was_replaced || was_undone(server, model, &rolled_back.label).await? {
            return Ok(Some(standing::objection(
                &candidate.label,
                &rolled_back.label,
                &rolled_back.standing,
            )));
        }
    }
    Ok(None)
}

/// Whether the last rollout of the version was aborted or undone.
async fn was_undone(server: &str, model: &Model, label: &str) -> Result<bool, CliError> {
    let request = ListRolloutsRequest { model: model.name.clone(), stale: false };
    let all = rollouts(server).await?.list_rollouts(request).await?.into_inner().rollouts;
    let version_rollouts =
        all.iter().filter(|rollout| rollout.spec.as_ref().and_then(candidate_of) == Some(label));
    let last = version_rollouts.max_by_key(|rollout| rollout.started_at_index);
    Ok(last.is_some_and(|last| matches!(last.ending(), RolloutEnding::Aborted | RolloutEnding::Undone)))
}

/// Whether the manifest has the route with which it was last applied.
pub fn is_unchanged(route: &Weights, model: &Model) -> bool {
    model.declared_route.as_ref().is_some_and(|declared| is_same(route, &declared.weights, model))
}

/// Stores the declared route once the manifest is applied. `before` is the model as the cluster had it.
pub async fn record(
    client: &mut AdminClient<Channel>,
    name: &str,
    route: &Weights,
    before: Option<&Model>,
) -> Result<(), CliError> {
    let declares_other_route = |model: &Model| {
        model.declared_route.as_ref().is_some_and(|declared| !is_same(route, &declared.weights, model))
    };
    let needs_update = match before.filter(|model| model.route.is_some()) {
        Some(model) => declares_other_route(model),
        None => super::current_model(client, name).await?.as_ref().is_some_and(declares_other_route),
    };
    if !needs_update {
        return Ok(());
    }
    let request = DeclareRouteRequest {
        model: name.to_owned(),
        weights: wire_weights(route),
        request_id: new_request_id(),
    };
    match client.declare_route(request).await {
        // `PermissionDenied` is ignored, so that a user without write permission can apply an unchanged manifest.
        Err(status) if status.code() != Code::PermissionDenied => Err(status.into()),
        _ => Ok(()),
    }
}

fn is_same(route: &Weights, weights: &[WeightedVersion], model: &Model) -> bool {
    let label = |label_or_ordinal: &String| {
        version(model, label_or_ordinal).map_or(label_or_ordinal, |version| &version.label).clone()
    };
    same_weights(
        &Vec::from_iter(route.iter().map(|(label_or_ordinal, share)| (label(label_or_ordinal), *share))),
        weights,
    )
}
