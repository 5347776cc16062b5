//! Streams the logged predictions and joins them with the labels. It counts all rows, and keeps only those
//! with a label.
//! Versions, classes and segment values are dictionary-encoded, and their codes are called numbers here.

use std::collections::BTreeMap;

use datafusion::arrow::array::{Array, ArrayRef, Int64Array};
use parking_lot::Mutex;
use starling_rows::RowsError;
use starling_statistics::quality::{Coverage, QualityQuery, RatioTerm, RecentRows};

use super::Periods;
use super::bins::Bins;
use super::codes::{Codes, Dictionary, NONE, VALUES_MAX};
use super::custom::{Cell, CustomMetrics, FieldValues};
use super::keys::{FastMap, for_each_key, with_row};
use super::label_entries::LabelMatch;
use super::label_join::{LabelJoin, MatchCounts, only_if};
use super::labels::LabelIndex;
use super::outputs::{ChosenOutputs, OutputBatch, Predictions};
use super::unit::Unit;
use crate::quality::score_range::{largest, reaches};
use crate::tables::scan::{LogBatch, LogField, RowGroup, for_each_batch};

/// Maximum number of counters, which bounds the size of the report too.
const COUNTERS_MAX: usize = 50_000;
/// Maximum number of counters if segments are counted in each period. Only the largest segments are reported
/// that way.
const COUNTERS_BY_PERIOD_MAX: usize = 2_000_000;
/// Memory for a labelled row while its metrics are computed, without its scores.
const WORKING_BYTES: usize = 20;
/// The working memory for a row of a comparison.
const COMPARING_BYTES: usize = 80;
/// Replaces the segment field in a `GroupKey` whose value is a predicted class.
pub(super) const BY_CLASS: u16 = NONE - 1;
/// If a version has no class output, a row's class number is this offset plus the column of its highest score.
pub(super) const FIRST_COLUMN: u16 = 2 * VALUES_MAX as u16;

/// Identifies a group of rows by the numbers of its version, period, segment field and value. [`NONE`] as the period
/// means all periods, and as the field all segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct GroupKey(u64);

impl GroupKey {
    pub(super) fn new(version: u16, period: u16, field: u16, value: u16) -> Self {
        Self([version, period, field, value].into_iter().fold(0, |all, part| all << 16 | u64::from(part)))
    }

