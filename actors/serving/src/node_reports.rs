//! Sends this node's report to the leader, and keeps the latest report of each node.
//!
//! A report has sections, such as the machine's load, and each component fills in its own. Changes of the traffic
//! counts are in every report. All other sections come every few seconds.
//!
//! Ledgers hold a node's cumulative request counts, and windows the counts of a recent period. Exposures record which
//! units, such as users, took part in an A/B test.

mod changes;
pub(crate) mod copies;
mod history_slices;
pub mod latest_scale;
pub mod notified;
mod reading;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use starling_domain::NodeId;
use starling_proto::peer::node_report::{Exposures, Scale};
use starling_proto::peer::peer_inference_client::PeerInferenceClient;
use starling_proto::peer::{NodeReport, NodeReportResponse};
use starling_raft::cluster_node::{ClusterNode, NOTIFIED_FILE};
use starling_raft::consensus::Consensus;
use starling_raft::peers::Peers;
use tokio::time::Instant;

use crate::node_reports::changes::Delivered;
use crate::node_reports::copies::CountCopies;
use crate::node_reports::latest_scale::LatestScale;
use crate::node_reports::notified::NotifyProgressStore;
use crate::traffic::exposure_recorder::Listener;
use crate::traffic::ledgers::Ledgers;
use crate::traffic::traffic_section::TrafficSection;

/// Largest report, and largest response with the reports of all nodes.
const REPORT_BYTES_MAX: usize = 64 << 20;
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The reports of this node and, while it leads, of all nodes.
pub struct NodeReports {
    pub traffic: TrafficSection,
    /// Progress of the rollouts' webhook notifications, learnt from the responses to reports.
    pub notified: Arc<NotifyProgressStore>,
    /// The cluster size that the leader recommends to an autoscaler (`nodesWanted`).
    pub scale: LatestScale,
    consensus: Consensus,
    peers: Peers,
    sections: Mutex<Vec<Section>>,
    /// Replicates the leader's counts to the Raft voters, so that a new leader can take them over.
    copies: CountCopies,
    interval: Duration,
    booted: Instant,
    /// The creation time of the last report that a leader has confirmed.
    confirmed: Mutex<Instant>,
    sequence: AtomicU64,
    /// The latest report of each member. `run` drops the reports of removed nodes.
    latest: Mutex<LatestReports>,
    /// The Raft term of a remote leader, and the counts of this node that this leader has confirmed.
    delivered: Mutex<Option<(u64, Delivered)>>,
    /// The counts that this node, as the leader, has accepted from itself. Its own reports are built and accepted under
    /// this lock.
    delivered_here: Mutex<Option<Delivered>>,
    /// Caches the reports of all nodes for read-only queries.
    cached_reports: tokio::sync::Mutex<Option<CachedReports>>,
}

/// The reports that the leader sent last, with their arrival time.
type CachedReports = (Instant, Arc<Vec<NodeReport>>);

/// Fills one section of this node's report.
type Section = Box<dyn Fn(&mut NodeReport) + Send + Sync>;

type LatestReports = BTreeMap<NodeId, Latest>;

struct Latest {
    /// Arrival of the node's last report whose counts were taken.
    last_seen: Instant,
    /// The last report with all sections and its arrival. The counts are kept by [`TrafficSection`].
    full_report: Option<(Instant, NodeReport)>,
}

/// Whether a report has all sections. Those that come in between have only counts.
fn has_all_sections(report: &NodeReport) -> bool {
    !report.windows.is_empty()
}

