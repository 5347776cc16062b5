//! The list of all kinds of resources, and the code that needs all of them. No other folder imports this one.

mod controllers;
pub mod notices;

use starling_connectors::contacts::Contact;
use starling_connectors::lookups::{Inputs, Lookup};
use starling_connectors::remotes::Remote;
use starling_domain::{Resource, State};
use starling_jobs::Job;
use starling_monitoring::alerts::{Alert, Silence};
use starling_monitoring::explanations::Factors;
use starling_monitoring::inference_log::Capture;
use starling_monitoring::inference_log::drift::drift_reference::DriftReference;
use starling_monitoring::quality::Quality;
use starling_resources::envelope::Envelope;
use starling_resources::mlserver::MlServer;
use starling_resources::model_env::Env;
use starling_resources::pass_through::PassThrough;
use starling_resources::ranking::Ranking;
use starling_resources::signals::{Monitored, Probe};
use starling_resources::tokens::Token;
use starling_resources::{KindInfo, Subject};

pub use self::controllers::ResourceControllers;
use crate::automations::{Automation, Template};
use crate::retention::VersionRetention;
use crate::teams::Team;

/// The rules for upstream models need kinds that the crate of `Inputs` does not know.
const INPUTS_FINDINGS: &[(&str, Probe)] =
    &[Inputs::FINDINGS[0], (Inputs::FINDINGS[0].0, crate::upstream::unusable_bindings), Inputs::FINDINGS[1]];

/// Every kind, in the order in which they are listed.
pub const KINDS: &[KindInfo] = &[
    KindInfo::new::<Contact>(),
    KindInfo::new::<Alert>(),
    KindInfo::new::<Silence>(),
    KindInfo::new::<Job>(),
    KindInfo::new::<Token>(),
    KindInfo::new::<Capture>(),
    KindInfo::new::<Factors>(),
    KindInfo::new::<Quality>(),
    KindInfo::new::<Automation>(),
    KindInfo::new::<Template>(),
    KindInfo::new::<PassThrough>(),
    KindInfo::new::<DriftReference>(),
    KindInfo::new::<Lookup>(),
    KindInfo::new::<Inputs>().with_findings(INPUTS_FINDINGS),
    KindInfo::new::<Remote>(),
    KindInfo::new::<Ranking>(),
    KindInfo::new::<VersionRetention>(),
    KindInfo::new::<Envelope>(),
    KindInfo::new::<Team>(),
    KindInfo::new::<Env>(),
    KindInfo::new::<MlServer>(),
];

/// Finds a kind by a name such as `Contact`, `contact` or `contacts`, or by its field in a model's manifest.
pub fn find_kind(name: &str) -> Option<&'static KindInfo> {
    KINDS
        .iter()
        .find(|kind| kind.name.eq_ignore_ascii_case(name) || [kind.plural, kind.list_name()].contains(&name))
}

/// Returns what a resource is about, such as a model; `None` for a kind that this binary does not know. `document` is
/// `None` if the resource was deleted.
pub fn subject_of(kind: &str, name: &str, document: Option<&str>, state: &State) -> Option<Subject> {
    Some((find_kind(kind)?.subject)(name, document, state))
}

