//! Closes connections that hold resources and make no progress. Each core checks its own connections once a
//! second.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::AbortHandle;

use super::connection::ConnectionState;

/// Pause between two checks of a core's connections.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Upper bound of `ClientTimeouts::write_stall` while unsent responses use much of their memory budget.
const WRITE_STALL_MAX_LOW_MEMORY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy)]
pub(super) struct ClientTimeouts {
    /// Time within which a client must read something of its waiting responses.
    pub(super) write_stall: Duration,
    /// Time within which a client must complete a request's *head* (request line and headers) once it has begun.
    pub(super) slow_head: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CloseCause {
    /// The client has read none of its pending responses in time.
    NothingTaken,
    /// The client has not completed a request's headers in time.
    SlowHead,
}

impl CloseCause {
    fn as_str(self) -> &'static str {
        match self {
            Self::NothingTaken => "nothing_taken",
            Self::SlowHead => "slow_head",
        }
    }
}

/// The state of a connection at one check.
#[derive(Debug, Clone, Copy)]
struct Snapshot {
    unsent_bytes: u64,
    /// A counter that changes whenever the client has read part of a response.
    taken: u64,
    /// Sequence number of the request head that is being received, if any.
    awaited_head: Option<u64>,
}

/// Observations of a connection so far, with their times.
#[derive(Debug)]
struct Record {
    taken: u64,
    /// When the client last read something, or had nothing to read.
    taken_at: Instant,
    /// Sequence number of the incomplete head, and when it was first seen.
    head: Option<(u64, Instant)>,
}

impl Record {
    fn new(now: Instant) -> Self {
        Self { taken: 0, taken_at: now, head: None }
    }

    fn check_timeouts(
        &mut self,
        snapshot: Snapshot,
        timeout: ClientTimeouts,
        now: Instant,
    ) -> Option<CloseCause> {
        if snapshot.unsent_bytes == 0 || snapshot.taken != self.taken {
            self.taken = snapshot.taken;
            self.taken_at = now;
        } else if now - self.taken_at >= timeout.write_stall {
            return Some(CloseCause::NothingTaken);
        }
        // While a response is being sent, the head of the next request has no time limit.
        let pending_head = if snapshot.unsent_bytes == 0 { snapshot.awaited_head } else { None };
        self.head = pending_head.map(|number| match self.head {
            Some((known, since)) if known == number => (known, since),
            _ => (number, now),
        });
        let is_slow = self.head.is_some_and(|(_, since)| now - since >= timeout.slow_head);
        is_slow.then_some(CloseCause::SlowHead)
    }
}

#[derive(Default)]
pub(super) struct IdleReaper {
    connections: Vec<(Arc<ConnectionState>, AbortHandle, Record)>,
}

impl IdleReaper {
    /// Watches a connection until its `task` ends.
    pub(super) fn add(&mut self, link: Arc<ConnectionState>, task: AbortHandle) {
        self.connections.push((link, task, Record::new(Instant::now())));
    }

    /// Checks all connections, and closes those that exceed a limit.
    pub(super) fn sweep(&mut self) {
        let now = Instant::now();
        self.connections.retain_mut(|(link, task, record)| {
            if task.is_finished() {
                return false;
            }
            let unsent = &link.peer.unsent;
            let snapshot = Snapshot {
                unsent_bytes: unsent.bytes(),
                taken: unsent.taken(),
                awaited_head: link.heads.pending_head(),
            };
            let mut timeout = link.port.timeout;
            if unsent.budget().is_under_pressure() {
                timeout.write_stall = timeout.write_stall.min(WRITE_STALL_MAX_LOW_MEMORY);
            }
            let Some(cause) = record.check_timeouts(snapshot, timeout, now) else { return true };
            link.port.count_closed(cause.as_str());
            let port = link.port.name;
            let peer = link.peer.address;
            let reason = cause.as_str();
            tracing::debug!(port, %peer, reason, unsent_bytes = snapshot.unsent_bytes, "a connection is closed");
            task.abort();
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT_TIMEOUT: ClientTimeouts =
        ClientTimeouts { write_stall: Duration::from_secs(90), slow_head: Duration::from_secs(30) };
    const IDLE: Snapshot = Snapshot { unsent_bytes: 0, taken: 0, awaited_head: None };

    /// Returns the verdict on a connection that was in these states, each after this number of seconds.
    fn judged(sights: &[(u64, Snapshot)]) -> Option<CloseCause> {
        let started = Instant::now();
        let mut record = Record::new(started);
        sights.iter().find_map(|(seconds, context)| {
            record.check_timeouts(*context, WAIT_TIMEOUT, started + Duration::from_secs(*seconds))
        })
    }

    #[test]
    fn an_idle_connection_stays_for_as_long_as_it_likes() {
        assert_eq!(judged(&[(1, IDLE), (100_000, IDLE)]), None);
    }

    #[test]
    fn who_takes_nothing_of_its_answers_is_given_up_and_who_takes_a_little_is_not() {
        let unsent = |taken| Snapshot { unsent_bytes: 5_000, taken, ..IDLE };
        assert_eq!(judged(&[(1_000, IDLE), (1_001, unsent(0)), (1_089, unsent(0))]), None);
        assert_eq!(
            judged(&[(1_000, IDLE), (1_001, unsent(0)), (1_090, unsent(0))]),
            Some(CloseCause::NothingTaken)
        );
        assert_eq!(judged(&[(1, unsent(1)), (80, unsent(2)), (160, unsent(3)), (240, unsent(4))]), None);
    }

    #[test]
    fn a_head_has_so_long_from_its_beginning_and_the_next_one_again() {
        let pending_head = |number| Snapshot { awaited_head: Some(number), ..IDLE };
        assert_eq!(
            judged(&[
                (100, pending_head(0)),
                (129, pending_head(0)),
                (130, pending_head(1)),
                (159, pending_head(1))
            ]),
            None
        );
        assert_eq!(judged(&[(100, pending_head(0)), (130, pending_head(0))]), Some(CloseCause::SlowHead));
        let with_an_answer = Snapshot { unsent_bytes: 5_000, ..pending_head(0) };
        assert_eq!(judged(&[(1, with_an_answer), (80, with_an_answer)]), None);
    }
}
