//! The Open Inference Protocol over gRPC, with the supported extensions of Triton. Triton's clients work
//! unchanged.

mod call_body;
mod in_order;
pub(super) mod infer;
mod long_stream;
mod matching_compression;
mod messages;
mod one_task;
mod stream;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::middleware::from_fn;
use call_body::{CallBody, PREFIX_BYTES};
use http::HeaderMap;
use infer::{Fallback, ReplayedBody};
use matching_compression::{MatchCompression, is_compressed};
use prost::Message;
use starling_api::unsupported::Unsupported;
use starling_engine::InferError;
use starling_proto::admin::admin_server::AdminServer;
use starling_proto::admin::resources_server::ResourcesServer;
use starling_proto::admin::rollouts_server::RolloutsServer;
use starling_proto::inference::grpc_inference_service_server::{
    GrpcInferenceService, GrpcInferenceServiceServer,
};
use starling_proto::inference::*;
use starling_serving::context::SentDetails;
use starling_serving::spans::OpenSpan;
use starling_serving::{Inference, RequestContext, RequestTimer};
use stream::{InferStream, StreamCaller};
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::admin::AdminService;
use super::auth::auth_context::AuthContext;
use super::auth::endpoints::Endpoint;
use super::entry::RequestId;
use super::errors::infer_status;
use super::grpc_calls::grpc_calls;
use super::health::HealthService;
use super::transport::request_body::RequestBody;
use super::transport::starling_headers;
use super::wrong_input::Sender;
use super::{Peer, feedback, repository};
use crate::node::{Node, Starting};

/// Timeout for a prediction sent from the web UI.
const TRY_OUT_TIMEOUT: Duration = Duration::from_secs(30);

/// Supported extensions, by Triton's names for them.
pub(super) const EXTENSIONS: &[&str] = &[
    "classification",
    "model_repository",
    "schedule_policy",
    "model_configuration",
    "binary_tensor_data",
    "parameters",
    "statistics",
];

/// Prepares a gRPC call for its service: puts back the bytes that were already read, and applies the read
/// timeouts to its body.
pub(super) fn routed(
    request: http::Request<RequestBody>,
    Fallback { read }: Fallback,
    endpoint: &Endpoint,
    node: &Node,
) -> http::Request<Body> {
    let (mut head, rest) = request.into_parts();
    if endpoint.is_prediction() && infer::is_large_message(&head.headers, &read) {
        head.extensions.insert(node.large_messages.clone());
    }
    let body = if read.is_empty() {
        Body::new(CallBody::new(rest, endpoint, &mut head, node))
    } else {
        Body::new(CallBody::new(ReplayedBody { read, rest }, endpoint, &mut head, node))
    };
    http::Request::from_parts(head, body)
}

/// All services of the gRPC port.
pub(super) fn router(node: &Arc<Node>, health: HealthService) -> Router {
    routes(node, health).prepare().into_axum_router().layer(from_fn(long_stream::allow_offload))
}

fn routes(node: &Arc<Node>, health: HealthService) -> Routes {
    let limit_bytes = usize::try_from(node.settings.max_request_bytes).unwrap_or(usize::MAX);
    let inference = GrpcInferenceServiceServer::new(InferenceService { node: node.clone() })
        .max_decoding_message_size(limit_bytes)
        .accept_compressed(CompressionEncoding::Gzip)
        .accept_compressed(CompressionEncoding::Deflate)
        .send_compressed(CompressionEncoding::Gzip)
        .send_compressed(CompressionEncoding::Deflate);

    let admin =
        AdminServer::new(AdminService::new(node.clone())).accept_compressed(CompressionEncoding::Gzip);
    let rollouts =
        RolloutsServer::new(AdminService::new(node.clone())).accept_compressed(CompressionEncoding::Gzip);
    let resources =
        ResourcesServer::new(AdminService::new(node.clone())).accept_compressed(CompressionEncoding::Gzip);
    let routes = Routes::new(MatchCompression(inference))
        .add_service(admin)
        .add_service(resources)
        .add_service(rollouts)
        .add_service(feedback::server(node))
        .add_service(messages::server(node))
        .add_service(health);

    let v1 = reflection().build_v1();
    let v1alpha = reflection().build_v1alpha();
    match (v1, v1alpha) {
        (Ok(v1), Ok(v1alpha)) => routes.add_service(v1).add_service(v1alpha),
        (Err(error), _) | (_, Err(error)) => {
            tracing::error!(%error, "gRPC reflection is off: the descriptors of the contracts do not decode");
            routes
        }
    }
}

