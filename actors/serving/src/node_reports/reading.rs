//! Gives controllers and clients the reports of all nodes, on the leader or from it. No reader frees or changes a
//! count. A window holds the request counts of a recent period, such as the last minute. A new leader can answer only
//! after it has taken over the counts from their newest replica.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::NodeId;
use starling_engine::InferError;
use starling_proto::peer::node_report::Window;
use starling_proto::peer::peer_inference_client::PeerInferenceClient;
use starling_proto::peer::{NodeReport, NodeReportsRequest};
use tokio::time::Instant;

use super::{NodeReports, REPORT_BYTES_MAX, REPORT_TIMEOUT, RETRY_INTERVAL};

/// The leader's own report is renewed for a reader if it is older than this.
const OWN_REPORT_MAX_AGE: Duration = Duration::from_millis(100);
/// A healthy node counts as unreported after this many report intervals, and no earlier than after the minimum.
const UNREPORTED_AFTER_INTERVALS: u32 = 5;
const UNREPORTED_AFTER_MIN: Duration = Duration::from_secs(5);
/// How long reports are cached for read-only queries.
const CACHE_TTL: Duration = Duration::from_secs(1);

impl NodeReports {
    /// Whether this node, as the leader, has accepted a report from the node within this time.
    pub fn reported_within(&self, node_id: NodeId, window: Duration) -> bool {
        self.traffic.leads_in().is_some()
            && self.latest.lock().get(&node_id).is_some_and(|known| known.last_seen.elapsed() <= window)
    }

    /// Latest reports of all nodes without their counts, if this node leads. Nodes that have not reported all
    /// sections `within` this time are left out.
    pub fn latest(&self, within: Duration) -> Vec<NodeReport> {
        let latest = self.latest.lock();
        let full_report = latest.values().filter_map(|known| known.full_report.as_ref());
        full_report.filter(|(at, _)| at.elapsed() <= within).map(|(_, report)| report.clone()).collect()
    }

    /// Like [`Self::latest`], with the windows that alerts read. `None` until this node has taken over the counts.
    pub fn latest_with_windows(&self, within: Duration) -> Option<Vec<NodeReport>> {
        self.traffic.leads_in().map(|_| self.with_cluster_windows(self.latest(within), None))
    }

    /// Adds the cluster-wide windows to this node's entry in `reports`. They are marked as incomplete if a healthy node
    /// has not reported lately.
    fn with_cluster_windows(&self, mut reports: Vec<NodeReport>, model_id: Option<u64>) -> Vec<NodeReport> {
        let within = (self.interval * UNREPORTED_AFTER_INTERVALS).max(UNREPORTED_AFTER_MIN);
        let applied = self.consensus.applied();
        let healthy = self.peers.health().borrow().healthy.clone();
        let is_unreported = |node: &NodeId| {
            applied.state.members.get(*node).is_some() && !self.reported_within(*node, within)
        };
        let mut windows = self.traffic.cluster_windows(model_id);
        if let Some(node) = healthy.into_iter().find(is_unreported) {
            windows
                .iter_mut()
                .for_each(|window| window.missing = format!("node {node} has not reported its requests"));
        }
        let own = self.empty_report();
        match reports.iter_mut().find(|report| report.node_id == own.node_id) {
            Some(report) => report.cluster_windows = windows,
            None => reports.push(NodeReport { cluster_windows: windows, ..own }),
        }
        reports
    }

    /// Renews the report of this node for a reader. Returns false if this node is not the leader, and so does
    /// not have the reports of all nodes.
    pub fn refresh(&self) -> bool {
        let leads = self.consensus.status().is_leader;
        if leads && !self.reported_within(self.consensus.node_id(), OWN_REPORT_MAX_AGE) {
            self.report_to_self();
        }
        leads
    }

    /// Reports of all nodes with their counts. For the next few seconds, the requested windows are counted too. Fails
    /// until this node leads and has taken over the counts.
    pub(crate) fn answer(&self, request: &NodeReportsRequest) -> Result<Vec<NodeReport>, InferError> {
        let windows = request.windows_ms.iter().copied().map(Duration::from_millis);
        self.traffic.request_windows(&Vec::from_iter(windows));
        if self.traffic.leads_in().is_none() {
            return Err(InferError::Unavailable("this node does not lead yet; ask the leader".to_owned()));
        }
        if let Some(model_id) = request.sections_of_model {
            let mut latest = self.latest.lock();
            let full_report = latest.values_mut().filter_map(|known| known.full_report.as_mut());
            let parts = full_report.map(|(_, report)| sections_of_model(report, model_id)).collect();
            drop(latest);
            return Ok(self.with_cluster_windows(parts, Some(model_id)));
        }
        self.report_to_self();
        if let Some(model_id) = request.counts_of_model {
            return Ok(self.traffic.with_counts_of(model_id));
        }
        let without_counts =
            |node_id: NodeId| Some(self.latest.lock().get(&node_id)?.full_report.as_ref()?.1.clone());
        Ok(self.with_cluster_windows(self.traffic.with_counts(without_counts), None))
    }

