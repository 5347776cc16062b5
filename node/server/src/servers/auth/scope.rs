//! Decides what a token that is restricted to some models may see of resources, events, findings and metrics. Each of
//! these declares its *subject* (what it is about), and anything without one is hidden. Does no I/O.

use prometheus::proto::LabelPair;
use serde_json::Value;
use starling_connectors::contacts::Contact;
use starling_control::catalog::{find_kind, subject_of};
use starling_domain::{LogIndex, Resource, ResourceKey, State};
use starling_jobs::Job;
use starling_jobs::run::{Run, run_name};
use starling_monitoring::alerts::{self, Alert, ObjectRef, Signal, Silence, Unit};
use starling_resources::document::spec;
use starling_resources::tokens::Token;
use starling_resources::{Kind, Subject};
use strum::VariantArray;

use super::auth_context::ModelPatterns;

/// Placeholder for a text that the token may not see.
const HIDDEN: &str = "(hidden)";
/// Log index of a view of the current state, which is later than every event.
const NOW: LogIndex = LogIndex::new(u64::MAX);
/// Fields of documents, statuses and details that hold names, states and times.
const NAME_FIELDS: [&str; 16] = [
    "apiVersion",
    "kind",
    "name",
    "model",
    "version",
    "rollout",
    "state",
    "severity",
    "notify",
    "tell",
    "notification",
    "thread",
    "since",
    "at",
    "began",
    "ended",
];
/// Labels of metrics that hold names and states.
const NAME_LABELS: &[&str] = &[
    "advance",
    "alert",
    "arm",
    "code",
    "gate",
    "gpu_uuid",
    "lookup",
    "model",
    "operation",
    "outcome",
    "phase",
    "port",
    "protocol",
    "reason",
    "result",
    "rollout",
    "severity",
    "side",
    "signal",
    "state",
    "step",
    "taken",
    "version",
    "way",
    "when_cut_off",
];

/// How much of an object a token sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    Nothing,
    /// Every text outside [`NAME_FIELDS`] is replaced by [`HIDDEN`].
    NamesAndNumbers,
    /// The whole document that declares the resource, and names and numbers of its status.
    Document,
    All,
}

#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) state: &'a State,
    pub(crate) models: &'a ModelPatterns,
}

/// The part of one resource that a token sees.
pub(crate) struct ResourceView<'a> {
    scope: Scope<'a>,
    pub(crate) access: Access,
    details: Details<'a>,
    /// Log index of the event that is shown, or [`NOW`].
    at: LogIndex,
}

/// Decides the access to the details of a resource's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Details<'a> {
    /// The details have the same access rules as the resource.
    Inherited,
    /// Each detail of an alert has the access of the object that it describes.
    PerObject,
    /// Like `PerObject`, but the details contain only numbers, so no text is redacted.
    NumbersPerObject,
    /// Like `PerObject`, but the details reveal a model's data, so they are shown in full or not at all.
    DataPerObject,
    /// Each run of this job, with its partitions, has the access of the model that it records.
    PerRun(&'a Resource),
    /// No detail is shown. The partitions of a deleted job do not record its model.
    Hidden,
}

impl<'a> Scope<'a> {
    /// A token sees everything about the cluster and its own models. Of other models it sees only names and numbers,
    /// and nothing that is about their data (`DataOf`). The member of a team sees nothing of them.
    fn for_subject(self, subject: Option<Subject>) -> Access {
        match subject {
            Some(Subject::Cluster) => Access::All,
            Some(Subject::AnyModel) => Access::Document,
            Some(Subject::Models(models)) if models.iter().any(|model| self.models.cover(model)) => {
                Access::All
            }
            Some(Subject::Models(_)) if self.models.teams().is_none() => Access::NamesAndNumbers,
            Some(Subject::DataOf(Some(model))) if self.models.cover(&model) => Access::All,
            Some(Subject::Models(_) | Subject::DataOf(_)) | None => Access::Nothing,
        }
    }

    /// `document` is `None` if the resource was deleted.
    fn for_declared(self, key: &ResourceKey, document: Option<&str>) -> Access {
        if self.models.are_all() {
            return Access::All;
        }
        self.for_member(key, document).unwrap_or_else(|| {
            self.for_subject(subject_of(key.kind.as_str(), key.name.as_str(), document, self.state))
        })
    }

