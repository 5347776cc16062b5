//! `kind: Silence`: a period in which an alert sends no notifications. The alert is still evaluated and
//! shown.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_domain::{ResourceName, State};
use starling_resources::document::API_VERSION;
use starling_resources::signals::{Monitored, Probe, Signal, name_of};
use starling_resources::{FieldError, Kind, Subject};

use super::{is_about, matches_pattern};

/// Leaves room for a checksum within the longest name of a resource.
const NAME_START_MAX: usize = 100;

/// A period in which an alert sends no notifications.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Silence {
    /// The alert's name. `*` matches any text.
    pub alert: String,
    /// Limits the silence to models, nodes or other subjects with this name. `*` matches any text.
    #[serde(default)]
    pub only: Option<String>,
    /// When it ends, such as `2026-12-24T08:00:00Z`.
    pub until: String,
    /// The reason for the silence.
    #[serde(default)]
    pub comment: String,
}

impl Silence {
    /// Returns the name that the command line and the web UI give a silence. It follows from the alert and `only`, so
    /// silencing them again replaces the earlier silence.
    pub fn generated_name(alert: &str, only: Option<&str>) -> String {
        let name_part = |pattern: &str| pattern.replace('*', "all").replace(' ', "-");
        let name = [alert].into_iter().chain(only).map(name_part).collect::<Vec<_>>().join("-");
        if name.parse::<ResourceName>().is_ok() {
            return name;
        }

        // The value of a segment may be long and have any characters. The checksum keeps such names distinct.
        let allowed = name.chars().map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '-' });
        let start: String = allowed.take(NAME_START_MAX).collect();
        format!("{start}-{:08x}", crc32c::crc32c(name.as_bytes()))
    }

    /// Returns the generated name and the document of a silence.
    pub fn declare(alert: &str, only: Option<&str>, until: Timestamp, comment: &str) -> (String, Value) {
        let name = Self::generated_name(alert, only);
        let mut spec = json!({ "alert": alert, "until": until.to_string(), "comment": comment });
        if let Some(only) = only {
            spec["only"] = json!(only);
        }
        let metadata = json!({ "name": name });
        let document =
            json!({ "apiVersion": API_VERSION, "kind": Self::NAME, "metadata": metadata, "spec": spec });
        (name, document)
    }

    /// Returns `only` without the kind that it may begin with, such as `digits v2` for `version digits v2`.
    pub fn only_name(&self) -> Option<&str> {
        let only = self.only.as_deref()?;
        let kinds = ["model ", "version ", "segment ", "caller ", "job ", "rollout "];
        Some(kinds.iter().find_map(|kind| only.strip_prefix(kind)).unwrap_or(only))
    }

    /// Whether the silence applies to this alert and subject, such as `model digits`.
    pub fn covers(&self, alert: &str, about: &str, now: Timestamp) -> bool {
        let is_active = self.until.parse::<Timestamp>().is_ok_and(|until| now < until);
        is_active && matches_pattern(&self.alert, alert) && self.is_for(about)
    }

    /// Whether `only` matches the subject. It may be `digits`, or `model digits` as copied from a notification.
    pub(super) fn is_for(&self, about: &str) -> bool {
        self.only.as_ref().is_none_or(|only| is_about(only, name_of(about)) || matches_pattern(only, about))
    }
}

/// Whether `only` names a segment, which is the set of a version's predictions that share a field value. The segment
/// follows the model and the version, as in `claims v1 clinic=north` and `claims * *north`. A caller, as in
/// `claims token:app`, is as private as a segment.
fn names_segment(only: &str) -> bool {
    let name = ["model ", "version ", "segment "].iter().find_map(|kind| only.strip_prefix(kind));
    only.contains(['=', ':', '/']) || name.unwrap_or(only).split(' ').count() > 2
}

impl Monitored for Silence {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for Silence {
    const NAME: &'static str = "Silence";
    const PLURAL: &'static str = "silences";

    fn check(&self) -> Result<(), FieldError> {
        let until = self.until.parse::<Timestamp>().map(drop);
        until.map_err(|_| {
            let problem = format!("is '{}' and must be a time such as 2026-12-24T08:00:00Z", self.until);
            FieldError::new("spec.until", problem)
        })
    }

    /// The object on which permissions are checked.
    fn subject(_: &str, spec: Option<Self>, _: &State) -> Subject {
        // The name of a segment's silence contains a value from requests, so it needs access to the model's data
        // (`DataOf`). Without a spec, that cannot be ruled out.
        let Some(silence) = spec else { return Subject::DataOf(None) };
        let only = silence.only.unwrap_or_default();
        if only.is_empty() {
            return Subject::Cluster;
        }
        match super::model_in(&only) {
            Some(model) if names_segment(&only) => Subject::DataOf(Some(model.to_owned())),
            Some(model) => Subject::model(model),
            None => Subject::Cluster,
        }
    }

    fn summary(&self) -> String {
        let only = self.only.as_ref().map(|only| format!(" for {only}")).unwrap_or_default();
        format!("{}{only} until {}", self.alert, self.until)
    }
}

#[cfg(test)]
mod tests {
    use starling_resources::{Document, KindInfo};

    use super::*;

    #[test]
    fn a_silence_is_called_like_what_it_silences() {
        for (only, expected) in [
            (None, "errors"),
            (Some("digits-*"), "errors-digits-all"),
            (Some("version digits v1"), "errors-version-digits-v1"),
            (Some("churn v1 city=Köln"), "errors-churn-v1-city-K-ln-e5a2aa88"),
        ] {
            let (name, document) = Silence::declare("errors", only, Timestamp::UNIX_EPOCH, "digits moves");
            assert_eq!(name, expected);
            assert_eq!(
                Document::read(document, &[KindInfo::new::<Silence>()]).unwrap().key.name.as_str(),
                expected
            );
        }
    }

    #[test]
    fn a_silence_for_a_segment_is_data_of_its_model() {
        let subject = |only: Option<&str>| {
            let (_, document) = Silence::declare("auc", only, Timestamp::UNIX_EPOCH, "");
            Silence::subject("", serde_json::from_value(document["spec"].clone()).ok(), &State::default())
        };
        for only in ["claims v1 clinic=north", "segment claims v1 clinic=north", "claims * *north"] {
            assert_eq!(subject(Some(only)), Subject::DataOf(Some("claims".to_owned())), "{only}");
        }
        assert_eq!(subject(Some("version claims v1")), Subject::model("claims"));
        assert_eq!((subject(Some("node 1000")), subject(None)), (Subject::Cluster, Subject::Cluster));
        assert_eq!(Silence::subject("deleted", None, &State::default()), Subject::DataOf(None));
    }

    #[test]
    fn the_subject_of_a_silence_may_be_written_as_it_is_displayed() {
        for (only, about, expected) in [
            (None, "node 1000", true),
            (Some("digits"), "model digits", true),
            (Some("model digits"), "model digits", true),
            (Some("digits-*"), "model digits", false),
            (Some("digits"), "version digits v1", true),
            (Some("version digits v1"), "version digits v1", true),
            (Some("churn v1"), "segment churn v1 city=New York", true),
            (Some("churn v1 city=New"), "segment churn v1 city=New York", false),
            (Some("node 1000"), "node 1003", false),
        ] {
            let silence = Silence {
                alert: "errors".to_owned(),
                only: only.map(str::to_owned),
                until: "2026-12-24T08:00:00Z".to_owned(),
                comment: String::new(),
            };
            assert_eq!(silence.covers("errors", about, Timestamp::UNIX_EPOCH), expected, "{only:?} {about}");
        }
    }
}
