//! List calls, which combine the replicated state with this node's local information. Reads are linearizable,
//! unless the caller accepts the state of this node.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use starling_api::{route_out, version_settings};
use starling_domain::models::TensorSpec;
use starling_domain::{Member, Model, Ordinal, Phase, Rejection, Route, State, Version};
use starling_engine::outputs::output_classes;
use starling_engine::text::is_prompt_name;
use starling_proto::admin::{
    DeclaredRoute, Gpu, ListModelsResponse, ListNodesResponse, ListRequest, ListRoutesResponse,
    ListVersionsResponse, Model as ModelWire, Node as NodeWire, NodeLoad, Origin as OriginWire,
    Route as RouteWire, Tensor, Version as VersionWire, VersionAbsence, WeightedVersion,
};
use starling_proto::peer::{NodeReport, node_report};
use starling_raft::consensus::{AppliedState, RaftStatus};
use starling_raft::gossip::LivePeers;
use starling_raft::health::ClusterHealth;
use starling_raft::membership::is_non_voting;
use starling_resources::signals::ClusterView;
use starling_resources::signals::usage::ClusterUsage;
use starling_serving::placement::absence::{Absence, absences};
use starling_serving::placement::availability::PlacementView;
use starling_serving::placement::placement_plan::has_traffic;
use starling_serving::request_schema::declared;
use starling_serving::routing::routing_table::VersionId;
use tonic::Status;

use super::invalid;
use super::monitoring::overview::{per_second, reports_for};
use crate::caller::Caller;
use crate::node::{Node, RunningNode};
use crate::other_nodes::{self, LEADER_TIMEOUT};
use crate::releases::checks::rollback;
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::errors::{infer_status, propose_status, read_status};

/// Reads the cluster state: this node's copy if `stale` is set, and otherwise with a linearizable read.
pub(super) async fn state(
    running: &RunningNode,
    stale: bool,
    timeout: Duration,
) -> Result<AppliedState, Status> {
    if stale {
        return Ok(running.consensus.applied());
    }
    running.consensus.linearize(timeout).await.map_err(|error| read_status(&error))
}

/// Selects the requested models that the caller may access. An unknown name is an error.
pub(super) fn selected<'a>(
    state: &'a State,
    name: &str,
    allowed_models: &ModelPatterns,
) -> Result<Vec<&'a Arc<Model>>, Status> {
    if name.is_empty() {
        return Ok(state.models.iter().filter(|model| allowed_models.have(model.name.as_str())).collect());
    }
    allowed_models.check(name)?;
    match state.models.get(name) {
        Some(model) => Ok(vec![model]),
        None => Err(propose_status(&Rejection::UnknownModel(name.parse().map_err(invalid)?).into())),
    }
}

pub(super) async fn models(
    node: Arc<Node>,
    request: ListRequest,
    caller: Caller,
) -> Result<ListModelsResponse, Status> {
    let running = node.running()?;
    let applied = state(running, request.stale, caller.timeout).await?;
    let models = selected(&applied.state, &request.model, &caller.models)?;

    // The checks for failing and incompatible rollback targets query all nodes, so they run only if the request names one model.
    let named = applied.state.models.get(&request.model).map(|model| &**model);
    let failing = match named {
        Some(model) => Box::pin(rollback::failing(running, &applied.state, model)).await,
        None => Vec::new(),
    };
    let incompatible =
        rollback::incompatible_targets(running, &applied.state, named.as_slice(), &failing).await;
    let targets = Vec::from_iter(
        models.iter().filter_map(|model| rollback::target_id(&applied.state, model, &failing)),
    );
    let reports = rollback::reports_on(running, &targets, caller.timeout).await;

    let live = rollback::live_nodes(running);
    let healthy = running.peers.health().borrow().healthy.clone();
    let view = running.inference.readiness_view();
    let absences = absences(&applied.state, &healthy, &view);
    let placement = PlacementView::new(&applied.state, &live, &view).with_reports(&reports);
    let models = models
        .into_iter()
        .map(|model| ModelWire {
            rollback: rollback::describe(&placement, model, &incompatible, &failing),
            name: model.name.to_string(),
            replicas: model.replicas,
            idle_ms: model.idle_millis,
            versions: versions_wire(running, model, absences(model)),
            created_at_index: model.id,
            declared_route: declared_route(&applied.state, model),
            route: applied
                .state
                .routes
                .get(model.name.as_str())
                .map(|route| route_wire(&applied.state, model, route)),
        })
        .collect();
    Ok(ListModelsResponse { models, applied_index: applied.index.get() })
}

