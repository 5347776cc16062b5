//! Measures the quality of logged predictions against labels that arrived later.
//!
//! ```text
//! labels ──► hash table ─┐
//!                        ├─► join ──► labelled rows ──► reading ──► groups, or a comparison
//! inference log ─────────┘            and counters
//! ```
//!
//! The step `reading` decides how each version's outputs are interpreted as classes, scores or numbers.
//! Memory grows with the labels and the labelled rows, and not with the predictions.

mod bins;
mod classes;
mod codes;
mod comparison;
mod custom;
mod failures;
pub mod ground_truth;
mod groups;
mod join;
mod join_notes;
mod key_fields;
mod keys;
mod label_entries;
mod label_join;
mod label_times;
mod labels;
mod lists;
mod near_misses;
mod outputs;
mod overlap;
mod own_classes;
mod reading;
mod replay;
pub(super) mod table;
mod unit;

use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use datafusion::arrow::array::{ArrayRef, AsArray, Int64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Int64Type};
use starling_rows::RowsError;
use starling_statistics::quality::{Period, QualityQuery, QualityReport, Task, UnusableCause};
use tokio::task::block_in_place;

use self::bins::Bins;
use self::codes::NONE;
pub use self::comparison::{ModelLoader, Pair};
use self::custom::CustomMetrics;
pub use self::custom::{Formula, FormulaError};
use self::join::{Join, JoinedRows};
use self::label_join::LabelJoin;
use self::outputs::ChosenOutputs;
use self::reading::query_reader::QueryReader;
use crate::tables::query::LoggedTables;
use crate::tables::scan::{LogField, LogFiles, RowGroup};

const SEGMENTS_MAX: usize = 8;
const NO_LABELS: &str = "no prediction has a label";

/// The function with which the inference log hashes values.
pub type HashFunction = Box<dyn Fn(&[u8]) -> Vec<String> + Send + Sync>;

/// Recognises outputs by their names.
#[derive(Debug, Clone, Copy)]
pub struct OutputNames {
    pub is_label: fn(&str) -> bool,
    pub is_probability: fn(&str) -> bool,
    /// Ranks an output by its name and by whether it has columns. The lowest rank is the most likely score.
    pub score_rank: fn(&str, bool) -> u8,
}

/// One quality query on one model.
pub struct QualityMeasurement<'a> {
    pub query: &'a QualityQuery,
    pub recording: &'a LoggedTables,
    /// The files of the inference log.
    pub log: LogFiles,
    pub hash: HashFunction,
    /// Whether the inference log drops or hashes the field with this name.
    pub is_redacted: &'a (dyn Fn(&str) -> bool + Sync),
    pub names: OutputNames,
    /// Decodes a prediction id; `None` if no traffic split has chosen its version.
    pub assignment_of: fn(&str) -> Option<SplitAssignment>,
}

/// The result of a request's traffic split.
#[derive(Debug, Clone, Copy)]
pub struct SplitAssignment {
    /// All requests with the same routing key have the same bucket.
    pub bucket: u32,
    /// The ordinal of the version, if a rollout has assigned it.
    pub ordinal: Option<u64>,
}

