//! Fan-out queries for node-local data. The node that receives a query sends it to the others over the peer
//! port, and reports those that do not respond.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use starling_domain::NodeId;
use starling_proto::admin::{
    ListDecisionsRequest, ListDecisionsResponse, ListErrorsRequest, ListErrorsResponse, LogsRequest,
    LogsResponse, ModelCategoriesResponse, ModelSampleRequest, ModelSampleResponse, QualityResponse,
    ShadowExamplesRequest, ShadowExamplesResponse, SilentNode,
};
use starling_proto::peer::peer_admin_client::PeerAdminClient;
use starling_proto::peer::peer_admin_server::{PeerAdmin, PeerAdminServer};
use starling_proto::peer::{
    CheckStreamSchemasRequest, CheckStreamSchemasResponse, HandOverRequest, HandOverResponse,
    MeasureQualityRequest, RecentFieldsRequest, RecentFieldsResponse,
};
use starling_raft::peers::PeerChannel;
use tonic::{Request, Response, Status};

use super::ResponseStream;
use super::monitoring::{decisions, logs, quality, request_errors, shadows};
use super::release_checks::{recent_fields, stream_schemas};
use super::versions::model_sample;
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::grpc_calls::grpc_calls;
use crate::servers::node::RunningNode;
use crate::servers::{Node, handover};

/// Longest wait for another node.
pub(super) const NODE_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = 64 << 20;

pub(super) type OtherNode = PeerAdminClient<PeerChannel>;

/// Returns the responses of the nodes that a request is for: all of them, one, or this one if the id is 0.
/// `own` computes this node's response, and `query` calls another node. Also returns the nodes that have not
/// responded.
pub(super) async fn query_selected<T, F>(
    running: &RunningNode,
    timeout: Duration,
    node_id: u64,
    all_nodes: bool,
    own: impl FnOnce() -> Result<T, Status>,
    query: impl Fn(OtherNode) -> F,
) -> Result<(Vec<T>, Vec<SilentNode>), Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    if all_nodes {
        return Ok(query_all(running, timeout, own()?, query).await);
    }
    let answer = match requested_peer(running, node_id) {
        None => own()?,
        Some(node_id) => {
            let answer = query_one(running, node_id, timeout, &query).await;
            answer.map_err(|status| {
                Status::new(
                    status.code(),
                    format!("node {node_id}: {}", unresponsive_node(node_id, &status).why),
                )
            })?
        }
    };
    Ok((vec![answer], Vec::new()))
}

/// Returns the node that a request names, unless it is this one.
pub(super) fn requested_peer(running: &RunningNode, node_id: u64) -> Option<NodeId> {
    let named = NodeId::new(node_id);
    (node_id != 0 && named != running.consensus.node_id()).then_some(named)
}

/// Returns the responses of all nodes. `own` is the response of this node. `query` calls another node, and gets
/// at most half of `timeout`. Also returns the nodes that have not responded.
pub(super) async fn query_all<T, F>(
    running: &RunningNode,
    timeout: Duration,
    own: T,
    query: impl Fn(OtherNode) -> F,
) -> (Vec<T>, Vec<SilentNode>)
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let others = others(running);
    let calls = others.iter().copied().map(|node_id| query_one(running, node_id, timeout, &query));
    let calls = join_all(calls).await;
    let mut answers = vec![own];
    let mut silent = Vec::new();
    for (node_id, answer) in others.iter().zip(calls) {
        match answer {
            Ok(answer) => answers.push(answer),
            Err(status) => silent.push(unresponsive_node(*node_id, &status)),
        }
    }
    (answers, silent)
}

async fn query_one<T, F>(
    running: &RunningNode,
    node_id: NodeId,
    timeout: Duration,
    query: &impl Fn(OtherNode) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let timeout = NODE_TIMEOUT.min(timeout / 2);
    match tokio::time::timeout(timeout, query(client(running, node_id)?)).await {
        Ok(answer) => answer.map(Response::into_inner),
        Err(_) => Err(Status::unavailable(format!("no answer within {timeout:?}"))),
    }
}

/// All members but this node.
pub(super) fn others(running: &RunningNode) -> Vec<NodeId> {
    let this = running.consensus.node_id();
    let state = running.consensus.applied().state;
    state.members.iter().map(|member| member.node_id).filter(|node_id| *node_id != this).collect()
}

