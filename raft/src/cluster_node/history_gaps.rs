//! Fetches the events that this node's history is missing (its *gaps*) from the other members, newest first. A gap is
//! *open* until it is filled, or is found to be *lost* because no member has its events. This runs in the background,
//! and neither voting nor readiness waits for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Condition;
use crate::consensus::Consensus;
use crate::consensus::state_machine::SharedHistory;
use crate::log::history::{Gaps, History, HistoryGap, Listing};
use crate::log::history_transfer::{self, FetchError, blocking};
use crate::test_speedup::shortened;
use starling_domain::NodeId;

/// Longest time for which fetching waits until the node is ready, so that it does not slow down the loading of models.
const HEAD_START: Duration = Duration::from_secs(3);
/// Shortest and longest pause after a round that has fetched nothing.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Time between requests for events that are marked as lost. The mark can be wrong: a member may have received them
/// just before their last holder left.
const LOST_RETRY_INTERVAL: Duration = Duration::from_mins(10);
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct GapFiller {
    pub(super) consensus: Consensus,
    pub(super) history: SharedHistory,
}

enum FillOutcome {
    /// Some of the gap is filled.
    Filled,
    /// Nothing was filled. The peer is missing these parts of the gap too, and may be able to supply the rest later.
    Lacks(Gaps),
}

impl GapFiller {
    /// Runs until it is aborted.
    pub(super) async fn run(self, condition: Arc<Condition>) {
        let mut gaps = self.history.lock().watch_gaps();
        while gaps.wait_for(|gaps| !gaps.is_empty()).await.is_ok() {
            let started = Instant::now();
            while !condition.ready.load(Ordering::Relaxed) && started.elapsed() < HEAD_START {
                tokio::time::sleep(PAUSE_MIN).await;
            }

            let mut pause = PAUSE_MIN;
            loop {
                let known = gaps.borrow().clone();
                let open = known.open();

                // Lost gaps are tried again only when no gap is open.
                let wanted = if open.is_empty() { known } else { open };
                let mut made_progress = false;
                for gap in wanted.iter().rev() {
                    // Single failures are usual, so only a series of them is logged.
                    let warns_on_failure = pause == PAUSE_MAX;
                    made_progress |= self.query_members(gap, warns_on_failure).await;
                }

                if made_progress {
                    pause = PAUSE_MIN;
                } else if gaps.borrow().open().is_empty() {
                    break;
                } else {
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(PAUSE_MAX);
                }
            }

            if gaps.borrow().is_empty() {
                tracing::info!(took = ?started.elapsed(), "the event history is complete");
            }

            // Any remaining gaps are lost. Wait until a new gap opens, or until it is time to retry the lost ones.
            let has_opened = async { gaps.wait_for(|gaps| !gaps.open().is_empty()).await.is_ok() };
            let _ = tokio::time::timeout(shortened(LOST_RETRY_INTERVAL), has_opened).await;
        }
    }

    /// Queries one member after the other until one has some of the events. Returns whether any were fetched.
    /// If none were, marks as lost the events that all members lack, or that a member already knows to be lost.
    async fn query_members(&self, gap: &HistoryGap, warns_on_failure: bool) -> bool {
        let reachable = reachable_peers(&self.consensus);
        let this_gap = Gaps::from_iter([gap.clone()]);
        let mut lacked_by_all = this_gap.clone();
        let mut known_as_lost = Gaps::default();
        let mut answered = BTreeSet::from([self.consensus.node_id()]);
        for peer in reachable {
            match self.fill_from(peer, gap).await {
                Ok(FillOutcome::Filled) => return true,
                Ok(FillOutcome::Lacks(peer_gaps)) => {
                    answered.insert(peer);
                    lacked_by_all = lacked_by_all.shared_with(&peer_gaps);
                    peer_gaps.lost().iter().for_each(|lost| known_as_lost.insert(lost.clone()));
                }
                Err(error) if warns_on_failure => {
                    tracing::warn!(%peer, %error, "{gap} cannot be fetched; trying again")
                }
                Err(error) => tracing::debug!(%peer, %error, "{gap} cannot be fetched; trying again"),
            }
        }

        if gap.is_lost || lacked_by_all.is_empty() {
            return false;
        }

        // This node's list of members may come from an old snapshot, so read the current list through the leader.
        let newest = self.consensus.linearize(MEMBERS_TIMEOUT).await;
        let all_have_answered =
            newest.is_ok_and(|now| now.state.members.iter().all(|member| answered.contains(&member.node_id)));
        let lost = if all_have_answered { lacked_by_all } else { lacked_by_all.shared_with(&known_as_lost) };
        if let Err(error) = self.change(move |history| mark_lost(history, &lost)).await {
            tracing::warn!(%error, "lost events cannot be noted; trying again");
        }
        false
    }