    /// The access of a team's member to a resource, if it does not follow from the resource's subject.
    fn for_member(self, key: &ResourceKey, document: Option<&str>) -> Option<Access> {
        let teams = self.models.teams()?;
        let name = key.name.as_str();
        let is_own = match (key.kind.as_str(), document) {
            (Contact::NAME, _) if !teams.iter().any(|team| team.has_contact(name)) => false,
            (Token::NAME, _) => {
                let team = document.and_then(spec::<Token>).and_then(|token| token.team);
                teams.iter().any(|own| Some(&own.name) == team.as_ref())
            }
            // It may have been about another model, if it had this name before the team did.
            (Alert::NAME | Silence::NAME | Job::NAME, None) if self.models.cover(name) => {
                return Some(Access::Document);
            }
            (Alert::NAME | Silence::NAME | Job::NAME, None) => false,
            (Alert::NAME, Some(document)) => match alerts::condition_of(document) {
                Ok(condition) => self.models.cover(&condition.only?),
                Err(_) => false,
            },
            (Silence::NAME, Some(document)) => {
                let silence = spec::<Silence>(document)?;
                match silence.only_name() {
                    Some(only) => self.models.cover(only),
                    // It names its alert, which may be another team's.
                    None => silence.alert.contains('*') || self.shows_name("alert", &silence.alert),
                }
            }
            _ => return None,
        };
        Some(if is_own { Access::All } else { Access::Nothing })
    }

    fn access_to(self, object: &ObjectRef) -> Access {
        if self.models.are_all() {
            return Access::All;
        }
        let subject = match object {
            ObjectRef::Cluster | ObjectRef::ClusterTotal | ObjectRef::Traffic | ObjectRef::Node(_) => {
                Subject::Cluster
            }
            ObjectRef::Model(model) | ObjectRef::Version { model, .. } => Subject::model(&**model),
            ObjectRef::Segment { model, .. } | ObjectRef::Caller { model, .. } => {
                Subject::DataOf(Some(model.to_string()))
            }
            ObjectRef::Rollout(name) => {
                let model = self.state.rollouts.get(name).map(|rollout| rollout.spec.model.to_string());
                Subject::Models(Vec::from_iter(model))
            }
            ObjectRef::Resource { kind, name } => {
                return self.current_view(kind, name).map_or(Access::Nothing, |view| view.access);
            }
        };
        self.for_subject(Some(subject))
    }

