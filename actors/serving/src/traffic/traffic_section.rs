//! The section of the nodes' reports about traffic: the counts of this node and, while it leads, of all nodes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_domain::NodeId;
use starling_proto::peer::NodeReport;
use starling_proto::peer::node_report::{Exposures, Window};
use starling_raft::consensus::Consensus;

use super::cluster_traffic::{ClusterCounts, ClusterTraffic};
use super::drops::{DropCounts, LastDrop};
use super::history::store::TrafficStore;
use super::in_use::{FreedFor, InUse};
use super::ledgers::Ledgers;
use super::request_counts::RequestCounts;
use super::shadow_cells::ShadowRecorder;
use super::stage_traffic::stage_starts;
use super::windows::{Totals, WINDOWS, Windows};
use super::{CellKey, Ledger, TrafficCell};
use crate::routing::routing_table::VersionId;

/// Readers of a time window must ask for it again within this time.
const LOOKED_AT_FOR: Duration = Duration::from_secs(10);

pub struct TrafficSection {
    /// Counts requests while they are served.
    pub(crate) requests: RequestCounts,
    /// Counts copies for shadows.
    pub(crate) shadows: Arc<ShadowRecorder>,
    /// Counts and signals of this node, for plots.
    pub(crate) history: TrafficStore,
    consensus: Consensus,
    freed_for: Mutex<FreedFor>,
    own_drop: Mutex<LastDrop>,
    /// The last drop of any node that reports here.
    reported_drop: Mutex<LastDrop>,
    queues: QueueTimes,
    windows: Mutex<Windows>,
    /// Time windows that the leader needs.
    wanted: Mutex<Vec<Duration>>,
    /// Further time windows that clients read, each with the last time that it was asked for.
    looked_at: Mutex<HashMap<Duration, Instant>>,
    cluster: Mutex<ClusterTraffic>,
}

/// For each version that runs here, returns the number of requests that waited and the sum of their waits in
/// microseconds.
pub(crate) type QueueTimes = Box<dyn Fn() -> Vec<(VersionId, u64, u64)> + Send + Sync>;

impl TrafficSection {
    pub(crate) fn new(consensus: Consensus, queues: QueueTimes, history: TrafficStore) -> Self {
        Self {
            requests: RequestCounts::default(),
            shadows: Arc::default(),
            history,
            consensus,
            freed_for: Mutex::default(),
            own_drop: Mutex::default(),
            reported_drop: Mutex::default(),
            queues,
            windows: Mutex::default(),
            wanted: Mutex::new(vec![WINDOWS[0]]),
            looked_at: Mutex::default(),
            cluster: Mutex::default(),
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
        }
    }

    /// Returns this node's counts, and adds the windows to its report unless they were refreshed a moment ago.
    pub(crate) fn fill(&self, report: &mut NodeReport) -> Ledgers {
        let (ledgers, RequestCounts { exposures, draws, .. }) = (self.read(), &self.requests);
        report.windows = self.due_windows(&ledgers);
        let of_cluster = self.cluster.lock().dropped();
        let dropped = DropCounts {
            of_ledgers: of_cluster.of_ledgers.saturating_add(ledgers.dropped()),
            of_tests: of_cluster.of_tests.saturating_add(exposures.dropped()).saturating_add(draws.dropped()),
        };
        report.dropped =
            self.own_drop.lock().observe(dropped, self.consensus.applied().index.get(), Instant::now());
        ledgers
    }

    /// Frees this node's cells that nothing needs any more, as far as the leader has `confirmed` them.
    pub(crate) fn free(&self, confirmed: &Ledgers) {
        let applied = self.consensus.applied();
        if self.freed_for.lock().is_due(&applied.state) {
            let in_use = InUse::new(&applied.state, applied.index.get());
            self.requests.drawn.free(&confirmed.drawn, &in_use);
            self.requests.directed.free(&confirmed.directed, &in_use);
            self.shadows.free(&confirmed.shadows, &in_use);
        }
    }

    /// See [`ClusterTraffic::tidy`].
    pub(crate) fn tidy(&self) {
        let mut cluster = self.cluster.lock();
        let applied = self.consensus.applied();
        cluster.tidy(&applied.state, applied.index.get());
    }

