//! Describes the fields that a caller may send to a model: the inputs of all its versions, its pass-through fields and
//! the keys of its lookups. A schema is a function of the replicated state. A lookup reads model inputs from a feature
//! store. A matrix is one input tensor whose columns are named features.
//!
//! A contract records the request format of a remote model service. An adapter converts such requests for one version.

pub mod bindings;
mod contracts;
pub mod declared;
mod fitting;
pub mod key_template;
mod main_inputs;
pub mod ranking;
pub mod recent_fields;
mod spellings;
#[cfg(test)]
mod tests;
pub mod upstream;
mod wire;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use starling_domain::models::{DataType, NamedMatrix, TensorSpec};
use starling_domain::{Model, Ordinal, Phase, Signature, State, Version};
use starling_engine::remote::Envelope;
use starling_engine::remote::contract::Contract;
use starling_tensors::missing::SENT_INPUT;
use starling_tensors::names::NameIndex;

use self::bindings::BoundLookup;
use self::ranking::RankRules;
pub use contracts::{Adapter, Binding, inherited_contract};
pub use declared::{DeclaredFields, LookupSource};
pub use main_inputs::MainInputs;

/// Whether requests must have a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    Optional,
    /// A version in the traffic split or in the rollout needs the field, and another version does not. Callers
    /// should send it. A request without it fails only if it gets a version that needs it.
    Expected,
    /// Every version that may answer needs the field.
    Required,
}

/// A field of a request. It travels as an input tensor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestField {
    pub name: String,
    /// `None` if no version takes the field. It may then have any type.
    pub data_type: Option<DataType>,
    /// As in a signature, so usually with the axis of the rows. `[-1]` if no version takes the field.
    pub shape: Vec<i64>,
    pub presence: Presence,
    /// Whether the field is an input of a version that gets traffic or runs as a shadow.
    pub is_used: bool,
    /// The field is named in `passThrough`, and is returned with the response.
    pub is_kept: bool,
    pub is_lookup_key: bool,
    /// An upstream model gets the field. If no version of this model takes it, it has the upstream type.
    pub is_for_upstream: bool,
    /// The field identifies the items (rows) that the model sorts by score. Online requests need it whatever its
    /// `presence`; stream and batch jobs do not.
    pub is_item_id: bool,
    /// Set if a lookup provides this input. Its presence is then optional.
    pub looked_up: Option<LookupSource>,
}

impl RequestField {
    /// Whether some version of the model takes the field.
    pub fn is_input(&self) -> bool {
        self.data_type.is_some()
    }

    /// Whether the field has a purpose whichever version answers.
    pub fn is_declared(&self) -> bool {
        self.is_kept || self.is_lookup_key || (self.is_for_upstream && self.is_used)
    }

    /// Whether examples and forms ask for the field.
    pub fn is_in_examples(&self) -> bool {
        self.looked_up.is_none() && (self.is_used || self.is_kept || self.is_lookup_key)
    }

    fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            data_type: None,
            shape: vec![-1],
            presence: Presence::Optional,
            is_used: false,
            is_kept: false,
            is_lookup_key: false,
            is_for_upstream: false,
            is_item_id: false,
            looked_up: None,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestSchema {
    /// The inputs of the main version in its order, those of the other versions, and the fields that are not
    /// inputs. A matrix with named columns is listed as its columns.
    pub fields: Vec<RequestField>,
    /// Matrices that may be sent in place of their columns, in the callers' order. The matrices of versions with traffic come first.
    pub matrices: Vec<NamedMatrix>,
    /// The main version: the one with the most traffic, or the one that a request names.
    pub ordinal: Ordinal,
    /// Outputs of the main version.
    pub outputs: Vec<TensorSpec>,
    /// Names of the outputs that are JSON values. Set only in a node's own schema.
    pub json_outputs: Vec<String>,
    /// Whether the main version takes any number of rows.
    pub batchable: bool,
    pub main: MainInputs,
    /// Whether requests get [`SENT_INPUT`]. With lookups it is only for upstream models, because it could replace a
    /// looked-up value.
    pub takes_sent: bool,
    /// Set only in a node's own schema, not in one from the admin API.
    pub ranking: Option<RankRules>,
    /// Whether a remote service may answer, so that a request keeps its original JSON body next to its tensors.
    /// Set only in a node's own schema.
    pub has_service: bool,
    /// Set only in a node's own schema, not in one from the admin API.
    pub envelope: Option<Arc<Envelope>>,
    /// Set only in a node's own schema, not in one from the admin API.
    contracts: BTreeMap<Ordinal, Arc<Contract>>,
    /// A local version that replaces a remote service and may get requests.
    successor: Option<Ordinal>,
    /// The orders in which callers send separate inputs without names, the main version's first.
    column_orders: Vec<Vec<String>>,
    /// One for each version with a contract.
    adapters: BTreeMap<Ordinal, Adapter>,
    by_name: HashMap<String, usize>,
    /// Matches names regardless of case and punctuation. Leaves out the fields that only idle versions take, so that a
    /// push does not change what a name means.
    similar: NameIndex,
    /// Like `similar`, but only for the inputs of the main version and the declared fields, which take
    /// precedence when names are matched.
    similar_in_main: NameIndex,
    /// Whether a field's name resolves to another field, as `userId` does if the main version takes `user_id`.
    has_rival_spellings: bool,
    /// For an input that other versions spell differently, the indexes of those fields.
    spellings: HashMap<usize, Vec<usize>>,
    /// Each pair is a version that does not name its columns, and the index of a matrix whose names do not apply to it.
    rejected_names: HashSet<(Ordinal, usize)>,
    /// For each numeric input that versions take in several types, these types.
    number_types: HashMap<String, HashSet<DataType>>,
    only_for_upstream: HashSet<String>,
    /// See [`DeclaredFields::remote_labels`].
    remote_labels: Vec<String>,
    /// Whether some version has another name for its service's input.
    has_bound_inputs: bool,
    has_lookups: bool,
    has_extra_fields: bool,
    versions_differ: bool,
}

/// The role of a version in a model's traffic, from least to most important.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Idle,
    Shadow,
    /// Only a rule sends requests to the version.
    ByRule,
    /// The version is in the traffic split or in the rollout.
    Routed,
    Main,
}

impl RequestSchema {
    /// The schema for requests that the route decides, or for those that name the version `pinned`.
    pub fn from_state(state: &State, model: &Model, pinned: Option<Ordinal>) -> Self {
        Self::with_declared(state, model, pinned, &DeclaredFields::from_state(state, model.name.as_str()))
    }

    /// The schema of a model that runs outside a cluster.
    pub fn from_signature(signature: &Signature) -> Self {
        let mut schema = Self { matrices: signature.matrix.iter().cloned().collect(), ..Self::default() };
        for input in &signature.by_column().inputs {
            if input.name == SENT_INPUT {
                schema.takes_sent = true;
                continue;
            }
            let field = schema.field_or_new(&input.name);
            field.data_type = Some(input.data_type);
            field.shape = input.shape.clone();
            field.is_used = true;
            field.presence = if input.optional { Presence::Optional } else { Presence::Required };
        }
        let matrix = signature.matrix.as_ref().map(|matrix| matrix.input.clone());
        let field_count = schema.fields.len();
        let has_column_names = matrix.is_some();
        schema.main = MainInputs { field_count, matrix, has_column_names, unnamed: None };
        schema.outputs = signature.outputs.clone();
        schema.batchable = signature.batchable;
        schema.build_indexes();
        schema
    }

    pub(crate) fn with_declared(
        state: &State,
        model: &Model,
        pinned: Option<Ordinal>,
        declared: &DeclaredFields,
    ) -> Self {
        let role = roles(state, model, pinned);
        let mut versions: Vec<(Role, &Version)> =
            model.versions.values().rev().map(|version| (role(version.ordinal), &**version)).collect();
        versions.sort_by_key(|(role, _)| std::cmp::Reverse(*role));
        let route = state.routes.get(model.name.as_str());
        let weighted = route.iter().flat_map(|route| &route.weights).filter(|(_, weight)| weight.get() > 0);
        let by_rule = route.iter().flat_map(|route| &route.rules).map(|rule| rule.version);
        // A rollout may have moved all traffic away from it, but it has no standing until the rollout ends.
        let stable = state.rollouts.owner_of(&model.name).map(|rollout| rollout.stable());
        let with_traffic = Vec::from_iter(weighted.map(|(ordinal, _)| *ordinal).chain(by_rule).chain(stable));
        Self::new(&versions, &with_traffic, declared.clone())
    }

