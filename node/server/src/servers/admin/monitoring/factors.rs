//! `DecisionFactors`, `ModelFactors` and `FactorBackground`: SHAP values of a model's predictions. A worker
//! process replays the requests from the inference log.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use prost::Message;
use serde_json::Value;
use starling_domain::decision::Decision;
use starling_domain::{Model, State, Version};
use starling_engine::explanations::FactorOptions;
use starling_monitoring::explanations::worker_protocol::{ExplainTask, explain};
use starling_monitoring::inference_log::{LoggedCases, VersionBackground, recorded_inputs, redacted_names};
use starling_proto::admin::factor_background_response::Group;
use starling_proto::admin::model_factors_response::Version as OfVersion;
use starling_proto::admin::{
    AnswerFactors, DecisionFactorsRequest, DecisionFactorsResponse, Factor, FactorBackgroundRequest,
    FactorBackgroundResponse, ModelFactorsRequest, ModelFactorsResponse, RowFactors,
};
use starling_proto::inference::ModelInferRequest;
use starling_serving::explanations::seed_of;
use tonic::Status;

use super::logged_rows::{self, LoggedRow};
use crate::caller::Caller;
use crate::node::{Node, RunningNode};
use crate::servers::admin::invalid;
use crate::stored_versions::{access, local_model, named, python_on_cpu, version_of};

/// Number of logged rows to average over. They are sampled at random from the newest `NEWEST_ROWS` rows.
const SAMPLE_ROWS: usize = 100;
const NEWEST_ROWS: usize = 10_000;
/// Maximum number of versions to compare.
const VERSIONS_MAX: usize = 2;
/// Allows for rounding in FP32 when a replay is compared with the logged output.
const RELATIVE_TOLERANCE: f64 = 1e-4;

/// The rows to explain. The other fields are those of [`ExplainTask`].
#[derive(Default)]
struct Replay {
    request: ModelInferRequest,
    seed: u64,
    parameters_from: Option<PathBuf>,
    redacted: Vec<String>,
}

/// Computes the SHAP values of one logged prediction.
pub(crate) async fn for_decision(
    node: Arc<Node>,
    request: DecisionFactorsRequest,
    caller: Caller,
) -> Result<DecisionFactorsResponse, Status> {
    let running = node.running()?;
    let decision = request.decision.parse::<Decision>().map_err(invalid)?;
    let state = running.consensus.applied().state;
    let model = state.models.iter().find(|model| model.id == decision.model_id);
    let model = model.ok_or_else(|| Status::not_found("the model of this prediction was deleted"))?;
    caller.models.check_prediction(model.name.as_str())?;

    let name = model.name.as_str();
    let condition = format!("decision = '{decision}' AND outcome = 'OK'");
    let found = Box::pin(running.inference_log.find_newest(name, condition, None, 1)).await?;
    let rows = logged_rows::read(&node, name, &found.rows, true).await?;
    let first = rows.first().ok_or_else(|| {
        Status::not_found(
            "this prediction is not in the inference log; only the predictions of a model with `capture` are logged",
        )
    })?;
    Box::pin(for_rows(&node, &state, first, None, request.top)).await
}

