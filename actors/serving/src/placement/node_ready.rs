//! Decides whether this node is ready, which means that it can serve what the other nodes can. If no node has a
//! version, all nodes stay ready, and only the model is reported as not ready. A starting node also waits for the
//! versions that are placed on it, so that a rolling restart does not stop the last node that has them loaded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::{ModelName, NodeId, Phase};

use super::model_changes::ModelChanges;
use super::readiness_view::{NodeReadiness, ReadinessView};
use crate::routing::routing_table::{RoutedModel, RoutedVersion, RoutingTable, VersionId};

/// Longest time that a starting node waits for its peers' reports. After this, unresponsive peers count as
/// absent.
const PEER_DISCOVERY_TIME: Duration = Duration::from_secs(10);
/// If some versions can already answer, the node waits no longer than this for versions that no node has yet.
const OTHERS_WAIT_FOR: Duration = Duration::from_secs(30);
/// Maximum number of characters of a load failure that are shown.
const REASON_CHARS_MAX: usize = 300;

pub(crate) struct ReadinessInput<'a> {
    pub(crate) table: &'a RoutingTable,
    pub(crate) view: &'a ReadinessView,
    /// The report of this node; `None` until it knows which versions are placed on it.
    pub(crate) own: Option<&'a NodeReadiness>,
    pub(crate) members: &'a BTreeSet<NodeId>,
    /// Without a quorum, other nodes may have versions that this node does not see.
    pub(crate) has_quorum: bool,
    /// Time of the evaluation. The node has caught up with the log by then, and knows which versions there
    /// are.
    pub(crate) now: Instant,
    /// Longest time that loading a version may take.
    pub(crate) load_timeout: Duration,
}

/// Data that a node keeps from one evaluation to the next.
#[derive(Debug, Default)]
pub(crate) struct NodeReady {
    /// Time when the node first knew which versions there are.
    known_since: Option<Instant>,
    /// Whether the node has been ready before. Only until then does it wait for versions that are being
    /// loaded.
    was_ready: bool,
    changes: ModelChanges,
    /// Versions that routes name and no known node can serve, by model.
    missing: BTreeMap<ModelName, Vec<Arc<RoutedVersion>>>,
    /// Missing versions that keep this node from being ready. A version leaves this map when the node stops waiting
    /// for it, usually because no other node has it either.
    awaited: BTreeMap<VersionId, Arc<RoutedVersion>>,
    /// Versions that have failed to load here since the start. The node does not wait for further attempts.
    failed_here: BTreeSet<VersionId>,
    /// One of the versions that the starting node waits for because it is loading them itself.
    loading_here: Option<Arc<RoutedVersion>>,
}

impl NodeReady {
    /// Whether the node is ready now. Checks only the models that have changed.
    pub(crate) fn evaluate_readiness(&mut self, input: &ReadinessInput<'_>) -> bool {
        let known_for = input.now.duration_since(*self.known_since.get_or_insert(input.now));
        let was_ready = self.was_ready;
        let can_stop_waiting = |version: &RoutedVersion| {
            if was_ready { input.has_quorum } else { input.has_been_given_up(version, known_for) }
        };
        // Changed versions are checked at once, because an older release reports a load failure only until its retry.
        for version in self.update(input.table, input.view) {
            if can_stop_waiting(&version) {
                self.awaited.remove(&version.id);
            }
        }
        while self.awaited.first_key_value().is_some_and(|(_, version)| can_stop_waiting(version)) {
            self.awaited.pop_first();
        }
        self.loading_here = None;
        let has_loaded = was_ready || known_for >= input.load_timeout || self.has_loaded(input);
        let is_ready = has_loaded && self.awaited.is_empty();
        self.was_ready |= is_ready;
        is_ready
    }

    /// Whether this node has loaded the routed versions that are placed on it, or has failed to.
    fn has_loaded(&mut self, input: &ReadinessInput<'_>) -> bool {
        let Some(own) = input.own else { return false };
        self.failed_here.extend(own.failed.keys());
        let mut routed = input.table.models().flat_map(|model| model.versions_in_route());
        let is_awaited = |id: &VersionId| own.loading.contains(id) && !self.failed_here.contains(id);
        self.loading_here = routed.find(|version| is_awaited(&version.id)).cloned();
        self.loading_here.is_none()
    }

    /// Names a version whose loading kept the node from being ready at the last evaluation.
    pub(crate) fn awaited_load(&self) -> Option<String> {
        let RoutedVersion { key, version, .. } = &**self.loading_here.as_ref()?;
        Some(format!("this node is still loading version '{}' of model '{}'", version.label, key.model))
    }

    /// Returns the missing versions of all models, in order of name.
    pub(crate) fn missing_versions(
        &mut self,
        table: &RoutingTable,
        view: &ReadinessView,
    ) -> Vec<MissingVersion> {
        self.update(table, view);
        missing_versions(self.missing.keys().filter_map(|name| table.model(name.as_str())), view)
    }