    /// `versions` are sorted by role, the main one first. `with_traffic` does not depend on a pinned version.
    fn new(versions: &[(Role, &Version)], with_traffic: &[Ordinal], declared: DeclaredFields) -> Self {
        let Some((_, main)) = versions.first() else { return Self::default() };

        let contracts = contracts::parse(versions);
        let adapters = BTreeMap::from_iter(versions.iter().filter_map(|(_, version)| {
            Some((
                version.ordinal,
                Adapter::new(contracts.get(&version.ordinal)?, &version.signature, &declared),
            ))
        }));

        let successor = versions
            .iter()
            .filter(|(role, _)| *role >= Role::ByRule)
            .map(|(_, version)| version.ordinal)
            .find(|ordinal| contracts.get(ordinal).is_some_and(|contract| contract.is_inherited()));
        let services = contracts::replaced_services(versions, &contracts);
        let idle = services.iter().map(|service| (Role::Idle, service));
        let versions = &Vec::from_iter(versions.iter().copied().chain(idle))[..];
        let mut schema = Self {
            ordinal: main.ordinal,
            contracts,
            successor,
            outputs: main.signature.outputs.clone(),
            json_outputs: main.json_outputs.clone(),
            batchable: main.signature.batchable,
            versions_differ: versions.iter().any(|(_, other)| !takes_the_same(main, other)),
            ..Self::default()
        };

        for matrix in versions.iter().filter_map(|(_, version)| version.sent_matrix()) {
            if !schema.matrices.contains(&matrix) {
                schema.matrices.push(matrix);
            }
        }

        // A version that has never had requests adds no order, so that a push does not change what a position means.
        for (role, version) in versions.iter().filter(|(_, version)| version.signature.matrix.is_none()) {
            let has_callers =
                *role > Role::Idle || version.standing.is_some() || with_traffic.contains(&version.ordinal);
            if has_callers && !version.column_order.is_empty() {
                schema.column_orders.push(version.column_order.clone());
            }
        }

        schema.rejected_names = rejected_names(versions, with_traffic, &schema.matrices);
        if schema.versions_differ {
            schema.number_types = fitting::number_types(versions.iter().map(|(_, version)| *version));
        }

        schema.merge_inputs(versions, main, &adapters, &declared);

        // If the main version has replaced a remote service, callers still use the service's name for its input.
        if let Some(binding) = adapters.get(&main.ordinal).and_then(Adapter::renaming)
            && let Some(index) = schema.position(&binding.service_name)
        {
            schema.fields[index].presence = Presence::Expected;
        }

        schema.has_bound_inputs = adapters.values().any(|adapter| adapter.renaming().is_some());
        schema.adapters = adapters;
        let others = versions.iter().filter(|(role, _)| *role > Role::Idle).map(|(_, version)| *version);
        schema.main = MainInputs::new(main, &schema, others, &declared);
        schema.declare(declared);
        schema.build_indexes();
        if !schema.has_lookups {
            schema.takes_sent =
                versions.iter().any(|(role, version)| *role > Role::Idle && version.input_forms.takes_sent);
        }
        if schema.versions_differ {
            schema.join_spellings(versions);
        }
        schema
    }

