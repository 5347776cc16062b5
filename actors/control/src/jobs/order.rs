//! Messages between a node and the process that works for a job: JSON, one message a line.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use starling_serving::PythonSettings;

/// The order that a process gets when it starts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Order {
    /// The job's `spec`. Its addresses contain the time of the run.
    pub spec: Value,
    /// Id of the job. It is unique among all jobs that write to the same target.
    pub job: String,
    /// Number of the run. Later runs have larger numbers.
    pub run: i64,
    /// File of the version to run; empty for streams, which send requests to the node.
    pub model: PathBuf,
    /// Devices on which the model may run, the best first.
    pub devices: Vec<String>,
    pub cuda_tf32: bool,
    /// Shared libraries that are loaded before all others, which may need them.
    pub preload_libraries: Vec<PathBuf>,
    pub custom_op_libraries: Vec<PathBuf>,
    /// For models of Python; `None` if this node runs none.
    pub python: Option<PythonSettings>,
    /// Folders of this machine that may be read and written.
    pub folders: Vec<PathBuf>,
    /// Files with the connection settings of databases, by the name of the database.
    pub databases: BTreeMap<String, PathBuf>,
    pub task: Task,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Task {
    /// Inspects the files and splits their rows into parts.
    Plan {
        /// Number of nodes that can take a part.
        nodes: u32,
        parts_max: u64,
        /// Scores no rows to measure the model, because the process of an earlier try has died.
        is_blind: bool,
    },
    /// Scores some rows of one part.
    Score {
        /// The plan, as [`Said::Planned`] has returned it.
        plan: String,
        /// Number of the part.
        part: u32,
        /// Name under which the answers are written.
        piece: String,
        /// Index of the first row in the part.
        from: u64,
        /// Index after the last row; `None` for all rows up to the end.
        to: Option<u64>,
        /// Reports the rows of each model run before it begins, so that a row that kills the process can be
        /// found.
        is_careful: bool,
        /// Reason for which these rows go to quarantine instead of the model.
        quarantine: Option<String>,
    },
    /// Answers the messages of a topic until the process is ended.
    Stream {
        /// The node's own address for requests.
        server: String,
        /// Consumer group whose members share the partitions.
        group: String,
        /// Kafka's transactional id for the answers. No two live processes may share one.
        writer: String,
        /// File with settings for Kafka's client.
        properties: Option<PathBuf>,
    },
    /// Makes all answers visible.
    Commit {
        /// Names of the written pieces.
        pieces: Vec<String>,
    },
}

/// Progress of a stream on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StreamReport {
    /// Messages answered since the process began, dead letters included.
    pub messages: u64,
    /// Dead letters among them.
    pub dead: u64,
    /// Messages answered per second, measured since the last report.
    pub per_second: u64,
    /// Messages that wait in the partitions that this node reads.
    pub lag: u64,
    /// Time from a message's own timestamp to its committed answer, for the last messages.
    pub latency_ms: u64,
    /// Partitions that this node reads.
    pub partitions: Vec<i32>,
    /// The reason why the stream waits; empty if it does not.
    pub why: String,
}

/// A message from the process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Said {
    /// The rows processed so far.
    Progress {
        rows: u64,
        /// Rows that could not be scored.
        bad_rows: u64,
    },
    /// The progress of a stream.
    Streams(StreamReport),
    /// The model is about to get these rows.
    Runs {
        /// Index of the first row in the part.
        from: u64,
        /// Index after the last row.
        to: u64,
    },
    /// The result of [`Task::Plan`].
    Planned {
        /// The plan, for the processes that score the parts.
        plan: String,
        parts: u32,
        /// Number of rows; `None` if the files do not tell.
        rows: Option<u64>,
        /// Describes for people which columns feed which inputs.
        #[serde(default)]
        fed: String,
    },
    /// The piece is written.
    Scored {
        rows: u64,
        /// Rows that could not be scored.
        bad_rows: u64,
    },
    /// All answers are visible.
    Committed,
    Failed {
        why: String,
        /// Whether every further try would fail in the same way.
        is_hopeless: bool,
    },
}
