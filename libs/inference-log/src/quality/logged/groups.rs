//! Computes the metrics of each version: overall, in each period and in each segment.
//! A group is one line of the report. Its `GroupKey` has the dictionary numbers of a version, a period, a segment field
//! and a value. `NONE` as the period means all periods, and as the field all segments.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use starling_reason::Reason;
use starling_rows::{RowsError, cores};
use starling_statistics::quality::{
    ClassCoverage, Estimate, Group, LabelledSample, Metric, QualityQuery, QualityReport, Segment, Task, Units,
};

use super::codes::{Dictionary, NONE, VALUES_MAX};
use super::custom::{CustomMetrics, CustomTerms};
use super::join::{BY_CLASS, GroupKey, JoinCounts, JoinedRows, LabelledRow, VersionRows};
use super::keys::FastMap;
use super::reading::query_reader::QueryReader;
use super::reading::score_interpretation::ScoreInterpretation;
use super::reading::version_reader::VersionReader;
use super::{NO_LABELS, Periods, add_unusable};

/// Maximum number of rows of the groups that the cores measure at the same time. A group with more than a
/// core's share is measured alone, to save memory.
const ROWS_AT_ONCE_MAX: usize = 6_000_000;
/// Maximum number of groups that cover one segment in one period. It keeps a report below the size limit of a
/// message.
const SEGMENT_PERIODS_MAX: usize = 5_000;

/// Adds the groups, the task and the notes on each version to `report`.
pub(super) fn add_to(
    report: &mut QualityReport,
    query: &QualityQuery,
    periods: Periods<'_>,
    reader: &QueryReader<'_>,
    custom: &CustomMetrics,
    mut joined: JoinedRows,
) -> Result<(), RowsError> {
    let segments = joined.segments.len();
    let versions: Vec<(VersionRows, u16)> =
        std::mem::take(&mut joined.labelled).into_iter().zip(0..).collect();
    let version_name = |number: u16| joined.versions.text(number).unwrap_or_default();
    // The version with the most labelled rows decides what the scores of all versions mean.
    let largest =
        versions.iter().max_by_key(|(rows, number)| (rows.rows.len(), Reverse(version_name(*number))));
    let reference =
        largest.map(|(rows, number)| reader.score_interpretation(version_name(*number), &rows.predictions));
    let versions: Vec<Version> = cores::parallel_map(versions, |(rows, number)| {
        Version::new(
            number,
            version_name(number),
            rows,
            reader,
            reference.as_ref(),
            segments,
            query.has_segments_by_period,
        )
        .with_custom_terms(custom, reader)
    });
    add_task_and_notes(report, &versions, &joined.versions, reader)?;
    for (field, _) in query.segments.iter().zip(&joined.segments).filter(|(_, values)| values.is_full) {
        report.notes.push(format!(
            "The segment '{field}' is left out: it has more than {VALUES_MAX} different values."
        ));
    }

    let metrics = report.metrics();
    let measure = |(key, count): (GroupKey, JoinCounts)| {
        let [version, period, field, value] = key.parts();
        let version = &versions[usize::from(version)];
        let segment = (field != NONE).then(|| Segment {
            field: query.segments[usize::from(field)].clone(),
            value: joined.segments[usize::from(field)].text(value).map(str::to_owned),
        });
        let mut group = Group {
            version: version_name(version.number).to_owned(),
            period: periods.period(period),
            segment,
            rows: count.rows,
            labelled_rows: count.labelled,
            ..Group::default()
        };
        version.measure(key, reader, &metrics, &mut group);
        // With a default label (the `missing` option), one class is expected to have no labels.
        let has_default_label = query.missing.is_some();
        let is_overall = period == NONE && field == NONE;
        if is_overall
            && !has_default_label
            && let Some(Ok(reading)) = &version.reading
        {
            group.coverage_by_class = coverage_by_class(&joined, version.number, reading);
        }
        group
    };
    let mut counts = group_counts(&joined);
    let dropped = limit_segment_periods(&mut counts);
    report.notes.extend(
        (dropped > 0).then(|| {
            format!("The {dropped} segments with the fewest labels are not measured in each period.")
        }),
    );
    let mut counts = Vec::from_iter(counts);
    // The largest groups go first, so that the cores finish together.
    counts.sort_unstable_by_key(|(_, count)| Reverse(count.labelled));
    let group_size = |key: GroupKey| versions[usize::from(key.parts()[0])].row_count(key);
    let (large, small): (Vec<_>, Vec<_>) =
        counts.into_iter().partition(|(key, _)| group_size(*key) * cores::count() > ROWS_AT_ONCE_MAX);
    report.groups = large.into_iter().map(measure).chain(cores::parallel_map(small, measure)).collect();
    report.groups.sort_by(|one, other| {
        (&one.version, one.period, &one.segment).cmp(&(&other.version, other.period, &other.segment))
    });
    Ok(())
}

