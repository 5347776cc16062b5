//! Adapts requests in a remote service's format for a version that has inherited the service's contract. A contract
//! records the request and response format of a service, so that a local version can replace it for the same callers.
//! The main version has the most traffic, or is the one that the request names.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use starling_domain::models::{DataType, NameFinder, TensorSpec};
use starling_domain::{Ordinal, Signature, State, Version};
use starling_engine::message_tensors::{self, cast_input, push_input};
use starling_engine::remote::contract::{Contract, RequestForm};
use starling_engine::tensor::input_rules::{missing_parameter, positions_parameter};
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_tensors::json_column::JsonColumn;
use starling_tensors::missing::{ABSENT_PARAMETER, NULL_PARAMETER};
use starling_tensors::names::letters;

use super::{DeclaredFields, RequestSchema, Role};

/// Maximum number of missing values that are added to a request.
const FILLED_MAX: usize = 1 << 22;

/// The changes that the requests of a service need for one version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Adapter {
    pub binding: Option<Binding>,
    /// The inputs that are optional only for the service. If they are absent, they arrive as missing values.
    pub filled: Vec<TensorSpec>,
}

/// The only input of a service feeds the only input of a version, whatever their names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    pub service_name: String,
    /// This input may be a matrix with named columns.
    pub input: TensorSpec,
}

impl Adapter {
    pub(super) fn new(contract: &Contract, signature: &Signature, declared: &DeclaredFields) -> Self {
        let looked_up = Vec::from_iter(
            declared.lookups.iter().flat_map(|lookup| &lookup.inputs).map(|input| &input.name),
        );
        let optional = contract.signature.inputs.iter().filter(|input| input.optional);
        // `letters` drops case and punctuation, so that different spellings of a name match.
        let optional: HashSet<String> = optional.map(|input| letters(&input.name)).collect();
        let is_filled = |input: &&TensorSpec| {
            !input.optional
                && matches!(input.shape[..], [-1] | [-1, 1])
                && optional.contains(&letters(&input.name))
                && !looked_up.contains(&&input.name)
        };
        let has_lookup = looked_up.iter().any(|name| signature.knows_input(name));
        Self {
            // A binding feeds the version's entire input from the request, so no part of it may come from a lookup.
            binding: if has_lookup { None } else { Binding::new(contract, signature, declared) },
            // `by_column` lists each named column of a matrix as an input of its own.
            filled: signature.by_column().inputs.iter().filter(is_filled).cloned().collect(),
        }
    }

    /// The binding, if it changes the name.
    pub fn renaming(&self) -> Option<&Binding> {
        self.binding.as_ref().filter(|binding| binding.service_name != binding.input.name)
    }

    /// Whether the adapter supplies the version's required input `name`, so that callers need not send it. A renaming
    /// supplies the version's only input, so `name` does not matter then.
    pub fn provides(&self, name: &str) -> bool {
        self.renaming().is_some() || self.filled.iter().any(|input| input.name == name)
    }
}

impl Binding {
    fn new(contract: &Contract, signature: &Signature, declared: &DeclaredFields) -> Option<Self> {
        let is_pass_through_or_lookup_key = |name: &str| declared.names(name);
        let sent = Vec::from_iter(
            contract.signature.inputs.iter().filter(|input| !is_pass_through_or_lookup_key(&input.name)),
        );
        // The named columns of a matrix count as one input here.
        let by_matrix = signature.by_matrix();
        let ([sent], [input]) = (&sent[..], &by_matrix.inputs[..]) else { return None };
        let fits = |(sent, own): (&i64, &i64)| sent == own || *sent < 0 || *own < 0;
        let is_bound = !sent.optional
            && !is_pass_through_or_lookup_key(&input.name)
            && sent.shape.len() == input.shape.len()
            && sent.shape.iter().zip(&input.shape).all(fits)
            && (sent.data_type == DataType::Bytes) == (input.data_type == DataType::Bytes);
        is_bound.then(|| Self { service_name: sent.name.clone(), input: input.clone() })
    }
}

