//! Compares two versions on the same labelled rows. A version's prediction comes from the inference log if it served
//! the request or ran as its shadow, and otherwise from a replay.
//! Side 0 is the baseline, and side 1 the candidate.

use std::cmp::Reverse;

use parking_lot::Mutex;
use starling_rows::RowsError;
use starling_rows::mapping::plan::listed;
use starling_statistics::quality::{
    AssignedRequests, ComparedVersion, LabelledSample, MetricValues, MetricsWithFailures, PairedComparison,
    QualityReport, Units, UnusableCause, add_failures,
};

use super::codes::{Codes, Dictionary, NONE};
use super::custom::{Cell, CustomMetrics, CustomTerms};
use super::join::{Join, JoinedRows, LabelledRow, LogPosition, prediction_ids};
use super::keys::FastMap;
use super::outputs::{ChosenOutputs, Predictions};
use super::reading::query_reader::QueryReader;
use super::reading::version_reader::VersionReader;
use super::replay::replay;
use super::{NO_LABELS, QualityMeasurement, add_unusable, failures, integers};
use crate::tables::replay::{ChosenRow, ReplayedModel, SkippedRows};
use crate::tables::scan::{LogField, LogFiles, RowGroup, for_each_batch};

/// Loads the baseline (0) or the candidate (1), or returns the reason why it cannot be replayed.
#[allow(async_fn_in_trait)]
pub trait ModelLoader {
    async fn load(&self, index: usize) -> Result<ReplayedModel, String>;
}

/// The two versions of a comparison, the baseline first.
pub struct Pair<Loader> {
    pub versions: [String; 2],
    /// For each version, the number that stands for it inside a prediction id.
    pub ordinals: [u64; 2],
    /// A version with side effects is never replayed, so the sample has only rows that it has served.
    pub has_side_effects: [bool; 2],
    pub shadows: LogFiles,
    pub loader: Loader,
    /// Maximum number of rows that are replayed, newest first.
    pub replay_rows_max: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Served,
    Shadow,
    Replay,
}

/// A labelled row, with the source and the index of each version's prediction.
struct Case {
    /// Here, `row.index` is the position among the labelled rows of all versions, not among those of one version.
    row: LabelledRow,
    origin: LogPosition,
    predictions: [Option<(Source, u32)>; 2],
    /// The candidate has refused the row in its replay.
    is_refused: bool,
}

impl Case {
    fn has_both_predictions(&self) -> bool {
        self.predictions.iter().all(Option::is_some)
    }

    /// The row, with its index among the predictions of `side`.
    fn side_row(&self, side: usize) -> LabelledRow {
        LabelledRow { index: self.predictions[side].map_or(0, |(_, index)| index), ..self.row }
    }
}

