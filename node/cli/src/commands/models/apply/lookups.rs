//! Checks the bindings of `apply` against the cluster, and keeps the bindings that versions still need. A binding
//! fills a model input from a lookup, which is a feature store.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use starling_api::client::connection::Channel;
use starling_connectors::lookups::{Inputs, Lookup};
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{PutResourceRequest, RequestSchemaRequest, Route};
use starling_resources::suggestions::did_you_mean;
use starling_resources::{Document, Kind};
use starling_serving::request_schema::RequestSchema;

use super::order::{self, Bindings, Rebinding};
use super::{PlannedModel, current_model, documents};
use crate::resource::{all, resources};
use crate::{CliError, output};

/// Returns the bindings that the cluster has, by model.
pub async fn stored_bindings(
    server: &str,
    declared: &[Document],
) -> Result<BTreeMap<String, Bindings>, CliError> {
    let stored = documents::stored(server, declared, Inputs::NAME).await?;
    Ok(stored.into_iter().map(|(model, document)| (model, order::bindings(&document))).collect())
}

/// Returns an error message if a changed binding names a lookup that neither the cluster nor the manifests have. The
/// node cannot check this in advance, because it has not seen the manifests' lookups yet.
pub async fn unknown_lookup(
    server: &str,
    declared: &[Document],
    stored: &BTreeMap<String, Bindings>,
) -> Result<Option<String>, CliError> {
    let is_changed = |document: &&Document| {
        is_bindings(document)
            && stored.get(document.key.name.as_str()) != Some(&order::bindings(&document.text))
    };
    let changed = Vec::from_iter(declared.iter().filter(is_changed));
    if changed.is_empty() {
        return Ok(None);
    }

    let mut client = resources(server).await?;
    let lookups = all(&mut client, Lookup::NAME.to_owned(), false).await?;
    let exists = |name: &str| {
        let declares_lookup =
            |one: &Document| one.key.kind.as_str() == Lookup::NAME && one.key.name.as_str() == name;
        lookups.iter().any(|one| one.name == name) || declared.iter().any(declares_lookup)
    };
    Ok(changed.into_iter().find_map(|document| {
        let lookup = bindings(&document.text)
            .0
            .into_values()
            .find(|binding| binding.model.is_none() && !exists(&binding.lookup))?
            .lookup;
        let model = &document.key.name;
        let suggestion = did_you_mean(&lookup, lookups.iter().map(|one| one.name.as_str()));
        Some(format!(
            "inputs {model}: there is no lookup '{lookup}'; declare it with `kind: Lookup` first{suggestion}"
        ))
    }))
}

/// The changes that the manifests declare for the versions of a model.
pub struct Release<'a> {
    /// Whether the manifests push a version, or have a rollout.
    pub is_under_way: bool,
    /// The labels of the versions that the manifests name.
    pub versions: Vec<&'a str>,
}

