//! Decides which logged predictions count, and which label each of them has. The quality report and the SQL table
//! `ground_truth` both read the log through it, so they agree. It needs no outputs of the model.

use std::ops::Range;
use std::sync::atomic::AtomicUsize;

use datafusion::arrow::array::{Array, ArrayRef, Int64Array};
use starling_rows::{RowsError, memory};
use starling_statistics::quality::{LabelTable, QualityQuery};
use starling_tensors::names::are_same_name;

use super::codes::Codes;
use super::keys::{combined, with_row};
use super::label_entries::LabelMatch;
use super::labels::{JoinRules, LabelIndex};
use super::{Budget, HashFunction, integers, micros};
use crate::tables::query::LoggedTables;
use crate::tables::reruns::SupersededRuns;
use crate::tables::scan::{LogBatch, LogField, LogFiles, RowGroup};

pub(super) struct LabelJoin<'a> {
    query: &'a QualityQuery,
    hash: &'a HashFunction,
    /// The fields of the join key in the inference log.
    pub key: Vec<LogField>,
    pub labels: LabelIndex,
    /// The default label for predictions without one, as an index into the values of `labels`.
    pub missing: Option<u32>,
    /// Predictions up to this time are old enough for their labels to have arrived.
    pub complete_until: i64,
    pub groups: Vec<RowGroup>,
    pub superseded: SupersededRuns,
    pub budget: Budget,
}

/// A batch of the log, whose first fields are [`LabelJoin::fields`].
pub(super) struct PredictionBatch<'a> {
    pub times: Int64Array,
    /// The index of each row in its request, if it was read.
    pub row_indexes: Option<Int64Array>,
    /// For each row, whether it is a successful prediction that the caller received and no later run has superseded.
    pub is_wanted: Vec<bool>,
    pub key: &'a [Vec<ArrayRef>],
    /// The fields that follow those of the join.
    pub others: &'a [Vec<ArrayRef>],
}

/// Numbers of predictions, by the result of looking for their labels.
#[derive(Debug, Default)]
pub(super) struct MatchCounts {
    /// All predictions that are old enough.
    pub rows: u64,
    /// The prediction has a label of its own.
    pub labelled: u64,
    /// The prediction is followed by several different labels.
    pub ambiguous: u64,
    /// The prediction is younger than the label window (`after`).
    pub pending: u64,
    pub without_key: u64,
    /// The join key has labels, but none within the label window.
    pub other_time: u64,
    /// The join key has different labels for the same time.
    pub conflict: u64,
}

impl MatchCounts {
    pub(super) fn add(&mut self, label_matches: &[Option<LabelMatch>], pending: u64) {
        self.rows += label_matches.len() as u64;
        self.pending += pending;
        for label_match in label_matches {
            match label_match {
                None => self.without_key += 1,
                Some(LabelMatch::Nothing) => {}
                Some(LabelMatch::OtherTime) => self.other_time += 1,
                Some(LabelMatch::Conflict) => self.conflict += 1,
                Some(LabelMatch::Label { is_ambiguous, .. }) => {
                    self.labelled += 1;
                    self.ambiguous += u64::from(*is_ambiguous);
                }
            }
        }
    }
}

impl<'a> LabelJoin<'a> {
    /// Reads the labels into memory. `scanned` has the times of the rows that the caller reads, and includes the time
    /// range of the query.
    pub(super) async fn open(
        query: &'a QualityQuery,
        recording: &LoggedTables,
        log: &LogFiles,
        hash: &'a HashFunction,
        scanned: Range<i64>,
    ) -> Result<Self, RowsError> {
        let key: Vec<LogField> = match &query.labels {
            Some(table) => {
                table.logged_as.iter().map(|name| log.find("labels.by", name)).collect::<Result<_, _>>()?
            }
            None => vec![LogField::column("decision")],
        };

        let rules = join_rules(query, log, &key);
        let budget = Budget { used: AtomicUsize::new(0), limit: memory::for_queries() };
        let mut labels = match &query.labels {
            Some(table) => Box::pin(LabelIndex::from_table(table, rules, &budget)).await?,
            None => Box::pin(LabelIndex::from_feedback(recording, rules, &budget)).await?,
        };
        let missing = query.missing.as_ref().and_then(|missing| labels.intern(missing));

        let complete_until = query.now_us.saturating_sub(query.after.map_or(0, micros));
        let groups = log.row_groups(scanned).await?;
        let superseded = Box::pin(SupersededRuns::in_log(log, query.from_us)).await?;
        Ok(Self { query, hash, key, labels, missing, complete_until, groups, superseded, budget })
    }

    /// The fields that [`Self::read`] expects first. `needs_row` reads the column `row` even if no label names one.
    pub(super) fn fields(&self, needs_row: bool) -> Vec<LogField> {
        let [job, run] = SupersededRuns::fields().map(|field| only_if(!self.superseded.is_empty(), field));
        let fixed = [
            LogField::column("time"),
            LogField::column("outcome").with_dictionary(),
            only_if(needs_row || self.labels.rules.is_per_request, LogField::column("row")),
            LogField::column("rank"),
            LogField::column("item_key"),
            job,
            run,
        ];
        fixed.into_iter().chain(self.key.iter().cloned()).collect()
    }