fn add_task_and_notes(
    report: &mut QualityReport,
    versions: &[Version],
    names: &Dictionary,
    reader: &QueryReader<'_>,
) -> Result<(), RowsError> {
    let name = |version: &Version| names.text(version.number).unwrap_or_default();
    let mut by_name: Vec<&Version> = versions.iter().collect();
    by_name.sort_by_key(|version| name(version));

    if let Some(reading) = by_name.iter().rev().find_map(|version| version.reading.as_ref()?.as_ref().ok()) {
        report.task = Some(reading.task());
        report.positive = reading.positive();
    } else if let Some(reason) = by_name.iter().find_map(|version| version.reading.as_ref()?.as_ref().err()) {
        return Err(RowsError::Unusable(Reason::quoting(
            "the labels do not fit the model's outputs",
            reason,
        )));
    }

    for version in by_name {
        match &version.reading {
            Some(Ok(reading)) => report.notes.extend(reading.notes.iter().cloned()),
            Some(Err(reason)) => {
                report.notes.push(format!("Version {} is not measured: {reason}.", name(version)))
            }
            None => {}
        }
        add_unusable(report, name(version), version.unusable);
        if matches!(&version.reading, Some(Ok(reading)) if reading.task() == Task::Regression) {
            let zeros = version.rows.rows.iter().filter(|row| reader.number(row) == 0.0).count();
            let note =
                || format!("MAPE leaves out the {zeros} rows of version {} whose label is 0.", name(version));
            report.notes.extend((zeros > 0).then(note));
        }
    }
    Ok(())
}

/// Adds up the counters of the join for each group of the report.
fn group_counts(joined: &JoinedRows) -> FastMap<GroupKey, JoinCounts> {
    let mut groups: FastMap<GroupKey, JoinCounts> = FastMap::default();
    for (key, count) in &joined.counts {
        let (version, period, field, value) = match key.parts() {
            [NONE, ..] => continue,
            // Each row is counted under one predicted class, so these counters add up to the total.
            [version, period, BY_CLASS, _] => (version, period, NONE, NONE),
            [_, _, field, _] if joined.segments[usize::from(field)].is_full => continue,
            [version, period, field, value] => (version, period, field, value),
        };
        groups.entry(GroupKey::new(version, NONE, field, value)).or_default().add(*count);
        if period != NONE {
            groups.entry(GroupKey::new(version, period, field, value)).or_default().add(*count);
        }
    }
    groups
}

/// Removes the periods of the segments with the fewest labels, if there are too many. Returns the number of these
/// segments.
fn limit_segment_periods(groups: &mut FastMap<GroupKey, JoinCounts>) -> usize {
    let segment_of = |key: &GroupKey| match key.parts() {
        [_, NONE, ..] | [_, _, NONE, _] => None,
        [version, _, field, value] => Some(GroupKey::new(version, NONE, field, value)),
    };
    // The number of periods of each segment. Segments that fit the limit leave this map, and the rest are dropped.
    let mut periods = FastMap::<GroupKey, usize>::default();
    groups.keys().filter_map(segment_of).for_each(|segment| *periods.entry(segment).or_default() += 1);
    let mut largest_first = Vec::from_iter(periods.keys().copied());
    largest_first.sort_unstable_by_key(|segment| (Reverse(groups[segment].labelled), segment.parts()));
    let mut total = 0;
    for segment in largest_first {
        total += periods[&segment];
        if total <= SEGMENT_PERIODS_MAX {
            periods.remove(&segment);
        }
    }
    groups.retain(|key, _| segment_of(key).is_none_or(|segment| !periods.contains_key(&segment)));
    periods.len()
}

/// The labelled rows of one version, divided into groups.
struct Version {
    number: u16,
    rows: VersionRows,
    /// Interprets the version's outputs as classes or numbers; `None` if no row has a label.
    reading: Option<Result<VersionReader, String>>,
    /// Number of labelled rows that are left out.
    unusable: usize,
    /// The indexes of each group's rows, except for the group of all rows.
    members: FastMap<GroupKey, Vec<u32>>,
    custom: CustomTerms,
}

