//! Authenticates API tokens and enforces their rate limits, with a cache of the tokens and teams in the replicated
//! state.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use jiff::Timestamp;
use starling_control::teams::Team;
use starling_domain::{Principal, Resource};
use starling_raft::consensus::Consensus;
use starling_raft::peers::secret::ClusterSecret;
use starling_resources::all_of;
use starling_resources::document::spec_of;
use starling_resources::tokens::{self, Role, Token};

use super::auth_context::{AuthContext, ModelPatterns};
use super::code_permission::by_token;
use super::security::AuthError;

type ByHash = HashMap<[u8; 32], Arc<KnownToken>>;
/// All teams of the cluster.
pub(super) type Teams = Vec<Arc<Team>>;

/// Can be queried from every core at little cost.
#[derive(Default)]
pub(super) struct TokenCache {
    /// The tokens that have a `Token` document in the replicated state.
    declared: ArcSwap<ByHash>,
    /// Hashes of the tokens that are derived from the cluster's secrets.
    secret_token_hashes: ArcSwap<Vec<[u8; 32]>>,
    teams: ArcSwap<Teams>,
}

struct KnownToken {
    /// The uid and revision of the token's document. If they have not changed, the token keeps its rate limiter.
    revision: (u64, u64),
    auth: AuthContext,
    role: Role,
    /// If set, the team replaces the models of `auth`. It is looked up for each request, because it may change.
    team: Option<String>,
    expires: Option<Timestamp>,
    rate_limiter: Option<RateLimiter>,
}

/// Whether a check of a token counts against its rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RateLimit {
    Count,
    Skip,
}

impl TokenCache {
    /// Returns the caller and role of a token, and counts the request against the token's rate limit.
    pub(super) fn identify(&self, token: &str) -> Result<(AuthContext, Role), AuthError> {
        if !tokens::has_valid_checksum(token) {
            return Err(AuthError::UnknownToken);
        }
        self.identify_hash(&tokens::hash(token), RateLimit::Count)
    }

    /// Like [`Self::identify`], but takes the hash of the token, which is what a browser session holds.
    pub(super) fn identify_hash(
        &self,
        hash: &[u8; 32],
        rate_limit: RateLimit,
    ) -> Result<(AuthContext, Role), AuthError> {
        let Some(known) = self.declared.load().get(hash).cloned() else {
            let has_secret = self.secret_token_hashes.load().contains(hash);
            let code = by_token(true);
            let admin = AuthContext { code, ..AuthContext::unrestricted(Principal::named("secret")) };
            return if has_secret { Ok((admin, Role::Admin)) } else { Err(AuthError::UnknownToken) };
        };
        if known.expires.is_some_and(|expires| expires <= Timestamp::now()) {
            return Err(AuthError::ExpiredToken);
        }
        if rate_limit == RateLimit::Count
            && let Some(rate_limiter) = &known.rate_limiter
        {
            rate_limiter.try_acquire().map_err(|retry_after| AuthError::TooFast { retry_after })?;
        }

        let mut auth = known.auth.clone();
        if let Some(name) = &known.team {
            let team = self.teams.load().iter().find(|team| team.name == *name).cloned();
            auth.models = ModelPatterns::for_teams(Arc::new([team.ok_or(AuthError::UnknownTeam)?]));
        }
        Ok((auth, known.role))
    }

    /// Returns the same allocation for as long as no team changes.
    pub(super) fn teams(&self) -> Arc<Teams> {
        self.teams.load_full()
    }

    /// Gives all rights to callers with one of these secrets.
    pub(super) fn trust(&self, secrets: &[ClusterSecret]) {
        let hashes = secrets.iter().map(|secret| tokens::hash(&tokens::from_secret(secret))).collect();
        self.secret_token_hashes.store(Arc::new(hashes));
    }

