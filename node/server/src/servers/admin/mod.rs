//! The service behind the `starling` commands. Its calls arrive on the data plane and run on the control
//! runtime. Each call has a deadline.

mod automations;
mod backup;
mod cluster;
mod events;
mod fences;
mod jobs;
mod lists;
mod lookups;
mod monitoring;
mod open_page;
mod other_nodes;
mod progress;
mod remotes;
mod removal;
mod resource_permissions;
mod resources;
mod rollouts;
mod streams;
mod team_conflicts;
mod team_permissions;
pub(in crate::servers) mod upstream;
mod versions;
mod writes;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub use other_nodes::PeerAdminService;
pub use rollouts::PeerRolloutService;
use starling_domain::RequestId;
use starling_proto::admin::admin_server::Admin;
use starling_proto::admin::*;
use tonic::{Request, Response, Result, Status, Streaming};
use uuid::Uuid;

pub(super) use self::events::displayed::displayed_event;
pub(super) use self::events::pages::{EventFilter, lost_text, page};
pub(crate) use self::events::recent_changes::ChangeCache;
use self::monitoring::{
    decisions, drift, explain, factors, logs, overview, query, request_errors, series, shadows,
};
use self::streams::ResponseStream;
pub use self::versions::deployer::Deployer;
use self::versions::{audited, inspect, model_sample, pull, push};
use super::auth::auth_context::AuthContext;
use super::auth::security::bearer;
use super::errors::infer_status;
use super::grpc::auth;
use super::grpc_calls::grpc_calls;
use super::transport::starling_headers;
use crate::caller::Caller;
use crate::node::Node;
use crate::proposals::AdminWrite;
use crate::quality;
use crate::releases::checks::downstream::downstream_names;
use crate::releases::checks::{new_inputs, traffic_rule};

/// Extra time for a deep `ClusterVerify`, which reads all files at a throttled rate.
const DEEP_CHECK_MAX: Duration = Duration::from_secs(60 * 60);

#[derive(Clone)]
pub struct AdminService {
    node: Arc<Node>,
}

impl AdminService {
    pub fn new(node: Arc<Node>) -> Self {
        Self { node }
    }

    fn caller<T>(&self, request: &Request<T>) -> Result<Caller> {
        let requested = starling_headers::grpc_timeout(request.metadata().as_ref())
            .map_err(|error| infer_status(&error))?;
        let admin_timeout = self.node.settings.admin_timeout;
        let AuthContext { principal, models, role, code } = auth(request.extensions())?.clone();
        Ok(Caller {
            principal,
            models,
            role,
            code,
            timeout: requested.map_or(admin_timeout, |requested| requested.min(admin_timeout)),
            token: bearer(request.metadata().as_ref()).map(Arc::from),
        })
    }

    /// Runs a call on the control runtime. The call is aborted at its deadline, or when the caller
    /// disconnects.
    async fn on_control<T: Send + 'static>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        use tracing::Instrument;
        let call = tokio::time::timeout(timeout, call).in_current_span();
        // Dropping this future drops the handle, which aborts the task.
        let task = tokio_util::task::AbortOnDropHandle::new(self.node.control.spawn(call));
        match task.await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(Status::deadline_exceeded(format!("{TIMED_OUT} {timeout:?}"))),
            Err(failed) => {
                tracing::error!(%failed, "an administrative call has panicked");
                Err(Status::internal("the call failed with an internal error; see the log of this node"))
            }
        }
    }
}

const TIMED_OUT: &str = "no answer within";

/// Adds the advice to raise `load_timeout` to the error of a call that timed out while it received or loaded a model.
fn add_load_timeout_advice(status: Status) -> Status {
    if !status.message().starts_with(TIMED_OUT) {
        return status;
    }
    Status::deadline_exceeded(format!(
        "{}; if the model needs longer to upload, install its packages and load, raise the node's config key `load_timeout`",
        status.message()
    ))
}

