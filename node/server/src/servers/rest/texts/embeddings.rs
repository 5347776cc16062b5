//! The OpenAI-compatible `POST /v1/embeddings`. It works with any model whose only output is a vector for
//! each text.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::num::NonZeroUsize;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Request;
use serde::Deserialize;
use serde::de::IgnoredAny;
use starling_api::rest::encode::{DecisionFields, Encoded};
use starling_engine::text::{PROMPT_NAME, input_type_prompt};
use starling_proto::inference::model_metadata_response::TensorMetadata;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse, ModelMetadataResponse};
use starling_tensors::json_writer::{push_quoted, write_json};
use starling_tensors::python_json::without_value;

use super::texts_json::Texts;
use super::{RestCaller, add_texts, describe, metadata, refuse_unsupported};
use crate::node::Node;
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::rest::error::RestError;
use crate::servers::rest::infer::request_limit;
use crate::servers::rest::response_format::ResponseFormat;
use crate::servers::transport::limits::BodyLimit;

/// Body of a request. Other fields of OpenAI's, such as `user`, change nothing.
#[derive(Debug, Deserialize)]
struct EmbeddingsRequest<'a> {
    model: String,
    #[serde(borrow)]
    input: Texts<'a>,
    encoding_format: Option<Encoding>,
    dimensions: Option<NonZeroUsize>,
    /// The prompt to use, as in sentence-transformers servers.
    prompt_name: Option<String>,
    /// Whether the texts are queries or documents, as the clients of Cohere, NVIDIA and Voyage specify it.
    input_type: Option<String>,
    /// Fields of other servers that would change the vectors.
    prompt: Option<IgnoredAny>,
    instruction: Option<IgnoredAny>,
    output_dimension: Option<IgnoredAny>,
    truncate_prompt_tokens: Option<IgnoredAny>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Encoding {
    #[default]
    Float,
    /// Base64 of little-endian FP32 values.
    Base64,
}

/// Options for the response format.
struct EmbeddingsOptions {
    model: String,
    encoding: Encoding,
    /// Length of the vectors, if the client wants shorter ones than the model gives.
    dimensions: Option<usize>,
}

pub(in crate::servers::rest) async fn answer(
    State(node): State<Arc<Node>>,
    sender: RestCaller,
    request: Request<Body>,
) -> Result<Response, RestError> {
    super::answer(&node, sender, request, read).await
}

fn read(
    node: &Node,
    models: &ModelPatterns,
    body: &[u8],
) -> Result<(ModelInferRequest, EmbeddingsOptions), RestError> {
    let mut fields: EmbeddingsRequest<'_> = serde_json::from_slice(body).map_err(|error| {
        RestError::bad_request(format!(
            "the body is not a valid embeddings request: {}",
            without_value(&error)
        ))
    })?;

    refuse_unsupported([
        ("prompt", fields.prompt.is_some(), "put it before each text, or send prompt_name"),
        ("instruction", fields.instruction.is_some(), "put it before each text, or send prompt_name"),
        ("output_dimension", fields.output_dimension.is_some(), "send dimensions"),
        (
            "truncate_prompt_tokens",
            fields.truncate_prompt_tokens.is_some(),
            "push the model with --max-tokens",
        ),
    ])?;

    let metadata = metadata(node, models, &fields.model)?;

    // A model without prompts embeds queries and documents in the same way.
    if let (None, Some(input_type)) = (&fields.prompt_name, &fields.input_type)
        && node.running()?.inference.has_prompts(&fields.model)?
    {
        fields.prompt_name = Some(input_type_prompt(input_type));
    }

    let request = request(&fields, &metadata, request_limit(node))?;
    let encoding = fields.encoding_format.unwrap_or_default();
    let dimensions = fields.dimensions.map(NonZeroUsize::get);
    Ok((request, EmbeddingsOptions { model: fields.model, encoding, dimensions }))
}

