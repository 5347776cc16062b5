//! The interface through which the REST port writes a prediction in each of its formats.

use http::HeaderValue;
use starling_api::rest::decode::OutputEncoding;
use starling_api::rest::encode::{DecisionFields, Encoded, encode};
use starling_engine::InferError;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_serving::context::SentDetails;
use starling_serving::request_schema::ranking::ServedList;

pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

pub(super) trait ResponseFormat: Send + 'static {
    /// Details of how the client sent the request that its tensors do not show. Empty by default.
    fn as_sent(&self) -> SentDetails {
        SentDetails::default()
    }

    /// Called after ranking: the response has only the rows that the list returns, in the list's order.
    fn keep_rows(&mut self, _: &ServedList) {}

    /// Whether any output that this request asks for is written as JSON.
    fn writes_json(&self, _: &ModelInferRequest) -> bool {
        true
    }

    /// Number of raw bytes in the outputs that are written as JSON.
    fn raw_bytes_for_json(&self, answer: &ModelInferResponse) -> usize;

    /// The content type of a body without binary tensors. Fails if the type that the caller accepts cannot hold it.
    fn content_type(&self, _: &ModelInferResponse) -> Result<HeaderValue, InferError> {
        Ok(JSON)
    }

    /// Writes the body of a response with raw outputs. An error explains what cannot be written.
    fn encode(&self, answer: &ModelInferResponse, decided: DecisionFields<'_>) -> Result<Encoded, String>;
}

impl ResponseFormat for OutputEncoding {
    fn writes_json(&self, request: &ModelInferRequest) -> bool {
        if request.outputs.is_empty() {
            return !self.is_binary("");
        }
        request.outputs.iter().any(|output| !self.is_binary(&output.name))
    }

    fn raw_bytes_for_json(&self, answer: &ModelInferResponse) -> usize {
        let outputs = answer.outputs.iter().zip(&answer.raw_output_contents);
        outputs.filter(|(output, _)| !self.is_binary(&output.name)).map(|(_, raw)| raw.len()).sum()
    }

    fn encode(&self, answer: &ModelInferResponse, decided: DecisionFields<'_>) -> Result<Encoded, String> {
        encode(answer, decided, self).map_err(|error| error.to_string())
    }
}