/// Parses the client's id, so that a retry gets the first response. Without one, makes a new id.
fn request_id(text: &str) -> Result<RequestId> {
    if text.is_empty() {
        return Ok(RequestId::new(Uuid::now_v7()));
    }
    text.parse().map_err(invalid)
}

/// Error for a text that is not a valid name, number or id.
fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

grpc_calls! {
    impl Admin for AdminService {
        type EventsStream = ResponseStream<EventRecord>;
        type PullVersionStream = ResponseStream<PullVersionResponse>;
        type BackupStream = ResponseStream<BackupResponse>;
        type QueryStream = ResponseStream<QueryResponse>;
        type LogsStream = ResponseStream<LogsResponse>;

        fn query(QueryRequest) -> ResponseStream<QueryResponse>;
        fn quality(QualityRequest) -> QualityResponse;
        fn open_page(OpenPageRequest) -> OpenPageResponse;

        with caller:
        fn push_version(Streaming<PushVersionRequest>) -> PushVersionResponse;
        fn inspect_version(Streaming<PushVersionRequest>) -> InspectVersionResponse;
        fn inspect_classes(Streaming<PushVersionRequest>) -> InspectClassesResponse;
        fn pull_version(PullVersionRequest) -> ResponseStream<PullVersionResponse>;
        fn delete_model(DeleteModelRequest) -> WriteResponse;
        fn delete_version(DeleteVersionRequest) -> WriteResponse;
        fn set_route(SetRouteRequest) -> WriteResponse;
        fn declare_route(DeclareRouteRequest) -> WriteResponse;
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
        fn model_categories(ModelSampleRequest) -> ModelCategoriesResponse;
        fn request_schema(RequestSchemaRequest) -> RequestSchemaResponse;
        fn call_remote(CallRemoteRequest) -> CallRemoteResponse;
        fn explain(ExplainRequest) -> Explanation;
        fn explain_predictions(ExplainPredictionsRequest) -> ExplainPredictionsResponse;
        fn decision_factors(DecisionFactorsRequest) -> DecisionFactorsResponse;
        fn model_factors(ModelFactorsRequest) -> ModelFactorsResponse;
        fn factor_background(FactorBackgroundRequest) -> FactorBackgroundResponse;
        fn cluster_status(ClusterStatusRequest) -> ClusterStatusResponse;
        fn overview(OverviewRequest) -> OverviewResponse;
        fn signals(SignalsRequest) -> SignalsResponse;
        fn logs(LogsRequest) -> ResponseStream<LogsResponse>;
        fn cluster_verify(ClusterVerifyRequest) -> ClusterVerifyResponse;
        fn backup(BackupRequest) -> ResponseStream<BackupResponse>;
        fn drift(DriftRequest) -> DriftResponse;
        fn forget(ForgetRequest) -> ForgetResponse;
        fn events(EventsRequest) -> ResponseStream<EventRecord>;
        fn series(SeriesRequest) -> SeriesResponse;
    }
}

impl AdminService {
    async fn push_version(
        &self,
        mut caller: Caller,
        request: Streaming<PushVersionRequest>,
    ) -> Result<PushVersionResponse> {
        // Uploads may be large, so they may take as long as loading.
        caller.timeout = caller.timeout.max(self.node.settings.load_timeout);
        let node = self.node.clone();
        self.on_control(caller.timeout, push::push(node, caller, request))
            .await
            .map_err(add_load_timeout_advice)
    }

    async fn inspect_version(
        &self,
        mut caller: Caller,
        request: Streaming<PushVersionRequest>,
    ) -> Result<InspectVersionResponse> {
        caller.timeout = caller.timeout.max(self.node.settings.load_timeout);
        self.on_control(caller.timeout, inspect::inspect(self.node.clone(), caller, request))
            .await
            .map_err(add_load_timeout_advice)
    }

    async fn inspect_classes(
        &self,
        mut caller: Caller,
        request: Streaming<PushVersionRequest>,
    ) -> Result<InspectClassesResponse> {
        caller.timeout = caller.timeout.max(self.node.settings.load_timeout);
        self.on_control(caller.timeout, inspect::inspect_classes(self.node.clone(), caller, request))
            .await
            .map_err(add_load_timeout_advice)
    }

