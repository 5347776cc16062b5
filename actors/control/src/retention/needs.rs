//! Decides which old versions of a model are still needed, and so must not be deleted by `keepVersions`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use jiff::Timestamp;
use starling_domain::{Model, Ordinal, State, Version, VersionLabel, VersionRef};
use starling_jobs::Job;
use starling_jobs::start::resumable;
use starling_resources::all_of;
use starling_resources::document::spec_of;
use starling_serving::request_schema::{Presence, RequestSchema};

use super::VersionRetention;
use crate::automations::{self, Automation};

/// The reason why an old version stays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum KeepReason {
    Route,
    Rollout(String),
    Rollback,
    Job(String),
    Automation(String),
    /// A binding of a downstream model pins the version. That model may be another team's, so it is not named.
    Binding,
    Manifest,
    /// The version is loaded or about to be, for example because callers request it by name.
    Loaded,
    /// No other version has this input. If the version were deleted, requests that still send it would be refused.
    Field(String),
    /// The version has audited predictions until this time.
    Audited(Timestamp),
    /// The inference log cannot be read, for this reason.
    MaybeAudited(String),
}

impl fmt::Display for KeepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Route => write!(f, "in the route"),
            Self::Rollout(name) => write!(f, "in rollout {name}"),
            Self::Rollback => write!(f, "needed for a rollback"),
            Self::Job(name) => write!(f, "used by job {name}"),
            Self::Automation(name) => write!(f, "used by automation {name}"),
            Self::Binding => write!(f, "pinned by a downstream model"),
            Self::Manifest => write!(f, "in the manifest"),
            Self::Loaded => write!(f, "loaded"),
            Self::Field(name) => write!(f, "the last one that takes '{name}'"),
            Self::Audited(expiry) => write!(f, "audited until {expiry:.0}"),
            Self::MaybeAudited(reason) => write!(f, "perhaps audited ({reason})"),
        }
    }
}

/// The versions that jobs, streams, automations and bindings use, by model.
#[derive(Default)]
pub(super) struct Uses(BTreeMap<String, Vec<(VersionRef, KeepReason)>>);

impl Uses {
    pub(super) fn from_state(state: &State) -> Self {
        let mut uses = Self::default();
        for resource in all_of::<Job>(state) {
            let Some(job) = spec_of::<Job>(resource) else { continue };
            let runs = starling_jobs::run::runs_of(resource);
            // A run that has ended still needs its version if it can be resumed.
            let unfinished = runs
                .iter()
                .filter(|stored| !stored.run.state.is_over())
                .chain(resumable(resource, &runs).ok());
            for version in job.version.iter().chain(unfinished.map(|stored| &stored.run.version)) {
                uses.add(&job.model, version.parse().ok(), KeepReason::Job(resource.key.name.to_string()));
            }
        }

        for resource in all_of::<Automation>(state) {
            let Some(push) = spec_of::<Automation>(resource).and_then(|automation| automation.action.push)
            else {
                continue;
            };
            // If the version that an automation pushed last were deleted, the automation would push it again.
            let runs = automations::run::runs_of(resource);
            let newest = runs.iter().rev().find_map(|record| record.run.version.parse().ok());
            uses.add(
                &push.model,
                newest.map(VersionRef::Label),
                KeepReason::Automation(resource.key.name.to_string()),
            );
        }

        for binding in crate::upstream::uses(state).into_iter().map(|it| it.binding) {
            let version = binding.version.and_then(|version| version.parse().ok());
            uses.add(&binding.model.unwrap_or_default(), version, KeepReason::Binding);
        }

        uses
    }

    fn add(&mut self, model: &str, version: Option<VersionRef>, keep_reason: KeepReason) {
        self.0.entry(model.to_owned()).or_default().extend(version.map(|version| (version, keep_reason)));
    }
}

/// Returns all versions except the newest `rule.keep`, the oldest first, each with the reason to keep it. A version
/// without a reason may be deleted, but only one at a time, because a deletion can change the reasons of the others.
pub(super) fn old_versions<'a>(
    state: &'a State,
    model: &'a Model,
    rule: &'a VersionRetention,
    uses: &'a Uses,
    is_loaded: impl Fn(Ordinal) -> bool + 'a,
) -> impl Iterator<Item = (&'a Arc<Version>, Option<KeepReason>)> {
    let route = state.routes.get(model.name.as_str());
    let finished_rollouts = state.rollouts.for_model(model.name.as_str()).filter(|rollout| rollout.is_over());
    let last_rollout = finished_rollouts.max_by_key(|rollout| rollout.started_at);
    let rollback_target = state.rollback_target(model, |_| false).map(|version| version.ordinal);
    let keep_reason = move |version: &Version| {
        let ordinal = version.ordinal;
        let label = &version.label;
        if route.is_some_and(|route| route.names(ordinal)) {
            return Some(KeepReason::Route);
        }

        // The rollout that controls the route needs its own versions, and those that had traffic `before` it.
        if let Some(rollout) = state.rollouts.owner_of(&model.name)
            && (rollout.versions().contains(&ordinal)
                || rollout.before.iter().any(|(routed, _)| *routed == ordinal))
        {
            return Some(KeepReason::Rollout(rollout.name.to_string()));
        }

        let had_traffic_before_last_rollout =
            last_rollout.is_some_and(|last| last.before.iter().any(|(routed, _)| *routed == ordinal));
        if had_traffic_before_last_rollout || rollback_target == Some(ordinal) {
            return Some(KeepReason::Rollback);
        }

        let refers_to_version =
            |used: &VersionRef| model.version(used).is_some_and(|used| used.ordinal == ordinal);
        if let Some((_, keep_reason)) =
            uses.0.get(model.name.as_str()).into_iter().flatten().find(|(used, _)| refers_to_version(used))
        {
            return Some(keep_reason.clone());
        }

        // The model's manifest can name a version in its `versions` (`rule.listed`), or in the route that it declares.
        let declared = route.and_then(|route| route.declared.as_ref());
        let has_label = |(declared, _): &(VersionLabel, _)| declared == label;
        if rule.listed.iter().any(|listed| listed == label.as_str())
            || declared.is_some_and(|route| route.weights.iter().any(has_label))
        {
            return Some(KeepReason::Manifest);
        }
        if is_loaded(ordinal) {
            return Some(KeepReason::Loaded);
        }

        let (lost_fields, _) = lost_and_required_fields(state, model, ordinal);
        lost_fields.into_iter().next().map(KeepReason::Field)
    };

    let old = model.versions.values().take(model.versions.len().saturating_sub(rule.keep));
    old.map(move |version| (version, keep_reason(version)))
}

/// Returns two lists of field names. The first has the inputs that no version with traffic uses, and that would become
/// unknown if this version were deleted. The second has the fields that requests are currently required to send.
pub fn lost_and_required_fields(
    state: &State,
    model: &Model,
    ordinal: Ordinal,
) -> (Vec<String>, Vec<String>) {
    let remaining = Model { versions: model.versions.without(&ordinal), ..model.clone() };
    let pinned_version = None;
    let before = RequestSchema::from_state(state, model, pinned_version);
    let after = RequestSchema::from_state(state, &remaining, pinned_version);
    let lost =
        before.fields.iter().filter(|field| field.is_input() && !field.is_used && !after.knows(&field.name));
    let required = before.fields.iter().filter(|field| field.presence == Presence::Required);
    (lost.map(|field| field.name.clone()).collect(), required.map(|field| field.name.clone()).collect())
}
