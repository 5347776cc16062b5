//! Runs the inference log on one node: configures what is logged, flushes the journal to the tables, and runs queries.
//! The journal buffers logged predictions on disk until they are written to the tables.
//!
//! In names, `record` means the inference log. A `Capture` is the resource that turns on logging for a model. In a
//! handover, a node that leaves the cluster has its tables copied by one that stays.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use std::{fs, io};

use prometheus::Registry;
use starling_domain::{NodeId, State};
use starling_engine::process::memory::{memory_bytes, query_pool_bytes};
use starling_engine::process::memory_guard::MemoryKill;
use starling_proto::admin::AnswerFormat;
use starling_proto::record::Entry;
use starling_raft::cluster_node::ClusterNode;
use starling_raft::consensus::Consensus;
use starling_raft::membership::is_non_voting;
use starling_raft::peers::Peers;
use starling_resources::all_of;
use starling_resources::document::spec_of;
use starling_resources::peer_health::unreachable_reason;
use starling_resources::worker_process::{self, ProcessError};
use starling_serving::Inference;
use starling_serving::mlserver::with_other_names;
use starling_serving::request_schema::RequestSchema;
use starling_serving::request_schema::declared::has_mlserver_setting;
use starling_serving::task_supervisor::TaskSupervisor;
use tokio::sync::{Mutex, Semaphore};

use super::batch_logs::{self, AttemptOutcomeOf};
use super::copies::CopyReport;
use super::copies::restored_disk::DiskHistory;
use super::copies::standing::StandingCopies;
use super::copies::transfer::DELTA_LOG;
use super::hashing::{Hasher, add_key_after_upgrade, hash_keys};
use super::journal::Journal;
use super::losses::ALL_TIME;
use super::named_tables::{models_in, models_to_open, tables_to_copy};
use super::names::with_bound_inputs;
use super::peers::PeerRecordService;
use super::quality::LabelAccess;
use super::table_choice::{TableChoice, is_model_table};
use super::table_writer::WriterState;
use super::upkeep::Upkeep;
use super::worker_protocol::{LogWork, LogWorkReply, REWARDS, SHADOWS, TablePaths};
use super::{Capture, drift};
use crate::feedback::FeedbackHandle;

/// Argument that starts this program as the process that works on the inference log.
pub const COMMAND: &str = "record-work";
/// Longest time for which the worker process may write no output.
const OUTPUT_TIMEOUT: Duration = Duration::from_mins(10);
/// Longest time that a stopping node waits for its journal to be written.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Subfolder of the inference log with the node's own tables.
const TABLES: &str = "tables";
/// Memory that the process of a query may take beyond DataFusion's pool, which counts only sorts, joins and groups.
const QUERY_EXTRA_BYTES: u64 = 512 << 20;
const MEMORY_BYTES_PER_QUERY: u64 = 256 << 20;
const CONCURRENT_QUERIES_MIN: u64 = 4;
const CONCURRENT_QUERIES_MAX: u64 = 16;

/// Limits the queries that run at once. Other work does not wait, so that queries cannot hold up the writer.
static QUERY_PERMITS: LazyLock<Semaphore> = LazyLock::new(|| {
    let count = memory_bytes().unwrap_or(u64::MAX) / MEMORY_BYTES_PER_QUERY;
    Semaphore::new(count.clamp(CONCURRENT_QUERIES_MIN, CONCURRENT_QUERIES_MAX) as usize)
});

#[derive(Debug, Clone)]
pub struct InferenceLogConfig {
    /// A bucket that all nodes share; `None` if each node keeps its tables on its own disk.
    pub location: Option<String>,
    /// Time between two writes of the journal to the tables.
    pub interval: Duration,
    /// Whether this node leaves the cluster when it stops, and so must not keep tables on its own disk.
    pub is_non_voting: bool,
    /// Decides which predictions of batch jobs are logged.
    pub attempt_outcome_of: AttemptOutcomeOf,
}