    async fn pull_version(
        &self,
        caller: Caller,
        request: PullVersionRequest,
    ) -> Result<ResponseStream<PullVersionResponse>> {
        caller.models.check(&request.model)?;
        pull::stream(&self.node, request, caller.timeout)
    }

    async fn delete_model(&self, caller: Caller, request: DeleteModelRequest) -> Result<WriteResponse> {
        let force = request.force;
        self.delete(caller, writes::delete_model(request)?, force).await
    }

    async fn delete_version(&self, caller: Caller, request: DeleteVersionRequest) -> Result<WriteResponse> {
        let force = request.force;
        self.delete(caller, writes::delete_version(request)?, force).await
    }

    /// Deletes a model or a version. `force` deletes audited ones too.
    async fn delete(&self, caller: Caller, write: AdminWrite, force: bool) -> Result<WriteResponse> {
        let node = self.node.clone();
        self.on_control(self.write_timeout(&caller), async move {
            upstream::check_deletion(&node.running()?.consensus.applied().state, &caller, &write.command)?;
            new_inputs::check_deletion(node.running()?, &caller, &write.command).await?;
            if !force {
                audited::check_deletion(node.running()?, &caller, &write).await?;
            }
            Ok(traffic_rule::propose(&node, &caller, write).await?)
        })
        .await
    }

    async fn set_route(&self, caller: Caller, request: SetRouteRequest) -> Result<WriteResponse> {
        let force = request.force;
        let allows_unavailable = request.allow_unavailable;
        let write = AdminWrite { allows_unavailable, ignores_callers: force, ..writes::set_route(request)? };
        self.write_route(caller, write, force).await
    }

    async fn declare_route(&self, caller: Caller, request: DeclareRouteRequest) -> Result<WriteResponse> {
        self.write(caller, writes::declare_route(&request)?).await
    }

    async fn set_fence(&self, caller: Caller, request: SetFenceRequest) -> Result<WriteResponse> {
        let write = fences::set_fence(&request)?;
        self.write_route(caller, write, false).await
    }

    async fn configure_route(&self, caller: Caller, request: ConfigureRouteRequest) -> Result<WriteResponse> {
        let write = writes::configure_route(&request)?;
        self.write_route(caller, write, false).await
    }

    async fn set_placement(&self, caller: Caller, request: SetPlacementRequest) -> Result<WriteResponse> {
        let write = writes::set_placement(request)?;
        self.write(caller, write).await
    }

    async fn drain_node(&self, caller: Caller, request: DrainNodeRequest) -> Result<WriteResponse> {
        let write = writes::drain_node(request)?;
        self.write(caller, write).await
    }

    async fn undrain_node(&self, caller: Caller, request: UndrainNodeRequest) -> Result<WriteResponse> {
        let write = writes::undrain_node(request)?;
        self.write(caller, write).await
    }

    async fn remove_node(&self, caller: Caller, request: RemoveNodeRequest) -> Result<WriteResponse> {
        self.on_control(self.write_timeout(&caller), removal::remove(self.node.clone(), caller, request))
            .await
    }

    async fn list_models(&self, caller: Caller, request: ListRequest) -> Result<ListModelsResponse> {
        self.on_control(caller.timeout, lists::models(self.node.clone(), request, caller)).await
    }

    async fn list_versions(&self, caller: Caller, request: ListRequest) -> Result<ListVersionsResponse> {
        self.on_control(caller.timeout, lists::versions(self.node.clone(), request, caller)).await
    }

    async fn list_nodes(&self, caller: Caller, request: ListRequest) -> Result<ListNodesResponse> {
        self.on_control(caller.timeout, lists::nodes(self.node.clone(), request, caller.timeout)).await
    }

    async fn list_routes(&self, caller: Caller, request: ListRequest) -> Result<ListRoutesResponse> {
        self.on_control(caller.timeout, lists::routes(self.node.clone(), request, caller)).await
    }

