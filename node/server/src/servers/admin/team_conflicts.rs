//! Checks teams against each other, and against the names of jobs and rollouts.
//!
//! Two nodes can accept conflicting writes at the same moment. So each write is checked again when it is stored, and
//! the later one fails.

use std::sync::Arc;

use starling_control::teams::Team;
use starling_domain::{ResourceKey, State};
use starling_jobs::Job;
use starling_resources::document::spec;
use starling_resources::{Kind, all_of};
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tonic::Status;

use super::{invalid, lists};
use crate::caller::Caller;
use crate::node::Node;

/// Held from the check of a team or a job until it is stored, because `apply` sends its documents at once. Jobs
/// share it.
static TEAM_LOCK: RwLock<()> = RwLock::const_new(());

/// Must be held until the checked resource is stored.
pub(super) struct TeamGuard {
    _shared: Option<RwLockReadGuard<'static, ()>>,
    _exclusive: Option<RwLockWriteGuard<'static, ()>>,
}

/// Checks a team or a job before it is stored. Other kinds pass.
pub(super) async fn check_put(
    node: &Node,
    caller: &Caller,
    key: &ResourceKey,
    document: &str,
) -> Result<TeamGuard, Status> {
    let kind = key.kind.as_str();
    let guard = TeamGuard {
        _shared: if kind == Job::NAME { Some(TEAM_LOCK.read().await) } else { None },
        _exclusive: if kind == Team::NAME { Some(TEAM_LOCK.write().await) } else { None },
    };
    let Some(state) = state_for_kind(node, caller, kind).await? else { return Ok(guard) };

    let name = key.name.as_str();
    let checked = if kind == Team::NAME {
        let team = spec::<Team>(document).ok_or_else(|| invalid("the team cannot be read"))?;
        team.check_in_cluster(name, &state, node.settings.record_location.as_deref())
    } else {
        Team::check_model_of(name, &model_of_job(document)?, &state)
    };
    checked.map_err(invalid)?;
    Ok(guard)
}

/// Checks a team or a job that was just stored. Other kinds pass.
pub(super) async fn check_stored(
    node: &Node,
    caller: &Caller,
    key: &ResourceKey,
    document: &str,
) -> Result<(), Status> {
    let kind = key.kind.as_str();
    let Some(state) = state_for_kind(node, caller, kind).await? else { return Ok(()) };

    let name = key.name.as_str();
    if kind == Team::NAME {
        return Team::check_stored(name, &state).map_err(invalid);
    }
    Team::check_model_of(name, &model_of_job(document)?, &state).map_err(|error| {
        invalid(format!(
            "{error}. The team was applied at the same moment, so this job is stored; delete it if you rename it"
        ))
    })
}

/// Checks a rollout that has just started.
pub(super) async fn check_started(node: &Node, caller: &Caller, name: &str) -> Result<(), Status> {
    let Some(state) = state_with_teams(node, caller).await? else { return Ok(()) };
    let Some(rollout) = state.rollouts.get(name) else { return Ok(()) };

    Team::check_model_of(name, rollout.spec.model.as_str(), &state).map_err(|error| {
        invalid(format!(
            "rollout '{name}': {error}. The team was applied at the same moment, so this rollout has started; abort it if you rename it"
        ))
    })
}

fn model_of_job(document: &str) -> Result<String, Status> {
    spec::<Job>(document).map(|job| job.model).ok_or_else(|| invalid("the job cannot be read"))
}

/// `None` if a resource of this kind needs no check.
async fn state_for_kind(node: &Node, caller: &Caller, kind: &str) -> Result<Option<Arc<State>>, Status> {
    match kind {
        Team::NAME => current_state(node, caller).await.map(Some),
        Job::NAME => state_with_teams(node, caller).await,
        _ => Ok(None),
    }
}

/// `None` if this node knows no team, so that a cluster without teams does not wait for a linearizable read. A
/// conflict with the first team can then go unreported, but that team's alerts still skip the job or rollout.
async fn state_with_teams(node: &Node, caller: &Caller) -> Result<Option<Arc<State>>, Status> {
    let local_state = node.running()?.consensus.applied().state;
    if all_of::<Team>(&local_state).next().is_none() {
        return Ok(None);
    }
    current_state(node, caller).await.map(Some)
}

async fn current_state(node: &Node, caller: &Caller) -> Result<Arc<State>, Status> {
    Ok(lists::state(node.running()?, false, caller.timeout / 2).await?.state)
}