/// Writes a model's `declared` bindings. A binding that the manifests have `dropped` is kept if a version that is being
/// replaced still serves requests with its input. It is also kept if only the rollback target uses that input.
pub async fn rebind(
    server: &str,
    client: &mut AdminClient<Channel>,
    Rebinding { declared, dropped }: &Rebinding,
    release: &Release<'_>,
) -> Result<(), CliError> {
    let model = declared.key.name.as_str();
    let current =
        if dropped.is_empty() { None } else { current_model(client, model).await? }.unwrap_or_default();
    let serving = current.route.as_ref().map(serving_versions).unwrap_or_default();
    let rollback_target = current.rollback.as_ref().map(|rollback| rollback.version.as_str());
    let mut schemas = BTreeMap::new();
    if !serving.is_empty() {
        for version in serving.iter().chain(&release.versions).chain(&rollback_target) {
            let request = RequestSchemaRequest { model: model.to_owned(), version: (*version).to_owned() };
            // A version that is not ready has no schema.
            if let Ok(schema) = client.request_schema(request).await {
                schemas.insert(*version, RequestSchema::from_wire(schema.into_inner()));
            }
        }
    }

    let mut kept = Bindings::new();
    let mut warnings = Vec::new();
    for (input, binding) in dropped {
        // `None` if the version's schema is unknown. Such a version may use the input.
        let uses_input =
            |version: &str| Some(schemas.get(version)?.field(input).is_some_and(|field| field.is_used));
        let may_use_input = |version: &str| uses_input(version).unwrap_or(true);
        let is_known_to_use_input = |version: &str| uses_input(version).unwrap_or(false);
        let dependent_versions =
            Vec::from_iter(serving.iter().copied().filter(|version| may_use_input(version))).join(", ");
        if dependent_versions.is_empty() {
            if let Some(rollback_target) = rollback_target
                && may_use_input(rollback_target)
            {
                kept.insert(input.clone(), binding.clone());
                warnings.push(format!("warning: inputs {model}: '{input}' is an input of {rollback_target}, so its binding stays for a rollback; apply the manifest again when that version is deleted or no longer the rollback target"));
            }
            continue;
        }

        let traffic_may_move =
            release.is_under_way || !release.versions.iter().all(|version| is_known_to_use_input(version));
        let outcome = if traffic_may_move {
            kept.insert(input.clone(), binding.clone());
            "so its binding stays; apply the manifest again when the traffic has moved"
        } else {
            "so from now on callers must send it"
        };
        warnings.push(format!(
            "warning: inputs {model}: '{input}' is an input of {dependent_versions}, {outcome}"
        ));
    }

    documents::apply(server, &[order::with_bindings(declared, &kept).map_err(CliError::No)?], false).await?;
    warnings.iter().for_each(|warning| output::note(warning));
    Ok(())
}

/// The versions that get requests or mirrored requests, or to which a running rollout may shift traffic.
fn serving_versions(route: &Route) -> BTreeSet<&str> {
    let has_active_rollout = !route.owner.is_empty();
    let weighted = route.weights.iter().filter(|one| one.weight_ppm > 0 || has_active_rollout);
    let rules = route.rules.iter().map(|rule| &rule.version);
    let shadows = route.shadows.iter().map(|shadow| &shadow.version);
    weighted.map(|one| &one.version).chain(rules).chain(shadows).map(String::as_str).collect()
}

/// Has the node check the bindings of new models to upstream models, which it could not do before their first push.
pub async fn check_new_models(
    server: &str,
    declared: &[Document],
    plans: &[PlannedModel],
) -> Result<(), CliError> {
    let is_new =
        |name: &str| plans.iter().any(|(manifest, current, _)| manifest.name == name && current.is_none());
    let stacked = declared.iter().filter(|it| is_bindings(it) && !bindings(&it.text).calls().is_empty());
    for document in stacked.filter(|document| is_new(document.key.name.as_str())) {
        let request =
            PutResourceRequest { document: document.text.to_string(), dry_run: true, ..Default::default() };
        resources(server).await?.put_resource(request).await?;
    }
    Ok(())
}

/// Warns of unused bindings and invalid defaults, after the pushes. Skips a model that does not exist yet.
pub async fn warn(client: &mut AdminClient<Channel>, declared: &[Document]) {
    for document in declared.iter().filter(|document| is_bindings(document)) {
        let model = document.key.name.to_string();
        let request = RequestSchemaRequest { model: model.clone(), version: String::new() };
        let Ok(schema) = client.request_schema(request).await else { continue };
        let schema = RequestSchema::from_wire(schema.into_inner());
        let inputs = bindings(&document.text);
        for problem in inputs.unused(&schema).into_iter().chain(inputs.invalid_default(&schema)) {
            output::note(&format!("warning: inputs {model}: {problem}"));
        }
    }
}

fn is_bindings(document: &Document) -> bool {
    document.key.kind.as_str() == Inputs::NAME
}

fn bindings(document: &str) -> Inputs {
    let document: Value = serde_json::from_str(document).unwrap_or_default();
    serde_json::from_value(document["spec"].clone()).unwrap_or_default()
}
