//! Messages between a node and the worker process of a job: JSON, one message a line. The process is always the
//! same binary as the node.
//!
//! A run of a batch job has three steps. Planning divides the input into partitions, scoring writes the predictions
//! of each partition, and the commit makes them all visible. A stream job instead consumes a Kafka topic.

#![allow(clippy::disallowed_names, reason = "serde binds each field by its released name")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use starling_connectors::lookups::LookedUpColumns;
use starling_domain::Signature;
use starling_domain::models::DeviceKind;
use starling_engine::PythonSettings;
use starling_monitoring::inference_log::batch_entries::BatchLogSettings;

pub use super::plan::EncodedPlan;
pub use super::row_ranges::RowRange;
use super::run::UnknownCategories;

/// The node's settings for jobs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct JobsConfig {
    /// Folders, buckets and other locations that jobs may use on this node. If there are none, the node takes
    /// no work.
    pub places: Vec<String>,
    /// Files with the connection settings of databases, by the name of the database.
    pub databases: BTreeMap<String, PathBuf>,
    /// File with settings for Kafka's client, if it needs more than the addresses of the brokers.
    pub kafka_properties: Option<PathBuf>,
    /// This node's own address for requests.
    pub server: String,
    /// File with the secret for requests to `server`, if the server requires one.
    #[serde(skip)]
    pub secret_file: Option<PathBuf>,
    /// Devices on which models may run, the best first.
    pub devices: Vec<String>,
    pub cuda_tf32: bool,
    /// Shared libraries that are loaded before all others, which may need them.
    pub preload_libraries: Vec<String>,
    pub custom_op_libraries: Vec<String>,
    /// For models of Python; `None` if this node runs none.
    pub python: Option<PythonSettings>,
    /// Longest time for fetching a version.
    pub load_timeout: Duration,
}

/// The input of a worker process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WorkerRequest {
    /// The job's `spec`. Placeholders in its addresses, as in `s3://lake/{date}/`, are filled in with the run's time.
    pub spec: Value,
    /// The job's output address with its placeholders still in it. It is used to find the output of other dates.
    #[serde(default)]
    pub to_template: String,
    /// Whether the job has `onlyNew`, and runs for other dates read the same addresses.
    #[serde(default)]
    pub shares_input: bool,
    /// Id of the job. It is unique among all jobs that write to the same target.
    pub job: String,
    #[serde(default)]
    pub job_name: String,
    /// Number of the run. Later runs have larger numbers.
    pub run: i64,
    /// The label of the run's version, and the time at which the run started, in RFC 3339.
    pub version: String,
    pub started: String,
    /// File of the version to run; empty for streams, which send requests to the node.
    pub model: PathBuf,
    /// The signature that the version was registered with; `None` if it was deleted.
    pub signature: Option<Signature>,
    /// The kind of device that the version asks for.
    #[serde(default)]
    pub device: DeviceKind,
    /// The version's own `maxRunTime`, or 0. The node's default is too short for slow batch models.
    #[serde(default)]
    pub max_run_time_millis: u64,
    /// The inputs that requests get from lookups, and that a table must have itself.
    #[serde(default)]
    pub looked_up: LookedUpColumns,
    pub config: JobsConfig,
    /// `None` unless the process scores rows for the inference log.
    pub log: Option<BatchLogSettings>,
    /// `None` unless the job is a stream for which Kafka has stored an offset at some time.
    #[serde(default)]
    pub begun: Option<StartedStream>,
    /// Describes which columns fed the inputs in the job's newest successful run; `None` if there is no such run.
    #[serde(default)]
    pub fed_before: Option<String>,
    pub task: WorkerTask,
}

/// The consumer group and the topic for which Kafka has stored a stream's offsets. The Raft log keeps this with the
/// job, so that the job's configured start position is not applied again if Kafka loses the offsets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartedStream {
    pub group: String,
    /// Address of the topic.
    pub from: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum WorkerTask {
    /// Inspects the files and splits their rows into partitions.
    Plan(PlanTask),
    /// Compares the input with that of a plan, before a retry continues it.
    Compare(EncodedPlan),
    /// Scores some rows of one partition.
    Score(ScoreTask),
    /// Makes the output of the run visible.
    Commit {
        /// The names under which the output was written.
        pieces: Vec<String>,
        plan: Option<EncodedPlan>,
        /// Whether the run has no rows.
        is_empty: bool,
    },
    /// Scores the messages of a topic until the process is ended.
    Consume { node: u64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanTask {
    /// Number of nodes that can take a partition.
    pub nodes: u32,
    /// Scores no rows to measure the model's speed, because the process of an earlier attempt crashed.
    pub skips_calibration: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScoreTask {
    pub plan: EncodedPlan,
    pub partition: u32,
    /// Name under which the output is written.
    pub piece: String,
    pub range: RowRange,
}

/// Progress of a stream on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StreamReport {
    /// Messages processed since the process began, dead letters included.
    pub messages: u64,
    /// Dead letters among them.
    pub dead: u64,
    /// Messages processed per second, measured since the last report.
    pub per_second: u64,
    /// Messages that wait in the partitions that this node reads.
    pub lag: u64,
    /// Time from a message's own timestamp to its committed prediction, for the last messages.
    pub latency_ms: u64,
    /// Partitions that this node reads.
    pub partitions: Vec<i32>,
    /// The reason why the stream waits; empty if it does not.
    #[serde(rename = "why")]
    pub reason: String,
    /// Names the fields of `keep` that no message has had. It is no problem, because such a field may be rare.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
    /// The model's input that the last dead letter names; empty if it names none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub refused_input: String,
}

/// A message from a worker process to its actor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum WorkerEvent {
    /// The rows that were scored so far, and those that could not be scored.
    Progress {
        rows: u64,
        bad_rows: u64,
    },
    StreamProgress(StreamReport),
    /// Kafka now has offsets for the stream. Later processes receive this as [`WorkerRequest::begun`].
    StreamBegun(StartedStream),
    /// The model is about to get the rows `from..to` of the partition.
    BatchStarted {
        from: u64,
        to: u64,
    },
    Finished(Result<TaskOutput, WorkError>),
}

/// The result of a [`WorkerTask`] that has succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TaskOutput {
    Planned {
        plan: EncodedPlan,
        /// Number of partitions.
        parts: u32,
        /// Number of rows; `None` if the files do not record it.
        rows: Option<u64>,
        /// Describes for users which columns feed which inputs.
        fed: String,
        /// Whether the plan records where the output is written.
        has_target: bool,
        bad_rows_at: String,
        /// A warning for the user; empty if there is none.
        warning: String,
    },
    Compared {
        has_changed: bool,
    },
    /// The files with a stream's properties or certificates have changed, so it needs a new process.
    Outdated,
    /// Planning has found nothing to score.
    NothingNew,
    Scored {
        rows: u64,
        bad_rows: u64,
        first_bad_rows: Vec<String>,
        #[serde(default)]
        unknown_categories: UnknownCategories,
        /// Empty if there is none.
        #[serde(default)]
        warning: String,
    },
    Committed,
}

/// The reason why a [`WorkerTask`] has failed. The variant decides what happens next. The text enters the Raft
/// log, so it must not quote the user's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub enum WorkError {
    /// The leader assigns the work again after a backoff.
    #[error("{0}")]
    Transient(String),
    /// Every retry would fail in the same way, so the run fails.
    #[error("{0}")]
    Permanent(String),
    /// The worker process died. The cause may be a row that crashes the model.
    #[error("{0}")]
    Crashed(String),
}
