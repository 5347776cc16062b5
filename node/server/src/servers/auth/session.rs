//! The session of a user who has signed in. It is a signed cookie, so every node of the cluster accepts it.
//! A *sealed* session is the cookie's value: the session as a signed JWT.

use std::time::Duration;

use arc_swap::ArcSwap;
use http::{HeaderMap, header};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, decode, encode};
use serde::{Deserialize, Serialize};
use starling_raft::peers::secret::ClusterSecret;

/// Time after which a user has to sign in again.
pub(crate) const TTL: Duration = Duration::from_hours(12);
/// Browsers accept this name only over TLS and without a domain, so no other host can set the cookie.
const TLS_COOKIE_NAME: &str = "__Host-starling";
const PLAIN_COOKIE_NAME: &str = "starling";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Session {
    /// A random UUID that sorts by the time of the sign-in. Empty in the cookies of earlier releases.
    #[serde(default)]
    pub(crate) id: String,
    /// Expiry time, in seconds since the Unix epoch.
    pub(crate) exp: u64,
    pub(crate) who: SessionUser,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SessionUser {
    /// SHA-256 of a token of the cluster, in hexadecimal digits. Deleting the token ends the session.
    Token(String),
    /// A user whom the identity provider knows, with access to all models.
    Person { name: String, role: String },
    /// A member of a team. The rights of the groups are derived for each request, because teams may change.
    Member { name: String, groups: Vec<String> },
}

/// Signs and verifies sessions.
pub(crate) struct Sessions {
    /// The first key signs. All of them verify, since the secret of the cluster may be changing.
    keys: ArcSwap<Vec<[u8; 32]>>,
}

impl Default for Sessions {
    /// Without a secret, a session is valid on this node until it stops.
    fn default() -> Self {
        Self { keys: ArcSwap::from_pointee(vec![key(&ClusterSecret::generate())]) }
    }
}

impl Sessions {
    pub(crate) fn trust(&self, secrets: &[ClusterSecret]) {
        if !secrets.is_empty() {
            self.keys.store(secrets.iter().map(key).collect::<Vec<_>>().into());
        }
    }

    /// Returns the value of the cookie.
    pub(crate) fn seal(&self, session: &Session) -> String {
        let keys = self.keys.load();
        let key = keys.first().and_then(|key| EncodingKey::from_secret(key).ok());
        // Signing cannot fail with a key of this length. If it did, the empty cookie would not be a valid session.
        key.and_then(|key| encode(&Header::default(), session, &key).ok()).unwrap_or_default()
    }

    /// `None` if the session has expired, or if no trusted key has signed it.
    pub(crate) fn open(&self, sealed: &str) -> Option<Session> {
        let mut validation = Validation::new(Algorithm::HS256);
        validation.leeway = 0;
        self.keys.load().iter().find_map(|key| {
            let key = DecodingKey::from_secret(key).ok()?;
            decode::<Session>(sealed, &key, &validation).ok().map(|opened| opened.claims)
        })
    }
}

fn key(secret: &ClusterSecret) -> [u8; 32] {
    secret.derive("page session")
}

/// The sealed session that a browser sent.
/// `is_private` means that the connection uses TLS.
pub(crate) fn sealed(headers: &HeaderMap, is_private: bool) -> Option<&str> {
    cookie(headers, if is_private { TLS_COOKIE_NAME } else { PLAIN_COOKIE_NAME })
}

pub fn has_session_cookie(headers: &HeaderMap) -> bool {
    [true, false].into_iter().any(|is_private| sealed(headers, is_private).is_some())
}

/// The `Set-Cookie` header of a sealed session. An empty one deletes the cookie.
pub fn set(sealed: &str, is_private: bool) -> String {
    let (name, secure) = if is_private { (TLS_COOKIE_NAME, "; Secure") } else { (PLAIN_COOKIE_NAME, "") };
    let duration = if sealed.is_empty() { Duration::ZERO } else { TTL };
    set_cookie(name, sealed, duration) + secure
}

/// Builds a `Set-Cookie` value. With `SameSite=Strict`, users who follow a link from another site would seem signed
/// out.
pub fn set_cookie(name: &str, value: &str, duration: Duration) -> String {
    format!("{name}={value}; Path=/; Max-Age={}; HttpOnly; SameSite=Lax", duration.as_secs())
}

pub fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(';')).find_map(|pair| {
        let (known, value) = pair.trim().split_once('=')?;
        (known == name).then_some(value)
    })
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::get_current_timestamp;

    use super::*;

    fn session(exp: u64) -> Session {
        Session {
            id: "1".to_owned(),
            exp,
            who: SessionUser::Person { name: "jwt:eva".to_owned(), role: "deployer".to_owned() },
        }
    }

    #[test]
    fn a_session_is_read_by_every_node_with_the_secret_and_by_no_other() {
        let new = ClusterSecret::generate();
        let old = ClusterSecret::generate();
        let [here, there, elsewhere] = [(); 3].map(|()| Sessions::default());
        here.trust(std::slice::from_ref(&old));
        there.trust(&[new, old]);
        let known = session(get_current_timestamp() + 60);
        let sealed = here.seal(&known);
        assert_eq!(there.open(&sealed), Some(known.clone()));
        assert_eq!(here.open(&there.seal(&known)), None, "the new secret has not arrived here");
        assert_eq!(elsewhere.open(&sealed), None);
    }

    #[test]
    fn a_session_that_is_over_or_was_changed_is_none() {
        let sessions = Sessions::default();
        let now = get_current_timestamp();
        assert_eq!(sessions.open(&sessions.seal(&session(now - 1))), None);
        let sealed = sessions.seal(&session(now + 60));
        let (head, rest) = sealed.split_once('.').unwrap();
        let (_, signature) = rest.split_once('.').unwrap();
        let later = sessions.seal(&session(now + 9_999));
        let claims = later.split('.').nth(1).unwrap();
        let forged = format!("{head}.{claims}.{signature}");
        for forged in [forged.as_str(), &sealed[..sealed.len() - 2], "", "a.b.c"] {
            assert_eq!(sessions.open(forged), None, "{forged}");
        }
    }

    #[test]
    fn under_tls_the_cookie_is_bound_to_this_host() {
        assert_eq!(
            set("x", true),
            "__Host-starling=x; Path=/; Max-Age=43200; HttpOnly; SameSite=Lax; Secure"
        );
        assert_eq!(set("", false), "starling=; Path=/; Max-Age=0; HttpOnly; SameSite=Lax");
        let line: http::HeaderValue = "a=b; __Host-starling=x; starling=y".parse().unwrap();
        let headers = HeaderMap::from_iter([(header::COOKIE, line)]);
        assert_eq!((sealed(&headers, true), sealed(&headers, false)), (Some("x"), Some("y")));
    }
}
