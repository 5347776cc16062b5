//! `Explain` reconstructs a past decision from its id and the event history, or shows what a routing key
//! would get now. Every node has all events, so every node can answer.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use starling_control::rollout::explain::{
    ExplainError, Explanation, explain as explain_decision, explain_key, model_of, routed_model,
};
use starling_domain::decision::Decision;
use starling_domain::{EntryContext, LogIndex, State};
use starling_proto::admin::{ExplainRequest, ExplainStep, Explanation as ExplanationWire};
use starling_proto::inference::InferParameter;
use starling_raft::log::history::HistoryRecord;
use starling_serving::ParameterMap;
use starling_serving::routing::routing_table::RoutedModel;
use starling_serving::routing::rule_matching::Attributes;
use tokio::sync::Semaphore;
use tonic::Status;

use super::invalid;
use super::pages::{EventFilter, page};
use crate::servers::Node;
use crate::servers::node::RunningNode;

/// Number of events that are read at a time.
const PAGE: usize = 16_384;
/// Most events that one request reads, which takes some seconds of one core.
const EVENTS_MAX: usize = 2_000_000;
/// Limits the number of requests that read the whole history at the same time.
static FOLDS: Semaphore = Semaphore::const_new(2);

pub(super) async fn explain(node: Arc<Node>, request: ExplainRequest) -> Result<ExplanationWire, Status> {
    let running = node.running()?;
    let explanation = match request.decision.as_str() {
        "" => of_key(running, &request).await?,
        id => of_decision(running, id.parse().map_err(invalid)?).await?,
    };
    Ok(wire(&explanation))
}

async fn of_decision(running: &RunningNode, decision: Decision) -> Result<Explanation, Status> {
    let applied = running.consensus.applied();
    let epoch = decision.epoch.get();
    if epoch > applied.index.get() {
        return Err(Status::not_found(format!(
            "the id says epoch {epoch}, and this node has come to log index {}; ask another node, or is it of another cluster?",
            applied.index
        )));
    }
    // Most requests are about the current epoch, which needs no history.
    if let Ok(model) = model_of(&applied.state, &decision)
        && model.epoch() == epoch
    {
        return explain_decision(&model, &decision).map_err(|error| refusal(&error));
    }
    let state = state_at(running, LogIndex::new(epoch)).await?;
    let model = model_of(&state, &decision).map_err(|error| refusal(&error))?;
    explain_decision(&model, &decision).map_err(|error| refusal(&error))
}

async fn of_key(running: &RunningNode, request: &ExplainRequest) -> Result<Explanation, Status> {
    if request.model.is_empty() || request.key.is_empty() {
        return Err(Status::invalid_argument("name a decision, or a model and a key"));
    }
    let applied = running.consensus.applied();
    let model = match request.at_index {
        0 => routed_model(&applied.state, &request.model),
        at if at > applied.index.get() => {
            return Err(Status::not_found(format!(
                "at_index: {at} lies ahead; this node has come to log index {}",
                applied.index
            )));
        }
        at => routed_model(&state_at(running, LogIndex::new(at)).await?, &request.model),
    };
    let model: Arc<RoutedModel> = model.ok_or_else(|| {
        if applied.state.models.get(&request.model).is_some() && request.at_index > 0 {
            return Status::not_found(format!(
                "at_index: model '{}' was not there yet at log index {}; `starling events` shows since when it is",
                request.model, request.at_index
            ));
        }
        Status::not_found(format!(
            "model '{}' is not found; `starling get models` lists what there is",
            request.model
        ))
    })?;
    let (parameters, metadata) = (parameters(&request.parameters), metadata(&request.metadata)?);
    let attributes = Attributes { parameters: Some(&parameters), metadata: Some(&metadata) };
    explain_key(&model, &request.key, attributes).map_err(|error| refusal(&error))
}

fn parameters(texts: &BTreeMap<String, String>) -> ParameterMap {
    texts.iter().map(|(name, text)| (name.clone(), InferParameter::text(text))).collect()
}

