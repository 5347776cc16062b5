//! Handles rows of plain JSON or CSV at `/v1/models/M:predict`, `:explain` and `/v1/models/M/invocations`. Each
//! request becomes one of the Open Inference Protocol, so that it is routed, logged and counted like any
//! other.

mod answer;
mod csv;
mod path;

use std::fmt::Display;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Query, State};
use axum::handler::Handler as _;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, RequestExt as _};
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header};
use hyper::body::Body as HttpBody;
use serde_json::Value;
use starling_api::json_rows::{self, CsvBody, Dialect, PARAMETERS_MAX, RowsRequest};
use starling_api::rest::uploads::Upload;
use starling_engine::InferError;
use starling_engine::remote::RawBody;
use starling_engine::tensor::written_parameters;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};
use starling_serving::explanations::FACTORS_REQUEST_PARAMETER;
use starling_serving::request_schema::RequestSchema;
use starling_serving::spans::OpenSpan;

use self::answer::RowsResponse;
use self::csv::CsvLayout;
pub(super) use self::path::RowsPath;
pub(in crate::servers) use self::path::{Verb, split_verb};
use super::error::RestError;
use super::infer::{finish, read_body, run_inference};
use super::response_format::ResponseFormat as _;
use super::texts::RestCaller;
use super::{models, wrong_method};
use crate::node::Node;
use crate::servers::entry::Caller;
use crate::servers::transport::starling_headers;

/// Handles a request that came through the router. A path without a verb such as `:predict` describes the model.
pub(super) async fn answer_routed(State(node): State<Arc<Node>>, mut request: Request<Body>) -> Response {
    let method = request.method().clone();
    match RowsPath::parse(request.uri().path()) {
        Some(path) if method == Method::POST => {
            let (Extension(auth), Extension(peer), Extension(request_id)) =
                match request.extract_parts::<RestCaller>().await {
                    Ok(sender) => sender,
                    Err(rejection) => return rejection,
                };
            let (head, body) = request.into_parts();
            let traced = head.extensions.get::<Arc<OpenSpan>>();
            let caller = Caller { auth, peer: &peer, request_id: &request_id, traced };
            let answer = predict(&node, path, &caller, &head, body).await;
            finish(&node, answer, &caller, &head).await.map(Body::new)
        }
        None if method == Method::GET || method == Method::HEAD => models::retrieve.call(request, node).await,
        path => {
            let allowed = HeaderValue::from_static(if path.is_some() { "POST" } else { "GET,HEAD" });
            ([(header::ALLOW, allowed)], wrong_method(method, request.uri().clone()).await).into_response()
        }
    }
}

/// Handles a prediction. The body must already be decompressed.
pub(super) async fn predict<B>(
    node: &Node,
    RowsPath { target, verb }: RowsPath,
    caller: &Caller<'_>,
    head: &Parts,
    body: B,
) -> Result<Response<Bytes>, RestError>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Display,
{
    // Errors about fields describe the model, so the permission is checked first.
    caller.auth.models.check(&target.model).map_err(InferError::from)?;
    let body = read_body(node, &head.headers, body).await?;
    let inference = &node.running()?.inference;
    let min_epoch = starling_headers::min_epoch(&head.headers)?;
    let dialect = if verb == Verb::Invocations { Dialect::Mlflow } else { Dialect::Predict };
    let schema = inference.schema_for_prediction(&target.model, &target.version, min_epoch).await?;
    if let Some(json) = json_rows::respond_to_empty_list(&body, &schema) {
        let mut response = Response::new(Bytes::from(json));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        return Ok(response);
    }

    let csv = head.headers.get(header::CONTENT_TYPE).and_then(|it| CsvBody::new(it.as_bytes(), &body));
    let wants_csv = csv::is_accepted(&head.headers, csv.is_some() && verb == Verb::Predict);
    let mut has_header = false;
    let upload =
        if dialect == Dialect::Predict && csv.is_none() { Upload::new(&head.headers, &body) } else { None };
    let read = match upload {
        Some(upload) => Box::pin(upload.read(body.clone(), &schema)).await?,
        None => {
            let from_csv = csv.map(|csv| csv.read(&schema, dialect));
            has_header = matches!(from_csv, Some(Ok((_, true))));
            let from_csv = from_csv.map(|parsed| parsed.map(|(read, _)| read));
            // A *service* is an external model server to which a version forwards its requests.
            let sent = schema.has_service.then(|| content_type_and_query(head));
            let parsed = match (from_csv, sent) {
                (Some(parsed), Some(sent)) => json_rows::read_csv_for_service(parsed, &body, sent, &schema),
                (Some(parsed), None) => parsed,
                (None, Some(sent)) => json_rows::read_for_service(&body, sent, &schema, dialect),
                (None, None) => json_rows::read(&body, &schema, dialect)
                    .map_err(|error| json_rows::advise_envelope(error, &body, &schema, dialect)),
            };
            parsed.map_err(|problem| refusal(problem.into(), &head.headers, &body))?
        }
    };
    let (request, mut answer) = split(read, &schema, dialect);

    // Frees the memory early, because the model may run for a long time.
    drop((body, schema));
    let mut request =
        Box::new(ModelInferRequest { model_name: target.model, model_version: target.version, ..request });
    add_query(&head.uri, &mut request)?;
    if verb == Verb::Explain {
        request.parameters.entry(FACTORS_REQUEST_PARAMETER.to_owned()).or_insert(InferParameter::TRUE);
    }
    // CSV has no columns for explanations.
    let is_explained = request.parameters.contains_key(FACTORS_REQUEST_PARAMETER);
    answer.csv = (wants_csv && !is_explained).then_some(CsvLayout { has_header });
    run_inference(node, request, caller, &head.headers, answer, None).await
}

