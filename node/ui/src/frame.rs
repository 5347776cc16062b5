//! Middleware for all pages: runs the handler on the control runtime, identifies the user, adds security
//! headers, and renders errors as pages.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::rejection::ExtensionRejection;
use axum::extract::{Extension, FromRequestParts, Request, State};
use axum::middleware::Next;
use axum::response::{Html as HtmlResponse, IntoResponse, Redirect, Response};
use http::request::Parts;
use http::{HeaderValue, StatusCode, header};
use maud::Html;
use starling_domain::Principal;
use starling_server::node::Node;
use starling_server::servers::{AdminService, AuthContext, AuthError};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};
use tracing::Instrument;

use super::admin_client::{AdminApi, ResponseCache};
use super::layout;
use super::view::{PageContext, encoded};

const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
);
/// Not `no-referrer`, with which browsers would also hide the `Origin` of the forms that these pages submit.
const REFERRER: HeaderValue = HeaderValue::from_static("same-origin");
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");
/// Maximum size of a form, enough for an image sent to "Try it" as JSON numbers.
pub(super) const FORM_BYTES_MAX: usize = 4 << 20;
const ERROR_TEXT_BYTES_MAX: usize = 1 << 16;

#[derive(Clone)]
pub(crate) struct PageRequest {
    pub(crate) view: PageContext,
    pub(crate) api: AdminApi,
}

impl<S: Send + Sync> FromRequestParts<S> for PageRequest {
    type Rejection = ExtensionRejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Self::Rejection> {
        Extension::from_request_parts(parts, state).await.map(|Extension(page_request)| page_request)
    }
}

#[derive(Debug)]
pub(crate) struct PageError(Status);

/// The response of a handler that shows a page.
pub(crate) type Page = Result<HtmlResponse<String>, PageError>;

impl PageRequest {
    /// A page that stays up to date.
    pub(crate) fn page(&self, title: &str, content: &Html) -> Page {
        Ok(layout::page(&self.view, title, true, content))
    }
}

impl From<Status> for PageError {
    fn from(status: Status) -> Self {
        Self(status)
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        let status = match self.0.code() {
            Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::Unauthenticated | Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition => StatusCode::CONFLICT,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, self.0.message().to_owned()).into_response()
    }
}

#[derive(Clone)]
pub(super) struct UiState {
    node: Arc<Node>,
    response_cache: Arc<ResponseCache>,
}

impl UiState {
    pub(super) fn new(node: &Arc<Node>) -> Self {
        Self { node: Arc::clone(node), response_cache: Arc::default() }
    }

    fn page_request(&self, request: &Request) -> PageRequest {
        let mut view = PageContext::new(request);
        if let Ok(running) = self.node.running() {
            let raft = running.consensus.status();
            view.node_id = Some(running.consensus.node_id().get());
            view.is_cut_off = !raft.has_quorum || raft.leader.is_none();
        }
        let auth = request.extensions().get::<AuthContext>().cloned();
        let auth = auth.unwrap_or_else(|| AuthContext::unrestricted(Principal::anonymous()));
        let api = AdminApi {
            service: AdminService::new(Arc::clone(&self.node)),
            leader: self.response_cache.about(&auth.models),
            auth,
            role: view.role,
            is_cut_off: view.is_cut_off,
        };
        PageRequest { view, api }
    }
}

/// Runs the rest of the work on the control runtime, with the rendering and compression of the page, so that
/// predictions do not wait for it.
pub(super) async fn on_control(State(control): State<Handle>, request: Request, next: Next) -> Response {
    let answer = async move {
        let (head, body) = next.run(request).await.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
        Response::from_parts(head, Body::from(body))
    };
    let answered = AbortOnDropHandle::new(control.spawn(answer.in_current_span())).await;
    answered.unwrap_or_else(|failed| {
        tracing::error!(%failed, "a page has panicked");
        StatusCode::INTERNAL_SERVER_ERROR.into_response()
    })
}

/// Reads the form, gives the handler its [`PageRequest`], and turns an error response into a page.
pub(super) async fn page_middleware(State(frame): State<UiState>, request: Request, next: Next) -> Response {
    let page_request = frame.page_request(&request);
    let view = page_request.view.clone();
    let is_reading = request.method().is_safe();
    let answer = match with_form(request, frame.node.settings.header_read_timeout).await {
        Ok(mut request) => {
            request.extensions_mut().insert(page_request);
            next.run(request).await
        }
        Err(refusal) => refusal.into_response(),
    };
    with_security_headers(as_page(answer, &view, is_reading).await)
}

/// Reads the form that came with the request.
async fn with_form(request: Request, timeout: Duration) -> Result<Request, (StatusCode, String)> {
    let (head, body) = request.into_parts();
    match tokio::time::timeout(timeout, to_bytes(body, FORM_BYTES_MAX)).await {
        Ok(Ok(form)) => Ok(Request::from_parts(head, Body::from(form))),
        Ok(Err(_)) => Err((
            StatusCode::PAYLOAD_TOO_LARGE,
            format!(
                "A form can have at most {} MiB, with its files. `starling predict` sends larger ones.",
                FORM_BYTES_MAX >> 20
            ),
        )),
        Err(_) => Err((StatusCode::REQUEST_TIMEOUT, String::new())),
    }
}

