//! Holds the reports of all nodes about the versions that they have loaded, and chooses the node that gets a request. A
//! holder is a node that has the version loaded. A version is unloaded after its idle time without requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use imbl::ordset::DiffItem;
use imbl::{OrdMap, OrdSet};
use starling_domain::changes::differences;
use starling_domain::models::OutputClasses;
use starling_domain::{ArtifactDigest, NodeId, Phase, State};
use starling_engine::{ModelEnv, Notes};
use tokio_util::sync::CancellationToken;

use crate::routing::routing_table::{RoutedVersion, VersionId};

/// Reason why a node could not load a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadFailure {
    /// Message of the component that refused the version.
    pub reason: String,
    /// Whether the runtime refused the file itself, so that fetching it again changes nothing.
    pub refused: bool,
    /// Differs for each failed load on a node. 0 if no further attempt can be distinguished from this one.
    pub attempt: u64,
    /// Whether the load failed only because it would exceed the memory budget.
    pub lacks_memory: bool,
}

impl LoadFailure {
    pub fn new(reason: impl Into<String>, refused: bool) -> Self {
        Self { reason: reason.into(), refused, attempt: 0, lacks_memory: false }
    }
}

/// The last `env` with which a node has tried to load a Python version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvReport {
    pub hash: String,
    /// Why the version still has an earlier one. Empty if the load has succeeded.
    pub failure: String,
}

impl EnvReport {
    pub(super) fn new(env: &ModelEnv, failure: &str) -> Self {
        Self { hash: env.hash(), failure: failure.to_owned() }
    }
}

/// Report of one node about its versions. Clones share their data. The node's load is kept separately, in
/// [`NodeLoad`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeReadiness {
    /// Versions that are loaded and warm, each with its maximum batch size.
    pub loaded: OrdMap<VersionId, u32>,
    /// Loaded versions that are not batched until the user declares that safe, each with advice on how to do so.
    pub batching_notices: OrdMap<VersionId, String>,
    /// Loaded tree models, each with the engine that runs it and the reason.
    pub engines: OrdMap<VersionId, String>,
    /// Loaded Python models, each with the versions of Python and of its packages.
    pub packages: OrdMap<VersionId, String>,
    /// Loaded versions with notes of their load.
    pub notes: OrdMap<VersionId, Notes>,
    pub envs: OrdMap<VersionId, EnvReport>,
    /// Loaded classifiers that name their classes.
    pub classes: OrdMap<VersionId, Arc<[OutputClasses]>>,
    /// Loaded remote versions, each with the name of its service.
    pub remotes: OrdMap<VersionId, String>,
    /// Versions that could not be loaded or do not work. A version stays among them until a load succeeds.
    pub failed: OrdMap<VersionId, LoadFailure>,
    /// Versions that are being fetched or loaded, perhaps after a failure.
    pub loading: OrdSet<VersionId>,
    /// Versions that requests at this node have asked for within the idle time, or are waiting for.
    pub in_use: OrdSet<VersionId>,
    /// Versions that requests at this node are waiting for.
    pub awaited: OrdSet<VersionId>,
    /// Versions that this node leaves unloaded for lack of memory, until a request waits for them. If the model has no
    /// idle time, the version stays in this set while it is being loaded again.
    pub displaced: OrdSet<VersionId>,
    /// Whether Python models run with the packages of the node's interpreter, whatever their files ask for.
    pub installs_nothing: bool,
    /// Whether the node refuses loads beyond its memory budget.
    pub has_strict_budget: bool,
}

/// Number of requests at a node: those that it has reported, and those that this node is sending to it.
#[derive(Debug, Default)]
pub struct NodeLoad {
    reported: AtomicU32,
    outstanding: AtomicU32,
    /// Cancelled when the readiness stream of the node is lost. The next stream gets a new `NodeLoad`.
    pub(crate) lost: CancellationToken,
}

/// A request on its way to a node. It counts until this is dropped.
#[derive(Debug)]
pub struct Outstanding(Arc<NodeLoad>);

#[derive(Debug, Clone)]
pub struct Replica {
    pub node_id: NodeId,
    pub load: Arc<NodeLoad>,
}

