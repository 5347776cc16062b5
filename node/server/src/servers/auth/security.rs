//! Identifies callers, and decides what they may do. A token identifies its caller. A caller without a token
//! is `local` if both ends of its connection are loopback addresses. Everybody else is refused, unless the
//! node runs with `--insecure`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::header::{AUTHORIZATION, FORWARDED, HOST, ORIGIN, USER_AGENT, VIA};
use http::uri::Authority;
use http::{HeaderMap, HeaderName, Method, Request, Version};
use jsonwebtoken::get_current_timestamp;
use starling_domain::{Principal, State};
use starling_raft::consensus::Consensus;
use starling_raft::peers::secret::ClusterSecret;
use starling_resources::tokens::{self, Role};
use tonic::{Code, Status};
use uuid::Uuid;

use super::auth_context::{AuthContext, ModelPatterns};
use super::code_permission::{self, CodePermission, RequestOrigin};
use super::cors::ListedOrigin;
use super::endpoints::is_page;
use super::group_rights;
use super::jwt::{self, Provider, VerifiedToken, parse_role};
use super::session::{self, Session, SessionUser, Sessions};
use super::sign_outs;
use super::socket_owner::{self, SocketOwner};
use super::tokens::{RateLimit, TokenCache};
use crate::config::Settings;
use crate::servers::UnsentResponses;
use crate::servers::errors::try_again;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
/// Role of clients that come through a proxy.
const PROXIED_ROLE: Role = Role::Predictor;
/// Headers that proxies add. A request with one of them was passed on.
const PROXY_HEADERS: [HeaderName; 5] = [
    FORWARDED,
    VIA,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-real-ip"),
];

/// Origin of a request, as recorded by the server that accepted its connection.
#[derive(Debug, Clone)]
pub struct Peer {
    pub(crate) address: SocketAddr,
    /// Address of this node that the client used.
    pub(crate) dialled: IpAddr,
    /// Whether the connection uses TLS, so that nobody in between can read it.
    pub(crate) is_private: Arc<AtomicBool>,
    /// Responses that the client has not read yet.
    pub(crate) unsent: Arc<UnsentResponses>,
    /// User at the other end of a connection from this machine. Finding out takes a millisecond or more.
    pub(crate) owner: Arc<OnceLock<SocketOwner>>,
}

/// The access rules. Cheap to clone.
#[derive(Clone)]
pub struct Security {
    insecure: bool,
    /// Whether a caller needs no token if both ends of its connection are loopback addresses.
    trusts_loopback: bool,
    /// Whether this node uses TLS, and therefore accepts tokens from other machines.
    tls_enabled: bool,
    tokens: Arc<TokenCache>,
    provider: Option<Arc<Provider>>,
    /// Sessions of users who have signed in to the web UI.
    sessions: Arc<Sessions>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The node accepts no callers from other machines.
    #[error(
        "this node accepts requests from loopback only; start it with a --host that others reach, or with --insecure"
    )]
    NotLocal,
    /// The token could be read in transit.
    #[error("this node requires TLS: use https://, also from a proxy to the node")]
    InTheClear,
    /// The request needs a token.
    #[error(
        "authentication is required: use `authorization: Bearer TOKEN`, or \
         `starling login https://HOST:GRPC_PORT`; `starling token create` makes a token"
    )]
    Nobody,
    /// The token is mistyped, deleted or invented.
    #[error(
        "this token is not known here: it was not copied completely, is deleted, or comes from an old \
         secret of the cluster; `starling token create` makes another"
    )]
    UnknownToken,
    #[error("this token has expired; `starling token create` makes another")]
    ExpiredToken,
    #[error("the team of this token does not exist; `starling token create` makes another")]
    UnknownTeam,
    /// The role or the models of the caller have changed while it followed a stream.
    #[error("your permissions have changed since this call began; call again")]
    RightsChanged,
    /// The node does not accept this token of the identity provider.
    #[error("this token of your identity provider is refused: {0}")]
    JwtRefused(&'static str),
    /// The key may be new, so a request is refused only if it is still unknown after the next fetch.
    #[error("this token of your identity provider is refused: its key is not one that the issuer publishes")]
    UnknownKey,
    /// The fetch has failed or is late, or too many requests wait for it.
    #[error(
        "the key of this token is not known yet, and this node cannot fetch the keys of your identity provider now; try again, or see the node's log"
    )]
    KeysUnavailable {
        /// Time after which the keys may have been fetched.
        retry_after: Duration,
    },
    /// The signature was made with another secret, or over another body.
    #[error(
        "the signature X-Hub-Signature-256 or X-MLflow-Signature does not fit the body and the secret of this automation"
    )]
    WrongSignature,
    /// The caller exceeds the rate limit of its token.
    #[error("this token has exceeded its rate limit (requestsPerSecond); try again later")]
    TooFast {
        /// Time after which the next request is allowed.
        retry_after: Duration,
    },
    /// The request comes from a web page of another site, which could misuse the rights of the user who
    /// visits it.
    #[error(
        "this comes from a web page of another origin; to let it send predictions, list its origin in \
         the config key `cors_origins`; for the web UI, use the address localhost"
    )]
    OtherSite,
    /// The caller is known, but its role is insufficient.
    #[error("this requires the role {least}, and you have the role {given}")]
    RoleTooSmall {
        /// Role of the caller.
        given: Role,
        /// Lowest role that may use the endpoint.
        least: Role,
    },
    /// The role of a caller that comes through a proxy is insufficient.
    #[error(
        "this requires the role {least}: without a token, a proxy's clients and other services of this machine may only send inference requests; authenticate with a token, or connect to localhost as yourself"
    )]
    Proxied {
        /// Lowest role that may use the endpoint.
        least: Role,
    },
}

