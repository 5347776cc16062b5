//! `kind: Job`: batch inference over files and tables, and stream inference over Kafka topics.
//!
//! On the leader, `scheduler` decides which node does what, and `controller` writes that to the Raft log. On every
//! node, `runner` reads the assignments and passes them to the `supervisor`, whose actors do the work in worker
//! processes. ARCHITECTURE.md has a diagram of these actors.
//!
//! A run is one execution of a job. Its plan divides the input among the nodes. Bad rows are those that cannot be
//! scored; in a stream, they are called dead letters.
//!
//! A partition, or part, is a share of the input that one node scores. A stream is a job that scores the messages of a
//! Kafka topic.

mod assignment;
mod attempt;
mod attempt_log;
mod call_options;
mod controller;
mod cron;
mod logged_attempts;
mod lost_work;
mod partition_actor;
pub mod periods;
mod plan;
pub mod protocol;
mod row_ranges;
pub mod run;
mod run_actor;
mod runner;
pub mod schedule;
mod scheduler;
mod signals;
pub mod start;
#[cfg(test)]
mod start_tests;
mod stream_consumer_actor;
mod successor;
mod supervisor;
#[cfg(test)]
mod supervisor_tests;
#[cfg(test)]
mod tests;
mod topic;

use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::models::OutputClasses;
use starling_domain::{FeatureLevel, ModelName, State, VersionRef};
use starling_resources::csv::Csv;
use starling_resources::duration::ManifestDuration;
use starling_resources::{FieldError, Kind, OneOrMany, Subject, locations};

pub use self::call_options::CallOptions;
pub use self::controller::JobController;
pub use self::logged_attempts::{batch_outcome, logging_runs};
pub use self::protocol::JobsConfig;
pub use self::runner::JobRunner;
pub use self::runner::{progress, wait_for_release};
pub use self::scheduler::retry_delay;
pub use self::scheduler::{cancel_run, new_run};
pub use self::topic::{check_source, check_target};

/// The keywords that `start` accepts besides a timestamp.
const START_KEYWORDS: [&str; 3] = ["earliest", "latest", "committed"];
/// From this level, all nodes know `allowEmpty`, and fill the placeholders in SQL by default.
const SAFE_RUNS_SINCE: FeatureLevel = FeatureLevel::new(21);

