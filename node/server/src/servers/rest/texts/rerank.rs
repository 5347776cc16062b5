//! The Cohere-compatible `POST /v1/rerank` and `/v2/rerank`, which score the relevance of each document to a
//! query.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use http::Request;
use serde::{Deserialize, Serialize};
use starling_api::rest::encode::{DecisionFields, Encoded};
use starling_proto::inference::model_infer_request::InferRequestedOutputTensor;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse, ModelMetadataResponse};
use starling_tensors::python_json::without_value;

use super::texts_json::Texts;
use super::{RestCaller, add_texts, describe, metadata, refuse_unsupported};
use crate::node::Node;
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::rest::error::RestError;
use crate::servers::rest::infer::request_limit;
use crate::servers::rest::response_format::ResponseFormat;
use crate::servers::transport::limits::BodyLimit;

/// Names of the output to rank by, in order of preference. A model whose `score` is not between 0 and 1 also has the
/// output `relevance`, which is.
const SCORES: [&str; 2] = ["relevance", "score"];
/// Cohere's default for `max_tokens_per_doc` is 4,096, and LangChain always sends 4,000. A limit of at least this
/// value is therefore treated as a client's default, and not as a request for truncation.
const DEFAULT_TOKENS_PER_DOCUMENT_MIN: usize = 4_000;

/// Body of a request.
#[derive(Debug, Deserialize)]
struct RerankRequest<'a> {
    model: String,
    query: String,
    #[serde(borrow)]
    documents: Texts<'a>,
    top_n: Option<usize>,
    return_documents: Option<bool>,
    rank_fields: Option<Vec<String>>,
    max_tokens_per_doc: Option<usize>,
    max_chunks_per_doc: Option<usize>,
}

/// Options for the response format.
struct RankingOptions {
    top_n: usize,
    /// Texts of the documents, if the client wants them back.
    documents: Option<Vec<String>>,
}

#[derive(Serialize)]
struct Ranking<'a> {
    results: Vec<Ranked<'a>>,
}

#[derive(Serialize)]
struct Ranked<'a> {
    /// Index of the document in the request.
    index: usize,
    relevance_score: f32,
    #[serde(skip_serializing_if = "Option::is_none")]
    document: Option<Document<'a>>,
}

#[derive(Serialize)]
struct Document<'a> {
    text: &'a str,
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
) -> Result<(ModelInferRequest, RankingOptions), RestError> {
    let fields: RerankRequest<'_> = serde_json::from_slice(body).map_err(|error| {
        RestError::bad_request(format!("the body is not a valid rerank request: {}", without_value(&error)))
    })?;
    let request = request(&fields, &metadata(node, models, &fields.model)?, request_limit(node))?;
    let wants_documents = fields.return_documents == Some(true);
    let documents = wants_documents.then(|| fields.documents.iter().map(str::to_owned).collect());
    Ok((request, RankingOptions { top_n: fields.top_n.unwrap_or(usize::MAX), documents }))
}

/// Returns the request for a model with this signature. Each document is a row with the same query.
fn request(
    fields: &RerankRequest<'_>,
    metadata: &ModelMetadataResponse,
    limit: BodyLimit,
) -> Result<ModelInferRequest, RestError> {
    // A text has at most one token for each byte, and one for its beginning.
    let could_truncate = |limit: usize| {
        limit < DEFAULT_TOKENS_PER_DOCUMENT_MIN && fields.documents.iter().any(|text| text.len() >= limit)
    };
    let ranks_other_fields =
        fields.rank_fields.as_ref().is_some_and(|names| names.iter().any(|name| name != "text"));
    refuse_unsupported([
        ("rank_fields", ranks_other_fields, "join the fields of each document into its text"),
        (
            "max_tokens_per_doc",
            fields.max_tokens_per_doc.is_some_and(could_truncate),
            "shorten the documents, or push the model with --max-tokens",
        ),
        (
            "max_chunks_per_doc",
            fields.max_chunks_per_doc.is_some_and(|chunks| chunks > 1),
            "send each chunk as a document",
        ),
    ])?;
    let input =
        |name: &str| metadata.inputs.iter().find(|input| input.name == name && input.datatype == "BYTES");
    let is_float_output =
        |name: &&str| metadata.outputs.iter().any(|output| output.name == *name && output.datatype == "FP32");

    let has_output = |name: &str| metadata.outputs.iter().any(|output| output.name == name);
    // The score of a classifier belongs to whichever label is best, so it cannot order documents.
    let is_classifier = has_output("label") && has_output("scores");
    let score_name = if is_classifier { None } else { SCORES.into_iter().find(is_float_output) };
    let (Some(query), Some(text), Some(score_name)) = (input("query"), input("text"), score_name) else {
        return Err(RestError::bad_request(format!(
            "model '{}' ranks no documents, for which it needs the inputs 'query' and 'text' and one 'score' for each pair: its inputs are {}, its outputs {}",
            metadata.name,
            describe(&metadata.inputs),
            describe(&metadata.outputs)
        )));
    };
    let output =
        InferRequestedOutputTensor { name: score_name.to_owned(), ..InferRequestedOutputTensor::default() };
    let mut request = ModelInferRequest {
        model_name: fields.model.clone(),
        outputs: vec![output],
        ..ModelInferRequest::default()
    };
    add_texts(&mut request, query, fields.documents.iter().map(|_| &*fields.query), limit)?;
    add_texts(&mut request, text, fields.documents.iter(), limit)?;
    Ok(request)
}

