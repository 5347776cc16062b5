//! `kind: Alert` and `kind: Silence`: conditions to watch, and the contacts that are notified when one holds.
//!
//! A subject is an object that an alert watches, such as a model or a node. `readings` collects the signals, and
//! `evaluator` decides which alerts fire.

mod built_in;
mod certificates;
mod condition;
mod controller;
mod coverage;
mod current;
mod episode;
mod evaluator;
mod limits;
mod memory;
mod metrics;
pub mod notifications;
mod of_nodes;
mod of_versions;
mod problem;
mod quality;
pub mod readings;
mod request_windows;
mod silence;
mod status;
mod team_scope;
#[cfg(test)]
mod tests;
mod unreachable;
pub mod values;

use std::time::Duration;

pub use built_in::findings;
pub use condition::{AlertCondition, When};
pub use controller::AlertController;
pub use coverage::cannot_fire;
pub use coverage::matches_nothing;
pub use current::CurrentValues;
pub use evaluator::short_list;
use jiff::Timestamp;
pub use problem::Problem;
use schemars::JsonSchema;
use serde::Deserialize;
pub use silence::Silence;
use starling_connectors::contacts::message::Severity;
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::{FeatureLevel, Resource, ResourceName, State};
use starling_resources::duration::{ManifestDuration, rounded};
use starling_resources::signals::Per;
pub use starling_resources::signals::{ObjectRef, Signal, Unit};
use starling_resources::{FieldError, Kind, Subject};
pub use values::values;

use self::episode::{AlertState, Episode};

const BAD_DATA_SINCE: FeatureLevel = FeatureLevel::new(21);
const CONTACTS_MAX: usize = 10;
const RUNBOOK_CHARACTERS_MAX: usize = 1_000;
const DEFAULT_REPEAT: Duration = Duration::from_hours(4);
const REPEAT_MIN: Duration = Duration::from_mins(1);

/// A condition to watch, and the contacts that are notified when it is met.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Alert {
    /// The condition under which the alert fires.
    pub when: When,
    /// The severity of the notifications.
    #[serde(default)]
    pub severity: Severity,
    /// Names of contacts. Without any, the alert is shown but sends no notifications.
    #[serde(default)]
    pub notify: Vec<String>,
    /// Interval at which the notification is repeated while the alert fires. The default is `4h`.
    #[serde(default)]
    pub repeat: Option<ManifestDuration>,
    /// Link to the runbook.
    #[serde(default)]
    pub runbook: Option<String>,
}

impl Alert {
    /// Time after which the contacts are reminded that the alert still fires.
    fn repeats_after(&self) -> Duration {
        self.repeat.map_or(DEFAULT_REPEAT, |repeat| repeat.0)
    }
}

/// Returns the model named by the `only` field, which limits an alert or a silence to certain subjects.
///
/// The field has an optional kind and then a name: `digits`, `model digits` and `version digits v2` all give `digits`.
/// Another kind (`node 3`) or a wildcard (`digits-*`) gives `None`. If the field contains a segment value such as
/// `country=DE`, the first word of the name is always taken as the model.
fn model_in(only: &str) -> Option<&str> {
    let after_kind =
        ["model ", "version ", "segment ", "caller "].iter().find_map(|kind| only.strip_prefix(kind));
    let name = after_kind.unwrap_or(only).split(' ').next()?;
    let other_kinds =
        [Per::Node, Per::Rollout, Per::Contact, Per::Job, Per::Token, Per::Automation, Per::Lookup];
    let names_other_kind =
        after_kind.is_none() && only.contains(' ') && other_kinds.iter().any(|per| per.name() == name);
    let names_segment = only.contains('=');
    let names_one_model = !names_other_kind && !name.contains('*');
    (names_segment || names_one_model).then_some(name)
}

impl Kind for Alert {
    const NAME: &'static str = "Alert";
    const PLURAL: &'static str = "alerts";
    const HAS_FINALIZER: bool = true;

    fn check(&self) -> Result<(), FieldError> {
        self.when.read()?;
        if self.notify.len() > CONTACTS_MAX {
            return Err(FieldError::new("spec.notify", format!("names more than {CONTACTS_MAX} contacts")));
        }
        for (index, name) in self.notify.iter().enumerate() {
            let name: Result<ResourceName, _> = name.parse();
            name.map_err(|error| FieldError::new(format!("spec.notify[{index}]"), error.to_string()))?;
        }
        if self.repeats_after() < REPEAT_MIN {
            return Err(FieldError::new("spec.repeat", "must be a minute or more"));
        }
        let runbook = self.runbook.as_deref().unwrap_or_default();
        if runbook.len() > RUNBOOK_CHARACTERS_MAX || runbook.contains(char::is_control) {
            return Err(FieldError::new("spec.runbook", "must be one short line"));
        }
        Ok(())
    }

