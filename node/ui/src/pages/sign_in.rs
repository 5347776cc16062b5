//! Signing in and out, and the preferences that a browser keeps.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{Form, State};
use axum::response::{IntoResponse, Redirect, Response};
use http::{HeaderMap, StatusCode, header};
use maud::{Html, html};
use serde::Deserialize;
use starling_server::node::Node;
use starling_server::servers::auth::session;
use starling_server::servers::{self, AuthContext, Peer};

use crate::frame::{PageRequest, retry_header};
use crate::layout;
use crate::parts::command;
use crate::view::{COLOURS_COOKIE, TIME_ZONE_COOKIE};

const PREFERENCES_TTL: Duration = Duration::from_hours(365 * 24);

#[derive(Deserialize)]
pub(crate) struct SignIn {
    token: String,
    /// The page that was requested, below `/ui/`.
    #[serde(default)]
    back: String,
}

#[derive(Deserialize)]
pub(crate) struct Preference {
    back: String,
    times: Option<String>,
    colours: Option<String>,
}

/// Signs the user in if the address has a valid one-time code from `starling ui`. Otherwise shows the sign-in form.
pub(crate) async fn page(
    State(node): State<Arc<Node>>,
    page_request: PageRequest,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
) -> Response {
    let view = &page_request.view;
    let code = view.parameter("code");
    let back = view.parameter("back");
    let refusal = match code {
        "" => "",
        // Otherwise a link on another site could sign somebody in as another user.
        _ if is_link(&headers) => "A link cannot sign you in. Paste its address, or run `starling ui`.",
        _ => match node.sign_in_codes.take(code) {
            Some(sealed) => return signed_in(&sealed, &peer, back),
            None => "This link works only once and expires after a minute. Run `starling ui` again.",
        },
    };
    layout::page(view, "Sign in", false, &show(back, refusal)).into_response()
}

/// Whether a page led here. Browsers send `none` for addresses that were typed or come from a program.
fn is_link(headers: &HeaderMap) -> bool {
    headers.get("sec-fetch-site").is_some_and(|site| site != "none")
}

pub(crate) async fn sign_in(
    State(node): State<Arc<Node>>,
    page_request: PageRequest,
    Extension(peer): Extension<Peer>,
    Form(SignIn { token, back }): Form<SignIn>,
) -> Response {
    match servers::sign_in(&node, &peer, token.trim()).await {
        Ok(sealed) => signed_in(&sealed, &peer, &back),
        Err(refusal) => {
            let content = show(&back, &refusal.to_string());
            let retry = retry_header(refusal);
            let status =
                if retry.is_some() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::UNAUTHORIZED };
            (status, retry, layout::page(&page_request.view, "Sign in", false, &content)).into_response()
        }
    }
}

/// Sets the session cookie to `sealed` and redirects. An empty value deletes the cookie.
fn signed_in(sealed: &str, peer: &Peer, back: &str) -> Response {
    ([(header::SET_COOKIE, session::set(sealed, peer.is_private()))], back_to(back)).into_response()
}

pub(crate) async fn sign_out(
    State(node): State<Arc<Node>>,
    page_request: PageRequest,
    Extension(peer): Extension<Peer>,
    Extension(auth): Extension<AuthContext>,
    headers: HeaderMap,
) -> Response {
    let Err(error) = servers::sign_out(&node, &peer, &headers, &auth.principal).await else {
        return signed_in("", &peer, "");
    };

    let text = format!(
        "This browser is signed out, but the session has not ended, so a copy of its cookie works until it expires: {}",
        error.message()
    );
    let status = StatusCode::SERVICE_UNAVAILABLE;
    let mut view = page_request.view;
    view.has_session = false;
    let cookie = [(header::SET_COOKIE, session::set("", peer.is_private()))];
    (status, cookie, layout::problem(&view, status, &text, false)).into_response()
}

pub(crate) async fn prefer(Form(Preference { back, times, colours }): Form<Preference>) -> Response {
    let chosen = times
        .map(|times| (TIME_ZONE_COOKIE, times))
        .or_else(|| colours.map(|colours| (COLOURS_COOKIE, colours)));
    // The values come from buttons. Others have no meaning, but must not inject another cookie attribute.
    let Some((name, value)) = chosen.filter(|(_, value)| !value.contains([';', ',', '"', '\\'])) else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    let cookie = session::set_cookie(name, &value, PREFERENCES_TTL);
    ([(header::SET_COOKIE, cookie)], back_to(&back)).into_response()
}

/// Redirects from a path directly below `/ui/` to another one. The text cannot lead to another site, since
/// after `./` it is a path.
fn back_to(back: &str) -> Redirect {
    Redirect::to(&format!("./{back}"))
}

fn show(back: &str, refusal: &str) -> Html {
    html! {
        form.sign method="post" {
            h1 { "Sign in to Starling" }
            @if !refusal.is_empty() { p.wrong role="alert" { (refusal) } }
            input type="hidden" name="back" value=(back);
            // Browsers store a password under the user name in the same form.
            input autocomplete="username" value="token" hidden;
            label {
                "Token"
                input type="password" name="token" autocomplete="current-password" required autofocus;
            }
            p.after.actions { button.main { "Sign in" } }
            p.after.soft.small { "If the command line is signed in, this command opens the web UI without a token:" }
            (command("starling ui"))
            p.after.soft.small { "An administrator can create a read-only token:" }
            (command("starling token create dashboard --role viewer"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_way_back_never_leaves_this_site() {
        for (back, location) in [
            ("models/eta?a=1", "./models/eta?a=1"),
            ("//evil.example", ".///evil.example"),
            ("https://evil.example", "./https://evil.example"),
        ] {
            assert_eq!(back_to(back).location(), location);
        }
    }

    #[test]
    fn the_requested_address_is_escaped_in_the_form() {
        let html = show("\"><script>", "").into_string();
        assert!(html.contains("value=\"&quot;&gt;&lt;script&gt;\""), "{html}");
    }
}
