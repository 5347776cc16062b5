//! `ModelSample` returns the sample that was pushed with a version, from a node that has the version loaded.

use std::sync::Arc;

use starling_domain::Ordinal;
use starling_proto::admin::{ModelSampleRequest, ModelSampleResponse};
use tonic::Status;

use super::other_nodes::{OtherNode, query_selected};
use super::{Caller, lists};
use crate::servers::Node;
use crate::servers::auth_context::ModelPatterns;
use crate::servers::node::RunningNode;

pub(super) async fn get(
    node: Arc<Node>,
    request: ModelSampleRequest,
    Caller { timeout, models, .. }: Caller,
) -> Result<ModelSampleResponse, Status> {
    let running = node.running()?;
    models.check(&request.model)?;
    let here = own(running, &request);
    if here.is_ok() {
        return here;
    }
    let holders = running.inference.loaded_on(&request.model, request.ordinal);
    let is_live = |node_id: &_| running.peers.live().borrow().contains_key(node_id);
    let Some(holder) = holders.into_iter().find(is_live) else { return here };
    let ask = |mut other: OtherNode| {
        let request = request.clone();
        async move { other.model_sample(request).await }
    };
    let (mut answers, _) = query_selected(running, timeout, (holder.get(), false), || here, ask).await?;
    Ok(answers.pop().unwrap_or_default())
}

/// Fails if this node does not have the version loaded.
pub(super) fn own(
    running: &RunningNode,
    request: &ModelSampleRequest,
) -> Result<ModelSampleResponse, Status> {
    let ModelSampleRequest { model: name, ordinal } = request;
    let state = running.consensus.applied().state;
    let found = lists::selected(&state, name, &ModelPatterns::default())?;
    let model = found.first().filter(|_| !name.is_empty());
    let model = model.ok_or_else(|| Status::invalid_argument("a model name is required"))?;
    let sample = running.inference.example_input(model.id, Ordinal::new(*ordinal));
    sample.ok_or_else(|| {
        Status::failed_precondition(format!("version {ordinal} of model '{name}' is not loaded"))
    })
}
