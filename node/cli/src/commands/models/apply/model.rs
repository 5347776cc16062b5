//! Parses and validates manifests of `kind: Model`. An error starts with the path `""` for the current field, and each
//! enclosing call of `at` prepends its field name.

use std::collections::BTreeMap;
use std::path::Path;

use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use starling_api::version_settings::{self, VersionSpec};
use starling_connectors::lookups::Inputs;
use starling_domain::placement::IDLE_MILLIS_MAX;
use starling_domain::{ModelName, VersionLabel};
use starling_monitoring::explanations::Factors;
use starling_monitoring::inference_log::Capture;
use starling_monitoring::inference_log::drift::drift_reference::DriftReference;
use starling_monitoring::quality::Quality;
use starling_proto::admin::WhenCutOff;
use starling_resources::FieldError;
use starling_resources::duration::ManifestDuration;
use starling_resources::envelope::Envelope;
use starling_resources::mlserver::MlServer;
use starling_resources::model_env::Env;
use starling_resources::percent::Percent;
use starling_resources::ranking::Ranking;

use super::fence::Fence;
use super::manifest::{DesiredVersion, ModelManifest};
use super::reader::Parsed;
use super::rules_and_shadows::{RuleForm, ShadowForm, rules, shadows};
use super::sources::PendingFetch;
use super::values::{Weight, at, millis, parse};
use super::{CliError, envelope};
use crate::commands::models::notes::PushNotes;
use crate::packing::artifact::LocalArtifact;
use crate::packing::push_from::source_in;

const TOTAL_PPM: u64 = 1_000_000;

/// The versions of a model, and its route.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ModelForm {
    /// Immutable versions by label, pushed in this order. May be left out if the model exists; then only the
    /// fields that the manifest has are changed.
    versions: Option<BTreeMap<String, VersionSpec>>,
    /// The traffic split: percentages by version that sum to 100.
    route: Option<BTreeMap<String, Weight>>,
    /// Requests that get a version of their own, in order.
    rules: Option<Vec<RuleForm>>,
    /// Versions that get copies of requests.
    shadows: Option<Vec<ShadowForm>>,
    fence: Option<Fence>,
    /// Inference logging.
    #[expect(dead_code, reason = "read as a document of its own")]
    #[schemars(with = "Option<Capture>")]
    capture: Option<IgnoredAny>,
    /// Feature attributions (SHAP values).
    #[expect(dead_code, reason = "read as a document of its own")]
    #[schemars(with = "Option<Factors>")]
    explanations: Option<IgnoredAny>,
    /// Pass-through fields, such as `[customer_id]`. They are returned with the response and logged with each row.
    #[expect(dead_code, reason = "read as a document of its own")]
    #[schemars(with = "Option<Vec<String>>")]
    #[serde(rename = "passThrough")]
    pass_through: Option<IgnoredAny>,
    /// Inputs that come from feature stores or other models, by name.
    #[expect(dead_code, reason = "read as a document of its own")]
    #[schemars(with = "Option<Inputs>")]
    inputs: Option<IgnoredAny>,
    /// Returns only the best rows of each request, in order.
    #[expect(dead_code, reason = "read as a document of its own")]
    #[schemars(with = "Option<Ranking>")]
    rank: Option<IgnoredAny>,
    /// The wrapper keys around the rows in plain JSON requests and responses.
    #[expect(dead_code, reason = "read as a document of its own")]
    #[schemars(with = "Option<Envelope>")]
    envelope: Option<IgnoredAny>,
    /// Lets `/infer` and `ModelInfer` follow MLServer's conventions, such as `{ output: predict }`.
    #[expect(dead_code, reason = "read as a document of its own")]
    #[schemars(with = "Option<MlServer>")]
    mlserver: Option<IgnoredAny>,
    /// Environment variables for a Python model, each a string or a secret such as `{ file: /run/secrets/key }`.
    #[expect(dead_code, reason = "read as a document of its own")]
    #[schemars(with = "Option<Env>")]
    env: Option<IgnoredAny>,
    /// Where the labels are, for measuring model quality.
    #[expect(dead_code, reason = "read as a document of its own")]
    #[schemars(with = "Option<Quality>")]
    quality: Option<IgnoredAny>,
    /// Number of newest versions that always stay. Older ones are deleted once nothing needs them. Default: all
    /// versions stay.
    #[expect(dead_code, reason = "read as a document of its own")]
    #[serde(rename = "keepVersions")]
    keep_versions: Option<u32>,
    placement: Option<Placement>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Placement {
    /// On how many nodes each version is loaded. Default: every node.
    replicas: Option<u32>,
    /// A version is unloaded after this time without a request, and the next request loads it again. Default:
    /// versions stay loaded.
    idle: Option<ManifestDuration>,
}

