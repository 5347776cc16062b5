//! `ModelSample` and `ModelCategories` fetch a version's sample (an example input) and training categories from a
//! *holder*, which is a node that has the version loaded.

use std::sync::Arc;
use std::time::Duration;

use starling_api::example_request::columns_of;
use starling_domain::Ordinal;
use starling_proto::admin::{ModelCategoriesResponse, ModelSampleRequest, ModelSampleResponse};
use starling_resources::tokens::Role;
use tonic::Status;

use crate::caller::Caller;
use crate::node::{Node, RunningNode};
use crate::other_nodes::{OtherNode, query_selected};
use crate::servers::admin::lists;
use crate::servers::auth::auth_context::ModelPatterns;

pub(crate) async fn get(
    node: Arc<Node>,
    request: ModelSampleRequest,
    Caller { timeout, models, role, .. }: Caller,
) -> Result<ModelSampleResponse, Status> {
    let running = node.running()?;
    models.check(&request.model)?;
    let mut sample = from_holder(running, &request, timeout).await?;
    let state = running.consensus.applied().state;
    // A sample is often a row of the training data, and a predictor's token may be published in a web page.
    if role < Role::Deployer {
        sample.inputs.clear();
    }
    // A sample has the order of the model's file, which callers may not use.
    let version =
        state.models.get(&request.model).and_then(|it| it.versions.get(&Ordinal::new(request.ordinal)));
    if let Some(version) = version.filter(|version| !version.column_order.is_empty()) {
        let own = version.signature.matrix.as_slice();
        let named = |input| columns_of(own, &input).unwrap_or_else(|| vec![input]);
        sample.inputs = sample.inputs.into_iter().flat_map(named).collect();
    }
    Ok(sample)
}

async fn from_holder(
    running: &RunningNode,
    request: &ModelSampleRequest,
    timeout: Duration,
) -> Result<ModelSampleResponse, Status> {
    let local_result = own(running, request);
    if local_result.is_ok() {
        return local_result;
    }
    let Some(holder) = holder(running, request) else { return local_result };
    let query = |mut other: OtherNode| {
        let request = request.clone();
        async move { other.model_sample(request).await }
    };
    let (mut answers, _) = query_selected(running, timeout, holder, false, || local_result, query).await?;
    Ok(answers.pop().unwrap_or_default())
}

pub(crate) async fn categories(
    node: Arc<Node>,
    request: ModelSampleRequest,
    Caller { timeout, models, .. }: Caller,
) -> Result<ModelCategoriesResponse, Status> {
    let running = node.running()?;
    models.check(&request.model)?;
    let local_result = own_categories(running, &request);
    if local_result.is_ok() {
        return local_result;
    }
    let Some(holder) = holder(running, &request) else { return local_result };
    let query = |mut other: OtherNode| {
        let request = request.clone();
        async move { other.model_categories(request).await }
    };
    let (mut answers, _) = query_selected(running, timeout, holder, false, || local_result, query).await?;
    answers.pop().ok_or_else(|| Status::unavailable("the node that has the version does not respond"))
}

/// The id of a live node that has the version loaded.
fn holder(running: &RunningNode, request: &ModelSampleRequest) -> Option<u64> {
    let holders = running.inference.loaded_on(&request.model, request.ordinal);
    holders.into_iter().find(|node| running.peers.live().borrow().contains_key(node)).map(|node| node.get())
}

/// Reads the sample, an example input of the model, on this node.
pub(crate) fn own(
    running: &RunningNode,
    request: &ModelSampleRequest,
) -> Result<ModelSampleResponse, Status> {
    for_loaded(running, request, |model, ordinal| running.inference.example_input(model, ordinal))
}

pub(crate) fn own_categories(
    running: &RunningNode,
    request: &ModelSampleRequest,
) -> Result<ModelCategoriesResponse, Status> {
    for_loaded(running, request, |model, ordinal| running.inference.categories(model, ordinal))
}

/// Fails if this node does not have the version loaded.
fn for_loaded<T>(
    running: &RunningNode,
    request: &ModelSampleRequest,
    read: impl FnOnce(u64, Ordinal) -> Option<T>,
) -> Result<T, Status> {
    let ModelSampleRequest { model: name, ordinal } = request;
    let state = running.consensus.applied().state;
    let found = lists::selected(&state, name, &ModelPatterns::default())?;
    let model = if name.is_empty() { None } else { found.first() };
    let model = model.ok_or_else(|| Status::invalid_argument("a model name is required"))?;
    read(model.id, Ordinal::new(*ordinal)).ok_or_else(|| {
        Status::failed_precondition(format!("version {ordinal} of model '{name}' is not loaded"))
    })
}
