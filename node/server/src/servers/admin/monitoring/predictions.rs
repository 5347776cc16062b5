//! `ExplainPredictions`: the record of a prediction, which is its logged row with its label, its SHAP values and the
//! provenance of its version. A part that is unavailable has a note, and the others are still returned.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;
use starling_api::provenance;
use starling_domain::State;
use starling_domain::decision::Decision;
use starling_monitoring::explanations::Factors;
use starling_monitoring::inference_log::{Capture, NewestRows};
use starling_monitoring::quality::Quality;
use starling_proto::admin::{
    AnswerFactors, ExplainPredictionsRequest, ExplainPredictionsResponse, ExplainedPrediction,
};
use starling_resources::{Kind, all_of};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use super::logged_rows::{self, LoggedRow};
use super::{explain, factors};
use crate::caller::Caller;
use crate::node::Node;
use crate::servers::admin::invalid;
use crate::stored_versions;

const ROWS_MAX: u32 = 20;
const LABELS_TIMEOUT: Duration = Duration::from_secs(10);
/// For the factors of all rows together.
const FACTORS_TIMEOUT: Duration = Duration::from_mins(1);
/// Longest wait for this node to catch up with the Raft log, in which the version may just have been pushed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The logged time of a request is within an hour of its arrival.
const ARRIVAL_WINDOW_US: u64 = 3_600_000_000;
/// Name of the SQL table. It begins with `_` for a model of the same name.
const GROUND_TRUTH: &str = "ground_truth";

#[derive(Deserialize)]
struct LabelRow {
    decision: String,
    row: u32,
    label: Option<String>,
    value: Option<f64>,
    is_default: bool,
}

pub(crate) async fn explain(
    node: Arc<Node>,
    request: ExplainPredictionsRequest,
    caller: Caller,
) -> Result<ExplainPredictionsResponse, Status> {
    let running = node.running()?;
    let (model, condition) = model_and_condition(&node, &request, &caller).await?;
    let limit = if request.limit == 0 { ROWS_MAX } else { request.limit.min(ROWS_MAX) };
    let search = running.inference_log.find_newest(&model, condition, request.row, limit as usize);
    let NewestRows { matches, rows: keys, mut notes } = Box::pin(search).await?;
    let rows = logged_rows::read(&node, &model, &keys, request.thumbnails).await?;

    let applied = running.consensus.linearize(CATCH_UP_TIMEOUT).await;
    let state = applied.map_or_else(|_| running.consensus.applied().state, |applied| applied.state);
    if rows.is_empty() {
        // The log outlives its model, so an unknown model is an error only without a match.
        if request.decision.is_empty() {
            stored_versions::named(&state, &model)?;
        }
        notes.push(no_match_reason(&state, &model));
        notes.extend(
            request.row.map(|row| format!("the request may also have no row {row}, as rows count from 0")),
        );
        return Ok(ExplainPredictionsResponse { model, matches: 0, notes, predictions: Vec::new() });
    }

    let mut predictions = Vec::from_iter(rows.iter().map(|row| with_version(&state, row)));
    if request.labels {
        Box::pin(add_labels(&node, &state, &model, &rows, &mut predictions)).await;
    }
    if request.factors && is_declared::<Factors>(&state, &model) {
        Box::pin(add_factors(&node, &state, &rows, &mut predictions)).await;
    } else if request.factors {
        for prediction in &mut predictions {
            "the model's manifest has no `explanations`".clone_into(&mut prediction.factors_note);
        }
    }
    Ok(ExplainPredictionsResponse { model, matches, notes, predictions })
}

/// Also checks that the caller may see the model.
async fn model_and_condition(
    node: &Node,
    request: &ExplainPredictionsRequest,
    caller: &Caller,
) -> Result<(String, String), Status> {
    match [&request.decision, &request.model, &request.condition].map(String::is_empty) {
        [true, false, false] => {
            return Ok((caller.models.parse(&request.model)?.to_string(), request.condition.clone()));
        }
        [false, true, true] => {}
        _ => return Err(Status::invalid_argument("specify a prediction id, or a model and a condition")),
    }

    let decision: Decision = request.decision.parse().map_err(invalid)?;
    let model = explain::model_name(node.running()?, &decision, caller.timeout).await?;
    caller.models.check_prediction(&model)?;
    let mut condition = format!("decision = '{decision}'");
    if request.arrived_unix_us > 0 {
        let from = request.arrived_unix_us.saturating_sub(ARRIVAL_WINDOW_US);
        let until = request.arrived_unix_us.saturating_add(ARRIVAL_WINDOW_US);
        condition +=
            &format!(" AND time BETWEEN to_timestamp_micros({from}) AND to_timestamp_micros({until})");
    }
    Ok((model, condition))
}

fn is_declared<K: Kind>(state: &State, model: &str) -> bool {
    all_of::<K>(state).any(|resource| resource.key.name.as_str() == model)
}

fn no_match_reason(state: &State, model: &str) -> String {
    let causes = "a prediction may be missing because of sampling (`capture.sample`), retention \
                  (`capture.retention`) or erasure (`starling forget`)";
    if is_declared::<Capture>(state, model) {
        return format!("no logged row matches; {causes}");
    }
    format!("model '{model}' logs no predictions; add `capture: {{}}` to its manifest")
}

