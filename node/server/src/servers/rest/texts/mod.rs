//! Text endpoints: OpenAI-compatible embeddings and Cohere-compatible reranking. Each request becomes one of
//! the Open Inference Protocol, so that it is routed, logged and counted like any other.

pub(super) mod embeddings;
pub(super) mod rerank;
mod texts_json;

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::response::Response;
use http::{Request, StatusCode};
use starling_engine::InferError;
use starling_engine::text::PROMPT_NAME;
use starling_proto::inference::model_metadata_response::TensorMetadata;
use starling_proto::inference::{ModelInferRequest, ModelMetadataResponse};
use starling_serving::request_schema::RequestField;
use starling_serving::spans::OpenSpan;
use starling_tensors::bytes_elements;

use self::texts_json::without_lone_surrogates;
use super::error::RestError;
use super::infer::{read_body, record_unread_body, run_inference};
use super::target::ModelPath;
use crate::node::Node;
use crate::servers::Peer;
use crate::servers::auth::auth_context::{AuthContext, ModelPatterns};
use crate::servers::entry::{Caller, RequestId};
use crate::servers::rest::response_format::ResponseFormat;
use crate::servers::transport::limits::BodyLimit;

pub(super) type RestCaller = (Extension<AuthContext>, Extension<Peer>, Extension<RequestId>);
/// Parses a body into an inference request and the format `F` of its response.
type Read<F> = fn(&Node, &ModelPatterns, &[u8]) -> Result<(ModelInferRequest, F), RestError>;

/// Runs the request that `read` parses from the body.
async fn answer<F: ResponseFormat>(
    node: &Node,
    (Extension(auth), Extension(peer), Extension(request_id)): RestCaller,
    request: Request<Body>,
    read: Read<F>,
) -> Result<Response, RestError> {
    let (head, body) = request.into_parts();
    let traced = head.extensions.get::<Arc<OpenSpan>>();
    let caller = Caller { auth, peer: &peer, request_id: &request_id, traced };
    let answer = async {
        let body = read_body(node, &head.headers, body).await?;
        let parsed = read(node, &caller.auth.models, &without_lone_surrogates(&body));
        if let Err(error) = &parsed {
            // The body names the model, so one that is no JSON cannot be counted.
            let target = || Some(ModelPath { version: String::new(), ..serde_json::from_slice(&body).ok()? });
            record_unread_body(node, error, &caller, &head.headers, target).await;
        }
        let (request, form) = parsed?;
        // Frees the memory early, because the model may run for a long time.
        drop(body);
        run_inference(node, Box::new(request), &caller, &head.headers, form, None).await
    };
    answer.await.map(|answer| answer.map(Body::from)).map_err(RestError::in_object)
}

/// Describes the inputs and outputs of a model that the caller may access.
fn metadata(node: &Node, models: &ModelPatterns, model: &str) -> Result<ModelMetadataResponse, RestError> {
    models.check(model).map_err(InferError::from)?;
    let inference = &node.running()?.inference;
    let default_version = "";
    let mut metadata = inference.model_metadata(model, default_version)?;
    let schema = inference.request_schema(model, default_version)?;
    // The metadata lists lookup keys instead of the inputs that a feature store fills. If callers may override those
    // inputs, the texts go to the inputs directly.
    let main_fields = || schema.fields.iter().take(schema.main.field_count);
    let sources = || main_fields().filter_map(|field| field.looked_up.as_ref());
    if sources().next().is_some() && sources().all(|source| source.is_overridable) {
        let input = |field: &RequestField| {
            let name = field.name.clone();
            let datatype = field.data_type?.name().to_owned();
            (name != PROMPT_NAME).then(|| TensorMetadata { name, datatype, shape: field.shape.clone() })
        };
        metadata.inputs = main_fields().filter_map(input).collect();
    }
    Ok(metadata)
}

/// Adds an input with a text for each row.
fn add_texts<'a>(
    request: &mut ModelInferRequest,
    input: &TensorMetadata,
    texts: impl ExactSizeIterator<Item = &'a str> + Clone,
    limit: BodyLimit,
) -> Result<(), RestError> {
    let rows = texts.len();
    let bytes: usize = texts.clone().map(|text| size_of::<u32>() + text.len()).sum();
    // One short text that is repeated for each row may become large here.
    if bytes > limit.bytes().min(u32::MAX as usize) {
        let text = format!(
            "input '{}' would have {bytes} bytes in {rows} rows; a request may have {limit}",
            input.name
        );
        return Err(RestError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    let mut raw = Vec::with_capacity(bytes);
    texts.for_each(|text| bytes_elements::push(&mut raw, text.as_bytes()));
    let mut shape = vec![1; input.shape.len().max(1)];
    shape[0] = rows as i64;
    request.push_raw(&input.name, &input.datatype, shape, raw);
    Ok(())
}

/// Refuses the first field that a request has set. Each field comes with whether it is set, and with advice.
fn refuse_unsupported<const N: usize>(fields: [(&str, bool, &str); N]) -> Result<(), RestError> {
    match fields.into_iter().find(|(_, is_set, _)| *is_set) {
        Some((name, _, advice)) => Err(RestError::bad_request(format!("{name} is not supported; {advice}"))),
        None => Ok(()),
    }
}

/// Names and shapes of tensors, for errors.
fn describe(tensors: &[TensorMetadata]) -> String {
    let describe_tensor =
        |tensor: &TensorMetadata| format!("'{}' {} {:?}", tensor.name, tensor.datatype, tensor.shape);
    tensors.iter().map(describe_tensor).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(shape: &[i64], texts: &[&str]) -> Result<ModelInferRequest, RestError> {
        let input = TensorMetadata { name: "text".into(), datatype: "BYTES".into(), shape: shape.to_vec() };
        let mut request = ModelInferRequest::default();
        add_texts(&mut request, &input, texts.iter().copied(), BodyLimit::MaxRequestBytes(20))?;
        Ok(request)
    }

    #[test]
    fn each_text_is_a_row_of_the_input() {
        let request = add(&[-1], &["né", ""]).unwrap();
        assert_eq!(request.inputs[0].shape, [2]);
        assert_eq!(&request.raw_input_contents[0][..], b"\x03\0\0\0n\xc3\xa9\0\0\0\0");
        assert_eq!(add(&[-1, 1], &["a", "b"]).unwrap().inputs[0].shape, [2, 1]);
    }

    #[test]
    fn texts_that_become_too_large_in_their_rows_are_refused() {
        assert!(add(&[-1], &["12345", "1234567"]).is_ok());
        let error = add(&[-1], &["123456", "1234567"]).unwrap_err();
        assert_eq!(
            error.text(),
            "input 'text' would have 21 bytes in 2 rows; a request may have 20 bytes (config key `max_request_bytes`)"
        );
    }
}
