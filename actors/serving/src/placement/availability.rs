//! Determines whether a version can take traffic, by the state and by what the live nodes hold now. Commands, the
//! rollout controller and `starling status` all use this module.
//!
//! A model's route splits its traffic between versions by weight. A fence on the route makes all nodes switch weights
//! atomically. A resident version is one that a node never evicts to free memory.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use starling_domain::{Model, NodeId, Ordinal, Phase, Route, State};
use starling_proto::peer::NodeReport;

use super::assignment::{Assignments, budgets};
use super::footprint::{Footprint, Residents, binding_footprint};
use super::nodes::candidates;
use super::rank::rank;
use super::readiness_view::ReadinessView;
use crate::routing::idle_time::has_traffic;
use crate::routing::routing_table::VersionId;

/// Maximum number of different reasons that a verdict lists.
const REASONS_MAX: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Availability {
    /// A live node has the version loaded.
    Loaded,
    /// At least one of the version's nodes has not failed to load it.
    Loadable,
    /// The version fits into memory only by replacing the versions that lose all traffic.
    InPlace,
    /// The version cannot serve. Holds the nodes' reasons.
    Lost(String),
}

/// The effect of a command on the traffic of one model.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrafficChange {
    /// The versions whose weight rises, or that the route or a rollout newly names.
    pub gaining: Vec<Ordinal>,
    /// The versions that neither the route nor a rollout uses any more, so that their memory can be freed.
    pub freed: Vec<Ordinal>,
}

impl TrafficChange {
    /// `model` is the model as `after` has it.
    pub fn between(before: &State, after: &State, model: &Model) -> Self {
        let weight = |state: &State, ordinal| {
            state.routes.get(model.name.as_str()).map_or(0, |route| pending_weight(route, ordinal))
        };
        let mut change = Self::default();
        for &ordinal in model.versions.keys() {
            let had = has_traffic(before, model, ordinal);
            let has = has_traffic(after, model, ordinal);
            if has && (!had || weight(after, ordinal) > weight(before, ordinal)) {
                change.gaining.push(ordinal);
            } else if had && !has {
                change.freed.push(ordinal);
            }
        }
        change
    }

    /// The change that would give one version all weight, and end a running rollout.
    pub fn to(state: &State, model: &Model, target: Ordinal) -> Self {
        // A fence keeps the present weights until every node has the new version.
        let route = state.routes.get(model.name.as_str()).filter(|route| route.fence.is_none());
        // A version also stays in use if one of the route's extras, its rules and shadows, names it.
        let is_freed = |ordinal: &Ordinal| {
            *ordinal != target
                && has_traffic(state, model, *ordinal)
                && route.is_some_and(|it| !it.extras_name(*ordinal))
        };
        Self { gaining: vec![target], freed: model.versions.keys().copied().filter(is_freed).collect() }
    }
}

/// The weight that a version has once a pending atomic switch (fence) has taken effect.
pub fn pending_weight(route: &Route, ordinal: Ordinal) -> u32 {
    match route.fence.as_ref().and_then(|fence| fence.prepared.as_ref()) {
        Some(next) => {
            next.weights.iter().find(|(named, _)| *named == ordinal).map_or(0, |(_, weight)| weight.get())
        }
        None => route.weight_of(ordinal),
    }
}

/// A snapshot of the cluster. Reuse it for many queries.
pub struct PlacementView<'a> {
    pub state: &'a State,
    live: &'a BTreeSet<NodeId>,
    view: &'a ReadinessView,
    reports: &'a [NodeReport],
    /// The nodes that may get versions, and the assignment of versions to them.
    placement: OnceCell<(Vec<NodeId>, Assignments)>,
    /// For each node with a strict budget: the budget, and the versions that it never unloads for memory.
    capacities: OnceCell<BTreeMap<NodeId, Capacity>>,
}

struct Capacity {
    budget: u64,
    residents: Vec<(VersionId, Footprint)>,
}

impl<'a> PlacementView<'a> {
    pub fn new(state: &'a State, live: &'a BTreeSet<NodeId>, view: &'a ReadinessView) -> Self {
        Self { state, live, view, reports: &[], placement: OnceCell::new(), capacities: OnceCell::new() }
    }

    /// Also takes the health checks of remote services into account.
    #[must_use]
    pub fn with_reports(self, reports: &'a [NodeReport]) -> Self {
        Self { reports, ..self }
    }

    /// Whether every live node has reported its loaded versions.
    pub fn is_complete(&self) -> bool {
        self.live.iter().all(|node| self.view.node(*node).is_some())
    }

    pub fn is_held(&self, id: VersionId) -> bool {
        self.view.holders(id).iter().any(|holder| self.live.contains(&holder.node_id))
    }

    /// The live nodes that load the version when it is needed.
    pub fn nodes_of(&self, model: &Model, ordinal: Ordinal) -> Vec<NodeId> {
        let (nodes, assignments) = self.placement();
        assignments.nodes(model, ordinal, nodes)
    }