impl QualityMeasurement<'_> {
    /// Reports each version on its own, or compares the two of `pair`. Needs a runtime with several threads.
    pub async fn report(&self, pair: Option<&Pair<impl ModelLoader>>) -> Result<QualityReport, RowsError> {
        let query = self.query;
        let log = &self.log;
        if log.is_empty() {
            return Err(RowsError::NothingRecorded);
        }
        if query.segments.len() > SEGMENTS_MAX {
            return Err(RowsError::Refused(format!("segments: there may be at most {SEGMENTS_MAX} fields")));
        }
        let periods = Periods(&query.periods);
        let segments: Vec<LogField> = if pair.is_none() {
            query.segments.iter().map(|name| log.find("segments", name)).collect::<Result<_, _>>()?
        } else {
            Vec::new()
        };
        let outputs = match query.ranking {
            Some(_) => ChosenOutputs::default(),
            None => ChosenOutputs::among(&log.fields_of("outputs"), query, self.names)?,
        };

        // The newest predictions are read too, to count those that are not finite.
        let scanned = query.from_us..query.until_us.max(query.now_us);
        let mut label_join =
            Box::pin(LabelJoin::open(query, self.recording, log, &self.hash, scanned)).await?;
        let LabelJoin { key, labels, groups, superseded, .. } = &label_join;
        let bins = self.bins(&segments, groups)?;
        let unit = unit::choose(self, key, groups, pair.is_some())?;
        let custom = CustomMetrics::new(self);
        let join = Join {
            label_join: &label_join,
            custom: &custom,
            bins,
            query,
            periods,
            unit: &unit,
            segments,
            outputs: &outputs,
            labels,
            is_comparison: pair.is_some(),
        };
        if let Some(ranking) = &query.ranking {
            return Box::pin(lists::report(self, ranking, &join, groups, pair)).await;
        }
        let joined = join.run(groups)?;

        let counts = labels.counts();
        let mut report = QualityReport {
            task: Some(self.likely_task(&outputs, &joined)),
            pending_rows: joined.matches.pending,
            recent: joined.recent.clone(),
            labels: Some(counts),
            custom_names: custom.names.clone(),
            unusable_rows: joined.matches.without_key + joined.matches.conflict,
            notes: join_notes::build(query, labels, &counts, &joined.matches, &joined.recent),
            ..QualityReport::default()
        };
        let uneven = join_notes::uneven_coverage(&joined);
        report.is_coverage_uneven = !uneven.is_empty();
        report.notes.extend(uneven.into_iter().chain(superseded.note()));
        let (near_misses, notes) = near_misses::find(labels, key, groups)?;
        report.notes.extend(notes);
        report.notes.extend(outputs.guesses(query, self.names));
        if let Some(pair) = pair {
            report.notes.extend(unit.note());
            let causes =
                [(UnusableCause::NearMiss, near_misses), (UnusableCause::Conflict, joined.matches.conflict)];
            Box::pin(comparison::add_to(&mut report, self, pair, &join, groups, joined, &causes)).await?;
        } else {
            // Frees the label entries, because the metrics need the memory.
            let labels = &mut label_join.labels;
            drop(std::mem::take(&mut labels.entries));
            let values = joined.labelled.iter().flat_map(|version| &version.rows).map(|row| row.label);
            let reader =
                QueryReader::new(query, outputs.column, self.names, &labels.values, &joined.classes, values);
            block_in_place(|| groups::add_to(&mut report, query, periods, &reader, &custom, joined))?;
        }
        let mut seen = HashSet::new();
        report.notes.retain(|note| seen.insert(note.clone()));
        Ok(report)
    }

    fn bins(&self, segments: &[LogField], groups: &[RowGroup]) -> Result<Vec<Option<Bins>>, RowsError> {
        let Self { query, log, .. } = self;
        let bins = |(field, name): (&LogField, &String)| {
            if query.categorical.contains(name) { Ok(None) } else { Bins::from_field(field, log, groups) }
        };
        segments.iter().zip(&query.segments).map(bins).collect()
    }

    /// Guesses the task from the outputs. While there are no labels, it decides which metrics are listed as unknown.
    fn likely_task(&self, outputs: &ChosenOutputs, joined: &JoinedRows) -> Task {
        let classes = joined.classes.texts().count();
        let is_classifier = classes > 0 || outputs.names().any(self.names.is_probability);
        if self.query.task.map_or(is_classifier, |task| task != Task::Regression) {
            if classes > 2 { Task::Multiclass } else { Task::Binary }
        } else {
            Task::Regression
        }
    }
}

fn add_unusable(report: &mut QualityReport, version: &str, rows: usize) {
    report.unusable_rows += rows as u64;
    report.notes.extend((rows > 0).then(|| {
        format!("{rows} labeled rows of version {version} are left out: the prediction is missing, NaN or infinite, or the label does not fit the model.")
    }));
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

fn integers(values: &ArrayRef) -> Result<Int64Array, RowsError> {
    Ok(cast(values, &DataType::Int64)?.as_primitive::<Int64Type>().clone())
}

/// Numbers the periods of a query.
#[derive(Debug, Clone, Copy)]
struct Periods<'a>(&'a [Period]);

impl Periods<'_> {
    /// The time must be in the range of the query. [`NONE`] if it has no periods.
    fn number(self, time: i64) -> u16 {
        if self.0.is_empty() { NONE } else { self.0.partition_point(|period| period.until_us <= time) as u16 }
    }

    fn period(self, number: u16) -> Option<Period> {
        self.0.get(usize::from(number)).copied()
    }
}

/// Counts the memory of a query against the limit for queries.
struct Budget {
    used: AtomicUsize,
    limit: usize,
}

impl Budget {
    fn take(&self, bytes: usize) -> Result<(), RowsError> {
        if self.used.fetch_add(bytes, Ordering::Relaxed) + bytes <= self.limit {
            return Ok(());
        }
        Err(RowsError::Refused(format!(
            "the labels and the labeled predictions need more than the {} MiB of memory that a query may use; choose a shorter time, or fewer labels with `labels.query`",
            self.limit >> 20
        )))
    }
}
