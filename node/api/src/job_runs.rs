//! Reads the runs of a job, and their parts (input partitions), from a resource of the admin API. Does no I/O.

use jiff::Timestamp;
use serde_json::{Value, json};
use starling_jobs::run::{Partition, RUNS_KEPT, Run, RunStage};
use starling_jobs::{Job, periods};
use starling_proto::admin::Resource;
use starling_resources::document;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunView {
    /// A time such as `20261221T030000Z`.
    pub id: String,
    pub run: Run,
    /// Each part with its number, or with its node's id if the input is a stream. Empty once the run is over.
    pub parts: Vec<(String, Partition)>,
}

impl RunView {
    /// Returns all runs, the oldest first.
    pub fn all(job: &Resource) -> Vec<Self> {
        // A detail's `about` is `run ID` for a run, and `part ID/NUMBER` for one of its parts.
        let details_with_prefix = |prefix: &'static str| {
            job.details
                .iter()
                .filter_map(move |detail| Some((detail.about.strip_prefix(prefix)?, &detail.json)))
        };
        let to_view = |(id, json): (&str, &String)| {
            let run_partitions = details_with_prefix("part ").filter_map(|(about, json)| {
                let number = about.strip_prefix(id)?.strip_prefix('/')?;
                Some((number.to_owned(), serde_json::from_str(json).ok()?))
            });
            Some(Self {
                id: id.to_owned(),
                run: serde_json::from_str(json).ok()?,
                parts: run_partitions.collect(),
            })
        };
        details_with_prefix("run ").filter_map(to_view).collect()
    }

    /// Returns the runs to display: the last ones that have ended, and all that have not.
    pub fn recent(job: &Resource) -> Vec<Self> {
        let mut runs = Self::all(job);
        let ended_count = runs.iter().filter(|view| view.run.state.is_over()).count();
        let mut left_to_drop = ended_count.saturating_sub(RUNS_KEPT);
        runs.retain(|view| {
            if left_to_drop > 0 && view.run.state.is_over() {
                left_to_drop -= 1;
                return false;
            }
            true
        });
        runs
    }

    /// For each date that lacks its output: the date, the reason, and the command that scores it again.
    pub fn missing_dates(job: &Resource) -> Vec<[String; 3]> {
        let (Some(spec), runs) = (document::spec::<Job>(&job.document), Self::all(job)) else {
            return Vec::new();
        };
        let missing = periods::missing(&spec, runs.iter().map(|view| (view.id.as_str(), &view.run)));
        missing.iter().map(|it| [it.period.clone(), it.run.reason.clone(), it.command(&job.name)]).collect()
    }

    /// Returns the newest run that has this name as its generated id, or as the id that its caller chose.
    pub fn named(job: &Resource, name: &str) -> Option<Self> {
        Self::all(job).into_iter().rfind(|view| view.run.is_named(&view.id, name))
    }

    /// The run as the REST API returns it, and as commands print it with `-o json`.
    pub fn to_json(&self, job: &str) -> Value {
        let run = &self.run;
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let mut json = json!({
            "job": job,
            "id": self.id,
            "runId": text(&run.run_id),
            "for": run.at,
            "state": run.state.name(),
            "rows": self.rows(),
            "badRows": self.bad_rows(),
            "firstBadRows": self.run.first_bad_rows,
            "badRowsAt": self.run.place_of_bad_rows(),
            "expectedRows": run.expected_rows,
            "version": text(&run.version),
            "output": text(&run.to),
            "error": run.has_failed().then_some(&run.reason),
            "began": text(&run.started),
            "ended": text(&run.ended),
        });
        for (key, value) in [("replacedBy", &run.replaced_by), ("warning", &run.warning)] {
            if !value.is_empty() {
                json[key] = json!(value);
            }
        }
        json
    }

    /// Lines about the run's input columns, its warning and its bad rows. They have no values of rows.
    pub fn notes(&self) -> Vec<String> {
        let run = &self.run;
        let mut notes = Vec::new();
        // `fed` describes which columns feed the model's inputs.
        notes.extend((!run.fed.is_empty()).then(|| format!("run {} reads {}", self.id, run.fed)));
        notes.extend((!run.warning.is_empty()).then(|| format!("warning: {}", run.warning)));
        notes.extend(run.place_of_bad_rows().map(|address| format!("its bad rows are in {address}")));
        notes.extend(run.first_bad_rows.iter().map(|row| format!("  {row}")));
        notes
    }

    /// Sums a count over the parts. A run that is over has no parts, so its `final_total` is used.
    fn sum(&self, count_of: impl Fn(&Partition) -> u64, final_total: u64) -> u64 {
        if self.run.state.is_over() {
            final_total
        } else {
            self.parts.iter().map(|(_, part)| count_of(part)).sum()
        }
    }

    pub fn rows(&self) -> u64 {
        self.sum(|part| part.rows, self.run.rows)
    }

    /// Number of rows that could not be scored.
    pub fn bad_rows(&self) -> u64 {
        self.sum(|part| part.bad_rows, self.run.bad_rows)
    }

    /// Working time of all nodes together.
    pub fn node_seconds(&self) -> u64 {
        self.sum(|part| part.node_seconds, self.run.node_seconds)
    }

    /// Time since the run started, or its total duration once it has ended.
    pub fn seconds(&self, now: Timestamp) -> Option<f64> {
        let started: Timestamp = self.run.started.parse().ok()?;
        let ended = self.run.ended.parse().unwrap_or(now);
        Some(ended.duration_since(started).as_secs_f64().max(0.001))
    }

    /// Rows per second.
    pub fn rate(&self, now: Timestamp) -> f64 {
        self.seconds(now).map_or(0.0, |seconds| self.rows() as f64 / seconds)
    }

    /// Estimates the remaining time, in seconds.
    pub fn remaining_seconds(&self, now: Timestamp) -> Option<u64> {
        let remaining_rows = self.run.expected_rows?.saturating_sub(self.rows() + self.bad_rows());
        let rate = self.rate(now);
        (self.run.state == RunStage::Scoring && rate > 0.0).then(|| (remaining_rows as f64 / rate) as u64)
    }
}
