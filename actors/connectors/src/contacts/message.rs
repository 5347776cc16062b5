//! Notification messages, before they are converted to the format of a contact.
//! The subject of a message is what it reports on, such as an alert or a rollout.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use starling_domain::WallTime;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubjectState {
    /// The subject needs attention.
    Problem,
    /// The subject still needs attention, as an earlier message has reported.
    StillProblem,
    /// The subject needs no attention any more, or never did.
    Over,
    /// Nothing is broken, but a user has to make a decision. This opens no incident.
    Notice,
    /// There is no problem: somebody tests the contact.
    Test,
}

/// The severity of an alert. The levels are those of PagerDuty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
    /// For information only.
    Info,
    /// Needs attention during working hours.
    #[default]
    Warning,
    /// Something is failing.
    Error,
    /// Needs attention at once.
    Critical,
}

impl Severity {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// One of several alerts in a message, for receivers that take alerts one by one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageAlert {
    pub name: String,
    pub severity: Severity,
    /// Labels of the subject, such as `model: digits`.
    pub labels: BTreeMap<&'static str, String>,
    /// A summary in one sentence.
    pub title: String,
    pub reason: String,
    /// The `starling` command that shows more about the alert.
    pub command: String,
    /// Link to the instructions for handling the alert.
    pub runbook: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Message {
    /// Id of the message. It is the same in every try, whichever node sends it.
    pub id: String,
    /// Index of the Raft log entry that the message is about; `None` for tests and reminders.
    pub entry: Option<u64>,
    /// A key such as `rollout/digits-v2` that all messages about one subject share. Receivers use it to group them
    /// into one thread or incident.
    pub about: String,
    pub condition: SubjectState,
    pub severity: Severity,
    /// A summary in one sentence.
    pub title: String,
    /// Further details; may be empty.
    pub reason: String,
    /// Labels of the subject, for routing and sorting messages. All messages about one subject have the same
    /// ones.
    pub labels: BTreeMap<&'static str, String>,
    /// The `starling` command that shows more about the subject.
    pub command: String,
    /// Link to the instructions for handling the problem.
    pub runbook: Option<String>,
    pub at: WallTime,
    /// The whole message as JSON, for programs.
    pub details: Value,
    /// The alerts in the message, if it is about alerts. If a contact was never notified that they fired, it is not
    /// notified of their resolution either.
    pub alerts: Vec<MessageAlert>,
}

impl Message {
    /// Link to the subject in the web UI. It is set when the message is sent.
    pub(super) fn url(&self) -> Option<&str> {
        self.details["url"].as_str()
    }

    pub fn test(id: String, contact: &str, at: WallTime) -> Self {
        let title = format!("This is a test of contact {contact} of Starling");
        Self {
            details: serde_json::json!({ "text": title, "id": id, "event": "test", "unixMicros": at }),
            about: format!("test/{contact}"),
            condition: SubjectState::Test,
            severity: Severity::Info,
            runbook: None,
            alerts: Vec::new(),
            reason: "No action is needed.".to_owned(),
            labels: BTreeMap::from([("contact", contact.to_owned())]),
            command: format!("starling describe contact {contact}"),
            entry: None,
            id,
            title,
            at,
        }
    }
}

#[cfg(test)]
pub(super) fn example(condition: SubjectState) -> Message {
    Message {
        id: "17-0".to_owned(),
        entry: Some(17),
        about: "rollout/digits-v2".to_owned(),
        condition,
        severity: if condition == SubjectState::Test { Severity::Info } else { Severity::Warning },
        runbook: None,
        alerts: Vec::new(),
        title: "Rollout digits-v2 of model digits is held".to_owned(),
        reason: "p99 of v2 > 1 s & <!channel>".to_owned(),
        labels: BTreeMap::from([("model", "digits".to_owned()), ("rollout", "digits-v2".to_owned())]),
        command: "starling rollout status digits-v2".to_owned(),
        at: WallTime::from_unix_micros(1_700_000_000_000_000),
        details: serde_json::json!({ "event": "held" }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn severities_keep_their_names() {
        let severities = [Severity::Info, Severity::Warning, Severity::Error, Severity::Critical];
        assert_eq!(severities.map(Severity::name), ["info", "warning", "error", "critical"]);
    }
}
