//! `Explain` shows why a request was routed to its version (a *decision*), from the prediction id and the event
//! history, or which version a routing key would get now. Every node has all events, so every node can respond.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use starling_domain::decision::Decision;
use starling_domain::{Epoch, LogIndex, State};
use starling_jobs::Job;
use starling_monitoring::feedback::label::BATCH_NODE;
use starling_proto::admin::{ExplainRequest, ExplainStep, Explanation as ExplanationWire};
use starling_proto::inference::InferParameter;
use starling_resources::all_of;
use starling_rollouts::rollout::explain::{
    ExplainError, Explanation, explain as explain_decision, explain_key, model_of, routed_model,
};
use starling_serving::ParameterMap;
use starling_serving::routing::routing_table::RoutedModel;
use starling_serving::routing::rule_matching::Attributes;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::node::{Node, RunningNode};
use crate::servers::admin::events::pages::{reader, unreadable};
use crate::servers::admin::invalid;

/// Limits the number of requests that replay the history at the same time.
static REPLAY_PERMITS: Semaphore = Semaphore::const_new(2);

pub(crate) async fn explain(
    node: Arc<Node>,
    request: ExplainRequest,
    timeout: Duration,
) -> Result<ExplanationWire, Status> {
    let running = node.running()?;
    let explanation = match request.decision.as_str() {
        "" => for_key(running, &request, timeout).await?,
        id => {
            let decision: Decision = id.parse().map_err(invalid)?;
            if decision.node == BATCH_NODE {
                return for_job(running, &decision, timeout).await;
            }
            for_decision(running, decision, timeout).await?
        }
    };
    Ok(wire(&explanation))
}

/// The name of a prediction's model, even if that model was deleted.
pub(super) async fn model_name(
    running: &RunningNode,
    decision: &Decision,
    timeout: Duration,
) -> Result<String, Status> {
    let name_in = |state: &State| {
        state.models.iter().find(|model| model.id == decision.model_id).map(|model| model.name.to_string())
    };
    if let Some(name) = name_in(&running.consensus.applied().state) {
        return Ok(name);
    }

    // The upper half of a job's sequence number is the log index at which its run was planned.
    let index = if decision.node == BATCH_NODE { decision.sequence >> 32 } else { decision.epoch.get() };
    check_reached(running, index)?;
    name_in(&state_at(running, LogIndex::new(index), timeout).await?).ok_or_else(|| {
        error_status(&ExplainError::UnknownModel { model_id: decision.model_id, epoch: Epoch::new(index) })
    })
}

/// A batch job does not route. Its ids have the job's `uid` instead of an epoch.
async fn for_job(
    running: &RunningNode,
    decision: &Decision,
    timeout: Duration,
) -> Result<ExplanationWire, Status> {
    let model = model_name(running, decision, timeout).await?;
    let state = running.consensus.applied().state;
    let job = all_of::<Job>(&state).find(|job| job.uid.get() == decision.epoch.get());
    let job = job.map_or_else(|| "a deleted job".to_owned(), |job| format!("the job {}", job.key.name));
    let says = format!("{job} made it, with the version of its run");
    let step = ExplainStep { kind: "job".to_owned(), says, ..ExplainStep::default() };
    Ok(ExplanationWire { model, steps: vec![step], ..ExplanationWire::default() })
}

fn check_reached(running: &RunningNode, epoch: u64) -> Result<(), Status> {
    let applied = running.consensus.applied().index;
    if epoch > applied.get() {
        return Err(Status::not_found(format!(
            "the id names revision {epoch}, but this node has only reached log index {applied}; try another \
             node, or check whether the id is from another cluster"
        )));
    }
    Ok(())
}

async fn for_decision(
    running: &RunningNode,
    decision: Decision,
    timeout: Duration,
) -> Result<Explanation, Status> {
    let epoch = decision.epoch.get();
    check_reached(running, epoch)?;
    let applied = running.consensus.applied();
    // Most requests are about the current epoch, which needs no history.
    if let Ok(model) = model_of(&applied.state, &decision)
        && model.epoch() == epoch
    {
        return explain_decision(&model, &decision).map_err(|error| error_status(&error));
    }
    let state = state_at(running, LogIndex::new(epoch), timeout).await?;
    let model = model_of(&state, &decision).map_err(|error| error_status(&error))?;
    explain_decision(&model, &decision).map_err(|error| error_status(&error))
}

