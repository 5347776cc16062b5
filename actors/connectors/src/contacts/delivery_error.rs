//! Reasons why a contact was not notified, and whether another try could help.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use http::StatusCode;
use starling_resources::SecretError;
use starling_strings::shorten;
use thiserror::Error;

/// Maximum length, in characters, of the text that lists the rejected recipients of an email.
const MISSED_CHARACTERS_MAX: usize = 350;

#[derive(Debug, Error)]
pub enum DeliveryError {
    /// The address is not a valid URL.
    #[error("it is not an http:// or https:// URL: {0}")]
    Address(String),
    /// This machine trusts no certificates, so no server can prove its identity.
    #[error(
        "this machine trusts no certificates (install ca-certificates, or name a file in SSL_CERT_FILE): {0}"
    )]
    NothingTrusted(String),
    /// This machine refuses the server's certificate, for example because it is for another name.
    #[error("its certificate is refused: {0}")]
    Certificate(String),
    /// The message did not reach the server in time.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    /// The server has the whole message, but has not answered in time.
    #[error("it accepted the notification but did not respond within {0:?}")]
    Unanswered(Duration),
    /// There was no connection, or it broke.
    #[error("{0}")]
    Unreachable(String),
    /// The server has refused the message.
    #[error("it answered with {status}{}{message}{}", if message.is_empty() { "" } else { ": " }, redirect_hint(status))]
    Refused {
        status: StatusCode,
        /// Start of the response body.
        message: String,
        /// The delay that the server has requested before a retry, if any.
        retry_after: Option<Duration>,
    },
    /// The contact is not declared, or not yet.
    #[error("there is no contact '{0}'; `starling get contacts` lists the existing ones")]
    Unknown(String),
    /// A newer binary has written the contact.
    #[error("this node cannot read contact '{0}', which a newer binary has written; update it")]
    Newer(String),
    /// This node cannot read a secret of the contact.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// The mail server has accepted none of the mailboxes.
    #[error("{reason}")]
    Mail {
        /// Whether the server will refuse later tries too.
        is_final: bool,
        /// The server's error message.
        reason: String,
    },
    /// The mail server has accepted only some of the mailboxes.
    #[error("{0}; all others were notified")]
    Partly(UndeliveredMail),
}

/// The mailboxes that one message has not reached, each with the mail server's error message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UndeliveredMail {
    /// Mailboxes that the server may take later.
    pub deferred_mailboxes: BTreeMap<String, String>,
    /// Mailboxes that the server refuses for good.
    pub refused_mailboxes: BTreeMap<String, String>,
}

impl UndeliveredMail {
    /// Returns the overall result of sending an email. `self` has the mailboxes that earlier tries have missed, and
    /// `latest` has those that the latest try has missed. `has_any_recipient` says whether that try reached anybody.
    pub(super) fn result_after_attempt(
        &self,
        latest: Self,
        has_any_recipient: bool,
    ) -> Result<(), DeliveryError> {
        // Missed mailboxes are only carried over from a try that has reached some others.
        let was_partly_delivered = *self != Self::default();
        let missed = Self {
            refused_mailboxes: self
                .refused_mailboxes
                .clone()
                .into_iter()
                .chain(latest.refused_mailboxes)
                .collect(),
            deferred_mailboxes: latest.deferred_mailboxes,
        };
        if missed == Self::default() {
            Ok(())
        } else if has_any_recipient || was_partly_delivered {
            Err(DeliveryError::Partly(missed))
        } else {
            Err(DeliveryError::Mail {
                is_final: missed.deferred_mailboxes.is_empty(),
                reason: missed.to_string(),
            })
        }
    }
}

impl fmt::Display for UndeliveredMail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let descriptions = self
            .refused_mailboxes
            .iter()
            .chain(&self.deferred_mailboxes)
            .map(|(to, refusal)| format!("{to} was not notified: {refusal}"));
        f.write_str(&shorten(&descriptions.collect::<Vec<_>>().join("; "), MISSED_CHARACTERS_MAX))
    }
}

