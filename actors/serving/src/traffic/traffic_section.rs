//! The section of the nodes' reports about traffic: the counts of this node and, while it leads, of all nodes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use starling_domain::NodeId;
use starling_proto::peer::NodeReport;
use starling_proto::peer::node_report::{Exposures, Window};
use starling_raft::consensus::Consensus;

use super::cluster_traffic::{ClusterCounts, ClusterTraffic};
use super::history::kept::KeptHistory;
use super::shadow_cells::ShadowRecorder;
use super::sharded::lock;
use super::stage_traffic::stage_starts;
use super::tally::RequestCounts;
use super::windows::{WINDOWS, Windows, total};
use super::{Cell, CellKey, Ledger};
use crate::routing::routing_feed::RoutingFeed;
use crate::routing::routing_table::VersionId;

/// Readers of a time window must ask for it again within this time.
const LOOKED_AT_FOR: Duration = Duration::from_secs(10);

pub struct TrafficSection {
    /// Counts requests while they are served.
    pub(crate) requests: RequestCounts,
    /// Counts copies for shadows.
    pub(crate) shadows: Arc<ShadowRecorder>,
    /// Counts and signals of this node, for plots.
    pub(crate) history: KeptHistory,
    consensus: Consensus,
    routing: Arc<RoutingFeed>,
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
    pub(crate) fn new(
        consensus: Consensus,
        routing: Arc<RoutingFeed>,
        queues: QueueTimes,
        history: KeptHistory,
    ) -> Self {
        Self {
            requests: RequestCounts::default(),
            shadows: Arc::default(),
            history,
            consensus,
            routing,
            queues,
            windows: Mutex::default(),
            wanted: Mutex::new(vec![WINDOWS[0]]),
            looked_at: Mutex::default(),
            cluster: Mutex::default(),
        }
    }

    /// Adds this node's counts to its report, and the windows unless they were refreshed a moment ago.
    pub(crate) fn fill(&self, report: &mut NodeReport) {
        let models = self.model_ids();
        self.shadows.fold_old_epochs(&stage_starts(&self.consensus.applied().state));
        let ledgers = [self.own_ledger(), self.requests.directed.read(|model_id| models.contains(&model_id))];
        report.windows = self.due_windows(&ledgers);
        let [drawn, directed] = &ledgers;
        (report.cells, report.directed) = (drawn.to_wire(), directed.to_wire());
        report.shadows = self.shadows.read(|model_id| models.contains(&model_id)).to_wire();
    }

    fn due_windows(&self, ledgers: &[Ledger]) -> Vec<Window> {
        let now = Instant::now();
        let mut windows = lock(&self.windows);
        if !windows.is_due(now) {
            return Vec::new();
        }
        if let Some((passed, came)) = windows.mark(now, total(ledgers, (self.queues)())) {
            self.history.add(passed, &came);
        }
        self.wanted_windows().into_iter().map(|over| windows.to_wire(now, over)).collect()
    }

    /// Adds the units of A/B tests that the leader does not know yet, and returns them.
    pub(crate) fn add_units(&self, report: &mut NodeReport, leader: NodeId) -> Vec<Exposures> {
        report.exposures = self.requests.exposures.news_for(leader, &self.consensus.applied().state);
        report.exposures.clone()
    }

    /// Moves the counts from a node's report to those of the cluster. Returns false if the report is older
    /// than another one, or repeated.
    pub(crate) fn take_counts(&self, report: &mut NodeReport) -> bool {
        let is_news = lock(&self.cluster).accept(report);
        (report.cells, report.directed) = (Vec::new(), Vec::new());
        (report.shadows, report.exposures) = (Vec::new(), Vec::new());
        is_news
    }

    /// Returns the report of each member with its counts. `without_counts` returns its other sections.
    pub(crate) fn with_counts(
        &self,
        without_counts: impl Fn(NodeId) -> Option<NodeReport>,
    ) -> Vec<NodeReport> {
        let (models, state) = (self.model_ids(), self.consensus.applied().state);
        let mut cluster = lock(&self.cluster);
        cluster.retain(|model_id| models.contains(&model_id), |node_id| state.members.get(node_id).is_some());
        cluster.to_wire(without_counts)
    }

    /// Sets the windows that every node reports once this node leads. The shortest is always included.
    pub fn want_windows(&self, windows: impl IntoIterator<Item = Duration>) {
        let windows: HashSet<Duration> = windows.into_iter().collect();
        let is_wanted = |over: &Duration| *over == WINDOWS[0] || windows.contains(over);
        *lock(&self.wanted) = WINDOWS.into_iter().filter(is_wanted).collect();
    }

    /// Adds windows that every node reports for the next few seconds, if this node leads.
    pub(crate) fn look_at_windows(&self, windows: &[Duration]) {
        let mut looked_at = lock(&self.looked_at);
        looked_at.extend(windows.iter().map(|over| (*over, Instant::now())));
        looked_at.retain(|over, at| WINDOWS.contains(over) && at.elapsed() < LOOKED_AT_FOR);
    }

    /// Sorted from short to long.
    pub(crate) fn wanted_windows(&self) -> Vec<Duration> {
        let (wanted, looked_at) = (lock(&self.wanted), lock(&self.looked_at));
        let is_looked_at =
            |over: &Duration| looked_at.get(over).is_some_and(|at| at.elapsed() < LOOKED_AT_FOR);
        WINDOWS.into_iter().filter(|over| wanted.contains(over) || is_looked_at(over)).collect()
    }

    /// This node's own counts of requests whose version was drawn by weight.
    pub fn own_ledger(&self) -> Ledger {
        let models = self.model_ids();
        let stages = stage_starts(&self.consensus.applied().state);
        self.requests.drawn.read_by_stage(|model_id| models.contains(&model_id), &stages)
    }

    /// Reported counts of the `wanted` models for all nodes.
    pub fn counts_of(&self, wanted: impl Fn(u64) -> bool) -> ClusterCounts {
        let mut cluster = lock(&self.cluster);
        cluster.tidy(&self.consensus.applied().state);
        cluster.counts_of(wanted)
    }

    /// Reported requests to versions of one model that were not drawn by weight.
    pub fn directed_to(&self, model_id: u64) -> BTreeMap<CellKey, Cell> {
        lock(&self.cluster).directed_to(model_id)
    }

    fn model_ids(&self) -> HashSet<u64> {
        self.routing.table().models().map(|model| model.model.id).collect()
    }
}
