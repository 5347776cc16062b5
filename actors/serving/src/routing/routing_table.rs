//! The routing data of all models, immutable and made from the replicated state. A request needs one load, one hash and
//! one look-up. A fence makes a route's traffic switch atomic across nodes. A node needs a lease from the leader to use
//! a fenced route.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use starling_domain::rollouts::Rollout;
use starling_domain::routes::fence::{Fence, WhenCutOff};
use starling_domain::{LogIndex, Model, ModelName, Ordinal, Phase, Route, State, Version, VersionRef};
use starling_engine::VersionKey;
use starling_engine::outputs::score::{Purpose, Score, choose_score};

use super::idle_time::idle_time;
use super::imported_numbers::number_in;
use super::lease::Lease;
use super::routed_rollout::RoutedRollout;
use super::routed_rules::{KnownConditions, RoutedRule, RoutedShadow};
use crate::default_streaks::DefaultStreaks;
use crate::request_schema::ranking::RankScoreError;
use crate::request_schema::recent_fields::RecentFields;
use crate::request_schema::{DeclaredFields, RequestSchema, declared};

/// Identifies a version across the cluster. Model ids and ordinals are never reused, so an id always means
/// the same artifact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VersionId {
    pub model_id: u64,
    pub ordinal: Ordinal,
}

/// Purpose of a hash-based assignment. Each purpose has its own salt, so that taking part in an experiment is
/// independent of the arm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HashPurpose {
    /// Choice of the version that answers.
    Arm,
    /// Choice of the routing keys that take part in an experiment.
    Enrolment,
}

impl HashPurpose {
    /// First byte of every salt for this purpose.
    pub(crate) fn salt_prefix(self) -> u8 {
        match self {
            Self::Arm => b'a',
            Self::Enrolment => b'e',
        }
    }
}

/// Salt for the hashes of one model for one purpose. It is the same on every node and at every epoch, unless
/// a rollout owns the route.
pub fn salt(purpose: HashPurpose, model_id: u64) -> [u8; 9] {
    let mut salt = [0; 9];
    salt[0] = purpose.salt_prefix();
    salt[1..].copy_from_slice(&model_id.to_le_bytes());
    salt
}

/// A version with values that every request would otherwise compute again.
#[derive(Debug)]
pub struct RoutedVersion {
    /// Cheap to compare.
    pub id: VersionId,
    /// The key that the version host uses.
    pub key: VersionKey,
    /// The version as stored in the replicated state.
    pub version: Arc<Version>,
    /// The ordinal as text, for the protocol field `model_version`.
    pub ordinal_text: String,
    /// Weight in the route as a probability; 0 if the route does not name the version.
    pub propensity: f64,
    /// Whether the version may be unloaded after some time without requests. If so, its requests are tracked.
    pub has_idle_time: bool,
    /// Whether the version is ready and may be unloaded, so that a request reloads it.
    pub loads_on_demand: bool,
    /// The schema of the whole model, which knows the fields of its other versions.
    pub schema: Arc<RequestSchema>,
    /// The schema for requests that name this version. Made when it is first asked for.
    pub(crate) pinned_schema: OnceLock<Arc<RequestSchema>>,
    /// The name of the output that is clearly the score, if there is one.
    pub(crate) score: Option<String>,
    /// Where the outputs hold the score for ranking; `None` if the model does not rank.
    pub(crate) rank_score: Option<Result<Score, RankScoreError>>,
}

/// Behaviour for requests to a fenced model while this node has no lease.
#[derive(Debug)]
pub struct RoutedFence {
    pub when_cut_off: WhenCutOff,
    /// The stable version; `None` if it no longer exists.
    pub stable: Option<Arc<RoutedVersion>>,
}

#[derive(Debug)]
pub struct RoutedModel {
    /// The model as stored in the replicated state.
    pub model: Arc<Model>,
    /// `None` until a version is ready.
    pub route: Option<Arc<Route>>,
    /// The rollout that owns the route, if any.
    pub rollout: Option<Arc<RoutedRollout>>,
    /// `None` if the route is valid even while this node is partitioned from the cluster.
    pub fence: Option<RoutedFence>,
    /// Salt for assigning the arm, from the rollout or else from the model.
    pub arm_salt: Vec<u8>,
    /// In the order in which they are tried.
    pub rules: Vec<RoutedRule>,
    /// Sorted by ordinal.
    pub shadows: Vec<Arc<RoutedShadow>>,
    /// The fields that callers may send.
    pub schema: Arc<RequestSchema>,
    /// Request fields that are declared in applied configuration documents, in addition to the model's inputs.
    pub declared: DeclaredFields,
    /// Whether a version has a label such as `version-3` from an import, and the model has no setting `mlserver`.
    pub(crate) has_imported_numbers: bool,
    pub(crate) recent_fields: Arc<RecentFields>,
    pub(crate) default_streaks: DefaultStreaks,
    by_ordinal: HashMap<Ordinal, Arc<RoutedVersion>>,
    by_label: HashMap<String, Arc<RoutedVersion>>,
}

