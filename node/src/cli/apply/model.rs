//! `kind: Model` of manifests.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use starling_control::duration::Lasting;
use starling_control::factors::Factors;
use starling_control::manifest::aliases::with_aliases;
use starling_control::record::Capture;
use starling_control::resources::FieldError;
use starling_domain::placement::IDLE_MILLIS_MAX;
use starling_domain::{ModelName, VersionLabel};
use starling_proto::admin::{BatchingSettings, DeviceKind, InstanceMode, VersionSettings, WhenCutOff};

use super::super::artefact::LocalArtefact;
use super::super::percent::Percent;
use super::super::version_settings;
use super::fence::Fence;
use super::manifest::{DesiredVersion, ModelManifest};
use super::reader::Read;
use super::rules_and_shadows::{RuleForm, ShadowForm, rules, shadows};
use super::values::{Micros, Size, Weight, Word, at, millis, parse};
use super::whole;

const WHOLE_PPM: u64 = 1_000_000;

/// The versions of a model, and its route.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ModelForm {
    /// Immutable versions by label, pushed in this order. May be left out if the model exists; then only the
    /// fields that the manifest has are changed.
    versions: Option<BTreeMap<String, VersionForm>>,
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
    factors: Option<IgnoredAny>,
    placement: Option<Placement>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Placement {
    /// On how many nodes each version is loaded. Default: every node.
    replicas: Option<u32>,
    /// A version is unloaded after this time without a request, and the next request loads it again. Default:
    /// versions stay loaded.
    idle: Option<Lasting>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[schemars(transform = with_aliases)]
struct VersionForm {
    /// The file or folder of the model, relative to this file.
    #[serde(alias = "artifact")]
    artefact: String,
    /// Golden samples.
    golden: Option<Vec<String>>,
    /// Example input rows as CSV or JSON, for a Python model that has no signature.
    sample: Option<String>,
    batching: Option<Batching>,
    /// Instances per device.
    instances: Option<u32>,
    /// Requests that may wait.
    max_queue: Option<u32>,
    /// Time limit for one run of the model.
    max_run_time: Option<Micros>,
    /// Intra-op threads per session.
    threads: Option<u32>,
    /// These threads spin while they wait.
    spinning: Option<bool>,
    /// Where sessions run.
    mode: Option<Word<InstanceMode>>,
    /// The kind of device that they run on.
    device: Option<Word<DeviceKind>>,
    priorities: Option<Priorities>,
    /// How long a request that names no timeout may wait.
    queue_timeout: Option<Micros>,
    /// Memory limit for each process of a Python model.
    max_memory: Option<Size>,
    /// Responses carry no starling_ parameters.
    quiet: Option<bool>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Batching {
    /// Rows per run at most.
    max_batch: Option<u32>,
    /// How long a batch may wait for more rows.
    max_queue_delay: Option<Micros>,
    /// Never run requests together.
    disabled: Option<bool>,
    /// A request of more rows than a run may have.
    oversize: Option<Oversize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(inline)]
enum Oversize {
    Split,
    Refuse,
}

#[derive(Debug, Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Priorities {
    /// Classes of requests, 1 the most urgent.
    levels: Option<u32>,
    /// The class of a request that names none.
    default: Option<u32>,
}

/// `document` is known to have the kind `Model`. `written` is the same document, with numbers and booleans as the
/// texts in the file. Versions and weights are returned in order of their names.
pub fn read(document: &Value, written: &Value, folder: &Path) -> Read<ModelManifest> {
    let (name, form): (String, ModelForm) = whole::read(document, written)?;
    let name: ModelName = at("metadata.name", parse(&name))?;
    at("spec", manifest(name.to_string(), form, folder))
}

fn manifest(name: String, form: ModelForm, folder: &Path) -> Read<ModelManifest> {
    let version = |(label, form): (String, VersionForm)| at(&label, version(&label, form, folder));
    let lists_versions = form.versions.is_some();
    let idle = form.placement.as_ref().and_then(|placement| placement.idle);
    let replicas = form.placement.map(|placement| placement.replicas.unwrap_or(0));
    Ok(ModelManifest {
        name,
        lists_versions,
        versions: at("versions", form.versions.into_iter().flatten().map(version).collect())?,
        route: at("route", form.route.map(weights).transpose())?,
        rules: at("rules", form.rules.map(rules).transpose())?,
        shadows: at("shadows", form.shadows.map(shadows).transpose())?,
        fence: form.fence.map(WhenCutOff::from),
        replicas: replicas.or_else(|| lists_versions.then_some(0)),
        idle_millis: at("placement", at("idle", idle.map_or(Ok(0), idle_millis)))?,
    })
}

fn idle_millis(idle: Lasting) -> Read<u64> {
    match millis(idle).0 {
        millis @ 1_000..=IDLE_MILLIS_MAX => Ok(millis),
        _ => Err(FieldError::new(
            "",
            format!("is {idle} and must be from 1s to 365d; leave it out to keep the versions loaded"),
        )),
    }
}

fn weights(route: BTreeMap<String, Weight>) -> Read<Vec<(String, Percent)>> {
    let sum: u64 = route.values().map(|weight| u64::from(weight.0.ppm())).sum();
    if sum != WHOLE_PPM {
        let sum = sum as f64 / 10_000.0;
        return Err(FieldError::new("", format!("the weights sum to {sum}% instead of 100%")));
    }
    Ok(route.into_iter().map(|(version, weight)| (version, weight.0)).collect())
}

fn version(label: &str, form: VersionForm, folder: &Path) -> Read<DesiredVersion> {
    let label: VersionLabel = parse(label)?;
    let micros = |time: Option<Micros>| time.map_or(0, |time| time.0);
    let batching = form.batching.unwrap_or_default();
    let priorities = form.priorities.unwrap_or_default();
    let settings = VersionSettings {
        batching: Some(BatchingSettings {
            max_batch: batching.max_batch.unwrap_or(0),
            max_queue_delay_us: micros(batching.max_queue_delay),
            disabled: batching.disabled.unwrap_or(false),
            refuse_oversize: batching.oversize == Some(Oversize::Refuse),
        }),
        instances: form.instances.unwrap_or(0),
        max_queue: form.max_queue.unwrap_or(0),
        max_run_time_ms: micros(form.max_run_time).div_ceil(1_000),
        threads: form.threads.unwrap_or(0),
        spinning: form.spinning.unwrap_or(false),
        mode: form.mode.map_or(InstanceMode::Auto, |word| word.0).into(),
        device: form.device.map_or(DeviceKind::Any, |word| word.0).into(),
        priority_levels: priorities.levels.unwrap_or(0),
        default_priority_level: priorities.default.unwrap_or(0),
        queue_timeout_us: micros(form.queue_timeout),
        quiet: form.quiet.unwrap_or(false),
        max_memory_bytes: form.max_memory.map_or(0, |size| size.0),
    };
    version_settings::check(&settings).map_err(|reason| FieldError::new("", reason))?;
    let golden: Vec<PathBuf> = form.golden.iter().flatten().map(|sample| folder.join(sample)).collect();
    let sample = form.sample.map(|sample| folder.join(sample));
    let artefact = LocalArtefact::with_sample(&folder.join(form.artefact), &golden, sample.as_deref());
    let artefact = artefact.map_err(|error| FieldError::new("", error.to_string()))?;
    Ok(DesiredVersion { label: label.to_string(), artefact, settings })
}