#[derive(Debug, Clone)]
struct NodeEntry {
    readiness: Arc<NodeReadiness>,
    load: Arc<NodeLoad>,
}

/// Reports of all nodes. The view is immutable, except for the loads.
#[derive(Debug, Clone, Default)]
pub struct ReadinessView {
    by_node: BTreeMap<NodeId, NodeEntry>,
    holders: OrdMap<VersionId, Arc<[Replica]>>,
}

impl NodeLoad {
    /// Sum of the requests that the node last reported, and of those that are on their way from here.
    pub(crate) fn estimate(&self) -> u32 {
        let outstanding = self.outstanding.load(Ordering::Relaxed);
        self.reported.load(Ordering::Relaxed).saturating_add(outstanding)
    }

    /// Counts a request that is being sent to the node.
    pub fn begin(self: &Arc<Self>) -> Outstanding {
        self.outstanding.fetch_add(1, Ordering::Relaxed);
        Outstanding(Arc::clone(self))
    }
}

impl Drop for Outstanding {
    fn drop(&mut self) {
        self.0.outstanding.fetch_sub(1, Ordering::Relaxed);
    }
}

impl NodeReadiness {
    /// Versions that an older report describes differently. If this report was made from a clone of the older one,
    /// the comparison is fast, because it skips the data that they share.
    pub fn changed_since(&self, older: &Self) -> BTreeSet<VersionId> {
        let mut changed = BTreeSet::new();
        changed.extend(differences(&older.loaded, &self.loaded).map(|(id, _)| *id));
        changed.extend(differences(&older.batching_notices, &self.batching_notices).map(|(id, _)| *id));
        changed.extend(differences(&older.classes, &self.classes).map(|(id, _)| *id));
        changed.extend(differences(&older.engines, &self.engines).map(|(id, _)| *id));
        changed.extend(differences(&older.packages, &self.packages).map(|(id, _)| *id));
        changed.extend(differences(&older.notes, &self.notes).map(|(id, _)| *id));
        changed.extend(differences(&older.envs, &self.envs).map(|(id, _)| *id));
        changed.extend(differences(&older.remotes, &self.remotes).map(|(id, _)| *id));
        changed.extend(differences(&older.failed, &self.failed).map(|(id, _)| *id));
        let usage_changes = older.in_use.diff(&self.in_use).chain(older.awaited.diff(&self.awaited));
        let load_changes = older.loading.diff(&self.loading).chain(older.displaced.diff(&self.displaced));
        for item in load_changes.chain(usage_changes) {
            let (DiffItem::Add(id) | DiffItem::Remove(id)) = item;
            changed.insert(*id);
        }
        changed
    }

    /// Whether the version is loaded with different packages than its files ask for, because those have failed.
    pub fn has_fallen_back(&self, id: VersionId) -> bool {
        self.notes.get(&id).is_some_and(Notes::has_fallen_back)
    }

    /// Removes a version from every part of the report.
    pub fn remove(&mut self, id: VersionId) {
        self.loaded.remove(&id);
        self.batching_notices.remove(&id);
        self.engines.remove(&id);
        self.packages.remove(&id);
        self.notes.remove(&id);
        self.envs.remove(&id);
        self.classes.remove(&id);
        self.remotes.remove(&id);
        self.failed.remove(&id);
        self.loading.remove(&id);
        self.in_use.remove(&id);
        self.awaited.remove(&id);
        self.displaced.remove(&id);
    }
}

impl ReadinessView {
    /// Returns a view with the new report of a node. Returns `None` if the report has not changed; its load
    /// is noted all the same.
    pub fn with(&self, node_id: NodeId, readiness: NodeReadiness, in_flight: u32) -> Option<Self> {
        let known = self.by_node.get(&node_id);
        let load = known.map(|known| Arc::clone(&known.load)).unwrap_or_default();
        load.reported.store(in_flight, Ordering::Relaxed);
        if known.is_some_and(|known| *known.readiness == readiness) {
            return None;
        }
        let before = known.map(|known| known.readiness.loaded.clone()).unwrap_or_default();
        let mut view = self.clone();
        for (version, _) in differences(&before, &readiness.loaded) {
            let holder = Replica { node_id, load: Arc::clone(&load) };
            view.set_holder(*version, node_id, readiness.loaded.contains_key(version).then_some(holder));
        }
        view.by_node.insert(node_id, NodeEntry { readiness: Arc::new(readiness), load });
        Some(view)
    }