    /// Reports of all nodes, from the leader. Retries during an election, until `timeout`.
    pub async fn fetch_from_leader(&self, timeout: Duration) -> Result<Vec<NodeReport>, InferError> {
        self.fetch_with_windows(&[], timeout).await
    }

    /// Like [`Self::fetch_from_leader`], but the reports may be a second old: all readers on this node share one
    /// query.
    pub async fn cached(&self, timeout: Duration) -> Result<Arc<Vec<NodeReport>>, InferError> {
        let timeout_error =
            |_| InferError::Unavailable(format!("other queries have waited for the leader for {timeout:?}"));
        let mut cache =
            tokio::time::timeout(timeout, self.cached_reports.lock()).await.map_err(timeout_error)?;
        if let Some((at, reports)) = &*cache
            && at.elapsed() < CACHE_TTL
        {
            return Ok(Arc::clone(reports));
        }
        let reports = Arc::new(self.fetch_from_leader(timeout).await?);
        *cache = Some((Instant::now(), Arc::clone(&reports)));
        Ok(reports)
    }

    /// Like [`Self::fetch_from_leader`], with these time windows.
    pub async fn fetch_with_windows(
        &self,
        windows: &[Duration],
        timeout: Duration,
    ) -> Result<Vec<NodeReport>, InferError> {
        self.fetch(windows, NodeReportsRequest::default(), timeout).await
    }

    /// Like [`Self::fetch_from_leader`], but the reports may omit the counts, and data about other models.
    pub async fn fetch_for_model(
        &self,
        model_id: u64,
        timeout: Duration,
    ) -> Result<Vec<NodeReport>, InferError> {
        let request =
            NodeReportsRequest { sections_of_model: Some(model_id), ..NodeReportsRequest::default() };
        self.fetch(&[], request, timeout).await
    }

    pub(crate) async fn fetch(
        &self,
        windows: &[Duration],
        request: NodeReportsRequest,
        timeout: Duration,
    ) -> Result<Vec<NodeReport>, InferError> {
        let windows_ms = windows.iter().map(|over| over.as_secs() * 1_000).collect();
        let request = NodeReportsRequest { windows_ms, ..request };
        let deadline = Instant::now() + timeout;
        let mut reason = "there is no leader".to_owned();
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(InferError::Unavailable(format!(
                    "the leader did not report the cluster's traffic within {timeout:?}: {reason}"
                )));
            }

            if let Some(leader) = self.consensus.status().leader {
                match self.query(leader, request.clone(), remaining).await {
                    Ok(reports) => return Ok(reports),
                    Err(error) => reason = error,
                }
            }

            tokio::time::sleep(RETRY_INTERVAL.min(remaining)).await;
        }
    }

    async fn query(
        &self,
        leader: NodeId,
        request: NodeReportsRequest,
        timeout: Duration,
    ) -> Result<Vec<NodeReport>, String> {
        if leader == self.consensus.node_id() {
            return self.answer(&request).map_err(|error| error.to_string());
        }
        let channel = self.peers.channel(leader).map_err(|error| error.to_string())?;
        let mut client = PeerInferenceClient::new(channel).max_decoding_message_size(REPORT_BYTES_MAX);
        let timeout = timeout.min(REPORT_TIMEOUT);
        match tokio::time::timeout(timeout, client.cluster_traffic(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner().nodes),
            Ok(Err(status)) => Err(status.to_string()),
            Err(_) => Err(format!("no answer within {timeout:?}")),
        }
    }
}

/// Copies a report without the entries of other models in its long lists. The report is the same afterwards.
fn sections_of_model(report: &mut NodeReport, model_id: u64) -> NodeReport {
    // The long lists are moved out for a moment, so that `clone` does not copy them.
    let windows = take(&mut report.windows);
    let drifts = take(&mut report.drifts);
    let qualities = take(&mut report.qualities);
    let usage = take(&mut report.usage);
    let filter_window = |window: &Window| Window {
        counts: window.counts.iter().filter(|it| it.model_id == model_id).cloned().collect(),
        ..*window
    };
    let part = NodeReport {
        windows: windows.iter().map(filter_window).collect(),
        drifts: drifts.iter().filter(|it| it.model_id == model_id).cloned().collect(),
        qualities: qualities.iter().filter(|it| it.model_id == model_id).cloned().collect(),
        usage: usage.iter().filter(|it| it.model_id == model_id).copied().collect(),
        ..report.clone()
    };
    report.usage = usage;
    report.windows = windows;
    report.drifts = drifts;
    report.qualities = qualities;
    part
}
