//! Reads documents as people write them, and converts them to the form that the log keeps.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use starling_domain::resources::Resource;
use starling_domain::{FeatureLevel, KindName, ResourceKey};

use super::kinds::{KINDS, KnownKind};
use super::{FieldError, field_error};
use crate::manifest::aliases::use_released_name;
use crate::manifest::values::shown;
use crate::nearest::did_you_mean;

/// The only version so far.
pub const API_VERSION: &str = "starling/v1";

/// Everything that a person writes of a resource.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Manifest<Spec> {
    /// `starling/v1`
    #[expect(dead_code, reason = "looked at before the kind is known")]
    api_version: String,
    #[expect(dead_code, reason = "looked at before the kind is known")]
    kind: String,
    pub(super) metadata: Metadata,
    pub(super) spec: Spec,
}

/// The name and labels of a resource.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Metadata {
    /// Letters, digits, `.`, `_`, `-`; at most 128.
    pub(super) name: String,
    /// Your own labels, such as `team: search`.
    #[serde(default)]
    #[expect(dead_code, reason = "kept in the document, for people")]
    labels: BTreeMap<String, String>,
}

/// A document that was checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Document {
    pub key: ResourceKey,
    /// The form that the log keeps: without the status and aliases, and with the fields in order of name.
    pub text: Arc<str>,
    /// Feature level that every node must support to read the document.
    pub needs: FeatureLevel,
    /// A short description, for lists.
    pub summary: String,
}

impl Document {
    /// Checks a document of any kind. Ignores a `status`, because people edit the output of `get`.
    pub fn read(mut document: Value) -> Result<Self, FieldError> {
        let kind = kind_of(&document)?;
        if let Value::Object(fields) = &mut document {
            fields.remove("status");
            fields.retain(|_, value| !value.is_null());
        }
        let (metadata, summary, needs) = (kind.read)(document.clone())?;
        for field in kind.aliased {
            use_released_name(&mut document["spec"], field);
        }
        let text = document.to_string().into();
        let wrong = |path: &str, error: &dyn std::fmt::Display| FieldError::new(path, error.to_string());
        let key = ResourceKey {
            kind: kind.key().map_err(|error| wrong("kind", &error))?,
            name: metadata.name.parse().map_err(|error| wrong("metadata.name", &error))?,
        };
        Ok(Self { key, text, needs, summary })
    }
}

impl KnownKind {
    /// Returns the kind as the keys of resources contain it.
    pub fn key(&self) -> Result<KindName, starling_domain::identifiers::InvalidName> {
        self.name.parse()
    }
}

fn kind_of(document: &Value) -> Result<&'static KnownKind, FieldError> {
    let known: Vec<&str> = KINDS.iter().map(|kind| kind.name).collect();
    Ok(&KINDS[check_kind(document, &known)?])
}

/// Checks `apiVersion` and `kind` of a document. Returns the index of its kind among the known ones.
pub fn check_kind(document: &Value, known: &[&str]) -> Result<usize, FieldError> {
    let field = |name: &str| document.get(name).filter(|value| !value.is_null());
    let Some(api_version) = field("apiVersion") else {
        let problem = format!(
            "is missing; a manifest has `apiVersion: {API_VERSION}`, `kind`, `metadata: {{ name: NAME }}` and `spec`"
        );
        return Err(FieldError::new("apiVersion", problem));
    };
    if *api_version != API_VERSION {
        let problem = format!("is {}; this binary knows '{API_VERSION}'", shown(api_version));
        return Err(FieldError::new("apiVersion", problem));
    }
    let Some(kind) = field("kind") else {
        return Err(FieldError::new("kind", format!("is missing; write one of {}", known.join(", "))));
    };
    known.iter().position(|name| kind == name).ok_or_else(|| {
        let meant = did_you_mean(kind.as_str().unwrap_or_default(), known.iter().copied());
        FieldError::new("kind", format!("is {}; this binary knows {}{meant}", shown(kind), known.join(", ")))
    })
}

/// Returns the `spec` of a resource in the log, or `None` if a newer binary has written something that this
/// one cannot read.
pub fn spec_of<Spec: DeserializeOwned>(resource: &Resource) -> Option<Spec> {
    let document = serde_json::from_str(&resource.document).ok()?;
    let manifest: Manifest<Spec> = field_error::read(document).ok()?;
    Some(manifest.spec)
}

/// Describes a resource in the log in a few words. Empty if a newer binary has written it.
pub fn summary_of(resource: &Resource) -> String {
    let read = || {
        let kind = KINDS.iter().find(|kind| kind.name == resource.key.kind.as_str())?;
        (kind.summary)(serde_json::from_str(&resource.document).ok()?).ok()
    };
    read().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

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
        Document::read(document).unwrap_err().to_string()
    }

    #[test]
    fn a_document_has_one_form_whoever_wrote_it() {
        let mut edited = contact();
        edited["status"] = json!({ "state": "ready" });
        edited["metadata"] = json!({ "labels": { "team": "search" }, "name": "ops" });
        let read = Document::read(edited).unwrap();
        assert_eq!(read, Document::read(contact()).unwrap());
        assert_eq!(
            &*read.text,
            r#"{"apiVersion":"starling/v1","kind":"Contact","metadata":{"labels":{"team":"search"},"name":"ops"},"spec":{"slack":{"url":{"env":"SLACK_URL"}}}}"#
        );
        assert_eq!((read.key.to_string(), read.summary), ("contact 'ops'".to_owned(), "slack".to_owned()));
    }

    #[test]
    fn an_alias_is_stored_under_the_name_that_older_nodes_know() {
        let capture = |spec: Value| {
            let metadata = json!({ "name": "churn" });
            Document::read(
                json!({ "apiVersion": API_VERSION, "kind": "Capture", "metadata": metadata, "spec": spec }),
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
                "kind: is 'Contract'; this binary knows Contact, Alert, Silence, Job, Token, Capture, Factors, Automation, Template; did you mean 'Contact'?",
            ),
            (
                refusal(|document| document["apiVersion"] = json!("v1")),
                "apiVersion: is 'v1'; this binary knows 'starling/v1'",
            ),
            (refusal(|document| document["spec"] = Value::Null), "spec: is missing"),
            (
                refusal(|document| document["metadata"]["nmae"] = json!("x")),
                "metadata.nmae: is not known here; known are name, labels; did you mean 'name'?",
            ),
            (
                refusal(|document| document["spec"] = json!({ "slak": {} })),
                "spec.slak: is not known here; known are slack, webhook, pagerduty, email, alertmanager, github; did you mean 'slack'?",
            ),
            (refusal(|document| document["spec"] = json!({ "slack": {} })), "spec.slack.url: is missing"),
            (
                refusal(|document| document["spec"]["webhook"] = json!({})),
                "spec: must name one thing, and names none or several",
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