    /// Merges the inputs of all versions into fields. The first version that takes a field sets its type and shape.
    fn merge_inputs(
        &mut self,
        versions: &[(Role, &Version)],
        main: &Version,
        adapters: &BTreeMap<Ordinal, Adapter>,
        declared: &DeclaredFields,
    ) {
        // `needed_by` counts the answering versions that need each input. If all of them do, it is required.
        let mut needed_by: HashMap<String, usize> = HashMap::new();
        for (role, version) in versions {
            if *role == Role::Idle && takes_the_same(main, version) {
                continue;
            }

            for input in self.inputs_by_column(version) {
                // A pass-through field or a key keeps the type that callers send, whatever an idle version takes.
                if *role == Role::Idle && declared.names(&input.name) {
                    continue;
                }

                let field = self.field_or_new(&input.name);
                if !field.is_input() {
                    field.data_type = Some(input.data_type);
                    field.shape = input.shape;
                }

                // JSON numbers must not be rounded to FP32 if a version in use takes FP64, or a service may get them.
                let needs_fp64 = *role >= Role::Shadow && input.data_type == DataType::Fp64
                    || !declared.remote_labels.is_empty() && field.shape.len() == 1;
                if needs_fp64 && field.data_type == Some(DataType::Fp32) {
                    field.data_type = Some(DataType::Fp64);
                }
                field.is_used |= *role > Role::Idle;
                if !input.optional && *role >= Role::Routed {
                    field.presence = Presence::Expected;
                }
                let is_provided =
                    adapters.get(&version.ordinal).is_some_and(|adapter| adapter.provides(&input.name));
                if !input.optional && *role >= Role::ByRule && !is_provided {
                    *needed_by.entry(input.name).or_default() += 1;
                }
            }
        }

        let answering = versions.iter().filter(|(role, _)| *role >= Role::ByRule).count();
        for field in self.fields.iter_mut().filter(|field| needed_by.get(&field.name) == Some(&answering)) {
            field.presence = Presence::Required;
        }
    }

    /// The matrices whose names apply to the requests for a version.
    pub fn matrices_for(&self, version: &Version) -> impl Iterator<Item = &NamedMatrix> {
        let applies = |(index, _): &(usize, _)| !self.rejected_names.contains(&(version.ordinal, *index));
        self.matrices.iter().enumerate().filter(applies).map(|(_, matrix)| matrix)
    }

    /// The separate inputs that the values of a row without names are for. If no order has the row's width, it is the
    /// first one. `None` if no order is known, or if the row is the value of one input, such as a matrix.
    pub fn column_order(&self, width: impl FnOnce() -> usize) -> Option<&[String]> {
        let first = self.column_orders.first()?;
        let width = width();
        let only_input = self.main.matrix.as_ref().map(|matrix| &matrix.name).or(self.main.unnamed.as_ref());
        let fitting_input = only_input.filter(|name| {
            let own_width = self.input_type(name).map(|(_, shape)| shape.get(1).copied().unwrap_or(1));
            own_width == Some(-1) || own_width == Some(width as i64)
        });
        let fits = |order: &&Vec<String>| {
            order.len() == width && fitting_input.is_none_or(|name| order.contains(name))
        };
        let fallback = (only_input.is_none() && self.matrices.is_empty()).then_some(first);
        self.column_orders.iter().find(fits).or(fallback).map(Vec::as_slice)
    }

    /// The inputs of a version. Its matrix is listed as columns if this version or another one names them.
    pub fn inputs_by_column(&self, version: &Version) -> Vec<TensorSpec> {
        let expanded = |input: &TensorSpec| {
            let matches_input = |matrix: &&NamedMatrix| matrix.is(&input.name, &input.shape);
            match self.matrices_for(version).find(matches_input) {
                Some(matrix) => matrix.column_inputs().collect(),
                None => vec![input.clone()],
            }
        };
        let mut inputs = Vec::from_iter(version.signature.by_column().inputs.iter().flat_map(expanded));
        version.sort_as_sent(&mut inputs);
        inputs
    }

    fn declare(&mut self, declared: DeclaredFields) {
        let presences = Vec::from_iter(declared.lookups.iter().map(|lookup| self.declare_lookup(lookup)));
        for (lookup, presence) in declared.lookups.iter().zip(presences) {
            lookup.upstream.iter().for_each(|upstream| self.declare_upstream(upstream, presence));
        }
        for name in declared.kept {
            for name in self.fields_for(&name) {
                self.field_or_new(&name).is_kept = true;
            }
        }
        if let Some(index) = declared.ranking.as_ref().and_then(|ranking| self.by_name.get(&ranking.items)) {
            self.fields[*index].is_item_id = true;
        }
        self.ranking = declared.ranking;
        self.has_service = declared.has_service;
        self.envelope = declared.envelope.map(Arc::new);
        self.remote_labels = declared.remote_labels;
    }

    /// The fields that a declared name stands for. A matrix is listed as its columns, unless the main version takes
    /// it without names.
    fn fields_for(&self, name: &str) -> Vec<String> {
        let is_main_input = self.position(name).is_some_and(|index| index < self.main.field_count);
        let matrices = self.matrices.iter().filter(|matrix| !is_main_input && matrix.input.name == name);
        let columns: Vec<String> = matrices.flat_map(|matrix| matrix.columns.clone()).collect();
        if columns.is_empty() { vec![name.to_owned()] } else { columns }
    }

