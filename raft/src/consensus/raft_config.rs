//! openraft's settings and the reasons for them.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

/// Maximum number of entries in one append to a follower.
const ENTRIES_PER_APPEND_MAX: u64 = 512;
/// Maximum number of queued entries that become one write to the log store.
const ENTRIES_PER_LOG_WRITE_MAX: u64 = 4_096;
/// Purging is cheaper in runs than entry by entry.
const ENTRIES_PER_PURGE_MIN: u64 = 64;
/// The leader waits at most this long for the response to a heartbeat, unless heartbeats are even rarer.
const HEARTBEAT_TIMEOUT_MAX: Duration = Duration::from_secs(1);
/// openraft only passes this to `network.rs`, which instead limits the time that a transfer makes no progress.
const INSTALL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Raft's times, and the number of entries that it keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftTiming {
    /// Interval between a leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// Shortest wait before a follower stands for election.
    pub election_timeout_min: Duration,
    /// Longest wait before a follower stands for election, which is also the leader's lease.
    pub election_timeout_max: Duration,
    /// Number of entries between two snapshots.
    pub snapshot_every_entries: u64,
    /// Number of entries kept behind a snapshot.
    pub log_entries_kept: u64,
}

impl RaftTiming {
    /// A leader that has had no contact with a quorum for this long accepts nothing.
    pub fn lease(&self) -> Duration {
        self.election_timeout_max
    }

    /// A response to a heartbeat counts if it comes before the follower could start an election.
    pub(crate) fn heartbeat_timeout(&self) -> Duration {
        let before_election = self.election_timeout_min.saturating_sub(Duration::from_millis(1));
        before_election.min(HEARTBEAT_TIMEOUT_MAX).max(self.heartbeat_interval)
    }

    /// Longest time that an election should take while a quorum is connected, two split votes included.
    pub fn max_election_time(&self) -> Duration {
        self.lease() + self.election_timeout_max * 3
    }
}

/// Returns openraft's settings. Fails if the times contradict each other, such as a heartbeat slower than an
/// election.
pub fn openraft_config(timing: &RaftTiming) -> Result<Arc<Config>, openraft::ConfigError> {
    let millis = |duration: Duration| starling_timing::as_millis(duration);
    let election_timeout_max = millis(timing.election_timeout_max);
    let lease = millis(timing.lease());
    let config = Config {
        cluster_name: "starling".to_owned(),
        heartbeat_interval: millis(timing.heartbeat_interval),
        election_timeout_min: millis(timing.election_timeout_min),
        election_timeout_max,
        // A node that returns must not unseat a leader that works well.
        enable_pre_vote: Some(true),
        // Without this, a leader without a quorum keeps a node that reaches both sides of the partition from electing a
        // new leader (openraft #2080).
        quorum_loss_probe_interval: Some(2 * (lease + election_timeout_max)),
        install_snapshot_timeout: millis(INSTALL_SNAPSHOT_TIMEOUT),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_every_entries),
        // A snapshot sent to a live follower risks the race of openraft #2116, so entries are kept instead.
        max_in_snapshot_log_to_keep: timing.log_entries_kept,
        purge_batch_size: ENTRIES_PER_PURGE_MIN.min(timing.log_entries_kept.max(1)),
        max_payload_entries: ENTRIES_PER_APPEND_MAX,
        max_append_entries: Some(ENTRIES_PER_LOG_WRITE_MAX),
        // A log that has shrunk has lost acknowledged entries. Its node must not continue.
        allow_log_reversion: Some(false),
        // A restarted leader would start an election at once, without the pre-vote that protects its successor.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate().map(Arc::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timing() -> RaftTiming {
        RaftTiming {
            heartbeat_interval: Duration::from_millis(100),
            election_timeout_min: Duration::from_millis(300),
            election_timeout_max: Duration::from_millis(600),
            snapshot_every_entries: 1_000,
            log_entries_kept: 100_000,
        }
    }

    #[test]
    fn the_settings_that_correctness_hangs_on_are_made() {
        let config = openraft_config(&timing()).unwrap();
        assert_eq!(config.enable_pre_vote, Some(true));
        assert_eq!(config.heartbeat_interval, 100);
        assert_eq!(config.quorum_loss_probe_interval, Some(2_400));
        assert_eq!(config.max_in_snapshot_log_to_keep, 100_000);
        assert_eq!(config.allow_log_reversion, Some(false));
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.install_snapshot_timeout, 10_000);
        assert_eq!(config.snapshot_policy, SnapshotPolicy::LogsSinceLast(1_000));
    }

    #[test]
    fn a_heartbeat_slower_than_an_election_is_refused() {
        let timing = RaftTiming { heartbeat_interval: Duration::from_secs(1), ..timing() };
        assert!(openraft_config(&timing).is_err());
    }
}
