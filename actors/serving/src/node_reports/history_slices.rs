//! Saves this node's traffic history to disk, and fetches that of other nodes for plots.

use std::sync::Arc;
use std::time::Duration;

use starling_domain::NodeId;
use starling_proto::peer::peer_inference_client::PeerInferenceClient;
use starling_proto::peer::{Piece as HistoryBucket, PiecesRequest as BucketsRequest};

use super::{NodeReports, REPORT_BYTES_MAX};

/// A killed process loses at most this much history.
const SAVE_EVERY: Duration = Duration::from_mins(1);

impl NodeReports {
    /// Periodically writes this node's time buckets to disk. Never returns.
    pub(crate) async fn persist_history(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SAVE_EVERY).await;
            self.save_history().await;
        }
    }

    pub(crate) async fn save_history(self: &Arc<Self>) {
        let reports = Arc::clone(self);
        if let Err(error) = tokio::task::spawn_blocking(move || reports.traffic.history.save()).await {
            tracing::error!(%error, "cannot write the traffic history");
        }
    }

    /// Fetches time buckets from these nodes. Returns those of each node that answers within `timeout`, and
    /// the other nodes.
    pub async fn fetch_history(
        &self,
        nodes: Vec<NodeId>,
        request: BucketsRequest,
        timeout: Duration,
    ) -> (Vec<Vec<HistoryBucket>>, Vec<NodeId>) {
        let request = &request;
        let calls = nodes.into_iter().map(|node_id| async move {
            let answer = tokio::time::timeout(timeout, self.buckets_of(node_id, request)).await;
            (node_id, answer.unwrap_or_else(|_| Err(format!("no answer within {timeout:?}"))))
        });
        let mut received = Vec::new();
        let mut missing = Vec::new();
        for (node_id, answer) in futures::future::join_all(calls).await {
            match answer {
                Ok(buckets) => received.push(buckets),
                Err(reason) => {
                    tracing::debug!(node = %node_id, %reason, "cannot fetch a node's traffic history, so plots are incomplete");
                    missing.push(node_id);
                }
            }
        }
        (received, missing)
    }

    async fn buckets_of(
        &self,
        node_id: NodeId,
        request: &BucketsRequest,
    ) -> Result<Vec<HistoryBucket>, String> {
        if node_id == self.consensus.node_id() {
            return Ok(self.traffic.history.answer(request));
        }
        if !self.peers.live().borrow().contains_key(&node_id) {
            return Err("the node is unreachable".to_owned());
        }
        let channel = self.peers.channel(node_id).map_err(|error| error.to_string())?;
        let mut client = PeerInferenceClient::new(channel).max_decoding_message_size(REPORT_BYTES_MAX);
        let answer = client.pieces(request.clone()).await.map_err(|status| status.to_string())?;
        Ok(answer.into_inner().pieces)
    }
}
