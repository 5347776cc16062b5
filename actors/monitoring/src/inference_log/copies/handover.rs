//! Hands the inference log of a leaving node to a member that stays, its custodian, which copies the node's tables one
//! last time. A [`CopyStamp`] (a boot number and a time) identifies how recent such a copy is.
//!
//! The leaving node is sealed first, which means that it accepts no further rows. An erasure is a request to delete
//! logged rows, which every node must receive. `self.record` is the shared state of this node's inference log.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use starling_domain::handover::HANDOVER_SINCE;
use starling_domain::{Command, CopyStamp, MemberCommand, NodeId, Principal, RequestId, State};
use starling_proto::peer::TakeOverRequest;
use starling_raft::consensus::ProposeError;
use starling_raft::membership::is_non_voting;
use starling_resources::peer_health::{staying, while_healthy};
use tonic::Code;
use uuid::Uuid;

use super::copy_stamps::stamps_from_wire;
use super::transfer::{CopyError, client};
use super::{has_tables, sync_all};
use crate::inference_log::node_log::{InferenceLog, InferenceLogError, InferenceLogInner, captures};
use crate::inference_log::table_choice::TableChoice;
use crate::inference_log::{journal, peers};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandoverError {
    /// Another attempt would end in the same way.
    #[error("{0}")]
    Blocked(String),
    #[error("{0}")]
    Failed(String),
}

impl From<InferenceLogError> for HandoverError {
    fn from(error: InferenceLogError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<io::Error> for HandoverError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// The facts that decide whether a member's logged rows outlive its removal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogHoldings {
    /// The models that log or have tables.
    pub models: BTreeSet<String>,
    /// `None` unless the member has handed over.
    pub handed_over: Option<CopyStamp>,
    /// False if the member writes its rows to object storage or to another node.
    pub needs_copy: bool,
    /// The newest copy on a running member that stays.
    pub newest_copy: Option<CopyStamp>,
}

impl InferenceLog {
    /// Whether any model is logged now, or this node still has rows that were logged earlier. Returns true if the disk
    /// cannot be read.
    pub fn has_data(&self) -> bool {
        self.record.has_data().unwrap_or(true)
    }

    /// Does most of the work of [`Self::hand_over`] while the node still logs. Fails for the same reasons as the
    /// handover itself would.
    pub async fn copy_ahead(&self) -> Result<(), HandoverError> {
        self.record.copy_to_custodian().await?;
        let _ = self.record.send_pending_erasures().await;
        self.record.check_nothing_is_left()
    }

    /// Ends the logging on this node for good, and returns once other members or object storage have all its rows.
    /// May be repeated and cancelled.
    pub async fn hand_over(&self) -> Result<CopyStamp, HandoverError> {
        let record = &self.record;
        record.is_sealed.store(true, Ordering::SeqCst);
        self.stop_tasks();
        // The rows of batch jobs pass through the journal, so it is closed only afterwards.
        record.write().await?;
        record.journal.close().await;
        let stamp = record.next_stamp();
        record.copy_to_custodian().await?;
        // An erasure that cannot be sent stays pending, and the check below reports it.
        let _ = record.send_pending_erasures().await;
        record.check_nothing_is_left()?;
        Ok(stamp)
    }

    /// Records in the Raft log the result of [`Self::hand_over`].
    pub async fn announce_handover(&self, stamp: CopyStamp) -> Result<(), ProposeError> {
        self.record.set_handed_over(Some(stamp)).await
    }

    /// Whether the Raft log still has the handover from before this node's start.
    pub fn has_outdated_handover(&self) -> bool {
        self.record.has_outdated_handover(&self.record.consensus.applied().state)
    }

    /// Finds out whether `member` has handed over, and how recent the other members' copies of its tables are.
    pub async fn holdings_of(&self, member: NodeId) -> Result<LogHoldings, InferenceLogError> {
        let record = &self.record;
        let me = self.record.consensus.node_id();
        let state = record.consensus.applied().state;
        let health = record.peers.health().borrow().clone();
        let copies = record.copies()?.into_iter().map(|copy| copy.display().to_string());
        let models = record.recorded_models(&Vec::from_iter(copies.chain([record.location()])))?;
        let handed_over = state.members.handovers.stamp(member);
        let needs_copy = record.config.location.is_none()
            && !state.members.get(member).is_some_and(|it| is_non_voting(it));
        let stamps_on = |holder: NodeId| async move {
            if holder == me {
                record.stamps_of(member)
            } else {
                peers::list_copies(&record.peers, holder).await.ok()?.remove(&member)
            }
        };
        let newest_copy = if needs_copy {
            let holders = staying(&state, &health, me, member).into_iter();
            join_all(holders.map(stamps_on)).await.into_iter().flatten().map(|stamps| stamps.all).max()
        } else {
            None
        };
        Ok(LogHoldings { models, handed_over, needs_copy, newest_copy })
    }
}

impl InferenceLogInner {
    fn has_data(&self) -> io::Result<bool> {
        Ok(captures(&self.consensus.applied().state).next().is_some()
            || !self.unwritten()?.is_empty()
            || !self.pending_erasures()?.is_empty()
            || self.has_local_tables()?)
    }

    /// Whether this node's disk has tables that no query could copy from elsewhere.
    fn has_local_tables(&self) -> io::Result<bool> {
        let Some(own) = self.own_tables() else { return Ok(false) };
        let irreplaceable_copies = self.kept_copies()?.into_keys().map(|node| self.copy_of(node));
        Ok(irreplaceable_copies.chain([own]).any(|folder| has_tables(&folder)))
    }

