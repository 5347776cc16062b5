//! Finds alerts that can never fire as they are configured, and silences that silence nothing.
//! The `only` field of both is a name pattern that selects subjects, such as models or nodes. An alert's `per`
//! field is the kind of its subjects.

use std::borrow::Cow;

use starling_domain::State;
use starling_resources::document::spec_of;
use starling_resources::signals::Per;
use starling_resources::{all_named, all_of};

use super::{Alert, AlertCondition, Signal, Silence, matches_pattern, quality};

type Names<'a> = Box<dyn Iterator<Item = Cow<'a, str>> + 'a>;

/// The reason why an alert cannot fire until somebody changes it or the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CoverageGap {
    /// The state of the alert: `noMatch` or `noData`.
    pub state: &'static str,
    pub reason: String,
}

pub(super) fn gap(condition: &AlertCondition, state: &State) -> Option<CoverageGap> {
    // Rollouts come and go, so an alert usually names them before they exist.
    if let Some(only) = condition.only.as_ref()
        && condition.per != Per::Rollout
    {
        // A lookup by name comes first, because matching thousands of alerts against all subjects is slow.
        let matches_model = match condition.per {
            Per::Model | Per::Version => state.models.get(only).is_some(),
            // The state does not list segments and callers, so only the model can be checked.
            Per::Segment | Per::Caller => {
                state.models.iter().any(|model| condition.covers_model(model.name.as_str()))
            }
            _ => false,
        };
        if !matches_model && !names(state, condition.per).any(|name| condition.applies_to(&name)) {
            let reason = format!("`only: {only}` matches no {}", condition.per.name());
            return Some(CoverageGap { state: "noMatch", reason });
        }
    }

    if let Some(name) = condition.custom_metric {
        let covered = all_named(state, quality::KIND)
            .filter(|quality| condition.covers_model(quality.key.name.as_str()));
        let mut documents =
            covered.filter_map(|quality| serde_json::from_str::<serde_json::Value>(&quality.document).ok());
        if documents.all(|document| document["spec"]["customMetrics"][name.as_str()].is_null()) {
            let reason = format!("no model that the alert covers has {name} in `quality.customMetrics`");
            return Some(CoverageGap { state: "noData", reason });
        }
    }

    if condition.signal.is_quality_metric() || condition.signal == Signal::NonFiniteRatio {
        let is_measured =
            |model: Cow<'_, str>| condition.covers_model(&model) && state.models.get(&model).is_some();
        return (!resource_names(state, quality::KIND).any(is_measured)).then(|| CoverageGap {
            state: "noData",
            reason: format!(
                "{} needs labels, and no model that the alert covers has `quality`",
                condition.signal.name()
            ),
        });
    }

    // A `Capture` resource turns on inference logging for the model of the same name.
    let is_logged = |model: Cow<'_, str>| condition.applies_to(&model) && state.models.get(&model).is_some();
    (condition.signal.is_drift() && !resource_names(state, "Capture").any(is_logged)).then(|| CoverageGap {
        state: "noData",
        reason: "drift needs inference logging, and no model that the alert covers has `capture`".to_owned(),
    })
}

pub fn cannot_fire(condition: &AlertCondition, state: &State) -> Option<String> {
    gap(condition, state).map(|gap| gap.reason)
}

/// Returns the reason why a silence applies to nothing, if that is so.
pub fn matches_nothing(silence: &Silence, state: &State) -> Option<String> {
    let is_silenced = |name: &str| matches_pattern(&silence.alert, name);
    let mut alerts = all_of::<Alert>(state).filter(|alert| is_silenced(alert.key.name.as_str())).peekable();
    if alerts.peek().is_none() {
        return Some(format!("there is no alert '{}' yet; `starling get alerts` lists them", silence.alert));
    }
    let only = silence.only.as_ref()?;
    let mut conditions = alerts.filter_map(|alert| spec_of::<Alert>(alert)?.when.read().ok());
    let has_subject = |condition: AlertCondition| {
        let is_per_segment = condition.per == Per::Segment;
        // Segments such as `country=DE` come from the data, so any of them may exist.
        if is_per_segment && (only.contains('=') || only.starts_with("segment ")) {
            return true;
        }
        if condition.per == Per::Caller {
            let named = silence.only_name().and_then(|name| name.split(' ').next()).unwrap_or_default();
            return names(state, Per::Model)
                .any(|model| condition.covers_model(&model) && matches_pattern(named, &model));
        }
        let kind = if is_per_segment { Per::Version.name() } else { condition.per.name() };
        names(state, condition.per)
            .any(|name| condition.applies_to(&name) && silence.is_for(&format!("{kind} {name}")))
    };
    (!conditions.any(has_subject))
        .then(|| format!("'{only}' matches nothing that alert {} covers", silence.alert))
}

/// The names of all subjects of a kind, such as `digits v1` for a version.
fn names(state: &State, per: Per) -> Names<'_> {
    match per {
        Per::Cluster => Box::new([Cow::from("all")].into_iter()),
        Per::Node => Box::new(state.members.iter().map(|member| member.node_id.to_string().into())),
        Per::Model | Per::Caller => Box::new(state.models.iter().map(|model| model.name.as_str().into())),
        Per::Version | Per::Segment => Box::new(state.models.iter().flat_map(|model| {
            model.versions.values().map(move |version| format!("{} {}", model.name, version.label).into())
        })),
        Per::Rollout => Box::new(state.rollouts.recent().map(|rollout| rollout.name.as_str().into())),
        // Every other subject is a kind of resource, and has the name of that kind.
        resource => resource_names(state, &format!("{resource:?}")),
    }
}

fn resource_names<'a>(state: &'a State, kind: &str) -> Names<'a> {
    Box::new(all_named(state, kind).map(|resource| resource.key.name.as_str().into()))
}