/// Computes the SHAP values of `count` rows of a request from `first` on, or of all further rows. A `top` of 0 means
/// as many factors as the model declares.
pub(super) async fn for_rows(
    node: &Node,
    state: &State,
    first: &LoggedRow,
    count: Option<u32>,
    top: u32,
) -> Result<DecisionFactorsResponse, Status> {
    if !first.is_ok {
        return Err(Status::failed_precondition("a failed request has no SHAP values"));
    }
    let running = node.running()?;
    let (model, version) = first.version(state)?;
    let background = background_of(running, state, model, version).await?;
    let top = match top {
        0 => background.factors.top,
        wanted => wanted.min(background.factors.top),
    };

    let LoggedRow { decision, row, time, .. } = first;
    let limit = count.map(|count| format!(" LIMIT {count}")).unwrap_or_default();
    let name = model.name.as_str();
    let of_request = format!("FROM \"{name}\" WHERE time = '{time}' AND decision = '{decision}'");
    let chosen = format!("{of_request} AND \"row\" >= {row} ORDER BY \"row\"{limit}");
    let rows = running.inference_log.rows(name, format!("SELECT * {chosen}")).await?;
    let (request, _) = rebuild_request(&rows, state, model, version).await?;

    // The log stores a large parameter only in the first row of its request.
    let first_row = if *row == 0 {
        rows
    } else {
        running.inference_log.rows(name, format!("SELECT * {of_request} ORDER BY \"row\" LIMIT 1")).await?
    };
    let replay = Replay {
        request,
        // Each row of a request has the seed of the row before it plus 1, as when it was served.
        seed: seed_of(decision).wrapping_add(u64::from(*row)),
        parameters_from: Some(first_row.file().to_owned()),
        redacted: redacted_names(state, name),
    };
    let has_lost_originals = version.input_forms.takes_sent && !replay.redacted.is_empty();
    let factors = compute_factors(node, model, version, background, replay, top as usize).await?;

    // Such a log cannot distinguish a value that only pydantic converts from a missing one. Only the output shows it.
    if has_lost_originals {
        let sql = format!("SELECT outputs {chosen}");
        let (logged, _) = logged_rows::query::<Value>(node, name, sql).await?;
        if factors.rows.iter().zip(&logged).any(|(found, logged)| contradicts(found, &logged["outputs"])) {
            return Err(Status::failed_precondition(
                "the replay gives another output than the logged one, and `capture` keeps some sent values out of the inference log; request `factors` with the prediction",
            ));
        }
    }

    Ok(DecisionFactorsResponse {
        model: model.name.to_string(),
        version: version.label.to_string(),
        factors: Some(factors),
    })
}

/// Whether the factors add up to another number than the logged output. False if the log does not have that number.
fn contradicts(row: &RowFactors, outputs: &Value) -> bool {
    let element = || {
        let (name, position) = row.output.strip_suffix(']')?.rsplit_once('[')?;
        outputs[name][position.parse::<usize>().ok()?.checked_sub(1)?].as_f64()
    };
    let Some(logged) = outputs[row.output.as_str()].as_f64().or_else(element) else { return false };
    let total = row.base + row.others + row.factors.iter().map(|factor| factor.value).sum::<f64>();
    row.scale == "answer" && (total - logged).abs() > RELATIVE_TOLERANCE * logged.abs().max(row.base.abs())
}

/// Computes each requested version's feature importance over a sample of the logged requests.
pub(crate) async fn for_model(
    node: Arc<Node>,
    request: ModelFactorsRequest,
) -> Result<ModelFactorsResponse, Status> {
    let running = node.running()?;
    let state = running.consensus.applied().state;
    let model = named(&state, &request.model)?;
    if request.versions.len() > VERSIONS_MAX {
        return Err(Status::invalid_argument(format!("versions: {VERSIONS_MAX} can be compared at most")));
    }

    let versions: Vec<Arc<Version>> = if request.versions.is_empty() {
        vec![version_of(&state, model, "")?]
    } else {
        request.versions.iter().map(|wanted| version_of(&state, model, wanted)).collect::<Result<_, _>>()?
    };
    let mut compared = Vec::with_capacity(versions.len());
    for version in versions {
        let mut background = background_of(running, &state, model, &version).await?;
        // The importance of a feature counts its effects in both directions.
        background.factors.direction = None;
        compared.push((version, background));
    }

    let sql = format!(
        "SELECT * FROM (SELECT * FROM \"{}\" WHERE outcome = 'OK' ORDER BY time DESC LIMIT {NEWEST_ROWS}) ORDER BY random() LIMIT {SAMPLE_ROWS}",
        model.name
    );
    let rows = running.inference_log.rows(model.name.as_str(), sql).await?;
    let mut answer = ModelFactorsResponse::default();
    for (version, background) in compared {
        let (request, count) = rebuild_request(&rows, &state, model, &version).await?;
        let all_factors = usize::MAX;
        let replay = Replay { request, ..Replay::default() };
        let AnswerFactors { background, without, rows } =
            compute_factors(&node, model, &version, background, replay, all_factors).await?;
        let label = version.label.to_string();
        let means = means(&rows);
        answer.versions.push(OfVersion { label, background, rows: count, means, without });
    }

    Ok(answer)
}

pub(crate) async fn background(
    node: Arc<Node>,
    request: FactorBackgroundRequest,
) -> Result<FactorBackgroundResponse, Status> {
    let running = node.running()?;
    let state = running.consensus.applied().state;
    let model = named(&state, &request.model)?;
    let version = version_of(&state, model, &request.version)?;
    let VersionBackground { factors, sha256, inputs } =
        background_of(running, &state, model, &version).await?;
    let FactorOptions { output, class, direction, groups } = factors.options();
    Ok(FactorBackgroundResponse {
        version: version.label.to_string(),
        top: factors.top,
        groups: groups.into_iter().map(|(name, inputs)| Group { name, inputs }).collect(),
        sha256,
        inputs: inputs.encode_to_vec().into(),
        output,
        class,
        direction: direction.name().to_owned(),
    })
}

