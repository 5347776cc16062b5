//! The service behind the `starling` commands. Its calls arrive on the data plane and run on the control
//! runtime. Each call has a deadline.

mod automations;
mod backup;
mod cluster;
mod decisions;
mod deployer;
mod drift;
mod event_text;
mod events;
mod explain;
mod factors;
mod fences;
mod jobs;
mod lists;
mod live_options;
mod logs;
mod lookups;
mod model_sample;
mod new_inputs;
mod open_page;
mod other_nodes;
mod overview;
mod pages;
mod progress;
mod pull;
mod push;
mod pushed_kind;
mod quality;
mod query;
mod rates;
mod recall;
mod recent_changes;
mod recent_fields;
mod request_errors;
mod resource_permissions;
mod resources;
mod rollouts;
pub(crate) mod route_in;
pub mod route_out;
mod series;
mod shadows;
mod signature_compatibility;
mod stream_schemas;
mod streams;
mod visible;
mod writes;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use starling_control::quality::response::Confidence;
use starling_control::tokens::Role;
use starling_domain::{Principal, RequestId};
use starling_proto::admin::admin_server::Admin;
use starling_proto::admin::*;
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use super::auth_context::{AuthContext, ModelPatterns};
use super::code_permission::CodePermission;
use super::errors::infer_status;
use super::grpc::auth;
use super::grpc_calls::grpc_calls;
use super::{Node, starling_headers};

pub(crate) use deployer::Deployer;
pub(crate) use event_text::CONTROLLER_NOTES;
pub(crate) use other_nodes::PeerAdminService;
pub(super) use pages::{EventFilter, page};
pub(crate) use quality::start_quality_monitor;
pub(super) use recent_changes::ChangeCache;
pub(crate) use rollouts::PeerRolloutService;

/// Time for a check of all files, which reads them at reduced speed.
const DEEP_CHECK_MAX: Duration = Duration::from_secs(60 * 60);

#[derive(Clone)]
pub(crate) struct AdminService {
    node: Arc<Node>,
}

/// Data of a call that is not in its message.
#[derive(Debug, Clone)]
struct Caller {
    principal: Principal,
    models: ModelPatterns,
    role: Role,
    code: CodePermission,
    /// Time until the caller's deadline, or else the default timeout.
    timeout: Duration,
}

impl AdminService {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self { node }
    }

    fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let asked = starling_headers::grpc_timeout(request.metadata().as_ref())
            .map_err(|error| infer_status(&error))?;
        let ours = self.node.settings.admin_timeout;
        let AuthContext { principal, models, role, code } = auth(request.extensions())?.clone();
        Ok(Caller { principal, models, role, code, timeout: asked.map_or(ours, |asked| asked.min(ours)) })
    }

    /// Runs a call on the control runtime. The call is aborted at its deadline, or when the caller
    /// disconnects.
    async fn on_control<T: Send + 'static>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        use tracing::Instrument;
        let call = tokio::time::timeout(timeout, call).in_current_span();
        // Dropping this future drops the handle, which aborts the task.
        let task = tokio_util::task::AbortOnDropHandle::new(self.node.control.spawn(call));
        match task.await {
            Ok(Ok(outcome)) => outcome.map(Response::new),
            Ok(Err(_)) => Err(Status::deadline_exceeded(format!("no answer within {timeout:?}"))),
            Err(failed) => {
                tracing::error!(%failed, "an administrative call has panicked");
                Err(Status::internal("the call has failed inside; see the log of this node"))
            }
        }
    }
}

/// Parses the client's id, so that a retry gets the first answer. Without one, makes a new id.
fn request_id(text: &str) -> Result<RequestId, Status> {
    if text.is_empty() {
        return Ok(RequestId::new(Uuid::now_v7()));
    }
    text.parse().map_err(invalid)
}

/// Error for a text that is not a valid name, number or id.
fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

