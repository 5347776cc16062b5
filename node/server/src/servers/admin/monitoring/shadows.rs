//! `ShadowExamples` returns mirrored requests for which a shadow version responded differently from the live version.
//! Each node keeps its own examples, and a call reads those of one node or of all.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::{Rollout, State};
use starling_monitoring::inference_log::names::is_match;
use starling_monitoring::inference_log::redacted_names;
use starling_proto::admin::{
    OutputDifference, ShadowExample as ShadowExampleWire, ShadowExamplesRequest, ShadowExamplesResponse,
    TensorExcerpt,
};
use starling_serving::request_schema::declared::has_mlserver_setting;
use starling_serving::shadowing::comparison::{OutputMismatch, OutputVerdict};
use starling_serving::shadowing::examples::{Excerpt, ShadowExample};
use tonic::Status;

use crate::caller::find_rollout;
use crate::node::{Node, RunningNode};
use crate::other_nodes::{OtherNode, query_selected};
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::errors::infer_status;

const LIMIT_DEFAULT: u32 = 32;
const LIMIT_MAX: u32 = 10_000;

pub(crate) async fn examples(
    node: Arc<Node>,
    request: ShadowExamplesRequest,
    models: ModelPatterns,
    timeout: Duration,
) -> Result<ShadowExamplesResponse, Status> {
    let running = node.running()?;
    let state = running.consensus.applied().state;
    let rollout = rollout_named(&state, &request.name);
    if rollout.is_some() {
        find_rollout(&state, &request.name, &models)?;
    } else {
        models.check(&request.name)?;
    }
    let query = |mut other: OtherNode| {
        let request = request.clone();
        async move { other.shadow_examples(request).await }
    };
    let local = || own(running, &request);
    let (answers, silent) =
        query_selected(running, timeout, request.node_id, request.all_nodes, local, query).await?;
    let mut examples: Vec<_> = answers.into_iter().flat_map(|answer| answer.examples).collect();
    if request.all_nodes {
        examples.sort_by_key(|example| Reverse(example.compared_unix_us));
        examples.truncate(limit(&request));
    }
    Ok(ShadowExamplesResponse { examples, silent })
}

/// The examples of this node.
pub(crate) fn own(
    running: &RunningNode,
    request: &ShadowExamplesRequest,
) -> Result<ShadowExamplesResponse, Status> {
    let state = running.consensus.applied().state;
    let rollout = rollout_named(&state, &request.name);
    let model = rollout.map_or(request.name.as_str(), |rollout| rollout.spec.model.as_str());
    let version = match rollout.and_then(|rollout| rollout.spec.candidate()) {
        Some(candidate) if request.version.is_empty() => candidate.to_string(),
        _ => request.version.clone(),
    };
    let since = rollout.map_or(0, |rollout| rollout.started_at.get());
    let found = running.inference.shadow_examples(model, &version, since, limit(request));
    let node_id = running.consensus.node_id().get();
    let found = found.map_err(|error| infer_status(&error))?;
    let redacted = redacted_names(&state, model);
    let mut examples = Vec::from_iter(found.into_iter().map(|example| wire(example, node_id, &redacted)));

    // The examples do not have the callers' names of renamed inputs.
    if !redacted.is_empty() && has_mlserver_setting(&state, model) {
        for input in examples.iter_mut().flat_map(|example| &mut example.inputs) {
            input.values.clear();
            input.cut = true;
        }
    }
    Ok(ShadowExamplesResponse { examples, silent: Vec::new() })
}

/// Returns the rollout with this name, unless a model has the same name, which takes precedence.
fn rollout_named<'a>(state: &'a State, name: &str) -> Option<&'a Arc<Rollout>> {
    if state.models.get(name).is_none() { state.rollouts.get(name) } else { None }
}

fn limit(request: &ShadowExamplesRequest) -> usize {
    let limit = if request.limit == 0 { LIMIT_DEFAULT } else { request.limit.min(LIMIT_MAX) };
    limit as usize
}

/// Leaves out the values of the `redacted` names.
fn wire(example: ShadowExample, node_id: u64, redacted: &[String]) -> ShadowExampleWire {
    ShadowExampleWire {
        node_id,
        decision: example.decision.to_string(),
        request_id: example.request_id,
        model: example.live.key.model.to_string(),
        live_version: example.live.version.label.to_string(),
        shadow_version: example.shadow.version.label.to_string(),
        epoch: example.decision.epoch.get(),
        compared_unix_us: example.compared_unix_micros,
        differences: example.differences.iter().filter_map(|verdict| difference(verdict, redacted)).collect(),
        inputs: excerpts(example.inputs, redacted),
        live_outputs: excerpts(example.live_outputs, redacted),
        shadow_outputs: excerpts(example.shadow_outputs, redacted),
    }
}

fn difference(verdict: &OutputVerdict, redacted: &[String]) -> Option<OutputDifference> {
    let difference = verdict.difference.as_ref()?;
    let is_redacted = is_match(redacted, &verdict.output);
    let (index, live, shadow) = match difference {
        OutputMismatch::Values { index, .. } if is_redacted => (Some(*index as u64), "", ""),
        OutputMismatch::Values { index, live, shadow, .. } => {
            (Some(*index as u64), live.as_str(), shadow.as_str())
        }
        _ => (None, "", ""),
    };
    Some(OutputDifference {
        output: verdict.output.clone(),
        difference: if is_redacted { difference.without_values() } else { difference.to_string() },
        index,
        live_value: live.to_owned(),
        shadow_value: shadow.to_owned(),
    })
}

fn excerpts(excerpts: Vec<Excerpt>, redacted: &[String]) -> Vec<TensorExcerpt> {
    let wire = |Excerpt { name, datatype, shape, values, cut }| {
        let (values, cut) = if is_match(redacted, &name) { (Vec::new(), true) } else { (values, cut) };
        TensorExcerpt { name, datatype, shape, values, cut }
    };
    excerpts.into_iter().map(wire).collect()
}