impl Peer {
    /// Whether the connection uses TLS.
    pub fn is_private(&self) -> bool {
        self.is_private.load(Relaxed)
    }

    /// Whether the client runs on this machine, so that its packets never leave it.
    fn is_on_this_machine(&self) -> bool {
        is_loopback_address(self.address.ip())
    }

    /// Whether the client also used a loopback address of this node. The sidecar of a service mesh does not:
    /// it passes on requests of others from an address such as 127.0.0.6, to the external address that they
    /// were sent to.
    fn is_local(&self) -> bool {
        self.is_on_this_machine() && is_loopback_address(self.dialled)
    }

    fn owner(&self) -> SocketOwner {
        *self.owner.get_or_init(|| socket_owner::owner_of(self.address))
    }
}

/// Accepts both families, and IPv4 addresses in IPv6 form.
fn is_loopback_address(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

impl AuthError {
    /// Whether the caller could not be identified.
    pub fn is_unknown(self) -> bool {
        matches!(
            self,
            Self::Nobody
                | Self::UnknownToken
                | Self::ExpiredToken
                | Self::UnknownTeam
                | Self::RightsChanged
                | Self::JwtRefused(_)
                | Self::UnknownKey
                | Self::WrongSignature
        )
    }
}

impl From<AuthError> for Status {
    fn from(refusal: AuthError) -> Self {
        let text = refusal.to_string();
        match refusal {
            AuthError::TooFast { retry_after } => try_again(Code::ResourceExhausted, text, retry_after),
            AuthError::KeysUnavailable { retry_after } => try_again(Code::Unavailable, text, retry_after),
            _ if refusal.is_unknown() => Self::unauthenticated(text),
            _ => Self::permission_denied(text),
        }
    }
}

impl Security {
    /// With `insecure`, everybody who can reach a port may do everything. `tls_enabled` indicates whether the
    /// node uses TLS for clients.
    pub fn new(insecure: bool, tls_enabled: bool) -> Self {
        let tokens = Arc::default();
        let sessions = Arc::default();
        Self { insecure, trusts_loopback: true, tls_enabled, tokens, provider: None, sessions }
    }

    /// Rules of the settings, with their identity provider if they name one.
    pub fn from_settings(settings: &Settings, tls_enabled: bool) -> Self {
        let provider = Provider::new(settings).map(Arc::new);
        let trusts_loopback = settings.trust_loopback;
        Self { provider, trusts_loopback, ..Self::new(settings.insecure, tls_enabled) }
    }

    /// Fetches the keys of the identity provider indefinitely.
    pub async fn follow_provider(&self) {
        match &self.provider {
            Some(provider) => provider.follow().await,
            None => std::future::pending().await,
        }
    }

    /// Called after [`AuthError::UnknownKey`]. On success, the node has the provider's current keys.
    pub(crate) async fn wait_for_keys(&self) -> Result<(), AuthError> {
        match &self.provider {
            Some(provider) => provider.wait_for_keys().await,
            None => Ok(()),
        }
    }

    /// Gives all rights to callers with one of these secrets.
    pub fn trust(&self, secrets: &[ClusterSecret]) {
        self.tokens.trust(secrets);
        self.sessions.trust(secrets);
    }

    /// Follows changes of the tokens indefinitely.
    pub async fn follow(&self, consensus: &Consensus) {
        self.tokens.follow(consensus).await;
    }

    /// Identifies the caller, and checks that its role is at least `least`.
    pub(crate) fn admit<B>(
        &self,
        peer: &Peer,
        request: &Request<B>,
        least: Role,
    ) -> Result<AuthContext, AuthError> {
        if least == Role::Anyone {
            return Ok(AuthContext::unrestricted(Principal::anonymous()));
        }
        let (auth, role) = self.identify(peer, request)?;
        check(role, least)?;
        if least > PROXIED_ROLE && self.trusts_by_address(&auth) && is_proxied(peer, request) {
            return Err(AuthError::Proxied { least });
        }
        // `code` is the permission to push models that run code. Endpoints for lower roles never need it.
        let code = if least > PROXIED_ROLE {
            self.decide_code_permission(peer, request, auth.code)
        } else {
            auth.code
        };
        Ok(AuthContext { role, code, ..auth })
    }

    /// Decides whether the caller may push models that run code. `presented` is the permission that its token grants.
    fn decide_code_permission<B>(
        &self,
        peer: &Peer,
        request: &Request<B>,
        presented: CodePermission,
    ) -> CodePermission {
        let origin = if peer.is_local() && !is_proxied(peer, request) {
            if peer.owner() == SocketOwner::Own { RequestOrigin::OwnUser } else { RequestOrigin::ThisMachine }
        } else {
            RequestOrigin::OtherMachine
        };
        code_permission::decide(presented, origin, self.insecure)
    }

    /// Admits a signed webhook call as anonymous. `signed.rs` gives it a role if the signature fits the body.
    pub(crate) fn admit_signed(&self, peer: &Peer) -> Result<AuthContext, AuthError> {
        self.check_transport(peer)?;
        Ok(AuthContext::unrestricted(Principal::anonymous()))
    }

    /// Identifies a user of the web UI by session cookie, token or address. Returns the role that determines the
    /// page's content. `state` has the sessions that have ended, and is `None` while the node starts.
    pub(crate) fn visitor<B>(
        &self,
        peer: &Peer,
        request: &Request<B>,
        least: Role,
        state: Option<&State>,
    ) -> Result<(AuthContext, Role), AuthError> {
        if !request.method().is_safe() && !is_same_origin_form(request) {
            return Err(AuthError::OtherSite);
        }
        if least == Role::Anyone {
            return Ok((AuthContext::unrestricted(Principal::anonymous()), Role::Anyone));
        }
        self.check_transport(peer)?;
        if let Some(known) = self.by_session(peer, request.headers(), state) {
            return known;
        }
        let (auth, role) = self.identify(peer, request)?;
        let may_be_proxied = self.trusts_by_address(&auth) && is_proxied(peer, request);
        Ok((auth, if may_be_proxied { role.min(PROXIED_ROLE) } else { role }))
    }

    /// Signs in to the web UI with a token, and returns the signed value of the session cookie.
    pub(crate) fn sign_in(&self, peer: &Peer, token: &str) -> Result<String, AuthError> {
        self.check_transport(peer)?;
        let latest_expiry = get_current_timestamp() + session::TTL.as_secs();
        let id = Uuid::now_v7().simple().to_string();
        let session = match &self.provider {
            Some(provider) if !token.starts_with(tokens::PREFIX) => {
                let VerifiedToken { auth, role, groups, ends_at, .. } =
                    &*provider.identify(token, self.tokens.teams())?;
                let name = auth.principal.as_str().to_owned();
                let who = if auth.models.are_all() {
                    SessionUser::Person { name, role: role.to_string() }
                } else {
                    SessionUser::Member { name, groups: groups.clone() }
                };
                Session { id, exp: latest_expiry.min(*ends_at), who }
            }
            _ => {
                self.tokens.identify(token)?;
                Session { id, exp: latest_expiry, who: SessionUser::Token(hex::encode(tokens::hash(token))) }
            }
        };
        Ok(self.sessions.seal(&session))
    }

    /// The session in a request's cookie, unless it has expired. Its user may have signed out.
    pub(super) fn session(&self, peer: &Peer, headers: &HeaderMap) -> Option<Session> {
        self.sessions.open(session::sealed(headers, peer.is_private())?)
    }

    /// Finds the caller by the session in a cookie. `None` without a session, or if it has expired or ended.
    fn by_session(
        &self,
        peer: &Peer,
        headers: &HeaderMap,
        state: Option<&State>,
    ) -> Option<Result<(AuthContext, Role), AuthError>> {
        let session = self.session(peer, headers)?;
        if state.is_some_and(|state| sign_outs::has_ended(state, &session)) {
            return None;
        }
        match session.who {
            SessionUser::Person { name, role } => {
                Some(Ok((AuthContext::unrestricted(Principal::named(&name)), parse_role(&role)?)))
            }
            SessionUser::Member { name, groups } => {
                let no_roles = BTreeMap::new();
                let roles = self.provider.as_ref().map_or(&no_roles, |provider| &provider.roles);
                group_rights::resolve(Principal::named(&name), &groups, roles, &self.tokens.teams()).map(Ok)
            }
            SessionUser::Token(hash) => {
                let hash = <[u8; 32]>::try_from(hex::decode(hash).ok()?).ok()?;
                match self.tokens.identify_hash(&hash, RateLimit::Count) {
                    Err(refusal) if refusal.is_unknown() => None,
                    known => Some(known),
                }
            }
        }
    }

    /// Whether the caller has presented nothing but its address.
    fn trusts_by_address(&self, auth: &AuthContext) -> bool {
        auth.principal == Principal::local() && !self.insecure
    }

    /// Checks the caller of an open stream again for each message, since tokens expire and limit the rate of
    /// requests.
    pub(crate) fn admit_again(&self, headers: &HeaderMap) -> Result<(), AuthError> {
        match (bearer(headers), &self.provider) {
            (Some(token), _) if token.starts_with(tokens::PREFIX) => self.tokens.identify(token).map(drop),
            (Some(token), Some(provider)) => provider.identify(token, self.tokens.teams()).map(drop),
            _ => Ok(()),
        }
    }

    /// Checks that a token still grants the role and the models with which its caller began to follow a stream.
    pub(crate) fn check_unchanged(
        &self,
        token: &str,
        role: Role,
        models: &ModelPatterns,
    ) -> Result<(), AuthError> {
        let (auth, current_role) = match &self.provider {
            _ if token.starts_with(tokens::PREFIX) => {
                self.tokens.identify_hash(&tokens::hash(token), RateLimit::Skip)?
            }
            Some(provider) => {
                let verified = provider.identify(token, self.tokens.teams())?;
                // The verification allows another minute, for clocks that differ.
                if verified.ends_at <= get_current_timestamp() {
                    return Err(jwt::EXPIRED);
                }
                (verified.auth.clone(), verified.role)
            }
            None => return Ok(()),
        };
        if current_role == role && auth.models == *models { Ok(()) } else { Err(AuthError::RightsChanged) }
    }

    /// Refuses requests that others could read in transit.
    fn check_transport(&self, peer: &Peer) -> Result<(), AuthError> {
        let may_be_read = !peer.is_on_this_machine() && !self.insecure && !peer.is_private();
        if !may_be_read {
            return Ok(());
        }
        Err(if self.tls_enabled { AuthError::InTheClear } else { AuthError::NotLocal })
    }

    fn identify<B>(&self, peer: &Peer, request: &Request<B>) -> Result<(AuthContext, Role), AuthError> {
        let headers = request.headers();
        self.check_transport(peer)?;

        match (bearer(headers), &self.provider) {
            (Some(token), _) if token.starts_with(tokens::PREFIX) => return self.tokens.identify(token),
            (Some(token), Some(provider)) => {
                let verified = provider.identify(token, self.tokens.teams())?;
                return Ok((verified.auth.clone(), verified.role));
            }
            // Other tokens are meant for other systems, such as a proxy in between.
            _ => {}
        }

        // Without a token, the address decides. A web page that is listed in `cors_origins` gets the role predictor.
        if self.insecure {
            let principal = if peer.is_local() { Principal::local() } else { Principal::anonymous() };
            return Ok((AuthContext::unrestricted(principal), Role::Admin));
        }
        if !peer.is_local() || !self.trusts_loopback {
            return Err(AuthError::Nobody);
        }
        if request.extensions().get::<ListedOrigin>().is_some()
            && is_safe_from_rebinding(requested_host(request))
        {
            return Ok((AuthContext::unrestricted(Principal::local()), Role::Predictor));
        }
        if is_cross_site(request) {
            return Err(AuthError::OtherSite);
        }

        Ok((AuthContext::unrestricted(Principal::local()), Role::Admin))
    }
}

/// Refuses a role that is lower than `least`.
pub(crate) fn check(given: Role, least: Role) -> Result<(), AuthError> {
    if given < least { Err(AuthError::RoleTooSmall { given, least }) } else { Ok(()) }
}

/// Whether a proxy may have passed on the request for another user. nginx and HAProxy add no header by
/// default. But nginx uses HTTP/1.0, HAProxy keeps the host name of the original request, and both run as a
/// service.
fn is_proxied<B>(peer: &Peer, request: &Request<B>) -> bool {
    let has_header = PROXY_HEADERS.iter().any(|name| request.headers().contains_key(name));
    has_header
        || request.version() < Version::HTTP_11
        || !is_loopback(requested_host(request))
        || peer.owner() == SocketOwner::Service
}

pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Whether a browser sent the request for a page of another site, or under a host name that another user may
/// have pointed at this node.
fn is_cross_site<B>(request: &Request<B>) -> bool {
    let text =
        |name: &HeaderName| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    let origin = text(&ORIGIN);
    let site = text(&SEC_FETCH_SITE);
    let is_browser = origin.is_some()
        || site.is_some()
        || text(&USER_AGENT).is_some_and(|agent| agent.starts_with("Mozilla/"));
    if !is_browser {
        return false;
    }
    let requested_host = requested_host(request);
    let is_elsewhere =
        site.is_some_and(|site| !["same-origin", "none"].contains(&site)) && !is_link_to_page(request);
    let is_cross_origin =
        origin.is_some_and(|origin| origin.split_once("://").is_none_or(|(_, host)| host != requested_host));
    is_elsewhere || is_cross_origin || !is_safe_from_rebinding(requested_host)
}

/// Whether somebody follows a link to a page, such as one in a chat. Reading a page changes nothing.
fn is_link_to_page<B>(request: &Request<B>) -> bool {
    let mode = request.headers().get(SEC_FETCH_MODE);
    let is_navigation = request.method() == Method::GET && mode.is_some_and(|mode| mode == "navigate");
    is_navigation && is_page(request.uri().path())
}

/// Whether a form on a page of this node sent the request. Other sites can send forms too, and browsers add
/// the cookie to them.
fn is_same_origin_form<B>(request: &Request<B>) -> bool {
    let text = |name: &HeaderName| request.headers().get(name).and_then(|value| value.to_str().ok());
    match text(&SEC_FETCH_SITE) {
        Some(site) => site == "same-origin",
        // Browsers send `Sec-Fetch-Site` only over TLS and to this machine.
        None => text(&ORIGIN)
            .and_then(|origin| origin.split_once("://"))
            .is_some_and(|(_, host)| host == requested_host(request)),
    }
}

/// Host and port by which the client addressed this node.
fn requested_host<B>(request: &Request<B>) -> &str {
    let host = request.headers().get(HOST).map(|host| host.to_str().unwrap_or_default());
    host.or_else(|| request.uri().authority().map(Authority::as_str)).unwrap_or_default()
}

fn is_loopback(requested_host: &str) -> bool {
    let Ok(requested_host) = requested_host.parse::<Authority>() else { return false };
    let host = requested_host.host();
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => is_loopback_address(address) || address.is_unspecified(),
        Err(_) => host == "localhost" || host.ends_with(".localhost"),
    }
}

