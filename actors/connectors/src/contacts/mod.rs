//! `kind: Contact`: a channel, service or mailbox that gets messages. The outbox retries failed deliveries.

pub mod address;
mod alertmanager;
pub mod cluster_link;
pub mod contact_status;
pub mod delivery_error;
pub mod dispatcher;
mod email;
pub mod github;
pub mod last_delivery;
pub mod message;
pub mod outbox;
mod pagerduty;
pub mod post;
pub mod signature;
pub mod slack;
mod smtp;
pub mod target;
pub mod teams;

pub use alertmanager::Alertmanager;
pub use dispatcher::NotificationDispatcher;
pub use email::Email;
pub use github::GitHub;
pub use message::Message;
pub use pagerduty::PagerDuty;
use schemars::JsonSchema;
use serde::Deserialize;
pub use signature::Webhook;
pub use slack::Slack;
use starling_domain::State;
use starling_resources::document::spec_of;
use starling_resources::{FieldError, Kind, Secret, SecretError, Subject, all_of};

use self::address::Address;

/// A notification channel. Exactly one type must be set.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(test, derive(strum::VariantNames))]
#[strum(serialize_all = "lowercase")]
pub enum Contact {
    /// A channel, by an incoming webhook. Mattermost takes the same.
    Slack(Slack),
    /// Any URL that accepts JSON by POST. Requests are signed as Standard Webhooks specifies.
    Webhook(Webhook),
    /// A PagerDuty service, by the Events API v2.
    PagerDuty(PagerDuty),
    /// Mail, by SMTP.
    Email(Email),
    /// A Prometheus Alertmanager, which routes the notifications.
    Alertmanager(Alertmanager),
    /// Workflows of a repository on GitHub.
    GitHub(GitHub),
}

impl Kind for Contact {
    const NAME: &'static str = "Contact";
    const PLURAL: &'static str = "contacts";

    fn check(&self) -> Result<(), FieldError> {
        match self {
            Self::Email(email) => email.check(),
            Self::GitHub(repository) => repository.check(),
            Self::Slack(_) | Self::Webhook(_) | Self::PagerDuty(_) | Self::Alertmanager(_) => Ok(()),
        }
    }

    fn subject(_: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::AnyModel
    }

    fn summary(&self) -> String {
        <&str>::from(self).to_owned()
    }
}

impl Contact {
    /// Whether some contact posts to this URL. Reads files.
    pub fn any_has_url(state: &State, url: &str) -> bool {
        let own = |contact: Self| match contact {
            Self::Slack(Slack { url }) => url.read().ok(),
            Self::Webhook(Webhook { url, .. }) => url.read().ok(),
            Self::PagerDuty(_) | Self::Email(_) | Self::Alertmanager(_) | Self::GitHub(_) => None,
        };
        let Ok(wanted) = url::Url::parse(url) else { return false };
        let mut declared = all_of::<Self>(state).filter_map(|it| own(spec_of(it)?));
        declared.any(|own| url::Url::parse(own.trim()).is_ok_and(|own| own == wanted))
    }

    /// Checks that this node can read all secrets of the contact. Reads files.
    fn require_secrets(&self) -> Result<(), SecretError> {
        let secrets: Vec<&Secret> = match self {
            Self::Slack(Slack { url }) => vec![url],
            Self::Webhook(Webhook { url, secret }) => url.secret().into_iter().chain(secret).collect(),
            Self::Email(Email { password, .. }) => password.iter().collect(),
            Self::Alertmanager(Alertmanager { url }) => url.secret().into_iter().collect(),
            Self::GitHub(GitHub { token, url, .. })
            | Self::PagerDuty(PagerDuty { routing_key: token, url }) => {
                url.iter().filter_map(Address::secret).chain([token]).collect()
            }
        };
        secrets.into_iter().try_for_each(|secret| secret.read().map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn a_contact_needs_the_secret_with_its_address_too() {
        let key = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&key, "key").unwrap();
        let is_ready = |url: serde_json::Value| {
            let spec =
                serde_json::json!({ "pagerduty": { "routingKey": { "file": key.path() }, "url": url } });
            serde_json::from_value::<Contact>(spec).unwrap().require_secrets().is_ok()
        };
        assert!(is_ready(serde_json::Value::Null));
        assert!(!is_ready(serde_json::json!({ "file": key.path().with_extension("missing") })));
    }

    #[test]
    fn kinds_of_contacts_keep_their_names() {
        let names = ["slack", "webhook", "pagerduty", "email", "alertmanager", "github"];
        assert_eq!(<Contact as strum::VariantNames>::VARIANTS, names);
    }
}
