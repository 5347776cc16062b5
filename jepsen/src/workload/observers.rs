//! Records what the nodes report about the cluster: their status, the leader, the voters and the state
//! digests.

use std::sync::Arc;
use std::time::Duration;

use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{self as wire, ClusterStatusRequest, ClusterVerifyRequest, OverviewRequest};

use super::Shared;
use super::nodes::{CALL_LIMIT, TargetNode};
use crate::client::describe;
use crate::event::{HistoryEvent, LeaderView, StatusEvent, StatusFinding, Verification};

const STATUS_PAUSE: Duration = Duration::from_millis(1_500);
const VIEW_PAUSE: Duration = Duration::from_secs(1);
/// A node waits for the leader for a part of this time before it answers with what it knows itself.
const STATUS_LIMIT: Duration = Duration::from_secs(6);

/// Makes the call of `starling status`, periodically.
pub(super) async fn watch_status(shared: Arc<Shared>, node: Arc<TargetNode>) {
    while node.is_active() {
        let called_ns = shared.recorder.now_ns();
        let query =
            |service| async move { AdminClient::new(service).overview(OverviewRequest::default()).await };
        let (findings, error) = match node.client.call(STATUS_LIMIT, query).await {
            Ok(overview) => (overview.findings.into_iter().map(finding).collect(), String::new()),
            Err(status) => (Vec::new(), describe(&status)),
        };
        let returned_ns = shared.recorder.now_ns();
        let status = StatusEvent { node: node.index, called_ns, returned_ns, findings, error };
        shared.recorder.record(HistoryEvent::Status(status));
        tokio::time::sleep(STATUS_PAUSE).await;
    }
}

fn finding(wire::Finding { signal, about, why: reason, .. }: wire::Finding) -> StatusFinding {
    StatusFinding { signal, about, why: reason }
}

/// Records each change of the leader or the voters that the node reports.
pub(super) async fn watch_view(shared: Arc<Shared>, node: Arc<TargetNode>) {
    let mut last = None;
    while node.is_active() {
        let query = |service| async move {
            AdminClient::new(service).cluster_status(ClusterStatusRequest::default()).await
        };
        if let Ok(status) = node.client.call(CALL_LIMIT, query).await {
            // `at_ns` is filled in later, so that it does not affect the comparison.
            let view = LeaderView {
                node: node.index,
                at_ns: 0,
                node_id: status.node_id,
                leader_id: status.leader_id,
                term: status.term,
                voter_ids: status.voters,
                has_quorum: status.quorum,
            };
            if last.as_ref() != Some(&view) {
                shared.recorder.record(HistoryEvent::View(LeaderView {
                    at_ns: shared.recorder.now_ns(),
                    ..view.clone()
                }));
                last = Some(view);
            }
        }
        tokio::time::sleep(VIEW_PAUSE).await;
    }
}

/// Makes the call of `starling cluster verify` once.
pub(super) async fn verify(shared: &Shared) {
    let Some(node) = shared.nodes.best() else { return };
    let called_ns = shared.recorder.now_ns();
    let query = |service| async move {
        AdminClient::new(service).cluster_verify(ClusterVerifyRequest::default()).await
    };
    let (digests, error) = match node.client.call(STATUS_LIMIT, query).await {
        Ok(answer) => (
            answer.digests.into_iter().map(|member| (member.node_id, member.digest)).collect(),
            String::new(),
        ),
        Err(status) => {
            node.record_failure();
            (Vec::new(), describe(&status))
        }
    };
    let returned_ns = shared.recorder.now_ns();
    shared.recorder.record(HistoryEvent::Verify(Verification { called_ns, returned_ns, digests, error }));
}