impl Version {
    /// `segments` is the number of segment fields.
    fn new(
        number: u16,
        name: &str,
        mut rows: VersionRows,
        reader: &QueryReader<'_>,
        reference: Option<&ScoreInterpretation>,
        segments: usize,
        has_segments_by_period: bool,
    ) -> Self {
        let reading = (!rows.rows.is_empty()).then(|| reader.reading(name, &rows.predictions, reference));
        let before = rows.rows.len();
        let mut members = FastMap::<GroupKey, Vec<u32>>::default();
        let Some(Ok(read)) = &reading else {
            return Self { number, rows, reading, unusable: 0, members, custom: CustomTerms::default() };
        };

        rows.rows.retain(|row| reader.is_usable(read, &rows.predictions, row));

        // The rows of a unit must be adjacent. The order in which they were read must not change how sums are rounded.
        rows.rows.sort_unstable_by(|one, other| {
            let scores =
                |row: &LabelledRow| rows.predictions.scores(row.index).iter().map(|score| score.to_bits());
            one.unit
                .cmp(&other.unit)
                .then_with(|| scores(one).cmp(scores(other)))
                .then(one.label.cmp(&other.label))
        });

        for (row, at) in rows.rows.iter().zip(0..) {
            let period = rows.periods.get(row.index as usize).copied().unwrap_or(NONE);
            let values = &rows.segments[row.index as usize * segments..][..segments];
            let mut add = |period: u16, values: &[u16]| {
                if period != NONE {
                    members.entry(GroupKey::new(number, period, NONE, NONE)).or_default().push(at);
                }
                for (value, field) in values.iter().zip(0..) {
                    members.entry(GroupKey::new(number, period, field, *value)).or_default().push(at);
                }
            };
            add(NONE, values);
            if period != NONE {
                add(period, if has_segments_by_period { values } else { &[] });
            }
        }

        Self {
            number,
            unusable: before - rows.rows.len(),
            rows,
            reading,
            members,
            custom: CustomTerms::default(),
        }
    }

    fn with_custom_terms(mut self, custom: &CustomMetrics, reader: &QueryReader<'_>) -> Self {
        if !custom.names.is_empty()
            && let Some(Ok(reading)) = &self.reading
        {
            let VersionRows { rows, predictions, cells, .. } = &self.rows;
            let sample = reader.sample(reading, predictions, rows.iter());
            self.custom = custom.evaluate(&sample, cells, &rows.iter().map(|row| row.index));
        }
        self
    }

    fn row_count(&self, key: GroupKey) -> usize {
        match key.parts() {
            [_, NONE, NONE, _] => self.rows.rows.len(),
            _ => self.members.get(&key).map_or(0, Vec::len),
        }
    }

    /// Fills in `group`. Each of `metrics` that cannot be computed gets the reason instead of a value.
    fn measure(&self, key: GroupKey, reader: &QueryReader<'_>, metrics: &[Metric], group: &mut Group) {
        if let Some(Ok(reading)) = &self.reading {
            let members = self.members.get(&key).map_or(&[][..], Vec::as_slice);
            let is_overall = group.period.is_none() && group.segment.is_none();
            let count = self.row_count(key);
            let indexes = (0..count).map(|at| if is_overall { at } else { members[at] as usize });
            let rows = indexes.clone().map(|index| &self.rows.rows[index]);
            let units = Units::new(rows.clone().map(|row| row.unit));
            let sample = reader.sample(reading, &self.rows.predictions, rows);
            group.measured_rows = count as u64;

            if is_overall {
                (group.metrics, group.classes) = sample.metrics_with_classes(&units)
            } else {
                group.metrics = sample.metrics(&units)
            }

            group.metrics.extend(self.custom.measure(&indexes, &sample, &units));
            reading.remove_guesses(&mut group.metrics);
            if is_overall && let LabelledSample::Classes(sample) = &sample {
                group.confusion = sample.confusion();
                if reading.no_positive().is_none() {
                    group.calibration = sample.calibration_bins();
                }
            }
        }

        for metric in metrics {
            group.metrics.entry(*metric).or_insert_with(|| match &self.reading {
                None => Err(NO_LABELS.to_owned()),
                Some(Err(reason)) => Err(reason.clone()),
                Some(Ok(reading)) => Err(format!("this version is a {} model", reading.task().name())),
            });
        }

        let coverage = Estimate::share(group.labelled_rows, group.rows);
        group.metrics.insert(Metric::Coverage, coverage.ok_or_else(|| "there are no predictions".to_owned()));
    }
}

/// Counts how many rows with each predicted class have a label.
fn coverage_by_class(joined: &JoinedRows, version: u16, reading: &VersionReader) -> Vec<ClassCoverage> {
    let mut by_class: BTreeMap<&str, JoinCounts> = BTreeMap::new();
    for (key, count) in &joined.counts {
        if let [key_version, _, BY_CLASS, number] = key.parts()
            && key_version == version
            && let Some(class) = reading.counted_class(number)
        {
            by_class.entry(class).or_default().add(*count);
        }
    }
    let coverage = |(class, count): (&str, JoinCounts)| ClassCoverage {
        predicted: class.to_owned(),
        rows: count.rows,
        labelled_rows: count.labelled,
    };
    by_class.into_iter().map(coverage).collect()
}
