//! Lists the current problems of the whole cluster. The sources are the replicated state, the live members, and what
//! all nodes counted in the last minute (their *reports*). A `Problem` pairs a *finding*, which is the message for the
//! client, with its *subject*: the model, node or other object that it is about.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use starling_connectors::contacts::message::Severity;
use starling_control::catalog::KINDS;
use starling_domain::{Member, Model, NodeId, State};
use starling_engine::InferError;
use starling_monitoring::alerts::readings::EvaluationContext;
use starling_monitoring::alerts::{ObjectRef, Problem, Signal, findings};
use starling_proto::admin::{OverviewRequest, OverviewResponse, SignalsRequest, SignalsResponse};
use starling_proto::peer::NodeReport;
use starling_raft::cluster_node::ClusterNode;
use starling_serving::placement::absence::absences;
use starling_serving::placement::availability::PlacementView;
use tonic::Status;

use crate::caller::Caller;
use crate::node::{Node, RunningNode, outdated_members};
use crate::other_nodes::{LEADER_TIMEOUT, live};
use crate::releases::checks::rollback;
use crate::servers::admin::cluster::missing_voters;
use crate::servers::admin::events::pages::from_cluster;
use crate::servers::admin::events::recent_changes;
use crate::servers::admin::lists;
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::auth::scope::Scope;

/// Longest wait for a linearizable read. After it, the node shows its local state.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after its start within which a node discovers all live members.
const DISCOVERY_TIME: Duration = Duration::from_secs(5);

pub(crate) async fn overview(
    node: Arc<Node>,
    request: OverviewRequest,
    Caller { timeout, models, .. }: Caller,
) -> Result<OverviewResponse, Status> {
    let only = Some(request.model.as_str()).filter(|name| !name.is_empty());
    let running = node.running()?;
    let Survey { state, mut problems, totals, has_quorum } = survey(running, only, &models, timeout).await?;
    problems.retain(|problem| is_wanted(&problem.subject, Scope { state: &state, models: &models }, only));
    if has_quorum {
        recent_changes::add(&node.change_cache, running, &state, &mut problems).await;
    }
    Ok(OverviewResponse { findings: problems.into_iter().map(|problem| problem.finding).collect(), ..totals })
}

/// Whether the caller may see the subject, and has requested it.
fn is_wanted(subject: &ObjectRef, scope: Scope<'_>, only: Option<&str>) -> bool {
    only.is_none_or(|model| subject.model_name() == Some(model)) && scope.shows(subject)
}

struct Survey {
    state: Arc<State>,
    /// Includes problems that the caller may not see.
    problems: Vec<Problem>,
    /// The response without its findings.
    totals: OverviewResponse,
    has_quorum: bool,
}

/// Collects the problems and totals. If `only` names a model, findings about other objects may be missing or wrong.
async fn survey(
    running: &RunningNode,
    only: Option<&str>,
    models: &ModelPatterns,
    timeout: Duration,
) -> Result<Survey, Status> {
    let raft = running.consensus.status();
    if !raft.has_quorum || raft.leader.is_none() {
        let advice = missing_voters(running.consensus.node_id(), &raft, &live(running));
        return Ok(without_quorum(running, models, only, &advice));
    }

    let state = match running.consensus.linearize(READ_TIMEOUT.min(timeout / 2)).await {
        Ok(applied) => applied.state,
        Err(error) => {
            return Ok(without_quorum(running, models, only, &format!("The last read failed: {error}")));
        }
    };

    wait_for_members(running, &state).await;
    let only: Option<&Model> = match only {
        Some(name) => lists::selected(&state, name, models)?.first().copied().map(Arc::as_ref),
        None => None,
    };
    let live = live(running);
    let timeout = LEADER_TIMEOUT.min(timeout / 2);
    let evaluate = |reports: &[NodeReport]| {
        with_context_of(running, &state, &live, reports, (models, only), |mut context| findings(&mut context))
    };
    let mut reports = reports_for(running, only, timeout).await;
    let mut findings = evaluate(reports.as_ref().map_or(&[], |reports| reports));

    // The advice on rejected requests depends on the load of all models, so it needs the reports on all of them.
    let is_rejection = |it: &Problem| it.finding.signal == Signal::TurnedAwayRatio.name();
    if only.is_some() && findings.iter().any(is_rejection) {
        reports = reports_for(running, None, timeout).await;
        findings = evaluate(reports.as_ref().map_or(&[], |reports| reports));
    }

    let known = reports.as_ref().ok().map(|reports| reports.as_slice());
    let received = known.unwrap_or_default();
    findings.extend(rollback_problems(running, &state, received, (models, only)).await);
    findings.extend(broken_links(running));
    findings.extend(outdated_members(&state).map(|member| too_old_finding(member)));
    if state.members.iter().count() == 1 {
        findings.extend(other_cluster(running).await);
    }

    if let Err(error) = &reports {
        let reason = format!("no data: {error}");
        let command = "starling cluster status".to_owned();
        findings.push(Problem::new("requestRate", ObjectRef::Traffic, reason, command));
    }

    let leader_unix_us =
        running.consensus.status().leader.and_then(|leader| reported_unix_us(leader, received));
    let totals = OverviewResponse { leader_unix_us, ..cluster_totals(&state, &live, known, (models, only)) };
    Ok(Survey { state, problems: findings, totals, has_quorum: true })
}

