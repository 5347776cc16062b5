//! Sends this node's report to the leader, keeps the latest report of each node, and asks the leader for all
//! reports.
//!
//! A section of the report is filled and read by the part of the node that it is about. Changes of the traffic
//! counts are in every report. All other sections come every few seconds.

mod changes;
pub(crate) mod copies;
mod history_slices;
pub mod latest_scale;
pub mod notified;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use starling_domain::NodeId;
use starling_engine::InferError;
use starling_proto::peer::node_report::{Exposures, Scale};
use starling_proto::peer::peer_inference_client::PeerInferenceClient;
use starling_proto::peer::{NodeReport, NodeReportResponse, NodeReportsRequest};
use starling_raft::cluster_node::{ClusterNode, NOTIFIED_FILE};
use starling_raft::consensus::Consensus;
use starling_raft::peers::Peers;
use tokio::time::Instant;

use crate::node_reports::changes::Delivered;
use crate::node_reports::copies::CountCopies;
use crate::node_reports::latest_scale::LatestScale;
use crate::node_reports::notified::NotifiedMark;
use crate::traffic::exposure_recorder::Listener;
use crate::traffic::ledgers::Ledgers;
use crate::traffic::traffic_section::TrafficSection;
use crate::traffic::windows::{MARK_EVERY, has_windows};

/// Largest report, and largest answer with the reports of all nodes.
const REPORT_BYTES_MAX: usize = 64 << 20;
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The leader's own report is renewed for a reader if it is older than this.
const OWN_REPORT_MAX_AGE: Duration = Duration::from_millis(100);
const ASK_AGAIN: Duration = Duration::from_millis(50);
/// A healthy node counts as unreported after this many report intervals, and no earlier than after this time.
const UNREPORTED_AFTER: (u32, Duration) = (5, Duration::from_secs(5));
/// Time for which reports serve everybody who only looks at them.
const LOOK_LASTS: Duration = Duration::from_secs(1);

/// The reports of this node and, while it leads, of all nodes.
pub struct NodeReports {
    pub traffic: TrafficSection,
    /// Progress of the rollouts' webhook notifications, learnt from the answers to reports.
    pub notified: Arc<NotifiedMark>,
    pub scale: LatestScale,
    consensus: Consensus,
    peers: Peers,
    sections: Mutex<Vec<Section>>,
    copies: CountCopies,
    interval: Duration,
    booted: Instant,
    /// When the last report that a leader has confirmed was made.
    confirmed: Mutex<Instant>,
    sequence: AtomicU64,
    /// Has only members, once `run` has seen their removal.
    latest: Mutex<LatestReports>,
    /// The counts that another node has confirmed, and the term in which it led.
    delivered: Mutex<Option<(u64, Delivered)>>,
    /// The counts that this node has taken from itself. Its own reports are made and taken under this lock.
    delivered_here: Mutex<Option<Delivered>>,
    looked_at: tokio::sync::Mutex<Option<LookedAt>>,
}

/// The reports that the leader sent last, with their arrival.
type LookedAt = (Instant, Arc<Vec<NodeReport>>);

/// Fills one section of this node's report.
type Section = Box<dyn Fn(&mut NodeReport) + Send + Sync>;

type LatestReports = BTreeMap<NodeId, Latest>;

struct Latest {
    /// Arrival of the node's last report whose counts were taken.
    heard: Instant,
    /// The last report with all sections and its arrival. The counts are kept by [`TrafficSection`].
    whole: Option<(Instant, NodeReport)>,
}

/// Whether a report has all sections. Those that come in between have only counts.
fn is_whole(report: &NodeReport) -> bool {
    !report.windows.is_empty()
}