    /// Asks `peer` which of its segments (history files) cover the gap, and fetches those that this node lacks, newest
    /// first. The gap shrinks from its end after each segment, so an interruption loses no progress.
    async fn fill_from(&self, peer: NodeId, gap: &HistoryGap) -> Result<FillOutcome, FetchError> {
        let peers = &self.consensus.core().peers;
        let Listing { indexes, segments, gaps: mut peer_gaps } =
            history_transfer::list(peers, peer, Some(gap)).await?;

        // A listing has a limited length, so it may cover only part of the gap.
        let listed = Gaps::from_iter([gap.clone()]).within(&indexes);
        let missing = self.history.lock().missing(&segments);
        for segment in missing.iter().rev() {
            let first = segment.first_index.get();
            let last = segment.last_index.get();
            match history_transfer::fetch(peers, peer, &self.history, segment).await {
                Ok(()) => tracing::debug!(%peer, segment = segment.name, "fetched a history segment"),
                Err(error @ FetchError::Damaged(_)) => {
                    tracing::error!(%peer, %error, "a history segment cannot be fetched from this node");
                    peer_gaps.insert(HistoryGap::open(gap.class, first..last + 1));
                }
                Err(error) => return Err(error),
            }
            // Entry `first` does not count as filled yet, because its events may begin in the previous segment.
            let filled = listed.without(&peer_gaps).within(&(first + 1..u64::MAX));
            self.change(move |history| history.close_gaps(&filled)).await?;
        }

        let filled = listed.without(&peer_gaps);
        if filled.is_empty() {
            return Ok(FillOutcome::Lacks(peer_gaps.within(&indexes)));
        }

        self.change(move |history| history.close_gaps(&filled)).await?;
        Ok(FillOutcome::Filled)
    }

    async fn change(
        &self,
        change: impl FnOnce(&mut History) -> std::io::Result<()> + Send + 'static,
    ) -> std::io::Result<()> {
        let history = self.history.clone();
        blocking(move || change(&mut history.lock())).await
    }
}

fn mark_lost(history: &mut History, lost: &Gaps) -> std::io::Result<()> {
    let still_open = history.gaps().open().shared_with(lost);
    history.add_gaps(&still_open.iter().map(|gap| HistoryGap { is_lost: true, ..gap.clone() }).collect())?;
    if !still_open.is_empty() {
        tracing::error!("{still_open} are lost, because no member has them any more");
    }
    Ok(())
}

/// The other nodes that are believed alive. Voters come first, since they have been members longest. The leader is
/// the last of the voters, since it has the most other work.
pub(super) fn reachable_peers(consensus: &Consensus) -> Vec<NodeId> {
    let peers = &consensus.core().peers;
    let status = consensus.status();
    let mut live = peers.health().borrow().in_contact();
    live.extend(peers.live().borrow().keys().copied().chain(status.leader));
    live.remove(&consensus.node_id());
    let mut live = Vec::from_iter(live);
    live.sort_by_key(|node| (!status.voters.contains(node), status.leader == Some(*node)));
    live
}
