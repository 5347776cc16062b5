//! The section of the nodes' reports about traffic: the counts of this node and, while it leads, of all nodes. A cell
//! holds the counts of one version at one route revision, and a window those of a recent period.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_domain::{NodeId, State};
use starling_proto::peer::NodeReport;
use starling_proto::peer::node_report::{ClusterWindow, Exposures, Window};
use starling_raft::consensus::Consensus;
use tokio::sync::watch;

use super::cluster_traffic::ClusterCounts;
use super::drops::{DropCounts, LastDrop};
use super::history::store::TrafficStore;
use super::holder::{CountsReplica, Position};
use super::in_use::{InUse, LastSweep};
use super::ledgers::Ledgers;
use super::queue_cells::QueueCell;
use super::request_counts::RequestCounts;
use super::shadow_cells::ShadowRecorder;
use super::stage_traffic::stage_starts;
use super::windows::{WINDOWS, Windows};
use super::{CellKey, Ledger, TrafficCell};
use crate::routing::routing_table::VersionId;

/// Readers of a time window must ask for it again within this time.
const CLIENT_WINDOW_TTL: Duration = Duration::from_secs(10);

pub struct TrafficSection {
    /// Counts requests while they are served.
    pub(crate) requests: RequestCounts,
    /// Counts copies for shadows.
    pub(crate) shadows: Arc<ShadowRecorder>,
    /// Past request counts and machine metrics of this node, for plots.
    pub(crate) history: TrafficStore,
    consensus: Consensus,
    /// Decides when [`Self::free`] next looks for unused cells.
    last_sweep: Mutex<LastSweep>,
    /// When this node last lost counts for lack of capacity.
    last_drop: Mutex<LastDrop>,
    queues: QueueTimes,
    /// The last result of `queues`, which is slow with many versions.
    queue_cells: Mutex<Ledger<QueueCell>>,
    windows: Mutex<Windows>,
    /// Time windows that the leader needs.
    leader_windows: Mutex<Vec<Duration>>,
    /// Further time windows that clients read, each with the last time that it was asked for.
    client_windows: Mutex<HashMap<Duration, Instant>>,
    /// The counts of the cluster, if this node leads or votes. Changed only by [`Self::change`].
    pub(crate) holder: Mutex<CountsReplica>,
    /// Announces the last update that `holder` has applied.
    pub(crate) position: watch::Sender<Position>,
}

/// For each version that runs here, returns the number of requests that waited and the sum of their waits in
/// microseconds.
pub(crate) type QueueTimes = Box<dyn Fn() -> Vec<(VersionId, u64, u64)> + Send + Sync>;

impl TrafficSection {
    pub(crate) fn new(
        consensus: Consensus,
        queues: QueueTimes,
        history: TrafficStore,
        holder: CountsReplica,
    ) -> Self {
        Self {
            requests: RequestCounts::default(),
            shadows: Arc::default(),
            history,
            consensus,
            last_sweep: Mutex::default(),
            last_drop: Mutex::default(),
            queues,
            queue_cells: Mutex::default(),
            windows: Mutex::default(),
            leader_windows: Mutex::new(vec![WINDOWS[0]]),
            client_windows: Mutex::default(),
            position: watch::Sender::new(holder.position()),
            holder: Mutex::new(holder),
        }
    }

    /// This node's counts.
    pub(crate) fn read(&self) -> Ledgers {
        let stages = stage_starts(&self.consensus.applied().state);
        self.shadows.fold_old_epochs(&stages);
        Ledgers {
            drawn: self.requests.drawn.read_by_stage(&stages),
            directed: self.requests.directed.read(),
            shadows: self.shadows.read(),
            queues: self.queue_cells.lock().clone(),
        }
    }

    /// Returns this node's counts, and adds the windows to its report unless they were refreshed a moment ago.
    pub(crate) fn fill(&self, report: &mut NodeReport) -> Ledgers {
        let mut ledgers = self.read();
        let RequestCounts { exposures, assignment_counts, .. } = &self.requests;
        report.windows = self.due_windows(&mut ledgers);
        let cluster_drops = self.holder.lock().traffic().dropped();
        let dropped = DropCounts {
            ledger_drops: cluster_drops.ledger_drops.saturating_add(ledgers.dropped()),
            experiment_drops: cluster_drops
                .experiment_drops
                .saturating_add(exposures.dropped())
                .saturating_add(assignment_counts.dropped()),
        };
        report.dropped =
            self.last_drop.lock().observe(dropped, self.consensus.applied().index.get(), Instant::now());
        ledgers
    }

    /// Frees this node's cells that nothing needs any more, as far as the leader has `confirmed` them.
    pub(crate) fn free(&self, confirmed: &Ledgers) {
        let applied = self.consensus.applied();
        if self.last_sweep.lock().is_due(&applied.state) {
            let in_use = InUse::new(&applied.state, applied.index.get());
            self.requests.drawn.free(&confirmed.drawn, &in_use);
            self.requests.directed.free(&confirmed.directed, &in_use);
            self.shadows.free(&confirmed.shadows, &in_use);
        }
    }