    pub(super) fn parts(self) -> [u16; 4] {
        [48, 32, 16, 0].map(|shift| (self.0 >> shift) as u16)
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct JoinCounts {
    pub rows: u64,
    pub labelled: u64,
}

impl JoinCounts {
    pub(super) fn add(&mut self, other: Self) {
        self.rows += other.rows;
        self.labelled += other.labelled;
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct LabelledRow {
    /// Fingerprint of the entity, such as a user, that the row belongs to. Rows of the same unit are not independent.
    pub unit: u64,
    /// Index into the values of the labels.
    pub label: u32,
    /// Index into the predictions, periods, segments and origins of the version.
    pub index: u32,
}

/// The position of a row in the inference log.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogPosition {
    /// Fingerprint of the prediction id and the row in its request.
    pub id: u64,
    pub time: i64,
    pub group: u32,
    pub position: u32,
}

#[derive(Debug, Default)]
pub(super) struct VersionRows {
    pub rows: Vec<LabelledRow>,
    pub predictions: Predictions,
    /// The number of each row's period; empty if the query has none.
    pub periods: Vec<u16>,
    /// For each row, the number of its value in each segment field.
    pub segments: Vec<u16>,
    /// For each row, the fields that custom metrics read.
    pub cells: Vec<Cell>,
    /// Kept only for a comparison.
    pub origins: Vec<LogPosition>,
}

impl VersionRows {
    fn bytes(&self) -> usize {
        // Each segment field also needs the index of the row in two groups.
        self.rows.len() * (size_of::<LabelledRow>() + WORKING_BYTES)
            + self.predictions.bytes() * 3 / 2
            + self.periods.len() * (size_of::<u16>() + size_of::<u32>())
            + self.segments.len() * (size_of::<u16>() + 2 * size_of::<u32>())
            + self.origins.len() * (size_of::<LogPosition>() + COMPARING_BYTES)
    }
}

#[derive(Debug, Default)]
pub(super) struct JoinedRows {
    pub versions: Dictionary,
    pub classes: Dictionary,
    pub segments: Vec<Dictionary>,
    /// Indexed by the number of the version.
    pub labelled: Vec<VersionRows>,
    /// Each row is counted once [`BY_CLASS`], and once for each segment field.
    pub counts: FastMap<GroupKey, JoinCounts>,
    pub matches: MatchCounts,
    /// The scores with and without a label, by the number of the version.
    pub scores: FastMap<u16, Coverage>,
    /// Counts of the newest predictions, with or without a label, by the name of the version.
    pub recent: BTreeMap<String, RecentRows>,
}

impl JoinedRows {
    pub(super) fn total(&self) -> JoinCounts {
        let mut total = JoinCounts::default();
        self.counts
            .iter()
            .filter(|(key, _)| matches!(key.parts(), [_, _, BY_CLASS, _]))
            .for_each(|(_, count)| total.add(*count));
        total
    }

    fn add_counts(&mut self, batch: BatchCounts) {
        batch.counts.into_iter().for_each(|(key, count)| self.counts.entry(key).or_default().add(count));
        for (version, sums) in batch.scores {
            let all = self.scores.entry(version).or_default();
            all.labelled.merge(sums.labelled);
            all.unlabelled.merge(sums.unlabelled);
        }
    }
}

/// The measured rows of one batch: their indexes in it, their labels, and the numbers of their values.
struct MeasuredRows {
    rows: Vec<u32>,
    label_matches: Vec<Option<LabelMatch>>,
    versions: Vec<u16>,
    classes: Vec<u16>,
    /// One list for each segment field.
    segments: Vec<Vec<u16>>,
}

/// The amounts that [`MeasuredRows`] add to the fields of [`JoinedRows`] with the same names.
#[derive(Default)]
struct BatchCounts {
    counts: FastMap<GroupKey, JoinCounts>,
    scores: FastMap<u16, Coverage>,
}

pub(super) struct Join<'a> {
    pub query: &'a QualityQuery,
    pub periods: Periods<'a>,
    pub label_join: &'a LabelJoin<'a>,
    /// Rows without a unit have their key as their unit.
    pub unit: &'a Unit,
    pub segments: Vec<LogField>,
    /// For each segment field; `None` if each of its values is a segment.
    pub bins: Vec<Option<Bins>>,
    pub outputs: &'a ChosenOutputs,
    pub custom: &'a CustomMetrics,
    pub labels: &'a LabelIndex,
    /// Whether two versions are compared. Then the rows of all versions count, and keep their `LogPosition` for replay.
    pub is_comparison: bool,
}

impl Join<'_> {
    pub(super) fn run(&self, groups: &[RowGroup]) -> Result<JoinedRows, RowsError> {
        let fixed = [
            LogField::column("version").with_dictionary(),
            only_if(self.is_comparison, LogField::column("decision")),
            self.unit.field(),
        ];
        let segments = self.segments.iter().cloned().map(LogField::with_dictionary);
        let fields: Vec<LogField> = self
            .label_join
            .fields(self.is_comparison)
            .into_iter()
            .chain(fixed)
            .chain(segments)
            .chain(self.custom.fields.iter().cloned())
            .chain(self.outputs.fields())
            .collect();

        let segments = self.segments.iter().map(|_| Dictionary::default()).collect();
        let joined = Mutex::new(JoinedRows { segments, ..JoinedRows::default() });
        for_each_batch(groups, &fields, |group, batch| self.add(group, &batch, &joined))?;
        Ok(joined.into_inner())
    }

    /// Joins one batch of the row group `group`. Batches run in parallel, so `joined` is locked only to number the
    /// values and to merge the results. `row` is an index into the batch, and `at` into its measured rows.
    fn add(&self, group: usize, batch: &LogBatch, joined: &Mutex<JoinedRows>) -> Result<(), RowsError> {
        let Some(mut predictions) = self.label_join.read(batch)? else { return Ok(()) };
        let [version, decision, unit, others @ ..] = predictions.others else { return Ok(()) };
        let Some(version) = version.first() else { return Ok(()) };
        let versions = Codes::new(version)?;
        self.leave_out_other_versions(&mut predictions.is_wanted, &versions);

        let times: &[i64] = predictions.times.values();
        let (segments, others) = others.split_at(self.segments.len());
        let (custom, outputs) = others.split_at(self.custom.fields.len());
        let outputs = self.outputs.batch(outputs)?;
        self.count_recent(times, &predictions.is_wanted, &versions, &outputs, joined);
        let (rows, pending) = self.label_join.measured_rows(&predictions);
        if rows.is_empty() && pending == 0 {
            return Ok(());
        }
        let segments = self.segment_codes(segments)?;
        let row_indexes = predictions.row_indexes.as_ref();
        let (keys, label_matches) = self.label_join.look_up(predictions.key, row_indexes, times, &rows)?;
        let custom = custom.iter().map(|types| FieldValues::new(types)).collect::<Result<Vec<_>, _>>()?;
        let units = self.unit.for_rows(unit, times.len())?;

        let mut shared = joined.lock();
        let versions = shared.versions.numbers(&[versions], &rows);
        let classes = shared.classes.numbers(&outputs.classes, &rows);
        let numbers = |(values, codes): (&mut Dictionary, &Vec<Codes>)| values.numbers(codes, &rows);
        let segments: Vec<Vec<u16>> = shared.segments.iter_mut().zip(&segments).map(numbers).collect();
        check_limits(
            &shared,
            if self.query.has_segments_by_period { COUNTERS_BY_PERIOD_MAX } else { COUNTERS_MAX },
        )?;
        drop(shared);

        // Counts the rows without holding the lock.
        let measured = MeasuredRows { rows, label_matches, versions, classes, segments };
        let counted = self.count(&measured, times, &outputs);
        let MeasuredRows { rows, label_matches, versions, classes, segments } = measured;
        let labelled = |at: usize| Some((at, rows[at] as usize, self.label_join.label(label_matches[at])?));
        let labelled_rows = Vec::from_iter((0..rows.len()).filter_map(labelled));
        let ids = decision.first().map(|decision| prediction_ids(decision, row_indexes)).transpose()?;

        let mut shared = joined.lock();
        shared.add_counts(counted);
        shared.matches.add(&label_matches, pending);
        // Stores the labelled rows, and charges their memory to the budget.
        let known = shared.versions.texts().count();
        shared.labelled.resize_with(known, VersionRows::default);
        let bytes = |shared: &JoinedRows| shared.labelled.iter().map(VersionRows::bytes).sum::<usize>();
        let before = bytes(&shared);
        // A version keeps the terms of each custom metric, and a group copies them.
        let mut custom_bytes = labelled_rows.len() * self.custom.names.len() * 2 * size_of::<RatioTerm>();
        for (at, row, label) in labelled_rows {
            let Some(version) = shared.labelled.get_mut(usize::from(versions[at])) else { continue };
            let (name, scores) = outputs.score(row);
            let index = version.predictions.push(name, scores, classes[at]);
            version.rows.push(LabelledRow {
                unit: units[row].or(keys[row]).unwrap_or_default(),
                label,
                index,
            });
            version.periods.extend(Some(self.periods.number(times[row])).filter(|period| *period != NONE));
            version.segments.extend(segments.iter().map(|values| values[at]));
            for cell in custom.iter().map(|values| values.cell(row)) {
                custom_bytes += size_of::<Cell>()
                    + if let Cell::Text(text) = &cell { size_of::<Cell>() + text.len() } else { 0 };
                version.cells.push(cell);
            }
            let group = group as u32;
            let position = (batch.position + row) as u32;
            version.origins.extend(ids.as_ref().map(|ids| LogPosition {
                id: ids[row],
                time: times[row],
                group,
                position,
            }));
        }
        self.label_join.budget.take(bytes(&shared) - before + custom_bytes)
    }

    fn count(&self, measured: &MeasuredRows, times: &[i64], outputs: &OutputBatch<'_>) -> BatchCounts {
        let MeasuredRows { rows, label_matches, versions, classes, segments } = measured;
        let threshold = self.query.threshold.unwrap_or(0.5);
        let mut counted = BatchCounts::default();
        let BatchCounts { counts, scores } = &mut counted;
        for (at, (&row, &label_match)) in rows.iter().zip(label_matches).enumerate() {
            let row = row as usize;
            let class = match classes[at] {
                NONE => match outputs.score(row).1 {
                    [score] => FIRST_COLUMN + u16::from(reaches(*score, threshold)),
                    scores => FIRST_COLUMN + largest(scores).min(VALUES_MAX) as u16,
                },
                class => class,
            };

            let row_counts = JoinCounts {
                rows: 1,
                labelled: u64::from(matches!(label_match, Some(LabelMatch::Label { .. }))),
            };
            if self.label_join.missing.is_none() {
                let sums = scores.entry(versions[at]).or_default();
                let sums = if row_counts.labelled > 0 { &mut sums.labelled } else { &mut sums.unlabelled };
                sums.add(match outputs.score(row).1 {
                    [score] | [_, score] => *score,
                    all => all.iter().copied().fold(f64::NAN, f64::max),
                });
            }

            let period = self.periods.number(times[row]);
            counts.entry(GroupKey::new(versions[at], period, BY_CLASS, class)).or_default().add(row_counts);

            let period = if self.query.has_segments_by_period { period } else { NONE };
            for (field, values) in segments.iter().enumerate() {
                counts
                    .entry(GroupKey::new(versions[at], period, field as u16, values[at]))
                    .or_default()
                    .add(row_counts);
            }
        }

        counted
    }

    /// `segments` has the arrays of each segment field, one for each of its types.
    pub(super) fn segment_codes(&self, segments: &[Vec<ArrayRef>]) -> Result<Vec<Vec<Codes>>, RowsError> {
        let codes = |(types, bins): (&Vec<ArrayRef>, &Option<Bins>)| match bins {
            Some(bins) => types.iter().map(|values| bins.codes(values)).collect(),
            None => Codes::from_all(types),
        };
        segments.iter().zip(&self.bins).map(codes).collect()
    }

    fn leave_out_other_versions(&self, is_wanted: &mut [bool], versions: &Codes) {
        if !self.query.versions.is_empty() && !self.is_comparison {
            let matches_versions = versions.is_any_of(&self.query.versions);
            is_wanted
                .iter_mut()
                .zip(matches_versions)
                .for_each(|(is_wanted, is_of_version)| *is_wanted &= is_of_version);
        }
    }

    fn count_recent(
        &self,
        times: &[i64],
        is_wanted: &[bool],
        versions: &Codes,
        outputs: &OutputBatch<'_>,
        joined: &Mutex<JoinedRows>,
    ) {
        let recent = self.query.recent();
        let mut by_code = vec![RecentRows::default(); versions.texts.len()];
        for row in (0..times.len()).filter(|row| is_wanted[*row] && recent.contains(&times[*row])) {
            let Some(code) = versions.code(row) else { continue };
            by_code[code].rows += 1;
            by_code[code].non_finite_rows +=
                u64::from(outputs.score(row).1.iter().any(|score| !score.is_finite()));
        }
        let mut shared = joined.lock();
        for (code, counted) in by_code.into_iter().enumerate().filter(|(_, counted)| counted.rows > 0) {
            let all = shared.recent.entry(versions.texts.value(code).to_owned()).or_default();
            all.rows += counted.rows;
            all.non_finite_rows += counted.non_finite_rows;
        }
    }
}

fn check_limits(joined: &JoinedRows, counters_max: usize) -> Result<(), RowsError> {
    let reason = if joined.versions.is_full {
        format!("more than {VALUES_MAX} versions made predictions in this time; choose a shorter time")
    } else if joined.classes.is_full {
        format!(
            "the model predicts more than {VALUES_MAX} different classes; set `prediction` to the output with the class, or `task: regression`"
        )
    } else if joined.counts.len() > counters_max {
        format!(
            "the report would have more than {counters_max} groups; choose longer periods or fewer segments"
        )
    } else {
        return Ok(());
    };
    Err(RowsError::Refused(reason))
}

/// The fingerprint of each row's prediction id and its index in the request.
pub(super) fn prediction_ids(
    decisions: &ArrayRef,
    row_indexes: Option<&Int64Array>,
) -> Result<Vec<u64>, RowsError> {
    let mut ids = vec![0; decisions.len()];
    for_each_key(decisions, false, |row, key, _| {
        ids[row] = with_row(key.fingerprint(), row_indexes.map_or(0, |row_indexes| row_indexes.value(row)));
    })?;
    Ok(ids)
}