/// Services that reflection lists. The descriptors also contain services between nodes, which this port does
/// not serve.
pub(super) const SERVICES: &[&str] = &[
    starling_proto::inference::grpc_inference_service_server::SERVICE_NAME,
    starling_proto::admin::admin_server::SERVICE_NAME,
    starling_proto::admin::rollouts_server::SERVICE_NAME,
    starling_proto::admin::resources_server::SERVICE_NAME,
    starling_proto::feedback::feedback_server::SERVICE_NAME,
    starling_proto::messages::messages_server::SERVICE_NAME,
    tonic_health::pb::health_server::SERVICE_NAME,
    tonic_reflection::pb::v1::server_reflection_server::SERVICE_NAME,
    tonic_reflection::pb::v1alpha::server_reflection_server::SERVICE_NAME,
];

fn reflection<'a>() -> tonic_reflection::server::Builder<'a> {
    let builder = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(starling_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    SERVICES.iter().fold(builder, |builder, name| builder.with_service_name(*name))
}

struct InferenceService {
    node: Arc<Node>,
}

impl InferenceService {
    fn inference(&self) -> Result<&Inference, Starting> {
        self.node.running().map(|running| &running.inference)
    }
}

/// In the extensions of a request that must not count for its model.
#[derive(Clone)]
struct Trial;

/// Runs a prediction on behalf of the web UI user whose request had these extensions.
pub async fn try_out(
    node: &Arc<Node>,
    extensions: http::Extensions,
    mut request: ModelInferRequest,
) -> Result<ModelInferResponse, Status> {
    starling_serving::mlserver::switch_off(&mut request);
    let service = InferenceService { node: Arc::clone(node) };
    let mut request = Request::from_parts(MetadataMap::new(), extensions, request);
    request.set_timeout(TRY_OUT_TIMEOUT);
    request.extensions_mut().insert(Trial);
    service.model_infer(request).await.map(Response::into_inner)
}

grpc_calls! {
    impl GrpcInferenceService for InferenceService {
        type ModelStreamInferStream = InferStream;

        fn model_infer(ModelInferRequest) -> ModelInferResponse;
        fn model_stream_infer(Streaming<ModelInferRequest>) -> InferStream;
        fn server_live(ServerLiveRequest) -> ServerLiveResponse;
        fn server_ready(ServerReadyRequest) -> ServerReadyResponse;
        fn model_ready(ModelReadyRequest) -> ModelReadyResponse;
        fn server_metadata(ServerMetadataRequest) -> ServerMetadataResponse;
        fn model_metadata(ModelMetadataRequest) -> ModelMetadataResponse;
        fn model_config(ModelConfigRequest) -> ModelConfigResponse;
        fn model_statistics(ModelStatisticsRequest) -> ModelStatisticsResponse;
        fn repository_index(RepositoryIndexRequest) -> RepositoryIndexResponse;
        fn repository_model_load(RepositoryModelLoadRequest) -> RepositoryModelLoadResponse;
        fn repository_model_unload(RepositoryModelUnloadRequest) -> RepositoryModelUnloadResponse;
        fn system_shared_memory_status(SystemSharedMemoryStatusRequest) -> SystemSharedMemoryStatusResponse;
        fn system_shared_memory_register(SystemSharedMemoryRegisterRequest) -> SystemSharedMemoryRegisterResponse;
        fn system_shared_memory_unregister(SystemSharedMemoryUnregisterRequest) -> SystemSharedMemoryUnregisterResponse;
        fn cuda_shared_memory_status(CudaSharedMemoryStatusRequest) -> CudaSharedMemoryStatusResponse;
        fn cuda_shared_memory_register(CudaSharedMemoryRegisterRequest) -> CudaSharedMemoryRegisterResponse;
        fn cuda_shared_memory_unregister(CudaSharedMemoryUnregisterRequest) -> CudaSharedMemoryUnregisterResponse;
        fn trace_setting(TraceSettingRequest) -> TraceSettingResponse;
        fn log_settings(LogSettingsRequest) -> LogSettingsResponse;
    }
}

impl InferenceService {
    async fn model_infer(
        &self,
        request: Request<ModelInferRequest>,
    ) -> Result<Response<ModelInferResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let auth = auth(&extensions)?;
        let headers = metadata.into_headers();
        let traced = extensions.get::<Arc<OpenSpan>>().map(Arc::as_ref);
        let request_id = extensions.get::<RequestId>().map_or("", RequestId::as_str);
        let inference = self.inference()?;
        let sender = Sender { inference, headers: &headers, auth, request_id };
        let context = sender.context(&request).await.map_err(refused)?;
        let is_trial = extensions.get::<Trial>().is_some();
        let context = RequestContext { traced, is_trial, as_sent: SentDetails::protocol_call(), ..context };
        let mut answer = inference.predict(Box::new(request), &context).await.map_err(refused)?;
        let budget_check = match extensions.get::<Peer>() {
            Some(peer) => peer.unsent.check_budget(answer.response.encoded_len()),
            None => Ok(()),
        };
        RequestTimer::close(answer.account.take(), budget_check).map_err(refused)?;
        let answer = answer.into_response();
        let mut answer_headers = HeaderMap::new();
        if starling_headers::metadata_is_wanted(&headers) {
            starling_headers::response_headers(
                starling_headers::choices(&answer.parameters),
                &mut answer_headers,
            );
        }
        Ok(Response::from_parts(MetadataMap::from_headers(answer_headers), answer, http::Extensions::new()))
    }

    async fn model_stream_infer(
        &self,
        request: Request<Streaming<ModelInferRequest>>,
    ) -> Result<Response<InferStream>, Status> {
        let (metadata, extensions, requests) = request.into_parts();
        let caller = StreamCaller::new(&self.node, metadata, &extensions)?;
        let responses = stream::serve_stream(caller, requests, self.node.stopping.clone());
        Ok(Response::new(responses))
    }

    async fn server_live(
        &self,
        _: Request<ServerLiveRequest>,
    ) -> Result<Response<ServerLiveResponse>, Status> {
        Ok(Response::new(ServerLiveResponse { live: true }))
    }

    async fn server_ready(
        &self,
        _: Request<ServerReadyRequest>,
    ) -> Result<Response<ServerReadyResponse>, Status> {
        Ok(Response::new(ServerReadyResponse { ready: self.node.ready() }))
    }

    async fn model_ready(
        &self,
        request: Request<ModelReadyRequest>,
    ) -> Result<Response<ModelReadyResponse>, Status> {
        let is_allowed = auth(request.extensions())?.models.have(&request.get_ref().name);
        let ModelReadyRequest { name, version } = request.into_inner();
        // Clients ask about models that may not exist yet, so an unknown model is not an error here.
        let ready = match self.inference()?.model_ready(&name, &version) {
            Ok(ready) => ready && is_allowed,
            Err(InferError::NotFound(_)) => false,
            Err(error) => return Err(infer_status(&error)),
        };
        Ok(Response::new(ModelReadyResponse { ready }))
    }

    async fn server_metadata(
        &self,
        _: Request<ServerMetadataRequest>,
    ) -> Result<Response<ServerMetadataResponse>, Status> {
        Ok(Response::new(server_metadata()))
    }

    async fn model_metadata(
        &self,
        request: Request<ModelMetadataRequest>,
    ) -> Result<Response<ModelMetadataResponse>, Status> {
        auth(request.extensions())?.models.check(&request.get_ref().name)?;
        let ModelMetadataRequest { name, version } = request.into_inner();
        self.inference()?.model_metadata(&name, &version).map(Response::new).map_err(refused)
    }

    async fn model_config(
        &self,
        request: Request<ModelConfigRequest>,
    ) -> Result<Response<ModelConfigResponse>, Status> {
        auth(request.extensions())?.models.check(&request.get_ref().name)?;
        let ModelConfigRequest { name, version } = request.into_inner();
        self.inference()?.model_config(&name, &version).map(Response::new).map_err(refused)
    }

    async fn model_statistics(
        &self,
        request: Request<ModelStatisticsRequest>,
    ) -> Result<Response<ModelStatisticsResponse>, Status> {
        let models = auth(request.extensions())?.models.clone();
        let ModelStatisticsRequest { name, version } = request.into_inner();
        if !name.is_empty() {
            models.check(&name)?;
        }
        let mut statistics = self.inference()?.model_statistics(&name, &version).map_err(refused)?;
        statistics.model_stats.retain(|model| models.have(&model.name));
        Ok(Response::new(statistics))
    }

    async fn repository_index(
        &self,
        request: Request<RepositoryIndexRequest>,
    ) -> Result<Response<RepositoryIndexResponse>, Status> {
        let mut index = self.inference()?.repository_index(request.get_ref().ready);
        let models = &auth(request.extensions())?.models;
        index.models.retain(|model| models.have(&model.name));
        Ok(Response::new(index))
    }

    async fn repository_model_load(
        &self,
        request: Request<RepositoryModelLoadRequest>,
    ) -> Result<Response<RepositoryModelLoadResponse>, Status> {
        let timeout = starling_headers::grpc_timeout(request.metadata().as_ref()).map_err(refused)?;
        let models = auth(request.extensions())?.models.clone();
        let RepositoryModelLoadRequest { repository_name, model_name, parameters } = request.into_inner();
        let named = NamedModel::new(model_name, repository_name);
        models.check(&named.model)?;
        let parameter = parameters.keys().next().map(String::as_str);
        repository::load(&self.node, &named.model, parameter, timeout).await.map_err(refused)?;
        Ok(Response::new(if named.by_kserve {
            RepositoryModelLoadResponse { model_name: named.model, is_loaded: true }
        } else {
            RepositoryModelLoadResponse::default()
        }))
    }

    async fn repository_model_unload(
        &self,
        request: Request<RepositoryModelUnloadRequest>,
    ) -> Result<Response<RepositoryModelUnloadResponse>, Status> {
        let models = auth(request.extensions())?.models.clone();
        let RepositoryModelUnloadRequest { repository_name, model_name, .. } = request.into_inner();
        let named = NamedModel::new(model_name, repository_name);
        models.check(&named.model)?;
        Err(infer_status(&repository::unload(&self.node, &named.model)))
    }

    async fn system_shared_memory_status(
        &self,
        _: Request<SystemSharedMemoryStatusRequest>,
    ) -> Result<Response<SystemSharedMemoryStatusResponse>, Status> {
        Err(Unsupported::SharedMemory.into())
    }

    async fn system_shared_memory_register(
        &self,
        _: Request<SystemSharedMemoryRegisterRequest>,
    ) -> Result<Response<SystemSharedMemoryRegisterResponse>, Status> {
        Err(Unsupported::SharedMemory.into())
    }

    async fn system_shared_memory_unregister(
        &self,
        _: Request<SystemSharedMemoryUnregisterRequest>,
    ) -> Result<Response<SystemSharedMemoryUnregisterResponse>, Status> {
        Err(Unsupported::SharedMemory.into())
    }

    async fn cuda_shared_memory_status(
        &self,
        _: Request<CudaSharedMemoryStatusRequest>,
    ) -> Result<Response<CudaSharedMemoryStatusResponse>, Status> {
        Err(Unsupported::SharedMemory.into())
    }

    async fn cuda_shared_memory_register(
        &self,
        _: Request<CudaSharedMemoryRegisterRequest>,
    ) -> Result<Response<CudaSharedMemoryRegisterResponse>, Status> {
        Err(Unsupported::SharedMemory.into())
    }

    async fn cuda_shared_memory_unregister(
        &self,
        _: Request<CudaSharedMemoryUnregisterRequest>,
    ) -> Result<Response<CudaSharedMemoryUnregisterResponse>, Status> {
        Err(Unsupported::SharedMemory.into())
    }

    async fn trace_setting(
        &self,
        _: Request<TraceSettingRequest>,
    ) -> Result<Response<TraceSettingResponse>, Status> {
        Err(Unsupported::Trace.into())
    }

    async fn log_settings(
        &self,
        _: Request<LogSettingsRequest>,
    ) -> Result<Response<LogSettingsResponse>, Status> {
        Err(Unsupported::Logging.into())
    }
}