/// Sets `report.comparison`. Collects the served predictions, adds those of shadows, replays the newest rows that
/// still miss one, and measures the rows that have both.
pub(super) async fn add_to(
    report: &mut QualityReport,
    measurement: &QualityMeasurement<'_>,
    pair: &Pair<impl ModelLoader>,
    join: &Join<'_>,
    groups: &[RowGroup],
    mut joined: JoinedRows,
    unusable: &[(UnusableCause, u64)],
) -> Result<(), RowsError> {
    let Join { labels, outputs, custom, .. } = join;
    let cells = Vec::from_iter(joined.labelled.iter_mut().flat_map(|rows| std::mem::take(&mut rows.cells)));
    let (mut cases, mut side_predictions) = served(&mut joined, &pair.versions);
    add_shadows(measurement, pair, &mut cases, &mut side_predictions, &mut joined).await?;

    for side in (0..2).filter(|side| pair.has_side_effects[*side]) {
        let all = cases.len();
        let version = &pair.versions[side];
        cases.retain(|case| case.predictions[side].is_some());
        report.notes.extend((cases.len() < all).then(|| {
            format!("Only the rows that {version} has answered are compared, because its service is never replayed. If a call changes nothing, an admin can declare `sideEffects: false`.")
        }));
    }

    cases.sort_unstable_by_key(|case| {
        (!case.has_both_predictions(), Reverse(case.origin.time), case.origin.id)
    });
    let paired = cases.partition_point(Case::has_both_predictions);
    let unpaired = cases.len() - paired;
    let rows_with_label = cases.len() as u64;
    cases.truncate(paired.saturating_add(pair.replay_rows_max));
    let tried = cases.len() as u64;
    let (mut problems, refusal) =
        add_replays(measurement, pair, groups, &mut cases, &mut side_predictions, &mut joined.classes).await;
    if !cases.iter().any(Case::has_both_predictions) && (!problems.is_empty() || refusal.is_some()) {
        problems.extend(refusal);
        return Err(RowsError::Refused(problems.join("; ")));
    }

    for case in cases.iter_mut().filter(|case| case.is_refused) {
        // An empty prediction keeps the row in the comparison, as a failure of the candidate.
        case.predictions[1] = Some((Source::Replay, side_predictions[1].push("", &[], NONE)));
    }

    cases.retain(Case::has_both_predictions);
    report.notes.extend(refusal.map(|refusal| format!("Rows count against the candidate: {refusal}.")));
    report.notes.extend(problems.iter().map(|problem| format!("Rows are left out: {problem}.")));

    if unpaired > pair.replay_rows_max && problems.is_empty() {
        report
            .notes
            .push(format!("Only the newest {} of {unpaired} rows were replayed.", pair.replay_rows_max));
    }

    let total = joined.total();
    let [baseline, candidate] =
        pair.versions.clone().map(|version| ComparedVersion { version, ..Default::default() });
    let mut comparison = PairedComparison {
        baseline,
        candidate,
        rows: total.rows,
        labelled_rows: total.labelled,
        rows_with_label,
        ..PairedComparison::default()
    };

    let mut wrong_type = 0;
    if cases.is_empty() {
        comparison.differences =
            report.metrics().into_iter().map(|metric| (metric, Err(NO_LABELS.to_owned()))).collect();
        comparison.baseline.metrics.clone_from(&comparison.differences);
        comparison.candidate.metrics.clone_from(&comparison.differences);
    } else {
        let values = cases.iter().map(|case| case.row.label);
        let reader = QueryReader::new(
            measurement.query,
            outputs.column,
            measurement.names,
            &labels.values,
            &joined.classes,
            values,
        );
        let period = measurement.query.from_us..measurement.query.until_us;
        let live_requests =
            failures::count(groups, period, &pair.versions, pair.ordinals, measurement.assignment_of)?;
        let readings = comparable_readings(&reader, &pair.versions, &side_predictions)?;
        let sampler = PairSampler { reader, readings, side_predictions, custom, cells };
        wrong_type = measure(report, &mut comparison, &sampler, cases, live_requests);
    }

    let causes = [unusable, &[(UnusableCause::WrongType, wrong_type)]].concat();
    comparison.unusable = labels.unusable(total.labelled.saturating_sub(wrong_type), &causes);
    comparison.left_out_rows = tried - comparison.measured_rows - comparison.candidate_failures;
    report.comparison = Some(comparison);
    Ok(())
}

/// All labelled rows, with the predictions that the two versions have served.
fn served(joined: &mut JoinedRows, versions: &[String; 2]) -> (Vec<Case>, [Predictions; 2]) {
    let mut cases = Vec::new();
    let mut side_predictions = [Predictions::default(), Predictions::default()];
    for (rows, name) in std::mem::take(&mut joined.labelled).into_iter().zip(joined.versions.texts()) {
        for row in &rows.rows {
            let predictions = [0, 1].map(|side| {
                (versions[side] == name)
                    .then(|| (Source::Served, side_predictions[side].copy(&rows.predictions, row.index)))
            });
            cases.push(Case {
                row: LabelledRow { index: cases.len() as u32, ..*row },
                origin: rows.origins[row.index as usize],
                predictions,
                is_refused: false,
            });
        }
    }
    (cases, side_predictions)
}

