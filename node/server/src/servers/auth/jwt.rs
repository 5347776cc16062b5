//! Accepts tokens of an identity provider (JWT). They are verified with the keys that the provider publishes.
//! The configuration and the teams assign roles to the provider's groups.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::JwkSet;
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header, get_current_timestamp};
use parking_lot::Mutex;
use serde::Deserialize;
use starling_domain::Principal;
use starling_resources::http::{Client, HttpError, Request, Retry, Url, is_loopback, redacted};
use starling_resources::tokens::{self, Role};
use starling_timing::Backoff;
use tokio::sync::{Notify, Semaphore, watch};

use super::auth_context::AuthContext;
use super::claims::{Claims, find, groups, words};
use super::group_rights;
use super::security::AuthError;
use super::tokens::Teams;
use crate::config::Settings;

/// Providers change their keys rarely, and publish new ones long before they use them.
const FETCH_EVERY: Duration = Duration::from_secs(600);
/// Shortest pause between two requests to the provider, even if a token names an unknown key.
const FETCH_AGAIN_AFTER: Duration = Duration::from_secs(2);
/// Longest time that a request with an unknown key waits for a fetch.
const KEY_WAIT_MAX: Duration = Duration::from_secs(5);
const WAITING_REQUESTS_MAX: usize = 1_024;
const TIMEOUT: Duration = Duration::from_secs(10);
const DOCUMENT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of tokens whose verification is remembered, since each is sent with many requests.
const CHECKED_MAX: usize = 10_000;
const MISSING_CLAIM: AuthError =
    AuthError::JwtRefused("a required claim is missing: exp, iss, aud and sub must be present");
const NO_ROLE: AuthError = AuthError::JwtRefused(
    "none of its groups has a role here (`jwt_role_claim`, `jwt_roles`, or a team's `groups`)",
);
const NO_ROLE_CLAIM: AuthError = AuthError::JwtRefused(
    "it has no claim with the name in `jwt_role_claim`, so none of its groups has a role here",
);
const TOO_MANY_GROUPS: AuthError = AuthError::JwtRefused(
    "its user has too many groups for a token, so the provider has left them out; assign app roles there, and set \
     `jwt_role_claim = \"roles\"`",
);
const OTHER_ISSUER: AuthError = AuthError::JwtRefused("it is from another issuer (`jwt_issuer`)");
const OTHER_ALGORITHM: AuthError =
    AuthError::JwtRefused("it is signed by another algorithm (`jwt_algorithm`)");
const KEYS_UNAVAILABLE: AuthError = AuthError::KeysUnavailable { retry_after: FETCH_AGAIN_AFTER };
pub(super) const EXPIRED: AuthError = AuthError::JwtRefused("it has expired; get another one there");

/// The identity provider of this node.
pub(super) struct Provider {
    issuer: String,
    validation: Validation,
    role_claim: String,
    /// The config key `jwt_roles`.
    pub(super) roles: BTreeMap<String, Role>,
    /// The provider's public keys by key id.
    keys: ArcSwap<HashMap<String, DecodingKey>>,
    /// Notified when a token names an unknown key, so that the keys are fetched again early.
    unknown_key: Notify,
    fetches: watch::Sender<Fetches>,
    /// One permit for each request that may wait for a fetch.
    waiting: Semaphore,
    /// Verified tokens by their hash.
    checked: Mutex<HashMap<[u8; 32], Arc<VerifiedToken>>>,
}

/// Counts the fetches of the keys, which run one at a time.
#[derive(Default)]
struct Fetches {
    started: u64,
    finished: u64,
    has_last_succeeded: bool,
}

pub(super) struct VerifiedToken {
    pub(super) auth: AuthContext,
    pub(super) role: Role,
    /// Those of the user's groups that have a role.
    pub(super) groups: Vec<String>,
    /// Expiry time in seconds since the Unix epoch.
    pub(super) ends_at: u64,
    /// The teams from which `auth` and `role` were derived.
    teams: Arc<Teams>,
}

impl Provider {
    /// `None` if the configuration names no provider. The settings are already checked.
    pub(super) fn new(settings: &Settings) -> Option<Self> {
        let issuer = settings.jwt_issuer.clone()?;
        let algorithm = settings.jwt_algorithm.parse().unwrap_or(Algorithm::RS256);
        let mut validation = Validation::new(algorithm);
        validation.validate_nbf = true;
        validation.set_issuer(&[&issuer]);
        validation.set_audience(&settings.jwt_audience.iter().collect::<Vec<_>>());
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        let roles = settings.jwt_roles.iter();
        let roles = roles.filter_map(|(group, role)| Some((group.clone(), parse_role(role)?))).collect();
        Some(Self {
            issuer,
            validation,
            role_claim: settings.jwt_role_claim.clone(),
            roles,
            keys: ArcSwap::default(),
            unknown_key: Notify::new(),
            fetches: watch::Sender::new(Fetches::default()),
            waiting: Semaphore::new(WAITING_REQUESTS_MAX),
            checked: Mutex::default(),
        })
    }

