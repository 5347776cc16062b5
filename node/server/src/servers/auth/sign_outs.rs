//! Ends the session of a user who signs out. A session's cookie stays validly signed until it expires, so each user's
//! ended sessions are kept in the replicated state until then.

use http::HeaderMap;
use jsonwebtoken::get_current_timestamp;
use serde::{Deserialize, Serialize};
use starling_domain::facts::{self, Fact};
use starling_domain::resources::Expected;
use starling_domain::{Command, Principal, Rejection, RequestId, State};
use starling_raft::consensus::ProposeError;
use starling_resources::tokens;
use tonic::Status;
use uuid::Uuid;

use super::session::{self, Session, SessionUser};
use crate::node::Node;
use crate::servers::Peer;
use crate::servers::errors::{propose_status, read_status};

/// Maximum number of sessions that are listed for one user.
const SESSIONS_MAX: usize = 32;
/// Each retry follows another sign-out of the same user.
const ATTEMPTS_MAX: usize = 20;
/// Maximum number of other users whose expired sign-outs are deleted at once. A sign-out adds at most one user.
const DELETIONS_MAX: usize = 8;
/// Time from their expiry until another user deletes sign-outs. By then, their own user no longer adds to them.
const DELETION_DELAY_SECONDS: u64 = 600;

#[derive(Debug, Default, Serialize, Deserialize)]
struct SignOuts {
    /// Sorted by id, which is the order in which they started.
    sessions: Vec<EndedSession>,
    /// All sessions up to this one have ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cutoff: Option<EndedSession>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct EndedSession {
    id: String,
    /// In seconds since the Unix epoch. It also distinguishes the sessions that have no id.
    expires: u64,
}

impl Fact for SignOuts {
    const KIND: &'static str = "SignOuts";
}

impl SignOuts {
    fn contains(&self, session: &Session) -> bool {
        self.cutoff.as_ref().is_some_and(|cutoff| session.id <= cutoff.id)
            || self.sessions.iter().any(|ended| ended.id == session.id && ended.expires == session.exp)
    }

    fn have_expired(&self, now: u64) -> bool {
        self.sessions.iter().chain(&self.cutoff).all(|ended| ended.expires < now)
    }

    fn add(&mut self, session: &Session, now: u64) {
        self.sessions.retain(|ended| ended.expires >= now);
        self.cutoff = self.cutoff.take().filter(|cutoff| cutoff.expires >= now);

        self.sessions.push(EndedSession { id: session.id.clone(), expires: session.exp });
        self.sessions.sort();
        if self.sessions.len() > SESSIONS_MAX {
            // An earlier session may expire later than this one, if it came from another JWT.
            let expires = now + session::TTL.as_secs();
            self.cutoff = Some(EndedSession { id: self.sessions.remove(0).id, expires });
        }
    }
}

/// The name of the user's [`SignOuts`]. It is a hash, because a user's name may be no valid name of a resource.
fn resource_name(user: &SessionUser) -> String {
    let (SessionUser::Token(name) | SessionUser::Person { name, .. } | SessionUser::Member { name, .. }) =
        user;
    hex::encode(&tokens::hash(name)[..16])
}

pub(super) fn has_ended(state: &State, session: &Session) -> bool {
    facts::get::<SignOuts>(state, &resource_name(&session.who))
        .is_some_and(|stored| stored.fact.contains(session))
}

/// Ends the session in the request's cookie, if it has one. Needs a quorum.
pub async fn sign_out(
    node: &Node,
    peer: &Peer,
    headers: &HeaderMap,
    principal: &Principal,
) -> Result<(), Status> {
    let Some(session) = node.security.session(peer, headers) else { return Ok(()) };
    let consensus = &node.running()?.consensus;
    let timeout = node.settings.admin_timeout;
    let propose = |command| consensus.propose(principal, RequestId::new(Uuid::now_v7()), command, timeout);

    for _ in 0..ATTEMPTS_MAX {
        let state = consensus.linearize(timeout).await.map_err(|error| read_status(&error))?.state;
        let now = get_current_timestamp();
        let Some(command) = next_command(&state, &session, now) else {
            for deletion in expired_deletions(&state, now) {
                // The session has ended already, and the next sign-out tries again.
                if propose(deletion).await.is_err() {
                    break;
                }
            }
            return Ok(());
        };
        match propose(command).await {
            Ok(_) | Err(ProposeError::Rejected(Rejection::ResourceChanged { .. })) => {}
            Err(error) => return Err(propose_status(&error)),
        }
    }
    Err(Status::aborted("too many other sessions of this user are ending at the same time"))
}

/// The next step in ending the session. `None` if it has ended.
fn next_command(state: &State, session: &Session, now: u64) -> Option<Command> {
    if session.exp < now || has_ended(state, session) {
        return None;
    }

    let name = resource_name(&session.who);
    let (mut sign_outs, expected) = match facts::get::<SignOuts>(state, &name) {
        // Another user may be deleting this resource, so the session goes into a new one.
        Some(stored) if stored.fact.have_expired(now) => return Some(stored.delete()),
        Some(stored) => (stored.fact, Expected::Revision(stored.resource.revision)),
        None => (SignOuts::default(), Expected::Nothing),
    };
    sign_outs.add(session, now);
    facts::put(&name, &sign_outs, expected)
}

fn expired_deletions(state: &State, now: u64) -> Vec<Command> {
    let all = facts::all::<SignOuts>(state);
    let expired =
        all.iter().filter(|stored| stored.fact.have_expired(now.saturating_sub(DELETION_DELAY_SECONDS)));
    expired.take(DELETIONS_MAX).map(|stored| stored.delete()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_id(id: &str, exp: u64) -> Session {
        Session { id: id.to_owned(), exp, who: SessionUser::Token(String::new()) }
    }

    #[test]
    fn the_oldest_sign_out_becomes_a_cutoff_and_all_of_them_expire() {
        let numbered = |number: usize| with_id(&format!("{number:03}"), 100);
        let mut sign_outs = SignOuts::default();
        (2..2 + SESSIONS_MAX).for_each(|number| sign_outs.add(&numbered(number), 50));
        assert!(!sign_outs.contains(&numbered(1)));

        sign_outs.add(&numbered(99), 50);
        assert_eq!(sign_outs.sessions.len(), SESSIONS_MAX);
        let ended = [1, 2, 3, 98, 99].map(|number| sign_outs.contains(&numbered(number)));
        assert_eq!(ended, [true, true, true, false, true]);

        let later = 51 + session::TTL.as_secs();
        assert_eq!([sign_outs.have_expired(101), sign_outs.have_expired(later)], [false, true]);
        sign_outs.add(&with_id("100", later + 1), later);
        assert_eq!((sign_outs.sessions.len(), sign_outs.cutoff), (1, None));
    }

    #[test]
    fn sessions_without_an_id_end_separately() {
        let mut sign_outs = SignOuts::default();
        sign_outs.add(&with_id("", 100), 50);
        assert_eq!([100, 101].map(|exp| sign_outs.contains(&with_id("", exp))), [true, false]);
    }
}