/// The traffic split in the model's manifest, which may differ from the current one.
fn declared_route(state: &State, model: &Model) -> Option<DeclaredRoute> {
    let route = state.routes.get(model.name.as_str())?;
    let weights = route.declared.iter().flat_map(|declared| &declared.weights);
    Some(DeclaredRoute {
        weights: weights
            .map(|(label, weight)| WeightedVersion { version: label.to_string(), weight_ppm: weight.get() })
            .collect(),
        superseded: route.declared.as_ref().is_some_and(|declared| declared.is_superseded),
    })
}

pub(super) async fn versions(
    node: Arc<Node>,
    request: ListRequest,
    caller: Caller,
) -> Result<ListVersionsResponse, Status> {
    let running = node.running()?;
    let applied = state(running, request.stale, caller.timeout).await?;
    let healthy = running.peers.health().borrow().healthy.clone();
    let view = running.inference.readiness_view();
    let absences = absences(&applied.state, &healthy, &view);
    let models = selected(&applied.state, &request.model, &caller.models)?;

    let only_model = applied.state.models.get(&request.model).map(|model| &**model);
    // The list is useful even without the usage.
    let timeout = LEADER_TIMEOUT.min(caller.timeout / 2);
    let reports =
        if request.with_usage { reports_for(running, only_model, timeout).await.ok() } else { None };
    let live = other_nodes::live(running);
    let usage = reports.as_ref().map(|reports| {
        let cluster =
            ClusterView { state: &applied.state, live: &live, reports, now: Timestamp::now(), only_model };
        ClusterUsage::new(cluster, &view)
    });

    let mut versions = Vec::new();
    for model in models {
        for mut version in versions_wire(running, model, absences(model)) {
            if let Some(usage) = &usage {
                version.usage = usage.of_version(model, Ordinal::new(version.ordinal));
            }
            versions.push(version);
        }
    }
    Ok(ListVersionsResponse { versions, applied_index: applied.index.get() })
}

pub(super) async fn routes(
    node: Arc<Node>,
    request: ListRequest,
    Caller { timeout, models: allowed_models, .. }: Caller,
) -> Result<ListRoutesResponse, Status> {
    let running = node.running()?;
    let applied = state(running, request.stale, timeout).await?;
    if request.stale {
        let models = selected(&applied.state, &request.model, &allowed_models)?;
        let routes = models
            .into_iter()
            .filter_map(|model| Some((model, applied.state.routes.get(model.name.as_str())?)))
            .map(|(model, route)| route_wire(&applied.state, model, route))
            .collect();
        return Ok(ListRoutesResponse { routes, applied_index: applied.index.get() });
    }

    // This call only refuses an unknown or forbidden model name.
    selected(&applied.state, &request.model, &allowed_models)?;
    let mut routes = running
        .inference
        .routes_with_traffic(&request.model, timeout)
        .await
        .map_err(|error| infer_status(&error))?;
    routes.retain(|route| allowed_models.have(&route.model));

    for wire in &mut routes {
        let model = applied.state.models.get(&wire.model);
        let route = applied.state.routes.get(&wire.model);
        if let Some((model, route)) = model.zip(route) {
            // The routing table lags behind the Raft log, so these fields are taken from the up-to-date state.
            let RouteWire { epoch, weights, rules, shadows, fence, .. } = route_out::route(model, route);
            wire.epoch = epoch;
            wire.weights = weights;
            wire.rules = rules;
            wire.shadows = shadows;
            wire.fence = fence;
        }
        wire.owner = owner(&applied.state, &wire.model);
    }

    Ok(ListRoutesResponse { routes, applied_index: applied.index.get() })
}

pub(super) async fn nodes(
    node: Arc<Node>,
    request: ListRequest,
    timeout: Duration,
) -> Result<ListNodesResponse, Status> {
    let running = node.running()?;
    let applied = state(running, request.stale, timeout).await?;
    let mut nodes = all_nodes(running, &applied.state);
    if !request.stale {
        // The list is useful even without the load.
        let reports = running.inference.reports().cached(LEADER_TIMEOUT.min(timeout / 2)).await;
        add_load(&mut nodes, &reports.unwrap_or_default());
    }
    Ok(ListNodesResponse { nodes, applied_index: applied.index.get() })
}