/// Returns a placeholder version for each replaced service whose inputs differ from those of its successor. The schema
/// treats these as versions without traffic, so it still accepts the service's inputs after the service is deleted.
pub(super) fn replaced_services(
    versions: &[(Role, &Version)],
    contracts: &BTreeMap<Ordinal, Arc<Contract>>,
) -> Vec<Version> {
    let mut services: Vec<Version> = Vec::new();
    for (_, version) in versions {
        let Some(contract) = contracts.get(&version.ordinal) else { continue };
        let signature = &contract.signature;
        let own = version.signature.input_finder();
        if services.iter().all(|service| service.signature != *signature)
            && signature.inputs.iter().any(|input| own.get(&input.name) != Some(input))
        {
            // No real version has this ordinal.
            services.push(Version {
                ordinal: Ordinal::new(0),
                signature: signature.clone(),
                ..Version::clone(version)
            });
        }
    }
    services
}

/// The contract that a new local version inherits from the main version. `None` if `signature`, that of the new
/// version, lacks an output of the service.
pub fn inherited_contract(state: &State, model: &str, signature: &Signature) -> Option<String> {
    let declared = DeclaredFields::from_state(state, model);
    let model = state.models.get(model)?;
    if !declared.has_service && model.versions.values().all(|version| version.contract.is_none()) {
        return None;
    }

    let schema = RequestSchema::with_declared(state, model, None, &declared);
    let main = model.versions.get(&schema.ordinal)?;
    let of_tensor_server = || {
        let contract = Contract::of_tensor_server(&main.signature);
        let renames = Adapter::new(&contract, signature, &declared).renaming().is_some();
        (renames && schema.is_remote(main)).then_some(contract)
    };
    let contract =
        schema.contracts.get(&main.ordinal).map(|it| Contract::clone(it)).or_else(of_tensor_server);
    let contract = contract.filter(|contract| contract.missing_outputs(signature).is_empty())?;
    Contract { remote: None, ..contract }.to_text()
}

/// Parses the contract of each version that has one. Identical contracts are parsed once and shared.
pub(super) fn parse(versions: &[(Role, &Version)]) -> BTreeMap<Ordinal, Arc<Contract>> {
    let mut by_text = HashMap::new();
    let mut contracts = BTreeMap::new();
    for (_, version) in versions {
        let Some(text) = &version.contract else { continue };
        if let Some(contract) =
            by_text.entry(text).or_insert_with(|| Contract::from_version(version).map(Arc::new))
        {
            contracts.insert(version.ordinal, Arc::clone(contract));
        }
    }
    contracts
}

impl RequestSchema {
    pub fn has_contracts(&self) -> bool {
        self.contracts.values().any(|contract| contract.is_for_json())
    }

    /// The contract of a version, if it is about plain JSON.
    pub fn contract(&self, version: Ordinal) -> Option<&Contract> {
        self.contracts.get(&version).map(Arc::as_ref).filter(|contract| contract.is_for_json())
    }

    /// The contract of a local version that replaces a service and may get the request.
    pub fn successor_contract(&self) -> Option<&Contract> {
        self.contract(self.successor?)
    }

    /// Whether a manifest or a contract shows that a service answers for this version.
    pub fn is_remote(&self, version: &Version) -> bool {
        self.remote_labels.iter().any(|label| label == version.label.as_str())
            || self.contract(version.ordinal).is_some_and(|contract| !contract.is_inherited())
    }

    pub fn adapter(&self, version: Ordinal) -> Option<&Adapter> {
        self.adapters.get(&version)
    }

    /// The bindings of all versions that have another name for their service's input.
    pub fn renamings(&self) -> impl Iterator<Item = &Binding> {
        self.adapters.values().filter_map(Adapter::renaming)
    }

