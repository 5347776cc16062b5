//! Writes this node's rewards to the Raft log in numbered batches, called deltas: one at a time, in order, and at most
//! four per second whatever the traffic.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::FeedbackError;
use super::metrics::FeedbackMetrics;
use super::replicated::{DeltaError, ReplicatedLog};
use super::store::RewardStore;

/// Shortest time between two deltas of one node.
pub const FLUSH_INTERVAL_MIN: Duration = Duration::from_millis(250);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a delta that the log did not take.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(super) struct CreditSender {
    pub(super) store: RewardStore,
    pub(super) replicated: Arc<dyn ReplicatedLog>,
    /// True once this node has caught up with the log and knows which of its deltas the log has. Nothing may
    /// be sent before that: the format of a delta depends on the cluster's feature level, which could be out of date.
    pub(super) has_position: Arc<watch::Sender<bool>>,
    /// Publishes the number of this node's last committed delta.
    pub(super) committed: Arc<watch::Sender<u64>>,
    pub(super) metrics: FeedbackMetrics,
    pub(super) flush_interval: Duration,
}

impl CreditSender {
    /// Runs until the store has ended.
    pub(super) async fn run(self) {
        while self.find_position().await.is_err() {
            if self.store.has_ended() {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }

        let interval = self.flush_interval.max(FLUSH_INTERVAL_MIN);
        let mut ticks = tokio::time::interval(interval);
        // A late tick must not be followed by an early one.
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            match self.send_next().await {
                Ok(_) => {}
                Err(_) if self.store.has_ended() => return,
                Err(error) => tracing::debug!(%error, "rewards wait for the store"),
            }
        }
    }

    /// Called after [`CreditSender::run`] has ended. Sends the remaining rewards, so that they do not have to wait
    /// until this node is back. Gives up after `timeout`.
    pub(super) async fn finish(&self, timeout: Duration) {
        if !*self.has_position.borrow() {
            return;
        }
        if tokio::time::timeout(timeout, self.send_all()).await.is_err() {
            tracing::info!("rewards of this node wait on its disk until it is back");
        }
    }

    /// Returns once the log has all rewards that were credited until now. Waits for a quorum without a limit.
    pub(super) async fn send_all(&self) -> Result<(), FeedbackError> {
        if !*self.has_position.borrow() {
            self.find_position().await?;
        }
        while self.send_next().await? {}
        Ok(())
    }

    /// Finds the number of this node's last delta in the log. A node that has lost its files must not number its deltas
    /// from 1 again.
    async fn find_position(&self) -> Result<(), FeedbackError> {
        while let Err(reason) = self.replicated.catch_up(CATCH_UP_TIMEOUT).await {
            tracing::debug!(reason, "this node cannot determine yet which of its rewards the Raft log has");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let confirmed = self.replicated.confirmed();
        let is_disk_outdated = self.store.resume_after(confirmed).await?;
        if is_disk_outdated {
            tracing::warn!(
                "the log has rewards that this node's disk lacks, so its earlier predictions take no more"
            );
            self.mark_inherited_incomplete().await?;
        }
        self.confirm(confirmed).await;
        self.has_position.send_replace(true);
        Ok(())
    }

    /// This node also handles the feedback of removed nodes that it has taken over from (its predecessors). The deltas
    /// that its disk has lost may have rewarded their predictions, so its records of them are marked as incomplete.
    async fn mark_inherited_incomplete(&self) -> Result<(), FeedbackError> {
        let taken_over = self.store.following().await?.taken_over_nodes;
        for removed in self.replicated.predecessors().into_iter().filter(|it| taken_over.contains(&it.node)) {
            self.store.mark_gap(removed.node).await?;
            // Repeating the takeover extends the gap to the newest prediction that the Raft log knows as rewarded.
            self.store.take_over(removed.node, removed.newest).await?;
        }
        Ok(())
    }

    /// Returns false if there was nothing to send.
    async fn send_next(&self) -> Result<bool, FeedbackError> {
        let Some(sealed) = self.store.seal().await? else { return Ok(false) };

        let confirmed = self.replicated.confirmed();

        // An earlier attempt may have been committed although it timed out, or just before a restart.
        if sealed.number <= confirmed {
            self.confirm(confirmed).await;
            return Ok(true);
        }

        let started = Instant::now();
        match self.replicated.propose(&sealed, PROPOSE_TIMEOUT).await {
            Ok(()) => {
                self.metrics.deltas.inc();
                self.metrics.commit_seconds.observe(started.elapsed().as_secs_f64());
                self.confirm(sealed.number).await;
            }
            Err(DeltaError::NotNow(reason)) => {
                tracing::debug!(reason, number = sealed.number, "rewards wait for the log");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(DeltaError::Never(reason)) => {
                tracing::error!(
                    reason,
                    number = sealed.number,
                    "the log refuses rewards of this node; they do not count"
                );
                self.metrics.deltas_refused.inc();
                // Treat the delta as done, so that it does not block all later ones.
                self.confirm(sealed.number).await;
            }
        }

        Ok(true)
    }

    /// Tells the store, and the requests that wait for a commit, that all deltas up to `number` are done.
    async fn confirm(&self, number: u64) {
        if self.store.committed(number).await.is_ok() {
            self.committed.send_if_modified(|published| {
                let is_newer = number > *published;
                *published = number.max(*published);
                is_newer
            });
        }
    }
}
