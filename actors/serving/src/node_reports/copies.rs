//! Replicates the cluster's traffic counts to all voters, in memory and on disk, and lets a new leader take over the
//! newest copy. [`CountsReplica`] has the rules. A copy's position is the Raft term and the number of its last update.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use starling_domain::NodeId;
use starling_proto::peer::peer_inference_client::PeerInferenceClient;
use starling_proto::peer::{CopyCountsRequest, FetchCountsRequest};
use starling_raft::consensus::{Consensus, RaftStatus};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{NodeReports, REPORT_TIMEOUT, RETRY_INTERVAL};
use crate::traffic::cluster_store::CountsFile;
use crate::traffic::holder::{CountsReplica, NewerTerm, Position, SnapshotAssembler};

const COUNTS_FILE: &str = "counts";
/// Longest time that a new leader waits for the positions of live nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait for one part of a snapshot.
const PART_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for a voter, which may fetch a snapshot before it answers.
const COPY_TIMEOUT: Duration = Duration::from_mins(2);
const COPY_RETRY_DELAY: Duration = Duration::from_millis(250);
/// An idle leader checks the copies this often, and a file that could not be written is tried again.
const CHECK_EVERY: Duration = Duration::from_secs(5);

pub(crate) struct CountCopies {
    file: Mutex<CountsFile>,
    /// If the last write of the file failed, its time and its error.
    unsaved: Mutex<Option<(Instant, String)>>,
    /// Positions that the voters have confirmed to this node.
    confirmed: watch::Sender<BTreeMap<NodeId, Position>>,
    /// Held while a message of the leader is handled, so that one snapshot is fetched at a time.
    receiving: tokio::sync::Mutex<()>,
}

fn wall_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl From<NewerTerm> for Status {
    fn from(error: NewerTerm) -> Self {
        Self::failed_precondition(error.to_string())
    }
}

impl CountCopies {
    /// Also returns the copy that this node has saved. Blocks.
    pub(crate) fn open(data_dir: &Path, consensus: &Consensus) -> (Self, CountsReplica) {
        let cluster_id = consensus.cluster_id().to_string();
        let (file, holder) =
            CountsFile::open(data_dir.join(COUNTS_FILE), cluster_id, wall_time(), Instant::now());
        let copies = Self {
            file: Mutex::new(file),
            unsaved: Mutex::default(),
            confirmed: watch::Sender::default(),
            receiving: tokio::sync::Mutex::default(),
        };
        (copies, holder)
    }

    /// The reason why the file cannot be written; empty if it can, or if this node no longer tries.
    pub(super) fn unsaved_reason(&self) -> String {
        self.unsaved
            .lock()
            .as_ref()
            .filter(|(at, _)| at.elapsed() < 3 * CHECK_EVERY)
            .map(|(_, reason)| reason.clone())
            .unwrap_or_default()
    }
}

impl NodeReports {
    /// Whenever this node leads, takes over the counts and sends their updates to the voters.
    pub(crate) async fn keep_copies(self: Arc<Self>) {
        let mut status = self.consensus.watch_status();
        let role_in = |status: &RaftStatus| (status.term, status.is_leader, status.voters.clone());
        loop {
            let role = role_in(&status.borrow_and_update());
            let (term, leads, voters) = &role;
            let lead = async {
                if *leads {
                    self.lead(*term, voters).await;
                }
                // This future never ends. It is dropped when the role changes, or when Raft shuts down.
                std::future::pending::<bool>().await
            };
            let next_role = async { status.wait_for(|status| role_in(status) != role).await.is_ok() };
            let goes_on = tokio::select! { goes_on = lead => goes_on, goes_on = next_role => goes_on };
            if !goes_on {
                return;
            }
        }
    }