    /// Makes the inputs that a lookup provides optional. Its key fields take over their strictest presence, which is returned.
    fn declare_lookup(&mut self, lookup: &BoundLookup) -> Presence {
        let mut presence = Presence::Optional;
        for (input, source) in lookup.inputs.iter().zip(&lookup.fields) {
            let names = self.fields_for(&input.name);
            // A lookup may name an input that no version takes yet.
            for index in names.iter().filter_map(|name| self.by_name.get(name)) {
                let field = &mut self.fields[*index];
                if !field.is_input() {
                    continue;
                }
                let presence_max = if input.is_overridable { Presence::Expected } else { Presence::Required };
                presence = presence.max(field.presence.min(presence_max));
                field.presence = Presence::Optional;
                field.looked_up = Some(LookupSource {
                    lookup: lookup.name.clone(),
                    output: lookup.upstream.as_ref().map(|_| source.clone()),
                    is_overridable: input.is_overridable,
                });
            }
        }
        for name in &lookup.key_fields {
            let field = self.field_or_new(name);
            field.is_lookup_key = true;
            field.presence = field.presence.max(presence);
        }
        presence
    }

    /// The type and shape of an input or a matrix that some version takes.
    pub fn input_type(&self, name: &str) -> Option<(DataType, &[i64])> {
        let field = self.field(name).and_then(|field| Some((field.data_type?, &field.shape[..])));
        field.or_else(|| {
            let matrix = self.matrices.iter().find(|matrix| matrix.input.name == name)?;
            Some((matrix.input.data_type, &matrix.input.shape[..]))
        })
    }

    fn field_or_new(&mut self, name: &str) -> &mut RequestField {
        let index = self.position(name).unwrap_or_else(|| {
            self.by_name.insert(name.to_owned(), self.fields.len());
            self.fields.push(RequestField::named(name));
            self.fields.len() - 1
        });
        &mut self.fields[index]
    }

    /// Precomputes the indexes and flags that every request needs.
    fn build_indexes(&mut self) {
        let is_in_use = |field: &RequestField| field.is_used || field.is_kept || field.is_lookup_key;
        // An empty name leaves a field out, and keeps the positions of the others.
        self.similar =
            self.fields.iter().map(|it| if is_in_use(it) { it.name.as_str() } else { "" }).collect();
        let is_of_main =
            |(index, it): &(usize, &RequestField)| *index < self.main.field_count || it.is_declared();
        let names =
            self.fields.iter().enumerate().map(|it| if is_of_main(&it) { it.1.name.as_str() } else { "" });
        self.similar_in_main = names.collect();
        let mut others = self.fields.iter().enumerate().skip(self.main.field_count);
        self.has_rival_spellings = others.any(|(index, field)| self.resolve_name(&field.name) != Some(index));
        self.has_lookups = self.fields.iter().any(|field| field.looked_up.is_some());
        self.has_extra_fields = self.fields.iter().any(|field| field.is_declared() || field.is_for_upstream);
    }

    /// Index of a field in [`Self::fields`].
    pub fn position(&self, name: &str) -> Option<usize> {
        self.by_name.get(name).copied()
    }

    /// Index of the field that a name in a request matches. Its spelling may differ in case and punctuation. The
    /// main version takes precedence, so that no push changes how its callers are read.
    pub fn resolve_name(&self, name: &str) -> Option<usize> {
        let exact = self.position(name);
        if name.is_empty() || exact.is_some_and(|index| index < self.main.field_count) {
            return exact;
        }
        self.similar_in_main.find(name).or(exact).or_else(|| self.similar.find(name))
    }

    /// Whether a request may have two spellings of a name, each for its own version.
    pub fn has_rival_spellings(&self) -> bool {
        self.has_rival_spellings
    }

    pub fn field(&self, name: &str) -> Option<&RequestField> {
        self.position(name).map(|index| &self.fields[index])
    }

    /// Whether a request may have a tensor with this name.
    pub fn knows(&self, name: &str) -> bool {
        self.by_name.contains_key(name) || self.matrices.iter().any(|matrix| matrix.input.name == name)
    }

