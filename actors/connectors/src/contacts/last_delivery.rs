//! The result of the last message to a contact, which is a notification channel.
//!
//! The result is stored as a detail of the contact: a named JSON record that is replicated through the Raft log. Each
//! result replaces the previous one, whichever node writes it. The contact's status, such as `Ready` or `Failing`, is
//! stored separately, and is derived from this result.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_domain::Resource;
use starling_domain::resources::{Detail, DetailUpdate};
use starling_strings::shorten;

use super::contact_status::{ContactState, ContactStatus};
use super::delivery_error::DeliveryError;
use super::message::Message;

/// Name of the detail that holds the result.
pub const LAST_MESSAGE: &str = "last message";
/// Maximum length of a reason. The reason is copied into the contact's status, and must fit its size limit.
const REASON_CHARACTERS_MAX: usize = 400;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DeliveryResult {
    /// The contact has the message.
    Told,
    /// Some of its mailboxes have the message.
    PartlyTold,
    /// Nobody has the message.
    NotTold,
    /// The leader could not read the secret, which says nothing about the contact itself.
    SecretMissing,
}

/// Returns the display text of a serialized [`DeliveryResult`]. Any other state is returned unchanged.
pub fn state_text(state: &str) -> &str {
    match state {
        "told" => "delivered",
        "partlyTold" => "partly delivered",
        "notTold" => "not delivered",
        other => other,
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LastDelivery {
    pub state: DeliveryResult,
    /// Reason why not everybody was notified.
    #[serde(rename = "why", default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Revision of the contact's document that the message was sent with.
    pub revision: u64,
    /// Index of the log entry that the message was about; `None` for tests and reminders.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<u64>,
    /// Thread of the message. All messages about one subject share it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub thread: String,
    /// The `since` field of the contact's status when this result was written. If that field differs now, the status is
    /// newer than this result.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    after_status: String,
}

impl LastDelivery {
    /// `recipient` is the contact as it was when the message was sent, `current` as it is in the current state.
    fn new(
        recipient: &Resource,
        current: &Resource,
        message: &Message,
        outcome: &Result<(), DeliveryError>,
    ) -> Self {
        let state = match outcome {
            Ok(()) => DeliveryResult::Told,
            Err(DeliveryError::Secret(_)) => DeliveryResult::SecretMissing,
            Err(error) if error.is_partial() => DeliveryResult::PartlyTold,
            Err(_) => DeliveryResult::NotTold,
        };
        let reason = outcome.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let thread = if message.entry.is_some() { message.about.clone() } else { String::new() };
        let reason = shorten(&reason, REASON_CHARACTERS_MAX).into_owned();
        let revision = recipient.revision.get();
        let after_status = ContactStatus::new(current).map(|status| status.since).unwrap_or_default();
        Self { state, reason, revision, entry: message.entry, thread, after_status }
    }

    /// Returns `None` if no message was sent, or if a newer binary has written the result.
    pub fn from_contact(contact: &Resource) -> Option<(Self, &Detail)> {
        let detail = contact.details.get(LAST_MESSAGE)?;
        Some((serde_json::from_str(&detail.text).ok()?, detail))
    }

    /// Whether the contact works with its current document; `None` if that is not known.
    pub fn verdict(&self, contact: &Resource) -> Option<Result<(), &str>> {
        // While a cluster is updated, nodes of the previous release write their results only into the status.
        // Such a status has no `last_message`. If its `since` has changed, it was written after this result.
        let is_superseded_by_status = ContactStatus::new(contact)
            .is_some_and(|status| status.last_message.is_none() && status.since != self.after_status);
        match self.state {
            _ if is_superseded_by_status || self.revision != contact.revision.get() => None,
            DeliveryResult::SecretMissing => None,
            DeliveryResult::Told => Some(Ok(())),
            DeliveryResult::PartlyTold | DeliveryResult::NotTold => Some(Err(&self.reason)),
        }
    }
}

/// Returns the update that stores the result of a message, or `None` if it need not be stored. If the message reports
/// a Raft log entry, each new result is stored, because the event history shows it. The result of a test or a reminder
/// is stored only if it changes the verdict on whether the contact works.
///
/// `recipient` is the contact as it was when the message was sent, `current` as it is in the current state.
pub(super) fn changed(
    recipient: &Resource,
    current: &Resource,
    message: &Message,
    outcome: &Result<(), DeliveryError>,
) -> Option<DetailUpdate> {
    let delivery = LastDelivery::new(recipient, current, message, outcome);
    let stored = LastDelivery::from_contact(current).map(|(stored, _)| stored);
    let is_assumed_working =
        ContactStatus::new(current).is_none_or(|status| status.state != ContactState::Failing);
    let has_verdict_changed = match delivery.verdict(current) {
        None => false,
        Some(verdict) => match stored.as_ref().and_then(|stored| stored.verdict(current)) {
            Some(stored) => stored != verdict,
            None => verdict.is_err() || !is_assumed_working,
        },
    };
    // Compares all fields but `after_status`.
    let is_same = |stored: &LastDelivery| {
        *stored == LastDelivery { after_status: stored.after_status.clone(), ..delivery.clone() }
    };
    let is_new_for_history = delivery.entry.is_some() && !stored.as_ref().is_some_and(is_same);
    if !has_verdict_changed && !is_new_for_history {
        return None;
    }
    Some(update(current, serde_json::to_string(&delivery).ok()?.into(), false))
}

/// Returns the update that replaces or deletes the stored result. It has no effect if another result was written after
/// `contact` was read.
pub(super) fn update(contact: &Resource, text: Arc<str>, is_deletion: bool) -> DetailUpdate {
    let after = contact.details.get(LAST_MESSAGE).map(|detail| detail.index).unwrap_or_default();
    let key = contact.key.clone();
    let uid = contact.uid;
    DetailUpdate { key, uid, about: LAST_MESSAGE.into(), after, text, is_last: is_deletion }
}
