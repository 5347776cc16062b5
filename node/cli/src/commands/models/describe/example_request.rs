//! Fetches the fields of a model's requests and the sample of a version, from which an example request is made.

use starling_api::client::connection::admin;
use starling_proto::admin::request_schema_response::{Field, TensorType};
use starling_proto::admin::{
    ModelSampleRequest, ModelSampleResponse, RequestSchemaRequest, RequestSchemaResponse, Tensor, Version,
};
use starling_serving::request_schema::RequestSchema;

use crate::{CliError, output};

pub struct ExampleSource {
    pub schema: RequestSchema,
    pub sample: ModelSampleResponse,
}

/// Without `is_pinned`, the fields are those of all versions that the traffic split may choose.
pub async fn fetch(server: &str, version: &Version, is_pinned: bool) -> Result<ExampleSource, CliError> {
    let mut client = admin(server).await?;
    let pinned = if is_pinned { version.ordinal.to_string() } else { String::new() };
    let request = RequestSchemaRequest { model: version.model.clone(), version: pinned };
    let schema = match client.request_schema(request).await {
        Ok(schema) => schema.into_inner(),
        // A version that has failed or is still loading is described by its signature.
        Err(_) => from_signature(version),
    };
    let request = ModelSampleRequest { model: version.model.clone(), ordinal: version.ordinal };
    let sample = client.model_sample(request).await.map(tonic::Response::into_inner);
    let sample = sample.unwrap_or_else(|status| {
        // The call is open to predictors, who get only placeholders.
        let is_denied = status.code() == tonic::Code::PermissionDenied;
        let reason = if is_denied { "that needs the role deployer" } else { status.message() };
        output::note(&format!("the example has made-up values, because no sample could be read: {reason}"));
        ModelSampleResponse::default()
    });
    Ok(ExampleSource { schema: RequestSchema::from_wire(schema), sample })
}

fn from_signature(version: &Version) -> RequestSchemaResponse {
    let field = |Tensor { name, datatype, shape }: Tensor| Field {
        tensor: Some(TensorType { name, datatype, shape }),
        presence: "required".to_owned(),
        used: true,
        ..Field::default()
    };
    let fields = version.inputs.iter().cloned().map(field).collect();
    RequestSchemaResponse { fields, ..RequestSchemaResponse::default() }
}