    async fn list_decisions(
        &self,
        caller: Caller,
        request: ListDecisionsRequest,
    ) -> Result<ListDecisionsResponse> {
        if request.model.is_empty() && !caller.models.are_all() {
            return Err(Status::invalid_argument(
                "name a model: your token is restricted to specific models",
            ));
        }
        caller.models.check(&request.model)?;
        self.on_control(caller.timeout, decisions::list(self.node.clone(), request, caller.timeout)).await
    }

    async fn shadow_examples(
        &self,
        caller: Caller,
        request: ShadowExamplesRequest,
    ) -> Result<ShadowExamplesResponse> {
        let examples = shadows::examples(self.node.clone(), request, caller.models, caller.timeout);
        self.on_control(caller.timeout, examples).await
    }

    async fn model_categories(
        &self,
        caller: Caller,
        request: ModelSampleRequest,
    ) -> Result<ModelCategoriesResponse> {
        self.on_control(caller.timeout, model_sample::categories(self.node.clone(), request, caller)).await
    }

    async fn model_sample(&self, caller: Caller, request: ModelSampleRequest) -> Result<ModelSampleResponse> {
        self.on_control(caller.timeout, model_sample::get(self.node.clone(), request, caller)).await
    }

    async fn call_remote(&self, caller: Caller, request: CallRemoteRequest) -> Result<CallRemoteResponse> {
        caller.models.check(&request.model)?;
        remotes::call(&self.node, request).await
    }

    async fn request_schema(
        &self,
        caller: Caller,
        request: RequestSchemaRequest,
    ) -> Result<RequestSchemaResponse> {
        let RequestSchemaRequest { model, version } = &request;
        caller.models.check(model)?;
        let running = self.node.running()?;
        let schema =
            running.inference.request_schema(model, version).map_err(|error| infer_status(&error))?;
        let state = running.consensus.applied().state;
        let downstream = downstream_names(&starling_control::upstream::uses_of(&state, model));
        let scope = super::auth::scope::Scope { state: &state, models: &caller.models };
        Ok(RequestSchemaResponse {
            downstream_models: upstream::visible_names(scope, downstream),
            ..schema.to_wire()
        })
    }

    async fn list_errors(&self, caller: Caller, request: ListErrorsRequest) -> Result<ListErrorsResponse> {
        self.on_control(caller.timeout, request_errors::list(self.node.clone(), request, caller)).await
    }

    async fn explain(&self, caller: Caller, request: ExplainRequest) -> Result<Explanation> {
        // Otherwise the error would reveal whether a hidden model exists.
        if request.decision.is_empty() && !request.model.is_empty() {
            caller.models.check(&request.model)?;
        }
        let explained = self
            .on_control(caller.timeout, explain::explain(self.node.clone(), request, caller.timeout))
            .await?;
        caller.models.check_prediction(&explained.model)?;
        Ok(explained)
    }

    async fn explain_predictions(
        &self,
        caller: Caller,
        request: ExplainPredictionsRequest,
    ) -> Result<ExplainPredictionsResponse> {
        let timeout = self.node.settings.load_timeout;
        let explained = Box::pin(monitoring::predictions::explain(self.node.clone(), request, caller));
        self.on_control(timeout, explained).await
    }

    async fn decision_factors(
        &self,
        caller: Caller,
        request: DecisionFactorsRequest,
    ) -> Result<DecisionFactorsResponse> {
        // The call reads the inference log and loads the version, so it gets more time.
        let timeout = self.node.settings.load_timeout;
        self.on_control(timeout, factors::for_decision(self.node.clone(), request, caller)).await
    }

    async fn model_factors(
        &self,
        caller: Caller,
        request: ModelFactorsRequest,
    ) -> Result<ModelFactorsResponse> {
        caller.models.check(&request.model)?;
        let timeout = self.node.settings.load_timeout;
        self.on_control(timeout, factors::for_model(self.node.clone(), request)).await
    }

