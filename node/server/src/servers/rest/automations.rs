//! `POST /v1/automations/NAME` starts a run of an automation. The caller presents a token, or a signature of
//! GitHub or MLflow over the body.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::Response;
use http::{HeaderMap, StatusCode};
use serde_json::json;
use starling_control::automations::webhook::{self, GITHUB_EVENT, WebhookCall};
use starling_domain::ResourceName;

use super::error::RestError;
use super::json_response;
use crate::node::Node;
use crate::servers::auth::auth_context::AuthContext;
use crate::servers::auth::signed;
use crate::servers::transport::limits;
use crate::servers::transport::limits::BodyLimit;
use crate::servers::{AdminService, Peer};

const BODY_MAX: BodyLimit = BodyLimit::Fixed(1024 * 1024);
/// Event that GitHub sends when a webhook is set up.
const PING: &str = "ping";
const EVENT_CHARACTERS_MAX: usize = 64;

pub(super) async fn start(
    State(node): State<Arc<Node>>,
    Extension(auth): Extension<AuthContext>,
    Extension(peer): Extension<Peer>,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, RestError> {
    limits::check_head(&headers, BODY_MAX)?;
    let body = limits::read(body, BODY_MAX, node.settings.header_read_timeout).await?;
    let auth = signed::admit(&node, &peer, auth, &name, &headers, &body).await?;
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let event = text(GITHUB_EVENT).unwrap_or_default();
    if event == PING {
        return Ok(json_response(StatusCode::OK, &json!({ "run": null })));
    }
    let event: String = event.chars().take(EVENT_CHARACTERS_MAX).collect();
    let cause = format!("webhook of {} {event}", auth.principal.as_str()).trim_end().to_owned();
    // This header lists the automations that have led to this call, so that loops are detected.
    let path = text(webhook::PATH).unwrap_or_default().split(',').filter(|name| is_name(name));
    let path = path.map(str::to_owned).collect();
    let call = WebhookCall::read(&headers, &body);
    let started = AdminService::new(node).start_by_webhook(&auth, name, call, cause, path).await;
    Ok(match started.map_err(RestError::from_admin)? {
        Ok(run) => json_response(StatusCode::ACCEPTED, &json!({ "run": run })),
        Err(reason) => json_response(StatusCode::OK, &json!({ "run": null, "reason": reason })),
    })
}

fn is_name(name: &str) -> bool {
    name.parse::<ResourceName>().is_ok()
}
