//! Serves the Raft service, which the other members call.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use openraft::alias::SnapshotOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendError, VoteRequest};
use starling_proto::peer;
use starling_proto::peer::raft_server::{Raft, RaftServer};
use starling_proto::peer::read_index_response::Result as WireReadIndex;
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use super::proposals::Proposal;
use super::raft_status::LeaderContact;
use super::raft_types::{SnapshotFile, TypeConfig};
use super::stale_disk::StaleDiskState;
use super::state_machine::SharedHistory;
use super::{proposals, wire};
use crate::consensus::Consensus;
use crate::health::monitor::HealthMonitor;
use crate::log::snapshot_stream::ReceiveError;
use crate::log::snapshots::{Snapshot, SnapshotDir};
use crate::log::{history_transfer, snapshot_stream};
use crate::peers::PEER_MESSAGE_BYTES_MAX;
use starling_domain::{LogIndex, NodeId, Principal, RequestId, codec};

/// Time limit for a caller that sets no deadline.
const PROPOSE_TIMEOUT_MAX: Duration = Duration::from_secs(60);
const CHECKPOINT_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The parts of the node that the service uses, once the Raft core runs.
pub(crate) struct ServiceDeps {
    pub(crate) consensus: Consensus,
    pub(crate) contact: LeaderContact,
    pub(crate) stale_disk: StaleDiskState,
    pub(crate) health: Arc<HealthMonitor>,
    pub(crate) snapshots: SnapshotDir,
    pub(crate) history: SharedHistory,
}

/// The service. It is served before there is a Raft core, and answers with an error until then.
#[derive(Clone, Default)]
pub(crate) struct RaftService {
    deps: Arc<OnceLock<ServiceDeps>>,
}

impl RaftService {
    /// Begins to answer requests. Must be called only once.
    pub(crate) fn begin(&self, deps: ServiceDeps) {
        if self.deps.set(deps).is_err() {
            tracing::error!("a Raft core was started twice; the first is kept");
        }
    }

    /// Returns the server for the peer port.
    pub(crate) fn server(&self) -> RaftServer<Self> {
        RaftServer::new(self.clone())
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
    }

    #[allow(clippy::result_large_err)]
    fn deps(&self) -> Result<&ServiceDeps, Status> {
        self.deps
            .get()
            .ok_or_else(|| Status::unavailable("this node's Raft core does not run yet; try again"))
    }

    /// Checks a request for this node's vote. Refuses it if the disk of this node is an older copy and the
    /// candidate lacks entries that this node had.
    #[allow(clippy::result_large_err)]
    fn check_vote_request(&self, request: &peer::VoteRequest) -> Result<VoteRequest<TypeConfig>, Status> {
        let own_vote = self.deps()?.consensus.raft().metrics().borrow_watched().vote;
        let request = wire::vote_request_from_wire(request, own_vote).map_err(malformed)?;
        if self.deps()?.stale_disk.may_vote_for(request.last_log_id) {
            Ok(request)
        } else {
            Err(Status::unavailable(
                "the disk of this node is an older copy of itself, and the candidate lacks entries that it had",
            ))
        }
    }
}

#[tonic::async_trait]
impl Raft for RaftService {
    type FetchHistorySegmentStream =
        Pin<Box<dyn Stream<Item = Result<peer::FetchHistorySegmentResponse, Status>> + Send>>;

    async fn append_entries(
        &self,
        request: Request<peer::AppendEntriesRequest>,
    ) -> Result<Response<peer::AppendEntriesResponse>, Status> {
        let deps = self.deps()?;
        let request = request.into_inner();
        let lost_up_to = request.lost_up_to.as_ref().map(wire::log_id_from_wire);
        let leader_has_quorum = !request.has_lost_quorum;
        let request = wire::append_request_from_wire(request).map_err(malformed)?;
        let raft = deps.consensus.raft();
        let response = raft.append_entries(request).await.map_err(stopped)?;
        if !matches!(response, Err(AppendError::HigherVote(_))) {
            if leader_has_quorum {
                deps.contact.record();
            }
            let last_accepted = response.as_ref().ok().copied().flatten();
            if let Some(may_stand_for_election) = deps.stale_disk.on_leader_call(lost_up_to, last_accepted) {
                raft.runtime_config().elect(may_stand_for_election);
            }
        }
        Ok(Response::new(wire::append_response_to_wire(&response)))
    }

    async fn vote(
        &self,
        request: Request<peer::VoteRequest>,
    ) -> Result<Response<peer::VoteResponse>, Status> {
        let request = self.check_vote_request(request.get_ref())?;
        let response = self.deps()?.consensus.raft().vote(request).await.map_err(stopped)?;
        Ok(Response::new(wire::vote_response_to_wire(&response)))
    }

    async fn pre_vote(
        &self,
        request: Request<peer::VoteRequest>,
    ) -> Result<Response<peer::VoteResponse>, Status> {
        let request = self.check_vote_request(request.get_ref())?;
        let response = self.deps()?.consensus.raft().pre_vote(request).await.map_err(stopped)?;
        Ok(Response::new(wire::vote_response_to_wire(&response)))
    }