/// Keeps a report that arrives `now`. Returns false, as `take_counts` does, if the node's newer report came
/// first, or the report has only changes and the one before is missing.
fn keep(
    latest: &mut LatestReports,
    mut report: NodeReport,
    now: Instant,
    take_counts: impl FnOnce(&mut NodeReport) -> bool,
) -> bool {
    let node_id = NodeId::new(report.node_id);
    let whole = latest.get(&node_id).and_then(|known| known.whole.as_ref());
    let before = whole.map_or(&[][..], |(_, whole)| &whole.windows);
    let is_kept = take_counts(&mut report) && changes::complete(&mut report.windows, before);
    if is_kept {
        let known = latest.entry(node_id).or_insert(Latest { heard: now, whole: None });
        known.heard = now;
        if is_whole(&report) {
            known.whole = Some((now, report));
        }
    }
    is_kept
}

impl NodeReports {
    pub(crate) fn new(
        cluster: &ClusterNode,
        traffic: TrafficSection,
        copies: CountCopies,
        interval: Duration,
    ) -> Self {
        Self {
            traffic,
            notified: Arc::new(NotifiedMark::open(&cluster.data_dir().join(NOTIFIED_FILE))),
            scale: LatestScale::new(interval),
            consensus: cluster.consensus.clone(),
            peers: cluster.peers.clone(),
            sections: Mutex::default(),
            copies,
            interval,
            booted: Instant::now(),
            confirmed: Mutex::new(Instant::now()),
            sequence: AtomicU64::default(),
            latest: Mutex::default(),
            delivered: Mutex::default(),
            delivered_here: Mutex::default(),
            looked_at: tokio::sync::Mutex::default(),
        }
    }

    /// From now on, `fill` adds a section to this node's reports.
    pub fn add_section(&self, fill: impl Fn(&mut NodeReport) + Send + Sync + 'static) {
        self.sections.lock().push(Box::new(fill));
    }

