//! Lets a version with the contract of a service take that service's requests.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use starling_domain::{Ordinal, Signature, State, Version};
use starling_engine::remote::contract::Contract;

use super::{RequestSchema, Role};

/// The contract for a new local version: that of the model's main version, if it has all outputs of the service.
pub fn inherited_contract(state: &State, model: &str, signature: &Signature) -> Option<String> {
    let model = state
        .models
        .get(model)
        .filter(|model| model.versions.values().any(|version| version.contract.is_some()))?;
    let schema = RequestSchema::of(state, model, None);
    let contract =
        schema.contract(schema.ordinal).filter(|contract| contract.missing_outputs(signature).is_empty())?;
    Contract { remote: None, ..contract.clone() }.to_text()
}

/// Versions with the same contract share it.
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
        !self.contracts.is_empty()
    }

    pub fn contract(&self, version: Ordinal) -> Option<&Contract> {
        self.contracts.get(&version).map(Arc::as_ref)
    }
}