    async fn transfer_leader(
        &self,
        request: Request<peer::TransferLeaderRequest>,
    ) -> Result<Response<peer::TransferLeaderResponse>, Status> {
        let request = wire::transfer_from_wire(request.get_ref()).map_err(malformed)?;
        let raft = self.deps()?.consensus.raft();
        if let Err(refusal) = raft.handle_transfer_leader(request).await.map_err(stopped)? {
            return Err(Status::aborted(refusal.to_string()));
        }
        Ok(Response::new(peer::TransferLeaderResponse {}))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<peer::InstallSnapshotRequest>>,
    ) -> Result<Response<peer::InstallSnapshotResponse>, Status> {
        let deps = self.deps()?;
        let partial = deps.snapshots.partial_path();
        let (vote, meta, file) =
            snapshot_stream::receive(request.into_inner(), &partial).await.map_err(not_received)?;
        deps.contact.record();
        let installed = install(deps, vote, meta, file).await;
        // The file is still there if the snapshot was refused, or was older than this node's state.
        let _ = tokio::fs::remove_file(&partial).await;
        let vote = installed?;
        Ok(Response::new(peer::InstallSnapshotResponse { vote: Some(wire::vote_to_wire(&vote)) }))
    }

    async fn propose(
        &self,
        request: Request<peer::ProposeRequest>,
    ) -> Result<Response<peer::ProposeResponse>, Status> {
        let deps = self.deps()?;
        let request = request.into_inner();
        let request_id = Uuid::from_slice(&request.request_id)
            .map_err(|_| Status::invalid_argument("request_id must be the 16 bytes of a UUID"))?;
        let proposal = Proposal {
            principal: Principal::named(&request.principal),
            request_id: RequestId::new(request_id),
            command: codec::decode_command(&request.command)
                .map_err(|error| Status::invalid_argument(error.to_string()))?,
        };
        let core = deps.consensus.core();
        let attempt = proposals::propose_here(core, &proposal, PROPOSE_TIMEOUT_MAX).await;
        proposals::attempt_to_wire(attempt).map(Response::new)
    }

    async fn read_index(
        &self,
        _request: Request<peer::ReadIndexRequest>,
    ) -> Result<Response<peer::ReadIndexResponse>, Status> {
        let core = self.deps()?.consensus.core();
        let leader = core.status.borrow().leader;
        if leader != Some(core.identity.node_id) {
            // 0 means that no leader is known.
            let leader = WireReadIndex::NotLeader(leader.map_or(0, NodeId::get));
            return Ok(Response::new(peer::ReadIndexResponse { result: Some(leader) }));
        }
        let index = core.read_index_here().await.map_err(Status::unavailable)?;
        Ok(Response::new(peer::ReadIndexResponse { result: Some(WireReadIndex::Index(index.get())) }))
    }

    async fn checkpoint_digest(
        &self,
        request: Request<peer::CheckpointDigestRequest>,
    ) -> Result<Response<peer::CheckpointDigestResponse>, Status> {
        let consensus = &self.deps()?.consensus;
        let index = LogIndex::new(request.get_ref().index);
        consensus
            .wait_applied(index, CHECKPOINT_TIMEOUT_MAX)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let digest = consensus.core().applied.digest_at(index).ok_or_else(|| {
            Status::not_found(format!(
                "no digest was recorded here at index {index}; the node may have passed it by a snapshot"
            ))
        })?;
        Ok(Response::new(peer::CheckpointDigestResponse { digest: Bytes::copy_from_slice(&digest) }))
    }

    async fn check_health(
        &self,
        request: Request<peer::CheckHealthRequest>,
    ) -> Result<Response<peer::CheckHealthResponse>, Status> {
        Ok(Response::new(self.deps()?.health.handle_verdict(request.get_ref())))
    }

    async fn list_history(
        &self,
        request: Request<peer::ListHistoryRequest>,
    ) -> Result<Response<peer::ListHistoryResponse>, Status> {
        let deps = self.deps()?;
        let applied = deps.consensus.applied().index;
        let listed = history_transfer::serve_list(deps.history.clone(), applied, request.into_inner()).await;
        listed.map(Response::new).map_err(|error| Status::internal(error.to_string()))
    }

    async fn fetch_history_segment(
        &self,
        request: Request<peer::FetchHistorySegmentRequest>,
    ) -> Result<Response<Self::FetchHistorySegmentStream>, Status> {
        let history = self.deps()?.history.clone();
        let peer::FetchHistorySegmentRequest { name, offset } = request.into_inner();
        let chunks = history_transfer::serve(&history, &name, offset).await?;
        Ok(Response::new(Box::pin(chunks)))
    }
}

/// Installs a snapshot without waiting for the events before it. Those events are fetched later in the background.
#[allow(clippy::result_large_err)]
async fn install(
    deps: &ServiceDeps,
    vote: wire::Vote,
    meta: wire::SnapshotMeta,
    snapshot: SnapshotFile,
) -> Result<wire::Vote, Status> {
    let core = deps.consensus.core();
    let sender = NodeId::new(vote.leader_id.node_id);
    let path = snapshot.path.clone();
    // Raft would stop at a snapshot that it cannot decode.
    let decoded = history_transfer::blocking(move || Snapshot::read(&path).map(drop)).await;
    decoded.map_err(|error| {
        tracing::warn!(%sender, %error, "a received snapshot cannot be used");
        Status::unavailable(error.to_string())
    })?;
    let snapshot = SnapshotOf::<TypeConfig, _> { meta, snapshot };
    let response = core
        .raft
        .install_full_snapshot(vote, snapshot)
        .await
        .map_err(|fatal| Status::internal(fatal.to_string()))?;
    Ok(response.vote)
}

fn malformed(error: wire::WireError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("Raft has stopped on this node: {error}"))
}

fn not_received(error: ReceiveError) -> Status {
    match error {
        ReceiveError::Malformed(_) => Status::invalid_argument(error.to_string()),
        ReceiveError::Damaged(_) => Status::data_loss(error.to_string()),
        ReceiveError::Sender(_) => Status::unavailable(error.to_string()),
        ReceiveError::Io { .. } => Status::internal(error.to_string()),
    }
}
