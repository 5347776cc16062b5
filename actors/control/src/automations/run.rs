//! The stored format of automation runs. Each run is a detail of its automation, in the Raft log ("the log" below).
//!
//! A run typically fetches a model from a source such as a registry, pushes it as a version, and rolls that version
//! out. A fingerprint is a hash by which a change of the model or of the automation is detected.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_domain::resources::DetailUpdate;
use starling_domain::{LogIndex, Resource};
use starling_jobs::run::{format_time, id_after, run_name, set_detail};

/// Name of the detail that records who has paused the automation.
pub const PAUSED: &str = "paused";

/// One run, kept as the detail `run ID`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AutomationRun {
    pub state: RunState,
    /// Describes the cause of the run.
    pub cause: String,
    /// Time at which the run began, in RFC 3339.
    #[serde(rename = "began")]
    pub started: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub ended: String,
    /// Label of the version that the run is about; empty until the source has named it, and if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// The fingerprint of the source's model. It is empty in runs of earlier releases.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub fingerprint: String,
    /// The version whose content was compared with the source; `None` until the run has pushed or found it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pushed: Option<PushedVersion>,
    /// The fingerprint of the automation when the run ended. It is empty in runs of earlier releases.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub spec: String,
    /// The rollout that has ended with the run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub rollout: String,
    /// Result of the run, or reason of the last failure.
    #[serde(rename = "why", default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Index of the log when the run began. Rollouts that started later belong to the run.
    pub after: u64,
    /// Whether a user started the run. Such a run also restarts a rollout that has already ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub again: bool,
    /// If an alert has started the run: the latest time since which it fires for one of its subjects, in RFC 3339.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub alert: String,
    /// Automations whose webhooks have led to the run, the first one first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub path: Vec<String>,
    /// Number of steps that have failed and may be tried again.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub tries: u32,
    /// The pause that a server has requested before the next try.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub retry_after_seconds: u32,
    /// The message that this log entry sends to the contacts.
    #[serde(default, rename = "tell", skip_serializing_if = "Option::is_none")]
    pub notification: Option<RunNotification>,
    /// Whether the contacts were notified of a failure, and not yet of a recovery.
    #[serde(default, rename = "told", skip_serializing_if = "std::ops::Not::not")]
    pub is_notified: bool,
    /// Contacts that get the message.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notify: Vec<String>,
}

/// Identifies a version for good: a label can be given to other content after a deletion, an ordinal cannot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushedVersion {
    pub model: String,
    pub ordinal: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "camelCase")]
#[strum(serialize_all = "lowercase")]
pub enum RunState {
    #[default]
    Running,
    Done,
    Failed,
}

/// The kind of message that contacts get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RunNotification {
    Fails,
    Works,
}

/// A run as read from the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunRecord {
    /// Id of the run, such as `20261221T030000Z`.
    pub id: String,
    pub run: AutomationRun,
    /// Index of the log entry that last changed the run.
    pub index: LogIndex,
    /// Time of that entry, in microseconds of the log's time.
    pub changed_at: u64,
}

/// The detail that records who has paused an automation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutomationPause {
    /// Always `paused`, for lists.
    pub state: String,
    pub by: String,
    /// Time of the pause, in RFC 3339.
    pub since: String,
}

impl RunState {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl RunRecord {
    pub fn is_over(&self) -> bool {
        self.run.state != RunState::Running
    }
}

/// Returns all runs that the log has kept, the oldest first.
pub fn runs_of(automation: &Resource) -> Vec<RunRecord> {
    let runs = automation.details.iter().filter_map(|(about, detail)| {
        let id = about.strip_prefix("run ")?.to_owned();
        let run = serde_json::from_str(&detail.text).ok()?;
        Some(RunRecord { id, run, index: detail.index, changed_at: detail.at.as_micros() })
    });
    runs.collect()
}

pub fn pause_of(automation: &Resource) -> Option<AutomationPause> {
    serde_json::from_str(&automation.details.get(PAUSED)?.text).ok()
}

/// Returns the id of a new run, which sorts after the ids of all `runs`, and the update that stores the run.
pub fn begin_run(
    automation: &Resource,
    runs: &[RunRecord],
    run: AutomationRun,
    at: Timestamp,
) -> (String, DetailUpdate) {
    let id = id_after(runs.last().map(|last| last.id.as_str()), at);
    let run = AutomationRun { started: format_time(at), ..run };
    // An update names the log index at which the detail was last written. Zero means that it must not exist yet.
    let update = set_detail(automation, run_name(&id), LogIndex::default(), &run);
    (id, update)
}

/// Changes a run, unless somebody else has changed it since it was read.
pub(super) fn update_run(automation: &Resource, stored: &RunRecord, run: &AutomationRun) -> DetailUpdate {
    set_detail(automation, run_name(&stored.id), stored.index, run)
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_keep_their_names() {
        assert_eq!(
            [RunState::Running, RunState::Done, RunState::Failed].map(RunState::name),
            ["running", "done", "failed"]
        );
    }
}