    fn needs(&self) -> FeatureLevel {
        let is_new = self.when.read().is_ok_and(|condition| condition.signal == Signal::BadData);
        if is_new { BAD_DATA_SINCE } else { FEATURE_LEVEL_MIN }
    }

    /// The object on which permissions are checked: the model to which the alert is limited, if there is one.
    fn subject(_: &str, spec: Option<Self>, _: &State) -> Subject {
        let condition = spec.and_then(|alert| alert.when.read().ok());
        let model_condition =
            condition.filter(|it| matches!(it.per, Per::Model | Per::Version | Per::Segment | Per::Caller));
        model_condition.and_then(|it| model_in(&it.only?).map(Subject::model)).unwrap_or(Subject::AnyModel)
    }

    fn summary(&self) -> String {
        self.when.read().map(|condition| condition.describe()).unwrap_or_default()
    }
}

/// Reads the condition from the checked JSON document of an alert.
pub fn condition_of(document: &str) -> Result<AlertCondition, FieldError> {
    let invalid = |error: serde_json::Error| FieldError::new("document", error.to_string());
    let mut document: serde_json::Value = serde_json::from_str(document).map_err(invalid)?;
    if document["kind"] != Alert::NAME {
        return Err(FieldError::new("kind", format!("is {} and must be {}", document["kind"], Alert::NAME)));
    }
    serde_json::from_value::<Alert>(document["spec"].take()).map_err(invalid)?.when.read()
}

/// Evaluates a condition now. Returns the name of each subject, its formatted value, and whether the
/// condition holds.
pub fn test(
    condition: &AlertCondition,
    context: &mut readings::EvaluationContext<'_>,
) -> Vec<(String, String, Option<bool>)> {
    let condition_readings = evaluator::ConditionReadings::read_from(condition, context);
    let evaluate_subject = |index: usize| {
        let reading = &condition_readings.first.all[index];
        let age = reading.age_s.map(|age_s| format!("; measured {} ago", rounded(age_s))).unwrap_or_default();
        let (holds, _) = condition_readings.verdict(condition, index);
        (reading.about.to_string(), condition_readings.describe(condition, index) + &age, holds)
    };
    condition_readings.indexes(condition).into_iter().map(evaluate_subject).collect()
}

/// Returns the names of the alerts that fire for a version, or for a segment of it.
pub fn firing_for_version(state: &State, model: &str, label: &str) -> Vec<String> {
    let fires = |alert: &Resource| {
        firing(alert).any(|(about, _)| {
            about.parse().is_ok_and(|subject: ObjectRef| subject.label_in(model) == Some(label))
        })
    };
    starling_resources::all_of::<Alert>(state)
        .filter(|alert| fires(alert))
        .map(|alert| alert.key.name.to_string())
        .collect()
}

/// Returns the subjects for which an alert fires, each with the time since which its condition holds.
pub fn firing(alert: &Resource) -> impl Iterator<Item = (&str, Timestamp)> {
    alert.details.iter().filter_map(|(about, detail)| {
        let episode = Episode::read(detail).filter(|episode| episode.state == AlertState::Firing)?;
        Some((&**about, episode.since.parse().ok()?))
    })
}

/// Like [`matches_pattern`], but a pattern that matches a model also matches its versions, and one that
/// matches a version also matches its segments. For the name `digits v2 country=DE`, the pattern is therefore also
/// tried on `digits` and on `digits v2`.
fn is_about(pattern: &str, name: &str) -> bool {
    matches_pattern(pattern, name)
        || name.match_indices(' ').take(2).any(|(end, _)| matches_pattern(pattern, &name[..end]))
}

/// Whether the pattern matches the name. `*` stands for any text.
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == name };
    let Some(mut remaining) = name.strip_prefix(first) else { return false };
    let mut parts: Vec<&str> = rest.split('*').collect();
    let last = parts.pop().unwrap_or_default();
    for part in parts {
        let Some(offset) = remaining.find(part) else { return false };
        remaining = &remaining[offset + part.len()..];
    }
    remaining.ends_with(last)
}
