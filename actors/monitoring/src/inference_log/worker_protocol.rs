//! The requests that a node sends to the inference log's worker process, and the replies.
//! A piece is a journal file of buffered predictions. Outcomes are deleted when their predictions expire. To forget
//! rows is to erase them at a user's request. Cases are logged rows that are used again as the inputs of a model
//! version.

#![allow(clippy::disallowed_names, reason = "serde binds each field by its released name")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_domain::models::TensorSpec;
use starling_engine::process::thread_priority::Priority;
use starling_proto::admin::AnswerFormat;

use super::drift::logged_outputs::LoggedOutputs;
use super::hashing::HashKeys;
use super::quality::{LabelAccess, QualityWork};
use super::replay::{ReplayCounts, ReplayProblem, ReplayWork};

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LogWork {
    /// Write journal files to tables.
    Write {
        /// Files of the journal, the oldest first.
        pieces: Vec<PathBuf>,
        /// Name of the writer, unique among all nodes that write to these tables.
        writer: String,
        /// Folder with a table for each model.
        place: String,
        priority: Priority,
    },
    /// Merge small files, and delete old rows.
    Tidy {
        /// Folder with a table for each model.
        place: String,
        /// The tables, each with its expired rows; `None` if its rows are kept forever.
        tables: Vec<(String, Option<ExpiredRows>)>,
        outcomes: OutcomeRetention,
    },
    /// Answer a query.
    Query {
        sql: String,
        /// Tables that the query may use.
        tables: TablePaths,
        labels: Box<LabelAccess>,
        /// Finds the labels of keys that are logged as hashes.
        hash_keys: HashKeys,
        format: AnswerFormat,
        /// File for the result.
        out: PathBuf,
        /// Whether an error may quote logged data. False if the error is stored instead of shown to the query's sender.
        may_quote: bool,
        /// A logged NaN is NULL only in filters, and stays in the result.
        #[serde(default)]
        keeps_nan: bool,
    },
    /// Find the decisions whose rows are to be erased.
    Find {
        name: String,
        /// Paths of the tables with this name.
        tables: Vec<String>,
        /// Files of the journal.
        pieces: Vec<PathBuf>,
        which: RowFilter,
        /// File to which [`MatchedDecisions`] is written.
        out: PathBuf,
    },
    /// Find the newest rows that match a condition.
    FindNewest {
        /// Paths of the model's tables.
        tables: Vec<String>,
        which: RowFilter,
        /// Only rows at this position of their request.
        row: Option<u32>,
        limit: usize,
        /// File to which [`super::NewestRows`] is written.
        out: PathBuf,
    },
    /// Delete rows from a table.
    Forget {
        /// Path of the table.
        table: String,
        /// Whether other nodes write to the table too.
        is_shared: bool,
        is_clock_trusted: bool,
        which: RowFilter,
    },
    /// Delete rows from a file of the journal.
    ForgetPiece {
        piece: PathBuf,
        /// Name of the table that the rows are meant for.
        name: String,
        which: RowFilter,
    },
    /// Extract rows from a query result, with the inputs of a version.
    TakeCases {
        /// Parquet file with whole rows.
        rows: PathBuf,
        /// Rows that are left out.
        left_out: Option<RowFilter>,
        inputs: Vec<TensorSpec>,
        /// File to which [`starling_proto::record::Cases`] are written.
        out: PathBuf,
    },
    /// Join a model's predictions with their labels, and measure its quality.
    Quality(Box<QualityWork>),
    /// Run a rollout's candidate on the logged rows of jobs.
    Replay(Box<ReplayWork>),
    /// Find the columns of a model that have drifted enough for an alert.
    Drift {
        model: String,
        /// Paths of the model's tables.
        tables: Vec<String>,
        /// The `spec` of the main version's `DriftReference`, as JSON.
        reference: Option<String>,
        #[serde(default)]
        outputs: LoggedOutputs,
    },
    /// Compare the distribution of each column of a model with a baseline.
    CompareDrift {
        model: String,
        /// Paths of the model's tables.
        tables: Vec<String>,
        question: DriftQuestion,
        /// File to which a [`starling_proto::admin::DriftResponse`] is written.
        out: PathBuf,
    },
}

impl LogWork {
    /// The model to which the worker's diagnostic messages are attributed. Only work on one model has one.
    pub fn model(&self) -> Option<&str> {
        match self {
            Self::Quality(task) => Some(&task.request.model),
            Self::Replay(task) => Some(&task.request.model),
            Self::Drift { model, .. } | Self::CompareDrift { model, .. } => Some(model),
            _ => None,
        }
    }

