//! The context of a page view: user, URL, time zone and color scheme.

use std::fmt::Write;

use axum::extract::Query;
use http::Request;
use http::header::AUTHORIZATION;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use maud::{Html, html};
use starling_api::protocol::NODE_ADDRESS;
use starling_resources::tokens::Role;
use starling_server::servers::auth::session::{self, cookie};
use starling_server::servers::{AuthContext, Peer, least_role};

/// Cookie with the time zone that a user chose.
pub(super) const TIME_ZONE_COOKIE: &str = "starling-times";
/// Cookie with the colours that a user chose.
pub(super) const COLOURS_COOKIE: &str = "starling-colours";

#[derive(Debug, Clone)]
pub(crate) struct PageContext {
    /// Name of the user; empty before they have signed in.
    pub(crate) who: String,
    pub(crate) role: Role,
    /// Whether a cookie identifies the user, so that they can sign out.
    pub(crate) has_session: bool,
    /// Whether each request brings a token, as through `starling ui`, so that the user can neither sign in nor out.
    pub(crate) has_token: bool,
    /// Scheme, host and port at which the browser reaches this node.
    pub(crate) origin: String,
    /// Path below `/ui/`, as it appears in the address.
    path: String,
    /// This page with its parameters, below `/ui/`, for links that lead back to it.
    pub(super) here: String,
    query: Vec<(String, String)>,
    /// Whether the request has submitted a form.
    is_action: bool,
    /// Zone in which times are shown.
    pub(crate) zone: TimeZone,
    /// `light` or `dark`; `None` for the colours of the system.
    pub(crate) colours: Option<&'static str>,
    pub(crate) now: Timestamp,
    /// The node that serves the page; `None` before it has joined a cluster.
    pub(crate) node_id: Option<u64>,
    /// Whether the node cannot reach a quorum, so that its state may be stale.
    pub(crate) is_cut_off: bool,
}

impl PageContext {
    pub(super) fn new<B>(request: &Request<B>) -> Self {
        let uri = request.uri();
        let headers = request.headers();
        let extensions = request.extensions();
        let who = extensions.get::<AuthContext>().map(|auth| auth.principal.as_str().replacen(':', " ", 1));
        let role = extensions.get::<Role>().copied().unwrap_or(Role::Anyone);
        let below = |path: &str| path.strip_prefix("/ui/").unwrap_or_default().to_owned();
        Self {
            who: who.unwrap_or_default(),
            role,
            has_session: role > Role::Anyone && session::has_session_cookie(headers),
            // A password is for a proxy in between, whose users still sign in.
            has_token: headers
                .get(AUTHORIZATION)
                .is_some_and(|value| !value.as_bytes().starts_with(b"Basic ")),
            origin: origin(request),
            path: below(uri.path()),
            here: uri.path_and_query().map(|here| below(here.as_str())).unwrap_or_default(),
            query: Query::try_from_uri(uri).map(|Query(query)| query).unwrap_or_default(),
            is_action: !request.method().is_safe(),
            zone: if cookie(headers, TIME_ZONE_COOKIE) == Some("UTC") { TimeZone::UTC } else { own_zone() },
            colours: ["light", "dark"]
                .into_iter()
                .find(|colours| cookie(headers, COLOURS_COOKIE) == Some(*colours)),
            now: Timestamp::now(),
            node_id: None,
            is_cut_off: false,
        }
    }

    /// Returns a relative link: `["models", "eta"]` leads to `/ui/models/eta`, and an empty list to the overview.
    pub(crate) fn link(&self, names: &[&str]) -> String {
        let mut link = match self.path.matches('/').count() {
            0 => "./".to_owned(),
            depth => "../".repeat(depth),
        };
        let names: Vec<String> = names.iter().map(|name| encoded(name)).collect();
        link.push_str(&names.join("/"));
        link
    }

    /// Link to the page that offered this action, such as `/ui/models/eta` for `/ui/models/eta/route`. `None` for a
    /// request that only reads.
    pub(super) fn page_of_action(&self) -> Option<String> {
        let (end, _) = self.path.match_indices('/').nth(1)?;
        self.is_action.then(|| self.link(&[]) + &self.path[..end])
    }

    /// Address of this page with another value of a parameter. Pagination restarts at the first page.
    pub(crate) fn with(&self, name: &str, value: &str) -> String {
        let others = self.parameters().filter(|(known, _)| ![name, "page"].contains(known));
        let parameters = others.chain([(name, value)]).filter(|(_, value)| !value.is_empty());
        let parameters: Vec<String> =
            parameters.map(|(name, value)| format!("{}={}", encoded(name), encoded(value))).collect();
        format!("?{}", parameters.join("&"))
    }

    /// Value of a parameter in the address; empty if it is absent.
    pub(crate) fn parameter(&self, name: &str) -> &str {
        self.parameters().find(|(known, _)| *known == name).map_or("", |(_, value)| value)
    }

    pub(super) fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.query.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// First part of the path, such as `models`; empty for the overview.
    pub(super) fn section(&self) -> &str {
        self.path.split('/').next().unwrap_or_default()
    }