impl RoutedModel {
    /// `previous` is an older entry of the same model. Unchanged parts are reused from it.
    fn new(
        state: &State,
        model: &Arc<Model>,
        route: Option<&Arc<Route>>,
        rollout: Option<&Rollout>,
        previous: Option<&Self>,
    ) -> Self {
        let declared = DeclaredFields::from_state(state, model.name.as_str());
        let schema = RequestSchema::with_declared(state, model, None, &declared);
        let unchanged = previous.map(|previous| &previous.schema).filter(|previous| ***previous == schema);
        let schema = unchanged.map_or_else(|| Arc::new(schema), Arc::clone);
        let same_model = previous.filter(|previous| previous.model.id == model.id);

        let weight_of = |ordinal| route.map_or(0, |route| route.weight_of(ordinal));
        let mut by_ordinal = HashMap::with_capacity(model.versions.len());
        let mut by_label = HashMap::with_capacity(model.versions.len());
        for version in model.versions.values() {
            let has_idle_time = !idle_time(state, model, version.ordinal).is_zero();
            let outputs = &version.signature.outputs;
            let classes = version.classes.as_deref().unwrap_or_default();
            let score = choose_score(outputs, classes, None, Purpose::Classification { positive: None });
            let routed = Arc::new(RoutedVersion {
                id: VersionId { model_id: model.id, ordinal: version.ordinal },
                key: VersionKey { model: model.name.clone(), ordinal: version.ordinal },
                version: Arc::clone(version),
                ordinal_text: version.ordinal.to_string(),
                propensity: f64::from(weight_of(version.ordinal)) / 1_000_000.0,
                has_idle_time,
                loads_on_demand: has_idle_time && version.phase == Phase::Ready,
                schema: Arc::clone(&schema),
                pinned_schema: OnceLock::new(),
                score: score.ok().map(|score| outputs[score.output].name.clone()),
                rank_score: schema.ranking.as_ref().map(|rules| rules.served_score_in(outputs, classes)),
            });

            by_label.insert(version.label.as_str().to_owned(), Arc::clone(&routed));
            by_ordinal.insert(version.ordinal, routed);
        }

        let routed_rollout = rollout.and_then(|rollout| {
            let stable = by_ordinal.get(&rollout.stable())?;
            Some(Arc::new(RoutedRollout::new(
                rollout,
                stable,
                model,
                same_model.and_then(|it| it.rollout.as_deref()),
            )))
        });
        let fence = route.and_then(|route| route.fence.as_ref()).map(|fence| {
            let stable = rollout.map_or(fence.stable, Rollout::stable);
            let stable = by_ordinal.get(&stable).filter(|stable| stable.version.phase == Phase::Ready);
            RoutedFence { when_cut_off: fence.when_cut_off, stable: stable.map(Arc::clone) }
        });
        let model_salt = || salt(HashPurpose::Arm, model.id).to_vec();
        let mut routed = Self {
            model: Arc::clone(model),
            route: route.map(Arc::clone),
            arm_salt: routed_rollout.as_ref().map_or_else(model_salt, |rollout| rollout.arm_salt().to_vec()),
            rollout: routed_rollout,
            fence,
            rules: Vec::new(),
            shadows: Vec::new(),
            schema,
            has_imported_numbers: declared.mlserver_output.is_none()
                && model.versions.values().any(|version| number_in(version.label.as_str()).is_some()),
            declared,
            recent_fields: same_model
                .map_or_else(Arc::default, |previous| Arc::clone(&previous.recent_fields)),
            default_streaks: DefaultStreaks::default(),
            by_ordinal,
            by_label,
        };

        if let Some(route) = route {
            routed.add_rules(route, previous);
            routed.add_shadows(route, rollout, previous);
        }

        routed
    }

    fn add_rules(&mut self, route: &Route, previous: Option<&Self>) {
        let previous = previous.map(Self::known_conditions).unwrap_or_default();
        for (index, rule) in (0..).zip(&route.rules) {
            // A version that a rule names cannot be deleted.
            let Some(version) = self.by_ordinal.get(&rule.version) else { continue };
            let conditions = previous.take(&rule.when, &self.model.name, &format!("rule '{}'", rule.name));
            self.rules.push(RoutedRule::new(index, rule, version, conditions));
        }
    }

