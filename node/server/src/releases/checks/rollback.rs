//! Determines whether a model can be rolled back right now.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use starling_api::rollback::{IN_PLACE, LOADABLE, LOADED, LOST};
use starling_domain::models::RollbackTarget;
use starling_domain::{Model, NodeId, Ordinal, State, Version};
use starling_monitoring::alerts::{self, Alert, ObjectRef, Problem, Signal};
use starling_proto::admin::{Rollback, VersionTraffic};
use starling_proto::peer::{NodeReport, PiecesRequest as BucketsRequest};
use starling_resources::all_of;
use starling_serving::placement::availability::{Availability, PlacementView, TrafficChange};
use starling_serving::request_schema::RequestSchema;
use starling_serving::routing::routing_table::VersionId;

use super::new_inputs::CallerChanges;
use super::{recent_fields, signature_compatibility};
use crate::node::RunningNode;

const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for fetching the counts of recent requests. Each node gets half of this time to respond.
const COUNTS_TIMEOUT: Duration = Duration::from_secs(2);
/// Percentage of recent requests that a rollback may break, so that a few stray requests do not block it.
const INVALID_PERCENT_MAX: u64 = 1;
/// Maximum number of models whose recent requests one call fetches from all nodes.
const MODELS_REQUESTED_MAX: usize = 16;
/// Error rate above which a version fails, unless an alert sets another limit.
const FAILS_ABOVE: f64 = 0.01;
/// Minimum number of failed requests before a high error rate rules a version out as a rollback target.
const ERRORS_MIN: u64 = 5;
const DAY_S: u64 = 24 * 3_600;
/// Timeout for fetching error counts. It is short, because every request for a model waits for it.
const ERRORS_TIMEOUT: Duration = Duration::from_secs(1);

/// By model id, the reason why the *target* (the version that a rollback returns to) could not serve recent requests.
pub(super) type IncompatibleTargets = BTreeMap<u64, String>;

/// The nodes whose loaded versions count as available. Stopping nodes are left out, unless all are stopping.
pub(crate) fn live_nodes(running: &RunningNode) -> BTreeSet<NodeId> {
    let health = running.peers.health().borrow().clone();
    let mut live = health.in_contact();
    live.insert(running.consensus.node_id());
    let staying = &live - &health.stopping;
    if staying.is_empty() { live } else { staying }
}

/// Fetches the nodes' metric reports if one of these versions forwards to a remote service, because only the reports
/// show that service's health. Otherwise returns an empty list.
pub(crate) async fn reports_on(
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

/// Returns the versions with too many errors, either in the last day or by the route's counters. Unlike the history,
/// the counters have the most recent minutes, but they are lost in a restart.
pub(crate) async fn failing(running: &RunningNode, state: &State, model: &Model) -> Vec<VersionId> {
    let name = model.name.as_str();
    let has_choice = state.routes.get(name).is_some_and(|route| route.weights.len() > 1)
        || model.versions.values().any(|version| version.traffic_loss().is_some());
    if !has_choice || state.rollouts.owner_of(&model.name).is_some() {
        return Vec::new();
    }

    let now_s = u64::try_from(Timestamp::now().as_second()).unwrap_or_default();
    let last_day = BucketsRequest {
        model_id: model.id,
        now_s,
        from_s: now_s.saturating_sub(DAY_S),
        until_s: now_s,
        step_s: DAY_S,
        ..BucketsRequest::default()
    };
    let members = state.members.iter().map(|member| member.node_id).collect();
    let ((history, _), routes) = tokio::join!(
        running.inference.reports().fetch_history(members, last_day, ERRORS_TIMEOUT),
        running.inference.routes_with_traffic(name, ERRORS_TIMEOUT),
    );
    let routes = routes.unwrap_or_default();

    let limit = error_limit(state, name);
    let fails = |version: &&Arc<Version>| {
        let buckets = history.iter().flatten().flat_map(|bucket| &bucket.versions);
        let buckets = buckets.filter(|it| it.ordinal == version.ordinal.get());
        let counters = routes.iter().flat_map(|route| &route.traffic);
        let counters = counters.filter(|it| it.version == version.label.as_str());
        let completed =
            |it: &VersionTraffic| it.requests.saturating_sub(it.turned_away + it.wrong_input + it.declined);
        exceeds(limit, buckets.map(|it| (it.errors, it.answered + it.errors)))
            || exceeds(limit, counters.map(|it| (it.errors, completed(it))))
    };
    model
        .versions
        .values()
        .filter(fails)
        .map(|it| VersionId { model_id: model.id, ordinal: it.ordinal })
        .collect()
}

/// The lowest limit of the model's alerts on its error rate.
fn error_limit(state: &State, model: &str) -> f64 {
    all_of::<Alert>(state)
        .filter_map(|alert| alerts::condition_of(&alert.document).ok())
        .filter(|condition| condition.signal == Signal::ErrorRatio)
        .filter(|condition| condition.only.as_ref().is_none_or(|only| alerts::matches_pattern(only, model)))
        .filter_map(|condition| condition.limit())
        .reduce(f64::min)
        .unwrap_or(FAILS_ABOVE)
}

/// Whether the error rate is above the limit. `counts` has pairs of failed and completed requests.
fn exceeds(limit: f64, counts: impl Iterator<Item = (u64, u64)>) -> bool {
    let (errors, completed) = counts.fold((0, 0), |sum, count| (sum.0 + count.0, sum.1 + count.1));
    errors >= ERRORS_MIN && errors as f64 > limit * completed as f64
}

fn find_target(state: &State, model: &Model, failing: &[VersionId]) -> Option<RollbackTarget> {
    state.rollback_target(model, |ordinal| failing.contains(&VersionId { model_id: model.id, ordinal }))
}

pub(crate) fn target_id(state: &State, model: &Model, failing: &[VersionId]) -> Option<VersionId> {
    Some(VersionId { model_id: model.id, ordinal: find_target(state, model, failing)?.ordinal })
}

/// Returns what callers would have to change in their requests after a rollback to this version, if anything. A switch
/// counts as a rollback only if the version has no traffic, and is older than the one with the most traffic.
fn changes_for<'a>(state: &State, model: &'a Model, ordinal: Ordinal) -> Option<CallerChanges<'a>> {
    let route = state.routes.get(model.name.as_str())?;
    let live = signature_compatibility::live(model, route)?;
    let target = model.versions.get(&ordinal)?;
    if ordinal >= live.ordinal || route.weight_of(ordinal) > 0 || target.signature == live.signature {
        return None;
    }
    let changes = CallerChanges::between(&RequestSchema::from_state(state, model, None), live, target);
    (!changes.is_empty()).then_some(changes)
}