    /// `freed` are the versions of the model that would lose all traffic.
    pub fn availability(&self, model: &Model, ordinal: Ordinal, freed: &[Ordinal]) -> Availability {
        let id = VersionId { model_id: model.id, ordinal };
        let version = match model.versions.get(&ordinal) {
            None => return Availability::Lost("it was deleted".to_owned()),
            Some(version) => version,
        };
        if let Phase::Failed(reason) = &version.phase {
            return Availability::Lost(reason.clone());
        }
        if self.is_held(id) {
            return self.outage(id).map_or(Availability::Loaded, Availability::Lost);
        }

        let footprint = binding_footprint(version);
        let mut fits_in_place = false;
        let mut reasons: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
        for node in self.nodes_of(model, ordinal) {
            let failure = self.view.node(node).and_then(|report| report.failed.get(&id));
            let capacity = self.capacities().get(&node);
            let fits = |freed: &[Ordinal]| {
                capacity.is_none_or(|capacity| capacity.fits_budget(id, footprint, freed))
            };

            // If memory is the only obstacle, unloading `freed` may remove it.
            let reason = match failure {
                None if fits(&[]) => return Availability::Loadable,
                Some(failure) if !failure.lacks_memory => failure.reason.clone(),
                _ if !freed.is_empty() && fits(freed) => {
                    fits_in_place = true;
                    continue;
                }
                Some(failure) => failure.reason.clone() + self.eviction_hint(model),
                None => format!(
                    "the memory for models is too small for it (config key `model_memory`){}",
                    self.eviction_hint(model)
                ),
            };
            reasons.entry(reason).or_default().insert(node);
        }

        if fits_in_place {
            Availability::InPlace
        } else if reasons.is_empty() {
            // No node is known to be healthy, which is not the version's fault.
            Availability::Loadable
        } else {
            Availability::Lost(describe(&reasons))
        }
    }

    /// Whether every version with a weight is lost. A change of traffic then cannot make things worse.
    pub fn has_nothing_to_protect(&self, model: &Model) -> bool {
        let mut weights =
            self.state.routes.get(model.name.as_str()).into_iter().flat_map(|route| &route.weights);
        weights.all(|(ordinal, _)| matches!(self.availability(model, *ordinal, &[]), Availability::Lost(_)))
    }

    /// The problem of a remote version's service, if all live nodes see one.
    fn outage(&self, id: VersionId) -> Option<String> {
        let service = self.view.remote(id)?;
        let problem = |node: &NodeId| {
            self.reports.iter().find(|it| it.node_id == node.get())?.failing_remotes.get(service)
        };
        let problems: Vec<&String> = self.live.iter().map(problem).collect::<Option<_>>()?;
        Some(format!("its service '{service}' fails on all nodes: {}", problems.first()?))
    }

    /// A suffix for an out-of-memory reason that explains why a live version cannot be evicted, if that
    /// applies.
    fn eviction_hint(&self, model: &Model) -> &'static str {
        let Some(route) = self.state.routes.get(model.name.as_str()) else { return "" };
        if route.fence.is_some() {
            "; the route's fence keeps the live version loaded, so nothing can replace it"
        } else if !route.rules.is_empty() || !route.shadows.is_empty() {
            "; versions that a rule or a shadow names stay loaded, so nothing can replace them"
        } else {
            ""
        }
    }

    fn placement(&self) -> &(Vec<NodeId>, Assignments) {
        self.placement.get_or_init(|| {
            let nodes = candidates(self.state, self.live);
            let assignments = Assignments::new(self.state, &nodes);
            (nodes, assignments)
        })
    }

    fn capacities(&self) -> &BTreeMap<NodeId, Capacity> {
        self.capacities.get_or_init(|| {
            let mut capacities = BTreeMap::new();
            let (nodes, _) = self.placement();
            for (node, budget) in budgets(self.state, nodes) {
                let Some(report) = self.view.node(node).filter(|report| report.has_strict_budget) else {
                    continue;
                };
                let mut residents = Vec::new();
                for model in self.state.models.iter() {
                    for version in model.versions.values() {
                        let id = VersionId { model_id: model.id, ordinal: version.ordinal };
                        let is_there = report.loaded.contains_key(&id) || report.loading.contains(&id);
                        if is_there && rank(self.state, model, version).is_resident() {
                            residents.push((id, binding_footprint(version)));
                        }
                    }
                }
                capacities.insert(node, Capacity { budget, residents });
            }
            capacities
        })
    }
}

impl Capacity {
    /// Whether the version fits in the memory budget once the model's `freed` versions are unloaded.
    fn fits_budget(&self, id: VersionId, footprint: Footprint, freed: &[Ordinal]) -> bool {
        let mut staying = Residents::default();
        for (other, footprint) in &self.residents {
            let is_freed = other.model_id == id.model_id && freed.contains(&other.ordinal);
            if *other != id && !is_freed {
                staying.add(*footprint);
            }
        }
        staying.fit_with(footprint, self.budget)
    }
}

fn describe(reasons: &BTreeMap<String, BTreeSet<NodeId>>) -> String {
    let line = |(reason, nodes): (&String, &BTreeSet<NodeId>)| {
        format!("node {}: {reason}", Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(", "))
    };
    let mut lines = Vec::from_iter(reasons.iter().take(REASONS_MAX).map(line));
    lines.extend((reasons.len() > REASONS_MAX).then(|| "other nodes have further reasons".to_owned()));
    lines.join("; ")
}

#[cfg(test)]
mod tests;
