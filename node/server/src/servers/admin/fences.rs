//! Writes route changes. A route with a *fence* switches traffic atomically, so a write to it returns only when no node
//! uses the old route any more.

use std::sync::Arc;

use starling_domain::routes::fence::{FenceCommand, PendingNode, WhenCutOff};
use starling_domain::{
    Command, LogIndex, Model, ModelName, Ordinal, PartsPerMillion, Route, RouteCommand, VersionRef,
};
use starling_proto::admin::{SetFenceRequest, WhenCutOff as WhenCutOffWire, WriteResponse};
use starling_raft::consensus::AppliedState;
use tonic::Status;

use super::invalid;
use crate::caller::Caller;
use crate::node::Node;
use crate::proposals::AdminWrite;
use crate::releases::checks::signature_compatibility;
use crate::releases::checks::traffic_rule::propose;
use crate::releases::push::lack_of_memory;
use crate::servers::rest::rows::preview;

pub(super) fn set_fence(request: &SetFenceRequest) -> Result<AdminWrite, Status> {
    let model = request.model.parse().map_err(invalid)?;
    let when_cut_off = match WhenCutOffWire::try_from(request.when_cut_off) {
        Ok(WhenCutOffWire::NoFence) => None,
        Ok(WhenCutOffWire::Freeze) => Some(WhenCutOff::Freeze),
        Ok(WhenCutOffWire::StableOnly) => Some(WhenCutOff::StableOnly),
        Ok(WhenCutOffWire::Refuse) => Some(WhenCutOff::Refuse),
        Err(_) => {
            return Err(invalid(format!(
                "when_cut_off: {} is none of 0 (no fence), 1 (freeze), 2 (stable only), 3 (refuse)",
                request.when_cut_off
            )));
        }
    };
    let command = FenceCommand::Set { model, when_cut_off };
    AdminWrite::new(&request.request_id, Command::Route(RouteCommand::Fence(command)))
}

/// Proposes a route change. Unless `force` is set, it must be compatible with the signature that clients use. If the
/// route has a fence, waits until every node uses the change, and returns the epoch that it created.
pub(super) async fn write_route(
    node: &Arc<Node>,
    caller: &Caller,
    write: AdminWrite,
    force: bool,
) -> Result<WriteResponse, Status> {
    let notice =
        signature_compatibility::check(node.running()?, &write.command, force, caller.timeout, preview)
            .await?;
    let reweighted_model = if let Command::Route(RouteCommand::Set { model, .. }) = &write.command {
        Some(model.clone())
    } else {
        None
    };
    let accepted = write_until_in_force(node, caller, write).await?;
    let running = node.running()?;
    let memory_warning = reweighted_model.and_then(|model| {
        let route = running.consensus.applied().state.routes.get(model.as_str())?.clone();
        lack_of_memory(running, model.as_str(), |ordinal| route.names(ordinal))
    });
    let warning = (!accepted.notice.is_empty()).then_some(accepted.notice);
    let notice = signature_compatibility::joined(notice, warning);
    let notice = if accepted.changed {
        signature_compatibility::joined(notice, memory_warning)
    } else {
        String::new()
    };
    Ok(WriteResponse { notice, ..accepted })
}

async fn write_until_in_force(
    node: &Arc<Node>,
    caller: &Caller,
    write: AdminWrite,
) -> Result<WriteResponse, Status> {
    let (model, weights) = match &write.command {
        Command::Route(RouteCommand::Set { model, weights, .. }) => (model.clone(), Some(weights.clone())),
        Command::Route(
            RouteCommand::Configure { model, .. } | RouteCommand::Fence(FenceCommand::Set { model, .. }),
        ) => (model.clone(), None),
        _ => return Ok(propose(node, caller, write).await?),
    };

    let accepted = propose(node, caller, write).await?;
    let settled = wait_until_settled(node, caller, &model, LogIndex::new(accepted.log_index)).await?;
    let Some((stored_model, route)) = model_and_route(&settled, &model) else { return Ok(accepted) };
    if !accepted.changed {
        // An earlier entry already set this route, so its epoch is returned.
        return Ok(WriteResponse { log_index: route.epoch.get(), ..accepted });
    }
    if route.fence.is_none() {
        return Ok(accepted);
    }

    match weights {
        None => Ok(accepted),
        Some(weights) if is_in_force(stored_model, route, &weights) => {
            Ok(WriteResponse { log_index: route.epoch.get(), ..accepted })
        }
        Some(_) => Err(Status::aborted(format!(
            "another change of the route of model '{model}' replaced this one before it was in force; \
             `starling route show {model}` shows the current route"
        ))),
    }
}

/// Waits until no change of the model's route is pending, and returns the state.
async fn wait_until_settled(
    node: &Node,
    caller: &Caller,
    model: &ModelName,
    from: LogIndex,
) -> Result<AppliedState, Status> {
    let mut applied = node.running()?.consensus.watch_applied();
    let is_settled = |applied: &AppliedState| {
        applied.index >= from && model_and_route(applied, model).is_none_or(|(_, route)| route.is_settled())
    };
    let settled = async { applied.wait_for(is_settled).await.map(|applied| applied.clone()) };
    if let Ok(settled) = tokio::time::timeout(caller.timeout, settled).await {
        return settled.map_err(|_| Status::unavailable("this node is stopping; try another one"));
    }
    let pending_nodes = model_and_route(&applied.borrow(), model)
        .map(|(_, route)| describe_fence_wait(route))
        .unwrap_or_default();
    Err(Status::deadline_exceeded(format!(
        "the route of model '{model}' is written, and not in force on every node after {:?}{pending_nodes}; \
         the switch continues in the background: `starling route show {model}` shows its status",
        caller.timeout
    )))
}

fn describe_fence_wait(route: &Route) -> String {
    let waits_for = route.fence.as_ref().map(|fence| &fence.waits_for[..]).unwrap_or_default();
    let nodes: Vec<String> =
        waits_for.iter().map(|PendingNode { node, reason }| format!("node {node} ({reason})")).collect();
    if nodes.is_empty() { String::new() } else { format!(": it waits for {}", nodes.join(", ")) }
}

fn model_and_route<'a>(applied: &'a AppliedState, name: &ModelName) -> Option<(&'a Model, &'a Route)> {
    let model = applied.state.models.get(name.as_str())?;
    Some((model, applied.state.routes.get(name.as_str())?))
}

fn is_in_force(model: &Model, route: &Route, wanted: &[(VersionRef, PartsPerMillion)]) -> bool {
    let weighted = wanted.iter().filter(|(_, weight)| weight.get() > 0);
    let mut wanted: Vec<(Ordinal, PartsPerMillion)> =
        weighted.filter_map(|(version, weight)| Some((model.version(version)?.ordinal, *weight))).collect();
    wanted.sort_unstable();
    wanted == route.weights
}