#[derive(Default)]
pub(super) struct CallerCheck {
    /// Describes the requests that would fail, if they exceed `INVALID_PERCENT_MAX`.
    pub(super) obstacle: Option<String>,
    /// Names the nodes whose requests were not counted.
    pub(super) warning: Option<String>,
}

/// Checks a rollback to this version against the recent requests of the nodes that respond.
pub(super) async fn compare_with_callers(
    running: &RunningNode,
    state: &State,
    model: &Model,
    ordinal: Ordinal,
) -> CallerCheck {
    let Some(changes) = changes_for(state, model, ordinal) else { return CallerCheck::default() };
    let (recent, unresponsive) =
        recent_fields::gather_available(running, model.name.as_str(), COUNTS_TIMEOUT).await;
    // An overloaded node may count as unhealthy and still serve requests, so it is named too.
    let nodes =
        Vec::from_iter(unresponsive.iter().map(|node| format!("node {}", node.node_id))).join(" and ");
    let warning = (!nodes.is_empty())
        .then(|| format!("{nodes} did not respond, so the requests there were not checked for the inputs that the older version needs"));
    CallerCheck { obstacle: changes.obstacle_above(INVALID_PERCENT_MAX, &recent), warning }
}

/// Finds the models whose callers have changed their requests so that a rollback would break them.
pub(crate) async fn incompatible_targets(
    running: &RunningNode,
    state: &State,
    models: &[&Model],
    failing: &[VersionId],
) -> IncompatibleTargets {
    let mut checks = Vec::new();
    for &model in models {
        if checks.len() < MODELS_REQUESTED_MAX
            && let Some(target) = target_id(state, model, failing)
            && changes_for(state, model, target.ordinal).is_some()
        {
            checks.push(async move {
                Some((model.id, compare_with_callers(running, state, model, target.ordinal).await.obstacle?))
            });
        }
    }
    join_all(checks).await.into_iter().flatten().collect()
}

/// `None` if the model has no earlier version to return to.
pub(crate) fn describe(
    placement: &PlacementView<'_>,
    model: &Model,
    incompatible: &IncompatibleTargets,
    failing: &[VersionId],
) -> Option<Rollback> {
    let target = find_target(placement.state, model, failing)?;
    let label = model.versions.get(&target.ordinal)?.label.to_string();
    // Versions that lose their traffic in the rollback can free memory for the target.
    let freed = TrafficChange::to(placement.state, model, target.ordinal).freed;
    let availability = match incompatible.get(&model.id) {
        Some(counts) => Availability::Lost(format!(
            "{counts}; if you no longer need the version, deleting it ends this finding"
        )),
        None => placement.availability(model, target.ordinal, &freed),
    };
    let (availability, reason) = match availability {
        Availability::Loaded => (LOADED, String::new()),
        Availability::Loadable => (LOADABLE, String::new()),
        Availability::InPlace => (IN_PLACE, String::new()),
        Availability::Lost(reason) => (LOST, reason),
    };
    Some(Rollback {
        alerts: alerts::firing_for_version(placement.state, model.name.as_str(), &label),
        version: label,
        rollout: target.rollout.map(|name| name.to_string()).unwrap_or_default(),
        availability: availability.to_owned(),
        reason,
        failing: failing
            .iter()
            .filter_map(|id| Some(model.versions.get(&id.ordinal)?.label.to_string()))
            .collect(),
    })
}

/// The finding for a model whose rollback would be refused.
pub(crate) fn finding(
    placement: &PlacementView<'_>,
    model: &Model,
    incompatible: &IncompatibleTargets,
) -> Option<Problem> {
    let Rollback { version, reason, .. } =
        describe(placement, model, incompatible, &[]).filter(|it| it.availability == LOST)?;
    let name = &model.name;
    let cause = format!("a rollback to {version} would be refused: {reason}");
    Some(Problem::new(
        "rollbackUnavailable",
        ObjectRef::version(name.as_str(), &version),
        cause,
        format!("starling describe model {name}"),
    ))
}