/// Whether the host is an IP address, a name without a dot, or a name under `.localhost`. Other names are not trusted,
/// because their owner can point them at this node (DNS rebinding).
fn is_safe_from_rebinding(requested_host: &str) -> bool {
    let Ok(requested_host) = requested_host.parse::<Authority>() else { return false };
    let host = requested_host.host();
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    is_address || !host.contains('.') || host.ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{RawSettings, resolve};
    use crate::servers::ResponseBudget;
    use crate::servers::auth::code_permission::CodeForbidden;
    use crate::telemetry::Metrics;

    /// A caller that connects from loopback to loopback, or from another machine to an external address.
    fn peer(address: &str, is_private: bool) -> Peer {
        let address: SocketAddr = address.parse().unwrap();
        let outer = "192.0.2.1".parse().unwrap();
        peer_of(address, if is_loopback_address(address.ip()) { address.ip() } else { outer }, is_private)
    }

    fn peer_of(address: SocketAddr, dialled: IpAddr, is_private: bool) -> Peer {
        let budget =
            ResponseBudget::new(&resolve(&RawSettings::default()).unwrap(), &Metrics::new().unwrap());
        Peer {
            address,
            dialled,
            is_private: Arc::new(is_private.into()),
            unsent: Arc::new(UnsentResponses::new(budget)),
            owner: Arc::default(),
        }
    }

    fn request(headers: &[(&str, &str)]) -> Request<()> {
        let request = Request::post("/v2/repository/index");
        headers.iter().fold(request, |request, (name, value)| request.header(*name, *value)).body(()).unwrap()
    }

    fn identified(security: &Security, peer: &Peer, headers: &[(&str, &str)]) -> Result<String, AuthError> {
        let (auth, role) = security.identify(peer, &request(headers))?;
        Ok(format!("{} {role}", auth.principal.as_str()))
    }

    #[test]
    fn loopback_is_local_in_both_address_families() {
        let security = Security::new(false, false);
        for address in ["127.0.0.1:4", "127.8.0.1:4", "[::1]:4", "[::ffff:127.0.0.1]:4"] {
            assert_eq!(
                identified(&security, &peer(address, false), &[]),
                Ok("local admin".to_owned()),
                "{address}"
            );
        }
    }

    #[test]
    fn a_caller_is_local_only_with_loopback_at_both_ends() {
        let security = Security::new(false, true);
        let secret = ClusterSecret::generate();
        security.trust(std::slice::from_ref(&secret));
        let bearer = format!("Bearer {}", tokens::from_secret(&secret));
        let nobody = Err(AuthError::Nobody);
        let local = Ok("local admin".to_owned());
        for (client, dialled, expected) in [
            ("127.0.0.1:4", "127.0.0.1", &local),
            ("127.0.0.6:4", "127.0.0.1", &local),
            ("[::1]:4", "::1", &local),
            ("[::ffff:127.0.0.1]:4", "::ffff:127.0.0.1", &local),
            ("127.0.0.6:4", "192.0.2.1", &nobody),
            ("[::ffff:127.0.0.6]:4", "::ffff:192.0.2.1", &nobody),
            ("[::1]:4", "2001:db8::1", &nobody),
            ("192.0.2.1:4", "127.0.0.1", &Err(AuthError::InTheClear)),
        ] {
            let peer = peer_of(client.parse().unwrap(), dialled.parse().unwrap(), false);
            for headers in [&[][..], &[("host", "localhost")]] {
                assert_eq!(identified(&security, &peer, headers), *expected, "{client} to {dialled}");
            }
            let presented = identified(&security, &peer, &[("authorization", &bearer)]);
            let may_show = peer.is_on_this_machine();
            assert_eq!(presented.is_ok(), may_show, "a token stays on this machine: {client} to {dialled}");
        }
    }

    #[test]
    fn a_node_that_does_not_trust_loopback_requires_a_token_from_every_client() {
        let settings = |text: &str| {
            let flags = [("trust_loopback", "false"), ("insecure", text)];
            let flags = flags.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
            resolve(&RawSettings { flags, ..RawSettings::default() }).unwrap()
        };
        let here = peer("127.0.0.1:4", false);
        let security = Security::from_settings(&settings("false"), true);
        assert_eq!(identified(&security, &here, &[]), Err(AuthError::Nobody));
        assert!(security.admit(&here, &request(&[]), Role::Anyone).is_ok(), "probes have no token");
        let secret = ClusterSecret::generate();
        security.trust(std::slice::from_ref(&secret));
        let bearer = format!("Bearer {}", tokens::from_secret(&secret));
        assert_eq!(
            identified(&security, &here, &[("authorization", &bearer)]),
            Ok("secret admin".to_owned())
        );
        let insecure = Security::from_settings(&settings("true"), false);
        assert_eq!(identified(&insecure, &here, &[]), Ok("local admin".to_owned()));
    }

    #[test]
    fn others_need_tls_and_a_token_unless_the_node_is_insecure() {
        let clear = peer("192.0.2.7:4", false);
        let private = peer("192.0.2.7:4", true);
        assert_eq!(identified(&Security::new(false, false), &clear, &[]), Err(AuthError::NotLocal));
        assert_eq!(identified(&Security::new(true, false), &clear, &[]), Ok("anonymous admin".to_owned()));
        let security = Security::new(false, true);
        let secret = ClusterSecret::generate();
        security.trust(std::slice::from_ref(&secret));
        let bearer = format!("Bearer {}", tokens::from_secret(&secret));
        let presented = [("authorization", bearer.as_str())];
        assert_eq!(identified(&security, &clear, &presented), Err(AuthError::InTheClear));
        assert_eq!(identified(&security, &private, &[]), Err(AuthError::Nobody));
        assert_eq!(identified(&security, &private, &presented), Ok("secret admin".to_owned()));
        let invalid = format!("Bearer {}", tokens::generate());
        for peer in [&private, &peer("127.0.0.1:4", false)] {
            let refused = identified(&security, peer, &[("authorization", &invalid)]);
            assert_eq!(refused, Err(AuthError::UnknownToken), "also where nobody would have to show one");
        }
        assert!(security.admit(&clear, &request(&[]), Role::Anyone).is_ok(), "probes have no token");
    }

    #[test]
    fn a_page_of_another_site_does_nothing_in_the_name_of_who_looks_at_it() {
        let security = Security::new(false, false);
        let here = peer("127.0.0.1:4", false);
        let is_refused =
            |headers: &[(&str, &str)]| identified(&security, &here, headers) == Err(AuthError::OtherSite);
        // The requests come from a form or script of another site, and under a public name that was pointed
        // at this node.
        assert!(is_refused(&[("host", "localhost:8000"), ("origin", "https://evil.example")]));
        assert!(is_refused(&[("host", "localhost:8000"), ("sec-fetch-site", "cross-site")]));
        assert!(is_refused(&[("host", "evil.example:8000"), ("origin", "http://evil.example:8000")]));
        assert!(is_refused(&[("host", "evil.example:8000"), ("user-agent", "Mozilla/5.0")]));
        assert!(is_refused(&[("host", "localhost:8000"), ("origin", "null")]));
        for headers in [
            &[("host", "localhost:8000"), ("origin", "http://localhost:8000")][..],
            &[("host", "127.0.0.1:8000"), ("user-agent", "Mozilla/5.0")],
            &[("host", "[::1]:8000"), ("sec-fetch-site", "none")],
            &[("host", "digits.example:8000"), ("user-agent", "curl/8.0")],
        ] {
            assert!(!is_refused(headers), "{headers:?}");
        }
    }

    fn page_request(method: Method, headers: &[(&str, &str)]) -> Request<()> {
        let request = Request::builder().method(method).uri("/ui/nodes");
        headers.iter().fold(request, |request, (name, value)| request.header(*name, *value)).body(()).unwrap()
    }

    #[test]
    fn a_link_from_another_site_opens_a_page_and_its_forms_change_nothing() {
        let security = Security::new(false, false);
        let here = peer("127.0.0.1:4", false);
        let host = ("host", "localhost:8000");
        let other = ("sec-fetch-site", "cross-site");
        let own = ("sec-fetch-site", "same-origin");
        let link = ("sec-fetch-mode", "navigate");
        let script = ("sec-fetch-mode", "no-cors");
        for (method, headers, may) in [
            (Method::GET, &[host, other, link][..], true),
            (Method::GET, &[host, other, script], false),
            (Method::GET, &[("host", "evil.example"), other, link], false),
            (Method::POST, &[host, other, link], false),
            (Method::POST, &[host, own, link], true),
            (Method::POST, &[host, ("sec-fetch-site", "same-site")], false),
            (Method::POST, &[host, ("sec-fetch-site", "none")], false),
            (Method::POST, &[host, ("origin", "http://localhost:8000")], true),
            (Method::POST, &[host, ("origin", "http://localhost:9000")], false),
            (Method::POST, &[host, ("origin", "null")], false),
            (Method::POST, &[host, other, ("origin", "http://localhost:8000")], false),
            (Method::POST, &[host], false),
        ] {
            let request = page_request(method.clone(), headers);
            let admitted = security.visitor(&here, &request, Role::Viewer, None).map(|(_, role)| role);
            let expected = if may { Ok(Role::Admin) } else { Err(AuthError::OtherSite) };
            assert_eq!(admitted, expected, "{method} {headers:?}");
        }
    }

    #[test]
    fn a_session_holds_for_pages_until_its_token_is_gone() {
        let security = Security::new(false, true);
        let secret = ClusterSecret::generate();
        security.trust(std::slice::from_ref(&secret));
        let there = peer("192.0.2.7:4", true);
        let visit = |sealed: &str| {
            let cookie = format!("__Host-starling={sealed}");
            let request = page_request(Method::GET, &[("host", "node:8000"), ("cookie", &cookie)]);
            let refused = security.identify(&there, &request).unwrap_err();
            assert_eq!(refused, AuthError::Nobody, "the API accepts no cookies");
            security.visitor(&there, &request, Role::Viewer, None).map(|(auth, role)| (auth.principal, role))
        };
        let sealed = security.sign_in(&there, &tokens::from_secret(&secret)).unwrap();
        assert_eq!(visit(&sealed), Ok((Principal::named("secret"), Role::Admin)));
        let who = SessionUser::Token(hex::encode(tokens::hash(&tokens::generate())));
        let deleted = Session { id: String::new(), exp: get_current_timestamp() + 60, who };
        for sealed in [security.sessions.seal(&deleted), String::new(), sealed.replace('.', "x")] {
            assert_eq!(visit(&sealed), Err(AuthError::Nobody), "{sealed}");
        }
        assert_eq!(security.sign_in(&there, &tokens::generate()), Err(AuthError::UnknownToken));
        let in_the_clear = peer("192.0.2.7:4", false);
        assert_eq!(security.sign_in(&in_the_clear, "x"), Err(AuthError::InTheClear));
    }

    #[test]
    fn clients_of_a_local_proxy_may_predict_and_change_nothing() {
        let here = peer("127.0.0.1:4", false);
        let refused = AuthError::Proxied { least: Role::Deployer };
        for (version, headers, is_proxied) in [
            (Version::HTTP_11, &[("host", "localhost:8000")][..], false),
            (Version::HTTP_2, &[("host", "[::1]:8001")], false),
            (Version::HTTP_11, &[("host", "localhost:8000"), ("x-forwarded-for", "192.0.2.7")], true),
            (Version::HTTP_10, &[("host", "127.0.0.1:8000")], true),
            (Version::HTTP_11, &[("host", "models.example.com")], true),
            (Version::HTTP_11, &[("host", "models")], true),
            (Version::HTTP_11, &[("host", "192.0.2.1")], true),
        ] {
            let mut request = request(headers);
            *request.version_mut() = version;
            let admitted = |insecure, least| {
                Security::new(insecure, false).admit(&here, &request, least).map(|auth| auth.principal)
            };
            let expected = if is_proxied { Err(refused) } else { Ok(Principal::local()) };
            assert_eq!(admitted(false, Role::Deployer), expected, "{headers:?}");
            assert!(admitted(false, Role::Predictor).is_ok() && admitted(true, Role::Admin).is_ok());
        }
    }

    #[test]
    fn the_nodes_own_user_pushes_code_without_a_token_and_nobody_else_does() {
        let here = |owner: SocketOwner| Peer { owner: Arc::new(owner.into()), ..peer("127.0.0.1:4", false) };
        let code = |insecure, peer: &Peer, headers: &[(&str, &str)]| {
            Security::new(insecure, false).admit(peer, &request(headers), Role::Deployer).unwrap().code
        };
        let host = ("host", "localhost:8001");
        for insecure in [false, true] {
            assert_eq!(code(insecure, &here(SocketOwner::Own), &[host]), Ok(()));
            assert_eq!(code(insecure, &here(SocketOwner::Other), &[host]), Err(CodeForbidden::NoToken));
        }
        let proxied = [host, ("x-forwarded-for", "192.0.2.7")];
        assert_eq!(code(true, &here(SocketOwner::Own), &proxied), Err(CodeForbidden::OtherMachine));
        assert_eq!(code(true, &peer("192.0.2.7:4", false), &[host]), Err(CodeForbidden::OtherMachine));
    }

    #[test]
    fn a_role_does_what_smaller_ones_do_and_no_more() {
        assert_eq!(check(Role::Deployer, Role::Predictor), Ok(()));
        assert_eq!(check(Role::Deployer, Role::Deployer), Ok(()));
        let refused = check(Role::Viewer, Role::Predictor).unwrap_err();
        assert_eq!(refused.to_string(), "this requires the role predictor, and you have the role viewer");
    }
}