/// The models that a caller may see, and the one that it asks about, if any.
type ModelSelection<'a> = (&'a ModelPatterns, Option<&'a Model>);

fn wanted_models<'a>(state: &'a State, (allowed_models, only): ModelSelection<'a>) -> Vec<&'a Model> {
    if let Some(model) = only {
        return vec![model];
    }
    state.models.iter().map(|model| &**model).filter(|it| allowed_models.have(it.name.as_str())).collect()
}

pub(crate) async fn reports_for(
    running: &RunningNode,
    only: Option<&Model>,
    timeout: Duration,
) -> Result<Arc<Vec<NodeReport>>, InferError> {
    let reports = running.inference.reports();
    match only {
        Some(model) => reports.fetch_for_model(model.id, timeout).await.map(Arc::new),
        None => reports.cached(timeout).await,
    }
}

/// Reports this node's local state, which may be out of date.
fn without_quorum(running: &RunningNode, models: &ModelPatterns, only: Option<&str>, advice: &str) -> Survey {
    let state = running.consensus.applied().state;
    let live = live(running);
    let only = only.and_then(|name| state.models.get(name)).map(|model| &**model);
    let mut problems = vec![no_quorum_finding(advice)];
    problems.extend(with_context_of(running, &state, &live, &[], (models, only), |mut context| {
        findings(&mut context)
    }));
    let totals = cluster_totals(&state, &live, None, (models, None));
    Survey { state, problems, totals, has_quorum: false }
}

async fn rollback_problems(
    running: &RunningNode,
    state: &State,
    reports: &[NodeReport],
    wanted: ModelSelection<'_>,
) -> Vec<Problem> {
    let models = wanted_models(state, wanted);
    let incompatible = rollback::incompatible_targets(running, state, &models, &[]).await;
    let live = rollback::live_nodes(running);
    let view = running.inference.readiness_view();
    let placement = PlacementView::new(state, &live, &view).with_reports(reports);
    models.into_iter().filter_map(|model| rollback::finding(&placement, model, &incompatible)).collect()
}

/// Detects a second cluster. One arises if the node that founded the cluster restarts with an empty data directory, or
/// if a backup is restored on several machines.
async fn other_cluster(running: &RunningNode) -> Option<Problem> {
    let other = from_cluster(running, ClusterNode::other_cluster).await.ok()??;
    let reason = format!(
        "this node is a cluster of one, but nodes of the cluster {other} call it; decide which cluster to keep, and start the nodes of the unwanted one with empty data directories and --join"
    );
    Some(Problem::new("otherCluster", ObjectRef::Cluster, reason, "starling cluster status".to_owned()))
}

fn broken_links(running: &RunningNode) -> Vec<Problem> {
    let finding = |(from, to): &(NodeId, NodeId)| {
        let address = running.peers.address(*to).map(|address| format!(" at {address}")).unwrap_or_default();
        let reason = format!(
            "it cannot connect to node {to}{address}; both are healthy, so check the network between them"
        );
        Problem::new("linkDown", ObjectRef::Node(*from), reason, format!("starling describe node {from}"))
    };
    let links = running.peers.health().borrow().broken_links.clone();
    links.iter().map(finding).collect()
}

fn too_old_finding(member: &Member) -> Problem {
    let id = member.node_id;
    let reason = format!(
        "it last ran feature level {}, so the cluster refuses changes; start it with this release, or run `starling node remove {id}`",
        member.max_feature_level
    );
    Problem::new("nodeTooOld", ObjectRef::Node(id), reason, format!("starling describe node {id}"))
        .with_severity(Severity::Critical)
}

fn reported_unix_us(node: NodeId, reports: &[NodeReport]) -> Option<u64> {
    let machine = reports.iter().find(|report| report.node_id == node.get())?.machine?;
    Some(machine.unix_us).filter(|unix_us| *unix_us > 0)
}

/// Returns the current values of an object's *signals*, the metrics that alerts can watch.
pub(crate) async fn signals(
    node: Arc<Node>,
    request: SignalsRequest,
    Caller { timeout, models, .. }: Caller,
) -> Result<SignalsResponse, Status> {
    let running = node.running()?;
    let state = lists::state(running, false, timeout / 2).await?.state;
    let only = request.about.strip_prefix("model/").and_then(|name| state.models.get(name)).map(|it| &**it);
    let reports = reports_for(running, only, LEADER_TIMEOUT.min(timeout / 2)).await;
    let reports = reports.map_err(|error| Status::unavailable(error.to_string()))?;
    let signals =
        with_context_of(running, &state, &live(running), &reports, (&models, only), |mut context| {
            starling_monitoring::alerts::values(&mut context, &request.about)
        });
    Ok(SignalsResponse { signals })
}