    /// Whether the main version takes a tensor with this name, or the model declares it for all versions.
    pub fn main_knows(&self, name: &str) -> bool {
        self.main.matrix.as_ref().is_some_and(|matrix| matrix.name == name)
            || self.position(name).is_some_and(|index| {
                let field = &self.fields[index];
                index < self.main.field_count || field.is_declared()
            })
    }

    /// Whether a lookup provides an input of some version.
    pub fn has_lookups(&self) -> bool {
        self.has_lookups
    }

    /// Whether the model has pass-through fields, lookup keys or fields for upstream models.
    pub fn has_extra_fields(&self) -> bool {
        self.has_extra_fields
    }

    /// Whether every version takes every field, so that requests reach it as they are.
    pub fn is_plain(&self) -> bool {
        !(self.versions_differ || self.has_extra_fields || self.has_lookups)
    }
}

/// Computes `RequestSchema::rejected_names`. A version without column names borrows them only from a version that has
/// served, because callers have then sent both the same matrix. Of several, it takes the nearest earlier one, or else
/// the nearest later one.
fn rejected_names(
    versions: &[(Role, &Version)],
    with_traffic: &[Ordinal],
    matrices: &[NamedMatrix],
) -> HashSet<(Ordinal, usize)> {
    let mut rejected = HashSet::new();
    let all = versions.iter().map(|(_, version)| *version);
    let has_served =
        |version: &&Version| version.standing.is_some() || with_traffic.contains(&version.ordinal);
    let lenders = Vec::from_iter(all.clone().filter(has_served).filter(|it| it.signature.matrix.is_some()));
    for version in all.filter(|version| version.signature.matrix.is_none()) {
        let own = version.ordinal;
        for (index, matrix) in matrices.iter().enumerate() {
            let TensorSpec { name, shape, .. } = &matrix.input;
            if !version.signature.knows_input(name) {
                continue;
            }
            let rivals = lenders.iter().filter(|it| it.signature.matrix.iter().any(|it| it.is(name, shape)));
            let nearest = rivals.min_by_key(|it| (it.ordinal > own, it.ordinal.get().abs_diff(own.get())));
            if nearest.is_none_or(|nearest| nearest.sent_columns() != matrix.columns) {
                rejected.insert((own, index));
            }
        }
    }
    rejected
}

fn takes_the_same(one: &Version, other: &Version) -> bool {
    one.signature.inputs == other.signature.inputs
        && one.signature.matrix == other.signature.matrix
        && one.column_order == other.column_order
}

/// Returns a function that gives each version's role. Later assignments below override earlier ones.
fn roles(state: &State, model: &Model, pinned: Option<Ordinal>) -> impl Fn(Ordinal) -> Role + use<> {
    let mut roles: HashMap<Ordinal, Role> = HashMap::new();
    let route = if pinned.is_none() { state.routes.get(model.name.as_str()) } else { None };
    let weights = route.map_or(&[][..], |route| &route.weights);
    if let Some(route) = route {
        roles.extend(route.shadows.iter().map(|shadow| (shadow.version, Role::Shadow)));
        roles.extend(route.rules.iter().map(|rule| (rule.version, Role::ByRule)));
        let prepared = route.fence.iter().flat_map(|fence| &fence.prepared).flat_map(|next| &next.weights);
        let weighted = weights.iter().chain(prepared).filter(|(_, weight)| weight.get() > 0);
        roles.extend(weighted.map(|(ordinal, _)| (*ordinal, Role::Routed)));
        let rollout_versions = state.rollouts.owner_of(&model.name).map(|rollout| rollout.versions());
        roles.extend(rollout_versions.into_iter().flatten().map(|ordinal| (ordinal, Role::Routed)));
    }
    let rank = |version: &&Arc<Version>| {
        let weight = weights.iter().find(|(ordinal, _)| *ordinal == version.ordinal);
        (weight.map_or(0, |(_, weight)| weight.get()), version.phase == Phase::Ready, version.ordinal)
    };
    let main = pinned.or_else(|| model.versions.values().max_by_key(rank).map(|version| version.ordinal));
    roles.extend(main.map(|main| (main, Role::Main)));
    move |ordinal| roles.get(&ordinal).copied().unwrap_or(Role::Idle)
}