    /// Updates `missing` and `awaited` for the models that have changed, and returns their missing versions.
    fn update(&mut self, table: &RoutingTable, view: &ReadinessView) -> Vec<Arc<RoutedVersion>> {
        let mut changed = Vec::new();
        for name in self.changes.take(table.state(), view) {
            let before = self.missing.remove(&name).unwrap_or_default();
            let mut not_awaited = Vec::new();
            for version in before {
                if self.awaited.remove(&version.id).is_none() {
                    not_awaited.push(version.id);
                }
            }
            for version in missing(table.model(name.as_str()).into_iter(), view) {
                if !not_awaited.contains(&version.id) {
                    self.awaited.insert(version.id, Arc::clone(version));
                }
                self.missing.entry(name.clone()).or_default().push(Arc::clone(version));
                changed.push(Arc::clone(version));
            }
        }
        changed
    }
}

impl ReadinessInput<'_> {
    /// Whether a starting node may stop waiting for a missing version. It may if the version has failed and no peer has
    /// it, or if the wait has timed out.
    fn has_been_given_up(&self, version: &RoutedVersion, known_for: Duration) -> bool {
        let all_are_reachable = self.members.iter().all(|member| self.view.node(*member).is_some());
        let has_failed = matches!(version.version.phase, Phase::Failed(_) | Phase::Retired)
            || self.view.failure(version.id).is_some();
        let nobody_else_has_it = all_are_reachable || known_for >= PEER_DISCOVERY_TIME;
        let timeout = if self.view.has_holders() { OTHERS_WAIT_FOR } else { self.load_timeout };
        (has_failed && nobody_else_has_it) || known_for >= timeout.min(self.load_timeout)
    }
}

/// Versions that the routes of these models name, but that no known node has loaded or would load on demand.
fn missing<'a>(
    models: impl Iterator<Item = &'a Arc<RoutedModel>>,
    view: &ReadinessView,
) -> impl Iterator<Item = &'a Arc<RoutedVersion>> {
    models.flat_map(|model| model.versions_in_route()).filter(|version| !view.can_serve(version))
}

/// A version that a route names, but no node has loaded, described for users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingVersion {
    model: String,
    label: String,
    reason: String,
}

impl fmt::Display for MissingVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "version '{}' of model '{}': {}", self.label, self.model, self.reason)
    }
}

/// Returns the missing versions of these models, in their order.
pub(crate) fn missing_versions<'a>(
    models: impl Iterator<Item = &'a Arc<RoutedModel>>,
    view: &ReadinessView,
) -> Vec<MissingVersion> {
    missing(models, view)
        .map(|version| MissingVersion {
            model: version.key.model.to_string(),
            label: version.version.label.to_string(),
            reason: missing_reason(version, view),
        })
        .collect()
}