    /// Returns a view without a node, or `None` if the node is not in the view.
    pub fn without(&self, node_id: NodeId) -> Option<Self> {
        let known = self.by_node.get(&node_id)?;
        let mut view = self.clone();
        view.by_node.remove(&node_id);
        for version in known.readiness.loaded.keys() {
            view.set_holder(*version, node_id, None);
        }
        Some(view)
    }

    fn set_holder(&mut self, version: VersionId, node_id: NodeId, holder: Option<Replica>) {
        let others = self.holders(version).iter().filter(|other| other.node_id != node_id);
        let mut holders: Vec<Replica> = others.cloned().chain(holder).collect();
        holders.sort_unstable_by_key(|holder| holder.node_id);
        if holders.is_empty() {
            self.holders.remove(&version)
        } else {
            self.holders.insert(version, holders.into())
        };
    }

    /// The nodes that serve a version with the Python packages that its files declare.
    pub(super) fn holders_as_declared(&self, id: VersionId) -> impl Iterator<Item = NodeId> {
        let has_declared_packages = move |node: &NodeId| {
            self.node(*node).is_some_and(|node| !node.installs_nothing && !node.has_fallen_back(id))
        };
        self.holders(id).iter().map(|holder| holder.node_id).filter(has_declared_packages)
    }

    /// Whether some node serves the artifact with the Python packages that it declares. A worker process must then not
    /// fall back to other packages.
    pub fn serves_as_declared(&self, state: &State, digest: ArtifactDigest) -> bool {
        state.models.iter().any(|model| {
            let mut same = model.versions.values().filter(|version| version.digest == digest);
            same.any(|it| {
                self.holders_as_declared(VersionId { model_id: model.id, ordinal: it.ordinal })
                    .next()
                    .is_some()
            })
        })
    }

    /// Versions that any node describes differently than in an older view.
    pub fn changed_since(&self, older: &Self) -> BTreeSet<VersionId> {
        let nothing = NodeReadiness::default();
        let gone = older.nodes().filter(|node_id| !self.by_node.contains_key(node_id));
        let mut changed = BTreeSet::new();
        for node_id in self.nodes().chain(gone) {
            let before = older.node(node_id).unwrap_or(&nothing);
            changed.extend(self.node(node_id).unwrap_or(&nothing).changed_since(before));
        }
        changed
    }

    /// Returns the load of a node; `None` if it has sent no report.
    pub(super) fn load(&self, node_id: NodeId) -> Option<&NodeLoad> {
        self.by_node.get(&node_id).map(|known| &*known.load)
    }