fn metadata(texts: &BTreeMap<String, String>) -> Result<HeaderMap, Status> {
    let mut headers = HeaderMap::with_capacity(texts.len());
    for (name, text) in texts {
        let wrong = || Status::invalid_argument(format!("metadata.{name}: is no name and text of metadata"));
        let header: HeaderName = name.parse().map_err(|_| wrong())?;
        headers.insert(header, HeaderValue::from_str(text).map_err(|_| wrong())?);
    }
    Ok(headers)
}

/// Rebuilds the state at an index from the audited events. It is complete for routes, but not for rewards.
/// The caller sets a deadline.
async fn state_at(running: &RunningNode, index: LogIndex) -> Result<State, Status> {
    let _turn = FOLDS.try_acquire().map_err(|_| {
        Status::resource_exhausted("this node is walking through its history for others already; try again")
    })?;
    let mut past = Past { index, state: State::default(), events: 0 };
    let mut from = Some(0);
    while let Some(next) = from {
        from = past.take(
            page(running, EventFilter::Audit, next, PAGE, std::time::Duration::from_secs(30)).await?.records,
        )?;
    }
    Ok(past.state)
}

/// A state that is being rebuilt up to an index.
struct Past {
    index: LogIndex,
    state: State,
    events: usize,
}

impl Past {
    /// Applies a page of audited events. Returns the index of the next page; `None` if the state is complete.
    /// Fails after [`EVENTS_MAX`] events.
    fn take(&mut self, page: Vec<HistoryRecord>) -> Result<Option<u64>, Status> {
        let last = page.last().map(|record| record.log_index);
        self.events += page.len();
        for record in page.into_iter().take_while(|record| record.log_index <= self.index) {
            let context = EntryContext {
                log_index: record.log_index,
                log_time: record.log_time,
                wall_time: record.wall_time,
                principal: record.principal,
                request_id: record.request_id,
            };
            self.state.evolve(&context, &record.event);
        }
        if self.state.cluster.id.is_none() {
            return Err(Status::out_of_range(
                "this node does not keep the beginning of the history, so a past state cannot be folded",
            ));
        }
        let next = last.filter(|last| *last < self.index).map(|last| last.get() + 1);
        if next.is_some() && self.events > EVENTS_MAX {
            return Err(Status::out_of_range(format!(
                "there are more than {EVENTS_MAX} events before log index {}; they are not walked through for one answer",
                self.index
            )));
        }
        Ok(next)
    }
}

fn refusal(error: &ExplainError) -> Status {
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

#[cfg(test)]
mod tests {
    use starling_domain::{
        ClusterCommand, ClusterId, Command, FeatureLevel, LogTime, Principal, RequestId, WallTime,
    };
    use uuid::Uuid;

    use super::*;

    /// The history begins with the entry that founds a cluster, and one for each feature level up to the
    /// seventh.
    fn history() -> Vec<HistoryRecord> {
        let mut state = State::default();
        let cluster_id = ClusterId::new(Uuid::from_u128(1));
        let found = Command::Cluster(ClusterCommand::Found { cluster_id });
        let levels = (2..=7).map(|level| {
            Command::Cluster(ClusterCommand::RaiseFeatureLevel { level: FeatureLevel::new(level) })
        });
        let mut records = Vec::new();
        for (index, command) in (1..).zip(std::iter::once(found).chain(levels)) {
            let context = EntryContext {
                log_index: LogIndex::new(index),
                log_time: LogTime::from_micros(index),
                wall_time: WallTime::from_unix_micros(index),
                principal: Principal::local(),
                request_id: RequestId::new(Uuid::from_u128(index.into())),
            };
            let (events, _) = state.apply(&context, &command);
            records.extend(events.into_iter().map(|event| HistoryRecord::new(&context, event)));
        }
        records
    }

    #[test]
    fn a_past_state_is_folded_to_its_index_however_short_the_pages_are() {
        let history = history();
        for (index, level) in [(1, 1), (4, 4), (7, 7), (9, 7)] {
            let mut past = Past { index: LogIndex::new(index), state: State::default(), events: 0 };
            let mut from = Some(0);
            while let Some(next) = from {
                let page = history.iter().filter(|record| record.log_index.get() >= next).take(2).cloned();
                from = past.take(page.collect()).unwrap();
            }
            assert_eq!(past.state.cluster.feature_level, FeatureLevel::new(level), "at {index}");
        }
    }
}