    /// Verifies a token, and derives the rights of its user.
    pub(super) fn identify(&self, token: &str, teams: Arc<Teams>) -> Result<Arc<VerifiedToken>, AuthError> {
        let hash = tokens::hash(token);
        let known = self.checked.lock().get(&hash).cloned();
        if let Some(known) = known
            && known.ends_at > get_current_timestamp()
            && Arc::ptr_eq(&known.teams, &teams)
        {
            return Ok(known);
        }

        let keys = self.keys.load_full();
        let claims = self.check(token, &keys)?;
        let subject = claims.get("sub").and_then(|subject| subject.as_str());
        let ends_at = claims.get("exp").and_then(|exp| exp.as_f64()).map(|exp| exp as u64);
        let (subject, ends_at) = subject.zip(ends_at).ok_or(MISSING_CLAIM)?;
        let groups = self.groups_with_role(&claims, &teams);
        let principal = Principal::named(&format!("jwt:{subject}"));
        let rights = group_rights::resolve(principal, &groups, &self.roles, &teams);
        let (auth, role) = rights.ok_or_else(|| self.refusal_without_role(&claims))?;

        let verified = Arc::new(VerifiedToken { auth, role, groups, ends_at, teams });
        let mut checked = self.checked.lock();
        if checked.len() >= CHECKED_MAX {
            checked.clear();
        }
        // The key may have been withdrawn during the verification.
        if Arc::ptr_eq(&keys, &self.keys.load_full()) {
            checked.insert(hash, Arc::clone(&verified));
        }
        Ok(verified)
    }

    /// Waits for the next fetch that starts. One that is under way may have read the keys before the new one was added.
    pub(super) async fn wait_for_keys(&self) -> Result<(), AuthError> {
        let _permit = self.waiting.try_acquire().map_err(|_| KEYS_UNAVAILABLE)?;
        let mut fetches = self.fetches.subscribe();
        let started = fetches.borrow().started;
        self.unknown_key.notify_one();

        let next = fetches.wait_for(|fetches| fetches.finished > started);
        match tokio::time::timeout(KEY_WAIT_MAX, next).await {
            Ok(Ok(fetches)) if fetches.has_last_succeeded => Ok(()),
            _ => Err(KEYS_UNAVAILABLE),
        }
    }

    fn refusal_without_role(&self, claims: &Claims) -> AuthError {
        if find(claims, &self.role_claim).is_some() {
            return NO_ROLE;
        }
        // Entra ID lists the claims here that were too large for the token.
        let left_out = claims.get("_claim_names").and_then(|names| names.get(&self.role_claim));
        if left_out.is_some() { TOO_MANY_GROUPS } else { NO_ROLE_CLAIM }
    }

    /// If a claim is one string that names no known group, its words count, but only for `jwt_roles`. So a user of
    /// `risk interns` is no member of the team of `risk`.
    fn groups_with_role(&self, claims: &Claims, teams: &Teams) -> Vec<String> {
        let is_in_team = |group: &str| teams.iter().any(|team| team.groups.contains_key(group));
        let mut found = groups(claims, &self.role_claim);
        found.retain(|group| self.roles.contains_key(*group) || is_in_team(group));

        if found.is_empty() {
            found = words(claims, &self.role_claim);
            found.retain(|word| self.roles.contains_key(*word) && !is_in_team(word));
        }
        found.into_iter().map(str::to_owned).collect()
    }

    fn check(&self, token: &str, keys: &HashMap<String, DecodingKey>) -> Result<Claims, AuthError> {
        let refused = AuthError::JwtRefused;
        let header = decode_header(token).map_err(|_| refused("it is not a signed JWT"))?;
        if !self.validation.algorithms.contains(&header.alg) {
            return Err(OTHER_ALGORITHM);
        }
        let key = match &header.kid {
            Some(kid) => keys.get(kid),
            None if keys.len() == 1 => keys.values().next(),
            None => None,
        };
        let Some(key) = key else {
            // The unverified claim only chooses between two refusals. No fetch would bring another issuer's key.
            let claims = insecure_decode_claims::<Claims>(token).unwrap_or_default();
            let issuer = claims.get("iss").and_then(|issuer| issuer.as_str());
            let is_foreign = issuer.is_some_and(|issuer| issuer != self.issuer);
            return Err(if is_foreign { OTHER_ISSUER } else { AuthError::UnknownKey });
        };
        let decoded = decode::<Claims>(token, key, &self.validation);
        decoded.map(|decoded| decoded.claims).map_err(|error| match error.kind() {
            ErrorKind::ExpiredSignature => EXPIRED,
            ErrorKind::ImmatureSignature => refused("it is not valid yet: check this node's clock"),
            ErrorKind::InvalidAudience => refused("it is for another audience (`jwt_audience`)"),
            ErrorKind::InvalidIssuer => OTHER_ISSUER,
            ErrorKind::InvalidSignature => refused("its signature is wrong"),
            _ => MISSING_CLAIM,
        })
    }

