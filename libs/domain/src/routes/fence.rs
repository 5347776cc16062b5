//! Atomic traffic switches (fences). New weights are prepared on every node before they take effect on any.
//! A change is settled once the Raft log records that no node routes by older weights. A partitioned node, whose lease
//! has run out, is cut off and follows the fence's [`WhenCutOff`] policy.
//!
//! The leader's controller finds out which nodes have acknowledged what, and whose lease has run out. This
//! module only applies the result.

use serde::Serialize;

use super::super::rollouts::{self, Weights};
use super::super::{
    EntryContext, Epoch, Event, LogIndex, ModelName, NodeId, Ordinal, PartsPerMillion, Rejection, State,
};
use super::{Route, RouteEvent, set_weights};
use crate::codec::{Decode, Encode};

/// Maximum number of nodes that one event lists as delaying a switch. Further nodes are left out.
pub const AWAITED_MAX: usize = 16;
pub const REASON_CHARACTERS_MAX: usize = 300;

/// Behaviour of a node for requests to a fenced model once its lease has run out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum WhenCutOff {
    /// The node continues with the weights that it knows, and names their epoch in responses.
    #[default]
    Freeze,
    /// The stable version serves all requests.
    StableOnly,
    Refuse,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Fence {
    pub when_cut_off: WhenCutOff,
    /// Log index of the last change of the fence itself.
    pub since: LogIndex,
    /// No node applies anything older than this entry; 0 if nothing is known.
    pub settled: LogIndex,
    /// Version that serves on partitioned nodes that may use only the stable version. A switch back to it
    /// counts as a rollback.
    pub stable: Ordinal,
    /// The next weights, not yet in effect on any node.
    pub prepared: Option<PreparedWeights>,
    /// Nodes that delay the next step, if they have done so for a while.
    pub waits_for: Vec<PendingNode>,
}

/// Weights that wait until every node can apply them.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct PreparedWeights {
    /// Log index of the entry that brought the weights.
    pub at: LogIndex,
    /// Weights sorted by ordinal, without zeroes. They sum to 100%.
    pub weights: Weights,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct PendingNode {
    pub node: NodeId,
    #[serde(rename = "why")]
    pub reason: String,
}

/// Nodes whose state allowed a step. Every member is in one of the two lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FenceAcks {
    /// Nodes that have confirmed the change.
    pub acknowledged: Vec<NodeId>,
    /// Nodes whose lease has run out, so that they follow the fence's policy.
    pub cut_off: Vec<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FenceCommand {
    /// Adds, changes or removes the fence of a route.
    Set {
        model: ModelName,
        /// `None` removes the fence, and drops weights that were only prepared.
        when_cut_off: Option<WhenCutOff>,
    },
    /// Sent by the controller when every node can apply the prepared weights.
    Activate {
        model: ModelName,
        /// Log index of the entry that brought the weights.
        prepared_at: LogIndex,
        witnesses: FenceAcks,
    },
    /// Sent by the controller when no node applies anything older than the newest change.
    Settle {
        model: ModelName,
        /// Log index of the newest change.
        at: LogIndex,
        witnesses: FenceAcks,
    },
    /// Sent by the controller when the next step has to wait.
    Delay {
        model: ModelName,
        /// Nodes that delay the step.
        waits_for: Vec<PendingNode>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
pub enum FenceEvent {
    /// A fence was added, changed or removed.
    RouteFenced {
        model: ModelName,
        /// `None` if the fence was removed.
        when_cut_off: Option<WhenCutOff>,
    },
    /// New weights were prepared. They are not yet in effect on any node.
    RoutePrepared {
        model: ModelName,
        /// Weights sorted by ordinal, without zeroes.
        weights: Weights,
    },
    /// The prepared weights are in effect from this entry on.
    RouteActivated {
        model: ModelName,
        /// Weights sorted by ordinal, without zeroes.
        weights: Weights,
        witnesses: FenceAcks,
    },
    /// No node applies anything older than the entry `at` any more.
    RouteSettled {
        model: ModelName,
        /// Log index of the newest change of the route or its fence.
        at: LogIndex,
        witnesses: FenceAcks,
    },
    RouteDelayed {
        model: ModelName,
        waits_for: Vec<PendingNode>,
    },
}

impl WhenCutOff {
    /// Name in manifests.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Freeze => "freeze",
            Self::StableOnly => "stableOnly",
            Self::Refuse => "refuse",
        }
    }
}

