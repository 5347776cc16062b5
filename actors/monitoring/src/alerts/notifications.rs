//! Builds the messages about alerts, but does not send them.
//!
//! An episode is stored as a `Detail` of the alert. Episodes that change in the same Raft log entry share a message if
//! they have the same contacts and were first reported together. A thread is an id that links that first message with
//! the later ones, such as the resolution.

use std::collections::BTreeMap;

use serde_json::json;
use starling_connectors::contacts::message::{Message, MessageAlert, SubjectState};
use starling_connectors::contacts::outbox::CONTACT;
use starling_domain::resources::{Detail, DetailUpdate};
use starling_domain::{Event, LogIndex, ResourceEvent, WallTime};
use starling_raft::log::history::HistoryRecord;
use starling_resources::signals::ObjectRef;
use starling_resources::{Kind, all_of};
use starling_strings::join_first;

use super::episode::{AlertNotice, Episode};
use super::evaluator::short_list;
use super::readings::EvaluationContext;
use super::{Alert, CurrentValues};

/// Number of reasons that one message spells out.
const REASONS_MAX: usize = 10;

/// The state of one alert for one subject.
struct SubjectAlert<'a> {
    alert: String,
    /// The subject, such as `model digits`.
    about: &'a str,
    episode: Episode,
}

impl SubjectAlert<'_> {
    fn to_json(&self) -> serde_json::Value {
        let Self { alert, about, episode } = self;
        json!({
            "alert": alert,
            "about": about,
            "why": episode.why,
            "severity": episode.severity,
            "since": episode.since,
        })
    }

    fn to_message_alert(&self) -> MessageAlert {
        let Self { alert, about, episode } = self;
        MessageAlert {
            name: alert.clone(),
            severity: episode.severity,
            labels: subject_labels(about),
            title: format!("Alert {alert}: {about}"),
            reason: episode.why.clone(),
            command: describe_command(alert),
            runbook: episode.runbook.clone(),
        }
    }
}

fn describe_command(alert: &str) -> String {
    format!("starling describe alert {alert}")
}

/// Changes with the same key share a message: its kind, the log entry that first notified the contacts, and
/// the contacts.
type GroupKey = (AlertNotice, u64, Vec<String>);

/// Returns the messages that one log entry sends, each with its contact.
pub fn messages(record: &HistoryRecord) -> Vec<(String, Message)> {
    let Event::Resource(ResourceEvent::ResourceDetailsSet { details }) = &record.event else {
        return Vec::new();
    };
    let mut groups: BTreeMap<GroupKey, Vec<SubjectAlert<'_>>> = BTreeMap::new();
    for DetailUpdate { key, about, text, .. } in
        details.iter().filter(|update| update.key.kind.as_str() == Alert::NAME)
    {
        let detail = Detail { text: text.clone(), index: record.log_index, at: record.log_time };
        let Some(episode) = Episode::read(&detail) else { continue };
        let (Some(notice), Some(notified_at)) = (episode.notice, episode.notified_at(record.log_index))
        else {
            continue;
        };
        let group = (notice, notified_at, episode.notify.clone());
        groups.entry(group).or_default().push(SubjectAlert { alert: key.name.to_string(), about, episode });
    }
    let message_per_contact = |((notice, notified_at, notify), alerts): (GroupKey, Vec<SubjectAlert<'_>>)| {
        let message = message(notice, notified_at, &notify, &alerts, record.log_index, record.wall_time);
        notify.into_iter().map(move |name| (format!("{CONTACT}{name}"), message.clone())).collect::<Vec<_>>()
    };
    groups.into_iter().flat_map(message_per_contact).collect()
}

/// Returns the contacts that one entry of an alert's history notified, and the thread of their message.
/// `json` is the episode that was written at the log index `entry`. Returns `None` if nobody was notified.
pub fn notified(json: &str, entry: u64) -> Option<(Vec<String>, String)> {
    let episode: Episode = serde_json::from_str(json).ok()?;
    episode.notice?;
    let thread = thread(episode.notified_at(LogIndex::new(entry))?, &episode.notify);
    Some((episode.notify, thread))
}

/// Thread of all messages about alerts that were reported together. `notified_at` is the log entry of the first
/// message.
fn thread(notified_at: u64, notify: &[String]) -> String {
    format!("alert/{notified_at}/{}", notify.join("+"))
}