    /// Updates the cache whenever this node applies entries of the Raft log.
    pub(super) async fn follow(&self, consensus: &Consensus) {
        let mut applied = consensus.watch_applied();
        let mut team_revisions = Vec::new();
        loop {
            let state = Arc::clone(&applied.borrow_and_update().state);
            let revisions = Vec::from_iter(all_of::<Team>(&state).map(|team| revision(team)));
            if revisions != team_revisions {
                self.teams.store(Arc::new(Team::all(&state)));
                team_revisions = revisions;
            }
            self.learn(all_of::<Token>(&state));
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Replaces the cache by these tokens, and reuses the entries of unchanged ones.
    fn learn<'a>(&self, resources: impl Iterator<Item = &'a Arc<Resource>>) {
        let before = self.declared.load();
        let known: HashMap<(u64, u64), ([u8; 32], Arc<KnownToken>)> =
            before.iter().map(|(hash, token)| (token.revision, (*hash, Arc::clone(token)))).collect();
        let mut current = ByHash::new();
        let mut has_changes = false;
        for resource in resources {
            if let Some((hash, token)) = known.get(&revision(resource)) {
                current.insert(*hash, Arc::clone(token));
            } else if let Some((hash, token)) = read(resource) {
                has_changes = true;
                current.insert(hash, Arc::new(token));
            }
        }
        if has_changes || current.len() != before.len() {
            self.declared.store(Arc::new(current));
        }
    }
}

fn revision(resource: &Resource) -> (u64, u64) {
    (resource.uid.get(), resource.revision.get())
}

/// `None` if the document is being deleted, or if a newer version of Starling has written it and this one
/// cannot read it. Such a token is not valid.
fn read(resource: &Resource) -> Option<([u8; 32], KnownToken)> {
    if resource.is_terminating {
        return None;
    }
    let spec: Token = spec_of(resource)?;
    let hash = <[u8; 32]>::try_from(hex::decode(&spec.sha256).ok()?).ok()?;
    let principal = Principal::named(&format!("token:{}", resource.key.name));
    let code = by_token(spec.may_push_code());
    let known = KnownToken {
        revision: revision(resource),
        auth: AuthContext {
            models: ModelPatterns::new(spec.models),
            code,
            ..AuthContext::unrestricted(principal)
        },
        role: spec.role,
        team: spec.team,
        expires: match spec.expires {
            Some(expires) => Some(expires.parse().ok()?),
            None => None,
        },
        rate_limiter: spec.requests_per_second.map(RateLimiter::new),
    };
    Some((hash, known))
}

/// Limits the requests per second. A burst may use a whole second's allowance at once.
/// Each request advances `used_until` by `interval`, and is refused if that would be more than a second ahead.
struct RateLimiter {
    started: Instant,
    interval: Duration,
    /// Nanoseconds since `started` up to which the limit is used up.
    used_until: AtomicU64,
}

impl RateLimiter {
    fn new(per_second: u32) -> Self {
        let interval = Duration::from_secs(1) / per_second.max(1);
        Self { started: Instant::now(), interval, used_until: AtomicU64::new(0) }
    }

    /// Counts one request, or returns the time until there is capacity for it.
    fn try_acquire(&self) -> Result<(), Duration> {
        self.try_acquire_at(self.started.elapsed())
    }

    fn try_acquire_at(&self, now: Duration) -> Result<(), Duration> {
        let now = now.as_nanos() as u64;
        let interval = self.interval.as_nanos() as u64;
        let limit = now + Duration::from_secs(1).as_nanos() as u64;
        let advance = |used: u64| Some(used.max(now) + interval).filter(|next| *next <= limit);
        let stepped = self.used_until.try_update(Relaxed, Relaxed, advance);
        stepped.map(drop).map_err(|used| Duration::from_nanos((used + interval).saturating_sub(limit)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_rate_limited_and_gets_a_retry_delay() {
        let rate_limiter = RateLimiter::new(4);
        let at = |millis: u64| rate_limiter.try_acquire_at(Duration::from_millis(millis));
        assert_eq!([at(0), at(0), at(10), at(20)], [Ok(()); 4]);
        assert_eq!(at(20), Err(Duration::from_millis(230)));
        assert_eq!(at(250), Ok(()));
        assert!(at(250).is_err());
        assert_eq!([at(5_000), at(5_000), at(5_000), at(5_000)], [Ok(()); 4]);
        assert!(at(5_000).is_err());
    }

    #[test]
    fn a_token_from_the_cluster_secret_may_do_everything_until_the_secret_changes() {
        let known = TokenCache::default();
        let secret = ClusterSecret::generate();
        known.trust(std::slice::from_ref(&secret));
        let token = tokens::from_secret(&secret);
        let (auth, role) = known.identify(&token).unwrap();
        assert_eq!((auth.principal.as_str(), role), ("secret", Role::Admin));
        known.trust(&[ClusterSecret::generate()]);
        assert_eq!(known.identify(&token).unwrap_err(), AuthError::UnknownToken);
        assert_eq!(known.identify(&tokens::generate()).unwrap_err(), AuthError::UnknownToken);
    }
}