/// Fills in missing predictions from the log of shadow traffic.
async fn add_shadows(
    measurement: &QualityMeasurement<'_>,
    pair: &Pair<impl ModelLoader>,
    cases: &mut [Case],
    side_predictions: &mut [Predictions; 2],
    joined: &mut JoinedRows,
) -> Result<(), RowsError> {
    // The table has the shadows of all models. Without these outputs, it has none of this model.
    let outputs =
        ChosenOutputs::among(&pair.shadows.fields_of("outputs"), measurement.query, measurement.names);
    let Ok(outputs) = outputs else { return Ok(()) };

    // A shadow's time is that of its prediction, which is later than the request.
    let groups = pair.shadows.row_groups(measurement.query.from_us..i64::MAX).await?;
    let by_id: FastMap<u64, u32> = cases.iter().map(|case| case.origin.id).zip(0..).collect();

    let coded = ["model", "version"].map(|name| LogField::column(name).with_dictionary());
    let fields = coded.into_iter().chain(["decision", "row"].map(LogField::column)).chain(outputs.fields());
    let model = &measurement.recording.model;
    let versions = &pair.versions;
    let shared = Mutex::new((cases, side_predictions, &mut joined.classes));
    for_each_batch(&groups, &fields.collect::<Vec<_>>(), |_, batch| {
        let [models, shadows, decisions, rows, others @ ..] = &batch.fields[..] else { return Ok(()) };
        let ([models], [shadows], [decisions], [rows]) =
            (&models[..], &shadows[..], &decisions[..], &rows[..])
        else {
            return Ok(());
        };

        let matches_model = Codes::new(models)?.is_any_of(&[model]);
        let shadows = Codes::new(shadows)?;
        let ids = prediction_ids(decisions, Some(&integers(rows)?))?;
        let outputs = outputs.batch(others)?;
        for (side, version) in versions.iter().enumerate() {
            let matches_version = shadows.is_any_of(&[version]);
            let rows = (0..batch.rows).filter(|row| matches_model[*row] && matches_version[*row]);
            let (rows, matches): (Vec<u32>, Vec<u32>) =
                rows.filter_map(|row| Some((row as u32, *by_id.get(&ids[row])?))).unzip();
            let mut shared = shared.lock();
            let (cases, side_predictions, classes) = &mut *shared;
            for ((row, case), class) in rows.iter().zip(matches).zip(classes.numbers(&outputs.classes, &rows))
            {
                let (name, scores) = outputs.score(*row as usize);
                let known = &mut cases[case as usize].predictions[side];
                // A shadow that failed has no outputs.
                if known.is_none() && (class != NONE || !scores.is_empty()) {
                    *known = Some((Source::Shadow, side_predictions[side].push(name, scores, class)));
                }
            }
        }
        Ok(())
    })
}

/// Fills in missing predictions by replays. Returns the reasons why rows are left out, and a note on the rows that the
/// candidate has refused.
async fn add_replays(
    measurement: &QualityMeasurement<'_>,
    pair: &Pair<impl ModelLoader>,
    groups: &[RowGroup],
    cases: &mut [Case],
    side_predictions: &mut [Predictions; 2],
    classes: &mut Dictionary,
) -> (Vec<String>, Option<String>) {
    let mut problems = Vec::new();
    let mut refusal = None;
    for (side, version) in pair.versions.iter().enumerate() {
        let mut cases_to_replay: Vec<&mut Case> =
            cases.iter_mut().filter(|case| case.predictions[side].is_none()).collect();
        if cases_to_replay.is_empty() {
            continue;
        }

        let chosen = Vec::from_iter(cases_to_replay.iter().map(|case| {
            // Only a request that the other version has answered is known to have sent that version's inputs.
            let has_other_prediction =
                matches!(case.predictions[1 - side], Some((Source::Served | Source::Shadow, _)));
            let LogPosition { group, position, time, .. } = case.origin;
            ChosenRow { group, position, sent_at: has_other_prediction.then_some(time) }
        }));

        let replayed = async {
            let model = pair.loader.load(side).await?;
            let keep = |at: usize, name: &str, scores: &[f64], class: u16| {
                cases_to_replay[at].predictions[side] =
                    Some((Source::Replay, side_predictions[side].push(name, scores, class)));
            };
            let replayed = replay(measurement, model, groups, &chosen, classes, keep);
            Box::pin(replayed).await.map_err(|error| error.to_string())
        };

        match replayed.await {
            Ok(SkippedRows { left_out, causes, refused, refusal: first, .. }) => {
                problems.extend(causes.iter().map(|cause| format!("version {version} {cause}")));
                let refusal_note = first.map(|reason| {
                    format!(
                        "version {version} refuses {refused} logged rows, the first because of this: {reason}"
                    )
                });

                // A row that the baseline refuses is left out. One that the candidate refuses counts against it.
                if side == 0 {
                    problems.extend(refusal_note);
                    continue;
                }

                refusal = refusal_note;
                for (at, case) in cases_to_replay.iter_mut().enumerate() {
                    case.is_refused =
                        case.predictions[side].is_none() && left_out.binary_search(&at).is_err();
                }
            }
            Err(reason) => problems.push(format!("version {version} cannot be replayed: {reason}")),
        }
    }

    (problems, refusal)
}