    fn current_view(self, kind: &str, name: &str) -> Option<ResourceView<'a>> {
        let key = ResourceKey { kind: find_kind(kind)?.key().ok()?, name: name.parse().ok()? };
        Some(self.for_current(&key))
    }

    /// The job that `object_name`, the text of an [`ObjectRef`], refers to.
    fn job(self, object_name: &str) -> Option<&'a Resource> {
        let name = object_name.strip_prefix("job/")?.parse().ok()?;
        Some(self.state.resources.get(&ResourceKey { kind: Job::NAME.parse().ok()?, name })?.as_ref())
    }

    /// The highest access that the model of a run allows to a detail of `job`. If the model cannot be determined, as
    /// for the partitions of an expired run or the topic that a stream has read, the detail is hidden.
    fn for_run(self, job: &Resource, about: &str, json: &str) -> Access {
        let run = match about.split([' ', '/']).collect::<Vec<_>>()[..] {
            ["run", _] => Some(json),
            ["part", id, _] => job.details.get(run_name(id).as_str()).map(|run| &*run.text),
            _ => None,
        };
        match run.and_then(|run| serde_json::from_str::<Run>(run).ok()) {
            Some(run) if run.model.is_empty() => Access::All,
            Some(run) => self.for_subject(Some(Subject::Models(vec![run.model]))),
            None => Access::Nothing,
        }
    }

    /// `object_name` is the text of an [`ObjectRef`].
    fn for_object(self, object_name: &str) -> Access {
        if self.models.are_all() {
            return Access::All;
        }
        object_name.parse().map_or(Access::Nothing, |object| self.access_to(&object))
    }

    /// Whether findings and alert values about the object are shown.
    pub(crate) fn shows(self, object: &ObjectRef) -> bool {
        self.access_to(object) >= Access::Document
    }

    /// Whether the name of an object, such as a `model`, is shown. Only the members of teams do not see all names.
    pub(crate) fn shows_name(self, kind: &str, name: &str) -> bool {
        self.models.teams().is_none() || self.for_object(&format!("{kind} {name}")) > Access::Nothing
    }

    /// Returns the view of a resource with this document. `document` is `None` if it is no longer known.
    pub(crate) fn for_document(self, key: &ResourceKey, document: Option<&str>) -> ResourceView<'a> {
        let access = self.for_declared(key, document);
        if key.kind.as_str() == Job::NAME && document.is_none() && self.models.teams().is_some() {
            return ResourceView { scope: self, access, details: Details::Hidden, at: NOW };
        }
        if self.models.are_all() || key.kind.as_str() != Alert::NAME {
            return ResourceView { scope: self, access, details: Details::Inherited, at: NOW };
        }

        let details = match document.and_then(|document| alerts::condition_of(document).ok()) {
            Some(condition) if condition.signal.is_model_data() => Details::DataPerObject,
            // The descriptions of true-or-false signals contain free text.
            Some(condition) if condition.signal.unit() != Unit::Fact => Details::NumbersPerObject,
            _ => Details::PerObject,
        };
        ResourceView { scope: self, access, details, at: NOW }
    }

    /// Returns the view of the resource that had this key at the Raft log index `at`. A resource that was created later
    /// (its `uid` is the index of its creation) is ignored, because it may belong to another team.
    pub(crate) fn for_resource(self, key: &ResourceKey, at: LogIndex) -> ResourceView<'a> {
        let resource = self.state.resources.get(key).filter(|resource| resource.uid <= at);
        let view = self.for_document(key, resource.map(|resource| &*resource.document));
        let details = match resource {
            Some(job) if key.kind.as_str() == Job::NAME && !self.models.are_all() => Details::PerRun(job),
            _ => view.details,
        };
        ResourceView { details, at, ..view }
    }

    /// Returns the view of the resource that has this key now.
    pub(crate) fn for_current(self, key: &ResourceKey) -> ResourceView<'a> {
        self.for_resource(key, NOW)
    }

    /// Whether a metric series is shown: it must be about one of the token's models, or its labels hold only names.
    pub(crate) fn shows_series(self, labels: &[LabelPair]) -> bool {
        if self.models.are_all() {
            return true;
        }

        let value_of = |name: &str| labels.iter().find(|label| label.name() == name).map(LabelPair::value);
        let is_name = |label: &LabelPair| match label.name() {
            "about" => self.shows_value(label.value(), value_of("signal"), value_of("alert")),
            kind @ ("model" | "rollout" | "lookup" | "alert") => self.shows_name(kind, label.value()),
            name => NAME_LABELS.contains(&name),
        };
        value_of("model").is_some_and(|model| self.models.have(model)) || labels.iter().all(is_name)
    }

    /// Whether the value of a signal, or the state of an alert, is shown for the object `about`.
    fn shows_value(self, about: &str, signal: Option<&str>, alert: Option<&str>) -> bool {
        if let Some(alert) = alert.and_then(|name| self.current_view(Alert::NAME, name)) {
            return alert.for_detail(about, "") > Access::Nothing;
        }
        let is_data =
            Signal::VARIANTS.iter().any(|known| known.is_model_data() && Some(known.name()) == signal);
        self.for_object(about) >= if is_data { Access::All } else { Access::NamesAndNumbers }
    }
}

impl ResourceView<'_> {
    pub(crate) fn document(&self, json: &str) -> String {
        if self.access >= Access::Document { json.to_owned() } else { names_and_numbers(json) }
    }

    pub(crate) fn status(&self, json: &str) -> String {
        // An earlier document of a job may have had another model, and the status quotes the reason of its run.
        let is_outdated = matches!(self.details, Details::PerRun(job) if self.at < job.revision);
        if self.access == Access::All && !is_outdated { json.to_owned() } else { names_and_numbers(json) }
    }

    /// The access to the detail with the name `about` and the text `json`. The details of an alert are named
    /// after their objects.
    pub(crate) fn for_detail(&self, about: &str, json: &str) -> Access {
        if self.details == Details::Hidden {
            return Access::Nothing;
        }
        if self.details == Details::Inherited || self.access == Access::Nothing {
            return self.access;
        }
        if let Details::PerRun(job) = self.details {
            return self.access.min(self.scope.for_run(job, about, json));
        }

        let mut access = self.scope.for_object(about);
        // Like an outdated status, an alert about a job quotes the reason of a run.
        if self.scope.job(about).is_some_and(|job| self.at < job.revision) {
            access = access.min(Access::Document);
        }
        if self.details == Details::DataPerObject && access < Access::All { Access::Nothing } else { access }
    }

    /// `None` if the detail is hidden. Names that begin with a dot are a controller's internal details.
    pub(crate) fn detail(&self, about: &str, json: &str) -> Option<String> {
        if about.starts_with('.') {
            return None;
        }
        match self.for_detail(about, json) {
            Access::Nothing => None,
            Access::All => Some(json.to_owned()),
            _ if self.details == Details::NumbersPerObject => Some(json.to_owned()),
            Access::Document | Access::NamesAndNumbers => Some(names_and_numbers(json)),
        }
    }
}

