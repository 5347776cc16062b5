//! Plans the steps that bring a model to the state in its manifest. It does no I/O: the plan depends only on the
//! manifest and the state of the cluster.

use starling_api::version_settings::{self, SettingsRefused};
use starling_proto::admin::{
    Model, RouteFence, RouteRule, RouteShadow, Version, WeightedVersion, WhenCutOff,
};
use starling_resources::percent::Percent;

use super::manifest::{DesiredVersion, ModelManifest};

#[derive(Debug, Clone, PartialEq)]
pub enum ApplyStep {
    /// Uploads a version.
    Push {
        /// Index into the manifest's versions.
        position: usize,
        label: String,
    },
    SetPlacement {
        /// Number of nodes that load the model; 0 for every node.
        replicas: u32,
        /// `None` leaves the idle time as it is.
        idle_millis: Option<u64>,
    },
    /// Adds or removes the route's fence (atomic traffic switch). This step precedes the weights, which may need
    /// it.
    SetFence(WhenCutOff),
    /// Waits until these versions are ready, then sets the weights.
    SetRoute(Vec<(String, Percent)>),
    /// Waits until the versions named here are ready, then sets rules and shadows.
    Configure {
        /// `None` leaves the rules as they are.
        rules: Option<Vec<RouteRule>>,
        /// `None` leaves the shadows as they are.
        shadows: Option<Vec<RouteShadow>>,
    },
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct ApplyPlan {
    /// Empty if the cluster already matches the manifest.
    pub steps: Vec<ApplyStep>,
    /// Labels of versions that the cluster has and the manifest does not name. They are kept.
    pub kept: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// Versions are immutable.
    #[error(
        "version '{label}' of model '{model}' is in the cluster with other {what}; versions are immutable, give the new one another label"
    )]
    VersionDiffers {
        model: String,
        label: String,
        /// The word `bytes`, or `settings` with both values.
        what: String,
    },
    /// A new version has settings that could never be loaded, or that would not have the intended effect.
    #[error("version '{label}' of model '{model}': {refused}")]
    NewVersionRefused {
        model: String,
        label: String,
        /// Names the setting and the values that it may have.
        refused: SettingsRefused,
    },
    /// A rollout controls the weights.
    #[error(
        "the weights of model '{model}' belong to rollout '{rollout}' until it is over; `starling rollout status {rollout}` shows it, `starling rollout abort {rollout}` ends it"
    )]
    RouteOwned {
        model: String,
        /// Name that `starling rollout` takes.
        rollout: String,
    },
    /// A rule or shadow names a version that neither the manifest nor the cluster has.
    #[error(
        "{path}: names version '{version}' of model '{model}', which neither the manifest nor the cluster has"
    )]
    VersionUnknown {
        /// Path of the field, such as `spec.rules[0].version`.
        path: String,
        model: String,
        version: String,
    },
    /// The weights name a version that neither the manifest nor the cluster has.
    #[error(
        "the route of model '{model}' names version '{version}', which neither the manifest nor the cluster has"
    )]
    RouteNamesUnknown {
        model: String,
        /// Label or number, as the manifest has it.
        version: String,
    },
}

