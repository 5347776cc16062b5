//! Measures a ranker by the lists that it has returned. An item that was not shown has no label.
//!
//! Users click more on items near the top, so a replay or a shadow favours the version that was served. Only requests
//! that a rollout has assigned can compare two rankers, each on its own requests.

use std::collections::{BTreeMap, BTreeSet};

use datafusion::arrow::array::{Array, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use parking_lot::Mutex;
use starling_rows::RowsError;
use starling_statistics::quality::lists::{self, AssignedList, ListComparison, ListScores};
use starling_statistics::quality::{
    ComparedVersion, Estimate, Group, Metric, MetricValues, PairedComparison, QualityReport, RankingQuery,
    Segment, Task, Units, UnusableCause,
};

use super::codes::{Codes, Dictionary, NONE};
use super::join::Join;
use super::keys::{FastMap, JoinKey};
use super::label_entries::LabelMatch;
use super::labels::Value;
use super::{ModelLoader, Pair, QualityMeasurement, integers, near_misses, overlap};
use crate::tables::scan::{LogBatch, LogField, RowGroup, for_each_batch};

/// Memory for a request without its items, and for one item.
const REQUEST_BYTES: usize = 200;
const ITEM_BYTES: usize = 32;
const GROUPS_MAX: usize = 50_000;
const NOT_ASSIGNED: &str =
    "no rollout has drawn between both versions in this time, and only such traffic compares rankers";

#[derive(Default)]
struct Request {
    time: i64,
    version: u16,
    /// The revision of the traffic split.
    epoch: u64,
    /// The number that identifies the version to which a rollout has randomly assigned this request.
    assigned_ordinal: Option<u64>,
    has_failed: bool,
    /// Fingerprint of the entity, such as a user, whose requests are correlated.
    unit: u64,
    /// The dictionary code of each field by which the report is split, taken from the logged item with `best_rank`.
    segments: Vec<u16>,
    best_rank: Option<i64>,
    /// The rank of each returned item, and the index of its label in `LabelIndex::values`.
    items: Vec<(i64, Option<u32>)>,
    /// Whether an item has a label other than the default one.
    has_own_label: bool,
    has_conflict: bool,
    /// `None` if an item has no label, or one that is not a valid gain.
    scores: Option<ListScores>,
}

impl Request {
    /// The rank and the gain of each item; `None` if one of them has no valid gain.
    fn gains(&self, values: &[Value]) -> Option<Vec<(usize, f64)>> {
        self.items
            .iter()
            .map(|&(rank, label)| Some((rank as usize, gain(&values[label? as usize])?)))
            .collect()
    }

    fn is_served_by(&self, version: &str, versions: &Dictionary) -> bool {
        !self.has_failed && versions.text(self.version) == Some(version)
    }
}

#[derive(Default)]
struct Requests {
    by_id: FastMap<u64, Request>,
    versions: Dictionary,
    segments: Vec<Dictionary>,
    /// The ranked requests whose labels may still come.
    pending: FastMap<u64, ()>,
}

pub(super) async fn report(
    measurement: &QualityMeasurement<'_>,
    ranking: &RankingQuery,
    join: &Join<'_>,
    groups: &[RowGroup],
    pair: Option<&Pair<impl ModelLoader>>,
) -> Result<QualityReport, RowsError> {
    let mut read = read(measurement, join, groups)?;
    let mut requests = Vec::from_iter(std::mem::take(&mut read.by_id));
    requests.sort_unstable_by_key(|(id, request)| (request.unit, *id));
    let mut requests = Vec::from_iter(requests.into_iter().map(|(_, request)| request));

    let mut report = QualityReport {
        task: Some(Task::Ranking),
        pending_rows: read.pending.len() as u64,
        labels: Some(join.labels.counts()),
        notes: join.labels.notes.clone(),
        ..QualityReport::default()
    };

    for request in &mut requests {
        request.items.sort_unstable();
        let labels = || request.items.iter().map(|(_, label)| *label);
        let gains = request.gains(&join.labels.values);
        report.unusable_rows += u64::from(gains.is_none() && labels().all(|label| label.is_some()));
        // Without a default label, nothing is known of a request whose returned items have all been erased.
        let gains = gains
            .filter(|gains| !gains.is_empty() || request.has_failed || join.label_join.missing.is_some());
        request.scores = gains.map(|gains| ListScores::new(&gains, ranking.k));
    }

    let unusable = report.unusable_rows;
    report.notes.push(format!("Each row is a request, and the metrics count its first {} items.", ranking.k));
    report.notes.extend((unusable > 0).then(|| {
        format!("{unusable} requests are left out, because a label is neither a boolean nor a non-negative number.")
    }));
    let partly_labelled = requests
        .iter()
        .filter(|it| it.has_own_label && it.items.iter().any(|(_, label)| label.is_none()))
        .count();
    report.notes.extend((partly_labelled > 0).then(|| {
        format!("{partly_labelled} requests are left out, because only some of their items have a label; if only clicks are reported, set `missing: 0`.")
    }));
    let (near_misses, notes) = near_misses::find(join.labels, &join.label_join.key, groups)?;
    report.notes.extend(notes);

    match pair {
        None => report.groups = by_group(join, &read, &requests)?,
        Some(pair) => {
            let count = |predicate: fn(&&Request) -> bool| requests.iter().filter(predicate).count() as u64;
            let causes = [
                (UnusableCause::PartOfList, partly_labelled as u64),
                (UnusableCause::WrongType, unusable),
                (UnusableCause::Conflict, count(|it| it.has_conflict)),
                (UnusableCause::NearMiss, near_misses),
            ];
            let unusable = join.labels.unusable(count(|it| it.has_own_label && it.scores.is_some()), &causes);
            report.comparison =
                Some(PairedComparison { unusable, ..compare(pair, &read, &requests, &mut report) });
            report.notes.push(Box::pin(overlap::note(measurement, pair, groups, ranking.k)).await);
        }
    }

    Ok(report)
}

fn gain(label: &Value) -> Option<f64> {
    match label {
        Value::Number(number) => (*number >= 0.0).then_some(*number),
        Value::Text(text) => text.parse::<bool>().ok().map(f64::from),
    }
}

/// Reads the ranked requests with their returned items, and the assigned requests that have failed. A request
/// is recognized by whichever of its rows remain, because some may have been erased.
fn read(
    measurement: &QualityMeasurement<'_>,
    join: &Join<'_>,
    groups: &[RowGroup],
) -> Result<Requests, RowsError> {
    let coded = ["outcome", "version"].map(|name| LogField::column(name).with_dictionary());
    let fields = ["time", "decision", "row", "epoch", "rank", "item_key"]
        .map(LogField::column)
        .into_iter()
        .chain(coded);
    let fields = fields.chain([join.unit.field()]).chain(join.label_join.key.iter().cloned());
    let fields = Vec::from_iter(fields.chain(join.segments.iter().cloned().map(LogField::with_dictionary)));
    let segments = join.segments.iter().map(|_| Dictionary::default()).collect();
    let all = Mutex::new(Requests { segments, ..Requests::default() });
    for_each_batch(groups, &fields, |_, batch| add(measurement, join, &batch, &all))?;
    Ok(all.into_inner())
}

fn add(
    measurement: &QualityMeasurement<'_>,
    join: &Join<'_>,
    batch: &LogBatch,
    all: &Mutex<Requests>,
) -> Result<(), RowsError> {
    let [time, decision, row, epoch, rank, item_key, outcome, version, unit, others @ ..] = &batch.fields[..]
    else {
        return Ok(());
    };
    let ([time], [decision], [row], [epoch], [outcome], [version]) =
        (&time[..], &decision[..], &row[..], &epoch[..], &outcome[..], &version[..])
    else {
        return Ok(());
    };

    let times = integers(time)?;
    let indexes = integers(row)?;
    let epochs = integers(epoch)?;
    let ranks = rank.first().map(integers).transpose()?;
    let is_ok = Codes::new(outcome)?.is_any_of(&["OK"]);
    let decisions = cast(decision, &DataType::Utf8)?;
    let decisions = decisions.as_string::<i32>();
    let any_rank = |row: usize| ranks.as_ref().filter(|it| it.is_valid(row)).map(|it| it.value(row));

    // Only the items that were returned to the caller are logged with an item key.
    let is_returned = |row: usize| item_key.iter().any(|keys| keys.is_valid(row));
    let returned_rank = |row: usize| if is_returned(row) { any_rank(row) } else { None };
    let id_of = |row: usize| JoinKey::from_text(decisions.value(row).as_bytes(), false).fingerprint();
    let assigned_ordinal = |row: usize| (measurement.assignment_of)(decisions.value(row))?.ordinal;

    // Keeps every returned item, and the first row of each request that was ranked, or was assigned and failed.
    let is_relevant = |row: &usize| {
        let starts_request = || *row == 0 || decisions.value(*row - 1) != decisions.value(*row);
        let is_assigned_failure = || !is_ok[*row] && assigned_ordinal(*row).is_some();
        (join.query.from_us..join.query.until_us).contains(&times.value(*row))
            && (returned_rank(*row).is_some()
                || starts_request() && (any_rank(*row).is_some() || is_assigned_failure()))
    };
    let (rows, pending): (Vec<u32>, Vec<u32>) = (0..batch.rows)
        .filter(is_relevant)
        .map(|row| row as u32)
        .partition(|row| times.value(*row as usize) <= join.label_join.complete_until);

    let (key, segments) = others.split_at(join.label_join.key.len());
    let (_, found) = join.label_join.look_up(key, Some(&indexes), times.values(), &rows)?;
    let units = join.unit.for_rows(unit, batch.rows)?;
    let segments = join.segment_codes(segments)?;
    let mut all = all.lock();
    let known = all.by_id.len() + all.pending.len();
    let pending = pending.into_iter().map(|row| row as usize).filter(|row| any_rank(*row).is_some());
    all.pending.extend(pending.map(|row| (id_of(row), ())));

    let versions = all.versions.numbers(&[Codes::new(version)?], &rows);
    let segments = Vec::from_iter(
        all.segments.iter_mut().zip(&segments).map(|(values, codes)| values.numbers(codes, &rows)),
    );
    for (at, (row, found)) in rows.iter().map(|row| *row as usize).zip(found).enumerate() {
        let id = id_of(row);
        let request = all.by_id.entry(id).or_insert_with(|| Request {
            time: times.value(row),
            version: versions[at],
            epoch: epochs.value(row).cast_unsigned(),
            assigned_ordinal: assigned_ordinal(row),
            has_failed: !is_ok[row],
            ..Request::default()
        });

        if request.best_rank.is_none_or(|best| returned_rank(row).is_some_and(|rank| rank < best)) {
            request.best_rank = returned_rank(row);
            request.unit = units[row].unwrap_or(id);
            request.segments = segments.iter().map(|values| values[at]).collect();
        }

        let Some(rank) = returned_rank(row) else { continue };

        request.has_own_label |= matches!(found, Some(LabelMatch::Label { .. }));
        request.has_conflict |= found == Some(LabelMatch::Conflict);
        request.items.push((rank, join.label_join.label(found)));
    }

    join.label_join
        .budget
        .take((all.by_id.len() + all.pending.len() - known) * REQUEST_BYTES + rows.len() * ITEM_BYTES)
}

/// Measures each version on the requests that it has served.
fn by_group(join: &Join<'_>, read: &Requests, requests: &[Request]) -> Result<Vec<Group>, RowsError> {
    let query = join.query;
    let mut members = BTreeMap::<_, Vec<&Request>>::new();
    for request in requests.iter().filter(|request| !request.has_failed) {
        let Some(version) = read.versions.text(request.version) else { continue };
        if !query.versions.is_empty() && query.versions.iter().all(|wanted| wanted != version) {
            continue;
        }

        let values = read
            .segments
            .iter()
            .zip(&request.segments)
            .zip(&query.segments)
            .filter(|((values, _), _)| !values.is_full);
        let segments = values.map(|((values, value), field)| Some((field.as_str(), values.text(*value))));

        // A request also counts towards the totals: `None` stands for all segments, or for all periods.
        for segment in [None].into_iter().chain(segments) {
            let period = join.periods.number(request.time);
            let has_periods = period != NONE && (segment.is_none() || query.has_segments_by_period);
            for period in [None].into_iter().chain(has_periods.then(|| join.periods.period(period))) {
                members.entry((version, period, segment)).or_default().push(request);
            }
        }

        if members.len() > GROUPS_MAX {
            return Err(RowsError::Refused(format!(
                "the report would have more than {GROUPS_MAX} groups; choose longer periods or fewer segments"
            )));
        }
    }

    let mut groups = Vec::new();
    for ((version, period, segment), requests) in members {
        let rows = requests.len() as u64;
        let labelled_rows = requests.iter().filter(|it| it.has_own_label).count() as u64;
        let (measured_rows, mut metrics) = measured(&requests);
        metrics.extend(Estimate::share(labelled_rows, rows).map(|share| (Metric::Coverage, Ok(share))));

        let segment = segment
            .map(|(field, value)| Segment { field: field.to_owned(), value: value.map(str::to_owned) });
        groups.push(Group {
            version: version.to_owned(),
            period,
            segment,
            rows,
            labelled_rows,
            measured_rows,
            metrics,
            ..Group::default()
        });
    }

    Ok(groups)
}

/// Returns the number of requests that have scores, and their metrics.
fn measured(requests: &[&Request]) -> (u64, MetricValues) {
    let (scores, units): (Vec<ListScores>, Vec<u64>) =
        requests.iter().filter_map(|it| Some((it.scores?, it.unit))).unzip();
    (scores.len() as u64, lists::metrics(&scores, &Units::new(units.into_iter())))
}

/// An assigned request counts for its version even if that version has not served it.
fn compare<Loader>(
    Pair { versions, ordinals, .. }: &Pair<Loader>,
    read: &Requests,
    requests: &[Request],
    report: &mut QualityReport,
) -> PairedComparison {
    let assigned = ordinals
        .map(|ordinal| Vec::from_iter(requests.iter().filter(|it| it.assigned_ordinal == Some(ordinal))));
    let epochs =
        assigned.each_ref().map(|requests| BTreeSet::from_iter(requests.iter().map(|request| request.epoch)));

    // Only revisions of the traffic split in which both versions had requests are comparable.
    let is_shared = |request: &&Request| epochs.iter().all(|epochs| epochs.contains(&request.epoch));
    let mut compared_requests =
        assigned.map(|requests| Vec::from_iter(requests.into_iter().filter(is_shared)));
    let is_randomized = !compared_requests[0].is_empty();
    if !is_randomized {
        compared_requests = versions.each_ref().map(|version| {
            Vec::from_iter(requests.iter().filter(|it| it.is_served_by(version, &read.versions)))
        });
    }

    let lists = [0, 1].map(|side| {
        Vec::from_iter(compared_requests[side].iter().map(|it| AssignedList {
            scores: it.scores,
            has_failed: !it.is_served_by(&versions[side], &read.versions),
            epoch: it.epoch,
            unit: it.unit,
        }))
    });

    let ListComparison { metrics, mut differences, requests, units, scale, uneven_coverage } =
        lists::compare([&lists[0], &lists[1]]);
    let [baseline, candidate] = [0, 1].map(|side| ComparedVersion {
        version: versions[side].clone(),
        served_rows: requests[side],
        metrics: metrics[side].clone(),
        ..ComparedVersion::default()
    });

    for (metric, difference) in &mut differences {
        let unknown = [&baseline, &candidate].into_iter().find_map(|side| side.metrics[metric].clone().err());
        if let Some(reason) = if is_randomized { unknown } else { Some(NOT_ASSIGNED.to_owned()) } {
            *difference = Err(reason);
        }
    }

    let baseline_rows = baseline.served_rows;
    let candidate_rows = candidate.served_rows;
    let [stable, other] = versions;
    let notes = &mut report.notes;
    notes.push(format!(
        "Each version is measured on its own requests: {baseline_rows} of {stable}, and {candidate_rows} of {other}."
    ));
    notes.extend(((scale - 1.0).abs() > 1e-9).then(|| {
        format!("The discounted gains of both versions are divided by {scale:.3}, with which {stable} keeps its NDCG. That of {other} can exceed 1.")
    }));

    for (version, lists) in versions.iter().zip(&lists) {
        let failed = lists.iter().filter(|list| list.has_failed).count();
        notes.extend((failed > 0).then(|| {
            format!("{failed} requests of {version} count without a gain, because it has not answered them.")
        }));
    }

    if is_randomized
        && let Some([stable_percent, other_percent]) = uneven_coverage.map(|it| it.map(|share| 100.0 * share))
    {
        report.is_coverage_uneven = true;
        notes.push(format!("Label coverage differs, so the metrics may be biased: it is {stable_percent:.1}% for {stable}, and {other_percent:.1}% for {other}."));
    }

    // Reports the smaller count, so that a rollout's quality gate waits until both versions have enough requests.
    let measured_rows = if is_randomized { baseline_rows.min(candidate_rows) } else { 0 };
    PairedComparison {
        baseline,
        candidate,
        rows: compared_requests.iter().map(|requests| requests.len() as u64).sum(),
        labelled_rows: compared_requests.iter().flatten().filter(|request| request.has_own_label).count()
            as u64,
        measured_rows,
        rows_with_label: measured_rows,
        differences,
        units: Some(units[0].min(units[1])),
        ..PairedComparison::default()
    }
}