    /// Adds the shadows of the route and the shadow of the rollout's current stage. A version gets only one
    /// copy of a request, so the rollout's shadow replaces the route's own shadow of the same version.
    fn add_shadows(&mut self, route: &Route, rollout: Option<&Rollout>, previous: Option<&Self>) {
        let previous = previous.map(Self::known_conditions).unwrap_or_default();
        let rollout_shadow = rollout.and_then(Rollout::shadow);
        let rollout_version = rollout_shadow.as_ref().map(|shadow| shadow.version);
        let route_shadows = route.shadows.iter().filter(|shadow| Some(shadow.version) != rollout_version);
        for shadow in route_shadows.chain(&rollout_shadow) {
            let Some(version) = self.by_ordinal.get(&shadow.version) else { continue };
            let owner_description = format!("shadow '{}'", version.version.label);
            let conditions = previous.take(&shadow.when, &self.model.name, &owner_description);
            let is_rollout_shadow = Some(shadow.version) == rollout_version;
            self.shadows.push(Arc::new(RoutedShadow::new(shadow, version, conditions, is_rollout_shadow)));
        }
        self.shadows.sort_by_key(|shadow| shadow.version.id.ordinal);
    }

    fn known_conditions(&self) -> KnownConditions<'_> {
        KnownConditions::new(&self.rules, &self.shadows)
    }

    fn is_made_from(
        &self,
        model: &Arc<Model>,
        route: Option<&Arc<Route>>,
        rollout: Option<&Rollout>,
    ) -> bool {
        let same_route = match (&self.route, route) {
            (None, None) => true,
            (Some(ours), Some(theirs)) => Arc::ptr_eq(ours, theirs),
            _ => false,
        };
        let same_rollout = match (&self.rollout, rollout) {
            (None, None) => true,
            (Some(ours), Some(theirs)) => ours.is_made_from(theirs),
            _ => false,
        };
        same_route && same_rollout && Arc::ptr_eq(&self.model, model)
    }

    pub fn version(&self, ordinal: Ordinal) -> Option<&Arc<RoutedVersion>> {
        self.by_ordinal.get(&ordinal)
    }

    /// Finds a version by the ordinal or label that a client gave.
    pub fn version_named(&self, text: &str) -> Option<&Arc<RoutedVersion>> {
        match text.parse::<VersionRef>() {
            Ok(VersionRef::Ordinal(ordinal)) => self.by_ordinal.get(&ordinal),
            Ok(VersionRef::Label(label)) => self.by_label.get(label.as_str()),
            Err(_) => None,
        }
    }

    /// Sorted by ordinal.
    pub fn versions(&self) -> impl Iterator<Item = &Arc<RoutedVersion>> {
        self.model.versions.keys().filter_map(|ordinal| self.by_ordinal.get(ordinal))
    }

    /// Versions that the route may choose, sorted by ordinal.
    pub fn versions_in_route(&self) -> impl Iterator<Item = &Arc<RoutedVersion>> {
        self.versions().filter(|version| {
            let ordinal = version.id.ordinal;
            let weighted = |route: &Arc<Route>| route.weights.iter().any(|(named, _)| *named == ordinal);
            self.route.as_ref().is_some_and(weighted)
                || self.rules.iter().any(|rule| rule.version.id.ordinal == ordinal)
                || self.rollout.as_ref().is_some_and(|rollout| rollout.stable.id.ordinal == ordinal)
        })
    }

    /// Versions in the prepared weights, which take effect once every node can use them. Sorted by ordinal.
    pub fn versions_in_next_route(&self) -> impl Iterator<Item = &Arc<RoutedVersion>> {
        let next = self.route_fence().and_then(|fence| fence.prepared.as_ref());
        let named = next.map_or(&[][..], |next| &next.weights);
        named.iter().filter_map(|(ordinal, _)| self.by_ordinal.get(ordinal))
    }

    /// The newest Raft log entry that concerns the route or its fence, including prepared weights; `None` if there is
    /// no fence.
    pub fn newest_fenced_entry(&self) -> Option<LogIndex> {
        let prepared = self.route_fence()?.prepared.as_ref().map(|prepared| prepared.at);
        Some(self.route.as_ref()?.newest_change().max(prepared.unwrap_or_default()))
    }

    fn route_fence(&self) -> Option<&Fence> {
        self.route.as_ref()?.fence.as_ref()
    }

    /// The version that describes the model if a client names none: the one with the greatest weight (the
    /// newest of equals), else the newest ready one, else the newest.
    pub fn representative(&self) -> Option<&Arc<RoutedVersion>> {
        let rank = |version: &&Arc<RoutedVersion>| {
            let weight_ppm = (version.propensity * 1_000_000.0) as u32;
            (weight_ppm, version.version.phase == Phase::Ready, version.id.ordinal)
        };
        self.versions().max_by_key(rank)
    }

    /// Epoch of the route; 0 if there is none.
    pub fn epoch(&self) -> u64 {
        self.route.as_ref().map_or(0, |route| route.epoch.get())
    }
}

