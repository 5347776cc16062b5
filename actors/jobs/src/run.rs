//! The stored format of job runs. Each run is a detail of its job, and so is each of its parts (partitions) until the
//! run ends.
//!
//! In this file, "the log" is the Raft log, and `about` is the name of a detail. A run's plan divides its input into
//! parts. A sink is the folder or table that receives the output.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_domain::resources::{Detail, DetailUpdate};
use starling_domain::{LogIndex, Resource};
use strum::IntoStaticStr;

pub use super::logged_attempts::LoggedAttempt;
pub use super::plan::PlanRef;
use super::protocol::{StartedStream, StreamReport};

/// Maximum number of parts of one run. Each of them takes up space in the log.
pub const PARTITIONS_MAX: u64 = 1_000;
/// Number of ended runs that the log keeps for each job, not counting those that have a [`Run::run_id`].
pub const RUNS_KEPT: usize = 10;

/// Length of [`Run::first_bad_rows`].
pub(super) const FIRST_BAD_ROWS_MAX: usize = 3;

/// Suffix of [`Run::reason`], after the user's name. It is the only sign in the Raft log that a user cancelled a run.
pub const CANCELLED_SUFFIX: &str = " cancelled it";
/// Prefix of [`Run::reason`] for a period that the schedule has skipped. Such a period is stored as a cancelled run.
pub(super) const SKIPPED: &str = "it was skipped";
/// Begins the warning of a run that reads columns which no name has chosen, as the job's runs did before that was refused.
pub const GUESSED_COLUMNS_WARNING: &str =
    "no names decide which columns feed the model, which the next release refuses";
/// Name of the detail that holds a [`StartedStream`].
const STARTED_STREAM_DETAIL: &str = "begun";

/// One run of a job, kept as the detail `run ID`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Run {
    pub state: RunStage,
    /// The job's model when the run began, or before that when it was created. It decides which tokens see the run.
    /// Empty in the runs of earlier releases.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub model: String,
    /// Time for which the run was started, in RFC 3339. Placeholders such as `{date}` refer to it.
    pub at: String,
    /// Whether a schedule or a caller has chosen `at`. A later run for the same time then supersedes this one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dated: bool,
    /// The caller's own id of the run. It is only compared, and never enters a path or a query.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub run_id: String,
    /// The date that the caller has named, which a changed manifest may resolve to another `at`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub day: String,
    /// See [`super::periods::period_of`]. Empty until the run begins.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub period: String,
    /// Id of the run that has replaced this one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub replaced_by: String,
    /// Whether a retry has found that the input is no longer that of the plan.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stale: bool,
    /// Whether the plan holds the destination, so that the commit does not depend on the job's document.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_target: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub warning: String,
    /// Time at which `StartJobRun` last started the run; empty for all other runs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub asked: String,
    /// The job's `to` with its placeholders filled, from when the run begins.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub to: String,
    /// Whether the run has ended while it committed, so that its rows may be visible although it is not done.
    #[serde(rename = "hasBegunCommit", default, skip_serializing_if = "std::ops::Not::not")]
    pub has_started_commit: bool,
    /// Time at which a node began to work on the run; empty before.
    #[serde(rename = "began", default, skip_serializing_if = "String::is_empty")]
    pub started: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub ended: String,
    /// Revision of the document that the run carries out.
    #[serde(default)]
    pub revision: u64,
    /// The node that plans or commits the run; `None` in all other stages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<Assignee>,
    /// Number of failed tries to plan or commit.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub tries: u32,
    /// Whether a process has died while it planned or committed. The model may have crashed it on the
    /// calibration rows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_died: bool,
    /// Label of the version that scores all rows of the run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// SHA-256 of the version's file.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// Number of nodes that could take a part when the run began.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub nodes: u32,
    /// Position of the plan in the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanRef>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub parts: u32,
    /// Number of rows to read; `None` if the files do not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_rows: Option<u64>,
    /// Describes for users which columns feed which inputs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub fed: String,
    /// Rows that were scored. Set when the run ends.
    #[serde(default)]
    pub rows: u64,
    /// Rows that could not be scored. Set when the run ends.
    #[serde(default)]
    pub bad_rows: u64,
    /// Place and cause of the earliest bad rows, without their values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub first_bad_rows: Vec<String>,
    /// The folder or table that has the bad rows once the run is done.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub bad_rows_at: String,
    #[serde(default, skip_serializing_if = "UnknownCategories::is_empty")]
    pub unknown_categories: UnknownCategories,
    /// Working time of all nodes together.
    #[serde(default)]
    pub node_seconds: u64,
    /// Fencing token of the commit, if the predictions go into the inference log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logged: Option<u64>,
    /// Reason why the run failed or had to be tried again.
    #[serde(rename = "why", default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

impl Run {
    /// Time from which the run has been due.
    pub fn due_since(&self) -> &str {
        if self.asked.is_empty() { &self.at } else { &self.asked }
    }

    /// Whether the run belongs to this model. A run that records no model belongs to its job's current one.
    pub(super) fn is_for_model(&self, model: &str) -> bool {
        self.model.is_empty() || self.model == model
    }