pub(super) fn server_metadata() -> ServerMetadataResponse {
    ServerMetadataResponse {
        name: "starling".into(),
        version: env!("CARGO_PKG_VERSION").into(),
        extensions: EXTENSIONS.iter().map(|extension| (*extension).to_owned()).collect(),
    }
}

/// The model of a request to load or unload, and the field that named it.
struct NamedModel {
    model: String,
    by_kserve: bool,
}

impl NamedModel {
    /// KServe's clients send the model's name in the field where Triton's clients send the repository.
    fn new(model: String, repository: String) -> Self {
        if model.is_empty() {
            Self { model: repository, by_kserve: true }
        } else {
            Self { model, by_kserve: false }
        }
    }
}

/// Returns the caller, which the port's entry point (`entry.rs`) identifies for every request.
#[allow(clippy::result_large_err, reason = "tonic's handlers answer with a Status by value")]
pub(super) fn auth(extensions: &http::Extensions) -> Result<&AuthContext, Status> {
    extensions.get().ok_or_else(|| Status::unauthenticated("the caller was not identified"))
}

/// Converts an error to a gRPC status. Takes it by value, for use with `map_err`.
fn refused(error: InferError) -> Status {
    infer_status(&error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reflection_knows_every_service() {
        assert!(reflection().build_v1().is_ok());
    }

    #[test]
    fn a_kserve_client_names_the_model_in_the_repository_field() {
        let kserve = NamedModel::new(String::new(), "m".into());
        assert_eq!((kserve.model.as_str(), kserve.by_kserve), ("m", true));
        let triton = NamedModel::new("m".into(), "r".into());
        assert_eq!((triton.model.as_str(), triton.by_kserve), ("m", false));
    }
}
