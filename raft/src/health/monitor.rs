//! Keeps [`ClusterHealth`] up to date on this node. While the node leads, it also checks all members and sends them its
//! *verdict*: the members' problems, and which members are stopping or may stop.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use starling_proto::peer::membership_client::MembershipClient;
use starling_proto::peer::raft_client::RaftClient;
use starling_proto::peer::{CheckHealthRequest, CheckHealthResponse, ProbeRequest};
use tokio::sync::{Notify, watch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::Status;

use super::clock::{ClockReading, agreed_time, own_clock};
use super::disk::DiskCheck;
use super::judge::{HealthReport, HealthVerdict, LocalKnowledge, combine, judge};
use super::observations::Observations;
use super::{ClusterHealth, NodeProblem, wire};
use crate::cluster_node::Durability;
use crate::consensus::{Consensus, RaftStatus};
use crate::peers::Peers;
use starling_domain::NodeId;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A member that is catching up is evaluated this often, because a starting node waits to be called healthy.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(100);
/// Answers that arrive within this time after a verdict are evaluated together.
const EVALUATION_PAUSE: Duration = Duration::from_millis(20);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Lower bound of the *tolerance*: how long a member may be unresponsive, behind or unable to connect before it counts
/// as unhealthy. A verdict is valid for the same time, so the tolerance must outlast an election.
const TOLERANCE_MIN: Duration = Duration::from_secs(5);

pub(crate) struct HealthMonitor {
    consensus: Consensus,
    disk: DiskCheck,
    tolerance: Duration,
    is_stopping: AtomicBool,
    /// The newest verdict, and when it arrived.
    verdict: watch::Sender<Option<(Instant, HealthVerdict)>>,
    /// On the leader, the stopping members that need not wait for a change of the voters or of the leader.
    may_stop: watch::Sender<BTreeSet<NodeId>>,
    /// Wakes the leader's checks before their time.
    changed: Notify,
}

impl HealthMonitor {
    /// The disk is checked only if `durability` makes writes to the Raft log wait for a sync.
    pub(crate) fn new(
        consensus: Consensus,
        data_dir: &Path,
        durability: Durability,
    ) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            disk: match durability {
                Durability::PowerLoss => DiskCheck::start(data_dir)?,
                Durability::ProcessCrash => DiskCheck::default(),
            },
            tolerance: TOLERANCE_MIN.max(consensus.core().timing.lease() * 2),
            consensus,
            is_stopping: AtomicBool::new(false),
            verdict: watch::Sender::new(None),
            may_stop: watch::Sender::default(),
            changed: Notify::new(),
        }))
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.publish_changes(), self.check_while_leading(), self.probe_leader());
    }

    /// Takes a leader's verdict, and answers with this node's report.
    pub(crate) fn handle_verdict(&self, request: &CheckHealthRequest) -> CheckHealthResponse {
        if request.term >= self.consensus.status().term {
            self.verdict.send_replace(Some((Instant::now(), wire::verdict_from_wire(request))));
            self.peers().set_agreed_time(ClockReading::new(request.agreed_unix_us));
        }
        CheckHealthResponse { unix_us: own_clock(), ..wire::report_to_wire(&self.report()) }
    }

    /// Allows these stopping members to shut down.
    pub(crate) fn allow_to_stop(&self, nodes: BTreeSet<NodeId>) {
        let previous = self.may_stop.send_replace(nodes);
        if previous != *self.may_stop.borrow() {
            self.changed.notify_one();
        }
    }

    /// Notifies the cluster that this node is stopping. Returns when the leader allows it to stop, or when
    /// there is no leader that could.
    pub(crate) async fn hand_over(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.changed.notify_one();
        let this_node = self.consensus.node_id();
        let mut verdicts = self.verdict.subscribe();
        loop {
            let health = self.publish();
            let raft = self.consensus.status();
            let available = health.available();
            let other_voters = raft.voters.iter().filter(|voter| available.contains(voter)).count();
            // The 1 is this node, which `available` leaves out because it is stopping.
            let can_have_leader = raft.has_quorum || other_voters + 1 > raft.voters.len() / 2;
            if !can_have_leader {
                return;
            }
            let Some(verdict) = self.recent_verdict() else { return };
            if verdict.may_stop.contains(&this_node) {
                return;
            }
            let _ = timeout(CHECK_INTERVAL, verdicts.changed()).await;
        }
    }

    fn peers(&self) -> &Peers {
        &self.consensus.core().peers
    }

    fn report(&self) -> HealthReport {
        HealthReport {
            disk: self.disk.problem(),
            cannot_connect_to: self.peers().links().down_for(self.tolerance),
            applied_index: self.consensus.applied().index.get(),
            is_stopping: self.is_stopping.load(Ordering::Relaxed),
        }
    }

    fn recent_verdict(&self) -> Option<HealthVerdict> {
        let newest = self.verdict.borrow();
        newest.as_ref().filter(|(at, _)| at.elapsed() <= self.tolerance).map(|(_, verdict)| verdict.clone())
    }

    fn members(&self) -> BTreeSet<NodeId> {
        self.consensus.applied().state.members.iter().map(|member| member.node_id).collect()
    }

    fn gossiping(&self) -> BTreeSet<NodeId> {
        self.peers().live().borrow().keys().copied().collect()
    }

    async fn publish_changes(&self) {
        let mut verdicts = self.verdict.subscribe();
        let mut live = self.peers().live();
        loop {
            let health = self.publish();
            let raft = self.consensus.status();
            // Forget the failed calls to a node that is down, and all of them if this node has no recent verdict
            // (it may be partitioned): they do not show that a link is broken. Other failures are kept across an
            // election, so that a new leader knows the broken links at once.
            let is_running = |node: NodeId| {
                health.healthy.contains(&node)
                    || raft.leader == Some(node)
                    || health.problems.get(&node).is_some_and(|problem| *problem != NodeProblem::Down)
            };
            self.peers().links().retain(|to| health.is_confirmed && is_running(to));
            tokio::select! {
                Ok(()) = verdicts.changed() => {}
                Ok(()) = live.changed() => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    fn publish(&self) -> ClusterHealth {
        let local = LocalKnowledge {
            this_node: self.consensus.node_id(),
            report: &self.report(),
            members: self.members(),
            gossiping: self.gossiping(),
        };
        let health = combine(&local, self.recent_verdict().as_ref());
        self.peers().set_health(&health);
        health
    }

    /// Finds out whether this node's writes would reach the leader.
    async fn probe_leader(&self) {
        loop {
            sleep(PROBE_INTERVAL).await;
            self.peers().forget_removed();
            let leader = self.consensus.core().usable_leader();
            let Some(leader) = leader.filter(|leader| *leader != self.consensus.node_id()) else { continue };
            let Ok(channel) = self.peers().channel(leader) else { continue };
            let response =
                timeout(CALL_TIMEOUT, MembershipClient::new(channel).probe(ProbeRequest::default())).await;
            self.peers().record_link(leader, matches!(response, Ok(Ok(_))));
        }
    }

    async fn check_while_leading(&self) {
        let mut status = self.consensus.watch_status();
        loop {
            let leads = |status: &RaftStatus| status.is_leader && status.has_quorum;
            let Ok(term) = status.wait_for(leads).await.map(|status| status.term) else { return };
            self.may_stop.send_replace(BTreeSet::new());
            let ended = async {
                let _ = status.wait_for(|status| !status.is_leader || status.term != term).await;
            };
            tokio::select! {
                () = self.check_members(term) => {}
                () = ended => {}
            }
        }
    }

    /// Calls each member at every interval, and at once when the verdict changes. A member that does not answer
    /// delays no other.
    async fn check_members(&self, term: u64) {
        let leader = self.consensus.node_id();
        let mut observations = Observations::new(self.tolerance);
        let mut ticker = interval(CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut calls = FuturesUnordered::new();
        let mut in_flight = BTreeSet::new();

        // The members that were called since the last tick or change of the verdict.
        let mut called = BTreeSet::new();
        let mut last_verdict = HealthVerdict::default();
        let mut clocks = BTreeMap::new();
        loop {
            let mut responses = Vec::new();
            let mut pause = pin!(sleep(EVALUATION_PAUSE));
            let is_any_behind = last_verdict.problems.values().any(|problem| *problem == NodeProblem::Behind);
            tokio::select! {
                _ = ticker.tick() => called.clear(),
                () = self.changed.notified() => {}
                () = sleep(CATCH_UP_INTERVAL), if is_any_behind => {}
                Some(response) = calls.next() => {
                    responses.push(response);
                    responses.extend((&mut calls).take_until(&mut pause).collect::<Vec<_>>().await);
                }
            }

            for (node, response) in responses {
                in_flight.remove(&node);
                if let Some((report, clock)) = response {
                    observations.record_response(node, report);
                    clocks.insert(node, clock);
                }
            }

            let Some(verdict) = self.evaluate_members(&mut observations) else { continue };

            if verdict != last_verdict {
                log_changes(&last_verdict.problems, &verdict.problems);
                called.clear();
            }

            // Derive the cluster's time from the members' clocks, and send it to them with the verdict.
            clocks.retain(|node, _| verdict.members.contains(node));
            let times = clocks
                .values()
                .filter_map(|clock: &Option<ClockReading>| (*clock)?.now())
                .chain([own_clock()]);
            let agreed_unix_us = agreed_time(times.collect(), verdict.members.len()).unwrap_or_default();
            self.peers().set_agreed_time(ClockReading::new(agreed_unix_us));

            for node in verdict.members.iter().copied().filter(|node| *node != leader) {
                if !in_flight.contains(&node) && called.insert(node) {
                    in_flight.insert(node);
                    let request = CheckHealthRequest {
                        agreed_unix_us,
                        ..wire::verdict_to_wire(&verdict, leader, term)
                    };
                    calls.push(async move { (node, self.call(node, request).await.ok()) });
                }
            }

            self.verdict.send_replace(Some((Instant::now(), verdict.clone())));
            last_verdict = verdict;
        }
    }

    /// A leader without a quorum gives no verdict, because it may be the one that is partitioned.
    fn evaluate_members(&self, observations: &mut Observations) -> Option<HealthVerdict> {
        let leader = self.consensus.node_id();
        let raft = self.consensus.status();
        if !raft.has_quorum {
            return None;
        }
        observations.record_response(leader, self.report());
        let members = self.members();
        let gossiping = self.gossiping();
        let before = self.peers().health().borrow().clone();
        let metrics = self.consensus.raft().metrics();
        let observed = observations.observe(&members, &gossiping, &metrics.borrow_watched(), &before);
        Some(HealthVerdict {
            may_stop: self.may_stop.borrow().clone(),
            ..judge(leader, &raft.voters, &observed)
        })
    }

    /// Sends the verdict to a member. Returns its report and its wall-clock time.
    #[allow(clippy::result_large_err)]
    async fn call(
        &self,
        node: NodeId,
        request: CheckHealthRequest,
    ) -> Result<(HealthReport, Option<ClockReading>), Status> {
        let channel = self.peers().raft_channel(node).map_err(|error| Status::unavailable(error.reason))?;
        let response = timeout(CALL_TIMEOUT, RaftClient::new(channel).check_health(request)).await;
        let response = response.map_err(|_| Status::deadline_exceeded("no answer"))??.into_inner();
        Ok((wire::report_from_wire(&response, self.consensus.node_id()), ClockReading::new(response.unix_us)))
    }
}

fn log_changes(before: &BTreeMap<NodeId, NodeProblem>, now: &BTreeMap<NodeId, NodeProblem>) {
    for (node, problem) in now.iter().filter(|(node, problem)| before.get(node) != Some(problem)) {
        tracing::info!(%node, %problem, "a node is unhealthy");
    }
    for node in before.keys().filter(|node| !now.contains_key(node)) {
        tracing::info!(%node, "a node is no longer unhealthy");
    }
}