/// Adds the reported load and GPUs to each live node. Dead nodes are skipped, because their last reports are outdated.
fn add_load(nodes: &mut [NodeWire], reports: &[NodeReport]) {
    for node in nodes.iter_mut().filter(|node| node.alive) {
        let report = reports.iter().find(|report| report.node_id == node.node_id);
        let gpus = report.into_iter().flat_map(|report| report.gpus.clone());
        let wire = |node_report::Gpu { number, uuid, memory_used_bytes, memory_total_bytes, problem }| Gpu {
            number,
            uuid,
            memory_used_bytes,
            memory_total_bytes,
            problem,
        };
        node.gpus = gpus.map(wire).collect();
        node.load = report.map(|report| {
            let machine = report.machine.unwrap_or_default();
            NodeLoad {
                cpu: machine.cpu,
                memory: machine.memory,
                disk_free: machine.disk_free,
                gpu_utilization: machine.gpu_utilization,
                gpu_memory: machine.gpu_memory,
                requests_per_second: Some(per_second(report, |_model_id| true)),
            }
        });
    }
}

/// All members, with what Raft and gossip on this node report about each.
pub(super) fn all_nodes(running: &RunningNode, state: &State) -> Vec<NodeWire> {
    let status = running.consensus.status();
    let health = running.peers.health().borrow().clone();
    let live = running.peers.live();
    let live = live.borrow();
    state.members.iter().map(|member| node_wire(member, &status, &live, &health)).collect()
}

fn node_wire(member: &Member, status: &RaftStatus, live: &LivePeers, health: &ClusterHealth) -> NodeWire {
    let seen = live.get(&member.node_id);
    let addresses = seen.map_or(&member.addresses, |peer| &peer.addresses);
    let role = if status.voters.contains(&member.node_id) { "voter" } else { "learner" };
    NodeWire {
        node_id: member.node_id.get(),
        peer_address: addresses.peer.clone(),
        grpc_address: addresses.grpc.clone(),
        rest_address: addresses.rest.clone(),
        metrics_address: addresses.metrics.clone(),
        role: role.into(),
        leader: status.leader == Some(member.node_id),
        draining: member.draining,
        non_voting: is_non_voting(member),
        problem: health.problems.get(&member.node_id).map(ToString::to_string).unwrap_or_default(),
        alive: seen.is_some(),
        max_feature_level: member.max_feature_level.get(),
        starling_version: member.starling_version.clone(),
        applied_index: seen.map_or(0, |peer| peer.applied_index),
        load: None,
        gpus: Vec::new(),
    }
}

/// Name of the rollout that controls a model's weights; empty if there is none.
fn owner(state: &State, model: &str) -> String {
    let owner = model.parse().ok().and_then(|model| state.rollouts.owner_of(&model));
    owner.map(|rollout| rollout.name.to_string()).unwrap_or_default()
}

fn route_wire(state: &State, model: &Model, route: &Route) -> RouteWire {
    RouteWire { owner: owner(state, model.name.as_str()), ..route_out::route(model, route) }
}

/// Converts a model's versions to protobuf. `absences` lists the nodes on which each version is missing.
fn versions_wire(
    running: &RunningNode,
    model: &Model,
    mut absences: BTreeMap<Ordinal, Vec<Absence>>,
) -> Vec<VersionWire> {
    let state = running.consensus.applied().state;
    let env = declared::env(&state, model.name.as_str());
    let view = running.inference.readiness_view();
    let versions = model.versions.values().map(|version| {
        let mut earlier =
            view.with_earlier_env(VersionId { model_id: model.id, ordinal: version.ordinal }, &env);
        earlier.retain(|(_, reason)| reason.is_empty() || has_traffic(&state, model, version.ordinal));
        let earlier =
            earlier.into_iter().map(|(node, reason)| VersionAbsence { node_id: node.get(), reason });
        let missing_on = absences.remove(&version.ordinal).unwrap_or_default().into_iter();
        let missing_on =
            missing_on.map(|Absence { node_id, reason }| VersionAbsence { node_id: node_id.get(), reason });
        VersionWire {
            missing_on: missing_on.collect(),
            earlier_env_on: earlier.collect(),
            ..version_wire(running, model, version)
        }
    });
    versions.collect()
}

