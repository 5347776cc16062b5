//! A service of the Open Inference Protocol that only answers inferences, always with the same answer.

use starling_proto::inference as oip;
use starling_proto::inference::grpc_inference_service_server::GrpcInferenceService;
use tokio_stream::Empty;
use tonic::{Request, Response, Status, Streaming};

/// The service with its answer.
pub struct InferOnly(pub oip::ModelInferResponse);

fn refused<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("this server answers ModelInfer only"))
}

/// Implements the service. All methods except ModelInfer return an error.
macro_rules! infer_only {
    ($($method:ident: $request:ident -> $response:ident,)*) => {
        #[tonic::async_trait]
        impl GrpcInferenceService for InferOnly {
            type ModelStreamInferStream = Empty<Result<oip::ModelStreamInferResponse, Status>>;

            async fn model_infer(
                &self,
                request: Request<oip::ModelInferRequest>,
            ) -> Result<Response<oip::ModelInferResponse>, Status> {
                let oip::ModelInferRequest { model_name, id, .. } = request.into_inner();
                Ok(Response::new(oip::ModelInferResponse { model_name, id, ..self.0.clone() }))
            }

            async fn model_stream_infer(
                &self,
                _: Request<Streaming<oip::ModelInferRequest>>,
            ) -> Result<Response<Self::ModelStreamInferStream>, Status> {
                refused()
            }

            $(async fn $method(
                &self,
                _: Request<oip::$request>,
            ) -> Result<Response<oip::$response>, Status> {
                refused()
            })*
        }
    };
}

infer_only! {
    server_live: ServerLiveRequest -> ServerLiveResponse,
    server_ready: ServerReadyRequest -> ServerReadyResponse,
    model_ready: ModelReadyRequest -> ModelReadyResponse,
    server_metadata: ServerMetadataRequest -> ServerMetadataResponse,
    model_metadata: ModelMetadataRequest -> ModelMetadataResponse,
    model_config: ModelConfigRequest -> ModelConfigResponse,
    model_statistics: ModelStatisticsRequest -> ModelStatisticsResponse,
    repository_index: RepositoryIndexRequest -> RepositoryIndexResponse,
    repository_model_load: RepositoryModelLoadRequest -> RepositoryModelLoadResponse,
    repository_model_unload: RepositoryModelUnloadRequest -> RepositoryModelUnloadResponse,
    system_shared_memory_status: SystemSharedMemoryStatusRequest -> SystemSharedMemoryStatusResponse,
    system_shared_memory_register: SystemSharedMemoryRegisterRequest -> SystemSharedMemoryRegisterResponse,
    system_shared_memory_unregister: SystemSharedMemoryUnregisterRequest -> SystemSharedMemoryUnregisterResponse,
    cuda_shared_memory_status: CudaSharedMemoryStatusRequest -> CudaSharedMemoryStatusResponse,
    cuda_shared_memory_register: CudaSharedMemoryRegisterRequest -> CudaSharedMemoryRegisterResponse,
    cuda_shared_memory_unregister: CudaSharedMemoryUnregisterRequest -> CudaSharedMemoryUnregisterResponse,
    trace_setting: TraceSettingRequest -> TraceSettingResponse,
    log_settings: LogSettingsRequest -> LogSettingsResponse,
}