/// The JSON that the caller of a request would get for this response. Plain text becomes a string.
pub(in crate::servers) fn preview(
    read: RowsRequest,
    schema: &Arc<RequestSchema>,
    response: &ModelInferResponse,
) -> Option<Value> {
    let (_, answer) = split(read, schema, Dialect::Predict);
    let body = answer.encode(response, &[]).ok()?.body;
    if answer.is_plain_text(response) {
        return Some(String::from_utf8_lossy(&body).into());
    }
    serde_json::from_slice(&body).ok()
}

/// Separates the request from the facts that its response needs.
fn split(
    read: RowsRequest,
    schema: &Arc<RequestSchema>,
    dialect: Dialect,
) -> (ModelInferRequest, RowsResponse) {
    let RowsRequest { request, form, rows, mut kept, as_sent, is_wrapped } = read;
    // An output of the model wins over a pass-through field of the same name.
    kept.retain(|field| schema.outputs.iter().all(|output| output.name != field.name));
    let envelope = if is_wrapped { schema.envelope.clone() } else { None };
    let contracts = schema.has_contracts().then(|| Arc::clone(schema));
    (request, RowsResponse { form, dialect, rows, kept, as_sent, envelope, contracts, csv: None })
}

/// The content type and query string to pass on to a remote service.
fn content_type_and_query(head: &Parts) -> RawBody {
    let content_type = head.headers.get(header::CONTENT_TYPE).and_then(|it| it.to_str().ok());
    let [content_type, query] = [content_type, head.uri.query()].map(|it| it.unwrap_or_default().to_owned());
    RawBody { content_type, query, ..RawBody::default() }
}

/// Builds the error for a body that could not be parsed. The content type is checked only now, because `curl -d` labels
/// JSON as a form. Parquet, which MLflow's server accepts, gets a clearer error than one about JSON syntax.
fn refusal(problem: String, headers: &HeaderMap, body: &[u8]) -> RestError {
    let content_type = headers.get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    let is_binary = content_type == b"application/octet-stream" || str::from_utf8(body).is_err();
    if content_type.starts_with(b"application/vnd.apache.parquet") {
        let text = "Parquet is not supported; send the rows as CSV, or as JSON, such as dataframe_split";
        RestError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text)
    } else if is_binary && CsvBody::new(content_type, body).is_none() {
        let advice = "to send a file of any kind, use a multipart form, as `curl -F` does";
        RestError::bad_request(format!("{problem}; {advice}"))
    } else {
        RestError::bad_request(problem)
    }
}

/// Adds the query string to the parameters, because a bare row has no field for them. It overrides the body.
pub(super) fn add_query(uri: &Uri, request: &mut ModelInferRequest) -> Result<(), RestError> {
    if uri.query().is_none() {
        return Ok(());
    }
    let pairs =
        Query::<Vec<(String, String)>>::try_from_uri(uri).ok().filter(|pairs| pairs.len() <= PARAMETERS_MAX);
    let malformed = || format!("the query string must have at most {PARAMETERS_MAX} pairs NAME=VALUE");
    for (name, value) in pairs.ok_or_else(|| RestError::bad_request(malformed()))?.0 {
        let choice = match name.as_str() {
            "id" => {
                request.id = value;
                continue;
            }
            "routing_key" => ParameterChoice::StringParam(value.clone()),
            _ => json_rows::parameter(&value),
        };
        written_parameters::insert_guessed(&mut request.parameters, &name, choice.into(), &value);
    }
    Ok(())
}