impl FenceEvent {
    /// Name of the event in the history.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::RouteFenced { .. } => "RouteFenced",
            Self::RoutePrepared { .. } => "RoutePrepared",
            Self::RouteActivated { .. } => "RouteActivated",
            Self::RouteSettled { .. } => "RouteSettled",
            Self::RouteDelayed { .. } => "RouteDelayed",
        }
    }
}

impl Route {
    /// Log index of the last change of the route or its fence.
    pub fn newest_change(&self) -> LogIndex {
        let epoch = LogIndex::new(self.epoch.get());
        self.fence.as_ref().map_or(epoch, |fence| epoch.max(fence.since))
    }

    /// Whether the newest change is settled and no weights are pending. Always true for a route without a fence.
    pub fn is_settled(&self) -> bool {
        let newest = self.newest_change();
        self.fence.as_ref().is_none_or(|fence| fence.prepared.is_none() && fence.settled >= newest)
    }
}

pub(super) fn decide(state: &State, command: &FenceCommand) -> Result<Vec<Event>, Rejection> {
    let event = match command {
        FenceCommand::Set { model, when_cut_off } => {
            state.models.get(model.as_str()).ok_or_else(|| Rejection::UnknownModel(model.clone()))?;
            let route = state.routes.get(model.as_str()).ok_or_else(|| Rejection::NoRoute(model.clone()))?;
            let current = route.fence.as_ref().map(|fence| fence.when_cut_off);
            (current != *when_cut_off)
                .then(|| FenceEvent::RouteFenced { model: model.clone(), when_cut_off: *when_cut_off })
        }
        FenceCommand::Activate { model, prepared_at, witnesses } => {
            let prepared = fence_of(state, model).and_then(|fence| fence.prepared.as_ref());
            prepared.filter(|prepared| prepared.at == *prepared_at).map(|prepared| {
                let weights = prepared.weights.clone();
                let witnesses = witnesses.clone();
                FenceEvent::RouteActivated { model: model.clone(), weights, witnesses }
            })
        }
        FenceCommand::Settle { model, at, witnesses } => {
            let route = state.routes.get(model.as_str());
            let is_due = route.is_some_and(|route| route.newest_change() == *at && !route.is_settled());
            (is_due && fence_of(state, model).is_some_and(|fence| fence.prepared.is_none())).then(|| {
                FenceEvent::RouteSettled { model: model.clone(), at: *at, witnesses: witnesses.clone() }
            })
        }
        FenceCommand::Delay { model, waits_for } => {
            let waits_for: Vec<PendingNode> =
                waits_for.iter().take(AWAITED_MAX).map(PendingNode::shortened).collect();
            let route = state.routes.get(model.as_str()).filter(|route| !route.is_settled());
            let known = route.and_then(|route| route.fence.as_ref()).map(|fence| &fence.waits_for);
            known
                .filter(|known| **known != waits_for)
                .map(|_| FenceEvent::RouteDelayed { model: model.clone(), waits_for })
        }
    };
    Ok(event.into_iter().map(|event| Event::Route(RouteEvent::Fence(event))).collect())
}

/// Decides new weights for a fenced route. Weights that give the stable version all traffic, or that are
/// already in effect, take effect at once. Others are prepared first.
pub(super) fn decide_weights(
    model: &ModelName,
    route: &Route,
    fence: &Fence,
    weights: Weights,
) -> Vec<Event> {
    if fence.prepared.as_ref().is_some_and(|prepared| prepared.weights == weights) {
        return vec![];
    }
    let event = if is_rollback(route, fence, &weights) {
        RouteEvent::RouteSet { model: model.clone(), weights }
    } else {
        RouteEvent::Fence(FenceEvent::RoutePrepared { model: model.clone(), weights })
    };
    vec![Event::Route(event)]
}