    /// The file with the secret that the worker needs to call its node. It makes such calls only to run logged inputs
    /// through a remote version, which is a model behind an external service.
    pub fn secret_file(&self) -> Option<&std::path::Path> {
        let both = match self {
            Self::Quality(task) => task.request.comparison.as_ref()?,
            Self::Replay(task) => &task.request.versions,
            _ => return None,
        };
        [&both.baseline, &both.candidate]
            .into_iter()
            .filter_map(|version| version.remote.as_ref())
            .find_map(|remote| remote.secret_file.as_deref())
    }

    /// None of this work runs at idle priority, because all of it must finish on a busy node, and much of it
    /// holds a lock.
    pub fn priority(&self) -> Priority {
        match self {
            Self::Write { priority, .. } => *priority,
            Self::Quality(task) if task.request.is_waited_for => Priority::Normal,
            Self::Quality(_) | Self::Drift { .. } | Self::Tidy { .. } => Priority::Background,
            Self::Query { .. }
            | Self::Find { .. }
            | Self::FindNewest { .. }
            | Self::Forget { .. }
            | Self::ForgetPiece { .. }
            | Self::TakeCases { .. }
            | Self::Replay(_)
            | Self::CompareDrift { .. } => Priority::Normal,
        }
    }

    /// Whether an error message may quote logged data. That is safe if the error goes only to a deployer of the model,
    /// who may read its rows anyway.
    pub fn may_quote(&self) -> bool {
        match self {
            Self::Query { may_quote, .. } => *may_quote,
            Self::Quality(task) => task.request.is_waited_for,
            Self::Find { .. } | Self::FindNewest { .. } | Self::CompareDrift { .. } => true,
            Self::Write { .. }
            | Self::Drift { .. }
            | Self::Tidy { .. }
            | Self::Forget { .. }
            | Self::ForgetPiece { .. }
            | Self::Replay(_)
            | Self::TakeCases { .. } => false,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExpiredRows {
    /// Condition in SQL.
    pub condition: String,
    /// No later row matches. In microseconds since 1970.
    pub before: i64,
}

/// Decides which feedback and labels go with their expired predictions. Times are in microseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OutcomeRetention {
    /// The tables of feedback and labels to delete from.
    pub tables: Vec<String>,
    /// For each model with a retention, its tables of predictions on all nodes, and the time before which they have expired.
    pub logs: BTreeMap<String, (Vec<String>, i64)>,
    /// The tables have all predictions from before this time; `None` if those of some node may be missing.
    pub complete_until: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RowFilter {
    /// Condition in SQL.
    pub condition: String,
    pub hash_keys: HashKeys,
}

/// Decisions that are to be erased, on one node or on several.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MatchedDecisions {
    /// Whether anything was ever recorded under the name.
    pub is_recorded: bool,
    /// Columns in the condition that no row has.
    pub missing: BTreeSet<String>,
    /// The requests with a matching row, by decision.
    pub requests: BTreeMap<String, MatchedRequest>,
    /// The columns and values that alone make the condition true.
    pub ids: Vec<(String, Vec<String>)>,
    /// The rows that cannot be searched, because a compared column has hashes of a lost key: their number, and the
    /// first and the last time. A row counts once for each of its copies.
    #[serde(default)]
    pub with_lost_key: Vec<(u64, i64, i64)>,
    /// The principals of the jobs with a run that has no value in any compared field.
    #[serde(default)]
    pub unsearched_jobs: BTreeSet<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MatchedRequest {
    /// The id that the client gave the request.
    pub request_id: Option<String>,
    /// Microseconds since 1970.
    pub time: i64,
    /// The matching rows; `None` if the request has no others.
    pub rows: Option<BTreeSet<u32>>,
    /// The number of matching rows; 0 from an earlier release.
    #[serde(default)]
    pub count: u64,
    /// For the rows that a ranking has returned, the hash by which labels name them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub item_keys: BTreeMap<u32, String>,
    /// The prediction ids of the request's upstream calls.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub upstream: BTreeSet<String>,
}

impl MatchedDecisions {
    /// Adds the result of another node or file.
    pub fn add(&mut self, other: Self) {
        self.requests.extend(other.requests);
        self.with_lost_key.extend(other.with_lost_key);
        self.unsearched_jobs.extend(other.unsearched_jobs);
        // `ids` is derived from the condition, so one result's list is enough.
        if self.ids.is_empty() {
            self.ids = other.ids;
        }
        // A column counts as missing only if every result with recorded rows lacks it.
        if self.is_recorded && other.is_recorded {
            self.missing.retain(|column| other.missing.contains(column));
        } else if other.is_recorded {
            self.is_recorded = true;
            self.missing = other.missing;
        }
    }
}

/// Paths of the tables that a query may use. Each node may have its own tables.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TablePaths {
    /// Tables by model.
    pub predictions: BTreeMap<String, Vec<String>>,
    /// The models whose tables the query needs; `None` for all.
    pub named: Option<Vec<String>>,
    /// The other models that have a table on another node. It is not copied for this query.
    pub elsewhere: Vec<String>,
    pub rewards: Vec<String>,
    pub shadows: Vec<String>,
    /// Whether the caller may see rewards and shadows only of the models in `predictions`.
    pub is_limited: bool,
    /// A file with the events of the cluster.
    pub events: Option<PathBuf>,
}

/// Table of rewards. The names of shared tables begin with `_`, which a model's name cannot begin with.
pub const REWARDS: &str = "_feedback";
/// Table of the shadow predictions.
pub const SHADOWS: &str = "_shadows";

/// Table of a model's labels that do not fit into [`REWARDS`], such as labels for a single row or for a request id.
pub fn labels_table(model: &str) -> String {
    format!("_labels/{model}")
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DriftQuestion {
    /// Length of the current period.
    pub last: Duration,
    /// End of the current period; `None` for now.
    pub until_unix_us: Option<i64>,
    pub baseline: Baseline,
    /// Condition in SQL that the logged rows must meet.
    pub condition: Option<String>,
    /// Parts of the current period that are also compared.
    pub parts: Vec<starling_statistics::quality::Period>,
    #[serde(default)]
    pub outputs: LoggedOutputs,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Baseline {
    /// The `spec` of a `DriftReference`, as JSON.
    Reference(String),
    /// The period of this length that ends where the current one begins.
    Earlier(Duration),
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DriftResult {
    /// Number of rows from the last day; 0 if they are too few to compare.
    pub rows: u64,
    /// Number of inputs and outputs.
    pub columns: u32,
    /// Inputs and outputs whose distribution has changed, beyond chance.
    pub drifted: Vec<String>,
    #[serde(default)]
    pub predictions: PredictionDrift,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PredictionDrift {
    /// The factor by which a class's share or a mean score has changed beyond chance.
    pub factor: Option<f64>,
    /// Number of predictions from the last day.
    pub rows: u64,
    /// Describes the largest change, or why the factor is not known. It may quote a class.
    pub description: String,
}

impl PredictionDrift {
    pub fn unknown(description: String) -> Self {
        Self { factor: None, rows: 0, description }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LogWorkReply {
    /// The work is done.
    Done {
        /// Number of rows that were found or deleted, or of journal files that were written.
        rows: u64,
        /// Name and type of each column in the result of a query.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        columns: Vec<(String, String)>,
        /// Remarks on the result of a query.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        notes: Vec<String>,
    },
    /// The result of [`LogWork::Drift`].
    Looked(DriftResult),
    /// The result of [`LogWork::Replay`].
    Replayed(Result<ReplayCounts, ReplayProblem>),
    /// A long task is making progress. Another reply follows.
    Working,
    /// There is no table to query.
    NothingRecorded {
        /// Explains how a table is created.
        #[serde(rename = "why")]
        reason: String,
    },
    /// The work cannot be done.
    Failed {
        #[serde(rename = "why")]
        reason: String,
        /// Whether the caller made a mistake, and not the disk or the bucket.
        is_mistake: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::MatchedDecisions;

    #[test]
    fn a_column_is_missing_if_no_node_has_it() {
        let found = |is_recorded, missing: &[&str], decision: &str| MatchedDecisions {
            is_recorded,
            missing: missing.iter().map(|name| (*name).to_owned()).collect(),
            requests: [(decision.to_owned(), super::MatchedRequest::default())].into(),
            ..MatchedDecisions::default()
        };
        let mut all = MatchedDecisions::default();
        for (other, missing) in [
            (found(false, &[], "A"), vec![]),
            (found(true, &["x", "y"], "B"), vec!["x", "y"]),
            (found(false, &[], "C"), vec!["x", "y"]),
            (found(true, &["y", "z"], "D"), vec!["y"]),
        ] {
            all.add(other);
            assert_eq!(all.missing.iter().collect::<Vec<_>>(), missing);
        }
        assert_eq!((all.is_recorded, all.requests.len()), (true, 4));
    }
}