/// Returns the request for a model with this signature.
fn request(
    fields: &EmbeddingsRequest<'_>,
    metadata: &ModelMetadataResponse,
    limit: BodyLimit,
) -> Result<ModelInferRequest, RestError> {
    let mut inputs = metadata.inputs.iter().filter(|input| input.datatype == "BYTES");
    // The model must have exactly one text input, and one output with a vector for each text.
    let input = match (inputs.next(), inputs.next(), &metadata.outputs[..]) {
        (Some(input), None, [output]) if output.datatype == "FP32" && output.shape.len() == 2 => input,
        _ => {
            return Err(RestError::bad_request(format!(
                "model '{}' gives no embeddings, which are one vector for each text: its inputs are {}, its outputs {}",
                metadata.name,
                describe(&metadata.inputs),
                describe(&metadata.outputs)
            )));
        }
    };
    let mut request = ModelInferRequest { model_name: fields.model.clone(), ..ModelInferRequest::default() };
    add_texts(&mut request, input, fields.input.iter(), limit)?;
    if let Some(name) = &fields.prompt_name {
        let input = TensorMetadata { name: PROMPT_NAME.to_owned(), ..input.clone() };
        add_texts(&mut request, &input, fields.input.iter().map(|_| &**name), limit)?;
    }
    Ok(request)
}

impl ResponseFormat for EmbeddingsOptions {
    fn raw_bytes_for_json(&self, answer: &ModelInferResponse) -> usize {
        answer.raw_output_contents.iter().map(Bytes::len).sum()
    }