/// Waits until a node that has just started discovers the other members. Otherwise they would be reported as
/// missing.
async fn wait_for_members(running: &RunningNode, state: &State) {
    let remaining = DISCOVERY_TIME.saturating_sub(running.joined_at.elapsed());
    let mut health = running.peers.health();
    let all_healthy =
        health.wait_for(|health| state.members.iter().all(|member| health.healthy.contains(&member.node_id)));
    // A member that has not been seen after this time counts as unresponsive.
    let _ = tokio::time::timeout(remaining, all_healthy).await;
}

/// Builds the context in which alerts are evaluated, from what this node and the leader know, and calls `evaluate`
/// with it. The context is restricted to the objects that a token for `models` may see.
pub(crate) fn with_context<T>(
    running: &RunningNode,
    state: &State,
    live: &BTreeSet<NodeId>,
    reports: &[NodeReport],
    models: &ModelPatterns,
    evaluate: impl FnOnce(EvaluationContext<'_>) -> T,
) -> T {
    with_context_of(running, state, live, reports, (models, None), evaluate)
}

fn with_context_of<T>(
    running: &RunningNode,
    state: &State,
    live: &BTreeSet<NodeId>,
    reports: &[NodeReport],
    (models, only): ModelSelection<'_>,
    evaluate: impl FnOnce(EvaluationContext<'_>) -> T,
) -> T {
    let health = running.peers.health().borrow().clone();
    let view = running.inference.readiness_view();
    let absences = absences(state, &health.healthy, &view);
    let is_wanted = |subject: &ObjectRef| {
        is_wanted(subject, Scope { state, models }, only.map(|model| model.name.as_str()))
    };
    let context = EvaluationContext::new(KINDS, state, live, reports, &absences);
    evaluate(context.with_health(&health).with_loaded(&view).only(&is_wanted).for_model(only))
}

/// Finding for a node without a quorum.
fn no_quorum_finding(advice: &str) -> Problem {
    let reason = format!("writes are refused, but predictions are still served. {advice}");
    let command = "starling cluster status".to_owned();
    Problem::new("quorumLost", ObjectRef::Cluster, reason, command).with_severity(Severity::Critical)
}

/// One node's request rate in the last minute, for the model ids that `is_match` accepts.
pub(crate) fn per_second(report: &NodeReport, is_match: impl Fn(u64) -> bool) -> f64 {
    let Some(window) = report.windows.first() else { return 0.0 };
    let matching = window.counts.iter().filter(|version| is_match(version.model_id));
    let requests: u64 = matching.map(|version| version.requests).sum();
    requests as f64 * 1_000.0 / window.seen_ms.max(1_000) as f64
}

fn cluster_totals(
    state: &State,
    live: &BTreeSet<NodeId>,
    reports: Option<&[NodeReport]>,
    (allowed_models, only): ModelSelection<'_>,
) -> OverviewResponse {
    let models: BTreeSet<u64> =
        wanted_models(state, (allowed_models, only)).iter().map(|model| model.id).collect();
    // Requests to models that were just deleted count only for callers who may see all models.
    let is_match = |model_id: u64| allowed_models.are_all() && only.is_none() || models.contains(&model_id);
    let total_rate = |reports: &[NodeReport]| {
        let is_live = |report: &&NodeReport| live.contains(&NodeId::new(report.node_id));
        reports.iter().filter(is_live).map(|report| per_second(report, is_match)).sum()
    };
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    OverviewResponse {
        findings: Vec::new(),
        nodes: count(state.members.iter().count()),
        nodes_alive: count(state.members.iter().filter(|member| live.contains(&member.node_id)).count()),
        models: count(models.len()),
        requests_per_second: reports.map(total_rate),
        leader_unix_us: None,
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::peer::node_report::Window;
    use starling_proto::peer::node_report::window::Counts;

    use super::*;

    #[test]
    fn the_last_minute_of_live_nodes_counts_and_that_of_dead_ones_does_not() {
        let live = BTreeSet::from([NodeId::new(1), NodeId::new(2)]);
        let report = |node_id, requests| {
            let counts = vec![Counts { requests, ..Counts::default() }];
            let windows = vec![Window { over_ms: 60_000, seen_ms: 60_000, counts, only_changes: false }];
            NodeReport { node_id, windows, ..NodeReport::default() }
        };
        let reports = [report(1, 60), report(2, 60), report(3, 600)];
        let per_second = |reports: Option<&[NodeReport]>, theirs: &ModelPatterns| {
            cluster_totals(&State::default(), &live, reports, (theirs, None)).requests_per_second
        };
        assert_eq!(per_second(Some(&reports), &ModelPatterns::default()), Some(2.0));
        assert_eq!(per_second(None, &ModelPatterns::default()), None);
        let others = ModelPatterns::new(vec!["fraud".to_owned()]);
        assert_eq!(per_second(Some(&reports), &others), Some(0.0));
    }
}