fn with_version(state: &State, row: &LoggedRow) -> ExplainedPrediction {
    let mut prediction =
        ExplainedPrediction { columns: row.columns.clone(), ..ExplainedPrediction::default() };
    match row.version(state) {
        Ok((_, version)) => {
            prediction.sha256 = version.digest.to_string();
            prediction.provenance = version.provenance.as_ref().map(provenance::to_wire);
            if prediction.provenance.is_none() {
                "it was pushed before versions had notes; `starling events` shows who pushed it"
                    .clone_into(&mut prediction.version_note);
            }
        }
        Err(status) => {
            prediction.version_note = format!("{}; `starling events` shows its push", status.message())
        }
    }
    prediction
}

async fn add_labels(
    node: &Node,
    state: &State,
    model: &str,
    rows: &[LoggedRow],
    predictions: &mut [ExplainedPrediction],
) {
    let after = Quality::from_model(state, model).and_then(|quality| quality.after);
    let now = Timestamp::now();
    let pending_until = |row: &LoggedRow| row.time.checked_add(after?.0).ok().filter(|end| *end > now);
    let due = Vec::from_iter(rows.iter().filter(|row| row.is_ok && pending_until(row).is_none()));
    let found = read_labels(node, model, &due).await;
    let unlabeled = after.map_or_else(
        || "no label has arrived".to_owned(),
        |after| format!("no label arrived within {after}"),
    );

    for (row, prediction) in rows.iter().zip(predictions) {
        prediction.label_note = match (pending_until(row), &found) {
            _ if !row.is_ok => "a failed request has no label".to_owned(),
            (Some(end), _) => format!("the label is final at {end:.0}, because of `quality.after`"),
            (None, Err(status)) => format!("the labels cannot be read: {}", status.message()),
            (None, Ok((labels, notes))) => {
                let id = row.decision.to_string();
                if let Some(label) = labels.iter().find(|label| label.decision == id && label.row == row.row)
                {
                    prediction.label.clone_from(&label.label);
                    prediction.value = label.value;
                    prediction.is_default = label.is_default;
                    if !label.is_default {
                        continue;
                    }
                }
                // The notes may say why, such as an unavailable node.
                [std::slice::from_ref(&unlabeled), notes.as_slice()].concat().join("; ")
            }
        };
    }
}

/// Returns the labels and the query's notes. `rows` begins with the newest.
async fn read_labels(
    node: &Node,
    model: &str,
    rows: &[&LoggedRow],
) -> Result<(Vec<LabelRow>, Vec<String>), Status> {
    let (Some(newest), Some(oldest)) = (rows.first(), rows.last()) else { return Ok(Default::default()) };
    let prefix = if model == GROUND_TRUTH { "_" } else { "" };
    let keys = rows.iter().map(|row| format!("decision = '{}' AND \"row\" = {}", row.decision, row.row));
    let sql = format!(
        "SELECT decision, \"row\", label, value, is_default FROM {prefix}{GROUND_TRUTH} WHERE model = '{model}' \
         AND predicted_at >= '{}' AND predicted_at <= '{}' AND ({})",
        oldest.time,
        newest.time,
        Vec::from_iter(keys).join(" OR ")
    );
    let (labels, mut notes) = timeout(LABELS_TIMEOUT, logged_rows::query(node, model, sql)).await.map_err(|_| {
        Status::deadline_exceeded(format!(
            "that takes more than {LABELS_TIMEOUT:?}; select them from `ground_truth` with `starling query`"
        ))
    })??;

    // The join sees only these predictions, so its notes on labels without a prediction would mislead. Those that count
    // predictions, as for a conflict, stay.
    let join_prefix = format!("{GROUND_TRUTH} of {model}: ");
    notes.retain(|note| {
        note.strip_prefix(&join_prefix).is_none_or(|text| text.split(' ').nth(1) == Some("predictions"))
    });
    Ok((labels, notes))
}

/// Replays each run of consecutive rows of a request together.
async fn add_factors(
    node: &Node,
    state: &State,
    rows: &[LoggedRow],
    predictions: &mut [ExplainedPrediction],
) {
    let deadline = Instant::now() + FACTORS_TIMEOUT;
    let runs =
        Vec::from_iter(rows.chunk_by(|one, next| one.decision == next.decision && one.row + 1 == next.row));
    let mut predictions = predictions.iter_mut();
    for run in runs {
        let computed = factors::for_rows(node, state, &run[0], Some(run.len() as u32), 0);
        let computed = timeout_at(deadline, Box::pin(computed)).await.unwrap_or_else(|_| {
            Err(Status::deadline_exceeded(format!(
                "they were not computed within {FACTORS_TIMEOUT:?}; use `starling explain {} --factors`",
                run[0].decision
            )))
        });

        for (index, prediction) in predictions.by_ref().take(run.len()).enumerate() {
            match computed.as_ref().map(|response| response.factors.as_ref()) {
                Ok(Some(AnswerFactors { background, without, rows })) if rows.len() == run.len() => {
                    prediction.factors = Some(AnswerFactors {
                        background: background.clone(),
                        without: without.clone(),
                        rows: vec![rows[index].clone()],
                    });
                }
                Ok(_) => "some rows of the request cannot be replayed; choose one with --row"
                    .clone_into(&mut prediction.factors_note),
                Err(status) => status.message().clone_into(&mut prediction.factors_note),
            }
        }
    }
}