    /// Whether the user may make this call of the admin API, such as `DrainNode`.
    pub(crate) fn may(&self, call: &str) -> bool {
        least_role(call).is_some_and(|least| self.role >= least)
    }

    /// A moment: its time if it was today, or else its date.
    pub(crate) fn time(&self, at: Timestamp) -> Html {
        self.time_in(at, ["%H:%M", "%-d %b %H:%M", "%-d %b %Y"])
    }

    /// A moment to the second.
    pub(crate) fn exact_time(&self, at: Timestamp) -> Html {
        self.time_in(at, ["%H:%M:%S", "%-d %b %H:%M:%S", "%-d %b %Y %H:%M:%S"])
    }

    pub(crate) fn time_with_zone(&self, at: Timestamp) -> Html {
        self.time_in(at, ["%H:%M %Z", "%-d %b %H:%M %Z", "%-d %b %Y"])
    }

    /// The formats are for today, for this year and for others.
    fn time_in(&self, at: Timestamp, [today, this_year, other]: [&str; 3]) -> Html {
        let then = at.to_zoned_datetime(self.zone.clone());
        let now = self.now.to_zoned_datetime(self.zone.clone());
        let format = match (then.date() == now.date(), then.year() == now.year()) {
            (true, _) => today,
            (false, true) => this_year,
            (false, false) => other,
        };
        html! { time datetime=(at.to_string()) { (then.strftime(format).to_string()) } }
    }
}

/// Name of a zone, as browsers know it.
pub(super) fn zone_name(zone: &TimeZone) -> &str {
    zone.iana_name().unwrap_or("UTC")
}

/// Zone of this machine, or UTC if it has no name that browsers know.
pub(super) fn own_zone() -> TimeZone {
    let known = TimeZone::try_system().ok().filter(|zone| !zone.is_unknown());
    known.filter(|zone| zone.iana_name().is_some_and(|name| name != "Etc/UTC")).unwrap_or(TimeZone::UTC)
}

/// Percent-encodes a string for use in a URL.
pub(super) fn encoded(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            // Writing to a text cannot fail.
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

/// The origin at which the browser reaches this node. The headers need not be trusted, because the result is only
/// shown to the browser that sent them.
fn origin<B>(request: &Request<B>) -> String {
    let header = |name: &str| request.headers().get(name)?.to_str().ok()?.split(',').next();
    let host = [NODE_ADDRESS, "x-forwarded-host", "host"].into_iter().find_map(header);
    let host = host.or_else(|| Some(request.uri().authority()?.as_str())).unwrap_or("HOST:8000");
    let has_tls = match header("x-forwarded-proto") {
        Some(scheme) => scheme == "https",
        // `is_private` means that the connection uses TLS.
        None => request.extensions().get::<Peer>().is_some_and(Peer::is_private),
    };
    format!("{}://{host}", if has_tls { "https" } else { "http" })
}

#[cfg(test)]
impl PageContext {
    /// A page view by a user with this role, on 22 December 2026 at 14:32 UTC.
    #[allow(clippy::unwrap_used)]
    pub(crate) fn for_test(address: &str, role: Role) -> Self {
        let mut request = Request::get(address).body(()).unwrap();
        request.extensions_mut().insert(role);
        let now = "2026-12-22T14:32:07Z".parse().unwrap();
        Self { now, zone: TimeZone::UTC, ..Self::new(&request) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_relative_and_no_name_escapes_its_path_segment() {
        for (address, names, expected) in [
            ("/ui/", &[][..], "./"),
            ("/ui/models", &["models", "eta"], "./models/eta"),
            ("/ui/models/eta", &["nodes"], "../nodes"),
            ("/ui/nodes/1/drain", &[], "../../"),
            ("/ui/", &["models", "<b>&\"/?"], "./models/%3Cb%3E%26%22%2F%3F"),
        ] {
            assert_eq!(PageContext::for_test(address, Role::Viewer).link(names), expected, "{address}");
        }
    }

    #[test]
    fn a_changed_parameter_leaves_the_others_and_begins_with_the_first_page() {
        let view = PageContext::for_test("/ui/models?filter=a%26b&sort=Model&page=3", Role::Viewer);
        assert_eq!(view.with("sort", "-Failed"), "?filter=a%26b&sort=-Failed");
        assert_eq!(view.with("filter", ""), "?sort=Model");
        assert_eq!((view.parameter("filter"), view.parameter("none")), ("a&b", ""));
        assert_eq!(view.here, "models?filter=a%26b&sort=Model&page=3");
    }

    #[test]
    fn a_time_is_as_exact_as_people_need_it() {
        let view = PageContext::for_test("/ui/", Role::Viewer);
        for (at, words) in [
            ("2026-12-22T14:16:59Z", ">14:16<"),
            ("2026-12-02T03:00:00Z", ">2 Dec 03:00<"),
            ("2025-12-22T14:16:59Z", ">22 Dec 2025<"),
        ] {
            let html = view.time(at.parse().unwrap()).into_string();
            assert!(html.contains(words), "{html}");
        }
    }
}
