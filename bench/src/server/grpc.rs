//! Requests for metadata, readiness and statistics over gRPC.

use hyper_util::rt::TokioIo;
use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use starling_proto::inference::{
    ModelMetadataRequest, ModelReadyRequest, ModelStatisticsRequest, StatisticDuration,
};
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tower::service_fn;

use super::{InputSpec, ModelInputs, ServedModel, Statistics, TimeSpent};
use crate::BenchError;
use crate::connection::dial;

async fn client(model: &ServedModel) -> Result<GrpcInferenceServiceClient<Channel>, BenchError> {
    let endpoint = Endpoint::from_shared(format!("http://{}", model.server))
        .map_err(|_| BenchError::Address(model.server.clone()))?
        .origin(model.access.origin(&model.server)?);
    // The connection is made here, because tonic would hide the reason of a failure.
    let address = model.address();
    let mut first = Some(dial(&address).await?);
    let connector = service_fn(move |_| {
        let first = first.take();
        let address = address.clone();
        async move {
            match first {
                Some(stream) => Ok(TokioIo::new(stream)),
                None => dial(&address).await.map(TokioIo::new),
            }
        }
    });
    let channel = endpoint.connect_with_connector(connector).await;
    Ok(GrpcInferenceServiceClient::new(channel.map_err(|error| model.unreachable(innermost(&error)))?))
}

fn with_headers<T>(model: &ServedModel, message: T) -> Request<T> {
    let mut request = Request::new(message);
    *request.metadata_mut() = MetadataMap::from_headers(model.access.metadata());
    request
}

fn to_bench_error(model: &ServedModel, status: &Status) -> BenchError {
    // A broken connection leads to a status with a source. A status from the server never has one.
    if std::error::Error::source(status).is_some() {
        return model.unreachable(innermost(status));
    }
    // tonic returns this message if the response is not gRPC, such as a page of an HTTP server.
    if status.message().contains("invalid compression flag") {
        return BenchError::Protocol {
            server: model.server.clone(),
            protocol: "gRPC",
            reason: status.message().to_owned(),
        };
    }
    BenchError::Refused { code: status.code(), message: status.message().to_owned() }
}

/// Returns the operating system's error, which tonic wraps several times.
fn innermost(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

pub(super) async fn signature(model: &ServedModel) -> Result<ModelInputs, BenchError> {
    let mut client = client(model).await?;
    let name = model.model.clone();
    let version = model.version.clone();
    let request = ModelMetadataRequest { name: name.clone(), version: version.clone() };
    let metadata = client.model_metadata(with_headers(model, request)).await;
    let metadata = metadata.map_err(|status| to_bench_error(model, &status))?;
    let request = ModelReadyRequest { name: name.clone(), version: version.clone() };
    let ready = client.model_ready(with_headers(model, request)).await;
    if !ready.map_err(|status| to_bench_error(model, &status))?.into_inner().ready {
        return Err(model.not_ready());
    }
    let inputs = metadata.into_inner().inputs.into_iter().map(|input| InputSpec {
        name: input.name,
        datatype: input.datatype,
        shape: input.shape,
    });
    Ok(ModelInputs { model: name, version, inputs: inputs.collect() })
}

pub(super) async fn statistics(model: &ServedModel) -> Result<Statistics, BenchError> {
    let mut client = client(model).await?;
    let request = ModelStatisticsRequest { name: model.model.clone(), version: model.version.clone() };
    let answer = client
        .model_statistics(with_headers(model, request))
        .await
        .map_err(|status| to_bench_error(model, &status))?;
    let mut sum = Statistics::default();
    for version_stats in answer.into_inner().model_stats {
        sum.executions += version_stats.execution_count;
        sum.inferences += version_stats.inference_count;
        let times = version_stats.inference_stats.unwrap_or_default();
        sum.success = add(sum.success, times.success);
        sum.queue = add(sum.queue, times.queue);
        sum.input = add(sum.input, times.compute_input);
        sum.infer = add(sum.infer, times.compute_infer);
        sum.output = add(sum.output, times.compute_output);
    }
    Ok(sum)
}

fn add(sum: TimeSpent, more: Option<StatisticDuration>) -> TimeSpent {
    let more = more.unwrap_or_default();
    TimeSpent { count: sum.count + more.count, nanos: sum.nanos + more.ns }
}