pub struct InferenceLogQuery {
    pub sql: String,
    pub format: AnswerFormat,
    /// File for the result.
    pub out: PathBuf,
    /// Whether the caller may see all rows of the tables that models share: rewards, and shadow predictions.
    pub sees_all: bool,
    /// Whether an error may quote logged data. False if the error is stored instead of shown to the query's sender.
    pub may_quote: bool,
    /// Whether a logged NaN stays NaN in the result, instead of becoming NULL. Filters treat it as NULL either way.
    pub keeps_nan: bool,
    /// Whether the query fails if the rows of a node cannot be read now. Otherwise its notes say so.
    pub requires_all_rows: bool,
    /// A file with the events of the cluster, if the query needs them.
    pub events: Option<PathBuf>,
}

pub struct QueryInfo {
    pub rows: u64,
    /// Name and type of each column.
    pub columns: Vec<(String, String)>,
    /// Warnings about rows that the result may lack.
    pub notes: Vec<String>,
}

/// A handle to the inference log, whose tasks run until the last clone is dropped. Cheap to clone.
#[derive(Clone)]
pub struct InferenceLog {
    pub(super) record: Arc<InferenceLogInner>,
    tasks: Arc<TaskSupervisor>,
}

pub(super) struct InferenceLogInner {
    pub(super) consensus: Consensus,
    pub(super) peers: Peers,
    pub(super) inference: Inference,
    pub(super) feedback: FeedbackHandle,
    pub(super) journal: Arc<Journal>,
    pub(super) folder: PathBuf,
    /// Folder with the predictions of batch jobs that are not in the journal yet.
    pub(super) batches: PathBuf,
    pub(super) config: InferenceLogConfig,
    /// Held while this node's tables are written, so that only one worker process writes at a time.
    pub(super) writing: Arc<Mutex<WriterState>>,
    /// Tracks changes to the tables, to detect that the node was started from an older snapshot of its disk.
    pub(super) disk: DiskHistory,
    /// Held while tables are fetched. Two transfers of the same files would damage each other. The lock order is
    /// `transferring`, then `writing`, then `copying`.
    pub(super) transferring: Mutex<()>,
    /// Held while a copy is changed.
    pub(super) copying: Mutex<()>,
    pub(super) upkeep: Arc<Upkeep>,
    /// The nodes whose tables this node has copied in a handover, and when. These copies are not deleted for a while.
    pub(super) custody: parking_lot::Mutex<BTreeMap<NodeId, Instant>>,
    /// How many non-empty spare copies were deleted since the start. A copy is spare if it can be fetched again.
    pub(super) deleted_copies: AtomicU64,
    pub(super) standing: Arc<StandingCopies>,
    /// The earliest time that the next `CopyStamp` may have. Such a stamp tells how recent a copy is.
    pub(super) stamped_micros: AtomicU64,
    /// Whether this node has begun its handover, and takes no further rows.
    pub(super) is_sealed: AtomicBool,
    /// Held while a background is fetched. Two transfers at once could corrupt the file, which would then seem lost.
    pub(super) fetching: Mutex<()>,
    /// Held from sampling the rows for a new background until that background is recorded in the Raft log.
    pub(super) sampling: Mutex<()>,
}

/// Reason why a query has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InferenceLogError {
    /// The query is invalid.
    #[error("{0}")]
    Mistake(String),
    /// There is no inference log that could be queried.
    #[error("{0}")]
    NothingRecorded(String),
    /// The disk, the bucket or the process failed.
    #[error("the inference log cannot be read or written now: {0}")]
    Failed(String),
    /// An erasure has left rows that it cannot search.
    #[error("{0}")]
    Unsearched(String),
    /// The process crashed during the work.
    #[error("this was too much for the process that works on the inference log: {0}")]
    Died(String),
}

impl From<ProcessError> for InferenceLogError {
    fn from(lost: ProcessError) -> Self {
        match lost {
            ProcessError::Died(reason) => Self::Died(reason),
            ProcessError::Memory(MemoryKill::Cap { cap }) => Self::Mistake(format!(
                "the query needs more than the {} MiB of memory that a query may take: select less data, such as \
                 one day",
                cap >> 20
            )),
            // Other work has taken the memory. `Died` would blame the input, and quarantine a file of the journal.
            ProcessError::Memory(MemoryKill::Limit { bytes, limit }) if bytes < limit / 4 => {
                Self::Failed(lost.to_string())
            }
            ProcessError::Memory(reason) => Self::Died(reason.to_string()),
            ProcessError::Spawn(_) | ProcessError::Silent(_) => Self::Failed(lost.to_string()),
        }
    }
}