pub(super) fn client(running: &RunningNode, node_id: NodeId) -> Result<OtherNode, Status> {
    // Just after a node has joined, the leader may know of it before gossip does.
    let is_healthy = running.peers.health().borrow().healthy.contains(&node_id);
    if !is_healthy && !running.peers.live().borrow().contains_key(&node_id) {
        return Err(Status::unavailable("it is unreachable"));
    }
    let channel = running.peers.channel(node_id).map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(PeerAdminClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
}

pub(super) fn unresponsive_node(node_id: NodeId, status: &Status) -> SilentNode {
    SilentNode { node_id: node_id.get(), why: status.message().to_owned() }
}

/// Serves the queries of other nodes. The sending node has already checked the client's token.
#[derive(Clone)]
pub struct PeerAdminService {
    node: Arc<Node>,
}

impl PeerAdminService {
    /// Creates the service for the peer server. It returns UNAVAILABLE until the node has joined.
    pub fn server(node: Arc<Node>) -> PeerAdminServer<Self> {
        PeerAdminServer::new(Self { node })
    }
}

grpc_calls! {
    impl PeerAdmin for PeerAdminService {
        type LogsStream = ResponseStream<LogsResponse>;

        fn list_errors(ListErrorsRequest) -> ListErrorsResponse;
        fn model_sample(ModelSampleRequest) -> ModelSampleResponse;
        fn model_categories(ModelSampleRequest) -> ModelCategoriesResponse;
        fn list_decisions(ListDecisionsRequest) -> ListDecisionsResponse;
        fn shadow_examples(ShadowExamplesRequest) -> ShadowExamplesResponse;
        fn logs(LogsRequest) -> ResponseStream<LogsResponse>;
        fn check_stream_schemas(CheckStreamSchemasRequest) -> CheckStreamSchemasResponse;
        fn measure_quality(MeasureQualityRequest) -> QualityResponse;
        fn recent_fields(RecentFieldsRequest) -> RecentFieldsResponse;
        fn hand_over(HandOverRequest) -> HandOverResponse;
    }
}

impl PeerAdminService {
    async fn hand_over(
        &self,
        request: Request<HandOverRequest>,
    ) -> Result<Response<HandOverResponse>, Status> {
        let handed_over = handover::before_removal(self.node.clone(), request.into_inner().is_final).await;
        handed_over.map(|()| Response::new(HandOverResponse {})).map_err(Status::aborted)
    }

    async fn list_errors(
        &self,
        request: Request<ListErrorsRequest>,
    ) -> Result<Response<ListErrorsResponse>, Status> {
        let running = self.node.running()?;
        request_errors::own(running, request.get_ref(), &ModelPatterns::default()).map(Response::new)
    }

    async fn model_categories(
        &self,
        request: Request<ModelSampleRequest>,
    ) -> Result<Response<ModelCategoriesResponse>, Status> {
        model_sample::own_categories(self.node.running()?, request.get_ref()).map(Response::new)
    }

    async fn model_sample(
        &self,
        request: Request<ModelSampleRequest>,
    ) -> Result<Response<ModelSampleResponse>, Status> {
        model_sample::own(self.node.running()?, request.get_ref()).map(Response::new)
    }

    async fn list_decisions(
        &self,
        request: Request<ListDecisionsRequest>,
    ) -> Result<Response<ListDecisionsResponse>, Status> {
        decisions::own(self.node.running()?, request.get_ref()).map(Response::new)
    }

    async fn shadow_examples(
        &self,
        request: Request<ShadowExamplesRequest>,
    ) -> Result<Response<ShadowExamplesResponse>, Status> {
        shadows::own(self.node.running()?, request.get_ref()).map(Response::new)
    }

    async fn check_stream_schemas(
        &self,
        request: Request<CheckStreamSchemasRequest>,
    ) -> Result<Response<CheckStreamSchemasResponse>, Status> {
        stream_schemas::check_here(&self.node, request.get_ref()).await.map(Response::new)
    }

    async fn recent_fields(
        &self,
        request: Request<RecentFieldsRequest>,
    ) -> Result<Response<RecentFieldsResponse>, Status> {
        Ok(Response::new(recent_fields::own(self.node.running()?, request.get_ref())))
    }

    async fn measure_quality(
        &self,
        request: Request<MeasureQualityRequest>,
    ) -> Result<Response<QualityResponse>, Status> {
        quality::measure_here(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn logs(
        &self,
        request: Request<LogsRequest>,
    ) -> Result<Response<ResponseStream<LogsResponse>>, Status> {
        logs::own(&self.node, request.into_inner(), true).map(Response::new)
    }
}