impl ResponseFormat for RankingOptions {
    fn raw_bytes_for_json(&self, answer: &ModelInferResponse) -> usize {
        answer.raw_output_contents.iter().map(Bytes::len).sum()
    }

    fn encode(&self, answer: &ModelInferResponse, _: DecisionFields<'_>) -> Result<Encoded, String> {
        let raw = answer.raw_output_contents.first().ok_or("the model gave no scores")?;
        let scores: Vec<f32> =
            raw.as_chunks::<4>().0.iter().map(|score| f32::from_le_bytes(*score)).collect();
        let document = |index: usize| Some(Document { text: self.documents.as_ref()?.get(index)? });
        let ranked = |(index, relevance_score)| Ranked { index, relevance_score, document: document(index) };
        let mut results: Vec<Ranked<'_>> = scores.into_iter().enumerate().map(ranked).collect();
        results.sort_by(|one, other| other.relevance_score.total_cmp(&one.relevance_score));
        results.truncate(self.top_n);
        let body = serde_json::to_vec(&Ranking { results }).map_err(|error| error.to_string())?;
        Ok(Encoded { body, json_bytes: None })
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::inference::model_metadata_response::TensorMetadata;

    use super::*;

    const LIMIT: BodyLimit = BodyLimit::MaxRequestBytes(1_000);

    fn tensor(name: &str, datatype: &str) -> TensorMetadata {
        TensorMetadata { name: name.into(), datatype: datatype.into(), shape: vec![-1] }
    }

    #[test]
    fn each_document_is_a_row_with_the_query() {
        let fields = r#"{"model": "rank", "query": "late", "documents": ["a", {"text": "bc"}], "top_n": 1}"#;
        let fields: RerankRequest<'_> = serde_json::from_str(fields).unwrap();
        let query = tensor("query", "BYTES");
        let text = tensor("text", "BYTES");
        let request = |inputs: &[TensorMetadata], outputs: &[&str]| {
            let metadata = ModelMetadataResponse {
                name: "rank".into(),
                inputs: inputs.to_vec(),
                outputs: outputs.iter().map(|name| tensor(name, "FP32")).collect(),
                ..ModelMetadataResponse::default()
            };
            request(&fields, &metadata, LIMIT)
        };
        let made = request(&[query.clone(), text.clone()], &["score"]).unwrap();
        assert_eq!(&made.raw_input_contents[0][..], b"\x04\0\0\0late\x04\0\0\0late");
        assert_eq!(&made.raw_input_contents[1][..], b"\x01\0\0\0a\x02\0\0\0bc");
        assert_eq!(made.outputs[0].name, "score");
        let made = request(&[query, text.clone()], &["score", "relevance"]).unwrap();
        assert_eq!(made.outputs[0].name, "relevance");
        let error = request(&[text], &["embedding"]).unwrap_err();
        assert!(error.text().starts_with("model 'rank' ranks no documents"), "{}", error.text());
    }

    #[test]
    fn the_best_documents_come_first() {
        let scores = [0.25_f32, 1.0, 0.5];
        let answer = ModelInferResponse {
            raw_output_contents: vec![scores.iter().flat_map(|score| score.to_le_bytes()).collect()],
            ..ModelInferResponse::default()
        };
        let ranked = |top_n, documents| {
            let encoded = RankingOptions { top_n, documents }.encode(&answer, &[]).unwrap();
            String::from_utf8(encoded.body).unwrap()
        };
        assert_eq!(
            ranked(usize::MAX, None),
            r#"{"results":[{"index":1,"relevance_score":1.0},{"index":2,"relevance_score":0.5},{"index":0,"relevance_score":0.25}]}"#
        );
        let documents = ["a", "b", "c"].map(str::to_owned).to_vec();
        assert_eq!(
            ranked(1, Some(documents)),
            r#"{"results":[{"index":1,"relevance_score":1.0,"document":{"text":"b"}}]}"#
        );
    }
}