    /// Where the bad rows can be read; `None` if there are none, or the run is not done.
    pub fn place_of_bad_rows(&self) -> Option<&str> {
        let is_stored = self.state == RunStage::Done && self.bad_rows > 0 && !self.bad_rows_at.is_empty();
        is_stored.then_some(&self.bad_rows_at)
    }

    /// Whether the run has ended without its output.
    pub fn has_failed(&self) -> bool {
        matches!(self.state, RunStage::Failed | RunStage::Cancelled)
    }

    pub(super) fn is_skipped(&self) -> bool {
        self.state == RunStage::Cancelled && self.reason.starts_with(SKIPPED)
    }

    /// Whether a user has cancelled the run.
    pub fn is_cancelled_by_user(&self) -> bool {
        self.state == RunStage::Cancelled && self.reason.ends_with(CANCELLED_SUFFIX)
    }

    /// Whether `name` refers to this run: it is either the generated id, `own_id`, or the id that the caller chose.
    pub fn is_named(&self, own_id: &str, name: &str) -> bool {
        !name.is_empty() && (own_id == name || self.run_id == name)
    }
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "camelCase")]
#[strum(serialize_all = "camelCase")]
pub enum RunStage {
    /// No node has begun the run.
    #[default]
    Waiting,
    /// A node inspects the files and plans the parts.
    Planning,
    /// Nodes score the parts.
    Scoring,
    /// All parts are scored. A node makes the predictions visible.
    Committing,
    /// All predictions are visible.
    Done,
    /// The run has failed, and no predictions are visible.
    Failed,
    /// The run was cancelled, and no predictions are visible.
    Cancelled,
}

impl RunStage {
    /// Whether the run has ended. The newest run of a job can still be resumed by hand.
    pub fn is_over(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }

    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// One partition of a run, kept as the detail `part ID/NUMBER`. Users see it as a "part".
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Partition {
    /// The node that scores the part; `None` if the part waits or is done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<Assignee>,
    /// Names of the written output chunks; empty until the part is done.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pieces: Vec<String>,
    /// The attempt whose predictions go into the inference log. Set when the part is done, if the job has `capture`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logged: Option<LoggedAttempt>,
    /// Number of failed tries.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub tries: u32,
    /// Whether every further try would fail in the same way.
    #[serde(default, rename = "isHopeless", skip_serializing_if = "std::ops::Not::not")]
    pub is_permanent: bool,
    #[serde(default)]
    pub rows: u64,
    /// Rows that could not be scored.
    #[serde(default)]
    pub bad_rows: u64,
    /// Place and cause of the earliest bad rows, without their values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub first_bad_rows: Vec<String>,
    #[serde(default, skip_serializing_if = "UnknownCategories::is_empty")]
    pub unknown_categories: UnknownCategories,
    /// Working time of all nodes together.
    #[serde(default)]
    pub node_seconds: u64,
    /// Reason of the last failure.
    #[serde(rename = "why", default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// About columns that the plan could not know: those of a database.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub warning: String,
    /// Progress of a stream. Nodes report it to the leader; the log never has it.
    #[serde(default, skip_serializing)]
    pub stream: Option<StreamReport>,
}

/// For each input that had some, the number of values that are not among the model's categories.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownCategories(pub BTreeMap<String, u64>);

impl UnknownCategories {
    /// Maximum number of inputs in a sum. It keeps the details of a job small.
    const INPUTS_MAX: usize = 8;

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the counts up. Keeps only the [`Self::INPUTS_MAX`] inputs with the highest counts.
    pub(super) fn sum<'a>(parts: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sums = BTreeMap::<&String, u64>::new();
        for (input, count) in parts.into_iter().flat_map(|part| &part.0) {
            *sums.entry(input).or_default() += count;
        }
        let mut sums = Vec::from_iter(sums);
        sums.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        Self(sums.into_iter().take(Self::INPUTS_MAX).map(|(input, count)| (input.clone(), count)).collect())
    }
}

impl Partition {
    /// Whether the predictions are written.
    pub fn is_done(&self) -> bool {
        !self.pieces.is_empty()
    }
}

/// A node from one start to the next. A restart loses its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Assignee {
    pub node: u64,
    /// Number of times that the node has started.
    pub boot: u64,
}

/// A run with its parts, as read from the log.
#[derive(Debug, Clone)]
pub struct StoredRun {
    /// Id of the run, such as `20261221T030000Z`.
    pub id: String,
    pub run: Run,
    /// Index of the log entry that last changed the run.
    pub index: LogIndex,
    /// Time of that entry, in microseconds of the log's time.
    pub changed_at_micros: u64,
    /// Parts by number, or the consumers of a stream by the id of their node. A part appears here only once it has been
    /// assigned to a node.
    pub parts: BTreeMap<u64, StoredPartition>,
}

/// A part as read from the log.
#[derive(Debug, Clone, Default)]
pub struct StoredPartition {
    pub part: Partition,
    /// Index of the log entry that last changed the part; 0 if there is none.
    pub index: LogIndex,
    /// Time of that entry, in microseconds of the log's time.
    pub changed_at_micros: u64,
}