fn is_rollback(route: &Route, fence: &Fence, weights: &Weights) -> bool {
    *weights == route.weights || *weights == [(fence.stable, PartsPerMillion::ALL)]
}

pub(super) fn evolve(state: &mut State, context: &EntryContext, event: &FenceEvent) {
    match event {
        FenceEvent::RouteFenced { model, when_cut_off } => {
            let rollout_stable = state.rollouts.owner_of(model).map(|rollout| rollout.stable());
            update(state, model, |route| {
                let since = context.log_index;
                route.fence = when_cut_off.map(|when_cut_off| match route.fence.take() {
                    Some(known) => Fence { when_cut_off, since, waits_for: Vec::new(), ..known },
                    None => Fence {
                        when_cut_off,
                        since,
                        settled: LogIndex::new(0),
                        stable: rollout_stable.unwrap_or_else(|| heaviest(&route.weights)),
                        prepared: None,
                        waits_for: Vec::new(),
                    },
                });
            });
        }
        FenceEvent::RoutePrepared { model, weights } => prepare(state, context, model, weights),
        FenceEvent::RouteActivated { model, weights, witnesses: _ } => {
            set_weights(state, Epoch::new(context.log_index.get()), model, weights);
            rollouts::stage_in_force(state, context, model);
        }
        FenceEvent::RouteSettled { model, at, witnesses: _ } => {
            let has_active_rollout = state.rollouts.owner_of(model).is_some();
            update(state, model, |route| {
                let Some(fence) = &mut route.fence else { return };
                fence.settled = *at;
                fence.waits_for.clear();
                if !has_active_rollout {
                    fence.stable = heaviest(&route.weights);
                }
            });
        }
        FenceEvent::RouteDelayed { model, waits_for } => update(state, model, |route| {
            if let Some(fence) = &mut route.fence {
                fence.waits_for.clone_from(waits_for);
            }
        }),
    }
}

/// Sets the next weights of a fenced route. They replace others that were only prepared.
pub(in super::super) fn prepare(
    state: &mut State,
    context: &EntryContext,
    model: &ModelName,
    weights: &Weights,
) {
    update(state, model, |route| {
        if let Some(fence) = &mut route.fence {
            fence.prepared = Some(PreparedWeights { at: context.log_index, weights: weights.clone() });
            fence.waits_for.clear();
        }
    });
}

/// Whether new weights for a rollout's stage must be prepared first.
pub(in super::super) fn must_prepare_weights(state: &State, model: &ModelName, weights: &Weights) -> bool {
    state.routes.get(model.as_str()).is_some_and(|route| route.fence.is_some() && route.weights != *weights)
}

/// Called when a rollout is over. The version that got the route becomes the stable one.
pub(in super::super) fn update_stable_version(state: &mut State, model: &ModelName) {
    if fence_of(state, model).is_none() {
        return;
    }
    update(state, model, |route| {
        if let Some(fence) = &mut route.fence {
            fence.stable = heaviest(&route.weights);
        }
    });
}

fn fence_of<'a>(state: &'a State, model: &ModelName) -> Option<&'a Fence> {
    state.routes.get(model.as_str())?.fence.as_ref()
}

fn update(state: &mut State, model: &ModelName, change: impl FnOnce(&mut Route)) {
    let Some(route) = state.routes.get(model.as_str()) else { return };
    let mut route = Route::clone(route);
    change(&mut route);
    state.routes.insert(model.clone(), route);
}

/// Version with the largest weight; the oldest one if several have it.
fn heaviest(weights: &[(Ordinal, PartsPerMillion)]) -> Ordinal {
    let rank = |(ordinal, weight): &&(Ordinal, PartsPerMillion)| (*weight, std::cmp::Reverse(*ordinal));
    weights.iter().max_by_key(rank).map_or(Ordinal::new(0), |(ordinal, _)| *ordinal)
}

impl PendingNode {
    fn shortened(&self) -> Self {
        Self { node: self.node, reason: self.reason.chars().take(REASON_CHARACTERS_MAX).collect() }
    }
}