impl From<io::Error> for InferenceLogError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl InferenceLog {
    /// Hashes values as this log does.
    pub fn hasher(&self) -> Hasher {
        Hasher::new(&hash_keys(&self.record.consensus))
    }

    /// Opens the journal, and starts the tasks of the inference log on the caller's runtime.
    pub fn start(
        cluster: &ClusterNode,
        inference: &Inference,
        feedback: &FeedbackHandle,
        peer_service: &PeerRecordService,
        config: InferenceLogConfig,
        registry: &Registry,
    ) -> io::Result<Self> {
        let consensus = cluster.consensus.clone();
        let folder = cluster.data_dir().join("record");
        let hasher = Hasher::new(&hash_keys(&consensus));
        let journal = Journal::start(folder.join("journal"), consensus.boot(), hasher, registry)?;
        inference.inference_logger().set_sink(Arc::clone(&journal) as _);
        let upkeep = Arc::new(Upkeep::default());
        let standing = Arc::new(StandingCopies::default());

        // Add the problems of the inference log to this node's status reports.
        let reported_journal = Arc::clone(&journal);
        let reported_upkeep = Arc::clone(&upkeep);
        let reported_standing = Arc::clone(&standing);
        let feedback_failure = feedback.failure();
        let reports = inference.reports();
        reports.add_section(move |report| {
            report.machine.get_or_insert_default().unrecorded = Some(reported_journal.recent_drops());
            report.unlogged_fields.extend(reported_journal.omissions.recent());
            report.failing_retention = reported_upkeep.problem();
            report.uncopied_log = reported_standing.problem.lock().clone();
            report.feedback_failure = feedback_failure.lock().clone().unwrap_or_default();
        });

        let peers = cluster.peers.clone();
        let record = Arc::new(InferenceLogInner {
            consensus,
            peers,
            inference: inference.clone(),
            feedback: feedback.clone(),
            journal,
            folder,
            batches: batch_logs::folder(cluster.data_dir()),
            config,
            writing: Arc::default(),
            disk: DiskHistory::default(),
            transferring: Mutex::default(),
            copying: Mutex::default(),
            upkeep,
            custody: parking_lot::Mutex::default(),
            deleted_copies: AtomicU64::default(),
            standing,
            stamped_micros: AtomicU64::default(),
            is_sealed: AtomicBool::default(),
            fetching: Mutex::default(),
            sampling: Mutex::default(),
        });

        // The disk may have tables of another node or cluster, or be an older snapshot. Both cases are handled before
        // the first write, which is why `check_disk` is given the lock.
        record.sort_foreign_tables()?;
        let writing = Arc::clone(&record.writing).try_lock_owned().map_err(io::Error::other)?;
        tokio::spawn(Arc::clone(&record).check_disk(writing));
        peer_service.attach(&record);
        let tasks = TaskSupervisor::default();
        let sending = Arc::clone(&record);
        tasks.supervise("disk marks", move || Arc::clone(&sending).announce_changes());
        let backgrounds = Arc::clone(&record);
        let explaining = inference.clone();
        tasks.supervise("backgrounds", move || {
            Arc::clone(&backgrounds).follow_backgrounds(explaining.clone())
        });
        let sampler = Arc::clone(&record);
        tasks.supervise("new backgrounds", move || Arc::clone(&sampler).run_sampler());
        let following = Arc::clone(&record);
        tasks.supervise("captures", move || follow_captures(Arc::clone(&following)));
        let keyed = record.consensus.clone();
        tasks.supervise("hash key", move || add_key_after_upgrade(keyed.clone()));
        let writing = Arc::clone(&record);
        tasks.supervise("record", move || Arc::clone(&writing).run_writer());
        let tidying = Arc::clone(&record);
        tasks.supervise("retention", move || Arc::clone(&tidying).run_upkeep());
        let batches = Arc::clone(&record);
        tasks.supervise("batch logs", move || Arc::clone(&batches).follow_batches());
        let restarted = Arc::clone(&record);
        tasks.supervise("handover", move || Arc::clone(&restarted).withdraw_handovers());
        let watching = Arc::clone(&record);
        tasks.supervise("free space", move || Arc::clone(&watching).watch_free_space());
        let copying = Arc::clone(&record);
        tasks.supervise("standing copies", move || Arc::clone(&copying).run_standing_copies());
        drift::start(&record, reports, &tasks);
        Ok(Self { record, tasks: Arc::new(tasks) })
    }

