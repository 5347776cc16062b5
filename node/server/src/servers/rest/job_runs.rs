//! `/v1/jobs/JOB/runs`: starts, shows, lists and cancels runs for orchestrators, through the admin calls.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::Response;
use http::{HeaderMap, StatusCode, Uri};
use serde::Deserialize;
use serde_json::{Value, json};
use starling_api::job_runs::RunView;
use starling_jobs::Job;
use starling_proto::admin::resources_server::Resources;
use starling_proto::admin::{CancelJobRunRequest, GetResourceRequest, Resource, StartJobRunRequest};
use starling_resources::Kind;

use super::error::RestError;
use super::json_response;
use crate::node::Node;
use crate::servers::AdminService;
use crate::servers::auth::auth_context::AuthContext;
use crate::servers::transport::limits;
use crate::servers::transport::limits::BodyLimit;

const BODY_MAX: BodyLimit = BodyLimit::Fixed(4 * 1024);

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Wanted {
    #[serde(rename = "for")]
    time: Option<String>,
    run_id: Option<String>,
}

pub(super) async fn start(
    State(node): State<Arc<Node>>,
    Extension(auth): Extension<AuthContext>,
    Path(job): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, RestError> {
    if uri.query().is_some_and(|query| !query.is_empty()) {
        let advice =
            r#"a run takes no query string; send `for` and `runId` in the body, as in {"for": "2026-12-26"}"#;
        return Err(RestError::bad_request(advice.to_owned()));
    }

    limits::check_head(&headers, BODY_MAX)?;
    let body = limits::read(body, BODY_MAX, node.settings.header_read_timeout).await?;
    let wanted = if body.is_empty() {
        Ok(Wanted::default())
    } else {
        serde_json::from_slice(&body).map(Value::Object).and_then(serde_json::from_value)
    };
    let Wanted { time, run_id } = wanted.map_err(|error| {
        RestError::bad_request(format!("the body must be a JSON object with `for`, `runId` or both: {error}"))
    })?;
    let service = AdminService::new(node);
    let request = StartJobRunRequest { name: job.clone(), time, run_id };
    let started = Resources::start_job_run(&service, admin_request(&auth, request)).await;
    let started = started.map_err(RestError::from_admin)?.into_inner();
    let mut run = run_json(&service, &auth, job, &started.run).await?;
    if !started.warning.is_empty() {
        run["warning"] = json!(started.warning);
    }
    Ok(json_response(if started.joined { StatusCode::OK } else { StatusCode::ACCEPTED }, &run))
}

pub(super) async fn list(
    State(node): State<Arc<Node>>,
    Extension(auth): Extension<AuthContext>,
    Path(job): Path<String>,
) -> Result<Response, RestError> {
    let job = read(&AdminService::new(node), &auth, job).await?;
    let runs = Vec::from_iter(RunView::all(&job).iter().rev().map(|run| run.to_json(&job.name)));
    Ok(json_response(StatusCode::OK, &json!({ "runs": runs })))
}

pub(super) async fn show(
    State(node): State<Arc<Node>>,
    Extension(auth): Extension<AuthContext>,
    Path((job, run)): Path<(String, String)>,
) -> Result<Response, RestError> {
    Ok(json_response(StatusCode::OK, &run_json(&AdminService::new(node), &auth, job, &run).await?))
}

pub(super) async fn cancel(
    State(node): State<Arc<Node>>,
    Extension(auth): Extension<AuthContext>,
    Path((job, run)): Path<(String, String)>,
) -> Result<Response, RestError> {
    let service = AdminService::new(node);
    let request = CancelJobRunRequest { name: job.clone(), run };
    let cancelled = Resources::cancel_job_run(&service, admin_request(&auth, request)).await;
    let run = cancelled.map_err(RestError::from_admin)?.into_inner().run;
    Ok(json_response(StatusCode::OK, &run_json(&service, &auth, job, &run).await?))
}

fn admin_request<T>(auth: &AuthContext, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.extensions_mut().insert(auth.clone());
    request
}

async fn read(service: &AdminService, auth: &AuthContext, name: String) -> Result<Resource, RestError> {
    let request = GetResourceRequest { kind: Job::NAME.to_owned(), name, stale: false };
    Ok(Resources::get_resource(service, admin_request(auth, request))
        .await
        .map_err(RestError::from_admin)?
        .into_inner())
}

async fn run_json(
    service: &AdminService,
    auth: &AuthContext,
    job: String,
    run: &str,
) -> Result<Value, RestError> {
    let job = read(service, auth, job).await?;
    let unknown = || RestError::new(StatusCode::NOT_FOUND, format!("job '{}' has no such run", job.name));
    Ok(RunView::named(&job, run).ok_or_else(unknown)?.to_json(&job.name))
}