/// The routing data of all models.
#[derive(Debug, Default)]
pub struct RoutingTable {
    /// The state from which the table was made.
    state: State,
    by_name: imbl::HashMap<ModelName, Arc<RoutedModel>>,
    fenced: Vec<Arc<RoutedModel>>,
    /// The models that take outputs of others.
    downstream: Vec<Arc<RoutedModel>>,
    /// The leader's time-limited permission for this node to use the fenced routes.
    pub lease: Lease,
}

impl RoutingTable {
    /// Returns the table for a new state, or `None` if nothing has changed. Only the changed models are looked
    /// at; the others are shared with this table.
    pub fn updated(&self, state: &State) -> Option<Self> {
        let mut by_name = self.by_name.clone();
        let mut changed = BTreeSet::new();

        let mut names = state.models_changed_since(&self.state);
        let have_documents_changed = declared::have_changed(state, &self.state);
        // The schema of a downstream model has the fields of its upstream models.
        let has_changed_upstream = |model: &&Arc<RoutedModel>| {
            model
                .declared
                .upstream_models()
                .any(|upstream| names.iter().any(|name| name.as_str() == upstream))
        };
        let affected = BTreeSet::from_iter(
            self.downstream.iter().filter(has_changed_upstream).map(|it| it.model.name.clone()),
        );
        names.extend(affected.iter().cloned());
        let has_changed_fields = |previous: &RoutedModel| {
            (have_documents_changed || affected.contains(&previous.model.name))
                && previous.declared != DeclaredFields::from_state(state, previous.model.name.as_str())
        };
        if have_documents_changed {
            names.extend(
                self.models().filter(|previous| has_changed_fields(previous)).map(|it| it.model.name.clone()),
            );
        }

        for name in names {
            let previous = self.by_name.get(&name);
            let route = state.routes.get(name.as_str());
            let rollout = state.rollouts.owner_of(&name).map(|rollout| &**rollout);
            match state.models.get(name.as_str()) {
                Some(model)
                    if previous.is_some_and(|previous| {
                        previous.is_made_from(model, route, rollout) && !has_changed_fields(previous)
                    }) =>
                {
                    continue;
                }
                Some(model) => {
                    let routed = RoutedModel::new(state, model, route, rollout, previous.map(Arc::as_ref));
                    by_name.insert(name.clone(), Arc::new(routed))
                }
                None if previous.is_none() => continue,
                None => by_name.remove(&name),
            };

            changed.insert(name);
        }

        if changed.is_empty() && !have_documents_changed {
            return None;
        }

        let updated_list = |list: &[Arc<RoutedModel>], belongs: fn(&RoutedModel) -> bool| {
            let kept = list.iter().filter(|model| !changed.contains(&model.model.name));
            let renewed = changed.iter().filter_map(|name| by_name.get(name)).filter(|model| belongs(model));
            kept.chain(renewed).map(Arc::clone).collect()
        };
        let fenced = updated_list(&self.fenced, |model| model.fence.is_some());
        let downstream =
            updated_list(&self.downstream, |model| model.declared.upstream_models().next().is_some());
        Some(Self { state: state.clone(), by_name, fenced, downstream, lease: self.lease.inherited() })
    }

    pub(crate) fn downstream(&self) -> &[Arc<RoutedModel>] {
        &self.downstream
    }

    /// The state from which the table was made. Parts that do not concern routing may be out of date.
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    pub fn model(&self, name: &str) -> Option<&Arc<RoutedModel>> {
        self.by_name.get(name)
    }

    /// In no particular order.
    pub fn models(&self) -> impl Iterator<Item = &Arc<RoutedModel>> {
        self.by_name.values()
    }

    /// Models whose route has a fence, in no particular order.
    pub fn fenced(&self) -> &[Arc<RoutedModel>] {
        &self.fenced
    }

    pub fn models_by_name(&self) -> Vec<&Arc<RoutedModel>> {
        let mut models: Vec<_> = self.by_name.values().collect();
        models.sort_by(|left, right| left.model.name.cmp(&right.model.name));
        models
    }
}