/// Keeps a report that arrives `now`. Returns false, as `take_counts` does, if the node's newer report
/// arrived first, or the report has only changes and the one before is missing.
fn keep(
    latest: &mut LatestReports,
    mut report: NodeReport,
    now: Instant,
    take_counts: impl FnOnce(&mut NodeReport) -> bool,
) -> bool {
    let node_id = NodeId::new(report.node_id);
    let full_report = latest.get(&node_id).and_then(|known| known.full_report.as_ref());
    let before = full_report.map_or(&[][..], |(_, full_report)| &full_report.windows);
    let is_kept = take_counts(&mut report) && changes::fill_unchanged(&mut report.windows, before);
    if is_kept {
        let known = latest.entry(node_id).or_insert(Latest { last_seen: now, full_report: None });
        known.last_seen = now;
        if has_all_sections(&report) {
            known.full_report = Some((now, report));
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
            notified: Arc::new(NotifyProgressStore::open(&cluster.data_dir().join(NOTIFIED_FILE))),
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
            cached_reports: tokio::sync::Mutex::default(),
        }
    }

    /// From now on, `fill` adds a section to this node's reports.
    pub fn add_section(&self, fill: impl Fn(&mut NodeReport) + Send + Sync + 'static) {
        self.sections.lock().push(Box::new(fill));
    }

    /// Sends a report at every interval, forever. A lost report is not repeated, because the next one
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
        self.traffic
            .change(|holder, state, index| holder.tidy(term, state, index, std::time::Instant::now()));
    }

    /// Sends the final report at shutdown, after this node has answered its last request, and waits until a
    /// majority of the voters has all counts. Gives up after `timeout`. The node's other tasks have stopped.
    pub(crate) async fn report_last(self: &Arc<Self>, timeout: Duration) {
        let is_last = true;
        let mut reason = "no answer".to_owned();
        let until_confirmed = async {
            while self.traffic.has_requests()
                && let Err(error) = self.report(is_last).await
            {
                reason = error;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        // The task that replicates the counts has stopped, so `keep_copies` runs here in case this node leads.
        let is_confirmed = tokio::select! {
            confirmed = tokio::time::timeout(timeout.min(REPORT_TIMEOUT), until_confirmed) => confirmed.is_ok(),
            () = Arc::clone(self).keep_copies() => false,
        };
        if !is_confirmed {
            tracing::warn!(%reason, "the cluster has not confirmed the last counts of this node; gates and alerts may not include them");
        }
        self.save_counts(is_last).await;
    }

    /// Sends a report to the leader, omitting the counts that it already has. Fails unless the leader confirms it.
    async fn report(&self, is_last: bool) -> Result<(), String> {
        let status = self.consensus.status();
        let known = self.delivered.lock().take().filter(|(term, _)| *term == status.term);
        if status.leader == Some(self.consensus.node_id()) {
            let is_confirmed = self.report_to_self() && (!is_last || self.wait_for_majority().await);
            return if is_confirmed { Ok(()) } else { Err("too few voters answer".to_owned()) };
        }
        // The report is built even without a leader, because it also updates the traffic history.
        let built_at = Instant::now();
        let (mut report, ledgers) = self.own_report();
        report.is_last = is_last;
        let leader = status.leader.ok_or("there is no leader")?;
        let exposures = self.traffic.add_exposures(&mut report, leader);
        let delivered = changes::write(&mut report, ledgers, known.map(|(_, known)| known));
        let answer = self.send(leader, report).await?;
        self.notified.learn(&answer);
        if let Some(scale) = answer.scale {
            self.scale.set(scale);
        }
        self.traffic.want_windows([]);
        if !answer.accepts_changes {
            return Err(format!("node {leader} has not confirmed the counts"));
        }
        self.confirm(Listener { node: leader, boot: answer.boot }, built_at, &exposures, &delivered);
        *self.delivered.lock() = Some((status.term, delivered));
        Ok(())
    }

    /// Takes this node's own report, as the leader. Returns false if [`Self::accept`] does.
    fn report_to_self(&self) -> bool {
        let mut known = self.delivered_here.lock();
        let built_at = Instant::now();
        let (mut report, ledgers) = self.own_report();
        let exposures = self.traffic.add_exposures(&mut report, self.consensus.node_id());
        let delivered = changes::write(&mut report, ledgers, known.take());
        if !self.accept(report) {
            return false;
        }
        self.confirm(self.listener(), built_at, &exposures, &delivered);
        *known = Some(delivered);
        true
    }

    /// Records that the leader has taken the report that was built at `built_at`.
    fn confirm(&self, leader: Listener, built_at: Instant, exposures: &[Exposures], delivered: &Delivered) {
        *self.confirmed.lock() = built_at;
        self.traffic.requests.exposures.confirm(leader, exposures);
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
        let calls = others.into_iter().map(|node_id| async move {
            // The response to any report, even an empty one, includes the progress.
            if let Ok(answer) = self.send(node_id, self.empty_report()).await {
                self.notified.learn(&answer);
            }
        });
        futures::future::join_all(calls).await;
    }

    fn empty_report(&self) -> NodeReport {
        let node_id = self.consensus.node_id().get();
        let boot = self.consensus.boot().into();
        NodeReport { node_id, boot, ..NodeReport::default() }
    }

    /// Returns the report and, separately, the counts.
    fn own_report(&self) -> (NodeReport, Ledgers) {
        let mut report = self.empty_report();
        let ledgers = self.traffic.fill(&mut report);
        if has_all_sections(&report) {
            for fill in self.sections.lock().iter() {
                fill(&mut report);
            }
            report.scale = self.scale_as_leader();
            report.unsaved_counts = self.copies.unsaved_reason();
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

    /// Identifies this node to those that report to it. The field `boot` holds the Raft term, because a node that leads
    /// again in a later term may have taken over different counts.
    pub(crate) fn listener(&self) -> Listener {
        Listener { node: self.consensus.node_id(), boot: self.traffic.leads_in().unwrap_or(0) }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::peer::node_report::Window;

    use super::*;

    #[test]
    fn the_last_complete_report_stays_until_a_newer_one_arrives() {
        let mut latest = LatestReports::new();
        let started = Instant::now();
        for (second, has_all_sections, is_changed, kept) in [
            (0, false, true, None),
            (1, true, true, Some(1)),
            (2, false, true, Some(1)),
            (3, true, false, Some(1)),
            (4, true, true, Some(4)),
        ] {
            let now = started + Duration::from_secs(second);
            let windows = if has_all_sections { vec![Window::default()] } else { Vec::new() };
            let report = NodeReport { node_id: 1, sequence: second, windows, ..NodeReport::default() };
            keep(&mut latest, report, now, |_| is_changed);
            let Latest { last_seen, full_report } = &latest[&NodeId::new(1)];
            let full_report =
                full_report.as_ref().map(|(at, report)| ((*at - started).as_secs(), report.sequence));
            assert_eq!(
                (*last_seen == now, full_report),
                (is_changed, kept.map(|kept| (kept, kept))),
                "after {second} s"
            );
        }
    }
}