    /// Runs a query about the models for which `is_allowed` returns true. The result includes everything that
    /// any node has served until now. Returns the number of rows, and notes about missing data.
    pub async fn query(
        &self,
        query: InferenceLogQuery,
        labels: LabelAccess,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Result<QueryInfo, InferenceLogError> {
        self.record.query_with_labels(query, labels, is_allowed).await
    }

    /// Stores feedback and labels. Returns once they are on this node's disk.
    pub async fn store(&self, entries: Vec<Entry>) -> Result<(), InferenceLogError> {
        if entries.is_empty() {
            return Ok(());
        }
        self.record.check_not_sealed()?;
        self.record.journal.store(entries).await.map_err(InferenceLogError::Failed)
    }

    pub(super) fn stop_tasks(&self) {
        self.tasks.stop();
    }

    /// Writes the queued predictions to the journal, and takes no more.
    pub async fn stop(&self) {
        self.stop_tasks();
        if tokio::time::timeout(CLOSE_TIMEOUT, self.record.journal.close()).await.is_err() {
            tracing::warn!(
                "the disk does not respond, so the newest predictions may be missing in the inference log"
            );
        }
    }
}

/// Updates the rules for capturing whenever they change. Runs until the node stops.
async fn follow_captures(record: Arc<InferenceLogInner>) {
    let InferenceLogInner { consensus, inference, journal, .. } = &*record;
    let mut applied = consensus.watch_applied();
    loop {
        let state = Arc::clone(&applied.borrow_and_update().state);
        // A node that has just joined a restored cluster learns the key together with the rules.
        journal.set_hasher(Hasher::new(&hash_keys(consensus)));
        let rules = captures(&state)
            .filter_map(|(model, capture)| Some((state.models.get(&model)?.id, Arc::new(capture.rules()))));
        inference.inference_logger().set_rules(rules.collect::<HashMap<_, _>>());
        // Rules are keyed by model id, so a change to a model matters only if it was created, deleted or recreated.
        let has_changed = |applied: &starling_raft::consensus::AppliedState| {
            let id = |state: &State, name: &str| state.models.get(name).map(|model| model.id);
            let mut changed = applied.state.models.changed_since(&state.models);
            !applied.state.resources.is_same(&state.resources)
                || applied.state.cluster.hash_key != state.cluster.hash_key
                || changed.any(|name| id(&applied.state, name.as_str()) != id(&state, name.as_str()))
        };
        if applied.wait_for(has_changed).await.is_err() {
            return;
        }
    }
}

/// The name and the logging settings of each logged model.
pub(super) fn captures(state: &State) -> impl Iterator<Item = (String, Capture)> {
    all_of::<Capture>(state).filter_map(|resource| {
        let mut capture: Capture = spec_of(resource)?;
        super::upstream_rows::hide_outputs(state, resource.key.name.as_str(), &mut capture);
        let redacts_fields = !capture.drop.is_empty() || !capture.hash.is_empty();
        // A version with a contract replaces another service, and may have its own names for that service's inputs. A
        // redacted input must be redacted under those names too.
        if redacts_fields
            && let Some(model) = state.models.get(resource.key.name.as_str())
            && model.versions.values().any(|version| version.contract.is_some())
        {
            let schema = RequestSchema::from_state(state, model, None);
            capture.drop = with_bound_inputs(&capture.drop, &schema);
            capture.hash = with_bound_inputs(&capture.hash, &schema);
        }
        if redacts_fields && has_mlserver_setting(state, resource.key.name.as_str()) {
            capture.drop = with_other_names(&capture.drop, super::names::is_match);
            capture.hash = with_other_names(&capture.hash, super::names::is_match);
        }
        Some((resource.key.name.to_string(), capture))
    })
}

impl InferenceLogInner {
    /// Returns the other members: first the healthy ones, then the rest, each with a message that says what is
    /// wrong.
    pub(super) fn others(&self) -> (Vec<NodeId>, BTreeMap<NodeId, String>) {
        let me = self.consensus.node_id();
        let health = self.peers.health().borrow().clone();
        let state = self.consensus.applied().state;
        let mut healthy = Vec::new();
        let mut unhealthy = BTreeMap::new();
        for node in state.members.iter().map(|member| member.node_id).filter(|id| *id != me) {
            match unreachable_reason(&health, me, node) {
                None => healthy.push(node),
                Some(reason) => {
                    unhealthy.insert(node, format!("node {node} is unavailable ({reason})"));
                }
            }
        }
        (healthy, unhealthy)
    }