    async fn factor_background(
        &self,
        caller: Caller,
        request: FactorBackgroundRequest,
    ) -> Result<FactorBackgroundResponse> {
        caller.models.check(&request.model)?;
        self.on_control(caller.timeout, factors::background(self.node.clone(), request)).await
    }

    async fn cluster_status(&self, caller: Caller, _: ClusterStatusRequest) -> Result<ClusterStatusResponse> {
        self.on_control(caller.timeout, cluster::status(self.node.clone())).await
    }

    async fn overview(&self, caller: Caller, request: OverviewRequest) -> Result<OverviewResponse> {
        self.on_control(caller.timeout, overview::overview(self.node.clone(), request, caller)).await
    }

    async fn signals(&self, caller: Caller, request: SignalsRequest) -> Result<SignalsResponse> {
        self.on_control(caller.timeout, overview::signals(self.node.clone(), request, caller)).await
    }

    async fn logs(&self, caller: Caller, request: LogsRequest) -> Result<ResponseStream<LogsResponse>> {
        logs::stream(&self.node, request, caller)
    }

    async fn cluster_verify(
        &self,
        caller: Caller,
        request: ClusterVerifyRequest,
    ) -> Result<ClusterVerifyResponse> {
        let deep = request.deep;
        let timeout = if deep { caller.timeout + DEEP_CHECK_MAX } else { caller.timeout };
        self.on_control(timeout, cluster::verify(self.node.clone(), caller, deep)).await
    }

    async fn backup(&self, caller: Caller, _: BackupRequest) -> Result<ResponseStream<BackupResponse>> {
        // Model files may have to be fetched from other nodes first.
        backup::stream(&self.node, caller.timeout + self.node.settings.load_timeout)
    }

    async fn query(&self, request: Request<QueryRequest>) -> Result<Response<ResponseStream<QueryResponse>>> {
        let requested = starling_headers::grpc_timeout(request.metadata().as_ref())
            .map_err(|error| infer_status(&error))?;
        let models = self.caller(&request)?.models;
        query::stream(&self.node, request.into_inner(), models, requested).map(Response::new)
    }

    async fn drift(&self, caller: Caller, request: DriftRequest) -> Result<DriftResponse> {
        caller.models.parse(&request.model)?;
        self.on_control(drift::TIMEOUT, drift::compare(self.node.clone(), request, caller.timeout)).await
    }

    async fn quality(&self, request: Request<QualityRequest>) -> Result<Response<QualityResponse>> {
        self.caller(&request)?.models.parse(&request.get_ref().model)?;
        let requested = starling_headers::grpc_timeout(request.metadata().as_ref())
            .map_err(|error| infer_status(&error))?;
        let timeout = requested.map_or(quality::TIMEOUT_MAX, |requested| requested.min(quality::TIMEOUT_MAX));
        let node = self.node.clone();
        let request = request.into_inner();
        let measure = async move { quality::report(&node, request).await.map_err(Status::from) };
        self.on_control(timeout, measure).await.map(Response::new)
    }

    async fn forget(&self, caller: Caller, request: ForgetRequest) -> Result<ForgetResponse> {
        let model = caller.models.parse(&request.model)?;
        // The call rewrites files, so it gets more time.
        let timeout = self.node.settings.load_timeout;
        self.on_control(timeout, query::forget(self.node.clone(), model, request.condition, caller)).await
    }

    async fn events(&self, caller: Caller, request: EventsRequest) -> Result<ResponseStream<EventRecord>> {
        // The timeout limits the entire call only for a backward search, because a stream with `follow` never ends.
        events::stream(&self.node, request, caller)
    }

    async fn series(&self, caller: Caller, request: SeriesRequest) -> Result<SeriesResponse> {
        self.on_control(caller.timeout, series::series(self.node.clone(), request, caller)).await
    }

    async fn open_page(&self, request: Request<OpenPageRequest>) -> Result<Response<OpenPageResponse>> {
        open_page::open_page(&self.node, &request).map(Response::new)
    }
}
