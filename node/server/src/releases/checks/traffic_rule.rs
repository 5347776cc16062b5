//! Delays every command that gives a version traffic until that version is loaded and can serve requests. If it cannot,
//! the live version keeps the traffic, and the caller gets the reason.
//!
//! A *verdict* is a version's `Availability`: `Loaded`, `Loadable` (next to the live version), `InPlace` (only after
//! the live version is unloaded) or `Lost` (it cannot serve).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use starling_api::{route_out, route_text};
use starling_domain::models::Phase;
use starling_domain::{
    Accepted, Command, Epoch, Model, ModelCommand, ModelName, NodeId, Ordinal, Rejection, RolloutCommand,
    RouteCommand, State, VersionRef,
};
use starling_proto::admin::WriteResponse;
use starling_rollouts::rollout::plan;
use starling_serving::placement::availability::{Availability, PlacementView, TrafficChange, pending_weight};
use starling_serving::placement::readiness_view::ReadinessView;
use starling_serving::routing::routing_table::VersionId;
use tokio::time::Instant;

use super::rollback::{compare_with_callers, live_nodes, reports_on};
use super::signature_compatibility::joined;
use crate::caller::{Caller, check_access};
use crate::error::{OperationError, Result};
use crate::node::{Node, RunningNode};
use crate::proposals::{AdminWrite, answer, submit};

/// How long to wait for the other nodes after the first has loaded a version, so that it does not get all requests.
pub(crate) const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(10);
/// The health of the nodes is read again after this time.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const OVERRIDE: &str = "`--allow-unavailable` moves the traffic anyway";

/// Proposes a command once the versions that gain traffic by it can serve requests.
pub(crate) async fn propose(node: &Arc<Node>, caller: &Caller, write: AdminWrite) -> Result<WriteResponse> {
    if !matches!(write.command, Command::Route(_) | Command::Rollout(_)) {
        return Ok(answer(&submit(node, caller, write).await?));
    }
    let running = node.running()?;
    let mut state = current_state(running, caller).await;
    check_access(&caller.models, &state, &write.command)?;
    // A retry of a request that was already decided needs no checks, because it gets the first response.
    if state.requests.response_to(write.request_id).is_some() {
        return Ok(answer(&submit(node, caller, write).await?));
    }
    while let Some((model, ordinal)) = blocking_retired_version(&state, &write.command) {
        state = unretire(node, caller, model, ordinal).await?;
    }
    let warning = if write.allows_unavailable || write.ignores_callers {
        None
    } else {
        check_callers(running, caller, &state, &write.command).await?
    };
    let notice = joined(warning.unwrap_or_default(), remaining_rules(&state, &write.command));
    let accepted = Box::pin(submit_when_loaded(node, caller, write, state)).await?;
    Ok(WriteResponse { notice, ..answer(&accepted) })
}

/// Warns of rules that keep sending requests to a version whose traffic the command takes away.
fn remaining_rules(state: &State, command: &Command) -> Option<String> {
    let after = state.after(command).ok()?;
    after.models_changed_since(state).into_iter().find_map(|name| {
        let model = after.models.get(name.as_str())?;
        let before = state.routes.get(name.as_str())?;
        let route = after.routes.get(name.as_str())?;
        let loses_traffic = |label: &str| {
            let mut losers =
                before.weights.iter().filter(|(ordinal, _)| pending_weight(route, *ordinal) == 0);
            losers.any(|(ordinal, _)| plan::label(model, *ordinal) == label)
        };
        route_text::remaining_rules(&route_out::route(model, route), loses_traffic)
    })
}

