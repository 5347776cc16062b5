//! Keeps each inference log on a second disk. After each periodic flush, a node asks its custodian, the next ordinary
//! member by id, to update its copy of the node's tables: the standing copy. A node that holds the rows of a removed node
//! has those copied in the same way.
//!
//! Two nodes can be each other's custodian. So the sender holds no lock during its call, and the custodian holds only
//! `transferring` while the sender lists its files.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::{FeatureLevel, NodeId};
use starling_proto::peer::{TakeOverRequest, TakeOverResponse};
use starling_raft::membership::is_non_voting;
use starling_raft::test_speedup::shortened;
use starling_resources::peer_health::{staying, while_healthy};
use tokio::sync::Notify;
use tonic::{Code, Status};

use super::transfer::{CopyError, Existing, Source, TRIES_MAX, client};
use super::{
    CHANGED, MARKERS, STANDING, has_tables, node_of, read_change_marker, replace_tables, sync_all,
    sync_files, write_atomically,
};
use crate::inference_log::node_log::InferenceLogInner;
use crate::inference_log::peers::list_copies;
use crate::inference_log::table_choice::TableChoice;

/// Below this level, a member may take the call for a handover.
const STANDING_COPIES_SINCE: FeatureLevel = FeatureLevel::new(21);
/// A custodian that fails is kept for this long, so that a restart does not move a complete log to another disk.
const REPLACED_AFTER: Duration = Duration::from_mins(10);
/// A call ends after the data file that passes this time, because queries wait for its locks.
const CALL_TIME: Duration = Duration::from_secs(5);
/// `starling status` reports a log that no member has copied for this many intervals.
const INTERVALS_UNREPORTED: u32 = 5;

#[derive(Default)]
pub(crate) struct StandingCopies {
    /// Notified after each periodic flush.
    pub(crate) is_due: Notify,
    /// The reason why a log has not been copied for a while; empty if all have.
    pub(crate) problem: parking_lot::Mutex<String>,
}

/// The last successful copy of one log.
struct LastCopy {
    custodian: Option<NodeId>,
    /// The time of the first attempt if none has succeeded.
    at: Instant,
}

impl InferenceLogInner {
    /// Runs until the node stops. A log without new rows is copied too, because that removes expired rows from the copy.
    pub(crate) async fn run_standing_copies(self: Arc<Self>) {
        let mut last_copies = BTreeMap::new();
        loop {
            self.standing.is_due.notified().await;
            let logs = self.logs_to_copy();
            last_copies.retain(|node, _| logs.contains(node));
            let mut problem = None::<String>;
            for node in logs {
                let last = last_copies
                    .entry(node)
                    .or_insert_with(|| LastCopy { custodian: None, at: Instant::now() });
                if let Err(error) = self.have_copied(node, last).await {
                    tracing::debug!(%node, %error, "the inference log of a node was not copied; trying again");
                    if last.at.elapsed() >= self.config.interval * INTERVALS_UNREPORTED {
                        problem.get_or_insert_with(|| {
                            format!("the inference log of node {node} cannot be copied: {error}")
                        });
                    }
                }
            }
            *self.standing.problem.lock() = problem.unwrap_or_default();

            if let Err(error) = self.drop_unused_copies().await {
                tracing::warn!(%error, "an unused copy of the inference log cannot be deleted");
            }
        }
    }

    /// The nodes whose rows this node must keep on a second disk: itself, and the removed nodes of which it has a copy.
    fn logs_to_copy(&self) -> Vec<NodeId> {
        let me = self.consensus.node_id();
        let state = self.consensus.applied().state;
        let Some(own) = self.own_tables() else { return Vec::new() };
        let is_alone = state.members.iter().all(|member| member.node_id == me || is_non_voting(member));
        if is_alone || self.forwards_journal() || state.cluster.feature_level < STANDING_COPIES_SINCE {
            return Vec::new();
        }

        let copies = self.copies().unwrap_or_default();
        let copied = copies.iter().filter(|copy| has_tables(copy)).filter_map(|copy| node_of(copy));
        let removed = copied.filter(|node| state.members.get(*node).is_none());
        has_tables(&own).then_some(me).into_iter().chain(removed).collect()
    }