    /// Whether the main version's service takes a single JSON row with an input named `key`. Such a key must not be
    /// mistaken for an envelope, which wraps the rows of a request.
    pub fn is_key_of_service(&self, key: &str) -> bool {
        self.contract(self.ordinal)
            .is_some_and(|contract| contract.form == RequestForm::Row && contract.signature.knows_input(key))
    }

    /// The main version's name for a bound input, and any other name as it is.
    pub(super) fn bound_name<'a>(&'a self, name: &'a str) -> &'a str {
        match self.adapter(self.ordinal).and_then(Adapter::renaming) {
            Some(binding) if binding.service_name == name => &binding.input.name,
            _ => name,
        }
    }

    /// Renames and casts the service's input to the version's input. Does nothing if the request already has an input
    /// that the version takes.
    pub(super) fn bind(&self, request: &mut ModelInferRequest, version: &Version) {
        let Some(Binding { service_name, input }) =
            self.adapter(version.ordinal).and_then(|adapter| adapter.binding.as_ref())
        else {
            return;
        };
        let takes = version.signature.known_inputs();
        if request.inputs.iter().any(|sent| takes(&sent.name)) {
            return;
        }
        // If the caller sent values without a name, the parser has named them after the main version's input. So look
        // for that name as well as the service's.
        let names = [service_name.as_str(), self.bound_name(service_name)];
        if let Some(index) =
            names.iter().find_map(|name| request.inputs.iter().position(|sent| sent.name == *name))
        {
            request.inputs[index].name.clone_from(&input.name);
            if request.inputs[index].datatype != input.data_type.name() {
                cast_input(request, index, input.data_type);
            }
        }
    }

    /// Adds the absent inputs of [`Adapter::filled`]. If that is not possible, the version refuses the request.
    pub(super) fn fill(&self, request: &mut ModelInferRequest, version: &Version) {
        let Some(adapter) = self.adapter(version.ordinal).filter(|adapter| !adapter.filled.is_empty()) else {
            return;
        };

        let absent: Vec<&TensorSpec> = {
            let sent = NameFinder::new(&request.inputs, |input| input.name.as_str());
            let is_in_matrix = |name: &str| {
                self.matrices
                    .iter()
                    .any(|matrix| sent.contains(&matrix.input.name) && matrix.has_column(name))
            };
            adapter
                .filled
                .iter()
                .filter(|input| !sent.contains(&input.name) && !is_in_matrix(&input.name))
                .collect()
        };

        if absent.is_empty() {
            return;
        }

        // Take the number of rows only from tensors that have data.
        let tensors = message_tensors::inputs(request)
            .into_iter()
            .filter(|(_, tensor)| tensor.raw.as_ref().is_some_and(|raw| !raw.is_empty()));
        let rows =
            tensors.filter_map(|(_, tensor)| tensor.shape.first().copied()).max().unwrap_or(1) as usize;
        if rows.saturating_mul(absent.len()) <= FILLED_MAX {
            for input in absent {
                push_missing(request, input, rows);
            }
        }
    }
}

/// Adds an input as if each row of plain JSON had left it out.
fn push_missing(request: &mut ModelInferRequest, input: &TensorSpec, rows: usize) -> Option<()> {
    let mut column = JsonColumn::new(input.data_type, &input.shape, false);
    if !(0..rows).all(|_| column.push_gap(false)) {
        return None;
    }
    let shape = column.shape_of_rows()?;
    // `first_null_row` counts rows from 1, and is 0 if there is no such row.
    let has_null = column.first_null_row > 0;
    let contents = column.finish().ok()?;
    push_input(request, &input.name, contents.data_type, shape, contents.raw.into());
    let parameters = &mut request.inputs.last_mut()?.parameters;
    parameters.extend([positions_parameter(ABSENT_PARAMETER, &Vec::from_iter(0..rows))]);
    parameters.extend((!contents.missing.is_empty()).then(|| missing_parameter(&contents.missing)));
    if has_null {
        let first_null_row = 1;
        parameters.insert(NULL_PARAMETER.to_owned(), ParameterChoice::Uint64Param(first_null_row).into());
    }
    Some(())
}