/// Describes a stored resource in a few words. Empty if a newer binary has written it.
pub fn summary_of(resource: &Resource) -> String {
    let read = || {
        let kind = KINDS.iter().find(|kind| kind.name == resource.key.kind.as_str())?;
        (kind.summary)(serde_json::from_str(&resource.document).ok()?)
    };
    read().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_resources::Document;
    use starling_resources::document::API_VERSION;
    use starling_resources::signals::{Per, Signal};
    use strum::VariantArray;

    use super::*;

    fn contact() -> Value {
        json!({
            "kind": "Contact", "apiVersion": "starling/v1",
            "metadata": { "name": "ops", "labels": { "team": "search" } },
            "spec": { "slack": { "url": { "env": "SLACK_URL" } } },
        })
    }

    fn refusal(change: impl Fn(&mut Value)) -> String {
        let mut document = contact();
        change(&mut document);
        Document::read(document, KINDS).unwrap_err().to_string()
    }

    #[test]
    fn every_signal_about_a_resource_is_measured_by_the_kind_of_that_resource() {
        for &signal in Signal::VARIANTS {
            let per = signal.per()[0];
            if !matches!(
                per,
                Per::Cluster
                    | Per::Node
                    | Per::Model
                    | Per::Version
                    | Per::Segment
                    | Per::Caller
                    | Per::Rollout
            ) {
                let kind = find_kind(per.name()).unwrap();
                assert_eq!(format!("{per:?}"), kind.name);
                assert!(kind.signals.iter().any(|(measured, _)| *measured == signal), "{signal:?}");
            }
        }
    }

    #[test]
    fn an_edited_document_is_read_into_one_canonical_form() {
        let mut edited = contact();
        edited["status"] = json!({ "state": "ready" });
        edited["metadata"] = json!({ "labels": { "team": "search" }, "name": "ops" });
        let read = Document::read(edited, KINDS).unwrap();
        assert_eq!(read, Document::read(contact(), KINDS).unwrap());
        assert_eq!(
            &*read.text,
            r#"{"apiVersion":"starling/v1","kind":"Contact","metadata":{"labels":{"team":"search"},"name":"ops"},"spec":{"slack":{"url":{"env":"SLACK_URL"}}}}"#
        );
        assert_eq!((read.key.to_string(), read.summary), ("contact 'ops'".to_owned(), "slack".to_owned()));
    }

    #[test]
    fn each_setting_of_a_model_has_a_kind() {
        for setting in starling_domain::model_settings::MODEL_SETTINGS {
            assert_eq!(find_kind(setting.field).map(|kind| kind.name), Some(setting.kind));
        }
    }

    #[test]
    fn the_retention_of_a_capture_is_stored_as_keep() {
        let capture = |spec: Value| {
            let metadata = json!({ "name": "churn" });
            Document::read(
                json!({ "apiVersion": API_VERSION, "kind": "Capture", "metadata": metadata, "spec": spec }),
                KINDS,
            )
        };
        let stored = capture(json!({ "retention": "90d", "sample": "5%" })).unwrap();
        assert!(stored.text.ends_with(r#""spec":{"keep":"90d","sample":"5%"}}"#), "{}", stored.text);
        assert_eq!(stored, capture(json!({ "keep": "90d", "sample": "5%" })).unwrap());
        assert_eq!(capture(json!({ "retention": "soon" })).unwrap_err().path, "spec.retention");
        assert_eq!(
            capture(json!({ "keep": "1d", "retention": "90d" })).unwrap_err().to_string(),
            "spec: has both `retention` and `keep`, two names of one field; remove one"
        );
    }

    #[test]
    fn mistakes_are_named_with_their_path_and_the_nearest_known_word() {
        for (refused, expected) in [
            (
                refusal(|document| document["kind"] = json!("Contract")),
                "kind: is 'Contract'; this binary knows Contact, Alert, Silence, Job, Token, Capture, Factors, Quality, Automation, Template, PassThrough, DriftReference, Lookup, Inputs, Remote, Ranking, VersionRetention, Envelope, Team, Env, MlServer; did you mean 'Contact'?",
            ),
            (
                refusal(|document| document["apiVersion"] = json!("v1")),
                "apiVersion: is 'v1'; this binary knows 'starling/v1'",
            ),
            (refusal(|document| document["spec"] = Value::Null), "spec: is missing"),
            (
                refusal(|document| document["metadata"]["nmae"] = json!("x")),
                "metadata.nmae: is not known here; expected one of name, labels; did you mean 'name'?",
            ),
            (
                refusal(|document| document["spec"] = json!({ "slak": {} })),
                "spec: 'slak' is not known; expected one of slack, webhook, pagerduty, email, alertmanager, github; did you mean 'slack'?",
            ),
            (refusal(|document| document["spec"] = json!({ "slack": {} })), "spec.slack.url: is missing"),
            (
                refusal(|document| document["spec"]["webhook"] = json!({})),
                "spec: has 2 entries and must have one of slack, webhook, pagerduty, email, alertmanager, github",
            ),
            (
                refusal(|document| document["metadata"]["name"] = json!("the ops")),
                "metadata.name: name 'the ops' must have 1 to 128 characters from A-Z a-z 0-9 . _ - and begin with a letter or digit",
            ),
        ] {
            assert_eq!(refused, expected);
        }
    }
}
