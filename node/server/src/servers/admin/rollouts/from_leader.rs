//! Fetches rollout counts and verdicts from the leader. A node that is not the leader returns an error for
//! these peer requests.

use std::sync::Arc;
use std::time::Duration;

use starling_proto::admin::{DryRunRolloutRequest, DryRunRolloutResponse, Rollout};
use starling_proto::peer::peer_rollouts_client::PeerRolloutsClient;
use starling_proto::peer::peer_rollouts_server::{PeerRollouts, PeerRolloutsServer};
use starling_proto::peer::{GatePoints, GatePointsRequest, ReportRolloutRequest};
use starling_rollouts::rollout::DryRunError;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::{commands, to_wire};
use crate::caller::unknown_rollout;
use crate::node::{Node, RunningNode};
use crate::servers::errors::propose_status;
use crate::servers::grpc_calls::grpc_calls;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct PeerRolloutService {
    node: Arc<Node>,
}

impl PeerRolloutService {
    /// Creates the service for the peer server. It returns UNAVAILABLE until the node has joined.
    pub fn server(node: Arc<Node>) -> PeerRolloutsServer<Self> {
        PeerRolloutsServer::new(Self { node })
    }
}

grpc_calls! {
    impl PeerRollouts for PeerRolloutService {
        fn report_rollout(ReportRolloutRequest) -> Rollout;
        fn try_rollout(DryRunRolloutRequest) -> DryRunRolloutResponse;
        fn copy_gate_points(GatePointsRequest) -> GatePoints;
    }
}

impl PeerRolloutService {
    async fn report_rollout(
        &self,
        request: Request<ReportRolloutRequest>,
    ) -> Result<Response<Rollout>, Status> {
        own_report(self.node.running()?, &request.into_inner().name).map(Response::new)
    }

    async fn try_rollout(
        &self,
        request: Request<DryRunRolloutRequest>,
    ) -> Result<Response<DryRunRolloutResponse>, Status> {
        own_dry_run(self.node.running()?, &request.into_inner()).map(Response::new)
    }

    async fn copy_gate_points(
        &self,
        request: Request<GatePointsRequest>,
    ) -> Result<Response<GatePoints>, Status> {
        let store = self.node.running()?.rollouts.gate_store();
        Ok(Response::new(store.points(request.get_ref())))
    }
}

/// Returns the leader's report of a rollout, or the reason why there is none.
pub(super) async fn report(running: &RunningNode, name: &str, timeout: Duration) -> Result<Rollout, String> {
    let call = retry_until(timeout, || async {
        let leader = leader(running)?;
        if leader == running.consensus.node_id() {
            return own_report(running, name);
        }
        let request = ReportRolloutRequest { name: name.to_owned() };
        let channel =
            running.peers.channel(leader).map_err(|error| Status::unavailable(error.to_string()))?;
        PeerRolloutsClient::new(channel).report_rollout(request).await.map(Response::into_inner)
    });
    call.await.map_err(|status| {
        format!("the leader did not report the rollout's status within {timeout:?}: {}", status.message())
    })
}

/// Asks the leader what the rollout would do if it were started.
pub(super) async fn dry_run(
    running: &RunningNode,
    request: DryRunRolloutRequest,
    timeout: Duration,
) -> Result<DryRunRolloutResponse, Status> {
    retry_until(timeout, || async {
        let leader = leader(running)?;
        if leader == running.consensus.node_id() {
            return own_dry_run(running, &request);
        }
        let channel =
            running.peers.channel(leader).map_err(|error| Status::unavailable(error.to_string()))?;
        PeerRolloutsClient::new(channel).try_rollout(request.clone()).await.map(Response::into_inner)
    })
    .await
}

fn leader(running: &RunningNode) -> Result<starling_domain::NodeId, Status> {
    running.consensus.status().leader.ok_or_else(|| Status::unavailable("there is no leader"))
}

/// Retries the request, also across an election, until there is a response or the time is up.
async fn retry_until<T, F: Future<Output = Result<T, Status>>>(
    timeout: Duration,
    query: impl Fn() -> F,
) -> Result<T, Status> {
    let deadline = Instant::now() + timeout;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let failure = match tokio::time::timeout(remaining.min(ATTEMPT_TIMEOUT), query()).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable("no response in time"),
        };
        let is_transient =
            matches!(failure.code(), Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded);
        if !is_transient || Instant::now() + RETRY_INTERVAL >= deadline {
            return Err(failure);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn own_report(running: &RunningNode, name: &str) -> Result<Rollout, Status> {
    if !running.consensus.status().is_leader {
        return Err(Status::unavailable("this node is not the leader; send the request to the leader"));
    }
    let report = running.rollouts.report(name).ok_or_else(|| unknown_rollout(name))?;
    Ok(to_wire::report(&running.consensus.applied().state, &report))
}

fn own_dry_run(
    running: &RunningNode,
    request: &DryRunRolloutRequest,
) -> Result<DryRunRolloutResponse, Status> {
    let state = running.consensus.applied().state;
    let spec = request.spec.as_ref();
    let (name, spec) = commands::resolve_plan(&state, &request.name, spec, request.again)?;
    match running.rollouts.dry_run(&name, &spec, request.again) {
        Ok(dry_run) => Ok(to_wire::dry_run(&state, &dry_run)),
        Err(DryRunError::NotLeading) => Err(Status::unavailable(DryRunError::NotLeading.to_string())),
        Err(DryRunError::Refused(rejection)) => Err(propose_status(&rejection.into())),
    }
}