    async fn lead(self: &Arc<Self>, term: u64, voters: &[NodeId]) {
        while self.traffic.leads_in() != Some(term) {
            if let Err(status) = self.take_over(term, voters).await {
                tracing::debug!(reason = status.message(), "the counts are not taken over yet");
                sleep(RETRY_INTERVAL).await;
            }
        }
        self.copies.confirmed.send_modify(|confirmed| confirmed.retain(|node, _| voters.contains(node)));
        let holders = BTreeSet::from_iter(voters.iter().copied().chain([self.consensus.node_id()]));
        futures::future::join_all(holders.into_iter().map(|holder| self.copy_to(holder, term))).await;
    }

    /// Takes the newest copy of all live members, which must include a majority of the voters.
    async fn take_over(&self, term: u64, voters: &[NodeId]) -> Result<(), Status> {
        // Catch up with the Raft log first. A stale state might list a removed member, whose counts are already final.
        let applied = self.consensus.linearize(REPORT_TIMEOUT).await;
        applied.map_err(|error| Status::unavailable(error.to_string()))?;
        let this = self.consensus.node_id();
        let own = self.traffic.change(|holder, _, _| holder.follow(term).map(|()| holder.position()))?;
        let mut awaited =
            BTreeSet::from_iter(self.peers.live().borrow().keys().copied().filter(|node| *node != this));
        let others = BTreeSet::from_iter(awaited.iter().chain(voters).copied().filter(|node| *node != this));
        let query =
            |node| async move { (node, self.send_copy(node, position_query(term), REQUEST_TIMEOUT).await) };
        let mut answers: FuturesUnordered<_> = others.into_iter().map(query).collect();
        let mut positions = BTreeMap::from([(this, own)]);
        // Wait until every live node has answered or failed, and a majority of the voters has given its position.
        while !awaited.is_empty() || !is_majority(voters, |voter| positions.contains_key(voter)) {
            let (node, answer) =
                answers.next().await.ok_or_else(|| Status::unavailable("too few voters answer"))?;
            awaited.remove(&node);
            if let Ok(position) = answer {
                positions.insert(node, position);
            }
        }
        let newer = positions.into_iter().filter(|(_, position)| *position > own);
        if let Some((node, _)) = newer.max_by_key(|(_, position)| *position) {
            self.fetch_snapshot(node, term).await?;
        }
        Ok(self.traffic.change(|holder, state, _| holder.take_over(term, state, Instant::now()))?)
    }