type EventStream = Pin<Box<dyn Stream<Item = Result<EventRecord, Status>> + Send>>;
type LogStream = Pin<Box<dyn Stream<Item = Result<LogsResponse, Status>> + Send>>;
type BackupStream = Pin<Box<dyn Stream<Item = Result<BackupResponse, Status>> + Send>>;
type QueryStream = Pin<Box<dyn Stream<Item = Result<QueryResponse, Status>> + Send>>;
type PullStream = Pin<Box<dyn Stream<Item = Result<PullVersionResponse, Status>> + Send>>;

grpc_calls! {
    impl Admin for AdminService {
        type EventsStream = EventStream;
        type PullVersionStream = PullStream;
        type BackupStream = BackupStream;
        type QueryStream = QueryStream;
        type LogsStream = LogStream;

        fn push_version(Streaming<PushVersionRequest>) -> PushVersionResponse;
        fn pull_version(PullVersionRequest) -> PullStream;
        fn delete_model(DeleteModelRequest) -> WriteResponse;
        fn delete_version(DeleteVersionRequest) -> WriteResponse;
        fn set_route(SetRouteRequest) -> WriteResponse;
        fn set_fence(SetFenceRequest) -> WriteResponse;
        fn configure_route(ConfigureRouteRequest) -> WriteResponse;
        fn set_placement(SetPlacementRequest) -> WriteResponse;
        fn drain_node(DrainNodeRequest) -> WriteResponse;
        fn undrain_node(UndrainNodeRequest) -> WriteResponse;
        fn remove_node(RemoveNodeRequest) -> WriteResponse;
        fn list_models(ListRequest) -> ListModelsResponse;
        fn list_versions(ListRequest) -> ListVersionsResponse;
        fn list_nodes(ListRequest) -> ListNodesResponse;
        fn list_routes(ListRequest) -> ListRoutesResponse;
        fn list_decisions(ListDecisionsRequest) -> ListDecisionsResponse;
        fn shadow_examples(ShadowExamplesRequest) -> ShadowExamplesResponse;
        fn list_errors(ListErrorsRequest) -> ListErrorsResponse;
        fn model_sample(ModelSampleRequest) -> ModelSampleResponse;
        fn request_schema(RequestSchemaRequest) -> RequestSchemaResponse;
        fn explain(ExplainRequest) -> Explanation;
        fn decision_factors(DecisionFactorsRequest) -> DecisionFactorsResponse;
        fn model_factors(ModelFactorsRequest) -> ModelFactorsResponse;
        fn factor_background(FactorBackgroundRequest) -> FactorBackgroundResponse;
        fn cluster_status(ClusterStatusRequest) -> ClusterStatusResponse;
        fn overview(OverviewRequest) -> OverviewResponse;
        fn signals(SignalsRequest) -> SignalsResponse;
        fn logs(LogsRequest) -> LogStream;
        fn cluster_verify(ClusterVerifyRequest) -> ClusterVerifyResponse;
        fn backup(BackupRequest) -> BackupStream;
        fn query(QueryRequest) -> QueryStream;
        fn drift(DriftRequest) -> DriftResponse;
        fn quality(QualityRequest) -> QualityResponse;
        fn forget(ForgetRequest) -> ForgetResponse;
        fn events(EventsRequest) -> EventStream;
        fn series(SeriesRequest) -> SeriesResponse;
        fn open_page(OpenPageRequest) -> OpenPageResponse;
    }
}

impl AdminService {
    async fn push_version(
        &self,
        request: Request<Streaming<PushVersionRequest>>,
    ) -> Result<Response<PushVersionResponse>, Status> {
        let mut caller = self.caller(&request)?;
        // Uploads may be large, so they may take as long as loading.
        caller.timeout = caller.timeout.max(self.node.settings.load_timeout);
        let node = self.node.clone();
        let timeout = caller.timeout;
        self.on_control(timeout, push::push(node, caller, request.into_inner())).await
    }