/// Describes why no node serves a version that should be loaded.
pub(crate) fn missing_reason(version: &RoutedVersion, view: &ReadinessView) -> String {
    let on_node = |(node, failure): (NodeId, &super::readiness_view::LoadFailure)| {
        let reason = failure.reason.split_whitespace().collect::<Vec<_>>().join(" ");
        let reason: String = reason.chars().take(REASON_CHARS_MAX).collect();
        format!("; node {node}: {reason}")
    };
    let failure = view.failure(version.id).map(on_node).unwrap_or_default();
    format!("no live node has it loaded{failure}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::readiness_view::LoadFailure;
    use crate::routing::test_states::TestState;

    const HERE: u64 = 1;
    const PEER: u64 = 2;
    const LOAD_TIMEOUT: Duration = Duration::from_secs(300);

    /// Two nodes, and the routed models `digits` and `irises`.
    struct Scene {
        table: RoutingTable,
        view: ReadinessView,
        has_quorum: bool,
        now: Instant,
        node: NodeReady,
    }

    impl Scene {
        fn start() -> Self {
            let mut cluster = TestState::default();
            for model in ["digits", "irises"] {
                let first = cluster.register(model);
                cluster.ready(model, first);
            }
            let table = RoutingTable::default().updated(&cluster.state).unwrap();
            let view = ReadinessView::default();
            let now = Instant::now();
            let node = NodeReady::default();
            Self { table, view, has_quorum: true, now, node }
        }

        fn id(&self, model: &str) -> VersionId {
            self.table.model(model).unwrap().versions().next().unwrap().id
        }

        /// Reports the models that a node has loaded, and those that it could not load.
        fn report(&mut self, node: u64, loaded: &[&str], failed: &[&str]) {
            let failure = || LoadFailure::new("no such\n operator", false);
            let readiness = NodeReadiness {
                loaded: loaded.iter().map(|model| (self.id(model), 8_u32)).collect(),
                failed: failed.iter().map(|model| (self.id(model), failure())).collect(),
                ..NodeReadiness::default()
            };
            self.view = self.view.with(NodeId::new(node), readiness, 0).unwrap_or_else(|| self.view.clone());
        }

        /// Reports that this node is loading a model, and has no other.
        fn loads(&mut self, model: &str) {
            let readiness =
                NodeReadiness { loading: imbl::OrdSet::unit(self.id(model)), ..NodeReadiness::default() };
            self.view = self.view.with(NodeId::new(HERE), readiness, 0).unwrap();
        }

        fn is_ready(&mut self) -> bool {
            self.node.evaluate_readiness(&ReadinessInput {
                table: &self.table,
                view: &self.view,
                own: self.view.node(NodeId::new(HERE)),
                members: &BTreeSet::from([NodeId::new(HERE), NodeId::new(PEER)]),
                has_quorum: self.has_quorum,
                now: self.now,
                load_timeout: LOAD_TIMEOUT,
            })
        }
    }

    #[test]
    fn a_version_that_nobody_can_load_keeps_no_node_from_being_ready_and_is_named() {
        let mut input = Scene::start();
        input.report(HERE, &["digits"], &["irises"]);
        assert!(!input.is_ready(), "the other node may have it");
        input.report(PEER, &["digits"], &["irises"]);
        assert!(input.is_ready());
        let named: Vec<String> =
            missing_versions(input.table.models(), &input.view).iter().map(ToString::to_string).collect();
        assert_eq!(
            named,
            ["version 'v1' of model 'irises': no live node has it loaded; node 1: no such operator"]
        );
        // Both nodes try to load it again and again.
        input.report(HERE, &["digits"], &[]);
        assert!(input.is_ready());
    }

    #[test]
    fn a_node_that_starts_waits_for_what_is_being_loaded_and_for_what_its_peers_have() {
        let mut input = Scene::start();
        input.report(HERE, &["digits"], &[]);
        assert!(!input.is_ready());
        input.report(PEER, &["irises"], &[]);
        assert!(input.is_ready(), "the peer answers for it");
    }

    #[test]
    fn a_node_that_starts_waits_for_its_own_versions_although_a_peer_has_them() {
        let mut input = Scene::start();
        input.report(PEER, &["digits", "irises"], &[]);
        assert!(!input.is_ready(), "it does not know yet what is placed on it");
        input.loads("digits");
        input.now += OTHERS_WAIT_FOR;
        assert!(!input.is_ready());
        assert_eq!(
            input.node.awaited_load().unwrap(),
            "this node is still loading version 'v1' of model 'digits'"
        );
        input.report(HERE, &["digits"], &[]);
        assert!(input.is_ready());
        input.loads("irises");
        assert!(input.is_ready(), "a running node stays ready while it loads");
        assert_eq!(input.node.awaited_load(), None);
    }

    #[test]
    fn one_failure_or_the_load_timeout_ends_the_wait_for_an_own_version() {
        let mut hanging = Scene::start();
        hanging.report(PEER, &["digits", "irises"], &[]);
        hanging.loads("digits");
        assert!(!hanging.is_ready());
        hanging.now += LOAD_TIMEOUT;
        assert!(hanging.is_ready());

        let mut failing = Scene::start();
        failing.report(HERE, &[], &["digits"]);
        assert!(!failing.is_ready(), "the peer has not been heard");
        failing.report(PEER, &["digits", "irises"], &[]);
        failing.loads("digits");
        assert!(failing.is_ready());
    }

    #[test]
    fn a_node_that_starts_waits_no_longer_than_loading_may_take() {
        let mut input = Scene::start();
        input.report(HERE, &[], &[]);
        assert!(!input.is_ready());
        input.now += OTHERS_WAIT_FOR;
        assert!(!input.is_ready(), "there is nothing that it could answer");
        input.now += LOAD_TIMEOUT;
        assert!(input.is_ready());
    }

    #[test]
    fn what_answers_is_not_kept_from_clients_for_minutes_by_another_model() {
        let mut input = Scene::start();
        input.report(HERE, &["digits"], &[]);
        assert!(!input.is_ready());
        input.now += OTHERS_WAIT_FOR;
        assert!(input.is_ready());
    }

    #[test]
    fn a_version_that_goes_with_its_only_node_leaves_the_others_ready() {
        let mut input = Scene::start();
        input.report(HERE, &["digits"], &[]);
        input.report(PEER, &["irises"], &[]);
        assert!(input.is_ready());
        input.view = input.view.without(NodeId::new(PEER)).unwrap();
        assert!(input.is_ready());
        input.has_quorum = false;
        assert!(input.is_ready(), "it is known that nobody had it");
    }

    #[test]
    fn a_node_that_is_cut_off_from_those_who_have_a_version_is_not_ready() {
        let mut input = Scene::start();
        input.report(HERE, &["digits"], &[]);
        input.report(PEER, &["irises"], &[]);
        assert!(input.is_ready());
        input.has_quorum = false;
        input.view = input.view.without(NodeId::new(PEER)).unwrap();
        assert!(!input.is_ready());
        input.report(PEER, &["irises"], &[]);
        assert!(input.is_ready());
    }
}