/// `document` is known to have the kind `Model`. `written` is the same document, with numbers and booleans as
/// their source text. Versions and weights are returned in order of their names.
pub fn read(document: &Value, written: &Value, folder: &Path) -> Parsed<ModelManifest> {
    let (name, form): (String, ModelForm) = envelope::read(document, written)?;
    let name: ModelName = at("metadata.name", parse(&name))?;
    at("spec", manifest(name.to_string(), form, folder))
}

fn manifest(name: String, form: ModelForm, folder: &Path) -> Parsed<ModelManifest> {
    let version = |(label, form): (String, VersionSpec)| at(&label, version(&name, &label, form, folder));
    let lists_versions = form.versions.is_some();
    let versions = at("versions", form.versions.into_iter().flatten().map(version).collect())?;
    let idle = form.placement.as_ref().and_then(|placement| placement.idle);
    let replicas = form.placement.map(|placement| placement.replicas.unwrap_or(0));
    Ok(ModelManifest {
        name,
        lists_versions,
        versions,
        route: at("route", form.route.map(weights).transpose())?,
        rules: at("rules", form.rules.map(rules).transpose())?,
        shadows: at("shadows", form.shadows.map(shadows).transpose())?,
        fence: form.fence.map(WhenCutOff::from),
        // Without a placement, a manifest that lists versions means every node (0). Others keep the current placement.
        replicas: replicas.or_else(|| lists_versions.then_some(0)),
        idle_millis: at("placement", at("idle", idle.map_or(Ok(0), idle_millis)))?,
    })
}

fn idle_millis(idle: ManifestDuration) -> Parsed<u64> {
    match millis(idle).0 {
        millis @ 1_000..=IDLE_MILLIS_MAX => Ok(millis),
        _ => Err(FieldError::new(
            "",
            format!("is {idle} and must be from 1s to 365d; leave it out to keep the versions loaded"),
        )),
    }
}

fn weights(route: BTreeMap<String, Weight>) -> Parsed<Vec<(String, Percent)>> {
    let sum: u64 = route.values().map(|weight| u64::from(weight.0.ppm())).sum();
    if sum != TOTAL_PPM {
        let sum = sum as f64 / 10_000.0;
        return Err(FieldError::new("", format!("the weights sum to {sum}% instead of 100%")));
    }
    Ok(route.into_iter().map(|(version, weight)| (version, weight.0)).collect())
}

/// The name under which `apply` stores a version's inline `remote` (external model server).
pub fn name_of_remote(model: &str, label: &str) -> String {
    // Drift references are also stored per version, so their naming scheme is reused.
    DriftReference::name_of(model, label)
}

fn version(model: &str, label: &str, form: VersionSpec, folder: &Path) -> Parsed<DesiredVersion> {
    let label: VersionLabel = parse(label)?;
    let settings = form.settings();
    version_settings::check(&settings).map_err(|refused| FieldError::new("", refused.to_string()))?;
    let invalid = |error: CliError| FieldError::new("", error.to_string());
    let label = label.to_string();
    let notes = PushNotes::new(&form, std::slice::from_ref(&form.artifact), folder);
    let notes = at("notes", notes.map_err(invalid))?;
    let path = folder.join(&form.artifact);
    match (&form.remote, form.artifact.as_os_str().is_empty()) {
        (Some(remote), true) => {
            let name = remote.as_str().map_or_else(|| name_of_remote(model, &label), str::to_owned);
            let artifact = LocalArtifact::from_remote(&name, &form, folder).map_err(invalid)?;
            return Ok(DesiredVersion { label, artifact, settings, notes, to_fetch: None });
        }
        (Some(_), false) => return Err(FieldError::new("", "has both `artifact` and `remote`; remove one")),
        (None, true) => {
            return Err(FieldError::new("artifact", "is missing; write `artifact: ./digits-v1.onnx`"));
        }
        (None, false) => {}
    }
    let source = if path.exists() { None } else { source_in(&form.artifact).map_err(invalid)? };
    let Some(source) = source else {
        let artifact = LocalArtifact::from_version(&path, &form, folder).map_err(invalid)?;
        return Ok(DesiredVersion { label, artifact, settings, notes, to_fetch: None });
    };
    let to_fetch = Some(Box::new(PendingFetch { source, spec: form, folder: folder.to_owned() }));
    // The artifact is a placeholder until the source has been fetched.
    Ok(DesiredVersion {
        label,
        artifact: LocalArtifact::in_cluster(String::new()),
        settings,
        notes,
        to_fetch,
    })
}