fn version_wire(running: &RunningNode, model: &Model, version: &Version) -> VersionWire {
    let loaded_on = running.inference.loaded_on(model.name.as_str(), version.ordinal.get());
    let (phase, reason) = match &version.phase {
        Phase::Registered => ("registered", describe_load_failure(running, model, version)),
        Phase::Ready => ("ready", describe_load_failure(running, model, version)),
        Phase::Failed(reason) => ("failed", reason.clone()),
        Phase::Retired => ("retired", "another version has replaced it".to_owned()),
    };

    let classes = running.inference.classes(model, version);
    let notes = running.inference.notes(model.name.as_str(), version.ordinal.get());
    let warnings = BTreeSet::from_iter(notes.iter().flat_map(|notes| notes.faults.iter().cloned()));
    let details = notes.iter().flat_map(|notes| notes.details.iter().cloned().chain(notes.speed_note()));
    VersionWire {
        model: model.name.to_string(),
        ordinal: version.ordinal.get(),
        label: version.label.to_string(),
        sha256: version.digest.to_string(),
        size_bytes: version.size_bytes,
        memory_bytes: version.memory_bytes().unwrap_or(0),
        standing: version.traffic_loss().map_or("", starling_api::standing::loss_name).to_owned(),
        objection: model.objection(version).map(|it| it.label.to_string()).unwrap_or_default(),
        awaited: running
            .inference
            .readiness_view()
            .is_awaited(VersionId { model_id: model.id, ordinal: version.ordinal }),
        phase: phase.into(),
        reason,
        settings: Some(version_settings::from_stored(&version.settings)),
        inputs: version
            .signature
            .inputs
            .iter()
            .filter(|spec| !is_prompt_name(spec))
            .map(tensor_wire)
            .collect(),
        outputs: version.signature.outputs.iter().map(tensor_wire).collect(),
        loaded_on: loaded_on.into_iter().map(|node_id| node_id.get()).collect(),
        missing_on: Vec::new(),
        earlier_env_on: Vec::new(),
        usage: Vec::new(),
        idle: running.inference.is_idle(model.name.as_str(), version.ordinal.get()),
        classes: output_classes::to_wire(&classes),
        provenance: version.provenance.as_ref().map(starling_api::provenance::to_wire),
        is_detector: version.is_detector,
        json_outputs: version.json_outputs.clone(),
        column_order: version.column_order.clone(),
        time_inputs: Vec::from_iter(
            version
                .input_forms
                .times
                .clone()
                .into_iter()
                .map(|(name, zone)| starling_proto::admin::TimeInput { name, zone }),
        ),
        engine: running.inference.engine(model.name.as_str(), version.ordinal.get()).unwrap_or_default(),
        packages: running.inference.packages(model.name.as_str(), version.ordinal.get()),
        locked_packages: version.packages.iter().flat_map(|list| list.lines()).map(str::to_owned).collect(),
        warnings: warnings.into_iter().collect(),
        details: BTreeSet::from_iter(details).into_iter().collect(),
        batching_notice: running
            .inference
            .batching_notice(model.name.as_str(), version.ordinal.get())
            .unwrap_or_default(),
        origin: version.origin.as_deref().map(|origin| OriginWire {
            source: origin.address().to_owned(),
            fingerprint: origin.fingerprint().to_owned(),
            run: origin.run.clone().unwrap_or_default(),
        }),
    }
}

fn describe_load_failure(running: &RunningNode, model: &Model, version: &Version) -> String {
    let failure = running.inference.load_failure(model.name.as_str(), version.ordinal.get());
    failure.map(|(node_id, reason)| format!("node {node_id} does not have it: {reason}")).unwrap_or_default()
}

fn tensor_wire(spec: &TensorSpec) -> Tensor {
    Tensor { name: spec.name.clone(), datatype: spec.data_type.name().into(), shape: spec.shape.clone() }
}

#[cfg(test)]
mod tests {
    use starling_proto::peer::node_report::Machine;

    use super::*;

    #[test]
    fn a_live_node_has_the_load_that_it_reported() {
        let node = |node_id, alive| NodeWire { node_id, alive, ..NodeWire::default() };
        let mut nodes = [node(1, true), node(2, false), node(3, true)];
        let machine = Some(Machine { cpu: Some(0.5), disk_free: Some(0.25), ..Machine::default() });
        let report = |node_id| NodeReport { node_id, machine, ..NodeReport::default() };
        add_load(&mut nodes, &[report(1), report(2)]);
        let load = NodeLoad {
            cpu: Some(0.5),
            disk_free: Some(0.25),
            requests_per_second: Some(0.0),
            ..NodeLoad::default()
        };
        assert_eq!(nodes.map(|node| node.load), [Some(load), None, None]);
    }
}