/// Batch or stream inference: scores rows with a model, and writes the predictions to a folder, table or
/// topic.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Job {
    /// The model.
    pub model: String,
    /// The version. Default: the stable one when a run starts.
    #[serde(default)]
    pub version: Option<String>,
    /// Files, patterns or folders of Parquet, Avro, CSV or JSON lines: `s3://…`, `gs://…`, `az://…`, or an
    /// absolute path that several nodes share. `{date}`, `{yesterday}`, `{year}`, `{month}`, `{day}` and
    /// `{hour}` stand for the time of the run.
    pub from: OneOrMany,
    /// For a database (`db://NAME`): the query that selects the rows, in the database's SQL dialect.
    #[serde(default)]
    pub query: Option<String>,
    /// A folder or Delta table, addressed as in `from`, or a table of a database, `db://NAME/TABLE`. Segments
    /// such as `dt={date}` at its end name one partition.
    pub to: String,
    /// The output format. Default: Parquet, unless a table already exists.
    #[serde(default)]
    pub format: Option<Format>,
    /// The partition columns of the Delta table, if the job creates it.
    #[serde(default)]
    pub partition_by: Option<Vec<String>>,
    /// What to do with existing output. Required for a job with a schedule.
    #[serde(default)]
    pub write: Option<Write>,
    /// Input columns that are copied to the output. Default: all.
    #[serde(default)]
    pub keep: Option<Vec<String>>,
    /// The outputs to write, as `column: output`, such as `risk: probabilities_fraud`. Default: all, under their
    /// own names.
    #[serde(default)]
    pub outputs: Option<BTreeMap<String, String>>,
    /// A column that gets the label of the version.
    #[serde(default)]
    pub version_column: Option<String>,
    /// A column that gets the time at which the run started, in UTC.
    #[serde(default)]
    pub time_column: Option<String>,
    /// Write the predictions of each successful run to the model's inference log, with the columns in `keep` and
    /// the model's pass-through fields.
    #[serde(default)]
    pub capture: Option<bool>,
    /// The time of the logged rows. Default: when they were scored.
    #[serde(default)]
    pub event_time: Option<EventTime>,
    /// Let the gates of a rollout evaluate its candidate on the logged rows of this job. Needs `capture: true`.
    #[serde(default)]
    pub replay_for_gates: Option<bool>,
    /// The columns that feed each input.
    #[serde(default)]
    pub map: BTreeMap<String, OneOrMany>,
    /// Request parameters for a Python or MLflow model, the same for all rows.
    #[serde(default)]
    pub params: Option<BTreeMap<String, serde_json::Value>>,
    /// Further scores of a scikit-learn model to add to its outputs: `decision_function`, `score_samples`.
    #[serde(default)]
    pub scores: Option<Vec<String>>,
    /// Only rows for which this SQL condition holds.
    #[serde(default, rename = "where")]
    pub filter: Option<String>,
    /// `false` leaves placeholders such as `{date}` in `query` and `where` as they are. `true` refuses unknown ones.
    #[serde(default)]
    pub placeholders: Option<bool>,
    /// Columns of text files that are text, whatever they look like.
    #[serde(default)]
    pub text: Vec<String>,
    /// The format of CSV files, if it cannot be detected.
    #[serde(default)]
    pub csv: Csv,
    /// Only files that no earlier run has scored.
    #[serde(default)]
    pub only_new: bool,
    /// A run fails if more rows than this cannot be scored. Default: 0.
    #[serde(default)]
    pub max_errors: Option<u64>,
    /// Let a run without rows replace output that has some.
    #[serde(default)]
    pub allow_empty: Option<bool>,
    /// A cron schedule for runs: `0 3 * * *` is every night at three.
    #[serde(default)]
    pub schedule: Option<String>,
    /// The time zone of the schedule and the placeholders, such as `Europe/Berlin`. Default: UTC.
    #[serde(default)]
    pub time_zone: Option<String>,
    /// Moves the time of all placeholders by hours, days or months, such as `-1d` or `-1mo`.
    #[serde(default)]
    pub time_offset: Option<String>,
    /// What to do with scheduled runs that no node could start in time.
    #[serde(default)]
    pub if_missed: IfMissed,
    /// What to do with runs that are due before the previous one has ended.
    #[serde(default)]
    pub if_running: IfRunning,
    /// For a topic: exactly-once delivery, or at-least-once with lower latency.
    #[serde(default)]
    pub delivery: Delivery,
    /// For a topic: the format of its messages.
    #[serde(default)]
    pub values: Values,
    /// For a topic: the part of each message that is the row, such as `after` or `payload.after` in those of
    /// Debezium. If the row is deleted, its prediction is deleted too.
    #[serde(default)]
    pub value: Option<String>,
    /// Where a topic is read first: `earliest`, `latest`, or a time such as `2026-12-21T08:00:00Z`. Committed
    /// offsets take precedence; without any, `committed` acts like `earliest`.
    #[serde(default)]
    pub start: Option<String>,
    /// The topic for messages that cannot be scored. Default: the output topic with the suffix
    /// `.dead-letters`.
    #[serde(default)]
    pub dead_letters: Option<String>,
    /// For a topic: what happens while a feature store fails. By default the stream waits.
    #[serde(default)]
    pub on_outage: Option<OnOutage>,
    /// A run that takes longer is late, which the signal `jobLate` reports.
    #[serde(default)]
    pub finish_within: Option<ManifestDuration>,
}

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs)]
pub enum Format {
    Parquet,
    Csv,
    Ndjson,
    Avro,
    Delta,
}

/// What to do with existing output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Write {
    /// The existing output is kept.
    Append,
    /// The existing output is replaced once the new output is complete.
    Replace,
    /// The run fails.
    Fail,
}

/// The time of a job's rows in the inference log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum EventTime {
    /// The time that the run is for, without `timeOffset`. A backfill then counts on its own dates.
    Scheduled,
}

/// The delivery guarantee of a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Delivery {
    /// Exactly once for consumers that use `read_committed`. It adds about 50 ms of latency.
    #[default]
    ExactlyOnce,
    /// After a failure, some messages are scored again.
    AtLeastOnce,
}

/// What a stream does while a feature store fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum OnOutage {
    /// The stream retries until the store responds.
    Wait,
    /// Inputs that have a default get it.
    Default,
}

/// The kind of the messages of a topic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Values {
    /// Rows as objects, or requests of the Open Inference Protocol; each response has the same format.
    #[default]
    Json,
    /// The contents of the only input, and those of all outputs.
    Tensors,
}