    fn encode(&self, answer: &ModelInferResponse, _: DecisionFields<'_>) -> Result<Encoded, String> {
        let width =
            answer.outputs.first().and_then(|output| output.shape.get(1).copied()).unwrap_or_default();
        let (Some(raw), 1..) = (answer.raw_output_contents.first(), width) else {
            return Err(format!("model '{}' gave no vectors", self.model));
        };
        let width = width as usize;
        let dimensions = self.dimensions.unwrap_or(width);
        if dimensions > width {
            let model = &self.model;
            return Err(format!(
                "dimensions is {dimensions}, and the vectors of model '{model}' have {width}"
            ));
        }

        let mut json = String::with_capacity(raw.len() * 3);
        json.push_str(r#"{"object":"list","data":["#);

        for (index, vector) in raw.chunks_exact(width * size_of::<f32>()).enumerate() {
            if index > 0 {
                json.push(',');
            }

            // Writing to a string cannot fail.
            let _ = write!(json, r#"{{"object":"embedding","index":{index},"embedding":"#);

            let vector = if dimensions < width {
                Cow::Owned(shortened(vector, dimensions))
            } else {
                Cow::Borrowed(vector)
            };
            match self.encoding {
                Encoding::Float => {
                    write_json("FP32", &vector, &mut json).map_err(|error| error.to_string())?
                }
                Encoding::Base64 => {
                    json.push('"');
                    STANDARD.encode_string(&vector, &mut json);
                    json.push('"');
                }
            }

            json.push('}');
        }

        json.push_str(r#"],"model":"#);
        push_quoted(&self.model, &mut json);
        json.push_str(r#","usage":{"prompt_tokens":0,"total_tokens":0}}"#);
        Ok(Encoded { body: json.into_bytes(), json_bytes: None })
    }
}

/// Truncates a vector, and normalizes it to unit length.
fn shortened(vector: &[u8], dimensions: usize) -> Vec<u8> {
    let (numbers, _) = vector.as_chunks::<4>();
    let numbers: Vec<f32> =
        numbers.iter().take(dimensions).map(|number| f32::from_le_bytes(*number)).collect();
    let length = numbers.iter().map(|number| number * number).sum::<f32>().sqrt();
    let divisor = if length > 0.0 { length } else { 1.0 };
    numbers.iter().flat_map(|number| (number / divisor).to_le_bytes()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_proto::inference::model_infer_response::InferOutputTensor;

    use super::*;

    const LIMIT: BodyLimit = BodyLimit::MaxRequestBytes(1_000);

    fn tensor(name: &str, datatype: &str, shape: &[i64]) -> TensorMetadata {
        TensorMetadata { name: name.into(), datatype: datatype.into(), shape: shape.to_vec() }
    }

    fn model(inputs: Vec<TensorMetadata>, outputs: Vec<TensorMetadata>) -> ModelMetadataResponse {
        ModelMetadataResponse { name: "search".into(), inputs, outputs, ..ModelMetadataResponse::default() }
    }

    fn embeddings(form: &EmbeddingsOptions) -> Result<Value, String> {
        let numbers = [3_f32, 4.0, 12.0, 0.0, 0.0, 1.0];
        let answer = ModelInferResponse {
            outputs: vec![InferOutputTensor { shape: vec![2, 3], ..InferOutputTensor::default() }],
            raw_output_contents: vec![numbers.iter().flat_map(|number| number.to_le_bytes()).collect()],
            ..ModelInferResponse::default()
        };
        let encoded = form.encode(&answer, &[])?;
        Ok(serde_json::from_slice(&encoded.body).unwrap())
    }

    #[test]
    fn texts_go_to_the_only_input_that_takes_them() {
        let fields = r#"{"model": "search", "input": ["a", ""], "prompt_name": "query", "user": "ada"}"#;
        let fields: EmbeddingsRequest<'_> = serde_json::from_str(fields).unwrap();
        let inputs = vec![tensor("text", "BYTES", &[-1])];
        let vectors = tensor("embedding", "FP32", &[-1, 3]);
        let request = |inputs, outputs| request(&fields, &model(inputs, outputs), LIMIT);
        let made = request(inputs.clone(), vec![vectors.clone()]).unwrap();
        assert_eq!(made.model_name, "search");
        assert_eq!(made.inputs.iter().map(|input| &*input.name).collect::<Vec<_>>(), ["text", "prompt_name"]);
        assert_eq!(&made.raw_input_contents[1][..], b"\x05\0\0\0query\x05\0\0\0query");

        let error = request(inputs.clone(), vec![tensor("label", "BYTES", &[-1])]).unwrap_err();
        assert_eq!(
            error.text(),
            "model 'search' gives no embeddings, which are one vector for each text: its inputs are 'text' BYTES [-1], its outputs 'label' BYTES [-1]"
        );
        for (inputs, outputs) in [
            (vec![tensor("query", "BYTES", &[-1]), inputs[0].clone()], vec![vectors.clone()]),
            (vec![tensor("input_ids", "INT64", &[-1, -1])], vec![vectors.clone()]),
            (inputs.clone(), vec![tensor("score", "FP32", &[-1])]),
            (inputs, vec![vectors.clone(), vectors]),
        ] {
            assert!(request(inputs, outputs).is_err());
        }
    }

    #[test]
    fn vectors_come_in_order_in_the_requested_format() {
        let form = |encoding, dimensions| EmbeddingsOptions { model: "search".into(), encoding, dimensions };
        let usage = json!({"prompt_tokens": 0, "total_tokens": 0});
        let vector = |index: usize, embedding: Value| json!({"object": "embedding", "index": index, "embedding": embedding});
        let list =
            |data: [Value; 2]| json!({"object": "list", "data": data, "model": "search", "usage": usage});
        assert_eq!(
            embeddings(&form(Encoding::Float, None)).unwrap(),
            list([vector(0, json!([3.0, 4.0, 12.0])), vector(1, json!([0.0, 0.0, 1.0]))])
        );
        assert_eq!(
            embeddings(&form(Encoding::Base64, None)).unwrap(),
            list([vector(0, json!("AABAQAAAgEAAAEBB")), vector(1, json!("AAAAAAAAAAAAAIA/"))])
        );
        // A zero vector stays unchanged.
        assert_eq!(
            embeddings(&form(Encoding::Float, Some(2))).unwrap(),
            list([vector(0, json!([0.6, 0.8])), vector(1, json!([0.0, 0.0]))])
        );
        let error = embeddings(&form(Encoding::Float, Some(4))).unwrap_err();
        assert_eq!(error, "dimensions is 4, and the vectors of model 'search' have 3");
    }
}