/// The job's newest successful run that has scored rows.
pub(crate) fn last_scored_run(job: &Resource) -> Option<Run> {
    runs_of(job).into_iter().map(|stored| stored.run).rfind(|run| run.state == RunStage::Done && run.rows > 0)
}

/// Returns all runs of a job, the oldest first.
pub fn runs_of(job: &Resource) -> Vec<StoredRun> {
    let mut runs = Vec::new();
    for (about, detail) in &job.details {
        let Some(id) = about.strip_prefix("run ") else { continue };
        let Ok(run) = serde_json::from_str::<Run>(&detail.text) else { continue };
        let prefix = format!("part {id}/");
        let part_details = job
            .details
            .range(Arc::from(prefix.as_str())..)
            .take_while(|(about, _)| about.starts_with(&prefix));
        let part = |(about, detail): (&Arc<str>, &Detail)| {
            let number = about.strip_prefix(&prefix)?.parse().ok()?;
            let part = serde_json::from_str(&detail.text).ok()?;
            Some((
                number,
                StoredPartition { part, index: detail.index, changed_at_micros: detail.at.as_micros() },
            ))
        };
        let parts = part_details.filter_map(part).collect();
        let id = id.to_owned();
        let index = detail.index;
        let changed_at_micros = detail.at.as_micros();
        runs.push(StoredRun { id, run, index, changed_at_micros, parts });
    }
    runs
}

/// Returns the oldest run that has not ended.
pub fn active_run(runs: &[StoredRun]) -> Option<&StoredRun> {
    runs.iter().find(|run| !run.run.state.is_over())
}

/// Returns an id such as `20261221T030000Z`. Ids are in order of time and unique within a job.
fn id_of(at: Timestamp) -> String {
    at.strftime("%Y%m%dT%H%M%SZ").to_string()
}

/// Returns the id of a run for this time. It is larger than all earlier ids, because sinks rely on their
/// order.
pub fn next_id(runs: &[StoredRun], at: Timestamp) -> String {
    id_after(runs.last().map(|last| last.id.as_str()), at)
}

/// Returns the id for the time `at`, but at least one second later than the previous id, `last`.
pub fn id_after(last: Option<&str>, mut at: Timestamp) -> String {
    if let Some(last) = last.and_then(time_of) {
        at = at.max(last.saturating_add(jiff::SignedDuration::from_secs(1)).unwrap_or(at));
    }
    id_of(at)
}

pub(super) fn time_of(id: &str) -> Option<Timestamp> {
    jiff::civil::DateTime::strptime("%Y%m%dT%H%M%SZ", id)
        .ok()?
        .to_zoned_datetime(jiff::tz::TimeZone::UTC)
        .ok()
        .map(|at| at.timestamp())
}

/// Returns the digits of an id as a number, such as 20261221030000. A sink stores the number of its latest run, and
/// treats all runs up to that number as written.
pub fn run_number(id: &str) -> i64 {
    id.chars().filter(char::is_ascii_digit).collect::<String>().parse().unwrap_or_default()
}

/// Formats a time for the log, in whole seconds.
pub fn format_time(at: Timestamp) -> String {
    at.round(jiff::Unit::Second).unwrap_or(at).to_string()
}

/// Name of the detail that holds a run.
pub fn run_name(id: &str) -> String {
    format!("run {id}")
}

/// Name of the detail that holds a part.
pub fn partition_name(id: &str, number: u64) -> String {
    format!("part {id}/{number:04}")
}

/// Replaces one detail of a job. `after` is the index of the log entry on which the change is based.
pub fn set_detail(job: &Resource, about: String, after: LogIndex, value: &impl Serialize) -> DetailUpdate {
    let text = serde_json::to_string(value).unwrap_or_default().into();
    DetailUpdate { key: job.key.clone(), uid: job.uid, about: about.into(), after, text, is_last: false }
}

pub(super) fn started_stream(job: &Resource) -> Option<StartedStream> {
    serde_json::from_str(&job.details.get(STARTED_STREAM_DETAIL)?.text).ok()
}

/// Records that a stream has started. The update has no effect if another node's consumer has changed the detail first.
pub(super) fn set_started_stream(job: &Resource, stream: &StartedStream) -> DetailUpdate {
    let after = job.details.get(STARTED_STREAM_DETAIL).map(|detail| detail.index).unwrap_or_default();
    set_detail(job, STARTED_STREAM_DETAIL.to_owned(), after, stream)
}

/// Deletes one detail of a job, by marking an update as its last one.
pub fn delete_detail(job: &Resource, about: &Arc<str>, detail: &Detail) -> DetailUpdate {
    let about = Arc::clone(about);
    let text = Arc::clone(&detail.text);
    DetailUpdate { key: job.key.clone(), uid: job.uid, about, after: detail.index, text, is_last: true }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_keep_their_names() {
        use RunStage::*;
        let stages = [Waiting, Planning, Scoring, Committing, Done, Failed, Cancelled];
        let names = "waiting planning scoring committing done failed cancelled";
        assert_eq!(stages.map(RunStage::name).join(" "), names);
    }
}
