//! The part of `starling record-work` that runs a rollout's candidate on a sample of the rows that jobs have logged.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use starling_domain::codec::thaw;
use starling_domain::models::OutputClasses;
use starling_domain::routes::shadows::Comparison;
use starling_inference_log::features;
use starling_inference_log::quality::logged::ModelLoader;
use starling_inference_log::tables::query::LoggedTables;
use starling_inference_log::tables::replay::{FetchedLog, ReplayedModel, SkippedRows};
use starling_inference_log::tables::reruns::SupersededRuns;
use starling_inference_log::tables::scan::LogFiles;
use starling_monitoring::inference_log::quality::not_replayed_reason;
use starling_monitoring::inference_log::replay::{REPLAYED_DAYS, ReplayCounts, ReplayProblem, ReplayWork};
use starling_proto::inference::ModelInferResponse;
use starling_proto::inference::model_infer_response::InferOutputTensor;
use starling_rows::RowsError;
use starling_rows::compare::ModelPair;
use starling_rows::model::{MapOutputs, RowModel, Tensor};
use starling_rows::scoring::RowReceiver;
use starling_rows::source::RecordBatch;
use starling_serving::shadowing::comparison::compare;
use starling_serving::traffic::non_finite::CountsByOutput;
use starling_statistics::verdict::COMPARED_SHARE_MIN;
use starling_tensors::non_finite;

use crate::ScoringError;
use crate::drift::run_query;
use crate::quality::ReplayLoader;

const LAST: Duration = Duration::from_hours(REPLAYED_DAYS * 24);
/// The indexes of [`ModelLoader::load`].
const STABLE: usize = 0;
const CANDIDATE: usize = 1;

pub(super) async fn run(task: ReplayWork) -> Result<ReplayCounts, ReplayProblem> {
    let ReplayWork { request, predictions, hashed, dropped } = task;
    let tables = LoggedTables { model: request.model, tables: predictions };
    let loader = ReplayLoader { comparison: request.versions, hashed, dropped };
    let label = &loader.comparison.candidate.version;
    let Some((condition, rows)) = logged_rows(&tables, &request.jobs, label).await? else {
        return Ok(ReplayCounts::default());
    };

    let candidate = load(&loader, CANDIDATE).await?;

    // The query takes the newest rows. Those are one end of a file, which may be sorted, so the sample is random.
    let wanted = loader.comparison.replay_rows_max;
    let condition = format!("{condition} AND random() < {:.12}", wanted as f64 / rows as f64);
    let query = FetchedLog::query(&candidate, &tables.model, LAST, Some(&condition), 2 * wanted);
    let file = run_query(&tables, query).await.map_err(failed)?;
    let log = FetchedLog::open(file.path()).await.map_err(failed)?;

    let (counting, non_finite) = counting_non_finite(&candidate);
    let (scored, skipped) = score(&log, &counting, label).await?;
    let is_full = rows >= wanted as u64;
    let mut counts = ReplayCounts { scored, refused: skipped.refused, is_full, ..ReplayCounts::default() };
    let mut non_finite = non_finite.lock().clone();
    if request.agreement.is_none() && non_finite.largest().is_none() {
        return Ok(counts);
    }

    let stable = load(&loader, STABLE).await?;
    let stable_label = &loader.comparison.baseline.version;
    if non_finite.largest().is_some() {
        // NaN may be an ordinary null, in both versions or in a new optional output.
        let (counting, usual) = counting_non_finite(&stable);
        score(&log, &counting, stable_label).await?;
        non_finite.0.retain(|name, _| stable.model.outputs().iter().any(|output| output.name == *name));
        non_finite = non_finite.without(&usual.lock());
    }
    if let Some(agreement) = request.agreement {
        let shared = Arc::new(Mutex::new(counts));
        let comparison = thaw("comparison", &agreement).map_err(failed)?;
        let classes = thaw("classes", &request.classes).map_err(failed)?;
        let pair = counting_pair(
            stable,
            candidate,
            comparison,
            classes,
            request.nan_is_missing,
            Arc::clone(&shared),
        );
        score(&log, &pair, stable_label).await?;
        counts = shared.lock().clone();
    }
    counts.details.non_finite = non_finite;
    Ok(counts)
}

/// Returns a model that counts the rows with NaN or infinity in each output.
fn counting_non_finite(replayed: &ReplayedModel) -> (ReplayedModel, Arc<Mutex<CountsByOutput>>) {
    let counts = Arc::new(Mutex::new(CountsByOutput::default()));
    let shared = Arc::clone(&counts);
    let takes_many_rows = replayed.model.takes_many_rows();
    let count = move |outputs: Vec<Tensor>| {
        let is_affected = |tensor: &&Tensor| non_finite::count(tensor.element, &tensor.raw) > 0;
        for output in outputs.iter().filter(is_affected) {
            let rows = output.split_rows(row_count(&outputs, takes_many_rows));
            shared.lock().add(&output.name, rows.iter().filter(is_affected).count() as u64);
        }
        outputs
    };
    (
        ReplayedModel { model: Arc::new(MapOutputs(Arc::clone(&replayed.model), count)), ..replayed.clone() },
        counts,
    )
}

fn row_count(outputs: &[Tensor], takes_many_rows: bool) -> usize {
    let first_axis = outputs.first().and_then(|output| output.shape.first());
    if takes_many_rows { first_axis.map_or(1, |rows| *rows as usize) } else { 1 }
}

