//! Decides which old versions of a model are still needed, and so must not be deleted by `keepVersions`.

use std::collections::BTreeMap;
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
#[derive(Debug, Clone, PartialEq, Eq, strum::Display)]
pub(super) enum KeepReason {
    #[strum(to_string = "in the route")]
    Route,
    #[strum(to_string = "in rollout {0}")]
    Rollout(String),
    #[strum(to_string = "needed for a rollback")]
    Rollback,
    #[strum(to_string = "used by job {0}")]
    Job(String),
    #[strum(to_string = "used by automation {0}")]
    Automation(String),
    /// A binding of a downstream model pins the version. That model may be another team's, so it is not named.
    #[strum(to_string = "pinned by a downstream model")]
    Binding,
    #[strum(to_string = "in the manifest")]
    Manifest,
    /// The version is loaded or about to be, for example because callers request it by name.
    #[strum(to_string = "loaded")]
    Loaded,
    /// No other version has this input. If the version were deleted, requests that still send it would be refused.
    #[strum(to_string = "the last one that takes '{0}'")]
    Field(String),
    /// The version has audited predictions until this time.
    #[strum(to_string = "audited until {0:.0}")]
    Audited(Timestamp),
    /// The inference log cannot be read, for this reason.
    #[strum(to_string = "perhaps audited ({0})")]
    MaybeAudited(String),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_keep_their_texts() {
        let expiry = "2026-12-24T08:00:00.5Z".parse().unwrap();
        for (reason, text) in [
            (KeepReason::Route, "in the route"),
            (KeepReason::Rollout("a".into()), "in rollout a"),
            (KeepReason::Rollback, "needed for a rollback"),
            (KeepReason::Job("a".into()), "used by job a"),
            (KeepReason::Automation("a".into()), "used by automation a"),
            (KeepReason::Binding, "pinned by a downstream model"),
            (KeepReason::Manifest, "in the manifest"),
            (KeepReason::Loaded, "loaded"),
            (KeepReason::Field("a".into()), "the last one that takes 'a'"),
            (KeepReason::Audited(expiry), "audited until 2026-12-24T08:00:00Z"),
            (KeepReason::MaybeAudited("a".into()), "perhaps audited (a)"),
        ] {
            assert_eq!(reason.to_string(), text);
        }
    }
}