fn redirect_hint(status: &StatusCode) -> &'static str {
    if status.is_redirection() {
        "; redirects are not followed, so give the address that it leads to"
    } else {
        ""
    }
}

impl DeliveryError {
    /// Removes the secret from the error, in case the server has repeated it.
    pub fn without(self, secret: &str) -> Self {
        match self {
            Self::Refused { status, message, retry_after } => {
                Self::Refused { status, message: message.replace(secret, "…"), retry_after }
            }
            other => other,
        }
    }

    /// Whether another try may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Address(_) | Self::NothingTrusted(_) | Self::Certificate(_) => false,
            Self::TimedOut(_) | Self::Unanswered(_) | Self::Unreachable(_) => true,
            // An operator may declare the contact, update the node or provide the secret before the retries run out.
            Self::Unknown(_) | Self::Newer(_) | Self::Secret(_) => true,
            Self::Mail { is_final, .. } => !is_final,
            Self::Partly(missed) => !missed.deferred_mailboxes.is_empty(),
            Self::Refused { status, retry_after, .. } => {
                let transient_statuses = [
                    StatusCode::REQUEST_TIMEOUT,
                    StatusCode::TOO_MANY_REQUESTS,
                    // This answer comes from a proxy, so the message has not reached the server yet.
                    StatusCode::PROXY_AUTHENTICATION_REQUIRED,
                ];
                // GitHub reports a rate limit with 403 and a time to wait.
                let is_rate_limit = *status == StatusCode::FORBIDDEN && retry_after.is_some();
                status.is_server_error() || transient_statuses.contains(status) || is_rate_limit
            }
        }
    }

    /// Whether the message has reached somebody, despite the error.
    pub fn is_partial(&self) -> bool {
        matches!(self, Self::Partly(_))
    }

    /// The reason in one word, for use as a Prometheus label.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Address(_) => "address",
            Self::NothingTrusted(_) | Self::Certificate(_) => "certificate",
            Self::TimedOut(_) | Self::Unanswered(_) => "timeout",
            Self::Unreachable(_) => "unreachable",
            Self::Refused { .. } | Self::Mail { .. } | Self::Partly(_) => "refused",
            Self::Unknown(_) | Self::Newer(_) => "unknown",
            Self::Secret(_) => "secret",
        }
    }

    /// The delay that the server has requested before a retry, if any.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Refused { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mailbox_that_is_gone_is_named_and_only_those_that_may_take_it_later_are_tried_again() {
        let of = |names: &[&str]| names.iter().map(|name| ((*name).to_owned(), "no".to_owned())).collect();
        let missed = |deferred_mailboxes: &[&str], refused_mailboxes: &[&str]| UndeliveredMail {
            deferred_mailboxes: of(deferred_mailboxes),
            refused_mailboxes: of(refused_mailboxes),
        };
        let first = missed(&["slow"], &["gone"]);
        let second = missed(&["slow"], &[]);
        for (before, latest, has_notified, expected, again) in [
            (missed(&[], &[]), missed(&[], &[]), true, "", false),
            (
                missed(&[], &[]),
                missed(&[], &["gone"]),
                true,
                "gone was not notified: no; all others were notified",
                false,
            ),
            (missed(&[], &[]), missed(&[], &["gone"]), false, "gone was not notified: no", false),
            (missed(&[], &[]), second.clone(), false, "slow was not notified: no", true),
            (
                first.clone(),
                missed(&[], &[]),
                true,
                "gone was not notified: no; all others were notified",
                false,
            ),
            (
                first,
                second,
                false,
                "gone was not notified: no; slow was not notified: no; all others were notified",
                true,
            ),
        ] {
            let outcome = before.result_after_attempt(latest, has_notified);
            let message = outcome.as_ref().err().map(ToString::to_string).unwrap_or_default();
            assert_eq!((&*message, outcome.is_err_and(|error| error.is_retryable())), (expected, again));
        }
    }
}