async fn for_key(
    running: &RunningNode,
    request: &ExplainRequest,
    timeout: Duration,
) -> Result<Explanation, Status> {
    if request.model.is_empty() || request.key.is_empty() {
        return Err(Status::invalid_argument("specify a prediction id, or a model and a key"));
    }

    let applied = running.consensus.applied();
    let model = match request.at_index {
        0 => routed_model(&applied.state, &request.model),
        at if at > applied.index.get() => {
            return Err(Status::not_found(format!(
                "at_index: {at} is in the future; this node has reached log index {}",
                applied.index
            )));
        }
        at => routed_model(&state_at(running, LogIndex::new(at), timeout).await?, &request.model),
    };

    let model: Arc<RoutedModel> = model.ok_or_else(|| {
        if applied.state.models.get(&request.model).is_some() && request.at_index > 0 {
            return Status::not_found(format!(
                "at_index: model '{}' did not exist yet at log index {}; `starling events` shows when it \
                 was created",
                request.model, request.at_index
            ));
        }
        Status::not_found(format!(
            "model '{}' is not found; `starling get models` lists the models",
            request.model
        ))
    })?;

    let parameters = parameters(&request.parameters);
    let metadata = metadata(&request.metadata)?;
    let attributes = Attributes { parameters: Some(&parameters), metadata: Some(&metadata) };
    explain_key(&model, &request.key, attributes).map_err(|error| error_status(&error))
}

fn parameters(texts: &BTreeMap<String, String>) -> ParameterMap {
    texts.iter().map(|(name, text)| (name.clone(), InferParameter::text(text))).collect()
}

fn metadata(texts: &BTreeMap<String, String>) -> Result<HeaderMap, Status> {
    let mut headers = HeaderMap::with_capacity(texts.len());
    for (name, text) in texts {
        let invalid =
            || Status::invalid_argument(format!("metadata.{name}: is not a valid metadata name and value"));
        let header: HeaderName = name.parse().map_err(|_| invalid())?;
        headers.insert(header, HeaderValue::from_str(text).map_err(|_| invalid())?);
    }
    Ok(headers)
}

/// Rebuilds the state at an index. It is complete for routes, but not for rewards.
async fn state_at(running: &RunningNode, index: LogIndex, timeout: Duration) -> Result<State, Status> {
    let events = reader(running).await?;
    let rebuilt = async {
        // The semaphore is never closed.
        let permit = REPLAY_PERMITS.acquire().await;
        events.state_at(index, timeout / 2, permit).await
    };
    // Time out just before the caller's deadline, so that the caller gets an error that advises a retry.
    let rebuilt = tokio::time::timeout(timeout * 9 / 10, rebuilt).await.map_err(|_| {
        Status::unavailable(
            "this node is still writing the checkpoints of its history; try again in a minute",
        )
    })?;
    rebuilt.map_err(|error| unreadable(&error))?.map_err(|lost| {
        Status::out_of_range(format!(
            "the routes at log index {index} cannot be known, because {lost} are lost"
        ))
    })
}

fn error_status(error: &ExplainError) -> Status {
    match error {
        ExplainError::NoRoute(_) => Status::failed_precondition(error.to_string()),
        _ => Status::not_found(error.to_string()),
    }
}

fn wire(explanation: &Explanation) -> ExplanationWire {
    let steps = explanation.steps.iter().map(|step| {
        let draw = step.draw();
        ExplainStep {
            kind: step.kind().to_owned(),
            says: step.to_string(),
            bucket: draw.map(|(bucket, _, _)| bucket.get()),
            from: draw.map(|(_, from, _)| from),
            until: draw.map(|(_, _, until)| until),
        }
    });
    let mut wire = ExplanationWire {
        model: explanation.model.to_string(),
        epoch: explanation.epoch.get(),
        steps: steps.collect(),
        ..ExplanationWire::default()
    };
    if let Some(chosen) = &explanation.chosen {
        wire.version.clone_from(&chosen.label);
        wire.ordinal = chosen.ordinal.get();
        wire.propensity = chosen.propensity;
        wire.rollout = chosen.rollout.as_ref().map(ToString::to_string).unwrap_or_default();
        wire.arm = chosen.arm.clone().unwrap_or_default();
    }
    wire
}