    async fn pull_version(
        &self,
        request: Request<PullVersionRequest>,
    ) -> Result<Response<PullStream>, Status> {
        let Caller { timeout, models, .. } = self.caller(&request)?;
        models.check(&request.get_ref().model)?;
        let stream = pull::stream(&self.node, request.into_inner(), timeout)?;
        Ok(Response::new(Box::pin(stream)))
    }

    async fn delete_model(
        &self,
        request: Request<DeleteModelRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let caller = self.caller(&request)?;
        let write = writes::delete_model(request.into_inner())?;
        self.write(caller, write).await
    }

    async fn delete_version(
        &self,
        request: Request<DeleteVersionRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let caller = self.caller(&request)?;
        let (node, write) = (self.node.clone(), writes::delete_version(request.into_inner())?);
        self.on_control(self.time_to_write(&caller), async move {
            new_inputs::check_deletion(node.running()?, &caller, &write.command).await?;
            Ok(writes::answer(&writes::propose(&node, &caller, write).await?))
        })
        .await
    }

    async fn set_route(&self, request: Request<SetRouteRequest>) -> Result<Response<WriteResponse>, Status> {
        let caller = self.caller(&request)?;
        let force = request.get_ref().force;
        let write = writes::set_route(request.into_inner())?;
        self.write_route(caller, write, force).await
    }

    async fn set_fence(&self, request: Request<SetFenceRequest>) -> Result<Response<WriteResponse>, Status> {
        let caller = self.caller(&request)?;
        let write = fences::set_fence(request.get_ref())?;
        self.write_route(caller, write, false).await
    }

    async fn configure_route(
        &self,
        request: Request<ConfigureRouteRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let caller = self.caller(&request)?;
        let write = writes::configure_route(request.get_ref())?;
        self.write_route(caller, write, false).await
    }

    async fn set_placement(
        &self,
        request: Request<SetPlacementRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let caller = self.caller(&request)?;
        let write = writes::set_placement(request.into_inner())?;
        self.write(caller, write).await
    }

    async fn drain_node(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let caller = self.caller(&request)?;
        let write = writes::drain_node(request.into_inner())?;
        self.write(caller, write).await
    }