    /// Refreshes the keys at intervals, and never returns. While the provider is unreachable, the known keys stay
    /// valid.
    pub(super) async fn follow(&self) {
        let client = Client::default();
        let mut backoff = Backoff::new(FETCH_AGAIN_AFTER, FETCH_EVERY);
        let mut published = None;
        loop {
            self.fetches.send_modify(|fetches| fetches.started += 1);
            let fetched = tokio::time::timeout(TIMEOUT, Box::pin(self.fetch(&client))).await;
            let has_succeeded = matches!(fetched, Ok(Ok(_)));
            let pause = if has_succeeded { FETCH_EVERY } else { backoff.next_wait() };
            let retry_after = match &fetched {
                Ok(Err(FetchError::Http(error))) => error.retry_after().unwrap_or_default(),
                _ => Duration::ZERO,
            };

            match fetched {
                Ok(Ok(set)) => {
                    backoff.reset();
                    if published.as_ref() != Some(&set) {
                        self.keys.store(self.usable_keys(&set).into());
                        // A key may have been withdrawn, so all tokens have to be verified again.
                        self.checked.lock().clear();
                        published = Some(set);
                    }
                }
                Ok(Err(error)) => tracing::warn!(
                    %error,
                    issuer = self.issuer,
                    "cannot fetch the identity provider's keys; the known keys stay in use"
                ),
                Err(_) => {
                    tracing::warn!(
                        issuer = self.issuer,
                        "fetching the identity provider's keys timed out; the known keys stay in use"
                    )
                }
            }

            self.fetches.send_modify(|fetches| {
                fetches.finished += 1;
                fetches.has_last_succeeded = has_succeeded;
            });
            tokio::time::sleep(retry_after.clamp(FETCH_AGAIN_AFTER, FETCH_EVERY)).await;

            // The wait ends early if a token names an unknown key.
            let _ = tokio::time::timeout(pause, self.unknown_key.notified()).await;
        }
    }

    async fn fetch(&self, client: &Client) -> Result<JwkSet, FetchError> {
        #[derive(Deserialize)]
        struct Configuration {
            issuer: String,
            jwks_uri: String,
        }
        let address = format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/'));
        let configuration: Configuration = get(client, &address).await?;
        if configuration.issuer != self.issuer {
            return Err(FetchError::Invalid(format!(
                "its discovery document has the issuer '{}'",
                configuration.issuer
            )));
        }
        get(client, &configuration.jwks_uri).await
    }

    fn usable_keys(&self, set: &JwkSet) -> HashMap<String, DecodingKey> {
        let mut keys = HashMap::new();
        for key in &set.keys {
            // Keys of other types are not meant for signing these tokens.
            if let Ok(usable) = DecodingKey::from_jwk(key)
                && usable.family() == self.family()
            {
                keys.insert(key.common.key_id.clone().unwrap_or_default(), usable);
            }
        }
        keys
    }

    fn family(&self) -> jsonwebtoken::AlgorithmFamily {
        self.validation.algorithms.first().copied().unwrap_or(Algorithm::RS256).family()
    }
}

async fn get<T: serde::de::DeserializeOwned>(client: &Client, address: &str) -> Result<T, FetchError> {
    let url = Url::parse(address)
        .map_err(|error| FetchError::Invalid(format!("an address is invalid: {error}")))?;
    // The keys must be protected from tampering in transit, so redirects are not followed either.
    if url.scheme() != "https" && !is_loopback(&url) {
        return Err(FetchError::Invalid(format!("{}: keys are fetched over https:// only", redacted(&url))));
    }
    let request = Request::get(&url).retry(Retry::NEVER).follow_redirects(false);
    Ok(client.json(&request.body_bytes_max(DOCUMENT_BYTES_MAX)).await?)
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("{0}")]
    Invalid(String),
}

/// Parses the name of a role, as tokens spell it.
pub(crate) fn parse_role(name: &str) -> Option<Role> {
    [Role::Viewer, Role::Predictor, Role::Deployer, Role::Admin]
        .into_iter()
        .find(|role| role.to_string() == name)
}
