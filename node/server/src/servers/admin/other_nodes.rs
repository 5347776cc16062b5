//! The gRPC service `PeerAdmin`, which answers the queries of other nodes.

use std::sync::Arc;

use starling_proto::admin::{
    ListDecisionsRequest, ListDecisionsResponse, ListErrorsRequest, ListErrorsResponse, LogsRequest,
    LogsResponse, ModelCategoriesResponse, ModelSampleRequest, ModelSampleResponse, QualityResponse,
    ShadowExamplesRequest, ShadowExamplesResponse,
};
use starling_proto::peer::peer_admin_server::{PeerAdmin, PeerAdminServer};
use starling_proto::peer::{
    CheckStreamSchemasRequest, CheckStreamSchemasResponse, HandOverRequest, HandOverResponse,
    MeasureQualityRequest, RecentFieldsRequest, RecentFieldsResponse,
};
use tonic::{Request, Response, Status};

use super::ResponseStream;
use super::monitoring::{decisions, logs, request_errors, shadows};
use super::versions::model_sample;
use crate::node::Node;
use crate::quality;
use crate::releases::checks::{recent_fields, stream_schemas};
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::grpc_calls::grpc_calls;
use crate::servers::handover;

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
        Ok(Response::new(stream_schemas::check_here(&self.node, request.get_ref()).await?))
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
        Ok(Response::new(quality::measure_here(&self.node, request.into_inner()).await?))
    }

    async fn logs(
        &self,
        request: Request<LogsRequest>,
    ) -> Result<Response<ResponseStream<LogsResponse>>, Status> {
        logs::own(&self.node, request.into_inner(), true).map(Response::new)
    }
}