    /// Keeps one voter's copy up to date, or this node's file, until a newer term is seen.
    async fn copy_to(self: &Arc<Self>, node: NodeId, term: u64) {
        let mut newest = self.traffic.position.subscribe();
        // The position of the node's copy. While it is unknown, the node is only asked for it.
        let mut known = None;
        while self.traffic.leads_in() == Some(term) {
            let wanted = *newest.borrow_and_update();
            let answer = if node == self.consensus.node_id() {
                self.save_counts(false).await;
                Ok(wanted)
            } else {
                let message =
                    known.map(|known| self.traffic.holder.lock().message_for(known, Instant::now()));
                let message =
                    message.filter(|message| message.term == term).unwrap_or_else(|| position_query(term));
                self.send_copy(node, message, COPY_TIMEOUT).await
            };

            known = answer.as_ref().ok().copied();
            match answer {
                Ok(position) => {
                    self.copies.confirmed.send_modify(|confirmed| confirmed.extend([(node, position)]));
                    if position >= wanted {
                        let _ = timeout(CHECK_EVERY, newest.changed()).await;
                    }
                }
                Err(status) => {
                    tracing::debug!(%node, reason = status.message(), "a voter did not receive the traffic counts");
                    sleep(COPY_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn send_copy(
        &self,
        to: NodeId,
        message: CopyCountsRequest,
        limit: Duration,
    ) -> Result<Position, Status> {
        let channel = self.peers.channel(to).map_err(|error| Status::unavailable(error.to_string()))?;
        let message = CopyCountsRequest { leader: self.consensus.node_id().get(), ..message };
        let answer = timeout(limit, PeerInferenceClient::new(channel).copy_counts(message)).await;
        Ok(answer.map_err(timeout_status)??.into_inner().into())
    }

    /// Handles the leader's message, and returns the position of this node's copy once it is in the file.
    pub(crate) async fn receive_copy(
        self: &Arc<Self>,
        message: CopyCountsRequest,
    ) -> Result<Position, Status> {
        let term = message.term;
        let leader = NodeId::new(message.leader);
        let is_position_query = message.position.is_none();
        // A position query skips the lock, so that a new leader does not wait for a snapshot from its predecessor.
        let _guard = if is_position_query { None } else { Some(self.copies.receiving.lock().await) };
        let needs_snapshot = self.traffic.change(|holder, _, _| holder.receive(message, Instant::now()))?;
        if needs_snapshot {
            self.fetch_snapshot(leader, term).await?;
        }
        let position = *self.traffic.position.borrow();
        if !is_position_query {
            self.save_counts(false).await;
        }
        Ok(position)
    }

    async fn fetch_snapshot(&self, from: NodeId, term: u64) -> Result<(), Status> {
        let channel = self.peers.channel(from).map_err(|error| Status::unavailable(error.to_string()))?;
        let mut client = PeerInferenceClient::new(channel).max_decoding_message_size(usize::MAX);
        let parts = timeout(PART_TIMEOUT, client.fetch_counts(FetchCountsRequest {}))
            .await
            .map_err(timeout_status)?;
        let mut parts = parts?.into_inner();
        let mut snapshot = SnapshotAssembler::default();
        let started = Instant::now();
        while let Some(part) = timeout(PART_TIMEOUT, parts.message()).await.map_err(timeout_status)?? {
            snapshot.add(&part);
        }
        let snapshot = snapshot.finish(started).ok_or_else(|| Status::data_loss("the copy is incomplete"))?;
        Ok(self.traffic.change(|holder, _, _| holder.install(term, snapshot))?)
    }

    /// Returns true once a majority of the voters has all counts that this node has now, and false if that takes long.
    pub(crate) async fn wait_for_majority(&self) -> bool {
        let wanted = *self.traffic.position.borrow();
        let mut confirmed = self.copies.confirmed.subscribe();
        let copied = confirmed.wait_for(|confirmed| {
            is_majority(&self.consensus.status().voters, |voter| {
                confirmed.get(voter).is_some_and(|position| *position >= wanted)
            })
        });
        timeout(REPORT_TIMEOUT, copied).await.is_ok_and(|copied| copied.is_ok())
    }

    /// Writes this node's copy to its file. A failure is shown in the node's report. `is_last` is set at shutdown.
    pub(crate) async fn save_counts(self: &Arc<Self>, is_last: bool) {
        let has_just_failed =
            self.copies.unsaved.lock().as_ref().is_some_and(|(at, _)| at.elapsed() < CHECK_EVERY);
        if has_just_failed && !is_last {
            return;
        }
        let this = Arc::clone(self);
        let saved = tokio::task::spawn_blocking(move || {
            let mut file = this.copies.file.lock();
            file.save(&this.traffic.holder, wall_time(), Instant::now())?;
            if is_last { file.sync() } else { Ok(()) }
        });
        let failure =
            saved.await.unwrap_or_else(|panic| Err(panic.into())).err().map(|error| error.to_string());
        let before = std::mem::replace(
            &mut *self.copies.unsaved.lock(),
            failure.clone().map(|reason| (Instant::now(), reason)),
        );
        // Only the first of a series of failures is logged.
        if let Some(error) = failure
            && before.is_none()
        {
            tracing::warn!(error, file = COUNTS_FILE, "the counts of the cluster cannot be saved");
        }
    }
}

/// Builds a query for the position of a copy.
fn position_query(term: u64) -> CopyCountsRequest {
    CopyCountsRequest { term, ..CopyCountsRequest::default() }
}

fn is_majority(voters: &[NodeId], is_counted: impl Fn(&NodeId) -> bool) -> bool {
    2 * voters.iter().filter(|voter| is_counted(voter)).count() > voters.len()
}

fn timeout_status(_: tokio::time::error::Elapsed) -> Status {
    Status::deadline_exceeded("no answer in time")
}
