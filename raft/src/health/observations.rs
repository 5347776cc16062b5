//! Tracks each member's health checks and replication progress during a leader's term.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use openraft::{Instant as _, RaftMetrics};

use super::ClusterHealth;
use super::judge::{HealthReport, MemberObservation, Replication};
use crate::consensus::raft_types::TypeConfig;
use starling_domain::NodeId;

/// A member that has answered a health check within this time counts as answering.
const RESPONSIVE_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Observations {
    /// Time for which a member may be unresponsive or behind before it counts as unhealthy.
    tolerance: Duration,
    members: BTreeMap<NodeId, WatchedMember>,
    /// Recent commit indexes, each with the time when it was first seen. Every member should have reached the oldest.
    commits: VecDeque<(Instant, u64)>,
}

#[derive(Debug)]
struct WatchedMember {
    /// When this leader began to watch the member.
    since: Instant,
    responded_at: Option<Instant>,
    report: Option<HealthReport>,
}

impl Observations {
    pub(super) fn new(tolerance: Duration) -> Self {
        Self { tolerance, members: BTreeMap::new(), commits: VecDeque::new() }
    }

    /// Records the response to a health check.
    pub(super) fn record_response(&mut self, node: NodeId, report: HealthReport) {
        let now = Instant::now();
        let since = self.members.get(&node).map_or(now, |watched| watched.since);
        self.members.insert(node, WatchedMember { since, responded_at: Some(now), report: Some(report) });
    }

    /// Returns the present state of each member. One that this leader has only begun to watch keeps the health
    /// that it had `before`, so that an election does not hide a problem.
    pub(super) fn observe(
        &mut self,
        members: &BTreeSet<NodeId>,
        gossiping: &BTreeSet<NodeId>,
        metrics: &RaftMetrics<TypeConfig>,
        before: &ClusterHealth,
    ) -> BTreeMap<NodeId, MemberObservation> {
        let now = Instant::now();
        let due_index = self.due_index(now, metrics.local_committed.map_or(0, |log_id| log_id.index));
        self.members.retain(|node, _| members.contains(node));

        let mut observed = BTreeMap::new();
        for node in members {
            let watched = self.members.entry(*node).or_insert(WatchedMember {
                since: now,
                responded_at: None,
                report: None,
            });
            let id = node.get();
            let is_leader = id == metrics.id;
            let last_heartbeat = metrics.heartbeat.as_ref().and_then(|all| all.get(&id)?.as_ref());
            let is_reachable = is_leader || last_heartbeat.is_some_and(|at| at.elapsed() <= self.tolerance);

            // Raft knows the log index that the member has stored. Only its own report says what it has applied.
            let stored =
                metrics.replication.as_ref().and_then(|all| *all.get(&id)?).map_or(0, |log| log.index);
            let applied = watched.report.as_ref().map_or(stored, |report| report.applied_index);
            let is_new = now.duration_since(watched.since) < self.tolerance;
            let replication = if is_new && !before.problems.contains_key(node) {
                Replication::Current
            } else if !is_reachable {
                Replication::Silent
            } else if stored.min(applied) < due_index {
                Replication::Behind
            } else {
                Replication::Current
            };

            // Until the member first responds to this leader, its earlier health stands in: a stopping member is
            // still stopping, and a healthy one counts as having responded when this leader began to watch it.
            let is_stopping = watched.responded_at.is_none() && before.stopping.contains(node);
            let responded_at =
                watched.responded_at.or_else(|| before.healthy.contains(node).then_some(watched.since));
            let seen = MemberObservation {
                is_gossiping: gossiping.contains(node),
                is_responding: responded_at.is_some_and(|at| now.duration_since(at) <= RESPONSIVE_WITHIN),
                replication,
                report: watched
                    .report
                    .clone()
                    .unwrap_or_else(|| HealthReport { is_stopping, ..HealthReport::default() }),
            };
            observed.insert(*node, seen);
        }

        observed
    }

    /// Records the commit index, and returns what it was `tolerance` ago. A member below that index is behind.
    fn due_index(&mut self, now: Instant, committed: u64) -> u64 {
        if self.commits.back().is_none_or(|(_, last)| *last != committed) {
            self.commits.push_back((now, committed));
        }
        while self.commits.get(1).is_some_and(|(at, _)| now.duration_since(*at) >= self.tolerance) {
            self.commits.pop_front();
        }
        self.commits.front().map_or(committed, |(_, index)| *index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_due_on_every_member_once_the_tolerance_has_passed() {
        let mut observations = Observations::new(Duration::from_secs(5));
        let start = Instant::now();
        let samples = [(0, 10), (1, 20), (5, 30), (6, 30), (9, 30), (10, 30)];
        let due =
            samples.map(|(second, index)| observations.due_index(start + Duration::from_secs(second), index));
        assert_eq!(due, [10, 10, 10, 20, 20, 30]);
    }
}