/// Returns the notified alerts that still fire, by contact. They are resent, with the current values, to
/// contacts that would otherwise consider them resolved.
pub fn reminders(context: &mut EvaluationContext<'_>, at: WallTime) -> BTreeMap<String, Message> {
    let mut by_contact: BTreeMap<String, Vec<SubjectAlert<'_>>> = BTreeMap::new();
    for alert in all_of::<Alert>(context.state).filter(|alert| !alert.details.is_empty()) {
        let current = CurrentValues::new(alert, context);
        for (about, detail) in &alert.details {
            let Some(mut episode) =
                Episode::read(detail).filter(|episode| episode.notified_at(detail.index).is_some())
            else {
                continue;
            };

            if let Some(current) = &current {
                episode.why = current.describe(about, &episode.why);
            }

            for name in &episode.notify {
                let contact_entry = by_contact.entry(name.clone()).or_default();
                contact_entry.push(SubjectAlert {
                    alert: alert.key.name.to_string(),
                    about,
                    episode: episode.clone(),
                });
            }
        }
    }

    let reminder = |(name, alerts): (String, Vec<_>)| {
        // These reminders belong to no log entry, so both of their log indexes are zero.
        let index = LogIndex::default();
        let contacts = std::slice::from_ref(&name);
        let message = message(AlertNotice::StillFires, 0, contacts, &alerts, index, at);
        (name, message)
    };
    by_contact.into_iter().map(reminder).collect()
}

/// Builds one message about `alerts` for the contacts in `notify`. `index` is the log entry that causes this message,
/// and `notified_at` is the entry that caused the first message of the thread.
fn message(
    notice: AlertNotice,
    notified_at: u64,
    notify: &[String],
    alerts: &[SubjectAlert<'_>],
    index: LogIndex,
    at: WallTime,
) -> Message {
    let mut names: Vec<&str> = alerts.iter().map(|entry| entry.alert.as_str()).collect();
    names.dedup();
    let about: Vec<&str> = alerts.iter().map(|entry| entry.about).collect();
    let (title_suffix, event, condition) = match notice {
        AlertNotice::Fires => ("", "fires", SubjectState::Problem),
        AlertNotice::StillFires => (" is still firing", "stillFires", SubjectState::StillProblem),
        AlertNotice::IsOver => (" is resolved", "isOver", SubjectState::Over),
    };
    let title = format!("Alert {}{title_suffix}: {}", short_list(&names), short_list(&about));
    let reasons = alerts.iter().map(|entry| format!("{}: {}", entry.about, entry.episode.why));

    // A single reason needs no subject in front of it, because the title names the subject.
    let reason = match alerts {
        [only] => only.episode.why.clone(),
        _ => join_first(reasons, REASONS_MAX, "\n"),
    };
    let severity = alerts.iter().map(|entry| entry.episode.severity).max().unwrap_or_default();
    let runbook = alerts.iter().find_map(|entry| entry.episode.runbook.clone());
    let mut labels =
        BTreeMap::from([("alert", short_list(&names)), ("severity", severity.name().to_owned())]);
    if let [about] = about[..] {
        labels.extend(subject_labels(about));
    }

    let all: Vec<_> = alerts.iter().map(SubjectAlert::to_json).collect();
    let details = json!({
        "text": format!("{title}\n{reason}"),
        "id": index,
        "event": event,
        "severity": severity,
        "runbook": runbook,
        "alerts": all,
        "unixMicros": at,
    });

    Message {
        id: String::new(),
        entry: None,
        about: thread(notified_at, notify),
        condition,
        severity,
        title,
        reason,
        labels,
        command: describe_command(names.first().copied().unwrap_or_default()),
        runbook,
        at,
        details,
        alerts: alerts.iter().map(SubjectAlert::to_message_alert).collect(),
    }
}

/// Returns the message labels that identify a subject, such as `model: digits` for `model digits`. A version also gets
/// a `version` label, a segment `version` and `segment` labels, and a caller a `caller` label.
fn subject_labels(about: &str) -> BTreeMap<&'static str, String> {
    const LABELED_KINDS: [&str; 7] = ["node", "model", "rollout", "contact", "job", "lookup", "token"];
    match about.parse() {
        Ok(ObjectRef::Version { model, label }) => {
            BTreeMap::from([("model", model.to_string()), ("version", label.to_string())])
        }
        Ok(ObjectRef::Segment { model, label, segment }) => BTreeMap::from([
            ("model", model.to_string()),
            ("version", label.to_string()),
            ("segment", segment.to_string()),
        ]),
        Ok(ObjectRef::Caller { model, caller }) => {
            BTreeMap::from([("model", model.to_string()), ("caller", caller.to_string())])
        }
        Ok(other) => LABELED_KINDS
            .into_iter()
            .filter(|kind| *kind == other.kind())
            .map(|kind| (kind, other.name()))
            .collect(),
        Err(_) => BTreeMap::new(),
    }
}