/// Shows the text of an error on a page. With `is_live`, the page refreshes itself, which retries the request.
async fn as_page(answer: Response, view: &PageContext, is_live: bool) -> Response {
    let status = answer.status();
    let kind = answer.headers().get(header::CONTENT_TYPE);
    let is_page = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
    if is_page || !(status.is_client_error() || status.is_server_error()) {
        return answer;
    }
    let text = to_bytes(answer.into_body(), ERROR_TEXT_BYTES_MAX).await.unwrap_or_default();
    (status, layout::problem(view, status, &String::from_utf8_lossy(&text), is_live)).into_response()
}

/// Adds the security headers.
fn with_security_headers(mut answer: Response) -> Response {
    let headers = answer.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, POLICY);
    headers.insert(header::REFERRER_POLICY, REFERRER);
    headers.entry(header::CACHE_CONTROL).or_insert(NO_STORE);
    answer
}

/// Responds to a caller who may not see a page. Unauthenticated users are redirected to the sign-in page, and
/// back afterwards.
pub(super) fn refused<B>(request: &http::Request<B>, refusal: AuthError) -> Response {
    let view = PageContext::new(request);
    // A request through a proxy has a public host name, and so looks like one from another site. Anyone could point
    // such a name at this node, so the request gets no local privileges, but its user can sign in.
    let may_be_proxied = refusal == AuthError::OtherSite && request.method().is_safe();
    // A sign-in proxy sends the same JWT again, so its user needs the reason instead of the sign-in page.
    let is_refused_jwt = matches!(refusal, AuthError::JwtRefused(_) | AuthError::UnknownKey);
    if refusal.is_unknown() && !is_refused_jwt || may_be_proxied {
        // A redirect cannot repeat a form submission, so in that case the user returns to the page with the form.
        let form_page = view.page_of_action().unwrap_or_default();
        let back = if request.method().is_safe() { &*view.here } else { form_page.trim_start_matches("../") };
        let back = encoded(back);
        let sign_in_url = format!("{}?back={back}", view.link(&["sign-in"]));
        return with_security_headers(Redirect::to(&sign_in_url).into_response());
    }
    let status = match refusal {
        AuthError::TooFast { .. } => StatusCode::TOO_MANY_REQUESTS,
        AuthError::JwtRefused(_) | AuthError::UnknownKey => StatusCode::UNAUTHORIZED,
        AuthError::KeysUnavailable { .. } => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::FORBIDDEN,
    };
    let page = layout::problem(&view, status, &refusal.to_string(), false);
    with_security_headers((status, retry_header(refusal), page).into_response())
}

/// The header `Retry-After`, if the refusal is temporary.
pub(crate) fn retry_header(refusal: AuthError) -> Option<[(http::HeaderName, String); 1]> {
    let AuthError::KeysUnavailable { retry_after } = refusal else { return None };
    Some([(header::RETRY_AFTER, retry_after.as_secs().to_string())])
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;
    use tower::ServiceExt;

    use super::*;

    #[test]
    fn who_is_unknown_is_led_to_the_way_in_and_back() {
        let request = |method: &str, address: &str| {
            http::Request::builder().method(method).uri(address).body(()).unwrap()
        };
        for (method, address, refusal, expected) in [
            ("GET", "/ui/models/eta?a=1", AuthError::Nobody, "../sign-in?back=models%2Feta%3Fa%3D1"),
            ("GET", "/ui/", AuthError::OtherSite, "./sign-in?back="),
            ("POST", "/ui/nodes/1001/drain", AuthError::Nobody, "../../sign-in?back=nodes%2F1001"),
        ] {
            let answer = refused(&request(method, address), refusal);
            assert_eq!(answer.status(), StatusCode::SEE_OTHER);
            assert_eq!(answer.headers()[header::LOCATION], expected, "{method} {address}");
        }
        let answer = refused(&request("POST", "/ui/nodes/1001/drain"), AuthError::OtherSite);
        assert_eq!(answer.status(), StatusCode::FORBIDDEN);
    }

    #[tokio::test]
    async fn an_error_is_a_page_with_the_security_headers() {
        let node = crate::tests::node_alone();
        for (address, status, text) in [
            ("/ui/models", StatusCode::SERVICE_UNAVAILABLE, "has not joined a cluster yet"),
            ("/ui/%3Cb%3E", StatusCode::NOT_FOUND, "There is no page"),
        ] {
            let mut request = http::Request::get(address).body(Body::empty()).unwrap();
            request.extensions_mut().insert(Role::Viewer);
            let answer = super::super::router(&node).oneshot(request).await.unwrap();
            assert_eq!(answer.status(), status, "{address}");
            assert_eq!(answer.headers()[header::CONTENT_SECURITY_POLICY], POLICY);
            assert_eq!(answer.headers()[header::CACHE_CONTROL], "no-store");
            let page = to_bytes(answer.into_body(), usize::MAX).await.unwrap();
            let page = String::from_utf8_lossy(&page);
            assert!(page.contains(text) && page.contains("id=\"as-of\"") && !page.contains("<b>"), "{page}");
        }
    }
}