/// Hides every text of a JSON document, except in the fields for names, states and times.
fn names_and_numbers(json: &str) -> String {
    fn hide(value: &mut Value, is_name: bool) {
        match value {
            Value::String(text) if !is_name && !text.is_empty() => HIDDEN.clone_into(text),
            Value::Array(items) => items.iter_mut().for_each(|item| hide(item, is_name)),
            Value::Object(fields) => {
                fields.iter_mut().for_each(|(name, field)| hide(field, NAME_FIELDS.contains(&name.as_str())));
            }
            _ => {}
        }
    }
    let Ok(mut value) = serde_json::from_str(json) else { return String::new() };
    hide(&mut value, false);
    value.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thing_is_hidden_unless_it_declares_what_it_is_about() {
        let state = State::default();
        let theirs = ModelPatterns::new(vec!["eta*".to_owned()]);
        for (thing, expected) in [
            ("model eta", Access::All),
            ("version eta-2 v5", Access::All),
            ("segment eta v1 country=FR", Access::All),
            ("capture/eta", Access::All),
            ("node 1003", Access::All),
            ("cluster", Access::All),
            ("cluster all", Access::All),
            ("traffic", Access::All),
            ("alert/errors", Access::Document),
            ("model fraud", Access::NamesAndNumbers),
            ("version fraud v5", Access::NamesAndNumbers),
            ("factors/fraud", Access::NamesAndNumbers),
            // The state no longer records which models these were about.
            ("rollout eta-v5", Access::NamesAndNumbers),
            ("job/nightly", Access::NamesAndNumbers),
            ("segment fraud v1 country=FR", Access::Nothing),
            ("quality fraud", Access::Nothing),
            ("invention eta", Access::Nothing),
        ] {
            assert_eq!(Scope { state: &state, models: &theirs }.for_object(thing), expected, "{thing}");
            assert_eq!(
                Scope { state: &state, models: &ModelPatterns::default() }.for_object(thing),
                Access::All
            );
        }
    }

    #[test]
    fn only_names_states_and_numbers_stay() {
        let run =
            r#"{"rows":7,"state":"failed","stream":{"lag":3,"why":"ada"},"why":"ada","fed":"","x":["ada"]}"#;
        let left: Value = serde_json::from_str(&names_and_numbers(run)).unwrap();
        assert_eq!(left, serde_json::from_str::<Value>(&run.replace("ada", HIDDEN)).unwrap());
        assert_eq!(names_and_numbers("ada"), "");
    }

    /// A new kind fails here until it has an example.
    #[test]
    fn a_resource_of_one_model_is_hidden_from_the_token_of_another() {
        let state = State::default();
        let own = ModelPatterns::new(vec!["fraud*".to_owned()]);
        let other = ModelPatterns::new(vec!["eta".to_owned()]);
        for kind in starling_control::catalog::KINDS {
            let spec = match kind.name {
                "Alert" => r#"{"when": {"signal": "errorRatio", "only": "fraud", "above": "1%"}}"#,
                "Silence" => r#"{"alert": "errors", "only": "model fraud", "until": "2030-01-01T00:00:00Z"}"#,
                "Team" => r#"{"models": ["fraud*"]}"#,
                "Job" => r#"{"model": "fraud", "from": "/rows/", "to": "/scores/"}"#,
                "Remote" => r#"{"model": "fraud", "url": "http://fraud.test/", "format": "row"}"#,
                "Automation" => r#"{"when": {"every": "1h"}, "do": {"push": {"model": "fraud"}}}"#,
                "DriftReference" => {
                    r#"{"model": "fraud", "version": "v1", "sha256": "", "from": "", "rows": 1, "columns": {}}"#
                }
                _ => "{}",
            };

            let key = ResourceKey { kind: kind.key().unwrap(), name: "fraud".parse().unwrap() };
            let document = format!(
                r#"{{"apiVersion": "starling/v1", "kind": "{}", "metadata": {{"name": "fraud"}}, "spec": {spec}}}"#,
                kind.name
            );
            let sees = |models| {
                Scope { state: &state, models }.for_document(&key, Some(&document)).access >= Access::Document
            };

            // A lookup belongs to the models that use it, and here none does.
            assert_eq!(sees(&own), kind.name != "Lookup", "{}", kind.name);
            assert_eq!(sees(&other), ["Contact", "Token", "Template"].contains(&kind.name), "{}", kind.name);
        }
    }
}