    /// Returns the nodes that have sent a report, in order of id.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.by_node.keys().copied()
    }

    /// Returns the report of a node; `None` if it has sent none.
    pub fn node(&self, node_id: NodeId) -> Option<&NodeReadiness> {
        self.by_node.get(&node_id).map(|known| &*known.readiness)
    }

    pub fn has(&self, node_id: NodeId, version: VersionId) -> bool {
        self.node(node_id).is_some_and(|readiness| readiness.loaded.contains_key(&version))
    }

    pub fn is_loading(&self, node_id: NodeId, version: VersionId) -> bool {
        self.node(node_id).is_some_and(|readiness| readiness.loading.contains(&version))
    }

    /// Returns the nodes that have a version loaded, in order of id.
    pub fn holders(&self, version: VersionId) -> &[Replica] {
        self.holders.get(&version).map_or(&[], |holders| holders)
    }

    /// Whether any node has any version loaded.
    pub fn has_holders(&self) -> bool {
        !self.holders.is_empty()
    }

    /// Whether any node has had a request for the version within the idle time, or has one waiting.
    pub fn is_in_use(&self, version: VersionId) -> bool {
        self.by_node.values().any(|known| known.readiness.in_use.contains(&version))
    }

    /// Whether a request on any node is waiting for the version.
    pub fn is_awaited(&self, version: VersionId) -> bool {
        self.by_node.values().any(|known| known.readiness.awaited.contains(&version))
    }

    /// Whether a node leaves the version to others, for lack of memory.
    pub fn is_displaced(&self, node_id: NodeId, version: VersionId) -> bool {
        self.node(node_id).is_some_and(|report| report.displaced.contains(&version))
    }

    /// Whether no node has the version, but a request would have it loaded.
    pub fn is_available_on_demand(&self, version: &RoutedVersion) -> bool {
        let id = version.id;
        let is_loading = || self.nodes().any(|node_id| self.is_loading(node_id, id));
        let is_evicted = || self.nodes().any(|node_id| self.is_displaced(node_id, id));
        self.holders(id).is_empty()
            && if version.loads_on_demand {
                self.failure(id).is_none() || is_loading()
            } else {
                version.version.phase == Phase::Ready && is_evicted()
            }
    }

    /// Whether a request for the version can be answered, at once or after it has been loaded on demand.
    pub fn can_serve(&self, version: &RoutedVersion) -> bool {
        !self.holders(version.id).is_empty() || self.is_available_on_demand(version)
    }

    /// Maximum number of rows of one run, as reported by any node that has the version loaded.
    pub fn max_batch(&self, version: VersionId) -> Option<u32> {
        self.by_node.values().find_map(|known| known.readiness.loaded.get(&version).copied())
    }

    /// Explains why a version is not batched and how to change that, as reported by any node that has it
    /// loaded.
    pub fn batching_notice(&self, version: VersionId) -> Option<&str> {
        self.by_node
            .values()
            .find_map(|known| known.readiness.batching_notices.get(&version))
            .map(String::as_str)
    }

    /// The classes of a version, as reported by any node that has it loaded.
    pub fn classes(&self, version: VersionId) -> Option<&Arc<[OutputClasses]>> {
        self.by_node.values().find_map(|known| known.readiness.classes.get(&version))
    }

    /// Describes which engine runs a tree model, as reported by any node that has it loaded.
    pub fn engine(&self, version: VersionId) -> Option<&str> {
        self.by_node.values().find_map(|known| known.readiness.engines.get(&version)).map(String::as_str)
    }

    /// The service of a remote version, as reported by any node that has it loaded.
    pub fn remote(&self, version: VersionId) -> Option<&str> {
        self.by_node.values().find_map(|known| known.readiness.remotes.get(&version)).map(String::as_str)
    }

    /// The packages of a Python model. There are several lists if the nodes differ.
    pub fn packages(&self, version: VersionId) -> BTreeSet<&String> {
        self.by_node.values().filter_map(|known| known.readiness.packages.get(&version)).collect()
    }

    /// The nodes on which the version runs with another `env` than this one. A reason is empty while they load it.
    pub fn with_earlier_env(&self, version: VersionId, env: &ModelEnv) -> Vec<(NodeId, String)> {
        let hash = env.hash();
        let reports = self
            .by_node
            .iter()
            .filter_map(|(node, known)| Some((*node, known.readiness.envs.get(&version)?)));
        let earlier = |(node, report): (NodeId, &EnvReport)| {
            if report.hash != hash {
                return Some((node, String::new()));
            }
            (!report.failure.is_empty()).then(|| (node, report.failure.clone()))
        };
        reports.filter_map(earlier).collect()
    }

    /// The notes of each node about a version. Nodes may have different packages.
    pub fn notes(&self, version: VersionId) -> impl Iterator<Item = &Notes> {
        self.by_node.values().filter_map(move |known| known.readiness.notes.get(&version))
    }

    /// Returns a node that could not load the version, and the reason.
    pub fn failure(&self, version: VersionId) -> Option<(NodeId, &LoadFailure)> {
        self.by_node.iter().find_map(|(node_id, known)| {
            known.readiness.failed.get(&version).map(|reason| (*node_id, reason))
        })
    }
}