    /// Asks the other members, in the order of the custodians of `node`, to copy its log from here, until one has.
    async fn have_copied(&self, node: NodeId, last: &mut LastCopy) -> Result<(), CopyError> {
        let me = self.consensus.node_id();
        let state = self.consensus.applied().state;
        let health = self.peers.health().borrow().clone();
        let mut candidates = staying(&state, &health, me, node);
        candidates.retain(|candidate| *candidate != me);

        let is_recent = last.at.elapsed() < shortened(REPLACED_AFTER);
        let awaited = last.custodian.filter(|custodian| is_recent && state.members.get(*custodian).is_some());
        if let Some(custodian) = awaited
            && !candidates.contains(&custodian)
        {
            return Err(CopyError::Failed(format!("node {custodian} keeps the copy, and is unavailable")));
        }
        if candidates.is_empty() {
            return Err(CopyError::Failed("no other node without `non_voting` is running".to_owned()));
        }

        let mut reasons = Vec::new();
        for candidate in candidates {
            let Err(status) = self.request_copy(candidate, node).await else {
                *last = LastCopy { custodian: Some(candidate), at: Instant::now() };
                return Ok(());
            };
            reasons.push(format!("node {candidate}: {}", status.message()));
            if awaited == Some(candidate) && status.code() != Code::ResourceExhausted {
                break;
            }
        }
        Err(CopyError::Failed(reasons.join("; ")))
    }

    /// Repeats the call until the copy is complete. It needs no timeout, because the transfer of each file has its own.
    async fn request_copy(&self, custodian: NodeId, node: NodeId) -> Result<(), Status> {
        let mut client = client(&self.peers, custodian).map_err(Status::unavailable)?;
        loop {
            let request =
                TakeOverRequest { node_id: self.consensus.node_id().get(), only_log_of: node.get() };
            let call = while_healthy(&self.peers, custodian, Box::pin(client.take_over(request)));
            if !call.await.map_err(Status::unavailable)??.into_inner().is_unfinished {
                return Ok(());
            }
        }
    }

    /// The custodian's side: updates the copy of `node` from `sender`, which is that node unless it was removed.
    pub(crate) async fn update_standing_copy(
        &self,
        sender: NodeId,
        node: NodeId,
    ) -> Result<TakeOverResponse, CopyError> {
        self.check_not_sealed().map_err(|error| error.to_string())?;
        if node != sender {
            let offered = list_copies(&self.peers, sender).await?.remove(&node).unwrap_or_default();
            let _transferring = self.transferring.lock().await;
            self.adopt(sender, node, &offered, &TableChoice::All).await?;
            return Ok(TakeOverResponse { is_unfinished: false });
        }

        // An erasure waits for this lock before it is repeated here, so it covers every file of an earlier listing.
        let _transferring = self.transferring.lock().await;
        for _ in 0..TRIES_MAX {
            let attempt = while_healthy(&self.peers, node, Box::pin(self.fetch_flushed_tables(node)));
            if let Some(response) = attempt.await?? {
                return Ok(response);
            }
        }
        Err(CopyError::Failed("the tables changed again and again while they were copied".to_owned()))
    }

    /// Returns `None` if the node has deleted a file after listing it. The caller must hold `transferring`.
    async fn fetch_flushed_tables(&self, node: NodeId) -> Result<Option<TakeOverResponse>, CopyError> {
        let all = TableChoice::All;
        let mut source = Source::new(&self.peers, node, node)?;
        source.skips_flush = true;
        let listing = source.list(&all).await?;

        // The node takes no lock to send a file, so `copying` may be held from here on.
        let _copying = self.copying.lock().await;
        let copy = self.copy_of(node);
        let stamps = self.stamps_of(node).unwrap_or_default();
        write_atomically(&copy.join(STANDING), "")?;
        source.pause_at = Some(Instant::now() + CALL_TIME);

        let is_complete = if read_change_marker(&copy, &all)?.is_some() {
            let incoming = self.link_into_temp(node, &copy, &all)?;
            let is_complete = source.fetch_all(&listing, &incoming, &all, Existing::Diverged, &[]).await?;
            if is_complete {
                sync_all(incoming.clone()).await?;
                self.upkeep.release_copies().await;
                replace_tables(&copy, &incoming, &all, |_| true)?;
                fs::remove_file(copy.join(CHANGED))?;
            }
            is_complete
        } else {
            let fetched = source.fetch_all(&listing, &copy, &all, Existing::Earlier(&stamps), &MARKERS).await;
            sync_files(copy, std::mem::take(&mut source.downloaded)).await?;
            fetched?
        };

        if is_complete {
            self.stamp_from_listing(node, stamps, &listing, &all)?;
        }
        Ok((is_complete || source.is_paused()).then_some(TakeOverResponse { is_unfinished: !is_complete }))
    }
}