/// What to do with scheduled runs that no node could start in time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum IfMissed {
    /// The latest missed run starts as soon as possible.
    #[default]
    Run,
    /// Missed runs are skipped, and the next one starts on schedule.
    Skip,
}

/// What to do with runs that are due before the previous one has ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum IfRunning {
    /// The new run waits.
    #[default]
    Wait,
    /// The new run is skipped.
    Skip,
    /// The previous run is cancelled.
    Cancel,
}

impl Job {
    pub fn call_options(&self) -> CallOptions {
        CallOptions {
            params: self.params.clone().unwrap_or_default(),
            scores: self.scores.clone().unwrap_or_default(),
            ..CallOptions::default()
        }
    }

    /// Number of rows that a run may fail to score without failing itself.
    pub fn errors_max(&self) -> u64 {
        self.max_errors.unwrap_or(0)
    }

    /// Addresses of a stream's input and output topic in this run.
    pub fn topics(&self, run: &run::Run) -> (String, String) {
        let from = self.from.all().into_iter().next().unwrap_or_default();
        (self.fill(&from, run), self.fill(&self.to, run))
    }

    /// Fills the time of a run, moved by `timeOffset`, into the placeholders of a text.
    fn fill(&self, text: &str, run: &run::Run) -> String {
        let at = self.local_time(run);
        let offset = self.time_offset.as_deref().and_then(cron::parse_offset);
        let moved = offset.and_then(|offset| at.checked_add(offset).ok());
        cron::expand_placeholders(text, &moved.unwrap_or(at))
    }

    fn local_time(&self, run: &run::Run) -> jiff::ZonedDateTime {
        run.at.parse::<jiff::Timestamp>().unwrap_or_default().to_zoned_datetime(self.zone())
    }

    /// Warns of braces such as `{date-1}`. They stay as they are, because they may be part of a name.
    fn arithmetic_warning(&self) -> Option<&'static str> {
        let mut texts = self.locations().chain(self.sql_with_placeholders().map(|(_, sql)| sql.clone()));
        texts.any(|text| cron::has_arithmetic(&text)).then_some(
            "a placeholder with + or -, such as {date-1}, is not filled; `timeOffset: -1d` moves all placeholders",
        )
    }

    /// The SQL texts whose placeholders are filled, each with the name of its field. A job can opt out, because
    /// `'{date}'` can also be a JSON path in SQL.
    fn sql_with_placeholders(&self) -> impl Iterator<Item = (&'static str, &String)> {
        let fields = if self.placeholders != Some(false) {
            vec![("query", &self.query), ("where", &self.filter)]
        } else {
            Vec::new()
        };
        fields.into_iter().filter_map(|(field, sql)| Some((field, sql.as_ref()?)))
    }

    /// Whether the job reads a topic, and so runs until it is stopped.
    pub fn is_stream(&self) -> bool {
        self.from.all().iter().any(|address| address.starts_with(locations::TOPIC))
    }

    /// Whether the predictions of batch runs go into the inference log.
    fn is_captured(&self) -> bool {
        self.capture == Some(true) && !self.is_stream()
    }

    /// Addresses that a node must be able to use for this job.
    fn locations(&self) -> impl Iterator<Item = String> {
        self.from.all().into_iter().chain([self.to.clone()])
    }

    /// All addresses that the job reads or writes, each with the name of its field.
    pub fn addresses(&self) -> Vec<(&'static str, String)> {
        let mut addresses = Vec::from_iter(self.from.all().into_iter().map(|address| ("from", address)));
        addresses.push(("to", self.to.clone()));
        if self.is_stream() {
            addresses.push(("deadLetters", dead_letter_address(&self.to, self.dead_letters.as_deref())));
        }
        addresses
    }

    /// Whether an address or a query contains the time of the run, such as `{date}`.
    fn has_time_placeholder(&self) -> bool {
        self.locations()
            .chain(self.sql_with_placeholders().map(|(_, sql)| sql.clone()))
            .any(|text| self.fill(&text, &run::Run::default()) != text)
    }

    fn zone(&self) -> TimeZone {
        schedule::zone_or_utc(self.time_zone.as_deref())
    }

    fn cron(&self) -> Option<schedule::Schedule<'_>> {
        Some(schedule::Schedule { expression: self.schedule.as_deref()?, zone: self.time_zone.as_deref() })
    }
}

