//! Measures how many of the baseline ranker's top items the candidate version would have returned too. The
//! scores of that version come from its shadow traffic, or else from a replay.

use std::collections::BTreeMap;

use datafusion::arrow::array::{Array, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use parking_lot::Mutex;
use starling_rows::RowsError;
use starling_statistics::quality::QualityQuery;
use starling_tensors::ranks::best_first;

use super::codes::{Codes, Dictionary};
use super::outputs::ChosenOutputs;
use super::replay::replay;
use super::{ModelLoader, Pair, QualityMeasurement, integers};
use crate::quality::plain;
use crate::tables::replay::ChosenRow;
use crate::tables::scan::{LogField, RowGroup, for_each_batch};

/// Only this many of the newest items are scored again.
const ITEMS_MAX: usize = 20_000;

struct RankedItem {
    row: i64,
    rank: i64,
    location: ChosenRow,
    /// The candidate version's score.
    score: Option<f64>,
}

/// Keyed by time and prediction id.
type Requests = BTreeMap<(i64, String), Vec<RankedItem>>;

pub(super) async fn note(
    measurement: &QualityMeasurement<'_>,
    pair: &Pair<impl ModelLoader>,
    groups: &[RowGroup],
    k: usize,
) -> String {
    let [baseline, candidate] = &pair.versions;
    match Box::pin(overlaps(measurement, pair, groups, k)).await {
        Ok(shares) if shares.is_empty() => format!(
            "The overlap of the rankings is unknown: no request of {baseline} could be scored by {candidate}."
        ),
        Ok(shares) => format!(
            "On the newest {} requests of {baseline}, {candidate} has {:.0}% of the same items in its top {k}.",
            shares.len(),
            100.0 * shares.iter().sum::<f64>() / shares.len() as f64
        ),
        Err(error) => format!("The overlap of the rankings is unknown: {error}."),
    }
}

/// For each request that the candidate has fully scored, the share of its top `k` that is in the baseline's top `k`.
/// In `pair`, index 0 is the baseline and index 1 the candidate.
async fn overlaps(
    measurement: &QualityMeasurement<'_>,
    pair: &Pair<impl ModelLoader>,
    groups: &[RowGroup],
    k: usize,
) -> Result<Vec<f64>, RowsError> {
    let mut requests = newest(measurement, &pair.versions[0], groups)?;
    let column =
        ChosenOutputs::among(&measurement.log.fields_of("outputs"), measurement.query, measurement.names)?
            .column;
    let column = column.or_else(|| column_of_class(measurement.query, &pair.versions[1]));
    let score_of =
        |scores: &[f64]| if let [only] = scores { Some(*only) } else { scores.get(column?).copied() };
    add_shadow(measurement, pair, &mut requests, score_of).await?;
    let are_all_scored = |items: &[RankedItem]| items.iter().all(|item| item.score.is_some());
    if !requests.is_empty() && !requests.values().any(|items| are_all_scored(items)) {
        let mut all = Vec::from_iter(requests.values_mut().flatten());
        let chosen = Vec::from_iter(all.iter().map(|item| item.location));
        let model = pair.loader.load(1).await.map_err(RowsError::Refused)?;
        let keep = |at: usize, _: &str, scores: &[f64], _| all[at].score = score_of(scores);
        Box::pin(replay(measurement, model, groups, &chosen, &mut Dictionary::default(), keep)).await?;
    }
    let share = |items: &Vec<RankedItem>| {
        let scores = items.iter().map(|item| item.score).collect::<Option<Vec<_>>>()?;
        let shared = best_first(&scores).into_iter().take(k).filter(|at| items[*at].rank <= k as i64).count();
        Some(shared as f64 / k.min(items.len()) as f64)
    };
    Ok(requests.values().filter_map(share).collect())
}

/// The column in which a version has the class that the query names.
fn column_of_class(query: &QualityQuery, version: &str) -> Option<usize> {
    let class = plain(query.score_class.as_ref()?);
    let matrix =
        query.version_classes.get(version)?.iter().find(|it| Some(&it.output) == query.score.as_ref())?;
    matrix.classes.iter().position(|known| plain(known) == class)
}

/// The items of the newest requests that this version has ranked, in the order of their rows.
fn newest(
    measurement: &QualityMeasurement<'_>,
    version: &str,
    groups: &[RowGroup],
) -> Result<Requests, RowsError> {
    let fields = ["time", "decision", "row", "rank", "version"].map(LogField::column);
    // Holds the requests, the number of items, and the time before which requests have been dropped.
    let kept = Mutex::new((Requests::new(), 0, measurement.query.from_us));
    for_each_batch(groups, &fields, |group, batch| {
        // A field has one array for each type in which it was logged, and none if this file lacks it.
        let arrays: Option<Vec<_>> = batch.fields.iter().map(|types| types.first()).collect();
        let Some(&[times, decisions, rows, ranks, versions]) = arrays.as_deref() else {
            return Ok(());
        };

        let times = integers(times)?;
        let rows = integers(rows)?;
        let ranks = integers(ranks)?;
        let decisions = cast(decisions, &DataType::Utf8)?;
        let matches_version = Codes::new(versions)?.is_any_of(&[version]);
        let (requests, count, from) = &mut *kept.lock();
        for at in (0..batch.rows).filter(|at| matches_version[*at] && ranks.is_valid(*at)) {
            if !(*from..measurement.query.until_us).contains(&times.value(at)) {
                continue;
            }

            let location =
                ChosenRow { group: group as u32, position: (batch.position + at) as u32, sent_at: None };
            let request =
                requests.entry((times.value(at), decisions.as_string::<i32>().value(at).to_owned()));
            request.or_default().push(RankedItem {
                row: rows.value(at),
                rank: ranks.value(at),
                location,
                score: None,
            });

            *count += 1;
            while *count > ITEMS_MAX
                && let Some(((time, _), oldest)) = requests.pop_first()
            {
                *count -= oldest.len();
                *from = time + 1;
            }
        }
        Ok(())
    })?;

    let (mut requests, _, from) = kept.into_inner();

    // A gap in the ranks means that items have been erased.
    requests.retain(|(time, _), all| *time >= from && all.iter().all(|it| it.rank <= all.len() as i64));
    requests.values_mut().for_each(|items| items.sort_unstable_by_key(|item| item.row));
    Ok(requests)
}

async fn add_shadow(
    measurement: &QualityMeasurement<'_>,
    pair: &Pair<impl ModelLoader>,
    requests: &mut Requests,
    score_of: impl Fn(&[f64]) -> Option<f64> + Sync,
) -> Result<(), RowsError> {
    let outputs =
        ChosenOutputs::among(&pair.shadows.fields_of("outputs"), measurement.query, measurement.names);
    let (Ok(outputs), Some(((from, _), _))) = (outputs, requests.first_key_value()) else { return Ok(()) };

    let groups = pair.shadows.row_groups(*from..i64::MAX).await?;
    let fields = Vec::from_iter(
        ["decision", "row", "version"].map(LogField::column).into_iter().chain(outputs.fields()),
    );
    let candidate = &pair.versions[1..];
    let by_id =
        Mutex::new(BTreeMap::from_iter(requests.iter_mut().map(|((_, id), items)| (id.as_str(), items))));
    for_each_batch(&groups, &fields, |_, batch| {
        let [decisions, rows, versions, others @ ..] = &batch.fields[..] else { return Ok(()) };
        let ([decisions], [rows], [versions]) = (&decisions[..], &rows[..], &versions[..]) else {
            return Ok(());
        };

        let decisions = cast(decisions, &DataType::Utf8)?;
        let rows = integers(rows)?;
        let outputs = outputs.batch(others)?;
        let matches_version = Codes::new(versions)?.is_any_of(candidate);
        let mut by_id = by_id.lock();
        for at in (0..batch.rows).filter(|at| matches_version[*at]) {
            let Some(items) = by_id.get_mut(decisions.as_string::<i32>().value(at)) else { continue };
            if let Ok(found) = items.binary_search_by_key(&rows.value(at), |item| item.row) {
                items[found].score = score_of(outputs.score(at).1);
            }
        }
        Ok(())
    })
}