    /// `None` if the batch has no predictions.
    pub(super) fn read<'b>(&self, batch: &'b LogBatch) -> Result<Option<PredictionBatch<'b>>, RowsError> {
        let [time, outcome, row, rank, item_key, job, run, others @ ..] = &batch.fields[..] else {
            return Ok(None);
        };
        let (Some(time), Some(outcome)) = (time.first(), outcome.first()) else { return Ok(None) };
        let mut is_wanted = Codes::new(outcome)?.is_any_of(&["OK"]);

        // A row with a rank but no item key was not returned to the caller, so it must not get even the default label.
        // A ranker that is measured by its lists has no other rows than the returned ones.
        let counts_unranked = self.query.ranking.is_none();
        match rank.first().zip(item_key.first()) {
            Some((ranks, keys)) => {
                for (row, is_wanted) in is_wanted.iter_mut().enumerate() {
                    *is_wanted &= if ranks.is_null(row) { counts_unranked } else { keys.is_valid(row) };
                }
            }
            None if counts_unranked => {}
            None => is_wanted.fill(false),
        }
        self.superseded.leave_out(&mut is_wanted, job, run);

        let (key, others) = others.split_at(self.key.len());
        let row_indexes = row.first().map(integers).transpose()?;
        Ok(Some(PredictionBatch { times: integers(time)?, row_indexes, is_wanted, key, others }))
    }

    /// Returns the wanted predictions in the time range that are old enough, and the number of younger ones.
    pub(super) fn measured_rows(&self, batch: &PredictionBatch<'_>) -> (Vec<u32>, u64) {
        let mut rows = Vec::with_capacity(batch.times.len());
        let mut pending = 0;
        for (row, time) in batch.times.values().iter().enumerate() {
            if batch.is_wanted[row] && (self.query.from_us..self.query.until_us).contains(time) {
                if *time <= self.complete_until { rows.push(row as u32) } else { pending += 1 }
            }
        }
        (rows, pending)
    }

    /// Returns the key of every row of the batch, and the label of each of `rows`; `None` if a row has no key.
    #[allow(clippy::type_complexity)]
    pub(super) fn look_up(
        &self,
        key: &[Vec<ArrayRef>],
        row_indexes: Option<&Int64Array>,
        times: &[i64],
        rows: &[u32],
    ) -> Result<(Vec<Option<u64>>, Vec<Option<LabelMatch>>), RowsError> {
        let labels = &self.labels;
        let mut keys = None;
        for (field, types) in labels.key_fields.iter().zip(key) {
            // Prediction ids and request ids are never hashed.
            let field_keys = if labels.rules.is_per_request {
                field.plain(types, times.len())
            } else {
                field.logged(types, times.len(), self.hash)
            };
            keys = Some(combined(keys, field_keys?));
        }
        let mut keys = keys.unwrap_or_default();
        let row_indexes = if labels.has_rows { row_indexes } else { None };
        let mut key_of = |row: usize| {
            let key = keys.get_mut(row)?.as_mut()?;
            *key = row_indexes.map_or(*key, |row_indexes| with_row(*key, row_indexes.value(row)));
            Some(*key)
        };
        let predictions =
            Vec::from_iter(rows.iter().map(|row| (key_of(*row as usize), times[*row as usize])));
        Ok((keys, labels.entries.find_all(&predictions)))
    }

    /// The label that a row is measured with, as an index into the values of `labels`.
    pub(super) fn label(&self, label_match: Option<LabelMatch>) -> Option<u32> {
        match label_match? {
            LabelMatch::Label { value, .. } => Some(value),
            LabelMatch::Nothing | LabelMatch::OtherTime => self.missing,
            LabelMatch::Conflict => None,
        }
    }
}

/// An unneeded field gets the empty name, which matches no column. It keeps its position, but is not read.
pub(super) fn only_if(is_needed: bool, field: LogField) -> LogField {
    if is_needed { field } else { LogField::column("") }
}

fn join_rules(query: &QualityQuery, log: &LogFiles, key: &[LogField]) -> JoinRules {
    let is_number = |field: &LogField| log.types_of(field).iter().any(|data_type| data_type.is_numeric());
    let version_classes =
        query.version_classes.values().flatten().flat_map(|it| it.classes.iter().chain(&it.picked));
    let classes = query.classes.iter().chain(version_classes);
    let zone_of = |table: &LabelTable, field: &str| {
        let input = field.strip_prefix("inputs.").unwrap_or(field);
        let own = query.input_zones.iter().find(|(name, _)| are_same_name(name, input));
        starling_rows::times::zone(own.map(|(_, zone)| zone).or(table.time_zone.as_ref())?)
    };
    let zones = query.labels.iter().flat_map(|table| table.logged_as.iter().map(|it| zone_of(table, it)));
    JoinRules {
        zones: zones.collect(),
        are_logged_as_numbers: key.iter().map(is_number).collect(),
        is_per_request: ["decision", "request_id"].iter().any(|id| key == [LogField::column(id)]),
        classes: classes.chain(&query.positive).chain(&query.missing).cloned().collect(),
        times: query.from_us..query.until_us,
        after: query.after.filter(|after| !after.is_zero()).map_or(i64::MAX, micros),
    }
}