/// Advises a limit that allows this number of bad rows. `setting` is the field or flag, up to its value.
pub fn allowance_advice(bad_rows: u64, setting: &str) -> String {
    let limit = 10_u64.saturating_pow(bad_rows.saturating_sub(1).max(10).ilog10() + 1);
    format!("To skip up to {limit} such rows, set `{setting} {limit}`")
}

/// The classes for which an output gets a column each in tables and messages; `None` if it stays one list.
pub fn response_classes(output: &OutputClasses) -> Option<Vec<String>> {
    // Declared names come from an option. The model itself only numbers its classes.
    let numbered = || (0..output.width).map(|index| index.to_string()).collect();
    output.is_in_responses.then(|| if output.is_declared { numbered() } else { output.classes.clone() })
}

/// Name of the topic for dead letters, on the brokers of `to`. `dead_letter_topic` is the job's `deadLetters`
/// field, if that is set.
pub fn dead_letters(to: &str, dead_letter_topic: Option<&str>) -> String {
    let topic = to.rsplit('/').next().unwrap_or_default();
    dead_letter_topic.map_or_else(|| format!("{topic}.dead-letters"), str::to_owned)
}

fn dead_letter_address(to: &str, dead_letter_topic: Option<&str>) -> String {
    let brokers = to.rsplit_once('/').map_or(to, |(brokers, _)| brokers);
    format!("{brokers}/{}", dead_letters(to, dead_letter_topic))
}

/// Whether a stream would read its own predictions or dead letters.
pub fn reads_own_output(from: &str, to: &str, dead_letter_topic: Option<&str>) -> bool {
    from == to || from == dead_letter_address(to, dead_letter_topic)
}

/// Error for an address for which [`reads_own_output`] is true.
pub const READS_OWN_OUTPUT: &str = "must be another topic than those for predictions and dead letters, or the stream would read its own output";

impl Job {
    /// Checks a job that reads from a topic or writes to one. `to_topic` is true if it writes to one.
    fn check_stream(&self, to_topic: bool) -> Result<(), FieldError> {
        let invalid = |field: &str, problem: &str| FieldError::new(format!("spec.{field}"), problem);
        if self.from.all().len() > 1 || !self.is_stream() {
            return Err(invalid(
                "from",
                "must be a single topic if `to` is a topic, as in kafka://HOST:PORT/TOPIC",
            ));
        }
        if !to_topic {
            return Err(invalid("to", "must be a topic too, as in kafka://HOST:PORT/TOPIC"));
        }
        let brokers = |address: &str| address.rsplit_once('/').map(|(brokers, _)| brokers.to_owned());
        if self.delivery == Delivery::ExactlyOnce
            && self.from.all().first().and_then(|from| brokers(from)) != brokers(&self.to)
        {
            let reason = "must name the brokers of `from`, or predictions cannot be written exactly once; see delivery: atLeastOnce";
            return Err(invalid("to", reason));
        }

        if let Some(start) = self.start.as_deref().filter(|start| !START_KEYWORDS.contains(start)) {
            let time = start.parse::<jiff::Timestamp>().map(drop);
            time.map_err(|_| {
                invalid("start", "must be earliest, latest, committed or a time such as 2026-12-21T08:00:00Z")
            })?;
        }

        // Topic names may contain placeholders, so they are checked with an arbitrary time filled in.
        let at = jiff::Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC);
        let to = cron::expand_placeholders(&self.to, &at);

        for from in self.from.all() {
            check_source(&cron::expand_placeholders(&from, &at))
                .map_err(|problem| invalid("from", &problem))?;
        }

        check_target(&to).map_err(|problem| invalid("to", &problem))?;
        if let Some(dead_letter_topic) = &self.dead_letters {
            topic::check_dead_letters(dead_letter_topic, &to)
                .map_err(|problem| invalid("deadLetters", &problem))?;
        }

        if self.from.all().iter().any(|from| reads_own_output(from, &self.to, self.dead_letters.as_deref())) {
            return Err(invalid("from", READS_OWN_OUTPUT));
        }
        if self.capture == Some(false) {
            return Err(invalid(
                "capture",
                "cannot be false for a topic: the model logs messages like all its requests",
            ));
        }

