//! Builds the GitHub API requests with which a notification triggers a repository's `repository_dispatch` workflows.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_resources::{FieldError, Secret};
use starling_strings::shorten;

use super::address::Address;
use super::message::Message;

const API: &str = "https://api.github.com";
const API_VERSION: &str = "2022-11-28";
const EVENT: &str = "starling";
/// Limit of GitHub.
const EVENT_CHARACTERS_MAX: usize = 100;
const TEXT_CHARACTERS_MAX: usize = 4_000;

/// The workflows of a repository that wait for `repository_dispatch`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GitHub {
    /// `OWNER/NAME`
    pub repository: String,
    /// A token that may write the contents of the repository.
    pub token: Secret,
    /// The event type that triggers the workflows. Default: `starling`.
    #[serde(default)]
    pub event: Option<String>,
    /// Another host than `https://api.github.com`. GitHub Enterprise Server has its API below `/api/v3`.
    #[serde(default)]
    pub url: Option<Address>,
}

impl GitHub {
    pub(super) fn check(&self) -> Result<(), FieldError> {
        check_repository(&self.repository)
            .map_err(|problem| FieldError::new("spec.github.repository", problem))?;
        let length = self.event().chars().count();
        if length == 0 || length > EVENT_CHARACTERS_MAX {
            let problem = format!("must have 1 to {EVENT_CHARACTERS_MAX} characters");
            return Err(FieldError::new("spec.github.event", problem));
        }
        Ok(())
    }

    fn event(&self) -> &str {
        self.event.as_deref().unwrap_or(EVENT)
    }

    /// Path of the call below the API.
    pub(super) fn path(&self) -> String {
        format!("/repos/{}/dispatches", self.repository)
    }

    /// GitHub takes at most ten top-level fields, so the whole message is one of them.
    pub(super) fn body(&self, message: &Message) -> Value {
        json!({
            "event_type": self.event(),
            "client_payload": {
                "id": message.id,
                "title": shorten(&message.title, TEXT_CHARACTERS_MAX),
                "why": shorten(&message.reason, TEXT_CHARACTERS_MAX),
                "severity": message.severity.name(),
                "command": message.command,
                "labels": message.labels,
                "message": message.details,
            },
        })
    }
}

/// Returns the address of the API. `url` replaces that of github.com.
pub fn api(url: Option<&Address>) -> Address {
    url.cloned().unwrap_or_else(|| Address::Host(API.to_owned()))
}

pub fn headers(token: &str) -> Vec<(&'static str, String)> {
    vec![
        ("authorization", format!("Bearer {token}")),
        ("accept", "application/vnd.github+json".to_owned()),
        ("x-github-api-version", API_VERSION.to_owned()),
    ]
}

/// Checks for the format `OWNER/NAME`. The caller puts the field's name in front of the error text.
pub fn check_repository(repository: &str) -> Result<(), String> {
    let is_name = |name: &str| {
        let is_known = |letter: char| letter.is_ascii_alphanumeric() || "._-".contains(letter);
        !name.is_empty() && name != "." && name != ".." && name.chars().all(is_known)
    };
    match repository.split_once('/') {
        Some((owner, name)) if is_name(owner) && is_name(name) => Ok(()),
        _ => Err(format!("is '{repository}' and must be OWNER/NAME")),
    }
}

#[cfg(test)]
mod tests {
    use super::super::message::{SubjectState, example};
    use super::*;

    fn contact(repository: &str, event: Option<&str>) -> GitHub {
        let token = Secret::Env("GITHUB_TOKEN".to_owned());
        GitHub { repository: repository.to_owned(), token, event: event.map(str::to_owned), url: None }
    }

    #[test]
    fn a_workflow_gets_the_message_in_fewer_fields_than_github_allows() {
        let repository = contact("acme/churn", None);
        assert_eq!(repository.path(), "/repos/acme/churn/dispatches");
        let body = repository.body(&example(SubjectState::Problem));
        assert_eq!(body["event_type"], "starling");
        let payload = &body["client_payload"];
        assert_eq!(payload["labels"], json!({ "model": "digits", "rollout": "digits-v2" }));
        assert_eq!(payload["message"]["event"], "held");
        assert!(payload.as_object().is_some_and(|fields| fields.len() <= 10));
    }

    #[test]
    fn what_github_would_refuse_is_refused_here() {
        let long = "e".repeat(101);
        for (contact, expected) in [
            (contact("acme/churn", Some("trained")), None),
            (contact("churn", None), Some("spec.github.repository: is 'churn' and must be OWNER/NAME")),
            (contact("acme/a/b", None), Some("spec.github.repository: is 'acme/a/b' and must be OWNER/NAME")),
            (contact("acme/..", None), Some("spec.github.repository: is 'acme/..' and must be OWNER/NAME")),
            (contact("acme/churn", Some(&long)), Some("spec.github.event: must have 1 to 100 characters")),
        ] {
            assert_eq!(contact.check().err().map(|error| error.to_string()).as_deref(), expected);
        }
    }
}