    /// Sends a report at every interval, for ever. A lost report is not repeated, because the next one
    /// contains all counts.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut rounds = tokio::time::interval(self.interval);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            self.tidy();
            self.traffic.requests.exposures.collect();
            if let Err(reason) = self.report(false).await {
                tracing::debug!(%reason, "the leader did not get this node's report");
            }
        }
    }

    /// The only place where reports and counts are freed, so that no reader changes what the next one sees.
    fn tidy(&self) {
        let members = &self.consensus.applied().state.members;
        self.latest.lock().retain(|node_id, _| members.get(*node_id).is_some());
        let term = self.consensus.status().term;
        self.traffic.change(|holder, state| holder.tidy(term, state, std::time::Instant::now()));
    }

    /// Reports the requests since the last report, when this node has answered its last one, and waits until a
    /// majority of the voters has all counts. Gives up after `timeout`. The node's other tasks have stopped.
    pub(crate) async fn report_last(self: &Arc<Self>, timeout: Duration) {
        let mut reason = "no answer".to_owned();
        let until_confirmed = async {
            while self.traffic.has_requests()
                && let Err(error) = self.report(true).await
            {
                reason = error;
                tokio::time::sleep(ASK_AGAIN).await;
            }
        };
        let is_confirmed = tokio::select! {
            confirmed = tokio::time::timeout(timeout.min(REPORT_TIMEOUT), until_confirmed) => confirmed.is_ok(),
            () = Arc::clone(self).keep_copies() => false,
        };
        if !is_confirmed {
            tracing::warn!(%reason, "the cluster has not confirmed the last counts of this node; gates and alerts may lack them");
        }
        self.save_counts(true).await;
    }

    /// Sends a report to the leader, without the counts that it has. Fails unless it confirms them.
    async fn report(&self, is_last: bool) -> Result<(), String> {
        let status = self.consensus.status();
        let known = self.delivered.lock().take().filter(|(term, _)| *term == status.term);
        if status.leader == Some(self.consensus.node_id()) {
            let is_confirmed = self.report_here() && (!is_last || self.wait_for_majority().await);
            return if is_confirmed { Ok(()) } else { Err("too few voters answer".to_owned()) };
        }
        // Made without a leader too, since plots go on.
        let (made, (mut report, ledgers)) = (Instant::now(), self.own_report());
        report.is_last = is_last;
        let leader = status.leader.ok_or("there is no leader")?;
        let units = self.traffic.add_units(&mut report, leader);
        let delivered = changes::write(&mut report, ledgers, known.map(|(_, known)| known));
        let answer = self.send(leader, report).await?;
        self.notified.learn(&answer);
        if let Some(scale) = answer.scale {
            self.scale.set(scale);
        }
        self.traffic.want_windows(answer.windows_ms.iter().copied().map(Duration::from_millis));
        if !answer.accepts_changes {
            return Err(format!("node {leader} has not confirmed the counts"));
        }
        self.confirm(Listener { node: leader, boot: answer.boot }, made, &units, &delivered);
        *self.delivered.lock() = Some((status.term, delivered));
        Ok(())
    }

    /// Takes this node's own report, as the leader. Returns false if [`Self::accept`] does.
    fn report_here(&self) -> bool {
        let mut known = self.delivered_here.lock();
        let (made, (mut report, ledgers)) = (Instant::now(), self.own_report());
        let units = self.traffic.add_units(&mut report, self.consensus.node_id());
        let delivered = changes::write(&mut report, ledgers, known.take());
        if !self.accept(report) {
            return false;
        }
        self.confirm(self.listener(), made, &units, &delivered);
        *known = Some(delivered);
        true
    }

    /// Notes that the leader has taken the report that was `made` at this time.
    fn confirm(&self, leader: Listener, made: Instant, units: &[Exposures], delivered: &Delivered) {
        *self.confirmed.lock() = made;
        self.traffic.requests.exposures.confirm(leader, units);
        self.traffic.free(&delivered.ledgers);
    }

    async fn send(&self, to: NodeId, report: NodeReport) -> Result<NodeReportResponse, String> {
        let channel = self.peers.channel(to).map_err(|error| error.to_string())?;
        let mut client = PeerInferenceClient::new(channel).max_encoding_message_size(REPORT_BYTES_MAX);
        let sent = tokio::time::timeout(REPORT_TIMEOUT, client.report_traffic(report)).await;
        let answer = sent.map_err(|_| format!("no answer within {REPORT_TIMEOUT:?}"))?;
        Ok(answer.map_err(|status| status.to_string())?.into_inner())
    }

    /// Asks all live nodes for the progress of webhook notifications. A node that has just restarted and
    /// become the leader does not know it.
    pub async fn sync_notify_progress(&self) {
        let this = self.consensus.node_id();
        let others: Vec<NodeId> =
            self.peers.live().borrow().keys().copied().filter(|id| *id != this).collect();
        let asked = others.into_iter().map(|node_id| async move {
            // An empty report gets the same answer.
            if let Ok(answer) = self.send(node_id, self.empty_report()).await {
                self.notified.learn(&answer);
            }
        });
        futures::future::join_all(asked).await;
    }

    fn empty_report(&self) -> NodeReport {
        let (node_id, boot) = (self.consensus.node_id().get(), self.consensus.boot().into());
        NodeReport { node_id, boot, ..NodeReport::default() }
    }

    /// Returns the report, and beside it the counts.
    fn own_report(&self) -> (NodeReport, Ledgers) {
        let mut report = self.empty_report();
        let ledgers = self.traffic.fill(&mut report);
        if is_whole(&report) {
            for fill in self.sections.lock().iter() {
                fill(&mut report);
            }
            (report.scale, report.unsaved_counts) = (self.scale_as_leader(), self.copies.why_unsaved());
            self.traffic.history.record(&report);
        }
        report.uptime_ms = Some(starling_timing::as_millis(self.booted.elapsed()));
        report.confirmed_ago_ms = starling_timing::as_millis(self.confirmed.lock().elapsed());
        report.sequence = self.sequence.fetch_add(1, Ordering::Relaxed) + 1;
        (report, ledgers)
    }

    /// The current `nodesWanted`, if this node has computed it as the leader. A number that it has only received
    /// is not passed on, so that it expires on all nodes.
    pub(crate) fn scale_as_leader(&self) -> Option<Scale> {
        let raft = self.consensus.status();
        self.scale.current().filter(|scale| raft.is_leader && scale.term == raft.term)
    }

    /// Keeps a member's report, if this node leads and has taken over the counts. Returns true if the next report may
    /// have only the changes since this one.
    pub(crate) fn accept(&self, report: NodeReport) -> bool {
        keep(&mut self.latest.lock(), report, Instant::now(), |report| self.traffic.take_counts(report))
    }

    /// Identifies this node to those that report to it. In another term it may have another copy of the counts.
    pub(crate) fn listener(&self) -> Listener {
        Listener { node: self.consensus.node_id(), boot: self.traffic.leads_in().unwrap_or(0) }
    }

    /// Whether this node, as the leader, has the counts that a node had within this time.
    pub fn reported_within(&self, node_id: NodeId, window: Duration) -> bool {
        self.traffic.leads_in().is_some()
            && self.latest.lock().get(&node_id).is_some_and(|known| known.heard.elapsed() <= window)
    }

    /// Latest reports of all nodes without their counts, if this node leads. Nodes that have not reported all
    /// sections `within` this time are left out.
    pub fn latest(&self, within: Duration) -> Vec<NodeReport> {
        let latest = self.latest.lock();
        let whole = latest.values().filter_map(|known| known.whole.as_ref());
        whole.filter(|(at, _)| at.elapsed() <= within).map(|(_, report)| report.clone()).collect()
    }

    /// Like [`Self::latest`], with the windows that alerts read. `None` until this node has taken over the counts.
    pub fn latest_with_windows(&self, within: Duration) -> Option<Vec<NodeReport>> {
        self.traffic.leads_in().map(|_| self.with_cluster_windows(self.latest(within)))
    }

    /// Adds the windows of the cluster to this node's report.
    fn with_cluster_windows(&self, mut reports: Vec<NodeReport>) -> Vec<NodeReport> {
        if !self.traffic.has_cluster_windows() {
            return reports;
        }
        let (within, members) =
            ((self.interval * UNREPORTED_AFTER.0).max(UNREPORTED_AFTER.1), self.consensus.applied());
        let healthy = self.peers.health().borrow().healthy.clone();
        let is_unreported = |node: &NodeId| {
            members.state.members.get(*node).is_some() && !self.reported_within(*node, within)
        };
        let mut windows = self.traffic.cluster_windows();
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
            self.report_here();
        }
        leads
    }

    /// Reports of all nodes with their counts. For the next few seconds, these windows are counted too. Fails until
    /// this node leads and has taken over the counts.
    pub(crate) fn all(&self, windows: &[Duration]) -> Result<Vec<NodeReport>, InferError> {
        self.traffic.request_windows(windows);
        if self.traffic.leads_in().is_none() {
            return Err(InferError::Unavailable("this node does not lead yet; ask the leader".to_owned()));
        }
        self.report_here();
        let without_counts =
            |node_id: NodeId| Some(self.latest.lock().get(&node_id)?.whole.as_ref()?.1.clone());
        Ok(self.with_cluster_windows(self.traffic.with_counts(without_counts)))
    }

    /// Reports of all nodes, from the leader. Retries during an election, until `timeout`.
    pub async fn fetch_from_leader(&self, timeout: Duration) -> Result<Vec<NodeReport>, InferError> {
        self.fetch_with_windows(&[], timeout).await
    }

    /// Like [`Self::fetch_from_leader`], but the reports may be a second old: one question serves all who look at
    /// this node.
    pub async fn cached(&self, timeout: Duration) -> Result<Arc<Vec<NodeReport>>, InferError> {
        let late = |_| InferError::Unavailable(format!("others have waited for the leader for {timeout:?}"));
        let mut looked_at = tokio::time::timeout(timeout, self.looked_at.lock()).await.map_err(late)?;
        if let Some((at, reports)) = &*looked_at
            && at.elapsed() < LOOK_LASTS
        {
            return Ok(Arc::clone(reports));
        }
        let reports = Arc::new(self.fetch_from_leader(timeout).await?);
        *looked_at = Some((Instant::now(), Arc::clone(&reports)));
        Ok(reports)
    }

    /// Like [`Self::fetch_from_leader`], with these time windows. If nodes of an older release have to be asked first, this
    /// takes a few seconds. After `timeout` it returns without the missing ones.
    pub async fn fetch_with_windows(
        &self,
        windows: &[Duration],
        timeout: Duration,
    ) -> Result<Vec<NodeReport>, InferError> {
        let deadline = Instant::now() + timeout;
        let mut reason = "there is no leader".to_owned();
        let mut known = None;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return known.ok_or_else(|| {
                    InferError::Unavailable(format!(
                        "the leader did not say what the cluster served within {timeout:?}: {reason}"
                    ))
                });
            }
            if let Some(leader) = self.consensus.status().leader {
                match self.ask(leader, windows, remaining).await {
                    Ok(reports) if self.have_counted(&reports, windows) => return Ok(reports),
                    Ok(reports) => known = Some(reports),
                    Err(error) => reason = error,
                }
            }
            let wait = if known.is_some() { MARK_EVERY / 4 } else { ASK_AGAIN };
            tokio::time::sleep(wait.min(remaining)).await;
        }
    }

    /// Whether the leader has counted these windows, or all healthy nodes have reported them.
    fn have_counted(&self, reports: &[NodeReport], windows: &[Duration]) -> bool {
        let has_all = |node_id: &NodeId| {
            reports.iter().any(|report| report.node_id == node_id.get() && has_windows(report, windows))
        };
        windows.is_empty()
            || reports.iter().any(|report| !report.cluster_windows.is_empty())
            || self.peers.health().borrow().healthy.iter().all(has_all)
    }

    async fn ask(
        &self,
        leader: NodeId,
        windows: &[Duration],
        timeout: Duration,
    ) -> Result<Vec<NodeReport>, String> {
        if leader == self.consensus.node_id() {
            return self.all(windows).map_err(|error| error.to_string());
        }
        let channel = self.peers.channel(leader).map_err(|error| error.to_string())?;
        let mut client = PeerInferenceClient::new(channel).max_decoding_message_size(REPORT_BYTES_MAX);
        let timeout = timeout.min(REPORT_TIMEOUT);
        let request =
            NodeReportsRequest { windows_ms: windows.iter().map(|over| over.as_secs() * 1_000).collect() };
        match tokio::time::timeout(timeout, client.cluster_traffic(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner().nodes),
            Ok(Err(status)) => Err(status.to_string()),
            Err(_) => Err(format!("no answer within {timeout:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::peer::node_report::Window;

    use super::*;

    #[test]
    fn the_last_whole_report_stays_until_a_newer_one_arrives() {
        let (mut latest, began) = (LatestReports::new(), Instant::now());
        for (second, is_whole, is_news, kept) in [
            (0, false, true, None),
            (1, true, true, Some(1)),
            (2, false, true, Some(1)),
            (3, true, false, Some(1)),
            (4, true, true, Some(4)),
        ] {
            let now = began + Duration::from_secs(second);
            let windows = if is_whole { vec![Window::default()] } else { Vec::new() };
            let report = NodeReport { node_id: 1, sequence: second, windows, ..NodeReport::default() };
            keep(&mut latest, report, now, |_| is_news);
            let Latest { heard, whole } = &latest[&NodeId::new(1)];
            let whole = whole.as_ref().map(|(at, report)| ((*at - began).as_secs(), report.sequence));
            assert_eq!((*heard == now, whole), (is_news, kept.map(|kept| (kept, kept))), "after {second} s");
        }
    }
}