        // `schedule` and `write: append` are accepted, so that a scheduled job becomes a stream if only its
        // addresses change.
        let batch_fields = [
            ("where", self.filter.is_some()),
            ("query", self.query.is_some()),
            ("onlyNew", self.only_new),
            ("allowEmpty", self.allow_empty.is_some()),
            ("placeholders", self.placeholders.is_some()),
            ("write", self.write.is_some_and(|write| write != Write::Append)),
            ("format", self.format.is_some()),
            ("partitionBy", self.partition_by.is_some()),
            ("replayForGates", self.replay_for_gates.is_some()),
            ("outputs", self.outputs.is_some()),
            ("versionColumn", self.version_column.is_some()),
            ("timeColumn", self.time_column.is_some()),
            ("timeOffset", self.time_offset.is_some()),
            ("eventTime", self.event_time.is_some()),
        ];

        match batch_fields.into_iter().find(|(_, is_specified)| *is_specified) {
            Some((field, _)) => Err(invalid(field, "does not apply to topics")),
            None => Ok(()),
        }
    }

    /// Checks the input and output of a batch job. `from` has its sources.
    fn check_batch(&self, from: &[String]) -> Result<(), FieldError> {
        self.check_logging()?;
        self.check_columns()?;
        let reads_database = from.iter().any(|address| address.starts_with(locations::DATABASE));
        if reads_database && from.len() > 1 {
            return Err(invalid("from", "must be one table, and the only source".to_owned()));
        }
        if self.query.is_some() && !reads_database {
            return Err(invalid(
                "query",
                "is for databases, as in from: db://NAME; files have `where`".to_owned(),
            ));
        }

        // The addresses must also be valid once their placeholders are filled. Any time will do to check that.
        let filled = |address: &String| self.fill(address, &run::Run::default());
        for (field, address) in from.iter().map(|address| ("from", address)).chain([("to", &self.to)]) {
            let is_target = field == "to";
            locations::check_filled(&filled(address), is_target)
                .map_err(|problem| invalid(field, problem.to_owned()))?;
        }

        let may_be_delta_table =
            self.format.is_none_or(|it| it == Format::Delta) && !self.to.starts_with(locations::DATABASE);
        if self.partition_by.as_ref().is_some_and(|columns| columns.is_empty() || !may_be_delta_table) {
            let problem = "must name columns of a Delta table; for other outputs, end `to` with a partition such as dt={date}";
            return Err(invalid("partitionBy", problem.to_owned()));
        }

        self.csv.check().map_err(|(key, problem)| invalid(&format!("csv.{key}"), problem.to_owned()))?;
        if self.only_new && (reads_database || self.to.starts_with(locations::DATABASE)) {
            return Err(invalid("onlyNew", "is for files, into folders and Delta tables".to_owned()));
        }
        if self.only_new && self.write == Some(Write::Replace) {
            let problem =
                "with write: replace would lose the predictions for all files that were read before";
            return Err(invalid("onlyNew", problem.to_owned()));
        }
        if !self.to.ends_with('/') && !self.to.starts_with(locations::DATABASE) {
            let problem = format!(
                "is '{}' and must be a folder, which ends with /: several nodes write to it",
                self.to
            );
            return Err(invalid("to", problem));
        }

        let stream_fields = [
            ("start", self.start.is_some()),
            ("deadLetters", self.dead_letters.is_some()),
            ("delivery", self.delivery != Delivery::default()),
            ("onOutage", self.on_outage.is_some()),
            ("value", self.value.is_some()),
            ("values", self.values != Values::default()),
        ];
        if let Some((field, _)) = stream_fields.iter().find(|(_, is_specified)| *is_specified) {
            return Err(invalid(field, "is for topics, as in from: kafka://HOST:PORT/TOPIC".to_owned()));
        }
        Ok(())
    }

    fn check_schedule(&self) -> Result<(), FieldError> {
        if let Some(zone) = &self.time_zone {
            schedule::check_zone("spec.timeZone", zone)?;
        }

        if let Some(offset) = &self.time_offset {
            cron::parse_offset(offset).ok_or_else(|| {
                let rule = "must be hours, days or months up to ten years, such as -2h, -1d or -1mo";
                invalid("timeOffset", format!("is '{offset}' and {rule}"))
            })?;
        }

        if let Some(schedule) = self.cron() {
            schedule.check(jiff::Timestamp::now()).map_err(|problem| invalid("schedule", problem))?;
            if self.write.is_none() {
                let problem = "is required for a job with a schedule: append, replace or fail";
                return Err(invalid("write", problem.to_owned()));
            }
        }
        Ok(())
    }

    /// Checks the names that a batch job gives to the columns it writes.
    fn check_columns(&self) -> Result<(), FieldError> {
        if self.outputs.as_ref().is_some_and(BTreeMap::is_empty) {
            return Err(FieldError::new("spec.outputs", "must name an output, as in `risk: score`"));
        }

        let outputs = self.outputs.iter().flat_map(BTreeMap::keys).map(|name| ("outputs", Some(name)));
        let others =
            [("versionColumn", self.version_column.as_ref()), ("timeColumn", self.time_column.as_ref())];
        let mut taken = BTreeSet::from_iter(self.keep.iter().flatten().map(|name| name.to_lowercase()));
        for (field, name) in outputs.chain(others) {
            if let Some(name) = name.filter(|name| name.is_empty() || !taken.insert(name.to_lowercase())) {
                let problem = format!("names the column '{name}', but each column needs a name of its own");
                return Err(FieldError::new(format!("spec.{field}"), problem));
            }
        }
        Ok(())
    }

    /// Checks the fields that refer to the logged rows of a batch job.
    fn check_logging(&self) -> Result<(), FieldError> {
        let invalid = |field: &str, problem: &str| Err(FieldError::new(format!("spec.{field}"), problem));
        let is_replayed = self.replay_for_gates == Some(true);
        if is_replayed && !self.is_captured() {
            return invalid("replayForGates", "needs `capture: true`, because gates replay the logged rows");
        }
        if self.event_time.is_some() && !self.is_captured() {
            return invalid("eventTime", "needs `capture: true`, because it is the time of the logged rows");
        }
        if is_replayed && self.version.is_some() {
            return invalid(
                "replayForGates",
                "cannot be set with `version`, because no rollout changes that",
            );
        }
        Ok(())
    }
}