/// Asks the nodes to load the versions that gain traffic, and submits the command once all are loaded. Refuses it if
/// one cannot be loaded. If they fit into memory only after the live version is unloaded, `in_place` takes over.
async fn submit_when_loaded(
    node: &Arc<Node>,
    caller: &Caller,
    mut write: AdminWrite,
    mut state: Arc<State>,
) -> Result<Accepted> {
    let running = node.running()?;
    let initial_state = Arc::clone(&state);
    let deadline = Instant::now() + node.settings.load_timeout;

    // The guards keep the versions loaded until the command is committed.
    #[expect(clippy::collection_is_never_read)]
    let mut guards = Vec::new();
    let mut tried = BTreeSet::new();
    loop {
        let change = if write.allows_unavailable { None } else { change_by(&state, &write.command) };
        // Without a change there is nothing to wait for. An invalid command is submitted too, to get its rejection.
        let Some((model, change)) = change else {
            return submit(node, caller, write).await;
        };

        caller.models.check(model.name.as_str())?;
        let ids = Vec::from_iter(change.gaining.iter().map(|ordinal| id_of(&model, *ordinal)));
        let reports = reports_on(running, &ids, caller.timeout).await;
        let live = live_nodes(running);
        let view = running.inference.readiness_view();
        let (verdicts, has_nothing_to_protect) = {
            let placement = PlacementView::new(&state, &live, &view).with_reports(&reports);
            let with_availability =
                |ordinal: &Ordinal| (*ordinal, placement.availability(&model, *ordinal, &change.freed));
            let verdicts = change
                .gaining
                .iter()
                .map(with_availability)
                .filter(|(_, verdict)| *verdict != Availability::Loaded);
            let verdicts: BTreeMap<Ordinal, Availability> = verdicts.collect();
            let has_nothing_to_protect = !verdicts.is_empty() && placement.has_nothing_to_protect(&model);
            (verdicts, has_nothing_to_protect)
        };

        guards.extend(
            change
                .gaining
                .iter()
                .filter_map(|ordinal| running.inference.request_load(model.name.as_str(), *ordinal)),
        );

        if !tried.is_empty() {
            expect_epoch(&mut write.command, &initial_state);
        }

        // There is no reason to wait if all versions are loaded, or if the current route cannot serve requests either.
        if verdicts.is_empty() || has_nothing_to_protect {
            return submit(node, caller, write).await;
        }

        // A version that failed to load before this call may load now, so each version gets one new attempt.
        let may_still_load = |(ordinal, verdict): &(&Ordinal, &Availability)| {
            !tried.contains(*ordinal) || **verdict == Availability::Loadable
        };
        let pending = Vec::from_iter(verdicts.iter().filter(may_still_load).map(|(ordinal, _)| *ordinal));
        if let Some(&awaited) = pending.first() {
            if Instant::now() >= deadline {
                let reason = format!(
                    "it is not loaded after {:?} (config key `load_timeout`)",
                    node.settings.load_timeout
                );
                return Err(refusal(&model, awaited, &reason));
            }
            if pending.iter().all(|ordinal| tried.contains(ordinal)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            wait_for_attempts(running, &model, &pending, deadline).await;
            tried.extend(pending);
            state = current_state(running, caller).await;
            continue;
        }

        for (ordinal, verdict) in &verdicts {
            if let Availability::Lost(reason) = verdict {
                return Err(refusal(&model, *ordinal, reason));
            }
        }

        let replacement =
            in_place(Arc::clone(node), caller.clone(), write, state, model, verdicts.into_keys().collect());

        // The earlier split must be restored even if the caller has disconnected.
        let outcome = tokio::spawn(replacement).await;
        return outcome.map_err(|_| {
            OperationError::internal("the call failed with an internal error; see the log of this node")
        })?;
    }
}

/// Refuses to give weight back to a version that could not serve the recent requests. Returns a warning if not all of
/// them could be checked.
async fn check_callers(
    running: &RunningNode,
    caller: &Caller,
    state: &State,
    command: &Command,
) -> Result<Option<String>> {
    // `new_inputs::check_rollout` checks these commands more strictly.
    if matches!(command, Command::Rollout(RolloutCommand::Start { .. } | RolloutCommand::SetArms { .. })) {
        return Ok(None);
    }
    let (Some((model, change)), Ok(after)) = (change_by(state, command), state.after(command)) else {
        return Ok(None);
    };
    caller.models.check(model.name.as_str())?;
    let mut warning = None;
    for ordinal in change.gaining {
        let gets_weight =
            after.routes.get(model.name.as_str()).is_some_and(|route| pending_weight(route, ordinal) > 0);
        if gets_weight {
            let check = compare_with_callers(running, state, &model, ordinal).await;
            if let Some(counts) = check.obstacle {
                return Err(refusal(&model, ordinal, &joined(counts, check.warning)));
            }
            warning = warning.or(check.warning);
        }
    }
    Ok(warning)
}

/// Moves the traffic to versions that fit into memory only once the live ones are unloaded. Restores the weights if the
/// new versions fail to load.
async fn in_place(
    node: Arc<Node>,
    caller: Caller,
    write: AdminWrite,
    before: Arc<State>,
    model: Arc<Model>,
    awaited: Vec<Ordinal>,
) -> Result<Accepted> {
    let running = node.running()?;
    let name = model.name.as_str();
    let guards = Vec::from_iter(awaited.iter().map(|ordinal| running.inference.request_load(name, *ordinal)));
    let accepted = submit(&node, &caller, write).await?;

    let deadline = Instant::now() + node.settings.load_timeout;
    let mut failure = None;
    while Instant::now() < deadline {
        wait_for_attempts(running, &model, &awaited, deadline).await;
        let state = current_state(running, &caller).await;
        let live = live_nodes(running);
        let view = running.inference.readiness_view();
        let placement = PlacementView::new(&state, &live, &view);
        let verdicts =
            awaited.iter().map(|ordinal| (*ordinal, placement.availability(&model, *ordinal, &[])));
        // Picks a version that is not loaded, preferably one that has definitely failed.
        failure = verdicts
            .filter(|(_, verdict)| *verdict != Availability::Loaded)
            .max_by_key(|(_, it)| matches!(it, Availability::Lost(_)));
        if matches!(failure, None | Some((_, Availability::Lost(_)))) {
            break;
        }
    }

    let Some((ordinal, verdict)) = failure else { return Ok(accepted) };

    drop(guards);
    let weights = before.routes.get(name).into_iter().flat_map(|route| &route.weights);
    let restore = RouteCommand::Set {
        model: model.name.clone(),
        weights: weights.map(|(ordinal, weight)| (VersionRef::Ordinal(*ordinal), *weight)).collect(),
        expected_epoch: Some(Epoch::new(accepted.log_index.get())),
    };
    let restored = match submit(&node, &caller, AdminWrite::from(Command::Route(restore))).await {
        Ok(_) => "the earlier traffic split is restored".to_owned(),
        Err(error) => format!("the earlier traffic split was not restored: {error}"),
    };
    let reason = match verdict {
        Availability::Lost(reason) => reason,
        _ => format!("it is not loaded after {:?} (config key `load_timeout`)", node.settings.load_timeout),
    };

    let label = plan::label(&model, ordinal);
    tracing::warn!(
        model = name,
        version = label,
        restored,
        "a version has not loaded as a replacement for the live one"
    );

    Err(OperationError::FailedPrecondition(format!(
        "version '{label}' of model '{name}' has not loaded as a replacement for the live version, and \
         {restored}: {reason}"
    )))
}

/// Waits until each version is loaded on some node, or has failed another attempt on all of its nodes.
async fn wait_for_attempts(
    running: &RunningNode,
    model: &Model,
    ordinals: &[Ordinal],
    mut deadline: Instant,
) {
    let mut views = running.inference.watch_readiness();
    let initial_view = Arc::clone(&views.borrow());
    while Instant::now() < deadline {
        let state = running.consensus.applied().state;
        let live = live_nodes(running);
        let view = Arc::clone(&views.borrow_and_update());
        let (is_settled, has_stragglers) = {
            let placement = PlacementView::new(&state, &live, &view);
            let nodes = |ordinal: Ordinal| {
                placement.nodes_of(model, ordinal).into_iter().map(move |node| (node, id_of(model, ordinal)))
            };
            let is_held = |ordinal: &Ordinal| placement.is_held(id_of(model, *ordinal));
            let has_failed = |ordinal: &Ordinal| {
                nodes(*ordinal).all(|(node, id)| has_failed_again(&initial_view, &view, node, id))
            };
            let is_loading = |ordinal: &Ordinal| nodes(*ordinal).any(|(node, id)| view.is_loading(node, id));
            let is_settled = ordinals.iter().all(|it| is_held(it) || has_failed(it));
            // Stragglers are nodes that are still loading, although every version is already loaded somewhere.
            let has_stragglers = ordinals.iter().all(is_held) && ordinals.iter().any(is_loading);
            (is_settled, has_stragglers)
        };

        if is_settled && !has_stragglers {
            return;
        }

        if is_settled {
            deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
        }
        if let Ok(Err(_)) = tokio::time::timeout(POLL_INTERVAL, views.changed()).await {
            return;
        }
    }
}

fn has_failed_again(initial_view: &ReadinessView, now: &ReadinessView, node: NodeId, id: VersionId) -> bool {
    let attempt = |view: &ReadinessView| Some(view.node(node)?.failed.get(&id)?.attempt);
    // A version that fails after it was loaded has the attempt 0.
    attempt(now).is_some_and(|last| last == 0 || Some(last) != attempt(initial_view))
}

/// Reads the state linearizably. Without a quorum, returns the local state; the later proposal then reports the error.
pub(crate) async fn current_state(running: &RunningNode, caller: &Caller) -> Arc<State> {
    if running.consensus.status().has_quorum
        && let Ok(applied) = running.consensus.linearize(caller.timeout / 2).await
    {
        return applied.state;
    }
    running.consensus.applied().state
}

/// Returns how the command would shift a model's traffic. `None` if it would be rejected, or no version gains traffic.
fn change_by(state: &State, command: &Command) -> Option<(Arc<Model>, TrafficChange)> {
    let after = state.after(command).ok()?;
    after.models_changed_since(state).into_iter().find_map(|name| {
        let model = after.models.get(name.as_str())?;
        let change = TrafficChange::between(state, &after, model);
        (!change.gaining.is_empty()).then(|| (Arc::clone(model), change))
    })
}

/// Ties a delayed route change to the route revision (*epoch*) in `seen`, so that it cannot overwrite a later change.
fn expect_epoch(command: &mut Command, seen: &State) {
    if let Command::Route(
        RouteCommand::Set { model, expected_epoch, .. }
        | RouteCommand::Configure { model, expected_epoch, .. },
    ) = command
        && expected_epoch.is_none()
    {
        *expected_epoch = seen.routes.get(model.as_str()).map(|route| route.epoch);
    }
}

/// Returns the retired version because of which the state machine would reject the command.
fn blocking_retired_version(state: &State, command: &Command) -> Option<(ModelName, Ordinal)> {
    let Err(Rejection::VersionNotReady { model, label }) = state.after(command) else { return None };
    let version = state.models.get(model.as_str())?.version(&VersionRef::Label(label))?;
    (version.phase == Phase::Retired).then_some((model, version.ordinal))
}

/// Makes a retired version ready again without loading it, so that a failure to load does not mark it as failed.
async fn unretire(node: &Node, caller: &Caller, model: ModelName, ordinal: Ordinal) -> Result<Arc<State>> {
    let recall = ModelCommand::Recall { model: model.clone(), version: VersionRef::Ordinal(ordinal) };
    submit(node, caller, AdminWrite::from(Command::Model(recall))).await?;
    let ready = AdminWrite::from(Command::Model(ModelCommand::MarkReady { model, ordinal }));
    let index = submit(node, caller, ready).await?.log_index;
    let mut applied = node.running()?.consensus.watch_applied();
    let applied = applied.wait_for(|applied| applied.index >= index).await;
    applied
        .map(|applied| Arc::clone(&applied.state))
        .map_err(|_| OperationError::Unavailable("this node is stopping; try another one".to_owned()))
}

fn refusal(model: &Model, ordinal: Ordinal, reason: &str) -> OperationError {
    OperationError::FailedPrecondition(format!(
        "version '{}' of model '{}' cannot serve requests, so the traffic stays as it is: {reason}; with \
         `route set` and `rollout promote`, `abort` or `undo`, {OVERRIDE}",
        plan::label(model, ordinal),
        model.name
    ))
}

fn id_of(model: &Model, ordinal: Ordinal) -> VersionId {
    VersionId { model_id: model.id, ordinal }
}
