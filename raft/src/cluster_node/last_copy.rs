//! Finds the events and model files that the cluster would lose with one of its members.
//! This is checked before a member stops or is removed. `Gaps` are ranges of events that a node is missing.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::history_gaps::reachable_peers;
use super::model_files::{copy_time, files};
use crate::artifacts::ArtifactStore;
use crate::consensus::Consensus;
use crate::consensus::state_machine::SharedHistory;
use crate::log::history::Gaps;
use crate::log::history_transfer;
use starling_domain::{ArtifactDigest, NodeId};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Events that may exist only on one member, because no other reachable voter has fetched them yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LastCopy {
    pub events: Gaps,
    /// Whether the member has confirmed that it has the events. False if it did not respond.
    pub is_confirmed: bool,
}

/// Finds the data of which a member has the only copy. Cheap to clone.
#[derive(Clone)]
pub struct LastCopies {
    pub(super) consensus: Consensus,
    pub(super) history: SharedHistory,
    pub(super) artifacts: ArtifactStore,
}

impl LastCopies {
    /// Returns the files of versions that none of these members has.
    pub async fn files_missing_from(&self, staying: &[NodeId]) -> BTreeSet<ArtifactDigest> {
        self.artifacts.held_by_none_of(staying, files(&self.consensus).into_keys().collect()).await
    }

    /// Copies the model files that this node has, and that no member in `staying` has, to the first of those members.
    pub async fn copy_files(&self, staying: &[NodeId]) -> Result<(), String> {
        let mut local_files = files(&self.consensus);
        local_files.retain(|digest, _| self.artifacts.path(*digest).is_some());
        let missing = self.artifacts.held_by_none_of(staying, local_files.keys().copied().collect()).await;
        for (digest, size_bytes) in local_files.into_iter().filter(|(digest, _)| missing.contains(digest)) {
            let to = *staying.first().ok_or("no other node without `non_voting` is running")?;
            let copied = self.artifacts.replicate_to(to, digest, size_bytes, copy_time(size_bytes)).await;
            copied.map_err(|reason| format!("node {to} has not copied a model file: {reason}"))?;
        }
        Ok(())
    }

    /// Waits for up to `limit` while a reachable member has the last copy of some events. Returns the events that
    /// are still only there.
    pub async fn wait_for_copies(&self, member: NodeId, limit: Duration) -> LastCopy {
        let started = tokio::time::Instant::now();
        loop {
            let last = self.only_on(member).await;
            if last.events.is_empty() || !last.is_confirmed || started.elapsed() + POLL_INTERVAL >= limit {
                return last;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Finds the events that only `member` may have.
    /// If no other node responds, none can take a copy, and the result is empty.
    async fn only_on(&self, member: NodeId) -> LastCopy {
        let mut staying = reachable_peers(&self.consensus);
        staying.push(self.consensus.node_id());
        staying.retain(|node| *node != member);

        // Nodes without a vote may leave at any time. They count only if the member is the last voter.
        let voters = self.consensus.status().voters;
        if staying.iter().any(|node| voters.contains(node)) {
            staying.retain(|node| voters.contains(node));
        }
        let mut answers = FuturesUnordered::from_iter(staying.into_iter().map(|node| self.query_gaps(node)));

        // The events that all responding nodes are missing; `None` before the first response.
        let mut missing: Option<Gaps> = None;

        // Stops as soon as nothing is missing, usually after the first answer, so that a hanging node causes no delay.
        while let Some(answer) = answers.next().await {
            let Some(gaps) = answer else { continue };
            let still_missing = match &missing {
                Some(so_far) => so_far.shared_with(&gaps.open()),
                None => gaps.open(),
            };
            if still_missing.is_empty() {
                return LastCopy::default();
            }
            missing = Some(still_missing);
        }

        let Some(missing) = missing else { return LastCopy::default() };

        match self.query_gaps(member).await {
            Some(member_gaps) => LastCopy { events: missing.without(&member_gaps), is_confirmed: true },
            None => LastCopy { events: missing, is_confirmed: false },
        }
    }

    /// `None` if the node does not respond.
    async fn query_gaps(&self, node: NodeId) -> Option<Gaps> {
        if node == self.consensus.node_id() {
            return Some(self.history.lock().gaps());
        }
        let listed = history_transfer::list(&self.consensus.core().peers, node, None);
        Some(tokio::time::timeout(RESPONSE_TIMEOUT, listed).await.ok()?.ok()?.gaps)
    }
}