fn invalid(field: &str, problem: String) -> FieldError {
    FieldError::new(format!("spec.{field}"), problem)
}

impl Kind for Job {
    const NAME: &'static str = "Job";
    const PLURAL: &'static str = "jobs";
    const HAS_FINALIZER: bool = true;

    fn check(&self) -> Result<(), FieldError> {
        let model: Result<ModelName, _> = self.model.parse();
        model.map_err(|error| invalid("model", error.to_string()))?;

        if let Some(version) = &self.version {
            let version: Result<VersionRef, _> = version.parse();
            version.map_err(|error| invalid("version", error.to_string()))?;
        }

        let from = self.from.all();
        if from.is_empty() {
            return Err(invalid("from", "names no file".to_owned()));
        }

        for (field, address) in from.iter().map(|address| ("from", address)).chain([("to", &self.to)]) {
            locations::check(address).map_err(|problem| invalid(field, problem))?;
            cron::check_placeholders(address).map_err(|problem| invalid(field, problem))?;
        }

        // Other words in braces are ordinary SQL, as in `tags @> '{vip}'`.
        if self.placeholders == Some(true) {
            for (field, sql) in self.sql_with_placeholders() {
                cron::check_placeholders(sql).map_err(|problem| invalid(field, problem))?;
            }
        }

        self.call_options().check().map_err(|(field, problem)| invalid(field, problem))?;
        let to_topic = self.to.starts_with(locations::TOPIC);
        if self.is_stream() || to_topic {
            return self.check_stream(to_topic);
        }

        self.check_batch(&from)?;
        self.check_schedule()
    }

    fn needs(&self) -> FeatureLevel {
        if self.allow_empty.is_some() { SAFE_RUNS_SINCE } else { FEATURE_LEVEL_MIN }
    }

    fn subject(_: &str, spec: Option<Self>, _: &State) -> Subject {
        Subject::Models(Vec::from_iter(spec.map(|job| job.model)))
    }

    fn summary(&self) -> String {
        let schedule = match &self.schedule {
            Some(schedule) if !self.is_stream() => {
                format!(", at {schedule} {}", self.time_zone.as_deref().unwrap_or("UTC"))
            }
            _ => String::new(),
        };
        format!("{} from {} to {}{schedule}", self.model, self.from.all().join(", "), self.to)
    }
}

/// [`test_states`] is shared with the tests of `starling-serving`.
#[cfg(test)]
use starling_serving::routing;
#[cfg(test)]
#[path = "../../serving/src/routing/test_states.rs"]
#[allow(dead_code)]
mod test_states;