/// A reading describes how a version's outputs are interpreted, such as its task and its positive class.
fn comparable_readings(
    reader: &QueryReader<'_>,
    versions: &[String; 2],
    side_predictions: &[Predictions; 2],
) -> Result<[VersionReader; 2], RowsError> {
    let [baseline, candidate] = versions;
    let reference = reader.score_interpretation(baseline, &side_predictions[0]);
    let readings = [
        reader.reading(baseline, &side_predictions[0], None).map_err(RowsError::Refused)?,
        reader.reading(candidate, &side_predictions[1], Some(&reference)).map_err(RowsError::Refused)?,
    ];
    if !readings[0].is_comparable_to(&readings[1]) {
        return Err(RowsError::Refused(format!(
            "versions {baseline} and {candidate} do not predict the same classes; if only their order differs, set `quality.positive`"
        )));
    }
    Ok(readings)
}

/// Turns cases into a sample for each side, and compares these samples.
struct PairSampler<'a> {
    reader: QueryReader<'a>,
    readings: [VersionReader; 2],
    side_predictions: [Predictions; 2],
    custom: &'a CustomMetrics,
    cells: Vec<Cell>,
}

impl PairSampler<'_> {
    fn is_scored(&self, case: &Case, side: usize) -> bool {
        !(side == 1 && case.is_refused)
            && self.readings[side].has_prediction(&self.side_predictions[side], &case.side_row(side))
    }

    fn samples(&self, cases: &[Case]) -> ([LabelledSample; 2], Units) {
        let samples = [0, 1].map(|side| {
            let rows: Vec<LabelledRow> = cases.iter().map(|case| case.side_row(side)).collect();
            self.reader.sample(&self.readings[side], &self.side_predictions[side], rows.iter())
        });
        (samples, Units::new(cases.iter().map(|case| case.row.unit)))
    }

    /// Returns the metrics of the baseline, those of the candidate, and their differences.
    fn compare(
        &self,
        samples: &[LabelledSample; 2],
        cases: &[Case],
        units: &Units,
        failed: &[bool],
    ) -> [MetricValues; 3] {
        let rows = cases.iter().map(|case| case.row.index);
        let terms = CustomTerms::from_pair(samples, failed, |sample| {
            self.custom.evaluate(sample, &self.cells, &rows)
        });
        let [baseline, candidate] = [0, 1].map(|side| {
            let mut metrics = samples[side].compared_metrics(units);
            metrics.extend(terms[side].measure(&(0..cases.len()), &samples[side], units));
            metrics
        });
        let [baseline_terms, candidate_terms] = terms;
        let mut differences = samples[1].differences(&samples[0], units);
        differences.extend(candidate_terms.differences(baseline_terms, &samples[0], units));
        [baseline, candidate, differences].map(|mut metrics| {
            self.readings.iter().for_each(|reading| reading.remove_guesses(&mut metrics));
            metrics
        })
    }
}