async fn background_of(
    running: &RunningNode,
    state: &State,
    model: &Model,
    version: &Version,
) -> Result<VersionBackground, Status> {
    running.inference_log.background(state, model, version).await.map_err(Status::failed_precondition)
}

/// Returns the logged request, with the number of its rows.
async fn rebuild_request(
    rows: &LoggedCases,
    state: &State,
    model: &Model,
    version: &Version,
) -> Result<(ModelInferRequest, u32), Status> {
    let mut inputs = recorded_inputs(state, model.name.as_str(), version);
    // A pydantic model also gets the values as they were sent, in an input after the registered ones.
    let complete = version.input_forms.complete(&version.signature);
    inputs.extend_from_slice(&complete.inputs[version.signature.inputs.len()..]);

    let is_recorded = |name: &str| inputs.iter().any(|input| input.name == name);
    let required = version.signature.essential_inputs();
    if let Some(unlogged) = required.map(|spec| spec.name.as_str()).find(|name| !is_recorded(name)) {
        return Err(Status::failed_precondition(format!(
            "the model needs the input '{unlogged}', and `capture` keeps it out of the inference log; request `factors` with the prediction"
        )));
    }
    let cases = rows.cases(inputs).await?;
    match cases.inputs {
        Some(request) if !cases.decisions.is_empty() => Ok((request, cases.decisions.len() as u32)),
        _ => Err(Status::failed_precondition(match cases.unfit.as_str() {
            "" => format!("the inference log has no predictions of model '{}'", model.name),
            reason => format!("the logged request does not fit version {}: {reason}", version.label),
        })),
    }
}

/// Runs the worker process. `top` is the maximum number of factors for each row.
async fn compute_factors(
    node: &Node,
    model_entry: &Model,
    version: &Version,
    background: VersionBackground,
    replay: Replay,
    top: usize,
) -> Result<AnswerFactors, Status> {
    let Replay { request, seed, parameters_from, redacted } = replay;
    let model = local_model(node, version).await?;
    let python = python_on_cpu(node, model_entry.name.as_str(), version);
    let VersionBackground { factors, sha256, inputs } = background;
    let task = ExplainTask {
        remote: access(node, model_entry.name.as_str(), &model),
        model,
        folder: PathBuf::new(),
        options: factors.options(),
        top,
        seed,
        parameters_from,
        redacted,
        preload_libraries: node.settings.preload_libraries.iter().map(Into::into).collect(),
        custom_op_libraries: node.settings.custom_op_libraries.iter().map(Into::into).collect(),
        python,
        signature: version.input_forms.complete(&version.signature).into_owned(),
    };
    let factors = explain(task, &request, &inputs).await.map_err(Status::failed_precondition)?;
    Ok(AnswerFactors { background: sha256, ..factors })
}

/// Mean absolute SHAP value of each input, the largest first.
fn means(rows: &[RowFactors]) -> Vec<Factor> {
    let mut sums: BTreeMap<&str, f64> = BTreeMap::new();
    for factor in rows.iter().flat_map(|row| &row.factors) {
        *sums.entry(&factor.input).or_default() += factor.value.abs();
    }
    let mean = |(input, sum): (&str, f64)| Factor { input: input.to_owned(), value: sum / rows.len() as f64 };
    let mut means: Vec<Factor> = sums.into_iter().map(mean).collect();
    means.sort_by(|one, other| other.value.total_cmp(&one.value));
    means
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_input_matters_by_how_far_it_moves_answers_in_either_direction() {
        let row = |factors: &[(&str, f64)]| RowFactors {
            factors: factors
                .iter()
                .map(|(input, value)| Factor { input: (*input).to_owned(), value: *value })
                .collect(),
            ..RowFactors::default()
        };
        let rows = [row(&[("debt", 0.5), ("age", -0.25)]), row(&[("debt", -1.5)])];
        let found = means(&rows).into_iter().map(|factor| (factor.input, factor.value)).collect::<Vec<_>>();
        assert_eq!(found, [("debt".to_owned(), 1.0), ("age".to_owned(), 0.125)]);
    }
}