/// Returns the SQL condition for the rows to replay, and their number; `None` if there are none. Rows that the
/// `candidate` has scored are left out, because those that it refused are not logged.
async fn logged_rows(
    tables: &LoggedTables,
    jobs: &[String],
    candidate: &str,
) -> Result<Option<(String, u64)>, ReplayProblem> {
    let files = LogFiles::open(&tables.tables).await.map_err(failed)?;
    let from_us = Timestamp::now().as_microsecond() - LAST.as_micros() as i64;
    let superseded = SupersededRuns::in_log(&files, from_us).await.map_err(failed)?;

    // The names of jobs and versions have no quotes.
    let principals = Vec::from_iter(jobs.iter().map(|job| format!("'job:{job}'"))).join(", ");
    let mut condition = format!("principal IN ({principals}) AND version <> '{candidate}'");
    condition.extend(superseded.conditions().map(|condition| format!(" AND {condition}")));

    let query = FetchedLog::count_query(&tables.model, LAST, &condition);
    let file = match run_query(tables, query).await {
        Err(ScoringError::TooFewRows(_)) => return Ok(None),
        file => file.map_err(failed)?,
    };
    let counted = features::text_rows(file.path().display().to_string()).await.map_err(failed)?;
    let rows = counted.concat().concat().parse::<u64>().map_err(failed)?;
    Ok((rows > 0).then_some((condition, rows)))
}

async fn load(loader: &ReplayLoader, index: usize) -> Result<ReplayedModel, ReplayProblem> {
    let wanted = [&loader.comparison.baseline, &loader.comparison.candidate][index];
    let version = wanted.version.clone();
    if wanted.has_side_effects {
        return Err(ReplayProblem::SideEffects { version });
    }
    if let Ok((_, signature)) = &wanted.model
        && let Some(reason) = not_replayed_reason(signature, &loader.hashed, &loader.dropped)
    {
        return Err(ReplayProblem::Input { version, reason });
    }

    Box::pin(loader.load(index)).await.map_err(failed)
}

/// Returns the number of rows that the `model` has scored, and the others. `version` is named in a problem.
async fn score(
    log: &FetchedLog,
    model: &ReplayedModel,
    version: &str,
) -> Result<(u64, SkippedRows), ReplayProblem> {
    let version = version.to_owned();
    if let Some(reason) = log.missing_input(model) {
        return Err(ReplayProblem::Input { version, reason });
    }

    let mut scored = RowCount(0);
    let skipped = log.replay(model, &mut scored).await.map_err(failed)?;
    if let Some(reason) = &skipped.refusal {
        crate::log(&format!("a replay for {version} refused {} rows; the first: {reason}", skipped.refused));
    }

    let usable = scored.0 + skipped.refused;
    let rows = usable + skipped.left_out.len() as u64;
    if (usable as f64) < COMPARED_SHARE_MIN * rows as f64 {
        let cause = skipped.causes.first().cloned().unwrap_or_default();
        return Err(ReplayProblem::TooFewUsable { version, usable, rows, cause });
    }
    Ok((scored.0, skipped))
}

/// Runs both versions as one model, which adds each row that both have scored to `counts`.
fn counting_pair(
    stable: ReplayedModel,
    candidate: ReplayedModel,
    comparison: Comparison,
    classes: Vec<OutputClasses>,
    nan_is_missing: bool,
    counts: Arc<Mutex<ReplayCounts>>,
) -> ReplayedModel {
    let pair = ModelPair::separate(Arc::clone(&stable.model), Arc::clone(&candidate.model));
    let takes_many_rows = pair.takes_many_rows();
    let count = move |outputs: Vec<Tensor>| {
        let rows = row_count(&outputs, takes_many_rows);
        let [live, shadow] = ModelPair::outputs_by_model(&outputs).map(|outputs| responses(&outputs, rows));
        for (live, shadow) in live.iter().zip(&shadow) {
            let (verdicts, details) = compare(live, shadow, &comparison, &classes, nan_is_missing);
            let mut counts = counts.lock();
            counts.compared += 1;
            counts.details.merge(&details);
            counts.agreed += u64::from(verdicts.iter().all(|verdict| verdict.difference.is_none()));
        }
        outputs
    };

    ReplayedModel {
        model: Arc::new(MapOutputs(Arc::new(pair), count)),
        versions: vec![stable.model, candidate.model],
        named_matrices: [candidate.named_matrices, stable.named_matrices].concat(),
        ..candidate
    }
}

/// Splits the outputs of one run into a response for each row.
fn responses(outputs: &[Tensor], rows: usize) -> Vec<ModelInferResponse> {
    let mut responses = vec![ModelInferResponse::default(); rows];
    for output in outputs {
        for (response, row) in responses.iter_mut().zip(output.split_rows(rows)) {
            let Tensor { name, element, shape, raw, .. } = row;
            let datatype = element.name().to_owned();
            response.outputs.push(InferOutputTensor { name, datatype, shape, ..Default::default() });
            response.raw_output_contents.push(raw);
        }
    }
    responses
}

/// The errors of loading, scoring and queries may quote rows, so only the node's log gets them.
fn failed(error: impl std::fmt::Display) -> ReplayProblem {
    crate::log(&format!("the rows of jobs cannot be replayed: {error}"));
    ReplayProblem::Failed
}

struct RowCount(u64);

impl RowReceiver for RowCount {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        self.0 += rows.num_rows() as u64;
        Ok(())
    }
}