/// Fills in the metrics of `comparison`. Returns the number of labels that do not fit the model.
fn measure(
    report: &mut QualityReport,
    comparison: &mut PairedComparison,
    sampler: &PairSampler<'_>,
    mut cases: Vec<Case>,
    live_requests: [AssignedRequests; 2],
) -> u64 {
    let PairSampler { reader, readings, .. } = sampler;
    let sides = [&mut comparison.baseline, &mut comparison.candidate];
    let fits = |case: &Case| readings.iter().all(|reading| reader.fits(reading, &case.row));
    let wrong_type = cases.iter().filter(|case| !fits(case)).count() as u64;

    for (side, reading) in readings.iter().enumerate() {
        // Only the baseline (0) must have scored a row. Rows that the candidate has not scored become its failures.
        let before = cases.len();
        cases.retain(|case| reader.fits(reading, &case.row) && sampler.is_scored(case, 0));
        report.notes.extend(reading.notes.iter().cloned());
        add_unusable(report, &sides[side].version, before - cases.len());
    }

    cases.sort_unstable_by_key(|case| (case.row.unit, case.origin.id));
    let mut failed: Vec<bool> = cases.iter().map(|case| !sampler.is_scored(case, 1)).collect();

    // If the candidate has failed more live requests than the baseline, a matching share of rows counts as failed.
    let excess = live_requests[1].excess_over(live_requests[0]);
    comparison.live_failures = add_failures(&mut failed, excess, |row| cases[row].origin.id);

    report.notes.extend((excess > 0.0).then(|| {
        let [stable, own] = live_requests.map(|requests| 100.0 * requests.failed_share());
        let baseline = &sides[0].version;
        let candidate = &sides[1].version;
        format!("{candidate} has failed {own:.1}% of its live requests, and {baseline} {stable:.1}%. The excess counts against {candidate}.")
    }));

    // With failures, there are two measurements: one with the worst prediction in the failed rows, and one without
    // the rows that the candidate has not scored.
    if failed.contains(&true) {
        let ([baseline, candidate], units) = sampler.samples(&cases);
        comparison.events = baseline.events(&units);
        let candidate = candidate.with_worst(&failed, &baseline);
        let [baseline, candidate, differences] =
            sampler.compare(&[baseline, candidate], &cases, &units, &failed);
        comparison.with_failures = Some(MetricsWithFailures { baseline, candidate, differences });
        let not_finite = cases.iter().filter(|case| !sampler.is_scored(case, 1) && !case.is_refused).count();
        add_unusable(report, &sides[1].version, not_finite);
        cases.retain(|case| sampler.is_scored(case, 1));
        comparison.candidate_failures = (failed.len() - cases.len()) as u64;
    }

    let (samples, units) = sampler.samples(&cases);
    for (side, version) in sides.into_iter().enumerate() {
        let sources = || cases.iter().filter_map(|case| Some(case.predictions[side]?.0));
        let count = |counted: Source| sources().filter(|source| *source == counted).count() as u64;
        version.served_rows = count(Source::Served);
        version.shadow_rows = count(Source::Shadow);
        version.replayed_rows = count(Source::Replay);
    }

    comparison.events = comparison.events.or_else(|| samples[0].events(&units));
    comparison.measured_rows = cases.len() as u64;
    [comparison.baseline.metrics, comparison.candidate.metrics, comparison.differences] =
        sampler.compare(&samples, &cases, &units, &[]);
    comparison.lost_classes = samples[1].lost_classes(&samples[0], &units);
    let lost = &comparison.lost_classes.names;
    let candidate = &comparison.candidate.version;
    report.notes.extend((!lost.is_empty()).then(|| {
        let names = listed(lost.iter().map(String::as_str));
        let baseline = &comparison.baseline.version;
        format!("{candidate} never predicts these classes, which {baseline} gets right: {names}.")
    }));
    report.task = Some(readings[0].task());
    report.positive = readings[0].positive();
    wrong_type
}
