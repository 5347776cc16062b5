//! Answers whether a model can be rolled back right now.

use std::collections::BTreeSet;
use std::time::Duration;

use starling_api::rollback::{IN_PLACE, LOADABLE, LOADED, LOST};
use starling_control::alerts::{self, ObjectRef, Problem};
use starling_domain::{Model, NodeId, State};
use starling_proto::admin::Rollback;
use starling_proto::peer::NodeReport;
use starling_serving::placement::availability::{Availability, Outlook, TrafficChange};
use starling_serving::routing::routing_table::VersionId;

use crate::servers::node::RunningNode;

const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// The nodes whose versions count. A stopping node is about to lose its own.
pub(super) fn live_nodes(running: &RunningNode) -> BTreeSet<NodeId> {
    let health = running.peers.health().borrow().clone();
    let mut live = health.in_contact();
    live.insert(running.consensus.node_id());
    let staying = &live - &health.stopping;
    if staying.is_empty() { live } else { staying }
}

/// Returns the nodes' reports if one of these versions is remote, because only they tell how its service is.
pub(super) async fn reports_on(
    running: &RunningNode,
    versions: &[VersionId],
    timeout: Duration,
) -> Vec<NodeReport> {
    let view = running.inference.readiness_view();
    if versions.iter().all(|id| view.remote(*id).is_none()) {
        return Vec::new();
    }
    let reports = running.inference.reports().cached(LEADER_TIMEOUT.min(timeout / 2)).await;
    reports.map(|reports| reports.to_vec()).unwrap_or_default()
}

pub(super) fn target_id(state: &State, model: &Model) -> Option<VersionId> {
    Some(VersionId { model_id: model.id, ordinal: state.rollback_target(model)?.ordinal })
}

/// `None` if the model has no earlier version to return to.
pub(super) fn describe(outlook: &Outlook<'_>, model: &Model) -> Option<Rollback> {
    let target = outlook.state.rollback_target(model)?;
    let label = model.versions.get(&target.ordinal)?.label.to_string();
    let freed = TrafficChange::to(outlook.state, model, target.ordinal).freed;
    let (availability, reason) = match outlook.availability(model, target.ordinal, &freed) {
        Availability::Loaded => (LOADED, String::new()),
        Availability::Loadable => (LOADABLE, String::new()),
        Availability::InPlace => (IN_PLACE, String::new()),
        Availability::Lost(reason) => (LOST, reason),
    };
    Some(Rollback {
        alerts: alerts::firing_for_version(outlook.state, model.name.as_str(), &label),
        version: label,
        rollout: target.rollout.map(|name| name.to_string()).unwrap_or_default(),
        availability: availability.to_owned(),
        reason,
    })
}

/// The finding for a model whose rollback would be refused.
pub(super) fn finding(outlook: &Outlook<'_>, model: &Model) -> Option<Problem> {
    let Rollback { version, reason, .. } = describe(outlook, model).filter(|it| it.availability == LOST)?;
    let name = &model.name;
    let why = format!("a rollback to {version} would be refused: {reason}");
    Some(Problem::new(
        "rollbackUnavailable",
        ObjectRef::version(name.as_str(), &version),
        why,
        format!("starling describe model {name}"),
    ))
}