pub fn plan(manifest: &ModelManifest, current: Option<&Model>) -> Result<ApplyPlan, PlanError> {
    let mut steps = Vec::new();
    for (position, desired) in manifest.versions.iter().enumerate() {
        if let Some(existing) = current.and_then(|model| version(model, &desired.label)) {
            match require_equal(&manifest.name, desired, existing) {
                Ok(()) => continue,
                // A failed version has never served a request, so the corrected one may replace it.
                Err(_) if existing.phase == "failed" => {}
                Err(differs) => return Err(differs),
            }
        }
        check_new_settings(&manifest.name, desired)?;
        steps.push(ApplyStep::Push { position, label: desired.label.clone() });
    }

    let (current_replicas, current_idle) = current.map_or((0, 0), |model| (model.replicas, model.idle_ms));
    let idle_millis = (manifest.idle_millis != current_idle).then_some(manifest.idle_millis);
    let differs = |replicas: &u32| *replicas != current_replicas || idle_millis.is_some();
    if let Some(replicas) = manifest.replicas.filter(differs) {
        // The placement is the first step, except for a new model, which exists only after its first upload.
        let index = if current.is_none() { steps.len().min(1) } else { 0 };
        steps.insert(index, ApplyStep::SetPlacement { replicas, idle_millis });
    }

    let current_fence = current.and_then(|model| model.route.as_ref()?.fence.as_ref());
    let current_fence = current_fence.map_or(WhenCutOff::NoFence, RouteFence::when_cut_off);
    steps.extend(manifest.fence.filter(|fence| *fence != current_fence).map(ApplyStep::SetFence));

    if let Some(route) = &manifest.route {
        for (named, _) in route {
            if !is_known(manifest, current, named) {
                return Err(PlanError::RouteNamesUnknown {
                    model: manifest.name.clone(),
                    version: named.clone(),
                });
            }
        }

        let current_weights = current.and_then(|model| model.route.as_ref()).map(|route| &route.weights[..]);
        if !same_weights(route, current_weights.unwrap_or_default()) {
            let owner = current.and_then(|model| model.route.as_ref()).map(|route| route.owner.clone());
            if let Some(rollout) = owner.filter(|owner| !owner.is_empty()) {
                return Err(PlanError::RouteOwned { model: manifest.name.clone(), rollout });
            }
            steps.push(ApplyStep::SetRoute(route.clone()));
        }
    }

    steps.extend(configuration(manifest, current)?);
    Ok(ApplyPlan { steps, kept: kept(manifest, current) })
}

fn is_known(manifest: &ModelManifest, current: Option<&Model>, named: &str) -> bool {
    manifest.versions.iter().any(|version| version.label == *named)
        || current.is_some_and(|model| version(model, named).is_some())
}

/// Returns a step for the rules and shadows that differ; `None` if all are the same.
fn configuration(manifest: &ModelManifest, current: Option<&Model>) -> Result<Option<ApplyStep>, PlanError> {
    let named_by_rules = manifest.rules.iter().flatten().enumerate();
    let named_by_rules = named_by_rules.map(|(index, rule)| ("rules", index, &rule.version));
    let named_by_shadows = manifest.shadows.iter().flatten().enumerate();
    let named_by_shadows = named_by_shadows.map(|(index, shadow)| ("shadows", index, &shadow.version));
    for (list, index, version) in named_by_rules.chain(named_by_shadows) {
        if !is_known(manifest, current, version) {
            let path = format!("spec.{list}[{index}].version");
            let model = manifest.name.clone();
            let version = version.clone();
            return Err(PlanError::VersionUnknown { path, model, version });
        }
    }

    let route = current.and_then(|model| model.route.as_ref());
    let label = |named: &String| {
        let known = current.and_then(|model| version(model, named));
        known.map_or_else(|| named.clone(), |version| version.label.clone())
    };
    let rules = manifest.rules.as_ref().map(|rules| {
        let labelled = |rule: &RouteRule| RouteRule { version: label(&rule.version), ..rule.clone() };
        rules.iter().map(labelled).collect::<Vec<_>>()
    });

    let shadows = manifest.shadows.as_ref().map(|shadows| {
        let labelled =
            |shadow: &RouteShadow| RouteShadow { version: label(&shadow.version), ..shadow.clone() };
        let mut shadows = shadows.iter().map(labelled).collect::<Vec<_>>();
        shadows.sort_by(|one, other| one.version.cmp(&other.version));
        shadows
    });

    let mut current_shadows = route.map(|route| route.shadows.clone()).unwrap_or_default();
    current_shadows.sort_by(|one, other| one.version.cmp(&other.version));
    let current_rules = route.map(|route| &route.rules[..]).unwrap_or_default();
    let rules = rules.filter(|rules| rules != current_rules);
    let shadows = shadows.filter(|shadows| *shadows != current_shadows);
    Ok((rules.is_some() || shadows.is_some()).then_some(ApplyStep::Configure { rules, shadows }))
}

fn kept(manifest: &ModelManifest, current: Option<&Model>) -> Vec<String> {
    if !manifest.lists_versions {
        return Vec::new();
    }
    let existing = current.map(|model| &model.versions[..]).unwrap_or_default();
    let named = |version: &&Version| manifest.versions.iter().any(|desired| desired.label == version.label);
    existing.iter().filter(|version| !named(version)).map(|version| version.label.clone()).collect()
}

pub fn version<'a>(model: &'a Model, named: &str) -> Option<&'a Version> {
    model.versions.iter().find(|version| version.label == named || version.ordinal.to_string() == named)
}