/// Picks two candidates at random, and returns the one with the lower load. This is nearly as good as
/// comparing all candidates, and keeps nodes from all choosing the same one. `random` is any number.
pub fn less_loaded_of_two(candidates: &[Replica], random: u64) -> Option<&Replica> {
    let count = candidates.len() as u64;
    if count == 0 {
        return None;
    }
    let first = random % count;
    if count == 1 {
        return candidates.first();
    }
    // The second candidate is picked from the others, so it differs from the first.
    let second = (first + 1 + (random / count) % (count - 1)) % count;
    let first = &candidates[first as usize];
    let second = &candidates[second as usize];
    Some(if second.load.estimate() < first.load.estimate() { second } else { first })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use starling_domain::Ordinal;

    use super::*;

    fn version(ordinal: u64) -> VersionId {
        VersionId { model_id: 1, ordinal: Ordinal::new(ordinal) }
    }

    fn node(id: u64) -> NodeId {
        NodeId::new(id)
    }

    fn loaded(ordinals: &[u64]) -> NodeReadiness {
        let loaded = ordinals.iter().map(|ordinal| (version(*ordinal), 8_u32)).collect();
        NodeReadiness { loaded, ..NodeReadiness::default() }
    }

    fn holder(id: u64, in_flight: u32) -> Replica {
        let load = NodeLoad::default();
        load.reported.store(in_flight, Ordering::Relaxed);
        Replica { node_id: node(id), load: Arc::new(load) }
    }

    #[test]
    fn holders_follow_the_reports_of_nodes() {
        let view = ReadinessView::default();
        let view = view.with(node(1), loaded(&[1, 2]), 0).unwrap();
        let view = view.with(node(2), loaded(&[2]), 0).unwrap();
        let of_second: Vec<NodeId> = view.holders(version(2)).iter().map(|holder| holder.node_id).collect();
        assert_eq!(of_second, [node(1), node(2)]);
        let view = view.without(node(1)).unwrap();
        assert!(view.holders(version(1)).is_empty());
        assert!(view.has(node(2), version(2)));
        assert!(view.without(node(1)).is_none());
    }

    #[test]
    fn a_repeated_report_changes_only_the_load_of_its_node() {
        let view = ReadinessView::default().with(node(1), loaded(&[1]), 3).unwrap();
        assert!(view.with(node(1), loaded(&[1]), 9).is_none());
        assert_eq!(view.holders(version(1))[0].load.estimate(), 9);
    }

    #[test]
    fn requests_on_their_way_count_until_they_are_dropped() {
        let holder = holder(1, 2);
        let on_its_way = holder.load.begin();
        assert_eq!(holder.load.estimate(), 3);
        drop(on_its_way);
        assert_eq!(holder.load.estimate(), 2);
    }

    #[test]
    fn nobody_is_chosen_from_nobody() {
        assert!(less_loaded_of_two(&[], 7).is_none());
    }

    proptest! {
        #[test]
        fn the_holders_always_match_the_latest_reports(
            reports in prop::collection::vec((0..4_u64, prop::option::of(prop::collection::vec(0..6_u64, 0..6))), 0..30),
        ) {
            let mut view = ReadinessView::default();
            for (node_id, ordinals) in reports {
                let newer = match ordinals {
                    Some(ordinals) => view.with(node(node_id), loaded(&ordinals), 0),
                    None => view.without(node(node_id)),
                };
                view = newer.unwrap_or(view);
                for id in (0..6).map(version) {
                    let holders: Vec<NodeId> = view.holders(id).iter().map(|holder| holder.node_id).collect();
                    prop_assert_eq!(holders, view.nodes().filter(|node| view.has(*node, id)).collect::<Vec<_>>());
                }
            }
        }

        #[test]
        fn of_two_the_less_loaded_is_chosen_whatever_the_draw(random in any::<u64>()) {
            let candidates = [holder(1, 5), holder(2, 1)];
            prop_assert_eq!(less_loaded_of_two(&candidates, random).unwrap().node_id, node(2));
        }

        #[test]
        fn the_busiest_of_many_is_never_chosen(random in any::<u64>()) {
            let candidates = [holder(1, 0), holder(2, 9), holder(3, 0), holder(4, 0)];
            prop_assert_ne!(less_loaded_of_two(&candidates, random).unwrap().node_id, node(2));
        }
    }
}