    /// Flushes the journal, and asks the staying members in turn to copy this node's tables, until one has the space.
    async fn copy_to_custodian(&self) -> Result<(), HandoverError> {
        self.write().await?;
        let me = self.consensus.node_id();
        let state = self.consensus.applied().state;
        let keeps_tables = self.own_tables().is_some() && !self.forwards_journal();
        let supports_handover = state.cluster.feature_level >= HANDOVER_SINCE;
        let should_copy = supports_handover && (keeps_tables || self.has_local_tables()?);
        if !should_copy {
            return Ok(());
        }

        let health = self.peers.health().borrow().clone();
        let mut refusals = Vec::new();
        let leaving = me;
        for to in staying(&state, &health, me, leaving) {
            let text = |reason: &str| format!("node {to} has not copied the inference log: {reason}");
            let failed = |reason: String| HandoverError::Failed(text(&reason));
            let mut client = client(&self.peers, to).map_err(failed)?;

            // The call needs no timeout, because the transfer of each file has its own.
            let call = client.take_over(TakeOverRequest { node_id: me.get(), only_log_of: 0 });
            match while_healthy(&self.peers, to, Box::pin(call)).await.map_err(failed)? {
                Ok(_) => return Ok(()),
                Err(status) if status.code() == Code::ResourceExhausted => {
                    refusals.push((to, text(status.message())))
                }
                Err(status) => return Err(failed(status.message().to_owned())),
            }
        }

        let Some(((_, first), others)) = refusals.split_first() else {
            return Err(HandoverError::Blocked("no other node without `non_voting` is running".to_owned()));
        };

        let others =
            Vec::from_iter(others.iter().map(|(node, _)| format!("; node {node} has no space either")))
                .concat();
        Err(HandoverError::Blocked(format!(
            "{first}{others}; you can also add a node, or set `record_place` to object storage"
        )))
    }

    /// Fails if this node has data outside its tables, which the custodian's copy would therefore lack.
    fn check_nothing_is_left(&self) -> Result<(), HandoverError> {
        let unwritten = self.unwritten()?;
        let reason = if let Some(segment) = unwritten.iter().find(|segment| journal::is_quarantined(segment))
        {
            format!("{} has predictions that fit into no table; delete it", segment.display())
        } else if unwritten.iter().any(|segment| segment.starts_with(&self.batches)) {
            "it has predictions of a batch job that is still running; wait until the run ends".to_owned()
        } else if !self.pending_erasures()?.is_empty() {
            "it still has to send an erasure to an unreachable node; start or remove that node first"
                .to_owned()
        } else {
            return Ok(());
        };
        Err(HandoverError::Blocked(reason))
    }

    /// The custodian's side: updates the copy of a leaving node, takes its copies of others, and syncs them all.
    pub(crate) async fn take_over(&self, leaving: NodeId) -> Result<(), CopyError> {
        let _transferring = self.transferring.lock().await;
        self.keep_copy_of(leaving);
        let listing = {
            // A non-voting node may forward its journal to this node during `update_copy`. To avoid a deadlock with
            // that write, `copying` is locked only if the leaving node is an ordinary one.
            let (non_voting, _) = self.non_voting_first(vec![leaving]);
            let is_ordinary = non_voting.is_empty();
            let _copying = if is_ordinary { Some(self.copying.lock().await) } else { None };
            self.update_copy(leaving, &TableChoice::All).await?
        };
        // Fetch the copies that the leaving node holds of other nodes' tables.
        let offered = stamps_from_wire(&listing.copies);
        for (node, stamps) in &offered {
            self.keep_copy_of(*node);
            self.adopt(leaving, *node, stamps, &TableChoice::All).await?;
        }
        // Make all copies durable. `keep_copy_of` prevents deletion only for a limited time, so it is called again.
        for node in offered.into_keys().chain([leaving]) {
            self.keep_copy_of(node);
            sync_all(self.copy_of(node)).await?;
        }
        let _writing = self.writing.lock().await;
        self.mark_change().await?;
        // Checked last: if this node is sealed later, its own handover includes these copies.
        Ok(self.check_not_sealed().map_err(|error| error.to_string())?)
    }

    pub(crate) fn check_not_sealed(&self) -> Result<(), InferenceLogError> {
        if self.is_sealed.load(Ordering::SeqCst) {
            Err(InferenceLogError::Failed("the node is leaving the cluster".to_owned()))
        } else {
            Ok(())
        }
    }

    fn has_outdated_handover(&self, state: &State) -> bool {
        let stamp = state.members.handovers.stamp(self.consensus.node_id());
        stamp.is_some_and(|stamp| stamp.boot != self.consensus.boot())
    }

    /// Takes back the handover of an earlier boot. Runs until the node stops.
    pub(crate) async fn withdraw_handovers(self: Arc<Self>) {
        let mut applied = self.consensus.watch_applied();
        while applied.wait_for(|applied| self.has_outdated_handover(&applied.state)).await.is_ok() {
            if let Err(error) = self.set_handed_over(None).await {
                tracing::debug!(%error, "the Raft log does not know yet that this node logs again");
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn set_handed_over(&self, stamp: Option<CopyStamp>) -> Result<(), ProposeError> {
        self.propose(MemberCommand::SetHandedOver { node_id: self.consensus.node_id(), stamp }).await
    }

    pub(super) async fn propose(&self, command: MemberCommand) -> Result<(), ProposeError> {
        let principal = Principal::node(self.consensus.node_id());
        let request_id = RequestId::new(Uuid::now_v7());
        self.consensus
            .propose(&principal, request_id, Command::Member(command), PROPOSE_TIMEOUT)
            .await
            .map(drop)
    }
}