/// Called only for new versions. Versions that the cluster already has must only match their upload.
fn check_new_settings(model: &str, desired: &DesiredVersion) -> Result<(), PlanError> {
    version_settings::check_new(&desired.settings).map_err(|refused| PlanError::NewVersionRefused {
        model: model.to_owned(),
        label: desired.label.clone(),
        refused,
    })
}

fn require_equal(model: &str, desired: &DesiredVersion, existing: &Version) -> Result<(), PlanError> {
    let differs =
        |what| PlanError::VersionDiffers { model: model.to_owned(), label: desired.label.clone(), what };
    if desired.artifact.sha256 != existing.sha256 {
        return Err(differs("bytes".to_owned()));
    }
    let stored = existing.settings.unwrap_or_default();
    if !version_settings::are_same(&desired.settings, &stored) {
        let describe_settings = |settings| match version_settings::describe(settings) {
            empty if empty.is_empty() => "all at their defaults".to_owned(),
            description => description,
        };
        return Err(differs(format!(
            "settings ({}, not {})",
            describe_settings(&stored),
            describe_settings(&desired.settings)
        )));
    }
    Ok(())
}

pub fn same_weights(wanted: &[(String, Percent)], current: &[WeightedVersion]) -> bool {
    let mut wanted: Vec<(&str, u32)> = wanted
        .iter()
        .filter(|(_, percent)| percent.ppm() > 0)
        .map(|(version, percent)| (version.as_str(), percent.ppm()))
        .collect();
    let mut current: Vec<(&str, u32)> =
        current.iter().map(|weighted| (weighted.version.as_str(), weighted.weight_ppm)).collect();
    wanted.sort_unstable();
    current.sort_unstable();
    wanted == current
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::{Route, VersionSettings};

    use super::*;
    use crate::packing::artifact::LocalArtifact;

    fn desired(label: &str, bytes: &[u8]) -> DesiredVersion {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model.onnx");
        // A minimal model, which has only an IR version.
        std::fs::write(&path, [b"\x08", bytes].concat()).unwrap();
        let artifact = LocalArtifact::read(&path, &[]).unwrap();
        DesiredVersion {
            to_fetch: None,
            notes: Default::default(),
            label: label.to_owned(),
            artifact,
            settings: VersionSettings::default(),
        }
    }

    fn manifest(versions: Vec<DesiredVersion>, route: &[(&str, &str)], replicas: u32) -> ModelManifest {
        let route = route.iter().map(|(version, percent)| (version.to_string(), percent.parse().unwrap()));
        let route = Some(route.collect());
        ModelManifest {
            name: "digits".into(),
            lists_versions: true,
            versions,
            route,
            rules: None,
            shadows: None,
            fence: None,
            replicas: Some(replicas),
            idle_millis: 0,
        }
    }

    /// Returns the model as the cluster shows it after the manifest is applied.
    fn applied(manifest: &ModelManifest) -> Model {
        let version = |(position, desired): (usize, &DesiredVersion)| Version {
            ordinal: position as u64 + 1,
            label: desired.label.clone(),
            sha256: desired.artifact.sha256.clone(),
            settings: Some(desired.settings),
            ..Version::default()
        };
        let weights = manifest.route.iter().flatten().map(|(version, percent)| WeightedVersion {
            version: version.clone(),
            weight_ppm: percent.ppm(),
        });
        Model {
            name: manifest.name.clone(),
            replicas: manifest.replicas.unwrap_or(0),
            idle_ms: manifest.idle_millis,
            versions: manifest.versions.iter().enumerate().map(version).collect(),
            route: Some(Route {
                weights: weights.collect(),
                rules: manifest.rules.clone().unwrap_or_default(),
                shadows: manifest.shadows.clone().unwrap_or_default(),
                ..Route::default()
            }),
            ..Model::default()
        }
    }

    #[test]
    fn a_new_model_is_pushed_placed_and_routed_in_this_order() {
        let manifest =
            manifest(vec![desired("v1", b"1"), desired("v2", b"2")], &[("v1", "90%"), ("v2", "10%")], 2);
        let steps = plan(&manifest, None).unwrap().steps;
        assert_eq!(
            steps,
            [
                ApplyStep::Push { position: 0, label: "v1".into() },
                ApplyStep::SetPlacement { replicas: 2, idle_millis: None },
                ApplyStep::Push { position: 1, label: "v2".into() },
                ApplyStep::SetRoute(manifest.route.unwrap()),
            ]
        );
    }

    #[test]
    fn an_idle_time_is_set_once_and_removed_by_a_placement_without_it() {
        let without = || manifest(vec![desired("v1", b"1")], &[("v1", "100%")], 0);
        let with = ModelManifest { idle_millis: 60_000, ..without() };
        let steps = |wanted: &ModelManifest, current: &ModelManifest| {
            plan(wanted, Some(&applied(current))).unwrap().steps
        };
        assert_eq!(
            steps(&with, &without()),
            [ApplyStep::SetPlacement { replicas: 0, idle_millis: Some(60_000) }]
        );
        assert_eq!(steps(&with, &with), []);
        assert_eq!(steps(&without(), &with), [ApplyStep::SetPlacement { replicas: 0, idle_millis: Some(0) }]);
        assert_eq!(steps(&ModelManifest { replicas: None, ..without() }, &with), []);
    }

    #[test]
    fn applying_twice_changes_nothing() {
        let manifest = manifest(vec![desired("v1", b"1")], &[("v1", "100%")], 0);
        assert_eq!(plan(&manifest, Some(&applied(&manifest))).unwrap(), ApplyPlan::default());
    }

    #[test]
    fn a_manifest_without_versions_leaves_versions_route_and_placement_alone() {
        let versions = vec![desired("v1", b"1"), desired("v2", b"2")];
        let current = applied(&manifest(versions, &[("v1", "90%"), ("v2", "10%")], 2));
        let partial =
            ModelManifest { lists_versions: false, route: None, replicas: None, ..manifest(vec![], &[], 0) };
        assert_eq!(plan(&partial, Some(&current)).unwrap(), ApplyPlan::default());
    }

    #[test]
    fn a_version_with_other_bytes_or_settings_is_refused() {
        let before = manifest(vec![desired("v1", b"1")], &[("v1", "100%")], 0);
        let other_bytes = manifest(vec![desired("v1", b"2")], &[("v1", "100%")], 0);
        let refused = plan(&other_bytes, Some(&applied(&before))).unwrap_err();
        assert!(refused.to_string().contains("with other bytes"), "{refused}");

        let mut other_settings = manifest(vec![desired("v1", b"1")], &[("v1", "100%")], 0);
        other_settings.versions[0].settings.instances = 2;
        let refused = plan(&other_settings, Some(&applied(&before))).unwrap_err();
        let named = "with other settings (all at their defaults, not instances 2)";
        assert!(refused.to_string().contains(named), "{refused}");
    }

    #[test]
    fn a_failed_version_is_replaced_by_the_corrected_one() {
        let before = manifest(vec![desired("v1", b"1")], &[("v1", "100%")], 0);
        let mut failed = applied(&before);
        failed.versions[0].phase = "failed".into();
        let corrected = manifest(vec![desired("v1", b"2")], &[("v1", "100%")], 0);
        let steps = plan(&corrected, Some(&failed)).unwrap().steps;
        assert_eq!(steps, [ApplyStep::Push { position: 0, label: "v1".into() }]);
        assert_eq!(plan(&before, Some(&failed)).unwrap().steps, []);
    }

    #[test]
    fn settings_that_no_node_could_honour_are_refused_for_new_versions_only() {
        let mut manifest = manifest(vec![desired("v1", b"1")], &[("v1", "100%")], 0);
        manifest.versions[0].settings.instances = 300;
        assert_eq!(
            plan(&manifest, None).unwrap_err().to_string(),
            "version 'v1' of model 'digits': instances (--instances) is 300; at most 64 is possible"
        );
        assert_eq!(plan(&manifest, Some(&applied(&manifest))).unwrap(), ApplyPlan::default());
    }

    #[test]
    fn versions_that_the_manifest_does_not_name_are_kept_and_may_be_routed_to() {
        let before = manifest(vec![desired("v1", b"1")], &[("v1", "100%")], 0);
        let after = manifest(vec![desired("v2", b"2")], &[("v1", "50%"), ("v2", "50%")], 0);
        let plan = plan(&after, Some(&applied(&before))).unwrap();
        assert_eq!(plan.kept, ["v1"]);
        assert_eq!(plan.steps.len(), 2);
    }

    #[test]
    fn weights_that_a_rollout_owns_are_refused_before_anything_is_pushed() {
        let before = manifest(vec![desired("v1", b"1")], &[("v1", "100%")], 0);
        let mut current = applied(&before);
        current.route.as_mut().unwrap().owner = "digits-v2".to_owned();
        assert_eq!(plan(&before, Some(&current)).unwrap(), ApplyPlan::default());
        let after = manifest(vec![desired("v3", b"3")], &[("v3", "100%")], 0);
        assert_eq!(
            plan(&after, Some(&current)).unwrap_err().to_string(),
            "the weights of model 'digits' belong to rollout 'digits-v2' until it is over; `starling rollout status digits-v2` shows it, `starling rollout abort digits-v2` ends it"
        );
    }

    fn gold(version: &str) -> RouteRule {
        RouteRule { name: "gold".into(), when: vec![], portion_ppm: 1_000_000, version: version.into() }
    }

    #[test]
    fn rules_and_shadows_that_differ_are_set_after_the_weights_and_others_left_alone() {
        let mut wanted = manifest(vec![desired("v1", b"1")], &[("v1", "100%")], 0);
        let before = applied(&wanted);
        wanted.rules = Some(vec![gold("1")]);
        let rules = Some(vec![gold("v1")]);
        let steps = plan(&wanted, Some(&before)).unwrap().steps;
        assert_eq!(steps, [ApplyStep::Configure { rules, shadows: None }]);
        let mut after = before;
        after.route.as_mut().unwrap().rules = vec![gold("v1")];
        assert_eq!(plan(&wanted, Some(&after)).unwrap(), ApplyPlan::default());
        wanted.rules = None;
        assert_eq!(plan(&wanted, Some(&after)).unwrap(), ApplyPlan::default());
        wanted.rules = Some(vec![]);
        let steps = plan(&wanted, Some(&after)).unwrap().steps;
        assert_eq!(steps, [ApplyStep::Configure { rules: Some(vec![]), shadows: None }]);
    }

    #[test]
    fn a_fence_stands_before_the_weights_move() {
        let mut wanted = manifest(vec![desired("v1", b"1"), desired("v2", b"2")], &[("v1", "100%")], 0);
        let mut current = applied(&wanted);
        wanted.fence = Some(WhenCutOff::NoFence);
        assert_eq!(plan(&wanted, Some(&current)).unwrap(), ApplyPlan::default());
        wanted.fence = Some(WhenCutOff::Refuse);
        wanted.route = Some(vec![("v2".to_owned(), "100%".parse().unwrap())]);
        let steps = plan(&wanted, Some(&current)).unwrap().steps;
        assert_eq!(
            steps,
            [ApplyStep::SetFence(WhenCutOff::Refuse), ApplyStep::SetRoute(wanted.route.clone().unwrap())]
        );
        let fence = RouteFence { when_cut_off: WhenCutOff::Refuse.into(), ..RouteFence::default() };
        current.route.as_mut().unwrap().fence = Some(fence);
        wanted.route = None;
        assert_eq!(plan(&wanted, Some(&current)).unwrap(), ApplyPlan::default());
    }

    #[test]
    fn the_order_of_shadows_does_not_matter() {
        let versions = || vec![desired("v1", b"1"), desired("v2", b"2"), desired("v3", b"3")];
        let mut wanted = manifest(versions(), &[("v1", "100%")], 0);
        let shadow = |version: &str| RouteShadow { version: version.into(), ..RouteShadow::default() };
        wanted.shadows = Some(vec![shadow("v2"), shadow("v3")]);
        let current = applied(&wanted);
        wanted.shadows = Some(vec![shadow("3"), shadow("v2")]);
        assert_eq!(plan(&wanted, Some(&current)).unwrap(), ApplyPlan::default());
    }

    #[test]
    fn a_rule_to_nowhere_is_refused_with_its_path() {
        let mut wanted = manifest(vec![desired("v1", b"1")], &[("v1", "100%")], 0);
        wanted.rules = Some(vec![gold("v9")]);
        assert_eq!(
            plan(&wanted, None).unwrap_err().to_string(),
            "spec.rules[0].version: names version 'v9' of model 'digits', which neither the manifest nor the cluster has"
        );
    }

    #[test]
    fn a_route_to_nowhere_is_refused() {
        let manifest = manifest(vec![desired("v1", b"1")], &[("v9", "100%")], 0);
        assert_eq!(
            plan(&manifest, None).unwrap_err(),
            PlanError::RouteNamesUnknown { model: "digits".into(), version: "v9".into() }
        );
    }
}