    /// Splits nodes into the non-voting and the ordinary ones. Non-voting nodes forward their rows to ordinary
    /// ones, so work that must see every row visits the non-voting nodes first.
    pub(super) fn non_voting_first(&self, nodes: Vec<NodeId>) -> (Vec<NodeId>, Vec<NodeId>) {
        let state = self.consensus.applied().state;
        nodes.into_iter().partition(|node| state.members.get(*node).is_some_and(|one| is_non_voting(one)))
    }

    pub(super) async fn query(
        &self,
        query: InferenceLogQuery,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Result<QueryInfo, InferenceLogError> {
        self.query_with_labels(query, LabelAccess::default(), is_allowed).await
    }

    async fn query_with_labels(
        &self,
        query: InferenceLogQuery,
        labels: LabelAccess,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Result<QueryInfo, InferenceLogError> {
        let InferenceLogQuery { sql, format, out, sees_all, may_quote, keeps_nan, requires_all_rows, events } =
            query;
        let mut models = self.recorded_models(&[])?;
        models.retain(|model| is_allowed(model));

        // Copy the tables of the models that the SQL names; `named` is `None` if it needs all models. Copying can
        // reveal further models, so it is repeated until the list stays the same.
        let (copied, mut notes, named) = loop {
            let named = models_to_open(&sql, models.iter());
            let mut notes = Vec::new();
            let copied = self.bring_up_to_date(&tables_to_copy(&sql, named.as_deref()), &mut notes).await;
            let local_models = self.recorded_models(&copied.locations)?;
            models
                .extend(local_models.iter().chain(&copied.models).filter(|model| is_allowed(model)).cloned());
            // A model that does not log any more is known only to the nodes that have its table.
            if models_to_open(&sql, models.iter()) == named {
                break (copied, notes, named);
            }
        };

        let requires_all_rows = requires_all_rows && !tables_to_copy(&sql, named.as_deref()).is_empty();
        if requires_all_rows && !notes.is_empty() {
            return Err(incomplete(&notes.join("; ")));
        }

        let missing = self.missing() + copied.missing;
        if missing > 0 {
            notes.push(format!("{missing} predictions could not be recorded since their nodes started"));
        }

        let is_copied = |model: &String| named.as_ref().is_none_or(|named| named.contains(model));
        let tables = TablePaths {
            predictions: models.iter().map(|model| (model.clone(), copied.tables(model))).collect(),
            elsewhere: copied.models.intersection(&models).filter(|it| !is_copied(it)).cloned().collect(),
            named: named.clone(),
            rewards: copied.tables(REWARDS),
            shadows: copied.tables(SHADOWS),
            is_limited: !sees_all,
            events,
        };

        notes.extend(self.note_on_losses(&models_in(&sql, tables.predictions.keys()), &ALL_TIME));
        let labels = Box::new(labels);
        let hash_keys = hash_keys(&self.consensus);
        let task = LogWork::Query { sql, tables, labels, hash_keys, format, out, may_quote, keeps_nan };
        let reply = call_worker(&task).await;
        match self.note_on_deleted_copies(&copied) {
            Some(note) if requires_all_rows => return Err(incomplete(&note)),
            note => notes.extend(note),
        }

        // A table may seem not to exist because its rows are missing.
        let with_notes = |error| match error {
            InferenceLogError::NothingRecorded(_) if !notes.is_empty() => {
                InferenceLogError::NothingRecorded(format!("no logged row can be read: {}", notes.join("; ")))
            }
            InferenceLogError::Mistake(reason) if !notes.is_empty() => {
                InferenceLogError::Mistake(format!("{reason}\nnote: {}", notes.join("; ")))
            }
            other => other,
        };
        let (rows, columns) = match reply.map_err(with_notes)? {
            LogWorkReply::Done { rows, columns, notes: own } => {
                notes.extend(own);
                (rows, columns)
            }
            _ => (0, Vec::new()),
        };

        Ok(QueryInfo { rows, columns, notes })
    }

    /// The folder with this node's tables; `None` if the tables are in a bucket.
    pub(super) fn own_tables(&self) -> Option<PathBuf> {
        self.config.location.is_none().then(|| self.folder.join(TABLES))
    }

    /// Number of predictions that are missing in the inference log since this node started.
    pub(super) fn missing(&self) -> u64 {
        self.journal.dropped()
    }

    /// Flushes this node's journal to its tables, and copies the chosen tables of the other nodes. In the returned
    /// locations, that of this node comes first.
    pub(super) async fn bring_up_to_date(&self, choice: &TableChoice, notes: &mut Vec<String>) -> CopyReport {
        if let Err(error) = self.write().await {
            notes.push(format!("the newest predictions of this node are missing: {error}"));
        }
        let mut copied = self.copy_others(choice, notes).await;
        copied.locations.insert(0, self.location());
        copied
    }

    pub(super) fn location(&self) -> String {
        let own = || self.folder.join(TABLES).display().to_string();
        self.config.location.clone().unwrap_or_else(own)
    }

    /// Returns the models that are logged now. Unless the tables are in a bucket, adds the models that still have a
    /// table in one of the folders in `locations`.
    pub(super) fn recorded_models(&self, locations: &[String]) -> io::Result<BTreeSet<String>> {
        let state = &self.consensus.applied().state;
        let logging = all_of::<Capture>(state).map(|capture| capture.key.name.to_string());
        if self.config.location.is_some() {
            return Ok(logging.collect());
        }
        add_models_with_tables(logging.collect(), locations.iter())
    }
}

fn incomplete(reason: &str) -> InferenceLogError {
    InferenceLogError::Failed(format!(
        "{reason}. Try again later, or accept an incomplete result with `starling query --allow-missing` \
         (`allow_missing` in REST and Python)"
    ))
}

pub(super) fn add_models_with_tables(
    mut models: BTreeSet<String>,
    locations: impl Iterator<Item = impl AsRef<Path>>,
) -> io::Result<BTreeSet<String>> {
    for location in locations {
        let tables = match fs::read_dir(location) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            tables => tables?,
        };
        for table in tables {
            let table = table?;
            let name = table
                .file_name()
                .into_string()
                .ok()
                .filter(|name| is_model_table(name) && !models.contains(name));
            // Looking for a table that does not exist leaves an empty folder.
            if let Some(name) = name
                && table.path().join(DELTA_LOG).exists()
            {
                models.insert(name);
            }
        }
    }
    Ok(models)
}

pub(super) fn table(location: &str, name: &str) -> String {
    format!("{}/{name}", location.trim_end_matches('/'))
}

/// Runs a task in the worker process, and returns the count in its reply.
pub(super) async fn work(task: &LogWork) -> Result<u64, InferenceLogError> {
    match call_worker(task).await? {
        LogWorkReply::Done { rows, .. } => Ok(rows),
        _ => Ok(0),
    }
}

pub(super) async fn call_worker(task: &LogWork) -> Result<LogWorkReply, InferenceLogError> {
    let is_query = matches!(task, LogWork::Query { .. } | LogWork::FindNewest { .. });
    let _permit = if is_query { QUERY_PERMITS.acquire().await.ok() } else { None };
    let cap = is_query.then(|| query_pool_bytes() + QUERY_EXTRA_BYTES);

    let mut reply = None;
    let on_line = |line: &str| reply = serde_json::from_str(line).ok();
    worker_process::run_capped(COMMAND, task.model(), task, task.secret_file(), OUTPUT_TIMEOUT, cap, on_line)
        .await?;
    match reply {
        Some(LogWorkReply::NothingRecorded { reason }) => Err(InferenceLogError::NothingRecorded(reason)),
        Some(LogWorkReply::Failed { reason, is_mistake: true }) => Err(InferenceLogError::Mistake(reason)),
        Some(LogWorkReply::Failed { reason, is_mistake: false }) => Err(InferenceLogError::Failed(reason)),
        Some(LogWorkReply::Working) | None => {
            Err(InferenceLogError::Failed("the worker process exited without a reply".to_owned()))
        }
        Some(reply) => Ok(reply),
    }
}