    /// Changes the counts of the cluster. `change` also gets the cluster state and its Raft log index. These are read
    /// under the lock, so a later call never sees an older state.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut CountsReplica, &State, u64) -> T) -> T {
        let mut holder = self.holder.lock();
        let applied = self.consensus.applied();
        let result = change(&mut holder, &applied.state, applied.index.get());
        self.position
            .send_if_modified(|known| std::mem::replace(known, holder.position()) != holder.position());
        result
    }

    /// The term in which this node leads, if it has taken over the counts.
    pub(crate) fn leads_in(&self) -> Option<u64> {
        let status = self.consensus.status();
        (status.is_leader && self.holder.lock().leads_in(status.term)).then_some(status.term)
    }

    /// Whether there is any request in this node's own counts, or in its replica of the cluster's counts.
    pub(crate) fn has_requests(&self) -> bool {
        self.read() != Ledgers::default() || self.holder.lock().traffic().has_requests()
    }

    /// The windows of the whole cluster that are wanted now.
    pub(crate) fn cluster_windows(&self, only_model: Option<u64>) -> Vec<ClusterWindow> {
        let holder = self.holder.lock();
        let traffic = holder.traffic().clone();
        let now = holder.time(Instant::now());
        drop(holder);
        self.wanted_windows().into_iter().map(|over| traffic.window(now, over, only_model)).collect()
    }

    /// If the windows are due for an update, refreshes the queue times in `ledgers`, adds the new counts to the windows
    /// and the history, and returns the windows to report. Otherwise returns an empty list.
    fn due_windows(&self, ledgers: &mut Ledgers) -> Vec<Window> {
        let now = Instant::now();
        let mut windows = self.windows.lock();
        if !windows.is_due(now) {
            return Vec::new();
        }
        let used = (self.queues)().into_iter().filter(|(_, queued, _)| *queued > 0);
        ledgers.queues = Ledger::default();
        ledgers.queues.absorb(used.map(|(version, queued, micros)| QueueCell::new(version, queued, micros)));
        self.queue_cells.lock().clone_from(&ledgers.queues);
        if let Some((passed, new_counts)) = windows.mark(now, ledgers.clone()) {
            self.history.add(passed, &new_counts);
        }
        // Alerts read the windows of the cluster. Only autoscaling needs one of each node, the last minute.
        vec![windows.to_wire(now, WINDOWS[0])]
    }

    /// Adds to the report the A/B test units (such as users) that the leader does not know yet, and returns them.
    pub(crate) fn add_exposures(&self, report: &mut NodeReport, leader: NodeId) -> Vec<Exposures> {
        report.exposures = self.requests.exposures.unsent_to(leader, &self.consensus.applied().state);
        report.exposures.clone()
    }

    /// Moves the counts from a node's report to those of the cluster. Returns false unless this node has taken over
    /// and [`CountsReplica::accept`] takes them.
    pub(crate) fn take_counts(&self, report: &mut NodeReport) -> bool {
        let is_accepted = self.leads_in().is_some()
            && self.change(|holder, state, index| holder.accept(report, state, index, Instant::now()));
        report.cells = Vec::new();
        report.directed = Vec::new();
        report.shadows = Vec::new();
        report.exposures = Vec::new();
        report.queues = Vec::new();
        report.changes_since = 0;
        is_accepted
    }

    /// Returns the report of each member with its counts. `without_counts` returns its other sections.
    pub(crate) fn with_counts(
        &self,
        without_counts: impl Fn(NodeId) -> Option<NodeReport>,
    ) -> Vec<NodeReport> {
        let traffic = self.holder.lock().traffic().clone();
        traffic.to_wire(without_counts)
    }

    /// A report for each node, with only its counts of one model.
    pub(crate) fn with_counts_of(&self, model_id: u64) -> Vec<NodeReport> {
        self.holder.lock().traffic().model_to_wire(model_id)
    }

    /// Sets the windows that are counted once this node leads. The shortest is always included.
    pub fn want_windows(&self, windows: impl IntoIterator<Item = Duration>) {
        let windows: HashSet<Duration> = windows.into_iter().collect();
        let is_wanted = |over: &Duration| *over == WINDOWS[0] || windows.contains(over);
        *self.leader_windows.lock() = WINDOWS.into_iter().filter(is_wanted).collect();
    }

    /// Adds windows that are counted for the next few seconds, if this node leads.
    pub(crate) fn request_windows(&self, windows: &[Duration]) {
        let mut client_windows = self.client_windows.lock();
        client_windows.extend(windows.iter().map(|over| (*over, Instant::now())));
        client_windows.retain(|over, at| WINDOWS.contains(over) && at.elapsed() < CLIENT_WINDOW_TTL);
    }

    /// Sorted from short to long.
    fn wanted_windows(&self) -> Vec<Duration> {
        let leader_windows = self.leader_windows.lock();
        let client_windows = self.client_windows.lock();
        let is_read_by_client =
            |over: &Duration| client_windows.get(over).is_some_and(|at| at.elapsed() < CLIENT_WINDOW_TTL);
        WINDOWS.into_iter().filter(|over| leader_windows.contains(over) || is_read_by_client(over)).collect()
    }

    /// This node's own counts of requests whose version was assigned by weight.
    pub fn own_ledger(&self) -> Ledger {
        self.requests.drawn.read_by_stage(&stage_starts(&self.consensus.applied().state))
    }

    /// Reported counts of the `wanted` models for all nodes.
    pub fn counts_of(&self, wanted: impl Fn(u64) -> bool) -> ClusterCounts {
        let holder = self.holder.lock();
        let drops = holder.traffic().drops(holder.time(Instant::now()));
        ClusterCounts { drops, ..holder.traffic().counts_of(wanted) }
    }

    /// Reported requests to versions of one model that were not assigned by weight.
    pub fn directed_to(&self, model_id: u64) -> BTreeMap<CellKey, TrafficCell> {
        self.holder.lock().traffic().directed_to(model_id)
    }
}