    async fn undrain_node(
        &self,
        request: Request<UndrainNodeRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let caller = self.caller(&request)?;
        let write = writes::undrain_node(request.into_inner())?;
        self.write(caller, write).await
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<WriteResponse>, Status> {
        let caller = self.caller(&request)?;
        let write = writes::remove_node(request.into_inner())?;
        self.write(caller, write).await
    }

    async fn list_models(
        &self,
        request: Request<ListRequest>,
    ) -> Result<Response<ListModelsResponse>, Status> {
        let caller = self.caller(&request)?;
        let timeout = caller.timeout;
        self.on_control(timeout, lists::models(self.node.clone(), request.into_inner(), caller)).await
    }

    async fn list_versions(
        &self,
        request: Request<ListRequest>,
    ) -> Result<Response<ListVersionsResponse>, Status> {
        let caller = self.caller(&request)?;
        let timeout = caller.timeout;
        self.on_control(timeout, lists::versions(self.node.clone(), request.into_inner(), caller)).await
    }

    async fn list_nodes(&self, request: Request<ListRequest>) -> Result<Response<ListNodesResponse>, Status> {
        let Caller { timeout, .. } = self.caller(&request)?;
        self.on_control(timeout, lists::nodes(self.node.clone(), request.into_inner(), timeout)).await
    }

    async fn list_routes(
        &self,
        request: Request<ListRequest>,
    ) -> Result<Response<ListRoutesResponse>, Status> {
        let caller = self.caller(&request)?;
        let timeout = caller.timeout;
        self.on_control(timeout, lists::routes(self.node.clone(), request.into_inner(), caller)).await
    }

    async fn list_decisions(
        &self,
        request: Request<ListDecisionsRequest>,
    ) -> Result<Response<ListDecisionsResponse>, Status> {
        let Caller { timeout, models, .. } = self.caller(&request)?;
        if request.get_ref().model.is_empty() && !models.are_all() {
            return Err(Status::invalid_argument("name a model: your token is for some of them"));
        }
        models.check(&request.get_ref().model)?;
        self.on_control(timeout, decisions::list(self.node.clone(), request.into_inner(), timeout)).await
    }

    async fn shadow_examples(
        &self,
        request: Request<ShadowExamplesRequest>,
    ) -> Result<Response<ShadowExamplesResponse>, Status> {
        let Caller { timeout, models, .. } = self.caller(&request)?;
        let examples = shadows::examples(self.node.clone(), request.into_inner(), models, timeout);
        self.on_control(timeout, examples).await
    }

    async fn model_sample(
        &self,
        request: Request<ModelSampleRequest>,
    ) -> Result<Response<ModelSampleResponse>, Status> {
        let caller = self.caller(&request)?;
        let timeout = caller.timeout;
        self.on_control(timeout, model_sample::get(self.node.clone(), request.into_inner(), caller)).await
    }

    async fn request_schema(
        &self,
        request: Request<RequestSchemaRequest>,
    ) -> Result<Response<RequestSchemaResponse>, Status> {
        let RequestSchemaRequest { model, version } = request.get_ref();
        self.caller(&request)?.models.check(model)?;
        let schema = self.node.running()?.inference.request_schema(model, version);
        Ok(Response::new(schema.map_err(|error| infer_status(&error))?.to_wire()))
    }

    async fn list_errors(
        &self,
        request: Request<ListErrorsRequest>,
    ) -> Result<Response<ListErrorsResponse>, Status> {
        let caller = self.caller(&request)?;
        let timeout = caller.timeout;
        self.on_control(timeout, request_errors::list(self.node.clone(), request.into_inner(), caller)).await
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<Explanation>, Status> {
        let Caller { timeout, models, .. } = self.caller(&request)?;
        let explained =
            self.on_control(timeout, explain::explain(self.node.clone(), request.into_inner())).await?;
        models.check(&explained.get_ref().model)?;
        Ok(explained)
    }

    async fn decision_factors(
        &self,
        request: Request<DecisionFactorsRequest>,
    ) -> Result<Response<DecisionFactorsResponse>, Status> {
        let caller = self.caller(&request)?;
        // The record is read, and the version is loaded.
        let timeout = self.node.settings.load_timeout;
        self.on_control(timeout, factors::of_decision(self.node.clone(), request.into_inner(), caller)).await
    }

    async fn model_factors(
        &self,
        request: Request<ModelFactorsRequest>,
    ) -> Result<Response<ModelFactorsResponse>, Status> {
        self.caller(&request)?.models.check(&request.get_ref().model)?;
        let timeout = self.node.settings.load_timeout;
        self.on_control(timeout, factors::of_model(self.node.clone(), request.into_inner())).await
    }

    async fn factor_background(
        &self,
        request: Request<FactorBackgroundRequest>,
    ) -> Result<Response<FactorBackgroundResponse>, Status> {
        let Caller { timeout, models, .. } = self.caller(&request)?;
        models.check(&request.get_ref().model)?;
        self.on_control(timeout, factors::background(self.node.clone(), request.into_inner())).await
    }

    async fn cluster_status(
        &self,
        request: Request<ClusterStatusRequest>,
    ) -> Result<Response<ClusterStatusResponse>, Status> {
        let Caller { timeout, .. } = self.caller(&request)?;
        self.on_control(timeout, cluster::status(self.node.clone())).await
    }

    async fn overview(
        &self,
        request: Request<OverviewRequest>,
    ) -> Result<Response<OverviewResponse>, Status> {
        let Caller { timeout, models, .. } = self.caller(&request)?;
        self.on_control(timeout, overview::overview(self.node.clone(), models, timeout)).await
    }

    async fn signals(&self, request: Request<SignalsRequest>) -> Result<Response<SignalsResponse>, Status> {
        let caller = self.caller(&request)?;
        let timeout = caller.timeout;
        self.on_control(timeout, overview::signals(self.node.clone(), request.into_inner(), caller)).await
    }

    async fn logs(&self, request: Request<LogsRequest>) -> Result<Response<LogStream>, Status> {
        if !self.caller(&request)?.models.are_all() {
            return Err(Status::permission_denied(
                "the log of a node is about all models, and your token is not",
            ));
        }
        let stream = logs::stream(&self.node, request.into_inner())?;
        Ok(Response::new(Box::pin(stream)))
    }

    async fn cluster_verify(
        &self,
        request: Request<ClusterVerifyRequest>,
    ) -> Result<Response<ClusterVerifyResponse>, Status> {
        let caller = self.caller(&request)?;
        let deep = request.get_ref().deep;
        let timeout = if deep { caller.timeout + DEEP_CHECK_MAX } else { caller.timeout };
        self.on_control(timeout, cluster::verify(self.node.clone(), caller, deep)).await
    }

    async fn backup(&self, request: Request<BackupRequest>) -> Result<Response<BackupStream>, Status> {
        let Caller { timeout, .. } = self.caller(&request)?;
        // Model files may have to be fetched from other nodes first.
        let stream = backup::stream(&self.node, timeout + self.node.settings.load_timeout)?;
        Ok(Response::new(Box::pin(stream)))
    }

    async fn query(&self, request: Request<QueryRequest>) -> Result<Response<QueryStream>, Status> {
        let asked = starling_headers::grpc_timeout(request.metadata().as_ref())
            .map_err(|error| infer_status(&error))?;
        let models = self.caller(&request)?.models;
        let stream = query::stream(&self.node, request.into_inner(), models, asked)?;
        Ok(Response::new(Box::pin(stream)))
    }

    async fn drift(&self, request: Request<DriftRequest>) -> Result<Response<DriftResponse>, Status> {
        let Caller { timeout, models, .. } = self.caller(&request)?;
        models.check(&request.get_ref().model)?;
        self.on_control(drift::TIMEOUT, drift::compare(self.node.clone(), request.into_inner(), timeout))
            .await
    }

    async fn quality(&self, request: Request<QualityRequest>) -> Result<Response<QualityResponse>, Status> {
        self.caller(&request)?.models.check(&request.get_ref().model)?;
        let asked = starling_headers::grpc_timeout(request.metadata().as_ref())
            .map_err(|error| infer_status(&error))?;
        let timeout = asked.map_or(quality::TIMEOUT_MAX, |asked| asked.min(quality::TIMEOUT_MAX));
        let (node, request) = (self.node.clone(), request.into_inner());
        self.on_control(timeout, async move { quality::measure(&node, request, Confidence::Report).await })
            .await
    }

    async fn forget(&self, request: Request<ForgetRequest>) -> Result<Response<ForgetResponse>, Status> {
        let caller = self.caller(&request)?;
        caller.models.check(&request.get_ref().model)?;
        // The call rewrites files, so it gets more time.
        let timeout = self.node.settings.load_timeout;
        self.on_control(timeout, query::forget(self.node.clone(), request.into_inner(), caller)).await
    }

    async fn events(&self, request: Request<EventsRequest>) -> Result<Response<EventStream>, Status> {
        // Only a search backwards has a deadline, since a stream that follows has no end.
        let Caller { timeout, models, .. } = self.caller(&request)?;
        let stream = events::stream(&self.node, request.into_inner(), models, timeout)?;
        Ok(Response::new(Box::pin(stream)))
    }

    async fn series(&self, request: Request<SeriesRequest>) -> Result<Response<SeriesResponse>, Status> {
        let caller = self.caller(&request)?;
        let timeout = caller.timeout;
        self.on_control(timeout, series::series(self.node.clone(), request.into_inner(), caller)).await
    }

    async fn open_page(
        &self,
        request: Request<OpenPageRequest>,
    ) -> Result<Response<OpenPageResponse>, Status> {
        open_page::open_page(&self.node, &request).map(Response::new)
    }
}