    fn due_windows(&self, ledgers: &Ledgers) -> Vec<Window> {
        let now = Instant::now();
        let mut windows = self.windows.lock();
        if !windows.is_due(now) {
            return Vec::new();
        }
        let used = (self.queues)().into_iter().filter(|(_, queued, _)| *queued > 0);
        let totals = Totals {
            ledgers: [ledgers.drawn.clone(), ledgers.directed.clone()],
            queues: used.map(|(version, queued, micros)| (version, (queued, micros))).collect(),
        };
        if let Some((passed, came)) = windows.mark(now, totals) {
            self.history.add(passed, &came);
        }
        self.wanted_windows().into_iter().map(|over| windows.to_wire(now, over)).collect()
    }

    /// Adds the units of A/B tests that the leader does not know yet, and returns them.
    pub(crate) fn add_units(&self, report: &mut NodeReport, leader: NodeId) -> Vec<Exposures> {
        report.exposures = self.requests.exposures.unsent_to(leader, &self.consensus.applied().state);
        report.exposures.clone()
    }

    /// Moves the counts from a node's report to those of the cluster. Returns false if [`ClusterTraffic::accept`]
    /// does, or the node is no member.
    pub(crate) fn take_counts(&self, report: &mut NodeReport) -> bool {
        let mut cluster = self.cluster.lock();
        // Read under the lock, so that it is no older than the state for which `tidy` has ended boots.
        let is_member = self.consensus.applied().state.members.get(NodeId::new(report.node_id)).is_some();
        let is_news = is_member && cluster.accept(report);
        drop(cluster);
        if let Some(dropped) = report.dropped {
            self.reported_drop.lock().learn(dropped, Instant::now());
        }
        (report.cells, report.directed) = (Vec::new(), Vec::new());
        (report.shadows, report.exposures) = (Vec::new(), Vec::new());
        report.changes_since = 0;
        is_news
    }

    /// Returns the report of each member with its counts. `without_counts` returns its other sections.
    pub(crate) fn with_counts(
        &self,
        without_counts: impl Fn(NodeId) -> Option<NodeReport>,
    ) -> Vec<NodeReport> {
        self.cluster.lock().to_wire(without_counts)
    }

    /// Sets the windows that every node reports once this node leads. The shortest is always included.
    pub fn want_windows(&self, windows: impl IntoIterator<Item = Duration>) {
        let windows: HashSet<Duration> = windows.into_iter().collect();
        let is_wanted = |over: &Duration| *over == WINDOWS[0] || windows.contains(over);
        *self.wanted.lock() = WINDOWS.into_iter().filter(is_wanted).collect();
    }

    /// Adds windows that every node reports for the next few seconds, if this node leads.
    pub(crate) fn request_windows(&self, windows: &[Duration]) {
        let mut looked_at = self.looked_at.lock();
        looked_at.extend(windows.iter().map(|over| (*over, Instant::now())));
        looked_at.retain(|over, at| WINDOWS.contains(over) && at.elapsed() < LOOKED_AT_FOR);
    }

    /// Sorted from short to long.
    pub(crate) fn wanted_windows(&self) -> Vec<Duration> {
        let (wanted, looked_at) = (self.wanted.lock(), self.looked_at.lock());
        let is_looked_at =
            |over: &Duration| looked_at.get(over).is_some_and(|at| at.elapsed() < LOOKED_AT_FOR);
        WINDOWS.into_iter().filter(|over| wanted.contains(over) || is_looked_at(over)).collect()
    }

    /// This node's own counts of requests whose version was drawn by weight.
    pub fn own_ledger(&self) -> Ledger {
        self.requests.drawn.read_by_stage(&stage_starts(&self.consensus.applied().state))
    }

    /// Reported counts of the `wanted` models for all nodes.
    pub fn counts_of(&self, wanted: impl Fn(u64) -> bool) -> ClusterCounts {
        let drops = self.reported_drop.lock().drops(Instant::now());
        ClusterCounts { drops, ..self.cluster.lock().counts_of(wanted) }
    }

    /// Reported requests to versions of one model that were not drawn by weight.
    pub fn directed_to(&self, model_id: u64) -> BTreeMap<CellKey, TrafficCell> {
        self.cluster.lock().directed_to(model_id)
    }
}
